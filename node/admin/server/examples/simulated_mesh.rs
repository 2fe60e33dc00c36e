//! The dashboard of a simulated mesh: each node has a real history, fed with invented traffic.
//!
//! `simulated_mesh [--nodes 500] [--services 1500] [--no-traffic]` prints the address of the dashboard. Four minutes before
//! the start a host has crashed, and the third service fails since then. In a mesh of one node its program has stopped.
//!
//! `simulated_mesh --measure` prints the time of `stat --mesh` and the CPU cost of ten dashboards. Use an optimized build.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use parking_lot::Mutex;
use prost::Message as _;
use starling_admin_server::{LIVE_SECONDS, Members, MeshView, dashboard_files, mesh_routes, serve_routes};
use starling_dashboard::{BackendView, PageQuery, RuleView, View};
use starling_history::counts::{BUCKETS, upper_edge};
use starling_history::{
    Catalog, Counts, Endpoint, EndpointId, Event, EventKind, History, Instance, Member, MemberState, Pair, Query,
    Report, RouteId, Sample, UNKNOWN,
};
use starling_proto::mesh::v1::{CounterUsage, LimitUsage, QuotaUsage};
use starling_proto::{ErrorCode, Protocol};
use tokio::runtime::{Builder, Handle};

/// The services of each namespace. Each calls three later ones.
const NAMES: &str = "api web orders catalog db search gateway queue index importer exporter rules audit batch events \
                     stream lookup mirror feed quota admin hooks score router archive render export report signer token";
const NAMESPACES: &str = "shop ads auth billing cards chat claims content crm data";
/// Indexes of the service that fails, of one that speaks TCP, and of one whose caller a policy refuses.
const FAILING: usize = 2;
const DATABASE: usize = 4;
const REFUSED: usize = 7;
/// Age of the traffic and of the fault at the start, in seconds.
const TRAFFIC_AGE: u64 = 660;
const FAULT_AGE: u64 = 240;
/// Traffic is recorded once in this many seconds, so that 500 nodes take little CPU time.
const STEP: u64 = 10;

static EDGES: LazyLock<Vec<u64>> = LazyLock::new(|| (0..BUCKETS).map(upper_edge).collect());

#[derive(Clone, Copy)]
struct Options {
    nodes: usize,
    services: usize,
    has_traffic: bool,
    latency: Duration,
    /// Number of nodes that never respond.
    hanging: usize,
}

struct Node {
    history: History,
    /// The last second in the history.
    second: u64,
    /// Each route with the index of the called service.
    routes: Vec<(RouteId, usize)>,
    instances: Vec<Instance>,
    /// Start of the fault, in Unix seconds.
    fault: u64,
    /// The error of the failing service, and its share in percent.
    failure: (ErrorCode, u64),
}

impl Node {
    /// Records the traffic since the last call.
    fn advance(&mut self, now: u64) {
        for second in (self.second + 1..=now).filter(|second| second % STEP == 0 || *second == now) {
            let samples = self.routes.iter().map(|(id, service)| {
                let (protocol, open) = if *service == DATABASE { (Protocol::Tcp, 9) } else { (Protocol::Http, 0) };
                let counts = if second % STEP == 0 { self.traffic(*service, second) } else { Counts::default() };
                Sample { id, protocol, counts, overdue: Vec::new(), left_early: 0, open, waiting: 0 }
            });
            let samples: Vec<_> = samples.collect();
            self.history.tick(second, samples);
        }
        self.second = self.second.max(now);
    }

    /// The calls of a service through this node in the [`STEP`] from `second`.
    fn traffic(&self, service: usize, second: u64) -> Counts {
        let seed = service as u64;
        let calls = (20 + seed * 37 % 60 + (second / STEP + seed).pow(2) % 7) * STEP;
        let bytes = Counts { bytes_in: calls * 300, bytes_out: calls * 2_000, ..Counts::default() };
        if service == DATABASE {
            return Counts { connections: STEP, ..bytes };
        }

        let (code, errors) = match service {
            FAILING if second >= self.fault => (self.failure.0, calls * self.failure.1 / 100),
            REFUSED => (ErrorCode::Denied, calls),
            _ => (ErrorCode::Overloaded, 0),
        };

        let median = (3 + seed * 7 % 20) * if errors > 0 { 2 } else { 1 };
        let bucket = |millis: u64| EDGES.partition_point(|edge| *edge < millis * 1_000_000) as u64;
        let slow = calls / 10;
        let slowest = calls.div_ceil(50);
        let latency = [(median, calls - slow - slowest), (median * 2, slow), (median * 4, slowest)];
        Counts {
            requests: calls,
            failed: if code.status() >= 500 { errors } else { 0 },
            errors: Counts::pairs((errors > 0).then_some((code.number().into(), errors))),
            latency: Counts::pairs(latency.map(|(millis, count)| (bucket(millis), count))),
            ..bytes
        }
    }

