//! SWIM itself: wraps foca, and gives it the timers and outputs that it needs.
//!
//! foca is a SWIM library without I/O. An update is its statement that a member is alive, suspected or down.

use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::{Duration, Instant};

use foca::{Foca, Header, Member, Message, NoCustomBroadcast, Notification, Runtime, State, Timer};
use rand::rngs::StdRng;
use starling_proto::{MemberIdentity, NodeId};

use crate::lifeguard::{Health, HealthSignal, ProbeOutcome, ProbeTracker};
use crate::swim::{Bincode, MAX_SWIM, SwimIdentity, SwimPacket};
use crate::{Lifeguard, Timings};

/// After this node was suspended, time to read the responses that wait in the socket before timeouts apply.
const CATCH_UP_GRACE: Duration = Duration::from_millis(50);

/// SWIM state of all members: wraps foca with its timers and outputs.
///
/// foca only receives updates that members signed themselves or that passed `indirect_updates::filter`. The engine
/// decides when a suspect is declared down and when this node renews its identity.
pub(crate) struct Membership {
    swim: Foca<SwimIdentity, Bincode, StdRng, NoCustomBroadcast>,
    foca_config: foca::Config,
    lifeguard: Lifeguard,
    timers: TimerQueue<Timer<SwimIdentity>>,
    runtime: FocaRuntime,
    known: KnownMembers,
    health: Health,
    probe: ProbeTracker,
    results: ProbeResults,
    counts: Counts,
}

impl Membership {
    pub(crate) fn new(identity: MemberIdentity, timings: &Timings, lifeguard: Lifeguard, rng: StdRng) -> Self {
        let foca_config = foca_config(timings);
        Self {
            swim: Foca::new(SwimIdentity(identity), foca_config.clone(), rng, Bincode::default()),
            foca_config,
            lifeguard,
            timers: TimerQueue::new(),
            runtime: FocaRuntime::default(),
            known: KnownMembers::default(),
            health: Health::HEALTHY,
            probe: ProbeTracker::default(),
            results: ProbeResults::default(),
            counts: Counts::default(),
        }
    }

    /// Number of suspicions of its current identity that this node refuted.
    pub(crate) const fn incarnation(&self) -> u16 {
        self.runtime.incarnation
    }

    /// Updates that foca still has to send.
    pub(crate) fn updates_backlog(&self) -> usize {
        self.swim.updates_backlog()
    }

    pub(crate) const fn counts(&self) -> Counts {
        self.counts
    }

    pub(crate) const fn health(&self) -> Health {
        self.health
    }

    /// Applies evidence of this node's own health.
    pub(crate) fn observe(&mut self, signal: HealthSignal) {
        self.health.observe(signal);
    }

    /// foca's state of a member; `None` if it does not know the node.
    pub(crate) fn get(&self, node: NodeId) -> Option<&Member<SwimIdentity>> {
        self.known.get(node)
    }

    pub(crate) fn is_down(&self, identity: &MemberIdentity) -> bool {
        self.get(identity.node_id).is_some_and(|member| member.id().0 == *identity && member.state() == State::Down)
    }

