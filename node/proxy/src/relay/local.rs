//! The local side of a relay: the two directions of a TCP or TLS connection or of an HTTP/2 stream, timeouts for
//! clients that do not read, and the replay of their first bytes at another endpoint.

use std::future::{Future, poll_fn};
use std::io;
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::{Reason, RecvStream, SendStream};
use parking_lot::Mutex;
use starling_http::Stream;
use starling_http::stream::read_available;
use tokio::io::AsyncWrite;
use tokio::time::Instant;

/// Maximum number of buffers in one write to a local connection. Each holds a TLS record or coalesced packets.
pub(super) const MAX_BUFFERS: usize = 8;

/// Reads from a local connection.
pub(crate) trait Source: Send {
    /// Reads the next bytes; empty at the end of the connection. Cancel-safe.
    fn next(&mut self) -> impl Future<Output = io::Result<Bytes>> + Send {
        self.next_within(usize::MAX)
    }

    /// Like [`Self::next`], but reads at most `limit` bytes from a plain socket.
    fn next_within(&mut self, limit: usize) -> impl Future<Output = io::Result<Bytes>> + Send;

    /// Time for which a fault has held back the last bytes.
    fn injected_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns all bytes that a fault holds back, without waiting.
    fn take_delayed(&mut self) -> io::Result<Vec<Bytes>> {
        Ok(Vec::new())
    }
}

/// Writes to a local connection.
pub(crate) trait Sink: Send {
    /// Writes all buffers, of which none is empty, and clears the list. If the future is dropped, the sink of a socket
    /// leaves the unwritten rest in `buffers`.
    fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> impl Future<Output = io::Result<()>> + Send;

    /// Closes this direction after everything was written.
    fn end(&mut self) -> impl Future<Output = ()> + Send;

    /// Aborts the connection, so that the other side does not take the data for complete.
    fn abort(self);
}

/// The two directions of a connection. Closing it before [`Sink::end`] resets it.
pub(crate) fn stream_ends(stream: &Stream) -> (impl Source, impl Sink) {
    stream.set_incomplete(true);
    (stream, StreamSink { stream, has_ended: false })
}

impl Source for &Stream {
    async fn next_within(&mut self, limit: usize) -> io::Result<Bytes> {
        if let Some(socket) = self.plain() {
            return read_available(socket, limit).await;
        }

        let mut buffer = BytesMut::new();
        match poll_fn(|cx| self.poll_fill(cx, &mut buffer)).await {
            // Many clients close a connection without a TLS close message.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(buffer.freeze()),
        }
    }
}

struct StreamSink<'s> {
    stream: &'s Stream,
    has_ended: bool,
}

impl Sink for StreamSink<'_> {
    async fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> io::Result<()> {
        while !buffers.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_BUFFERS];
            for (slice, buffer) in slices.iter_mut().zip(&*buffers) {
                *slice = IoSlice::new(buffer);
            }

            let slices = &slices[..buffers.len().min(MAX_BUFFERS)];
            let mut written = poll_fn(|cx| self.stream.poll_write(cx, slices)).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }

            buffers.retain_mut(|buffer| {
                let taken = written.min(buffer.len());
                buffer.advance(taken);
                written -= taken;
                !buffer.is_empty()
            });
        }
        poll_fn(|cx| self.stream.poll_flush(cx)).await
    }

    async fn end(&mut self) {
        self.has_ended = true;
        self.stream.set_incomplete(false);

        match self.stream {
            Stream::Plain(_) => self.stream.shutdown_write(),
            Stream::Layered(layer) => {
                let _ = poll_fn(|cx| Pin::new(&mut *layer.lock()).poll_shutdown(cx)).await;
            }
        }
    }

    fn abort(self) {
        if !self.has_ended {
            self.stream.abort();
        }
    }
}

/// The two directions of an HTTP/2 stream. If the other side of the relay fails, the stream is reset with
/// `reset_reason`: `CONNECT_ERROR` after CONNECT (RFC 9113, section 8.5), `CANCEL` for a WebSocket (RFC 8441, section
/// 5).
pub(crate) const fn http2_ends(
    recv: RecvStream,
    send: SendStream<Bytes>,
    reset_reason: Reason,
) -> (impl Source, impl Sink) {
    (Http2Source(recv), Http2Sink { stream: send, reset_reason })
}

