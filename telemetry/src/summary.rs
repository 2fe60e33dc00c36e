use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::latency_histogram::{BUCKETS, quantile};
use super::route::{Direction, Route, RouteKey};

/// Maximum window of a summary, in seconds.
pub const MAX_WINDOW_SECONDS: u64 = 60;

/// Window of [`RouteStats::recent`], in seconds; up to `MARK_SECONDS` longer.
pub const RECENT_SECONDS: u64 = 300;
/// Minimum interval between stored totals, in seconds.
const MARK_SECONDS: u64 = 10;
/// Time without traffic after which a route may make room for another one, in seconds.
const IDLE_SECONDS: u64 = 3_600;

/// Statistics of a route for `starling stat`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RouteStats {
    /// Direction.
    pub direction: Direction,
    /// Calling service; empty if unknown.
    pub src: String,
    /// Called service.
    pub dst: String,
    /// Requests since the node started.
    pub requests: u64,
    /// Responses with status 5xx.
    pub failed: u64,
    /// Retries since the node started.
    pub retries: u64,
    /// The last ten full seconds.
    pub last_10s: WindowStats,
    /// The last sixty full seconds.
    pub last_60s: WindowStats,
    /// The last five minutes.
    pub recent: Totals,
    /// TCP connections and UDP flows since the node started.
    pub connections: u64,
    /// TCP connections and UDP flows that are open now.
    pub open_connections: u64,
}

/// Counters of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Totals {
    /// Requests.
    pub requests: u64,
    /// Responses with status 5xx.
    pub failed: u64,
    /// Retries.
    pub retries: u64,
    /// New TCP connections and UDP flows.
    pub connections: u64,
}

impl Totals {
    fn of(route: &Route) -> Self {
        let (requests, failed) = route.totals();
        Self { requests, failed, retries: route.retries(), connections: route.connections() }
    }

    const fn since(self, before: Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(before.requests),
            failed: self.failed.saturating_sub(before.failed),
            retries: self.retries.saturating_sub(before.retries),
            connections: self.connections.saturating_sub(before.connections),
        }
    }

    /// Fraction of responses without status 5xx, 0 to 1; `None` without requests.
    // Counts stay far below 2^52.
    #[allow(clippy::cast_precision_loss)]
    pub fn success(self) -> Option<f64> {
        (self.requests > 0).then(|| 1.0 - self.failed as f64 / self.requests as f64)
    }
}

/// Statistics of a time window.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct WindowStats {
    /// Number of requests.
    pub requests: u64,
    /// Fraction of responses without status 5xx, 0 to 1; `None` without requests.
    pub success: Option<f64>,
    /// Requests per second.
    pub rps: f64,
    /// Median latency in seconds, at most an eighth too high; `None` without requests.
    pub p50: Option<f64>,
    /// 99th percentile of the latency in seconds, likewise.
    pub p99: Option<f64>,
}

/// Statistics of each route for each of the last sixty seconds. Updated once a second from the routes' counters, so
/// requests have no additional cost.
#[derive(Debug)]
pub(crate) struct LatencySummary {
    began: Instant,
    /// Number of the last completed second.
    last: u64,
    routes: BTreeMap<RouteKey, History>,
}

/// One route: its counters at the last tick, and the previous seconds.
#[derive(Debug)]
struct History {
    sum_nanos: u64,
    counts: Box<[u64; BUCKETS]>,
    totals: (u64, u64),
    seconds: VecDeque<Second>,
    /// Totals at some points within the last minutes, and the latest one before.
    marks: VecDeque<(u64, Totals)>,
}

/// Changes of the counters in one second; only non-empty buckets.
#[derive(Debug)]
struct Second {
    number: u64,
    buckets: Box<[(u8, u64)]>,
    requests: u64,
    failed: u64,
}

