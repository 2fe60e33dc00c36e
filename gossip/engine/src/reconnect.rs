//! The schedule for contacting members that are down.
//!
//! A dial is an attempt to exchange states over QUIC. An announce is a single SWIM datagram, and is much cheaper.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use starling_proto::NodeId;

use crate::Timings;

/// In a mesh above this size each member dials less often: a down member need not be dialed by everyone at the full
/// rate.
const FULL_RATE_MEMBERS: u32 = 8;
/// Minimum time between two dials, however many members are down. A failed dial takes a second or more.
const DIAL_SPACING: Duration = Duration::from_millis(250);
/// A down member receives an announce from some member about this often, whatever the size of the mesh.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(400);

/// When to contact members that are down. Each is dialed often at first and seldom later, with jitter, so that both
/// sides of a partition do not dial in step. In addition a random one receives an announce at a steady rate: a
/// partition of an hour heals as fast as one of ten seconds.
#[derive(Debug, Default)]
pub(crate) struct ReconnectSchedule {
    down: BTreeMap<NodeId, DownMember>,
    /// Time of the next dial of each member.
    due: BTreeSet<(Instant, NodeId)>,
    last_dial: Option<Instant>,
    next_announce: Option<Instant>,
}

#[derive(Debug)]
struct DownMember {
    since: Instant,
    next: Instant,
}

impl ReconnectSchedule {
    /// A member went down. `up` counts the members that are up, this one included. The first dials are spread over one
    /// interval, so that members that fail together are not dialed by everyone at once.
    pub(crate) fn on_down(&mut self, node: NodeId, up: usize, timings: &Timings, rng: &mut StdRng, now: Instant) {
        let mut spread = |period: Duration| now + rng.random_range(timings.fast_reconnect_interval / 2..=period);
        let next = spread(dial_interval(up, timings));
        let next_announce = spread(announce_interval(up, timings));
        if let Entry::Vacant(vacant) = self.down.entry(node) {
            vacant.insert(DownMember { since: now, next });
            self.due.insert((next, node));
        }
        self.next_announce.get_or_insert(next_announce);
    }

    /// The member is up, left, or is no longer listed. True if it was down.
    pub(crate) fn remove(&mut self, node: NodeId) -> bool {
        let removed = self.down.remove(&node);
        if let Some(member) = &removed {
            self.due.remove(&(member.next, node));
        }
        if self.down.is_empty() {
            self.next_announce = None;
        }
        removed.is_some()
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.next_dial().into_iter().chain(self.next_announce).min()
    }

    fn next_dial(&self) -> Option<Instant> {
        let (due, _) = *self.due.first()?;
        Some(self.last_dial.map_or(due, |last| due.max(last + DIAL_SPACING)))
    }

    /// The member to dial now. Members that went down recently go first, because they are more likely to return.
    pub(crate) fn take_due(&mut self, up: usize, timings: &Timings, rng: &mut StdRng, now: Instant) -> Option<NodeId> {
        if self.next_dial()? > now {
            return None;
        }

        let is_recent = |member: &DownMember| now.duration_since(member.since) < timings.fast_reconnect_period;
        let due = self.down.iter_mut().filter(|(_, member)| member.next <= now);
        let (&node, member) = due.min_by_key(|(_, member)| (!is_recent(member), member.next))?;

        let period = if is_recent(member) { dial_interval(up, timings) } else { timings.reconnect_interval };
        self.due.remove(&(member.next, node));
        member.next = now + period.mul_f64(rng.random_range(0.8..1.2));
        self.due.insert((member.next, node));
        self.last_dial = Some(now);
        Some(node)
    }

    /// The member to send an announce to now.
    pub(crate) fn take_announce(
        &mut self,
        up: usize,
        timings: &Timings,
        rng: &mut StdRng,
        now: Instant,
    ) -> Option<NodeId> {
        if self.next_announce? > now {
            return None;
        }

        self.next_announce = Some(now + announce_interval(up, timings).mul_f64(rng.random_range(0.8..1.2)));
        self.down.keys().copied().choose(rng)
    }
}

