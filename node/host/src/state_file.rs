//! JSON files that keep state across a restart (decision 26).
//!
//! | file | content |
//! | --- | --- |
//! | `NAME` | the state |
//! | `NAME.spare` | a second copy, if the state has no other source |
//! | `NAME.damaged`, `NAME.damaged.2`, … | what was found instead of the state; only an operator deletes these |

mod damaged;
pub mod testing;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, ErrorKind};
use std::marker::PhantomData;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_proto::atomic_file;

pub use self::damaged::{DamagedFile, DamagedFiles};

/// A file with a single writer.
#[derive(Debug)]
pub struct StateFile<T> {
    writer: Writer,
    disk: DiskState,
    content: PhantomData<fn() -> T>,
}

/// The properties of one state file.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The umask applies.
    pub mode: u32,
    /// The failures that the content survives.
    pub durability: Durability,
    /// Indents the JSON, for a file that people read.
    pub is_indented: bool,
    /// The effect of losing the content, for the log and for `starling check`.
    pub loss: &'static str,
}

/// The failures that the content of a state file survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// A crash of the process.
    Unsynced,
    /// Also a power cut.
    Synced,
    /// Also the deletion of the file, or damage to it.
    WithSpare,
}

/// The content of a state file at the start.
#[derive(Debug)]
#[must_use]
pub enum Stored<T> {
    /// The content of the file, or else of its spare.
    Found(T),
    /// There is no sign that the file has ever existed.
    Missing,
    /// The file has existed, and its content is lost.
    Damaged(io::Error),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskState {
    Missing,
    /// The file has the text with this hash. The text itself may take megabytes.
    Written(u64),
    /// The file is damaged, or a write has not completed.
    Outdated,
    /// Like `Outdated`, and the log has the cause.
    Unwritable,
}

impl Options {
    /// A compact file that only its owner may read.
    pub const fn new(durability: Durability, loss: &'static str) -> Self {
        Self { mode: atomic_file::PRIVATE, durability, is_indented: false, loss }
    }
}

impl<T: Serialize + DeserializeOwned> StateFile<T> {
    /// Reads the file. If it is damaged, logs that, moves it aside, adds it to `damaged`, and restores it from its spare.
    pub fn open(path: PathBuf, options: Options, damaged: &DamagedFiles) -> (Self, Stored<T>) {
        let Reading { content, faults } = Reading::of(&path);

        if let Some(Fault { error, .. }) = faults.first() {
            let path = path.display();
            if content.is_some() {
                tracing::warn!(%path, %error, "a state file is damaged or missing, and is restored from its spare");
            } else {
                tracing::error!(%path, %error, "a state file is damaged: {}", options.loss);
            }
        }

        let is_lost = content.is_none() && !faults.is_empty();
        let unmoved = faults.iter().map(|fault| fault.path.clone()).collect();
        damaged.add(&path, unmoved, is_lost.then_some(options.loss));

        let writer = Writer { path, options, damaged: damaged.clone() };
        let mut file = Self { writer, disk: DiskState::Missing, content: PhantomData };

        let Some((value, text)) = content else {
            let Some(fault) = faults.into_iter().next() else { return (file, Stored::Missing) };

            // Each write repeats this step until it succeeds.
            let _ = damaged.move_aside(file.path());
            file.disk = DiskState::Outdated;
            return (file, Stored::Damaged(fault.error));
        };

        let result = if faults.is_empty() { file.writer.refresh_spare(&text) } else { file.writer.write(&text) };
        let _ = file.record(hash(&text), result);
        (file, Stored::Found(value))
    }

    /// Reads a file that another process may own, and changes nothing.
    pub fn peek(path: &Path) -> Stored<T> {
        let Reading { content, faults } = Reading::of(path);

        match (content, faults.into_iter().next()) {
            (Some((value, _)), _) => Stored::Found(value),
            (None, Some(fault)) => Stored::Damaged(fault.error),
            (None, None) => Stored::Missing,
        }
    }

