//! Distribution of catalog records, health, load, open circuit breakers and signed documents, and the services in the
//! view.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use starling_proto::EndpointKey;
use starling_proto::mesh::v1;

use super::{World, key, secs};
use crate::{BreakerEvent, Event, Input, State};

const FIRST: u64 = 1;
const NEWS: u64 = 2;

/// Key and body of a healthy service's record.
pub(super) fn service(name: &str) -> (String, Bytes) {
    let record = v1::ServiceRecord {
        service: format!("ns/default/svc/{name}"),
        instance: 0,
        port: 80,
        protocol: v1::Protocol::Http.into(),
        healthy: true,
        ..Default::default()
    };
    (format!("svc/default/{name}/0"), record.encode_to_vec().into())
}

fn endpoints(world: &World, n: usize, name: &str) -> usize {
    world.nodes[n].engine.view().services.get(&name.parse().unwrap()).map_or(0, |endpoints| endpoints.len())
}

#[test]
fn service_gets_the_place_of_another_record() {
    let mut world = World::mesh(1, 2);
    let other = |n: usize| Input::Register { key: format!("token/{n}"), body: Bytes::from_static(b"x") };
    (0..3).for_each(|n| world.input(0, other(n)));
    // Together with the node record, these services fill the quota.
    (0..crate::catalog::MAX_RECORDS - 1).for_each(|n| world.offer(0, &format!("service-{n}")));
    world.level();
    let services = |n: usize| world.nodes[n].engine.catalog().services_of(world.nodes[0].id).count();
    assert_eq!([services(0), services(1)], [crate::catalog::MAX_RECORDS - 1; 2]);
    world.input(0, other(3));
    let known = world.nodes[0].engine.catalog().values().filter(|value| value.key.starts_with("token/"));
    assert!(known.into_iter().all(|value| value.withdrawn), "services keep their places");
}

#[test]
fn services_stay_known_while_their_node_takes_a_new_generation() {
    let mut world = World::mesh(1, 2);
    let old: Vec<String> = (0..=crate::catalog::MAX_WITHDRAWN).map(|n| format!("old-{n}")).collect();
    for name in &old {
        world.offer(0, name);
    }
    (0..50).for_each(|n| world.offer(0, &format!("stays-{n}")));
    world.expect_within(secs(60), |world| world.nodes[1].engine.view().services.len() == old.len() + 50);
    let generation = world.nodes[0].engine.identity().generation;
    for name in &old {
        world.input(0, Input::Withdraw { key: service(name).0 });
    }
    assert!(world.nodes[0].engine.identity().generation > generation);
    for _ in 0..1_000 {
        let known = (0..50).filter(|n| endpoints(&world, 1, &format!("stays-{n}")) == 1).count();
        assert_eq!(known, 50);
        world.run_for(Duration::from_millis(20));
    }
    assert_eq!(old.iter().map(|name| endpoints(&world, 1, name)).sum::<usize>(), 0);
}

#[test]
fn record_arrives_with_a_join() {
    let mut world = World::new(1);
    let a = world.add("a");
    let b = world.add("b");
    world.offer(a, "orders");
    assert_eq!(endpoints(&world, a, "orders"), 1);
    world.dial(b, a);
    world.expect_within(secs(1), |world| endpoints(world, b, "orders") == 1);
    let view = world.nodes[b].engine.view();
    let endpoint = &view.services[&"orders".parse().unwrap()][0];
    assert_eq!(endpoint.key.node, world.nodes[a].id);
    assert_eq!(endpoint.spiffe.node(), "a");
    assert_eq!(endpoint.address, world.nodes[a].address.quic());
    let member = &view.members[&world.nodes[a].id];
    assert_eq!((&*member.zone, &*member.version, &*member.name), ("zone-0", env!("CARGO_PKG_VERSION"), "a"));
}

