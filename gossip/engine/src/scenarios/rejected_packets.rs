//! Invalid packets are rejected with the right reason and change nothing. A member that exceeds a rate limit does not
//! disturb the others.

use std::time::Duration;

use bytes::Bytes;
use foca::{Member, State as SwimState};
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId};

use super::{Forged, World, credential, gossip, key, peer, secs};
use crate::swim::SwimIdentity;
use crate::{Event, Input, Keyring, Output, Rejection, SigningKey, State, Violation, envelope};

/// Sends node 0 a datagram and checks that it is only rejected.
fn refused(world: &mut World, from: usize, bytes: Bytes, reason: Rejection) {
    let from = world.gossip(from);
    refused_from(world, from, bytes, reason);
}

fn refused_from(world: &mut World, from: std::net::SocketAddr, bytes: Bytes, reason: Rejection) {
    let engine = &mut world.nodes[0].engine;
    let view = engine.view();
    let state = engine.join_state(None);
    let counters = engine.counters();
    let outputs = engine.handle(Input::Datagram { from, bytes }, world.now);
    // Violations and keyring exchanges have their own tests.
    let apart = |output: &&crate::Output| {
        matches!(output, crate::Output::Event(Event::RuleViolation { .. }) | crate::Output::ExchangeKeys { .. })
    };
    let events: Vec<_> = outputs.iter().filter(|output| !apart(output)).map(|output| format!("{output:?}")).collect();
    let expected = crate::Output::Event(Event::Rejected { from, reason });
    assert_eq!(events, [format!("{expected:?}")]);
    assert_eq!(engine.view(), view);
    assert_eq!(engine.join_state(None), state);
    let before = counters.rejected.get(&reason).copied().unwrap_or(0);
    assert_eq!(engine.counters().rejected[&reason], before + 1);
}

#[test]
fn replayed_packet_is_rejected() {
    let mut world = World::mesh(1, 3);
    let captured = world.capture(secs(10));
    // Waits for packets in flight.
    world.run_for(Duration::from_millis(10));
    let to_zero: Vec<_> = captured.into_iter().filter(|(_, to, _)| *to == world.gossip(0)).collect();
    assert!(to_zero.len() > 20);
    for (from, _, bytes) in to_zero {
        refused_from(&mut world, from, bytes, Rejection::Replay);
    }
}

#[test]
fn packet_for_another_node_is_rejected() {
    let mut world = World::mesh(1, 3);
    let captured = world.capture(secs(2));
    let sender = world.gossip(1);
    let receiver = world.gossip(2);
    let (from, _, bytes) = captured.into_iter().find(|(from, to, _)| *from == sender && *to == receiver).unwrap();
    refused_from(&mut world, from, bytes, Rejection::WrongDestination);
}

#[test]
fn packets_from_before_a_restart_of_the_receiver_are_rejected() {
    let mut world = World::mesh(4, 3);
    let captured = world.capture(secs(3));
    world.kill(0);
    world.restart(0, 2_000, 1);
    world.expect_within(secs(5), World::all_alive);
    let to_zero: Vec<_> = captured.into_iter().filter(|(_, to, _)| *to == world.gossip(0)).collect();
    assert!(to_zero.len() > 10);
    for (from, _, bytes) in to_zero {
        refused_from(&mut world, from, bytes, Rejection::Replay);
    }
}

#[test]
fn packets_of_outsiders_are_rejected() {
    let mut world = World::mesh(1, 2);
    refused(&mut world, 1, Bytes::new(), Rejection::Size);
    refused(&mut world, 1, Bytes::from(vec![1; 1_233]), Rejection::Size);
    refused(&mut world, 1, Bytes::from(vec![9; 100]), Rejection::Version);
    refused(&mut world, 1, Bytes::from(vec![1; 100]), Rejection::Epoch);
    let mut forged = Forged::new(&world, 1, 0);
    forged.keyring = Keyring::try_new(vec![(1, [1; 32])]).unwrap();
    refused(&mut world, 1, forged.seal(), Rejection::Unsealed);
    forged.keyring = Keyring::try_new(vec![(9, super::GROUP_KEY)]).unwrap();
    refused(&mut world, 1, forged.seal(), Rejection::Epoch);
}

