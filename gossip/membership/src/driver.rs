//! The task that owns the gossip engine: it passes datagrams, timers and commands to the engine, and executes its
//! outputs.

mod gossip_socket;
mod persistence;
mod requests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use rand::RngExt;
use rand::seq::IndexedRandom;
use starling_connection::Tls;
use starling_gossip::catalog::Key;
use starling_gossip::{ConnectedPeer, Engine, Event, Input, Output, Refusal, State, View};
use starling_proto::mesh::v1::{self, KeyringState};
use starling_proto::{Generation, NodeId, ServiceName, clock};
use tokio::net::UdpSocket;
use tokio::sync::{oneshot, watch};

use self::gossip_socket::GossipSocket;
use self::persistence::Persistence;
use crate::catalog_sync::CatalogSync;
use crate::command::{ChangeKeysError, Command, CommandQueues, JoinReply, Observations, Queued, Status};
use crate::config::MembershipConfig;
use crate::control_protocol::join_state;
use crate::data_dir::DataDir;
use crate::joins::Joins;
use crate::member_index::MemberIndex;
use crate::previous_members::PreviousMembers;
use crate::shared::Shared;

/// Maximum number of datagrams handled before other events get their turn.
const MAX_BATCH: usize = 64;
/// Maximum number of certificates verified before other events get their turn. Each takes some 200 microseconds.
const MAX_CERTIFICATE_CHECKS: usize = 32;
/// After an iteration that took longer than this, other tasks of the thread get their turn, and the socket is read.
const MAX_BUSY_TIME: Duration = Duration::from_millis(1);
/// Interval of closing idle connections and comparing catalogs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time to wait for the return of a member that stopped, before it is listed as left. Each node waits a random
/// time of up to twice as long, so that usually one node informs all others.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Driver {
    engine: Engine,
    zone: String,
    leave_time: Duration,
    socket: GossipSocket,
    commands: CommandQueues,
    shared: Arc<Shared>,
    views: watch::Sender<Arc<View>>,
    tls: Tls,
    joins: Joins,
    catalog: CatalogSync,
    persistence: Persistence,
    /// The records of local instances, by service and instance number. A drain registers them again.
    registered: BTreeMap<(ServiceName, u32), v1::ServiceRecord>,
    drain: v1::Drain,
    /// While this node leaves: when the driver ends, and the caller that waits for it.
    leaving: Option<(Instant, oneshot::Sender<()>)>,
    /// Members that announced that they stop, with their generation.
    stopping_members: BTreeMap<NodeId, Generation>,
    sweep_at: Instant,
}

impl Driver {
    /// Starts the task on the current runtime. The receiver gets each new view.
    pub(crate) fn start(
        config: MembershipConfig,
        engine: Engine,
        socket: UdpSocket,
        commands: CommandQueues,
        shared: Arc<Shared>,
        data: DataDir,
        previous_members: PreviousMembers,
    ) -> watch::Receiver<Arc<View>> {
        let joins = Joins::new(&config, previous_members.addresses(), &shared);
        let persistence = Persistence::start(data, &config.data_dir, previous_members, &shared);
        let catalog = CatalogSync::new(&shared);

        let (views, receiver) = watch::channel(shared.view.load_full());
        let driver = Self {
            engine,
            zone: config.zone,
            leave_time: config.timings.leave,
            socket: GossipSocket::new(socket, &config.tls, &shared),
            commands,
            shared,
            views,
            tls: config.tls,
            joins,
            catalog,
            persistence,
            registered: BTreeMap::new(),
            drain: v1::Drain::None,
            leaving: None,
            stopping_members: BTreeMap::new(),
            sweep_at: Instant::now() + SWEEP_INTERVAL,
        };
        driver.shared.owners.clone().spawn(driver.run());
        receiver
    }

    /// Runs until the last handle is dropped or the node has left.
    async fn run(mut self) {
        // Callers must not wait for a response after the driver has ended.
        let _stopped = self.shared.commands.stop.clone().drop_guard();
        self.check_certificates();
        self.handle_input(Input::Tick);
        loop {
            let event = self.next().await;
            let began = Instant::now();
            self.shared.heartbeat.next_iteration(began);
            match event {
                DriverEvent::Command(Queued::WithRecords(work)) => self.handle_catalog_work(work).await,
                DriverEvent::Command(Queued::Urgent(command)) => self.handle_command(command).await,
                DriverEvent::Datagrams => self.handle_datagrams(),
                DriverEvent::LocalUpdates => self.handle_local_updates(),
                DriverEvent::Timer => {}
                DriverEvent::Stop => return self.shared.heartbeat.end(),
            }
            if self.is_silent() {
                continue;
            }
            if self.engine.are_documents_confirmed() {
                self.shared.documents.confirm();
            }

            // A probe must not time out while its response waits in the socket.
            if began.elapsed() > MAX_BUSY_TIME {
                tokio::task::yield_now().await;
                self.handle_datagrams();
            }

            let timers_began = Instant::now();
            if self.handle_timers() {
                return self.shared.heartbeat.end();
            }
            if timers_began.elapsed() > MAX_BUSY_TIME {
                tokio::task::yield_now().await;
            }
        }
    }

