//! A member with a valid certificate and the group key attacks the mesh in every known way, and with arbitrary input.
//! The mesh keeps its members and its catalog, and reports only the attacker.

use std::time::Duration;

use bytes::Bytes;
use foca::{Header, Member, Message as SwimMessage, State as SwimState};
use proptest::prelude::*;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_proto::mesh::v1;
use starling_proto::testing::sample;
use starling_proto::{Generation, MemberIdentity};

use super::{Forged, World, credential, gossip, key, peer, secs};
use crate::catalog::Catalog;
use crate::swim::{SwimIdentity, SwimPacket};
use crate::{Event, Input, SigningKey, State};

/// Nodes 0 to 7 are honest, node 8 is hostile.
const HONEST: usize = 8;
const HOSTILE: usize = HONEST;

struct Attacker {
    rng: StdRng,
    packets: u64,
    notices: u64,
    captured: Vec<Bytes>,
}

impl Attacker {
    fn new(seed: u64) -> Self {
        Self { rng: StdRng::seed_from_u64(seed), packets: 0, notices: 0, captured: Vec::new() }
    }

    fn honest(&mut self) -> usize {
        self.rng.random_range(0..HONEST)
    }

    fn packet(&mut self, world: &World, to: usize) -> Forged {
        self.packets += 1;
        let mut forged = Forged::new(world, HOSTILE, to);
        forged.packet.counter = 1_000_000 + self.packets;
        forged
    }

    fn notice(&mut self, world: &World, kind: v1::NoticeKind, body: &impl Message) -> v1::Notice {
        self.notices += 1;
        let generation = world.nodes[HOSTILE].engine.identity().generation;
        crate::notice::sign(kind, generation, 1_000_000 + self.notices, body, &key(HOSTILE)).unwrap()
    }

    fn say(&mut self, world: &mut World, to: usize, updates: Vec<Member<SwimIdentity>>) {
        let forged = self.packet(world, to).saying(world, HOSTILE, to, updates);
        world.deliver(HOSTILE, to, &forged);
    }

    fn tell(&mut self, world: &mut World, to: usize, notices: Vec<v1::Notice>) {
        let mut forged = self.packet(world, to);
        forged.packet.notices = notices;
        world.deliver(HOSTILE, to, &forged);
    }

    fn join(world: &mut World, to: usize, change: impl FnOnce(&mut v1::JoinState)) {
        let mut state = world.nodes[HOSTILE].engine.join_state(None);
        change(&mut state);
        world.input(to, Input::Joined { peer: peer("hostile"), state });
    }

    /// False SWIM updates about members.
    fn lie(&mut self, world: &mut World, to: usize) {
        let own = *world.nodes[HOSTILE].engine.identity();
        let all: Vec<MemberIdentity> = (0..HONEST).map(|n| *world.nodes[n].engine.identity()).collect();
        let choice = self.rng.random_range(0..5);
        let lie = |identity: &MemberIdentity| match choice {
            0 => Member::alive(SwimIdentity(MemberIdentity {
                generation: Generation(u32::MAX),
                rejoin: u16::MAX,
                address: own.address,
                ..*identity
            })),
            1 => Member::new(SwimIdentity(*identity), u16::MAX, SwimState::Down),
            2 => Member::new(SwimIdentity(*identity), 0, SwimState::Down),
            3 => Member::new(SwimIdentity(*identity), u16::MAX, SwimState::Suspect),
            _ => Member::new(SwimIdentity(*identity), u16::MAX, SwimState::Alive),
        };
        self.say(world, to, all.iter().map(lie).collect());
    }

