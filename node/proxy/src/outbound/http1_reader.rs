//! Reading side of an HTTP/1 connection: heads for the connection, bodies for the tasks that forward them.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use starling_config::Limits;
use starling_host::half_close;
use starling_host::netns::Netns;
use starling_http::http1::{HTTP2_PREFACE, Head, HeadScan, Payload, Piece};
use starling_http::{Stream, headers};
use starling_proto::Rejected;
use starling_telemetry::Telemetry;
use tokio::sync::Notify;
use tokio::time::Sleep;

use crate::ingress::proxy_protocol;
use crate::outbound::request_body::RequestBodyError;
use crate::{attest, out_of_line};

/// Maximum size of pipelined requests that are read ahead while a request is served, in bytes.
const MAX_READ_AHEAD: usize = 64 * 1024;
/// Maximum size of an unused body that is read to keep its connection, in bytes.
const MAX_SKIPPED_BODY: usize = 256 * 1024;
/// Minimum and maximum interval between checks whether a client that half-closed its connection still waits for its
/// response.
const MIN_CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const MAX_CLOSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reading side of a connection. Its clones take turns: they never read at the same time.
#[derive(Debug, Clone)]
pub(super) struct Reader(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    stream: Arc<Stream>,
    /// Network namespace of the client; `None`: the node's own, or the client is on another host.
    netns: Option<Arc<Netns>>,
    state: Mutex<State>,
    /// The current body is complete, or no task reads it any more.
    released: Notify,
    /// The rest of the current body is cancelled.
    cancelled: Notify,
}

