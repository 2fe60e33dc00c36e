//! Injected faults over the whole mesh: the sums of the counters that each node reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_proto::NO_HISTORY;

use crate::mesh::{Missing, Response};
use crate::message::FaultCount;

/// A clock counts as ahead from this many seconds on: a query takes up to two.
const MIN_CLOCK_AHEAD: u64 = 4;
/// Maximum number of faults that count in the report of a node.
const MAX_FAULTS: usize = 2_000;

/// The response of `GET /v1/mesh/faults`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultsReport {
    /// By namespace and name.
    pub faults: BTreeMap<String, FaultState>,
    /// Members that apply routes and faults.
    pub members: Vec<String>,
    /// Members that run a version without them.
    pub unsupported: Vec<String>,
    /// Members that did not respond.
    pub missing: Vec<Missing>,
    /// Members whose clock is ahead, with the seconds. A fault ends that much earlier on them.
    #[serde(default)]
    pub clocks_ahead: BTreeMap<String, u64>,
    /// Members whose version has no latency of links and no delay of TCP, and counts no [`FaultState::program_hits`].
    #[serde(default)]
    pub outdated: Vec<String>,
    /// Members that read `starling.mesh/keep-version`, and find versions such as `1.4.2`.
    #[serde(default)]
    pub keeping_versions: Vec<String>,
}

/// A fault on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultState {
    /// Requests or packets that the fault has hit, including those of the mesh itself.
    pub hits: u64,
    /// Calls and packets of programs that the fault has hit.
    #[serde(default)]
    pub program_hits: u64,
    /// Members on which the fault is in effect.
    pub running_on: Vec<String>,
}

impl FaultsReport {
    /// Merges the responses of the members.
    pub fn new(responses: &[Response], mut missing: Vec<Missing>) -> Self {
        let mut merged = Self::default();
        for Response { node, report, .. } in responses {
            let Some(counts) = &report.route_counts else {
                if report.refusal.is_empty() || report.refusal == NO_HISTORY {
                    merged.unsupported.push(node.clone());
                } else {
                    missing.push(Missing { node: node.clone(), reason: report.refusal.as_str().into() });
                }
                continue;
            };

            merged.members.push(node.clone());

            if !counts.has_latency_faults {
                merged.outdated.push(node.clone());
            }
            if counts.keeps_versions {
                merged.keeping_versions.push(node.clone());
            }
            if counts.clock_ahead >= MIN_CLOCK_AHEAD {
                merged.clocks_ahead.insert(node.clone(), counts.clock_ahead);
            }

            for FaultCount { name, is_running, hits, program_hits } in counts.faults.iter().take(MAX_FAULTS) {
                let state = merged.faults.entry(name.clone()).or_default();
                state.hits = state.hits.saturating_add(*hits);
                state.program_hits = state.program_hits.saturating_add(*program_hits);
                if *is_running {
                    state.running_on.push(node.clone());
                }
            }
        }

        Self { missing, ..merged }
    }

    /// Adds the report of other members.
    pub fn add(&mut self, mut other: Self) {
        for (name, mut added) in other.faults {
            let state = self.faults.entry(name).or_default();
            state.hits = state.hits.saturating_add(added.hits);
            state.program_hits = state.program_hits.saturating_add(added.program_hits);
            state.running_on.append(&mut added.running_on);
        }

        self.members.append(&mut other.members);
        self.unsupported.append(&mut other.unsupported);
        self.missing.append(&mut other.missing);
        self.clocks_ahead.append(&mut other.clocks_ahead);
        self.outdated.append(&mut other.outdated);
        self.keeping_versions.append(&mut other.keeping_versions);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Report, RouteCounts};

    #[test]
    fn hits_are_summed_and_older_nodes_are_named() {
        let counts = |is_running, hits| Report {
            route_counts: Some(RouteCounts {
                faults: vec![FaultCount { name: "shop/slow".to_owned(), is_running, hits, program_hits: 1 }],
                has_latency_faults: is_running,
                ..RouteCounts::default()
            }),
            ..Report::default()
        };
        let reports = [counts(true, 2), counts(false, 3), Report::refusal(NO_HISTORY), Report::refusal("busy")];
        let response = |(node, report): (&str, _)| Response { node: node.to_owned(), report, elapsed: Duration::ZERO };
        let responses: Vec<_> = ["a", "b", "old", "c"].into_iter().zip(reports).map(response).collect();
        let merged = FaultsReport::new(&responses, Vec::new());
        assert_eq!(
            merged.faults["shop/slow"],
            FaultState { hits: 5, program_hits: 2, running_on: vec!["a".to_owned()] }
        );
        assert_eq!(merged.outdated, ["b"]);
        assert_eq!((&merged.unsupported[..], &*merged.missing[0].node), (&["old".to_owned()][..], "c"));
    }
}
