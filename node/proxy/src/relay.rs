//! Relays between a local connection and a hop stream, without reading what they carry.
//!
//! - [`relay`]: opaque bytes; the two directions run and close independently
//! - [`Handover`]: moves a busy relay from QUIC to a TCP connection of its own
//! - [`Replay`]: starts a failed relay again at another endpoint
//! - [`datagrams`]: UDP flows
//! - [`SlowReaders`]: timeouts for clients that do not read

pub(crate) mod datagrams;
mod handover;
mod local;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
pub use handover::Handovers;
pub(crate) use handover::{Handover, HandoverClient};
pub(crate) use local::{
    MAX_REPLAY_BYTES, Replay, SendDataError, SendTimeout, Sink, SlowReaders, Source, http2_ends, send_data,
    send_data_within, stream_ends,
};
use parking_lot::Mutex;
use starling_connection::drain::DrainHold;
use starling_connection::{Connection, OutstandingRequest, RecvHalf, SendHalf, StreamError};
use starling_http::Failure;
use starling_proto::ErrorCode;
use starling_telemetry::{ByteCounts, RequestObserver};
use tokio::sync::Notify;

use self::handover::{HopSink, HopSource, Successors};
use self::local::MAX_BUFFERS;

/// Number of bytes after which other tasks of the shard get a turn, even if more are available. Relaying them takes
/// about 0.1 ms.
const MAX_BYTES_PER_TURN: usize = 64 << 10;

/// Interval without data after which a tunnel is idle. Detecting it takes up to twice as long.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Time without data after a response that counts as its end.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// Interval at which an active tunnel of a draining node checks whether the node ends.
const FINAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The program at the local end of a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// It has opened the connection.
    Client,
    /// It has accepted the connection.
    Server,
}

impl Side {
    const fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }

    /// Tells the response timer that this side has sent data.
    pub(crate) fn on_data(self, bytes: usize, counts: &ByteCounts) {
        self.on_delayed_data(bytes, Duration::ZERO, counts);
    }

    /// The response time includes the `delay` that a fault has added, because the client feels it.
    fn on_delayed_data(self, bytes: usize, delay: Duration, counts: &ByteCounts) {
        let now = Instant::now();
        match self {
            _ if bytes == 0 => {}
            Self::Client => counts.timer.on_client_data(bytes, now.checked_sub(delay).unwrap_or(now)),
            Self::Server => counts.timer.on_server_data(now),
        }
    }
}

/// Why a relay failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RelayError {
    /// The local connection failed.
    #[error("local connection: {0}")]
    Local(#[source] io::Error),
    /// The hop stream failed.
    #[error("hop stream: {0}")]
    Hop(#[source] StreamError),
    /// The node has reached its drain timeout.
    #[error("this node stops")]
    Stopping,
}

impl RelayError {
    /// Code for the access log.
    #[must_use]
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::Local(_) => ErrorCode::Cancelled,
            Self::Hop(error) => error.code(),
            Self::Stopping => ErrorCode::Draining,
        }
    }
}

