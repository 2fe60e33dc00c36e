//! Checks one limit of an expectation against the calls of a period.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use starling_proto::duration::{self, whole_millis};

use crate::check::{Check, CheckResult};
use crate::scenario::Expectation;
use crate::series::{CallSeries, Figures};

/// The cause of the failures of calls that were under way at the end of their period.
const UNFINISHED: &str = "calls hung until after this step";

/// A limit of an expectation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Requirement {
    limit: Limit,
    /// Time at the start of the period that it leaves out.
    after: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Limit {
    Success(f64),
    Failure(f64),
    P99(Duration),
    Recovery(Duration),
}

impl Requirement {
    pub(crate) fn all(expectation: &Expectation) -> impl Iterator<Item = Self> + use<> {
        let Expectation { success, failure, p99, recovery, after, .. } = *expectation;

        // As a minimum, 0% could never fail. Its author means that no call may succeed.
        let success = success.map(|share| if share > 0.0 { Limit::Success(share) } else { Limit::Failure(1.0) });
        let limits = [success, failure.map(Limit::Failure), p99.map(Limit::P99)].into_iter().flatten();
        let recovery = recovery.map(|limit| Self { limit: Limit::Recovery(limit), after: None });
        limits.map(move |limit| Self { limit, after }).chain(recovery)
    }

    /// Messages give times relative to `zero`.
    pub(crate) fn check(self, series: &CallSeries, step: &Range<u64>, zero: u64) -> Check {
        let period = step.start + whole_millis(self.after.unwrap_or_default())..step.end;
        let figures = series.figures_of_step(&period);

        let has_evidence = figures.calls > 0 || (matches!(self.limit, Limit::P99(_)) && figures.p99.is_some());
        if !has_evidence {
            let cause = if period.end < period.start + 2 * series.width {
                "this time is too short: nodes count by second"
            } else {
                "no call was made in this time"
            };
            return Check::new(CheckResult::Inconclusive, period.end, cause);
        }

        let calls = Calls { series, period, figures, zero };
        match self.limit {
            Limit::Success(share) => calls.check_success(share),
            Limit::Failure(share) => calls.check_failure(share),
            Limit::P99(limit) => calls.check_p99(limit),
            Limit::Recovery(limit) => calls.check_recovery(limit),
        }
    }
}

/// The calls of a period in which there were some.
struct Calls<'s> {
    series: &'s CallSeries,
    period: Range<u64>,
    figures: Figures,
    zero: u64,
}

