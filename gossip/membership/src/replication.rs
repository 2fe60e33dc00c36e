//! Replicates the service catalog with chitchat. No other module uses chitchat.
//!
//! chitchat 0.11.2 distributes signed values by anti-entropy. Its transport is replaced: outgoing messages are queued,
//! incoming bytes are checked by [`starling_gossip::catalog::wire`] before chitchat decodes them, and new values are
//! passed on as [`ReceivedValue`]. The engine's catalog verifies and merges each value again. Liveness comes from SWIM, and
//! the set of nodes from the member list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, DeletionStatus, Deserializable,
    FailureDetectorConfig, ListenerHandle, NodeState, Serializable, VersionedValue, spawn_chitchat,
};
use parking_lot::Mutex;
use prost::Message as _;
use starling_gossip::catalog::wire::{self, Context, MemberLookup, Replica, ReplicaId};
use starling_gossip::catalog::{RoundLimiter, text};
use starling_proto::mesh::v1::SignedValue;
use starling_proto::{NodeId, SpiffeId};
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior};

use crate::counters::{Counters, increment, increment_by};
use crate::member_index::SharedMemberIndex;

/// Maximum number of received values that wait for the engine: as many as the inbound queue can contain.
const MAX_RECEIVED_VALUES: usize = 1 << 16;
/// Maximum number of messages that wait for the check.
const MAX_INBOUND_MESSAGES: usize = 64;
/// Maximum number of messages that wait for a control stream.
pub(crate) const MAX_OUTBOUND_MESSAGES: usize = 128;

/// A running chitchat instance, for one generation of this node.
pub(super) struct Replication {
    handle: ChitchatHandle,
    counters: Arc<Counters>,
    inbox: mpsc::Sender<InboundMessage>,
    rounds: SharedRounds,
    /// Set while values are copied from the catalog, which need not be passed back to it.
    is_copying: Arc<AtomicBool>,
    _listener: ListenerHandle,
}

impl Replication {
    /// Starts chitchat on the current runtime. The receiver returns values of other nodes.
    pub(super) async fn start(settings: ReplicationConfig) -> anyhow::Result<(Self, mpsc::Receiver<ReceivedValue>)> {
        let ReplicationConfig { this, own: values, cluster, round, member_index, counters, outbox } = settings;
        let (inbox, messages) = mpsc::channel(MAX_INBOUND_MESSAGES);
        let (received, received_values) = mpsc::channel(MAX_RECEIVED_VALUES);
        let rounds = Arc::new(Mutex::new(RoundLimiter::new(round)));
        let socket = SocketConfig { this, cluster: cluster.clone(), member_index, round, rounds: rounds.clone() };
        let transport = ChitchatTransport::new(socket, Arc::clone(&counters), outbox, messages);
        let chitchat = transport.chitchat();
        let config = chitchat_config(&this, cluster, round);
        let handle = spawn_chitchat(config, Vec::new(), &transport).await?;
        let running = handle.chitchat();
        let own = handle.chitchat_id().clone();
        let listener_counters = Arc::clone(&counters);
        let is_copying = Arc::<AtomicBool>::default();
        let is_copy = Arc::clone(&is_copying);
        let listener = running.lock().await.subscribe_event("", move |event| {
            if *event.node == own || is_copy.load(Ordering::Relaxed) {
                return;
            }
            let (Ok(owner), Ok(value)) = (event.node.node_id.parse(), text::decode(event.value)) else { return };
            if received.try_send(ReceivedValue { owner, key: event.key.to_owned(), value }).is_err() {
                increment(&listener_counters.inputs_dropped);
            }
        });
        restore(&mut *running.lock().await, &this, &values);
        chitchat.set(Arc::downgrade(&running)).ok();
        Ok((Self { handle, counters, inbox, rounds, is_copying, _listener: listener }, received_values))
    }

    /// Queues a message of a member for the check. Never blocks; a full queue drops it.
    pub(super) fn receive(&self, message: InboundMessage) {
        if self.inbox.try_send(message).is_err() {
            increment(&self.counters.chitchat_dropped);
        }
    }

    /// Sets a value of this node.
    pub(super) async fn set(&self, key: &str, value: &[u8]) {
        let text = text::encode(value);
        self.handle.with_chitchat(|chitchat| chitchat.self_node_state().set(key, &text)).await;
    }