    fn is_silent(&self) -> bool {
        !self.shared.may_gossip.is_cancelled()
    }

    async fn next(&mut self) -> DriverEvent {
        let is_silent = self.is_silent();
        let due = if is_silent { Instant::now() + SWEEP_INTERVAL } else { self.poll_timeout() };
        self.shared.heartbeat.expect_by(due);
        tokio::select! {
            () = self.shared.commands.stop.cancelled() => DriverEvent::Stop,
            Some(command) = self.commands.next() => DriverEvent::Command(command),
            _ = self.socket.readable(), if !is_silent => DriverEvent::Datagrams,
            () = self.shared.may_gossip.cancelled(), if is_silent => DriverEvent::Timer,
            () = self.shared.local_updates.changed() => DriverEvent::LocalUpdates,
            () = tokio::time::sleep_until(due.into()) => DriverEvent::Timer,
        }
    }

    /// The earliest deadline.
    fn poll_timeout(&self) -> Instant {
        let leaving = self.leaving.as_ref().map(|(until, _)| *until);
        let due = [self.engine.poll_timeout(), self.joins.poll_timeout(), self.persistence.poll_timeout(), leaving];
        due.into_iter().flatten().fold(self.sweep_at, Instant::min)
    }

    /// Handles expired deadlines. Returns true once the node has left.
    fn handle_timers(&mut self) -> bool {
        let now = Instant::now();
        if self.engine.poll_timeout().is_some_and(|due| due <= now) {
            self.handle_input(Input::Tick);
        }
        if let Some((_, done)) = self.leaving.take_if(|(until, _)| *until <= now) {
            done.send(()).ok();
            return true;
        }

        if self.persistence.expire_previous_members(now) {
            self.joins.retain_hints(std::iter::empty());
        }
        if let Some(values) = self.persistence.take_restored_values(&self.engine.view()) {
            self.handle_inputs(values);
        }

        self.joins.join_seeds(now);
        if self.sweep_at <= now {
            self.sweep(now);
        }
        false
    }

    fn sweep(&mut self, now: Instant) {
        self.sweep_at = now + SWEEP_INTERVAL;
        self.check_certificates();

        let vanished = self.persistence.take_vanished_members(now);
        self.forget_previous_members(&vanished);

        // Give up on other missing members only while another member is up. A node that is alone may be cut off itself, and
        // needs every address.
        let peer = self.shared.member_index.load().alive.choose(&mut rand::rng()).copied();
        if let Some((_, peer)) = peer {
            let gone = self.persistence.sweep_missing_members(&self.engine.view(), peer, now);
            self.forget_previous_members(&gone);
        }

        self.shared.pool.sweep();
        self.joins.open_tunnels(self.engine.view().size_factor, SWEEP_INTERVAL);
        self.shared.pool.retry_quic_connections();

        self.persistence.write_records(&self.engine);
        self.persistence.trim_previous_catalog(&self.engine.view(), now);
        self.catalog.pull_outdated(&self.engine, now);
    }

    fn on_credential_renewed(&mut self, credential: Bytes) {
        self.shared.pool.on_credential_renewed();
        self.handle_input(Input::Credential(credential));
    }

    /// Verifies the certificates of all members again, in steps between which gossip goes on.
    async fn on_trust_changed(&mut self) {
        self.shared.pool.on_credential_renewed();
        for members in self.engine.verified_nodes().chunks(MAX_CERTIFICATE_CHECKS) {
            self.handle_input(Input::TrustChanged { members: members.to_vec() });
            self.check_certificates();
            tokio::task::yield_now().await;
            self.handle_datagrams();
            self.handle_input(Input::Tick);
        }
    }

    /// Marks members with expired certificates as down and closes their connections.
    fn check_certificates(&mut self) {
        self.handle_input(Input::WallClock(clock::now_secs()));
        self.tls.close_refused(&self.engine.expired_certificates());
    }

