//! All quotas of a node: follows the documents, and saves and restores the counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use starling_documents::DocumentName;
use starling_proto::mesh::v1::{CounterReport, LimitReport, SavedQuotas};
use starling_proto::{Finding, NodeId, ServiceName};

use crate::counters::{Group, QuotaResult};
use crate::document::{Limit, Quota};
use crate::meter::STEP;
use crate::service::ServiceQuota;
use crate::window::WindowClock;

/// The quotas of all services.
#[derive(Debug)]
pub struct Quotas {
    this: NodeId,
    seed: u64,
    /// The steps of all services begin at multiples of [`STEP`] after it.
    started: Instant,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    clock: WindowClock,
    /// The last readable version of each document.
    documents: BTreeMap<DocumentName, Quota>,
    unreadable: BTreeMap<DocumentName, Finding>,
    /// Services that have a quota or a local instance.
    services: BTreeMap<ServiceName, Arc<ServiceQuota>>,
    /// Counts of limits that no document has now. They stay until their window ends: a change may be undone.
    unassigned: BTreeMap<u64, Vec<CounterReport>>,
}

/// The counters of one limit on this node.
#[derive(Debug, Clone)]
pub struct LimitMetrics {
    /// The limit.
    pub limit: Arc<Limit>,
    /// Requests since the start.
    pub results: Vec<(QuotaResult, u64)>,
    /// The part of the limit that the busiest key uses, on all nodes.
    pub used_ratio: f64,
    /// Number of keys.
    pub counters: usize,
    /// Number of keys whose counts of this window were forgotten for lack of room.
    pub forgotten: usize,
    /// The part of the limit that applies: less than 1 while too many nodes are unreachable.
    pub part: f64,
}

impl LimitMetrics {
    /// Whether this node has had requests or reports for the limit.
    pub fn is_used(&self) -> bool {
        self.counters > 0 || self.results.iter().any(|(_, count)| *count > 0)
    }
}

impl Quotas {
    /// `wall`: time since the Unix epoch. `seed`: a random number.
    pub fn new(this: NodeId, seed: u64, saved: SavedQuotas, now: Instant, wall: Duration) -> Self {
        let mut clock = WindowClock::new(now, wall);
        clock.resume(Duration::from_millis(saved.clock));
        let unassigned = saved.limits.into_iter().map(|limit| (limit.limit, limit.counters)).collect();
        let (documents, unreadable, services) = Default::default();
        Self {
            this,
            seed,
            started: now,
            inner: Mutex::new(Inner { clock, documents, unreadable, services, unassigned }),
        }
    }

    pub(crate) const fn this(&self) -> NodeId {
        self.this
    }

    /// Start of the next step.
    pub fn next_step(&self, now: Instant) -> Instant {
        let elapsed = now.saturating_duration_since(self.started).as_nanos() % STEP.as_nanos();
        now + STEP.saturating_sub(Duration::from_nanos_u128(elapsed))
    }

    /// The quota of a service, which follows all later changes of the documents.
    pub fn service(&self, service: &ServiceName) -> Arc<ServiceQuota> {
        self.entry(&mut self.inner.lock(), service)
    }

    fn entry(&self, inner: &mut Inner, service: &ServiceName) -> Arc<ServiceQuota> {
        let this = self.this;
        let seed = self.seed;
        let clock = inner.clock;
        let time = inner.clock.time(self.started).as_secs();
        let group = Group { this, seed, step: 0, time, reachable: 1, all: 1, round_steps: 1, report_delay: 0.0 };
        let new = || Arc::new(ServiceQuota::new(group, clock, self.started));
        Arc::clone(inner.services.entry(service.clone()).or_insert_with(new))
    }

    /// The quota of a service, if it has limits.
    pub fn limited(&self, service: &ServiceName) -> Option<Arc<ServiceQuota>> {
        self.inner.lock().services.get(service).filter(|quota| quota.has_limits()).cloned()
    }

    /// All services that have limits.
    pub fn all(&self) -> Vec<(ServiceName, Arc<ServiceQuota>)> {
        let services = &self.inner.lock().services;
        services
            .iter()
            .filter(|(_, quota)| quota.has_limits())
            .map(|(name, quota)| (name.clone(), Arc::clone(quota)))
            .collect()
    }

