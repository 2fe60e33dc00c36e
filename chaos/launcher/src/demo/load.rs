//! The load generator of the demo, and the statistics of its requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinHandle;

use super::service::get;

const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// On an idle machine, only a request that was affected by a fault takes longer.
pub(super) const SLOW_REQUEST: Duration = Duration::from_millis(150);

/// An open-loop load: requests are sent on schedule, without waiting for earlier ones. Stops on drop.
pub(super) struct Load {
    start: Instant,
    interval: Duration,
    samples: Arc<Mutex<Vec<Sample>>>,
    task: JoinHandle<()>,
}

impl Load {
    /// Sends `rate` requests per second to the service `web`.
    pub(super) fn start(web: SocketAddr, rate: u32) -> Self {
        let start = Instant::now();
        let interval = Duration::from_secs(1) / rate;
        let samples = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&samples);

        let task = tokio::spawn(async move {
            let mut ticks = tokio::time::interval_at(start.into(), interval);
            loop {
                let due = ticks.tick().await.into_std();
                let samples = Arc::clone(&shared);
                tokio::spawn(async move {
                    let result = get("web", web, None, CLIENT_TIMEOUT).await.map(Arc::new).map_err(drop);
                    samples.lock().push(Sample { due, latency: due.elapsed(), result });
                });
            }
        });

        Self { start, interval, samples, task }
    }

    /// Whether all requests that were due before `end` have completed.
    pub(super) fn is_complete_until(&self, end: Instant) -> bool {
        let due = end.duration_since(self.start).as_nanos().div_ceil(self.interval.as_nanos());
        self.samples.lock().iter().filter(|sample| sample.due < end).count() as u128 >= due
    }

    /// The completed requests, in the order of completion.
    pub(super) fn samples(&self) -> Vec<Sample> {
        self.samples.lock().clone()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A completed request.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    /// Scheduled time of sending.
    pub(super) due: Instant,
    /// From `due` to the end of the response.
    latency: Duration,
    /// Body of a successful response.
    result: Result<Arc<Value>, ()>,
}

impl Sample {
    /// Whether this instance is part of the call chain.
    pub(super) fn was_served_by(&self, service: &str, host: &str) -> bool {
        let mut chain = std::iter::successors(self.result.as_deref().ok(), |body| body.get("upstream"));
        chain.any(|body| body["service"] == service && body["host"] == host)
    }
}

/// Counts and latency percentiles of requests.
#[derive(Debug)]
pub(super) struct Stats {
    pub(super) requests: usize,
    pub(super) failed: usize,
    pub(super) p50: Duration,
    pub(super) p99: Duration,
    pub(super) max: Duration,
}

impl Stats {
    /// Statistics of the requests that were due from `start` on.
    pub(super) fn since(samples: &[Sample], start: Instant) -> Self {
        let selected = || samples.iter().filter(|sample| sample.due >= start);
        let mut latencies: Vec<Duration> = selected().map(|sample| sample.latency).collect();
        latencies.sort_unstable();
        let percentile = |percent| latencies.get(latencies.len().saturating_sub(1) * percent / 100).copied();
        let [p50, p99, max] = [50, 99, 100].map(|percent: usize| percentile(percent).unwrap_or_default());
        let failed = selected().filter(|sample| sample.result.is_err()).count();
        Self { requests: latencies.len(), failed, p50, p99, max }
    }
}

/// Time from `fault` to the end of the last failed or slow request; zero if there was none.
pub(super) fn failover_time(samples: &[Sample], fault: Instant) -> Duration {
    let affected = samples.iter().filter(|sample| sample.result.is_err() || sample.latency > SLOW_REQUEST);
    affected.map(|sample| (sample.due + sample.latency).saturating_duration_since(fault)).max().unwrap_or_default()
}

/// Whether this instance has served a request that was due from `start` on.
pub(super) fn has_served(samples: &[Sample], service: &str, host: &str, start: Instant) -> bool {
    samples.iter().any(|sample| sample.due >= start && sample.was_served_by(service, host))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A request that `stock` on this host has served, or a failed one.
    fn sample(due: Instant, latency_ms: u32, host: Option<&str>) -> Sample {
        let body = |host| json!({ "service": "web", "host": "a", "upstream": { "service": "stock", "host": host } });
        Sample { due, latency: latency_ms * MS, result: host.map(body).map(Arc::new).ok_or(()) }
    }

    #[test]
    fn response_names_the_host_of_each_service() {
        let sample = sample(Instant::now(), 1, Some("c"));
        assert!(sample.was_served_by("web", "a") && sample.was_served_by("stock", "c"));
        assert!(!sample.was_served_by("web", "c") && !sample.was_served_by("stock", "a"));
    }

    #[test]
    fn stats_count_requests_from_the_start_of_the_phase() {
        let start = Instant::now();
        let samples: Vec<_> = (0..100).map(|i| sample(start + i * 10 * MS, i + 1, (i != 50).then_some("b"))).collect();
        let stats = Stats::since(&samples, start);
        assert_eq!((stats.requests, stats.failed), (100, 1));
        assert_eq!((stats.p50, stats.p99, stats.max), (50 * MS, 99 * MS, 100 * MS));
        assert_eq!(Stats::since(&samples, start + 900 * MS).requests, 10);
        assert_eq!(Stats::since(&[], start).requests, 0);
    }

    #[test]
    fn failover_ends_with_the_last_failed_or_slow_request() {
        let start = Instant::now();
        let samples = [(0, 5, Some("b")), (100, 210, Some("c")), (120, 50, None), (400, 5, Some("c"))];
        let samples = samples.map(|(due, latency, host)| sample(start + due * MS, latency, host));
        let fault = start + 90 * MS;
        assert_eq!(failover_time(&samples, fault), 220 * MS);
        assert_eq!(failover_time(&samples[3..], fault), Duration::ZERO);
        assert!(has_served(&samples, "stock", "b", start));
        assert!(!has_served(&samples, "stock", "b", fault));
    }
}
