//! Keeps the service catalog equal to those of the other members: runs [`Replication`], and decides when changes are
//! sent and which values are requested directly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::IteratorRandom;
use starling_gossip::catalog::wire::ReplicaId;
use starling_gossip::{Engine, Input, Pull};
use starling_proto::mesh::v1::{ControlPush, SignedValue, control_push};
use starling_proto::{MemberIdentity, NodeId};
use tokio::sync::{Semaphore, mpsc};

use crate::command::{Command, MembershipError};
use crate::config::MembershipConfig;
use crate::counters::increment;
use crate::replication::{
    InboundMessage, MAX_OUTBOUND_MESSAGES, OutboundMessage, ReceivedValue, Replication, ReplicationConfig,
};
use crate::shared::Shared;

/// Up to this number of other members, a change is sent to all of them.
const SMALL_MESH: usize = 7;
/// Number of members that a change is sent to in a larger mesh. They distribute it further.
const FANOUT: usize = 3;
/// Delay that combines several changes into one round.
const CHANGE_DELAY: Duration = Duration::from_millis(10);
/// Minimum time between two early rounds.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a member's values must differ before they are pulled. A shorter difference is a normal delay.
const MIN_DIFFERENCE_TIME: Duration = Duration::from_secs(10);
/// Minimum time between two pulls from one member.
const MIN_PULL_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of chitchat messages being sent. More wait in the queue.
const MAX_SENDS: usize = 32;
/// Maximum number of concurrent pulls. Each response contains at most the values of one node.
const MAX_PULLS: usize = 32;
/// Maximum number of owners pulled from in one step.
const MAX_PULLS_PER_STEP: usize = 8;
/// Interval of comparing this node's catalog with those of others.
const COMPARE_INTERVAL: Duration = Duration::from_millis(250);
/// Rounds that follow a change of the catalog, because notices may have been lost. They reach 500 members.
const ROUNDS_AFTER_CHANGE: u32 = 4;
/// Maximum number of owners whose values are copied into chitchat in one step.
const MAX_COPIES_PER_STEP: usize = 64;
/// Delay before chitchat is started again after it stopped by a bug.
const CHITCHAT_RESTART_DELAY: Duration = Duration::from_secs(1);

/// Keeps chitchat running, starts early rounds, and pulls values that are missing.
pub(crate) struct CatalogSync {
    replication: Option<Replication>,
    received_values: Option<mpsc::Receiver<ReceivedValue>>,
    ended: Option<ReplicationEnd>,
    restart_at: Option<Instant>,
    early_rounds: EarlyRounds,
    resync: Resync,
    pulls: Arc<Semaphore>,
    compare_at: Instant,
    /// Hash of the catalog, and when it last changed.
    last_change: (u64, Instant),
    /// The members whose values chitchat has, with the hash of these values.
    copied: BTreeMap<NodeId, u64>,
    cluster: String,
    round: Duration,
    outbox: mpsc::Sender<OutboundMessage>,
    shared: Arc<Shared>,
}

impl CatalogSync {
    pub(crate) fn new(config: &MembershipConfig, shared: &Arc<Shared>) -> Self {
        let (outbox, outgoing) = mpsc::channel(MAX_OUTBOUND_MESSAGES);
        tokio::spawn(send_messages(outgoing, Arc::clone(shared)));
        Self {
            replication: None,
            received_values: None,
            ended: None,
            restart_at: None,
            early_rounds: EarlyRounds::default(),
            resync: Resync::default(),
            pulls: Arc::new(Semaphore::new(MAX_PULLS)),
            compare_at: Instant::now(),
            last_change: (0, Instant::now()),
            copied: BTreeMap::new(),
            cluster: config.identity.load().trust_domain().to_string(),
            round: config.timings.catalog_round,
            outbox,
            shared: Arc::clone(shared),
        }
    }

    /// Starts chitchat, in place of a running one.
    pub(crate) async fn start(&mut self, LocalReplica(this, own): LocalReplica) -> Result<(), MembershipError> {
        self.replication = None;
        self.copied.clear();
        let started = Replication::start(ReplicationConfig {
            this,
            own,
            cluster: self.cluster.clone(),
            round: self.round,
            member_index: Arc::clone(&self.shared.member_index),
            counters: Arc::clone(&self.shared.counters),
            outbox: self.outbox.clone(),
        });
        let (replication, received_values) =
            started.await.map_err(|error| MembershipError::Catalog(error.to_string()))?;
        self.ended = Some(Box::pin(replication.ended()));
        self.replication = Some(replication);
        self.received_values = Some(received_values);
        Ok(())
    }

