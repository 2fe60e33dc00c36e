//! Load balancing: least loaded by load reports (Prequal), least request (power of two choices), and the fallback over
//! all endpoints. [`Explanation`] tells users why an endpoint gets requests or not.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use starling_proto::{Balance, Endpoint, EndpointKey};

use crate::entry::EndpointLoad;
use crate::locality::PriorityLevel;
use crate::{
    CircuitBreakerState, Cluster, Entry, MAX_EJECTION_PERCENT, MIN_HEALTHY_PERCENT, Pick, PickError, StatsSnapshot,
};

/// Endpoints compared for each request. More find the best one sooner, but make callers with the same reports choose
/// the same endpoint. Measured in docs/decisions/0022.
const SAMPLE_SIZE: usize = 6;
/// With no other zone to spill over to, all endpoints of a service up to this size are compared.
const MAX_FULL_SCAN: usize = 20;
/// Endpoints searched for recent load reports if the sample has fewer than two.
const MAX_REPORT_SCAN: usize = 24;
/// One in this many requests may probe an endpoint that has been idle since it was slow. Callers with few requests have
/// few recent reports and would otherwise send everything to such endpoints.
const IDLE_PROBE_INTERVAL: usize = 32;
/// With fewer endpoints all callers have the same reports and choose the same one; least request balances better then.
pub(crate) const MIN_ENDPOINTS_FOR_LOAD: usize = 4;
/// A request may leave the local zone if the best sampled endpoint is this many times slower than the baseline latency,
/// and the remote endpoint is at least [`MIN_SPILLOVER_SPEEDUP`] times faster.
const SPILLOVER_LATENCY_FACTOR: f64 = 2.5;
const MIN_SPILLOVER_SPEEDUP: f64 = 2.0;

/// Constraints that one request puts on the choice of an endpoint.
#[derive(Debug, Clone, Copy)]
pub struct PickOptions<'a> {
    /// Endpoints that this request has tried; they are never chosen again.
    pub exclude: &'a [EndpointKey],
    /// The request can be retried, so it may probe an endpoint whose circuit breaker is half-open.
    pub may_probe: bool,
}

impl<'a, Keys: AsRef<[EndpointKey]> + ?Sized> From<&'a Keys> for PickOptions<'a> {
    /// A request that can be retried.
    fn from(exclude: &'a Keys) -> Self {
        Self { exclude: exclude.as_ref(), may_probe: true }
    }
}

/// State of the connection to an endpoint's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reachability {
    /// It works, or none was needed yet.
    Reachable,
    /// A handshake is in progress. Nothing has failed, so only equal endpoints of the same tier are preferred.
    Connecting,
    /// It is silent or has failed: the endpoint is the last resort.
    Unreachable,
}

impl From<bool> for Reachability {
    fn from(is_unreachable: bool) -> Self {
        if is_unreachable { Self::Unreachable } else { Self::Reachable }
    }
}

/// Chooses an endpoint of a cluster for one attempt.
pub(crate) struct LoadBalancer<'a, F> {
    cluster: &'a Cluster,
    options: PickOptions<'a>,
    reachability: &'a F,
    /// Panic mode: circuit breakers are ignored.
    panic: bool,
    now: u64,
}

impl<'a, F: Fn(&Endpoint) -> Reachability> LoadBalancer<'a, F> {
    pub(crate) fn new(cluster: &'a Cluster, options: PickOptions<'a>, reachability: &'a F, now: Instant) -> Self {
        let now = cluster.refresh_summary(now);
        Self { cluster, options, reachability, panic: cluster.summary.is_in_panic_mode(), now }
    }

    /// See [`Cluster::pick`].
    pub(crate) fn pick(&self, rng: &mut impl Rng) -> Result<Pick, PickError> {
        let random = rng.next_u64();
        let usual =
            self.cluster.priority_levels.pick(split(random)[1]).and_then(|place| match self.cluster.policy().balance {
                Balance::Load => self.pick_least_loaded(place, rng),
                Balance::LeastRequest => self.pick_least_request(place, rng),
            });
        let (entry, trial) = match usual {
            Some(chosen) => chosen,
            None => self.pick_any(rng)?,
        };
        // The low bits of a number whose high bits were used: random enough for jitter.
        #[allow(clippy::cast_possible_truncation)]
        let jitter = random as u16;
        Ok(Pick::new(entry.clone(), self.cluster.timeline, self.now, jitter, trial))
    }

