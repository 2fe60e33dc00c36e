//! The counters of one limit on one node: one for each key, with the counts of all nodes in the current window.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::quality::FixedState;
use starling_proto::mesh::v1::{CounterReport, CounterUsage, LimitUsage, NodeUsage, QuotaCount};
use starling_proto::{IndexMap, NodeId, ServiceName, labels};

use crate::document::Limit;
use crate::key::{self, ALL, MISSING, OTHER};
use crate::meter::{Budget, Meter, Remote, STEPS_PER_SECOND, min_reported};

/// Maximum number of keys of one limit on a node. Further ones share one counter.
pub const MAX_COUNTERS: usize = 10_000;
/// Maximum number of counts of one limit: keys times nodes, 32 bytes each. Further ones of other nodes are dropped.
const MAX_COUNTS: usize = 1_000_000;
/// The same for one key: the nodes that have served it in one window.
const MAX_COUNTS_PER_KEY: usize = 10_000;
/// Maximum number of counts in one entry of a report, about 35 bytes each.
const MAX_COUNTS_PER_PART: usize = 512;
/// Maximum length of the name of a caller in a report, in bytes.
const MAX_CALLER_BYTES: usize = 260;
/// Maximum of the rates and counts in a report, so that sums cannot overflow.
const MAX_REPORTED: u64 = 1 << 42;
/// Maximum number of counters of one limit in the response for `starling usage`.
const MAX_USAGE_COUNTERS: usize = 100;
/// A key without a count is forgotten after this many idle seconds, if all its requests came within that time and the
/// table is half full.
const ONE_TIME_TTL: u64 = 60;
/// The same for all other keys, beyond one window. A key that has come back keeps its counter during a flood of invented values.
const REGULAR_TTL: u64 = 86_400;
/// Interval of the search for keys to forget.
const SWEEP_SECONDS: u64 = 10;
/// Keys that are far from their limit are reported in one of this many rounds.
const QUIET_ROUNDS: u64 = 5;

labels! {
    /// The result of a request, for one limit.
    pub enum QuotaResult {
        /// The request was counted.
        Allowed = "allowed",
        /// This limit refused it.
        Refused = "refused",
        /// This limit would have refused it, and is audited.
        WouldRefuse = "would-refuse",
    }
}

/// The time, and the nodes that enforce the quotas of a service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Group {
    pub(crate) this: NodeId,
    pub(crate) seed: u64,
    pub(crate) step: u64,
    /// Unix seconds.
    pub(crate) time: u64,
    /// Numbers of nodes, this one included.
    pub(crate) reachable: usize,
    pub(crate) all: usize,
    /// Steps between two regular rounds of reports.
    pub(crate) round_steps: u64,
    /// Time until an urgent report has reached the others, in seconds.
    pub(crate) report_delay: f64,
}

impl Group {
    /// A random number from 0 to 1, for each step and `input`.
    pub(crate) fn random(&self, input: u64) -> f64 {
        FixedState::with_seed(self.seed).hash_one((self.step, input)) as f64 / u64::MAX as f64
    }
}

#[derive(Debug, Clone, Copy)]
struct Count {
    node: NodeId,
    window_end: u64,
    used: u64,
}

#[derive(Debug, Default)]
struct Counter {
    /// Empty unless the limit counts by caller.
    caller: Box<str>,
    meter: Option<Box<Meter>>,
    /// Counts of this window, and those of the next one from nodes whose clock is ahead. Without `unreported`.
    counts: Vec<Count>,
    /// Requests of this node since its count was last updated.
    unreported: u64,
    /// Sum of all counts of this window, with `unreported`.
    used: u64,
    /// Value of `used` when the side of this node last had the whole limit.
    used_before_partition: u64,
    /// Times of the first and the last activity, in Unix seconds.
    first_seen: u64,
    last_seen: u64,
}

impl Counter {
    fn position(&self, node: NodeId, window_end: u64) -> Result<usize, usize> {
        self.counts.binary_search_by_key(&(node, window_end), |count| (count.node, count.window_end))
    }

