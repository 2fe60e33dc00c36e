//! Pushes and rounds: how fast many changes spread, and what a node accepts from a faulty member.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt;
use starling_proto::Generation;
use starling_proto::mesh::v1;

use super::catalog::service;
use super::{World, key, secs};
use crate::catalog::wire::{Ack, ReplicaId, WireError};
use crate::catalog::{MAX_WITHDRAWN, Record, RecordError, signed_bytes};
use crate::{Event, Input, Output};

fn catalogs_are_equal(world: &World) -> bool {
    let mut hashes = world.nodes.iter().filter(|node| node.up).map(|node| node.engine.catalog().hash());
    let first = hashes.next();
    hashes.all(|hash| Some(hash) == first)
}

fn settled_mesh(size: usize) -> World {
    let mut world = World::mesh(1, size);
    world.expect_within(secs(20), catalogs_are_equal);
    world.run_for(secs(10));
    world
}

/// Changes 400 records a second, as 100 replaced pods do. Returns the time within which 99 % of them reach all nodes.
fn churn(world: &mut World, lasts: Duration) -> Duration {
    const STEP: Duration = Duration::from_millis(10);

    let mut spreading: Vec<(usize, String, Instant)> = Vec::new();
    let mut delays = Vec::new();
    let end = world.now + lasts;
    while world.now < end || (!spreading.is_empty() && world.now < end + secs(5)) {
        let changes = if world.now < end { 4 } else { 0 };
        for _ in 0..changes {
            let owner = world.rng.random_range(0..world.nodes.len());
            let (key, body) = service(&format!("s{}", spreading.len() + delays.len()));
            world.input(owner, Input::Register { key: key.clone(), body });
            spreading.push((owner, key, world.now));
        }
        world.run_for(STEP);

        let has_arrived = |(owner, key, _): &mut (usize, String, Instant)| {
            world.nodes.iter().all(|node| node.engine.catalog().sequence(world.nodes[*owner].id, key).is_some())
        };
        delays.extend(spreading.extract_if(.., has_arrived).map(|(_, _, since)| world.now - since));
    }

    delays.extend(spreading.iter().map(|_| Duration::MAX));
    delays.sort_unstable();
    delays[delays.len() * 99 / 100]
}

#[test]
fn four_hundred_changes_a_second_spread_within_a_second() {
    let delay = churn(&mut settled_mesh(30), secs(2));
    assert!(delay <= secs(1), "{delay:?}");
}

#[test]
#[ignore = "takes minutes; `.ci/extended sim` runs it"]
fn churn_reaches_five_hundred_members_within_three_seconds() {
    let mut world = World::large_mesh(|_, _| {});
    let delay = churn(&mut world, Duration::from_millis(500));
    println!("99 % of the changes reach all nodes within {delay:?}");
    assert!(delay <= secs(3));
}

#[test]
fn rounds_deliver_what_was_missed_in_a_short_outage() {
    let mut world = settled_mesh(12);
    world.settings.has_anti_entropy = false;
    for n in 0..600 {
        world.offer(n % 3, &format!("s{n}"));
    }
    world.run_for(secs(2));
    assert!(!catalogs_are_equal(&world), "the pushes were lost");

    world.settings.has_anti_entropy = true;
    world.expect_within(secs(5), catalogs_are_equal);
}

#[test]
fn rounds_introduce_members_that_missed_each_other() {
    let mut world = settled_mesh(10);
    let [first, second] = ["first", "second"].map(|name| world.add(name));
    world.cut(&[first], &[second]);
    world.dial(first, 0);
    world.dial(second, 0);
    world.run_for(secs(40));
    assert_eq!(world.sees(first, second), None);

    world.heal();
    world.offer(0, "orders");
    world.expect_within(secs(4), World::all_alive);
}

/// Restarts node 1, which registers its service before it joins, as an agent does.
fn restart_with_a_service(world: &mut World) {
    world.offer(1, "orders");
    world.expect_within(secs(2), catalogs_are_equal);
    world.run_for(secs(10));

    world.start(1, Generation(2_000), crate::Seeds::default());
    world.offer(1, "orders");
}

fn all_have_the_restarted_service(world: &World) -> bool {
    let (key, _) = service("orders");
    let has_record = |node: &crate::sim::Node| {
        node.engine.catalog().sequence(world.nodes[1].id, &key) > Some((Generation(2_000), 0))
    };
    world.nodes.iter().all(has_record)
}

#[test]
fn seed_pushes_the_records_of_a_restarted_node() {
    let mut world = settled_mesh(30);
    restart_with_a_service(&mut world);
    world.drop_datagrams(&[1], &(0..30).collect::<Vec<_>>());
    world.dial(1, 0);
    world.expect_within(Duration::from_millis(150), all_have_the_restarted_service);
}

#[test]
fn records_of_a_restarted_node_are_pulled_if_no_push_arrives() {
    let mut world = settled_mesh(12);
    restart_with_a_service(&mut world);
    world.settings.has_anti_entropy = false;

    world.dial(1, 0);
    world.expect_within(secs(2), catalogs_are_equal);
    assert!(all_have_the_restarted_service(&world));
}

