//! Schedule of dials to seed nodes. Seeds are dialed for as long as the node runs, so that separate meshes merge again.
//!
//! A state machine without I/O: it takes `now` and a jitter, and returns the seeds that are due. The driver dials a
//! seed only if no member that is up has its address.
//!
//! A hint is the address of a member that was known before the start. It is dialed like a seed, but only until it is a
//! member again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Delays between two attempts at one seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    /// Delay after the first failure, which doubles with each further one. It is short, so that nodes that start together
    /// find each other soon.
    pub initial: Duration,
    /// Minimum delay after a success. When a member fails, seeds that were members are dialed within this time.
    pub recheck: Duration,
    /// Maximum for an unreachable seed: separate meshes merge within this time.
    pub max_unreachable: Duration,
    /// Maximum for a seed that refused this node, and for a seed that is a down member. The engine also dials down
    /// members.
    pub max_member_down: Duration,
    /// Maximum for all other seeds, and for hints.
    pub max: Duration,
    /// Time between two hints: once one of them responds, most others are not needed.
    pub hint_spacing: Duration,
}

impl Default for Backoff {
    /// 100 ms, doubling up to 6 s, 30 s or 120 s; 50 ms between hints.
    fn default() -> Self {
        Self {
            initial: Duration::from_millis(100),
            recheck: Duration::from_secs(5),
            max_unreachable: Duration::from_secs(6),
            max_member_down: Duration::from_secs(30),
            max: Duration::from_mins(2),
            hint_spacing: Duration::from_millis(50),
        }
    }
}

/// Result of an attempt. If a seed has several addresses, the outcome that comes last in this order counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SeedOutcome {
    /// A member that is up has the address, or this node itself: nothing was dialed.
    AlreadyMember,
    /// The seed admitted this node.
    Joined,
    /// The seed refused this node.
    Refused,
    /// The seed is a member that is down, and did not respond.
    MemberDown,
    /// The seed is not a member, and did not respond.
    Unreachable,
}

#[derive(Debug)]
struct Target {
    /// Time of the next attempt; `None` while an attempt is in progress.
    due: Option<Instant>,
    delay: Duration,
    /// A known member from the snapshot, not a configured seed.
    hint: bool,
    /// The last attempt found a member that is up.
    was_member: bool,
}

/// All seeds with the time of their next attempts. `S` identifies a seed.
#[derive(Debug)]
pub struct Seeds<S> {
    backoff: Backoff,
    targets: BTreeMap<S, Target>,
}

impl<S> Default for Seeds<S> {
    fn default() -> Self {
        Self { backoff: Backoff::default(), targets: BTreeMap::new() }
    }
}

impl<S: Ord + Clone> Seeds<S> {
    /// Seeds are due at once, hints one after another in their order. A hint is dropped once it is a member.
    pub fn new(
        seeds: impl IntoIterator<Item = S>,
        hints: impl IntoIterator<Item = S>,
        backoff: Backoff,
        now: Instant,
    ) -> Self {
        let target = |hint| Target { due: Some(now), delay: backoff.initial, hint, was_member: false };
        let hints = hints.into_iter().map(|hint| (hint, target(true)));
        // Seeds come last, so that a seed which is also a hint stays a seed.
        let targets = hints.chain(seeds.into_iter().map(|seed| (seed, target(false)))).collect();
        let mut seeds = Self { backoff, targets };
        seeds.postpone_hints(now);
        seeds
    }

    /// Replaces the configured seeds and returns the removed seeds. Seeds that stay keep their delays.
    pub fn replace(&mut self, seeds: impl IntoIterator<Item = S>, now: Instant) -> Vec<S> {
        let seeds: BTreeSet<S> = seeds.into_iter().collect();
        let removed = self.targets.extract_if(.., |seed, target| !target.hint && !seeds.contains(seed));
        let removed = removed.map(|(seed, _)| seed).collect();
        for seed in seeds {
            let new = Target { due: Some(now), delay: self.backoff.initial, hint: false, was_member: false };
            self.targets.entry(seed).or_insert(new).hint = false;
        }
        removed
    }

    /// Whether this is a configured seed or a hint.
    #[must_use]
    pub fn contains(&self, seed: &S) -> bool {
        self.targets.contains_key(seed)
    }

