//! An HTTP/1.1 client for local applications (RFC 9112), specialized for proxying: heads are converted between the hop
//! and HTTP without a map of headers, and a connection has neither a task nor a buffer of its own.
//! `docs/decisions/0015-http.md` gives the reasons.

mod pool;
mod pools;

use std::future::{Future, poll_fn};
use std::io;
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, StatusCode};
use http_body::Body;
use starling_http::hop_body::HopBodyError;
use starling_http::http1::{InvalidResponse, Payload, Piece, ResponseHead, put_header};
use starling_http::{Stream, WriteQueue};

use crate::MAX_REPLAY_BYTES;
use crate::inbound::application::{Application, ExchangeError, LocalError, Resolver};
use crate::inbound::request_body::LocalBody;
pub(crate) use pool::{ConnectionUser, Http1Pool};
pub use pools::Http1Pools;

/// Maximum time in which a request can cross a response that the application sent before it read the request. Long enough
/// for hosts outside the mesh.
const MAX_CROSSING_TIME: Duration = Duration::from_secs(1);

/// Time for an application to close a connection after its last response.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(20);

/// Size of the write queue above which no more of the body is read, in bytes. One piece can exceed it.
const MAX_QUEUED_BYTES: usize = 64 * 1024;

/// A connection to a local application. An idle connection is not monitored: its state is checked before it is used
/// again.
#[derive(Debug)]
struct LocalConnection {
    stream: Stream,
    /// Data that was read, but not parsed yet.
    read: BytesMut,
    /// When the connection stops taking new requests.
    expires_at: Option<Instant>,
}

impl LocalConnection {
    /// Connects to the application.
    async fn open(application: &Application, resolver: &Resolver) -> Result<Self, LocalError> {
        let expires_at = application.connection_expiry();
        Ok(Self { stream: application.connect(resolver).await?, read: BytesMut::new(), expires_at })
    }

    /// Reads more data; returns 0 at the end of the stream.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.stream.poll_fill(cx, &mut self.read)
    }

    /// Whether the connection can take a request: the application has neither closed it nor sent unsolicited data.
    fn is_ready(&self) -> bool {
        self.read.is_empty() && self.stream.is_idle()
    }

    fn has_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|expires_at| now >= expires_at)
    }
}

/// Properties of a request that determine how its response is parsed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ResponseExpectation {
    /// The method is `HEAD`: the response has no body, whatever its headers say.
    pub(crate) is_head: bool,
    /// The request allows the application to switch protocols.
    pub(crate) allows_switch: bool,
}

/// A request to an application and its response. It makes progress only while one of its methods is polled, on the task
/// of the request.
#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Exchange<B = LocalBody> {
    connection: LocalConnection,
    /// Still in use after the response has begun: the application may respond before it has read the whole body.
    request: RequestWriter<B>,
    payload: Payload,
    is_reusable: bool,
    expected: ResponseExpectation,
    /// A part of the response was read, and no read had to wait since.
    has_read: bool,
    /// Writing the request failed. The connection may have been reset, which the operating system reports only once.
    write_failed: bool,
    is_pooled: bool,
    /// After status 413 the body may be unread, and many servers close unannounced (RFC 9110, section 15.5.14).
    is_body_refused: bool,
}

impl<B: Body<Data = Bytes, Error = HopBodyError> + Unpin> Exchange<B> {
    /// Sends the available part of the request.
    ///
    /// # Errors
    /// Returns the request if the connection failed at once.
    fn begin(
        connection: LocalConnection,
        mut request: RequestWriter<B>,
        expected: ResponseExpectation,
    ) -> Result<Self, (RequestWriter<B>, ExchangeError)> {
        match request.write_available(&connection) {
            Ok(()) => Ok(Self {
                connection,
                request,
                payload: Payload::Done,
                is_reusable: true,
                expected,
                has_read: false,
                write_failed: false,
                is_pooled: false,
                is_body_refused: false,
            }),
            Err(error) => Err((request, error)),
        }
    }

    fn mark_pooled(self) -> Self {
        Self { is_pooled: true, ..self }
    }

    /// Whether its connection has carried a request before.
    pub(crate) const fn is_pooled(&self) -> bool {
        self.is_pooled
    }

