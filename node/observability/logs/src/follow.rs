//! The configured sources of log lines, and the thread that polls them, shares the work between them, and saves their
//! positions.

use std::collections::BTreeMap;
use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, fs};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_proto::{Finding, atomic_file, clock};
use starling_store::{Store, StoreStatus, create_private_directory};

use crate::files::{FilePositions, Files};
use crate::journal::{Journal, JournalPosition, Programs};
use crate::line::{Line, Pattern};
use crate::parse_error::ParseError;
use crate::query::Query;
use crate::records::{Forward, RETENTION, Records, Sink};
use crate::search::{Found, SEARCH_TIMEOUT, search};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Work of one poll, in bytes. The sources with a backlog share it.
const MAX_POLL_COST: usize = 4 << 20;
/// Polls after which new lines are compressed and positions are saved.
const MAX_UNSAVED_POLLS: u32 = 25;
const POSITIONS_FILE: &str = "positions.json";

/// Counters since the start, and current problems.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogsStatus {
    /// Lines read.
    pub lines: u64,
    /// Losses before the store, by reason. Every reason is listed.
    pub dropped: Vec<(&'static str, u64)>,
    /// Size and losses of the store.
    pub store: StoreStatus,
    /// Problems by service.
    pub problems: Vec<(String, Finding)>,
}

/// The logs of a host's programs. Drop ends the thread and saves the positions.
pub struct Logs {
    shared: Arc<Shared>,
    /// The thread ends when the sender is dropped.
    thread: Mutex<Option<(mpsc::Sender<()>, JoinHandle<()>)>>,
}

struct Shared {
    /// `None` with a budget of 0: nothing is written.
    directory: Option<PathBuf>,
    programs: Programs,
    records: Records,
    sources: Mutex<Sources>,
    problems: Mutex<Vec<(String, Finding)>>,
}

#[derive(Default)]
struct Sources {
    followers: Vec<Follower>,
    saved: Saved,
    /// Polls since the first change that is not saved.
    unsaved_polls: Option<u32>,
}

/// Content of the positions file. The keys are service and source.
#[derive(Default, Serialize, Deserialize)]
struct Saved {
    cursor: u64,
    files: BTreeMap<String, FilePositions>,
    journals: BTreeMap<String, JournalPosition>,
}

impl Saved {
    fn write(&self, directory: &Path) -> io::Result<()> {
        let positions = serde_json::to_vec(self)?;
        create_private_directory(directory)?;
        atomic_file::replace_without_sync(&directory.join(POSITIONS_FILE), &positions, atomic_file::PRIVATE)
    }
}

struct Follower {
    service: String,
    key: String,
    reader: Reader,
    /// The source used at least half of its share of work in the last poll.
    has_backlog: bool,
}

enum Reader {
    Files(Box<Files>),
    Journal(Box<Journal>),
}

impl Logs {
    /// Opens the store in `directory`. `forward` gets each new line, on the thread that reads; it must not block.
    pub fn new(directory: &Path, max_bytes: u64, forward: Option<Box<dyn Fn(Line) + Send + Sync>>) -> Self {
        let shared = Shared::new(directory, max_bytes, forward, Programs::default());
        Self { shared: Arc::new(shared), thread: Mutex::default() }
    }

    /// Replaces the sources; unchanged ones go on. Every line written after the return is read.
    pub fn set_services(&self, services: Vec<ServiceLog>) {
        let mut thread = self.thread.lock();
        let needs_thread = thread.is_none() && !services.is_empty();
        self.shared.set_services(services);

        if needs_thread {
            let shared = self.shared.clone();
            let (stop, stopped) = mpsc::channel();
            let started = std::thread::Builder::new().name("logs".into()).spawn(move || {
                while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    shared.poll(clock::now_millis());
                }
            });
            match started {
                Ok(handle) => *thread = Some((stop, handle)),
                Err(error) => tracing::error!(%error, "cannot start the thread that reads logs"),
            }
        }
    }

    /// The newest matching lines. Blocks for at most about 1 s, or 2 s with context.
    pub fn search(&self, query: &Query) -> Found {
        search(&self.shared.records, query, clock::now_millis(), SEARCH_TIMEOUT)
    }

    /// Counters and problems.
    pub fn status(&self) -> LogsStatus {
        self.shared.status()
    }
}

