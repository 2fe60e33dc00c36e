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
use crate::testing::record;
use crate::{Direction, Hop, Sampler, TraceContext};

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
                    let rejected_spans = spans.filter(|span| span.name == "GET rejected").count().try_into().unwrap();
                    let partial_success = Some(ExportTracePartialSuccess { rejected_spans, ..Default::default() });
                    sender.send((parts, request)).await.unwrap();
                    let body = ExportTraceServiceResponse { partial_success }.encode_to_vec();
                    let mut answer = Response::new(Full::new(Bytes::from(body)));
                    *answer.status_mut() = status;
                    answer.headers_mut().insert("retry-after", "0".parse().unwrap());
                    Ok::<_, hyper::Error>(answer)
                }
            });
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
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
        let request = ExportTraceServiceRequest::decode(encode::request(&Resource::new("a", "1"), &[record])).unwrap();
        let span = &request.resource_spans[0].scope_spans[0].spans[0];
        assert_eq!(span.status.is_some(), is_error, "{direction:?} {status}");
        assert_eq!(find(&span.attributes, "rpc.grpc.status_code"), &Value::IntValue(status.into()));
    }
}
