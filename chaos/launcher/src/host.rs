//! Hosts in network namespaces: the commands that run on them, and their links and partitions on a bridge.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::PipeWriter;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fmt, fs};

use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::namespaces::{HostsError, NamespaceId, Namespaces};
use crate::{Process, wait_until};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Id of `nobody` on most systems. It needs no entry in `/etc/passwd`.
pub const NOBODY: u32 = 65_534;

/// A host with its own bridge address, loopback interface, `/etc/resolv.conf` and `/etc/hosts`. It shares other files and
/// process ids with the machine.
pub struct Host {
    number: usize,
    address: Ipv4Addr,
    namespaces: Namespaces,
    switch: Arc<Switch>,
    directory: PathBuf,
    files: AtomicUsize,
}

impl Host {
    pub(crate) fn try_new(
        number: usize,
        address: Ipv4Addr,
        namespaces: Namespaces,
        switch: Arc<Switch>,
        directory: PathBuf,
    ) -> Result<Self, HostsError> {
        let step =
            |reason: std::io::Error| HostsError::Step { step: "files of a host".into(), reason: reason.to_string() };
        fs::create_dir(&directory).map_err(step)?;
        let host = Self { number, address, namespaces, switch, directory, files: AtomicUsize::new(0) };

        fs::write(host.resolv_conf(), "# this host has no resolver\n").map_err(step)?;
        let system = fs::canonicalize("/etc/resolv.conf").map_err(step)?;
        let paths = [host.resolv_conf(), system].map(|path| path.display().to_string());
        host.namespaces.run_with_input("mount", &["--bind", &paths[0], &paths[1]], "")?;

        // `capture install` would otherwise remove the entries of the machine's own agent.
        if let Ok(entries) = fs::read("/etc/hosts") {
            fs::write(host.hosts_file(), entries).map_err(step)?;
            let copy = host.hosts_file().display().to_string();
            host.namespaces.run_with_input("mount", &["--bind", &copy, "/etc/hosts"], "")?;
        }
        Ok(host)
    }

    /// Adds permanent ARP entries for all other hosts.
    pub(crate) fn add_static_neighbours(&self, hosts: &[Self]) -> Result<(), HostsError> {
        let others = hosts.iter().filter(|other| other.number != self.number).map(|other| {
            let address = other.address;
            let hardware = hardware_address(other.address);
            format!("neigh replace {address} lladdr {hardware} dev eth0 nud permanent\n")
        });
        self.namespaces.batch(&others.collect::<String>())
    }

    /// The address of its namespaces, for other processes.
    pub const fn namespace_id(&self) -> &NamespaceId {
        &self.namespaces.id
    }

    /// Index in the [`Net`](crate::Net), from 0.
    pub const fn number(&self) -> usize {
        self.number
    }

    /// Address on the bridge.
    pub const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// MAC address of its `eth0`.
    pub const fn hardware_address(&self) -> [u8; 6] {
        hardware_octets(self.address)
    }

    /// The interface of the switch to which it is connected.
    pub fn port(&self) -> String {
        format!("p{}", self.number)
    }

    /// Temporary directory of the host.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The file that the host sees as `/etc/resolv.conf`. It is a bind mount, so write it in place.
    pub fn resolv_conf(&self) -> PathBuf {
        self.directory.join("resolv.conf")
    }

    /// The file that the host sees as `/etc/hosts`. It is a bind mount, so write it in place.
    pub fn hosts_file(&self) -> PathBuf {
        self.directory.join("etc-hosts")
    }

    /// True if root of this host is an ordinary user of the machine.
    pub const fn is_rootless(&self) -> bool {
        self.namespaces.is_rootless()
    }

    /// Runs a command as root of this host, with a timeout of 30 s.
    #[track_caller]
    pub fn run<A: AsRef<OsStr>>(&self, program: impl AsRef<OsStr>, arguments: impl IntoIterator<Item = A>) -> Output {
        self.run_program(Program::new(program).args(arguments))
    }

    /// Like [`Host::run`], with the environment and user of a [`Program`].
    #[track_caller]
    pub fn run_program(&self, program: &Program) -> Output {
        let mut command = self.namespaces.id.command("timeout");
        command.args(["--foreground", "--kill-after=1", &COMMAND_TIMEOUT.as_secs().to_string()]);
        program.append_to(&mut command, self.is_rootless());
        let output = command.stdin(std::process::Stdio::null()).output();
        output.map_or_else(|error| panic!("{program} did not run on {self}: {error}"), Output::from)
    }

