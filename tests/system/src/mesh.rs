//! A mesh with one agent per host in network namespaces.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use starling_launcher::{Host, Mesh, NOBODY, Net, Node, NodeConfig, Output, Process, Program, QUIC_PORT, wait_until};

use crate::binary;

/// Default number of seeds. With several, any one may be down.
const SEEDS: usize = 3;
/// Keeps the listening sockets of an agent during a restart.
const SERVICE_MANAGER: &str = include_str!("mesh/service_manager.py");

/// Builder of a [`MeshOfHosts`].
#[derive(Debug, Clone)]
pub struct MeshPlan {
    name: String,
    hosts: usize,
    seeds: usize,
    unprivileged: bool,
    captured: bool,
    managed: bool,
    old_program: Option<PathBuf>,
}

/// A running mesh. A drop kills its processes and removes its files.
pub struct MeshOfHosts {
    // Agents are dropped before their hosts.
    nodes: Vec<MeshNode>,
    net: Net,
    plan: MeshPlan,
}

/// A node and its agent, running or not.
struct MeshNode {
    node: Node,
    /// Symbolic link to the agent's program, which [`MeshOfHosts::install`] replaces.
    link: PathBuf,
    agent: Option<Process>,
    /// File with the offset of the wall clock, for libfaketime.
    clock: Option<PathBuf>,
}

impl MeshPlan {
    /// By default, agents run as root of their hosts, without `starling capture install`.
    pub fn new(name: &str, hosts: usize) -> Self {
        Self {
            name: name.to_owned(),
            hosts,
            seeds: SEEDS,
            unprivileged: false,
            captured: false,
            managed: false,
            old_program: None,
        }
    }

    /// Runs the agents without privileges.
    #[must_use]
    pub const fn unprivileged(mut self) -> Self {
        self.unprivileged = true;
        self
    }

    /// Runs `starling capture install` on every host.
    #[must_use]
    pub const fn captured(mut self) -> Self {
        self.captured = true;
        self
    }

    /// Runs the agents under a service manager that keeps their listening sockets during restarts.
    #[must_use]
    pub const fn managed(mut self) -> Self {
        self.managed = true;
        self
    }

    /// Uses the program of a release for certificates, capture, commands and agents, until [`MeshOfHosts::install`].
    #[must_use]
    pub fn old_program(mut self, release: &Path) -> Self {
        self.old_program = Some(release.to_owned());
        self
    }

    /// Makes the first `seeds` nodes the seeds.
    #[must_use]
    pub const fn seeds(mut self, seeds: usize) -> Self {
        self.seeds = seeds;
        self
    }

    /// Like [`MeshPlan::prepare`], and starts all agents without waiting for them.
    #[track_caller]
    pub fn start(&self, configure: impl FnMut(usize, &mut NodeConfig)) -> MeshOfHosts {
        let mut mesh = self.prepare(configure);
        (0..self.hosts).for_each(|number| mesh.start_agent(number));
        mesh
    }

    /// Creates hosts, certificates and configurations. `configure` gets the index and the configuration of each node, which is
    /// named `node-INDEX` and has no services yet.
    #[track_caller]
    pub fn prepare(&self, mut configure: impl FnMut(usize, &mut NodeConfig)) -> MeshOfHosts {
        let net = Net::new(&self.name, self.hosts);
        let starling = net.accessible_to_all(&binary::starling());
        let first = self.old_program.as_deref().unwrap_or(&starling);
        let mesh = Mesh::open(first, net.directory()).expect("a certificate authority");
        let seeds: Vec<_> =
            net.hosts().iter().take(self.seeds).map(|host| SocketAddr::from((host.address(), QUIC_PORT))).collect();
        let mut nodes = Vec::new();
        for host in net.hosts() {
            let name = format!("node-{}", host.number());
            let mut config = NodeConfig::new(&name, host.directory(), host.address(), &seeds);
            configure(host.number(), &mut config);
            let node = mesh.add(&config).expect("the files of a node");
            let program = host.directory().join("starling");
            link(first, &program);
            if self.unprivileged && !host.is_rootless() {
                chown_to_nobody(host.directory());
            }
            if self.captured {
                host.run(first, ["capture", "install", "-c", &text(node.config())]).expect_success("capture install");
            }
            nodes.push(MeshNode { node, link: program, agent: None, clock: None });
        }
        MeshOfHosts { nodes, net, plan: self.clone() }
    }
}

impl MeshOfHosts {
    /// The network of the hosts.
    pub const fn net(&self) -> &Net {
        &self.net
    }

    /// Directory of the certificate authority, as a command-line argument.
    pub fn ca(&self) -> String {
        text(&self.net.directory().join("ca"))
    }

    /// The host with this index.
    pub fn host(&self, number: usize) -> &Host {
        self.net.host(number)
    }

