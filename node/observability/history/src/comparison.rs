//! Finds out whether one version of a service does worse than another one (decision 50).
//!
//! Versions are compared only within short periods. Otherwise a version would take the blame for an outage of a shared dependency,
//! just because failover has sent it more requests in that time.

use std::time::Duration;

use crate::Counts;
use crate::text::{latency, percent};

/// A period ends once both versions together have had this many attempts in it.
const MIN_PERIOD_ATTEMPTS: u64 = 50;
/// [Evidence](Excess::evidence) from which a difference may be real. Chance gives it in about one of 50 comparisons.
const SUSPICIOUS: f64 = 2.0;
/// Evidence from which a difference is real. Chance gives it in less than one of 1,000 comparisons.
const CONVINCING: f64 = 7.0;

/// How much worse a version may be.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Tolerance {
    /// Further share of its attempts that may fail, time out, get 4xx or stay unanswered, 0 to 1.
    pub share: f64,
    /// Factor on the median and on the 95th percentile of the latency.
    pub slowdown: f64,
    /// Added latency that is tolerated whatever the factor.
    pub delay: Duration,
}

impl Tolerance {
    /// The highest latency that is tolerated if the old version has the latency `old`.
    pub(crate) fn limit(&self, old: Duration) -> Duration {
        old.mul_f64(self.slowdown).max(old + self.delay)
    }
}

/// The ways in which a version can be worse, the most harmful first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Criterion {
    Failures,
    Timeouts,
    ClientErrors,
    /// With the percentile.
    Latency(u8),
    Unanswered,
}

impl Criterion {
    /// Whether callers get no useful response, as opposed to a late one.
    pub(crate) const fn is_error(self) -> bool {
        matches!(self, Self::Failures | Self::Timeouts | Self::ClientErrors)
    }
}

/// A difference beyond the tolerance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Regression {
    pub(crate) criterion: Criterion,
    /// False if more attempts may still show that the difference was chance.
    pub(crate) is_certain: bool,
    /// The value of the new version, and that of the old one.
    pub(crate) figures: [String; 2],
    /// The method and path, if the regression is limited to one path.
    pub(crate) path: Option<String>,
}

impl Regression {
    /// Such as `v2 is slower than v1 (p50 2.0 s against 3.0 ms)`.
    pub(crate) fn describe(&self, new: &str, old: &str) -> String {
        let [of_new, of_old] = &self.figures;
        let (verb, measure) = match self.criterion {
            Criterion::Failures => ("fails more often", String::new()),
            Criterion::Timeouts => ("times out more often", String::new()),
            Criterion::ClientErrors => ("responds with 4xx more often", String::new()),
            Criterion::Latency(percentile) => ("is slower", format!("p{percentile} ")),
            Criterion::Unanswered => ("leaves more requests unanswered", String::new()),
        };
        let path = self.path.as_ref().map_or_default(|path| format!(" on {path}"));
        format!("{new} {verb} than {old}{path} ({measure}{of_new} against {of_old})")
    }
}

/// The attempts of two versions. In each pair, the new version comes first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Comparison {
    periods: Vec<[Counts; 2]>,
    pub(crate) totals: [Counts; 2],
    /// The requests that are open now.
    pub(crate) open: [u64; 2],
}

impl Comparison {
    /// Adds what both versions have received in the same few seconds.
    pub(crate) fn add(&mut self, counts: &[Counts; 2]) {
        let is_full = |[new, old]: &[Counts; 2]| attempts(new).saturating_add(attempts(old)) >= MIN_PERIOD_ATTEMPTS;
        let mut period = self.periods.pop_if(|last| !is_full(last)).unwrap_or_default();

        for (index, counts) in counts.iter().enumerate() {
            period[index].add(counts);
            self.totals[index].add(counts);
        }
        self.periods.push(period);
    }

    /// The attempts of each version in the periods in which the other one had some too.
    pub(crate) fn compared(&self) -> [u64; 2] {
        let periods = self.periods.iter().map(|period| period.each_ref().map(attempts));
        periods
            .filter(|both| !both.contains(&0))
            .fold([0, 0], |sums, [new, old]| [sums[0].saturating_add(new), sums[1].saturating_add(old)])
    }

    /// The criteria by which the new version is worse than the tolerance allows, in the order of [`Criterion`].
    pub(crate) fn regressions(&self, tolerance: &Tolerance) -> Vec<Regression> {
        let late = tolerance.limit(self.totals[1].quantile(0.95).unwrap_or_default());

        let found = [
            self.by_share(Criterion::Failures, tolerance, Counts::failed_or_refused),
            self.by_share(Criterion::Timeouts, tolerance, |counts| timeouts(counts, late)),
            self.by_share(Criterion::ClientErrors, tolerance, |counts| counts.client_errors),
            self.by_latency(50, tolerance),
            self.by_latency(95, tolerance),
            self.by_open_requests(tolerance),
        ];

        found.into_iter().flatten().collect()
    }

