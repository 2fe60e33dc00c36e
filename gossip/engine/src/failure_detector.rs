//! Decides when a member is down, from the results of foca's probes.
//!
//! - A member whose probe failed is a suspect: it is accused in a signed notice, and declared down when the suspicion
//!   times out.
//! - foca would accept another member's report that a member is down at once and for good. So each report is confirmed
//!   first, by accusations of enough members or by pings of this node.
//! - The last resort of a probe is a ping over QUIC, since only the gossip port may be blocked.
//! - A member that fails probes repeatedly is flapping: it stays listed, but its endpoints are avoided.
//!
//! A stream ping is a ping over QUIC. While the partition guard is active, this node suspects that it is cut off itself,
//! and does not trust its own probes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use foca::{Header, Message, State as SwimState};
use rand::RngExt;
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId};

use crate::admission::rank;
use crate::context::Context;
use crate::lifeguard::{
    ConfirmationAction, DownConfirmation, MAX_ACCUSERS, PartitionGuard, ProbeOutcome, ResponseTimeouts, Suspicion,
    expected_confirmations,
};
use crate::membership::Suspect;
use crate::swim::{SwimIdentity, SwimPacket};
use crate::{Event, Output, State};

/// Accusers that confirm a down report without pings.
const MIN_ACCUSERS: usize = 2;
/// In a mesh below this size one accuser is enough.
const SMALL_MESH: usize = 4;
/// Minimum time between two pings of one member over QUIC.
const STREAM_PING_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum time between two pings of one member by a datagram.
const DATAGRAM_PING_INTERVAL: Duration = Duration::from_secs(1);
/// If more than one in this many members is flapping, the network is at fault, and no flapping member is avoided.
const MAX_FLAPPING_FRACTION: usize = 3;

/// Members that may have failed, and pings in progress.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    partition_guard: PartitionGuard,
    /// Members whose probe failed.
    suspects: BTreeMap<NodeId, (Suspect, Suspicion)>,
    /// Members that others report as down, or that this node is about to declare down. One report per member.
    down_reports: BTreeMap<NodeId, DownReport>,
    /// Pings over QUIC in progress.
    stream_pings: BTreeMap<NodeId, StreamPing>,
    /// Members that were pinged by a datagram outside of probes, and until when not to repeat it.
    recent_pings: BTreeMap<NodeId, Instant>,
    /// Flapping members with the time of the next check.
    flapping: BTreeMap<NodeId, Instant>,
}

#[derive(Debug)]
struct DownReport {
    identity: MemberIdentity,
    incarnation: u16,
    /// The reporter; this node itself if it only pings a suspect once more.
    by: NodeId,
    /// The number of the ping, to match the acknowledgement.
    number: u8,
    confirmation: DownConfirmation,
}

#[derive(Debug)]
struct StreamPing {
    /// No other ping over QUIC before this time.
    until: Instant,
    /// The ping told the member that it is suspected.
    is_told_suspect: bool,
}

impl FailureDetector {
    pub(crate) const fn new() -> Self {
        Self {
            partition_guard: PartitionGuard::new(),
            suspects: BTreeMap::new(),
            down_reports: BTreeMap::new(),
            stream_pings: BTreeMap::new(),
            recent_pings: BTreeMap::new(),
            flapping: BTreeMap::new(),
        }
    }

    /// When to call [`Self::poll`].
    pub(crate) fn next(&self, cx: &Context) -> Option<Instant> {
        let suspect = self.final_probe_times(cx).map(|(due, _)| due).min();
        let suspect = suspect.map(|due| self.partition_guard.blocked_until().map_or(due, |gate| gate.max(due)));
        let reports = self.down_reports.values().map(|report| report.confirmation.next());
        reports.chain(suspect).chain(self.flapping.values().copied()).min()
    }

