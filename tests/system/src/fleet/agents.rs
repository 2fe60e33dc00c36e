//! Starling and Serf agents behind one interface, so that the same steps measure both.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::Context;
use serde_json::Value;

use crate::{MeshOfHosts, Net, Process, Program};

/// One agent on each host, by the number of the host.
pub(super) trait Agents {
    fn count(&self) -> usize;

    fn start(&mut self, number: usize);

    /// Panics if the agent was not started.
    fn process(&mut self, number: usize) -> &mut Process;

    /// The members that an agent lists, including itself; none before it is up.
    fn listed_members(&self, number: usize) -> Members;

    /// The mean of a measurement, which gets the process id of each agent.
    fn mean(&mut self, measure: impl Fn(u32) -> f64) -> f64 {
        let sum: f64 = (0..self.count()).map(|number| measure(self.process(number).pid())).sum();
        sum / self.count() as f64
    }
}

#[derive(Debug, Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct Members {
    pub(super) alive: usize,
    pub(super) down: usize,
}

impl Agents for MeshOfHosts {
    fn count(&self) -> usize {
        self.net().hosts().len()
    }

    fn start(&mut self, number: usize) {
        self.start_agent(number);
    }

    fn process(&mut self, number: usize) -> &mut Process {
        self.agent(number)
    }

    fn listed_members(&self, number: usize) -> Members {
        serde_json::from_value(status(self, number)["members"].take()).unwrap_or_default()
    }
}

/// The response to `/v1/status`; null if the agent does not respond.
pub(super) fn status(mesh: &MeshOfHosts, number: usize) -> Value {
    serde_json::from_str(&mesh.node(number).get("/v1/status").unwrap_or_default()).unwrap_or_default()
}

/// Serf agents with the LAN profile. The first one is the seed.
pub(super) struct Serf {
    // Agents are dropped before their hosts.
    agents: BTreeMap<usize, Process>,
    net: Net,
}

impl Serf {
    pub(super) fn prepare(hosts: usize) -> anyhow::Result<Self> {
        Command::new("serf").arg("version").output().context("cannot run serf: install the package serf")?;
        Ok(Self { agents: BTreeMap::new(), net: Net::try_new("serf", hosts)? })
    }
}

impl Agents for Serf {
    fn count(&self) -> usize {
        self.net.hosts().len()
    }

    fn start(&mut self, number: usize) {
        let host = self.net.host(number);
        let mut program = Program::new("serf");

        program.args(["agent", "-profile=lan", &format!("-node=node-{number}"), &format!("-bind={}", host.address())]);
        if number > 0 {
            program.arg(format!("-retry-join={}", self.net.host(0).address()));
        }
        self.agents.insert(number, host.spawn(&program));
    }

    fn process(&mut self, number: usize) -> &mut Process {
        self.agents.get_mut(&number).expect("the agent was started")
    }

    /// Reads the log, because Serf's RPC uses TCP and would count as traffic.
    fn listed_members(&self, number: usize) -> Members {
        let log = self.agents[&number].log();
        let mut last_events = BTreeMap::new();

        // A line ends like `serf: EventMemberJoin: node-1 10.78.0.2`.
        for (event, member) in log.lines().filter_map(|line| line.split_once("serf: EventMember")?.1.split_once(": ")) {
            last_events.insert(member, event);
        }

        let count = |kind: &str| last_events.values().filter(|event| **event == kind).count();
        Members { alive: count("Join"), down: count("Failed") }
    }
}
