//! HTTP/2 server for local programs, which use it without TLS by prior knowledge, and for ingress clients (RFC 9113).
//! It uses `h2`, the layer below hyper, since hyper forwards neither interim responses nor the reason of a reset
//! (decision 15).

mod turns;

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::relay::{SendDataError, send_data_within};
use bytes::Bytes;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body::Body;
use starling_config::Limits;
use starling_connection::Activity;
use starling_connection::drain::DrainHold;
use starling_http::error_response::{self, ErrorFormat};
use starling_http::hop_body::HopBodyError;
use starling_http::http2::{FrameFilter, InvalidFields, Peer, is_flood};
use starling_http::http2_tunnel::Http2Tunnel;
use starling_http::{Failure, RequestHead, Rewind, Stream, Upgrade, WriteProgress, headers};
use starling_proto::{ErrorCode, HeaderList, Known, Rejected};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use self::turns::{TURNS, Turn, Turns};
use crate::outbound::detect::Undetected;
use crate::outbound::request_body::{Http2Body, RequestBody};
use crate::outbound::response::{ClientHead, ClientResponse, InterimResponses, ProxyResponse, ResponseBody};
use crate::outbound::{Caller, Context, ListenerRoute, Stage, dispatch, response};

/// The announced header list size is this many times `limits.header_bytes`, because HTTP/2 adds 32 bytes for each field.
const HEADER_LIST_LIMIT_FACTOR: usize = 4;
/// Maximum data of one request that a client may send before it is read, in bytes.
const STREAM_WINDOW: u32 = 256 * 1024;
/// Default of `limits.streams` at an ingress. RFC 9113 recommends at least 100.
const EXTERNAL_STREAMS: u32 = 256;
/// Default of `limits.streams` for local programs. A gRPC client has one connection for all its long polls and watches,
/// and most servers allow any number.
const LOCAL_STREAMS: u32 = 4096;
/// Maximum window of a connection, in bytes (RFC 9113, section 6.9.1).
const MAX_CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Memory that `h2` may use for small DATA frames, in bytes. With its default, some thousand frames that a slow service
/// has not read would end the connection.
const DATA_FRAME_BUDGET: usize = 16 << 20;
/// Maximum response data that waits for a slow client, in bytes.
const MAX_SEND_BUFFER: usize = 64 * 1024;
/// Maximum number of streams that a client has reset before they were accepted. More end its connection
/// (CVE-2023-44487).
const MAX_PENDING_RESETS: usize = 32;

/// Interval of the checks when the node stops. A connection is closed after two intervals without anything to send.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Number of premature stream resets that every connection may have.
const MAX_PREMATURE_RESETS: usize = 500;
/// Beyond that, one in this many streams may be reset prematurely.
const STREAMS_PER_RESET: usize = 2;
/// Resets of older streams are not premature: they have another reason, such as a deadline.
const MAX_PREMATURE_LIFETIME: Duration = Duration::from_secs(1);

/// State of one connection, shared by its streams.
struct Shared {
    context: Arc<Context>,
    caller: Caller,
    route: ListenerRoute,
    /// Number of open streams.
    streams: AtomicUsize,
    resets: ResetCounter,
    writes: Arc<WriteProgress>,
    turns: Turns,
}

/// Serves one connection. `buffered`: bytes that were read from it before.
pub(super) fn serve_stream(
    context: Arc<Context>,
    stream: Stream,
    buffered: Bytes,
    route: ListenerRoute,
    caller: Caller,
) -> Stage {
    let caller = Caller { can_pause: false, ..caller };
    match stream {
        Stream::Plain(stream) => Stage::new(handshake(context, Rewind::new(buffered, stream), route, caller)),
        Stream::Layered(stream) => {
            Stage::new(handshake(context, Rewind::new(buffered, stream.into_inner()), route, caller))
        }
    }
}

