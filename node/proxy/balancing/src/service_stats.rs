//! Statistics of a service as a whole, kept when its endpoints change. They include the p95 latency, which is the delay
//! of hedged requests, and the budget that limits their number.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::Priority;

use crate::sliding_window::{Counts, SecondValues, nanos};
use crate::sync::Ordering::{Relaxed, SeqCst};
use crate::sync::{AtomicBool, AtomicU32, AtomicU64};
use crate::{CircuitBreakerPolicy, ClientThrottle, RetryBudget, Timeline};

/// Minimum number of responses: with fewer, the next one may be of a faster kind.
const MIN_RESPONSES: u64 = 50;

const MAX_RESPONSES: u64 = (1 << 12) - 1;

/// Statistics of one service as a whole, shared by worker threads and kept when endpoints change.
#[derive(Debug)]
pub(crate) struct ServiceStats {
    pub(crate) budget: RetryBudget,
    pub(crate) latency_min: LatencyMin,
    pub(crate) latency_p95: LatencyP95,
    pub(crate) hedge_budget: HedgeBudget,
    /// By priority: a service sheds low priorities first.
    pub(crate) throttles: [ClientThrottle; Priority::ALL.len()],
}

impl ServiceStats {
    pub(crate) fn new(timeline: Timeline, retry_percent: u32) -> Self {
        Self {
            budget: RetryBudget::new(timeline, retry_percent),
            latency_min: LatencyMin::new(timeline),
            latency_p95: LatencyP95::new(),
            hedge_budget: HedgeBudget::new(),
            throttles: Priority::ALL.map(|_| ClientThrottle::new(timeline)),
        }
    }
}

/// Minimum latency of a service over a sliding window of ten seconds: a lower bound for the next response. Shared by
/// worker threads.
#[derive(Debug)]
pub(crate) struct LatencyMin {
    timeline: Timeline,
    /// `| responses: 12 bits | minimum latency: 32 bits, microseconds |`
    seconds: SecondValues,
}

/// Responses of one second and their minimum latency, which is the highest possible without any.
const fn unpack(second: u64) -> (u64, u64) {
    const MAX_LATENCY: u64 = u32::MAX as u64;
    (second >> 32, if second == 0 { MAX_LATENCY } else { second & MAX_LATENCY })
}

impl LatencyMin {
    #[must_use]
    pub(crate) fn new(timeline: Timeline) -> Self {
        Self { timeline, seconds: SecondValues::new() }
    }

    /// Records the latency of a response of the application. Errors of the mesh are faster and must not count.
    pub(crate) fn on_response(&self, took: Duration, now: Instant) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.seconds.update(self.timeline.seconds(now), |second| {
            let (responses, fastest) = unpack(second);
            let next = (responses + 1).min(MAX_RESPONSES) << 32 | fastest.min(micros);
            (next != second).then_some(next)
        });
    }

    /// Minimum of the last ten seconds; `None` with fewer than [`MIN_RESPONSES`].
    #[must_use]
    pub(crate) fn get(&self, now: Instant) -> Option<Duration> {
        self.get_at_second(self.timeline.seconds(now))
    }

    /// Like [`Self::get`], for a second of the timeline.
    pub(crate) fn get_at_second(&self, number: u64) -> Option<Duration> {
        let (responses, micros) = self
            .seconds
            .recent(number)
            .map(unpack)
            .fold((0, u64::MAX), |sum, second| (sum.0 + second.0, sum.1.min(second.1)));
        (responses >= MIN_RESPONSES).then_some(Duration::from_micros(micros))
    }
}

/// Shared state of the endpoints of one service: circuit breaker settings, and averages that single endpoints are
/// compared with. Kept when endpoints change.
#[derive(Debug, Default)]
pub(crate) struct ServiceBaseline {
    /// Consecutive failures; 0: circuit breakers are off.
    failures: AtomicU32,
    success_percent: AtomicU32,
    open_min: AtomicU64,
    open_max: AtomicU64,
    /// There is more than one endpoint.
    has_multiple: AtomicBool,
    /// Requests of the last ten seconds and failures among them, of all endpoints with closed circuit breakers.
    all: AtomicU64,
    failed: AtomicU64,
    /// Nanoseconds; 0: unknown.
    median_latency: AtomicU64,
    /// Time without a response after which an endpoint counts as stalled, in nanoseconds; 0: unknown.
    stall_timeout: AtomicU64,
    /// Latency of the first priority level at low load, in nanoseconds; 0: unknown.
    baseline_latency: AtomicU64,
    /// Changes when a circuit breaker opens or closes.
    breaker_version: AtomicU64,
    /// Shared by all services: a circuit breaker opened that other nodes do not know of.
    tripped: Arc<AtomicBool>,
}

impl ServiceBaseline {
    /// `tripped` is set whenever a circuit breaker opens.
    pub(crate) fn new(tripped: Arc<AtomicBool>) -> Self {
        Self { tripped, ..Self::default() }
    }

    pub(crate) fn on_trip(&self) {
        self.on_breaker_change();
        // A swap instead of a store: the reader of the flag then sees the trips of all threads that set it.
        self.tripped.swap(true, SeqCst);
    }

