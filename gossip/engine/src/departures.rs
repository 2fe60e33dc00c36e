//! Members that are not up: they are dialed while they are down, listed as left once they will not return, and
//! forgotten after a day. An ephemeral member is forgotten after the time in its certificate.
//!
//! A member is listed as left in these cases:
//! - The member left gracefully, and signed that itself.
//! - An operator removed it (`starling force-leave`). Any member can request this for one that is down. A wrong request
//!   does no harm: if that member is alive, it is told that it counts as left, renews its identity and returns.
//! - A new node with its name is up. Each node decides this from its own state. If the old node is still alive, it is
//!   refused while the new one is up.
//! - Another member lists it as left. A node that is cut off misses the notices, so it asks others about the members
//!   that it lists as down or left.
//!
//! A pruned member is removed from the member list altogether. A query is a request to one member for its states of the
//! members that are not up here.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use foca::State as SwimState;
use rand::seq::SliceRandom;
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId};

use crate::admission::rank;
use crate::certificates::Certificates;
use crate::context::Context;
use crate::rate_limit::{RateLimit, TokenBucket};
use crate::reconnect::ReconnectSchedule;
use crate::{Event, State, Violation};

/// Time from the failure or return of a member to the query, so that one query covers all members behind a partition.
const QUERY_DELAY: Duration = Duration::from_secs(2);
/// Rate limit for the departures that all members report together. `force-leave` notices use it up too.
///
/// Otherwise a flood of such notices would get past the limit of its author: other members would accept other parts of
/// the flood, and report them here.
const REPORT_RATE: RateLimit = RateLimit { burst: 32, interval: Duration::from_secs(2) };

/// Schedules dials and queries, and remembers pruned members for the queries of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    reconnects: ReconnectSchedule,
    query_at: Option<Instant>,
    /// A member that returned since the last query: it may have been on the other side of a partition.
    returned: Option<NodeId>,
    last_asked: Option<NodeId>,
    reports: TokenBucket,
    /// When to forget each ephemeral member that is not up.
    ephemeral: BTreeMap<NodeId, Instant>,
    /// For each ephemeral member, the last node that was refused for having its name.
    successors: BTreeMap<NodeId, MemberIdentity>,
    /// Members removed with `force-leave --prune`, with the time.
    pruned: BTreeMap<NodeId, (MemberIdentity, Instant)>,
}

/// A member that all parts of the engine have to forget.
#[derive(Debug)]
pub(crate) struct Pruned(pub(crate) NodeId);

impl Departures {
    /// When to call [`Self::poll`].
    pub(crate) fn next(&self) -> Option<Instant> {
        self.reconnects.next().into_iter().chain(self.query_at).chain(self.ephemeral.values().copied()).min()
    }

    /// Contacts members that are down, and asks another member about them.
    pub(crate) fn poll(&mut self, cx: &mut Context, certificates: &mut Certificates) {
        let up = 1 + cx.admission.up();
        let due = self.reconnects.take_due(up, &cx.timings, &mut cx.rng, cx.now);
        let announce = self.reconnects.take_announce(up, &cx.timings, &mut cx.rng, cx.now);

        let identity = |cx: &Context, node| {
            if cx.local.leaving {
                return None;
            }
            cx.admission.get(node).map(|peer| peer.identity)
        };
        if let Some(identity) = due.and_then(|node| identity(cx, node)) {
            cx.dial(&identity);
        }
        if let Some(identity) = announce.and_then(|node| identity(cx, node)) {
            cx.announce(identity);
        }

        if self.query_at.take_if(|due| *due <= cx.now).is_some() {
            let ask = self.returned.take().or_else(|| self.next_in_turn(cx));
            query(cx, certificates, ask);
        }
    }

    /// The ephemeral members to forget now.
    pub(crate) fn vanished(&self, now: Instant) -> Vec<NodeId> {
        self.ephemeral.iter().filter(|(_, due)| **due <= now).map(|(node, _)| *node).collect()
    }

    /// The periodic work: drops old pruned members, and asks about members that are not up.
    pub(crate) fn sweep(&mut self, cx: &mut Context, certificates: &mut Certificates) {
        self.pruned.retain(|_, (_, at)| cx.now.saturating_duration_since(*at) < cx.timings.forget_after);
        let ask = self.next_in_turn(cx);
        query(cx, certificates, ask);
    }

