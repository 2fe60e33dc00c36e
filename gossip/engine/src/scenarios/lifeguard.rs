//! Failure detection: suspicions, down reports, the local health multiplier, and flapping members.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::{Member, State as SwimState};
use starling_proto::NodeId;
use starling_proto::mesh::v1;
use starling_proto::testing::sample;

use super::{Forged, World, key, secs};
use crate::swim::SwimIdentity;
use crate::{Event, Input, Lifeguard, Liveness, State, Timings};

const SEEDS: std::ops::Range<u64> = 0..6;
const FLAPPING_SEEDS: std::ops::Range<u64> = 0..4;

impl World {
    fn liveness(&self, n: usize) -> Liveness {
        self.nodes[n].engine.counters().liveness
    }

    /// Sends `to` an update about `subject` in a packet of `by`.
    fn say(&mut self, by: usize, to: usize, subject: usize, incarnation: u16, state: SwimState) {
        let update = Member::new(SwimIdentity(*self.nodes[subject].engine.identity()), incarnation, state);
        let forged = Forged::new(self, by, to).saying(self, by, to, vec![update]);
        self.deliver(by, to, &forged);
    }

    /// Sends `to` an accusation of `subject`, signed by `by`.
    fn accuse(&mut self, by: usize, to: usize, subject: usize, incarnation: u32) {
        let identity = *self.nodes[by].engine.identity();
        let accused = *self.nodes[subject].engine.identity();
        let reason = v1::AccusationReason::ProbeFailed.into();
        let body = v1::Accusation { accused: Some((&accused).into()), incarnation, reason, failed: 1, observed: 1 };
        let kind = v1::NoticeKind::Accusation;
        let notice = crate::notice::sign(kind, identity.generation, 999, &body, &key(by)).unwrap();
        let mut forged = Forged::new(self, by, to);
        forged.packet.notices.push(notice);
        self.deliver(by, to, &forged);
    }

    fn incarnation(&self, n: usize) -> u32 {
        self.nodes[n].engine.join_state(None).incarnation
    }

    /// Members that node `n` declared down after a time of the run.
    fn downs(&self, n: usize, after: Duration) -> Vec<(Duration, NodeId)> {
        let events = self.nodes[n].events.iter().filter(|(at, _)| *at >= after);
        let down = |(at, event): &(Duration, Event)| match event {
            Event::MemberDown { node, .. } => Some((*at, *node)),
            _ => None,
        };
        events.filter_map(down).collect()
    }

    pub(super) fn nobody_was_seen_down(&self) -> bool {
        (0..self.nodes.len()).all(|n| self.downs(n, Duration::ZERO).is_empty())
    }
}

#[test]
fn suspicion_is_refuted_once() {
    let mut world = World::mesh(1, 5);
    world.say(1, 0, 0, 0, SwimState::Suspect);
    assert_eq!((world.incarnation(0), world.liveness(0).refutations, world.liveness(0).health), (1, 1, 1));
    world.run_for(secs(2));
    assert!(world.all_alive() && world.liveness(0).health == 0, "{}", world.table());
    // Repeated by a node that missed the refutation.
    world.say(2, 0, 0, 0, SwimState::Suspect);
    world.run_for(secs(1));
    assert!(world.incarnation(0) <= 2);
    assert!(world.nobody_was_seen_down());
}

#[test]
fn suspicion_applies_to_its_incarnation_only() {
    let mut world = World::mesh(1, 5);
    world.drop_datagrams(&[0], &[2]);
    world.drop_datagrams(&[2], &[0]);
    world.say(1, 0, 2, 0, SwimState::Suspect);
    assert_eq!(world.sees(0, 2), Some(State::Suspect));
    world.say(1, 0, 2, 0, SwimState::Suspect);
    assert_eq!(world.sees(0, 2), Some(State::Suspect));
    world.say(1, 0, 2, 0, SwimState::Alive);
    assert_eq!(world.sees(0, 2), Some(State::Suspect));
    world.say(1, 0, 2, 1, SwimState::Alive);
    assert_eq!(world.sees(0, 2), Some(State::Alive));
    world.say(1, 0, 2, 0, SwimState::Suspect);
    assert_eq!(world.sees(0, 2), Some(State::Alive));
}

