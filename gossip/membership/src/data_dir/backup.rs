//! The backup that a node on a new disk needs to continue a mesh that has lost all other nodes: the signed documents, and
//! the hosts outside its cluster.

use std::io;
use std::path::Path;

use starling_proto::{POD_SUFFIX, atomic_file};

use super::{DOCUMENTS, MEMBERS, members_file};

/// The known members that are not pods, for [`restore_backup`].
#[must_use]
pub fn hosts_backup(data_dir: &Path) -> String {
    let members = members_file::read(&data_dir.join(MEMBERS)).unwrap_or_default();
    members.iter().filter(|member| !member.name.ends_with(POD_SUFFIX)).map(members_file::member_line).collect()
}

/// Fills a data directory before the first start of its node. Existing files stay, because they may be newer.
pub fn restore_backup(data_dir: &Path, documents: &str, hosts: &str) -> io::Result<()> {
    std::fs::create_dir_all(data_dir)?;

    for (name, content, mode) in [(DOCUMENTS, documents, atomic_file::PRIVATE), (MEMBERS, hosts, atomic_file::PUBLIC)] {
        let path = data_dir.join(name);
        if !path.try_exists()? {
            atomic_file::replace(&path, content.as_bytes(), mode)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_has_no_pods_and_replaces_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let line = |n: u8, name: &str| {
            format!("+ {} 10.0.0.{n} 7946 7947 1 {name} .\n", starling_proto::NodeId::from_bytes([n; 16]))
        };

        restore_backup(dir.path(), "first", &(line(1, "vm1") + &line(2, "node1.starling.pod"))).unwrap();
        restore_backup(dir.path(), "second", "").unwrap();

        assert_eq!(hosts_backup(dir.path()), line(1, "vm1"));
        assert_eq!(std::fs::read_to_string(dir.path().join(DOCUMENTS)).unwrap(), "first");
    }
}
