//! The counters of one limit on one node: one for each key, with the counts of all nodes in the current window.
//!
//! A limit is a *rate* (per second) or an *amount* (per longer window). A *key* is the hash of the request values that
//! the limit counts by. A key with recent requests has a *meter*, which tracks its *demand*: the request rate, refused
//! requests included. A *step* is 50 ms, and a *round* is one sending of reports to the other nodes. `hits` is the number
//! of requests that a request counts as.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher as _;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::quality::FixedState;
use starling_proto::mesh::v1::{CounterReport, CounterUsage, LimitUsage, NodeUsage, QuotaCount};
use starling_proto::{IndexMap, NodeId, ServiceName, labels};

use crate::counter::{Count, Counter};
use crate::document::Limit;
use crate::key::{self, ALL, MISSING};
use crate::meter::{Meter, Remote, STEPS_PER_SECOND, Source};
use crate::terms::{Terms, is_urgent, reported_demand};

/// Maximum number of keys of one limit on a node. Beyond it, the least used keys are forgotten.
pub const MAX_COUNTERS: usize = 100_000;
/// Number of keys that are kept after [`MAX_COUNTERS`] was exceeded, so that the search for the least used keys is rare.
const KEPT_COUNTERS: usize = MAX_COUNTERS / 10 * 9;
/// Maximum number of counts of one limit: keys times nodes, 32 bytes each. Further ones of other nodes are dropped.
const MAX_COUNTS: usize = 1_000_000;
/// Maximum number of counts of one key: the nodes that have served it in one window.
const MAX_COUNTS_PER_KEY: usize = 10_000;
/// Maximum number of counts in one entry of a report, about 35 bytes each.
const MAX_COUNTS_PER_PART: usize = 512;
/// Maximum length of the name of a caller in a report, in bytes.
const MAX_CALLER_BYTES: usize = 260;
/// Maximum of the rates and counts in a report, so that sums cannot overflow.
const MAX_REPORTED: u64 = 1 << 42;
/// Maximum number of counters of one limit in the response for `starling usage`.
const MAX_USAGE_COUNTERS: usize = 100;
/// Maximum number of meters of an amount up to which a report of another node may start a new meter.
const MAX_WATCHED: usize = 5_000;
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

/// The decision of one limit on a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Admit(Source),
    /// Part of the amount is left, but this node has used its share of it until the next reports.
    Wait,
    Refuse,
}

/// The position of a counter in its limit. Valid until the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot(usize);

/// A limit with its counters.
#[derive(Debug)]
pub(crate) struct Counters {
    terms: Terms,
    by_key: IndexMap<u64, Counter>,
    /// The names of the keys, if the limit counts by caller alone.
    callers: HashMap<u64, Box<str>>,
    /// The counters of calling services, if the limit counts by caller alone. Spares their requests the hash of the key.
    by_service: IndexMap<ServiceName, Slot>,
    /// The keys that have a meter.
    active: Vec<u64>,
    /// Approximate number of entries in all `Counter::counts`.
    counts: usize,
    /// Time of the last search for keys to forget, in Unix seconds.
    last_sweep: u64,
    /// Number of keys whose counts of this window were forgotten for lack of room.
    forgotten: usize,
    /// A gateway has asked without hits, so it reports the cost of its requests after their responses.
    pub(crate) is_postpaid: bool,
    results: [u64; QuotaResult::ALL.len()],
}

impl Counters {
    pub(crate) fn new(limit: Arc<Limit>, group: &Group) -> Self {
        let window_end = if limit.is_amount() { limit.per.window_end(group.time) } else { 0 };
        let terms = Terms { part: limit.partition.part(group.reachable, group.all), limit, window_end };
        Self {
            terms,
            by_key: IndexMap::default(),
            callers: HashMap::new(),
            by_service: IndexMap::default(),
            active: Vec::new(),
            counts: 0,
            last_sweep: 0,
            forgotten: 0,
            is_postpaid: false,
            results: [0; 3],
        }
    }

    pub(crate) const fn limit(&self) -> &Arc<Limit> {
        &self.terms.limit
    }

