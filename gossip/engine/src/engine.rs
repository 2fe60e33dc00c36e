//! The state machine of one node: dispatches each input to its part, and does the work that spans several parts.
//!
//! The two inputs from other nodes that touch nearly all parts have their own files: `inbound` for datagrams, `join`
//! for states that arrive over QUIC.

mod inbound;
mod join;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::{Identity as _, State as SwimState};
use prost::Message;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeId, SpiffeId, release};

use crate::admission::Peer;
use crate::anti_entropy::{AntiEntropy, AntiEntropyCounts};
use crate::catalog::wire::Value;
use crate::catalog::{Catalog, Change, MAX_KEYS, NODE_KEY, Record, RecordError};
use crate::catalog_load::CatalogLoad;
use crate::certificates::Certificates;
use crate::context::Context;
use crate::departures::{Departures, Pruned};
use crate::discovery::DiscoveredNodes;
use crate::failure_detector::FailureDetector;
use crate::first_state::FirstState;
use crate::keyring::exchange;
use crate::keyring::exchange::KeyReport;
use crate::membership::{SwimKind, SwimSend};
use crate::outdated::OutdatedNode;
use crate::own_identity::{CredentialAnnouncements, IdentityConflict, Renewal};
use crate::publisher::Publisher;
use crate::replication::{DocumentSync, RecordSync};
use crate::reports::{DelayedLookups, Reports};
use crate::service_health::ServiceHealth;
use crate::swim::SwimIdentity;
use crate::{
    Config, Counters, CredentialVerifier, Event, HeldKey, Input, Output, Pull, Sizes, State, StatementError, View,
    Violation, publisher, replication,
};

/// Interval between checks for members to remove.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
/// Members that a leaving node tells directly. The others learn it by gossip.
const LEAVE_FANOUT: usize = 32;
/// Maximum number of nodes in one credential lookup that are already queued in [`Reports`]. During a large join, each
/// anti-entropy digest names hundreds of such nodes.
const MAX_QUEUED_PER_LOOKUP: usize = 16;
/// Members that learn of changed documents at once. They inform others in the same way.
const DOCUMENTS_FANOUT: usize = 4;
/// `rejoin` numbers are reserved on disk in blocks of this size.
const REJOIN_BLOCK: u16 = 16;
/// Minimum time between two messages that tell a node that it counts as down. Otherwise two nodes that list each other
/// as down would respond to each other without end (foca issue 25).
const REPORT_DOWN_INTERVAL: Duration = Duration::from_secs(1);
/// A datagram from a wrong source is reported for this long: longer than a connectivity check takes.
const WRONG_SOURCE_TTL: Duration = Duration::from_secs(10);

/// Membership and service catalog of one node: a state machine without I/O.
pub struct Engine {
    cx: Context,
    certificates: Certificates,
    reports: Reports,
    delayed_lookups: DelayedLookups,
    discovered: DiscoveredNodes,
    detector: FailureDetector,
    departures: Departures,
    renewal: Renewal,
    announcements: CredentialAnnouncements,
    conflict: IdentityConflict,
    records: RecordSync,
    anti_entropy: AntiEntropy,
    first_state: FirstState,
    load: CatalogLoad,
    health: ServiceHealth,
    documents: DocumentSync,
    publisher: Publisher,
    sweep_at: Instant,
}

impl Engine {
    /// A node that knows no members. `rng_seed` must come from the operating system in production, since nonces depend
    /// on it.
    ///
    /// The first [`Input::Tick`] is due at once.
    #[must_use]
    pub fn new(config: Config, verifier: Box<dyn CredentialVerifier>, rng_seed: [u8; 32], now: Instant) -> Self {
        let record = v1::NodeRecord {
            name: config.spiffe.node().to_owned(),
            zone: config.zone.clone(),
            version: config.version.clone(),
            shards: config.shards,
            protocol_version: release::PROTOCOL,
        };
        let cx = Context::new(config, rng_seed, now);
        let mut engine = Self {
            certificates: Certificates::new(verifier),
            reports: Reports::new(now),
            delayed_lookups: DelayedLookups::default(),
            discovered: DiscoveredNodes::default(),
            detector: FailureDetector::new(),
            departures: Departures::default(),
            renewal: Renewal::default(),
            announcements: CredentialAnnouncements::default(),
            conflict: IdentityConflict::default(),
            records: RecordSync::default(),
            anti_entropy: AntiEntropy::new(now),
            first_state: FirstState::default(),
            load: CatalogLoad::default(),
            health: ServiceHealth::new(),
            documents: DocumentSync::default(),
            publisher: Publisher::new(cx.this()),
            sweep_at: now,
            cx,
        };
        engine.register(NODE_KEY, &record.encode_to_vec().into());
        engine.publisher.publish(&mut engine.cx, &mut engine.health, &engine.detector, false);
        // The driver reads the first view by `view()`.
        engine.cx.out.retain(|output| !matches!(output, Output::View(_)));
        engine
    }

    /// Processes an input. The driver carries out the outputs. Time never goes back: an earlier `now` counts as the last.
    pub fn handle(&mut self, input: Input, now: Instant) -> Vec<Output> {
        self.handle_all([input], now)
    }