async fn handshake<S>(context: Arc<Context>, stream: Rewind<S>, route: ListenerRoute, caller: Caller) -> Stage
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let settings = context.state.settings.load_full();
    let limits = &settings.limits;
    caller.activity.silent();
    let writes = stream.write_progress();
    let stream = FrameFilter::new(stream, Peer::Client, HEADER_LIST_LIMIT_FACTOR * limits.header_bytes);
    let handshake = builder(limits, &route).handshake::<_, Bytes>(stream);
    match tokio::time::timeout(limits.header_timeout, handshake).await {
        Ok(Ok(mut connection)) => {
            let shared = Arc::new(Shared {
                context,
                caller,
                route,
                streams: AtomicUsize::new(0),
                resets: ResetCounter::default(),
                writes,
                turns: Turns::new(),
            });
            return Stage::last(async move { accept(&mut connection, &shared, &settings.limits).await });
        }
        Ok(Err(error)) => count(&context, &error),
        Err(_) => context.state.telemetry.on_rejected(Rejected::SlowHead),
    }
    Stage::END
}

fn builder(limits: &Limits, route: &ListenerRoute) -> Builder {
    let default_streams = if matches!(route, ListenerRoute::Ingress(_)) { EXTERNAL_STREAMS } else { LOCAL_STREAMS };
    // Uploads that applications do not read must not block others. Long polls and watches upload nothing, so the default for local
    // programs needs no larger window.
    let uploads = limits.streams.unwrap_or(EXTERNAL_STREAMS);

    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(STREAM_WINDOW.saturating_mul(uploads).min(MAX_CONNECTION_WINDOW))
        .max_concurrent_streams(limits.streams.unwrap_or(default_streams))
        .max_header_list_size(u32::try_from(HEADER_LIST_LIMIT_FACTOR * limits.header_bytes).unwrap_or(u32::MAX))
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .max_send_buffer_size(MAX_SEND_BUFFER)
        .data_frame_budget(DATA_FRAME_BUDGET)
        .enable_connect_protocol();
    builder
}

/// Serves a connection until it ends or, when the node stops, until its current requests have their responses.
async fn accept<S>(connection: &mut Connection<S, Bytes>, shared: &Arc<Shared>, limits: &Limits)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let drain = shared.context.state.drain_for(shared.route.is_ingress());
    let mut closing = drain.clone();
    let mut closing = pin!(closing.closing_or_retired());
    let mut removed = pin!(shared.route.removed());

    let mut is_draining = false;
    let mut idle = Duration::ZERO;
    let mut written = 0;
    let mut is_flushing = false;
    let mut opened = 0;
    let period = limits.header_timeout;
    let mut check_interval = tokio::time::interval_at(Instant::now() + period, period);
    let mut closing_hold = None;

    loop {
        tokio::select! {
            biased;
            accepted = connection.accept() => match accepted {
                Some(Ok((request, respond))) => {
                    idle = Duration::ZERO;
                    opened += 1;
                    match shared.resets.action(opened) {
                        ResetAction::Close => {
                            connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                            continue;
                        }
                        ResetAction::Drain if !is_draining => {
                            is_draining = true;
                            shared.context.state.telemetry.on_rejected(Rejected::RapidReset);
                            connection.graceful_shutdown();
                        }
                        ResetAction::Drain | ResetAction::Keep => {}
                    }

                    let needs_turn = shared.streams.fetch_add(1, Relaxed) >= TURNS && limits.streams.is_none();
                    shared.caller.activity.busy();
                    let shared = Arc::clone(shared);
                    let drain_hold = drain.hold();
                    // Boxed, because the runtime copies a spawned future about ten times.
                    tokio::spawn(crate::pin_in_place(|| async move {
                        let started = Instant::now();
                        match serve_request(&shared, request, respond, needs_turn, &drain_hold).await {
                            Ok(()) => {}
                            Err(StreamReset::BeforeResponse) => shared.resets.on_reset(started.elapsed()),
                            Err(StreamReset::DuringResponse) => {
                                tracing::debug!("a local client reset a stream during its response");
                            }
                        }
                        shared.streams.fetch_sub(1, Relaxed);
                    }));
                }
                Some(Err(error)) => return count(&shared.context, &error),
                None => return,
            },
            () = &mut removed, if !is_draining => {
                is_draining = true;
                connection.graceful_shutdown();
            }
            () = &mut closing, if !is_draining => {
                is_draining = true;
                connection.graceful_shutdown();
                // The ends of the last responses may still wait for the client.
                let hold = drain.hold_connection();
                closing_hold = Some((hold.streaming(), hold));
                check_interval = tokio::time::interval_at(Instant::now() + DRAIN_CHECK_INTERVAL, DRAIN_CHECK_INTERVAL);
            }
            _ = check_interval.tick() => {
                // Only a stopping node waits for a client that does not read, until the end of the drain. In other cases,
                // such a client could keep unread data here forever.
                let awaits_reader = closing_hold.is_some() && (connection.has_streams() || shared.writes.is_blocked());
                let previously_written = std::mem::replace(&mut written, shared.writes.written());
                let is_done = is_draining && shared.streams.load(Relaxed) == 0 && !awaits_reader;
                let was_flushing = std::mem::replace(&mut is_flushing, is_done);
                if was_flushing && is_flushing && written == previously_written {
                    // The client received GOAWAY and did not disconnect.
                    return;
                }

                idle = if shared.streams.load(Relaxed) == 0 { idle + period } else { Duration::ZERO };
                // Only now does the connection count as silent. Right after its last stream, the end of the response may
                // still wait for the client.
                if !idle.is_zero() {
                    shared.caller.activity.silent();
                }
                if !is_draining && idle > limits.idle_timeout {
                    is_draining = true;
                    connection.graceful_shutdown();
                }
            }
        }
    }
}

