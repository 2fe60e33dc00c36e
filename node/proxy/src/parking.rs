//! Keeps the sockets of paused connections while this agent or its peer restarts (decision 26).
//!
//! ```text
//! running -- pause --> paused -- this agent restarts --> in a parcel --> paused, in the next process
//!    ^---- resume ------/  \-- refused, or timed out --> reset
//! ```
//!
//! A parcel holds the sockets and their state while they pass from this process to the next one. A stopping process
//! packs one parcel. A retired process passes on each connection as soon as it has paused.

mod parked;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub use parked::FORMAT_VERSION;
pub(crate) use parked::{LocalSocket, Parked};
use parking_lot::Mutex;
use starling_balancing::ConcurrencyPermit;
use starling_host::parcel::Parcel;
use starling_proto::SpiffeId;
use starling_proto::mesh::v1::ServerEnd;
use tokio::sync::{Notify, mpsc, watch};

/// Minimum time for which a paused tunnel waits, even if `mesh.outage_grace` is off.
const MIN_RESUME_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of bytes in a parcel that still have to be written to programs.
const MAX_PARKED_BYTES: usize = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Running,
    /// The node drains, and will park its connections.
    Planned,
    Due,
}

/// The paused connections of a node.
#[derive(Debug)]
pub struct Parking {
    /// Time for which a paused tunnel waits for the other node.
    pub(crate) resume_timeout: Duration,
    /// Each [`Ticket`] has a receiver.
    phase: watch::Sender<Phase>,
    /// Server ends that wait for their caller, by the number of their tunnel.
    waiting: Mutex<HashMap<u64, Waiting>>,
    /// The other connections for the next process.
    parked: Mutex<Vec<Parked>>,
    has_parked: Notify,
    /// Queues of the shards, for the connections of earlier processes. They are bounded by the limit of open files.
    to_shards: Vec<mpsc::UnboundedSender<Restored>>,
    /// The other ends of these queues, until the shards take them.
    restored: Mutex<Vec<mpsc::UnboundedReceiver<Restored>>>,
    next_shard: AtomicUsize,
    /// Number of earlier processes that may still pass on connections.
    predecessors: AtomicUsize,
    resumed: AtomicU64,
    reset: AtomicU64,
}

/// A connection of an earlier process. Its ticket keeps it from being overlooked if this process stops meanwhile.
pub(crate) type Restored = (Parked, Ticket);

/// A paused tunnel that waits for its caller.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// `None` at a link gateway.
    pub(crate) socket: Option<LocalSocket>,
    pub(crate) end: Box<ServerEnd>,
    /// The tunnel keeps its share of the connection limit, or callers could exceed the limit by pausing.
    pub(crate) limit_permit: Option<ConcurrencyPermit>,
    deadline: Instant,
}

impl From<Waiting> for Parked {
    fn from(Waiting { socket, end, .. }: Waiting) -> Self {
        match socket {
            Some(socket) => Self::Server(socket, end),
            None => Self::Crossing(end),
        }
    }
}

impl Parking {
    pub(crate) fn new(outage_grace: Duration, shards: usize) -> Self {
        let (to_shards, restored) = (0..shards).map(|_| mpsc::unbounded_channel()).unzip();
        Self {
            resume_timeout: outage_grace.max(MIN_RESUME_TIMEOUT),
            phase: watch::Sender::new(Phase::Running),
            waiting: Mutex::default(),
            parked: Mutex::default(),
            has_parked: Notify::new(),
            to_shards,
            restored: Mutex::new(restored),
            next_shard: AtomicUsize::new(0),
            predecessors: AtomicUsize::new(0),
            resumed: AtomicU64::new(0),
            reset: AtomicU64::new(0),
        }
    }

    /// Takes the connections of an earlier process.
    pub fn restore(self: &Arc<Self>, parcel: Parcel) {
        match parked::unpack(parcel) {
            Ok((connections, reset)) => {
                tracing::info!(connections = connections.len(), "resuming the connections of the previous process");
                self.reset.fetch_add(reset, Relaxed);
                for connection in connections {
                    if matches!(connection, Parked::Server(..) | Parked::Crossing(_)) {
                        self.park(connection);
                    } else {
                        let shard = self.next_shard.fetch_add(1, Relaxed) % self.to_shards.len();
                        // Fails only if the shard has ended.
                        let _ = self.to_shards[shard].send((connection, self.ticket()));
                    }
                }
            }
            Err(error) => tracing::warn!(%error, "the connections of the previous process are reset"),
        }
    }

    /// Announces [`Self::pack`]. The connections that it will take do not delay the drain.
    pub fn plan(&self) {
        self.phase.send_replace(Phase::Planned);
    }

    /// Pauses all connections that can survive, now and whenever one opens.
    pub fn pause_all(&self) {
        self.phase.send_replace(Phase::Due);
    }

    /// Pauses all connections that can survive, for the next process. An empty parcel still tells it of the restart.
    pub async fn pack(&self) -> Option<Parcel> {
        let reset_before = self.reset.load(Relaxed);
        self.pause_all();
        self.phase.closed().await;

        self.pack_parked(self.reset.load(Relaxed) - reset_before)
    }

