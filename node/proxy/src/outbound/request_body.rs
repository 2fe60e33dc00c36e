//! Request bodies of local programs: read over HTTP/1 or HTTP/2, buffered for retries, and sent on a hop stream.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use h2::RecvStream;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use starling_connection::{SendHalf, StreamError};
use starling_http::headers;
use starling_http::hop_body::{COALESCE_THRESHOLD, HopBody, HopBodyError, coalesce};
use starling_http::http1::InvalidFraming;
use starling_http::http2::InvalidFields;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, Rejected};
use starling_telemetry::BytesRead;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use crate::MAX_REPLAY_BYTES;
use crate::outbound::http1_reader::{Http1Body, Reader};

/// Maximum number of buffered pieces. Each has a memory overhead, however small it is.
const MAX_REPLAY_PIECES: usize = 64;

/// Bytes that a remote node accepts on a stream before it reads any (`stream_window` of
/// [`starling_connection::Limits`]). It reads the body once it has reached its program, so a longer transfer shows that
/// the program accepts the body.
const HOP_STREAM_WINDOW: usize = 1 << 20;
/// Maximum size of the buffer until the program accepts the body, in bytes. Includes pieces that wait to be sent.
const MAX_UNACCEPTED_BYTES: usize = HOP_STREAM_WINDOW + (256 << 10);
/// Maximum number of pieces in that buffer.
const MAX_UNACCEPTED_PIECES: usize = 1024;
/// Pieces beyond [`MAX_REPLAY_PIECES`] or [`MAX_REPLAY_BYTES`] are copied if they are smaller than this, in bytes: each
/// could keep a whole read buffer allocated.
const MAX_COPIED_PIECE: usize = 4 * 1024;

#[derive(Debug)]
pub(crate) enum RequestBody {
    None,
    Http1(Http1Body),
    Http2(Http2Body),
    /// From the gateway of a linked mesh.
    Link(Box<HopBody<()>>),
    /// The body of a client, of which mirrors get a copy.
    Mirrored(Box<MirroredBody>),
    /// The copy of a body that a mirror gets.
    Copy(Box<std::vec::IntoIter<Piece>>),
    /// The body of a client whose request may be sent to a second service.
    Replayed(Box<ReplayedBody>),
}

impl RequestBody {
    /// The HTTP/1 connection that the body is read from.
    fn reader(&self) -> Option<Reader> {
        match self {
            Self::Http1(body) => Some(body.reader().clone()),
            Self::Mirrored(mirrored) => mirrored.body.reader(),
            Self::Replayed(replayed) => replayed.body.with_body(Self::reader),
            Self::None | Self::Http2(_) | Self::Link(_) | Self::Copy(_) => None,
        }
    }

    /// Returns a copy of the body as soon as it was read to its end, without delaying that. The result is `None` if the
    /// body is larger than [`MAX_REPLAY_BYTES`], or was not read completely.
    pub(super) fn copy(&mut self) -> impl Future<Output = Option<Self>> + use<> {
        let (sender, copy) = oneshot::channel();
        if self.is_end_stream() {
            let _ = sender.send(Vec::new());
        } else if self.size_hint().lower() <= MAX_REPLAY_BYTES as u64 {
            if let Self::Mirrored(mirrored) = self {
                mirrored.mirrors.push(sender);
            } else {
                let body = std::mem::replace(self, Self::None);
                *self = Self::Mirrored(Box::new(MirroredBody { body, data: Vec::new(), mirrors: vec![sender] }));
            }
        }

        copy.map(|pieces| Some(Self::Copy(Box::new(pieces.ok()?.into_iter()))))
    }
}

/// One reading of a body from its beginning.
#[derive(Debug)]
pub(crate) struct ReplayedBody {
    body: ReplayBody<RequestBody>,
    cursor: Cursor,
}