    /// Whether the application may have sent this response before it read the request, which arrived at `started`.
    /// Some servers close an idle connection with status 408 (RFC 9110, section 15.5.9).
    pub(crate) fn may_precede_request(&self, head: &ResponseHead, started: Instant) -> bool {
        let closes_idle_connection = head.status == StatusCode::REQUEST_TIMEOUT && !head.keeps_alive;
        // Requests with larger bodies cannot be replayed.
        closes_idle_connection
            && self.is_pooled
            && self.request.is_done()
            && self.request.written() <= MAX_REPLAY_BYTES as u64
            && started.elapsed() < MAX_CROSSING_TIME
    }

    /// Waits for the head of the response. After an interim response (1xx) another head follows.
    pub(crate) async fn head(&mut self) -> Result<ResponseHead, ExchangeError> {
        poll_fn(|cx| self.poll_head(cx)).await
    }

    pub(crate) fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<ResponseHead, ExchangeError>> {
        self.poll_upload(cx)?;
        loop {
            if !self.connection.read.is_empty()
                && let Some(head) = ResponseHead::take(&mut self.connection.read, self.expected.is_head)?
            {
                if head.status == StatusCode::SWITCHING_PROTOCOLS {
                    if !self.expected.allows_switch {
                        return Poll::Ready(Err(InvalidResponse::UnexpectedSwitch.into()));
                    }
                    self.is_reusable = false;
                } else if !head.status.is_informational() {
                    self.payload = head.payload;
                    self.is_reusable &= head.keeps_alive;
                    self.is_body_refused = head.status == StatusCode::PAYLOAD_TOO_LARGE;
                }
                return Poll::Ready(Ok(head));
            }

            if ready!(self.poll_read(cx)).map_err(ExchangeError::Read)? == 0 {
                let is_empty = self.connection.read.is_empty();
                return Poll::Ready(Err(if is_empty {
                    ExchangeError::Closed
                } else {
                    InvalidResponse::Truncated.into()
                }));
            }
        }
    }

    /// The connection after a protocol switch, with the data that was read of the new protocol.
    pub(crate) fn into_switched(self) -> (Stream, Bytes) {
        (self.connection.stream, self.connection.read.freeze())
    }

    /// Waits for the next piece of the response body.
    pub(crate) async fn piece(&mut self) -> Result<Piece, ExchangeError> {
        poll_fn(|cx| self.poll_piece(cx)).await
    }

    /// The next piece of the response body, if it is already in the read buffer.
    pub(crate) fn buffered_piece(&mut self) -> Result<Option<Piece>, ExchangeError> {
        // Does not read from the socket: only data that arrived with the head is sent together with it.
        Ok(self.payload.take(&mut self.connection.read).map_err(InvalidResponse::Body)?)
    }

    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Result<Piece, ExchangeError>> {
        self.poll_upload(cx)?;
        loop {
            if let Some(piece) = self.payload.take(&mut self.connection.read).map_err(InvalidResponse::Body)? {
                return Poll::Ready(Ok(piece));
            }
            if ready!(self.poll_read(cx)).map_err(ExchangeError::Read)? == 0 {
                // After a reset, the end of the connection does not mark the end of the response.
                if self.write_failed && self.payload == Payload::UntilClose {
                    return Poll::Ready(Err(InvalidResponse::Truncated.into()));
                }
                self.payload.on_close().map_err(InvalidResponse::Body)?;
            }
        }
    }

