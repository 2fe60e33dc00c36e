//! The record of a run, and the checks that give its verdict.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use starling_proto::duration::{self, whole_millis};

use crate::recorder::NodeRecord;
use crate::scenario::{Expectation, Scenario};
use crate::series::{CallSeries, Figures, Subject};

/// Maximum number of services in tables and charts, beside those that the scenario names.
const MAX_SHOWN_SERVICES: usize = 12;

/// Everything that a run has recorded. Times are Unix milliseconds.
#[derive(Debug, Default)]
pub struct RunOutcome {
    /// Name of the scenario.
    pub name: String,
    /// Time of the whole run.
    pub period: Range<u64>,
    /// The steps that have begun.
    pub steps: Vec<StepRun>,
    /// The faults that were published.
    pub faults: Vec<FaultRun>,
    /// After [`RunOutcome::judge`], errors come first, and then failures in the order in which they began.
    pub checks: Vec<Check>,
    /// Calls over time.
    pub series: BTreeMap<Subject, CallSeries>,
    /// Subjects that faults and expectations name.
    pub named: Vec<Subject>,
    /// Data that the figures lack.
    pub warnings: Vec<String>,
    pub(crate) nodes: BTreeMap<String, NodeRecord>,
    /// Times for which the series of services lack calls, each with the cause.
    pub(crate) lost: Vec<(Range<u64>, String)>,
}

/// A step that has begun.
#[derive(Debug, Clone)]
pub struct StepRun {
    /// Name in the scenario.
    pub name: String,
    /// For a fault, the time in which it acted.
    pub period: Range<u64>,
    /// False if the run ended in it.
    pub is_complete: bool,
}

/// A fault that was published.
#[derive(Debug, Clone, Serialize)]
pub struct FaultRun {
    /// Namespace and name of its document.
    pub name: String,
    /// The effect as text.
    pub effect: String,
    /// Requests or packets.
    pub hits: u64,
    /// Time in which it acted.
    #[serde(skip)]
    pub period: Range<u64>,
}

/// A test case of the reports.
#[derive(Debug, Clone, Serialize)]
pub struct Check {
    /// The step and the requirement, such as `split: probe page: success at least 99%`.
    pub name: String,
    /// Decides the position in reports.
    pub result: CheckResult,
    /// The measured value, or the cause.
    pub detail: String,
    /// Time at which it began to fail.
    #[serde(skip)]
    pub at: u64,
}

/// The result of a [`Check`], worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckResult {
    /// The experiment could not be carried out.
    Error,
    /// The services did not meet the requirement.
    Failed,
    /// The services met the requirement.
    Passed,
    /// The run ended before it.
    Skipped,
}

/// The result of a run is that of its worst check.
pub type Verdict = CheckResult;

impl CheckResult {
    /// As in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Failed => "failed",
            Self::Passed => "passed",
            Self::Skipped => "skipped",
        }
    }
}

impl RunOutcome {
    /// Adds the checks of all expectations and faults, and sorts the checks.
    pub fn judge(&mut self, scenario: &Scenario) {
        let completed = |name: &str| self.steps.iter().find(|step| step.name == name && step.is_complete);
        let mut lists: Vec<_> = (scenario.steps.iter())
            .map(|step| (&*step.name, &step.expect, completed(&step.name).map(|step| step.period.clone())))
            .collect();
        let whole =
            lists.iter().map(|(.., period)| period.clone()).reduce(|all, next| Some(all?.start..next?.end)).flatten();
        let is_complete = whole.is_some();
        lists.push(("whole run", &scenario.expect, whole));
        let mut checks = Vec::new();
        for (step, expectations, period) in lists {
            for expectation in expectations {
                let subject = expectation.subject();
                let series = self.series.entry(subject.clone()).or_insert_with(|| CallSeries::new(1_000));
                let judged = Requirement::all(expectation).map(|requirement| {
                    let name = format!("{step}: {subject}: {requirement}");
                    let Some(period) = &period else { return Check { name, ..Check::skipped() } };
                    let check = Check { name, ..requirement.check(series, period, self.period.start) };
                    // The missing calls may be the ones that failed.
                    let lost =
                        self.lost.iter().find(|(lost, _)| lost.start + 1_000 < period.end && period.start < lost.end);
                    match (lost, &subject, check.result) {
                        (Some((_, cause)), Subject::Service(_), CheckResult::Passed) => Check {
                            result: CheckResult::Error,
                            detail: format!("the figures lack {cause}"),
                            at: self.period.end,
                            ..check
                        },
                        _ => check,
                    }
                });
                checks.extend(judged);
                self.named.push(subject);
            }
        }
        for FaultRun { name, hits, period, .. } in &self.faults {
            let check = match hits {
                0 if !is_complete => Check::skipped(),
                0 => Check::new(
                    Some(period.end),
                    "the fault hit nothing, so nothing was tested: send requests while it runs".to_owned(),
                ),
                _ => Check::new(None, format!("hits: {hits}")),
            };
            checks.push(Check { name: format!("fault {name}: hits something"), ..check });
        }
        self.checks.extend(checks);
        self.checks.sort_by_key(|check| (check.result, check.at));
    }

