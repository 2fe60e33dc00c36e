//! Hedged requests: a duplicate of a slow request goes to a second endpoint, and the first response wins. The p95
//! latency is the delay, and a budget limits their number.

use std::time::Duration;

use crate::sync::AtomicU32;
use crate::sync::Ordering::Relaxed;

/// Credit earned by each request, and cost of a hedged request: one in ten.
const CREDIT_PER_REQUEST: u32 = 10;
const COST_PER_HEDGE: u32 = 100;
/// Maximum credit: ten hedged requests at once.
const MAX_CREDIT: u32 = 10 * COST_PER_HEDGE;

/// Number of responses that count.
const MAX_SAMPLES: usize = 512;
/// Interval at which the percentile is recomputed, in responses. It is unknown before.
const REFRESH_INTERVAL: u32 = 50;

/// Hedge budget: limits hedged requests to one in ten at any moment.
///
/// The retry budget covers ten seconds, so that retries can follow a failure at once. When endpoints are lost, all
/// requests become slower than the previous p95; hedging them on the retry budget would double the load just when
/// capacity is short.
///
/// Shared by worker threads without a lock: concurrent requests may earn credit once.
#[derive(Debug)]
pub(crate) struct HedgeBudget(AtomicU32);

impl HedgeBudget {
    /// Starts with the maximum credit.
    pub(crate) fn new() -> Self {
        Self(AtomicU32::new(MAX_CREDIT))
    }

    /// A request begins that may be hedged.
    pub(crate) fn on_request(&self) {
        let credit = self.0.load(Relaxed);
        if credit < MAX_CREDIT {
            let _ = self.0.compare_exchange(credit, (credit + CREDIT_PER_REQUEST).min(MAX_CREDIT), Relaxed, Relaxed);
        }
    }

    /// Takes one hedged request; false if the credit is used up.
    pub(crate) fn withdraw(&self) -> bool {
        self.0.fetch_update(Relaxed, Relaxed, |credit| credit.checked_sub(COST_PER_HEDGE)).is_ok()
    }
}

/// The p95 latency of the last [`MAX_SAMPLES`] responses of a service.
///
/// Shared by worker threads without a lock: a sample that is being written may count as its predecessor.
#[derive(Debug)]
pub(crate) struct LatencyP95 {
    /// In microseconds; 0: none yet.
    samples: Box<[AtomicU32]>,
    /// Number of samples so far; wraps.
    recorded: AtomicU32,
    /// In microseconds; 0: unknown.
    p95: AtomicU32,
}

impl LatencyP95 {
    pub(crate) fn new() -> Self {
        let samples = (0..MAX_SAMPLES).map(|_| AtomicU32::new(0)).collect();
        Self { samples, recorded: AtomicU32::new(0), p95: AtomicU32::new(0) }
    }

    pub(crate) fn on_response(&self, latency: Duration) {
        let micros = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX).max(1);
        let number = self.recorded.fetch_add(1, Relaxed);
        self.samples[number as usize % MAX_SAMPLES].store(micros, Relaxed);
        if number % REFRESH_INTERVAL == REFRESH_INTERVAL - 1 {
            let mut known: Vec<u32> =
                self.samples.iter().map(|sample| sample.load(Relaxed)).filter(|micros| *micros > 0).collect();
            let at = known.len() * 95 / 100;
            self.p95.store(*known.select_nth_unstable(at).1, Relaxed);
        }
    }

    /// Records an attempt that ended without a response after `waited`. It counts as at most the current p95: its real
    /// latency is unknown, and counting the wait itself would raise the p95 with each round of hedged requests.
    pub(crate) fn on_attempt_timeout(&self, waited: Duration) {
        self.on_response(self.get().map_or(waited, |p95| waited.min(p95)));
    }

    /// The p95 latency; `None`: too few responses.
    pub(crate) fn get(&self) -> Option<Duration> {
        let micros = self.p95.load(Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_hedges_at_once_then_one_in_ten() {
        let pace = HedgeBudget::new();
        assert_eq!((0..50).filter(|_| pace.withdraw()).count(), 10);
        let granted = (0..1_000)
            .filter(|_| {
                pace.on_request();
                pace.withdraw()
            })
            .count();
        assert_eq!(granted, 100);
        (0..1_000).for_each(|_| pace.on_request());
        assert_eq!((0..50).filter(|_| pace.withdraw()).count(), 10, "no more is saved");
    }

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn p95_is_unknown_before_50_responses_and_follows_the_last_512() {
        let latency = LatencyP95::new();
        (1..50).for_each(|n| latency.on_response(n * MS));
        assert_eq!(latency.get(), None);
        latency.on_response(50 * MS);
        assert_eq!(latency.get(), Some(48 * MS));
        (0..600).for_each(|n| latency.on_response(if n % 50 == 0 { 900 * MS } else { 10 * MS }));
        assert_eq!(latency.get(), Some(10 * MS));
    }

    #[test]
    fn timed_out_attempts_do_not_raise_the_p95() {
        let latency = LatencyP95::new();
        (0..600).for_each(|_| latency.on_response(10 * MS));
        for n in 0..5_000 {
            if n % 5 == 0 { latency.on_attempt_timeout(90 * MS) } else { latency.on_response(10 * MS) }
        }
        assert_eq!(latency.get(), Some(10 * MS));
    }
}