    /// Reads more of the response. An application that writes a response in small parts (a head, then a body) and uses
    /// Nagle's algorithm (RFC 896) sends each part only after the one before was acknowledged. The kernel would delay
    /// that acknowledgement by up to 40 ms, so it is requested at once.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let polled = self.connection.poll_read(cx);
        if polled.is_pending() && self.has_read {
            self.connection.stream.send_ack();
        }
        self.has_read = polled.is_ready();
        polled
    }

    /// Whether the response is complete, without reading from the socket.
    pub(crate) fn is_complete(&mut self) -> bool {
        self.payload.is_done(&mut self.connection.read)
    }

    /// Awaits `future`, such as one that forwards a piece of the response, and sends the request meanwhile.
    pub(crate) async fn while_sending<F: Future>(&mut self, future: F) -> Result<F::Output, ExchangeError> {
        if self.request.is_done() {
            return Ok(future.await);
        }
        let mut future = pin!(future);
        poll_fn(|cx| {
            self.poll_upload(cx)?;
            future.as_mut().poll(cx).map(Ok)
        })
        .await
    }

    fn poll_upload(&mut self, cx: &mut Context<'_>) -> Result<(), ExchangeError> {
        match self.request.poll(cx, &self.connection) {
            // An application that stops reading may still have sent a response.
            Poll::Ready(Err(ExchangeError::Write(_))) => {
                self.is_reusable = false;
                self.write_failed = true;
                self.request.discard();
                Ok(())
            }
            Poll::Ready(result) => result,
            Poll::Pending => Ok(()),
        }
    }

    /// Returns the connection for reuse, after the whole response was read and the rest of the request was sent.
    async fn into_connection(mut self, timeout: Duration) -> Option<LocalConnection> {
        let is_sent = self.is_reusable && (self.request.is_done() || Box::pin(self.send_rest(timeout)).await);
        (is_sent && self.is_reusable && !self.is_body_refused && self.connection.is_ready()).then_some(self.connection)
    }

    /// Ends the connection after a request with `Connection: close`. The application should close it first, as it does for a
    /// direct client. Otherwise each request would occupy a port of this node for a minute (`TIME_WAIT`).
    pub(crate) async fn close(mut self, timeout: Duration) {
        if self.send_rest(timeout).await {
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, poll_fn(|cx| self.poll_close(cx))).await;
        }
    }

    /// Sends the rest of the request. Returns false if the application closes the connection, or reads nothing for `timeout`.
    async fn send_rest(&mut self, timeout: Duration) -> bool {
        while !self.request.is_done() {
            let written = self.request.written();
            let rest = poll_fn(|cx| match self.poll_upload(cx) {
                Ok(()) if !self.request.is_done() => self.poll_close(cx),
                ended => Poll::Ready(ended.is_ok()),
            });
            match tokio::time::timeout(timeout, rest).await {
                Ok(true) => {}
                Err(_) if self.request.written() > written => {}
                Ok(false) | Err(_) => {
                    // Discards the data in the send buffer: the application will not read it, and the rest would be
                    // missing.
                    self.connection.stream.abort();
                    return false;
                }
            }
        }
        true
    }

    #[cfg(test)]
    fn has_quickack(&self) -> bool {
        let Stream::Plain(stream) = &self.connection.stream else { return false };
        stream.quickack().unwrap()
    }

    /// Ready when the application sends unsolicited data or closes the connection. The value is always `false`, the result
    /// for `send_rest`: the application will not read the rest of the request.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        self.connection.poll_read(cx).map(|_| false)
    }
}

/// Writes a request to an application: its head, then its body as it arrives over the hop.
pub(crate) struct RequestWriter<B = LocalBody> {
    /// Unwritten part of the head of a request without a body.
    head: BytesMut,
    written: u64,
    /// State of a request with a body.
    body_state: Option<Box<BodyState<B>>>,
}

struct BodyState<B> {
    queue: WriteQueue,
    /// `None` when the whole body is in the queue.
    body: Option<(B, BodyFraming)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyFraming {
    /// Number of bytes still to come.
    Length(u64),
    Chunked,
}

impl<B: Body<Data = Bytes, Error = HopBodyError> + Unpin> RequestWriter<B> {
    /// Creates a writer for an encoded head and an optional body with its declared length.
    pub(crate) fn new(head: BytesMut, body: Option<(B, Option<u64>)>) -> Self {
        let Some((body, length)) = body else { return Self { head, written: 0, body_state: None } };
        let body = Some((body, length.map_or(BodyFraming::Chunked, BodyFraming::Length)));
        let mut body_state = Box::new(BodyState { queue: WriteQueue::default(), body });
        body_state.queue.push(head.freeze());
        Self { head: BytesMut::new(), written: 0, body_state: Some(body_state) }
    }

    /// Writes what is available, without waiting.
    fn write_available(&mut self, connection: &LocalConnection) -> Result<(), ExchangeError> {
        // No wake-up is needed: the exchange polls again before it waits.
        let mut cx = Context::from_waker(Waker::noop());
        if let Some(body_state) = &mut self.body_state {
            let _ = body_state.queue_body(&mut cx)?;
        }
        let _ = self.poll_write(&mut cx, connection)?;
        Ok(())
    }

