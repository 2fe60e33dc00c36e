//! The sending and the receiving side of one stream: state, buffers and flow control.
//!
//! *Credit* is the total number of bytes that the receiver allows on the stream. The *window* is how far that credit may be
//! ahead of the bytes that were read. A sender is *starved* while it has more data than credit.

use std::collections::VecDeque;
use std::task::Waker;

use bytes::{Bytes, BytesMut};

use super::frame::{ProtocolViolation, RecordBuffer};

/// Chunks below this size are copied, so that they do not keep a whole receive buffer in memory.
const SMALL: usize = 15 << 10;
/// If a reader is this far behind, chunks of any size are copied, so that unread data takes no more memory than its
/// length.
const LAG: u64 = 256 << 10;
/// New credit is sent once at least a quarter of the window is free.
const CREDIT_FRACTION: u64 = 4;

/// State of the sending side of a stream.
///
/// ```text
/// Open -> Ending -> Ended -> Received
///   \________\-> Resetting -> Reset
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SenderState {
    Open,
    /// Everything is written, but not yet sent.
    Ending,
    /// Everything is sent.
    Ended,
    /// The peer has received everything.
    Received,
    /// A reset must be sent.
    Resetting(u32),
    /// The reset was sent.
    Reset,
}

#[derive(Debug)]
pub(super) struct MuxSender {
    pub(super) state: SenderState,
    /// Written but not yet sent.
    queue: VecDeque<Bytes>,
    queued: usize,
    written: u64,
    /// Total bytes that may be written.
    credit: u64,
    /// The writer waits for credit; the peer is notified once everything is sent.
    pub(super) starved_due: bool,
    /// Credit for which the peer was last notified.
    starved_at: u64,
    /// The peer stopped reading, with this code.
    pub(super) stopped: Option<u32>,
    /// Waits for shared credit or queue space.
    pub(super) is_blocked: bool,
    pub(super) writer: Option<Waker>,
    watchers: Vec<Waker>,
}

impl MuxSender {
    pub(super) fn new(credit: u64) -> Self {
        Self {
            state: SenderState::Open,
            queue: VecDeque::new(),
            queued: 0,
            written: 0,
            credit,
            starved_due: false,
            starved_at: 0,
            stopped: None,
            is_blocked: false,
            writer: None,
            watchers: Vec::new(),
        }
    }

    pub(super) const fn is_queued(&self) -> bool {
        self.queued > 0
    }

    /// Bytes left of the stream's credit.
    pub(super) fn room(&self) -> usize {
        usize::try_from(self.credit.saturating_sub(self.written)).unwrap_or(usize::MAX)
    }

    pub(super) fn raise_credit(&mut self, to: u64) {
        if to > self.credit {
            self.credit = to;
            self.starved_due = false;
            self.wake_writer();
        }
    }

    /// The writer has more data than credit.
    pub(super) fn starve(&mut self) {
        if self.starved_at < self.credit {
            self.starved_at = self.credit;
            self.starved_due = true;
        }
    }

    /// Takes at most `room` bytes off `chunks`. Returns the number of chunks taken completely, and of bytes.
    pub(super) fn take(&mut self, chunks: &mut [Bytes], room: usize) -> (usize, usize) {
        let mut whole_chunks = 0;
        let mut taken = 0;
        for chunk in chunks {
            let piece = chunk.split_to(chunk.len().min(room - taken));
            taken += piece.len();
            if !piece.is_empty() {
                self.queue.push_back(piece);
            }
            if !chunk.is_empty() {
                break;
            }
            whole_chunks += 1;
        }
        self.queued += taken;
        self.written += taken as u64;
        (whole_chunks, taken)
    }

    /// Length of the next data frame, at most `room`, and whether it ends the stream. `None`: nothing to send.
    pub(super) fn next_frame(&mut self, room: usize) -> Option<(usize, bool)> {
        let len = self.queued.min(room);
        let fin = self.state == SenderState::Ending && len == self.queued;
        if fin {
            self.state = SenderState::Ended;
        }
        (fin || len > 0).then_some((len, fin))
    }

