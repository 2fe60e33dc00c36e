//! The cluster of a service: its endpoints, and the aggregates over them that load balancing reads.
//!
//! - An endpoint is *ready* if it is not draining, and is healthy or has its health check ignored.
//! - A *tier* is an endpoint's failover rank. Lower tiers are used first.
//! - A *priority level* is the ready endpoints of one tier, either in this node's zone or outside it.
//! - In a large service, this node calls only a *subset* of each level, to limit its connections (`aperture.rs`).
//! - The *scope* says which endpoints of the service a cluster has: those of one port, version or instance. The field
//!   `subsets` holds the clusters of narrower scopes, and is unrelated to the subset of a level.
//! - An endpoint is *ejected* while its circuit breaker is not closed. In *panic mode*, circuit breakers are ignored.
//! - The *baseline* holds the service-wide values that a single endpoint is compared with.
//!
//! Times of type `u64` are nanoseconds on the node's `Timeline`.

mod health;
mod healthy_count;
mod subsets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use starling_proto::{Endpoint, EndpointKey, NodeId, Priority, RouteSettings, SPLIT_BY_LABEL, ServiceName, SplitBy};

use self::healthy_count::HealthyCount;
pub use self::healthy_count::MIN_HEALTHY_PERCENT;
pub use self::subsets::{PinError, Versions};
use self::subsets::{Scope, Subsets};
use crate::endpoint_stats::stall_timeout;
use crate::entry::quantile;
use crate::load_balancing::LoadBalancer;
use crate::load_balancing::cost::TypicalLoad;
use crate::locality::PriorityLevels;
use crate::route_policy::owner_route;
use crate::service_stats::{ServiceBaseline, ServiceStats};
use crate::sliding_window::{self, Counts, nanos};
use crate::sync::Ordering::{Acquire, Relaxed, Release};
use crate::sync::{AtomicBool, AtomicU64};
use crate::{
    CircuitBreakerPolicy, ClientThrottle, Deadline, Entry, KeyHash, Pick, PickError, PickOptions, Reachability,
    RemoteTripOutcome, RetryBudget, RoutePolicy, Session, StatsSnapshot, Timeline, Trip,
};

/// Maximum share of a service's endpoints that circuit breakers may eject, in percent. Above it the service itself is
/// failing, and circuit breakers are ignored (panic mode).
pub const MAX_EJECTION_PERCENT: usize = 50;

/// An attempt may time out only after this many times the median latency.
const MIN_ATTEMPT_LATENCIES: u32 = 3;

const SECOND: u64 = 1_000_000_000;
/// Interval at which the summary is refreshed, in nanoseconds, and its increase for each endpoint.
const SUMMARY_INTERVAL: u64 = 50_000_000;
const SUMMARY_INTERVAL_PER_ENDPOINT: u64 = 250_000;

/// An endpoint whose latency is this many times that at low load is busy.
const BUSY_LATENCY_FACTOR: f64 = 2.0;
/// A request that has waited this many times the latency of a busy endpoint is sent there, too.
const MAX_WAIT_RATIO: f64 = 8.0;
/// Maximum number of endpoints searched for spare capacity.
const MAX_SCANNED: usize = 64;

/// The facts about this node that all clusters share.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) timeline: Timeline,
    /// Empty if unknown.
    pub(crate) zone: Arc<str>,
    /// Hash of the node's name.
    pub(crate) key: KeyHash,
    /// Set if a circuit breaker has opened since the last [`Clusters::take_trips`](crate::Clusters::take_trips).
    pub(crate) tripped: Arc<AtomicBool>,
}