    fn count_mut(&mut self, node: NodeId, window_end: u64) -> &mut u64 {
        let index = self.position(node, window_end).unwrap_or_else(|index| {
            self.counts.reserve_exact(1);
            self.counts.insert(index, Count { node, window_end, used: 0 });
            index
        });
        &mut self.counts[index].used
    }

    /// All counts, with the current one of this node.
    fn counts(&self, this: NodeId, window_end: u64) -> impl Iterator<Item = Count> {
        let is_own = move |count: &Count| (count.node, count.window_end) == (this, window_end);
        let own = self.counts.iter().copied().find(is_own).map_or(0, |count| count.used) + self.unreported;
        let own = (own > 0).then_some(Count { node: this, window_end, used: own });
        self.counts.iter().copied().filter(move |count| !is_own(count)).chain(own)
    }

    fn to_report(&self, key: u64, counts: impl Iterator<Item = Count>) -> CounterReport {
        let counts =
            counts.map(|Count { node, window_end, used }| QuotaCount { node: node.to_bytes(), window_end, used });
        CounterReport { key, caller: self.caller.to_string(), counts: counts.collect(), ..CounterReport::default() }
    }
}

/// The limit as it applies now.
#[derive(Debug)]
struct Terms {
    limit: Arc<Limit>,
    /// Part of the limit for this side of a partition.
    part: f64,
    /// Unix seconds; 0 for a rate.
    window_end: u64,
}

impl Terms {
    /// The rest of the amount. Each side of a partition gets its part of what was left before.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a part of an amount")]
    fn left(&self, counter: &Counter) -> u64 {
        let requests = self.limit.requests;
        let withheld = requests.saturating_sub(counter.used_before_partition) as f64 * (1.0 - self.part);
        requests.saturating_sub(withheld as u64).saturating_sub(counter.used)
    }

    fn budget(&self, counter: &Counter) -> Budget {
        if self.limit.is_amount() {
            Budget::Amount(self.left(counter))
        } else {
            Budget::Rate(self.limit.requests as f64 * self.part)
        }
    }

    fn plan(&self, counter: &mut Counter, group: &Group) {
        let budget = self.budget(counter);
        if let Some(meter) = &mut counter.meter {
            meter.plan(budget, group.reachable, group.report_delay);
        }
    }

    /// The demand to report, and whether the key is close enough to its limit to be reported in every round.
    fn demand(&self, counter: &Counter, meter: &Meter, group: &Group) -> (f64, bool) {
        let [demand, ..] = meter.rates();
        match self.budget(counter) {
            Budget::Rate(limit) if demand < min_reported(limit, group.reachable as f64) => (0.0, false),
            Budget::Rate(limit) => (demand, meter.total_demand() >= limit / 2.0),
            Budget::Amount(left) => (demand, left > 0 && 2.0 * meter.total_demand() >= left as f64),
        }
    }

    /// Must the others know of this key before the next regular round?
    fn is_urgent(&self, counter: &Counter, meter: &Meter, group: &Group) -> bool {
        if self.limit.is_amount() {
            counter.unreported > 0 && 2.0 * meter.total_demand() >= self.left(counter) as f64
        } else {
            meter.has_jumped() && self.demand(counter, meter, group).0 > 0.0
        }
    }
}

/// The position of a counter in its limit. Valid until the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot(usize);

/// A limit with its counters.
#[derive(Debug)]
pub(crate) struct Counters {
    terms: Terms,
    by_key: IndexMap<u64, Counter>,
    /// The counters of calling services, if the limit counts by caller alone. Spares their requests the hash of the key.
    by_service: IndexMap<ServiceName, Slot>,
    /// The keys that have a meter.
    active: Vec<u64>,
    /// Number of entries in all `Counter::counts`, about.
    counts: usize,
    /// Time of the last search for keys to forget, in Unix seconds.
    last_sweep: u64,
    results: [u64; QuotaResult::ALL.len()],
}

impl Counters {
    pub(crate) fn new(limit: Arc<Limit>, group: &Group) -> Self {
        let window_end = if limit.is_amount() { limit.per.window_end(group.time) } else { 0 };
        let terms = Terms { part: limit.partition.part(group.reachable, group.all), limit, window_end };
        let (by_key, by_service) = (IndexMap::default(), IndexMap::default());
        Self { terms, by_key, by_service, active: Vec::new(), counts: 0, last_sweep: 0, results: [0; 3] }
    }

