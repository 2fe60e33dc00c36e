//! Catches up on departures. A node that is cut off misses the notice that a member has left or was removed, and would
//! list it as down for a day. So it asks other members about those that it lists as down.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use starling_proto::{MemberIdentity, NodeId};

use crate::admission::Admission;
use crate::rate_limit::{RateLimit, TokenBucket};

/// Time from the failure or return of a member to the query, so that one query covers all members behind a partition.
const QUERY_DELAY: Duration = Duration::from_secs(2);
/// Reported departures of all members together, `force-leave` notices included. Otherwise a flood of such notices would
/// get past the limit of its author by way of the members that accepted other parts of it.
const REPORT_RATE: RateLimit = RateLimit { burst: 32, interval: Duration::from_secs(2) };

/// Schedules the queries, and remembers pruned members for the queries of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    query_at: Option<Instant>,
    /// A member that returned since the last query.
    returned: Option<NodeId>,
    reports: TokenBucket,
    last_asked: Option<NodeId>,
    /// Members removed with `force-leave --prune`, with the time.
    pruned: BTreeMap<NodeId, (MemberIdentity, Instant)>,
}

impl Departures {
    /// A member went down: it may have left while this node was cut off.
    pub(crate) fn on_down(&mut self, now: Instant) {
        self.query_at.get_or_insert(now + QUERY_DELAY);
    }

    /// A member that was down is up: it may have been on the other side of a partition.
    pub(crate) fn on_returned(&mut self, node: NodeId, now: Instant) {
        self.query_at.get_or_insert(now + QUERY_DELAY);
        self.returned = Some(node);
    }

    pub(crate) const fn next(&self) -> Option<Instant> {
        self.query_at
    }

    /// The member to ask now.
    pub(crate) fn take_due(&mut self, this: NodeId, admission: &Admission, now: Instant) -> Option<NodeId> {
        self.query_at.take_if(|due| *due <= now)?;
        self.returned.take().or_else(|| self.next_in_turn(this, admission))
    }

    /// Counts a departure that another member caused or reported. False above the limit.
    pub(crate) fn count_report(&mut self, now: Instant) -> bool {
        self.reports.try_take(REPORT_RATE, now)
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