    /// Processes inputs that arrived together. They lead to one view, so a node with a backlog does less work per input.
    pub fn handle_all(&mut self, inputs: impl IntoIterator<Item = Input>, now: Instant) -> Vec<Output> {
        self.cx.now = self.cx.now.max(now);
        self.cx.local.keyring.expire(now);
        self.detector.catch_up(&mut self.cx);

        for input in inputs {
            self.dispatch(input);
            self.detector.on_probe_results(&mut self.cx);
            self.sync_states();
            self.flush_swim();
        }

        self.cx.size_factor.observe(1 + self.cx.admission.up(), self.cx.now);
        self.anti_entropy.push_own_records(&self.cx);

        let is_loading = self.first_state.is_awaited() || self.load.is_loading();
        self.publisher.publish(&mut self.cx, &mut self.health, &self.detector, is_loading);
        publisher::persist(&mut self.cx);
        std::mem::take(&mut self.cx.out)
    }

    fn dispatch(&mut self, input: Input) {
        let cx = &mut self.cx;
        match input {
            Input::Tick => self.on_tick(),
            Input::Datagram { from, bytes } => self.on_datagram(from, &bytes),
            Input::Joined { peer, state } => self.on_joined(&peer, &state),
            Input::Resolved { members } => self.on_resolved(&members),
            Input::Link { node, up } => {
                if self.publisher.set_link(cx, node, up) && up {
                    self.detector.on_connected(cx, node);
                }
            }
            Input::Pong { node, pong: Some(pong) } => self.on_pong(node, &pong),
            Input::Pong { node, pong: None } => self.detector.on_ping_failed(cx, node),
            Input::Pinged { from, ping } => {
                let is_target = ping.target[..] == cx.this().as_bytes()[..];
                if is_target && ping.suspected && ping.incarnation >= cx.membership.incarnation().into() {
                    self.refute(from, u16::try_from(ping.incarnation).unwrap_or(u16::MAX));
                }
            }
            Input::Load(load) => self.health.on_local_load(cx, load),
            Input::Health { service, instance, healthy } => {
                if let Some((key, body)) = self.health.on_local_health(cx, &service, instance, healthy) {
                    self.register(&key, &body);
                }
            }
            Input::BreakerTripped(event) => self.health.on_breaker_tripped(cx, &event),
            Input::ForceLeave { node, prune, reason } => {
                if let Some(Pruned(node)) = self.departures.force_leave(cx, node, prune, reason) {
                    self.forget(node);
                }
                self.cx.publish.members_now(self.cx.now);
            }
            Input::SendHeartbeat { node } => self.send_heartbeat(node),
            Input::Keys { from, state } => exchange::on_keys(cx, from, &state),
            Input::Documents { hash, owners } => {
                cx.local.keyring.set_owners(owners);
                exchange::replace_superseded_keys(cx);
                cx.local.documents = hash;
                self.send_heartbeats(DOCUMENTS_FANOUT);
            }
            Input::MemberDocuments { node, hash } => self.documents.on_hash(cx, node, hash),
            Input::TrustChanged { members } => {
                self.certificates.recheck(cx, &members);
                self.discovered.recheck(cx, &self.certificates, &members);
            }
            Input::Credential(credential) => {
                cx.local.credential = credential;
                self.announcements.start(cx);
            }
            Input::WallClock(unix) => self.certificates.on_wall_clock(cx, unix),
            Input::Register { key, body } => self.register(&key, &body),
            Input::Withdraw { key } => self.withdraw(&key),
            Input::AntiEntropy { from, bytes } => self.on_anti_entropy(from, &bytes),
            Input::Value { owner, key, value } => _ = self.on_record(owner, &key, &value),
            Input::Pulled { pull, values } => self.on_pulled(&pull, &values),
            Input::Leave { reason } => self.leave(reason),
        }
    }

