//! Whether a tunnel is busy or idle, for the detection of outages and for the drain of a node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use starling_connection::drain::DrainHold;
use starling_connection::{Connection, OutstandingRequest};
use starling_host::send_queue::has_unsent_bytes;
use starling_telemetry::ByteCounts;
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::Side;

/// Interval without data after which a tunnel is idle. Detecting it takes up to twice as long.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Time without data after a response that counts as its end.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// Interval at which an active tunnel of a draining node checks whether the node ends.
const FINAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Counts an active tunnel as a request of its connection. The connection then probes a silent path, so that the tunnel
/// resumes as soon as the path works again. An idle tunnel costs nothing.
#[derive(Debug)]
pub(super) struct ActivityTracker {
    connection: Mutex<Connection>,
    active: AtomicBool,
    /// Whether the last data came from the server; `None` before any data, and for datagrams.
    is_answered: Mutex<Option<bool>>,
    awaits_responses: bool,
    /// For each [`Side`], whether the relay has read bytes from it that the other side has not taken yet.
    is_forwarding: [AtomicBool; 2],
    wake: Notify,
    has_become_idle: Notify,
}

impl ActivityTracker {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection: Mutex::new(connection),
            active: AtomicBool::new(false),
            is_answered: Mutex::default(),
            awaits_responses: false,
            is_forwarding: Default::default(),
            wake: Notify::new(),
            has_become_idle: Notify::new(),
        }
    }

    /// Sets whether a request that still awaits its response delays the node's shutdown.
    pub(super) fn awaiting_responses(self, awaits_responses: bool) -> Self {
        Self { awaits_responses, ..self }
    }

    pub(super) fn move_to(&self, connection: &Connection) {
        connection.clone_into(&mut self.connection.lock());
    }

    fn begin_request(&self) -> OutstandingRequest {
        self.connection.lock().begin_call()
    }

    #[inline]
    pub(super) fn set_answered(&self, is_answered: bool) {
        *self.is_answered.lock() = Some(is_answered);
    }

    /// Reports that data is, or is about to be, transferred.
    #[inline]
    pub(super) fn on_data(&self) {
        if !self.active.load(Ordering::Relaxed) && !self.active.swap(true, Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }

    /// Reports that the relay has read bytes from `sender`, or has passed them on.
    #[inline]
    pub(super) fn set_forwarding(&self, sender: Side, is_forwarding: bool) {
        self.is_forwarding[sender as usize].store(is_forwarding, Ordering::Relaxed);
        self.on_data();
    }

    /// Whether a tunnel without traffic waits for a response, or for a slow reader.
    fn is_waiting(&self) -> bool {
        let is_response_due = self.awaits_responses && *self.is_answered.lock() == Some(false);
        is_response_due || self.is_forwarding.iter().any(|is_forwarding| is_forwarding.load(Ordering::Relaxed))
    }

    /// While `counts` increase, counts the tunnel as a request of its connection, and takes `drain_hold` to delay the node's
    /// shutdown. Bytes that wait in `socket`, the local connection, keep the hold. Poll it together with the transfer.
    ///
    /// Returns only when the node stops and the tunnel can be cut, at the [last pause](last_pause).
    pub(super) async fn track(&self, counts: &ByteCounts, drain_hold: Option<&DrainHold>, socket: Option<&TcpStream>) {
        let mut work = None;
        loop {
            self.wake.notified().await;
            if work.is_none() {
                work = drain_hold.map(DrainHold::again);
            }

            let mut last_total = counts.total();
            loop {
                let _request = self.begin_request();
                if let Some(drain_hold) = drain_hold.filter(|hold| hold.is_draining()) {
                    let has_responded = || *self.is_answered.lock() == Some(true);
                    let pause = tokio::time::timeout(IDLE_INTERVAL, last_pause(drain_hold, counts, has_responded));
                    if Box::pin(pause).await.is_ok() {
                        drain_hold.on_aborted();
                        return;
                    }
                } else {
                    tokio::time::sleep(IDLE_INTERVAL).await;
                }

                let total = counts.total();
                if total == last_total {
                    break;
                }
                last_total = total;
            }

            self.active.store(false, Ordering::Relaxed);
            self.has_become_idle.notify_one();

            if work.is_some() && !self.is_waiting() && Box::pin(self.stays_idle_until_sent(socket)).await {
                work = None;
            }
        }
    }

    /// Waits until the socket has sent all its bytes. Returns false if the tunnel becomes active first.
    async fn stays_idle_until_sent(&self, socket: Option<&TcpStream>) -> bool {
        while socket.is_some_and(has_unsent_bytes) {
            if tokio::time::timeout(IDLE_INTERVAL, self.wake.notified()).await.is_ok() {
                // `track` waits for the same notification.
                self.wake.notify_one();
                return false;
            }
        }
        true
    }

    /// Waits until data has gone into a silence, and [the peer's process has ended](Connection::peer_gone). An idle tunnel
    /// keeps waiting, because a firewall may be the cause.
    pub(super) async fn peer_gone(&self) {
        loop {
            self.has_become_idle.notified().await;
            let connection = self.connection.lock().clone();
            while connection.is_silent() {
                if Box::pin(tokio::time::timeout(IDLE_INTERVAL, connection.peer_gone())).await.is_ok() {
                    return;
                }
            }
        }
    }
}

/// Waits until the node ends, and then until a response has just passed. That is the safest moment to cut the tunnel.
///
/// Clients of Redis and databases check a pooled connection before they use it, so they connect again without losing a
/// request. Later in the gap between two requests, the next request may be under way already.
async fn last_pause(drain_hold: &DrainHold, counts: &ByteCounts, has_responded: impl Fn() -> bool) {
    while !drain_hold.is_final() {
        tokio::time::sleep(FINAL_CHECK_INTERVAL).await;
    }

    let first_total = counts.total();
    loop {
        let total = counts.total();
        tokio::time::sleep(MIN_PAUSE).await;
        if total != first_total && total == counts.total() && has_responded() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use starling_connection::drain;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_tunnel_ends_just_after_a_response_of_the_last_closing_phase() {
        let (signal, watch) = drain::channel();
        let hold = watch.hold();
        let counts = ByteCounts::default();
        let responded_at = Cell::new(None);
        let traffic = async {
            loop {
                counts.sent.fetch_add(1, Ordering::Relaxed);
                responded_at.set(None);
                sleep(Duration::from_millis(75)).await;
                counts.received.fetch_add(1, Ordering::Relaxed);
                responded_at.set(Some(Instant::now()));
                sleep(Duration::from_millis(150)).await;
            }
        };
        let stopping = async {
            sleep(Duration::from_secs(25)).await;
            signal.start();
            signal.close(Instant::now(), async || ()).await;
        };
        tokio::select! {
            () = last_pause(&hold, &counts, || responded_at.get().is_some()) => {}
            () = traffic => unreachable!(),
            () = stopping => panic!("the node has ended first"),
        }
        assert!(hold.is_final() && responded_at.get().is_some_and(|at| at.elapsed() <= 2 * MIN_PAUSE));
    }
}