    /// Passes an input to the engine and executes its outputs. Returns the refusal if the input was a join that is
    /// refused.
    fn handle_input(&mut self, input: Input) -> Option<Refusal> {
        let outputs = self.engine.handle(input, Instant::now());
        self.execute(outputs)
    }

    fn handle_inputs(&mut self, inputs: Vec<Input>) {
        let outputs = self.engine.handle_all(inputs, Instant::now());
        self.execute(outputs);
    }

    fn handle_datagrams(&mut self) {
        let inputs = self.socket.receive(MAX_BATCH);
        if !inputs.is_empty() {
            self.handle_inputs(inputs);
        }
    }

    /// Handles a command with records, after the datagrams and urgent commands that are waiting.
    async fn handle_catalog_work(&mut self, work: Command) {
        self.handle_datagrams();
        for _ in 0..self.commands.urgent.len() {
            let Ok(command) = self.commands.urgent.try_recv() else { break };
            self.handle_command(command).await;
        }

        self.handle_command(work).await;
    }

    fn handle_local_updates(&mut self) {
        let changes = self.shared.local_updates.take();
        for (node, up) in changes.connections {
            self.handle_input(Input::Link { node, up });
        }
        if let Some(load) = changes.load {
            self.handle_input(Input::Load(load));
        }
    }

    async fn handle_command(&mut self, command: Command) {
        match command {
            Command::Input(input) | Command::Records(input) => {
                self.handle_input(*input);
            }
            Command::Read(read) => read(&self.engine),
            Command::Register(record) => self.register(*record),
            Command::Withdraw { service, instance } => {
                self.registered.remove(&(service.clone(), instance));
                self.handle_input(Input::Withdraw { key: Key::service(&service, instance).to_string() });
            }
            Command::GoAway { reason, drain, done } => {
                self.persistence.write_all(&self.engine);
                self.go_away(&reason, drain);
                done.send(()).ok();
            }
            Command::Save { done } => {
                self.persistence.write_all(&self.engine);
                done.send(()).ok();
            }
            Command::Leave { reason, done } => {
                self.persistence.write_all(&self.engine);
                self.handle_input(Input::Leave { reason: reason.clone() });
                self.shared.peers.go_away(&reason);
                self.leaving = Some((Instant::now() + self.leave_time, done));
            }
            Command::PeerStopping { node } => self.on_peer_stopping(node),
            Command::PeerStopped { node } => self.on_peer_stopped(node),
            Command::Status { reply } => {
                reply.send(self.status()).ok();
            }
            Command::PeerState { peer, state, wants_state, reply } => {
                let outcome = self.on_peer_state(peer, *state, wants_state);
                reply.send(outcome).ok();
            }
            Command::TunnelClosed { node } => self.joins.reopen_tunnel(node, self.engine.view().size_factor),
            Command::JoinFinished { at } => self.joins.on_member_finished(at),
            Command::SeedFinished { seed, outcome } => self.joins.on_seed_finished(&seed, outcome),
            Command::Ping { from, ping, reply } => {
                reply.send(self.on_ping(from, &ping)).ok();
            }
            Command::Observations { nodes, reply } => {
                let last = nodes.iter().map(|node| self.engine.last_heard(*node)).collect();
                let wrong_sources = nodes.iter().map(|node| self.engine.wrong_source(*node)).collect();
                let stopping = nodes.into_iter().filter(|node| self.has_announced_stop(*node)).collect();
                let keys = self.engine.held_keys();
                let own = *self.engine.identity();
                reply.send(Observations { last, wrong_sources, stopping, keys, own }).ok();
            }
            Command::MissingMembers { reply } => {
                reply.send(self.persistence.previous_members().missing(&self.engine.view()).cloned().collect()).ok();
            }
            Command::MissingResolved(states) => {
                self.forget_previous_members(&self.persistence.previous_members().reported_gone(&states));
            }
            Command::ForgetMissing { node, done } => {
                self.forget_previous_members(&[node]);
                done.send(()).ok();
            }
            Command::SetCredential(credential) => self.on_credential_renewed(credential),
            Command::SetSeeds(seeds) => self.joins.replace_seeds(seeds),
            Command::SetHealth { service, instance, healthy } => self.set_health(service, instance, healthy),
            Command::ExchangeKeys { from, state, reply } => {
                let own = self.on_keys(from, state);
                if let Some(reply) = reply {
                    reply.send(own).ok();
                }
            }
            Command::DocumentsChanged { hash, owners, changes_trust } => {
                self.handle_input(Input::Documents { hash, owners });
                if changes_trust {
                    self.on_trust_changed().await;
                }
            }
            Command::ChangeKeys { state, reply } => {
                reply.send(self.change_keys(state)).ok();
            }
        }
    }

