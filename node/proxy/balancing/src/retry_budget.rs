//! Retry budget of a service, shared along a call chain through the reports of downstream services.
//!
//! In a call chain, the services *below* (downstream) are those that a service calls, and the callers are *above* it. A
//! *tier* here is one step of that chain, not a failover tier.

use std::time::Instant;

use crate::Timeline;
use crate::sliding_window::{SECONDS, SecondValues, SlidingWindow};
use crate::sync::AtomicU32;
use crate::sync::Ordering::Relaxed;

/// Default retry budget: retries per hundred requests, for the whole call chain.
pub const DEFAULT_RETRY_PERCENT: u32 = 20;
/// Minimum retry budget, so that a service with few requests can retry, too.
pub const MIN_RETRIES_PER_SECOND: u64 = 1;

/// Seconds of downstream reports that count as recent.
const RECENT_SECONDS: u64 = 2;
/// Minimum increase, in permille, that counts as rising. Nodes below differ by less.
const MIN_RISE: u64 = 5;

/// Size of the moving average, in responses: small, to detect a failure below before many retries are made.
const AVERAGE_SIZE: u32 = 8;

/// Reports passed on by more tiers than this are ignored: services that call each other in a cycle would otherwise pass
/// on an old report for ever, each adding to it.
const MAX_TIERS: u32 = 8;

const MAX_REPORTS: u64 = (1 << 16) - 1;
/// Larger reports are capped, so the sum fits.
const MAX_PERMILLE: u32 = 1_000;

/// Retry budget for one service: retries that this node may send, over a sliding window of ten seconds. It is a
/// percentage of the requests ([`DEFAULT_RETRY_PERCENT`], of which a twentieth is reserved for the callers above), or
/// [`MIN_RETRIES_PER_SECOND`] if that is more.
///
/// It bounds the extra load on a failing service. In a call chain, where retries of retries would multiply, the budget
/// is shared: each response reports the retries below the service that sends it ([`RetryBudget::retry_load`],
/// `Load.retry_permille`), and a caller may use only the remainder ([`RetryBudget::on_downstream_report`]). With own
/// retries `r` and downstream retries `b`, `(1 + r) (1 + b) <= 1 + budget`. While the downstream reports rise, this
/// node does not retry: services closer to the failure may need the whole budget. See docs/decisions/0007.
///
/// Shared by all worker threads. The budget is never exceeded: a retry is counted first and refunded if it was too
/// many, so two threads may both be refused the last retry but never both get it.
#[derive(Debug)]
pub struct RetryBudget {
    /// Requests; marked: retries.
    window: SlidingWindow,
    below: DownstreamReports,
    /// Retries per hundred requests.
    percent: AtomicU32,
}

impl RetryBudget {
    /// An unused budget of `share_percent` retries per hundred requests, at most 100; 0 disables retries.
    #[must_use]
    pub fn new(timeline: Timeline, share_percent: u32) -> Self {
        let budget = Self {
            window: SlidingWindow::new(timeline),
            below: DownstreamReports::new(timeline),
            percent: AtomicU32::new(0),
        };
        budget.set_percent(share_percent);
        budget
    }

    /// Changes the percentage, at most 100. Retries already made stay counted.
    pub fn set_percent(&self, percent: u32) {
        self.percent.store(percent.min(100), Relaxed);
    }

    /// Retries per hundred requests.
    #[must_use]
    pub fn percent(&self) -> u32 {
        self.percent.load(Relaxed)
    }

    /// Counts a request; first attempts only.
    pub fn on_request(&self, now: Instant) {
        self.window.add(now);
    }

    /// Records the retries that a response reports from below the service. Responses of failed attempts count, too.
    pub fn on_downstream_report(&self, report: DownstreamRetryRate, now: Instant) {
        self.below.on_report(report, now);
    }

    /// Takes one retry out of the budget; false if it is exhausted.
    #[must_use]
    pub fn withdraw(&self, now: Instant) -> bool {
        self.take(now, self.below.summary(now).rising)
    }