    /// Skips an unchanged value. After an error, the next call writes again. Logs the first error of a series.
    pub async fn save(&mut self, value: &T) -> io::Result<()> {
        let text = if self.writer.options.is_indented {
            serde_json::to_vec_pretty(value)?
        } else {
            serde_json::to_vec(value)?
        };
        let hash = hash(&text);
        if self.disk == DiskState::Written(hash) {
            return Ok(());
        }

        // The write goes on if this future is dropped.
        if self.disk != DiskState::Unwritable {
            self.disk = DiskState::Outdated;
        }

        let writer = self.writer.clone();
        let result = tokio::task::spawn_blocking(move || writer.write(&text)).await?;
        self.record(hash, result)
    }

    /// Whether the owner must call [`Self::save`] even without a change: the file was damaged, or a write has failed.
    pub const fn is_outdated(&self) -> bool {
        matches!(self.disk, DiskState::Outdated | DiskState::Unwritable)
    }

    /// For error messages.
    pub fn path(&self) -> &Path {
        &self.writer.path
    }

    fn record(&mut self, hash: u64, result: io::Result<()>) -> io::Result<()> {
        if let Err(error) = &result
            && self.disk != DiskState::Unwritable
        {
            let loss = self.writer.options.loss;
            tracing::warn!(path = %self.path().display(), %error, "a state file cannot be written; after a restart, {loss}");
        }

        self.disk = if result.is_ok() { DiskState::Written(hash) } else { DiskState::Unwritable };
        result
    }
}

/// The result of reading a file, and if necessary its spare.
struct Reading<T> {
    /// The value and its text.
    content: Option<(T, Vec<u8>)>,
    faults: Vec<Fault>,
}

struct Fault {
    path: PathBuf,
    error: io::Error,
}

impl<T: DeserializeOwned> Reading<T> {
    fn of(path: &Path) -> Self {
        let mut faults = Vec::new();

        for candidate in [path.to_owned(), spare_of(path)] {
            match fs::read(&candidate).and_then(|text| Ok((serde_json::from_slice(&text)?, text))) {
                Ok(content) => return Self { content: Some(content), faults },
                Err(error) => faults.push(Fault { path: candidate, error }),
            }
        }

        // A damaged file that an earlier process has moved aside, and not written again, is still damaged.
        let is_absent = |fault: &Fault| fault.error.kind() == ErrorKind::NotFound;
        if faults.iter().all(is_absent) && damaged::copies_of(path).is_empty() {
            faults.clear();
        }
        Self { content: None, faults }
    }
}

/// The blocking half of a [`StateFile`].
#[derive(Debug, Clone)]
struct Writer {
    path: PathBuf,
    options: Options,
    damaged: DamagedFiles,
}

impl Writer {
    fn write(&self, text: &[u8]) -> io::Result<()> {
        let Options { mode, durability, .. } = self.options;

        DirBuilder::new().recursive(true).mode(0o700).create(atomic_file::directory_of(&self.path))?;
        self.damaged.move_aside(&self.path)?;

        match durability {
            Durability::Unsynced => atomic_file::replace_without_sync(&self.path, text, mode)?,
            Durability::Synced | Durability::WithSpare => atomic_file::replace(&self.path, text, mode)?,
        }
        self.refresh_spare(text)
    }

    /// The spare is not synced, because the next start repairs it from the file.
    fn refresh_spare(&self, text: &[u8]) -> io::Result<()> {
        let spare = spare_of(&self.path);
        if self.options.durability != Durability::WithSpare || fs::read(&spare).is_ok_and(|present| present == text) {
            return Ok(());
        }

        // An outdated spare is worse than none.
        atomic_file::replace_without_sync(&spare, text, self.options.mode).inspect_err(|_| {
            let _ = fs::remove_file(&spare);
        })
    }
}

fn spare_of(path: &Path) -> PathBuf {
    path.with_added_extension("spare")
}

fn hash(text: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(text);
    hasher.finish()
}
