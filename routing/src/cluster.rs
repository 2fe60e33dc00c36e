use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::{Endpoint, EndpointKey, NodeId, Priority, Route, SPLIT_BY_LABEL, ServiceName, SplitBy};

use crate::cluster_summary::ClusterSummary;
use crate::locality::PriorityLevels;
use crate::route_policy::owner_route;
use crate::service_baseline::ServiceBaseline;
use crate::service_stats::ServiceStats;
use crate::sync::AtomicBool;
use crate::timeline::nanos;
use crate::{
    CircuitBreakerPolicy, ClientThrottle, Deadline, EndpointStats, RemoteTripOutcome, RetryBudget, RoutePolicy,
    StatsSnapshot, Timeline, Trip,
};

/// Maximum share of a service's endpoints that circuit breakers may eject, in percent. Above it the service itself is
/// failing, and circuit breakers are ignored (panic mode).
pub const MAX_EJECTION_PERCENT: usize = 50;

/// Health checks are ignored while fewer endpoints pass than this percentage of those that used to pass together: they may
/// all depend on something that has failed, and the others could not take the load. Endpoints whose program does not respond
/// are still left out. A check that selects the leader of a cluster is always followed, since only one passes at a time.
pub const MIN_HEALTHY_PERCENT: usize = 50;
/// Time for which endpoints must pass together. New ones count as healthy until their first checks have failed.
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(5);

/// Number of healthy endpoints over time.
#[derive(Debug, Clone, Copy, Default)]
struct HealthyCount {
    current: usize,
    /// When `current` was last raised, in nanoseconds.
    since: u64,
    /// Largest number that has lasted, and at most the number of endpoints.
    usual: usize,
}

impl HealthyCount {
    fn updated(self, endpoints: &[Endpoint], now: u64) -> Self {
        let current = endpoints.iter().filter(|endpoint| !endpoint.draining && endpoint.healthy).count();
        let has_lasted = now.saturating_sub(self.since) >= nanos(MIN_HEALTHY_TIME);
        let usual = self.usual.max(if has_lasted { self.current } else { 0 });
        Self {
            current,
            since: if current > self.current { now } else { self.since },
            usual: usual.min(endpoints.len()),
        }
    }

    fn is_too_low(self, endpoints: &[Endpoint]) -> bool {
        let responding = endpoints.iter().filter(|endpoint| !endpoint.draining && endpoint.responds()).count();
        self.current * 100 < self.usual.min(responding) * MIN_HEALTHY_PERCENT
    }
}

/// An attempt may time out only after this many times the median latency.
const MIN_ATTEMPT_LATENCIES: u32 = 3;

/// The endpoints of one service and what this node knows of them. Immutable: a change makes a new one.
///
/// The layout serves the request path: ready endpoints come first, sorted by tier and local zone, and each entry points
/// to one cache line of statistics.
#[derive(Debug)]
pub struct Cluster {
    service: ServiceName,
    /// The endpoints as they were given, to detect changes.
    source: Arc<[Endpoint]>,
    /// Ready endpoints first.
    pub(crate) entries: Box<[Entry]>,
    /// Number of ready endpoints.
    pub(crate) ready: usize,
    /// Priority levels of the ready endpoints.
    pub(crate) priority_levels: PriorityLevels,
    pub(crate) timeline: Timeline,
    pub(crate) baseline: Arc<ServiceBaseline>,
    pub(crate) summary: ClusterSummary,
    pub(crate) service_stats: Arc<ServiceStats>,
    /// Zone of this node; empty if unknown.
    pub(crate) zone: Arc<str>,
    /// Route settings of this node's configuration.
    local_route: Route,
    /// Route settings that the service's owners publish.
    owner_route: Route,
    policy: RoutePolicy,
    pub(crate) split_by: Option<SplitBy>,
    healthy: HealthyCount,
}

/// One endpoint and its statistics.
#[derive(Debug, Clone)]
pub struct Entry {
    stats: Arc<EndpointStats>,
    endpoint: Arc<Endpoint>,
    /// 100 / weight: multiplies the cost.
    cost_factor: f64,
    /// It is not draining, and it is healthy, or health checks are ignored ([`MIN_HEALTHY_PERCENT`]).
    is_ready: bool,
}