#[test]
fn record_change_reaches_all_nodes_within_a_second() {
    let mut world = World::mesh(2, 5);
    let (key, body) = service("orders");
    world.input(3, Input::Register { key: key.clone(), body });
    world.expect_within(secs(1), |world| (0..5).all(|n| endpoints(world, n, "orders") == 1));
    world.input(3, Input::Withdraw { key });
    world.expect_within(secs(1), |world| (0..5).all(|n| endpoints(world, n, "orders") == 0));
}

#[test]
fn views_are_batched_when_many_records_arrive() {
    let mut world = World::mesh(2, 2);
    world.cut(&[0], &[1]);
    let owner = world.nodes[0].id;
    let before = world.nodes[1].engine.view().version;
    for n in 0..240 {
        let (key, body) = service(&format!("s{n}"));
        world.input(0, Input::Register { key: key.clone(), body });
        let value = world.own_record(0, &key);
        world.input(1, Input::Value { owner, key, value });
    }
    world.expect_within(secs(1), |world| world.nodes[1].engine.view().services.len() == 240);
    let views = world.nodes[1].engine.view().version - before;
    assert!(views < 200, "{views} views");
}

#[test]
fn stored_record_is_verified() {
    let mut world = World::mesh(2, 2);
    let (key, body) = service("orders");
    world.cut(&[0], &[1]);
    world.input(1, Input::Register { key: key.clone(), body });
    let value = world.own_record(1, &key);
    let owner = world.nodes[1].id;
    let wrong = world.nodes[0].id;
    world.input(0, Input::Value { owner: wrong, key: key.clone(), value: value.clone() });
    assert_eq!(endpoints(&world, 0, "orders"), 0);
    let mut forged = value.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    world.input(0, Input::Value { owner, key: key.clone(), value: forged.into() });
    assert_eq!(endpoints(&world, 0, "orders"), 0);
    assert_eq!(world.nodes[0].engine.counters().records_rejected, 1);
    world.input(0, Input::Value { owner, key, value });
    assert_eq!(endpoints(&world, 0, "orders"), 1);
}

#[test]
fn endpoints_of_a_down_member_stay_while_connected() {
    let mut world = World::mesh(3, 3);
    world.offer(2, "orders");
    let node = world.nodes[2].id;
    world.run_for(secs(1));
    world.input(0, Input::Link { node, up: true });
    world.kill(2);
    world.expect_within(secs(8), |world| world.all_see(2, State::Down));
    assert_eq!((endpoints(&world, 0, "orders"), endpoints(&world, 1, "orders")), (1, 0));
    world.input(0, Input::Link { node, up: false });
    assert_eq!(endpoints(&world, 0, "orders"), 0);
}

#[test]
fn endpoints_of_a_member_that_left_are_removed_though_connected() {
    let mut world = World::mesh(3, 2);
    world.offer(1, "orders");
    world.run_for(secs(1));
    let node = world.nodes[1].id;
    world.input(0, Input::Link { node, up: true });
    assert_eq!(endpoints(&world, 0, "orders"), 1);
    world.input(1, Input::Leave { reason: String::new() });
    world.run_for(secs(1));
    assert_eq!(endpoints(&world, 0, "orders"), 0);
}

#[test]
fn restart_removes_services_of_the_earlier_process() {
    let mut world = World::mesh(3, 3);
    world.offer(2, "orders");
    world.run_for(secs(1));
    assert_eq!(endpoints(&world, 0, "orders"), 1);
    world.kill(2);
    world.restart(2, 2_000, 1);
    world.expect_within(secs(3), World::all_alive);
    world.run_for(secs(1));
    assert_eq!((0..3).map(|n| endpoints(&world, n, "orders")).collect::<Vec<_>>(), [0, 0, 0]);
}

