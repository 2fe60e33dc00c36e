//! Short runs of `starling-testbed goodput`, `storm` and `roll`. They check the accounting; the limits need an idle machine.

use std::time::Duration;

use starling_testbed::backend::Behavior;
use starling_testbed::goodput::{self, Fault, Figures, Peer, Plan, Programs, Settings};
use starling_testbed::roll::{self, Part, RollOptions};
use starling_testbed::storm;

fn short_run(peer: Peer, fault: Fault) -> Figures {
    let times = [1, 2, 1].map(Duration::from_secs);
    let plan = Plan { rate: 60.0, times, seed: 1, settings: Settings::default(), keep: None };
    goodput::measure(peer, &Programs::default(), fault, &plan)
}

#[test]
fn all_requests_are_accounted_for_while_backends_crash() {
    let figures = short_run(Peer::Starling, Fault::Crash);
    assert!(figures.offered > 100 && figures.good > 0, "{figures:?}");
    assert_eq!(figures.good + figures.late + figures.errors(), figures.offered, "{figures:?}");
    assert_eq!(figures.foreign, 0, "{figures:?}");
    assert!(figures.reached >= figures.good, "each successful response came from a backend: {figures:?}");
}

#[test]
fn backend_counters_survive_a_rolling_restart() {
    let figures = short_run(Peer::Tuned, Fault::Roll);
    assert!(figures.reached >= figures.good && figures.good > 0, "{figures:?}");
}

#[test]
fn storm_counts_requests_at_each_tier() {
    let storm = storm::measure(Behavior::Fail(503), true, 20, Duration::from_secs(2));
    assert!(storm.failed > 0 && storm.failed <= storm.offered, "{storm}");
    assert!(storm.load.iter().all(|load| *load > 0.0), "{storm}");
}

#[test]
fn no_request_fails_while_nodes_and_backends_restart() {
    let _cpu = crate::CPU.read();
    for part in [Part::Servers, Part::Backends] {
        let reports = roll::measure(&RollOptions { rate: 20, servers: 2, only: Some(part), from: None, json: false });
        let [report] = &reports[..] else { panic!("{reports:?}") };

        assert_eq!(report.restarts, 2);
        assert!(report.offered > 0, "{report}");
        assert_eq!(report.failed, 0, "{report}");
    }
}

#[test]
fn no_connection_is_refused_while_the_local_agent_restarts() {
    let only = Some(Part::Callers);
    let rolled = roll::measure(&RollOptions { rate: 20, servers: 2, only, from: None, json: false });
    assert_eq!(rolled[0].restarts, 2);
    let refused = rolled[0].said.keys().any(|said| said.contains("refused") || said.contains("no-such-service"));
    assert!(!refused, "{}", rolled[0]);
}
