//! Requests to a collector, over HTTP or gRPC, and their retries.

use std::io;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use bytes::{BufMut, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderMap, RETRY_AFTER, TE, USER_AGENT};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Collected, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTracePartialSuccess, ExportTraceServiceResponse};
use prost::Message;
use starling_config::{Collector, OtlpProtocol};
use starling_connection::edge::{EdgeClient, EdgeError, EdgeProtocol};
use starling_host::dial;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};

use super::retry_info;

/// Time for which a failed batch is retried: long enough for a restart of the collector.
const RETRY_TIMEOUT: Duration = Duration::from_mins(5);
/// Delay before the first retry, unless the collector sets one; doubles each time, up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Minimum delay that a collector may request.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(100);
/// Maximum size of a response body that is read, in bytes.
const MAX_RESPONSE: usize = 32 * 1024;
/// Size of the compression flag and the length before a gRPC message.
const GRPC_PREFIX: usize = 5;
const GRPC_STATUS: &str = "grpc-status";
const RESOURCE_EXHAUSTED: u8 = 8;

/// Client of the collector of one signal. Each batch uses a new connection, since batches are large or seconds apart.
#[derive(Debug)]
pub(super) struct Client {
    collector: Collector,
    tls: Option<EdgeClient>,
    /// The last request to the collector failed.
    is_away: bool,
    /// The collector rejected records of the last batch.
    is_rejecting: bool,
}

/// The reason why a batch was not accepted.
#[derive(Debug, thiserror::Error)]
enum PostError {
    #[error("can't connect: {0}")]
    Connect(#[from] io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    Http2(#[from] h2::Error),
    #[error("status {status}")]
    Status { status: StatusCode, retry_after: Option<Duration> },
    #[error("gRPC status {status} {message:?}")]
    Grpc { status: u8, message: Option<HeaderValue>, retry_after: Option<Duration> },
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

impl PostError {
    /// Whether the same batch can succeed later (OTLP specification, "Failures").
    const fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Http(_) | Self::Http2(_) | Self::Timeout(_) => true,
            Self::Status { status, .. } => matches!(status.as_u16(), 429 | 502..=504),
            Self::Grpc { status: RESOURCE_EXHAUSTED, retry_after, .. } => retry_after.is_some(),
            // CANCELLED, DEADLINE_EXCEEDED, ABORTED, OUT_OF_RANGE, UNAVAILABLE and DATA_LOSS.
            Self::Grpc { status, .. } => matches!(status, 1 | 4 | 10 | 11 | 14 | 15),
        }
    }

