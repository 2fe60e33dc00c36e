//! The exchange of reports between the nodes that enforce a quota or keep its counts: their content and timing.
//!
//! For each service, this node has a *circle* of *partners*, which are of two kinds:
//!
//! - *Peers* enforce the quota too. They share its limits, and get all reports.
//! - *Holders* get only the counts of amounts. They include the *keepers*: three members that keep the counts whether
//!   they serve the service or not.
//!
//! A node is *unlisted* if it takes part although the catalog does not show it as offering the service. A *step* is 50
//! ms, and a *round* is a step in which reports are sent.

mod circle;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use starling_proto::mesh::v1::{CounterReport, LimitReport, QuotaReport, QuotaReports};
use starling_proto::{Generation, NodeId, ServiceName, ServicePatterns, labels};

use self::circle::{Circle, Partner, Roles};
use self::reports::due_counters;
use crate::meter::{STEP, STEPS_PER_SECOND};
use crate::registry::Quotas;
use crate::service::State;

/// Minimum number of steps between two regular rounds: 0.2 s.
const MIN_ROUND_STEPS: u64 = 4;
/// Regular rounds are spaced so that a node sends at most this many messages a second.
const MAX_MESSAGES_PER_SECOND: u64 = 200;
/// Minimum number of steps between any two rounds: 0.1 s.
const URGENT_STEPS: u64 = 2;
/// Maximum size of a message in bytes. Control connections accept 64 KiB.
const MAX_MESSAGE_BYTES: usize = 60 << 10;
/// Maximum number of messages to one member that wait for their acknowledgment.
const MAX_IN_FLIGHT: usize = 32;
/// A member counts as unreachable if it has neither acknowledged nor sent a message for this long. Gossip may take longer.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// A node that enforces a quota without offering the service sends a report at least this often.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A node that does not offer the service no longer counts if it is reachable and has sent no report for this long.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which a node that serves a gateway looks for others that do. Multiplied by the size factor.
const ANNOUNCE_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of gateway announcements in one round. Each may need a new connection.
const MAX_ANNOUNCEMENTS: usize = 8;
const MAX_REPORT_DELAY: Duration = Duration::from_secs(1);

/// A member of the mesh that has not left.
#[derive(Debug, Clone)]
pub struct Member {
    /// Gossip does not count it as down.
    pub is_up: bool,
    /// Grows with each restart.
    pub generation: Generation,
    /// The services that its certificate names.
    pub may_run: ServicePatterns,
    /// The services with a quota that the member offers, or whose routes lead to the member.
    pub offers: BTreeSet<ServiceName>,
}

labels! {
    /// Why a report was ignored, or a part of it.
    pub enum RejectedReport {
        /// The report cannot be decoded.
        Malformed = "malformed",
        /// The certificate of its sender does not name the service.
        NotAllowed = "not-allowed",
        /// The table of counters has no room for a count.
        TableFull = "table-full",
    }
}

/// Builds the reports of this node, and merges those of others.
#[derive(Debug)]
pub struct Exchange {
    quotas: Arc<Quotas>,
    members: BTreeMap<NodeId, Member>,
    routed: BTreeSet<ServiceName>,
    /// Computed from `members` when they are needed.
    roles: BTreeMap<ServiceName, Arc<Roles>>,
    /// The services that this node enforces, or holds counts of.
    circles: BTreeMap<ServiceName, Circle>,
    links: BTreeMap<NodeId, Link>,
    /// Number of ticks, and their value at the last rounds.
    ticks: u64,
    last_regular_round: u64,
    last_round: u64,
}

/// The state of the messages to one member.
#[derive(Debug, Default)]
struct Link {
    in_flight: usize,
    /// Time of the first message after the last sign of life.
    silent_since: Option<Instant>,
    /// Estimated round-trip time. It follows a rise at once, and a fall slowly.
    round_trip: Duration,
}