/// The endpoints of one port of a service, and what this node knows of them. Immutable: a change makes a new one.
///
/// The layout serves the request path: ready endpoints come first, sorted by tier and local zone.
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
    /// Hash of this node's name. It selects the subset of a large service that this node calls.
    caller: KeyHash,
    /// Route settings of this node's configuration.
    local_route: RouteSettings,
    /// Route settings that the service's owners publish.
    owner_route: RouteSettings,
    policy: RoutePolicy,
    /// The request keys that bind a session to an endpoint.
    split_by: Option<SplitBy>,
    healthy: HealthyCount,
    /// An endpoint has a strict health check, so failed checks are never ignored.
    has_strict_endpoint: bool,
    /// Routes or faults apply to requests for the service.
    is_routed: AtomicBool,
    scope: Scope,
    subsets: Subsets,
}

/// Ability of a cluster to take a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// No endpoint can take a request.
    None,
    /// Only as the probe of a half-open circuit breaker.
    HalfOpen,
    /// An endpoint is ready, and its circuit breaker is closed.
    Usable,
}

impl Cluster {
    /// Statistics of known endpoints (by key) and the retry budget are taken over from `previous`.
    pub(crate) fn new(
        service: ServiceName,
        source: Arc<[Endpoint]>,
        local_route: Option<&RouteSettings>,
        previous: Option<&Self>,
        caller: &Caller,
        now: u64,
    ) -> Self {
        let timeline = caller.timeline;
        let local_route = local_route.cloned().unwrap_or_default();
        let owner_route = owner_route(&source, previous.map(|cluster| &cluster.owner_route));
        let policy = RoutePolicy::from(&local_route.or(&owner_route));

        let baseline = match previous {
            Some(cluster) => Arc::clone(&cluster.baseline),
            None => Arc::new(ServiceBaseline::new(Arc::clone(&caller.tripped))),
        };
        baseline.set_policy(CircuitBreakerPolicy::from_route(policy.breaker));

        let known: BTreeMap<&EndpointKey, &Entry> =
            previous.iter().flat_map(|cluster| &cluster.entries).map(|entry| (&entry.endpoint().key, entry)).collect();
        let entry = |endpoint: &Endpoint| Entry::new(endpoint, known.get(&endpoint.key).copied(), timeline, &baseline);
        let mut entries: Box<[Entry]> = source.iter().map(entry).collect();

        // How many endpoints passed an earlier check says nothing about a new one.
        let has_new_check = source.iter().any(|endpoint| match known.get(&endpoint.key) {
            Some(before) => before.endpoint().check != endpoint.check,
            None => known.values().all(|other| other.endpoint().check != endpoint.check),
        });
        let healthy = match previous {
            Some(cluster) if !has_new_check => cluster.healthy.updated(&source, now),
            _ => HealthyCount::default().updated(&source, now),
        };

        let has_strict_endpoint = source.iter().any(Endpoint::is_strict);
        let ignores_checks = !has_strict_endpoint && healthy.is_too_low(&source);
        for entry in &mut entries {
            entry.update_readiness(ignores_checks);
        }
        let priority_levels = PriorityLevels::sort(&mut entries, &caller.zone, caller.key);
        let ready = entries.partition_point(Entry::is_ready);

        let service_stats = match previous {
            Some(cluster) => Arc::clone(&cluster.service_stats),
            None => Arc::new(ServiceStats::new(timeline, policy.retry_percent)),
        };
        service_stats.budget.set_percent(policy.retry_percent);

        let split_by = source.iter().find_map(|endpoint| endpoint.labels.get(SPLIT_BY_LABEL)?.parse().ok());
        Self {
            service,
            source,
            entries,
            ready,
            priority_levels,
            timeline,
            baseline,
            summary: ClusterSummary::default(),
            service_stats,
            zone: Arc::clone(&caller.zone),
            caller: caller.key,
            local_route,
            owner_route,
            policy,
            split_by,
            healthy,
            has_strict_endpoint,
            is_routed: AtomicBool::default(),
            scope: Scope::default(),
            subsets: Subsets::default(),
        }
    }

    /// Do routes or faults apply to requests for the service?
    #[must_use]
    pub fn is_routed(&self) -> bool {
        self.is_routed.load(Acquire)
    }

