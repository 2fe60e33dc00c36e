//! Measures real agents in a mesh of simulated members with many pods: a join, requests, churn, a new generation, a restart and
//! commands.

mod anti_entropy;
mod authority;
mod churn;
mod commands;
mod lookups;
mod peers;

use std::fmt;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rand::rngs::StdRng;
use rand::seq::index;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde_json::Value;
use starling_gossip::catalog::MAX_WITHDRAWN;
use starling_identity::Identity;
use starling_identity::ca::{self, IssueRequest};
use starling_launcher::{Mesh, Node, NodeConfig, Process, QUIC_PORT, free_address, loopback_address, wait_until};

pub use self::churn::ChurnReport;
use self::churn::{Churn, TRACKED_SERVICES, tracked_service};
pub use self::commands::CommandReport;
pub use self::lookups::LookupReport;
use self::lookups::{Lookups, NXDOMAIN, response_code};
use self::peers::{PeerPlan, Peers, pod};
use crate::loopback::Services;
use crate::{OpenLoop, binary, usage};

const STEP_TIMEOUT: Duration = Duration::from_mins(5);
const DNS_PORT: u16 = 5_391;
/// The listener for the first service; those for the others follow.
const FIRST_LISTENER_PORT: u16 = 20_000;
/// Withdrawing more than 128 records starts a new generation.
const WITHDRAWN_SERVICES: usize = 140;
/// The agents that run beside the simulated members.
const AGENTS: usize = 2;

/// Options of `starling-testbed large-mesh`.
#[derive(Debug, Clone, clap::Args)]
pub struct LargeMeshOptions {
    /// Number of nodes. All but two are simulated.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(3..=starling_proto::MEMBER_LIMIT as i64))]
    pub nodes: u16,
    /// Pods on each simulated node.
    #[arg(long, default_value_t = 110, value_parser = clap::value_parser!(u8).range(1..=110))]
    pub pods: u8,
    /// Ports of each pod.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub ports: u8,
    /// Number of services; at least as many as a node has pods.
    #[arg(long, default_value_t = 500)]
    pub services: usize,
    /// Number of services that the agent calls.
    #[arg(long, default_value_t = 50)]
    pub used: u16,
    /// Requests per second to each of them.
    #[arg(long, default_value_t = 10)]
    pub rate: u32,
    /// Duration of the requests, in seconds.
    #[arg(long, default_value_t = 20)]
    pub seconds: u64,
    /// Pods that are replaced each second, such as `10,100`. Each rate lasts for `--seconds`, while requests go on.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub churn: Vec<u32>,
    /// Skip the idle periods: `--seconds` before the requests, and twice that after the restart.
    #[arg(long)]
    pub skip_idle: bool,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Results of a run.
#[derive(Debug, Serialize)]
pub struct LargeMeshReport {
    /// Instances of the simulated members.
    pub instances: usize,
    /// The steps in their order.
    pub steps: Vec<StepReport>,
    /// One for each rate of `--churn`.
    pub churn: Vec<ChurnReport>,
    /// Commands that involve all members.
    pub commands: Vec<CommandReport>,
    /// Requests that failed.
    pub failed_requests: u64,
    /// Nodes that the agent connected to for its requests.
    pub connected_nodes: usize,
    /// Services for which the agent had gauges after its requests.
    pub services_with_gauges: usize,
    /// Times that an agent declared a simulated member down.
    pub declared_down: usize,
    /// Times that an agent reported a member for a violation.
    pub violations: usize,
}

/// What an agent needed for one step.
#[derive(Debug, Serialize)]
pub struct StepReport {
    /// Description of the step.
    pub step: &'static str,
    /// Its duration.
    pub seconds: f64,
    /// CPU time of the agent.
    pub cpu_seconds: f64,
    /// Resident memory at its end, in bytes.
    pub resident: u64,
    /// Highest resident memory since the agent started, in bytes.
    pub peak: u64,
    /// Lookups of existing services.
    pub lookups: LookupReport,
}

impl LargeMeshReport {
    /// No service was denied, no member declared down or reported, and no request or command failed.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.steps.iter().all(|step| step.lookups.nxdomain == 0)
            && self.commands.iter().all(|command| command.problem.is_none())
            && self.declared_down == 0
            && self.violations == 0
            && self.failed_requests == 0
    }
}

