//! Lets one direction of a QUIC stream continue on a stream of another connection, the *successor* (decision 19).
//!
//! The halves of the stream do not notice the move. The sender decides on it, and the owner of the connection arranges it:
//!
//! ```text
//! sender                                           receiver
//! `Move::propose`                           -->    `Moves::answer`
//! `Move::continue_on`                       <--    agrees
//! `TakeOver`, then the remaining bytes      -->    reads the successor after that many bytes
//! ```
//!
//! The first stream is never finished after a move, so its end always means that nothing follows.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, SpiffeId, frame};
use tokio::sync::{mpsc, oneshot};

use crate::bulk_meter::{LossMeter, RateMeter};
use crate::error::code;
use crate::raw_connection::{RecvStream, RecvWrapper, SendStream, SendWrapper};
use crate::{Connection, MalformedStream, RecvHalf, SendHalf, StreamError};

/// Maximum number of waiting requests. A stream whose request is dropped asks again later.
const MAX_REQUESTS: usize = 64;

/// The request of a sender to move its stream. If it is dropped, the stream stays.
#[derive(Debug)]
pub struct Move {
    /// Identifies the stream on both sides of its connection.
    pub stream: u64,
    /// The connection that the stream uses so far.
    pub connection: Connection,
    successor: oneshot::Sender<(SendHalf, RecvHalf)>,
}

impl Move {
    /// Asks the peer to read a new stream as the successor, and continues on it if the peer agrees.
    pub async fn propose(self, protocol: v1::Protocol, mut send: SendHalf, mut recv: RecvHalf) -> bool {
        let head =
            v1::StreamHeader { protocol: protocol.into(), takes_over: true, relay: self.stream, ..Default::default() };

        send.send_head(&head).await.is_ok()
            && recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await.is_ok()
            && self.continue_on(send, recv)
    }

    /// Moves the stream with its next write. The peer must have agreed to read this successor.
    pub fn continue_on(self, send: SendHalf, recv: RecvHalf) -> bool {
        self.successor.send((send, recv)).is_ok()
    }
}

/// A set of movable streams.
#[derive(Debug)]
pub struct Moves {
    requests: mpsc::Sender<Move>,
    /// The receivers that have no successor yet, by their number and their peer.
    receivers: Mutex<BTreeMap<(u64, SpiffeId), oneshot::Sender<RecvHalf>>>,
}

impl Moves {
    /// Also returns the requests of the streams that carry much data, or that packet loss slows down.
    pub fn new() -> (Arc<Self>, mpsc::Receiver<Move>) {
        let (requests, requested) = mpsc::channel(MAX_REQUESTS);
        (Arc::new(Self { requests, receivers: Mutex::default() }), requested)
    }

    /// Makes a new stream movable in both directions, if it uses QUIC. Its number is its ID, so all streams must be of one connection.
    pub fn adopt(self: &Arc<Self>, (send, mut recv): (SendHalf, RecvHalf)) -> (SendHalf, RecvHalf) {
        let RecvStream::Quic(quic, _) = recv.stream_mut() else { return (send, recv) };
        let stream = quic.id().into();
        (self.adopt_sender(stream, send, recv.connection()), self.adopt_receiver(stream, recv))
    }

    /// Makes a sending half of `connection` movable. It must not have sent anything.
    pub fn adopt_sender(self: &Arc<Self>, stream: u64, send: SendHalf, connection: &Connection) -> SendHalf {
        send.wrap(|send| MovableSend {
            stream,
            moves: Arc::clone(self),
            connection: connection.clone(),
            written: 0,
            rate: RateMeter::new(0, Instant::now()),
            loss: LossMeter::default(),
            state: SendState::First { send, requested: None },
        })
    }

    /// Lets a receiving half take a successor.
    pub fn adopt_receiver(self: &Arc<Self>, stream: u64, recv: RecvHalf) -> RecvHalf {
        let (successor, offered) = oneshot::channel();
        self.receivers.lock().insert(key(stream, recv.connection()), successor);

        recv.wrap(|first, received| MovableRecv {
            stream,
            moves: Arc::clone(self),
            first,
            received,
            successor: Successor::Possible(offered),
        })
    }

