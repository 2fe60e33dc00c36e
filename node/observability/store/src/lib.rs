//! Compressed blocks in rotated files, within a budget. History, traces and logs each have one store.
//!
//! Times are Unix milliseconds. All I/O blocks.
//!
//! A block is a skippable zstd frame with its header, followed by one zstd frame. `zstdcat` reads the files.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Size at which a file is rotated, in bytes. Small budgets are divided into [`MIN_FILES`] files.
const MAX_FILE_BYTES: u64 = 4 << 20;
const MIN_FILES: u64 = 16;
/// Time after which a file is rotated, in milliseconds, so that old blocks of a quiet store can expire.
const MAX_FILE_SPAN: u64 = 10 * 60 * 1000;
/// Time for which a damaged file is reported as a problem.
const DAMAGE_REPORT_TIME: Duration = Duration::from_hours(1);
/// The last file without any good block is kept under this name, until its space is needed.
const SET_ASIDE: &str = "damaged";
const COMPRESSION_LEVEL: i32 = 1;
const HEADER_BYTES: usize = 56;
/// Magic number and length of a skippable frame (RFC 8878, section 3.1.2).
const MAGIC: u64 = 0x184D_2A50 | (HEADER_BYTES as u64 - 8) << 32;

/// A write error or a damaged file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreProblem {
    /// The cause.
    pub text: String,
    /// The remedy.
    pub hint: String,
}

impl StoreProblem {
    fn new(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { text: text.into(), hint: hint.into() }
    }
}

/// Order in which blocks are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The order of appending.
    OldestFirst,
    /// The reverse order.
    NewestFirst,
}

/// Size of a store, and its losses since it was opened.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreStatus {
    /// Size of all files.
    pub bytes: u64,
    /// Records deleted to stay within the budget.
    pub evicted_records: u64,
    /// Time of the newest of them.
    pub evicted_until: Option<u64>,
    /// Records lost to write errors, or in a block larger than the budget.
    pub unwritten_records: u64,
    /// Files that were set aside, cut, or have an unreadable block.
    pub damaged_files: u64,
    /// The current write error, or else damage found in the last hour.
    pub problem: Option<StoreProblem>,
}

/// Compressed blocks in rotated files, within a budget.
#[derive(Debug)]
pub struct Store {
    directory: PathBuf,
    max_bytes: u64,
    /// Held during writes, which a stalled disk blocks for any time.
    state: Mutex<State>,
    /// The state after the last change, for those who must not wait for a write.
    snapshot: Mutex<State>,
}

#[derive(Debug, Clone, Default)]
struct State {
    segments: VecDeque<Segment>,
    next_number: u64,
    set_aside_bytes: u64,
    status: StoreStatus,
    damage: Option<(Instant, StoreProblem)>,
}

/// Summary of one file.
#[derive(Debug, Clone, Copy)]
struct Segment {
    number: u64,
    bytes: u64,
    records: u64,
    first: u64,
    last: u64,
    /// End of the first block.
    started: u64,
    is_damaged: bool,
}

impl Segment {
    fn new(number: u64, header: &Header) -> Self {
        let Header { first, last, .. } = *header;
        Self { number, bytes: 0, records: 0, first, last, started: last, is_damaged: false }
    }

    fn add(&mut self, header: &Header) {
        self.bytes += header.block_bytes();
        self.records = self.records.saturating_add(header.records);
        self.first = self.first.min(header.first);
        self.last = self.last.max(header.last);
    }
}

#[derive(Debug, Clone, Copy)]
struct Header {
    first: u64,
    last: u64,
    records: u64,
    plain_bytes: u64,
    compressed_bytes: u64,
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let words = [MAGIC, self.first, self.last, self.records, self.plain_bytes, self.compressed_bytes];
        let mut bytes = words.map(u64::to_le_bytes).concat();
        bytes.extend(checksum(&bytes).to_le_bytes());
        bytes
    }

    fn read(file: &File, offset: u64) -> Option<Self> {
        let mut bytes = [0; HEADER_BYTES];
        file.read_exact_at(&mut bytes, offset).ok()?;
        let [_, first, last, records, plain_bytes, compressed_bytes] =
            std::array::from_fn(|index| u64::from_le_bytes(bytes.as_chunks().0[index]));
        let header = Self { first, last, records, plain_bytes, compressed_bytes };
        (header.encode() == bytes).then_some(header)
    }

    fn block_bytes(&self) -> u64 {
        self.compressed_bytes.saturating_add(HEADER_BYTES as u64)
    }

    fn decompress(&self, file: &File, offset: u64) -> Option<Vec<u8>> {
        let mut compressed = vec![0; self.compressed_bytes.try_into().ok()?];
        file.read_exact_at(&mut compressed, offset + HEADER_BYTES as u64).ok()?;
        zstd::bulk::decompress(&compressed, self.plain_bytes.try_into().ok()?).ok()
    }
}