    /// Gives chitchat all values of a member. False if it is busy, or does not know the member yet.
    pub(super) fn try_copy(&self, id: &ReplicaId, values: impl Iterator<Item = SignedValue>) -> bool {
        let chitchat = self.handle.chitchat();
        let Ok(mut chitchat) = chitchat.try_lock() else { return false };
        if LockedChitchat(&chitchat).max_version(id).is_none() {
            return false;
        }

        self.is_copying.store(true, Ordering::Relaxed);
        restore(&mut chitchat, id, &values.collect::<Vec<_>>());
        self.is_copying.store(false, Ordering::Relaxed);
        true
    }

    /// Completes with the reason if chitchat stops by itself, which is a bug.
    pub(super) fn ended(&self) -> impl Future<Output = String> + Send + use<> {
        let ended = self.handle.termination_watcher();
        async move { ended.await.map_or_else(|error| error.to_string(), |()| "shut down".to_owned()) }
    }

    /// Sets whether values are missing here. If none are, fewer rounds are started.
    pub(super) fn set_behind(&self, behind: bool) {
        self.rounds.lock().set_behind(behind);
    }

    /// Starts an anti-entropy round with a peer now.
    pub(super) fn start_round(&self, to: SocketAddr) {
        self.rounds.lock().request(to);
        // An error means that chitchat has stopped. The driver restarts it.
        self.handle.gossip(to).ok();
    }
}

impl Drop for Replication {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Parameters of [`Replication::start`].
pub(super) struct ReplicationConfig {
    pub(super) this: ReplicaId,
    /// This node's values.
    pub(super) own: Vec<SignedValue>,
    pub(super) cluster: String,
    pub(super) round: Duration,
    pub(super) member_index: SharedMemberIndex,
    pub(super) counters: Arc<Counters>,
    pub(super) outbox: mpsc::Sender<OutboundMessage>,
}

/// A value that is new to chitchat.
#[derive(Debug)]
pub(super) struct ReceivedValue {
    pub(super) owner: NodeId,
    pub(super) key: String,
    /// An encoded `SignedValue`.
    pub(super) value: Bytes,
}

/// A message of a member, not checked yet.
#[derive(Debug)]
pub(crate) struct InboundMessage {
    /// The name in the certificate of the connection.
    pub(crate) peer: SpiffeId,
    /// The member's QUIC address, which the response is sent to.
    pub(crate) from: SocketAddr,
    pub(crate) bytes: Bytes,
}

#[derive(Debug)]
pub(crate) struct OutboundMessage {
    pub(crate) to: SocketAddr,
    pub(crate) bytes: Vec<u8>,
}

fn chitchat_config(this: &ReplicaId, cluster: String, round: Duration) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: chitchat_id(this),
        cluster_id: cluster,
        gossip_interval: round,
        listen_addr: this.address,
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            // 64 samples use 0.5 KB per node; the default of 1,000 uses 8 KB.
            sampling_window_size: 64,
            initial_interval: round,
            max_interval: round * 4,
            // Remove dead nodes soon, so that earlier generations do not accumulate.
            dead_node_grace_period: round * 20,
            ..FailureDetectorConfig::default()
        },
        // Values are never deleted: a withdrawal is a signed value.
        marked_for_deletion_grace_period: Duration::from_hours(24),
        catchup_callback: None,
        // Chitchat copies the values of all nodes that pass into a channel, after each change. Nothing reads that channel.
        extra_liveness_predicate: Some(Box::new(|_| false)),
    }
}

/// Replaces the values of a node by newer ones, each with the version that its signature covers.
fn restore(chitchat: &mut Chitchat, id: &ReplicaId, values: &[SignedValue]) {
    let versions: BTreeSet<u64> = values.iter().map(|value| value.version).collect();
    let Some(&highest) = versions.last() else { return };

    // Only a faulty owner signs a version twice. Chitchat could not send such values.
    if versions.len() < values.len() || LockedChitchat(chitchat).max_version(id) >= Some(highest) {
        return;
    }

    let values = values.iter().map(|value| {
        let text = text::encode(&value.encode_to_vec());
        (value.key.clone(), VersionedValue { value: text, version: value.version, status: DeletionStatus::Set })
    });
    chitchat.reset_node_state_if_update(&chitchat_id(id), values, highest, 0);
}

/// The transport of chitchat: creates its only socket.
struct ChitchatTransport(Mutex<Option<ChitchatSocket>>, SharedChitchat);

