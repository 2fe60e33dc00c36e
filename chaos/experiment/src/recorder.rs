//! Collects the timelines of all nodes during a run. A node that was cut off delivers its part when it is back.
//!
//! A timeline has a node's calls and events, second by second. Second `n` lasts from `n - 0.5` to `n + 0.5` in Unix time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use starling_admin::Client;
use starling_history::{Counts, EventKind, EventReport, HOUR, HangingCalls, NodeTimeline};
use starling_proto::clock;

use crate::outcome::RunOutcome;
use crate::series::{CallSeries, Subject};

/// Period of an ordinary query, in seconds. A query waits up to 2 s for members that do not respond.
const QUERY_SECONDS: u64 = 6;
/// A second of a node begins this long before its time, in milliseconds.
const SECOND_OFFSET: u64 = 500;
/// Maximum number of seconds of all services together: about 200 MB.
const MAX_SLOTS: usize = 500_000;
/// The offset that a node applies to its clock varies by up to this many seconds.
const MAX_OFFSET_JITTER: u64 = 4;
/// A loss up to this long gets no warning, in milliseconds: an interrupted run does not wait for its last seconds.
const SILENT_LOSS: u64 = 3_000;
/// Maximum number of events of one node.
const MAX_EVENTS: usize = 5_000;
/// Maximum number of separate periods in which one node has used one service.
const MAX_ACTIVE_PERIODS: usize = 256;

/// The record of one node.
#[derive(Debug, Default)]
pub(crate) struct NodeRecord {
    /// Last Unix second that the node has delivered.
    last: u64,
    /// Seconds that are added to the node's own clock, as of its first response.
    offset: Option<i64>,
    pub(crate) events: Vec<(u64, EventReport)>,
    /// Periods for which the node has delivered nothing.
    pub(crate) gaps: Vec<Range<u64>>,
    /// The periods in which the node's programs have used each service, oldest first.
    pub(crate) activity: BTreeMap<String, Vec<Range<u64>>>,
    /// The calls that were waiting at the node's last response, each with its start.
    hanging: Vec<(u64, HangingCalls)>,
}

impl NodeRecord {
    fn add_activity(&mut self, service: &str, second: u64) {
        let periods = self.activity.entry(service.to_owned()).or_default();
        let has_room = periods.len() < MAX_ACTIVE_PERIODS;

        match periods.last_mut() {
            Some(last) if last.end == end_of(second - 1) || !has_room => last.end = end_of(second),
            _ => periods.push(end_of(second - 1)..end_of(second)),
        }
    }
}

/// The calls to all services, and the events of all nodes, from a start time on.
pub struct RunRecorder {
    /// Each agent, with the members whose timelines it fetches. An empty list means all.
    sources: Vec<(Client, Vec<String>)>,
    /// Unix second before the first one.
    start: u64,
    nodes: BTreeMap<String, NodeRecord>,
    /// The last reason why a member has not responded.
    missing: BTreeMap<String, String>,
    series: BTreeMap<Subject, CallSeries>,
    /// Times for which calls are known to be missing, each with the cause.
    lost: Vec<(Range<u64>, String)>,
    is_full: bool,
}

impl RunRecorder {
    /// Records from the time `start` on, which may be in the past.
    pub fn new(sources: Vec<(Client, Vec<String>)>, start: u64) -> Self {
        Self {
            sources,
            start: (start / 1_000).saturating_sub(1),
            nodes: BTreeMap::new(),
            missing: BTreeMap::new(),
            series: BTreeMap::new(),
            lost: Vec::new(),
            is_full: false,
        }
    }

    /// The series of all services.
    pub const fn series(&self) -> &BTreeMap<Subject, CallSeries> {
        &self.series
    }

