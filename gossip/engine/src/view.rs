//! The state that a node publishes: the [`View`] for readers, the [`Snapshot`] for its disk, and when each is due.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::mesh::v1;
use starling_proto::{Generation, NodeAddress, NodeId, PodsByNode, ServicePatterns, Services, SpiffeId};

use crate::outdated::OutdatedNode;

/// Changes of members within this time are persisted together.
const PERSIST_DELAY: Duration = Duration::from_millis(500);
/// A node that stalls repeatedly multiplies the delay of views by this factor, which leaves it time for gossip.
const OVERLOAD_DELAY_FACTOR: u32 = 6;
/// Views with at least this many endpoints or members are delayed. Building a view costs every node some microseconds
/// per entry.
const MANY_ENTRIES: u32 = 100;
/// After a view with `MANY_ENTRIES` or more, the next one waits this long per entry. That limits the cost to a few
/// percent of a core. The first change after a quiet time is published at once.
const DELAY_PER_ENTRY: Duration = Duration::from_micros(100);
/// Maximum delay: clients must not use failed endpoints for longer.
const MAX_VIEW_DELAY: Duration = Duration::from_millis(500);

/// Members and services as this node sees them: an immutable snapshot, replaced as a whole.
#[derive(Debug, Clone, PartialEq)]
pub struct View {
    /// Increases with every new view.
    pub version: u64,
    /// The id of this node.
    pub this: NodeId,
    /// All members, this node included.
    pub members: BTreeMap<NodeId, Member>,
    /// The nodes that were recently refused because their release is too old.
    pub outdated: BTreeMap<NodeId, OutdatedNode>,
    /// Endpoints of services whose owner is up or has a live connection to this node, own services included. The `Arc`
    /// is reused by the next view if nothing changed, and so is that of each service.
    pub services: Arc<Services>,
    /// The pods of the same owners. The `Arc` is reused if nothing changed.
    pub pods: Arc<PodsByNode>,
    /// Members or records that a join has named are still missing, so more services may exist.
    pub is_loading: bool,
    /// The highest [size factor](starling_proto::size_factor) of the last hour.
    pub size_factor: u32,
}

impl View {
    /// Members by the names in their certificates. If several share a name, a member that is up wins, and otherwise the
    /// member that started last.
    #[must_use]
    pub fn by_name(&self) -> BTreeMap<&SpiffeId, &Member> {
        let rank = |member: &Member| (member.state.is_up(), member.generation);
        let mut named: BTreeMap<&SpiffeId, &Member> = BTreeMap::new();
        for member in self.members.values() {
            let known = named.entry(&member.spiffe).or_insert(member);
            if rank(member) > rank(known) {
                *known = member;
            }
        }
        named
    }

    /// The outdated node that has this QUIC address.
    #[must_use]
    pub fn outdated_at(&self, address: SocketAddr) -> Option<&OutdatedNode> {
        self.outdated.values().find(|node| node.identity.address.quic() == address)
    }

    /// Whether any member changed in more than its load.
    #[must_use]
    pub fn has_other_members(&self, older: &Self) -> bool {
        let same = |member: &Member, before: &Member| Member { load: member.load, ..before.clone() } == *member;
        self.members.len() != older.members.len()
            || self.members.iter().any(|(id, member)| older.members.get(id).is_none_or(|before| !same(member, before)))
    }
}

/// A member as this node sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct Member {
    /// The node id.
    pub id: NodeId,
    /// The node name.
    pub name: String,
    /// The name in the member's certificate.
    pub spiffe: SpiffeId,
    /// The address and ports.
    pub address: NodeAddress,
    /// The member's liveness.
    pub state: State,
    /// Increases with every restart.
    pub generation: Generation,
    /// Number of suspicions that the member refuted in its current identity.
    pub incarnation: u32,
    /// When this node saw the member enter its state.
    pub since: Instant,
    /// The zone; empty if unset.
    pub zone: Arc<str>,
    /// The software version; empty if unknown.
    pub version: String,
    /// The [protocol number](starling_proto::release::PROTOCOL); 0 if unknown.
    pub protocol_version: u32,
    /// The last reported load.
    pub load: v1::LoadSummary,
    /// The member repeatedly fails probes and refutes each suspicion. Its endpoints are marked unhealthy in
    /// [`View::services`] where a service has others.
    pub flapping: bool,
    /// Hash of its signed documents; `None` until it has reported one.
    pub documents: Option<u64>,
    /// The member's certificate; `None` for this node.
    pub certificate: Option<Certificate>,
}

