use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use starling_connection::Tls;
use starling_gossip::Backoff;
use starling_identity::IdentityStore;
use starling_proto::{NodeAddress, Seed, TransportMode};

/// Parameters of [`crate::Membership::start`].
pub struct MembershipConfig {
    /// Certificate and keys of this node.
    pub identity: IdentityStore,
    /// TLS configuration made from `identity`.
    pub tls: Tls,
    /// Address that other nodes connect to.
    pub advertise: NodeAddress,
    /// Local address of the gossip socket and of outgoing connections.
    pub bind: IpAddr,
    /// Nodes to join through.
    pub seeds: Vec<Seed>,
    /// Directory for persistent files. Only one node may use it at a time.
    pub data_dir: PathBuf,
    /// Zone of this node; may be empty.
    pub zone: String,
    /// Number of threads of the data plane, which other members see.
    pub shards: u32,
    /// Maximum number of members.
    pub member_limit: usize,
    /// Transport protocols of control connections.
    pub carriers: TransportMode,
    /// Intervals and timeouts.
    pub timings: Timings,
}

/// Intervals and timeouts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timings {
    /// Intervals and timeouts of the engine.
    pub gossip: starling_gossip::Timings,
    /// Delays between attempts to join through a seed.
    pub seeds: Backoff,
    /// Time to announce that this node leaves.
    pub leave: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            gossip: starling_gossip::Timings::default(),
            seeds: Backoff::default(),
            // Five gossip rounds: with a fanout of three, all of 200 members are informed.
            leave: Duration::from_secs(1),
        }
    }
}
