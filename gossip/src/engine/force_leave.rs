//! Removal of members that are down by an operator (`starling force-leave`).
//!
//! A member can request this for any other member that is down. A wrong request does no harm: it applies only to the
//! identity that is down. If that member is alive, it is told that it counts as down, renews its identity and is a
//! member again.

use std::time::Instant;

use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId};

use super::Engine;
use crate::admission::rank;
use crate::{Event, State, Violation};

impl Engine {
    /// This node's operator removes a member. Does nothing if it is up or unknown.
    pub(super) fn force_leave(&mut self, node: NodeId, prune: bool, reason: String, now: Instant) {
        let Some(peer) = self.admission.get(node).filter(|peer| !peer.state.is_up()) else { return };
        let identity = peer.identity;
        let body = v1::Dismissal { identity: Some((&identity).into()), prune, reason: reason.clone() };
        self.broadcast(v1::NoticeKind::Dismissal, &body, now);
        self.on_force_left(self.local.node(), &identity, prune, reason, now);
    }

    /// An operator of another node removes a member.
    pub(super) fn on_force_leave_notice(
        &mut self,
        by: NodeId,
        identity: &MemberIdentity,
        prune: bool,
        reason: String,
        now: Instant,
    ) {
        let node = identity.node_id;
        let meant = self.admission.get(node).is_some_and(|peer| peer.identity == *identity && !peer.state.is_up());
        if !meant {
            return;
        }
        if self.admission.get_mut(by).is_some_and(|author| author.limits.allow_force_leave(now)) {
            self.on_force_left(by, identity, prune, reason, now);
        } else {
            self.report_violation(by, Violation::ForceLeaveFlood, now);
        }
    }

    fn on_force_left(&mut self, by: NodeId, identity: &MemberIdentity, pruned: bool, reason: String, now: Instant) {
        let node = identity.node_id;
        let Some(peer) = self.admission.get_mut(node) else { return };
        let (name, news) = (peer.name(), peer.state == State::Down || pruned);
        peer.force_left = Some(rank(identity));
        self.membership.report_again(node);
        self.publish.persist(now, &self.timings);
        if news {
            self.emit(Event::MemberForceLeft { node, name, by, pruned, reason });
        }
        if pruned {
            self.prune(*identity, now);
        }
    }

    fn prune(&mut self, identity: MemberIdentity, now: Instant) {
        self.admission.remove(identity.node_id);
        self.departures.on_pruned(identity, self.admission.limit(), now);
        self.on_forgotten(identity.node_id, now);
    }

    /// Asks a member how it lists the members that have one of these states here.
    pub(super) fn query_departures(&mut self, ask: NodeId, is_meant: fn(State) -> bool, now: Instant) {
        let Some(peer) = self.admission.get(ask).filter(|peer| peer.state.is_up()) else { return };
        let ids = self.admission.iter().filter(|(_, peer)| is_meant(peer.state)).map(|(node, _)| node).collect();
        self.request_credentials(ask, peer.identity.address.quic(), ids, now);
    }

    /// `by` lists a member as left, or has pruned it. Limited like a `force-leave` of `by`; the next query gets the rest.
    pub(super) fn on_reported_departure(&mut self, by: NodeId, identity: MemberIdentity, pruned: bool, now: Instant) {
        let node = identity.node_id;
        let is_news = self.admission.get(node).is_some_and(|peer| {
            rank(&identity) >= rank(&peer.identity) && (peer.state == State::Down || pruned && !peer.state.is_up())
        });
        let Some(reporter) = self.admission.get_mut(by).filter(|_| is_news) else { return };
        if !reporter.limits.allow_force_leave(now) {
            return;
        }
        let reason = format!("reported by {}", reporter.name());
        let Some(peer) = self.admission.get_mut(node) else { return };
        // The reported identity may be higher, but is not proven.
        let (known, name) = (peer.identity, peer.name());
        peer.reported_left = Some(rank(&known));
        self.membership.report_again(node);
        self.publish.persist(now, &self.timings);
        self.emit(Event::MemberLeft { node, name, reason });
        if pruned {
            self.prune(known, now);
        }
    }
}
