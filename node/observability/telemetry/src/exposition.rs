//! Collects the metrics of a node: those of the recorder, of the edges, and of the process.

mod help;
pub(crate) mod series;
pub(crate) mod text;

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeValLike;

use self::help::HELP;
use self::series::{Family, Kind, Labels, Recorded, SeriesSink, bounds, read_recorded};
use super::call_result::CallResult;
use super::durations::Buckets;
use super::edge::{Edge, RequestCount};

/// Time after which a time series without updates is omitted.
const IDLE_TIMEOUT: Duration = Duration::from_hours(1);

/// Maximum number of series of a node. 1,000 edges have about 35,000, and 1,500 services 12,000.
const MAX_SERIES: usize = 50_000;
/// Upper bound of the series of one edge.
const MAX_EDGE_SERIES: usize = 200;

/// Metrics of one node. Each node of a process has its own recorder; none is global.
///
/// Handles of the exporter stop counting after [`IDLE_TIMEOUT`] without use, so none is kept. Request handling counts
/// in the atomics of [`Edge`], which [`Exposition::collect`] reads directly.
#[derive(Debug)]
pub(crate) struct Exposition {
    recorder: PrometheusRecorder,
    handle: PrometheusHandle,
    started: SystemTime,
}

impl Exposition {
    pub(crate) fn try_new() -> Result<Self, BuildError> {
        let recorder = PrometheusBuilder::new()
            .set_buckets(&bounds())?
            .idle_timeout(metrics_util::MetricKindMask::ALL, Some(IDLE_TIMEOUT))
            .build_recorder();
        metrics::with_local_recorder(&recorder, || {
            for (name, help) in HELP {
                metrics::describe_gauge!(*name, *help);
            }
        });
        Ok(Self { handle: recorder.handle(), recorder, started: SystemTime::now() })
    }

    /// Runs `record` with this node's recorder, for rare events.
    pub(crate) fn with<T>(&self, record: impl FnOnce() -> T) -> T {
        metrics::with_local_recorder(&self.recorder, record)
    }

    /// Periodic maintenance of the exporter.
    pub(crate) fn upkeep(&self) {
        self.handle.run_upkeep();
    }

    /// Passes all series to `sink`. Metrics that `publish` records are not kept, so their series end with their subjects.
    pub(crate) fn collect(&self, sink: &mut dyn SeriesSink, edges: &[Arc<Edge>], publish: impl FnOnce()) {
        let current = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&current, publish);
        let recorded = self.handle.render() + &current.handle().render();

        // The gauges of each service of the mesh come last, so they are the first that do not fit.
        let is_of_service = |series: &Recorded<'_>| series.labels.iter().any(|(name, _)| *name == "dst");
        let (mut of_services, others): (Vec<_>, Vec<_>) = read_recorded(&recorded).partition(is_of_service);
        of_services.sort_unstable_by(|a, b| (a.family.name, &a.labels).cmp(&(b.family.name, &b.labels)));

        let mut collector = Collector { sink, room: MAX_SERIES - 1, omitted: 0, is_omitting: false };
        for series in others.into_iter().chain(process_series(self.started)) {
            collector.add_recorded(&series);
        }
        for edge in edges {
            collector.is_omitting = collector.room < MAX_EDGE_SERIES;
            collector.add_edge(edge);
        }
        collector.is_omitting = false;
        for series in of_services {
            collector.add_recorded(&series);
        }

        let omitted = collector.omitted as f64;
        sink.number(family("starling_series_omitted", Kind::Gauge), &[], omitted);
    }
}

fn family(name: &str, kind: Kind) -> Family<'_> {
    Family { name, kind, help: HELP.iter().find(|(known, _)| *known == name).map(|(_, help)| *help) }
}

/// Keeps the number of series below [`MAX_SERIES`].
struct Collector<'s> {
    sink: &'s mut dyn SeriesSink,
    /// Number of series that still fit.
    room: usize,
    /// Number of series that did not fit.
    omitted: usize,
    /// An edge is left out as a whole.
    is_omitting: bool,
}

