//! Rolling restart under load: of the servers' agents, the backends, and the clients' agents. A service manager keeps the
//! listening sockets of each agent, as systemd does.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::ensure;
use serde::Serialize;

use crate::backend::{Backend, Capacity};
use crate::goodput::testbed::{PROXY_ADDRESS, proxy_load};
use crate::{LoadPhase, MeshOfHosts, MeshPlan, OpenLoop, Report, RunningLoad, print_table, wait_until};

/// Client hosts; the others are servers.
const CALLERS: usize = 2;
const CAPACITY: Capacity = Capacity { workers: 8, mean: Duration::from_millis(20) };
/// Longer than the drain timeout of an agent.
const WAIT_TIMEOUT: Duration = Duration::from_secs(45);
/// Pause before and between restarts.
const PAUSE: Duration = Duration::from_secs(1);
/// Time in which a request must get its response, in seconds.
pub(crate) const DEADLINE: u64 = 5;
/// One in this many requests is also sent by name, with a DNS lookup and a new connection.
const BY_NAME_DIVISOR: f64 = 4.0;
/// The load is stopped when the restarts are done.
const MAX_LOAD_TIME: Duration = Duration::from_mins(10);

/// Options of `starling-testbed roll`.
#[derive(Debug, Clone, clap::Args)]
pub struct RollOptions {
    /// Requests per second of each of the two clients.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=5_000))]
    pub rate: u32,
    /// Number of server hosts.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=50))]
    pub servers: u8,
    /// Seconds after which a request counts as failed.
    #[arg(long, default_value_t = DEADLINE, value_parser = clap::value_parser!(u64).range(1..=60))]
    pub deadline: u64,
    /// Only this part.
    #[arg(long, value_enum)]
    pub only: Option<Part>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// The processes to restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// The agents of the backends.
    Servers,
    /// The backends.
    Backends,
    /// The agents of the clients.
    Callers,
}

/// Results of the load during the restarts of one part.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RollReport {
    /// The restarted part.
    pub part: Part,
    /// Number of restarts.
    pub restarts: usize,
    /// Requests scheduled.
    pub offered: u64,
    /// Requests without a successful response.
    pub failed: u64,
    /// Maximum latency, in ms.
    pub longest_ms: f64,
    /// Failures, by reason.
    pub said: BTreeMap<String, u64>,
}

const TABLE_HEADER: &str =
    "| restarted | how many | requests | failed | longest ms | |\n| --- | ---: | ---: | ---: | ---: | --- |";

impl RollReport {
    fn of(part: Part, restarts: usize, reports: &[Report]) -> Self {
        let mut said = BTreeMap::new();
        for (_, failure) in reports.iter().flat_map(Report::failures) {
            *said.entry(failure.to_string()).or_default() += 1;
        }

        Self {
            part,
            restarts,
            offered: reports.iter().map(|report| report.sent).sum(),
            failed: reports.iter().map(|report| report.failed).sum(),
            longest_ms: reports.iter().map(Report::longest).max().unwrap_or_default().as_secs_f64() * 1000.0,
            said,
        }
    }

    /// True if no request failed.
    pub const fn passed(&self) -> bool {
        self.failed == 0
    }
}

impl fmt::Display for RollReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.part {
            Part::Servers => "every node that serves",
            Part::Backends => "every backend",
            Part::Callers => "every node that calls",
        };
        let Self { restarts, offered, failed, longest_ms, said, .. } = self;
        write!(f, "| {what} | {restarts} | {offered} | {failed} | {longest_ms:.0} | ")?;
        if self.passed() { f.write_str("ok |") } else { write!(f, "{said:?} |") }
    }
}

/// Runs the restarts and prints a table. Fails if a request failed.
pub fn run(options: &RollOptions) -> anyhow::Result<()> {
    let report = measure(options);
    print_table(TABLE_HEADER, &report, options.json)?;
    ensure!(report.iter().all(RollReport::passed), "requests failed");
    Ok(())
}

/// Runs the restarts. Panics if the mesh does not start, or a node does not exit or rejoin.
#[track_caller]
pub fn measure(options: &RollOptions) -> Vec<RollReport> {
    let servers = usize::from(options.servers);
    let (mut mesh, mut backends) = start(servers);
    let parts = [Part::Servers, Part::Backends, Part::Callers];
    let parts = parts.into_iter().filter(|part| options.only.is_none_or(|only| only == *part));
    let each = parts.map(|part| {
        let clients = Clients::start(&mesh, 0..CALLERS, options.rate, options.deadline);
        std::thread::sleep(PAUSE);
        let restarts = match part {
            Part::Servers => restart_nodes(&mut mesh, CALLERS..CALLERS + servers),
            Part::Callers => restart_nodes(&mut mesh, 0..CALLERS),
            Part::Backends => restart_backends(&mesh, &mut backends),
        };
        RollReport::of(part, restarts, &clients.stop())
    });
    each.collect()
}