    /// When the next seed is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.targets.values().filter_map(|target| target.due).min()
    }

    /// Seeds that are due. Each is due again only after [`Self::on_result`].
    pub fn poll_due(&mut self, now: Instant) -> Vec<S> {
        let due = self.targets.iter_mut().filter(|(_, target)| target.due.is_some_and(|due| due <= now));
        due.map(|(seed, target)| {
            target.due = None;
            seed.clone()
        })
        .collect()
    }

    /// Takes the result of an attempt. `jitter`, 0 to 1, shortens the delay by up to a quarter, so that nodes do not
    /// dial in step.
    pub fn on_result(&mut self, seed: &S, outcome: SeedOutcome, jitter: f64, now: Instant) {
        let Some(target) = self.targets.get_mut(seed) else { return };
        let found = matches!(outcome, SeedOutcome::AlreadyMember | SeedOutcome::Joined);
        if found && target.hint {
            self.targets.remove(seed);
        } else {
            let max_delay = if target.hint {
                self.backoff.max
            } else {
                match outcome {
                    SeedOutcome::AlreadyMember | SeedOutcome::Joined => self.backoff.max,
                    SeedOutcome::Refused | SeedOutcome::MemberDown => self.backoff.max_member_down,
                    SeedOutcome::Unreachable => self.backoff.max_unreachable,
                }
            };
            let min_delay = if found { self.backoff.recheck } else { Duration::ZERO };
            let delay = target.delay.max(min_delay).min(max_delay);

            target.due = Some(now + delay.mul_f64(1.0 - jitter.clamp(0.0, 1.0) / 4.0));
            target.delay = delay * 2;
            target.was_member = outcome == SeedOutcome::AlreadyMember;
        }

        if outcome == SeedOutcome::Joined {
            // Most known members join through the same node.
            self.postpone_hints(now + self.backoff.recheck);
        }
    }

    /// A member failed or left. Seeds that were members are checked soon, since it may be one of them.
    pub fn recheck_soon(&mut self, now: Instant) {
        for target in self.targets.values_mut().filter(|target| target.was_member) {
            let soon = now + self.backoff.recheck;
            if target.due.is_some_and(|due| due > soon) {
                target.due = Some(soon);
            }
            target.delay = target.delay.min(self.backoff.recheck);
        }
    }

    /// Drops the hints that are no longer needed, and returns them.
    pub fn retain_hints(&mut self, is_needed: impl Fn(&S) -> bool) -> Vec<S> {
        self.targets.extract_if(.., |seed, target| target.hint && !is_needed(seed)).map(|(seed, _)| seed).collect()
    }

    /// Delays the hints that are not in progress until `until`, one after another.
    pub fn postpone_hints(&mut self, until: Instant) {
        let mut at = until;
        for due in self.targets.values_mut().filter(|target| target.hint).filter_map(|target| target.due.as_mut()) {
            at += self.backoff.hint_spacing;
            *due = at.max(*due);
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    fn seeds(seeds: &[u8], hints: &[u8], now: Instant) -> Seeds<u8> {
        Seeds::new(seeds.iter().copied(), hints.iter().copied(), Backoff::default(), now)
    }

    /// Delays in milliseconds before each of some attempts with the same outcome.
    fn delays(seeds: &mut Seeds<u8>, outcome: SeedOutcome, count: usize, now: &mut Instant) -> Vec<u64> {
        let step = |_| {
            let due = seeds.poll_timeout().unwrap();
            let pause = due - *now;
            *now = due;
            for seed in seeds.poll_due(*now) {
                seeds.on_result(&seed, outcome, 0.0, *now);
            }
            u64::try_from(pause.as_millis()).unwrap()
        };
        (0..count).map(step).collect()
    }

    #[test]
    fn unreachable_seed_is_dialed_with_backoff_up_to_six_seconds() {
        let mut now = Instant::now();
        let mut seeds = seeds(&[1], &[], now);
        let expected = [0, 100, 200, 400, 800, 1_600, 3_200, 6_000, 6_000, 6_000, 6_000];
        assert_eq!(delays(&mut seeds, SeedOutcome::Unreachable, expected.len(), &mut now), expected);
    }

    #[test]
    fn backoff_depends_on_the_outcome() {
        for (outcome, expected) in [
            (SeedOutcome::AlreadyMember, [0, 5_000, 10_000, 20_000, 40_000, 80_000, 120_000, 120_000]),
            (SeedOutcome::Joined, [0, 5_000, 10_000, 20_000, 40_000, 80_000, 120_000, 120_000]),
            (SeedOutcome::MemberDown, [0, 100, 200, 400, 800, 1_600, 3_200, 6_400]),
            (SeedOutcome::Refused, [0, 100, 200, 400, 800, 1_600, 3_200, 6_400]),
        ] {
            let mut now = Instant::now();
            let mut seeds = seeds(&[1], &[], now);
            assert_eq!(delays(&mut seeds, outcome, expected.len(), &mut now), expected, "{outcome:?}");
            let later = delays(&mut seeds, outcome, 5, &mut now);
            let most = if outcome > SeedOutcome::Joined { 30_000 } else { 120_000 };
            assert_eq!(later.last(), Some(&most), "{outcome:?}");
        }
    }

    #[test]
    fn former_member_seed_is_dialed_soon_when_unreachable() {
        let mut now = Instant::now();
        let mut seeds = seeds(&[1], &[], now);
        delays(&mut seeds, SeedOutcome::AlreadyMember, 9, &mut now);
        delays(&mut seeds, SeedOutcome::Unreachable, 1, &mut now);
        assert_eq!(delays(&mut seeds, SeedOutcome::Unreachable, 2, &mut now), [6_000, 6_000]);
    }

    #[test]
    fn new_seeds_are_due_at_once_and_kept_ones_keep_their_delay() {
        let now = Instant::now();
        let mut seeds = seeds(&[1, 2], &[3], now);
        seeds.poll_due(now + Duration::from_secs(1));
        for seed in [1, 2, 3] {
            seeds.on_result(&seed, SeedOutcome::MemberDown, 0.0, now);
        }
        assert_eq!(seeds.replace([2, 4], now), [1], "the removed seed is named, the hint stays");
        assert!(!seeds.contains(&1) && seeds.contains(&4));
        assert_eq!(seeds.poll_due(now), [4]);
        seeds.retain_hints(|_| false);
        assert_eq!(seeds.poll_due(now + Duration::from_mins(2)), [2]);
    }

    #[test]
    fn seed_in_progress_is_not_due() {
        let now = Instant::now();
        let mut seeds = seeds(&[1, 2], &[], now);
        assert_eq!(seeds.poll_due(now), [1, 2]);
        assert_eq!((seeds.poll_due(now), seeds.poll_timeout()), (vec![], None));
        seeds.on_result(&2, SeedOutcome::Unreachable, 1.0, now);
        assert_eq!(seeds.poll_timeout(), Some(now + Duration::from_millis(75)));
    }

    #[test]
    fn hints_are_due_one_after_another_after_the_seeds() {
        let now = Instant::now();
        let mut seeds = seeds(&[2], &[1, 2, 3], now);
        let mut order = Vec::new();
        while let Some(due) = seeds.poll_timeout() {
            order.extend(seeds.poll_due(due).into_iter().map(|seed| (seed, (due - now).as_millis())));
        }
        assert_eq!(order, [(2, 0), (1, 50), (3, 100)]);
        for target in [1, 2, 3] {
            seeds.on_result(&target, SeedOutcome::Unreachable, 0.0, now);
        }
        seeds.retain_hints(|_| false);
        assert_eq!(seeds.poll_due(now + Duration::from_secs(1)), [2]);
    }

    #[test]
    fn hint_is_dropped_once_it_is_a_member() {
        for found in [SeedOutcome::AlreadyMember, SeedOutcome::Joined] {
            let now = Instant::now();
            let mut seeds = seeds(&[], &[1], now);
            assert_eq!(seeds.poll_due(now + Duration::from_secs(1)), [1]);
            seeds.on_result(&1, found, 0.0, now);
            assert_eq!(seeds.poll_timeout(), None, "{found:?}");
        }
        for outcome in [SeedOutcome::Refused, SeedOutcome::MemberDown, SeedOutcome::Unreachable] {
            let mut now = Instant::now();
            let mut seeds = seeds(&[], &[1], now);
            assert_eq!(delays(&mut seeds, outcome, 14, &mut now).last(), Some(&120_000), "{outcome:?}");
        }
    }

    #[test]
    fn hints_are_postponed_after_a_join() {
        let now = Instant::now();
        let mut seeds = seeds(&[1], &[2, 3, 4], now);
        assert_eq!(seeds.poll_due(now), [1]);
        assert_eq!(seeds.poll_due(now + Duration::from_millis(50)), [2]);
        seeds.on_result(&1, SeedOutcome::Joined, 0.0, now);
        assert_eq!(seeds.poll_due(now + Duration::from_secs(5)), [1]);
        assert_eq!(seeds.poll_due(now + Duration::from_millis(5_100)), [3, 4]);
        seeds.on_result(&2, SeedOutcome::AlreadyMember, 0.0, now);
        assert_eq!(seeds.poll_timeout(), None);
    }

    #[test]
    fn member_failure_rechecks_only_seeds_that_were_members() {
        for (outcome, soon) in [(SeedOutcome::AlreadyMember, true), (SeedOutcome::Joined, false)] {
            let mut now = Instant::now();
            let mut seeds = seeds(&[1], &[], now);
            delays(&mut seeds, outcome, 8, &mut now);
            let before = seeds.poll_timeout();
            assert!(before.unwrap() > now + Duration::from_mins(1));
            seeds.recheck_soon(now);
            let expected = if soon { Some(now + Duration::from_secs(5)) } else { before };
            assert_eq!(seeds.poll_timeout(), expected, "{outcome:?}");
        }
    }

    #[derive(Debug, Clone, Copy)]
    enum Step {
        Due,
        Result(SeedOutcome),
        Loss,
        /// The effect of a failed member on the delay shows after the next attempt.
        LossThenUnreachable,
        HintsForgotten,
    }

    /// State of the seed after a step. Times in milliseconds.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum After {
        Dropped,
        InProgress,
        In(u128),
        /// Due, and the last attempt found a member that is up.
        MemberIn(u128),
    }

    fn after(seeds: &Seeds<u8>, now: Instant) -> After {
        let Some(target) = seeds.targets.get(&1) else { return After::Dropped };
        match target.due.map(|due| (due - now).as_millis()) {
            None => After::InProgress,
            Some(due) if target.was_member => After::MemberIn(due),
            Some(due) => After::In(due),
        }
    }

    /// One seed or hint in each state.
    fn states(now: Instant) -> [(&'static str, Seeds<u8>); 7] {
        let looked = |mut seeds: Seeds<u8>, outcome, times: usize, under_way: bool| {
            (0..times).for_each(|_| seeds.on_result(&1, outcome, 0.0, now));
            if under_way {
                seeds.poll_due(now + Duration::from_mins(2));
            }
            seeds
        };
        let seed = || seeds(&[1], &[], now);
        let hint = || seeds(&[], &[1], now);
        [
            ("a new seed", seed()),
            ("a seed, silent thrice", looked(seed(), SeedOutcome::Unreachable, 3, false)),
            ("a seed, long met", looked(seed(), SeedOutcome::AlreadyMember, 7, false)),
            ("a seed, long met and looked at", looked(seed(), SeedOutcome::AlreadyMember, 7, true)),
            ("a new hint", hint()),
            ("a hint, long silent", looked(hint(), SeedOutcome::Unreachable, 12, false)),
            ("a hint, long silent and looked at", looked(hint(), SeedOutcome::Unreachable, 12, true)),
        ]
    }

    #[test]
    fn seed_state_transitions() {
        use After::{Dropped, In, InProgress, MemberIn};
        let now = Instant::now();
        let failed = [In(100), In(800), In(30_000), In(30_000), In(100), In(120_000), In(120_000)];
        let table = [
            (Step::Due, [InProgress; 7]),
            (
                Step::Result(SeedOutcome::AlreadyMember),
                [MemberIn(5_000), MemberIn(5_000), MemberIn(120_000), MemberIn(120_000), Dropped, Dropped, Dropped],
            ),
            (
                Step::Result(SeedOutcome::Joined),
                [In(5_000), In(5_000), In(120_000), In(120_000), Dropped, Dropped, Dropped],
            ),
            (Step::Result(SeedOutcome::Refused), failed),
            (Step::Result(SeedOutcome::MemberDown), failed),
            (
                Step::Result(SeedOutcome::Unreachable),
                [In(100), In(800), In(6_000), In(6_000), In(100), In(120_000), In(120_000)],
            ),
            (Step::Loss, [In(0), In(400), MemberIn(5_000), InProgress, In(50), In(120_000), InProgress]),
            (Step::LossThenUnreachable, [In(100), In(800), In(5_000), In(5_000), In(100), In(120_000), In(120_000)]),
            (Step::HintsForgotten, [In(0), In(400), MemberIn(120_000), InProgress, Dropped, Dropped, Dropped]),
        ];
        for (step, row) in table {
            for ((state, mut seeds), expected) in states(now).into_iter().zip(row) {
                match step {
                    Step::Due => {
                        seeds.poll_due(now + Duration::from_mins(2));
                    }
                    Step::Result(outcome) => seeds.on_result(&1, outcome, 0.0, now),
                    Step::Loss => seeds.recheck_soon(now),
                    Step::LossThenUnreachable => {
                        seeds.recheck_soon(now);
                        seeds.on_result(&1, SeedOutcome::Unreachable, 0.0, now);
                    }
                    Step::HintsForgotten => {
                        seeds.retain_hints(|_| false);
                    }
                }
                assert_eq!(after(&seeds, now), expected, "{state}, {step:?}");
            }
        }
    }
}
