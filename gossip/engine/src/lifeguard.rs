//! The Lifeguard extensions of SWIM (Dadgar, Phillips, Currey, DSN 2018): the local health multiplier, the outcome of a
//! probe, the suspicion timeout, and the confirmation of down reports. Each is a state machine without I/O, which
//! `failure_detector` and `membership` drive.
//!
//! A relay is a member that is asked to probe the target on behalf of this node (an indirect probe). An accusation is a
//! member's signed notice that its probe has failed.

mod partition_guard;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub(crate) use partition_guard::PartitionGuard;
use starling_proto::{MemberIdentity, NodeId};

/// Maximum of the local health multiplier (Lifeguard: S = 8).
pub const MAX_HEALTH: u8 = 8;
/// Confirmations after which the suspicion timeout reaches its minimum (memberlist: suspicion multiplier - 2).
const MAX_CONFIRMATIONS: u32 = 3;
/// Accusers per incarnation that have any effect: the first accuser and the members that confirm it. Further
/// accusations are not forwarded.
pub(crate) const MAX_ACCUSERS: usize = MAX_CONFIRMATIONS as usize + 1;
/// Further down reports of a member that just responded are ignored for this long. Bounds the probes that a reporter
/// can cause.
const IGNORE_AFTER_REFUTATION: Duration = Duration::from_secs(2);

/// Whether the Lifeguard extensions are on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lifeguard {
    /// On.
    #[default]
    On,
    /// Plain SWIM, for comparison: constant probe intervals, a suspicion timeout of [`Timings::suspicion_max`], down
    /// reports accepted at once, no probes over QUIC, and no delay of timers after a suspension.
    ///
    /// [`Timings::suspicion_max`]: crate::Timings::suspicion_max
    Off,
}

/// The local health multiplier (Lifeguard, section IV.A; memberlist's awareness). 0 is healthy. The worse this node's
/// own health, the more time others get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Health {
    value: u8,
}

/// Evidence of this node's own health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealthSignal {
    /// A probe was answered.
    ProbeAnswered,
    /// A probe failed, but all relays confirmed the request: the target is at fault.
    ProbeFailed,
    /// A probe failed, and a relay did not respond either, or there was none.
    ProbeInconclusive,
    /// This node was suspected and refuted.
    Refuted,
    /// This node was suspended or starved.
    Stalled,
}

impl Health {
    pub(crate) const HEALTHY: Self = Self { value: 0 };

    pub(crate) const fn value(self) -> u8 {
        self.value
    }

    /// Factor for timeouts.
    pub(crate) const fn factor(self) -> u32 {
        self.value as u32 + 1
    }

    pub(crate) fn observe(&mut self, signal: HealthSignal) {
        self.value = match signal {
            HealthSignal::ProbeAnswered => self.value.saturating_sub(1),
            HealthSignal::ProbeFailed => self.value,
            HealthSignal::ProbeInconclusive | HealthSignal::Refuted | HealthSignal::Stalled => {
                (self.value + 1).min(MAX_HEALTH)
            }
        };
    }
}

/// Tracks the probe that foca has in progress.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeTracker {
    probe: Option<Probe>,
}

#[derive(Debug, PartialEq, Eq)]
struct Probe {
    target: MemberIdentity,
    number: u8,
    answered: bool,
    /// Indirect probes were requested.
    has_relays: bool,
    /// Relays that were alive and have not sent a packet since.
    silent_relays: BTreeSet<NodeId>,
}

/// Result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeOutcome {
    /// Answered directly, by a relay or over QUIC.
    Answered(MemberIdentity),
    /// Not answered. `inconclusive`: a relay did not respond either, or there was none.
    Failed { target: MemberIdentity, inconclusive: bool },
}

impl ProbeTracker {
    /// A ping was sent.
    pub(crate) fn begin(&mut self, target: MemberIdentity, number: u8) {
        self.probe = Some(Probe { target, number, answered: false, has_relays: false, silent_relays: BTreeSet::new() });
    }

    /// An indirect probe was requested from `relay`. `is_alive`: the relay is expected to respond.
    pub(crate) fn on_indirect_probe(&mut self, relay: NodeId, is_alive: bool) {
        if let Some(probe) = &mut self.probe {
            probe.has_relays = true;
            if is_alive {
                probe.silent_relays.insert(relay);
            }
        }
    }