    /// The first error, or else the requirement that broke first.
    pub fn first_problem(&self) -> Option<&Check> {
        self.checks.first().filter(|check| check.result < CheckResult::Passed)
    }

    /// Never [`CheckResult::Skipped`].
    pub fn verdict(&self) -> Verdict {
        self.first_problem().map_or(CheckResult::Passed, |check| check.result)
    }

    /// Is it a probe, or a service that a fault or an expectation names?
    pub fn is_named(&self, subject: &Subject) -> bool {
        matches!(subject, Subject::Probe(_)) || self.named.contains(subject)
    }

    /// The subjects for tables and charts: probes, named services, and then the services with the most failures and calls.
    pub fn shown(&self) -> Vec<(&Subject, &CallSeries)> {
        let (mut shown, mut others): (Vec<_>, Vec<_>) =
            self.series.iter().partition(|(subject, _)| self.is_named(subject));
        others.retain(|(_, series)| series.figures(&self.period).calls > 0);
        others.sort_by_cached_key(|(_, series)| {
            let Figures { failed, calls, .. } = series.figures(&self.period);
            std::cmp::Reverse((failed, calls))
        });
        shown.extend(others.into_iter().take(MAX_SHOWN_SERVICES));
        shown
    }

    /// The figures of each shown subject in each step that is long enough to have any.
    pub fn table(&self) -> Vec<(&Subject, &StepRun, Figures)> {
        let steps = || self.steps.iter().filter(|step| step.period.end >= step.period.start + 1_000);
        let rows = self
            .shown()
            .into_iter()
            .flat_map(|(subject, series)| steps().map(move |step| (subject, step, series.figures(&step.period))));
        rows.collect()
    }
}

impl Check {
    /// A check without a name that has failed at the given time, or has passed.
    pub(crate) fn new(failed_at: Option<u64>, detail: String) -> Self {
        let result = if failed_at.is_some() { CheckResult::Failed } else { CheckResult::Passed };
        Self { name: String::new(), result, detail, at: failed_at.unwrap_or(0) }
    }

    fn skipped() -> Self {
        Self { result: CheckResult::Skipped, ..Self::new(None, "the run ended before".to_owned()) }
    }
}

/// A limit of an expectation, with the time at the start of the period that it leaves out.
#[derive(Debug, Clone, Copy)]
enum Requirement {
    Success(f64, Option<Duration>),
    P99(Duration, Option<Duration>),
    Recovery(Duration),
}

impl Requirement {
    fn all(&Expectation { success, p99, recovery, after, .. }: &Expectation) -> impl Iterator<Item = Self> + use<> {
        let all = [success.map(|share| Self::Success(share, after)), p99.map(|limit| Self::P99(limit, after))];
        all.into_iter().chain([recovery.map(Self::Recovery)]).flatten()
    }

    /// Messages give times relative to `zero`.
    fn check(self, series: &CallSeries, period: &Range<u64>, zero: u64) -> Check {
        let period = match self {
            Self::Success(_, Some(after)) | Self::P99(_, Some(after)) => period.start + whole_millis(after)..period.end,
            _ => period.clone(),
        };
        let (figures, seconds) = (series.figures(&period), |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e3);
        let Some(success) = figures.success else {
            let is_short = period.end < period.start + 2 * series.width;
            let cause = if is_short {
                "this time is too short: nodes count by second"
            } else {
                "no call was made in this time"
            };
            return Check::new(Some(period.end), cause.to_owned());
        };
        match self {
            Self::Success(limit, _) => {
                let first = series.failures(&period).next();
                let cause =
                    first.as_ref().map(|(at, cause)| format!("; the first at {:.1}s: {cause}", seconds(zero, *at)));
                let (Figures { failed, calls, .. }, cause) = (figures, cause.unwrap_or_default());
                // Rounded down, so that a miss never looks like the limit.
                let detail = format!("{}%: {failed} of {calls} failed{cause}", (success * 1e4 + 1e-6).floor() / 1e2);
                Check::new(first.filter(|_| success + 1e-9 < limit).map(|(at, _)| at), detail)
            }
            Self::P99(limit, _) => {
                let Some(p99) = figures.p99 else {
                    return Check::new(Some(period.end), "connections of TCP and UDP have no latency".to_owned());
                };
                let first = series.first_slower(&period, limit).filter(|_| p99 > limit.as_secs_f64());
                Check::new(first, format!("{:.1}ms of {} calls", p99 * 1e3, figures.calls))
            }
            Self::Recovery(limit) => {
                let Some((last, cause)) = series.failures(&period).next_back() else {
                    return Check::new(None, "no call failed".to_owned());
                };
                let (end, deadline) = (last + series.width, period.start + whole_millis(limit));
                if series.figures(&(end..period.end)).calls == 0 {
                    return Check::new(Some(deadline.min(period.end)), format!("calls failed until the end: {cause}"));
                }
                let detail = format!("the last call failed after {:.1}s: {cause}", seconds(period.start, end));
                Check::new((end > deadline).then_some(deadline), detail)
            }
        }
    }
}