impl Member {
    /// Whether the member is up and has not confirmed the documents with this hash.
    pub fn may_lack_documents(&self, hash: u64) -> bool {
        self.state.is_up() && self.documents != Some(hash)
    }
}

/// The contents of a member's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Name of the authority that signed the certificate.
    pub issuer: Arc<str>,
    /// SHA-256 of that authority's certificate.
    pub authority: [u8; 32],
    /// Set for an ephemeral node: members forget it once it has not been up for this time.
    pub forget_after: Option<Duration>,
    /// End of validity, in Unix seconds.
    pub not_after: u64,
    /// SHA-256 of the certificate.
    pub fingerprint: [u8; 32],
    /// Services that the certificate allows the node to run.
    pub services: ServicePatterns,
}

/// Liveness of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum State {
    /// The member responds to probes.
    Alive,
    /// The member did not respond to a probe. It is treated as alive until the suspicion times out.
    Suspect,
    /// The member failed.
    Down,
    /// The member left gracefully, or was removed or replaced after it failed.
    Left,
}

impl State {
    /// `Alive` or `Suspect`.
    #[must_use]
    pub const fn is_up(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "left",
        })
    }
}

impl From<State> for v1::MemberStatus {
    fn from(state: State) -> Self {
        match state {
            State::Alive => Self::Alive,
            State::Suspect => Self::Suspect,
            State::Down => Self::Down,
            State::Left => Self::Left,
        }
    }
}

/// State that a node persists: addresses for the next start, and the numbers that it must not use again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The node's own generation.
    pub generation: Generation,
    /// `rejoin` numbers below this are used or reserved. They are reserved in blocks, so that a renewal does not wait
    /// for the disk.
    pub rejoin: u16,
    /// Known members with their last addresses.
    pub members: Vec<SnapshotMember>,
}

/// A known member: only an address to try after a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMember {
    /// The node id.
    pub id: NodeId,
    /// The node name.
    pub name: String,
    /// The last known address.
    pub address: NodeAddress,
    /// The last known generation.
    pub generation: Generation,
}

/// Why the endpoints of a member may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Only its records have changed, so its other services stay as they are.
    Records,
    Other,
}

/// When to publish the next view and the next snapshot.
#[derive(Debug)]
pub(crate) struct PublishSchedule {
    /// Members whose endpoints or state may have changed.
    changed: BTreeMap<NodeId, Cause>,
    /// When to publish a change that concerns only members, such as their load.
    members_due: Option<Instant>,
    /// Earliest time of a view that changes only members.
    members_not_before: Instant,
    /// No view with changed endpoints before this time.
    services_not_before: Instant,
    /// This node's generation and reserved `rejoin` numbers must be persisted now.
    persist_own: bool,
    persist_due: Option<Instant>,
    /// When members were persisted last.
    last_persisted: Option<Instant>,
    persist_interval: Duration,
}

impl PublishSchedule {
    pub(crate) fn new(this: NodeId, persist_interval: Duration, now: Instant) -> Self {
        Self {
            changed: BTreeMap::from([(this, Cause::Other)]),
            members_due: None,
            members_not_before: now,
            services_not_before: now,
            persist_own: true,
            persist_due: None,
            last_persisted: None,
            persist_interval,
        }
    }

    /// A member changed: publish it as soon as allowed.
    pub(crate) fn member(&mut self, node: NodeId, now: Instant) {
        self.changed.insert(node, Cause::Other);
        self.members_due = Some(now);
    }

