//! Key files: written atomically, and readable by their owner only. Also checks the permissions of existing ones.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};

use starling_proto::atomic_file::{self, Draft};
use starling_proto::{Finding, text_file};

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

/// Creates a private directory if missing. Its parents get the usual mode: `/etc/starling` also holds the configuration.
pub(crate) fn directory(path: &Path) -> Result<(), FileError> {
    let made = path.parent().map_or(Ok(()), fs::create_dir_all);
    let made = made.and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(path));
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
    let written = draft(path, secret).and_then(|draft| draft.replace(text.as_bytes()));
    written.map_err(|error| FileError::new("write", path, error))
}

/// Creates a new file. Of several concurrent calls one succeeds.
pub(super) fn create(path: &Path, text: &str, secret: Secret) -> Result<(), FileError> {
    let written = draft(path, secret).and_then(|draft| draft.create(text.as_bytes()));
    written.map_err(|error| FileError::new("write", path, error))
}

fn draft(path: &Path, secret: Secret) -> io::Result<Draft<'_>> {
    let mode = if secret == Secret::Yes { atomic_file::PRIVATE } else { atomic_file::PUBLIC };
    let draft = Draft::new(path, mode)?;

    keep_access(draft.file(), path, fs::metadata(path).ok().as_ref())?;
    Ok(draft)
}

/// Keeps the owner and mode of a replaced file, since root renews certificates that an unprivileged agent reads. New
/// files created by root get the owner of the directory.
fn keep_access(file: &File, path: &Path, replaced: Option<&Metadata>) -> io::Result<()> {
    let ours = file.metadata()?;
    let dir = fs::metadata(atomic_file::directory_of(path))?;
    let wanted = replaced.unwrap_or(&dir);
    let differs = (wanted.uid(), wanted.gid()) != (ours.uid(), ours.gid());

    if ours.uid() == 0 && differs {
        fchown(file, Some(wanted.uid()), Some(wanted.gid()))?;
    } else if differs && let Some(replaced) = replaced {
        if replaced.uid() != ours.uid() && dir.uid() != ours.uid() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        // Works for the user's own groups; otherwise the file stays private to its owner.
        let _ = fchown(file, None, Some(replaced.gid()));
    }

    // After the change of owner, so that nobody else can read the file in between.
    replaced.map_or(Ok(()), |replaced| file.set_permissions(replaced.permissions()))
}

/// Checks owner and mode of the secrets in the directory of an authority or an identity.
#[must_use]
pub fn check_permissions(dir: &Path) -> Vec<Finding> {
    let Ok(owner) = fs::metadata(dir).map(|metadata| metadata.uid()) else { return Vec::new() };
    let mut warnings = Vec::new();
    for path in SECRETS.map(|file| dir.join(file)) {
        let Ok(metadata) = fs::metadata(&path) else { continue };
        // The owners are not compared if root owns the directory. `install -D -o USER` creates such a directory, so its
        // owner says nothing about the agent's user.
        let mode = metadata.mode() & 0o7777;
        let uid = metadata.uid();
        if mode & 0o006 != 0 {
            let what = format!("every user of this host may read this secret (mode {mode:04o})");
            let hint = format!("chmod 600 {}", path.display());
            warnings.push(Finding::warning_at(path.display().to_string(), what, hint));
        } else if owner != 0 && uid != owner && mode & 0o040 == 0 {
            let what = format!(
                "it belongs to user {uid} and its directory to user {owner}: an agent that runs as the latter cannot read it"
            );
            let hint = format!("chown --reference={} {}", dir.display(), path.display());
            warnings.push(Finding::warning_at(path.display().to_string(), what, hint));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_new_directory_is_private() {
        let root = tempfile::tempdir().unwrap();
        let mode = |path| fs::metadata(root.path().join(path)).unwrap().mode() & 0o777;
        fs::create_dir(root.path().join("usual")).unwrap();

        directory(&root.path().join("starling/identity")).unwrap();
        assert_eq!((mode("starling"), mode("starling/identity")), (mode("usual"), 0o700));
    }
}
