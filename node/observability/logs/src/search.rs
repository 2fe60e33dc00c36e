//! Searches the stored lines, newest first.
//!
//! Each stored line has a rising number, and a cursor is the number that the next line will get. A reader follows the log
//! by passing the cursor of its last result as `Query::after`. `Query::after_context` is unrelated: it is a number of
//! lines.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::block::{decode, may_hold};
use crate::context::Neighbors;
use crate::line::Line;
use crate::newest::{MAX_FOUND_BYTES, Newest};
use crate::position::Position;
use crate::query::{Filter, Query};
use crate::records::Records;
use crate::snapshot::Snapshot;

/// Time for finding the matches. Their context gets as much again.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_millis(900);

/// Result of a search.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Found {
    /// The newest matches.
    pub lines: BTreeMap<Position, Line>,
    /// The other lines around them.
    pub context: BTreeMap<Position, Line>,
    /// The context of the older matches is missing, because it reached the limit of size or time.
    pub lacks_context: bool,
    /// Number of the next line, to pass as [`Query::after`] in the next search. Below 2^53, so JavaScript reads it exactly.
    pub cursor: u64,
    /// If the limit of number, size or time was reached: the [`Query::until`] that continues the search.
    pub stopped_at: Option<Position>,
    /// Time of the newest line of the searched services and period that the disk budget has deleted.
    pub evicted_until: Option<u64>,
    /// Matching lines after [`Query::after`] that were skipped for the limit; 0 without a cursor.
    pub missed: u64,
}

/// Finds the newest matches and their context. The search for matches stops at the end of a block once `timeout` has
/// passed.
pub(crate) fn search(records: &Records, query: &Query, now: u64, timeout: Duration) -> Found {
    let nothing = Found { cursor: records.cursor(), ..Found::default() };
    // No line was stored since the reader's cursor. A query without a cursor goes on, because `None` is below any `Some`.
    if query.after >= Some(nothing.cursor) {
        return nothing;
    }
    let Some(filter) = Filter::new(query, now, records.patterns.read().clone()) else { return nothing };

    let search = Search { query, filter, snapshot: records.snapshot(query.service.as_deref(), now) };
    let mut found = search.find_matches(Instant::now() + timeout);
    if query.before_context > 0 || query.after_context > 0 {
        search.add_context(&mut found, Instant::now() + timeout);
    }
    found
}

struct Search<'a> {
    query: &'a Query,
    filter: Filter<'a>,
    snapshot: Snapshot<'a>,
}