#[test]
fn down_report_of_a_live_member_is_refuted() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.say(1, 0, 2, 0, SwimState::Down);
        assert_eq!(world.sees(0, 2), Some(State::Alive));
        world.run_for(secs(3));
        assert!(world.all_alive() && world.nobody_was_seen_down(), "{}", world.table());
        let node = world.nodes[2].id;
        let by = world.nodes[1].id;
        let named = world.nodes[0].events.iter().any(|(_, event)| *event == Event::DownReportRefuted { node, by });
        let Liveness { down_reports_deferred, down_reports_refuted, .. } = world.liveness(0);
        assert_eq!((named, down_reports_deferred, down_reports_refuted), (true, 1, 1), "seed {seed}");
    }
}

#[test]
fn down_report_of_an_old_incarnation_is_ignored() {
    let mut world = World::mesh(1, 5);
    world.say(1, 2, 2, 0, SwimState::Suspect);
    world.run_for(secs(2));
    assert_eq!(world.incarnation(2), 1);
    world.say(1, 0, 2, 0, SwimState::Down);
    assert_eq!((world.sees(0, 2), world.liveness(0).down_reports_deferred), (Some(State::Alive), 0));
}

#[test]
fn down_report_is_accepted_with_enough_accusers() {
    for (size, accusers, believed) in [(5, 1, false), (5, 2, true), (3, 0, false), (3, 1, true)] {
        let mut world = World::mesh(1, size);
        for by in (1..size).filter(|by| *by != 2).take(accusers) {
            world.accuse(by, 0, 2, 0);
        }
        world.say(1, 0, 2, 0, SwimState::Down);
        let down = world.sees(0, 2) == Some(State::Down);
        assert_eq!(down, believed, "{accusers} of {size}");
        // The report was wrong: the member refutes it and keeps its identity.
        world.expect_within(secs(2), World::all_alive);
        assert_eq!(world.nodes[2].engine.identity().rejoin, 0);
    }
}

#[test]
fn accusation_counts_once_and_not_after_refutation() {
    let mut world = World::mesh(1, 5);
    world.accuse(1, 0, 2, 0);
    world.accuse(1, 0, 2, 0);
    let accused = |world: &World| world.count(0, |event| matches!(event, Event::MemberAccused { .. }));
    assert_eq!(accused(&world), 1);
    // The accused member is told and refutes (Lifeguard's buddy system).
    world.run_for(secs(4));
    assert_eq!(world.incarnation(2), 1);
    world.accuse(3, 0, 2, 0);
    assert_eq!(accused(&world), 1);
}

#[test]
fn member_with_blocked_gossip_port_stays_up_by_quic() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.drop_datagrams(&[4], &[0, 1, 2, 3]);
        world.drop_datagrams(&[0, 1, 2, 3], &[4]);
        world.run_for(secs(60));
        assert!(world.nobody_was_seen_down(), "{}", world.table());
        assert!(world.liveness(0).stream_pings > 10, "{:?}", world.liveness(0));
        assert_eq!(world.count(0, |event| matches!(event, Event::MemberSuspect { .. })), 0, "seed {seed}");
    }
}

#[test]
fn member_that_receives_no_datagrams_stays_up() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.drop_datagrams(&[0, 1, 2, 3], &[4]);
        world.run_for(secs(60));
        assert!(world.nobody_was_seen_down(), "{}", world.table());
    }
}

#[test]
fn member_whose_packets_are_all_lost_is_down() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.block_quic(true);
        world.drop_datagrams(&[4], &[0, 1, 2, 3]);
        world.expect_within(secs(8), |world| world.all_see(4, State::Down));
        let others = (0..4).all(|n| (0..4).all(|other| world.sees(n, other) == Some(State::Alive)));
        assert!(others, "{}", world.table());
    }
}

