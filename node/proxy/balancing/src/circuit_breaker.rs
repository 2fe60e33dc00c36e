//! Circuit breaker of an endpoint: its states, when it opens (outlier detection), and the trips that other nodes
//! report.
//!
//! A *trip* is the opening of a circuit breaker, and a *remote trip* is one that another node has reported. A *probe* is
//! the single request that tests a half-open breaker. Times of type `u64` are nanoseconds on the node's `Timeline`.

use std::sync::PoisonError;
use std::time::Duration;

use starling_proto::{Breaker, NodeId};

use crate::Timeline;
use crate::service_stats::ServiceBaseline;
use crate::sliding_window::{Counts, SlidingWindow, nanos};
use crate::sync::Ordering::SeqCst;
use crate::sync::{AtomicU32, AtomicU64, Mutex};

const SECOND: u64 = 1_000_000_000;

/// Minimum requests within ten seconds before the success rate counts.
pub const MIN_REQUESTS_FOR_SUCCESS_RATE: u64 = 5;
/// Minimum requests within ten seconds before an endpoint is compared with the others of its service.
pub const MIN_REQUESTS_FOR_OUTLIER: u64 = 20;
/// Margin by which the failure rate of an outlier exceeds that of the other endpoints, in percentage points.
pub const OUTLIER_MARGIN_PERCENT: u32 = 5;

/// Failure threshold after one remote trip, in fifths of the configured threshold.
const FAILURES_AFTER_ONE_REMOTE_TRIP: u32 = 3;
/// Failure threshold after two or more remote trips, in fifths of the configured threshold.
const FAILURES_AFTER_REMOTE_TRIPS: u32 = 2;
/// Minimum requests before the success rate counts after a remote trip.
const MIN_REQUESTS_AFTER_REMOTE_TRIP: u64 = 3;
/// Failures above the expected number that still count as chance, in standard deviations.
const MAX_DEVIATIONS: f64 = 5.0;
/// Failures above the expected maximum that an outlier must have.
const MIN_EXCESS_FAILURES: f64 = 3.0;
/// A streak of failures opens a circuit breaker if its probability by chance is lower than this.
const MAX_STREAK_PROBABILITY: f64 = 1e-7;

/// Maximum time for which a half-open circuit breaker waits for a request that can be retried, in nanoseconds.
const MAX_REPEATABLE_PROBE_WAIT: u64 = 5 * SECOND;
/// Time in which the sessions of an endpoint may close its circuit breaker again, in nanoseconds.
const SESSION_GRACE: u64 = 2 * SECOND;
/// Maximum time for which a probe keeps the next one from starting, in nanoseconds.
const MAX_PROBE_LEASE: u64 = 60 * SECOND;

/// Maximum number of other nodes whose trips are remembered for one endpoint. More than two change nothing.
pub const MAX_REMOTE_TRIPS: usize = 4;
/// Time for which a remote trip lowers the failure threshold.
pub const REMOTE_TRIP_TTL: Duration = Duration::from_secs(30);

/// Circuit breaker of one endpoint, shared by all worker threads of the node.
///
/// ```text
///            too many failures                   open time is over
/// Closed ─────────────────────────> Open ────────────────────────> HalfOpen
///    ^                              |  ^           one failure       |  |
///    |       one success            |  └─────────────────────────────┘  |
///    └──────────────────────────────┴─────────────── one success ───────┘
/// ```
/// - [`evaluate`] decides whether failures are too many.
/// - An open circuit breaker gets no requests, unless over half of the service's endpoints are not closed or nothing
///   else is left. A success closes it all the same; further failures do not extend the open time.
/// - A half-open one admits one probe request at a time ([`Self::try_probe`]). It prefers requests that can be
///   retried ([`Self::takes_any_probe`]).
/// - Requests that began before it opened are ignored: of twenty requests that fail together the first five open it,
///   and the rest do not extend the open time.
#[derive(Debug)]
pub(crate) struct CircuitBreaker {
    /// 0: closed. Otherwise open until then and half-open afterwards.
    open_until: AtomicU64,
    /// Time it last opened; 0: never.
    opened_at: AtomicU64,
    /// Time it last opened after having been closed.
    ejected_at: AtomicU64,
    /// Time it last closed; 0: never.
    closed_at: AtomicU64,
    consecutive_failures: AtomicU32,
    /// Times it opened without having been closed for the maximum open time in between; doubles the open time.
    trips: AtomicU32,
    /// No further probe starts before this time, unless the current one ends.
    probe_until: AtomicU64,
    /// Requests that ended while it was closed; marked: failed.
    window: SlidingWindow,
    remote: RemoteTrips,
}

/// The right to test a half-open circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Probe {
    until: u64,
}

