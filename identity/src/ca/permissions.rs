use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::name;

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

const SECRETS: [&str; 6] =
    [name::CA_KEY, name::ADMIN_KEY, name::NODE_KEY, name::GOSSIP_KEY, name::GROUP_KEYS, name::ENROLLER_KEY];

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
