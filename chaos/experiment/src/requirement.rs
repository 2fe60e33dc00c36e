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
    /// Time at the start of the period that is left out.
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

    /// Checks the limit against the calls of a step. Messages give times relative to `zero`, the start of the run.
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

/// The calls of a period that has at least one.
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
        self.unless_silent(self.period.start, Check::failed_at((success + 1e-9 < minimum).then_some(at), detail))
    }

    fn check_failure(&self, minimum: f64) -> Check {
        let calls = self.figures.calls;
        let served = self.series.served(&self.period);
        let unserved = calls - served.calls;
        let share = unserved as f64 / calls as f64;
        let is_met = share + 1e-9 >= minimum;

        let example = if is_met {
            let first_failure = self.series.failures(&self.period).next();
            first_failure.map(|(at, cause)| format!("; the first at {:.1}s: {cause}", seconds(self.zero, at)))
        } else {
            served.first.map(|at| format!("; the first success at {:.1}s", seconds(self.zero, at)))
        };
        let detail =
            format!("{}: {unserved} of {calls} were not served{}", percent(share), example.unwrap_or_default());
        Check::failed_at(if is_met { None } else { served.first }, detail)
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
        let failed = |detail: String| Check::new(CheckResult::Failed, deadline.min(period.end), detail);

        let detail = match self.end_of_failures(limit, deadline) {
            FailuresEnd::NoFailure => "no call failed".to_owned(),
            FailuresEnd::Never { cause } => return failed(format!("calls failed until the end: {cause}")),
            FailuresEnd::At { end, cause } => {
                let detail = format!("the last call failed after {:.1}s: {cause}", seconds(period.start, end));
                if end > deadline {
                    return failed(detail);
                }
                detail
            }
        };

        let wait = series.longest_wait(period, deadline);
        if wait > limit {
            return failed(format!("a call was blocked for {:.1}s", wait.as_secs_f64()));
        }

        self.unless_silent(deadline, Check::passed(detail))
    }

    fn end_of_failures(&self, limit: Duration, deadline: u64) -> FailuresEnd {
        let Self { series, period, figures, .. } = self;
        let unfinished = || FailuresEnd::Never { cause: UNFINISHED.to_owned() };

        // The healing or the next step may fail a call that is in flight, although the service has long recovered.
        let grace = series.usual_stall_time(&(deadline..period.end));
        let stall = series.stall_time(period).min(limit);
        if series.unfinished(period, stall, grace).failed > 0 {
            return unfinished();
        }

        let Some((last, cause)) = series.last_failure(period, grace) else {
            return if figures.failed == figures.calls { unfinished() } else { FailuresEnd::NoFailure };
        };

        let end = last + series.width;
        let rest = series.figures(&(end..period.end));
        if rest.failed == rest.calls { FailuresEnd::Never { cause } } else { FailuresEnd::At { end, cause } }
    }

    /// Turns a passed check into an inconclusive one if the service only accepted connections after `start`, and sent no
    /// data. The kernel also accepts connections for a frozen program.
    fn unless_silent(&self, start: u64, check: Check) -> Check {
        if check.result == CheckResult::Passed && self.series.is_silent(&(start..self.period.end)) {
            let cause = "the service accepted connections, but sent nothing: check it with a probe";
            return Check::new(CheckResult::Inconclusive, self.period.end, cause);
        }
        check
    }
}

/// The time at which the calls of a period stopped failing.
enum FailuresEnd {
    NoFailure,
    At { end: u64, cause: String },
    Never { cause: String },
}

fn seconds(from: u64, to: u64) -> f64 {
    to.saturating_sub(from) as f64 / 1e3
}

