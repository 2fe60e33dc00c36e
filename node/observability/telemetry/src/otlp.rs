//! Export of traces, metrics and logs to collectors (OpenTelemetry protocol 1.x): queues, batches and their counts.

mod client;
mod encode;
pub(crate) mod points;
mod retry_info;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use client::Client;
use encode::{Resource, cut, nanos};
use metrics::counter;
use starling_config::{Collector, Otlp, Signal};
use starling_connection::edge::EdgeError;
use starling_logs::Line;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use self::points::MetricPoints;
use crate::RequestRecord;

/// Maximum number of queued spans.
const MAX_QUEUED_SPANS: usize = 2_048;
/// Maximum size of the log lines that are queued or being sent. A batch thus stays below 4 MiB, the default limit of gRPC.
const MAX_QUEUED_LOG_BYTES: usize = 3 << 20;
/// Maximum size of the text of a log line. Replacement characters can make it larger than it was in its file.
const MAX_LINE_BYTES: usize = 64 << 10;
/// Memory of a log line beside its text, in bytes.
const LINE_BYTES: usize = 256;
/// Maximum number of records in a batch, as in the SDKs of OpenTelemetry.
const MAX_BATCH: usize = 512;
/// Maximum delay of a record.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// Maximum time that a stop waits for the collectors.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Records of one signal since the start.
#[derive(Debug, Default)]
struct ExportCounts {
    exported: AtomicU64,
    dropped_full: AtomicU64,
    dropped_collector: AtomicU64,
}

impl ExportCounts {
    fn publish(&self, exported: &'static str, dropped: &'static str) {
        counter!(exported).absolute(self.exported.load(Relaxed));
        counter!(dropped, "reason" => "queue-full").absolute(self.dropped_full.load(Relaxed));
        counter!(dropped, "reason" => "collector").absolute(self.dropped_collector.load(Relaxed));
    }
}

/// Records that wait for their export.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    sender: mpsc::Sender<T>,
    counts: Arc<ExportCounts>,
}

fn queue<T>(limit: usize) -> (Queue<T>, mpsc::Receiver<T>) {
    let (sender, receiver) = mpsc::channel(limit);
    (Queue { sender, counts: Arc::default() }, receiver)
}

impl<T> Queue<T> {
    /// Drops and counts the record if the queue is full.
    pub(crate) fn send(&self, record: T) {
        if self.sender.try_send(record).is_err() {
            self.counts.dropped_full.fetch_add(1, Relaxed);
        }
    }
}

/// A log line with its share of [`MAX_QUEUED_LOG_BYTES`].
type QueuedLine = (Line, OwnedSemaphorePermit);

#[derive(Debug)]
pub(crate) struct LogQueue {
    queue: Queue<QueuedLine>,
    bytes: Arc<Semaphore>,
}

impl LogQueue {
    pub(crate) fn send(&self, mut line: Line) {
        line.text.truncate(cut(&line.text, MAX_LINE_BYTES).len());
        line.text.shrink_to_fit();

        let size = u32::try_from(line.text.len() + LINE_BYTES).unwrap_or(u32::MAX);
        match Arc::clone(&self.bytes).try_acquire_many_owned(size) {
            Ok(permit) => self.queue.send((line, permit)),
            Err(_) => {
                self.queue.counts.dropped_full.fetch_add(1, Relaxed);
            }
        }
    }
}

/// The inputs of an [`Exporter`]; `None` for a signal that is not exported.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    pub(crate) spans: Option<Queue<RequestRecord>>,
    pub(crate) logs: Option<Arc<LogQueue>>,
    metrics: Option<Arc<ExportCounts>>,
}

impl Queues {
    pub(crate) const fn exports_metrics(&self) -> bool {
        self.metrics.is_some()
    }

