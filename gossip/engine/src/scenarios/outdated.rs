//! Nodes whose release is too old. They run today's engine, with the node record of an old release.

use std::time::Duration;

use prost::Message;
use starling_proto::Generation;
use starling_proto::mesh::v1;

use super::{Forged, World, secs};
use crate::catalog::NODE_KEY;
use crate::sim::{key, peer};
use crate::{Event, Input, Output, Refusal, Seeds, State, Violation, notice};

fn set_release(world: &mut World, n: usize, protocol_version: u32, version: &str) {
    let record = v1::NodeRecord { version: version.to_owned(), protocol_version, ..Default::default() };
    world.input(n, Input::Register { key: NODE_KEY.to_owned(), body: record.encode_to_vec().into() });
}

fn add_old(world: &mut World) -> usize {
    let old = world.add("old");
    set_release(world, old, 5, "0.4.0");
    world.offer(old, "orders");
    old
}

/// The name and the version of each node that `n` refuses.
fn outdated(world: &World, n: usize) -> Vec<String> {
    world.nodes[n].engine.view().outdated.values().map(|node| format!("{} {}", node.name, node.version)).collect()
}

/// Sends a state that does not show the release, so that the node is admitted.
fn join_without_release(world: &mut World, n: usize, receiver: usize) {
    let state = v1::JoinState { protocol: 0, records: Vec::new(), ..world.nodes[n].engine.join_state(None) };
    world.input(receiver, Input::Joined { peer: peer(&world.nodes[n].name), state });
}

#[test]
fn join_of_a_release_before_the_previous_one_is_refused() {
    for (protocol, version) in [(1, "0.1.0"), (4, "0.3.0"), (5, "0.4.0")] {
        let mut world = World::mesh(1, 2);
        let old = world.add("old");
        set_release(&mut world, old, protocol, version);
        world.dial(old, 0);
        world.run_for(secs(5));

        assert_eq!(world.nodes[0].refused, [Refusal::Outdated { version: version.to_owned() }]);
        assert_eq!(outdated(&world, 0), [format!("old {version}")]);
        assert_eq!([world.sees(0, old), world.sees(1, old), world.sees(old, 0)], [None; 3]);
    }
}

#[test]
fn previous_and_later_releases_join() {
    for (protocol, version) in [(5, "0.5.0"), (9, "1.0.0")] {
        let mut world = World::mesh(1, 2);
        let other = world.add("other");
        set_release(&mut world, other, protocol, version);
        world.dial(other, 0);
        world.expect_within(secs(5), World::all_alive);

        world.run_for(secs(10));
        assert!(world.all_alive(), "{}", world.table());
    }
}

#[test]
fn member_is_removed_when_its_record_shows_an_old_release() {
    for seed in 0..10 {
        let mut world = World::mesh(seed, 4);
        let old = add_old(&mut world);
        join_without_release(&mut world, old, 0);
        assert_eq!(world.sees(0, old), Some(State::Alive));

        world.run_for(secs(10));
        assert_eq!(outdated(&world, 0), ["old 0.4.0"]);

        world.views = Some(Vec::new());
        world.run_for(secs(60));
        let id = world.nodes[old].id;
        for (n, view) in world.views.take().unwrap().into_iter().filter(|(n, _)| *n != old) {
            assert!(!view.members.contains_key(&id) && view.services.is_empty(), "seed {seed}, node {n}");
        }
        for n in 0..4 {
            assert_eq!(world.sees(n, old), None, "seed {seed}, node {n}");
            assert_eq!(world.count(n, |event| matches!(event, Event::MemberDown { .. })), 0, "seed {seed}, node {n}");
            assert_eq!(world.nodes[n].engine.counters().swim_errors, 0);
        }
    }
}

#[test]
fn reported_node_is_not_contacted_if_its_record_shows_an_old_release() {
    let mut world = World::mesh(1, 2);
    let old = add_old(&mut world);

    // The state of a member that admits the old node, as one of the previous release does.
    let mut state = world.nodes[1].engine.join_state(None);
    let old_engine = &world.nodes[old].engine;
    state.members.extend(old_engine.resolve(&[world.nodes[old].id]).members);
    state.records.extend(old_engine.records_of(world.nodes[old].id));

    // Each report renews the refusal.
    for _ in 0..10 {
        world.input(0, Input::Joined { peer: peer("n1"), state: state.clone() });
        let sent = world.capture(secs(60));

        assert!(sent.iter().all(|(_, to, _)| *to != world.gossip(old)));
        assert_eq!(outdated(&world, 0), ["old 0.4.0"]);
        assert!(!world.nodes[0].engine.view().is_loading);
    }
    assert_eq!(world.sees(old, 0), None);
}

