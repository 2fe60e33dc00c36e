//! Collects the timelines of all nodes during a run. A node that was cut off delivers its part when it is back.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::future::join_all;
use starling_admin::Client;
use starling_history::{EventKind, EventReport, NodeTimeline};

use crate::now_ms;
use crate::outcome::Outcome;
use crate::series::{Series, Subject};

/// Period of an ordinary query, in seconds. A query waits up to 2 s for members that do not respond.
const QUERY_SECONDS: u64 = 6;
/// A second of a node begins this long before its time, in milliseconds.
const SECOND_OFFSET: u64 = 500;
/// Maximum number of seconds of all services together: about 200 MB.
const MAX_SLOTS: usize = 500_000;
/// Maximum number of events of one node.
const MAX_EVENTS: usize = 5_000;

/// The record of one node.
#[derive(Debug, Default)]
pub(crate) struct NodeRecord {
    /// Last Unix second that it has delivered.
    last: u64,
    pub(crate) events: Vec<(u64, EventReport)>,
    /// Times for which it has delivered nothing.
    pub(crate) gaps: Vec<Range<u64>>,
}

/// The calls to all services, and the events of all nodes, from a start time on.
pub struct Recorder {
    /// Each agent, with the members for which it is asked. An empty list means all.
    sources: Vec<(Client, Vec<String>)>,
    /// Unix second before the first one.
    start: u64,
    nodes: BTreeMap<String, NodeRecord>,
    /// The last reason why a member has not responded.
    missing: BTreeMap<String, String>,
    series: BTreeMap<Subject, Series>,
    is_full: bool,
}

impl Recorder {
    /// Records from the time `start` on, which may be in the past.
    pub fn new(sources: Vec<(Client, Vec<String>)>, start: u64) -> Self {
        let (nodes, missing, series) = Default::default();
        Self { sources, start: (start / 1_000).saturating_sub(1), nodes, missing, series, is_full: false }
    }

    /// The series of all services.
    pub const fn series(&self) -> &BTreeMap<Subject, Series> {
        &self.series
    }

    /// Asks for the seconds since the last call. Call it about once a second.
    pub async fn poll(&mut self) {
        let ask = |(client, nodes): &(Client, Vec<String>)| {
            let (client, nodes) = (client.clone(), nodes.clone());
            async move { (client.mesh_timeline(QUERY_SECONDS, &[], &nodes).await, client, nodes) }
        };
        for (report, client, nodes) in join_all(self.sources.iter().map(ask)).await {
            let report = match report {
                Ok(report) => report,
                Err(error) => {
                    let names = if nodes.is_empty() { vec!["this host".to_owned()] } else { nodes };
                    self.missing.extend(names.into_iter().map(|name| (name, error.to_string())));
                    continue;
                }
            };
            self.missing.remove("this host");
            self.missing.extend(report.missing.into_iter().map(|missing| (missing.node, missing.reason)));
            let (current, behind): (BTreeMap<_, _>, BTreeMap<_, _>) =
                report.nodes.into_iter().partition(|(node, one)| one.last <= self.last_of(node) + QUERY_SECONDS);
            self.add_all(current);
            if let Some(gap) = behind.iter().map(|(node, one)| one.last - self.last_of(node)).max() {
                let nodes: Vec<_> = behind.into_keys().collect();
                let report = client.mesh_timeline(gap + QUERY_SECONDS, &[], &nodes).await;
                self.add_all(report.map(|report| report.nodes).unwrap_or_default());
            }
        }
    }

    /// Have all nodes that respond delivered the seconds that end before this time?
    pub fn has_reached(&self, time: u64) -> bool {
        let is_done =
            |(node, record): (&String, &NodeRecord)| self.missing.contains_key(node) || end_of(record.last + 1) > time;
        self.nodes.iter().all(is_done)
    }

    /// The members that have responded earlier in the run, and do not now.
    pub fn silent(&self) -> impl Iterator<Item = &String> {
        self.nodes.keys().filter(|node| self.missing.contains_key(*node))
    }

    /// Moves the record into an outcome.
    pub fn finish(mut self, outcome: &mut Outcome) {
        for (node, reason) in &self.missing {
            let from = end_of(self.last_of(node));
            let since = (from.saturating_sub(outcome.period.start) / 1_000).checked_sub(1);
            let since = since.map(|seconds| format!(" after {seconds}s")).unwrap_or_default();
            outcome.warnings.push(format!("the figures of services lack the calls of {node}{since}: {reason}"));
            self.nodes.entry(node.clone()).or_default().gaps.push(from..now_ms());
        }
        if self.is_full {
            outcome.warnings.push("the figures of services are incomplete: the run has too much data".to_owned());
        }
        outcome.series.extend(self.series);
        outcome.nodes = self.nodes;
    }

    fn last_of(&self, node: &str) -> u64 {
        self.nodes.get(node).map_or(self.start, |record| record.last)
    }

    fn add_all(&mut self, timelines: BTreeMap<String, NodeTimeline>) {
        self.is_full |= self.series.values().map(Series::len).sum::<usize>() > MAX_SLOTS;
        for (node, timeline) in timelines {
            self.add(node, timeline);
        }
    }

    fn add(&mut self, node: String, NodeTimeline { last, services, events }: NodeTimeline) {
        // Another node may report any time.
        let (known, last) = (self.last_of(&node), last.min(now_ms() / 1_000 + QUERY_SECONDS));
        self.missing.remove(&node);
        for (service, seconds) in services.into_iter().filter(|_| !self.is_full) {
            for (second, counts) in seconds.range(known + 1..).take_while(|(second, _)| **second <= last) {
                let series = self.series.entry(Subject::Service(service.clone())).or_insert_with(|| Series::new(1_000));
                series.add(end_of(second - 1), counts, None);
            }
        }
        let record = self.nodes.entry(node).or_default();
        for event in events {
            let at = event.time.as_millisecond().cast_unsigned();
            if (end_of(known)..end_of(last)).contains(&at) && record.events.len() < MAX_EVENTS {
                record.gaps.extend((event.kind == EventKind::Start.as_str()).then(|| end_of(known)..at));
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
    use starling_history::Counts;

    use super::*;

    #[test]
    fn seconds_that_a_node_delivers_twice_count_once() {
        let mut recorder = Recorder::new(Vec::new(), 100_000);
        for (node, last) in [("a", 103), ("a", 105), ("b", 105), ("a", 104)] {
            let seconds = (last - 5..=last).map(|second| (second, Counts { requests: 1, ..Counts::default() }));
            let services = BTreeMap::from([("orders".to_owned(), seconds.collect())]);
            recorder.add(node.to_owned(), NodeTimeline { last, services, events: Vec::new() });
        }
        assert_eq!(recorder.series[&Subject::Service("orders".to_owned())].figures(&(0..200_000)).calls, 12);
        assert!(recorder.has_reached(106_499) && !recorder.has_reached(106_500));
    }
}