impl fmt::Display for LargeMeshReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| step | s | CPU, s | resident, MB | peak, MB | longest stall, ms | NXDOMAIN | SERVFAIL |")?;
        writeln!(f, "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |")?;
        for StepReport { step, seconds, cpu_seconds, resident, peak, lookups } in &self.steps {
            let LookupReport { nxdomain, servfail, slowest_ms } = lookups;
            let [resident, peak] = [resident, peak].map(|bytes| *bytes as f64 / 1e6);
            write!(f, "| {step} | {seconds:.1} | {cpu_seconds:.1} | {resident:.0} | {peak:.0} ")?;
            writeln!(f, "| {slowest_ms} | {nxdomain} | {servfail} |")?;
        }

        if !self.churn.is_empty() {
            writeln!(f, "\n{}", ChurnReport::TABLE_HEADER)?;
            self.churn.iter().try_for_each(|report| writeln!(f, "{report}"))?;
        }

        writeln!(f, "\n{}", CommandReport::TABLE_HEADER)?;
        self.commands.iter().try_for_each(|report| writeln!(f, "{report}"))?;

        let Self {
            instances, failed_requests, connected_nodes, services_with_gauges, declared_down, violations, ..
        } = self;
        writeln!(
            f,
            "\n{instances} instances; {failed_requests} requests failed; {declared_down} members were declared down; {violations} violations"
        )?;
        writeln!(
            f,
            "the agent connected to {connected_nodes} nodes, and had gauges for {services_with_gauges} services"
        )
    }
}

/// Runs all steps. Panics if one does not end.
pub fn measure(options: &LargeMeshOptions) -> anyhow::Result<LargeMeshReport> {
    anyhow::ensure!(options.services >= options.pods.into(), "--services must be at least --pods");
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files)?;

    let mesh = Mesh::temporary(binary::starling(), "large")?;
    let plans = plan_peers(&mesh, options)?;
    let seed = plans[0].ip;
    let catalog = Catalog::of(&plans);
    let mut churn = Churn::new(&plans);
    let (_runtime, peers) = Services::start(|| Peers::start(plans));
    let peers = peers?;

    let mut config = agent_config(&mesh, "agent", seed)?;
    let mut steps = Vec::new();
    let mut agent = Agent::start(mesh.add(&config)?, &catalog)?;
    steps.push(agent.step("join through a simulated member", Agent::wait_until_complete));
    if !options.skip_idle {
        steps.push(agent.idle("idle", options.seconds));
    }

    let ports = (FIRST_LISTENER_PORT..).take(catalog.services.len().min(options.used.into()));
    let listeners: Vec<_> = ports.map(|port| SocketAddr::from((config.ip(), port))).collect();
    for (address, service) in listeners.iter().zip(&catalog.services) {
        config.listener(&address.to_string(), service);
    }
    agent.reload(&config)?;

    let mut failed_requests = 0;
    steps.push(agent.step("requests", |_| failed_requests = send_requests(&listeners, options)));
    let connected_nodes = peers.connected();

    // A report does not count as a use.
    let unused = catalog.services.last().expect("each node has a pod");
    anyhow::ensure!(agent.node.command(&["why", unused]).output()?.status.success(), "starling why {unused} failed");
    let services_with_gauges = agent.node.get("/metrics")?.matches("\nstarling_endpoints{").count();

    let mut churn_reports = Vec::new();
    if !options.churn.is_empty() {
        let all_listeners = [listeners, add_tracked_listeners(&mut config)].concat();
        agent.reload(&config)?;

        peers.push_changes_to((config.ip(), QUIC_PORT).into());
        let endpoints = catalog.endpoints + u64::from(TRACKED_SERVICES);
        churn.start_tracked_services(&peers);
        agent.wait_for_endpoints(endpoints);

        for &rate in &options.churn {
            steps.push(agent.step("churn", |agent| {
                thread::scope(|scope| {
                    let requests = scope.spawn(|| send_requests(&all_listeners, options));
                    churn_reports.push(churn.run(
                        &peers,
                        rate,
                        Duration::from_secs(options.seconds),
                        agent.process.pid(),
                    ));
                    failed_requests += requests.join().expect("the load has ended");
                });
            }));
            agent.wait_for_endpoints(endpoints);
        }
    }

    let program = free_address(config.ip())?;
    let mut crowded = config.clone();
    for number in 0..WITHDRAWN_SERVICES {
        crowded.service(&format!("passing-{number}"), &program.to_string()).protocol("tcp");
    }
    agent.reload(&crowded)?;
    steps.push(agent.step("new generation", |agent| agent.change_generation(&config)));

    let mut second = Agent::start(mesh.add(&agent_config(&mesh, "second", config.ip())?)?, &catalog)?;
    steps.push(second.step("join of a second agent through the first", Agent::wait_until_complete));
    let mut log = agent.stop();

    let mut agent = Agent::start(agent.node, &catalog)?;
    steps.push(agent.step("restart", Agent::wait_until_complete));
    if !options.skip_idle {
        steps.push(agent.idle("idle after the restart", 2 * options.seconds));
    }

    let mut commands = Vec::new();
    steps.push(agent.step("commands", |agent| commands = commands::run_all(&mesh, &agent.node, &peers)));
    log += &(agent.stop() + &second.stop());
    let count = |text| log.lines().filter(|line| line.contains(text) && line.contains("simulated-")).count();

    Ok(LargeMeshReport {
        instances: catalog.instances,
        steps,
        churn: churn_reports,
        commands,
        failed_requests,
        connected_nodes,
        services_with_gauges,
        declared_down: count("member down"),
        violations: count("breaks the rules"),
    })
}