/// FNV-1a. The value is stored, so it must be the same in every version.
pub fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Creates a directory that only the agent can read, unless it exists.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates an empty file that only the agent can read, and its directory.
fn create_private(directory: &Path, path: &Path) -> io::Result<File> {
    create_private_directory(directory)?;
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Offsets and headers of the complete blocks within the first `bytes` bytes, and the end of the last one.
fn blocks(file: &File, bytes: u64) -> (Vec<(u64, Header)>, u64) {
    let (mut blocks, mut offset) = (Vec::new(), 0);
    while let Some(header) = Header::read(file, offset).filter(|header| header.block_bytes() <= bytes - offset) {
        blocks.push((offset, header));
        offset += header.block_bytes();
    }
    (blocks, offset)
}

fn compress(data: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
    compressor.include_checksum(true)?;
    compressor.compress(data)
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl State {
    fn bytes(&self) -> u64 {
        self.set_aside_bytes + self.segments.iter().map(|segment| segment.bytes).sum::<u64>()
    }

    fn report_damage(&mut self, path: &Path) {
        let text = format!("{} was damaged; its unreadable part is lost", path.display());
        tracing::warn!("{text}");
        self.status.damaged_files += 1;
        self.damage =
            Some((Instant::now(), StoreProblem::new(text, "this is normal after a power cut; else check the disk")));
    }
}

impl Store {
    /// Opens a store. Damaged files are cut at the last good block or set aside, and reported in the status.
    ///
    /// The directory is created at the first append. With `max_bytes` 0, nothing is written.
    pub fn open(directory: &Path, max_bytes: u64) -> Self {
        let store =
            Self { directory: directory.into(), max_bytes, state: Mutex::default(), snapshot: Mutex::default() };
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let mut numbers: Vec<u64> = entries
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()))
            .filter_map(|entry| {
                let number = entry.file_name().to_str()?.strip_suffix(".zst")?.parse().ok()?;
                (entry.path() == store.path(number)).then_some(number)
            })
            .collect();
        numbers.sort_unstable();
        let mut state = State::default();
        for number in numbers {
            state.next_number = number.saturating_add(1);
            let segment = store.recover(number);
            state.segments.extend(segment);
            if segment.is_none_or(|segment| segment.is_damaged) {
                state.report_damage(&store.path(number));
            }
            if segment.is_none() {
                let _ = fs::rename(store.path(number), directory.join(SET_ASIDE));
            }
        }
        state.set_aside_bytes = fs::metadata(directory.join(SET_ASIDE)).map_or(0, |file| file.len());
        // The budget may have been lowered. The next append reports an error.
        let _ = store.make_room(&mut state, 0);
        store.change(|empty| *empty = state);
        store
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.snapshot.lock().clone_from(&state);
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}.zst"))
    }

    /// Summarizes a file and cuts it after its last good block. `None` if it has none.
    fn recover(&self, number: u64) -> Option<Segment> {
        let file = File::open(self.path(number)).ok()?;
        let bytes = file.metadata().ok()?.len();
        let (mut blocks, _) = blocks(&file, bytes);
        while blocks.pop_if(|(offset, header)| header.decompress(&file, *offset).is_none()).is_some() {}
        let mut segment = Segment::new(number, &blocks.first()?.1);
        for (_, header) in &blocks {
            segment.add(header);
        }
        segment.is_damaged = segment.bytes < bytes;
        if segment.is_damaged {
            // On a read-only disk the rest stays, and is never read.
            let _ = OpenOptions::new().write(true).open(self.path(number)).and_then(|file| file.set_len(segment.bytes));
        }
        Some(segment)
    }

    /// Appends one block, without fsync. The oldest files are deleted to stay within the budget.
    pub fn append(&self, times: RangeInclusive<u64>, records: u64, data: &[u8]) {
        if self.max_bytes == 0 {
            return;
        }
        let (first, last) = (*times.start().min(times.end()), *times.start().max(times.end()));
        let compressed = compress(data);
        self.change(|state| {
            let written = compressed.and_then(|compressed| {
                let (plain_bytes, compressed_bytes) = (data.len() as u64, compressed.len() as u64);
                self.write(state, &Header { first, last, records, plain_bytes, compressed_bytes }, &compressed)
            });
            state.status.problem = written.err().map(|error| {
                state.status.unwritten_records += records;
                StoreProblem::new(
                    format!("cannot write to {}: {error}", self.directory.display()),
                    "check the budget, the free space and the permissions; writing resumes without a restart",
                )
            });
        });
    }

    fn write(&self, state: &mut State, header: &Header, compressed: &[u8]) -> io::Result<()> {
        let bytes = header.block_bytes();
        if bytes > self.max_bytes {
            return Err(io::Error::other(format!("a block of {bytes} bytes is larger than the budget")));
        }
        self.make_room(state, bytes)?;
        let block = [&header.encode(), compressed].concat();
        if let Some(segment) = state.segments.back_mut()
            && !segment.is_damaged
            && segment.bytes + bytes <= MAX_FILE_BYTES.min(self.max_bytes / MIN_FILES)
            && segment.started.abs_diff(header.last) < MAX_FILE_SPAN
            && let Ok(file) = OpenOptions::new().write(true).open(self.path(segment.number))
        {
            file.write_all_at(&block, segment.bytes).inspect_err(|_| drop(file.set_len(segment.bytes)))?;
            segment.add(header);
            return Ok(());
        }
        let mut segment = Segment::new(state.next_number, header);
        state.next_number = state.next_number.saturating_add(1);
        let path = self.path(segment.number);
        create_private(&self.directory, &path)?.write_all_at(&block, 0).inspect_err(|_| drop(remove(&path)))?;
        segment.add(header);
        state.segments.push_back(segment);
        Ok(())
    }

    fn make_room(&self, state: &mut State, bytes: u64) -> io::Result<()> {
        while state.bytes() + bytes > self.max_bytes {
            if state.set_aside_bytes > 0 {
                remove(&self.directory.join(SET_ASIDE))?;
                state.set_aside_bytes = 0;
                continue;
            }
            let Some(oldest) = state.segments.front() else { break };
            remove(&self.path(oldest.number))?;
            state.status.evicted_records += oldest.records;
            state.status.evicted_until = state.status.evicted_until.max(Some(oldest.last));
            state.segments.pop_front();
        }
        Ok(())
    }

    /// Deletes the files whose blocks all ended before `time`. This is not counted as a loss.
    pub fn expire(&self, time: u64) {
        self.change(|state| {
            state.segments.retain(|segment| segment.last >= time || remove(&self.path(segment.number)).is_err());
        });
    }

    /// Visits the decompressed blocks that overlap `times`. Appends go on meanwhile, and are not visited.
    pub fn read(&self, times: RangeInclusive<u64>, order: Order, mut visit: impl FnMut(&[u8]) -> ControlFlow<()>) {
        let overlaps = |first, last| first <= *times.end() && last >= *times.start();
        let mut segments = Vec::from(self.snapshot.lock().segments.clone());
        if order == Order::NewestFirst {
            segments.reverse();
        }
        for segment in segments.iter().filter(|segment| overlaps(segment.first, segment.last)) {
            // The file may have been evicted by now.
            let Ok(file) = File::open(self.path(segment.number)) else { continue };
            let (mut blocks, end) = blocks(&file, segment.bytes);
            if end < segment.bytes {
                self.mark_damaged(segment.number);
            }
            if order == Order::NewestFirst {
                blocks.reverse();
            }
            for (offset, header) in blocks.iter().filter(|(_, header)| overlaps(header.first, header.last)) {
                match header.decompress(&file, *offset) {
                    Some(data) if visit(&data).is_break() => return,
                    Some(_) => {}
                    None => self.mark_damaged(segment.number),
                }
            }
        }
    }

    fn mark_damaged(&self, number: u64) {
        self.change(|state| {
            if let Some(segment) = state.segments.iter_mut().find(|found| found.number == number && !found.is_damaged) {
                segment.is_damaged = true;
                state.report_damage(&self.path(number));
            }
        });
    }

    /// Reports another damaged file of the store's directory.
    pub fn report_damage(&self, path: &Path) {
        self.change(|state| state.report_damage(path));
    }

    /// Size and losses. Never waits for the disk.
    pub fn status(&self) -> StoreStatus {
        let state = self.snapshot.lock();
        let damage = state.damage.clone().filter(|(found, _)| found.elapsed() < DAMAGE_REPORT_TIME);
        let problem = state.status.problem.clone().or(damage.map(|(_, problem)| problem));
        StoreStatus { bytes: state.bytes(), problem, ..state.status }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_reads_do_not_wait_for_a_write() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path(), 1 << 20);
        store.append(1..=1, 1, b"block");

        store.change(|state| {
            assert_eq!(store.status().bytes, state.bytes());

            let mut read = Vec::new();
            store.read(0..=1, Order::OldestFirst, |block| {
                read.extend_from_slice(block);
                ControlFlow::Continue(())
            });
            assert_eq!(read, b"block");
        });
    }
}
