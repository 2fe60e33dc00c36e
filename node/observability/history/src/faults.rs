//! Injected faults over the whole mesh: the sums of the counters that each node reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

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
    /// Members that have reported.
    pub members: Vec<String>,
    /// Members that did not respond.
    pub missing: Vec<Missing>,
    /// Members whose clock is ahead, with the seconds. A fault ends that much earlier on them.
    pub clocks_ahead: BTreeMap<String, u64>,
    /// Always empty. Commands of 0.5.0 cannot parse a report without it.
    #[serde(default)]
    pub unsupported: Vec<String>,
    /// The same as `members`. Commands of 0.5.0 need `--force` for some routes if a member is not listed here.
    #[serde(default)]
    pub keeping_versions: Vec<String>,
}
starling_proto::until_protocol!(6, "delete `FaultsReport::unsupported` and `keeping_versions`");

/// A fault on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultState {
    /// Requests or packets that the fault has hit, including those of the mesh itself.
    pub hits: u64,
    /// Calls and packets of programs that the fault has hit.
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
                missing.push(Missing { node: node.clone(), reason: report.reason_for_absence().into() });
                continue;
            };

            merged.members.push(node.clone());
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

        Self { missing, keeping_versions: merged.members.clone(), ..merged }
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
        self.missing.append(&mut other.missing);
        self.clocks_ahead.append(&mut other.clocks_ahead);
        self.keeping_versions.append(&mut other.keeping_versions);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Report, RouteCounts};

    #[test]
    fn hits_are_summed_and_refusing_nodes_are_named() {
        let counts = |is_running, hits| Report {
            route_counts: Some(RouteCounts {
                faults: vec![FaultCount { name: "shop/slow".to_owned(), is_running, hits, program_hits: 1 }],
                ..RouteCounts::default()
            }),
            ..Report::default()
        };
        let reports = [counts(true, 2), counts(false, 3), Report::refusal("busy")];
        let response = |(node, report): (&str, _)| Response { node: node.to_owned(), report, elapsed: Duration::ZERO };
        let responses: Vec<_> = ["a", "b", "c"].into_iter().zip(reports).map(response).collect();
        let merged = FaultsReport::new(&responses, Vec::new());
        assert_eq!(
            merged.faults["shop/slow"],
            FaultState { hits: 5, program_hits: 2, running_on: vec!["a".to_owned()] }
        );
        assert_eq!(merged.missing, [Missing { node: "c".to_owned(), reason: "busy".into() }]);

        // Commands of 0.5.0 read these fields.
        assert!(merged.unsupported.is_empty());
        assert_eq!(merged.keeping_versions, ["a", "b"]);
    }
}