    /// As [`Self::start`], but a failure makes another restart due.
    pub(crate) async fn restart(&mut self, replica: LocalReplica) {
        if let Err(error) = self.start(replica).await {
            self.on_ended(&error.to_string());
        }
    }

    fn on_ended(&mut self, reason: &str) {
        tracing::error!(reason, "chitchat ended; starting it again");
        self.replication = None;
        self.ended = None;
        self.restart_at = Some(Instant::now() + CHITCHAT_RESTART_DELAY);
    }

    /// Returns true once for each restart that is due.
    pub(crate) fn poll_restart(&mut self, now: Instant) -> bool {
        self.restart_at.take_if(|due| *due <= now).is_some()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.early_rounds.poll_timeout().into_iter().chain(self.restart_at).min()
    }

    /// Waits for a value of another node. `None`: chitchat has ended, and [`Self::poll_timeout`] has changed. Cancel-safe.
    pub(crate) async fn next_value(&mut self) -> Option<ReceivedValue> {
        let value = async { self.received_values.as_mut()?.recv().await };
        let ended = async {
            match &mut self.ended {
                Some(ended) => ended.await,
                None => std::future::pending().await,
            }
        };
        let reason = tokio::select! {
            Some(value) = value => return Some(value),
            reason = ended => reason,
        };
        self.on_ended(&reason);
        None
    }

    pub(crate) fn try_next_value(&mut self) -> Option<ReceivedValue> {
        self.received_values.as_mut()?.try_recv().ok()
    }

    pub(crate) fn on_message(&self, message: InboundMessage) {
        if let Some(replication) = &self.replication {
            replication.receive(message);
        }
    }

    /// A value of this node changed. `is_set`: chitchat was restarted with it. Setting it again would raise its version, and the
    /// signature would not match.
    pub(crate) async fn on_local_value(&mut self, key: &str, value: &[u8], is_set: bool) {
        if let Some(replication) = self.replication.as_ref().filter(|_| !is_set) {
            replication.set(key, value).await;
        }
        self.early_rounds.on_local_change(Instant::now());
    }

    pub(crate) fn on_member_up(&mut self, at: SocketAddr, now: Instant) {
        self.early_rounds.on_member_up(at, now);
    }

    /// Compares the catalog with those of the members and with chitchat, if that is due.
    pub(crate) fn compare(&mut self, engine: &Engine, now: Instant) {
        let Some(replication) = self.replication.as_ref().filter(|_| self.compare_at <= now) else { return };
        self.compare_at = now + COMPARE_INTERVAL;

        let catalog = engine.catalog();
        if self.last_change.0 != catalog.hash() {
            self.last_change = (catalog.hash(), now);
        }
        let has_changed = now < self.last_change.1 + self.round * ROUNDS_AFTER_CHANGE;
        replication.set_behind(has_changed || !engine.out_of_sync_members().is_empty());

        // Otherwise chitchat would fetch the whole catalog again after a join, 64 KiB in a round, ahead of any change.
        let before = std::mem::take(&mut self.copied);
        let mut copies = 0;
        for member in engine.in_sync_members() {
            let node = member.node_id;
            let hash = catalog.hash_of(node);
            if before.get(&node) == Some(&hash) {
                self.copied.insert(node, hash);
            } else if copies < MAX_COPIES_PER_STEP && replication.try_copy(&replica_id(member), catalog.values_of(node))
            {
                self.copied.insert(node, hash);
                copies += 1;
            }
        }
    }

    /// Starts early anti-entropy rounds that are due.
    pub(crate) fn start_early_rounds(&mut self, now: Instant) {
        let targets = self.early_rounds.poll(&self.shared.member_index.load().alive, &mut rand::rng(), now);
        let Some(replication) = &self.replication else { return };
        for at in targets {
            replication.start_round(at);
        }
    }

    /// Pulls the values of members whose catalog has differed from this node's copy for too long.
    pub(crate) fn pull_outdated(&mut self, engine: &Engine, now: Instant) {
        let differing = engine.out_of_sync_members();
        for _ in 0..MAX_PULLS_PER_STEP {
            let Some((owner, at)) = self.resync.poll(&differing, now) else { return };
            self.pull(Pull { ask: owner, at, owner, keys: Vec::new() });
        }
    }

