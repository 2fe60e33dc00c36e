//! `starling demo`: three hosts on loopback under load, while a backend and then a host fail.
//!
//! Each agent and each service is a process of its own. The demo checks everything that it prints, and fails if a check does.
//! Slowness is only noted, because it usually comes from the machine.

mod load;
mod service;

use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use self::load::{Load, SLOW_REQUEST, Sample, Stats, failover_time, has_served};
pub use self::service::Service;
use crate::{Mesh, Node, NodeConfig, Process, free_address, loopback_address};

/// Like `println!`, which would panic in `starling demo | head`.
macro_rules! say {
    ($($arguments:tt)*) => {
        let _ = writeln!(std::io::stdout(), $($arguments)*);
    };
}

/// Requests per second. The unoptimized build of `cargo run` must keep up on a small machine.
const RATE: u32 = if cfg!(debug_assertions) { 40 } else { 100 };
/// Time until a dead node is listed as down (docs/internals/gossip.md).
const MAX_DETECTION_TIME: Duration = Duration::from_secs(7);
/// Time until a restarted node serves requests.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(3);
/// Failed requests for each fault.
const MAX_FAILED_REQUESTS: usize = 3;
const MAX_LATENCY: Duration = Duration::from_secs(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const BUSY_HINT: &str = "a busy machine can be the cause: try again when it is less loaded";

/// A service, and the service that it calls.
type Call = (&'static str, Option<&'static str>);

const HOSTS: [(&str, &[Call]); 3] = [
    ("a", &[("web", Some("orders"))]),
    ("b", &[("orders", Some("stock")), ("stock", None)]),
    ("c", &[("orders", Some("stock")), ("stock", None)]),
];

/// Runs the demo; each phase under load lasts `phase`. If `stop` completes first, the demo ends and returns its output. In
/// every case all processes and files are removed.
///
/// # Errors
/// If the mesh does not start, does not fail over, or loses too many requests.
pub async fn run<T>(phase: Duration, stop: impl Future<Output = T>) -> anyhow::Result<Option<T>> {
    say!("Three hosts on loopback, each with its own starling node. No controller.\n");
    say!("  a: web     b: orders, stock     c: orders, stock");
    say!("  a request goes  web -> orders -> stock,  each step through the mesh over mutual TLS\n");

    let mesh = Mesh::temporary(std::env::current_exe().context("cannot find this program")?, "demo")?;
    let (mut hosts, dashboard) = create_hosts(&mesh)?;
    let outcome = tokio::select! {
        biased;
        stopped = stop => Ok(Some(stopped)),
        outcome = run_phases(&mut hosts, dashboard, phase) => outcome.map(|()| None),
    };

    for Host { node, agent, .. } in hosts {
        if let (Err(_), Some(agent)) = (&outcome, agent) {
            eprintln!("last log lines of host {}:\n{}\n", node.name, agent.log_tail(5));
        }
    }

    let removed = mesh.close().context("cannot remove the directory of the demo");
    outcome.and_then(|outcome| removed.map(|()| outcome))
}

/// An agent and its services. A drop kills their processes.
struct Host {
    node: Node,
    agent: Option<Process>,
    instances: Vec<Instance>,
}

struct Instance {
    service: Service,
    address: SocketAddr,
    process: Option<Process>,
}

/// Creates the three hosts without starting them. Also returns the address at which host a serves the dashboard.
fn create_hosts(mesh: &Mesh) -> anyhow::Result<([Host; 3], SocketAddr)> {
    // No default ports: another program, such as Docker or Serf, may listen on them on all addresses.
    let ips = [loopback_address()?, loopback_address()?, loopback_address()?];
    let seeds = ips.into_iter().map(free_address).collect::<Result<Vec<_>, _>>()?;
    let dashboard = free_address(ips[0])?;

    let create = |number: usize| {
        let (name, calls) = HOSTS[number];
        let ip = ips[number];
        let mut config = NodeConfig::new(name, &mesh.path(name), ip, &seeds);
        unix::net::SocketAddr::from_pathname(config.socket())
            .context("TMPDIR is too long for a Unix socket: try TMPDIR=/tmp")?;

        config.share_host().set("node.shards", 1).set("mesh.quic_port", i64::from(seeds[number].port()));
        config.set("mesh.gossip_port", i64::from(free_address(ip)?.port()));
        if number == 0 {
            config.set("admin.listen", dashboard.to_string());
        }

        let mut instances = Vec::new();
        for (service, next) in calls {
            let address = free_address(ip)?;
            let listener = free_address(ip)?;
            config.service(service, &address.to_string()).protocol("http").port(80).set("traceparent", "start");
            if let Some(next) = next {
                config.listener(&listener.to_string(), next);
            }

            let next = next.map(|next| (next.to_owned(), listener));
            let service = Service { name: (*service).to_owned(), host: name.to_owned(), next };
            instances.push(Instance { service, address, process: None });
        }
        anyhow::Ok(Host { node: mesh.add(&config)?, agent: None, instances })
    };
    Ok(([create(0)?, create(1)?, create(2)?], dashboard))
}

impl Host {
    /// Starts the services and the agent, unless they run.
    fn start(&mut self) -> anyhow::Result<()> {
        for instance in self.instances.iter_mut().filter(|instance| instance.process.is_none()) {
            let Service { name, host, next } = &instance.service;
            let mut command = Command::new(&self.node.program);
            command.args(["demo-service", "--name", name, "--host", host, "--listen", &instance.address.to_string()]);
            if let Some((next, listener)) = next {
                command.args(["--next", next, "--next-address", &listener.to_string()]);
            }
            instance.process = Some(Process::start(&mut command, name, &self.node.dir.join(format!("{name}.log")))?);
        }

        if self.agent.is_none() {
            self.agent = Some(self.node.start(&[])?);
        }
        Ok(())
    }

    /// Kills a service, or with `None` the agent and all services. Returns the time of the fault.
    fn kill(&mut self, service: Option<&str>) -> Instant {
        let fault = Instant::now();
        // The agent first: it must not report the failure of its services.
        if service.is_none() {
            self.agent = None;
        }
        for instance in &mut self.instances {
            if service.is_none_or(|name| name == instance.service.name) {
                instance.process = None;
            }
        }
        fault
    }

    /// Queries the agent on another thread, so that the load is not delayed.
    async fn query<T: Default + Send + 'static>(&self, query: fn(&Node) -> T) -> T {
        let node = self.node.clone();
        tokio::task::spawn_blocking(move || query(&node)).await.unwrap_or_default()
    }
}

