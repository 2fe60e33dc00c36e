//! Starts the agents of a temporary mesh, for `starling demo`, `starling chaos up`, tests and benchmarks.
//!
//! A [`Mesh`] is a directory with a certificate authority. [`Mesh::add`] turns a [`NodeConfig`] into a [`Node`] with a
//! certificate and a configuration file, and [`Node::start`] runs its agent as a [`Process`]. Scripts use the command
//! `starling-launcher`. A [`Pair`] is a mesh of one caller and one server.
//!
//! A [`Net`] has [`Host`]s in network namespaces on one bridge. The namespaces have no names, so runs do not collide.
//!
//! The launcher uses only the command line and the admin API of `starling`, so it also works with other releases.

mod config;
pub mod demo;
mod host;
mod namespaces;
mod pair;
mod process;

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, ensure};
use serde_json::Value;
use tempfile::TempDir;

pub use config::{
    GOSSIP_PORT, NodeConfig, QUIC_PORT, ServiceConfig, free_address, keep_addresses_after_exec, loopback_address,
};
pub use host::{Host, MAX_HOSTS, NOBODY, Net, Output, Partition, Program};
pub use namespaces::{HostsError, NamespaceId, namespace_of, process_ids, system_path};
pub use pair::{Agent, Pair, PairPlan};
pub use process::{Process, memory, wait_until};

/// Trust domain of every mesh of the launcher.
pub const TRUST_DOMAIN: &str = "demo.example";
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A directory with a certificate authority in `ca`, and the `starling` program that operates it.
#[derive(Debug)]
pub struct Mesh {
    program: PathBuf,
    dir: PathBuf,
    temporary: Option<TempDir>,
}

impl Mesh {
    /// Uses an existing directory. Creates the certificate authority if it is missing.
    pub fn open(program: &Path, dir: &Path) -> anyhow::Result<Self> {
        let mesh = Self { program: program.to_owned(), dir: dir.to_owned(), temporary: None };
        if !mesh.ca().exists() {
            mesh.run_ca(&["init", "--trust-domain", TRUST_DOMAIN], |command| command)?;
        }
        Ok(mesh)
    }

    /// Creates a mesh in a temporary directory, which is removed on drop.
    pub fn temporary(program: impl AsRef<Path>, name: &str) -> anyhow::Result<Self> {
        let dir = TempDir::with_prefix(format!("starling-{name}-")).context("cannot create a temporary directory")?;
        let mesh = Self::open(program.as_ref(), dir.path())?;
        Ok(Self { temporary: Some(dir), ..mesh })
    }

    /// Removes the temporary directory. Unlike a drop, this reports errors.
    pub fn close(self) -> io::Result<()> {
        self.temporary.map_or(Ok(()), TempDir::close)
    }

    /// A path in the directory of the mesh.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Directory of the certificate authority.
    pub fn ca(&self) -> PathBuf {
        self.path("ca")
    }

    /// Seed address of the first node that was created with [`Mesh::node`].
    pub fn seed(&self) -> Option<SocketAddr> {
        fs::read_to_string(self.path("seed.address")).ok()?.parse().ok()
    }

    /// Configuration of a node with a host of its own. Its files are in the subdirectory `name`, and its seed is the first node.
    pub fn node(&self, name: &str, ip: Ipv4Addr) -> anyhow::Result<NodeConfig> {
        let seed = self.seed().unwrap_or(SocketAddr::from((ip, QUIC_PORT)));
        // Stored in a file, because each call of `starling-launcher` is a new process.
        fs::write(self.path("seed.address"), seed.to_string())?;
        Ok(NodeConfig::new(name, &self.path(name), ip, &[seed]))
    }

    /// Like [`Mesh::node`], with an unused loopback address, one shard and [`NodeConfig::share_host`].
    pub fn loopback_node(&self, name: &str) -> anyhow::Result<NodeConfig> {
        let mut config = self.node(name, loopback_address()?)?;
        config.share_host().set("node.shards", 1);
        Ok(config)
    }

    /// Issues an identity into the directory `out`, unless that exists already.
    pub fn issue(&self, name: &str, services: &[&str], out: &Path) -> anyhow::Result<()> {
        if out.exists() {
            return Ok(());
        }
        let services = services.iter().flat_map(|service| ["--service", service]);
        self.run_ca(&["issue", "--name", name], |command| command.args(services).arg("--out").arg(out))
    }

    /// Issues the node's identity and writes its configuration file.
    pub fn add(&self, config: &NodeConfig) -> anyhow::Result<Node> {
        let node = Node {
            name: config.name.clone(),
            ip: config.ip(),
            config: config.dir.join("starling.toml"),
            socket: config.socket(),
            dir: config.dir.clone(),
            program: self.program.clone(),
        };
        fs::create_dir_all(&node.dir).with_context(|| node.dir.display().to_string())?;
        self.issue(&node.name, &config.certified_services(), &config.identity())?;
        fs::write(&node.config, config.to_toml()).with_context(|| node.config.display().to_string())?;
        Ok(node)
    }

