//! Which node is a member: refused joins, limits on join states, two nodes with one name or one key, and the expiry
//! and renewal of certificates.

use std::time::Duration;

use prost::Message;
use starling_proto::mesh::v1;
use starling_proto::testing::sample;
use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId};

use super::{World, credential, credential_for, key, peer, secs, spiffe};
use crate::sim::LIFETIME;
use crate::{ConnectedPeer, Event, Input, Refusal, State};

const SEEDS: std::ops::Range<u64> = 0..24;

#[test]
fn member_above_the_limit_is_refused() {
    let mut world = World::new(1);
    world.settings.member_limit = 3;
    for n in 0..4 {
        world.add(&format!("n{n}"));
    }
    world.dial(1, 0);
    world.dial(2, 0);
    world.run_for(secs(2));
    world.dial(3, 0);
    world.run_for(secs(1));
    assert_eq!(world.nodes[0].refused, [Refusal::MemberLimit { limit: 3 }]);
    assert!(world.nodes[0].refused[0].to_string().contains("3 members"));
    assert_eq!(world.sees(0, 3), None);
    // A member that is down frees its place.
    world.kill(2);
    world.run_for(secs(8));
    world.dial(3, 0);
    world.expect_within(secs(3), World::all_alive);
}

#[test]
fn full_mesh_accepts_known_members_again() {
    let mut world = World::new(1);
    world.settings.member_limit = 500;
    let joining: Vec<_> = (0..501).map(|n| world.add(&format!("n{n}"))).collect();
    let join = |world: &mut World, n: usize| {
        let state = world.nodes[n].engine.join_state(None);
        world.input(0, Input::Joined { peer: peer(&format!("n{n}")), state });
        world.nodes[0].refused.len()
    };
    for n in &joining[1..500] {
        assert_eq!(join(&mut world, *n), 0, "member {}", n + 1);
    }
    assert_eq!(join(&mut world, 500), 1);
    assert_eq!(world.nodes[0].refused, [Refusal::MemberLimit { limit: 500 }]);
    assert_eq!((world.sees(0, 499), world.sees(0, 500)), (Some(State::Alive), None));
    assert_eq!((join(&mut world, 1), join(&mut world, 499)), (1, 1));
    assert_eq!(world.nodes[0].engine.view().members.len(), 500);
}

#[test]
fn second_node_with_the_name_of_a_live_member_is_refused() {
    let mut world = World::new(1);
    let a = world.add("a");
    let b = world.add("b");
    let c = world.add("b");
    world.dial(b, a);
    world.run_for(secs(1));
    world.dial(c, a);
    world.run_for(secs(1));
    let address = world.nodes[b].address.quic();
    let refusal = Refusal::NameTaken { name: spiffe("b"), holder: world.nodes[b].id, address };
    assert_eq!(world.nodes[a].refused, std::slice::from_ref(&refusal));
    assert!(refusal.to_string().starts_with("two nodes with one name"));
    assert_eq!((world.sees(a, c), world.sees(a, b)), (None, Some(State::Alive)));
    // Neither is a second node with this node's name accepted.
    let twin = world.add("a");
    world.dial(twin, a);
    world.run_for(secs(1));
    assert!(matches!(&world.nodes[a].refused[1], Refusal::NameTaken { holder, .. } if *holder == world.nodes[a].id));
}

#[test]
fn name_of_a_down_member_is_free() {
    let mut world = World::new(1);
    let a = world.add("a");
    let b = world.add("b");
    let c = world.add("b");
    world.dial(b, a);
    world.run_for(secs(1));
    world.kill(b);
    world.run_for(secs(8));
    world.dial(c, a);
    world.expect_within(secs(1), World::all_alive);
}

