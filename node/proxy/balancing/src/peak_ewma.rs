use std::time::Duration;

use crate::sliding_window::nanos;
use crate::sync::AtomicU64;
use crate::sync::Ordering::Relaxed;

/// Time constant of the latency estimate: a sample of this age weighs 1/e.
pub const LATENCY_DECAY: Duration = Duration::from_secs(10);
/// An endpoint that is not chosen because it was slow is probed again after this many times its latency. Each caller
/// then has a request there for a twentieth of the time, so probes alone do not keep it slow.
pub(crate) const REPROBE_FACTOR: u64 = 20;
/// Maximum delay before such a probe: a single response may have been slow by chance.
const MAX_REPROBE_DELAY: Duration = Duration::from_secs(20);
/// Minimum latency that a failure counts as.
pub const MIN_PENALTY: Duration = Duration::from_millis(10);
/// Maximum latency that a failure counts as.
pub const MAX_PENALTY: Duration = Duration::from_secs(5);
/// Time for which a failure counts. Afterwards the endpoint is unknown and gets one request: with few requests nothing
/// else would show that it has recovered. A stalled endpoint is avoided for as long as the stall lasted, up to five
/// seconds.
pub const PENALTY_DURATION: Duration = Duration::from_secs(1);
/// A failure counts as this many times the estimate, so that repeated failures exceed any healthy latency.
const PENALTY_FACTOR: f64 = 4.0;
/// Cost of an endpoint whose first request is still unanswered: higher than that of a healthy one, so that it gets one
/// request and not all of them.
const UNPROVEN_COST_NANOS: f64 = 1e9;

const LATENCY_DECAY_NANOS: f64 = 10e9;

/// Latency estimate of an endpoint: a peak-sensitive, exponentially weighted moving average (Finagle's `PeakEwma`).
///
/// It rises at once and decays slowly. A sample older than [`LATENCY_DECAY`] (and than [`REPROBE_FACTOR`] times its
/// value), or a failure older than [`PENALTY_DURATION`], is ignored: the endpoint is unknown again and worth a probe.
///
/// Three atomics without a lock: of two concurrent samples one may be lost, and a value may be paired with the time of
/// the other, microseconds off.
#[derive(Debug, Default)]
pub(crate) struct PeakEwma {
    /// Nanoseconds.
    estimate: AtomicU64,
    /// Time of the last update on the timeline.
    updated_at: AtomicU64,
    /// End of validity; 0: never updated.
    valid_until: AtomicU64,
}

impl PeakEwma {
    /// The estimate at `now` in nanoseconds, decaying without updates; `None`: unknown.
    pub(crate) fn at(&self, now: u64) -> Option<f64> {
        self.current(now).map(|(estimate, age)| estimate * (-float(age) / LATENCY_DECAY_NANOS).exp())
    }

    /// Cost of one more request in nanoseconds: (`in_flight` + 1) x latency. An unknown endpoint costs nothing until
    /// its first request is in flight.
    pub(crate) fn cost(&self, in_flight: u32, now: u64) -> f64 {
        let queue = f64::from(in_flight) + 1.0;
        match self.at(now) {
            Some(latency) => latency * queue,
            None if in_flight == 0 => 0.0,
            None => UNPROVEN_COST_NANOS * queue,
        }
    }

