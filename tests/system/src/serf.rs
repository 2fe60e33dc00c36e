//! Compares the gossip of Starling with Serf, with one agent per host.
//!
//! `tests/bench/peers/serf_bench.py` measures Serf. This module takes the same steps for Starling: it starts the first agent,
//! then the others at a fixed pace, and polls until each lists all as alive. Then it measures an idle minute, and kills members
//! one by one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context, ensure};
use clap::builder::TypedValueParser as _;
use serde::{Deserialize, Serialize};
use starling_launcher::Node;

pub use super::usage::Lock;
use crate::load::seconds;
use crate::usage::{Machine, cpu_seconds, memory, network_counters, proportional_memory};
use crate::{MeshOfHosts, MeshPlan};

/// Agents that have not joined by then count as behind.
const JOIN_TIMEOUT: Duration = Duration::from_mins(3);
/// Excludes the startup from the idle measurement.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Time for all agents to detect a killed member.
const DETECTION_TIMEOUT: Duration = Duration::from_mins(2);
const KILL_INTERVAL: Duration = Duration::from_secs(5);
/// Every nth host offers a service.
const SERVICE_EVERY: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const UDP_IP_HEADER_BYTES: u64 = 28;
/// The program that measures serf.
const SERF_BENCH: &str = "serf_bench.py";

/// Options of `starling-testbed serf`.
#[derive(Debug, Clone, clap::Args)]
pub struct Plan {
    /// Number of agents.
    #[arg(long = "nodes", value_name = "NODES", default_value = "100",
        value_parser = clap::value_parser!(u8).range(3..=200).map(usize::from))]
    pub agents: usize,
    /// Duration of the idle measurement, in seconds.
    #[arg(long, default_value = "60", value_parser = seconds)]
    pub idle: Duration,
    /// Members to kill, one after another. At least two must remain.
    #[arg(long, default_value_t = 5)]
    pub kills: usize,
    /// Interval between the starts of agents, in seconds.
    #[arg(long, default_value = "0.02", value_parser = seconds)]
    pub pace: Duration,
}

/// Results of both programs.
#[derive(Debug, Clone, Serialize)]
pub struct Comparison {
    /// `None` if Serf was not measured.
    pub serf: Option<Figures>,
    /// Results of Starling.
    pub starling: Figures,
}

impl Comparison {
    /// True if all runs are valid: see [`Figures::is_valid`].
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.serf.iter().chain([&self.starling]).all(Figures::is_valid)
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<50} {:>10} {:>10} {:>8}", "", "serf", "starling", "ratio")?;
        let serf = self.serf.as_ref().map(Figures::rows).unwrap_or_default();
        for (number, (label, ours)) in self.starling.rows().into_iter().enumerate() {
            let theirs = serf.get(number).and_then(|(_, figure)| *figure);
            let text = |figure: Option<f64>| figure.map_or_else(|| "-".to_owned(), |figure| format!("{figure:.2}"));
            let ratio = ours.zip(theirs).filter(|(_, theirs)| *theirs > 0.0).map(|(ours, theirs)| ours / theirs);
            writeln!(f, "{label:<50} {:>10} {:>10} {:>8}", text(theirs), text(ours), text(ratio))?;
        }
        let sides = [("serf", self.serf.as_ref()), ("starling", Some(&self.starling))];
        for (name, figures) in sides.into_iter().filter_map(|(name, figures)| Some((name, figures?))) {
            if figures.idle.contended {
                writeln!(f, "{name}: others used the machine during the idle measurement; its results are unreliable")?;
            }
            if !figures.is_valid() {
                writeln!(f, "{name}: an agent did not join, missed a kill, or listed a healthy member as down")?;
            }
        }
        Ok(())
    }
}

