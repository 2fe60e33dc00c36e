//! Follows the files that match a glob, through rotation and restarts.
//!
//! A poll is one round of the thread that reads logs, every 200 ms. A fingerprint is a checksum of bytes that were already
//! read. It shows whether a file was truncated, and finds the content again after a rotation.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::mem::take;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use nix::unistd::{Whence, lseek};
use serde::{Deserialize, Serialize};
use starling_proto::{Finding, clock};
use starling_store::checksum;

use crate::access::{denied, fixed_directory, no_match_problem, open_log, read_problem};
use crate::container;
use crate::line::RawLine;
use crate::records::{Loss, RETENTION, Sink, extend_line};

const MAX_OPEN_FILES: usize = 128;
const MAX_MATCHES: usize = 10_000;
const READ_BYTES: usize = 32 << 10;
/// Unread bytes of a file above which the reader skips to the end.
const MAX_BACKLOG: u64 = 32 << 20;
/// Skipped bytes in which lines are counted. The number in the rest is extrapolated.
const MAX_COUNTED_BYTES: u64 = 64 << 20;
/// Bytes at the start of a file, and before the position, that make its fingerprint.
const FINGERPRINT_BYTES: u64 = 1024;
/// Age of a file's last change, in milliseconds, above which it is taken as the time of the unread lines.
const MAX_READ_DELAY: u64 = 2000;
/// Polls without new bytes, after which a line without newline is stored and a deleted file is closed.
const LINE_TIMEOUT_POLLS: u32 = 10;
/// Polls without new bytes, after which the parts of a container's line are stored and a renamed file is closed.
const IDLE_TIMEOUT_POLLS: u32 = 300;
/// Polls for which a new file is not read while it looks like the copy of a followed one.
const COPY_TIMEOUT_POLLS: u32 = 25;
/// The interval between expansions of the glob grows by one poll for each this many matches.
const MATCHES_PER_POLL: usize = 50;
const COMPRESSED_EXTENSIONS: [&str; 6] = ["gz", "zst", "xz", "bz2", "lz4", "zip"];
const COMPRESSED_MAGIC: [&[u8]; 6] =
    [b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh9", b"\x04\x22\x4d\x18", b"PK\x03\x04"];

/// The inode and the creation time in nanoseconds, because inodes are reused. If that time is unknown, the device replaces
/// it.
type FileId = (u64, u64);

fn file_id(metadata: &Metadata) -> FileId {
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    (metadata.ino(), created.and_then(|time| time.as_nanos().try_into().ok()).unwrap_or(metadata.dev()))
}

fn modified(metadata: &Metadata) -> u64 {
    metadata.modified().map_or(0, clock::unix_millis)
}

/// The rest of `path` after `prefix`, which may end within a file name.
fn suffix<'a>(path: &'a Path, prefix: &Path) -> Option<&'a str> {
    path.to_str()?.strip_prefix(prefix.to_str()?)
}

/// A rotated file has the name of `log` plus a number or a date, as in `a.log.1` or `a.log-20260131`.
fn is_rotation_of(path: &Path, log: &Path) -> bool {
    let is_number = |rest: &str| rest.bytes().all(|byte| byte.is_ascii_digit() || b".-_".contains(&byte));
    suffix(path, log).is_some_and(|rest| rest.starts_with(['.', '-', '_']) && is_number(rest))
}

/// Checksum of the first bytes of a file and of the bytes before `offset`. `None` if the file is shorter than `offset`.
fn fingerprint(file: &File, offset: u64) -> Option<u64> {
    let length = offset.min(FINGERPRINT_BYTES);
    let half = usize::try_from(length).ok()?;
    let mut bytes = vec![0; 2 * half];
    file.read_exact_at(&mut bytes[..half], 0).ok()?;
    file.read_exact_at(&mut bytes[half..], offset - length).ok()?;
    Some(checksum(&bytes))
}

