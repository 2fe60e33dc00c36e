//! Hosts on a bridge: their links and partitions.

use std::collections::BTreeMap;
use std::fs;
use std::io::PipeWriter;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tempfile::TempDir;

use crate::host::Host;
use crate::namespaces::{HostsError, Namespaces};

/// Addresses are 10.78.0.1 to 10.78.0.200.
pub const MAX_HOSTS: usize = 200;
/// From this number of hosts on, ARP entries are static. All namespaces share the kernel's neighbour table, and packets are lost
/// when its 1,024 dynamic entries are used up.
const STATIC_ARP_THRESHOLD: usize = 24;

/// Hosts on one bridge. The bridge has its own namespace, so that concurrent networks can use the same addresses.
pub struct Net {
    // Drop order: hosts, switch, files.
    hosts: Vec<Host>,
    switch: Arc<Switch>,
    directory: TempDir,
}

pub(crate) struct Switch {
    namespaces: Namespaces,
    partitions: Mutex<Partitions>,
}

/// Blocked pairs of source and destination port, by partition.
#[derive(Default)]
struct Partitions {
    next: u64,
    active: BTreeMap<u64, Vec<(usize, usize)>>,
}

/// A network partition, which heals on drop.
#[must_use = "the partition heals at once when this is dropped"]
pub struct Partition {
    switch: Arc<Switch>,
    number: u64,
}

impl Net {
    /// Like [`Net::try_new`], but panics, so that a test that cannot run fails with the reason.
    #[track_caller]
    pub fn new(name: &str, hosts: usize) -> Self {
        Self::try_new(name, hosts).unwrap_or_else(|error| panic!("no hosts for '{name}': {error}"))
    }

    /// Creates hosts with addresses from 10.78.0.1 on, as root or in a user namespace.
    pub fn try_new(name: &str, hosts: usize) -> Result<Self, HostsError> {
        let directory = TempDir::with_prefix(format!("starling-{name}-{}-", std::process::id()));
        Self::in_directory(directory.map_err(directory_error)?, hosts)
    }

    /// Like [`Net::try_new`], in an empty directory whose name starts with `starling-`.
    pub fn in_directory(directory: TempDir, hosts: usize) -> Result<Self, HostsError> {
        if !(1..=MAX_HOSTS).contains(&hosts) {
            return Err(HostsError::Count(hosts, MAX_HOSTS));
        }
        // Unprivileged programs need access to their subdirectories.
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).map_err(directory_error)?;
        let namespaces = Namespaces::first(directory.path())?;
        namespaces.batch("link set lo up\nlink add br0 type bridge stp_state 0 forward_delay 0\nlink set br0 up\n")?;
        let switch = Arc::new(Switch { namespaces, partitions: Mutex::default() });
        let hosts = (0..hosts).map(|number| switch.add_host(number, directory.path())).collect::<Result<_, _>>()?;
        let net = Self { hosts, switch, directory };
        if net.hosts.len() >= STATIC_ARP_THRESHOLD {
            net.hosts.iter().try_for_each(|host| host.add_static_neighbours(&net.hosts))?;
        }
        Ok(net)
    }

    /// Leaves the hosts running after this process has exited, until the result is closed.
    pub fn detach(self) -> PipeWriter {
        let lifeline = self.switch.namespaces.take_lifeline().expect("only a drop takes it");
        std::mem::forget(self);
        lifeline
    }

    /// The host with this index.
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number]
    }

    /// All hosts.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Temporary directory of the network.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// A path at which unprivileged users can run the program. Copies the program if it is in a private directory.
    #[track_caller]
    pub fn accessible_to_all(&self, program: &Path) -> PathBuf {
        let open_to_all = |path: &Path| fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o001 != 0);
        if program.ancestors().filter(|part| !part.as_os_str().is_empty()).all(open_to_all) {
            return program.to_owned();
        }
        let copy = self.directory().join(program.file_name().unwrap_or_default());
        if !copy.exists() {
            // Children of other threads would inherit a descriptor of this process for a moment, and a program that is
            // open for writing cannot be run (ETXTBSY).
            let status = std::process::Command::new("cp").arg(program).arg(&copy).status();
            assert!(
                status.as_ref().is_ok_and(std::process::ExitStatus::success),
                "{} was not copied: {status:?}",
                program.display()
            );
        }
        copy
    }

    /// Drops all packets between two groups of hosts.
    pub fn partition(&self, these: &[usize], those: &[usize]) -> Partition {
        let both = these.iter().flat_map(|one| those.iter().flat_map(|other| [(*one, *other), (*other, *one)]));
        self.cut(both.collect())
    }

    /// Drops packets in one direction only.
    pub fn one_way_cut(&self, from: &[usize], to: &[usize]) -> Partition {
        self.cut(from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))).collect())
    }

    fn cut(&self, pairs: Vec<(usize, usize)>) -> Partition {
        let number = self.switch.update_partitions(|partitions| {
            partitions.next += 1;
            partitions.active.insert(partitions.next, pairs);
            partitions.next
        });
        Partition {
            switch: Arc::clone(&self.switch),
            number: number.unwrap_or_else(|error| panic!("no partition: {error}")),
        }
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for map_err")]
fn directory_error(reason: std::io::Error) -> HostsError {
    HostsError::Step { step: "a directory".into(), reason: reason.to_string() }
}

impl Drop for Partition {
    fn drop(&mut self) {
        let removed = self.switch.update_partitions(|partitions| partitions.active.remove(&self.number));
        if let Err(error) = removed {
            eprintln!("a partition did not heal: {error}");
        }
    }
}

/// A locally administered MAC address that contains the IP address.
pub(crate) fn hardware_address(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

impl Switch {
    fn add_host(self: &Arc<Self>, number: usize, directory: &Path) -> Result<Host, HostsError> {
        let namespaces = self.namespaces.sibling()?;
        let pid = namespaces.pid();
        let last = u8::try_from(number + 1).map_err(|_| HostsError::Count(number, MAX_HOSTS))?;
        let address = Ipv4Addr::new(10, 78, 0, last);
        self.namespaces.batch(&format!(
            "link add p{number} type veth peer name eth0 address {} netns {pid}\nlink set p{number} master br0 up\n",
            hardware_address(address)
        ))?;
        namespaces.batch(&format!("link set lo up\naddr add {address}/24 dev eth0\nlink set eth0 up\n"))?;
        let directory: PathBuf = directory.join(format!("host-{number}"));
        Host::try_new(number, address, namespaces, Arc::clone(self), directory)
    }

    pub(crate) fn set_link(&self, number: usize, up: bool) -> Result<(), HostsError> {
        self.namespaces.batch(&format!("link set p{number} {}\n", if up { "up" } else { "down" }))
    }

    /// Changes the partitions, and applies their rules atomically.
    fn update_partitions<R>(&self, change: impl FnOnce(&mut Partitions) -> R) -> Result<R, HostsError> {
        let mut partitions = self.partitions.lock();
        let result = change(&mut partitions);
        self.namespaces.run_with_input("nft", &["-f", "-"], &partitions.ruleset())?;
        Ok(result)
    }
}

impl Partitions {
    fn ruleset(&self) -> String {
        let rules = self.active.values().flatten();
        let rules: Vec<String> = rules.map(|(from, to)| format!("iifname p{from} oifname p{to} drop")).collect();
        format!(
            "table bridge chaos {{}}\ndelete table bridge chaos\ntable bridge chaos {{\nchain forward {{\n\
             type filter hook forward priority 0; policy accept;\n{}\n}}\n}}\n",
            rules.join("\n")
        )
    }
}