    /// Tells a member that it is down and suspected, with false counters and load.
    fn threaten(&mut self, world: &mut World, to: usize) {
        let from = *world.nodes[HOSTILE].engine.identity();
        let dst = *world.nodes[to].engine.identity();
        let header = Header {
            src: SwimIdentity(from),
            src_incarnation: u16::MAX,
            dst: SwimIdentity(dst),
            message: SwimMessage::TurnUndead,
        };
        let mut forged = self.packet(world, to);
        forged.packet.swim = SwimPacket { header, updates: vec![] }.encode().unwrap();
        forged.packet.suspect_flag = true;
        forged.packet.keyring = u64::MAX;
        forged.packet.catalog_hash = 1;
        forged.packet.load = Some(v1::LoadSummary {
            in_flight: u32::MAX,
            cpu_permille: u32::MAX,
            overload: u32::MAX,
            unhealthy: u32::MAX,
        });
        world.deliver(HOSTILE, to, &forged);
    }

    fn accuse(&mut self, world: &mut World, to: usize) {
        let accusations = (0..3).map(|_| {
            let accused = *world.nodes[self.honest()].engine.identity();
            let body = v1::Accusation {
                accused: Some((&accused).into()),
                incarnation: u16::MAX.into(),
                reason: v1::AccusationReason::ProbeFailed.into(),
                failed: u32::MAX,
                observed: u32::MAX,
            };
            self.notice(world, v1::NoticeKind::Accusation, &body)
        });
        let accusations = accusations.collect();
        self.tell(world, to, accusations);
    }

    /// Notices and packets in the names of others.
    fn forge(&mut self, world: &mut World, to: usize) {
        let victim = self.honest();
        let identity = *world.nodes[victim].engine.identity();
        let body = v1::Departure { identity: Some((&identity).into()), reason: "bye".to_owned() };
        let mut departure = self.notice(world, v1::NoticeKind::Departure, &body);
        let own = departure.clone();
        departure.author = identity.node_id.to_bytes();
        departure.generation = identity.generation.0;
        self.tell(world, to, vec![departure, own]);
        let body = v1::Dismissal { identity: Some((&identity).into()), prune: true, reason: String::new() };
        let dismissal = self.notice(world, v1::NoticeKind::Dismissal, &body);
        self.tell(world, to, vec![dismissal]);
        let flip =
            v1::HealthFlip { service: format!("ns/default/svc/s{victim}"), sequence: u64::MAX, ..Default::default() };
        let mut flip = self.notice(world, v1::NoticeKind::Health, &flip);
        let own = flip.clone();
        flip.author = identity.node_id.to_bytes();
        self.tell(world, to, vec![flip, own]);
        // A packet of the victim signed by the attacker, and one with the victim's SWIM header.
        let mut forged = Forged::new(world, victim, to);
        forged.key = key(HOSTILE);
        forged.packet.counter = u64::MAX;
        world.deliver(HOSTILE, to, &forged);
        let mut forged = self.packet(world, to);
        forged.packet.swim = gossip(identity, *world.nodes[to].engine.identity(), vec![]);
        world.deliver(HOSTILE, to, &forged);
    }

    /// Records in the names of others, and too many of its own.
    fn publish(&mut self, world: &mut World, to: usize) {
        let victim = self.honest();
        let owner = world.nodes[victim].id;
        let generation = world.nodes[victim].engine.identity().generation;
        let known = world.nodes[to].engine.catalog().values_of(owner).next();
        let mut forged = known.unwrap_or_default();
        forged.withdrawn = true;
        forged.body = Bytes::new();
        forged.version = 1 << 48;
        forged.sequence = 1 << 48;
        forged.generation = generation.0 + self.rng.random_range(0..2);
        let statement = crate::catalog::signed_bytes(&forged);
        forged.signature = Bytes::copy_from_slice(&key(HOSTILE).sign(&statement));
        let key = forged.key.clone();
        let value = forged.encode_to_vec().into();
        world.input(to, Input::Value { owner, key, value });
        let own = *world.nodes[HOSTILE].engine.identity();
        let mut catalog = Catalog::new(own.node_id, Generation(own.generation.0 + 5));
        let signing_key = super::key(HOSTILE);
        let set = |n| catalog.set(&format!("x{n}"), Bytes::from_static(&[1; 100]), &signing_key).ok();
        let many = (0..300).filter_map(set);
        let many: Vec<_> = many.map(|bytes| v1::SignedValue::decode(bytes).unwrap()).collect();
        Self::join(world, to, |state| {
            state.records.push(forged);
            state.records.extend(many.iter().cycle().take(2_000).cloned());
            state.remembered_generation = u32::MAX;
            for member in &mut state.members {
                member.status = v1::MemberStatus::Left.into();
                member.counter_floor = u64::MAX;
            }
        });
    }

