//! Runs the gossip engine of `starling-gossip`: sockets, timers, disk and control connections.
//!
//! One driver task owns the engine. The other tasks run beside it on a single-threaded runtime, separate from the data
//! plane, so that traffic never makes a healthy node look dead.
//!
//! | module | purpose |
//! | --- | --- |
//! | `handle` | start, and the interface for other crates |
//! | `driver` | gossip socket, timers and commands -> `Engine::handle` -> outputs |
//! | `joins` | attempts to join through seeds and members |
//! | `peers`, `control_server` | one control connection per peer: requests of this node, and those of the peer |
//! | `catalog_sync`, `replication` | replication of the service catalog: when it runs, and chitchat |
//! | `documents` | signed documents: verified, on disk, in effect |
//! | `trials` | changes on trial: since when, and which are over |
//! | `enrollment` | certificates for new nodes, and renewed ones |
//! | `key_rotation` | signed steps that replace the group key |
//! | `propagation` | asks members whether a change has reached them |
//! | `data_dir` | lock, generation; members, catalog values and group keys of the last run |
//!
//! Readers use the [`View`](starling_gossip::View) of [`Membership::view`], which never blocks.

mod catalog_sync;
mod certificate_history;
mod command;
mod config;
mod connectivity;
mod control_server;
mod counters;
mod data_dir;
mod documents;
mod driver;
mod enrollment;
mod events;
mod handle;
mod joins;
pub mod key_rotation;
mod member_index;
mod nat;
mod peers;
mod previous_members;
mod propagation;
mod remote_read;
mod replication;

pub use certificate_history::{CertificateHistory, SeenCertificate};
pub use command::{ChangeKeysError, MembershipError, Status};
pub use config::{MembershipConfig, Timings};
pub use connectivity::{
    ClockSkew, ConnectivityReport, MemberProbe, ProbeError, ProbeErrorKind, ProbeResponse, median_offset,
};
pub use counters::{Counts, Heartbeat};
pub use data_dir::{DataDirError, known_addresses};
pub use documents::{Documents, DocumentsMerged, LostVersion, Trials};
pub use enrollment::{
    EnrollClient, EnrollError, Enrolled, EnrollmentConfig, EnrollmentServer, JoinRequest, PodJoinRequest, PodRules,
    PodRulesSource, RenewRequest, renew_own_certificate,
};
pub use events::{Diagnostic, DiagnosticKind};
pub use handle::Membership;
pub use joins::{JoinAttempt, JoinOutcome};
pub use remote_read::{AdminReader, HistoryReader, RemoteReadError};
pub use starling_gossip::Backoff;
