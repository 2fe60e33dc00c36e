//! Sends requests through two agents, over connections that are opened, closed, half-closed and reset at random.
//!
//! Each response must carry the nonce of its request, and the agents must not leak resources. A seed determines the behavior of
//! clients and services. The order of threads is not reproducible, but the checks hold for every order.

mod counters;
mod http1;
mod http2;
mod spec;
mod tcp;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use starling_launcher::{Agent, Pair, PairPlan, metric};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::binary;
use crate::loopback::{Offer, Services, agent_failures, listen, start_pair};
use counters::Outcome;
use counters::{Counters, Kind, KindCounters, Session};

/// A connection counts as hanging if it neither ends nor begins a request for this long.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Requests before the first snapshot, so that it includes one-time allocations.
const WARM_UP_REQUESTS: u64 = 500;
/// Time in which idle connections and other cached resources must be released.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const GAUGES: [&str; 4] =
    ["starling_shard_tasks", "starling_local_connections", "starling_in_flight", "starling_tcp_open_connections"];
/// Memory growth of an agent in the second half of the run, in bytes. QUIC's stream state (1,000 streams per connection) grows for
/// a long time before it levels off, because it is reused and keeps its capacity.
const MAX_MEMORY_GROWTH: u64 = 8 << 20;
/// One in this many requests may fail only because it shared a connection with a faulty one.
const COLLATERAL_DIVISOR: u64 = 20;
/// At least one in this many requests of each kind must complete. Clients and services abort the others on purpose.
const COMPLETED_DIVISOR: u64 = 3;
/// Additional failures that are allowed, for small samples.
const TOLERANCE: u64 = 5;

/// Options of `starling-testbed churn`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct ChurnOptions {
    /// Number of requests, including TCP connections.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    pub requests: u64,
    /// Seed of the random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Concurrent connections.
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u16).range(1..=400))]
    pub connections: u16,
    /// Fail if the memory of an agent grows too much. Tests turn this off.
    #[arg(skip = true)]
    pub check_memory: bool,
}

/// Listeners of the caller's agent: HTTP/1.1, HTTP/2, HTTP/1.1 with protocol detection, opaque TCP, and a server-first protocol
/// with detection.
type Listeners = [SocketAddr; 5];

/// Runs the test. Panics if the mesh does not start.
#[track_caller]
pub fn run(plan: &ChurnOptions) -> ChurnReport {
    let counters = Arc::new(Counters::default());
    let (services, offers) = serve(&counters);
    let mut agents = start_pair(PairPlan::new(binary::starling()).expect("a mesh"), &offers);
    let listeners = ["http1", "http2", "detected", "tcp", "first"].map(|name| agents.listeners[name]);
    let started = Instant::now();
    let run_batch = |number: u64, requests: u64| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let seed = plan.seed.wrapping_mul(4).wrapping_add(number);
        runtime.block_on(run_clients(listeners, Arc::clone(&counters), requests, seed, plan.connections));
    };
    run_batch(0, WARM_UP_REQUESTS);
    let warm = Snapshot::when_idle(&agents, None);
    run_batch(1, plan.requests / 2);
    let half = Snapshot::when_idle(&agents, Some(&warm));
    run_batch(2, plan.requests - plan.requests / 2);
    let whole = Snapshot::when_idle(&agents, Some(&warm));
    let took = started.elapsed();
    let ended = agent_failures(&mut agents);
    drop(services);
    ChurnReport::new(plan, &counters, &[warm, half, whole], ended, took)
}

