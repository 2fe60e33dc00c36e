//! The file with known members. Changes are appended.
//!
//! ```text
//! + <node id> <ip> <gossip port> <quic port> <generation> <name> .
//! - <node id> .
//! ```
//!
//! A line without its final `.` is ignored, so an interrupted write does not damage the file.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use starling_gossip::SnapshotMember;
use starling_proto::{Generation, NodeAddress, NodeId, SpiffeId, TrustDomain, atomic_file};

use super::file::{if_writable, read_limited};

/// Maximum size in bytes. A longer file was not written by a node; 500 members with many changes use less.
const MAX_FILE: u64 = 16 << 20;
/// The file is compacted at start if it has more than this many lines per member.
const MAX_LINES_PER_MEMBER: usize = 4;

#[derive(Debug)]
pub(super) struct MembersFile {
    path: PathBuf,
    /// `None` after a failed write: the next one replaces the file.
    file: Option<File>,
    written: BTreeMap<NodeId, SnapshotMember>,
}

impl MembersFile {
    /// Opens or creates the file. Returns the members.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<SnapshotMember>)> {
        let text = read_limited(path, MAX_FILE)?;
        let (written, lines) = parse_all(&text);

        let is_incomplete = text.last().is_some_and(|last| *last != b'\n');
        let is_long = is_incomplete || lines > MAX_LINES_PER_MEMBER * (written.len() + 8) || text.is_empty();
        let has_removed = text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"-"));
        let file =
            if is_long || has_removed { rewrite(path, &written) } else { OpenOptions::new().append(true).open(path) };

        let members = written.values().cloned().collect();
        Ok((Self { path: path.to_owned(), file: if_writable(file)?, written }, members))
    }

    /// Appends the differences to the last update.
    pub(super) fn update(&mut self, members: &[SnapshotMember]) -> io::Result<()> {
        let current: BTreeMap<NodeId, SnapshotMember> =
            members.iter().map(|member| (member.id, member.clone())).collect();
        let changed = current.values().filter(|member| self.written.get(&member.id) != Some(member)).map(member_line);
        let gone = self.written.keys().filter(|id| !current.contains_key(id)).map(|id| format!("- {id} .\n"));
        let lines: String = changed.chain(gone).collect();

        // After an error, the file may end with part of a line. `self.file` then stays `None`, so the next update
        // replaces the file.
        self.file = Some(match self.file.take() {
            Some(file) if lines.is_empty() => file,
            Some(mut file) => {
                file.write_all(lines.as_bytes())?;
                file.sync_data()?;
                file
            }
            None => rewrite(&self.path, &current)?,
        });
        self.written = current;
        Ok(())
    }
}

/// The members of a file that another process may have open.
pub(super) fn read(path: &Path) -> io::Result<Vec<SnapshotMember>> {
    Ok(parse_all(&read_limited(path, MAX_FILE)?).0.into_values().collect())
}

/// The members, and the number of lines.
fn parse_all(text: &[u8]) -> (BTreeMap<NodeId, SnapshotMember>, usize) {
    let mut members = BTreeMap::new();
    let mut lines = 0;
    for line in String::from_utf8_lossy(text).lines() {
        lines += 1;
        match parse(line) {
            Some(Line::Member(member)) => {
                members.insert(member.id, member);
            }
            Some(Line::Removed(id)) => {
                members.remove(&id);
            }
            None => {}
        }
    }
    (members, lines)
}

fn rewrite(path: &Path, members: &BTreeMap<NodeId, SnapshotMember>) -> io::Result<File> {
    let compacted: String = members.values().map(member_line).collect();
    atomic_file::replace(path, compacted.as_bytes(), atomic_file::PUBLIC)?;
    OpenOptions::new().append(true).open(path)
}

enum Line {
    Member(SnapshotMember),
    Removed(NodeId),
}