/// State of a circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CircuitBreakerState {
    /// Requests pass.
    Closed,
    /// No requests for this much longer.
    Open(Duration),
    /// One probe request at a time. `true`: the probe is in flight.
    HalfOpen(bool),
}

/// A circuit breaker opened because of failures that this node observed. It is reported to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trip {
    /// Failed requests among `observed`.
    pub failed: u32,
    /// Requests that ended in the last ten seconds. Never less than `failed`.
    pub observed: u32,
}

impl CircuitBreaker {
    pub(crate) fn new(timeline: Timeline) -> Self {
        Self {
            open_until: AtomicU64::default(),
            opened_at: AtomicU64::default(),
            ejected_at: AtomicU64::default(),
            closed_at: AtomicU64::default(),
            consecutive_failures: AtomicU32::default(),
            trips: AtomicU32::default(),
            probe_until: AtomicU64::default(),
            window: SlidingWindow::new(timeline),
            remote: RemoteTrips::default(),
        }
    }

    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.open_until.load(SeqCst) == 0
    }

    pub(crate) fn is_open(&self, now: u64) -> bool {
        self.open_until.load(SeqCst) > now
    }

    /// Whether the circuit breaker is half-open without a probe in flight.
    pub(crate) fn can_probe(&self, now: u64) -> bool {
        let until = self.open_until.load(SeqCst);
        until != 0 && until <= now && self.probe_until.load(SeqCst) <= now
    }

    /// Whether sessions stay at the endpoint although its circuit breaker is not closed.
    ///
    /// They stay for `SESSION_GRACE` after it first opens and while it is half-open, until it opens a second time. A few
    /// abandoned long polls must not cost all users their sessions.
    pub(crate) fn keeps_sessions(&self, now: u64) -> bool {
        let ejected_at = self.ejected_at.load(SeqCst);
        let has_reopened = self.opened_at.load(SeqCst) != ejected_at;
        !has_reopened && (!self.is_open(now) || now < ejected_at + SESSION_GRACE)
    }

    /// Whether a request that cannot be retried may be the probe. A gRPC service may never get any other kind.
    ///
    /// True once the breaker has been half-open for as long as it was open, or for [`MAX_REPEATABLE_PROBE_WAIT`].
    pub(crate) fn takes_any_probe(&self, now: u64) -> bool {
        let until = self.open_until.load(SeqCst);
        let open_time = until.saturating_sub(self.opened_at.load(SeqCst));
        now >= until + open_time.min(MAX_REPEATABLE_PROBE_WAIT)
    }

    pub(crate) fn state(&self, now: u64) -> CircuitBreakerState {
        match self.open_until.load(SeqCst) {
            0 => CircuitBreakerState::Closed,
            until if until > now => CircuitBreakerState::Open(Duration::from_nanos(until - now)),
            _ => CircuitBreakerState::HalfOpen(self.probe_until.load(SeqCst) > now),
        }
    }

    /// Time since it was last closed; `None` if it is closed.
    pub(crate) fn ejected_for(&self, now: u64) -> Option<Duration> {
        (!self.is_closed()).then(|| Duration::from_nanos(now.saturating_sub(self.ejected_at.load(SeqCst))))
    }

    pub(crate) fn consecutive_failures(&self) -> u32 {
        self.consecutive_failures.load(SeqCst)
    }

    pub(crate) fn counts(&self, now: u64) -> Counts {
        self.window.counts_in(now / SECOND)
    }

    /// Other nodes that report an open circuit breaker for this endpoint.
    pub(crate) fn remote_trips(&self, now: u64) -> u32 {
        self.remote.count(now)
    }

    /// Starts the probe of a half-open circuit breaker, for one caller at a time, who must call [`Self::end_probe`].
    ///
    /// The probe may be a long poll, so it holds the slot only for as long as the endpoint has been ejected. The intervals
    /// between the probes of an endpoint that hangs therefore double.
    pub(crate) fn try_probe(&self, now: u64) -> Option<Probe> {
        let until = self.open_until.load(SeqCst);
        if until == 0 || until > now {
            return None;
        }

        let lease = now.saturating_sub(self.ejected_at.load(SeqCst)).clamp(SECOND, MAX_PROBE_LEASE);
        let probe = Probe { until: now + lease };
        self.probe_until.try_update(SeqCst, SeqCst, |taken| (taken <= now).then_some(probe.until)).ok()?;

        // The state may have changed between the two reads: then this is no probe.
        if self.open_until.load(SeqCst) != until {
            self.end_probe(probe);
            return None;
        }
        Some(probe)
    }

    /// Frees the slot, unless a later probe has taken it.
    pub(crate) fn end_probe(&self, probe: Probe) {
        let _ = self.probe_until.compare_exchange(probe.until, 0, SeqCst, SeqCst);
    }

    /// Another node's circuit breaker for this endpoint opened: for a while fewer failures open this one.
    pub(crate) fn on_remote_trip(&self, by: NodeId, counts: Trip, now: u64) -> RemoteTripOutcome {
        self.remote.on_remote_trip(by, counts, now)
    }

    /// Records the success of a request that began at `started`. Returns true if that closes the circuit breaker.
    pub(crate) fn on_success(&self, started: u64, now: u64) -> bool {
        if started < self.opened_at.load(SeqCst) {
            return false;
        }
        if self.consecutive_failures.load(SeqCst) != 0 {
            self.consecutive_failures.store(0, SeqCst);
        }
        let until = self.open_until.load(SeqCst);
        if until == 0 {
            self.window.add_in(now / SECOND);
            return false;
        }

        // Cleared before it closes, so that nothing counted afterwards is lost.
        self.window.clear_in(now / SECOND);
        self.closed_at.store(now, SeqCst);
        self.open_until.compare_exchange(until, 0, SeqCst, SeqCst).is_ok()
    }

    /// Records the failure of a request that began at `started`. Returns the counts if that opens the circuit breaker.
    pub(crate) fn on_failure(&self, started: u64, now: u64, peers: &ServiceBaseline, jitter: u16) -> Option<Trip> {
        let policy = peers.policy()?;
        let until = self.open_until.load(SeqCst);
        if until > now || started < self.opened_at.load(SeqCst) {
            return None;
        }

        // Bounded by the requests in flight, since each fails once.
        let streak = self.consecutive_failures.fetch_add(1, SeqCst).saturating_add(1);
        let trip = if until == 0 {
            self.window.add_in(now / SECOND);
            self.window.mark_in(now / SECOND);
            let counts = self.counts(now);
            let remote_trips = self.remote.count(now);
            let verdict = evaluate(&policy, streak, counts, peers.counts_without(counts), remote_trips);
            if verdict == BreakerDecision::StayClosed {
                return None;
            }
            counts.into()
        } else {
            Trip { failed: 1, observed: 1 }
        };
        self.open(until, &policy, now, jitter).then_some(trip)
    }

    /// Opens the circuit breaker if `open_until` still equals `until`. Of several concurrent callers, only one gets true.
    fn open(&self, until: u64, policy: &CircuitBreakerPolicy, now: u64, jitter: u16) -> bool {
        // A half-open circuit breaker was not closed for any time.
        let closed_for = if until == 0 { now - self.closed_at.load(SeqCst).min(now) } else { 0 };
        let trips = if closed_for > policy.reset_after() { 0 } else { self.trips.load(SeqCst) };
        let length = policy.open_duration(trips, jitter);

        // Stored first: a response to an older request that sees the new state must see this time, too.
        self.opened_at.store(now, SeqCst);
        if until == 0 {
            self.ejected_at.store(now, SeqCst);
        }

        let opened = self.open_until.compare_exchange(until, now + length, SeqCst, SeqCst).is_ok();
        if opened {
            self.trips.store(trips.saturating_add(1), SeqCst);
        }
        opened
    }
}

