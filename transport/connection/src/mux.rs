//! Streams over one ordered connection, with the semantics of QUIC streams (RFC 9000, sections 2 to 4): bidirectional
//! or unidirectional, with flow control, reset and stop. No I/O; `tcp` drives it. docs/decisions/0019 explains why it
//! is not HTTP/2.
//!
//! *Credit* is the total number of bytes that a receiver allows its peer to send, on one stream or on all together. A
//! *window* is how far that credit may be ahead of the bytes that were read. A *record* is one TLS record, and the *driver*
//! is the task in `tcp` that moves records to and from the socket. Arrays of two elements are indexed by `Direction`.

mod frame;
mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use starling_proto::ErrorCode;

pub(crate) use self::frame::{Direction, MAX_PAYLOAD, RECORD, RecordBuffer, StreamId};
use self::frame::{Frame, HEADER, ProtocolViolation, Settings};
use self::stream::{MuxReceiver, MuxSender, ReceiverState, SenderState};
use crate::error::code;
use crate::long_path::{LONG_PATH_RTT, PathLength};
use crate::{CloseReason, StreamError};

/// New credit is sent once at least a quarter of the window is free.
const CREDIT_FRACTION: u64 = 4;
const WRONG_WAY: ProtocolViolation = ProtocolViolation("a stream carries the wrong way");
/// A record with more bytes than this counts as full. Filling the rest would split data into small frames.
const FULL: usize = RECORD / 4 * 3;

/// All streams of one connection.
pub(crate) struct Mux {
    is_dialer: bool,
    bounds: FlowControlLimits,
    /// Initial limits of the peer; `None` until received.
    peer_settings: Option<Settings>,
    streams: BTreeMap<StreamId, Stream>,
    /// Streams opened here, and the limit set by the peer: bidirectional, unidirectional.
    opened: [u64; 2],
    may_open: [u64; 2],
    /// Streams opened by the peer, and its limit.
    peer_opened: [u64; 2],
    peer_may_open: [u64; 2],
    /// The limit that the peer knows.
    advertised: [u64; 2],
    accept_queue: [VecDeque<StreamId>; 2],
    /// Total bytes written, and the limit set by the peer.
    written: u64,
    credit: u64,
    /// Totals of all streams, in bytes: `received` from the peer, `released` by reading or dropping, and `allowed` as
    /// credit.
    received: u64,
    released: u64,
    allowed: u64,
    /// Growth of all stream windows.
    grown: u64,
    /// Growth of the window of the last stream that has arrived completely.
    last_growth: u64,
    /// Bytes waiting for the socket.
    queued: usize,
    /// Streams waiting for shared credit or queue space.
    blocked: Vec<StreamId>,
    /// Streams with frames to send, in turn.
    ready: VecDeque<StreamId>,
    due: PendingFrames,
    changes: Changes,
    driver: Option<Waker>,
    /// The driver has taken all output.
    awaits_output: bool,
    /// The number of the unanswered ping, and when it was first requested.
    ping: Option<(u64, Instant)>,
    pings: u64,
    rtt: Duration,
    /// The shortest round trip since the TCP handshake; unknown on accepted connections.
    min_rtt: Option<Duration>,
    path: PathLength,
    close_reason: Option<CloseReason>,
}

impl Mux {
    pub(crate) fn new(is_dialer: bool, bounds: FlowControlLimits) -> Self {
        Self {
            is_dialer,
            bounds,
            peer_settings: None,
            streams: BTreeMap::new(),
            opened: [0; 2],
            may_open: [0; 2],
            peer_opened: [0; 2],
            peer_may_open: [bounds.both.into(), bounds.one.into()],
            advertised: [bounds.both.into(), bounds.one.into()],
            accept_queue: [VecDeque::new(), VecDeque::new()],
            written: 0,
            credit: 0,
            received: 0,
            released: 0,
            allowed: bounds.window,
            grown: 0,
            last_growth: 0,
            queued: 0,
            blocked: Vec::new(),
            ready: VecDeque::new(),
            due: PendingFrames { settings: true, ..PendingFrames::default() },
            changes: Changes::default(),
            driver: None,
            awaits_output: false,
            ping: None,
            pings: 0,
            rtt: Duration::ZERO,
            min_rtt: None,
            path: PathLength::default(),
            close_reason: None,
        }
    }