    /// Takes a new version of the same limit. It applies at once, and earlier requests still count.
    pub(crate) fn set_limit(&mut self, limit: Arc<Limit>, group: &Group) {
        self.terms.limit = limit;
        self.by_key.iter_mut().for_each(|(key, counter)| self.terms.plan(*key, counter, group));
    }

    /// Finds or adds the counter of a key. `caller`: the name of the caller.
    #[inline]
    pub(crate) fn slot(&mut self, key: u64, caller: impl FnOnce() -> String) -> Slot {
        self.by_key.get_index_of(&key).map_or_else(|| self.add(key, caller), Slot)
    }

    #[cold]
    fn add(&mut self, key: u64, caller: impl FnOnce() -> String) -> Slot {
        if self.terms.limit.is_by_caller() {
            self.callers.insert(key, caller().into());
        }
        Slot(self.by_key.insert_full(key, Counter::default()).0)
    }

    /// Finds or adds the counter of a calling service, in a limit that counts by caller alone.
    #[inline]
    pub(crate) fn slot_of_service(&mut self, service: &ServiceName) -> Slot {
        self.by_service.get(service).copied().unwrap_or_else(|| self.add_service(service))
    }

    #[cold]
    fn add_service(&mut self, service: &ServiceName) -> Slot {
        let key = self.terms.limit.key(|_| service.path().as_bytes());
        let slot = self.slot(key, || service.to_string());
        self.by_service.insert(service.clone(), slot);
        slot
    }

    fn get(&self, slot: Slot) -> (u64, &Counter) {
        let (key, counter) = self.by_key.get_index(slot.0).expect("keys are removed only between steps");
        (*key, counter)
    }

    fn caller(&self, key: u64) -> &str {
        self.callers.get(&key).map_or("", |name| name)
    }

    /// Gives a counter its meter.
    #[cold]
    fn activate(&mut self, slot: Slot, group: &Group) {
        if let Some((key, counter)) = self.by_key.get_index_mut(slot.0).filter(|(_, counter)| counter.meter.is_none()) {
            counter.meter = Some(Box::new(Meter::new(group.random(*key), group.step)));
            self.terms.plan(*key, counter, group);
            self.active.push(*key);
        }
    }

    /// Counts a request as demand, and decides on it. `can_wait`: the request is offered again after [`Verdict::Wait`].
    #[inline]
    pub(crate) fn offer(&mut self, slot: Slot, hits: u64, can_wait: bool, group: &Group) -> Verdict {
        if self.by_key[slot.0].meter.is_none() {
            self.activate(slot, group);
        }

        let (key, counter) = self.get(slot);
        let is_amount = self.terms.limit.is_amount();
        let room = if is_amount { self.terms.left(key, counter) } else { self.terms.limit.allotment(key).burst };
        let has_room = hits.max(1) <= room;
        if is_amount && has_room && hits == 0 {
            return Verdict::Admit(Source::Allowance);
        }

        let Some(meter) = &mut self.by_key[slot.0].meter else { return Verdict::Refuse };
        // A request that can never pass must not lower the odds of others by its weight.
        let hits = if has_room { hits } else { 1 };
        match meter.offer(hits, can_wait) {
            Some(source) if has_room => Verdict::Admit(source),
            None if has_room && is_amount && can_wait => Verdict::Wait,
            _ => {
                meter.on_refused(hits);
                Verdict::Refuse
            }
        }
    }

    /// Counts a request that all limits have admitted.
    #[inline]
    pub(crate) fn commit(&mut self, slot: Slot, hits: u64, source: Source) {
        let hits = hits.min(MAX_REPORTED);
        let counter = &mut self.by_key[slot.0];
        if let Some(meter) = &mut counter.meter {
            meter.on_admitted(hits, source);
        }
        if self.terms.limit.is_amount() && counter.used < MAX_REPORTED {
            counter.unreported += hits;
            counter.used += hits;
        }
        self.results[QuotaResult::Allowed as usize] += 1;
    }