    fn mint(&mut self, world: &mut World, to: usize) {
        let address = world.nodes[HOSTILE].address;
        let members: Vec<_> = (0..500)
            .map(|_| {
                let key = SigningKey::from_seed(self.rng.random()).unwrap();
                let identity = MemberIdentity { address, ..crate::sim::identity(key.node_id()) };
                v1::MemberState {
                    identity: Some((&identity).into()),
                    status: v1::MemberStatus::Alive.into(),
                    credential: credential(&key, "hostile"),
                    ..Default::default()
                }
            })
            .collect();
        world.input(to, Input::Resolved { members: members.clone() });
        Self::join(world, to, |state| state.members = members);
    }

    fn replay(&mut self, world: &mut World, to: usize) {
        self.captured.extend(world.tap.replace(Vec::new()).into_iter().flatten().map(|(_, _, bytes)| bytes));
        let keep = self.captured.len().saturating_sub(500);
        self.captured.drain(..keep);
        for _ in 0..20 {
            if self.captured.is_empty() {
                return;
            }
            let bytes = self.captured[self.rng.random_range(0..self.captured.len())].clone();
            let from = world.gossip(self.rng.random_range(0..=HONEST));
            world.input(to, Input::Datagram { from, bytes });
        }
    }

    fn flood(&mut self, world: &mut World, to: usize) {
        for _ in 0..300 {
            let forged = self.packet(world, to);
            world.deliver(HOSTILE, to, &forged);
        }
    }

    fn attack(&mut self, world: &mut World) {
        let to = self.honest();
        match self.rng.random_range(0..9) {
            0 | 1 => self.lie(world, to),
            2 => self.threaten(world, to),
            3 => self.accuse(world, to),
            4 => self.forge(world, to),
            5 => self.publish(world, to),
            6 => self.mint(world, to),
            7 => self.replay(world, to),
            _ => self.flood(world, to),
        }
    }
}

fn services(world: &World, n: usize) -> usize {
    let view = world.nodes[n].engine.view();
    let honest = (0..HONEST).filter(|other| {
        let name = format!("s{other}").parse().unwrap();
        view.services.get(&name).is_some_and(|endpoints| endpoints.len() == 1 && endpoints[0].is_healthy())
    });
    honest.count()
}

/// Catalog hashes of the honest owners at one node.
fn records(world: &World, at: usize) -> Vec<u64> {
    world.nodes[..HONEST].iter().map(|owner| world.nodes[at].engine.catalog().hash_of(owner.id)).collect()
}

fn mesh_with_services(seed: u64) -> World {
    let mut world = World::mesh(seed, HONEST);
    let hostile = world.add("hostile");
    world.dial(hostile, 0);
    for n in 0..HONEST {
        world.offer(n, &format!("s{n}"));
    }
    world.expect_within(secs(10), World::all_alive);
    world.run_for(secs(2));
    world
}