    /// Has the peer sent its settings?
    pub(crate) fn is_ready(&self) -> bool {
        self.peer_settings.is_some()
    }

    pub(crate) fn close_reason(&self) -> Option<&CloseReason> {
        self.close_reason.as_ref()
    }

    /// Smoothed round-trip time.
    pub(crate) fn rtt(&self) -> Duration {
        self.rtt
    }

    /// Records a measured round-trip time (RFC 6298, section 2: weight 1/8).
    pub(crate) fn on_rtt(&mut self, measured: Duration) {
        self.rtt = if self.rtt.is_zero() { measured } else { (self.rtt * 7 + measured) / 8 };
    }

    /// Records the duration of the TCP handshake, which does not depend on how busy the peer is.
    pub(crate) fn on_connected(&mut self, handshake: Duration, now: Instant) {
        self.min_rtt = Some(handshake);
        self.path.on_rtt(handshake, handshake, now);
    }

    fn on_pong(&mut self, measured: Duration, now: Instant) {
        self.on_rtt(measured);

        if let Some(shortest) = &mut self.min_rtt {
            *shortest = measured.min(*shortest);
            self.path.on_rtt(*shortest, measured, now);
        }
    }

    pub(crate) const fn is_long_path(&self) -> bool {
        self.path.is_long()
    }