/// Counts protocol errors. A client that only disconnects made none.
fn count(context: &Context, error: &h2::Error) {
    if is_flood(error) {
        return context.state.telemetry.on_rejected(Rejected::Http2Flood);
    }
    if error.is_io() || error.is_remote() {
        return;
    }
    let why = match error.reason() {
        // `h2` does not tell which limit was exceeded.
        Some(Reason::ENHANCE_YOUR_CALM) => Rejected::Http2Flood,
        Some(Reason::NO_ERROR) | None => return,
        Some(_) => Rejected::Http2,
    };
    context.state.telemetry.on_rejected(why);
    tracing::debug!(%error, "a local client broke the rules of HTTP/2");
}

/// The client reset the stream, or disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamReset {
    BeforeResponse,
    DuringResponse,
}

impl From<h2::Error> for StreamReset {
    fn from(_: h2::Error) -> Self {
        Self::DuringResponse
    }
}

/// Serves one stream.
///
/// # Errors
/// If the client reset it before the whole response was sent.
async fn serve_request(
    shared: &Shared,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    needs_turn: bool,
    drain_hold: &DrainHold,
) -> Result<(), StreamReset> {
    let Shared { context, caller, turns, writes, .. } = shared;
    let mut turn = Turn::default();
    if needs_turn {
        turn = tokio::select! {
            biased;
            turn = Box::pin(turns.take(|| writes.is_blocked())) => turn,
            _ = poll_fn(|cx| respond.poll_reset(cx)) => return Err(StreamReset::BeforeResponse),
        };
    }

    let (mut parts, recv) = request.into_parts();
    let checked = check_head(context, &mut parts);
    let protocol = parts.extensions.remove::<h2::ext::Protocol>();
    let mut head = RequestHead { version: Version::HTTP_2, ..parts.into() };

    let error_format = ErrorFormat::from_headers(&head.headers);
    let is_head = head.method == Method::HEAD;
    if let Err(failure) = checked {
        let response = response::error_response(&failure, "", error_format);
        return send(context, adapt(response, is_head), error_format, respond, turn, drain_hold).await;
    }

    let is_upgrade = protocol.is_some();
    let (body, recv) = if is_upgrade || head.method == Method::CONNECT {
        (RequestBody::None, Some(recv))
    } else if recv.is_end_stream() {
        (RequestBody::None, None)
    } else {
        (RequestBody::Http2(Http2Body::new(recv)), None)
    };
    let request_headers = protocol.map_or_default(|protocol| to_http1_upgrade(&mut head, protocol.as_str()));
    let interim_responses = InterimResponses::new(true);
    let response = wait_for_response(shared, head, body, &interim_responses, &mut respond, &mut turn).await?;
    if !matches!(response, ProxyResponse::Complete(_)) {
        // A tunnel may stay open for days.
        turn = Turn::default();
    }

    match (response, recv) {
        (ProxyResponse::Complete(response), _) => {
            send(context, adapt(response, is_head), error_format, respond, turn, drain_hold).await
        }
        (ProxyResponse::Tunnel(head, tunnel), Some(recv)) => {
            let head = match tunnel_head(head, &request_headers, is_upgrade) {
                Ok(head) => head,
                Err(failure) => {
                    let response = response::error_response(&failure, "", error_format);
                    return send(context, response, error_format, respond, turn, drain_hold).await;
                }
            };
            if let Ok(stream) = respond.send_response(head, false) {
                let reset_reason = if is_upgrade { Reason::CANCEL } else { Reason::CONNECT_ERROR };
                // The tunnel has its own drain hold.
                let _released = drain_hold.release();
                Box::pin(tunnel.relay_http2(recv, stream, reset_reason)).await;
            }
            Ok(())
        }
        (ProxyResponse::Connected(to, protocol), Some(recv)) => {
            let send = respond.send_response(Response::new(()), false)?;
            let _released = drain_hold.release();

            // Each tunnel is a connection of its own, whose silence says nothing about the other streams.
            let caller = Caller { activity: Activity::default(), authenticated: Arc::default(), ..caller.clone() };
            let tunnel = Undetected::local(Arc::clone(context), caller, to, protocol);
            tunnel.serve(Http2Tunnel::new(recv, send).into(), Bytes::new()).run().await;
            Ok(())
        }
        (ProxyResponse::Reset, _) => {
            respond.send_reset(Reason::INTERNAL_ERROR);
            Ok(())
        }
        // Only CONNECT requests get a tunnel.
        (ProxyResponse::Tunnel(..) | ProxyResponse::Connected(..), None) => Ok(()),
    }
}