#[test]
fn packet_signed_by_another_member_is_rejected() {
    let mut world = World::mesh(1, 3);
    let mut forged = Forged::new(&world, 1, 0);
    forged.key = key(2);
    refused(&mut world, 1, forged.seal(), Rejection::BadSignature);
    // Signed by node 1, with node 2 in the SWIM header.
    let impersonated = *world.nodes[2].engine.identity();
    let receiver = *world.nodes[0].engine.identity();
    let mut forged = Forged::new(&world, 1, 0);
    forged.packet.swim = gossip(impersonated, receiver, vec![]);
    refused(&mut world, 1, forged.seal(), Rejection::BadSwim);
}

#[test]
fn spoofed_source_is_rejected() {
    let mut world = World::mesh(1, 3);
    let forged = Forged::new(&world, 1, 0).saying(&world, 1, 0, vec![]);
    refused(&mut world, 2, forged.seal(), Rejection::WrongSource);
    // A member can not change its address without a new generation.
    let mut moved = *world.nodes[1].engine.identity();
    moved.address.gossip_port += 1;
    let receiver = *world.nodes[0].engine.identity();
    let mut forged = Forged::new(&world, 1, 0);
    forged.packet.swim = gossip(moved, receiver, vec![]);
    refused_from(&mut world, moved.address.gossip(), forged.seal(), Rejection::WrongSource);
}

#[test]
fn source_that_a_nat_changed_is_reported_for_a_while() {
    let mut world = World::mesh(1, 3);
    let sender = world.nodes[1].id;
    let translated = std::net::SocketAddr::new(world.gossip(1).ip(), 40_000);
    let mut forged = Forged::new(&world, 1, 0).saying(&world, 1, 0, vec![]);
    forged.key = key(2);
    refused_from(&mut world, translated, forged.seal(), Rejection::BadSignature);
    assert_eq!(world.nodes[0].engine.wrong_source(sender), None);
    forged.key = key(1);
    refused_from(&mut world, translated, forged.seal(), Rejection::WrongSource);
    assert_eq!(world.nodes[0].engine.pong(Some(sender)).wrong_source, translated.to_string());
    world.run_for(secs(11));
    assert_eq!(world.nodes[0].engine.wrong_source(sender), None);
}

#[test]
fn unknown_sender_with_group_key_is_rejected() {
    let mut world = World::mesh(1, 2);
    let stranger = world.add("stranger");
    let forged = Forged::new(&world, stranger, 0).saying(&world, stranger, 0, vec![]);
    refused(&mut world, stranger, forged.seal(), Rejection::UnknownSender);
    let mut forged = Forged::new(&world, 1, 0);
    forged.packet.sender = world.nodes[0].id.to_bytes();
    refused(&mut world, 1, forged.seal(), Rejection::Ourselves);
}

#[test]
fn unknown_sender_with_credential_is_contacted_and_admitted_on_response() {
    let mut world = World::mesh(1, 3);
    let stranger = world.add("stranger");
    let credential = world.nodes[stranger].engine.join_state(None).credential;
    let greet = |world: &World, change: &dyn Fn(&mut Forged)| {
        let mut forged = Forged::new(world, stranger, 0).saying(world, stranger, 0, vec![]);
        forged.packet.credential = credential.clone();
        change(&mut forged);
        forged.seal()
    };
    // Wrong signature, another node's credential, and a wrong source address.
    let bytes = greet(&world, &|forged| forged.key = key(1));
    refused(&mut world, stranger, bytes, Rejection::UnknownSender);
    let others = world.nodes[1].engine.join_state(None).credential;
    let bytes = greet(&world, &|forged| forged.packet.credential = others.clone());
    refused(&mut world, stranger, bytes, Rejection::UnknownSender);
    let bytes = greet(&world, &|_| ());
    refused(&mut world, 1, bytes.clone(), Rejection::UnknownSender);
    assert_eq!(world.nodes[0].engine.sizes().discovered, 0);
    refused(&mut world, stranger, bytes, Rejection::UnknownSender);
    assert_eq!(world.nodes[0].engine.sizes().discovered, 1);
    // The stranger never responds.
    world.kill(stranger);
    world.run_for(secs(30));
    assert_eq!((world.nodes[0].engine.sizes().discovered, world.sees(0, stranger)), (0, None));
}