    fn respond(&mut self, query: Bytes, is_own: bool) -> Result<Bytes, String> {
        let query = Query::parse(query).ok_or("the query is malformed")?;
        if query.quotas.is_some() {
            return Ok(Report { quota_usage: Some(quota_usage()), ..Report::default() }.encode_to_vec().into());
        }
        self.advance(query.now);
        let mut report = self.history.report(&query, is_own);
        if query.series.is_none() {
            report.instances.clone_from(&self.instances);
        }
        for route in &mut report.routes {
            route.is_ingress = route.id.pair.source == UNKNOWN;
            route.is_plaintext = route.is_ingress;
            if route.refused.is_some() {
                "shop/queue".clone_into(&mut route.refused_by);
            }
        }
        Ok(report.encode_to_vec().into())
    }
}

/// The mesh as node `n0` queries it.
struct SimulatedMesh {
    catalog: Catalog,
    /// Nodes that are up and do not hang.
    nodes: BTreeMap<String, Arc<Mutex<Node>>>,
    latency: Duration,
    /// Members with a latency run on another thread, so that the CPU time of the asking side can be measured.
    runtime: Handle,
}

impl SimulatedMesh {
    fn new(options: Options, runtime: Handle) -> Self {
        let now = unix_seconds();
        let node_name = |index: usize| format!("n{index}");
        let start = now - TRAFFIC_AGE;
        let fault = (now - FAULT_AGE) / STEP * STEP;
        let hosts = |service: usize| [service % options.nodes, (service + 1) % options.nodes];
        let crashed = (options.has_traffic && options.nodes > FAILING).then_some(FAILING);
        let failure = if crashed.is_some() { (ErrorCode::Overloaded, 8) } else { (ErrorCode::UpstreamConnect, 100) };

        let mut catalog = Catalog { mesh: "corp.example".to_owned(), node: node_name(0), ..Catalog::default() };
        catalog.is_captured = Some(options.has_traffic);
        let mut nodes = Vec::new();
        for index in 0..options.nodes {
            let (state, since) =
                if crashed == Some(index) { (MemberState::Down, fault) } else { (MemberState::Alive, start) };
            let member = Member {
                zone: ["east", "west", "north"][index % 3].to_owned(),
                state,
                since,
                address: format!("10.8.{}.{}", index / 250, index % 250 + 1),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                load: ((index * 37 + 20) % 70) as f64 / 100.0,
                certificate: now + 500_000,
                flapping: false,
            };
            catalog.members.insert(node_name(index), member);
            let history = History::new(start, 32 << 20);
            nodes.push(Node { history, second: start, routes: Vec::new(), instances: Vec::new(), fault, failure });
        }

        for service in 0..options.services {
            let name = service_name(service);
            let entry = catalog.services.entry(name.clone()).or_default();
            (entry.protocol, entry.port) = if service == DATABASE { ("tcp".into(), 5432) } else { ("http".into(), 80) };
            let caller = caller(service);
            let pair = Pair::new(&caller.map_or_else(|| UNKNOWN.to_owned(), service_name), &name);
            for (client, server) in hosts(caller.unwrap_or(0)).into_iter().zip(hosts(service)) {
                if crashed != Some(server) {
                    entry.endpoints.insert(EndpointId::of_node(&node_name(server)), Endpoint::Ready);
                }
                let address = format!("127.0.0.1:{}", 8000 + service);
                let instance =
                    Instance { service: name.clone(), address, in_flight: 3, limit: 24, ..Instance::default() };
                if !nodes[server].instances.contains(&instance) {
                    nodes[server].instances.push(instance);
                }
                if options.has_traffic {
                    for (node, inbound) in [(client, false), (server, true)] {
                        nodes[node].routes.push((RouteId { pair: pair.clone(), inbound }, service));
                    }
                }
            }
        }

        if let Some(index) = crashed {
            let lost: Vec<_> = nodes[index].instances.iter().map(|instance| &*instance.service).collect();
            let node = node_name(index);
            let lost = lost.join(" ");
            let event = Event::new(fault * 1_000, EventKind::MemberDown, &node, &lost, format!("host {node} is down"));
            nodes[0].history.add_event(event);
        }

        let responds = |index: usize| crashed != Some(index) && (index % 20 != 19 || index / 20 >= options.hanging);
        let nodes = nodes.into_iter().enumerate().filter(|(index, _)| responds(*index)).map(|(index, mut node)| {
            node.advance(now);
            (node_name(index), Arc::new(Mutex::new(node)))
        });
        Self { catalog, nodes: nodes.collect(), latency: options.latency, runtime }
    }
}

