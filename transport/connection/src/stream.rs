//! One request on a connection: a sending and a receiving half. `starling_proto::frame` describes headers and frames;
//! raw bytes carry opaque TCP.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message;
use starling_proto::ErrorCode;
use starling_proto::frame::{Kind, MAX_PAYLOAD, MAX_TRAILERS, header};
use starling_proto::hop_header::{DecodeHeader, EncodeHeader, HeaderCompression};
use starling_proto::mesh::v1;

use crate::raw_connection::{RecvStream, RecvWrapper, SendStream, SendWrapper};
use crate::stream_decoder::{Decoder, Frame, MalformedStream};
use crate::{Connection, DatagramRecv, DatagramSend, StreamError, admitted_streams};

/// Room for dozens of header messages. The buffer is reused once the peers have acknowledged everything in it.
const ENCODE_BUFFER_LEN: usize = 16 * 1024;
/// Length of the prefix of a header message, in bytes.
const LENGTH_PREFIX: usize = 4;
/// Usually enough for one header message.
const MIN_FREE: usize = 1024;
/// Up to this size, a chunk is copied after its frame header, which is cheaper than a second chunk.
const MAX_COPIED: usize = 256;

/// Sending half of a stream. If dropped before [`Self::finish`], the peer gets [`ErrorCode::Cancelled`], so that a
/// truncated body never looks complete.
///
/// Writing waits while the reader's window is full.
#[derive(Debug)]
pub struct SendHalf {
    stream: SendStream,
    /// Header compression state of the connection.
    header_compression: Arc<Mutex<HeaderCompression>>,
    closed: bool,
    /// Data beyond the reader's window.
    unsent: Vec<Bytes>,
    /// Finish the stream after `unsent`.
    finish_pending: bool,
    /// Error that was not reported yet.
    error: Option<StreamError>,
    drop_code: ErrorCode,
    /// The stream has carried raw bytes.
    is_tunnel: bool,
}

impl SendHalf {
    pub(crate) fn new(stream: SendStream, header_compression: Arc<Mutex<HeaderCompression>>) -> Self {
        Self {
            stream,
            header_compression,
            closed: false,
            unsent: Vec::new(),
            finish_pending: false,
            error: None,
            drop_code: ErrorCode::Cancelled,
            is_tunnel: false,
        }
    }

    /// Sets the code with which the stream is reset if it is dropped unfinished, in place of `Cancelled`.
    pub const fn set_drop_code(&mut self, code: ErrorCode) {
        self.drop_code = code;
    }

