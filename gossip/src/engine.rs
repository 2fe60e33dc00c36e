mod announcements;
mod certificate_expiry;
mod counters;
mod discovery;
mod documents;
mod down_reports;
mod failure_detector;
mod flapping;
mod force_leave;
mod health;
mod identity_conflict;
mod inbound;
mod input;
mod join;
mod keys;
mod notices;
mod outbound;
mod output;
mod pending_pulls;
mod publish;
mod rate_limits;
mod records;
mod renewal;
mod replaced;
mod replication;
mod services;
mod status;
mod stream_pings;
mod suspects;
mod ticks;
mod unauthorized_services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId, SpiffeId};

use crate::admission::Admission;
use crate::announced_records::AnnouncedRecords;
use crate::broadcast_queue::BroadcastQueue;
use crate::catalog::Catalog;
use crate::credential::WallClock;
use crate::credential_lookups::CertificateRequest;
use crate::credential_lookups::CredentialLookups;
use crate::departures::Departures;
use crate::discovery::DiscoveredNodes;
use crate::identity_conflict::IdentityConflict;
use crate::identity_renewal::Renewal;
use crate::keyring::exchange::Exchange;
use crate::membership::Membership;
use crate::publish_schedule::PublishSchedule;
use crate::reconnect::ReconnectSchedule;
use crate::service_health::ServiceHealth;
use crate::shared_limits::SharedLimits;
use crate::{Config, CredentialVerifier, Event, Keyring, SigningKey, Timings, View};
pub use counters::{Counters, Liveness};
use documents::DocumentSync;
use failure_detector::FailureDetector;
pub use input::Input;
pub use keys::{KeyReport, PeerKeys};
pub use output::Output;
pub use status::Sizes;

/// State of this node itself.
struct LocalNode {
    identity: MemberIdentity,
    spiffe: SpiffeId,
    credential: Bytes,
    signing_key: SigningKey,
    keyring: Keyring,
    zone: Arc<str>,
    version: String,
    shards: u32,
    load: v1::LoadSummary,
    /// Packets sent.
    counter: u64,
    /// Notices written.
    notices: u64,
    rejoin_reserved: u16,
    leaving: bool,
}

impl LocalNode {
    const fn node(&self) -> NodeId {
        self.identity.node_id
    }
}

/// Membership and service catalog of one node: a state machine without I/O.
pub struct Engine {
    local: LocalNode,
    timings: Timings,
    verifier: Box<dyn CredentialVerifier>,
    rng: StdRng,
    admission: Admission,
    discovered: DiscoveredNodes,
    membership: Membership,
    detector: FailureDetector,
    broadcasts: BroadcastQueue,
    reconnects: ReconnectSchedule,
    departures: Departures,
    /// Flapping members with the time of the next check.
    flapping: BTreeMap<NodeId, Instant>,
    renewal: Renewal,
    identity_conflict: IdentityConflict,
    catalog: Catalog,
    exchange: Exchange,
    documents: DocumentSync,
    credential_lookups: CredentialLookups,
    shared_limits: SharedLimits,
    announced: AnnouncedRecords,
    /// Owners whose records are missing, with the member to pull from. At most as many as peers are kept.
    pending_pulls: BTreeMap<NodeId, NodeId>,
    next_pull: Option<Instant>,
    /// Members with services that their certificates do not allow.
    unauthorized: BTreeMap<NodeId, CertificateRequest>,
    links: BTreeSet<NodeId>,
    service_health: ServiceHealth,
    view: Arc<View>,
    publish: PublishSchedule,
    sweep_at: Instant,
    /// Nodes with records of the generation before in the catalog, with their end.
    previous_generations: BTreeMap<NodeId, Instant>,
    /// Time of the last input.
    now: Instant,
    wall_clock: Option<WallClock>,
    counters: Counters,
    out: Vec<Output>,
}