    /// Changes since the last call.
    pub(crate) fn take_news(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    /// Sets the waker of the driver: called when the connection is lost, or when new output follows after all was
    /// taken.
    pub(crate) fn set_driver(&mut self, waker: &Waker) {
        self.awaits_output = false;
        if !self.driver.as_ref().is_some_and(|known| known.will_wake(waker)) {
            self.driver = Some(waker.clone());
        }
    }

    fn wake_driver(&mut self) {
        // Woken once, since it takes all output.
        if std::mem::take(&mut self.awaits_output) {
            self.driver.iter().for_each(Waker::wake_by_ref);
        }
    }

    fn initial_credit(&self) -> u64 {
        self.peer_settings.map_or(0, |settings| settings.stream_window.into())
    }

    /// Schedules a stream if it has frames to send.
    fn schedule(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if !stream.is_scheduled && stream.has_output() {
            stream.is_scheduled = true;
            self.ready.push_back(id);
            self.wake_driver();
        }
    }

    /// Received bytes were read or dropped.
    fn release(&mut self, bytes: u64) {
        self.released += bytes;
        let window = self.bounds.window;
        if !self.due.credit && (self.released + window - self.allowed) * CREDIT_FRACTION >= window {
            self.due.credit = true;
            self.wake_driver();
        }
    }

    /// Takes back written bytes that will not be sent, so that they use neither credit nor queue space.
    fn give_up(&mut self, bytes: usize) {
        self.written -= bytes as u64;
        self.unqueue(bytes);
    }

    /// Bytes no longer wait for the socket.
    fn unqueue(&mut self, bytes: usize) {
        if bytes > 0 {
            self.queued = self.queued.saturating_sub(bytes);
            self.wake_blocked();
        }
    }

    fn wake_blocked(&mut self) {
        for id in std::mem::take(&mut self.blocked) {
            if let Some(send) = self.streams.get_mut(&id).and_then(|stream| stream.send.as_mut()) {
                send.is_blocked = false;
                send.wake_writer();
            }
        }
    }

    /// Removes a finished stream that nobody holds, and lets the peer open another.
    fn remove_if_done(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let frees_slot = stream.is_over() && std::mem::take(&mut stream.holds_slot);
        if stream.handles == 0 && (self.close_reason.is_some() || (stream.is_over() && !stream.is_scheduled)) {
            if let Some(recv) = &stream.recv {
                let growth = recv.grown(self.bounds.stream_window);
                self.grown -= growth;
                self.last_growth = if recv.state == ReceiverState::Ended { growth } else { 0 };
            }
            self.streams.remove(&id);
        }

        if frees_slot {
            let kind = id.direction() as usize;
            self.peer_may_open[kind] += 1;
            // Sent with the next output, or at once if the peer is close to its limit.
            self.due.streams = true;
            let limit = [self.bounds.both, self.bounds.one][kind];
            if self.peer_opened[kind] + u64::from(limit) / 2 >= self.advertised[kind] {
                self.wake_driver();
            }
        }
    }

    /// Opens a stream; `None` at the peer's limit.
    pub(crate) fn open(&mut self, direction: Direction) -> Result<Option<StreamId>, CloseReason> {
        if let Some(lost) = &self.close_reason {
            return Err(lost.clone());
        }

        let kind = direction as usize;
        if self.opened[kind] >= self.may_open[kind] {
            return Ok(None);
        }

        let id = StreamId::new(self.is_dialer, direction, self.opened[kind]);
        self.opened[kind] += 1;
        let send = Some(MuxSender::new(self.initial_credit()));
        let mut recv = (direction == Direction::Both)
            .then(|| MuxReceiver::new(self.bounds.first_window, self.bounds.stream_window));

        // On a long path, grant the only stream the window that the last one needed. Each step towards it would cost a large
        // response a round trip, and one stream cannot fill the memory.
        let is_far = if self.is_dialer { self.is_long_path() } else { self.rtt >= LONG_PATH_RTT };
        if let Some(recv) = &mut recv
            && is_far
            && self.streams.is_empty()
        {
            recv.grant_at_once(self.last_growth);
            self.grown += self.last_growth;
        }

        self.streams.insert(id, Stream::new(send, recv, false));
        Ok(Some(id))
    }

    /// The next stream that the peer opened; `None` if there is none.
    pub(crate) fn accept(&mut self, direction: Direction) -> Result<Option<StreamId>, CloseReason> {
        match (self.accept_queue[direction as usize].pop_front(), &self.close_reason) {
            (_, Some(lost)) => Err(lost.clone()),
            (id, None) => Ok(id),
        }
    }

    /// Writes as much as possible and returns the number of chunks written completely. The next chunk may be written in
    /// part.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        id: StreamId,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        if let Some(lost) = &self.close_reason {
            return Poll::Ready(Err(lost.clone().into()));
        }
        let Some(send) = self.streams.get_mut(&id).and_then(|stream| stream.send.as_mut()) else {
            return Poll::Ready(Err(StreamError::Closed));
        };
        if let Some(number) = send.stopped {
            return Poll::Ready(Err(StreamError::Reset(code(number.into()))));
        }
        if send.state != SenderState::Open {
            return Poll::Ready(Err(StreamError::Closed));
        }

        let queue_room = self.bounds.queue.saturating_sub(self.queued);
        // A stream without queued data gets room for one frame, so that a busy stream cannot block it.
        let queue_room = if send.is_queued() { queue_room } else { queue_room.max(MAX_PAYLOAD) };
        let connection_room = usize::try_from(self.credit - self.written).unwrap_or(usize::MAX).min(queue_room);
        let room = connection_room.min(send.room());

        if room == 0 {
            send.writer = Some(cx.waker().clone());
            if connection_room == 0 && !std::mem::replace(&mut send.is_blocked, true) {
                self.blocked.push(id);
            }
            if send.room() == 0 {
                send.starve();
                self.schedule(id);
            }
            return Poll::Pending;
        }

