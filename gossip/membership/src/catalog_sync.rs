//! Carries out the engine's requests for the catalog, and pulls the records of members whose hashes keep differing.
//!
//! A value is a record of the catalog, and its owner is the node that signed it. A pull requests an owner's values
//! directly. The `chitchat` names refer to anti-entropy, which uses the wire format of that library.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_gossip::{Engine, Input, Pull};
use starling_proto::NodeId;
use starling_proto::mesh::v1::{ControlPush, control_push};
use tokio::sync::Semaphore;

use crate::command::Command;
use crate::counters::increment;
use crate::shared::Shared;

/// Time for which a member's values must differ before they are pulled. A shorter difference is a normal delay.
const MIN_DIFFERENCE_TIME: Duration = Duration::from_secs(10);
/// Minimum time between two pulls from one member.
const MIN_PULL_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of messages of anti-entropy being sent.
const MAX_SENDS: usize = 128;
/// Maximum number of concurrent pulls. Each response contains at most the values of one node.
const MAX_PULLS: usize = 32;
/// Maximum number of owners pulled from in one step.
const MAX_PULLS_PER_STEP: usize = 8;

pub(crate) struct CatalogSync {
    resync: Resync,
    sends: Arc<Semaphore>,
    pulls: Arc<Semaphore>,
    shared: Arc<Shared>,
}

impl CatalogSync {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            resync: Resync::default(),
            sends: Arc::new(Semaphore::new(MAX_SENDS)),
            pulls: Arc::new(Semaphore::new(MAX_PULLS)),
            shared: Arc::clone(shared),
        }
    }

    /// Sends a message of anti-entropy on a stream of its own, so that a slow peer does not delay others.
    pub(crate) fn send(&self, at: SocketAddr, message: Bytes) {
        let Ok(permit) = Arc::clone(&self.sends).try_acquire_owned() else {
            return increment(&self.shared.counters.chitchat_dropped);
        };

        let counters = Arc::clone(&self.shared.counters);
        self.shared.peers.spawn(|peers| async move {
            let push = ControlPush { kind: Some(control_push::Kind::Chitchat(message)) };
            match peers.push(at, &push).await {
                Ok(()) => increment(&counters.chitchat_sent),
                Err(_) => increment(&counters.chitchat_dropped),
            }
            drop(permit);
        });
    }

    /// Pulls the values of members whose catalog has differed from this node's copy for too long.
    pub(crate) fn pull_outdated(&mut self, engine: &Engine, now: Instant) {
        let differing = engine.out_of_sync_members();
        for _ in 0..MAX_PULLS_PER_STEP {
            let Some((owner, at)) = self.resync.poll(&differing, now) else { return };
            self.pull(Pull { ask: owner, at, owner });
        }
    }

    /// Requests values from a member, and passes the result to the engine.
    pub(crate) fn pull(&self, pull: Pull) {
        let Ok(permit) = Arc::clone(&self.pulls).try_acquire_owned() else {
            // Anti-entropy will transfer the records.
            increment(&self.shared.counters.pulls_dropped);
            return;
        };

        let counters = Arc::clone(&self.shared.counters);
        self.shared.peers.spawn(|peers| async move {
            let pulled = peers.pull(pull.at, pull.owner).await;
            match &pulled {
                Ok(_) => increment(&counters.pulls),
                Err(error) => tracing::debug!(owner = %pull.owner.short(), %error, "values not pulled"),
            }

            let input = Input::Pulled { pull, values: pulled.unwrap_or_default() };
            peers.report(Command::Records(input.into())).await;
            drop(permit);
        });
    }
}

/// Selects members whose catalog values differ from this node's copy for too long. Their values are requested directly.
///
/// In a round of anti-entropy, the peer decides which values are missing here.
///
/// If the peer leaves out a value but sends a higher version, no later round asks for that value. Each gossip packet
/// contains a signed hash of the sender's own values, which reveals such a gap.
#[derive(Debug, Default)]
struct Resync {
    /// Since when the values of each member differ.
    since: BTreeMap<NodeId, Instant>,
    /// Time of the last pull from each member, kept for `MIN_PULL_INTERVAL`.
    pulled: BTreeMap<NodeId, Instant>,
}

impl Resync {
    /// The member to pull from now, given all members whose values differ: the one that has differed longest.
    fn poll(&mut self, differing: &[(NodeId, SocketAddr)], now: Instant) -> Option<(NodeId, SocketAddr)> {
        let nodes: BTreeSet<_> = differing.iter().map(|(node, _)| node).collect();
        self.since.retain(|node, _| nodes.contains(node));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_pulled_after_ten_seconds_and_at_most_once_a_minute() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let at = SocketAddr::from(([10, 0, 0, 1], 1));
        let first = (NodeId::from_bytes([1; 16]), at);
        let second = (NodeId::from_bytes([2; 16]), at);
        let mut resync = Resync::default();
        assert_eq!(resync.poll(&[first], start), None);
        assert_eq!(resync.poll(&[first, second], after(5)), None);
        assert_eq!(resync.poll(&[first, second], after(10)), Some(first));
        assert_eq!(resync.poll(&[first, second], after(11)), None);
        assert_eq!(resync.poll(&[first, second], after(15)), Some(second));
        assert_eq!(resync.poll(&[first, second], after(69)), None);
        assert_eq!(resync.poll(&[first, second], after(70)), Some(first));
    }

    #[test]
    fn ended_difference_restarts_the_delay() {
        let start = Instant::now();
        let member = (NodeId::from_bytes([1; 16]), SocketAddr::from(([10, 0, 0, 1], 1)));
        let mut resync = Resync::default();
        assert_eq!(resync.poll(&[member], start), None);
        assert_eq!(resync.poll(&[], start + Duration::from_secs(5)), None);
        assert_eq!(resync.poll(&[member], start + Duration::from_secs(12)), None);
    }
}