    /// Moves the next `len` bytes to the record.
    pub(super) fn give(&mut self, mut len: usize, record: &mut RecordBuffer) {
        self.queued -= len;
        while len > 0
            && let Some(front) = self.queue.front_mut()
        {
            let piece = front.split_to(front.len().min(len));
            len -= piece.len();
            if front.is_empty() {
                self.queue.pop_front();
            }
            record.push(piece);
        }
    }

    pub(super) fn has_output(&self) -> bool {
        self.queued > 0 || self.starved_due || matches!(self.state, SenderState::Ending | SenderState::Resetting(_))
    }

    /// Drops unsent data and sends a reset. Returns the number of bytes dropped.
    pub(super) fn reset(&mut self, code: u32) -> usize {
        if !matches!(self.state, SenderState::Open | SenderState::Ending) {
            return 0;
        }
        self.state = SenderState::Resetting(code);
        self.queue = VecDeque::new();
        std::mem::take(&mut self.queued)
    }

    /// The peer stopped reading. Returns the number of bytes dropped.
    pub(super) fn handle_stop(&mut self, code: u32) -> usize {
        if !matches!(self.state, SenderState::Open | SenderState::Ending | SenderState::Ended) {
            return 0;
        }
        self.stopped = Some(code);
        let dropped = self.reset(code);
        self.wake();
        dropped
    }

    pub(super) fn handle_received(&mut self) {
        if self.state == SenderState::Ended {
            self.state = SenderState::Received;
            self.wake();
        }
    }

    /// Will nothing more be sent?
    pub(super) fn is_over(&self) -> bool {
        matches!(self.state, SenderState::Ended | SenderState::Received | SenderState::Reset)
    }

    /// Wakes the task when the peer has received everything or stopped reading.
    pub(super) fn watch(&mut self, waker: &Waker) {
        if !self.watchers.iter().any(|known| known.will_wake(waker)) {
            self.watchers.push(waker.clone());
        }
    }

    pub(super) fn wake_writer(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    pub(super) fn wake(&mut self) {
        self.wake_writer();
        self.watchers.drain(..).for_each(Waker::wake);
    }

    /// The connection is closed: nothing more will be sent.
    pub(super) fn give_up(&mut self) {
        self.queue = VecDeque::new();
        self.queued = 0;
        self.wake();
    }
}

/// How the peer ended a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiverState {
    Open,
    /// With its last byte.
    Ended,
    /// With an error code.
    Reset(u32),
}

#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "each is due, or not, by itself")]
pub(super) struct MuxReceiver {
    pub(super) state: ReceiverState,
    chunks: VecDeque<BytesMut>,
    /// Totals in bytes: `received` from the peer, `released` by reading or dropping, and `allowed` as credit.
    received: u64,
    released: u64,
    allowed: u64,
    /// Bytes that must be read before the full window is granted, because the stream may have no reader.
    first: u64,
    window: u64,
    /// The reader stopped.
    pub(super) is_stopped: bool,
    /// The reader has seen the end.
    pub(super) is_taken: bool,
    /// Frames to send: stop, received, credit.
    pub(super) stop_due: Option<u32>,
    pub(super) received_due: bool,
    pub(super) credit_due: bool,
    pub(super) reader: Option<Waker>,
}

impl MuxReceiver {
    pub(super) fn new(first: u32, window: u32) -> Self {
        Self {
            state: ReceiverState::Open,
            chunks: VecDeque::new(),
            received: 0,
            released: 0,
            allowed: first.into(),
            first: u64::from(first) / 2,
            window: window.into(),
            is_stopped: false,
            is_taken: false,
            stop_due: None,
            received_due: false,
            credit_due: false,
            reader: None,
        }
    }

