//! The limits of one service on one node: decides on requests, and charges them.
//!
//! A limit is a *rate* (per second) or an *amount* (per longer window). An *audited* limit refuses nothing, and only
//! counts what it would refuse. A *gateway* is a proxy that asks through Envoy's rate limit service. A *step* is 50 ms.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use starling_proto::NodeId;
use starling_proto::mesh::v1::{LimitReport, QuotaUsage};

use crate::counters::{Counters, Group, QuotaResult, Slot, Verdict};
use crate::document::{Allotment, Limit, predecessors};
use crate::meter::{STEP, STEPS_PER_SECOND, Source};
use crate::request::Request;
use crate::window::WindowClock;

/// A node that no longer offers a service reports for this long after its last request.
const REQUEST_STEPS: u64 = 5 * STEPS_PER_SECOND;
/// A node enforces a quota for this long after a gateway has asked about it.
const GATEWAY_STEPS: u64 = 60 * STEPS_PER_SECOND;
/// Clients are told to return within this part of a window after its start, so that they do not all come at once.
const SPREAD_PART: u64 = 20;
const MAX_SPREAD_SECONDS: u64 = 60;
/// Clients are told to return after this time if the rest of their amount is withheld for unreachable nodes.
const WITHHELD_RETRY_SECONDS: u64 = 30;
/// Number of keys that are copied while requests wait for the lock.
const KEYS_PER_LOCK: usize = 128;
/// Field number of `SavedQuotas.limits`.
const SAVED_LIMITS_TAG: u32 = 2;

/// The state of a limit for one key.
#[derive(Debug, Clone)]
pub struct Status {
    /// The limit.
    pub limit: Arc<Limit>,
    /// Requests that it allows this key in each period.
    pub requests: u64,
    /// Requests that are left.
    pub remaining: u64,
    /// Seconds until the window ends; 1 for a rate.
    pub resets_in: u64,
    /// Seconds that the client should wait; `None` if this limit has not refused the request.
    pub retry_after: Option<u64>,
    /// The rest of the amount is withheld for nodes that are unreachable.
    pub is_withheld: bool,
}

/// Why a request is refused.
#[derive(Debug, Clone)]
pub enum Refusal {
    /// This limit is reached.
    OverLimit(Status),
    /// The header with this name has several values, and a limit counts by it.
    RepeatedHeader(String),
    /// This node needs the next reports of the others to decide. Only for a request that can wait.
    Undecided,
}

/// The result of all limits for a request that was charged.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// The audited limit that would have refused it.
    pub audited: Option<Arc<Limit>>,
    /// For the headers of its response: the limit with the least room, of those that ask for them.
    pub status: Option<Status>,
}

/// A request that all limits admit. It costs nothing unless it is committed. Holds the lock of its service.
#[derive(Debug)]
#[must_use = "a request counts when it is committed"]
pub struct Admission<'q> {
    state: MutexGuard<'q, State>,
    audited: Option<Arc<Limit>>,
}

impl Admission<'_> {
    /// Counts the request.
    pub fn commit(mut self) -> Receipt {
        self.state.commit();

        let state = &*self.state;
        let shown = state.shown.iter().filter_map(|(limit, slot)| state.enforced_status(*limit, *slot));
        Receipt { status: shown.min_by_key(|status| status.remaining), audited: self.audited }
    }
}

/// All limits of one service. It outlives changes of the documents.
#[derive(Debug)]
pub struct ServiceQuota {
    has_limits: AtomicBool,
    is_enforced: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
pub(crate) struct State {
    /// In the order in which they decide.
    pub(crate) limits: Vec<Counters>,
    pub(crate) group: Group,
    pub(crate) clock: WindowClock,
    /// Grows when the others must send their counts again.
    pub(crate) version: u64,
    pub(crate) is_urgent: bool,
    /// This node has just begun to enforce the quota, and others may have counts that it lacks.
    pub(crate) awaits_counts: bool,
    /// A route sends mirrored requests to this service.
    is_mirror: bool,
    next_step: Instant,
    /// From this time on, a request begins the next step itself. Otherwise a late tick of the exchange would cause
    /// refusals.
    overdue: Instant,
    busy_until: u64,
    gateway_until: u64,
    /// The counters of the current request.
    charges: Vec<Charge>,
    /// The counters of the current request whose limits have headers, each with the index of its limit.
    shown: Vec<(usize, Slot)>,
}

#[derive(Debug, Clone, Copy)]
struct Charge {
    /// Index in `State::limits`.
    limit: usize,
    slot: Slot,
    hits: u64,
    source: Source,
}

impl ServiceQuota {
    pub(crate) fn new(group: Group, clock: WindowClock, now: Instant) -> Self {
        let state = State {
            limits: Vec::new(),
            group,
            clock,
            version: 0,
            is_urgent: false,
            awaits_counts: true,
            is_mirror: false,
            next_step: now + STEP,
            overdue: now + 2 * STEP,
            busy_until: 0,
            gateway_until: 0,
            charges: Vec::new(),
            shown: Vec::new(),
        };
        Self { has_limits: AtomicBool::new(false), is_enforced: AtomicBool::new(false), state: Mutex::new(state) }
    }