    /// Whether the peer of `connection` could continue this stream on a successor.
    pub fn takes_successor(&self, stream: u64, connection: &Connection) -> bool {
        self.receivers.lock().contains_key(&key(stream, connection))
    }

    /// Lets the peer continue one of its streams on `successor`. False if the stream has ended, or has had a successor.
    pub fn offer(&self, stream: u64, successor: RecvHalf) -> bool {
        let receiver = self.receivers.lock().remove(&key(stream, successor.connection()));
        receiver.is_some_and(|receiver| receiver.send(successor).is_ok())
    }

    /// Agrees to the peer's [proposal](Move::propose), if `stream` can take a successor.
    pub async fn answer(&self, stream: u64, mut send: SendHalf, recv: RecvHalf) -> bool {
        self.offer(stream, recv) && send.send_head_and(&v1::ResponseHead::default(), Bytes::new(), true).await.is_ok()
    }
}

fn key(stream: u64, connection: &Connection) -> (u64, SpiffeId) {
    (stream, connection.peer().spiffe.clone())
}

#[derive(Debug)]
struct MovableSend {
    stream: u64,
    moves: Arc<Moves>,
    connection: Connection,
    /// Bytes on the first stream.
    written: u64,
    rate: RateMeter,
    loss: LossMeter,
    state: SendState,
}

#[derive(Debug)]
enum SendState {
    First {
        send: SendHalf,
        requested: Option<oneshot::Receiver<(SendHalf, RecvHalf)>>,
    },
    Moved {
        send: SendHalf,
        /// Makes [`keep_open`] reset the first stream.
        reset_first: Option<oneshot::Sender<ErrorCode>>,
    },
}

impl MovableSend {
    /// Moves to the successor if it has arrived.
    fn poll_move(&mut self, cx: &mut Context<'_>) {
        let SendState::First { requested, .. } = &mut self.state else { return };
        let Some(Poll::Ready(result)) = requested.as_mut().map(|successor| Pin::new(successor).poll(cx)) else {
            return;
        };
        *requested = None;
        let Ok((mut send, recv)) = result else { return };

        let _unflushed = send.send_head(&v1::TakeOver { after: self.written });
        let successor_stopped = send.stopped();
        let (reset_first, reset) = oneshot::channel();
        let moved = SendState::Moved { send, reset_first: Some(reset_first) };
        if let SendState::First { send: first, .. } = std::mem::replace(&mut self.state, moved) {
            tokio::spawn(keep_open(first, recv, successor_stopped, reset));
        }
    }

    fn request_move(&mut self) {
        if let SendState::First { requested: requested @ None, .. } = &mut self.state {
            let (successor, answer) = oneshot::channel();
            let request = Move { stream: self.stream, connection: self.connection.clone(), successor };
            *requested = self.moves.requests.try_send(request).is_ok().then_some(answer);
        }
    }
}

impl SendWrapper for MovableSend {
    fn current(&self) -> &SendStream {
        let (SendState::First { send, .. } | SendState::Moved { send, .. }) = &self.state;
        send.stream()
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, chunks: &mut [Bytes]) -> Poll<Result<usize, StreamError>> {
        self.poll_move(cx);

        let send = match &mut self.state {
            SendState::First { send, .. } => send,
            SendState::Moved { send, .. } => return send.poll_write_chunks(cx, chunks),
        };
        let offered = length(chunks);
        let whole_chunks = ready!(send.poll_write_chunks(cx, chunks))?;
        self.written += offered - length(&chunks[whole_chunks..]);

        if self.written >= self.rate.next_check()
            && self.rate.is_bulk(self.written, self.connection.long_path_rtt(), Instant::now())
        {
            self.request_move();
        }
        Poll::Ready(Ok(whole_chunks))
    }

