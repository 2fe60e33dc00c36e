//! Membership (SWIM with Lifeguard), failure detection and the service catalog. Sans-IO: no sockets, no clock, no
//! randomness of its own.
//!
//! A driver (the crate `starling-membership`) feeds an [`Engine`] with [`Input`]s, carries out the [`Output`]s it returns, and calls it again
//! at [`Engine::poll_timeout`]. Readers use the immutable [`View`].
//!
//! Path of a datagram: `envelope` (group key), `admission` (sender, source address, replay), `indirect_updates`
//! (filters what the sender says of others), `membership` (foca's state of each member), `view` (published state).
//!
//! The engine consists of parts with private state. Each gets the shared tables of `context` for one call, and none
//! knows the engine:
//!
//! | part | job |
//! | --- | --- |
//! | `certificates` | verifies credentials, requests missing and renewed ones |
//! | `reports` | passes the nodes that a member lists on to `discovery`, in batches |
//! | `discovery` | contacts nodes that others reported |
//! | `failure_detector` | decides when a member is down or flapping |
//! | `departures` | dials members that are down, lists them as left |
//! | `own_identity` | refutes suspicions, detects copies of this node |
//! | `anti_entropy` | pushes new catalog records, and compares catalogs |
//! | `replication` | merges catalog records, and follows the restarts of their owners |
//! | `first_state` | asks for a full state if the node has met the mesh without one |
//! | `catalog_load` | pulls the records that a join left out |
//! | `service_health` | health of services, load of nodes |
//! | `replication`, `keyring::exchange` | start exchanges of signed documents and of group keys |
//! | `publisher` | builds views and snapshots |
//!
//! Terms that all modules use:
//!
//! - **foca**: the library that implements SWIM.
//! - **identity**: the id, address, generation and `rejoin` number of a node. The **generation** rises with each start of
//!   the process. `rejoin` rises when a running node renews its identity, because members list it as down.
//! - **incarnation**: a number within one identity. A node raises it to refute a suspicion.
//! - **credential**: the certificate of a node, bound to the key that signs its gossip.
//! - **up**: alive or suspected.
//! - **announce**: a SWIM packet that introduces its sender. The receiver responds with members that it knows.
//! - **notice**: a signed broadcast of one member, which the others forward.
//! - **record**: a catalog entry, signed by the node that it describes (its **owner**).
//! - **join**: an exchange of members and records over QUIC. To **dial** a node is to start a join with it.
//! - **size factor**: a multiplier for delays. It is 1 up to 500 members, and higher in a **large mesh**.

mod admission;
mod anti_entropy;
mod broadcast_queue;
pub mod catalog;
mod catalog_load;
mod certificates;
mod config;
mod context;
mod credential;
mod departures;
mod discovery;
mod engine;
mod envelope;
mod event;
mod failure_detector;
mod first_state;
mod indirect_updates;
mod keyring;
mod lifeguard;
mod membership;
mod notice;
mod outdated;
mod own_identity;
mod previous_catalog;
mod publisher;
mod rate_limit;
#[cfg(feature = "raw")]
pub mod raw;
mod reconnect;
mod replay;
mod replication;
mod reports;
mod seeds;
mod service_health;
mod size_factor;
mod swim;
mod view;

#[cfg(test)]
mod scenarios;
#[cfg(any(test, feature = "sim"))]
pub mod sim;

pub use anti_entropy::AntiEntropyCounts;
pub use config::{Config, Timings};
pub use context::{Input, Output, Pull};
pub use credential::{
    ConnectedPeer, CredentialVerifier, KeyError, PublicKey, RefusedCredential, SigningKey, VerifiedCredential, verify,
};
pub use engine::Engine;
pub use event::{Counters, Event, Liveness, Refusal, Rejection, Sizes, Violation};
pub use keyring::exchange::{KeyReport, PeerKeys};
pub use keyring::{ChangeError, HeldKey, KeyEntry, Keyring, KeyringError, KeyringStatement, StatementError};
pub use lifeguard::{Lifeguard, MAX_HEALTH};
pub use notice::BreakerEvent;
pub use outdated::OutdatedNode;
pub use previous_catalog::PreviousCatalog;
pub use seeds::{Backoff, SeedOutcome, Seeds};
pub use starling_proto::Services;
pub use view::{Certificate, Member, Snapshot, SnapshotMember, State, View};
