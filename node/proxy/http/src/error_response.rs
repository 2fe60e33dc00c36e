//! Failures of requests, and the responses that the mesh generates for them. Each has the header `starling-error:
//! <code>` and a short JSON body or a gRPC status. The access log has the same code.

use std::fmt;
use std::fmt::Write;
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use http::{Response, StatusCode};
use serde::Serialize;
use starling_connection::{CloseReason, ConnectError, StreamError};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, HeaderList, Known};

use crate::headers;
use crate::headers::{GRPC_STATUS, STARLING_ERROR};

/// Message of a gRPC status.
const GRPC_MESSAGE: &str = "grpc-message";

const CANCELLED: u16 = 1;
const DEADLINE_EXCEEDED: u16 = 4;
const PERMISSION_DENIED: u16 = 7;
const RESOURCE_EXHAUSTED: u16 = 8;
const UNIMPLEMENTED: u16 = 12;
const INTERNAL: u16 = 13;
const UNAVAILABLE: u16 = 14;

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The value of `starling-error`.
    pub code: ErrorCode,
    /// Cause, for people.
    pub detail: String,
    /// Value of `Retry-After`, in seconds.
    pub retry_after: Option<u32>,
    /// Value of `grpc-status`, if the service sent one.
    pub grpc_status: Option<u16>,
    /// The cause is a link to another mesh that is down, and may return.
    pub is_link_down: bool,
}

impl Failure {
    /// A failure without `Retry-After` and `grpc-status`.
    #[cold]
    pub fn new(code: ErrorCode, detail: impl Into<String>) -> Self {
        Self { code, detail: detail.into(), retry_after: None, grpc_status: None, is_link_down: false }
    }

    /// Converts the error that a remote node sent in place of a response.
    pub fn from_head(head: v1::ResponseHead) -> Self {
        starling_proto::until_protocol!(
            6,
            "delete both arms for `Refused`, which only 0.5.0 sends, and `ResponseHead.denied`"
        );
        let code = match ErrorCode::from_name(&head.error) {
            Some(ErrorCode::Refused) if head.denied => ErrorCode::Denied,
            Some(ErrorCode::Refused) if head.over_quota => ErrorCode::Quota,
            code => code.unwrap_or(ErrorCode::HopProtocol),
        };
        let retry_after = head.headers.iter().find(|header| header.name == RETRY_AFTER.as_str().as_bytes());
        let seconds = |header: &v1::Header| std::str::from_utf8(&header.value).ok()?.parse().ok();
        let grpc_status = headers::grpc_status_on_wire(&head.headers);
        let retry_after = retry_after.and_then(seconds);
        Self { code, detail: head.detail, retry_after, grpc_status, is_link_down: head.link_down }
    }

    /// The service is overloaded. Clients can retry after `retry_after`.
    pub fn overloaded(detail: impl Into<String>, retry_after: Duration) -> Self {
        let seconds = u32::try_from(retry_after.as_secs()).unwrap_or(u32::MAX).max(1);
        Self { retry_after: Some(seconds), ..Self::new(ErrorCode::Overloaded, detail) }
    }

    /// `Retry-After` and `grpc-status`, in the format of the hop.
    pub fn headers(&self) -> Vec<v1::Header> {
        let header = |name: HeaderName, number: u32| v1::Header {
            name: Bytes::copy_from_slice(name.as_ref()),
            value: number.to_string().into(),
        };
        let retry_after = self.retry_after.map(|seconds| header(RETRY_AFTER, seconds));
        let grpc_status = self.grpc_status.map(|status| header(GRPC_STATUS, status.into()));
        retry_after.into_iter().chain(grpc_status).collect()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
    }
}

