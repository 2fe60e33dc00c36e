//! Compressed blocks in rotated files, within a budget. History, traces and logs each have one store.
//!
//! Times are Unix milliseconds. All I/O blocks.
//!
//! A partition is a group of blocks with its own files, such as the logs of one service. The partition `None` has the
//! blocks without a label. A segment is one file.

mod block;
mod scan;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_proto::Finding;

use crate::block::Block;
pub use crate::block::{Label, Summary, checksum};
pub use crate::scan::Scan;

/// Size at which a file is rotated, in bytes. Small budgets are divided into [`MIN_FILES`] files.
const MAX_FILE_BYTES: u64 = 4 << 20;
const MIN_FILES: u64 = 16;
/// Files in the fair share of a partition, so that an eviction takes only a part of it.
const MIN_PARTITION_FILES: u64 = 4;
/// Time after which a file is rotated, in milliseconds, so that old blocks of a quiet store can expire.
const MAX_FILE_SPAN: u64 = 10 * 60 * 1000;
/// Time for which a damaged or unreadable file is reported as a problem.
const DAMAGE_REPORT_TIME: Duration = Duration::from_hours(1);
/// The last file without any good block is kept under this name, until its space is needed.
const SET_ASIDE: &str = "damaged";

/// Size of a store, and its losses since it was opened.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreStatus {
    /// Size of all files.
    pub bytes: u64,
    /// Records deleted to stay within the budget.
    pub evicted_records: u64,
    /// Time of the newest evicted record, by partition, until that time expires.
    pub evicted_until: BTreeMap<Option<u64>, u64>,
    /// Records lost to write errors, or in a block larger than the budget.
    pub unwritten_records: u64,
    /// Files that were set aside, cut, or have an unreadable block.
    pub damaged_files: u64,
    /// The current write error, or else a damaged or unreadable file found in the last hour.
    pub problem: Option<Finding>,
}

/// Compressed blocks in rotated files, within a budget.
#[derive(Debug)]
pub struct Store {
    directory: PathBuf,
    max_bytes: u64,
    /// Held during writes, which a stalled disk blocks for any time.
    state: Mutex<State>,
    /// The state after the last change, for readers that must not wait for a write.
    snapshot: Mutex<State>,
}

#[derive(Debug, Clone, Default)]
struct State {
    /// Oldest first.
    segments: Vec<Segment>,
    next_number: u64,
    set_aside_bytes: u64,
    status: StoreStatus,
    damage: Option<(Instant, Finding)>,
}

/// One file.
#[derive(Debug, Clone, Copy)]
struct Segment {
    number: u64,
    bytes: u64,
    summary: Summary,
    /// Latest time of the first block. `None` if the file was unreadable when the store was opened; nothing is appended
    /// then.
    started: Option<u64>,
    is_damaged: bool,
}

impl Segment {
    fn new(number: u64, summary: Summary, bytes: u64) -> Self {
        Self { number, bytes, summary, started: Some(summary.last), is_damaged: false }
    }