/// The point up to which a file has been read. It is saved across restarts.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Position {
    path: PathBuf,
    id: FileId,
    offset: u64,
    fingerprint: Option<u64>,
    modified: u64,
    /// The timestamp given to the lines that were read last.
    #[serde(default)]
    last_time: u64,
    splitter: Splitter,
}

impl Position {
    fn new(path: PathBuf, file: &File, metadata: &Metadata, offset: u64) -> Self {
        let id = file_id(metadata);
        let fingerprint = fingerprint(file, offset);
        Self {
            path,
            id,
            offset,
            fingerprint,
            modified: modified(metadata),
            last_time: 0,
            splitter: Splitter::default(),
        }
    }

    fn is_unchanged(&self, metadata: &Metadata) -> bool {
        self.offset == metadata.len() && self.modified == modified(metadata)
    }

    /// Whether `file` still has the content that was read up to this position.
    fn fits(&self, file: &File) -> bool {
        self.fingerprint.is_some() && fingerprint(file, self.offset) == self.fingerprint
    }

    /// The timestamp for lines that are read now: `now`, or the file's last change if that is long ago.
    ///
    /// Lines are ordered by time, so the rest of a backlog must not get an earlier time than its start.
    fn line_time(&self, now: u64) -> u64 {
        if now.saturating_sub(self.modified) > MAX_READ_DELAY {
            self.modified.max(self.last_time).min(now)
        } else {
            now
        }
    }
}

/// An open file.
struct Tail {
    file: File,
    position: Position,
    idle_polls: u32,
    /// The glob matched the file at its last expansion.
    is_matched: bool,
}

impl Tail {
    fn new(file: File, position: Position) -> Self {
        Self { file, position, idle_polls: 0, is_matched: false }
    }

    fn is_compressed(&self) -> bool {
        let mut start = [0; 8];
        self.file.read_at(&mut start, 0).is_ok() && COMPRESSED_MAGIC.iter().any(|magic| start.starts_with(magic))
    }

    fn read(&mut self, metadata: &Metadata, max_cost: usize, sink: &mut Sink<'_>) -> io::Result<()> {
        let size = metadata.len();
        if self.is_compressed() {
            self.position.offset = size;
        }
        // Skip a hole in a sparse file.
        if let Ok(offset) = self.position.offset.try_into()
            && let Ok(Ok(data)) = lseek(&self.file, offset, Whence::SeekData).map(u64::try_from)
        {
            self.position.offset = data;
        }

        self.position.modified = modified(metadata);
        let result = self.skip_backlog(size, sink).and_then(|()| {
            let position = &mut self.position;
            let mut buffer = vec![0; READ_BYTES];
            while sink.cost < max_cost && position.offset < size {
                let length = self.file.read_at(&mut buffer, position.offset)?;
                if length == 0 {
                    break;
                }
                position.last_time = position.line_time(sink.now);
                position.splitter.feed(&buffer[..length], position.last_time, sink);
                position.offset += length as u64;
                sink.cost += length;
            }
            Ok(())
        });

        self.position.fingerprint = fingerprint(&self.file, self.position.offset);
        self.idle_polls = 0;
        sink.end_entry();
        sink.has_moved = true;
        result
    }

    /// Jumps to near the end of the file if more than `MAX_BACKLOG` is unread, and counts the skipped lines as lost.
    fn skip_backlog(&mut self, size: u64, sink: &mut Sink<'_>) -> io::Result<()> {
        let start = self.position.offset;
        if size.saturating_sub(start) <= MAX_BACKLOG {
            return Ok(());
        }

        let mut buffer = vec![0; READ_BYTES];
        let reads = (size - start) / READ_BYTES as u64 - 1;
        let counted_reads = reads.min(MAX_COUNTED_BYTES / READ_BYTES as u64);
        let mut lines = 0;
        for index in 0..counted_reads {
            let length = self.file.read_at(&mut buffer, start + index * READ_BYTES as u64)?;
            lines += memchr::memchr_iter(b'\n', &buffer[..length]).count() as u64;
        }

        // The extra line is the one in whose middle reading continues.
        sink.count(Loss::RateLimit, lines.saturating_mul(reads) / counted_reads + 1);
        self.position.offset = start + reads * READ_BYTES as u64;
        self.position.splitter = Splitter::within_line();
        Ok(())
    }
}

