//! Two agents on loopback: the service `web` of the caller calls the services of the server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::{Mesh, Node, NodeConfig, Process, free_address, metric, wait_until};

const START_TIMEOUT: Duration = Duration::from_mins(1);

/// Builder of a [`Pair`].
pub struct PairPlan {
    /// Configuration of the calling node, which is the seed.
    pub caller: NodeConfig,
    /// Configuration of the serving node.
    pub server: NodeConfig,
    listeners: BTreeMap<String, SocketAddr>,
    mesh: Mesh,
}

/// Two running agents, which are killed on drop.
pub struct Pair {
    /// The agent with the listeners.
    pub caller: Agent,
    /// The agent with the services.
    pub server: Agent,
    /// The caller's listener for each offered service.
    pub listeners: BTreeMap<String, SocketAddr>,
    /// The temporary directory of both.
    pub mesh: Mesh,
}

/// One side of a [`Pair`].
pub struct Agent {
    /// The node's files and admin API.
    pub node: Node,
    /// The agent's process.
    pub process: Process,
}

impl PairPlan {
    /// Two [loopback nodes](Mesh::loopback_node) of the `starling` at `program`.
    pub fn new(program: impl AsRef<Path>) -> anyhow::Result<Self> {
        let mesh = Mesh::temporary(program, "pair")?;
        let caller = mesh.loopback_node("caller")?;
        let server = mesh.loopback_node("server")?;

        Ok(Self { caller, server, listeners: BTreeMap::new(), mesh })
    }

    /// Offers the program at `address` on the server, and gives the caller a listener for it.
    pub fn offer(&mut self, service: &str, protocol: &str, address: SocketAddr) -> anyhow::Result<()> {
        let listener = free_address(self.caller.ip())?;

        self.server.service(service, &address.to_string()).protocol(protocol);
        self.caller.may_run("web").listener_of(&listener.to_string(), service, "web");
        self.listeners.insert(service.to_owned(), listener);
        Ok(())
    }

    /// Starts the agents, and waits until the caller knows all offered services. Panics if it never does.
    ///
    /// The agents inherit no environment variables.
    pub fn start(self, server_env: &[(&str, &str)]) -> anyhow::Result<Pair> {
        let mut caller = Agent::start(self.mesh.add(&self.caller)?, &[])?;
        let mut server = Agent::start(self.mesh.add(&self.server)?, server_env)?;

        wait_until(START_TIMEOUT, "the caller knows all services", || {
            for process in [&mut caller.process, &mut server.process] {
                assert!(process.is_running(), "an agent has exited:\n{}", process.log());
            }

            let metrics = caller.node.get("/metrics").unwrap_or_default();
            let is_known =
                |service| metric(&metrics, "starling_endpoints", &[&format!("dst=\"{service}\"")]) == Some(1);
            self.listeners.keys().all(is_known)
        });
        Ok(Pair { caller, server, listeners: self.listeners, mesh: self.mesh })
    }
}

impl Agent {
    fn start(node: Node, env: &[(&str, &str)]) -> anyhow::Result<Self> {
        let mut command = node.agent_command(&[]);
        command.env_clear().envs(env.iter().copied());

        Ok(Self { process: Process::start(&mut command, &node.name, &node.dir.join("agent.log"))?, node })
    }
}
