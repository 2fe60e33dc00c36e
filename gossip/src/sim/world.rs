use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeAddress};

use super::credentials::{Verifier, credential_for, key, keyring, spiffe};
use super::event::{Purpose, Request, SimEvent};
use super::network::{Network, Plane};
use super::node::Node;
use super::queue::Queue;
use super::trace::Trace;
use crate::{Config, Engine, Event, Input, Lifeguard, Output, SeedOutcome, Seeds, State, Timings, View};

const GOSSIP_PORT: u16 = 7_946;
const QUIC_PORT: u16 = 7_947;
const MAX_DATAGRAM: usize = 1_232;
/// More ticks at one moment are a defect of the engine.
const MAX_TICKS: u32 = 10_000;

/// A mesh on virtual time.
pub struct World {
    pub seed: u64,
    pub start: Instant,
    pub now: Instant,
    pub nodes: Vec<Node>,
    pub network: Network,
    /// For nodes that start from now on.
    pub settings: Settings,
    pub rng: StdRng,
    pub trace: Trace,
    /// Records sent datagrams while it is `Some`: sender, receiver, content.
    pub tap: Option<Vec<(SocketAddr, SocketAddr, Bytes)>>,
    /// Records published views while it is `Some`.
    pub views: Option<Vec<(usize, Arc<View>)>>,
    pub(super) queue: Queue<SimEvent>,
    pub(super) requests: u64,
    indices: BTreeMap<IpAddr, usize>,
    last_tick: (usize, Instant),
    ticks: u32,
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub member_limit: usize,
    pub timings: Timings,
    pub lifeguard: Lifeguard,
    /// Services in certificates, and their time of issue.
    pub certified: (&'static [&'static str], u8),
    /// Credentials are padded to this size.
    pub credential_size: usize,
    /// Time that a node takes to accept a connection and to answer its join.
    pub accept_time: Duration,
}

/// The result of [`World::step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// An event of the simulation was handled.
    Handled,
    /// An event of [`World::schedule_driver`] is due.
    Driver(usize),
    /// There is no further event until the end.
    End,
}

impl World {
    #[allow(clippy::disallowed_methods, reason = "only differences count")]
    pub fn new(seed: u64) -> Self {
        let start = Instant::now();
        Self {
            seed,
            start,
            now: start,
            nodes: Vec::new(),
            network: Network::default(),
            settings: Settings {
                member_limit: Config::MEMBER_LIMIT,
                timings: Timings::default(),
                lifeguard: Lifeguard::On,
                certified: (&["*/*"], 1),
                credential_size: 0,
                accept_time: Duration::from_millis(2),
            },
            rng: StdRng::seed_from_u64(seed),
            trace: Trace::new(),
            tap: None,
            views: None,
            queue: Queue::new(),
            requests: 0,
            indices: BTreeMap::new(),
            last_tick: (0, start),
            ticks: 0,
        }
    }

    /// Adds a node whose process has not started.
    pub fn add_stopped(&mut self, name: &str, key: usize) -> usize {
        let n = self.nodes.len();
        let [high, low] = u16::try_from(n + 1).expect("less than 65,535 nodes").to_be_bytes();
        let ip = IpAddr::from([10, 0, high, low]);
        let address = NodeAddress { ip, gossip_port: GOSSIP_PORT, quic_port: QUIC_PORT };
        let engine = self.engine(name, key, address, Generation(1), &v1::KeyringState::default(), [0; 32]);
        self.indices.insert(ip, n);
        self.nodes.push(Node::new(engine, name, key, StdRng::from_rng(&mut self.rng), self.now));
        n
    }

    fn engine(
        &self,
        name: &str,
        number: usize,
        address: NodeAddress,
        generation: Generation,
        keys: &v1::KeyringState,
        seed: [u8; 32],
    ) -> Engine {
        let signing_key = key(number);
        let Settings { certified, credential_size, .. } = self.settings;
        let mut credential = credential_for(&signing_key, name, certified.0, certified.1).to_vec();
        credential.resize(credential.len().max(credential_size), 0);
        let config = Config {
            identity: MemberIdentity { node_id: signing_key.node_id(), address, generation, rejoin: 0, cell: 0 },
            spiffe: spiffe(name),
            credential: credential.into(),
            signing_key,
            keyring: keyring(keys),
            member_limit: self.settings.member_limit,
            zone: format!("zone-{}", number % 3),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            shards: 1,
            timings: self.settings.timings.clone(),
            lifeguard: self.settings.lifeguard,
        };
        Engine::new(config, Box::new(Verifier), seed, self.now)
    }

