//! Explanations for users: why an endpoint gets requests or not.

use std::sync::Arc;
use std::time::Duration;

use starling_proto::{Balance, Endpoint};

use crate::load_balancing::MIN_ENDPOINTS_FOR_LOAD;
use crate::locality::PriorityLevel;
use crate::{CircuitBreakerState, Cluster, Entry, MAX_EJECTION_PERCENT, MIN_HEALTHY_PERCENT, StatsSnapshot};

/// Why an endpoint gets requests or not, for users.
#[derive(Debug, Clone)]
pub struct Explanation {
    /// The endpoint.
    pub endpoint: Arc<Endpoint>,
    /// Measurements of this node.
    pub stats: StatsSnapshot,
    /// Its last load report, however old.
    pub last_report: Option<LastLoadReport>,
    /// Other nodes whose circuit breaker for it is open.
    pub remote_trips: u32,
    /// Fraction of its full share during slow start: 0.1 to 1.
    pub slow_start: f64,
    /// Is it in the zone of this node? True for all if zones are ignored.
    pub in_local_zone: bool,
    /// Fraction of all requests that its priority level gets: 0 to 1.
    pub traffic_share: f64,
    /// Does it get requests now?
    pub chosen: bool,
    /// One short sentence.
    pub reason: String,
}

/// Last load report of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastLoadReport {
    /// Requests in flight there, including those that this node has sent since.
    pub in_flight: u32,
    /// Latency of requests there; zero: none was served yet.
    pub latency: Duration,
    /// Concurrency limit; 0: none reported.
    pub limit: u32,
    /// Time since the report.
    pub age: Duration,
}

pub(crate) fn explain(cluster: &Cluster, now: u64) -> Vec<Explanation> {
    let explain = |(at, entry): (usize, &Entry)| {
        let stats = entry.stats();
        let place = cluster.priority_levels.shares().find(|(place, _)| place.range.contains(&at));
        let (chosen, why) = reason(cluster, entry, place, now);
        let told = stats.reported_load().last(now).map(|report| LastLoadReport {
            in_flight: report.in_flight,
            latency: Duration::from_micros(report.latency_us.into()),
            limit: stats.limit(),
            age: Duration::from_nanos(report.age),
        });
        Explanation {
            endpoint: Arc::clone(entry.endpoint()),
            stats: stats.snapshot(now),
            last_report: told,
            remote_trips: stats.breaker().remote_trips(now),
            slow_start: cluster.slow_start_factor(entry, now),
            in_local_zone: cluster.zone.is_empty() || entry.endpoint().zone == cluster.zone,
            traffic_share: place.map_or(0.0, |(_, share)| share),
            chosen,
            reason: why,
        }
    };
    cluster.entries.iter().enumerate().map(explain).collect()
}

fn reason(cluster: &Cluster, entry: &Entry, place: Option<(&PriorityLevel, f64)>, now: u64) -> (bool, String) {
    let (endpoint, panic) = (entry.endpoint(), cluster.is_in_panic_mode());
    if !endpoint.healthy && !entry.is_ready() {
        return (false, "its node says that it can't serve".to_owned());
    }
    if endpoint.draining {
        return (false, "its node says that it drains".to_owned());
    }
    let failed = of_breaker(entry, now);
    if let (Some(failed), false) = (&failed, panic) {
        return (false, failed.clone());
    }
    if !endpoint.healthy {
        return (
            true,
            format!(
                "its health check fails; used all the same, as under {MIN_HEALTHY_PERCENT} % of the usual number pass"
            ),
        );
    }
    let Some((place, share)) = place else { return (false, "it can't serve".to_owned()) };
    if share <= 0.0 {
        return (false, failed.unwrap_or_else(|| of_place(cluster, place)));
    }
    if let Some(failed) = failed {
        return (true, format!("{failed}; used all the same, as over {MAX_EJECTION_PERCENT} % are left out"));
    }
    let warmth = cluster.slow_start_factor(entry, now);
    if warmth < 1.0 {
        return (true, format!("new: gets {:.0} % of its share, and more each second", warmth * 100.0));
    }
    if cluster.entries.len() == 1 {
        return (true, "ready".to_owned());
    }
    (true, of_load(cluster, entry, place, now))
}

fn of_place(cluster: &Cluster, place: &PriorityLevel) -> String {
    let tier = place.tier;
    match cluster.priority_levels.shares().find(|(_, share)| *share > 0.0) {
        Some((used, _)) if used.tier < tier => {
            format!("of tier {tier}: used when under 71 % of the tiers before it can serve")
        }
        _ if !place.is_local => {
            format!("outside zone {}: used when that is short of endpoints or full", cluster.zone)
        }
        _ => "none of its tier and zone can serve".to_owned(),
    }
}

fn of_load(cluster: &Cluster, entry: &Entry, place: &PriorityLevel, now: u64) -> String {
    let load = entry.load(now);
    if load.suspect || load.stalled {
        return "a request failed or hangs: others come first".to_owned();
    }
    if cluster.policy().balance == Balance::LeastRequest || place.range.len() < MIN_ENDPOINTS_FOR_LOAD {
        return "the better of two drawn by lot, by requests in flight and recent latency".to_owned();
    }
    if !load.fresh {
        return "told nothing of its load of late: chosen by what this node sees of it".to_owned();
    }
    let (in_flight, most) = (load.in_flight, cluster.summary.hot_threshold());
    let latency = Duration::from_secs_f64(load.latency / 1e9);
    if in_flight > most {
        format!("hot: {in_flight:.0} in flight, where most have {most:.0} or fewer: those who have fewer come first")
    } else {
        format!("{in_flight:.0} in flight, {latency:.1?} a request: chosen where those drawn beside it are slower")
    }
}

/// State of its circuit breaker, if not closed.
fn of_breaker(entry: &Entry, now: u64) -> Option<String> {
    let breaker = entry.stats().breaker();
    let failed = || match (breaker.consecutive_failures(), breaker.counts(now)) {
        (row, counts) if u64::from(row) >= counts.marked => format!("failed {row} times in a row"),
        (_, counts) => format!("failed {} of {} requests of late", counts.marked, counts.total),
    };
    match breaker.state(now) {
        CircuitBreakerState::Closed => None,
        CircuitBreakerState::Open(left) => Some(format!("{}: left out for {left:.1?}", failed())),
        CircuitBreakerState::HalfOpen(false) => Some("failed: one request will show whether it works again".to_owned()),
        CircuitBreakerState::HalfOpen(true) => {
            Some("failed: a request is under way that shows whether it works again".to_owned())
        }
    }
}
