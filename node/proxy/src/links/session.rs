//! One authenticated connection to a gateway of a linked mesh, with that gateway's offers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_connection::{Connection, OutstandingRequest, RecvHalf, SendHalf};
use starling_proto::mesh::v1;
use starling_proto::{Offers, ServiceName};

/// Silence after which the offers of a session stop counting, and safe requests leave it.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that both gateways have admitted.
#[derive(Debug)]
pub struct Session {
    /// Both gateways open streams on it.
    pub connection: Connection,
    /// The address that this node has dialed; `None` if it has accepted the connection.
    pub dialed: Option<SocketAddr>,
    /// The peer's offers.
    pub offers: ArcSwap<Offers>,
    /// The peer's latest status.
    pub status: Mutex<v1::LinkStatus>,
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
}

impl Session {
    /// Must be called on the thread that runs the connection.
    pub fn new(connection: Connection, dialed: Option<SocketAddr>) -> Self {
        Self {
            connection,
            dialed,
            offers: ArcSwap::default(),
            status: Mutex::default(),
            thread: thread::current().id(),
        }
    }

    /// The session's phase, derived from the state of both gateways.
    pub fn phase(&self) -> Phase {
        let status = *self.status.lock();
        if status.closing {
            Phase::Closing
        } else if status.retiring || self.connection.is_draining() {
            Phase::Retiring
        } else {
            Phase::Open
        }
    }

    /// Whether a new call may use it.
    pub fn is_usable(&self) -> bool {
        !self.connection.is_silent() && self.phase() != Phase::Closing
    }

    /// Whether it has been silent for [`SILENCE_TIMEOUT`]. It may still recover.
    pub fn is_lost(&self) -> bool {
        self.connection.silent_for() >= SILENCE_TIMEOUT
    }

    /// Whether calls of the current thread can use it without waking another.
    pub fn is_on_this_thread(&self) -> bool {
        self.thread == thread::current().id()
    }

    pub(super) fn has_healthy(&self, service: &ServiceName, port: u16) -> bool {
        self.offers.load().get(service).is_some_and(|offer| offer.is_healthy_at(port))
    }
}

/// The stream of one call across a link.
pub(crate) struct LinkStream {
    pub(crate) send: SendHalf,
    pub(crate) recv: RecvHalf,
    pub(crate) call: OutstandingRequest,
    pub(crate) session: Arc<Session>,
}
