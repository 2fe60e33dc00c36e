//! Counters over the last seconds, and the time origin by which atomics hold times.

use std::time::{Duration, Instant};

use crate::sync::AtomicU64;
use crate::sync::Ordering::SeqCst;

/// Length of a [`SlidingWindow`] in seconds, the current one included.
pub(crate) const SECONDS: u64 = 10;
const SLOTS: usize = 10;

/// One value of 44 bits for each of the last ten seconds, 0 at first. Shared by threads without a lock; eighty bytes.
///
/// Each is stored as `| number of the second: 20 bits | value: 44 bits |`. Numbers wrap after 12 days; a value that old is
/// misread only if nothing was stored in between.
#[derive(Debug)]
pub(crate) struct SecondValues([AtomicU64; SLOTS]);

const NUMBER_SHIFT: u32 = 44;
const MAX_VALUE: u64 = (1 << NUMBER_SHIFT) - 1;

const fn empty(number: u64) -> u64 {
    number << NUMBER_SHIFT
}

impl SecondValues {
    pub(crate) fn new() -> Self {
        // The initial numbers never match their slot, so all slots count as old.
        Self(std::array::from_fn(|at| AtomicU64::new(empty(at as u64 + 1))))
    }

    /// The value of the second with this number on the timeline; 0 if its slot holds another second.
    pub(crate) fn get(&self, number: u64) -> u64 {
        let word = self.slot(number).load(SeqCst);
        if word & !MAX_VALUE == empty(number) { word & MAX_VALUE } else { 0 }
    }

    /// Values of the ten seconds up to this one.
    pub(crate) fn recent(&self, number: u64) -> impl Iterator<Item = u64> {
        (number.saturating_sub(SECONDS - 1)..=number).map(|number| self.get(number))
    }

    /// Changes the value of a second. False if `change` returns `None`.
    pub(crate) fn update(&self, number: u64, change: impl Fn(u64) -> Option<u64>) -> bool {
        let change = |word| {
            let value = if word & !MAX_VALUE == empty(number) { word & MAX_VALUE } else { 0 };
            change(value).map(|value| empty(number) | value)
        };
        self.slot(number).try_update(SeqCst, SeqCst, change).is_ok()
    }

    fn slot(&self, number: u64) -> &AtomicU64 {
        // Below 10.
        #[allow(clippy::cast_possible_truncation)]
        &self.0[(number % SECONDS) as usize]
    }
}

/// Counts over a sliding window of ten seconds: a total, and a marked subset. Exact, also with concurrent updates.
#[derive(Debug)]
pub(crate) struct SlidingWindow {
    timeline: Timeline,
    seconds: SecondValues,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Counts {
    pub(crate) total: u64,
    pub(crate) marked: u64,
}

/// One second: `| marked: 20 bits | total: 24 bits |`. Counts saturate.
#[derive(Clone, Copy)]
struct Second(u64);

impl Second {
    const MAX_TOTAL: u64 = (1 << 24) - 1;
    const MAX_MARKED: u64 = (1 << 20) - 1;

    const fn total(self) -> u64 {
        self.0 & Self::MAX_TOTAL
    }

    const fn marked(self) -> u64 {
        self.0 >> 24
    }

    const fn with_total(self) -> Self {
        if self.total() < Self::MAX_TOTAL { Self(self.0 + 1) } else { self }
    }

    const fn with_marked(self) -> Option<Self> {
        if self.marked() < Self::MAX_MARKED { Some(Self(self.0 + (1 << 24))) } else { None }
    }

    const fn without_marked(self) -> Option<Self> {
        if self.marked() > 0 { Some(Self(self.0 - (1 << 24))) } else { None }
    }
}

impl SlidingWindow {
    pub(crate) fn new(timeline: Timeline) -> Self {
        Self { timeline, seconds: SecondValues::new() }
    }

    /// Adds one to the total.
    pub(crate) fn add(&self, now: Instant) {
        self.add_in(self.timeline.seconds(now));
    }

    /// Like [`Self::add`], for a second of the timeline.
    pub(crate) fn add_in(&self, second: u64) {
        self.update(second, |second| Some(second.with_total()));
    }

    /// Adds one to the marked subset. False, and nothing counted, at the maximum of a million a second.
    pub(crate) fn mark(&self, now: Instant) -> bool {
        self.mark_in(self.timeline.seconds(now))
    }

    /// Like [`Self::mark`], for a second of the timeline.
    pub(crate) fn mark_in(&self, second: u64) -> bool {
        self.update(second, Second::with_marked)
    }

