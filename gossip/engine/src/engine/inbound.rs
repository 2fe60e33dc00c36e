//! The path of a received datagram: authentication, then its header, its notices and its SWIM part.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::Message;
use rand::RngExt;
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeId};

use super::Engine;
use crate::admission::{Peer, rank};
use crate::context::Context;
use crate::departures::{self, Pruned};
use crate::envelope::{self, Opened};
use crate::keyring::exchange;
use crate::notice::{self, NoticeBody};
use crate::replay::{ReplayWindow, Stale};
use crate::swim::{SwimIdentity, SwimPacket};
use crate::{
    Event, Output, Refusal, Rejection, Violation, failure_detector, indirect_updates, reports, service_health,
};

/// Nodes that learn of a renewed identity contact it within this time, each after a random delay. Multiplied by the size
/// factor.
const CONTACT_JITTER: Duration = Duration::from_millis(300);

impl Engine {
    pub(super) fn on_datagram(&mut self, from: SocketAddr, bytes: &[u8]) {
        let result = envelope::open(bytes, &self.cx.local.keyring).and_then(|opened| self.on_packet(from, &opened));
        if let Err(reason) = result {
            if reason == Rejection::Epoch {
                exchange::on_unknown_epoch(&mut self.cx, from);
            }
            self.reject(from, reason);
        }
    }

    fn reject(&mut self, from: SocketAddr, reason: Rejection) {
        *self.cx.counters.rejected.entry(reason).or_default() += 1;
        self.cx.emit(Event::Rejected { from, reason });
    }

    fn on_packet(&mut self, from: SocketAddr, opened: &Opened) -> Result<(), Rejection> {
        let swim = self.authenticate(from, opened)?;
        let cx = &mut self.cx;
        let sender = opened.sender;
        let packet = &opened.packet;

        if let Some(peer) = cx.admission.get_mut(sender) {
            peer.catalog_hash = packet.catalog_hash;
            peer.last_heard = Some(cx.now);
            peer.on_alive(cx.now);
        }
        service_health::on_peer_load(cx, sender, packet.load.unwrap_or_default());
        cx.membership.on_packet(sender);
        exchange::on_keyring_version(cx, sender, packet.keyring);
        self.documents.on_hash(cx, sender, packet.documents);

        if packet.suspect_flag {
            // Lifeguard's buddy system (section 4.3): a node that suspects a member tells that member.
            self.refute(sender, self.cx.membership.incarnation());
        }

        for notice in &packet.notices {
            if let Err(reason) = self.on_notice(sender, notice) {
                self.reject(from, reason);
            }
        }

        if let Some(swim) = swim {
            self.on_swim(sender, swim);
        }
        Ok(())
    }

    /// Verifies sender, source address and replay window. Nothing changes before all checks pass. Returns the SWIM
    /// part.
    fn authenticate(&mut self, from: SocketAddr, opened: &Opened) -> Result<Option<SwimPacket>, Rejection> {
        let cx = &mut self.cx;
        let sender = opened.sender;
        let packet = &opened.packet;
        if sender == cx.this() {
            return Err(Rejection::Ourselves);
        }
        if opened.destination != cx.this() {
            return Err(Rejection::WrongDestination);
        }

        let generation = Generation(packet.generation);
        // `known` is the admitted identity of the sender. `window` is a copy, which is stored only after all checks have
        // passed.
        let (key, known, mut window) = match (cx.admission.get(sender), self.discovered.get(sender)) {
            (Some(peer), _) => (Some(peer.verified.gossip_key), Some(peer.identity), Some(peer.window.clone())),
            (None, Some(contact)) => {
                let window = ReplayWindow::new(contact.identity.generation, contact.counter_floor);
                (contact.proof.as_ref().map(|proof| proof.verified.gossip_key), None, Some(window))
            }
            (None, None) => (None, None, None),
        };

        // Check for replays before the rate limit, so that a replayed packet does not use up the allowance of its sender.
        match window.as_mut().map(|window| window.accept(generation, packet.counter)) {
            Some(Err(Stale::Generation)) => return Err(Rejection::StaleGeneration),
            Some(Err(Stale::Counter)) => return Err(Rejection::Replay),
            Some(Ok(())) | None => {}
        }
        if !cx.admission.allow_datagram(from, sender, cx.now) {
            return Err(Rejection::Flood);
        }

        let Some(window) = window else {
            self.discovered.on_unknown_sender(cx, &mut self.certificates, from, opened);
            return Err(Rejection::UnknownSender);
        };
        if !opened.is_signed_by(&self.certificates.key(key.ok_or(Rejection::UnknownSender)?)) {
            return Err(Rejection::BadSignature);
        }

        self.certificates.check_sender(cx, sender, &packet.credential)?;
        let (swim, proven) = read_identity(opened, known.as_ref()).inspect_err(|reason| {
            if *reason == Rejection::BadSwim {
                cx.report_violation(sender, Violation::Datagram);
            }
        })?;
        if from != proven.address.gossip() {
            if let Some(peer) = cx.admission.get_mut(sender).filter(|peer| peer.identity == proven) {
                peer.wrong_source = Some((from, cx.now));
            }
            return Err(Rejection::WrongSource);
        }

        self.check_moved(&proven, &packet.credential)?;
        self.admit_by_packet(proven)?;
        if let Some(peer) = self.cx.admission.get_mut(sender) {
            // A new peer's window starts at this packet: earlier ones may have been captured before this node knew it.
            peer.window = if known.is_some() { window } else { ReplayWindow::new(generation, packet.counter) };
        }

        if let Some(swim) = &swim
            && known.is_none_or(|known| rank(&known) < rank(&proven))
        {
            self.on_identity_proven(known.as_ref(), proven, swim.header.src_incarnation);
        }
        Ok(swim)
    }

