//! A simulated node, and its keys and credentials.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use starling_proto::mesh::v1;
#[cfg(test)]
use starling_proto::{Generation, MemberIdentity};
use starling_proto::{NodeAddress, NodeId, ServicePatterns, SpiffeId};

use super::event::{PendingRequest, SimEvent};
#[cfg(test)]
use crate::admission::Proof;
use crate::{
    BreakerEvent, ConnectedPeer, CredentialVerifier, Engine, Event, Keyring, Refusal, RefusedCredential, Seeds,
    SigningKey, Snapshot, VerifiedCredential,
};

/// Datagrams that Linux queues for a process that does not read: 208 KiB, divided by the memory charged for a small one.
const SOCKET_BUFFER: usize = 256;

/// A simulated host with one process.
pub struct Node {
    /// The engine of the last process.
    pub engine: Engine,
    pub id: NodeId,
    pub name: String,
    pub address: NodeAddress,
    /// The number of its signing key: that of the node, unless it is a copy of another node.
    pub(super) key: usize,
    /// The process exists. It may be paused.
    pub up: bool,
    /// Incremented by each start.
    pub process: u32,
    /// Number of pauses in effect. The process runs only at 0.
    pub(super) pauses: u32,
    /// Stopped by SIGSTOP.
    pub(super) suspended: bool,
    /// The process runs, but its packets wait in both directions.
    pub stalled: bool,
    pub(super) outbox: Vec<(SocketAddr, Bytes)>,
    waiting: VecDeque<SimEvent>,
    datagrams_waiting: usize,
    pub(super) tick_at: Option<Instant>,
    pub(super) seeds: Seeds<usize>,
    pub(super) seeds_at: Option<Instant>,
    /// Nodes with which a join is under way.
    pub(super) joining: BTreeSet<usize>,
    /// Handshakes in progress by peer, each with its end, and whether the peer is suspected or down.
    pub(super) dials: BTreeMap<usize, (Instant, bool)>,
    pub(super) requests: BTreeMap<u64, PendingRequest>,
    /// The node handles the joins of others one at a time, and is busy until this time.
    pub(super) busy_until: Instant,
    /// QUIC connections by peer, with the time of their last use.
    pub(super) connections: BTreeMap<usize, Instant>,
    /// Whether the data connection to each peer is up.
    pub(super) links: BTreeMap<usize, bool>,
    pub rng: StdRng,
    /// Traffic since the driver last took these counters.
    pub sent: Sent,
    /// Full join states that the node has received.
    pub full_states: usize,
    /// The snapshot on the node's disk.
    pub snapshot: Option<Snapshot>,
    /// The group keys on the node's disk.
    pub keys: v1::KeyringState,
    /// Signed documents that the node has.
    pub documents: BTreeSet<u64>,
    /// Outputs of the engine, with the time since the start of the simulation.
    pub events: Vec<(Duration, Event)>,
    pub refused: Vec<Refusal>,
    pub tripped: Vec<(NodeId, BreakerEvent)>,
}

/// Traffic counters of a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sent {
    pub datagrams: usize,
    pub gossip_bytes: usize,
    pub control_bytes: usize,
    /// Handshakes that it began.
    pub dials: usize,
    /// Requests to reachable nodes that failed because no dial slot was free.
    pub dials_dropped: u64,
    /// Datagrams to this node that did not fit into its socket buffer.
    pub overrun: u64,
}

impl Node {
    pub(super) fn new(engine: Engine, name: &str, key: usize, rng: StdRng, now: Instant) -> Self {
        Self {
            id: engine.identity().node_id,
            address: engine.identity().address,
            engine,
            name: name.to_owned(),
            key,
            up: false,
            process: 0,
            pauses: 0,
            suspended: false,
            stalled: false,
            outbox: Vec::new(),
            waiting: VecDeque::new(),
            datagrams_waiting: 0,
            tick_at: None,
            seeds: Seeds::default(),
            seeds_at: None,
            joining: BTreeSet::new(),
            dials: BTreeMap::new(),
            requests: BTreeMap::new(),
            busy_until: now,
            connections: BTreeMap::new(),
            links: BTreeMap::new(),
            rng,
            sent: Sent::default(),
            full_states: 0,
            snapshot: None,
            documents: BTreeSet::new(),
            keys: v1::KeyringState::default(),
            events: Vec::new(),
            refused: Vec::new(),
            tripped: Vec::new(),
        }
    }

    pub(super) const fn is_running(&self) -> bool {
        self.up && self.pauses == 0
    }

    /// Ends the process. Waiting events are lost.
    pub(super) fn stop(&mut self) {
        self.up = false;
        self.waiting.clear();
        self.outbox.clear();
        self.datagrams_waiting = 0;
        self.joining.clear();
        self.dials.clear();
        self.requests.clear();
        self.connections.clear();
        self.links.clear();
        self.tick_at = None;
        self.seeds_at = None;
    }

    /// Keeps an event for a paused process, if there is room.
    pub(super) fn enqueue(&mut self, event: SimEvent) {
        if matches!(event, SimEvent::Datagram { .. }) {
            if self.datagrams_waiting == SOCKET_BUFFER {
                self.sent.overrun += 1;
                return;
            }
            self.datagrams_waiting += 1;
        }
        self.waiting.push_back(event);
    }

