//! Exports spans of sampled requests to a collector: OTLP over HTTP with protobuf (OpenTelemetry protocol 1.x).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderMap, RETRY_AFTER};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Collected, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1 as resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span, status};
use prost::Message;
use starling_host::dial;
use starling_proto::ErrorCode;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use super::RequestRecord;
use crate::{Direction, Hop};

/// Maximum number of queued spans.
const MAX_QUEUED_SPANS: usize = 2_048;
/// Maximum number of spans in a batch, as in the SDKs of OpenTelemetry.
const MAX_BATCH: usize = 512;
/// Maximum delay of a span.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// Timeout of the collector for one batch; new spans are queued meanwhile.
const POST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a failed batch is retried: long enough for a restart of the collector.
const RETRY_TIMEOUT: Duration = Duration::from_mins(5);
/// Delay before the first retry, unless the collector sets one; doubles each time, up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Minimum delay that a collector may request.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(100);

const DEFAULT_PORT: u16 = 4318;
/// Maximum size of a response body that is read, in bytes.
const MAX_RESPONSE: usize = 64 * 1024;
/// Path for traces below the collector's address (OTLP specification, "OTLP/HTTP Request").
const TRACES: &str = "/v1/traces";

/// Queues spans of finished requests.
#[derive(Debug, Clone)]
pub struct SpanSender {
    queue: mpsc::Sender<RequestRecord>,
    counts: Arc<SpanCounts>,
}

/// Counters of spans since the start.
#[derive(Debug, Default)]
struct SpanCounts {
    exported: AtomicU64,
    dropped_full: AtomicU64,
    dropped_collector: AtomicU64,
}

/// The exporter, a task on the runtime of gossip and admin.
#[derive(Debug)]
#[must_use = "spans are exported while it runs"]
pub struct SpanExporter {
    queue: mpsc::Receiver<RequestRecord>,
    counts: Arc<SpanCounts>,
    collector: Collector,
    resource: Resource,
    is_away: bool,
    /// The collector rejected spans of the last batch.
    is_rejecting: bool,
}

/// Creates the queue and the exporter for `collector` (`http://host:4318`, with a path before `/v1/traces` if needed),
/// with the node's name and `version`.
///
/// # Errors
/// If the address is not plain HTTP or contains no host.
pub(crate) fn exporter(
    collector: &Uri,
    node: &str,
    version: &str,
) -> Result<(SpanSender, SpanExporter), CollectorError> {
    let (sender, queue) = mpsc::channel(MAX_QUEUED_SPANS);
    let counts = Arc::new(SpanCounts::default());
    let exporter = SpanExporter {
        queue,
        counts: counts.clone(),
        collector: Collector::try_new(collector)?,
        resource: Resource::new(node, version),
        is_away: false,
        is_rejecting: false,
    };
    Ok((SpanSender { queue: sender, counts }, exporter))
}

impl SpanSender {
    /// Queues a sampled request, or drops and counts it if the queue is full.
    pub fn send(&self, record: RequestRecord) {
        if self.queue.try_send(record).is_err() {
            self.counts.dropped_full.fetch_add(1, Relaxed);
        }
    }

    /// (exported, dropped because the queue was full, dropped because of the collector)
    pub fn counts(&self) -> (u64, u64, u64) {
        let SpanCounts { exported, dropped_full, dropped_collector } = &*self.counts;
        (exported.load(Relaxed), dropped_full.load(Relaxed), dropped_collector.load(Relaxed))
    }
}

impl SpanExporter {
    /// Runs until all [`SpanSender`]s are dropped and their spans are sent.
    pub async fn run(mut self) {
        while let Some(batch) = next_batch(&mut self.queue).await {
            let body = encode_request(&self.resource, &batch);
            let spans = batch.len() as u64;
            let dropped = self.deliver(&body).await.map_or(spans, |rejected| rejected.min(spans));
            self.counts.exported.fetch_add(spans - dropped, Relaxed);
            self.counts.dropped_collector.fetch_add(dropped, Relaxed);
        }
    }