    /// Returns true, and counts a free retry, if a retry may pass without a charge. False for a rate, or if the key has
    /// had too many.
    pub(crate) fn take_free_retry(&mut self, slot: Slot) -> bool {
        let is_free = self.terms.limit.is_amount() && self.requests(slot) > 0 && self.get(slot).1.has_free_retry();
        self.by_key[slot.0].free_retries += u64::from(is_free);
        is_free
    }

    pub(crate) fn count_refusal(&mut self) {
        let result = if self.terms.limit.is_audited { QuotaResult::WouldRefuse } else { QuotaResult::Refused };
        self.results[result as usize] += 1;
    }

    pub(crate) const fn result(&self, result: QuotaResult) -> u64 {
        self.results[result as usize]
    }

    /// Requests that the limit allows a counter in each period.
    pub(crate) fn requests(&self, slot: Slot) -> u64 {
        self.terms.limit.allotment(self.get(slot).0).requests
    }

    /// Requests that a counter has left, in this second or window, and on this side of a partition.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounds down")]
    pub(crate) fn remaining(&self, slot: Slot) -> u64 {
        let (key, counter) = self.get(slot);
        if self.terms.limit.is_amount() {
            return self.terms.left(key, counter);
        }
        let reserve = counter.meter.as_ref().map_or(0, |meter| meter.reserve_left());
        self.requests(slot).saturating_sub(self.terms.use_of(counter) as u64).saturating_add(reserve)
    }

    /// Requests of an amount that a counter has not used, with those withheld for unreachable nodes.
    pub(crate) fn unused(&self, slot: Slot) -> u64 {
        self.requests(slot).saturating_sub(self.get(slot).1.used)
    }

    /// The part of its limit that the busiest key uses.
    pub(crate) fn used_ratio(&self) -> f64 {
        let ratio = |(key, counter): (&u64, &Counter)| match self.terms.limit.allotment(*key).requests {
            0 => 0.0,
            requests => self.terms.use_of(counter) / requests as f64,
        };
        if self.terms.limit.requests == 0 { 1.0 } else { self.by_key.iter().map(ratio).fold(0.0, f64::max) }
    }

    pub(crate) const fn forgotten(&self) -> usize {
        self.forgotten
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
        let mut has_urgent = false;
        self.active.retain(|key| {
            let Some(counter) = self.by_key.get_mut(key) else { return false };
            let Some(mut meter) = counter.meter.take() else { return false };
            meter.advance(steps);
            meter.retain_remotes(|remote| group.step < remote.step + max_age);
            if meter.is_idle() && counter.unreported == 0 {
                return false;
            }

            let budget = self.terms.budget(*key, counter);
            meter.plan(budget, group.reachable, group.report_delay);
            has_urgent |= is_urgent(budget, &meter, group);
            counter.meter = Some(meter);
            true
        });

        if group.time.abs_diff(self.last_sweep) >= SWEEP_SECONDS || self.by_key.len() > MAX_COUNTERS {
            self.last_sweep = group.time;
            self.sweep();
        }
        has_urgent
    }

    fn follow_window(&mut self, group: &Group) {
        let per = self.terms.limit.per;
        let is_current = group.time < self.terms.window_end && self.terms.window_end - group.time <= per.seconds();
        if !self.terms.limit.is_amount() || is_current {
            return;
        }
        let window_end = per.window_end(group.time);
        self.terms.window_end = window_end;
        self.forgotten = 0;
        self.by_key.values_mut().for_each(|counter| counter.begin_window(window_end));
    }

    /// Forgets idle keys. A key with a count stays while there is room, or its amount would begin anew.
    fn sweep(&mut self) {
        self.by_key.retain(|_, counter| counter.meter.is_some() || counter.has_counts());
        if self.by_key.len() > MAX_COUNTERS {
            self.forget_least_used();
        }

        if self.by_key.len() < self.by_key.capacity() / 4 {
            self.by_key.shrink_to_fit();
            self.active.shrink_to_fit();
        }
        self.callers.retain(|key, _| self.by_key.contains_key(key));
        self.by_service.clear();
        self.counts = self.by_key.values().map(|counter| counter.counts.len()).sum();
    }

