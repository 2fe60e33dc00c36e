//! The calls of a probe or to a service over time, and the figures of a period.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use starling_history::Counts;

/// The owner of a series. Probes sort first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    /// The attempts of a continuous probe, by their start.
    Probe(String),
    /// The calls of all programs to a service, by their end.
    Service(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Probe(name) => write!(f, "probe {name}"),
            Self::Service(name) => f.write_str(name),
        }
    }
}

/// Counts in slots of equal width. Empty slots take no space.
#[derive(Debug, Clone)]
pub struct CallSeries {
    /// In milliseconds.
    pub(crate) width: u64,
    /// By start.
    slots: BTreeMap<u64, Slot>,
}

#[derive(Debug, Clone, Default)]
struct Slot {
    counts: Counts,
    /// Cause of the first failure of a probe.
    failure: Option<String>,
}

/// The calls of a period, as their callers felt them.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Figures {
    /// Requests and connections.
    pub calls: u64,
    /// Calls that failed, were denied, or that the caller gave up.
    pub failed: u64,
    /// Attempts beyond the first.
    pub retries: u64,
    /// 0 to 1; `None` without calls.
    pub success: Option<f64>,
    /// Calls a second.
    pub rate: f64,
    /// In seconds, at most an eighth too high.
    pub p99: Option<f64>,
}

impl CallSeries {
    pub(crate) const fn new(width: u64) -> Self {
        Self { width, slots: BTreeMap::new() }
    }

    /// Adds to the slot that begins at `start`.
    pub(crate) fn add(&mut self, start: u64, counts: &Counts, failure: Option<String>) {
        let slot = self.slots.entry(start).or_default();
        slot.counts.add(counts);
        slot.counts.count_cancelled_as_abandoned();
        slot.failure = slot.failure.take().or(failure);
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The figures of the slots that lie wholly in a period, so that those of a neighbouring step do not count.
    pub fn figures(&self, period: &Range<u64>) -> Figures {
        let mut sum = Counts::default();
        self.within(period).for_each(|(_, slot)| sum.add(&slot.counts));
        // One slot is lost at the borders, unless they coincide with those of the slots.
        let phase = self.slots.keys().next().map_or(0, |start| start % self.width);
        let slots = (period.end.saturating_sub(phase) / self.width)
            .saturating_sub(period.start.saturating_sub(phase).div_ceil(self.width));
        let calls = sum.calls();
        let failed = sum.unsuccessful();
        Figures {
            calls,
            failed,
            retries: sum.retries,
            success: sum.success(),
            rate: calls as f64 * 1e3 / (slots.max(1) * self.width) as f64,
            p99: sum.quantile(0.99).map(|p99| p99.as_secs_f64()),
        }
    }

    /// The start and the cause of each slot with a failure.
    pub(crate) fn failures(&self, period: &Range<u64>) -> impl DoubleEndedIterator<Item = (u64, String)> {
        self.within(period).filter(|(_, slot)| slot.counts.unsuccessful() > 0).map(|(start, slot)| {
            let of_mesh =
                || slot.counts.errors().max_by_key(|(_, count)| *count).map(|(code, _)| code.as_str().to_owned());
            let other = if slot.counts.failures() > 0 { "status 5xx of the program" } else { "the caller gave up" };
            (start, slot.failure.clone().or_else(of_mesh).unwrap_or_else(|| other.to_owned()))
        })
    }

    /// The start of the first slot with a call that took longer than `limit`.
    pub(crate) fn first_slower(&self, period: &Range<u64>, limit: Duration) -> Option<u64> {
        self.within(period).find(|(_, slot)| slot.counts.quantile(1.0) > Some(limit)).map(|(start, _)| start)
    }

    fn within(&self, period: &Range<u64>) -> impl DoubleEndedIterator<Item = (u64, &Slot)> {
        let starts = period.start..(period.end + 1).saturating_sub(self.width).max(period.start);
        self.slots.range(starts).map(|(start, slot)| (*start, slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_at_the_borders_of_a_period_do_not_count() {
        let mut series = CallSeries::new(1_000);
        for (start, has_failed) in [(500, true), (1_500, false), (2_500, false), (3_500, true)] {
            series.add(start, &Counts::of_request(Duration::from_millis(1), has_failed), None);
        }
        for period in [1_000..4_000, 1_500..3_500] {
            let Figures { calls, success, rate, .. } = series.figures(&period);
            assert_eq!((calls, success, rate), (2, Some(1.0), 1.0));
        }
        assert_eq!(series.figures(&(1_600..1_700)).success, None);
    }

    #[test]
    fn request_that_the_caller_gave_up_has_failed() {
        let mut series = CallSeries::new(1_000);
        series.add(0, &Counts { requests: 4, cancelled: 1, ..Counts::default() }, None);
        assert_eq!(series.figures(&(0..1_000)).success, Some(0.75));
        assert_eq!(series.failures(&(0..1_000)).next(), Some((0, "the caller gave up".to_owned())));
    }

    #[test]
    fn calls_over_a_quota_are_unsuccessful() {
        let mut series = CallSeries::new(1_000);
        series.add(0, &starling_history::testing::errors(3, starling_proto::ErrorCode::Quota), None);

        assert_eq!(series.figures(&(0..1_000)).success, Some(0.0));
        assert_eq!(series.failures(&(0..1_000)).next(), Some((0, "quota".to_owned())));
    }
}
