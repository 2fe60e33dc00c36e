//! Admission policies: the limiter of this crate, and others for comparison.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_balancing::{ConcurrencyLimit, ConcurrencyLimiter, ConcurrencyPermit, Timeline};
use starling_proto::Priority;

pub trait Control {
    type Token;
    fn try_begin(&mut self, patience: Duration, now: Instant) -> Option<Self::Token>;
    fn on_answer(&mut self, token: Self::Token, now: Instant);
    fn on_cancelled(&mut self, token: Self::Token, now: Instant);
    /// 0: none.
    fn limit(&self) -> u32;
}

pub struct Starling(Arc<ConcurrencyLimiter>);

impl Starling {
    pub fn new(start: Instant) -> Self {
        Self(Arc::new(ConcurrencyLimiter::new(ConcurrencyLimit::ADAPTIVE, Timeline::starting(start))))
    }
}

impl Control for Starling {
    type Token = ConcurrencyPermit;

    fn try_begin(&mut self, patience: Duration, now: Instant) -> Option<ConcurrencyPermit> {
        self.0.try_begin(Priority::High, patience, now).ok()
    }

    fn on_answer(&mut self, permit: ConcurrencyPermit, now: Instant) {
        permit.on_response(now);
    }

    fn on_cancelled(&mut self, permit: ConcurrencyPermit, now: Instant) {
        permit.on_cancelled(now);
    }

    fn limit(&self) -> u32 {
        self.0.limit()
    }
}

/// Common part of limits based on round-trip times.
pub struct Adaptive<A> {
    algorithm: A,
    limit: f64,
    in_flight: u32,
}

pub trait Algorithm {
    /// The next limit, after an answer that took `rtt` seconds with so many in flight.
    fn next(&mut self, limit: f64, rtt: f64, in_flight: u32) -> f64;
    /// After a request that nobody waited for to the end.
    fn on_dropped(&mut self, limit: f64) -> f64;
}

impl<A: Algorithm> Adaptive<A> {
    pub fn new(algorithm: A) -> Self {
        Self { algorithm, limit: 1_000.0, in_flight: 0 }
    }
}

impl<A: Algorithm> Control for Adaptive<A> {
    type Token = Instant;

    fn try_begin(&mut self, _: Duration, now: Instant) -> Option<Instant> {
        let free = f64::from(self.in_flight) < self.limit;
        self.in_flight += u32::from(free);
        free.then_some(now)
    }

    fn on_answer(&mut self, began: Instant, now: Instant) {
        self.limit = self.algorithm.next(self.limit, (now - began).as_secs_f64(), self.in_flight).clamp(1.0, 10_000.0);
        self.in_flight -= 1;
    }

    fn on_cancelled(&mut self, _: Instant, _: Instant) {
        self.limit = self.algorithm.on_dropped(self.limit).clamp(1.0, 10_000.0);
        self.in_flight -= 1;
    }

    fn limit(&self) -> u32 {
        self.limit as u32
    }
}

/// Gradient of the latest latency over its long-term mean (Netflix concurrency-limits, "Gradient2"), with its defaults.
#[derive(Default)]
pub struct Gradient {
    long: f64,
    seen: f64,
}

impl Algorithm for Gradient {
    fn next(&mut self, limit: f64, rtt: f64, in_flight: u32) -> f64 {
        self.seen += 1.0;
        // A mean at first, then an average over 600.
        self.long += (rtt - self.long) / self.seen.min(300.0);
        if self.long / rtt > 2.0 {
            self.long *= 0.95;
        }
        if f64::from(in_flight) < limit / 2.0 {
            return limit;
        }
        let gradient = (1.5 * self.long / rtt).clamp(0.5, 1.0);
        limit * 0.8 + (limit * gradient + 4.0) * 0.2
    }

    fn on_dropped(&mut self, limit: f64) -> f64 {
        limit
    }
}

/// TCP Vegas applied to requests (Netflix concurrency-limits, "Vegas"): the minimum latency is assumed to be without a
/// queue.
#[derive(Default)]
pub struct Vegas {
    no_load: f64,
    probe: f64,
}

impl Algorithm for Vegas {
    fn next(&mut self, limit: f64, rtt: f64, in_flight: u32) -> f64 {
        self.probe += 1.0;
        if self.no_load == 0.0 || rtt < self.no_load || self.probe > 30.0 * limit {
            self.probe = 0.0;
            self.no_load = rtt;
            return limit;
        }
        if f64::from(in_flight) * 2.0 < limit {
            return limit;
        }
        let queue = (limit * (1.0 - self.no_load / rtt)).ceil();
        let step = limit.log10().max(1.0);
        if queue <= step {
            limit + 6.0 * step
        } else if queue < 3.0 * step {
            limit + step
        } else if queue > 6.0 * step {
            limit - step
        } else {
            limit
        }
    }

    fn on_dropped(&mut self, limit: f64) -> f64 {
        limit - limit.log10().max(1.0)
    }
}

/// No limit.
pub struct Open;

impl Control for Open {
    type Token = ();

    fn try_begin(&mut self, _: Duration, _: Instant) -> Option<()> {
        Some(())
    }

    fn on_answer(&mut self, (): (), _: Instant) {}

    fn on_cancelled(&mut self, (): (), _: Instant) {}

    fn limit(&self) -> u32 {
        0
    }
}
