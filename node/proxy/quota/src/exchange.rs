//! The exchange of reports between the nodes that enforce a quota: who they are, what each gets, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use starling_proto::mesh::v1::{CounterReport, LimitReport, QuotaReport, QuotaReports};
use starling_proto::{Generation, NodeId, ServiceName, ServicePatterns, labels};

use crate::meter::{STEP, STEPS_PER_SECOND};
use crate::registry::Quotas;
use crate::service::State;

/// Minimum number of steps between two regular rounds: 0.2 s.
const MIN_ROUND_STEPS: u64 = 4;
/// Regular rounds are spaced so that a node sends at most this many messages a second.
const MAX_MESSAGES_PER_SECOND: u64 = 200;
/// Minimum number of steps between any two rounds: 0.1 s.
const URGENT_STEPS: u64 = 2;
/// A report ends with the first counter that exceeds this size, in bytes. Further counters take turns.
const MAX_REPORT_BYTES: usize = 20 << 10;
/// Maximum size of a message in bytes. Control connections accept 64 KiB.
const MAX_MESSAGE_BYTES: usize = 60 << 10;
/// Maximum number of messages to one member that wait for their acknowledgment.
const MAX_IN_FLIGHT: usize = 32;
/// A member counts as unreachable if it has neither acknowledged nor sent a message for this long. Gossip may take longer.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// A node that enforces a quota without offering the service sends a report at least this often.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Such a node no longer counts if it is reachable and has sent no report for this long.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which a node that serves a gateway looks for others that do.
const ANNOUNCE_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of those announcements in one round. Each may need a new connection.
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
    /// The services with a quota that it offers, or whose routes lead to it.
    pub offers: BTreeSet<ServiceName>,
}

labels! {
    /// Why a report was ignored, or a part of it.
    pub enum RejectedReport {
        /// The report cannot be decoded.
        Malformed = "malformed",
        /// The certificate of its sender does not name the service.
        NotAllowed = "not-allowed",
        /// The table of counters has no room for a key.
        TableFull = "table-full",
    }
}

/// Builds the reports of this node, and merges those of others.
#[derive(Debug)]
pub struct Exchange {
    quotas: Arc<Quotas>,
    members: BTreeMap<NodeId, Member>,
    routed: BTreeSet<ServiceName>,
    /// The services that this node enforces.
    groups: BTreeMap<ServiceName, Enforcers>,
    links: BTreeMap<NodeId, Link>,
    /// Number of ticks, and their value at the last rounds.
    ticks: u64,
    last_regular_round: u64,
    last_round: u64,
}

/// The other nodes that enforce the quotas of one service.
#[derive(Debug, Default)]
struct Enforcers {
    peers: BTreeMap<NodeId, Peer>,
    /// Members that were told that this node serves a gateway.
    announced: BTreeMap<NodeId, Instant>,
    /// Value of `State::version` for which the counts were requested.
    version: u64,
    last_report: Option<Instant>,
}

#[derive(Debug, Default)]
struct Peer {
    /// Time of its last report, unless it offers the service.
    unlisted: Option<Instant>,
    /// `None` while it is not reachable.
    generation: Option<Generation>,
    /// The next report requests its counts.
    must_ask: bool,
    /// The peer needs all counts, once those of `backlog` are sent.
    must_tell: bool,
    /// Limits and keys whose counts are still to be sent.
    backlog: Vec<(u64, u64)>,
}

