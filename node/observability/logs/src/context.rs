//! Finds the lines of a service before and after a match.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::block::decode;
use crate::line::RawLine;
use crate::position::Position;
use crate::snapshot::Snapshot;

/// Maximum number of context lines on each side of a match.
pub const MAX_CONTEXT: usize = 100;

/// The neighbors of a position among the lines of a service, nearest first.
pub(crate) struct Neighbors<'a> {
    pub(crate) snapshot: &'a Snapshot<'a>,
    pub(crate) service: &'a str,
    pub(crate) position: Position,
}

impl Neighbors<'_> {
    pub(crate) fn before<T>(&self, count: usize, parse: impl Fn(&RawLine<'_>) -> T) -> Vec<(Position, T)> {
        self.nearest(count, |range| (*range.start() < self.position).then_some(*range.end()), parse)
    }

    pub(crate) fn after<T>(&self, count: usize, parse: impl Fn(&RawLine<'_>) -> T) -> Vec<(Position, T)> {
        self.nearest(count, |range| (*range.end() > self.position).then_some(Reverse(*range.start())), parse)
    }

    /// The `count` nearest lines, nearest first. `rank` returns the highest rank that a line within a range can have, where
    /// higher means nearer, or `None` if the whole range is on the wrong side.
    fn nearest<K: Ord + Copy, T>(
        &self,
        count: usize,
        rank: impl Fn(RangeInclusive<Position>) -> Option<K> + Copy,
        parse: impl Fn(&RawLine<'_>) -> T,
    ) -> Vec<(Position, T)> {
        let count = count.min(MAX_CONTEXT);
        let mut nearest = BTreeMap::new();
        let mut scan = self.snapshot.scan(Some(self.service), rank);

        // Stop once `count` lines are at least as near as any line of the next block can be.
        while let Some(data) = scan.next_if(|highest| nearest.range(*highest..).count() < count) {
            let mut lines: Vec<_> = decode(&data)
                .into_iter()
                .filter(|(_, raw)| raw.service == self.service.as_bytes() && raw.at >= self.snapshot.since)
                .filter_map(|(position, raw)| Some((rank(position..=position)?, position, raw)))
                .collect();
            lines.sort_unstable_by_key(|(rank, ..)| Reverse(*rank));

            for (rank, position, raw) in lines.into_iter().take(count) {
                nearest.insert(rank, (position, parse(&raw)));
            }
        }

        nearest.into_values().rev().take(count).collect()
    }
}
