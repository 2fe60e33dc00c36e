//! A mesh of real agents, a host each.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use starling_launcher::{Mesh, Node, NodeConfig, Process, QUIC_PORT, wait_until};

use crate::binary;
use crate::host::{Host, NOBODY, Output, Program};
use crate::net::Net;

/// Nodes that the others ask for admission, unless it is said: more than one, so that each may be away.
const SEEDS: usize = 3;

/// What mesh to start.
#[derive(Debug, Clone)]
pub struct MeshPlan {
    name: String,
    hosts: usize,
    seeds: usize,
    unprivileged: bool,
    captured: bool,
    managed: bool,
    first_program: Option<PathBuf>,
}

/// A mesh of agents; ended and removed when dropped.
pub struct MeshOfHosts {
    // Agents end before their hosts.
    nodes: Vec<MeshNode>,
    net: Net,
    plan: MeshPlan,
}

/// Keeps what an agent listens on while it restarts.
const SERVICE_MANAGER: &str = include_str!("mesh/service_manager.py");

/// A node and its agent, running or not.
struct MeshNode {
    node: Node,
    /// Symbolic link to the agent's program, which [`MeshOfHosts::upgrade`] replaces.
    link: PathBuf,
    agent: Option<Process>,
    /// File with the offset of the wall clock, for libfaketime.
    clock: Option<PathBuf>,
}

impl MeshPlan {
    /// A mesh of that many hosts, whose agents run as root of their hosts and without `starling capture install`.
    pub fn new(name: &str, hosts: usize) -> Self {
        Self {
            name: name.to_owned(),
            hosts,
            seeds: SEEDS,
            unprivileged: false,
            captured: false,
            managed: false,
            first_program: None,
        }
    }

    /// The agents run without any privilege.
    #[must_use]
    pub const fn unprivileged(mut self) -> Self {
        self.unprivileged = true;
        self
    }

    /// `starling capture install` is run on every host before its agent.
    #[must_use]
    pub const fn captured(mut self) -> Self {
        self.captured = true;
        self
    }

    /// The agents run under a service manager that keeps their listening sockets while they restart.
    #[must_use]
    pub const fn managed(mut self) -> Self {
        self.managed = true;
        self
    }

    /// Certificates, captures and agents are an older program's, until [`MeshOfHosts::upgrade`].
    #[must_use]
    pub fn first_program(mut self, older: &Path) -> Self {
        self.first_program = Some(older.to_owned());
        self
    }

    /// So many nodes, the first ones, are the seeds of all.
    #[must_use]
    pub const fn seeds(mut self, seeds: usize) -> Self {
        self.seeds = seeds;
        self
    }

    /// Starts it, as [`MeshPlan::lay_out`] made it. Returns without waiting for anything.
    #[track_caller]
    pub fn start(&self, complete: impl FnMut(usize, &mut NodeConfig)) -> MeshOfHosts {
        let mut mesh = self.lay_out(complete);
        (0..self.hosts).for_each(|number| mesh.start_agent(number));
        mesh
    }