    /// Runs a function on a thread in the network of this host. Its sockets stay there, whichever thread uses them. Needs root.
    pub fn in_network<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        let entered = || {
            let network = fs::File::open(self.namespaces.id.proc_directory().join("ns/net")).expect("the host exists");
            setns(network, CloneFlags::CLONE_NEWNET).expect("root enters the network of a host");
            run()
        };
        std::thread::scope(|scope| scope.spawn(entered).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Starts a program in the background, in a process group of its own.
    #[track_caller]
    pub fn spawn(&self, program: &Program) -> Process {
        let log = self.next_file(&format!("{}.log", program.name()));
        let mut command = self.namespaces.id.command("env");
        program.append_to(&mut command, self.is_rootless());
        let process = Process::start(command.process_group(0), &program.name(), &log)
            .unwrap_or_else(|error| panic!("{program} did not start on {self}: {error}"));
        self.namespaces.id.wait_for_entry(process.pid());
        process
    }

    /// Starts a Python script.
    #[track_caller]
    pub fn python(&self, script: &str, arguments: &[&str]) -> Process {
        self.spawn(Program::new("python3").args(["-u", "-c", script]).args(arguments))
    }

    /// Starts a Python script, and waits until it listens on this TCP or UDP port. An endpoint without a health check is
    /// ready before that.
    #[track_caller]
    pub fn python_server(&self, port: u16, script: &str, arguments: &[&str]) -> Process {
        let server = self.python(script, arguments);
        let filter = format!("sport = :{port}");
        let owner = format!("pid={},", server.pid());
        wait_until(Duration::from_mins(1), "the server listens", || {
            self.run("ss", ["-Hlntup", &filter]).stdout.contains(&owner)
        });
        server
    }

    /// Starts a web server and waits until it responds. The body of each response is `text`, with `{source}`, `{peer}` and
    /// `{path}` replaced by the calling service, the client address and the path.
    #[track_caller]
    pub fn web_server(&self, address: &str, text: &str) -> Process {
        let server = self.python(include_str!("host/web.py"), &[address, text]);
        let url = format!("http://{}/", address.replace("0.0.0.0", "127.0.0.1").replace("[::]", "[::1]"));
        wait_until(Duration::from_mins(1), "the web server responds", || {
            self.run("curl", ["-s", &url]).status.success()
        });
        server
    }

    /// A new, unique path in the host's directory.
    pub fn next_file(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{}-{name}", self.files.fetch_add(1, Ordering::Relaxed)))
    }

    /// Kills all processes of the host, like a power failure. Its namespaces remain.
    pub fn kill9(&self) {
        self.namespaces.id.kill_all();
    }

    /// Number of processes on the host.
    pub fn process_count(&self) -> usize {
        self.namespaces.id.processes().len()
    }

    /// Takes the link down at the switch, so that packets are dropped silently.
    #[track_caller]
    pub fn link_down(&self) {
        self.switch.set_link(self.number, false).unwrap_or_else(|error| panic!("{self}: {error}"));
    }

    /// Brings the link up again.
    #[track_caller]
    pub fn link_up(&self) {
        self.switch.set_link(self.number, true).unwrap_or_else(|error| panic!("{self}: {error}"));
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "host {} ({})", self.number, self.address)
    }
}

/// A command line for a host, with its environment and user.
#[derive(Debug, Clone)]
pub struct Program {
    path: OsString,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    unprivileged: bool,
}

/// Result of a command.
#[derive(Debug, Clone)]
pub struct Output {
    /// Exit status; 124 after a timeout.
    pub status: ExitStatus,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Program {
    /// A program by path, or by name in PATH.
    pub fn new(path: impl AsRef<OsStr>) -> Self {
        Self { path: path.as_ref().into(), arguments: Vec::new(), environment: Vec::new(), unprivileged: false }
    }

    /// Adds an argument.
    pub fn arg(&mut self, argument: impl AsRef<OsStr>) -> &mut Self {
        self.arguments.push(argument.as_ref().into());
        self
    }

    /// Adds arguments.
    pub fn args<A: AsRef<OsStr>>(&mut self, arguments: impl IntoIterator<Item = A>) -> &mut Self {
        self.arguments.extend(arguments.into_iter().map(|argument| argument.as_ref().into()));
        self
    }

    /// Sets an environment variable.
    pub fn env(&mut self, key: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> &mut Self {
        self.environment.push((key.as_ref().into(), value.as_ref().into()));
        self
    }

    /// Runs the program as user 65534, or in a user namespace without capabilities.
    pub fn unprivileged(&mut self) -> &mut Self {
        self.unprivileged = true;
        self
    }

    pub(crate) fn name(&self) -> String {
        Path::new(&self.path).file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Appends the program to a wrapper command.
    fn append_to(&self, command: &mut Command, rootless: bool) {
        if self.unprivileged && rootless {
            command.args(["setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs"]);
        } else if self.unprivileged {
            let nobody = NOBODY.to_string();
            command.args(["setpriv", "--reuid", &nobody, "--regid", &nobody, "--clear-groups", "--no-new-privs"]);
        }
        command.arg(&self.path).args(&self.arguments);
        command.envs(self.environment.iter().map(|(key, value)| (key, value)));
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}", self.path.display())?;
        self.arguments.iter().try_for_each(|argument| write!(f, " {}", argument.display()))?;
        f.write_str("'")
    }
}

impl Output {
    /// Standard output. Panics with all output if the command failed.
    #[track_caller]
    pub fn expect_success(&self, what: &str) -> &str {
        assert!(self.status.success(), "{what}: {}\n{}{}", self.status, self.stdout, self.stderr);
        &self.stdout
    }
}

impl From<std::process::Output> for Output {
    fn from(output: std::process::Output) -> Self {
        Self {
            status: output.status,
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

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

    /// The namespaces that have the bridge and the [ports](Host::port) of the hosts.
    pub fn switch(&self) -> &NamespaceId {
        &self.switch.namespaces.id
    }

    /// Temporary directory of the network.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// A path at which unprivileged users can run the program. Copies the program if it is in a private directory.
    #[track_caller]
    pub fn accessible_to_all(&self, program: &Path) -> PathBuf {
        let open_to_all = |path: &Path| fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o001 != 0);
        // A symbolic link may lead into a private directory.
        if let Ok(resolved) = program.canonicalize()
            && resolved.ancestors().all(open_to_all)
        {
            return resolved;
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
        let both = these.iter().flat_map(|this| those.iter().flat_map(|that| [(*this, *that), (*that, *this)]));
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
const fn hardware_octets(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [2, 0, a, b, c, d]
}

fn hardware_address(address: Ipv4Addr) -> String {
    hardware_octets(address).map(|octet| format!("{octet:02x}")).join(":")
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
