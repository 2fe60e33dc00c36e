//! Completes the catalog after a join.
//!
//! A join state carries few records, because verifying those of a large mesh takes seconds. The others are pulled owner by
//! owner, from the peer of the join or else from the owner, and gossip goes on in between.
//!
//! A pull requests all records of one owner (the node that signed them) from one member. The source is the peer of the
//! join. In a large mesh, the first pull goes to a helper instead: one of the members to which this node pushes records.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::seq::IteratorRandom;
use starling_proto::NodeId;

use crate::admission::Peer;
use crate::anti_entropy::push;
use crate::context::Context;
use crate::discovery::DiscoveredNodes;
use crate::reports::Reports;
use crate::{Pull, State};

/// Concurrent pulls. Each may have 98 KiB of records.
const MAX_PULLS: usize = 8;
/// A pull without a result counts as failed after this time.
const PULL_TIMEOUT: Duration = Duration::from_secs(10);
/// A failed pull keeps its slot for this time. Failures are often immediate, and fast retries would add to their cause.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The missing owners are left to anti-entropy after this time without progress.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// A helper whose pull has failed is not asked for this time.
const HELPER_PAUSE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two scans is this value times the number of owners. A scan after every pull would take
/// quadratic time.
const SCAN_DELAY_PER_OWNER: Duration = Duration::from_micros(20);

/// The nodes that a join has named, until each is a member with its records, or is given up.
#[derive(Debug, Default)]
pub(crate) struct CatalogLoad {
    owners: BTreeMap<NodeId, Owner>,
    /// When the pulls for any owner last came to an end. `WAIT_TIMEOUT` restarts at that time for all owners.
    progress_at: Option<Instant>,
    /// The owners that the last scan found ready for a pull. The last entry has the fewest attempts, and is pulled first.
    ready: Vec<NodeId>,
    running_pulls: usize,
    /// Helpers that are not asked, and until when.
    paused_helpers: BTreeMap<NodeId, Instant>,
    scanned_at: Option<Instant>,
    poll_at: Option<Instant>,
}

#[derive(Debug)]
struct Owner {
    /// The member that has the owner's records.
    source: NodeId,
    stage: Stage,
    attempts: u32,
    helper: Helper,
    /// When the owner was added.
    named_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No pull is needed: the records came with the join state, or the peer lacks them too.
    Waiting,
    Queued,
    Pulling {
        until: Instant,
    },
    Pulled,
}

/// Whether a helper was asked for the records of an owner. In a large mesh, a helper is asked first, because the seeds
/// serve all nodes that start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Helper {
    NotAsked,
    Asked(NodeId),
    Done,
}

impl CatalogLoad {
    pub(crate) fn is_loading(&self) -> bool {
        !self.owners.is_empty()
    }

    /// Owners whose records are still to be pulled.
    pub(crate) fn missing(&self) -> impl Iterator<Item = NodeId> {
        self.owners.iter().filter(|(_, owner)| owner.stage != Stage::Waiting).map(|(node, _)| *node)
    }

    /// Pulls the records of an owner from the member `source`, unless they are complete.
    pub(crate) fn pull(&mut self, cx: &Context, owner: NodeId, source: NodeId) {
        if let Some(known) = self.add(cx, owner)
            && known.stage == Stage::Waiting
        {
            known.source = source;
            known.stage = Stage::Queued;
        }
    }

    /// Waits until a node is a member and has records.
    pub(crate) fn wait_for(&mut self, cx: &Context, owner: NodeId) {
        self.add(cx, owner);
    }

    fn add(&mut self, cx: &Context, node: NodeId) -> Option<&mut Owner> {
        if node == cx.this() || self.owners.len() >= 2 * cx.admission.limit() {
            return None;
        }

        let owner =
            Owner { source: node, stage: Stage::Waiting, attempts: 0, helper: Helper::NotAsked, named_at: cx.now };
        Some(self.owners.entry(node).or_insert(owner))
    }

    /// A pull of all records of an owner has ended. `has_records` is false if the pull failed.
    pub(crate) fn on_pulled(&mut self, node: NodeId, has_records: bool, now: Instant) {
        let Some(owner) = self.owners.get_mut(&node).filter(|owner| owner.is_pulling()) else { return };

        if has_records {
            owner.stage = Stage::Pulled;
        } else if let Helper::Asked(helper) = owner.helper {
            // The helper may be loading too, or be unreachable.
            self.paused_helpers.insert(helper, now + HELPER_PAUSE);
            owner.stage = Stage::Queued;
            owner.attempts = 0;
        } else {
            // The failed pull keeps its slot until a scan queues it again.
            owner.stage = Stage::Pulling { until: now + RETRY_DELAY };
            return;
        }
        self.running_pulls = self.running_pulls.saturating_sub(1);
    }

    /// When to call [`Self::poll`] at the latest.
    pub(crate) const fn next(&self) -> Option<Instant> {
        self.poll_at
    }