    /// Fetches the seconds since the last call. Call it about once a second.
    pub async fn poll(&mut self) {
        let query = |(client, nodes): &(Client, Vec<String>)| {
            let client = client.clone();
            let nodes = nodes.clone();
            async move { (client.mesh_timeline(QUERY_SECONDS, &[], &nodes).await, client, nodes) }
        };

        for (report, client, nodes) in join_all(self.sources.iter().map(query)).await {
            let report = match report {
                Ok(report) => report,
                Err(error) => {
                    let names = if nodes.is_empty() { vec!["this host".to_owned()] } else { nodes };
                    self.missing.extend(names.into_iter().map(|name| (name, error.to_string())));
                    continue;
                }
            };

            self.missing.remove("this host");
            self.missing.extend(report.missing.into_iter().map(|missing| (missing.node, missing.reason.into())));

            let (current, behind): (BTreeMap<_, _>, BTreeMap<_, _>) =
                report.nodes.into_iter().partition(|(node, timeline)| timeline.first <= self.last_of(node));
            self.add_all(current);

            // These nodes have a gap before their first second, so they are queried again for a longer period.
            if let Some(gap) =
                behind.iter().map(|(node, timeline)| timeline.last.saturating_sub(self.last_of(node))).max()
            {
                let nodes: Vec<_> = behind.into_keys().collect();
                self.missing.extend(nodes.iter().map(|node| (node.clone(), "it did not respond".to_owned())));
                let report = client.mesh_timeline(gap.min(HOUR) + QUERY_SECONDS, &[], &nodes).await;
                self.add_all(report.map_or_default(|report| report.nodes));
            }
        }
    }

    /// Whether all responding nodes have delivered the seconds that end before this time.
    pub fn has_reached(&self, time: u64) -> bool {
        let is_done =
            |(node, record): (&String, &NodeRecord)| self.missing.contains_key(node) || end_of(record.last + 1) > time;
        self.nodes.iter().all(is_done)
    }

    /// The members that have responded earlier in the run, and do not now.
    pub fn silent(&self) -> impl Iterator<Item = &String> {
        self.nodes.keys().filter(|node| self.missing.contains_key(*node))
    }

    /// Whether a request to one of these services that began in `period` still waits for its response.
    pub(crate) fn has_hanging_request(&self, services: &[String], period: &Range<u64>) -> bool {
        self.hanging(services, period).any(|(_, calls)| !calls.is_tcp)
    }

    /// Counts the calls to these services that began in `period`, and still wait.
    pub(crate) fn add_hanging_calls(&mut self, services: &[String], period: &Range<u64>) {
        for (start, calls) in self.hanging(services, period).cloned().collect::<Vec<_>>() {
            let counts = Counts::of_hanging(calls.count, Duration::from_secs(calls.seconds), calls.is_tcp);
            let series = self.series.entry(Subject::Service(calls.service)).or_insert_with(CallSeries::of_service);
            series.add_hanging(start, counts);
        }
    }

    fn hanging(&self, services: &[String], period: &Range<u64>) -> impl Iterator<Item = &(u64, HangingCalls)> {
        let current = self.nodes.iter().filter(|(node, _)| !self.missing.contains_key(*node));
        let all = current.flat_map(|(_, record)| &record.hanging);
        all.filter(|(start, calls)| period.contains(start) && services.contains(&calls.service))
    }

    /// Moves the record into an outcome. `absent`: members that are known to send no calls, or that never took part.
    pub fn finish(mut self, outcome: &mut RunOutcome, absent: &[String]) {
        let end = outcome.period.end;
        for (node, record) in self.nodes.iter_mut().filter(|(_, record)| end_of(record.last + 1) <= end) {
            let reason = self.missing.get(node).map_or("the run ended first", String::as_str);
            record.gaps.push(end_of(record.last)..end);
            if !absent.contains(node) {
                self.lost.push((end_of(record.last)..end, format!("{node}: {reason}")));
            }
        }

        let never = self.missing.iter().filter(|(node, _)| !self.nodes.contains_key(*node));
        outcome.warnings.extend(never.map(|(node, reason)| format!("the figures of services lack {node}: {reason}")));

        for (period, cause) in self.lost.iter().filter(|(period, _)| period.start + SILENT_LOSS < period.end) {
            let [from, to] =
                [period.start, period.end.min(end)].map(|time| time.saturating_sub(outcome.period.start) / 1_000);
            outcome.warnings.push(format!("from {from}s to {to}s, the figures of services lack {cause}"));
        }

        outcome.series.extend(self.series);
        outcome.nodes = self.nodes;
        outcome.lost = self.lost;
    }

    /// The last second that a node has delivered; before its first response, the second before the start.
    fn last_of(&self, node: &str) -> u64 {
        self.nodes.get(node).map_or(self.start, |record| record.last)
    }

