//! The file with the time since which each previous member is missing, so that a restart does not extend the wait for it.
//! A line has a node id and Unix seconds.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use starling_proto::{NodeId, atomic_file};

use super::file::{if_writable, read_limited};

const NAME: &str = "missing";
/// Maximum size in bytes. A line has 44.
const MAX_FILE: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct MissingFile {
    path: PathBuf,
    since: BTreeMap<NodeId, u64>,
}

impl MissingFile {
    /// Reads the file. Unreadable lines are skipped, so the wait for their members begins again.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(NAME);
        let bytes = read_limited(&path, MAX_FILE).unwrap_or_default();
        let parse = |line: &str| {
            let (node, since) = line.split_once(' ')?;
            Some((node.parse().ok()?, since.parse().ok()?))
        };

        Self { path, since: String::from_utf8_lossy(&bytes).lines().filter_map(parse).collect() }
    }

    /// Records the members that are missing `now`, and returns since when each is missing, in Unix seconds. Writes in the
    /// background.
    pub(crate) fn update(&mut self, missing: &[NodeId], now: u64) -> &BTreeMap<NodeId, u64> {
        let since = missing.iter().map(|node| (*node, self.since.get(node).map_or(now, |since| now.min(*since))));
        let since: BTreeMap<NodeId, u64> = since.collect();

        if since != self.since {
            self.since = since;
            self.write();
        }
        &self.since
    }

    fn write(&self) {
        let mut text = String::new();
        for (node, since) in &self.since {
            let _ = writeln!(text, "{node} {since}");
        }

        let path = self.path.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = if_writable(atomic_file::replace(&path, text.as_bytes(), atomic_file::PUBLIC)) {
                tracing::warn!(path = %path.display(), %error, "the list of missing members cannot be written");
            }
        });
    }
}
