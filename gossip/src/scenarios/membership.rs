//! Joins, crashes, departures, partitions and restarts.

use std::time::Duration;

use starling_proto::Generation;

use super::{World, secs};
use crate::{Event, Input, State};

const SEEDS: std::ops::Range<u64> = 0..12;

#[test]
fn two_nodes_join() {
    let mut world = World::new(1);
    let (a, b) = (world.add("a"), world.add("b"));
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
    for seed in SEEDS {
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
    for seed in SEEDS {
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
    for seed in SEEDS {
        let mut world = World::mesh(seed, 5);
        world.input(2, Input::Leave { reason: "upgrade".to_owned() });
        world.expect_within(secs(1), |world| world.all_see(2, State::Left));
        world.kill(2);
        world.run_for(secs(20));
        assert!(world.all_see(2, State::Left), "{}", world.table());
        let told = |event: &Event| matches!(event, Event::MemberLeft { reason, .. } if reason == "upgrade");
        assert_eq!(world.count(0, told), 1);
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
    for seed in SEEDS {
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
    // Is QUIC blocked; how long the host is isolated, and how long all take to list all again.
    for (is_blocked, isolated_for, limit) in [(false, 300, 3), (true, 20, 5)] {
        for seed in SEEDS {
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
    for seed in SEEDS {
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
    for seed in SEEDS {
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
    for seed in SEEDS {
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
        let told = |event: &Event| matches!(event, Event::MemberRestarted { node, .. } if *node == world.nodes[3].id);
        assert_eq!(world.count(0, told), 1);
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
        std::mem::take(&mut world.nodes).into_iter().map(|node| node.events).collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}
