//! Simulation of backends and callers on virtual time, from a seed: compares load-balancing policies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use starling_balancing::{Cluster, Clusters, LoadMeter, Outcome, Pick, Timeline};
use starling_proto::mesh::v1;
use starling_proto::testing::endpoint;
use starling_proto::{Balance, Endpoint, RouteSettings, ServiceName};

/// Load-balancing policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Chooser {
    Load,
    LeastRequest,
    Random,
    RoundRobin,
    /// The backend with the fewest requests of this caller, in rotation (`leastconn`).
    LeastConnections,
    /// Knows all at all times.
    Oracle,
}

/// Distribution of the work of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spread {
    Exponential,
    /// All alike.
    None,
    /// One of twenty is ten times as long.
    Mixed,
    /// One of two hundred is two hundred times as long.
    Exports,
    /// Log-normal, with a standard deviation of 0.6 of the logarithm: the 99th percentile is 3.4 times the mean.
    LogNormal,
}

impl Spread {
    /// The work of one request, where 1 is the mean.
    fn draw(self, rng: &mut impl Rng) -> f64 {
        let lot = rng.random::<f64>();
        match self {
            Self::Exponential => -(1.0 - lot).ln(),
            Self::None => 1.0,
            Self::Mixed => (if lot < 0.05 { 10.0 } else { 1.0 }) / 1.45,
            Self::Exports => (if lot < 0.005 { 200.0 } else { 1.0 }) / 1.995,
            Self::LogNormal => {
                let normal = (-2.0 * (1.0 - lot).ln()).sqrt() * (std::f64::consts::TAU * rng.random::<f64>()).cos();
                (0.6 * normal - 0.18).exp()
            }
        }
    }
}

/// Parameters of a simulation; times in seconds.
#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    pub(crate) cores: Vec<usize>,
    pub(crate) discipline: Discipline,
    pub(crate) callers: usize,
    /// Share of the capacity that antagonists leave.
    pub(crate) load: f64,
    /// Mean work of a request,
    pub(crate) work: f64,
    /// and how it varies.
    pub(crate) spread: Spread,
    /// Backends that are slowed at any time,
    pub(crate) slowed: usize,
    /// to this,
    pub(crate) slowed_to: f64,
    /// each for this long.
    pub(crate) slowed_for: f64,
    /// From a caller to a backend, and back.
    pub(crate) delay: f64,
    /// Backends, the first ones, in the zone of the callers; 0: zones make no difference.
    pub(crate) home: usize,
    /// Do backends tell a limit, of four requests a core?
    pub(crate) limits: bool,
    /// Is a second backend asked where the first is slow?
    pub(crate) hedge: bool,
    /// Do backends tell of their load at all?
    pub(crate) tells: bool,
    pub(crate) warm_up: f64,
    pub(crate) seconds: f64,
    pub(crate) seed: u64,
}

impl Default for Scenario {
    /// The experiment of Prequal (NSDI'24, section 5) in small: 20 backends of 2 to 10 cores at 0.9 of their capacity, a quarter of
    /// them slowed to a third by others on their hosts, each for five seconds.
    fn default() -> Self {
        Self {
            cores: (0..20).map(|n| [2, 4, 4, 6, 10][n % 5]).collect(),
            discipline: Discipline::Sharing,
            callers: 20,
            load: 0.9,
            work: 0.01,
            spread: Spread::Exponential,
            slowed: 5,
            slowed_to: 0.35,
            slowed_for: 5.0,
            delay: 0.000_2,
            home: 0,
            limits: false,
            hedge: false,
            tells: true,
            warm_up: 5.0,
            seconds: 25.0,
            seed: 1,
        }
    }
}

impl Scenario {
    /// Requests a second that make its load.
    fn rate(&self) -> f64 {
        let cores: usize = self.cores.iter().sum();
        let slowed_share = self.slowed as f64 / self.cores.len() as f64;
        self.load * cores as f64 * (1.0 - slowed_share * (1.0 - self.slowed_to)) / self.work
    }
}

/// How a backend schedules requests on its cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Discipline {
    /// All are worked on at once, each with its share.
    Sharing,
    /// Each core works on one request; the others wait in the order in which they came.
    Queue,
}

