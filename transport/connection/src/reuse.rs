//! QUIC streams that carry several small exchanges, one after the other (decision 90).
//!
//! Each request and response is in an *envelope*. Its prefix has the number of the exchange and a length, and its content is what
//! a stream of its own would carry. An envelope without a length takes the rest of the stream, which ends the reuse.
//!
//! Only the calling node ends an idle stream, so a request cannot cross that end.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt;
use parking_lot::Mutex;
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;

use crate::raw_connection::{RecvStream, SendStream};
use crate::stream_decoder::{Decoder, Envelope};
use crate::{Connection, MalformedStream, RecvHalf, SendHalf, StreamError, TransportProtocol};

/// Maximum body of a message that should leave its stream open, in bytes.
pub const MAX_SMALL_BODY: usize = 4 << 10;
/// Maximum total size of the envelopes of a stream, in bytes. The stream keeps its first flow-control window that way, and 64 KiB
/// of it are left for the last response.
const MAX_CARRIED: usize = 16 << 10;
/// Maximum number of idle streams of a connection.
const MAX_IDLE_STREAMS: usize = 64;
/// Number of small exchanges in a row after which a connection opens reusable streams. Such a stream costs more than a plain one
/// if it ends with its first exchange.
const MIN_SMALL_EXCHANGES: u8 = 8;

/// One exchange on a reusable stream.
#[derive(Debug, Clone)]
pub(crate) struct Turn {
    pub(crate) number: u8,
    /// Bytes that are left for envelopes.
    room: usize,
    idle_sender: Arc<Mutex<Option<IdleSender>>>,
}

/// The sending direction of a stream between two messages.
#[derive(Debug)]
struct IdleSender {
    stream: SendStream,
    room: usize,
}

impl Turn {
    /// Takes room for an envelope of `len` bytes. Returns false if there is not enough.
    pub(crate) fn reserve(&mut self, len: usize) -> bool {
        let Some(room) = self.room.checked_sub(len) else { return false };
        self.room = room;
        true
    }

    /// Keeps the stream for the next message, once the envelope is written.
    pub(crate) fn keep(self, stream: SendStream) {
        *self.idle_sender.lock() = Some(IdleSender { stream, room: self.room });
    }

    /// Advances to the next exchange. Returns `None` if the last message has not left the stream open.
    fn advance(&mut self) -> Option<SendStream> {
        let IdleSender { stream, room } = self.idle_sender.lock().take()?;
        self.number = self.number.wrapping_add(1);
        self.room = room;
        Some(stream)
    }
}

/// The reusable streams of a connection, on the calling node.
#[derive(Debug, Default)]
pub(crate) struct IdleStreams {
    streams: Mutex<Vec<(RecvStream, Turn)>>,
    small_exchanges: AtomicU8,
}

impl IdleStreams {
    /// Keeps a stream whose response is complete.
    pub(crate) fn push(&self, stream: RecvStream, turn: Turn) {
        let mut streams = self.streams.lock();
        if streams.len() < MAX_IDLE_STREAMS {
            streams.push((stream, turn));
        }
    }

    pub(crate) fn clear(&self) {
        self.streams.lock().clear();
    }
}

impl Connection {
    /// Reports whether a request was small, and its response has offered reuse.
    pub fn on_exchange(&self, is_small: bool) {
        let count = &self.idle_streams().small_exchanges;
        count.store(if is_small { count.load(Relaxed).saturating_add(1) } else { 0 }, Relaxed);
    }

    /// A stream for a request that does not switch protocols, which stays open if both messages are sent
    /// [whole](SendHalf::send_whole). Returns `None` if the request needs a [plain](Self::open) one.
    pub fn open_reusable(&self) -> Option<(SendHalf, RecvHalf)> {
        let idle = self.idle_streams().streams.lock().pop();
        let Some((recv, mut turn)) = idle else { return self.open_first_turn() };

        // The caller must learn that nothing was sent, which a failed write does not show.
        if self.close_reason().is_some() {
            return None;
        }

        let mut send = self.send_half(turn.advance()?);
        let mut recv = RecvHalf::new(recv, self.clone());
        send.begin_turn(turn.clone());
        recv.await_turn(turn);
        Some((send, recv))
    }

    fn open_first_turn(&self) -> Option<(SendHalf, RecvHalf)> {
        let is_worthwhile = self.idle_streams().small_exchanges.load(Relaxed) >= MIN_SMALL_EXCHANGES;
        if !is_worthwhile || self.protocol() != TransportProtocol::Quic {
            return None;
        }

        let (mut send, mut recv) = self.open().now_or_never()?.ok()?;
        // The request flushes this head, or reports the error.
        let _unflushed = send.send_head(&v1::StreamHeader { is_reusable: true, ..Default::default() });

        // The serving node limits what the stream carries.
        let turn = Turn { number: 1, room: usize::MAX, idle_sender: Arc::default() };
        send.begin_turn(turn.clone());
        recv.await_turn(turn);
        Some((send, recv))
    }

    /// Closes the connection, because its peer has mixed up the exchanges of a stream.
    #[cold]
    pub(crate) fn on_wrong_turn(&self) -> StreamError {
        self.close(ErrorCode::HopProtocol, "a message is out of turn");
        MalformedStream::OutOfTurn.into()
    }
}

/// The requests of a reusable stream, on the serving node. It does not count as an open [stream](Connection::streams).
#[derive(Debug)]
pub struct Exchanges {
    connection: Connection,
    recv: RecvStream,
    decoder: Decoder,
    turn: Turn,
}

impl Exchanges {
    /// Takes a stream whose head has `is_reusable`.
    pub fn new(send: SendHalf, recv: RecvHalf) -> Self {
        let connection = recv.connection().clone();
        let (recv, decoder) = recv.into_parts();
        let turn = Turn { number: 0, room: MAX_CARRIED, idle_sender: Arc::default() };
        turn.clone().keep(send.into_stream());
        Self { connection, recv, decoder, turn }
    }

    /// The next request, in the form of a stream of its own; `None` once the stream has ended.
    pub async fn next(&mut self) -> Option<(SendHalf, RecvHalf)> {
        let Envelope { number, content } = self.next_envelope().await?;
        let send = self.turn.advance();
        let (Some(send), true) = (send, number == self.turn.number) else {
            self.connection.on_wrong_turn();
            return None;
        };

        let mut turn = self.turn.clone();
        let recv = if let Some(content) = content {
            turn.room = turn.room.saturating_sub(content.len());
            RecvHalf::from_parts(RecvStream::Ended, Decoder::of(content), self.connection.clone())
        } else {
            turn.room = 0;
            let stream = std::mem::replace(&mut self.recv, RecvStream::Ended);
            RecvHalf::from_parts(stream, std::mem::replace(&mut self.decoder, Decoder::new()), self.connection.clone())
        };

        let mut send = self.connection.send_half(send);
        send.begin_turn(turn);
        Some((send, recv))
    }

    async fn next_envelope(&mut self) -> Option<Envelope> {
        loop {
            if let Some(envelope) = self.decoder.poll_envelope().ok()? {
                return Some(envelope);
            }
            self.decoder.handle_chunk(poll_fn(|cx| self.recv.poll_read(cx)).await.ok()??);
        }
    }
}
