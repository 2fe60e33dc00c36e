//! The gossip port: datagrams, SWIM packets, notices, and a whole engine beside a hostile member with valid keys.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use starling_gossip::catalog::Catalog;
use starling_gossip::raw::{self, SwimState};
use starling_gossip::{
    Config, ConnectedPeer, CredentialVerifier, Engine, Input, Keyring, Output, RefusedCredential, Rejection,
    SigningKey, State, Timings, VerifiedCredential,
};
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId, SpiffeId};

use crate::target::{Run, SEPARATOR, Target};

/// The boot that all are in.
pub(crate) const GENERATION: u32 = 1_000;

pub(crate) fn key(n: u8) -> SigningKey {
    SigningKey::from_seed([n; 32]).expect("any seed makes a key")
}

pub(crate) fn id(n: u8) -> NodeId {
    static IDS: LazyLock<Vec<NodeId>> = LazyLock::new(|| (0..10).map(|n| key(n).node_id()).collect());
    IDS[usize::from(n)]
}

pub(crate) fn keyring() -> Keyring {
    Keyring::try_new(vec![(1, [42; 32])]).expect("one key")
}

pub(crate) fn identity(n: u8) -> MemberIdentity {
    MemberIdentity {
        node_id: id(n),
        address: NodeAddress { ip: [10, 0, 0, n].into(), gossip_port: 7_946, quic_port: 7_947 },
        generation: Generation(GENERATION),
        rejoin: 0,
        cell: 0,
    }
}

pub(crate) fn spiffe(n: u8) -> SpiffeId {
    format!("spiffe://demo.example/node/n{n}").parse().expect("a name")
}

/// A credential that [`Verifier`] believes: the word, the key, the node's number.
pub(crate) fn credential(n: u8) -> Bytes {
    [b"good", &key(n).public_key()[..], &[n]].concat().into()
}

/// Believes those who are told from their number.
pub(crate) struct Verifier;

impl CredentialVerifier for Verifier {
    fn verify(&self, credential: &[u8]) -> Result<VerifiedCredential, RefusedCredential> {
        let rest = credential.strip_prefix(b"good").ok_or("not of this mesh")?;
        let [public @ .., n] = rest else { return Err("too short".into()) };
        let gossip_key: [u8; 32] = public.try_into().map_err(|_| "no key")?;
        let services = vec!["*/*".parse().map_err(|_| "no pattern")?];
        let node_id = NodeId::from_public_key(&gossip_key);
        let (issued_at, not_after) = (1, u64::MAX);
        Ok(VerifiedCredential {
            spiffe: spiffe(*n),
            gossip_key,
            node_id,
            issued_at,
            not_after,
            services: services.into(),
            issuer: "root".into(),
            authority: [0; 32],
            fingerprint: [0; 32],
            forget_after: None,
        })
    }
}

pub(crate) fn engine(n: u8, now: std::time::Instant) -> Engine {
    let config = Config {
        identity: identity(n),
        spiffe: spiffe(n),
        credential: credential(n),
        signing_key: key(n),
        keyring: keyring(),
        member_limit: 50,
        zone: String::new(),
        version: String::new(),
        shards: 1,
        timings: Timings::default(),
        lifeguard: starling_gossip::Lifeguard::default(),
    };
    Engine::new(config, Box::new(Verifier), [n; 32], now)
}

/// A catalog of node `n`, which offers something.
pub(crate) fn catalog(n: u8) -> Catalog {
    let mut catalog = Catalog::new(id(n), Generation(GENERATION));
    for (at, body) in [(0, &b"x"[..]), (1, &[7; 700]), (2, &[])] {
        catalog.set(&format!("k{at}"), Bytes::copy_from_slice(body), &key(n)).expect("it fits");
    }
    catalog.withdraw("k2", &key(n)).expect("it is there");
    catalog
}

/// An empty notice takes two bytes of a datagram, and a list grows by doubling: while it does, half of the old one is there too.
const MAX_NOTICES: usize = (raw::MAX_DATAGRAM / 2).next_power_of_two();

/// Memory for the sealed and the opened datagram, in bytes.
const DATAGRAM_BUFFERS: usize = 64 << 10;

pub(crate) const ENVELOPE: Target = Target {
    name: "envelope",
    max_memory: MAX_NOTICES * (3 * size_of::<v1::Notice>() + size_of::<Result<(), Rejection>>()) / 2 + DATAGRAM_BUFFERS,
    max_messages: 1,
    seeds: envelope_seeds,
    start: envelope_runner,
};

pub(crate) fn packet() -> v1::Packet {
    v1::Packet {
        version: 1,
        sender: id(1).to_bytes(),
        destination: id(2).to_bytes(),
        generation: 1_000,
        counter: 7,
        load: Some(v1::LoadSummary { in_flight: 3, ..Default::default() }),
        swim: raw::gossip(identity(1), identity(2), &[(identity(3), 0, raw::SwimState::Alive)]).unwrap_or_default(),
        notices: vec![departure()],
        padding: Bytes::from_static(&[0; 16]),
        credential: Bytes::from_static(&[1; 32]),
        ..Default::default()
    }
}