impl Search<'_> {
    /// Whether the line was stored since the reader's cursor. Without a cursor, every line is new.
    fn is_new(&self, position: Position) -> bool {
        Some(position.number) >= self.query.after
    }

    fn find_matches(&self, deadline: Instant) -> Found {
        let Self { query, filter, snapshot } = self;
        // The closure gets the range of positions of a block, and returns `None` to skip the block, or else its rank. The
        // scan visits the highest rank first, so ranking by the end of the range yields the newest block first.
        let mut scan = snapshot.scan(query.service.as_deref(), |range| {
            let overlaps = *range.start() <= query.until && *range.end() >= Position::new(query.since, 0);
            (overlaps && self.is_new(*range.end())).then_some(*range.end())
        });

        // A reader that follows gets the number of matches that it missed, so its search goes on beyond the limit.
        let follows = query.after.is_some();
        let mut newest = Newest::new(query.limit, query.until, deadline);
        while let Some(data) =
            scan.next_if(|&highest| (follows || newest.has_room_for(highest)) && newest.has_time_for(highest))
        {
            if !filter.may_match(&data) {
                continue;
            }

            for (position, raw) in decode(&data).into_iter().rev() {
                let is_wanted = if follows { self.is_new(position) } else { newest.has_room_for(position) };
                if is_wanted && filter.covers(position, &raw) && filter.matches(&raw) {
                    newest.insert(position, || {
                        let line = filter.parse(&raw);
                        let bytes = size(&line);
                        (line, bytes)
                    });
                }
            }
        }

        Found {
            cursor: snapshot.cursor,
            stopped_at: newest.stopped_at(),
            evicted_until: self.evicted_until(newest.stopped_at()),
            missed: if follows { newest.dropped() } else { 0 },
            lines: newest.into_matches().collect(),
            ..Found::default()
        }
    }

    /// Time of the newest line that the disk budget has deleted, within the period that the search has covered.
    fn evicted_until(&self, stopped_at: Option<Position>) -> Option<u64> {
        let evictions = self.snapshot.store.status().evicted_until.into_iter();
        evictions
            .filter(|(partition, _)| may_hold(*partition, self.query.service.as_deref()))
            .map(|(_, time)| time)
            .filter(|time| *time >= self.query.since && Some(Position::new(*time, 0)) > stopped_at)
            .max()
    }

    /// Adds the lines around each match, newest match first, until the limit of size or time is reached.
    fn add_context(&self, found: &mut Found, deadline: Instant) {
        let Self { query, filter, snapshot } = self;
        let mut bytes: usize = found.lines.values().map(size).sum();

        for (&position, line) in found.lines.iter().rev() {
            if Instant::now() >= deadline {
                found.lacks_context = true;
                return;
            }

            let neighbors = Neighbors { snapshot, service: &line.service, position };
            let before = neighbors.before(query.before_context, |raw| filter.parse(raw));
            let after = neighbors.after(query.after_context, |raw| filter.parse(raw));
            for (position, line) in before.into_iter().chain(after) {
                if found.lines.contains_key(&position) || found.context.contains_key(&position) {
                    continue;
                }

                bytes += size(&line);
                if bytes > MAX_FOUND_BYTES {
                    found.lacks_context = true;
                    return;
                }
                found.context.insert(position, line);
            }
        }

        if query.after.is_some() && query.after_context > 0 {
            self.add_context_of_earlier_matches(found, deadline);
        }
    }

    /// Adds the new lines that are context of a match in an earlier result.
    ///
    /// A reader that follows may have received that match before the lines after it were written.
    fn add_context_of_earlier_matches(&self, found: &mut Found, deadline: Instant) {
        let Self { query, filter, snapshot } = self;

        for (service, position) in self.first_new_lines(deadline) {
            let neighbors = Neighbors { snapshot, service: &service, position };
            let earlier = neighbors.before(query.after_context, |raw| raw.at >= query.since && filter.matches(raw));
            let Some((position, _)) = earlier.into_iter().find(|(_, is_match)| *is_match) else { continue };

            let mut after = Neighbors { position, ..neighbors }.after(query.after_context, |raw| filter.parse(raw));
            after.retain(|(position, _)| self.is_new(*position) && !found.lines.contains_key(position));
            found.context.extend(after);
        }
    }

    /// The first line after the cursor, by service.
    fn first_new_lines(&self, deadline: Instant) -> BTreeMap<String, Position> {
        let mut first_lines = BTreeMap::new();
        // `Reverse` makes the scan visit the oldest block first.
        let mut scan = self
            .snapshot
            .scan(self.query.service.as_deref(), |range| self.is_new(*range.end()).then_some(Reverse(*range.start())));

        while let Some(data) = scan.next_if(|_| Instant::now() < deadline) {
            for (position, raw) in decode(&data) {
                let service = String::from_utf8_lossy(raw.service);
                if self.is_new(position) && self.filter.covers(position, &raw) && !first_lines.contains_key(&*service) {
                    first_lines.insert(service.into_owned(), position);
                }
            }
        }
        first_lines
    }
}

/// The bytes that a line counts toward `MAX_FOUND_BYTES`.
fn size(line: &Line) -> usize {
    line.text.len() + line.service.len() + size_of::<Line>()
}

#[cfg(test)]
mod tests;
