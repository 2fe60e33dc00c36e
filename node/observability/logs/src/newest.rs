//! Collects the newest matches of a search within its limits, and tracks where the search must continue.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::position::Position;

/// Maximum size of the matches of a search with their context.
pub(crate) const MAX_FOUND_BYTES: usize = 4 << 20;

/// The newest matches so far. Blocks must be offered by their highest position, in descending order.
#[derive(Debug)]
pub struct Newest<T> {
    /// Each match with its size.
    matches: BTreeMap<Position, (T, usize)>,
    bytes: usize,
    limit: usize,
    until: Position,
    deadline: Instant,
    dropped: u64,
    highest_dropped: Option<Position>,
    timed_out_at: Option<Position>,
}

impl<T> Newest<T> {
    /// `until`: the highest position that the search covers.
    pub const fn new(limit: usize, until: Position, deadline: Instant) -> Self {
        Self {
            matches: BTreeMap::new(),
            bytes: 0,
            limit,
            until,
            deadline,
            dropped: 0,
            highest_dropped: None,
            timed_out_at: None,
        }
    }

    /// Whether a match at this position would change the result: it must be newer than every match that was dropped.
    pub fn has_room_for(&self, position: Position) -> bool {
        Some(position) > self.highest_dropped
    }

    /// Whether there is time for a block with this highest position. If not, the search must end.
    pub fn has_time_for(&mut self, highest: Position) -> bool {
        // A late search still reads the blocks that reach `until`. Otherwise its continuation would be the same search.
        if highest < self.until && Instant::now() >= self.deadline {
            self.timed_out_at = Some(highest);
        }
        self.timed_out_at.is_none()
    }

    /// Adds a match, and drops the oldest ones beyond the limits. `build` returns it with its size in bytes.
    pub fn insert(&mut self, position: Position, build: impl FnOnce() -> (T, usize)) {
        if !self.has_room_for(position) {
            self.dropped += 1;
            return;
        }

        self.matches.entry(position).or_insert_with(|| {
            let (item, bytes) = build();
            self.bytes += bytes;
            (item, bytes)
        });

        while (self.matches.len() > self.limit || self.bytes > MAX_FOUND_BYTES)
            && let Some((oldest, (_, bytes))) = self.matches.pop_first()
        {
            self.bytes -= bytes;
            self.dropped += 1;
            self.highest_dropped = Some(oldest);
        }
    }

    /// Number of matches beyond the limits.
    pub const fn dropped(&self) -> u64 {
        self.dropped
    }

    /// If a limit was reached: the result has all matches above this position.
    pub fn stopped_at(&self) -> Option<Position> {
        self.highest_dropped.max(self.timed_out_at)
    }

    /// The matches, oldest first.
    pub fn into_matches(self) -> impl Iterator<Item = (Position, T)> {
        self.matches.into_iter().map(|(position, (item, _))| (position, item))
    }
}