    /// Picks the members that are up in rotation. Starts after this node, which spreads the queries of all nodes.
    fn next_in_turn(&mut self, cx: &Context) -> Option<NodeId> {
        let last = self.last_asked.unwrap_or(cx.this());
        let up = cx.admission.iter().filter(|(_, peer)| peer.state.is_up()).map(|(node, _)| node);
        // The lowest id above `last`, or else the lowest id of all.
        self.last_asked = up.min_by_key(|node| (*node <= last, *node));
        self.last_asked
    }

    /// Starts or stops dialing a member whose state changed. Schedules a query if the member went down or returned.
    pub(crate) fn on_state(&mut self, cx: &mut Context, node: NodeId, state: State) {
        if state.is_up() {
            self.ephemeral.remove(&node);
        } else if let Some(time) = cx.admission.get(node).and_then(|peer| peer.verified.forget_after) {
            self.ephemeral.entry(node).or_insert(cx.now + time.min(cx.timings.forget_after));
            if let Some(successor) = self.successors.remove(&node) {
                cx.dial(&successor);
            }
        }

        if state == State::Down {
            self.reconnects.on_down(node, 1 + cx.admission.up(), &cx.timings, &mut cx.rng, cx.now);
        } else if self.reconnects.remove(node) && state.is_up() {
            self.returned = Some(node);
        } else {
            return;
        }
        self.query_at.get_or_insert(cx.now + QUERY_DELAY);
    }

    /// A node was refused because `holder` has its name. Members notice the end of an ephemeral holder at different times, and the
    /// node may stop asking before this one does. It is therefore dialed once the name is free.
    pub(crate) fn on_name_taken(&mut self, cx: &Context, holder: NodeId, refused: MemberIdentity) {
        if cx.admission.get(holder).is_some_and(|peer| peer.verified.forget_after.is_some()) {
            self.successors.insert(holder, refused);
        }
    }

    pub(crate) fn on_admitted(&mut self, node: NodeId) {
        self.pruned.remove(&node);
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.ephemeral.remove(&node);
        self.successors.remove(&node);
        self.reconnects.remove(node);
    }

    /// The entry for a pruned member in a response to `mesh.v1.Resolve`. `None` if the node is not remembered as pruned.
    pub(crate) fn pruned_state(&self, node: NodeId) -> Option<v1::MemberState> {
        let (identity, _) = self.pruned.get(&node)?;
        let status = v1::MemberStatus::Pruned.into();
        Some(v1::MemberState { identity: Some(identity.into()), status, ..v1::MemberState::default() })
    }

    /// A member came up or went down: lists down members of the same name as left while another one is up.
    pub(crate) fn retire_replaced(&mut self, cx: &mut Context, node: NodeId) {
        let Some(spiffe) = cx.admission.get(node).map(|peer| &peer.verified.spiffe) else { return };
        let Some((by, _)) = cx.admission.with_name(spiffe).find(|(_, peer)| peer.state.is_up()) else { return };

        let down = cx.admission.with_name(spiffe).filter(|(_, peer)| peer.state == State::Down);
        for node in down.map(|(node, _)| node).collect::<Vec<_>>() {
            let Some(peer) = cx.admission.get_mut(node) else { continue };
            // The same state as after a `force-leave`.
            peer.force_left = Some(rank(&peer.identity));
            let name = peer.name();
            cx.admission.set_state(node, State::Left, cx.now);
            self.reconnects.remove(node);
            cx.publish.member(node, cx.now);
            cx.publish.persist(cx.now);
            cx.emit(Event::MemberReplaced { node, name, by });
        }
    }

    /// This node's operator removes a member. Does nothing if it is up or unknown.
    pub(crate) fn force_leave(
        &mut self,
        cx: &mut Context,
        node: NodeId,
        prune: bool,
        reason: String,
    ) -> Option<Pruned> {
        let identity = cx.admission.get(node).filter(|peer| !peer.state.is_up())?.identity;
        let body = v1::Dismissal { identity: Some((&identity).into()), prune, reason };
        cx.broadcast(v1::NoticeKind::Dismissal, &body);
        self.on_force_left(cx, cx.this(), identity, prune, body.reason)
    }

