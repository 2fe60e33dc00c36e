//! Responses to requests of local programs: the response, its body, and interim responses.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use starling_balancing::{Outcome, Pick};
use starling_connection::{CloseReason, OutstandingRequest, StreamError};
use starling_http::bulk_prediction::UnknownLength;
use starling_http::error_response::ErrorFormat;
use starling_http::hop_body::{BodyObserver, HopBody, HopBodyError};
use starling_http::http1::ReasonPhrase;
use starling_http::{Failure, error_response, headers};
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, HeaderList, Known, Protocol};
use starling_telemetry::RequestObserver;
use tokio::time::{Instant, Sleep};

use super::Destination;
use super::tcp::Tunnel;

/// Maximum number of queued interim responses. More are dropped, since they are optional.
const MAX_QUEUED_INTERIM: usize = 8;

pub(super) enum ProxyResponse {
    Complete(ClientResponse),
    /// After this head, the connection or stream carries another protocol.
    Tunnel(ClientHead, Box<Tunnel>),
    /// A CONNECT request for a service of this protocol is accepted. The tunnel may carry HTTP.
    Connected(Destination, Protocol),
    /// A fault resets the connection or the HTTP/2 stream.
    Reset,
}

impl ProxyResponse {
    /// The error, if this node has made the response.
    pub(super) fn error(&self) -> Option<ErrorCode> {
        let Self::Complete(ClientResponse { head, body: ResponseBody::Generated(_) }) = self else { return None };
        ErrorCode::from_name(str::from_utf8(head.headers.get(Known::StarlingError)?).ok()?)
    }

    pub(super) fn edit_headers(&mut self, change: impl FnOnce(&mut HeaderList)) {
        match self {
            Self::Complete(ClientResponse { head, .. }) | Self::Tunnel(head, _) => change(&mut head.headers),
            Self::Connected(..) | Self::Reset => {}
        }
    }

    /// The response for a client outside the mesh: an error response of the mesh has only its code.
    pub(super) fn without_details(mut self, request: &HeaderList) -> Self {
        if let Self::Complete(ClientResponse { head, body: ResponseBody::Generated(Some(body)), .. }) = &mut self {
            let mut headers = headers::to_map(head.headers.iter(), 0);
            let plain = error_response::remove_details(&mut headers);
            *body = error_response::page_for(request, head.status, &mut headers).unwrap_or(plain);
            head.headers = headers::from_map(&headers);
        }
        self
    }
}

/// The head of a response for a client of any HTTP version.
pub(super) struct ClientHead {
    pub(super) status: StatusCode,
    /// `None`: the usual one of the status.
    pub(super) reason: Option<ReasonPhrase>,
    /// Without `Content-Length`.
    pub(super) headers: HeaderList,
    pub(super) content_length: Option<u64>,
}

impl ClientHead {
    pub(super) fn new(status: StatusCode, headers: &HeaderMap) -> Self {
        let mut headers = headers::from_map(headers);
        let content_length = headers::single_number(headers.get_all(Known::ContentLength));
        headers.remove(Known::ContentLength);
        Self { status, reason: None, headers, content_length }
    }
}

pub(super) struct ClientResponse {
    pub(super) head: ClientHead,
    pub(super) body: ResponseBody,
}

impl ClientResponse {
    /// A response of the mesh itself.
    pub(super) fn generated(status: StatusCode, headers: &HeaderMap, body: Option<Bytes>) -> Self {
        Self { head: ClientHead::new(status, headers), body: ResponseBody::Generated(body) }
    }

    /// Returns the body and frees the head, because a body may last for hours.
    pub(super) fn into_body(self) -> ResponseBody {
        self.body
    }
}

impl From<Response<Bytes>> for ClientResponse {
    fn from(response: Response<Bytes>) -> Self {
        let (parts, body) = response.into_parts();
        Self::generated(parts.status, &parts.headers, Some(body))
    }
}

/// An error response of the mesh, recorded by `observer`.
#[cold]
pub(super) fn recorded_error(
    mut observer: RequestObserver,
    to: &Destination,
    failure: &Failure,
    error_format: ErrorFormat,
) -> ClientResponse {
    observer.fail(failure.code, failure);
    error_response(failure, &to.service.to_string(), error_format)
}

#[cold]
pub(super) fn error_response(failure: &Failure, service: &str, error_format: ErrorFormat) -> ClientResponse {
    error_response::to_response(failure, service, error_format).into()
}

/// The body of a response. It is moved often, and therefore small.
pub(super) enum ResponseBody {
    /// Error message of the mesh.
    Generated(Option<Bytes>),
    /// Streamed from the remote node.
    Hop(Box<HopBody<ResponseGuard>>),
    /// As `Hop`, with a deadline for the whole body that the client declared.
    Timed(Box<HopBody<ResponseGuard>>, Pin<Box<Sleep>>),
}