impl From<Counts> for Trip {
    fn from(counts: Counts) -> Self {
        let fit = |count| u32::try_from(count).unwrap_or(u32::MAX);
        Self { failed: fit(counts.marked), observed: fit(counts.total) }
    }
}

/// When a circuit breaker opens, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CircuitBreakerPolicy {
    /// Consecutive failures that open it; at least 1.
    pub failures: u32,
    /// Minimum success rate over ten seconds, with at least [`MIN_REQUESTS_FOR_SUCCESS_RATE`] requests, in percent.
    pub success_percent: u32,
    /// First open time, before jitter; doubles each time it opens again.
    pub open_min: Duration,
    /// Maximum open time, jitter included. After being closed for as long, the open time starts at `open_min` again.
    pub open_max: Duration,
}

impl Default for CircuitBreakerPolicy {
    /// 5 consecutive failures or a success rate below 80 %; open for 1 s to 60 s.
    fn default() -> Self {
        let open_min = Duration::from_secs(1);
        let open_max = Duration::from_mins(1);
        Self { failures: 5, success_percent: 80, open_min, open_max }
    }
}

impl CircuitBreakerPolicy {
    /// The policy that a route configures, with defaults for unset values; `None` if the circuit breaker is off.
    #[must_use]
    pub fn from_route(declared: Breaker) -> Option<Self> {
        let Breaker::On { failures, success_percent, open, open_max } = declared else { return None };
        let usual = Self::default();
        let open_min = open.unwrap_or(usual.open_min);
        Some(Self {
            failures: failures.unwrap_or(usual.failures).max(1),
            success_percent: success_percent.unwrap_or(usual.success_percent),
            open_min,
            open_max: open_max.unwrap_or(usual.open_max).max(open_min),
        })
    }

    /// Time closed after which earlier trips are forgotten, in nanoseconds.
    fn reset_after(&self) -> u64 {
        nanos(self.open_max)
    }

