//! One virtual host: its namespaces, files and sockets.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use nix::unistd::{Pid, getpgid};
use serde::{Deserialize, Serialize};
use starling_admin::Client;
use starling_launcher::{NamespaceId, process_ids};

/// Programs keep their data in the directory of their host, so files that are not documented stay out of their way.
pub(super) const PRIVATE_DIRECTORY: &str = ".starling";
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A network namespace with an agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VirtualHost {
    /// The zone and a number, such as `a-1`.
    pub name: String,
    /// Value of `node.zone`.
    pub zone: String,
    /// Address on the bridge.
    pub address: Ipv4Addr,
    pub(crate) directory: PathBuf,
    pub(crate) namespaces: NamespaceId,
}

impl VirtualHost {
    /// A client of its agent.
    pub fn client(&self) -> Client {
        Client::new(self.socket(), ADMIN_TIMEOUT)
    }

    /// Whether a process of this group runs on the host. The shell that leads a group may exit first.
    pub fn has_process_group(&self, group: Pid) -> bool {
        let is_member =
            |id: u32| getpgid(Some(Pid::from_raw(id.cast_signed()))) == Ok(group) && self.namespaces.contains(id);
        is_member(group.as_raw().cast_unsigned()) || process_ids().any(is_member)
    }

    /// Admin socket of its agent.
    pub fn socket(&self) -> PathBuf {
        self.directory.join("admin.sock")
    }

    pub(super) fn config(&self) -> PathBuf {
        self.directory.join("starling.toml")
    }

    /// Reads the socket tables of proc(5): state 0A is `LISTEN`, and 07 that of an unconnected UDP socket.
    pub(super) fn listens_on(&self, port: u16) -> bool {
        let suffix = format!(":{port:04X}");
        [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")].into_iter().any(|(table, state)| {
            let table =
                fs::read_to_string(self.namespaces.proc_directory().join("net").join(table)).unwrap_or_default();
            let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            rows.any(|row| matches!(row[..], [_, local, _, found, ..] if local.ends_with(&suffix) && found == state))
        })
    }
}