    /// Checks a known key that appears at another address: the sender is a restarted member, or another node with the
    /// same key.
    ///
    /// Only the name in a credential tells them apart. Without a credential, the sender has to join.
    fn check_moved(&mut self, proven: &MemberIdentity, credential: &Bytes) -> Result<(), Rejection> {
        let cx = &self.cx;
        let node = proven.node_id;
        let Some(peer) = cx.admission.get(node).filter(|peer| peer.identity.is_run_elsewhere(proven)) else {
            return Ok(());
        };

        let name = peer.verified.spiffe.clone();
        let shows_name = !credential.is_empty()
            && (peer.credential == *credential
                || self.certificates.allow_check(cx.now)
                    && self.certificates.verify(cx, node, credential).is_ok_and(|proof| proof.verified.spiffe == name));
        if !shows_name {
            return Err(Rejection::UnknownGeneration);
        }
        self.check_key(proven, &name).map_err(|_| Rejection::KeyTaken)
    }

    /// Admits a reported node that sent a packet itself, or updates the identity of an admitted one.
    fn admit_by_packet(&mut self, proven: MemberIdentity) -> Result<(), Rejection> {
        let cx = &mut self.cx;
        let node = proven.node_id;
        let is_replaced =
            |peer: &Peer| !peer.state.is_up() && cx.admission.up_with_name(node, &peer.verified.spiffe).is_some();
        if cx.admission.get(node).is_some_and(is_replaced) {
            return Err(Rejection::NameTaken);
        }

        if let Some(peer) = cx.admission.get_mut(node) {
            // The caller sets the replay window.
            peer.adopt(proven, 0);
            return Ok(());
        }

        let proof =
            self.discovered.get(node).and_then(|contact| contact.proof.clone()).ok_or(Rejection::UnknownSender)?;
        if let Err(refusal) = cx.admission.check_capacity(node, &proof.verified.spiffe, 0) {
            self.discovered.remove(node);
            // The node is refused, so drop the records that were kept for its admission.
            cx.catalog.forget(node);
            return Err(match refusal {
                Refusal::NameTaken { .. } => Rejection::NameTaken,
                _ => Rejection::MemberLimit,
            });
        }
        self.admit(proof, proven, 0);
        Ok(())
    }

    /// Verifies a notice, whoever forwarded it. A known notice is ignored.
    fn on_notice(&mut self, sender: NodeId, notice: &v1::Notice) -> Result<(), Rejection> {
        let cx = &mut self.cx;
        let author = notice::author(notice).inspect_err(|_| cx.report_violation(sender, Violation::Notice))?;
        if author == cx.this() || notice::is_about_record(notice) {
            return Ok(());
        }

        let generation = Generation(notice.generation);
        let peer = cx.admission.get_mut(author).ok_or(Rejection::UnknownAuthor)?;
        // A third party must not be able to advance the replay window to a new generation.
        if generation > peer.identity.generation || peer.notices.check(generation, notice.seq).is_err() {
            return Ok(());
        }

        if !notice::is_signed_by(notice, &self.certificates.key(peer.verified.gossip_key)) {
            // An honest member would not have forwarded it.
            cx.report_violation(sender, Violation::ForgedNotice);
            return Err(Rejection::ForgedNotice);
        }

        let body = notice::parse(notice).inspect_err(|_| cx.report_violation(author, Violation::Notice))?;
        if cx.admission.get_mut(author).is_some_and(|peer| peer.notices.accept(generation, notice.seq).is_ok()) {
            self.apply_notice(author, notice, body);
        }
        Ok(())
    }

