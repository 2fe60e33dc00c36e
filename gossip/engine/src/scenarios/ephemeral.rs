//! Members whose certificate lets the mesh forget them early.

use std::time::Duration;

use starling_proto::testing::sample;

use super::{World, secs};
use crate::sim::EPHEMERAL_TIME;
use crate::{Input, State};

const PERMANENT: usize = 3;

fn join(world: &mut World, name: &str) -> usize {
    let n = world.add(name);
    world.dial(n, n % PERMANENT);
    world.offer(n, "web");
    world.expect_within(secs(30), |world| world.all_see(n, State::Alive));
    n
}

fn is_forgotten(world: &World, member: usize) -> bool {
    (0..PERMANENT).all(|n| world.sees(n, member).is_none())
}

#[test]
fn only_an_ephemeral_member_is_forgotten_and_not_before_its_time() {
    let mut world = World::mesh(1, PERMANENT);
    let [ephemeral, ordinary] = ["ephemeral", "ordinary"].map(|name| join(&mut world, name));
    world.kill(ephemeral);
    world.kill(ordinary);

    world.run_for(EPHEMERAL_TIME);
    assert!(world.all_see(ephemeral, State::Down), "{}", world.table());
    world.expect_within(secs(15), |world| is_forgotten(world, ephemeral));
    assert!(world.all_see(ordinary, State::Down), "{}", world.table());
}

#[test]
fn two_hundred_members_with_ten_names_leave_nothing_behind() {
    let mut world = World::mesh(2, PERMANENT);
    for round in 0..20 {
        let group: Vec<usize> = (0..10).map(|name| join(&mut world, &format!("ephemeral-{name}"))).collect();
        for n in group.iter().filter(|n| (*n + round) % 2 == 0) {
            world.input(*n, Input::Leave { reason: "scaled in".to_owned() });
        }
        world.run_for(secs(1));

        for n in &group {
            world.kill(*n);
        }
        let is_up = |world: &World, n| (0..PERMANENT).any(|observer| world.sees(observer, n).is_some_and(State::is_up));
        world.expect_within(Duration::from_mins(3), |world| !group.iter().any(|n| is_up(world, *n)));
    }

    world.run_for(EPHEMERAL_TIME + secs(10));
    for node in &world.nodes[..PERMANENT] {
        assert_eq!(node.engine.view().members.len(), PERMANENT, "{}", world.table());
        assert_eq!(node.engine.catalog().owners().count(), PERMANENT);
        assert_eq!(node.snapshot.as_ref().unwrap().members.len(), PERMANENT - 1);
    }
}

#[test]
fn forgotten_members_that_were_only_cut_off_return_with_their_services() {
    for seed in sample(0..14) {
        let mut world = World::mesh(seed, PERMANENT);
        let group = ["ephemeral-1", "ephemeral-2", "ephemeral-3"].map(|name| join(&mut world, name));
        world.cut(&group[..2], &[0, 1, 2, group[2]]);
        world.run_for(Duration::from_mins(5));
        assert!(is_forgotten(&world, group[0]) && world.sees(group[0], group[2]).is_none(), "{}", world.table());

        world.heal();
        let web = "web".parse().unwrap();
        let has_all_endpoints =
            |n: usize, world: &World| world.nodes[n].engine.view().services.get(&web).is_some_and(|all| all.len() == 3);
        world.expect_within(secs(30), |world| {
            world.all_alive() && (0..world.nodes.len()).all(|n| has_all_endpoints(n, world))
        });
    }
}

#[test]
fn successor_that_came_too_early_is_admitted_once_the_name_is_free() {
    let mut world = World::mesh(4, PERMANENT);
    let old = join(&mut world, "ephemeral");
    let new = world.add("ephemeral");
    world.dial(new, 0);
    world.run_for(secs(1));
    assert_eq!(world.sees(0, new), None);

    world.kill(old);
    world.expect_within(secs(20), |world| (0..PERMANENT).all(|n| world.sees(n, new) == Some(State::Alive)));
}

#[test]
fn member_that_was_cut_off_stays_out_while_its_name_is_in_use_again() {
    let mut world = World::mesh(3, PERMANENT);
    let old = join(&mut world, "ephemeral");
    world.cut(&[old], &[0, 1, 2, old + 1]);
    world.run_for(Duration::from_mins(2));

    let new = world.add("ephemeral");
    world.dial(new, 0);
    world.run_for(secs(5));
    world.heal();
    world.run_for(Duration::from_mins(2));

    assert!(is_forgotten(&world, old), "{}", world.table());
    assert!((0..PERMANENT).all(|n| world.sees(n, new) == Some(State::Alive)), "{}", world.table());
}
