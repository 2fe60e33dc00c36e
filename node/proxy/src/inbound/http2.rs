//! Requests to local applications that speak HTTP/2, including gRPC.

mod body_writer;

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use h2::client::ResponseFuture;
use h2::{Reason, RecvStream};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use starling_balancing::{ConcurrencyPermit, Outcome};
use starling_connection::{RecvHalf, SendHalf, StreamError};
use starling_http::Failure;
use starling_http::error_response::{self, ErrorFormat};
use starling_http::headers::{self, TimeLeft};
use starling_http::hop_body::{COALESCE_THRESHOLD, coalesce};
use starling_http::http1::{is_protocol, is_target, is_token, is_value, path_and_query};
use starling_http::http2::{InvalidFields, is_flood};
use starling_proto::hop_header::ResponseHeaderFields as HopHead;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, Known};
use starling_telemetry::{BodyKind, RequestObserver};

use self::body_writer::{BodyWriter, Upload, has_refused_trailers};
use crate::inbound::http2_sharing::{MAX_SHARED_FIELD_BYTES, Sharing};
use crate::inbound::local_endpoint::InFlight;
use crate::inbound::request::{
    ExchangeFailure, ExchangeResult, InboundRequest, before_response, caller_has_left, cancelled,
    max_interim_responses, send_failure, too_many_interim_responses,
};
use crate::inbound::request_body::{BodyReadNotice, HTTP2_READ_THRESHOLD, receive_body};

/// Time after which the client is told to send the body of a request with `Expect: 100-continue`, if the application
/// has sent nothing. Few HTTP/2 applications support `Expect`, and no client may wait indefinitely (RFC 9110, section
/// 10.1.1). curl uses the same time.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

const FORWARDED_HOST: HeaderName = HeaderName::from_static(Known::ForwardedHost.as_str());
const FORWARDED_PROTO: HeaderName = HeaderName::from_static(Known::ForwardedProto.as_str());
const STARLING_SOURCE: HeaderName = HeaderName::from_static(headers::STARLING_SOURCE);
const TRACEPARENT: HeaderName = HeaderName::from_static(Known::Traceparent.as_str());

/// Sends the request to the application, and forwards its response.
pub(super) async fn exchange(
    inbound: &InboundRequest,
    (limit_permit, in_flight): (ConcurrencyPermit, &InFlight),
    send: &mut SendHalf,
    recv: RecvHalf,
    observer: &mut RequestObserver,
) -> Result<ExchangeResult, ExchangeFailure> {
    let head = &inbound.head;
    let allows_switch = !head.upgrade.is_empty() && head.no_body;
    let request = request(inbound, allows_switch, observer).map_err(ExchangeFailure::BeforeResponse)?;

    let application = inbound.application();
    let sharing = Sharing::of(&request);
    let leasing = inbound.context.http2_pool.lease(application, &inbound.context.resolver, sharing);
    let mut lease = match inbound.connected(send, pin!(leasing)).await {
        Ok(lease) => lease,
        Err(failure) => return Err(before_response(limit_permit, failure)),
    };

    let failure_before_send = |error: h2::Error| ExchangeFailure::BeforeResponse(failure_before_send(inbound, &error));
    let mut sender = lease.sender.clone().ready().await.map_err(failure_before_send)?;
    if allows_switch && !sender.is_extended_connect_protocol_enabled() {
        let detail = format!("{application} speaks HTTP/2, but supports no other protocol on its streams (RFC 8441)");
        return Err(ExchangeFailure::BeforeResponse(Failure::new(ErrorCode::UpstreamProtocol, detail)));
    }

    let (response, stream) =
        sender.send_request(request, head.no_body && !allows_switch).map_err(failure_before_send)?;
    let notice = BodyReadNotice::new(head, HTTP2_READ_THRESHOLD);
    let (mut send_body, tunnel) = if head.no_body {
        (BodyWriter::default(), Some((stream, recv)))
    } else {
        let (body, _) = receive_body(head, recv, notice.clone(), observer);
        let upload =
            Upload { body, stream, stalled: lease.stalled.clone(), sharing, offers_upgrade: !head.upgrade.is_empty() };
        (BodyWriter::begin(upload), None)
    };

    let response = match await_response(inbound, response, notice, send, &mut send_body).await {
        Ok(response) => response,
        Err(failure) => return Err(before_response(limit_permit, failure)),
    };
    lease.on_response();

    let length = response.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let body_kind = BodyKind::new(length, || Some(response.headers().get(header::CONTENT_TYPE)?.as_bytes()));
    let now = Instant::now();
    observer.on_response(response.status(), body_kind, now);

    // A gRPC response without a body has its status in the headers.
    let grpc_status = grpc_status(response.headers());
    inbound.on_response(limit_permit, in_flight, Outcome::from_response(response.status().as_u16(), grpc_status), now);
    if let Some(status) = grpc_status {
        observer.on_grpc_status(status);
    }

    let (mut parts, incoming) = response.into_parts();
    if allows_switch
        && parts.status == StatusCode::OK
        && let Some((outgoing, recv)) = tunnel
    {
        let head = switched_head(inbound, &mut parts.headers);
        let sent = send.send_head(&head).await;
        sent.map_err(|error| ExchangeFailure::DuringResponse(cancelled(error)))?;
        return Ok(ExchangeResult::SwitchedHttp2(Box::new((incoming, outgoing, recv, lease))));
    }

    forward_response(inbound, &parts, incoming, send, observer, &mut send_body)
        .await
        .map_err(ExchangeFailure::DuringResponse)?;

    let timeout = inbound.context.state.settings.load().limits.body_timeout;
    send_body.finish(timeout, || observer.request_bytes()).await;
    Ok(ExchangeResult::Complete)
}

