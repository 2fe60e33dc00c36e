//! Nodes with the real [`Quotas`] and [`Exchange`] in virtual time, and the scenarios that show the bound of a limit.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use starling_documents::DocumentName;
use starling_policy::Caller;
use starling_proto::mesh::v1::SavedQuotas;
use starling_proto::testing::sample;
use starling_proto::{Finding, Generation, HeaderList, NodeId, ServiceName, SpiffeId};

use crate::{
    Exchange, Member, QUOTA_KIND, Quota, QuotaBody, Quotas, Refusal, Request, ServiceQuota, max_minute_mean,
    max_of_amount, max_per_second,
};

/// Resolution of the virtual time, in milliseconds. The steps of the nodes are not aligned.
const TICK_MS: u64 = 10;
const TICKS_PER_SECOND: usize = 100;
/// Time until gossip counts a silent node as down, in milliseconds.
const DOWN_AFTER_MS: u64 = 3_000;
/// Time after which a message without acknowledgment fails, in milliseconds.
const SEND_TIMEOUT_MS: u64 = 2_000;
/// 2027-03-31T10:00:00Z
const EPOCH: Duration = Duration::from_hours(501_802);

pub(crate) fn read(spec: &Value) -> Result<Quota, Vec<Finding>> {
    Quota::read(
        &document_name("orders"),
        &QuotaBody { api_version: String::new(), secret: [7; 16], spec: spec.clone() },
    )
}

pub(crate) fn document_name(name: &str) -> DocumentName {
    DocumentName { kind: QUOTA_KIND.to_owned(), namespace: "shop".to_owned(), name: name.to_owned() }
}

pub(crate) fn orders() -> ServiceName {
    "orders.shop".parse().unwrap()
}

pub(crate) fn node_id(number: usize) -> NodeId {
    NodeId::from_bytes((number as u128).to_be_bytes())
}

pub(crate) fn request(caller: &ServiceName) -> Request<'_> {
    static NODE: LazyLock<SpiffeId> =
        LazyLock::new(|| SpiffeId::try_new("demo.example".parse().unwrap(), "host").unwrap());
    let caller = Caller::Service(caller);
    Request {
        caller,
        node: &NODE,
        method: b"GET",
        target: b"/",
        authority: b"orders.mesh",
        headers: HeaderList::EMPTY,
        port: 80,
        routed_from: None,
        is_mirrored: false,
        is_charged: false,
        can_wait: false,
    }
}

pub(crate) struct Node {
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) quota: Arc<ServiceQuota>,
    pub(crate) exchange: Exchange,
    /// Nodes on different sides do not reach each other.
    pub(crate) side: u8,
    /// Seconds that its clock is ahead.
    pub(crate) clock_offset: i64,
    pub(crate) offers: bool,
    is_running: bool,
    has_left: bool,
    generation: u32,
    /// Time at which it could last reach each node, in milliseconds.
    reached: Vec<u64>,
    next_step: Instant,
}

enum Event {
    Arrival { from: usize, to: usize, message: Bytes, sent: u64 },
    Sent { from: usize, to: usize, generation: u32, round_trip: Option<Duration> },
}

pub(crate) struct Mesh {
    pub(crate) nodes: Vec<Node>,
    /// Delay of a message, in milliseconds.
    pub(crate) delay: RangeInclusive<u64>,
    pub(crate) loss: f64,
    /// All messages so far, and their bytes.
    pub(crate) sent: (u64, u64),
    pub(crate) largest_message: usize,
    spec: Value,
    start: Instant,
    elapsed_ms: u64,
    events: BTreeMap<u64, Vec<Event>>,
    rng: SmallRng,
}

impl Mesh {
    /// Nodes that offer `orders.shop` with these limits, in a fast network without losses.
    pub(crate) fn new(nodes: usize, limits: &Value) -> Self {
        let mut mesh = Self::with_spec(nodes, json!({ "service": "orders", "limits": limits }), 1);
        mesh.wait(1.0);
        mesh
    }

