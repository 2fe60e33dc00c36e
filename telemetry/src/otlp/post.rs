use std::fmt;
use std::io;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderMap, RETRY_AFTER};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Collected, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTracePartialSuccess, ExportTraceServiceResponse};
use prost::Message;
use starling_host::dial;

/// Address of the collector. Each batch uses a new connection, since there is at most one in five seconds.
#[derive(Debug)]
pub(super) struct Collector {
    host: String,
    port: u16,
    authority: String,
    path: String,
}

/// Why a collector's address is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CollectorError {
    /// Not `http`.
    #[error("'{0}' is not plain HTTP: write http://host:4318")]
    Scheme(Uri),
    /// No host.
    #[error("'{0}' names no host: write http://host:4318")]
    Host(Uri),
}

/// Why a batch was not accepted.
#[derive(Debug, thiserror::Error)]
pub(super) enum PostError {
    #[error("can't connect: {0}")]
    Connect(#[from] io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("answered {status}")]
    Status { status: StatusCode, retry_after: Option<Duration> },
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

/// Minimum delay that a collector may request.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(100);

impl PostError {
    /// Can the same batch succeed later?
    pub(super) const fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Http(_) | Self::Timeout(_) => true,
            Self::Status { status, .. } => matches!(status.as_u16(), 429 | 502..=504),
        }
    }

    /// Delay requested by the collector, if any.
    pub(super) const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

/// Seconds, or a date (RFC 9110, section 10.2.3).
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let pause = if let Ok(seconds) = text.parse() {
        Duration::from_secs(seconds)
    } else {
        let at = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
        SystemTime::from(at).duration_since(now).unwrap_or_default()
    };
    Some(pause.max(MIN_RETRY_AFTER))
}

const DEFAULT_PORT: u16 = 4318;
/// Maximum size of a response body that is read, in bytes.
const MAX_RESPONSE: usize = 64 * 1024;
/// Path for traces below the collector's address (OTLP specification, "OTLP/HTTP Request").
const TRACES: &str = "/v1/traces";

impl Collector {
    pub(super) fn try_new(uri: &Uri) -> Result<Self, CollectorError> {
        if uri.scheme_str() != Some("http") {
            return Err(CollectorError::Scheme(uri.clone()));
        }
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(|| CollectorError::Host(uri.clone()))?;
        let port = uri.port_u16().unwrap_or(DEFAULT_PORT);
        let path = uri.path().trim_end_matches('/');
        // Other products expect the full path, so it is accepted, too.
        let base = path.strip_suffix(TRACES).unwrap_or(path);
        Ok(Self {
            authority: format!("{host}:{port}"),
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
            port,
            path: format!("{base}{TRACES}"),
        })
    }

    /// Sends one batch. Returns what the collector has rejected of it.
    pub(super) async fn post(&self, body: Bytes) -> Result<ExportTracePartialSuccess, PostError> {
        let stream = dial::connect_local_by_name(&self.host, self.port).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let request = Request::builder()
            .method(Method::POST)
            .uri(&self.path)
            .header(HOST, &self.authority)
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(CONNECTION, "close")
            .body(Full::new(body))
            .expect("a path and an authority of a valid address");
        let mut answer = pin!(async {
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE).collect().await;
            Ok::<_, hyper::Error>((head, body.map(Collected::to_bytes).unwrap_or_default()))
        });
        let (head, body) = tokio::select! {
            biased;
            answer = &mut answer => answer?,
            // The connection may end with the last byte of the response.
            end = connection => {
                end?;
                answer.await?
            }
        };
        if head.status.is_success() {
            let response = ExportTraceServiceResponse::decode(body).unwrap_or_default();
            return Ok(response.partial_success.unwrap_or_default());
        }
        Err(PostError::Status { status: head.status, retry_after: retry_after(&head.headers, SystemTime::now()) })
    }
}

impl fmt::Display for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}{}", self.authority, self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_770);
        for (text, pause) in [
            ("3", Some(Duration::from_secs(3))),
            ("0", Some(MIN_RETRY_AFTER)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(Duration::from_secs(7))),
            ("Sun, 06 Nov 1994 08:00:00 GMT", Some(MIN_RETRY_AFTER)),
            ("soon", None),
            ("-1", None),
        ] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
            assert_eq!(retry_after(&headers, now), pause, "{text}");
        }
    }

    #[test]
    fn only_temporary_errors_are_retried() {
        let status = |code| PostError::Status { status: StatusCode::from_u16(code).unwrap(), retry_after: None };
        let again = [400, 401, 413, 429, 500, 501, 502, 503, 504].map(|code| status(code).is_retryable());
        assert_eq!(again, [false, false, false, true, false, false, true, true, true]);
        assert!(PostError::Timeout(Duration::ZERO).is_retryable());
    }

    #[test]
    fn collector_address_must_be_plain_http() {
        for (uri, expected) in [
            ("http://localhost:4318", Some("http://localhost:4318/v1/traces")),
            ("http://collector", Some("http://collector:4318/v1/traces")),
            ("http://[::1]:9/base/", Some("http://[::1]:9/base/v1/traces")),
            ("http://localhost:4318/v1/traces", Some("http://localhost:4318/v1/traces")),
            ("http://localhost:4318/base/v1/traces/", Some("http://localhost:4318/base/v1/traces")),
            ("https://localhost:4318", None),
            ("localhost:4318", None),
            ("/v1/traces", None),
        ] {
            let collector = Collector::try_new(&uri.parse().unwrap());
            assert_eq!(collector.ok().map(|collector| collector.to_string()).as_deref(), expected, "{uri}");
        }
    }
}
