//! Metrics, access log, traces, and the summary for `starling stat`.
//!
//! One [`Telemetry`] for each node, shared by its worker threads. Request handling passes one [`RequestRecord`] at the
//! end of a request, which costs a few atomic additions and a line in a buffer. Other threads write and send the data.

mod access_log;
mod context_propagation;
mod counters;
mod exposition;
mod latency_histogram;
mod observer;
mod otlp;
mod recent_calls;
mod record;
pub mod rejected;
mod route;
mod summary;
mod trace;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use arc_swap::ArcSwapOption;
use metrics::{counter, gauge};
use metrics_exporter_prometheus::BuildError;
use parking_lot::Mutex;
use starling_config as config;
use starling_proto::{ErrorCode, ServiceName};
use starling_routing::Outcome;

use crate::rejected::Rejected;
use counters::{ErrorCounts, occurred};
use exposition::Exposition;
use recent_calls::RecentCalls;
use summary::LatencySummary;

pub use access_log::{AccessLog, AccessLogCounts};
pub use context_propagation::{ContextPropagation, InheritedContext, ServedRequest};
pub use counters::{AuthorizationCounts, AuthorizationResult, DatagramTransport, DecidedBy, DroppedDatagram};
pub use observer::{ByteCounts, BytesRead, RequestObserver};
pub use otlp::{CollectorError, SpanExporter, SpanSender};
pub use recent_calls::RecentCall;
pub use record::{Peer, RequestRecord};
pub use route::{Direction, Route, RouteKey, Routes, UNKNOWN};
pub use summary::{MAX_WINDOW_SECONDS, RECENT_SECONDS, RouteStats, Totals, WindowStats};
pub use trace::{Hop, Sampler, SpanId, TRACEPARENT, TRACESTATE, TraceContext, TraceId, TraceParentError};

/// Telemetry of one node.
pub struct Telemetry {
    exposition: Exposition,
    routes: Routes,
    summary: Mutex<LatencySummary>,
    access_log: ArcSwapOption<AccessLog>,
    spans: Option<SpanSender>,
    sampler: Sampler,
    version: &'static str,
    /// Refused streams.
    refused: ErrorCounts,
    /// Rejected input of local clients, by reason.
    rejected: [AtomicU64; Rejected::ALL.len()],
    /// Open UDP flows.
    flows: Arc<AtomicU64>,
    /// Datagrams sent to other nodes, by transport.
    datagrams: [AtomicU64; DatagramTransport::ALL.len()],
    /// Dropped datagrams, by reason.
    dropped: [AtomicU64; DroppedDatagram::ALL.len()],
    /// Hedged requests whose response arrived first.
    hedges: AtomicU64,
    hedges_turned_away: AtomicU64,
    authorization: AuthorizationCounts,
    recent_calls: RecentCalls,
    handed_over: AtomicU64,
    observers: Mutex<Vec<Observer>>,
}

/// Publishes metrics with the macros of `metrics` on each scrape.
type Observer = Box<dyn Fn() + Send>;