    /// Runs the timers of foca and of the detector.
    pub(crate) fn poll(&mut self, cx: &mut Context) {
        cx.membership.handle_due(cx.now);
        self.on_probe_results(cx);
        self.poll_suspects(cx);
        self.poll_down_reports(cx);
        let due = self.flapping.iter().filter(|(_, at)| **at <= cx.now);
        for node in due.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.update_flapping(cx, node);
        }
    }

    /// If this node was suspended, delays all timeouts by the same time.
    pub(crate) fn catch_up(&mut self, cx: &mut Context) {
        if let Some(pause) = cx.membership.catch_up(cx.now) {
            cx.counters.liveness.stalls += 1;
            cx.on_stalled();
            self.suspects.values_mut().for_each(|(_, suspicion)| suspicion.shift(pause));
            self.down_reports.values_mut().for_each(|report| report.confirmation.shift(pause));
        }
    }

    /// Drops all suspicions and reports: this node has a new identity.
    pub(crate) fn clear(&mut self) {
        self.suspects.clear();
        self.down_reports.clear();
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.suspects.remove(&node);
        self.down_reports.remove(&node);
        self.stream_pings.remove(&node);
        self.flapping.remove(&node);
    }

    /// Whether the member is suspected, accused or reported as down.
    pub(crate) fn is_suspected(&self, cx: &Context, node: NodeId) -> bool {
        let accused = cx.admission.get(node).is_some_and(|peer| {
            peer.state == State::Suspect || (peer.state == State::Alive && !peer.accusers.is_empty())
        });
        let report = self.down_reports.get(&node).is_some_and(|report| report.confirmation.is_open());
        cx.has_lifeguard() && (accused || report)
    }

    /// Drops suspicions and reports that members refuted, or that became true in another way.
    pub(crate) fn drop_resolved(&mut self, cx: &mut Context) {
        self.suspects.retain(|node, (suspect, _)| {
            cx.admission.get(*node).is_some_and(|peer| {
                peer.state == State::Suspect
                    && (peer.identity, peer.incarnation) == (suspect.identity, suspect.incarnation)
            })
        });
        self.down_reports.retain(|node, report| {
            let Some(peer) = cx.admission.get(*node).filter(|peer| peer.identity == report.identity) else {
                return false;
            };
            // A refuted report stays until it expires, so that repeated reports are ignored.
            if !report.confirmation.is_open() {
                return peer.state != State::Down;
            }
            if peer.incarnation <= report.incarnation {
                return peer.state.is_up();
            }
            on_refuted_report(cx, report);
            false
        });
    }

    pub(crate) fn on_probe_results(&mut self, cx: &mut Context) {
        let results = cx.membership.take_probe_results();
        for outcome in results.outcomes {
            self.on_outcome(cx, outcome);
        }
        for suspect in results.suspects {
            self.on_suspect(cx, suspect);
        }
        for identity in results.unanswered {
            self.ping_by_stream(cx, identity.node_id);
        }
    }

    fn on_outcome(&mut self, cx: &mut Context, outcome: ProbeOutcome) {
        let (identity, answered) = match outcome {
            ProbeOutcome::Answered(identity) => (identity, true),
            ProbeOutcome::Failed { target, inconclusive } => {
                cx.counters.liveness.probes_failed += 1;
                self.accuse(cx, &target, !inconclusive);
                (target, false)
            }
        };
        let members = cx.membership.up();
        if cx.has_lifeguard() && self.partition_guard.on_probe(identity.node_id, answered, members, cx.now) {
            cx.counters.liveness.partition_guards += 1;
            cx.emit(Event::PartitionSuspected { members });
        }
    }

    /// Broadcasts an accusation after a failed probe: once per incarnation, and not if enough others accuse the member.
    ///
    /// `clear` means that this node's own network is unlikely to be the cause. Only such accusations count towards
    /// flapping.
    fn accuse(&mut self, cx: &mut Context, accused: &MemberIdentity, clear: bool) {
        let this = cx.this();
        let node = accused.node_id;
        let Some(peer) = cx.admission.get_mut(node) else { return };
        let is_current = peer.identity == *accused && !peer.has_left();
        if !is_current || peer.accusers.len() >= MAX_ACCUSERS || !peer.accusers.insert(this) {
            return;
        }

        if clear {
            peer.flap_detector.on_accused(this, peer.incarnation, cx.now);
        }

        let accusers = peer.accusers.len();
        let reason = if clear { v1::AccusationReason::ProbeFailed } else { v1::AccusationReason::ProbeUnclear };
        let body = v1::Accusation {
            accused: Some(accused.into()),
            incarnation: peer.incarnation.into(),
            reason: reason.into(),
            failed: 1,
            observed: 1,
        };
        if let Some(notice) = cx.sign_notice(v1::NoticeKind::Accusation, &body) {
            cx.broadcasts.add_accusation(notice, node, cx.now);
        }

        self.on_accuser(cx, node, this, accusers);
    }

    /// Handles an accusation by the member `by`. `clear` means that the accuser's own network is unlikely to be the
    /// cause. Returns true if the accusation should be forwarded.
    pub(crate) fn on_accusation(
        &mut self,
        cx: &mut Context,
        by: NodeId,
        accused: &MemberIdentity,
        incarnation: u16,
        clear: bool,
    ) -> bool {
        let node = accused.node_id;
        // A member's accusations of itself are ignored.
        if by == node {
            return false;
        }
        let Some(peer) = cx.admission.get_mut(node) else { return false };
        if peer.identity != *accused || !peer.state.is_up() {
            return false;
        }

        let is_recorded = clear && peer.flap_detector.on_accused(by, incarnation, cx.now);
        // The member may have refuted since.
        let is_current = peer.incarnation <= incarnation;
        let is_new_accuser = is_current && peer.accusers.len() < MAX_ACCUSERS && peer.accusers.insert(by);

        if is_new_accuser {
            let accusers = peer.accusers.len();
            self.on_accuser(cx, node, by, accusers);
        }
        if is_recorded && !is_current {
            self.update_flapping(cx, node);
        }
        is_recorded || is_new_accuser
    }

    /// Handles a new accuser of a member. More accusers shorten the suspicion timeout.
    fn on_accuser(&mut self, cx: &mut Context, node: NodeId, by: NodeId, accusers: usize) {
        cx.emit(Event::MemberAccused { node, by, accusers });
        if let Some((_, suspicion)) = self.suspects.get_mut(&node) {
            suspicion.confirm(other_accusers(cx, node));
        }
        self.check_accusers(cx, node);
    }

    fn on_suspect(&mut self, cx: &mut Context, suspect: Suspect) {
        let node = suspect.identity.node_id;
        // The member may have refuted during the failed probe.
        let is_current =
            cx.admission.get(node).is_some_and(|peer| peer.identity == suspect.identity && !peer.has_left());
        if is_current && self.suspects.get(&node).is_none_or(|(known, _)| *known != suspect) {
            cx.counters.liveness.suspicions += 1;
            self.suspects.insert(node, (suspect, Suspicion::new(cx.now, other_accusers(cx, node))));
        }
    }

    /// When to ping each suspect for the last time before it is declared down.
    fn final_probe_times(&self, cx: &Context) -> impl Iterator<Item = (Instant, NodeId)> {
        let factor = cx.membership.health().factor();
        let min = cx.timings.suspicion_min * factor;
        let max = cx.timings.suspicion_max * factor;
        let expected = expected_confirmations(cx.membership.up());
        let pings = response_timeouts(cx, cx.this()).total();
        let open = self.suspects.iter().filter(|(node, _)| !self.down_reports.contains_key(node));
        open.map(move |(node, (_, suspicion))| {
            let due = suspicion.due(expected, min, max);
            (due.checked_sub(pings).unwrap_or(due), *node)
        })
    }

    /// Pings suspects whose timeout is almost over once more, which also tells them that they are suspected.
    fn poll_suspects(&mut self, cx: &mut Context) {
        if self.partition_guard.is_active(cx.now) {
            return;
        }
        let mut due: Vec<_> = self.final_probe_times(cx).filter(|(due, _)| *due <= cx.now).collect();
        due.sort_unstable();
        for (_, node) in due {
            if let Some(&(suspect, _)) = self.suspects.get(&node) {
                self.add_down_report(cx, cx.this(), suspect.identity, suspect.incarnation);
                self.ping_reported(cx, node);
            }
        }
    }

    /// `by` reports that a member is down, in its current identity.
    pub(crate) fn on_down_report(&mut self, cx: &mut Context, by: NodeId, identity: MemberIdentity, incarnation: u16) {
        let node = identity.node_id;
        let Some(peer) = cx.admission.get(node) else { return };
        // Ignore a report that the member has refuted since, or that is not new.
        if incarnation < peer.incarnation || peer.state == State::Down || self.down_reports.contains_key(&node) {
            return;
        }

        cx.counters.liveness.down_reports_deferred += 1;
        self.add_down_report(cx, by, identity, incarnation);
        self.check_accusers(cx, node);
        self.ping_reported(cx, node);
    }

    fn add_down_report(&mut self, cx: &mut Context, by: NodeId, identity: MemberIdentity, incarnation: u16) {
        let confirmation = DownConfirmation::new(response_timeouts(cx, by), cx.now);
        let report = DownReport { identity, incarnation, by, number: cx.rng.random(), confirmation };
        self.down_reports.insert(identity.node_id, report);
    }

    /// Declares a member down without waiting for the pings, if another member reports it as down and enough members
    /// accuse it.
    fn check_accusers(&mut self, cx: &mut Context, node: NodeId) {
        let Some(peer) = cx.admission.get(node) else { return };
        // For its own suspects this node relies on its own pings.
        let Some(report) = self.down_reports.get(&node).filter(|report| report.by != cx.this()) else { return };
        let needed = if cx.membership.up() < SMALL_MESH { 1 } else { MIN_ACCUSERS };
        let action = report.confirmation.on_accusers(peer.accusers.len(), needed);
        self.carry_out(cx, node, action);
    }

    /// An acknowledgement arrived. It counts only if it responds to the confirmation's ping.
    pub(crate) fn on_ack(&mut self, cx: &mut Context, node: NodeId, number: u8) {
        if let Some(report) = self.down_reports.get_mut(&node).filter(|report| report.number == number) {
            let action = report.confirmation.on_response(cx.now);
            self.carry_out(cx, node, action);
        }
    }

    fn poll_down_reports(&mut self, cx: &mut Context) {
        let trusts_own_probes = !self.partition_guard.is_active(cx.now);
        let due = self.down_reports.iter().filter(|(_, report)| report.confirmation.next() <= cx.now);
        let due: Vec<_> = due.map(|(node, report)| (*node, response_timeouts(cx, report.by))).collect();
        for (node, timeouts) in due {
            if let Some(report) = self.down_reports.get_mut(&node) {
                let action = report.confirmation.poll(timeouts, trusts_own_probes, cx.now);
                self.carry_out(cx, node, action);
            }
        }
    }

    fn carry_out(&mut self, cx: &mut Context, node: NodeId, action: ConfirmationAction) {
        match action {
            ConfirmationAction::Wait => {}
            ConfirmationAction::Ping => self.ping_reported(cx, node),
            ConfirmationAction::Stream => self.ping_by_stream(cx, node),
            ConfirmationAction::DeclareDown => self.declare_down(cx, node),
            ConfirmationAction::Refute => {
                if let Some(report) = self.down_reports.get(&node) {
                    on_refuted_report(cx, report);
                }
                self.restart_suspicion(node, cx.now);
            }
            ConfirmationAction::Remove => {
                self.down_reports.remove(&node);
            }
        }
    }

    fn restart_suspicion(&mut self, node: NodeId, now: Instant) {
        if let Some((_, suspicion)) = self.suspects.get_mut(&node) {
            suspicion.restart(now);
        }
    }

    fn declare_down(&mut self, cx: &mut Context, node: NodeId) {
        let Some(report) = self.down_reports.get_mut(&node) else { return };
        let is_own_suspect = report.by == cx.this();
        if is_own_suspect && !self.partition_guard.allow_down(cx.now) {
            report.confirmation.postpone(self.partition_guard.blocked_until().unwrap_or(cx.now));
            return;
        }

        let identity = report.identity;
        let incarnation = report.incarnation;
        self.down_reports.remove(&node);
        cx.counters.liveness.failures_detected += u64::from(is_own_suspect);
        match self.suspects.remove(&node) {
            Some((suspect, _)) if is_own_suspect => cx.membership.declare_down(&suspect, cx.now),
            _ => cx.apply(identity, incarnation, SwimState::Down),
        }
    }

    fn ping_reported(&self, cx: &mut Context, node: NodeId) {
        if let Some(report) = self.down_reports.get(&node).filter(|report| report.confirmation.is_open()) {
            self.send_ping(cx, report.identity, report.number);
        }
    }

    /// Pings a member by a datagram to learn its incarnation. At most once a second.
    pub(crate) fn ping(&mut self, cx: &mut Context, identity: MemberIdentity) {
        self.recent_pings.retain(|_, until| *until > cx.now);
        if let Entry::Vacant(vacant) = self.recent_pings.entry(identity.node_id) {
            vacant.insert(cx.now + DATAGRAM_PING_INTERVAL);
            let number = cx.rng.random();
            self.send_ping(cx, identity, number);
        }
    }

    /// Sends a ping outside of foca, which picks its targets itself.
    fn send_ping(&self, cx: &mut Context, to: MemberIdentity, number: u8) {
        let header = Header {
            src: SwimIdentity(cx.local.identity),
            src_incarnation: cx.membership.incarnation(),
            dst: SwimIdentity(to),
            message: Message::Ping(number),
        };
        if let Ok(bytes) = (SwimPacket { header, updates: Vec::new() }).encode() {
            cx.send(to.node_id, to.address.gossip(), bytes, false, self.is_suspected(cx, to.node_id));
        }
    }

    /// Pings a member over QUIC. A suspect is told so, and refutes in its response.
    pub(crate) fn ping_by_stream(&mut self, cx: &mut Context, node: NodeId) {
        let is_pending = self.stream_pings.get(&node).is_some_and(|ping| ping.until > cx.now);
        let Some(peer) = cx.admission.get(node).filter(|peer| peer.state.is_up()) else { return };
        if is_pending || !cx.has_lifeguard() || cx.local.leaving {
            return;
        }

        let suspected = self.is_suspected(cx, node);
        cx.counters.liveness.stream_pings += 1;
        self.stream_pings.insert(node, StreamPing { until: cx.now + STREAM_PING_INTERVAL, is_told_suspect: suspected });
        let at = peer.identity.address.quic();
        let incarnation = peer.incarnation.into();
        let ping = v1::Ping { target: node.to_bytes(), suspected, incarnation, ..v1::Ping::default() };
        cx.out.push(Output::Ping { node, at, ping });
    }

    /// A ping over QUIC failed or timed out.
    pub(crate) fn on_ping_failed(&mut self, cx: &mut Context, node: NodeId) {
        self.stream_pings.remove(&node);
        let trusts_own_probes = !self.partition_guard.is_active(cx.now);
        if let Some(report) = self.down_reports.get_mut(&node) {
            let action = report.confirmation.on_stream_timeout(trusts_own_probes);
            self.carry_out(cx, node, action);
        }
    }

    /// A member responded to a ping over QUIC with its identity and incarnation. `None` if they are malformed.
    pub(crate) fn on_pong(&mut self, cx: &mut Context, node: NodeId, sender: Option<(MemberIdentity, u16)>) {
        let is_told_suspect = self.stream_pings.remove(&node).is_some_and(|ping| ping.is_told_suspect);
        let Some((identity, incarnation)) = sender.filter(|(identity, _)| identity.node_id == node) else { return };
        let Some(peer) = cx.admission.get_mut(node) else { return };

        if rank(&identity) > rank(&peer.identity) {
            // The member renewed its identity or restarted. A state exchange shows the new identity.
            return cx.dial(&identity);
        }
        if identity != peer.identity || !peer.state.is_up() {
            return;
        }

        peer.on_alive(cx.now);
        let refutes = incarnation > peer.incarnation;
        on_signed_incarnation(cx, identity, incarnation);
        if refutes {
            cx.apply(identity, incarnation, SwimState::Alive);
        }

        self.on_alive(cx, identity, incarnation);
        if !is_told_suspect && self.suspects.contains_key(&node) {
            // The response came too late for the probe. Tell the member that it is suspected, so that it refutes.
            self.ping_by_stream(cx, node);
        }
    }

    /// The first live connection to a member was made.
    pub(crate) fn on_connected(&mut self, cx: &mut Context, node: NodeId) {
        let Some(peer) = cx.admission.get(node) else { return };
        self.on_reached(cx, peer.identity, peer.incarnation);
        if self.is_suspected(cx, node) {
            self.ping_by_stream(cx, node);
        }
    }

    /// A connection to a member was made or used. That proves that the member is alive, even if gossip lists it as down.
    pub(crate) fn on_reached(&mut self, cx: &mut Context, identity: MemberIdentity, incarnation: u16) {
        if !cx.has_lifeguard() {
            return;
        }
        let Some(peer) = cx.admission.get(identity.node_id) else { return };

        match peer.state {
            State::Down if peer.identity == identity => revive(cx, identity, incarnation.max(peer.incarnation)),
            State::Alive | State::Suspect => self.on_alive(cx, identity, incarnation),
            State::Down | State::Left => {}
        }
    }

    /// A member proved over QUIC that it is alive.
    fn on_alive(&mut self, cx: &mut Context, identity: MemberIdentity, incarnation: u16) {
        let node = identity.node_id;
        cx.membership.on_answer(identity, incarnation, cx.now);
        if let Some(report) = self.down_reports.get_mut(&node) {
            let action = report.confirmation.on_response(cx.now);
            self.carry_out(cx, node, action);
        }
        self.restart_suspicion(node, cx.now);
    }

    /// Decides again whether a member is flapping. Call it after an accusation or a refutation, and when the next check
    /// is due.
    pub(crate) fn update_flapping(&mut self, cx: &mut Context, node: NodeId) {
        self.flapping.remove(&node);
        let Some(peer) = cx.admission.get_mut(node) else { return };
        let changed = peer.flap_detector.update(peer.incarnation, cx.membership.up(), cx.now);
        if peer.flap_detector.is_flapping()
            && let Some(at) = peer.flap_detector.stable_at()
        {
            self.flapping.insert(node, at);
        }

        if let Some(flapping) = changed {
            let name = peer.name();
            cx.publish.member(node, cx.now);
            cx.counters.liveness.flapping += u64::from(flapping);
            cx.emit(if flapping { Event::MemberFlapping { node, name } } else { Event::MemberStable { node, name } });
        }
    }

    /// A member restarted: the flapping of its previous process is over.
    pub(crate) fn on_restarted(&mut self, node: NodeId) {
        self.flapping.remove(&node);
    }

    pub(crate) fn flapping_count(&self) -> usize {
        self.flapping.len()
    }

    /// The members to avoid.
    pub(crate) fn flapping(&self, cx: &Context) -> impl Iterator<Item = NodeId> {
        self.flapping.keys().copied().filter(|node| self.is_flapping(cx, *node))
    }

    /// Whether the member is to be avoided.
    pub(crate) fn is_flapping(&self, cx: &Context, node: NodeId) -> bool {
        self.flapping.contains_key(&node) && self.flapping.len() * MAX_FLAPPING_FRACTION <= cx.membership.up()
    }
}

