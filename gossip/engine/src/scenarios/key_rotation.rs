//! Rotation of the group keys in a running mesh.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_proto::Generation;
use starling_proto::mesh::v1;
use starling_proto::testing::sample;

use super::{Forged, GROUP_KEY, World, key, secs};
use crate::sim::administrator;
use crate::{Event, Input, KeyringStatement, Rejection, Seeds, SigningKey, StatementError, Violation};

const SEEDS: std::ops::Range<u64> = 0..8;
const NEW_KEY: [u8; 32] = [43; 32];

fn first() -> KeyringStatement {
    KeyringStatement::from_files("demo.example".parse().unwrap(), &[(1, GROUP_KEY)]).unwrap()
}

fn signed(statement: &KeyringStatement, by: &SigningKey) -> v1::KeyringState {
    let keys = [(1, GROUP_KEY), (2, NEW_KEY)].into_iter().filter(|(epoch, _)| statement.key(*epoch).is_some());
    let keys = keys.map(|(epoch, key)| v1::GroupKey { epoch, key: key.to_vec().into() });
    let signed = statement.signed_by(by.public_key(), |message| by.sign(message));
    v1::KeyringState { signed: Some(signed), keys: keys.collect() }
}

/// Install, use, remove.
fn rotation() -> [v1::KeyringState; 3] {
    let installed = first().install(&NEW_KEY, 1).unwrap();
    let used = installed.use_epoch(2, 2).unwrap();
    let removed = used.remove(1, 3).unwrap();
    [installed, used, removed].map(|statement| signed(&statement, &administrator()))
}

impl World {
    fn operate(&mut self, n: usize, state: &v1::KeyringState) {
        assert_eq!(self.nodes[n].engine.check_keys(state), Ok(true));
        self.input(n, Input::Keys { from: None, state: state.clone() });
    }

    fn revision(&self, n: usize) -> u64 {
        self.nodes[n].engine.key_report().revision
    }

    fn all_at(&self, revision: u64) -> bool {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].up).all(|n| self.revision(n) == revision)
    }

    /// Rejected datagrams that could not be decrypted.
    fn unopened(&self) -> u64 {
        let rejected_for =
            |reason| self.nodes.iter().filter_map(move |node| node.engine.counters().rejected.get(&reason).copied());
        rejected_for(Rejection::Epoch).chain(rejected_for(Rejection::Unsealed)).sum()
    }
}

#[test]
fn overlapping_rotation_steps_lose_no_packets() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 24);
        for (n, state) in rotation().iter().enumerate() {
            // Three operators, none of whom waits for the previous step to spread.
            world.operate(5 * n, state);
            world.run_for(Duration::from_millis(20));
        }
        world.expect_within(secs(3), |world| world.all_at(3));
        world.run_for(secs(20));
        // Each packet names the epoch of its key.
        let captured = world.capture(secs(5));
        assert!(captured.iter().all(|(_, _, bytes)| bytes[1..5] == 2_u32.to_be_bytes()), "seed {seed}");
        assert_eq!(world.unopened(), 0, "seed {seed}");
        assert!(world.all_alive(), "{}", world.table());
        let doubted = |event: &Event| matches!(event, Event::MemberSuspect { .. } | Event::MemberDown { .. });
        assert!((0..24).all(|n| world.count(n, doubted) == 0), "seed {seed}");
        let report = world.nodes[0].engine.key_report();
        assert!(report.peers.values().all(|peer| peer.current && peer.accepts == [2]), "{report:?}");
        assert_eq!((report.in_use, report.keys.len(), report.retired), (2, 1, vec![]));
    }
}

#[test]
fn rotation_step_spreads_in_three_seconds_despite_packet_loss() {
    for seed in sample(0..3) {
        let mut world = World::mesh(seed, 24);
        world.network.loss = 0.1;
        for (n, state) in rotation().iter().enumerate() {
            world.operate(n, state);
            world.expect_within(secs(3), |world| world.all_at(n as u64 + 1));
        }
        world.run_for(secs(15));
        assert_eq!(world.unopened(), 0, "seed {seed}");
    }
}

#[test]
fn member_that_missed_a_rotation_gets_packets_with_its_old_key() {
    let mut world = World::mesh(8, 6);
    world.block_quic(true);
    for state in &rotation()[..2] {
        world.operate(0, state);
    }
    world.run_for(secs(30));
    assert_eq!((world.revision(0), world.revision(1)), (2, 0));
    assert!(world.all_alive(), "{}", world.table());
    assert_eq!(world.unopened(), 0);
    world.block_quic(false);
    // Exchanges are tried again, at least once a minute.
    world.expect_within(secs(90), |world| world.all_at(2));
}

#[test]
fn partitioned_member_gets_new_keys_after_heal() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 9);
        let few = [7, 8];
        let many = [0, 1, 2, 3, 4, 5, 6];
        world.cut(&few, &many);
        for state in &rotation() {
            world.operate(0, state);
            world.run_for(secs(15));
        }
        assert_eq!((world.revision(1), world.revision(7)), (3, 0));
        world.heal();
        world.expect_within(secs(12), |world| world.all_at(3) && world.all_alive());
    }
}