    /// Forgets the least used keys, down to `KEPT_COUNTERS`. To reset a key's count in this way, a flood must send more
    /// requests than that key with each of 90,000 values.
    fn forget_least_used(&mut self) {
        let worth = |(key, counter): (&u64, &Counter)| {
            if *key <= MISSING || self.terms.limit.has_override(*key) { f64::MAX } else { self.terms.use_of(counter) }
        };
        let mut ranks: Vec<(f64, usize)> = self.by_key.iter().map(worth).zip(0..).collect();
        let excess = ranks.len() - KEPT_COUNTERS;
        ranks.select_nth_unstable_by(excess, |a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));

        let mut stays = vec![true; ranks.len()];
        for (_, index) in &ranks[..excess] {
            stays[*index] = false;
        }

        let mut stays = stays.into_iter();
        self.by_key.retain(|_, _| stays.next() == Some(true));
        self.active.retain(|key| self.by_key.contains_key(key));
        if self.terms.limit.is_amount() {
            self.forgotten += excess;
        }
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
            let budget = self.terms.budget(*key, counter);
            let (demand, is_close) = reported_demand(budget, meter, group);
            let (reported, step) = meter.reported();
            let age = group.step - step;

            let has_rates = (demand > 0.0 || reported > 0.0) && (is_close || age >= QUIET_ROUNDS * group.round_steps);
            let is_due = is_urgent(budget, meter, group) || (is_regular && (has_rates || counter.unreported > 0));
            let change = (demand - reported).abs() + counter.unreported as f64;
            let scale = self.terms.left(*key, counter).max(1) as f64;
            is_due.then(|| ((change / scale).min(1.0) + age as f64 / 100.0, *key))
        })
    }

    /// The rates and the own count of a key, which then count as reported.
    #[allow(clippy::cast_possible_truncation, reason = "24 bits are enough for a rate")]
    pub(crate) fn report(&mut self, key: u64, group: &Group) -> Option<CounterReport> {
        let caller = self.caller(key).to_owned();
        let counter = self.by_key.get_mut(&key)?;
        let window_end = self.terms.window_end;
        let (demand, _) = reported_demand(self.terms.budget(key, counter), counter.meter.as_ref()?, group);

        let mut counts = Vec::new();
        if counter.unreported > 0 {
            let added = std::mem::take(&mut counter.unreported);
            let own = counter.count_mut(group.this, window_end);
            *own += added;
            counts.push(QuotaCount { node: Bytes::new(), window_end, used: *own });
        }

        let meter = counter.meter.as_mut()?;
        meter.on_reported(demand, group.step);
        let admitted = meter.rates()[1] as f32;
        let last_second = (!self.terms.limit.is_amount()).then(|| meter.last_second() as f32);
        Some(CounterReport { key, caller, demand: Some(demand as f32), admitted, counts, last_second })
    }

    /// The keys that have counts.
    pub(crate) fn counted_keys(&self) -> impl Iterator<Item = u64> {
        self.by_key.iter().filter(|(_, counter)| counter.has_counts()).map(|(key, _)| *key)
    }

    fn counts_report(&self, key: u64, counts: impl Iterator<Item = Count>) -> CounterReport {
        let counts = counts.map(QuotaCount::from).collect();
        CounterReport { key, caller: self.caller(key).to_owned(), counts, ..CounterReport::default() }
    }

    /// The counts of a key for the chosen nodes, in parts of at most [`MAX_COUNTS_PER_PART`]. Without unreported requests: a
    /// peer could send them back, and they would count twice.
    pub(crate) fn reported_counts(&self, key: u64, of: impl Fn(NodeId) -> bool) -> Vec<CounterReport> {
        let Some(counter) = self.by_key.get(&key) else { return Vec::new() };
        let counts: Vec<_> = counter.counts.iter().copied().filter(|count| of(count.node)).collect();
        counts.chunks(MAX_COUNTS_PER_PART).map(|part| self.counts_report(key, part.iter().copied())).collect()
    }

    /// All counts of a key, for the disk.
    pub(crate) fn all_counts(&self, key: u64, group: &Group) -> Option<CounterReport> {
        let counter = self.by_key.get(&key)?;
        Some(self.counts_report(key, counter.current_counts(group.this, self.terms.window_end)))
    }

    /// Merges the report of a node, or saved counts. Returns false if something was dropped for lack of room.
    pub(crate) fn merge(&mut self, from: NodeId, sequence: u64, report: CounterReport, group: &Group) -> bool {
        let CounterReport { key, caller, demand, admitted, counts, last_second } = report;
        let current = self.terms.window_end;
        let per = self.terms.limit.per;
        let is_kept = |end: u64| current > 0 && (end == current || end == per.window_end(current));
        let counts: Vec<_> = counts.into_iter().filter(|count| is_kept(count.window_end) && count.used > 0).collect();

        // `min` and `max` ignore NaN.
        let rate = |rate: f32| f64::from(rate.max(0.0)).min(MAX_REPORTED as f64);
        let remote = demand.map(|demand| Remote {
            node: from,
            demand: rate(demand),
            admitted: rate(admitted),
            last_second: rate(last_second.unwrap_or(demand)),
            sequence,
            step: group.step,
        });
        if counts.is_empty() && remote.is_none_or(|remote| remote.demand == 0.0) && !self.by_key.contains_key(&key) {
            return true;
        }

        let mut room = MAX_COUNTS.saturating_sub(self.counts);
        let slot = self.slot(key, || if caller.len() <= MAX_CALLER_BYTES { caller } else { String::new() });
        let counter = &mut self.by_key[slot.0];
        let before = counter.counts.len();
        let mut is_complete = true;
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
            if window_end == current {
                counter.used += added;
            }
        }
        self.counts += counter.counts.len() - before;

        // The demand for an amount matters only where it is being used, and the meters of all other keys would fill the memory.
        let needs_meter =
            !self.terms.limit.is_amount() || self.by_key[slot.0].meter.is_some() || self.active.len() < MAX_WATCHED;
        if needs_meter && let Some(remote) = remote {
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

    /// The busiest keys, and the usage of each node. `names` restricts the keys, unless it is empty.
    #[allow(clippy::cast_possible_truncation, reason = "24 bits are enough for a rate")]
    pub(crate) fn usage(&self, names: &[String], name_of: impl Fn(NodeId) -> String, group: &Group) -> LimitUsage {
        let Terms { limit, part, window_end } = &self.terms;
        let mut nodes = BTreeMap::<NodeId, (f64, u64)>::new();
        let mut counters = Vec::new();
        for (key, counter) in self.by_key.iter().filter(|(_, counter)| counter.meter.is_some() || counter.used > 0) {
            if !names.is_empty() && *key != ALL && !names.contains(&key::name(*key, self.caller(*key))) {
                continue;
            }

            let [demand, admitted, refused] = counter.meter.as_ref().map_or([0.0; 3], |meter| meter.rates());
            let remotes =
                counter.meter.iter().flat_map(|meter| meter.remotes()).map(|remote| (remote.node, remote.demand));
            for (node, demand) in remotes.chain((demand > 0.0).then_some((group.this, demand))) {
                nodes.entry(node).or_default().0 += demand;
            }
            for count in counter.current_counts(group.this, *window_end).filter(|count| count.window_end == *window_end)
            {
                nodes.entry(count.node).or_default().1 += count.used;
            }

            let admitted = admitted as f32;
            let refused = refused as f32;
            let requests = limit.has_override(*key).then(|| limit.allotment(*key).requests);
            counters.push(CounterUsage {
                key: *key,
                name: String::new(),
                admitted,
                refused,
                used: counter.used,
                requests,
            });
        }

        let all_counters = counters.len() as u64;
        counters
            .sort_by(|a, b| b.used.cmp(&a.used).then((b.admitted + b.refused).total_cmp(&(a.admitted + a.refused))));
        counters.truncate(MAX_USAGE_COUNTERS);
        for counter in &mut counters {
            counter.name = key::name(counter.key, self.caller(counter.key));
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