#[test]
fn malformed_join_state_is_refused() {
    let mut world = World::new(1);
    let a = world.add("a");
    let b = world.add("b");
    let c = world.add("c");
    let good = world.nodes[b].engine.join_state(None);
    let other = world.nodes[c].engine.join_state(None);
    let own = world.nodes[a].engine.join_state(None);
    let mut refuse = |change: &dyn Fn(&mut v1::JoinState), name: &str, code: &str| {
        let mut state = good.clone();
        change(&mut state);
        world.input(a, Input::Joined { peer: peer(name), state });
        assert_eq!(world.nodes[a].refused.last().map(Refusal::code), Some(code));
    };
    refuse(&|state| state.version = 2, "b", "version");
    refuse(&|state| state.identity = None, "b", "malformed");
    refuse(&|state| state.incarnation = 1 << 20, "b", "malformed");
    refuse(&|state| state.credential = b"bad".as_slice().into(), "b", "credential");
    refuse(&|state| state.credential = credential(&key(2), "c"), "b", "credential");
    refuse(&|state| state.identity = other.identity.clone(), "b", "credential");
    refuse(&|_| {}, "c", "other-name");
    refuse(&|state| *state = own.clone(), "a", "self");
    assert_eq!(world.nodes[a].engine.view().members.len(), 1);
    let codes: Vec<_> = world.nodes[a].engine.counters().refused.into_iter().collect();
    assert_eq!(codes, [("credential", 3), ("malformed", 2), ("other-name", 1), ("self", 1), ("version", 1)]);
}

#[test]
fn credential_of_another_key_introduces_and_moves_no_node() {
    let mut world = World::mesh(1, 3);
    let real = *world.nodes[1].engine.identity();
    let thief = NodeId::from_public_key(b"thief");
    let address = NodeAddress { ip: [192, 0, 2, 1].into(), ..real.address };
    let mut state = world.nodes[1].engine.join_state(None);
    let moved = MemberIdentity { address, generation: Generation(real.generation.0 + 1), ..real };
    state.identity = Some((&moved).into());
    // Certificates for the name of the member: for another gossip key, and one of 0.1.0, which names none.
    let certificates =
        [ConnectedPeer { key: Some(thief), ..peer("n1") }, ConnectedPeer { fingerprint: [9; 32], ..peer("n1") }];
    for certificate in &certificates {
        world.input(0, Input::Joined { peer: certificate.clone(), state: state.clone() });
        assert_eq!(world.nodes[0].refused.last(), Some(&Refusal::OtherKey));
    }
    world.run_for(secs(20));
    assert_eq!(world.nodes[0].engine.view().members[&real.node_id].address, real.address);
    assert!(world.all_alive(), "{}", world.table());
    // Neither does it keep a member alive that is down.
    state.identity = Some((&real).into());
    world.kill(1);
    world.expect_within(secs(20), |world| world.sees(0, 1) == Some(State::Down));
    world.input(0, Input::Joined { peer: certificates[0].clone(), state: state.clone() });
    assert_eq!(world.sees(0, 1), Some(State::Down));
    // A certificate without a key may have been replaced since the connection was made.
    world.input(0, Input::Joined { peer: certificates[1].clone(), state });
    assert_eq!(world.sees(0, 1), Some(State::Alive));
}

#[test]
fn remembered_generation_without_proof_is_ignored() {
    let mut world = World::mesh(1, 2);
    let before = *world.nodes[0].engine.identity();
    let mut state = world.nodes[1].engine.join_state(None);
    state.remembered_generation = u32::MAX;
    world.input(0, Input::Joined { peer: peer("n1"), state });
    assert_eq!(*world.nodes[0].engine.identity(), before);
}

/// A join state of node 1 with a record that node 0 signed in a generation.
fn remembering(world: &World, generation: u32) -> Input {
    let mut state = world.nodes[1].engine.join_state(None);
    let mut catalog = crate::catalog::Catalog::new(world.nodes[0].id, Generation(generation));
    let value = catalog.set("node", v1::NodeRecord::default().encode_to_vec().into(), &key(0)).unwrap();
    state.records.push(v1::SignedValue::decode(value).unwrap());
    state.remembered_generation = generation;
    Input::Joined { peer: peer("n1"), state }
}