async fn run_phases(hosts: &mut [Host; 3], dashboard: SocketAddr, phase: Duration) -> anyhow::Result<()> {
    hosts.iter_mut().try_for_each(Host::start)?;
    let start = Instant::now();
    for host in &*hosts {
        let is_ready = |node: &Node| {
            node.alive_members() == 3 && ["orders", "stock"].iter().all(|name| node.ready_endpoints(name) == 2)
        };
        let description = format!("host {} knows all members and endpoints", host.node.name);
        wait_until(&description, async || host.query(is_ready).await).await?;
    }

    step(&format!(
        "every node knows the other two and all services ({} ms after the start)",
        start.elapsed().as_millis()
    ));
    step(&format!("the dashboard is at http://{dashboard}/ while the demo runs"));

    let web = hosts[0].instances[0].address;
    wait_until("the first response arrives", async || service::get("web", web, None, WAIT_TIMEOUT).await.is_ok())
        .await?;

    let mut demo = Demo { hosts, load: Load::start(web, RATE), phase };
    step(&format!("load: {RATE} requests per second, sent on schedule without waiting for responses"));
    let rows =
        [demo.baseline().await?, demo.kill_backend().await?, demo.kill_host().await?, demo.restart_host().await?];
    print_table(&rows);
    ensure!(rows.iter().any(|row| row.retried > 0), "no request was retried, so the demo showed no failover");
    Ok(())
}

/// The running hosts a, b and c under load.
struct Demo<'a> {
    hosts: &'a mut [Host; 3],
    load: Load,
    phase: Duration,
}