#[test]
fn restarted_node_with_old_keys_gets_new_ones_by_its_join() {
    let mut world = World::mesh(3, 5);
    world.kill(4);
    for state in &rotation() {
        world.operate(0, state);
    }
    world.run_for(secs(15));
    world.restart(4, 2_000, 1);
    world.expect_within(secs(1), |world| world.all_at(3) && world.all_alive());
    assert_eq!(world.unopened(), 0);
    // The node has persisted the keys.
    world.kill(4);
    world.block_quic(true);
    world.restart(4, 3_000, 1);
    assert_eq!(world.revision(4), 3);
}

#[test]
fn keys_survive_a_restart_of_the_whole_mesh() {
    let mut world = World::mesh(4, 5);
    for state in &rotation() {
        world.operate(0, state);
    }
    world.run_for(secs(5));
    (0..5).for_each(|n| world.kill(n));
    world.run_for(secs(60));
    (0..5).for_each(|n| world.start(n, Generation(2_000), Seeds::default()));
    (0..5).for_each(|n| world.dial(n, (n + 1) % 5));
    assert!(world.all_at(3));
    world.expect_within(secs(5), World::all_alive);
    assert_eq!(world.unopened(), 0);
}

#[test]
fn packets_with_a_removed_key_are_rejected_after_grace_period() {
    let mut world = World::mesh(5, 4);
    for state in &rotation() {
        world.operate(0, state);
    }
    world.run_for(secs(2));
    let unopened = |world: &World| world.nodes[1].engine.counters().rejected.get(&Rejection::Epoch).copied();
    let mut forged = Forged::new(&world, 3, 1);
    world.transmit(3, world.gossip(1), forged.seal());
    world.run_for(secs(1));
    assert_eq!(unopened(&world), None, "it is accepted for a moment after its removal");
    world.run_for(secs(10));
    forged.packet.counter += 1;
    world.transmit(3, world.gossip(1), forged.seal());
    world.run_for(secs(1));
    assert_eq!(unopened(&world), Some(1));
}

#[test]
fn keyring_statement_of_a_member_is_refused() {
    let mut world = World::mesh(6, 4);
    let member = key(2);
    let forged = signed(&first().install(&NEW_KEY, 1).unwrap(), &member);
    let mut renamed = forged.clone();
    renamed.signed.as_mut().unwrap().administrator = administrator().public_key().to_vec().into();
    let mut poisoned = rotation()[0].clone();
    poisoned.keys[1].key = vec![0xee; 32].into();
    let from = Some(world.nodes[2].id);
    let refused = [
        (forged, StatementError::UnknownAdministrator),
        (renamed, StatementError::Forged),
        (poisoned, StatementError::WrongKey(2)),
    ];
    for (state, error) in refused {
        world.input(0, Input::Keys { from, state });
        let refusal = Event::KeysRefused { from, error };
        assert!(world.nodes[0].events.iter().any(|(_, event)| *event == refusal), "{refusal:?}");
        assert_eq!(world.revision(0), 0);
    }
    let blamed = world.nodes[0].engine.violations();
    assert_eq!(blamed, [(world.nodes[2].id, [(Violation::ForgedKeys, 2)].into())].into());
    world.run_for(secs(5));
    assert!(world.all_at(0) && world.all_alive());
    assert_eq!(world.unopened(), 0);
}

#[test]
fn keyring_exchanges_are_rate_limited() {
    let mut world = World::mesh(7, 4);
    let mut forged = Forged::new(&world, 3, 0);
    world.kill(3);
    let exchanges = |world: &World| world.nodes[0].engine.counters().key_exchanges;
    // Node 3 claims a newer keyring in every packet and never responds.
    for _ in 0..600 {
        forged.packet.counter += 1;
        forged.packet.keyring = 7 << 16;
        world.deliver(3, 0, &forged);
        world.run_for(Duration::from_millis(100));
    }
    assert!((1..8).contains(&exchanges(&world)), "{}", exchanges(&world));
    let bearer = Some(world.nodes[3].id);
    for _ in 0..1_000 {
        world.input(0, Input::Keys { from: bearer, state: v1::KeyringState::default() });
    }
    assert!(world.nodes[0].engine.violations()[&world.nodes[3].id][&Violation::KeyFlood] > 900);
    // The rotation still works.
    let [installed, ..] = rotation();
    world.operate(1, &installed);
    world.expect_within(secs(5), |world| world.all_at(1));
}

#[test]
fn concurrent_rotations_in_a_partition_converge() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 8);
        world.cut(&[0, 1, 2, 3], &[4, 5, 6, 7]);
        for (n, at) in [(0, 10), (4, 20)] {
            let statement = first().install(&NEW_KEY, at).unwrap();
            world.operate(n, &signed(&statement, &administrator()));
        }
        world.run_for(secs(10));
        world.heal();
        world.expect_within(secs(30), World::all_alive);
        world.run_for(secs(10));
        let states: BTreeSet<Vec<u8>> =
            world.nodes.iter().map(|node| node.engine.keyring_state().signed.unwrap().signature.to_vec()).collect();
        assert_eq!(states.len(), 1, "seed {seed}");
        assert_eq!(world.unopened(), 0, "seed {seed}");
    }
}