    /// Starts the process of a node with what is on its disk.
    pub fn start(&mut self, n: usize, generation: Generation, seeds: Seeds<usize>) {
        let seed = self.nodes[n].rng.random();
        let Node { name, key, address, keys, .. } = &self.nodes[n];
        let engine = self.engine(name, *key, *address, generation, keys, seed);
        let node = &mut self.nodes[n];
        node.stop();
        (node.engine, node.seeds, node.up) = (engine, seeds, true);
        node.process += 1;
        self.schedule(n);
        self.schedule_seeds(n);
    }

    pub fn kill(&mut self, n: usize) {
        self.nodes[n].stop();
    }

    /// Schedules an event of the driver, which [`World::step`] returns.
    pub fn schedule_driver(&mut self, at: Instant, event: usize) {
        self.queue.push(at, SimEvent::Driver(event));
    }

    /// Handles the next event.
    pub fn step(&mut self, end: Instant) -> Step {
        let Some((at, event)) = self.queue.pop(end) else {
            self.now = self.now.max(end);
            return Step::End;
        };
        self.now = self.now.max(at);
        if let SimEvent::Driver(event) = event {
            return Step::Driver(event);
        }
        self.handle(event);
        Step::Handled
    }

    pub(super) fn handle(&mut self, event: SimEvent) {
        if let Some(node) = event.node().map(|n| &mut self.nodes[n]) {
            if !node.up {
                return;
            }
            if node.pauses > 0 || (node.stalled && event.is_packet()) {
                return node.enqueue(event);
            }
        }
        match event {
            SimEvent::Tick(n) => self.on_tick(n),
            SimEvent::Seeds(n) => self.on_seeds(n),
            SimEvent::Datagram { from, to, bytes } => self.input(to, Input::Datagram { from, bytes }),
            SimEvent::Request(request) => self.on_request(request),
            SimEvent::Response(response) => self.on_response(*response),
            SimEvent::RequestTimeout { node, process, request } => self.on_request_timeout(node, process, request),
            SimEvent::Link { node, process, peer, up } => self.on_link(node, process, peer, up),
            SimEvent::Driver(_) => {}
        }
    }

    /// Feeds an input to an engine and carries out its outputs.
    pub fn input(&mut self, n: usize, input: Input) {
        let outputs = self.nodes[n].engine.handle(input, self.now);
        let views = outputs.iter().filter(|output| matches!(output, Output::View(_))).count();
        assert!(views <= 1, "{views} views at once");
        self.schedule(n);
        for output in outputs {
            self.carry_out(n, output);
        }
    }

    fn carry_out(&mut self, n: usize, output: Output) {
        let elapsed = self.now - self.start;
        let node = &mut self.nodes[n];
        match output {
            Output::Send { to, bytes } => self.transmit(n, to, bytes),
            Output::Dial { at, .. } => {
                if let Some(to) = self.node_at(at) {
                    self.dial(n, to);
                }
            }
            Output::Resolve { at, ids, .. } => self.request_at(n, at, Purpose::Resolve, |_| Request::Resolve(ids)),
            Output::Ping { node, at, ping } => self.request_at(n, at, Purpose::Ping(node), |_| Request::Ping(ping)),
            Output::Pull { at, owner, keys, .. } => {
                self.request_at(n, at, Purpose::Pull(owner), |_| Request::Pull { owner, keys });
            }
            Output::ExchangeKeys { at, .. } => {
                self.request_at(n, at, Purpose::Keys, |engine| Request::Keys(engine.keyring_state()));
            }
            Output::ExchangeDocuments { at, .. } => {
                let held = node.documents.clone();
                self.request_at(n, at, Purpose::Documents, |_| Request::Documents(held));
            }
            Output::Keys(keys) => node.keys = keys,
            Output::Persist(snapshot) => node.snapshot = Some(snapshot),
            Output::Refused { refusal, .. } => node.refused.push(refusal),
            Output::BreakerTripped { by, event } => node.tripped.push((by, event)),
            Output::Value { key, value } => _ = node.values.insert(key, value),
            Output::View(view) => {
                debug_assert_eq!(*view, *node.engine.view());
                self.trace.add(elapsed, n, 2, &view.version.to_be_bytes());
                if let Some(views) = &mut self.views {
                    views.push((n, view));
                }
            }
            Output::Event(event) => {
                self.trace.add(elapsed, n, 3, format!("{event:?}").as_bytes());
                let is_gone = matches!(event, Event::MemberDown { .. } | Event::MemberLeft { .. });
                node.events.push((elapsed, event));
                if is_gone {
                    node.seeds.recheck_soon(self.now);
                    self.schedule_seeds(n);
                }
            }
        }
    }

