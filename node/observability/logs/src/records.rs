//! The stored lines: their encoding in blocks, and the search.
//!
//! Lines are numbered in the order of storing, and a cursor is the number of the next line. A block is the number of
//! its first line, followed by records: time (8 bytes), priority (1), length of service (1) and text (4), service, text.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use regex::bytes::{Regex, RegexBuilder};
use starling_store::{Order, Store};

use crate::entry::{Entry, without_colors};
use crate::line::{Level, Line, Pattern, RawLine, trace_id};

/// Age at which lines expire, in milliseconds.
pub(crate) const RETENTION: u64 = 60 * 60 * 1000;
/// Longer lines are cut.
pub(crate) const MAX_LINE_BYTES: usize = 64 << 10;
/// Size at which a block is compressed.
const MAX_BLOCK_BYTES: usize = 120 << 10;
const MAX_FOUND_BYTES: usize = 4 << 20;
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_millis(900);
/// Work for storing a line, and for parsing and forwarding it, as the number of bytes that take as long to store.
const LINE_COST: usize = 32;
const FORWARD_COST: usize = 1024;

pub(crate) type Forward = Box<dyn Fn(Line) + Send + Sync>;

/// Conditions that a line must all meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// Name of the service.
    pub service: Option<String>,
    /// Plain text, in any case.
    pub grep: Option<String>,
    /// Trace id.
    pub trace: Option<String>,
    /// Minimum level.
    pub level: Option<Level>,
    /// Earliest time.
    pub since: u64,
    /// Latest time.
    pub until: u64,
    /// The cursor of an earlier result: only lines stored since then match.
    pub after: Option<u64>,
    /// Maximum number of lines; 1,000 by default.
    pub limit: usize,
}

impl Default for Query {
    fn default() -> Self {
        Self {
            service: None,
            grep: None,
            trace: None,
            level: None,
            since: 0,
            until: u64::MAX,
            after: None,
            limit: 1000,
        }
    }
}

/// Result of a search.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Found {
    /// Oldest first.
    pub lines: Vec<Line>,
    /// For [`Query::after`]. Below 2^53, so JavaScript reads it exactly.
    pub cursor: u64,
    /// The limit, 4 MiB or the time limit was reached: there may be older lines.
    pub is_incomplete: bool,
    /// If the time limit was reached: the time of the oldest line that was searched.
    pub stopped_at: Option<u64>,
    /// Matching lines after [`Query::after`] that were skipped for the limit; 0 without a cursor.
    pub missed: u64,
}

/// Reason for a loss before the store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Loss {
    TooLong,
    RateLimit,
    Rotated,
    JournalGap,
}

/// Metric labels, in the order of [`Loss`].
const LOSS_LABELS: [&str; 4] = ["too_long", "rate_limit", "rotated", "journal_gap"];

/// The lines that are not yet compressed.
#[derive(Default)]
struct OpenBlock {
    data: Vec<u8>,
    lines: u64,
    first: u64,
    last: u64,
    cursor: u64,
}

/// All stored lines. One thread at a time writes.
pub(crate) struct Records {
    pub(crate) store: Store,
    pub(crate) patterns: RwLock<HashMap<Vec<u8>, Pattern>>,
    forward: Option<Forward>,
    block: RwLock<OpenBlock>,
    first_cursor: u64,
    dropped: [AtomicU64; LOSS_LABELS.len()],
}

impl Records {
    pub(crate) fn new(store: Store, cursor: u64, forward: Option<Forward>) -> Self {
        let block = RwLock::new(OpenBlock { cursor, ..OpenBlock::default() });
        Self { store, patterns: RwLock::default(), forward, block, first_cursor: cursor, dropped: Default::default() }
    }

    pub(crate) fn cursor(&self) -> u64 {
        self.block.read().cursor
    }

    pub(crate) fn lines(&self) -> u64 {
        self.cursor() - self.first_cursor
    }

    pub(crate) fn dropped(&self) -> Vec<(&'static str, u64)> {
        LOSS_LABELS.into_iter().zip(self.dropped.iter().map(|count| count.load(Relaxed))).collect()
    }

    /// Whether lines were compressed since the cursor had the value `cursor`.
    pub(crate) fn has_flushed_since(&self, cursor: u64) -> bool {
        let block = self.block.read();
        block.cursor - block.lines > cursor
    }

