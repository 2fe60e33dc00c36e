//! Merges the log lines of several nodes into one page, and finds the point at which the next page starts.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use starling_logs::Position;

use super::{Continuation, LogKind, LogLine, LogsQuery, MeshFound, NodeItems, search_bounds};

/// The result of a log search on all nodes.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LogPage {
    /// The lines, and the nodes that were searched.
    #[serde(flatten)]
    pub found: MeshFound<LogLine>,
    /// Start of the period in which every match was found. After a timeout, there may also be some older matches.
    pub since: Timestamp,
    /// End of that period.
    pub until: Timestamp,
    /// If the search stopped early: for [`LogsQuery::continuation`].
    #[serde(rename = "continue")]
    pub continuation: Option<Continuation>,
}

impl LogPage {
    /// Keeps the newest `limit` matches with their context. `started`: when the nodes were asked.
    pub(super) fn merge(
        query: &LogsQuery,
        limit: usize,
        started: Timestamp,
        mut found: MeshFound<LogLine>,
        nodes: Vec<NodeItems<LogLine>>,
    ) -> Self {
        let since = started - Duration::from_secs(search_bounds(query.since, None).0);
        let start = query.continuation.clone().unwrap_or_else(|| {
            let skewed = nodes.iter().filter(|node| !node.offset.is_zero());
            let offsets = skewed.map(|node| (node.name.clone(), node.offset.as_micros().try_into().unwrap_or(0)));
            Continuation { position: Position::MAX, since: Some(since), offsets: offsets.collect() }
        });

        let mut lines = Vec::new();
        let mut stopped_at = None;
        for node in nodes {
            stopped_at = stopped_at.max(node.stopped_at.map(|position| start.corrected(&node.name, position)));

            for mut line in node.items {
                line.time = line.time.checked_add(node.offset).unwrap_or(line.time);
                lines.push((start.corrected(&node.name, line.position), line));
            }
        }
        lines.sort_by_key(|(position, _)| *position);

        if let Some(cut) = newest_excess_match(&lines, limit) {
            drop_matches(&mut lines, cut, query.before_context.unwrap_or(0));
            stopped_at = stopped_at.max(Some(cut));
        }

        found.incomplete |= stopped_at.is_some();
        found.items = lines.into_iter().map(|(_, line)| line).collect();
        Self {
            found,
            since: stopped_at.map_or(since, time_of),
            until: time_of(query.highest_position()).min(started),
            continuation: stopped_at.map(|position| Continuation { position, ..start }),
        }
    }
}

fn time_of(position: Position) -> Timestamp {
    Timestamp::from_microsecond(position.micros.try_into().unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}

/// The position of the newest match beyond the limit. Equal positions of different nodes stay on one page.
fn newest_excess_match(lines: &[(Position, LogLine)], limit: usize) -> Option<Position> {
    let mut matches = lines.iter().rev().filter(|(_, line)| !line.context).map(|(position, _)| *position);
    let oldest_kept = matches.by_ref().take(limit).last();
    matches.find(|position| Some(*position) != oldest_kept)
}

/// Removes the matches up to `cut` and their context, except for the context of the other matches.
fn drop_matches(lines: &mut Vec<(Position, LogLine)>, cut: Position, before_context: usize) {
    let mut logs: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (position, mut line) in lines.drain(..) {
        line.context |= position <= cut;
        let is_program = line.kind == LogKind::Program;
        if !line.context || is_program {
            logs.entry((line.node.clone(), line.service.clone(), is_program)).or_default().push((position, line));
        }
    }

    for mut log in logs.into_values() {
        if let Some(first_match) = log.iter().position(|(_, line)| !line.context) {
            lines.extend(log.drain(first_match.saturating_sub(before_context)..));
        }
    }
    lines.sort_by_key(|(position, _)| *position);
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;
    use starling_logs::Level;

    use super::*;

    /// A node with one line for each letter, a second apart. Lower-case letters are context.
    fn node(name: &str, first_second: u64, letters: &str) -> NodeItems<LogLine> {
        let line = |(letter, second): (char, u64)| {
            let position = Position { micros: second * 1_000_000, number: letter.into() };
            LogLine {
                time: time_of(position),
                node: name.to_owned(),
                service: "web".to_owned(),
                kind: LogKind::Program,
                level: Level::Info,
                text: letter.into(),
                trace_id: None,
                position,
                context: letter.is_lowercase(),
            }
        };
        let items = letters.chars().zip(first_second..).map(line).collect();
        NodeItems { name: name.to_owned(), items, offset: SignedDuration::ZERO, stopped_at: None }
    }

    /// Merges the lines that the nodes would send for this query.
    fn merge(query: &LogsQuery, limit: usize, mut nodes: Vec<NodeItems<LogLine>>) -> (String, LogPage) {
        for node in &mut nodes {
            let highest = query.for_node(&node.name, None).highest_position();
            node.items.retain(|line| line.position <= highest);
        }

        let page = LogPage::merge(query, limit, Timestamp::now(), MeshFound::new(Vec::new(), 0), nodes);
        (page.found.items.iter().map(|line| &*line.text).collect(), page)
    }

    #[test]
    fn pages_have_each_line_once_although_the_measured_clock_offset_varies() {
        let mut query = LogsQuery::default();

        for (offset, expected) in [(90, "YCZ"), (93, "AXB")] {
            let behind = NodeItems { offset: SignedDuration::from_secs(offset), ..node("b", 10, "XYZ") };
            let (letters, page) = merge(&query, 3, vec![node("a", 100, "ABC"), behind]);
            assert_eq!(letters, expected);
            query.continuation = page.continuation.map(|token| token.to_string().parse().unwrap());
        }
        assert_eq!(query.continuation, None);
    }

    #[test]
    fn period_starts_where_the_slowest_node_stopped() {
        let late = NodeItems { stopped_at: Some(Position::end_of(50_000_000)), ..node("b", 0, "") };
        let (letters, page) = merge(&LogsQuery::default(), 9, vec![node("a", 10, "A"), late]);
        assert_eq!((&*letters, page.since.as_second()), ("A", 50));
    }

    #[test]
    fn limit_counts_matches_and_keeps_only_their_context() {
        let query = LogsQuery { before_context: Some(2), after_context: Some(2), ..LogsQuery::default() };
        let (letters, page) = merge(&query, 1, vec![node("a", 10, "abCdEfg"), node("b", 11, "vwXyz")]);
        assert_eq!(letters, "CdEfg");
        assert!(page.found.items[0].context);
    }
}