    pub(crate) fn with_spec(nodes: usize, spec: Value, seed: u64) -> Self {
        let events = BTreeMap::new();
        let rng = SmallRng::seed_from_u64(seed);
        let start = Instant::now();
        let delay = 1..=1;
        let sent = (0, 0);
        let mut mesh =
            Self { nodes: vec![], delay, loss: 0.0, sent, largest_message: 0, spec, start, elapsed_ms: 0, events, rng };
        for number in 0..nodes {
            mesh.elapsed_ms = number as u64 * TICK_MS % 50;
            let node = mesh.new_node(number, SavedQuotas::default(), 0);
            mesh.nodes.push(node);
        }
        mesh.elapsed_ms = 40;
        mesh
    }

    fn new_node(&mut self, number: usize, saved: SavedQuotas, clock_offset: i64) -> Node {
        let now = self.now();
        let quotas = Arc::new(Quotas::new(node_id(number), self.rng.random(), saved, now, self.wall(clock_offset)));
        quotas.set_documents([(document_name("orders"), Ok(read(&self.spec).unwrap()))], |_| false, now);
        Node {
            quota: quotas.service(&orders()),
            exchange: Exchange::new(Arc::clone(&quotas)),
            next_step: quotas.next_step(now),
            quotas,
            side: 0,
            clock_offset,
            offers: true,
            is_running: true,
            has_left: false,
            generation: 1,
            reached: Vec::new(),
        }
    }

