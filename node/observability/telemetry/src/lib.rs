//! Metrics, access log and traces, and what feeds the history of the last hour.
//!
//! One [`Telemetry`] for each node, shared by its worker threads. Request handling passes one [`RequestRecord`] at the
//! end of a request, which costs a few atomic additions and a line in a buffer. Other threads write and send the data.
//!
//! An edge is the traffic from one calling service to one called service through this node, in one direction. A tick
//! completes one second of the history.

mod access_log;
mod breakdowns;
mod call_result;
mod context_propagation;
mod counters;
mod direct;
mod durations;
mod edge;
mod edges;
mod endpoint_traffic;
mod exposition;
mod longest_waits;
mod observer;
mod otlp;
mod path_group;
mod recent_calls;
mod record;
mod request_log;
mod response_progress;
mod response_timer;
mod summary;
mod trace;
mod waiting_requests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, SystemTime};
use std::{fmt, io};

pub use access_log::{AccessLog, AccessLogCounts};
use arc_swap::ArcSwapOption;
use breakdowns::BreakdownRecorder;
pub use call_result::CallResult;
pub use context_propagation::{ContextPropagation, InheritedContext, InheritedDeadline, ServedRequest};
pub use counters::{
    AuthorizationCounts, AuthorizationResult, ByteCounts, BytesRead, DatagramTransport, DecidedBy, DroppedDatagram,
};
use counters::{ErrorCounts, occurred};
pub use edge::{Edge, EdgeKey};
pub use edges::Edges;
pub use endpoint_traffic::EndpointTraffic;
use exposition::Exposition;
use exposition::series::SeriesSink;
pub use exposition::text::MetricsFormat;
use exposition::text::Text;
use metrics::{counter, gauge};
use metrics_exporter_prometheus::BuildError;
pub use observer::RequestObserver;
pub use otlp::Exporter;
pub use otlp::points::MetricPoints;
use parking_lot::{Mutex, MutexGuard};
pub use recent_calls::RecentCall;
use recent_calls::RecentCalls;
pub use record::{Delivery, Direction, Peer, RequestRecord};
use request_log::Details;
pub use request_log::{KeptTraces, RecentRequests, RequestLog};
pub use response_progress::BodyKind;
pub use response_timer::ResponseTimer;
use starling_config as config;
use starling_connection::edge::EdgeError;
pub use starling_history::UNKNOWN;
use starling_history::{Breakdowns, Frame, History, Query, Report};
use starling_logs::Line;
use starling_proto::{ErrorCode, Rejected, ServiceName, SpiffeId};
use starling_routes::RouteResult;
pub use summary::{EdgeStats, RECENT_SECONDS};
pub use trace::{Hop, Sampler, SpanId, TraceContext, TraceId, TraceParentError};

/// Eighths of `telemetry.memory` for the history, the breakdowns and recent requests. The rest is for buffers and compression.
const HISTORY_EIGHTHS: usize = 3;
const BREAKDOWN_EIGHTHS: usize = 1;
const REQUEST_LOG_EIGHTHS: usize = 1;
/// Interval at which edges learn their usual latency, in seconds.
const USUAL_INTERVAL: u64 = 10;

/// Telemetry of one node.
pub struct Telemetry {
    exposition: Exposition,
    edges: Edges,
    history: Mutex<History>,
    breakdowns: BreakdownRecorder,
    long_polls: config::LongPolls,
    /// Unix second of the start, and of the last tick.
    started: u64,
    second: AtomicU64,
    requests: RequestLog,
    /// Attempts since the last tick that failed, with their last error.
    failed_attempts: Mutex<BTreeMap<(ServiceName, SpiffeId), (ErrorCode, u64)>>,
    access_log: ArcSwapOption<AccessLog>,
    otlp: otlp::Queues,
    sampler: Sampler,
    version: &'static str,
    /// Refused streams.
    refused: ErrorCounts,
    /// Rejected input of local clients, by reason.
    rejected: [AtomicU64; Rejected::ALL.len()],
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
    is_stopped: AtomicBool,
    observers: Mutex<Vec<Observer>>,
}

/// Publishes metrics with the macros of `metrics` on each scrape.
type Observer = Box<dyn Fn() + Send>;