/// Whether an upgrade must use HTTP/1.1, because the application lacks extended CONNECT (RFC 8441). Most HTTP/2 servers speak both.
pub(super) async fn cannot_upgrade(inbound: &InboundRequest, send: &SendHalf) -> bool {
    let InboundRequest { context, head, .. } = inbound;
    if !head.no_body {
        return false;
    }

    let leasing = context.http2_pool.lease(inbound.application(), &context.resolver, Sharing::Shared);
    let result = inbound.unless_cancelled(send, pin!(leasing)).await;
    matches!(result, Ok(Ok(lease)) if !lease.sender.is_extended_connect_protocol_enabled())
}

/// Turns the failure of an upgrade that fell back to HTTP/1.1 into `BadRequest`. An application that speaks only HTTP/2 is
/// not failing, so the upgrade must not count against its circuit breaker.
pub(super) fn refused_upgrade(failure: ExchangeFailure) -> ExchangeFailure {
    match failure {
        ExchangeFailure::BeforeResponse(Failure {
            code: ErrorCode::UpstreamProtocol | ErrorCode::UpstreamReset,
            detail,
            ..
        }) => {
            let detail = format!("the application accepts no upgrade over HTTP/2 (RFC 8441) or HTTP/1.1: {detail}");
            ExchangeFailure::BeforeResponse(Failure::new(ErrorCode::BadRequest, detail))
        }
        failure => failure,
    }
}

/// Waits for the head of the response. It needs no timeout of its own: the client's node enforces the deadline.
/// Forwards interim responses if the client accepts them.
async fn await_response(
    inbound: &InboundRequest,
    mut response: ResponseFuture,
    mut notice: Option<BodyReadNotice>,
    send: &mut SendHalf,
    send_body: &mut BodyWriter,
) -> Result<Response<RecvStream>, Failure> {
    let expects = inbound.head.headers.contains(Known::Expect);
    let mut continue_timeout = pin!(tokio::time::sleep(CONTINUE_TIMEOUT));
    let mut awaits_continue = expects && inbound.head.takes_interim;
    let mut interim_responses = 0;
    loop {
        let interim = send_body.while_sending(async {
            tokio::select! {
                biased;
                interim = poll_fn(|cx| poll_head(&mut response, cx)) => Ok(interim),
                () = continue_timeout.as_mut(), if awaits_continue => Ok(HeadEvent::ContinueTimeout),
                () = BodyReadNotice::wait(notice.as_ref()), if notice.is_some() => Ok(HeadEvent::BodyRead),
                _ = send.stopped() => Err(caller_has_left()),
            }
        });
        match interim.await? {
            HeadEvent::ContinueTimeout => {
                awaits_continue = false;
                let head = v1::ResponseHead { status: 100, no_body: true, ..Default::default() };
                send.send_head(&head).await?;
            }
            HeadEvent::BodyRead => {
                notice = None;
                send.send_head(&BodyReadNotice::message()).await?;
            }
            HeadEvent::Interim(interim) => {
                interim_responses += 1;
                awaits_continue &= interim.status() != StatusCode::CONTINUE;
                if interim_responses > max_interim_responses(inbound.started.elapsed()) {
                    return Err(too_many_interim_responses(inbound));
                }
                if inbound.head.takes_interim {
                    let head = v1::ResponseHead {
                        status: interim.status().as_u16().into(),
                        headers: headers::to_wire(interim.headers()),
                        no_body: true,
                        ..Default::default()
                    };
                    send_body.while_sending(send.send_head(&head)).await?;
                }
            }
            HeadEvent::Response(response) => {
                let response = response.map_err(|error| failure_before_response(inbound, &error))?;
                check_fields(inbound, response.headers())?;
                return Ok(response);
            }
        }
    }
}