impl Calls<'_> {
    fn check_success(&self, minimum: f64) -> Check {
        let Figures { failed, calls, .. } = self.figures;
        let success = self.figures.success.unwrap_or_default();
        let first = self.series.failures(&self.period).next();

        let cause = match &first {
            Some((at, cause)) => format!("; the first at {:.1}s: {cause}", seconds(self.zero, *at)),
            None if failed > 0 => format!(": {UNFINISHED}"),
            None => String::new(),
        };
        let at = first.map_or(self.period.end, |(at, _)| at);
        let detail = format!("{}: {failed} of {calls} failed{cause}", percent(success));
        Check::failed_at((success + 1e-9 < minimum).then_some(at), detail)
    }

    fn check_failure(&self, minimum: f64) -> Check {
        let calls = self.figures.calls;
        let served = self.series.served(&self.period);
        let unserved = calls - served.calls;
        let share = unserved as f64 / calls as f64;
        let is_met = share + 1e-9 >= minimum;

        let example = match self.series.failures(&self.period).next() {
            _ if !is_met => served.first.map(|at| format!("; the first success at {:.1}s", seconds(self.zero, at))),
            first => first.map(|(at, cause)| format!("; the first at {:.1}s: {cause}", seconds(self.zero, at))),
        };
        let detail =
            format!("{}: {unserved} of {calls} were not served{}", percent(share), example.unwrap_or_default());
        Check::failed_at(served.first.filter(|_| !is_met), detail)
    }

    fn check_p99(&self, limit: Duration) -> Check {
        let Some(p99) = self.figures.p99 else {
            let cause = "no response was timed: UDP and one-way TCP connections have no latency";
            return Check::new(CheckResult::Inconclusive, self.period.end, cause);
        };

        let at = self.series.first_slower(&self.period, limit).unwrap_or(self.period.end);
        let of_calls = if self.figures.calls > 0 { format!(" of {} calls", self.figures.calls) } else { String::new() };
        let detail = format!("{:.1}ms{of_calls}", p99 * 1e3);
        Check::failed_at((p99 > limit.as_secs_f64()).then_some(at), detail)
    }

    fn check_recovery(&self, limit: Duration) -> Check {
        let Self { series, period, .. } = self;
        let deadline = period.start + whole_millis(limit);
        let never = |cause: &str| {
            Check::new(CheckResult::Failed, deadline.min(period.end), format!("calls failed until the end: {cause}"))
        };

        // The healing or the next step may fail a call that is in flight, although the service has long recovered.
        let grace = series.stall_time(&(deadline..period.end));
        if series.unfinished(period, grace).failed > 0 {
            return never(UNFINISHED);
        }

        let slowest = series.slowest_success_after(period, deadline);
        if slowest > limit {
            let detail = format!("a call was blocked for {:.1}s", slowest.as_secs_f64());
            return Check::new(CheckResult::Failed, deadline.min(period.end), detail);
        }

        let Some((last, cause)) = series.last_failure(period, grace) else {
            let all_failed = self.figures.failed == self.figures.calls;
            return if all_failed { never(UNFINISHED) } else { Check::passed("no call failed") };
        };

        let end = last + series.width;
        let rest = series.figures(&(end..period.end));
        if rest.failed == rest.calls {
            return never(&cause);
        }

        let detail = format!("the last call failed after {:.1}s: {cause}", seconds(period.start, end));
        Check::failed_at((end > deadline).then_some(deadline), detail)
    }
}

fn seconds(from: u64, to: u64) -> f64 {
    to.saturating_sub(from) as f64 / 1e3
}

/// Rounded down, so that a miss never looks like the limit.
fn percent(share: f64) -> String {
    format!("{}%", (share * 1e4 + 1e-6).floor() / 1e2)
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.limit {
            Limit::Success(share) => write!(f, "success at least {}%", (share * 1e6).round() / 1e4)?,
            Limit::Failure(share) => write!(f, "failure at least {}%", (share * 1e6).round() / 1e4)?,
            Limit::P99(limit) => write!(f, "p99 at most {}", duration::format_compound(limit))?,
            Limit::Recovery(limit) => write!(f, "recovery within {}", duration::format_compound(limit))?,
        }
        self.after.map_or(Ok(()), |after| write!(f, " after {}", duration::format_compound(after)))
    }
}

#[cfg(test)]
mod tests {
    use starling_history::Counts;

    use super::*;

    fn recovery(series: &CallSeries, step: &Range<u64>) -> CheckResult {
        Requirement { limit: Limit::Recovery(Duration::from_secs(2)), after: None }.check(series, step, 0).result
    }

    #[test]
    fn call_to_a_service_that_fails_only_after_the_step_undoes_a_recovery_only_if_it_was_stalled() {
        let with_timeout_after = |latency: u64| {
            let mut series = CallSeries::of_service();
            series.add(5_000, &Counts::of_request(Duration::from_millis(20), false));
            series.add(11_000, &Counts::of_request(Duration::from_millis(latency), true));
            recovery(&series, &(0..10_000))
        };

        assert_eq!(with_timeout_after(2_500), CheckResult::Passed);
        assert_eq!(with_timeout_after(4_000), CheckResult::Failed);
    }

    #[test]
    fn recovery_needs_a_success_also_if_all_attempts_fail_only_after_the_step() {
        let mut series = CallSeries::of_probe();
        series.add_attempt(9_500, Duration::from_secs(1), Some("timeout".to_owned()));

        assert_eq!(recovery(&series, &(0..10_000)), CheckResult::Failed);
    }
}
