//! Nodes that members list in joins and in responses to lookups, until `discovery` takes them.
//!
//! `discovery` contacts at most 512 of one member's reported nodes until some of them respond. It also needs their
//! credentials, which a join may lack. The remaining nodes of a large mesh wait in this queue.
//!
//! A report is one such entry, and its reporter is the member that listed it. The reporter's allowance is the number of
//! further nodes that `discovery` accepts from it now.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IteratorRandom;
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId};

use crate::Violation;
use crate::anti_entropy::push;
use crate::certificates::{Certificates, LOOKUP_INTERVAL};
use crate::context::Context;
use crate::discovery::{DiscoveredNodes, DiscoveryResult};

/// Time between two first contacts. A socket buffers only about 90 responses.
pub(crate) const CONTACT_SPACING: Duration = Duration::from_millis(2);
/// Time that 500 first contacts take.
const BASE_CONTACT_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Reports that still wait after this time are dropped. Multiplied by the size factor.
const REPORT_TTL: Duration = Duration::from_secs(20);
/// Maximum number of members with queued reports. The reports of one member may keep a message of 8 MiB in memory.
const MAX_REPORTERS: usize = 8;
/// The part of a member's allowance that is left for the new identities that it gossips.
const RESERVED_ALLOWANCE: usize = 12;
/// After this many refused nodes, the other reports of a member are dropped. Each refusal costs a certificate check,
/// and honest members cause hardly any.
const MAX_REFUSED: usize = 16;

#[derive(Debug)]
pub(crate) struct Reports {
    by_reporter: BTreeMap<NodeId, Queue>,
    next_contact: Instant,
    poll_at: Option<Instant>,
}

#[derive(Debug)]
struct Queue {
    reports: BTreeMap<NodeId, Report>,
    expires: Instant,
    refused: usize,
}

#[derive(Debug)]
struct Report {
    identity: MemberIdentity,
    member: v1::MemberState,
    /// When its credential was last requested.
    requested_at: Option<Instant>,
}

impl Reports {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { by_reporter: BTreeMap::new(), next_contact: now, poll_at: None }
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.by_reporter.values().any(|queue| queue.reports.contains_key(&node))
    }

    /// When to call [`Self::poll`].
    pub(crate) const fn next(&self) -> Option<Instant> {
        self.poll_at
    }

    /// A member lists a node as up. The next [`Self::poll`] handles it.
    pub(crate) fn add(&mut self, cx: &Context, by: NodeId, identity: MemberIdentity, member: &v1::MemberState) {
        let expires = cx.now + REPORT_TTL * cx.size_factor.get();
        let queue = self.by_reporter.entry(by).or_insert(Queue { reports: BTreeMap::new(), expires, refused: 0 });

        if queue.reports.len() < 2 * cx.admission.limit() {
            queue.reports.insert(identity.node_id, Report { identity, member: member.clone(), requested_at: None });
            self.poll_at = Some(cx.now);
        }
    }

    /// A member has no credential for a node, or no longer lists it as up.
    pub(crate) fn remove(&mut self, by: NodeId, node: NodeId) {
        if let Some(queue) = self.by_reporter.get_mut(&by) {
            queue.reports.remove(&node);
        }
    }

    pub(crate) fn poll(&mut self, cx: &mut Context, discovered: &mut DiscoveredNodes, certificates: &mut Certificates) {
        if self.poll_at.is_none_or(|at| at > cx.now) {
            return;
        }
        self.next_contact = self.next_contact.max(cx.now);

        for (by, mut queue) in std::mem::take(&mut self.by_reporter) {
            let is_blocked = queue.hand_over(cx, by, discovered, certificates, &mut self.next_contact);
            if queue.expires <= cx.now && is_blocked {
                cx.report_violation(by, Violation::UnreachableNodes);
            }
            if queue.expires <= cx.now || queue.refused > MAX_REFUSED || queue.reports.is_empty() {
                continue;
            }

            queue.request_credentials(cx, by, certificates);
            self.by_reporter.insert(by, queue);
        }

        // Drop the newest queues first. That keeps the queues of the seeds, which are few and are the oldest.
        while self.by_reporter.len() > MAX_REPORTERS
            && let Some(newest) = self.by_reporter.iter().max_by_key(|(_, queue)| queue.expires).map(|(by, _)| *by)
        {
            self.by_reporter.remove(&newest);
        }
        self.poll_at = (!self.by_reporter.is_empty()).then(|| cx.now + POLL_INTERVAL);
    }
}

