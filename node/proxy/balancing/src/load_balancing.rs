//! Load balancing: the three values of `balance`, and the fallback over all endpoints.
//!
//! A request first draws a *priority level*: the ready endpoints of one failover tier, in this node's zone or outside it.
//! `balance` then chooses within the level's *subset*, the part that this node calls. If that finds no usable endpoint,
//! `pick_any` ranks all endpoints. A *probe* is the request that tests a half-open circuit breaker.

pub(crate) mod cost;
mod explanation;

use std::time::Instant;

use rand::Rng;
use starling_proto::{Balance, Endpoint, EndpointKey};

use self::cost::{EndpointLoad, TypicalLoad};
pub use self::explanation::{Explanation, LastLoadReport};
use crate::circuit_breaker::Probe;
use crate::cluster::reported_latency;
use crate::locality::PriorityLevel;
use crate::{Cluster, Entry, Pick, PickError};

/// Endpoints compared for each request. More find the best one sooner, but make callers with the same reports choose
/// the same endpoint. See decision 22.
const SAMPLE_SIZE: usize = 6;
/// All endpoints of a service up to this size are compared.
const MAX_FULL_SCAN: usize = 20;
/// An endpoint that has just failed, or that slow start holds back, costs this many times a typical one. It still gets the
/// requests that would queue at the others.
const RELUCTANCE_FACTOR: f64 = 1.25;
/// Amount by which each pick advances the `turn` counter of an endpoint with the default weight. Among equally cheap
/// endpoints, the lowest next turn wins.
const TURN_LENGTH: f64 = 65_536.0;
/// A request may leave the local zone if its endpoints are this many times slower than the baseline latency,
/// and the remote endpoint is at least [`MIN_SPILLOVER_SPEEDUP`] times faster.
const SPILLOVER_LATENCY_FACTOR: f64 = 2.5;
const MIN_SPILLOVER_SPEEDUP: f64 = 2.0;
/// With fewer requests in flight, the latency of an endpoint is not caused by a queue.
const MIN_SPILLOVER_IN_FLIGHT: f64 = 3.0;

/// Constraints that one request puts on the choice of an endpoint.
#[derive(Debug, Clone, Copy)]
pub struct PickOptions<'a> {
    /// Endpoints that this request has tried; they are never chosen again.
    pub exclude: &'a [EndpointKey],
    /// The request can be retried, so it may probe a half-open circuit breaker at once.
    pub may_probe: bool,
}

impl PickOptions<'_> {
    /// Whether the request may test this endpoint, whose circuit breaker is not closed.
    pub(crate) fn can_probe(&self, entry: &Entry, now: u64) -> bool {
        let breaker = entry.stats().breaker();
        breaker.can_probe(now) && (self.may_probe || breaker.takes_any_probe(now))
    }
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
    /// The connection works, or none was needed yet.
    Reachable,
    /// A handshake is in progress. Nothing has failed, so only equal endpoints of the same tier are preferred.
    Connecting,
    /// The connection is silent or has failed: the endpoint is the last resort.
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
    typical: TypicalLoad,
    now: u64,
}

impl<'a, F: Fn(&Endpoint) -> Reachability> LoadBalancer<'a, F> {
    pub(crate) fn new(cluster: &'a Cluster, options: PickOptions<'a>, reachability: &'a F, now: Instant) -> Self {
        let now = cluster.refresh_summary(now);
        Self {
            cluster,
            options,
            reachability,
            panic: cluster.summary.is_in_panic_mode(),
            typical: cluster.summary.typical_load(),
            now,
        }
    }

    /// Chooses the endpoint by the service's policy, or else the best of all endpoints. [`Cluster::pick`] lists the
    /// rules.
    pub(crate) fn pick(&self, rng: &mut impl Rng) -> Result<Pick, PickError> {
        let random = rng.next_u64();
        let usual =
            self.cluster.priority_levels.pick(split(random)[1]).and_then(|level| match self.cluster.policy().balance {
                Balance::Load => self.pick_least_loaded(level, rng),
                Balance::RoundRobin => self.pick_cheapest(level, usize::MAX, rng),
                Balance::LeastRequest => self.pick_least_request(level, rng),
            });
        let (entry, probe) = match usual {
            Some(chosen) => chosen,
            None => self.pick_any(rng)?,
        };

        // The low bits of a number whose high bits were used: random enough for jitter.
        #[allow(clippy::cast_possible_truncation)]
        let jitter = random as u16;
        Ok(Pick::new(entry.clone(), self.cluster.timeline, self.now, jitter, probe))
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
                _ => {
                    best = Some((rank, entry, None));
                    seen = 1;
                }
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
        let probe = if rank == Rank::HalfOpen { entry.stats().breaker().try_probe(self.now) } else { None };
        Ok((entry, probe))
    }