    pub(crate) fn publish(&self) {
        if let Some(spans) = &self.spans {
            spans.counts.publish("starling_spans_exported_total", "starling_spans_dropped_total");
        }
        if let Some(logs) = &self.logs {
            logs.queue.counts.publish("starling_log_records_exported_total", "starling_log_records_dropped_total");
        }
        if let Some(counts) = &self.metrics {
            counts.publish("starling_metric_points_exported_total", "starling_metric_points_dropped_total");
        }
    }
}

/// Sends all signals. A signal whose collector fails does not delay the others.
#[derive(Debug)]
#[must_use = "data is exported while it runs"]
pub struct Exporter {
    resource: Resource,
    spans: Option<(Output, mpsc::Receiver<RequestRecord>)>,
    logs: Option<(Output, mpsc::Receiver<QueuedLine>)>,
    metrics: Option<(Output, Duration)>,
    started: SystemTime,
}

pub(crate) fn open(otlp: &Otlp, node: &str) -> Result<(Queues, Exporter), EdgeError> {
    let resource = Resource::new(node, &otlp.attributes);
    let mut queues = Queues::default();
    let mut exporter = Exporter { resource, spans: None, logs: None, metrics: None, started: SystemTime::now() };

    for collector in &otlp.collectors {
        match collector.signal {
            Signal::Traces => {
                let (queue, receiver) = queue(MAX_QUEUED_SPANS);
                exporter.spans = Some((Output::try_new(collector, &queue.counts)?, receiver));
                queues.spans = Some(queue);
            }
            Signal::Logs => {
                let (queue, receiver) = queue(MAX_QUEUED_LOG_BYTES / LINE_BYTES);
                exporter.logs = Some((Output::try_new(collector, &queue.counts)?, receiver));
                queues.logs = Some(Arc::new(LogQueue { queue, bytes: Arc::new(Semaphore::new(MAX_QUEUED_LOG_BYTES)) }));
            }
            Signal::Metrics => {
                let counts = queues.metrics.insert(Arc::default());
                exporter.metrics = Some((Output::try_new(collector, counts)?, otlp.interval));
            }
        }
    }
    Ok((queues, exporter))
}

impl Exporter {
    /// Runs until `stop`, and then sends what is left. `collect` adds all metrics.
    pub async fn run(self, collect: impl Fn(&mut MetricPoints<'_>), stop: &CancellationToken) {
        let resource = &self.resource;
        let started = nanos(self.started);
        let spans = drain(self.spans, stop, |batch: &[RequestRecord]| encode::spans(resource, batch));
        let logs =
            drain(self.logs, stop, |batch: &[QueuedLine]| encode::logs(resource, batch.iter().map(|(line, _)| line)));

        let metrics = async move {
            let Some((mut output, interval)) = self.metrics else { return };
            let mut is_last = false;
            while !is_last {
                is_last = stop.run_until_cancelled(sleep(interval)).await.is_none();
                let mut export = MetricPoints::new(resource, started, nanos(SystemTime::now()));
                collect(&mut export);

                for (body, points) in export.finish() {
                    // Values are cumulative, so the next export replaces one that failed.
                    output.send(&body, points, || false).await;
                }
            }
        };

        let export = Box::pin(async { _ = tokio::join!(spans, logs, metrics) });
        let timeout = async {
            stop.cancelled().await;
            sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            () = export => {}
            () = timeout => tracing::warn!("the OTLP collector does not respond: the last records are lost"),
        }
    }
}

/// The collector of a signal, and the counts of what it has taken.
#[derive(Debug)]
struct Output {
    client: Client,
    counts: Arc<ExportCounts>,
}

impl Output {
    fn try_new(collector: &Collector, counts: &Arc<ExportCounts>) -> Result<Self, EdgeError> {
        Ok(Self { client: Client::try_new(collector)?, counts: Arc::clone(counts) })
    }

