//! Compares load balancing algorithms with the experiment of Prequal (NSDI'24).
//!
//! There are twenty backends at 90 % utilization, and every second one is half as fast. Antagonists halve the speed of four
//! backends, and move to others every few seconds. Each algorithm gets the same requests and antagonists.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use serde::Serialize;

use crate::backend::{Behavior, Capacity};
use crate::goodput::testbed::{Testbed, TestbedConfig, proxy_load};
use crate::goodput::{Figures, Peer, Programs, Settings, Step, Window, sleep_until};
use crate::{LoadPhase, print_table};

const BACKENDS: usize = 20;
/// Concurrent requests per backend.
const WORKERS: usize = 2;
/// Service time of every second backend, relative to the others.
const SLOW_FACTOR: u32 = 2;
/// Backends that have an antagonist at the same time.
const ANTAGONISTS: usize = 4;
const ANTAGONIST_FACTOR: u32 = 2;
const ANTAGONIST_DURATION: Duration = Duration::from_secs(3);
/// Load, as a share of the capacity that the antagonists leave.
const UTILIZATION: f64 = 0.9;
const WARM_UP: Duration = Duration::from_secs(10);
/// Long enough that no request times out.
const DEADLINE: Duration = Duration::from_secs(10);

/// Required reduction of p99, as a share.
const MIN_P99_GAIN: f64 = 0.28;

/// Options of `starling-testbed prequal`.
#[derive(Debug, Clone, clap::Args)]
pub struct PrequalOptions {
    /// Requests per second, which is 90 % of the capacity that the antagonists leave.
    #[arg(long, default_value_t = 800, value_parser = clap::value_parser!(u32).range(20..=20_000))]
    pub rate: u32,
    /// Duration of each round, in seconds.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub seconds: u64,
    /// Rounds per algorithm, each with another seed.
    #[arg(long, default_value_t = 3)]
    pub rounds: u64,
    /// Values of `route.balance`; the first must beat the second. `default` leaves the key unset.
    #[arg(long, value_delimiter = ',', default_value = "load,least-request")]
    pub balance: Vec<String>,
    /// Additional configuration of Starling.
    #[command(flatten)]
    pub settings: Settings,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Results of one algorithm in one round.
#[derive(Debug, Clone, Serialize)]
pub struct Round {
    /// Value of `route.balance`.
    pub balance: String,
    /// Seed of the round.
    pub seed: u64,
    /// The results.
    pub figures: Figures,
}

const TABLE_HEADER: &str = "| balance | seed | requests | lost | p50 ms | p99 ms | p99.9 ms |\n| --- | ---: | ---: | ---: | ---: | ---: | ---: |";

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { balance, seed, figures } = self;
        let Figures { offered, p50_ms, p99_ms, p999_ms, .. } = figures;
        write!(f, "| {balance} | {seed} | {offered} | {} | {p50_ms:.1} | {p99_ms:.1} | {p999_ms:.1} |", figures.lost())
    }
}

/// Measures all rounds, and prints a table and the medians. Fails if the first algorithm does not reduce p99 enough.
pub fn run(options: &PrequalOptions) -> anyhow::Result<()> {
    let (rate, lasts) = (f64::from(options.rate), Duration::from_secs(options.seconds));
    let mut rounds = Vec::new();
    for seed in 1..=options.rounds {
        for balance in &options.balance {
            let figures = measure(balance, &options.settings, rate, lasts, seed);
            let round = Round { balance: balance.clone(), seed, figures };
            eprintln!("{round}");
            rounds.push(round);
        }
    }
    print_table(TABLE_HEADER, &rounds, options.json)?;
    let medians = medians(&rounds);
    for (balance, p99) in medians.iter().filter(|_| !options.json) {
        println!("median p99 of {balance}: {p99:.1} ms");
    }
    if let [(first, p99), (second, other), ..] = &medians[..] {
        let gain = 1.0 - p99 / other;
        ensure!(gain >= MIN_P99_GAIN, "{first} is only {:.0} % below {second}", gain * 100.0);
    }
    Ok(())
}

/// Median p99 of each algorithm in ms, in the order of their first round.
pub fn medians(rounds: &[Round]) -> Vec<(String, f64)> {
    let mut medians = Vec::<(String, f64)>::new();
    for round in rounds {
        if medians.iter().any(|(balance, _)| *balance == round.balance) {
            continue;
        }
        let same = rounds.iter().filter(|other| other.balance == round.balance);
        let mut figures: Vec<f64> = same.map(|round| round.figures.p99_ms).collect();
        figures.sort_by(f64::total_cmp);
        medians.push((round.balance.clone(), figures[figures.len() / 2]));
    }
    medians
}