/// Results of one cluster, with the field names of `serf_bench.py`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    /// Number of agents.
    pub agents: usize,
    /// Time from the first start to the last, in seconds.
    pub spawn_s: f64,
    /// Time from the last start until each agent lists all as alive, in seconds.
    pub all_alive_after_last_spawn_s: f64,
    /// Agents that did not list all as alive in time.
    pub agents_behind: usize,
    /// CPU time of all agents until then, in seconds.
    pub join_cpu_s: f64,
    /// Bytes that all agents sent until then, at the IP layer.
    pub join_bytes: f64,
    /// Gossip's part of these bytes; `None` if there is no other traffic.
    #[serde(default)]
    pub join_gossip_bytes: Option<f64>,
    /// Resource use while idle.
    pub idle: Idle,
    /// Detection times for each killed member.
    pub kills: Vec<Kill>,
    /// Maximum number of healthy members that an agent lists as down at the end.
    pub falsely_failed: i64,
}

/// Mean resource use of an idle agent.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Idle {
    /// Duration of the measurement, in seconds.
    pub wall_s: f64,
    /// CPU time, in ms per second.
    pub cpu_ms_per_agent_s: f64,
    /// Bytes sent per second, at the IP layer.
    pub bytes_per_agent_s: f64,
    /// Packets sent per second.
    pub packets_per_agent_s: f64,
    /// Gossip's part of these bytes; the rest is control streams. `None` if there is no other traffic.
    #[serde(default)]
    pub gossip_bytes_per_agent_s: Option<f64>,
    /// Resident set size at the end, in KiB.
    pub resident_kb_per_agent: f64,
    /// Proportional set size (PSS) in KiB, if it is available.
    #[serde(default)]
    pub proportional_kb_per_agent: Option<f64>,
    /// Other processes used the machine, so the results are unreliable.
    pub contended: bool,
}

/// Times from a kill until other agents listed the member as down, in seconds; `None` if none did in time.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Kill {
    /// Index of the killed agent.
    pub victim: usize,
    /// Agents that detected the failure in time.
    pub detected_by: usize,
    /// Remaining agents.
    pub of: usize,
    /// First detection.
    pub first_s: Option<f64>,
    /// Median of the detections.
    pub median_s: Option<f64>,
    /// Last detection.
    pub last_s: Option<f64>,
}

impl Kill {
    fn new(victim: usize, of: usize, mut times: Vec<f64>) -> Self {
        times.sort_by(f64::total_cmp);
        let (first_s, last_s) = (times.first().copied(), times.last().copied());
        Self { victim, detected_by: times.len(), of, first_s, median_s: times.get(times.len() / 2).copied(), last_s }
    }
}

impl Figures {
    /// True if all agents joined, all detected each kill, and there was no false positive.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.agents_behind == 0 && self.falsely_failed == 0 && self.kills.iter().all(|kill| kill.detected_by == kill.of)
    }

    /// Label and value of each table row.
    fn rows(&self) -> Vec<(&'static str, Option<f64>)> {
        let agents = self.agents as f64;
        let mean = |time: fn(&Kill) -> Option<f64>| {
            let times: Vec<f64> = self.kills.iter().filter_map(time).collect();
            (!times.is_empty()).then(|| times.iter().sum::<f64>() / times.len() as f64)
        };
        let idle = &self.idle;
        vec![
            ("all alive after the last start, s", Some(self.all_alive_after_last_spawn_s)),
            ("  CPU time per agent until then, ms", Some(self.join_cpu_s * 1_000.0 / agents)),
            ("  sent per agent until then, KB", Some(self.join_bytes / 1_000.0 / agents)),
            ("  of these by gossip, KB", self.join_gossip_bytes.map(|bytes| bytes / 1_000.0 / agents)),
            ("kill -9: first detection, mean, s", mean(|kill| kill.first_s)),
            ("  median detection, mean, s", mean(|kill| kill.median_s)),
            ("  last detection, mean, s", mean(|kill| kill.last_s)),
            ("  last detection, worst, s", self.kills.iter().filter_map(|kill| kill.last_s).reduce(f64::max)),
            ("idle: bytes sent per agent and second", Some(idle.bytes_per_agent_s)),
            ("  of these by gossip, bytes", idle.gossip_bytes_per_agent_s),
            ("  packets sent per agent and second", Some(idle.packets_per_agent_s)),
            ("  CPU per agent, % of a core", Some(idle.cpu_ms_per_agent_s / 10.0)),
            ("  memory per agent, resident, MB", Some(idle.resident_kb_per_agent * 1_024.0 / 1e6)),
            ("  memory per agent, proportional, MB", idle.proportional_kb_per_agent.map(|kb| kb * 1_024.0 / 1e6)),
        ]
    }
}