    /// Applies a verified notice and forwards it.
    fn apply_notice(&mut self, author: NodeId, notice: &v1::Notice, body: NoticeBody) {
        let cx = &mut self.cx;
        let generation = Generation(notice.generation);
        match body {
            NoticeBody::Accusation { accused, incarnation, clear } => {
                if cx.allow_rebroadcast(author) && self.detector.on_accusation(cx, author, &accused, incarnation, clear)
                {
                    cx.broadcasts.add_accusation(notice.clone(), accused.node_id, cx.now);
                }
            }
            NoticeBody::BreakerTripped(event) => {
                if cx.rebroadcast(author, notice) {
                    cx.out.push(Output::BreakerTripped { by: author, event });
                }
            }
            NoticeBody::Departure { identity, reason } => {
                cx.rebroadcast(author, notice);
                departures::on_departure(cx, &identity, reason);
            }
            NoticeBody::ForceLeave { identity, prune, reason } => {
                cx.rebroadcast(author, notice);
                if let Some(Pruned(node)) = self.departures.on_force_leave_notice(cx, author, identity, prune, reason) {
                    self.forget(node);
                }
            }
            NoticeBody::Health(change) => {
                cx.rebroadcast(author, notice);
                self.health.on_notice(cx, author, generation, change);
            }
            NoticeBody::Overload { load, counter } => {
                cx.rebroadcast(author, notice);
                service_health::on_overload(cx, author, generation, load, counter);
            }
            NoticeBody::Unknown => _ = cx.rebroadcast(author, notice),
        }
    }

    /// Gives foca the updates that the sender of a SWIM packet may make, and follows up on the rest.
    fn on_swim(&mut self, sender: NodeId, mut swim: SwimPacket) {
        let cx = &mut self.cx;
        // Later packets do not undo a departure that the sender has announced.
        if cx.admission.get(sender).is_none_or(Peer::has_left) {
            return;
        }

        failure_detector::on_signed_incarnation(cx, swim.header.src.0, swim.header.src_incarnation);
        let filtered =
            indirect_updates::filter(&mut swim, &SwimIdentity(cx.local.identity), &cx.admission, cx.lifeguard);
        cx.membership.handle_packet(&swim, cx.now);

        match swim.header.message {
            Message::Ack(number) => {
                // Members acknowledge only pings of the node that they list, so no other node has displaced this one.
                self.conflict.clear();
                self.detector.on_ack(cx, sender, number);
            }
            // Confirms the request, so that a failed probe is not blamed on the requester's network (Lifeguard's nack).
            Message::PingReq { .. } if cx.has_lifeguard() => self.send_heartbeat(sender),
            _ => {}
        }

        for report in filtered.down_reports {
            self.detector.on_down_report(&mut self.cx, sender, report.id().0, report.incarnation());
        }
        if let Some(incarnation) = filtered.reports_self_suspect {
            self.refute(sender, incarnation);
        }
        if filtered.reports_self_down {
            self.on_reported_down(sender);
        }

        let cx = &mut self.cx;
        for identity in filtered.incarnation_jumps {
            self.detector.ping(cx, identity);
        }
        for identity in filtered.newer_identities {
            let at = contact_time(cx, &identity);
            self.discovered.discover(cx, sender, identity, None, at);
        }

        if cx.is_large() {
            for node in filtered.unknown_nodes {
                self.delayed_lookups.add(cx, sender, node);
            }
        } else {
            self.look_up(sender, filtered.unknown_nodes);
        }
    }
}

/// The time at which to contact a member whose identity has changed.
///
/// If its generation has changed by more than one, the member has restarted. A restarted member contacts all others
/// itself, so nodes of a large mesh wait for that.
fn contact_time(cx: &mut Context, identity: &MemberIdentity) -> Instant {
    let has_restarted = cx
        .admission
        .get(identity.node_id)
        .is_some_and(|peer| identity.generation.0.abs_diff(peer.identity.generation.0) > 1);
    if has_restarted && cx.is_large() {
        return reports::after_own_contact(cx);
    }

    cx.now + (CONTACT_JITTER * cx.size_factor.get()).mul_f64(cx.rng.random_range(0.0..1.0))
}

/// Returns the SWIM part of a packet, and the identity that the signature proves. Fails if that identity is older than
/// the `known` one.
fn read_identity(
    opened: &Opened,
    known: Option<&MemberIdentity>,
) -> Result<(Option<SwimPacket>, MemberIdentity), Rejection> {
    let swim = &opened.packet.swim;
    let generation = Generation(opened.packet.generation);
    let swim = (!swim.is_empty()).then(|| SwimPacket::parse(swim)).transpose().map_err(|_| Rejection::BadSwim)?;
    let proven = swim.as_ref().map(|swim| swim.header.src.0).or(known.copied()).ok_or(Rejection::UnknownGeneration)?;

    if proven.node_id != opened.sender || generation < proven.generation {
        return Err(Rejection::BadSwim);
    }
    if generation > proven.generation {
        return Err(Rejection::UnknownGeneration);
    }

    match known {
        Some(known) if rank(&proven) < rank(known) => Err(Rejection::StaleIdentity),
        Some(known) if rank(&proven) == rank(known) && proven != *known => Err(Rejection::WrongSource),
        _ => Ok((swim, proven)),
    }
}