fn envelope_seeds() -> Vec<Vec<u8>> {
    let signed = v1::SignedPacket { packet: packet().encode_to_vec().into(), signature: vec![1; 64].into() };
    let datagram = raw::seal(&packet(), &key(1), &keyring(), [3; 12]).unwrap_or_default();
    vec![signed.encode_to_vec(), datagram.to_vec(), Vec::new()]
}

fn envelope_runner() -> Run {
    let keyring = keyring();
    Box::new(move |input| {
        let is_sealed = raw::open(input, &keyring).is_ok();

        let Some(datagram) = raw::seal_bytes(input, &keyring, [5; 12]) else { return false };
        let Ok(packet) = raw::open(&datagram, &keyring) else { return is_sealed };
        assert!(datagram.len() <= raw::MAX_DATAGRAM);
        assert!(packet.encoded_len() <= raw::MAX_DATAGRAM);

        let invalid_notices = packet.notices.iter().filter(|notice| raw::read_notice(notice).is_err()).count();
        raw::swim(&packet.swim).is_ok() && invalid_notices == 0
    })
}

pub(crate) const SWIM: Target =
    Target { name: "swim", max_memory: 256 << 10, max_messages: 1, seeds: swim_seeds, start: swim_runner };

fn swim_seeds() -> Vec<Vec<u8>> {
    let of = [(identity(3), 7, SwimState::Suspect), (identity(4), 0, SwimState::Down)];
    let all = [&of[..], &of[..1], &[]].map(|of| raw::gossip(identity(1), identity(2), of));
    all.into_iter().flatten().map(|bytes| bytes.to_vec()).collect()
}

fn swim_runner() -> Run {
    Box::new(|input| {
        let read = raw::swim(input);
        if let Ok(written) = &read {
            assert_eq!(raw::swim(written).as_ref(), Ok(written), "what is written reads as the same");
        }
        read.is_ok()
    })
}

pub(crate) const NOTICE: Target =
    Target { name: "notice", max_memory: 128 << 10, max_messages: 1, seeds: notice_seeds, start: notice_runner };

pub(crate) fn departure() -> v1::Notice {
    let body = v1::Departure { identity: Some((&identity(1)).into()), reason: "update".to_owned() };
    notice(v1::NoticeKind::Departure, &body)
}

fn notice(kind: v1::NoticeKind, body: &impl Message) -> v1::Notice {
    let body = body.encode_to_vec().into();
    let author = id(1).to_bytes();
    let mut notice =
        v1::Notice { kind: kind.into(), author, generation: GENERATION, seq: 1, body, ..Default::default() };
    raw::sign_notice(&mut notice, &key(1));
    notice
}

pub(crate) fn notices() -> Vec<v1::Notice> {
    let three = Some((&identity(3)).into());
    let accusation = v1::Accusation { accused: three.clone(), incarnation: 3, reason: 1, failed: 1, observed: 1 };
    let flip = v1::HealthFlip { service: "ns/default/svc/orders".to_owned(), sequence: 2, ..Default::default() };
    let load = v1::LoadSummary { overload: 90, ..Default::default() };
    vec![
        departure(),
        notice(v1::NoticeKind::Accusation, &accusation),
        notice(v1::NoticeKind::Health, &flip),
        notice(v1::NoticeKind::Overload, &v1::Overload { load: Some(load), counter: 3 }),
        notice(v1::NoticeKind::Dismissal, &v1::Dismissal { identity: three, ..Default::default() }),
    ]
}

fn notice_seeds() -> Vec<Vec<u8>> {
    notices().iter().map(Message::encode_to_vec).collect()
}

fn notice_runner() -> Run {
    Box::new(|input| {
        let Ok(notice) = v1::Notice::decode(input) else { return false };

        // No body may cause a panic, whichever kind it claims to be.
        for kind in 1..9 {
            let _ = raw::read_notice(&v1::Notice { kind, ..notice.clone() });
        }

        raw::read_notice(&notice).is_ok()
    })
}

/// Time between two messages: less than it takes to suspect anyone, and more than a rate of anything allows.
const STEP: Duration = Duration::from_millis(5);

pub(crate) const MEMBER: Target =
    Target { name: "member", max_memory: 8 << 20, max_messages: 128, seeds: member_seeds, start: member_runner };

fn peer(n: u8) -> ConnectedPeer {
    ConnectedPeer { spiffe: spiffe(n), key: Some(id(n)), fingerprint: [0; 32] }
}

