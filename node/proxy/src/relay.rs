//! Relays between a local connection and a hop stream, without reading what they carry.
//!
//! - [`Relay`]: opaque bytes; the two directions run and close independently
//! - [`Pauses`]: stops a relay without losing a byte, when one of its agents restarts
//! - [`Handover`]: moves a busy relay from QUIC to a TCP connection of its own
//! - [`Replay`]: starts a failed relay again at another endpoint
//! - [`direct`]: between two local connections
//! - [`datagrams`]: UDP flows
//! - [`SlowReaders`]: timeouts for clients that do not read

mod activity;
pub(crate) mod datagrams;
pub(crate) mod direct;
mod error;
mod first_bytes;
mod handover;
mod hop;
mod link;
mod local;
mod notices;
mod pause;
mod reset;

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
pub(crate) use first_bytes::{FirstBytes, is_http_greeting, wait_for_use};
use futures_util::FutureExt;
use futures_util::future::{Either, select};
pub use handover::Handovers;
pub(crate) use handover::{Handover, HandoverClient};
pub(crate) use local::{
    MAX_REPLAY_BYTES, Replay, SendDataError, SendTimeout, Sink, SlowReaders, Source, http2_ends, send_data,
    send_data_within, stream_ends,
};
pub(crate) use notices::{Pausable, Pauses};
pub(crate) use pause::{MAX_PAUSE_TIME, Paused};
use starling_connection::drain::DrainHold;
use starling_connection::{Connection, RecvHalf, SendHalf};
use starling_host::half_close;
use starling_http::Failure;
use starling_proto::ErrorCode;
use starling_telemetry::{ByteCounts, RequestObserver};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use self::activity::ActivityTracker;
use self::error::RelayError;
use self::handover::{LossMeter, Successors, Triggers};
use self::hop::{HopSink, HopSource};
use self::local::MAX_BUFFERS;

/// Number of bytes after which other tasks of the shard get a turn, even if more are available. Relaying them takes
/// about 0.1 ms.
const MAX_BYTES_PER_TURN: usize = 64 << 10;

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

    /// No response is due from a server that has closed its direction.
    fn on_end(self, activity: &ActivityTracker) {
        if self == Self::Server {
            activity.set_answered(true);
            activity.on_data();
        }
    }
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

/// A hop stream, and the bytes that were read from either side before its relay.
pub(crate) struct Hop {
    pub(crate) send: SendHalf,
    pub(crate) recv: RecvHalf,
    /// `None`: the stream stays on its connection.
    pub(crate) handover: Option<Handover>,
    /// From the local connection.
    pub(crate) unsent: Bytes,
    /// For the local connection. [`Relay::counts`] includes those that came from `recv`.
    pub(crate) unwritten: Bytes,
}

impl Hop {
    pub(crate) const fn new(send: SendHalf, recv: RecvHalf) -> Self {
        Self { send, recv, handover: None, unsent: Bytes::new(), unwritten: Bytes::new() }
    }
}

/// One end of a tunnel.
pub(crate) struct Relay<'r> {
    pub(crate) side: Side,
    /// The clients of upgraded connections send pongs and other messages that get no response.
    pub(crate) is_upgrade: bool,
    /// That of the local connection, if it is plain TCP.
    pub(crate) socket: Option<&'r TcpStream>,
    /// `None`: a restart of either agent ends the tunnel.
    pub(crate) pausable: Option<&'r Pausable>,
    pub(crate) counts: &'r ByteCounts,
    /// Delays the end of the node only while bytes are transferred, or a response is due. If the node cannot wait any longer,
    /// the relay fails between a response and the next request.
    pub(crate) drain_hold: &'r DrainHold,
}

