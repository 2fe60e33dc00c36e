//! The result of a search: on the terminal, in `summary.json`, and as `JUnit` XML. The files are current after each round.

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::Serialize;
use starling_experiment::{Anomaly, Check, CheckResult, ReportedCheck, RoundResult, RunOutcome, Schedule, junit};
use starling_proto::{Finding, clock};

use crate::chaos::reports::{UNFINISHED, write_file};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, counted, print_document, sanitize, write_stdout};

const SUMMARY_FILE: &str = "summary.json";
/// Width of the column with the kinds of faults. Longer lists shift the verdict.
const KINDS_WIDTH: usize = 24;

#[derive(Serialize)]
pub(super) struct Summary {
    name: String,
    seed: u64,
    rounds: Vec<Round>,
    /// Those of the failed round.
    anomalies: Vec<Anomaly>,
    shortest: Option<Shortest>,
    /// The signal or error that has ended the search early.
    error: Option<String>,
    #[serde(skip)]
    destination: Destination,
}

struct Destination {
    format: Format,
    out: PathBuf,
    junit: Option<PathBuf>,
    /// Start of the search, in Unix milliseconds.
    start: u64,
    round_start: Instant,
}

#[derive(Serialize)]
struct Round {
    #[serde(rename = "round")]
    number: u64,
    faults: String,
    /// `passed`, `failed`, `inconclusive` or `error`.
    result: &'static str,
    /// The check that has not passed.
    check: Option<String>,
    detail: Option<String>,
    /// The other checks, with their measured values.
    passed: Vec<String>,
    warnings: Vec<String>,
    seconds: u64,
    #[serde(skip)]
    verdict: CheckResult,
}

/// The shortest scenario that was found.
#[derive(Serialize)]
pub(super) struct Shortest {
    pub(super) faults: String,
    pub(super) episodes: usize,
    pub(super) episodes_of_round: usize,
    /// Runs after it was chosen, and those of them that failed.
    pub(super) replays: usize,
    pub(super) failures: usize,
    pub(super) out_of_time: bool,
    pub(super) scenario: PathBuf,
    pub(super) report: PathBuf,
    /// The command that plays it.
    pub(super) replay: String,
}

impl Shortest {
    pub(super) fn rate(&self) -> String {
        match (self.failures, self.replays) {
            (_, 0) => "it was not replayed".to_owned(),
            (0, replays) => format!("seen once; 0 of {replays} replays failed"),
            (failures, replays) => format!("it failed in {failures} of {replays} further runs"),
        }
    }
}

impl Round {
    fn cause(&self) -> String {
        self.check.iter().chain(&self.detail).cloned().collect::<Vec<_>>().join(": ")
    }
}

impl Summary {
    pub(super) fn begin(
        format: Format,
        name: &str,
        seed: u64,
        out: &Path,
        junit: Option<&Path>,
    ) -> Result<Self, Failure> {
        let junit = junit.map(Path::to_owned);
        let destination =
            Destination { format, out: out.to_owned(), junit, start: clock::now_millis(), round_start: Instant::now() };
        let error = Some(UNFINISHED.to_owned());
        let summary = Self {
            name: name.to_owned(),
            seed,
            rounds: Vec::new(),
            anomalies: Vec::new(),
            shortest: None,
            error,
            destination,
        };

        summary.save().map_err(|failure| failure.with_exit(Exit::Usage))?;
        summary.say(&format!("seed {seed}; the evidence goes to {}", out.display()));
        Ok(summary)
    }

    /// Prints text for people. It goes to stderr if stdout gets a document.
    pub(super) fn say(&self, text: &str) {
        for line in text.lines().map(sanitize) {
            if self.is_for_people() {
                // A closed pipe must not end the search: the files have the result.
                let _ = write_stdout(&format!("{line}\n"));
            } else {
                eprintln!("{line}");
            }
        }
    }

