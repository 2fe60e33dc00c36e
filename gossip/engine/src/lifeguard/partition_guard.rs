//! Keeps a node that is cut off from declaring all other members down.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use starling_proto::NodeId;

/// In a smaller mesh the guard never starts: failures are more likely than a partition.
const MIN_MEMBERS: usize = 8;
/// Recent probes considered, each of another member.
const PROBE_WINDOW: usize = 8;
/// The guard starts when this many of them failed.
const MIN_FAILED: usize = 6;
/// The guard ends after this many answered probes.
const MIN_ANSWERED: u8 = 2;
/// Maximum time for which the guard stays active. Afterwards, unresponsive members are declared down.
const MAX_DURATION: Duration = Duration::from_mins(1);
/// Time until the guard may start again, so that an isolated node eventually declares the others down.
const COOLDOWN: Duration = Duration::from_mins(5);
/// During the cooldown, the minimum time between declaring two members down, so that a wrong declaration can still be
/// stopped.
const DOWN_INTERVAL: Duration = Duration::from_millis(200);

/// Detects that this node is partitioned from the rest of the mesh. While the guard is active, this node declares no
/// member down.
#[derive(Debug)]
pub(crate) struct PartitionGuard {
    /// The last probe of each recently probed member, and whether it was answered.
    recent: VecDeque<(NodeId, bool)>,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Inactive,
    Active { until: Instant, answered: u8 },
    CoolingDown { until: Instant, next: Instant },
}

impl PartitionGuard {
    pub(crate) const fn new() -> Self {
        Self { recent: VecDeque::new(), state: State::Inactive }
    }

    /// Takes the result of a probe in a mesh with `members` up, this node included. True if the guard starts.
    pub(crate) fn on_probe(&mut self, target: NodeId, answered: bool, members: usize, now: Instant) -> bool {
        self.poll(now);
        self.recent.retain(|(known, _)| *known != target);
        self.recent.push_back((target, answered));
        if self.recent.len() > PROBE_WINDOW {
            self.recent.pop_front();
        }

        match &mut self.state {
            State::Inactive => {
                let failed = self.recent.iter().filter(|(_, answered)| !answered).count();
                let begins = failed >= MIN_FAILED && members >= MIN_MEMBERS;
                if begins {
                    self.state = State::Active { until: now + MAX_DURATION, answered: 0 };
                }
                begins
            }
            State::Active { answered: count, .. } if answered => {
                *count += 1;
                if *count >= MIN_ANSWERED {
                    self.cool_down(now);
                }
                false
            }
            State::Active { .. } | State::CoolingDown { .. } => false,
        }
    }

    pub(crate) fn is_active(&mut self, now: Instant) -> bool {
        self.poll(now);
        matches!(self.state, State::Active { .. })
    }

    /// Whether a member may be declared down now. A `true` result counts as a declaration.
    pub(crate) fn allow_down(&mut self, now: Instant) -> bool {
        self.poll(now);
        match &mut self.state {
            State::Inactive => true,
            State::Active { .. } => false,
            State::CoolingDown { next, .. } => {
                let allowed = *next <= now;
                if allowed {
                    *next = now + DOWN_INTERVAL;
                }
                allowed
            }
        }
    }

    /// No member may be declared down before this time.
    pub(crate) const fn blocked_until(&self) -> Option<Instant> {
        match self.state {
            State::Inactive => None,
            State::Active { until, .. } => Some(until),
            State::CoolingDown { next, .. } => Some(next),
        }
    }

    fn poll(&mut self, now: Instant) {
        match self.state {
            State::Active { until, .. } if until <= now => self.cool_down(now),
            State::CoolingDown { until, .. } if until <= now => self.state = State::Inactive,
            _ => {}
        }
    }

    fn cool_down(&mut self, now: Instant) {
        self.recent.clear();
        self.state = State::CoolingDown { until: now + COOLDOWN, next: now };
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    /// An input, and the next state for each state.
    type Row = (&'static str, fn(&mut PartitionGuard, Instant), [&'static str; 3]);

    const T: bool = true;
    const F: bool = false;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    const fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    /// Probes one member after another. Returns whether the guard started.
    fn probed(guard: &mut PartitionGuard, answers: &[bool], members: usize, now: Instant) -> bool {
        let begun = answers.iter().zip(1..).map(|(answered, n)| guard.on_probe(node(n), *answered, members, now));
        begun.fold(false, |any, begun| any | begun)
    }

