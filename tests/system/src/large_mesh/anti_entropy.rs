//! The messages of anti-entropy that an agent would get from a whole mesh, built from the catalogs of all simulated members.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use starling_connection::{Alpn, Connection, Dialer, Limits};
use starling_gossip::catalog::wire::{self, Ack, Digest, ReplicaId};
use starling_proto::mesh::v1::{ControlPush, control_push};
use starling_proto::{BASE_MESH_SIZE, NodeId};

use super::peers::{Peer, Peers};

/// Each node has this many predecessors, and gets each record from all of them.
const PUSHING_MEMBERS: usize = 4;
const PUSH_INTERVAL: Duration = Duration::from_millis(100);
/// While records change, each node starts a round a second, and so gets one.
const PUSHES_PER_ROUND: usize = 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How far each member has come with its own records.
pub(super) fn digest(peers: &Peers) -> Digest {
    peers.members.values().map(progress).collect()
}

/// The page of a digest that begins at a node.
fn page(peers: &Peers, first: NodeId) -> Digest {
    peers.members.range(first..).take(BASE_MESH_SIZE).map(|(_, peer)| progress(peer)).collect()
}

fn progress(peer: &Peer) -> (ReplicaId, u64) {
    let engine = peer.engine.lock();
    let identity = engine.identity();
    let (generation, version) = engine.catalog().progress(identity.node_id).expect("it has its node record");

    (ReplicaId { node: identity.node_id, generation: generation.0.into(), address: identity.address.quic() }, version)
}

/// Fills an Ack with the records that are missing from a digest, and updates the digest.
fn take_missing(peers: &Peers, digest: &mut Digest) -> Ack {
    let mut ack = Ack::default();
    for (known, version) in digest {
        let Some(peer) = peers.members.get(&known.node) else { continue };
        let (id, _) = progress(peer);
        let after = if id == *known { *version } else { 0 };

        let engine = peer.engine.lock();
        let records = engine.catalog().records_after(id.node, after);
        let added = ack.add(&id, after, &records);
        if let Some(last) = records[..added].last() {
            *known = id;
            *version = last.sequence();
        }

        if ack.is_full() {
            break;
        }
    }
    ack
}

/// Responds to a message of an agent.
pub(super) async fn respond(peers: &Peers, connection: &Connection, message: &[u8]) -> anyhow::Result<()> {
    let mut message = wire::decode(message, connection.peer().spiffe.trust_domain().as_str())?;
    if let Some((first, _)) = message.digest.first().filter(|_| message.is_syn) {
        send(connection, wire::syn_ack(&page(peers, first.node))).await?;
    }
    send_ack(connection, &take_missing(peers, &mut message.digest)).await
}

/// Pushes the changes since `pushed` to an agent, and starts rounds with it. Ends when the agent stops.
pub(super) async fn push_changes(peers: Arc<Peers>, mut pushed: Digest, agent: SocketAddr) -> anyhow::Result<()> {
    let mut senders = Vec::new();
    for (node, peer) in peers.members.iter().take(PUSHING_MEMBERS) {
        let dialer = Dialer::bind(progress(peer).0.address.ip(), &peer.tls, &Limits::default())?;
        let connection = dialer.connect(agent, None, Alpn::Control, CONNECT_TIMEOUT).await?;

        tokio::spawn(Arc::clone(&peers).serve_control(*node, connection.clone()));
        senders.push((dialer, connection));
    }

    let (_, first) = &senders[0];
    let mut ticks = tokio::time::interval(PUSH_INTERVAL);
    for page_start in peers.members.keys().step_by(BASE_MESH_SIZE).cycle() {
        for _ in 0..PUSHES_PER_ROUND {
            ticks.tick().await;
            let ack = take_missing(&peers, &mut pushed);
            for (_, connection) in &senders {
                send_ack(connection, &ack).await?;
            }
        }
        send(first, wire::syn(first.peer().spiffe.trust_domain().as_str(), &page(&peers, *page_start))).await?;
    }
    Ok(())
}

async fn send_ack(connection: &Connection, ack: &Ack) -> anyhow::Result<()> {
    match ack.encode_for(connection.peer().key.context("the certificate names no key")?) {
        Some(message) => send(connection, message).await,
        None => Ok(()),
    }
}

async fn send(connection: &Connection, message: Bytes) -> anyhow::Result<()> {
    let mut stream = connection.open_uni().await?;
    stream.send_head(&ControlPush { kind: Some(control_push::Kind::Chitchat(message)) }).await?;
    Ok(stream.finish()?)
}