impl Link {
    fn is_silent(&self, now: Instant) -> bool {
        self.silent_since.is_some_and(|since| now >= since + UNREACHABLE_AFTER)
    }
}

/// The encoded reports for each member.
type Outbox = BTreeMap<NodeId, Vec<Bytes>>;

impl Exchange {
    /// An exchange without members.
    pub fn new(quotas: Arc<Quotas>) -> Self {
        Self {
            quotas,
            members: BTreeMap::new(),
            routed: BTreeSet::new(),
            roles: BTreeMap::new(),
            circles: BTreeMap::new(),
            links: BTreeMap::new(),
            ticks: 0,
            last_regular_round: 0,
            last_round: 0,
        }
    }

    /// Sets the services that this node serves only as a backend of their routes. A member that lacks the route does not expect its reports.
    pub fn set_routed(&mut self, services: BTreeSet<ServiceName>) {
        self.routed = services;
    }

    /// Replaces the members. This node is one of them.
    pub fn set_members(&mut self, members: BTreeMap<NodeId, Member>) {
        self.links.retain(|node, _| members.contains_key(node));
        self.members = members;
        self.roles.clear();
    }

    /// Whether this node enforces a quota or has counts to send. If not, it needs no tick at each step.
    pub fn is_active(&self) -> bool {
        self.circles.values().any(|circle| circle.enforcing_since.is_some() || circle.has_news())
    }

    /// Begins the next step, and returns the messages to send. Call it at each [`Quotas::next_step`], and
    /// [`Exchange::on_sent`] for each message. `wall`: time since the Unix epoch.
    pub fn tick(&mut self, now: Instant, wall: Duration) -> Vec<(NodeId, Bytes)> {
        self.ticks += 1;
        let (clock, went_back) = self.quotas.observe_clock(now, wall);
        let round_steps =
            (self.links.len() as u64 * STEPS_PER_SECOND).div_ceil(MAX_MESSAGES_PER_SECOND).max(MIN_ROUND_STEPS);
        let may_send = self.ticks - self.last_round >= URGENT_STEPS;
        let is_regular = may_send && self.ticks - self.last_regular_round >= round_steps;

        let mut outbox = Outbox::new();
        let mut before = std::mem::take(&mut self.circles);
        for (service, quota) in self.quotas.all() {
            let state = &mut *quota.lock();
            state.clock = clock;
            state.version += u64::from(went_back);
            state.group.round_steps = round_steps;

            let roles = self.roles.entry(service.clone()).or_insert_with(|| Roles::new(&service, &self.members).into());
            let roles = Arc::clone(roles);
            let mut circle = before.remove(&service).unwrap_or_default();
            self.update_circle(&service, &roles, &mut circle, state, now);
            state.advance(now);

            let is_enforcing = circle.enforcing_since.is_some();
            if !is_enforcing && circle.holders.is_empty() {
                continue;
            }

            if is_regular || (may_send && (state.is_urgent || circle.has_news())) {
                let offers = roles.offering.contains(&self.quotas.this());
                let is_unlisted = is_enforcing && (!offers || self.routed.contains(&service));
                let header = QuotaReport { service: service.path().to_owned(), is_unlisted, ..QuotaReport::default() };
                self.report(&header, &mut circle, state, is_regular, now, &mut outbox);
                if !offers && state.serves_gateway() {
                    self.announce(&service, &header, &mut circle, now, &mut outbox);
                }
            }
            self.circles.insert(service, circle);
        }

        if is_regular {
            self.last_regular_round = self.ticks;
            self.links.retain(|node, link| {
                link.in_flight > 0 || self.circles.values_mut().any(|circle| circle.partner(*node).is_some())
            });
        }
        if !outbox.is_empty() {
            self.last_round = self.ticks;
        }
        self.pack(outbox, now)
    }

    /// The member, if this node reaches it.
    fn reachable(&self, node: NodeId, now: Instant) -> Option<&Member> {
        let is_silent = self.links.get(&node).is_some_and(|link| link.is_silent(now));
        self.members.get(&node).filter(|member| member.is_up && !is_silent)
    }