    #[test]
    fn guard_starts_after_six_of_eight_probes_failed() {
        let now = Instant::now();
        let cases: [(&[bool], usize, bool); 7] = [
            (&[F, F, F, F, F, F], 8, true),
            (&[F, F, F, F, F, F], 7, false),
            (&[F, F, F, F, F], 250, false),
            (&[T, T, F, F, F, F, F, F], 250, true),
            (&[F, F, T, T, T, F, F, F], 250, false),
            (&[T, F, T, F, T, F, T, F, T, F, T, F], 250, false),
            (&[T, T, T, T, F, F, F, F, F, F], 250, true),
        ];
        for (answers, members, begins) in cases {
            let mut guard = PartitionGuard::new();
            assert_eq!(probed(&mut guard, answers, members, now), begins, "{answers:?} of {members}");
            assert_eq!(guard.is_active(now), begins);
            assert_eq!(guard.allow_down(now), !begins);
        }
    }

    #[test]
    fn repeated_failures_of_one_member_count_once() {
        let mut guard = PartitionGuard::new();
        let now = Instant::now();
        assert!(!(0..20).any(|_| guard.on_probe(node(1), false, 250, now)));
    }

    /// The guard in each state, entered at `now`.
    fn states(now: Instant) -> [(&'static str, PartitionGuard); 3] {
        let watching = PartitionGuard::new();
        let mut holding = PartitionGuard::new();
        let mut resting = PartitionGuard::new();
        assert!(probed(&mut holding, &[false; 6], 8, now) && probed(&mut resting, &[false; 6], 8, now));
        probed(&mut resting, &[true; 2], 8, now);
        [("watching", watching), ("holding", holding), ("resting", resting)]
    }

    fn name(guard: &PartitionGuard) -> &'static str {
        match guard.state {
            State::Inactive => "watching",
            State::Active { .. } => "holding",
            State::CoolingDown { .. } => "resting",
        }
    }

    #[test]
    fn partition_guard_state_transitions() {
        let start = Instant::now();
        let steps: [Row; 7] = [
            (
                "answered",
                |guard, now| assert!(!guard.on_probe(node(9), true, 8, now)),
                ["watching", "holding", "resting"],
            ),
            (
                "answered twice",
                |guard, now| assert!(!probed(guard, &[true, true], 8, now)),
                ["watching", "resting", "resting"],
            ),
            (
                "failed",
                |guard, now| assert!(!guard.on_probe(node(9), false, 8, now)),
                ["watching", "holding", "resting"],
            ),
            ("six failed", |guard, now| _ = probed(guard, &[false; 6], 8, now), ["holding", "holding", "resting"]),
            ("59 s", |guard, now| _ = guard.is_active(now + secs(59)), ["watching", "holding", "resting"]),
            ("60 s", |guard, now| assert!(guard.allow_down(now + secs(60))), ["watching", "resting", "resting"]),
            ("300 s", |guard, now| assert!(guard.allow_down(now + secs(300))), ["watching", "resting", "watching"]),
        ];
        for (input, step, after) in steps {
            for ((before, mut guard), after) in states(start).into_iter().zip(after) {
                step(&mut guard, start);
                assert_eq!(name(&guard), after, "{before}, {input}");
            }
        }
    }

    #[test]
    fn members_are_declared_down_at_five_per_second_after_the_guard() {
        let start = Instant::now();
        let [_, (_, mut guard), _] = states(start);
        assert_eq!(guard.blocked_until(), Some(start + secs(60)));
        let mut released = 0;
        let mut now = start + secs(60);
        while now < start + secs(62) {
            released += usize::from(guard.allow_down(now));
            now += Duration::from_millis(1);
        }
        assert_eq!(released, 10);
        assert!(
            guard.blocked_until().is_some_and(|blocked_until| blocked_until >= now && blocked_until < now + secs(1))
        );
    }

    #[test]
    fn guard_does_not_restart_for_five_minutes() {
        let start = Instant::now();
        let [_, _, (_, mut guard)] = states(start);
        assert!(!probed(&mut guard, &[false; 8], 250, start + secs(299)));
        assert!(probed(&mut guard, &[false; 8], 250, start + secs(300)));
    }
}
