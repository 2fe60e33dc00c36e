//! Nodes that other members reported. Each is contacted until it responds itself; until then it is no member.
//!
//! The member that named a node is its reporter. A candidate is a reported node whose credential is verified. Each report
//! takes a token from the reporter's rate limit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use starling_proto::mesh::v1;
use starling_proto::{MEMBER_LIMIT, MemberIdentity, NodeId, SpiffeId};

use crate::admission::{Proof, rank, remove_name};
use crate::certificates::Certificates;
use crate::context::Context;
use crate::envelope::Opened;
use crate::rate_limit::{KeyedRateLimiter, RateLimit};
use crate::swim::SwimPacket;
use crate::{Event, Refusal, Violation};

/// Delays between attempts to contact a reported node. Multiplied by the size factor.
const RETRY_DELAYS: [Duration; 7] = [
    Duration::from_millis(250),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(10),
];
/// An overloaded node multiplies the delays by this factor. Responses may be queued, and each dial would add to its load.
const OVERLOAD_DELAY_FACTOR: u32 = 4;
/// After this many announces, the node is also dialed over QUIC, because it may ignore datagrams of nodes that it does
/// not know.
const ANNOUNCES_BEFORE_DIAL: usize = 3;
/// Limits how many unresponsive nodes one member may report, and so the datagrams that it can direct at addresses of
/// its choice. A node that responds returns its token, so a larger mesh is contacted in batches.
const UNREACHABLE_RATE: RateLimit = RateLimit { burst: 512, interval: Duration::from_secs(10) };
/// Members whose reports are rate limited at a time.
const MAX_REPORTERS: usize = 2 * MEMBER_LIMIT;

/// Reported nodes, and when to contact each.
#[derive(Debug)]
pub(crate) struct DiscoveredNodes {
    nodes: BTreeMap<NodeId, DiscoveredNode>,
    /// Time of the next attempt for each node.
    due: BTreeSet<(Instant, NodeId)>,
    /// Nodes with a verified credential, by name.
    names: BTreeMap<SpiffeId, BTreeSet<NodeId>>,
    /// Number of nodes in `names`.
    candidate_count: usize,
    reporter_limits: KeyedRateLimiter<NodeId>,
}

impl Default for DiscoveredNodes {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            due: BTreeSet::new(),
            names: BTreeMap::new(),
            candidate_count: 0,
            reporter_limits: KeyedRateLimiter::new(UNREACHABLE_RATE, MAX_REPORTERS),
        }
    }
}

/// A node, or a newer identity of an admitted node, that another member reported.
#[derive(Debug)]
pub(crate) struct DiscoveredNode {
    /// As reported; not proven yet.
    pub(crate) identity: MemberIdentity,
    /// `None` for a node that is already admitted.
    pub(crate) proof: Option<Proof>,
    /// The highest packet counter that the reporter saw in this generation.
    pub(crate) counter_floor: u64,
    reporter: NodeId,
    attempts: usize,
    next: Instant,
}

/// Result of a report about another node.
pub(crate) enum DiscoveryResult {
    /// The node is known already, or will be contacted.
    Accepted,
    NeedsCredential,
    Refused,
}

/// How to contact a discovered node.
#[derive(Debug, PartialEq, Eq)]
enum ContactAction {
    /// Send an announce.
    Announce(MemberIdentity),
    /// Send an announce, and dial it over QUIC.
    Dial(MemberIdentity),
}

impl DiscoveredNodes {
    /// A third party reported a node, which is contacted from `at` on.
    pub(crate) fn on_reported(
        &mut self,
        cx: &mut Context,
        certificates: &Certificates,
        by: NodeId,
        identity: MemberIdentity,
        member: &v1::MemberState,
        at: Instant,
    ) -> DiscoveryResult {
        let node = identity.node_id;
        if let Some(peer) = cx.admission.get(node) {
            if rank(&identity) > rank(&peer.identity) {
                self.discover(cx, by, identity, None, at);
            }
            let is_valid = certificates.update(cx, node, &member.credential, false);
            return if is_valid { DiscoveryResult::Accepted } else { DiscoveryResult::Refused };
        }

        if self.get(node).is_some_and(|known| rank(&known.identity) >= rank(&identity)) {
            return DiscoveryResult::Accepted;
        }
        if member.credential.is_empty() {
            return DiscoveryResult::NeedsCredential;
        }

        let proof = certificates.verify(cx, node, &member.credential).map_err(Refusal::Credential);
        match proof.and_then(|proof| self.check_candidate(cx, node, &proof.verified.spiffe).map(|()| proof)) {
            Ok(proof) => {
                self.discover(cx, by, identity, Some((proof, member.counter_floor)), at);
                DiscoveryResult::Accepted
            }
            Err(refusal) => {
                cx.count_refusal(refusal.code());
                cx.emit(Event::RejectedRecord { owner: node, reason: refusal.to_string() });
                DiscoveryResult::Refused
            }
        }
    }