/// Formats a share, rounded down so that a value below the limit never looks equal to the limit.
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

    const STEP: Range<u64> = 0..20_000;
    const RECOVERY: Limit = Limit::Recovery(Duration::from_secs(5));

    fn check(limit: Limit, series: &CallSeries) -> Check {
        Requirement { limit, after: None }.check(series, &STEP, 0)
    }

    /// The recovery of a probe with an attempt in each 100 ms. `attempt` gives its latency in milliseconds, and whether it fails.
    fn recovery_of_probe(attempt: impl Fn(u64) -> (u64, bool)) -> Check {
        let mut series = CallSeries::of_probe();
        for start in STEP.step_by(100) {
            let (latency, has_failed) = attempt(start);
            series.add_attempt(start, Duration::from_millis(latency), has_failed.then(|| "timeout".to_owned()));
        }
        check(RECOVERY, &series)
    }

    /// A service with one call in each second of the step.
    fn service(call: &Counts) -> CallSeries {
        let mut series = CallSeries::of_service();
        STEP.step_by(1_000).for_each(|start| series.add(start, call));
        series
    }

    fn request(latency: u64, has_failed: bool) -> Counts {
        Counts::of_request(Duration::from_millis(latency), has_failed)
    }

    #[test]
    fn recovery_holds_if_the_next_step_fails_or_blocks_the_last_attempts() {
        for has_failed in [true, false] {
            for (usual, from) in [(5, 19_700), (2_000, 18_000)] {
                let check = recovery_of_probe(|at| if at < from { (usual, false) } else { (15_000, has_failed) });
                assert_eq!(check.result, CheckResult::Passed, "{}", check.detail);
            }
        }
    }

    #[test]
    fn relapse_undoes_a_recovery_also_after_a_slow_success() {
        for (from, latency) in [(19_700, 5), (18_000, 10_000), (13_000, 10_000)] {
            let check = recovery_of_probe(|at| match at {
                6_000 => (4_000, false),
                _ if at < from => (5, false),
                _ => (latency, true),
            });
            assert_eq!(check.detail, "calls failed until the end: timeout", "from {from}");
        }
    }

    #[test]
    fn attempt_that_blocks_for_longer_than_the_recovery_time_fails_it_whatever_its_result() {
        for has_failed in [true, false] {
            let check = recovery_of_probe(|at| if at < 1_000 { (8_000, has_failed) } else { (5, false) });
            assert_eq!((check.result, &*check.detail), (CheckResult::Failed, "a call was blocked for 8.0s"));
        }
    }

    #[test]
    fn recovery_needs_a_success_also_if_all_attempts_fail_only_after_the_step() {
        let mut series = CallSeries::of_probe();
        series.add_attempt(19_500, Duration::from_secs(1), Some("timeout".to_owned()));

        assert_eq!(check(RECOVERY, &series).result, CheckResult::Failed);
    }

    #[test]
    fn call_to_a_service_that_fails_after_the_step_undoes_a_recovery_if_it_may_have_been_stalled() {
        // The call begins 0.5 to 1.5 s before the end of the step.
        for (usual, expected) in [(1_000, CheckResult::Passed), (5, CheckResult::Failed)] {
            let mut series = service(&request(usual, false));
            series.add(21_000, &request(2_500, true));

            assert_eq!(check(RECOVERY, &series).result, expected, "calls take {usual} ms");
        }
    }

    #[test]
    fn slow_success_does_not_excuse_a_call_to_a_service_that_blocks_until_the_healing() {
        let mut series = service(&request(5, false));
        series.add(10_000, &request(4_500, false));
        series.add(20_000, &request(8_000, false));

        assert_eq!(check(RECOVERY, &series).result, CheckResult::Failed);
    }

    #[test]
    fn tcp_service_that_accepts_connections_but_has_stopped_responding_does_not_pass() {
        let unanswered = Counts { connections: 1, bytes_in: 10, ..Counts::default() };
        let answered = Counts { bytes_out: 10, response_times: Counts::pairs([(1, 1)]), ..unanswered.clone() };

        let one_way = service(&unanswered);
        let mut frozen = service(&unanswered);
        frozen.add(30_000, &answered);

        for limit in [RECOVERY, Limit::Success(0.99)] {
            assert_eq!(check(limit, &frozen).result, CheckResult::Inconclusive);
            assert_eq!(check(limit, &one_way).result, CheckResult::Passed);
            assert_eq!(check(limit, &service(&answered)).result, CheckResult::Passed);
        }
    }

    #[test]
    fn tcp_service_that_freezes_within_the_step_proves_nothing() {
        let connected = Counts { connections: 1, ..Counts::default() };
        let asked = Counts { bytes_in: 9, ..connected.clone() };
        let answered = Counts { bytes_out: 20, response_times: Counts::pairs([(1, 1)]), ..asked.clone() };
        let ending_with = |last: &Counts| {
            let mut series = CallSeries::of_service();
            for start in STEP.step_by(1_000) {
                series.add(start, if start < 14_000 { &answered } else { last });
            }
            series
        };

        for limit in [RECOVERY, Limit::Success(0.99)] {
            assert_eq!(check(limit, &ending_with(&asked)).result, CheckResult::Inconclusive);
            assert_eq!(check(limit, &ending_with(&connected)).result, CheckResult::Passed);
        }
    }
}