struct Http2Source(RecvStream);

struct Http2Sink {
    stream: SendStream<Bytes>,
    reset_reason: Reason,
}

impl Source for Http2Source {
    async fn next_within(&mut self, _: usize) -> io::Result<Bytes> {
        loop {
            let Some(data) = self.0.data().await else { return Ok(Bytes::new()) };
            let data = data.map_err(io::Error::other)?;
            let _ = self.0.flow_control().release_capacity(data.len());
            if !data.is_empty() {
                return Ok(data);
            }
        }
    }
}

impl Sink for Http2Sink {
    async fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> io::Result<()> {
        for buffer in buffers.drain(..) {
            send_data(&mut self.stream, buffer, false).await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    async fn end(&mut self) {
        let _ = self.stream.send_data(Bytes::new(), true);
    }

    fn abort(mut self) {
        self.stream.send_reset(self.reset_reason);
    }
}

/// Number of stalled clients per shard above which [`SHORT_TIMEOUT`] applies. Each keeps a whole stream window of its
/// response in memory.
const MAX_STALLED: usize = 256;
/// Timeout while too many clients are stalled.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the stalled clients of a shard: each holds a clone.
#[derive(Debug, Default)]
pub(crate) struct SlowReaders(Arc<()>);

/// Maximum time for which a client may read nothing of its response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendTimeout<'s> {
    max: Duration,
    readers: &'s SlowReaders,
}

impl SlowReaders {
    /// The timeout of a client: `max`, or `SHORT_TIMEOUT` while too many clients are stalled.
    pub(crate) const fn timeout(&self, max: Duration) -> SendTimeout<'_> {
        SendTimeout { max, readers: self }
    }

    fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

impl SendTimeout<'_> {
    /// Waits until the client reads; `None` on timeout.
    pub(crate) async fn wait<T>(&self, reading: impl Future<Output = T>) -> Option<T> {
        let _stalled = Arc::clone(&self.readers.0);
        let deadline = Instant::now() + self.max;
        let mut reading = pin!(reading);
        loop {
            let check_at = deadline.min(Instant::now() + SHORT_TIMEOUT);
            if let Ok(result) = tokio::time::timeout_at(check_at, reading.as_mut()).await {
                return Some(result);
            }
            if check_at == deadline || self.readers.count() > MAX_STALLED {
                return None;
            }
        }
    }
}

/// Sends data as fast as the other side reads it, with the end of the stream if `end`.
pub(crate) async fn send_data(stream: &mut SendStream<Bytes>, data: Bytes, end: bool) -> Result<(), h2::Error> {
    match send_data_within(stream, data, end, None).await {
        // Cannot happen without a timeout.
        Ok(()) | Err(SendDataError::Timeout) => Ok(()),
        Err(SendDataError::Closed(error)) => Err(error),
    }
}

/// Like [`send_data`], with an optional timeout for each wait.
///
/// # Errors
/// If the stream is closed, or the timeout passes.
pub(crate) async fn send_data_within(
    stream: &mut SendStream<Bytes>,
    mut data: Bytes,
    end: bool,
    timeout: Option<SendTimeout<'_>>,
) -> Result<(), SendDataError> {
    if data.is_empty() && end {
        return Ok(stream.send_data(data, true)?);
    }

    while !data.is_empty() {
        stream.reserve_capacity(data.len());
        let capacity = match stream.capacity() {
            0 => {
                let waiting = poll_fn(|cx| stream.poll_capacity(cx));
                let granted = match timeout {
                    Some(timeout) => timeout.wait(waiting).await.ok_or(SendDataError::Timeout)?,
                    None => waiting.await,
                };
                granted.ok_or(Reason::CANCEL).map_err(h2::Error::from)??
            }
            capacity => capacity,
        };

        let piece = data.split_to(capacity.min(data.len()));
        if !piece.is_empty() {
            stream.send_data(piece, end && data.is_empty())?;
        }
    }
    Ok(())
}

/// Why data was not sent on an HTTP/2 stream.
#[derive(Debug)]
pub(crate) enum SendDataError {
    /// The stream or its connection is closed.
    Closed(h2::Error),
    /// The other side did not read in time.
    Timeout,
}