enum HeadEvent {
    /// The application has sent nothing for [`CONTINUE_TIMEOUT`].
    ContinueTimeout,
    /// The application reads the body.
    BodyRead,
    Interim(Response<()>),
    Response(Result<Response<RecvStream>, h2::Error>),
}

fn poll_head(response: &mut ResponseFuture, cx: &mut std::task::Context<'_>) -> Poll<HeadEvent> {
    if let Poll::Ready(Some(Ok(interim))) = response.poll_informational(cx) {
        return Poll::Ready(HeadEvent::Interim(interim));
    }
    Pin::new(response).poll(cx).map(HeadEvent::Response)
}

async fn forward_response(
    inbound: &InboundRequest,
    parts: &http::response::Parts,
    mut body: RecvStream,
    send: &mut SendHalf,
    observer: &mut RequestObserver,
    send_body: &mut BodyWriter,
) -> Result<(), Failure> {
    let to_failure = |error: h2::Error| stream_failure(inbound, &error);
    let no_body = body.is_end_stream();
    // Data that arrived with the head is sent in the same packet.
    let mut next_data = if no_body { None } else { next(&mut body).now_or_never() };
    let data = match next_data.take() {
        Some(Some(Ok(data))) => data,
        other => {
            next_data = other;
            Bytes::new()
        }
    };
    let len = data.len();
    let ended = next_data.is_none() && body.is_end_stream();
    observer.on_response_data(len);

    let content_length =
        headers::single_number(parts.headers.get_all(header::CONTENT_LENGTH).iter().map(HeaderValue::as_bytes));
    let _streaming = content_length.is_none().then(|| inbound.drain_hold.streaming());
    // HTTP/2 has no hop-by-hop headers.
    let lines = || {
        let fields = parts.headers.iter().filter(|(name, _)| **name != header::CONTENT_LENGTH);
        fields.map(|(name, value)| (name.as_ref(), value.as_bytes()))
    };
    let head = HopHead {
        status: parts.status.as_u16(),
        reason: Bytes::new(),
        headers: lines().chain(inbound.rate_limit_headers.beside(lines)),
        no_body,
        content_length,
        load: inbound.load(),
        tunnel: 0,
    };
    send_body.while_sending(send.send_head_and(head, data, ended)).await.map_err(cancelled)?;

    // The data was forwarded: the application may send as much again.
    let _ = body.flow_control().release_capacity(len);
    if ended {
        observer.on_done();
        return Ok(());
    }

    let mut disconnected = pin!(send.stopped());
    loop {
        let data = if let Some(data) = next_data.take() {
            data
        } else {
            let data = send_body.while_sending(async {
                tokio::select! {
                    biased;
                    data = next(&mut body) => Ok(data),
                    result = &mut disconnected => Err(cancelled(result.err().unwrap_or(StreamError::Closed))),
                }
            });
            data.await?
        };

        let Some(data) = data.transpose().map_err(to_failure)? else {
            let trailers = send_body.while_sending(body.trailers()).await;
            let trailers = trailers.or_else(|error| if is_no_error_reset(&error) { Ok(None) } else { Err(error) });
            let trailers = trailers.map_err(to_failure)?;
            match trailers {
                Some(mut trailers) => {
                    check_fields(inbound, &trailers)?;
                    headers::remove_forbidden_trailers(&mut trailers);
                    if let Some(status) = grpc_status(&trailers) {
                        observer.on_grpc_status(status);
                    }
                    let trailers = v1::Trailers { headers: headers::to_wire(&trailers), load: None };
                    send_body.while_sending(send.send_trailers(&trailers)).await.map_err(send_failure)?;
                }
                None => send.finish().map_err(cancelled)?,
            }
            break;
        };

        let data = coalesce(data, || next_small_piece(&mut body, &mut next_data));
        observer.on_response_data(data.len());
        let len = data.len();
        send_body.while_sending(send.send_paced(data)).await.map_err(cancelled)?;
        let _ = body.flow_control().release_capacity(len);
    }
    observer.on_done();
    Ok(())
}