impl From<StreamError> for Failure {
    fn from(error: StreamError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

impl From<CloseReason> for Failure {
    /// The connection was lost before a stream was opened: no part of the request was sent.
    fn from(error: CloseReason) -> Self {
        Self::new(ErrorCode::ConnectFailed, error.to_string())
    }
}

impl From<&ConnectError> for Failure {
    fn from(error: &ConnectError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// JSON body of an error response.
#[derive(Debug, Serialize)]
struct ErrorBody<'a> {
    error: &'a str,
    detail: &'a str,
    service: &'a str,
}

/// Format of an error response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorFormat {
    /// An HTTP status with a JSON body.
    Http,
    /// Status 200 with `grpc-status` and `grpc-message`.
    Grpc,
}

impl ErrorFormat {
    /// Format for a request with these headers.
    #[inline]
    pub fn from_headers(headers: &HeaderList) -> Self {
        headers.get(Known::ContentType).map_or(Self::Http, Self::from_content_type)
    }

    /// Format for a request with this `Content-Type`.
    pub(crate) fn from_content_type(content_type: &[u8]) -> Self {
        // Not `application/grpc-web`: that is another protocol, whose clients also read the HTTP status.
        let rest = content_type.strip_prefix(b"application/grpc");
        let is_grpc = rest.is_some_and(|rest| rest.is_empty() || matches!(rest[0], b'+' | b';'));
        if is_grpc { Self::Grpc } else { Self::Http }
    }
}

/// gRPC status of a call whose stream the server reset (gRPC over HTTP/2, section "Errors").
#[must_use]
pub const fn grpc_status_of_reset(reason: Reason) -> u16 {
    match reason {
        Reason::REFUSED_STREAM => UNAVAILABLE,
        Reason::CANCEL => CANCELLED,
        Reason::ENHANCE_YOUR_CALM => RESOURCE_EXHAUSTED,
        Reason::INADEQUATE_SECURITY => PERMISSION_DENIED,
        _ => INTERNAL,
    }
}

/// gRPC status of an error code, as gRPC maps HTTP status codes.
#[must_use]
pub const fn grpc_status(code: ErrorCode) -> u16 {
    match code {
        ErrorCode::Cancelled => CANCELLED,
        ErrorCode::Deadline | ErrorCode::TryTimeout => DEADLINE_EXCEEDED,
        ErrorCode::Refused | ErrorCode::Denied => PERMISSION_DENIED,
        ErrorCode::HeaderTooLarge | ErrorCode::Quota => RESOURCE_EXHAUSTED,
        ErrorCode::NotAMeshName | ErrorCode::NoRoute => UNIMPLEMENTED,
        ErrorCode::BadRequest | ErrorCode::NoBackend | ErrorCode::Internal => INTERNAL,
        _ => UNAVAILABLE,
    }
}

/// Inserts the headers that report a failure to a gRPC client, in a response without a body or in trailers.
pub fn insert_grpc_headers(failure: &Failure, headers: &mut HeaderMap) {
    headers.insert(STARLING_ERROR, HeaderValue::from_static(failure.code.as_str()));
    headers.insert(GRPC_STATUS, HeaderValue::from(failure.grpc_status.unwrap_or(grpc_status(failure.code))));
    let message = format!("{}: {}", failure.code, failure.detail);
    if let Ok(message) = HeaderValue::try_from(percent_encoded(&message)) {
        headers.insert(GRPC_MESSAGE, message);
    }
}

/// Removes all but the error code from an error response, for clients outside the mesh: the cause may name services and
/// addresses. Returns the new body.
pub fn remove_details(headers: &mut HeaderMap) -> Bytes {
    let Some(code) = headers.get(STARLING_ERROR).cloned() else { return Bytes::new() };
    if headers.contains_key(GRPC_MESSAGE) {
        headers.insert(GRPC_MESSAGE, code);
        return Bytes::new();
    }
    body(code.to_str().unwrap_or_default(), "", "")
}

/// Replaces the JSON of an error response with a page, if a browser has navigated to the URL. Returns the new body.
pub fn page_for(request: &HeaderList, status: StatusCode, headers: &mut HeaderMap) -> Option<Bytes> {
    // Java's HTTP client also prefers `text/html`, but only browsers name XHTML next.
    let is_browser = request.get(ACCEPT.as_str())?.starts_with(b"text/html,application/xhtml+xml");
    if !is_browser || headers.contains_key(GRPC_STATUS) {
        return None;
    }
    let code = ErrorCode::from_name(headers.get(STARLING_ERROR)?.to_str().ok()?)?;

    let is_temporary = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    let advice = if is_temporary { "<p>Please try again in a moment.</p>\n" } else { "" };
    let page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{status}</title>\n<h1>{status}</h1>\n{advice}<p>Error code: <code>{code}</code></p>\n"
    );

    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    Some(page.into())
}

/// As [`remove_details`], for trailers in which a node reports an error.
pub fn remove_details_of_trailers(trailers: &mut [v1::Header], code: ErrorCode) {
    for message in trailers.iter_mut().filter(|field| field.name == GRPC_MESSAGE.as_bytes()) {
        message.value = Bytes::from_static(code.as_str().as_bytes());
    }
}

/// Encodes `grpc-message` (gRPC over HTTP/2): escapes `%` and everything except printable ASCII.
fn percent_encoded(text: &str) -> String {
    text.bytes().fold(String::with_capacity(text.len()), |mut encoded, byte| {
        if (b' '..=b'~').contains(&byte) && byte != b'%' {
            encoded.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
        encoded
    })
}

fn body(error: &str, detail: &str, service: &str) -> Bytes {
    let mut body = serde_json::to_vec(&ErrorBody { error, detail, service }).unwrap_or_default();
    // Ends the line in a terminal, before the next prompt.
    body.push(b'\n');
    body.into()
}

/// Builds the response for a request that failed in the mesh. The status belongs to the error code.
#[must_use]
pub fn to_response(failure: &Failure, service: &str, format: ErrorFormat) -> Response<Bytes> {
    let code = failure.code;
    if format == ErrorFormat::Grpc {
        let mut response = Response::new(Bytes::new());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        insert_grpc_headers(failure, response.headers_mut());
        return response;
    }

    let mut response = Response::new(body(code.as_str(), &failure.detail, service));
    *response.status_mut() = StatusCode::from_u16(code.status()).unwrap_or(StatusCode::BAD_GATEWAY);
    let headers = response.headers_mut();
    headers.insert(STARLING_ERROR, HeaderValue::from_static(code.as_str()));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(seconds) = failure.retry_after {
        headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_request_gets_a_grpc_error() {
        for (content_type, format) in [
            ("application/grpc", ErrorFormat::Grpc),
            ("application/grpc+proto", ErrorFormat::Grpc),
            ("application/grpc; x=y", ErrorFormat::Grpc),
            ("application/grpc-web", ErrorFormat::Http),
            ("application/json", ErrorFormat::Http),
        ] {
            let headers = HeaderList::from_iter([("content-type", content_type)]);
            assert_eq!(ErrorFormat::from_headers(&headers), format, "{content_type}");
        }
        let response = to_response(&Failure::new(ErrorCode::NoEndpoint, "100 % \u{e9}"), "orders", ErrorFormat::Grpc);
        assert_eq!((response.status().as_u16(), response.body().len()), (200, 0));
        assert_eq!(response.headers()["grpc-status"], "14");
        assert_eq!(response.headers()["grpc-message"], "no-endpoint: 100 %25 %C3%A9");
        assert_eq!(response.headers()[STARLING_ERROR], "no-endpoint");
    }

    #[test]
    fn http_error_has_status_header_and_json_body() {
        let response = to_response(
            &Failure::new(ErrorCode::NoEndpoint, "all \"2\" endpoints are down"),
            "orders",
            ErrorFormat::Http,
        );
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()[STARLING_ERROR], "no-endpoint");
        assert_eq!(response.body().last(), Some(&b'\n'));
        let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert_eq!(body["error"], "no-endpoint");
        assert_eq!(body["detail"], "all \"2\" endpoints are down");
        assert_eq!(body["service"], "orders");
    }

    #[test]
    fn response_without_details_has_only_the_error_code() {
        let failure = Failure::overloaded("127.0.0.1:8080 is busy", std::time::Duration::from_secs(3));
        let mut response = to_response(&failure, "orders", ErrorFormat::Http);
        let body = remove_details(response.headers_mut());
        assert_eq!(body, "{\"error\":\"overloaded\",\"detail\":\"\",\"service\":\"\"}\n");
        assert_eq!(response.headers()[RETRY_AFTER], "3");
        let mut response = to_response(&failure, "orders", ErrorFormat::Grpc);
        assert!(remove_details(response.headers_mut()).is_empty());
        assert_eq!(
            (&response.headers()["grpc-message"], &response.headers()["grpc-status"]),
            (&"overloaded".parse().unwrap(), &"14".parse().unwrap())
        );
        let mut trailers = crate::headers::to_wire(response.headers());
        trailers
            .iter_mut()
            .filter(|field| field.name == "grpc-message")
            .for_each(|field| field.value = "10.0.0.1".into());
        remove_details_of_trailers(&mut trailers, ErrorCode::Internal);
        assert!(trailers.iter().any(|field| field.name == "grpc-message" && field.value == "internal"));
    }
}
