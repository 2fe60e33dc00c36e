//! Execution of commands.

use std::collections::BTreeMap;
use std::time::Instant;

use prost::Message;
use starling_gossip::catalog::key::Key;
use starling_gossip::{ConnectedPeer, Input};
use starling_proto::mesh::v1;
use starling_proto::{NodeId, Seed, ServiceName};

use super::Driver;
use crate::clock::unix_millis;
use crate::command::{Command, JoinReply, Observations};
use crate::counters::increment;
use crate::peers::join_state;
use crate::status::Status;

impl Driver {
    pub(super) async fn handle_command(&mut self, command: Command) {
        match command {
            Command::Input(input) => drop(self.handle_input(*input).await),
            Command::Read(read) => read(&self.engine),
            Command::Register(record) => self.register(record).await,
            Command::Withdraw { service, instance } => {
                self.state.registered.remove(&(service.clone(), instance));
                self.handle_input(Input::Withdraw { key: Key::service(&service, instance).to_string() }).await;
            }
            Command::GoAway { reason, done } => {
                // The next start uses these services until it has reached the mesh.
                self.write_records();
                self.go_away(&reason).await;
                done.send(()).ok();
            }
            Command::Leave { reason, done } => {
                self.write_records();
                self.handle_input(Input::Leave { reason: reason.clone() }).await;
                self.peers.go_away(&reason);
                self.state.leaving = Some((Instant::now() + self.timings.leave, done));
            }
            Command::PeerStopping { node } => self.on_peer_stopping(node),
            Command::PeerStopped { node } => self.on_peer_stopped(node).await,
            Command::Status { reply } => drop(reply.send(self.status())),
            Command::PeerState { peer, state, wants_state, reply } => {
                let outcome = self.on_peer_state(peer, *state, wants_state).await;
                reply.send(outcome).ok();
            }
            Command::JoinFinished { at } => drop(self.state.joining.remove(&at)),
            Command::SeedFinished { seed, outcome } => self.on_seed_finished(&seed, outcome),
            Command::Pulled { owner, values } => self.on_pulled(owner, values).await,
            Command::Ping { from, ping, reply } => drop(reply.send(self.on_ping(from, &ping).await)),
            Command::Observations { nodes, reply } => {
                let last = nodes.iter().map(|node| self.engine.last_heard(*node)).collect();
                let wrong_sources = nodes.iter().map(|node| self.engine.wrong_source(*node)).collect();
                let stopping = nodes.into_iter().filter(|node| self.has_announced_stop(*node)).collect();
                let (keys, own) = (self.engine.held_keys(), *self.engine.identity());
                reply.send(Observations { last, wrong_sources, stopping, keys, own }).ok();
            }
            Command::SetCredential(credential) => self.on_credential_renewed(credential).await,
            Command::SetSeeds(seeds) => self.replace_seeds(seeds),
            Command::SetHealth { service, instance, healthy } => self.set_health(service, instance, healthy).await,
            Command::ExchangeKeys { from, state, reply } => {
                let own = self.on_keys(from, state).await;
                reply.map(|reply| reply.send(own));
            }
            Command::DocumentsChanged { hash, owners, changes_trust } => {
                self.handle_input(Input::Documents { hash, owners }).await;
                if changes_trust {
                    self.on_trust_changed().await;
                }
            }
            Command::ChangeKeys { state, reply } => drop(reply.send(self.change_keys(state).await)),
            Command::Chitchat(message) => {
                if let Some(replication) = &self.state.replication {
                    replication.receive(message);
                }
            }
        }
    }

    fn replace_seeds(&mut self, seeds: Vec<Seed>) {
        let own = Seed::Addr(self.engine.identity().address.quic());
        let removed = self.seeds.replace(seeds.into_iter().filter(|seed| *seed != own), Instant::now());
        for seed in &removed {
            self.counters.join_attempts.on_seed_removed(&seed.to_string());
        }
    }

    async fn register(&mut self, mut record: v1::ServiceRecord) {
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
        record.draining |= self.state.draining;
        let key = Key::service(&service, record.instance).to_string();
        let body = record.encode_to_vec().into();
        self.state.registered.insert((service, record.instance), record);
        self.handle_input(Input::Register { key, body }).await;
    }

    async fn go_away(&mut self, reason: &str) {
        self.state.draining = true;
        for record in self.state.registered.values().cloned().collect::<Vec<_>>() {
            self.register(record).await;
        }
        self.peers.go_away(reason);
    }

    fn status(&self) -> Status {
        Status {
            id: self.this,
            generation: self.engine.identity().generation,
            counts: self.counters.snapshot(),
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
        for (offence, count) in self.engine.violations().into_values().flatten() {
            *violations.entry(offence.as_str()).or_default() += count;
        }
        violations
    }

    async fn on_peer_state(&mut self, peer: ConnectedPeer, state: v1::JoinState, wants_state: bool) -> JoinReply {
        let node = state.identity.as_ref().and_then(|identity| NodeId::try_from(&identity.node_id[..]).ok());
        match self.handle_input(Input::Joined { peer, state }).await {
            Some(refusal) => Err(v1::ControlError { code: refusal.code().to_owned(), detail: refusal.to_string() }),
            None => Ok(wants_state.then(|| Box::new(join_state(&self.engine, node)))),
        }
    }

    async fn on_pulled(&mut self, owner: NodeId, values: Vec<v1::SignedValue>) {
        increment(&self.counters.pulls);
        for value in values {
            let (key, value) = (value.key.clone(), value.encode_to_vec().into());
            self.handle_input(Input::Value { owner, key, value }).await;
        }
    }

    /// Responds to a ping. The response also contains the data of the connectivity check.
    async fn on_ping(&mut self, from: Option<NodeId>, ping: &v1::Ping) -> v1::Pong {
        if let Some(from) = from.filter(|_| ping.suspected) {
            self.handle_input(Input::Pinged { from, ping: ping.clone() }).await;
        }
        if let Some(node) = from.filter(|_| ping.nudge) {
            self.handle_input(Input::SendHeartbeat { node }).await;
        }
        let heard = from.and_then(|node| self.engine.last_heard(node)).map(|at| at.elapsed().as_millis());
        let keys = self.engine.held_keys();
        v1::Pong {
            clock: unix_millis(),
            key_epochs: keys.iter().map(|key| key.epoch).collect(),
            key_prints: keys.iter().filter_map(|key| key.fingerprint).collect(),
            heard_ago_ms: heard.map(|ago| u64::try_from(ago).unwrap_or(u64::MAX)),
            ..self.engine.pong(from)
        }
    }

    async fn set_health(&mut self, service: ServiceName, instance: u32, healthy: bool) {
        if let Some(record) = self.state.registered.get_mut(&(service.clone(), instance)) {
            // A later registration must contain the same health.
            record.healthy = healthy;
        }
        self.handle_input(Input::Health { service, instance, healthy }).await;
    }
}