impl std::fmt::Display for Requirement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let after = match *self {
            Self::Success(share, after) => {
                write!(f, "success at least {}%", (share * 1e6).round() / 1e4).map(|()| after)
            }
            Self::P99(limit, after) => write!(f, "p99 at most {}", duration::format_compound(limit)).map(|()| after),
            Self::Recovery(limit) => write!(f, "recovery within {}", duration::format_compound(limit)).map(|()| None),
        };
        after?.map_or(Ok(()), |after| write!(f, " after {}", duration::format_compound(after)))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};
    use starling_history::Counts;

    use super::*;

    /// A step of 10 s, with one request in each 100 ms. `request` gives its latency in milliseconds and whether it fails.
    pub(crate) fn judged(expect: &Value, request: impl Fn(u64) -> (u64, bool)) -> RunOutcome {
        let probes = json!([{"name": "page", "http": {"url": "http://web.mesh/"}}]);
        let file = json!({"probes": probes, "steps": [{"name": "split", "wait": "10s", "expect": expect}]});
        let mut series = CallSeries::new(100);
        for at in (0..10_000).step_by(100) {
            let (latency, has_failed) = request(at);
            let counts = Counts::of_request(Duration::from_millis(latency), has_failed);
            series.add(at, &counts, has_failed.then(|| "status 503".to_owned()));
        }
        let mut outcome = RunOutcome {
            period: 0..10_000,
            steps: vec![StepRun { name: "split".to_owned(), period: 0..10_000, is_complete: true }],
            series: BTreeMap::from([(Subject::Probe("page".to_owned()), series)]),
            ..RunOutcome::default()
        };
        outcome.judge(&Scenario::read(&file, "test").unwrap());
        outcome
    }

    fn first(outcome: &RunOutcome) -> Option<String> {
        outcome.first_problem().map(|check| format!("{}: {}", check.name, check.detail))
    }

    #[test]
    fn requirement_that_broke_first_is_named_first() {
        let all = json!([{"probe": "page", "success": "99%", "p99": "100ms", "recovery": "2s"}]);
        assert_eq!(first(&judged(&all, |at| (5, at == 500))), None);
        let problem = first(&judged(&all, |at| (if at > 1_500 { 200 } else { 5 }, at >= 1_000))).unwrap();
        assert_eq!(
            problem,
            "split: probe page: success at least 99%: 10%: 90 of 100 failed; the first at 1.0s: status 503"
        );
        let problem = first(&judged(&all, |at| (if at > 500 { 200 } else { 5 }, at >= 1_000))).unwrap();
        assert!(problem.starts_with("split: probe page: p99 at most 100ms: 2"), "{problem}");
        let problem = first(&judged(&all, |at| (5, at == 4_000))).unwrap();
        assert_eq!(problem, "split: probe page: recovery within 2s: the last call failed after 4.1s: status 503");
    }

    #[test]
    fn service_does_not_pass_while_the_calls_of_a_node_are_missing() {
        let mut outcome = judged(&json!([]), |_| (5, false));
        let series = outcome.series.pop_first().unwrap().1;
        outcome.series.insert(Subject::Service("web".to_owned()), series);
        outcome.lost.push((4_000..10_000, "b-1: it is down".to_owned()));
        let step = json!({"name": "split", "wait": "10s", "expect": [{"service": "web", "success": "99%"}]});
        outcome.judge(&Scenario::read(&json!({"steps": [step]}), "test").unwrap());
        assert_eq!(outcome.verdict(), Verdict::Error);
        assert!(first(&outcome).unwrap().ends_with("the figures lack b-1: it is down"));
    }

    #[test]
    fn time_before_after_does_not_count() {
        let expect = json!([{"probe": "page", "success": "100%", "after": "3s"}]);
        assert_eq!(judged(&expect, |at| (5, at < 3_000)).verdict(), Verdict::Passed);
        assert_eq!(judged(&expect, |at| (5, at <= 3_000)).verdict(), Verdict::Failed);
    }

    #[test]
    fn expectation_fails_without_calls_and_without_a_success_after_the_last_failure() {
        let silent = judged(&json!([{"service": "orders", "success": "1%"}]), |_| (5, false));
        assert_eq!(first(&silent).unwrap(), "split: orders: success at least 1%: no call was made in this time");
        let broken = judged(&json!([{"probe": "page", "recovery": "1m"}]), |_| (5, true));
        assert!(first(&broken).unwrap().ends_with("calls failed until the end: status 503"));
    }
}