    /// The cheapest endpoint of a level, or a much faster one of another zone; `None` if none can be used.
    fn pick_least_loaded(&self, level: &PriorityLevel, rng: &mut impl Rng) -> Option<Chosen<'a>> {
        match self.pick_cheapest(level, MAX_FULL_SCAN, rng)? {
            (local, None) => self.faster_remote(level, local, rng).or(Some((local, None))),
            probe => Some(probe),
        }
    }

    /// Compares up to `max_scan` endpoints, or else a random sample. Equally cheap ones take turns by weight (start-time
    /// fair queuing).
    fn pick_cheapest(&self, level: &PriorityLevel, max_scan: usize, rng: &mut impl Rng) -> Option<Chosen<'a>> {
        let entries = &self.cluster.entries[level.subset()];
        let mut sampler = Sampler::new(entries.len(), max_scan);
        let mut best: Option<((f64, u64), &Entry)> = None;
        let mut last_turn = 0;

        while let Some(index) = sampler.next(rng) {
            let entry = &entries[index];
            match self.admission(entry) {
                Admission::Probe(probe) => return Some((entry, Some(probe))),
                Admission::Rejected => continue,
                Admission::Allowed if entries.len() == 1 => return Some((entry, None)),
                Admission::Allowed => {}
            }

            let order = (self.cost(entry, self.skip_for_slow_start(entry, rng)), self.next_turn(entry));
            if best.is_none_or(|(best, _)| order < best) {
                best = Some((order, entry));
            }
            last_turn = last_turn.max(entry.stats().turn());
        }

        // The chosen endpoint moves behind all compared ones, so an endpoint that has missed turns gets no burst to catch
        // up.
        let ((_, turn), entry) = best?;
        entry.stats().set_turn(turn.max(last_turn + 1));
        Some((entry, None))
    }

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "positive, and below 2^27")]
    fn next_turn(&self, entry: &Entry) -> u64 {
        let distance = TURN_LENGTH * self.cost_factor(entry);
        entry.stats().turn() + distance as u64
    }

    /// An endpoint of another zone that is much faster than the best local one, if requests queue there.
    fn faster_remote(&self, home: &PriorityLevel, local: &Entry, rng: &mut impl Rng) -> Option<Chosen<'a>> {
        let entries = &self.cluster.entries[self.cluster.priority_levels.remote_level(home)?.subset()];
        let latency = local.reported_latency(self.now)?;
        let slow_above = self.cluster.baseline.baseline_latency() as f64 * SPILLOVER_LATENCY_FACTOR;
        let has_queue = latency > slow_above
            && EndpointLoad::new(local, self.typical, self.now).in_flight >= MIN_SPILLOVER_IN_FLIGHT
            && reported_latency(&self.cluster.entries[home.subset()], self.now) as f64 > slow_above;
        if !has_queue {
            return None;
        }

        let entry = entries.get(random_below(rng.next_u32(), entries.len()))?;
        match self.admission(entry) {
            Admission::Probe(probe) => return Some((entry, Some(probe))),
            Admission::Rejected => return None,
            Admission::Allowed => {}
        }

        let is_faster = entry.expected_latency(self.now) * MIN_SPILLOVER_SPEEDUP < latency;
        (entry.stats().works(self.now) && is_faster).then_some((entry, None))
    }

    /// The one of two random endpoints with the lower (in flight + 1) x latency; `None` if either cannot be used.
    fn pick_least_request(&self, level: &PriorityLevel, rng: &mut impl Rng) -> Option<Chosen<'a>> {
        let entries = &self.cluster.entries[level.subset()];
        let random = rng.next_u64();
        let (first, second) = match entries {
            [] | [_] => return self.pick_cheapest(level, 1, rng),
            _ => {
                let [low, high] = split(random);
                let first = random_below(low, entries.len());
                let second = random_below(high, entries.len() - 1);
                (&entries[first], &entries[if second >= first { second + 1 } else { second }])
            }
        };

        match self.admission(first) {
            Admission::Probe(probe) => return Some((first, Some(probe))),
            Admission::Rejected => return None,
            Admission::Allowed => {}
        }
        match self.admission(second) {
            Admission::Probe(probe) => Some((second, Some(probe))),
            Admission::Rejected => None,
            Admission::Allowed if self.skip_for_slow_start(second, rng) => Some((first, None)),
            Admission::Allowed if self.skip_for_slow_start(first, rng) => Some((second, None)),
            Admission::Allowed => Some((self.lower_cost(first, second), None)),
        }
    }

    fn lower_cost<'c>(&self, first: &'c Entry, second: &'c Entry) -> &'c Entry {
        if self.cost(second, false) < self.cost(first, false) { second } else { first }
    }

    /// Cost of one more request, in a unit that depends on `balance`.
    fn cost(&self, entry: &Entry, is_held_back: bool) -> f64 {
        match self.cluster.policy().balance {
            Balance::Load => {
                let cost = EndpointLoad::new(entry, self.typical, self.now).cost(self.cost_factor(entry));
                // An endpoint that fails quickly has nothing in flight, and would look cheapest. So it costs more than a
                // typical one.
                if is_held_back || entry.stats().latency().is_penalty(self.now) {
                    cost.max(self.typical.in_flight + 1.0) * RELUCTANCE_FACTOR
                } else {
                    cost
                }
            }
            Balance::LeastRequest => entry.stats().cost(self.now) * self.cost_factor(entry),
            Balance::RoundRobin => 0.0,
        }
    }

    /// Above 1 for an endpoint with a low weight, or in slow start.
    fn cost_factor(&self, entry: &Entry) -> f64 {
        entry.cost_factor() / self.cluster.slow_start_factor(entry, self.now)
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
        } else if !endpoint.is_healthy() && !entry.is_ready() {
            Rank::Unhealthy
        } else if endpoint.is_draining() {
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
        let passes = self.passes(entry);
        let may_pass = passes || self.options.can_probe(entry, self.now);
        if !may_pass || self.excludes(entry) || self.avoids(entry) {
            return Admission::Rejected;
        }
        if passes {
            Admission::Allowed
        } else {
            entry.stats().breaker().try_probe(self.now).map_or(Admission::Rejected, Admission::Probe)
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

/// The chosen endpoint, and the probe if the request tests its half-open circuit breaker.
type Chosen<'c> = (&'c Entry, Option<Probe>);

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
    Probe(Probe),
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
    fn new(n: usize, max_scan: usize) -> Self {
        let sequential = n <= max_scan;
        Self { n, sequential, remaining: if sequential { n } else { SAMPLE_SIZE }, random: 0, last: None }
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

#[cfg(test)]
mod tests;