    /// Slow path: ranks all endpoints and samples two of the best (reservoir sampling).
    #[cold]
    #[inline(never)]
    fn pick_any(&self, rng: &mut impl Rng) -> Result<Chosen<'a>, PickError> {
        let mut best: Option<(Preference, &Entry, Option<&Entry>)> = None;
        let mut seen = 0;
        for (at, entry) in self.cluster.entries.iter().enumerate() {
            if self.excludes(entry) || !self.cluster.is_candidate(entry) {
                continue;
            }

            let rank = self.preference(entry, at);
            match &mut best {
                Some((best_rank, ..)) if rank > *best_rank => {}
                Some((best_rank, first, second)) if rank == *best_rank => {
                    seen += 1;
                    // The n-th endpoint of a rank replaces one of the two samples with probability 2/n.
                    match (&second, random_below(split(rng.next_u64())[0], seen)) {
                        (None, _) | (Some(_), 1) => *second = Some(entry),
                        (Some(_), 0) => *first = entry,
                        _ => {}
                    }
                }
                _ => (best, seen) = (Some((rank, entry, None)), 1),
            }
        }
        let (Preference { rank, .. }, entry) = match best {
            None if self.cluster.is_empty() => return Err(PickError::Empty),
            None if self.cluster.candidates().next().is_none() => return Err(PickError::NoneHealthy),
            None => return Err(PickError::AllTried),
            Some((rank, only, None)) => (rank, only),
            // On a tie the first wins, so the order is random.
            Some((rank, first, Some(second))) if rng.next_u32() & 1 == 0 => (rank, self.lower_cost(first, second)),
            Some((rank, first, Some(second))) => (rank, self.lower_cost(second, first)),
        };
        // No better endpoint is left: it is used even if another request has just started the probe.
        Ok((entry, rank == Rank::HalfOpen && entry.stats().breaker().try_probe(self.now)))
    }

    /// The best of a random sample by load reports; `None` if none can be used.
    fn pick_least_loaded(&self, place: &PriorityLevel, rng: &mut impl Rng) -> Option<Chosen<'a>> {
        let entries = &self.cluster.entries[place.subset()];
        let hot_above = self.cluster.summary.hot_threshold();
        let all = if self.cluster.priority_levels.remote_level(place).is_none() { MAX_FULL_SCAN } else { SAMPLE_SIZE };
        let no_reports = hot_above.is_infinite() && (SAMPLE_SIZE..=all).contains(&entries.len());
        if entries.len() < MIN_ENDPOINTS_FOR_LOAD || no_reports {
            return self.pick_least_request(place, rng);
        }
        let mut best: Option<(&Entry, EndpointLoad)> = None;
        let (mut candidates, mut skipped, mut fresh) = ([None; 2], None, 0);
        let probes_idle = random_below(rng.next_u32(), IDLE_PROBE_INTERVAL) == 0
            && self.options.may_probe
            && self.options.exclude.is_empty();
        let mut draws = Sampler::new(entries.len(), all);
        while let Some(at) = draws.next(rng) {
            let entry = &entries[at];
            match self.admission(entry) {
                Admission::Probe => return Some((entry, true)),
                Admission::Rejected => continue,
                Admission::Allowed => {}
            }
            if self.skip_for_slow_start(entry, rng) {
                skipped = Some(entry);
                continue;
            }
            if probes_idle && entry.is_long_idle(self.now) {
                return Some((entry, false));
            }
            let mut load = entry.load(self.now);
            load.in_flight /= self.cluster.slow_start_factor(entry, self.now);
            fresh += usize::from(load.fresh);
            candidates = if candidates[0].is_none() {
                [Some(entry), None]
            } else {
                [candidates[0], candidates[1].or(Some(entry))]
            };
            if best.as_ref().is_none_or(|(_, best)| load.is_better_than(best, hot_above)) {
                best = Some((entry, load));
            }
        }
        let Some((entry, load)) = best else { return skipped.map(|entry| (entry, false)) };
        if fresh < 2 {
            let cheaper = match candidates {
                [Some(first), Some(second)] => self.lower_cost(first, second),
                _ => entry,
            };
            return Some((self.best_reported(entries, rng, hot_above).unwrap_or(cheaper), false));
        }
        if load.latency > self.cluster.baseline.baseline_latency() as f64 * SPILLOVER_LATENCY_FACTOR
            && let Some(beyond) = self.faster_remote(place, &load, rng)
        {
            return Some(beyond);
        }
        Some((entry, false))
    }

    /// Fallback for a sample with fewer than two recent reports: the best of up to six endpoints that have one.
    #[cold]
    fn best_reported<'c>(&self, entries: &'c [Entry], rng: &mut impl Rng, hot_above: f64) -> Option<&'c Entry> {
        let first = random_below(rng.next_u32(), entries.len());
        let around = entries[first..].iter().chain(&entries[..first]).take(MAX_REPORT_SCAN);
        let mut best: Option<(&Entry, EndpointLoad)> = None;
        let mut known = 0;
        for entry in around.filter(|entry| entry.stats().reported_load().fresh(self.now).is_some()) {
            // Half-open endpoints are left to the regular path, which starts the probe.
            if !entry.stats().breaker().is_closed()
                || self.admission(entry) != Admission::Allowed
                || self.skip_for_slow_start(entry, rng)
            {
                continue;
            }
            let load = entry.load(self.now);
            if best.as_ref().is_none_or(|(_, best)| load.is_better_than(best, hot_above)) {
                best = Some((entry, load));
            }
            known += 1;
            if known == SAMPLE_SIZE {
                break;
            }
        }
        if known < 2 { None } else { best.map(|(entry, _)| entry) }
    }

    /// An endpoint of another zone that is much faster than the best local one.
    fn faster_remote(&self, home: &PriorityLevel, best: &EndpointLoad, rng: &mut impl Rng) -> Option<Chosen<'a>> {
        let entries = &self.cluster.entries[self.cluster.priority_levels.remote_level(home)?.subset()];
        let entry = entries.get(random_below(rng.next_u32(), entries.len()))?;
        match self.admission(entry) {
            Admission::Probe => return Some((entry, true)),
            Admission::Rejected => return None,
            Admission::Allowed => {}
        }
        let load = entry.load(self.now);
        let is_better = !load.suspect && !load.stalled && load.latency * MIN_SPILLOVER_SPEEDUP < best.latency;
        is_better.then_some((entry, false))
    }

    /// The one of two random endpoints with the lower (in flight + 1) x latency; `None` if either cannot be used.
    fn pick_least_request(&self, place: &PriorityLevel, rng: &mut impl Rng) -> Option<Chosen<'a>> {
        let entries = &self.cluster.entries[place.subset()];
        let random = rng.next_u64();
        let (first, second) = match entries {
            [] => return None,
            [only] => {
                let way = self.admission(only);
                return (way != Admission::Rejected).then_some((only, way == Admission::Probe));
            }
            _ => {
                let [low, high] = split(random);
                let first = random_below(low, entries.len());
                let second = random_below(high, entries.len() - 1);
                (&entries[first], &entries[if second >= first { second + 1 } else { second }])
            }
        };
        match self.admission(first) {
            Admission::Probe => return Some((first, true)),
            Admission::Rejected => return None,
            Admission::Allowed => {}
        }
        match self.admission(second) {
            Admission::Probe => Some((second, true)),
            Admission::Rejected => None,
            Admission::Allowed if self.skip_for_slow_start(second, rng) => Some((first, false)),
            Admission::Allowed if self.skip_for_slow_start(first, rng) => Some((second, false)),
            Admission::Allowed => Some((self.lower_cost(first, second), false)),
        }
    }

    fn lower_cost<'c>(&self, first: &'c Entry, second: &'c Entry) -> &'c Entry {
        if self.cost(second) < self.cost(first) { second } else { first }
    }

    /// (In flight + 1) x latency in nanoseconds, scaled by weight and slow start.
    fn cost(&self, entry: &Entry) -> f64 {
        entry.stats().cost(self.now) * entry.cost_factor() / self.cluster.slow_start_factor(entry, self.now)
    }

    /// Skips a new endpoint at random: an idle one would otherwise win every comparison.
    fn skip_for_slow_start(&self, entry: &Entry, rng: &mut impl Rng) -> bool {
        if self.cluster.summary.max_slow_start_factor().is_none() {
            return false;
        }
        let warmth = self.cluster.slow_start_factor(entry, self.now);
        warmth < 1.0 && f64::from(rng.next_u32()) >= warmth * f64::from(u32::MAX)
    }

    fn preference(&self, entry: &Entry, index: usize) -> Preference {
        let reachability = (self.reachability)(entry.endpoint());
        Preference {
            rank: self.rank(entry, reachability),
            tier: if entry.is_ready() { entry.endpoint().tier } else { u8::MAX },
            is_outside_subset: self.cluster.priority_levels.is_outside_subset(index),
            reachability,
            level: self.cluster.priority_levels.index_of(index),
        }
    }

    fn rank(&self, entry: &Entry, reachability: Reachability) -> Rank {
        let endpoint = entry.endpoint();
        if reachability == Reachability::Unreachable {
            Rank::Avoided
        } else if !endpoint.healthy && !entry.is_ready() {
            Rank::Unhealthy
        } else if endpoint.draining {
            Rank::Draining
        } else if self.passes(entry) {
            Rank::Good
        } else if entry.stats().breaker().can_probe(self.now) {
            Rank::HalfOpen
        } else {
            Rank::Open
        }
    }

    /// Checks an endpoint that is ready. After [`Admission::Probe`] the caller must send the request there.
    fn admission(&self, entry: &Entry) -> Admission {
        let breaker = entry.stats().breaker();
        let passes = self.passes(entry);
        let may_pass = passes || (self.options.may_probe && breaker.can_probe(self.now));
        if !may_pass || self.excludes(entry) || self.avoids(entry) {
            return Admission::Rejected;
        }
        if passes {
            Admission::Allowed
        } else if breaker.try_probe(self.now) {
            Admission::Probe
        } else {
            Admission::Rejected
        }
    }

    /// Is its circuit breaker closed, or ignored?
    #[inline]
    fn passes(&self, entry: &Entry) -> bool {
        entry.stats().breaker().is_closed() || self.panic
    }

    fn excludes(&self, entry: &Entry) -> bool {
        self.options.exclude.contains(&entry.endpoint().key)
    }

    fn avoids(&self, entry: &Entry) -> bool {
        (self.reachability)(entry.endpoint()) != Reachability::Reachable
    }
}