#[test]
fn load_changes_cause_at_most_one_view_per_second() {
    let mut world = World::mesh(3, 2);
    world.run_for(secs(3));
    let before = world.nodes[0].engine.view().version;
    for n in 0..100 {
        world.input(1, Input::Load(v1::LoadSummary { in_flight: n, ..Default::default() }));
        world.run_for(Duration::from_millis(50));
    }
    world.run_for(secs(2));
    let view = world.nodes[0].engine.view();
    assert_eq!(view.members[&world.nodes[1].id].load.in_flight, 99);
    assert!(view.version - before <= 7, "{}", view.version - before);
}

/// A record of over 2,000 bytes.
pub(super) fn large_service(name: &str) -> (String, Bytes) {
    let (key, body) = service(name);
    let mut record = v1::ServiceRecord::decode(body).unwrap();
    record.labels = (0..20).map(|n| (format!("label-{n}"), "x".repeat(100))).collect();
    (key, record.encode_to_vec().into())
}

#[test]
fn large_record_reaches_all_nodes_within_two_seconds() {
    let mut world = World::mesh(2, 25);
    let (key, body) = large_service("orders");
    assert!(body.len() > 2_000);
    world.input(3, Input::Register { key: key.clone(), body });
    world.expect_within(secs(2), |world| (0..25).all(|n| endpoints(world, n, "orders") == 1));
    world.input(3, Input::Withdraw { key });
    world.expect_within(secs(2), |world| (0..25).all(|n| endpoints(world, n, "orders") == 0));
}

#[test]
fn unauthorized_service_is_not_published_and_is_reported() {
    let mut world = World::mesh(2, 3);
    world.settings.certified = (&["default/orders"], 1);
    let liar = world.add("liar");
    world.dial(liar, 0);
    world.expect_within(secs(5), World::all_alive);
    for name in ["orders", "billing"] {
        world.offer(liar, name);
    }
    world.run_for(secs(3));
    let node = world.nodes[liar].id;
    assert!(world.nodes[0].engine.violations().is_empty(), "it may have a newer certificate");
    world.run_for(secs(10));
    world.level();
    for n in 0..3 {
        assert_eq!((endpoints(&world, n, "orders"), endpoints(&world, n, "billing")), (1, 0));
        let offences = world.nodes[n].engine.violations();
        assert_eq!(offences[&node].keys().copied().collect::<Vec<_>>(), [crate::Violation::UnauthorizedService]);
        let is_rejection = |event: &crate::Event| match event {
            crate::Event::RejectedRecord { owner, reason } => *owner == node && reason.contains("billing"),
            _ => false,
        };
        assert!(world.count(n, is_rejection) > 0);
        assert_eq!(world.nodes[n].engine.out_of_sync_members(), [], "catalogs are equal all the same");
    }
}

#[test]
fn newer_certificate_authorizes_service_on_all_nodes() {
    let mut world = World::mesh(2, 6);
    world.settings.certified = (&["default/orders"], 1);
    let owner = world.add("owner");
    world.dial(owner, 0);
    world.expect_within(secs(5), World::all_alive);
    world.settings.certified = (&["default/orders", "default/billing"], 2);
    world.kill(owner);
    world.restart(owner, 2_000, 0);
    world.expect_within(secs(5), World::all_alive);
    world.offer(owner, "billing");
    world.expect_within(secs(3), |world| (0..6).all(|n| endpoints(world, n, "billing") == 1));
    world.run_for(secs(15));
    assert!((0..6).all(|n| world.nodes[n].engine.violations().is_empty()), "nobody honest is blamed");
}

#[test]
fn service_removed_from_certificate_is_unpublished() {
    let mut world = World::mesh(2, 2);
    world.offer(1, "orders");
    world.run_for(secs(1));
    assert_eq!(endpoints(&world, 0, "orders"), 1);
    let mut state = world.nodes[1].engine.join_state(None);
    state.credential = super::credential_for(&key(1), "n1", &["default/other"], 2);
    world.input(0, Input::Joined { peer: super::peer("n1"), state });
    assert_eq!(endpoints(&world, 0, "orders"), 0);
}