    /// Finds the nodes that this one exchanges with, and records their number and delay in `state`.
    fn update_circle(
        &self,
        service: &ServiceName,
        roles: &Roles,
        circle: &mut Circle,
        state: &mut State,
        now: Instant,
    ) {
        let is_enforcing = roles.offering.contains(&self.quotas.this()) || state.is_busy();
        let has_begun = is_enforcing && circle.enforcing_since.is_none();
        let is_outdated = std::mem::replace(&mut circle.version, state.version) != state.version || has_begun;

        let mut lost = Vec::new();
        if is_enforcing {
            circle.enforcing_since.get_or_insert(now);
            lost = self.update_peers(service, roles, circle, is_outdated, now);
        } else {
            circle.enforcing_since = None;
            circle.peers.clear();
        }
        self.update_holders(service, roles, circle, state, is_outdated, now);

        if !lost.is_empty() {
            state.limits.iter_mut().for_each(|counters| counters.forget_rates(&lost));
            // The last counts of a lost node may not have reached the holders.
            circle.holders.values_mut().for_each(|holder| holder.must_tell = true);
        }

        let reachable = || circle.peers.iter().filter(|(_, peer)| peer.is_reachable());
        let round_trip = reachable().filter_map(|(node, _)| self.links.get(node)).map(|link| link.round_trip).max();
        state.group.all = 1 + circle.peers.len();
        state.group.reachable = 1 + reachable().count();
        state.group.report_delay = (round_trip.unwrap_or_default() + 2 * STEP).min(MAX_REPORT_DELAY).as_secs_f64();
        state.awaits_counts = circle.awaits_counts(now);
    }

    /// Finds the other nodes that enforce the quota. Returns the peers that this node has lost.
    fn update_peers(
        &self,
        service: &ServiceName,
        roles: &Roles,
        circle: &mut Circle,
        is_outdated: bool,
        now: Instant,
    ) -> Vec<NodeId> {
        for node in roles.offering.iter().filter(|node| **node != self.quotas.this()) {
            circle.peers.entry(*node).or_default().unlisted = None;
        }

        let mut lost = Vec::new();
        circle.peers.retain(|node, peer| {
            let reachable = self.reachable(*node, now);
            let is_enforcing = |member: &Member| member.offers.contains(service) || was_heard(peer, now);
            // A node that is down keeps its part, until it has left or has returned without the service.
            let stays = self.members.contains_key(node) && reachable.is_none_or(is_enforcing);

            let generation = if stays { reachable.map(|member| member.generation) } else { None };
            if peer.follow(generation, is_outdated, now) {
                lost.push(*node);
            }
            stays
        });
        lost
    }

    /// A node that takes part in an amount exchanges counts with the keepers, and with the nodes that offer the service.
    fn update_holders(
        &self,
        service: &ServiceName,
        roles: &Roles,
        circle: &mut Circle,
        state: &State,
        is_outdated: bool,
        now: Instant,
    ) {
        let this = self.quotas.this();
        let needs_counts = circle.enforcing_since.is_some() || roles.keepers.contains(&this);
        let takes_part = state.has_amounts() && self.may_run(this, service) && (needs_counts || state.has_counts());

        let is_listed = |node: &NodeId| takes_part && (roles.keepers.contains(node) || roles.offering.contains(node));
        if takes_part {
            for node in roles.keepers.iter().chain(&roles.offering) {
                if *node != this && !circle.peers.contains_key(node) {
                    circle.holders.entry(*node).or_default();
                }
            }
        }

        circle.holders.retain(|node, holder| {
            let generation = self.reachable(*node, now).map(|member| member.generation);
            holder.follow(generation, is_outdated, now);
            if !needs_counts || !is_listed(node) {
                holder.must_ask = false;
                holder.asked = None;
            }
            !circle.peers.contains_key(node) && (is_listed(node) || was_heard(holder, now))
        });
    }

