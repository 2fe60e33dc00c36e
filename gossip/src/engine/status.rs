//! Queries for status, metrics and diagnostics.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_proto::NodeId;

use super::Engine;
use crate::HeldKey;

/// A datagram from a wrong source is reported for this long: longer than a connectivity check takes.
const WRONG_SOURCE_TTL: Duration = Duration::from_secs(10);

/// Sizes of the engine's tables and queues.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Listed members in any state, this node included.
    pub members: usize,
    /// Flapping members.
    pub flapping: usize,
    /// Notices to rebroadcast.
    pub notices: usize,
    /// Updates that foca still has to send.
    pub updates: usize,
    /// Reported nodes that have not responded yet.
    pub discovered: usize,
    /// Credential lookups in progress.
    pub credential_lookups: usize,
    /// Records in the catalog.
    pub records: usize,
    /// Encoded size of the records, in bytes.
    pub record_bytes: usize,
}

impl Engine {
    /// Sends an empty packet.
    pub(super) fn send_heartbeat(&mut self, node: NodeId) {
        if let Some(to) = self.admission.get(node).map(|peer| peer.identity.address.gossip()) {
            self.send(node, to, Bytes::new(), false);
        }
    }

    /// When the last datagram of a member was accepted.
    #[must_use]
    pub fn last_heard(&self, node: NodeId) -> Option<Instant> {
        self.admission.get(node)?.last_heard
    }

    /// The source of recent datagrams of a member that were dropped because it is not the member's address, as behind a
    /// NAT.
    #[must_use]
    pub fn wrong_source(&self, node: NodeId) -> Option<SocketAddr> {
        let (source, at) = self.admission.get(node)?.wrong_source?;
        (self.now.saturating_duration_since(at) < WRONG_SOURCE_TTL).then_some(source)
    }

    /// Accepted group keys, the one in use first.
    #[must_use]
    pub fn held_keys(&self) -> Vec<HeldKey> {
        self.local.keyring.held()
    }

    /// Current sizes.
    #[must_use]
    pub fn sizes(&self) -> Sizes {
        let (records, record_bytes) = self.catalog.sizes();
        Sizes {
            members: self.view.members.len(),
            flapping: self.flapping.len(),
            notices: self.broadcasts.len(),
            updates: self.membership.updates_backlog(),
            discovered: self.discovered.len(),
            credential_lookups: self.credential_lookups.len(),
            records,
            record_bytes,
        }
    }
}