/// The saved state of a glob.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FilePositions {
    files: Vec<Position>,
    /// Files created before this time start at their end. It is set if rights were missing at the first expansion.
    skip_before: u64,
}

/// Follows the files of one glob.
pub(crate) struct Files {
    glob: String,
    directory: PathBuf,
    open: Vec<Tail>,
    /// Files that have not changed since the start of the agent, or for an hour.
    closed: HashMap<FileId, Position>,
    /// Possible copies, with the poll in which each was found.
    copies: HashMap<FileId, u32>,
    skip_before: u64,
    polls: u32,
    polls_until_scan: usize,
    is_denied: bool,
    problem: Option<Finding>,
}

impl Files {
    /// Without saved positions, the files that exist now start at their end.
    pub(crate) fn new(glob: &str, saved: Option<FilePositions>, sink: &mut Sink<'_>) -> Self {
        let is_new = saved.is_none();
        let saved = saved.unwrap_or_default();
        let mut files = Self {
            glob: glob.into(),
            directory: fixed_directory(glob),
            open: Vec::new(),
            closed: saved.files.into_iter().map(|position| (position.id, position)).collect(),
            copies: HashMap::new(),
            skip_before: if is_new { u64::MAX } else { saved.skip_before },
            polls: 0,
            polls_until_scan: 0,
            is_denied: false,
            problem: None,
        };

        if is_new {
            files.scan(sink);
            files.polls_until_scan = 0;
            files.skip_before = if files.is_denied { sink.now } else { 0 };
        }
        files
    }

    pub(crate) fn positions(&self) -> FilePositions {
        let files = self.open.iter().map(|tail| &tail.position).chain(self.closed.values()).cloned().collect();
        FilePositions { files, skip_before: self.skip_before }
    }

    pub(crate) fn problem(&self) -> Option<Finding> {
        self.problem.clone()
    }

    pub(crate) fn poll(&mut self, sink: &mut Sink<'_>) {
        self.polls = self.polls.wrapping_add(1);
        if self.polls_until_scan == 0 {
            self.scan(sink);
        }
        self.polls_until_scan -= 1;
        self.check_truncation(sink);

        let states: Vec<_> = take(&mut self.open).into_iter().map(|tail| (tail.file.metadata(), tail)).collect();
        let is_changed = |metadata: &Metadata, tail: &Tail| !tail.position.is_unchanged(metadata);
        let mut waiting = states
            .iter()
            .filter(|(state, tail)| state.as_ref().is_ok_and(|metadata| is_changed(metadata, tail)))
            .count();

        for (metadata, mut tail) in states {
            let Ok(metadata) = metadata else {
                // A stale handle of a network file system: the next expansion opens the file again.
                self.closed.insert(tail.position.id, tail.position);
                continue;
            };
            if is_changed(&metadata, &tail) {
                // The changed files that are still to be read share the rest of this poll's budget equally.
                let share = sink.max_cost.saturating_sub(sink.cost) / waiting;
                waiting -= 1;
                if let Err(error) = tail.read(&metadata, sink.cost + share.max(1), sink) {
                    self.report(&tail.position.path, &error);
                }
                self.open.push(tail);
            } else {
                self.keep_or_close(tail, &metadata, sink);
            }
        }
    }

    fn keep_or_close(&mut self, mut tail: Tail, metadata: &Metadata, sink: &mut Sink<'_>) {
        tail.idle_polls = tail.idle_polls.saturating_add(1);
        if tail.idle_polls >= LINE_TIMEOUT_POLLS {
            tail.position.splitter.end_line(sink);
        }

        let is_deleted = metadata.nlink() == 0;
        let timeout_polls = if is_deleted { LINE_TIMEOUT_POLLS } else { IDLE_TIMEOUT_POLLS };
        if tail.idle_polls < timeout_polls {
            self.open.push(tail);
            return;
        }

        tail.position.splitter.finish(sink);
        if is_deleted || !tail.is_matched && !self.is_denied {
            sink.has_moved = true;
        } else if tail.position.modified + RETENTION < sink.now {
            self.closed.insert(tail.position.id, tail.position);
        } else {
            self.open.push(tail);
        }
    }