    /// Time since the last sample, in nanoseconds.
    pub(crate) fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.updated_at.load(Relaxed))
    }

    /// Is the estimate the penalty of a recent failure?
    pub(crate) fn is_penalty(&self, now: u64) -> bool {
        let until = self.valid_until.load(Relaxed);
        // There is no flag for a penalty: only a penalty is valid for less than `LATENCY_DECAY`.
        now < until && until < self.updated_at.load(Relaxed) + nanos(LATENCY_DECAY)
    }

    /// Records a response after `sample` nanoseconds.
    pub(crate) fn on_response(&self, sample: u64, now: u64) {
        // An estimate older than `LATENCY_DECAY` was kept only to delay the next probe, so the sample replaces it.
        let known = self.current(now).filter(|(_, age)| *age < nanos(LATENCY_DECAY));
        let next = match known {
            Some((estimate, age)) if float(sample) < estimate => {
                let weight = (-float(age) / LATENCY_DECAY_NANOS).exp();
                estimate * weight + float(sample) * (1.0 - weight)
            }
            _ => float(sample),
        };
        // A response after a failure does not extend the penalty.
        let until = self.valid_until.load(Relaxed);
        let is_penalty = known.is_some() && until < self.updated_at.load(Relaxed) + nanos(LATENCY_DECAY);
        self.update(next, now, if is_penalty { until } else { now + validity(next) });
    }

    /// Records a failure after `sample` nanoseconds as a slow response, however fast it failed (sinkhole guard).
    pub(crate) fn on_failure(&self, sample: u64, now: u64) {
        self.apply_penalty(sample, nanos(PENALTY_DURATION), now);
    }

    /// Records a timeout after `sample` nanoseconds while the endpoint has been stalled for `silence`: a failure that
    /// counts for as long as the stall lasted.
    pub(crate) fn on_stall(&self, sample: u64, silence: u64, now: u64) {
        self.apply_penalty(sample, silence.clamp(nanos(PENALTY_DURATION), nanos(LATENCY_DECAY) / 2), now);
    }

    fn apply_penalty(&self, sample: u64, validity: u64, now: u64) {
        let estimate = self.current(now).map_or(0.0, |(estimate, _)| estimate);
        let penalty = (estimate * PENALTY_FACTOR).clamp(float(nanos(MIN_PENALTY)), float(nanos(MAX_PENALTY)));
        self.update(penalty.max(estimate).max(float(sample)), now, now + validity);
    }

    /// Records a timeout after `sample` nanoseconds: the latency is at least that.
    pub(crate) fn on_timeout(&self, sample: u64, now: u64) {
        if self.at(now).is_none_or(|estimate| float(sample) > estimate) {
            self.update(float(sample), now, now + nanos(LATENCY_DECAY));
        }
    }

    /// Resets to unknown.
    pub(crate) fn forget(&self) {
        self.valid_until.store(0, Relaxed);
    }

    /// The stored estimate and its age; `None`: unknown.
    fn current(&self, now: u64) -> Option<(f64, u64)> {
        (now < self.valid_until.load(Relaxed))
            .then(|| (self.stored(), now.saturating_sub(self.updated_at.load(Relaxed))))
    }

    fn stored(&self) -> f64 {
        float(self.estimate.load(Relaxed))
    }

    fn update(&self, estimate: f64, now: u64, until: u64) {
        // At most the 584 years that a u64 holds; never negative.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        self.estimate.store(estimate as u64, Relaxed);
        self.updated_at.store(now, Relaxed);
        self.valid_until.store(until, Relaxed);
    }
}

/// Time for which an estimate is valid, both in nanoseconds.
fn validity(estimate: f64) -> u64 {
    // Saturates.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let again_after = (estimate as u64).saturating_mul(REPROBE_FACTOR);
    again_after.clamp(nanos(LATENCY_DECAY), nanos(MAX_REPROBE_DELAY))
}