#[test]
fn announce_with_credential_needs_no_lookup() {
    let mut world = World::mesh(1, 3);
    let newcomer = world.add("newcomer");
    world.dial(newcomer, 0);
    // The seed has responded, and nobody has had time for a credential lookup.
    world.expect_within(secs(1), |world| world.sees(newcomer, 0).is_some());
    world.block_quic(true);
    world.expect_within(secs(1), |world| world.all_see(newcomer, State::Alive));
}

#[test]
fn packet_of_another_generation_is_rejected() {
    let mut world = World::mesh(1, 2);
    let mut forged = Forged::new(&world, 1, 0);
    forged.packet.generation -= 1;
    refused(&mut world, 1, forged.seal(), Rejection::StaleGeneration);
    forged.packet.generation += 2;
    refused(&mut world, 1, forged.seal(), Rejection::UnknownGeneration);
}

#[test]
fn packet_with_malformed_swim_part_is_rejected() {
    let mut world = World::mesh(1, 2);
    let mut forged = Forged::new(&world, 1, 0);
    forged.packet.swim = Bytes::from_static(b"nonsense");
    refused(&mut world, 1, forged.seal(), Rejection::BadSwim);
}

fn stranger() -> MemberIdentity {
    crate::sim::identity(key(99).node_id())
}

#[test]
fn third_party_updates_do_not_change_identities() {
    let mut world = World::mesh(1, 3);
    let victim = *world.nodes[2].engine.identity();
    let moved = MemberIdentity { address: stranger().address, ..victim };
    let claims = [
        stranger(),
        MemberIdentity { generation: Generation(9_000), ..victim },
        MemberIdentity { generation: Generation(9_000), ..moved },
        MemberIdentity { rejoin: 9, ..victim },
        moved,
    ];
    let updates = claims.map(|claim| Member::alive(SwimIdentity(claim))).to_vec();
    let forged = Forged::new(&world, 1, 0).saying(&world, 1, 0, updates);
    let view = world.nodes[0].engine.view();
    world.deliver(1, 0, &forged);
    assert_eq!(world.nodes[0].engine.view().members, view.members);
    world.run_for(Duration::from_mins(1));
    let members = world.nodes[0].engine.view();
    let addresses: Vec<_> = members.members.values().map(|member| (member.id, member.address)).collect();
    let before: Vec<_> = view.members.values().map(|member| (member.id, member.address)).collect();
    assert_eq!(addresses, before);
    assert!(world.all_alive(), "{}", world.table());
    assert_eq!(members.members[&victim.node_id].generation, victim.generation);
}

#[test]
fn unknown_node_is_looked_up_once() {
    let mut world = World::mesh(1, 2);
    let ask = |world: &mut World| {
        let forged = Forged::new(world, 1, 0).saying(world, 1, 0, vec![Member::alive(SwimIdentity(stranger()))]);
        let from = world.gossip(1);
        let outputs = world.nodes[0].engine.handle(Input::Datagram { from, bytes: forged.seal() }, world.now);
        outputs.into_iter().filter(|output| matches!(output, crate::Output::Resolve { .. })).count()
    };
    assert_eq!(ask(&mut world), 1);
    assert_eq!(ask(&mut world), 0);
    world.now += secs(3);
    assert_eq!(ask(&mut world), 1);
}

#[test]
fn reported_down_node_refutes_then_renews_at_most_every_ten_seconds() {
    let mut world = World::mesh(1, 3);
    let report_down = |world: &mut World| {
        let this = *world.nodes[0].engine.identity();
        let update = Member::new(SwimIdentity(this), 0, SwimState::Down);
        let forged = Forged::new(world, 1, 0).saying(world, 1, 0, vec![update]);
        world.deliver(1, 0, &forged);
    };
    let rejoin = |world: &World| world.nodes[0].engine.identity().rejoin;
    for _ in 0..50 {
        report_down(&mut world);
        world.run_for(Duration::from_millis(1));
    }
    let refuted = world.nodes[0].engine.join_state(None).incarnation;
    assert_eq!((rejoin(&world), refuted), (0, 1));
    for _ in 0..300 {
        report_down(&mut world);
        world.run_for(Duration::from_millis(50));
    }
    assert!((1..=2).contains(&rejoin(&world)), "{}", rejoin(&world));
    world.expect_within(secs(3), World::all_alive);
}