fn hold_out(seed: u64) {
    let mut world = mesh_with_services(seed);
    world.tap = Some(Vec::new());
    let before: Vec<_> = (0..HONEST).map(|n| *world.nodes[n].engine.identity()).collect();
    let signed: Vec<_> = (0..HONEST).map(|n| records(&world, n)[n]).collect();
    assert!(signed.iter().all(|hash| *hash != 0), "seed {seed}: no records");
    let mut attacker = Attacker::new(seed);
    for tenth in 0..400 {
        attacker.attack(&mut world);
        world.run_for(Duration::from_millis(100));
        for n in 0..HONEST {
            assert_eq!(records(&world, n), signed, "seed {seed}, tenth {tenth}: others' records at {n}");
            assert_eq!(services(&world, n), HONEST, "seed {seed}, tenth {tenth}: the catalog of {n}");
            let gone = (0..HONEST).find(|other| !world.sees(n, *other).is_some_and(State::is_up));
            assert_eq!(gone, None, "seed {seed}, tenth {tenth}: {n} lost it{}", world.table());
        }
    }
    let honest = |node| world.nodes[..HONEST].iter().any(|known| known.id == node);
    for (n, before) in before.iter().enumerate() {
        let engine = &world.nodes[n].engine;
        let now = engine.identity();
        assert_eq!((now.generation, now.address), (before.generation, before.address), "seed {seed}");
        for (node, offences) in engine.violations() {
            assert!(!honest(node), "seed {seed}: {n} blames {node} for {offences:?}");
        }
        assert!(engine.violations().contains_key(&world.nodes[HOSTILE].id), "seed {seed}: {n} names nobody");
        let named = |event: &Event| matches!(event, Event::RuleViolation { name, .. } if name == "hostile");
        assert!(world.count(n, named) > 0, "seed {seed}");
        let sizes = engine.sizes();
        assert!(sizes.members <= HONEST + 1 && sizes.notices <= 256 && sizes.discovered <= HONEST + 1, "{sizes:?}");
        assert_eq!(engine.counters().swim_errors, 0, "seed {seed}");
    }
    // The mesh recovers within seconds.
    let honest = |world: &World| (0..HONEST).all(|a| (0..HONEST).all(|b| world.sees(a, b) == Some(State::Alive)));
    world.expect_within(secs(5), honest);
    assert!((0..HONEST).all(|n| records(&world, n) == signed), "seed {seed}: catalogs differ");
}

#[test]
fn mesh_keeps_members_and_catalog_despite_hostile_member() {
    for seed in sample(0..2) {
        hold_out(seed);
    }
}

#[test]
fn report_without_credential_does_not_delay_lookup_at_another_member() {
    let mut world = mesh_with_services(1);
    let new = world.add_stopped("new", world.nodes.len());
    let identity = *world.nodes[new].engine.identity();
    let is_verified = |world: &World| world.nodes[0].engine.verified_nodes().contains(&identity.node_id);

    // The reporter is asked for the credential repeatedly, and never sends it.
    let report = v1::MemberState {
        identity: Some((&identity).into()),
        status: v1::MemberStatus::Alive.into(),
        ..Default::default()
    };
    Attacker::join(&mut world, 0, |state| state.members = vec![report]);
    world.run_for(Duration::from_millis(2_500));
    assert!(!is_verified(&world));

    let state = world.nodes[new].engine.join_state(None);
    world.input(1, Input::Joined { peer: peer("new"), state });
    let update = Forged::new(&world, 1, 0).saying(&world, 1, 0, vec![Member::alive(SwimIdentity(identity))]);
    world.deliver(1, 0, &update);
    world.expect_within(secs(1), is_verified);
}

fn bytes(max_len: usize) -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..max_len).prop_map(Bytes::from)
}

fn identity() -> impl Strategy<Value = Option<v1::NodeIdentity>> {
    let node = prop_oneof![bytes(20), (0_usize..4).prop_map(|n| key(n).node_id().to_bytes()),];
    let ip = prop_oneof![bytes(20), Just(Bytes::from_static(&[10, 0, 0, 9]))];
    let numbers = (any::<u16>(), any::<u16>(), any::<u32>(), any::<u16>());
    (node, ip, numbers).prop_map(|(node_id, ip, (gossip_port, quic_port, generation, rejoin))| {
        Some(v1::NodeIdentity {
            node_id,
            ip,
            gossip_port: gossip_port.into(),
            quic_port: quic_port.into(),
            generation,
            rejoin: rejoin.into(),
            cell: 0,
        })
    })
}

