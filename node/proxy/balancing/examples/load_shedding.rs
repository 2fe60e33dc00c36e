//! Compares load shedding with Gradient2 and Vegas in a simulation (decision 24). Run it with `--release`.

// Simulation results need no exact conversions.
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, unreachable_pub)]

#[path = "../tests/simulations/overload/controls.rs"]
mod controls;
#[path = "../tests/simulations/overload/sim.rs"]
#[allow(dead_code, reason = "shared with the tests")]
mod sim;

use crate::controls::{Adaptive, Control, Gradient, Open, Starling, Vegas};
use crate::sim::{BIMODAL, Phase, Report, Scenario, Sim, Work, epoch};

/// Runs for each row.
const SEEDS: u64 = 5;

fn row<C: Control>(who: &str, scenario: &Scenario, control: impl Fn() -> C) {
    let phase = scenario.phases[0];
    let capacity = phase.workers as f64 / phase.work.mean();
    let runs: Vec<_> =
        (1..=SEEDS).map(|seed| Sim::new(&Scenario { seed, ..scenario.clone() }, control(), epoch()).run()).collect();
    let mean = |of: &dyn Fn(&Report) -> f64| runs.iter().map(of).sum::<f64>() / SEEDS as f64;
    let goodput = |run: &Report| run.goodput() / capacity * 100.0;
    let least = runs.iter().map(goodput).fold(f64::INFINITY, f64::min);
    println!(
        "  {who:10} goodput {:5.1}% of capacity (least {least:5.1}), shed {:6.3}%, too late {:6.3}%, p50 {:.3} s, p99 {:.3} s",
        mean(&goodput),
        mean(&|run| run.shed as f64 / run.offered as f64 * 100.0),
        mean(&|run| run.given_up as f64 / run.offered as f64 * 100.0),
        mean(&|run| run.quantile(0.5)),
        mean(&|run| run.quantile(0.99)),
    );
}

fn rows(name: &str, scenario: &Scenario) {
    println!("{name}, deadline {} s, {:.0}/s offered", scenario.deadline, scenario.phases[0].rate);
    row("none", scenario, || Open);
    row("gradient2", scenario, || Adaptive::new(Gradient::default()));
    row("vegas", scenario, || Adaptive::new(Vegas::default()));
    row("starling", scenario, || Starling::new(epoch()));
}

fn main() {
    for load in [0.8, 1.5, 3.0] {
        for (workers, work, deadline) in [
            (1, Work::Exponential(0.01), 1.0),
            (4, Work::Exponential(0.01), 1.0),
            (16, Work::Exponential(0.1), 1.0),
            (64, Work::Exponential(0.1), 1.0),
            (64, Work::Fixed(0.05), 1.0),
            (4, Work::Even(0.1, 0.3), 1.0),
            (4, BIMODAL, 2.0),
            (16, BIMODAL, 2.0),
            (64, BIMODAL, 2.0),
            (64, Work::Exponential(0.1), 15.0),
        ] {
            let mut scenario = Scenario::steady(workers, work, load, 120.0);
            (scenario.deadline, scenario.counted_from) = (deadline, 20.0);
            rows(&format!("{workers} x {work:?}, {:.0}%", load * 100.0), &scenario);
        }
    }
    for work in [Work::Fixed(0.6), Work::Even(10.0, 30.0)] {
        let phase = |from, work| Phase { from, rate: 100.0, workers: 100_000, work };
        let mut scenario = Scenario::steady(1, work, 0.0, 120.0);
        scenario.phases = vec![phase(0.0, Work::Fixed(0.01)), phase(20.0, work)];
        scenario.deadline = if work.mean() > 1.0 { 40.0 } else { 1.0 };
        rows(&format!("10 ms, from second 20 on {work:?}, no queue"), &scenario);
    }
    let mut scenario = Scenario::steady(4, Work::Exponential(0.04), 1.5, 3_600.0);
    scenario.counted_from = 3_300.0;
    rows("the last five minutes of an hour at 150%, 4 x 40 ms", &scenario);
}