    /// Restarts truncated files at their beginning. The unread lines are taken from the copy, if there is one.
    fn check_truncation(&mut self, sink: &mut Sink<'_>) {
        for index in (0..self.open.len()).rev() {
            let tail = &mut self.open[index];
            let Ok(metadata) = tail.file.metadata() else { continue };
            // A second change within one tick of the clock can leave size and time as they were.
            let is_settled = tail.position.modified + MAX_READ_DELAY < sink.now;
            if is_settled && tail.position.is_unchanged(&metadata) || tail.position.fits(&tail.file) {
                continue;
            }

            let start = Position::new(tail.position.path.clone(), &tail.file, &metadata, 0);
            let old = std::mem::replace(&mut tail.position, start);
            let copies = self.find_rotated(old, sink);
            self.open.splice(index..index, copies);
        }
    }

    /// Finds the content of `position` under another name in its directory, or counts the loss. The files of later
    /// rotations follow it, oldest first.
    fn find_rotated(&self, mut position: Position, sink: &mut Sink<'_>) -> Vec<Tail> {
        sink.has_moved = true;
        let entries = position.path.parent().and_then(|directory| fs::read_dir(directory).ok());
        let entries = entries.into_iter().flatten().flatten().take(MAX_MATCHES);
        let mut files: Vec<_> = entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?))).collect();
        files.retain(|(_, metadata)| !self.is_known(file_id(metadata)));
        files.sort_by_key(|(_, metadata)| metadata.modified().ok());

        let stem = position.path.with_extension("");
        let renamed = files.iter().filter(|(_, metadata)| file_id(metadata) == position.id);
        let copies = files.iter().filter(|(path, metadata)| {
            position.offset > 0
                && suffix(path, &stem).is_some()
                && *path != position.path
                && modified(metadata) >= position.modified
        });

        let open = |path: &Path| open_log(path, &self.directory).ok();
        let found = renamed
            .chain(copies)
            .find_map(|candidate| Some((candidate, open(&candidate.0).filter(|file| position.fits(file))?)));
        let Some(((path, metadata), file)) = found else {
            position.splitter.finish(sink);
            // The deletion of an old file is no loss.
            if position.modified + RETENTION >= sink.now || position.path.exists() {
                sink.count(Loss::Rotated, 1);
            }
            return Vec::new();
        };

        let later = files.iter().filter(|(other, of_other)| {
            is_rotation_of(other, &position.path) && of_other.modified().ok() > metadata.modified().ok()
        });
        let later = later.take(MAX_OPEN_FILES.saturating_sub(self.open.len() + 1)).filter_map(|(path, metadata)| {
            let file = open(path)?;
            let start = Position::new(path.clone(), &file, metadata, 0);
            Some(Tail::new(file, start))
        });
        let mut tails: Vec<_> = later.collect();
        tails.insert(0, Tail::new(file, Position { path: path.clone(), id: file_id(metadata), ..position }));
        tails
    }

    fn is_known(&self, id: FileId) -> bool {
        self.closed.contains_key(&id) || self.open.iter().any(|tail| tail.position.id == id)
    }

    fn report(&mut self, path: &Path, error: &io::Error) {
        let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
        if error.kind() != io::ErrorKind::NotFound && (self.problem.is_none() || is_denied && !self.is_denied) {
            self.problem = Some(read_problem(path, error));
        }
        self.is_denied |= is_denied;
    }

    /// The matching files, oldest first.
    fn expand(&mut self) -> Vec<(PathBuf, Metadata)> {
        self.problem = None;
        self.is_denied = false;

        let mut matches = Vec::new();
        for (index, entry) in glob::glob(&self.glob).into_iter().flatten().enumerate() {
            if index == MAX_MATCHES {
                let text = format!("more than {MAX_MATCHES} files match {}", self.glob);
                self.problem = Some(Finding::warning(text).with_hint("delete old files or narrow the glob"));
                break;
            }
            match entry {
                Ok(path) if COMPRESSED_EXTENSIONS.iter().any(|end| path.extension() == Some(end.as_ref())) => {}
                Ok(path) => match fs::metadata(&path) {
                    Ok(metadata) if metadata.is_dir() => {}
                    Ok(metadata) => matches.push((path, metadata)),
                    Err(error) => self.report(&path, &error),
                },
                Err(error) => self.report(error.path(), error.error()),
            }
        }

        if matches.is_empty() && self.problem.is_none() {
            match denied(&self.directory) {
                Some(error) => self.report(&self.directory.clone(), &error),
                None => self.problem = Some(no_match_problem(&self.glob)),
            }
        }

        matches.sort_by_key(|(_, metadata)| metadata.modified().ok());
        matches
    }

    fn scan(&mut self, sink: &mut Sink<'_>) {
        let matches = self.expand();
        self.polls_until_scan = 2 + matches.len() / MATCHES_PER_POLL;
        let ids: HashSet<_> = matches.iter().map(|(_, metadata)| file_id(metadata)).collect();
        self.copies.retain(|id, _| ids.contains(id));

        if !self.is_denied {
            let gone: Vec<_> = self.closed.extract_if(|id, _| !ids.contains(id)).collect();
            for (_, position) in gone {
                let tails = self.find_rotated(position, sink);
                self.open.extend(tails);
            }
        }

        // Known files come first, so that their copies are not taken for new files.
        for (path, metadata) in &matches {
            if let Err(error) = self.resume(path, metadata, sink.now) {
                self.report(path, &error);
            }
        }

        if matches.iter().any(|(_, metadata)| !self.is_known(file_id(metadata))) {
            self.check_truncation(sink);
        }
        for (path, metadata) in &matches {
            if !self.is_known(file_id(metadata))
                && let Err(error) = self.adopt(path, sink)
            {
                self.report(path, &error);
            }
        }

        for tail in &mut self.open {
            let is_matched = ids.contains(&tail.position.id);
            // A program writes to a renamed file until it reopens its log, so the timeout starts again.
            if tail.is_matched && !is_matched {
                tail.idle_polls = 0;
            }
            tail.is_matched = is_matched;
        }
    }

    fn check_open_files(&self) -> io::Result<()> {
        if self.open.len() >= MAX_OPEN_FILES {
            return Err(io::Error::other(format!("{MAX_OPEN_FILES} files of this service are open")));
        }
        Ok(())
    }

    /// Opens a known file again if it has changed in the last hour.
    fn resume(&mut self, path: &Path, metadata: &Metadata, now: u64) -> io::Result<()> {
        let id = file_id(metadata);
        let Some(position) = self.closed.get_mut(&id) else { return Ok(()) };
        path.clone_into(&mut position.path);
        if position.is_unchanged(metadata) && position.modified + RETENTION < now {
            return Ok(());
        }

        self.check_open_files()?;
        let file = open_log(path, &self.directory)?;
        if file_id(&file.metadata()?) == id
            && let Some(position) = self.closed.remove(&id)
        {
            self.open.push(Tail::new(file, position));
        }
        Ok(())
    }

    /// Starts to follow a file that is not known yet: from its end if it is older than `skip_before`, or else from its
    /// start.
    fn adopt(&mut self, path: &Path, sink: &mut Sink<'_>) -> io::Result<()> {
        let file = open_log(path, &self.directory)?;
        let metadata = file.metadata()?;
        let id = file_id(&metadata);
        let size = metadata.len();
        let is_old = metadata.created().map_or(modified(&metadata), clock::unix_millis) < self.skip_before;
        if self.is_known(id) || !is_old && size > 0 && self.may_be_copy(&file, &metadata) {
            return Ok(());
        }

        let position = Position::new(path.into(), &file, &metadata, if is_old { size } else { 0 });
        if is_old && (position.modified + RETENTION < sink.now || self.open.len() >= MAX_OPEN_FILES) {
            self.closed.insert(id, position);
        } else {
            self.check_open_files()?;
            self.open.push(Tail::new(file, position));
        }
        sink.has_moved = true;
        Ok(())
    }

    /// Whether a new file repeats the start of a followed one, as it does between the two steps of `copytruncate`.
    fn may_be_copy(&mut self, file: &File, metadata: &Metadata) -> bool {
        let content = fingerprint(file, metadata.len());
        self.open.iter().any(|tail| fingerprint(&tail.file, metadata.len()) == content)
            && self.polls.wrapping_sub(*self.copies.entry(file_id(metadata)).or_insert(self.polls)) < COPY_TIMEOUT_POLLS
    }
}

