//! Replicates the offers of two gateways with chitchat. No other module uses that library.
//!
//! chitchat trusts its peers. So each session has an instance of its own, with two nodes, and `check` sees each message first.
//! Liveness comes from the connection.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    ChitchatConfig, ChitchatId, ChitchatMessage, Deserializable, FailureDetectorConfig, NodeState, Serializable,
    spawn_chitchat,
};
use parking_lot::Mutex;
use prost::Message;
use starling_gossip::catalog::wire::{self, ReplicaId};
use starling_gossip::catalog::{MAX_VALUE, text};
use starling_proto::{MAX_OFFERS, NodeId, Offer, Offers, decode};
use tokio::sync::{Notify, mpsc, watch};

use crate::error::LinkError;

/// Maximum size of a gateway's encoded offers for one link, in bytes.
pub(crate) const MAX_OFFER_BYTES: usize = 64 << 10;

const CLUSTER: &str = "link";
/// Pause before a round that repairs what a full queue or a full message may have left out. An idle link has no rounds.
const REPAIR_DELAY: Duration = Duration::from_secs(2);
const NEVER: Duration = Duration::from_hours(24 * 365 * 30);
const INVALID_OFFERS: LinkError = LinkError::Protocol("its offers are invalid");

/// The two nodes of an instance. Their IDs are the same in all sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The gateway that opened the connection.
    Dialer = 1,
    /// The gateway that accepted the connection.
    Listener = 2,
}

impl Side {
    const fn other(self) -> Self {
        match self {
            Self::Dialer => Self::Listener,
            Self::Listener => Self::Dialer,
        }
    }

    /// The address is only a label.
    fn replica(self) -> ReplicaId {
        ReplicaId {
            node: NodeId::from_bytes([self as u8; 16]),
            generation: 0,
            address: (Ipv4Addr::UNSPECIFIED, self as u16).into(),
        }
    }

    fn id(self) -> ChitchatId {
        let ReplicaId { node, generation, address } = self.replica();
        ChitchatId::new(node.to_string(), generation, address)
    }
}

/// Publishes `own`, and calls `on_offers` with all offers of the peer after each change. The channels carry encoded messages.
pub async fn run(
    side: Side,
    mut own: watch::Receiver<Offers>,
    inbox: mpsc::Receiver<Bytes>,
    outbox: mpsc::Sender<Bytes>,
    on_offers: impl Fn(Offers),
) -> Result<!, LinkError> {
    let peer = side.other().id();
    let needs_repair = Arc::new(Notify::new());
    let socket = ChannelSocket { peer: side.other(), inbox, outbox, on_dropped: Arc::clone(&needs_repair) };
    let transport = SingleSocket(Some(socket).into());
    // The chitchat task ends when this handle is dropped.
    let handle = spawn_chitchat(config(side), Vec::new(), &transport).await.map_err(|_| LinkError::Closed)?;

    let changed = Arc::new(Notify::new());
    let notifier = Arc::clone(&changed);
    let _subscription = handle.chitchat().lock().await.subscribe_event("", move |_| notifier.notify_one());
    changed.notify_one();
    own.mark_changed();

    let mut repairing = pin!(async {
        loop {
            needs_repair.notified().await;
            tokio::time::sleep(REPAIR_DELAY).await;
            let _ = handle.gossip(peer.gossip_advertise_addr);
        }
    });

    loop {
        tokio::select! {
            _ = handle.termination_watcher() => return Err(INVALID_OFFERS),
            never = &mut repairing => return never,
            Ok(()) = own.changed() => {
                handle.with_chitchat(|chitchat| write(chitchat.self_node_state(), &own.borrow())).await;
                let _ = handle.gossip(peer.gossip_advertise_addr);
            }
            () = changed.notified() => {
                let offers = handle.with_chitchat(|chitchat| chitchat.node_state(&peer).map(read)).await;
                on_offers(offers.transpose()?.unwrap_or_default());
                needs_repair.notify_one();
            }
        }
    }
}