    /// A file with unknown content. It counts toward the budget, expires, and is read once it can be opened.
    fn unread(number: u64, metadata: &fs::Metadata) -> Self {
        // File times are coarse, and lag behind the clock.
        let last = u64::try_from(metadata.mtime()).unwrap_or(0).saturating_add(2).saturating_mul(1000);
        let summary = Summary { first: 0, last, records: 0, label: None };
        Self { started: None, ..Self::new(number, summary, metadata.len()) }
    }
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

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl State {
    fn bytes(&self) -> u64 {
        self.set_aside_bytes + self.segments.iter().map(|segment| segment.bytes).sum::<u64>()
    }

    fn bytes_by_partition(&self) -> BTreeMap<Option<u64>, u64> {
        let mut sizes = BTreeMap::new();
        for segment in &self.segments {
            *sizes.entry(segment.summary.partition()).or_default() += segment.bytes;
        }
        sizes
    }

    /// Index of the oldest file of the largest partition. `bytes` are first added to the size of the partition `writer`.
    fn next_to_evict(&self, writer: Option<u64>, bytes: u64) -> Option<usize> {
        let mut sizes = self.bytes_by_partition();
        sizes.entry(writer).and_modify(|size| *size += bytes);

        let largest = sizes.values().max()?;
        self.segments.iter().position(|segment| sizes[&segment.summary.partition()] == *largest)
    }

    fn report_unreadable(&mut self, path: &Path, error: &io::Error) {
        let text = format!("cannot read {}: {error}", path.display());
        tracing::warn!("{text}");

        let hint = "check its owner, its permissions and the limit of open files; reading resumes without a restart";
        self.damage = Some((Instant::now(), Finding::warning(text).with_hint(hint)));
    }

    fn report_damage(&mut self, path: &Path) {
        let text = format!("{} was damaged; its unreadable part is lost", path.display());
        tracing::warn!("{text}");
        self.status.damaged_files += 1;
        self.damage = Some((
            Instant::now(),
            Finding::warning(text).with_hint("this is normal after a power cut; else check the disk"),
        ));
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
            let path = store.path(number);
            match store.recover(number) {
                Ok(Some(segment)) => {
                    if segment.is_damaged {
                        state.report_damage(&path);
                    }
                    state.segments.push(segment);
                }
                Ok(None) => {
                    state.report_damage(&path);
                    let _ = fs::rename(path, directory.join(SET_ASIDE));
                }
                Err(error) => {
                    state.report_unreadable(&path, &error);
                    state.segments.extend(fs::metadata(path).map(|metadata| Segment::unread(number, &metadata)));
                }
            }
        }

        state.set_aside_bytes = fs::metadata(directory.join(SET_ASIDE)).map_or(0, |file| file.len());
        // The budget may have been lowered. The next append reports an error.
        let _ = store.make_room(&mut state, None, 0);
        store.change(|empty| *empty = state);
        store
    }