    /// Members whose state changed since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<Member<SwimIdentity>> {
        self.known.take_changes()
    }

    /// Includes this member in the next [`Self::take_changes`] even if its state did not change.
    pub(crate) fn report_again(&mut self, node: NodeId) {
        self.known.report_again(node);
    }

    /// Members that are up, this node included.
    pub(crate) const fn up(&self) -> usize {
        self.swim.num_members() + 1
    }

    /// Processes a packet whose updates were filtered.
    pub(crate) fn handle_packet(&mut self, packet: &SwimPacket, now: Instant) {
        // A parsed packet can always be encoded.
        let Ok(bytes) = packet.encode() else { return };
        let from = packet.header.src.node();
        match &packet.header.message {
            Message::Ack(number) => self.probe.on_ack(from, *number),
            Message::ForwardedAck { origin, probe_number } => self.probe.on_ack(origin.node(), *probe_number),
            _ => {}
        }

        let Header { src, src_incarnation, .. } = packet.header;
        self.known.mark_if_stale(&Member::new(src, src_incarnation, State::Alive));
        packet.updates.iter().for_each(|update| self.known.mark_if_stale(update));
        let result = self.swim.handle_data(&bytes, &mut self.runtime);
        self.process_runtime(&result, now);
    }

    /// Any packet of a node arrived.
    pub(crate) fn on_packet(&mut self, from: NodeId) {
        self.probe.on_packet(from);
    }

    /// A member responded over QUIC: completes a probe of it that is in progress.
    pub(crate) fn on_answer(&mut self, member: MemberIdentity, incarnation: u16, now: Instant) {
        let Some(number) = self.probe.unanswered(member.node_id) else { return };
        // foca accepts a response only as a packet, so build the acknowledgement that the member would have sent.
        let header = Header {
            src: SwimIdentity(member),
            src_incarnation: incarnation,
            dst: *self.swim.identity(),
            message: Message::Ack(number),
        };
        self.handle_packet(&SwimPacket { header, updates: Vec::new() }, now);
    }

    /// Gives foca an update that was verified elsewhere.
    pub(crate) fn apply(&mut self, update: Member<SwimIdentity>, now: Instant) {
        self.known.mark_if_stale(&update);
        let result = self.swim.apply_many(std::iter::once(update), true, &mut self.runtime);
        self.process_runtime(&result, now);
    }

    /// The suspicion timed out: the member is down, unless it refuted in the meantime.
    pub(crate) fn declare_down(&mut self, suspect: &Suspect, now: Instant) {
        let Suspect { identity, incarnation, token } = *suspect;
        self.runtime.stale.push(identity.node_id);
        let timer = Timer::ChangeSuspectToDown { member_id: SwimIdentity(identity), incarnation, token };
        let result = self.swim.handle_timer(timer, &mut self.runtime);
        self.process_runtime(&result, now);
    }

    /// Lists a down member as alive again. In foca, down is final for an identity, so the member is removed first.
    pub(crate) fn revive(&mut self, identity: MemberIdentity, incarnation: u16, now: Instant) {
        self.forget(identity, now);
        self.apply(Member::new(SwimIdentity(identity), incarnation, State::Alive), now);
    }

    /// Sends a node an announce, which carries this node's identity: it responds with members it knows.
    pub(crate) fn announce(&mut self, to: MemberIdentity, now: Instant) {
        let result = self.swim.announce(SwimIdentity(to), &mut self.runtime);
        self.process_runtime(&result, now);
    }

    /// Removes a member that is down.
    pub(crate) fn forget(&mut self, identity: MemberIdentity, now: Instant) {
        self.runtime.stale.push(identity.node_id);
        let result = self.swim.handle_timer(Timer::RemoveDown(SwimIdentity(identity)), &mut self.runtime);
        self.process_runtime(&result, now);
    }

    /// Removes a member that is up, without telling others that it is down.
    pub(crate) fn expel(&mut self, identity: MemberIdentity, now: Instant) {
        let down = Member::new(SwimIdentity(identity), 0, State::Down);
        let result = self.swim.apply_many(std::iter::once(down), false, &mut self.runtime);
        self.process_runtime(&result, now);
        self.forget(identity, now);
    }

    /// Replaces the identity of this node.
    ///
    /// foca is rebuilt with its members, but without its queue of updates: a node that others listed as down mostly has
    /// wrong updates about them.
    pub(crate) fn renew(&mut self, identity: MemberIdentity, rng: StdRng, now: Instant) {
        // Suspicions are dropped too, since their timers are gone.
        let without_suspicion = |member: &Member<SwimIdentity>| {
            let state = match member.state() {
                State::Suspect => State::Alive,
                state => state,
            };
            Member::new(*member.id(), member.incarnation(), state)
        };
        let known: Vec<_> = self.swim.iter_membership_state().map(without_suspicion).collect();

        self.swim = Foca::new(SwimIdentity(identity), self.foca_config.clone(), rng, Bincode::default());
        self.timers.clear();
        self.probe = ProbeTracker::default();
        self.results = ProbeResults::default();
        self.runtime = FocaRuntime::default();

        for member in &known {
            self.known.mark_stale(member.id().node());
        }
        let result = self.swim.apply_many(known.into_iter(), false, &mut self.runtime);
        self.process_runtime(&result, now);
        let result = self.swim.gossip(&mut self.runtime);
        self.process_runtime(&result, now);
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// Detects that this node was suspended or starved past its next timer. Then all timers are delayed by the same
    /// time, so that no member is blamed for it. Returns the delay.
    pub(crate) fn catch_up(&mut self, now: Instant) -> Option<Duration> {
        let late = now.saturating_duration_since(self.timers.next()?);
        if self.lifeguard == Lifeguard::Off || late <= self.foca_config.probe_rtt {
            return None;
        }
        let pause = late + CATCH_UP_GRACE;
        self.timers.shift(pause);
        self.health.observe(HealthSignal::Stalled);
        Some(pause)
    }

    /// Runs the timers that are due. The number of rounds is limited.
    pub(crate) fn handle_due(&mut self, now: Instant) {
        for _ in 0..10_000 {
            let Some(timer) = self.timers.pop_due(now) else { break };
            if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
                self.runtime.stale.push(member_id.node());
            }
            let (next_probe, probed) = match &timer {
                Timer::ProbeRandomMember(_) => (true, None),
                Timer::SendIndirectProbe { probed_id, .. } => (false, Some(probed_id.0)),
                _ => (false, None),
            };

            let result = self.swim.handle_timer(timer, &mut self.runtime);
            if next_probe {
                self.end_probe();
            }
            self.process_runtime(&result, now);

            if let Some(target) = probed
                && self.probe.unanswered(target.node_id).is_some()
            {
                self.results.unanswered.push(target);
            }
        }
    }

    fn end_probe(&mut self) {
        let failed = !std::mem::take(&mut self.runtime.failed).is_empty();
        let Some(outcome) = self.probe.end(failed) else { return };
        if self.lifeguard == Lifeguard::On {
            self.health.observe(match outcome {
                ProbeOutcome::Answered(_) => HealthSignal::ProbeAnswered,
                ProbeOutcome::Failed { inconclusive: true, .. } => HealthSignal::ProbeInconclusive,
                ProbeOutcome::Failed { inconclusive: false, .. } => HealthSignal::ProbeFailed,
            });
        }
        self.results.outcomes.push(outcome);
    }

    pub(crate) fn take_packets(&mut self) -> Vec<SwimSend> {
        std::mem::take(&mut self.runtime.packets)
    }

    pub(crate) fn take_probe_results(&mut self) -> ProbeResults {
        std::mem::take(&mut self.results)
    }

    /// Takes over what the last call of foca has produced: member states, started probes and timers.
    fn process_runtime(&mut self, result: &Result<(), foca::Error>, now: Instant) {
        self.counts.errors += u64::from(result.is_err());
        self.runtime.stale.drain(..).for_each(|node| self.known.mark_stale(node));
        self.known.refresh(|| self.swim.iter_membership_state());

        if std::mem::take(&mut self.runtime.idle) {
            self.probe = ProbeTracker::default();
        }
        for (target, number) in std::mem::take(&mut self.runtime.probes) {
            self.counts.probes += 1;
            self.probe.begin(target.0, number);
        }
        for relay in std::mem::take(&mut self.runtime.indirect_probes) {
            self.counts.indirect += 1;
            let member = self.known.get(relay.node());
            let is_alive = member.is_some_and(|member| *member.id() == relay && member.state() == State::Alive);
            self.probe.on_indirect_probe(relay.node(), is_alive);
        }
        for (after, timer) in std::mem::take(&mut self.runtime.timers) {
            self.schedule(after, timer, now);
        }
    }

    fn schedule(&mut self, after: Duration, timer: Timer<SwimIdentity>, now: Instant) {
        let has_lifeguard = self.lifeguard == Lifeguard::On;
        match timer {
            // With Lifeguard, the failure detector times the suspicion, so this timer is not queued.
            Timer::ChangeSuspectToDown { member_id, incarnation, token } if has_lifeguard => {
                self.results.suspects.push(Suspect { identity: member_id.0, incarnation, token });
            }
            // Both are delayed by the same factor, because foca requires them in this order.
            Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. } if has_lifeguard => {
                self.timers.push(now + after * self.health.factor(), timer_priority(&timer), timer);
            }
            timer => self.timers.push(now + after, timer_priority(&timer), timer),
        }
    }
}