/// Splits the bytes of a file into lines, and removes the wrapping of container runtimes. Unfinished lines are saved
/// with the position in the file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Splitter {
    unfinished: Vec<u8>,
    /// Time of the last bytes.
    at: u64,
    /// Time and joined parts of a container's line, for stdout and for stderr.
    parts: [(u64, Vec<u8>); 2],
    /// The start of the current line was skipped.
    is_discarding: bool,
}

impl Splitter {
    /// Continues in the middle of a line, and discards the rest of it.
    fn within_line() -> Self {
        Self { is_discarding: true, ..Self::default() }
    }

    fn feed(&mut self, bytes: &[u8], at: u64, sink: &mut Sink<'_>) {
        // NUL bytes are holes, left by a power cut or by truncation under a writer without O_APPEND.
        if memchr::memchr(0, bytes).is_some() {
            return self.feed(&bytes.iter().copied().filter(|&byte| byte != 0).collect::<Vec<_>>(), at, sink);
        }

        self.at = at;
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', bytes) {
            if take(&mut self.is_discarding) {
                self.unfinished.clear();
            } else if self.unfinished.is_empty() {
                self.add_line(&bytes[start..end], sink);
            } else {
                extend_line(&mut self.unfinished, &bytes[start..end]);
                self.end_line(sink);
            }
            start = end + 1;
        }

