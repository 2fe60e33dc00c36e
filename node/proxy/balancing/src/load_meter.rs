use crate::sync::{AtomicU32, AtomicU64, Mutex, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::Timeline;

/// Moving average size, in responses.
const SAMPLE_WEIGHTS: f64 = 64.0;
/// Time constant of the average, in nanoseconds.
const DECAY_NANOS: f64 = 1e9;
/// Maximum part by which one response raises the average. A single slow response says more about its request than about
/// the instance.
const MAX_RISE: f64 = 0.25;
/// Spread of the load (sum of squared deviations) needed to estimate how latency grows with it. Below that, latency is
/// assumed proportional to the requests in flight.
const MIN_SPREAD: f64 = 4.0;

/// Load of one local instance for load reports: requests in flight, and the latency to expect *at this load* (Prequal,
/// NSDI'24, section 4).
///
/// A plain average of latencies describes the load of a moment ago, and callers that follow it all choose the endpoint
/// that was idle then. Instead, a least-squares line is fitted to recent latencies over requests in flight and
/// evaluated at the current number. See decision 22.
///
/// Shared by worker threads: reading is one atomic load, and of two concurrent samples one may be lost.
#[derive(Debug)]
pub struct LoadMeter {
    timeline: Timeline,
    in_flight: AtomicU32,
    sums: Mutex<LatencySums>,
    /// The current `LatencyLine`, as bits; 0 before the first response.
    line: AtomicU64,
}

impl LoadMeter {
    /// A meter without measurements.
    #[must_use]
    pub fn new(timeline: Timeline) -> Self {
        let (in_flight, sums, line) = Default::default();
        Self { timeline, in_flight, sums, line }
    }

    /// A request begins. Returns the number in flight, itself included, for [`Self::on_response`].
    pub fn begin(&self) -> u32 {
        self.in_flight.fetch_add(1, Relaxed).saturating_add(1)
    }

    /// A request has ended, with any result.
    pub fn end(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }

    /// Requests in flight now.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.in_flight.load(Relaxed)
    }

    /// Records the latency of a successful response; failures are often faster.
    pub fn on_response(&self, in_flight: u32, latency: Duration, now: Instant) {
        // Another thread holds the lock: one lost sample changes nothing.
        let Ok(mut sums) = self.sums.try_lock() else { return };
        sums.add(in_flight, latency.as_secs_f64() * 1e6, self.timeline.nanos(now));
        self.line.store(sums.line().to_bits(), Relaxed);
    }

    /// Expected latency of a new request in microseconds; 0: unknown.
    #[must_use]
    pub fn latency_us(&self) -> u32 {
        match self.line.load(Relaxed) {
            0 => 0,
            bits => LatencyLine::from_bits(bits).at(self.in_flight()),
        }
    }
}

/// Weighted sums for the least-squares line.
#[derive(Debug, Default)]
struct LatencySums {
    /// Time of the last sample, in nanoseconds.
    at: u64,
    /// Number of responses, weighted by age like all sums here.
    answers: f64,
    in_flight: f64,
    /// Microseconds, as in the fields below.
    latency: f64,
    /// Sum of the squared numbers of requests in flight.
    squares: f64,
    /// Sum of requests in flight times latency.
    products: f64,
}

impl LatencySums {
    fn add(&mut self, in_flight: u32, latency: f64, now: u64) {
        let age = now.saturating_sub(self.at) as f64;
        let keeps = (1.0 - 1.0 / SAMPLE_WEIGHTS) * (-age / DECAY_NANOS).exp();

        let latency = if self.answers > 0.0 {
            let expected = f64::from(self.line().at(in_flight));
            latency.min(expected * (1.0 + MAX_RISE * (self.answers * keeps + 1.0)))
        } else {
            latency
        };

        let in_flight = f64::from(in_flight.max(1));
        let add = |sum: &mut f64, value: f64| *sum = *sum * keeps + value;
        add(&mut self.answers, 1.0);
        add(&mut self.in_flight, in_flight);
        add(&mut self.latency, latency);
        add(&mut self.squares, in_flight * in_flight);
        add(&mut self.products, in_flight * latency);
        self.at = now;
    }

    fn line(&self) -> LatencyLine {
        let in_flight = self.in_flight / self.answers;
        let latency = self.latency / self.answers;
        let in_proportion = latency / in_flight;
        let spread = (self.squares - self.answers * in_flight * in_flight).max(0.0);
        let covariance = self.products - self.answers * in_flight * latency;

        // Latency never falls with load, and grows at most in proportion to it.
        let slope = ((covariance + in_proportion * MIN_SPREAD) / (spread + MIN_SPREAD)).clamp(0.0, in_proportion);
        let known = (in_flight + (spread / self.answers).sqrt()).ceil().min(f64::from(u16::MAX));
        LatencyLine::new(latency + slope * (known - in_flight), slope * known, known)
    }
}