    /// Requests values from a member, and passes the result to the engine.
    pub(crate) fn pull(&self, pull: Pull) {
        let Ok(permit) = Arc::clone(&self.pulls).try_acquire_owned() else {
            // Anti-entropy will transfer them.
            increment(&self.shared.counters.pulls_dropped);
            return;
        };

        let counters = Arc::clone(&self.shared.counters);
        self.shared.peers.spawn(|peers| async move {
            let pulled = peers.pull(pull.at, pull.owner, pull.keys.clone()).await;
            match &pulled {
                Ok(_) => increment(&counters.pulls),
                Err(error) => tracing::debug!(owner = %pull.owner.short(), %error, "values not pulled"),
            }

            peers.report(Command::Input(Input::Pulled { pull, values: pulled.unwrap_or_default() }.into())).await;
            drop(permit);
        });
    }
}

type ReplicationEnd = Pin<Box<dyn Future<Output = String> + Send>>;

/// This node in its current generation, and its values.
pub(crate) struct LocalReplica(ReplicaId, Vec<SignedValue>);

impl LocalReplica {
    pub(crate) fn of(engine: &Engine) -> Self {
        let identity = engine.identity();
        Self(replica_id(identity), engine.catalog().values_of(identity.node_id).collect())
    }
}

fn replica_id(identity: &MemberIdentity) -> ReplicaId {
    ReplicaId { node: identity.node_id, generation: identity.generation.0.into(), address: identity.address.quic() }
}

/// Schedule of anti-entropy rounds that start early, because of a change or a new member.
#[derive(Debug, Default)]
struct EarlyRounds {
    new_members: BTreeSet<SocketAddr>,
    change: bool,
    due: Option<Instant>,
    last: Option<Instant>,
}

impl EarlyRounds {
    const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    fn schedule(&mut self, delay: Duration, now: Instant) {
        let earliest = self.last.map_or(now, |last| last + MIN_ROUND_INTERVAL);
        let due = earliest.max(now + delay);
        self.due = Some(self.due.map_or(due, |known| known.min(due)));
    }

    /// A value of this node changed.
    fn on_local_change(&mut self, now: Instant) {
        self.change = true;
        self.schedule(CHANGE_DELAY, now);
    }

    /// A member joined or returned.
    fn on_member_up(&mut self, at: SocketAddr, now: Instant) {
        if self.new_members.len() <= SMALL_MESH {
            self.new_members.insert(at);
            self.schedule(MIN_ROUND_INTERVAL, now);
        }
    }

    /// Members to start a round with now.
    fn poll(&mut self, alive: &[(NodeId, SocketAddr)], rng: &mut impl rand::Rng, now: Instant) -> BTreeSet<SocketAddr> {
        if self.due.is_none_or(|due| due > now) {
            return BTreeSet::new();
        }
        self.due = None;
        self.last = Some(now);
        let mut targets = std::mem::take(&mut self.new_members);
        if alive.len() > SMALL_MESH {
            // In a large mesh, new members request missing values themselves. Otherwise a starting mesh would create a
            // connection for each pair of nodes.
            targets.clear();
        }
        if std::mem::take(&mut self.change) {
            let others = alive.iter().map(|(_, at)| *at);
            let count = if alive.len() <= SMALL_MESH { alive.len() } else { FANOUT };
            targets.extend(others.sample(rng, count));
        }
        targets
    }
}

/// Selects members whose catalog values differ from this node's copy for too long. Their values are requested directly.
///
/// With chitchat, the peer decides which values are missing here. A peer that leaves out a value would hide it forever,
/// because it reports a higher version. Each gossip packet contains a signed hash of the sender's own values, which
/// shows the difference.
#[derive(Debug, Default)]
struct Resync {
    since: BTreeMap<NodeId, Instant>,
    pulled: BTreeMap<NodeId, Instant>,
}

impl Resync {
    /// The member to pull from now, given all members whose values differ: the one that has differed longest.
    fn poll(&mut self, differing: &[(NodeId, SocketAddr)], now: Instant) -> Option<(NodeId, SocketAddr)> {
        self.since.retain(|node, _| differing.iter().any(|(other, _)| other == node));
        self.pulled.retain(|_, pulled| now.duration_since(*pulled) < MIN_PULL_INTERVAL);
        for (node, _) in differing {
            self.since.entry(*node).or_insert(now);
        }
        let due = differing.iter().filter(|(node, _)| !self.pulled.contains_key(node));
        let (node, at) = due.min_by_key(|(node, _)| self.since[node])?;
        if now.duration_since(self.since[node]) < MIN_DIFFERENCE_TIME {
            return None;
        }
        self.pulled.insert(*node, now);
        Some((*node, *at))
    }
}

