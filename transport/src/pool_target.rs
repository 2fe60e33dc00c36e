//! Name and address of a peer, as pools and reverse connections need them.

use std::net::SocketAddr;

use starling_proto::SpiffeId;

/// A peer to connect to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolTarget {
    /// Name that its certificate must carry.
    pub spiffe: SpiffeId,
    /// Address where it accepts connections.
    pub address: SocketAddr,
}
