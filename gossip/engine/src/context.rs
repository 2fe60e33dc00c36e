//! The tables and queues that all parts of the engine share, and its inputs and outputs.
//!
//! State that only one part needs is private to that part and does not belong here.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::{Member, State as SwimState};
use prost::Message;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId, ServiceName, SpiffeId};

use crate::admission::Admission;
use crate::broadcast_queue::BroadcastQueue;
use crate::catalog::Catalog;
use crate::envelope::{self, MAX_PACKET};
use crate::keyring::exchange::Exchange;
use crate::membership::Membership;
use crate::outdated::OutdatedNodes;
use crate::size_factor::SizeFactor;
use crate::swim::SwimIdentity;
use crate::view::PublishSchedule;
use crate::{
    BreakerEvent, Config, ConnectedPeer, Counters, Event, Keyring, Lifeguard, Refusal, SigningKey, Snapshot, State,
    Timings, VerifiedCredential, View, Violation, notice,
};

/// A node counts as overloaded for this long after a late timer.
const OVERLOAD_PERIOD: Duration = Duration::from_secs(10);

/// Shared state, lent to each part of the engine for one call.
pub(crate) struct Context {
    pub(crate) local: LocalNode,
    pub(crate) timings: Timings,
    pub(crate) lifeguard: Lifeguard,
    /// Time of the current input.
    pub(crate) now: Instant,
    /// The Unix seconds that the driver set last, and the instant at which it set them.
    wall_clock: Option<(u64, Instant)>,
    /// The last two times that a timer was handled late, the latest first.
    stalls: [Option<Instant>; 2],
    pub(crate) size_factor: SizeFactor,
    pub(crate) rng: StdRng,
    pub(crate) admission: Admission,
    pub(crate) outdated: OutdatedNodes,
    pub(crate) membership: Membership,
    pub(crate) catalog: Catalog,
    pub(crate) broadcasts: BroadcastQueue,
    /// Selects the group key for each destination.
    pub(crate) key_exchange: Exchange,
    pub(crate) publish: PublishSchedule,
    pub(crate) counters: Counters,
    pub(crate) out: Vec<Output>,
}

/// State of this node itself.
pub(crate) struct LocalNode {
    pub(crate) identity: MemberIdentity,
    pub(crate) spiffe: SpiffeId,
    pub(crate) credential: Bytes,
    pub(crate) signing_key: SigningKey,
    pub(crate) keyring: Keyring,
    pub(crate) zone: Arc<str>,
    pub(crate) version: String,
    pub(crate) load: v1::LoadSummary,
    /// Hash of this node's signed documents.
    pub(crate) documents: u64,
    /// Number of packets sent, which is also the counter in the last packet.
    pub(crate) counter: u64,
    /// Number of notices signed, which is also the `seq` of the last notice.
    notices: u64,
    /// `rejoin` numbers below this one are used or reserved. Snapshots store this number.
    pub(crate) rejoin_reserved: u16,
    pub(crate) leaving: bool,
}

impl Context {
    pub(crate) fn new(config: Config, rng_seed: [u8; 32], now: Instant) -> Self {
        let Config { timings, lifeguard, .. } = config;
        let mut rng = StdRng::from_seed(rng_seed);
        let identity = MemberIdentity { node_id: config.signing_key.node_id(), ..config.identity };
        Self {
            local: LocalNode {
                identity,
                spiffe: config.spiffe,
                credential: config.credential,
                signing_key: config.signing_key,
                keyring: config.keyring,
                zone: config.zone.into(),
                version: config.version,
                load: v1::LoadSummary::default(),
                documents: 0,
                counter: 0,
                notices: 0,
                rejoin_reserved: identity.rejoin,
                leaving: false,
            },
            admission: Admission::new(config.member_limit),
            outdated: OutdatedNodes::default(),
            membership: Membership::new(identity, &timings, lifeguard, StdRng::from_rng(&mut rng)),
            catalog: Catalog::new(identity.node_id, identity.generation),
            broadcasts: BroadcastQueue::new(timings.transmissions, timings.gossip_period),
            key_exchange: Exchange::default(),
            publish: PublishSchedule::new(identity.node_id, timings.persist_interval, now),
            counters: Counters::default(),
            out: Vec::new(),
            wall_clock: None,
            stalls: [None; 2],
            size_factor: SizeFactor::new(now),
            timings,
            lifeguard,
            now,
            rng,
        }
    }

    /// The id of this node.
    pub(crate) const fn this(&self) -> NodeId {
        self.local.identity.node_id
    }