impl Entry {
    fn new(endpoint: &Endpoint, previous: Option<&Self>, timeline: Timeline, peers: &Arc<ServiceBaseline>) -> Self {
        let scale = 100.0 / f64::from(endpoint.weight.max(1));
        match previous {
            Some(same) if *same.endpoint == *endpoint => same.clone(),
            Some(changed) => {
                let endpoint = Arc::new(endpoint.clone());
                Self { stats: changed.stats.clone(), endpoint, cost_factor: scale, is_ready: false }
            }
            None => {
                let stats = Arc::new(EndpointStats::new(timeline, Arc::clone(peers)));
                Self { stats, endpoint: Arc::new(endpoint.clone()), cost_factor: scale, is_ready: false }
            }
        }
    }

    /// The endpoint.
    #[must_use]
    pub const fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Statistics of the endpoint.
    #[must_use]
    pub const fn stats(&self) -> &Arc<EndpointStats> {
        &self.stats
    }

    /// Is it not draining, and healthy or responding while too few are healthy?
    pub(crate) const fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Cost of a request there, relative to an endpoint of the default weight.
    pub(crate) const fn cost_factor(&self) -> f64 {
        self.cost_factor
    }
}

impl Cluster {
    /// Statistics of known endpoints (by key) and the retry budget are taken over from `previous`.
    pub(crate) fn new(
        service: ServiceName,
        source: Arc<[Endpoint]>,
        local_route: Option<&Route>,
        zone: Arc<str>,
        previous: Option<&Self>,
        (timeline, now): (Timeline, u64),
        tripped: &Arc<AtomicBool>,
    ) -> Self {
        let (local_route, owner_route) = (
            local_route.cloned().unwrap_or_default(),
            owner_route(&source, previous.map(|cluster| &cluster.owner_route)),
        );
        let policy = RoutePolicy::from(&local_route.or(&owner_route));
        let peers = match previous {
            Some(cluster) => Arc::clone(&cluster.baseline),
            None => Arc::new(ServiceBaseline::new(Arc::clone(tripped))),
        };
        peers.set_policy(CircuitBreakerPolicy::from_route(policy.breaker));
        let known: BTreeMap<&EndpointKey, &Entry> =
            previous.iter().flat_map(|cluster| &cluster.entries).map(|entry| (&entry.endpoint.key, entry)).collect();
        let entry = |endpoint: &Endpoint| Entry::new(endpoint, known.get(&endpoint.key).copied(), timeline, &peers);
        let mut entries: Box<[Entry]> = source.iter().map(entry).collect();
        let healthy = previous.map(|cluster| cluster.healthy).unwrap_or_default().updated(&source, now);
        let ignores_checks = healthy.is_too_low(&source);
        for entry in &mut entries {
            let Endpoint { healthy, draining, .. } = *entry.endpoint;
            entry.is_ready = !draining && (healthy || (ignores_checks && entry.endpoint.responds()));
        }
        let places = PriorityLevels::sort(&mut entries, &zone);
        let ready = entries.partition_point(Entry::is_ready);
        let history = match previous {
            Some(cluster) => Arc::clone(&cluster.service_stats),
            None => Arc::new(ServiceStats::new(timeline, policy.retry_percent)),
        };
        history.budget.set_percent(policy.retry_percent);
        let pulse = ClusterSummary::default();
        let split_by = source.iter().find_map(|endpoint| endpoint.labels.get(SPLIT_BY_LABEL)?.parse().ok());
        Self {
            service,
            source,
            entries,
            ready,
            priority_levels: places,
            timeline,
            baseline: peers,
            summary: pulse,
            service_stats: history,
            zone,
            local_route,
            owner_route,
            policy,
            split_by,
            healthy,
        }
    }

    /// Does it have the same endpoints?
    pub(crate) fn has_source(&self, source: &Arc<[Endpoint]>) -> bool {
        Arc::ptr_eq(&self.source, source) || *self.source == **source
    }

    /// Name of the service.
    #[must_use]
    pub const fn service(&self) -> &ServiceName {
        &self.service
    }

    /// Settings for requests to this service.
    #[must_use]
    pub const fn policy(&self) -> &RoutePolicy {
        &self.policy
    }

    /// Route settings of this node's configuration and of the service's owners. The first take precedence;
    /// [`Self::policy`] has the merged result.
    #[must_use]
    pub const fn declared_routes(&self) -> (&Route, &Route) {
        (&self.local_route, &self.owner_route)
    }

    /// Records the latency of a response of the application.
    pub fn on_response(&self, took: Duration, now: Instant) {
        self.service_stats.latency_min.on_response(took, now);
        // The p95 latency is only used for hedging.
        if self.policy.hedge {
            self.service_stats.latency_p95.on_response(took);
        }
    }

