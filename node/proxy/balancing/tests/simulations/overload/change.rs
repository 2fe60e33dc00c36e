//! The limit follows the capacity of an instance.

use super::run;
use super::sim::{Phase, Scenario, Work};

/// Four workers that are slowed by a factor from 20 s to 50 s, at 80 % of their normal capacity.
fn slowed(factor: f64) -> Scenario {
    let phase = |from, slower| Phase { from, rate: 320.0, workers: 4, work: Work::Exponential(0.01 * slower) };
    let mut scenario = Scenario::steady(4, Work::Exponential(0.01), 0.8, 70.0);
    scenario.phases = vec![phase(0.0, 1.0), phase(20.0, factor), phase(50.0, 1.0)];
    scenario
}

#[test]
fn limit_follows_the_capacity_within_seconds() {
    // Requests admitted before the drop was noticed are wasted work. The slower the instance, the longer that lasts.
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

/// A server without a queue slows from 20 ms to about 520 ms, in `ramp` seconds from `start` on.
fn slowed_without_a_queue(rate: f64, start: f64, ramp: f64, work: Work) -> Scenario {
    let phase = |from, work| Phase { from, rate, workers: 1_000, work };
    let step = |part: f64| phase(start + ramp * part, Work::Fixed(0.02 + 0.5 * part));

    let mut phases = vec![phase(0.0, Work::Fixed(0.02))];
    phases.extend((0..14).map(|index| step(f64::from(index) / 14.0)));
    phases.push(phase(start + ramp, work));
    Scenario { phases, ..Scenario::steady(1, work, 0.0, 120.0) }
}

#[test]
fn slower_responses_within_the_deadline_are_not_shed() {
    for rate in [5.0, 7.0, 10.0, 20.0] {
        for (start, ramp) in [(10.0, 0.0), (12.0, 0.0), (12.0, 2.0), (12.5, 5.0)] {
            let scenario = Scenario { is_even: true, ..slowed_without_a_queue(rate, start, ramp, Work::Fixed(0.52)) };
            assert_eq!(run(&scenario).shed, 0, "{rate}/s, from {start} s, within {ramp} s");
        }
    }
}

#[test]
fn limit_without_a_queue_does_not_last_under_random_arrivals() {
    for rate in [5.0, 7.0, 10.0, 20.0] {
        for seed in 1..=20 {
            let report = run(&Scenario { seed, ..slowed_without_a_queue(rate, 12.0, 2.0, Work::Even(0.42, 0.62)) });
            assert!(
                report.shed * 100 <= report.offered,
                "{rate}/s, seed {seed}: {} of {}",
                report.shed,
                report.offered
            );
        }
    }
}

#[test]
fn shedding_ends_soon_after_a_pause() {
    let work = Work::Fixed(0.2);
    let phase = |from, workers| Phase { from, rate: 20.0, workers, work };

    for pause in [1.0, 2.0, 3.0, 10.0] {
        for seed in 1..=20 {
            let phases = vec![phase(0.0, 16), phase(8.0, 0), phase(8.0 + pause, 16)];
            // Without a limit, the backlog would take a third of the pause.
            let counted_from = 8.0 + pause + f64::max(1.5, pause / 3.0);
            let report = run(&Scenario { phases, counted_from, seed, ..Scenario::steady(16, work, 0.25, 40.0) });
            assert_eq!(report.shed, 0, "pause of {pause} s, seed {seed}: {:?}", report.seconds);
        }
    }
}

#[test]
fn shedding_ends_soon_after_repeated_pauses() {
    let work = Work::Fixed(0.2);
    let workers = [(0.0, 16), (8.0, 0), (9.0, 16), (18.0, 0), (20.0, 16), (28.0, 0), (31.0, 16)];

    for seed in 1..=20 {
        let phases = workers.map(|(from, workers)| Phase { from, rate: 20.0, workers, work }).into();
        let report = run(&Scenario { phases, counted_from: 32.5, seed, ..Scenario::steady(16, work, 0.25, 50.0) });
        assert_eq!(report.shed, 0, "seed {seed}: {:?}", &report.seconds[28..]);
    }
}

#[test]
fn loss_of_workers_is_not_taken_for_a_pause_again_and_again() {
    let work = Work::Fixed(0.1);
    let phases = [(0.0, 32), (10.0, 4)].map(|(from, workers)| Phase { from, rate: 200.0, workers, work }).into();

    let report = run(&Scenario { phases, counted_from: 40.0, ..Scenario::steady(32, work, 0.0, 100.0) });
    assert!(report.goodput() >= 0.9 * 40.0, "{:?}", report.seconds);
}
