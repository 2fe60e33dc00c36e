//! Short runs of `starling-testbed goodput`, `storm` and `roll`. They check counts; the limits on times need an idle machine.

use std::time::Duration;

use starling_testbed::backend::Behavior;
use starling_testbed::goodput::{self, Fault, Figures, Peer, Plan, Programs, Settings};
use starling_testbed::roll::{self, Part, RollOptions, RollReport};
use starling_testbed::storm;

/// Without a warm-up, both the client and the backends count from the first request on.
fn short_run(peer: Peer, fault: Fault, settings: Settings) -> Figures {
    let times = [0, 4, 1].map(Duration::from_secs);
    let plan = Plan { rate: 60.0, times, deadline: Duration::from_secs(30), seed: 1, settings, keep: None };

    goodput::measure(peer, &Programs::default(), fault, &plan)
}

fn short_roll(part: Part) -> RollReport {
    let options = RollOptions { rate: 20, servers: 2, deadline: 30, only: Some(part), json: false };

    let [report] = roll::measure(&options).try_into().unwrap();
    assert_eq!(report.restarts, 2);
    assert!(report.offered > 0, "{report}");
    report
}

#[test]
fn defaults_lose_no_request_while_three_of_ten_backends_are_down() {
    let figures = short_run(Peer::Starling, Fault::Crash, Settings::default());

    assert!(figures.offered > 250, "{figures:?}");
    assert_eq!(figures.lost(), 0, "{figures:?}");
    assert!((0.8..=1.1).contains(&figures.amplification()), "{figures:?}");
}

#[test]
fn tuned_mesh_loses_no_request_in_a_rolling_restart_of_its_backends() {
    // These two settings turn slowness into failures, and the tuned values are meant for backends that are ten times as fast.
    let route = vec![("try_timeout".to_owned(), "20s".into())];
    let service = vec![("limit".to_owned(), 1_000.into())];
    let figures = short_run(Peer::Tuned, Fault::Roll, Settings { service, route });

    assert!(figures.offered > 250, "{figures:?}");
    assert_eq!(figures.lost(), 0, "{figures:?}");
    assert!((0.8..=1.2).contains(&figures.amplification()), "{figures:?}");
}

#[test]
fn retries_do_not_multiply_along_a_chain_whose_last_service_fails() {
    let storm = storm::measure(Behavior::Fail(503), true, 40, Duration::from_secs(4));
    assert!(storm.failed > storm.offered / 4, "the fault had no effect: {storm}");

    // Each of the nine callers may always retry once a second, which matters in a run of only seven seconds.
    let limit = storm::MAX_AMPLIFICATION + 9.0 * 7.0 / storm.offered as f64;
    assert!(storm.load.iter().all(|load| *load > 0.0 && *load <= limit), "{storm}");
}

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn no_request_fails_while_nodes_and_backends_restart() {
    for part in [Part::Servers, Part::Backends] {
        let report = short_roll(part);
        assert_eq!(report.failed, 0, "{report}");
    }
}

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn no_connection_is_refused_while_the_local_agent_restarts() {
    let report = short_roll(Part::Callers);
    let refused = report.said.keys().any(|said| said.contains("refused") || said.contains("no-such-service"));
    assert!(!refused, "{report}");
}
