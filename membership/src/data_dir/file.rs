use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Returns true for a read-only or full file system: the node runs without persistence then.
pub(crate) fn is_unwritable(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | ReadOnlyFilesystem | QuotaExceeded)
}

/// `Ok(None)` if the file system is read-only or full.
pub(crate) fn if_writable<T>(written: io::Result<T>) -> io::Result<Option<T>> {
    match written {
        Err(error) if is_unwritable(&error) => Ok(None),
        written => written.map(Some),
    }
}

/// Replaces a file atomically: after a crash, either the old or the new content is found.
pub fn write_atomically(path: &Path, contents: &[u8]) -> io::Result<()> {
    write_with_mode(path, contents, 0o644)
}

/// Like [`replace`], with access only for the user of this process.
pub(crate) fn write_secret_atomically(path: &Path, contents: &[u8]) -> io::Result<()> {
    write_with_mode(path, contents, 0o600)
}

fn write_with_mode(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let new = path.with_added_extension("new");
    // A file left by a crash would keep its old permissions.
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}

/// Reads a file. Empty if it does not exist, or if it is longer than `most` bytes and therefore not written by a node.
pub(crate) fn read_limited(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    match fs::metadata(path) {
        Ok(about) if about.len() > limit => Ok(Vec::new()),
        Ok(_) => fs::read(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