        let (whole_chunks, bytes) = send.take(chunks, room);
        self.written += bytes as u64;
        self.queued += bytes;
        self.schedule(id);
        Poll::Ready(Ok(whole_chunks))
    }

    /// Ends a stream after the written data.
    pub(crate) fn finish(&mut self, id: StreamId) -> Result<(), StreamError> {
        match self.streams.get_mut(&id).and_then(|stream| stream.send.as_mut()) {
            Some(send) if send.state == SenderState::Open => send.state = SenderState::Ending,
            _ => return Err(StreamError::Closed),
        }
        self.schedule(id);
        Ok(())
    }

    pub(crate) fn reset(&mut self, id: StreamId, code: u32) {
        let send = self.streams.get_mut(&id).and_then(|stream| stream.send.as_mut());
        let dropped = send.map_or(0, |send| send.reset(code));
        self.give_up(dropped);
        self.schedule(id);
    }

    /// Completes when the peer has received the whole stream or stopped it.
    pub(crate) fn poll_stopped(&mut self, cx: &Context<'_>, id: StreamId) -> Poll<Result<(), StreamError>> {
        let Some(send) = self.streams.get_mut(&id).and_then(|stream| stream.send.as_mut()) else {
            return Poll::Ready(Ok(()));
        };
        if let Some(number) = send.stopped {
            return Poll::Ready(Err(StreamError::Reset(code(number.into()))));
        }

        match (send.state, &self.close_reason) {
            (SenderState::Received | SenderState::Resetting(_) | SenderState::Reset, _) => Poll::Ready(Ok(())),
            (_, Some(lost)) => Poll::Ready(Err(lost.clone().into())),
            _ => {
                send.watch(cx.waker());
                Poll::Pending
            }
        }
    }

    /// The next bytes of a stream; `None` at its end.
    pub(crate) fn poll_read(&mut self, cx: &Context<'_>, id: StreamId) -> Poll<Result<Option<Bytes>, StreamError>> {
        let Some(recv) = self.streams.get_mut(&id).and_then(|stream| stream.recv.as_mut()) else {
            return Poll::Ready(Err(StreamError::Closed));
        };
        if recv.is_stopped {
            return Poll::Ready(Err(StreamError::Closed));
        }

        if let Some(chunk) = recv.next() {
            self.release(chunk.len() as u64);
            self.schedule(id);
            return Poll::Ready(Ok(Some(chunk)));
        }

        let end = match (recv.state, &self.close_reason) {
            (ReceiverState::Ended, _) => Ok(None),
            (ReceiverState::Reset(number), _) => Err(StreamError::Reset(code(number.into()))),
            (ReceiverState::Open, Some(lost)) => Err(lost.clone().into()),
            (ReceiverState::Open, None) => {
                recv.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
        };
        recv.is_taken = true;
        self.remove_if_done(id);
        Poll::Ready(end)
    }

    pub(crate) fn stop(&mut self, id: StreamId, code: u32) {
        let recv = self.streams.get_mut(&id).and_then(|stream| stream.recv.as_mut());
        let released = recv.map_or(0, |recv| recv.stop(code));
        self.release(released);
        self.remove_if_done(id);
        self.schedule(id);
    }

    /// The application dropped one half of a stream.
    pub(crate) fn let_go(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.handles = stream.handles.saturating_sub(1);
        }
        self.remove_if_done(id);
    }

    /// Closes the connection and notifies the peer.
    pub(crate) fn close(&mut self, code: u32, reason: &str) {
        if self.close_reason.is_none() {
            self.due.close = Some((code, reason.to_owned()));
            self.handle_lost(CloseReason::LocallyClosed);
        }
    }

    /// Sends a ping and measures the round-trip time.
    pub(crate) fn probe(&mut self, now: Instant) {
        // A measurement in progress continues: pings may be more frequent than responses.
        let (number, _) = *self.ping.get_or_insert_with(|| {
            self.pings += 1;
            (self.pings, now)
        });
        self.due.ping = Some(number);
        self.wake_driver();
    }

    /// Handles all complete frames in `input`. After a protocol violation the peer is notified and the connection
    /// closed.
    pub(crate) fn handle_input(&mut self, input: &mut BytesMut, now: Instant) {
        while self.close_reason.is_none() {
            let handled = match frame::parse(input) {
                Ok(Some(frame)) => self.handle_frame(frame, now),
                Ok(None) => return,
                Err(violation) => Err(violation),
            };
            if let Err(ProtocolViolation(what)) = handled {
                self.due.close = Some((ErrorCode::HopProtocol.number(), what.to_owned()));
                self.handle_lost(CloseReason::Protocol(format!("the peer broke the rules of streams: {what}")));
            }
        }
    }

    /// The connection is closed or closing. Received data can still be read.
    pub(crate) fn handle_lost(&mut self, lost: CloseReason) {
        if self.close_reason.is_some() {
            return;
        }

        self.close_reason = Some(lost);
        self.changes = Changes { may_open: true, accept_queue: true, is_lost: true };
        self.queued = 0;
        for stream in self.streams.values_mut() {
            stream.send.iter_mut().for_each(MuxSender::give_up);
            stream.recv.iter_mut().for_each(MuxReceiver::wake);
        }
        // The driver may wait for something else.
        self.driver.iter().for_each(Waker::wake_by_ref);
    }

    fn handle_frame(&mut self, frame: Frame, now: Instant) -> Result<(), ProtocolViolation> {
        if self.peer_settings.is_none() && !matches!(frame, Frame::Settings(_) | Frame::Close { .. }) {
            return Err(ProtocolViolation("settings do not come first"));
        }

        match frame {
            Frame::Settings(settings) => self.handle_settings(settings)?,
            Frame::Data { stream, bytes, fin } => self.handle_data(stream, bytes, fin)?,
            Frame::Reset { stream, code } => {
                let Some(recv) = self.receiving(stream)? else {
                    return Err(ProtocolViolation("a stream is reset after its end"));
                };
                let released = recv.handle_reset(code)?;
                self.release(released);
                self.remove_if_done(stream);
            }
            Frame::Stop { stream, code } => {
                let dropped = self.sending(stream)?.map_or(0, |send| send.handle_stop(code));
                self.give_up(dropped);
                self.schedule(stream);
            }
            Frame::Received { stream } => {
                if let Some(send) = self.sending(stream)? {
                    send.handle_received();
                }
                self.remove_if_done(stream);
            }
            Frame::StreamCredit { stream, to } => {
                if let Some(send) = self.sending(stream)? {
                    send.raise_credit(to);
                }
            }
            Frame::Starved { stream } => {
                let max_window = self.bounds.stream_window_max;
                let room = self.remaining_growth();
                self.grown += self.receiving(stream)?.map_or(0, |recv| recv.handle_starved(max_window, room));
                self.schedule(stream);
            }
            Frame::Credit { to } => {
                self.credit = self.credit.max(to);
                self.wake_blocked();
            }
            Frame::Streams { both: bidi, one: uni } => {
                self.may_open = [self.may_open[0].max(bidi), self.may_open[1].max(uni)];
                self.changes.may_open = true;
            }
            // Only the last of several pings is answered.
            Frame::Ping(number) => self.due.pong = Some(number),
            Frame::Pong(number) => {
                if let Some((_, sent)) = self.ping.take_if(|(known, _)| *known == number) {
                    self.on_pong(now.duration_since(sent), now);
                }
            }
            Frame::Close { code, reason } => {
                self.handle_lost(CloseReason::PeerClosed { code: ErrorCode::from_number(code.into()), reason });
            }
            Frame::Unknown => {}
        }
        Ok(())
    }

    /// The bytes by which the stream windows may still grow in total. Zero on a short path, where the window is not the
    /// bottleneck.
    fn remaining_growth(&self) -> u64 {
        let max_growth = if self.rtt >= LONG_PATH_RTT { self.bounds.growth } else { 0 };
        max_growth.saturating_sub(self.grown)
    }

    fn handle_settings(&mut self, settings: Settings) -> Result<(), ProtocolViolation> {
        if self.peer_settings.replace(settings).is_some() {
            return Err(ProtocolViolation("settings come twice"));
        }
        self.may_open = [settings.both.into(), settings.one.into()];
        self.credit = settings.window;
        self.changes.may_open = true;
        Ok(())
    }

    fn handle_data(&mut self, id: StreamId, bytes: BytesMut, fin: bool) -> Result<(), ProtocolViolation> {
        self.received += bytes.len() as u64;
        if self.received > self.allowed {
            return Err(ProtocolViolation("the connection carries more than it may"));
        }

        let Some(recv) = self.receiving(id)? else { return Err(ProtocolViolation("a stream goes on after its end")) };
        let released = recv.handle_data(bytes, fin)?;
        self.release(released);
        self.remove_if_done(id);
        self.schedule(id);
        Ok(())
    }

    /// Receiving side of a stream, which is created if new. `None`: the stream is over.
    fn receiving(&mut self, id: StreamId) -> Result<Option<&mut MuxReceiver>, ProtocolViolation> {
        self.stream(id)?.map(|stream| stream.recv.as_mut().ok_or(WRONG_WAY)).transpose()
    }

    /// Sending side of a stream, which is created if new. `None`: the stream is over.
    fn sending(&mut self, id: StreamId) -> Result<Option<&mut MuxSender>, ProtocolViolation> {
        self.stream(id)?.map(|stream| stream.send.as_mut().ok_or(WRONG_WAY)).transpose()
    }

    fn stream(&mut self, id: StreamId) -> Result<Option<&mut Stream>, ProtocolViolation> {
        self.open_peer_streams(id)?;
        Ok(self.streams.get_mut(&id))
    }

    /// Creates a stream of the peer, and all earlier ones of its kind (RFC 9000, section 3.2).
    fn open_peer_streams(&mut self, id: StreamId) -> Result<(), ProtocolViolation> {
        let kind = id.direction() as usize;
        if id.is_by_dialer() == self.is_dialer {
            return if id.index() < self.opened[kind] {
                Ok(())
            } else {
                Err(ProtocolViolation("a stream was never opened"))
            };
        }
        if id.index() >= self.peer_may_open[kind] {
            return Err(ProtocolViolation("more streams than there may be"));
        }

        while self.peer_opened[kind] <= id.index() {
            let id = StreamId::new(!self.is_dialer, id.direction(), self.peer_opened[kind]);
            self.peer_opened[kind] += 1;
            let send = (id.direction() == Direction::Both).then(|| MuxSender::new(self.initial_credit()));
            let recv = Some(MuxReceiver::new(self.bounds.first_window, self.bounds.stream_window));
            self.streams.insert(id, Stream::new(send, recv, true));
            self.accept_queue[kind].push_back(id);
            self.changes.accept_queue = true;
        }
        Ok(())
    }

    /// Fills an empty `record` with complete frames, at most [`RECORD`] bytes: connection frames first, then the streams in
    /// turn.
    pub(crate) fn poll_output(&mut self, record: &mut RecordBuffer) {
        self.fill(record);
        self.awaits_output = record.is_empty();
    }

    fn fill(&mut self, record: &mut RecordBuffer) {
        let out = record.end();
        if std::mem::take(&mut self.due.settings) {
            let FlowControlLimits { first_window, window, both, one, .. } = self.bounds;
            frame::put_settings(out, Settings { stream_window: first_window, window, both, one });
        }
        if self.close_reason().is_some() {
            if let Some((code, reason)) = self.due.close.take() {
                frame::put_close(out, code, &reason);
            }
            return;
        }

        if let Some(number) = self.due.pong.take() {
            frame::put_pong(out, number);
        }
        if let Some(number) = self.due.ping.take() {
            frame::put_ping(out, number);
        }
        if std::mem::take(&mut self.due.credit) {
            self.allowed = self.released + self.bounds.window;
            frame::put_credit(out, self.allowed);
        }
        if std::mem::take(&mut self.due.streams) {
            self.advertised = self.peer_may_open;
            let [bidi, uni] = self.advertised;
            frame::put_streams(out, bidi, uni);
        }

        while record.len() <= FULL
            && let Some(id) = self.ready.pop_front()
        {
            self.put_stream(id, record);
        }
    }

    /// Appends the control frames of a stream and one data frame. Then it is the next stream's turn.
    fn put_stream(&mut self, id: StreamId, record: &mut RecordBuffer) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.is_scheduled = false;
        let out = record.end();
        if let Some(recv) = &mut stream.recv {
            if let Some(code) = recv.stop_due.take() {
                frame::put_stop(out, id, code);
            }
            if std::mem::take(&mut recv.received_due) {
                frame::put_received(out, id);
            }
            if recv.credit_due {
                frame::put_stream_credit(out, id, recv.take_credit());
            }
        }

        let mut sent = 0;
        if let Some(send) = &mut stream.send {
            let room = RECORD - record.len() - HEADER;
            if let SenderState::Resetting(code) = send.state {
                send.state = SenderState::Reset;
                frame::put_reset(record.end(), id, code);
            } else if let Some((len, fin)) = send.next_frame(room) {
                sent = len;
                frame::put_data(record.end(), id, len, fin);
                send.give(len, record);
            } else if std::mem::take(&mut send.starved_due) {
                frame::put_starved(record.end(), id);
            }
        }

        self.unqueue(sent);
        self.remove_if_done(id);
        self.schedule(id);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FlowControlLimits {
    /// Unread bytes of one stream, until the reader has read half of this many.
    pub(crate) first_window: u32,
    /// Unread bytes of one stream.
    pub(crate) stream_window: u32,
    /// Unread bytes of one stream on a long path, if its reader keeps up.
    pub(crate) stream_window_max: u32,
    /// Total growth of all stream windows, in bytes.
    pub(crate) growth: u64,
    /// Unread bytes of all streams.
    pub(crate) window: u64,
    /// Concurrent bidirectional streams opened by the peer.
    pub(crate) both: u32,
    /// Concurrent unidirectional streams opened by the peer.
    pub(crate) one: u32,
    /// Bytes of all streams waiting for the socket. A stream without queued data may exceed it by one frame.
    pub(crate) queue: usize,
}