/// Sends `requests` requests over `connections` concurrent connections.
async fn run_clients(listeners: Listeners, counters: Arc<Counters>, requests: u64, seed: u64, connections: u16) {
    let left = Arc::new(AtomicU64::new(requests));
    let mut workers = JoinSet::new();
    for worker in 0..u64::from(connections) {
        let mut rng = StdRng::seed_from_u64(seed ^ worker.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (counters, left) = (KindCounters::new(Arc::clone(&counters), Kind::Http1), Arc::clone(&left));
        workers.spawn(async move {
            let progress = Arc::new(Notify::new());
            let mut session =
                Session { counters, left, progress: Arc::clone(&progress), rng: StdRng::seed_from_u64(rng.random()) };
            while session.left.load(Ordering::Relaxed) > 0 {
                let left = session.left.load(Ordering::Relaxed);
                let choice = rng.random_range(0..100);
                let stalled = async { while timeout(CONNECTION_TIMEOUT, progress.notified()).await.is_ok() {} };

                let hangs = tokio::select! {
                    () = session.run(listeners, choice) => false,
                    () = stalled => true,
                };
                if hangs {
                    session
                        .counters
                        .violation(format!("a connection of kind {choice} hangs; {left} requests are left"));
                }
            }
        });
    }
    workers.join_all().await;
}

impl Session {
    /// Opens one connection and uses it until it ends.
    async fn run(&mut self, listeners: Listeners, choice: u32) {
        let [http1, http2, detected, tcp, first] = listeners;
        let (to, kind) = match choice {
            0..35 => (http1, Kind::Http1),
            35..45 => (http2, Kind::Http1),
            45..55 => (detected, Kind::Http1),
            55..70 => (http1, Kind::Http2),
            70..80 => (http2, Kind::Http2),
            80..88 => (tcp, Kind::Tcp),
            88..94 => (first, Kind::ServerFirst),
            _ => (if choice.is_multiple_of(2) { http1 } else { http2 }, Kind::Upgrade),
        };
        self.counters = self.counters.of(kind);
        let stream = match TcpStream::connect(to).await {
            Ok(stream) => stream,
            // The agent has accepted the connection, and reset it before this task ran again. That is how a TCP
            // listener reports that it cannot reach the service.
            Err(error)
                if error.kind() == std::io::ErrorKind::ConnectionReset
                    && matches!(kind, Kind::Tcp | Kind::ServerFirst) =>
            {
                self.begin();
                return self.counters.failed(None, true);
            }
            Err(error) => {
                self.counters.violation(format!("the agent at {to} accepts no connection: {error}"));
                return tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        match kind {
            Kind::Http1 => http1::run_client(self, stream).await,
            Kind::Http2 => http2::run_client(self, stream).await,
            Kind::Tcp => tcp::run_client(self, stream, false).await,
            Kind::ServerFirst => tcp::run_client(self, stream, true).await,
            Kind::Upgrade => http1::run_upgrade_client(self, stream).await,
        }
    }
}

fn serve(counters: &Arc<Counters>) -> (Services, Vec<Offer>) {
    let counters = Arc::clone(counters);
    Services::start(move || async move {
        let [one, two, three, four] = std::array::from_fn(|_| Arc::clone(&counters));
        let http1 = listen(move |stream| http1::serve(stream, Arc::clone(&one))).await;
        let http2 = listen(move |stream| http2::serve(stream, Arc::clone(&two))).await;
        let tcp = listen(move |stream| tcp::serve(stream, Arc::clone(&three), false)).await;
        let first = listen(move |stream| tcp::serve(stream, Arc::clone(&four), true)).await;
        vec![
            Offer { name: "http1", protocol: "http", address: http1 },
            Offer { name: "http2", protocol: "http2", address: http2 },
            Offer { name: "detected", protocol: "detect", address: http1 },
            Offer { name: "tcp", protocol: "tcp", address: tcp },
            Offer { name: "first", protocol: "detect", address: first },
        ]
    })
}

/// Resources that an agent holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Resources {
    /// The agent reported all gauges. Otherwise the values are invalid.
    pub told: bool,
    /// Open files and sockets.
    pub descriptors: u64,
    /// Tasks of the shards: at least one per connection, stream and body.
    pub tasks: u64,
    /// Connections of local programs.
    pub connections: u64,
    /// Requests and connections to local services.
    pub in_flight: u64,
    /// Opaque TCP connections and upgraded connections.
    pub open_tcp: u64,
    /// Resident memory, in bytes.
    pub resident: u64,
}

/// Resources of both agents.
#[derive(Debug, Clone, Copy, Serialize)]
struct Snapshot {
    caller: Resources,
    server: Resources,
}

impl Snapshot {
    /// Waits until nothing has leaked since `before`. Without `before`, waits until the counts are stable.
    fn when_idle(agents: &Pair, before: Option<&Self>) -> Self {
        let start = Instant::now();
        let mut last = Self::now(agents);
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let now = Self::now(agents);
            let is_idle = match before {
                Some(before) => now.leaks(before).is_empty(),
                None => start.elapsed() > Duration::from_secs(8) && now.open() == last.open() && now.is_closed(),
            };
            if is_idle || start.elapsed() > SETTLE_TIMEOUT {
                return now;
            }
            last = now;
        }
    }

    fn now(agents: &Pair) -> Self {
        Self { caller: Resources::of(&agents.caller), server: Resources::of(&agents.server) }
    }

    fn open(&self) -> [u64; 4] {
        [self.caller.descriptors, self.caller.tasks, self.server.descriptors, self.server.tasks]
    }

    fn is_closed(&self) -> bool {
        [self.caller, self.server]
            .iter()
            .all(|resources| resources.told && resources.connections + resources.in_flight + resources.open_tcp == 0)
    }

    /// One message for each resource that has grown since `before`.
    fn leaks(&self, before: &Self) -> Vec<String> {
        let mut leaks = Vec::new();
        for (name, now, then) in [("caller", self.caller, before.caller), ("server", self.server, before.server)] {
            if !now.told {
                leaks.push(format!("the {name}'s agent does not report its gauges"));
            }
            let mut hold = |message: &str, now: u64, max: u64| {
                if now > max {
                    leaks.push(format!("the {name}'s agent holds {now} {message}, the limit is {max}"));
                }
            };
            hold("descriptors", now.descriptors, then.descriptors + 4);
            hold("tasks", now.tasks, then.tasks + 4);
            hold("connections of local programs", now.connections, 0);
            hold("requests in flight", now.in_flight, 0);
            hold("opaque TCP connections", now.open_tcp, 0);
        }
        leaks
    }
}

impl Resources {
    fn of(agent: &Agent) -> Self {
        let metrics = agent.node.get("/metrics").unwrap_or_default();
        let gauges = GAUGES.map(|name| metric(&metrics, name, &[]));
        let [tasks, connections, in_flight, open_tcp] = gauges.map(Option::unwrap_or_default);
        let descriptors =
            std::fs::read_dir(format!("/proc/{}/fd", agent.process.pid())).map_or(0, Iterator::count) as u64;
        let told = descriptors > 0 && gauges.iter().all(Option::is_some);
        Self { told, descriptors, tasks, connections, in_flight, open_tcp, resident: agent.process.resident() }
    }
}

/// Results of a run.
#[derive(Debug, Clone, Serialize)]
pub struct ChurnReport {
    /// Seed of the random choices.
    pub seed: u64,
    /// Requests started.
    pub asked: u64,
    /// Complete responses of the service, with the right nonce.
    pub answered: u64,
    /// Error responses of the mesh, by error code.
    pub refused: BTreeMap<String, u64>,
    /// Requests whose connection or stream failed.
    pub broken: u64,
    /// Requests that the client aborted.
    pub cut: u64,
    /// Refused or broken requests without a fault of their own: they shared a connection with a faulty one.
    pub collateral: u64,
    /// Started, completed and collateral requests, by kind of connection.
    pub kinds: BTreeMap<&'static str, [u64; 3]>,
    /// Requests that the services read completely, and incompletely.
    pub served: (u64, u64),
    /// Number of violated checks; must be 0.
    pub violations: u64,
    /// Messages of the first violations, and of leaks.
    pub told: Vec<String>,
    /// Resources of the caller's idle agent: after the warm-up, after half of the requests, and at the end.
    pub caller: [Resources; 3],
    /// Resources of the server's agent at the same times.
    pub server: [Resources; 3],
    /// Duration of the run.
    pub took: Duration,
}

impl ChurnReport {
    fn new(plan: &ChurnOptions, counters: &Counters, at: &[Snapshot; 3], ended: Vec<String>, took: Duration) -> Self {
        let (mut violations, mut told) = counters.violations();
        let mut others: Vec<String> = ended;
        others.extend(at[2].leaks(&at[0]));
        let (caller, server) = (at.each_ref().map(|census| census.caller), at.each_ref().map(|census| census.server));
        for (name, resources) in [("caller", caller), ("server", server)] {
            let growth = resources[2].resident.saturating_sub(resources[1].resident);
            if plan.check_memory && growth > MAX_MEMORY_GROWTH {
                others.push(format!("the {name}'s agent grew by {growth} bytes in the second half of all requests"));
            }
        }
        let counted = |outcome| counters.counted(outcome);
        let (asked, collateral) = (counted(Outcome::Started), counted(Outcome::Collateral));
        let of_kind = |kind: Kind| {
            let counts = [Outcome::Started, Outcome::Completed, Outcome::Collateral];
            (kind.name(), counts.map(|outcome| counters.counted_of(kind, outcome)))
        };
        let kinds = BTreeMap::from(Kind::ALL.map(of_kind));
        for (kind, [asked, answered, collateral]) in &kinds {
            if *collateral > asked / COLLATERAL_DIVISOR + TOLERANCE {
                others.push(format!("{collateral} of {asked} requests of {kind} failed without a fault of their own"));
            }
            if answered + TOLERANCE < asked / COMPLETED_DIVISOR {
                others.push(format!("only {answered} of {asked} requests of {kind} completed"));
            }
        }
        violations += others.len() as u64;
        told.extend(others);
        Self {
            seed: plan.seed,
            asked,
            answered: counted(Outcome::Completed),
            refused: counters.codes(),
            broken: counted(Outcome::Broken),
            cut: counted(Outcome::Cut),
            collateral,
            kinds,
            served: (counted(Outcome::Served), counted(Outcome::Unserved)),
            violations,
            told,
            caller,
            server,
            took,
        }
    }

    /// True if there were no violations.
    pub const fn passed(&self) -> bool {
        self.violations == 0
    }
}

impl fmt::Display for ChurnReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, asked, answered, broken, cut, collateral, served, violations, took, .. } = self;
        let refused: u64 = self.refused.values().sum();
        writeln!(f, "{asked} requests in {:.0} s, seed {seed}", took.as_secs_f64())?;
        writeln!(f, "completed {answered}, refused {refused}, broken {broken}, aborted by the client {cut}")?;
        writeln!(f, "collateral failures: {collateral}")?;
        for (kind, [asked, answered, collateral]) in &self.kinds {
            writeln!(f, "  {kind}: {asked} started, {answered} completed, {collateral} collateral failures")?;
        }
        writeln!(f, "read by the services: {} complete, {} truncated", served.0, served.1)?;
        for (code, count) in &self.refused {
            writeln!(f, "  {code}: {count}")?;
        }
        for (name, resources) in [("caller", &self.caller), ("server", &self.server)] {
            for (when, resources) in ["after warm-up", "at half", "at the end"].iter().zip(resources) {
                let Resources { descriptors, tasks, told: _, connections, in_flight, open_tcp, resident } = resources;
                let mib = *resident as f64 / f64::from(1 << 20);
                writeln!(
                    f,
                    "{name}'s agent {when}: {descriptors} descriptors, {tasks} tasks, {connections} connections, \
                     {in_flight} in flight, {open_tcp} of TCP, {mib:.1} MiB"
                )?;
            }
        }
        writeln!(f, "violations: {violations}")?;
        self.told.iter().try_for_each(|message| writeln!(f, "  {message}"))
    }
}
