//! The limits of one service on one node: decides on requests of the mesh and of gateways.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use starling_policy::Caller;
use starling_proto::mesh::v1::{Header, LimitReport, QuotaUsage};
use starling_proto::path::comparable;
use starling_proto::{NodeId, ServiceName, ServicePatterns, SpiffeId};

use crate::counters::{Counters, Group, Slot};
use crate::document::{Limit, WindowClock};
use crate::key::{self, Attribute};
use crate::meter::{STEP, STEPS_PER_SECOND};

/// A node that no longer offers a service reports for this long after its last request.
const REQUEST_STEPS: u64 = 5 * STEPS_PER_SECOND;
/// A node enforces a quota for this long after a gateway has asked about it.
const GATEWAY_STEPS: u64 = 60 * STEPS_PER_SECOND;
/// Clients are told to return within this part of a window after its start, so that they do not all come at once.
const SPREAD_PART: u64 = 20;
const MAX_SPREAD_SECONDS: u64 = 60;
/// Number of keys that are copied while requests wait for the lock.
const KEYS_PER_LOCK: usize = 128;

/// A request or connection from a node of the mesh.
#[derive(Debug, Clone, Copy)]
pub struct Request<'r> {
    /// The calling service.
    pub caller: Caller<'r>,
    /// The calling node.
    pub node: &'r SpiffeId,
    /// Empty for TCP and UDP, like the target and the headers.
    pub method: &'r [u8],
    /// Path and query.
    pub target: &'r [u8],
    /// Names are in lower case.
    pub headers: &'r [Header],
    /// Port of the service.
    pub port: u16,
    /// The port that the client called, if a route has led it to another port of the same service. Limits for either apply.
    pub routed_from: Option<u16>,
    /// The calling node has made it for a mirror.
    pub is_mirrored: bool,
}

/// A descriptor of Envoy's rate limit service.
#[derive(Debug, Clone)]
pub struct Descriptor<'d> {
    /// Keys and values.
    pub entries: Vec<(&'d str, &'d [u8])>,
    /// The number of requests that it counts as; 0 only checks.
    pub hits: u64,
}

/// The state of a limit for one key.
#[derive(Debug, Clone)]
pub struct Status {
    /// The limit.
    pub limit: Arc<Limit>,
    /// Requests that are left.
    pub remaining: u64,
    /// Seconds until the window ends; 1 for a rate.
    pub resets_in: u64,
    /// Seconds that the client should wait; `None` if this limit has not refused the request.
    pub retry_after: Option<u64>,
}

/// Why a request is refused.
#[derive(Debug, Clone)]
pub enum Refusal {
    /// This limit is reached.
    OverLimit(Status),
    /// The header with this name has several values, and a limit counts by it.
    RepeatedHeader(String),
}

/// A request that all limits admit. It costs nothing unless it is committed. Holds the lock of its service.
#[derive(Debug)]
#[must_use = "a request counts when it is committed"]
pub struct Admission<'q> {
    state: MutexGuard<'q, State>,
    audited: Option<Arc<Limit>>,
}

impl Admission<'_> {
    /// Counts the request. Returns the audited limit that would have refused it.
    pub fn commit(mut self) -> Option<Arc<Limit>> {
        self.state.commit();
        self.audited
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
    /// A route sends mirrored requests to this service.
    is_mirror: bool,
    next_step: Instant,
    /// A request begins the next step from this time on, so that a busy thread of the exchange refuses nobody.
    overdue: Instant,
    busy_until: u64,
    gateway_until: u64,
    /// The counters of the current request.
    charges: Vec<Charge>,
}

#[derive(Debug, Clone, Copy)]
struct Charge {
    /// Index in `State::limits`.
    limit: usize,
    slot: Slot,
    hits: u64,
}

impl ServiceQuota {
    pub(crate) fn new(group: Group, clock: WindowClock, now: Instant) -> Self {
        let state = State {
            limits: Vec::new(),
            group,
            clock,
            version: 0,
            is_urgent: false,
            is_mirror: false,
            next_step: now + STEP,
            overdue: now + 2 * STEP,
            busy_until: 0,
            gateway_until: 0,
            charges: Vec::new(),
        };
        Self { has_limits: AtomicBool::new(false), is_enforced: AtomicBool::new(false), state: Mutex::new(state) }
    }