    /// Makes hosts, certificates and configurations, and starts no agent. The closure gets each node's number and completes
    /// its configuration, which has a name (`node-0`...), an address, seeds, an identity, files of its own and nothing to
    /// offer.
    #[track_caller]
    pub fn lay_out(&self, mut complete: impl FnMut(usize, &mut NodeConfig)) -> MeshOfHosts {
        let net = Net::new(&self.name, self.hosts);
        let starling = net.within_reach(&binary::starling());
        let first = self.first_program.as_deref().unwrap_or(&starling);
        let mesh = Mesh::open(first, net.directory()).expect("a certificate authority");
        let seeds: Vec<_> =
            net.hosts().iter().take(self.seeds).map(|host| SocketAddr::from((host.address(), QUIC_PORT))).collect();
        let mut nodes = Vec::new();
        for host in net.hosts() {
            let name = format!("node-{}", host.number());
            let mut config = NodeConfig::new(&name, host.directory(), host.address(), &seeds);
            complete(host.number(), &mut config);
            let mut node = mesh.add(&config).expect("the files of a node");
            node.program.clone_from(&starling);
            let program = host.directory().join("starling");
            link(first, &program);
            if self.unprivileged && !host.is_rootless() {
                give_away(host.directory());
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
    /// The hosts and what is between them.
    pub const fn net(&self) -> &Net {
        &self.net
    }

    /// The directory of its certificate authority, as an argument.
    pub fn ca(&self) -> String {
        text(&self.net.directory().join("ca"))
    }

    /// A host.
    pub fn host(&self, number: usize) -> &Host {
        self.net.host(number)
    }

    /// A node.
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number].node
    }

    /// The agent of a node that runs.
    #[track_caller]
    pub fn agent(&mut self, number: usize) -> &mut Process {
        self.nodes[number].agent.as_mut().unwrap_or_else(|| panic!("node-{number} has no agent"))
    }

    /// Does a node's agent run?
    pub fn is_running(&mut self, number: usize) -> bool {
        self.nodes[number].agent.as_mut().is_some_and(Process::is_running)
    }

    /// Starts a node's agent, again if it was killed.
    #[track_caller]
    pub fn start_agent(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let mut program = if self.plan.managed {
            Program::new("python3").arg("-c").arg(SERVICE_MANAGER).arg(&node.link).clone()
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

    /// A node's wall clock is this far off, such as `+17d` or `-1h`: from its next start on, or at once if its clock was set
    /// before its start, too.
    #[track_caller]
    pub fn set_clock(&mut self, number: usize, offset: &str) {
        let file = self.net.host(number).directory().join("clock");
        let next = file.with_extension("next");
        let written = fs::write(&next, format!("{offset}\n")).and_then(|()| fs::rename(&next, &file));
        written.unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.nodes[number].clock = Some(file);
    }

    /// Has a node's service manager end its agent and start it again, and waits until it has ended.
    #[track_caller]
    pub fn restart_agent(&mut self, number: usize, deadline: Duration) {
        let agent = self.agent(number);
        let ends = |agent: &Process| agent.log().matches("ended with").count();
        let before = ends(agent);
        agent.hang_up();
        wait_until(deadline, "the agent ends, to be started again", || ends(agent) > before);
    }

    /// From its next start on, a node's agent is the program under test.
    #[track_caller]
    pub fn upgrade(&self, number: usize) {
        link(&self.node(number).program, &self.nodes[number].link);
    }

    /// What the command line prints with `-o json`; null while the agent does not answer.
    #[track_caller]
    pub fn json(&self, number: usize, arguments: &[&str]) -> Value {
        let output = self.starling(number, &[arguments, &["-o", "json"]].concat());
        serde_json::from_str(&output.stdout).unwrap_or_default()
    }

    /// How many instances of a service a node could choose now.
    pub fn instances(&self, seen_by: usize, service: &str) -> usize {
        self.node(seen_by).ready_endpoints(service)
    }

    /// Ends all that runs on a host, its agent and its services, with SIGKILL.
    pub fn kill9(&mut self, number: usize) {
        self.net.host(number).kill9();
        self.nodes[number].agent = None;
    }

    /// Runs the command line against a node's agent, as root of its host.
    #[track_caller]
    pub fn starling(&self, number: usize, arguments: &[&str]) -> Output {
        let node = &self.nodes[number];
        let mut program = with_clock(&node.node.program, node.clock.as_deref());
        program.args(arguments).env("STARLING_ADMIN", node.node.socket());
        self.net.host(number).run_program(&program)
    }

    /// The members as a node sees them: name and state; none while its agent does not answer.
    pub fn members(&self, number: usize) -> Vec<(String, String)> {
        self.node(number).members()
    }

    /// What a node believes of another: `alive`, `suspect`, `down`, `left`; none if it knows nothing.
    pub fn state(&self, seen_by: usize, of: usize) -> Option<String> {
        self.node(seen_by).state_of(&self.node(of).name)
    }

    /// Waits until every node sees every node alive, and says how long that took.
    #[track_caller]
    pub fn wait_until_whole(&self, deadline: Duration) -> Duration {
        let is_complete = |node: &MeshNode| node.node.alive_members() == self.nodes.len();
        wait_until(deadline, "every node lists every node as alive", || self.nodes.iter().all(is_complete))
    }
}

/// Makes `link` lead to `program`, whatever it led to before.
#[track_caller]
fn link(program: &Path, link: &Path) {
    let next = link.with_extension("next");
    let made = std::os::unix::fs::symlink(program, &next).and_then(|()| fs::rename(&next, link));
    made.unwrap_or_else(|error| panic!("{}: {error}", link.display()));
}

/// A program, with the wall clock that this file describes (libfaketime). Timers run on.
fn with_clock(program: &Path, clock: Option<&Path>) -> Program {
    let Some(clock) = clock else { return Program::new(program) };
    let mut faked = Program::new("faketime");
    faked.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_NO_CACHE", "1").env("FAKETIME_TIMESTAMP_FILE", clock);
    // The variable would count instead of the file.
    faked.args(["-f", "+0", "env", "-u", "FAKETIME"]).arg(program).clone()
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Makes all in a directory the property of the user that unprivileged programs run as.
fn give_away(directory: &Path) {
    let failed = |error: std::io::Error| panic!("{} was not given away: {error}", directory.display());
    std::os::unix::fs::lchown(directory, Some(NOBODY), Some(NOBODY)).unwrap_or_else(failed);
    for entry in fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display())).flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => give_away(&entry.path()),
            _ => std::os::unix::fs::lchown(entry.path(), Some(NOBODY), Some(NOBODY)).unwrap_or_else(failed),
        }
    }
}