    /// Delay requested by the collector, if any.
    const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } | Self::Grpc { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

impl Client {
    pub(super) fn try_new(collector: &Collector) -> Result<Self, EdgeError> {
        let protocol = if collector.protocol == OtlpProtocol::Grpc { EdgeProtocol::Http2 } else { EdgeProtocol::Http1 };
        let tls = (collector.url.scheme_str() == Some("https"))
            .then(|| EdgeClient::load(host(&collector.url), collector.ca.as_deref(), protocol));
        Ok(Self { collector: collector.clone(), tls: tls.transpose()?, is_away: false, is_rejecting: false })
    }

    /// Sends one batch, with retries while `may_retry`. Returns the number of records that the collector has rejected
    /// ("Partial Success"); `None` if the batch was given up.
    pub(super) async fn deliver(&mut self, body: &Bytes, may_retry: impl Fn() -> bool) -> Option<u64> {
        let began = Instant::now();
        let mut retry_delay = MIN_RETRY_DELAY;
        let limit = self.collector.timeout;

        loop {
            let error = match timeout(limit, self.post(body.clone())).await.unwrap_or(Err(PostError::Timeout(limit))) {
                Ok(partial) => {
                    self.log_failure(None);
                    let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0);
                    let was_rejecting = std::mem::replace(&mut self.is_rejecting, rejected > 0);
                    if rejected > 0 && !was_rejecting {
                        tracing::warn!(collector = %self.collector.url, rejected, reason = ?partial.error_message, "the collector rejects records");
                    }
                    return Some(rejected);
                }
                Err(error) => error,
            };

            self.log_failure(Some(&error));
            let left = RETRY_TIMEOUT.saturating_sub(began.elapsed());
            if !error.is_retryable() || left.is_zero() || !may_retry() {
                return None;
            }

            let jittered = retry_delay.mul_f64(rand::random_range(0.5..1.0));
            tokio::time::sleep(error.retry_after().unwrap_or(jittered).min(left)).await;
            retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Logs once when the collector fails, and once when it is back.
    fn log_failure(&mut self, error: Option<&PostError>) {
        let was_away = std::mem::replace(&mut self.is_away, error.is_some());
        let collector = &self.collector.url;
        let signal = self.collector.signal.as_str();
        match error {
            Some(error) if !was_away => tracing::warn!(%collector, %error, "the collector does not take {signal}"),
            None if was_away => tracing::info!(%collector, "the collector takes {signal} again"),
            _ => {}
        }
    }

    async fn post(&self, body: Bytes) -> Result<ExportTracePartialSuccess, PostError> {
        let url = &self.collector.url;
        let port = url.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let stream = dial::connect_local_by_name(host(url), port).await?;

        let response = match &self.tls {
            Some(tls) => self.exchange(tls.connect(stream).await?, body).await?,
            None => self.exchange(stream, body).await?,
        };

        // The responses of all signals have the same fields.
        Ok(ExportTraceServiceResponse::decode(response).unwrap_or_default().partial_success.unwrap_or_default())
    }

    async fn exchange(&self, stream: impl AsyncRead + AsyncWrite + Unpin, body: Bytes) -> Result<Bytes, PostError> {
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.collector.url.clone();
        let agent = HeaderValue::from_static(concat!("starling/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(USER_AGENT, agent);
        request.headers_mut().extend(self.collector.headers.iter().cloned());

        match self.collector.protocol {
            OtlpProtocol::Http => post_http(stream, request, body).await,
            OtlpProtocol::Grpc => call_grpc(stream, request, body).await,
        }
    }
}

fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

async fn post_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut request: Request<()>,
    body: Bytes,
) -> Result<Bytes, PostError> {
    let url = std::mem::take(request.uri_mut());
    *request.uri_mut() = url.path().parse().unwrap_or_default();

    let headers = request.headers_mut();
    if let Some(authority) = url.authority().and_then(|authority| HeaderValue::from_str(authority.as_str()).ok()) {
        headers.entry(HOST).or_insert(authority);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));

    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = async {
        let (head, body) = sender.send_request(request.map(|()| Full::new(body))).await?.into_parts();
        check_status(&head)?;
        Ok(Limited::new(body, MAX_RESPONSE).collect().await.map_or_default(Collected::to_bytes))
    };
    drive(connection, response).await
}

async fn call_grpc(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut request: Request<()>,
    body: Bytes,
) -> Result<Bytes, PostError> {
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));

    let mut message = BytesMut::with_capacity(GRPC_PREFIX + body.len());
    // The prefix is a zero byte for "not compressed" and a 32-bit length, written here as one 5-byte number.
    message.put_uint(body.len() as u64, GRPC_PREFIX);
    message.put(body);

    let (sender, connection) = h2::client::handshake(stream).await?;
    let response = async {
        let mut sender = sender.ready().await?;
        let (response, mut upload) = sender.send_request(request, false)?;
        upload.send_data(message.freeze(), true)?;

        let (head, mut body) = response.await?.into_parts();
        check_status(&head)?;
        // An error may come in the headers, and the stream may be reset after them.
        if head.headers.contains_key(GRPC_STATUS) {
            return check_grpc_status(&head.headers).map(|()| Bytes::new());
        }

        let mut message = BytesMut::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            message.put(&data[..data.len().min(MAX_RESPONSE - message.len())]);
        }
        check_grpc_status(&body.trailers().await?.unwrap_or_default())?;
        Ok(message.split_off(GRPC_PREFIX.min(message.len())).freeze())
    };
    drive(connection, response).await
}

/// Runs a connection until its response is complete.
async fn drive(
    connection: impl Future,
    response: impl Future<Output = Result<Bytes, PostError>>,
) -> Result<Bytes, PostError> {
    let mut response = pin!(response);
    tokio::select! {
        biased;
        result = &mut response => return result,
        // The connection may end with the last byte of the response. Its errors reach the response, too.
        _ = connection => {}
    }
    response.await
}

fn check_status(head: &http::response::Parts) -> Result<(), PostError> {
    if head.status.is_success() {
        return Ok(());
    }
    Err(PostError::Status { status: head.status, retry_after: retry_after(&head.headers, SystemTime::now()) })
}

/// A missing status counts as 2, UNKNOWN.
fn check_grpc_status(headers: &HeaderMap) -> Result<(), PostError> {
    match headers.get(GRPC_STATUS).and_then(|status| status.to_str().ok()?.parse().ok()).unwrap_or(2) {
        0 => Ok(()),
        status => Err(PostError::Grpc {
            status,
            message: headers.get("grpc-message").cloned(),
            retry_after: retry_info::delay(headers).map(|delay| delay.max(MIN_RETRY_AFTER)),
        }),
    }
}

/// Seconds, or a date (RFC 9110, section 10.2.3).
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let pause = if let Ok(seconds) = text.parse() {
        Duration::from_secs(seconds)
    } else {
        let at = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
        SystemTime::try_from(at).ok()?.duration_since(now).unwrap_or_default()
    };
    Some(pause.max(MIN_RETRY_AFTER))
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
    fn exhausted_collector_is_retried_only_after_the_delay_that_it_names() {
        // A `google.rpc.Status` with a `RetryInfo` of 2 s.
        let details = "CAgaMAoodHlwZS5nb29nbGVhcGlzLmNvbS9nb29nbGUucnBjLlJldHJ5SW5mbxIECgIIAg";
        let padded = format!("{details}==");
        let named = Some(Duration::from_secs(2));

        for (details, delay) in [(details, named), (&padded, named), ("CAg", None), ("?", None)] {
            let mut headers = HeaderMap::new();
            headers.insert(GRPC_STATUS, u16::from(RESOURCE_EXHAUSTED).into());
            headers.insert("grpc-status-details-bin", details.parse().unwrap());

            let error = check_grpc_status(&headers).unwrap_err();
            assert_eq!((error.is_retryable(), error.retry_after()), (delay.is_some(), delay), "{details}");
        }
    }
}
