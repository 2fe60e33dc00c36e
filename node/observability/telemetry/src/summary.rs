//! The view of the history that `starling stat` shows for one node.

use starling_history::{Counts, History};

use super::{Direction, Edge};

/// Window of [`EdgeStats::recent`], in seconds; up to ten seconds longer.
pub const RECENT_SECONDS: u64 = 300;
/// Window of [`EdgeStats::rps`], and of the latencies, in seconds.
const RATE_SECONDS: u64 = 10;
const LATENCY_SECONDS: u64 = 60;

/// Statistics of an edge.
#[derive(Debug, Clone, PartialEq)]
pub struct EdgeStats {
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
    /// Share of the calls that were served since the node started.
    pub success: Option<f64>,
    /// Retries since the node started.
    pub retries: u64,
    /// Requests per second in the last ten full seconds.
    pub rps: f64,
    /// Median latency of the last sixty full seconds, in seconds; `None` without requests.
    pub p50: Option<f64>,
    /// 99th percentile of the latency in the same period.
    pub p99: Option<f64>,
    /// The last five minutes, up to now.
    pub recent: Counts,
    /// TCP connections and UDP flows since the node started.
    pub connections: u64,
    /// TCP connections and UDP flows that are open now.
    pub open_connections: u64,
}

impl EdgeStats {
    /// `uptime`: seconds from the start of the node to the last tick of the history.
    pub(crate) fn new(edge: &Edge, history: &History, uptime: u64) -> Self {
        let (total, unsampled) = edge.total_and_unsampled();
        let total = with_withdrawn(total);
        let minute = history.window(&edge.id, LATENCY_SECONDS);
        let latency = |q| minute.shown_quantile(q).map(|latency| latency.as_secs_f64());
        let mut recent = history.window(&edge.id, RECENT_SECONDS);
        recent.add(&unsampled);
        if edge.id.inbound {
            // This column has the retries that the node has sent.
            recent.retries = 0;
        }
        Self {
            direction: edge.key.direction,
            src: edge.key.src.as_ref().map_or_default(ToString::to_string),
            dst: edge.key.dst_label(),
            requests: total.requests,
            failed: total.failed,
            success: total.success(),
            retries: edge.retries(),
            rps: history.window(&edge.id, RATE_SECONDS).requests as f64 / uptime.clamp(1, RATE_SECONDS) as f64,
            p50: latency(0.5),
            p99: latency(0.99),
            recent: with_withdrawn(recent),
            connections: edge.connections(),
            open_connections: edge.open_connections(),
        }
    }
}

/// Counts all cancelled requests as abandoned. Inbound rows describe attempts, and one that the caller withdrew was not
/// served.
fn with_withdrawn(counts: Counts) -> Counts {
    Counts { abandoned: counts.cancelled, ..counts }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::Method;

    use super::*;
    use crate::{CallResult, EdgeKey};

    fn edge() -> Edge {
        Edge::new(EdgeKey { direction: Direction::Outbound, src: None, dst: "orders".parse().ok() })
    }

    fn serve(edge: &Edge, n: usize, status: u16, millis: u64) {
        (0..n).for_each(|_| edge.on_request(&Method::GET, status, true, Duration::from_millis(millis)));
    }

    fn stats_at(history: &mut History, edge: &Edge, second: u64) -> EdgeStats {
        history.tick(second, edge.sample(second));
        EdgeStats::new(edge, history, second)
    }

    #[test]
    fn rate_and_latencies_have_their_windows() {
        let mut history = History::new(0, 1 << 20);
        let edge = edge();
        serve(&edge, 90, 200, 1);
        serve(&edge, 10, 503, 100);
        stats_at(&mut history, &edge, 1);
        serve(&edge, 50, 200, 2);
        let stats = stats_at(&mut history, &edge, 11);
        assert_eq!(
            (stats.requests, stats.failed, stats.rps, stats.p50, stats.p99),
            (150, 10, 5.0, Some(0.001), Some(0.1))
        );
        let stats = stats_at(&mut history, &edge, 71);
        assert_eq!((stats.requests, stats.rps, stats.p50), (150, 0.0, None));
    }

    #[test]
    fn withdrawn_attempts_lower_the_success_of_their_host_only() {
        let edge = Edge::new(EdgeKey { direction: Direction::Inbound, src: None, dst: "orders".parse().ok() });
        serve(&edge, 1, 200, 1);
        edge.on_finished(&crate::record::testing::record(), CallResult::Abandoned, false);

        let stats = stats_at(&mut History::new(0, 1 << 20), &edge, 1);
        assert_eq!((stats.success, stats.recent.success()), (Some(0.5), Some(0.5)));
        assert_eq!(edge.total_and_unsampled().0.abandoned, 0);
    }

    #[test]
    fn recent_minutes_exclude_older_requests() {
        let mut history = History::new(0, 1 << 20);
        let edge = edge();
        serve(&edge, 10, 503, 1);
        assert_eq!(EdgeStats::new(&edge, &history, 0).recent.requests, 10, "nothing waits for a tick");
        let mut recent = |second: u64| {
            let recent = stats_at(&mut history, &edge, second).recent;
            (recent.requests, recent.failed)
        };
        assert_eq!(recent(1), (10, 10));
        serve(&edge, 30, 200, 1);
        assert_eq!([12, 300, 310, 320].map(recent), [(40, 10), (40, 10), (30, 0), (0, 0)]);
    }
}