    /// Sends a header message with its length prefix.
    pub fn send_head(&mut self, head: impl EncodeHeader) -> Sent<'_> {
        self.send_head_and(head, Bytes::new(), false)
    }

    /// Sends a header message, the first part of the body (may be empty), and the end of the stream if `fin`, in one
    /// write.
    pub fn send_head_and(&mut self, head: impl EncodeHeader, mut data: Bytes, fin: bool) -> Sent<'_> {
        let mut first = data.split_to(data.len().min(MAX_PAYLOAD));
        let start = encoded(|buffer| {
            // A placeholder for the length, which is known only after encoding.
            buffer.put_u32(0);
            head.encode_to(buffer, &mut self.header_compression.lock());
            let len = u32::try_from(buffer.len() - LENGTH_PREFIX).expect("a head is far below 4 GiB");
            buffer[..LENGTH_PREFIX].copy_from_slice(&len.to_be_bytes());
            if !first.is_empty() {
                begin_data_frame(buffer, &mut first);
            }
        });

        self.write_frame(start, first);
        self.write_frames(data);
        self.finish_if(fin);
        Sent(self)
    }

    /// Sends part of the body, of any length, as one or more frames. Waits while the reader's window is full.
    pub fn send_data(&mut self, data: Bytes) -> Sent<'_> {
        self.write_frames(data);
        Sent(self)
    }

    /// Like [`Self::send_data`]. A [movable](crate::Moves) stream also waits for the network, which shows whether packet loss slows
    /// it down.
    ///
    /// # Errors
    /// Those of [`Sent`].
    pub async fn send_paced(&mut self, data: Bytes) -> Result<(), StreamError> {
        self.send_data(data).await?;
        if matches!(self.stream, SendStream::Wrapped(_)) {
            self.wait_for_network().await;
        }
        Ok(())
    }

    /// Completes the writes for which the reader had no room before.
    pub fn flush(&mut self) -> Sent<'_> {
        Sent(self)
    }

    /// Sends the trailers and ends the stream. Nothing is sent if they exceed [`MAX_TRAILERS`].
    pub fn send_trailers(&mut self, trailers: &v1::Trailers) -> Sent<'_> {
        let len = trailers.encoded_len();
        if len > MAX_TRAILERS {
            let error = MalformedStream::TooLarge { what: "trailers", size: len, limit: MAX_TRAILERS };
            self.error.get_or_insert(error.into());
            return Sent(self);
        }

        let frame = encoded(|buffer| {
            buffer.put_slice(&header(Kind::Trailers, len));
            trailers.encode(buffer).expect("a BytesMut grows");
        });
        self.write(&mut [frame]);
        self.finish_if(true);
        Sent(self)
    }

    /// Sends raw bytes. Waits while the reader's window is full.
    pub fn write_raw(&mut self, bytes: Bytes) -> Sent<'_> {
        self.is_tunnel = true;
        if !bytes.is_empty() {
            self.write(&mut [bytes]);
        }
        Sent(self)
    }

    /// Waits until at most about two congestion windows of the raw bytes are unacknowledged. Returns the time that packet loss on a
    /// long path has cost, rather than a lack of bandwidth.
    pub async fn wait_for_network(&mut self) -> Duration {
        self.stream.wait_for_room().await
    }

    /// How many raw bytes to write after [`Self::wait_for_network`]. The limit is low if many tunnels share a slow link.
    pub fn write_limit(&self) -> usize {
        self.stream.write_limit()
    }

    /// Ends the stream.
    ///
    /// # Errors
    /// If it was finished or reset before.
    pub fn finish(&mut self) -> Result<(), StreamError> {
        self.finish_if(true);
        self.error.take().map_or(Ok(()), Err)
    }

    /// Aborts the stream with an error code. Unsent data is dropped.
    pub fn reset(&mut self, code: ErrorCode) {
        self.closed = true;
        self.stream.reset(code.number());
    }

    /// Completes when the peer stops reading (`Err` with its code), or has received the whole finished stream. May be
    /// awaited while writing.
    ///
    /// # Errors
    /// If the peer stopped the stream, or the connection was closed.
    pub fn stopped(&self) -> impl Future<Output = Result<(), StreamError>> + Send + use<> {
        self.stream.stopped()
    }

    /// Whether the peer gave up this request during an outage. It may have sent it to another node long ago.
    pub fn is_abandoned(&self) -> bool {
        let stopped = pin!(self.stopped()).poll(&mut Context::from_waker(Waker::noop()));
        matches!(stopped, Poll::Ready(Err(StreamError::Reset(ErrorCode::ConnectionLost))))
    }

    pub(crate) const fn stream(&self) -> &SendStream {
        &self.stream
    }

    /// A half of the same connection that sends on the result of `wrap`.
    pub(crate) fn wrap<W: SendWrapper + 'static>(self, wrap: impl FnOnce(Self) -> W) -> Self {
        let header_compression = Arc::clone(&self.header_compression);
        let drop_code = self.drop_code;
        let mut outer = Self::new(SendStream::Wrapped(Box::new(wrap(self))), header_compression);
        outer.drop_code = drop_code;
        outer
    }

    /// Writes raw bytes like [`SendStream::poll_write`], after all that was passed before.
    pub(crate) fn poll_write_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        ready!(self.poll_sent(cx))?;
        self.stream.poll_write(cx, chunks, true)
    }

    fn write_frames(&mut self, mut data: Bytes) {
        while !data.is_empty() {
            let mut piece = data.split_to(data.len().min(MAX_PAYLOAD));
            let start = encoded(|buffer| begin_data_frame(buffer, &mut piece));
            self.write_frame(start, piece);
        }
    }

    fn write_frame(&mut self, start: Bytes, payload: Bytes) {
        if payload.is_empty() {
            self.write(&mut [start]);
        } else {
            self.write(&mut [start, payload]);
        }
    }

    /// Writes as much as the reader's window allows; [`Sent`] writes the rest.
    fn write(&mut self, mut chunks: &mut [Bytes]) {
        if self.closed {
            self.error.get_or_insert(StreamError::Closed);
        }
        if self.error.is_some() {
            return;
        }

        // Without a waker: whoever awaits the result polls again.
        let mut cx = Context::from_waker(Waker::noop());
        while self.unsent.is_empty() && !chunks.is_empty() {
            match self.stream.poll_write(&mut cx, chunks, self.is_tunnel) {
                Poll::Ready(Ok(written)) => chunks = &mut chunks[written..],
                Poll::Ready(Err(error)) => {
                    self.error = Some(error);
                    return;
                }
                Poll::Pending => break,
            }
        }
        self.unsent.extend(chunks.iter_mut().map(std::mem::take));
    }

    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        while self.error.is_none() && !self.unsent.is_empty() {
            match ready!(self.stream.poll_write(cx, &mut self.unsent, self.is_tunnel)) {
                Ok(written) => {
                    self.unsent.drain(..written);
                }
                Err(error) => self.error = Some(error),
            }
        }
        if self.finish_pending {
            self.finish_if(true);
        }
        Poll::Ready(self.error.take().map_or(Ok(()), Err))
    }

    fn finish_if(&mut self, fin: bool) {
        if !fin || self.error.is_some() {
            return;
        }
        if self.closed {
            self.error = Some(StreamError::Closed);
        } else if !self.unsent.is_empty() {
            self.finish_pending = true;
        } else {
            self.closed = true;
            self.finish_pending = false;
            if let Err(error) = self.stream.finish() {
                self.error = Some(error);
            }
        }
    }
}