/// A simulated backend. Time and work are in seconds; an undisturbed core does one second of work per second.
#[derive(Debug)]
struct Backend {
    cores: usize,
    discipline: Discipline,
    /// The share of each core that antagonists leave.
    speed: f64,
    /// Work done for each request that is being worked on since the beginning.
    done: f64,
    at: f64,
    /// When each ends (in `done`) and which it is.
    working: BinaryHeap<Reverse<(Ordered, usize)>>,
    waiting: VecDeque<(f64, usize)>,
    /// Changes with what would make an earlier answer to `next` wrong.
    version: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Ordered(f64);

impl Eq for Ordered {}

impl PartialOrd for Ordered {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Ordered {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl Backend {
    fn new(cores: usize, discipline: Discipline) -> Self {
        let working = BinaryHeap::new();
        let waiting = VecDeque::new();
        Self { cores, discipline, speed: 1.0, done: 0.0, at: 0.0, working, waiting, version: 0 }
    }

    fn in_flight(&self) -> usize {
        self.working.len() + self.waiting.len()
    }

    fn begin(&mut self, id: usize, work: f64, now: f64) {
        self.advance(now);
        if self.discipline == Discipline::Queue && self.working.len() >= self.cores {
            self.waiting.push_back((work, id));
        } else {
            self.working.push(Reverse((Ordered(self.done + work), id)));
        }
        self.version += 1;
    }

    /// When the next request ends, if nothing changes before.
    fn next(&self) -> Option<f64> {
        let Reverse((ends, _)) = self.working.peek()?;
        Some(self.at + (ends.0 - self.done).max(0.0) / self.rate())
    }

    /// The request that ends now.
    fn end(&mut self, now: f64) -> usize {
        self.advance(now);
        let Reverse((_, id)) = self.working.pop().unwrap();
        if let Some((work, id)) = self.waiting.pop_front() {
            self.working.push(Reverse((Ordered(self.done + work), id)));
        }
        self.version += 1;
        id
    }

    const fn speed(&self) -> f64 {
        self.speed
    }

    fn set_speed(&mut self, speed: f64, now: f64) {
        self.advance(now);
        self.speed = speed;
        self.version += 1;
    }

    fn rate(&self) -> f64 {
        match self.discipline {
            Discipline::Queue => self.speed,
            Discipline::Sharing => self.speed * (self.cores as f64 / self.working.len() as f64).min(1.0),
        }
    }

    fn advance(&mut self, now: f64) {
        if !self.working.is_empty() {
            self.done += (now - self.at) * self.rate();
        }
        self.at = now;
    }
}

/// Results, in milliseconds.
#[derive(Debug, Clone, Default)]
pub(crate) struct Figures {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    /// Share of those that were answered outside the callers' zone.
    pub(crate) beyond: f64,
    /// Share of all requests that two backends were asked for.
    pub(crate) hedged: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Asked {
        caller: usize,
    },
    Arrived {
        id: usize,
    },
    Ended {
        backend: usize,
        version: u64,
    },
    Answered {
        id: usize,
        load: (u32, u32),
    },
    /// A request that was asked then may still wait.
    Late {
        id: usize,
        asked: Ordered,
    },
    Shifted {
        place: usize,
    },
}

/// A request, or its hedged duplicate.
struct Request {
    caller: usize,
    backend: usize,
    asked: f64,
    sent: f64,
    arrived: f64,
    work: f64,
    /// In flight when it came, with it; 0: it is not there, or nobody waits for it any more.
    found: u32,
    pick: Option<Pick>,
    /// Where it was asked as well.
    twin: Option<usize>,
    is_given_up: bool,
}

struct Run {
    scenario: Scenario,
    chooser: Chooser,
    clusters: Vec<Arc<Cluster>>,
    backends: Vec<Backend>,
    meters: Vec<LoadMeter>,
    slowed: Vec<usize>,
    requests: Vec<Request>,
    free: Vec<usize>,
    events: BinaryHeap<Reverse<(Ordered, u64, Event)>>,
    events_made: u64,
    turns: Vec<usize>,
    /// By caller and backend.
    in_flight: Vec<Vec<usize>>,
    start: Instant,
    rng: SmallRng,
    /// The same for all who choose.
    weather: SmallRng,
    latencies: Vec<f64>,
    /// Number of measured requests that were served outside the callers' zone.
    beyond: usize,
    /// Requests that a second backend was asked for.
    hedged: usize,
}

impl Run {
    fn new(scenario: &Scenario, chooser: Chooser) -> Self {
        let start = epoch();
        let balance = if chooser == Chooser::LeastRequest { Balance::LeastRequest } else { Balance::Load };
        let route = RouteSettings { balance: Some(balance), hedge: Some(scenario.hedge), ..RouteSettings::default() };
        let wishes = BTreeMap::from([(service("orders"), route)]);
        let n = u8::try_from(scenario.cores.len()).unwrap();
        let zone = |n| if usize::from(n) < scenario.home { "here" } else { "there" };
        let of_zone = |n| Endpoint { zone: zone(n).into(), ..endpoint("orders", n) };
        let endpoints: Vec<_> = (0..n).map(of_zone).collect();
        let here = if scenario.home > 0 { "here" } else { "" };
        let cluster =
            |_| cluster_in(&Clusters::new(start).in_zone(here).with_routes(wishes.clone()), endpoints.clone(), start);
        Self {
            clusters: (0..scenario.callers).map(cluster).collect(),
            backends: scenario.cores.iter().map(|cores| Backend::new(*cores, scenario.discipline)).collect(),
            meters: scenario.cores.iter().map(|_| LoadMeter::new(Timeline::starting(start))).collect(),
            slowed: Vec::new(),
            requests: Vec::new(),
            free: Vec::new(),
            events: BinaryHeap::new(),
            events_made: 0,
            turns: vec![0; scenario.callers],
            in_flight: vec![vec![0; scenario.cores.len()]; scenario.callers],
            start,
            rng: SmallRng::seed_from_u64(scenario.seed),
            weather: SmallRng::seed_from_u64(scenario.seed + 1_000),
            latencies: Vec::new(),
            beyond: 0,
            hedged: 0,
            scenario: scenario.clone(),
            chooser,
        }
    }

