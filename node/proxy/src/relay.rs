//! Relays between a local connection and a hop stream (a stream between two nodes), without reading what they carry.
//!
//! - [`Relay`]: opaque bytes; the two directions run and close independently
//! - [`Pauses`]: stops a relay without losing a byte, when one of its agents restarts
//! - [`LinkEnd`]: a link gateway's part in a pause
//! - [`Handover`]: moves a busy relay from QUIC to a TCP connection of its own
//! - [`BodyMoves`]: does the same for the body of a request or response
//! - [`Replay`]: starts a failed relay again at another endpoint
//! - [`direct`]: between two local connections
//! - [`datagrams`]: UDP flows
//! - [`SlowReaders`]: timeouts for clients that do not read

mod activity;
mod body_moves;
mod crossing;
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

pub(crate) use body_moves::BodyMoves;
use bytes::Bytes;
pub(crate) use first_bytes::{FirstBytes, is_http_greeting, wait_for_use};
use futures_util::FutureExt;
use futures_util::future::{Either, select};
pub use handover::Handovers;
pub(crate) use handover::{Handover, HandoverClient};
pub(crate) use link::LinkEnd;
pub(crate) use local::{
    MAX_REPLAY_BYTES, Replay, SendDataError, SendTimeout, Sink, SlowReaders, Source, http2_ends, send_data,
    send_data_within, stream_ends,
};
pub(crate) use notices::{Pausable, Pauses, announce_retirement};
pub(crate) use pause::{MAX_PAUSE_TIME, Paused};
use starling_connection::TLS_RECORD_PAYLOAD;
use starling_connection::drain::DrainHold;
use starling_connection::{CloseReason, Connection, LossMeter, RecvHalf, SendHalf};
use starling_host::half_close;
use starling_http::stream::MAX_READ_SIZE;
use starling_http::{Failure, Stream};
use starling_proto::ErrorCode;
use starling_telemetry::{ByteCounts, RequestObserver};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use self::activity::ActivityTracker;
use self::crossing::Crossing;
use self::error::RelayError;
use self::handover::{Successors, Triggers};
use self::hop::{HopSink, HopSource};
use self::local::MAX_BUFFERS;

/// Number of bytes after which other tasks of the shard get a turn, even if more are available. Relaying them takes
/// about 0.1 ms.
const MAX_BYTES_PER_TURN: usize = 64 << 10;

/// The program at the local end of a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// The program that opened the connection.
    Client,
    /// The program that accepted the connection.
    Server,
}

impl Side {
    const fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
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
    /// Bytes from the local connection that must still be sent on the hop.
    pub(crate) unsent: Bytes,
    /// Bytes that must still be written to the local connection. [`Relay::counts`] already includes the ones that
    /// were read from `recv`.
    pub(crate) unwritten: Bytes,
}

impl Hop {
    pub(crate) const fn new(send: SendHalf, recv: RecvHalf) -> Self {
        Self { send, recv, handover: None, unsent: Bytes::new(), unwritten: Bytes::new() }
    }
}

/// Why the copying of a relay stopped, if it did not fail.
enum Stop<'p> {
    /// Both directions have ended.
    Ended,
    /// One of the two agents restarts, so the tunnel must pause.
    Pause(&'p Pausable),
}

/// The kind of a relay's local connection.
#[derive(Clone, Copy)]
pub(crate) enum LocalEnd<'l> {
    /// Plain TCP.
    Socket(&'l TcpStream),
    /// A stream across a link, whose far end can pause.
    Link(&'l LinkEnd),
    /// A connection that cannot pause, such as one with TLS or HTTP/2.
    Other,
}

impl<'l> LocalEnd<'l> {
    pub(crate) fn of(stream: &'l Stream) -> Self {
        stream.plain().map_or(Self::Other, Self::Socket)
    }

    pub(crate) fn of_link(link: Option<&'l LinkEnd>) -> Self {
        link.map_or(Self::Other, Self::Link)
    }

    pub(crate) const fn socket(self) -> Option<&'l TcpStream> {
        if let Self::Socket(socket) = self { Some(socket) } else { None }
    }

    pub(crate) const fn can_pause(self) -> bool {
        !matches!(self, Self::Other)
    }
}

/// One end of a tunnel.
pub(crate) struct Relay<'r> {
    pub(crate) side: Side,
    /// Whether this is an upgraded HTTP connection. Its client sends pongs and other messages that get no response.
    pub(crate) is_upgrade: bool,
    pub(crate) local: LocalEnd<'r>,
    /// `None`: a restart of either agent ends the tunnel.
    pub(crate) pausable: Option<&'r Pausable>,
    pub(crate) counts: &'r ByteCounts,
    /// Delays the node's shutdown only while bytes are transferred or wait for their reader, or a response is due. If the
    /// node cannot wait any longer, the relay fails between a response and the next request.
    pub(crate) drain_hold: &'r DrainHold,
}