    /// A datagram of an unknown node arrived. If it carries a valid credential of its sender, the sender is contacted.
    /// It is admitted once it responds: the datagram may be a replay.
    pub(crate) fn on_unknown_sender(
        &mut self,
        cx: &mut Context,
        certificates: &mut Certificates,
        from: SocketAddr,
        opened: &Opened,
    ) {
        let sender = opened.sender;
        let packet = &opened.packet;
        let Ok(identity) = SwimPacket::parse(&packet.swim).map(|swim| swim.header.src.0) else { return };

        // Cheap checks first.
        if (identity.node_id, identity.generation.0, identity.address.gossip()) == (sender, packet.generation, from)
            && !packet.credential.is_empty()
            && certificates.allow_check(cx.now)
            && let Ok(proof) = certificates.verify(cx, sender, &packet.credential)
            && opened.is_signed_by(&certificates.key(proof.verified.gossip_key))
            && self.check_candidate(cx, sender, &proof.verified.spiffe).is_ok()
        {
            self.discover(cx, sender, identity, Some((proof, packet.counter)), cx.now);
        }
    }

    /// Checks capacity for a node that is known only by reports. One name stands for one candidate, since a certificate
    /// can be bound to any number of keys.
    fn check_candidate(&self, cx: &Context, node: NodeId, name: &SpiffeId) -> Result<(), Refusal> {
        if let Some(other) = self.with_name(node, name) {
            let holder = other.identity.node_id;
            let address = other.identity.address.quic();
            return Err(Refusal::NameTaken { name: name.clone(), holder, address });
        }
        let is_candidate = self.get(node).is_some_and(|contact| contact.proof.is_some());
        cx.check_capacity(node, name, self.candidate_count - usize::from(is_candidate))
    }

    /// Contacts a node from `at` on, unless the reporter `by` exceeded its limit of unreachable nodes. For a node that is
    /// not admitted, `candidate` has its credential and its highest known packet counter.
    pub(crate) fn discover(
        &mut self,
        cx: &mut Context,
        by: NodeId,
        identity: MemberIdentity,
        candidate: Option<(Proof, u64)>,
        at: Instant,
    ) {
        if cx.outdated.on_reported(&identity, cx.now) {
            return;
        }

        let (proof, floor) = candidate.unzip();
        if !self.add(by, identity, proof, floor.unwrap_or(0), at) {
            cx.report_violation(by, Violation::UnreachableNodes);
        }
    }

    /// Contacts the nodes that are due.
    pub(crate) fn poll(&mut self, cx: &mut Context) {
        let overload_factor = if cx.is_overloaded() { OVERLOAD_DELAY_FACTOR } else { 1 };
        let (due, unreachable) = self.take_due(cx.now, overload_factor * cx.size_factor.get());
        for action in due {
            match action {
                ContactAction::Announce(identity) => cx.announce(identity),
                ContactAction::Dial(identity) => {
                    cx.announce(identity);
                    cx.dial(&identity);
                }
            }
        }
        for node in unreachable.into_iter().filter(|node| cx.admission.get(*node).is_none()) {
            // The node never responded, so drop the records that were kept for its admission.
            cx.catalog.forget(node);
        }
    }

    /// Whether an identity is neither admitted nor being contacted.
    pub(crate) fn is_new(&self, cx: &Context, identity: &MemberIdentity) -> bool {
        let admitted = cx.admission.get(identity.node_id).map(|peer| rank(&peer.identity));
        let reported = self.get(identity.node_id).map(|node| rank(&node.identity));
        admitted.max(reported) < Some(rank(identity))
    }

    /// The number of further nodes that a member may report now.
    pub(crate) fn allowance(&self, reporter: NodeId, now: Instant) -> usize {
        self.reporter_limits.available(&reporter, now)
    }