    /// Open time in nanoseconds: doubled for each previous trip, plus up to 25 % jitter, so that endpoints that failed
    /// together are not probed together.
    fn open_duration(&self, trips: u32, jitter: u16) -> u64 {
        let base = nanos(self.open_min).saturating_mul(1 << trips.min(16));
        let added_jitter = base / 4 / u64::from(u16::MAX) * u64::from(jitter);
        base.saturating_add(added_jitter).min(nanos(self.open_max))
    }

    /// Consecutive failures that open it, lowered by remote trips.
    fn failure_threshold(&self, remote_trips: u32) -> u32 {
        let of_five = |n: u32| (self.failures / 5 * n).max(self.failures.min(n));
        match remote_trips {
            0 => self.failures,
            1 => of_five(FAILURES_AFTER_ONE_REMOTE_TRIP),
            _ => of_five(FAILURES_AFTER_REMOTE_TRIPS),
        }
    }
}

/// Whether a failure opens the circuit breaker, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BreakerDecision {
    StayClosed,
    /// Too many consecutive failures.
    ConsecutiveFailures,
    /// Success rate too low over ten seconds.
    SuccessRate,
    /// Failure rate far above that of the other endpoints.
    Outlier,
}

/// Decides after a failure whether the circuit breaker opens. `own` counts the endpoint's requests of the last ten
/// seconds, `others` those of the service's other endpoints (`None` if there are none).
///
/// Failures that all endpoints share are not held against one of them: if all fail alike, the service fails, and
/// ejecting endpoints does not help. An endpoint must fail more often than chance explains at the failure rate of the
/// others.
fn evaluate(
    policy: &CircuitBreakerPolicy,
    streak: u32,
    own: Counts,
    others: Option<Counts>,
    remote_trips: u32,
) -> BreakerDecision {
    let all = own.total as f64;
    let failed = own.marked as f64;
    // Without data, the others are assumed to fail one request in twenty.
    let rate = others.map_or(0.0, |others| (others.marked as f64 + 0.5) / (others.total as f64 + 10.0));
    let expected = all * rate;
    let expected_max = expected + MAX_DEVIATIONS * expected.sqrt();

    let max_streak = f64::from(policy.failure_threshold(remote_trips)).max(significant_streak(rate, policy.failures));
    if f64::from(streak) >= max_streak {
        return BreakerDecision::ConsecutiveFailures;
    }

    let min_requests = if remote_trips > 0 { MIN_REQUESTS_AFTER_REMOTE_TRIP } else { MIN_REQUESTS_FOR_SUCCESS_RATE };
    let is_low = own.total.saturating_sub(own.marked) * 100 < own.total * u64::from(policy.success_percent);
    // The failure rate of the other endpoints is only an estimate, so one more failure is required.
    let doubt = if others.is_some() { 1.0 } else { 0.0 };
    // A single failure is no rate.
    if is_low && own.total >= min_requests && own.marked > 1 && failed > expected_max + doubt {
        return BreakerDecision::SuccessRate;
    }

    let comparable = others.is_some_and(|others| others.total.min(own.total) >= MIN_REQUESTS_FOR_OUTLIER);
    let margin = f64::from(OUTLIER_MARGIN_PERCENT) / 100.0;
    if comparable && failed > all * (rate + margin) && failed > expected_max + MIN_EXCESS_FAILURES {
        return BreakerDecision::Outlier;
    }
    BreakerDecision::StayClosed
}

/// Minimum streak of failures that chance does not explain at this failure rate: at most four times the usual
/// threshold.
fn significant_streak(rate: f64, usual: u32) -> f64 {
    // Below this rate a streak of five is rare enough.
    const RARE: f64 = 0.06;
    if rate < RARE {
        0.0
    } else {
        (MAX_STREAK_PROBABILITY.ln() / rate.min(0.99).ln()).ceil().min(f64::from(usual) * 4.0)
    }
}

/// Result of recording a remote trip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteTripOutcome {
    /// Recorded for [`REMOTE_TRIP_TTL`].
    Counted,
    /// [`MAX_REMOTE_TRIPS`] other nodes have reported one.
    Full,
    /// There is no such endpoint.
    Unknown,
    /// The reported counts cannot open a circuit breaker.
    Implausible,
}

/// Other nodes whose circuit breaker for this endpoint opened. The request path only reads `expires`.
#[derive(Debug, Default)]
struct RemoteTrips {
    expires: [AtomicU64; MAX_REMOTE_TRIPS],
    /// Which node each slot belongs to. Locked only when a report arrives.
    reporters: Mutex<[Option<NodeId>; MAX_REMOTE_TRIPS]>,
}

impl RemoteTrips {
    fn count(&self, now: u64) -> u32 {
        // At most [`MAX_REMOTE_TRIPS`].
        #[allow(clippy::cast_possible_truncation)]
        let count = self.expires.iter().filter(|until| until.load(SeqCst) > now).count() as u32;
        count
    }

