//! One authenticated connection to a gateway of a linked mesh, with that gateway's offers.

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, ThreadId};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use parking_lot::Mutex;
use starling_connection::{Connection, Moves, RecvHalf, SendHalf};
use starling_http::bulk_prediction::BulkPrediction;
use starling_proto::mesh::v1;
use starling_proto::{Offers, ServiceName};
use tokio::sync::Notify;

use super::BulkConnections;

/// Silence after which the offers of a session stop counting, and safe requests leave it.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that both gateways have admitted.
#[derive(Debug)]
pub struct Session {
    /// Both gateways open streams on it.
    pub connection: Connection,
    /// Names the session when the peer adds a bulk connection. Never 0.
    pub number: u64,
    /// They end with the session.
    pub bulk: BulkConnections,
    /// The streams that may continue on a bulk connection.
    pub moves: Arc<Moves>,
    /// The address that this node has dialed; `None` if it has accepted the connection.
    pub dialed: Option<SocketAddr>,
    /// The peer's offers.
    pub offers: ArcSwap<Offers>,
    /// The peer's latest status.
    pub status: Mutex<v1::LinkStatus>,
    /// Wakes the task that runs the session.
    pub changed: Notify,
    calls: AtomicUsize,
    thread: ThreadId,
}

/// Whether a session takes new calls, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The session takes new calls.
    Open,
    /// The session takes new calls only if no other session can. The peer is stopping, or the connection has reached a
    /// limit.
    Retiring,
    /// The session takes no new calls.
    Closing,
    /// Both gateways are closing the session, and this one has no calls left.
    Idle,
}

impl Phase {
    /// The phase that a gateway has announced.
    pub const fn of(status: &v1::LinkStatus) -> Self {
        match status {
            v1::LinkStatus { idle: true, .. } => Self::Idle,
            v1::LinkStatus { closing: true, .. } => Self::Closing,
            v1::LinkStatus { retiring: true, .. } => Self::Retiring,
            _ => Self::Open,
        }
    }

    /// The status that announces this phase.
    pub fn to_status(self) -> v1::LinkStatus {
        v1::LinkStatus {
            retiring: self >= Self::Retiring,
            closing: self >= Self::Closing,
            idle: self == Self::Idle,
            ..Default::default()
        }
    }
}

impl Session {
    /// Must be called on the thread that runs the connection.
    pub fn new(connection: Connection, dialed: Option<SocketAddr>, moves: Arc<Moves>) -> Self {
        Self {
            connection,
            number: rand::random::<u64>().max(1),
            bulk: BulkConnections::default(),
            moves,
            dialed,
            offers: ArcSwap::default(),
            status: Mutex::default(),
            changed: Notify::new(),
            calls: AtomicUsize::new(0),
            thread: thread::current().id(),
        }
    }

    /// The session's phase, derived from the state of both gateways.
    pub fn phase(&self) -> Phase {
        let own = if self.connection.is_draining() { Phase::Retiring } else { Phase::Open };
        own.max(Phase::of(&self.status.lock()))
    }

    /// Whether a new call may use it.
    pub fn is_usable(&self) -> bool {
        !self.connection.is_silent() && self.phase() < Phase::Closing && self.connection.close_reason().is_none()
    }

    /// Whether the peer takes bulk connections. With `mesh.carrier = "quic"`, it does not.
    pub fn takes_bulk(&self) -> bool {
        self.status.lock().session != 0
    }

    /// Opens a stream without waiting; on a bulk connection if `size` prefers that, and there is one.
    pub(super) fn try_open(&self, size: Option<BulkPrediction>) -> Option<(SendHalf, RecvHalf)> {
        let is_long_path = || self.connection.is_long_path();
        let is_bulk = size.is_some_and(|size| size.prefers_tcp(is_long_path)) && self.takes_bulk();
        let bulk = if is_bulk { self.bulk.try_open(!is_long_path()) } else { None };
        bulk.or_else(|| Some(self.moves.adopt(self.connection.open().now_or_never()?.ok()?)))
    }

    /// Closes its connections because this node stops. The peer repeats the calls that cross the close.
    pub fn close_and_refuse_unadmitted(&self) {
        // The bulk connections come first, because they end with the session.
        self.bulk.all().iter().chain([&self.connection]).for_each(Connection::close_and_refuse_unadmitted);
    }

    /// Counts a call of either mesh until the result is dropped.
    pub fn begin_call(self: &Arc<Self>) -> SessionCall {
        self.calls.fetch_add(1, Relaxed);
        SessionCall(Arc::clone(self))
    }

    /// The number of calls, including idle connections.
    pub fn calls(&self) -> usize {
        self.calls.load(Relaxed)
    }

    /// Whether it has been silent for [`SILENCE_TIMEOUT`]. It may still recover.
    pub fn is_lost(&self) -> bool {
        self.connection.silent_for() >= SILENCE_TIMEOUT
    }

    /// The time until a silent session [is lost](Self::is_lost). `None` if it is not silent, or lost already.
    pub fn time_until_lost(&self) -> Option<Duration> {
        let remaining = SILENCE_TIMEOUT.saturating_sub(self.connection.silent_for());
        (self.connection.is_silent() && !remaining.is_zero()).then_some(remaining)
    }

    /// Whether calls of the current thread can use it without waking another.
    pub fn is_on_this_thread(&self) -> bool {
        self.thread == thread::current().id()
    }

    pub(super) fn has_healthy(&self, service: &ServiceName, port: u16) -> bool {
        self.offers.load().get(service).is_some_and(|offer| offer.is_healthy_at(port))
    }
}

/// A session that carries a call, and therefore stays open when it retires.
#[derive(Debug)]
pub struct SessionCall(Arc<Session>);

impl Deref for SessionCall {
    type Target = Arc<Session>;

    fn deref(&self) -> &Arc<Session> {
        &self.0
    }
}

impl Drop for SessionCall {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, Relaxed);
    }
}

/// The stream of one call across a link.
pub(crate) struct LinkStream {
    pub(crate) send: SendHalf,
    pub(crate) recv: RecvHalf,
    pub(crate) session: SessionCall,
}