#[test]
fn cut_between_two_members_brings_neither_down() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 5);
        world.cut(&[3], &[4]);
        world.run_for(secs(60));
        assert!(world.nobody_was_seen_down(), "{}", world.table());
    }
}

#[test]
fn suspended_member_blames_nobody_and_returns_at_once() {
    for (seed, time) in SEEDS.zip([1, 3, 10, 60, 60, 600]) {
        let mut world = World::mesh(seed, 5);
        world.suspend(4);
        world.run_for(secs(time));
        let woke = world.now - world.start;
        world.resume(4);
        world.expect_within(secs(3), World::all_alive);
        world.run_for(secs(20));
        assert!(world.all_alive(), "{}", world.table());
        assert_eq!(world.downs(4, Duration::ZERO), [], "seed {seed}");
        for n in 0..4 {
            assert_eq!(world.downs(n, woke), [], "seed {seed}, node {n}");
        }
        assert!(world.liveness(4).stalls > 0 && world.liveness(4).health <= 1);
    }
}

#[test]
fn isolated_member_declares_nobody_down_for_a_minute() {
    let mut world = World::mesh(1, 12);
    let others: Vec<_> = (0..11).collect();
    world.cut(&[11], &others);
    let cut = world.now - world.start;
    world.run_for(secs(59));
    let held = |event: &Event| matches!(event, Event::PartitionSuspected { .. });
    let at = world.nodes[11].events.iter().find(|(_, event)| held(event)).map(|(at, _)| at.saturating_sub(cut));
    assert!(at.is_some_and(|at| at < secs(40)), "{at:?}");
    assert_eq!((world.downs(11, Duration::ZERO), world.liveness(11).partition_guards), (vec![], 1));
    world.run_for(secs(120));
    let downs: Vec<_> = world.downs(11, Duration::ZERO).into_iter().map(|(at, _)| at).collect();
    assert_eq!(downs.len(), 11, "{downs:?}");
    assert!(downs.windows(2).all(|pair| pair[1] >= pair[0] + Duration::from_millis(200)), "{downs:?}");
    assert!((0..11).all(|n| world.downs(n, Duration::ZERO).len() == 1), "the others see one down");
    world.heal();
    world.expect_within(secs(10), World::all_alive);
}

#[test]
fn isolated_member_recovers_without_declaring_others_down() {
    let mut world = World::mesh(2, 12);
    let others: Vec<_> = (0..11).collect();
    world.cut(&[11], &others);
    world.run_for(secs(45));
    world.heal();
    world.expect_within(secs(5), World::all_alive);
    assert_eq!(world.downs(11, Duration::ZERO), []);
    assert_eq!(world.nodes[11].engine.identity().rejoin, 0);
}

#[test]
fn new_connection_revives_a_down_member() {
    let mut world = World::mesh(1, 5);
    world.cut(&[4], &[0, 1, 2, 3]);
    world.expect_within(secs(10), |world| world.all_see(4, State::Down));
    let node = world.nodes[4].id;
    world.input(0, Input::Link { node, up: true });
    assert_eq!(world.sees(0, 4), Some(State::Alive));
    assert_eq!(world.liveness(0).recoveries, 1);
    // A connection that exists already does not revive the member again.
    world.input(0, Input::Link { node, up: true });
    world.expect_within(secs(20), |world| world.sees(0, 4) == Some(State::Down));
}

#[test]
fn local_health_worsens_only_by_inconclusive_probes() {
    let mut world = World::mesh(2, 5);
    world.run_for(secs(5));
    assert_eq!(world.liveness(0).health, 0);
    // All relays confirm the requests: the target is at fault.
    world.kill(4);
    world.run_for(secs(4));
    let Liveness { probes_failed, health, indirect_probes, .. } = world.liveness(0);
    assert!(probes_failed > 0 && indirect_probes >= 3 && health == 0, "{probes_failed} {indirect_probes} {health}");
    // No relay responds: this node's network is at fault.
    world.cut(&[0], &[1, 2, 3]);
    world.run_for(secs(6));
    let ill = world.liveness(0).health;
    assert!((2..=8).contains(&ill), "{ill}");
    world.heal();
    world.run_for(secs(20));
    assert_eq!(world.liveness(0).health, 0);
}

