//! What those who look after a mesh see and do.

use std::sync::Arc;
use std::time::Instant;

use starling::watchdog::Watchdog;
use starling_gossip::{HeldKey, State};
use starling_membership::{DiagnosticKind, Heartbeat};
use starling_proto::mesh::v1;

use crate::fleet::{self, Fleet, Node, address, alive, eventually, meet, offers, see, seed, state_of};

fn epochs(keys: &[HeldKey]) -> Vec<u32> {
    keys.iter().filter(|key| key.fingerprint.is_some()).map(|key| key.epoch).collect()
}

#[tokio::test]
async fn a_survey_of_nodes_that_are_well_finds_every_path_open_and_the_keys_and_clocks_alike() {
    let (_fleet, [a, b, c]) = Fleet::of(["a", "b", "c"]);
    meet(&[&a, &b, &c]).await;
    let connectivity = a.membership.probe_members(10).await.unwrap();
    assert_eq!((epochs(&connectivity.keys), connectivity.up), (vec![1], 2));
    let names: Vec<_> = connectivity.members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["b", "c"]);
    for member in &connectivity.members {
        let response = member.response.as_ref().unwrap();
        assert_eq!(
            (member.gossip_received, response.received_gossip, epochs(&response.keys)),
            (true, Some(true), vec![1]),
            "{member:?}"
        );
        let clock_skew = response.clock_skew.unwrap();
        assert!(clock_skew.ahead_ms.abs() <= clock_skew.max_error_ms, "{member:?}");
    }
    assert_eq!(a.membership.probe_members(1).await.unwrap().members.len(), 1);
}

#[tokio::test]
async fn a_survey_names_a_node_whose_gossip_port_is_blocked_and_one_that_is_gone() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    // It gossips from another address than it is known by: what it sends is refused, and nothing reaches it.
    let (known, real) = (address(), address());
    let mut config = fleet.config("b", known, vec![seed(a.address)]);
    config.bind = real.ip;
    let b = Node::start(config).unwrap();
    let c = fleet.start("c", address(), vec![seed(a.address)]);
    a.sees("all", |view| view.members.len() == 3).await;
    a.sees("c alive", |view| state_of(view, "c") == Some(State::Alive)).await;
    c.kill();
    let connectivity = a.membership.probe_members(10).await.unwrap();
    let member = |name: &str| connectivity.members.iter().find(|member| member.name == name).unwrap();
    let response = member("b").response.as_ref().unwrap();
    assert_eq!((member("b").gossip_received, response.received_gossip), (false, Some(false)));
    assert!(member("c").response.is_err() && !member("c").gossip_received, "{:?}", member("c"));
    assert!(
        member("c").restarts && !member("b").restarts,
        "no port is blamed for a process that has ended: {connectivity:?}"
    );
    drop(b);
}

#[tokio::test]
async fn a_removed_seed_is_no_longer_reported() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![seed(address())]);
    eventually("a silent seed is reported", || a.membership.join_attempts().len() == 1).await;
    a.membership.replace_seeds(vec![]).await.unwrap();
    eventually("it is gone", || a.membership.join_attempts().is_empty()).await;
}

#[tokio::test]
async fn a_node_that_is_down_can_be_dismissed_and_comes_back_when_it_starts() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let b_address = address();
    let b = fleet.start("b", b_address, vec![seed(a.address)]);
    let c = fleet.start("c", address(), vec![seed(a.address)]);
    see(&[&a, &c], "all", |view| alive(view) == 3).await;
    let id = b.membership.id();
    a.membership.force_leave(id, true, "test").await.unwrap();
    assert_eq!(alive(&a.membership.view().load()), 3, "one that is up stays");
    b.kill();
    see(&[&a, &c], "b down", |view| state_of(view, "b") == Some(State::Down)).await;
    a.membership.force_leave(id, false, "test").await.unwrap();
    see(&[&a, &c], "b left", |view| state_of(view, "b") == Some(State::Left)).await;
    a.membership.force_leave(id, true, "test").await.unwrap();
    see(&[&a, &c], "b gone", |view| state_of(view, "b").is_none()).await;
    let b = fleet.start("b", b_address, vec![seed(a.address)]);
    meet(&[&a, &b, &c]).await;
}

#[tokio::test]
async fn a_failing_instance_is_known_to_all_and_stays_so_when_its_node_registers_it_anew() {
    let (_fleet, [a, b]) = Fleet::of(["a", "b"]);
    let labels = [("note".to_owned(), "x".repeat(2_000))].into();
    b.membership.register(v1::ServiceRecord { labels, ..fleet::record("web") }).await.unwrap();
    a.sees("web", |view| offers(view, "web") == 1).await;
    let service = "web".parse().unwrap();
    let healthy = |view: &starling_gossip::View| view.services.get(&service).map(|endpoints| endpoints[0].healthy);
    for ok in [false, true, false] {
        b.membership.set_health(&service, 0, ok).await.unwrap();
        see(&[&a, &b], "its health", |view| healthy(view) == Some(ok)).await;
    }
    // It drains: its record is written anew.
    b.membership.go_away("test").await.unwrap();
    a.sees("draining and unhealthy", |view| {
        view.services.get(&service).is_some_and(|endpoints| endpoints[0].draining && !endpoints[0].healthy)
    })
    .await;
}

#[tokio::test]
async fn both_nodes_that_share_a_name_know_of_it() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let identity = fleet.identity_in("a-again", "a");
    let duplicate_key =
        Node::start(fleet::config(identity, address(), vec![seed(a.address)], &fleet.path("twin-data"))).unwrap();
    let knows = |node: &Node| {
        node.membership.diagnostics().iter().any(|trouble| {
            trouble.kind == DiagnosticKind::DuplicateName && trouble.text.contains("two nodes with one name")
        })
    };
    let refused =
        |node: &Node| node.membership.join_refusal().is_some_and(|why| why.contains("two nodes with one name"));
    eventually("both know", || knows(&a) && refused(&duplicate_key)).await;
    assert!(!refused(&a));
}

#[tokio::test]
async fn a_blocked_gossip_loop_is_noticed_and_so_is_its_return() {
    let fleet = Fleet::new();
    let a = fleet.start("a", address(), vec![]);
    let other = Arc::new(Heartbeat::new(Instant::now()));
    other.end();
    let watchdog = Watchdog::start(a.membership.heartbeat(), other).unwrap();
    let before = watchdog.iterations();
    eventually("it turns", || watchdog.iterations() > before + 1).await;
    assert_eq!((watchdog.stalled(), watchdog.counts().stalls), (None, 0));
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    a.runtime.spawn(async move { blocked.recv().ok() });
    eventually("it stands still", || watchdog.counts().stalls == 1).await;
    assert!(watchdog.stalled().is_some());
    unblock.send(()).unwrap();
    eventually("it turns again", || watchdog.stalled().is_none()).await;
    assert_eq!(watchdog.counts().stalls, 1);
    let stalled = watchdog.counts().stalled_ms;
    assert!(stalled >= 2_000, "{stalled}");
}
