//! Pings over QUIC: the last resort of a probe, since only the gossip port may be blocked.

use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use foca::{Header, Member, Message, State as SwimState};
use rand::RngExt;
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId};

use super::failure_detector::StreamPing;
use super::{Engine, Output};
use crate::State;
use crate::admission::rank;
use crate::swim::{SwimIdentity, SwimPacket};

/// Minimum time between two pings of one member over QUIC.
const STREAM_PING_INTERVAL: Duration = Duration::from_secs(3);

/// Minimum time between two pings of one member by a datagram.
const DATAGRAM_PING_INTERVAL: Duration = Duration::from_secs(1);

impl Engine {
    /// Pings a member over QUIC. A suspect is told so, and refutes in its response.
    pub(super) fn ping_by_stream(&mut self, node: NodeId, now: Instant) {
        let asked = self.detector.stream_pings.get(&node).is_some_and(|asked| asked.until > now);
        let Some(peer) = self.admission.get(node).filter(|peer| peer.state.is_up()) else { return };
        if asked || !self.detector.is_on() || self.local.leaving {
            return;
        }
        let suspected = self.is_suspected(node);
        self.detector.counters.stream_pings += 1;
        self.detector
            .stream_pings
            .insert(node, StreamPing { until: now + STREAM_PING_INTERVAL, is_told_suspect: suspected });
        let (at, incarnation) = (peer.identity.address.quic(), peer.incarnation.into());
        let ping = v1::Ping { target: node.to_bytes(), suspected, incarnation, ..v1::Ping::default() };
        self.out.push(Output::Ping { node, at, ping });
    }

    /// Is the member suspected, accused or reported as down?
    pub(super) fn is_suspected(&self, node: NodeId) -> bool {
        let accused = self.admission.get(node).is_some_and(|peer| {
            peer.state == State::Suspect || (peer.state == State::Alive && !peer.accusers.is_empty())
        });
        let report = self.detector.down_reports.get(&node).is_some_and(|report| report.confirmation.is_open());
        self.detector.is_on() && (accused || report)
    }

    /// Result of a ping over QUIC.
    pub(super) fn on_pong(&mut self, node: NodeId, pong: Option<v1::Pong>, now: Instant) {
        let is_told_suspect = self.detector.stream_pings.remove(&node).is_some_and(|asked| asked.is_told_suspect);
        let Some(pong) = pong else { return self.on_stream_ping_timeout(node, now) };
        let identity = pong.identity.as_ref().and_then(|wire| MemberIdentity::try_from(wire).ok());
        let (Some(identity), Ok(incarnation)) = (identity, u16::try_from(pong.incarnation)) else { return };
        self.on_known_as(&identity, pong.asker.as_ref(), now);
        let Some(peer) = self.admission.get(node).filter(|_| identity.node_id == node) else { return };
        if rank(&identity) > rank(&peer.identity) {
            // It renewed its identity or restarted: a state exchange shows the new one.
            return self.dial(&identity);
        }
        if identity != peer.identity || !peer.state.is_up() {
            return;
        }
        if let Some(peer) = self.admission.get_mut(node) {
            peer.on_alive(now);
        }
        self.on_signed_incarnation(identity, incarnation, now);
        if self.admission.get(node).is_some_and(|peer| incarnation > peer.incarnation) {
            self.membership.apply(Member::new(SwimIdentity(identity), incarnation, SwimState::Alive), now);
        }
        self.on_alive(identity, incarnation, now);
        if !is_told_suspect && self.detector.suspects.contains_key(&node) {
            // The response came too late for the probe. Now it is told that it is suspected, so that it refutes.
            self.ping_by_stream(node, now);
        }
    }

    /// A member proved over QUIC that it is alive.
    fn on_alive(&mut self, identity: MemberIdentity, incarnation: u16, now: Instant) {
        let node = identity.node_id;
        self.membership.on_answer(identity, incarnation, now);
        self.refute_down_report(node, now);
        if let Some(suspected) = self.detector.suspects.get_mut(&node) {
            suspected.suspicion.restart(now);
        }
    }