#[track_caller]
fn measure(balance: &str, settings: &Settings, rate: f64, lasts: Duration, seed: u64) -> Figures {
    let capacities = capacities(rate);
    let capacity = rate / UTILIZATION;
    let mut settings = settings.clone().with_deadline(DEADLINE);
    if balance != "default" {
        settings.route.push(("balance".to_owned(), balance.into()));
    }
    let config = TestbedConfig { capacities, seed, access_log: false, settings };
    let mut testbed = Testbed::start(Peer::Starling, &Programs::default(), &config);
    let start = Instant::now();
    let phase = LoadPhase { lasts: WARM_UP + lasts, rate };
    let load = proxy_load(&[phase], DEADLINE, seed).start_on(testbed.caller());
    let mut reached = testbed.reached();
    for (at, step) in antagonists(WARM_UP + lasts, &mut StdRng::seed_from_u64(seed)) {
        sleep_until(start + at);
        if at <= WARM_UP {
            reached = testbed.reached();
        }
        testbed.apply(step);
    }
    let offered = load.report();
    let window = Window { from: WARM_UP, lasts, deadline: DEADLINE, capacity };
    Figures::of(&offered, window, testbed.reached() - reached)
}

/// Capacities of the backends, such that `rate` is [`UTILIZATION`] of what the antagonists leave.
fn capacities(rate: f64) -> Vec<Capacity> {
    // In units of a fast backend's capacity.
    let units: f64 = (0..BACKENDS).map(|number| 1.0 / f64::from(slowness(number))).sum();
    let left = 1.0 - ANTAGONISTS as f64 / BACKENDS as f64 * (1.0 - 1.0 / f64::from(ANTAGONIST_FACTOR));
    let fast = rate / UTILIZATION / (units * left);
    let mean = |number| Duration::from_secs_f64(WORKERS as f64 / fast * f64::from(slowness(number)));
    (0..BACKENDS).map(|number| Capacity { workers: WORKERS, mean: mean(number) }).collect()
}

const fn slowness(number: usize) -> u32 {
    if number.is_multiple_of(2) { 1 } else { SLOW_FACTOR }
}

/// Steps that start and end antagonists, in chronological order.
fn antagonists(lasts: Duration, rng: &mut impl Rng) -> Vec<(Duration, Step)> {
    let (mut schedule, mut disturbed, mut at) = (Vec::new(), Vec::<usize>::new(), Duration::ZERO);
    while at < lasts {
        schedule.extend(disturbed.drain(..).map(|number| (at, Step::SetBehavior(number, Behavior::Healthy))));
        let mut all: Vec<usize> = (0..BACKENDS).collect();
        all.shuffle(rng);
        disturbed = all[..ANTAGONISTS].to_vec();
        schedule
            .extend(disturbed.iter().map(|number| (at, Step::SetBehavior(*number, Behavior::Slow(ANTAGONIST_FACTOR)))));
        at += ANTAGONIST_DURATION;
    }
    schedule
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_90_percent_of_the_remaining_capacity() {
        let capacities = capacities(800.0);
        let all: f64 = capacities.iter().map(|capacity| capacity.workers as f64 / capacity.mean.as_secs_f64()).sum();
        assert!((all * 0.9 * UTILIZATION - 800.0).abs() < 1.0, "{all}");
        assert_eq!(capacities[1].mean.as_micros() / capacities[0].mean.as_micros(), 2);
    }

    #[test]
    fn antagonists_slow_four_changing_backends() {
        let mut slow = std::collections::BTreeSet::new();
        let mut seen = std::collections::BTreeSet::new();
        let schedule = antagonists(Duration::from_mins(1), &mut StdRng::seed_from_u64(1));
        assert!(schedule.is_sorted_by_key(|(at, _)| *at));
        for at in (0..20).map(|turn| ANTAGONIST_DURATION * turn) {
            for (_, step) in schedule.iter().filter(|(when, _)| *when == at) {
                match step {
                    Step::SetBehavior(number, Behavior::Healthy) => assert!(slow.remove(number)),
                    Step::SetBehavior(number, Behavior::Slow(2)) => assert!(slow.insert(*number)),
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!(slow.len(), ANTAGONISTS);
            seen.extend(slow.iter().copied());
        }
        assert!(seen.len() > 15, "{seen:?}");
    }

    #[test]
    fn medians_are_grouped_by_algorithm() {
        let round = |balance: &str, p99_ms| Round {
            balance: balance.into(),
            seed: 1,
            figures: Figures { p99_ms, ..Figures::default() },
        };
        let rounds = [round("load", 80.0), round("least-request", 120.0), round("load", 70.0), round("load", 99.0)];
        assert_eq!(medians(&rounds), [("load".to_owned(), 80.0), ("least-request".to_owned(), 120.0)]);
    }
}