impl Drop for SendHalf {
    fn drop(&mut self) {
        if !self.closed {
            self.reset(self.drop_code);
        }
    }
}

/// Completes when everything passed to the stream is written. Data within the reader's window is sent before this is
/// awaited. Dropping it early loses nothing: the rest is sent before later data.
///
/// # Errors
/// If the peer stopped the stream, the connection was closed, or the stream was finished before.
#[must_use = "what the reader has no room for is sent only while this is awaited"]
#[derive(Debug)]
pub struct Sent<'s>(&'s mut SendHalf);

impl Future for Sent<'_> {
    type Output = Result<(), StreamError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_sent(cx)
    }
}

/// Receiving half of a stream. If dropped before its end, the peer gets [`ErrorCode::Cancelled`].
#[derive(Debug)]
pub struct RecvHalf {
    stream: RecvStream,
    decoder: Decoder,
    connection: Connection,
    is_tunnel: bool,
    /// Read to the end, reset, or stopped.
    closed: bool,
    /// Bytes taken from `stream`.
    received: u64,
}

impl RecvHalf {
    pub(crate) fn new(stream: RecvStream, connection: Connection) -> Self {
        connection.on_stream_opened();
        Self { stream, decoder: Decoder::new(), connection, is_tunnel: false, closed: false, received: 0 }
    }

    /// A half that continues with the bytes of the result of `wrap`, which also gets the number of bytes taken so far.
    pub(crate) fn wrap<W: RecvWrapper + 'static>(mut self, wrap: impl FnOnce(Self, u64) -> W) -> Self {
        let decoder = std::mem::replace(&mut self.decoder, Decoder::new());
        let connection = self.connection.clone();
        let received = self.received;