    /// A packet of a node arrived.
    pub(crate) fn on_packet(&mut self, from: NodeId) {
        if let Some(probe) = &mut self.probe {
            probe.silent_relays.remove(&from);
        }
    }

    /// An acknowledgement of the target arrived, directly or by a relay.
    pub(crate) fn on_ack(&mut self, target: NodeId, number: u8) {
        if let Some(probe) = &mut self.probe
            && probe.target.node_id == target
            && probe.number == number
        {
            probe.answered = true;
        }
    }

    /// The number of the probe in progress, if `target` is its target and has not answered.
    pub(crate) fn unanswered(&self, target: NodeId) -> Option<u8> {
        self.probe.as_ref().filter(|probe| probe.target.node_id == target && !probe.answered).map(|probe| probe.number)
    }

    /// The probe ended; foca reports whether it failed.
    pub(crate) fn end(&mut self, failed: bool) -> Option<ProbeOutcome> {
        let Probe { target, has_relays, silent_relays, .. } = self.probe.take()?;
        Some(if failed {
            ProbeOutcome::Failed { target, inconclusive: !has_relays || !silent_relays.is_empty() }
        } else {
            ProbeOutcome::Answered(target)
        })
    }
}

/// Confirmations to expect in a mesh with `up` members, this node and the suspect included.
pub(crate) fn expected_confirmations(up: usize) -> u32 {
    u32::try_from(up.saturating_sub(2)).unwrap_or(u32::MAX).min(MAX_CONFIRMATIONS)
}

/// The suspicion timeout (Lifeguard, section IV.B): `max` without confirmations, decreasing logarithmically to `min`.
pub(crate) fn timeout(confirmed: u32, expected_confirmations: u32, min: Duration, max: Duration) -> Duration {
    if confirmed >= expected_confirmations {
        return min;
    }
    let share = f64::from(confirmed + 1).ln() / f64::from(expected_confirmations + 1).ln();
    let millis = (max.as_secs_f64() - share * (max.saturating_sub(min)).as_secs_f64()) * 1_000.0;
    // Not negative, since `share` is at most one. Whole milliseconds, as in memberlist.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    Duration::from_millis(millis.floor() as u64).clamp(min, max.max(min))
}

/// A suspicion that began with a failed probe of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Suspicion {
    since: Instant,
    /// Number of other members that confirmed it.
    confirmed: u32,
}

impl Suspicion {
    pub(crate) const fn new(now: Instant, confirmed: u32) -> Self {
        Self { since: now, confirmed }
    }

    /// Sets the number of confirmations. It never decreases.
    pub(crate) fn confirm(&mut self, confirmations: u32) {
        self.confirmed = self.confirmed.max(confirmations);
    }

    /// The member responded, or this node was suspended: the timeout starts again.
    pub(crate) fn restart(&mut self, now: Instant) {
        self.since = self.since.max(now);
    }

    /// This node was suspended for this time.
    pub(crate) fn shift(&mut self, pause: Duration) {
        self.since += pause;
    }

    /// When the member is declared down. Changes with confirmations and with this node's own health.
    pub(crate) fn due(&self, expected_confirmations: u32, min: Duration, max: Duration) -> Instant {
        self.since + timeout(self.confirmed, expected_confirmations, min, max)
    }
}

/// Confirmation of another member's report that a member is down. foca would accept it at once and for good. It is
/// accepted only if enough members accuse the member, or if it responds neither to a datagram nor over QUIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DownConfirmation {
    stage: Stage,
    /// End of the stage.
    until: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for the response to a datagram.
    Pinged,
    /// Waiting for the response over QUIC.
    Streamed,
    /// The member responded.
    Refuted,
}

/// The next action of the failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfirmationAction {
    Wait,
    /// Ping the member by a datagram.
    Ping,
    /// Ping the member over QUIC.
    Stream,
    DeclareDown,
    /// Dismiss the report: the member responded.
    Refute,
    /// Forget the refuted report, so that new reports count again.
    Remove,
}

/// How long to wait for a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResponseTimeouts {
    /// Timeout of a ping by a datagram.
    pub(crate) ping: Duration,
    /// Timeout of a ping over QUIC, sent after the datagram timed out.
    pub(crate) stream: Duration,
}

impl ResponseTimeouts {
    pub(crate) fn total(&self) -> Duration {
        self.ping + self.stream
    }
}

