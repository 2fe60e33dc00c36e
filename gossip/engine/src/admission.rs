//! The table of admitted nodes, with the rules for names, keys and the size of the mesh, their rate limits, and the
//! detection of flapping.
//!
//! An admitted node is called a peer. Its identity is ranked by (generation, `rejoin`). A copy is a second node that runs
//! with the gossip key of a peer, such as a cloned host.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_proto::mesh::v1;
use starling_proto::{Generation, MEMBER_LIMIT, MemberIdentity, NodeId, SpiffeId};

use crate::catalog::Catalog;
use crate::lifeguard::MAX_ACCUSERS;
use crate::rate_limit::{KeyedRateLimiter, RateLimit, TokenBucket};
use crate::replay::ReplayWindow;
use crate::{ConnectedPeer, Refusal, State, VerifiedCredential, Violation};

/// After a node went down, its key stays reserved for this long, because the host may be restarting.
const KEY_RESERVED_FOR: Duration = Duration::from_mins(10);
/// Packets that a node sent before it stopped arrive within this time.
const MAX_PACKET_DELAY: Duration = Duration::from_secs(1);
/// State exchanges per peer, whichever side dials. A member that is down is dialed at most once a second.
const JOIN_RATE: RateLimit = RateLimit { burst: 32, interval: Duration::from_millis(250) };
/// Names whose joins are rate limited at a time.
const MAX_JOINING_PEERS: usize = 4 * MEMBER_LIMIT;
/// Datagrams from unknown addresses, all together: new nodes, and nodes that moved.
const UNKNOWN_SENDER_RATE: RateLimit = RateLimit { burst: 4_096, interval: Duration::from_millis(2) };
/// Datagrams processed per source. In a mesh of 500 a member receives some tens a second from all others together.
const DATAGRAM_RATE: RateLimit = RateLimit { burst: 1_024, interval: Duration::from_millis(4) };
/// Notices rebroadcast per author. An author may offer 256 services at once.
const NOTICE_RATE: RateLimit = RateLimit { burst: 320, interval: Duration::from_millis(200) };
/// `force-leave` notices accepted per author: enough for a rack, too few to remove a site.
const FORCE_LEAVE_RATE: RateLimit = RateLimit { burst: 32, interval: Duration::from_secs(2) };
/// A violating member is logged at most this often.
const REPORT_RATE: RateLimit = RateLimit { burst: 1, interval: Duration::from_mins(1) };
/// The rate limits of a removed peer are kept for this long. Each bucket refills sooner.
const FORMER_LIMITS_TTL: Duration = Duration::from_mins(3);

/// The admitted nodes: each has a credential of the mesh and has sent a packet or a state itself.
#[derive(Debug)]
pub(crate) struct Admission {
    peers: BTreeMap<NodeId, Peer>,
    names: BTreeMap<SpiffeId, BTreeSet<NodeId>>,
    /// Number of peers that are up.
    up: usize,
    limit: usize,
    /// Keyed by the name and the gossip key in the certificate.
    joins: KeyedRateLimiter<(SpiffeId, Option<NodeId>)>,
    unknown_senders: TokenBucket,
    /// The rate limits of removed peers, with the time of removal. Otherwise a member could reset its limits by getting
    /// itself pruned or expelled.
    former_limits: BTreeMap<NodeId, (PeerLimits, Instant)>,
}

