//! The lines that one search sees: those that were stored when it began, each once.

use std::ops::RangeInclusive;

use starling_store::{Scan, Store, Summary};

use crate::block::{OpenBlock, may_hold};
use crate::position::Position;

pub(crate) struct Snapshot<'a> {
    pub(crate) store: &'a Store,
    pub(crate) open_blocks: Vec<OpenBlock>,
    /// Number of the next line.
    pub(crate) cursor: u64,
    /// Number of the first line of this run. Blocks without a label are from earlier runs.
    pub(crate) first_cursor: u64,
    /// Earlier lines have expired.
    pub(crate) since: u64,
}

impl Snapshot<'_> {
    /// The blocks that may have lines of a service, by descending rank.
    ///
    /// `rank` gets the range from the earliest time and lowest number of a block to its latest time and highest number. It
    /// returns the key by which the blocks are ordered, or `None` to skip the block.
    pub(crate) fn scan<K: Ord>(
        &self,
        service: Option<&str>,
        rank: impl Fn(RangeInclusive<Position>) -> Option<K> + Copy,
    ) -> Scan<'_, K, impl Fn(&Summary) -> Option<K>> {
        let rank = move |summary: &Summary| {
            if summary.last < self.since || !may_hold(summary.partition(), service) {
                return None;
            }

            let first_number = summary.label.map_or(0, |label| label.first_number);
            let last_number = summary.label.map_or(self.first_cursor.saturating_sub(1), |label| label.last_number);
            rank(Position::new(summary.first, first_number)..=Position::new(summary.last, last_number))
        };

        let mut scan = Scan::new(self.store, move |summary| {
            let rank = rank(summary)?;
            self.was_stored(summary).then_some(rank)
        });
        for block in &self.open_blocks {
            if let Some(rank) = rank(&block.summary) {
                scan.include(rank, &block.data);
            }
        }
        scan
    }

    /// Whether a block was already in the store when the snapshot was taken. Open blocks and later ones may reach the store
    /// during the search, and must be skipped there.
    fn was_stored(&self, summary: &Summary) -> bool {
        summary.label.is_none_or(|label| {
            let mut open_labels = self.open_blocks.iter().filter_map(|block| block.summary.label);
            label.first_number < self.cursor && open_labels.all(|open| open.first_number != label.first_number)
        })
    }
}