    fn on_remote_trip(&self, by: NodeId, counts: Trip, now: u64) -> RemoteTripOutcome {
        if counts.failed == 0 || counts.failed > counts.observed {
            return RemoteTripOutcome::Implausible;
        }

        let mut reporters = self.reporters.lock().unwrap_or_else(PoisonError::into_inner);
        let is_free = |at: &usize| self.expires[*at].load(SeqCst) <= now;
        let own = reporters.iter().position(|reporter| *reporter == Some(by));
        let Some(at) = own.or_else(|| (0..MAX_REMOTE_TRIPS).find(is_free)) else { return RemoteTripOutcome::Full };
        reporters[at] = Some(by);
        self.expires[at].store(now + nanos(REMOTE_TRIP_TTL), SeqCst);
        RemoteTripOutcome::Counted
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::epoch;

    fn counts(all: u64, some: u64) -> Counts {
        Counts { total: all, marked: some }
    }

    #[test]
    fn decision_by_kind_of_evidence() {
        use BreakerDecision::{ConsecutiveFailures, Outlier, StayClosed, SuccessRate};
        let alone = None;
        let good = |all| Some(counts(all, 0));
        // (streak, own requests and failures, those of the others, remote trips) -> decision
        for (name, row, own, others, remote_trips, verdict) in [
            ("four in a row", 4, (4, 4), good(0), 0, StayClosed),
            ("four in a row of many", 4, (1_000, 4), good(5_000), 0, StayClosed),
            ("five in a row", 5, (5, 5), good(0), 0, ConsecutiveFailures),
            ("five in a row of many", 5, (1_000, 5), good(5_000), 0, ConsecutiveFailures),
            ("five in a row, as the peers", 5, (100, 12), Some(counts(900, 90)), 0, StayClosed),
            ("seven in a row, unlike the peers", 7, (100, 12), Some(counts(900, 90)), 0, ConsecutiveFailures),
            ("twenty in a row, when all fail", 20, (20, 20), Some(counts(80, 80)), 0, ConsecutiveFailures),
            ("two of five, alone", 1, (5, 2), alone, 0, SuccessRate),
            ("one of five, alone", 1, (5, 1), alone, 0, StayClosed),
            ("two of four, alone", 1, (4, 2), alone, 0, StayClosed),
            ("two of five, good peers", 1, (5, 2), good(500), 0, SuccessRate),
            ("two of five, nothing known of peers", 1, (5, 2), good(0), 0, StayClosed),
            ("79 of 100", 1, (100, 21), good(500), 0, SuccessRate),
            ("80 of 100, unlike the peers", 1, (100, 20), good(500), 0, Outlier),
            ("79 of 100, as the peers", 1, (100, 21), Some(counts(500, 105)), 0, StayClosed),
            ("one of ten, good peers", 1, (50, 5), good(500), 0, Outlier),
            ("one of ten, too few", 1, (19, 3), good(500), 0, StayClosed),
            ("one of ten, as the peers", 1, (500, 60), Some(counts(4_500, 450)), 0, StayClosed),
            ("one of five, unlike the peers", 1, (500, 100), Some(counts(4_500, 90)), 0, Outlier),
            ("one of thirty, good peers", 1, (300, 10), good(5_000), 0, StayClosed),
            ("two in a row, accused once", 2, (50, 2), good(500), 1, StayClosed),
            ("three in a row, accused once", 3, (50, 3), good(500), 1, ConsecutiveFailures),
            ("two in a row, accused twice", 2, (50, 2), good(500), 2, ConsecutiveFailures),
            ("one failure, accused by all", 1, (3, 1), good(500), 4, StayClosed),
            ("two of three, accused", 1, (3, 2), good(500), 1, SuccessRate),
        ] {
            let own = counts(own.0, own.1);
            assert_eq!(evaluate(&CircuitBreakerPolicy::default(), row, own, others, remote_trips), verdict, "{name}");
        }
    }

    #[test]
    fn unset_values_use_defaults() {
        assert_eq!(CircuitBreakerPolicy::from_route(Breaker::Off), None);
        let nothing = Breaker::On { failures: None, success_percent: None, open: None, open_max: None };
        assert_eq!(CircuitBreakerPolicy::from_route(nothing), Some(CircuitBreakerPolicy::default()));
        let long = Some(Duration::from_mins(5));
        let some = Breaker::On { failures: Some(3), success_percent: Some(50), open: long, open_max: None };
        let policy = CircuitBreakerPolicy::from_route(some).unwrap();
        assert_eq!((policy.failures, policy.success_percent), (3, 50));
        assert_eq!(policy.open_max, policy.open_min, "the longest is never under the shortest");
    }

    proptest! {
        #[test]
        fn open_duration_stays_within_bounds(
            trips: u32, jitter: u16, min in 1u64..100_000, more in 0u64..100_000,
        ) {
            let open_min = Duration::from_millis(min);
            let open_max = Duration::from_millis(min + more);
            let policy = CircuitBreakerPolicy { open_min, open_max, ..CircuitBreakerPolicy::default() };
            let length = Duration::from_nanos(policy.open_duration(trips, jitter));
            prop_assert!((open_min..=open_max).contains(&length));
        }

        #[test]
        fn one_failure_never_opens_and_remote_trips_only_lower_the_threshold(
            failures in 2u32..20, row in 1u32..30, all in 1u64..200, failed in 1u64..200, remote_trips in 0u32..5,
        ) {
            let policy = CircuitBreakerPolicy { failures, ..CircuitBreakerPolicy::default() };
            let own = counts(all, failed.min(all));
            let others = Some(counts(1_000, 3));
            prop_assert_eq!(evaluate(&policy, 1, counts(all, 1), others, remote_trips), BreakerDecision::StayClosed);
            if evaluate(&policy, row, own, others, 0) != BreakerDecision::StayClosed {
                prop_assert_ne!(evaluate(&policy, row, own, others, remote_trips), BreakerDecision::StayClosed);
            }
        }
    }

    const TRIP: Trip = Trip { failed: 5, observed: 9 };

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    #[test]
    fn each_node_counts_once_up_to_the_limit() {
        let evidence = RemoteTrips::default();
        let later = nanos(REMOTE_TRIP_TTL);
        assert_eq!(evidence.count(1), 0);
        for _ in 0..3 {
            assert_eq!(evidence.on_remote_trip(node(1), TRIP, 1), RemoteTripOutcome::Counted);
            assert_eq!(evidence.count(1), 1);
        }
        for n in 2..=4 {
            assert_eq!(evidence.on_remote_trip(node(n), TRIP, 10), RemoteTripOutcome::Counted);
        }
        assert_eq!((evidence.on_remote_trip(node(5), TRIP, 10), evidence.count(10)), (RemoteTripOutcome::Full, 4));
        assert_eq!(evidence.count(1 + later), 3);
        assert_eq!(evidence.on_remote_trip(node(5), TRIP, 1 + later), RemoteTripOutcome::Counted);
        assert_eq!(evidence.count(10 + later), 1);
    }

    #[test]
    fn implausible_counts_are_rejected() {
        let evidence = RemoteTrips::default();
        for (failed, observed) in [(0, 0), (0, 9), (9, 8), (u32::MAX, 0)] {
            let counts = Trip { failed, observed };
            assert_eq!(evidence.on_remote_trip(node(1), counts, 1), RemoteTripOutcome::Implausible);
        }
        assert_eq!(evidence.count(1), 0);
    }

    const S: u64 = 1_000_000_000;

    /// Baseline of a service with one endpoint.
    fn peers() -> ServiceBaseline {
        let peers = ServiceBaseline::default();
        peers.set_policy(Some(CircuitBreakerPolicy::default()));
        peers
    }

    fn closed() -> CircuitBreaker {
        CircuitBreaker::new(Timeline::starting(epoch()))
    }

    /// After four failures: the next one opens it.
    fn counting() -> CircuitBreaker {
        let breaker = closed();
        (0..4).for_each(|_| assert_eq!(breaker.on_failure(S, S, &peers(), 0), None));
        breaker
    }

    /// Open from 10 s to 11 s.
    fn open() -> CircuitBreaker {
        let breaker = counting();
        assert!(breaker.on_failure(S, 10 * S, &peers(), 0).is_some());
        breaker
    }

    /// Half-open, with the probe in flight.
    fn on_trial() -> CircuitBreaker {
        let breaker = open();
        assert_eq!(breaker.try_probe(11 * S + S / 2), Some(PROBE));
        breaker
    }

    const PROBE: Probe = Probe { until: 13 * S };

    #[test]
    fn slow_probe_releases_its_slot_and_can_still_close_the_breaker() {
        let breaker = open();
        let probes: Vec<_> = (11..200).filter_map(|at| Some((at, breaker.try_probe(at * S)?))).collect();
        assert_eq!(probes.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [11, 12, 14, 18, 26, 42, 74, 134, 194]);

        breaker.end_probe(probes[0].1);
        assert!(!breaker.can_probe(200 * S), "the slot belongs to the last probe");
        assert!(breaker.on_success(11 * S, 200 * S));
    }

    /// Open for the second time, from 12 s to 14 s.
    fn open_again() -> CircuitBreaker {
        let breaker = on_trial();
        assert_eq!(breaker.on_failure(11 * S, 12 * S, &peers(), 0), Some(Trip { failed: 1, observed: 1 }));
        breaker.end_probe(PROBE);
        breaker
    }

    #[derive(Debug, Clone, Copy)]
    enum Input {
        Success,
        Failure,
        Claim,
        Free,
        Accusation,
    }

    #[derive(Debug, PartialEq)]
    enum State {
        Closed(u32),
        /// Until this second.
        Open(u64),
        HalfOpen,
        OnTrial,
    }

    fn state(breaker: &CircuitBreaker, now: u64) -> State {
        match breaker.state(now * S) {
            CircuitBreakerState::Closed => State::Closed(breaker.consecutive_failures()),
            CircuitBreakerState::Open(left) => State::Open(now + left.as_secs()),
            CircuitBreakerState::HalfOpen(false) => State::HalfOpen,
            CircuitBreakerState::HalfOpen(true) => State::OnTrial,
        }
    }

    #[test]
    fn transitions_match_the_diagram() {
        use Input::{Accusation, Claim, Failure, Free, Success};
        use State::{Closed, HalfOpen, OnTrial, Open};
        type Make = fn() -> CircuitBreaker;
        // (state, when the request began and ended in s, input) -> state
        for (name, make, began, ended, input, expected) in [
            ("closed", closed as Make, 1, 2, Success, Closed(0)),
            ("closed", closed, 1, 2, Failure, Closed(1)),
            ("closed", closed, 1, 2, Claim, Closed(0)),
            ("closed", closed, 1, 2, Free, Closed(0)),
            ("closed", closed, 1, 2, Accusation, Closed(0)),
            ("counting", counting, 1, 2, Success, Closed(0)),
            ("counting", counting, 1, 2, Failure, Open(3)),
            ("counting", counting, 1, 2, Claim, Closed(4)),
            ("counting", counting, 1, 2, Free, Closed(4)),
            ("counting", counting, 1, 2, Accusation, Closed(4)),
            ("open, old request", open, 9, 10, Success, Open(11)),
            ("open, old request", open, 9, 10, Failure, Open(11)),
            ("open, new request", open, 10, 10, Success, Closed(0)),
            ("open, new request", open, 10, 10, Failure, Open(11)),
            ("open", open, 10, 10, Claim, Open(11)),
            ("open", open, 10, 10, Free, Open(11)),
            ("open", open, 10, 10, Accusation, Open(11)),
            ("half-open, old request", open, 9, 12, Success, HalfOpen),
            ("half-open, old request", open, 9, 12, Failure, HalfOpen),
            ("half-open, new request", open, 11, 12, Success, Closed(0)),
            ("half-open, new request", open, 11, 12, Failure, Open(14)),
            ("half-open", open, 11, 12, Claim, OnTrial),
            ("half-open", open, 11, 12, Free, HalfOpen),
            ("half-open", open, 11, 12, Accusation, HalfOpen),
            ("on trial, old request", on_trial, 9, 12, Success, OnTrial),
            ("on trial, old request", on_trial, 9, 12, Failure, OnTrial),
            ("on trial, new request", on_trial, 11, 12, Success, Closed(0)),
            ("on trial, new request", on_trial, 11, 12, Failure, Open(14)),
            ("on trial", on_trial, 11, 12, Claim, OnTrial),
            ("on trial", on_trial, 11, 12, Free, HalfOpen),
            ("on trial", on_trial, 11, 12, Accusation, OnTrial),
            ("open again, request of the time before", open_again, 11, 13, Success, Open(14)),
            ("open again, request of the time before", open_again, 11, 13, Failure, Open(14)),
            ("open again, new request", open_again, 12, 13, Success, Closed(0)),
        ] {
            let breaker = make();
            match input {
                Success => _ = breaker.on_success(began * S, ended * S),
                Failure => _ = breaker.on_failure(began * S, ended * S, &peers(), 0),
                Claim => _ = breaker.try_probe(ended * S),
                Free => breaker.end_probe(PROBE),
                Accusation => {
                    let counts = Trip { failed: 5, observed: 5 };
                    assert_eq!(
                        breaker.on_remote_trip(NodeId::from_bytes([1; 16]), counts, ended * S),
                        RemoteTripOutcome::Counted
                    );
                }
            }
            assert_eq!(state(&breaker, ended), expected, "{name}, request from {began} to {ended}, {input:?}");
        }
    }

    #[test]
    fn open_time_doubles_and_resets_after_a_good_minute() {
        let breaker = counting();
        let peers = peers();
        let mut now = 10 * S;
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            assert!(breaker.on_failure(now, now, &peers, 0).is_some());
            assert_eq!(breaker.state(now), CircuitBreakerState::Open(Duration::from_secs(seconds)));
            now += seconds * S;
        }
        assert!(breaker.on_success(now, now));
        for (good, seconds) in [(59, 60), (61, 1)] {
            now += good * S;
            let trips = (0..5).filter_map(|_| breaker.on_failure(now, now, &peers, 0)).count();
            assert_eq!(
                (trips, breaker.state(now)),
                (1, CircuitBreakerState::Open(Duration::from_secs(seconds))),
                "after {good} s"
            );
            now += seconds * S;
            assert!(breaker.on_success(now, now));
        }
    }