        let mut outer = Self::new(RecvStream::Wrapped(Box::new(wrap(self, received))), connection);
        outer.decoder = decoder;
        outer
    }

    /// Declares that this stream of the peer may be processed from now on.
    /// Returns false if the peer has been [told](Connection::close_and_refuse_unadmitted) that no further stream is processed.
    #[must_use]
    pub fn admit(&self) -> bool {
        self.connection.admitted_streams().admit(self.stream.index())
    }

    /// Declares that the stream carries a connection. Unlike a request, it is not [abandoned](SendHalf::is_abandoned) if it
    /// is closed during an outage.
    pub const fn mark_as_tunnel(&mut self) {
        self.is_tunnel = true;
    }

    /// Receives a header message of at most `limit` bytes. Its `Bytes` fields share the buffer of the packet.
    ///
    /// # Errors
    /// If the stream or connection fails, the message is too long or invalid, or the stream ends within it.
    pub async fn recv_head<M: DecodeHeader>(&mut self, limit: usize) -> Result<M, StreamError> {
        poll_fn(|cx| self.poll_head(cx, limit)).await
    }

    /// Like [`Self::recv_head`], as a poll function.
    pub fn poll_head<M: DecodeHeader>(&mut self, cx: &mut Context<'_>, limit: usize) -> Poll<Result<M, StreamError>> {
        let head = ready!(self.poll_encoded_head(cx, limit))?;
        let compression = &mut self.connection.repeats().lock();
        Poll::Ready(Ok(M::read(head, limit, compression).map_err(MalformedStream::from)?))
    }

    fn poll_encoded_head(&mut self, cx: &mut Context<'_>, limit: usize) -> Poll<Result<Bytes, StreamError>> {
        loop {
            if let Some(head) = self.decoder.poll_head(limit)? {
                return Poll::Ready(Ok(head));
            }
            if !ready!(self.poll_more(cx))? {
                self.decoder.handle_end()?;
                return Poll::Ready(Err(MalformedStream::Truncated("a head").into()));
            }
        }
    }

    /// Receives the next frame. Repeats [`Frame::End`] at the end.
    pub async fn recv_frame(&mut self) -> Result<Frame, StreamError> {
        poll_fn(|cx| self.poll_frame(cx)).await
    }

    /// Like [`Self::recv_frame`], as a poll function.
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, StreamError>> {
        loop {
            if let Some(frame) = self.decoder.poll_frame()? {
                return Poll::Ready(Ok(frame));
            }
            if !ready!(self.poll_more(cx))? {
                self.decoder.handle_end()?;
                return Poll::Ready(Ok(Frame::End));
            }
        }
    }

    /// Reads at most `max` raw bytes; `None` at the end.
    pub async fn read_raw(&mut self, max: usize) -> Result<Option<Bytes>, StreamError> {
        poll_fn(|cx| self.poll_raw(cx, max)).await
    }

    /// Like [`Self::read_raw`], as a poll function.
    pub fn poll_raw(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<Result<Option<Bytes>, StreamError>> {
        loop {
            if let Some(bytes) = self.decoder.poll_raw(max) {
                return Poll::Ready(Ok(Some(bytes)));
            }
            if !ready!(self.poll_more(cx))? {
                return Poll::Ready(Ok(None));
            }
        }
    }

    /// Connection of this stream.
    #[must_use]
    pub const fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Sender and receiver for the datagrams of this stream; `None` over TCP. Call it once per stream.
    #[must_use]
    pub fn datagrams(&self) -> Option<(DatagramSend, DatagramRecv)> {
        self.connection.datagrams(&self.stream)
    }

    /// Stops the sender with an error code and drops unread data.
    pub fn stop(&mut self, code: ErrorCode) {
        if !self.closed {
            self.closed = true;
            // The request may still arrive after the outage, see `SendHalf::is_abandoned`.
            let is_abandoned = code == ErrorCode::Cancelled && !self.is_tunnel && self.connection.is_silent();
            let code = if is_abandoned { ErrorCode::ConnectionLost } else { code };
            self.stream.stop(code.number());
        }
    }

    pub(crate) const fn stream(&self) -> &RecvStream {
        &self.stream
    }

    pub(crate) const fn stream_mut(&mut self) -> &mut RecvStream {
        &mut self.stream
    }

    /// Reads the next chunk for the decoder; false at the end of the stream.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, StreamError>> {
        Poll::Ready(match ready!(self.stream.poll_read(cx)) {
            Ok(Some(chunk)) => {
                self.received += chunk.len() as u64;
                self.decoder.handle_chunk(chunk);
                Ok(true)
            }
            Ok(None) => {
                self.closed = true;
                Ok(false)
            }
            Err(error) => {
                self.closed = true;
                let error = if self.is_unprocessed(&error) { StreamError::Reset(ErrorCode::Draining) } else { error };
                match error {
                    StreamError::Reset(ErrorCode::Draining) => self.connection.on_draining(),
                    StreamError::Reset(_) => self.connection.on_reset(),
                    _ => {}
                }
                Err(error)
            }
        })
    }

    /// Whether the peer has refused this stream by closing its connection.
    #[cold]
    fn is_unprocessed(&self, error: &StreamError) -> bool {
        if self.received > 0 || !matches!(error, StreamError::ConnectionLost(_)) {
            return false;
        }

        // The error of a moved stream may be that of another connection, whose streams have other indexes.
        self.connection
            .close_reason()
            .is_some_and(|close| admitted_streams::is_unprocessed(&close, self.stream.index()))
    }
}

impl Drop for RecvHalf {
    fn drop(&mut self) {
        // The end has usually arrived by now; reading it avoids an unnecessary STOP_SENDING.
        if !self.closed && self.decoder.is_drained() {
            let _ = self.poll_more(&mut Context::from_waker(Waker::noop()));
        }
        self.stop(ErrorCode::Cancelled);
        self.connection.on_stream_closed();
    }
}

/// Appends the header of a data frame. A small payload moves into the buffer too.
fn begin_data_frame(buffer: &mut BytesMut, payload: &mut Bytes) {
    buffer.put_slice(&header(Kind::Data, payload.len()));
    if payload.len() <= MAX_COPIED {
        buffer.put_slice(&std::mem::take(payload));
    }
}

thread_local! {
    /// Header messages and frame headers of one worker thread share a buffer, which saves allocations.
    static ENCODE_BUFFER: RefCell<BytesMut> = RefCell::new(BytesMut::with_capacity(ENCODE_BUFFER_LEN));
}

/// Encodes a small message into the shared buffer.
fn encoded(encode: impl FnOnce(&mut BytesMut)) -> Bytes {
    ENCODE_BUFFER.with_borrow_mut(|scratch| {
        if scratch.capacity() < MIN_FREE && !scratch.try_reclaim(ENCODE_BUFFER_LEN) {
            *scratch = BytesMut::with_capacity(ENCODE_BUFFER_LEN);
        }
        encode(scratch);
        scratch.split().freeze()
    })
}
