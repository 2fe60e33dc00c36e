//! One or two running nodes among more than 500 members. The others only join; `starling-sim` runs whole meshes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use starling_proto::mesh::v1;
use starling_proto::{MEMBER_LIMIT, NodeId};

use super::{World, secs};
use crate::catalog::wire;
use crate::sim::{credential_for, key, peer};
use crate::{Input, Output, Refusal, State};

const SEED: usize = 0;
const MOMENT: Duration = Duration::from_millis(100);

/// A running seed that has this many members, itself included. Each offers a service.
fn seed_of(members: usize) -> World {
    let mut world = World::new(1);
    world.settings.credential_size = 1_000;
    world.settings.checks_signatures = false;
    world.add("seed");

    for n in 1..members {
        world.add_stopped(&format!("n{n}"), n);
        world.offer(n, &format!("s{n}"));
    }
    join(&mut world, SEED, 1..members, false);
    world
}

/// Nodes that do not run send their states.
fn join(world: &mut World, receiver: usize, nodes: impl IntoIterator<Item = usize>, is_partial: bool) {
    let input = |n: usize| Input::Joined {
        peer: peer(&world.nodes[n].name),
        state: world.nodes[n].engine.state_for(None, is_partial),
    };
    let inputs: Vec<_> = nodes.into_iter().map(input).collect();
    world.input_all(receiver, inputs);
}

/// The nodes that a node is contacting respond, without their records.
fn respond_to_contacts(world: &mut World, node: usize, members: Range<usize>) -> usize {
    let engine = &world.nodes[node].engine;
    let contacted: BTreeSet<_> =
        engine.verified_nodes().into_iter().filter(|id| engine.quic_address(*id).is_none()).collect();

    let input = |n: usize| {
        let state = v1::JoinState { records: Vec::new(), ..world.nodes[n].engine.state_for(None, true) };
        Input::Joined { peer: peer(&world.nodes[n].name), state }
    };
    let inputs: Vec<_> = members.filter(|n| contacted.contains(&world.nodes[*n].id)).map(input).collect();
    world.input_all(node, inputs);
    contacted.len()
}

fn add_stopped(world: &mut World, name: &str) -> usize {
    world.add_stopped(name, world.nodes.len())
}

#[test]
fn join_loads_members_in_batches_and_ends_with_the_last_service() {
    let members = 1_500;
    let mut world = seed_of(members);
    let new = world.add("new");
    world.dial(new, SEED);
    world.run_until(secs(1), |world| world.nodes[new].engine.view().members.len() > 1).expect("it joins");

    // Only the seed responds to pulls and lookups.
    let deadline = world.now + secs(15);
    while world.nodes[new].engine.view().is_loading {
        assert!(world.now < deadline, "{} services", world.nodes[new].engine.view().services.len());
        assert!(respond_to_contacts(&mut world, new, 1..members) <= 512);
        world.run_for(MOMENT);
    }

    let engine = &world.nodes[new].engine;
    assert_eq!(engine.view().services.len(), members - 1);
    assert_eq!(engine.view().size_factor, 4);
    assert_eq!(engine.violations().into_values().next(), None);
}

#[test]
fn digests_during_a_join_cause_few_lookups() {
    let mut world = seed_of(1_200);
    let new = world.add("new");
    join(&mut world, new, [SEED], false);

    let mut messages = Vec::new();
    let seed = &mut world.nodes[SEED].engine;
    while let Some(due) = seed.poll_timeout().filter(|due| *due < world.start + secs(5)) {
        for output in seed.handle(Input::Tick, due) {
            if let Output::AntiEntropy { bytes, .. } = output {
                messages.push(bytes);
            }
        }
    }

    let mut largest_lookup = 0;
    for bytes in messages {
        let input = Input::AntiEntropy { from: world.nodes[SEED].id, bytes };
        for output in world.nodes[new].engine.handle(input, world.now) {
            if let Output::Resolve { ids, .. } = output {
                largest_lookup = largest_lookup.max(ids.len());
            }
        }
    }
    assert_eq!(largest_lookup, 16);
}