/// An error that keeps telemetry from starting.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The access log can't be opened.
    #[error("the access log: {0}")]
    AccessLog(#[source] io::Error),
    /// The roots for a collector with `https` can't be loaded.
    #[error("the collector: {0}")]
    Collector(#[from] EdgeError),
    /// A bug in Starling.
    #[error("the metrics: {0}")]
    Metrics(#[from] BuildError),
}

impl Telemetry {
    /// Creates the telemetry of a node at the Unix second `now`.
    ///
    /// # Errors
    /// If the access log can't be opened.
    pub fn try_new(
        access_log: Option<&config::AccessLog>,
        settings: &config::Telemetry,
        now: u64,
    ) -> Result<Self, TelemetryError> {
        let memory = usize::try_from(settings.memory).unwrap_or(usize::MAX);
        Ok(Self {
            exposition: Exposition::try_new()?,
            edges: Edges::default(),
            history: Mutex::new(History::new(now, memory / 8 * HISTORY_EIGHTHS)),
            breakdowns: BreakdownRecorder::new(now, memory / 8 * BREAKDOWN_EIGHTHS),
            long_polls: settings.long_polls.iter().cloned().collect(),
            started: now,
            second: AtomicU64::new(now),
            requests: RequestLog::new(now, memory / 8 * REQUEST_LOG_EIGHTHS),
            failed_attempts: Mutex::default(),
            access_log: ArcSwapOption::from_pointee(
                access_log.map(AccessLog::try_open).transpose().map_err(TelemetryError::AccessLog)?,
            ),
            otlp: otlp::Queues::default(),
            sampler: Sampler::of_share(settings.sampling),
            version: env!("CARGO_PKG_VERSION"),
            refused: ErrorCounts::default(),
            rejected: std::array::from_fn(|_| AtomicU64::new(0)),
            datagrams: std::array::from_fn(|_| AtomicU64::new(0)),
            dropped: std::array::from_fn(|_| AtomicU64::new(0)),
            hedges: AtomicU64::new(0),
            hedges_turned_away: AtomicU64::new(0),
            authorization: AuthorizationCounts::default(),
            recent_calls: RecentCalls::new(now),
            handed_over: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            observers: Mutex::default(),
        })
    }

    /// Exports the data of the node `node` over OTLP. The caller must run the exporter.
    pub fn export(&mut self, otlp: &config::Otlp, node: &str) -> Result<Exporter, TelemetryError> {
        let (queues, exporter) = otlp::open(otlp, node)?;
        self.otlp = queues;
        Ok(exporter)
    }

    /// Finds the errors of [`Self::export`], and sends nothing.
    pub fn check_export(otlp: &config::Otlp) -> Result<(), TelemetryError> {
        otlp::open(otlp, "").map(drop)?;
        Ok(())
    }

    /// Queues log lines of programs without blocking; `None` if logs are not exported.
    pub fn log_exporter(&self) -> Option<Box<dyn Fn(Line) + Send + Sync>> {
        let queue = self.otlp.logs.clone()?;
        Some(Box::new(move |line| queue.send(line)))
    }

    /// Records a request or connection that ended without a [`RequestObserver`].
    pub fn on_request(&self, record: &RequestRecord) {
        self.on_unopened(record, Details::default());
    }

    /// Like [`Self::on_request`], for a call that `policies` denied. Every member may read their names.
    pub fn on_denied(&self, record: &RequestRecord, policies: &str) {
        policies.clone_into(&mut self.edges.of_record(record).denied_by.lock());
        self.on_request(record);
    }

    /// Notes the policies of a route's parent service by which this calling node denied a request. The request itself is
    /// recorded by its observer.
    pub fn on_denied_by_caller(&self, record: &RequestRecord, policies: &str) {
        policies.clone_into(&mut self.edges.of_record(record).denied_by.lock());
    }

    /// Remembers a call to the parent of a route that no instance of the parent serves, for `starling plan`.
    pub fn on_parent_call(&self, record: &RequestRecord) {
        self.recent_calls.record_without_edge(record);
    }

    /// Records a call that never counted as open in an edge, such as one that was refused at once.
    fn on_unopened(&self, record: &RequestRecord, details: Details<'_>) {
        let edge = self.edges.of_record(record);
        if record.method.is_none() {
            edge.unopened.fetch_add(1, Relaxed);
            edge.set_protocol(record.protocol);
        }
        self.on_finished(&edge, record, details);
    }

    fn on_attempt_failed(&self, service: &ServiceName, node: &SpiffeId, error: ErrorCode) {
        // The other node counts these errors itself, and they come in thousands.
        if !matches!(error, ErrorCode::Overloaded | ErrorCode::Denied | ErrorCode::Quota) {
            let mut failed = self.failed_attempts.lock();
            let (last, count) = failed.entry((service.clone(), node.clone())).or_insert((error, 0));
            *last = error;
            *count += 1;
        }
    }

    #[inline]
    fn is_long_poll(&self, record: &RequestRecord) -> bool {
        record.method.as_ref().is_some_and(|method| self.long_polls.contains(method, &record.target))
    }

    fn on_finished(&self, edge: &Arc<Edge>, record: &RequestRecord, details: Details<'_>) {
        let result = CallResult::of(record);
        edge.on_finished(record, result, details.is_retry);
        self.breakdowns.record(edge, record, result, details.replaced);
        if self.otlp.exports_metrics() {
            edge.durations.record(record);
        }

        if let Some(counts) = &record.backend {
            counts.add(if result.is_success() { RouteResult::Success } else { RouteResult::Failure });
        }
        edge.on_retries(record.attempts.saturating_sub(1).into());
        self.requests.write(edge, record, result, details);

        if record.direction == Direction::Inbound {
            self.recent_calls.record(record, Arc::as_ptr(edge).addr());
        }

        if let Some(spans) = &self.otlp.spans
            && record.trace.is_some_and(|hop| hop.context.is_sampled())
        {
            spans.send(record.clone());
        }

        if let Some(log) = &*self.access_log.load() {
            log.write(record);
        }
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
        self.edges.edge(Direction::Inbound, src, dst).on_audited(would_allow, 1);
    }

    /// Calls of the last hour and open connections, and whether there were more than could be stored.
    #[must_use]
    pub fn recent_calls(&self, now: SystemTime) -> (Vec<RecentCall>, bool) {
        self.recent_calls.all(now)
    }

    /// The time since which [`Self::recent_calls`] has all calls, in Unix seconds.
    #[must_use]
    pub fn recent_calls_since(&self) -> u64 {
        self.recent_calls.since()
    }

    /// Records rejected input of a local client.
    pub fn on_rejected(&self, reason: Rejected) {
        self.rejected[reason as usize].fetch_add(1, Relaxed);
    }

    /// Records dropped datagrams.
    pub fn on_dropped(&self, reason: DroppedDatagram, count: u64) {
        self.dropped[reason as usize].fetch_add(count, Relaxed);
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

    /// Notes that the node is stopping. Requests that are cancelled from now on count as cut off by the node, not by their
    /// clients.
    pub fn on_stop(&self) {
        self.is_stopped.store(true, Relaxed);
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

    /// The outbound calls that have waited for their response for a second or more.
    pub fn hanging_calls(&self) -> Vec<starling_history::HangingCalls> {
        self.edges.hanging_calls()
    }

    /// Completes a second of the history. `second`: Unix time on a clock that does not jump.
    pub fn tick(&self, second: u64) {
        let edges = self.edges.all();
        let failed = std::mem::take(&mut *self.failed_attempts.lock());

        let mut history = self.history.lock();
        history.tick(second, edges.iter().filter_map(|edge| edge.sample(second)));
        for ((service, node), (error, count)) in failed {
            history.add_failed_attempts(&service.to_string(), node.node(), error, count);
        }

        if self.second.swap(second, Relaxed) / USUAL_INTERVAL != second / USUAL_INTERVAL {
            for edge in &edges {
                edge.set_usual_p99(history.usual_p99(&edge.id));
            }
        }
        drop(history);

        self.breakdowns.tick(second);
        self.edges.remove_idle(|edge| edge.is_idle(second));
        self.requests.tick(second);
        self.exposition.upkeep();
        self.recent_calls.tick();
    }

    /// The last hour of this node.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// The requests of this node by status, instance, version and path.
    pub fn breakdowns(&self) -> MutexGuard<'_, Breakdowns> {
        self.breakdowns.tables()
    }

    /// Responds to a query of the history. `is_own`: the query comes from this node.
    pub fn report(&self, query: &Query, is_own: bool) -> Report {
        let mut report = self.history.lock().report(query, is_own);
        for edge in &self.edges.all() {
            if let Ok(at) = report.routes.binary_search_by(|reported| reported.id.cmp(&edge.id)) {
                report.routes[at].refused_by.clone_from(&edge.denied_by.lock());
                report.routes[at].limited_by.clone_from(&edge.limited_by.lock());
            }
        }
        report
    }

    /// Frames that are not on disk yet. `is_last`: the node stops.
    pub fn take_unsaved(&self, is_last: bool) -> Vec<Frame> {
        let mut frames = self.history.lock().take_unsaved(is_last);
        if is_last {
            frames.push(self.recent_calls.save(self.second.load(Relaxed)));
        }
        frames
    }

    /// Continues an earlier run. Call it before the first tick, with the oldest frame first.
    pub fn restore(&self, frame: Frame) {
        self.recent_calls.restore(&frame);
        self.history.lock().restore(frame);
    }

    /// The recent requests of this node, and the traces that it keeps.
    pub const fn requests(&self) -> &RequestLog {
        &self.requests
    }

    /// Statistics of each edge, sorted by destination, then source.
    #[must_use]
    pub fn stats(&self) -> Vec<EdgeStats> {
        let history = self.history.lock();
        let uptime = self.second.load(Relaxed).saturating_sub(self.started);
        self.edges.all().iter().map(|edge| EdgeStats::new(edge, &history, uptime)).collect()
    }

    /// All metrics in the Prometheus text format, version 0.0.4.
    #[must_use]
    pub fn render(&self) -> String {
        self.render_as(MetricsFormat::Prometheus, || {})
    }

    /// All metrics, and those that `publish` records with the macros of `metrics`. The latter are not kept.
    #[must_use]
    pub fn render_as(&self, format: MetricsFormat, publish: impl FnOnce()) -> String {
        let mut text = Text::new(format);
        self.collect(&mut text, publish);
        text.finish()
    }

    /// Like [`Self::render_as`], for the export over OTLP.
    pub fn add_points(&self, points: &mut MetricPoints<'_>, publish: impl FnOnce()) {
        self.collect(points, publish);
    }

    fn collect(&self, sink: &mut dyn SeriesSink, publish: impl FnOnce()) {
        self.with(|| {
            self.publish();
            self.observers.lock().iter().for_each(|observer| observer());
        });
        self.exposition.collect(sink, &self.edges.all(), publish);
    }

    /// The current write error of the access log, with the number of lost lines; `None` without errors.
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

        // Alerts use these, and `rate` needs a sample before the first event.
        for (code, count) in
            [(ErrorCode::Refused, 0), (ErrorCode::HopProtocol, 0)].into_iter().chain(self.refused.met())
        {
            counter!("starling_refused_total", "reason" => code.as_str()).absolute(count);
        }
        for (reason, count) in occurred(Rejected::ALL, &self.rejected) {
            counter!("starling_bad_requests_total", "reason" => reason.as_str()).absolute(count);
        }
        counter!("starling_hedges_total").absolute(self.hedges.load(Relaxed));

        for (by, result, count) in self.authorization.met() {
            counter!("starling_authorization_total", "action" => by.as_str(), "result" => result.as_str())
                .absolute(count);
        }
        counter!("starling_hedges_turned_away_total").absolute(self.hedges_turned_away.load(Relaxed));
        counter!("starling_tcp_handovers_total").absolute(self.handed_over.load(Relaxed));

        gauge!("starling_udp_flows").set(self.edges.all().iter().map(|edge| edge.open_flows()).sum::<u64>() as f64);
        for (by, count) in occurred(DatagramTransport::ALL, &self.datagrams) {
            counter!("starling_udp_sent_total", "by" => by.as_str()).absolute(count);
        }
        for (reason, count) in DroppedDatagram::ALL.iter().zip(&self.dropped) {
            counter!("starling_udp_dropped_total", "reason" => reason.as_str()).absolute(count.load(Relaxed));
        }

        if let Some(log) = &*self.access_log.load() {
            let AccessLogCounts { written, dropped_full, dropped_write } = log.counts();
            counter!("starling_access_log_lines_total").absolute(written);
            counter!("starling_access_log_dropped_total", "reason" => "queue-full").absolute(dropped_full);
            counter!("starling_access_log_dropped_total", "reason" => "write-failed").absolute(dropped_write);
        }
        self.otlp.publish();
    }
}

impl fmt::Debug for Telemetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Telemetry").field("version", &self.version).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use starling_proto::Protocol;

    use super::*;
    use crate::record::testing::record;

    const START: u64 = 1_700_000_000;

    fn telemetry(log: Option<&config::AccessLog>) -> Telemetry {
        Telemetry::try_new(log, &config::Telemetry::default(), START).unwrap()
    }

    #[test]
    fn record_becomes_metrics_log_line_and_stats() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.log");
        let telemetry = telemetry(Some(&config::AccessLog::File(path.clone())));
        telemetry.on_request(&RequestRecord { attempts: 2, ..record() });
        telemetry.tick(START + 1);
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
        assert_eq!((stats.len(), stats[0].recent.requests, stats[0].retries), (1, 1, 1));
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
            let is_it = |line: &&str| line.contains(labels) && line.starts_with("starling_") && !line.ends_with(" 0");
            let line = text.lines().find(is_it).unwrap_or_else(|| panic!("{labels} is not in\n{text}"));
            assert!(line.ends_with(&format!("}} {count}")), "{line}");
        }
    }

    fn report(telemetry: &Telemetry, second: u64) -> starling_history::RouteReport {
        telemetry.tick(START + second);
        telemetry.report(&Query { now: START + second, window: 1, ..Query::default() }, true).routes.remove(0)
    }

    #[test]
    fn open_connections_and_streams_have_their_bytes_of_each_second() {
        for (protocol, is_switched) in
            [(Protocol::Tcp, false), (Protocol::Udp, true), (Protocol::Http, true), (Protocol::Grpc, false)]
        {
            let telemetry = Arc::new(telemetry(None));
            let counts = Arc::<ByteCounts>::default();
            let method = protocol.is_http().then_some(http::Method::POST);
            let record = RequestRecord { direction: Direction::Inbound, protocol, method, bytes_out: 0, ..record() };
            let mut observer = RequestObserver::new(&telemetry, record, Instant::now());
            if is_switched {
                observer.on_switched(&counts);
            } else {
                observer.count_by(&counts);
            }
            for second in 1..=3 {
                counts.received.fetch_add(5, Relaxed);
                if protocol == Protocol::Grpc {
                    observer.on_response_data(7);
                } else {
                    _ = counts.sent.fetch_add(7, Relaxed);
                }
                let edge = report(&telemetry, second);
                assert_eq!((edge.open, edge.window.bytes_in, edge.window.bytes_out), (1, 5, 7), "{protocol}");
            }
            drop(observer);
            let edge = report(&telemetry, 4);
            assert_eq!((edge.open, edge.window.bytes_in, edge.window.bytes_out), (0, 0, 0), "{protocol}");
            assert_eq!(telemetry.render().contains("starling_requests_total{"), protocol.is_http());
        }
    }

    #[test]
    fn edge_that_made_room_comes_back_without_a_jump() {
        let telemetry = telemetry(None);
        let call = |dst: &str| telemetry.on_request(&RequestRecord { dst: dst.parse().unwrap(), ..record() });
        (0..500).for_each(|_| call("a"));
        (1..1_000).for_each(|n| call(&format!("pod-{n}")));
        for second in [1, 3_601] {
            telemetry.tick(START + second);
        }
        call("a");
        let edge = report(&telemetry, 3_602);
        assert_eq!((&*edge.id.pair.destination, edge.window.requests, telemetry.edges.all().len()), ("a", 1, 1));
    }

    #[test]
    fn same_request_of_two_callers_is_recorded_for_both() {
        let telemetry = telemetry(None);
        for caller in ["web", "cart"] {
            let src = Some(caller.parse().unwrap());
            telemetry.on_request(&RequestRecord { direction: Direction::Inbound, src, ..record() });
        }

        assert_eq!(telemetry.recent_calls(record().at).0.len(), 2);
    }

    #[test]
    fn paths_and_counts_survive_a_restart() {
        let before = telemetry(None);
        before.on_request(&RequestRecord { direction: Direction::Inbound, ..record() });
        before.tick(START + 1);
        let after = Telemetry::try_new(None, &config::Telemetry::default(), START + 5).unwrap();
        before.take_unsaved(true).into_iter().for_each(|frame| after.restore(frame));
        assert_eq!((&*after.recent_calls(record().at).0[0].path, after.recent_calls_since()), ("/cart", START));
        assert_eq!(
            after.report(&Query { now: START + 5, window: 300, ..Query::default() }, true).routes[0].window.requests,
            1
        );
    }

    #[test]
    fn rejections_are_counted_by_reason() {
        let telemetry = telemetry(None);
        telemetry.on_refused(ErrorCode::Refused);
        telemetry.on_refused(ErrorCode::HopProtocol);
        telemetry.on_refused(ErrorCode::Refused);
        telemetry.on_rejected(Rejected::BareLineFeed);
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

    #[test]
    fn only_kept_traces_become_exemplars() {
        let telemetry = telemetry(None);
        let mut rng = <rand::rngs::SmallRng as rand::SeedableRng>::seed_from_u64(1);
        for (share, status, millis, is_kept) in
            [(0.0, 200, 1, false), (1.0, 200, 2, true), (0.0, 503, 4, true), (0.0, 200, 900, true)]
        {
            let hop = Hop::below(None, Sampler::of_share(share), &mut rng);
            let duration = Duration::from_millis(millis);
            telemetry.on_request(&RequestRecord { trace: Some(hop), status, duration, ..record() });
            let exemplar =
                format!(" # {{trace_id=\"{}\"}} {} 1700000000.", hop.context.trace_id(), millis as f64 / 1e3);
            assert_eq!(
                telemetry.render_as(MetricsFormat::OpenMetrics, || {}).contains(&exemplar),
                is_kept,
                "{exemplar}"
            );
        }
        assert!(!telemetry.render().contains("trace_id"));
    }
}