async fn next(body: &mut RecvStream) -> Option<Result<Bytes, h2::Error>> {
    body.data().await.filter(|data| !data.as_ref().is_err_and(is_no_error_reset))
}

/// Whether the stream was reset after a complete response, because the application does not need the rest of the
/// request (RFC 9113, section 8.1).
fn is_no_error_reset(error: &h2::Error) -> bool {
    error.is_reset() && error.is_remote() && error.reason() == Some(Reason::NO_ERROR)
}

/// Returns the next piece if it is available and small. Stores any other available result in `next_data`.
#[allow(clippy::option_option, reason = "not available yet, the end of the body, or a result")]
fn next_small_piece(body: &mut RecvStream, next_data: &mut Option<Option<Result<Bytes, h2::Error>>>) -> Option<Bytes> {
    match next(body).now_or_never() {
        Some(Some(Ok(more))) if more.len() < COALESCE_THRESHOLD => Some(more),
        other => {
            *next_data = other;
            None
        }
    }
}

fn grpc_status(fields: &HeaderMap) -> Option<u16> {
    fields.get(headers::GRPC_STATUS)?.to_str().ok()?.parse().ok()
}

/// Refuses the headers or trailers of a response if they are malformed or too large.
fn check_fields(inbound: &InboundRequest, fields: &HeaderMap) -> Result<(), Failure> {
    InvalidFields::check(fields).map_err(|reason| {
        Failure::new(
            ErrorCode::UpstreamProtocol,
            format!("{}: in its response, {reason}", inbound.endpoint.application),
        )
    })
}

/// Converts an error that occurred before the request was sent.
fn failure_before_send(inbound: &InboundRequest, error: &h2::Error) -> Failure {
    if error.is_io() || error.is_go_away() {
        return Failure::new(ErrorCode::UpstreamRefused, format!("{}: {error}", inbound.endpoint.application));
    }
    stream_failure(inbound, error)
}

/// Converts an error that occurred while the response was awaited.
///
/// A server resets a request that it finds malformed (RFC 9113, section 8.1.1). Such a reset is an error of the client.
fn failure_before_response(inbound: &InboundRequest, error: &h2::Error) -> Failure {
    let failure = stream_failure(inbound, error);
    let is_malformed = error.is_reset() && error.is_remote() && error.reason() == Some(Reason::PROTOCOL_ERROR);
    if is_malformed { Failure { code: ErrorCode::BadRequest, ..failure } } else { failure }
}

fn stream_failure(inbound: &InboundRequest, error: &h2::Error) -> Failure {
    if has_refused_trailers(error) {
        let detail = format!("the trailers exceed {MAX_SHARED_FIELD_BYTES} bytes; announce them in a Trailer header");
        return Failure::new(ErrorCode::HeaderTooLarge, detail);
    }

    // For streams above the last one that a GOAWAY names, the library reports that GOAWAY. They were not processed,
    // whatever its code (RFC 9113, section 6.8).
    let was_not_processed = error.reason() == Some(Reason::REFUSED_STREAM) || (error.is_go_away() && error.is_remote());
    let is_protocol_error = error.is_library()
        && matches!(
            error.reason(),
            Some(Reason::PROTOCOL_ERROR | Reason::FRAME_SIZE_ERROR | Reason::COMPRESSION_ERROR)
        );
    let code = if was_not_processed {
        ErrorCode::UpstreamRefused
    } else if is_flood(error) || is_protocol_error {
        ErrorCode::UpstreamProtocol
    } else {
        ErrorCode::UpstreamReset
    };

    let is_reset_call = error.is_reset() && ErrorFormat::from_headers(&inbound.head.headers) == ErrorFormat::Grpc;
    let grpc_status = if is_reset_call { error.reason().map(error_response::grpc_status_of_reset) } else { None };
    Failure { grpc_status, ..Failure::new(code, format!("{}: {error}", inbound.endpoint.application)) }
}

