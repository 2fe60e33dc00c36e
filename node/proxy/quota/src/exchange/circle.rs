//! The nodes with which this node exchanges the reports of one service, and the counts still to be sent to each.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use siphasher::sip::SipHasher13;
use starling_proto::mesh::v1::QuotaReport;
use starling_proto::{Generation, NodeId, ServiceName};

use super::Member;
use super::reports::Backlog;
use crate::service::State;

/// Number of members that keep the counts of a service, whether they serve it or not.
const KEEPERS: usize = 3;
/// For this long after it has begun to enforce a quota, a node lets requests wait for the counts of others.
const WARM_UP: Duration = Duration::from_secs(10);
/// The longest wait for the counts of one node.
const COUNTS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The members that take part in the quotas of a service, according to gossip.
#[derive(Debug)]
pub(super) struct Roles {
    pub(super) offering: Vec<NodeId>,
    pub(super) keepers: Vec<NodeId>,
}

impl Roles {
    /// All nodes choose the same keepers by rendezvous hashing, so a change of the members replaces at most one of them.
    pub(super) fn new(service: &ServiceName, members: &BTreeMap<NodeId, Member>) -> Self {
        let members_where = |condition: &dyn Fn(&Member) -> bool| -> Vec<NodeId> {
            members.iter().filter(|(_, member)| condition(member)).map(|(node, _)| *node).collect()
        };

        let mut keepers = members_where(&|member| member.is_up && member.may_run.matches(service));
        keepers.sort_by_cached_key(|node| SipHasher13::new_with_key(node.as_bytes()).hash(service.path().as_bytes()));
        keepers.truncate(KEEPERS);
        Self { offering: members_where(&|member| member.offers.contains(service)), keepers }
    }
}

/// The partners of this node for one service.
#[derive(Debug, Default)]
pub(super) struct Circle {
    /// `None` while this node only holds counts.
    pub(super) enforcing_since: Option<Instant>,
    /// The other nodes that enforce the quotas, while this one does. They share the limits, and get all reports.
    pub(super) peers: BTreeMap<NodeId, Partner>,
    /// The other nodes that get counts only.
    pub(super) holders: BTreeMap<NodeId, Partner>,
    /// Members to which this node has announced that it serves a gateway.
    pub(super) announced: BTreeMap<NodeId, Instant>,
    /// Value of `State::version` for which the counts were requested.
    pub(super) version: u64,
    pub(super) last_report: Option<Instant>,
}

impl Circle {
    pub(super) fn partner(&mut self, node: NodeId) -> Option<&mut Partner> {
        self.peers.get_mut(&node).or_else(|| self.holders.get_mut(&node))
    }

    fn reachable(&self) -> impl Iterator<Item = &Partner> {
        self.peers.values().chain(self.holders.values()).filter(|partner| partner.is_reachable())
    }

    /// Whether counts must be sent to, or requested from, a reachable partner.
    pub(super) fn has_news(&self) -> bool {
        self.reachable().any(|partner| partner.must_ask || partner.must_tell || partner.backlog.is_some())
    }

    /// Whether other nodes may have counts that this node still lacks.
    pub(super) fn awaits_counts(&self, now: Instant) -> bool {
        let is_awaited = |partner: &Partner| partner.asked.is_some_and(|asked| now < asked + COUNTS_TIMEOUT);
        self.enforcing_since.is_none_or(|since| now < since + WARM_UP && self.reachable().any(is_awaited))
    }
}

/// The state of the exchange with one other node.
#[derive(Debug, Default)]
pub(super) struct Partner {
    /// Time of its last report, if only that makes it a partner.
    pub(super) unlisted: Option<Instant>,
    /// `None` while the partner is not reachable.
    generation: Option<Generation>,
    /// When this node requested the partner's counts; `None` once the last of them has arrived.
    pub(super) asked: Option<Instant>,
    /// The next report requests its counts.
    pub(super) must_ask: bool,
    /// The partner needs all counts, once the counts in `backlog` are sent.
    pub(super) must_tell: bool,
    backlog: Option<Backlog>,
}

impl Partner {
    pub(super) const fn is_reachable(&self) -> bool {
        self.generation.is_some()
    }

    /// Follows gossip. Returns whether the process that this node knew is gone. `generation`: `None` if it is not reachable.
    ///
    /// `is_outdated`: all counts must be exchanged again, even with the same process.
    pub(super) fn follow(&mut self, generation: Option<Generation>, is_outdated: bool, now: Instant) -> bool {
        let before = std::mem::replace(&mut self.generation, generation);
        if generation.is_some() && (generation != before || is_outdated) {
            self.must_ask = true;
            self.must_tell = true;
            self.asked = Some(now);
        }
        before.is_some() && before != generation
    }

    /// The request for its counts, and the next part of the counts that it needs: those of the nodes that `of` selects.
    pub(super) fn next_counts(
        &mut self,
        header: &QuotaReport,
        state: &State,
        of: impl Fn(NodeId) -> bool,
    ) -> Vec<Bytes> {
        let mut reports = Vec::new();
        if std::mem::take(&mut self.must_ask) {
            reports.push(QuotaReport { wants_counts: true, ..header.clone() }.encode_to_vec().into());
        }

        if self.backlog.is_none() && std::mem::take(&mut self.must_tell) {
            self.backlog = Some(Backlog::of_all_keys(state));
        }
        if let Some(backlog) = &mut self.backlog {
            reports.extend(backlog.take(header, state, of));
        }
        self.backlog.take_if(|backlog| backlog.is_empty());
        reports
    }
}