    /// If not, all requests pass.
    #[inline]
    pub fn has_limits(&self) -> bool {
        self.has_limits.load(Relaxed)
    }

    /// Whether it has a limit that is not only audited.
    pub fn is_enforced(&self) -> bool {
        self.is_enforced.load(Relaxed)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Replaces the limits. Those with the same id keep their counters. Returns the counts of the removed ones.
    pub(crate) fn set_limits(&self, mut limits: Vec<Arc<Limit>>, is_mirror: bool, now: Instant) -> Vec<LimitReport> {
        // A request that one limit refuses is no demand for the next: a greedy caller takes nothing from the others.
        limits
            .sort_by_key(|limit| (limit.is_audited, limit.by.is_empty(), limit.selector.is_none(), !limit.is_amount()));
        let state = &mut *self.state.lock();
        state.advance(now);
        let mut before = std::mem::take(&mut state.limits);
        for limit in limits {
            if let Some(index) = before.iter().position(|known| known.limit().id == limit.id) {
                let mut counters = before.swap_remove(index);
                counters.set_limit(limit, &state.group);
                state.limits.push(counters);
            } else {
                state.limits.push(Counters::new(limit, &state.group));
                state.version += 1;
            }
        }
        state.is_mirror = is_mirror;
        self.has_limits.store(!state.limits.is_empty(), Relaxed);
        self.is_enforced.store(state.limits.iter().any(|one| !one.limit().is_audited), Relaxed);
        let counts = |one: &Counters| one.counted_keys().filter_map(|key| one.all_counts(key, &state.group)).collect();
        before.iter().map(|one| LimitReport { limit: one.limit().id, counters: counts(one) }).collect()
    }

    /// The counts of all limits.
    pub(crate) fn all_counts(&self) -> Vec<LimitReport> {
        let keys = |one: &Counters| (one.limit().id, one.counted_keys().collect::<Vec<_>>());
        let limits: Vec<_> = self.state.lock().limits.iter().map(keys).collect();
        let report = |(limit, keys): (u64, Vec<u64>)| {
            let mut counters = Vec::new();
            for keys in keys.chunks(KEYS_PER_LOCK) {
                let state = self.state.lock();
                for one in state.limits.iter().filter(|one| one.limit().id == limit) {
                    counters.extend(keys.iter().filter_map(|key| one.all_counts(*key, &state.group)));
                }
                MutexGuard::unlock_fair(state);
            }
            LimitReport { limit, counters }
        };
        limits.into_iter().map(report).collect()
    }

    /// The use of all limits. `keys`: names of the keys to show; all if it is empty.
    pub fn usage(&self, keys: &[String], name_of: impl Fn(NodeId) -> String, now: Instant) -> QuotaUsage {
        let state = &mut *self.state.lock();
        state.advance(now);
        QuotaUsage { limits: state.limits.iter().map(|one| one.usage(keys, &name_of, &state.group)).collect() }
    }

    /// Decides on a request of the mesh.
    pub fn check(&self, request: &Request<'_>, now: Instant) -> Result<Admission<'_>, Refusal> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.begin_request(now);
        state.busy_until = state.group.step + REQUEST_STEPS;
        let limits = if request.is_mirrored && state.is_mirror { 0 } else { state.limits.len() };
        for index in 0..limits {
            let counters = &mut state.limits[index];
            if !request.is_selected(counters.limit()) {
                continue;
            }
            let refusal = match request.slot(counters, &state.group) {
                Ok(slot) if state.offer(index, slot, 1) => continue,
                Ok(slot) => Refusal::OverLimit(state.refusal(index, slot, 1)),
                Err(name) => Refusal::RepeatedHeader(name),
            };
            let audited = state.on_refused(index).ok_or(refusal)?;
            return Ok(Admission { state: guard, audited: Some(audited) });
        }
        Ok(Admission { state: guard, audited: None })
    }

    /// Decides on a request of a gateway, and counts it if all limits admit it. Returns the status of each descriptor: that
    /// of the limit that refuses it, or else of the one with the least room.
    pub fn check_descriptors(&self, descriptors: &[Descriptor<'_>], now: Instant) -> Vec<Option<Status>> {
        let state = &mut *self.state.lock();
        state.begin_request(now);
        state.gateway_until = state.group.step + GATEWAY_STEPS;
        let mut statuses: Vec<Option<Status>> = vec![None; descriptors.len()];
        let mut charged = Vec::new();
        'limits: for index in 0..state.limits.len() {
            let limit = Arc::clone(state.limits[index].limit());
            for GatewayKey { key, hits, caller, positions } in gateway_keys(&limit, descriptors) {
                let slot = state.limits[index].slot(key, || caller, &state.group);
                if state.offer(index, slot, hits) {
                    charged.extend((!limit.is_audited).then_some((index, slot, positions)));
                    continue;
                }
                if state.on_refused(index).is_none() {
                    let status = state.refusal(index, slot, hits);
                    for position in positions {
                        statuses[position] = Some(status.clone());
                    }
                    state.charges.clear();
                }
                break 'limits;
            }
        }
        state.commit();
        for (index, slot, positions) in charged {
            let status = state.status(index, slot);
            let has_more_room = |known: &Status| known.retry_after.is_none() && known.remaining > status.remaining;
            for position in positions {
                if statuses[position].as_ref().is_none_or(has_more_room) {
                    statuses[position] = Some(status.clone());
                }
            }
        }
        statuses
    }
}

impl State {
    fn begin_request(&mut self, now: Instant) {
        if now >= self.overdue {
            self.advance(now);
        }
        self.charges.clear();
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

    /// Offers the current request to one limit. Returns true if that admits it.
    #[inline]
    fn offer(&mut self, index: usize, slot: Slot, hits: u64) -> bool {
        if !self.limits[index].offer(slot, hits, &self.group) {
            return false;
        }
        // Keys without a counter of their own share one, which is checked only once.
        match self.charges.last_mut().filter(|last| (last.limit, last.slot) == (index, slot)) {
            Some(last) => last.hits = last.hits.max(hits),
            None => self.charges.push(Charge { limit: index, slot, hits }),
        }
        true
    }

    /// Counts a refusal. If its limit is audited, returns it; the request then costs nothing in any audited limit.
    fn on_refused(&mut self, index: usize) -> Option<Arc<Limit>> {
        self.limits[index].count_refusal();
        self.charges.retain(|charge| !self.limits[charge.limit].limit().is_audited);
        Some(self.limits[index].limit()).filter(|limit| limit.is_audited).cloned()
    }

    fn commit(&mut self) {
        for Charge { limit, slot, hits } in &self.charges {
            self.limits[*limit].commit(*slot, *hits);
        }
    }

    fn status(&self, index: usize, slot: Slot) -> Status {
        let counters = &self.limits[index];
        let (remaining, resets_in) = (counters.remaining(slot), counters.resets_in(&self.group));
        Status { limit: Arc::clone(counters.limit()), remaining, resets_in, retry_after: None }
    }

    #[cold]
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "less than a minute")]
    fn refusal(&self, index: usize, slot: Slot, hits: u64) -> Status {
        let status = self.status(index, slot);
        if !status.limit.is_amount() {
            return Status { remaining: 0, retry_after: Some(1), ..status };
        }
        let spread = (status.limit.per.seconds() / SPREAD_PART).min(MAX_SPREAD_SECONDS) + 1;
        let random = self.group.random(self.limits[index].result(crate::QuotaResult::Refused));
        // With a rest, only the share of this node is used up, for a moment.
        let is_used_up = status.remaining < hits.max(1);
        Status {
            retry_after: Some(if is_used_up { status.resets_in + (random * spread as f64) as u64 } else { 1 }),
            ..status
        }
    }