    fn on_time_lost(&mut self, lost: Duration) {
        if !lost.is_zero() && self.loss.add(lost, Instant::now()) {
            self.request_move();
        }
    }

    fn finish(&mut self) -> Result<(), StreamError> {
        let (SendState::First { send, .. } | SendState::Moved { send, .. }) = &mut self.state;
        send.finish()
    }

    fn reset(&mut self, number: u32) {
        let code = code(number.into());
        let (SendState::First { send, .. } | SendState::Moved { send, .. }) = &mut self.state;
        send.reset(code);

        if let SendState::Moved { reset_first, .. } = &mut self.state
            && let Some(reset_first) = reset_first.take()
        {
            let _ = reset_first.send(code);
        }
    }
}

fn length(chunks: &[Bytes]) -> u64 {
    chunks.iter().map(|chunk| chunk.len() as u64).sum()
}

/// Keeps the first stream open until the receiver has left, because dropping it would discard its unread bytes. Resets it if the successor fails,
/// because the receiver may not know of the move. `_in_use` makes the successor's connection count as busy.
async fn keep_open(
    mut first: SendHalf,
    _in_use: RecvHalf,
    successor_stopped: impl Future<Output = Result<(), StreamError>>,
    reset: oneshot::Receiver<ErrorCode>,
) {
    let code = tokio::select! {
        biased;
        Ok(code) = reset => code,
        _ = first.stopped() => ErrorCode::Cancelled,
        Err(error) = successor_stopped => error.code(),
    };
    first.reset(code);
}

#[derive(Debug)]
struct MovableRecv {
    stream: u64,
    moves: Arc<Moves>,
    /// Stays open after the move, so that the sender learns on it when the receiver leaves.
    first: RecvHalf,
    /// Bytes from the first stream.
    received: u64,
    successor: Successor,
}

#[derive(Debug)]
enum Successor {
    Possible(oneshot::Receiver<RecvHalf>),
    /// The sender may still stay on the first stream.
    Offered(RecvHalf),
    Announced {
        recv: RecvHalf,
        after: u64,
    },
    Never,
}

impl MovableRecv {
    fn poll_successor(&mut self, cx: &mut Context<'_>) {
        if let Successor::Possible(offered) = &mut self.successor
            && let Poll::Ready(offered) = Pin::new(offered).poll(cx)
        {
            self.successor = offered.map_or(Successor::Never, Successor::Offered);
        }

        if let Successor::Offered(recv) = &mut self.successor
            && let Poll::Ready(take_over) = recv.poll_head(cx, frame::MAX_HEAD)
            && let Successor::Offered(recv) = std::mem::replace(&mut self.successor, Successor::Never)
            && let Ok(v1::TakeOver { after }) = take_over
        {
            self.successor = Successor::Announced { recv, after };
        }
    }
}

impl RecvWrapper for MovableRecv {
    fn first(&self) -> &RecvStream {
        self.first.stream()
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        self.poll_successor(cx);

        let is_announced = match &mut self.successor {
            Successor::Announced { recv, after } if *after == self.received => return recv.poll_raw(cx, usize::MAX),
            Successor::Announced { after, .. } if *after < self.received => return Poll::Ready(Err(wrong_offset())),
            successor => matches!(successor, Successor::Announced { .. }),
        };
        Poll::Ready(match ready!(self.first.stream_mut().poll_read(cx))? {
            Some(bytes) => {
                self.received += bytes.len() as u64;
                Ok(Some(bytes))
            }
            None if is_announced => Err(wrong_offset()),
            None => Ok(None),
        })
    }

    fn stop(&mut self, number: u32) {
        self.first.stream_mut().stop(number);
        if let Successor::Offered(recv) | Successor::Announced { recv, .. } = &mut self.successor {
            recv.stop(code(number.into()));
        }
    }
}

impl Drop for MovableRecv {
    fn drop(&mut self) {
        self.moves.receivers.lock().remove(&key(self.stream, self.first.connection()));
    }
}

fn wrong_offset() -> StreamError {
    MalformedStream::Truncated("a stream that another one continues").into()
}
