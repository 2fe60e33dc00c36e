//! The record of a run, and its verdict.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::Serialize;
use starling_routes::Fault;

use crate::check::{Check, CheckResult, Verdict};
use crate::note::Note;
use crate::placement::Placement;
use crate::recorder::NodeRecord;
use crate::register::{Anomaly, KeyHistory};
use crate::requirement::Requirement;
use crate::scenario::{Expectation, Scenario};
use crate::selection::Selections;
use crate::series::{CallSeries, Figures, Subject};
use crate::writes::{WriteRecord, WritesReport};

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
    /// Descriptions of the data that is missing from the statistics.
    pub warnings: Vec<String>,
    /// The output of commands and programs, sorted by time after [`RunOutcome::judge`].
    pub notes: Vec<Note>,
    /// One for each probe that was checked for lost writes.
    pub writes: Vec<WritesReport>,
    /// The violations of linearizability, at most one for each key.
    pub anomalies: Vec<Anomaly>,
    /// One for each key of the probes with `check: register`.
    pub histories: Vec<KeyHistory>,
    /// Faults have acted only on the traffic that passes through agents.
    pub is_mesh_only: bool,
    pub(crate) selections: Selections,
    /// The copies of the probes that have `hosts`.
    pub(crate) probe_copies: Vec<ProbeCopy>,
    /// Probes with `show`. Their calls appear only if an expectation names them.
    pub(crate) drawn_as_output: Vec<Subject>,
    pub(crate) placement: Placement,
    pub(crate) nodes: BTreeMap<String, NodeRecord>,
    /// Times for which the series of services lack calls, each with the cause.
    pub(crate) lost: Vec<(Range<u64>, String)>,
}

/// A step that has begun.
#[derive(Debug, Clone)]
pub struct StepRun {
    /// Name in the scenario.
    pub name: String,
    /// For a fault, the time in which the fault was active.
    pub period: Range<u64>,
    /// False if the run ended during the step.
    pub is_complete: bool,
}

/// A probe on one of its hosts.
#[derive(Debug)]
pub(crate) struct ProbeCopy {
    pub(crate) probe: String,
    pub(crate) host: String,
    pub(crate) zone: String,
    pub(crate) subject: Subject,
}

/// A fault that was published.
#[derive(Debug, Clone, Serialize)]
pub struct FaultRun {
    /// Namespace and name of its document.
    pub name: String,
    /// The effect as text.
    pub effect: String,
    /// Requests or packets, including those of the mesh itself.
    pub hits: u64,
    /// Calls and packets of programs.
    pub program_hits: u64,
    /// Time in which the fault was active.
    #[serde(skip)]
    pub period: Range<u64>,
    #[serde(skip)]
    pub(crate) fault: Arc<Fault>,
}

impl FaultRun {
    pub(crate) fn new(fault: Arc<Fault>, period: Range<u64>) -> Self {
        Self { name: Fault::label(&fault.name), effect: fault.to_string(), hits: 0, program_hits: 0, period, fault }
    }
}

impl RunOutcome {
    /// The record of a run that has left no result, with the cause as its only check.
    pub fn of_error(name: &str, cause: &str) -> Self {
        let now = starling_proto::clock::now_millis();
        let check = Check::new(CheckResult::Error, now, cause).named("run".to_owned());
        Self { name: name.to_owned(), period: now..now, checks: vec![check], ..Self::default() }
    }

    /// Adds the checks of all expectations and faults, and sorts the checks.
    pub fn judge(&mut self, scenario: &Scenario) {
        let completed = |name: &str| self.steps.iter().find(|step| step.name == name && step.is_complete);
        let mut lists: Vec<_> = (scenario.steps.iter())
            .map(|step| (&*step.name, &step.expect, completed(&step.name).map(|step| step.period.clone())))
            .collect();

        // From the start of the first step to the end of the last; `None` if any step is incomplete.
        let whole =
            lists.iter().map(|(.., period)| period.clone()).reduce(|all, next| Some(all?.start..next?.end)).flatten();
        let is_complete = whole.is_some();
        lists.push(("whole run", &scenario.expect, whole));

        for (step, expectations, period) in lists {
            for expectation in expectations {
                self.check_expectation(step, expectation, period.as_ref());
            }
        }

        for (index, run) in self.faults.iter().enumerate() {
            let check = match self.evidence_of(run) {
                Ok(evidence) => Check::passed(evidence),
                Err(_) if !is_complete => Check::skipped(),
                Err(cause) => Check::new(CheckResult::Inconclusive, run.period.end, cause),
            };

            // A fault may have the name of one that has ended, but JUnit needs unique names.
            let earlier = self.faults[..index].iter().filter(|other| other.name == run.name).count();
            let number = if earlier > 0 { format!(" ({})", earlier + 1) } else { String::new() };
            let check = Check { fault: Some(run.name.clone()), ..check };
            self.checks.push(check.named(format!("fault {}{number}: hits something", run.name)));
        }

        self.checks.sort_by_key(|check| (check.result, check.at));
        self.notes.sort_by_key(|note| note.at);
    }