    pub(crate) fn has_lifeguard(&self) -> bool {
        self.lifeguard == Lifeguard::On
    }

    /// Whether the mesh has more than 500 members, or had within the last hour.
    pub(crate) const fn is_large(&self) -> bool {
        self.size_factor.get() > 1
    }

    pub(crate) const fn on_stalled(&mut self) {
        self.stalls = [Some(self.now), self.stalls[0]];
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.recent_stalls() > 0
    }

    /// Number of late timers within [`OVERLOAD_PERIOD`], up to two.
    pub(crate) fn recent_stalls(&self) -> usize {
        self.stalls.iter().flatten().filter(|at| self.now < **at + OVERLOAD_PERIOD).count()
    }

    pub(crate) const fn set_wall_clock(&mut self, unix: u64) {
        self.wall_clock = Some((unix, self.now));
    }

    /// Remaining validity of a credential. Unlimited until the driver has set the wall clock.
    pub(crate) fn validity(&self, verified: &VerifiedCredential) -> Duration {
        let Some((unix, at)) = self.wall_clock else { return Duration::MAX };
        Duration::from_secs(verified.not_after.saturating_sub(unix + self.now.saturating_duration_since(at).as_secs()))
    }

    pub(crate) fn has_expired(&self, verified: &VerifiedCredential) -> bool {
        self.validity(verified).is_zero()
    }

    pub(crate) fn quic_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.admission.get(node).map(|peer| peer.identity.address.quic())
    }

    /// Random members that are up.
    pub(crate) fn random_members(&mut self, count: usize) -> Vec<NodeId> {
        let up = self.admission.iter().filter(|(_, peer)| peer.state.is_up());
        up.map(|(node, _)| node).sample(&mut self.rng, count)
    }

    /// Checks that the name is not this node's or a live member's, and that the mesh has room beside `waiting` candidates.
    pub(crate) fn check_capacity(&self, node: NodeId, name: &SpiffeId, waiting: usize) -> Result<(), Refusal> {
        if *name == self.local.spiffe {
            let name = name.clone();
            let address = self.local.identity.address.quic();
            return Err(Refusal::NameTaken { name, holder: self.this(), address });
        }
        self.admission.check_capacity(node, name, waiting)
    }

    /// Gives foca a state of a member that was verified elsewhere.
    pub(crate) fn apply(&mut self, identity: MemberIdentity, incarnation: u16, state: SwimState) {
        self.membership.apply(Member::new(SwimIdentity(identity), incarnation, state), self.now);
    }

    /// Sends a node an announce, which carries this node's identity and credential.
    pub(crate) fn announce(&mut self, to: MemberIdentity) {
        self.membership.announce(to, self.now);
    }

    /// Asks the driver to exchange states with a peer.
    pub(crate) fn dial(&mut self, identity: &MemberIdentity) {
        self.out.push(Output::Dial { node: Some(identity.node_id), at: identity.address.quic() });
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.out.push(Output::Event(event));
    }

    pub(crate) fn count_refusal(&mut self, code: &'static str) {
        *self.counters.refused.entry(code).or_default() += 1;
    }

    pub(crate) fn reject_record(&mut self, owner: NodeId, reason: String) {
        self.counters.records_rejected += 1;
        self.emit(Event::RejectedRecord { owner, reason });
    }

    /// Counts and reports a violation that a member's own signature or connection proves.
    pub(crate) fn report_violation(&mut self, node: NodeId, violation: Violation) {
        let Some(peer) = self.admission.get_mut(node) else { return };
        if peer.limits.record_violation(violation, self.now) {
            let name = peer.name();
            let count = peer.limits.violations()[&violation];
            self.emit(Event::RuleViolation { node, name, violation, count });
        }
    }

    pub(crate) fn sign_notice(&mut self, kind: v1::NoticeKind, body: &impl Message) -> Option<v1::Notice> {
        self.local.notices += 1;
        let generation = self.local.identity.generation;
        let seq = self.local.notices;
        let notice = notice::sign(kind, generation, seq, body, &self.local.signing_key);
        self.counters.unsent += u64::from(notice.is_none());
        notice
    }

    /// Queues a notice of this node.
    pub(crate) fn broadcast(&mut self, kind: v1::NoticeKind, body: &impl Message) {
        if let Some(notice) = self.sign_notice(kind, body) {
            self.broadcasts.add(notice, self.now);
        }
    }

    /// Forwards a notice. False if its author exceeded the rate limit.
    pub(crate) fn rebroadcast(&mut self, author: NodeId, notice: &v1::Notice) -> bool {
        let allowed = self.allow_rebroadcast(author);
        if allowed {
            self.broadcasts.add(notice.clone(), self.now);
        }
        allowed
    }

    pub(crate) fn allow_rebroadcast(&mut self, author: NodeId) -> bool {
        let allowed = self.admission.get_mut(author).is_some_and(|peer| peer.limits.allow_notice(self.now));
        if !allowed {
            self.report_violation(author, Violation::NoticeFlood);
        }
        allowed
    }

    /// Signs, encrypts and sends a packet, filled up with notices. `swim` is the SWIM part, and is empty for a heartbeat.
    /// If `suspected` is set, the packet tells the node that it is suspected.
    pub(crate) fn send(&mut self, node: NodeId, to: SocketAddr, swim: Bytes, is_announce: bool, suspected: bool) {
        self.local.counter += 1;
        let mut packet = v1::Packet {
            version: envelope::VERSION.into(),
            sender: self.this().to_bytes(),
            destination: node.to_bytes(),
            generation: self.local.identity.generation.0,
            counter: self.local.counter,
            load: Some(self.local.load),
            catalog_hash: self.catalog.hash_of(self.this()),
            suspect_flag: suspected,
            swim,
            notices: Vec::new(),
            padding: Bytes::new(),
            credential: Bytes::new(),
            keyring: self.local.keyring.version(),
            documents: self.local.documents,
        };
        envelope::drop_redundant_fields(&mut packet);

        // Notices go only to live members: a node that does not know this one would ignore them, and transmissions to
        // a node that may be dead are wasted.
        if self.admission.get(node).is_some_and(|peer| peer.state == State::Alive || packet.swim.is_empty()) {
            packet.notices = self.broadcasts.take(MAX_PACKET.saturating_sub(packet.encoded_len()));
        }

        if is_announce {
            // Pad an announce to the full size, so that its response is no larger and cannot amplify an attack. A field
            // needs three more bytes for its tag and length.
            let room = |packet: &v1::Packet| MAX_PACKET.saturating_sub(packet.encoded_len() + 3);
            if self.local.credential.len() <= room(&packet) {
                packet.credential = self.local.credential.clone();
            }
            packet.padding = vec![0; room(&packet)].into();
        }

        let nonce = self.rng.random();
        let epoch = self.local.keyring.epoch_for(self.key_exchange.version(node), self.now);
        match envelope::seal(&packet, &self.local.signing_key, &self.local.keyring, epoch, nonce) {
            Some(bytes) => self.out.push(Output::Send { to, bytes }),
            None => self.counters.unsent += 1,
        }
    }
}