impl Queue {
    /// Passes as many reports on to `discovery` as the reporter's allowance permits. True if the allowance is used up.
    fn hand_over(
        &mut self,
        cx: &mut Context,
        by: NodeId,
        discovered: &mut DiscoveredNodes,
        certificates: &mut Certificates,
        next_contact: &mut Instant,
    ) -> bool {
        let mut allowance = discovered.allowance(by, cx.now).saturating_sub(RESERVED_ALLOWANCE);

        // A report stays in the queue (`true`) if it cannot be handed over yet.
        self.reports.retain(|node, Report { identity, member, .. }| {
            let is_new = discovered.is_new(cx, identity);
            if self.refused > MAX_REFUSED || (is_new && allowance == 0) {
                return true;
            }

            match discovered.on_reported(cx, certificates, by, *identity, member, *next_contact) {
                DiscoveryResult::NeedsCredential => return true,
                DiscoveryResult::Refused => self.refused += 1,
                DiscoveryResult::Accepted if is_new => {
                    allowance -= 1;
                    *next_contact += CONTACT_SPACING;
                    certificates.end_lookup(*node);
                }
                DiscoveryResult::Accepted => {}
            }
            false
        });
        allowance == 0
    }

    /// Requests the credentials that the reports lack from the reporter `by`. In a large mesh, the first request goes to
    /// another member, because the seeds serve all nodes that start.
    fn request_credentials(&mut self, cx: &mut Context, by: NodeId, certificates: &mut Certificates) {
        let helper = if cx.is_large() { push::receivers(cx).into_iter().choose(&mut cx.rng) } else { None };

        let mut due: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for (node, report) in &self.reports {
            if report.member.credential.is_empty() && cx.admission.get(*node).is_none() {
                match report.requested_at {
                    None => due.entry(helper.unwrap_or(by)).or_default().push(*node),
                    Some(at) if at + LOOKUP_INTERVAL <= cx.now => due.entry(by).or_default().push(*node),
                    Some(_) => {}
                }
            }
        }

        for (member, nodes) in due {
            for node in certificates.request(cx, member, nodes) {
                self.reports.entry(node).and_modify(|report| report.requested_at = Some(cx.now));
            }
        }
    }
}

/// Delays the lookup of unknown nodes that gossip has named in a large mesh. Without the delay, all members would
/// contact a new node at once. Most new nodes make contact themselves before their lookup is due.
#[derive(Debug, Default)]
pub(crate) struct DelayedLookups {
    /// The reporter of each node, and when the lookup is due.
    nodes: BTreeMap<NodeId, (NodeId, Instant)>,
    poll_at: Option<Instant>,
}

impl DelayedLookups {
    /// Lookups that are due within this time share one request.
    const BATCH_INTERVAL: Duration = Duration::from_millis(500);

    pub(crate) const fn next(&self) -> Option<Instant> {
        self.poll_at
    }

    pub(crate) fn add(&mut self, cx: &mut Context, by: NodeId, node: NodeId) {
        if self.nodes.len() < 2 * cx.admission.limit() && !self.nodes.contains_key(&node) {
            let due = after_own_contact(cx);
            self.nodes.insert(node, (by, due));
            self.poll_at.get_or_insert(due);
        }
    }

    /// The nodes that are due and still unknown, and one of their reporters to ask.
    pub(crate) fn take_due(&mut self, cx: &mut Context) -> Option<(NodeId, Vec<NodeId>)> {
        self.poll_at.take_if(|at| *at <= cx.now)?;

        self.nodes.retain(|node, _| cx.admission.get(*node).is_none());
        let due: Vec<_> = self.nodes.extract_if(.., |_, (_, due)| *due <= cx.now).collect();
        self.poll_at = (!self.nodes.is_empty()).then(|| cx.now + Self::BATCH_INTERVAL);

        let (_, (reporter, _)) = due.iter().choose(&mut cx.rng)?;
        Some((*reporter, due.iter().map(|(node, _)| *node).collect()))
    }
}

/// A random time by which a node that has just started has usually contacted this one.
pub(crate) fn after_own_contact(cx: &mut Context) -> Instant {
    cx.now + (BASE_CONTACT_TIME * cx.size_factor.get()).mul_f64(cx.rng.random_range(1.0..2.0))
}