#[test]
fn two_nodes_with_one_key_do_not_raise_generations_in_turn() {
    let mut world = World::mesh(1, 2);
    let first = remembering(&world, 5_000);
    world.input(0, first);
    assert_eq!(world.nodes[0].engine.identity().generation, Generation(5_001));
    let second = remembering(&world, 6_000);
    world.input(0, second);
    assert_eq!(world.nodes[0].engine.identity().generation, Generation(5_001));
    let named = Event::KeyInUse { generation: Generation(6_000), address: None };
    assert!(world.nodes[0].events.iter().any(|(_, event)| *event == named));
}

#[test]
fn node_learns_of_a_copy_of_its_key_by_pongs() {
    let mut world = World::mesh(1, 2);
    let own = *world.nodes[0].engine.identity();
    let at = |quic_port, generation| MemberIdentity {
        generation: Generation(generation),
        address: NodeAddress { quic_port, ..own.address },
        ..own
    };
    let port = own.address.quic_port;
    let generation = own.generation.0;
    let key_events = |world: &World| world.count(0, |event| matches!(event, Event::KeyInUse { .. }));
    // (identity as node 1 reports it, number of events after that)
    for (known, times) in [
        (at(port, generation), 0),
        (at(port + 1, generation - 1), 0),
        // An earlier process of this node with a wrong clock: a state exchange raises the generation.
        (at(port, generation + 1), 0),
        (at(port + 1, generation + 1), 1),
        (at(port + 1, generation + 1), 1),
    ] {
        let pong = v1::Pong { asker: Some((&known).into()), ..world.nodes[1].engine.pong(None) };
        let node = world.nodes[1].id;
        world.input(0, Input::Pong { node, pong: Some(pong) });
        assert_eq!(key_events(&world), times, "{known:?}");
    }
    assert_eq!(*world.nodes[0].engine.identity(), own, "nothing is done about it");
    let knows = world.nodes[1].engine.pong(Some(own.node_id)).asker.map(|wire| MemberIdentity::try_from(&wire));
    assert_eq!(knows.unwrap().unwrap(), own);
}

#[test]
fn join_state_with_too_many_refusals_is_truncated() {
    let mut world = World::mesh(1, 2);
    let mut state = world.nodes[1].engine.join_state(None);
    let stranger = world.add("stranger");
    let mut member = world.nodes[1].engine.resolve(&[world.nodes[0].id]).members[0].clone();
    member.identity = world.nodes[stranger].engine.join_state(None).identity;
    let with_id = |n: u32| {
        let mut member = member.clone();
        member.identity.as_mut().unwrap().node_id =
            starling_proto::NodeId::from_public_key(&n.to_be_bytes()).to_bytes();
        member
    };
    state.members = (0..10_000).map(with_id).collect();
    state.records = vec![v1::SignedValue::default(); 10_000];
    world.input(0, Input::Joined { peer: peer("n1"), state });
    let counters = world.nodes[0].engine.counters();
    assert_eq!(counters.refused, [("credential", 17)].into());
    assert_eq!(counters.records_rejected, 257);
    assert_eq!(world.sees(0, 1), Some(State::Alive));
}

#[test]
fn join_state_with_too_many_records_of_one_owner_is_truncated() {
    let mut world = World::mesh(1, 2);
    let mut state = world.nodes[1].engine.join_state(None);
    let owner = *world.nodes[1].engine.identity();
    let mut catalog = crate::catalog::Catalog::new(owner.node_id, owner.generation);
    let protocol_version = starling_proto::release::PROTOCOL;
    let body = |n: u32| v1::NodeRecord { shards: n, protocol_version, ..Default::default() }.encode_to_vec().into();
    let mut sign = |n| v1::SignedValue::decode(catalog.set("node", body(n), &key(1)).unwrap()).unwrap();
    state.records = (1..=1_000).map(&mut sign).collect();
    world.input(0, Input::Joined { peer: peer("n1"), state });
    let counters = world.nodes[0].engine.counters();
    assert_eq!(counters.records_rejected, 1);
    let known = world.nodes[0].engine.catalog().values_of(owner.node_id).map(|value| value.sequence).max();
    assert_eq!(known, Some(crate::catalog::MAX_KEYS as u64));
    // Newer records still arrive by other ways.
    let newest = sign(1_001).encode_to_vec().into();
    world.input(0, Input::Value { owner: owner.node_id, key: "node".to_owned(), value: newest });
    let known = world.nodes[0].engine.catalog().values_of(owner.node_id).find(|value| value.key == "node").unwrap();
    assert_eq!(known.sequence, 1_001);
}

