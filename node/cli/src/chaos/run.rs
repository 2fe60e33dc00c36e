//! Runs an experiment on the terminal: shows its progress, prints its result and writes its reports.

use std::cell::Cell;
use std::fs::File;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use starling_experiment::{
    FaultRun, Figures, LiveFigures, Player, RestoreGuard, RunError, RunErrorKind, RunObserver, RunOutcome, Scenario,
    html, junit,
};
use starling_proto::{Finding, duration};
use tokio::time::Instant;

use super::injector::Injector;
use super::result::{print_fault, print_run};
use crate::args::path;
use crate::failure::{Exit, Failure};
use crate::output::{self, millis, percent, sanitize};
use crate::runtime::ShutdownSignals;

/// A single fault is compared with the calls of this time before it.
const BASELINE_PERIOD: Duration = Duration::from_secs(10);
/// Interval of the live figures if stderr is no terminal, in seconds.
const LOG_INTERVAL: u64 = 5;

/// The files that a run writes.
#[derive(Debug, Args)]
pub(super) struct Reports {
    /// Write a report with a timeline, as one HTML file
    #[arg(long, value_name = "FILE", value_parser = path())]
    report: Option<PathBuf>,
    /// Write the checks as JUnit XML
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[allow(clippy::doc_markdown, reason = "text of --help")]
    junit: Option<PathBuf>,
}

impl Reports {
    /// Removes the reports of an earlier run, so that CI does not show them if this one is refused.
    pub(super) fn remove_old(&self, scenario: &Path) -> Result<(), Failure> {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let files: Vec<_> = self.report.iter().chain(&self.junit).map(|file| real(file)).collect();
        if files.contains(&real(scenario)) || files.len() == 2 && files[0] == files[1] {
            return Err(Failure::new(Exit::Usage, "each report needs a file of its own", ""));
        }
        files.iter().filter(|file| file.is_file()).try_for_each(std::fs::remove_file)?;
        Ok(())
    }
}

/// `starling chaos run`.
pub(super) async fn play_scenario(
    scenario: &Scenario,
    injector: &Injector<'_>,
    directory: &Path,
    reports: &Reports,
) -> Result<(), Failure> {
    let target = injector.target;

    // On virtual hosts only. The guard lives until the end of this function.
    let _guard = target.hosts.as_ref().map(|_| RestoreGuard::start()).transpose()?;
    let (outcome, result) = Box::pin(play(scenario, injector, directory, reports, Duration::ZERO)).await?;
    let printed = print_run(target.global.output, &outcome);

    // Restore the hosts, so that the next scenario starts from the same state.
    if let Some(hosts) = &target.hosts
        && let Err(error) = hosts.restore(!is_interrupted(&result)).await
    {
        output::report_multiline(&Finding::warning(format!("the virtual hosts are not as before: {error:#}")));
    }
    result.and(printed)
}

/// A command with a single fault, such as `starling chaos delay`.
pub(super) async fn watch_fault(
    scenario: &Scenario,
    injector: &Injector<'_>,
    reports: &Reports,
) -> Result<(), Failure> {
    let format = injector.target.global.output;
    let (outcome, result) = Box::pin(play(scenario, injector, Path::new("."), reports, BASELINE_PERIOD)).await?;
    result.and(print_fault(format, &outcome))
}

/// Fails if the scenario is refused before anything has begun. Otherwise returns the record and the command's result.
async fn play(
    scenario: &Scenario,
    injector: &Injector<'_>,
    directory: &Path,
    reports: &Reports,
    baseline: Duration,
) -> Result<(RunOutcome, Result<(), Failure>), Failure> {
    let step_width = scenario.steps.iter().map(|step| step.name.chars().count()).max().unwrap_or(0);
    let console = Console { step_width, next_line: Cell::new(Instant::now()) };
    // Each attempt of a probe needs file descriptors.
    starling_host::fd_limit::raise_fd_limit();
    let player = Player::new(scenario, injector, &console, directory)?;

    let mut signals = ShutdownSignals::listen_with_hangup()?;
    for fault in scenario.faults() {
        injector.check_planned(fault).await?;
    }
    if injector.target.hosts.as_ref().is_some_and(|hosts| hosts.remaining() <= scenario.planned_time()) {
        let hint = "start them again, or with a longer `starling chaos up --for`";
        return Err(Failure::new(Exit::NotTested, "the virtual hosts end before the experiment would", hint));
    }

    // Create the files first: an unwritable path fails before the experiment, and no report of an earlier run remains.
    let files = [reports.report.as_deref().map(create).transpose()?, reports.junit.as_deref().map(create).transpose()?];

    let (outcome, result) = Box::pin(player.run(baseline, async || signals.next().await)).await;
    let result = result.map_err(|error| Failure::from(RunError { message: sanitize(&error.message), ..error }));
    for warning in &outcome.warnings {
        output::report(&Finding::warning(warning));
    }

    let write = |(file, render): (Option<File>, fn(&RunOutcome) -> String)| {
        file.map_or(Ok(()), |mut file| file.write_all(render(&outcome).as_bytes()))
    };
    let written = files.into_iter().zip([html, junit]).try_for_each(write);
    Ok((outcome, result.and(written.map_err(|error| Failure::failed(format!("the report was not written: {error}"))))))
}

/// Shows the progress of a run on stderr.
struct Console {
    step_width: usize,
    // The earliest time for the next progress line.
    next_line: Cell<Instant>,
}

impl RunObserver for Console {
    fn fault_starts(&self, FaultRun { name, effect, period, .. }: &FaultRun) {
        let time = duration::format_compound(Duration::from_millis(period.end - period.start));
        eprintln!("{name}: {effect}, for {time}; Ctrl-C ends it");
    }

    fn progress(&self, LiveFigures { elapsed, step, subjects }: &LiveFigures) {
        if Instant::now() < self.next_line.get() {
            return;
        }

        let cells = subjects.iter().map(|(subject, Figures { success, rate, p99, .. })| {
            format!("{subject} {:>7} {rate:>4.0}/s p99 {:>8}", percent(*success), millis(*p99))
        });
        let calls = if subjects.is_empty() { "no calls".to_owned() } else { cells.collect::<Vec<_>>().join(" | ") };
        let width = self.step_width;
        eprintln!("{}", sanitize(&format!("{:>4}s  {step:width$}  {calls}", elapsed.as_secs())));

        if !std::io::stderr().is_terminal() {
            self.next_line.set(Instant::now() + Duration::from_secs(LOG_INTERVAL));
        }
    }

    fn cleanup_failed(&self, error: &RunError) {
        eprintln!("{}", Failure::from(error.clone()));
    }
}

impl From<RunError> for Failure {
    fn from(RunError { kind, message, hint }: RunError) -> Self {
        match kind {
            RunErrorKind::Failed => Self::new(Exit::Failed, message, hint),
            RunErrorKind::NotTested => Self::new(Exit::NotTested, message, hint),
            RunErrorKind::TimedOut => Self::new(Exit::TimedOut, message, hint),
            RunErrorKind::Interrupted(signal) => Self::ended_by(signal, "").with_message(message),
        }
    }
}

fn is_interrupted(result: &Result<(), Failure>) -> bool {
    result.as_ref().is_err_and(|failure| matches!(failure.exit(), Exit::Interrupted | Exit::Terminated | Exit::HungUp))
}

fn create(file: &Path) -> Result<File, Failure> {
    File::create(file).map_err(|error| Failure::new(Exit::Usage, format!("{}: {error}", file.display()), ""))
}
