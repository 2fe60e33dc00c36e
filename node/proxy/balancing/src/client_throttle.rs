use std::time::{Duration, Instant};

use rand::Rng;

use crate::Timeline;
use crate::sliding_window::{Counts, SlidingWindow};
use crate::sync::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// Requests are rejected only when over half of them are refused: the factor K in the book's formula.
const ACCEPTS_MULTIPLIER: u64 = 2;
/// Up to this many refused requests within ten seconds may wait for capacity.
const MIN_REQUESTS: u64 = 10;
/// One in this many requests may wait for capacity, if that is more than [`MIN_REQUESTS`].
const MAX_WAITING_ONE_IN: u64 = 100;
/// At least one in ten requests is sent, to detect quickly that the service accepts requests again.
const MAX_REJECTION_PROBABILITY: f64 = 0.9;
/// Requests that must be sent without a refusal before earlier refusals are forgotten.
const MIN_SENT_TO_RESET: u32 = 10;
/// Time without a refusal before earlier refusals are forgotten. The window alone would take twenty seconds.
const RESET_AFTER: Duration = Duration::from_secs(2);

/// Client-side throttling: rejects requests that the service would shed anyway ("Site Reliability Engineering", chapter
/// 21, "Handling Overload"). One for each service and [`Priority`](starling_proto::Priority), since low priorities are
/// shed first; shared by worker threads.
///
/// Over a sliding window of ten seconds, a request is rejected with the probability `max(0, (requests - 2 accepts) /
/// (requests + 1))`. Rejected requests count as requests, so that it becomes stricter as demand grows.
///
/// Only [`Overloaded`](starling_proto::ErrorCode::Overloaded) counts as refused; other failures are left to circuit
/// breakers and the retry budget.
#[derive(Debug)]
pub struct ClientThrottle {
    /// Requests; marked: refused by the service or rejected here.
    window: SlidingWindow,
    timeline: Timeline,
    /// Time of the last refusal in nanoseconds; 0: never.
    refused_at: AtomicU64,
    /// Requests sent since the last refusal, while others were rejected.
    sent_since_refusal: AtomicU32,
    /// Refused requests that wait for capacity.
    waiting: AtomicU32,
}

/// A request that waits for capacity; their number is limited.
#[derive(Debug)]
#[must_use = "it counts as waiting only while this lives"]
pub struct WaitSlot<'a>(&'a AtomicU32);

impl Drop for WaitSlot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl ClientThrottle {
    /// A throttle without refusals.
    #[must_use]
    pub fn new(timeline: Timeline) -> Self {
        Self {
            window: SlidingWindow::new(timeline),
            timeline,
            refused_at: AtomicU64::new(0),
            sent_since_refusal: AtomicU32::new(0),
            waiting: AtomicU32::new(0),
        }
    }

    /// Counts a request and decides whether to send it. A rejected one fails as
    /// [`Overloaded`](starling_proto::ErrorCode::Overloaded), without a call of [`ClientThrottle::on_refused`]. For
    /// first attempts only; retries are limited by the retry budget.
    #[must_use]
    pub fn admit(&self, rng: &mut impl Rng, now: Instant) -> bool {
        let rejection_probability = rejection_probability(self.window.counts(now));
        self.window.add(now);
        // The usual case needs no random number.
        let admits =
            rejection_probability <= 0.0 || f64::from(rng.next_u32()) >= rejection_probability * f64::from(u32::MAX);
        if !admits {
            self.window.mark(now);
        } else if rejection_probability > 0.0 {
            self.on_sent(now);
        }
        admits
    }

    /// A request was sent although others were rejected.
    fn on_sent(&self, now: Instant) {
        let quiet = self.timeline.nanos(now).saturating_sub(self.refused_at.load(Relaxed));
        if self.sent_since_refusal.fetch_add(1, Relaxed) >= MIN_SENT_TO_RESET
            && u128::from(quiet) >= RESET_AFTER.as_nanos()
        {
            self.window.clear_in(self.timeline.seconds(now));
        }
    }

    /// The service shed a request ([`Overloaded`](starling_proto::ErrorCode::Overloaded)), and no retry was accepted.
    pub fn on_refused(&self, now: Instant) {
        self.refused_at.store(self.timeline.nanos(now), Relaxed);
        self.sent_since_refusal.store(0, Relaxed);
        self.window.mark(now);
    }

    /// Lets a refused request wait for capacity while the returned slot lives. `None` if waiting and finally refused
    /// requests exceed 1 % of all and ten: that is no short burst, and callers should learn of it at once.
    #[must_use]
    pub fn wait_for_capacity(&self, now: Instant) -> Option<WaitSlot<'_>> {
        let Counts { total: requests, marked: refused } = self.window.counts(now);
        let waiting = WaitSlot(&self.waiting);
        let others = u64::from(self.waiting.fetch_add(1, Relaxed));
        (others + refused < MIN_REQUESTS.max(requests / MAX_WAITING_ONE_IN)).then_some(waiting)
    }

    /// Probability with which a request is rejected now.
    #[must_use]
    pub fn rejection_probability(&self, now: Instant) -> f64 {
        rejection_probability(self.window.counts(now))
    }
}