impl Collector<'_> {
    /// False if these series are left out.
    const fn admit(&mut self, series: usize) -> bool {
        let fits = !self.is_omitting && self.room >= series;
        if fits {
            self.room -= series;
        } else {
            self.omitted += series;
        }
        fits
    }

    fn add_recorded(&mut self, series: &Recorded<'_>) {
        let Family { name, kind, help } = series.family;
        if self.admit(1) {
            self.sink.number(help.map_or_else(|| family(name, kind), |_| series.family), &series.labels, series.value);
        }
    }

    fn add(&mut self, name: &str, kind: Kind, labels: &[&Labels<'_>], value: u64) {
        if self.admit(1) {
            self.sink.number(family(name, kind), &labels.concat(), value as f64);
        }
    }

    fn add_edge(&mut self, edge: &Edge) {
        use Kind::{Counter, Gauge};

        // Service names are DNS labels and need no escapes.
        let src = edge.key.src_label();
        let dst = edge.key.dst_label();
        let labels = &[("direction", edge.key.direction.as_str()), ("src", &src), ("dst", &dst)][..];

        let mut requests: Vec<_> = edge.requests().collect();
        // `rate` does not see the first value of a series, so the failures of a method start at 0.
        for method in requests.iter().map(|counter| counter.method).collect::<BTreeSet<_>>() {
            for tls in [false, true] {
                let zero = RequestCount { method, status_class: "5xx", tls, count: 0 };
                if !requests.iter().any(|counter| RequestCount { count: 0, ..*counter } == zero) {
                    requests.push(zero);
                }
            }
        }
        for RequestCount { method, status_class, tls, count } in requests {
            let tls = if tls { "true" } else { "false" };
            let request = [("route", "default"), ("method", method), ("status_class", status_class), ("tls", tls)];
            self.add("starling_requests_total", Counter, &[labels, &request], count);
        }

        if CallResult::ALL.iter().any(|result| edge.results(*result) > 0) {
            for &result in CallResult::ALL {
                let count = edge.results(result);
                self.add("starling_request_results_total", Counter, &[labels, &[("result", result.as_str())]], count);
            }
        }
        for (error, count) in edge.errors.met() {
            self.add("starling_errors_total", Counter, &[labels, &[("error", error.as_str())]], count);
        }
        for (result, count) in edge.audited() {
            self.add("starling_audited_total", Counter, &[&labels[1..], &[("result", result.as_str())]], count);
        }

        if edge.latency.sum_nanos() > 0 {
            self.add("starling_retries_total", Counter, &[labels], edge.retries());
            self.add_durations(labels, &dst, edge);
        }

        let tcp = edge.tcp();
        if tcp.connections > 0 {
            self.add("starling_tcp_connections_total", Counter, &[labels], tcp.connections);
            self.add("starling_tcp_open_connections", Gauge, &[labels], tcp.open);
            self.add("starling_tcp_read_bytes_total", Counter, &[labels], tcp.read_bytes);
            self.add("starling_tcp_write_bytes_total", Counter, &[labels], tcp.write_bytes);
        }
    }

    fn add_durations(&mut self, labels: &Labels<'_>, dst: &str, edge: &Edge) {
        let family = family("starling_request_duration_seconds", Kind::Histogram);
        let exemplars = edge.exemplars();

        if !self.sink.has_detailed_histograms() {
            // The buckets, the sum and the count.
            let buckets = Buckets::from(&edge.latency);
            if self.admit(buckets.counts.len() + 2) {
                self.sink.histogram(family, labels, &buckets, &exemplars);
            }
            return;
        }

        for (kind, buckets) in edge.durations.all() {
            let mut exemplars = exemplars.clone();
            exemplars.retain(|_, exemplar| exemplar.kind == Some(kind));

            let details = kind.labels();
            let details = details.iter().map(|(name, value)| (*name, value.as_str()));
            let labels: Vec<_> = labels.iter().copied().chain([("server_address", dst)]).chain(details).collect();
            if self.admit(1) {
                self.sink.histogram(family, &labels, &buckets, &exemplars);
            }
        }
    }
}

/// The metrics of this process, named as in the Prometheus client libraries. They bypass the recorder, whose counters are
/// integers and so cannot hold CPU time.
fn process_series<'a>(started: SystemTime) -> impl Iterator<Item = Recorded<'a>> {
    use Kind::{Counter, Gauge};

    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let cpu = getrusage(UsageWho::RUSAGE_SELF).ok().map(|usage| {
        let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
        micros as f64 / 1e6
    });
    let open_fds = fs::read_dir("/proc/self/fd").ok().map(|all| all.count() as f64);
    let max_fds = getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft as f64);
    let started = started.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs_f64());

    let all = [
        ("process_cpu_seconds_total", Counter, "User and system CPU time in seconds.", cpu),
        ("process_open_fds", Gauge, "Open file descriptors.", open_fds),
        ("process_max_fds", Gauge, "Maximum number of open file descriptors.", max_fds),
        ("process_resident_memory_bytes", Gauge, "Resident memory size in bytes.", bytes(&status, "VmRSS:")),
        ("process_virtual_memory_bytes", Gauge, "Virtual memory size in bytes.", bytes(&status, "VmSize:")),
        ("process_start_time_seconds", Gauge, "Start time of the process since the Unix epoch in seconds.", started),
    ];
    all.into_iter().filter_map(|(name, kind, help, value)| {
        Some(Recorded { family: Family { name, kind, help: Some(help) }, labels: Vec::new(), value: value? })
    })
}