impl ReplayBody<RequestBody> {
    /// The whole body, while it [is replayable](Self::is_replayable). Only one of these may be read at a time.
    pub(super) fn reader(&self) -> RequestBody {
        RequestBody::Replayed(Box::new(ReplayedBody { body: self.clone(), cursor: Cursor::default() }))
    }
}

impl ReplayedBody {
    fn is_end_stream(&self) -> bool {
        let state = self.body.lock();
        state.has_ended && self.cursor.next >= state.buffered.len()
    }

    fn size_hint(&self) -> SizeHint {
        let state = self.body.lock();
        let length = |piece: &Piece| if let Piece::Data(data) = piece { data.len() as u64 } else { 0 };
        let buffered: u64 = state.buffered.iter().skip(self.cursor.next).map(length).sum();
        state.body.size_hint().exact().map_or_else(SizeHint::default, |unread| SizeHint::with_exact(unread + buffered))
    }
}

/// A body that is copied while it is read.
#[derive(Debug)]
pub(crate) struct MirroredBody {
    body: RequestBody,
    data: Vec<u8>,
    /// Empty after the end, and once the body is too large.
    mirrors: Vec<oneshot::Sender<Vec<Piece>>>,
}

impl MirroredBody {
    fn on_frame(&mut self, frame: Option<&Result<Frame<Bytes>, RequestBodyError>>) {
        let Ok(frame) = frame.map(Result::as_ref).transpose() else { return self.mirrors.clear() };
        let data = frame.and_then(Frame::data_ref).map_or(&[][..], |data| data);
        if self.mirrors.is_empty() || self.data.len() + data.len() > MAX_REPLAY_BYTES {
            self.data = Vec::new();
            return self.mirrors.clear();
        }

        self.data.extend_from_slice(data);
        if frame.is_none_or(Frame::is_trailers) || self.body.is_end_stream() {
            let data = Some(Bytes::from(std::mem::take(&mut self.data))).filter(|data| !data.is_empty());
            let trailers = frame.and_then(Frame::trailers_ref).cloned();
            let pieces: Vec<_> = data.map(Piece::Data).into_iter().chain(trailers.map(Piece::Trailers)).collect();
            for mirror in self.mirrors.drain(..) {
                // An error means that the mirror has timed out.
                let _ = mirror.send(pieces.clone());
            }
        }
    }
}

