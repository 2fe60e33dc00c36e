//! A network of engines on virtual time, for tests and for the simulator in `chaos`. One seed, one run.
//!
//! Real: the engines with their packets, signatures and encryption, and the schedule for seeds. Modeled: datagrams,
//! requests over QUIC (handshakes, retransmissions, timeouts), paused processes, and what a node keeps on its disk.
//! Absent: TLS and the data plane.
//!
//! Nodes are named by their index in `World::nodes`, usually `n`.

#![allow(missing_docs, missing_debug_implementations, reason = "only tests use it")]

mod event;
mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
pub use event::{Network, Plane, Rule, Trace};
#[cfg(test)]
pub(crate) use node::{EPHEMERAL_TIME, GROUP_KEY, LIFETIME, administrator, credential, identity, proof};
pub use node::{Node, Sent, peer, spiffe};
pub(crate) use node::{Verifier, credential_for, key};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId};

use self::event::{InFlight, PendingRequest, Purpose, Queue, Request, Response, SimEvent};
use self::node::{TrustingVerifier, keyring};
use crate::{Config, ConnectedPeer, Engine, Event, Input, Lifeguard, Output, SeedOutcome, Seeds, State, Timings, View};

const GOSSIP_PORT: u16 = 7_946;
const QUIC_PORT: u16 = 7_947;
const MAX_DATAGRAM: usize = 1_232;
/// More ticks at one moment are a defect of the engine.
const MAX_TICKS: u32 = 10_000;
/// Maximum number of concurrent joins that the engine of one node may request.
const MAX_JOINS: usize = 64;
/// Maximum number of concurrent handshakes, as in the driver. A request that needs one more fails at once. Handshakes
/// with suspected or down members have a separate limit of the same size.
const MAX_DIALS: usize = 32;
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// QUIC repeats the first packet of a handshake after this time, and later ones after a few round trips.
const HANDSHAKE_RETRANSMIT: Duration = Duration::from_millis(300);
const RETRANSMIT: Duration = Duration::from_millis(50);
/// Bytes of a handshake with mutual TLS, for each side.
const HANDSHAKE_BYTES: usize = 3_000;
/// Bytes of a failed handshake: three packets of 1,200 bytes within a second.
const FAILED_HANDSHAKE_BYTES: usize = 3_600;
/// Bytes of headers and acknowledgements, for each request and each response.
const OVERHEAD_BYTES: usize = 150;
/// A broken connection is detected after this time, and made again this long after its path works.
const LINK_LOSS_TIME: Duration = Duration::from_secs(1);
const LINK_CONNECT_TIME: Duration = Duration::from_millis(200);
/// Datagrams that a process reads before it handles other events.
const DATAGRAM_BATCH: usize = 64;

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
    queue: Queue<SimEvent>,
    requests: u64,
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
    /// If false, all messages of anti-entropy are lost.
    pub has_anti_entropy: bool,
    pub checks_signatures: bool,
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
                member_limit: starling_proto::MEMBER_LIMIT,
                timings: Timings::default(),
                lifeguard: Lifeguard::On,
                certified: (&["*/*"], 1),
                credential_size: 0,
                accept_time: Duration::from_millis(2),
                has_anti_entropy: true,
                checks_signatures: true,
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
        if self.settings.checks_signatures {
            Engine::new(config, Box::new(Verifier), seed, self.now)
        } else {
            Engine::new(config, Box::new(TrustingVerifier), seed, self.now)
        }
    }

    /// Starts the process of a node with what is on its disk.
    pub fn start(&mut self, n: usize, generation: Generation, seeds: Seeds<usize>) {
        let seed = self.nodes[n].rng.random();
        let Node { name, key, address, keys, .. } = &self.nodes[n];
        let engine = self.engine(name, *key, *address, generation, keys, seed);
        let node = &mut self.nodes[n];
        node.stop();
        node.engine = engine;
        node.seeds = seeds;
        node.up = true;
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

    fn handle(&mut self, event: SimEvent) {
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
        self.input_all(n, [input]);
    }

    /// Feeds inputs that arrive together to an engine, and carries out its outputs.
    pub fn input_all(&mut self, n: usize, inputs: impl IntoIterator<Item = Input>) {
        let outputs = self.nodes[n].engine.handle_all(inputs, self.now);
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
            Output::Ping { node, at, ping } => {
                self.request_at(n, at, Purpose::Ping { node, is_suspected: ping.suspected }, |_| Request::Ping(ping));
            }
            Output::Pull(pull) => {
                let request = Request::Pull { owner: pull.owner };
                self.request_at(n, pull.at, Purpose::Pull(pull), |_| request);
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
            Output::AntiEntropy { .. } if !self.settings.has_anti_entropy => {}
            Output::AntiEntropy { at, bytes } => {
                self.request_at(n, at, Purpose::Message, |_| Request::AntiEntropy(bytes));
            }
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

    fn schedule(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(due) = node.engine.poll_timeout().map(|due| due.max(self.now)) else { return };
        if node.up && node.tick_at.is_none_or(|at| due < at) {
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

    fn on_seed_result(&mut self, n: usize, seed: usize, outcome: SeedOutcome) {
        let node = &mut self.nodes[n];
        let jitter = node.rng.random_range(0.0..1.0);
        node.seeds.on_result(&seed, outcome, jitter, self.now);
        self.schedule_seeds(n);
    }

    fn schedule_seeds(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(due) = node.seeds.poll_timeout().map(|due| due.max(self.now)) else { return };
        if node.seeds_at.is_none_or(|at| due < at) {
            node.seeds_at = Some(due);
            self.queue.push(due, SimEvent::Seeds(n));
        }
    }

    /// Joins one node with another, unless that is under way.
    pub fn dial(&mut self, from: usize, to: usize) {
        if self.nodes[from].joining.len() < MAX_JOINS && self.nodes[from].joining.insert(to) {
            self.join(from, to, Purpose::Dial);
        }
    }

    fn join(&mut self, from: usize, to: usize, purpose: Purpose) {
        let receiver = Some(self.nodes[to].id);
        let is_partial = purpose == Purpose::Dial && self.nodes[from].engine.joins_with_partial_state();
        self.request(from, to, purpose, |engine| Request::Join(Box::new(engine.state_for(receiver, is_partial))));
    }

    fn request_at(&mut self, from: usize, at: SocketAddr, purpose: Purpose, request: impl FnOnce(&Engine) -> Request) {
        if let Some(to) = self.node_at(at) {
            self.request(from, to, purpose, request);
        }
    }

    /// Sends a request once there is a connection.
    fn request(&mut self, from: usize, to: usize, purpose: Purpose, request: impl FnOnce(&Engine) -> Request) {
        self.requests += 1;
        let number = self.requests;
        let process = self.nodes[from].process;
        let is_in_doubt = matches!(purpose, Purpose::Ping { is_suspected: true, .. })
            || self.sees(from, to).is_some_and(|state| state != State::Alive);
        self.nodes[from].requests.insert(number, PendingRequest { to, purpose });
        let connected = self.connect(from, to, is_in_doubt);
        let timeout = connected.map_or_else(|failed_at| failed_at, |at| at + RESPONSE_TIMEOUT);
        self.queue.push(timeout, SimEvent::RequestTimeout { node: from, process, request: number });

        let Ok(at) = connected else { return };
        let message = request(&self.nodes[from].engine);
        self.nodes[from].sent.control_bytes += OVERHEAD_BYTES + message.encoded_len();
        if let Some(at) = self.transfer(from, to, at, RETRANSMIT, RESPONSE_TIMEOUT) {
            let message = InFlight { from, to, process, request: number, message, accepted: false };
            self.queue.push(at, SimEvent::Request(Box::new(message)));
        }
    }

    /// The time at which a connection exists: now, or after a handshake. The error is the time at which the attempt fails.
    fn connect(&mut self, from: usize, to: usize, is_in_doubt: bool) -> Result<Instant, Instant> {
        if self.nodes[from].connections.get(&to).is_some_and(|used| self.now - *used < IDLE_TIMEOUT) {
            return Ok(self.now);
        }

        let is_reachable = self.nodes[to].is_running() && !self.network.is_cut(from, to, Plane::Quic, self.now);
        let node = &mut self.nodes[from];
        node.dials.retain(|_, (end, _)| *end > self.now);
        let taken = node.dials.values().filter(|(_, other)| *other == is_in_doubt).count();
        if taken >= MAX_DIALS && !node.dials.contains_key(&to) {
            node.sent.dials_dropped += u64::from(is_reachable);
            return Err(self.now);
        }

        let connected = self.handshake(from, to).ok_or(self.now + CONNECT_TIMEOUT);
        let (Ok(end) | Err(end)) = connected;
        let node = &mut self.nodes[from];
        node.sent.dials += usize::from(node.dials.insert(to, (end, is_in_doubt)).is_none());
        connected
    }

    /// The end of a handshake. `None` if it fails.
    fn handshake(&mut self, from: usize, to: usize) -> Option<Instant> {
        let responds = self.nodes[to].is_running() && !self.nodes[to].stalled && !self.nodes[from].stalled;
        let delivered = self.transfer(from, to, self.now, HANDSHAKE_RETRANSMIT, CONNECT_TIMEOUT);
        let arrived = if responds { delivered } else { None };
        let at = arrived.and_then(|at| self.transfer(to, from, at, HANDSHAKE_RETRANSMIT, CONNECT_TIMEOUT));
        self.nodes[from].sent.control_bytes += if at.is_some() { HANDSHAKE_BYTES } else { FAILED_HANDSHAKE_BYTES };
        if arrived.is_some() {
            self.nodes[to].sent.control_bytes += HANDSHAKE_BYTES;
        }
        at
    }

    /// When a packet arrives that is repeated with exponential backoff. `None` if that takes longer than `timeout`.
    fn transfer(
        &mut self,
        from: usize,
        to: usize,
        start: Instant,
        mut backoff: Duration,
        timeout: Duration,
    ) -> Option<Instant> {
        let mut at = start;
        while at < start + timeout {
            if let Some(arrives) = self.network.deliver(from, to, Plane::Quic, at, &mut self.rng) {
                return Some(arrives);
            }
            at += backoff;
            backoff *= 2;
        }
        None
    }

    fn on_request(&mut self, mut request: Box<InFlight<Request>>) {
        let from = request.from;
        let to = request.to;
        // A node accepts joins one at a time, so a join is queued again for the time at which its turn ends.
        if !request.accepted && matches!(request.message, Request::Join(_)) {
            let node = &mut self.nodes[to];
            node.busy_until = node.busy_until.max(self.now) + self.settings.accept_time;
            request.accepted = true;
            return self.queue.push(node.busy_until, SimEvent::Request(request));
        }

        let message = self.respond(from, to, request.message);
        self.nodes[to].connections.insert(from, self.now);
        self.nodes[to].sent.control_bytes += OVERHEAD_BYTES + message.encoded_len();
        if let Some(at) = self.transfer(to, from, self.now, RETRANSMIT, RESPONSE_TIMEOUT) {
            let process = request.process;
            let request = request.request;
            let response = InFlight { from: to, to: from, process, request, message, accepted: false };
            self.queue.push(at, SimEvent::Response(Box::new(response)));
        }
    }

    fn respond(&mut self, from: usize, to: usize, request: Request) -> Response {
        match request {
            Request::Join(state) => {
                let is_partial = state.is_partial;
                if self.on_joined(to, from, *state) {
                    Response::Joined(Box::new(self.nodes[to].engine.state_for(Some(self.nodes[from].id), is_partial)))
                } else {
                    Response::Refused
                }
            }
            Request::Resolve(ids) => Response::Resolved(self.nodes[to].engine.resolve(&ids).members),
            Request::Ping(ping) => {
                let sender = self.member_named(to, from);
                if let Some(from) = sender {
                    self.input(to, Input::Pinged { from, ping });
                }
                Response::Pong(self.nodes[to].engine.pong(sender))
            }
            Request::Keys(state) => {
                self.input(to, Input::Keys { from: Some(self.nodes[from].id), state });
                Response::Keys(self.nodes[to].engine.keyring_state())
            }
            Request::Documents(held) => {
                self.add_documents(to, held);
                Response::Documents(self.nodes[to].documents.clone())
            }
            Request::Pull { owner } => Response::Pulled(self.nodes[to].engine.records_of(owner)),
            Request::AntiEntropy(bytes) => {
                self.input(to, Input::AntiEntropy { from: self.nodes[from].id, bytes });
                Response::Received
            }
        }
    }

    /// Adds signed documents to a node.
    pub fn add_documents(&mut self, n: usize, documents: BTreeSet<u64>) {
        let known = self.nodes[n].documents.len();
        self.nodes[n].documents.extend(documents);
        if self.nodes[n].documents.len() > known {
            let hash = self.nodes[n]
                .documents
                .iter()
                .fold(1, |hash: u64, document| hash.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(*document));
            self.input(n, Input::Documents { hash: hash.max(1), owners: Vec::new() });
        }
    }

    /// Feeds a join state. `false` if the join was refused.
    fn on_joined(&mut self, n: usize, peer: usize, state: v1::JoinState) -> bool {
        self.nodes[n].full_states += usize::from(!state.is_partial);

        let refused = self.nodes[n].refused.len();
        let peer = ConnectedPeer { key: Some(self.nodes[peer].id), ..node::peer(&self.nodes[peer].name) };
        self.input(n, Input::Joined { peer, state });
        self.nodes[n].refused.len() == refused
    }

    /// The member that node `by` knows by the name of node `n`: certificates contain names, not keys.
    fn member_named(&self, by: usize, n: usize) -> Option<NodeId> {
        let view = self.nodes[by].engine.view();
        let named = view.members.values().filter(|member| member.name == self.nodes[n].name);
        named.max_by_key(|member| member.state.is_up()).map(|member| member.id)
    }

    fn on_response(&mut self, response: InFlight<Response>) {
        let from = response.from;
        let to = response.to;
        if self.nodes[to].process != response.process {
            return;
        }
        let Some(pending) = self.nodes[to].requests.remove(&response.request) else { return };
        self.nodes[to].connections.insert(from, self.now);

        let mut outcome = SeedOutcome::Joined;
        match (response.message, pending.purpose.clone()) {
            (Response::Joined(state), _) => {
                if !self.on_joined(to, from, *state) {
                    outcome = SeedOutcome::Refused;
                }
            }
            (Response::Refused, _) => outcome = SeedOutcome::Refused,
            (Response::Resolved(members), _) => self.input(to, Input::Resolved { members }),
            (Response::Keys(state), _) => self.input(to, Input::Keys { from: Some(self.nodes[from].id), state }),
            (Response::Documents(held), _) => self.add_documents(to, held),
            (Response::Pulled(values), Purpose::Pull(pull)) => self.input(to, Input::Pulled { pull, values }),
            (Response::Pong(pong), Purpose::Ping { node, .. }) => {
                self.input(to, Input::Pong { node, pong: Some(pong) });
            }
            (Response::Pulled(_) | Response::Pong(_) | Response::Received, _) => {}
        }
        self.on_join_result(to, &pending, outcome);
    }

    pub fn on_records(&mut self, n: usize, owner: NodeId, values: Vec<v1::SignedValue>) {
        for value in values {
            let key = value.key.clone();
            let value = value.encode_to_vec().into();
            self.input(n, Input::Value { owner, key, value });
        }
    }

    fn on_request_timeout(&mut self, n: usize, process: u32, request: u64) {
        if self.nodes[n].process != process {
            return;
        }
        let Some(pending) = self.nodes[n].requests.remove(&request) else { return };
        self.nodes[n].connections.remove(&pending.to);
        match pending.purpose.clone() {
            Purpose::Ping { node, .. } => self.input(n, Input::Pong { node, pong: None }),
            Purpose::Pull(pull) => self.input(n, Input::Pulled { pull, values: Vec::new() }),
            _ => {}
        }
        let is_listed = self.sees(n, pending.to).is_some();
        let outcome = if is_listed { SeedOutcome::MemberDown } else { SeedOutcome::Unreachable };
        self.on_join_result(n, &pending, outcome);
    }

    fn on_join_result(&mut self, n: usize, pending: &PendingRequest, outcome: SeedOutcome) {
        match pending.purpose {
            Purpose::Seed => self.on_seed_result(n, pending.to, outcome),
            Purpose::Dial => _ = self.nodes[n].joining.remove(&pending.to),
            _ => {}
        }
    }

    /// Gives a node data connections to some others.
    pub fn connect_data_links(&mut self, n: usize, count: usize) {
        let nodes = self.nodes.len();
        let peers = (1..=count).map(|k| (n + k * k) % nodes).filter(|peer| *peer != n);
        self.nodes[n].links = peers.map(|peer| (peer, false)).collect();
    }

    /// Makes and breaks data connections after a change of paths or processes.
    pub fn update_data_links(&mut self) {
        for n in 0..self.nodes.len() {
            for (peer, was_up) in self.nodes[n].links.clone() {
                let up = self.can_link(n, peer);
                if was_up != up {
                    let process = self.nodes[n].process;
                    let delay = if up { LINK_CONNECT_TIME } else { LINK_LOSS_TIME };
                    self.queue.push(self.now + delay, SimEvent::Link { node: n, process, peer, up });
                }
            }
        }
    }

    fn can_link(&self, n: usize, peer: usize) -> bool {
        let cut = |from, to| self.network.is_cut(from, to, Plane::Quic, self.now);
        let other = &self.nodes[peer];
        self.nodes[n].up && other.up && !other.suspended && !cut(n, peer) && !cut(peer, n)
    }

    fn on_link(&mut self, n: usize, process: u32, peer: usize, up: bool) {
        let node = &self.nodes[n];
        if node.process != process || self.can_link(n, peer) != up || node.links.get(&peer) == Some(&up) {
            return;
        }
        self.nodes[n].links.insert(peer, up);
        let node = self.nodes[peer].id;
        self.input(n, Input::Link { node, up });
    }

    /// Stops a process as SIGSTOP does.
    pub fn suspend(&mut self, n: usize) {
        self.nodes[n].suspended = true;
        self.pause(n);
    }

    pub fn resume(&mut self, n: usize) {
        self.nodes[n].suspended = false;
        self.unpause(n, usize::MAX);
    }

    /// Takes the CPU from a process.
    pub fn pause(&mut self, n: usize) {
        self.nodes[n].pauses += 1;
    }

    /// Gives a process the CPU for this many steps. Other events go on waiting.
    pub fn unpause(&mut self, n: usize, steps: usize) {
        let node = &mut self.nodes[n];
        node.pauses = node.pauses.saturating_sub(1);
        self.catch_up(n, steps);
    }

    /// Stops or releases the packets of a node.
    pub fn stall(&mut self, n: usize, stalled: bool) {
        self.nodes[n].stalled = stalled;
        if !stalled {
            for (to, bytes) in std::mem::take(&mut self.nodes[n].outbox) {
                self.transmit(n, to, bytes);
            }
            self.catch_up(n, usize::MAX);
        }
    }

    /// Handles waiting events like the loop of a process, which picks among the ready sources at random.
    fn catch_up(&mut self, n: usize, mut steps: usize) {
        if !self.nodes[n].is_running() {
            return;
        }

        let waiting = self.nodes[n].take_waiting();
        self.nodes[n].tick_at = None;
        self.nodes[n].seeds_at = None;
        let mut datagrams = Vec::new();
        let mut others = Vec::new();
        for event in waiting {
            match event {
                SimEvent::Datagram { .. } => datagrams.push(event),
                SimEvent::Tick(_) | SimEvent::Seeds(_) => {}
                _ => others.push(event),
            }
        }

        let mut datagrams = datagrams.into_iter();
        let mut others = others.into_iter();
        while steps > 0 {
            let is_late = self.nodes[n].engine.poll_timeout().is_some_and(|due| due <= self.now);
            let ready = [datagrams.len() > 0, others.len() > 0, is_late];
            let ready: Vec<usize> = (0..ready.len()).filter(|kind| ready[*kind]).collect();
            if ready.is_empty() {
                break;
            }
            // 0 stands for datagrams, 1 for other events, and 2 for the timer.
            match ready[self.nodes[n].rng.random_range(0..ready.len())] {
                0 => {
                    let batch = DATAGRAM_BATCH.min(datagrams.len()).min(steps);
                    datagrams.by_ref().take(batch).for_each(|event| self.handle(event));
                    steps -= batch - 1;
                }
                1 => others.by_ref().take(1).for_each(|event| self.handle(event)),
                _ => self.input(n, Input::Tick),
            }
            steps -= 1;
        }

        for event in datagrams.chain(others) {
            self.nodes[n].enqueue(event);
        }
        self.schedule(n);
        self.schedule_seeds(n);
    }
}