impl fmt::Debug for Logs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logs").field("directory", &self.shared.directory).finish_non_exhaustive()
    }
}

impl Drop for Logs {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.get_mut().take() {
            drop(stop);
            // A panic of the thread was already reported.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn new(directory: &Path, max_bytes: u64, forward: Option<Forward>, programs: Programs) -> Self {
        let path = directory.join(POSITIONS_FILE);
        let store = Store::open(directory, max_bytes);
        store.expire(clock::now_millis().saturating_sub(RETENTION));

        let saved = fs::read(&path).map_or(Some(Saved::default()), |bytes| serde_json::from_slice(&bytes).ok());
        let saved = saved.unwrap_or_else(|| {
            store.report_damage(&path);
            Saved::default()
        });

        // Fewer than 1,000 lines are stored in a millisecond, so cursors rise even if the saved one is lost.
        let records = Records::new(store, saved.cursor.max(clock::now_millis() * 1000), forward);
        let sources = Mutex::new(Sources { saved, ..Sources::default() });
        Self {
            directory: (max_bytes > 0).then(|| directory.into()),
            programs,
            records,
            sources,
            problems: Mutex::default(),
        }
    }

    fn set_services(&self, services: Vec<ServiceLog>) {
        let mut sources = self.sources.lock();
        let patterns = services.iter().filter_map(|log| Some((log.service.clone().into_bytes(), log.pattern.clone()?)));
        *self.records.patterns.write() = patterns.collect();

        let mut old = take(&mut sources.followers);
        let mut has_changed = false;
        for ServiceLog { service, source, .. } in services {
            let key = format!("{service} {source}");
            if let Some(index) = old.iter().position(|follower| follower.key == key) {
                sources.followers.push(old.swap_remove(index));
            } else if sources.followers.iter().all(|follower| follower.key != key) {
                let reader = match &source {
                    Source::Files(glob) => {
                        let mut sink = Sink::new(&self.records, &service, clock::now_millis(), 0);
                        Reader::Files(Files::new(glob, sources.saved.files.remove(&key), &mut sink).into())
                    }
                    Source::Journal(unit) => {
                        let saved = sources.saved.journals.remove(&key);
                        Reader::Journal(Journal::new(unit, self.programs.clone(), saved, clock::now_millis()).into())
                    }
                };
                sources.followers.push(Follower { service, key, reader, has_backlog: false });
                has_changed = true;
            }
        }

        if has_changed || !old.is_empty() {
            self.save(&mut sources);
        }
        self.publish_problems(&sources);
    }

    fn poll(&self, now: u64) {
        let mut guard = self.sources.lock();
        let sources = &mut *guard;
        let cursor = self.records.cursor();
        let share = MAX_POLL_COST / sources.followers.iter().filter(|follower| follower.has_backlog).count().max(1);

        for follower in &mut sources.followers {
            let mut sink = Sink::new(&self.records, &follower.service, now, share);
            match &mut follower.reader {
                Reader::Files(files) => files.poll(&mut sink),
                Reader::Journal(journal) => journal.poll(&mut sink),
            }
            follower.has_backlog = sink.cost >= share / 2;
            if sink.has_moved {
                sources.unsaved_polls.get_or_insert(0);
            }
        }

        sources.unsaved_polls = sources.unsaved_polls.map(|polls| polls + 1);
        // Lines that are in the store, but after the saved positions, would be repeated after a crash.
        if sources.unsaved_polls >= Some(MAX_UNSAVED_POLLS) || self.records.has_flushed_since(cursor) {
            self.save(sources);
        }

        self.records.store.expire(now.saturating_sub(RETENTION));
        self.publish_problems(sources);
    }