    fn play(mut self) -> Figures {
        let callers = self.scenario.callers;
        let slowed = self.scenario.slowed;
        for caller in 0..callers {
            let first = self.pause();
            self.push(first, Event::Asked { caller });
        }
        for place in 0..slowed {
            let backend = self.unslowed(place);
            self.slowed.push(backend);
            self.backends[backend].set_speed(self.scenario.slowed_to, 0.0);
            let first = self.scenario.slowed_for * (place + 1) as f64 / slowed as f64;
            self.push(first, Event::Shifted { place });
        }
        while let Some(Reverse((Ordered(at), _, event))) = self.events.pop() {
            if at > self.scenario.seconds {
                break;
            }
            self.handle(event, at);
        }
        self.figures()
    }

    fn handle(&mut self, event: Event, at: f64) {
        let now = self.instant(at);
        match event {
            Event::Asked { caller } => {
                self.ask(caller, at);
                let next = at + self.pause();
                self.push(next, Event::Asked { caller });
            }
            Event::Arrived { id } => {
                let request = &mut self.requests[id];
                request.arrived = at;
                if !request.is_given_up {
                    request.found = self.meters[request.backend].begin();
                }
                let backend = request.backend;
                self.backends[backend].begin(id, request.work, at);
                self.plan(backend);
            }
            Event::Ended { backend, version } => {
                if self.backends[backend].version != version {
                    return;
                }
                let id = self.backends[backend].end(at);
                let request = &mut self.requests[id];
                let meter = &self.meters[backend];
                let found = std::mem::take(&mut request.found);
                if found > 0 {
                    meter.on_response(found, Duration::from_secs_f64(at - request.arrived), now);
                }
                // As a node does: the head of an answer goes out before its request has ended.
                let load = (meter.in_flight(), meter.latency_us());
                if found > 0 {
                    meter.end();
                }
                self.push(at + self.scenario.delay, Event::Answered { id, load });
                self.plan(backend);
            }
            Event::Answered { id, load: (in_flight, latency_us) } => {
                self.in_flight[self.requests[id].caller][self.requests[id].backend] -= 1;
                if self.requests[id].is_given_up {
                    self.free.push(id);
                    return;
                }
                self.on_first_answer(id, at);
                let request = &mut self.requests[id];
                if let Some(pick) = request.pick.take() {
                    let cores = u32::try_from(self.scenario.cores[request.backend]).unwrap();
                    let limit = if self.scenario.limits { cores * 4 } else { 0 };
                    if self.scenario.tells {
                        pick.on_load(&v1::Load { in_flight, latency_us, limit, ..v1::Load::default() }, now);
                    }
                    pick.finish(Outcome::Success, now);
                }
                if request.asked > self.scenario.warm_up {
                    self.latencies.push(at - request.asked);
                    self.beyond += usize::from(request.backend >= self.scenario.home);
                }
                self.free.push(id);
            }
            Event::Late { id, asked } => self.ask_elsewhere(id, asked, at),
            Event::Shifted { place } => {
                let next = self.unslowed(place);
                let last = std::mem::replace(&mut self.slowed[place], next);
                self.backends[last].set_speed(1.0, at);
                self.backends[next].set_speed(self.scenario.slowed_to, at);
                self.plan(last);
                self.plan(next);
                self.push(at + self.scenario.slowed_for, Event::Shifted { place });
            }
        }
    }