#[test]
fn refutations_are_limited_to_one_per_probe_period() {
    let mut world = World::mesh(1, 3);
    let before = *world.nodes[0].engine.identity();
    for n in 0..100 {
        let update = Member::new(SwimIdentity(before), u16::MAX - n, SwimState::Suspect);
        let mut forged = Forged::new(&world, 1, 0).saying(&world, 1, 0, vec![update]);
        forged.packet.suspect_flag = true;
        world.deliver(1, 0, &forged);
        world.now += Duration::from_millis(10);
    }
    assert_eq!(*world.nodes[0].engine.identity(), before);
    let incarnation = world.nodes[0].engine.join_state(None).incarnation;
    assert!((1..=3).contains(&incarnation), "{incarnation}");
}

#[test]
fn forged_departure_is_rejected() {
    use prost::Message;
    use starling_proto::mesh::v1;
    let mut world = World::mesh(1, 3);
    let victim = *world.nodes[2].engine.identity();
    let body = v1::Departure { identity: Some((&victim).into()), reason: String::new() };
    let mut notice = crate::notice::sign(v1::NoticeKind::Departure, victim.generation, 77, &body, &key(1)).unwrap();
    for (author, reason) in [
        (victim.node_id, Rejection::ForgedNotice),
        (world.nodes[1].id, Rejection::BadNotice),
        (NodeId::from_public_key(b"nobody"), Rejection::UnknownAuthor),
    ] {
        notice.author = author.to_bytes();
        let mut forged = Forged::new(&world, 1, 0);
        forged.packet.notices.push(notice.clone());
        assert!(forged.packet.encoded_len() < envelope::MAX_PACKET);
        world.deliver(1, 0, &forged);
        assert_eq!(world.nodes[0].engine.counters().rejected.get(&reason), Some(&1), "{reason}");
    }
    world.run_for(secs(5));
    assert_eq!(world.sees(0, 2), Some(State::Alive));
}

#[test]
fn announce_is_padded_to_maximum_size() {
    let mut world = World::new(1);
    let a = world.add("a");
    let b = world.add("b");
    let c = world.add("c");
    world.dial(b, a);
    world.run_for(Duration::from_millis(100));
    world.dial(c, a);
    let largest = world.capture(Duration::from_millis(100)).iter().map(|(_, _, bytes)| bytes.len()).max();
    assert_eq!(largest, Some(envelope::MAX_DATAGRAM));
}

fn offences(world: &World, at: usize, offender: usize) -> Vec<Violation> {
    let all = world.nodes[at].engine.violations();
    all.get(&world.nodes[offender].id).map_or_else(Vec::new, |offences| offences.keys().copied().collect())
}

#[test]
fn state_exchanges_are_rate_limited_per_peer() {
    let mut world = World::mesh(1, 3);
    world.run_for(secs(20));
    let state = world.nodes[1].engine.join_state(None);
    for _ in 0..100 {
        world.input(0, Input::Joined { peer: peer("n1"), state: state.clone() });
    }
    assert_eq!(world.nodes[0].engine.counters().refused, [("too-often", 68)].into());
    assert!(offences(&world, 0, 1).contains(&Violation::JoinFlood));
    let other = world.nodes[2].engine.join_state(None);
    world.input(0, Input::Joined { peer: peer("n2"), state: other });
    world.run_for(secs(1));
    world.input(0, Input::Joined { peer: peer("n1"), state });
    assert_eq!(world.nodes[0].engine.counters().refused["too-often"], 68);
    assert_eq!(offences(&world, 0, 2), []);
}

#[test]
fn datagrams_are_rate_limited_per_member() {
    let mut world = World::mesh(1, 3);
    world.run_for(secs(5));
    let mut forged = Forged::new(&world, 1, 0);
    let from = world.gossip(1);
    for _ in 0..3_000 {
        forged.packet.counter += 1;
        let outputs = world.nodes[0].engine.handle(Input::Datagram { from, bytes: forged.seal() }, world.now);
        assert!(outputs.len() <= 1);
    }
    let flood = world.nodes[0].engine.counters().rejected[&Rejection::Flood];
    assert!((1_970..=1_990).contains(&flood), "{flood}");
    // Other members are not affected, and neither is the sender once it stops.
    let honest = Forged::new(&world, 2, 0);
    world.deliver(2, 0, &honest);
    assert_eq!(world.nodes[0].engine.counters().rejected[&Rejection::Flood], flood);
    world.run_for(secs(5));
    assert!(world.all_alive(), "{}", world.table());
}

