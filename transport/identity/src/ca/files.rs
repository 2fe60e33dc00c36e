//! Key files: written atomically, and readable by their owner only. Also checks the permissions of existing ones.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use starling_proto::text_file;

use super::name;

/// Maximum size of a key or certificate file, in bytes.
const MAX_FILE: u64 = 1 << 20;
/// Maximum size of a file with signed documents, in bytes: all that a mesh may have.
const MAX_DOCUMENTS_FILE: u64 = 256 << 20;
const SECRETS: [&str; 6] =
    [name::CA_KEY, name::ADMIN_KEY, name::NODE_KEY, name::GOSSIP_KEY, name::GROUP_KEYS, name::ENROLLER_KEY];

/// A file could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {verb} {}: {source}; {hint}", .path.display())]
pub struct FileError {
    verb: &'static str,
    path: PathBuf,
    source: io::Error,
    hint: &'static str,
}

impl FileError {
    /// The file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn new(verb: &'static str, path: &Path, source: io::Error) -> Self {
        let hint = match (source.kind(), verb) {
            (io::ErrorKind::NotFound, "read") => "is this the right directory? `starling ca issue --out DIR` fills one",
            (io::ErrorKind::InvalidData, _) => "keys and certificates are text in PEM form",
            (io::ErrorKind::PermissionDenied, _) => "run as the user it belongs to, or give it to this one",
            (io::ErrorKind::AlreadyExists, _) => "remove it first, or choose another directory",
            _ => "check the path and the disk",
        };
        Self { verb, path: path.to_owned(), source, hint }
    }
}

/// Is a file secret?
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secret {
    /// Mode 0600.
    Yes,
    /// Mode 0644.
    No,
}

/// Creates a private directory if missing.
pub(crate) fn directory(path: &Path) -> Result<(), FileError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|error| FileError::new("make", path, error))
}

/// Reads a text file of keys or certificates.
pub fn read(path: &Path) -> Result<String, FileError> {
    read_up_to(path, MAX_FILE)
}

/// Reads a file of signed documents.
pub(crate) fn read_documents(path: &Path) -> Result<String, FileError> {
    read_up_to(path, MAX_DOCUMENTS_FILE)
}

fn read_up_to(path: &Path, limit: u64) -> Result<String, FileError> {
    File::open(path).and_then(|file| text_file::read(file, limit)).map_err(|error| FileError::new("read", path, error))
}

/// Writes or replaces a file atomically.
pub(crate) fn write(path: &Path, text: &str, secret: Secret) -> Result<(), FileError> {
    put(path, text, secret, |temporary| fs::rename(temporary, path))
}

/// Creates a new file. Of several concurrent calls one succeeds.
pub(super) fn create(path: &Path, text: &str, secret: Secret) -> Result<(), FileError> {
    // Unlike a rename, this fails if the file exists.
    put(path, text, secret, |temporary| fs::hard_link(temporary, path).and_then(|()| fs::remove_file(temporary)))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Keeps the owner and mode of a replaced file, since root renews certificates that an unprivileged agent reads. New
/// files created by root get the owner of the directory.
fn keep_access(file: &File, path: &Path, replaced: Option<&Metadata>) -> io::Result<()> {
    let ours = file.metadata()?;
    let dir = fs::metadata(parent(path))?;
    let wanted = replaced.unwrap_or(&dir);
    let differs = (wanted.uid(), wanted.gid()) != (ours.uid(), ours.gid());
    if ours.uid() == 0 && differs {
        fchown(file, Some(wanted.uid()), Some(wanted.gid()))?;
    } else if let Some(replaced) = replaced.filter(|_| differs) {
        if replaced.uid() != ours.uid() && dir.uid() != ours.uid() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        // Works for the user's own groups; otherwise the file stays private to its owner.
        let _ = fchown(file, None, Some(replaced.gid()));
    }
    // After the change of owner, so that nobody else can read the file in between.
    replaced.map_or(Ok(()), |replaced| file.set_permissions(replaced.permissions()))
}

/// Writes a uniquely named temporary file, then calls `name` to give it its final name.
fn put(path: &Path, text: &str, secret: Secret, name: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), FileError> {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let file = path.file_name().unwrap_or_default().display();
    let temporary = path.with_file_name(format!(".{file}.{}-{number}.new", std::process::id()));
    let mode = if secret == Secret::Yes { 0o600 } else { 0o644 };
    let written = || {
        // A leftover of a crash would keep its own mode.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        keep_access(&file, path, fs::metadata(path).ok().as_ref())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        name(&temporary)?;
        // Without this, a power cut can undo the new name. Not all file systems can sync a directory.
        let _synced = File::open(parent(path)).and_then(|directory| directory.sync_all());
        Ok(())
    };
    written().map_err(|error| {
        // The partial file may contain a secret.
        let _ = fs::remove_file(&temporary);
        FileError::new("write", path, error)
    })
}

/// A secret file with wrong permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileWarning {
    /// File.
    pub path: PathBuf,
    /// Problem.
    pub what: String,
    /// Command that fixes it.
    pub hint: String,
}

/// Checks owner and mode of the secrets in the directory of an authority or an identity.
#[must_use]
pub fn check_permissions(dir: &Path) -> Vec<FileWarning> {
    let Ok(owner) = fs::metadata(dir).map(|metadata| metadata.uid()) else { return Vec::new() };
    let mut warnings = Vec::new();
    for path in SECRETS.map(|file| dir.join(file)) {
        let Ok(metadata) = fs::metadata(&path) else { continue };
        // A directory of root says nothing about the agent's user: `install -D -o USER` creates one.
        let (mode, uid) = (metadata.mode() & 0o7777, metadata.uid());
        if mode & 0o006 != 0 {
            let what = format!("every user of this host may read this secret (mode {mode:04o})");
            let hint = format!("chmod 600 {}", path.display());
            warnings.push(FileWarning { path, what, hint });
        } else if owner != 0 && uid != owner && mode & 0o040 == 0 {
            let what = format!(
                "it belongs to user {uid} and its directory to user {owner}: an agent that runs as the latter cannot read it"
            );
            let hint = format!("chown --reference={} {}", dir.display(), path.display());
            warnings.push(FileWarning { path, what, hint });
        }
    }
    warnings
}
