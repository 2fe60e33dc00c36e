//! Hosts on a bridge: their namespaces, links and partitions.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use parking_lot::Mutex;
use starling_launcher::wait_until;
use tempfile::TempDir;

use crate::host::Host;

/// Addresses are 10.78.0.1 to 10.78.0.200.
const MAX_HOSTS: usize = 200;
/// From this number of hosts on, ARP entries are static. All namespaces share the kernel's neighbour table, and packets are lost
/// when its 1,024 dynamic entries are used up.
const STATIC_ARP_THRESHOLD: usize = 24;
const ENTRY_TIMEOUT: Duration = Duration::from_mins(1);
/// Script of the holder process. It prints `ready` and waits for the end of its input. Then it kills all processes in its network
/// namespace, and removes the directory `$2`. It refuses to run in `$1`, the namespace of the machine.
///
/// It ignores SIGHUP, which the kernel sends to a stopped process group that becomes orphaned.
const HOLDER: &str = r#"
trap '' HUP
mine=$(readlink /proc/self/ns/net)
[ -n "$mine" ] && [ "$mine" != "$1" ] || exit 1
echo ready
read -r _
for round in 1 2 3 4 5; do
  left=
  for pid in $(find /proc/[0-9]*/ns/net -maxdepth 0 -printf '%l %p\n' 2>/dev/null |
    while IFS=' /' read -r net _ pid _; do [ "$net" != "$mine" ] || echo "$pid"; done); do
    [ "$pid" = $$ ] || ! kill -9 "$pid" 2>/dev/null || left=1
  done
  [ -n "$left" ] || break
done
case "$2" in */starling-*) for round in 1 2 3 4 5; do rm -rf "$2" && break; sleep 0.2; done;; esac
"#;

/// Hosts on one bridge. The bridge has its own namespace, so that concurrent networks can use the same addresses.
pub struct Net {
    // Drop order: hosts, switch, files.
    hosts: Vec<Host>,
    switch: Arc<Switch>,
    directory: TempDir,
}

/// Error in the setup of hosts.
#[derive(Debug, thiserror::Error)]
pub enum HostsError {
    /// A program is missing.
    #[error("'{program}' is missing: install {package}")]
    Missing {
        /// Name of the program.
        program: &'static str,
        /// Debian package that has it.
        package: &'static str,
    },
    /// Namespaces are available neither as root nor in a user namespace.
    #[error(
        "this machine allows no network namespaces ({0}): run as root with CAP_SYS_ADMIN, or allow user namespaces \
         (sysctl kernel.unprivileged_userns_clone=1, kernel.apparmor_restrict_unprivileged_userns=0)"
    )]
    NoNamespaces(String),
    /// A setup step failed.
    #[error("{step} failed: {reason}")]
    Step {
        /// The step.
        step: String,
        /// Its error output.
        reason: String,
    },
    /// The number of hosts is out of range.
    #[error("a net has 1 to {MAX_HOSTS} hosts, not {0}")]
    Count(usize),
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
        if !(1..=MAX_HOSTS).contains(&hosts) {
            return Err(HostsError::Count(hosts));
        }
        let step = |reason: std::io::Error| HostsError::Step { step: "a directory".into(), reason: reason.to_string() };
        let directory = tempfile::Builder::new()
            .prefix(&format!("starling-{name}-{}-", std::process::id()))
            .tempdir()
            .map_err(step)?;
        // Unprivileged programs need access to their subdirectories.
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).map_err(step)?;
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

impl Drop for Net {
    fn drop(&mut self) {
        // Shut down in parallel; the drop of each host waits for it.
        self.hosts.iter_mut().for_each(Host::begin_shutdown);
    }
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
        let last = u8::try_from(number + 1).map_err(|_| HostsError::Count(number))?;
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

/// A network and a mount namespace, kept by a holder process.
pub(crate) struct Namespaces {
    holder: Child,
    /// True inside a user namespace, false as real root.
    rootless: bool,
}

impl Namespaces {
    /// Creates namespaces as root, or else in a new user namespace. The holder removes `directory` when it exits, because a killed
    /// test cannot.
    fn first(directory: &Path) -> Result<Self, HostsError> {
        let unshare = |flags: &[&str]| {
            let mut command = Command::new("unshare");
            command.args(flags);
            command
        };
        let as_root = || Self::hold(unshare(&[]), false, directory);
        let as_user = || Self::hold(unshare(&["--user", "--map-root-user"]), true, directory);
        if geteuid().is_root() { as_root().or_else(|refused| as_user().map_err(|_| refused)) } else { as_user() }
    }

