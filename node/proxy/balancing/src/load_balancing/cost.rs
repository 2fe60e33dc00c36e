//! The cost by which `balance = "load"` compares endpoints.
//!
//! The cost is mainly the number of requests in flight. Latency alone would mislead, because it depends on the request as
//! much as on the endpoint. Latency only raises the cost of an endpoint that is slower than its peers across many
//! requests.
//!
//! The cost of one more request at an endpoint is the sum of four terms. The first three are multiplied by the endpoint's
//! cost factor, which is 100 / weight, and higher during slow start.
//!
//! - Queue: the requests in flight, of all callers.
//! - Overdue requests: 2 for each, up to three requests. When an endpoint has sent no response for the service's stall
//!   timeout, the unanswered requests since its last load report are *overdue*.
//! - Slowness: `slowness - 1` for each request in flight. *Slowness* is the endpoint's latency divided by that of a fast
//!   peer, from 1 to 10.
//! - The new request itself: 1, or half of the slowness if that is more.

use std::time::Duration;

use crate::entry::quantile;
use crate::peak_ewma::REPROBE_FACTOR;
use crate::sliding_window::nanos;
use crate::{Entry, LOAD_REPORT_TTL};

/// Extra cost of each overdue request. An endpoint that sends no responses may hang, or have no free worker.
const OVERDUE_PENALTY: f64 = 2.0;
/// Maximum number of overdue requests that add to the cost. In a burst, all endpoints have many, and chance decides which
/// endpoint responds first.
const MAX_PENALIZED_OVERDUE: u32 = 3;
/// Interval at which an endpoint with several overdue requests may get another one: they may all be long polls.
const HANG_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Endpoints are compared with this quantile of their speeds: in a small service, with the fastest.
const BEST_SPEED_QUANTILE: f64 = 0.9;
/// Differences in latency that do not count, in nanoseconds.
const LATENCY_TOLERANCE: f64 = 1e6;
/// Maximum slowness. The cap limits the harm if a high latency was caused by past requests, and not by the endpoint.
const MAX_SLOWNESS: f64 = 10.0;
/// Up to this slowness, all idle endpoints have the same cost, so they take turns.
pub(crate) const MAX_IDLE_SLOWNESS: f64 = 2.0;
/// Maximum time for which an endpoint counts as slow without a new response.
const MAX_LATENCY_AGE: Duration = Duration::from_secs(5);

/// The load of a typical endpoint of a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TypicalLoad {
    /// Median number of requests in flight, scaled to an endpoint of the default weight.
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

        // Speed is 1 / latency. Endpoints that have just failed or are overdue do not count as fast peers.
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
    /// Number of overdue requests; 0 while the endpoint responds in time.
    pub(crate) overdue: u32,
    /// The endpoint's latency divided by `TypicalLoad::best_latency`; from 1 to `MAX_SLOWNESS`.
    pub(crate) slowness: f64,
    /// Number of requests in flight when the latency was measured. Slowness is charged for at most this many, because
    /// that latency says nothing about a later burst.
    measured_at: f64,
    /// Lower bound for the queue term: the typical load if the endpoint may hang, otherwise 0.
    min_queue: f64,
}

impl EndpointLoad {
    pub(crate) fn new(entry: &Entry, typical: TypicalLoad, now: u64) -> Self {
        // Without a recent report, assume the typical load. With a higher guess, the endpoint would get no request, and
        // so would never report again.
        let of_others = requests_of_others(entry, now).unwrap_or_else(|| typical.of_others / entry.cost_factor());
        let latency = lasting_latency(entry, LOAD_REPORT_TTL, now).unwrap_or(0.0);

        // An endpoint that hangs may have fewer requests in flight than peers that hold many streams. `min_queue` keeps
        // it from looking cheaper than them.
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

    /// Cost of one more request, by the formula in the module documentation. It is 1 at an idle endpoint of any weight,
    /// so that idle endpoints take turns.
    pub(crate) fn cost(&self, cost_factor: f64) -> f64 {
        let for_overdue = f64::from(self.overdue.min(MAX_PENALIZED_OVERDUE)) * OVERDUE_PENALTY;
        let for_slowness = self.in_flight.min(self.measured_at) * (self.slowness - 1.0);
        let queue = (self.in_flight * cost_factor).max(self.min_queue);
        queue + (for_overdue + for_slowness) * cost_factor + (self.slowness / MAX_IDLE_SLOWNESS).max(1.0)
    }
}

/// Requests that other nodes have in flight at an endpoint; `None` without a recent load report.
fn requests_of_others(entry: &Entry, now: u64) -> Option<f64> {
    let report = entry.stats().reported_load().fresh(now)?;
    Some(report.in_flight.saturating_sub(entry.stats().in_flight()).into())
}

/// Latency of an endpoint across many requests, in nanoseconds; `None` if it is unknown or has expired.
///
/// The value expires so that a slow endpoint is tried again. It is valid for `REPROBE_FACTOR` times the latency, but at
/// least for `min_validity` and at most for `MAX_LATENCY_AGE`.
fn lasting_latency(entry: &Entry, min_validity: Duration, now: u64) -> Option<f64> {
    let stats = entry.stats();
    let report = stats.reported_load().last(now);
    let latency = report.map_or(0, |report| report.latency_ns()).max(stats.latency_floor());

    let age = report.map_or_else(|| stats.latency().age(now), |report| report.age);
    let validity = (latency * REPROBE_FACTOR).clamp(nanos(min_validity), nanos(MAX_LATENCY_AGE));
    (latency > 0 && age < validity).then_some(latency as f64)
}