/// Results of probes since the last call.
#[derive(Debug, Default)]
pub(crate) struct ProbeResults {
    pub(crate) outcomes: Vec<ProbeOutcome>,
    /// Members that did not respond to a datagram: they are probed over QUIC next.
    pub(crate) unanswered: Vec<MemberIdentity>,
    /// Newly suspected members.
    pub(crate) suspects: Vec<Suspect>,
}

/// A suspected member, with foca's token for the suspicion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Suspect {
    pub(crate) identity: MemberIdentity,
    pub(crate) incarnation: u16,
    token: u8,
}

/// Counters since the start.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) probes: u64,
    pub(crate) indirect: u64,
    /// Errors that a peer can not cause: each is a bug.
    pub(crate) errors: u64,
}

/// Orders timers that are due at the same time: foca requires the indirect probe before the next probe.
const fn timer_priority(timer: &Timer<SwimIdentity>) -> u8 {
    match timer {
        Timer::SendIndirectProbe { .. } => 0,
        Timer::ProbeRandomMember(_) => 1,
        Timer::ChangeSuspectToDown { .. } => 2,
        _ => 3,
    }
}

fn foca_config(timings: &Timings) -> foca::Config {
    let periodic = |frequency, members: u8| {
        NonZeroUsize::new(members.into()).map(|num_members| foca::PeriodicParams { frequency, num_members })
    };
    foca::Config {
        probe_period: timings.probe_period,
        probe_rtt: timings.probe_rtt,
        num_indirect_probes: NonZeroUsize::new(timings.indirect_probes.into()).unwrap_or(NonZeroUsize::MIN),
        max_transmissions: NonZeroU8::new(timings.transmissions).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: timings.suspicion_max,
        // The engine removes members itself: foca would keep a timer for each for a day.
        remove_down_after: None,
        max_packet_size: NonZeroUsize::new(MAX_SWIM).unwrap_or(NonZeroUsize::MIN),
        notify_down_members: true,
        periodic_announce: periodic(timings.announce_period, 1),
        // The engine dials down members itself.
        periodic_announce_to_down_members: None,
        periodic_gossip: periodic(timings.gossip_period, timings.gossip_fanout),
    }
}

