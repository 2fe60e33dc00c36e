//! Operation of a mesh: connectivity probes, `force-leave`, health, diagnostics and the watchdog.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_agent::watchdog::Watchdog;
use starling_gossip::{HeldKey, Liveness, State};
use starling_membership::{DiagnosticKind, Heartbeat};
use starling_proto::mesh::v1::Drain;

use super::fleet;
use super::fleet::DEADLINE;
use super::fleet::{
    Fleet, Node, address, alive, eventually, offers, seed, state_of, wait_for_all_alive, wait_for_views,
};

fn epochs(keys: &[HeldKey]) -> Vec<u32> {
    keys.iter().map(|key| key.epoch).collect()
}

#[tokio::test]
async fn probe_of_healthy_nodes_finds_open_paths_and_equal_keys_and_clocks() {
    let (_fleet, [a, b, c]) = Fleet::of(["a", "b", "c"]);
    wait_for_all_alive(&[&a, &b, &c]).await;
    let connectivity = a.membership.probe_members(10).await.unwrap();
    assert_eq!((epochs(&connectivity.keys), connectivity.up), (vec![1], 2));
    let names: Vec<_> = connectivity.members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["b", "c"]);
    for member in &connectivity.members {
        let response = member.response.as_ref().unwrap();
        assert_eq!(
            (member.gossip_received, response.received_gossip, epochs(&response.keys)),
            (true, true, vec![1]),
            "{member:?}"
        );
        let clock_skew = response.clock_skew;
        assert!(clock_skew.ahead_ms.abs() <= clock_skew.max_error_ms, "{member:?}");
    }
    assert_eq!(a.membership.probe_members(1).await.unwrap().members.len(), 1);
}

#[tokio::test]
async fn probe_reports_a_blocked_gossip_port_and_a_killed_node() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let b = fleet.start_with_blocked_gossip("b", &a);
    let c = fleet.start("c", address(), vec![seed(a.address)]);
    a.wait_for_view("all", |view| view.members.len() == 3).await;
    a.wait_for_view("c alive", |view| state_of(view, "c") == Some(State::Alive)).await;
    c.kill();
    let connectivity = a.membership.probe_members(10).await.unwrap();
    let member = |name: &str| connectivity.members.iter().find(|member| member.name == name).unwrap();
    let response = member("b").response.as_ref().unwrap();
    assert_eq!((member("b").gossip_received, response.received_gossip), (false, false));
    assert!(member("c").response.is_err() && !member("c").gossip_received, "{:?}", member("c"));
    assert!(
        member("c").restarts && !member("b").restarts,
        "a killed process is not reported as a blocked port: {connectivity:?}"
    );
    drop(b);
}

#[tokio::test]
async fn removed_seed_is_no_longer_reported() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![seed(address())]);
    eventually("a silent seed is reported", || a.membership.join_attempts().len() == 1).await;
    a.membership.replace_seeds(vec![]).await.unwrap();
    eventually("the seed is no longer reported", || a.membership.join_attempts().is_empty()).await;
}

#[tokio::test]
async fn node_that_is_down_can_be_forced_out_and_rejoins_at_its_start() {
    let (fleet, [a, b, c]) = Fleet::of(["a", "b", "c"]);
    let b_address = b.address;
    wait_for_views(&[&a, &c], "all", |view| alive(view) == 3).await;
    let id = b.membership.id();
    a.membership.force_leave(id, true, "test").await.unwrap();
    assert_eq!(alive(&a.membership.view().load()), 3, "a live node stays");
    b.kill();
    wait_for_views(&[&a, &c], "b down", |view| state_of(view, "b") == Some(State::Down)).await;
    a.membership.force_leave(id, false, "test").await.unwrap();
    wait_for_views(&[&a, &c], "b left", |view| state_of(view, "b") == Some(State::Left)).await;
    a.membership.force_leave(id, true, "test").await.unwrap();
    wait_for_views(&[&a, &c], "b gone", |view| state_of(view, "b").is_none()).await;
    let b = fleet.start("b", b_address, vec![seed(a.address)]);
    wait_for_all_alive(&[&a, &b, &c]).await;
}

