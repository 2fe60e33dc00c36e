//! Runs the gossip engine of `starling-gossip`: sockets, timers, disk and control connections.
//!
//! One driver task owns the engine. The other tasks run beside it on a single-threaded runtime, separate from the data
//! plane, so that traffic never makes a healthy node look dead.
//!
//! A module uses only those in its own row and below.
//!
//! | module | purpose |
//! | --- | --- |
//! | `enrollment_server` | issues certificates |
//! | `handle` | start, and the interface for other crates |
//! | `driver` | gossip socket, timers and commands -> `Engine::handle` -> outputs |
//! | `control_server` | responds to the requests of peers |
//! | `joins` | attempts to join through seeds and members |
//! | `catalog_sync` | sends messages of anti-entropy, pulls records |
//! | `enrollment` | requests for certificates, the rules for them, and the uses of tokens |
//! | `propagation` | asks members whether a change has reached them |
//! | `document_exchange` | exchanges signed documents with members |
//! | `shared` | the parts that all tasks use |
//! | `peers` | sends requests to peers |
//! | `control_pool`, `nat` | one control connection per peer; tunnels to members behind NAT |
//! | `documents` | signed documents: verified, on disk, in effect |
//! | `trials` | changes on trial: since when, and which are over |
//! | `key_rotation` | signed steps that replace the group key |
//! | `data_dir` | lock, generation; members, catalog values and group keys of the last run |
//!
//! Readers use the [`View`](starling_gossip::View) of [`Membership::view`], which never blocks.

mod catalog_sync;
mod certificate_history;
mod command;
mod config;
mod connectivity;
mod control_pool;
mod control_protocol;
mod control_server;
mod counters;
mod data_dir;
mod document_exchange;
mod documents;
mod driver;
mod enrollment;
mod enrollment_server;
mod events;
mod handle;
mod join_attempts;
mod joins;
pub mod key_rotation;
mod member_index;
mod nat;
mod peers;
mod previous_members;
mod propagation;
mod refusal_code;
mod remote_read;
mod seed_resolver;
mod shared;
mod trials;

pub use certificate_history::{CertificateHistory, SeenCertificate};
pub use command::{ChangeKeysError, MembershipError, Status};
pub use config::{MembershipConfig, Timings};
pub use connectivity::{
    ClockSkew, ConnectivityReport, MemberProbe, ProbeError, ProbeErrorKind, ProbeResponse, median_offset,
};
pub use control_server::{ChallengeReceiver, HomeReader};
pub use counters::{Counts, Heartbeat};
pub use data_dir::{DataDirError, has_run, hosts_backup, is_locked, known_addresses, restore_backup};
pub use documents::{DocumentStatus, Documents, DocumentsMerged, LostVersion};
pub use enrollment::{
    EnrollClient, EnrollError, Enrolled, JoinRequest, PodJoinRequest, PodRules, PodRulesSource, Regrant, RenewRequest,
    renew_own_certificate, stored_seeds,
};
pub use enrollment_server::{EnrollmentConfig, EnrollmentServer};
pub use events::{Diagnostic, DiagnosticKind};
pub use handle::Membership;
pub use join_attempts::{JoinAttempt, JoinOutcome};
pub use refusal_code::RefusalCode;
pub use remote_read::{AdminReader, HistoryReader, RemoteReadError};
pub use seed_resolver::Resolver as SeedResolver;
pub use starling_gossip::Backoff;
pub use trials::Trials;