/// Collects what foca wants to send and schedule, and its notifications.
#[derive(Default)]
struct FocaRuntime {
    packets: Vec<SwimSend>,
    timers: Vec<(Duration, Timer<SwimIdentity>)>,
    /// Started probes with their numbers.
    probes: Vec<(SwimIdentity, u8)>,
    /// Members that foca asked for an indirect probe.
    indirect_probes: Vec<SwimIdentity>,
    /// Members whose probe failed, indirect ones included.
    failed: Vec<SwimIdentity>,
    /// Members whose state may have changed.
    stale: Vec<NodeId>,
    /// No members are left to probe.
    idle: bool,
    incarnation: u16,
}

/// A SWIM packet to send.
pub(crate) struct SwimSend {
    pub(crate) to: SwimIdentity,
    pub(crate) bytes: Vec<u8>,
    pub(crate) kind: SwimKind,
}

/// The kind of a SWIM packet, as far as the sender handles it differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SwimKind {
    Announce,
    Gossip,
    /// Tells the receiver that it is listed as down.
    TurnUndead,
    Other,
}

impl Runtime<SwimIdentity> for FocaRuntime {
    fn notify(&mut self, notification: Notification<'_, SwimIdentity>) {
        match notification {
            Notification::DataSent(header) => self.on_sent(header),
            Notification::ProbeFailed(_, member) => {
                self.failed.push(*member);
                self.stale.push(member.node());
            }
            Notification::MemberUp(member) | Notification::MemberDown(member) | Notification::Rename(_, member) => {
                self.stale.push(member.node());
            }
            Notification::Idle => self.idle = true,
            _ => {}
        }
    }