    pub(crate) const fn limit(&self) -> &Arc<Limit> {
        &self.terms.limit
    }

    /// Takes a new version of the same limit. It applies at once to what was used.
    pub(crate) fn set_limit(&mut self, limit: Arc<Limit>, group: &Group) {
        self.terms.limit = limit;
        self.by_key.values_mut().for_each(|counter| self.terms.plan(counter, group));
    }

    /// Finds or adds a counter; `None` if there is no room.
    fn entry(&mut self, key: u64, caller: impl FnOnce() -> String, group: &Group) -> Option<Slot> {
        if let Some(index) = self.by_key.get_index_of(&key) {
            return Some(Slot(index));
        }
        (self.by_key.len() < MAX_COUNTERS || key <= MISSING).then(|| self.add(key, caller(), group))
    }

    #[cold]
    fn add(&mut self, key: u64, caller: String, group: &Group) -> Slot {
        let (first_seen, last_seen) = (group.time, group.time);
        let new = Counter { caller: caller.into(), first_seen, last_seen, ..Counter::default() };
        Slot(self.by_key.insert_full(key, new).0)
    }

    /// The counter of a key, or the shared one if there is no room. `caller`: the name of the caller.
    #[inline]
    pub(crate) fn slot(&mut self, key: u64, caller: impl FnOnce() -> String, group: &Group) -> Slot {
        let is_by_caller = self.terms.limit.is_by_caller();
        let own = self.entry(key, || if is_by_caller { caller() } else { String::new() }, group);
        own.or_else(|| self.entry(OTHER, String::new, group)).expect("the shared counter always has room")
    }

    /// The same for a calling service, in a limit that counts by caller alone.
    #[inline]
    pub(crate) fn slot_of_service(&mut self, service: &ServiceName, group: &Group) -> Slot {
        self.by_service.get(service).copied().unwrap_or_else(|| self.add_service(service, group))
    }

    #[cold]
    fn add_service(&mut self, service: &ServiceName, group: &Group) -> Slot {
        let key = self.terms.limit.key(|_| service.path().as_bytes());
        let slot = self.slot(key, || service.to_string(), group);
        if self.by_key.contains_key(&key) {
            self.by_service.insert(service.clone(), slot);
        }
        slot
    }

    /// Gives a counter its meter.
    #[cold]
    fn activate(&mut self, slot: Slot, group: &Group) {
        if let Some((key, counter)) = self.by_key.get_index_mut(slot.0).filter(|(_, counter)| counter.meter.is_none()) {
            counter.meter = Some(Box::new(Meter::new(group.random(*key), group.step)));
            self.terms.plan(counter, group);
            self.active.push(*key);
        }
    }

    /// Counts a request as demand. Returns true if this limit admits it.
    #[inline]
    pub(crate) fn offer(&mut self, slot: Slot, hits: u64, group: &Group) -> bool {
        if self.by_key[slot.0].meter.is_none() {
            self.activate(slot, group);
        }
        let counter = &mut self.by_key[slot.0];
        let Some(meter) = &mut counter.meter else { return false };
        let has_room = hits <= self.terms.limit.requests.saturating_sub(counter.used);
        // A request that can never pass must not lower the odds of others by its weight.
        let hits = if has_room { hits } else { 1 };
        let is_admitted = meter.offer(hits) && has_room;
        if !is_admitted {
            meter.on_refused(hits);
        }
        is_admitted
    }

    /// Counts a request that all limits have admitted.
    #[inline]
    pub(crate) fn commit(&mut self, slot: Slot, hits: u64) {
        let counter = &mut self.by_key[slot.0];
        if let Some(meter) = &mut counter.meter {
            meter.on_admitted(hits);
        }
        if self.terms.limit.is_amount() {
            counter.unreported += hits;
            counter.used += hits;
        }
        self.results[QuotaResult::Allowed as usize] += 1;
    }

    pub(crate) fn count_refusal(&mut self) {
        let result = if self.terms.limit.is_audited { QuotaResult::WouldRefuse } else { QuotaResult::Refused };
        self.results[result as usize] += 1;
    }

