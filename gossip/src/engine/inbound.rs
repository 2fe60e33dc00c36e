use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::{Member, Message, State as SwimState};
use rand::RngExt;
use starling_proto::{MemberIdentity, NodeId};

use super::{Engine, Output};
use crate::admission::{Peer, Proof, rank};
use crate::envelope::{self, Opened};
use crate::indirect_updates::{self, FilteredUpdates};
use crate::replay::{ReplayWindow, Stale};
use crate::swim::{SwimIdentity, SwimPacket};
use crate::{Event, Lifeguard, Refusal, Rejection, Violation};

/// Nodes that learn of a renewed identity contact it within this time, each after a random delay.
const CONTACT_JITTER: Duration = Duration::from_millis(300);

impl Engine {
    pub(super) fn on_datagram(&mut self, from: SocketAddr, bytes: &[u8], now: Instant) {
        let result = envelope::open(bytes, &self.local.keyring).and_then(|opened| self.on_packet(from, &opened, now));
        if let Err(reason) = result {
            if reason == Rejection::Epoch {
                self.on_unknown_epoch(from, now);
            }
            self.reject(from, reason);
        }
    }

    pub(super) fn reject(&mut self, from: SocketAddr, reason: Rejection) {
        *self.counters.rejected.entry(reason).or_default() += 1;
        self.emit(Event::Rejected { from, reason });
    }

    fn on_packet(&mut self, from: SocketAddr, opened: &Opened, now: Instant) -> Result<(), Rejection> {
        let swim = self.authenticate(from, opened, now)?;
        let packet = &opened.packet;
        if let Some(peer) = self.admission.get_mut(opened.sender) {
            peer.catalog_hash = packet.catalog_hash;
            peer.last_heard = Some(now);
            peer.on_alive(now);
        }
        self.on_peer_load(opened.sender, packet.load.unwrap_or_default(), now);
        self.membership.on_packet(opened.sender);
        self.on_keyring_version(opened.sender, packet.keyring, now);
        self.on_documents_hash(opened.sender, packet.documents, now);
        if packet.suspect_flag {
            // Lifeguard's buddy system (section 4.3): whoever suspects a member tells it so.
            self.refute(opened.sender, self.membership.incarnation(), now);
        }
        for notice in &packet.notices {
            if let Err(reason) = self.on_notice(opened.sender, notice, now) {
                self.reject(from, reason);
            }
        }
        if let Some(swim) = swim {
            self.on_swim(opened.sender, swim, now);
        }
        Ok(())
    }

    /// Verifies sender, source address and replay window. Nothing changes before all checks pass. Returns the SWIM
    /// part.
    fn authenticate(
        &mut self,
        from: SocketAddr,
        opened: &Opened,
        now: Instant,
    ) -> Result<Option<SwimPacket>, Rejection> {
        let sender = opened.sender;
        if sender == self.local.node() {
            return Err(Rejection::Ourselves);
        }
        if opened.destination != self.local.node() {
            return Err(Rejection::WrongDestination);
        }
        let generation = starling_proto::Generation(opened.packet.generation);
        let stale = |stale| match stale {
            Stale::Generation => Rejection::StaleGeneration,
            Stale::Counter => Rejection::Replay,
        };
        let window = self.window_of(sender);
        // A recorded packet does not use up the allowance of its sender.
        window.as_ref().map_or(Ok(()), |window| window.check(generation, opened.packet.counter)).map_err(stale)?;
        self.check_datagram_rate(from, sender, now)?;
        let (key, known) = match (self.admission.get(sender), self.discovered.get(sender)) {
            (Some(peer), _) => (peer.verified.gossip_key, Some(peer.identity)),
            (None, Some(contact)) => {
                (contact.proof.as_ref().ok_or(Rejection::UnknownSender)?.verified.gossip_key, None)
            }
            (None, None) => return Err(self.on_unknown_sender(from, opened, now)),
        };
        let mut window = window.ok_or(Rejection::UnknownSender)?;
        window.accept(generation, opened.packet.counter).map_err(stale)?;
        if !opened.is_signed_by(&key) {
            return Err(Rejection::BadSignature);
        }
        self.on_sent_credential(sender, &opened.packet.credential, now);
        if self.admission.get(sender).is_some_and(|peer| self.has_expired(&peer.verified)) {
            self.on_expired_sender(sender, now);
            return Err(Rejection::Expired);
        }
        let swim = match &opened.packet.swim {
            swim if swim.is_empty() => None,
            swim => Some(SwimPacket::parse(swim).map_err(|_| self.malformed_packet(sender, now))?),
        };
        let proven = match (&swim, known) {
            (Some(swim), _) => swim.header.src.0,
            (None, Some(known)) => known,
            (None, None) => return Err(Rejection::UnknownGeneration),
        };
        match check_source(from, sender, generation, &proven, known.as_ref()) {
            Err(Rejection::BadSwim) => return Err(self.malformed_packet(sender, now)),
            Err(Rejection::WrongSource) => {
                if let Some(peer) = self.admission.get_mut(sender).filter(|peer| peer.identity == proven) {
                    peer.wrong_source = Some((from, now));
                }
                return Err(Rejection::WrongSource);
            }
            checked => checked?,
        }
        self.check_moved(&proven, &opened.packet.credential, now)?;
        self.admit_by_packet(proven, now)?;
        if known.is_none() {
            // First packet of this node: earlier ones may have been captured before this node knew it.
            window = ReplayWindow::new(generation, opened.packet.counter);
        }
        if let Some(peer) = self.admission.get_mut(sender) {
            peer.window = window;
        }
        if let Some(swim) = &swim
            && known.is_none_or(|known| rank(&known) < rank(&proven))
        {
            self.on_identity_proven(known.as_ref(), proven, swim.header.src_incarnation, now);
        }
        Ok(swim)
    }

