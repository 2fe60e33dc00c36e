//! Token buckets that take the current time as a parameter.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// `burst` events at once, then one per `interval`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateLimit {
    pub(crate) burst: usize,
    pub(crate) interval: Duration,
}

/// A token bucket, stored as the time at which it is full again (GCRA, ITU-T I.371).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TokenBucket {
    full_at: Option<Instant>,
}

impl TokenBucket {
    /// Takes a token. False if the bucket is empty.
    pub(crate) fn try_take(&mut self, limit: RateLimit, now: Instant) -> bool {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + limit.interval;
        let allowed =
            full_at.duration_since(now) <= limit.interval.saturating_mul(limit.burst.try_into().unwrap_or(u32::MAX));
        if allowed {
            self.full_at = Some(full_at);
        }
        allowed
    }

    /// Returns a token that [`Self::try_take`] took.
    pub(crate) fn refund(&mut self, limit: RateLimit) {
        self.full_at = self.full_at.and_then(|at| at.checked_sub(limit.interval));
    }

    /// The number of tokens that can be taken now.
    fn available(&self, limit: RateLimit, now: Instant) -> usize {
        let refill_time = self.full_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        let taken = refill_time.as_nanos().div_ceil(limit.interval.as_nanos());
        limit.burst.saturating_sub(taken.try_into().unwrap_or(usize::MAX))
    }

    pub(crate) fn is_full(&self, now: Instant) -> bool {
        self.full_at.is_none_or(|at| at <= now)
    }
}

/// One token bucket per key, for a bounded number of keys.
#[derive(Debug)]
pub(crate) struct KeyedRateLimiter<K> {
    limit: RateLimit,
    max_keys: usize,
    buckets: BTreeMap<K, TokenBucket>,
}

impl<K: Ord> KeyedRateLimiter<K> {
    /// At most `max_keys` keys are tracked. While all of their buckets are in use, other keys are refused.
    pub(crate) const fn new(limit: RateLimit, max_keys: usize) -> Self {
        Self { limit, max_keys, buckets: BTreeMap::new() }
    }

    pub(crate) fn try_take(&mut self, key: K, now: Instant) -> bool {
        if let Some(known) = self.buckets.get_mut(&key) {
            return known.try_take(self.limit, now);
        }
        if self.buckets.len() >= self.max_keys {
            self.buckets.retain(|_, bucket| !bucket.is_full(now));
        }
        if self.buckets.len() >= self.max_keys {
            return false;
        }
        self.buckets.entry(key).or_default().try_take(self.limit, now)
    }

    pub(crate) fn available(&self, key: &K, now: Instant) -> usize {
        self.buckets.get(key).map_or(self.limit.burst, |bucket| bucket.available(self.limit, now))
    }

    pub(crate) fn refund(&mut self, key: &K) {
        if let Some(known) = self.buckets.get_mut(key) {
            known.refund(self.limit);
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMIT: RateLimit = RateLimit { burst: 3, interval: Duration::from_secs(1) };

    #[test]
    fn bucket_allows_burst_then_one_per_interval() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let mut bucket = TokenBucket::default();
        let taken = [0, 0, 0, 0, 999, 1_000, 1_000, 60_000, 60_000, 60_000, 60_000];
        let taken = taken.map(|at| bucket.try_take(LIMIT, after(at)));
        assert_eq!(taken, [true, true, true, false, false, true, false, true, true, true, false]);
    }

    #[test]
    fn refunded_token_is_available() {
        let now = Instant::now();
        let mut bucket = TokenBucket::default();
        assert_eq!([(); 4].map(|()| bucket.try_take(LIMIT, now)), [true, true, true, false]);
        bucket.refund(LIMIT);
        assert!(!bucket.is_full(now));
        assert_eq!([(); 2].map(|()| bucket.try_take(LIMIT, now)), [true, false]);
        for _ in 0..10 {
            bucket.refund(LIMIT);
        }
        assert!(bucket.is_full(now));
        assert_eq!(
            [(); 4].map(|()| bucket.try_take(LIMIT, now)),
            [true, true, true, false],
            "never more than the burst"
        );
    }

    #[test]
    fn keys_have_separate_buckets_and_are_bounded() {
        let now = Instant::now();
        let mut all = KeyedRateLimiter::new(LIMIT, 2);
        assert_eq!([1, 1, 1, 1, 2, 3].map(|key| all.try_take(key, now)), [true, true, true, false, true, false]);
        let later = now + Duration::from_secs(3);
        assert!(all.try_take(3, later), "whoever buckets nothing lately is not remembered");
        assert_eq!(all.buckets.len(), 1);
    }

    proptest! {
        #[test]
        fn bucket_never_exceeds_its_rate(steps in proptest::collection::vec(0_u64..3_000, 1..60)) {
            let start = Instant::now();
            let mut bucket = TokenBucket::default();
            let mut now = start;
            let mut taken = 0;
            for step in steps {
                now += Duration::from_millis(step);
                taken += u64::from(bucket.try_take(LIMIT, now));
                prop_assert!(taken <= 3 + (now - start).as_secs());
            }
        }
    }
}