    /// Puts documents into effect. The previous version of an unreadable one stays. `is_mirror`: does a route send
    /// mirrored requests to this service?
    pub fn set_documents(
        &self,
        documents: impl IntoIterator<Item = (DocumentName, Result<Quota, Finding>)>,
        is_mirror: impl Fn(&ServiceName) -> bool,
        now: Instant,
    ) {
        let inner = &mut *self.inner.lock();
        let mut before = std::mem::take(&mut inner.documents);
        inner.unreadable.clear();
        for (name, read) in documents {
            let quota = match read {
                Ok(quota) => Some(quota),
                Err(problem) => {
                    inner.unreadable.insert(name.clone(), problem);
                    before.remove(&name)
                }
            };
            if let Some(quota) = quota {
                inner.documents.insert(name, quota);
            }
        }

        let mut limits: BTreeMap<_, Vec<_>> = inner.services.keys().map(|name| (name.clone(), Vec::new())).collect();
        for quota in inner.documents.values() {
            limits.entry(quota.service.clone()).or_default().extend(quota.limits.iter().cloned());
        }

        for (service, limits) in limits {
            let quota = self.entry(inner, &service);
            let is_mirror = !limits.is_empty() && is_mirror(&service);
            quota.lock().clock = inner.clock;
            let removed = quota.set_limits(limits, is_mirror, now);
            inner.unassigned.extend(removed.into_iter().map(|limit| (limit.limit, limit.counters)));

            let state = &mut *quota.lock();
            for counters in &mut state.limits {
                let Some(counts) = inner.unassigned.remove(&counters.limit().id) else { continue };
                for counter in counts {
                    counters.merge(self.this, 0, counter, &state.group);
                }
                counters.on_restored();
            }
        }

        inner.services.retain(|_, quota| quota.has_limits() || Arc::strong_count(quota) > 1);
    }

    /// Documents that this version cannot read.
    pub fn unreadable(&self) -> Vec<(DocumentName, Finding)> {
        self.inner.lock().unreadable.clone().into_iter().collect()
    }

    /// Follows the host's clock. Returns the clock of the windows, and whether it went back.
    pub(crate) fn observe_clock(&self, now: Instant, wall: Duration) -> (WindowClock, bool) {
        let clock = &mut self.inner.lock().clock;
        let went_back = clock.observe(now, wall);
        (*clock, went_back)
    }

    /// The encoded clock and the encoded counts of all nodes, for [`Quotas::new`] after a restart. Concatenated, they are
    /// an encoded [`SavedQuotas`].
    pub fn save(&self, now: Instant) -> [Vec<u8>; 2] {
        let mut counts = Vec::new();
        for (_, quota) in self.all() {
            quota.encode_counts(&mut counts);
        }

        let inner = &mut *self.inner.lock();
        let time = inner.clock.time(now);
        inner.unassigned.retain(|_, counters| {
            counters.retain(|counter| counter.counts.iter().any(|count| count.window_end > time.as_secs()));
            !counters.is_empty()
        });
        let limits = inner.unassigned.iter().map(|(limit, all)| LimitReport { limit: *limit, counters: all.clone() });
        counts.extend(SavedQuotas { clock: 0, limits: limits.collect() }.encode_to_vec());

        let clock = SavedQuotas { clock: time.as_millis().try_into().unwrap_or_default(), limits: Vec::new() };
        [clock.encode_to_vec(), counts]
    }

    /// The counters of all limits.
    pub fn metrics(&self) -> Vec<LimitMetrics> {
        let mut all = Vec::new();
        for (_, quota) in self.all() {
            all.extend(quota.lock().limits.iter().map(|counters| LimitMetrics {
                limit: Arc::clone(counters.limit()),
                results: QuotaResult::ALL.iter().map(|result| (*result, counters.result(*result))).collect(),
                used_ratio: counters.used_ratio(),
                counters: counters.len(),
                forgotten: counters.forgotten(),
                part: counters.part(),
            }));
        }
        all
    }
}
