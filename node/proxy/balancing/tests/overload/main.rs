//! Load shedding under many kinds of load, on virtual time, compared with other algorithms. Source of the figures in
//! docs/decisions/0024: `cargo test --release -p starling-balancing --test overload -- --ignored --nocapture`.

// Simulation results need no exact conversions.
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, unreachable_pub)]

mod calm;
mod change;
mod controls;
mod excess;
mod figures;
mod sim;

use std::time::Instant;

use controls::{Open, Starling};
use sim::{Report, Scenario, Sim, Work};

/// Nine of ten requests take a millisecond, one takes a second.
const BIMODAL: Work = Work::Bimodal { fast: 0.001, slow: 1.0, percent: 10 };

/// Includes a seed that the algorithm was not tuned with.
const SEEDS: [u64; 2] = [1, 23];

/// Some point in time.
#[allow(clippy::disallowed_methods)]
fn epoch() -> Instant {
    Instant::now()
}

fn run(scenario: &Scenario) -> Report {
    let start = epoch();
    Sim::new(scenario, Starling::new(start), start).run()
}

/// The same without a limit.
fn run_open(scenario: &Scenario) -> Report {
    Sim::new(scenario, Open, epoch()).run()
}
