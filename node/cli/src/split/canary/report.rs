//! The progress and the result of a guarded release, with its evidence.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use starling_history::Counts;
use starling_proto::{Finding, duration};

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, Listing, column, millis, print_result, sanitize, write_stdout};

/// From this share of failures in both versions on, a promotion gets a warning.
const SHARED_FAILURE_SHARE: f64 = 0.05;

/// How a release has ended.
pub(super) enum Outcome {
    Promoted,
    /// The version had all requests before.
    Unchanged,
    RolledBack(String),
    Inconclusive(String),
    Aborted(Failure),
}

/// The traffic of one version in one step.
#[derive(Debug, Clone, Default, Serialize)]
struct Row {
    /// The canary's share, in percent.
    step: u32,
    seconds: u64,
    version: String,
    attempts: u64,
    failed: u64,
    /// Attempts that their callers cancelled: timeouts, and hedged requests that lost.
    cancelled: u64,
    client_errors: u64,
    /// In seconds.
    p50: Option<f64>,
    p95: Option<f64>,
}

const EVIDENCE: Listing<Row> = Listing {
    columns: &[
        column("STEP", |row| format!("{}%", row.step)),
        column("VERSION", |row| row.version.clone()),
        column("ATTEMPTS", |row| row.attempts.to_string()),
        column("FAILED", |row| row.failed.to_string()),
        column("CANCELLED", |row| row.cancelled.to_string()),
        column("4XX", |row| row.client_errors.to_string()),
        column("P50", |row| millis(row.p50)),
        column("P95", |row| millis(row.p95)),
    ],
    name: |row| row.version.clone(),
    empty: "",
};

impl Row {
    fn summary(&self) -> String {
        let Self { version, attempts, failed, client_errors, .. } = self;
        let latency = self.p95.map_or_default(|p95| format!(", p95 {}", millis(Some(p95))));
        format!("{version}: {attempts} attempts, {failed} failed, {client_errors} 4xx{latency}")
    }
}

/// In each pair, the canary comes first and the old version second.
pub(super) struct Report {
    versions: [String; 2],
    steps: Vec<[Row; 2]>,
}

impl Report {
    pub(super) const fn new(versions: [String; 2]) -> Self {
        Self { versions, steps: Vec::new() }
    }

    pub(super) fn begin_step(&mut self, step: u32) {
        eprintln!("step {step}%: {}", sanitize(&format!("comparing {} with {}", self.versions[0], self.versions[1])));
        self.steps.push(self.versions.clone().map(|version| Row { step, version, ..Row::default() }));
    }

    pub(super) fn update_step(&mut self, elapsed: Duration, attempts: &[Counts; 2]) {
        for (row, counts) in self.steps.last_mut().into_iter().flatten().zip(attempts) {
            let latency = |quantile| counts.quantile(quantile).map(|latency| latency.as_secs_f64());
            row.seconds = elapsed.as_secs();
            row.attempts = counts.requests;
            row.failed = counts.failed_or_refused();
            row.cancelled = counts.cancelled;
            row.client_errors = counts.client_errors;
            row.p50 = latency(0.5);
            row.p95 = latency(0.95);
        }
    }

    /// `state` may be empty.
    pub(super) fn print_progress(&self, state: &str) {
        let Some([new, old]) = self.steps.last() else { return };
        let time = duration::format_compound(Duration::from_secs(new.seconds));

        let line = format!("step {}%, {time}: {}; {}; {state}", new.step, new.summary(), old.summary());
        eprintln!("{}", sanitize(line.trim_end_matches([';', ' '])));
    }

    /// Prints the result, and fails unless the canary has all requests. `weights`: the weights in effect, if the agent
    /// reports them.
    pub(super) fn finish(&self, global: &Global, outcome: Outcome, weights: Option<String>) -> Result<(), Failure> {
        let canary = &self.versions[0];
        let failure =
            |exit, what: &str, hint: &str| Some(Failure::new(exit, sanitize(&format!("{canary} {what}")), hint));

        let (result, reason, failure) = match outcome {
            Outcome::Promoted => ("promoted", format!("{canary} has passed all steps"), None),
            Outcome::Unchanged => ("unchanged", format!("{canary} has all requests already"), None),
            Outcome::RolledBack(reason) => {
                let hint =
                    "with the key of an auditor, `starling logs` and `starling trace --failed` show its requests";
                ("rolled-back", reason, failure(Exit::Failed, "is rolled back", hint))
            }
            Outcome::Inconclusive(reason) => {
                let hint = "for more attempts, raise the first of --steps or --max-step-time";
                ("inconclusive", reason, failure(Exit::NotTested, "is not promoted, for lack of evidence", hint))
            }
            Outcome::Aborted(failure) => ("aborted", failure.message().to_owned(), Some(failure)),
        };

        let printed = self.print(global.output, result, reason, weights);
        if failure.is_none() {
            self.warn_of_shared_failures();
        }
        // A closed stdout must not turn a rollback into a success.
        failure.map_or(printed, Err)
    }

    fn print(&self, format: Format, result: &str, reason: String, weights: Option<String>) -> Result<(), Failure> {
        let rows = self.steps.as_flattened();
        if matches!(format, Format::Table | Format::Wide) && !rows.is_empty() {
            write_stdout(&(EVIDENCE.table(format, rows, true) + "\n"))?;
        }

        let value = json!({ "result": result, "reason": reason, "weights": weights, "evidence": rows });
        let weights = weights.unwrap_or_else(|| "unknown: the agent does not respond".to_owned());
        print_result(
            format,
            result,
            &value,
            &[("result", result.to_owned()), ("because", reason), ("weights", weights)],
        )
    }

    fn warn_of_shared_failures(&self) {
        let fails = |row: &Row| row.failed as f64 > row.attempts as f64 * SHARED_FAILURE_SHARE;
        if self.steps.iter().any(|rows| rows.iter().all(fails)) {
            let message = "both versions fail many requests alike";
            output::report(&Finding::warning(message).with_hint("`starling stat --mesh` names the cause"));
        }
    }
}