    /// An operator of another node removes a member.
    pub(crate) fn on_force_leave_notice(
        &mut self,
        cx: &mut Context,
        by: NodeId,
        identity: MemberIdentity,
        prune: bool,
        reason: String,
    ) -> Option<Pruned> {
        let peer = cx.admission.get(identity.node_id)?;
        if peer.identity != identity || peer.state.is_up() {
            return None;
        }

        if !cx.admission.get_mut(by)?.limits.allow_force_leave(cx.now) {
            cx.report_violation(by, Violation::ForceLeaveFlood);
            return None;
        }
        // The result is ignored on purpose: a notice uses up the limit for reports, but is not subject to it.
        self.reports.try_take(REPORT_RATE, cx.now);
        self.on_force_left(cx, by, identity, prune, reason)
    }

    fn on_force_left(
        &mut self,
        cx: &mut Context,
        by: NodeId,
        identity: MemberIdentity,
        pruned: bool,
        reason: String,
    ) -> Option<Pruned> {
        let node = identity.node_id;
        let peer = cx.admission.get_mut(node)?;
        peer.force_left = Some(rank(&identity));
        if peer.state == State::Down || pruned {
            let name = peer.name();
            cx.emit(Event::MemberForceLeft { node, name, by, pruned, reason });
        }
        self.on_removed(cx, identity, pruned)
    }

    /// Handles the report of `by` that a member has left or was pruned. Rate limited like a `force-leave` of `by`; the
    /// next query repeats the reports that were dropped.
    pub(crate) fn on_report(
        &mut self,
        cx: &mut Context,
        by: NodeId,
        identity: &MemberIdentity,
        pruned: bool,
    ) -> Option<Pruned> {
        let node = identity.node_id;
        let peer = cx.admission.get(node)?;
        let is_news = peer.state == State::Down || (pruned && !peer.state.is_up());
        if rank(identity) < rank(&peer.identity) || !is_news {
            return None;
        }

        let reporter = cx.admission.get_mut(by)?;
        if !reporter.limits.allow_force_leave(cx.now) || !self.reports.try_take(REPORT_RATE, cx.now) {
            return None;
        }

        let reason = format!("reported by {}", reporter.name());
        let peer = cx.admission.get_mut(node)?;
        // The reported identity may be higher, but is not proven.
        let known = peer.identity;
        let name = peer.name();
        peer.reported_left = Some(rank(&known));
        cx.emit(Event::MemberLeft { node, name, reason });
        self.on_removed(cx, known, pruned)
    }

    fn on_removed(&mut self, cx: &mut Context, identity: MemberIdentity, pruned: bool) -> Option<Pruned> {
        cx.membership.report_again(identity.node_id);
        cx.publish.persist(cx.now);
        if !pruned {
            return None;
        }

        self.pruned.insert(identity.node_id, (identity, cx.now));
        if self.pruned.len() > cx.admission.limit()
            && let Some(oldest) = self.pruned.iter().min_by_key(|(_, (_, at))| *at).map(|(node, _)| *node)
        {
            self.pruned.remove(&oldest);
        }
        Some(Pruned(identity.node_id))
    }
}

/// A member leaves gracefully. It signed that itself, so no confirmation is needed.
pub(crate) fn on_departure(cx: &mut Context, identity: &MemberIdentity, reason: String) {
    let node = identity.node_id;
    let Some(peer) = cx.admission.get_mut(node) else { return };
    if rank(identity) < rank(&peer.identity) || peer.has_left() {
        return;
    }

    peer.left = Some(rank(identity));
    let known = peer.identity;
    let name = peer.name();
    let incarnation = peer.incarnation;

    cx.membership.report_again(node);
    cx.apply(known, incarnation, SwimState::Down);
    cx.publish.member(node, cx.now);
    cx.emit(Event::MemberLeft { node, name, reason });
}

/// Asks a member how it lists the members that are not up here. Members that have left may have been pruned since.
fn query(cx: &mut Context, certificates: &mut Certificates, ask: Option<NodeId>) {
    if let Some(ask) = ask.filter(|ask| cx.admission.get(*ask).is_some_and(|peer| peer.state.is_up())) {
        // One request may not have room for all ids, so their order is random.
        let mut ids: Vec<_> =
            cx.admission.iter().filter(|(_, peer)| !peer.state.is_up()).map(|(node, _)| node).collect();
        ids.shuffle(&mut cx.rng);
        certificates.request(cx, ask, ids);
    }
}