impl Admission {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            peers: BTreeMap::new(),
            names: BTreeMap::new(),
            up: 0,
            limit,
            joins: KeyedRateLimiter::new(JOIN_RATE, MAX_JOINING_PEERS),
            unknown_senders: TokenBucket::default(),
            former_limits: BTreeMap::new(),
        }
    }

    /// Rate limit before the costly signature check. Datagrams from a member's own address count for that member, all
    /// others share one bucket.
    pub(crate) fn allow_datagram(&mut self, from: SocketAddr, sender: NodeId, now: Instant) -> bool {
        match self.peers.get_mut(&sender).filter(|peer| peer.identity.address.gossip() == from) {
            Some(peer) => peer.limits.datagrams.try_take(DATAGRAM_RATE, now),
            None => self.unknown_senders.try_take(UNKNOWN_SENDER_RATE, now),
        }
    }

    pub(crate) fn allow_join(&mut self, peer: &ConnectedPeer, now: Instant) -> bool {
        self.joins.try_take((peer.spiffe.clone(), peer.key), now)
    }

    pub(crate) fn peers_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.peers.values_mut()
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.peers.get(&node)
    }

    pub(crate) fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.peers.get_mut(&node)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.peers.iter().map(|(node, peer)| (*node, peer))
    }

    /// The peers whose id is `first` or higher.
    pub(crate) fn iter_from(&self, first: NodeId) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.peers.range(first..).map(|(node, peer)| (*node, peer))
    }

    /// Peers that are up, without this node.
    pub(crate) const fn up(&self) -> usize {
        self.up
    }

    /// Changes the state of a peer. All state changes must use this method, because it maintains the count of
    /// [`Self::up`].
    pub(crate) fn set_state(&mut self, node: NodeId, state: State, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&node) {
            self.up = self.up + usize::from(state.is_up()) - usize::from(peer.state.is_up());
            peer.state = state;
            peer.since = now;
        }
    }

    pub(crate) fn with_name(&self, name: &SpiffeId) -> impl Iterator<Item = (NodeId, &Peer)> {
        let nodes = self.names.get(name).into_iter().flatten();
        nodes.filter_map(|node| Some((*node, self.peers.get(node)?)))
    }

    /// A peer other than `node` that is up and has this name.
    pub(crate) fn up_with_name(&self, node: NodeId, name: &SpiffeId) -> Option<(NodeId, &Peer)> {
        self.with_name(name).find(|(id, peer)| *id != node && peer.state.is_up())
    }

    pub(crate) const fn limit(&self) -> usize {
        self.limit
    }

    /// Checks that the name is free and that the mesh is not full. `waiting` candidates count as members.
    ///
    /// A name is free once its owner is down or has left.
    pub(crate) fn check_capacity(&self, node: NodeId, name: &SpiffeId, waiting: usize) -> Result<(), Refusal> {
        if let Some((holder, peer)) = self.up_with_name(node, name) {
            let address = peer.identity.address.quic();
            return Err(Refusal::NameTaken { name: name.clone(), holder, address });
        }
        if self.peers.get(&node).is_some_and(|peer| peer.state.is_up()) {
            return Ok(());
        }
        // `up` does not count the local node, so one is added.
        if self.up + waiting + 1 >= self.limit { Err(Refusal::MemberLimit { limit: self.limit }) } else { Ok(()) }
    }

    /// Checks that the key does not belong to a member at another address. A host that changes its name keeps its
    /// address. A host that has moved is admitted once its old address is down, and a copy 10 minutes later.
    pub(crate) fn check_key(
        &mut self,
        identity: &MemberIdentity,
        name: &SpiffeId,
        now: Instant,
    ) -> Result<(), Refusal> {
        let Some(peer) = self.peers.get_mut(&identity.node_id) else { return Ok(()) };
        // `is_later`: the key was started again, at another address. Only that or a new name can be a conflict.
        let is_renamed = peer.verified.spiffe != *name;
        let is_later = peer.identity.is_run_elsewhere(identity);
        if peer.identity.address == identity.address || !(is_renamed || is_later) {
            return Ok(());
        }

        let is_copy = is_renamed || peer.recent_copy(now).is_some_and(|copy| copy.is_proven);
        let gone_for = now.saturating_duration_since(peer.since);
        let is_reserved = is_copy && gone_for < KEY_RESERVED_FOR && !peer.was_force_left();
        if !peer.state.is_up() && !is_reserved {
            return Ok(());
        }

        if !is_renamed {
            peer.on_refused_copy(*identity, now);
        }
        Err(Refusal::KeyTaken { owner: peer.verified.spiffe.clone(), address: peer.identity.address.quic() })
    }

    /// Admits a node with an identity that it proved, or updates a known one. `floor` is the lowest accepted packet
    /// counter of a generation that is new here.
    ///
    /// Returns the nodes that were evicted to make room. The nodes that were down the longest are evicted first.
    pub(crate) fn admit(&mut self, proof: Proof, identity: MemberIdentity, floor: u64, now: Instant) -> Vec<NodeId> {
        let node = identity.node_id;
        if let Some(peer) = self.peers.get_mut(&node) {
            if proof.verified.issued_at >= peer.verified.issued_at {
                let renamed = peer.verified.spiffe != proof.verified.spiffe;
                let old_name = std::mem::replace(&mut peer.verified, proof.verified).spiffe;
                peer.credential = proof.credential;
                if renamed {
                    self.names.entry(peer.verified.spiffe.clone()).or_default().insert(node);
                    remove_name(&mut self.names, &old_name, node);
                }
            }
            peer.adopt(identity, floor);
            return Vec::new();
        }

        self.names.entry(proof.verified.spiffe.clone()).or_default().insert(node);
        let mut peer = Peer::new(proof, identity, floor, now);
        if let Some((limits, _)) = self.former_limits.remove(&node) {
            peer.limits = limits;
        }
        self.peers.insert(node, peer);

        let mut removed = Vec::new();
        // Peers that are down are kept, but at most as many as there may be members.
        while self.peers.len() > 2 * self.limit {
            let down = self.peers.iter().filter(|(id, peer)| **id != node && !peer.state.is_up());
            let Some(oldest) = down.min_by_key(|(_, peer)| peer.since).map(|(id, _)| *id) else { break };
            removed.push(oldest);
            self.remove(oldest, now);
        }
        removed
    }

    pub(crate) fn remove(&mut self, node: NodeId, now: Instant) {
        let Some(peer) = self.peers.remove(&node) else { return };
        self.up -= usize::from(peer.state.is_up());
        remove_name(&mut self.names, &peer.verified.spiffe, node);

        self.former_limits.retain(|_, (_, removed_at)| now < *removed_at + FORMER_LIMITS_TTL);
        if self.former_limits.len() < MEMBER_LIMIT {
            self.former_limits.insert(node, (peer.limits, now));
        }
    }
}