    fn send_to(&mut self, to: SwimIdentity, data: &[u8]) {
        self.packets.push(SwimSend { to, bytes: data.to_vec(), kind: SwimKind::Other });
    }

    fn submit_after(&mut self, event: Timer<SwimIdentity>, after: Duration) {
        self.timers.push((after, event));
    }
}

impl FocaRuntime {
    fn on_sent(&mut self, header: &Header<SwimIdentity>) {
        self.incarnation = header.src_incarnation;
        let kind = match &header.message {
            Message::Announce => SwimKind::Announce,
            Message::Gossip => SwimKind::Gossip,
            Message::TurnUndead => SwimKind::TurnUndead,
            Message::Ping(number) => {
                self.probes.push((header.dst, *number));
                SwimKind::Other
            }
            Message::PingReq { .. } => {
                self.indirect_probes.push(header.dst);
                SwimKind::Other
            }
            _ => SwimKind::Other,
        };
        if let Some(sent) = self.packets.last_mut() {
            sent.kind = kind;
        }
    }
}

/// A copy of foca's member states. foca can only list all members, while most packets change none.
#[derive(Debug, Default)]
struct KnownMembers {
    members: BTreeMap<NodeId, Member<SwimIdentity>>,
    /// Members whose copy may be outdated.
    stale: BTreeSet<NodeId>,
    /// Members that changed since [`Self::take_changes`].
    updated: BTreeSet<NodeId>,
}

impl KnownMembers {
    fn get(&self, node: NodeId) -> Option<&Member<SwimIdentity>> {
        self.members.get(&node)
    }

    /// Marks the copy of a member as outdated if this update may change it. Call it before foca processes the update.
    fn mark_if_stale(&mut self, update: &Member<SwimIdentity>) {
        let node = update.id().node();
        if self.members.get(&node).is_none_or(|known| may_change(known, update)) {
            self.stale.insert(node);
        }
    }

    /// Marks a member whose copy may be outdated.
    fn mark_stale(&mut self, node: NodeId) {
        self.stale.insert(node);
    }

    /// Updates the copies of marked members.
    fn refresh<'a, I: Iterator<Item = &'a Member<SwimIdentity>>>(&mut self, all: impl FnOnce() -> I) {
        if self.stale.is_empty() {
            return;
        }
        let mut stale = std::mem::take(&mut self.stale);
        for member in all() {
            let node = member.id().node();
            if stale.remove(&node) && self.members.get(&node) != Some(member) {
                self.members.insert(node, member.clone());
                self.updated.insert(node);
            }
            if stale.is_empty() {
                return;
            }
        }
        // foca no longer lists the remaining members.
        for node in stale {
            self.members.remove(&node);
        }
    }

    fn report_again(&mut self, node: NodeId) {
        self.updated.insert(node);
    }

    fn take_changes(&mut self) -> Vec<Member<SwimIdentity>> {
        let updated = std::mem::take(&mut self.updated);
        updated.into_iter().filter_map(|node| self.members.get(&node).cloned()).collect()
    }
}

/// Whether an update can change foca's state of a member. May return true for an update that does not.
fn may_change(known: &Member<SwimIdentity>, update: &Member<SwimIdentity>) -> bool {
    if known.id() != update.id() {
        return true;
    }
    match (known.state(), update.state()) {
        // Down is final for an identity.
        (State::Down, _) => false,
        (_, State::Down) => true,
        (State::Alive, State::Suspect) => update.incarnation() >= known.incarnation(),
        _ => update.incarnation() > known.incarnation(),
    }
}