    async fn send(&mut self, body: &Bytes, records: u64, may_retry: impl Fn() -> bool) {
        let dropped = self.client.deliver(body, may_retry).await.map_or(records, |rejected| rejected.min(records));
        self.counts.exported.fetch_add(records - dropped, Relaxed);
        self.counts.dropped_collector.fetch_add(dropped, Relaxed);
    }
}

/// Sends the records of a queue until it is closed and empty. `stop` closes it.
async fn drain<T>(
    signal: Option<(Output, mpsc::Receiver<T>)>,
    stop: &CancellationToken,
    encode: impl Fn(&[T]) -> Bytes,
) {
    let Some((mut output, mut queue)) = signal else { return };
    while let Some(batch) = next_batch(&mut queue, stop).await {
        // A stopping node does not retry.
        output.send(&encode(&batch), batch.len() as u64, || !queue.is_closed()).await;
    }
}

/// The next batch: all records within [`BATCH_DELAY`] of the first, at most [`MAX_BATCH`]; `None` at the end.
async fn next_batch<T>(queue: &mut mpsc::Receiver<T>, stop: &CancellationToken) -> Option<Vec<T>> {
    let mut batch = Vec::new();
    receive(queue, &mut batch, stop).await;

    let until = Instant::now() + BATCH_DELAY;
    while batch.len() < MAX_BATCH && matches!(timeout_at(until, receive(queue, &mut batch, stop)).await, Ok(1..)) {}
    (!batch.is_empty()).then_some(batch)
}

/// Waits for records, adds them to a batch, and returns their number; 0 once the queue is closed and empty.
async fn receive<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, stop: &CancellationToken) -> usize {
    let room = MAX_BATCH - batch.len();
    if let Some(count) = stop.run_until_cancelled(queue.recv_many(batch, room)).await {
        return count;
    }
    queue.close();
    queue.recv_many(batch, room).await
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper::{Request, Response, StatusCode, Uri};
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

    fn exporter(url: &Uri) -> (Queue<RequestRecord>, impl Future<Output = ()> + use<>) {
        exporter_until(url, CancellationToken::new())
    }

    fn exporter_until(url: &Uri, stop: CancellationToken) -> (Queue<RequestRecord>, impl Future<Output = ()> + use<>) {
        let collector = Collector {
            signal: Signal::Traces,
            url: format!("{url}v1/traces").parse().unwrap(),
            protocol: starling_config::OtlpProtocol::Http,
            headers: Vec::new(),
            timeout: Duration::from_secs(5),
            ca: None,
        };
        let (queues, exporter) = open(&Otlp { collectors: vec![collector], ..Otlp::default() }, "node-1").unwrap();
        (queues.spans.unwrap(), Box::pin(async move { exporter.run(|_| {}, &stop).await }))
    }

    #[test]
    fn long_lines_are_cut_and_the_queue_is_limited_in_bytes() {
        let (queue, mut receiver) = queue(MAX_QUEUED_LOG_BYTES / LINE_BYTES);
        let lines = LogQueue { queue, bytes: Arc::new(Semaphore::new(MAX_QUEUED_LOG_BYTES)) };
        let service = "orders".to_owned();
        let level = starling_logs::Level::Info;
        let line = Line { at: 0, service, level, text: "€".repeat(MAX_LINE_BYTES), trace: None, span: None };
        (0..100).for_each(|_| lines.send(line.clone()));
        assert_eq!((receiver.len(), lines.queue.counts.dropped_full.load(Relaxed)), (47, 53));
        assert_eq!(receiver.try_recv().unwrap().0.text.len(), MAX_LINE_BYTES - 1);
        lines.send(line);
        assert_eq!(receiver.len(), 47, "a line that was sent makes room");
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
            for number in 0..usize::MAX {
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
        let (sender, exporter) = exporter(&uri);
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
        let running = tokio::spawn(exporter);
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
    async fn stop_sends_the_queued_spans() {
        let (uri, _received) = collector(&[StatusCode::OK]).await;
        let stop = CancellationToken::new();
        let (sender, exporter) = exporter_until(&uri, stop.clone());
        (0..=MAX_BATCH).for_each(|_| sender.send(sampled()));
        stop.cancel();
        exporter.await;
        assert_eq!(sender.counts.exported.load(Relaxed), MAX_BATCH as u64 + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn collector_that_hangs_delays_a_stop_by_a_second() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stop = CancellationToken::new();
        let uri = format!("http://{}", silent.local_addr().unwrap()).parse().unwrap();
        let (sender, exporter) = exporter_until(&uri, stop.clone());
        let began = Instant::now();
        sender.send(sampled());
        stop.cancel();
        exporter.await;
        assert_eq!(began.elapsed(), STOP_TIMEOUT);
    }

    #[tokio::test]
    async fn refused_spans_are_dropped_and_counted() {
        let (uri, mut received) = collector(&[StatusCode::SERVICE_UNAVAILABLE]).await;
        let (sender, exporter) = exporter(&uri);
        let counts = sender.counts.clone();
        sender.send(sampled());
        drop(sender);
        exporter.await;
        assert!(received.recv().await.is_some());
        assert_eq!((counts.exported.load(Relaxed), counts.dropped_collector.load(Relaxed)), (0, 1));
    }

    #[tokio::test]
    async fn temporarily_refused_spans_are_retried() {
        let (uri, mut received) =
            collector(&[StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS, StatusCode::OK]).await;
        let (sender, exporter) = exporter(&uri);
        sender.send(sampled());
        let running = tokio::spawn(exporter);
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
        let (sender, exporter) = exporter(&format!("http://{free}").parse().unwrap());
        (0..MAX_QUEUED_SPANS + 10).for_each(|_| sender.send(sampled()));
        assert_eq!(sender.counts.dropped_full.load(Relaxed), 10);
        let counts = sender.counts.clone();
        drop(sender);
        exporter.await;
        assert_eq!(counts.dropped_collector.load(Relaxed), MAX_QUEUED_SPANS as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_is_limited_by_time_and_size() {
        let (sender, mut queue) = mpsc::channel(MAX_QUEUED_SPANS);
        let began = Instant::now();
        let stop = CancellationToken::new();
        for _ in 0..=MAX_BATCH {
            sender.send(sampled()).await.unwrap();
        }
        assert_eq!(next_batch(&mut queue, &stop).await.unwrap().len(), MAX_BATCH);
        assert_eq!(began.elapsed(), Duration::ZERO, "a full batch waits for nothing");
        assert_eq!(next_batch(&mut queue, &stop).await.unwrap().len(), 1);
        assert_eq!(began.elapsed(), BATCH_DELAY);
        sender.send(sampled()).await.unwrap();
        drop(sender);
        assert_eq!(next_batch(&mut queue, &stop).await.unwrap().len(), 1);
        assert_eq!(began.elapsed(), BATCH_DELAY, "nothing more can come");
        assert!(next_batch(&mut queue, &stop).await.is_none());
    }

    #[tokio::test]
    async fn spans_that_the_collector_rejects_count_as_dropped() {
        let (uri, _received) = collector(&[StatusCode::OK]).await;
        let (sender, exporter) = exporter(&uri);
        for dst in ["orders", "rejected", "orders"] {
            sender.send(RequestRecord { dst: dst.parse().unwrap(), ..sampled() });
        }
        let counts = sender.counts.clone();
        drop(sender);
        exporter.await;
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
                ExportTraceServiceRequest::decode(encode::spans(&Resource::new("a", &[]), &[record])).unwrap();
            let span = &request.resource_spans[0].scope_spans[0].spans[0];
            assert_eq!(span.status.is_some(), is_error, "{direction:?} {status}");
            assert_eq!(find(&span.attributes, "rpc.grpc.status_code"), &Value::IntValue(status.into()));
        }
    }
}
