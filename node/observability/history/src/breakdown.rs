//! The requests to a service by status, instance, version and path.

mod folding;
mod tables;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::tables::{Breakdowns, Dimension};
use crate::mesh::{Missing, Response};
use crate::message::NodeBreakdown;
use crate::{Counts, TrafficStats};

/// Maximum number of rows of paths, and of any other dimension.
const MAX_PATH_ROWS: usize = 50;
const MAX_ROWS: usize = 500;

/// `starling stat --by`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BreakdownReport {
    /// The [`Dimension`].
    pub by: String,
    /// Length of the period, in seconds.
    pub seconds: u64,
    /// Sorted by unsuccessful requests, then by all requests, highest first.
    pub rows: Vec<BreakdownRow>,
    /// Members whose requests are missing, or may be.
    pub missing: Vec<Missing>,
}

/// The requests with one value of a dimension.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BreakdownRow {
    /// The value, such as `503 overloaded` or `GET /items/*`.
    pub name: String,
    /// Rates and percentiles.
    #[serde(flatten)]
    pub traffic: TrafficStats,
}

impl BreakdownReport {
    /// Merges the tables of the named nodes. Received requests count only if no node reports sent ones.
    pub fn new(by: Dimension, tables: &[(String, NodeBreakdown)], mut missing: Vec<Missing>) -> Self {
        let has_sent = tables.iter().any(|(_, table)| !table.is_inbound && !table.rows.is_empty());
        let mut sums: BTreeMap<String, Counts> = BTreeMap::new();
        let mut seconds = 1;

        for (node, table) in tables {
            seconds = seconds.max(table.seconds);
            if table.is_incomplete {
                let reason = "some of its requests did not fit in telemetry.memory";
                missing.push(Missing { node: node.clone(), reason: reason.into() });
            }

            if !(table.is_inbound && has_sent) {
                for (name, counts) in table.rows.iter().take(MAX_ROWS) {
                    sums.entry(name.clone()).or_default().add(counts);
                }
            }
        }

        let weights = sums.iter().map(|(name, counts)| (name.as_str(), folding::weight(counts)));
        let max_rows = if by == Dimension::Path { MAX_PATH_ROWS } else { MAX_ROWS };
        for (group, names) in folding::plan(weights, max_rows) {
            for name in names {
                let counts = sums.remove(&name).unwrap_or_default();
                sums.entry(group.clone()).or_default().add(&counts);
            }
        }

        let mut sums = Vec::from_iter(sums);
        sums.sort_by_key(|(_, counts)| Reverse((counts.unsuccessful(), counts.requests)));
        let rows =
            sums.into_iter().map(|(name, counts)| BreakdownRow { name, traffic: TrafficStats::new(&counts, seconds) });

        missing.sort();
        Self { by: by.to_string(), seconds, rows: rows.collect(), missing }
    }

    /// Merges the responses to [`Query::breakdowns_of`](crate::Query::breakdowns_of).
    pub fn of_responses(by: Dimension, responses: &[Response], mut missing: Vec<Missing>) -> Self {
        let mut tables = Vec::new();
        for Response { node, report, .. } in responses {
            if let Some(table) = report.breakdowns.iter().find(|table| table.by == by.as_str()) {
                tables.push((node.clone(), table.clone()));
            } else {
                missing.push(Missing { node: node.clone(), reason: report.reason_for_absence().into() });
            }
        }

        Self::new(by, &tables, missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Report;
    use crate::testing::requests;

    fn table(is_inbound: bool, count: u64) -> (String, NodeBreakdown) {
        let rows = [("GET /".to_owned(), requests(count, 1))].into();
        ("a".to_owned(), NodeBreakdown { rows, is_inbound, seconds: 10, ..NodeBreakdown::default() })
    }

    #[test]
    fn request_that_both_nodes_report_counts_once() {
        let count = |tables: &[_]| BreakdownReport::new(Dimension::Path, tables, Vec::new()).rows[0].traffic.requests;

        assert_eq!(
            [count(&[table(false, 10), table(false, 20), table(true, 30)]), count(&[table(true, 20)])],
            [30, 20]
        );
    }

    #[test]
    fn node_without_breakdowns_is_named_as_missing() {
        let response = Response { node: "a".to_owned(), report: Report::default(), elapsed: std::time::Duration::ZERO };
        let report = BreakdownReport::of_responses(Dimension::Status, &[response], Vec::new());

        assert_eq!(report.missing, [Missing { node: "a".to_owned(), reason: "its report is incomplete".into() }]);
    }
}