/// Suspicion timeout in milliseconds at node 0, with this many confirmations. Only node 0 probes, so that the test
/// controls the confirmations.
fn suspected_for(seed: u64, confirm: usize) -> u128 {
    let mut world = World::new(seed);
    for n in 0..5 {
        world.settings.timings.probe_period = if n == 0 { Timings::default().probe_period } else { secs(3_600) };
        world.add(&format!("n{n}"));
    }
    (1..5).for_each(|n| world.dial(n, 0));
    world.expect_within(secs(10), World::all_alive);
    world.kill(4);
    world.expect_within(secs(10), |world| world.sees(0, 4) == Some(State::Suspect));
    (1..=confirm).for_each(|n| world.accuse(n, 0, 4, 0));
    world.run_until(secs(30), |world| world.sees(0, 4) == Some(State::Down)).unwrap().as_millis()
}

#[test]
fn suspicion_timeout_shrinks_with_confirmations() {
    for seed in sample(SEEDS) {
        let times = [0, 1, 2, 3].map(|confirm| suspected_for(seed, confirm));
        // From 7 s without confirmations to 1.2 s with three, in logarithmic steps (Lifeguard, section IV.B).
        for (took, expected) in times.into_iter().zip([7_000, 4_100, 2_403, 1_200]) {
            assert!(took.abs_diff(expected) <= 10, "seed {seed}: {times:?}");
        }
    }
}

#[test]
fn without_lifeguard_down_reports_are_accepted_at_once() {
    let mut world = World::new(1);
    world.settings.lifeguard = Lifeguard::Off;
    world.add_mesh(5);
    world.say(1, 0, 2, 0, SwimState::Down);
    assert_eq!(world.sees(0, 2), Some(State::Down));
    world.expect_within(secs(20), World::all_alive);
    world.kill(4);
    let took = world.run_until(secs(30), |world| world.all_see(4, State::Down));
    assert!(took.is_some_and(|took| took > secs(7)), "{took:?}");
    assert_eq!((world.liveness(0).stream_pings, world.liveness(0).health), (0, 0));
}

#[test]
fn members_change_states_only_in_valid_order() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 6);
        world.network.loss = 0.2;
        world.run_for(secs(10));
        world.cut(&[5], &[0, 1, 2]);
        world.run_for(secs(10));
        world.suspend(1);
        world.run_for(secs(10));
        world.resume(1);
        world.heal();
        world.network.loss = 0.0;
        world.expect_within(secs(30), World::all_alive);
        for node in &world.nodes {
            let mut states: BTreeMap<NodeId, State> = BTreeMap::new();
            for (at, event) in &node.events {
                let (member, to) = match event {
                    Event::MemberUp { node, .. } => (node, State::Alive),
                    Event::MemberSuspect { node, .. } => (node, State::Suspect),
                    Event::MemberDown { node, .. } => (node, State::Down),
                    _ => continue,
                };
                let from = states.insert(*member, to);
                let is_valid = matches!(
                    (from, to),
                    (None | Some(State::Suspect | State::Down), State::Alive)
                        | (Some(State::Alive), State::Suspect)
                        | (Some(State::Alive | State::Suspect), State::Down)
                );
                assert!(is_valid, "seed {seed}, {at:?}: {from:?} to {to:?}");
            }
            assert_eq!(node.engine.counters().swim_errors, 0, "seed {seed}");
        }
    }
}

/// Members that node `n` lists as flapping.
fn flapping(world: &World, n: usize) -> Vec<usize> {
    let view = world.nodes[n].engine.view();
    (0..world.nodes.len()).filter(|member| view.members[&world.nodes[*member].id].flapping).collect()
}