    #[test]
    fn one_of_many_concurrent_failures_opens_it() {
        let breaker = closed();
        let peers = peers();
        (0..3).for_each(|_| _ = breaker.on_success(S, S));
        let trips: Vec<_> = (0..20).filter_map(|_| breaker.on_failure(S, 2 * S, &peers, 0)).collect();
        assert_eq!(trips, [Trip { failed: 2, observed: 5 }], "under 80 % of five");
        assert_eq!(breaker.state(2 * S), CircuitBreakerState::Open(Duration::from_secs(1)));
    }

    #[test]
    fn counts_restart_after_closing() {
        let breaker = open();
        assert_eq!(breaker.counts(11 * S).marked, 1, "the four are ten seconds old");
        assert!(breaker.on_success(11 * S, 11 * S));
        assert_eq!(breaker.counts(11 * S), Counts::default());
        assert_eq!(breaker.on_failure(11 * S, 11 * S, &peers(), 0), None);
    }

    #[test]
    fn without_a_policy_it_never_opens() {
        let breaker = closed();
        let peers = peers();
        peers.set_policy(None);
        (0..100).for_each(|_| assert_eq!(breaker.on_failure(S, S, &peers, 0), None));
        assert_eq!(breaker.state(S), CircuitBreakerState::Closed);
    }