#[test]
fn refused_node_joins_after_its_upgrade() {
    let mut world = World::mesh(1, 3);
    let old = add_old(&mut world);
    for n in 0..3 {
        world.dial(old, n);
    }
    world.run_for(secs(5));
    let old_record = world.own_record(old, NODE_KEY);

    world.restart(old, 2_000, 0);
    world.expect_within(secs(5), World::all_alive);
    assert!((0..3).all(|n| outdated(&world, n).is_empty()));

    world.input(1, Input::Value { owner: world.nodes[old].id, key: NODE_KEY.to_owned(), value: old_record });
    assert_eq!(world.sees(1, old), Some(State::Alive), "the record of the earlier process does not count");
}

#[test]
fn downgraded_member_is_removed() {
    let mut world = World::mesh(1, 2);
    world.start(1, Generation(2_000), Seeds::default());
    set_release(&mut world, 1, 5, "0.4.0");
    world.dial(1, 0);
    world.run_for(secs(5));

    assert_eq!(world.sees(0, 1), None);
    assert_eq!(outdated(&world, 0), ["n1 0.4.0"]);
}

#[test]
fn member_that_poses_as_outdated_keeps_its_rate_limits() {
    let mut world = World::mesh(1, 2);
    let id = world.nodes[1].id;
    let generation = world.nodes[1].engine.identity().generation;
    let current = world.nodes[1].engine.join_state(None);
    let mut old = current.clone();
    for record in old.records.iter_mut().filter(|record| record.key == NODE_KEY) {
        let description = v1::NodeRecord { version: "0.4.0".to_owned(), protocol_version: 5, ..Default::default() };
        record.body = description.encode_to_vec().into();
    }

    // Each round stays within the burst of a new member.
    let mut forged = Forged::new(&world, 1, 0);
    for round in 0..2 {
        for seq in 0..300 {
            let body = v1::HealthFlip { service: "ns/default/svc/orders".to_owned(), ..Default::default() };
            let seq = 10_000 + 300 * round + seq;
            forged.packet.counter += 1;
            forged.packet.notices =
                vec![notice::sign(v1::NoticeKind::Health, generation, seq, &body, &key(1)).unwrap()];
            world.input(0, Input::Datagram { from: world.gossip(1), bytes: forged.seal() });
        }

        for state in [&old, &old] {
            world.input(0, Input::Joined { peer: peer("n1"), state: state.clone() });
            assert!(world.nodes[0].engine.view().outdated.contains_key(&id));
        }
        world.input(0, Input::Joined { peer: peer("n1"), state: current.clone() });
    }

    let violations = world.nodes[0].engine.violations();
    assert!(violations.get(&id).is_some_and(|kinds| kinds.contains_key(&Violation::NoticeFlood)), "{violations:?}");
}

#[test]
fn withdrawn_node_record_is_no_sign_of_an_old_release() {
    let mut world = World::mesh(1, 2);
    let mut state = world.nodes[1].engine.join_state(None);
    for record in state.records.iter_mut().filter(|record| record.key == NODE_KEY) {
        record.withdrawn = true;
        record.body.clear();
    }

    world.input(0, Input::Joined { peer: peer("n1"), state });

    assert!(outdated(&world, 0).is_empty());
}

#[test]
fn old_backup_of_a_member_does_not_displace_it() {
    for generation in [500, 2_000] {
        let mut world = World::mesh(1, 2);
        let backup = world.add_with("n1", 1, generation);
        set_release(&mut world, backup, 5, "0.4.0");
        world.dial(backup, 0);
        world.run_for(secs(5));

        assert_eq!(world.nodes[0].refused.len(), 1);
        assert_eq!(world.nodes[0].engine.view().members[&world.nodes[1].id].address, world.nodes[1].address);
        assert!(outdated(&world, 0).is_empty());
    }
}

#[test]
fn refused_node_is_forgotten_once_it_has_stopped() {
    let mut world = World::mesh(1, 2);
    let old = add_old(&mut world);
    world.dial(old, 0);
    world.run_for(secs(1));
    assert_eq!(outdated(&world, 0), ["old 0.4.0"]);

    world.kill(old);
    world.run_for(Duration::from_mins(4));
    assert!(outdated(&world, 0).is_empty());
}

starling_proto::until_protocol!(6, "delete this test");
#[test]
fn notices_about_records_are_ignored_without_a_violation() {
    let mut world = World::mesh(2, 3);
    let generation = world.nodes[1].engine.identity().generation;

    for seq in 1_000..1_400 {
        let mut notice = notice::sign(v1::NoticeKind::Health, generation, seq, &(), &key(1)).unwrap();
        notice.kind = if seq % 2 == 0 { 5 } else { 6 };
        notice.signature = key(1).sign(&notice::signed_bytes(&notice)).to_vec().into();
        let mut forged = Forged::new(&world, 1, 0);
        forged.packet.notices.push(notice);

        let input = Input::Datagram { from: world.gossip(1), bytes: forged.seal() };
        let outputs = world.nodes[0].engine.handle(input, world.now);
        assert!(!outputs.iter().any(|output| matches!(output, Output::Event(_))), "{outputs:?}");
    }
    assert_eq!(world.nodes[0].engine.sizes().notices, 0);
}
