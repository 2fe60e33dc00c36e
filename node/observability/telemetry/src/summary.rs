//! The view of the history that `starling stat` shows for one node.

use starling_history::{Counts, History};

use super::route::{Direction, Route};

/// Window of [`RouteStats::recent`], in seconds; up to ten seconds longer.
pub const RECENT_SECONDS: u64 = 300;
/// Window of [`RouteStats::rps`], and of the latencies, in seconds.
const RATE_SECONDS: u64 = 10;
const LATENCY_SECONDS: u64 = 60;

/// Statistics of a route.
#[derive(Debug, Clone, PartialEq)]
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
    /// Requests per second in the last ten full seconds.
    pub rps: f64,
    /// Median latency of the last sixty full seconds, in seconds; `None` without requests.
    pub p50: Option<f64>,
    /// The same for the 99th percentile.
    pub p99: Option<f64>,
    /// The last five minutes, up to now.
    pub recent: Counts,
    /// TCP connections and UDP flows since the node started.
    pub connections: u64,
    /// TCP connections and UDP flows that are open now.
    pub open_connections: u64,
}

impl RouteStats {
    /// `uptime`: seconds from the start of the node to the last tick of the history.
    pub(crate) fn new(route: &Route, history: &History, uptime: u64) -> Self {
        let (requests, failed) = route.totals();
        let minute = history.window(&route.id, LATENCY_SECONDS);
        let latency = |q| minute.quantile(q).map(|latency| latency.as_secs_f64());
        let mut recent = history.window(&route.id, RECENT_SECONDS);
        recent.add(&route.unsampled());
        if route.id.inbound {
            // This column has the retries that the node has sent.
            recent.retries = 0;
        }
        Self {
            direction: route.key.direction,
            src: route.key.src.as_ref().map(ToString::to_string).unwrap_or_default(),
            dst: route.key.dst_label(),
            requests,
            failed,
            retries: route.retries(),
            rps: history.window(&route.id, RATE_SECONDS).requests as f64 / uptime.clamp(1, RATE_SECONDS) as f64,
            p50: latency(0.5),
            p99: latency(0.99),
            recent,
            connections: route.connections(),
            open_connections: route.open_connections(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::Method;

    use super::*;
    use crate::RouteKey;

    fn route() -> Route {
        Route::new(RouteKey { direction: Direction::Outbound, src: None, dst: "orders".parse().ok() })
    }

    fn serve(route: &Route, n: usize, status: u16, millis: u64) {
        (0..n).for_each(|_| route.on_request(&Method::GET, status, true, Duration::from_millis(millis)));
    }

    fn stats_at(history: &mut History, route: &Route, second: u64) -> RouteStats {
        history.tick(second, route.sample(second));
        RouteStats::new(route, history, second)
    }

    #[test]
    fn rate_and_latencies_have_their_windows() {
        let (mut history, route) = (History::new(0, 1 << 20), route());
        serve(&route, 90, 200, 1);
        serve(&route, 10, 503, 100);
        stats_at(&mut history, &route, 1);
        serve(&route, 50, 200, 2);
        let stats = stats_at(&mut history, &route, 11);
        assert_eq!(
            (stats.requests, stats.failed, stats.rps, stats.p50, stats.p99),
            (150, 10, 5.0, Some(0.001), Some(0.1))
        );
        let stats = stats_at(&mut history, &route, 71);
        assert_eq!((stats.requests, stats.rps, stats.p50), (150, 0.0, None));
    }

    #[test]
    fn recent_minutes_exclude_older_requests() {
        let (mut history, route) = (History::new(0, 1 << 20), route());
        serve(&route, 10, 503, 1);
        assert_eq!(RouteStats::new(&route, &history, 0).recent.requests, 10, "nothing waits for a tick");
        let mut recent = |second: u64| {
            let recent = stats_at(&mut history, &route, second).recent;
            (recent.requests, recent.failed)
        };
        assert_eq!(recent(1), (10, 10));
        serve(&route, 30, 200, 1);
        assert_eq!([12, 300, 310, 320].map(recent), [(40, 10), (40, 10), (30, 0), (0, 0)]);
    }
}