    /// Nodes that become members as soon as they respond, since their credential is verified.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = NodeId> {
        self.names.values().flatten().copied()
    }

    /// Verifies the credentials of candidates again, and forgets the candidates that are refused now.
    pub(crate) fn recheck(&mut self, cx: &mut Context, certificates: &Certificates, nodes: &[NodeId]) {
        for &node in nodes {
            let Some(proof) = self.nodes.get_mut(&node).and_then(|known| known.proof.as_mut()) else { continue };
            if let Some(verified) = certificates.read(&proof.credential) {
                proof.verified = verified;
                continue;
            }
            self.remove(node);
            if cx.admission.get(node).is_none() {
                cx.catalog.forget(node);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&DiscoveredNode> {
        self.nodes.get(&node)
    }

    /// Adds a node that `reporter` named, first contacted at `at`. Does nothing if the same or a higher identity is
    /// known. False if the reporter exceeded its limit of unreachable nodes.
    fn add(
        &mut self,
        reporter: NodeId,
        identity: MemberIdentity,
        proof: Option<Proof>,
        counter_floor: u64,
        at: Instant,
    ) -> bool {
        let node = identity.node_id;
        if self.get(node).is_some_and(|known| rank(&known.identity) >= rank(&identity)) {
            return true;
        }
        if !self.reporter_limits.try_take(reporter, at) {
            return false;
        }

        let known = self.remove(node);
        let proof = proof.or_else(|| known?.proof);
        if let Some(proof) = &proof {
            self.names.entry(proof.verified.spiffe.clone()).or_default().insert(node);
            self.candidate_count += 1;
        }
        self.due.insert((at, node));
        self.nodes.insert(node, DiscoveredNode { identity, proof, counter_floor, reporter, attempts: 0, next: at });
        true
    }

    /// Another discovered node with this name and a verified credential.
    fn with_name(&self, node: NodeId, name: &SpiffeId) -> Option<&DiscoveredNode> {
        let other = self.names.get(name)?.iter().find(|other| **other != node)?;
        self.nodes.get(other)
    }

    /// The node responded: its reporter gets its token back.
    pub(crate) fn on_reached(&mut self, node: NodeId) {
        if let Some(node_entry) = self.remove(node) {
            self.reporter_limits.refund(&node_entry.reporter);
        }
    }

    pub(crate) fn remove(&mut self, node: NodeId) -> Option<DiscoveredNode> {
        let node_entry = self.nodes.remove(&node)?;
        self.due.remove(&(node_entry.next, node));
        if let Some(proof) = &node_entry.proof {
            self.candidate_count -= 1;
            remove_name(&mut self.names, &proof.verified.spiffe, node);
        }
        Some(node_entry)
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Nodes to contact now, and nodes that are given up since they never responded.
    fn take_due(&mut self, now: Instant, delay_factor: u32) -> (Vec<ContactAction>, Vec<NodeId>) {
        let mut due = Vec::new();
        let mut unreachable = Vec::new();
        while let Some((at, node)) = self.due.first().copied().filter(|(at, _)| *at <= now) {
            self.due.remove(&(at, node));
            let Some(node_entry) = self.nodes.get_mut(&node) else { continue };
            let Some(delay) = RETRY_DELAYS.get(node_entry.attempts) else {
                unreachable.push(node);
                continue;
            };

            due.push(if node_entry.attempts < ANNOUNCES_BEFORE_DIAL {
                ContactAction::Announce(node_entry.identity)
            } else {
                ContactAction::Dial(node_entry.identity)
            });
            node_entry.attempts += 1;
            node_entry.next = now + *delay * delay_factor;
            self.due.insert((node_entry.next, node));
        }

        for node in &unreachable {
            self.remove(*node);
        }
        (due, unreachable)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use starling_proto::Generation;

    use super::*;
    use crate::sim::{key, proof};

    fn identity(generation: u32) -> MemberIdentity {
        MemberIdentity { generation: Generation(generation), ..crate::sim::identity(key(1).node_id()) }
    }

    fn seed() -> NodeId {
        NodeId::from_public_key(b"seed")
    }

    #[test]
    fn discovered_node_is_announced_to_then_dialed_then_dropped() {
        let start = Instant::now();
        let mut contacts = DiscoveredNodes::default();
        contacts.add(seed(), identity(1), None, 0, start);
        let mut announced = 0;
        let mut dialed = 0;
        while let Some(at) = contacts.next() {
            for approach in contacts.take_due(at, 1).0 {
                match approach {
                    ContactAction::Announce(_) => announced += 1,
                    ContactAction::Dial(_) => dialed += 1,
                }
            }
            assert!(at < start + Duration::from_secs(30));
        }
        assert_eq!((announced, dialed), (3, 4));
        assert!(contacts.get(identity(1).node_id).is_none());
    }

    #[test]
    fn overloaded_node_waits_longer_between_attempts() {
        let start = Instant::now();
        let mut contacts = DiscoveredNodes::default();
        contacts.add(seed(), identity(1), None, 0, start);

        contacts.take_due(start, OVERLOAD_DELAY_FACTOR);
        assert_eq!(contacts.next(), Some(start + RETRY_DELAYS[0] * 4));
    }

    #[test]
    fn higher_identity_restarts_the_attempts() {
        let start = Instant::now();
        let mut contacts = DiscoveredNodes::default();
        contacts.add(seed(), identity(2), None, 0, start);
        assert_eq!(contacts.take_due(start, 1).0, [ContactAction::Announce(identity(2))]);
        contacts.add(seed(), identity(1), None, 0, start);
        assert_eq!(contacts.take_due(start, 1).0, []);
        contacts.add(seed(), identity(3), None, 0, start);
        assert_eq!(contacts.take_due(start, 1).0, [ContactAction::Announce(identity(3))]);
    }

    #[test]
    fn reports_of_unreachable_nodes_are_rate_limited() {
        let start = Instant::now();
        let mut contacts = DiscoveredNodes::default();
        let named = (1..=2_000).filter(|n| contacts.add(seed(), identity(*n), None, 0, start)).count();
        assert_eq!(named, 512);
        let other = NodeId::from_public_key(b"other");
        assert!(contacts.add(other, identity(5_000), None, 0, start), "nobody pays for another");
        let hour = start + Duration::from_hours(1);
        let tries = (0..3_600).filter(|second| {
            contacts.add(seed(), identity(10_000 + second), None, 0, start + Duration::from_secs(u64::from(*second)))
        });
        assert!((355..=361).contains(&tries.count()), "one in ten seconds");
        assert!(contacts.take_due(hour, 1).0.len() <= 1);
    }

    #[test]
    fn reports_of_reachable_nodes_are_not_limited() {
        let start = Instant::now();
        let mut contacts = DiscoveredNodes::default();
        for n in 1..=2_000 {
            assert!(contacts.add(seed(), identity(n), None, 0, start));
            contacts.on_reached(identity(n).node_id);
        }
    }

    /// How many attempts to contact a node were made.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Stage {
        Unknown,
        /// None yet.
        Named,
        /// One to three, by announces.
        Announced,
        /// Four to six, also dialed.
        Dialed,
        /// As many as there are delays.
        Tried,
    }

    impl Stage {
        /// Each stage with the number of attempts at its end.
        const ALL: [(Self, usize); 5] =
            [(Self::Unknown, 0), (Self::Named, 0), (Self::Announced, 3), (Self::Dialed, 6), (Self::Tried, 7)];

        fn of(contacts: &DiscoveredNodes) -> Self {
            match contacts.get(identity(1).node_id).map(|node_entry| node_entry.attempts) {
                None => Self::Unknown,
                Some(0) => Self::Named,
                Some(1..=3) => Self::Announced,
                Some(4..=6) => Self::Dialed,
                Some(_) => Self::Tried,
            }
        }

        /// The state at the end of this stage, and when the next attempt is due.
        fn machine(self, attempts: usize, proof: Option<Proof>, start: Instant) -> (DiscoveredNodes, Instant) {
            let mut contacts = DiscoveredNodes::default();
            let mut due = start;
            if self != Self::Unknown {
                contacts.add(seed(), identity(2), proof, 0, start);
            }
            for _ in 0..attempts {
                contacts.take_due(due, 1);
                due = contacts.next().unwrap();
            }
            assert_eq!(Self::of(&contacts), self);
            (contacts, due)
        }
    }

    #[derive(Debug, Clone, Copy)]
    enum Step {
        /// Reported with a lower, the same or a higher identity.
        Lower,
        Same,
        Higher,
        /// Reported by a member that exceeded its limit.
        SameUnpaid,
        HigherUnpaid,
        Answered,
        Removed,
        TooEarly,
        Due,
    }

    impl Step {
        const ALL: [Self; 9] = [
            Self::Lower,
            Self::Same,
            Self::Higher,
            Self::SameUnpaid,
            Self::HigherUnpaid,
            Self::Answered,
            Self::Removed,
            Self::TooEarly,
            Self::Due,
        ];

        fn take(self, contacts: &mut DiscoveredNodes, proof: Option<Proof>, due: Instant) -> Did {
            let spent = NodeId::from_public_key(b"spent");
            while contacts.reporter_limits.try_take(spent, due) {}
            let node = identity(1).node_id;
            let mut named = |reporter, generation, proof| {
                let heard = contacts.add(reporter, identity(generation), proof, 0, due);
                if heard { Did::Nothing } else { Did::Unheard }
            };
            match self {
                Self::Lower => named(seed(), 1, proof),
                Self::Same => named(seed(), 2, proof),
                Self::Higher => named(seed(), 3, proof),
                Self::SameUnpaid => named(spent, 2, proof),
                Self::HigherUnpaid => named(spent, 3, proof),
                Self::Answered => {
                    contacts.on_reached(node);
                    Did::Nothing
                }
                Self::Removed => {
                    contacts.remove(node);
                    Did::Nothing
                }
                Self::TooEarly => Did::of(contacts.take_due(due.checked_sub(Duration::from_millis(1)).unwrap(), 1)),
                Self::Due => Did::of(contacts.take_due(due, 1)),
            }
        }
    }

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Did {
        Nothing,
        /// The report was ignored.
        Unheard,
        Announce,
        Dial,
        GiveUp,
    }

    impl Did {
        fn of((due, unreachable): (Vec<ContactAction>, Vec<NodeId>)) -> Self {
            match (&due[..], &unreachable[..]) {
                ([], []) => Self::Nothing,
                ([ContactAction::Announce(_)], []) => Self::Announce,
                ([ContactAction::Dial(_)], []) => Self::Dial,
                ([], [_]) => Self::GiveUp,
                both => panic!("{both:?}"),
            }
        }
    }

    /// Checks that the indexes agree.
    fn check(contacts: &DiscoveredNodes) {
        let proven = contacts.nodes.values().filter(|node_entry| node_entry.proof.is_some()).count();
        assert_eq!((contacts.candidate_count, contacts.names.values().map(BTreeSet::len).sum()), (proven, proven));
        let due: BTreeSet<_> = contacts.nodes.iter().map(|(node, node_entry)| (node_entry.next, *node)).collect();
        assert_eq!(contacts.due, due);
    }

    #[test]
    fn discovered_node_state_transitions() {
        use Did::{Announce, Dial, GiveUp, Nothing, Unheard};
        use Stage::{Announced, Dialed, Named, Tried, Unknown};
        let table = |step| match step {
            Step::Lower | Step::Same => {
                [(Nothing, Named), (Nothing, Named), (Nothing, Announced), (Nothing, Dialed), (Nothing, Tried)]
            }
            Step::Higher => [(Nothing, Named), (Nothing, Named), (Nothing, Named), (Nothing, Named), (Nothing, Named)],
            Step::SameUnpaid => {
                [(Unheard, Unknown), (Nothing, Named), (Nothing, Announced), (Nothing, Dialed), (Nothing, Tried)]
            }
            Step::HigherUnpaid => {
                [(Unheard, Unknown), (Unheard, Named), (Unheard, Announced), (Unheard, Dialed), (Unheard, Tried)]
            }
            Step::Answered | Step::Removed => [(Nothing, Unknown); 5],
            Step::TooEarly => {
                [(Nothing, Unknown), (Nothing, Named), (Nothing, Announced), (Nothing, Dialed), (Nothing, Tried)]
            }
            Step::Due => [(Nothing, Unknown), (Announce, Announced), (Dial, Dialed), (Dial, Tried), (GiveUp, Unknown)],
        };
        let start = Instant::now();
        let known = || Some(proof(1));
        for step in Step::ALL {
            for ((stage, attempts), expected) in Stage::ALL.into_iter().zip(table(step)) {
                // Reports with and without a credential: a known credential is kept.
                for (before, with) in [(None, None), (known(), known()), (None, known()), (known(), None)] {
                    let (mut contacts, due) = stage.machine(attempts, before.clone(), start);
                    let had = contacts.candidate_count;
                    let did = step.take(&mut contacts, with.clone(), due);
                    assert_eq!((did, Stage::of(&contacts)), expected, "{stage:?}, {step:?}");
                    check(&contacts);
                    let named = matches!(step, Step::Lower | Step::Same | Step::Higher);
                    assert!(!named || contacts.candidate_count >= had, "{stage:?}, {step:?}");
                }
            }
        }
    }
}