/// A value in kB from `/proc/self/status` (proc(5)), in bytes.
fn bytes(status: &str, name: &str) -> Option<f64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kilobytes: f64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kilobytes * 1024.0)
}

#[cfg(test)]
mod tests {
    use http::Method;
    use metrics::{counter, gauge};

    use super::text::{MetricsFormat, Text};
    use super::*;
    use crate::{Direction, EdgeKey};

    impl Exposition {
        fn render(&self, edges: &[Arc<Edge>], publish: impl FnOnce()) -> String {
            let mut text = Text::new(MetricsFormat::Prometheus);
            self.collect(&mut text, edges, publish);
            text.finish()
        }
    }

    fn edge(src: &str, dst: &str) -> Arc<Edge> {
        Arc::new(Edge::new(EdgeKey { direction: Direction::Outbound, src: src.parse().ok(), dst: dst.parse().ok() }))
    }

    #[test]
    fn requests_have_all_labels() {
        let metrics = Exposition::try_new().unwrap();
        let edge = edge("web", "orders.shop");
        (0..3).for_each(|_| edge.on_request(&Method::GET, 200, true, Duration::from_millis(2)));
        edge.on_request(&Method::POST, 503, false, Duration::from_millis(700));
        edge.on_retries(2);
        let text = metrics.render(std::slice::from_ref(&edge), || {
            gauge!("starling_members", "state" => "alive").set(3.0);
        });
        for line in [
            "starling_requests_total{direction=\"outbound\",src=\"web\",dst=\"orders.shop\",route=\"default\",method=\"GET\",status_class=\"2xx\",tls=\"true\"} 3",
            "starling_requests_total{direction=\"outbound\",src=\"web\",dst=\"orders.shop\",route=\"default\",method=\"POST\",status_class=\"5xx\",tls=\"false\"} 1",
            "starling_retries_total{direction=\"outbound\",src=\"web\",dst=\"orders.shop\"} 2",
            "starling_request_duration_seconds_bucket{direction=\"outbound\",src=\"web\",dst=\"orders.shop\",le=\"0.001\"} 0",
            "starling_request_duration_seconds_bucket{direction=\"outbound\",src=\"web\",dst=\"orders.shop\",le=\"0.0025\"} 3",
            "starling_request_duration_seconds_bucket{direction=\"outbound\",src=\"web\",dst=\"orders.shop\",le=\"1\"} 4",
            "starling_request_duration_seconds_bucket{direction=\"outbound\",src=\"web\",dst=\"orders.shop\",le=\"+Inf\"} 4",
            "starling_request_duration_seconds_sum{direction=\"outbound\",src=\"web\",dst=\"orders.shop\"} 0.706",
            "starling_request_duration_seconds_count{direction=\"outbound\",src=\"web\",dst=\"orders.shop\"} 4",
            "starling_members{state=\"alive\"} 3",
            "# TYPE starling_requests_total counter",
            "# TYPE starling_request_duration_seconds histogram",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\nis not in\n{text}");
        }
    }

    #[test]
    fn failures_start_at_zero() {
        let edge = edge("web", "orders");
        edge.on_request(&Method::GET, 200, true, Duration::from_millis(2));
        let text = Exposition::try_new().unwrap().render(&[edge], || {});
        for tls in [false, true] {
            assert!(text.contains(&format!("method=\"GET\",status_class=\"5xx\",tls=\"{tls}\"}} 0\n")), "{text}");
        }
    }

