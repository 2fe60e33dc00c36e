//! The calls of a probe or to a service over time, and the figures of a period.
//!
//! A slot has the counts of a short time: 100 ms for a probe, 1 s for a service. A call is served in a period if it
//! succeeds before the period ends. It is stalled if it has waited unusually long by then; `MIN_STALL` has the rule.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;
use starling_history::Counts;
use starling_proto::duration::whole_millis;

/// Width of the slots of a probe's series, in milliseconds.
const PROBE_SLOT_WIDTH: u64 = 100;
/// A call that is under way at the end of a step is stalled if it has waited both this long and `STALL_FACTOR` times as
/// long as the slowest call that the step has served.
const MIN_STALL: Duration = Duration::from_secs(1);
const STALL_FACTOR: u32 = 2;
/// A TCP service may be frozen if it has responded to nothing for this time before the end of a period, in milliseconds.
const FINAL_SILENCE: u64 = 5_000;

/// The owner of a series. Probes sort first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    /// The attempts of a continuous probe, by their start.
    Probe(String),
    /// The calls of all programs to a service, by their end. A period also has those that began in it and took longer.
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
    /// A call counts in the slot in which it ends, not in that of its start.
    counts_at_end: bool,
    /// Calls that have never ended, by their start.
    hanging: Vec<(u64, Counts)>,
}

#[derive(Debug, Clone, Default)]
struct Slot {
    counts: Counts,
    /// Cause of the first failure of a probe.
    failure: Option<String>,
    /// The time at which the first successful attempt of a probe has ended.
    first_success: Option<u64>,
    /// The time at which the first failed attempt of a probe has ended.
    first_failure: Option<u64>,
    /// The longest latency of a call that is known to have succeeded.
    slowest_success: Duration,
    /// The longest latency of an attempt of a probe, whatever its result.
    slowest_attempt: Duration,
}

impl Slot {
    fn successes(&self) -> u64 {
        self.counts.calls() - self.counts.unsuccessful()
    }
}

/// Statistics of the calls of a period, from the callers' point of view.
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
    /// In seconds, at most an eighth too high. For TCP, that of the response times within connections.
    pub p99: Option<f64>,
}

/// The calls of a period that were served before its end.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Served {
    pub(crate) calls: u64,
    /// The start of the first slot with such a call.
    pub(crate) first: Option<u64>,
}

impl CallSeries {
    /// For the attempts of a probe.
    pub(crate) const fn of_probe() -> Self {
        Self { width: PROBE_SLOT_WIDTH, slots: BTreeMap::new(), counts_at_end: false, hanging: Vec::new() }
    }

    /// For the seconds that nodes report.
    pub(crate) const fn of_service() -> Self {
        Self { width: 1_000, slots: BTreeMap::new(), counts_at_end: true, hanging: Vec::new() }
    }

    /// Adds to the slot that begins at `start`.
    pub(crate) fn add(&mut self, start: u64, counts: &Counts) {
        let slot = self.slots.entry(start).or_default();
        slot.counts.add(counts);
        slot.counts.count_cancelled_as_abandoned();

        if counts.unsuccessful() == 0 && counts.cancelled == 0 {
            slot.slowest_success = slot.slowest_success.max(counts.quantile(1.0).unwrap_or_default());
        }
    }

    /// Adds an attempt of a probe, with the cause of its failure.
    pub(crate) fn add_attempt(&mut self, start: u64, latency: Duration, failure: Option<String>) {
        let slot = self.slots.entry(start / self.width * self.width).or_default();
        slot.counts.add(&Counts::of_request(latency, failure.is_some()));

        let end = start + whole_millis(latency);
        let first_end = if failure.is_some() { &mut slot.first_failure } else { &mut slot.first_success };
        *first_end = Some(first_end.map_or(end, |first| first.min(end)));

        slot.slowest_attempt = slot.slowest_attempt.max(latency);
        if failure.is_none() {
            slot.slowest_success = slot.slowest_success.max(latency);
        }
        slot.failure = slot.failure.take().or(failure);
    }