    /// Sends one batch, with retries where the OTLP specification allows them ("Retryable Response Codes"). Returns the
    /// number of spans that the collector has rejected ("Partial Success"); `None` if the batch was given up.
    async fn deliver(&mut self, body: &Bytes) -> Option<u64> {
        let (began, mut pause) = (Instant::now(), MIN_RETRY_DELAY);
        loop {
            let posted = timeout(POST_TIMEOUT, self.collector.post(body.clone())).await;
            let error = match posted.unwrap_or(Err(PostError::Timeout(POST_TIMEOUT))) {
                Ok(partial) => {
                    self.log_failure(None);
                    let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0);
                    if !std::mem::replace(&mut self.is_rejecting, rejected > 0) && rejected > 0 {
                        tracing::warn!(collector = %self.collector, rejected, reason = ?partial.error_message, "the collector rejects spans");
                    }
                    return Some(rejected);
                }
                Err(error) => error,
            };
            self.log_failure(Some(error.to_string()));
            let left = RETRY_TIMEOUT.saturating_sub(began.elapsed());
            // A stopping node does not wait for the collector.
            if !error.is_retryable() || left.is_zero() || self.queue.is_closed() {
                return None;
            }
            let jittered = pause.mul_f64(rand::random_range(0.5..1.0));
            tokio::time::sleep(error.retry_after().unwrap_or(jittered).min(left)).await;
            pause = (pause * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Number of queued spans.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Logs once when the collector fails, and once when it is back.
    fn log_failure(&mut self, error: Option<String>) {
        let was_away = std::mem::replace(&mut self.is_away, error.is_some());
        match error {
            Some(error) if !was_away => {
                tracing::warn!(collector = %self.collector, %error, "the collector does not take spans: they are sent again for five minutes, then dropped");
            }
            None if was_away => tracing::info!(collector = %self.collector, "the collector takes spans again"),
            _ => {}
        }
    }
}

/// The next batch: all spans within [`BATCH_DELAY`] of the first, at most [`MAX_BATCH`]; `None` at the end.
async fn next_batch(queue: &mut mpsc::Receiver<RequestRecord>) -> Option<Vec<RequestRecord>> {
    let mut batch = vec![queue.recv().await?];
    let until = Instant::now() + BATCH_DELAY;
    while batch.len() < MAX_BATCH {
        let room = MAX_BATCH - batch.len();
        match timeout_at(until, queue.recv_many(&mut batch, room)).await {
            Ok(1..) => {}
            Ok(0) | Err(_) => break,
        }
    }
    Some(batch)
}

/// Address of the collector. Each batch uses a new connection, since there is at most one in five seconds.
#[derive(Debug)]
struct Collector {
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
enum PostError {
    #[error("can't connect: {0}")]
    Connect(#[from] io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("answered {status}")]
    Status { status: StatusCode, retry_after: Option<Duration> },
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

impl PostError {
    /// Can the same batch succeed later?
    const fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Http(_) | Self::Timeout(_) => true,
            Self::Status { status, .. } => matches!(status.as_u16(), 429 | 502..=504),
        }
    }

    /// Delay requested by the collector, if any.
    const fn retry_after(&self) -> Option<Duration> {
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

impl Collector {
    fn try_new(uri: &Uri) -> Result<Self, CollectorError> {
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
    async fn post(&self, body: Bytes) -> Result<ExportTracePartialSuccess, PostError> {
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

#[derive(Debug)]
struct Resource {
    attributes: Vec<KeyValue>,
    version: String,
}

impl Resource {
    fn new(node: &str, version: &str) -> Self {
        let attributes = vec![
            text("service.name", "starling"),
            text("service.instance.id", node),
            text("service.version", version),
            text("host.name", node),
        ];
        Self { attributes, version: version.to_owned() }
    }
}

fn encode_request(resource: &Resource, records: &[RequestRecord]) -> Bytes {
    let spans = records.iter().filter_map(|record| Some(to_span(record, record.trace?))).collect();
    let scope = InstrumentationScope {
        name: "starling".to_owned(),
        version: resource.version.clone(),
        ..InstrumentationScope::default()
    };
    let request = ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(resource::Resource {
                attributes: resource.attributes.clone(),
                ..resource::Resource::default()
            }),
            scope_spans: vec![ScopeSpans { scope: Some(scope), spans, schema_url: String::new() }],
            schema_url: String::new(),
        }],
    };
    request.encode_to_vec().into()
}

/// Follows OpenTelemetry's semantic conventions for HTTP and gRPC spans.
fn to_span(record: &RequestRecord, hop: Hop) -> Span {
    let kind = match record.direction {
        Direction::Outbound => span::SpanKind::Client,
        Direction::Inbound => span::SpanKind::Server,
    };
    let start = nanos(record.at);
    let verb = record.method.as_ref().map_or("TCP", http::Method::as_str);
    let failed = record.error.is_some() || record.status >= 500 || is_grpc_error(record);
    let status = failed.then(|| Status {
        message: record.error.map(ErrorCode::as_str).unwrap_or_default().to_owned(),
        code: status::StatusCode::Error.into(),
    });
    Span {
        trace_id: hop.context.trace_id().to_bytes().to_vec(),
        span_id: hop.context.span_id().to_bytes().to_vec(),
        parent_span_id: hop.parent.map(|parent| parent.to_bytes().to_vec()).unwrap_or_default(),
        flags: u32::from(hop.context.is_sampled()),
        name: format!("{verb} {}", record.dst),
        kind: kind.into(),
        start_time_unix_nano: start,
        end_time_unix_nano: start.saturating_add(u64::try_from(record.duration.as_nanos()).unwrap_or(u64::MAX)),
        attributes: attributes(record),
        status,
        ..Span::default()
    }
}

/// For a client every status but OK is an error, for a server only those that are its own fault: UNKNOWN,
/// `DEADLINE_EXCEEDED`, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and `DATA_LOSS`.
fn is_grpc_error(record: &RequestRecord) -> bool {
    record.grpc_status.is_some_and(|status| match record.direction {
        Direction::Outbound => status != 0,
        Direction::Inbound => matches!(status, 2 | 4 | 12..=15),
    })
}

fn attributes(record: &RequestRecord) -> Vec<KeyValue> {
    let mut attributes = vec![
        text("starling.destination", &record.dst.to_string()),
        text("network.protocol.name", &record.protocol.to_string()),
        number("starling.attempts", record.attempts.into()),
    ];
    if let Some(src) = &record.src {
        attributes.push(text("starling.source", &src.to_string()));
    }
    if let Some(endpoint) = &record.endpoint {
        attributes.push(text("starling.endpoint", endpoint.node()));
    }
    if let Some(method) = &record.method {
        attributes.push(text("http.request.method", method.as_str()));
    }
    if record.status != 0 {
        attributes.push(number("http.response.status_code", record.status.into()));
    }
    if let Some(status) = record.grpc_status {
        attributes.extend([text("rpc.system", "grpc"), number("rpc.grpc.status_code", status.into())]);
    }
    if let Some(error) = record.error {
        attributes.push(text("error.type", error.as_str()));
    }
    attributes
}

fn nanos(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

fn text(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn number(key: &str, value: i64) -> KeyValue {
    attribute(key, Value::IntValue(value))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper::{Request, Response, StatusCode};
    use hyper_util::rt::TokioIo;
    use opentelemetry_proto::tonic::collector::trace::v1::{
        ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
    };
    use opentelemetry_proto::tonic::common::v1::KeyValue;
    use opentelemetry_proto::tonic::common::v1::any_value::Value;
    use prost::Message;
    use starling_proto::ErrorCode;
    use tokio::net::TcpListener;

    use super::*;
    use crate::record::testing::record;
    use crate::{Direction, Hop, Sampler, TraceContext};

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

    const PARENT: &[u8] = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn sampled() -> RequestRecord {
        let mut rng = <rand::rngs::SmallRng as rand::SeedableRng>::seed_from_u64(1);
        let hop = Hop::of_request(Some(PARENT), Sampler::of_share(0.0), &mut rng);
        RequestRecord { trace: Some(hop), ..record() }
    }

    /// A collector that responds with these statuses in turn, repeating the last one, and requests immediate retries. It
    /// rejects spans that are called `GET rejected`.
    async fn collector(
        answers: &'static [StatusCode],
    ) -> (Uri, mpsc::Receiver<(http::request::Parts, ExportTraceServiceRequest)>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, received) = mpsc::channel(10);
        tokio::spawn(async move {
            for number in 0.. {
                let status = answers[number.min(answers.len() - 1)];
                let (stream, _) = listener.accept().await.unwrap();
                let service = service_fn(|request: Request<Incoming>| {
                    let sender = sender.clone();
                    async move {
                        let (parts, body) = request.into_parts();
                        let body = body.collect().await?.to_bytes();
                        let request = ExportTraceServiceRequest::decode(body).unwrap();
                        let spans = request.resource_spans[0].scope_spans[0].spans.iter();
                        let rejected_spans =
                            spans.filter(|span| span.name == "GET rejected").count().try_into().unwrap();
                        let partial_success = Some(ExportTracePartialSuccess { rejected_spans, ..Default::default() });
                        sender.send((parts, request)).await.unwrap();
                        let body = ExportTraceServiceResponse { partial_success }.encode_to_vec();
                        let mut answer = Response::new(Full::new(Bytes::from(body)));
                        *answer.status_mut() = status;
                        answer.headers_mut().insert("retry-after", "0".parse().unwrap());
                        Ok::<_, hyper::Error>(answer)
                    }
                });
                let _ =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            }
        });
        (format!("http://{address}").parse().unwrap(), received)
    }

    fn find<'a>(attributes: &'a [KeyValue], key: &str) -> &'a Value {
        let found = attributes.iter().find(|attribute| attribute.key == key);
        found.and_then(|attribute| attribute.value.as_ref()?.value.as_ref()).unwrap_or_else(|| panic!("no {key}"))
    }

    #[tokio::test]
    async fn sampled_requests_are_exported() {
        let (uri, mut received) = collector(&[StatusCode::OK]).await;
        let (sender, exporter) = exporter(&uri, "node-1", "0.1.0").unwrap();
        let failed = RequestRecord {
            direction: Direction::Inbound,
            status: 503,
            error: Some(ErrorCode::UpstreamConnect),
            ..sampled()
        };
        sender.send(sampled());
        sender.send(failed);
        let counts = sender.counts.clone();
        drop(sender);
        let running = tokio::spawn(exporter.run());
        let (parts, mut request) = received.recv().await.unwrap();
        assert_eq!((parts.method.as_str(), parts.uri.path()), ("POST", "/v1/traces"));
        assert_eq!(parts.headers["content-type"], "application/x-protobuf");
        let mut of_node = request.resource_spans.remove(0);
        let resource = of_node.resource.unwrap().attributes;
        assert_eq!(find(&resource, "service.instance.id"), &Value::StringValue("node-1".to_owned()));
        let spans = of_node.scope_spans.remove(0).spans;
        let [client, server] = &spans[..] else { panic!("{} spans", spans.len()) };
        let came = TraceContext::parse(PARENT).unwrap();
        assert_eq!(client.trace_id, came.trace_id().to_bytes());
        assert_eq!(client.parent_span_id, came.span_id().to_bytes());
        assert_eq!((client.name.as_str(), client.kind, client.status.is_none()), ("GET orders.shop", 3, true));
        assert_eq!(client.end_time_unix_nano - client.start_time_unix_nano, 1_234_400);
        assert_eq!(find(&client.attributes, "http.response.status_code"), &Value::IntValue(200));
        assert_eq!(find(&client.attributes, "starling.source"), &Value::StringValue("web".to_owned()));
        assert_eq!((server.kind, server.status.as_ref().unwrap().code), (2, 2));
        assert_eq!(find(&server.attributes, "error.type"), &Value::StringValue("upstream-connect".to_owned()));
        running.await.unwrap();
        assert_eq!(counts.exported.load(Relaxed), 2);
    }

    #[tokio::test]
    async fn refused_spans_are_dropped_and_counted() {
        let (uri, mut received) = collector(&[StatusCode::SERVICE_UNAVAILABLE]).await;
        let (sender, exporter) = exporter(&uri, "node-1", "0.1.0").unwrap();
        let counts = sender.counts.clone();
        sender.send(sampled());
        drop(sender);
        exporter.run().await;
        assert!(received.recv().await.is_some());
        assert_eq!((counts.exported.load(Relaxed), counts.dropped_collector.load(Relaxed)), (0, 1));
    }

    #[tokio::test]
    async fn temporarily_refused_spans_are_retried() {
        let (uri, mut received) =
            collector(&[StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS, StatusCode::OK]).await;
        let (sender, exporter) = exporter(&uri, "node-1", "0.1.0").unwrap();
        sender.send(sampled());
        let running = tokio::spawn(exporter.run());
        let mut sent = Vec::new();
        for _ in 0..3 {
            sent.push(received.recv().await.unwrap().1);
        }
        assert!(sent.windows(2).all(|pair| pair[0] == pair[1]), "the same spans");
        let counts = sender.counts.clone();
        drop(sender);
        running.await.unwrap();
        assert_eq!((counts.exported.load(Relaxed), counts.dropped_collector.load(Relaxed)), (1, 0));
    }

    #[tokio::test]
    async fn spans_are_dropped_while_the_collector_is_down() {
        // An unused port.
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let (sender, exporter) = exporter(&format!("http://{free}").parse().unwrap(), "node-1", "0.1.0").unwrap();
        (0..MAX_QUEUED_SPANS + 10).for_each(|_| sender.send(sampled()));
        assert_eq!(sender.counts(), (0, 10, 0));
        let counts = sender.counts.clone();
        drop(sender);
        exporter.run().await;
        assert_eq!(counts.dropped_collector.load(Relaxed), MAX_QUEUED_SPANS as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_is_limited_by_time_and_size() {
        let (sender, mut queue) = mpsc::channel(MAX_QUEUED_SPANS);
        let began = Instant::now();
        for _ in 0..=MAX_BATCH {
            sender.send(sampled()).await.unwrap();
        }
        assert_eq!(next_batch(&mut queue).await.unwrap().len(), MAX_BATCH);
        assert_eq!(began.elapsed(), Duration::ZERO, "a full batch waits for nothing");
        assert_eq!(next_batch(&mut queue).await.unwrap().len(), 1);
        assert_eq!(began.elapsed(), BATCH_DELAY);
        sender.send(sampled()).await.unwrap();
        drop(sender);
        assert_eq!(next_batch(&mut queue).await.unwrap().len(), 1);
        assert_eq!(began.elapsed(), BATCH_DELAY, "nothing more can come");
        assert!(next_batch(&mut queue).await.is_none());
    }

    #[tokio::test]
    async fn spans_that_the_collector_rejects_count_as_dropped() {
        let (uri, _received) = collector(&[StatusCode::OK]).await;
        let (sender, exporter) = exporter(&uri, "node-1", "0.1.0").unwrap();
        for dst in ["orders", "rejected", "orders"] {
            sender.send(RequestRecord { dst: dst.parse().unwrap(), ..sampled() });
        }
        let counts = sender.counts.clone();
        drop(sender);
        exporter.run().await;
        assert_eq!((counts.exported.load(Relaxed), counts.dropped_collector.load(Relaxed)), (2, 1));
    }

    #[test]
    fn span_of_a_failed_grpc_call_has_its_status() {
        use Direction::{Inbound, Outbound};
        for (direction, status, is_error) in
            [(Outbound, 0, false), (Outbound, 5, true), (Inbound, 5, false), (Inbound, 13, true)]
        {
            let record = RequestRecord { direction, grpc_status: Some(status), ..sampled() };
            let request =
                ExportTraceServiceRequest::decode(encode_request(&Resource::new("a", "1"), &[record])).unwrap();
            let span = &request.resource_spans[0].scope_spans[0].spans[0];
            assert_eq!(span.status.is_some(), is_error, "{direction:?} {status}");
            assert_eq!(find(&span.attributes, "rpc.grpc.status_code"), &Value::IntValue(status.into()));
        }
    }
}