impl Engine {
    /// A node that knows no members. `rng_seed` must come from the operating system in production, since nonces depend
    /// on it.
    ///
    /// The first [`Input::Tick`] is due at once.
    #[must_use]
    pub fn new(config: Config, verifier: Box<dyn CredentialVerifier>, rng_seed: [u8; 32], now: Instant) -> Self {
        let mut rng = StdRng::from_seed(rng_seed);
        let timings = config.timings;
        let identity = MemberIdentity { node_id: config.signing_key.node_id(), ..config.identity };
        let membership = Membership::new(identity, &timings, config.lifeguard, StdRng::from_rng(&mut rng));
        let local = LocalNode {
            identity,
            spiffe: config.spiffe,
            credential: config.credential,
            signing_key: config.signing_key,
            keyring: config.keyring,
            zone: config.zone.into(),
            version: config.version,
            shards: config.shards,
            load: v1::LoadSummary::default(),
            counter: 0,
            notices: 0,
            rejoin_reserved: identity.rejoin,
            leaving: false,
        };
        let view = View { version: 0, this: local.node(), members: BTreeMap::new(), services: Arc::default() };
        let mut engine = Self {
            catalog: Catalog::new(local.node(), identity.generation),
            admission: Admission::new(config.member_limit),
            discovered: DiscoveredNodes::default(),
            detector: FailureDetector::new(config.lifeguard),
            broadcasts: BroadcastQueue::new(timings.transmissions, timings.gossip_period),
            reconnects: ReconnectSchedule::default(),
            departures: Departures::default(),
            flapping: BTreeMap::new(),
            exchange: Exchange::default(),
            documents: DocumentSync::default(),
            renewal: Renewal::default(),
            identity_conflict: IdentityConflict::default(),
            credential_lookups: CredentialLookups::default(),
            shared_limits: SharedLimits::default(),
            announced: AnnouncedRecords::default(),
            pending_pulls: BTreeMap::new(),
            next_pull: None,
            unauthorized: BTreeMap::new(),
            links: BTreeSet::new(),
            service_health: ServiceHealth::default(),
            view: Arc::new(view),
            publish: PublishSchedule::new(local.node(), now),
            sweep_at: now,
            previous_generations: BTreeMap::new(),
            now,
            wall_clock: None,
            counters: Counters::default(),
            out: Vec::new(),
            local,
            timings,
            verifier,
            rng,
            membership,
        };
        engine.register_node(now);
        engine.publish_view(now);
        // The driver reads the first view by `view()`.
        engine.out.retain(|output| !matches!(output, Output::View(_)));
        engine
    }

    /// Processes an input. The driver carries out the outputs.
    pub fn handle(&mut self, input: Input, now: Instant) -> Vec<Output> {
        self.now = self.now.max(now);
        self.local.keyring.expire(now);
        self.catch_up(now);
        match input {
            Input::Tick => self.on_tick(now),
            Input::Datagram { from, bytes } => self.on_datagram(from, &bytes, now),
            Input::Joined { peer, state } => self.on_joined(&peer, state, now),
            Input::Resolved { members } => self.on_resolved(members, now),
            Input::Link { node, up } => self.on_link(node, up, now),
            Input::Pong { node, pong } => self.on_pong(node, pong, now),
            Input::Pinged { from, ping } => self.on_pinged(from, &ping, now),
            Input::Load(load) => self.on_load(load, now),
            Input::Health { service, instance, healthy } => self.on_health(&service, instance, healthy, now),
            Input::BreakerTripped(trip) => self.on_breaker_tripped(&trip, now),
            Input::ForceLeave { node, prune, reason } => self.force_leave(node, prune, reason, now),
            Input::SendHeartbeat { node } => self.send_heartbeat(node),
            Input::Keys { from, state } => self.on_keys(from, &state, now),
            Input::Documents { hash, owners } => {
                self.local.keyring.set_owners(owners);
                self.replace_superseded_keys(now);
                self.on_documents_changed(hash);
            }
            Input::TrustChanged { members } => self.recheck_credentials(&members, now),
            Input::Credential(credential) => self.on_renewed_credential(credential, now),
            Input::WallClock(unix) => self.on_wall_clock(unix, now),
            Input::Register { key, body } => self.register(&key, &body, now),
            Input::Withdraw { key } => self.withdraw(&key, now),
            Input::Value { owner, key, value } => self.on_value(owner, &key, &value, now),
            Input::Leave { reason } => self.on_leave(reason, now),
        }
        self.on_probe_results(now);
        self.sync_states(now);
        self.flush_swim(now);
        self.publish_view(now);
        self.persist_if_due(now);
        std::mem::take(&mut self.out)
    }

    /// The response to a `mesh.v1.Ping` of `asker`, after [`Input::Pinged`].
    #[must_use]
    pub fn pong(&self, asker: Option<NodeId>) -> v1::Pong {
        v1::Pong {
            identity: Some((&self.local.identity).into()),
            incarnation: self.membership.incarnation().into(),
            asker: asker.and_then(|asker| self.admission.get(asker)).map(|peer| (&peer.identity).into()),
            wrong_source: asker.and_then(|asker| self.wrong_source(asker)).map(|at| at.to_string()).unwrap_or_default(),
            ..v1::Pong::default()
        }
    }

    /// The current view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.clone()
    }

    /// The current identity of this node.
    #[must_use]
    pub const fn identity(&self) -> &MemberIdentity {
        &self.local.identity
    }

    /// Records of all nodes.
    #[must_use]
    pub const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Counters since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let counts = self.membership.counts();
        Counters {
            notices_dropped: self.broadcasts.dropped(),
            swim_errors: counts.errors,
            liveness: Liveness {
                probes: counts.probes,
                indirect_probes: counts.indirect,
                health: self.membership.health().value(),
                ..self.detector.counters
            },
            ..self.counters.clone()
        }
    }

    /// If this node was suspended, delays all timeouts by the same time.
    fn catch_up(&mut self, now: Instant) {
        if let Some(pause) = self.membership.catch_up(now) {
            self.detector.counters.stalls += 1;
            self.detector.shift(pause);
        }
    }

    fn emit(&mut self, event: Event) {
        self.out.push(Output::Event(event));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_is_send() {
        fn sendable<T: Send>() {}
        sendable::<Engine>();
    }
}