/// Exact up to 2^53 ns (104 days).
#[allow(clippy::cast_precision_loss)]
const fn float(nanos: u64) -> f64 {
    nanos as f64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: u64 = 1_000_000;
    const S: u64 = 1_000 * MS;

    fn fed(latency: u64, at: u64) -> PeakEwma {
        let ewma = PeakEwma::default();
        ewma.on_response(latency, at);
        ewma
    }

    #[track_caller]
    fn assert_close(ewma: &PeakEwma, now: u64, millis: f64) {
        let at = ewma.at(now).expect("known") / 1e6;
        assert!((at - millis).abs() < millis * 0.01, "{at} ms, not {millis} ms");
    }

    #[test]
    fn estimate_after_each_kind_of_sample() {
        #[derive(Clone, Copy)]
        enum Input {
            Answer(u64),
            Failure(u64),
            Silence(u64),
        }
        let unknown = || PeakEwma::default();
        let known = || fed(20 * MS, S); // read 1 s later
        let stale = || fed(20 * MS, 1);
        let now = 2 * S;
        let decayed = 20.0 * (-0.1f64).exp();
        let mixed = decayed + 5.0 * (1.0 - (-0.1f64).exp());
        for (name, ewma, at, input, millis) in [
            ("unknown, answer", unknown(), now, Input::Answer(5 * MS), 5.0),
            ("unknown, failure", unknown(), now, Input::Failure(MS), 10.0),
            ("unknown, slow failure", unknown(), now, Input::Failure(700 * MS), 700.0),
            ("unknown, silence", unknown(), now, Input::Silence(5 * MS), 5.0),
            ("known, faster answer", known(), now, Input::Answer(5 * MS), mixed),
            ("known, slower answer", known(), now, Input::Answer(50 * MS), 50.0),
            ("known, failure", known(), now, Input::Failure(MS), 80.0),
            ("known, slow failure", known(), now, Input::Failure(700 * MS), 700.0),
            ("known, short silence", known(), now, Input::Silence(5 * MS), decayed),
            ("known, long silence", known(), now, Input::Silence(500 * MS), 500.0),
            ("stale, answer", stale(), 12 * S, Input::Answer(5 * MS), 5.0),
            ("stale, failure", stale(), 12 * S, Input::Failure(MS), 10.0),
            ("stale, silence", stale(), 12 * S, Input::Silence(MS), 1.0),
        ] {
            match input {
                Input::Answer(sample) => ewma.on_response(sample, at),
                Input::Failure(sample) => ewma.on_failure(sample, at),
                Input::Silence(sample) => ewma.on_timeout(sample, at),
            }
            let got = ewma.at(at).map_or(-1.0, |nanos| nanos / 1e6);
            assert!((got - millis).abs() < 0.01, "{name}: {got} ms, not {millis} ms");
        }
    }

    #[test]
    fn estimate_decays_and_expires() {
        let ewma = fed(100 * MS, S);
        assert_close(&ewma, S, 100.0);
        assert_close(&ewma, 6 * S, 100.0 * (-0.5f64).exp());
        assert_eq!(ewma.at(11 * S), None);
        ewma.on_response(MS, 30 * S);
        ewma.forget();
        assert_eq!(ewma.at(30 * S), None);
    }

    #[test]
    fn penalty_expires_early_and_responses_do_not_extend_it() {
        let ewma = fed(20 * MS, S);
        ewma.on_failure(MS, S);
        assert_close(&ewma, S, 80.0);
        // The request had begun before, or the endpoint fails now and then.
        ewma.on_response(20 * MS, S + S / 2);
        assert!(ewma.at(2 * S - 1).expect("known") > 60e6);
        assert_eq!(ewma.at(2 * S), None);
        ewma.on_response(5 * MS, 2 * S);
        assert_close(&ewma, 2 * S, 5.0);
        assert!(ewma.at(11 * S).is_some(), "an answer lasts as ever");
    }

    #[test]
    fn repeated_failures_raise_the_penalty_up_to_a_maximum() {
        let ewma = PeakEwma::default();
        let estimates: Vec<_> = (0..8)
            .map(|_| {
                ewma.on_failure(1, S);
                ewma.stored() / 1e6
            })
            .collect();
        assert_eq!(estimates, [10.0, 40.0, 160.0, 640.0, 2_560.0, 5_000.0, 5_000.0, 5_000.0]);
    }

    #[test]
    fn unknown_endpoint_attracts_one_request() {
        let ewma = PeakEwma::default();
        assert!(ewma.cost(0, S) < fed(1, S).cost(0, S));
        assert!(ewma.cost(1, S) > fed(100 * MS, S).cost(5, S));
        assert!(ewma.cost(2, S) > ewma.cost(1, S));
    }

    proptest! {
        #[test]
        fn estimate_stays_within_the_samples(samples in prop::collection::vec((1u64..10 * S, 0u64..9 * S), 1..50)) {
            let ewma = PeakEwma::default();
            let mut low = u64::MAX;
            let mut high = 0;
            let mut now = S;
            for (sample, pause) in samples {
                now += pause;
                (low, high) = (low.min(sample), high.max(sample));
                ewma.on_response(sample, now);
                let stored = ewma.estimate.load(Relaxed);
                prop_assert!((low..=high).contains(&(stored + 1)) || (low..=high).contains(&stored), "{} not in {}..={}", stored, low, high);
            }
        }

        #[test]
        fn failure_never_lowers_the_estimate(latency in 1u64..20 * S, sample in 0u64..S) {
            let ewma = fed(latency, S);
            let before = ewma.at(2 * S);
            ewma.on_failure(sample, 2 * S);
            let after = ewma.at(2 * S);
            prop_assert!(after >= before, "{:?} after {:?}", after, before);
        }
    }
}