/// Why a request body could not be read completely.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestBodyError {
    /// The body is malformed, or arrives too slowly.
    #[error("{0}")]
    Rejected(Rejected),
    #[error("its trailers: {0}")]
    Trailers(#[from] InvalidFields),
    #[error("the connection ended before the body did")]
    Truncated,
    #[error("the connection failed: {0}")]
    Connection(#[from] io::Error),
    #[error("the stream was reset: {0}")]
    Stream(#[from] h2::Error),
    #[error("the link failed: {0}")]
    Link(#[from] HopBodyError),
    #[error("{}", .0.what)]
    Replayed(#[from] CallerError),
}

impl From<InvalidFraming> for RequestBodyError {
    fn from(error: InvalidFraming) -> Self {
        match error {
            InvalidFraming::Truncated => Self::Truncated,
            InvalidFraming::Chunk(_) | InvalidFraming::Trailers(_) => Self::Rejected(Rejected::BadBody),
        }
    }
}

impl RequestBodyError {
    /// Error code for the client, if it is still connected.
    pub(crate) const fn code(&self) -> ErrorCode {
        match self {
            Self::Rejected(why) => why.code(),
            Self::Trailers(InvalidFields::TooLarge) => ErrorCode::HeaderTooLarge,
            Self::Trailers(_) => ErrorCode::BadRequest,
            Self::Truncated | Self::Connection(_) | Self::Stream(_) | Self::Link(_) => ErrorCode::Cancelled,
            Self::Replayed(error) => error.code,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = RequestBodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
        match self.get_mut() {
            Self::None => Poll::Ready(None),
            Self::Http1(body) => Pin::new(body).poll_frame(cx),
            Self::Http2(body) => Pin::new(body).poll_frame(cx),
            Self::Link(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Mirrored(mirrored) => {
                let frame = ready!(Pin::new(&mut mirrored.body).poll_frame(cx));
                mirrored.on_frame(frame.as_ref());
                Poll::Ready(frame)
            }
            Self::Copy(pieces) => Poll::Ready(pieces.next().map(|piece| Ok(to_frame(piece)))),
            Self::Replayed(replayed) => {
                let piece = ready!(replayed.body.poll_next(&mut replayed.cursor, cx));
                Poll::Ready(piece.map(|piece| Ok(to_frame(piece?))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::None => true,
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
            Self::Link(body) => body.is_end_stream(),
            Self::Mirrored(mirrored) => mirrored.body.is_end_stream(),
            Self::Copy(pieces) => pieces.as_slice().is_empty(),
            Self::Replayed(replayed) => replayed.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::None => SizeHint::with_exact(0),
            Self::Http1(body) => body.size_hint(),
            Self::Http2(body) => body.size_hint(),
            Self::Link(body) => body.size_hint(),
            Self::Mirrored(mirrored) => mirrored.body.size_hint(),
            Self::Copy(_) => SizeHint::default(),
            Self::Replayed(replayed) => replayed.size_hint(),
        }
    }
}

/// A request body over HTTP/2, read while it is forwarded.
#[derive(Debug)]
pub(crate) struct Http2Body {
    recv: RecvStream,
    /// All DATA frames were read. Trailers may follow.
    has_all_data: bool,
    ended: bool,
}

impl Http2Body {
    pub(super) const fn new(recv: RecvStream) -> Self {
        Self { recv, has_all_data: false, ended: false }
    }
}

/// Applies the limits of trailers over HTTP/1.1, and drops those that may not be forwarded.
fn checked(mut trailers: HeaderMap) -> Result<HeaderMap, RequestBodyError> {
    InvalidFields::check(&trailers)?;

    let fields = trailers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
    if trailers.len() > headers::MAX_TRAILERS || headers::encoded_len(fields) > headers::MAX_HEADER_BYTES {
        return Err(RequestBodyError::Rejected(Rejected::HeadTooLarge));
    }
    headers::remove_forbidden_trailers(&mut trailers);
    Ok(trailers)
}

impl Body for Http2Body {
    type Data = Bytes;
    type Error = RequestBodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
        let this = &mut *self;
        while !this.has_all_data {
            match ready!(this.recv.poll_data(cx)) {
                Some(Ok(data)) => {
                    // The data before this was forwarded, so the client may send as much again.
                    let _ = this.recv.flow_control().release_capacity(data.len());
                    this.ended = this.recv.is_end_stream();
                    if !data.is_empty() {
                        return Poll::Ready(Some(Ok(Frame::data(data))));
                    }
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => this.has_all_data = true,
            }
        }
        if this.ended {
            return Poll::Ready(None);
        }
        let trailers = ready!(this.recv.poll_trailers(cx));
        this.ended = true;
        Poll::Ready(match trailers {
            Ok(Some(trailers)) => Some(checked(trailers).map(Frame::trailers)),
            Ok(None) => None,
            Err(error) => Some(Err(error.into())),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.recv.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

/// Number of bodies in the whole process that may buffer more than [`MAX_REPLAY_BYTES`] at a time. Others are sent
/// once.
static LARGE_REPLAY_PERMITS: Semaphore = Semaphore::const_new(64);

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Piece {
    Data(Bytes),
    Trailers(HeaderMap),
}

/// The client's connection failed, or its request body was malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the caller's request body: {what}")]
pub(crate) struct CallerError {
    /// Error code for the client, if it is still connected.
    pub(crate) code: ErrorCode,
    what: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Offered,
    /// The application accepts the body.
    Accepted,
    /// The request has its response, so no other attempt will read the body.
    Final,
}

#[derive(Debug)]
struct State<B> {
    body: B,
    buffered: Vec<Piece>,
    buffered_bytes: usize,
    total_bytes: u64,
    /// `buffered` holds every piece that was read so far, so the body can be replayed.
    is_complete: bool,
    /// The client has sent the whole body.
    has_ended: bool,
    failed: Option<CallerError>,
    stage: Stage,
    /// Allows the buffer to exceed [`MAX_REPLAY_BYTES`].
    permit: Option<SemaphorePermit<'static>>,
}

/// A request body that several attempts can read, one after the other. Each attempt has its own [`Cursor`].
///
/// The body is streamed, and buffered for retries up to [`MAX_REPLAY_BYTES`]. Until the remote node has reached its
/// program, all that was sent is kept, up to a higher limit: the request was not processed, so it can be retried.
#[derive(Debug)]
pub(crate) struct ReplayBody<B> {
    state: Arc<Shared<B>>,
}

#[derive(Debug)]
struct Shared<B>(Mutex<State<B>>);

impl<B: Send> BytesRead for Shared<B> {
    fn bytes_read(&self) -> u64 {
        self.0.lock().total_bytes
    }
}

impl<B> Clone for ReplayBody<B> {
    fn clone(&self) -> Self {
        Self { state: Arc::clone(&self.state) }
    }
}

/// Read position of one attempt.
#[derive(Debug, Default)]
struct Cursor {
    next: usize,
}

impl<B: Body<Data = Bytes, Error = RequestBodyError> + Unpin> ReplayBody<B> {
    pub(crate) fn new(body: B) -> Self {
        let has_ended = body.is_end_stream();
        let state = State {
            body,
            buffered: Vec::new(),
            buffered_bytes: 0,
            total_bytes: 0,
            is_complete: true,
            has_ended,
            failed: None,
            stage: Stage::Offered,
            permit: None,
        };
        Self { state: Arc::new(Shared(Mutex::new(state))) }
    }

    fn with_body<T>(&self, read: impl FnOnce(&B) -> T) -> T {
        read(&self.lock().body)
    }

    /// Whether the body can be sent again from its beginning.
    pub(crate) fn is_replayable(&self) -> bool {
        let state = self.lock();
        state.is_complete && state.failed.is_none()
    }

    /// Whether the whole body is buffered for good, so that several attempts can read it at the same time.
    pub(crate) fn is_copied(&self) -> bool {
        let state = self.lock();
        state.has_ended && state.is_complete && state.failed.is_none() && state.permit.is_none()
    }

    /// Whether the client has sent the whole body.
    pub(crate) fn has_ended(&self) -> bool {
        self.lock().has_ended
    }

    /// The application accepts the body: what exceeds the usual limit is buffered only until it has been sent.
    pub(crate) fn on_accepted(&self) {
        let mut state = self.lock();
        state.stage = state.stage.max(Stage::Accepted);
    }

    /// The request has its response and is not retried. `is_body_sent`: no attempt reads the body any more.
    pub(crate) fn on_response(&self, is_body_sent: bool) {
        let mut state = self.lock();
        state.stage = Stage::Final;
        if is_body_sent {
            state.drop_buffer();
        }
    }

    /// Counter of the body data that was read from the client.
    pub(crate) fn counter(&self) -> Arc<dyn BytesRead>
    where
        B: Send + 'static,
    {
        Arc::clone(&self.state) as Arc<dyn BytesRead>
    }

    /// The next piece for an attempt: first from the buffer, then from the client. `Ready(None)` is the end.
    fn poll_next(&self, cursor: &mut Cursor, cx: &mut Context<'_>) -> Poll<Option<Result<Piece, CallerError>>> {
        let mut state = self.lock();
        if let Some(piece) = state.buffered.get(cursor.next) {
            cursor.next += 1;
            return Poll::Ready(Some(Ok(piece.clone())));
        }

        state.drop_if_accepted();
        if let Some(error) = &state.failed {
            return Poll::Ready(Some(Err(error.clone())));
        }
        if state.has_ended {
            return Poll::Ready(None);
        }

        match std::pin::Pin::new(&mut state.body).poll_frame(cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(None) => {
                state.has_ended = true;
                Poll::Ready(None)
            }
            Poll::Ready(Some(Err(error))) => {
                let error = CallerError { code: error.code(), what: error.to_string() };
                state.failed = Some(error.clone());
                Poll::Ready(Some(Err(error)))
            }
            Poll::Ready(Some(Ok(frame))) => {
                let piece = to_piece(frame);
                state.buffer_piece(&piece, cursor);
                Poll::Ready(Some(Ok(piece)))
            }
        }
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, State<B>> {
        self.state.0.lock()
    }
}

fn to_frame(piece: Piece) -> Frame<Bytes> {
    match piece {
        Piece::Data(data) => Frame::data(data),
        Piece::Trailers(trailers) => Frame::trailers(trailers),
    }
}

fn to_piece(frame: Frame<Bytes>) -> Piece {
    match frame.into_data() {
        Ok(data) => Piece::Data(data),
        Err(frame) => Piece::Trailers(frame.into_trailers().unwrap_or_default()),
    }
}

impl<B: Body> State<B> {
    fn buffer_piece(&mut self, piece: &Piece, cursor: &mut Cursor) {
        if let Piece::Data(data) = piece {
            self.total_bytes += data.len() as u64;
            self.buffered_bytes += data.len();
        }
        if self.body.is_end_stream() {
            self.has_ended = true;
        }
        if !self.is_complete {
            return;
        }

        let is_within_limit = self.buffered_bytes <= MAX_REPLAY_BYTES && self.buffered.len() < MAX_REPLAY_PIECES;
        if !is_within_limit && !self.may_exceed_limit() {
            return self.drop_buffer();
        }

        self.buffered.push(match piece {
            Piece::Data(data) if !is_within_limit && data.len() < MAX_COPIED_PIECE => {
                Piece::Data(Bytes::copy_from_slice(data))
            }
            piece => piece.clone(),
        });
        cursor.next += 1;
    }

    fn may_exceed_limit(&mut self) -> bool {
        if self.stage != Stage::Offered
            || self.buffered_bytes > MAX_UNACCEPTED_BYTES
            || self.buffered.len() >= MAX_UNACCEPTED_PIECES
        {
            return false;
        }
        if self.permit.is_none() {
            self.permit = LARGE_REPLAY_PERMITS.try_acquire().ok();
        }
        self.permit.is_some()
    }

    /// Drops the buffer once the request has its response, and a buffer over the usual limit once the application accepts
    /// the body. Call it only when the attempt has read the whole buffer.
    fn drop_if_accepted(&mut self) {
        if self.stage == Stage::Final || (self.stage == Stage::Accepted && self.permit.is_some()) {
            self.drop_buffer();
        }
    }

    fn drop_buffer(&mut self) {
        self.is_complete = false;
        self.buffered = Vec::new();
        self.permit = None;
    }
}

/// Why a body was not sent completely.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendBodyError {
    #[error(transparent)]
    Caller(#[from] CallerError),
    #[error(transparent)]
    Hop(#[from] StreamError),
}

/// `None` is the end of the body.
type Next = Option<Result<Piece, CallerError>>;

/// The body of one attempt, read from its beginning. The default is empty.
#[derive(Default)]
pub(super) struct OutgoingBody {
    /// `None`: there is no body.
    request_body: Option<ReplayBody<RequestBody>>,
    cursor: Cursor,
    /// Result of the last [`Self::poll_ready`], until it is sent.
    ready: Option<Next>,
    sent: usize,
}

impl OutgoingBody {
    pub(super) fn new(request_body: ReplayBody<RequestBody>) -> Self {
        Self { request_body: Some(request_body), ..Self::default() }
    }

    /// The first piece, if it is available, and whether it is the whole body: it can be sent together with the head.
    pub(super) fn take_ready(&mut self) -> (Bytes, bool) {
        self.poll_ready();
        let data = match self.ready.take() {
            Some(Some(Ok(Piece::Data(data)))) => {
                self.poll_ready();
                self.sent = data.len();
                data
            }
            other => {
                self.ready = other;
                Bytes::new()
            }
        };
        (data, matches!(self.ready, Some(None)))
    }

    /// Counts sent bytes. Beyond [`HOP_STREAM_WINDOW`] the body counts as accepted, because more can be sent only once the
    /// application reads.
    fn on_sent(&mut self, bytes: usize) {
        let before = self.sent;
        self.sent += bytes;
        if before <= HOP_STREAM_WINDOW
            && self.sent > HOP_STREAM_WINDOW
            && let Some(request_body) = &self.request_body
        {
            request_body.on_accepted();
        }
    }

    fn poll_ready(&mut self) {
        self.ready = self.next().now_or_never();
    }

    /// The next piece, if it is available and small enough to be coalesced.
    fn next_small(&mut self) -> Option<Bytes> {
        if self.ready.is_none() {
            self.poll_ready();
        }
        match self.ready.take() {
            Some(Some(Ok(Piece::Data(data)))) if data.len() < COALESCE_THRESHOLD => Some(data),
            other => {
                self.ready = other;
                None
            }
        }
    }

    async fn next(&mut self) -> Next {
        let request_body = self.request_body.as_ref()?;
        poll_fn(|cx| request_body.poll_next(&mut self.cursor, cx)).await
    }
}

/// Sends the rest of a body at the pace of the remote node. If the client fails, the stream is reset, so that the
/// application does not take a truncated body for a complete one.
pub(super) async fn send_body(mut body: OutgoingBody, mut send: SendHalf) -> Result<(), SendBodyError> {
    let reader = body.request_body.as_ref().and_then(|request_body| request_body.with_body(RequestBody::reader));
    let cancelled = async {
        match &reader {
            Some(reader) => reader.body_cancelled().await,
            None => std::future::pending().await,
        }
    };
    let mut cancelled = pin!(cancelled);

    // Start with an empty piece: sending it completes the earlier write, for which the stream may have had no capacity.
    let mut piece: Next = Some(Ok(Piece::Data(Bytes::new())));
    loop {
        match piece {
            Some(Ok(Piece::Data(data))) => {
                let data = coalesce(data, || body.next_small());
                let len = data.len();
                tokio::select! {
                    biased;
                    sent = send.send_paced(data) => sent?,
                    // The client's connection has cancelled the body. Without this branch, the transfer would wait for an
                    // application that may never read, and keep that connection open.
                    () = &mut cancelled => {
                        send.reset(ErrorCode::Cancelled);
                        return Err(StreamError::Closed.into());
                    }
                }
                body.on_sent(len);
            }
            Some(Ok(Piece::Trailers(headers))) => {
                let trailers = v1::Trailers { headers: headers::to_wire(&headers), load: None };
                match send.send_trailers(&trailers).await {
                    Err(StreamError::MalformedStream(too_large)) => {
                        return Err(CallerError { code: ErrorCode::HeaderTooLarge, what: too_large.to_string() }.into());
                    }
                    sent => sent?,
                }
            }
            Some(Err(error)) => {
                send.reset(ErrorCode::Cancelled);
                return Err(error.into());
            }
            None => {
                // After trailers the stream is finished already.
                let _ = send.finish();
                return Ok(());
            }
        }

        piece = match body.ready.take() {
            Some(ready) => ready,
            None => body.next().await,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::pin::Pin;

    use super::*;

    /// A body whose pieces are all available.
    struct Pieces(VecDeque<Result<Frame<Bytes>, RequestBodyError>>);

    impl Body for Pieces {
        type Data = Bytes;
        type Error = RequestBodyError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
            Poll::Ready(self.0.pop_front())
        }
    }

    fn body(sizes: &[usize]) -> Pieces {
        Pieces(sizes.iter().map(|n| Ok(Frame::data(Bytes::from(vec![7; *n])))).collect())
    }

    fn drain(request_body: &ReplayBody<Pieces>) -> usize {
        let mut cursor = Cursor::default();
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let mut total = 0;
        while let Poll::Ready(Some(Ok(piece))) = request_body.poll_next(&mut cursor, &mut cx) {
            if let Piece::Data(data) = piece {
                total += data.len();
            }
        }
        total
    }

    #[test]
    fn body_within_limit_is_replayable() {
        let request_body = ReplayBody::new(body(&[10, 20, 30]));
        assert_eq!(drain(&request_body), 60);
        assert!(request_body.is_replayable());
        assert_eq!(drain(&request_body), 60);
        assert_eq!(request_body.counter().bytes_read(), 60);
    }

    #[test]
    fn body_over_limit_is_streamed_but_not_replayable() {
        let request_body = ReplayBody::new(body(&[MAX_REPLAY_BYTES, 1, 5]));
        request_body.on_accepted();
        assert_eq!(drain(&request_body), MAX_REPLAY_BYTES + 6);
        assert!(!request_body.is_replayable());
        assert_eq!(drain(&request_body), 0);
        let request_body = ReplayBody::new(body(&[MAX_UNACCEPTED_BYTES, 1]));
        assert_eq!(drain(&request_body), MAX_UNACCEPTED_BYTES + 1);
        assert!(!request_body.is_replayable());
    }

    #[test]
    fn unaccepted_body_is_buffered_up_to_stream_window() {
        assert_eq!(HOP_STREAM_WINDOW, starling_connection::Limits::default().stream_window as usize);
        let request_body = ReplayBody::new(body(&[1_000; 1_000]));
        assert_eq!(drain(&request_body), 1_000_000);
        assert!(request_body.is_replayable());
        // The application accepts the body after the second attempt has read a part of it: that attempt still gets the
        // rest.
        let mut second = Cursor::default();
        let mut cx = Context::from_waker(std::task::Waker::noop());
        assert!(matches!(request_body.poll_next(&mut second, &mut cx), Poll::Ready(Some(Ok(_)))));
        request_body.on_accepted();
        let mut left = 0;
        while let Poll::Ready(Some(Ok(Piece::Data(data)))) = request_body.poll_next(&mut second, &mut cx) {
            left += data.len();
        }
        assert_eq!(left, 999_000);
        assert!(!request_body.is_replayable());
    }

    #[test]
    fn response_releases_buffered_body() {
        for sizes in [&[MAX_REPLAY_BYTES, 1][..], &[40]] {
            let request_body = ReplayBody::new(body(sizes));
            drain(&request_body);
            request_body.on_response(true);
            assert!(request_body.lock().buffered.is_empty());
        }
        let request_body = ReplayBody::new(body(&[10, 20, 30]));
        let mut cursor = Cursor::default();
        let mut cx = Context::from_waker(std::task::Waker::noop());
        assert!(request_body.poll_next(&mut cursor, &mut cx).is_ready());
        request_body.on_response(false);
        while let Poll::Ready(Some(_)) = request_body.poll_next(&mut cursor, &mut cx) {
            assert!(request_body.lock().buffered.is_empty());
        }
    }

    #[test]
    fn second_attempt_replays_then_continues_reading() {
        let request_body = ReplayBody::new(body(&[10, 20, 30]));
        let mut first = Cursor::default();
        let mut cx = Context::from_waker(std::task::Waker::noop());
        assert!(matches!(request_body.poll_next(&mut first, &mut cx), Poll::Ready(Some(Ok(_)))));
        assert_eq!(drain(&request_body), 60);
    }

    #[test]
    fn failed_body_is_not_replayable() {
        let pieces = [Ok(Frame::data(Bytes::from_static(b"x"))), Err(RequestBodyError::Truncated)];
        let request_body = ReplayBody::new(Pieces(pieces.into()));
        assert_eq!(drain(&request_body), 1);
        assert!(!request_body.is_replayable());
    }
}