#[test]
fn join_with_a_member_of_a_large_mesh_has_only_the_two_nodes() {
    assert!(!seed_of(500).nodes[SEED].engine.joins_with_partial_state());

    let world = seed_of(501);
    let [seed, member] = [SEED, 7].map(|n| world.nodes[n].id);
    assert!(world.nodes[SEED].engine.joins_with_partial_state());

    let state = world.nodes[SEED].engine.state_for(Some(member), true);
    let listed: Vec<_> = state.members.iter().map(|state| state.identity.as_ref().unwrap().node_id.clone()).collect();
    let owners: BTreeSet<_> = state.records.iter().map(|record| record.owner.clone()).collect();
    assert_eq!(listed, [member.to_bytes()]);
    assert_eq!(owners, [seed, member].iter().map(NodeId::to_bytes).collect());
    assert!(state.left_out.is_empty());
}

#[test]
fn node_that_a_member_reaches_first_is_loading_until_it_has_a_full_state() {
    let mut world = World::mesh(1, 3);
    world.offer(1, "orders");
    world.kill(2);
    world.expect_within(secs(15), |world| world.sees(SEED, 2) == Some(State::Down));

    world.block_quic(true);
    world.start(2, starling_proto::Generation(2_000), crate::Seeds::default());
    world.expect_within(secs(5), |world| world.nodes[2].engine.view().members.len() > 1);
    assert!(world.nodes[2].engine.view().is_loading);

    world.block_quic(false);
    world.expect_within(secs(5), |world| !world.nodes[2].engine.view().is_loading);
    assert_eq!(world.nodes[2].engine.view().services.len(), 1);
}

#[test]
fn rounds_cover_all_members_page_by_page() {
    let mut world = seed_of(1_200);
    let mut rounds = Vec::new();
    while rounds.len() < 3 {
        let engine = &mut world.nodes[SEED].engine;
        let due = engine.poll_timeout().unwrap();
        assert!(due < world.start + secs(5));

        for output in engine.handle(Input::Tick, due) {
            let Output::AntiEntropy { bytes, .. } = output else { continue };
            let message = wire::decode(&bytes, "demo.example").unwrap();
            if message.is_syn && rounds.last().is_none_or(|(_, page)| *page != message.digest) {
                rounds.push((bytes, message.digest));
            }
        }
    }

    let named: Vec<_> = rounds.iter().flat_map(|(_, digest)| digest).map(|(id, _)| id.node).collect();
    assert_eq!(named, Vec::from_iter(world.nodes.iter().map(|node| node.id).collect::<BTreeSet<_>>()));

    // A member with the same members responds with the same page.
    let (syn, last_page) = rounds.pop().unwrap();
    let input = Input::AntiEntropy { from: world.nodes[1].id, bytes: syn };
    let response = world.nodes[SEED].engine.handle(input, world.now).into_iter().find_map(|output| match output {
        Output::AntiEntropy { bytes, .. } => wire::decode(&bytes, "demo.example").ok(),
        _ => None,
    });
    assert_eq!(response.unwrap().digest, last_page);
}

#[test]
fn renewed_credential_reaches_all_members_without_a_burst() {
    let mut world = seed_of(600);
    world.tap = Some(Vec::new());
    world.input(SEED, Input::Credential(credential_for(&key(SEED), "seed", &["*/*"], 2)));
    assert!(world.tap.as_ref().unwrap().len() < 90, "a socket buffers no more responses");

    world.run_for(secs(2));
    let receivers: BTreeSet<_> = world.tap.take().unwrap().into_iter().map(|(_, to, _)| to).collect();
    assert_eq!(receivers.len(), 599);
}

#[test]
fn changes_of_many_members_share_views_and_a_join_is_published_at_once() {
    let mut world = seed_of(600);
    world.views = Some(Vec::new());
    for n in 1..600 {
        world.input(SEED, Input::MemberDocuments { node: world.nodes[n].id, hash: 7 });
    }
    world.run_for(MOMENT);
    assert!(world.views.take().unwrap().len() <= 3);
    assert_eq!(
        world.nodes[SEED].engine.view().members.values().filter(|member| member.documents == Some(7)).count(),
        599
    );

    for name in ["first", "second"] {
        let new = add_stopped(&mut world, name);
        join(&mut world, SEED, [new], false);
        assert_eq!(world.sees(SEED, new), Some(State::Alive));
    }
}

#[test]
fn node_2001_is_refused() {
    let mut world = seed_of(MEMBER_LIMIT);
    assert_eq!(world.nodes[SEED].engine.view().members.len(), 2_000);

    let new = add_stopped(&mut world, "new");
    join(&mut world, SEED, [new], false);
    assert_eq!(world.nodes[SEED].refused, [Refusal::MemberLimit { limit: 2_000 }]);
}