struct Cluster {
    mesh: MeshOfHosts,
    /// Indexes of the running agents.
    running: BTreeSet<usize>,
}

/// Cumulative resource use of all agents.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    cpu_s: f64,
    bytes: u64,
    packets: u64,
    gossip_bytes: u64,
}

/// Measures a mesh with default timings and one seed. Panics if namespaces are not available.
#[track_caller]
pub fn measure(plan: &Plan) -> Figures {
    let mesh = MeshPlan::new("serf", plan.agents).seeds(1).prepare(|number, node| {
        if number % SERVICE_EVERY == 0 {
            node.service(&format!("service-{number}"), "127.0.0.1:8080").protocol("http").port(80);
        }
    });
    let mut cluster = Cluster { mesh, running: BTreeSet::new() };
    let began = Instant::now();
    for number in 0..plan.agents {
        cluster.mesh.start_agent(number);
        cluster.running.insert(number);
        thread::sleep(plan.pace);
        if number == 0 {
            cluster.wait_for_responses(began);
        }
    }
    let spawned = Instant::now();
    let agents_behind = cluster.wait_until_all_alive(began, plan.agents);
    let all_alive_after_last_spawn_s = spawned.elapsed().as_secs_f64();
    let joined = cluster.used();
    eprintln!("starling: {} agents, {agents_behind} of them behind, after {:?}", plan.agents, began.elapsed());

    thread::sleep(SETTLE_TIME);
    let idle = cluster.idle(plan.idle);
    let kills: Vec<Kill> = (0..plan.kills).map(|number| cluster.kill(plan, number)).collect();
    let listed_down = cluster.statuses().map(|status| status.down()).max().unwrap_or(0);
    Figures {
        agents: plan.agents,
        spawn_s: (spawned - began).as_secs_f64(),
        all_alive_after_last_spawn_s,
        agents_behind,
        join_cpu_s: joined.cpu_s,
        join_bytes: joined.bytes as f64,
        join_gossip_bytes: Some(joined.gossip_bytes as f64),
        idle,
        kills,
        falsely_failed: listed_down.cast_signed() as i64 - plan.kills.cast_signed() as i64,
    }
}

/// Index of the nth victim: from the end, and spread out in a large mesh.
fn victim(plan: &Plan, number: usize) -> usize {
    let step = if plan.agents > 30 && plan.kills * 7 < plan.agents { 7 } else { 1 };
    plan.agents - 1 - number * step
}

impl Cluster {
    /// Status of each agent that responds.
    fn statuses(&self) -> impl Iterator<Item = Status> {
        self.running.iter().filter_map(|number| Status::of(self.mesh.node(*number)).ok())
    }

