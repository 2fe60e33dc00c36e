//! Parts of the request path, for the benchmarks in `bench/`.

use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use http::Method;
use starling_config as config;
use starling_config::Limits;
use starling_http::http1::{HeadScan, RequestEncoder};
use starling_proto::Protocol;
use starling_proto::mesh::v1;
use starling_telemetry::{Direction, Peer, RequestRecord, Telemetry};

/// Parses and encodes HTTP/1.1 request heads.
#[derive(Debug, Default)]
pub struct Edge {
    limits: Limits,
    scan: HeadScan,
}

impl Edge {
    /// Parses a request head from a local program, and returns the number of its headers.
    ///
    /// # Panics
    /// If the head is invalid.
    pub fn parse(&mut self, head: &[u8]) -> usize {
        let mut read = BytesMut::from(head);
        let head = self.scan.take(&mut read, &self.limits).expect("a valid head").expect("a complete head");
        head.parts.headers.len()
    }

    /// Encodes the head of a request from another node for the local program.
    ///
    /// # Panics
    /// If the head is invalid.
    #[must_use]
    pub fn forward(&self, head: &v1::StreamHeader) -> Bytes {
        let head = RequestEncoder {
            head,
            source: None,
            authority: None,
            traceparent: b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        };
        head.encode().expect("a valid head")
    }
}

/// Metrics, without an access log and a collector.
#[derive(Debug)]
pub struct Metrics {
    /// Boxed, or the benchmark would count a copy of its 10 KB.
    telemetry: Box<Telemetry>,
    record: RequestRecord,
}

impl Metrics {
    /// Creates the metrics with one route that already has a request.
    ///
    /// # Panics
    /// If the recorder cannot be created.
    #[must_use]
    pub fn new() -> Self {
        let made = Telemetry::try_new(None, &config::Telemetry::default(), 0);
        let record = RequestRecord {
            direction: Direction::Outbound,
            protocol: Protocol::Http,
            at: SystemTime::UNIX_EPOCH,
            duration: Duration::from_micros(400),
            src: "web".parse().ok(),
            dst: "orders".parse().expect("a name"),
            endpoint: "spiffe://bench.example/node/b".parse().ok(),
            peer: Peer::Unknown,
            method: Some(Method::GET),
            target: "/cart".into(),
            status: 200,
            grpc_status: None,
            error: None,
            policy: None,
            backend: None,
            bytes_in: 0,
            bytes_out: 128,
            attempts: 1,
            trace: None,
        };
        let metrics = Self { telemetry: Box::new(made.expect("metrics")), record };
        metrics.count();
        metrics
    }

    /// Counts one request.
    pub fn count(&self) {
        self.telemetry.on_request(&self.record);
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}