/// Joins the cookies of a request. Refuses and counts a request whose head is malformed or too large.
fn check_head(context: &Context, parts: &mut Parts) -> Result<(), Failure> {
    let limits = &context.state.settings.load().limits;
    match InvalidFields::check(&parts.headers) {
        Ok(()) if headers::join_cookies(&mut parts.headers).is_ok() && !is_too_large(parts, limits) => Ok(()),
        Ok(()) | Err(InvalidFields::TooLarge) => {
            context.state.telemetry.on_rejected(Rejected::HeadTooLarge);
            Err(Failure::new(ErrorCode::HeaderTooLarge, Rejected::HeadTooLarge.detail()))
        }
        Err(malformed) => {
            context.state.telemetry.on_rejected(Rejected::BadHead);
            Err(Failure::new(ErrorCode::BadRequest, malformed.to_string()))
        }
    }
}

/// Removes what would make a response malformed in HTTP/2. Strict clients end their connection after such a response.
fn adapt(mut response: ClientResponse, is_head: bool) -> ClientResponse {
    let head = &mut response.head;
    match head.status {
        StatusCode::NO_CONTENT => head.content_length = None,
        StatusCode::UPGRADE_REQUIRED => head.headers.remove(Known::Upgrade),
        _ => {}
    }

    if is_head && let ResponseBody::Generated(body) = &mut response.body {
        *body = None;
    }
    response
}

/// Applies the same limits as over HTTP/1.1.
fn is_too_large(parts: &Parts, limits: &Limits) -> bool {
    let fields = parts.headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
    let target = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let authority = parts.uri.authority().map_or(0, |authority| authority.as_str().len());
    let protocol = parts.extensions.get::<h2::ext::Protocol>().map_or(0, |protocol| protocol.as_str().len());
    let pseudo_headers = parts.method.as_str().len() + authority + target + protocol;

    parts.headers.len() > limits.header_fields || pseudo_headers + headers::encoded_len(fields) > limits.header_bytes
}