    /// Without limits, all requests pass.
    #[inline]
    pub fn has_limits(&self) -> bool {
        self.has_limits.load(Relaxed)
    }

    /// Whether the service has a limit that is not only audited.
    pub fn is_enforced(&self) -> bool {
        self.is_enforced.load(Relaxed)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Replaces the limits. A limit that continues an earlier one keeps its counters. Returns the counts of removed limits.
    pub(crate) fn set_limits(&self, mut limits: Vec<Arc<Limit>>, is_mirror: bool, now: Instant) -> Vec<LimitReport> {
        // Enforced and narrower limits decide first. A request that one limit refuses is no demand for the next limit, so
        // a greedy caller takes nothing from the others.
        limits
            .sort_by_key(|limit| (limit.is_audited, limit.by.is_empty(), limit.selector.is_none(), !limit.is_amount()));

        let state = &mut *self.state.lock();
        state.advance(now);

        let known: Vec<_> = state.limits.iter().map(|counters| Arc::clone(counters.limit())).collect();
        let mut before: Vec<_> = state.limits.drain(..).map(Some).collect();
        for (predecessor, limit) in predecessors(&known, &limits).into_iter().zip(limits) {
            state.version += u64::from(predecessor.is_none_or(|index| known[index].id != limit.id));

            let kept = predecessor.and_then(|index| before[index].take());
            let mut counters = kept.unwrap_or_else(|| Counters::new(Arc::clone(&limit), &state.group));
            counters.set_limit(limit, &state.group);
            state.limits.push(counters);
        }

        state.is_mirror = is_mirror;
        self.has_limits.store(!state.limits.is_empty(), Relaxed);
        self.is_enforced.store(state.limits.iter().any(|counters| !counters.limit().is_audited), Relaxed);

        let counts = |counters: &Counters| {
            counters.counted_keys().filter_map(|key| counters.all_counts(key, &state.group)).collect()
        };
        before
            .iter()
            .flatten()
            .map(|removed| LimitReport { limit: removed.limit().id, counters: counts(removed) })
            .collect()
    }

    /// Appends the counts of all limits, as an encoded `SavedQuotas`. As messages, they would take several times the memory.
    pub(crate) fn encode_counts(&self, saved: &mut Vec<u8>) {
        let ids: Vec<_> = self.state.lock().limits.iter().map(|counters| counters.limit().id).collect();
        for limit in ids {
            let is_of_limit = |counters: &&Counters| counters.limit().id == limit;
            let keys: Vec<_> =
                self.state.lock().limits.iter().filter(is_of_limit).flat_map(Counters::counted_keys).collect();
            if keys.is_empty() {
                continue;
            }

            // Joined messages are read as one.
            let mut report = LimitReport { limit, counters: Vec::new() }.encode_to_vec();
            for keys in keys.chunks(KEYS_PER_LOCK) {
                let state = self.state.lock();
                let of_limit = state.limits.iter().find(is_of_limit);
                let counters = keys.iter().filter_map(|key| of_limit?.all_counts(*key, &state.group)).collect();
                MutexGuard::unlock_fair(state);

                report.extend(LimitReport { limit: 0, counters }.encode_to_vec());
            }
            prost::encoding::bytes::encode(SAVED_LIMITS_TAG, &report, saved);
        }
    }

    /// The use of all limits. `keys`: names of the keys to show; all if it is empty.
    pub fn usage(&self, keys: &[String], name_of: impl Fn(NodeId) -> String, now: Instant) -> QuotaUsage {
        let state = &mut *self.state.lock();
        state.advance(now);
        QuotaUsage {
            limits: state.limits.iter().map(|counters| counters.usage(keys, &name_of, &state.group)).collect(),
        }
    }

    /// Decides on a request of the mesh.
    pub fn check(&self, request: &Request<'_>, now: Instant) -> Result<Admission<'_>, Refusal> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.begin_request(now);
        state.busy_until = state.group.step + REQUEST_STEPS;

        // Mirrored requests skip all limits, but only if a route really mirrors to this service.
        let limits = if request.is_mirrored && state.is_mirror { 0 } else { state.limits.len() };
        for index in 0..limits {
            if !request.is_selected(state.limits[index].limit()) {
                continue;
            }
            if let Err(refusal) = state.decide(index, request) {
                let audited = match refusal {
                    Refusal::Undecided => None,
                    _ => state.on_refused(index),
                };
                // `audited` is set only if an audited limit refused, and the request then passes. Otherwise `?` returns
                // the refusal.
                return Ok(Admission { audited: Some(audited.ok_or(refusal)?), state: guard });
            }
        }
        Ok(Admission { state: guard, audited: None })
    }
}

impl State {
    fn begin_request(&mut self, now: Instant) {
        if now >= self.overdue {
            self.advance(now);
        }
        self.charges.clear();
        self.shown.clear();
    }

    pub(crate) fn begin_gateway_request(&mut self, now: Instant) {
        self.begin_request(now);
        self.gateway_until = self.group.step + GATEWAY_STEPS;
    }