    pub(crate) const fn result(&self, result: QuotaResult) -> u64 {
        self.results[result as usize]
    }

    /// Requests that a counter has left, in this second or window.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounds down")]
    pub(crate) fn remaining(&self, slot: Slot) -> u64 {
        self.terms.limit.requests.saturating_sub(self.use_of(&self.by_key[slot.0]) as u64)
    }

    fn use_of(&self, counter: &Counter) -> f64 {
        match &counter.meter {
            Some(meter) if !self.terms.limit.is_amount() => meter.total_admitted(),
            _ => counter.used as f64,
        }
    }

    /// The part of the limit that the busiest key uses.
    pub(crate) fn used_ratio(&self) -> f64 {
        let most = self.by_key.values().map(|counter| self.use_of(counter)).fold(0.0, f64::max);
        if self.terms.limit.requests == 0 { 1.0 } else { most / self.terms.limit.requests as f64 }
    }

    /// The part of the limit for this side of a partition.
    pub(crate) const fn part(&self) -> f64 {
        self.terms.part
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Seconds until the window ends; 1 for a rate.
    pub(crate) fn resets_in(&self, group: &Group) -> u64 {
        self.terms.window_end.saturating_sub(group.time).max(1)
    }

    /// Begins the step of `group`, `steps` after the last one. Returns whether a report is urgent.
    pub(crate) fn advance(&mut self, steps: u64, group: &Group) -> bool {
        self.follow_window(group);
        let part = self.terms.limit.partition.part(group.reachable, group.all);
        if part < 1.0 && self.terms.part >= 1.0 {
            self.by_key.values_mut().for_each(|counter| counter.used_before_partition = counter.used);
        }
        self.terms.part = part;
        let max_age = 2 * QUIET_ROUNDS * group.round_steps + 3 * STEPS_PER_SECOND;
        let mut is_urgent = false;
        self.active.retain(|key| {
            let Some(counter) = self.by_key.get_mut(key) else { return false };
            let Some(mut meter) = counter.meter.take() else { return false };
            meter.advance(steps);
            meter.retain_remotes(|remote| group.step < remote.step + max_age);
            counter.last_seen = group.time;
            if meter.is_idle() && counter.unreported == 0 {
                return false;
            }
            meter.plan(self.terms.budget(counter), group.reachable, group.report_delay);
            is_urgent |= self.terms.is_urgent(counter, &meter, group);
            counter.meter = Some(meter);
            true
        });
        if group.time.abs_diff(self.last_sweep) >= SWEEP_SECONDS {
            self.last_sweep = group.time;
            self.sweep(group.time);
        }
        is_urgent
    }

    fn follow_window(&mut self, group: &Group) {
        let per = self.terms.limit.per;
        let is_current = group.time < self.terms.window_end && self.terms.window_end - group.time <= per.seconds();
        if !self.terms.limit.is_amount() || is_current {
            return;
        }
        let window_end = per.window_end(group.time);
        self.terms.window_end = window_end;
        for counter in self.by_key.values_mut() {
            counter.counts.retain(|count| count.window_end == window_end);
            counter.used = counter.counts.iter().map(|count| count.used).sum();
            (counter.unreported, counter.used_before_partition) = (0, 0);
        }
    }

    /// Forgets idle keys. A key with a count stays, or its amount would begin anew.
    fn sweep(&mut self, time: u64) {
        let regular_ttl = REGULAR_TTL + self.terms.limit.per.seconds();
        let has_room = self.by_key.len() < MAX_COUNTERS / 2;
        self.by_key.retain(|_, counter| {
            let is_regular = counter.last_seen.saturating_sub(counter.first_seen) > ONE_TIME_TTL;
            let ttl = if is_regular || has_room { regular_ttl } else { ONE_TIME_TTL };
            counter.meter.is_some() || !counter.counts.is_empty() || time < counter.last_seen + ttl
        });
        self.by_service.clear();
        self.counts = self.by_key.values().map(|counter| counter.counts.len()).sum();
    }

    /// Drops the rates of nodes that are unreachable or have restarted. Their counts stay.
    pub(crate) fn forget_rates(&mut self, nodes: &[NodeId]) {
        for meter in self.by_key.values_mut().filter_map(|counter| counter.meter.as_mut()) {
            meter.retain_remotes(|remote| !nodes.contains(&remote.node));
        }
    }

    /// The keys that are due in this round, each with its priority: the size of its change, and its time of waiting.
    pub(crate) fn due(&self, is_regular: bool, group: &Group) -> impl Iterator<Item = (f64, u64)> {
        self.active.iter().filter_map(move |key| {
            let counter = self.by_key.get(key)?;
            let meter = counter.meter.as_ref()?;
            let ((demand, is_close), (reported, step)) = (self.terms.demand(counter, meter, group), meter.reported());
            let age = group.step - step;
            let has_rates = (demand > 0.0 || reported > 0.0) && (is_close || age >= QUIET_ROUNDS * group.round_steps);
            let is_due =
                self.terms.is_urgent(counter, meter, group) || (is_regular && (has_rates || counter.unreported > 0));
            let change = (demand - reported).abs() + counter.unreported as f64;
            let scale = if self.terms.limit.is_amount() { self.terms.left(counter) } else { self.terms.limit.requests };
            is_due.then(|| ((change / scale.max(1) as f64).min(1.0) + age as f64 / 100.0, *key))
        })
    }

    /// The rates and the own count of a key, which then count as reported.
    #[allow(clippy::cast_possible_truncation, reason = "24 bits are enough for a rate")]
    pub(crate) fn report(&mut self, key: u64, group: &Group) -> Option<CounterReport> {
        let (counter, window_end) = (self.by_key.get_mut(&key)?, self.terms.window_end);
        let (demand, _) = self.terms.demand(counter, counter.meter.as_ref()?, group);
        let mut counts = Vec::new();
        if counter.unreported > 0 {
            let added = std::mem::take(&mut counter.unreported);
            let own = counter.count_mut(group.this, window_end);
            *own += added;
            counts.push(QuotaCount { node: Bytes::new(), window_end, used: *own });
        }
        let meter = counter.meter.as_mut()?;
        meter.on_reported(demand, group.step);
        let (demand, admitted) = (Some(demand as f32), meter.rates()[1] as f32);
        Some(CounterReport { key, caller: counter.caller.to_string(), demand, admitted, counts })
    }

    /// The keys that have counts.
    pub(crate) fn counted_keys(&self) -> impl Iterator<Item = u64> {
        let has_counts = |counter: &Counter| counter.unreported > 0 || !counter.counts.is_empty();
        self.by_key.iter().filter(move |(_, counter)| has_counts(counter)).map(|(key, _)| *key)
    }

    /// The counts of a key for the chosen nodes, in parts of at most [`MAX_COUNTS_PER_PART`]. Without unreported requests: a
    /// peer could send them back, and they would count twice.
    pub(crate) fn reported_counts(&self, key: u64, of: impl Fn(NodeId) -> bool) -> Vec<CounterReport> {
        let Some(counter) = self.by_key.get(&key) else { return Vec::new() };
        let counts: Vec<_> = counter.counts.iter().copied().filter(|count| of(count.node)).collect();
        counts.chunks(MAX_COUNTS_PER_PART).map(|part| counter.to_report(key, part.iter().copied())).collect()
    }

    /// All counts of a key, for the disk.
    pub(crate) fn all_counts(&self, key: u64, group: &Group) -> Option<CounterReport> {
        let counter = self.by_key.get(&key)?;
        Some(counter.to_report(key, counter.counts(group.this, self.terms.window_end)))
    }

    /// Merges the report of a node, or saved counts. Returns false if something was dropped for lack of room.
    pub(crate) fn merge(&mut self, from: NodeId, sequence: u64, report: CounterReport, group: &Group) -> bool {
        let CounterReport { key, caller, demand, admitted, counts } = report;
        let (current, per) = (self.terms.window_end, self.terms.limit.per);
        let is_kept = |end: u64| current > 0 && (end == current || end == per.window_end(current));
        let counts: Vec<_> = counts.into_iter().filter(|count| is_kept(count.window_end) && count.used > 0).collect();
        // `min` and `max` ignore NaN.
        let rate = |rate: f32| f64::from(rate.max(0.0)).min(MAX_REPORTED as f64);
        let remote = demand.map(|demand| Remote {
            node: from,
            demand: rate(demand),
            admitted: rate(admitted),
            sequence,
            step: group.step,
        });
        if counts.is_empty() && remote.is_none_or(|remote| remote.demand == 0.0) && !self.by_key.contains_key(&key) {
            return true;
        }
        let mut room = MAX_COUNTS.saturating_sub(self.counts);
        let caller = || if caller.len() <= MAX_CALLER_BYTES { caller } else { String::new() };
        let Some(slot) = self.entry(key, caller, group) else { return false };
        let counter = &mut self.by_key[slot.0];
        let (before, mut is_complete) = (counter.counts.len(), true);
        for QuotaCount { node, window_end, used } in counts {
            let Ok(node) = (if node.is_empty() { Ok(from) } else { NodeId::try_from(&node[..]) }) else { continue };
            if (room == 0 || counter.counts.len() >= MAX_COUNTS_PER_KEY) && counter.position(node, window_end).is_err()
            {
                is_complete = false;
                continue;
            }
            let known = counter.count_mut(node, window_end);
            let added = used.min(MAX_REPORTED).saturating_sub(*known);
            room = room.saturating_sub((*known == 0).into());
            *known += added;
            counter.used += if window_end == current { added } else { 0 };
        }
        self.counts += counter.counts.len() - before;
        if let Some(remote) = remote {
            self.activate(slot, group);
            if let Some(meter) = &mut self.by_key[slot.0].meter {
                meter.on_report(remote);
            }
        }
        is_complete
    }

    /// Counts from before the start were used before the current partition, if there is one.
    pub(crate) fn on_restored(&mut self) {
        self.by_key.values_mut().for_each(|counter| counter.used_before_partition = counter.used);
    }

    /// The busiest keys of those with these names, or of all, and the figures of each node.
    #[allow(clippy::cast_possible_truncation, reason = "24 bits are enough for a rate")]
    pub(crate) fn usage(&self, names: &[String], name_of: impl Fn(NodeId) -> String, group: &Group) -> LimitUsage {
        let (Terms { limit, part, window_end }, mut nodes) = (&self.terms, BTreeMap::<NodeId, (f64, u64)>::new());
        let mut counters = Vec::new();
        for (key, counter) in self.by_key.iter().filter(|(_, counter)| counter.meter.is_some() || counter.used > 0) {
            if !names.is_empty() && *key != ALL && !names.contains(&key::name(*key, &counter.caller)) {
                continue;
            }
            let [demand, admitted, refused] = counter.meter.as_ref().map_or([0.0; 3], |meter| meter.rates());
            let remotes = counter.meter.iter().flat_map(|meter| meter.remotes()).map(|one| (one.node, one.demand));
            for (node, demand) in remotes.chain((demand > 0.0).then_some((group.this, demand))) {
                nodes.entry(node).or_default().0 += demand;
            }
            for count in counter.counts(group.this, *window_end).filter(|count| count.window_end == *window_end) {
                nodes.entry(count.node).or_default().1 += count.used;
            }
            let (admitted, refused) = (admitted as f32, refused as f32);
            counters.push(CounterUsage { key: *key, name: String::new(), admitted, refused, used: counter.used });
        }
        let all_counters = counters.len() as u64;
        counters
            .sort_by(|a, b| b.used.cmp(&a.used).then((b.admitted + b.refused).total_cmp(&(a.admitted + a.refused))));
        counters.truncate(MAX_USAGE_COUNTERS);
        for counter in &mut counters {
            counter.name = key::name(counter.key, &self.by_key[&counter.key].caller);
        }
        let node = |(node, (demand, used)): (NodeId, (f64, u64))| NodeUsage {
            name: name_of(node),
            demand: demand as f32,
            used,
        };
        LimitUsage {
            limit: limit.id,
            quota: limit.quota.clone(),
            name: limit.name.clone(),
            requests: limit.requests,
            per: limit.per.to_string(),
            is_audited: limit.is_audited,
            resets_in: if limit.is_amount() { self.resets_in(group) } else { 0 },
            all_counters,
            counters,
            nodes: nodes.into_iter().map(node).collect(),
            part: *part as f32,
        }
    }
}