impl ResponseBody {
    /// Deadline for the whole body, if the client declared one.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Timed(_, sleep) => Some(sleep.deadline()),
            Self::Generated(_) | Self::Hop(_) => None,
        }
    }

    /// Whether the client is outside the mesh, and must not learn the causes of errors.
    pub(super) fn is_external(&self) -> bool {
        match self {
            Self::Generated(_) => false,
            Self::Hop(body) | Self::Timed(body, _) => body.observer().is_external,
        }
    }
}

/// Held until the response has been read: counts it as in flight at its endpoint and as outstanding on its connection,
/// and records its size for the access log.
pub(super) struct ResponseGuard {
    pub(super) pick: Pick,
    pub(super) observer: RequestObserver,
    /// Set if the response head declares no length.
    pub(super) unknown_length: Option<Box<UnknownLength>>,
    /// The client is outside the mesh.
    pub(super) is_external: bool,
    pub(super) outstanding: OutstandingRequest,
    /// Created when the body first has to wait.
    pub(super) peer_gone: Option<BoxFuture<'static, ()>>,
}

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        // The client cancelled a gRPC stream before its trailers: the endpoint did not fail.
        if self.pick.is_outcome_pending() {
            self.pick.on_outcome(Outcome::Success, std::time::Instant::now());
        }
    }
}

impl BodyObserver for ResponseGuard {
    fn on_data(&mut self, bytes: usize) {
        self.observer.on_response_data(bytes);
    }

    fn on_pending(&mut self, cx: &mut Context<'_>) -> Poll<StreamError> {
        self.observer.on_response_pending();

        let peer_gone = self.peer_gone.get_or_insert_with(|| {
            let connection = self.outstanding.connection().clone();
            Box::pin(async move { connection.peer_gone().await })
        });
        peer_gone.as_mut().poll(cx).map(|()| CloseReason::PeerGone.into())
    }

    fn on_trailers(&mut self, fields: &mut [v1::Header]) {
        if let Some(code) = headers::error_code(fields) {
            self.observer.fail(code, &"the remote node ended the response");
            if self.is_external {
                error_response::remove_details_of_trailers(fields, code);
            }
        }
        if let Some(status) = headers::grpc_status_on_wire(fields) {
            self.observer.on_grpc_status(status);
            self.pick.on_outcome(Outcome::from_grpc_status(status), std::time::Instant::now());
        }
    }

    fn on_end(&mut self) {
        self.observer.on_done();
        if let Some(unknown_length) = self.unknown_length.take() {
            unknown_length.on_end(self.observer.response_bytes(), std::time::Instant::now());
        }
    }

    fn on_failure(&mut self, error: &HopBodyError) {
        let failure = Failure::new(error.code(), error.to_string());
        self.observer.fail(failure.code, &failure);
        self.pick.on_outcome(Outcome::from_error(failure.code), std::time::Instant::now());
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = HopBodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HopBodyError>>> {
        match &mut *self {
            Self::Generated(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Hop(body) => Pin::new(body).poll_frame(cx),
            Self::Timed(body, deadline) => match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Pending if deadline.as_mut().poll(cx).is_ready() => {
                    Poll::Ready(Some(Err(body.abort(HopBodyError::Deadline))))
                }
                polled => polled,
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Generated(bytes) => bytes.as_ref().is_none_or(Bytes::is_empty),
            Self::Hop(body) | Self::Timed(body, _) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Generated(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)),
            Self::Hop(body) | Self::Timed(body, _) => body.size_hint(),
        }
    }
}

/// An interim response, such as 100 (Continue) or 103 (Early Hints) (RFC 9110, section 15.2).
#[derive(Debug)]
pub(super) struct InterimResponse {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderList,
}

/// Queue of interim responses to the requests of one connection or stream. The task that waits for the response also fills it.
#[derive(Debug, Default)]
pub(super) struct InterimResponses {
    is_enabled: bool,
    has_any: AtomicBool,
    waiting: Mutex<Vec<InterimResponse>>,
}

impl InterimResponses {
    /// With `is_enabled` false, interim responses are dropped, as for HTTP/1.0 clients and mirrors.
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    pub(super) const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Queues the interim response with this head.
    pub(super) fn send(&self, mut head: Head<v1::ResponseHead>) {
        let status = u16::try_from(head.status).ok().and_then(|status| StatusCode::from_u16(status).ok());
        let mut waiting = self.waiting.lock();
        if let Some(status) = status
            && head.invalid_header.is_none()
            && self.is_enabled
            && waiting.len() < MAX_QUEUED_INTERIM
        {
            headers::remove_framing(head.status, &mut head.headers);
            waiting.push(InterimResponse { status, headers: head.headers });
            self.has_any.store(true, Relaxed);
        }
    }

    /// Polls the future that fills the queue. Ready with `None` if there are only interim responses so far.
    pub(super) fn poll_with<F: Future>(&self, response: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        match response.poll(cx) {
            Poll::Pending if self.has_any() => Poll::Ready(None),
            polled => polled.map(Some),
        }
    }

    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Relaxed)
    }

    pub(super) fn take(&self) -> Vec<InterimResponse> {
        self.has_any.store(false, Relaxed);
        std::mem::take(&mut *self.waiting.lock())
    }
}