fn config(side: Side) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: side.id(),
        cluster_id: CLUSTER.to_owned(),
        gossip_interval: NEVER,
        listen_addr: side.replica().address,
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            sampling_window_size: 16,
            dead_node_grace_period: NEVER,
            ..Default::default()
        },
        marked_for_deletion_grace_period: NEVER,
        catchup_callback: None,
        // chitchat copies the state of each node that passes into a channel, which nothing reads.
        extra_liveness_predicate: Some(Box::new(|_| false)),
    }
}

/// Stores the offers under the keys 0, 1, 2 and so on. Unused keys are emptied and never deleted, so their number is
/// bounded without tombstones.
fn write(state: &mut NodeState, offers: &Offers) {
    let mut values = offers.iter().map(|(service, offer)| text::encode(&offer.to_message(service).encode_to_vec()));
    for position in 0..offers.len().max(state.num_key_values()) {
        state.set(position, values.next().unwrap_or_default());
    }
}

fn read(state: &NodeState) -> Result<Offers, LinkError> {
    let mut offers = Offers::new();
    let mut size = 0;
    for (_, value) in state.key_values().filter(|(_, value)| !value.is_empty()) {
        let encoded = text::decode(value).map_err(|_| INVALID_OFFERS)?;
        size += encoded.len();

        let message = decode::message("LinkOffer", encoded, MAX_VALUE).map_err(|_| INVALID_OFFERS)?;
        offers.extend(Offer::read(message).map_err(|_| INVALID_OFFERS)?);
    }

    // A change that takes two messages leaves old and new values side by side.
    if size > 2 * MAX_OFFER_BYTES { Err(INVALID_OFFERS) } else { Ok(offers) }
}

/// Decodes a message unless it could make chitchat panic, grow, or change the receiver's own keys.
fn check(mut bytes: &[u8], sender: Side) -> Option<ChitchatMessage> {
    let message = wire::decode(bytes, CLUSTER).ok()?;
    let is_known = |id: &ReplicaId| *id == sender.replica() || *id == sender.other().replica();
    if !message.digest.iter().all(|(id, _)| is_known(id))
        || message.deltas.iter().any(|delta| delta.id != sender.replica())
    {
        return None;
    }

    // `decode` stops reading at its own limits. The limits below are lower, so a message that passes them was checked
    // completely.
    let values = || message.deltas.iter().flat_map(|delta| &delta.values);
    let is_position =
        |key: &str| key.parse().is_ok_and(|position: usize| position < MAX_OFFERS && position.to_string() == key);
    if !values().all(|value| is_position(&value.key))
        || values().map(|value| value.encoded.len()).sum::<usize>() > MAX_OFFER_BYTES
    {
        return None;
    }

    ChitchatMessage::deserialize(&mut bytes).ok()
}

struct SingleSocket(Mutex<Option<ChannelSocket>>);

#[async_trait]
impl Transport for SingleSocket {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.0.lock().take().context("the socket is open already")?))
    }
}

struct ChannelSocket {
    peer: Side,
    inbox: mpsc::Receiver<Bytes>,
    outbox: mpsc::Sender<Bytes>,
    on_dropped: Arc<Notify>,
}

#[async_trait]
impl Socket for ChannelSocket {
    async fn send(&mut self, _: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // Drop the message if the queue is full; a later round repairs that. Two peers that both wait for room would
        // never read again.
        if self.outbox.try_send(message.serialize_to_vec().into()).is_err() {
            self.on_dropped.notify_one();
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // The session has ended. Wait until the task is dropped, because chitchat would log a returned error as a
        // warning.
        let Some(bytes) = self.inbox.recv().await else { return std::future::pending().await };
        Ok((self.peer.replica().address, check(&bytes, self.peer).context("a linked mesh sent an invalid message")?))
    }
}

#[cfg(test)]
mod tests;