/// Whether node `n` treats the owner's endpoint as healthy.
fn healthy(world: &World, n: usize, name: &str, owner: usize) -> bool {
    let view = world.nodes[n].engine.view();
    let of_owner = |endpoint: &&starling_proto::Endpoint| endpoint.key.node == world.nodes[owner].id;
    view.services[&name.parse().unwrap()].iter().find(of_owner).is_some_and(starling_proto::Endpoint::is_healthy)
}

#[test]
fn flapping_member_is_used_only_without_alternatives() {
    for seed in sample(FLAPPING_SEEDS) {
        let mut world = World::mesh(seed, 8);
        for n in [6, 7] {
            world.offer(n, "orders");
        }
        world.offer(7, "billing");
        world.run_for(secs(2));
        world.set_ingress_loss(&[7], 0.8);
        let out = |world: &World| (0..7).all(|n| flapping(world, n) == [7] || world.sees(n, 7) == Some(State::Down));
        world.expect_within(secs(30), out);
        let mut listed = 0;
        for _ in 0..30 {
            world.run_for(secs(1));
            for n in 0..7 {
                assert_eq!(flapping(&world, n), [7], "seed {seed}, node {n}");
                if world.sees(n, 7).is_some_and(State::is_up) {
                    listed += 1;
                    assert!(!healthy(&world, n, "orders", 7) && healthy(&world, n, "orders", 6), "seed {seed}");
                    assert!(healthy(&world, n, "billing", 7), "nobody else offers it");
                }
            }
        }
        assert!(listed > 0, "it is not dead");
        let counters = world.nodes[0].engine.counters().liveness;
        assert_eq!((counters.flapping, world.nodes[0].engine.sizes().flapping), (1, 1), "seed {seed}");
        world.set_ingress_loss(&[], 0.0);
        let steady = |world: &World| (0..7).all(|n| flapping(world, n).is_empty() && healthy(world, n, "orders", 7));
        world.expect_within(secs(35), steady);
        assert!(world.count(0, |event| matches!(event, Event::MemberStable { name, .. } if name == "n7")) > 0);
    }
}

#[test]
fn deaf_or_suspended_member_makes_no_other_member_flapping() {
    for seed in sample(FLAPPING_SEEDS) {
        let mut world = World::mesh(seed, 12);
        // Node 11 receives nothing; node 10 is suspended repeatedly.
        world.set_ingress_loss(&[11], 1.0);
        for _ in 0..6 {
            world.suspend(10);
            world.run_for(secs(8));
            world.resume(10);
            world.run_for(secs(3));
        }
        for n in 0..10 {
            let flapping = flapping(&world, n);
            assert!(flapping.iter().all(|flapping| *flapping >= 10), "seed {seed}: {flapping:?}");
        }
    }
}

#[test]
fn members_are_not_avoided_when_many_are_flapping() {
    let mut max_flapping = 0;
    for seed in sample(FLAPPING_SEEDS) {
        let mut world = World::mesh(seed, 9);
        world.set_ingress_loss(&[5, 6, 7, 8], 0.8);
        for _ in 0..90 {
            world.run_for(secs(1));
            for n in 0..5 {
                assert!(flapping(&world, n).len() <= 3, "seed {seed}: {:?}", flapping(&world, n));
                max_flapping = max_flapping.max(world.nodes[n].engine.sizes().flapping);
            }
        }
    }
    assert!(max_flapping > 3, "{max_flapping}");
}

#[test]
fn restart_resets_flapping() {
    let mut world = World::mesh(2, 8);
    world.set_ingress_loss(&[7], 0.8);
    world.expect_within(secs(30), |world| flapping(world, 0) == [7]);
    world.set_ingress_loss(&[], 0.0);
    world.kill(7);
    world.restart(7, 2_000, 0);
    world.expect_within(secs(5), |world| world.all_alive() && (0..7).all(|n| flapping(world, n).is_empty()));
}