#[async_trait]
impl Members for SimulatedMesh {
    fn now(&self) -> u64 {
        unix_seconds()
    }

    fn catalog(&self) -> Catalog {
        self.catalog.clone()
    }

    /// The failing service has a canary and a mirror.
    fn rules(&self, service: &str) -> Vec<RuleView> {
        let backend = |(version, role, share, usable, requests, failed): (&str, _, _, _, _, _)| {
            let name = service.replacen('.', &format!("-{version}."), 1);
            BackendView { id: name.clone(), name, role, share, endpoints: 1, usable, requests, failed }
        };
        let backends = [
            ("v1", "backend", 0.95, 1, 9_800, 0),
            ("v2", "backend", 0.05, 0, 200, 50),
            ("next", "mirror", 0.1, 1, 1_000, 0),
        ];
        let route = "HTTPRoute shop/orders".to_owned();
        let conditions = "header x-test = <b>".to_owned();
        let rule = RuleView { route, conditions, filters: Vec::new(), backends: backends.map(backend).into() };
        if service == service_name(FAILING) { vec![rule] } else { Vec::new() }
    }

    /// The failing service has a quota.
    fn quota_nodes(&self, service: &str) -> Vec<String> {
        if service == service_name(FAILING) { vec![self.catalog.node.clone()] } else { Vec::new() }
    }

    async fn query(&self, node: &str, query: Bytes) -> Result<Bytes, String> {
        let Some(member) = self.nodes.get(node).cloned() else { return std::future::pending().await };
        let is_own = node == self.catalog.node;
        let latency = self.latency;
        if latency.is_zero() {
            // Real members work in parallel. Here their time must not count against the deadline of the query.
            tokio::time::pause();
            let response = member.lock().respond(query, is_own);
            tokio::time::resume();
            return response;
        }
        let response = self.runtime.spawn(async move {
            tokio::time::sleep(latency).await;
            member.lock().respond(query, is_own)
        });
        response.await.map_err(|error| error.to_string())?
    }
}

fn quota_usage() -> QuotaUsage {
    let counter = |(key, name, admitted, refused, used): (_, &str, _, _, _)| CounterUsage {
        requests: None,
        key,
        name: name.to_owned(),
        admitted,
        refused,
        used,
    };
    let counters = [(3, "jobs.batch", 20.0, 31.0, 81_204), (4, "web.shop", 2.5, 0.0, 1_000)].map(counter).into();
    let quota = "shop/orders".to_owned();
    let name = "<b>daily".to_owned();
    let per = "day".to_owned();
    let limit = LimitUsage {
        quota,
        name,
        per,
        requests: 100_000,
        resets_in: 7 * 3_600,
        counters,
        part: 1.0,
        ..LimitUsage::default()
    };
    QuotaUsage { limits: vec![limit] }
}

fn unix_seconds() -> u64 {
    jiff::Timestamp::now().as_second().cast_unsigned()
}

fn service_name(index: usize) -> String {
    let [names, namespaces] = [NAMES, NAMESPACES].map(|text| text.split(' ').collect::<Vec<_>>());
    let name = names[index % names.len()];
    let namespace = index / names.len();
    match (namespaces[namespace % namespaces.len()], namespace / namespaces.len()) {
        (namespace, 0) => format!("{name}.{namespace}"),
        (namespace, round) => format!("{name}.{namespace}{round}"),
    }
}

