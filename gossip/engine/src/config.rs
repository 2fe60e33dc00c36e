use std::time::Duration;

use bytes::Bytes;
use starling_proto::{MemberIdentity, SpiffeId};

use crate::{Keyring, Lifeguard, SigningKey};

/// Configuration of an [`Engine`](crate::Engine).
#[derive(Debug)]
pub struct Config {
    /// Identity of this node. Its `node_id` is derived from `signing_key`.
    pub identity: MemberIdentity,
    /// Name in this node's certificate.
    pub spiffe: SpiffeId,
    /// Encoded `mesh.v1.Credential` of this node.
    pub credential: Bytes,
    /// Long-lived Ed25519 key that signs gossip.
    pub signing_key: SigningKey,
    /// Group keys of the mesh.
    pub keyring: Keyring,
    /// Maximum number of members, this node included.
    pub member_limit: usize,
    /// Zone of this node; empty if unset.
    pub zone: String,
    /// Software version that other nodes see.
    pub version: String,
    /// Worker threads of the data plane.
    pub shards: u32,
    /// Intervals and timeouts.
    pub timings: Timings,
    /// Lifeguard extensions; off only for comparison.
    pub lifeguard: Lifeguard,
}

/// Intervals and timeouts. The defaults are for a LAN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timings {
    /// One member is probed in each period.
    pub probe_period: Duration,
    /// Time to wait for a direct response before indirect probes are sent.
    pub probe_rtt: Duration,
    /// Members asked for an indirect probe.
    pub indirect_probes: u8,
    /// Minimum suspicion timeout, reached when enough members confirm the suspicion. Multiplied by the local health
    /// multiplier.
    pub suspicion_min: Duration,
    /// Suspicion timeout without confirmations. Multiplied by the local health multiplier.
    pub suspicion_max: Duration,
    /// Interval between gossip rounds while there are updates or notices.
    pub gossip_period: Duration,
    /// Members per gossip round.
    pub gossip_fanout: u8,
    /// Transmissions of each update or notice per node: memberlist's `4 * ceil(log10(n + 1))` at 500 members.
    pub transmissions: u8,
    /// Interval between announces to a random member, which responds with members it knows (anti-entropy).
    pub announce_period: Duration,
    /// Dial interval for a member that went down recently.
    pub fast_reconnect_interval: Duration,
    /// How long [`Self::fast_reconnect_interval`] applies.
    pub fast_reconnect_period: Duration,
    /// Dial interval after that.
    pub reconnect_interval: Duration,
    /// Members that are down or left are removed after this time.
    pub forget_after: Duration,
    /// Minimum time between two renewals of this node's identity.
    pub renewal_interval: Duration,
    /// Minimum time between two views that differ only in load.
    pub load_view_interval: Duration,
    /// Minimum time between two snapshots, unless this node's own numbers changed.
    pub persist_interval: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(500),
            probe_rtt: Duration::from_millis(150),
            indirect_probes: 3,
            suspicion_min: Duration::from_millis(1_200),
            suspicion_max: Duration::from_secs(7),
            gossip_period: Duration::from_millis(200),
            gossip_fanout: 3,
            transmissions: 12,
            announce_period: Duration::from_mins(1),
            fast_reconnect_interval: Duration::from_secs(1),
            fast_reconnect_period: Duration::from_mins(1),
            reconnect_interval: Duration::from_secs(10),
            forget_after: Duration::from_hours(24),
            renewal_interval: Duration::from_secs(10),
            load_view_interval: Duration::from_secs(1),
            persist_interval: Duration::from_secs(5),
        }
    }
}