#[derive(Debug, Default)]
struct Link {
    in_flight: usize,
    /// Time of the first message after the last sign of life.
    silent_since: Option<Instant>,
    /// Follows a rise at once, and a fall slowly.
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
        let (members, groups, links) = Default::default();
        Self { quotas, routed: BTreeSet::new(), members, groups, links, ticks: 0, last_regular_round: 0, last_round: 0 }
    }

    /// Sets the services that this node serves only as a backend of their routes. Older versions do not expect its reports.
    pub fn set_routed(&mut self, services: BTreeSet<ServiceName>) {
        self.routed = services;
    }

    /// Replaces the members. This node is one of them.
    pub fn set_members(&mut self, members: BTreeMap<NodeId, Member>) {
        self.links.retain(|node, _| members.contains_key(node));
        self.members = members;
    }

    /// Does this node enforce any quota?
    pub fn is_enforcing(&self) -> bool {
        !self.groups.is_empty()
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
        let (this, mut outbox, mut before) = (self.quotas.this(), Outbox::new(), std::mem::take(&mut self.groups));
        for (service, quota) in self.quotas.all() {
            let state = &mut *quota.lock();
            state.clock = clock;
            state.version += u64::from(went_back);
            let offers = self.members.get(&this).is_some_and(|this| this.offers.contains(&service));
            if !offers && !state.is_busy() {
                (state.group.reachable, state.group.all) = (1, 1);
                state.advance(now);
                continue;
            }
            let mut peers = before.remove(&service).unwrap_or_default();
            self.update_peers(&service, &mut peers, state, now);
            state.group.round_steps = round_steps;
            state.advance(now);
            if is_regular || (may_send && (state.is_urgent || peers.has_news())) {
                let is_unlisted = !offers || self.routed.contains(&service);
                let header = QuotaReport { service: service.path().to_owned(), is_unlisted, ..QuotaReport::default() };
                self.report(&header, &mut peers, state, is_regular, now, &mut outbox);
                if !offers && state.serves_gateway() {
                    self.announce(&service, &header, &mut peers, now, &mut outbox);
                }
            }
            self.groups.insert(service, peers);
        }
        if is_regular {
            self.last_regular_round = self.ticks;
            let is_peer = |node: &NodeId| self.groups.values().any(|group| group.peers.contains_key(node));
            self.links.retain(|node, link| link.in_flight > 0 || is_peer(node));
        }
        if !outbox.is_empty() {
            self.last_round = self.ticks;
        }
        self.pack(outbox, now)
    }

    /// Finds the nodes that enforce the quota, and those that this one reaches.
    fn update_peers(&self, service: &ServiceName, group: &mut Enforcers, state: &mut State, now: Instant) {
        let this = self.quotas.this();
        for (node, _) in self.members.iter().filter(|(node, member)| **node != this && member.offers.contains(service))
        {
            group.peers.entry(*node).or_default().unlisted = None;
        }
        let is_outdated = std::mem::replace(&mut group.version, state.version) != state.version;
        let (mut lost, mut round_trip) = (Vec::new(), Duration::ZERO);
        group.peers.retain(|node, peer| {
            let (member, link) = (self.members.get(node), self.links.get(node));
            let reachable = member.filter(|member| member.is_up && !link.is_some_and(|link| link.is_silent(now)));
            let is_enforcing = |member: &Member| {
                member.offers.contains(service) || peer.unlisted.is_some_and(|heard| now < heard + UNLISTED_TIMEOUT)
            };
            // A node that is down keeps its part, until it has left or has returned without the service.
            let stays = member.is_some() && reachable.is_none_or(is_enforcing);
            let generation = reachable.filter(|_| stays).map(|member| member.generation);
            if generation.is_some() && (generation != peer.generation || is_outdated) {
                (peer.must_ask, peer.must_tell) = (true, true);
            }
            if std::mem::replace(&mut peer.generation, generation).is_some_and(|before| generation != Some(before)) {
                lost.push(*node);
            }
            round_trip =
                round_trip.max(link.filter(|_| generation.is_some()).map_or(Duration::ZERO, |link| link.round_trip));
            stays
        });
        if !lost.is_empty() {
            state.limits.iter_mut().for_each(|counters| counters.forget_rates(&lost));
        }
        state.group.all = 1 + group.peers.len();
        state.group.reachable = 1 + group.peers.values().filter(|peer| peer.generation.is_some()).count();
        state.group.report_delay = (round_trip + 2 * STEP).min(MAX_REPORT_DELAY).as_secs_f64();
    }

    /// Adds the report that all peers get, and the counts that single ones need.
    fn report(
        &self,
        header: &QuotaReport,
        group: &mut Enforcers,
        state: &mut State,
        is_regular: bool,
        now: Instant,
        outbox: &mut Outbox,
    ) {
        let report = due_counters(header, state, is_regular);
        let needs_keep_alive =
            header.is_unlisted && group.last_report.is_none_or(|last| now >= last + KEEP_ALIVE_INTERVAL);
        let report = (!report.limits.is_empty() || needs_keep_alive).then(|| Bytes::from(report.encode_to_vec()));
        if report.is_some() {
            group.last_report = Some(now);
        }
        let reachable: BTreeSet<NodeId> =
            group.peers.keys().copied().filter(|node| group.is_reachable(*node)).collect();
        for (node, peer) in
            group.peers.iter_mut().filter(|(node, _)| self.members.get(node).is_some_and(|one| one.is_up))
        {
            if peer.generation.is_none() {
                // Only a message shows that a silent member is reachable again.
                if self.links.get(node).is_some_and(|link| link.in_flight == 0) && is_regular {
                    outbox.entry(*node).or_default().push(header.encode_to_vec().into());
                }
                continue;
            }
            // Each reachable node sends its own counts.
            let counts = peer.next_counts(header, state, |of| of == *node || !reachable.contains(&of));
            for report in report.clone().into_iter().chain(counts) {
                outbox.entry(*node).or_default().push(report);
            }
        }
    }

    /// Nodes that only serve gateways are not in the catalog. Each tells all members that may be such a node.
    fn announce(
        &self,
        service: &ServiceName,
        header: &QuotaReport,
        group: &mut Enforcers,
        now: Instant,
        outbox: &mut Outbox,
    ) {
        let is_up = |node: &NodeId| self.members.get(node).is_some_and(|member| member.is_up);
        group.announced.retain(|node, at| now < *at + ANNOUNCE_INTERVAL && is_up(node));
        let is_new = |node: &NodeId| {
            *node != self.quotas.this() && !group.peers.contains_key(node) && !group.announced.contains_key(node)
        };
        let members = self
            .members
            .iter()
            .filter(|(node, member)| member.is_up && is_new(node) && member.may_run.matches(service));
        for node in members.map(|(node, _)| *node).take(MAX_ANNOUNCEMENTS).collect::<Vec<_>>() {
            group.announced.insert(node, now);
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
                messages
                    .push((node, QuotaReports { reports: waiting.drain(..count).collect() }.encode_to_vec().into()));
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
            Some(time) => (link.silent_since, link.round_trip) = (None, time.max((7 * link.round_trip + time) / 8)),
            None => self.on_lost(node),
        }
    }

    /// A count is sent only when it changes, so all are sent again.
    fn on_lost(&mut self, node: NodeId) {
        for group in self.groups.values_mut() {
            group.announced.remove(&node);
            group.peers.entry(node).and_modify(|peer| peer.must_tell = true);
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
        // The sender gets a request for its counts when it becomes a peer.
        let Some(member) = self.members.get(&from).filter(|_| from != self.quotas.this()) else { return Ok(()) };
        if !member.may_run.matches(&service) {
            return Err(RejectedReport::NotAllowed);
        }
        let (Some(group), Some(quota)) = (self.groups.get_mut(&service), self.quotas.limited(&service)) else {
            return Ok(());
        };
        if report.is_unlisted {
            group.peers.entry(from).or_default().unlisted = Some(now);
        }
        group.peers.entry(from).and_modify(|peer| peer.must_tell |= report.wants_counts);
        let (state, mut is_complete) = (&mut *quota.lock(), true);
        for LimitReport { limit, counters: reported } in report.limits {
            let Some(counters) = state.limits.iter_mut().find(|counters| counters.limit().id == limit) else {
                continue;
            };
            for counter in reported {
                is_complete &= counters.merge(from, report.sequence, counter, &state.group);
            }
        }
        if is_complete { Ok(()) } else { Err(RejectedReport::TableFull) }
    }
}