#[test]
fn suspected_member_keeps_its_endpoints_until_it_is_down() {
    let mut world = World::mesh(7, 4);
    world.offer(3, "orders");
    world.run_for(secs(1));
    world.cut(&[3], &[0, 1, 2]);
    world.expect_within(secs(10), |world| world.sees(0, 3) == Some(State::Suspect));
    assert_eq!(endpoints(&world, 0, "orders"), 1, "not while it is merely suspected");
    world.expect_within(secs(15), |world| world.all_see(3, State::Down));
    assert_eq!((0..3).map(|n| endpoints(&world, n, "orders")).collect::<Vec<_>>(), [0, 0, 0]);
    // Its records were kept, so nothing has to be sent again.
    world.heal();
    world.expect_within(secs(20), World::all_alive);
    assert_eq!((0..3).map(|n| endpoints(&world, n, "orders")).collect::<Vec<_>>(), [1, 1, 1]);
}

#[test]
fn missing_record_is_detected_by_the_owners_hash() {
    let mut world = World::mesh(5, 4);
    world.run_for(secs(3));
    assert!((0..4).all(|n| world.nodes[n].engine.out_of_sync_members().is_empty()));
    // Node 2 receives only a packet whose catalog hash changed.
    let (key, body) = service("orders");
    let before = world.nodes[1].engine.catalog().hash();
    let outputs = world.nodes[1].engine.handle(Input::Register { key, body }, world.now);
    assert!(!outputs.is_empty());
    let mut forged = super::Forged::new(&world, 1, 2);
    forged.packet.catalog_hash = world.nodes[1].engine.catalog().hash_of(world.nodes[1].id);
    assert_ne!(world.nodes[1].engine.catalog().hash(), before);
    world.deliver(1, 2, &forged);
    let node = world.nodes[1].id;
    assert_eq!(world.nodes[2].engine.out_of_sync_members().iter().map(|(node, _)| *node).collect::<Vec<_>>(), [node]);
    // The owner delivers the missing record.
    for value in world.nodes[1].engine.records_of(node) {
        let key = value.key.clone();
        let value = value.encode_to_vec().into();
        world.input(2, Input::Value { owner: node, key, value });
    }
    assert_eq!(world.nodes[2].engine.out_of_sync_members(), []);
    assert_eq!(endpoints(&world, 2, "orders"), 1);
}

#[test]
fn records_left_out_of_a_join_state_are_pulled() {
    let mut world = World::mesh(3, 6);
    for n in 0..6 {
        for k in 0..15 {
            let key = format!("filler{k}");
            let body = Bytes::from(vec![0x5a; 3_800]);
            world.input(n, Input::Register { key, body });
        }
    }
    world.level();
    assert!((0..6).all(|n| has_all_records(&world, n, 6)));
    let newcomer = world.add("newcomer");
    let state = world.nodes[0].engine.join_state(Some(world.nodes[newcomer].id));
    assert_eq!(state.left_out.len(), 4, "two of six shares fit into a state of the tests");
    world.dial(newcomer, 0);
    world.expect_within(secs(2), |world| has_all_records(world, newcomer, 7));
}

/// Twelve members with 250 services each, which all know of each other.
fn crowded_mesh() -> World {
    let mut world = World::mesh(3, 12);
    for n in 0..12 {
        let records = (0..250).map(|k| service(&format!("s{n}-{k}")));
        world.nodes[n].engine.handle_all(records.map(|(key, body)| Input::Register { key, body }), world.now);
    }
    for owner in 1..12 {
        let id = world.nodes[owner].id;
        let values = world.nodes[owner].engine.records_of(id);
        world.on_records(0, id, values);
    }
    world
}

