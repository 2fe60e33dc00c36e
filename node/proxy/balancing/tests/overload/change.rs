//! The limit follows the capacity of an instance.

use crate::run;
use crate::sim::{Phase, Scenario, Work};

/// Four workers that are slowed by a factor from 20 s to 50 s, at 80 % of their normal capacity.
fn slowed(factor: f64) -> Scenario {
    let phase = |from, slower| Phase { from, rate: 320.0, workers: 4, work: Work::Exponential(0.01 * slower) };
    let mut scenario = Scenario::steady(4, Work::Exponential(0.01), 0.8, 70.0);
    scenario.phases = vec![phase(0.0, 1.0), phase(20.0, factor), phase(50.0, 1.0)];
    scenario
}

#[test]
fn limit_follows_the_capacity_within_seconds() {
    // What was let in before the fall was noticed is done for nobody: the slower, the longer.
    for (factor, over_after) in [(3.0, 4), (10.0, 12)] {
        let report = run(&slowed(factor));
        let capacity = 400.0 / factor;
        let goodput = |from: usize, to: usize| {
            report.seconds[from..to].iter().map(|second| f64::from(second.0)).sum::<f64>() / (to - from) as f64
        };
        let limits = |from: usize, to: usize| report.seconds[from..to].iter().map(|second| second.1);
        assert!(limits(0, 20).all(|limit| limit == 0), "there is none before");
        // Every limit of the slow time would be waited for a second at most.
        let most = capacity.max(4.0) as u32;
        assert!(limits(25, 50).all(|limit| (1..=most).contains(&limit)), "{factor}: {:?}", report.seconds);
        let slow = goodput(20 + over_after, 50);
        assert!(slow >= 0.9 * capacity, "{factor}: {slow:.1}/s of {capacity:.1}");
        assert!(limits(53, 69).all(|limit| limit == 0), "{factor}: {:?}", &report.seconds[50..]);
        assert!(goodput(51, 69) >= 310.0, "{factor}: {:?}", &report.seconds[50..]);
    }
}