    fn may_run(&self, node: NodeId, service: &ServiceName) -> bool {
        self.members.get(&node).is_some_and(|member| member.may_run.matches(service))
    }

    /// Adds the report that all partners get, and the counts that individual partners need.
    fn report(
        &self,
        header: &QuotaReport,
        circle: &mut Circle,
        state: &mut State,
        is_regular: bool,
        now: Instant,
        outbox: &mut Outbox,
    ) {
        let report = due_counters(header, state, is_regular);
        let has_counts =
            report.limits.iter().flat_map(|limit| &limit.counters).any(|counter| !counter.counts.is_empty());
        let needs_keep_alive =
            header.is_unlisted && circle.last_report.is_none_or(|last| now >= last + KEEP_ALIVE_INTERVAL);
        let report = (!report.limits.is_empty() || needs_keep_alive).then(|| Bytes::from(report.encode_to_vec()));
        if report.is_some() {
            circle.last_report = Some(now);
        }

        // Each reachable peer sends its own counts, so this node passes on only the counts of the other nodes, and the
        // partner's own.
        let reachable = circle.peers.iter().filter(|(_, peer)| peer.is_reachable());
        let reachable: BTreeSet<NodeId> = reachable.map(|(node, _)| *node).collect();

        let peers = circle.peers.iter_mut().map(|(node, peer)| (*node, peer, true));
        let holders = circle.holders.iter_mut().map(|(node, holder)| (*node, holder, has_counts));
        for (node, partner, gets_report) in peers.chain(holders) {
            if partner.is_reachable() {
                let counts = partner.next_counts(header, state, |of| of == node || !reachable.contains(&of));
                if gets_report && let Some(report) = &report {
                    outbox.entry(node).or_default().push(report.clone());
                }
                for report in counts {
                    outbox.entry(node).or_default().push(report);
                }
            } else if is_regular && self.may_probe(node) {
                outbox.entry(node).or_default().push(header.encode_to_vec().into());
            }
        }
    }