    fn excess(&self, count: impl Fn(&Counts) -> u64) -> Excess {
        Excess::of(
            self.periods
                .iter()
                .map(|period| period.each_ref().map(|counts| Tally::new(count(counts), attempts(counts)))),
        )
    }

    fn by_share(
        &self,
        criterion: Criterion,
        tolerance: &Tolerance,
        count: impl Fn(&Counts) -> u64,
    ) -> Option<Regression> {
        let excess = self.excess(&count);
        if excess.share <= tolerance.share {
            return None;
        }

        let figures = self.totals.each_ref().map(|total| percent(Tally::new(count(total), attempts(total)).share()));
        excess.regression(criterion, figures)
    }

    fn by_latency(&self, percentile: u8, tolerance: &Tolerance) -> Option<Regression> {
        let [new, old] = self.totals.each_ref().map(|total| total.quantile(f64::from(percentile) / 100.0));
        let (new, old) = new.zip(old)?;

        let limit = tolerance.limit(old);
        if new <= limit {
            return None;
        }

        let excess = self.excess(|counts| counts.latencies().slower_than(limit));
        excess.regression(Criterion::Latency(percentile), [new, old].map(latency))
    }

    /// Compares the shares of requests that are still open. This finds hanging requests, which have no latency yet.
    fn by_open_requests(&self, tolerance: &Tolerance) -> Option<Regression> {
        let tally = |at: usize| Tally::new(self.open[at], attempts(&self.totals[at]).saturating_add(self.open[at]));
        let [new, old] = [0, 1].map(tally);
        if new.share() <= old.share() * tolerance.slowdown + tolerance.share {
            return None;
        }

        let figures = [new, old].map(|tally| percent(tally.share()));
        Excess::of([[new, old]].into_iter()).regression(Criterion::Unanswered, figures)
    }
}

/// The attempts that are compared: all requests except those over a quota, which say nothing about a version.
pub(crate) fn attempts(counts: &Counts) -> u64 {
    counts.requests.saturating_sub(counts.over_quota())
}

/// Estimates the timeouts among the cancelled attempts.
///
/// The serving node sees both a timeout and a hedged request that lost as cancelled. The latter comes with a retry, and
/// ends before the latency `late`.
fn timeouts(counts: &Counts, late: Duration) -> u64 {
    let without_retry = counts.cancelled.saturating_sub(counts.retries);
    without_retry.max(counts.cancelled.min(counts.latencies().slower_than(late)))
}

#[derive(Debug, Clone, Copy)]
struct Tally {
    bad: f64,
    all: f64,
}

impl Tally {
    fn new(bad: u64, all: u64) -> Self {
        Self { bad: bad.min(all) as f64, all: all as f64 }
    }

    fn share(self) -> f64 {
        self.bad / self.all.max(1.0)
    }
}

/// The bad attempts of the new version, beyond those that it would have had if both versions were alike.
#[derive(Debug, Default)]
struct Excess {
    /// The difference between the shares of both versions, as estimated by Mantel and Haenszel.
    share: f64,
    /// The probability of such an excess by chance is at most `exp(-evidence)`, by Bennett's inequality. Unlike a normal
    /// approximation, that also holds for a handful of failures.
    evidence: f64,
}

impl Excess {
    fn of(periods: impl Iterator<Item = [Tally; 2]>) -> Self {
        let mut surplus = 0.0;
        let mut variance = 0.0;
        let mut weights = 0.0;

        // With like versions, the bad attempts of a period are divided by the hypergeometric distribution.
        for [new, old] in periods.filter(|[new, old]| new.all > 0.0 && old.all > 0.0) {
            let all = new.all + old.all;
            let bad = new.bad + old.bad;
            let weight = new.all * old.all / all;

            surplus += weight * (new.share() - old.share());
            variance += weight * bad * (all - bad) / (all * (all - 1.0));
            weights += weight;
        }

        if surplus <= 0.0 || variance <= 0.0 {
            return Self::default();
        }
        Self { share: surplus / weights, evidence: (variance + surplus) * (surplus / variance).ln_1p() - surplus }
    }

    fn regression(&self, criterion: Criterion, figures: [String; 2]) -> Option<Regression> {
        let is_certain = self.evidence >= CONVINCING;
        (self.evidence >= SUSPICIOUS).then_some(Regression { criterion, is_certain, figures, path: None })
    }
}