impl ChitchatTransport {
    fn new(
        config: SocketConfig,
        counters: Arc<Counters>,
        outbox: mpsc::Sender<OutboundMessage>,
        inbox: mpsc::Receiver<InboundMessage>,
    ) -> Self {
        let chitchat = SharedChitchat::default();
        let shared = Arc::clone(&chitchat);
        // Heartbeat values count seconds.
        let mut heartbeats = tokio::time::interval(config.round.max(Duration::from_secs(1)));
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let wire = ChitchatSocket {
            config,
            counters,
            chitchat,
            outbox,
            inbox,
            pending: None,
            started: Instant::now(),
            heartbeats,
        };
        Self(Mutex::new(Some(wire)), shared)
    }

    /// Set this once chitchat runs.
    fn chitchat(&self) -> SharedChitchat {
        Arc::clone(&self.1)
    }
}

#[async_trait]
impl Transport for ChitchatTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let wire = self.0.lock().take();
        Ok(Box::new(wire.ok_or_else(|| anyhow::anyhow!("opened twice"))?))
    }
}

struct SocketConfig {
    this: ReplicaId,
    cluster: String,
    member_index: SharedMemberIndex,
    round: Duration,
    rounds: SharedRounds,
}

struct ChitchatSocket {
    config: SocketConfig,
    counters: Arc<Counters>,
    chitchat: SharedChitchat,
    outbox: mpsc::Sender<OutboundMessage>,
    inbox: mpsc::Receiver<InboundMessage>,
    /// Taken from `inbox`, but not checked yet.
    pending: Option<Pending>,
    started: Instant,
    heartbeats: Interval,
}

impl ChitchatSocket {
    /// A message with the heartbeats of all members that SWIM considers alive. So chitchat receives heartbeats even
    /// without rounds.
    async fn heartbeat_value(&self) -> Option<ChitchatMessage> {
        let chitchat = self.chitchat.get().and_then(Weak::upgrade)?;
        let chitchat = chitchat.lock().await;
        let member_index = self.config.member_index.load();
        let replica = LockedChitchat(&chitchat);
        let alive = member_index.alive.iter().filter_map(|(node, address)| {
            let generation = member_index.member_info(*node)?.generation.0.into();
            Some(ReplicaId { node: *node, generation, address: *address })
        });
        let held = alive.chain([self.config.this]).map(|id| (id, replica.max_version(&id).unwrap_or(0)));
        let syn = wire::syn(&self.config.cluster, held.collect());
        let checked = wire::sanitize(&syn, &self.context(&**member_index, &replica)).ok()?;
        ChitchatMessage::deserialize(&mut &checked.bytes[..]).ok()
    }

    fn context<'a>(&'a self, members: &'a dyn MemberLookup, replica: &'a dyn Replica) -> Context<'a> {
        let SocketConfig { this, cluster, .. } = &self.config;
        Context { this, cluster, members, replica, heartbeat: heartbeat_value(self.started) }
    }

    async fn check(&self, incoming: &InboundMessage) -> Option<ChitchatMessage> {
        let chitchat = self.chitchat.get().and_then(Weak::upgrade)?;
        // The lock is held only briefly: no holder awaits anything else.
        let chitchat = chitchat.lock().await;
        let member_index = self.config.member_index.load();
        let replica = LockedChitchat(&chitchat);
        let checked = match wire::sanitize(&incoming.bytes, &self.context(&**member_index, &replica)) {
            Ok(checked) => checked,
            Err(error) => {
                let detail = format!("{error} (from {} at {})", incoming.peer, incoming.from);
                self.counters.on_rejected("chitchat", error.reason(), &detail);
                return None;
            }
        };
        let skipped = &checked.skipped;
        increment_by(&self.counters.chitchat_skipped, u64::from(skipped.unknown + skipped.stale + skipped.own));
        for owner in &skipped.full {
            let detail = format!("values of {} (from {})", owner.short(), incoming.peer);
            self.counters.on_rejected("chitchat", "full", &detail);
        }
        // The check writes the message again, so it always decodes.
        ChitchatMessage::deserialize(&mut &checked.bytes[..]).ok()
    }
}