    fn register(&mut self, mut record: v1::ServiceRecord) {
        let service = match ServiceName::from_path(&record.service) {
            Ok(service) => service,
            Err(error) => {
                tracing::error!(%error, "a service of this node is not offered");
                return;
            }
        };

        if record.zone.is_empty() {
            record.zone.clone_from(&self.zone);
        }
        if record.drain() == v1::Drain::None {
            record.set_drain(self.drain);
        }

        let key = Key::service(&service, record.instance).to_string();
        let body = record.encode_to_vec().into();
        self.registered.insert((service, record.instance), record);
        self.handle_input(Input::Register { key, body });
    }

    fn go_away(&mut self, reason: &str, drain: v1::Drain) {
        if self.drain == v1::Drain::None {
            self.drain = drain;
        }
        for record in self.registered.values().cloned().collect::<Vec<_>>() {
            self.register(record);
        }
        self.shared.peers.go_away(reason);
    }

    fn status(&self) -> Status {
        Status {
            id: self.engine.identity().node_id,
            generation: self.engine.identity().generation,
            counts: self.shared.counters.snapshot(),
            engine: self.engine.counters(),
            violations: self.violations(),
            sizes: self.engine.sizes(),
            queued_commands: self.commands.len(),
            key_revision: self.engine.key_revision(),
            key_epoch: self.engine.held_keys().first().map_or(0, |key| key.epoch),
            catalog_hash: self.engine.catalog().hash(),
            displaced_by: self.engine.identity_conflict(Instant::now()),
        }
    }

