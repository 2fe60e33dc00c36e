//! Whole nodes as processes, to be killed.

use std::net::SocketAddr;
use std::process::ExitStatus;
use std::time::Duration;

use starling_launcher::{GOSSIP_PORT, QUIC_PORT};

use crate::hosts::{DEADLINE, Place, Plan, World, eventually, sum};

/// A node in a process of its own. Killed when dropped.
pub(crate) struct Process {
    agent: starling_launcher::Process,
    place: Place,
}

impl Plan<'_> {
    /// Starts the node as a process.
    pub(crate) fn spawn(self) -> Process {
        self.spawn_under(&[])
    }

    /// Starts the node as a process with a limit of file descriptors.
    pub(crate) fn spawn_with(self, descriptors: u32) -> Process {
        self.spawn_under(&["prlimit", &format!("--nofile={descriptors}")])
    }

    fn spawn_under(self, wrapper: &[&str]) -> Process {
        let (place, _) = self.write();
        Process { agent: place.node.start(wrapper).unwrap(), place }
    }
}

impl Process {
    /// The listener that leads to this service.
    pub(crate) fn way(&self, service: &str) -> SocketAddr {
        self.place.way(service)
    }

    /// Resident memory, in bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.agent.resident()
    }

    /// Sum of a metric's series with this label; `None` if the agent does not respond.
    async fn metric(&self, name: &str, label: &str) -> Option<u64> {
        let node = self.place.node.clone();
        let text = tokio::task::spawn_blocking(move || node.get("/metrics")).await.unwrap().ok()?;
        Some(sum(&text, name, &[label]))
    }

    /// Waits until a metric's series with this label add up to `at_least`.
    pub(crate) async fn counts(&self, name: &str, label: &str, at_least: u64) {
        let mut last = None;
        let counting = async {
            let mut tick = tokio::time::interval(Duration::from_millis(20));
            while last.is_none_or(|count| count < at_least) {
                tick.tick().await;
                last = self.metric(name, label).await;
            }
        };
        let counted = tokio::time::timeout(DEADLINE, counting).await;
        assert!(counted.is_ok(), "{name} with {label} is {last:?}, and not {at_least}");
    }

    /// Waits until the node has this many endpoints of the service.
    pub(crate) async fn finds(&self, service: &str, endpoints: u64) {
        self.counts("starling_endpoints", &format!("dst=\"{service}\""), endpoints).await;
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.agent.kill9();
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&mut self) {
        self.agent.terminate();
    }

    /// Waits for the exit.
    pub(crate) async fn exit(&mut self) -> ExitStatus {
        eventually("the process exits", || !self.agent.is_running()).await;
        self.agent.exit_status().unwrap()
    }
}

#[tokio::test]
async fn first_log_line_names_node_mesh_addresses_and_seeds() {
    let world = World::new();
    let seed = world.node("seed").write().0;
    let Process { agent, place } = world.node("web-1").spawn();
    eventually("a line", || agent.log().contains('\n')).await;
    let log = agent.log();
    let line = log.lines().next().unwrap();
    let address = place.ip;
    let expected = format!(
        "starting node=\"web-1\" mesh=demo.example address={address}:{QUIC_PORT} gossip_port={GOSSIP_PORT} seeds=\"{}:{QUIC_PORT}\"",
        seed.ip
    );
    assert!(line.ends_with(&expected), "{line}");
}
