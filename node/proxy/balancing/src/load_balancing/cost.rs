//! The cost by which `balance = "load"` compares endpoints.
//!
//! It is the number of requests in flight, because a latency belongs to a request as much as to its endpoint. Latency only
//! raises the cost of an endpoint that is slower than its peers across many requests.

use std::time::Duration;

use crate::entry::quantile;
use crate::peak_ewma::REPROBE_FACTOR;
use crate::sliding_window::nanos;
use crate::{Entry, LOAD_REPORT_TTL};

/// A request counts this many times more while its endpoint responds to none: the endpoint may hang, or have no free worker.
const OVERDUE_PENALTY: f64 = 2.0;
/// In a burst, all endpoints have many overdue requests, and chance decides which one responds first.
const MAX_PENALIZED_OVERDUE: u32 = 3;
/// Interval at which an endpoint with several overdue requests may get another one: they may all be long polls.
const HANG_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Endpoints are compared with this quantile of their speeds: in a small service, with the fastest.
const BEST_SPEED_QUANTILE: f64 = 0.9;
/// Differences in latency that do not count, in nanoseconds.
const LATENCY_TOLERANCE: f64 = 1e6;
/// Limits the harm of a latency that belongs to past requests.
const MAX_SLOWNESS: f64 = 10.0;
/// Idle endpoints take turns up to this slowness.
pub(crate) const MAX_IDLE_SLOWNESS: f64 = 2.0;
/// Maximum time for which an endpoint counts as slow without a new response.
const MAX_LATENCY_AGE: Duration = Duration::from_secs(5);

/// The load of a typical endpoint of a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TypicalLoad {
    /// Requests in flight, scaled by weight.
    pub(crate) in_flight: f64,
    /// The part of `in_flight` that other nodes have sent.
    pub(crate) of_others: f64,
    /// Latency of a fast endpoint, in nanoseconds; infinite if unknown.
    pub(crate) best_latency: f64,
}

impl TypicalLoad {
    pub(crate) fn of(entries: &[Entry], now: u64) -> Self {
        let median = |requests: &dyn Fn(&Entry) -> Option<f64>| {
            quantile(entries, 0.5, now, |entry| Some(requests(entry)? * entry.cost_factor())).unwrap_or(0.0)
        };
        let own = median(&|entry| Some(entry.stats().in_flight().into()));
        let of_others = median(&|entry| requests_of_others(entry, now));

        let speed = |entry: &Entry| {
            if entry.stats().works(now) { lasting_latency(entry, MAX_LATENCY_AGE, now).map(f64::recip) } else { None }
        };
        let best_latency = quantile(entries, BEST_SPEED_QUANTILE, now, speed).map_or(f64::INFINITY, f64::recip);
        Self { in_flight: own + of_others, of_others, best_latency }
    }
}

/// The load of an endpoint, as far as this node knows it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointLoad {
    /// Requests in flight, of all callers.
    pub(crate) in_flight: f64,
    /// See [`overdue_requests`](crate::EndpointStats::overdue_requests).
    pub(crate) overdue: u32,
    /// Latency relative to the best; at least 1.
    pub(crate) slowness: f64,
    /// Requests that were in flight when the latency was measured. That latency says nothing about a burst since then.
    measured_at: f64,
    /// Lower bound for the weighted requests in flight.
    min_queue: f64,
}

impl EndpointLoad {
    pub(crate) fn new(entry: &Entry, typical: TypicalLoad, now: u64) -> Self {
        // A worse assumption would keep an endpoint from ever reporting again.
        let of_others = requests_of_others(entry, now).unwrap_or_else(|| typical.of_others / entry.cost_factor());
        let latency = lasting_latency(entry, LOAD_REPORT_TTL, now).unwrap_or(0.0);

        // An endpoint that hangs must not be preferred because its peers hold many streams.
        let overdue = entry.stats().overdue_requests(now);
        let may_hang = overdue > 1 && entry.stats().unused_for(now) < HANG_RECHECK_INTERVAL;

        Self {
            min_queue: if may_hang { typical.in_flight } else { 0.0 },
            in_flight: f64::from(entry.stats().in_flight()) + of_others,
            overdue,
            slowness: (latency / (typical.best_latency + LATENCY_TOLERANCE)).clamp(1.0, MAX_SLOWNESS),
            measured_at: entry.stats().reported_load().last(now).map_or(0.0, |report| report.reported_in_flight.into())
                + 1.0,
        }
    }

    /// Cost of one more request. It is 1 at an idle endpoint of any weight, so that idle endpoints take turns.
    pub(crate) fn cost(&self, cost_factor: f64) -> f64 {
        let for_overdue = f64::from(self.overdue.min(MAX_PENALIZED_OVERDUE)) * OVERDUE_PENALTY;
        let for_slowness = self.in_flight.min(self.measured_at) * (self.slowness - 1.0);
        let queue = (self.in_flight * cost_factor).max(self.min_queue);
        queue + (for_overdue + for_slowness) * cost_factor + (self.slowness / MAX_IDLE_SLOWNESS).max(1.0)
    }
}

/// Requests that other nodes have in flight at an endpoint, by its recent report.
fn requests_of_others(entry: &Entry, now: u64) -> Option<f64> {
    let report = entry.stats().reported_load().fresh(now)?;
    Some(report.in_flight.saturating_sub(entry.stats().in_flight()).into())
}

/// Latency of an endpoint across many requests, in nanoseconds. It expires, so that a slow endpoint is tried again, but not
/// before `min_validity`.
fn lasting_latency(entry: &Entry, min_validity: Duration, now: u64) -> Option<f64> {
    let stats = entry.stats();
    let report = stats.reported_load().last(now);
    let latency = report.map_or(0, |report| report.latency_ns()).max(stats.latency_floor());

    let age = report.map_or_else(|| stats.latency().age(now), |report| report.age);
    let validity = (latency * REPROBE_FACTOR).clamp(nanos(min_validity), nanos(MAX_LATENCY_AGE));
    (latency > 0 && age < validity).then_some(latency as f64)
}