#[test]
fn view_is_loading_until_it_has_all_services_even_if_the_seed_fails() {
    let mut world = crowded_mesh();
    let newcomer = world.add("newcomer");
    let state = world.nodes[0].engine.join_state(Some(world.nodes[newcomer].id));
    world.cut(&[0], &[newcomer]);

    world.input(newcomer, Input::Joined { peer: super::peer("n0"), state });
    assert!(world.nodes[newcomer].engine.view().is_loading);

    world.expect_within(secs(20), |world| !world.nodes[newcomer].engine.view().is_loading);
    let others =
        world.nodes[newcomer].engine.view().services.keys().filter(|name| !name.name().starts_with("s0-")).count();
    assert_eq!(others, 11 * 250);
}

#[test]
fn pulls_that_fail_at_once_are_repeated_slowly() {
    let mut world = crowded_mesh();
    let newcomer = world.add("newcomer");
    let state = world.nodes[0].engine.join_state(Some(world.nodes[newcomer].id));
    let start = world.now;
    let engine = &mut world.nodes[newcomer].engine;

    let mut pulls_by_second = [0; 5];
    let mut outputs = engine.handle(Input::Joined { peer: super::peer("n0"), state }, start);
    for (second, pulls) in (0..).zip(&mut pulls_by_second) {
        let now = start + secs(second);
        outputs.extend(engine.handle(Input::Tick, now));

        while let Some(output) = outputs.pop() {
            if let crate::Output::Pull(pull) = output {
                *pulls += 1;
                outputs.extend(engine.handle(Input::Pulled { pull, values: Vec::new() }, now));
            }
        }
    }

    assert_eq!(pulls_by_second, [8; 5]);
    assert!(engine.view().is_loading);
}

#[test]
fn state_with_many_records_is_verified_in_parts() {
    let mut world = crowded_mesh();
    let new = world.add("new");

    let request = world.nodes[new].engine.join_state(None);
    world.input(0, Input::Joined { peer: super::peer("new"), state: request });
    let seed = &world.nodes[0].engine;
    let records: Vec<_> = seed.catalog().values().collect();
    assert!(records.len() > 3_000);
    let state = v1::JoinState { records, left_out: Vec::new(), ..seed.join_state(Some(world.nodes[new].id)) };

    world.input(new, Input::Joined { peer: super::peer("n0"), state });
    assert!(world.nodes[new].engine.catalog().sizes().0 <= 2_000);
    world.expect_within(secs(5), |world| has_all_records(world, new, 12));
}

#[test]
fn overloaded_newcomer_waits_longer_before_it_dials_silent_members() {
    let dials = |is_overloaded: bool| {
        let mut world = World::mesh(5, 8);
        let newcomer = world.add("newcomer");
        let state = world.nodes[0].engine.join_state(Some(world.nodes[newcomer].id));
        let engine = &mut world.nodes[newcomer].engine;
        engine.handle(Input::Joined { peer: super::peer("n0"), state }, world.now);

        let step = Duration::from_millis(50);
        let start = world.now + if is_overloaded { secs(1) } else { Duration::ZERO };
        let outputs = (0..40).flat_map(|number| engine.handle(Input::Tick, start + step * number));
        outputs.filter(|output| matches!(output, crate::Output::Dial { .. })).count()
    };
    assert_eq!([dials(false), dials(true)], [7, 0]);
}

#[test]
fn record_that_is_newer_than_the_last_packet_of_its_owner_is_no_difference() {
    let mut world = World::mesh(5, 4);
    world.run_for(secs(3));

    let (key, body) = service("orders");
    world.nodes[1].engine.handle(Input::Register { key, body }, world.now);
    let owner = world.nodes[1].id;
    let values = world.nodes[1].engine.records_of(owner);
    world.on_records(2, owner, values);

    assert_eq!(world.nodes[2].engine.out_of_sync_members(), []);
}

/// Whether node `n` has the records of the first `nodes` nodes.
fn has_all_records(world: &World, n: usize, nodes: usize) -> bool {
    let hash = |at: usize, owner: usize| world.nodes[at].engine.catalog().hash_of(world.nodes[owner].id);
    (0..nodes).all(|owner| hash(n, owner) == hash(owner, owner))
}