impl LatencySummary {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { began: now, last: 0, routes: BTreeMap::new() }
    }

    /// Completes a second. A late tick assigns everything since the last one to this second.
    pub(crate) fn tick<'r>(&mut self, routes: impl Iterator<Item = &'r Route>, now: Instant) {
        // Ticks are slightly early or late; rounding gives each its own number.
        let number = (now.saturating_duration_since(self.began) + Duration::from_millis(500)).as_secs();
        self.last = number;
        // Histories of removed routes are dropped.
        let mut before = std::mem::take(&mut self.routes);
        for route in routes {
            let (key, mut history) =
                before.remove_entry(&route.key).unwrap_or_else(|| (route.key.clone(), History::default()));
            history.feed(route, number);
            self.routes.insert(key, history);
        }
    }

    /// Whether a route has had no traffic for [`IDLE_SECONDS`].
    pub(crate) fn is_idle(&self, route: &Route) -> bool {
        let changed = self.routes.get(&route.key).and_then(|history| history.marks.back());
        route.open_connections() == 0 && changed.is_some_and(|(at, _)| at + IDLE_SECONDS <= self.last)
    }

    /// Statistics of a route, as of the last tick; totals since the start are current.
    pub(crate) fn stats(&self, route: &Route) -> RouteStats {
        let number = self.last;
        let history = self.routes.get(&route.key);
        let window = |seconds| history.map_or_else(WindowStats::default, |history| history.window(number, seconds));
        let (requests, failed) = route.totals();
        RouteStats {
            direction: route.key.direction,
            src: route.key.src.as_ref().map(ToString::to_string).unwrap_or_default(),
            dst: route.key.dst_label(),
            requests,
            failed,
            retries: route.retries(),
            last_10s: window(10),
            last_60s: window(MAX_WINDOW_SECONDS),
            recent: Totals::of(route).since(history.map_or_else(Totals::default, |history| history.before(number))),
            connections: route.connections(),
            open_connections: route.open_connections(),
        }
    }
}

impl Default for History {
    fn default() -> Self {
        Self {
            sum_nanos: 0,
            counts: Box::new([0; BUCKETS]),
            totals: (0, 0),
            seconds: VecDeque::new(),
            marks: VecDeque::new(),
        }
    }
}

impl History {
    /// Stores the totals if they changed.
    fn mark(&mut self, totals: Totals, number: u64) {
        let last = self.marks.back();
        if last.is_none_or(|(at, known)| number >= at + MARK_SECONDS && *known != totals) {
            self.marks.push_back((number, totals));
        }
        while self.marks.get(1).is_some_and(|(at, _)| at + RECENT_SECONDS <= number) {
            self.marks.pop_front();
        }
    }

    /// Totals before the window of recent minutes.
    fn before(&self, number: u64) -> Totals {
        let before = self.marks.front().filter(|(at, _)| at + RECENT_SECONDS <= number);
        before.map_or_else(Totals::default, |(_, totals)| *totals)
    }

    fn feed(&mut self, route: &Route, number: u64) {
        self.mark(Totals::of(route), number);
        while self.seconds.front().is_some_and(|second| second.number + MAX_WINDOW_SECONDS <= number) {
            self.seconds.pop_front();
        }
        let (sum_nanos, totals) = (route.latency.sum_nanos(), route.totals());
        if (sum_nanos, totals) == (self.sum_nanos, self.totals) {
            return;
        }
        let counts = route.latency.counts();
        let grown = |(at, (now, before)): (usize, (&u64, &u64))| {
            let bucket = u8::try_from(at).expect("there are 226 buckets");
            (now > before).then(|| (bucket, now - before))
        };
        let buckets = counts.iter().zip(self.counts.iter()).enumerate().filter_map(grown).collect();
        // A route that was removed and added again within a second begins at 0.
        let (requests, failed) = (totals.0.saturating_sub(self.totals.0), totals.1.saturating_sub(self.totals.1));
        self.seconds.push_back(Second { number, buckets, requests, failed });
        (self.sum_nanos, self.totals) = (sum_nanos, totals);
        *self.counts = counts;
    }

