//! Runs as many real agents as a machine carries: a start of all at once, everyday commands, a rolling restart and a partition.
//! Also compares their gossip with Serf.

mod agents;
mod steps;

use std::fs;
use std::time::Duration;

use anyhow::ensure;

use self::agents::{Agents, Serf, status};
use self::steps::{STEP_TIMEOUT, StepReport, TABLE_HEADER, holds_in_time};
use crate::{MeshOfHosts, MeshPlan, OpenLoop, Process, Program, Report, RunningLoad, print_table, usage};

/// Each check asks all agents, which takes CPU time from them.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const BACKEND: &str = "127.0.0.1:8080";
const LISTENER: &str = "127.0.0.1:9001";
const REQUESTS_PER_SECOND: u32 = 20;
/// A load is ended with its step.
const MAX_LOAD_TIME: Duration = Duration::from_hours(2);
const POLICY: &str =
    "{ apiVersion: starling/v1, kind: AuthorizationPolicy, metadata: { name: NAME }, spec: { services: [NAME] } }";

/// Options of `starling-testbed fleet`.
#[derive(Debug, Clone, clap::Args)]
pub struct FleetOptions {
    /// Number of agents. The first one calls a service that all others offer.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(6..=200))]
    pub nodes: u8,
    /// Further services that each of the others offers alone.
    #[arg(long, default_value_t = 0)]
    pub services: u8,
    /// Processes that compete for the CPU until the mesh has formed.
    #[arg(long, default_value_t = 0)]
    pub busy: u8,
    /// The last part to run.
    #[arg(long, value_enum, default_value_t = Part::Partition)]
    pub until: Part,
    /// Duration of the idle measurement, in seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub idle: u64,
    /// Compare convergence, idle cost and failure detection with Serf instead.
    #[arg(long, conflicts_with_all = ["services", "busy", "until"])]
    pub serf: bool,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// The parts of a run, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Part {
    /// All agents start at once.
    Start,
    /// Everyday commands, after an idle period.
    Commands,
    /// A rolling restart.
    Restart,
    /// A third of the agents is cut off.
    Partition,
}

/// Runs all steps and prints a table.
pub fn run(options: &FleetOptions) -> anyhow::Result<()> {
    let steps = if options.serf { compare_with_serf(options)? } else { operate(options)? };

    print_table(TABLE_HEADER, &steps, options.json)?;
    ensure!(steps.iter().all(|step| step.passed), "a step failed");
    Ok(())
}

/// Both programs have their default timings and one seed.
fn compare_with_serf(options: &FleetOptions) -> anyhow::Result<Vec<StepReport>> {
    let nodes = usize::from(options.nodes);
    let idle_time = Duration::from_secs(options.idle);
    let _lock = usage::Lock::take()?;

    let mut steps = steps::gossip("Serf", Serf::prepare(nodes)?, idle_time);

    let mesh = MeshPlan::new("fleet", nodes).seeds(1).prepare(|number, node| {
        if number % 4 == 0 {
            node.service(&format!("service-{number}"), BACKEND).protocol("http").port(80);
        }
    });
    steps.extend(steps::gossip("Starling", mesh, idle_time));
    Ok(steps)
}

fn operate(options: &FleetOptions) -> anyhow::Result<Vec<StepReport>> {
    let nodes = usize::from(options.nodes);
    let mesh = MeshPlan::new("fleet", nodes).prepare(|number, node| {
        node.set("node.shards", 1);
        if number == 0 {
            node.listener(LISTENER, "web");
        } else {
            node.service("web", BACKEND).protocol("http");
            for service in 1..=options.services {
                node.service(&format!("service-{number}-{service}"), &format!("127.0.1.{service}:8080"));
            }
        }
    });
    let _backends: Vec<_> = (1..nodes).map(|number| mesh.host(number).web_server(BACKEND, "web")).collect();
    let endpoints = (nodes - 1) * (1 + usize::from(options.services));
    let mut fleet = Fleet { mesh, nodes, endpoints };

    let mut steps = vec![fleet.start_all(options.busy)];
    let last = if steps[0].passed { options.until } else { Part::Start };
    if last >= Part::Commands {
        steps.push(steps::idle(&mut fleet.mesh, Duration::from_secs(options.idle)));
        steps.extend(fleet.commands()?);
    }
    if last >= Part::Restart {
        steps.push(fleet.restart_in_turn());
    }
    if last >= Part::Partition {
        steps.extend(fleet.partition());
    }

    Ok(steps)
}

struct Fleet {
    mesh: MeshOfHosts,
    nodes: usize,
    endpoints: usize,
}