    fn window_of(&self, sender: NodeId) -> Option<ReplayWindow<16>> {
        if let Some(peer) = self.admission.get(sender) {
            return Some(peer.window.clone());
        }
        let contact = self.discovered.get(sender)?;
        Some(ReplayWindow::new(contact.identity.generation, contact.counter_floor))
    }

    /// A known key at another address is a restarted member or another node with the same key. Only the name in a
    /// credential tells them apart; without one the sender has to join.
    fn check_moved(&mut self, proven: &MemberIdentity, credential: &Bytes, now: Instant) -> Result<(), Rejection> {
        let node = proven.node_id;
        let Some(peer) = self.admission.get(node).filter(|peer| peer.identity.is_run_elsewhere(proven)) else {
            return Ok(());
        };
        let (name, is_known) = (peer.verified.spiffe.clone(), peer.credential == *credential);
        let shows_name = !credential.is_empty()
            && (is_known
                || self.allow_credential_check(now)
                    && self.verify_credential(node, credential).is_ok_and(|proof| proof.verified.spiffe == name));
        if !shows_name {
            return Err(Rejection::UnknownGeneration);
        }
        self.check_key(proven, &name, now).map_err(|_| Rejection::KeyTaken)
    }

    /// Admits a reported node that sent a packet itself, or updates the identity of an admitted one.
    fn admit_by_packet(&mut self, proven: MemberIdentity, now: Instant) -> Result<(), Rejection> {
        let node = proven.node_id;
        let replaced =
            |peer: &Peer| !peer.state.is_up() && self.admission.up_with_name(node, &peer.verified.spiffe).is_some();
        if self.admission.get(node).is_some_and(replaced) {
            return Err(Rejection::NameTaken);
        }
        if let Some(peer) = self.admission.get_mut(node) {
            // The caller sets the replay window.
            peer.adopt(proven, 0);
            return Ok(());
        }
        let contact = self.discovered.get(node).ok_or(Rejection::UnknownSender)?;
        let proof: Proof = contact.proof.clone().ok_or(Rejection::UnknownSender)?;
        if let Err(refusal) = self.admission.check_capacity(node, &proof.verified.spiffe, 0) {
            self.discovered.remove(node);
            // Its records were kept in case that it is admitted.
            self.catalog.forget(node);
            return Err(match refusal {
                Refusal::NameTaken { .. } => Rejection::NameTaken,
                _ => Rejection::MemberLimit,
            });
        }
        self.admit(proof, proven, 0, now);
        Ok(())
    }