    // Counts stay far below 2^52.
    #[allow(clippy::cast_precision_loss)]
    fn window(&self, number: u64, seconds: u64) -> WindowStats {
        let mut counts = [0; BUCKETS];
        let (mut requests, mut failed) = (0, 0);
        for second in self.seconds.iter().filter(|second| second.number + seconds > number) {
            requests += second.requests;
            failed += second.failed;
            for (bucket, count) in &second.buckets {
                counts[usize::from(*bucket)] += count;
            }
        }
        let latency = |q| quantile(&counts, q).map(|latency| latency.as_secs_f64());
        WindowStats {
            requests,
            success: (requests > 0).then(|| 1.0 - failed as f64 / requests as f64),
            rps: requests as f64 / seconds.min(number.max(1)) as f64,
            p50: latency(0.5),
            p99: latency(0.99),
        }
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn route() -> Route {
        Route::new(RouteKey { direction: Direction::Outbound, src: None, dst: "orders".parse().ok() })
    }

    fn serve(route: &Route, n: usize, status: u16, millis: u64) {
        (0..n).for_each(|_| route.on_request(&Method::GET, status, true, Duration::from_millis(millis)));
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn window_contains_exactly_its_seconds() {
        let (start, route) = (Instant::now(), route());
        let mut summary = LatencySummary::new(start);
        serve(&route, 90, 200, 1);
        serve(&route, 10, 503, 100);
        summary.tick([&route].into_iter(), start + SECOND);
        serve(&route, 50, 200, 2);
        summary.tick([&route].into_iter(), start + 11 * SECOND);
        let stats = summary.stats(&route);
        assert_eq!((stats.requests, stats.failed), (150, 10));
        let last = stats.last_10s;
        assert_eq!(
            (last.requests, last.success, last.rps, last.p50, last.p99),
            (50, Some(1.0), 5.0, Some(0.002), Some(0.002))
        );
        let minute = stats.last_60s;
        assert_eq!((minute.requests, minute.p50, minute.p99), (150, Some(0.001), Some(0.1)));
        assert!((minute.success.unwrap() - 140.0 / 150.0).abs() < 1e-9);
    }

    #[test]
    fn recent_minutes_exclude_older_requests() {
        let (start, route) = (Instant::now(), route());
        let mut summary = LatencySummary::new(start);
        serve(&route, 10, 503, 1);
        assert_eq!(summary.stats(&route).recent.requests, 10, "nothing waits for a tick");
        let mut recent = |route: &Route, second: u32| {
            summary.tick([route].into_iter(), start + SECOND * second);
            let recent = summary.stats(route).recent;
            (recent.requests, recent.failed)
        };
        assert_eq!(recent(&route, 1), (10, 10));
        serve(&route, 30, 200, 1);
        for second in 2..=300 {
            assert_eq!(recent(&route, second), (40, 10), "{second}");
        }
        assert_eq!(recent(&route, 301), (30, 0));
        assert_eq!(recent(&route, 330), (0, 0));
        assert_eq!(summary.stats(&route).requests, 40);
    }

    #[test]
    fn success_and_latency_need_requests() {
        let (start, route) = (Instant::now(), route());
        let mut summary = LatencySummary::new(start);
        assert_eq!(summary.stats(&route).last_10s, WindowStats::default());
        serve(&route, 1, 200, 1);
        (1..=70).for_each(|n| summary.tick([&route].into_iter(), start + SECOND * n));
        let stats = summary.stats(&route);
        assert_eq!((stats.requests, stats.last_60s), (1, WindowStats::default()));
        assert!(summary.routes[&route.key].seconds.is_empty(), "what is out of the window is let go");
    }

    #[test]
    fn stats_are_machine_readable() {
        let (start, route) = (Instant::now(), route());
        let json = serde_json::to_value(LatencySummary::new(start).stats(&route)).unwrap();
        assert_eq!((json["dst"].as_str(), json["direction"].as_str()), (Some("orders"), Some("outbound")));
        assert!(json["last_10s"]["p99"].is_null());
    }

    #[test]
    fn route_is_idle_after_an_hour_without_requests_or_connections() {
        let (start, route) = (Instant::now(), route());
        let mut summary = LatencySummary::new(start);
        let mut is_idle_at = |second: u32| {
            summary.tick([&route].into_iter(), start + SECOND * second);
            summary.is_idle(&route)
        };
        assert_eq!([1, 3_600, 3_601].map(&mut is_idle_at), [false, false, true]);
        route.on_flow_open();
        assert_eq!([3_602, 8_000].map(&mut is_idle_at), [false, false]);
        route.on_flow_close();
        assert!(is_idle_at(8_001));
    }
}