/// Changes that tasks may wait for.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Changes {
    pub(crate) may_open: bool,
    /// The peer opened a stream.
    pub(crate) accept_queue: bool,
    pub(crate) is_lost: bool,
}

/// Both sides of a stream, as far as it has them.
struct Stream {
    send: Option<MuxSender>,
    recv: Option<MuxReceiver>,
    /// Halves held by the application, or not accepted yet.
    handles: u8,
    /// The stream is in [`Mux::ready`].
    is_scheduled: bool,
    /// Opened by the peer, and counted against its limit.
    holds_slot: bool,
}

impl Stream {
    fn new(send: Option<MuxSender>, recv: Option<MuxReceiver>, holds_slot: bool) -> Self {
        let handles = u8::from(send.is_some()) + u8::from(recv.is_some());
        Self { send, recv, handles, is_scheduled: false, holds_slot }
    }

    fn has_output(&self) -> bool {
        self.send.as_ref().is_some_and(MuxSender::has_output) || self.recv.as_ref().is_some_and(MuxReceiver::has_output)
    }

    /// Nothing more is sent or received, and the application has seen the end.
    fn is_over(&self) -> bool {
        self.send.as_ref().is_none_or(MuxSender::is_over)
            && self.recv.as_ref().is_none_or(|recv| recv.is_over() && recv.is_taken)
    }
}

/// Connection frames to send, each at most once, so that a peer cannot make this grow.
#[derive(Debug, Default)]
struct PendingFrames {
    settings: bool,
    pong: Option<u64>,
    ping: Option<u64>,
    credit: bool,
    streams: bool,
    close: Option<(u32, String)>,
}

#[cfg(test)]
mod tests;