    /// When [`Input::Tick`] is due next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timers = [
            self.cx.membership.next(),
            self.cx.broadcasts.next(),
            self.cx.publish.next(),
            self.detector.next(&self.cx),
            self.renewal.next(),
            self.announcements.next(),
            self.reports.next(),
            self.delayed_lookups.next(),
            self.discovered.next(),
            self.first_state.next(),
            self.records.next(),
            Some(self.anti_entropy.next()),
            self.load.next(),
            self.documents.next(),
            self.certificates.next(),
            self.departures.next(),
            Some(self.sweep_at),
        ];
        timers.into_iter().flatten().min()
    }

    fn on_tick(&mut self) {
        let now = self.cx.now;
        self.detector.poll(&mut self.cx);
        if self.renewal.take_due(now) {
            self.renew();
        }
        self.announcements.poll(&mut self.cx);
        self.poll_reports();
        if let Some((reporter, nodes)) = self.delayed_lookups.take_due(&mut self.cx) {
            self.look_up(reporter, nodes);
        }
        self.discovered.poll(&mut self.cx);
        self.first_state.poll(&mut self.cx);
        self.records.poll(&mut self.cx);
        self.anti_entropy.poll(&mut self.cx);
        self.poll_load();
        self.documents.poll(&mut self.cx);
        self.certificates.poll(&mut self.cx);
        self.records.end_previous_generations(&mut self.cx);
        // foca's gossip packets carry notices too, so they are sent first.
        self.flush_swim();
        self.send_broadcasts();
        self.departures.poll(&mut self.cx, &mut self.certificates);
        for node in self.departures.vanished(now) {
            self.forget(node);
            self.cx.publish.persist(now);
        }
        if self.sweep_at <= now {
            self.sweep_at = now + SWEEP_INTERVAL;
            self.sweep();
        }
    }

    /// Removes members that were down or left for long.
    fn sweep(&mut self) {
        let cx = &mut self.cx;
        exchange::replace_superseded_keys(cx);
        if cx.outdated.expire(cx.now) {
            cx.publish.members(cx.now);
        }

        let is_old = |peer: &Peer| !peer.state.is_up() && cx.now.duration_since(peer.since) >= cx.timings.forget_after;
        let old: Vec<_> = cx.admission.iter().filter(|(_, peer)| is_old(peer)).map(|(node, _)| node).collect();
        for node in old {
            self.forget(node);
            self.cx.publish.persist(self.cx.now);
        }
        self.departures.sweep(&mut self.cx, &mut self.certificates);
    }

    /// Removes a member from all parts.
    fn forget(&mut self, node: NodeId) {
        let cx = &mut self.cx;
        cx.admission.remove(node, cx.now);
        if let Some(identity) = cx.membership.get(node).map(|member| member.id().0) {
            cx.membership.forget(identity, cx.now);
        }
        cx.key_exchange.forget(node);
        cx.catalog.forget(node);
        self.departures.forget(node);
        self.detector.forget(node);
        cx.publish.member(node, cx.now);
        cx.emit(Event::MemberForgotten { node });
    }

    /// Applies the member states that changed in foca.
    fn sync_states(&mut self) {
        let cx = &mut self.cx;
        let mut changes = Vec::new();
        let mut refuted = Vec::new();
        for member in cx.membership.take_changes() {
            let node = member.id().node();
            let Some(peer) = cx.admission.get_mut(node) else { continue };
            if peer.incarnation != member.incarnation() {
                peer.incarnation = member.incarnation();
                peer.accusers.clear();
                refuted.push(node);
                cx.publish.members(cx.now);
            }
            let state = match member.state() {
                SwimState::Alive => State::Alive,
                SwimState::Suspect => State::Suspect,
                SwimState::Down if peer.is_gone() => State::Left,
                SwimState::Down => State::Down,
            };
            if peer.state != state {
                changes.push((node, peer.state, state));
                cx.admission.set_state(node, state, cx.now);
            }
        }

        for node in refuted {
            cx.broadcasts.drop_accusations(node);
            self.detector.update_flapping(cx, node);
        }
        self.detector.drop_resolved(cx);
        for (node, before, state) in changes {
            self.on_state(node, before, state);
        }
    }

    fn on_state(&mut self, node: NodeId, before: State, state: State) {
        let cx = &mut self.cx;
        let Some(peer) = cx.admission.get_mut(node) else { return };
        if state == State::Alive {
            peer.accusers.clear();
        }
        let name = peer.name();
        let copy = peer.recent_copy(cx.now);

        cx.publish.members(cx.now);
        // A suspected member keeps its endpoints.
        if !(before.is_up() && state.is_up()) {
            cx.publish.endpoints(node);
        }
        if state != State::Suspect {
            cx.broadcasts.drop_accusations(node);
        }
        // A node with the same key was refused while this member seemed to be up. The host may have moved, so dial that
        // node.
        if let Some(moved) = copy.filter(|copy| !state.is_up() && !copy.is_proven) {
            cx.dial(&moved.identity);
        }
        self.departures.on_state(cx, node, state);

        match state {
            State::Alive => cx.emit(Event::MemberUp { node, name }),
            State::Suspect => cx.emit(Event::MemberSuspect { node, name }),
            State::Down if before != State::Left => cx.emit(Event::MemberDown { node, name }),
            // The departure emitted its own event.
            State::Down | State::Left => {}
        }

        if state.is_up() && !before.is_up() {
            self.anti_entropy.on_member_up(cx, node);
        }
        if before.is_up() != state.is_up() {
            self.departures.retire_replaced(cx, node);
        }
    }

    fn on_pong(&mut self, node: NodeId, pong: &v1::Pong) {
        let sender = identity_of(pong.identity.as_ref()).zip(u16::try_from(pong.incarnation).ok());
        if let (Some((sender, _)), Some(known_as)) = (sender, identity_of(pong.asker.as_ref())) {
            self.conflict.on_known_as(&mut self.cx, &sender, known_as);
        }
        self.detector.on_pong(&mut self.cx, node, sender);
    }

    fn leave(&mut self, reason: String) {
        if std::mem::replace(&mut self.cx.local.leaving, true) {
            return;
        }
        let body = v1::Departure { identity: Some((&self.cx.local.identity).into()), reason };
        self.cx.broadcast(v1::NoticeKind::Departure, &body);
        self.send_heartbeats(LEAVE_FANOUT);
        self.cx.publish.members_now(self.cx.now);
    }

    /// Refutes a suspicion by the member `by`. Renews the identity instead if no incarnation is left.
    fn refute(&mut self, by: NodeId, incarnation: u16) {
        if self.renewal.refute(&mut self.cx, by, incarnation) {
            self.renew();
        }
    }

    /// `by` lists this node as down. This node refutes first. If members keep reporting it, the identity is renewed.
    fn on_reported_down(&mut self, by: NodeId) {
        let Some(reporter) = self.cx.admission.get(by).map(|peer| peer.identity) else { return };
        if !self.renewal.on_reported_down(&self.cx, by) {
            self.refute(by, self.cx.membership.incarnation());
            return self.detector.ping(&mut self.cx, reporter);
        }

        let before = self.cx.local.identity;
        self.renew();
        if self.cx.local.identity != before {
            // The member accepts the new identity only from this node itself.
            self.cx.announce(reporter);
        }
    }

    /// Renews the identity, now or as soon as allowed.
    fn renew(&mut self) {
        if self.cx.local.leaving || !self.renewal.request(self.cx.timings.renewal_interval, self.cx.now) {
            return;
        }

        let Some(SwimIdentity(renewed)) = SwimIdentity(self.cx.local.identity).renew() else {
            // This generation has no `rejoin` numbers left.
            return self.next_generation();
        };
        self.take_identity(renewed);
        self.cx.emit(Event::IdentityRenewed { rejoin: renewed.rejoin });
    }

    /// Starts the generation after `remembered`, which the mesh knows for this node at this address. From the second time
    /// on, it only reports that another node uses the key.
    fn raise_generation(&mut self, remembered: Generation) {
        if self.renewal.allow_raise() {
            self.take_generation(Generation(remembered.0.saturating_add(1)), true);
        } else {
            self.cx.emit(Event::KeyInUse { generation: remembered, address: None });
        }
    }

    fn next_generation(&mut self) {
        self.take_generation(Generation(self.cx.local.identity.generation.0.saturating_add(1)), false);
    }

    /// Switches to the generation `to`, and signs all records again. `remembered` is only for the event: the cause is a
    /// higher generation that the mesh remembers.
    fn take_generation(&mut self, to: Generation, remembered: bool) {
        let from = self.cx.local.identity.generation;
        if to <= from || self.cx.local.leaving {
            return;
        }

        self.take_identity(MemberIdentity { generation: to, rejoin: 0, ..self.cx.local.identity });
        for value in self.cx.catalog.restart(to).iter().map(Record::value).filter(|value| !value.withdrawn) {
            self.register(&value.key, &value.body);
        }
        self.cx.emit(Event::GenerationRaised { from, to, remembered });
    }

    fn take_identity(&mut self, identity: MemberIdentity) {
        let cx = &mut self.cx;
        cx.local.identity = identity;
        if identity.rejoin >= cx.local.rejoin_reserved || identity.rejoin == 0 {
            cx.local.rejoin_reserved = identity.rejoin.saturating_add(REJOIN_BLOCK);
            cx.publish.persist_own();
        }
        cx.membership.renew(identity, StdRng::from_rng(&mut cx.rng), cx.now);
        cx.publish.member(identity.node_id, cx.now);
        self.renewal.on_new_identity();
        self.detector.clear();
    }

    fn register(&mut self, key: &str, body: &Bytes) {
        loop {
            let signed = self.cx.catalog.set(key, body.clone(), &self.cx.local.signing_key);
            // Services take precedence over other records: withdraw those until the service fits.
            if matches!(signed, Err(RecordError::TooMany | RecordError::NodeFull))
                && let Some(other) = self.cx.catalog.own_spare_key(key)
            {
                self.withdraw(&other);
            } else {
                return replication::on_own_record(&mut self.cx, signed);
            }
        }
    }

    fn withdraw(&mut self, key: &str) {
        if self.cx.catalog.is_full_of_withdrawn() {
            // A new generation makes the old withdrawals unnecessary.
            self.next_generation();
        }
        let signed = self.cx.catalog.withdraw(key, &self.cx.local.signing_key);
        replication::on_own_record(&mut self.cx, signed);
    }

    /// An encoded record of another node arrived.
    fn on_record(&mut self, owner: NodeId, key: &str, value: &Bytes) -> Result<Change, RecordError> {
        let result =
            self.records.on_record(&mut self.cx, &self.discovered, &mut self.certificates, (owner, key), value);
        self.expel_outdated_owners();
        result
    }

    /// Removes the nodes whose node record has shown an outdated release. They were admitted by a packet, or reported by a
    /// member, neither of which shows the release.
    fn expel_outdated_owners(&mut self) {
        for outdated in self.records.take_outdated() {
            self.cx.emit(Event::MemberOutdated { name: outdated.name.clone(), version: outdated.version.clone() });
            self.expel(outdated);
        }
    }

    /// Forgets an outdated node, and does not contact it again.
    fn expel(&mut self, outdated: OutdatedNode) {
        let node = outdated.identity.node_id;
        self.cx.outdated.add(outdated, self.cx.now);
        self.cx.publish.members(self.cx.now);
        self.discovered.on_reached(node);
        self.cx.catalog.forget(node);

        if let Some(identity) = self.cx.admission.get(node).map(|peer| peer.identity) {
            self.cx.membership.expel(identity, self.cx.now);
            self.forget(node);
            self.cx.publish.persist(self.cx.now);
        }
    }

    /// A decoded record of another node arrived. False if it is refused.
    fn merge_record(&mut self, record: &v1::SignedValue) -> bool {
        let Ok(owner) = NodeId::try_from(&record.owner[..]) else {
            self.cx.reject_record(self.cx.this(), "a record without an owner".to_owned());
            return false;
        };
        self.on_record(owner, &record.key, &record.encode_to_vec().into()).is_ok()
    }

    fn on_anti_entropy(&mut self, from: NodeId, bytes: &[u8]) {
        let merge = |cx: &mut Context, owner, value: &Value| {
            self.records.on_record(cx, &self.discovered, &mut self.certificates, (owner, &value.key), &value.encoded)
        };
        let unknown_nodes = self.anti_entropy.on_message(&mut self.cx, from, bytes, merge);
        self.expel_outdated_owners();
        self.look_up(from, unknown_nodes);
    }

    /// Asks a member for the credentials of nodes that it has named, unless they are being contacted already.
    fn look_up(&mut self, named_by: NodeId, mut nodes: Vec<NodeId>) {
        nodes.retain(|node| self.discovered.get(*node).is_none());

        // Ask about some queued nodes too, because their first reporter may never send their credentials.
        let mut queued: Vec<_> = nodes.extract_if(.., |node| self.reports.contains(*node)).collect();
        queued.shuffle(&mut self.cx.rng);
        nodes.extend(queued.into_iter().take(MAX_QUEUED_PER_LOOKUP));

        if !nodes.is_empty() {
            self.certificates.request(&mut self.cx, named_by, nodes);
        }
    }

    fn on_pulled(&mut self, pull: &Pull, values: &[v1::SignedValue]) {
        for value in values.iter().take(MAX_KEYS) {
            _ = self.on_record(pull.owner, &value.key, &value.encode_to_vec().into());
        }

        // The owner's own response is newer than its last packet, so the hash in that packet is discarded.
        if pull.ask == pull.owner
            && !values.is_empty()
            && let Some(peer) = self.cx.admission.get_mut(pull.owner)
            && peer.has_other_records(&self.cx.catalog)
        {
            peer.catalog_hash = 0;
        }

        self.load.on_pulled(pull.owner, !values.is_empty(), self.cx.now);
        self.poll_load();
    }

    fn poll_load(&mut self) {
        self.load.poll(&mut self.cx, &self.discovered, &self.reports);
    }

    fn poll_reports(&mut self) {
        self.reports.poll(&mut self.cx, &mut self.discovered, &mut self.certificates);
    }

    /// Sends the packets of foca.
    fn flush_swim(&mut self) {
        let cx = &mut self.cx;
        for SwimSend { to, bytes, kind } in cx.membership.take_packets() {
            let node = to.node();
            let is_announce = kind == SwimKind::Announce;
            // Only announces are sent to addresses that are not proven.
            let reported = if is_announce { self.discovered.get(node).map(|contact| contact.identity) } else { None };
            let Some(to) = reported.or_else(|| cx.admission.get(node).map(|peer| peer.identity)) else {
                cx.counters.unsent += 1;
                continue;
            };

            // `TurnUndead` tells a node that it is listed as down.
            if kind == SwimKind::TurnUndead
                && let Some(peer) = cx.admission.get_mut(node)
            {
                if cx.local.leaving || peer.report_down_after > cx.now {
                    continue;
                }
                peer.report_down_after = cx.now + REPORT_DOWN_INTERVAL;
            }

            cx.send(node, to.address.gossip(), bytes.into(), is_announce, self.detector.is_suspected(cx, node));
            if kind == SwimKind::Gossip {
                cx.broadcasts.postpone_round(cx.now);
            }
        }
    }

    /// Sends packets that carry only notices, if a round is due.
    fn send_broadcasts(&mut self) {
        if self.cx.broadcasts.round_due(self.cx.now) {
            for node in self.cx.random_members(self.cx.timings.gossip_fanout.into()) {
                if !self.cx.broadcasts.is_empty() {
                    self.send_heartbeat(node);
                }
            }
        }
    }

    /// Sends a heartbeat to random members.
    fn send_heartbeats(&mut self, count: usize) {
        for node in self.cx.random_members(count) {
            self.send_heartbeat(node);
        }
    }

    /// Sends a packet without a SWIM part.
    fn send_heartbeat(&mut self, node: NodeId) {
        if let Some(to) = self.cx.admission.get(node).map(|peer| peer.identity.address.gossip()) {
            let suspected = self.detector.is_suspected(&self.cx, node);
            self.cx.send(node, to, Bytes::new(), false, suspected);
        }
    }

    /// The current view.
    pub fn view(&self) -> Arc<View> {
        self.publisher.view().clone()
    }

    /// Whether timers were handled late in the last seconds, because the process is short of CPU time.
    pub fn is_overloaded(&self) -> bool {
        self.cx.is_overloaded()
    }

    /// The current identity of this node.
    pub const fn identity(&self) -> &MemberIdentity {
        &self.cx.local.identity
    }

    /// Another node with the key or name of this one, if members treat it as the member. They ignore this node meanwhile.
    pub fn identity_conflict(&self, now: Instant) -> Option<MemberIdentity> {
        self.conflict.other(now)
    }

    /// The response to a `mesh.v1.Ping` of `asker`, after [`Input::Pinged`].
    pub fn pong(&self, asker: Option<NodeId>) -> v1::Pong {
        v1::Pong {
            identity: Some(self.identity().into()),
            incarnation: self.cx.membership.incarnation().into(),
            asker: asker.and_then(|asker| self.cx.admission.get(asker)).map(|peer| (&peer.identity).into()),
            wrong_source: asker.and_then(|asker| self.wrong_source(asker)).map_or_default(|at| at.to_string()),
            ..v1::Pong::default()
        }
    }

    /// Nodes whose credentials were verified: all members, including down members, and reported nodes that have not
    /// responded yet.
    pub fn verified_nodes(&self) -> Vec<NodeId> {
        self.cx.admission.iter().map(|(node, _)| node).chain(self.discovered.candidates()).collect()
    }

    /// The address at which a member accepts QUIC.
    pub fn quic_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.cx.quic_address(node)
    }

    /// When the last datagram of a member was accepted.
    pub fn last_heard(&self, node: NodeId) -> Option<Instant> {
        self.cx.admission.get(node)?.last_heard
    }

    /// The source of recent datagrams of a member that were dropped because it is not the member's address, as behind a
    /// NAT.
    pub fn wrong_source(&self, node: NodeId) -> Option<SocketAddr> {
        let (source, at) = self.cx.admission.get(node)?.wrong_source?;
        (self.cx.now.saturating_duration_since(at) < WRONG_SOURCE_TTL).then_some(source)
    }

    /// Nodes whose certificates expired or are refused, as far as this node knows. Another node may have such a name now.
    pub fn expired_certificates(&self) -> Vec<(NodeId, SpiffeId)> {
        let expired = self.cx.admission.iter().filter(|(_, peer)| self.cx.has_expired(&peer.verified));
        expired.map(|(node, peer)| (node, peer.verified.spiffe.clone())).collect()
    }

    /// The members as they would be written to disk now.
    pub fn snapshot(&self) -> crate::Snapshot {
        crate::publisher::snapshot(&self.cx)
    }

    /// Violations of each member, by kind.
    pub fn violations(&self) -> BTreeMap<NodeId, BTreeMap<Violation, u64>> {
        let all = self.cx.admission.iter().map(|(node, peer)| (node, peer.limits.violations().clone()));
        all.filter(|(_, violations)| !violations.is_empty()).collect()
    }

    /// Records of all nodes.
    pub const fn catalog(&self) -> &Catalog {
        &self.cx.catalog
    }

    /// The response to a `mesh.v1.Pull`: all records of one node.
    pub fn records_of(&self, owner: NodeId) -> Vec<v1::SignedValue> {
        self.cx.catalog.values_of(owner).collect()
    }

    /// Live members whose last packet had another catalog hash than this node's copy of their records, each with its
    /// QUIC address. If a difference lasts, pull the records from the owner.
    pub fn out_of_sync_members(&self) -> Vec<(NodeId, SocketAddr)> {
        let up = self.cx.admission.iter().filter(|(_, peer)| peer.state.is_up());
        let differing = up.filter(|(_, peer)| peer.has_other_records(&self.cx.catalog));
        differing.map(|(node, peer)| (node, peer.identity.address.quic())).collect()
    }

    /// Counters of anti-entropy.
    pub const fn anti_entropy_counts(&self) -> AntiEntropyCounts {
        self.anti_entropy.counts()
    }

    /// The last known instances of the members that are down.
    pub fn lost_endpoints(&self) -> Vec<starling_proto::Endpoint> {
        crate::publisher::lost_endpoints(&self.cx)
    }

    /// Whether, since the start, any member has reported the same signed documents as this node.
    pub const fn are_documents_confirmed(&self) -> bool {
        self.documents.is_confirmed()
    }

    /// The current keyring statement with its keys. Secret: send it over mutual TLS only.
    pub fn keyring_state(&self) -> v1::KeyringState {
        self.cx.local.keyring.state()
    }

    /// Whether [`Input::Keys`] with this state would change anything.
    pub fn check_keys(&self, state: &v1::KeyringState) -> Result<bool, StatementError> {
        self.cx.local.keyring.check(state)
    }

    /// Revision of the current keyring statement; 0 before the first one.
    pub const fn key_revision(&self) -> u64 {
        self.cx.local.keyring.revision()
    }

    /// Accepted group keys, the one in use first.
    pub fn held_keys(&self) -> Vec<HeldKey> {
        self.cx.local.keyring.held()
    }

    /// Group keys of all members.
    pub fn key_report(&self) -> KeyReport {
        exchange::report(&self.cx)
    }

    /// Counters since the start.
    pub fn counters(&self) -> Counters {
        let mut counters = self.cx.counters.clone();
        let swim = self.cx.membership.counts();
        counters.notices_dropped = self.cx.broadcasts.dropped();
        counters.swim_errors = swim.errors;
        counters.liveness.probes = swim.probes;
        counters.liveness.indirect_probes = swim.indirect;
        counters.liveness.health = self.cx.membership.health().value();
        counters
    }

    /// Current sizes.
    pub fn sizes(&self) -> Sizes {
        let (records, record_bytes) = self.cx.catalog.sizes();
        Sizes {
            members: self.publisher.view().members.len(),
            flapping: self.detector.flapping_count(),
            notices: self.cx.broadcasts.len(),
            updates: self.cx.membership.updates_backlog(),
            discovered: self.discovered.len(),
            credential_lookups: self.certificates.lookup_count(),
            records,
            record_bytes,
        }
    }
}