    pub(crate) fn set_routed(&self, is_routed: bool) {
        self.is_routed.store(is_routed, Release);
    }

    /// Does an endpoint have this port?
    #[must_use]
    #[inline]
    pub fn has_port(&self, port: u16) -> bool {
        self.entries.iter().any(|entry| entry.endpoint().port == port)
    }

    /// The best availability among the healthy endpoints. Endpoints for which `is_excluded` returns true do not count.
    pub fn availability(&self, is_excluded: impl Fn(&Endpoint) -> bool, now: Instant) -> Availability {
        let mut best = Availability::None;
        // Failed health checks count even while the service ignores them: another backend may be healthy.
        for entry in self.entries[..self.ready].iter().filter(|entry| entry.endpoint().is_healthy()) {
            let breaker = entry.stats().breaker();
            if breaker.is_closed() && !is_excluded(entry.endpoint()) {
                return Availability::Usable;
            }
            if breaker.can_probe(self.timeline.nanos(now)) && !is_excluded(entry.endpoint()) {
                best = Availability::HalfOpen;
            }
        }
        best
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
    pub const fn declared_routes(&self) -> (&RouteSettings, &RouteSettings) {
        (&self.local_route, &self.owner_route)
    }

    /// The keys by which sessions stay at one endpoint; `None`: each request is balanced on its own.
    #[must_use]
    pub const fn split_by(&self) -> Option<&SplitBy> {
        self.split_by.as_ref()
    }

    /// Chooses the endpoint for one attempt, by the load-balancing policy of the service (`balance`):
    ///
    /// - `Load`: the one with the fewest requests in flight, including those of other callers. The requests of a slow or
    ///   unresponsive endpoint count more.
    /// - `RoundRobin`: each in turn, by weight.
    /// - `LeastRequest`: of two random endpoints, the one with the lower (in flight + 1) x latency (power of two
    ///   choices over peak EWMA).
    ///
    /// `reachability` returns the state of the connection to an endpoint's node. A `bool` is also accepted: `true` means
    /// unreachable.
    ///
    /// The closure is called up to twice for each endpoint, so it must be cheap.
    ///
    /// Endpoints that are draining, unhealthy or whose circuit breaker is not closed are skipped unless nothing better
    /// is left. If the circuit breakers of over half are not closed, circuit breakers are ignored (panic mode). A
    /// half-open endpoint gets one request at a time.
    ///
    /// No allocation. The usual case reads up to twenty endpoints; all are read for `RoundRobin`, or if
    /// none of those can be used.
    ///
    /// # Errors
    /// If the service has no [candidate](Self::candidates), or all were excluded.
    pub fn pick<'a, R: Into<Reachability>>(
        &self,
        wanted: impl Into<PickOptions<'a>>,
        reachability: impl Fn(&Endpoint) -> R,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Result<Pick, PickError> {
        LoadBalancer::new(self, wanted.into(), &|endpoint: &Endpoint| reachability(endpoint).into(), now).pick(rng)
    }

    /// The endpoint of a session. For a key, all callers choose the same one by weighted rendezvous hashing, and few
    /// sessions move when endpoints come or go. `None` if the endpoint of the session cannot be used.
    ///
    /// A session keeps its own endpoint until that endpoint has failed, or `is_lost` returns true for it. A replacement
    /// must be reachable.
    pub fn pick_for_session<'a>(
        &self,
        session: &Session,
        options: impl Into<PickOptions<'a>>,
        is_unreachable: impl Fn(&Endpoint) -> bool,
        is_lost: impl FnOnce(&Endpoint) -> bool,
        now: Instant,
    ) -> Option<Pick> {
        let now = self.refresh_summary(now);
        let panic = self.summary.is_in_panic_mode();
        let ready = &self.entries[..self.ready];
        let options = options.into();
        let exclude = options.exclude;
        // The 0 is the jitter of the circuit breaker's open time: this path has no random generator.
        let pick = |entry: &Entry, probe| Pick::new(entry.clone(), self.timeline, now, 0, probe);

        let own = session.choose(self.session_holders(), |entry| entry.endpoint())?;
        if !exclude.contains(&own.endpoint().key) && !is_lost(own.endpoint()) {
            let breaker = own.stats().breaker();
            if breaker.is_closed() || (breaker.keeps_sessions(now) && !is_unreachable(own.endpoint())) {
                return Some(pick(own, None));
            }

            // The session sends the probe. If all requests belong to sessions, no other request would close this circuit
            // breaker.
            if options.can_probe(own, now)
                && !is_unreachable(own.endpoint())
                && let Some(probe) = breaker.try_probe(now)
            {
                return Some(pick(own, Some(probe)));
            }
        }

        let usable = ready.iter().filter(|entry| {
            let endpoint = entry.endpoint();
            (panic || entry.stats().breaker().is_closed())
                && !exclude.contains(&endpoint.key)
                && !is_unreachable(endpoint)
        });
        session.choose(usable, |entry| entry.endpoint()).map(|entry| pick(entry, None))
    }