    pub(crate) fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.elapsed_ms)
    }

    fn wall(&self, offset: i64) -> Duration {
        Duration::from_secs(EPOCH.as_secs().saturating_add_signed(offset)) + Duration::from_millis(self.elapsed_ms)
    }

    pub(crate) fn set_limits(&mut self, limits: &Value) {
        self.spec["limits"] = limits.clone();
        let document = (document_name("orders"), Ok(read(&self.spec).unwrap()));
        self.nodes.iter().for_each(|node| node.quotas.set_documents([document.clone()], |_| false, self.now()));
    }

    pub(crate) fn crash(&mut self, number: usize) {
        self.nodes[number].is_running = false;
    }

    pub(crate) fn leave(&mut self, number: usize) {
        (self.nodes[number].is_running, self.nodes[number].has_left) = (false, true);
    }

    pub(crate) fn save(&self, number: usize) -> SavedQuotas {
        SavedQuotas::decode(&self.nodes[number].quotas.save(self.now()).concat()[..]).unwrap()
    }

    pub(crate) fn restart(&mut self, number: usize, saved: SavedQuotas) {
        let Node { generation, clock_offset, side, .. } = self.nodes[number];
        self.nodes[number] = Node { generation: generation + 1, side, ..self.new_node(number, saved, clock_offset) };
    }

    fn is_connected(&self, from: usize, to: usize) -> bool {
        let from = &self.nodes[from];
        let to = &self.nodes[to];
        from.is_running && to.is_running && from.side == to.side
    }

    pub(crate) fn send(&self, number: usize, request: &Request<'_>) -> Result<(), Refusal> {
        self.nodes[number].quota.check(request, self.now()).map(|admission| drop(admission.commit()))
    }

    /// Sends requests as proxies do: one that is undecided tries again at each step, for up to 2 s. `arrivals`: the tick and
    /// the node of each. Returns the number that passed.
    pub(crate) fn send_patiently(&mut self, request: &Request<'_>, arrivals: &[(usize, usize)]) -> usize {
        let mut waiting = arrivals.to_vec();
        let mut admitted = 0;

        for tick in 0_usize.. {
            waiting.retain(|(arrival, node)| {
                let Some(waited) = tick.checked_sub(*arrival).filter(|waited: &usize| waited.is_multiple_of(5)) else {
                    return true;
                };
                let result = self.send(*node, &Request { can_wait: waited < 2 * TICKS_PER_SECOND, ..*request });
                admitted += usize::from(result.is_ok());
                matches!(result, Err(Refusal::Undecided))
            });
            if waiting.is_empty() {
                break;
            }
            self.tick();
        }
        admitted
    }

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    pub(crate) fn wait(&mut self, seconds: f64) {
        (0..(seconds * TICKS_PER_SECOND as f64) as u64).for_each(|_| self.tick());
    }

    pub(crate) fn tick(&mut self) {
        self.elapsed_ms += TICK_MS;
        while let Some(due) = self.events.first_entry().filter(|first| *first.key() <= self.elapsed_ms) {
            due.remove().into_iter().for_each(|event| self.handle(event));
        }
        for number in 0..self.nodes.len() {
            let now = self.now();
            let node = &self.nodes[number];
            if !node.is_running || now < node.next_step {
                continue;
            }
            if node.reached.is_empty() || self.elapsed_ms % 500 < 50 {
                self.gossip(number);
            }
            let wall = self.wall(self.nodes[number].clock_offset);
            let node = &mut self.nodes[number];
            node.next_step = node.quotas.next_step(now);
            for (to, message) in node.exchange.tick(now, wall) {
                self.sent = (self.sent.0 + 1, self.sent.1 + message.len() as u64);
                self.largest_message = self.largest_message.max(message.len());
                let to = usize::try_from(u128::from_be_bytes(*to.as_bytes())).unwrap();
                let delay = self.rng.random_range(self.delay.clone());
                self.schedule(delay, Event::Arrival { from: number, to, message, sent: self.elapsed_ms });
            }
        }
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.events.entry(self.elapsed_ms + delay).or_default().push(event);
    }

    fn handle(&mut self, event: Event) {
        let now = self.now();
        match event {
            Event::Arrival { from, to, message, sent } => {
                let arrives = self.is_connected(from, to) && !self.rng.random_bool(self.loss);
                let delay = if arrives { self.rng.random_range(self.delay.clone()) } else { SEND_TIMEOUT_MS };
                if arrives {
                    _ = self.nodes[to].exchange.receive(node_id(from), message, now);
                }
                let round_trip = arrives.then(|| Duration::from_millis(self.elapsed_ms - sent + delay));
                self.schedule(delay, Event::Sent { from, to, generation: self.nodes[from].generation, round_trip });
            }
            Event::Sent { from, to, generation, round_trip } if self.nodes[from].generation == generation => {
                self.nodes[from].exchange.on_sent(node_id(to), round_trip);
            }
            Event::Sent { .. } => {}
        }
    }

    /// Gives a node its view of the members.
    fn gossip(&mut self, number: usize) {
        let mut reached = std::mem::take(&mut self.nodes[number].reached);
        reached.resize(self.nodes.len(), 0);
        let (may_run, service) =
            (["shop/*".parse().unwrap()].into_iter().collect::<starling_proto::ServicePatterns>(), orders());
        let mut members = BTreeMap::new();
        for (other, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.has_left) {
            if self.is_connected(number, other) {
                reached[other] = self.elapsed_ms;
            }
            let is_up = self.elapsed_ms < reached[other] + DOWN_AFTER_MS;
            let offers = (is_up && node.offers).then(|| service.clone()).into_iter().collect();
            let generation = Generation(node.generation);
            members.insert(node_id(other), Member { is_up, generation, may_run: may_run.clone(), offers });
        }
        self.nodes[number].reached = reached;
        self.nodes[number].exchange.set_members(members);
    }

    /// Sends requests at random times. `rate`: requests per second at a node, by second and node.
    pub(crate) fn load(&mut self, seconds: usize, rate: impl Fn(f64, usize) -> f64) -> Counts {
        let caller = "web.shop".parse().unwrap();
        let mut counts = Counts::default();
        for tick in 0..seconds * TICKS_PER_SECOND {
            self.tick();
            let mut admitted = 0;
            let mut refused = 0;
            for number in 0..self.nodes.len() {
                let mean = rate(tick as f64 / TICKS_PER_SECOND as f64, number) / TICKS_PER_SECOND as f64;
                let mut time = 0.0;
                while self.nodes[number].is_running && {
                    time -= (1.0 - self.rng.random::<f64>()).ln();
                    time < mean
                } {
                    *if self.send(number, &request(&caller)).is_ok() { &mut admitted } else { &mut refused } += 1;
                }
            }
            counts.admitted.push(admitted);
            counts.refused.push(refused);
        }
        counts
    }
}