/// Latency over requests in flight: linear up to the highest common load (mean plus one standard deviation),
/// proportional beyond.
#[derive(Debug, Clone, Copy)]
struct LatencyLine {
    /// End of the linear part, in requests in flight; at least 1.
    known: u16,
    /// Latency there, in microseconds; at least 1.
    latency: u32,
    /// Part of that latency caused by the load, in units of 1 / [`u16::MAX`].
    share: u16,
}

impl LatencyLine {
    /// `grown` is the part of the latency that the load causes. All values saturate.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    fn new(latency: f64, grown: f64, known: f64) -> Self {
        let share = (grown / latency * f64::from(u16::MAX)) as u16;
        Self { known: (known as u16).max(1), latency: (latency as u32).max(1), share }
    }

    fn at(self, in_flight: u32) -> u32 {
        let of_known = f64::from(in_flight.max(1)) / f64::from(self.known);
        let share = f64::from(self.share) / f64::from(u16::MAX);
        let factor = if of_known > 1.0 { of_known } else { 1.0 - share * (1.0 - of_known) };
        // Saturates.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let micros = (f64::from(self.latency) * factor) as u32;
        micros.max(1)
    }

    /// Packed into one number, never 0.
    fn to_bits(self) -> u64 {
        u64::from(self.latency) << 32 | u64::from(self.known) << 16 | u64::from(self.share)
    }

    #[allow(clippy::cast_possible_truncation)]
    const fn from_bits(bits: u64) -> Self {
        Self { latency: (bits >> 32) as u32, known: (bits >> 16) as u16, share: bits as u16 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::epoch;

    const MS: Duration = Duration::from_millis(1);

    fn meter(in_flight: u32) -> (LoadMeter, Instant) {
        let start = epoch();
        let meter = LoadMeter::new(Timeline::starting(start));
        (0..in_flight).for_each(|_| _ = meter.begin());
        (meter, start)
    }

    /// To within 1 %.
    #[track_caller]
    fn assert_tells(meter: &LoadMeter, latency: Duration) {
        let told = Duration::from_micros(meter.latency_us().into());
        assert!(told.abs_diff(latency) <= latency / 100, "{told:?}, not {latency:?}");
    }

    #[test]
    fn latency_is_that_of_the_current_load() {
        let (meter, start) = meter(2);
        assert_eq!(meter.latency_us(), 0);
        for _ in 0..200 {
            meter.on_response(2, 10 * MS, start);
            meter.on_response(16, 80 * MS, start);
        }
        assert_tells(&meter, 10 * MS);
        (0..14).for_each(|_| _ = meter.begin());
        assert_eq!(meter.in_flight(), 16);
        assert_tells(&meter, 80 * MS);
        (0..9).for_each(|_| meter.end());
        assert_tells(&meter, 35 * MS);
    }

    #[test]
    fn latency_is_proportional_beyond_known_load() {
        let (meter, start) = meter(16);
        meter.on_response(8, 20 * MS, start);
        assert_tells(&meter, 40 * MS);
    }

    #[test]
    fn latency_is_flat_if_load_does_not_matter() {
        let (meter, start) = meter(20);
        (1..=32).for_each(|n| meter.on_response(n, 20 * MS, start));
        let told = meter.latency_us();
        assert!((20_000..22_000).contains(&told), "{told}");
    }

    #[test]
    fn old_samples_are_replaced_by_new_ones() {
        let (meter, start) = meter(1);
        (0..100).for_each(|_| meter.on_response(1, 50 * MS, start));
        assert_tells(&meter, 50 * MS);
        meter.on_response(1, 10 * MS, start + 20_000 * MS);
        assert_tells(&meter, 10 * MS);
    }

    #[test]
    fn latency_rises_only_across_many_requests_however_rare_they_are() {
        let (meter, start) = meter(1);
        meter.on_response(1, 20 * MS, start);
        meter.on_response(1, 8_000 * MS, start + 10_000 * MS);
        assert_tells(&meter, 25 * MS);

        (2..12).for_each(|n| meter.on_response(1, 200 * MS, start + n * 10_000 * MS));
        assert_tells(&meter, 200 * MS);
    }

    #[test]
    fn single_slow_response_changes_little() {
        let (meter, start) = meter(1);
        (0..300).for_each(|_| meter.on_response(1, 10 * MS, start));
        meter.on_response(1, 74 * MS, start);
        assert_tells(&meter, 11 * MS);
    }

    proptest! {
        #[test]
        fn latency_stays_within_bounds_for_any_samples(
            samples in prop::collection::vec((any::<u32>(), 0u64..1 << 50, 0u64..5_000_000), 1..30), in_flight in 1u32..100,
        ) {
            let (meter, mut now) = meter(in_flight);
            let mut most = 0.0f64;
            for (found, nanos, pause) in samples {
                now += Duration::from_millis(pause);
                let latency = Duration::from_nanos(nanos);
                meter.on_response(found, latency, now);
                most = most.max(latency.as_secs_f64() * 1e6 * f64::from(in_flight));
                prop_assert!(meter.latency_us() > 0);
                prop_assert!(f64::from(meter.latency_us()) <= most.mul_add(1.001, 1.0));
            }
        }
    }
}
