//! Keeps damaged state files, and lists them for `starling check`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_proto::atomic_file;

const EXTENSION: &str = "damaged";

/// The state files of one node or connector that were damaged at this start, or at an earlier one.
#[derive(Debug, Clone, Default)]
pub struct DamagedFiles(Arc<Mutex<BTreeMap<PathBuf, Damage>>>);

#[derive(Debug, Clone)]
struct Damage {
    /// The file and its spare, while they are damaged and still have their names.
    unmoved: Vec<PathBuf>,
    loss: Option<&'static str>,
}

/// A state file that needs the attention of an operator. The connector sends it to the agent, so fields are only ever added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedFile {
    /// The state file itself.
    pub path: PathBuf,
    /// The kept copies. Empty if the file cannot be moved aside.
    pub copies: Vec<PathBuf>,
    /// The effect, if this process has started without the content.
    pub loss: Option<String>,
}

impl DamagedFiles {
    /// Leaves out the files whose kept copies have been deleted. Reads the disk only for files that were damaged.
    pub fn list(&self) -> Vec<DamagedFile> {
        let all = self.0.lock().clone();

        let mut files = Vec::new();
        for (path, damage) in all {
            let copies = copies_of(&path);
            if !copies.is_empty() || !damage.unmoved.is_empty() {
                files.push(DamagedFile { path, copies, loss: damage.loss.map(str::to_owned) });
            }
        }
        files
    }

    /// Ignores an intact file that has no kept copies.
    pub(super) fn add(&self, path: &Path, unmoved: Vec<PathBuf>, loss: Option<&'static str>) {
        if !unmoved.is_empty() || !copies_of(path).is_empty() {
            self.0.lock().insert(path.to_owned(), Damage { unmoved, loss });
        }
    }

    /// Renames the damaged files to `NAME.damaged`. Unlike copying, that also works for an unreadable file, and on a full
    /// disk.
    pub(super) fn move_aside(&self, path: &Path) -> io::Result<()> {
        let unmoved = self.0.lock().get(path).map_or_default(|damage| damage.unmoved.clone());
        if unmoved.is_empty() {
            return Ok(());
        }

        for source in unmoved {
            match fs::rename(source, next_copy(path)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }

        // An empty copy stands for a deleted file, so that its warning lasts and ends like any other.
        if copies_of(path).is_empty() {
            File::create(next_copy(path))?;
        }

        if let Some(damage) = self.0.lock().get_mut(path) {
            damage.unmoved.clear();
        }
        Ok(())
    }
}

pub(super) fn copies_of(path: &Path) -> Vec<PathBuf> {
    let first = path.with_added_extension(EXTENSION);
    let is_copy = |other: &PathBuf| {
        let is_numbered = other.extension().and_then(|end| end.to_str()).is_some_and(|end| end.parse::<u32>().is_ok());
        first.file_name() == if is_numbered { other.file_stem() } else { other.file_name() }
    };

    let entries = fs::read_dir(atomic_file::directory_of(path)).into_iter().flatten().flatten();
    let mut copies: Vec<_> = entries.map(|entry| entry.path()).filter(is_copy).collect();
    copies.sort();
    copies
}

/// Returns an unused name for a copy. No earlier copy is overwritten, because it may be the only one that is worth repairing.
fn next_copy(path: &Path) -> PathBuf {
    let first = path.with_added_extension(EXTENSION);

    let mut copy = first.clone();
    let mut number = 1_u32;
    while copy.symlink_metadata().is_ok() {
        number += 1;
        copy = first.with_added_extension(number.to_string());
    }
    copy
}