    /// Takes one out of the marked subset in this second.
    pub(crate) fn unmark(&self, now: Instant) {
        self.update(self.timeline.seconds(now), Second::without_marked);
    }

    /// Counts of the last ten seconds.
    pub(crate) fn counts(&self, now: Instant) -> Counts {
        self.counts_in(self.timeline.seconds(now))
    }

    /// Was anything counted in the last ten seconds? Most windows are never used, which one pass over the slots shows.
    pub(crate) fn is_used(&self, now: Instant) -> bool {
        self.seconds.0.iter().any(|second| Second(second.load(SeqCst)).total() > 0) && self.counts(now).total > 0
    }

    /// Counts of the ten seconds up to this second of the timeline.
    pub(crate) fn counts_in(&self, number: u64) -> Counts {
        self.seconds.recent(number).map(Second).fold(Counts::default(), |sum, second| Counts {
            total: sum.total + second.total(),
            marked: sum.marked + second.marked(),
        })
    }

    pub(crate) fn clear_in(&self, number: u64) {
        for second in number.saturating_sub(SECONDS - 1)..=number {
            self.seconds.update(second, |_| Some(0));
        }
    }

    fn update(&self, number: u64, change: impl Fn(Second) -> Option<Second>) -> bool {
        self.seconds.update(number, |bits| change(Second(bits)).map(|second| second.0))
    }
}

/// Monotonic time origin of one node, so that atomics can hold times as nanoseconds. 64 bits last 584 years.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeline {
    origin: Instant,
}

impl Timeline {
    /// A timeline that begins at `origin`.
    #[must_use]
    pub const fn starting(origin: Instant) -> Self {
        Self { origin }
    }

    /// Nanoseconds from the origin to `now`, at least 1, since 0 means "never". An earlier `now` counts as the origin.
    #[must_use]
    pub fn nanos(&self, now: Instant) -> u64 {
        nanos(now.saturating_duration_since(self.origin)).max(1)
    }

    /// Whole seconds from the origin to `now`.
    #[must_use]
    pub fn seconds(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.origin).as_secs()
    }
}

/// A duration in nanoseconds, saturating after 584 years.
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::epoch;

    #[test]
    fn counts_saturate_without_overflow() {
        let full = Second(Second::MAX_TOTAL | Second::MAX_MARKED << 24);
        assert_eq!(full.with_total().0, full.0);
        assert!(full.with_marked().is_none());
        assert!(full.total() == Second::MAX_TOTAL && full.marked() == Second::MAX_MARKED);
        assert!(Second(0).without_marked().is_none());
    }

    #[test]
    fn counting_continues_after_clear() {
        let start = epoch();
        let window = SlidingWindow::new(Timeline::starting(start));
        let at = |seconds| start + Duration::from_secs(seconds);
        (0..15).for_each(|second| window.add(at(second)));
        window.clear_in(14);
        assert_eq!(window.counts(at(14)), Counts::default());
        window.add(at(14));
        assert_eq!(window.counts(at(20)), Counts { total: 1, marked: 0 });
    }

    proptest! {
        /// Compared with a list of all events.
        #[test]
        fn counts_match_the_model(steps in prop::collection::vec((0u64..4_000, 0usize..5, 0usize..5), 1..40)) {
            let start = epoch();
            let window = SlidingWindow::new(Timeline::starting(start));
            let mut all = Vec::new();
            let mut some = Vec::new();
            let mut millis = 0;
            for (pause, of_all, of_some) in steps {
                millis += pause;
                let now = start + Duration::from_millis(millis);
                (0..of_all).for_each(|_| window.add(now));
                (0..of_some).for_each(|_| assert!(window.mark(now)));
                all.extend(std::iter::repeat_n(millis / 1_000, of_all));
                some.extend(std::iter::repeat_n(millis / 1_000, of_some));
                let recent = |list: &[u64]| list.iter().filter(|at| **at + SECONDS > millis / 1_000).count() as u64;
                prop_assert_eq!(window.counts(now), Counts { total: recent(&all), marked: recent(&some) });
                prop_assert_eq!(window.is_used(now), recent(&all) > 0);
            }
        }
    }

    #[test]
    fn time_before_the_origin_counts_as_the_origin() {
        let origin = crate::testing::epoch();
        let later = origin + Duration::from_secs(3);
        assert_eq!(Timeline::starting(later).nanos(origin), 1);
        assert_eq!(Timeline::starting(origin).nanos(later), 3_000_000_000);
        assert_eq!(Timeline::starting(origin).seconds(later), 3);
    }
}