    /// Handles data of the peer. Returns the number of bytes that are not kept.
    pub(super) fn handle_data(&mut self, bytes: BytesMut, fin: bool) -> Result<u64, ProtocolViolation> {
        if self.state != ReceiverState::Open {
            return Err(ProtocolViolation("a stream goes on after its end"));
        }
        self.received += bytes.len() as u64;
        if self.received > self.allowed {
            return Err(ProtocolViolation("a stream carries more than it may"));
        }

        let len = bytes.len() as u64;
        if !self.is_stopped {
            self.hold(bytes);
        }
        if fin {
            self.state = ReceiverState::Ended;
            self.received_due = true;
            self.credit_due = false;
        }
        self.wake();
        if self.is_stopped { Ok(self.release(len)) } else { Ok(0) }
    }

    /// Keeps received data until the reader takes it.
    fn hold(&mut self, bytes: BytesMut) {
        if bytes.is_empty() {
            return;
        }
        if bytes.len() >= SMALL {
            let lags = self.received - self.released > LAG;
            return self.chunks.push_back(if lags { BytesMut::from(&bytes[..]) } else { bytes });
        }

        match self.chunks.back_mut() {
            Some(last) if last.len() + bytes.len() < SMALL => last.extend_from_slice(&bytes),
            _ => self.chunks.push_back(BytesMut::from(&bytes[..])),
        }
    }

    pub(super) fn next(&mut self) -> Option<Bytes> {
        let chunk = self.chunks.pop_front()?;
        self.release(chunk.len() as u64);
        Some(chunk.freeze())
    }

    /// Counts bytes as read or dropped, and schedules new credit if enough of the window is free. Returns `bytes`
    /// unchanged.
    fn release(&mut self, bytes: u64) -> u64 {
        self.released += bytes;
        let wants_more = self.state == ReceiverState::Open && !self.is_stopped && self.released >= self.first;
        if wants_more && (self.released + self.window - self.allowed) * CREDIT_FRACTION >= self.window {
            self.credit_due = true;
        }
        bytes
    }

    /// The peer has more data than credit. If the reader keeps up, the path is long and the window grows, to at most
    /// `max_window` and by at most `room`. Returns the growth.
    pub(super) fn handle_starved(&mut self, max_window: u32, room: u64) -> u64 {
        let keeps_up = self.released >= self.first && self.received - self.released <= self.window / 2;
        if self.state != ReceiverState::Open || self.is_stopped || !keeps_up {
            return 0;
        }

        let growth = self.window.min(u64::from(max_window) - self.window).min(room);
        self.window += growth;
        self.credit_due |= growth > 0;
        growth
    }

    /// Grants the full window and `growth` before anything is read.
    pub(super) const fn grant_at_once(&mut self, growth: u64) {
        self.window += growth;
        self.credit_due = true;
    }

    /// Growth beyond the initial window.
    pub(super) fn grown(&self, first: u32) -> u64 {
        self.window - u64::from(first)
    }

    /// New limit to report to the peer.
    pub(super) fn take_credit(&mut self) -> u64 {
        self.credit_due = false;
        self.allowed = self.released + self.window;
        self.allowed
    }

    /// The peer aborted the stream. Returns the number of bytes dropped.
    pub(super) fn handle_reset(&mut self, code: u32) -> Result<u64, ProtocolViolation> {
        if self.state != ReceiverState::Open {
            return Err(ProtocolViolation("a stream is reset after its end"));
        }
        self.state = ReceiverState::Reset(code);
        self.credit_due = false;
        self.stop_due = None;
        self.wake();
        Ok(self.drop_held())
    }

    /// The reader stopped. Returns the number of bytes dropped.
    pub(super) fn stop(&mut self, code: u32) -> u64 {
        if self.is_stopped {
            return 0;
        }
        self.is_stopped = true;
        self.is_taken = true;
        if self.state == ReceiverState::Open {
            self.stop_due = Some(code);
        }
        self.drop_held()
    }

    fn drop_held(&mut self) -> u64 {
        let held = std::mem::take(&mut self.chunks).iter().map(|chunk| chunk.len() as u64).sum();
        self.release(held)
    }

    pub(super) fn is_over(&self) -> bool {
        self.state != ReceiverState::Open
    }

    pub(super) fn has_output(&self) -> bool {
        self.stop_due.is_some() || self.received_due || self.credit_due
    }

    pub(super) fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}