impl Fleet {
    fn start_all(&mut self, busy: u8) -> StepReport {
        let seconds = STEP_TIMEOUT.as_secs().to_string();
        let spin = || self.mesh.host(0).spawn(Program::new("timeout").args([&seconds, "sha256sum", "/dev/zero"]));
        let mut competitors: Vec<Process> = (0..busy).map(|_| spin()).collect();

        // Running agents would take the CPU from this process, and the last one would start minutes after the first.
        for number in 0..self.nodes {
            self.mesh.start_agent(number);
            self.mesh.agent(number).stop();
        }

        let report = StepReport::of("all start at once", || {
            (0..self.nodes).for_each(|number| self.mesh.agent(number).cont());
            let has_formed = self.wait_until_whole();
            let cpu = self.mesh.mean(usage::cpu_seconds);
            (has_formed, format!("{cpu:.2} s of CPU for each agent; {}", self.verdicts()))
        });
        competitors.iter_mut().for_each(Process::terminate);
        report
    }

    fn commands(&self) -> anyhow::Result<Vec<StepReport>> {
        let directory = self.mesh.host(0).directory();
        for name in ["first", "second"] {
            fs::write(directory.join(name), POLICY.replace("NAME", name))?;
        }

        let last = format!("node-{}", self.nodes - 1);
        let reads = [
            "status",
            "members",
            "services",
            "endpoints web",
            "why web",
            "check",
            "stat --mesh",
            "edges",
            "events",
            "logs web",
            "plan -f ./first",
        ];
        let signed = [
            "apply -f ./first",
            "apply -f ./second --for 5m",
            "confirm --force",
            "delete AuthorizationPolicy first",
            "keyring rotate",
            &format!("revoke {last}"),
            &format!("unrevoke {last}"),
        ];

        let ca = self.mesh.ca();
        let run = |command: &str, more: &[&str]| {
            let command_line = command.replace("./", &format!("{}/", directory.display()));
            let arguments: Vec<_> = command_line.split(' ').chain(more.iter().copied()).collect();
            StepReport::of(&format!("`{command}`"), || {
                let output = self.mesh.starling(0, &arguments);
                let problem = format!("{} {}", output.stderr, output.stdout).replace('\n', " ");
                if output.status.success() { (true, "exit 0".to_owned()) } else { (false, problem) }
            })
        };

        let mut steps: Vec<_> = reads.iter().map(|command| run(command, &[])).collect();
        steps.extend(signed.iter().map(|command| run(command, &["--dir", &ca])));
        steps.push(StepReport::of("the revoked node returns", || (self.wait_until_whole(), String::new())));
        Ok(steps)
    }

    fn restart_in_turn(&mut self) -> StepReport {
        StepReport::of("rolling restart", || {
            let mut load = self.start_load();
            let all_returned = (1..self.nodes).all(|number| {
                self.mesh.agent(number).terminate();
                self.mesh.agent(number).wait(STEP_TIMEOUT);
                self.mesh.start_agent(number);
                holds_in_time(CHECK_INTERVAL, || self.is_whole_at(number) && self.is_whole_at(0))
            });

            let is_whole = all_returned && self.wait_until_whole();
            load.end();
            let Report { sent, failed, .. } = load.report();
            (is_whole && failed == 0, format!("{failed} of {sent} requests failed"))
        })
    }

    fn partition(&self) -> [StepReport; 2] {
        let all: Vec<_> = (0..self.nodes).collect();
        let (majority, minority) = all.split_at(self.nodes * 2 / 3);

        let mut load = self.start_load();
        let partition = self.mesh.net().partition(majority, minority);
        let cut = StepReport::of("a third is cut off, until the caller lists it as down", || {
            let is_seen = holds_in_time(CHECK_INTERVAL, || self.mesh.listed_members(0).down == minority.len());
            (is_seen, format!("{} are down", self.mesh.listed_members(0).down))
        });

        drop(partition);
        let healed = StepReport::of("the partition heals", || {
            let is_whole = self.wait_until_whole();
            load.end();
            let Report { sent, failed, .. } = load.report();
            (is_whole && failed == 0, format!("{failed} of {sent} requests failed since the cut"))
        });
        [cut, healed]
    }

    fn start_load(&self) -> RunningLoad {
        OpenLoop::new(&format!("http://{LISTENER}/"), REQUESTS_PER_SECOND, MAX_LOAD_TIME).start_on(self.mesh.host(0))
    }

    /// Whether a node lists all members as alive, and knows all endpoints.
    fn is_whole_at(&self, number: usize) -> bool {
        let status = status(&self.mesh, number);
        status["members"]["alive"] == self.nodes && status["services"]["endpoints"] == self.endpoints
    }

    fn wait_until_whole(&self) -> bool {
        holds_in_time(CHECK_INTERVAL, || (0..self.nodes).all(|number| self.is_whole_at(number)))
    }

    /// How often agents have declared a member down since their start.
    fn verdicts(&mut self) -> String {
        let count: usize =
            (0..self.nodes).map(|number| self.mesh.agent(number).log().matches("member down").count()).sum();
        format!("members were declared down {count} times")
    }
}