    /// Like [`Self::withdraw`], for a request that failed in transport or found no endpoint. No service below received
    /// it, so rising downstream reports do not block this retry.
    #[must_use]
    pub fn withdraw_for_transport_failure(&self, now: Instant) -> bool {
        self.take(now, false)
    }

    fn take(&self, now: Instant, defers: bool) -> bool {
        if !self.window.mark(now) {
            return false;
        }
        let counts = self.window.counts(now);
        let granted = counts.marked <= self.allowance(counts.total, now, defers);
        if !granted {
            self.window.unmark(now);
        }
        granted
    }

    /// Retries left now.
    #[must_use]
    pub fn remaining(&self, now: Instant) -> u64 {
        let counts = self.window.counts(now);
        self.allowance(counts.total, now, self.below.summary(now).rising).saturating_sub(counts.marked)
    }

    /// Requests of the last ten seconds.
    #[must_use]
    pub fn requests(&self, now: Instant) -> u64 {
        self.window.counts(now).total
    }

    /// Were there any requests in the last ten seconds?
    #[must_use]
    pub fn is_used(&self, now: Instant) -> bool {
        self.window.is_used(now)
    }

    /// Retries of this node and of all services below, in permille of requests, rounded up. A service reports the
    /// highest value among the services that it calls to its own callers.
    #[must_use]
    pub fn retry_load(&self, now: Instant) -> DownstreamRetryRate {
        let counts = self.window.counts(now);
        let own = if counts.total == 0 { 0 } else { (counts.marked * 1_000).div_ceil(counts.total) };
        let below = self.below.summary(now);
        let spent = ((1_000 + own) * (1_000 + below.permille)).div_ceil(1_000) - 1_000;
        let tiers = if spent == 0 { 0 } else { below.tiers + 1 };
        DownstreamRetryRate { permille: u32::try_from(spent).unwrap_or(u32::MAX), tiers }
    }

    /// Retries allowed for this many requests; none if this node defers to the services below.
    fn allowance(&self, requests: u64, now: Instant, defers: bool) -> u64 {
        let share = u64::from(self.percent()) * 10;
        let below = self.below.summary(now);
        // The callers above have begun to retry before they learn of it: a twentieth is reserved for them.
        let left = if defers { 0 } else { (share - share / 20).saturating_sub(below.permille) };
        let part = requests * left / (1_000 + below.permille);
        // The minimum for services with few requests shrinks with the remaining budget.
        let least = if share == 0 { 0 } else { (MIN_RETRIES_PER_SECOND * SECONDS * left).div_ceil(share) };
        part.max(least)
    }
}

/// Retries at a service and below it, as its responses report them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct DownstreamRetryRate {
    /// Retries per thousand requests.
    pub permille: u32,
    /// Tiers of services that the report covers.
    pub tiers: u32,
}

/// Retries below a service, as its responses report them: a sliding window of ten seconds, in permille of requests.
/// Shared by worker threads; no lock.
#[derive(Debug)]
pub(crate) struct DownstreamReports {
    timeline: Timeline,
    /// `| sum of permille: 28 bits | count: 16 bits |`
    seconds: SecondValues,
    /// Moving average in units of 1/8 permille.
    moving_average: AtomicU32,
    /// Tiers of the last report that was not zero.
    tiers: AtomicU32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DownstreamSummary {
    /// The highest mean of a second, or the moving average if that is higher.
    pub(crate) permille: u64,
    /// Higher than before, and possibly still rising.
    rising: bool,
    /// Tiers that the reports cover.
    pub(crate) tiers: u32,
}

/// Adds a report to the packed sum and count of one second. `None` if that second already has 65,535 reports.
fn add(second: u64, permille: u64) -> Option<u64> {
    (second & MAX_REPORTS < MAX_REPORTS).then_some(second + 1 + (permille << 16))
}

impl DownstreamReports {
    pub(crate) fn new(timeline: Timeline) -> Self {
        let seconds = SecondValues::new();
        Self { timeline, seconds, moving_average: AtomicU32::new(0), tiers: AtomicU32::new(0) }
    }