    /// Adds a check for each subject and limit of an expectation. `period` is `None` if the run ended before the step did.
    fn check_expectation(&mut self, step: &str, expectation: &Expectation, period: Option<&Range<u64>>) {
        let subjects = self.subjects_of(expectation);
        if subjects.is_empty() {
            let no_host =
                Check::new(CheckResult::Error, self.period.end, "hosts and except leave no host of the probe");
            let check = if period.is_some() { no_host } else { Check::skipped() };
            self.checks
                .push(check.named(format!("{step}: probe {}", expectation.probe.as_deref().unwrap_or_default())));
        }

        for subject in subjects {
            let series = self.series.entry(subject.clone()).or_insert_with(CallSeries::of_service);
            for requirement in Requirement::all(expectation) {
                let mut check =
                    period.map_or_else(Check::skipped, |period| requirement.check(series, period, self.period.start));

                // The missing calls may be the ones that failed.
                let overlaps = |lost: &Range<u64>| {
                    period.is_some_and(|period| lost.start + 1_000 < period.end && period.start < lost.end)
                };
                if let (Subject::Service(_), CheckResult::Passed) = (&subject, check.result)
                    && let Some((_, cause)) = self.lost.iter().find(|(lost, _)| overlaps(lost))
                {
                    check = Check::new(CheckResult::Error, self.period.end, format!("the figures lack {cause}"));
                }
                self.checks.push(check.named(format!("{step}: {subject}: {requirement}")));
            }
            self.named.push(subject);
        }
    }

    fn subjects_of(&self, expectation: &Expectation) -> Vec<Subject> {
        let Some(probe) = &expectation.probe else {
            return expectation.service.iter().map(|service| Subject::Service(service.to_string())).collect();
        };

        let copies: Vec<_> = self.probe_copies.iter().filter(|copy| copy.probe == *probe).collect();
        if copies.is_empty() {
            return vec![Subject::Probe(probe.clone())];
        }
        let is_included = |copy: &&ProbeCopy| expectation.filter().includes((&copy.host, &copy.zone), &self.selections);
        copies.into_iter().filter(is_included).map(|copy| copy.subject.clone()).collect()
    }

    /// Describes the evidence that a fault has affected the traffic of programs. The error explains that there is none.
    fn evidence_of(&self, run: &FaultRun) -> Result<String, String> {
        const REMEDY: &str = "so nothing was tested: send requests while it runs";
        let FaultRun { hits, program_hits, period, .. } = run;

        let Some(links) = &run.fault.links else {
            return if *hits > 0 {
                Ok(format!("hits: {hits}"))
            } else {
                Err(format!("the fault hit nothing, {REMEDY}"))
            };
        };
        if *program_hits > 0 {
            return Ok(format!("hits: {hits}; calls and packets of programs: {program_hits}"));
        }

        // A partition also affects a call that stays on its side, because it takes endpoints away.
        if links.is_partition() {
            for (node, record) in &self.nodes {
                for (service, active) in &record.activity {
                    if active.iter().any(|active| is_during(active, period))
                        && self.placement.is_across(links, node, service)
                    {
                        return Ok(format!(
                            "hits: {hits}; {node} called {service}, which has instances on the other side"
                        ));
                    }
                }
            }
        }

        Err(format!("the fault hit nothing of programs, only {hits} packets of the mesh itself, {REMEDY}"))
    }

    /// A time as seconds since the start of the run.
    pub fn seconds(&self, time: u64) -> f64 {
        time.saturating_sub(self.period.start) as f64 / 1e3
    }

    /// The first error, or else the requirement that broke first.
    pub fn first_problem(&self) -> Option<&Check> {
        self.checks.first().filter(|check| check.result < CheckResult::Passed)
    }

    /// The result of the first problem, or else `Passed`. Never [`CheckResult::Skipped`].
    pub fn verdict(&self) -> Verdict {
        self.first_problem().map_or(CheckResult::Passed, |check| check.result)
    }

    /// The times of the acknowledged writes of a probe on one host that the store has lost.
    pub(crate) fn lost_writes_of(&self, subject: &Subject) -> Vec<u64> {
        let copy = self.probe_copies.iter().find(|copy| copy.subject == *subject);
        let is_of_probe =
            |name: &String| copy.map_or(*subject == Subject::Probe(name.clone()), |copy| copy.probe == *name);

        let lost = self.writes.iter().filter(|report| is_of_probe(&report.probe)).flat_map(|report| &report.lost);
        lost.filter(|write| copy.is_none_or(|copy| write.host.as_ref() == Some(&copy.host)))
            .map(WriteRecord::at)
            .collect()
    }

    /// Whether the subject is a probe, or a service that a fault or an expectation names.
    pub fn is_named(&self, subject: &Subject) -> bool {
        matches!(subject, Subject::Probe(_)) || self.named.contains(subject)
    }