    fn add_all(&mut self, timelines: BTreeMap<String, NodeTimeline>) {
        if !self.is_full && self.series.values().map(CallSeries::len).sum::<usize>() > MAX_SLOTS {
            self.is_full = true;
            self.lost.push((
                clock::now_millis() - QUERY_SECONDS * 1_000..u64::MAX / 2,
                "all nodes: the run has too much data".to_owned(),
            ));
        }

        for (node, timeline) in timelines {
            self.add(node, timeline);
        }
    }

    /// Adds the seconds and events of a node's timeline that are not recorded yet.
    fn add(&mut self, node: String, NodeTimeline { first, last, own_last, services, events, hanging }: NodeTimeline) {
        let known = self.last_of(&node);
        let offset = last.wrapping_sub(own_last).cast_signed();

        // Keep the first offset despite jitter, so that a second has the same number in each response. A larger change is a
        // step of the node's clock.
        let before = self.nodes.get(&node).and_then(|record| record.offset);
        let kept = before.filter(|before| before.abs_diff(offset) <= MAX_OFFSET_JITTER).unwrap_or(offset);
        let corrected = |second: u64| second.saturating_add_signed(kept - offset);

        // Another node may report any time.
        let last = corrected(last).min(clock::now_secs() + QUERY_SECONDS);
        if corrected(first).min(last) > known + 1 {
            self.lost
                .push((end_of(known)..end_of(corrected(first).min(last)), format!("{node}: it has too much data")));
        }
        self.missing.remove(&node);

        let record = self.nodes.entry(node).or_default();
        if !self.is_full {
            for (service, seconds) in services {
                let seconds = seconds.iter().map(|(second, counts)| (corrected(*second), counts));
                for (second, counts) in seconds.filter(|(second, _)| (known + 1..=last).contains(second)) {
                    let series =
                        self.series.entry(Subject::Service(service.clone())).or_insert_with(CallSeries::of_service);
                    series.add(end_of(second - 1), counts);
                    record.add_activity(&service, second);
                }
            }
        }

        let now = clock::now_millis();
        let start = |calls: &HangingCalls| now.saturating_sub(calls.seconds.saturating_mul(1_000));
        record.hanging = hanging.into_iter().map(|calls| (start(&calls), calls)).collect();
        record.offset = Some(kept);

        for event in events {
            let at = (event.time.as_millisecond() + (kept - offset) * 1_000).cast_unsigned();
            if (end_of(known)..end_of(last)).contains(&at) && record.events.len() < MAX_EVENTS {
                if event.kind == EventKind::Start.as_str() {
                    record.gaps.push(end_of(known)..at);
                }
                record.events.push((at, event));
            }
        }
        record.last = last.max(known);
    }
}

/// The end of a node's second, in Unix milliseconds.
const fn end_of(second: u64) -> u64 {
    second * 1_000 + SECOND_OFFSET
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last six seconds of a node whose clock is a minute behind, with one call in each.
    fn timeline(own_last: u64, offset: u64) -> NodeTimeline {
        let first = own_last + offset - 5;
        let last = own_last + offset;
        let seconds = (first..=last).map(|second| (second, Counts { requests: 1, ..Counts::default() }));
        NodeTimeline {
            first,
            last,
            own_last,
            services: [("orders".to_owned(), seconds.collect())].into(),
            ..NodeTimeline::default()
        }
    }

    #[test]
    fn node_that_stops_responding_is_a_loss_unless_it_is_known_to_be_absent() {
        let mut recorder = RunRecorder::new(Vec::new(), 100_000);
        let mut outcome = RunOutcome::default();
        for node in ["cut-off", "killed"] {
            recorder.add(node.to_owned(), timeline(43, 60));
        }
        outcome.period = 100_000..120_000;
        recorder.finish(&mut outcome, &["killed".to_owned()]);
        assert_eq!(outcome.warnings, ["from 3s to 20s, the figures of services lack cut-off: the run ended first"]);
    }

    #[test]
    fn each_second_counts_once_although_responses_overlap_and_the_offset_varies() {
        let mut recorder = RunRecorder::new(Vec::new(), 100_000);
        for (node, own_last, offset) in [("a", 43, 60), ("a", 45, 61), ("b", 45, 60), ("a", 44, 59)] {
            recorder.add(node.to_owned(), timeline(own_last, offset));
        }
        assert_eq!(recorder.series[&Subject::Service("orders".to_owned())].figures(&(0..200_000)).calls, 12);
        assert!(recorder.has_reached(106_499) && !recorder.has_reached(106_500));
    }
}
