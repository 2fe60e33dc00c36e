//! Plays the schedules of a search, each on fresh hosts.

use std::fs::{self, File};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use starling_experiment::{CheckResult, Purpose, Replay, Replayer, RoundResult, Schedule, SearchFile};
use starling_proto::Finding;

use super::evidence::{Evidence, LOG_FILE, SCENARIO_FILE};
use super::summary::Summary;
use crate::chaos::fresh_hosts::{FinishedRun, HostsPlan, RunOutput};
use crate::chaos::reports::{RESULT_FILE, write_file};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::runtime::ShutdownSignals;

/// Moves the cursor to the start of its line, and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";

pub(super) struct Rounds {
    pub(super) hosts: HostsPlan,
    pub(super) file: SearchFile,
    /// The directory in which the commands of the search file run.
    pub(super) directory: PathBuf,
    pub(super) evidence: Evidence,
    pub(super) seed: u64,
    pub(super) signals: ShutdownSignals,
    /// The signal or the error that has ended the search early.
    pub(super) stop: Option<Failure>,
}

pub(super) struct FailedRound {
    pub(super) number: u64,
    pub(super) schedule: Schedule,
    /// Name of the check that has failed.
    pub(super) check: String,
    /// Number of the last episode that began before the failure.
    pub(super) suspect: usize,
}

/// A run whose hosts still exist.
struct Played {
    run: FinishedRun,
    /// `None` if the run did not get that far.
    result: Option<RoundResult>,
}

