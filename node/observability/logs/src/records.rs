//! Takes the lines of the sources, numbers them, and collects them in one block for each service until they go to the store.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::RwLock;
use starling_store::Store;

use crate::block::{OpenBlock, may_hold, partition};
use crate::entry::{Entry, Relation, without_colors};
use crate::line::{Line, Pattern, RawLine};
use crate::snapshot::Snapshot;

/// Age at which lines expire, in milliseconds.
pub(crate) const RETENTION: u64 = 60 * 60 * 1000;
/// Longer lines are cut.
pub(crate) const MAX_LINE_BYTES: usize = 64 << 10;
/// Size at which a block is compressed.
const MAX_BLOCK_BYTES: usize = 120 << 10;
/// Work for storing a line, as the number of bytes that take as long to store.
const LINE_COST: usize = 32;
/// Work for parsing and forwarding a line, in the same unit.
const FORWARD_COST: usize = 1024;

/// A callback that gets each new line after it is stored.
pub(crate) type Forward = Box<dyn Fn(Line) + Send + Sync>;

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
struct OpenBlocks {
    by_partition: BTreeMap<u64, OpenBlock>,
    /// Number of the next line.
    cursor: u64,
    /// The cursor when a block was last compressed.
    flushed_at: u64,
}

/// All stored lines. One thread at a time writes.
pub(crate) struct Records {
    pub(crate) store: Store,
    /// The `log_pattern` of each service, by service name.
    pub(crate) patterns: RwLock<HashMap<Vec<u8>, Pattern>>,
    forward: Option<Forward>,
    open: RwLock<OpenBlocks>,
    first_cursor: u64,
    dropped: [AtomicU64; LOSS_LABELS.len()],
}

impl Records {
    pub(crate) fn new(store: Store, cursor: u64, forward: Option<Forward>) -> Self {
        let open = RwLock::new(OpenBlocks { cursor, ..OpenBlocks::default() });
        Self { store, patterns: RwLock::default(), forward, open, first_cursor: cursor, dropped: Default::default() }
    }

    pub(crate) fn cursor(&self) -> u64 {
        self.open.read().cursor
    }

    pub(crate) fn lines(&self) -> u64 {
        self.cursor() - self.first_cursor
    }

    pub(crate) fn dropped(&self) -> Vec<(&'static str, u64)> {
        LOSS_LABELS.into_iter().zip(self.dropped.iter().map(|count| count.load(Relaxed))).collect()
    }

    /// Whether lines were compressed since the cursor had the value `cursor`.
    pub(crate) fn has_flushed_since(&self, cursor: u64) -> bool {
        self.open.read().flushed_at > cursor
    }

    fn push(&self, line: &RawLine<'_>) {
        let partition = partition(line.service);
        let mut open = self.open.write();
        let number = open.cursor;
        open.cursor += 1;

        let block = open.by_partition.entry(partition).or_insert_with(|| OpenBlock::new(number, line));
        block.push(number, line);
        if block.data.len() >= MAX_BLOCK_BYTES {
            drop(open);
            self.flush_block(partition);
        }
    }

    /// Compresses all open blocks.
    pub(crate) fn flush(&self) {
        let partitions: Vec<_> = self.open.read().by_partition.keys().copied().collect();
        for partition in partitions {
            self.flush_block(partition);
        }
    }

    /// The block stays searchable until it is in the store.
    fn flush_block(&self, partition: u64) {
        if let Some(block) = self.open.read().by_partition.get(&partition) {
            self.store.append_block(&block.summary, &block.data);
        }

        let mut open = self.open.write();
        open.by_partition.remove(&partition);
        open.flushed_at = open.cursor;
    }

    /// The current lines of one service, or of all.
    pub(crate) fn snapshot(&self, service: Option<&str>, now: u64) -> Snapshot<'_> {
        let open = self.open.read();
        let blocks = open.by_partition.values().filter(|block| may_hold(block.summary.partition(), service));

        Snapshot {
            store: &self.store,
            open_blocks: blocks.cloned().collect(),
            cursor: open.cursor,
            first_cursor: self.first_cursor,
            since: now.saturating_sub(RETENTION),
        }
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

    /// Takes a line, unless it is blank.
    pub(crate) fn push(&mut self, at: u64, priority: u8, text: &[u8]) {
        self.cost += LINE_COST;
        let mut text = text.strip_suffix(b"\r").unwrap_or(text);
        if text.len() > MAX_LINE_BYTES {
            // Cut before a UTF-8 character, not within one: continuation bytes are `10xxxxxx`.
            let is_boundary = |end: &usize| text[*end] & 0xC0 != 0x80;
            text = &text[..(MAX_LINE_BYTES - 3..=MAX_LINE_BYTES).rfind(is_boundary).unwrap_or(MAX_LINE_BYTES)];
            self.count(Loss::TooLong, 1);
        }

        let text = without_colors(text);
        if text.trim_ascii().is_empty() {
            return;
        }

        self.join(&RawLine { at, service: self.service.as_bytes(), priority, text: &text });
    }

    /// Adds a line to the current entry, or starts a new entry. An entry is a log line with its further lines, such as a
    /// stack trace.
    fn join(&mut self, line: &RawLine<'_>) {
        let relation = self.entry.relation(line, self.records.patterns.read().get(line.service));
        match relation {
            Relation::Continues => self.entry.add(line.text),
            Relation::Undecided => self.entry.undecided.push((line.at, line.text.into())),
            Relation::Unrelated if self.entry.undecided.is_empty() => {
                self.store_entry();
                self.entry.start(line.at, line.priority, line.text);
            }
            Relation::Unrelated => {
                self.store_entry();
                // The undecided lines have started a new entry, which this line may continue.
                self.join(line);
            }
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
        while !self.entry.text.is_empty() {
            self.store_entry();
        }
    }

    /// Stores the current entry without its undecided lines, which start the next one.
    fn store_entry(&mut self) {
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

        for (at, text) in std::mem::take(&mut self.entry.undecided) {
            self.join(&RawLine { at, service: self.service.as_bytes(), priority, text: &text });
        }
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