#[derive(Debug)]
struct State {
    read: BytesMut,
    scan: HeadScan,
    payload: Payload,
    /// No head has been read yet.
    is_first: bool,
    /// The client has closed its sending direction.
    has_ended: bool,
    /// The client announced that no request follows the current one.
    is_last: bool,
    body_use: BodyUse,
    /// Bytes of the current body that were forwarded.
    bytes_read: u64,
    /// The task that waits for more of the current body, to be woken if the body is cancelled.
    body_waker: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyUse {
    /// A task reads the body, or will.
    Active,
    /// No task reads the body any more.
    Abandoned,
    /// The connection is being closed: reading the body fails.
    Cancelled,
}

/// Why there is no request head.
#[derive(Debug)]
pub(super) enum HeadError {
    /// The connection is closed or broken.
    Gone,
    /// The data is not a valid head.
    Rejected(Rejected),
    /// The client speaks HTTP/2.
    Http2,
}

/// Whether the data belongs to another protocol than HTTP/1. Its client may wait forever for a response to a head that
/// never ends.
fn is_other_protocol(read: &[u8]) -> bool {
    let start = read.iter().position(|byte| !matches!(byte, b'\r' | b'\n')).unwrap_or(read.len());
    let read = &read[start..];
    match read.iter().position(|byte| *byte == b'\n') {
        Some(end) => !has_version(&read[..end]),
        None => read.first().is_some_and(|byte| !byte.is_ascii_graphic()),
    }
}

fn has_version(text: &[u8]) -> bool {
    text.windows(6).any(|word| word == b" HTTP/")
}

impl Reader {
    /// `buffered`: bytes that were read from the connection before.
    pub(super) fn new(stream: Arc<Stream>, buffered: Bytes, netns: Option<Arc<Netns>>) -> Self {
        let read = BytesMut::from(buffered);
        let state = State {
            read,
            scan: HeadScan::default(),
            payload: Payload::Done,
            is_first: true,
            has_ended: false,
            is_last: false,
            body_use: BodyUse::Active,
            bytes_read: 0,
            body_waker: None,
        };
        let released = Notify::new();
        let cancelled = Notify::new();
        Self(Arc::new(Shared { stream, netns, state: Mutex::new(state), released, cancelled }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// Reads the next head.
    ///
    /// # Errors
    /// If there is none.
    pub(super) fn poll_head(&self, cx: &mut Context<'_>, limits: &Limits) -> Poll<Result<Head, HeadError>> {
        let state = &mut *self.lock();
        loop {
            if state.is_first && proxy_protocol::is_header(&state.read) {
                return Poll::Ready(Err(HeadError::Rejected(Rejected::UnexpectedProxyProtocol)));
            }
            if state.is_first && state.begins_http2() {
                if state.read.len() >= HTTP2_PREFACE.len() {
                    return Poll::Ready(Err(HeadError::Http2));
                }
            } else if !state.read.is_empty()
                && let Some(head) = state.scan.take(&mut state.read, limits).map_err(HeadError::Rejected)?
            {
                state.is_first = false;
                state.payload = head.payload;
                state.is_last = head.request.is_last;
                state.body_use = BodyUse::Active;
                state.bytes_read = 0;
                return Poll::Ready(Ok(head));
            }
            if state.is_first && is_other_protocol(&state.read) {
                return Poll::Ready(Err(HeadError::Rejected(Rejected::BadHead)));
            }
            if state.has_ended || ready!(self.poll_more(state, cx)).map_err(|_| HeadError::Gone)? == 0 {
                return Poll::Ready(Err(HeadError::Gone));
            }
        }
    }

    pub(super) fn has_partial_head(&self) -> bool {
        !self.lock().read.is_empty()
    }

    /// Whether the client has sent data in which there is no request line.
    pub(super) fn lacks_request_line(&self) -> bool {
        let read = &self.lock().read;
        !read.trim_ascii().is_empty() && !has_version(read)
    }

    /// The body that follows the head just read; `None` if there is none.
    pub(super) fn body(&self, timeout: Duration, telemetry: &Arc<Telemetry>) -> Option<Http1Body> {
        let remaining = match self.lock().payload {
            Payload::Done => return None,
            Payload::Length(length) => Some(length),
            Payload::Chunked(_) | Payload::UntilClose => None,
        };
        let reader = self.clone();
        let telemetry = Arc::clone(telemetry);
        Some(Http1Body::new(reader, remaining, timeout, telemetry))
    }

    pub(super) fn is_body_complete(&self) -> bool {
        self.lock().payload == Payload::Done
    }

    /// Whether the client sends nothing more.
    pub(super) fn has_read_all(&self) -> bool {
        let state = self.lock();
        state.is_last && state.payload == Payload::Done && state.read.is_empty()
    }

    /// Bytes of the current body that were forwarded.
    pub(super) fn body_bytes_read(&self) -> u64 {
        self.lock().bytes_read
    }

    /// Bytes that were read beyond the head. Call it only when no task reads the connection any more.
    pub(super) fn take_buffered(&self) -> Bytes {
        self.lock().read.split().freeze()
    }

    /// Waits until no task reads the current body.
    async fn wait_for_release(&self) {
        loop {
            let released = self.0.released.notified();
            if self.lock().is_released() {
                return;
            }
            released.await;
        }
    }

    /// Waits until no task reads the current body, and returns true. Returns false if nothing of it was forwarded for
    /// `timeout`: the application may accept no more of it.
    pub(super) async fn body_released(&self, timeout: Duration) -> bool {
        while !self.lock().is_released() {
            let bytes_read = self.body_bytes_read();
            if tokio::time::timeout(timeout, self.wait_for_release()).await.is_ok() {
                return true;
            }
            if self.body_bytes_read() == bytes_read {
                return false;
            }
        }
        true
    }

    /// Waits until the client has disconnected. A half-closed connection is still open, and is kept alive.
    pub(super) async fn client_closed(&self) {
        poll_fn(|cx| self.poll_activity(cx)).await;
        out_of_line(|| self.watch_client()).await;
    }

    /// Ready when the client needs a closer watch. Pending while it has sent its whole request and only waits, as most
    /// clients do.
    fn poll_activity(&self, cx: &mut Context<'_>) -> Poll<()> {
        let state = self.lock();
        match &*self.0.stream {
            Stream::Plain(stream) if state.is_released() && !state.has_ended => stream.poll_read_ready(cx).map(drop),
            _ => Poll::Ready(()),
        }
    }

    async fn watch_client(&self) {
        tokio::select! {
            biased;
            () = self.wait_for_disconnect() => {}
            never = half_close::watch(self.0.stream.plain()) => never,
        }
    }

    async fn wait_for_disconnect(&self) {
        // The task that reads the body notices the disconnect, unless it is blocked itself.
        while !self.lock().is_released()
            && tokio::time::timeout(MAX_CLOSE_CHECK_INTERVAL, self.wait_for_release()).await.is_err()
        {
            if let Stream::Plain(stream) = &*self.0.stream
                && attest::is_client_closed(stream, self.0.netns.as_deref()).await == Some(true)
            {
                return;
            }
        }

        // Read ahead until the client's data ends, or the connection fails.
        let is_broken = poll_fn(|cx| {
            let state = &mut *self.lock();
            while !state.has_ended && state.read.len() < MAX_READ_AHEAD {
                if ready!(self.poll_more(state, cx)).is_err() {
                    return Poll::Ready(true);
                }
            }
            Poll::Ready(false)
        });
        if !is_broken.await {
            if !self.lock().has_ended {
                // The client sends so much that the end of its data cannot be seen. A failed write will show it.
                return std::future::pending().await;
            }

            // Poll the client's socket, because the kernel does not notify when a half-closed socket is closed completely.
            let Stream::Plain(stream) = &*self.0.stream else { return };
            let mut check_interval = MIN_CLOSE_CHECK_INTERVAL;
            // A client on another host cannot be checked. It is taken to have disconnected.
            while attest::is_client_closed(stream, self.0.netns.as_deref()).await == Some(false) {
                tokio::time::sleep(check_interval).await;
                check_interval = (2 * check_interval).min(MAX_CLOSE_CHECK_INTERVAL);
            }
        }
    }

    /// Waits for the [release](Self::body_released) of the current body, and skips a short rest of it if that arrives
    /// within `timeout`. Returns whether the next head can follow.
    pub(super) async fn finish_body(&self, timeout: Duration) -> bool {
        self.body_released(timeout).await
            && (self.is_body_complete() || tokio::time::timeout(timeout, self.skip_rest()).await == Ok(true))
    }

    async fn skip_rest(&self) -> bool {
        let mut discarded = 0;
        poll_fn(|cx| {
            let state = &mut *self.lock();
            loop {
                match state.payload.take(&mut state.read) {
                    Ok(Some(Piece::Data(data))) => discarded += data.len(),
                    Ok(Some(Piece::End | Piece::Trailers(_))) => return Poll::Ready(true),
                    Err(_) => return Poll::Ready(false),
                    Ok(None) => {
                        if discarded > MAX_SKIPPED_BODY || state.has_ended || ready!(self.poll_more(state, cx)).is_err()
                        {
                            return Poll::Ready(false);
                        }
                    }
                }
            }
        })
        .await
    }

    /// Cancels the rest of a body that is still being forwarded after its response, because the connection is closed:
    /// the data is dropped from now on, and the task that reads the body would keep the connection open.
    pub(super) fn cancel_body(&self) {
        let mut state = self.lock();
        if state.payload == Payload::Done {
            // The body is complete, so the task that reads it may continue.
            return;
        }
        state.body_use = BodyUse::Cancelled;
        if let Some(waker) = state.body_waker.take() {
            waker.wake();
        }
        self.0.cancelled.notify_waiters();
    }

    /// Waits until the current body is cancelled.
    pub(super) async fn body_cancelled(&self) {
        loop {
            let cancelled = self.0.cancelled.notified();
            if self.lock().body_use == BodyUse::Cancelled {
                return;
            }
            cancelled.await;
        }
    }

    /// Reads and drops data; false at its end.
    pub(super) async fn discard(&self) -> bool {
        poll_fn(|cx| {
            let state = &mut *self.lock();
            state.read.clear();
            if state.has_ended {
                return Poll::Ready(false);
            }
            Poll::Ready(matches!(ready!(self.poll_more(state, cx)), Ok(len) if len > 0))
        })
        .await
    }

    /// Reads more; 0 at the end.
    fn poll_more(&self, state: &mut State, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let read = ready!(self.0.stream.poll_fill(cx, &mut state.read));
        state.has_ended = !matches!(read, Ok(len) if len > 0);
        Poll::Ready(read)
    }
}

impl State {
    /// Whether the data is the beginning of the HTTP/2 preface.
    fn begins_http2(&self) -> bool {
        let len = self.read.len().min(HTTP2_PREFACE.len());
        len > 0 && self.read[..len] == HTTP2_PREFACE[..len]
    }

    fn is_released(&self) -> bool {
        self.body_use == BodyUse::Abandoned || self.payload == Payload::Done
    }
}

/// A request body, read while it is forwarded. If it is dropped before its end, the rest is skipped.
#[derive(Debug)]
pub(crate) struct Http1Body {
    reader: Reader,
    /// Remaining bytes of a declared length.
    remaining: Option<u64>,
    has_ended: bool,
    timeout: Duration,
    telemetry: Arc<Telemetry>,
    /// Runs while no data arrives.
    read_timer: Option<Pin<Box<Sleep>>>,
}

impl Http1Body {
    const fn new(reader: Reader, remaining: Option<u64>, timeout: Duration, telemetry: Arc<Telemetry>) -> Self {
        Self { reader, remaining, has_ended: false, timeout, telemetry, read_timer: None }
    }

    pub(super) const fn reader(&self) -> &Reader {
        &self.reader
    }

    fn end(&mut self) {
        self.has_ended = true;
        self.reader.0.released.notify_waiters();
    }

    fn count_rejected(&self, error: RequestBodyError) -> RequestBodyError {
        if let RequestBodyError::Rejected(why) = &error {
            self.telemetry.on_rejected(*why);
        }
        error
    }

    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Result<Piece, RequestBodyError>> {
        let reader = self.reader.clone();
        let state = &mut *reader.lock();
        loop {
            if let Some(piece) =
                state.payload.take(&mut state.read).map_err(|error| self.count_rejected(error.into()))?
            {
                if state.payload.is_done(&mut state.read) {
                    self.end();
                }
                self.read_timer = None;
                if let Piece::Data(data) = &piece {
                    state.bytes_read += data.len() as u64;
                }
                return Poll::Ready(Ok(piece));
            }
            if state.body_use == BodyUse::Cancelled {
                return Poll::Ready(Err(RequestBodyError::Truncated));
            }

            match reader.poll_more(state, cx) {
                Poll::Ready(Ok(0)) => state.payload.on_close()?,
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                Poll::Pending => {
                    state.body_waker = Some(cx.waker().clone());
                    let timeout = self.timeout;
                    let read_timer = self.read_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
                    ready!(read_timer.as_mut().poll(cx));
                    return Poll::Ready(Err(self.count_rejected(RequestBodyError::Rejected(Rejected::SlowBody))));
                }
            }
        }
    }
}

impl Body for Http1Body {
    type Data = Bytes;
    type Error = RequestBodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        Poll::Ready(match ready!(self.poll_piece(cx)) {
            Ok(Piece::Data(data)) => {
                if let Some(remaining) = &mut self.remaining {
                    *remaining = remaining.saturating_sub(data.len() as u64);
                }
                Some(Ok(Frame::data(data)))
            }
            Ok(Piece::Trailers(trailers)) => Some(match headers::from_wire(trailers.headers) {
                Ok(headers) => Ok(Frame::trailers(headers)),
                Err(_) => Err(RequestBodyError::Rejected(Rejected::BadBody)),
            }),
            Ok(Piece::End) => None,
            Err(error) => Some(Err(error)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for Http1Body {
    fn drop(&mut self) {
        if !self.has_ended {
            self.reader.lock().body_use = BodyUse::Abandoned;
            self.reader.0.released.notify_waiters();
        }
    }
}
