//! Instructions of the parts of a request's way, under valgrind. `tests/bench/instructions` compares them with earlier counts.
#![allow(missing_docs, reason = "the harness makes public items")]

use std::hint::black_box;

use bytes::Bytes;
use gungraun::{library_benchmark, library_benchmark_group, main};
use starling_bench::{Authorization, Edge, GET, Heads, Metrics, RateLimit, Resilience, Routes};
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;

/// A request as the first one of its connection carries it, and as one that comes later.
fn request(mut heads: Heads) -> (Heads, Bytes) {
    let bytes = heads.request();
    (heads, bytes)
}

fn answer(mut heads: Heads) -> (Heads, Bytes) {
    let bytes = heads.answer();
    (heads, bytes)
}

fn read() -> Head<v1::StreamHeader> {
    let (mut heads, bytes) = request(Heads::default());
    heads.read_request(bytes)
}

// A local program's request, read.
#[library_benchmark]
#[bench::get(Edge::default())]
fn parse(mut edge: Edge) -> Edge {
    black_box(edge.parse(GET));
    edge
}

// A request, written for the application.
#[library_benchmark]
#[bench::get((Edge::default(), read()))]
fn forward((edge, head): (Edge, Head<v1::StreamHeader>)) -> bytes::BytesMut {
    black_box(edge.forward(&head))
}

#[library_benchmark]
#[bench::first(Heads::default())]
#[bench::again(Heads::warm())]
fn write_request(mut heads: Heads) -> (Heads, Bytes) {
    let bytes = heads.request();
    (heads, bytes)
}

#[library_benchmark]
#[bench::first(request(Heads::default()))]
#[bench::again(request(Heads::warm()))]
fn read_request((mut heads, bytes): (Heads, Bytes)) -> (Heads, Head<v1::StreamHeader>) {
    let head = heads.read_request(bytes);
    (heads, head)
}

#[library_benchmark]
#[bench::first(Heads::default())]
#[bench::again(Heads::warm())]
fn write_answer(mut heads: Heads) -> (Heads, Bytes) {
    let bytes = heads.answer();
    (heads, bytes)
}

#[library_benchmark]
#[bench::first(answer(Heads::default()))]
#[bench::again(answer(Heads::warm()))]
fn read_answer((mut heads, bytes): (Heads, Bytes)) -> (Heads, Head<v1::ResponseHead>) {
    let head = heads.read_answer(bytes);
    (heads, head)
}

// A hundred requests: what is rare has its share.
#[library_benchmark]
#[bench::endpoints_10(Resilience::new(10, 10))]
#[bench::endpoints_1000(Resilience::new(1_000, 1_000))]
#[bench::endpoints_10000(Resilience::new(10_000, 10_000))]
fn resilience_x100(mut resilience: Resilience) -> Resilience {
    // No closure: in a build without optimisation its name would match this function's, and counting would end there.
    for _ in 0..100 {
        resilience.request();
    }
    resilience
}

#[library_benchmark]
#[bench::request(Metrics::new())]
fn metrics(metrics: Metrics) -> Metrics {
    metrics.count();
    metrics
}

// Whether a policy allows a request.
#[library_benchmark]
#[bench::rules_100(Authorization::new(100))]
#[bench::rules_10000(Authorization::new(10_000))]
fn authorize(authorization: Authorization) -> Authorization {
    black_box(authorization.decide());
    authorization
}

// The rule and the backend for a request.
#[library_benchmark]
#[bench::rules_10(Routes::new(1, 10))]
#[bench::rules_1600(Routes::new(100, 16))]
fn route(mut routes: Routes) -> Routes {
    black_box(routes.choose());
    routes
}

#[library_benchmark]
#[bench::all(RateLimit::new(false))]
#[bench::by_caller(RateLimit::new(true))]
fn quota(limit: RateLimit) -> RateLimit {
    black_box(limit.admit());
    limit
}

library_benchmark_group!(
    name = parts;
    benchmarks = parse, forward, write_request, read_request, write_answer, read_answer, resilience_x100, metrics, authorize, route, quota
);
main!(library_benchmark_groups = parts);