/// Requests in each tick.
#[derive(Default)]
pub(crate) struct Counts {
    admitted: Vec<u32>,
    refused: Vec<u32>,
}

impl Counts {
    pub(crate) fn admitted(&self) -> u32 {
        self.admitted.iter().sum()
    }

    pub(crate) fn refused(&self) -> u32 {
        self.refused.iter().sum()
    }

    fn then(mut self, later: Self) -> Self {
        self.admitted.extend(later.admitted);
        self.refused.extend(later.refused);
        self
    }

    /// The highest rate in any period of this length.
    fn peak(&self, seconds: usize) -> f64 {
        let sums = self.admitted.windows(seconds * TICKS_PER_SECOND).map(|ticks| ticks.iter().sum::<u32>());
        f64::from(sums.max().unwrap()) / seconds as f64
    }

    /// The part of the limit that was not used while requests were refused.
    fn unused(&self) -> f64 {
        let seconds = |ticks: &[u32]| {
            ticks.chunks(TICKS_PER_SECOND).map(|second| f64::from(second.iter().sum::<u32>())).collect::<Vec<_>>()
        };
        let admitted = seconds(&self.admitted);
        let refused = seconds(&self.refused);
        let unused = admitted.iter().zip(refused).map(|(admitted, refused)| refused.min(LIMIT - admitted).max(0.0));
        unused.sum::<f64>() / LIMIT / admitted.len() as f64
    }
}

const LIMIT: f64 = 1_000.0;

/// Delays of a message, in milliseconds.
const SLOW: RangeInclusive<u64> = 50..=500;
const FAST: RangeInclusive<u64> = 1..=10;

/// 1 % of the messages are lost.
fn lossy_mesh(nodes: usize, delay: RangeInclusive<u64>, spec: Value, seed: u64) -> Mesh {
    let mut mesh = Mesh::with_spec(nodes, spec, seed);
    (mesh.delay, mesh.loss) = (delay, 0.01);
    mesh.wait(2.0);
    mesh
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn run(scenario: &str, mesh: &mut Mesh) -> Counts {
    let nodes = mesh.nodes.len();
    let all = nodes as f64;
    let fifth = nodes / 5;
    let harmonic: f64 = (1..=nodes).map(|rank| 1.0 / rank as f64).sum();
    let skewed = |part: f64| move |_, node: usize| part * LIMIT / (node + 1) as f64 / harmonic;
    let moving = |part: f64| {
        move |time: f64, node| {
            part * LIMIT * if node == (time / 10.0) as usize * 7 % nodes { 0.8 } else { 0.2 / (all - 1.0) }
        }
    };
    match scenario {
        "skewed, 30 %" => mesh.load(60, skewed(0.3)),
        "skewed, 80 %" => mesh.load(60, skewed(0.8)),
        "skewed, 105 %" => mesh.load(60, skewed(1.05)),
        "skewed, 200 %" => mesh.load(60, skewed(2.0)),
        "moving, 90 %" => mesh.load(60, moving(0.9)),
        "moving, 200 %" => mesh.load(60, moving(2.0)),
        "balanced, 80 %" => balanced(mesh, 0.8 * LIMIT),
        "balanced, 200 %" => balanced(mesh, 2.0 * LIMIT),
        "rush to 1000 %" => mesh.load(70, |time, _| LIMIT / all * if time < 10.0 { 0.02 } else { 10.0 }),
        "crash and join, 150 %" => {
            let even = |live: usize| 1.5 * LIMIT / live as f64;
            (fifth..2 * fifth).for_each(|node| mesh.leave(node));
            let counts = mesh.load(20, |_, _| even(nodes - fifth));
            (0..fifth).for_each(|node| mesh.crash(node));
            let counts = counts.then(mesh.load(20, |time, _| even(nodes - if time < 0.5 { fifth } else { 2 * fifth })));
            (fifth..2 * fifth).for_each(|node| mesh.restart(node, SavedQuotas::default()));
            counts.then(
                mesh.load(20, |time, node| if time < 0.5 && node < 2 * fifth { 0.0 } else { even(nodes - fifth) }),
            )
        }
        _ => unreachable!("{scenario}"),
    }
}

/// The load balancer of a single caller prefers other nodes every few tenths of a second.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn balanced(mesh: &mut Mesh, rate: f64) -> Counts {
    let nodes = mesh.nodes.len();
    let mut ranks: Vec<_> = (0..nodes).collect();
    let mut swap = |_| {
        ranks.swap(mesh.rng.random_range(..nodes), mesh.rng.random_range(..nodes));
        ranks.clone()
    };
    let ranks: Vec<_> = (0..60 * nodes).map(&mut swap).collect();
    // The shares of the better of two random choices.
    mesh.load(60, |time, node| {
        rate * (2 * ranks[(time * nodes as f64) as usize][node] + 1) as f64 / (nodes * nodes) as f64
    })
}

