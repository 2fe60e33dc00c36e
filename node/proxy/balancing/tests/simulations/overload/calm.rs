//! Without overload nothing is shed.

use super::sim::{Bursts, Phase, Scenario, Work};
use super::{BIMODAL, SEEDS, run, run_open};

/// Enough workers for all requests, so that long ones delay nobody.
const PLENTY: usize = 100_000;

/// Asserts that nothing is shed. If deadlines are missed even without a limit, at most as many requests are lost.
fn sheds_nothing(name: &str, scenario: &Scenario) {
    for seed in SEEDS {
        let scenario = Scenario { seed, ..scenario.clone() };
        let limited = run(&scenario);
        let open = run_open(&scenario);
        let lost = limited.shed + limited.given_up;
        assert!(
            lost <= open.given_up + open.given_up / 5,
            "{name}, seed {seed}: {} shed and {} too late of {}; without a limit {} too late",
            limited.shed,
            limited.given_up,
            limited.offered,
            open.given_up
        );
    }
}

fn with_deadline(deadline: f64, scenario: Scenario) -> Scenario {
    Scenario { deadline, ..scenario }
}

#[test]
fn nothing_is_shed_at_80_percent_load() {
    for (workers, work, deadline) in [
        (1, Work::Exponential(0.001), 1.0),
        (1, Work::Exponential(0.01), 1.0),
        (1, Work::Exponential(0.05), 15.0),
        (2, Work::Exponential(0.1), 15.0),
        (4, Work::Exponential(0.02), 1.0),
        (16, Work::Exponential(0.1), 1.0),
        (16, Work::Fixed(0.3), 1.0),
        (64, Work::Fixed(0.5), 1.0),
        (64, Work::Exponential(0.2), 1.0),
        (4, Work::Exponential(1.0), 15.0),
        (64, Work::Exponential(1.0), 15.0),
        (2, BIMODAL, 15.0),
        (4, BIMODAL, 15.0),
        (16, BIMODAL, 2.0),
        (64, BIMODAL, 2.0),
        (64, BIMODAL, 15.0),
    ] {
        for load in [0.1, 0.5, 0.8] {
            let scenario = with_deadline(deadline, Scenario::steady(workers, work, load, 120.0));
            sheds_nothing(&format!("{workers} x {work:?}, deadline {deadline} s, load {load}"), &scenario);
        }
    }
}

#[test]
fn burst_is_not_shed() {
    for (workers, work, deadline) in [
        (1, Work::Exponential(0.005), 2.0),
        (4, Work::Exponential(0.01), 1.0),
        (4, Work::Exponential(0.05), 15.0),
        (64, Work::Exponential(0.2), 2.0),
    ] {
        for size in [50, 100, 200] {
            for (load, every) in [(0.0, 3.0), (0.0, 10.0), (0.3, 10.0), (0.6, 10.0)] {
                let mut scenario = with_deadline(deadline, Scenario::steady(workers, work, load, 60.0));
                scenario.bursts = Some(Bursts { size, every });
                sheds_nothing(&format!("{size} each {every} s, {workers} x {work:?}, load {load}"), &scenario);
            }
        }
    }
}

#[test]
fn long_requests_are_not_mistaken_for_a_queue() {
    for (name, work, deadline) in [
        ("long polls", Work::Even(10.0, 30.0), 40.0),
        ("long polls among short calls", Work::Bimodal { fast: 0.005, slow: 30.0, percent: 30 }, 40.0),
        ("answers just in time", Work::Fixed(0.9), 1.0),
    ] {
        for rate in [5.0, 20.0, 50.0] {
            let mut scenario = with_deadline(deadline, Scenario::steady(PLENTY, work, 0.0, 300.0));
            scenario.phases[0].rate = rate;
            sheds_nothing(&format!("{name}, {rate}/s"), &scenario);
        }
    }
}

#[test]
fn slower_service_without_a_queue_loses_little() {
    for (name, before, after, deadline, lost) in [
        ("a slow dependency", Work::Fixed(0.01), Work::Fixed(0.6), 1.0, 0.0),
        ("long polls after short calls", Work::Fixed(0.01), Work::Even(10.0, 30.0), 40.0, 0.0),
        ("a cold start", Work::Fixed(0.8), Work::Fixed(0.01), 1.0, 0.0),
    ] {
        let phase = |from, work| Phase { from, rate: 100.0, workers: PLENTY, work };
        let mut scenario = with_deadline(deadline, Scenario::steady(1, before, 0.0, 120.0));
        scenario.phases = vec![phase(0.0, before), phase(20.0, after)];
        let report = run(&scenario);
        let part = report.shed as f64 / report.offered as f64;
        assert!(part <= lost, "{name}: {:.1}% shed", part * 100.0);
        let limit = report.seconds.last().unwrap().1;
        assert!(limit == 0 || f64::from(limit) > 100.0 * after.mean(), "{name}: {limit} is in the way");
    }
}