    fn push(&self, line: &RawLine<'_>) {
        let service_bytes = u8::try_from(line.service.len()).unwrap_or(u8::MAX);
        let text_bytes = u32::try_from(line.text.len()).expect("long lines are cut");
        let mut guard = self.block.write();
        let block = &mut *guard;
        if block.lines == 0 {
            block.data.extend_from_slice(&block.cursor.to_le_bytes());
            (block.first, block.last) = (line.at, line.at);
        }
        block.data.extend_from_slice(&line.at.to_le_bytes());
        block.data.extend_from_slice(&[line.priority, service_bytes]);
        block.data.extend_from_slice(&text_bytes.to_le_bytes());
        block.data.extend_from_slice(&line.service[..service_bytes.into()]);
        block.data.extend_from_slice(line.text);
        (block.first, block.last) = (block.first.min(line.at), block.last.max(line.at));
        block.lines += 1;
        block.cursor += 1;
        let is_full = block.data.len() >= MAX_BLOCK_BYTES;
        drop(guard);
        if is_full {
            self.flush();
        }
    }

    /// Compresses the open block. It stays searchable until it is in the store.
    pub(crate) fn flush(&self) {
        let block = self.block.read();
        if block.lines > 0 {
            self.store.append(block.first..=block.last, block.lines, &block.data);
        }
        drop(block);
        let mut block = self.block.write();
        block.data.clear();
        block.lines = 0;
    }

    /// Stops at the end of a block once `timeout` has passed.
    pub(crate) fn search(&self, query: &Query, now: u64, timeout: Duration) -> Found {
        let block = self.block.read();
        let (cursor, stored_end) = (block.cursor, block.cursor - block.lines);
        let mut found = Found { cursor, ..Found::default() };
        if query.after.is_some_and(|after| after >= cursor) {
            return found;
        }
        let open = block.data.clone();
        drop(block);
        let Some(filter) = Filter::new(query, now, self.patterns.read().clone()) else { return found };
        let (started, after, mut bytes) = (Instant::now(), query.after.unwrap_or(0), 0);
        // Visits the lines of a block that are numbered below `end`, newest first.
        let mut visit = |data: &[u8], end: u64| {
            let Some((first, mut rest)) = data.split_first_chunk() else { return ControlFlow::Continue(()) };
            let first = u64::from_le_bytes(*first);
            let oldest = decode(&mut &*rest).map(|line| line.at);
            if !filter.may_match(rest) {
                rest = &[];
            }
            let lines: Vec<_> = (first..end).zip(std::iter::from_fn(|| decode(&mut rest))).collect();
            for (_, raw) in lines.iter().rev().take_while(|(number, _)| *number >= after) {
                if !filter.admits(raw) {
                    continue;
                }
                if found.is_incomplete && !filter.needs_parsing() {
                    found.missed += 1;
                    continue;
                }
                let Some(line) = filter.parse(raw) else { continue };
                bytes += line.text.len() + line.service.len() + size_of::<Line>();
                if found.lines.len() < query.limit && bytes <= MAX_FOUND_BYTES {
                    found.lines.push(line);
                    continue;
                }
                found.is_incomplete = true;
                if query.after.is_none() {
                    return ControlFlow::Break(());
                }
                found.missed += 1;
            }
            // A search that continues at `oldest` must get further than this one.
            let has_advanced = oldest.is_some_and(|oldest| oldest < query.until);
            let is_late = first > after && has_advanced && started.elapsed() > timeout;
            found.is_incomplete |= is_late;
            found.stopped_at = oldest.filter(|_| is_late);
            if first <= after || is_late { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        if visit(&open, cursor).is_continue() {
            // The open block may have reached the store meanwhile.
            self.store.read(filter.since..=query.until, Order::NewestFirst, |data| visit(data, stored_end));
        }
        found.lines.reverse();
        found.lines.sort_by_key(|line| line.at);
        found
    }
}

fn decode<'a>(data: &mut &'a [u8]) -> Option<RawLine<'a>> {
    let (at, rest) = data.split_first_chunk()?;
    let (&[priority, service_bytes], rest) = rest.split_first_chunk()?;
    let (text_bytes, rest) = rest.split_first_chunk()?;
    let (service, rest) = rest.split_at_checked(service_bytes.into())?;
    let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*text_bytes) as usize)?;
    *data = rest;
    Some(RawLine { at: u64::from_le_bytes(*at), service, priority, text })
}

/// A query, prepared so that most lines are rejected without parsing.
struct Filter<'a> {
    query: &'a Query,
    since: u64,
    grep: Option<Regex>,
    trace: Option<String>,
    /// Words that the raw form of each matching line contains, unless JSON escapes hide them.
    words: Vec<Regex>,
    patterns: HashMap<Vec<u8>, Pattern>,
}

impl<'a> Filter<'a> {
    /// `None` if no line can match.
    fn new(query: &'a Query, now: u64, patterns: HashMap<Vec<u8>, Pattern>) -> Option<Self> {
        let literal = |text: &str| RegexBuilder::new(&regex::escape(text)).case_insensitive(true).build().ok();
        let since = query.since.max(now.saturating_sub(RETENTION));
        let mut filter = Self { query, since, grep: None, trace: None, words: Vec::new(), patterns };
        if let Some(text) = &query.grep {
            filter.grep = Some(literal(text)?);
            filter.words.push(literal(text.split(|c: char| !c.is_alphanumeric()).max_by_key(|word| word.len())?)?);
        }
        if let Some(text) = &query.trace {
            // The last 12 digits are the same in every spelling of the id.
            filter.words.push(literal(&filter.trace.insert(trace_id(text)?)[20..])?);
        }
        Some(filter)
    }