    /// The endpoints of a member may have changed.
    pub(crate) fn endpoints(&mut self, node: NodeId) {
        self.changed.insert(node, Cause::Other);
    }

    /// Records of a member have changed.
    pub(crate) fn records(&mut self, node: NodeId) {
        self.changed.entry(node).or_insert(Cause::Records);
    }

    /// Members changed, but not their endpoints: publish them as soon as allowed.
    pub(crate) const fn members(&mut self, now: Instant) {
        self.members_due = Some(now);
    }

    /// Members changed: publish them without a delay, because a caller reads the view next.
    pub(crate) const fn members_now(&mut self, now: Instant) {
        self.members_due = Some(now);
        self.members_not_before = now;
    }

    /// Members changed in a way that can wait: publish them at `at`.
    pub(crate) fn members_later(&mut self, at: Instant) {
        self.members_due.get_or_insert(at);
    }

    pub(crate) const fn persist_own(&mut self) {
        self.persist_own = true;
    }

    /// Members changed: persist them soon, but seldom while more changes follow.
    pub(crate) fn persist(&mut self, now: Instant) {
        let earliest = self.last_persisted.map_or(now, |last| last + self.persist_interval);
        self.persist_due.get_or_insert(earliest.max(now + PERSIST_DELAY));
    }

    /// Whether a snapshot is due. A due snapshot counts as taken.
    pub(crate) fn take_snapshot(&mut self, now: Instant) -> bool {
        let is_due = self.persist_due.is_some_and(|due| due <= now);
        if is_due {
            self.last_persisted = Some(now);
        } else if !self.persist_own {
            return false;
        }

        self.persist_own = false;
        self.persist_due = None;
        true
    }

    /// Whether a view is due. A due view counts as taken.
    pub(crate) fn take_view(&mut self, now: Instant) -> bool {
        let is_due = self.view_due().is_some_and(|due| due <= now);
        if is_due {
            self.members_due = None;
        }
        is_due
    }

    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    fn view_due(&self) -> Option<Instant> {
        let members_due = self.members_due.map(|due| due.max(self.members_not_before));
        let services_due = self.has_changed().then_some(self.services_not_before);
        services_due.into_iter().chain(members_due).min()
    }

    /// Members whose endpoints are to be published now, if the delay after the last view is over.
    pub(crate) fn take_changed(&mut self, now: Instant) -> Option<BTreeMap<NodeId, Cause>> {
        (self.has_changed() && self.services_not_before <= now).then(|| std::mem::take(&mut self.changed))
    }

    /// A view with changed endpoints was built: delays the next one. `entries`: its endpoints or members, whichever are more.
    pub(crate) fn on_services(&mut self, entries: usize, recent_stalls: usize, now: Instant) {
        let factor = if recent_stalls > 1 { OVERLOAD_DELAY_FACTOR } else { 1 };
        self.services_not_before = now + view_delay(entries) * factor;
    }

    /// Any view was built: delays the next one that changes only members.
    pub(crate) fn on_members(&mut self, members: usize, now: Instant) {
        self.members_not_before = now + view_delay(members);
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.view_due().into_iter().chain(self.persist_due).min()
    }
}

fn view_delay(entries: usize) -> Duration {
    let entries = u32::try_from(entries).unwrap_or(u32::MAX);
    if entries < MANY_ENTRIES { Duration::ZERO } else { MAX_VIEW_DELAY.min(DELAY_PER_ENTRY * entries) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any origin will do")]
    fn only_repeated_stalls_delay_the_views_of_a_large_mesh() {
        let now = Instant::now();
        let delay = |endpoints, stalls| {
            let mut schedule = PublishSchedule::new(NodeId::from_public_key(b"node"), Duration::ZERO, now);
            schedule.on_services(endpoints, stalls, now);
            schedule.next().unwrap() - now
        };

        assert_eq!(delay(99, 2), Duration::ZERO);
        assert_eq!(delay(55_000, 1), Duration::from_millis(500));
        assert_eq!(delay(55_000, 2), Duration::from_secs(3));
    }
}