    pub(crate) fn on_report(&self, report: DownstreamRetryRate, now: Instant) {
        let permille = if report.tiers > MAX_TIERS { 0 } else { report.permille.min(MAX_PERMILLE) };
        if permille > 0 {
            self.tiers.store(report.tiers.max(1), Relaxed);
        }
        // A concurrent update may be lost.
        let before = self.moving_average.load(Relaxed);
        self.moving_average.store(before - before / AVERAGE_SIZE + permille, Relaxed);
        self.seconds.update(self.timeline.seconds(now), |second| add(second, permille.into()));
    }

    /// Summary of the last ten seconds.
    pub(crate) fn summary(&self, now: Instant) -> DownstreamSummary {
        let number = self.timeline.seconds(now);
        let oldest = number.saturating_sub(SECONDS - 1);
        let recent = number.saturating_sub(RECENT_SECONDS - 1).max(oldest);

        let before = (oldest..recent).filter_map(|number| self.mean(number)).max().unwrap_or(0);
        let recent_mean = (recent..=number).filter_map(|number| self.mean(number)).max();
        let current = recent_mean.map_or(0, |mean| mean.max((self.moving_average.load(Relaxed) / AVERAGE_SIZE).into()));

        let permille = current.max(before);
        let tiers = if permille == 0 { 0 } else { self.tiers.load(Relaxed) };
        DownstreamSummary { permille, rising: current > before + MIN_RISE, tiers }
    }