pub(super) fn member_line(member: &SnapshotMember) -> String {
    let NodeAddress { ip, gossip_port, quic_port } = member.address;
    format!("+ {} {ip} {gossip_port} {quic_port} {} {} .\n", member.id, member.generation, member.name)
}

fn parse(line: &str) -> Option<Line> {
    let words: Vec<&str> = line.split(' ').collect();
    match words[..] {
        ["-", id, "."] => Some(Line::Removed(id.parse().ok()?)),
        ["+", id, ip, gossip_port, quic_port, generation, name, "."] => {
            // Accept only names that are valid in a certificate. The trust domain does not matter for that.
            let any: TrustDomain = "any".parse().ok()?;
            SpiffeId::try_new(any, name).ok()?;
            Some(Line::Member(SnapshotMember {
                id: id.parse().ok()?,
                name: name.to_owned(),
                address: NodeAddress {
                    ip: ip.parse().ok()?,
                    gossip_port: gossip_port.parse().ok()?,
                    quic_port: quic_port.parse().ok()?,
                },
                generation: Generation(generation.parse().ok()?),
            }))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn member(n: u8) -> SnapshotMember {
        SnapshotMember {
            id: NodeId::from_bytes([n; 16]),
            name: format!("web-{n}"),
            address: NodeAddress { ip: [10, 0, 0, n].into(), gossip_port: 7946, quic_port: 7947 },
            generation: Generation(u32::from(n)),
        }
    }

    #[test]
    fn members_are_restored_and_only_changes_are_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members");
        let (mut file, stored) = MembersFile::open(&path).unwrap();
        assert_eq!(stored, []);
        file.update(&[member(1), member(2)]).unwrap();
        let length = fs::metadata(&path).unwrap().len();
        file.update(&[member(1), member(2)]).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), length);
        let moved = SnapshotMember { generation: Generation(9), ..member(2) };
        file.update(&[moved.clone(), member(3)]).unwrap();
        assert_eq!(MembersFile::open(&path).unwrap().1, [moved, member(3)]);
        assert!(!fs::read_to_string(&path).unwrap().contains("web-1"), "a start drops the lines of removed members");
    }

    #[test]
    fn file_truncated_at_any_byte_can_be_read_and_appended_to() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members");
        let (mut file, _) = MembersFile::open(&path).unwrap();
        file.update(&[member(1)]).unwrap();
        let first = fs::metadata(&path).unwrap().len();
        file.update(&[member(1), member(2)]).unwrap();
        let whole = fs::read(&path).unwrap();
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let (mut file, stored) = MembersFile::open(&path).unwrap();
            // A line is complete without its line break.
            let whole_first = u64::try_from(cut).unwrap() + 1 >= first;
            let expected = if cut + 1 == whole.len() { vec![member(1), member(2)] } else { vec![member(1)] };
            assert_eq!(stored, if whole_first { expected } else { vec![] }, "cut at {cut}");
            file.update(&[member(3)]).unwrap();
            assert_eq!(MembersFile::open(&path).unwrap().1, [member(3)], "cut at {cut}");
        }
    }

    #[test]
    fn long_history_is_compacted_at_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members");
        let (mut file, _) = MembersFile::open(&path).unwrap();
        for n in 0..200 {
            file.update(&[SnapshotMember { generation: Generation(n), ..member(1) }]).unwrap();
        }
        let before = fs::metadata(&path).unwrap().len();
        let (_, stored) = MembersFile::open(&path).unwrap();
        assert_eq!(stored[0].generation, Generation(199));
        assert!(fs::metadata(&path).unwrap().len() < before / 100);
    }

    #[test]
    fn invalid_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members");
        let good = member_line(&member(1));
        fs::write(&path, [b"\xff\xfe\n+ x y z .\nhello\n", good.as_bytes(), b"- zz .\n"].concat()).unwrap();
        assert_eq!(MembersFile::open(&path).unwrap().1, [member(1)]);
    }
}
