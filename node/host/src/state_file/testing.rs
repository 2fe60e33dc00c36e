//! Damages state files, for the tests of their owners.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

/// An accident that happens to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accident {
    /// The file is removed.
    Deleted,
    /// The file loses its second half.
    Truncated,
    /// The file becomes a link to itself, because root can read a file of any mode.
    Unreadable,
}

impl Accident {
    /// Every accident.
    pub const ALL: [Self; 3] = [Self::Deleted, Self::Truncated, Self::Unreadable];
    /// The accidents that leave a damaged file behind.
    pub const DAMAGING: [Self; 2] = [Self::Truncated, Self::Unreadable];

    /// Panics if the file does not exist.
    pub fn hit(self, path: &Path) {
        let text = fs::read(path).expect("the file exists");
        fs::remove_file(path).expect("the directory is writable");

        let result = match self {
            Self::Deleted => Ok(()),
            Self::Truncated => fs::write(path, &text[..text.len() / 2]),
            Self::Unreadable => symlink(path, path),
        };
        result.expect("the directory is writable");
    }

    /// Leaves nothing from which the file could be restored.
    pub fn hit_with_spare(self, path: &Path) {
        self.hit(path);
        self.hit(&path.with_added_extension("spare"));
    }
}
