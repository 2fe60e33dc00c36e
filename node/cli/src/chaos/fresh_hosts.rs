//! Plays a scenario on virtual hosts that exist only for that run: `starling chaos run --up`, and each round of a search.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use starling_experiment::{HostsFile, HostsKeeper, HostsOptions, RunOutcome};

use super::hosts::{directory_of, execute, read_hosts_file, save_evidence, unless_signalled};
use super::reports::{
    HISTORY_DIRECTORY, HOSTS_DIRECTORY, JUNIT_FILE, REPORT_FILE, RESULT_FILE, Reports, create_empty, write_evidence,
};
use super::run::ScenarioFile;
use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output::Format;
use crate::runtime::ShutdownSignals;

/// A run ends within one hour by its own timeout. This limit only ends hosts whose run is stuck.
const LIFETIME: Duration = Duration::from_hours(2);
/// The directory into which the run writes, below that of the hosts.
const RUN_DIRECTORY: &str = "run";

/// A valid file of virtual hosts.
pub(super) struct HostsPlan {
    pub(super) file: HostsFile,
    base: PathBuf,
}

/// A run that has ended. Its hosts end with a drop.
pub(super) struct FinishedRun {
    /// `None` if the hosts could not be created.
    keeper: Option<HostsKeeper>,
    /// The exit code of `starling chaos run`, or the reason why there is none.
    pub(super) status: Result<i32, Failure>,
}

/// The destination of the output of a run.
pub(super) enum RunOutput {
    Terminal(Format),
    Log(File),
}

impl HostsPlan {
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        Ok(Self { file: read_hosts_file(path)?, base: directory_of(path)? })
    }

    /// Starts the hosts, and runs the `scenario` file on the first one. Its commands run in `directory`.
    pub(super) async fn play(
        &self,
        scenario: &Path,
        directory: &Path,
        output: RunOutput,
        signals: &mut ShutdownSignals,
    ) -> FinishedRun {
        let needed_paths = [std::path::absolute(scenario).unwrap_or_default(), directory.to_owned()];
        let options =
            HostsOptions { base: &self.base, lifetime: LIFETIME, is_standing: false, needed_paths: &needed_paths };
        let keeper = match unless_signalled(signals, HostsKeeper::create(&self.file, options)).await {
            Ok(keeper) => keeper,
            Err(failure) => return FinishedRun { keeper: None, status: Err(failure) },
        };

        let run = async {
            unless_signalled(signals, keeper.start(&self.file)).await?;

            let hosts = &keeper.hosts;
            let mut command = hosts.command(&hosts.all()[0], &std::env::current_dir()?);
            command.args(["starling", "chaos", "run", "--out"]).arg(hosts.shared_path(RUN_DIRECTORY));
            match output {
                RunOutput::Terminal(format) => {
                    command.args(format.to_possible_value().map(|value| format!("--output={}", value.get_name())))
                }
                RunOutput::Log(log) => command.stdout(log.try_clone()?).stderr(log),
            };
            command.arg("--").arg(scenario);
            execute(hosts, command, LIFETIME, signals).await
        };
        let status = run.await;
        FinishedRun { keeper: Some(keeper), status }
    }
}

impl FinishedRun {
    /// The directory with the reports and the result; `None` if the run did not get that far.
    pub(super) fn results(&self) -> Option<PathBuf> {
        let directory = self.keeper.as_ref()?.hosts.shared_path(RUN_DIRECTORY);
        directory.join(RESULT_FILE).exists().then_some(directory)
    }

    /// Copies the reports, the result and the histories.
    pub(super) fn save_results(&self, to: &Path) -> Result<(), Failure> {
        let Some(from) = self.results() else { return Ok(()) };
        for name in [REPORT_FILE, JUNIT_FILE, RESULT_FILE] {
            fs::copy(from.join(name), to.join(name))?;
        }

        for entry in fs::read_dir(from.join(HISTORY_DIRECTORY)).into_iter().flatten().flatten() {
            fs::create_dir_all(to.join(HISTORY_DIRECTORY))?;
            fs::copy(entry.path(), to.join(HISTORY_DIRECTORY).join(entry.file_name()))?;
        }
        Ok(())
    }

    /// Ends the programs, and copies the files of the hosts.
    pub(super) async fn save_hosts(&self, to: &Path) {
        if let Some(keeper) = &self.keeper {
            save_evidence(&keeper.hosts, &to.join(HOSTS_DIRECTORY)).await;
        }
    }
}

/// `starling chaos run --up`. Both files are validated before any host starts, and the reports are written in any case.
pub(super) async fn run_on_fresh_hosts(
    global: &Global,
    services: &Path,
    path: &Path,
    reports: &Reports,
    out: Option<&Path>,
) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen_with_hangup()?;
    reports.remove_old(path)?;
    let plan = HostsPlan::read(services)?;
    let file = ScenarioFile::read(path)?;
    if !path.is_file() {
        return Err(Failure::new(Exit::Usage, "with --up, the scenario must be a regular file", ""));
    }

    let scenario = file.scenario()?;
    file.check_names(&scenario, None, Some(&plan.file.layout()))?;
    let directory = file.directory_of(&scenario)?;
    out.map(create_empty).transpose()?;
    reports.begin(&scenario.name)?;

    let run = plan.play(path, &directory, RunOutput::Terminal(global.output), &mut signals).await;
    if let Some(results) = run.results() {
        reports.copy_from(&results)?;
        out.map(|out| run.save_results(out)).transpose()?;
    } else {
        let cause = match &run.status {
            Ok(code) => format!("the run has exited with {code} and without a result"),
            Err(failure) => failure.message().to_owned(),
        };
        let outcome = RunOutcome::of_error(&scenario.name, &cause);
        reports.write(&outcome)?;
        out.map(|out| write_evidence(out, &outcome)).transpose()?;
    }

    if let Some(out) = out
        && !matches!(run.status, Ok(0))
    {
        run.save_hosts(out).await;
    }

    let FinishedRun { keeper, status } = run;
    drop(keeper);
    match status? {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}
