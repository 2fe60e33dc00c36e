use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use foca::State as SwimState;
use starling_proto::NodeId;

use super::{Engine, Output};
use crate::admission::Peer;
use crate::swim::SwimIdentity;
use crate::{Certificate, Event, Member, Snapshot, SnapshotMember, State, View};

impl Engine {
    /// Applies the member states that changed in foca.
    pub(super) fn sync_states(&mut self, now: Instant) {
        let (mut events, mut refuted) = (Vec::new(), Vec::new());
        for member in self.membership.take_changes() {
            let node = member.id().node();
            let Some(peer) = self.admission.get_mut(node) else { continue };
            if peer.incarnation != member.incarnation() {
                peer.incarnation = member.incarnation();
                peer.accusers.clear();
                refuted.push(node);
                self.publish.members_due = Some(now);
            }
            let state = match member.state() {
                SwimState::Alive => State::Alive,
                SwimState::Suspect => State::Suspect,
                SwimState::Down if peer.is_gone() => State::Left,
                SwimState::Down => State::Down,
            };
            if peer.state != state {
                events.push((node, peer.state, state, peer.name()));
                self.admission.set_state(node, state, now);
            }
        }
        for node in refuted {
            self.broadcasts.drop_accusations(node);
            self.update_flapping(node, now);
        }
        self.drop_refuted();
        self.drop_resolved_reports();
        for (node, before, state, name) in events {
            // A suspected member keeps its endpoints.
            if !(before.is_up() && state.is_up()) {
                self.publish.changed.insert(node);
            }
            self.publish.members_due = Some(now);
            self.on_state(node, before, state, name, now);
            if before.is_up() != state.is_up() {
                self.retire_replaced(node, now);
            }
        }
    }

    fn on_state(&mut self, node: NodeId, before: State, state: State, name: String, now: Instant) {
        if !state.is_up() {
            self.broadcasts.drop_accusations(node);
            // The host may have moved: it was refused while its old address seemed to be up.
            let moved = self.admission.get(node).and_then(|peer| peer.recent_copy(now));
            if let Some(moved) = moved.filter(|copy| !copy.is_proven) {
                self.dial(&moved.identity);
            }
        }
        if state == State::Down {
            let up = 1 + self.admission.up();
            self.reconnects.on_down(node, up, &self.timings, &mut self.rng, now);
        } else if self.reconnects.remove(node) && state.is_up() {
            self.departures.on_returned(node, now);
        }
        match state {
            State::Alive => {
                if let Some(peer) = self.admission.get_mut(node) {
                    peer.accusers.clear();
                }
                self.broadcasts.drop_accusations(node);
                self.emit(Event::MemberUp { node, name });
            }
            State::Suspect => self.emit(Event::MemberSuspect { node, name }),
            State::Down if before != State::Left => self.emit(Event::MemberDown { node, name }),
            // The departure emitted its own event.
            State::Down | State::Left => {}
        }
    }

    /// Publishes a view if one is due and anything changed.
    pub(super) fn publish_view(&mut self, now: Instant) {
        if self.publish.view_due().is_none_or(|due| now < due) {
            return;
        }
        self.publish.members_due = None;
        let services = if let Some(mut changed) = self.publish.take_changed(now) {
            self.service_health.prune(&self.catalog);
            if !self.flapping.is_empty() {
                // The health of one member's endpoints depends on the others.
                changed.extend(self.catalog.owners());
            }
            let services = self.services(&changed);
            self.publish.on_services(services.values().map(|endpoints| endpoints.len()).sum(), now);
            services
        } else {
            Arc::clone(&self.view.services)
        };
        debug_assert!(
            !self.publish.changed.is_empty() || self.services(&self.all_owners()) == services,
            "endpoints of a member changed that was not marked as changed"
        );
        let members = self.members(now);
        // The `Arc` is the same unless a service changed: comparing thousands of endpoints would be slow.
        if members != self.view.members || !Arc::ptr_eq(&services, &self.view.services) {
            self.view = Arc::new(View { version: self.view.version + 1, this: self.local.node(), members, services });
            self.out.push(Output::View(self.view.clone()));
        }
    }

    /// Owners of all records and of all endpoints in the last view.
    fn all_owners(&self) -> BTreeSet<NodeId> {
        let shown =
            self.view.services.values().flat_map(|endpoints| endpoints.iter().map(|endpoint| endpoint.key.node));
        self.catalog.owners().chain(shown).collect()
    }