    /// Has a gateway asked in the last minute?
    pub(crate) const fn serves_gateway(&self) -> bool {
        self.group.step < self.gateway_until
    }

    /// Has it decided on a request lately?
    pub(crate) const fn is_busy(&self) -> bool {
        self.group.step < self.busy_until || self.serves_gateway()
    }
}

impl Limit {
    /// Whether it counts a request of the mesh. `request` is called only if a condition needs it.
    pub fn selects<'r>(&self, caller: Caller<'_>, request: impl FnOnce() -> starling_policy::Request<'r>) -> bool {
        !self.is_for_gateways()
            && self.selector.as_ref().is_none_or(|selector| {
                selector.matches_caller(caller)
                    && (!selector.has_operations() || selector.matches_operation(&request()))
            })
    }
}

impl Request<'_> {
    fn is_selected(&self, limit: &Limit) -> bool {
        let selects = |port| {
            limit.selects(self.caller, || starling_policy::Request::new(self.caller, self.method, self.target, port))
        };
        selects(self.port) || self.routed_from.is_some_and(selects)
    }

    /// The counter of the request in a limit. The error is the name of a repeated header.
    fn slot(&self, counters: &mut Counters, group: &Group) -> Result<Slot, String> {
        let key = match self.caller {
            _ if counters.limit().by.is_empty() => key::ALL,
            Caller::Service(service) if counters.limit().is_by_caller() => {
                return Ok(counters.slot_of_service(service, group));
            }
            _ => self.key(counters.limit())?,
        };
        Ok(counters.slot(key, || self.caller_name(), group))
    }

    fn key(&self, limit: &Limit) -> Result<u64, String> {
        let mut repeated = None;
        let key = limit.key(|attribute| match (attribute, self.caller) {
            (Attribute::Caller, Caller::Service(service)) => service.path().as_bytes(),
            // The name of a node has no slash, and the path of a service does.
            (Attribute::Caller, Caller::AnyOf(_)) => self.node.node().as_bytes(),
            (Attribute::Method, _) => self.method,
            (Attribute::Path, _) => self.target,
            (Attribute::RemoteAddress, _) => key::client_address(self.headers, limit.trusted_hops),
            (Attribute::Header(name), _) => key::header(self.headers, name).unwrap_or_else(|_| {
                repeated = Some(name);
                &[]
            }),
            (Attribute::Descriptor(_), _) => &[],
        });
        repeated.cloned().map_or(Ok(key), Err)
    }

    fn caller_name(&self) -> String {
        match self.caller {
            Caller::Service(service) => service.to_string(),
            Caller::AnyOf(_) => format!("node:{}", self.node.node()),
        }
    }
}