#[async_trait]
impl Socket for ChitchatSocket {
    /// Only queues the message: a slow peer must not delay rounds with other peers.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let bytes = message.serialize_to_vec();
        if to == self.config.this.address {
            // The response to this node's own heartbeat.
            return Ok(());
        }
        if wire::is_syn(&bytes) && !self.config.rounds.lock().allow(to, Instant::now()) {
            increment(&self.counters.chitchat_rounds_saved);
            return Ok(());
        }
        if self.outbox.try_send(OutboundMessage { to, bytes }).is_err() {
            increment(&self.counters.chitchat_dropped);
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let received = match &self.pending {
                None => {
                    self.pending = tokio::select! {
                        incoming = self.inbox.recv() => incoming.map(Pending::Message),
                        _ = self.heartbeats.tick() => Some(Pending::Heartbeat),
                    };
                    if self.pending.is_none() {
                        return std::future::pending().await;
                    }
                    continue;
                }
                Some(Pending::Heartbeat) => {
                    self.heartbeat_value().await.map(|message| (self.config.this.address, message))
                }
                Some(Pending::Message(incoming)) => self.check(incoming).await.map(|message| {
                    increment(&self.counters.chitchat_received);
                    (incoming.from, message)
                }),
            };
            self.pending = None;
            if let Some(received) = received {
                return Ok(received);
            }
        }
    }
}

/// Work of `recv`. Stored in the socket because chitchat drops the future of `recv` when another event is due.
enum Pending {
    Message(InboundMessage),
    Heartbeat,
}

/// Heartbeat value of all live nodes: seconds since `since`, plus 2.
fn heartbeat_value(since: Instant) -> u64 {
    since.elapsed().as_secs() + 2
}

/// Set once chitchat runs: its socket is created first.
type SharedChitchat = Arc<OnceLock<Weak<tokio::sync::Mutex<Chitchat>>>>;

/// The node id that chitchat uses.
fn chitchat_id(id: &ReplicaId) -> ChitchatId {
    ChitchatId::new(id.node.to_string(), id.generation, id.address)
}

/// Access to chitchat's state for the message check.
struct LockedChitchat<'a>(&'a Chitchat);

impl Replica for LockedChitchat<'_> {
    fn ids(&self) -> usize {
        self.0.node_states().len()
    }

    fn max_version(&self, id: &ReplicaId) -> Option<u64> {
        self.0.node_state(&chitchat_id(id)).map(NodeState::max_version)
    }

    fn sizes(&self, id: &ReplicaId) -> BTreeMap<String, usize> {
        let state = self.0.node_state(&chitchat_id(id));
        state.into_iter().flat_map(NodeState::key_values).map(|(key, text)| (key.to_owned(), text.len())).collect()
    }
}

/// Decides which rounds start. Shared by the chitchat task and the driver.
type SharedRounds = Arc<Mutex<RoundLimiter>>;

#[cfg(test)]
mod tests {
    use starling_proto::{Generation, NodeId};
    use tokio::sync::Mutex as AsyncMutex;

    use super::*;

    #[tokio::test]
    async fn message_is_kept_when_recv_is_cancelled() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7947));
        let this = ReplicaId { node: NodeId::from_bytes([1; 16]), generation: Generation(1).0.into(), address };
        let round = Duration::from_hours(1);
        let rounds = Arc::new(Mutex::new(RoundLimiter::new(round)));
        let config = SocketConfig {
            this,
            cluster: "demo".to_owned(),
            member_index: SharedMemberIndex::default(),
            round,
            rounds,
        };
        let ((outbox, _outgoing), (inbox, messages)) = (mpsc::channel(1), mpsc::channel(1));
        let transport = ChitchatTransport::new(config, Arc::default(), outbox, messages);
        let config = chitchat_config(&this, "demo".to_owned(), round);
        let chitchat = Arc::new(AsyncMutex::new(Chitchat::with_chitchat_id_and_seeds(
            config,
            tokio::sync::watch::channel(std::collections::HashSet::new()).1,
            Vec::new(),
        )));
        transport.chitchat().set(Arc::downgrade(&chitchat)).unwrap();
        let mut socket = transport.open(address).await.unwrap();
        let from = SocketAddr::from(([127, 0, 0, 2], 7947));
        let peer = "spiffe://demo.example/node/b".parse().unwrap();
        // The first heartbeat is due immediately.
        assert_eq!(socket.recv().await.unwrap().0, address);
        inbox.send(InboundMessage { peer, from, bytes: wire::syn("demo", Vec::new()).into() }).await.unwrap();
        let busy = chitchat.lock().await;
        tokio::select! {
            biased;
            received = socket.recv() => panic!("{:?}", received.map(|(from, _)| from)),
            () = std::future::ready(()) => {}
        }
        drop(busy);
        assert_eq!(socket.recv().await.unwrap().0, from);
    }
}