/// Time between two dials of a member that went down recently.
fn dial_interval(up: usize, timings: &Timings) -> Duration {
    let share = u32::try_from(up).unwrap_or(u32::MAX).div_ceil(FULL_RATE_MEMBERS).max(1);
    timings.fast_reconnect_interval.saturating_mul(share).min(timings.reconnect_interval)
}

/// Time between two announces of this node.
fn announce_interval(up: usize, timings: &Timings) -> Duration {
    let period = ANNOUNCE_INTERVAL.saturating_mul(u32::try_from(up).unwrap_or(u32::MAX));
    period.clamp(timings.fast_reconnect_interval, timings.reconnect_interval)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    /// Dials and announces to one member: in the first minute, and in the 100 s after it.
    fn tries(up: usize) -> [[usize; 2]; 2] {
        let timings = Timings::default();
        let mut rng = StdRng::seed_from_u64(1);
        let mut schedule = ReconnectSchedule::default();
        let start = Instant::now();
        let node = NodeId::from_public_key(b"a");
        schedule.on_down(node, up, &timings, &mut rng, start);
        let mut tries = [[0; 2]; 2];
        while let Some(at) = schedule.next().filter(|at| *at < start + Duration::from_secs(160)) {
            let part = usize::from(at >= start + Duration::from_mins(1));
            tries[0][part] += usize::from(schedule.take_due(up, &timings, &mut rng, at).is_some());
            tries[1][part] += usize::from(schedule.take_announce(up, &timings, &mut rng, at).is_some());
        }
        schedule.remove(node);
        assert_eq!(schedule.next(), None);
        tries
    }

    #[test]
    fn down_member_is_dialed_every_second_for_a_minute_then_every_ten() {
        let [[first, later], _] = tries(5);
        assert!((50..=75).contains(&first), "{first}");
        assert!((8..=13).contains(&later), "{later}");
    }

    #[test]
    fn announce_rate_per_down_member_does_not_depend_on_mesh_size() {
        let [_, [first, later]] = tries(5);
        assert!((25..=38).contains(&first), "{first}");
        assert!((42..=62).contains(&later), "{later}");
        let [[dialed, _], [announced, _]] = tries(250);
        assert!(dialed <= 8 && announced <= 8, "{dialed} {announced}");
    }

    #[test]
    fn many_down_members_get_four_dials_a_second_and_do_not_delay_a_new_one() {
        let timings = Timings::default();
        let mut rng = StdRng::seed_from_u64(1);
        let mut schedule = ReconnectSchedule::default();
        let start = Instant::now();
        for n in 0..400_u32 {
            schedule.on_down(NodeId::from_public_key(&n.to_be_bytes()), 5, &timings, &mut rng, start);
        }

        let mut dials_until = |schedule: &mut ReconnectSchedule, seconds| {
            let mut dialed = Vec::new();
            while let Some(at) = schedule.next_dial().filter(|at| *at < start + Duration::from_secs(seconds)) {
                dialed.extend(schedule.take_due(5, &timings, &mut rng, at));
            }
            dialed
        };
        let dialed = dials_until(&mut schedule, 110);
        assert!(dialed.len() <= 4 * 110, "{}", dialed.len());
        assert_eq!(BTreeSet::from_iter(dialed).len(), 400);

        let new = NodeId::from_public_key(b"new");
        schedule.on_down(new, 5, &timings, &mut StdRng::seed_from_u64(2), start + Duration::from_secs(110));
        assert!(dials_until(&mut schedule, 112).contains(&new));
    }

    #[test]
    fn first_dials_of_all_members_are_spread() {
        let timings = Timings::default();
        let start = Instant::now();
        let node = NodeId::from_public_key(b"a");
        let firsts = |up: usize| {
            let mut rng = StdRng::seed_from_u64(1);
            let mut firsts: Vec<_> = (0..up)
                .map(|_| {
                    let mut schedule = ReconnectSchedule::default();
                    schedule.on_down(node, up, &timings, &mut rng, start);
                    schedule.next().expect("it is down") - start
                })
                .collect();
            firsts.sort_unstable();
            firsts
        };
        assert!(firsts(5).iter().all(|first| *first <= timings.fast_reconnect_interval));
        let many = firsts(250);
        let busiest = many.iter().map(|from| {
            many.iter().filter(|at| (*from..=*from + timings.fast_reconnect_interval).contains(at)).count()
        });
        assert!(busiest.max() < Some(75), "{many:?}");
        assert!(many[249] <= timings.reconnect_interval);
    }

    #[derive(Debug, Clone, Copy)]
    enum Step {
        Down,
        Gone,
        /// At the time of the next dial, at the time of the next announce, and before either.
        Dial,
        Announce,
        TooEarly,
    }

    /// What a step did, and when the next dial is due.
    #[derive(Debug, PartialEq, Eq)]
    enum After {
        /// The member is not down.
        Never,
        /// Nothing changed.
        Same,
        /// An announce is sent; the next dial is unchanged.
        Announced,
        /// A dial is made; the next one is due within 1.2 s, or in about 10 s.
        Soon,
        Late,
    }

    /// A member that is up, just went down, was down for 30 s, and for 120 s; each with the time just before the next
    /// attempt.
    fn states(
        node: NodeId,
        timings: &Timings,
        rng: &mut StdRng,
        start: Instant,
    ) -> [(&'static str, ReconnectSchedule, Instant); 4] {
        [("up", None), ("just down", Some(0)), ("down for 30 s", Some(30)), ("down for 120 s", Some(120))].map(
            |(name, seconds)| {
                let mut schedule = ReconnectSchedule::default();
                let Some(seconds) = seconds else { return (name, schedule, start) };
                schedule.on_down(node, 5, timings, rng, start);
                while let Some(at) = schedule.next().filter(|at| *at < start + Duration::from_secs(seconds)) {
                    schedule.take_due(5, timings, rng, at);
                    schedule.take_announce(5, timings, rng, at);
                }
                let now = schedule.next().and_then(|at| at.checked_sub(Duration::from_millis(1))).expect("it is down");
                (name, schedule, now)
            },
        )
    }

    #[test]
    fn reconnect_state_transitions() {
        use After::{Announced, Late, Never, Same, Soon};
        let table = [
            (Step::Down, [Soon, Same, Same, Same]),
            (Step::Gone, [Never, Never, Never, Never]),
            (Step::Dial, [Never, Soon, Soon, Late]),
            (Step::Announce, [Never, Announced, Announced, Announced]),
            (Step::TooEarly, [Never, Same, Same, Same]),
        ];
        let node = NodeId::from_public_key(b"a");
        let timings = Timings::default();
        let start = Instant::now();
        let mut rng = StdRng::seed_from_u64(1);
        for (step, row) in table {
            let states = states(node, &timings, &mut rng, start);
            for ((state, mut schedule, now), expected) in states.into_iter().zip(row) {
                let dial = |schedule: &ReconnectSchedule| schedule.down.get(&node).map(|member| member.next);
                let before = dial(&schedule);
                let mut at = now;
                let mut announced = None;
                match step {
                    Step::Down => schedule.on_down(node, 5, &timings, &mut rng, now),
                    Step::Gone => _ = schedule.remove(node),
                    Step::Dial => {
                        at = before.unwrap_or(now);
                        let dialed = schedule.take_due(5, &timings, &mut rng, at);
                        assert_eq!(dialed, before.map(|_| node), "{state}");
                    }
                    Step::Announce => {
                        at = schedule.next_announce.unwrap_or(now);
                        announced = schedule.take_announce(5, &timings, &mut rng, at);
                    }
                    Step::TooEarly => {
                        assert_eq!(schedule.take_due(5, &timings, &mut rng, now), None);
                        assert_eq!(schedule.take_announce(5, &timings, &mut rng, now), None);
                    }
                }
                let after = match dial(&schedule) {
                    None => Never,
                    Some(next) if Some(next) == before => announced.map_or(Same, |_| Announced),
                    Some(next) if next <= at + Duration::from_millis(1_200) => Soon,
                    Some(next) => {
                        assert!((at + Duration::from_secs(8)..at + Duration::from_secs(12)).contains(&next));
                        Late
                    }
                };
                assert_eq!(after, expected, "{state}, {step:?}");
                let tried = (schedule.due.len(), schedule.next_announce.is_some());
                assert_eq!(tried, (schedule.down.len(), !schedule.down.is_empty()), "{state}, {step:?}");
            }
        }
    }
}