impl Demo<'_> {
    async fn baseline(&self) -> anyhow::Result<Row> {
        say!("\nNo faults");
        let start = self.begin_phase().await;
        let (row, samples) = self.end_phase("no faults", start, self.phase, None).await?;

        ensure!(row.stats.requests > 0, "no request completed");
        check_failures("without faults", row.stats.failed, 0)?;
        for host in ["b", "c"] {
            ensure!(has_served(&samples, "stock", host, start.0), "stock on host {host} served no request");
        }
        step("both instances of orders and of stock serve requests");
        Ok(row)
    }

    async fn kill_backend(&mut self) -> anyhow::Result<Row> {
        say!("\nA backend fails: kill -9 of stock on host b");
        self.wait_until_selected("stock", "b").await?;
        let start = self.begin_phase().await;
        let fault = self.hosts[1].kill(Some("stock"));
        let (row, samples) = self.end_phase("backend killed", start, observation_time(self.phase), Some(fault)).await?;

        let after = fault + MAX_LATENCY;
        ensure!(!has_served(&samples, "stock", "b", after), "a response names the killed stock on host b");
        ensure!(has_served(&samples, "stock", "c", after), "stock on host c did not take over");
        row.check_failover("its node responded \"not processed\", so the requests were retried at stock on host c")?;
        self.print_headline("stock", "host b").await?;

        let recovery = self.restart(1, "stock on host b serves again").await?;
        step(&format!("stock on b was restarted, and serves again after {:.1} s", recovery.as_secs_f64()));
        Ok(row)
    }

    async fn kill_host(&mut self) -> anyhow::Result<Row> {
        say!("\nA host fails: kill -9 of node c and its services");
        self.wait_until_selected("orders", "c").await?;
        let start = self.begin_phase().await;
        let fault = self.hosts[2].kill(None);

        let is_down = |node: &Node| node.state_of("c").as_deref() == Some("down");
        wait_until("node a lists c as down", async || self.hosts[0].query(is_down).await).await?;
        let down = fault.elapsed();
        note_if_slow("until node c was listed down", down, MAX_DETECTION_TIME);
        step(&format!("gossip on a lists c as down after {:.1} s; routing did not wait for it", down.as_secs_f64()));

        let (row, samples) = self.end_phase("node killed", start, self.phase.saturating_sub(down), Some(fault)).await?;
        ensure!(has_served(&samples, "stock", "b", fault), "host b did not take over");
        row.check_failover("requests in flight at c were retried at b; the load continued")?;
        self.print_headline("", "host c does not respond").await?;
        Ok(row)
    }

    async fn restart_host(&mut self) -> anyhow::Result<Row> {
        say!("\nHost c restarts");
        let start = self.begin_phase().await;
        let recovery = self.restart(2, "host c serves again").await?;
        note_if_slow("until host c was back in service", recovery, MAX_RECOVERY_TIME);
        step(&format!("it is back in service after {:.1} s", recovery.as_secs_f64()));
        let (row, _) = self.end_phase("node restarted", start, self.phase.saturating_sub(recovery), None).await?;
        check_failures("while host c restarted", row.stats.failed, 0)?;
        Ok(row)
    }

    /// Waits until the headline of the dashboard names a fault.
    async fn print_headline(&self, service: &str, cause: &str) -> anyhow::Result<()> {
        let read = |node: &Node| node.json(&["stat", "--mesh"])["headline"].as_str().unwrap_or_default().to_owned();
        let mut headline = String::new();
        wait_until("the dashboard names the fault", async || {
            headline = self.hosts[0].query(read).await;
            headline.starts_with(service) && headline.contains(cause)
        })
        .await?;
        step(&format!("the dashboard says: {headline}"));
        Ok(())
    }

    /// Starts the killed processes of a host. Returns the time until its `stock` serves a request.
    async fn restart(&mut self, host: usize, description: &str) -> anyhow::Result<Duration> {
        self.hosts[host].start()?;
        let name = HOSTS[host].0;
        let restarted = Instant::now();
        wait_until(description, async || has_served(&self.load.samples(), "stock", name, restarted)).await
    }

    /// Waits until `host` has served the latest request to `service`, so that a fault there affects requests.
    async fn wait_until_selected(&self, service: &str, host: &str) -> anyhow::Result<Duration> {
        let is_selected = async || self.load.samples().last().is_some_and(|last| last.was_served_by(service, host));
        wait_until(&format!("{service} on host {host} is selected"), is_selected).await
    }

    /// The current time and number of retries.
    async fn begin_phase(&self) -> (Instant, u64) {
        (Instant::now(), self.retries().await)
    }

    /// Lets the load run for `remaining`. Returns the results of the phase, and all requests that were due before its end.
    async fn end_phase(
        &self,
        name: &'static str,
        (start, retries): (Instant, u64),
        remaining: Duration,
        fault: Option<Instant>,
    ) -> anyhow::Result<(Row, Vec<Sample>)> {
        tokio::time::sleep(remaining).await;
        let end = Instant::now();
        wait_until("the requests in flight complete", async || self.load.is_complete_until(end)).await?;

        let mut samples = self.load.samples();
        samples.retain(|sample| sample.due < end);
        let stats = Stats::since(&samples, start);
        let failover = fault.map(|fault| failover_time(&samples, fault));
        Ok((Row { name, stats, retried: self.retries().await.saturating_sub(retries), failover }, samples))
    }

    /// Retries of the nodes a and b. They never restart, so the sum only grows.
    async fn retries(&self) -> u64 {
        let count = |node: &Node| {
            node.json(&["stat"]).as_array().into_iter().flatten().filter_map(|route| route["retries"].as_u64()).sum()
        };
        self.hosts[0].query::<u64>(count).await + self.hosts[1].query::<u64>(count).await
    }
}