#[derive(Debug)]
pub(crate) struct Peer {
    /// Encoded, for other members that request it.
    pub(crate) credential: Bytes,
    pub(crate) verified: VerifiedCredential,
    /// The highest identity that the peer signed itself.
    pub(crate) identity: MemberIdentity,
    /// Replay window of its packets.
    pub(crate) window: ReplayWindow<16>,
    /// Replay window of its notices.
    pub(crate) notices: ReplayWindow<4>,
    /// The incarnation that the mesh knows.
    pub(crate) incarnation: u16,
    /// The highest incarnation of the current identity that the peer signed itself.
    pub(crate) signed_incarnation: u16,
    pub(crate) state: State,
    /// When the peer entered `state`.
    pub(crate) since: Instant,
    /// Rank of the identity in which the peer left gracefully.
    pub(crate) left: Option<(Generation, u16)>,
    /// Rank of the identity that an operator removed, or that another node replaced.
    pub(crate) force_left: Option<(Generation, u16)>,
    /// Rank of the identity that has left according to another member.
    pub(crate) reported_left: Option<(Generation, u16)>,
    /// The last node that was refused for using the key of this peer.
    pub(crate) copy: Option<RefusedCopy>,
    pub(crate) load: v1::LoadSummary,
    /// When its last datagram was accepted.
    pub(crate) last_heard: Option<Instant>,
    /// Source and time of its last signed datagram that did not come from its address. Only for diagnosis.
    pub(crate) wrong_source: Option<(SocketAddr, Instant)>,
    /// Hash of its records in its last packet; 0 if there was none, or if newer records have arrived since.
    pub(crate) catalog_hash: u64,
    /// Hash of its signed documents; `None` until it has reported one.
    pub(crate) documents: Option<u64>,
    /// Epochs for which it has another key than this node, as of the last state exchange.
    pub(crate) conflicting_keys: Vec<u32>,
    pub(crate) limits: PeerLimits,
    /// Members that accuse its current incarnation, at most [`MAX_ACCUSERS`](crate::lifeguard::MAX_ACCUSERS).
    pub(crate) accusers: BTreeSet<NodeId>,
    pub(crate) flap_detector: FlapDetector,
    /// Earliest time to tell the peer again that this node lists it as down.
    pub(crate) report_down_after: Instant,
    /// Earliest time to request a renewed certificate.
    pub(crate) request_certificate_after: Instant,
}