    fn publish_problems(&self, sources: &Sources) {
        let problems = sources.followers.iter().filter_map(|follower| {
            let problem = match &follower.reader {
                Reader::Files(files) => files.problem(),
                Reader::Journal(journal) => journal.problem(),
            }?;
            Some((follower.service.clone(), problem))
        });
        *self.problems.lock() = problems.collect();
    }

    /// Compresses all lines, then saves the positions after them.
    fn save(&self, sources: &mut Sources) {
        self.records.flush();
        sources.unsaved_polls = None;
        let Some(directory) = &self.directory else { return };

        let mut saved = Saved { cursor: self.records.cursor(), ..Saved::default() };
        for Follower { key, reader, .. } in &sources.followers {
            match reader {
                Reader::Files(files) => {
                    saved.files.insert(key.clone(), files.positions());
                }
                Reader::Journal(journal) => {
                    saved.journals.insert(key.clone(), journal.position());
                }
            }
        }

        // The store reports the problems of this directory.
        if let Err(error) = saved.write(directory) {
            tracing::debug!(%error, "cannot save the positions of logs");
            sources.unsaved_polls = Some(0);
        }
    }

    fn status(&self) -> LogsStatus {
        let records = &self.records;
        let problems = self.problems.lock().clone();
        LogsStatus { lines: records.lines(), dropped: records.dropped(), store: records.store.status(), problems }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let mut sources = self.sources.lock();
        if sources.unsaved_polls.is_some() {
            self.save(&mut sources);
        }
    }
}

/// Maximum length of the name of a systemd unit, in bytes.
const MAX_UNIT_NAME: usize = 255;

/// The log of one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceLog {
    /// Name of the service.
    pub service: String,
    /// The value of `log`.
    pub source: Source,
    /// The value of `log_pattern`.
    pub pattern: Option<Pattern>,
}

/// The value of `[[service]] log`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A systemd unit, without the prefix `journal:`.
    Journal(String),
    /// An absolute path or glob.
    Files(String),
}

impl Source {
    /// The system service that owns a control group. `None` for slices, containers and units of a user's own systemd.
    pub fn of_cgroup(cgroup: &Path) -> Option<Self> {
        let has_type = |name: &str, kind: &str| name.rsplit('.').next() == Some(kind);
        let unit = cgroup.to_str()?.split('/').find(|name| !name.is_empty() && !has_type(name, "slice"))?;
        // systemd puts `_` before names that could collide with files of the kernel.
        let unit = unit.strip_prefix('_').unwrap_or(unit);
        (has_type(unit, "service") && is_unit(unit) && !unit.starts_with("user@")).then(|| Self::Journal(unit.into()))
    }
}

fn is_unit(name: &str) -> bool {
    (1..=MAX_UNIT_NAME).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c))
}

impl FromStr for Source {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let refuse = |cause: &str, hint: &str| Err(ParseError::new(format!("{text:?} {cause}"), hint));
        if let Some(unit) = text.strip_prefix("journal:") {
            if !is_unit(unit) {
                return refuse("does not name a systemd unit", "write one unit, such as \"journal:orders.service\"");
            }
            return Ok(Self::Journal(unit.into()));
        }

        if !text.starts_with('/') || text.contains('\0') {
            return refuse(
                "is neither a journal unit nor an absolute path",
                "write \"journal:orders.service\" or \"/var/log/orders/*.log\"",
            );
        }
        if text.ends_with('/') {
            return refuse("is a directory", &format!("name its files, such as \"{text}*.log\""));
        }
        if text.contains("**") {
            return refuse("has `**`, which is not supported", "write one `*` for each directory level");
        }
        match glob::Pattern::new(text) {
            Ok(_) => Ok(Self::Files(text.into())),
            Err(error) => refuse(&format!("is not a valid glob: {}", error.msg), "write `[[]` for a literal `[`"),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Journal(unit) => write!(f, "journal:{unit}"),
            Self::Files(glob) => f.write_str(glob),
        }
    }
}

#[cfg(test)]
mod tests;