#[test]
fn exhausted_withdrawal_quota_starts_a_new_generation() {
    let mut world = World::mesh(4, 3);
    world.offer(1, "orders");
    for n in 0..140 {
        let (key, body) = service(&format!("passing{n}"));
        world.input(1, Input::Register { key: key.clone(), body });
        world.input(1, Input::Withdraw { key });
        if n % 10 == 0 {
            world.run_for(Duration::from_millis(500));
        }
    }
    world.run_for(secs(5));
    world.level();
    let generation = world.nodes[1].engine.identity().generation;
    assert_eq!(generation, starling_proto::Generation(1_001));
    let mine = |n: usize| {
        let values = world.nodes[n].engine.catalog().values_of(world.nodes[1].id);
        values.filter(|value| !value.withdrawn && value.generation == generation.0).count()
    };
    assert_eq!((0..3).map(mine).collect::<Vec<_>>(), [2, 2, 2], "its own record, and the service");
    assert_eq!((0..3).map(|n| endpoints(&world, n, "orders")).collect::<Vec<_>>(), [1, 1, 1]);
    assert!(world.all_alive(), "{}", world.table());
    assert!((0..3).all(|n| world.count(n, |event| matches!(event, crate::Event::MemberDown { .. })) == 0));
    assert!((0..3).all(|n| world.nodes[n].engine.violations().is_empty()), "nobody honest is blamed");
}

/// Health of the service's first endpoint in each node's view.
fn healthy(world: &World, name: &str) -> Vec<Option<bool>> {
    let health_at = |n: usize| {
        let view = world.nodes[n].engine.view();
        view.services.get(&name.parse().unwrap()).map(|endpoints| endpoints[0].is_healthy())
    };
    (0..world.nodes.len()).map(health_at).collect()
}

/// Registers the service with a record that is too large for a notice.
fn register(world: &mut World, owner: usize) {
    let (key, body) = large_service("orders");
    world.input(owner, Input::Register { key, body });
}

/// A mesh in which all nodes know the service of the last node.
fn offering(seed: u64, size: usize) -> World {
    let mut world = World::mesh(seed, size);
    register(&mut world, size - 1);
    spread_record(&mut world, size - 1);
    assert_eq!(healthy(&world, "orders"), vec![Some(true); size]);
    world
}

/// Delivers the record to all nodes, as anti-entropy does.
fn spread_record(world: &mut World, owner: usize) {
    let key = "svc/default/orders/0".to_owned();
    let id = world.nodes[owner].id;
    let value = world.own_record(owner, &key);

    for n in (0..world.nodes.len()).filter(|n| *n != owner) {
        world.input(n, Input::Value { owner: id, key: key.clone(), value: value.clone() });
    }
}

fn flip(world: &mut World, n: usize, healthy: bool) {
    world.input(n, Input::Health { service: "orders".parse().unwrap(), instance: 0, healthy });
}

#[test]
fn unhealthy_instance_is_known_everywhere_within_a_second() {
    let mut world = offering(1, 20);
    // A push could arrive before the notice, which then causes no event.
    world.settings.has_anti_entropy = false;
    flip(&mut world, 19, false);
    world.expect_within(secs(1), |world| healthy(world, "orders") == [Some(false); 20]);
    let is_unhealthy_event = |event: &Event| matches!(event, Event::HealthChanged { healthy: false, .. });
    assert!((0..19).all(|n| world.count(n, is_unhealthy_event) == 1));
    // Each packet carries the number of its sender's unhealthy instances.
    let node = world.nodes[19].id;
    world.expect_within(Duration::from_mins(1), |world| {
        (0..20).all(|n| world.nodes[n].engine.view().members[&node].load.unhealthy == 1)
    });
}

