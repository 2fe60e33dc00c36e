//! Options of `starling capture install`, and the file beside the configuration that remembers them.
//!
//! A later call without options repeats them: after somebody has removed all rules (`nft flush ruleset`), ports are shut
//! again and the same traffic is captured.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

const FILE: &str = "capture.json";

/// The network namespace of the first process is that of the host.
const OF_HOST: &str = "/proc/1/ns/net";
const CURRENT: &str = "/proc/self/ns/net";

/// Traffic captured in addition to virtual IPs, and ports blocked for other hosts.
///
/// If both ports and users are given, both must match.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// All outgoing TCP connections, whatever their port and user.
    pub all: bool,
    /// TCP connections to these ports.
    pub ports: BTreeSet<u16>,
    /// TCP connections of these users.
    pub users: BTreeSet<u32>,
    /// TCP connections of these groups; either a user or a group must match.
    pub groups: BTreeSet<u32>,
    /// Never TCP connections to these ports, such as those of the mesh.
    pub exclude_ports: BTreeSet<u16>,
    /// Never TCP connections to these addresses.
    pub exclude_nets: Vec<IpNet>,
    /// Never TCP connections of these users: those of unprivileged agents.
    pub agent_users: BTreeSet<u32>,
    /// TCP connections from other hosts to these ports are reset: clients must use the mesh.
    pub blocked_ports: BTreeSet<u16>,
    /// Those of them that also reject datagrams: ports of UDP services.
    pub blocked_udp_ports: BTreeSet<u16>,
}

impl Selection {
    /// Is anything captured in addition to virtual IPs?
    pub fn captures(&self) -> bool {
        self.all || !self.ports.is_empty() || !self.users.is_empty() || !self.groups.is_empty()
    }
}

/// A network or a single address.
pub fn network(text: &str) -> Result<IpNet, String> {
    let one = || text.parse::<IpAddr>().map(IpNet::from);
    text.parse::<IpNet>()
        .map(|net| net.trunc())
        .or_else(|_| one())
        .map_err(|_| format!("'{text}' is no network: write 10.0.0.0/8, or one address"))
}

/// Options of the last installation.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Remembered {
    /// Traffic and ports that options have selected.
    pub selection: Selection,
    /// Ports that the configuration has shut: they stay shut while it has errors.
    pub configured: BTreeSet<u16>,
}

/// The file of one configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RememberedFile(PathBuf);

impl RememberedFile {
    /// The file beside this main configuration file.
    pub fn beside(config: &Path) -> Self {
        Self(config.with_file_name(FILE))
    }

    /// A file that an installation has named.
    pub(super) const fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// What is remembered for this network namespace; `None`: the current one.
    ///
    /// # Errors
    /// If the file exists and cannot be read.
    pub fn read(&self, netns: Option<&Path>) -> io::Result<Remembered> {
        Ok(self.all()?.remove(&place(netns)).unwrap_or_default())
    }

    /// Remembers options, or removes them if there are none.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, netns: Option<&Path>, remembered: &Remembered) -> io::Result<()> {
        // A malformed file is replaced.
        let (before, place) = (self.all().unwrap_or_default(), place(netns));
        let mut all = before.clone();
        if *remembered == Remembered::default() {
            all.remove(&place);
        } else {
            all.insert(place, remembered.clone());
        }
        if all.is_empty() {
            return fs::remove_file(&self.0).or_else(|error| if is_missing(&error) { Ok(()) } else { Err(error) });
        }
        if all == before {
            return Ok(());
        }
        let directory = self.0.parent().filter(|directory| *directory != Path::new("")).unwrap_or(Path::new("."));
        fs::create_dir_all(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        serde_json::to_writer_pretty(&mut file, &all)?;
        file.write_all(b"\n")?;
        file.as_file().sync_all()?;
        file.persist(&self.0)?;
        Ok(())
    }

    fn all(&self) -> io::Result<BTreeMap<String, Remembered>> {
        match fs::read(&self.0) {
            Ok(text) => Ok(serde_json::from_slice(&text)?),
            Err(error) if is_missing(&error) => Ok(BTreeMap::new()),
            Err(error) => Err(error),
        }
    }
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// Several namespaces may share a file system: each has its own options.
fn place(netns: Option<&Path>) -> String {
    let current = || {
        let [current, host] = [CURRENT, OF_HOST].map(|path| fs::read_link(path).ok());
        if current == host || host.is_none() { "host".into() } else { current.unwrap_or_default() }
    };
    netns.map_or_else(current, Path::to_owned).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_may_be_a_single_address() {
        assert_eq!(network("10.1.2.3/8").unwrap().to_string(), "10.0.0.0/8");
        assert_eq!(network("::1").unwrap().to_string(), "::1/128");
        assert!(network("home").is_err());
    }

    #[test]
    fn options_are_remembered_for_each_namespace_until_they_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let file = RememberedFile::beside(&directory.path().join("starling.toml"));
        let web = Some(Path::new("/run/netns/web"));
        let selection = Selection {
            ports: [5432].into(),
            exclude_nets: vec!["10.0.0.0/8".parse().unwrap()],
            blocked_ports: [8080].into(),
            ..Selection::default()
        };
        let remembered = Remembered { selection, configured: [9090].into() };
        assert_eq!(file.read(None).unwrap(), Remembered::default());
        file.write(None, &remembered).unwrap();
        assert_eq!((file.read(None).unwrap(), file.read(web).unwrap()), (remembered.clone(), Remembered::default()));
        file.write(web, &remembered).unwrap();
        file.write(None, &Remembered::default()).unwrap();
        assert_eq!((file.read(None).unwrap(), file.read(web).unwrap()), (Remembered::default(), remembered));
        file.write(web, &Remembered::default()).unwrap();
        assert!(!file.path().exists());
    }

    #[test]
    fn malformed_file_is_an_error_and_can_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let file = RememberedFile::beside(&directory.path().join("starling.toml"));
        fs::write(file.path(), "{").unwrap();
        assert!(file.read(None).is_err());
        file.write(None, &Remembered { configured: [80].into(), ..Remembered::default() }).unwrap();
        assert_eq!(file.read(None).unwrap().configured, [80].into());
    }
}