/// The chosen endpoint, and whether the request probes its half-open circuit breaker.
type Chosen<'c> = (&'c Entry, bool);

/// Order of preference, field by field. Among equal endpoints, the cheaper of two random ones is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    rank: Rank,
    tier: u8,
    is_outside_subset: bool,
    reachability: Reachability,
    level: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Healthy, not draining, circuit breaker closed (or ignored in panic mode), connection responsive.
    Good,
    /// The circuit breaker is half-open and no probe is in flight.
    HalfOpen,
    /// The circuit breaker is open.
    Open,
    /// The owner drains the endpoint.
    Draining,
    /// The endpoint's health check fails.
    Unhealthy,
    /// The connection to the endpoint's node is silent.
    Avoided,
}

/// The two halves of a random number.
#[allow(clippy::cast_possible_truncation)]
const fn split(random: u64) -> [u32; 2] {
    [random as u32, (random >> 32) as u32]
}

#[allow(clippy::cast_possible_truncation)]
const fn random_below(random: u32, n: usize) -> usize {
    ((random as u64 * n as u64) >> 32) as usize
}

/// Whether a request may use an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    Allowed,
    /// The request has started the probe of the half-open circuit breaker and must be sent.
    Probe,
    /// Only if there is no alternative.
    Rejected,
}