/// What the simulated members offer.
struct Catalog {
    services: Vec<String>,
    instances: usize,
    endpoints: u64,
}

impl Catalog {
    fn of(plans: &[PeerPlan]) -> Self {
        let records = || plans.iter().flat_map(|plan| &plan.records);
        let mut services: Vec<_> = records().filter_map(|record| record.service.rsplit('/').next()).collect();
        services.sort_unstable();
        services.dedup();

        Self {
            services: services.into_iter().map(str::to_owned).collect(),
            instances: records().count(),
            endpoints: records().map(|record| 1 + record.ports.len() as u64).sum(),
        }
    }
}

fn plan_peers(mesh: &Mesh, options: &LargeMeshOptions) -> anyhow::Result<Vec<PeerPlan>> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut pod_ips = (u32::from(Ipv4Addr::new(10, 0, 0, 1))..).map(Ipv4Addr::from);

    let plan = |number| {
        let name = format!("simulated-{number}");
        let out = mesh.path(&name);
        let ttl = Duration::from_hours(7 * 24);
        ca::issue(&IssueRequest {
            dir: mesh.ca(),
            name,
            services: vec!["*".parse()?],
            ttl,
            out: out.clone(),
            force: false,
        })?;

        let services = index::sample(&mut rng, options.services, options.pods.into());
        let records = services.iter().zip(&mut pod_ips).map(|(service, ip)| pod(service, ip, options.ports)).collect();

        // Nodes that have had churn for long take their next generations at different times.
        let withdrawn = if options.churn.is_empty() { 0 } else { rng.random_range(0..MAX_WITHDRAWN) };
        Ok(PeerPlan { identity: Identity::load(&out)?, ip: loopback_address()?, records, withdrawn })
    };
    (AGENTS..options.nodes.into()).map(plan).collect()
}