    /// Records an attempt that ended without a response.
    pub fn on_attempt_timeout(&self, after: Duration) {
        if self.policy.hedge {
            self.service_stats.latency_p95.on_attempt_timeout(after);
        }
    }

    /// Minimum latency of the last ten seconds.
    #[must_use]
    pub fn latency_min(&self, now: Instant) -> Option<Duration> {
        self.service_stats.latency_min.get(now)
    }

    /// Deadline of one attempt, after which another endpoint is tried: half of the remaining time, at most the route's
    /// try timeout or `most`. Without a configured try timeout it is at least `MIN_ATTEMPT_LATENCIES` times the
    /// median latency: under overload another attempt would only queue again.
    #[must_use]
    pub fn attempt_deadline(&self, deadline: Deadline, most: Duration, now: Instant) -> Option<Instant> {
        if let Some(said) = self.policy.try_timeout {
            return deadline.attempt_deadline(said, now);
        }
        let usual = Duration::from_nanos(self.baseline.median_latency());
        let until = deadline.attempt_deadline(most, now)?.max(now + usual * MIN_ATTEMPT_LATENCIES);
        deadline.at().is_none_or(|at| until < at).then_some(until)
    }

    /// Does the endpoint send responses within the usual time? True if no request is waiting there.
    #[must_use]
    pub fn is_responsive(&self, entry: &Entry, now: Instant) -> bool {
        entry.stats.is_responsive(self.timeline.nanos(now))
    }

    /// Client-side throttling for requests of this priority.
    #[must_use]
    pub fn throttle(&self, priority: Priority) -> &ClientThrottle {
        &self.service_stats.throttles[priority as usize]
    }

    /// Fraction of requests rejected by client-side throttling: the highest of all priorities.
    #[must_use]
    pub fn throttled_fraction(&self, now: Instant) -> f64 {
        self.service_stats.throttles.iter().map(|throttle| throttle.rejection_probability(now)).fold(0.0, f64::max)
    }

    /// The retry budget, shared by worker threads and kept when endpoints change.
    #[must_use]
    pub fn budget(&self) -> &RetryBudget {
        &self.service_stats.budget
    }

    /// Number of endpoints, usable or not.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.entries.len()
    }

    /// Has the service no endpoints?
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// All endpoints.
    #[must_use]
    pub const fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Statistics of an endpoint at `now`.
    #[must_use]
    pub fn snapshot(&self, entry: &Entry, now: Instant) -> StatsSnapshot {
        entry.stats.snapshot(self.timeline.nanos(now))
    }

    /// Are the circuit breakers of over half the ready endpoints not closed? They are ignored then. Not if the
    /// remaining tiers have the capacity for all requests.
    #[must_use]
    pub fn is_in_panic_mode(&self) -> bool {
        let ready = &self.entries[..self.ready];
        let shut = ready.iter().filter(|entry| !entry.stats.breaker().is_closed()).count();
        shut * 100 > ready.len() * MAX_EJECTION_PERCENT && !self.priority_levels.can_serve_all(&self.entries)
    }

    /// Number of endpoints that are healthy, not draining, and have a closed circuit breaker.
    #[must_use]
    pub fn usable_endpoints(&self) -> usize {
        self.entries[..self.ready].iter().filter(|entry| entry.stats.breaker().is_closed()).count()
    }

    /// Circuit breakers that opened since the last call.
    pub(crate) fn take_trips(&self) -> impl Iterator<Item = (&EndpointKey, Trip)> {
        self.entries.iter().filter_map(|entry| Some((&entry.endpoint.key, entry.stats.take_trip()?)))
    }

    /// Records that another node's circuit breaker for an endpoint opened: for
    /// [`REMOTE_TRIP_TTL`](crate::REMOTE_TRIP_TTL) fewer failures open the one here. It never opens by that alone: the
    /// other node may be partitioned from the endpoint, or lie.
    pub fn on_remote_trip(&self, key: &EndpointKey, by: NodeId, counts: Trip, now: Instant) -> RemoteTripOutcome {
        let accused = self.entries.iter().find(|entry| entry.endpoint.key == *key);
        let now = self.timeline.nanos(now);
        accused.map_or(RemoteTripOutcome::Unknown, |entry| entry.stats.breaker().on_remote_trip(by, counts, now))
    }
}

#[cfg(test)]
mod tests;