/// Input of [`Engine::handle`](crate::Engine::handle).
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "it is handed over once and never kept")]
#[allow(missing_docs, reason = "fields are documented where their names do not say enough")]
pub enum Input {
    /// The health of a local service instance changed. It is broadcast and written into the instance's record.
    Health {
        /// A registered service.
        service: ServiceName,
        instance: u32,
        healthy: bool,
    },
    /// A circuit breaker of this node opened. Broadcast at most once in ten seconds per endpoint.
    BreakerTripped(BreakerEvent),
    /// An operator removes a member that is down. Ignored if it is up.
    ForceLeave {
        node: NodeId,
        /// Do not even list it as left.
        prune: bool,
        /// For the logs of all members.
        reason: String,
    },
    /// Send a member an empty packet, so that it can tell whether it receives datagrams of this node.
    SendHeartbeat { node: NodeId },
    /// The time of [`Engine::poll_timeout`](crate::Engine::poll_timeout) has come.
    Tick,
    /// A datagram arrived on the gossip port.
    Datagram { from: SocketAddr, bytes: Bytes },
    /// The state of a peer arrived over mutual TLS. Unless the outputs contain
    /// [`Output::Refused`](crate::Output::Refused), the driver responds with
    /// [`Engine::join_state`](crate::Engine::join_state) after this input.
    Joined {
        /// The peer, as identified by its TLS certificate.
        peer: ConnectedPeer,
        state: v1::JoinState,
    },
    /// Response to an [`Output::Resolve`](crate::Output::Resolve).
    Resolved { members: Vec<v1::MemberState> },
    /// The first live QUIC connection to a node was made, or the last one is gone.
    Link { node: NodeId, up: bool },
    /// Result of an [`Output::Ping`](crate::Output::Ping); `None` if it failed or timed out. The connection's
    /// certificate proves that `node` responded.
    Pong { node: NodeId, pong: Option<v1::Pong> },
    /// A member pings this node over mutual TLS. The driver responds with [`Engine::pong`](crate::Engine::pong) after
    /// this input.
    Pinged { from: NodeId, ping: v1::Ping },
    /// Group keys arrived: from a member over mutual TLS, or (`None`) from this node's operator.
    Keys { from: Option<NodeId>, state: v1::KeyringState },
    /// An exchange over mutual TLS showed the hash of a member's documents.
    MemberDocuments { node: NodeId, hash: u64 },
    /// The signed documents of this node changed.
    Documents {
        /// The hash of the documents, which members compare with their own.
        hash: u64,
        /// Owners of the mesh with their terms, who may change the group keys.
        owners: Vec<(u64, [u8; 32])>,
    },
    /// The verifier accepts other certificates than before: an authority was added or removed, or a key revoked.
    TrustChanged {
        /// Members and reported nodes whose credentials are verified again.
        members: Vec<NodeId>,
    },
    /// The load of this node.
    Load(v1::LoadSummary),
    /// This node's certificate was renewed: the new encoded credential, with the same key and name.
    Credential(Bytes),
    /// Unix seconds. Needed every few seconds for the expiry of certificates.
    WallClock(u64),
    /// Registers a catalog record of this node, which is encoded in `body`.
    Register { key: String, body: Bytes },
    /// Withdraws a catalog record of this node.
    Withdraw { key: String },
    /// A member sent a message of anti-entropy over mutual TLS.
    AntiEntropy { from: NodeId, bytes: Bytes },
    /// A catalog record that was stored before a restart: an encoded `mesh.v1.SignedValue`.
    Value { owner: NodeId, key: String, value: Bytes },
    /// Result of a pull, without values if it failed.
    Pulled { pull: Pull, values: Vec<v1::SignedValue> },
    /// This node leaves gracefully. The reason is for the logs of all members.
    Leave { reason: String },
}