    /// Creates further namespaces in the same user namespace.
    fn sibling(&self) -> Result<Self, HostsError> {
        Self::hold(self.command("unshare"), self.rootless, Path::new(""))
    }

    fn hold(mut unshare: Command, rootless: bool, directory: &Path) -> Result<Self, HostsError> {
        let refused = |reason: String| HostsError::NoNamespaces(reason);
        let outside = fs::read_link("/proc/self/ns/net").map_err(|error| refused(error.to_string()))?;
        unshare
            .args(["--net", "--mount", "--propagation", "private", "--", "sh", "-c", HOLDER, "holder"])
            .arg(outside)
            .arg(directory)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut holder = spawn(&mut unshare, "unshare", "util-linux")?;
        let mut line = String::new();
        let read = holder.stdout.take().map(|out| BufReader::new(out).read_line(&mut line));
        if line == "ready\n" {
            return Ok(Self { holder, rootless });
        }
        drop(read);
        let output = holder.wait_with_output().map_err(|error| refused(error.to_string()))?;
        Err(refused(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }

    /// Makes the holder exit, without waiting for it.
    pub(crate) fn release(&mut self) {
        drop(self.holder.stdin.take());
    }

    pub(crate) fn pid(&self) -> u32 {
        self.holder.id()
    }

    pub(crate) const fn is_rootless(&self) -> bool {
        self.rootless
    }

    /// A command in the namespaces. `nsenter` execs the program, so the child's id is the program's.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.pid().to_string(), "--net", "--mount"]);
        if self.rootless {
            command.args(["--user", "--preserve-credentials"]);
        }
        command.arg("--").arg(program);
        command
    }

    /// Waits until a child of [`Self::command`] is in the namespaces, or has exited. Before that, neither the holder nor
    /// [`Self::kill_all`] would find it.
    pub(crate) fn wait_for_entry(pid: u32) {
        let outside = fs::read_link("/proc/self/ns/net").ok();
        wait_until(ENTRY_TIMEOUT, "the program enters its namespaces", || {
            fs::read_link(format!("/proc/{pid}/ns/net")).ok() != outside
        });
    }

    /// Runs a batch of ip(8) commands.
    pub(crate) fn batch(&self, lines: &str) -> Result<(), HostsError> {
        self.run_with_input("ip", &["-batch", "-"], lines)
    }

    pub(crate) fn run_with_input(
        &self,
        program: &'static str,
        arguments: &[&str],
        input: &str,
    ) -> Result<(), HostsError> {
        let mut command = self.command(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = spawn(&mut command, "nsenter", "util-linux")?;
        // An early exit shows in the exit status.
        let _sent = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        let step = || format!("{program} {}\n{input}", arguments.join(" "));
        let failed = |reason: String| HostsError::Step { step: step(), reason };
        let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        match output.status.success() {
            true => Ok(()),
            false if stderr.contains("No such file or directory") && stderr.contains("failed to execute") => {
                Err(HostsError::Missing { program, package: if program == "nft" { "nftables" } else { "iproute2" } })
            }
            false => Err(failed(stderr)),
        }
    }

    /// All processes in the namespace except the holder.
    pub(crate) fn processes(&self) -> Vec<Pid> {
        let namespace = |pid: &str| fs::read_link(PathBuf::from("/proc").join(pid).join("ns/net")).ok();
        let Some(ours) = namespace(&self.pid().to_string()) else { return Vec::new() };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|pid| pid.bytes().all(|b| b.is_ascii_digit()) && namespace(pid).as_ref() == Some(&ours))
            .filter_map(|pid| pid.parse::<i32>().ok())
            .filter(|pid| pid.cast_unsigned() != self.pid())
            .map(Pid::from_raw)
            .collect()
    }

    /// Sends SIGKILL to all processes except the holder.
    pub(crate) fn kill_all(&self) {
        for _round in 0..5 {
            let processes = self.processes();
            if processes.is_empty() {
                return;
            }
            for process in processes {
                // The process may have exited meanwhile.
                let _gone = kill(process, Signal::SIGKILL);
            }
        }
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        self.release();
        if let Err(error) = self.holder.wait() {
            eprintln!("cannot release namespaces: {error}");
        }
    }
}

fn spawn(command: &mut Command, program: &'static str, package: &'static str) -> Result<Child, HostsError> {
    command.spawn().map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => HostsError::Missing { program, package },
        _ => HostsError::Step { step: program.to_owned(), reason: error.to_string() },
    })
}