/// A node that was refused because it started with a member's key at another address. If the member is still alive, that
/// node is a copy. Otherwise the host has moved.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RefusedCopy {
    pub(crate) identity: MemberIdentity,
    first_seen: Instant,
    last_seen: Instant,
    /// The member was alive after the other node appeared, so the host has not just moved.
    pub(crate) is_proven: bool,
}

/// A valid credential with its encoding.
#[derive(Debug, Clone)]
pub(crate) struct Proof {
    pub(crate) credential: Bytes,
    pub(crate) verified: VerifiedCredential,
}

/// Orders the identities of one node: the higher one is current.
pub(crate) const fn rank(identity: &MemberIdentity) -> (Generation, u16) {
    (identity.generation, identity.rejoin)
}

impl Peer {
    /// Whether the hash in the peer's last packet matches the peer's records in the catalog. False if no hash is known.
    pub(crate) fn has_same_records(&self, catalog: &Catalog) -> bool {
        self.catalog_hash != 0 && self.catalog_hash == catalog.hash_of(self.identity.node_id)
    }

    /// Whether the hash in the peer's last packet differs from the peer's records in the catalog. False if no hash is
    /// known.
    pub(crate) fn has_other_records(&self, catalog: &Catalog) -> bool {
        self.catalog_hash != 0 && !self.has_same_records(catalog)
    }

    fn new(proof: Proof, identity: MemberIdentity, floor: u64, now: Instant) -> Self {
        Self {
            credential: proof.credential,
            verified: proof.verified,
            window: ReplayWindow::new(identity.generation, floor),
            notices: ReplayWindow::new(identity.generation, 0),
            identity,
            incarnation: 0,
            signed_incarnation: 0,
            // A new peer counts as down until foca reports it as alive.
            state: State::Down,
            since: now,
            left: None,
            force_left: None,
            reported_left: None,
            copy: None,
            load: v1::LoadSummary::default(),
            last_heard: None,
            wrong_source: None,
            catalog_hash: 0,
            documents: None,
            conflicting_keys: Vec::new(),
            limits: PeerLimits::default(),
            accusers: BTreeSet::new(),
            flap_detector: FlapDetector::default(),
            report_down_after: now,
            request_certificate_after: now,
        }
    }

    /// Left gracefully, and has not come back.
    pub(crate) fn has_left(&self) -> bool {
        self.left.is_some_and(|left| left >= rank(&self.identity))
    }

    /// Removed by an operator or replaced, and has not come back.
    fn was_force_left(&self) -> bool {
        self.force_left.is_some_and(|force_left| force_left >= rank(&self.identity))
    }

    /// Left or was removed, as far as this node knows, and has not come back.
    pub(crate) fn is_gone(&self) -> bool {
        self.has_left() || self.was_force_left() || self.reported_left.is_some_and(|left| left >= rank(&self.identity))
    }

    pub(crate) fn name(&self) -> String {
        self.verified.spiffe.node().to_owned()
    }

    /// The peer proved that it is alive, so another node that runs with its key is a copy.
    pub(crate) fn on_alive(&mut self, now: Instant) {
        if let Some(copy) = &mut self.copy {
            copy.is_proven |= now.saturating_duration_since(copy.first_seen) > MAX_PACKET_DELAY;
        }
    }

    /// The node that was recently refused for using this member's key.
    pub(crate) fn recent_copy(&self, now: Instant) -> Option<RefusedCopy> {
        self.copy.filter(|copy| now.saturating_duration_since(copy.last_seen) < KEY_RESERVED_FOR)
    }