#[test]
fn counter_floor_of_a_third_party_does_not_block_a_member() {
    let mut world = World::mesh(1, 2);
    let c = world.add("c");
    world.dial(c, 1);
    world.run_for(Duration::from_millis(50));
    // Node 1 claims that all packet counters of the other members are used up.
    let d = world.add("d");
    let mut state = world.nodes[1].engine.join_state(None);
    for member in &mut state.members {
        member.counter_floor = u64::MAX;
    }
    world.input(d, Input::Joined { peer: peer("n1"), state });
    world.dial(d, 1);
    world.expect_within(secs(10), World::all_alive);
}

#[test]
fn repeated_join_changes_nothing() {
    let mut world = World::mesh(1, 2);
    world.run_for(secs(1));
    let view = world.nodes[0].engine.view();
    for _ in 0..5 {
        world.dial(1, 0);
        world.run_for(Duration::from_millis(100));
    }
    assert_eq!(world.nodes[0].engine.view(), view);
    assert_eq!(world.count(0, |event| matches!(event, Event::MemberUp { .. })), 1);
}

/// A mesh of "a", "c", "d" and a "b" with `keys[0]`, and a second "b" with `keys[1]` that has not started. Returns the
/// numbers of both.
fn replaced(seed: u64, keys: [usize; 2], generation: u32) -> (World, [usize; 2]) {
    let mut world = World::new(seed);
    for name in ["a", "c", "d"] {
        world.add(name);
    }
    let old = world.add_with("b", keys[0], 1_000);
    (1..4).for_each(|n| world.dial(n, 0));
    world.expect_within(secs(10), World::all_alive);
    world.offer(old, "orders");
    world.level();
    let new = world.add_with("b", keys[1], generation);
    world.kill(new);
    (world, [old, new])
}

/// Nodes whose instances are in the view of node `n`.
fn endpoints(world: &World, n: usize) -> Vec<usize> {
    let view = world.nodes[n].engine.view();
    let owner_of = |endpoint: &starling_proto::Endpoint| {
        world.nodes.iter().position(|node| node.address.quic() == endpoint.address).unwrap()
    };
    view.services.values().flat_map(|endpoints| endpoints.iter().map(owner_of)).collect()
}

#[test]
fn replacement_takes_over_the_name_of_a_dead_host() {
    for seed in sample(SEEDS) {
        for keys in [[10, 11], [11, 10]] {
            let (mut world, [old, new]) = replaced(seed, keys, 2_000);
            let connected = world.nodes[old].id;
            world.kill(old);
            // Before any, after some and after all members detected the failure.
            world.run_for(Duration::from_millis(seed * 400));
            world.restart(new, 2_000, 0);
            world.offer(new, "orders");
            let only = |world: &World| {
                (0..3).all(|n| {
                    world.sees(n, new) == Some(State::Alive)
                        && world.sees(n, old) == Some(State::Left)
                        && endpoints(world, n) == [new]
                })
            };
            // The driver dials a seed again after a refusal.
            let joined = (0..15).find_map(|_| {
                world.dial(new, 0);
                world.run_until(secs(1), only)
            });
            assert!(joined.is_some(), "seed {seed}, keys {keys:?}{}", world.table());
            // A connection to the predecessor changes nothing.
            for n in 0..3 {
                world.input(n, Input::Link { node: connected, up: true });
            }
            world.run_for(secs(30));
            assert!(only(&world), "seed {seed}, keys {keys:?}{}", world.table());
        }
    }
}