impl From<RelayError> for Failure {
    fn from(error: RelayError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// Whether a server that sends these bytes first speaks HTTP: the SETTINGS frame of HTTP/2, or a response such as 408.
pub(crate) fn is_http_greeting(bytes: &[u8]) -> bool {
    bytes.starts_with(b"HTTP/") || matches!(bytes, [0, _, _, 4, 0, 0, 0, 0, 0, ..])
}

/// Records the end of a relay. Returns the error code of a failure. A client or an application that closes its
/// connection early is not a failure: many protocols end like that.
pub(crate) fn record_end(observer: &mut RequestObserver, result: Result<(), impl Into<Failure>>) -> Option<ErrorCode> {
    match result.map_err(Into::into) {
        Err(failure) if failure.code != ErrorCode::Cancelled => {
            observer.fail(failure.code, &failure);
            Some(failure.code)
        }
        Ok(()) | Err(_) => {
            observer.on_done();
            None
        }
    }
}

/// Relays bytes after an application has switched to another protocol, and records the end.
pub(crate) async fn relay_switched(
    ends: (impl Source, impl Sink),
    early: Bytes,
    streams: (SendHalf, RecvHalf),
    mut observer: RequestObserver,
    drain_hold: &DrainHold,
) {
    let counts = Arc::<ByteCounts>::default();
    observer.on_switched(&counts);
    record_end(&mut observer, relay(Side::Server, ends, early, streams, None, &counts, drain_hold).await);
}

/// Relays bytes until both directions have ended. `early` was read from the local connection before. The end of one
/// direction is forwarded as a half-close. If one direction fails, both end: the stream is reset and the local
/// connection aborted.
///
/// `drain_hold` delays the end of the node only while bytes are transferred, not for an idle connection. If
/// the node cannot wait any longer, the relay fails between a response and the next request.
///
/// # Errors
/// The first error.
pub(crate) async fn relay(
    side: Side,
    (mut source, mut sink): (impl Source, impl Sink),
    early: Bytes,
    (send, recv): (SendHalf, RecvHalf),
    handover: Option<Handover>,
    counts: &ByteCounts,
    drain_hold: &DrainHold,
) -> Result<(), RelayError> {
    let idle = drain_hold.release();
    let activity = ActivityTracker::new(recv.connection().clone());
    let mut hop_sink = HopSink::new(send);
    let mut hop_source = HopSource::new(recv, counts.received.load(Ordering::Relaxed));
    let mut handover_task = handover.map(|handover| {
        let successors = Successors { sink: hop_sink.enable_handover(), source: hop_source.enable_handover() };
        Box::pin(handover.run(successors, &activity, counts))
    });
    let mut handover_task = pin!(async {
        match &mut handover_task {
            Some(handover_task) => handover_task.await,
            None => std::future::pending().await,
        }
    });
    let result = {
        let to_hop = relay_to_hop(side, &mut source, early, &mut hop_sink, counts, &activity);
        let from_hop = relay_from_hop(side.other(), &mut hop_source, &mut sink, counts, &activity);
        let both = async {
            tokio::pin!(to_hop, from_hop);
            tokio::select! {
                end = &mut to_hop => match end {
                    Ok(()) => from_hop.await,
                    error => error,
                },
                end = &mut from_hop => match end {
                    Ok(()) => to_hop.await,
                    error => error,
                },
            }
        };
        tokio::select! {
            biased;
            result = both => result,
            () = activity.track(counts, Some(drain_hold), Some(side)) => Err(RelayError::Stopping),
            never = &mut handover_task => match never {},
        }
    };
    drop(idle);
    if result.is_ok() {
        // The relay is complete only when the peer has received everything: the node may be about to end. Meanwhile the
        // peer may announce a handover, which still needs a response.
        tokio::select! {
            biased;
            () = hop_sink.wait_until_received() => {}
            never = &mut handover_task => match never {},
        }
    } else {
        sink.abort();
        // Dropping the halves of the stream early tells the peer that it was cancelled. A dedicated connection would
        // close with them, before it could send that: it is kept until then.
        let connection = hop_source.connection().clone();
        drop((hop_sink, hop_source));
        tokio::task::yield_now().await;
        drop(connection);
    }
    result
}

/// Bytes relayed in one direction since the last yield.
#[derive(Default)]
struct YieldCounter(usize);

impl YieldCounter {
    async fn add(&mut self, bytes: usize) {
        self.0 += bytes;
        if self.0 >= MAX_BYTES_PER_TURN {
            self.0 = 0;
            tokio::task::yield_now().await;
        }
    }
}

async fn relay_to_hop(
    sender: Side,
    source: &mut impl Source,
    early: Bytes,
    hop_sink: &mut HopSink,
    counts: &ByteCounts,
    activity: &ActivityTracker,
) -> Result<(), RelayError> {
    // In a replay, `early` has the bytes that the failed relay has counted.
    counts.sent.store(early.len() as u64, Ordering::Relaxed);
    sender.on_data(early.len(), counts);
    activity.on_local_data();
    hop_sink.send(early).await.map_err(RelayError::Hop)?;
    let mut yield_counter = YieldCounter::default();
    loop {
        let bytes = {
            let mut next = pin!(source.next());
            loop {
                tokio::select! {
                    biased;
                    // Polled first: a source that always has data would hide it.
                    successor = hop_sink.successor() => hop_sink.hand_over(successor).await.map_err(RelayError::Hop)?,
                    bytes = &mut next => break bytes.map_err(RelayError::Local)?,
                }
            }
        };
        if bytes.is_empty() {
            return hop_sink.finish().await.map_err(RelayError::Hop);
        }
        counts.sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        sender.on_delayed_data(bytes.len(), source.injected_delay(), counts);
        activity.on_local_data();
        yield_counter.add(bytes.len()).await;
        hop_sink.send(bytes).await.map_err(RelayError::Hop)?;
    }
}

async fn relay_from_hop(
    sender: Side,
    hop_source: &mut HopSource,
    sink: &mut impl Sink,
    counts: &ByteCounts,
    activity: &ActivityTracker,
) -> Result<(), RelayError> {
    let mut yield_counter = YieldCounter::default();
    let mut buffers = Vec::new();
    loop {
        let mut next = Some(hop_source.next().await);
        let mut bytes = 0;
        // Forwards everything that is available in one write, so that the reader wakes up once.
        while let Some(Ok(Some(buffer))) = next {
            bytes += buffer.len();
            buffers.push(buffer);
            let has_room = bytes < MAX_BYTES_PER_TURN && buffers.len() < MAX_BUFFERS;
            next = if has_room { hop_source.next().now_or_never() } else { None };
        }
        counts.received.fetch_add(bytes as u64, Ordering::Relaxed);
        sender.on_data(bytes, counts);
        activity.is_last_local.store(false, Ordering::Relaxed);
        activity.on_data();
        yield_counter.add(bytes).await;
        sink.send_all(&mut buffers).await.map_err(RelayError::Local)?;
        if let Some(end) = next {
            end.map_err(RelayError::Hop)?;
            // The peer may have disconnected already. The other direction reports that.
            sink.end().await;
            return Ok(());
        }
    }
}

/// Counts an active tunnel as a request of its connection. The connection then probes a silent path, so that the tunnel
/// resumes as soon as the path works again. An idle tunnel costs nothing.
#[derive(Debug)]
struct ActivityTracker {
    connection: Mutex<Connection>,
    active: AtomicBool,
    /// The last data came from the local program.
    is_last_local: AtomicBool,
    wake: Notify,
}

impl ActivityTracker {
    fn new(connection: Connection) -> Self {
        Self {
            connection: Mutex::new(connection),
            active: AtomicBool::new(false),
            is_last_local: AtomicBool::new(false),
            wake: Notify::new(),
        }
    }

    fn move_to(&self, connection: &Connection) {
        connection.clone_into(&mut self.connection.lock());
    }

    fn begin_request(&self) -> OutstandingRequest {
        self.connection.lock().begin_call()
    }

    #[inline]
    fn on_local_data(&self) {
        self.is_last_local.store(true, Ordering::Relaxed);
        self.on_data();
    }

    /// Reports that data is, or is about to be, transferred.
    #[inline]
    fn on_data(&self) {
        if !self.active.load(Ordering::Relaxed) && !self.active.swap(true, Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }

    /// Counts the tunnel as a request, and `drain_hold` as work that delays the end of the node, while `counts`
    /// increase. Poll it together with the transfer. With a `side`, returns at the [last pause](last_pause).
    async fn track(&self, counts: &ByteCounts, drain_hold: Option<&DrainHold>, side: Option<Side>) {
        loop {
            self.wake.notified().await;
            let _active = drain_hold.map(DrainHold::again);
            let mut last_total = counts.total();
            loop {
                let _request = self.begin_request();
                if let Some((drain_hold, side)) = drain_hold.filter(|hold| hold.is_draining()).zip(side) {
                    let has_responded = || self.is_last_local.load(Ordering::Relaxed) == (side == Side::Server);
                    let pause = tokio::time::timeout(IDLE_INTERVAL, last_pause(drain_hold, counts, has_responded));
                    if Box::pin(pause).await.is_ok() {
                        return;
                    }
                } else {
                    tokio::time::sleep(IDLE_INTERVAL).await;
                }
                let total = counts.total();
                if std::mem::replace(&mut last_total, total) == total {
                    break;
                }
            }
            self.active.store(false, Ordering::Relaxed);
        }
    }
}

/// Waits until the node ends, and then until a response has just passed. Clients of Redis and databases check a pooled
/// connection before they use it, so they connect again without losing a request. Later in a pause, the next request may be
/// under way already.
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
        let (hold, counts, responded_at) = (watch.hold(), ByteCounts::default(), Cell::new(None));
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
            signal.close_for_good().await;
        };
        tokio::select! {
            () = last_pause(&hold, &counts, || responded_at.get().is_some()) => {}
            () = traffic => unreachable!(),
            () = stopping => panic!("the node has ended first"),
        }
        assert!(hold.is_final() && responded_at.get().is_some_and(|at| at.elapsed() <= 2 * MIN_PAUSE));
    }
}