    /// Replaces the identity by a higher one that the peer proved.
    pub(crate) fn adopt(&mut self, identity: MemberIdentity, floor: u64) {
        if rank(&identity) <= rank(&self.identity) {
            return;
        }
        if identity.generation > self.window.generation() {
            self.window = ReplayWindow::new(identity.generation, floor);
        }
        if identity.generation > self.notices.generation() {
            self.notices = ReplayWindow::new(identity.generation, 0);
        }
        if identity.address != self.identity.address {
            self.copy = None;
        }
        if identity.generation > self.identity.generation {
            // The flapping of the previous process says nothing about this one.
            self.flap_detector = FlapDetector::default();
        }
        self.identity = identity;
        self.incarnation = 0;
        self.signed_incarnation = 0;
        self.accusers.clear();
    }

    fn on_refused_copy(&mut self, identity: MemberIdentity, now: Instant) {
        let new = RefusedCopy { identity, first_seen: now, last_seen: now, is_proven: false };
        self.copy = Some(RefusedCopy { identity, last_seen: now, ..self.recent_copy(now).unwrap_or(new) });
    }
}

/// Removes a node from an index by names.
pub(crate) fn remove_name(names: &mut BTreeMap<SpiffeId, BTreeSet<NodeId>>, name: &SpiffeId, node: NodeId) {
    if let Some(nodes) = names.get_mut(name) {
        nodes.remove(&node);
        if nodes.is_empty() {
            names.remove(name);
        }
    }
}

/// Rate limits and violation counters of one peer. Only violations that its own signature or connection proves count.
#[derive(Debug, Default)]
pub(crate) struct PeerLimits {
    datagrams: TokenBucket,
    notices: TokenBucket,
    force_leaves: TokenBucket,
    reports: TokenBucket,
    violations: BTreeMap<Violation, u64>,
}

impl PeerLimits {
    pub(crate) fn allow_notice(&mut self, now: Instant) -> bool {
        self.notices.try_take(NOTICE_RATE, now)
    }

    pub(crate) fn allow_force_leave(&mut self, now: Instant) -> bool {
        self.force_leaves.try_take(FORCE_LEAVE_RATE, now)
    }

    /// Counts a violation. True if it should be logged now.
    pub(crate) fn record_violation(&mut self, violation: Violation, now: Instant) -> bool {
        *self.violations.entry(violation).or_default() += 1;
        self.reports.try_take(REPORT_RATE, now)
    }

    pub(crate) const fn violations(&self) -> &BTreeMap<Violation, u64> {
        &self.violations
    }
}

/// Time window for accusations.
const ACCUSATION_WINDOW: Duration = Duration::from_secs(30);
/// A member is flapping after this many refuted suspicions in the window ...
const MIN_REFUTATIONS: usize = 3;
/// ... by this many members, or by all others in a smaller mesh.
const MIN_ACCUSERS: usize = 4;
/// With two members neither can tell which of them is at fault.
const MIN_MEMBERS: usize = 3;
/// A member is stable again after this time without accusations.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// Accusations stored per member.
const MAX_ACCUSATIONS: usize = 32;

/// Detects a member that is repeatedly suspected and refutes each time, for example because most packets to it are
/// lost. Plain SWIM keeps listing it as alive (Rapid, Suresh et al., ATC 2018, section 2).
///
/// An accusation counts only if its author did not suspect its own network, and if the suspicion was refuted. So
/// neither a node that receives nothing nor a single partition, suspension or restart marks a member as flapping.
#[derive(Debug, Default)]
pub(crate) struct FlapDetector {
    /// Oldest first.
    accusations: VecDeque<Accusation>,
    flapping: bool,
}

#[derive(Debug)]
struct Accusation {
    by: NodeId,
    incarnation: u16,
    at: Instant,
}

impl FlapDetector {
    /// Adds an accusation. Returns false if it is a duplicate, or if enough other members accuse this incarnation.
    pub(crate) fn on_accused(&mut self, by: NodeId, incarnation: u16, now: Instant) -> bool {
        let same = || self.accusations.iter().filter(|accusation| accusation.incarnation == incarnation);
        if same().any(|accusation| accusation.by == by) || same().count() >= MAX_ACCUSERS {
            return false;
        }

        if self.accusations.len() == MAX_ACCUSATIONS {
            self.accusations.pop_front();
        }
        self.accusations.push_back(Accusation { by, incarnation, at: now });
        true
    }