#[test]
fn replaced_host_stays_out_while_its_replacement_is_up() {
    for seed in sample(SEEDS) {
        for keys in [[10, 11], [11, 10]] {
            let (mut world, [old, new]) = replaced(seed, keys, 2_000);
            world.suspend(old);
            world.expect_within(secs(30), |world| world.sees(0, old) == Some(State::Down));
            world.run_for(secs(5));
            world.restart(new, 2_000, 0);
            world.offer(new, "orders");
            world.run_for(secs(5));
            world.resume(old);
            world.run_for(secs(15));
            let states = |world: &World| [old, new].map(|n| (0..3).map(|by| world.sees(by, n)).collect::<Vec<_>>());
            let expected = [State::Left, State::Alive].map(|state| vec![Some(state); 3]);
            assert_eq!(states(&world), expected, "seed {seed}, keys {keys:?}");
            let displaced =
                |world: &World, n: usize| world.nodes[n].engine.identity_conflict(world.now).map(|by| by.node_id);
            assert_eq!(displaced(&world, old), Some(world.nodes[new].id), "seed {seed}, keys {keys:?}");
            assert_eq!(displaced(&world, new), None);
            // Now the name is free.
            world.kill(new);
            let back = |world: &World| (0..3).all(|n| world.sees(n, old) == Some(State::Alive));
            world.expect_within(secs(40), back);
            world.run_for(secs(10));
            assert!(back(&world) && displaced(&world, old).is_none(), "{}", world.table());
        }
    }
}

/// Whether all other running nodes list node `n` as the member with the key of node 1.
fn is_member(world: &World, n: usize) -> bool {
    let others = (0..world.nodes.len()).filter(|by| world.nodes[*by].up && world.nodes[*by].id != world.nodes[1].id);
    others.into_iter().all(|by| {
        let member = &world.nodes[by].engine.view().members[&world.nodes[1].id];
        (member.state, member.address) == (State::Alive, world.nodes[n].address)
    })
}

#[test]
fn member_keeps_its_place_beside_a_copy_of_its_host() {
    for seed in sample(0..6) {
        let size = if seed % 2 == 0 { 2 } else { 5 };
        let mut world = World::mesh(seed, size);
        world.offer(1, "orders");
        world.level();
        // A restored backup, or a cloned image: the same key and name at another address.
        let copy = world.add_with("n1", 1, 2_000);
        world.offer(copy, "orders");
        // The driver dials seeds and earlier members again after a refusal.
        let retry = |world: &mut World, seconds: u64| {
            for _ in 0..seconds {
                (0..size).filter(|n| *n != 1).for_each(|n| world.dial(copy, n));
                world.run_for(secs(1));
                assert!(!is_member(world, copy), "seed {seed}{}", world.table());
            }
        };
        retry(&mut world, 20);
        assert!(is_member(&world, 1), "seed {seed}{}", world.table());
        let refused = world.nodes[0].refused.last();
        assert!(matches!(refused, Some(Refusal::KeyTaken { .. })), "seed {seed}: {refused:?}");
        assert!(world.nodes[1].engine.identity_conflict(world.now).is_none(), "seed {seed}");
        assert_eq!(endpoints(&world, 0), [1], "seed {seed}");
        // The member restarts, for example for an upgrade.
        if seed % 3 == 0 {
            world.input(1, Input::Leave { reason: String::new() });
            world.run_for(secs(1));
        }
        world.kill(1);
        retry(&mut world, 30);
        world.restart(1, 3_000, 0);
        world.expect_within(secs(5), |world| is_member(world, 1));
        retry(&mut world, 5);
        assert!(is_member(&world, 1), "seed {seed}{}", world.table());
        if seed > 1 {
            continue;
        }
        // The copy takes its place once it is gone for good.
        world.kill(1);
        world.run_for(secs(11 * 60));
        world.dial(copy, 0);
        world.expect_within(secs(5), |world| is_member(world, copy));
    }
}