/// Sends queued chitchat messages, each on its own stream, so that a slow peer does not delay others.
async fn send_messages(mut outbox: mpsc::Receiver<OutboundMessage>, shared: Arc<Shared>) {
    let permits = Arc::new(Semaphore::new(MAX_SENDS));
    while let Some(message) = shared.commands.stop.run_until_cancelled(outbox.recv()).await.flatten() {
        // While this waits, the queue fills up and drops messages.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };

        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let push = ControlPush { kind: Some(control_push::Kind::Chitchat(message.bytes.into())) };
            match shared.peers.push(message.to, &push).await {
                Ok(()) => increment(&shared.counters.chitchat_sent),
                Err(_) => increment(&shared.counters.chitchat_dropped),
            }
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn others(count: u8) -> Vec<(NodeId, SocketAddr)> {
        (1..=count).map(|n| (NodeId::from_bytes([n; 16]), SocketAddr::from(([10, 0, 0, n], 1)))).collect()
    }

    #[test]
    fn change_is_sent_to_all_in_a_small_mesh_and_to_three_in_a_large_one() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        for (count, expected) in [(0, 0), (4, 4), (7, 7), (8, 3), (100, 3)] {
            let mut early_rounds = EarlyRounds::default();
            early_rounds.on_local_change(now);
            assert_eq!(early_rounds.poll(&others(count), &mut rng, now).len(), 0, "changes are gathered");
            let due = early_rounds.poll_timeout().unwrap();
            assert_eq!(early_rounds.poll(&others(count), &mut rng, due).len(), expected, "{count}");
            assert_eq!(early_rounds.poll_timeout(), None);
        }
    }

    #[test]
    fn early_rounds_keep_the_minimum_interval() {
        let (start, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        let mut early_rounds = EarlyRounds::default();
        early_rounds.on_local_change(start);
        early_rounds.poll(&others(8), &mut rng, start + CHANGE_DELAY);
        early_rounds.on_local_change(start + CHANGE_DELAY);
        assert_eq!(early_rounds.poll_timeout(), Some(start + CHANGE_DELAY + MIN_ROUND_INTERVAL));
    }

    #[test]
    fn new_member_gets_a_round_only_in_a_small_mesh() {
        let (now, mut rng) = (Instant::now(), StdRng::seed_from_u64(1));
        for (count, expected) in [(1, 1), (7, 1), (8, 0)] {
            let mut early_rounds = EarlyRounds::default();
            early_rounds.on_member_up(others(1)[0].1, now);
            assert_eq!(
                early_rounds.poll(&others(count), &mut rng, now + CHANGE_DELAY).len(),
                0,
                "it may be one of many"
            );
            let due = early_rounds.poll_timeout().unwrap();
            assert_eq!(early_rounds.poll(&others(count), &mut rng, due).len(), expected, "{count}");
        }
    }

    #[test]
    fn values_are_pulled_after_ten_seconds_and_at_most_once_a_minute() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let at = SocketAddr::from(([10, 0, 0, 1], 1));
        let (one, two) = ((NodeId::from_bytes([1; 16]), at), (NodeId::from_bytes([2; 16]), at));
        let mut resync = Resync::default();
        assert_eq!(resync.poll(&[one], start), None);
        assert_eq!(resync.poll(&[one, two], after(5)), None);
        assert_eq!(resync.poll(&[one, two], after(10)), Some(one));
        assert_eq!(resync.poll(&[one, two], after(11)), None);
        assert_eq!(resync.poll(&[one, two], after(15)), Some(two));
        assert_eq!(resync.poll(&[one, two], after(69)), None);
        assert_eq!(resync.poll(&[one, two], after(70)), Some(one));
    }

    #[test]
    fn ended_difference_restarts_the_delay() {
        let start = Instant::now();
        let one = (NodeId::from_bytes([1; 16]), SocketAddr::from(([10, 0, 0, 1], 1)));
        let mut resync = Resync::default();
        assert_eq!(resync.poll(&[one], start), None);
        assert_eq!(resync.poll(&[], start + Duration::from_secs(5)), None);
        assert_eq!(resync.poll(&[one], start + Duration::from_secs(12)), None);
    }
}