/// Clients that call `orders` through a listener and by name, until they are stopped.
pub(crate) struct Clients(Vec<RunningLoad>);

impl Clients {
    pub(crate) fn start(mesh: &MeshOfHosts, hosts: impl IntoIterator<Item = usize>, rate: u32, deadline: u64) -> Self {
        let deadline = Duration::from_secs(deadline);
        let phase = LoadPhase { lasts: MAX_LOAD_TIME, rate: rate.into() };
        let slower = LoadPhase { rate: phase.rate / BY_NAME_DIVISOR, ..phase };

        let loads = hosts.into_iter().flat_map(|host| {
            let seed = host as u64;
            let by_listener = proxy_load(&[phase], deadline, seed);
            let by_name = OpenLoop::poisson("http://orders.mesh/", &[slower], seed).timeout(deadline).expect_echo();
            [by_listener, by_name].map(|load| load.start_on(mesh.host(host)))
        });
        Self(loads.collect())
    }

    pub(crate) fn stop(mut self) -> Vec<Report> {
        self.0.iter_mut().for_each(RunningLoad::end);
        self.0.into_iter().map(RunningLoad::report).collect()
    }
}

fn start(servers: usize) -> (MeshOfHosts, Vec<Backend>) {
    let plan = MeshPlan::new("roll", CALLERS + servers).captured().managed();
    let mesh = plan.start(|number, node| {
        if number < CALLERS {
            node.listener(&PROXY_ADDRESS.to_string(), "orders");
        } else {
            node.service("orders", "127.0.0.1:9000").protocol("http").port(80);
        }
    });
    let backends: Vec<Backend> = (CALLERS..CALLERS + servers)
        .map(|number| Backend::start_on(mesh.host(number), "127.0.0.1:9000", CAPACITY, number as u64, &[]))
        .collect();
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let url = format!("http://{PROXY_ADDRESS}/0");
    wait_until(WAIT_TIMEOUT, "both callers reach every backend", || {
        let both =
            (0..CALLERS).all(|caller| mesh.host(caller).run("curl", ["-sf", "--max-time", "2", &url]).status.success());
        both && backends.iter().all(|backend| backend.reached() > 0)
    });
    (mesh, backends)
}

/// Restarts each agent, and waits until all nodes list it as alive.
fn restart_nodes(mesh: &mut MeshOfHosts, numbers: std::ops::Range<usize>) -> usize {
    for number in numbers.clone() {
        mesh.restart_agent(number, WAIT_TIMEOUT);
        mesh.wait_until_converged(WAIT_TIMEOUT);
        std::thread::sleep(PAUSE);
    }
    numbers.len()
}

fn restart_backends(mesh: &MeshOfHosts, backends: &mut [Backend]) -> usize {
    for backend in &mut *backends {
        backend.terminate();
        wait_until(WAIT_TIMEOUT, "a backend has ended", || backend.has_ended());
        let served = backend.reached();
        backend.restart(mesh.host(backend.host()));
        wait_until(WAIT_TIMEOUT, "it serves again", || backend.reached() > served);
        std::thread::sleep(PAUSE);
    }
    backends.len()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::{Failure, Record};

    #[test]
    fn failures_of_all_clients_are_reported() {
        let record = Record::from_millis;
        let refused = Failure::Broken("refused".into());
        let one = Report::new(UNIX_EPOCH, vec![record(0, 20, None), record(1, 30, None)]);
        let other = Report::new(UNIX_EPOCH, vec![record(0, 5_000, Some(Failure::Late)), record(1, 1, Some(refused))]);

        let report = RollReport::of(Part::Servers, 5, &[one.clone(), other]);
        assert_eq!((report.offered, report.failed, report.passed()), (4, 2, false));
        let text = report.to_string();
        assert!(
            text.starts_with("| every node that serves | 5 | 4 | 2 | 5000 | {\"no response in time\": 1"),
            "{text}"
        );
        let good = RollReport::of(Part::Backends, 5, &[one]);
        assert_eq!(good.to_string(), "| every backend | 5 | 2 | 0 | 30 | ok |");
    }
}