    /// Evaluates the accusations, of which those below the member's current `incarnation` count as refuted. Returns
    /// whether the member is flapping, or `None` if that has not changed.
    pub(crate) fn update(&mut self, incarnation: u16, members: usize, now: Instant) -> Option<bool> {
        while self.accusations.front().is_some_and(|accusation| accusation.at + ACCUSATION_WINDOW <= now) {
            self.accusations.pop_front();
        }

        let refuted = self.accusations.iter().filter(|accusation| accusation.incarnation < incarnation);
        let mut refuted_incarnations = BTreeSet::new();
        let mut accusers = BTreeSet::new();
        for accusation in refuted {
            refuted_incarnations.insert(accusation.incarnation);
            accusers.insert(accusation.by);
        }

        let needed = MIN_ACCUSERS.min(members.saturating_sub(1));
        let is_flapping_now =
            members >= MIN_MEMBERS && refuted_incarnations.len() >= MIN_REFUTATIONS && accusers.len() >= needed;
        let was_flapping = self.flapping;
        self.flapping = is_flapping_now || (was_flapping && self.stable_at().is_some_and(|at| at > now));
        (self.flapping != was_flapping).then_some(self.flapping)
    }

    pub(crate) const fn is_flapping(&self) -> bool {
        self.flapping
    }