/// The identity in a message, if it is valid.
fn identity_of(wire: Option<&v1::NodeIdentity>) -> Option<MemberIdentity> {
    MemberIdentity::try_from(wire?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::own_identity::{LAST_REFUTATION, REFUTATION_TIMEOUT};
    use crate::sim::{Verifier, World};
    use crate::{Lifeguard, VerifiedCredential};

    /// State of the node before a step.
    #[derive(Debug, Clone, Copy)]
    enum Standing {
        /// In a mesh of two, without history.
        Settled,
        /// The node renewed its identity a second ago.
        Renewed,
        /// Renewed a second ago, and the next renewal is pending.
        Waiting,
        /// The node just refuted a suspicion.
        Refuted,
        /// The next refutation would use the last incarnation.
        LastIncarnation,
        /// This generation has no `rejoin` numbers left.
        LastRejoin,
        /// Its generation was raised before.
        Raised,
        /// In a mesh of five; without or with another member that does not accept the refutation.
        LargeMesh,
        LargeMeshUnconvinced,
        WithoutLifeguard,
        Leaving,
        WaitingAndLeaving,
    }

    impl Standing {
        fn world(self) -> World {
            let mut world = World::new(1);
            if matches!(self, Self::WithoutLifeguard) {
                world.settings.lifeguard = Lifeguard::Off;
            }
            let size = if matches!(self, Self::LargeMesh | Self::LargeMeshUnconvinced) { 5 } else { 2 };
            world.add_mesh(size);
            let now = world.now;
            let other = world.nodes[size - 1].id;
            let engine = &mut world.nodes[0].engine;
            engine.cx.now = now;
            let interval = engine.cx.timings.renewal_interval;
            let ago = |seconds| now.checked_sub(Duration::from_secs(seconds)).unwrap();
            match self {
                Self::Settled | Self::LargeMesh | Self::WithoutLifeguard => {}
                Self::Renewed => assert!(engine.renewal.request(interval, ago(1))),
                Self::Waiting | Self::WaitingAndLeaving => {
                    assert!(engine.renewal.request(interval, ago(1)) && !engine.renewal.request(interval, now));
                    if matches!(self, Self::WaitingAndLeaving) {
                        world.input(0, Input::Leave { reason: String::new() });
                    }
                }
                Self::Refuted => engine.refute(other, 0),
                Self::LastIncarnation => {
                    engine.cx.apply(engine.cx.local.identity, LAST_REFUTATION - 1, SwimState::Suspect);
                    assert_eq!(engine.cx.membership.incarnation(), LAST_REFUTATION);
                }
                Self::LastRejoin => engine.cx.local.identity.rejoin = u16::MAX,
                Self::Raised => assert!(engine.renewal.allow_raise()),
                Self::LargeMeshUnconvinced => {
                    assert_eq!([3, 1].map(|at| engine.renewal.unconvinced(other, ago(at))), [0, 1]);
                }
                Self::Leaving => world.input(0, Input::Leave { reason: String::new() }),
            }
            world
        }
    }

    /// Events that may lead to a renewal.
    #[derive(Debug, Clone, Copy)]
    enum Step {
        /// A member lists it as left.
        ListedAsLeft,
        /// A member suspects it.
        Suspected,
        /// A member lists it as down; and still does after two seconds.
        ListedAsDown,
        StillListedAsDown,
        /// The mesh remembers a higher generation.
        Remembered,
        /// Before and at the time of the next allowed renewal.
        TooEarly,
        Due,
    }

    const STEPS: [Step; 7] = [
        Step::ListedAsLeft,
        Step::Suspected,
        Step::ListedAsDown,
        Step::StillListedAsDown,
        Step::Remembered,
        Step::TooEarly,
        Step::Due,
    ];

    fn take(step: Step, engine: &mut Engine, by: NodeId, now: Instant) {
        match step {
            Step::ListedAsLeft => engine.renew(),
            Step::Suspected => engine.refute(by, engine.cx.membership.incarnation()),
            Step::ListedAsDown => engine.on_reported_down(by),
            Step::StillListedAsDown => {
                let since = now.checked_sub(REFUTATION_TIMEOUT).unwrap();
                engine.renewal.unconvinced(by, since);
                engine.on_reported_down(by);
            }
            Step::Remembered => engine.raise_generation(Generation(5_000)),
            Step::TooEarly | Step::Due => {
                if matches!(step, Step::Due) {
                    engine.cx.now += engine.cx.timings.renewal_interval;
                }
                if engine.renewal.take_due(engine.cx.now) {
                    engine.renew();
                }
            }
        }
    }

    /// Reaction of the node.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Did {
        Nothing,
        /// The node refuted with the same identity.
        Refute,
        Renew,
        /// A renewal is pending.
        Wait,
        /// The node started the next generation, or one above the remembered generation.
        Next,
        Raise,
        /// The node reported that another node has its key.
        ReportConflict,
    }

    fn did(engine: &Engine, before: &MemberIdentity, refutations: u64) -> Did {
        let after = engine.cx.local.identity;
        let reports_key = |output: &Output| matches!(output, Output::Event(Event::KeyInUse { .. }));
        match (after.generation.0 - before.generation.0, after.rejoin) {
            (0, rejoin) if Some(rejoin) == before.rejoin.checked_add(1) => Did::Renew,
            (0, rejoin) => {
                assert_eq!(rejoin, before.rejoin);
                if engine.cx.counters.liveness.refutations > refutations {
                    Did::Refute
                } else if engine.cx.out.iter().any(reports_key) {
                    Did::ReportConflict
                } else if engine.renewal.next().is_some() {
                    Did::Wait
                } else {
                    Did::Nothing
                }
            }
            (1, 0) => Did::Next,
            (4_001, 0) => Did::Raise,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn identity_renewal_state_transitions() {
        use Did::{Next, Nothing, Raise, Refute, Renew, ReportConflict, Wait};
        let table = [
            // Listed as left; suspected; listed as down; still listed as down; remembered; too early; due.
            (Standing::Settled, [Renew, Refute, Refute, Renew, Raise, Nothing, Nothing]),
            (Standing::Renewed, [Wait, Refute, Refute, Wait, Raise, Nothing, Nothing]),
            (Standing::Waiting, [Wait, Refute, Refute, Wait, Raise, Wait, Renew]),
            (Standing::Refuted, [Renew, Nothing, Nothing, Renew, Raise, Nothing, Nothing]),
            (Standing::LastIncarnation, [Renew, Renew, Renew, Renew, Raise, Nothing, Nothing]),
            (Standing::LastRejoin, [Next, Refute, Refute, Next, Raise, Nothing, Nothing]),
            (Standing::Raised, [Renew, Refute, Refute, Renew, ReportConflict, Nothing, Nothing]),
            (Standing::LargeMesh, [Renew, Refute, Refute, Refute, Raise, Nothing, Nothing]),
            (Standing::LargeMeshUnconvinced, [Renew, Refute, Refute, Renew, Raise, Nothing, Nothing]),
            (Standing::WithoutLifeguard, [Renew, Refute, Renew, Renew, Raise, Nothing, Nothing]),
            (Standing::Leaving, [Nothing, Nothing, Nothing, Nothing, Nothing, Nothing, Nothing]),
            (Standing::WaitingAndLeaving, [Wait, Wait, Wait, Wait, Wait, Wait, Nothing]),
        ];
        for (standing, row) in table {
            for (step, expected) in STEPS.into_iter().zip(row) {
                let mut world = standing.world();
                let now = world.now;
                let by = world.nodes[1].id;
                let engine = &mut world.nodes[0].engine;
                let before = engine.cx.local.identity;
                let refutations = engine.cx.counters.liveness.refutations;
                take(step, engine, by, now);
                assert_eq!(did(engine, &before, refutations), expected, "{standing:?}, {step:?}");
                if engine.cx.local.identity != before {
                    // There are no reports about the new identity yet.
                    let left = (engine.renewal.next(), engine.renewal.down_report_count());
                    assert_eq!(left, (None, 0), "{standing:?}, {step:?}");
                }
            }
        }
    }

    #[test]
    fn engine_is_send() {
        fn sendable<T: Send>() {}
        sendable::<Engine>();
    }

    struct Revoked(NodeId);

    impl CredentialVerifier for Revoked {
        fn verify(&self, credential: &[u8]) -> Result<VerifiedCredential, crate::RefusedCredential> {
            let verified = Verifier.verify(credential)?;
            if verified.node_id == self.0 { Err("revoked".into()) } else { Ok(verified) }
        }
    }

    #[test]
    fn datagram_of_a_revoked_member_does_not_count_as_expired() {
        let mut world = World::mesh(1, 2);
        let revoked = Revoked(world.nodes[1].id);
        world.input(0, Input::WallClock(1));

        let engine = &mut world.nodes[0].engine;
        engine.certificates = Certificates::new(Box::new(revoked));
        let members = engine.verified_nodes();
        world.input(0, Input::TrustChanged { members });
        world.run_for(Duration::from_secs(5));

        let rejected = world.nodes[0].engine.counters().rejected;
        let reasons: Vec<_> = rejected.keys().map(|reason| reason.as_str()).collect();
        assert_eq!(reasons, ["refused-certificate"]);
    }

    #[test]
    fn node_that_is_revoked_before_its_first_response_does_not_become_a_member() {
        let mut world = World::mesh(1, 2);
        let late = [world.add("revoked"), world.add("valid")];
        let ids = late.map(|n| world.nodes[n].id);
        world.cut(&[0], &late);
        for n in late {
            world.dial(n, 1);
        }
        let are_reported = |world: &World| ids.iter().all(|id| world.nodes[0].engine.discovered.get(*id).is_some());
        world.expect_within(Duration::from_secs(10), are_reported);

        let engine = &mut world.nodes[0].engine;
        engine.certificates = Certificates::new(Box::new(Revoked(ids[0])));
        let members = engine.verified_nodes();
        world.input(0, Input::TrustChanged { members });
        world.heal();
        world.run_for(Duration::from_secs(30));
        assert_eq!(late.map(|n| world.sees(0, n)), [None, Some(State::Alive)]);
    }
}