    /// Mean of the reports in a second, rounded up; `None` without reports.
    fn mean(&self, number: u64) -> Option<u64> {
        let second = self.seconds.get(number);
        let sum = second >> 16;
        let count = second & MAX_REPORTS;
        (count > 0).then(|| sum.div_ceil(count))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::epoch;

    fn budget() -> (RetryBudget, impl Fn(u64) -> Instant) {
        let start = epoch();
        (RetryBudget::new(Timeline::starting(start), DEFAULT_RETRY_PERCENT), move |millis| {
            start + Duration::from_millis(millis)
        })
    }

    fn of_one_tier(permille: u32) -> DownstreamRetryRate {
        DownstreamRetryRate { permille, tiers: 1 }
    }

    fn drain(budget: &RetryBudget, now: Instant) -> usize {
        std::iter::repeat_with(|| budget.withdraw(now)).take_while(|granted| *granted).count()
    }

    #[test]
    fn minimum_budget_without_requests() {
        let (budget, at) = budget();
        assert_eq!(drain(&budget, at(0)), 10);
        assert_eq!(drain(&budget, at(9_999)), 0);
        assert_eq!(drain(&budget, at(10_000)), 10);
    }

    #[test]
    fn five_requests_allow_one_retry() {
        let (budget, at) = budget();
        (0..104).for_each(|_| budget.on_request(at(500)));
        assert_eq!(budget.remaining(at(500)), 19);
        assert_eq!(drain(&budget, at(900)), 19);
        assert_eq!(budget.remaining(at(900)), 0);
    }

    #[test]
    fn requests_and_retries_leave_the_window() {
        let (budget, at) = budget();
        (0..100).for_each(|_| budget.on_request(at(0)));
        assert_eq!(drain(&budget, at(3_000)), 19);
        assert_eq!(budget.remaining(at(9_999)), 0);
        // The requests have left the window, the retries have not.
        assert_eq!(budget.remaining(at(10_000)), 0);
        assert_eq!(budget.remaining(at(13_000)), 10);
    }

    #[test]
    fn reused_slot_is_cleared() {
        let (budget, at) = budget();
        (0..1_000).for_each(|_| budget.on_request(at(2_000)));
        for later in [12_000, 22_000, 1_002_000] {
            assert_eq!(budget.remaining(at(later)), 10, "{later} ms");
        }
    }

    #[test]
    fn downstream_retries_reduce_the_budget() {
        for (share, requests, told, remaining) in [
            (20, 1_000, 0, 190),
            // 1.081 x 1.1 = 1.19
            (20, 1_000, 100, 81),
            (20, 1_000, 200, 0),
            (20, 1_000, 1_000, 0),
            (20, 10, 0, 10),
            (20, 10, 100, 5),
            (20, 10, 200, 0),
            (50, 1_000, 100, 340),
            (0, 1_000, 0, 0),
            (0, 0, 0, 0),
            (100, 1_000, 0, 950),
            (400, 1_000, 0, 950),
        ] {
            let (budget, at) = budget();
            budget.set_percent(share);
            // Reported long enough to count as stable.
            (0..10).for_each(|second| budget.on_downstream_report(of_one_tier(told), at(second * 1_000)));
            (0..requests).for_each(|_| budget.on_request(at(9_000)));
            assert_eq!(budget.remaining(at(9_500)), remaining, "{share}% of {requests}, {told} permille below");
        }
    }

    #[test]
    fn rising_downstream_reports_block_retries() {
        let (budget, at) = budget();
        (0..1_000).for_each(|_| budget.on_request(at(5_000)));
        budget.on_downstream_report(of_one_tier(0), at(4_000));
        assert_eq!(budget.remaining(at(5_000)), 190);
        budget.on_downstream_report(of_one_tier(30), at(5_000));
        assert!(!budget.withdraw(at(5_000)));
        (6..9).for_each(|second| budget.on_downstream_report(of_one_tier(30), at(second * 1_000)));
        assert_eq!(budget.remaining(at(8_000)), 155, "it has settled");
    }

    #[test]
    fn reported_retry_load_includes_downstream_retries() {
        let (budget, at) = budget();
        assert_eq!(budget.retry_load(at(0)).permille, 0);
        (0..1_000).for_each(|_| budget.on_request(at(0)));
        assert!((0..100).all(|_| budget.withdraw(at(0))));
        assert_eq!(budget.retry_load(at(0)).permille, 100);
        budget.on_downstream_report(of_one_tier(50), at(0));
        assert_eq!(budget.retry_load(at(0)).permille, 155);
        assert_eq!(budget.retry_load(at(10_000)).permille, 0);
    }

    #[test]
    fn transport_failures_are_retried_while_reports_rise() {
        let start = epoch();
        let budget = RetryBudget::new(Timeline::starting(start), DEFAULT_RETRY_PERCENT);
        let at = |seconds| start + Duration::from_secs(seconds);
        for second in 0..10 {
            (0..100).for_each(|_| budget.on_request(at(second)));
            budget.on_downstream_report(of_one_tier(if second == 9 { 100 } else { 0 }), at(second));
        }
        assert!(!budget.withdraw(at(9)), "those below are nearer to the failure");
        assert!(
            budget.withdraw_for_transport_failure(at(9)),
            "a node that died between the two is nobody else's affair"
        );
    }

    proptest! {
        /// Compared with a list of all events.
        #[test]
        fn budget_matches_the_model_and_is_never_exceeded(
            steps in prop::collection::vec((prop_oneof![Just(0u64), 0u64..500, 0u64..12_000], 0usize..40, 0usize..20), 1..60),
        ) {
            let (budget, at) = budget();
            let mut millis = 0;
            let mut requests = Vec::new();
            let mut retries = Vec::new();
            for (pause, asked, wanted) in steps {
                millis += pause;
                let second = millis / 1_000;
                let recent = |all: &[u64]| all.iter().filter(|at| **at + 10 > second).count();
                for _ in 0..asked {
                    budget.on_request(at(millis));
                    requests.push(second);
                }
                for _ in 0..wanted {
                    let allowed = (recent(&requests) * 190 / 1_000).max(10);
                    let granted = budget.withdraw(at(millis));
                    prop_assert_eq!(granted, recent(&retries) < allowed);
                    if granted {
                        retries.push(second);
                    }
                }
                let left = ((recent(&requests) * 190 / 1_000).max(10)).saturating_sub(recent(&retries));
                prop_assert_eq!(budget.remaining(at(millis)), left as u64);
            }
        }
    }

    proptest! {
        /// With fewer requests, the minimum of one retry a second may exceed a small percentage.
        #[test]
        fn chain_of_budgets_never_exceeds_the_percentage(
            share in 0u32..=100, below in 0u32..300, requests in 1_500u64..5_000,
        ) {
            let (budget, at) = budget();
            budget.set_percent(share);
            (0..10).for_each(|second| budget.on_downstream_report(of_one_tier(below), at(second * 1_000)));
            (0..requests).for_each(|_| budget.on_request(at(9_000)));
            let spent = drain(&budget, at(9_000)) as u64;
            let below = u64::from(below);
            let load = (requests + spent) * (1_000 + below);
            let limit = requests * (1_000 + u64::from(share) * 10).max(1_000 + below);
            prop_assert!(load <= limit, "{} of {}", load, limit);
        }
    }

    /// Two services that call each other and report their retries to each other.
    #[test]
    fn reports_in_a_call_cycle_decay() {
        let start = epoch();
        let at = |seconds| start + Duration::from_secs(seconds);
        let [first, other] = [(); 2].map(|()| RetryBudget::new(Timeline::starting(start), DEFAULT_RETRY_PERCENT));
        (0..1_000).for_each(|_| first.on_request(at(0)));
        assert_eq!(drain(&first, at(0)), 190);
        let mut second = 0;
        while first.remaining(at(second)) < 10 || other.remaining(at(second)) < 10 {
            second += 1;
            assert!(second < 30, "{:?} and {:?} go round", first.retry_load(at(second)), other.retry_load(at(second)));
            for _ in 0..20 {
                first.on_request(at(second));
                other.on_request(at(second));
                other.on_downstream_report(first.retry_load(at(second)), at(second));
                first.on_downstream_report(other.retry_load(at(second)), at(second));
            }
        }
    }

    #[test]
    fn report_rises_for_two_seconds_and_expires_after_ten() {
        let start = epoch();
        let reports = DownstreamReports::new(Timeline::starting(start));
        let at = |seconds| start + Duration::from_secs(seconds);
        for (second, report, permille, rising) in [
            (0, Some(0), 0, false),
            (1, Some(0), 0, false),
            (2, Some(4), 4, false),
            (3, Some(40), 40, true),
            (4, Some(200), 200, true),
            (5, Some(150), 200, true),
            (6, Some(150), 200, false),
            (9, None, 200, false),
            (10, Some(0), 200, false),
            (14, None, 150, false),
            (16, None, 0, false),
            (17, Some(30), 48, true),
        ] {
            if let Some(permille) = report {
                reports.on_report(DownstreamRetryRate { permille, tiers: 2 }, at(second));
            }
            let tiers = if permille == 0 { 0 } else { 2 };
            assert_eq!(reports.summary(at(second)), DownstreamSummary { permille, rising, tiers }, "second {second}");
        }
    }

    proptest! {
        #[test]
        fn mean_stays_within_the_reports(
            report in prop::collection::vec((0u64..3, any::<u32>()), 1..300),
        ) {
            let start = epoch();
            let reports = DownstreamReports::new(Timeline::starting(start));
            let mut second = 0;
            let mut highest = 0;
            for (pause, permille) in report {
                second += pause;
                let now = start + Duration::from_secs(second);
                reports.on_report(DownstreamRetryRate { permille, tiers: 1 }, now);
                highest = highest.max(u64::from(permille).min(1_000));
                prop_assert!(reports.summary(now).permille <= highest);
            }
        }

        #[test]
        fn full_second_ignores_further_reports(count in MAX_REPORTS - 2..=MAX_REPORTS) {
            let most = u64::from(MAX_PERMILLE);
            let next = add((most * count) << 16 | count, most);
            prop_assert_eq!(next, (count < MAX_REPORTS).then_some((most * (count + 1)) << 16 | (count + 1)));
        }
    }
}
