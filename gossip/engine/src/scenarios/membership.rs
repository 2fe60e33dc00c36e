//! Joins, crashes, departures, partitions, restarts, and removal by an operator.
//!
//! The ignored tests print figures: `cargo test -p starling-gossip --release -- --ignored --nocapture scenarios::membership`.

use std::time::{Duration, Instant};

use starling_proto::Generation;
use starling_proto::testing::sample;

use super::{World, secs};
use crate::{Event, Input, State};

const SEEDS: std::ops::Range<u64> = 0..12;

#[test]
fn two_nodes_join() {
    let mut world = World::new(1);
    let a = world.add("a");
    let b = world.add("b");
    world.run_for(secs(1));
    assert_eq!(world.sees(a, b), None);
    world.dial(b, a);
    let took = world.run_until(secs(1), World::all_alive).expect("both list both");
    assert!(took < Duration::from_millis(20), "{took:?}");
    world.run_for(secs(20));
    assert!(world.all_alive(), "{}", world.table());
    for node in &world.nodes {
        assert_eq!(node.engine.counters().rejected, [].into());
        assert_eq!(node.engine.counters().swim_errors, 0);
    }
}

#[test]
fn five_nodes_with_one_seed_converge_within_a_second() {
    for seed in sample(SEEDS) {
        let mut world = World::new(seed);
        world.add_mesh(5);
        assert!(world.now - world.start < secs(1), "{:?}", world.now - world.start);
        world.run_for(secs(10));
        assert!(world.all_alive(), "{}", world.table());
        assert!(world.nodes.iter().all(|node| node.engine.counters().swim_errors == 0));
    }
}

#[test]
fn chain_of_joins_converges() {
    let mut world = World::new(3);
    for n in 0..20 {
        world.add(&format!("n{n}"));
        if n > 0 {
            world.dial(n, n - 1);
        }
    }
    world.expect_within(secs(3), World::all_alive);
}

#[test]
fn crash_is_detected_by_all_within_seven_seconds() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.run_for(Duration::from_millis(seed * 137));
        world.kill(4);
        world.expect_within(secs(7), |world| world.all_see(4, State::Down));
        world.run_for(secs(5));
        let others = (0..4).all(|n| world.all_see(n, State::Alive));
        assert!(others, "{}", world.table());
    }
}

#[test]
fn crash_is_followed_by_accusations() {
    let mut world = World::mesh(2, 5);
    world.kill(4);
    world.run_for(secs(8));
    let accused = |event: &Event| matches!(event, Event::MemberAccused { node, accusers, .. } if *node == world.nodes[4].id && *accusers > 0);
    assert!(world.count(0, accused) > 0, "{:?}", world.nodes[0].events);
}

#[test]
fn leave_is_known_to_all_within_a_second() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.input(2, Input::Leave { reason: "upgrade".to_owned() });
        world.expect_within(secs(1), |world| world.all_see(2, State::Left));
        world.kill(2);
        world.run_for(secs(20));
        assert!(world.all_see(2, State::Left), "{}", world.table());
        let is_departure = |event: &Event| matches!(event, Event::MemberLeft { reason, .. } if reason == "upgrade");
        assert_eq!(world.count(0, is_departure), 1);
        assert_eq!(world.count(0, |event| matches!(event, Event::MemberDown { .. })), 0);
    }
}

#[test]
fn member_that_left_may_return() {
    let mut world = World::mesh(7, 3);
    world.input(2, Input::Leave { reason: String::new() });
    world.run_for(secs(2));
    world.kill(2);
    world.restart(2, 2_000, 0);
    world.expect_within(secs(1), World::all_alive);
}

#[test]
fn isolated_host_is_back_within_three_seconds_of_heal() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.cut(&[4], &[0, 1, 2, 3]);
        // The isolated node suspects its own network and takes longer.
        world.expect_within(secs(10), |world| world.all_see(4, State::Down));
        world.run_for(Duration::from_millis(5_000 + seed * 211));
        let healed = world.now - world.start;
        world.heal();
        world.expect_within(secs(3), World::all_alive);
        world.run_for(secs(20));
        assert!(world.all_alive(), "{}", world.table());
        // Members that were never separated did not list each other as down.
        let others: Vec<_> = world.nodes[..4].iter().map(|node| node.id).collect();
        for node in &world.nodes[..4] {
            let wrong = node.events.iter().find(|(at, event)| {
                *at > healed && matches!(event, Event::MemberDown { node, .. } if others.contains(node))
            });
            assert_eq!(wrong, None, "seed {seed}");
        }
    }
}