/// Results of one phase.
struct Row {
    name: &'static str,
    stats: Stats,
    retried: u64,
    failover: Option<Duration>,
}

impl Row {
    /// Checks the limits for a fault, and prints `retries` if there were any.
    fn check_failover(&self, retries: &str) -> anyhow::Result<()> {
        check_failures(self.name, self.stats.failed, MAX_FAILED_REQUESTS)?;
        note_if_slow(&format!("{}: the slowest request", self.name), self.stats.max, MAX_LATENCY);
        note_if_slow(&format!("{}: failover", self.name), self.failover.unwrap_or_default(), MAX_LATENCY);
        step(if self.retried > 0 { retries } else { "no request was in flight there; the load continued" });
        Ok(())
    }
}

fn print_table(rows: &[Row]) {
    say!("\nResults at the client");
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_header(["", "requests", "failed", "retried", "p50 ms", "p99 ms", "max ms", "failover time"]);

    let ms = |time: Duration| format!("{:.1}", time.as_secs_f64() * 1000.0);
    for Row { name, stats, retried, failover } in rows {
        table.add_row([
            (*name).to_owned(),
            stats.requests.to_string(),
            stats.failed.to_string(),
            retried.to_string(),
            ms(stats.p50),
            ms(stats.p99),
            ms(stats.max),
            failover.map_or_else(|| "-".to_owned(), |time| format!("{} ms", ms(time))),
        ]);
    }

    let slow = SLOW_REQUEST.as_millis();
    say!("{table}");
    say!(
        "failover time: from the fault to the end of the last request that failed or took over {slow} ms; 0: none did"
    );
}

fn step(text: &str) {
    say!("  * {text}");
}

/// Even a short phase must last longer than the failover, so that there are requests to check after it.
fn observation_time(phase: Duration) -> Duration {
    phase.max(MAX_LATENCY * 2)
}

fn note_if_slow(subject: &str, time: Duration, usual: Duration) {
    if let Some(note) = slowness(subject, time, usual) {
        step(&note);
    }
}

fn slowness(subject: &str, time: Duration, usual: Duration) -> Option<String> {
    let seconds = time.as_secs_f64();
    (time > usual).then(|| format!("{subject}: took {seconds:.2} s, usually under {} s; {BUSY_HINT}", usual.as_secs()))
}

fn check_failures(subject: &str, failed: usize, limit: usize) -> anyhow::Result<()> {
    ensure!(failed <= limit, "{subject}: {failed} requests failed, the limit is {limit}; {BUSY_HINT}");
    Ok(())
}

/// Polls until the condition holds, and returns the elapsed time.
async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) -> anyhow::Result<Duration> {
    let start = Instant::now();
    while !condition().await {
        ensure!(start.elapsed() <= WAIT_TIMEOUT, "not within {WAIT_TIMEOUT:?}: {description}; {BUSY_HINT}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(start.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_phase_lasts_longer_than_the_failover() {
        assert!(observation_time(Duration::from_secs(1)) > MAX_LATENCY);
        assert_eq!(observation_time(Duration::from_secs(6)), Duration::from_secs(6));
    }

    #[test]
    fn exceeded_limit_is_reported_with_the_measured_value() {
        let limit = Duration::from_secs(7);
        assert!(slowness("down", limit, limit).is_none() && check_failures("baseline", 3, 3).is_ok());
        let late = slowness("detection", Duration::from_millis(7_250), limit).unwrap();
        let lost = check_failures("node killed", 4, 3).unwrap_err().to_string();
        assert_eq!(late, format!("detection: took 7.25 s, usually under 7 s; {BUSY_HINT}"));
        assert_eq!(lost, format!("node killed: 4 requests failed, the limit is 3; {BUSY_HINT}"));
    }
}