const SCENARIOS: [&str; 8] = [
    "skewed, 30 %",
    "skewed, 80 %",
    "skewed, 105 %",
    "skewed, 200 %",
    "moving, 90 %",
    "moving, 200 %",
    "rush to 1000 %",
    "crash and join, 150 %",
];

#[test]
fn bound_of_the_mean_over_a_minute_grows_with_many_nodes() {
    assert_eq!([4, 200].map(|nodes| format!("{:.0}", max_minute_mean(1_000, nodes))), ["1030", "1048"]);
}

fn check_rates(nodes: usize, delays: &[RangeInclusive<u64>], scenarios: &[&str], seeds: u64) {
    let max_second = max_per_second(1_000, nodes);
    let max_minute = max_minute_mean(1_000, nodes);

    let mut missed = Vec::new();
    let cases = delays.iter().flat_map(|delay| scenarios.iter().map(move |scenario| (delay, scenario)));
    for ((delay, scenario), seed) in sample(cases.flat_map(|case| (1..=seeds).map(move |seed| (case, seed)))) {
        let mut mesh = lossy_mesh(
            nodes,
            delay.clone(),
            json!({ "service": "orders", "limits": [{ "requests": 1_000, "per": "second" }] }),
            seed,
        );
        let counts = run(scenario, &mut mesh);
        let second = counts.peak(1);
        let minute = counts.peak(60);
        let unused = counts.unused() * 100.0;
        let [messages, bytes] = [mesh.sent.0, mesh.sent.1].map(|sum| sum * 1_000 / mesh.elapsed_ms / nodes as u64);
        let line = format!(
            "{nodes} nodes, {delay:?} ms, {scenario}, seed {seed}: second {second}, minute {minute:.0}, unused {unused:.1} %, \
             {messages} messages and {bytes} bytes a second"
        );
        println!("{line}");
        if second > max_second * 1.01 || minute > max_minute || unused > 8.0 {
            missed.push(line);
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn rate_of_5_nodes_keeps_its_bound() {
    check_rates(5, &[SLOW, FAST], &SCENARIOS, 3);
    check_rates(5, &[FAST], &["balanced, 80 %", "balanced, 200 %"], 1);
}

#[test]
fn rate_of_20_nodes_keeps_its_bound() {
    check_rates(20, &[SLOW, FAST], &SCENARIOS, 1);
}

#[test]
#[ignore = "takes minutes; `.ci/extended sim` runs it"]
fn rate_of_200_nodes_keeps_its_bound() {
    check_rates(200, &[SLOW], &["rush to 1000 %", "moving, 200 %", "crash and join, 150 %"], 1);
}

#[test]
fn small_rate_is_hardly_exceeded_on_average() {
    for (limit, load) in [(20, 1.1), (20, 1.5), (100, 1.05), (100, 1.2)] {
        let mut mesh = Mesh::new(3, &json!([{ "requests": limit, "per": "second" }]));
        let admitted = mesh.load(120, |_, _| f64::from(limit) * load / 3.0).admitted();
        assert!(admitted * 100 <= 103 * 120 * limit, "{admitted} at {load} times {limit}");
    }
}

#[test]
fn load_balancer_below_the_limit_causes_few_refusals() {
    let spec = json!({ "service": "orders", "limits": [{ "requests": 1_000, "per": "second" }] });
    let counts = balanced(&mut lossy_mesh(5, FAST, spec, 1), 0.8 * LIMIT);
    assert!(counts.refused() * 200 < counts.admitted(), "{}", counts.refused());
}

#[test]
fn sides_of_a_partition_get_their_parts() {
    for (partition, parts) in [("Majority", 1.4), ("Share", 1.0), ("Full", 2.0)] {
        let limits = json!([{ "requests": 1_000, "per": "second" }]);
        let mut mesh = lossy_mesh(5, SLOW, json!({ "service": "orders", "partition": partition, "limits": limits }), 1);
        let rate = |mesh: &mut Mesh| {
            mesh.load(8, |_, _| 600.0);
            f64::from(mesh.load(20, |_, _| 600.0).admitted()) / 20.0 / LIMIT
        };
        rate(&mut mesh);
        mesh.nodes[3..].iter_mut().for_each(|node| node.side = 1);
        let apart = rate(&mut mesh);
        mesh.nodes[3..].iter_mut().for_each(|node| node.side = 0);
        let healed = rate(&mut mesh);
        assert!((apart - parts).abs() < 0.03 * parts && (healed - 1.0).abs() < 0.03, "{partition}: {apart}, {healed}");
    }
}

/// Random arrivals of `requests` requests within `ticks`, at some of the nodes.
fn scattered(mesh: &mut Mesh, requests: usize, ticks: usize) -> Vec<(usize, usize)> {
    let nodes = mesh.nodes.len();
    let busy = mesh.rng.random_range(1..=nodes);

    // The other nodes join at the end, when the busy ones expect to have the rest to themselves.
    let mut arrival = |number: usize| {
        let node = mesh.rng.random_range(..if number < requests / 2 { busy } else { nodes });
        (number * ticks / requests + mesh.rng.random_range(..5_usize), node)
    };
    (0..requests).map(&mut arrival).collect()
}

#[test]
fn amount_keeps_its_bound_and_is_used_up() {
    let caller = "web.shop".parse().unwrap();
    let mut missed = Vec::new();

    for seed in sample(0..240) {
        let nodes = [2, 4, 5, 12][seed % 4];
        let amount = [1, 10, 37, 100, 1_000][seed / 4 % 5];
        let ticks = [1, 30, 300][seed / 20 % 3];
        let delay = [FAST, 20..=100][seed / 60 % 2].clone();
        let requests = [amount, 6 * amount][seed / 120];

        let spec = json!({ "service": "orders", "limits": [{ "requests": amount, "per": "day" }] });
        let mut mesh = Mesh::with_spec(nodes, spec, seed as u64);
        mesh.delay = delay.clone();
        mesh.wait(2.0);

        let arrivals = scattered(&mut mesh, requests, ticks);
        let admitted = mesh.send_patiently(&request(&caller), &arrivals);
        // With many nodes or slow reports, the last requests of a rush stop waiting before the shares have reached them.
        let least = if nodes > 5 || delay != FAST { amount - amount * 3 / 100 } else { amount };
        if !(least as u64..=max_of_amount(amount as u64, nodes)).contains(&(admitted as u64)) {
            missed.push(format!("{nodes} nodes, {delay:?} ms, {requests} in {ticks} ticks: {admitted} of {amount}"));
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn large_amount_is_used_up_and_hardly_exceeded_by_requests_that_cannot_wait() {
    let mut missed = Vec::new();
    let meshes = [(5, SLOW), (20, SLOW), (5, FAST), (20, FAST)];
    let cases = ["skewed, 200 %", "moving, 200 %", "rush to 1000 %"]
        .map(|scenario| meshes.clone().map(|mesh| (scenario, mesh)));

    for (scenario, (nodes, delay)) in sample(cases.into_iter().flatten()) {
        let spec = json!({ "service": "orders", "limits": [{ "requests": 20_000, "per": "day" }] });
        let admitted = run(scenario, &mut lossy_mesh(nodes, delay.clone(), spec, 1)).admitted();

        let line = format!("{nodes} nodes, {delay:?} ms, {scenario}: {admitted}");
        println!("{line}");
        if !(20_000..=20_100).contains(&admitted) {
            missed.push(line);
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