    pub fn transmit(&mut self, n: usize, to: SocketAddr, bytes: Bytes) {
        assert!(bytes.len() <= MAX_DATAGRAM);
        if self.nodes[n].stalled {
            return self.nodes[n].outbox.push((to, bytes));
        }
        let from = self.nodes[n].address.gossip();
        self.trace.add(self.now - self.start, n, 1, &bytes);
        self.nodes[n].sent.datagrams += 1;
        self.nodes[n].sent.gossip_bytes += bytes.len();
        if let Some(tap) = &mut self.tap {
            tap.push((from, to, bytes.clone()));
        }
        let Some(to) = self.node_at(to) else { return };
        let Some(at) = self.network.deliver(n, to, Plane::Gossip, self.now, &mut self.rng) else { return };
        let (copy, late) = self.network.reorder(&mut self.rng);
        if let Some(delay) = copy {
            self.queue.push(at + delay, SimEvent::Datagram { from, to, bytes: bytes.clone() });
        }
        self.queue.push(at + late, SimEvent::Datagram { from, to, bytes });
    }

    pub fn node_at(&self, address: SocketAddr) -> Option<usize> {
        self.indices.get(&address.ip()).copied()
    }

    /// The state that one node has for another. `None` if it does not list it.
    pub fn sees(&self, observer: usize, subject: usize) -> Option<State> {
        let view = self.nodes[observer].engine.view();
        view.members.get(&self.nodes[subject].id).map(|member| member.state)
    }

    fn on_tick(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        if node.tick_at.is_some_and(|at| at > self.now) {
            // The engine wants a later tick by now, which has an event of its own.
            return;
        }
        node.tick_at = None;
        if node.engine.poll_timeout().is_some_and(|due| due <= self.now) {
            self.ticks = if self.last_tick == (n, self.now) { self.ticks + 1 } else { 0 };
            self.last_tick = (n, self.now);
            assert!(self.ticks < MAX_TICKS, "node {n} requests ticks without end");
            self.input(n, Input::Tick);
        } else {
            self.schedule(n);
        }
    }

    pub(super) fn schedule(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(due) = node.engine.poll_timeout().filter(|_| node.up).map(|due| due.max(self.now)) else { return };
        if node.tick_at.is_none_or(|at| due < at) {
            node.tick_at = Some(due);
            self.queue.push(due, SimEvent::Tick(n));
        }
    }

    fn on_seeds(&mut self, n: usize) {
        self.nodes[n].seeds_at = None;
        for seed in self.nodes[n].seeds.poll_due(self.now) {
            if self.sees(n, seed).is_some_and(State::is_up) {
                self.on_seed_result(n, seed, SeedOutcome::AlreadyMember);
            } else {
                self.join(n, seed, Purpose::Seed);
            }
        }
        self.schedule_seeds(n);
    }

    pub(super) fn on_seed_result(&mut self, n: usize, seed: usize, outcome: SeedOutcome) {
        let node = &mut self.nodes[n];
        let jitter = node.rng.random_range(0.0..1.0);
        node.seeds.on_result(&seed, outcome, jitter, self.now);
        self.schedule_seeds(n);
    }

    pub(super) fn schedule_seeds(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(due) = node.seeds.poll_timeout().map(|due| due.max(self.now)) else { return };
        if node.seeds_at.is_none_or(|at| due < at) {
            node.seeds_at = Some(due);
            self.queue.push(due, SimEvent::Seeds(n));
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        use std::io::Write;
        if let Ok(path) = std::env::var("TRACE_TO") {
            let line =
                format!("{} {} {:x}\n", std::thread::current().name().unwrap_or(""), self.seed, self.trace.hash());
            std::fs::OpenOptions::new()
                .append(true)
                .create(true)
                .open(path)
                .unwrap()
                .write_all(line.as_bytes())
                .unwrap();
        }
    }
}
