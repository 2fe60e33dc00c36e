//! Cuts single connections in both directions, for peers that do not know the fault and may share their IP address with others.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::RwLock;

use crate::TransportProtocol;

/// Minimum lifetime of a cut. A cut must outlast its connection, because a closing connection still sends its queued
/// data.
const CUT_TTL: Duration = Duration::from_secs(2);

/// The connections that a fault may cut, by the protocol, address and port of their peer.
#[derive(Default)]
pub struct Cuts {
    is_active: AtomicBool,
    by_peer: RwLock<BTreeMap<(TransportProtocol, SocketAddr), Cut>>,
}

struct Cut {
    renewed: Instant,
    blocks: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Cuts {
    /// Lets `blocks` decide on each datagram, read and write of a connection. Repeat it while the fault runs.
    pub fn renew(
        &self,
        protocol: TransportProtocol,
        peer: SocketAddr,
        blocks: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        let cut = Cut { renewed: Instant::now(), blocks: Box::new(blocks) };
        let mut by_peer = self.by_peer.write();
        by_peer.insert((protocol, canonical(peer)), cut);
        self.is_active.store(true, Relaxed);
    }

    /// Removes the cuts that were not renewed.
    pub fn expire(&self) {
        let mut by_peer = self.by_peer.write();
        by_peer.retain(|_, cut| cut.renewed.elapsed() < CUT_TTL);
        self.is_active.store(!by_peer.is_empty(), Relaxed);
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    #[cold]
    pub(crate) fn blocks(&self, protocol: TransportProtocol, peer: SocketAddr) -> bool {
        self.by_peer.read().get(&(protocol, canonical(peer))).is_some_and(|cut| (cut.blocks)())
    }
}

impl fmt::Debug for Cuts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.by_peer.read().keys()).finish()
    }
}

const fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