#[test]
fn long_partition_heals_within_seconds_even_without_quic() {
    // Whether QUIC is blocked, how long the host is isolated, and the limit until all list all again.
    for (is_blocked, isolated_for, limit) in [(false, 300, 3), (true, 20, 5)] {
        for seed in sample(SEEDS) {
            let mut world = World::mesh(seed, 5);
            world.block_quic(is_blocked);
            world.cut(&[4], &[0, 1, 2, 3]);
            world.run_for(secs(isolated_for + seed));
            world.heal();
            world.expect_within(secs(limit), World::all_alive);
        }
    }
}

#[test]
fn split_mesh_merges_within_three_seconds() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.cut(&[0, 1], &[2, 3, 4]);
        world.run_for(secs(20 + seed));
        assert_eq!(world.sees(0, 2), Some(State::Down));
        assert_eq!(world.sees(0, 1), Some(State::Alive));
        world.heal();
        world.expect_within(secs(3), World::all_alive);
        let renewals = world.nodes.iter().map(|node| node.engine.identity().rejoin).max();
        world.run_for(secs(30));
        assert!(world.all_alive(), "{}", world.table());
        assert_eq!(renewals, world.nodes.iter().map(|node| node.engine.identity().rejoin).max(), "no storm follows");
    }
}

#[test]
fn short_partition_needs_no_identity_renewal() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.cut(&[4], &[0, 1, 2, 3]);
        world.run_for(Duration::from_millis(1_800));
        world.heal();
        world.expect_within(secs(5), World::all_alive);
        assert_eq!(world.nodes[4].engine.identity().rejoin, 0, "seed {seed}");
    }
}

#[test]
fn restart_replaces_the_earlier_generation() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.kill(3);
        // Before any member, or after all members detected the failure.
        world.run_for(secs(if seed % 2 == 0 { 0 } else { 9 }));
        world.restart(3, 2_000, 1);
        let fresh = |world: &World| {
            let id = world.nodes[3].id;
            let generation = |n: usize| world.nodes[n].engine.view().members.get(&id).map(|member| member.generation);
            world.all_alive() && (0..5).all(|n| generation(n) == Some(Generation(2_000)))
        };
        world.expect_within(secs(2), fresh);
        world.run_for(secs(10));
        assert!(fresh(&world), "{}", world.table());
        let is_restart =
            |event: &Event| matches!(event, Event::MemberRestarted { node, .. } if *node == world.nodes[3].id);
        assert_eq!(world.count(0, is_restart), 1);
    }
}

#[test]
fn restart_below_the_remembered_generation_raises_it() {
    let mut world = World::mesh(5, 3);
    world.kill(2);
    world.run_for(secs(1));
    world.restart(2, 500, 0);
    world.expect_within(secs(2), World::all_alive);
    assert_eq!(world.nodes[2].engine.identity().generation, Generation(1_001));
    let raised = Event::GenerationRaised { from: Generation(500), to: Generation(1_001), remembered: true };
    assert!(world.nodes[2].events.iter().any(|(_, event)| *event == raised));
    assert!(world.nodes[2].snapshot.as_ref().is_some_and(|kept| kept.generation == Generation(1_001)));
}

#[test]
fn new_members_are_persisted_within_a_second_then_seldom() {
    let mut world = World::new(3);
    world.add_mesh(4);
    let kept = |world: &World, n: usize| world.nodes[n].snapshot.as_ref().map_or(0, |kept| kept.members.len());
    world.expect_within(secs(1), |world| (0..4).all(|n| kept(world, n) == 3));
    // Further changes are delayed to reduce writes.
    let late = world.add("late");
    world.dial(late, 0);
    world.run_for(secs(2));
    assert_eq!((kept(&world, late), kept(&world, 1)), (4, 3));
    world.run_for(secs(4));
    assert_eq!(kept(&world, 1), 4);
}

#[test]
fn packet_loss_causes_no_false_positive() {
    let mut world = World::mesh(11, 5);
    world.network.loss = 0.1;
    world.run_for(secs(60));
    assert!(world.nobody_was_seen_down(), "{}", world.table());
}

#[test]
fn member_that_is_down_for_a_day_is_removed() {
    let mut world = World::mesh(1, 2);
    world.kill(1);
    world.run_for(secs(60));
    assert_eq!(world.sees(0, 1), Some(State::Down));
    world.run_for(secs(24 * 3_600));
    assert_eq!(world.sees(0, 1), None);
    let id = world.nodes[1].id;
    assert!(world.nodes[0].events.iter().any(|(_, event)| *event == Event::MemberForgotten { node: id }));
}

