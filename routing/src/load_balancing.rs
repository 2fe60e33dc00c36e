use std::time::Instant;

use rand::Rng;
use starling_proto::{Balance, Endpoint, EndpointKey};

use self::endpoint_filter::EndpointFilter;
pub(crate) use self::least_loaded::MIN_ENDPOINTS_FOR_LOAD;
use crate::{Cluster, Entry, Pick, PickError};

mod endpoint_filter;
mod least_loaded;
mod least_request;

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

/// The chosen endpoint, and whether the request probes its half-open circuit breaker.
type Chosen<'c> = (&'c Entry, bool);

/// Order of preference. The best rank that has an endpoint is used, within it the first priority level, and within that
/// the cheaper of two random endpoints.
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

impl Cluster {
    /// Chooses the endpoint for one attempt, by the load-balancing policy of the service ([`Balance`]):
    ///
    /// - `Load`: of six random endpoints, the best by their load reports (hot-cold rule of Prequal, NSDI'24): the
    ///   fastest of those that are not hot, else the one with the fewest requests in flight. With fewer than two
    ///   reports or only two endpoints, as `LeastRequest`.
    /// - `LeastRequest`: of two random endpoints, the one with the lower (in flight + 1) x latency (power of two
    ///   choices over peak EWMA).
    ///
    /// `avoid` returns true if the connection to an endpoint's node is silent; such an endpoint is the last resort. It
    /// is called up to seven times, or once more for each endpoint, so it must be cheap.
    ///
    /// Endpoints that are draining, unhealthy or whose circuit breaker is not closed are skipped unless nothing better
    /// is left. If the circuit breakers of over half are not closed, circuit breakers are ignored (panic mode). A
    /// half-open endpoint gets one request at a time.
    ///
    /// No allocation. The usual case reads up to seven endpoints; all are read only if none of those can be used.
    ///
    /// # Errors
    /// If the service has no endpoint, or all were excluded.
    pub fn pick<'a>(
        &self,
        wanted: impl Into<PickOptions<'a>>,
        avoid: impl Fn(&Endpoint) -> bool,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Result<Pick, PickError> {
        let now = self.timeline.nanos(now);
        self.summary.refresh_if_due(self, now);
        let random = rng.next_u64();
        let gate =
            EndpointFilter { options: wanted.into(), is_avoided: &avoid, panic: self.summary.is_in_panic_mode(), now };
        let usual = self.priority_levels.pick(split(random)[1]).and_then(|place| match self.policy().balance {
            Balance::Load => self.pick_least_loaded(place, &gate, rng),
            Balance::LeastRequest => self.pick_least_request(place, &gate, rng),
        });
        let (entry, trial) = match usual {
            Some(chosen) => chosen,
            None => self.pick_any(&gate, rng)?,
        };
        // The low bits of a number whose high bits were used: random enough for jitter.
        #[allow(clippy::cast_possible_truncation)]
        let jitter = random as u16;
        Ok(Pick::new(entry.clone(), self.timeline, now, jitter, trial))
    }

    /// Slow path: ranks all endpoints and samples two of the best (reservoir sampling).
    #[cold]
    #[inline(never)]
    fn pick_any(
        &self,
        gate: &EndpointFilter<'_, impl Fn(&Endpoint) -> bool>,
        rng: &mut impl Rng,
    ) -> Result<Chosen<'_>, PickError> {
        let mut best: Option<((Rank, usize), &Entry, Option<&Entry>)> = None;
        let mut seen = 0;
        for (at, entry) in self.entries.iter().enumerate().filter(|(_, entry)| !gate.excludes(entry)) {
            let rank = (rank(entry, gate), self.priority_levels.index_of(at));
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
        let ((rank, _), entry) = match best {
            None if self.is_empty() => return Err(PickError::Empty),
            None => return Err(PickError::AllTried),
            Some((rank, only, None)) => (rank, only),
            // On a tie the first wins, so the order is random.
            Some((rank, first, Some(second))) if rng.next_u32() & 1 == 0 => {
                (rank, self.lower_cost(first, second, gate.now))
            }
            Some((rank, first, Some(second))) => (rank, self.lower_cost(second, first, gate.now)),
        };
        // No better endpoint is left: it is used even if another request has just started the probe.
        Ok((entry, rank == Rank::HalfOpen && entry.stats().breaker().try_probe(gate.now)))
    }
}

fn rank(entry: &Entry, gate: &EndpointFilter<'_, impl Fn(&Endpoint) -> bool>) -> Rank {
    let endpoint = entry.endpoint();
    if gate.avoids(entry) {
        Rank::Avoided
    } else if !endpoint.healthy && !entry.is_ready() {
        Rank::Unhealthy
    } else if endpoint.draining {
        Rank::Draining
    } else if gate.passes(entry) {
        Rank::Good
    } else if entry.stats().breaker().can_probe(gate.now) {
        Rank::HalfOpen
    } else {
        Rank::Open
    }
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

#[cfg(test)]
mod least_loaded_tests;
#[cfg(test)]
mod tests;