#[test]
fn newer_record_overrides_health_notice() {
    let mut world = offering(2, 5);
    flip(&mut world, 4, false);
    world.run_for(secs(2));
    spread_record(&mut world, 4);
    assert_eq!(healthy(&world, "orders"), vec![Some(false); 5]);
    register(&mut world, 4);
    spread_record(&mut world, 4);
    assert_eq!(healthy(&world, "orders"), vec![Some(true); 5]);
}

#[test]
fn health_notice_older_than_the_record_is_ignored() {
    let mut world = offering(3, 3);
    flip(&mut world, 2, false);
    register(&mut world, 2);
    // The newest record arrives before the notice.
    spread_record(&mut world, 2);
    world.run_for(secs(2));
    assert_eq!(healthy(&world, "orders"), vec![Some(true); 3]);
}

#[test]
fn health_notices_are_limited_to_one_per_second() {
    let mut world = offering(4, 3);
    for n in 0..40 {
        flip(&mut world, 2, n % 2 == 1);
        world.run_for(Duration::from_millis(50));
    }
    let notices = world.count(0, |event| matches!(event, Event::HealthChanged { .. }));
    assert!((1..=3).contains(&notices), "{notices}");
}

#[test]
fn unchanged_health_sends_no_notice() {
    let mut world = offering(5, 2);
    let before = world.nodes[1].engine.catalog().hash();
    flip(&mut world, 1, true);
    world.input(1, Input::Health { service: "nothing".parse().unwrap(), instance: 0, healthy: false });
    assert_eq!(world.nodes[1].engine.catalog().hash(), before);
    assert_eq!(healthy(&world, "orders"), [Some(true), Some(true)]);
}

fn overload(world: &mut World, n: usize, overload: u32) {
    world.input(n, Input::Load(v1::LoadSummary { overload, in_flight: 7, ..Default::default() }));
}

#[test]
fn overloaded_node_is_known_everywhere_within_a_second() {
    let mut world = World::mesh(6, 20);
    let node = world.nodes[19].id;
    let level = move |world: &World, level: u32| {
        (0..20).all(|n| world.nodes[n].engine.view().members[&node].load.overload == level)
    };
    overload(&mut world, 19, 95);
    world.expect_within(secs(1), |world| level(world, 95));
    world.run_for(secs(2));
    overload(&mut world, 19, 10);
    world.expect_within(secs(1), |world| level(world, 10));
}

#[test]
fn overload_state_has_hysteresis() {
    let mut world = World::mesh(7, 3);
    for n in 0..20 {
        overload(&mut world, 2, if n % 2 == 0 { 81 } else { 79 });
        world.run_for(secs(1));
    }
    assert!(world.count(0, |event| matches!(event, Event::OverloadChanged { .. })) <= 1);
}

#[test]
fn old_overload_notice_does_not_override_newer_load() {
    let mut world = World::mesh(8, 3);
    overload(&mut world, 2, 95);
    world.run_for(secs(5));
    // Not overloaded any more, which all nodes know by its packets.
    overload(&mut world, 2, 10);
    world.run_for(secs(5));
    let node = world.nodes[2].id;
    // A new node still receives the old notice.
    let late = world.add("late");
    world.dial(late, 0);
    world.run_for(secs(10));
    assert_eq!(world.nodes[late].engine.view().members[&node].load.overload, 10);
}

#[test]
fn heartbeat_is_received() {
    let mut world = World::mesh(9, 2);
    let from = world.nodes[0].id;
    let to = world.nodes[1].id;
    world.run_for(secs(5));
    world.cut(&[0], &[1]);
    world.run_for(Duration::from_millis(100));
    let before = world.now;
    assert!(world.nodes[1].engine.last_heard(from).is_some_and(|at| at < before));
    world.heal();
    world.input(0, Input::SendHeartbeat { node: to });
    world.run_for(Duration::from_millis(5));
    assert!(world.nodes[1].engine.last_heard(from).is_some_and(|at| at >= before));
}