fn rejection_probability(Counts { total: requests, marked: refused }: Counts) -> f64 {
    // A refusal may outlive its request by one second of the window.
    let accepted = requests.saturating_sub(refused);
    let excess = requests.saturating_sub(ACCEPTS_MULTIPLIER * accepted);
    (excess as f64 / (requests + 1) as f64).min(MAX_REJECTION_PROBABILITY)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::{epoch, rng};

    #[test]
    fn probability_follows_the_formula_up_to_the_maximum() {
        for (all, some, expected) in [
            (0, 0, 0.0),
            (100, 0, 0.0),
            (100, 50, 0.0),
            (100, 60, 20.0 / 101.0),
            (100, 90, 80.0 / 101.0),
            (100, 100, 0.9),
            (1, 1, 0.5),
            (0, 3, 0.0),
        ] {
            let got = rejection_probability(Counts { total: all, marked: some });
            assert!((got - expected).abs() < 1e-9, "{some} of {all} refused: {got}");
        }
    }

    #[test]
    fn few_requests_may_wait_for_capacity() {
        let now = epoch();
        for (requests, refused, may) in [(0, 0, 10), (5_000, 0, 50), (5_000, 30, 20), (5_000, 50, 0), (50, 9, 1)] {
            let throttle = ClientThrottle::new(Timeline::starting(now));
            (0..requests).for_each(|_| throttle.window.add(now));
            (0..refused).for_each(|_| throttle.on_refused(now));
            let all: Vec<_> = std::iter::from_fn(|| throttle.wait_for_capacity(now)).take(1_000).collect();
            assert_eq!(all.len(), may, "{refused} of {requests}");
            drop(all);
            assert_eq!(throttle.wait_for_capacity(now).is_some(), may > 0, "they are gone");
        }
    }

    /// Sends `rate` requests a second to a service that accepts `accepts`; returns the number sent in each second.
    fn run(throttle: &ClientThrottle, start: Instant, from: u64, seconds: u64, rate: u64, accepts: u64) -> Vec<u64> {
        let mut rng = rng(5);
        (from..from + seconds)
            .map(|second| {
                let mut sent = 0;
                for at in 0..rate {
                    let now = start + Duration::from_micros(second * 1_000_000 + at * 1_000_000 / rate);
                    if throttle.admit(&mut rng, now) {
                        sent += 1;
                        // Accepted requests are spread over the second.
                        if sent * accepts / rate == (sent - 1) * accepts / rate && sent > accepts {
                            throttle.on_refused(now);
                        }
                    }
                }
                sent
            })
            .collect()
    }

    #[test]
    fn overloaded_service_gets_about_twice_its_capacity() {
        let start = epoch();
        let throttle = ClientThrottle::new(Timeline::starting(start));
        let sent = run(&throttle, start, 0, 60, 1_000, 100);
        let mean = sent[20..].iter().sum::<u64>() / 40;
        assert!((150..=300).contains(&mean), "{mean} of 1,000 a second");
        let throttle = ClientThrottle::new(Timeline::starting(start));
        assert!(run(&throttle, start, 0, 30, 1_000, 667).iter().all(|sent| *sent == 1_000));
    }

    #[test]
    fn throttling_ends_within_three_seconds_of_recovery() {
        let start = epoch();
        let throttle = ClientThrottle::new(Timeline::starting(start));
        let refused = run(&throttle, start, 0, 60, 500, 0);
        let least = refused[20..].iter().min().unwrap();
        assert!((30..=90).contains(least), "one in ten is sent: {least}");
        let after = run(&throttle, start, 60, 4, 500, 500);
        assert!(after[3] == 500, "{after:?}");
    }

    proptest! {
        #[test]
        fn probability_is_zero_while_half_is_accepted(
            steps in prop::collection::vec((0u64..3_000, 0u32..20, 0u32..20), 1..60),
        ) {
            let start = epoch();
            let throttle = ClientThrottle::new(Timeline::starting(start));
            let mut rng = rng(2);
            let mut millis = 0;
            let mut requests = 0;
            let mut refused = 0;
            for (pause, ask, refuse) in steps {
                millis += pause;
                let now = start + Duration::from_millis(millis);
                for _ in 0..ask {
                    let rejection_probability = throttle.rejection_probability(now);
                    prop_assert!((0.0..=MAX_REJECTION_PROBABILITY).contains(&rejection_probability));
                    let admits = throttle.admit(&mut rng, now);
                    prop_assert!(admits || rejection_probability > 0.0);
                    requests += 1;
                    refused += u32::from(!admits);
                }
                for _ in 0..refuse.min(ask) {
                    throttle.on_refused(now);
                    refused += 1;
                }
                if millis < 9_000 && refused * 2 <= requests {
                    prop_assert!(throttle.rejection_probability(now) == 0.0);
                }
            }
        }
    }
}