impl Relay<'_> {
    /// Relays bytes until both directions have ended, or the tunnel has paused. The end of one direction is forwarded as a
    /// half-close. If one direction fails, both end: the stream is reset and the local connection aborted.
    ///
    /// Returns `Some` if the tunnel has paused.
    ///
    /// # Errors
    /// If either direction fails, the node stops, or the pause fails.
    pub(crate) fn run(
        self,
        ends: (impl Source, impl Sink),
        hop: Hop,
    ) -> impl Future<Output = Result<Option<Paused>, Failure>> {
        if let (LocalEnd::Link(link), Some(pausable)) = (self.local, self.pausable) {
            let crossing = Crossing { side: self.side, link, hop: pausable, counts: self.counts };
            Either::Left(Box::pin(crossing.run(self.copy(ends, hop))))
        } else {
            Either::Right(self.copy(ends, hop))
        }
    }

    async fn copy(
        self,
        (mut source, mut sink): (impl Source, impl Sink),
        Hop { send, recv, handover, unsent, unwritten }: Hop,
    ) -> Result<Option<Paused>, Failure> {
        // An idle tunnel does not delay shutdown. `activity` takes the hold again while the tunnel is busy.
        let released_hold = self.drain_hold.release();
        let activity = ActivityTracker::new(recv.connection().clone()).awaiting_responses(!self.is_upgrade);
        let mut hop_sink = HopSink::new(send);
        let mut hop_source = HopSource::new(recv, self.counts.received.load(Ordering::Relaxed));

        self.record_early_bytes(unsent.len(), unwritten.len(), &activity);
        hop_sink.write(unsent);
        let mut unwritten = if unwritten.is_empty() { Vec::new() } else { vec![unwritten] };

        // Prepare the move to a dedicated connection, which runs beside the transfer.
        let on_move = |connection: &Connection| {
            activity.move_to(connection);
            if let Some(pausable) = self.pausable {
                pausable.listen_on(connection);
            }
        };
        let slowed_by_loss = Notify::new();
        let mut handing_over = match handover {
            Some(handover) => {
                let successors = Successors { sink: hop_sink.enable_handover(), source: hop_source.enable_handover() };
                let triggers = Triggers { counts: self.counts, slowed: &slowed_by_loss, pausable: self.pausable };
                Either::Left(Box::pin(handover.run(successors, &on_move, triggers, hop_source.connection().clone())))
            }
            None => Either::Right(pending()),
        };

        let relaying = async {
            // Copy in both directions. The block ends the borrows of the sources and sinks.
            let stopped = {
                let to_hop = pin!(self.copy_to_hop(&mut source, &mut hop_sink, &activity, &slowed_by_loss));
                let from_hop = pin!(self.copy_from_hop(&mut hop_source, &mut unwritten, &mut sink, &activity));
                tokio::select! {
                    biased;
                    copied = self.join_directions(to_hop, from_hop) => copied.map(|()| Stop::Ended),
                    pausable = self.wait_for_pause(&activity) => pausable.map(Stop::Pause),
                    () = activity.peer_gone() => Err(RelayError::Hop(CloseReason::PeerGone.into())),
                }
            };

            // Finish the hop stream. The rare cases are boxed, so that they do not enlarge the future of every relay.
            let hop = (&mut hop_source, &mut hop_sink);
            let result = match stopped {
                Ok(Stop::Ended) => {
                    // The node may be about to stop, so take the hold again until the peer has received everything.
                    drop(released_hold);
                    hop_sink.wait_until_received().await;
                    Ok(None)
                }
                Ok(Stop::Pause(pausable)) => {
                    Box::pin(pause::pause(pausable, (&mut source, &mut sink), hop, unwritten.concat())).await.map(Some)
                }
                Err(error) => {
                    // The local connection has failed. A reset of the stream would overtake the program's last bytes.
                    if matches!(error, RelayError::Read(_) | RelayError::Write(_))
                        && self.local.socket().is_some()
                        && let Some(pausable) = self.pausable
                    {
                        Box::pin(pause::announce_reset(pausable, &error, &mut source, hop)).await;
                    }
                    Err(error)
                }
            };

            // A pause or a reset may have moved bytes that the copy loops did not count.
            self.counts.sent.store(hop_sink.sent, Ordering::Relaxed);
            self.counts.received.store(hop_source.received, Ordering::Relaxed);
            result
        };

        // Only `relaying` can complete. The other two futures just need to be polled beside it.
        let result: Result<_, RelayError> = tokio::select! {
            biased;
            result = relaying => result,
            never = &mut handing_over => never,
            never = half_close::watch(self.local.socket()) => never,
        };

        if let Err(error) = &result {
            tracing::debug!(side = ?self.side, %error, sent = hop_sink.sent, received = hop_source.received, "a relay failed");

            // The peer took the tunnel for idle, because it cannot see the bytes that wait here. The reset would discard them.
            if error.is_stop_of_peer()
                && let Some(socket) = self.local.socket()
            {
                Box::pin(reset::wait_until_sent(socket)).await;
            }
            sink.abort();

            // Dropping the unfinished stream tells the peer that it was cancelled. A dedicated connection would close
            // with its stream before it has sent that, so keep the connection open for one more turn.
            let connection = hop_source.connection().clone();
            drop((hop_sink, hop_source));
            tokio::task::yield_now().await;
            drop(connection);
        }

        Ok(result?)
    }

    /// Records the bytes that were read from either side before the relay began.
    #[inline]
    fn record_early_bytes(&self, unsent_len: usize, unwritten_len: usize, activity: &ActivityTracker) {
        // Stored, not added: in a replay, the failed relay has already counted the unsent bytes.
        self.counts.sent.store(unsent_len as u64, Ordering::Relaxed);

        self.on_data(self.side, unsent_len, Duration::ZERO, activity);
        self.on_data(self.side.other(), unwritten_len, Duration::ZERO, activity);
    }

    /// Waits until both directions have ended, or one has failed.
    async fn join_directions(
        &self,
        to_hop: impl Future<Output = Result<(), RelayError>> + Unpin,
        from_hop: impl Future<Output = Result<(), RelayError>> + Unpin,
    ) -> Result<(), RelayError> {
        let (first_result, open_direction) = select(to_hop, from_hop).await.factor_first();
        first_result?;

        // The connection is half-closed from here on.
        tokio::select! {
            biased;
            result = open_direction => result,
            never = half_close::keep_alive(self.local.socket()) => never,
        }
    }

    /// Waits until the tunnel must pause. Tracks its activity meanwhile.
    ///
    /// # Errors
    /// [`RelayError::Stopping`] if the node stops without parking the tunnel.
    async fn wait_for_pause(&self, activity: &ActivityTracker) -> Result<&Pausable, RelayError> {
        let node_stopping = activity.track(self.counts, Some(self.drain_hold), self.local.socket());
        let Some(pausable) = self.pausable else {
            node_stopping.await;
            return Err(RelayError::Stopping);
        };

        // A gateway keeps copying during a pause, so that the two ends can empty the tunnel.
        let is_end = self.local.socket().is_some();
        tokio::select! {
            biased;
            () = pausable.requested(), if is_end => return Ok(pausable),
            () = pausable.ticket.planned() => {}
            () = node_stopping => return Err(RelayError::Stopping),
        }

        // This node plans to park the tunnel, so the tunnel no longer delays shutdown. Either end may begin the pause.
        tokio::select! {
            () = pausable.requested(), if is_end => Ok(pausable),
            () = pausable.ticket.due(), if is_end => Ok(pausable),
            else => pending().await,
        }
    }

    /// Copies from the local connection to the hop, until the local program closes its direction.
    async fn copy_to_hop(
        &self,
        source: &mut impl Source,
        hop_sink: &mut HopSink,
        activity: &ActivityTracker,
        slowed_by_loss: &Notify,
    ) -> Result<(), RelayError> {
        let mut yield_counter = YieldCounter::default();
        let mut loss_meter = LossMeter::default();

        loop {
            // Backpressure: read nothing more until the hop has taken the previous bytes.
            hop_sink.flush().await?;
            let lost_time = hop_sink.wait_for_network().await;
            activity.set_forwarding(self.side, false);
            if !lost_time.is_zero() && loss_meter.add(lost_time, Instant::now()) {
                slowed_by_loss.notify_one();
            }

            let limit = hop_sink.write_limit();
            let bytes = tokio::select! {
                biased;
                // Polled first: a source that always has data would starve the handover.
                successor = hop_sink.successor() => {
                    hop_sink.hand_over(successor);
                    continue;
                }
                bytes = source.next_within(limit) => bytes.map_err(RelayError::Read)?,
            };

            let length = bytes.len();
            if length == 0 {
                self.on_end(self.side, activity);
                return Ok(hop_sink.finish().await?);
            }

            self.counts.sent.fetch_add(length as u64, Ordering::Relaxed);
            self.on_data(self.side, length, source.injected_delay(), activity);
            hop_sink.write(bytes);
            yield_counter.add(length).await;
        }
    }

    /// Copies from the hop to the local connection, until the other end closes its direction. If the future is dropped,
    /// `unwritten` keeps the bytes that the local socket has not taken.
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
            activity.set_forwarding(self.side.other(), false);

            let Some(first) = hop_source.next().await? else {
                self.on_end(self.side.other(), activity);
                // The peer may have disconnected already. The other direction reports that.
                sink.end().await;
                return Ok(());
            };

            // Forwards what is available in one write, so that the reader wakes up once. A larger write would take two packets.
            let mut length = first.len();
            unwritten.push(first);
            while length + TLS_RECORD_PAYLOAD <= MAX_READ_SIZE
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

    /// Records `bytes` from `sender` as activity, and for the response time. That time includes the `delay` of an
    /// injected fault, because the client experiences it.
    fn on_data(&self, sender: Side, bytes: usize, delay: Duration, activity: &ActivityTracker) {
        activity.set_forwarding(sender, bytes > 0);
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

    /// Records that `sender` has closed its direction. After that, no response is due from a server.
    fn on_end(&self, sender: Side, activity: &ActivityTracker) {
        if sender == Side::Client {
            return;
        }

        activity.set_answered(true);
        activity.on_data();
        if let LocalEnd::Link(link) = self.local {
            link.has_server_ended.store(true, Ordering::Relaxed);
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