#[test]
fn recorded_packet_uses_up_no_allowance() {
    let mut world = World::mesh(1, 3);
    world.run_for(secs(5));
    let mut forged = Forged::new(&world, 1, 0);
    for _ in 0..5_000 {
        world.deliver(1, 0, &forged);
    }
    let rejected = world.nodes[0].engine.counters().rejected;
    assert_eq!((rejected[&Rejection::Replay], rejected.get(&Rejection::Flood)), (4_999, None));
    forged.packet.counter += 1;
    world.deliver(1, 0, &forged);
    assert_eq!(world.nodes[0].engine.counters().rejected, rejected, "the next packet of the sender is accepted");
}

#[test]
fn spoofed_flood_does_not_use_up_the_victims_limit() {
    let mut world = World::mesh(1, 3);
    let mut forged = Forged::new(&world, 1, 0);
    forged.key = key(2);
    for _ in 0..10_000 {
        forged.packet.counter += 1;
        world.deliver(2, 0, &forged);
    }
    let rejected = world.nodes[0].engine.counters().rejected;
    assert_eq!(rejected[&Rejection::BadSignature] + rejected[&Rejection::Flood], 10_000);
    assert!(rejected[&Rejection::BadSignature] <= 4_096);
    let honest = Forged::new(&world, 1, 0);
    world.deliver(1, 0, &honest);
    assert_eq!(world.nodes[0].engine.counters().rejected, rejected);
    assert!(world.nodes[0].engine.violations().is_empty());
}

#[test]
fn member_can_not_direct_datagrams_at_a_third_party() {
    let mut world = World::mesh(1, 4);
    let target = NodeAddress { ip: [192, 0, 2, 1].into(), gossip_port: 53, quic_port: 53 };
    let victim = *world.nodes[2].engine.identity();
    let mut sent = 0;
    let mut generation = 10_000;
    let start = world.now;
    for _ in 0..600 {
        let claims = (0..16).map(|n| {
            generation += 1;
            let claim = MemberIdentity { generation: Generation(generation), address: target, ..victim };
            Member::alive(SwimIdentity(MemberIdentity { rejoin: n, ..claim }))
        });
        let updates = claims.collect();
        let forged = Forged::new(&world, 1, 0).saying(&world, 1, 0, updates);
        world.tap = Some(Vec::new());
        world.deliver(1, 0, &forged);
        world.run_for(Duration::from_millis(100));
        let tapped = world.tap.take().unwrap();
        sent += tapped.iter().filter(|(_, to, _)| *to == target.gossip()).count();
    }
    let took = (world.now - start).as_secs();
    assert!((59..=61).contains(&took), "{took}");
    // 9,600 reports: 512 at once and one in ten seconds are accepted, and most are replaced before an announce is sent.
    assert!(sent <= 600, "{sent}");
    assert_eq!(offences(&world, 0, 1), [Violation::UnreachableNodes]);
    assert_eq!((offences(&world, 0, 2), offences(&world, 0, 3)), (vec![], vec![]));
    assert!(world.all_alive(), "{}", world.table());
}

/// A node with a new key that is bound to the certificate of `name`.
fn minted(n: u32, name: &str) -> v1::MemberState {
    let mut seed = [9; 32];
    seed[..4].copy_from_slice(&n.to_be_bytes());
    let key = SigningKey::from_seed(seed).unwrap();
    let [_, _, high, low] = n.to_be_bytes();
    let address = NodeAddress { ip: [10, 9, high, low].into(), gossip_port: 1, quic_port: 2 };
    let identity = MemberIdentity { address, ..crate::sim::identity(key.node_id()) };
    v1::MemberState {
        identity: Some((&identity).into()),
        status: v1::MemberStatus::Alive.into(),
        credential: credential(&key, name),
        ..Default::default()
    }
}