    /// A member pings this node over QUIC.
    pub(super) fn on_pinged(&mut self, from: NodeId, ping: &v1::Ping, now: Instant) {
        let meant = ping.target[..] == self.local.node().as_bytes()[..];
        if meant && ping.suspected && ping.incarnation >= self.membership.incarnation().into() {
            self.refute(from, u16::try_from(ping.incarnation).unwrap_or(u16::MAX), now);
        }
    }

    pub(super) fn on_link(&mut self, node: NodeId, up: bool, now: Instant) {
        let changed = if up { self.links.insert(node) } else { self.links.remove(&node) };
        // The endpoints of a down member depend on its connections.
        let down = self.admission.get(node).is_some_and(|peer| peer.state == State::Down);
        if changed && down {
            self.publish.changed.insert(node);
        }
        let Some(peer) = self.admission.get(node).filter(|_| up && changed && self.detector.is_on()) else { return };
        let (identity, incarnation) = (peer.identity, peer.incarnation);
        self.on_reached(identity, incarnation, now);
        if self.is_suspected(node) {
            self.ping_by_stream(node, now);
        }
    }

    /// A connection to a member was made or used: it proves more than gossip.
    pub(super) fn on_reached(&mut self, identity: MemberIdentity, incarnation: u16, now: Instant) {
        let Some(peer) = self.admission.get(identity.node_id).filter(|_| self.detector.is_on()) else { return };
        match peer.state {
            State::Down if peer.identity == identity => self.revive(identity, incarnation.max(peer.incarnation), now),
            State::Alive | State::Suspect => self.on_alive(identity, incarnation, now),
            State::Down | State::Left => {}
        }
    }

    /// A member signed its incarnation itself. A higher one than known also refutes that it is down.
    pub(super) fn on_signed_incarnation(&mut self, identity: MemberIdentity, incarnation: u16, now: Instant) {
        let Some(peer) = self.admission.get_mut(identity.node_id) else { return };
        if peer.identity != identity {
            return;
        }
        peer.signed_incarnation = peer.signed_incarnation.max(incarnation);
        if peer.state == State::Down && incarnation > peer.incarnation && self.detector.is_on() {
            self.revive(identity, incarnation, now);
        }
    }

    /// Pings a member by a datagram to learn its incarnation. At most once a second.
    pub(super) fn ping_rate_limited(&mut self, identity: MemberIdentity, now: Instant) {
        self.detector.recent_pings.retain(|_, until| *until > now);
        if let Entry::Vacant(vacant) = self.detector.recent_pings.entry(identity.node_id) {
            vacant.insert(now + DATAGRAM_PING_INTERVAL);
            let number = self.rng.random();
            self.ping(identity, number);
        }
    }

    /// Sends a ping outside of foca, which picks its targets itself.
    pub(super) fn ping(&mut self, to: MemberIdentity, number: u8) {
        let header = Header {
            src: SwimIdentity(self.local.identity),
            src_incarnation: self.membership.incarnation(),
            dst: SwimIdentity(to),
            message: Message::Ping(number),
        };
        if let Ok(bytes) = (SwimPacket { header, updates: Vec::new() }).encode() {
            self.send(to.node_id, to.address.gossip(), bytes, false);
        }
    }

    /// A member that was listed as down proved that it is alive, with the same identity.
    pub(super) fn revive(&mut self, identity: MemberIdentity, incarnation: u16, now: Instant) {
        // A connection may outlive the certificate by some seconds.
        if self.admission.get(identity.node_id).is_some_and(|peer| self.has_expired(&peer.verified)) {
            return;
        }
        // A peer that was just admitted is down until foca reports it as alive.
        let Some(peer) = self.admission.get_mut(identity.node_id).filter(|_| self.membership.is_down(&identity)) else {
            return;
        };
        peer.accusers.clear();
        peer.force_left = None;
        peer.reported_left = None;
        self.detector.counters.recoveries += 1;
        self.membership.revive(identity, incarnation, now);
    }
}
