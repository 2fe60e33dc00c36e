//! `starling demo`: three hosts on loopback under load, while a backend and then a host fail.
//!
//! Each agent and each service is a process of its own. The demo checks everything that it prints, and fails if a check does.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::{Mesh, Node, NodeConfig, Process, free_address, loopback_address};
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// Requests per second.
const RATE: u32 = 100;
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
/// If the mesh does not start, or exceeds a limit.
pub async fn run<T>(phase: Duration, stop: impl Future<Output = T>) -> anyhow::Result<Option<T>> {
    println!("Three hosts on loopback, each with its own starling node. No controller.\n");
    println!("  a: web     b: orders, stock     c: orders, stock");
    println!("  a request goes  web -> orders -> stock,  each step through the mesh over mutual TLS\n");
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

/// Also returns the address at which host a serves the dashboard.
fn create_hosts(mesh: &Mesh) -> anyhow::Result<([Host; 3], SocketAddr)> {
    // No default ports: another program, such as Docker or Serf, may listen on them on all addresses.
    let ips = [loopback_address()?, loopback_address()?, loopback_address()?];
    let seeds = ips.into_iter().map(free_address).collect::<Result<Vec<_>, _>>()?;
    let dashboard = free_address(ips[0])?;
    let create = |number: usize| {
        let ((name, calls), ip) = (HOSTS[number], ips[number]);
        let mut config = NodeConfig::new(name, &mesh.path(name), ip, &seeds);
        config.share_host().set("node.shards", 1).set("mesh.quic_port", i64::from(seeds[number].port()));
        config.set("mesh.gossip_port", i64::from(free_address(ip)?.port()));
        if number == 0 {
            config.set("admin.listen", dashboard.to_string());
        }
        let mut instances = Vec::new();
        for (service, next) in calls {
            let (address, listener) = (free_address(ip)?, free_address(ip)?);
            config.service(service, &address.to_string()).protocol("http").port(80);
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
        self.agent.take_if(|_| service.is_none());
        for instance in &mut self.instances {
            instance.process.take_if(|_| service.is_none_or(|name| name == instance.service.name));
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
    wait_until("the first response arrives", async || {
        let probe = Load::start(web, 20);
        tokio::time::sleep(Duration::from_millis(200)).await;
        probe.samples().iter().any(|sample| sample.result.is_ok())
    })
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
        println!("\nNo faults");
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
        println!("\nA backend fails: kill -9 of stock on host b");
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
        println!("\nA host fails: kill -9 of node c and its services");
        self.wait_until_selected("orders", "c").await?;
        let start = self.begin_phase().await;
        let fault = self.hosts[2].kill(None);
        let is_down = |node: &Node| node.state_of("c").as_deref() == Some("down");
        wait_until("node a lists c as down", async || self.hosts[0].query(is_down).await).await?;
        let down = fault.elapsed();
        check_time("until node c was listed down", down, MAX_DETECTION_TIME)?;
        step(&format!("gossip on a lists c as down after {:.1} s; routing did not wait for it", down.as_secs_f64()));
        let (row, samples) = self.end_phase("node killed", start, self.phase.saturating_sub(down), Some(fault)).await?;
        ensure!(has_served(&samples, "stock", "b", fault), "host b did not take over");
        row.check_failover("requests in flight at c were retried at b; the load continued")?;
        self.print_headline("", "host c does not respond").await?;
        Ok(row)
    }

    async fn restart_host(&mut self) -> anyhow::Result<Row> {
        println!("\nHost c restarts");
        let start = self.begin_phase().await;
        let recovery = self.restart(2, "host c serves again").await?;
        check_time("until host c was back in service", recovery, MAX_RECOVERY_TIME)?;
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
        let (name, restarted) = (HOSTS[host].0, Instant::now());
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
        let has_passed_end = async || self.load.samples().iter().any(|sample| sample.due >= end);
        wait_until("the requests in flight complete", has_passed_end).await?;
        // Requests complete out of order.
        tokio::time::sleep(MAX_LATENCY).await;
        let mut samples = self.load.samples();
        samples.retain(|sample| sample.due < end);
        let (stats, failover) = (Stats::since(&samples, start), fault.map(|fault| failover_time(&samples, fault)));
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
        check_time(&format!("{}: the slowest request", self.name), self.stats.max, MAX_LATENCY)?;
        check_time(&format!("{}: failover", self.name), self.failover.unwrap_or_default(), MAX_LATENCY)?;
        step(if self.retried > 0 { retries } else { "no request was in flight there; the load continued" });
        Ok(())
    }
}

fn print_table(rows: &[Row]) {
    println!("\nResults at the client");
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
    println!("{table}");
    println!(
        "failover time: from the fault to the end of the last request that failed or took over {slow} ms; 0: none did"
    );
}

fn step(text: &str) {
    println!("  * {text}");
}

/// Even a short phase must last longer than the failover, so that there are requests to check after it.
fn observation_time(phase: Duration) -> Duration {
    phase.max(MAX_LATENCY * 2)
}

fn check_time(subject: &str, time: Duration, limit: Duration) -> anyhow::Result<()> {
    let (time_s, limit_s) = (time.as_secs_f64(), limit.as_secs_f64());
    ensure!(time <= limit, "{subject}: took {time_s:.2} s, the limit is {limit_s:.2} s; {BUSY_HINT}");
    Ok(())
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

const TRACE_HEADER: &str = "traceparent";
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// On an idle machine, only a request that was affected by a fault takes longer.
const SLOW_REQUEST: Duration = Duration::from_millis(150);

/// An HTTP service without any knowledge of the mesh. It responds with its name and host, and the response of its upstream.
#[derive(Debug, Clone)]
pub struct Service {
    /// Service name in responses.
    pub name: String,
    /// Host name in responses.
    pub host: String,
    /// The upstream service, and the local agent's listener for it.
    pub next: Option<(String, SocketAddr)>,
}

impl Service {
    /// Serves until the process ends.
    pub async fn run(self, listen: SocketAddr) -> std::io::Result<()> {
        let listener = TcpListener::bind(listen).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            let service = self.clone();
            tokio::spawn(async move {
                let handler = service_fn(|request| service.respond(request));
                let _ =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), handler).await;
            });
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
        let mut body = json!({ "service": self.name, "host": self.host });
        let mut status = StatusCode::OK;
        if let Some((name, address)) = &self.next {
            match get(name, *address, request.headers().get(TRACE_HEADER), UPSTREAM_TIMEOUT).await {
                Ok(upstream) => body["upstream"] = upstream,
                Err(error) => {
                    status = StatusCode::BAD_GATEWAY;
                    body["error"] = format!("{name}: {error}").into();
                }
            }
        }
        let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
        *response.status_mut() = status;
        Ok(response)
    }
}

/// Requests `http://<name>.mesh/` with the given trace context, and parses the response as JSON.
async fn get(name: &str, address: SocketAddr, trace: Option<&HeaderValue>, timeout: Duration) -> anyhow::Result<Value> {
    let exchange = async {
        let stream = TcpStream::connect(address).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let mut request = Request::get("/").header("host", format!("{name}.mesh"));
        if let Some(trace) = trace {
            request = request.header(TRACE_HEADER, trace);
        }
        let (head, body) = sender.send_request(request.body(Empty::<Bytes>::new())?).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        ensure!(head.status.is_success(), "status {}: {}", head.status, String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    };
    tokio::time::timeout(timeout, exchange).await.map_err(|_| anyhow!("no response within {timeout:?}"))?
}

/// An open-loop load: requests are sent on schedule, without waiting for earlier ones. Stops on drop.
struct Load {
    samples: Arc<Mutex<Vec<Sample>>>,
    task: JoinHandle<()>,
}

impl Load {
    /// Sends `rate` requests per second to the service `web`.
    fn start(web: SocketAddr, rate: u32) -> Self {
        let samples = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&samples);
        let task = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
            loop {
                let (due, samples) = (ticks.tick().await.into_std(), Arc::clone(&shared));
                tokio::spawn(async move {
                    let result = get("web", web, None, CLIENT_TIMEOUT).await.map(Arc::new).map_err(drop);
                    samples.lock().push(Sample { due, latency: due.elapsed(), result });
                });
            }
        });
        Self { samples, task }
    }

    /// The completed requests, in the order of completion.
    fn samples(&self) -> Vec<Sample> {
        self.samples.lock().clone()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A completed request.
#[derive(Debug, Clone)]
struct Sample {
    /// Scheduled time of sending.
    due: Instant,
    /// From `due` to the end of the response.
    latency: Duration,
    /// Body of a successful response.
    result: Result<Arc<Value>, ()>,
}

impl Sample {
    /// Is this instance part of the call chain?
    fn was_served_by(&self, service: &str, host: &str) -> bool {
        let mut chain = std::iter::successors(self.result.as_deref().ok(), |body| body.get("upstream"));
        chain.any(|body| body["service"] == service && body["host"] == host)
    }
}

/// Counts and latency percentiles of requests.
#[derive(Debug)]
struct Stats {
    requests: usize,
    failed: usize,
    p50: Duration,
    p99: Duration,
    max: Duration,
}

impl Stats {
    /// Statistics of the requests that were due from `start` on.
    fn since(samples: &[Sample], start: Instant) -> Self {
        let selected = || samples.iter().filter(|sample| sample.due >= start);
        let mut latencies: Vec<Duration> = selected().map(|sample| sample.latency).collect();
        latencies.sort_unstable();
        let percentile = |percent| latencies.get(latencies.len().saturating_sub(1) * percent / 100).copied();
        let [p50, p99, max] = [50, 99, 100].map(|percent: usize| percentile(percent).unwrap_or_default());
        let failed = selected().filter(|sample| sample.result.is_err()).count();
        Self { requests: latencies.len(), failed, p50, p99, max }
    }
}

/// Time from `fault` to the end of the last failed or slow request; zero if there was none.
fn failover_time(samples: &[Sample], fault: Instant) -> Duration {
    let affected = samples.iter().filter(|sample| sample.result.is_err() || sample.latency > SLOW_REQUEST);
    affected.map(|sample| (sample.due + sample.latency).saturating_duration_since(fault)).max().unwrap_or_default()
}

/// Has this instance served a request that was due from `start` on?
fn has_served(samples: &[Sample], service: &str, host: &str, start: Instant) -> bool {
    samples.iter().any(|sample| sample.due >= start && sample.was_served_by(service, host))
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
        assert!(check_time("down", limit, limit).is_ok() && check_failures("baseline", 3, 3).is_ok());
        let late = check_time("detection", Duration::from_millis(7_250), limit).unwrap_err().to_string();
        let lost = check_failures("node killed", 4, 3).unwrap_err().to_string();
        assert_eq!(late, format!("detection: took 7.25 s, the limit is 7.00 s; {BUSY_HINT}"));
        assert_eq!(lost, format!("node killed: 4 requests failed, the limit is 3; {BUSY_HINT}"));
    }

    const MS: Duration = Duration::from_millis(1);

    /// A request that `stock` on this host has served, or a failed one.
    fn sample(due: Instant, latency_ms: u32, host: Option<&str>) -> Sample {
        let body = |host| json!({ "service": "web", "host": "a", "upstream": { "service": "stock", "host": host } });
        Sample { due, latency: latency_ms * MS, result: host.map(body).map(Arc::new).ok_or(()) }
    }

    #[test]
    fn response_names_the_host_of_each_service() {
        let sample = sample(Instant::now(), 1, Some("c"));
        assert!(sample.was_served_by("web", "a") && sample.was_served_by("stock", "c"));
        assert!(!sample.was_served_by("web", "c") && !sample.was_served_by("stock", "a"));
    }

    #[test]
    fn stats_count_requests_from_the_start_of_the_phase() {
        let start = Instant::now();
        let samples: Vec<_> = (0..100).map(|i| sample(start + i * 10 * MS, i + 1, (i != 50).then_some("b"))).collect();
        let stats = Stats::since(&samples, start);
        assert_eq!((stats.requests, stats.failed), (100, 1));
        assert_eq!((stats.p50, stats.p99, stats.max), (50 * MS, 99 * MS, 100 * MS));
        assert_eq!(Stats::since(&samples, start + 900 * MS).requests, 10);
        assert_eq!(Stats::since(&[], start).requests, 0);
    }

    #[test]
    fn failover_ends_with_the_last_failed_or_slow_request() {
        let start = Instant::now();
        let samples = [(0, 5, Some("b")), (100, 210, Some("c")), (120, 50, None), (400, 5, Some("c"))];
        let samples = samples.map(|(due, latency, host)| sample(start + due * MS, latency, host));
        let fault = start + 90 * MS;
        assert_eq!(failover_time(&samples, fault), 220 * MS);
        assert_eq!(failover_time(&samples[3..], fault), Duration::ZERO);
        assert!(has_served(&samples, "stock", "b", start));
        assert!(!has_served(&samples, "stock", "b", fault));
    }
}
