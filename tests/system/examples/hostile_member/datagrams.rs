//! Attacks on gossip ports. Each returns the number of packets sent.

use std::time::Instant;

use bytes::Bytes;
use prost::Message;
use rand::RngExt;
use starling_gossip::raw::{self, SwimState};
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity};

use crate::PAUSE;
use crate::identities::ForgedIdentity;
use crate::member::Member;

/// More than the rate limit of a node for one member.
const FLOOD_PACKETS: usize = 1_200;
/// Packets with accusations in one attack.
const ACCUSATIONS: usize = 80;
const IDENTITIES_PER_BATCH: usize = 20;

pub(crate) async fn false_status(member: &mut Member, to: MemberIdentity) -> u64 {
    let own = *member.engine.identity();
    let choice = member.rng.random_range(0..4);
    let updates = member.others().into_iter().map(|other| match choice {
        0 => {
            let moved =
                MemberIdentity { generation: Generation(u32::MAX), rejoin: u16::MAX, address: own.address, ..other };
            (moved, 0, SwimState::Alive)
        }
        1 => (other, u16::MAX, SwimState::Down),
        2 => (other, 0, SwimState::Down),
        _ => (other, u16::MAX, SwimState::Suspect),
    });
    let updates = updates.collect::<Vec<_>>();
    let swim = raw::gossip(own, to, &updates).unwrap_or_default();
    let packet = v1::Packet { swim, ..member.packet(to.node_id) };
    member.send(to.address.gossip(), &packet).await
}

pub(crate) async fn declare_down(member: &mut Member, to: MemberIdentity) -> u64 {
    let own = *member.engine.identity();
    let packet = v1::Packet {
        swim: raw::gossip(own, to, &[(to, u16::MAX, SwimState::Down)]).unwrap_or_default(),
        suspect_flag: true,
        catalog_hash: 1,
        keyring: u64::MAX,
        load: Some(v1::LoadSummary { in_flight: u32::MAX, overload: u32::MAX, ..Default::default() }),
        ..member.packet(to.node_id)
    };
    member.send(to.address.gossip(), &packet).await
}

fn notice(member: &mut Member, kind: v1::NoticeKind, body: &impl Message) -> v1::Notice {
    member.notices += 1;
    let own = member.engine.identity();
    let mut notice = v1::Notice {
        kind: kind.into(),
        author: own.node_id.to_bytes(),
        generation: own.generation.0,
        seq: member.notices,
        body: body.encode_to_vec().into(),
        signature: Bytes::new(),
    };
    raw::sign_notice(&mut notice, &member.key);
    notice
}

/// Accuses other members, above the rate limit.
pub(crate) async fn accuse(member: &mut Member, to: MemberIdentity) -> u64 {
    let mut sent = 0;
    for _ in 0..ACCUSATIONS {
        let mut packet = member.packet(to.node_id);
        for other in member.others().into_iter().filter(|other| other.node_id != to.node_id).take(3) {
            let body = v1::Accusation {
                accused: Some((&other).into()),
                incarnation: u16::MAX.into(),
                reason: v1::AccusationReason::ProbeFailed.into(),
                failed: 1,
                observed: 1,
            };
            packet.notices.push(notice(member, v1::NoticeKind::Accusation, &body));
        }
        sent += member.send(to.address.gossip(), &packet).await;
    }
    sent
}

/// Sends notices and packets in the name of another member.
pub(crate) async fn forge(member: &mut Member, to: MemberIdentity) -> u64 {
    let others = member.others();
    let Some(other) = others.iter().find(|other| other.node_id != to.node_id) else { return 0 };
    let body = v1::Departure { identity: Some(other.into()), reason: "bye".to_owned() };
    let own = notice(member, v1::NoticeKind::Departure, &body);
    let (author, generation) = (other.node_id.to_bytes(), other.generation.0);
    let forged = v1::Notice { author: author.clone(), generation, ..own.clone() };
    let dismissal = v1::Dismissal { identity: Some(other.into()), prune: true, reason: String::new() };
    let dismissal = notice(member, v1::NoticeKind::Dismissal, &dismissal);
    let noise = (0..200).map(|_| member.rng.random::<u8>()).collect();
    let mut packet = || member.packet(to.node_id);
    let packets = [
        v1::Packet { notices: vec![own], ..packet() },
        v1::Packet { notices: vec![forged], ..packet() },
        v1::Packet { notices: vec![dismissal], ..packet() },
        v1::Packet { sender: author, generation, counter: u64::MAX, ..packet() },
        v1::Packet { swim: raw::gossip(*other, to, &[]).unwrap_or_default(), ..packet() },
        v1::Packet { swim: noise, ..packet() },
    ];
    let mut sent = 0;
    for packet in &packets {
        sent += member.send(to.address.gossip(), packet).await;
    }
    sent
}

/// Replays packets of other members, and one of its own.
pub(crate) async fn replay(member: &mut Member, to: MemberIdentity) -> u64 {
    let at = to.address.gossip();
    let packet = member.packet(to.node_id);
    let own = member.seal(&packet);
    if let Some(own) = &own {
        member.send_bytes(at, own).await;
    }
    let captured: Vec<Bytes> = member.captured.iter().rev().take(30).cloned().collect();
    let mut replayed = 0;
    for bytes in own.iter().chain(&captured) {
        replayed += member.send_bytes(at, bytes).await;
    }
    replayed
}

pub(crate) async fn flood(member: &mut Member, to: MemberIdentity) -> u64 {
    let mut sent = 0;
    for _ in 0..FLOOD_PACKETS {
        let packet = member.packet(to.node_id);
        sent += member.send(to.address.gossip(), &packet).await;
    }
    sent
}

/// Sends packets of forged identities from this address, each with a valid certificate and signature.
pub(crate) async fn forged_senders(member: &mut Member, to: MemberIdentity, forged_ids: &[ForgedIdentity]) -> u64 {
    let mut sent = 0;
    for slice in forged_ids.chunks(IDENTITIES_PER_BATCH) {
        for one in slice {
            let identity = one.identity(member.engine.identity());
            let packet = v1::Packet {
                version: 1,
                sender: identity.node_id.to_bytes(),
                destination: to.node_id.to_bytes(),
                generation: identity.generation.0,
                counter: 1,
                swim: raw::gossip(identity, to, &[]).unwrap_or_default(),
                credential: one.credential.clone(),
                ..Default::default()
            };
            let nonce = member.rng.random();
            if let Some(bytes) = raw::seal(&packet, &one.key, &member.keyring, nonce) {
                sent += member.send_bytes(to.address.gossip(), &bytes).await;
            }
        }
        // The victim's socket buffer cannot hold all packets.
        member.run_until(Instant::now() + PAUSE).await;
    }
    sent
}