/// Notes an incarnation that the member signed itself. If the member is listed as down, a higher incarnation revives it.
pub(crate) fn on_signed_incarnation(cx: &mut Context, identity: MemberIdentity, incarnation: u16) {
    let Some(peer) = cx.admission.get_mut(identity.node_id).filter(|peer| peer.identity == identity) else { return };
    peer.signed_incarnation = peer.signed_incarnation.max(incarnation);
    if peer.state == State::Down && incarnation > peer.incarnation && cx.has_lifeguard() {
        revive(cx, identity, incarnation);
    }
}

/// A member that was listed as down proved that it is alive, with the same identity.
fn revive(cx: &mut Context, identity: MemberIdentity, incarnation: u16) {
    // A connection may outlive the certificate by some seconds.
    if cx.admission.get(identity.node_id).is_some_and(|peer| cx.has_expired(&peer.verified)) {
        return;
    }

    // A peer that was just admitted also has the state `Down`, but foca does not list it as down, so it needs no revival.
    if !cx.membership.is_down(&identity) {
        return;
    }
    let Some(peer) = cx.admission.get_mut(identity.node_id) else { return };

    peer.accusers.clear();
    peer.force_left = None;
    peer.reported_left = None;
    cx.counters.liveness.recoveries += 1;
    cx.membership.revive(identity, incarnation, cx.now);
}

fn on_refuted_report(cx: &mut Context, report: &DownReport) {
    cx.counters.liveness.down_reports_refuted += 1;
    cx.emit(Event::DownReportRefuted { node: report.identity.node_id, by: report.by });
}

fn other_accusers(cx: &Context, node: NodeId) -> u32 {
    let others = cx.admission.get(node).map_or(0, |peer| peer.accusers.iter().filter(|by| **by != cx.this()).count());
    u32::try_from(others).unwrap_or(u32::MAX)
}

/// Timeouts for the confirmation of a report of `by`: as for a probe, and shorter if this node's own probe failed before.
fn response_timeouts(cx: &Context, by: NodeId) -> ResponseTimeouts {
    let rtt = cx.timings.probe_rtt;
    let factor = cx.membership.health().factor();
    let stream = if by == cx.this() { rtt } else { cx.timings.probe_period.saturating_sub(rtt) };
    ResponseTimeouts { ping: rtt * factor, stream: stream * factor }
}