    fn ask(&mut self, caller: usize, at: f64) {
        let now = self.instant(at);
        let n = self.backends.len();
        let (backend, pick) = match self.chooser {
            Chooser::Random => (self.rng.random_range(0..n), None),
            Chooser::Oracle => {
                let cost =
                    |b: &Backend| (b.in_flight() as f64 + 1.0).max(b.cores as f64) / (b.cores as f64 * b.speed());
                let best = (0..n).min_by(|a, b| cost(&self.backends[*a]).total_cmp(&cost(&self.backends[*b]))).unwrap();
                (best, None)
            }
            Chooser::RoundRobin => {
                self.turns[caller] += 1;
                ((self.turns[caller] + caller * 7) % n, None)
            }
            Chooser::LeastConnections => {
                let in_rotation = (1..=n).map(|offset| (self.turns[caller] + offset) % n);
                self.turns[caller] = in_rotation.min_by_key(|backend| self.in_flight[caller][*backend]).unwrap();
                (self.turns[caller], None)
            }
            Chooser::Load | Chooser::LeastRequest => {
                let pick = self.clusters[caller].pick(&[], |_| false, &mut self.rng, now).unwrap();
                (node(pick.endpoint()), Some(pick))
            }
        };
        let id = self.send(caller, backend, pick, at);
        self.hedge_later(id, at);
    }

    /// Sends a request now.
    fn send(&mut self, caller: usize, backend: usize, pick: Option<Pick>, at: f64) -> usize {
        self.in_flight[caller][backend] += 1;
        let work = self.scenario.work * self.scenario.spread.draw(&mut self.rng);
        let request = Request {
            caller,
            backend,
            asked: at,
            sent: at,
            arrived: at,
            work,
            found: 0,
            pick,
            twin: None,
            is_given_up: false,
        };
        let id = if let Some(id) = self.free.pop() {
            self.requests[id] = request;
            id
        } else {
            self.requests.push(request);
            self.requests.len() - 1
        };
        self.push(at + self.scenario.delay, Event::Arrived { id });
        id
    }

    fn plan(&mut self, backend: usize) {
        if let Some(at) = self.backends[backend].next() {
            let version = self.backends[backend].version;
            self.push(at, Event::Ended { backend, version });
        }
    }

    fn push(&mut self, at: f64, event: Event) {
        self.events_made += 1;
        self.events.push(Reverse((Ordered(at), self.events_made, event)));
    }

    /// To the next request of one caller: Poisson.
    fn pause(&mut self) -> f64 {
        let mean = self.scenario.callers as f64 / self.scenario.rate();
        -mean * (1.0 - self.rng.random::<f64>()).ln()
    }

    /// Another of its kind, so that the capacity stays what it is.
    fn unslowed(&mut self, place: usize) -> usize {
        let n = self.backends.len();
        let kinds = self.scenario.slowed;
        loop {
            let backend = self.weather.random_range(0..n.div_ceil(kinds)) * kinds + place;
            if backend < n && !self.slowed.contains(&backend) {
                return backend;
            }
        }
    }

    fn instant(&self, at: f64) -> Instant {
        self.start + Duration::from_secs_f64(at)
    }

    fn figures(mut self) -> Figures {
        self.latencies.sort_by(f64::total_cmp);
        let n = self.latencies.len();
        let at = |share: f64| {
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
            let at = ((n as f64 * share) as usize).min(n - 1);
            self.latencies[at] * 1e3
        };
        Figures {
            p50: at(0.5),
            p99: at(0.99),
            beyond: self.beyond as f64 / n as f64,
            hedged: self.hedged as f64 / n as f64,
        }
    }
}

/// Hedged requests as a node sends them. The backend finishes abandoned work, but its node no longer counts it.
impl Run {
    /// Looks after a request again once it takes longer than nearly all.
    fn hedge_later(&mut self, id: usize, at: f64) {
        let now = self.instant(at);
        let cluster = &self.clusters[self.requests[id].caller];
        cluster.budget().on_request(now);
        if self.scenario.hedge
            && let Some(after) = cluster.hedge_delay()
        {
            self.push(at + after.as_secs_f64(), Event::Late { id, asked: Ordered(at) });
        }
    }

