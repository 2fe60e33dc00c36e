//! The state of one key: its meter while it has requests, and the counts of all nodes in the current window.

use starling_proto::NodeId;
use starling_proto::mesh::v1::QuotaCount;

use crate::meter::Meter;

/// A key may have this many free retries for each of its requests in a window, and [`FIRST_FREE_RETRIES`] more. The calling
/// node marks a request as a retry, and it could lie.
const FREE_RETRIES_PER_REQUEST: u64 = 4;
const FIRST_FREE_RETRIES: u64 = 16;

/// The requests that one node has admitted in one window.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Count {
    pub(crate) node: NodeId,
    pub(crate) window_end: u64,
    pub(crate) used: u64,
}

impl From<Count> for QuotaCount {
    fn from(Count { node, window_end, used }: Count) -> Self {
        Self { node: node.to_bytes(), window_end, used }
    }
}

/// The state of one key. A limit has up to 100,000 counters, so this type is kept small.
#[derive(Debug, Default)]
pub(crate) struct Counter {
    pub(crate) meter: Option<Box<Meter>>,
    /// Counts of this window, and of the next window from nodes whose clock is ahead. Sorted, and without `unreported`.
    pub(crate) counts: Box<[Count]>,
    /// Requests of this node since its count was last updated.
    pub(crate) unreported: u64,
    /// Sum of all counts of this window, with `unreported`.
    pub(crate) used: u64,
    /// Value of `used` when the current network partition began to reduce this node's part of the limit.
    pub(crate) used_before_partition: u64,
    /// Retries that this node has not charged in this window.
    pub(crate) free_retries: u64,
}

impl Counter {
    /// Index of a node's count in `counts`, or as the error the index at which to insert it.
    pub(crate) fn position(&self, node: NodeId, window_end: u64) -> Result<usize, usize> {
        self.counts.binary_search_by_key(&(node, window_end), |count| (count.node, count.window_end))
    }

    pub(crate) fn count_mut(&mut self, node: NodeId, window_end: u64) -> &mut u64 {
        let index = self.position(node, window_end).unwrap_or_else(|index| {
            let (before, after) = self.counts.split_at(index);
            self.counts = [before, &[Count { node, window_end, used: 0 }], after].concat().into();
            index
        });
        &mut self.counts[index].used
    }

    /// All counts, with the current one of this node.
    pub(crate) fn current_counts(&self, this: NodeId, window_end: u64) -> impl Iterator<Item = Count> {
        let is_own = move |count: &Count| (count.node, count.window_end) == (this, window_end);
        let used = self.counts.iter().copied().find(is_own).map_or(0, |count| count.used) + self.unreported;
        let own = (used > 0).then_some(Count { node: this, window_end, used });
        self.counts.iter().copied().filter(move |count| !is_own(count)).chain(own)
    }

    pub(crate) fn has_counts(&self) -> bool {
        self.unreported > 0 || !self.counts.is_empty()
    }

    pub(crate) const fn has_free_retry(&self) -> bool {
        self.free_retries < self.used.saturating_mul(FREE_RETRIES_PER_REQUEST).saturating_add(FIRST_FREE_RETRIES)
    }

    pub(crate) fn begin_window(&mut self, window_end: u64) {
        let counts: Box<[Count]> = self.counts.iter().copied().filter(|count| count.window_end == window_end).collect();
        let used = counts.iter().map(|count| count.used).sum();
        *self = Self { meter: self.meter.take(), counts, used, ..Self::default() };
    }
}