fn trip(world: &World, owner: usize, failed: u32) -> BreakerEvent {
    let endpoint = EndpointKey { node: world.nodes[owner].id, service: "orders".parse().unwrap(), instance: 0 };
    BreakerEvent { endpoint, failed, observed: 10 }
}

#[test]
fn breaker_event_reaches_all_nodes_once_within_a_second() {
    let mut world = World::mesh(1, 20);
    let by = world.nodes[3].id;
    let event = trip(&world, 19, 5);
    world.input(3, Input::BreakerTripped(event.clone()));
    let others: Vec<usize> = (0..20).filter(|n| *n != 3).collect();
    world.expect_within(secs(1), |world| others.iter().all(|n| world.nodes[*n].tripped == [(by, event.clone())]));
    world.run_for(secs(5));
    assert!(others.iter().all(|n| world.nodes[*n].tripped.len() == 1));
    assert!(world.nodes[3].tripped.is_empty());
}

#[test]
fn breaker_events_of_an_endpoint_are_sent_every_ten_seconds() {
    let mut world = World::mesh(2, 3);
    for _ in 0..25 {
        let event = trip(&world, 1, 5);
        world.input(0, Input::BreakerTripped(event));
        world.run_for(secs(1));
    }
    assert_eq!(world.nodes[2].tripped.len(), 3);
}

#[test]
fn breaker_events_of_own_endpoints_are_not_sent_and_others_are_limited() {
    let mut world = World::mesh(3, 2);
    let own = trip(&world, 0, 5);
    world.input(0, Input::BreakerTripped(own));
    for instance in 0..50 {
        let mut event = trip(&world, 1, 5);
        event.endpoint.instance = instance;
        world.input(0, Input::BreakerTripped(event));
    }
    world.run_for(secs(5));
    assert_eq!(world.nodes[1].tripped.len(), 32);
}

/// A mesh whose nodes all have the first document.
fn mesh(seed: u64, nodes: usize) -> World {
    let mut world = World::mesh(seed, nodes);
    (0..nodes).for_each(|n| world.add_documents(n, BTreeSet::from([FIRST])));
    world.run_for(secs(2));
    world
}

fn all_have(world: &World, documents: &[u64]) -> bool {
    world.nodes.iter().all(|node| documents.iter().all(|document| node.documents.contains(document)))
}

#[test]
fn new_document_reaches_all_members_within_two_seconds() {
    for (nodes, seeds) in [(5, 0..16), (50, 0..1)] {
        for seed in seeds {
            let mut world = mesh(seed, nodes);
            world.add_documents(0, BTreeSet::from([NEWS]));
            world.expect_within(secs(2), |world| all_have(world, &[NEWS]));
        }
    }
}

#[test]
#[ignore = "takes minutes; `.ci/extended sim` runs it"]
fn new_document_reaches_five_hundred_members_within_two_seconds() {
    let mut world = World::large_mesh(|world, n| world.add_documents(n, BTreeSet::from([FIRST])));
    world.add_documents(0, BTreeSet::from([NEWS]));
    let took = world.run_until(secs(5), |world| all_have(world, &[NEWS]));
    assert!(took.is_some_and(|took| took < secs(2)), "{took:?}");
    println!("a new document reached 500 members within {took:?}");
}

#[test]
fn both_sides_of_a_partition_get_the_documents_of_the_other() {
    let mut world = mesh(3, 24);
    let sides: [Vec<usize>; 2] = [(0..12).collect(), (12..24).collect()];
    world.cut(&sides[0], &sides[1]);
    world.add_documents(0, BTreeSet::from([10]));
    world.add_documents(23, BTreeSet::from([11]));
    world.run_for(Duration::from_mins(1));
    assert!(!world.nodes[23].documents.contains(&10) && !world.nodes[0].documents.contains(&11));
    world.heal();
    world.expect_within(Duration::from_mins(2), |world| all_have(world, &[10, 11]));
}