    fn ask_elsewhere(&mut self, id: usize, asked: Ordered, at: f64) {
        let request = &self.requests[id];
        let Some(first) = request.pick.as_ref() else { return };
        if Ordered(request.asked) != asked {
            return;
        }

        let now = self.instant(at);
        let waited = at - request.asked;
        let caller = request.caller;
        let cluster = &self.clusters[caller];
        let second = cluster.pick(&[first.endpoint().key.clone()], |_| false, &mut self.rng, now).unwrap();
        if !cluster.try_hedge(second.entry(), Duration::from_secs_f64(waited), now) {
            return self.push(at + waited / 2.0, Event::Late { id, asked });
        }
        let twin = self.send(caller, usize::from(second.endpoint().key.node.as_bytes()[0]), Some(second), at);
        let request = &mut self.requests[twin];
        (request.asked, request.twin) = (asked.0, Some(id));
        self.requests[id].twin = Some(twin);
    }

    /// A request gets its response. Its duplicate at another backend is cancelled.
    fn on_first_answer(&mut self, id: usize, at: f64) {
        let now = self.instant(at);
        let cluster = &self.clusters[self.requests[id].caller];
        cluster.on_response(Duration::from_secs_f64(at - self.requests[id].sent), now);
        let Some(twin) = self.requests[id].twin.take() else { return };
        self.hedged += 1;
        let other = &mut self.requests[twin];
        other.is_given_up = true;
        if std::mem::take(&mut other.found) > 0 {
            self.meters[other.backend].end();
        }
        if let Some(pick) = other.pick.take() {
            cluster.on_attempt_timeout(Duration::from_secs_f64(at - other.sent));
            pick.finish(Outcome::LostHedge, now);
        }
    }
}

pub(crate) fn play(scenario: &Scenario, chooser: Chooser) -> Figures {
    Run::new(scenario, chooser).play()
}

/// Short enough for every test run.
pub(crate) fn short(callers: usize) -> Scenario {
    Scenario { callers, warm_up: 2.0, seconds: 6.0, ..Scenario::default() }
}

/// Few cores, some of them slowed at any time, so that unused capacity matters.
pub(crate) fn small(scenario: &Scenario) -> Scenario {
    let cores = (0..20).map(|n| [2, 4][n % 2]).collect();
    Scenario { cores, discipline: Discipline::Queue, slowed: 4, work: 0.02, ..scenario.clone() }
}

/// Backends of two cores each: the fewer there are, the higher their load.
pub(crate) fn alike(n: usize, callers: usize, hedge: bool) -> Scenario {
    let cores = vec![2; n];
    let load = 6.0 / n as f64;
    let queue = Scenario { cores, discipline: Discipline::Queue, slowed: 0, load, work: 0.02, ..short(callers) };
    Scenario { spread: Spread::LogNormal, seconds: 42.0, hedge, ..queue }
}

/// A few equal backends with a request every 200 ms each, and rare exports that block a worker for seconds.
pub(crate) fn with_exports(backends: usize, workers: usize, callers: usize) -> Scenario {
    let load = 0.2;
    let queue = Scenario { cores: vec![workers; backends], discipline: Discipline::Queue, slowed: 0, ..short(callers) };
    Scenario { spread: Spread::Exports, load, work: 0.2 * load * workers as f64, seconds: 2_000.0, ..queue }
}

/// Some point in time.
#[allow(clippy::disallowed_methods)]
pub(crate) fn epoch() -> Instant {
    Instant::now()
}

pub(crate) fn service(name: &str) -> ServiceName {
    name.parse().unwrap()
}

/// A cluster of these endpoints, with the zone and routes of `clusters`.
pub(crate) fn cluster_in(clusters: &Clusters, endpoints: Vec<Endpoint>, now: Instant) -> Arc<Cluster> {
    let name = service("orders");
    let services = BTreeMap::from([(name.clone(), endpoints.into())]);
    clusters.rebuild(&services, now).cluster(&name).unwrap().clone()
}

/// Node number of an endpoint: 1, 2, …
pub(crate) fn node(endpoint: &Endpoint) -> usize {
    endpoint.key.node.as_bytes()[0].into()
}