    /// When the member is stable again, unless it is accused before.
    pub(crate) fn stable_at(&self) -> Option<Instant> {
        self.accusations.back().map(|accusation| accusation.at + STABLE_AFTER)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use starling_proto::NodeAddress;

    use super::*;
    use crate::sim::{identity, key, proof, spiffe};

    fn node(n: usize) -> NodeId {
        key(n).node_id()
    }

    fn name(n: usize) -> SpiffeId {
        spiffe(&format!("n{n}"))
    }

    /// Admits node `n` and marks it as up.
    fn admit(admission: &mut Admission, n: usize, now: Instant) {
        assert_eq!(admission.admit(proof(n), identity(node(n)), 0, now), []);
        admission.set_state(node(n), State::Alive, now);
    }

    #[test]
    fn key_may_change_its_name_at_its_address_or_after_reservation() {
        let mut admission = Admission::new(MEMBER_LIMIT);
        let start = Instant::now();
        admit(&mut admission, 1, start);
        let known = admission.get(node(1)).unwrap().identity;
        let elsewhere = MemberIdentity { address: NodeAddress { ip: [10, 0, 0, 2].into(), ..known.address }, ..known };
        let taken = Err(Refusal::KeyTaken { owner: name(1), address: known.address.quic() });
        assert_eq!(admission.check_key(&elsewhere, &name(2), start), taken);
        assert_eq!(admission.check_key(&known, &name(2), start), Ok(()), "the host has a new name");
        admission.set_state(node(1), State::Left, start);
        assert_eq!(admission.check_key(&elsewhere, &name(2), start + KEY_RESERVED_FOR / 2), taken, "it may restart");
        assert_eq!(admission.check_key(&elsewhere, &name(2), start + KEY_RESERVED_FOR), Ok(()));
    }

    #[test]
    fn host_that_has_moved_returns_when_its_old_address_is_down_and_a_copy_later() {
        for is_copy in [false, true] {
            let mut admission = Admission::new(MEMBER_LIMIT);
            let start = Instant::now();
            admit(&mut admission, 1, start);
            let known = admission.get(node(1)).unwrap().identity;
            let address = NodeAddress { ip: [10, 0, 0, 2].into(), ..known.address };
            let elsewhere = MemberIdentity { address, generation: Generation(2), ..known };
            let is_refused = |admission: &mut Admission, at| admission.check_key(&elsewhere, &name(1), at).is_err();
            assert!(is_refused(&mut admission, start), "the member may be alive");
            let later = start + 2 * MAX_PACKET_DELAY;
            if is_copy {
                admission.get_mut(node(1)).unwrap().on_alive(later);
            }
            admission.set_state(node(1), State::Down, later);
            assert_eq!(is_refused(&mut admission, later), is_copy, "the member may restart");
            let restarted = MemberIdentity { generation: Generation(3), ..known };
            assert_eq!(admission.check_key(&restarted, &name(1), later), Ok(()));
            assert!(!is_refused(&mut admission, later + KEY_RESERVED_FOR));
        }
    }

    #[test]
    fn full_mesh_refuses_new_members_and_keeps_known_ones() {
        let mut admission = Admission::new(500);
        let now = Instant::now();
        // One of the 500 is this node.
        for n in 1..500 {
            assert_eq!(admission.check_capacity(node(n), &name(n), 0), Ok(()), "member {}", n + 1);
            admit(&mut admission, n, now);
        }
        let room = |admission: &Admission, n| admission.check_capacity(node(n), &name(n), 0);
        let full = Refusal::MemberLimit { limit: 500 };
        assert_eq!((admission.up(), room(&admission, 500)), (499, Err(full.clone())));
        assert!(full.to_string().contains("500 members") && full.to_string().contains("fixed member_limit"), "{full}");
        // Known members may join again, whatever their state.
        assert!((1..500).all(|n| room(&admission, n) == Ok(())));
        admission.set_state(node(1), State::Suspect, now);
        assert_eq!((room(&admission, 1), room(&admission, 500)), (Ok(()), Err(full.clone())));
        // A member that is down or left frees its place, and a waiting candidate takes it.
        for removed in [State::Down, State::Left] {
            admission.set_state(node(1), removed, now);
            assert_eq!((room(&admission, 1), room(&admission, 500)), (Ok(()), Ok(())), "{removed}");
            assert_eq!(admission.check_capacity(node(500), &name(500), 1), Err(full.clone()), "{removed}");
        }
        admit(&mut admission, 500, now);
        assert_eq!((room(&admission, 500), room(&admission, 1)), (Ok(()), Err(full)));
    }

    #[test]
    fn violation_is_reported_once_a_minute_and_always_counted() {
        let start = Instant::now();
        let mut conduct = PeerLimits::default();
        let reports =
            [0, 1, 59, 60, 61].map(|at| conduct.record_violation(Violation::Record, start + Duration::from_secs(at)));
        assert_eq!(reports, [true, false, false, true, false]);
        assert_eq!(conduct.violations()[&Violation::Record], 5);
    }

    fn accuser(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    const fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    /// Accuser, incarnation, time in seconds.
    type Accusation = (u8, u16, u64);
    /// Name, accusations, current incarnation, size of the mesh, expected result.
    type Case<'a> = (&'static str, &'a [Accusation], u16, usize, bool);

    fn accusations(by: &[Accusation], start: Instant) -> FlapDetector {
        let mut detector = FlapDetector::default();
        for (by, incarnation, at) in by {
            detector.on_accused(accuser(*by), *incarnation, start + secs(*at));
        }
        detector
    }

    #[test]
    fn member_is_flapping_after_three_refuted_suspicions_by_four_accusers() {
        let start = Instant::now();
        let four = [(1, 0, 0), (2, 1, 5), (3, 2, 10), (4, 2, 11)];
        let cases: [Case<'_>; 9] = [
            ("four, three times", &four, 3, 250, true),
            ("the last is not refuted", &four, 2, 250, false),
            ("three members", &four[..3], 3, 250, false),
            ("three members of four in all", &four[..3], 3, 4, true),
            ("two members of three in all", &[(1, 0, 0), (2, 1, 1), (1, 2, 2)], 3, 3, true),
            ("one of three in all", &[(1, 0, 0), (1, 1, 1), (1, 2, 2), (1, 3, 3)], 4, 3, false),
            ("the one other there is", &[(1, 0, 0), (1, 1, 1), (1, 2, 2), (1, 3, 3)], 4, 2, false),
            ("many, once", &[(1, 7, 0), (2, 7, 0), (3, 7, 1), (4, 7, 1), (5, 7, 2)], 8, 250, false),
            ("many, twice", &[(1, 7, 0), (2, 7, 0), (3, 8, 1), (4, 8, 1), (5, 8, 2)], 9, 250, false),
        ];
        for (name, by, incarnation, members, flapping) in cases {
            let mut detector = accusations(by, start);
            let changed = detector.update(incarnation, members, start + secs(12));
            assert_eq!((changed, detector.is_flapping()), (flapping.then_some(true), flapping), "{name}");
        }
    }

    #[test]
    fn accusations_outside_the_window_are_ignored() {
        let start = Instant::now();
        let mut detector = accusations(&[(1, 0, 0), (2, 1, 5), (3, 2, 10), (4, 2, 29)], start);
        assert_eq!(detector.update(3, 250, start + secs(30)), None);
        let mut detector = accusations(&[(1, 0, 1), (2, 1, 5), (3, 2, 10), (4, 2, 29)], start);
        assert_eq!(detector.update(3, 250, start + secs(30)), Some(true));
    }

    #[test]
    fn fifth_accuser_is_ignored_and_accusations_are_bounded() {
        let now = Instant::now();
        let mut detector = FlapDetector::default();
        let news: Vec<_> = [1, 1, 2, 3, 4, 5].map(|by| detector.on_accused(accuser(by), 0, now)).into();
        assert_eq!(news, [true, false, true, true, true, false]);
        for incarnation in 1..100 {
            assert!(detector.on_accused(accuser(1), incarnation, now));
        }
        assert_eq!(detector.accusations.len(), MAX_ACCUSATIONS);
    }

    /// An input, and whether the member is flapping after it: without accusations, with some, and flapping before.
    type Row = (&'static str, fn(&mut FlapDetector, Instant), [bool; 3]);

    #[test]
    fn flap_detector_state_transitions() {
        let start = Instant::now();
        let now = start + secs(20);
        let states = || {
            let mut flapping = accusations(&[(1, 0, 10), (2, 1, 12), (3, 2, 14), (4, 2, 16)], start);
            assert_eq!(flapping.update(3, 250, now), Some(true));
            [
                ("calm", FlapDetector::default()),
                ("accusations", accusations(&[(1, 0, 10), (2, 1, 12), (3, 3, 14)], start)),
                ("flapping", flapping),
            ]
        };
        let steps: [Row; 6] = [
            ("weighed", |detector, now| _ = detector.update(3, 250, now), [false, false, true]),
            ("refuted", |detector, now| _ = detector.update(4, 250, now), [false, false, true]),
            (
                "accusations by a fourth, and refuted",
                |detector, now| {
                    detector.on_accused(accuser(4), 3, now);
                    detector.update(4, 250, now);
                },
                [false, true, true],
            ),
            ("in a mesh of two", |detector, now| _ = detector.update(4, 2, now), [false, false, true]),
            ("25 s later", |detector, now| _ = detector.update(4, 250, now + secs(25)), [false, false, true]),
            ("26 s later", |detector, now| _ = detector.update(4, 250, now + secs(26)), [false, false, false]),
        ];
        for (input, step, after) in steps {
            for ((state, mut detector), after) in states().into_iter().zip(after) {
                step(&mut detector, now);
                assert_eq!(detector.is_flapping(), after, "{state}, {input}");
            }
        }
    }

    #[test]
    fn member_is_stable_thirty_seconds_after_last_accusation() {
        let start = Instant::now();
        let mut detector = accusations(&[(1, 0, 0), (2, 1, 5), (3, 2, 10), (4, 2, 11)], start);
        assert_eq!(detector.update(3, 250, start + secs(11)), Some(true));
        assert_eq!(detector.stable_at(), Some(start + secs(41)));
        detector.on_accused(accuser(5), 3, start + secs(40));
        assert_eq!(detector.update(3, 250, start + secs(41)), None);
        assert_eq!(detector.stable_at(), Some(start + secs(70)));
        assert_eq!(detector.update(4, 250, start + secs(70)), Some(false));
        assert_eq!((detector.update(4, 250, start + secs(71)), detector.stable_at()), (None, None));
    }
}