/// Converts an extended CONNECT (RFC 8441, section 4) to an HTTP/1.1 upgrade. Returns the request headers that the
/// response must match.
fn to_http1_upgrade(head: &mut RequestHead, protocol: &str) -> HeaderList {
    let protocol = Bytes::from(protocol.to_ascii_lowercase());
    head.method = Method::GET;
    if protocol == headers::WEBSOCKET {
        headers::add_websocket_key(&mut head.headers);
    }
    head.upgrade = Some(Box::new(Upgrade { protocol, body: Bytes::new() }));
    head.headers.clone()
}

/// Converts the head of a response that opens a tunnel to HTTP/2.
fn tunnel_head(head: ClientHead, request_headers: &HeaderList, is_upgrade: bool) -> Result<Response<()>, Failure> {
    let mut headers = head.headers;
    let is_websocket = request_headers.contains(headers::WEBSOCKET_KEY);
    if is_upgrade && is_websocket && !headers::is_websocket_accepted(request_headers, &mut headers) {
        let what = "the application's Sec-WebSocket-Accept does not fit the key (RFC 6455, section 4.1)";
        return Err(Failure::new(ErrorCode::UpstreamProtocol, what));
    }
    Ok(new_head(StatusCode::OK, &headers, head.content_length))
}

/// Waits for the response, and forwards interim responses.
async fn wait_for_response(
    Shared { context, caller, route, .. }: &Shared,
    mut head: RequestHead,
    body: RequestBody,
    interim_responses: &InterimResponses,
    respond: &mut SendResponse<Bytes>,
    turn: &mut Turn<'_>,
) -> Result<ProxyResponse, StreamReset> {
    let mut pending_response =
        crate::pin_in_place(|| dispatch::dispatch(context, caller, route, &mut head, body, interim_responses));
    loop {
        let response = tokio::select! {
            biased;
            response = poll_fn(|cx| interim_responses.poll_with(pending_response.as_mut(), cx)) => response,
            _ = poll_fn(|cx| respond.poll_reset(cx)) => return Err(StreamReset::BeforeResponse),
            never = turn.wait_for_service() => never,
        };
        if interim_responses.has_any() {
            for interim in interim_responses.take() {
                // Interim responses are optional, so errors are ignored.
                let _ = respond.send_informational(new_head(interim.status, &interim.headers, None));
            }
        }
        if let Some(response) = response {
            return Ok(response);
        }
    }
}

fn new_head(status: StatusCode, headers: &HeaderList, content_length: Option<u64>) -> Response<()> {
    let mut headers = headers::to_map(headers.iter(), 1);
    if let Some(length) = content_length {
        headers.insert(CONTENT_LENGTH, length.into());
    }

    let mut head = Response::new(());
    *head.version_mut() = Version::HTTP_2;
    *head.status_mut() = status;
    *head.headers_mut() = headers;
    head
}

async fn send(
    context: &Context,
    ClientResponse { head, mut body }: ClientResponse,
    error_format: ErrorFormat,
    mut respond: SendResponse<Bytes>,
    mut turn: Turn<'_>,
    drain_hold: &DrainHold,
) -> Result<(), StreamReset> {
    let mut body = Pin::new(&mut body);
    let _streaming = body.size_hint().exact().is_none().then(|| drain_hold.streaming());
    let deadline = body.deadline();
    let is_external = body.is_external();
    let is_empty = body.is_end_stream();

    let sent = respond.send_response(new_head(head.status, &head.headers, head.content_length), is_empty);
    drop(head);
    let mut stream = sent.map_err(|_| StreamReset::BeforeResponse)?;
    if is_empty {
        return Ok(());
    }

    loop {
        let frame = tokio::select! {
            biased;
            frame = poll_fn(|cx| body.as_mut().poll_frame(cx)) => frame,
            _ = poll_fn(|cx| stream.poll_reset(cx)) => return Err(StreamReset::DuringResponse),
            never = turn.wait_for_service() => never,
        };
        match frame.transpose() {
            Ok(None) => return Ok(stream.send_data(Bytes::new(), true)?),
            Ok(Some(frame)) => match frame.into_data() {
                Ok(data) => {
                    let is_last = body.is_end_stream();
                    let sending = send_data_within(&mut stream, data, is_last, Some(context.send_timeout()));
                    let Some(sent) = with_deadline(deadline, sending).await else {
                        return abort(&mut stream, &HopBodyError::Deadline, error_format, is_external);
                    };
                    match sent {
                        Ok(()) => {}
                        Err(SendDataError::Closed(error)) => return Err(error.into()),
                        Err(SendDataError::Timeout) => {
                            context.state.telemetry.on_rejected(Rejected::SlowReader);
                            stream.send_reset(Reason::CANCEL);
                            return Ok(());
                        }
                    }
                    if is_last {
                        return Ok(());
                    }
                }
                Err(frame) => return Ok(stream.send_trailers(frame.into_trailers().unwrap_or_default())?),
            },
            Err(error) => return abort(&mut stream, &error, error_format, is_external),
        }
    }
}