    pub(super) fn take_waiting(&mut self) -> VecDeque<SimEvent> {
        self.datagrams_waiting = 0;
        std::mem::take(&mut self.waiting)
    }
}

pub(crate) const GROUP_KEY: [u8; 32] = [42; 32];
/// Lifetime of a certificate in seconds, for each unit of `issued_at`.
pub(crate) const LIFETIME: u64 = 1_000_000;
const TRUST_DOMAIN: &str = "demo.example";

pub(crate) fn key(n: usize) -> SigningKey {
    let mut seed = [7; 32];
    seed[..8].copy_from_slice(&(n as u64).to_be_bytes());
    SigningKey::from_seed(seed).expect("any 32 bytes are a seed")
}

pub(crate) fn administrator() -> SigningKey {
    SigningKey::from_seed([99; 32]).expect("any 32 bytes are a seed")
}

/// The keyring of a node that starts with this persisted state.
pub(super) fn keyring(persisted: &v1::KeyringState) -> Keyring {
    let ring = Keyring::try_new(vec![(1, GROUP_KEY)]).expect("one key of epoch 1");
    let mesh = TRUST_DOMAIN.parse().expect("a valid trust domain");
    let mut ring = ring.with_administrators(mesh, vec![administrator().public_key()]);
    ring.restore(persisted).expect("the state was persisted by an engine");
    ring
}

pub fn spiffe(name: &str) -> SpiffeId {
    format!("spiffe://{TRUST_DOMAIN}/node/{name}").parse().expect("a valid name")
}

/// A peer whose certificate names no key.
pub fn peer(name: &str) -> ConnectedPeer {
    ConnectedPeer { spiffe: spiffe(name), key: None, fingerprint: [0; 32] }
}

/// The first identity of a node that is not simulated.
#[cfg(test)]
pub(crate) fn identity(node_id: NodeId) -> MemberIdentity {
    let address = NodeAddress { ip: [10, 0, 0, 1].into(), gossip_port: 1, quic_port: 2 };
    MemberIdentity { node_id, address, generation: Generation(1), rejoin: 0, cell: 0 }
}

/// The credential of node `n`, for every service.
#[cfg(test)]
pub(crate) fn proof(n: usize) -> Proof {
    let credential = credential(&key(n), &format!("n{n}"));
    Proof { verified: Verifier.verify(&credential).expect("it is valid"), credential }
}

/// A credential for every service.
#[cfg(test)]
pub(crate) fn credential(key: &SigningKey, name: &str) -> Bytes {
    credential_for(key, name, &["*/*"], 1)
}

/// A credential of the simulator: the word "good", the key, the time of issue, the name and the services.
pub(crate) fn credential_for(key: &SigningKey, name: &str, services: &[&str], issued_at: u8) -> Bytes {
    let text = format!("{} {}", spiffe(name), services.join(" "));
    [b"good", &key.public_key()[..], &[issued_at], text.as_bytes()].concat().into()
}

/// Like [`Verifier`], but accepts every signature: checking them would take most of the time of a large simulation.
pub(super) struct TrustingVerifier;

impl CredentialVerifier for TrustingVerifier {
    fn verify(&self, credential: &[u8]) -> Result<VerifiedCredential, RefusedCredential> {
        Verifier.verify(credential)
    }

    fn verify_signature(&self, _: &[u8; 32], _: &[u8], _: &[u8]) -> bool {
        true
    }
}

/// The time after which a node is forgotten if its name starts with "ephemeral".
pub(crate) const EPHEMERAL_TIME: std::time::Duration = std::time::Duration::from_secs(20);

/// Accepts every credential that starts with the word "good". Zeros at the end are padding.
pub(crate) struct Verifier;

impl CredentialVerifier for Verifier {
    fn verify(&self, credential: &[u8]) -> Result<VerifiedCredential, RefusedCredential> {
        let rest = credential.strip_prefix(b"good").ok_or("not issued by this mesh")?;
        let (key, rest) = rest.split_at_checked(32).ok_or("too short")?;
        let (issued_at, text) = rest.split_first().ok_or("too short")?;
        let mut words = std::str::from_utf8(text).map_err(|_| "no name")?.trim_end_matches('\0').split_whitespace();
        let spiffe: SpiffeId = words.next().and_then(|name| name.parse().ok()).ok_or("no name")?;
        let forget_after = spiffe.node().starts_with("ephemeral").then_some(EPHEMERAL_TIME);
        let services: Result<ServicePatterns, _> = words.map(str::parse).collect();
        Ok(VerifiedCredential {
            spiffe,
            gossip_key: key.try_into().map_err(|_| "too short")?,
            node_id: NodeId::from_public_key(key),
            issued_at: (*issued_at).into(),
            not_after: u64::from(*issued_at) * LIFETIME,
            services: services.map_err(|_| "no services")?,
            issuer: "root".into(),
            authority: [0; 32],
            fingerprint: [0; 32],
            forget_after,
        })
    }
}