    fn members(&self, now: Instant) -> BTreeMap<NodeId, Member> {
        let mut members: BTreeMap<NodeId, Member> =
            self.admission.iter().map(|(node, peer)| (node, self.member(node, peer))).collect();
        members.insert(self.local.node(), self.own_member(now));
        members
    }

    fn member(&self, node: NodeId, peer: &Peer) -> Member {
        let record = self.catalog.node_record(node);
        Member {
            id: node,
            name: peer.name(),
            spiffe: peer.verified.spiffe.clone(),
            address: peer.identity.address,
            state: peer.state,
            generation: peer.identity.generation,
            incarnation: peer.incarnation.into(),
            since: peer.since,
            zone: record.map_or_else(|| "".into(), |record| record.zone.clone()),
            version: record.map_or_else(String::new, |record| record.version.clone()),
            load: peer.load,
            flapping: self.is_flapping(node),
            documents: peer.documents,
            certificate: Some(Certificate {
                issuer: Arc::clone(&peer.verified.issuer),
                not_after: peer.verified.not_after,
                fingerprint: peer.verified.fingerprint,
                services: peer.verified.services.clone(),
            }),
        }
    }

    fn own_member(&self, now: Instant) -> Member {
        let state = if self.local.leaving { State::Left } else { State::Alive };
        let before = self.view.members.get(&self.local.node()).filter(|member| member.state == state);
        Member {
            id: self.local.node(),
            name: self.local.spiffe.node().to_owned(),
            spiffe: self.local.spiffe.clone(),
            address: self.local.identity.address,
            state,
            generation: self.local.identity.generation,
            incarnation: self.membership.incarnation().into(),
            since: before.map_or(now, |member| member.since),
            zone: self.local.zone.clone(),
            version: self.local.version.clone(),
            load: self.local.load,
            flapping: false,
            documents: self.documents.own(),
            certificate: None,
        }
    }

    /// Emits a snapshot if one is due.
    pub(super) fn persist_if_due(&mut self, now: Instant) {
        let due = self.publish.persist_due.is_some_and(|due| due <= now);
        if !due && !self.publish.persist_own {
            return;
        }
        self.publish.persist_own = false;
        self.publish.persist_due = None;
        if due {
            self.publish.last_persisted = Some(now);
        }
        let members = self.admission.iter().filter(|(_, peer)| !peer.is_gone()).map(|(id, peer)| SnapshotMember {
            id,
            name: peer.name(),
            address: peer.identity.address,
            generation: peer.identity.generation,
        });
        let last_persisted = Snapshot {
            generation: self.local.identity.generation,
            rejoin: self.local.rejoin_reserved,
            members: members.collect(),
        };
        self.out.push(Output::Persist(last_persisted));
    }

    /// Removes members that were down or left for long.
    pub(super) fn sweep(&mut self, now: Instant) {
        if self.sweep_at > now {
            return;
        }
        self.sweep_at = now + SWEEP_INTERVAL;
        self.replace_superseded_keys(now);
        let forget_after = self.timings.forget_after;
        let old = |peer: &Peer| !peer.state.is_up() && now.duration_since(peer.since) >= forget_after;
        let gone: Vec<_> = self.admission.iter().filter(|(_, peer)| old(peer)).map(|(id, _)| id).collect();
        for node in gone {
            self.admission.remove(node);
            self.on_forgotten(node, now);
            self.publish.persist(now, &self.timings);
        }
        self.departures.expire(forget_after, now);
        if let Some(ask) = self.departures.next_in_turn(self.local.node(), &self.admission) {
            self.query_departures(ask, |state| state == State::Down, now);
        }
    }

    /// A node is no longer listed.
    pub(super) fn on_forgotten(&mut self, node: NodeId, now: Instant) {
        let known = self.membership.get(node).map(|member| *member.id());
        if let Some(SwimIdentity(identity)) = known {
            self.membership.forget(identity, now);
        }
        self.reconnects.remove(node);
        self.exchange.forget(node);
        self.catalog.forget(node);
        self.detector.forget(node);
        self.flapping.remove(&node);
        self.publish.member(node, now);
        self.emit(Event::MemberForgotten { node });
    }
}

/// Interval between checks for members to remove.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