/// The hostile member's state, as it stands when it is good.
fn state() -> v1::JoinState {
    v1::JoinState {
        version: 1,
        identity: Some((&identity(1)).into()),
        credential: credential(1),
        key_epochs: vec![1],
        members: vec![v1::MemberState {
            identity: Some((&identity(3)).into()),
            status: v1::MemberStatus::Alive.into(),
            credential: credential(3),
            ..Default::default()
        }],
        records: catalog(1).values().collect(),
        ..Default::default()
    }
}

/// The first byte says what follows: 0 a packet, 1 a state, 2 an answer about strangers, 3 a value, 4 a ping's answer.
fn member_seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![
        [&[0], &packet().encode_to_vec()[..]].concat(),
        [&[1], &state().encode_to_vec()[..]].concat(),
        [&[2], &v1::Resolved { members: state().members }.encode_to_vec()[..]].concat(),
        vec![4],
    ];
    seeds.extend(catalog(1).values().map(|value| [&[3], &value.encode_to_vec()[..]].concat()));
    for notice in notices() {
        let packet = v1::Packet { notices: vec![notice], ..packet() };
        seeds.push([&[0], &packet.encode_to_vec()[..]].concat());
    }

    seeds.push(seeds.join(SEPARATOR));
    seeds
}

/// The catalog of the honest member 2. Signing it for each input would be slow.
pub(crate) static HONEST_CATALOG: LazyLock<Catalog> = LazyLock::new(|| catalog(2));

/// An engine that knows the hostile member 1 and the honest member 2.
struct Victim {
    engine: Engine,
    now: Instant,
    counter: u64,
}

impl Victim {
    fn new() -> Self {
        let now = Instant::now();
        let mut victim = Self { engine: engine(9, now), now, counter: 0 };
        victim.give(Input::Joined { peer: peer(1), state: state() });
        let honest = engine(2, now);
        let mut joined = honest.join_state(None);
        joined.records = HONEST_CATALOG.values().collect();
        victim.give(Input::Joined { peer: peer(2), state: joined });
        victim
    }

    fn give(&mut self, input: Input) -> Vec<Output> {
        let mut outputs = self.engine.handle(input, self.now);
        while self.engine.poll_timeout().is_some_and(|due| due <= self.now) {
            outputs.extend(self.engine.handle(Input::Tick, self.now));
        }
        outputs
    }

    fn run(&mut self, input: &[u8]) -> Option<Vec<Output>> {
        let (kind, bytes) = input.split_first()?;
        self.now += STEP;
        let peer = peer(1);
        let outputs = match kind % 5 {
            0 => {
                let mut packet = v1::Packet::decode(bytes).ok()?;
                self.counter += 1;
                packet.version = 1;
                packet.sender = id(1).to_bytes();
                packet.destination = id(9).to_bytes();
                packet.generation = identity(1).generation.0;
                packet.counter = self.counter;
                for notice in packet.notices.iter_mut().filter(|notice| notice.seq % 2 == 0) {
                    // Its own, signed; the others are forged or were seen.
                    notice.author = id(1).to_bytes();
                    notice.seq = self.counter * 100 + notice.seq % 100;
                    raw::sign_notice(notice, &key(1));
                }
                let bytes = raw::seal(&packet, &key(1), &keyring(), [7; 12])?;
                self.give(Input::Datagram { from: identity(1).address.gossip(), bytes })
            }
            1 => self.give(Input::Joined { peer, state: v1::JoinState::decode(bytes).ok()? }),
            2 => self.give(Input::Resolved { members: v1::Resolved::decode(bytes).ok()?.members }),
            3 => {
                let mut value = v1::SignedValue::decode(bytes).ok()?;
                value.owner = id(1).to_bytes();
                raw::sign_value(&mut value, &key(1));
                let (key, value) = (value.key.clone(), Bytes::from(value.encode_to_vec()));
                self.give(Input::Value { owner: id(1), key, value })
            }
            _ => self.give(Input::Tick),
        };
        Some(outputs)
    }

    /// The honest member is there, and what it offers.
    fn check(&self) {
        let view = self.engine.view();
        let honest = &view.members[&id(2)];
        assert_eq!(honest.state, State::Alive);
        assert_eq!((honest.generation, honest.address), (identity(2).generation, identity(2).address));
        assert_eq!(self.engine.catalog().hash_of(id(2)), HONEST_CATALOG.hash(), "another's values changed");
        assert!(!self.engine.violations().contains_key(&id(2)), "the honest one is blamed");
        let sizes = self.engine.sizes();
        assert!(sizes.members <= 100 && sizes.notices <= 256 && sizes.credential_lookups <= 4_096, "{sizes:?}");
        assert_eq!(self.engine.counters().swim_errors, 0, "an error that no peer can cause");
    }
}

fn member_runner() -> Run {
    let mut victim = Victim::new();

    Box::new(move |input| {
        let outputs = victim.run(input);
        victim.check();
        outputs.is_some()
    })
}