    /// Continues writing; ready when the whole request is written.
    fn poll(&mut self, cx: &mut Context<'_>, connection: &LocalConnection) -> Poll<Result<(), ExchangeError>> {
        while !self.is_done() {
            let queued =
                self.body_state.as_mut().map_or(Ok(Poll::Ready(())), |body_state| body_state.queue_body(cx))?;
            if self.body_state.as_ref().is_some_and(|body_state| body_state.queue.is_empty()) {
                ready!(queued);
                continue;
            }
            ready!(self.poll_write(cx, connection))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Whether the request can be sent on another connection, since nothing was written before this error.
    fn can_use_another_connection(&self, error: &ExchangeError) -> bool {
        self.written == 0 && matches!(error, ExchangeError::Write(_))
    }

    const fn written(&self) -> u64 {
        self.written
    }

    /// Whether the whole request was written.
    fn is_done(&self) -> bool {
        self.head.is_empty()
            && self
                .body_state
                .as_ref()
                .is_none_or(|body_state| body_state.queue.is_empty() && body_state.body.is_none())
    }

    fn discard(&mut self) {
        self.head = BytesMut::new();
        self.body_state = None;
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, connection: &LocalConnection) -> Poll<Result<(), ExchangeError>> {
        loop {
            let written = match &mut self.body_state {
                Some(body_state) if !body_state.queue.is_empty() => {
                    ready!(body_state.queue.poll_write(cx, &connection.stream))
                }
                None if !self.head.is_empty() => {
                    match ready!(connection.stream.poll_write(cx, &[IoSlice::new(&self.head)])) {
                        Ok(0) => Err(io::ErrorKind::WriteZero.into()),
                        // The buffer is freed at once, so that the next request can reuse it.
                        Ok(length) if length == self.head.len() => Ok(std::mem::take(&mut self.head).len()),
                        written => written.inspect(|length| self.head.advance(*length)),
                    }
                }
                _ => return connection.stream.poll_flush(cx).map_err(ExchangeError::Write),
            };
            self.written += written.map_err(ExchangeError::Write)? as u64;
        }
    }
}

impl<B: Body<Data = Bytes, Error = HopBodyError> + Unpin> BodyState<B> {
    /// Queues the available part of the body; ready when the whole body is queued.
    fn queue_body(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, ExchangeError> {
        while self.queue.len() < MAX_QUEUED_BYTES {
            let Some((body, framing)) = &mut self.body else { return Ok(Poll::Ready(())) };
            let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) else { return Ok(Poll::Pending) };
            match frame.transpose()?.map(http_body::Frame::into_data) {
                // An empty chunk would mark the end of the body.
                Some(Ok(data)) if data.is_empty() => {}
                Some(Ok(data)) => {
                    let chunk_header = framing.chunk_header(&data)?;
                    let is_chunk = *framing == BodyFraming::Chunked;
                    chunk_header.into_iter().chain([data]).for_each(|bytes| self.queue.push(bytes));
                    if is_chunk {
                        self.queue.push(Bytes::from_static(b"\r\n"));
                    }
                }
                Some(Err(frame)) => self.end_body(frame.trailers_ref())?,
                None => self.end_body(None)?,
            }
        }
        // No wake-up is needed: the caller writes the queue, then polls again.
        Ok(Poll::Pending)
    }

    fn end_body(&mut self, trailers: Option<&HeaderMap>) -> Result<(), ExchangeError> {
        match self.body.take() {
            Some((_, BodyFraming::Length(remaining))) if remaining > 0 => {
                return Err(ExchangeError::TooShort(remaining));
            }
            Some((_, BodyFraming::Chunked)) => {
                let mut end = BytesMut::from("0\r\n");
                for (name, value) in trailers.into_iter().flatten() {
                    put_header(&mut end, name.as_str().as_bytes(), value.as_bytes());
                }
                end.extend_from_slice(b"\r\n");
                self.queue.push(end.freeze());
            }
            _ => {}
        }
        Ok(())
    }
}

impl BodyFraming {
    /// Returns the size line that precedes `data` in a chunked body. For a body with a declared length, subtracts `data`
    /// from the remaining length and returns `None`.
    fn chunk_header(&mut self, data: &Bytes) -> Result<Option<Bytes>, ExchangeError> {
        match self {
            Self::Length(remaining) => {
                // Refuse data beyond the declared length: the application would take the excess for another request.
                *remaining = remaining.checked_sub(data.len() as u64).ok_or(ExchangeError::TooLong)?;
                Ok(None)
            }
            Self::Chunked => Ok(Some(format!("{:x}\r\n", data.len()).into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_util::{StreamExt, stream};
    use http_body::Frame;
    use http_body_util::{BodyExt, StreamBody};
    use starling_http::Failure;
    use starling_http::http1::{Piece, ResponseHead};
    use starling_proto::ErrorCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::inbound::application::ExchangeError;

    type TestBody = http_body_util::combinators::BoxBody<Bytes, HopBodyError>;

    /// Longer than any test takes.
    const TEST_TIMEOUT: Duration = Duration::from_mins(1);
    const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

    fn get() -> RequestWriter<TestBody> {
        RequestWriter::new(BytesMut::from("GET / HTTP/1.1\r\nhost: x\r\n\r\n"), None)
    }

    fn post(length: Option<u64>, pieces: impl IntoIterator<Item = &'static str>) -> RequestWriter<TestBody> {
        let frames: Vec<_> =
            pieces.into_iter().map(|piece| Ok(Frame::data(Bytes::from_static(piece.as_bytes())))).collect();
        RequestWriter::new(
            BytesMut::from("POST / HTTP/1.1\r\nhost: x\r\n\r\n"),
            Some((BodyExt::boxed(StreamBody::new(stream::iter(frames))), length)),
        )
    }

    async fn read_head(stream: &mut TcpStream) {
        let mut seen = Vec::new();
        while !seen.ends_with(b"\r\n\r\n") {
            seen.push(stream.read_u8().await.unwrap());
        }
    }

    /// Starts an application that serves one connection.
    async fn application<F>(serve: impl FnOnce(TcpStream) -> F + Send + 'static) -> (Application, JoinHandle<()>)
    where
        F: Future<Output = ()> + Send,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Application::local(listener.local_addr().unwrap());
        let serving = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            serve(stream).await;
        });
        (address, serving)
    }

    async fn send_request(
        pool: &Http1Pool,
        address: &Application,
        request: RequestWriter<TestBody>,
    ) -> Result<(ResponseHead, Exchange<TestBody>), LocalError> {
        let mut exchange = pool
            .send(address, &Resolver::default(), ConnectionUser::Anybody, true, request, ResponseExpectation::default())
            .await?;
        let head = exchange
            .head()
            .await
            .map_err(|source| LocalError::Exchange { application: address.to_string(), source })?;
        Ok((head, exchange))
    }

    async fn body(exchange: &mut Exchange<TestBody>) -> Result<Vec<u8>, ExchangeError> {
        let mut content = Vec::new();
        while let Piece::Data(data) = exchange.piece().await? {
            content.extend_from_slice(&data);
        }
        Ok(content)
    }

    async fn error_code(pool: &Http1Pool, address: &Application, request: RequestWriter<TestBody>) -> ErrorCode {
        Failure::from(send_request(pool, address, request).await.err().expect("it fails")).code
    }

    #[tokio::test]
    async fn idle_connection_is_reused() {
        let (address, serving) = application(move |mut stream| async move {
            for _ in 0..2 {
                read_head(&mut stream).await;
                stream.write_all(OK).await.unwrap();
            }
            assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        })
        .await;
        let pool = Http1Pool::default();
        for _ in 0..2 {
            let (_, mut exchange) = send_request(&pool, &address, get()).await.unwrap();
            assert_eq!(body(&mut exchange).await.unwrap(), b"ok");
            pool.put_back(&address, ConnectionUser::Anybody, exchange, TEST_TIMEOUT).await;
        }
        drop(pool);
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn connection_is_not_reused_after_close_or_unexpected_data() {
        let responses = [
            &b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok"[..],
            b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nokHTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nevil",
            b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        ];
        for response in responses {
            let (address, serving) = application(move |mut stream| async move {
                read_head(&mut stream).await;
                stream.write_all(response).await.unwrap();
                assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
            })
            .await;
            let pool = Http1Pool::default();
            let (_, mut exchange) = send_request(&pool, &address, get()).await.unwrap();
            assert_eq!(body(&mut exchange).await.unwrap(), b"ok");
            pool.put_back(&address, ConnectionUser::Anybody, exchange, TEST_TIMEOUT).await;
            serving.await.unwrap();
            assert!(pool.take(&address, ConnectionUser::Anybody, true, Instant::now()).is_none());
        }
    }

    #[tokio::test]
    async fn upload_continues_after_an_early_response() {
        let (response_read, is_response_read) = tokio::sync::oneshot::channel();
        let (address, serving) = application(move |mut stream| async move {
            for _ in 0..2 {
                read_head(&mut stream).await;
                stream.write_all(OK).await.unwrap();
                let mut body = [0; 6];
                stream.read_exact(&mut body).await.unwrap();
                assert_eq!(&body, b"upload");
            }
        })
        .await;
        let pool = Http1Pool::default();
        let late = async {
            is_response_read.await.unwrap();
            Ok::<_, HopBodyError>(Frame::data(Bytes::from_static(b"load")))
        };
        let early = stream::once(ready(Ok(Frame::data(Bytes::from_static(b"up")))));
        let slow = BodyExt::boxed(StreamBody::new(early.chain(stream::once(late))));
        let slow = RequestWriter::new(BytesMut::from("POST / HTTP/1.1\r\n\r\n"), Some((slow, Some(6))));
        let (_, mut exchange) = send_request(&pool, &address, slow).await.unwrap();
        assert_eq!(body(&mut exchange).await.unwrap(), b"ok");
        response_read.send(()).unwrap();
        pool.put_back(&address, ConnectionUser::Anybody, exchange, TEST_TIMEOUT).await;
        let (_, mut exchange) = send_request(&pool, &address, post(Some(6), ["upload"])).await.unwrap();
        assert_eq!(body(&mut exchange).await.unwrap(), b"ok");
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn upload_without_length_is_chunked() {
        let (address, serving) = application(move |mut stream| async move {
            read_head(&mut stream).await;
            let expected = b"2\r\nup\r\n10\r\nsixteen bytes ;)\r\n0\r\n\r\n";
            let mut body = vec![0; expected.len()];
            stream.read_exact(&mut body).await.unwrap();
            assert_eq!(body, expected);
            stream.write_all(OK).await.unwrap();
        })
        .await;
        let request = post(None, ["up", "", "sixteen bytes ;)"]);
        send_request(&Http1Pool::default(), &address, request).await.unwrap();
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn upload_with_wrong_length_is_aborted() {
        for (length, pieces) in [(9, ["up", "load"]), (3, ["up", "load"])] {
            let (address, serving) = application(move |mut stream| async move {
                let mut content = Vec::new();
                let _ = stream.read_to_end(&mut content).await;
                assert!(!content.ends_with(b"load") || length == 9, "more than the declared length");
            })
            .await;
            assert_eq!(
                error_code(&Http1Pool::default(), &address, post(Some(length), pieces)).await,
                ErrorCode::HopProtocol
            );
            serving.await.unwrap();
        }
    }

    #[tokio::test]
    async fn response_that_refuses_an_upload_is_read() {
        let (address, serving) = application(move |mut stream| async move {
            read_head(&mut stream).await;
            stream
                .write_all(b"HTTP/1.1 413 Content Too Large\r\ncontent-length: 2\r\nconnection: close\r\n\r\nno")
                .await
                .unwrap();
        })
        .await;
        let piece: &'static str = "x".repeat(1 << 20).leak();
        let (head, mut exchange) = send_request(&Http1Pool::default(), &address, post(None, [piece; 8])).await.unwrap();
        assert_eq!((head.status.as_u16(), body(&mut exchange).await.ok()), (413, Some(b"no".to_vec())));
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn closed_port_is_reported_as_connect_error() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Application::local(listener.local_addr().unwrap());
        drop(listener);
        assert_eq!(error_code(&Http1Pool::default(), &address, get()).await, ErrorCode::UpstreamConnect);
    }

    #[tokio::test]
    async fn connection_closed_before_response_is_reported_as_reset() {
        for partial in [&b""[..], b"HTTP/1.1 200 OK\r\ncont"] {
            let (address, _serving) = application(move |mut stream| async move {
                read_head(&mut stream).await;
                stream.write_all(partial).await.unwrap();
            })
            .await;
            assert_eq!(error_code(&Http1Pool::default(), &address, get()).await, ErrorCode::UpstreamReset);
        }
    }

    #[tokio::test]
    async fn truncated_response_is_an_error() {
        for partial in ["content-length: 9\r\n\r\nok", "transfer-encoding: chunked\r\n\r\n2\r\nok\r\n"] {
            let (address, _serving) = application(move |mut stream| async move {
                read_head(&mut stream).await;
                stream.write_all(format!("HTTP/1.1 200 OK\r\n{partial}").as_bytes()).await.unwrap();
            })
            .await;
            let (_, mut exchange) = send_request(&Http1Pool::default(), &address, get()).await.unwrap();
            assert_eq!(body(&mut exchange).await.unwrap_err().code(), ErrorCode::UpstreamReset);
        }
    }

    #[tokio::test]
    async fn reset_does_not_end_a_response_without_length() {
        let (reset, is_reset) = tokio::sync::oneshot::channel::<()>();
        let (address, serving) = application(move |mut stream| async move {
            read_head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\nhalf").await.unwrap();
            is_reset.await.unwrap();
            socket2::SockRef::from(&stream).set_linger(Some(std::time::Duration::ZERO)).unwrap();
        })
        .await;
        let (send_more, is_more_requested) = tokio::sync::oneshot::channel();
        let late = async {
            is_more_requested.await.unwrap();
            Ok::<_, HopBodyError>(Frame::data(Bytes::from_static(b"up")))
        };
        let slow = BodyExt::boxed(StreamBody::new(stream::once(late).chain(stream::pending())));
        let slow = RequestWriter::new(BytesMut::from("POST / HTTP/1.1\r\n\r\n"), Some((slow, Some(6))));
        let (_, mut exchange) = send_request(&Http1Pool::default(), &address, slow).await.unwrap();
        assert_eq!(exchange.piece().await.unwrap(), Piece::Data(Bytes::from_static(b"half")));
        reset.send(()).unwrap();
        serving.await.unwrap();
        send_more.send(()).unwrap();
        assert_eq!(body(&mut exchange).await.unwrap_err().code(), ErrorCode::UpstreamReset);
    }

    #[tokio::test]
    async fn response_without_length_ends_with_the_connection() {
        let (address, _serving) = application(move |mut stream| async move {
            read_head(&mut stream).await;
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nto the ").await.unwrap();
            stream.write_all(b"end").await.unwrap();
        })
        .await;
        let pool = Http1Pool::default();
        let (_, mut exchange) = send_request(&pool, &address, get()).await.unwrap();
        assert_eq!(body(&mut exchange).await.unwrap(), b"to the end");
        pool.put_back(&address, ConnectionUser::Anybody, exchange, TEST_TIMEOUT).await;
        assert!(pool.take(&address, ConnectionUser::Anybody, true, Instant::now()).is_none());
    }

    /// Otherwise the application would hold the rest back until the kernel acknowledges the first part, after tens of
    /// milliseconds.
    #[tokio::test]
    async fn first_part_of_a_response_is_acknowledged_at_once() {
        const EXCHANGES: usize = 20;
        let (send_rest, is_rest_requested) = tokio::sync::oneshot::channel();
        let (address, serving) = application(move |mut stream| async move {
            for _ in 0..EXCHANGES {
                read_head(&mut stream).await;
                stream.write_all(OK).await.unwrap();
            }
            read_head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n").await.unwrap();
            is_rest_requested.await.unwrap();
            stream.write_all(b"ok").await.unwrap();
        })
        .await;
        let pool = Http1Pool::default();
        // The kernel delays acknowledgements on a connection where requests and responses alternate.
        for _ in 0..EXCHANGES {
            let (_, mut exchange) = send_request(&pool, &address, get()).await.unwrap();
            body(&mut exchange).await.unwrap();
            pool.put_back(&address, ConnectionUser::Anybody, exchange, TEST_TIMEOUT).await;
        }
        let (_, mut exchange) = send_request(&pool, &address, get()).await.unwrap();
        assert!(futures_util::poll!(std::pin::pin!(exchange.piece())).is_pending());
        assert!(exchange.has_quickack());
        send_rest.send(()).unwrap();
        assert_eq!(body(&mut exchange).await.unwrap(), b"ok");
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn response_that_is_not_http_is_a_protocol_error() {
        let (address, _serving) = application(move |mut stream| async move {
            read_head(&mut stream).await;
            stream.write_all(b"SSH-2.0-nothing\r\n\r\n").await.unwrap();
            // Keeps the connection open until the client has read the response.
            let _ = stream.read_u8().await;
        })
        .await;
        assert_eq!(error_code(&Http1Pool::default(), &address, get()).await, ErrorCode::UpstreamProtocol);
    }
}
