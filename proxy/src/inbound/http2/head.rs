//! Converts heads between the hop and HTTP/2.

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, StatusCode, Uri, Version};
use starling_http::headers::TimeLeft;
use starling_http::http1::path_and_query;
use starling_http::http1::{is_target, is_token, is_value};
use starling_http::{Failure, headers, websocket};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;
use starling_telemetry::RequestObserver;

use crate::inbound::request::InboundRequest;

pub(super) fn request(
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
    let mut headers = headers::from_wire(head.headers.clone(), 6).map_err(|error| invalid(&error.to_string()))?;
    let host = headers.remove(header::HOST);
    headers.remove(headers::STARLING_SOURCE);
    headers.remove(headers::STARLING_SOURCE_CGI);
    if let Some(timeout) = TimeLeft::new(head.deadline_ms) {
        timeout.update_headers(&mut headers);
    }
    let authority =
        if head.authority.is_empty() { host } else { HeaderValue::from_maybe_shared(head.authority.clone()).ok() };
    let application = &inbound.instance.application;
    if application.is_local() {
        if let Some(authority) = &authority {
            headers.entry(headers::FORWARDED_HOST).or_insert_with(|| authority.clone());
        }
        headers.entry(headers::FORWARDED_PROTO).or_insert(HeaderValue::from_static("http"));
        if let Some(source) = inbound.permit.source() {
            let source = HeaderValue::try_from(source.path()).map_err(|_| invalid("the source"))?;
            headers.insert(headers::STARLING_SOURCE, source);
        }
    } else {
        // External hosts receive neither names of the mesh nor its control headers.
        for name in [headers::STARLING_TIMEOUT, headers::STARLING_RETRIES, headers::STARLING_PRIORITY] {
            headers.remove(name);
        }
    }
    let traceparent = observer.trace_from_node(&head.trace, &mut *inbound.context.rng()).context.text();
    let mut traceparent = HeaderValue::from_bytes(&traceparent).map_err(|_| invalid("the trace"))?;
    // The value is unique: it must not replace reusable entries in the compression table of HPACK.
    traceparent.set_sensitive(true);
    headers.insert("traceparent", traceparent);
    if head.has_content_length {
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
        let protocol =
            std::str::from_utf8(&head.upgrade).map_err(|_| invalid("the protocol to switch to is not a token"))?;
        *request.method_mut() = Method::CONNECT;
        request.extensions_mut().insert(h2::ext::Protocol::from(protocol));
        headers.remove(header::SEC_WEBSOCKET_KEY);
    }
    *request.headers_mut() = headers;
    Ok(request)
}

/// Builds the head that tells the client's node that the protocol was accepted, in the form of HTTP/1.1.
pub(super) fn switched_head(inbound: &InboundRequest, headers: &mut HeaderMap) -> v1::ResponseHead {
    let key = inbound.head.headers.iter().find(|field| field.name.eq_ignore_ascii_case(b"sec-websocket-key"));
    if let Some(key) = key {
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, websocket::accept_value(&key.value));
    }
    let load = Some(inbound.load());
    let status = StatusCode::SWITCHING_PROTOCOLS.as_u16().into();
    v1::ResponseHead { status, headers: headers::to_wire(headers), load, ..Default::default() }
}