    /// Changes the state, and publishes a copy for readers.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.snapshot.lock().clone_from(&state);
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}.zst"))
    }

    /// Summarizes a file and cuts it after its last good block. `None` if it has none.
    fn recover(&self, number: u64) -> io::Result<Option<Segment>> {
        let file = File::open(self.path(number))?;
        let bytes = file.metadata()?.len();
        let mut blocks = Block::list(&file, bytes);
        while blocks.pop_if(|block| block.decompress(&file).is_none()).is_some() {}

        let Some((first, further)) = blocks.split_first() else { return Ok(None) };
        let mut segment = Segment::new(number, first.summary, first.end());
        for block in further {
            segment.summary.add(&block.summary);
            segment.bytes = block.end();
        }

        segment.is_damaged = segment.bytes < bytes;
        if segment.is_damaged {
            // On a read-only disk the rest stays, and is never read.
            let _ = OpenOptions::new().write(true).open(self.path(number)).and_then(|file| file.set_len(segment.bytes));
        }
        Ok(Some(segment))
    }

    /// Appends one block without a label.
    pub fn append(&self, times: RangeInclusive<u64>, records: u64, data: &[u8]) {
        let first = *times.start().min(times.end());
        let last = *times.start().max(times.end());
        self.append_block(&Summary { first, last, records, label: None }, data);
    }

    /// Appends one block, without fsync. The oldest files of the largest partition are deleted to stay within the budget.
    pub fn append_block(&self, summary: &Summary, data: &[u8]) {
        if self.max_bytes == 0 {
            return;
        }

        let block = Block::encode(summary, data);
        self.change(|state| {
            let written = block.and_then(|block| self.write(state, summary, &block));
            state.status.problem = None;
            if let Err(error) = written {
                state.status.unwritten_records += summary.records;
                let text = format!("cannot write to {}: {error}", self.directory.display());
                let hint = "check the budget, the free space and the permissions; writing resumes without a restart";
                state.status.problem = Some(Finding::warning(text).with_hint(hint));
            }
        });
    }

    fn write(&self, state: &mut State, summary: &Summary, block: &[u8]) -> io::Result<()> {
        let bytes = block.len() as u64;
        if bytes > self.max_bytes {
            return Err(io::Error::other(format!("a block of {bytes} bytes is larger than the budget")));
        }

        let partition = summary.partition();
        self.make_room(state, partition, bytes)?;

        let min_files = MIN_FILES.max(MIN_PARTITION_FILES * state.bytes_by_partition().len() as u64);
        if let Some(segment) = state.segments.iter_mut().rfind(|segment| segment.summary.partition() == partition)
            && !segment.is_damaged
            && segment.bytes + bytes <= MAX_FILE_BYTES.min(self.max_bytes / min_files)
            && segment.started.is_some_and(|started| started.abs_diff(summary.last) < MAX_FILE_SPAN)
            && let Ok(file) = OpenOptions::new().write(true).open(self.path(segment.number))
        {
            file.write_all_at(block, segment.bytes).inspect_err(|_| drop(file.set_len(segment.bytes)))?;
            segment.summary.add(summary);
            segment.bytes += bytes;
            return Ok(());
        }

        let segment = Segment::new(state.next_number, *summary, bytes);
        state.next_number = state.next_number.saturating_add(1);
        let path = self.path(segment.number);
        create_private(&self.directory, &path)?.write_all_at(block, 0).inspect_err(|_| drop(remove(&path)))?;
        state.segments.push(segment);
        Ok(())
    }

    /// Deletes files until `bytes` more fit into the budget. `writer` is the partition that will get these bytes.
    fn make_room(&self, state: &mut State, writer: Option<u64>, bytes: u64) -> io::Result<()> {
        while state.bytes() + bytes > self.max_bytes {
            if state.set_aside_bytes > 0 {
                remove(&self.directory.join(SET_ASIDE))?;
                state.set_aside_bytes = 0;
                continue;
            }

            let Some(index) = state.next_to_evict(writer, bytes) else { break };
            remove(&self.path(state.segments[index].number))?;

            let evicted = state.segments.remove(index).summary;
            let until = state.status.evicted_until.entry(evicted.partition()).or_default();
            *until = evicted.last.max(*until);
            state.status.evicted_records += evicted.records;
        }
        Ok(())
    }

    /// Deletes the files whose blocks all ended before `time`. This is not counted as a loss.
    pub fn expire(&self, time: u64) {
        self.change(|state| {
            state
                .segments
                .retain(|segment| segment.summary.last >= time || remove(&self.path(segment.number)).is_err());
            state.status.evicted_until.retain(|_, until| *until >= time);
        });
    }

    /// Decompresses the blocks that end at `since` or later, file by file. Appends go on meanwhile, and are not read.
    pub fn read(&self, since: u64) -> impl Iterator<Item = Vec<u8>> {
        let segments = self.segments().into_iter().filter(move |segment| segment.summary.last >= since);
        segments.flat_map(move |segment| {
            let blocks = self.blocks(&segment).into_iter().filter(move |block| block.summary.last >= since);
            blocks.filter_map(move |block| self.decompress(segment.number, &block))
        })
    }

    fn segments(&self) -> Vec<Segment> {
        self.snapshot.lock().segments.clone()
    }

    fn blocks(&self, segment: &Segment) -> Vec<Block> {
        // The file may have been evicted by now.
        let Ok(file) = File::open(self.path(segment.number)) else { return Vec::new() };

        let blocks = Block::list(&file, segment.bytes);
        if blocks.last().map_or(0, Block::end) < segment.bytes {
            self.mark_damaged(segment.number);
        }
        blocks
    }

    fn decompress(&self, number: u64, block: &Block) -> Option<Vec<u8>> {
        let data = block.decompress(&File::open(self.path(number)).ok()?);
        if data.is_none() {
            self.mark_damaged(number);
        }
        data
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
        StoreStatus { bytes: state.bytes(), problem, ..state.status.clone() }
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
            assert_eq!(store.read(0).next().unwrap(), b"block");
        });
    }
}