    /// The endpoint to which a session belongs, whatever the state of its connection and its circuit breaker.
    /// `restarted` endpoints count until their instance is ready again.
    pub fn endpoint_of_session<'e>(&'e self, session: &Session, restarted: &'e [Endpoint]) -> Option<&'e Endpoint> {
        let holders = self.session_holders().map(|entry| &**entry.endpoint());
        let missing = restarted.iter().filter(|old| holders.clone().all(|holder| holder.instance != old.instance));
        session.choose(holders.clone().chain(missing), |endpoint| endpoint)
    }

    fn session_holders(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.entries.iter().filter(|entry| entry.holds_sessions())
    }

    /// Counts an already open connection towards the load of its endpoint. `None` if the cluster has no such endpoint.
    #[must_use]
    pub fn adopt(&self, key: &EndpointKey, now: Instant) -> Option<Pick> {
        let entry = self.entries.iter().find(|entry| entry.endpoint().key == *key)?;
        let mut pick = Pick::new(entry.clone(), self.timeline, self.timeline.nanos(now), 0, None);
        pick.exempt_from_stall_detection();
        Some(pick)
    }

    /// Refreshes the summary if that is due. Returns `now` on the timeline.
    #[inline]
    pub(crate) fn refresh_summary(&self, now: Instant) -> u64 {
        let nanos = self.timeline.nanos(now);
        self.summary.refresh_if_due(self, nanos, now);
        nanos
    }

    /// Fraction of its full share that an endpoint gets, relative to the oldest endpoint: below 1 during slow start.
    pub(crate) fn slow_start_factor(&self, entry: &Entry, now: u64) -> f64 {
        self.summary
            .max_slow_start_factor()
            .map_or(1.0, |most| (entry.stats().slow_start_factor(self.policy().slow_start, now) / most).min(1.0))
    }

    /// After a request was shed: does an endpoint that it has not tried have spare capacity now?
    ///
    /// Only the capacity for the next lower priority counts, so that new requests take precedence over waiting ones.
    /// Under lasting overload there is none, and waiting requests delay nobody.
    #[must_use]
    pub fn has_spare_capacity(&self, tried: &[EndpointKey], priority: Priority, now: Instant) -> bool {
        let priority = match priority {
            Priority::High => Priority::Normal,
            Priority::Normal => Priority::Low,
            Priority::Low | Priority::Background => Priority::Background,
        };
        let now = self.timeline.nanos(now);
        let ready = &self.entries[..self.ready];
        // The time serves as a random start, so that the limited scan does not always see the same endpoints.
        let first = usize::try_from(now).unwrap_or_default().checked_rem(ready.len()).unwrap_or_default();
        let (before, after) = ready.split_at(first);

        let untried = |entry: &&Entry| !tried.contains(&entry.endpoint().key);
        after
            .iter()
            .chain(before)
            .take(MAX_SCANNED)
            .filter(untried)
            .any(|entry| entry.has_spare_capacity(priority, now))
    }