impl From<h2::Error> for SendDataError {
    fn from(error: h2::Error) -> Self {
        Self::Closed(error)
    }
}

/// Maximum number of bytes of a connection or a request body that are kept for a retry.
pub(crate) const MAX_REPLAY_BYTES: usize = 64 << 10;

/// All bytes of the client. `None` once they are too many, or the service has responded.
type Recording = Mutex<Option<Vec<u8>>>;

/// A client's connection that outlives a failed relay, until the service has sent a byte or closed its direction.
#[derive(Debug)]
pub(crate) struct Replay<R, W> {
    source: R,
    sink: W,
    recording: Recording,
}

impl<R: Source, W: Sink> Replay<R, W> {
    /// Starts the recording with `early`, the bytes that were read from the connection before. Pass `None` if the connection
    /// must not be replayed.
    pub(crate) fn new((source, sink): (R, W), early: Option<&[u8]>) -> Self {
        let early = early.filter(|early| early.len() <= MAX_REPLAY_BYTES);
        Self { source, sink, recording: Mutex::new(early.map(<[u8]>::to_vec)) }
    }

    /// The two directions, for one relay. If it fails, start another one or call [`Self::abort`].
    pub(crate) fn ends(&mut self) -> (impl Source, impl Sink) {
        let recording = &self.recording;
        (Recorded { inner: &mut self.source, recording }, Recorded { inner: &mut self.sink, recording })
    }

    /// All bytes that the client has sent; `None` if the connection cannot be replayed.
    pub(crate) fn recorded(&mut self) -> Option<Bytes> {
        self.recording.get_mut().as_deref().map(Bytes::copy_from_slice)
    }

    /// Aborts the connection, so that the client does not take the data for complete.
    pub(crate) fn abort(self) {
        self.sink.abort();
    }
}

/// A source that adds to the recording, or a sink that ends it.
struct Recorded<'r, T> {
    inner: &'r mut T,
    recording: &'r Recording,
}

impl<R: Source> Source for Recorded<'_, R> {
    async fn next_within(&mut self, limit: usize) -> io::Result<Bytes> {
        let bytes = self.inner.next_within(limit).await?;
        match &mut *self.recording.lock() {
            Some(recorded) if recorded.len() + bytes.len() <= MAX_REPLAY_BYTES => recorded.extend_from_slice(&bytes),
            recording => *recording = None,
        }
        Ok(bytes)
    }

    fn injected_delay(&self) -> Duration {
        self.inner.injected_delay()
    }

    fn take_delayed(&mut self) -> io::Result<Vec<Bytes>> {
        *self.recording.lock() = None;
        self.inner.take_delayed()
    }
}

impl<W: Sink> Sink for Recorded<'_, W> {
    async fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> io::Result<()> {
        if !buffers.is_empty() {
            *self.recording.lock() = None;
        }
        self.inner.send_all(buffers).await
    }

    async fn end(&mut self) {
        *self.recording.lock() = None;
        self.inner.end().await;
    }

    /// Does nothing: the client's connection must outlive the failed relay. `Replay::abort` aborts it.
    fn abort(self) {}
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::future::join_all;

    use super::*;

    /// Number of clients, out of `clients` stalled ones, that timed out after `seconds`.
    async fn timed_out(clients: usize, seconds: u64) -> usize {
        let readers = SlowReaders::default();
        let timeout = readers.timeout(Duration::from_mins(1));
        let waits =
            (0..clients).map(|_| tokio::time::timeout(Duration::from_secs(seconds), timeout.wait(pending::<()>())));
        let timed_out = join_all(waits).await.into_iter().flatten().count();
        assert_eq!(readers.count(), 0);
        timed_out
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_is_short_while_too_many_clients_are_stalled() {
        assert_eq!(timed_out(MAX_STALLED, 59).await, 0);
        assert_eq!(timed_out(MAX_STALLED, 61).await, MAX_STALLED);
        assert_eq!(timed_out(MAX_STALLED + 9, 6).await, 9);
        let readers = SlowReaders::default();
        assert_eq!(readers.timeout(Duration::ZERO).wait(async { 7 }).await, Some(7));
    }
}