impl Rounds {
    /// Returns `None` if no round fails within `time`, or if [`Self::stop`] is set first.
    pub(super) async fn play_until_failure(
        &mut self,
        time: Duration,
        summary: &mut Summary,
    ) -> Result<Option<FailedRound>, Failure> {
        let start = Instant::now();
        let mut number = 0;

        while self.stop.is_none() && (number == 0 || start.elapsed() < time) {
            number += 1;
            let schedule = self.file.schedule(self.seed, number);
            let directory = self.evidence.round(number);
            let Played { run, result } = self.play(&schedule, &directory, number, &format!("round {number}")).await?;
            let problem = result.as_ref().and_then(|result| result.problem(&schedule));

            let has_failed = problem.is_some_and(|check| check.result() == CheckResult::Failed);
            if result.is_some() && problem.is_none() {
                fs::remove_file(directory.join(LOG_FILE))?;
            } else if has_failed || self.stop.is_none() {
                run.save_results(&directory)?;
                run.save_hosts(&directory).await;
            } else {
                // A signal has ended the round, which therefore says nothing.
                fs::remove_dir_all(&directory)?;
                break;
            }

            let Some(result) = &result else {
                self.stop = Some(without_result(&run, &directory));
                break;
            };
            summary.add_round(number, &schedule, result)?;

            match problem {
                Some(check) if has_failed => {
                    let suspect = result.episode_before(check);
                    return Ok(Some(FailedRound { number, schedule, check: check.name.clone(), suspect }));
                }
                Some(check) if check.result() == CheckResult::Error => {
                    let message = format!("round {number} was not carried out: {}: {}", check.name, check.detail);
                    self.stop = Some(Failure::new(exit_of(&run), message, format!("see {}", directory.display())));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// Writes the scenario of a schedule into `directory`, and plays that file. A signal sets [`Self::stop`].
    async fn play(
        &mut self,
        schedule: &Schedule,
        directory: &Path,
        round: u64,
        label: &str,
    ) -> Result<Played, Failure> {
        let comment = format!(
            "Seed {}, round {round} of `starling chaos search`, version {}.\n{schedule}",
            self.seed,
            env!("CARGO_PKG_VERSION")
        );
        let scenario = directory.join(SCENARIO_FILE);
        fs::create_dir(directory)?;
        write_file(&scenario, self.file.scenario_text(schedule, &self.evidence.path_to_commands, &comment)?)?;

        let log = RunOutput::Log(File::create(directory.join(LOG_FILE))?);
        let run = tokio::select! {
            run = self.hosts.play(&scenario, &self.directory, log, &mut self.signals) => run,
            () = show_progress(label, schedule) => unreachable!("the display never ends"),
        };
        if std::io::stderr().is_terminal() {
            eprint!("{ERASE_LINE}");
        }

        if let Err(failure) = &run.status
            && matches!(failure.exit(), Exit::Interrupted | Exit::Terminated | Exit::HungUp)
        {
            self.stop = Some(Failure::new(failure.exit(), failure.message(), ""));
        }
        let result =
            run.results().and_then(|results| serde_json::from_slice(&fs::read(results.join(RESULT_FILE)).ok()?).ok());
        Ok(Played { run, result })
    }
}

/// Shows the running schedule on stderr: on a terminal with its time, in a log once.
async fn show_progress(label: &str, schedule: &Schedule) {
    let planned = schedule.time().as_secs();
    if !std::io::stderr().is_terminal() {
        eprintln!("{label} starts, for about {planned}s: {schedule}");
        std::future::pending::<()>().await;
    }

    let start = Instant::now();
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        eprint!("{ERASE_LINE}{label}  {}  {}s of about {planned}s", schedule.kinds(), start.elapsed().as_secs());
    }
}

/// The error of a run that was refused, or whose hosts did not start.
fn without_result(run: &FinishedRun, directory: &Path) -> Failure {
    let message = if let Err(failure) = &run.status {
        failure.message().to_owned()
    } else {
        let log = fs::read_to_string(directory.join(LOG_FILE)).unwrap_or_default();
        let error = log.rfind("error: ").map_or("it has ended without a result", |start| log[start..].trim_end());
        format!("the round was not carried out: {}", error.trim_start_matches("error: "))
    };
    Failure::new(exit_of(run), message, format!("see {}", directory.display()))
}

/// The exit code of a run that was not carried out.
fn exit_of(run: &FinishedRun) -> Exit {
    let known = [Exit::Usage, Exit::Unreachable, Exit::NotFound, Exit::Denied, Exit::TimedOut];
    let own = known.into_iter().find(|exit| matches!(run.status, Ok(code) if code == *exit as i32));
    own.unwrap_or(Exit::NotTested)
}

/// Replays the shorter versions of a failed round.
pub(super) struct Shrinker<'s> {
    pub(super) rounds: &'s mut Rounds,
    pub(super) summary: &'s Summary,
    /// Number of the failed round.
    pub(super) round: u64,
    /// Name of the check that must fail again.
    pub(super) check: &'s str,
    pub(super) start: Instant,
    pub(super) runs: usize,
}

impl Shrinker<'_> {
    async fn try_replay(&mut self, schedule: &Schedule, purpose: Purpose) -> Result<Replay<PathBuf>, Failure> {
        self.runs += 1;
        let label = format!("{} {}", if purpose == Purpose::Shorten { "try" } else { "replay" }, self.runs);
        let directory = self.rounds.evidence.candidate(self.runs);
        let Played { run, result } = self.rounds.play(schedule, &directory, self.round, &label).await?;

        let has_failed = result.as_ref().is_some_and(|result| result.has_failed(self.check));
        if has_failed && purpose == Purpose::Shorten {
            run.save_results(&directory)?;
            run.save_hosts(&directory).await;
        } else {
            fs::remove_dir_all(&directory)?;
        }
        if !has_failed && self.rounds.stop.is_some() {
            return Ok(Replay::Stopped);
        }

        let verdict = match (has_failed, result.as_ref().map(|result| result.problem(schedule))) {
            (true, _) => "failed".to_owned(),
            (false, Some(None)) => "passed".to_owned(),
            (false, Some(Some(other))) => format!("not reproduced; {}: {}", other.result().as_str(), other.name),
            (false, None) => "not carried out".to_owned(),
        };
        self.summary.say(&format!("{label}  {schedule}  {verdict}"));
        Ok(if has_failed { Replay::Reproduced(directory) } else { Replay::NotReproduced })
    }
}

impl Replayer for Shrinker<'_> {
    /// A directory.
    type Evidence = PathBuf;

    async fn replay(&mut self, schedule: &Schedule, purpose: Purpose) -> Replay<PathBuf> {
        if self.rounds.stop.is_some() {
            return Replay::Stopped;
        }

        // The failure is already found, so an error such as a full disk only ends the shrinking.
        self.try_replay(schedule, purpose).await.unwrap_or_else(|failure| {
            output::report(&Finding::warning(format!("shrinking has stopped: {}", failure.message())));
            Replay::Stopped
        })
    }

    fn accept(&mut self, directory: &PathBuf) {
        if let Err(error) = self.rounds.evidence.link_shortest(directory) {
            output::report(&Finding::warning(format!(
                "{} is the shortest so far, but cannot be linked: {error}",
                directory.display()
            )));
        }
    }

    fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }
}