    fn may_match(&self, raw: &[u8]) -> bool {
        self.words.iter().all(|word| word.is_match(raw)) || memchr::memmem::find(raw, b"\\u").is_some()
    }

    fn admits(&self, raw: &RawLine<'_>) -> bool {
        (self.since..=self.query.until).contains(&raw.at)
            && self.query.service.as_ref().is_none_or(|service| service.as_bytes() == raw.service)
            && self.may_match(raw.text)
    }

    fn needs_parsing(&self) -> bool {
        !self.words.is_empty() || self.query.level.is_some()
    }

    fn parse(&self, raw: &RawLine<'_>) -> Option<Line> {
        Some(raw.parse(self.patterns.get(raw.service))).filter(|line| {
            self.query.level.is_none_or(|level| line.level >= level)
                && (self.trace.is_none() || self.trace == line.trace)
                && self.grep.as_ref().is_none_or(|grep| grep.is_match(line.text.as_bytes()) || grep.is_match(raw.text))
        })
    }
}

/// Takes the lines of one service during one poll.
pub(crate) struct Sink<'a> {
    records: &'a Records,
    service: &'a str,
    /// The entry that the next line may continue. It is stored at the end of the poll at the latest.
    entry: Entry,
    is_stderr: bool,
    pub(crate) now: u64,
    /// Work done, in bytes.
    pub(crate) cost: usize,
    /// Reading stops when `cost` reaches this value.
    pub(crate) max_cost: usize,
    /// The position has changed and must be saved.
    pub(crate) has_moved: bool,
}

impl<'a> Sink<'a> {
    pub(crate) fn new(records: &'a Records, service: &'a str, now: u64, max_cost: usize) -> Self {
        Self { records, service, entry: Entry::default(), is_stderr: false, now, cost: 0, max_cost, has_moved: false }
    }

    /// Takes a line, unless it is empty.
    pub(crate) fn push(&mut self, at: u64, priority: u8, text: &[u8]) {
        self.cost += LINE_COST;
        let mut text = text.strip_suffix(b"\r").unwrap_or(text);
        if text.len() > MAX_LINE_BYTES {
            let is_boundary = |end: &usize| text[*end] & 0xC0 != 0x80;
            text = &text[..(MAX_LINE_BYTES - 3..=MAX_LINE_BYTES).rfind(is_boundary).unwrap_or(MAX_LINE_BYTES)];
            self.count(Loss::TooLong, 1);
        }

        let text = without_colors(text);
        if text.is_empty() {
            return;
        }

        let line = RawLine { at, service: self.service.as_bytes(), priority, text: &text };
        let level = |text: &[u8]| RawLine { text, ..line }.parse(self.records.patterns.read().get(line.service)).level;
        if self.entry.text.len() + text.len() < MAX_LINE_BYTES && self.entry.is_continued_by(&line, level) {
            self.entry.add(&text);
        } else {
            self.end_entry();
            self.entry.start(at, priority, &text);
        }
    }

    /// The next lines are of this stream of a container. An entry has the lines of only one.
    pub(crate) fn set_stream(&mut self, is_stderr: bool) {
        if std::mem::replace(&mut self.is_stderr, is_stderr) != is_stderr {
            self.end_entry();
        }
    }

    /// Stores the current entry. The next line starts a new one.
    pub(crate) fn end_entry(&mut self) {
        let Entry { at, priority, ref text, .. } = self.entry;
        if text.is_empty() {
            return;
        }

        let line = RawLine { at, service: self.service.as_bytes(), priority, text };
        self.records.push(&line);
        if let Some(forward) = &self.records.forward {
            self.cost += FORWARD_COST;
            let parsed = line.parse(self.records.patterns.read().get(line.service));
            forward(parsed);
        }
        self.entry.text.clear();
    }

    pub(crate) fn count(&self, loss: Loss, count: u64) {
        self.records.dropped[loss as usize].fetch_add(count, Relaxed);
    }
}

impl Drop for Sink<'_> {
    fn drop(&mut self) {
        self.end_entry();
    }
}

/// Appends to an unfinished line. It keeps enough beyond the limit for [`Sink::push`] to see that it is too long.
pub(crate) fn extend_line(line: &mut Vec<u8>, bytes: &[u8]) {
    let room = (MAX_LINE_BYTES + 128).saturating_sub(line.len());
    line.extend_from_slice(&bytes[..bytes.len().min(room)]);
}
