//! The requests of an edge that wait for their response, by the second in which they began.
//!
//! The counters are shared by seconds that are `SLOTS` apart. A cohort is the group of waiting requests that began in one
//! second; `sample` derives the cohorts from the counters.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use parking_lot::Mutex;

/// Number of counters. Seconds share them in rotation.
const SLOTS: usize = 8;
/// Maximum number of seconds whose requests are told apart. Later ones count for the last of them.
const MAX_COHORTS: usize = 128;

/// Counts waiting requests. A request costs one atomic addition when it begins, and one when it ends.
#[derive(Debug)]
pub(crate) struct WaitingRequests {
    created: Instant,
    slots: [AtomicU32; SLOTS],
    /// The requests that waited at the last [`Self::sample`], by the second in which they began.
    cohorts: Mutex<BTreeMap<u64, u64>>,
}

impl WaitingRequests {
    pub(crate) fn new(now: Instant) -> Self {
        Self { created: now, slots: Default::default(), cohorts: Mutex::default() }
    }

    #[inline]
    pub(crate) fn add(&self, started: Instant) {
        self.slot(self.second(started)).fetch_add(1, Relaxed);
    }

    #[inline]
    pub(crate) fn remove(&self, started: Instant) {
        self.slot(self.second(started)).fetch_sub(1, Relaxed);
    }

    /// Returns the number of waiting requests, and notes when they began. Call it each second while there are any.
    pub(crate) fn sample(&self, now: Instant) -> u64 {
        let now = self.second(now);
        let mut cohorts = self.cohorts.lock();
        let mut unexplained = self.slots.each_ref().map(|slot| u64::from(slot.load(Relaxed)));
        let total = unexplained.iter().sum();

        // Of the seconds that share a counter, the oldest keeps its requests: those of a later one usually end first.
        cohorts.retain(|second, count| {
            let unexplained = &mut unexplained[slot_of(*second)];
            *count = (*count).min(*unexplained);
            *unexplained -= *count;
            *count > 0
        });

        // The requests that no known cohort explains began in the latest past second of their counter.
        for second in now.saturating_sub(SLOTS as u64 - 1)..now {
            let count = unexplained[slot_of(second)];
            let same_slot = cohorts.keys().rfind(|earlier| slot_of(**earlier) == slot_of(second)).copied();
            let second = if cohorts.len() < MAX_COHORTS { second } else { same_slot.unwrap_or(second) };
            if count > 0 {
                *cohorts.entry(second).or_default() += count;
            }
        }
        total
    }

    /// The requests of the last sample that have waited for a second or more, as pairs of whole seconds and number of
    /// requests.
    pub(crate) fn hanging(&self, now: Instant) -> Vec<(u64, u64)> {
        let now = self.second(now);
        let cohorts = self.cohorts.lock();
        let waits = cohorts.iter().map(|(second, count)| (now.saturating_sub(second + 1), *count));
        waits.filter(|(seconds, _)| *seconds > 0).collect()
    }

    fn second(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.created).as_secs()
    }

    fn slot(&self, second: u64) -> &AtomicU32 {
        &self.slots[slot_of(second)]
    }
}

fn slot_of(second: u64) -> usize {
    usize::try_from(second % SLOTS as u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn hanging_requests_keep_their_age_beside_short_ones() {
        let zero = Instant::now();
        let at = |second: u64| zero + Duration::from_millis(second * 1_000 + 500);
        let waiting = WaitingRequests::new(zero);

        for second in 0..100 {
            if [3, 11, 40].contains(&second) {
                waiting.add(at(second));
            }
            waiting.add(at(second));
            waiting.sample(at(second));
            waiting.remove(at(second));
        }
        assert_eq!(waiting.sample(at(100)), 3);
        assert_eq!(waiting.hanging(at(100)), [(96, 1), (88, 1), (59, 1)]);

        waiting.remove(at(40));
        waiting.sample(at(101));
        assert_eq!(waiting.hanging(at(101)), [(97, 1), (89, 1)]);
    }
}