    #[test]
    fn remote_trips_lower_the_threshold_for_thirty_seconds() {
        let counts = Trip { failed: 5, observed: 5 };
        for (accusers, at, failures) in [(0, 40, 5), (1, 40, 3), (2, 40, 2), (4, 40, 2), (4, 71, 5)] {
            let breaker = closed();
            let peers = peers();
            (0..95).for_each(|_| _ = breaker.on_success(at * S, at * S));
            for n in 0..accusers {
                assert_eq!(
                    breaker.on_remote_trip(NodeId::from_bytes([n; 16]), counts, 40 * S),
                    RemoteTripOutcome::Counted
                );
            }
            assert_eq!(breaker.state(at * S), CircuitBreakerState::Closed, "never by that alone");
            let row = (1..10).find(|_| breaker.on_failure(at * S, at * S, &peers, 0).is_some());
            assert_eq!(row, Some(failures), "{accusers} accusers, at {at}");
        }
    }

    #[derive(Debug, Clone)]
    enum Step {
        Pause(u64),
        Claim,
        /// Which of those claimed, and how it ends.
        End(usize, u8),
        Other(bool),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0u64..4_000).prop_map(Step::Pause),
            Just(Step::Claim),
            (0usize..4, 0u8..3).prop_map(|(which, how)| Step::End(which, how)),
            any::<bool>().prop_map(Step::Other),
        ]
    }

    proptest! {
        #[test]
        fn at_most_one_request_is_let_through_at_a_time_and_only_when_its_time_is_up(steps in prop::collection::vec(step(), 1..80)) {
            let breaker = closed();
            let peers = peers();
            let mut now = S;
            let mut under_way = Vec::new();
            for step in steps {
                let before = breaker.state(now);
                match step {
                    Step::Pause(millis) => now += millis * 1_000_000,
                    Step::Claim => {
                        let claimed = breaker.try_probe(now);
                        prop_assert_eq!(claimed.is_some(), before == CircuitBreakerState::HalfOpen(false));
                        under_way.extend(claimed.map(|probe| (now, probe)));
                    }
                    Step::End(which, how) if which < under_way.len() => {
                        let (started, probe) = under_way.remove(which);
                        match how {
                            0 => _ = breaker.on_success(started, now),
                            1 => _ = breaker.on_failure(started, now, &peers, 0),
                            _ => {}
                        }
                        breaker.end_probe(probe);
                    }
                    Step::End(..) => {}
                    Step::Other(true) => _ = breaker.on_success(now, now),
                    Step::Other(false) => _ = breaker.on_failure(now, now, &peers, 0),
                }
                prop_assert!(under_way.iter().filter(|(_, probe)| probe.until > now).count() <= 1);
            }
        }

        #[test]
        fn fewer_than_five_failures_in_a_row_never_open_it_while_most_requests_succeed(rows in prop::collection::vec(0u64..5, 1..30)) {
            let breaker = closed();
            let peers = peers();
            let mut now = S;
            for failures in rows {
                (0..20).for_each(|_| _ = breaker.on_success(now, now));
                for _ in 0..failures {
                    now += 1;
                    prop_assert_eq!(breaker.on_failure(now, now, &peers, 0), None);
                }
            }
        }
    }
}