    pub(super) fn add_round(&mut self, number: u64, schedule: &Schedule, result: &RoundResult) -> Result<(), Failure> {
        let problem = result.problem(schedule);
        let verdict = problem.map_or(CheckResult::Passed, ReportedCheck::result);
        let round = Round {
            number,
            faults: schedule.to_string(),
            result: verdict.as_str(),
            check: problem.map(|check| check.name.clone()),
            detail: problem.map(|check| check.detail.clone()),
            passed: result.passed(),
            warnings: result.warnings.clone(),
            seconds: std::mem::replace(&mut self.destination.round_start, Instant::now()).elapsed().as_secs(),
            verdict,
        };

        // The first anomaly says more than the detail of its check.
        let cause = match (problem, result.anomalies.first()) {
            (None, _) => String::new(),
            (Some(check), None) => format!(": {}\n{}", check.name, check.detail),
            (Some(check), Some(anomaly)) if check.detail.starts_with(&anomaly.title()) => {
                format!(": {}\n{anomaly}", check.name)
            }
            (Some(check), Some(anomaly)) => format!(": {}\n{}\n{anomaly}", check.name, check.detail),
        };
        self.say(&format!("round {number}  {:KINDS_WIDTH$}  {}{cause}", schedule.kinds(), round.result));
        for warning in &result.warnings {
            output::report(&Finding::warning(format!("round {number}: {warning}")));
        }

        self.rounds.push(round);
        self.anomalies.clone_from(&result.anomalies);
        self.save()
    }

    pub(super) fn set_shortest(&mut self, shortest: Shortest) -> Result<(), Failure> {
        let Shortest { faults, episodes, episodes_of_round, report, replay, .. } = &shortest;
        let time = if shortest.out_of_time { "; the time for shrinking ran out" } else { "" };
        self.say(&format!(
            "shortest found: {episodes} of {} ({faults}); {}{time}\nreport: {}\nreplay: {replay}",
            counted(*episodes_of_round, "episode"),
            shortest.rate(),
            report.display()
        ));

        self.shortest = Some(shortest);
        self.save()
    }

    /// `stop`: the signal or error that has ended the search early.
    pub(super) fn end(&mut self, stop: Option<&Failure>) -> Result<(), Failure> {
        self.error = stop.map(|failure| failure.message().to_owned());
        if self.shortest.is_none() && !self.rounds.is_empty() {
            let passed = self.rounds.iter().filter(|round| round.verdict == CheckResult::Passed).count();
            self.say(&format!("{passed} of {} passed", counted(self.rounds.len(), "round")));
        }

        self.save()?;
        if self.is_for_people() { Ok(()) } else { print_document(self.destination.format, self) }
    }

    /// The number, the result and the cause of the round with the worst result; `None` if all have passed.
    pub(super) fn worst_round(&self) -> Option<(u64, CheckResult, String)> {
        let worst =
            self.rounds.iter().filter(|round| round.verdict < CheckResult::Passed).min_by_key(|round| round.verdict)?;
        Some((worst.number, worst.verdict, worst.cause()))
    }

    fn is_for_people(&self) -> bool {
        matches!(self.destination.format, Format::Table | Format::Wide | Format::Name)
    }

    fn save(&self) -> Result<(), Failure> {
        let Destination { out, junit: junit_file, start, .. } = &self.destination;
        write_file(&out.join(SUMMARY_FILE), serde_json::to_string_pretty(self).map_err(Failure::failed)? + "\n")?;
        let Some(junit_file) = junit_file else { return Ok(()) };

        let of_round = |round: &Round| {
            let mut lines = vec![round.cause(), format!("faults: {}", round.faults)];
            if round.verdict == CheckResult::Failed {
                lines.extend(self.anomalies.first().map(ToString::to_string));
                lines.extend(self.shortest.iter().map(|shortest| format!("replay: {}", shortest.replay)));
            }
            Check::new(round.verdict, *start, lines.join("\n").trim_start()).named(format!("round {}", round.number))
        };
        let error =
            self.error.iter().map(|cause| Check::new(CheckResult::Error, *start, cause).named("search".to_owned()));

        let mut outcome = RunOutcome::default();
        outcome.name = format!("{}, seed {}", self.name, self.seed);
        outcome.period = *start..clock::now_millis();
        outcome.checks = self.rounds.iter().map(of_round).chain(error).collect();
        write_file(junit_file, junit(&outcome))
    }
}

/// Removes the `JUnit` file of an earlier search, so that CI does not show it if this one is refused.
pub(super) fn remove_old_junit(file: &Path, inputs: &[&Path]) -> Result<(), Failure> {
    let Some(real) = file.canonicalize().ok().filter(|real| real.is_file()) else { return Ok(()) };
    if inputs.iter().any(|input| input.canonicalize().is_ok_and(|input| input == real)) {
        return Err(Failure::new(Exit::Usage, "each report needs a file of its own", ""));
    }
    Ok(std::fs::remove_file(real)?)
}
