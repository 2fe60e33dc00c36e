//! Latency buckets. Their numbers are stored on disk and sent to other nodes, so they never change.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Bucket bounds within one decade: ten from 1.0 to 2.0, twelve to 5.0, ten to 10.
const PER_DECADE: usize = 32;
/// Start of each decade in nanoseconds, from 10 us to 100 s.
const DECADES: [u64; 7] = [10_000, 100_000, 1_000_000, 10_000_000, 100_000_000, 1_000_000_000, 10_000_000_000];
const LOWEST_DECADE: u32 = 4;
/// Includes one bucket below the range and one above it.
pub const BUCKETS: usize = DECADES.len() * PER_DECADE + 2;

/// Bucket bounds for Prometheus, in microseconds. Each is also a bound of our buckets, so the counts are exact.
pub const BOUNDS: [u32; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// Latency histogram from 10 us to 100 s, with buckets at most an eighth wide. Atomics only: a request costs two
/// additions.
#[derive(Debug)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    sum_nanos: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { buckets: std::array::from_fn(|_| AtomicU64::new(0)), sum_nanos: AtomicU64::new(0) }
    }
}

impl Histogram {
    /// Adds a sample.
    #[inline]
    pub fn record(&self, latency: Duration) {
        let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[bucket(nanos)].fetch_add(1, Relaxed);
        self.sum_nanos.fetch_add(nanos, Relaxed);
    }

    /// Sum of all latencies in nanoseconds; changes with every sample.
    pub fn sum_nanos(&self) -> u64 {
        self.sum_nanos.load(Relaxed)
    }

    /// Number of samples in each bucket.
    pub fn counts(&self) -> [u64; BUCKETS] {
        std::array::from_fn(|at| self.buckets[at].load(Relaxed))
    }
}

/// Bucket of a latency. Upper bounds are inclusive, as in Prometheus.
#[inline]
pub(crate) fn bucket(nanos: u64) -> usize {
    let below = nanos.saturating_sub(1).max(1);
    let Some(decade) = below.ilog10().checked_sub(LOWEST_DECADE) else { return 0 };
    let decade = decade as usize;
    let Some(unit) = DECADES.get(decade) else { return BUCKETS - 1 };
    // In twentieths of the decade's unit, 20 to 199, all bounds are integers.
    #[allow(clippy::cast_possible_truncation)]
    let twentieths = (below * 20 / unit) as usize;
    let within = match twentieths {
        ..40 => (twentieths - 20) / 2,
        40..100 => 10 + (twentieths - 40) / 5,
        _ => 22 + (twentieths - 100) / 10,
    };
    1 + decade * PER_DECADE + within
}

/// Upper bound of a bucket in nanoseconds; 100 s for the last one.
pub fn upper_edge(bucket: usize) -> u64 {
    let Some(at) = bucket.checked_sub(1) else { return DECADES[0] };
    let within = at % PER_DECADE + 1;
    let Some(unit) = DECADES.get(at / PER_DECADE) else { return 100_000_000_000 };
    let twentieths = match within {
        ..=10 => 20 + within as u64 * 2,
        11..=22 => 40 + (within as u64 - 10) * 5,
        _ => 100 + (within as u64 - 22) * 10,
    };
    twentieths * unit / 20
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Counts;

    #[test]
    fn buckets_are_contiguous() {
        for at in 0..BUCKETS - 1 {
            let edge = upper_edge(at);
            assert_eq!((bucket(edge), bucket(edge + 1)), (at, at + 1), "edge {edge} ns of bucket {at}");
        }
    }

    #[test]
    fn prometheus_bounds_are_bucket_bounds() {
        let edges: Vec<_> = (0..BUCKETS - 1).map(upper_edge).collect();
        for bound in BOUNDS {
            assert!(edges.contains(&(u64::from(bound) * 1_000)), "{bound} us");
        }
    }

    #[test]
    fn outer_buckets_include_values_out_of_range() {
        assert_eq!((bucket(0), bucket(1), bucket(10_000)), (0, 0, 0));
        assert_eq!((bucket(100_000_000_001), bucket(u64::MAX)), (BUCKETS - 1, BUCKETS - 1));
    }

    #[test]
    fn quantiles_are_at_most_an_eighth_too_high() {
        let histogram = Histogram::default();
        (1..=1_000).for_each(|n| histogram.record(Duration::from_micros(100 * n)));
        let counts = Counts { latency: Counts::pairs((0..).zip(histogram.counts())), ..Counts::default() };
        for (q, micros) in [(0.5, 50_000.0), (0.99, 99_000.0), (0.001, 100.0), (1.0, 100_000.0)] {
            let got = counts.quantile(q).unwrap().as_secs_f64() * 1e6;
            assert!((micros..micros * 1.126).contains(&got), "p{q}: {got} us");
        }
        assert_eq!(histogram.sum_nanos(), 50_050_000_000);
        assert_eq!(Counts::default().quantile(0.5), None);
    }

    proptest! {
        #[test]
        fn buckets_are_at_most_an_eighth_wide(nanos in 10_001u64..100_000_000_000) {
            let at = bucket(nanos);
            let (low, high) = (upper_edge(at - 1), upper_edge(at));
            prop_assert!(low < nanos && nanos <= high);
            prop_assert!((high - low) * 8 <= low, "{}..{}", low, high);
        }
    }
}