    /// Whether to send an empty report to an unreachable member. Only a message shows that a silent member is reachable
    /// again.
    fn may_probe(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.is_up)
            && self.links.get(&node).is_some_and(|link| link.in_flight == 0)
    }

    /// Nodes that only serve gateways are not in the catalog. Each announces itself to all members that may be such a node.
    fn announce(
        &self,
        service: &ServiceName,
        header: &QuotaReport,
        circle: &mut Circle,
        now: Instant,
        outbox: &mut Outbox,
    ) {
        let is_up = |node: &NodeId| self.members.get(node).is_some_and(|member| member.is_up);
        let interval = ANNOUNCE_INTERVAL
            * starling_proto::size_factor(self.members.values().filter(|member| member.is_up).count());
        circle.announced.retain(|node, at| now < *at + interval && is_up(node));

        let is_new = |node: &NodeId| {
            *node != self.quotas.this() && !circle.peers.contains_key(node) && !circle.announced.contains_key(node)
        };
        let members = self
            .members
            .iter()
            .filter(|(node, member)| member.is_up && is_new(node) && member.may_run.matches(service));
        for node in members.map(|(node, _)| *node).take(MAX_ANNOUNCEMENTS).collect::<Vec<_>>() {
            circle.announced.insert(node, now);
            outbox.entry(node).or_default().push(header.encode_to_vec().into());
        }
    }

    /// Joins the reports for each member into few messages.
    fn pack(&mut self, outbox: Outbox, now: Instant) -> Vec<(NodeId, Bytes)> {
        let mut messages = Vec::new();
        for (node, mut waiting) in outbox {
            let link = self.links.entry(node).or_default();
            link.silent_since.get_or_insert(now);
            while !waiting.is_empty() && link.in_flight < MAX_IN_FLIGHT {
                let mut size = 0;
                let fits = |report: &&Bytes| {
                    size += report.len() + 4;
                    size <= MAX_MESSAGE_BYTES
                };
                let count = waiting.iter().take_while(fits).count().max(1);
                let message = QuotaReports { reports: waiting.drain(..count).collect() };
                messages.push((node, message.encode_to_vec().into()));
                link.in_flight += 1;
            }

            if !waiting.is_empty() {
                self.on_lost(node);
            }
        }
        messages
    }

    /// Records the end of a message. `round_trip`: the time until its acknowledgment; `None` if it may be lost.
    pub fn on_sent(&mut self, node: NodeId, round_trip: Option<Duration>) {
        let Some(link) = self.links.get_mut(&node) else { return };
        link.in_flight = link.in_flight.saturating_sub(1);
        match round_trip {
            Some(time) => {
                link.silent_since = None;
                link.round_trip = time.max((7 * link.round_trip + time) / 8);
            }
            None => self.on_lost(node),
        }
    }

    /// A count is sent only when it changes, so after a lost message all counts are sent again.
    fn on_lost(&mut self, node: NodeId) {
        for circle in self.circles.values_mut() {
            circle.announced.remove(&node);
            circle.peers.entry(node).and_modify(|peer| peer.must_tell = true);
            circle.holders.entry(node).and_modify(|holder| {
                holder.must_tell = true;
                holder.must_ask |= holder.asked.is_some();
            });
        }
    }

    /// Merges the message of a member. An error concerns one of its reports; the others are merged.
    pub fn receive(&mut self, from: NodeId, message: Bytes, now: Instant) -> Result<(), RejectedReport> {
        let reports = QuotaReports::decode(message).map_err(|_| RejectedReport::Malformed)?.reports;
        self.links.entry(from).and_modify(|link| link.silent_since = None);
        reports.into_iter().map(|report| self.merge(from, report, now)).fold(Ok(()), Result::and)
    }

    fn merge(&mut self, from: NodeId, report: Bytes, now: Instant) -> Result<(), RejectedReport> {
        let report = QuotaReport::decode(report).map_err(|_| RejectedReport::Malformed)?;
        let service = ServiceName::from_path(&report.service).map_err(|_| RejectedReport::Malformed)?;

        // Ignore a sender that gossip has not announced yet. It gets a request for its counts when it becomes a peer.
        let Some(member) = self.members.get(&from) else { return Ok(()) };
        if from == self.quotas.this() {
            return Ok(());
        }
        if !member.may_run.matches(&service) {
            return Err(RejectedReport::NotAllowed);
        }
        let Some(quota) = self.quotas.limited(&service) else { return Ok(()) };

        let circle = self.circles.entry(service).or_default();
        let is_enforcing = circle.enforcing_since.is_some();
        if report.is_unlisted && is_enforcing {
            circle.peers.entry(from).or_default().unlisted = Some(now);
        } else if report.wants_counts && !circle.peers.contains_key(&from) {
            circle.holders.entry(from).or_default().unlisted = Some(now);
        }
        if let Some(partner) = circle.partner(from) {
            partner.must_tell |= report.wants_counts;
            if report.ends_counts {
                partner.asked = None;
            }
        }

        let state = &mut *quota.lock();
        let mut is_complete = true;
        for LimitReport { limit, counters: reported } in report.limits {
            let Some(counters) = state.limits.iter_mut().find(|counters| counters.limit().id == limit) else {
                continue;
            };
            for counter in reported {
                let demand = if is_enforcing { counter.demand } else { None };
                let counter = CounterReport { demand, ..counter };
                is_complete &= counters.merge(from, report.sequence, counter, &state.group);
            }
        }
        if is_complete { Ok(()) } else { Err(RejectedReport::TableFull) }
    }
}

/// Whether a node that the catalog does not list has reported within [`UNLISTED_TIMEOUT`].
fn was_heard(partner: &Partner, now: Instant) -> bool {
    partner.unlisted.is_some_and(|heard| now < heard + UNLISTED_TIMEOUT)
}