impl DownConfirmation {
    /// Starts with a ping by a datagram.
    pub(crate) fn new(timeouts: ResponseTimeouts, now: Instant) -> Self {
        Self { stage: Stage::Pinged, until: now + timeouts.ping }
    }

    pub(crate) fn on_accusers(&self, accusers: usize, needed: usize) -> ConfirmationAction {
        match self.stage {
            Stage::Pinged | Stage::Streamed if accusers >= needed => ConfirmationAction::DeclareDown,
            // Too few accusers, or the member has responded, which outweighs earlier accusations.
            Stage::Pinged | Stage::Streamed | Stage::Refuted => ConfirmationAction::Wait,
        }
    }

    /// The member responded or sent something that proves that it is alive.
    pub(crate) fn on_response(&mut self, now: Instant) -> ConfirmationAction {
        match self.stage {
            Stage::Pinged | Stage::Streamed => {
                *self = Self { stage: Stage::Refuted, until: now + IGNORE_AFTER_REFUTATION };
                ConfirmationAction::Refute
            }
            Stage::Refuted => ConfirmationAction::Wait,
        }
    }

    /// The ping over QUIC failed. `trusts_own_probes`: this node does not suspect a partition.
    pub(crate) fn on_stream_timeout(&mut self, trusts_own_probes: bool) -> ConfirmationAction {
        match self.stage {
            Stage::Streamed if trusts_own_probes => ConfirmationAction::DeclareDown,
            Stage::Pinged | Stage::Streamed | Stage::Refuted => ConfirmationAction::Wait,
        }
    }

    pub(crate) fn poll(
        &mut self,
        timeouts: ResponseTimeouts,
        trusts_own_probes: bool,
        now: Instant,
    ) -> ConfirmationAction {
        if self.until > now {
            return ConfirmationAction::Wait;
        }
        match self.stage {
            Stage::Pinged => {
                *self = Self { stage: Stage::Streamed, until: now + timeouts.stream };
                ConfirmationAction::Stream
            }
            Stage::Streamed if trusts_own_probes => ConfirmationAction::DeclareDown,
            Stage::Streamed => {
                // This node may be partitioned: ping again.
                *self = Self::new(timeouts, now);
                ConfirmationAction::Ping
            }
            Stage::Refuted => ConfirmationAction::Remove,
        }
    }

    /// Delays the declaration.
    pub(crate) fn postpone(&mut self, until: Instant) {
        self.until = self.until.max(until);
    }

    /// When to call [`Self::poll`].
    pub(crate) const fn next(&self) -> Instant {
        self.until
    }

    /// This node was suspended for this time.
    pub(crate) fn shift(&mut self, pause: Duration) {
        self.until += pause;
    }