/// Random indexes below `n`; for small `n` all indexes, from a random start.
struct Sampler {
    n: usize,
    sequential: bool,
    remaining: usize,
    random: u64,
    last: Option<usize>,
}

impl Sampler {
    fn new(n: usize, all: usize) -> Self {
        let in_turn = n <= all;
        Self { n, sequential: in_turn, remaining: if in_turn { n } else { SAMPLE_SIZE }, random: 0, last: None }
    }

    fn next(&mut self, rng: &mut impl Rng) -> Option<usize> {
        self.remaining = self.remaining.checked_sub(1)?;
        let at = match self.last {
            Some(last) if self.sequential => (last + 1) % self.n,
            _ => {
                if self.remaining % 2 == 1 || self.last.is_none() {
                    self.random = rng.next_u64();
                }
                let at = random_below(split(self.random)[self.remaining % 2], self.n);
                // The first two always differ.
                if self.last == Some(at) { (at + 1) % self.n } else { at }
            }
        };
        self.last = Some(at);
        Some(at)
    }
}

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
    /// It would get requests, but this node calls only a subset of a large service.
    pub is_outside_subset: bool,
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
        let (can_serve, mut why) = reason(cluster, entry, place, now);
        let is_outside_subset = can_serve && cluster.priority_levels.is_outside_subset(at);
        if is_outside_subset {
            "outside this node's subset of the service: used when its load grows, or the subset fails"
                .clone_into(&mut why);
        }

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
            is_outside_subset,
            chosen: can_serve && !is_outside_subset,
            reason: why,
        }
    };
    cluster.entries.iter().enumerate().map(explain).collect()
}

fn reason(cluster: &Cluster, entry: &Entry, place: Option<(&PriorityLevel, f64)>, now: u64) -> (bool, String) {
    let (endpoint, panic) = (entry.endpoint(), cluster.is_in_panic_mode());
    if endpoint.strict && !endpoint.healthy {
        return (false, "it does not pass its strict health check".to_owned());
    }
    if !endpoint.healthy && !entry.is_ready() {
        return (false, "its node says that it can't serve".to_owned());
    }
    if endpoint.draining && cluster.is_strict() && cluster.ready == 0 {
        return (true, "it drains, but no other instance passes its strict health check".to_owned());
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

#[cfg(test)]
mod tests;