    /// Delay after which a request is hedged: the p95 latency of the service. `None` if hedging is off or too few
    /// responses were seen.
    #[must_use]
    pub fn hedge_delay(&self) -> Option<Duration> {
        let after = self.service_stats.latency_p95.get()?;
        self.service_stats.hedge_budget.on_request();
        Some(after)
    }

    /// Takes a hedged request out of the hedge budget and the retry budget. False if one of them is exhausted, or if
    /// the endpoint or the service is busy: the duplicate would only make queues longer. `waited`: time since the first
    /// attempt.
    #[must_use]
    pub fn try_hedge(&self, endpoint: &Entry, waited: Duration, now: Instant) -> bool {
        let low = self.baseline.baseline_latency() as f64;
        let nanos = self.timeline.nanos(now);

        // With only two endpoints, the median would be the endpoint that has the slow request, so it is not used.
        let entries = &self.entries[self.priority_levels.first()];
        let typical = if entries.len() > 2 { reported_latency(entries, nanos) } else { 0 };
        let latency = endpoint.expected_latency(nanos).max(typical as f64);
        let is_busy =
            low > 0.0 && latency > low * BUSY_LATENCY_FACTOR && latency * MAX_WAIT_RATIO > waited.as_nanos() as f64;

        // Checked first: an exhausted retry budget must not use up the hedge budget.
        !is_busy
            && self.budget().remaining(now) > 0
            && self.service_stats.hedge_budget.withdraw()
            && self.budget().withdraw(now)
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
    /// try timeout or the node's `default`; `None` if neither is set. The default is at least `MIN_ATTEMPT_LATENCIES` times
    /// the median latency: under overload another attempt would only queue again.
    #[must_use]
    pub fn attempt_deadline(&self, deadline: Deadline, default: Option<Duration>, now: Instant) -> Option<Instant> {
        if let Some(try_timeout) = self.policy.try_timeout {
            return deadline.attempt_deadline(try_timeout, now);
        }

        let mut until = deadline.attempt_deadline(default?, now)?;
        let median = Duration::from_nanos(self.baseline.median_latency());
        if now + median * MIN_ATTEMPT_LATENCIES > until {
            // If most endpoints hang, the median is the time that earlier attempts waited there, and grows with each
            // attempt. So the latency of the working endpoints is used if it is lower.
            let usual = self.working_latency(now).map_or(median, |working| working.min(median));
            until = until.max(now + usual * MIN_ATTEMPT_LATENCIES);
        }
        deadline.at().is_none_or(|at| until < at).then_some(until)
    }

    /// Median latency of the endpoints that have not just failed or stalled.
    fn working_latency(&self, now: Instant) -> Option<Duration> {
        let now = self.timeline.nanos(now);
        let latency = |entry: &Entry| {
            let estimate = entry.stats().latency();
            if estimate.is_penalty(now) { None } else { estimate.at(now) }
        };
        quantile(&self.entries[..self.ready], 0.5, now, latency).map(|nanos| Duration::from_secs_f64(nanos / 1e9))
    }

    /// Does the endpoint send responses within the usual time? True if no request is waiting there.
    #[must_use]
    pub fn is_responsive(&self, entry: &Entry, now: Instant) -> bool {
        entry.stats().is_responsive(self.timeline.nanos(now))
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

    /// Whether the service has no endpoints.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// All endpoints.
    #[must_use]
    pub const fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// All endpoints, except those of a large service that this node does not call at present.
    pub fn subset_entries(&self) -> impl Iterator<Item = &Entry> {
        let entries = self.entries.iter().enumerate();
        entries.filter(|(at, _)| !self.priority_levels.is_outside_subset(*at)).map(|(_, entry)| entry)
    }

    /// Statistics of an endpoint at `now`.
    #[must_use]
    pub fn snapshot(&self, entry: &Entry, now: Instant) -> StatsSnapshot {
        entry.stats().snapshot(self.timeline.nanos(now))
    }

    /// For how long the circuit breaker of an entry has been open or half-open.
    #[must_use]
    pub fn ejected_for(&self, entry: &Entry, now: Instant) -> Option<Duration> {
        entry.stats().breaker().ejected_for(self.timeline.nanos(now))
    }

    /// Whether circuit breakers are ignored: over half of the ready endpoints are ejected, and the remaining endpoints of
    /// all tiers lack the capacity for all requests.
    #[must_use]
    pub fn is_in_panic_mode(&self) -> bool {
        let ready = &self.entries[..self.ready];
        let ejected = ready.iter().filter(|entry| !entry.stats().breaker().is_closed()).count();
        ejected * 100 > ready.len() * MAX_EJECTION_PERCENT && !self.priority_levels.can_serve_all(&self.entries)
    }

    /// Number of endpoints that are healthy, not draining, and have a closed circuit breaker.
    #[must_use]
    pub fn usable_endpoints(&self) -> usize {
        self.entries[..self.ready].iter().filter(|entry| entry.stats().breaker().is_closed()).count()
    }

    /// Circuit breakers that opened since the last call.
    pub(crate) fn take_trips(&self) -> impl Iterator<Item = (&EndpointKey, Trip)> {
        self.entries.iter().filter_map(|entry| Some((&entry.endpoint().key, entry.stats().take_trip()?)))
    }

    /// Records that another node's circuit breaker for an endpoint opened: for
    /// [`REMOTE_TRIP_TTL`](crate::REMOTE_TRIP_TTL) fewer failures open the one here. It never opens by that alone: the
    /// other node may be partitioned from the endpoint, or lie.
    pub fn on_remote_trip(&self, key: &EndpointKey, by: NodeId, counts: Trip, now: Instant) -> RemoteTripOutcome {
        let entry = self.entries.iter().find(|entry| entry.endpoint().key == *key);
        let now = self.timeline.nanos(now);
        entry.map_or(RemoteTripOutcome::Unknown, |entry| entry.stats().breaker().on_remote_trip(by, counts, now))
    }
}

/// Aggregates over all endpoints of a cluster, used for load balancing. The first request after it is due refreshes it.
#[derive(Debug, Default)]
pub(crate) struct ClusterSummary {
    /// Time of the next refresh on the timeline.
    due: AtomicU64,
    /// The `breaker_version` at the last refresh, plus one, so that a new summary (0) is always outdated.
    version: AtomicU64,
    /// Bits of the fields of a [`TypicalLoad`].
    typical_load: [AtomicU64; 3],
    is_in_panic_mode: AtomicBool,
    /// Bits of an `f64`: slow start fraction of the oldest endpoint; 0 if no endpoint is in slow start.
    max_slow_start_factor: AtomicU64,
}

impl ClusterSummary {
    /// Refreshes if due, or if a circuit breaker opened or closed.
    pub(crate) fn refresh_if_due(&self, cluster: &Cluster, now: u64, instant: Instant) {
        let version = cluster.baseline.breaker_version() + 1;
        let due = self.due.load(Relaxed);
        if now < due && self.version.load(Relaxed) == version {
            return;
        }

        let next = now + SUMMARY_INTERVAL + SUMMARY_INTERVAL_PER_ENDPOINT * cluster.len() as u64;
        let has_claimed_refresh = self.due.compare_exchange(due, next, Relaxed, Relaxed).is_ok();
        if has_claimed_refresh || self.version.load(Relaxed) != version {
            let requests_per_second = cluster.budget().requests(instant) / sliding_window::SECONDS;
            cluster.priority_levels.resize_subsets(&cluster.entries, requests_per_second);
            self.refresh(cluster, now);
            self.version.store(version, Relaxed);
        }
    }

    pub(crate) fn typical_load(&self) -> TypicalLoad {
        let [in_flight, of_others, best_latency] =
            self.typical_load.each_ref().map(|bits| f64::from_bits(bits.load(Relaxed)));
        TypicalLoad { in_flight, of_others, best_latency }
    }

    /// Are the circuit breakers of over half the endpoints not closed?
    pub(crate) fn is_in_panic_mode(&self) -> bool {
        self.is_in_panic_mode.load(Relaxed)
    }

    /// Slow start fraction of the oldest endpoint; `None`: no endpoint is in slow start.
    pub(crate) fn max_slow_start_factor(&self) -> Option<f64> {
        let bits = self.max_slow_start_factor.load(Relaxed);
        (bits != 0).then_some(f64::from_bits(bits))
    }

    #[cold]
    #[inline(never)]
    fn refresh(&self, cluster: &Cluster, now: u64) {
        let ready = &cluster.entries[..cluster.ready];
        let TypicalLoad { in_flight, of_others, best_latency } =
            TypicalLoad::of(&ready[cluster.priority_levels.first()], now);
        for (bits, value) in self.typical_load.iter().zip([in_flight, of_others, best_latency]) {
            bits.store(value.to_bits(), Relaxed);
        }

        let panics = cluster.is_in_panic_mode();
        self.is_in_panic_mode.store(panics, Relaxed);

        let share = |entry: &Entry| entry.stats().slow_start_factor(cluster.policy().slow_start, now);
        let (least, most) = ready
            .iter()
            .map(share)
            .fold((1.0, 0.0), |(least, most): (f64, f64), share| (least.min(share), most.max(share)));
        self.max_slow_start_factor.store(if least < most { most.to_bits() } else { 0 }, Relaxed);

        if cluster.scope.is_whole_port() {
            Self::refresh_baseline(cluster, now);
        }
        cluster.priority_levels.refresh(&cluster.entries, panics, now);
    }

    fn refresh_baseline(cluster: &Cluster, now: u64) {
        let ready = &cluster.entries[..cluster.ready];
        let counts = |entry: &Entry| entry.stats().breaker().counts(now);
        let sum = |sum: Counts, counts: Counts| Counts {
            total: sum.total + counts.total,
            marked: sum.marked + counts.marked,
        };
        // Ejected endpoints are left out, so that their failures do not raise the failure rate that counts as normal.
        let good = cluster.entries.iter().filter(|entry| entry.stats().breaker().is_closed());
        cluster.baseline.set_counts(good.map(counts).fold(Counts::default(), sum), cluster.len());
        cluster.baseline.set_median_latency(median_latency(ready, now));

        let reported = reported_latency(&cluster.entries[cluster.priority_levels.first()], now);
        // Hedging compares latencies with the baseline latency, and begins once the p95 is known. Until then, the
        // baseline follows the latest value instead of keeping the minimum, because a few fast responses do not show the
        // latency at low load.
        let keeps_minimum = !cluster.policy().hedge || cluster.service_stats.latency_p95.get().is_some();
        cluster.baseline.update_baseline_latency(reported, keeps_minimum);
        if reported > 0 {
            let fastest = cluster.service_stats.latency_min.get_at_second(now / SECOND).map_or(0, nanos);
            cluster.baseline.set_stall_timeout(stall_timeout(reported, fastest));
        }
    }
}

/// Median latency in nanoseconds; 0: unknown.
fn median_latency(ready: &[Entry], now: u64) -> u64 {
    let median = quantile(ready, 0.5, now, |entry| entry.stats().latency().at(now));
    // Below 2^63 ns.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    median.map_or(0, |nanos| nanos as u64)
}

/// Median of the reported latencies in nanoseconds; 0: no recent reports.
pub(crate) fn reported_latency(entries: &[Entry], now: u64) -> u64 {
    let reported = |entry: &Entry| entry.reported_latency(now);
    // Below 2^63 ns.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    quantile(entries, 0.5, now, reported).map_or(0, |nanos| nanos as u64)
}

#[cfg(test)]
mod tests;