    /// Begins the step that contains `now`, unless it has begun.
    pub(crate) fn advance(&mut self, now: Instant) {
        let Some(late) = now.checked_duration_since(self.next_step) else { return };
        let steps = u32::try_from(late.as_nanos() / STEP.as_nanos() + 1).unwrap_or(u32::MAX);
        self.next_step += STEP * steps;
        self.overdue = self.next_step + STEP;
        self.group.step += u64::from(steps);
        self.group.time = self.clock.time(now).as_secs();

        for counters in &mut self.limits {
            self.is_urgent |= counters.advance(steps.into(), &self.group);
        }
    }

    /// Checks a request of the mesh against one limit.
    #[inline]
    fn decide(&mut self, index: usize, request: &Request<'_>) -> Result<(), Refusal> {
        let counters = &mut self.limits[index];
        let slot = request.slot(counters).map_err(Refusal::RepeatedHeader)?;
        if counters.limit().has_headers {
            self.shown.push((index, slot));
        }
        if request.is_charged && counters.take_free_retry(slot) {
            return Ok(());
        }

        // An audited limit has no effect on requests, so it delays none.
        let can_wait = request.can_wait && counters.limit().is_amount() && !counters.limit().is_audited;
        if can_wait && self.awaits_counts && counters.remaining(slot) > 0 {
            return Err(Refusal::Undecided);
        }

        match self.offer(index, slot, 1, can_wait) {
            Verdict::Admit(_) => Ok(()),
            Verdict::Wait => Err(Refusal::Undecided),
            Verdict::Refuse => Err(Refusal::OverLimit(self.refusal(index, slot, 1))),
        }
    }

    /// Offers the current request to one limit, and notes its charge if that admits it.
    #[inline]
    pub(crate) fn offer(&mut self, index: usize, slot: Slot, hits: u64, can_wait: bool) -> Verdict {
        let verdict = self.limits[index].offer(slot, hits, can_wait, &self.group);
        if let Verdict::Admit(source) = verdict {
            self.charges.push(Charge { limit: index, slot, hits, source });
        }
        verdict
    }

    /// Counts a refusal. If its limit is audited, returns it; the request then costs nothing in any audited limit.
    pub(crate) fn on_refused(&mut self, index: usize) -> Option<Arc<Limit>> {
        self.limits[index].count_refusal();
        self.charges.retain(|charge| !self.limits[charge.limit].limit().is_audited);
        Some(self.limits[index].limit()).filter(|limit| limit.is_audited).cloned()
    }

    pub(crate) fn commit(&mut self) {
        for Charge { limit, slot, hits, source } in &self.charges {
            self.limits[*limit].commit(*slot, *hits, *source);
        }
    }

    fn status(&self, index: usize, slot: Slot) -> Status {
        let counters = &self.limits[index];
        Status {
            limit: Arc::clone(counters.limit()),
            requests: counters.requests(slot),
            remaining: counters.remaining(slot),
            resets_in: counters.resets_in(&self.group),
            retry_after: None,
            is_withheld: false,
        }
    }

    /// The status of a key; `None` if the limit is audited or the key is exempt.
    pub(crate) fn enforced_status(&self, index: usize, slot: Slot) -> Option<Status> {
        let status = self.status(index, slot);
        (!status.limit.is_audited && status.requests != Allotment::UNLIMITED.requests).then_some(status)
    }

    #[cold]
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "less than a minute")]
    pub(crate) fn refusal(&self, index: usize, slot: Slot, hits: u64) -> Status {
        let status = self.status(index, slot);
        if !status.limit.is_amount() {
            return Status { remaining: 0, retry_after: Some(1), ..status };
        }
        if status.remaining >= hits.max(1) {
            // Only the share of this node is used up, for a moment.
            return Status { retry_after: Some(1), ..status };
        }

        let is_withheld = self.limits[index].unused(slot) >= hits.max(1);
        let wait = if is_withheld { status.resets_in.min(WITHHELD_RETRY_SECONDS) } else { status.resets_in };
        let spread = (status.limit.per.seconds() / SPREAD_PART).min(MAX_SPREAD_SECONDS) + 1;
        let random = self.group.random(self.limits[index].result(QuotaResult::Refused));
        Status { retry_after: Some(wait + (random * spread as f64) as u64), is_withheld, ..status }
    }

    /// Whether the service has an amount: a limit whose counts last for a window.
    pub(crate) fn has_amounts(&self) -> bool {
        self.limits.iter().any(|counters| counters.limit().is_amount())
    }

    pub(crate) fn has_counts(&self) -> bool {
        self.limits.iter().any(|counters| counters.counted_keys().next().is_some())
    }

    /// Whether a gateway has sent a request in the last minute.
    pub(crate) const fn serves_gateway(&self) -> bool {
        self.group.step < self.gateway_until
    }

    /// Whether this node has recently decided on a request of the mesh or of a gateway.
    pub(crate) const fn is_busy(&self) -> bool {
        self.group.step < self.busy_until || self.serves_gateway()
    }
}