    /// Adds calls that began at `start`, and still had no response when the recording ended.
    pub(crate) fn add_hanging(&mut self, start: u64, counts: Counts) {
        self.hanging.push((start, counts));
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The figures of the slots that lie wholly in a period, so that those of a neighbouring step do not count.
    pub fn figures(&self, period: &Range<u64>) -> Figures {
        self.figures_with(period, Counts::default())
    }

    /// Like [`Self::figures`], with the calls that were under way at the end of the period. Those that were stalled have
    /// failed, even if they succeeded later.
    pub fn figures_of_step(&self, period: &Range<u64>) -> Figures {
        self.figures_with(period, self.unfinished(period, self.stall_time(period), Duration::ZERO))
    }

    /// The time for which a call must have waited at the end of a period to count as stalled.
    pub(crate) fn stall_time(&self, period: &Range<u64>) -> Duration {
        let slowest = self.served_slots(period).map(|(_, slot)| slot.slowest_success).max().unwrap_or_default();
        stall_time_for(slowest)
    }

    /// Like [`Self::stall_time`], but compared with the median latency, which a few slow calls do not raise.
    pub(crate) fn usual_stall_time(&self, period: &Range<u64>) -> Duration {
        let served = self.served_slots(period).filter(|(_, slot)| slot.successes() > 0);
        let mut latencies: Vec<_> = served.map(|(_, slot)| slot.slowest_success).collect();
        latencies.sort_unstable();

        let median = latencies.get(latencies.len().saturating_sub(1) / 2).copied().unwrap_or_default();
        stall_time_for(median)
    }

    /// The counts to add for the calls that were under way at the end of a period. Calls that had waited for `stall` have
    /// failed. Calls that began within `grace` of the end count only if they have never ended.
    pub(crate) fn unfinished(&self, period: &Range<u64>, stall: Duration, grace: Duration) -> Counts {
        if self.counts_at_end {
            return self.ended_later(period, stall, grace);
        }

        let early = period.start..period.end.saturating_sub(whole_millis(stall));
        let stalled = self.within(&early).filter(|(_, slot)| slot.first_success > Some(period.end));
        Counts { failed: stalled.map(|(_, slot)| slot.successes()).sum(), ..Counts::default() }
    }

    /// The calls that began before the end of a period, and ended after it or never. Their latency tells when they began.
    fn ended_later(&self, period: &Range<u64>, stall: Duration, grace: Duration) -> Counts {
        let mut sum = Counts::default();
        if period.end < period.start + self.width {
            return sum;
        }

        // A call may have begun up to a slot earlier than its latency shows, and in doubt it counts.
        let grace = grace.saturating_sub(Duration::from_millis(self.width));
        for (start, slot) in self.slots.range(self.starts_within(period).end..) {
            let since_end = Duration::from_millis(start + self.width - period.end);
            let mut calls = slot.counts.slower_than(since_end + grace);
            calls.failed = calls.failed.max(slot.counts.slower_than(since_end + stall).requests);
            sum.add(&calls);
        }

        for (_, counts) in self.hanging.iter().filter(|(start, _)| *start < period.end) {
            sum.add(counts);
        }
        sum
    }

    /// The longest time that a call has waited within a period. A call to a service counts if it succeeded after `deadline`.
    pub(crate) fn longest_wait(&self, period: &Range<u64>, deadline: u64) -> Duration {
        let wait = |(start, slot): (u64, &Slot)| {
            if self.counts_at_end {
                (start >= deadline).then_some(slot.slowest_success)
            } else {
                Some(slot.slowest_attempt.min(Duration::from_millis(period.end - start)))
            }
        };
        self.within(period).filter_map(wait).max().unwrap_or_default()
    }

    /// Whether a TCP service that responds at other times has accepted connections in a period and sent nothing, or has
    /// stopped responding before its end.
    pub(crate) fn is_silent(&self, period: &Range<u64>) -> bool {
        let only_accepts = |sum: &Counts| sum.connections > 0 && sum.requests == 0 && sum.bytes_out == 0;
        let can_respond = self.slots.values().any(|slot| !slot.counts.response_times.is_empty());

        // Connections without data may be a probe of the port, after the last real client has left.
        let last = self.sum(&(period.end.saturating_sub(FINAL_SILENCE).max(period.start)..period.end));
        let has_stopped = only_accepts(&last) && last.bytes_in > 0;

        can_respond && (only_accepts(&self.sum(period)) || has_stopped)
    }

    /// Counts the calls that were served in a period. An attempt that succeeds only after the period does not count.
    pub(crate) fn served(&self, period: &Range<u64>) -> Served {
        let mut served = Served::default();
        for (start, slot) in self.served_slots(period) {
            let calls = slot.successes();
            served.calls += calls;
            if calls > 0 && served.first.is_none() {
                served.first = Some(start);
            }
        }
        served
    }

    fn served_slots(&self, period: &Range<u64>) -> impl Iterator<Item = (u64, &Slot)> {
        self.within(period).filter(|(_, slot)| slot.first_success.is_none_or(|end| end <= period.end))
    }

    /// The figures of a period, with the further counts in `sum`.
    fn figures_with(&self, period: &Range<u64>, mut sum: Counts) -> Figures {
        sum.add(&self.sum(period));

        // One slot is lost at the borders, unless they coincide with those of the slots.
        let phase = self.slots.keys().next().map_or(0, |start| start % self.width);
        let slots = (period.end.saturating_sub(phase) / self.width)
            .saturating_sub(period.start.saturating_sub(phase).div_ceil(self.width));
        let calls = sum.calls();
        Figures {
            calls,
            failed: sum.unsuccessful(),
            retries: sum.retries,
            success: sum.success(),
            rate: calls as f64 * 1e3 / (slots.max(1) * self.width) as f64,
            p99: sum.shown_quantile(0.99).map(|p99| p99.as_secs_f64()),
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

    /// The last of [`Self::failures`], without the attempts that began within `grace` of the period's end and failed after it.
    pub(crate) fn last_failure(&self, period: &Range<u64>, grace: Duration) -> Option<(u64, String)> {
        let grace_start = period.end.saturating_sub(whole_millis(grace));
        let is_excused = |start: u64| start >= grace_start && self.slots[&start].first_failure > Some(period.end);

        self.failures(period).rfind(|(start, _)| !is_excused(*start))
    }

    /// The start of the first slot with a call that took longer than `limit`.
    pub(crate) fn first_slower(&self, period: &Range<u64>, limit: Duration) -> Option<u64> {
        self.within(period).find(|(_, slot)| slot.counts.shown_quantile(1.0) > Some(limit)).map(|(start, _)| start)
    }

    fn sum(&self, period: &Range<u64>) -> Counts {
        let mut sum = Counts::default();
        self.within(period).for_each(|(_, slot)| sum.add(&slot.counts));
        sum
    }

    fn within(&self, period: &Range<u64>) -> impl DoubleEndedIterator<Item = (u64, &Slot)> {
        self.slots.range(self.starts_within(period)).map(|(start, slot)| (*start, slot))
    }

    /// The start times of the slots that lie wholly in a period.
    fn starts_within(&self, period: &Range<u64>) -> Range<u64> {
        period.start..(period.end + 1).saturating_sub(self.width).max(period.start)
    }
}

fn stall_time_for(latency: Duration) -> Duration {
    MIN_STALL.max(latency * STALL_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_at_the_borders_of_a_period_do_not_count() {
        let mut series = CallSeries::of_service();
        for (start, has_failed) in [(500, true), (1_500, false), (2_500, false), (3_500, true)] {
            series.add(start, &Counts::of_request(Duration::from_millis(1), has_failed));
        }
        for period in [1_000..4_000, 1_500..3_500] {
            let Figures { calls, success, rate, .. } = series.figures(&period);
            assert_eq!((calls, success, rate), (2, Some(1.0), 1.0));
        }
        assert_eq!(series.figures(&(1_600..1_700)).success, None);
    }

    #[test]
    fn call_counts_for_the_step_in_which_it_hung() {
        let mut series = CallSeries::of_service();
        for start in (0..30_000).step_by(1_000) {
            series.add(start, &Counts::of_request(Duration::from_millis(20), false));
        }
        // It began at 7.5 s.
        series.add(15_000, &Counts::of_request(Duration::from_secs(8), true));
        series.add_hanging(22_000, Counts::of_hanging(2, Duration::from_secs(40), false));

        let [before, during, after, last] =
            [0..5_000, 5_000..10_000, 16_000..20_000, 20_000..25_000].map(|period| series.figures_of_step(&period));
        assert_eq!([before.failed, during.failed, after.failed, last.failed], [0, 1, 0, 2]);
        assert!(before.p99 < Some(0.1) && during.p99 >= Some(8.0) && last.p99 >= Some(40.0));
    }

    #[test]
    fn calls_to_a_service_that_succeed_only_after_a_stall_have_failed_in_its_step() {
        let mut series = CallSeries::of_service();
        series.add(0, &Counts::of_request(Duration::from_millis(20), false));
        series.add(10_000, &Counts::of_request(Duration::from_secs(8), false));

        assert_eq!(series.figures_of_step(&(0..10_000)).success, Some(0.5));
        assert_eq!(series.figures_of_step(&(10_000..20_000)).success, Some(1.0));
    }

    #[test]
    fn request_that_the_caller_gave_up_has_failed() {
        let mut series = CallSeries::of_service();
        series.add(0, &Counts { requests: 4, cancelled: 1, ..Counts::default() });
        assert_eq!(series.figures(&(0..1_000)).success, Some(0.75));
        assert_eq!(series.failures(&(0..1_000)).next(), Some((0, "the caller gave up".to_owned())));
    }

    #[test]
    fn calls_over_a_quota_are_unsuccessful() {
        let mut series = CallSeries::of_service();
        series.add(0, &starling_history::testing::errors(3, starling_proto::ErrorCode::Quota));

        assert_eq!(series.figures(&(0..1_000)).success, Some(0.0));
        assert_eq!(series.failures(&(0..1_000)).next(), Some((0, "quota".to_owned())));
    }
}
