//! Catches up on departures. A node that is cut off misses the notice that a member has left or was removed, and would
//! list it as down for a day. So it asks other members about those that it lists as down.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use starling_proto::{MemberIdentity, NodeId};

use crate::admission::Admission;

/// Time from the return of a member to the query, so that the other members behind a partition are up again by then.
const QUERY_DELAY: Duration = Duration::from_secs(2);

/// Schedules the queries, and remembers pruned members for the queries of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    /// A member that returned, and when to ask it.
    returned: Option<(Instant, NodeId)>,
    last_asked: Option<NodeId>,
    /// Members removed with `force-leave --prune`, with the time.
    pruned: BTreeMap<NodeId, (MemberIdentity, Instant)>,
}

impl Departures {
    /// A member that was down is up: it may have been on the other side of a partition.
    pub(crate) fn on_returned(&mut self, node: NodeId, now: Instant) {
        self.returned.get_or_insert((now + QUERY_DELAY, node));
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.returned.map(|(due, _)| due)
    }

    /// The returned member to ask now.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<NodeId> {
        self.returned.take_if(|(due, _)| *due <= now).map(|(_, node)| node)
    }

    /// The member for a periodic query: each that is up in turn. Starts after `this`, which spreads the queries.
    pub(crate) fn next_in_turn(&mut self, this: NodeId, admission: &Admission) -> Option<NodeId> {
        let last = self.last_asked.unwrap_or(this);
        let up = admission.iter().filter(|(_, peer)| peer.state.is_up()).map(|(node, _)| node);
        self.last_asked = up.min_by_key(|node| (*node <= last, *node));
        self.last_asked
    }

    /// Remembers a pruned member. Above `limit` the oldest is dropped.
    pub(crate) fn on_pruned(&mut self, identity: MemberIdentity, limit: usize, now: Instant) {
        self.pruned.insert(identity.node_id, (identity, now));
        if self.pruned.len() > limit
            && let Some(oldest) = self.pruned.iter().min_by_key(|(_, (_, at))| *at).map(|(node, _)| *node)
        {
            self.pruned.remove(&oldest);
        }
    }

    pub(crate) fn on_admitted(&mut self, node: NodeId) {
        self.pruned.remove(&node);
    }

    pub(crate) fn pruned(&self, node: NodeId) -> Option<&MemberIdentity> {
        self.pruned.get(&node).map(|(identity, _)| identity)
    }

    /// Forgets members that were pruned at least `age` ago.
    pub(crate) fn expire(&mut self, age: Duration, now: Instant) {
        self.pruned.retain(|_, (_, at)| now.saturating_duration_since(*at) < age);
    }
}