    fn wait_for_responses(&self, began: Instant) {
        let agents = self.running.len();
        while self.statuses().count() < agents && began.elapsed() < JOIN_TIMEOUT {
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the number of agents that still do not list all as alive at the timeout.
    fn wait_until_all_alive(&self, began: Instant, agents: usize) -> usize {
        loop {
            let behind =
                agents - self.statuses().filter(|status| status.alive() == agents && status.down() == 0).count();
            if behind == 0 || began.elapsed() >= JOIN_TIMEOUT {
                return behind;
            }
            thread::sleep(JOIN_POLL_INTERVAL);
        }
    }

    fn pids(&mut self) -> Vec<u32> {
        self.running.iter().map(|number| self.mesh.agent(*number).pid()).collect()
    }

    fn used(&mut self) -> Usage {
        let mut used = Usage::default();
        for status in self.statuses() {
            used.gossip_bytes += status.counter("bytes_sent") + UDP_IP_HEADER_BYTES * status.counter("datagrams_sent");
        }
        for pid in self.pids() {
            let of = |file, section, name| network_counters(pid, file, section).get(name).copied().unwrap_or(0);
            used.cpu_s += cpu_seconds(pid);
            used.bytes += of("netstat", "IpExt", "OutOctets");
            used.packets += of("snmp", "Ip", "OutRequests");
        }
        used
    }

    fn idle(&mut self, time: Duration) -> Idle {
        let agents = self.running.len() as f64;
        let (machine, before) = (Machine::now(), self.used());
        thread::sleep(time);
        let after = self.used();
        let later = Machine::now();
        let wall_s = machine.until(&later).as_secs_f64();
        let each = |amount: f64| amount / wall_s / agents;
        let sent = |of: fn(&Usage) -> u64| each((of(&after) - of(&before)) as f64);
        let sizes = |of: &dyn Fn(u32) -> u64, pids: &[u32]| {
            pids.iter().map(|pid| of(*pid)).sum::<u64>() as f64 / 1_024.0 / agents
        };
        let pids = self.pids();
        Idle {
            wall_s,
            cpu_ms_per_agent_s: each((after.cpu_s - before.cpu_s) * 1_000.0),
            bytes_per_agent_s: sent(|used| used.bytes),
            packets_per_agent_s: sent(|used| used.packets),
            gossip_bytes_per_agent_s: Some(sent(|used| used.gossip_bytes)),
            resident_kb_per_agent: sizes(&|pid| memory(pid, "VmRSS"), &pids),
            proportional_kb_per_agent: Some(sizes(&proportional_memory, &pids)),
            contended: machine.was_contended_until(&later),
        }
    }

    /// Kills one agent, waits until the others detect it, and pauses.
    fn kill(&mut self, plan: &Plan, number: usize) -> Kill {
        let victim = victim(plan, number);
        self.running.remove(&victim);
        self.mesh.agent(victim).kill9();
        let (killed, dead) = (Instant::now(), number + 1);
        let mut seen = BTreeMap::new();
        while seen.len() < self.running.len() && killed.elapsed() < DETECTION_TIMEOUT {
            for witness in &self.running {
                let status = || Status::of(self.mesh.node(*witness));
                if !seen.contains_key(witness) && status().is_ok_and(|status| status.down() >= dead) {
                    seen.insert(*witness, killed.elapsed().as_secs_f64());
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
        let kill = Kill::new(victim, self.running.len(), seen.into_values().collect());
        eprintln!("starling: killed {kill:?}");
        thread::sleep(KILL_INTERVAL);
        kill
    }
}

/// The relevant fields of `/v1/status`.
#[derive(Debug, Default, Deserialize)]
struct Status {
    /// Number of members, by state.
    members: BTreeMap<String, usize>,
    /// Gossip counters.
    #[serde(default)]
    gossip: BTreeMap<String, u64>,
}

impl Status {
    fn of(node: &Node) -> anyhow::Result<Self> {
        Ok(serde_json::from_str(&node.get("/v1/status")?)?)
    }

    fn alive(&self) -> usize {
        self.members.get("alive").copied().unwrap_or(0)
    }

    fn down(&self) -> usize {
        self.members.get("down").copied().unwrap_or(0)
    }

    fn counter(&self, name: &str) -> u64 {
        self.gossip.get(name).copied().unwrap_or(0)
    }
}

/// Directory of `serf_bench.py`, in the checkout that this program was built from.
pub fn find() -> anyhow::Result<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../bench/peers");
    ensure!(directory.join(SERF_BENCH).is_file(), "no {SERF_BENCH} in {}", directory.display());
    Ok(directory)
}

/// Measures Serf. `peers` is the result of [`find`]; its `setup.sh` installs missing programs.
pub fn measure_serf(plan: &Plan, peers: &Path) -> anyhow::Result<Figures> {
    let set_up = Command::new(peers.join("setup.sh")).arg("serf").stdout(Stdio::null()).status();
    ensure!(set_up.context("setup.sh")?.success(), "serf could not be set up");

    // If this process is killed, the script gets SIGTERM and stops its agents.
    let output = Command::new("setpriv")
        .args(["--pdeathsig", "TERM", "--"])
        .arg(peers.join(SERF_BENCH))
        .arg(plan.agents.to_string())
        .args(["--idle", &plan.idle.as_secs().to_string(), "--kills", &plan.kills.to_string()])
        .args(["--stagger", &plan.pace.as_secs_f64().to_string()])
        .stderr(Stdio::inherit())
        .output()
        .context(SERF_BENCH)?;
    ensure!(output.status.success(), "{SERF_BENCH} failed; see its output above");

    serde_json::from_slice(&output.stdout).with_context(|| format!("output of {SERF_BENCH}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output of `serf_bench.py`, including fields that are not used here.
    const SERF: &str = r#"{
        "agents": 4, "profile": "lan", "spawn_s": 0.1, "all_alive_s": 1.1, "all_alive_after_last_spawn_s": 1.0,
        "agents_behind": 0, "join_cpu_s": 0.2, "join_bytes": 8000,
        "idle": {"wall_s": 60.0, "cpu_ms_per_agent_s": 2.5, "bytes_per_agent_s": 270.0, "udp_bytes_per_agent_s": 250.0,
                 "packets_per_agent_s": 2.0, "resident_kb_per_agent": 15000.0, "contended": false},
        "kills": [{"victim": 3, "detected_by": 3, "of": 3, "first_s": 8.0, "median_s": 8.5, "last_s": 9.0},
                  {"victim": 2, "detected_by": 2, "of": 2, "first_s": 9.0, "median_s": 9.5, "last_s": 11.0}],
        "falsely_failed": 0}"#;

    fn serf() -> Figures {
        serde_json::from_str(SERF).expect("valid JSON")
    }

    #[test]
    fn output_of_serf_bench_is_parsed() {
        let figures = serf();
        assert!(figures.is_valid());
        let rows = figures.rows();
        let row =
            |start: &str| rows.iter().find(|(label, _)| label.trim_start().starts_with(start)).and_then(|row| row.1);
        assert_eq!(row("CPU time per agent until then"), Some(50.0));
        assert_eq!(row("kill -9: first detection"), Some(8.5));
        assert_eq!((row("last detection, mean"), row("last detection, worst")), (Some(10.0), Some(11.0)));
        assert_eq!((row("of these by gossip, bytes"), row("memory per agent, proportional")), (None, None));
    }

    #[test]
    fn undetected_kill_makes_the_run_invalid() {
        let kill = Kill::new(7, 4, vec![3.0, 1.0, 2.0]);
        assert_eq!((kill.first_s, kill.median_s, kill.last_s), (Some(1.0), Some(2.0), Some(3.0)));
        assert!(!Figures { kills: vec![kill], ..serf() }.is_valid());
        assert_eq!(Kill::new(7, 4, vec![]).median_s, None);
        assert!(!Figures { falsely_failed: -1, ..serf() }.is_valid());
    }

    #[test]
    fn table_compares_both_and_marks_unreliable_results() {
        let serf = serf();
        let mut starling = serf.clone();
        starling.idle.bytes_per_agent_s *= 2.0;
        starling.idle.gossip_bytes_per_agent_s = Some(100.0);
        starling.idle.contended = true;
        let text = Comparison { serf: Some(serf), starling: starling.clone() }.to_string();
        let line = |start: &str| text.lines().find(|line| line.starts_with(start)).unwrap_or_default().to_owned();
        assert!(line("idle: bytes sent").ends_with("2.00"), "{text}");
        assert!(line("  of these by gossip, bytes").contains('-'), "{text}");
        assert!(text.contains("starling: others used the machine") && !text.contains("serf: others"), "{text}");
        starling.falsely_failed = 1;
        let alone = Comparison { serf: None, starling };
        assert!(!alone.is_valid() && alone.to_string().contains("listed a healthy member as down"));
    }

    #[test]
    fn victims_match_serf_bench() {
        let plan = |agents, kills| Plan { agents, kills, pace: Duration::ZERO, idle: Duration::ZERO };
        let victims = |plan: &Plan| (0..plan.kills).map(|number| victim(plan, number)).collect::<Vec<_>>();
        assert_eq!(victims(&plan(100, 3)), [99, 92, 85]);
        assert_eq!(victims(&plan(8, 3)), [7, 6, 5]);
        assert_eq!(victims(&plan(40, 6)), [39, 38, 37, 36, 35, 34]);
    }
}