#[test]
fn identities_from_one_certificate_count_as_one_candidate() {
    let mut world = World::new(1);
    world.settings.member_limit = 20;
    world.add_mesh(5);
    // Node 4 has left, so its name is free, but its certificate is valid.
    world.input(4, Input::Leave { reason: String::new() });
    world.run_for(secs(2));
    let mut state = world.nodes[4].engine.join_state(None);
    state.members = (0..5_000).map(|n| minted(n, "n4")).collect();
    for _ in 0..10 {
        world.input(0, Input::Joined { peer: peer("n4"), state: state.clone() });
        world.input(0, Input::Resolved { members: state.members.clone() });
    }
    assert!(world.nodes[0].engine.sizes().discovered <= 1, "{:?}", world.nodes[0].engine.sizes());
    let newcomer = world.add("newcomer");
    world.dial(newcomer, 0);
    world.run_for(secs(2));
    assert_eq!(world.sees(0, newcomer), Some(crate::State::Alive));
}

#[test]
fn reported_candidates_do_not_block_a_joining_node() {
    let mut world = World::new(1);
    world.settings.member_limit = 8;
    let seed = world.add("seed");
    let member = world.add("member");
    world.dial(member, seed);
    world.run_for(secs(2));
    // Credentials of nodes that no longer exist are valid too.
    let mut state = world.nodes[member].engine.join_state(None);
    state.members = (0..30).map(|n| minted(n, &format!("gone-{n}"))).collect();
    world.input(seed, Input::Joined { peer: peer("member"), state });
    let contacts = world.nodes[seed].engine.sizes().discovered;
    assert_eq!(contacts, 6, "as many as there is room for");
    let newcomer = world.add("newcomer");
    world.dial(newcomer, seed);
    world.run_for(secs(2));
    assert_eq!(world.sees(seed, newcomer), Some(crate::State::Alive));
}

#[test]
fn credential_lookups_are_limited_per_member() {
    let mut world = World::mesh(1, 3);
    let stranger = |n: u32| {
        let identity =
            MemberIdentity { node_id: NodeId::from_public_key(&n.to_be_bytes()), ..*world.nodes[2].engine.identity() };
        Member::alive(SwimIdentity(identity))
    };
    let mut packets: Vec<Bytes> = Vec::new();
    for round in 0..200 {
        let updates = (0..20).map(|n| stranger(round * 20 + n)).collect();
        let mut forged = Forged::new(&world, 1, 0).saying(&world, 1, 0, updates);
        forged.packet.counter += u64::from(round);
        packets.push(forged.seal());
    }
    let honest = Forged::new(&world, 2, 0).saying(&world, 2, 0, vec![stranger(1_000_000)]).seal();
    let hostile = world.gossip(1);
    let other = world.gossip(2);
    let mut asked = 0;
    for bytes in packets {
        for output in world.nodes[0].engine.handle(Input::Datagram { from: hostile, bytes }, world.now) {
            asked += if let Output::Resolve { ids, .. } = output { ids.len() } else { 0 };
        }
    }
    assert_eq!(asked, 512);
    let outputs = world.nodes[0].engine.handle(Input::Datagram { from: other, bytes: honest }, world.now);
    assert!(outputs.iter().any(|output| matches!(output, Output::Resolve { .. })));
}

#[test]
fn unsolicited_resolve_response_is_ignored() {
    let mut world = World::mesh(1, 2);
    world.input(0, Input::Resolved { members: vec![minted(1, "stranger")] });
    assert_eq!(world.nodes[0].engine.sizes().discovered, 0);
}

#[test]
fn notices_are_rate_limited_per_author() {
    let mut world = World::mesh(1, 3);
    let generation = world.nodes[1].engine.identity().generation;
    let mut forged = Forged::new(&world, 1, 0);
    for seq in 0..500 {
        let body = v1::HealthFlip { service: "ns/default/svc/orders".to_owned(), ..Default::default() };
        let notice = crate::notice::sign(v1::NoticeKind::Health, generation, 10_000 + seq, &body, &key(1));
        forged.packet.counter += 1;
        forged.packet.notices = vec![notice.unwrap()];
        let from = world.gossip(1);
        world.nodes[0].engine.handle(Input::Datagram { from, bytes: forged.seal() }, world.now);
    }
    assert_eq!(offences(&world, 0, 1), [Violation::NoticeFlood]);
    assert!(world.nodes[0].engine.sizes().notices <= 256);
    // Notices of others still go first.
    world.input(0, Input::Register { key: "mine".to_owned(), body: Bytes::from_static(b"x") });
    world.expect_within(secs(1), |world| world.nodes[2].engine.catalog().values().any(|value| value.key == "mine"));
}
