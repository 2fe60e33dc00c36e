//! Sums the routes that several nodes report, and fills in for nodes that have not reported.
//!
//! A route is the traffic from one service to another through one node, in one direction. A `Run` is a series of seconds
//! with the same symptom.

use std::time::Duration;

use starling_proto::ErrorCode;

use crate::diagnosis::problem::{DEGRADED_SHARE, FAILING_SHARE, Severity};
use crate::message::{RouteReport, Run, TcpReport};
use crate::{Counts, TrafficStats};

/// Maximum number of incidents, and of overdue connections, that are taken from one route.
const MAX_LIST_LENGTH: usize = 64;

/// Traffic with its symptoms.
#[derive(Debug, Clone, Default)]
pub struct Traffic {
    /// Counts of the last 10 s.
    pub(crate) recent: Counts,
    /// Counts in the window of the query.
    pub window: Counts,
    /// Requests and connections that are open now.
    pub open: u64,
    /// Time of the last traffic, in Unix seconds.
    pub last: u64,
    pub(crate) failing: Option<Run>,
    /// The latest period of refusals.
    pub refused: Option<Run>,
    pub(crate) slow: Option<Run>,
    pub(crate) over_quota: Option<Run>,
    pub(crate) timeouts: Option<Run>,
    /// The incidents of several routes may overlap.
    pub(crate) incidents: Vec<Run>,
    pub(crate) tcp: Option<TcpReport>,
    pub(crate) last_response: u64,
    pub(crate) waiting: u64,
    /// The usual 95th percentile of the latency in microseconds: the highest of all summed routes.
    pub(crate) usual_p95: u64,
    pub(crate) usual_p50: u64,
}

impl Traffic {
    /// Moves the traffic out of a route's report. Times in the future are limited to `now`.
    pub(super) fn take(route: &mut RouteReport, now: u64) -> Self {
        let past = |run: Run| Run { first: run.first.min(now), last: run.last.min(now), ..run };

        Self {
            recent: std::mem::take(&mut route.recent),
            window: std::mem::take(&mut route.window),
            open: route.open,
            waiting: route.waiting,
            last: route.last.min(now),
            failing: route.failing.map(past),
            refused: route.refused.map(past),
            slow: route.slow.map(past),
            over_quota: route.over_quota.map(past),
            timeouts: route.timeouts.map(past),
            incidents: route.incidents.drain(..).take(MAX_LIST_LENGTH).map(past).collect(),
            tcp: route.tcp.take().map(|tcp| TcpReport { slow: tcp.slow.map(past), ..tcp }),
            last_response: route.last_response.min(now),
            usual_p95: route.usual_p95,
            usual_p50: route.usual_p50,
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.recent.add(&other.recent);
        self.window.add(&other.window);
        self.open = self.open.saturating_add(other.open);
        self.waiting = self.waiting.saturating_add(other.waiting);
        self.last = self.last.max(other.last);
        self.usual_p95 = self.usual_p95.max(other.usual_p95);
        self.usual_p50 = self.usual_p50.max(other.usual_p50);
        Run::merge(&mut self.failing, other.failing);
        Run::merge(&mut self.refused, other.refused);
        Run::merge(&mut self.slow, other.slow);
        Run::merge(&mut self.over_quota, other.over_quota);
        Run::merge(&mut self.timeouts, other.timeouts);
        self.incidents.extend(&other.incidents);
        self.last_response = self.last_response.max(other.last_response);

        if let Some(other) = &other.tcp {
            let tcp = self.tcp.get_or_insert_default();
            tcp.usual_p95 = tcp.usual_p95.max(other.usual_p95);
            tcp.overdue_for = tcp.overdue_for.max(other.overdue_for);
            tcp.overdue.extend(other.overdue.iter().take(MAX_LIST_LENGTH));
            Run::merge(&mut tcp.slow, other.slow);
        }
    }

    /// Adds the calls of nodes that did not report, from what the called nodes have received.
    pub(super) fn complete(&mut self, received: &Self, has_no_caller: bool) {
        add_unreported(&mut self.recent, &received.recent);
        add_unreported(&mut self.window, &received.window);
        self.open = self.open.max(received.open);
        self.last = self.last.max(received.last);

        if has_no_caller {
            self.failing = received.failing;
            self.refused = received.refused;
            self.slow = received.slow;
            self.usual_p95 = received.usual_p95;
            self.over_quota = received.over_quota;
            self.incidents.clone_from(&received.incidents);
        }
    }

    /// Takes the TCP response times from the called nodes if the callers have none, for example because they have not reported.
    pub(super) fn add_response_times(&mut self, received: Self) {
        if self.tcp.is_none() && self.window.response_times.is_empty() {
            self.tcp = received.tcp;
            self.recent.response_times = received.recent.response_times;
            self.window.response_times = received.window.response_times;
        }
    }

    /// The total time by which the recent requests have exceeded the usual p95.
    pub(crate) fn delay(&self) -> Duration {
        self.recent.latencies().excess(Duration::from_micros(self.usual_p95))
    }

    /// Severity of the failures, timeouts and refusals in the window.
    pub fn severity(&self) -> Severity {
        let lost_share = self.window.share(self.window.losses());
        if lost_share >= FAILING_SHARE {
            return Severity::Failing;
        }
        if self.window.refused() > 0 || self.window.over_quota() > 0 {
            return Severity::Refused;
        }
        if lost_share >= DEGRADED_SHARE { Severity::Degraded } else { Severity::Ok }
    }

    /// Rates and percentiles for a window of `seconds`.
    pub fn stats(&self, seconds: u64) -> TrafficStats {
        TrafficStats { open: self.open, ..TrafficStats::new(&self.window, seconds) }
    }
}

/// Completes the calls of a pair if some callers may be missing. Callers know the result after retries, so their figures
/// count. The called nodes only add the first attempts that no caller has reported.
pub fn add_unreported(sent: &mut Counts, received: &Counts) {
    let without_retries = |attempts: u64| attempts.saturating_sub(received.retries);
    let requests = without_retries(received.requests);
    let connections = without_retries(received.connections);

    if sent.is_empty() {
        let failed = without_retries(received.failed);
        let failed_connections = without_retries(received.failed_connections);
        *sent = Counts { requests, failed, connections, failed_connections, ..received.clone() };
        return;
    }

    sent.requests = requests.max(sent.requests);
    sent.connections = connections.max(sent.connections);

    // A refused call is not retried, so the called nodes know its result.
    let unreported = |code: ErrorCode| (code.number().into(), received.error(code).saturating_sub(sent.error(code)));
    let errors = Counts::pairs([ErrorCode::Denied, ErrorCode::Quota].map(unreported));
    sent.add(&Counts { errors, ..Counts::default() });
}
