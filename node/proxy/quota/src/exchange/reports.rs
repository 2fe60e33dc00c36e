//! Fills reports with counters, up to their maximum size.

use bytes::Bytes;
use prost::Message as _;
use starling_proto::NodeId;
use starling_proto::mesh::v1::{CounterReport, LimitReport, QuotaReport};

use crate::service::State;

/// A report ends with the first counter that exceeds this size, in bytes. Further counters take turns.
const MAX_REPORT_BYTES: usize = 20 << 10;
/// Number of full reports with counts that one node gets in a round.
const REPORTS_PER_ROUND: usize = 6;

/// The counts that a node is still to get, as pairs of limit ID and key.
#[derive(Debug)]
pub(super) struct Backlog(Vec<(u64, u64)>);

impl Backlog {
    pub(super) fn of_all_keys(state: &State) -> Self {
        Self(
            state
                .limits
                .iter()
                .flat_map(|counters| counters.counted_keys().map(|key| (counters.limit().id, key)))
                .collect(),
        )
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The reports of one round, with the counts of the nodes that `of` selects.
    pub(super) fn take(&mut self, header: &QuotaReport, state: &State, of: impl Fn(NodeId) -> bool) -> Vec<Bytes> {
        let mut full = Vec::new();
        let mut last = ReportBuilder::new(header.clone());
        while full.len() < REPORTS_PER_ROUND
            && let Some((limit, key)) = self.0.pop()
        {
            let counters = state.limits.iter().filter(|counters| counters.limit().id == limit);
            for part in counters.flat_map(|counters| counters.reported_counts(key, &of)) {
                if !last.add(limit, part) {
                    full.push(std::mem::replace(&mut last, ReportBuilder::new(header.clone())).report);
                }
            }
        }

        full.push(QuotaReport { ends_counts: self.is_empty(), ..last.report });
        full.iter().map(|report| report.encode_to_vec().into()).collect()
    }
}

/// The counters that are due, largest change first.
pub(super) fn due_counters(header: &QuotaReport, state: &mut State, is_regular: bool) -> QuotaReport {
    let mut due = Vec::new();
    for (index, counters) in state.limits.iter().enumerate() {
        due.extend(counters.due(is_regular, &state.group).map(|(priority, key)| (priority, index, key)));
    }
    due.sort_by(|a, b| b.0.total_cmp(&a.0));

    let mut report = ReportBuilder::new(QuotaReport { sequence: state.group.step, ..header.clone() });
    for (_, index, key) in due {
        let limit = state.limits[index].limit().id;
        let counter = state.limits[index].report(key, &state.group);
        if counter.is_some_and(|counter| !report.add(limit, counter)) {
            break;
        }
    }

    state.is_urgent = false;
    report.report
}

struct ReportBuilder {
    report: QuotaReport,
    size: usize,
}

impl ReportBuilder {
    const fn new(report: QuotaReport) -> Self {
        Self { report, size: 0 }
    }

    /// Returns whether there is room for another counter.
    fn add(&mut self, limit: u64, counter: CounterReport) -> bool {
        // The added bytes are for the protobuf tags and lengths around a counter and a limit.
        self.size += counter.encoded_len() + 3;
        if let Some(known) = self.report.limits.iter_mut().find(|known| known.limit == limit) {
            known.counters.push(counter);
        } else {
            self.size += 13;
            self.report.limits.push(LimitReport { limit, counters: vec![counter] });
        }
        self.size < MAX_REPORT_BYTES
    }
}
