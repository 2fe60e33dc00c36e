//! The usual times of a route, against which slow ones stand out.

use std::time::Duration;

use crate::counts::{Counts, Times, add_pairs};
use crate::message::Run;
use crate::windows::BUCKET;

/// A time is slow from this many times the usual one.
const SLOW_FACTOR: u32 = 3;
/// Number of samples from which the usual time is known.
const MIN_SAMPLES: u64 = 30;
/// Slow times count as usual once they have lasted this long, in seconds.
const MAX_SLOW_SECONDS: u64 = 1_800;
/// The samples are halved at this interval, in buckets, so that they follow changes.
const HALF_LIFE: u64 = 60;

/// A histogram of the buckets without an incident.
#[derive(Debug, Default)]
pub(super) struct Usual {
    histogram: Vec<u64>,
    slow_buckets: Run,
}

impl Usual {
    /// Adds the bucket that ends at `second`. Slow ones count only once they have lasted.
    pub(super) fn learn(&mut self, second: u64, times: Times<'_>, is_slow: bool) {
        if is_slow {
            self.slow_buckets.hit(second, 1);
            if self.slow_buckets.first + MAX_SLOW_SECONDS >= second {
                return;
            }
        }

        if (second / BUCKET).is_multiple_of(HALF_LIFE) && Times(&self.histogram).samples() > 10 * MIN_SAMPLES {
            self.histogram = Counts::pairs(self.histogram.as_chunks().0.iter().map(|[key, count]| (*key, count / 2)));
        }
        add_pairs(&mut self.histogram, times.0);
    }

    pub(super) fn quantile(&self, q: f64) -> Option<Duration> {
        let times = Times(&self.histogram);
        if times.samples() < MIN_SAMPLES { None } else { times.quantile(q) }
    }

    pub(super) fn micros(&self, q: f64) -> Option<u64> {
        self.quantile(q)?.as_micros().try_into().ok()
    }

    /// Times above this one are slow.
    pub(super) fn slow_after(&self, min_slowdown: Duration) -> Option<Duration> {
        self.quantile(0.95).map(|usual| slow_after(usual, min_slowdown))
    }

    /// Whether a wait of several seconds is unusual. For long polls it is not.
    pub(super) fn is_prompt(&self) -> bool {
        self.quantile(0.99).is_some_and(|usual| usual < Duration::from_secs(1))
    }
}

pub(super) fn slow_after(usual: Duration, min_slowdown: Duration) -> Duration {
    (usual * SLOW_FACTOR).max(usual + min_slowdown)
}