#[tokio::test]
async fn unhealthy_state_reaches_all_nodes_and_survives_a_new_record() {
    let (_fleet, [a, b]) = Fleet::of(["a", "b"]);
    b.offer_with_label("web", &"x".repeat(2_000)).await;
    a.wait_for_view("web", |view| offers(view, "web") == 1).await;
    let service = "web".parse().unwrap();
    let healthy = |view: &starling_gossip::View| view.services.get(&service).map(|endpoints| endpoints[0].is_healthy());
    for ok in [false, true, false] {
        b.membership.set_health(&service, 0, ok).await.unwrap();
        wait_for_views(&[&a, &b], "its health", |view| healthy(view) == Some(ok)).await;
    }
    // The drain writes the record again.
    b.membership.go_away("test", Drain::Leaving).await.unwrap();
    a.wait_for_view("draining and unhealthy", |view| {
        view.services.get(&service).is_some_and(|endpoints| endpoints[0].is_draining() && !endpoints[0].is_healthy())
    })
    .await;
}

#[tokio::test]
async fn duplicate_name_is_reported_on_both_nodes() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let identity = fleet.identity_in("a-again", "a");
    let duplicate_key =
        Node::start(fleet::config(identity, address(), vec![seed(a.address)], &fleet.path("twin-data"))).unwrap();
    let knows = |node: &Node| {
        node.membership.diagnostics().iter().any(|diagnostic| {
            diagnostic.kind == DiagnosticKind::DuplicateName && diagnostic.text.contains("two nodes with one name")
        })
    };
    let refused =
        |node: &Node| node.membership.join_refusal().is_some_and(|why| why.contains("two nodes with one name"));
    eventually("both know", || knows(&a) && refused(&duplicate_key)).await;
    assert!(!refused(&a));
}

#[tokio::test]
async fn watchdog_detects_a_blocked_gossip_loop_and_its_recovery() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let other = Arc::new(Heartbeat::new(Instant::now()));
    other.end();
    let watchdog = Watchdog::start(a.membership.heartbeat(), other).unwrap();
    let before = watchdog.iterations();
    eventually("the loop runs", || watchdog.iterations() > before + 1).await;
    assert_eq!((watchdog.stalled(), watchdog.counts().stalls), (None, 0));
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    a.runtime.spawn(async move { blocked.recv().ok() });
    eventually("the stall is counted", || watchdog.counts().stalls == 1).await;
    assert!(watchdog.stalled().is_some());
    unblock.send(()).unwrap();
    eventually("the loop runs again", || watchdog.stalled().is_none()).await;
    assert_eq!(watchdog.counts().stalls, 1);
    let stalled = watchdog.counts().stalled_ms;
    assert!(stalled >= 2_000, "{stalled}");
}

async fn liveness(node: &Node) -> Liveness {
    node.membership.status().await.unwrap().engine.liveness
}

#[tokio::test]
async fn member_with_a_blocked_gossip_port_stays_alive_over_quic() {
    let (fleet, [a, c]) = Fleet::of(["a", "c"]);
    let b = fleet.start_with_blocked_gossip("b", &a);
    b.offer("web").await;
    wait_for_views(&[&a, &b, &c], "all three and the service", |view| alive(view) == 3 && offers(view, "web") == 1)
        .await;
    // Wait for many probes, none of which gets a response by datagram.
    let probed = async {
        let mut tick = tokio::time::interval(Duration::from_millis(50));
        while liveness(&a).await.stream_pings < 8 || liveness(&b).await.stream_pings < 8 {
            tick.tick().await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, probed).await.is_ok(), "{:?}", liveness(&a).await);
    for node in [&a, &b, &c] {
        node.wait_for_view("all three still", |view| alive(view) == 3 && offers(view, "web") == 1).await;
        let liveness = liveness(node).await;
        assert_eq!(liveness.failures_detected, 0, "{liveness:?}");
    }
}