    /// Waits until connections are parked, and takes them. Cancel-safe.
    pub async fn next_parcel(&self) -> Parcel {
        loop {
            let has_parked = self.has_parked.notified();
            let is_empty = self.parked.lock().is_empty() && self.waiting.lock().is_empty();
            if !is_empty && let Some(parcel) = self.pack_parked(0) {
                return parcel;
            }
            has_parked.await;
        }
    }

    /// `reset` is the number of connections that could not pause.
    fn pack_parked(&self, reset: u64) -> Option<Parcel> {
        let mut connections = std::mem::take(&mut *self.parked.lock());
        connections.extend(self.waiting.lock().drain().map(|(_, waiting)| waiting.into()));

        let reset = reset + parked::limit(&mut connections, MAX_PARKED_BYTES);
        tracing::info!(connections = connections.len(), reset, "parked the connections for the next process");
        let parcel = parked::pack(&connections, reset);
        parcel.inspect_err(|error| tracing::error!(%error, "the parked connections are reset")).ok()
    }

    /// Sets the number of earlier processes that may still pass on connections.
    pub fn set_predecessors(&self, count: usize) {
        self.predecessors.store(count, Relaxed);
    }

    pub(crate) fn has_predecessors(&self) -> bool {
        self.predecessors.load(Relaxed) > 0
    }

    pub(crate) fn ticket(self: &Arc<Self>) -> Ticket {
        Ticket { parking: Arc::clone(self), phase: self.phase.subscribe() }
    }

    pub(crate) fn park(&self, connection: Parked) {
        self.park_with(connection, None);
    }

    /// Parks a connection. A server end keeps `limit_permit` while it waits in this process.
    pub(crate) fn park_with(&self, connection: Parked, limit_permit: Option<ConcurrencyPermit>) {
        let deadline = Instant::now() + self.resume_timeout;
        let wait = |socket, end: Box<ServerEnd>| {
            self.waiting.lock().insert(end.tunnel, Waiting { socket, end, limit_permit, deadline });
        };

        match connection {
            Parked::Server(socket, end) => wait(Some(socket), end),
            Parked::Crossing(end) => wait(None, end),
            other => self.parked.lock().push(other),
        }
        self.has_parked.notify_waiters();
    }

    /// The queue of a shard's share of the connections of earlier processes. Each shard takes one.
    pub(crate) fn take_queue(&self) -> Option<mpsc::UnboundedReceiver<Restored>> {
        self.restored.lock().pop()
    }

    /// Takes the server end of a tunnel, if that belongs to `caller`.
    pub(crate) fn claim(&self, caller: &str, tunnel: u64) -> Option<Waiting> {
        let mut waiting = self.waiting.lock();
        waiting.get(&tunnel).filter(|waiting| waiting.end.peer == caller)?;
        waiting.remove(&tunnel)
    }

    /// Shortens the wait for the tunnels of a caller that has restarted. Its new process resumes them at once unless it has
    /// lost them, and their servers may hold locks meanwhile.
    pub(crate) fn on_restarted(&self, caller: &SpiffeId) {
        let caller = caller.to_string();
        let deadline = Instant::now() + MIN_RESUME_TIMEOUT;

        for waiting in self.waiting.lock().values_mut().filter(|waiting| waiting.end.peer == caller) {
            waiting.deadline = waiting.deadline.min(deadline);
        }
    }

    /// Resets the server ends whose callers have not returned. Call it every few seconds.
    pub(crate) fn expire(&self) {
        let now = Instant::now();
        let expired = self.waiting.lock().extract_if(|_, waiting| waiting.deadline < now).count();
        self.reset.fetch_add(expired as u64, Relaxed);
    }

    pub(crate) fn on_resumed(&self) {
        self.resumed.fetch_add(1, Relaxed);
    }

    pub(crate) fn on_reset(&self) {
        self.reset.fetch_add(1, Relaxed);
    }

    /// Publishes the counts by the macros of `metrics`.
    pub(crate) fn publish(&self) {
        for (result, count) in [("resumed", &self.resumed), ("reset", &self.reset)] {
            metrics::counter!("starling_paused_connections_total", "result" => result).absolute(count.load(Relaxed));
        }
    }
}

/// Held by each connection that can be parked. [`Parking::pack`] waits until all are dropped.
#[derive(Debug, Clone)]
pub(crate) struct Ticket {
    parking: Arc<Parking>,
    phase: watch::Receiver<Phase>,
}

impl Ticket {
    pub(crate) fn parking(&self) -> &Parking {
        &self.parking
    }

    /// Waits until the node has begun a drain that ends with parking.
    pub(crate) async fn planned(&self) {
        self.reached(Phase::Planned).await;
    }

    /// Waits until the connection must be parked.
    pub(crate) async fn due(&self) {
        self.reached(Phase::Due).await;
    }

    async fn reached(&self, phase: Phase) {
        let _ = self.phase.clone().wait_for(|now| *now >= phase).await;
    }

    pub(crate) fn park(&self, connection: Parked) {
        self.parking.park(connection);
    }
}