    /// Removes the owners that are done, and starts pulls.
    pub(crate) fn poll(&mut self, cx: &mut Context, discovered: &DiscoveredNodes, reports: &Reports) {
        if self.owners.is_empty() {
            return;
        }

        let scan_delay = SCAN_DELAY_PER_OWNER * u32::try_from(self.owners.len()).unwrap_or(u32::MAX);
        if let Some(scan_at) = self.scanned_at.map(|at| at + scan_delay).filter(|at| *at > cx.now) {
            self.poll_at = Some(scan_at);
        } else {
            self.scan(cx, discovered, reports);
            self.poll_at = self.is_loading().then(|| cx.now + POLL_INTERVAL);
        }

        self.start_pulls(cx);
        if !self.is_loading() {
            cx.publish.members(cx.now);
        }
    }

    fn scan(&mut self, cx: &Context, discovered: &DiscoveredNodes, reports: &Reports) {
        self.owners.retain(|&node, owner| {
            if matches!(owner.stage, Stage::Pulling { until } if until <= cx.now) {
                owner.stage = Stage::Queued;
            }

            let waiting_since = self.progress_at.map_or(owner.named_at, |at| at.max(owner.named_at));
            let is_overdue = cx.now >= waiting_since + WAIT_TIMEOUT;
            // Keep an owner that is not admitted only while it is being contacted, or waits to be.
            let Some(peer) = cx.admission.get(node) else {
                return discovered.get(node).is_some() || reports.contains(node);
            };

            let is_incomplete = owner.is_incomplete(cx, peer);
            if !is_incomplete && owner.attempts > 0 {
                self.progress_at = Some(cx.now);
            }
            is_incomplete && !is_overdue
        });

        // Records cannot be verified without the credential of their owner.
        let is_known = |node| cx.admission.get(node).is_some() || discovered.get(node).is_some();
        let queued = self.owners.iter().filter(|(node, owner)| owner.stage == Stage::Queued && is_known(**node));
        let mut ready: Vec<_> = queued.map(|(node, owner)| (owner.attempts, *node)).collect();
        ready.sort_unstable_by_key(|entry| Reverse(*entry));

        self.ready = ready.into_iter().map(|(_, node)| node).collect();
        self.running_pulls = self.owners.values().filter(|owner| owner.is_pulling()).count();
        self.paused_helpers.retain(|_, until| *until > cx.now);
        self.scanned_at = self.is_loading().then_some(cx.now);
    }

    fn start_pulls(&mut self, cx: &mut Context) {
        while self.running_pulls < MAX_PULLS
            && let Some(node) = self.ready.pop()
            && let Some(owner) = self.owners.get_mut(&node)
        {
            let member = owner.ask_helper(cx, &self.paused_helpers).unwrap_or_else(|| owner.member_to_ask(cx, node));
            Pull::start(cx, member, node);
            owner.stage = Stage::Pulling { until: cx.now + PULL_TIMEOUT };
            owner.attempts += 1;
            self.running_pulls += 1;
        }
    }
}

impl Owner {
    const fn is_pulling(&self) -> bool {
        matches!(self.stage, Stage::Pulling { .. })
    }

    /// Picks a helper for the first pull of an owner. `None` for later pulls, in a mesh that is not large, or if no
    /// helper is available.
    fn ask_helper(&mut self, cx: &mut Context, paused: &BTreeMap<NodeId, Instant>) -> Option<NodeId> {
        if std::mem::replace(&mut self.helper, Helper::Done) != Helper::NotAsked || !cx.is_large() {
            return None;
        }

        let helper = push::receivers(cx).into_iter().filter(|node| !paused.contains_key(node)).choose(&mut cx.rng)?;
        self.helper = Helper::Asked(helper);
        Some(helper)
    }

    /// The member to pull the records of `node` from. The source and the owner take turns. The source comes first,
    /// because a connection to it exists.
    ///
    /// An overloaded node is probably part of a mass start, in which the seeds are the source of all nodes and are needed for
    /// joins. It asks the members to which it pushes instead.
    fn member_to_ask(&self, cx: &mut Context, node: NodeId) -> NodeId {
        if cx.is_overloaded()
            && let Some(member) = push::receivers(cx).into_iter().choose(&mut cx.rng)
        {
            return member;
        }

        let is_alive = |member| cx.admission.get(member).is_some_and(|peer| peer.state == State::Alive);
        let is_turn_of_source = self.attempts.is_multiple_of(2) && is_alive(self.source);
        if is_turn_of_source || !is_alive(node) { self.source } else { node }
    }

    /// Whether records of this member are still expected. Queues another pull if the last one left some missing.
    fn is_incomplete(&mut self, cx: &Context, peer: &Peer) -> bool {
        if peer.has_same_records(&cx.catalog) {
            return false;
        }

        let is_up = peer.state.is_up();
        match self.stage {
            Stage::Waiting => is_up && cx.catalog.hash_of(peer.identity.node_id) == 0,
            Stage::Queued => is_up || self.attempts == 0,
            Stage::Pulling { .. } => true,
            Stage::Pulled => {
                self.stage = Stage::Queued;
                is_up && peer.has_other_records(&cx.catalog)
            }
        }
    }
}
