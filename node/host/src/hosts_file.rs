//! The lines of `/etc/hosts` with which programs resolve their own instance name without the agent (decision 6).

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use starling_proto::atomic_file::{self, Draft};

/// Location of the file.
pub const PATH: &str = "/etc/hosts";
const MARKER: &str = " # added by starling";

/// A name and its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostsEntry {
    /// Such as `a.db.default.mesh`.
    pub name: String,
    /// The address at which the program listens.
    pub ip: IpAddr,
}

impl HostsEntry {
    /// Whether a hosts file gives the name this address and no other. Users' lines count too.
    pub fn is_in_effect(&self, file: &[u8]) -> bool {
        let address = |line: &str| {
            let mut words = line.split('#').next()?.split_ascii_whitespace();
            let ip: IpAddr = words.next()?.parse().ok()?;
            words.any(|name| name.eq_ignore_ascii_case(&self.name)).then_some(ip)
        };

        let addresses: Vec<_> = String::from_utf8_lossy(file).lines().filter_map(address).collect();
        !addresses.is_empty() && addresses.iter().all(|ip| *ip == self.ip)
    }

    /// `None` for a user's line, including a marked one that was commented out or given another name.
    fn of_own_line(line: &[u8]) -> Option<Self> {
        let (ip, name) = str::from_utf8(line).ok()?.trim_end().strip_suffix(MARKER)?.split_once(' ')?;
        if name.contains(char::is_whitespace) {
            return None;
        }
        Some(Self { name: name.to_owned(), ip: ip.parse().ok()? })
    }
}

/// Replaces Starling's entries, and keeps all other lines. Writes nothing if the file is up to date.
pub fn update(path: &Path, entries: &[HostsEntry]) -> io::Result<()> {
    let before = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read?,
    };

    let mut kept = Vec::new();
    let mut missing = entries.to_vec();
    for line in before.split_inclusive(|byte| *byte == b'\n') {
        if let Some(entry) = HostsEntry::of_own_line(line) {
            if !missing.contains(&entry) {
                continue;
            }
            missing.retain(|other| *other != entry);
        }
        kept.extend(line);
    }

    if kept != before {
        // A bind mount cannot be replaced, and a full disk has no room for a copy.
        replace(path, &kept).or_else(|_| shrink_in_place(path, &kept))?;
    }
    if missing.is_empty() {
        return Ok(());
    }

    let mut added = Vec::new();
    if kept.last().is_some_and(|byte| *byte != b'\n') {
        added.push(b'\n');
    }
    for HostsEntry { name, ip } in missing {
        writeln!(added, "{ip} {name}{MARKER}")?;
    }

    let mut file = OpenOptions::new().append(true).create(true).open(path)?;
    file.write_all(&added)?;
    file.sync_all()
}

/// Replaces the file atomically. A symbolic link, the owner and the mode are kept.
fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let target = fs::canonicalize(path)?;
    let metadata = fs::metadata(&target)?;

    let draft = Draft::new(&target, atomic_file::PRIVATE)?;
    fchown(draft.file(), Some(metadata.uid()), Some(metadata.gid()))?;
    draft.file().set_permissions(metadata.permissions())?;
    draft.replace(contents)
}

fn shrink_in_place(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(contents)?;

    // Otherwise a power cut could truncate the old contents.
    file.sync_all()?;
    file.set_len(contents.len() as u64)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn entry(name: &str) -> HostsEntry {
        HostsEntry { name: name.to_owned(), ip: [127, 0, 0, 1].into() }
    }

    #[test]
    fn removal_keeps_the_lines_of_users_the_link_and_the_mode() {
        const OWN: &[u8] = b"127.0.0.1 a # added by starling\n";
        const OF_USER: &[u8] =
            b"# caf\xe9\r\n\n127.0.0.1 a\n127.0.0.1 a alias # added by starling\n#127.0.0.1 a # added by starling\n";
        let directory = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "target"].map(|name| directory.path().join(name));
        fs::write(&target, [OWN, OF_USER, OWN, OF_USER].concat()).unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o664)).unwrap();
        symlink(&target, &link).unwrap();

        update(&link, &[]).unwrap();

        assert_eq!(fs::read(&target).unwrap(), OF_USER.repeat(2));
        assert_eq!(fs::metadata(&target).unwrap().mode() & 0o777, 0o664);
    }

    #[test]
    fn entry_is_appended_once_on_a_line_of_its_own() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "127.0.0.1 localhost").unwrap();

        for name in ["a", "a", "b"] {
            update(file.path(), &[entry(name)]).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), format!("127.0.0.1 localhost\n127.0.0.1 {name}{MARKER}\n"));
        }
    }

    #[test]
    fn entry_is_not_in_effect_if_another_line_contradicts_it() {
        assert!(entry("a").is_in_effect(b"127.0.0.1\tlocalhost A\n10.0.0.1 b # a"));
        assert!(!entry("a").is_in_effect(b"10.0.0.1 a\n127.0.0.1 a"));
        assert!(!entry("a").is_in_effect(b""));
    }
}