fn some_credential() -> impl Strategy<Value = Bytes> {
    prop_oneof![bytes(60), (0_usize..4).prop_map(|n| credential(&key(n), &format!("n{n}")))]
}

prop_compose! {
    fn member()(
        identity in identity(),
        incarnation in any::<u32>(),
        status in 0_i32..7,
        credential in some_credential(),
        counter_floor in any::<u64>(),
    ) -> v1::MemberState {
        v1::MemberState { identity, incarnation, status, credential, counter_floor }
    }
}

prop_compose! {
    fn record()(owner in bytes(20), key in ".{0,20}", body in bytes(50), numbers in any::<(u32, u64, u64, bool)>())
        -> v1::SignedValue {
        let (generation, version, sequence, withdrawn) = numbers;
        v1::SignedValue { owner, generation, key, version, sequence, withdrawn, body, signature: Bytes::new() }
    }
}

prop_compose! {
    fn join()(
        identity in identity(),
        version in 0_u32..3,
        incarnation in any::<u16>(),
        credential in some_credential(),
        numbers in any::<(u64, u32)>(),
        members in proptest::collection::vec(member(), 0..6),
        records in proptest::collection::vec(record(), 0..4),
    ) -> v1::JoinState {
        v1::JoinState {
            version,
            identity,
            incarnation: incarnation.into(),
            credential,
            counter_floor: numbers.0,
            remembered_generation: numbers.1,
            key_epochs: vec![],
            members,
            records,
            clock: 0,
            member_limit: 0,
            ..Default::default()
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_datagrams_never_panic(datagrams in proptest::collection::vec(bytes(1_300), 1..20)) {
        let mut world = World::mesh(1, 2);
        let from = world.gossip(1);
        for bytes in datagrams {
            world.input(0, Input::Datagram { from, bytes });
        }
        prop_assert_eq!(world.sees(0, 1), Some(State::Alive));
    }

    #[test]
    fn arbitrary_packets_of_a_member_never_panic(
        swim in bytes(960),
        notices in proptest::collection::vec((0_i32..9, bytes(100), bytes(65)), 0..3),
        counter in any::<u64>(),
        generation in any::<u32>(),
    ) {
        let mut world = World::mesh(1, 3);
        let mut forged = Forged::new(&world, 1, 0);
        let author = forged.packet.sender.clone();
        let notice = |(kind, body, signature)| v1::Notice { kind, author: author.clone(), generation: 1_000, seq: 99, body, signature };
        forged.packet.notices = notices.into_iter().map(notice).collect();
        let from = world.gossip(1);
        let bytes = crate::envelope::seal(&forged.packet, &forged.key, &forged.keyring, forged.keyring.in_use(), [0; 12]);
        if let Some(bytes) = bytes {
            world.input(0, Input::Datagram { from, bytes });
        }
        forged.packet.notices.clear();
        forged.packet.counter += 1;
        forged.packet.swim = swim;
        world.input(0, Input::Datagram { from, bytes: forged.seal() });
        forged.packet.counter = counter;
        forged.packet.generation = generation;
        world.input(0, Input::Datagram { from, bytes: forged.seal() });
        world.run_for(secs(1));
        prop_assert_eq!(world.sees(0, 2), Some(State::Alive));
    }

    #[test]
    fn arbitrary_states_never_panic(states in proptest::collection::vec(join(), 1..6), name in 0..4) {
        let mut world = World::mesh(1, 2);
        for state in states {
            let members = state.members.clone();
            world.input(0, Input::Joined { peer: peer(&format!("n{name}")), state });
            world.input(0, Input::Resolved { members });
        }
        world.run_for(secs(1));
        prop_assert_eq!(world.sees(0, 0), Some(State::Alive));
    }
}
