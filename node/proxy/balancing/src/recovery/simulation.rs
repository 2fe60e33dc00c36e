//! Properties that hold for any schedule of failures.

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use starling_proto::testing::sample;

use super::CallKind::{self, Connection, Flow, ForeignSafe, Safe, Write};
use super::world::Fault::{Crash, Demotion, Outage, Overload, Reboot, Restart, Unavailable};
use super::world::{ALWAYS, End, Host, Millis, OUTAGE_GRACE, Scenario, Trace};
use crate::testing::rng;

const SEEDS: u64 = 14_000;
const KINDS: [CallKind; 4] = [Safe, Write, Connection, Flow];

/// Runs a random scenario for each seed and kind of call.
fn simulate(
    kinds: &[CallKind],
    scenario: impl Fn(&mut SmallRng) -> Scenario,
    holds: impl Fn(&Scenario, &Trace) -> bool,
) {
    for seed in sample(0..SEEDS) {
        let scenario = scenario(&mut rng(seed));
        for kind in kinds {
            let trace = scenario.run(*kind, seed);
            assert!(holds(&scenario, &trace), "seed {seed}, {kind:?}\n{scenario:?}\n{trace:?}");
        }
    }
}

/// Short times are as likely as long ones.
fn duration(rng: &mut SmallRng, longest: Millis) -> Millis {
    rng.random_range(1..=longest) >> rng.random_range(0..6)
}

fn chaos(rng: &mut SmallRng) -> Scenario {
    let hosts = (0..rng.random_range(1..=4)).map(|_| {
        let fault = *[Crash, Unavailable, Overload, Restart, Reboot, Outage, Demotion].choose(rng).unwrap();
        let from = rng.random_range(-800..2_000);
        let until = if rng.random_bool(0.2) { ALWAYS } else { from + duration(rng, 40_000) };
        Host::with(fault, from, until).taking(duration(rng, 20_000))
    });
    let hosts: Vec<_> = hosts.collect();

    Scenario {
        timeout: rng.random_bool(0.5).then(|| 1 + duration(rng, 40_000)),
        can_replay: rng.random_bool(0.9),
        has_session: rng.random_bool(0.3),
        other_backend_from: rng.random_bool(0.2).then(|| rng.random_range(-10_000..10_000)),
        stopping_from: if rng.random_bool(0.1) { duration(rng, 20_000) } else { ALWAYS },
        ..Scenario::new(hosts)
    }
}

#[test]
fn every_wait_ends_by_its_deadline() {
    // Without a deadline, a call may meet one failure after the other.
    const LONGEST: Millis = 4 * OUTAGE_GRACE;

    simulate(&KINDS, chaos, |scenario, trace| {
        trace.waits.iter().all(|(_, until)| *until <= scenario.timeout.unwrap_or(LONGEST))
    });
}

#[test]
fn write_never_runs_twice() {
    simulate(&[Write], chaos, |_, trace| trace.runs.len() + usize::from(trace.end == End::FailedOver) <= 1);
}

#[test]
fn only_safe_requests_overlap() {
    let impatient = |rng: &mut SmallRng| Scenario { try_timeout: Some(1 + duration(rng, 5_000)), ..chaos(rng) };

    simulate(&[Write, ForeignSafe], impatient, |_, trace| trace.parallel_attempts.is_empty());
    simulate(&[Safe], impatient, |scenario, trace| {
        trace.parallel_attempts.is_empty() || (scenario.can_replay && !scenario.has_session)
    });
}

#[test]
fn with_default_settings_attempts_overlap_only_after_silence() {
    simulate(&[Safe], chaos, |_, trace| trace.parallel_attempts.iter().all(|follows_silence| *follows_silence));
}

#[test]
fn slowness_alone_causes_no_retry() {
    let slow = |rng: &mut SmallRng| {
        let scenario = chaos(rng);
        let hosts = scenario.hosts.iter().map(|_| Host::HEALTHY.taking(duration(rng, 600_000))).collect();
        Scenario { hosts, ..scenario }
    };

    simulate(&KINDS, slow, |scenario, trace| {
        trace.attempts == 1 && (matches!(trace.end, End::Served(_)) || scenario.timeout == Some(trace.time))
    });
}

#[test]
fn call_succeeds_if_an_endpoint_recovers_within_its_wait() {
    // The time that the last attempt needs, and that the catalog and the dial take to show a recovery.
    const MARGIN: Millis = 600;

    let recovering = |rng: &mut SmallRng| {
        let faults = [(Restart, 5_000), (Reboot, 4_700), (Demotion, 5_000), (Outage, OUTAGE_GRACE)];
        let (fault, wait) = *faults.choose(rng).unwrap();
        let timeout = rng.random_bool(0.5).then(|| 1_000 + duration(rng, 40_000));
        let recovers = rng.random_range(0..wait.min(timeout.unwrap_or(wait)) - MARGIN);

        let mut hosts = vec![Host::with(fault, -300, ALWAYS); rng.random_range(1..=3)];
        hosts[0].until = recovers;
        Scenario { timeout, ..Scenario::new(hosts) }
    };

    simulate(&[Safe, Write, Connection], recovering, |_, trace| trace.end == End::Served(1));
}
