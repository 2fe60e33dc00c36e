//! The verdict of a round, from the JSON result of `starling chaos run`.

use serde::Deserialize;

use super::schedule::Schedule;
use crate::{Anomaly, CheckResult};

/// The result of the run of a schedule.
#[derive(Debug, Clone, Deserialize)]
pub struct RoundResult {
    /// Worst first.
    checks: Vec<ReportedCheck>,
    steps: Vec<ReportedStep>,
    /// The violations of linearizability.
    pub anomalies: Vec<Anomaly>,
    /// The circumstances that limit the meaning of the verdict.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// A check of a [`RoundResult`].
#[derive(Debug, Clone, Deserialize)]
pub struct ReportedCheck {
    /// A replay reproduces a failure if the check with the same name fails.
    pub name: String,
    /// The measured value, or the cause.
    pub detail: String,
    result: CheckResult,
    inconclusive: bool,
    /// Set if the check only asks whether this fault has hit any traffic.
    fault: Option<String>,
    /// The time at which it began to fail, since the start of the run.
    seconds: Option<f64>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportedStep {
    name: String,
    /// Its start, since the start of the run.
    seconds: f64,
}

impl ReportedCheck {
    /// The outcome of the check.
    pub fn result(&self) -> CheckResult {
        if self.inconclusive { CheckResult::Inconclusive } else { self.result }
    }
}

impl RoundResult {
    /// The check that decides the round; `None` if the round has passed. A failure stands even if the run broke off later.
    pub fn problem(&self, schedule: &Schedule) -> Option<&ReportedCheck> {
        // A random fault may well miss all traffic. That matters only if no other fault has tested the store.
        let has_hit = self.checks.iter().any(|check| check.fault.is_some() && check.result() == CheckResult::Passed);
        let is_tested = has_hit || schedule.has_process_fault();

        let first =
            |result| self.checks.iter().find(|check| check.result() == result && !(is_tested && check.fault.is_some()));
        [CheckResult::Failed, CheckResult::Error, CheckResult::Inconclusive].into_iter().find_map(first)
    }

    /// The name and the measured value of each passed check, except those of the faults.
    pub fn passed(&self) -> Vec<String> {
        let passed = self.checks.iter().filter(|check| check.result() == CheckResult::Passed && check.fault.is_none());
        passed
            .filter(|check| !check.detail.is_empty())
            .map(|check| format!("{}: {}", check.name, check.detail))
            .collect()
    }

    /// Whether the check with this name has failed.
    pub fn has_failed(&self, name: &str) -> bool {
        self.checks.iter().any(|check| check.name == name && check.result() == CheckResult::Failed)
    }

    /// The number of the last episode that began before a check failed; 0 if there is none.
    pub fn episode_before(&self, check: &ReportedCheck) -> usize {
        let earlier = self.steps.iter().filter(|step| check.seconds.is_none_or(|failure| step.seconds <= failure));
        let mut numbers = earlier.filter_map(|step| step.name.trim_end_matches('_').rsplit_once('_')?.1.parse().ok());
        numbers.next_back().unwrap_or(0)
    }
}