/// The result of `future`; `None` if it is not complete by `deadline`.
async fn with_deadline<T>(deadline: Option<Instant>, future: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, future).await.ok(),
        None => Some(future.await),
    }
}

/// Ends an incomplete response with an error, so that the client does not take it for complete.
fn abort(
    stream: &mut SendStream<Bytes>,
    error: &HopBodyError,
    error_format: ErrorFormat,
    is_external: bool,
) -> Result<(), StreamReset> {
    if error_format == ErrorFormat::Grpc {
        let mut trailers = HeaderMap::new();
        error_response::insert_grpc_headers(&Failure::new(error.code(), error.to_string()), &mut trailers);
        if is_external {
            error_response::remove_details(&mut trailers);
        }
        return Ok(stream.send_trailers(trailers)?);
    }
    stream.send_reset(match error.code() {
        ErrorCode::Cancelled | ErrorCode::Deadline => Reason::CANCEL,
        _ => Reason::INTERNAL_ERROR,
    });
    Ok(())
}

/// Counts the streams of one connection that the client opens and resets at once, which wastes the work on them
/// (CVE-2023-44487). The limits are Envoy's.
#[derive(Debug, Default)]
struct ResetCounter(AtomicUsize);

/// The action to take on the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResetAction {
    Keep,
    /// Accept no new streams, and complete the open ones.
    Drain,
    /// The client continues although it received GOAWAY.
    Close,
}

impl ResetCounter {
    /// The client reset a stream that had no response yet. `age`: time since the stream was opened.
    fn on_reset(&self, age: Duration) {
        if age < MAX_PREMATURE_LIFETIME {
            self.0.fetch_add(1, Relaxed);
        }
    }

    /// The action for the premature resets so far. `streams` is the number of streams that were opened on the connection.
    fn action(&self, streams: usize) -> ResetAction {
        let resets = self.0.load(Relaxed);
        if resets <= MAX_PREMATURE_RESETS || resets <= streams / STREAMS_PER_RESET {
            ResetAction::Keep
        } else if resets <= 2 * MAX_PREMATURE_RESETS {
            ResetAction::Drain
        } else {
            ResetAction::Close
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action(resets: usize, age: Duration, streams: usize) -> ResetAction {
        let counted = ResetCounter::default();
        (0..resets).for_each(|_| counted.on_reset(age));
        counted.action(streams)
    }

    #[test]
    fn resets_after_a_deadline_do_not_count() {
        assert_eq!(action(100_000, Duration::from_millis(1_200), 100_000), ResetAction::Keep);
    }

    #[test]
    fn client_that_resets_most_streams_is_drained_then_closed() {
        let at_once = Duration::from_millis(1);
        assert_eq!(action(500, at_once, 500), ResetAction::Keep);
        assert_eq!(action(501, at_once, 501), ResetAction::Drain);
        assert_eq!(action(501, at_once, 1_100), ResetAction::Keep);
        assert_eq!(action(1_001, at_once, 1_001), ResetAction::Close);
    }
}