        if !self.is_discarding {
            extend_line(&mut self.unfinished, &bytes[start..]);
        }
    }

    /// Stores a last line that has no newline.
    fn end_line(&mut self, sink: &mut Sink<'_>) {
        if !self.unfinished.is_empty() {
            let line = take(&mut self.unfinished);
            self.add_line(&line, sink);
            sink.has_moved = true;
        }
    }

    /// Stores all unfinished lines.
    fn finish(&mut self, sink: &mut Sink<'_>) {
        self.end_line(sink);
        for (at, text) in take(&mut self.parts).into_iter().filter(|(_, text)| !text.is_empty()) {
            sink.push(at, RawLine::DEFAULT_PRIORITY, &text);
            sink.has_moved = true;
        }
    }

    fn add_line(&mut self, line: &[u8], sink: &mut Sink<'_>) {
        // The byte order marks of UTF-8 and UTF-16.
        let ([0xEF, 0xBB, 0xBF, line @ ..] | [0xFF, 0xFE, line @ ..] | [0xFE, 0xFF, line @ ..] | line) = line;
        let Some(part) = container::parse(line) else {
            return sink.push(self.at, RawLine::DEFAULT_PRIORITY, line);
        };

        sink.set_stream(part.is_stderr);
        let (started, joined) = &mut self.parts[usize::from(part.is_stderr)];
        if joined.is_empty() {
            // A time in the future would keep the line from expiring.
            *started = part.at.min(sink.now);
            if part.is_last {
                return sink.push(*started, RawLine::DEFAULT_PRIORITY, &part.text);
            }
        }
        extend_line(joined, &part.text);
        if part.is_last {
            sink.push(*started, RawLine::DEFAULT_PRIORITY, &take(joined));
        }
    }
}