/// Clients of an ingress call the first service. The first of each other namespace is called by the namespace before.
fn caller(service: usize) -> Option<usize> {
    let size = NAMES.split(' ').count();
    match service % size {
        0 => service.checked_sub(size),
        index => Some(service - index + (index - 1) / 3),
    }
}

/// A view that frees its old results, as that of an agent does.
fn mesh_view(options: Options, members: &Handle) -> Arc<MeshView> {
    // Each thread has its own heap, so the histories of the members do not fragment that of the asking side.
    let members = members.clone();
    let mesh = std::thread::spawn(move || SimulatedMesh::new(options, members)).join().expect("it does not panic");
    let view = Arc::new(MeshView::new(Arc::new(mesh)));
    let weak = Arc::downgrade(&view);
    tokio::spawn(async move {
        while weak.upgrade().map(|view| view.sweep()).is_some() {
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
    });
    view
}

async fn measure_stat(options: Options, members: &Handle) {
    for hanging in [0, 20] {
        let view = mesh_view(Options { hanging, ..options }, members);
        for query in ["first", "second"] {
            // The result of the query before has expired by then.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let began = Instant::now();
            let stats = view.mesh(LIVE_SECONDS).await.stats();
            let elapsed = began.elapsed().as_millis();
            let calls = stats.calls.len();
            let missing = stats.missing.len();
            let nodes = options.nodes;
            println!(
                "stat of {nodes} nodes, {hanging} hang, {query} query: {elapsed} ms, {calls} calls, {missing} missing"
            );
        }
    }
}

async fn measure_dashboards(options: Options, members: &Handle) {
    let view = mesh_view(options, members);
    let dashboards = [
        (View::Summary, ""),
        (View::Map, ""),
        (View::Map, "failing"),
        (View::Map, ".shop"),
        (View::Services, ""),
        (View::Services, "api"),
        (View::Service, "orders.shop"),
        (View::Service, "api.shop"),
        (View::Members, ""),
        (View::Policy, ""),
    ];
    let began = Instant::now();
    let cpu_before = thread_cpu_seconds();
    let polls = dashboards.map(|(kind, q)| {
        let view = Arc::clone(&view);
        let query = PageQuery { view: kind, q: q.to_owned(), range: 600 };
        tokio::spawn(async move {
            while began.elapsed() < Duration::from_mins(1) {
                view.page(query.clone()).await;
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        })
    });
    for poll in polls {
        poll.await.expect("a dashboard does not panic");
    }
    let share = (thread_cpu_seconds() - cpu_before) / began.elapsed().as_secs_f64();
    println!("ten dashboards: {:.2} % of a core (limit: 2 %)", share * 100.0);
}

fn thread_cpu_seconds() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_THREAD).expect("Linux counts the CPU time of threads");
    (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut options = Options { nodes: 500, services: 1_500, has_traffic: true, latency: Duration::ZERO, hanging: 0 };
    let mut arguments = std::env::args().skip(1);
    let mut measures = false;
    while let Some(argument) = arguments.next() {
        let mut count = || arguments.next().unwrap_or_default().parse::<std::num::NonZeroUsize>().map(usize::from);
        match &*argument {
            "--nodes" => options.nodes = count()?,
            "--services" => options.services = count()?,
            "--no-traffic" => options.has_traffic = false,
            "--measure" => measures = true,
            _ => return Err("usage: simulated_mesh [--nodes N] [--services N] [--no-traffic] [--measure]".into()),
        }
    }

    let runtime = Builder::new_current_thread().enable_time().build()?;
    let members = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));

    if measures {
        let options = Options { latency: Duration::from_millis(20), ..options };
        // First, or the CPU time would include freeing an earlier mesh.
        measure_dashboards(options, &members).await;
        measure_stat(options, &members).await;
        return Ok(());
    }
    let view = mesh_view(options, &members);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}/", listener.local_addr()?);
    serve_routes(listener, dashboard_files().merge(mesh_routes(move || Arc::clone(&view)))).await;
    Ok(())
}