    /// A node proved an identity that is new here, or (over a connection) that it is alive.
    pub(super) fn on_identity_proven(
        &mut self,
        known: Option<&MemberIdentity>,
        identity: MemberIdentity,
        incarnation: u16,
        now: Instant,
    ) {
        if known != Some(&identity) {
            self.publish.member(identity.node_id, now);
            self.publish.persist(now, &self.timings);
        }
        if known.is_some_and(|known| known.generation < identity.generation)
            && let Some(peer) = self.admission.get(identity.node_id)
        {
            let (node, name, generation) = (identity.node_id, peer.name(), identity.generation);
            self.flapping.remove(&node);
            self.emit(Event::MemberRestarted { node, name, generation });
        }
        if self.discovered.get(identity.node_id).is_some_and(|contact| rank(&contact.identity) <= rank(&identity)) {
            self.discovered.on_reached(identity.node_id);
        }
        self.forget_old_records(&identity);
        self.on_signed_incarnation(identity, incarnation, now);
        self.membership.apply(Member::new(SwimIdentity(identity), incarnation, SwimState::Alive), now);
    }

    fn on_swim(&mut self, sender: NodeId, mut swim: SwimPacket, now: Instant) {
        let this = SwimIdentity(self.local.identity);
        let Some(peer) = self.admission.get(sender) else { return };
        if peer.has_left() {
            // It announced its departure; later packets do not undo that.
            return;
        }
        let at = peer.identity.address.quic();
        self.on_signed_incarnation(swim.header.src.0, swim.header.src_incarnation, now);
        let lifeguard = self.detector.lifeguard;
        let mut filtered = indirect_updates::filter(&mut swim, &this, &self.admission, lifeguard);
        self.membership.handle_packet(&swim, now);
        match swim.header.message {
            Message::Ack(number) => {
                // Members acknowledge only pings of the node that they list.
                self.identity_conflict.clear();
                self.on_down_report_ack(sender, number, now);
            }
            // Confirms the request, so that a failed probe is not blamed on the requester's network (Lifeguard's nack).
            Message::PingReq { .. } if lifeguard == Lifeguard::On => self.send_heartbeat(sender),
            _ => {}
        }
        for report in std::mem::take(&mut filtered.down_reports) {
            self.on_down_report(sender, report.id().0, report.incarnation(), now);
        }
        self.on_indirect_updates(sender, at, filtered, now);
    }

    fn on_indirect_updates(&mut self, sender: NodeId, at: SocketAddr, filtered: FilteredUpdates, now: Instant) {
        if let Some(incarnation) = filtered.reports_self_suspect {
            self.refute(sender, incarnation, now);
        }
        if filtered.reports_self_down {
            self.on_reported_down(sender, now);
        }
        for identity in filtered.incarnation_jumps {
            self.ping_rate_limited(identity, now);
        }
        let mut ids = filtered.unknown_nodes;
        ids.retain(|id| self.discovered.get(*id).is_none());
        if !ids.is_empty() {
            self.request_credentials(sender, at, ids, now);
        }
        for identity in filtered.newer_identities {
            let at = now + CONTACT_JITTER.mul_f64(self.rng.random_range(0.0..1.0));
            self.discover(sender, identity, None, 0, at);
        }
    }

    /// A member signed a malformed packet.
    fn malformed_packet(&mut self, sender: NodeId, now: Instant) -> Rejection {
        self.report_violation(sender, Violation::Datagram, now);
        Rejection::BadSwim
    }

    /// Requests the credentials of nodes from `ask`, which reported them.
    pub(super) fn request_credentials(&mut self, ask: NodeId, at: SocketAddr, ids: Vec<NodeId>, now: Instant) {
        let ids = self.credential_lookups.start(ask, ids, now);
        if !ids.is_empty() {
            self.out.push(Output::Resolve { ask, at, ids });
        }
    }
}

/// The source address must be that of the identity that signed the packet, and the identity must be current.
fn check_source(
    from: SocketAddr,
    sender: NodeId,
    generation: starling_proto::Generation,
    proven: &MemberIdentity,
    known: Option<&MemberIdentity>,
) -> Result<(), Rejection> {
    if proven.node_id != sender {
        return Err(Rejection::BadSwim);
    }
    if proven.generation != generation {
        return Err(if generation > proven.generation { Rejection::UnknownGeneration } else { Rejection::BadSwim });
    }
    if let Some(known) = known {
        if rank(proven) < rank(known) {
            return Err(Rejection::StaleIdentity);
        }
        if rank(proven) == rank(known) && proven != known {
            return Err(Rejection::WrongSource);
        }
    }
    if from == proven.address.gossip() { Ok(()) } else { Err(Rejection::WrongSource) }
}