/// A request for all catalog records of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pull {
    /// The member to ask.
    pub ask: NodeId,
    /// That member's QUIC address.
    pub at: SocketAddr,
    /// The node whose records are wanted.
    pub owner: NodeId,
}

impl Pull {
    /// Does nothing if `ask` is no member.
    pub(crate) fn start(cx: &mut Context, ask: NodeId, owner: NodeId) {
        if let Some(at) = cx.quic_address(ask) {
            cx.out.push(Output::Pull(Self { ask, at, owner }));
        }
    }
}

/// An action for the driver. `at` is the QUIC address of a node.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "fields are documented where their names do not say enough")]
pub enum Output {
    /// Send a datagram from the gossip port.
    Send { to: SocketAddr, bytes: Bytes },
    /// Request credentials of reported nodes. Feed the response as [`Input::Resolved`](crate::Input::Resolved).
    Resolve { ask: NodeId, at: SocketAddr, ids: Vec<NodeId> },
    /// Pull catalog records from another member. Feed the result as [`Input::Pulled`](crate::Input::Pulled).
    Pull(Pull),
    /// Exchange join states over QUIC. `node` is the expected one, if known. Feed the peer's state as
    /// [`Input::Joined`](crate::Input::Joined). Failures are not reported: the engine dials again.
    Dial { node: Option<NodeId>, at: SocketAddr },
    /// Ping a member over QUIC: its gossip port may be blocked. Feed the result as [`Input::Pong`](crate::Input::Pong),
    /// once for each ping.
    Ping { node: NodeId, at: SocketAddr, ping: v1::Ping },
    /// Send [`Engine::keyring_state`](crate::Engine::keyring_state) to a member over QUIC, and feed its response as
    /// [`Input::Keys`](crate::Input::Keys). Failures are not reported.
    ExchangeKeys { node: NodeId, at: SocketAddr },
    /// Exchange signed documents with a member over QUIC, and report a change as
    /// [`Input::Documents`](crate::Input::Documents). Failures are not reported.
    ExchangeDocuments { node: NodeId, at: SocketAddr },
    /// The group keys changed. Persist them, readable by this node's user only.
    Keys(v1::KeyringState),
    /// The join of the peer with this name in its TLS certificate was refused: respond with this error.
    Refused { peer: SpiffeId, refusal: Refusal },
    /// Send a message of anti-entropy over QUIC, which the member feeds as
    /// [`Input::AntiEntropy`](crate::Input::AntiEntropy). Failures are not reported.
    AntiEntropy { at: SocketAddr, bytes: Bytes },
    /// A circuit breaker of another node opened.
    BreakerTripped { by: NodeId, event: BreakerEvent },
    /// A new view. At most one per call.
    View(Arc<View>),
    /// Log and count this.
    Event(Event),
    /// Persist this, outside of the hot path.
    Persist(Snapshot),
}