#[test]
fn host_that_was_replaced_while_it_was_cut_off_returns_after_the_copy_stops() {
    for seed in sample(0..8) {
        for leaves in [true, false] {
            let mut world = World::mesh(seed, if seed % 2 == 0 { 2 } else { 5 });
            let size = world.nodes.len();
            world.offer(1, "orders");
            world.level();
            let others = || (0..size).filter(|n| *n != 1);
            world.cut(&[1], &others().collect::<Vec<_>>());
            world.expect_within(secs(30), |world| others().all(|n| world.sees(n, 1) == Some(State::Down)));
            let copy = world.add_with("n1", 1, 2_000);
            world.dial(copy, 0);
            world.run_for(secs(2));
            world.heal();
            world.run_for(Duration::from_millis(15_000 + seed * 300));
            // Its records prove to the original which generation it has to exceed.
            world.level();
            let member = |world: &World, n: usize| world.nodes[n].engine.view().members[&world.nodes[1].id].clone();
            for n in others() {
                assert_eq!(
                    member(&world, n).address,
                    world.nodes[copy].address,
                    "seed {seed}: they do not replace each other"
                );
            }
            let is_ignored = |n: usize| world.nodes[n].engine.identity_conflict(world.now).is_some();
            assert_eq!((is_ignored(1), is_ignored(copy)), (true, false), "seed {seed}: the original knows it");
            let names_both = |n| world.count(n, |event| matches!(event, Event::KeyShared { .. })) > 0;
            assert!(others().any(names_both), "seed {seed}");
            if leaves {
                world.input(copy, Input::Leave { reason: String::new() });
                world.run_for(secs(1));
            }
            world.kill(copy);
            let back = |world: &World| {
                others().all(|n| {
                    let member = member(world, n);
                    member.state == State::Alive && member.address == world.nodes[1].address
                })
            };
            world.expect_within(secs(if leaves { 5 } else { 12 }), back);
            world.level();
            assert!(others().all(|n| endpoints(&world, n) == [1]), "seed {seed}: its service is offered there");
            world.run_for(secs(20));
            assert!(back(&world) && world.nodes[1].engine.identity_conflict(world.now).is_none(), "seed {seed}");
        }
    }
}

#[test]
fn host_with_a_new_address_returns_when_its_old_one_is_down() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, if seed % 2 == 0 { 2 } else { 5 });
        world.kill(1);
        world.run_for(Duration::from_millis(seed * 100));
        let moved = world.add_with("n1", 1, 2_000);
        // Once: the member that refuses it dials it later.
        world.dial(moved, 0);
        world.expect_within(secs(15), |world| is_member(world, moved));
    }
}

#[test]
fn key_of_a_live_member_is_refused_under_another_name() {
    for seed in sample(SEEDS) {
        let mut world = World::mesh(seed, 4);
        // The thief has the gossip key of node 1.
        let thief = world.add_with("x", 1, 2_000);
        let owner_is_member = |world: &World| {
            (0..4).filter(|n| *n != 1).all(|n| {
                let member = &world.nodes[n].engine.view().members[&world.nodes[1].id];
                (member.state, member.address, &*member.name) == (State::Alive, world.nodes[1].address, "n1")
            })
        };
        for n in [0, 1, 2] {
            world.dial(thief, n);
            world.run_for(secs(1));
            let refused = world.nodes[n].refused.last();
            assert!(matches!(refused, Some(Refusal::KeyTaken { owner, .. }) if owner.node() == "n1"), "{refused:?}");
        }
        // The thief lists no member that refuses it.
        world.dial(3, thief);
        world.run_for(secs(1));
        assert_eq!(world.nodes[thief].engine.view().members.len(), 1, "seed {seed}");
        assert!(world.nodes[thief].engine.identity_conflict(world.now).is_some(), "seed {seed}");
        // Its packets do not change the member's address.
        let mut state = world.nodes[2].engine.join_state(None);
        state.members.clear();
        world.input(thief, Input::Joined { peer: super::peer("n2"), state });
        world.run_for(secs(20));
        assert!(owner_is_member(&world), "{}", world.table());
        assert!(world.nodes[1].engine.identity_conflict(world.now).is_none(), "seed {seed}");
        // The owner restarts.
        world.kill(1);
        world.run_for(secs(60));
        world.dial(thief, 0);
        world.run_for(secs(5));
        world.restart(1, 3_000, 0);
        world.dial(1, 0);
        world.expect_within(secs(15), owner_is_member);
    }
}

