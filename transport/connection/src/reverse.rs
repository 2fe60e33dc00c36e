//! Reverse connections: a peer behind NAT cannot be dialed, so it dials this node on request, and this node sends its
//! requests over that connection.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::OnceLock;

use parking_lot::Mutex;
use starling_proto::SpiffeId;
use tokio::sync::{mpsc, oneshot};

use crate::{Connection, PoolTarget};

/// Maximum number of requests of peers that wait for a worker thread. More are dropped; the peer asks again.
const MAX_QUEUED_DIALS: usize = 64;

/// Asks the peer with this address to dial. Returns false if it is not known to be behind NAT.
pub type RequestDial = Box<dyn Fn(SocketAddr) -> bool + Send + Sync>;

/// Reverse connections that this node waits for, and those that peers wait for. Shared by all worker threads.
pub struct ReverseDials {
    request: OnceLock<RequestDial>,
    waiting: Mutex<BTreeMap<SpiffeId, VecDeque<oneshot::Sender<Connection>>>>,
    requested: mpsc::Sender<PoolTarget>,
    to_dial: tokio::sync::Mutex<mpsc::Receiver<PoolTarget>>,
}

impl Default for ReverseDials {
    fn default() -> Self {
        let (requested, to_dial) = mpsc::channel(MAX_QUEUED_DIALS);
        Self { request: OnceLock::new(), waiting: Mutex::default(), requested, to_dial: to_dial.into() }
    }
}

impl ReverseDials {
    /// Sets how requests reach peers. Without it, no peer is asked.
    pub fn request_with(&self, request: RequestDial) {
        let _ = self.request.set(request);
    }

    /// A peer has asked this node to dial it.
    pub fn on_request(&self, peer: PoolTarget) {
        let _ = self.requested.try_send(peer);
    }

    /// The next peer to dial. Each goes to one worker thread. Cancel-safe.
    pub async fn next_request(&self) -> Option<PoolTarget> {
        self.to_dial.lock().await.recv().await
    }

    /// Asks a peer behind NAT to dial this node. `None` for other peers.
    pub(crate) fn request(&self, spiffe: &SpiffeId, address: SocketAddr) -> Option<oneshot::Receiver<Connection>> {
        // Locked first, so that the connection cannot arrive before its receiver exists.
        let mut waiting = self.waiting.lock();
        let request_dial = self.request.get()?;
        if !request_dial(address) {
            return None;
        }

        waiting.retain(|_, senders| {
            senders.retain(|sender| !sender.is_closed());
            !senders.is_empty()
        });

        let (sender, receiver) = oneshot::channel();
        waiting.entry(spiffe.clone()).or_default().push_back(sender);
        Some(receiver)
    }

    /// Passes an accepted connection to a pool that waits for it. Without one, the connection closes.
    pub(crate) fn deliver(&self, mut connection: Connection) {
        let mut waiting = self.waiting.lock();
        let Some(senders) = waiting.get_mut(&connection.peer().spiffe) else { return };
        // Try the waiting pools in order until one takes the connection. A send fails if that pool has stopped waiting.
        while let Some(Err(unused)) = senders.pop_front().map(|sender| sender.send(connection.clone())) {
            connection = unused;
        }
    }
}