impl Relay<'_> {
    /// Relays bytes until both directions have ended, or the tunnel has paused. The end of one direction is forwarded as a
    /// half-close. If one direction fails, both end: the stream is reset and the local connection aborted.
    ///
    /// # Errors
    /// The first error.
    pub(crate) async fn run(
        self,
        (mut source, mut sink): (impl Source, impl Sink),
        Hop { send, recv, handover, unsent, unwritten }: Hop,
    ) -> Result<Option<Paused>, Failure> {
        let idle = self.drain_hold.release();
        let activity = ActivityTracker::new(recv.connection().clone()).awaiting_responses(!self.is_upgrade);
        let mut hop_sink = HopSink::new(send);
        let mut hop_source = HopSource::new(recv, self.counts.received.load(Ordering::Relaxed));

        // In a replay, `unsent` has the bytes that the failed relay has counted.
        self.counts.sent.store(unsent.len() as u64, Ordering::Relaxed);
        self.on_data(self.side, unsent.len(), Duration::ZERO, &activity);
        self.on_data(self.side.other(), unwritten.len(), Duration::ZERO, &activity);
        hop_sink.write(unsent);
        let mut unwritten = if unwritten.is_empty() { Vec::new() } else { vec![unwritten] };

        let on_move = |connection: &Connection| {
            activity.move_to(connection);
            if let Some(pausable) = self.pausable {
                pausable.listen_on(connection);
            }
        };
        let slowed = Notify::new();
        let mut handover = match handover {
            Some(handover) => {
                let successors = Successors { sink: hop_sink.enable_handover(), source: hop_source.enable_handover() };
                let triggers = Triggers { counts: self.counts, slowed: &slowed, pausable: self.pausable };
                Either::Left(Box::pin(handover.run(successors, &on_move, triggers)))
            }
            None => Either::Right(pending()),
        };

        let relaying = async {
            let stopped = {
                let to_hop = pin!(self.copy_to_hop(&mut source, &mut hop_sink, &activity, &slowed));
                let from_hop = pin!(self.copy_from_hop(&mut hop_source, &mut unwritten, &mut sink, &activity));
                tokio::select! {
                    biased;
                    result = self.both(to_hop, from_hop) => result.map(|()| None),
                    interrupted = self.interrupted(&activity) => interrupted.map(Some),
                }
            };

            let hop = (&mut hop_source, &mut hop_sink);
            let result = match stopped {
                Ok(None) => {
                    // The node may be about to end, so the relay is complete only when the peer has received everything.
                    drop(idle);
                    hop_sink.wait_until_received().await;
                    Ok(None)
                }
                Ok(Some(pausable)) => {
                    Box::pin(pause::pause(pausable, (&mut source, &mut sink), hop, unwritten.concat())).await.map(Some)
                }
                Err(error) => {
                    if let (RelayError::Read(_) | RelayError::Write(_), Some(pausable)) = (&error, self.pausable) {
                        Box::pin(pause::announce_reset(pausable, &error, &mut source, hop)).await;
                    }
                    Err(error)
                }
            };

            self.counts.sent.store(hop_sink.sent, Ordering::Relaxed);
            self.counts.received.store(hop_source.received, Ordering::Relaxed);
            result
        };
        let result: Result<_, RelayError> = tokio::select! {
            biased;
            result = relaying => result,
            never = &mut handover => match never {},
            never = half_close::watch(self.socket) => match never {},
        };

        if result.is_err() {
            sink.abort();
            // Dropping the halves of the stream early tells the peer that it was cancelled. A dedicated connection would
            // close with them, before it could send that: it is kept until then.
            let connection = hop_source.connection().clone();
            drop((hop_sink, hop_source));
            tokio::task::yield_now().await;
            drop(connection);
        }
        Ok(result?)
    }

    async fn both(
        &self,
        one: impl Future<Output = Result<(), RelayError>> + Unpin,
        other: impl Future<Output = Result<(), RelayError>> + Unpin,
    ) -> Result<(), RelayError> {
        let (first, second) = select(one, other).await.factor_first();
        first?;

        tokio::select! {
            biased;
            second = second => second,
            never = half_close::keep_alive(self.socket) => match never {},
        }
    }

    /// Returns when the tunnel must pause, and fails when it must end.
    async fn interrupted(&self, activity: &ActivityTracker) -> Result<&Pausable, RelayError> {
        let draining = activity.track(self.counts, Some(self.drain_hold));
        let Some(pausable) = self.pausable else {
            draining.await;
            return Err(RelayError::Stopping);
        };

        tokio::select! {
            biased;
            () = pausable.requested() => return Ok(pausable),
            () = pausable.ticket.planned() => {}
            () = draining => return Err(RelayError::Stopping),
        }

        // It will be parked, so it does not delay the end of the node.
        tokio::select! {
            () = pausable.requested() => Ok(pausable),
            () = pausable.ticket.due() => Ok(pausable),
        }
    }

    async fn copy_to_hop(
        &self,
        source: &mut impl Source,
        hop_sink: &mut HopSink,
        activity: &ActivityTracker,
        slowed: &Notify,
    ) -> Result<(), RelayError> {
        let mut yield_counter = YieldCounter::default();
        let mut loss_meter = LossMeter::default();
        loop {
            hop_sink.flush().await?;
            let lost_time = hop_sink.wait_for_network().await;
            if !lost_time.is_zero() && loss_meter.add(lost_time, Instant::now()) {
                slowed.notify_one();
            }

            let limit = hop_sink.write_limit();
            let bytes = tokio::select! {
                biased;
                // Polled first: a source that always has data would hide it.
                successor = hop_sink.successor() => {
                    hop_sink.hand_over(successor);
                    continue;
                }
                bytes = source.next_within(limit) => bytes.map_err(RelayError::Read)?,
            };

            let length = bytes.len();
            if length == 0 {
                self.side.on_end(activity);
                return Ok(hop_sink.finish().await?);
            }

            self.counts.sent.fetch_add(length as u64, Ordering::Relaxed);
            self.on_data(self.side, length, source.injected_delay(), activity);
            hop_sink.write(bytes);
            yield_counter.add(length).await;
        }
    }

    async fn copy_from_hop(
        &self,
        hop_source: &mut HopSource,
        unwritten: &mut Vec<Bytes>,
        sink: &mut impl Sink,
        activity: &ActivityTracker,
    ) -> Result<(), RelayError> {
        let mut yield_counter = YieldCounter::default();
        loop {
            sink.send_all(unwritten).await.map_err(RelayError::Write)?;
            let Some(first) = hop_source.next().await? else {
                self.side.other().on_end(activity);
                // The peer may have disconnected already. The other direction reports that.
                sink.end().await;
                return Ok(());
            };

            // Forwards everything that is available in one write, so that the reader wakes up once.
            let mut length = first.len();
            unwritten.push(first);
            while length < MAX_BYTES_PER_TURN
                && unwritten.len() < MAX_BUFFERS
                && let Some(Ok(Some(bytes))) = hop_source.next().now_or_never()
            {
                length += bytes.len();
                unwritten.push(bytes);
            }

            self.counts.received.fetch_add(length as u64, Ordering::Relaxed);
            self.on_data(self.side.other(), length, Duration::ZERO, activity);
            yield_counter.add(length).await;
        }
    }

    /// The response time includes the `delay` that a fault has added, because the client feels it.
    fn on_data(&self, sender: Side, bytes: usize, delay: Duration, activity: &ActivityTracker) {
        activity.on_data();
        if bytes == 0 {
            return;
        }

        let now = Instant::now();
        activity.set_answered(sender == Side::Server);
        match sender {
            Side::Client => self.counts.timer.on_client_data(bytes, now.checked_sub(delay).unwrap_or(now)),
            Side::Server => self.counts.timer.on_server_data(now),
        }
    }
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