/// A counter that the request of a gateway concerns.
struct GatewayKey {
    key: u64,
    hits: u64,
    caller: String,
    /// The descriptors with this key.
    positions: Vec<usize>,
}

fn service_of(value: &[u8]) -> Option<ServiceName> {
    str::from_utf8(value).ok()?.parse().ok()
}

/// A limit with `by` applies to the descriptors that have exactly these keys, one without to the request as a whole. Its
/// `from` and `to` look at the entries of all descriptors.
fn gateway_keys(limit: &Limit, descriptors: &[Descriptor<'_>]) -> Vec<GatewayKey> {
    let is_selected = limit.selector.as_ref().is_none_or(|selector| {
        let entries = descriptors.iter().flat_map(|descriptor| &descriptor.entries);
        let value =
            |attribute: Attribute| entries.clone().find(|(key, _)| attribute.is_named(key)).map(|entry| entry.1);
        let (service, nobody) = (value(Attribute::Caller).and_then(service_of), ServicePatterns::default());
        let caller = service.as_ref().map_or(Caller::AnyOf(&nobody), Caller::Service);
        let method = value(Attribute::Method).and_then(|method| str::from_utf8(method).ok()).unwrap_or_default();
        let http = Some((method, value(Attribute::Path).and_then(comparable)));
        selector.matches_caller(caller)
            && selector.matches_operation(&starling_policy::Request { caller, http, port: 0 })
    });
    let mut keys: Vec<GatewayKey> = Vec::new();
    for (position, Descriptor { entries, hits }) in descriptors.iter().enumerate().filter(|_| is_selected) {
        let value =
            |attribute: &Attribute| entries.iter().find(|(key, _)| attribute.is_named(key)).map(|entry| entry.1);
        let has_same_keys = entries.len() == limit.by.len() && limit.by.iter().all(|one| value(one).is_some());
        if !has_same_keys && !limit.by.is_empty() {
            continue;
        }
        let service = value(&Attribute::Caller).and_then(service_of);
        let key = limit.key(|attribute| match (attribute, &service) {
            (Attribute::Caller, Some(service)) => service.path().as_bytes(),
            _ => value(attribute).unwrap_or_default(),
        });
        let index = keys.iter().position(|known| known.key == key).unwrap_or_else(|| {
            let caller = service.as_ref().map(ToString::to_string).unwrap_or_default();
            keys.push(GatewayKey { key, hits: 0, caller, positions: Vec::new() });
            keys.len() - 1
        });
        keys[index].hits = keys[index].hits.max(*hits);
        keys[index].positions.push(position);
    }
    keys
}