    /// The subjects for tables and charts: probes, named services, and then the services with the most failures and calls.
    pub fn shown(&self) -> Vec<(&Subject, &CallSeries)> {
        let (mut shown, mut others): (Vec<_>, Vec<_>) =
            self.series.iter().partition(|(subject, _)| self.is_named(subject));
        shown.retain(|(subject, _)| !self.drawn_as_output.contains(subject) || self.named.contains(subject));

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
        let rows = self.shown().into_iter().flat_map(|(subject, series)| {
            steps().map(move |step| (subject, step, series.figures_of_step(&step.period)))
        });
        rows.collect()
    }
}

/// Whether a period with traffic overlaps a fault by a whole second. For a fault shorter than 2 s, any overlap counts.
fn is_during(active: &Range<u64>, fault: &Range<u64>) -> bool {
    let overlap = active.end.min(fault.end).saturating_sub(active.start.max(fault.start));
    overlap >= if fault.end >= fault.start + 2_000 { 1_000 } else { 1 }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};
    use starling_routes::{FaultBody, RouteTable};

    use super::*;

    /// A step of 10 s, with one request in each 100 ms. `request` gives its latency in milliseconds and whether it fails.
    pub(crate) fn judged(expect: &Value, request: impl Fn(u64) -> (u64, bool)) -> RunOutcome {
        let probes = json!([{"name": "page", "http": {"url": "http://web.mesh/"}}]);
        let file = json!({"probes": probes, "steps": [{"name": "split", "wait": "10s", "expect": expect}]});
        let mut series = CallSeries::of_probe();
        for at in (0..10_000).step_by(100) {
            let (latency, has_failed) = request(at);
            series.add_attempt(at, Duration::from_millis(latency), has_failed.then(|| "status 503".to_owned()));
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
    fn success_of_zero_percent_means_that_no_call_is_served() {
        for limit in ["success", "failure"] {
            let expect = json!([{"probe": "page", limit: if limit == "success" { "0%" } else { "100%" }}]);
            assert_eq!(judged(&expect, |_| (5, true)).verdict(), Verdict::Passed);
            assert_eq!(
                first(&judged(&expect, |at| (5, at != 2_000))).unwrap(),
                "split: probe page: failure at least 100%: 99%: 99 of 100 were not served; the first success at 2.0s"
            );
        }
    }

    #[test]
    fn attempt_that_succeeds_only_after_the_step_was_not_served_in_it() {
        let expect = json!([{"probe": "page", "failure": "100%"}]);
        assert_eq!(judged(&expect, |at| (2_000, at <= 8_000)).verdict(), Verdict::Passed);
        assert_eq!(judged(&expect, |at| (2_000, at < 8_000)).verdict(), Verdict::Failed);
    }

    #[test]
    fn calls_that_block_until_the_healing_are_no_success_and_no_recovery() {
        let blocked_from =
            |from: u64, to: u64| move |at: u64| (if (from..to).contains(&at) { to - at } else { 5 }, false);
        let success = json!([{"probe": "page", "success": "99%"}]);
        let recovery = json!([{"probe": "page", "recovery": "2s"}]);

        for expect in [&success, &recovery] {
            assert!(
                first(&judged(expect, blocked_from(1_000, 10_500)))
                    .unwrap()
                    .ends_with("calls hung until after this step")
            );
            assert_eq!(first(&judged(expect, |_| (1_500, false))), None);
            assert_eq!(first(&judged(expect, blocked_from(0, 1_500))), None);
        }
        assert!(first(&judged(&recovery, blocked_from(0, 6_000))).unwrap().ends_with("a call was blocked for 6.0s"));
    }

    #[test]
    fn fault_of_links_needs_traffic_of_programs() {
        let verdict = |effect: &str, program_hits, caller: &str, active: Range<u64>| {
            let mut spec = json!({"between": [{"nodes": ["b"]}], "for": "5s"});
            spec[effect] = if effect == "loss" { json!(5) } else { json!(true) };
            let name = crate::fault_name(&spec, &RouteTable::default());
            let fault = Fault::read(&name, &FaultBody { api_version: String::new(), until: None, spec }).unwrap();

            let mut outcome = judged(&json!([]), |_| (5, false));
            outcome.faults.push(FaultRun { hits: 163, program_hits, ..FaultRun::new(Arc::new(fault), 3_000..8_000) });
            outcome.placement.hosts.insert("web".to_owned(), ["b".to_owned()].into());
            outcome.nodes.entry(caller.to_owned()).or_default().activity.insert("web".to_owned(), vec![active]);
            outcome.judge(&Scenario::read(&json!({"steps": [{"name": "split", "wait": "10s"}]}), "test").unwrap());
            outcome.verdict()
        };

        assert_eq!(verdict("partition", 0, "a", 4_500..5_500), Verdict::Passed);
        assert_eq!(verdict("partition", 0, "b", 4_500..5_500), Verdict::Inconclusive);
        assert_eq!(verdict("partition", 0, "a", 500..3_500), Verdict::Inconclusive);
        assert_eq!(verdict("loss", 0, "a", 4_500..5_500), Verdict::Inconclusive);
        assert_eq!(verdict("loss", 1, "b", 0..0), Verdict::Passed);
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