    #[test]
    fn series_above_the_limit_are_omitted_and_counted() {
        let edge = edge("web", "orders");
        for (method, class) in
            [Method::GET, Method::PUT, Method::POST].iter().flat_map(|method| (0..12).map(move |n| (method, n)))
        {
            edge.on_request(method, class / 2 * 100, class % 2 == 0, Duration::from_millis(2));
        }
        let text = Exposition::try_new().unwrap().render(&vec![edge; 1_000], || {
            gauge!("starling_ready").set(1.0);
            (0..500).for_each(|n| gauge!("starling_endpoints", "dst" => format!("s{n}")).set(1.0));
        });
        assert_eq!(text.lines().filter(|line| !line.starts_with('#')).count(), MAX_SERIES);
        assert!(text.contains("starling_ready 1\n") && text.contains("starling_series_omitted 6508\n"));
        assert_eq!(text.matches("_bucket{").count(), 17 * text.matches("_count{").count());
    }

    #[test]
    fn counter_is_the_same_on_every_scrape() {
        let metrics = Exposition::try_new().unwrap();
        let edge = edge("web", "orders");
        for n in 1..4 {
            edge.on_request(&Method::GET, 200, true, Duration::from_millis(2));
            metrics.upkeep();
            let text = metrics.render(std::slice::from_ref(&edge), || {});
            assert!(text.contains(&format!("tls=\"true\"}} {n}\n")), "{text}");
        }
    }

    #[test]
    fn samples_of_all_edges_follow_one_help_and_type_line() {
        let edges = [edge("web", "db"), edge("web", "orders")];
        for edge in &edges {
            edge.on_error(starling_proto::ErrorCode::Denied);
            edge.on_audited(false, 1);
        }
        let text = Exposition::try_new().unwrap().render(&edges, || {});
        let expected = r#"# HELP starling_audited_total Requests and connections that would have a different result if the policies in audit mode were enforced.
# TYPE starling_audited_total counter
starling_audited_total{src="web",dst="db",result="would-deny"} 1
starling_audited_total{src="web",dst="orders",result="would-deny"} 1
"#;
        assert!(text.contains(expected), "{text}");
        assert_eq!(text.matches("# TYPE starling_errors_total counter\n").count(), 1, "{text}");
    }

    #[test]
    fn nodes_of_one_process_have_separate_metrics() {
        let [a, b] = [(); 2].map(|()| Exposition::try_new().unwrap());
        a.with(|| counter!("starling_test_total").increment(1));
        assert!(a.render(&[], || {}).contains("starling_test_total 1"));
        assert!(!b.render(&[], || {}).contains("starling_test_total"));
    }

    #[test]
    fn open_connections_and_their_bytes_are_counted() {
        let metrics = Exposition::try_new().unwrap();
        let edge = edge("web", "db");
        let counts = [(); 2].map(|()| Arc::<crate::ByteCounts>::default());
        for (key, counts) in counts.iter().enumerate() {
            edge.on_start(starling_proto::Protocol::Tcp);
            edge.follow(key, crate::edge::LiveBytes::Connection(Arc::clone(counts)));
            counts.sent.store(5, std::sync::atomic::Ordering::Relaxed);
            counts.received.store(1_000, std::sync::atomic::Ordering::Relaxed);
        }
        edge.unfollow(0);
        edge.on_end(starling_proto::Protocol::Tcp);
        let text = metrics.render(std::slice::from_ref(&edge), || {});
        for (name, value) in
            [("open_connections", 1), ("read_bytes_total", 10), ("write_bytes_total", 2_000), ("connections_total", 2)]
        {
            let line = format!("starling_tcp_{name}{{direction=\"outbound\",src=\"web\",dst=\"db\"}} {value}");
            assert!(text.lines().any(|found| found == line), "{line}\nis not in\n{text}");
        }
    }

    #[test]
    fn every_process_metric_has_a_value() {
        let all: Vec<_> = process_series(UNIX_EPOCH + Duration::from_millis(1_500)).collect();
        let value = |name: &str| all.iter().find(|series| series.family.name == name).expect(name).value;
        assert!((value("process_start_time_seconds") - 1.5).abs() < 1e-9);
        assert!(value("process_open_fds") < value("process_max_fds"));
        assert!(value("process_resident_memory_bytes") < value("process_virtual_memory_bytes"));
        assert!(value("process_cpu_seconds_total") >= 0.0);
    }

    #[test]
    fn sizes_are_parsed_in_kilobytes() {
        assert_eq!(bytes("VmPeak:\t 9 kB\nVmRSS:\t    12 kB\n", "VmRSS:"), Some(12_288.0));
        assert_eq!(bytes("VmRSS:\t12\n", "VmRSS:"), None);
    }
}
