//! Overload: an instance keeps its throughput.

use super::sim::{Phase, Scenario, Work};
use super::{BIMODAL, SEEDS, run, run_open};

#[test]
fn overloaded_instance_keeps_nine_tenths_of_its_throughput() {
    // Timely responses as a fraction of the capacity, and their p99 latency as a fraction of the deadline.
    for (workers, work, deadline, least, p99) in [
        (1, Work::Exponential(0.001), 1.0, 0.9, 0.5),
        (1, Work::Exponential(0.01), 1.0, 0.9, 0.6),
        (4, Work::Exponential(0.01), 1.0, 0.9, 0.5),
        (16, Work::Exponential(0.1), 1.0, 0.9, 0.75),
        (64, Work::Exponential(0.1), 1.0, 0.9, 0.75),
        (64, Work::Fixed(0.05), 1.0, 0.9, 0.5),
        (4, Work::Even(0.1, 0.3), 1.0, 0.9, 0.75),
        (16, Work::Exponential(0.1), 15.0, 0.9, 0.5),
        // One answer a second is little to learn from.
        (1, Work::Even(0.5, 1.5), 15.0, 0.8, 1.0),
        // A tenth of these takes half of the deadline with no queue at all, and is nearly all of the work.
        (16, BIMODAL, 2.0, 0.8, 1.0),
        (64, BIMODAL, 2.0, 0.8, 1.0),
    ] {
        for load in [1.5, 3.0] {
            for seed in SEEDS {
                let mut scenario = Scenario { seed, ..Scenario::steady(workers, work, load, 30.0 * deadline) };
                (scenario.deadline, scenario.counted_from) = (deadline, 10.0 * deadline);
                let limited = run(&scenario);
                let open = run_open(&scenario);
                let capacity = workers as f64 / work.mean();
                let name = format!("{workers} x {work:?}, deadline {deadline} s, load {load}, seed {seed}");
                let goodput = limited.goodput() / capacity;
                assert!(goodput >= least, "{name}: {:.1}% of capacity", goodput * 100.0);
                assert!(open.goodput() < capacity * 0.05, "{name}: it needs no limit");
                let latest = limited.quantile(0.99);
                assert!(latest <= deadline * p99, "{name}: p99 {latest:.3} s");
            }
        }
    }
}

#[test]
fn limit_is_stable_over_an_hour_of_overload() {
    for (workers, work) in [(4, Work::Exponential(0.04)), (4, Work::Even(0.1, 0.3))] {
        let mut scenario = Scenario::steady(workers, work, 1.5, 3_600.0);
        scenario.counted_from = 3_300.0;
        let report = run(&scenario);
        let limit = |seconds: std::ops::Range<usize>| {
            let count = seconds.len() as f64;
            report.seconds[seconds].iter().map(|second| f64::from(second.1)).sum::<f64>() / count
        };
        let early = limit(30..330);
        let late = limit(3_299..3_599);
        assert!((0.75..=1.25).contains(&(late / early)), "{work:?}: {early:.1}, then {late:.1}");
        let capacity = workers as f64 / work.mean();
        assert!(report.goodput() >= 0.9 * capacity, "{work:?}: {:.1} of {capacity}", report.goodput());
        assert!(report.quantile(0.99) < 0.7, "{work:?}: {:.3} s", report.quantile(0.99));
    }
}

/// The first twenty deadlines of an overload that follows a load of 60 %.
#[test]
fn beginning_overload_costs_little() {
    for (workers, work, least) in [
        (1, Work::Exponential(0.01), 0.95),
        (2, Work::Exponential(0.02), 0.95),
        (16, Work::Exponential(0.1), 0.95),
        (4, Work::Even(0.1, 0.3), 0.85),
    ] {
        let capacity = workers as f64 / work.mean();
        let phase = |from, load: f64| Phase { from, rate: capacity * load, workers, work };
        let goodput = |seed| {
            let mut scenario = Scenario { seed, ..Scenario::steady(workers, work, 1.5, 30.0) };
            scenario.phases = vec![phase(0.0, 0.6), phase(10.0, 1.5)];
            (scenario.deadline, scenario.counted_from) = (1.0, 10.0);
            run(&scenario).goodput() / capacity
        };
        let mean = (1..=5).map(goodput).sum::<f64>() / 5.0;
        assert!(mean >= least, "{workers} x {work:?}: {:.1}% of capacity", mean * 100.0);
    }
}
