//! The parts of a request that the benchmarks in `benches/` count, each with its test data.

mod decisions;
mod heads;

use std::time::{Duration, SystemTime};

// Only the benchmarks use it, but a dev-dependency cannot be optional.
#[cfg(feature = "gungraun")]
use gungraun as _;
use http::Method;
use starling_config as config;
use starling_proto::Protocol;
use starling_telemetry::{Delivery, Direction, Peer, RequestRecord, Telemetry};

pub use decisions::{Authorization, RateLimit, Resilience, Routes};
pub use heads::{Edge, GET, Heads};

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
            delivery: Delivery::Ordinary,
            called: None,
            src: "web".parse().ok(),
            dst: "orders".parse().expect("a name"),
            endpoint: "spiffe://bench.example/node/b".parse().ok(),
            version: None,
            port: 80,
            is_pinned: false,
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
