//! Runs an experiment on the terminal: shows its progress, prints its result and writes its reports.

use std::cell::Cell;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use starling_documents::RefusalKind;
use starling_experiment::{
    FaultRun, Figures, Layout, LiveFigures, Player, RestoreGuard, RunError, RunErrorKind, RunObserver, RunOutcome,
    Scenario, SearchFile,
};
use starling_manifest::{Node, read_one, refuse_file};
use starling_proto::{Finding, duration, short_list};
use tokio::time::Instant;

use super::hosts::directory_of;
use super::injector::Injector;
use super::reports::{Reports, create_empty, write_evidence};
use super::result::{print_fault, print_run};
use crate::failure::{Exit, Failure};
use crate::output::{self, millis, percent, sanitize};
use crate::runtime::ShutdownSignals;

/// A single fault is compared with the calls of this time before it.
const BASELINE_PERIOD: Duration = Duration::from_secs(10);
/// Interval of the live figures if stderr is no terminal, in seconds.
const LOG_INTERVAL: u64 = 5;
/// Maximum number of silent members that the live figures name.
const MAX_SILENT_NAMES: usize = 3;

/// A scenario or a search file, which gives errors their lines.
pub(super) struct ScenarioFile<'p> {
    path: &'p Path,
    document: Node,
}

impl<'p> ScenarioFile<'p> {
    pub(super) fn read(path: &'p Path) -> Result<Self, Failure> {
        Ok(Self { path, document: read_one(path)? })
    }

    pub(super) fn scenario(&self) -> Result<Scenario, Failure> {
        Scenario::read(&self.document.to_value(), &self.name())
            .map_err(|problems| self.refuse(RefusalKind::Invalid, problems))
    }

    pub(super) fn search(&self, layout: &Layout) -> Result<SearchFile, Failure> {
        let file = SearchFile::read(&self.document.to_value(), &self.name(), layout);
        file.map_err(|problems| self.refuse(RefusalKind::Invalid, problems))
    }

    /// Compares a scenario with the virtual hosts, and with the services if they are known.
    pub(super) fn check_names(
        &self,
        scenario: &Scenario,
        services: Option<&[String]>,
        hosts: Option<&Layout>,
    ) -> Result<(), Failure> {
        let mut unknown = services.map_or_default(|services| scenario.unknown_services(services));
        unknown.extend(scenario.unknown_hosts(hosts));
        if !unknown.is_empty() {
            return Err(self.refuse(RefusalKind::NotFound, unknown));
        }

        let excess = scenario.excess_operations(hosts);
        if excess.is_empty() { Ok(()) } else { Err(self.refuse(RefusalKind::Invalid, excess)) }
    }

    /// The directory in which the commands of the scenario run.
    pub(super) fn directory_of(&self, scenario: &Scenario) -> Result<PathBuf, Failure> {
        let own = directory_of(self.path)?;
        if scenario.directory.as_os_str().is_empty() {
            return Ok(own);
        }

        let directory = own.join(&scenario.directory);
        directory.canonicalize().ok().filter(|path| path.is_dir()).ok_or_else(|| {
            let problem = Finding::error_at("directory", format!("{} is no directory", directory.display()), "");
            self.refuse(RefusalKind::Invalid, vec![problem])
        })
    }

    fn name(&self) -> String {
        self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn refuse(&self, kind: RefusalKind, problems: Vec<Finding>) -> Failure {
        refuse_file(self.path, &self.document, kind, problems).into()
    }
}

/// `starling chaos run`.
pub(super) async fn play_scenario(
    scenario: &Scenario,
    injector: &Injector<'_>,
    directory: &Path,
    reports: &Reports,
    out: Option<&Path>,
) -> Result<(), Failure> {
    let target = injector.target;
    out.map(create_empty).transpose()?;

    // On virtual hosts only. The guard lives until the end of this function.
    let guard = target.hosts.as_ref().map(|_| RestoreGuard::start()).transpose()?;
    let (outcome, result) =
        Box::pin(play(scenario, injector, directory, reports, guard.as_ref(), Duration::ZERO)).await?;
    let saved = out.map_or(Ok(()), |out| write_evidence(out, &outcome));
    let printed = print_run(target.global.output, &outcome);

    // Restore the hosts, so that the next scenario starts from the same state.
    if let Some(hosts) = &target.hosts
        && let Err(error) = hosts.restore(!is_interrupted(&result)).await
    {
        output::report_multiline(&Finding::warning(format!("the virtual hosts are not as before: {error:#}")));
    }
    result.and(saved).and(printed)
}

/// A command with a single fault, such as `starling chaos delay`.
pub(super) async fn watch_fault(
    scenario: &Scenario,
    injector: &Injector<'_>,
    reports: &Reports,
) -> Result<(), Failure> {
    let format = injector.target.global.output;
    let (outcome, result) = Box::pin(play(scenario, injector, Path::new("."), reports, None, BASELINE_PERIOD)).await?;
    result.and(print_fault(format, &outcome))
}

/// Fails if the scenario is refused before anything has begun. Otherwise returns the record and the command's result.
async fn play(
    scenario: &Scenario,
    injector: &Injector<'_>,
    directory: &Path,
    reports: &Reports,
    guard: Option<&RestoreGuard>,
    baseline: Duration,
) -> Result<(RunOutcome, Result<(), Failure>), Failure> {
    let step_width = scenario.steps.iter().map(|step| step.name.chars().count()).max().unwrap_or(0);
    let console = Console { guard, step_width, next_line: Cell::new(Instant::now()) };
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

    reports.begin(&scenario.name)?;

    let (outcome, result) = Box::pin(player.run(baseline, async || signals.next().await)).await;
    let result = result.map_err(|error| Failure::from(RunError { message: sanitize(&error.message), ..error }));
    for warning in &outcome.warnings {
        output::report(&Finding::warning(warning));
    }

    let written = reports.write(&outcome);
    Ok((outcome, result.and(written)))
}

/// Shows the progress of a run on stderr, and names its faults to the guard.
struct Console<'g> {
    guard: Option<&'g RestoreGuard>,
    step_width: usize,
    // The earliest time for the next progress line.
    next_line: Cell<Instant>,
}

impl RunObserver for Console<'_> {
    fn fault_starts(&self, FaultRun { name, effect, period, .. }: &FaultRun) {
        if let Some(guard) = self.guard {
            guard.watch_fault(name);
        }

        let time = duration::format_compound(Duration::from_millis(period.end - period.start));
        eprintln!("{name}: {effect}, for {time}; Ctrl-C ends it");
    }

    fn progress(&self, LiveFigures { elapsed, step, subjects, silent }: &LiveFigures) {
        if Instant::now() < self.next_line.get() {
            return;
        }

        let cells = subjects.iter().map(|(subject, Figures { success, rate, p99, .. })| {
            format!("{subject} {:>7} {rate:>4.0}/s p99 {:>8}", percent(*success), millis(*p99))
        });
        let missing = (!silent.is_empty()).then(|| format!("no data from {}", short_list(silent, MAX_SILENT_NAMES)));
        let cells: Vec<_> = cells.chain(missing).collect();
        let calls = if cells.is_empty() { "no calls".to_owned() } else { cells.join(" | ") };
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
