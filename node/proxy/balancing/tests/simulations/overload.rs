//! Load shedding under many kinds of load, on virtual time. The example `load_shedding` compares it with other algorithms.

// Simulation results need no exact conversions.
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, unreachable_pub)]

mod calm;
mod change;
#[allow(dead_code, reason = "shared with the example")]
mod controls;
mod excess;
mod sim;

use controls::{Open, Starling};
use sim::{BIMODAL, Report, Scenario, Sim, epoch};

/// Includes a seed that the algorithm was not tuned with.
const SEEDS: [u64; 2] = [1, 23];

fn run(scenario: &Scenario) -> Report {
    let start = epoch();
    Sim::new(scenario, Starling::new(start), start).run()
}

/// The same without a limit.
fn run_open(scenario: &Scenario) -> Report {
    Sim::new(scenario, Open, epoch()).run()
}