    fn run_ca(&self, arguments: &[&str], more: impl FnOnce(&mut Command) -> &mut Command) -> anyhow::Result<()> {
        let mut command = isolated(&self.program);
        // In a process group of its own, Ctrl-C does not interrupt the command while it writes files.
        command.arg("ca").args(arguments).arg("--dir").arg(self.ca()).process_group(0);
        let output = more(&mut command).output().with_context(|| self.program.display().to_string())?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "starling ca {}: {}", arguments.join(" "), error.trim());
        Ok(())
    }
}

/// The files of one node, and a client of its agent.
#[derive(Debug, Clone)]
pub struct Node {
    /// Name in the mesh.
    pub name: String,
    /// Advertised address.
    pub ip: Ipv4Addr,
    /// Directory with `starling.toml`, `identity`, `data`, `admin.sock` and `agent.log`.
    pub dir: PathBuf,
    /// The `starling` program that runs the agent and the commands.
    pub program: PathBuf,
    config: PathBuf,
    socket: PathBuf,
}

impl Node {
    /// Path of the configuration file.
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// Path of the admin socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The command line of the agent, after `wrapper`: a program such as `prlimit` or `valgrind` with its arguments, or nothing.
    pub fn agent_command(&self, wrapper: &[&str]) -> Command {
        let mut command = isolated(wrapper.first().map_or(&self.program, Path::new));
        if let [_, arguments @ ..] = wrapper {
            command.args(arguments).arg(&self.program);
        }
        command.args(["agent", "-c"]).arg(&self.config);
        command
    }

    /// Starts the agent and returns immediately.
    pub fn start(&self, wrapper: &[&str]) -> io::Result<Process> {
        Process::start(&mut self.agent_command(wrapper), &self.name, &self.dir.join("agent.log"))
    }

    /// A `starling` command that uses the admin socket of this node.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = isolated(&self.program);
        command.args(arguments).env("STARLING_ADMIN", &self.socket);
        command
    }

    /// Output of a command with `-o json`; null if the agent does not respond.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let output = self.command(arguments).args(["-o", "json"]).output();
        output.ok().and_then(|output| serde_json::from_slice(&output.stdout).ok()).unwrap_or_default()
    }

    /// Name and state (`alive`, `suspect`, `down`, `left`) of each member that this node knows.
    pub fn members(&self) -> Vec<(String, String)> {
        let text = |member: &Value, key: &str| member[key].as_str().unwrap_or_default().to_ascii_lowercase();
        let members = self.json(&["members"]);
        members.as_array().into_iter().flatten().map(|member| (text(member, "name"), text(member, "state"))).collect()
    }

    /// State of a member as this node sees it; `None` if the member is unknown.
    pub fn state_of(&self, member: &str) -> Option<String> {
        self.members().into_iter().find(|(name, _)| name == member).map(|(_, state)| state)
    }

    /// Number of members that this node lists as alive, including itself.
    pub fn alive_members(&self) -> usize {
        self.members().iter().filter(|(_, state)| state == "alive").count()
    }

    /// Number of endpoints of a service that this node can send requests to.
    pub fn ready_endpoints(&self, service: &str) -> usize {
        let endpoints = self.json(&["endpoints", service]);
        endpoints.as_array().into_iter().flatten().filter(|endpoint| endpoint["state"] == "ready").count()
    }

    /// Body of the response to a GET request to the admin API. Starts no process, so it is suited to measurements.
    pub fn get(&self, path: &str) -> io::Result<String> {
        let mut stream = UnixStream::connect(&self.socket)?;
        let mut response = String::new();
        stream.set_read_timeout(Some(ADMIN_TIMEOUT))?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut response)?;
        Ok(response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned())
    }
}

/// Sum of the series of an integer metric that have all of `labels`; `None` if there is no such series.
pub fn metric(metrics: &str, name: &str, labels: &[&str]) -> Option<u64> {
    let series = metrics.lines().filter(|line| {
        line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']))
            && labels.iter().all(|label| line.contains(label))
    });
    let value = |line: &str| line.rsplit(' ').next().and_then(|value| value.parse::<u64>().ok());
    series.map(|line| value(line).unwrap_or_else(|| panic!("not an integer: {line}"))).reduce(|sum, value| sum + value)
}

/// A command without the `STARLING_*` variables of this process, which would override the configuration file, and
/// without the user's kubeconfig.
pub fn isolated(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env("KUBECONFIG", "/dev/null");
    for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"STARLING_")) {
        command.env_remove(name);
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_one_metric_are_summed() {
        let sum = |name, labels| metric("a 1\na{x=\"1\"} 2\na{x=\"2\"} 3\nab 7\n# a 9\n", name, labels);
        assert_eq!([sum("a", &[]), sum("a", &["x=\"2\""]), sum("b", &[])], [Some(6), Some(3), None]);
    }
}
