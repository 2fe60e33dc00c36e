//! Removal of members by an operator.

use std::time::Duration;

use super::{World, secs};
use crate::{Event, Input, State};

fn dismiss(world: &mut World, by: usize, whom: usize, prune: bool) {
    let node = world.nodes[whom].id;
    world.input(by, Input::ForceLeave { node, prune, reason: "its disk is gone".to_owned() });
}

/// A mesh of five in which all list the last node as down.
fn with_a_dead_one(seed: u64) -> World {
    let mut world = World::mesh(seed, 5);
    world.kill(4);
    world.expect_within(Duration::from_mins(1), |world| world.all_see(4, State::Down));
    world
}

#[test]
fn removed_member_is_listed_as_left_and_not_dialed() {
    let mut world = with_a_dead_one(1);
    let operated = world.nodes[0].id;
    dismiss(&mut world, 0, 4, false);
    world.expect_within(secs(1), |world| world.all_see(4, State::Left));
    let said = |event: &Event| match event {
        Event::MemberForceLeft { by, reason, pruned: false, .. } => *by == operated && reason == "its disk is gone",
        _ => false,
    };
    for n in 0..4 {
        assert_eq!(world.count(n, said), 1, "{n}");
        world.run_for(secs(6));
        let remembered = world.nodes[n].snapshot.as_ref().unwrap();
        assert!(remembered.members.iter().all(|member| member.id != world.nodes[4].id));
    }
    let captured = world.capture(Duration::from_mins(1));
    assert!(captured.iter().all(|(_, to, _)| *to != world.gossip(4)));
}

#[test]
fn pruned_member_is_not_listed() {
    let mut world = with_a_dead_one(2);
    dismiss(&mut world, 1, 4, true);
    let gone = |world: &World| (0..4).all(|n| world.sees(n, 4).is_none());
    world.expect_within(secs(1), gone);
    world.run_for(Duration::from_mins(1));
    assert!(gone(&world), "{}", world.table());
    // It may join again.
    world.restart(4, 2_000, 0);
    world.expect_within(secs(10), World::all_alive);
}

#[test]
fn node_that_was_cut_off_learns_of_a_removal() {
    for (prune, expected) in [(false, Some(State::Left)), (true, None)] {
        let mut world = with_a_dead_one(8);
        world.cut(&[3], &[0, 1, 2]);
        world.run_for(secs(20));
        dismiss(&mut world, 0, 4, prune);
        world.run_for(secs(20));
        assert_eq!(world.sees(3, 4), Some(State::Down));
        world.heal();
        world.expect_within(secs(10), |world| world.sees(3, 4) == expected);
        let captured = world.capture(Duration::from_mins(1));
        assert!(captured.iter().all(|(_, to, _)| *to != world.gossip(4)));
        world.restart(4, 2_000, 0);
        world.expect_within(secs(10), World::all_alive);
    }
}

#[test]
fn node_that_was_cut_off_learns_of_a_graceful_leave_and_a_later_prune() {
    let mut world = World::mesh(9, 5);
    world.cut(&[3], &[0, 1, 2, 4]);
    world.run_for(secs(20));
    world.input(4, Input::Leave { reason: "retired".to_owned() });
    world.run_for(secs(1));
    world.kill(4);
    world.run_for(secs(20));
    world.heal();
    world.expect_within(secs(10), |world| world.all_see(4, State::Left));
    world.cut(&[3], &[0, 1, 2]);
    dismiss(&mut world, 0, 4, true);
    world.run_for(secs(20));
    world.heal();
    world.expect_within(secs(10), |world| world.sees(3, 4).is_none());
}

#[test]
fn removal_that_was_missed_without_a_partition_is_learned_within_a_minute() {
    let mut world = with_a_dead_one(10);
    world.drop_datagrams(&[0, 1, 2], &[3]);
    dismiss(&mut world, 0, 4, false);
    world.expect_within(secs(61), |world| world.all_see(4, State::Left));
}

#[test]
fn force_leave_of_a_live_member_is_ignored() {
    let mut world = World::mesh(3, 5);
    dismiss(&mut world, 0, 4, true);
    world.run_for(secs(5));
    assert!(world.all_alive(), "{}", world.table());
    assert!((0..5).all(|n| world.count(n, |event| matches!(event, Event::MemberForceLeft { .. })) == 0));
}

#[test]
fn removed_member_that_is_alive_returns() {
    for prune in [false, true] {
        let mut world = World::mesh(4, 5);
        world.cut(&[4], &[0, 1, 2, 3]);
        world.expect_within(Duration::from_mins(1), |world| world.all_see(4, State::Down));
        dismiss(&mut world, 0, 4, prune);
        world.run_for(secs(30));
        world.heal();
        // It dials the others, which it lists as down.
        let took = world.run_until(Duration::from_mins(1), World::all_alive);
        assert!(took.is_some(), "prune {prune}: {}", world.table());
    }
}

#[test]
fn force_leave_notices_are_rate_limited() {
    let mut world = World::mesh(6, 50);
    let dead: Vec<usize> = (8..50).collect();
    for n in &dead {
        world.kill(*n);
    }
    world.expect_within(Duration::from_mins(3), |world| (8..50).all(|n| world.all_see(n, State::Down)));
    for n in &dead {
        dismiss(&mut world, 0, *n, false);
    }
    world.run_for(secs(5));
    let left = dead.iter().filter(|n| world.sees(1, **n) == Some(State::Left)).count();
    assert!((32..=40).contains(&left), "{left}");
    let id = world.nodes[0].id;
    assert!(world.count(1, |event| matches!(event, Event::RuleViolation { node, .. } if *node == id)) > 0);
}

#[test]
fn restarted_member_returns_after_force_leave() {
    let mut world = with_a_dead_one(5);
    dismiss(&mut world, 0, 4, false);
    world.run_for(secs(2));
    world.restart(4, 2_000, 0);
    world.expect_within(secs(10), World::all_alive);
}

#[test]
fn services_without_live_instances_are_reported() {
    let mut world = World::mesh(7, 5);
    world.offer(4, "orders");
    world.offer(4, "stock");
    world.offer(3, "stock");
    world.level();
    let lost = |world: &World| {
        let lost = world.nodes[0].engine.unavailable_services().into_iter();
        lost.map(|(service, nodes)| (service.to_string(), nodes)).collect::<Vec<_>>()
    };
    assert_eq!(lost(&world), []);
    world.kill(4);
    world.expect_within(Duration::from_mins(1), |world| world.all_see(4, State::Down));
    assert_eq!(lost(&world), [("orders".to_owned(), vec!["n4".to_owned()])]);
    // After the removal the service is not reported as missing.
    dismiss(&mut world, 0, 4, false);
    assert_eq!(lost(&world), []);
}