    fn violations(&self) -> BTreeMap<&'static str, u64> {
        let mut violations = BTreeMap::new();
        for (violation, count) in self.engine.violations().into_values().flatten() {
            *violations.entry(violation.as_str()).or_default() += count;
        }
        violations
    }

    fn on_peer_state(&mut self, peer: ConnectedPeer, state: v1::JoinState, wants_state: bool) -> JoinReply {
        let node = state.identity.as_ref().and_then(|identity| NodeId::try_from(&identity.node_id[..]).ok());
        let is_partial = state.is_partial;
        match self.handle_input(Input::Joined { peer, state }) {
            Some(refusal) => Err(refusal),
            None => Ok(wants_state.then(|| Box::new(join_state(&self.engine, node, is_partial)))),
        }
    }

    /// Responds to a ping. The response also contains the data of the connectivity check.
    fn on_ping(&mut self, from: Option<NodeId>, ping: &v1::Ping) -> v1::Pong {
        if ping.suspected
            && let Some(from) = from
        {
            self.handle_input(Input::Pinged { from, ping: ping.clone() });
        }
        if ping.nudge
            && let Some(node) = from
        {
            self.handle_input(Input::SendHeartbeat { node });
        }

        let heard = from.and_then(|node| self.engine.last_heard(node)).map(|at| at.elapsed().as_millis());
        let keys = self.engine.held_keys();
        v1::Pong {
            clock: clock::now_millis(),
            key_epochs: keys.iter().map(|key| key.epoch).collect(),
            key_prints: keys.iter().map(|key| key.fingerprint).collect(),
            heard_ago_ms: heard.map(|ago| u64::try_from(ago).unwrap_or(u64::MAX)),
            ..self.engine.pong(from)
        }
    }

    fn set_health(&mut self, service: ServiceName, instance: u32, healthy: bool) {
        if let Some(record) = self.registered.get_mut(&(service.clone(), instance)) {
            // A later registration must contain the same health.
            record.healthy = healthy;
        }
        self.handle_input(Input::Health { service, instance, healthy });
    }

    /// Executes outputs. Returns the refusal if they refuse a join.
    fn execute(&mut self, outputs: Vec<Output>) -> Option<Refusal> {
        self.shared.pool.set_overloaded(self.engine.is_overloaded());
        self.shared.counters.set_anti_entropy(self.engine.anti_entropy_counts());

        let mut refused = None;
        let raised = outputs.iter().rev().find_map(|output| match output {
            Output::Event(Event::GenerationRaised { to, .. }) => Some(*to),
            _ => None,
        });
        if let Some(generation) = raised {
            // The generation must be on disk before any packet with it is sent.
            self.persistence.write_generation(generation);
        }

        for output in outputs {
            match output {
                Output::Send { to, bytes } => self.socket.send(to, &bytes),
                Output::Resolve { ask, at, ids } => requests::resolve(&self.shared, ask, at, ids),
                Output::Pull(pull) => self.catalog.pull(pull),
                Output::ExchangeKeys { node, at } => {
                    requests::exchange_keys(&self.shared, node, at, self.engine.keyring_state());
                }
                Output::ExchangeDocuments { node, at } => requests::exchange_documents(&self.shared, node, at),
                Output::Keys(keys) => self.persistence.write_keys(keys),
                Output::Dial { node, at } => self.joins.join_member(node, at),
                Output::Ping { node, at, ping } => requests::ping(&self.shared, node, at, ping),
                Output::Refused { refusal, .. } => refused = Some(refusal),
                Output::AntiEntropy { at, bytes } => self.catalog.send(at, bytes),
                Output::BreakerTripped { by, event } => {
                    // An error means that there are no subscribers yet.
                    self.shared.breaker_events.send((by, event)).ok();
                }
                Output::View(view) => self.publish(view),
                Output::Event(event) => self.on_event(event),
                Output::Persist(snapshot) => self.persistence.on_snapshot(snapshot),
            }
        }
        refused
    }

    fn on_event(&mut self, event: Event) {
        match &event {
            Event::MemberDown { node, name } if self.has_announced_stop(*node) => {
                tracing::info!(node = %node.short(), name, "member stopped");
                return self.confirm_stop_later(*node);
            }
            Event::MemberDown { .. } | Event::MemberLeft { .. } => self.joins.on_member_lost(),
            _ => {}
        }
        self.shared.events.on_event(event, &self.engine);
    }

    fn publish(&mut self, view: Arc<View>) {
        let member_index = MemberIndex::new(&view);
        let before = self.shared.member_index.load();
        // Members that have come up may be dialed again at once. `alive` is sorted by id, which allows the binary search.
        for (_, at) in member_index.alive.iter().filter(|entry| before.alive.binary_search(entry).is_err()) {
            self.shared.pool.reset_backoff(*at);
        }

        self.shared.member_index.store(Arc::new(member_index));
        self.persistence.on_view_changed();
        self.shared.view.store(Arc::clone(&view));
        self.views.send_replace(view);
    }

    /// Notes that a member announced its stop. If the member then goes down and does not return, it counts as left.
    ///
    /// The member is not removed now: it may be the only one with some service, and may restart immediately.
    fn on_peer_stopping(&mut self, node: NodeId) {
        let view = self.engine.view();
        let Some(member) = view.members.get(&node).filter(|member| member.state.is_up()) else { return };
        self.stopping_members.retain(|node, _| view.members.contains_key(node));
        self.stopping_members.insert(member.id, member.generation);
    }

    fn has_announced_stop(&self, node: NodeId) -> bool {
        let view = self.engine.view();
        view.members.get(&node).is_some_and(|member| self.stopping_members.get(&node) == Some(&member.generation))
    }

    fn confirm_stop_later(&self, node: NodeId) {
        let wait = RETURN_TIMEOUT.mul_f64(1.0 + rand::rng().random::<f64>());
        self.shared.peers.spawn(|peers| async move {
            tokio::time::sleep(wait).await;
            peers.report(Command::PeerStopped { node }).await;
        });
    }

    fn on_peer_stopped(&mut self, node: NodeId) {
        let is_down = self.engine.view().members.get(&node).is_some_and(|member| member.state == State::Down);
        if is_down && self.has_announced_stop(node) {
            self.handle_input(Input::ForceLeave { node, prune: false, reason: "it said that it stops".to_owned() });
        }
    }

    fn on_keys(&mut self, from: Option<NodeId>, state: KeyringState) -> KeyringState {
        self.handle_input(Input::Keys { from, state });
        self.engine.keyring_state()
    }

    fn change_keys(&mut self, state: KeyringState) -> Result<(), ChangeKeysError> {
        if self.engine.check_keys(&state)? {
            self.handle_input(Input::Keys { from: None, state });
        } else if self.engine.keyring_state().signed != state.signed {
            return Err(ChangeKeysError::Stale(self.engine.key_revision()));
        }
        Ok(())
    }

    fn forget_previous_members(&mut self, nodes: &[NodeId]) {
        self.persistence.forget_previous_members(nodes);
        self.joins.retain_hints(self.persistence.previous_members().addresses());
    }
}

/// An event that the driver waits for.
enum DriverEvent {
    Command(Queued),
    Datagrams,
    LocalUpdates,
    Timer,
    Stop,
}
