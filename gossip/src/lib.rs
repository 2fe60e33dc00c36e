//! Membership (SWIM with Lifeguard), failure detection and the service catalog. Sans-IO: no sockets, no clock, no
//! randomness of its own.
//!
//! A driver (in `node`) feeds an [`Engine`] with [`Input`]s, carries out the [`Output`]s it returns, and calls it again
//! at [`Engine::poll_timeout`]. Readers use the immutable [`View`].
//!
//! Path of a datagram: `envelope` (group key), `admission` (sender, source address, replay), `indirect_updates`
//! (filters what the sender says of others), `membership` (foca's state of each member), `view` (published state).

mod admission;
mod announced_records;
mod breaker_event;
mod broadcast_queue;
pub mod catalog;
mod config;
mod credential;
mod credential_lookups;
mod departures;
mod discovery;
mod engine;
mod envelope;
mod event;
mod identity_conflict;
mod identity_renewal;
mod indirect_updates;
mod key;
mod keyring;
mod lifeguard;
pub mod log;
mod membership;
mod notice;
mod peer_limits;
mod publish_schedule;
mod rate_limit;
#[cfg(feature = "raw")]
pub mod raw;
mod reconnect;
mod replay;
mod seeds;
mod service_health;
mod shared_limits;
mod snapshot;
mod swim;
mod timers;
mod view;

#[cfg(test)]
mod scenarios;
#[cfg(any(test, feature = "sim"))]
pub mod sim;

pub use breaker_event::BreakerEvent;
pub use config::{Config, Timings};
pub use credential::{ConnectedPeer, CredentialVerifier, VerifiedCredential};
pub use engine::{Counters, Engine, Input, KeyReport, Liveness, Output, PeerKeys, Sizes};
pub use event::{Event, Refusal, Rejection, Violation};
pub use key::{KeyError, SigningKey, verify};
pub use keyring::{ChangeError, HeldKey, KeyEntry, Keyring, KeyringError, KeyringStatement, StatementError};
pub use lifeguard::{Lifeguard, MAX_HEALTH};
pub use seeds::{Backoff, SeedOutcome, Seeds};
pub use snapshot::{Snapshot, SnapshotMember, previous_services};
pub use starling_proto::Services;
pub use view::{Certificate, Member, State, View};