/// A queue ordered by time, then by rank, then by insertion.
#[derive(Debug)]
struct TimerQueue<T> {
    entries: BTreeMap<(Instant, u8, u64), T>,
    arrivals: u64,
}

impl<T> TimerQueue<T> {
    const fn new() -> Self {
        Self { entries: BTreeMap::new(), arrivals: 0 }
    }

    fn push(&mut self, at: Instant, rank: u8, entry: T) {
        self.arrivals += 1;
        self.entries.insert((at, rank, self.arrivals), entry);
    }

    fn next(&self) -> Option<Instant> {
        self.entries.keys().next().map(|(at, ..)| *at)
    }

    fn pop_due(&mut self, now: Instant) -> Option<T> {
        let first = self.entries.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    /// Delays all entries.
    fn shift(&mut self, by: Duration) {
        let entries = std::mem::take(&mut self.entries);
        self.entries =
            entries.into_iter().map(|((at, rank, arrival), entry)| ((at + by, rank, arrival), entry)).collect();
    }

    fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use foca::{Foca, NoCustomBroadcast, Runtime};
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use starling_proto::MemberIdentity;

    use super::*;
    use crate::swim::Bincode;

    struct Nothing;

    impl Runtime<SwimIdentity> for Nothing {
        fn notify(&mut self, _: foca::Notification<'_, SwimIdentity>) {}
        fn send_to(&mut self, _: SwimIdentity, _: &[u8]) {}
        fn submit_after(&mut self, _: foca::Timer<SwimIdentity>, _: Duration) {}
    }

    fn identity(n: u8, rejoin: u16) -> SwimIdentity {
        SwimIdentity(MemberIdentity { rejoin, ..crate::sim::identity(NodeId::from_public_key(&[n])) })
    }

    fn update() -> impl Strategy<Value = Member<SwimIdentity>> {
        let state = prop_oneof![Just(State::Alive), Just(State::Suspect), Just(State::Down)];
        (1..4_u8, 0..2_u16, 0..3_u16, state)
            .prop_map(|(n, rejoin, incarnation, state)| Member::new(identity(n, rejoin), incarnation, state))
    }

    proptest! {
        #[test]
        fn copy_equals_foca_state_after_any_updates(updates in proptest::collection::vec(update(), 0..40)) {
            let mut swim: Foca<_, _, _, NoCustomBroadcast> =
                Foca::new(identity(0, 0), foca::Config::simple(), StdRng::seed_from_u64(1), Bincode::default());
            let mut known = KnownMembers::default();
            let mut followed: BTreeMap<NodeId, Member<SwimIdentity>> = BTreeMap::new();
            for update in updates {
                known.mark_if_stale(&update);
                swim.apply_many(std::iter::once(update), true, Nothing).unwrap();
                known.refresh(|| swim.iter_membership_state());
                for member in swim.iter_membership_state() {
                    prop_assert_eq!(known.get(member.id().node()), Some(member));
                }
                prop_assert_eq!(known.members.len(), swim.iter_membership_state().len());
                followed.extend(known.take_changes().into_iter().map(|member| (member.id().node(), member)));
            }
            prop_assert_eq!(followed, known.members);
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn entries_are_ordered_by_time_then_rank_then_insertion() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut queue = TimerQueue::new();
        for (ms, rank, name) in [(20, 0, "d"), (10, 1, "b"), (10, 0, "a"), (10, 1, "c"), (30, 0, "e")] {
            queue.push(at(ms), rank, name);
        }
        assert_eq!(queue.next(), Some(at(10)));
        let due: String = std::iter::from_fn(|| queue.pop_due(at(20))).collect();
        assert_eq!(due, "abcd");
        assert_eq!(queue.next(), Some(at(30)));
        queue.shift(Duration::from_millis(5));
        assert_eq!((queue.next(), queue.pop_due(at(34)), queue.next()), (Some(at(35)), None, Some(at(35))));
        queue.clear();
        assert_eq!(queue.next(), None);
    }
}