    /// Whether the confirmation still waits for a response.
    pub(crate) fn is_open(&self) -> bool {
        self.stage != Stage::Refuted
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// An input, and the timeout in milliseconds after it, with 0, 1 and 3 confirmations before.
    type SuspicionRow = (&'static str, fn(&mut Suspicion, Instant), [u64; 3]);

    const fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    /// Remaining time in milliseconds, negative once it is over.
    fn left(confirmed: u32, elapsed: Duration) -> i128 {
        let timeout = timeout(confirmed, 3, secs(2), secs(30));
        timeout.as_millis().cast_signed() - elapsed.as_millis().cast_signed()
    }

    #[test]
    fn suspicion_timeout_matches_memberlist_vectors() {
        assert_eq!(left(0, secs(0)), 30_000);
        assert_eq!(left(1, secs(2)), 14_000);
        assert_eq!(left(2, secs(3)), 4_810);
        assert_eq!(left(3, secs(4)), -2_000);
        assert_eq!(left(4, secs(5)), -3_000);
        assert_eq!(left(5, secs(10)), -8_000);
    }

    #[test]
    fn suspicion_timeout_matches_memberlist_timer_cases() {
        let min = Duration::from_millis(500);
        let max = secs(2);
        for (confirmed, millis) in [(0, 2_000), (1, 1_250), (2, 811), (3, 500), (4, 500)] {
            let timeout = timeout(confirmed, 3, min, max).as_millis();
            assert!(timeout.abs_diff(millis) <= 1, "{confirmed}: {timeout}");
        }
        // No other member could confirm it.
        assert_eq!(timeout(0, 0, Duration::from_millis(25), secs(30)), Duration::from_millis(25));
    }

    #[test]
    fn suspicion_timeout_matches_memberlist_dogpile_cases() {
        // (other members, confirmations, timeout in ms), with a range of 500 ms to 1 s.
        let min = Duration::from_millis(500);
        let max = secs(1);
        let cases = [
            (1, 0, 500),
            (4, 0, 1_000),
            (5, 0, 1_000),
            (5, 1, 750),
            (5, 2, 603),
            (5, 3, 500),
            (5, 4, 500),
            // memberlist expects no confirmations below five members; here as many as there are other members.
            (2, 0, 1_000),
            (2, 1, 500),
            (3, 0, 1_000),
            (3, 1, 684),
            (3, 2, 500),
        ];
        for (peers, confirmed, millis) in cases {
            let timeout = timeout(confirmed, expected_confirmations(peers + 1), min, max).as_millis();
            assert!(timeout.abs_diff(millis) <= 1, "{peers} peers, {confirmed} confirm: {timeout}");
        }
    }

    #[test]
    fn expected_confirmations_depend_on_mesh_size() {
        let expected_confirmations: Vec<_> = (0..=7).map(expected_confirmations).collect();
        assert_eq!(expected_confirmations, [0, 0, 0, 1, 2, 3, 3, 3]);
    }

    #[test]
    fn late_confirmation_makes_suspicion_due_at_once() {
        let start = Instant::now();
        let mut suspicion = Suspicion::new(start, 0);
        assert_eq!(suspicion.due(1, secs(1), secs(30)), start + secs(30));
        suspicion.confirm(1);
        assert!(suspicion.due(1, secs(1), secs(30)) < start + secs(2));
    }

    #[test]
    fn suspicion_state_transitions() {
        let start = Instant::now();
        let steps: [SuspicionRow; 6] = [
            ("nothing", |_, _| {}, [7_000, 4_100, 1_200]),
            ("confirmed by none", |suspicion, _| suspicion.confirm(0), [7_000, 4_100, 1_200]),
            ("confirmed by one", |suspicion, _| suspicion.confirm(1), [4_100, 4_100, 1_200]),
            ("confirmed by three", |suspicion, _| suspicion.confirm(3), [1_200, 1_200, 1_200]),
            ("restarted", |suspicion, start| suspicion.restart(start + secs(2)), [9_000, 6_100, 3_200]),
            ("shifted", |suspicion, _| suspicion.shift(secs(5)), [12_000, 9_100, 6_200]),
        ];
        for (name, step, dues) in steps {
            for (confirmed, due) in [0, 1, 3].into_iter().zip(dues) {
                let mut suspicion = Suspicion::new(start, confirmed);
                step(&mut suspicion, start);
                let at = suspicion.due(3, Duration::from_millis(1_200), secs(7)) - start;
                assert_eq!(at.as_millis(), due.into(), "{name}, {confirmed} confirmed");
            }
        }
    }

    #[test]
    fn earlier_restart_does_not_shorten_the_timeout() {
        let start = Instant::now();
        let mut suspicion = Suspicion::new(start + secs(3), 0);
        suspicion.restart(start);
        assert_eq!(suspicion.due(3, secs(1), secs(7)), start + secs(10));
    }

    proptest! {
        #[test]
        fn more_confirmations_never_extend_the_timeout(
            confirmed in 0..300_u32, expected_confirmations in 0..300_u32, min in 0..10_000_u64, more in 0..60_000_u64,
        ) {
            let max = Duration::from_millis(min + more);
            let min = Duration::from_millis(min);
            let now = timeout(confirmed, expected_confirmations, min, max);
            let then = timeout(confirmed + 1, expected_confirmations, min, max);
            prop_assert!(then <= now && min <= then && now <= max);
        }
    }

    /// An input, and the action and next stage for each stage.
    type ConfirmationRow =
        (&'static str, fn(&mut DownConfirmation, Instant) -> ConfirmationAction, [(ConfirmationAction, Stage); 3]);

    const TIMEOUTS: ResponseTimeouts =
        ResponseTimeouts { ping: Duration::from_millis(150), stream: Duration::from_millis(350) };

    #[test]
    fn down_confirmation_state_transitions() {
        use ConfirmationAction::{DeclareDown, Ping, Refute, Remove, Stream, Wait};
        use Stage::{Pinged, Refuted, Streamed};
        let now = Instant::now();
        let late = Duration::from_secs(1);
        let steps: [ConfirmationRow; 8] = [
            (
                "accused by one",
                |confirmation, _| confirmation.on_accusers(1, 2),
                [(Wait, Pinged), (Wait, Streamed), (Wait, Refuted)],
            ),
            (
                "accused by two",
                |confirmation, _| confirmation.on_accusers(2, 2),
                [(DeclareDown, Pinged), (DeclareDown, Streamed), (Wait, Refuted)],
            ),
            (
                "answered",
                |confirmation, now| confirmation.on_response(now),
                [(Refute, Refuted), (Refute, Refuted), (Wait, Refuted)],
            ),
            (
                "silent",
                |confirmation, _| confirmation.on_stream_timeout(true),
                [(Wait, Pinged), (DeclareDown, Streamed), (Wait, Refuted)],
            ),
            (
                "silent, unsure",
                |confirmation, _| confirmation.on_stream_timeout(false),
                [(Wait, Pinged), (Wait, Streamed), (Wait, Refuted)],
            ),
            (
                "not due",
                |confirmation, now| confirmation.poll(TIMEOUTS, true, now),
                [(Wait, Pinged), (Wait, Streamed), (Wait, Refuted)],
            ),
            (
                "due",
                |confirmation, now| confirmation.poll(TIMEOUTS, true, now + Duration::from_secs(1)),
                [(Stream, Streamed), (DeclareDown, Streamed), (Remove, Refuted)],
            ),
            (
                "due, unsure",
                |confirmation, now| confirmation.poll(TIMEOUTS, false, now + Duration::from_secs(1)),
                [(Stream, Streamed), (Ping, Pinged), (Remove, Refuted)],
            ),
        ];
        for (input, step, after) in steps {
            for (stage, after) in [Pinged, Streamed, Refuted].into_iter().zip(after) {
                let mut confirmation = DownConfirmation { stage, until: now + late };
                let action = step(&mut confirmation, now);
                assert_eq!((action, confirmation.stage), after, "{stage:?}, {input}");
                assert_eq!(confirmation.is_open(), confirmation.stage != Refuted);
            }
        }
    }

    #[test]
    fn member_is_declared_down_after_both_pings_time_out() {
        let start = Instant::now();
        let mut confirmation = DownConfirmation::new(TIMEOUTS, start);
        assert_eq!(confirmation.next(), start + TIMEOUTS.ping);
        assert_eq!(confirmation.poll(TIMEOUTS, true, confirmation.next()), ConfirmationAction::Stream);
        assert_eq!(confirmation.next(), start + TIMEOUTS.ping + TIMEOUTS.stream);
        assert_eq!(confirmation.poll(TIMEOUTS, true, confirmation.next()), ConfirmationAction::DeclareDown);
    }

    #[test]
    fn suspension_of_this_node_extends_the_timeout() {
        let start = Instant::now();
        let mut confirmation = DownConfirmation::new(TIMEOUTS, start);
        confirmation.shift(Duration::from_mins(1));
        assert_eq!(confirmation.poll(TIMEOUTS, true, start + Duration::from_mins(1)), ConfirmationAction::Wait);
    }

    #[test]
    fn local_health_state_transitions() {
        use HealthSignal::{ProbeAnswered, ProbeFailed, ProbeInconclusive, Refuted, Stalled};
        // Value before, and after each signal in the order above.
        let table = [
            (0, [0, 0, 1, 1, 1]),
            (1, [0, 1, 2, 2, 2]),
            (2, [1, 2, 3, 3, 3]),
            (3, [2, 3, 4, 4, 4]),
            (4, [3, 4, 5, 5, 5]),
            (5, [4, 5, 6, 6, 6]),
            (6, [5, 6, 7, 7, 7]),
            (7, [6, 7, 8, 8, 8]),
            (8, [7, 8, 8, 8, 8]),
        ];
        for (before, after) in table {
            for (signal, after) in
                [ProbeAnswered, ProbeFailed, ProbeInconclusive, Refuted, Stalled].into_iter().zip(after)
            {
                let mut health = Health { value: before };
                health.observe(signal);
                assert_eq!(health.value(), after, "{before} {signal:?}");
                assert_eq!(health.factor(), u32::from(after) + 1);
            }
        }
    }

    #[test]
    fn local_health_stays_in_its_range() {
        // memberlist's test cases.
        let mut health = Health::HEALTHY;
        (0..10).for_each(|_| health.observe(HealthSignal::ProbeAnswered));
        assert_eq!(health.factor(), 1);
        (0..20).for_each(|_| health.observe(HealthSignal::Refuted));
        assert_eq!(health.factor(), 9);
        let back: Vec<_> = (0..10)
            .map(|_| {
                health.observe(HealthSignal::ProbeAnswered);
                health.factor()
            })
            .collect();
        assert_eq!(back, [8, 7, 6, 5, 4, 3, 2, 1, 1, 1]);
    }

    /// An input; then for each state whether the probe is unanswered, and whether a failure is inconclusive.
    type ProbeRow = (&'static str, fn(&mut ProbeTracker), [(bool, Option<bool>); 4]);

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn target() -> MemberIdentity {
        crate::sim::identity(node(1))
    }

    /// No probe; a direct probe; a probe with two relays; an answered probe.
    fn states() -> [(&'static str, ProbeTracker); 4] {
        let begun = || {
            let mut tracker = ProbeTracker::default();
            tracker.begin(target(), 7);
            tracker
        };
        let mut has_relays = begun();
        let mut answered = begun();
        has_relays.on_indirect_probe(node(2), true);
        has_relays.on_indirect_probe(node(3), true);
        answered.on_ack(node(1), 7);
        [("none", ProbeTracker::default()), ("direct", begun()), ("indirect", has_relays), ("answered", answered)]
    }

    #[test]
    fn probe_tracker_state_transitions() {
        let none = None;
        let clear = Some(false);
        let inconclusive = Some(true);
        let steps: [ProbeRow; 9] = [
            ("nothing", |_| {}, [(false, none), (true, inconclusive), (true, inconclusive), (false, inconclusive)]),
            (
                "begun",
                |tracker| tracker.begin(target(), 8),
                [(true, inconclusive), (true, inconclusive), (true, inconclusive), (true, inconclusive)],
            ),
            (
                "another has_relays",
                |tracker| tracker.on_indirect_probe(node(4), true),
                [(false, none), (true, inconclusive), (true, inconclusive), (false, inconclusive)],
            ),
            (
                "an ill one has_relays",
                |tracker| tracker.on_indirect_probe(node(4), false),
                [(false, none), (true, clear), (true, inconclusive), (false, clear)],
            ),
            (
                "one heard",
                |tracker| tracker.on_packet(node(2)),
                [(false, none), (true, inconclusive), (true, inconclusive), (false, inconclusive)],
            ),
            (
                "both heard",
                |tracker| [2, 3].into_iter().for_each(|n| tracker.on_packet(node(n))),
                [(false, none), (true, inconclusive), (true, clear), (false, inconclusive)],
            ),
            (
                "acknowledged",
                |tracker| tracker.on_ack(node(1), 7),
                [(false, none), (false, inconclusive), (false, inconclusive), (false, inconclusive)],
            ),
            (
                "another probe acknowledged",
                |tracker| tracker.on_ack(node(1), 6),
                [(false, none), (true, inconclusive), (true, inconclusive), (false, inconclusive)],
            ),
            (
                "another node acknowledged",
                |tracker| tracker.on_ack(node(2), 7),
                [(false, none), (true, inconclusive), (true, inconclusive), (false, inconclusive)],
            ),
        ];
        for (input, step, after) in steps {
            for ((state, mut tracker), (open, failure)) in states().into_iter().zip(after) {
                step(&mut tracker);
                assert_eq!(tracker.unanswered(node(1)).is_some(), open, "{state}, {input}");
                let failed = failure.map(|inconclusive| ProbeOutcome::Failed { target: target(), inconclusive });
                assert_eq!(tracker.end(true), failed, "{state}, {input}");
                assert_eq!(tracker, ProbeTracker::default());
            }
        }
    }

    #[test]
    fn probe_is_answered_unless_foca_reports_a_failure() {
        for (state, mut tracker) in states() {
            let expected = (state != "none").then_some(ProbeOutcome::Answered(target()));
            assert_eq!(tracker.end(false), expected, "{state}");
        }
    }
}