#[test]
fn run_is_reproducible_by_seed() {
    let run = || {
        let mut world = World::mesh(77, 5);
        world.kill(2);
        world.network.loss = 0.05;
        world.run_for(secs(15));
        world.nodes.into_iter().map(|node| node.events).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}

fn dismiss(world: &mut World, by: usize, member: usize, prune: bool) {
    let node = world.nodes[member].id;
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
    let is_force_leave = |event: &Event| match event {
        Event::MemberForceLeft { by, reason, pruned: false, .. } => *by == operated && reason == "its disk is gone",
        _ => false,
    };
    for n in 0..4 {
        assert_eq!(world.count(n, is_force_leave), 1, "{n}");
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
    // The pruned member may join again.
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
    // A node that reaches nobody takes longer to declare others down.
    world
        .expect_within(Duration::from_mins(3), |world| (0..5).all(|n| n == 3 || world.sees(3, n) == Some(State::Down)));
    world.heal();
    world.expect_within(secs(10), |world| world.all_see(4, State::Left));
    world.cut(&[3], &[0, 1, 2]);
    dismiss(&mut world, 0, 4, true);
    world.run_for(secs(20));
    world.heal();
    world.expect_within(secs(61), |world| world.sees(3, 4).is_none());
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
        // The removed member dials the others, which it lists as down.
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
fn instances_of_a_down_member_are_reported_until_its_removal() {
    let mut world = World::mesh(7, 5);
    world.offer(4, "orders");
    world.offer(4, "stock");
    world.offer(3, "stock");
    world.level();
    let lost = |world: &World| {
        let lost = world.nodes[0].engine.lost_endpoints().into_iter();
        lost.map(|endpoint| format!("{} on {}", endpoint.key.service, endpoint.spiffe.node())).collect::<Vec<_>>()
    };
    assert!(lost(&world).is_empty());
    world.kill(4);
    world.expect_within(Duration::from_mins(1), |world| world.all_see(4, State::Down));
    assert_eq!(lost(&world), ["orders on n4", "stock on n4"]);
    // After the removal the service is not reported as missing.
    dismiss(&mut world, 0, 4, false);
    assert!(lost(&world).is_empty());
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
fn spread(name: &str, mut times: Vec<Duration>) {
    times.sort();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
    println!("{name}: p50 {:?} p99 {:?} max {:?} of {}", at(0.5), at(0.99), at(1.0), times.len());
}

#[test]
#[ignore = "takes minutes; prints figures"]
fn scale_detection_and_heal_at_five_nodes() {
    let mut first = Vec::new();
    let mut all = Vec::new();
    let mut back = Vec::new();
    for seed in 0..400 {
        let mut world = World::mesh(seed, 5);
        world.run_for(Duration::from_millis(seed * 37 % 3_000));
        world.cut(&[4], &[0, 1, 2, 3]);
        let detected = world.run_until(secs(20), |world| (0..4).any(|n| world.sees(n, 4) == Some(State::Down)));
        let rest = world.run_until(secs(20), |world| (0..4).all(|n| world.sees(n, 4) == Some(State::Down)));
        first.push(detected.unwrap());
        all.push(detected.unwrap() + rest.unwrap());
        world.run_for(secs(10 + seed % 100));
        world.heal();
        back.push(world.run_until(Duration::from_mins(1), World::all_alive).unwrap());
    }
    spread("crash seen by the first of 4", first);
    spread("crash seen by all 4", all);
    spread("all list all after a heal", back);
}

#[test]
#[ignore = "takes minutes; prints figures"]
#[allow(clippy::disallowed_methods)]
fn scale_bootstrap() {
    for size in [5, 50, 100, 250] {
        let real = Instant::now();
        let mut world = World::new(1);
        for n in 0..size {
            world.add(&format!("n{n}"));
        }
        for n in 1..size {
            world.dial(n, 0);
        }
        let mut took = None;
        for step in 0..60 {
            world.run_for(Duration::from_millis(500));
            if world.all_alive() {
                took = Some(step);
                break;
            }
        }
        println!("{size} nodes: half-seconds {took:?}, real {:?}", real.elapsed());
        for after in [0, 20, 40] {
            let sent = world.capture(secs(20));
            let bytes: usize = sent.iter().map(|(_, _, bytes)| bytes.len()).sum();
            println!(
                "  after {after} s: {} packets, {} bytes a second and node",
                sent.len() / size / 20,
                bytes / size / 20
            );
        }
        assert!(world.all_alive());
    }
}