fn agent_config(mesh: &Mesh, name: &str, seed: Ipv4Addr) -> anyhow::Result<NodeConfig> {
    let mut config = mesh.loopback_node(name)?;
    let dns = SocketAddr::from((config.ip(), DNS_PORT));

    config.seeds(&[(seed, QUIC_PORT).into()]).may_run("*");
    config.set("dns.listen", dns.to_string()).set("dns.vip_range", "127.77.0.0/16");
    Ok(config)
}

fn add_tracked_listeners(config: &mut NodeConfig) -> Vec<SocketAddr> {
    let add = |number| {
        let address = SocketAddr::from((config.ip(), FIRST_LISTENER_PORT - 1 - number));
        config.listener(&address.to_string(), &tracked_service(number));
        address
    };
    (0..TRACKED_SERVICES).map(add).collect()
}

/// Returns the number of requests that failed.
fn send_requests(listeners: &[SocketAddr], options: &LargeMeshOptions) -> u64 {
    let load =
        |address| OpenLoop::new(&format!("http://{address}/"), options.rate, Duration::from_secs(options.seconds));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");

    runtime.block_on(async {
        let loads = listeners.iter().map(|address| load(address).keep_alive());
        let loads: tokio::task::JoinSet<_> = loads.map(OpenLoop::run).collect();
        loads.join_all().await.into_iter().map(|report| report.expect("the URL is valid").failed).sum()
    })
}

struct Agent<'a> {
    node: Node,
    process: Process,
    catalog: &'a Catalog,
}

impl<'a> Agent<'a> {
    fn start(node: Node, catalog: &'a Catalog) -> anyhow::Result<Self> {
        Ok(Self { process: node.start(&[])?, node, catalog })
    }

    fn dns(&self) -> SocketAddr {
        (self.node.ip, DNS_PORT).into()
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.node.get("/v1/status").unwrap_or_default()).unwrap_or_default()
    }

    fn step(&mut self, step: &'static str, run: impl FnOnce(&Self)) -> StepReport {
        let pid = self.process.pid();
        let cpu_before = usage::cpu_seconds(pid);
        let lookups = Lookups::start(self.dns(), self.catalog.services.clone());
        let began = Instant::now();

        run(self);
        assert!(self.process.is_running(), "the agent has exited:\n{}", self.process.log_tail(10));

        StepReport {
            step,
            seconds: began.elapsed().as_secs_f64(),
            cpu_seconds: usage::cpu_seconds(pid) - cpu_before,
            resident: self.process.resident(),
            peak: usage::memory(pid, "VmHWM"),
            lookups: lookups.stop(),
        }
    }

    fn idle(&mut self, step: &'static str, seconds: u64) -> StepReport {
        self.step(step, |_| thread::sleep(Duration::from_secs(seconds)))
    }

    fn wait_until_complete(&self) {
        wait_until(STEP_TIMEOUT, "the agent denies an unknown name, and knows all endpoints", || {
            response_code(self.dns(), "unknown") == Some(NXDOMAIN)
                && self.status()["services"]["endpoints"].as_u64() >= Some(self.catalog.endpoints)
        });
    }

    fn wait_for_endpoints(&self, count: u64) {
        wait_until(STEP_TIMEOUT, "the agent has all changes", || self.status()["services"]["endpoints"] == count);
    }

    fn reload(&self, config: &NodeConfig) -> anyhow::Result<()> {
        fs::write(self.node.config(), config.to_toml())?;
        let output = self.node.command(&["reload", "--timeout", "1m"]).output()?;
        anyhow::ensure!(output.status.success(), "starling reload: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// `config` withdraws so many services that the agent takes a new generation.
    fn change_generation(&self, config: &NodeConfig) {
        let generation = || self.status()["generation"].as_u64();
        let before = generation();

        self.reload(config).expect("the services are withdrawn");
        wait_until(STEP_TIMEOUT, "the agent has a new generation", || generation() > before);
    }

    /// Returns its log.
    fn stop(&mut self) -> String {
        self.process.terminate();
        self.process.wait(STEP_TIMEOUT);
        self.process.log()
    }
}