    pub(crate) fn set_policy(&self, policy: Option<CircuitBreakerPolicy>) {
        let Some(policy) = policy else { return self.failures.store(0, SeqCst) };
        self.success_percent.store(policy.success_percent, SeqCst);
        self.open_min.store(nanos(policy.open_min), SeqCst);
        self.open_max.store(nanos(policy.open_max), SeqCst);
        self.failures.store(policy.failures, SeqCst);
    }

    /// `None`: circuit breakers are off.
    pub(crate) fn policy(&self) -> Option<CircuitBreakerPolicy> {
        let failures = self.failures.load(SeqCst);
        let time = |nanos: &AtomicU64| Duration::from_nanos(nanos.load(SeqCst));
        (failures > 0).then(|| CircuitBreakerPolicy {
            failures,
            success_percent: self.success_percent.load(SeqCst),
            open_min: time(&self.open_min),
            open_max: time(&self.open_max),
        })
    }

    pub(crate) fn set_counts(&self, counts: Counts, endpoints: usize) {
        self.has_multiple.store(endpoints > 1, SeqCst);
        self.all.store(counts.total, SeqCst);
        self.failed.store(counts.marked, SeqCst);
    }

    /// Recent request counts of all other endpoints; `None`: there are none.
    pub(crate) fn counts_without(&self, own: Counts) -> Option<Counts> {
        self.has_multiple.load(SeqCst).then(|| Counts {
            total: self.all.load(SeqCst).saturating_sub(own.total),
            marked: self.failed.load(SeqCst).saturating_sub(own.marked),
        })
    }

    /// Median latency of the endpoints in nanoseconds; 0: unknown.
    pub(crate) fn median_latency(&self) -> u64 {
        self.median_latency.load(SeqCst)
    }

    pub(crate) fn set_median_latency(&self, nanos: u64) {
        self.median_latency.store(nanos, SeqCst);
    }

    /// Latency of the first priority level at low load, in nanoseconds; 0: unknown.
    pub(crate) fn baseline_latency(&self) -> u64 {
        self.baseline_latency.load(SeqCst)
    }

    /// Time without a response after which an endpoint counts as stalled, in nanoseconds; 0: unknown.
    pub(crate) fn stall_timeout(&self) -> u64 {
        self.stall_timeout.load(SeqCst)
    }

    pub(crate) fn set_stall_timeout(&self, nanos: u64) {
        self.stall_timeout.store(nanos, SeqCst);
    }

    /// Updates the baseline: a minimum that rises slowly and doubles within some minutes. Without `keeps_minimum`, the
    /// latest value replaces it.
    pub(crate) fn update_baseline_latency(&self, nanos: u64, keeps_minimum: bool) {
        let previous = self.baseline_latency();
        let raised = previous + previous / 4_096;
        if nanos > 0 {
            let baseline = if previous == 0 || !keeps_minimum { nanos } else { nanos.min(raised) };
            self.baseline_latency.store(baseline, SeqCst);
        }
    }

    /// A circuit breaker opened or closed.
    pub(crate) fn on_breaker_change(&self) {
        self.breaker_version.fetch_add(1, SeqCst);
    }

    pub(crate) fn breaker_version(&self) -> u64 {
        self.breaker_version.load(SeqCst)
    }
}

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
        self.0.try_update(Relaxed, Relaxed, |credit| credit.checked_sub(COST_PER_HEDGE)).is_ok()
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
    use proptest::prelude::*;

    use super::*;
    use crate::sliding_window::SECONDS;
    use crate::testing::epoch;

    #[test]
    fn minimum_needs_fifty_responses_and_expires_after_ten_seconds() {
        let start = epoch();
        let fastest = LatencyMin::new(Timeline::starting(start));
        let at = |seconds| start + Duration::from_secs(seconds);
        (0..49).for_each(|ms| fastest.on_response(Duration::from_millis(30 + ms), at(3)));
        assert_eq!(fastest.get(at(3)), None);
        fastest.on_response(Duration::from_millis(90), at(4));
        assert_eq!(fastest.get(at(12)), Some(Duration::from_millis(30)));
        assert_eq!(fastest.get(at(13)), None);
    }

    proptest! {
        /// Compared with a list of all events.
        #[test]
        fn minimum_matches_the_model(steps in prop::collection::vec((0u64..3_000, 0u64..1 << 33, 0usize..60), 1..40)) {
            let start = epoch();
            let fastest = LatencyMin::new(Timeline::starting(start));
            let mut millis = 0;
            let mut all = Vec::new();
            for (pause, micros, times) in steps {
                millis += pause;
                let now = start + Duration::from_millis(millis);
                (0..times).for_each(|_| fastest.on_response(Duration::from_micros(micros), now));
                all.extend(std::iter::repeat_n((millis / 1_000, micros.min(u32::MAX.into())), times));
                let recent: Vec<_> = all.iter().filter(|sample| sample.0 + SECONDS > millis / 1_000).map(|sample| sample.1).collect();
                let expected = if recent.len() as u64 >= MIN_RESPONSES { recent.iter().min().copied() } else { None };
                prop_assert_eq!(fastest.get(now), expected.map(Duration::from_micros));
            }
        }
    }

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