/// Why telemetry can't start.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The access log can't be opened.
    #[error("the access log: {0}")]
    AccessLog(#[source] io::Error),
    /// Invalid address of the collector.
    #[error("the collector: {0}")]
    Collector(#[from] CollectorError),
    /// A bug in Starling.
    #[error("the metrics: {0}")]
    Metrics(#[from] BuildError),
}

impl Telemetry {
    /// Creates the telemetry of the node `node`. The caller must run the [`SpanExporter`], if a collector is
    /// configured.
    ///
    /// # Errors
    /// If the access log can't be opened, or the collector's address is invalid.
    pub fn try_new(
        node: &str,
        access_log: Option<&config::AccessLog>,
        settings: &config::Telemetry,
        now: Instant,
    ) -> Result<(Self, Option<SpanExporter>), TelemetryError> {
        let version = env!("CARGO_PKG_VERSION");
        let exporter = settings.otlp.as_ref().map(|collector| otlp::exporter(collector, node, version)).transpose()?;
        let (spans, exporter) = exporter.unzip();
        let telemetry = Self {
            exposition: Exposition::try_new()?,
            routes: Routes::default(),
            summary: Mutex::new(LatencySummary::new(now)),
            access_log: ArcSwapOption::from_pointee(
                access_log.map(AccessLog::try_open).transpose().map_err(TelemetryError::AccessLog)?,
            ),
            spans,
            sampler: Sampler::of_share(settings.sampling),
            version,
            refused: ErrorCounts::default(),
            rejected: std::array::from_fn(|_| AtomicU64::new(0)),
            flows: Arc::default(),
            datagrams: std::array::from_fn(|_| AtomicU64::new(0)),
            dropped: std::array::from_fn(|_| AtomicU64::new(0)),
            hedges: AtomicU64::new(0),
            hedges_turned_away: AtomicU64::new(0),
            authorization: AuthorizationCounts::default(),
            recent_calls: RecentCalls::default(),
            handed_over: AtomicU64::new(0),
            observers: Mutex::default(),
        };
        Ok((telemetry, exporter))
    }

    /// Records a finished request or TCP connection.
    pub fn on_request(&self, record: &RequestRecord) {
        let route = self.routes.of_record(record);
        if let Some(method) = &record.method {
            route.on_request(method, status(record), record.endpoint.is_some(), record.duration);
        }
        if let Some(error) = record.error {
            route.on_error(error);
        }
        route.on_retries(record.attempts.saturating_sub(1).into());
        if record.direction == Direction::Inbound {
            self.recent_calls.record(record, Arc::as_ptr(&route).addr());
        }
        if let Some(spans) = &self.spans
            && record.trace.is_some_and(|hop| hop.context.is_sampled())
        {
            spans.send(record.clone());
        }
        if let Some(log) = &*self.access_log.load() {
            log.write(record);
        }
    }

    /// Counts a TCP connection as open until the result is dropped.
    #[must_use]
    pub fn on_tcp(&self, direction: Direction, src: Option<&ServiceName>, dst: &ServiceName) -> OpenConnection {
        let route = self.routes.route(direction, src, dst);
        route.on_open();
        OpenConnection { route }
    }

    /// Records a refused or malformed stream from another node.
    pub fn on_refused(&self, code: ErrorCode) {
        self.refused.count(code);
    }

    /// Decisions of authorization policies.
    #[must_use]
    pub const fn authorization(&self) -> &AuthorizationCounts {
        &self.authorization
    }

    /// Records a request or connection that audited policies would deny, or allow.
    pub fn on_audited(&self, would_allow: bool, src: Option<&ServiceName>, dst: &ServiceName) {
        self.routes.route(Direction::Inbound, src, dst).on_audited(would_allow);
    }

    /// Calls of the last hour and open connections, and whether there were more than could be stored.
    #[must_use]
    pub fn recent_calls(&self, now: SystemTime) -> (Vec<RecentCall>, bool) {
        let (mut calls, is_incomplete) = self.recent_calls.all(now);
        let is_open = |route: &&Arc<Route>| route.key.direction == Direction::Inbound && route.tcp().open > 0;
        for route in self.routes.all().iter().filter(is_open) {
            let RouteKey { src, dst: Some(dst), .. } = route.key.clone() else { continue };
            if !calls.iter().any(|call| call.method.is_none() && call.src == src && call.dst == dst) {
                calls.push(RecentCall { src, dst, method: None, path: String::new(), last: now });
            }
        }
        (calls, is_incomplete)
    }

    /// Records rejected input of a local client.
    pub fn on_rejected(&self, why: Rejected) {
        self.rejected[why as usize].fetch_add(1, Relaxed);
    }

    /// Counts a UDP flow as open until the result is dropped.
    #[must_use]
    pub fn on_flow(&self, direction: Direction, src: Option<&ServiceName>, dst: &ServiceName) -> OpenFlow {
        self.flows.fetch_add(1, Relaxed);
        let route = self.routes.route(direction, src, dst);
        route.on_flow_open();
        OpenFlow { all: Arc::clone(&self.flows), route }
    }

    /// Records dropped datagrams.
    pub fn on_dropped(&self, why: DroppedDatagram, count: u64) {
        self.dropped[why as usize].fetch_add(count, Relaxed);
    }

    /// Records a hedged request whose response arrived first.
    pub fn on_hedge(&self) {
        self.hedges.fetch_add(1, Relaxed);
    }

    /// Records a hedged request that the second endpoint refused as overloaded.
    pub fn on_hedge_rejected(&self) {
        self.hedges_turned_away.fetch_add(1, Relaxed);
    }

    /// Records an opaque stream that moved to a dedicated TCP connection.
    pub fn on_handed_over(&self) {
        self.handed_over.fetch_add(1, Relaxed);
    }

    /// Records a datagram sent to another node.
    pub fn on_datagram(&self, by: DatagramTransport) {
        self.datagrams[by as usize].fetch_add(1, Relaxed);
    }

    /// Sampling settings for traces that start here.
    #[must_use]
    pub const fn sampler(&self) -> Sampler {
        self.sampler
    }

    /// Runs `record` with this node's metrics recorder, for rare events. Do not keep metric handles: they expire when
    /// idle.
    pub fn with<T>(&self, record: impl FnOnce() -> T) -> T {
        self.exposition.with(record)
    }

    /// Calls `observer` on each scrape, to publish metrics with the macros of `metrics`.
    pub fn on_render(&self, observer: impl Fn() + Send + 'static) {
        self.observers.lock().push(Box::new(observer));
    }

    /// Call it once a second: it advances the windows of [`Telemetry::stats`], and more.
    pub fn tick(&self, now: Instant) {
        let routes = self.routes.all();
        let mut summary = self.summary.lock();
        summary.tick(routes.iter().map(|route| &**route), now);
        self.routes.remove_idle(|route| summary.is_idle(route));
        drop(summary);
        self.exposition.upkeep();
        self.recent_calls.tick();
    }

    /// Statistics of each route, sorted by destination, then source.
    #[must_use]
    pub fn stats(&self) -> Vec<RouteStats> {
        let summary = self.summary.lock();
        self.routes.all().iter().map(|route| summary.stats(route)).collect()
    }

    /// All metrics in the Prometheus text format, version 0.0.4.
    #[must_use]
    pub fn render(&self) -> String {
        self.exposition.render(&self.routes.all(), || {
            self.publish();
            self.observers.lock().iter().for_each(|observer| observer());
        })
    }

    /// Why the access log cannot be written now, and how many lines were lost; `None` without errors.
    #[must_use]
    pub fn access_log_failure(&self) -> Option<String> {
        self.access_log.load_full()?.failure()
    }

    /// Reopens the file of the access log (SIGHUP).
    pub fn reopen(&self) {
        if let Some(log) = &*self.access_log.load() {
            log.reopen();
        }
    }

    /// Replaces or disables the access log.
    pub fn replace_access_log(&self, log: Option<AccessLog>) {
        if let Some(before) = self.access_log.swap(log.map(Arc::new)) {
            // Closing waits for the last lines. A request that still writes must not be the one that closes it.
            std::thread::spawn(move || {
                while Arc::strong_count(&before) > 1 {
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
        }
    }

    fn publish(&self) {
        gauge!("starling_build_info", "version" => self.version).set(1.0);
        for (code, count) in self.refused.met() {
            counter!("starling_refused_total", "reason" => code.as_str()).absolute(count);
        }
        for (why, count) in occurred(Rejected::ALL, &self.rejected) {
            counter!("starling_bad_requests_total", "reason" => why.as_str()).absolute(count);
        }
        counter!("starling_hedges_total").absolute(self.hedges.load(Relaxed));
        for (by, result, count) in self.authorization.met() {
            counter!("starling_authorization_total", "action" => by.as_str(), "result" => result.as_str())
                .absolute(count);
        }
        counter!("starling_hedges_turned_away_total").absolute(self.hedges_turned_away.load(Relaxed));
        counter!("starling_tcp_handovers_total").absolute(self.handed_over.load(Relaxed));
        gauge!("starling_udp_flows").set(self.flows.load(Relaxed) as f64);
        for (by, count) in occurred(DatagramTransport::ALL, &self.datagrams) {
            counter!("starling_udp_sent_total", "by" => by.as_str()).absolute(count);
        }
        for (why, count) in occurred(DroppedDatagram::ALL, &self.dropped) {
            counter!("starling_udp_dropped_total", "reason" => why.as_str()).absolute(count);
        }
        if let Some(log) = &*self.access_log.load() {
            let AccessLogCounts { written, dropped_full, dropped_write } = log.counts();
            counter!("starling_access_log_lines_total").absolute(written);
            counter!("starling_access_log_dropped_total", "reason" => "queue-full").absolute(dropped_full);
            counter!("starling_access_log_dropped_total", "reason" => "write-failed").absolute(dropped_write);
        }
        if let Some(spans) = &self.spans {
            let (exported, dropped_full, dropped_collector) = spans.counts();
            counter!("starling_spans_exported_total").absolute(exported);
            counter!("starling_spans_dropped_total", "reason" => "queue-full").absolute(dropped_full);
            counter!("starling_spans_dropped_total", "reason" => "collector").absolute(dropped_collector);
        }
    }
}

/// Status for metrics. gRPC errors have HTTP status 200; they count as 500 if the service failed.
fn status(record: &RequestRecord) -> u16 {
    match record.grpc_status {
        None | Some(0) => record.status,
        Some(status) if Outcome::from_grpc_status(status) == Outcome::Success => 400,
        Some(_) => 500,
    }
}

impl fmt::Debug for Telemetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Telemetry").field("version", &self.version).finish_non_exhaustive()
    }
}

/// An open UDP flow, counted until dropped.
#[derive(Debug)]
pub struct OpenFlow {
    all: Arc<AtomicU64>,
    route: Arc<Route>,
}

impl Drop for OpenFlow {
    fn drop(&mut self) {
        self.all.fetch_sub(1, Relaxed);
        self.route.on_flow_close();
    }
}

/// An open TCP connection, counted until dropped.
#[derive(Debug)]
pub struct OpenConnection {
    route: Arc<Route>,
}

impl OpenConnection {
    /// Records bytes received from and sent to the application since the last call. Call it occasionally, not for each
    /// chunk.
    pub fn on_bytes(&self, read: u64, written: u64) {
        self.route.on_bytes(read, written);
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.route.on_close();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_proto::Protocol;

    use super::*;
    use crate::record::testing::record;

    const SETTINGS: config::Telemetry = config::Telemetry { otlp: None, sampling: 0.01 };

    fn telemetry(log: Option<&config::AccessLog>) -> Telemetry {
        Telemetry::try_new("node-1", log, &SETTINGS, Instant::now()).unwrap().0
    }

    #[test]
    fn record_becomes_metrics_log_line_and_stats() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let began = Instant::now();
        let telemetry = telemetry(Some(&config::AccessLog::File(path.clone())));
        telemetry.on_request(&RequestRecord { attempts: 2, ..record() });
        telemetry.tick(began + Duration::from_secs(1));
        let text = telemetry.render();
        let labels = "{direction=\"outbound\",src=\"web\",dst=\"orders.shop\"";
        for line in [
            format!(
                "starling_requests_total{labels},route=\"default\",method=\"GET\",status_class=\"2xx\",tls=\"true\"}} 1"
            ),
            format!("starling_retries_total{labels}}} 1"),
            format!("starling_request_duration_seconds_count{labels}}} 1"),
            format!("starling_build_info{{version=\"{}\"}} 1", env!("CARGO_PKG_VERSION")),
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\nis not in\n{text}");
        }
        let stats = telemetry.stats();
        assert_eq!((stats.len(), stats[0].last_10s.requests, stats[0].retries), (1, 1, 1));
        drop(telemetry);
        assert_eq!(std::fs::read_to_string(path).unwrap().lines().count(), 1);
    }

    #[test]
    fn errors_are_counted_by_code_and_grpc_by_its_status() {
        let telemetry = telemetry(None);
        telemetry.on_request(&RequestRecord { status: 504, error: Some(ErrorCode::Deadline), ..record() });
        for (status, times) in [(0, 1), (5, 2), (14, 3)] {
            (0..times).for_each(|_| telemetry.on_request(&RequestRecord { grpc_status: Some(status), ..record() }));
        }
        let text = telemetry.render();
        for (labels, count) in [("error=\"deadline-exceeded\"", 1), ("2xx", 1), ("4xx", 2), ("5xx", 4)] {
            let is_it = |line: &&str| line.contains(labels) && line.starts_with("starling_");
            let line = text.lines().find(is_it).unwrap_or_else(|| panic!("{labels} is not in\n{text}"));
            assert!(line.ends_with(&format!("}} {count}")), "{line}");
        }
    }

    #[test]
    fn connection_counts_as_open_until_dropped() {
        let telemetry = telemetry(None);
        let db = "db".parse().unwrap();
        let open = telemetry.on_tcp(Direction::Inbound, None, &db);
        open.on_bytes(5, 7);
        let tcp =
            |telemetry: &Telemetry| (telemetry.stats()[0].open_connections, telemetry.routes.all()[0].tcp().read_bytes);
        assert_eq!(tcp(&telemetry), (1, 5));
        drop(open);
        telemetry.on_request(&RequestRecord {
            direction: Direction::Inbound,
            protocol: Protocol::Tcp,
            src: None,
            dst: db,
            method: None,
            status: 0,
            ..record()
        });
        assert_eq!(tcp(&telemetry), (0, 5));
        assert!(!telemetry.render().contains("starling_requests_total{"), "a connection is no request");
    }

    #[test]
    fn rejections_are_counted_by_reason() {
        let telemetry = telemetry(None);
        telemetry.on_refused(ErrorCode::Refused);
        telemetry.on_refused(ErrorCode::HopProtocol);
        telemetry.on_refused(ErrorCode::Refused);
        telemetry.on_rejected(crate::rejected::Rejected::BareLineFeed);
        let text = telemetry.render();
        for line in [
            "starling_refused_total{reason=\"refused\"} 2",
            "starling_refused_total{reason=\"hop-protocol\"} 1",
            "starling_bad_requests_total{reason=\"bare-line-feed\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\nis not in\n{text}");
        }
    }

    #[test]
    fn observers_publish_on_each_scrape() {
        let telemetry = telemetry(None);
        telemetry.on_render(|| gauge!("starling_members", "state" => "alive").set(5.0));
        telemetry.with(|| counter!("starling_gossip_rejected_total", "reason" => "replay").increment(3));
        let text = telemetry.render();
        assert!(text.contains("starling_members{state=\"alive\"} 5"), "{text}");
        assert!(text.contains("starling_gossip_rejected_total{reason=\"replay\"} 3"), "{text}");
    }

    #[tokio::test]
    async fn only_sampled_requests_become_spans() {
        let collector = Some("http://127.0.0.1:9".parse().unwrap());
        let settings = config::Telemetry { otlp: collector, sampling: 0.0 };
        let (telemetry, exporter) = Telemetry::try_new("node-1", None, &settings, Instant::now()).unwrap();
        let exporter = exporter.expect("a collector is configured");
        let mut rng = <rand::rngs::SmallRng as rand::SeedableRng>::seed_from_u64(1);
        let mut hop = |incoming| Some(Hop::of_request(incoming, telemetry.sampler(), &mut rng));
        let sampled = hop(Some(&b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"[..]));
        for trace in [None, hop(None), sampled] {
            telemetry.on_request(&RequestRecord { trace, ..record() });
        }
        assert_eq!(exporter.waiting(), 1);
    }

    #[test]
    fn invalid_collector_is_an_error_at_the_start() {
        let settings = config::Telemetry { otlp: Some("https://collector:4318".parse().unwrap()), sampling: 0.0 };
        let error = Telemetry::try_new("node-1", None, &settings, Instant::now()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the collector: 'https://collector:4318/' is not plain HTTP: write http://host:4318"
        );
    }
}