impl Enforcers {
    fn is_reachable(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.generation.is_some())
    }

    /// Does a peer wait for counts, or has this node none of its counts?
    fn has_news(&self) -> bool {
        self.peers.values().any(|peer| peer.generation.is_some() && (peer.must_ask || !peer.backlog.is_empty()))
    }
}

impl Peer {
    /// The request for its counts, and the next part of the counts that it needs: those of the nodes that `of` selects.
    fn next_counts(&mut self, header: &QuotaReport, state: &State, of: impl Fn(NodeId) -> bool) -> Vec<Bytes> {
        if self.backlog.is_empty() && std::mem::take(&mut self.must_tell) {
            let keys = state.limits.iter().flat_map(|one| one.counted_keys().map(|key| (one.limit().id, key)));
            self.backlog = keys.collect();
        }
        let wants_counts = std::mem::take(&mut self.must_ask);
        let (mut report, mut full) = (ReportBuilder::new(QuotaReport { wants_counts, ..header.clone() }), Vec::new());
        while full.is_empty()
            && let Some((limit, key)) = self.backlog.pop()
        {
            let counters = state.limits.iter().filter(|counters| counters.limit().id == limit);
            for part in counters.flat_map(|one| one.reported_counts(key, &of)) {
                if !report.add(limit, part) {
                    full.push(std::mem::replace(&mut report, ReportBuilder::new(header.clone())).report);
                }
            }
        }
        let rest = Some(report.report).filter(|report| report.wants_counts || !report.limits.is_empty());
        full.into_iter().chain(rest).map(|report| report.encode_to_vec().into()).collect()
    }
}

/// The counters that are due, largest change first.
fn due_counters(header: &QuotaReport, state: &mut State, is_regular: bool) -> QuotaReport {
    let mut due = Vec::new();
    for (index, counters) in state.limits.iter().enumerate() {
        due.extend(counters.due(is_regular, &state.group).map(|(priority, key)| (priority, index, key)));
    }
    due.sort_by(|a, b| b.0.total_cmp(&a.0));
    let mut report = ReportBuilder::new(QuotaReport { sequence: state.group.step, ..header.clone() });
    for (_, index, key) in due {
        let (limit, counter) = (state.limits[index].limit().id, state.limits[index].report(key, &state.group));
        if counter.is_some_and(|counter| !report.add(limit, counter)) {
            break;
        }
    }
    state.is_urgent = false;
    report.report
}

struct ReportBuilder {
    report: QuotaReport,
    size: usize,
}

impl ReportBuilder {
    const fn new(report: QuotaReport) -> Self {
        Self { report, size: 0 }
    }

    /// Returns whether there is room for another counter.
    fn add(&mut self, limit: u64, counter: CounterReport) -> bool {
        // With the tags and lengths around them.
        self.size += counter.encoded_len() + 3;
        if let Some(known) = self.report.limits.iter_mut().find(|known| known.limit == limit) {
            known.counters.push(counter);
        } else {
            self.size += 13;
            self.report.limits.push(LimitReport { limit, counters: vec![counter] });
        }
        self.size < MAX_REPORT_BYTES
    }
}