#[test]
fn idle_node_starts_one_round_a_minute() {
    let mut world = settled_mesh(12);
    let messages =
        |world: &World| world.nodes.iter().map(|node| node.engine.anti_entropy_counts().messages).sum::<u64>();

    let before = messages(&world);
    world.run_for(secs(120));
    assert_eq!(messages(&world) - before, 12 * 2 * 2, "a round of equal catalogs has two messages");
}

#[test]
fn services_that_were_withdrawn_just_before_a_new_generation_disappear_soon() {
    let mut world = settled_mesh(3);
    let names: Vec<_> = (0..=MAX_WITHDRAWN).map(|n| format!("s{n}")).collect();
    for name in &names {
        world.offer(0, name);
    }
    world.expect_within(secs(2), |world| world.nodes[1].engine.view().services.len() == names.len());

    for name in &names {
        world.input(0, Input::Withdraw { key: service(name).0 });
    }
    world.expect_within(secs(3), |world| world.nodes[1].engine.view().services.is_empty());
}

/// A record of node 2, signed by the node `signer`.
fn record(world: &World, signer: usize, change: impl FnOnce(&mut v1::SignedValue)) -> Record {
    let (name, body) = service("orders");
    let owner = world.nodes[2].id.to_bytes();
    let mut value =
        v1::SignedValue { owner, generation: 1_000, key: name, version: 2, sequence: 2, body, ..Default::default() };

    change(&mut value);
    value.signature = Bytes::copy_from_slice(&key(signer).sign(&signed_bytes(&value)));
    Record::new(&value)
}

fn replica(world: &World, n: usize) -> ReplicaId {
    ReplicaId { node: world.nodes[n].id, generation: 1_000, address: world.nodes[n].address.quic() }
}

/// Node 1 sends node 0 a delta. Returns the error if that is refused.
fn push(world: &mut World, id: ReplicaId, after: u64, records: &[&Record]) -> Option<WireError> {
    let mut ack = Ack::default();
    ack.add(&id, after, records);

    let from = world.nodes[1].id;
    let outputs =
        world.nodes[0].engine.handle(Input::AntiEntropy { from, bytes: ack.encode_for(from).unwrap() }, world.now);
    outputs.into_iter().find_map(|output| match output {
        Output::Event(Event::RejectedMessage { error, .. }) => Some(error),
        _ => None,
    })
}

#[test]
fn delta_changes_nothing_unless_its_owner_has_signed_it_and_is_a_member_at_that_address() {
    let mut world = settled_mesh(3);
    let owner = replica(&world, 2);
    let valid = record(&world, 2, |_| {});
    let before = world.nodes[0].engine.catalog().hash();

    for (id, record, expected) in [
        (owner, record(&world, 1, |_| {}), Some(WireError::Record(RecordError::Signature))),
        (owner, record(&world, 2, |value| value.version = 3), Some(WireError::Version)),
        (owner, record(&world, 2, |value| value.generation = 999), Some(WireError::Generation)),
        (
            owner,
            record(&world, 2, |value| value.owner = Bytes::new()),
            Some(WireError::Record(RecordError::WrongOwner)),
        ),
        (replica(&world, 0), valid.clone(), Some(WireError::AboutOurselves)),
        (ReplicaId { node: key(9).node_id(), ..owner }, valid.clone(), None),
        (ReplicaId { generation: 999, ..owner }, valid.clone(), None),
        (ReplicaId { address: "10.9.9.9:1".parse().unwrap(), ..owner }, valid.clone(), None),
    ] {
        assert_eq!(push(&mut world, id, 1, &[&record]), expected);

        let catalog = world.nodes[0].engine.catalog();
        assert_eq!((catalog.hash(), catalog.progress(owner.node)), (before, Some((Generation(1_000), 1))));
    }

    assert_eq!(push(&mut world, owner, 1, &[&valid]), None);
    assert_eq!(world.nodes[0].engine.catalog().progress(owner.node), Some((Generation(1_000), 2)));
}

#[test]
fn record_that_one_member_leaves_out_is_accepted_from_another() {
    let mut world = settled_mesh(3);
    let owner = replica(&world, 2);
    let hidden = record(&world, 2, |_| {});
    let later = record(&world, 2, |value| {
        *value = v1::SignedValue { key: "other".to_owned(), version: 3, sequence: 3, ..value.clone() };
    });

    push(&mut world, owner, 1, &[&later]);
    push(&mut world, owner, 1, &[&hidden]);
    assert!(world.nodes[0].engine.catalog().service(owner.node, hidden.key()).is_some());
}

#[test]
fn faulty_owner_cannot_make_the_messages_of_others_invalid() {
    let mut world = settled_mesh(4);
    world.kill(2);

    let owner = world.nodes[2].id;
    for (name, version, sequence) in [("a", 2, 2), ("b", 2, 2), ("c", 9, 3), ("d", 4, 4)] {
        let faulty = record(&world, 2, |value| {
            *value = v1::SignedValue { key: name.to_owned(), version, sequence, ..value.clone() }
        });
        world.input(0, Input::Value { owner, key: name.to_owned(), value: faulty.to_bytes() });
    }

    world.expect_within(secs(5), |world| world.nodes[1].engine.catalog().sequence(owner, "d").is_some());
    assert_eq!(world.count(1, |event| matches!(event, Event::RejectedMessage { .. })), 0);
}