/// Converts the head of a request from the hop to HTTP/2.
fn request(
    inbound: &InboundRequest,
    allows_switch: bool,
    observer: &mut RequestObserver,
) -> Result<Request<()>, Failure> {
    let head = &inbound.head;
    let invalid = |what: &str| Failure::new(ErrorCode::BadRequest, what);
    if !is_token(&head.method) || !is_target(&head.target) || !is_value(&head.authority) {
        return Err(invalid("the method, target or authority is malformed"));
    }
    if head.no_body && head.has_content_length && head.content_length != 0 {
        return Err(invalid("it declares the length of a body, but has none"));
    }
    if let Some(field) = head.invalid_header {
        return Err(invalid(&field.to_string()));
    }

    let traceparent = inbound.begin_span(observer);
    let application = &inbound.endpoint.application;
    let forwarded = head.headers.iter().filter(|field| headers::reaches_application(*field, !application.is_local()));
    let mut headers = headers::to_map(forwarded, 5);
    if let Some(time_left) = TimeLeft::new(head.deadline_ms) {
        for (field, value) in head.headers.iter().filter_map(|field| Some((field, time_left.value_for(field)?))) {
            if let (Some(sent), Ok(value)) = (headers.get_mut(field.name_text()), value.try_into()) {
                *sent = value;
            }
        }
    }

    let authority = if head.authority.is_empty() {
        head.headers.get(Known::Host).and_then(|host| HeaderValue::from_bytes(host).ok())
    } else {
        HeaderValue::from_maybe_shared(head.authority.clone()).ok()
    };
    if application.is_local() {
        if let Some(authority) = &authority
            && !head.headers.contains(Known::ForwardedHost)
        {
            headers.insert(FORWARDED_HOST, authority.clone());
        }
        if !headers::states_scheme(&head.headers) {
            headers.insert(FORWARDED_PROTO, HeaderValue::from_static("http"));
        }
        if let Some(source) = inbound.permit.source() {
            let source = HeaderValue::try_from(source.path()).map_err(|_| invalid("the source"))?;
            headers.insert(STARLING_SOURCE, source);
        }
    }

    if let Some(traceparent) = traceparent {
        let mut traceparent = HeaderValue::from_bytes(&traceparent).map_err(|_| invalid("the trace"))?;
        // The value is unique: it must not replace reusable entries in the compression table of HPACK.
        traceparent.set_sensitive(true);
        headers.insert(TRACEPARENT, traceparent);
    }

    // The bytes of a tunnel would exceed the declared length.
    if head.has_content_length && !allows_switch {
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(head.content_length));
    }

    let external_authority = application
        .authority()
        .and_then(|external_authority| HeaderValue::from_maybe_shared(external_authority.clone()).ok());
    let authority = external_authority.or(authority);
    let target = path_and_query(&head.target).map_err(|error| invalid(&format!("the target: {error}")))?;
    let mut uri = Uri::builder().scheme(application.scheme()).path_and_query(target);
    uri = uri.authority(authority.as_ref().map_or(&b"localhost"[..], HeaderValue::as_bytes));

    let mut request = Request::new(());
    *request.uri_mut() = uri.build().map_err(|error| invalid(&format!("the target: {error}")))?;
    *request.method_mut() = Method::from_bytes(&head.method).map_err(|_| invalid("the method is not a token"))?;
    *request.version_mut() = Version::HTTP_2;
    if allows_switch {
        let protocol = str::from_utf8(&head.upgrade).ok().filter(|protocol| is_protocol(protocol.as_bytes()));
        let protocol = protocol.ok_or_else(|| invalid("the protocol to switch to is not a token"))?;
        *request.method_mut() = Method::CONNECT;
        request.extensions_mut().insert(h2::ext::Protocol::from(protocol));
        headers.remove(header::SEC_WEBSOCKET_KEY);
    }
    *request.headers_mut() = headers;
    Ok(request)
}

/// Builds the head that tells the client's node that the protocol was accepted, in the form of HTTP/1.1.
fn switched_head(inbound: &InboundRequest, headers: &mut HeaderMap) -> v1::ResponseHead {
    let accept = inbound.head.headers.get(headers::WEBSOCKET_KEY).map(headers::websocket_accept);
    if let Some(accept) = accept.and_then(|accept| accept.try_into().ok()) {
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    }
    let load = Some(inbound.load());
    let status = StatusCode::SWITCHING_PROTOCOLS.as_u16().into();
    v1::ResponseHead { status, headers: headers::to_wire(headers), load, ..Default::default() }
}