    /// The node with this index.
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number].node
    }

    /// The agent of a node. Panics if it was not started.
    #[track_caller]
    pub fn agent(&mut self, number: usize) -> &mut Process {
        self.nodes[number].agent.as_mut().unwrap_or_else(|| panic!("node-{number} has no agent"))
    }

    /// True if the node's agent runs.
    pub fn is_running(&mut self, number: usize) -> bool {
        self.nodes[number].agent.as_mut().is_some_and(Process::is_running)
    }

    /// Starts a node's agent, and kills the old one if it still runs.
    #[track_caller]
    pub fn start_agent(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let mut program = if self.plan.managed {
            Program::new("/usr/bin/python3").arg("-c").arg(SERVICE_MANAGER).arg(&node.link).clone()
        } else {
            with_clock(&node.link, node.clock.as_deref())
        };
        program.arg("agent").arg("-c").arg(node.node.config()).env("RUST_BACKTRACE", "1");
        if self.plan.unprivileged {
            program.unprivileged();
        }
        node.agent = None;
        node.agent = Some(self.net.host(number).spawn(&program));
    }

    /// Offsets a node's wall clock, such as by `+17d` or `-1h`. The first call takes effect at the next start of the agent, later
    /// calls immediately.
    #[track_caller]
    pub fn set_clock(&mut self, number: usize, offset: &str) {
        let file = self.net.host(number).directory().join("clock");
        let next = file.with_extension("next");
        let written = fs::write(&next, format!("{offset}\n")).and_then(|()| fs::rename(&next, &file));
        written.unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.nodes[number].clock = Some(file);
    }

    /// Restarts an agent through its service manager, and waits until the old process has exited.
    #[track_caller]
    pub fn restart_agent(&mut self, number: usize, deadline: Duration) {
        let agent = self.agent(number);
        let ends = |agent: &Process| agent.log().matches("ended with").count();
        let before = ends(agent);
        agent.hang_up();
        wait_until(deadline, "the agent exits for its restart", || ends(agent) > before);
    }

    /// Starts a second agent that takes over, and waits until it is ready. Returns the retired one.
    #[track_caller]
    pub fn take_over(&mut self, number: usize, deadline: Duration) -> Process {
        let node = &mut self.nodes[number];
        let mut program = Program::new(&node.link);
        program.arg("agent").arg("--take-over").arg("-c").arg(node.node.config());

        let successor = self.net.host(number).spawn(&program);
        wait_until(deadline, "the next agent is ready", || successor.log().contains(" ready "));
        node.agent.replace(successor).expect("an agent runs")
    }

    /// Switches a node to another program: its commands at once, and its agent from the next start on.
    #[track_caller]
    pub fn install(&mut self, number: usize, program: &Path) {
        let node = &mut self.nodes[number];
        link(program, &node.link);
        program.clone_into(&mut node.node.program);
    }

    /// Output of a command with `-o json`; null if the agent does not respond.
    #[track_caller]
    pub fn json(&self, number: usize, arguments: &[&str]) -> Value {
        let output = self.starling(number, &[arguments, &["-o", "json"]].concat());
        serde_json::from_str(&output.stdout).unwrap_or_default()
    }

    /// Number of ready endpoints of a service at a node.
    pub fn instances(&self, seen_by: usize, service: &str) -> usize {
        self.node(seen_by).ready_endpoints(service)
    }

    /// Kills all processes of a host.
    pub fn kill9(&mut self, number: usize) {
        self.net.host(number).kill9();
        self.nodes[number].agent = None;
    }

    /// Runs `starling` as root of a host, with the admin socket of its agent.
    #[track_caller]
    pub fn starling(&self, number: usize, arguments: &[&str]) -> Output {
        let node = &self.nodes[number];
        let mut program = with_clock(&node.node.program, node.clock.as_deref());
        program.args(arguments).env("STARLING_ADMIN", node.node.socket());
        self.net.host(number).run_program(&program)
    }

    /// Name and state of each member that a node knows; empty if its agent does not respond.
    pub fn members(&self, number: usize) -> Vec<(String, String)> {
        self.node(number).members()
    }

    /// State of one node as another sees it: `alive`, `suspect`, `down` or `left`.
    pub fn state(&self, seen_by: usize, of: usize) -> Option<String> {
        self.node(seen_by).state_of(&self.node(of).name)
    }

    /// Waits until every node lists every node as alive, and returns the elapsed time.
    #[track_caller]
    pub fn wait_until_converged(&self, deadline: Duration) -> Duration {
        let is_complete = |node: &MeshNode| node.node.alive_members() == self.nodes.len();
        wait_until(deadline, "every node lists every node as alive", || self.nodes.iter().all(is_complete))
    }
}

/// Creates or atomically replaces a symbolic link.
#[track_caller]
fn link(program: &Path, link: &Path) {
    let next = link.with_extension("next");
    let made = std::os::unix::fs::symlink(program, &next).and_then(|()| fs::rename(&next, link));
    made.unwrap_or_else(|error| panic!("{}: {error}", link.display()));
}

/// Runs a program under libfaketime, with the offset in the file `clock`. Monotonic time is not affected.
fn with_clock(program: &Path, clock: Option<&Path>) -> Program {
    let Some(clock) = clock else { return Program::new(program) };
    // The wrapper `faketime` is avoided: it fails if a killed one with the same process id has left its semaphore behind.
    let mut faked = Program::new("env");
    faked.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_NO_CACHE", "1").env("FAKETIME_TIMESTAMP_FILE", clock);
    assert!(Path::new("/usr/bin/faketime").exists(), "this test needs the package faketime");
    faked.arg("LD_PRELOAD=/usr/$LIB/faketime/libfaketime.so.1").arg(program).clone()
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Recursively changes the owner to the user of unprivileged programs.
fn chown_to_nobody(directory: &Path) {
    let failed = |error: std::io::Error| panic!("cannot change the owner of {}: {error}", directory.display());
    std::os::unix::fs::lchown(directory, Some(NOBODY), Some(NOBODY)).unwrap_or_else(failed);
    for entry in fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display())).flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => chown_to_nobody(&entry.path()),
            _ => std::os::unix::fs::lchown(entry.path(), Some(NOBODY), Some(NOBODY)).unwrap_or_else(failed),
        }
    }
}