/// Three members; the certificate of the last one expires first.
fn mesh() -> World {
    let mut world = World::new(1);
    for (n, issued_at) in [9, 9, 1].into_iter().enumerate() {
        world.settings.certified.1 = issued_at;
        world.add(&format!("n{n}"));
        if n > 0 {
            world.dial(n, 0);
        }
    }
    world.expect_within(secs(10), World::all_alive);
    world.offer(2, "orders");
    world
}

/// Sets the wall clocks of all nodes and runs the simulation.
fn run_from(world: &mut World, unix: u64, seconds: u64) {
    for second in (0..seconds).step_by(5) {
        for n in 0..world.nodes.len() {
            world.input(n, Input::WallClock(unix + second));
        }
        world.run_for(secs(5));
    }
}

#[test]
fn member_with_expired_certificate_is_down_until_renewal() {
    let mut world = mesh();
    run_from(&mut world, LIFETIME - 60, 50);
    assert!(world.all_see(2, State::Alive), "{}", world.table());
    // The clock of node 0 is ahead: only that node treats the member as down.
    world.input(0, Input::WallClock(LIFETIME));
    assert_eq!((world.sees(0, 2), world.sees(1, 2)), (Some(State::Down), Some(State::Alive)));
    let ended = world.nodes[2].id;
    world.input(0, Input::Link { node: ended, up: true });
    assert_eq!(world.sees(0, 2), Some(State::Down), "a connection that is still open does not count");
    for minute in 0..10 {
        run_from(&mut world, LIFETIME + 60 * minute, 60);
        assert!(world.all_see(2, State::Down), "minute {minute}: {}", world.table());
    }
    assert_eq!(world.count(1, |event| matches!(event, Event::CertificateExpired { .. })), 1);
    assert!(world.nodes[0].engine.view().services.is_empty(), "nothing is offered by a member that is down");

    let renewed = credential_for(&key(2), "n2", &["*/*"], 3);
    world.input(2, Input::Credential(renewed));
    world.expect_within(secs(30), World::all_alive);
}

#[test]
fn service_is_withdrawn_by_a_certificate_from_the_same_second() {
    let mut world = mesh();
    let is_offered = |world: &World| !world.nodes[0].engine.view().services.is_empty();
    world.expect_within(secs(10), is_offered);

    world.input(2, Input::Credential(credential_for(&key(2), "n2", &["stock"], 1)));
    world.expect_within(secs(10), |world| !is_offered(world));
}

#[test]
fn renewed_certificate_is_requested_before_expiry() {
    let mut world = mesh();
    run_from(&mut world, LIFETIME - 600, 60);
    let renewed = credential_for(&key(2), "n2", &["*/*"], 3);
    // All announces of the new certificate are lost.
    world.network.loss = 1.0;
    world.input(2, Input::Credential(renewed));
    world.network.loss = 0.0;
    run_from(&mut world, LIFETIME - 500, 600);
    assert!(world.all_see(2, State::Alive), "{}", world.table());
    let ended = |n| world.count(n, |event| matches!(event, Event::CertificateExpired { .. }));
    assert_eq!((ended(0), ended(1)), (0, 0));
}

#[test]
fn certificate_from_a_time_with_wrong_clocks_is_replaced_by_an_earlier_one() {
    let mut world = mesh();
    let end_of_certificate = |world: &World| {
        let view = world.nodes[0].engine.view();
        view.members[&world.nodes[2].id].certificate.as_ref().map(|certificate| certificate.not_after / LIFETIME)
    };
    // All clocks are ahead while the member renews its certificate, and right again for the next one.
    run_from(&mut world, 200, 5);
    world.input(2, Input::Credential(credential_for(&key(2), "n2", &["*/*"], 200)));
    world.expect_within(secs(30), |world| end_of_certificate(world) == Some(200));
    run_from(&mut world, 100, 5);
    world.input(2, Input::Credential(credential_for(&key(2), "n2", &["*/*"], 100)));
    world.expect_within(secs(30), |world| end_of_certificate(world) == Some(100));
    assert!(world.all_see(2, State::Alive), "{}", world.table());
}
