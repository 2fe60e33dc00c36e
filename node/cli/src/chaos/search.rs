//! `starling chaos search`: plays rounds of random faults until one fails, and shrinks that round.

mod evidence;
mod rounds;
mod summary;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use starling_experiment::{CheckResult, Shrunk, shrink};
use starling_proto::duration::format_compound;

use self::evidence::Evidence;
use self::rounds::{FailedRound, Rounds, Shrinker};
use self::summary::{Shortest, Summary};
use super::fresh_hosts::HostsPlan;
use super::run::ScenarioFile;
use crate::args::{Global, duration, path};
use crate::failure::{Exit, Failure};
use crate::runtime::ShutdownSignals;

/// A random seed is at most this, so that it is easy to type.
const MAX_RANDOM_SEED: u64 = 999_999;

#[derive(Debug, Args)]
pub(crate) struct SearchArguments {
    /// Zones and services of the virtual hosts, in YAML or JSON
    #[arg(value_parser = path())]
    services: PathBuf,
    /// Probes, first steps and the choice of random faults, in YAML or JSON
    #[arg(value_parser = path())]
    file: PathBuf,
    /// Time after which no round starts
    #[arg(long = "for", value_name = "TIME", value_parser = duration, default_value = "10m")]
    time: Duration,
    /// Fixes the faults of each round, but not their timing or the requests [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Additional time to shorten a failed round; 0s skips that
    #[arg(long, value_name = "TIME", value_parser = duration_or_zero, default_value = "10m")]
    shrink: Duration,
    /// Empty directory for the evidence [default: chaos-search/SEED]
    #[arg(long, value_name = "DIR", value_parser = path())]
    out: Option<PathBuf>,
    /// Write a JUnit test case for each round
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[allow(clippy::doc_markdown, reason = "text of --help")]
    junit: Option<PathBuf>,
}

fn duration_or_zero(text: &str) -> Result<Duration, String> {
    if matches!(text, "0" | "0s") { Ok(Duration::ZERO) } else { duration(text) }
}

pub(super) async fn search(global: &Global, arguments: &SearchArguments) -> Result<(), Failure> {
    let signals = ShutdownSignals::listen_with_hangup()?;
    if let Some(junit) = &arguments.junit {
        summary::remove_old_junit(junit, &[&arguments.services, &arguments.file])?;
    }

    let hosts = HostsPlan::read(&arguments.services)?;
    let source = ScenarioFile::read(&arguments.file)?;
    let file = source.search(&hosts.file.layout())?;
    let directory = source.directory_of(file.base())?;

    let seed = arguments.seed.unwrap_or_else(|| rand::random_range(1..=MAX_RANDOM_SEED));
    let out = arguments.out.clone().unwrap_or_else(|| format!("chaos-search/{seed}").into());
    let evidence = Evidence::create(&out, &directory, &arguments.services)?;
    let mut summary = Summary::begin(global.output, &file.base().name, seed, &out, arguments.junit.as_deref())?;
    let mut rounds = Rounds { hosts, file, directory, evidence, seed, signals, stop: None };

    if let Some(failed) = rounds.play_until_failure(arguments.time, &mut summary).await? {
        let shortest = shorten(&mut rounds, failed, arguments.shrink, &mut summary).await?;
        summary.set_shortest(shortest)?;
    }
    summary.end(rounds.stop.as_ref())?;

    if let Some(failure) = rounds.stop {
        return Err(failure);
    }
    match summary.worst_round() {
        Some((round, CheckResult::Failed, cause)) => Err(Failure::failed(format!("round {round} has failed: {cause}"))),
        Some((round, _, cause)) => {
            let hint = format!("its evidence is in {}", rounds.evidence.round(round).display());
            Err(Failure::new(Exit::Failed, format!("round {round} is inconclusive: {cause}"), hint))
        }
        None => Ok(()),
    }
}

/// Shrinks a failed round within `budget`, and completes the evidence.
async fn shorten(
    rounds: &mut Rounds,
    failed: FailedRound,
    budget: Duration,
    summary: &mut Summary,
) -> Result<Shortest, Failure> {
    let FailedRound { number, schedule, check, suspect } = failed;
    let found = rounds.evidence.keep_as_found(number)?;
    if !budget.is_zero() && rounds.stop.is_none() {
        summary.say(&format!(
            "shrinking for up to {}; Ctrl-C keeps the shortest scenario so far",
            format_compound(budget)
        ));
    }

    let mut shrinker = Shrinker { rounds, summary, round: number, check: &check, start: Instant::now(), runs: 0 };
    let Shrunk { schedule: shortest, evidence, replays, failures, is_out_of_time } =
        shrink(&mut shrinker, schedule.clone(), found, suspect, budget).await;

    let shortest = Shortest {
        faults: shortest.to_string(),
        episodes: shortest.episode_count(),
        episodes_of_round: schedule.episode_count(),
        replays,
        failures,
        out_of_time: is_out_of_time && !budget.is_zero(),
        scenario: rounds.evidence.shortest_scenario(),
        report: rounds.evidence.shortest_report(),
        replay: rounds.evidence.replay_command(&rounds.evidence.shortest_scenario()),
    };
    rounds.evidence.finish(&evidence, &shortest.rate())?;
    Ok(shortest)
}
