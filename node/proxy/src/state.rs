//! State that all shards share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::relay::Handovers;
use crate::relay::datagrams::FlowSettings;
use arc_swap::{ArcSwap, Guard};
use parking_lot::{Mutex, MutexGuard};
use starling_balancing::{Cluster, Clusters, DownstreamRetryRate};
use starling_config as config;
use starling_connection::drain::DrainWatch;
use starling_host::dns::VirtualIpTable;
use starling_http::Failure;
use starling_http::bulk_prediction::BulkPredictor;
use starling_identity::IdentityStore;
use starling_proto::mesh::v1;
use starling_proto::{Port, Protocol, ServiceName, Services, TraceparentMode};
use starling_routes::{RouteTable, ServiceRoutes, baggage};
use starling_telemetry::{ContextPropagation, Telemetry};
use tokio::sync::{Notify, watch};

use crate::cluster_ips::ClusterIps;
use crate::destination::Destination;
use crate::down_endpoints::DownEndpoints;
use crate::inbound::{Http1Pools, LocalServices};
use crate::outbound::Attestor;
use crate::pod_directory::PodDirectory;
use crate::pod_networks::PodNetworks;
use crate::withdrawn::Withdrawn;

/// Time in which requests wait for an unknown service, after the start of this node or after the last node has withdrawn the
/// service: it may be back.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time after the start in which requests wait for a service, while the catalog is still loading.
const LOADING_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which a service is remembered after a client that does not speak HTTP. It is logged once in this time.
const NON_HTTP_TTL: Duration = Duration::from_hours(1);
/// Maximum number of remembered services.
const MAX_NON_HTTP_SERVICES: usize = 256;

/// State shared by all shards. Each part is immutable, atomic, or replaced as a whole, so that requests take no lock.
pub struct ProxyState {
    /// The certificate of this node.
    pub identity: IdentityStore,
    /// Finds the service that a local program belongs to.
    pub attestor: ArcSwap<Attestor>,
    /// `capture.unknown`: whether connections to destinations outside the mesh are allowed.
    pub unknown: ArcSwap<config::UnknownDestination>,
    /// Counts of connections to destinations outside the mesh.
    pub passthrough_counts: Arc<PassthroughCounts>,
    /// Domain of the mesh's DNS names.
    pub suffix: String,
    /// Timeouts for requests without their own.
    pub defaults: ArcSwap<config::Defaults>,
    /// Limits of local clients.
    pub limits: ArcSwap<config::Limits>,
    /// The services that this node offers.
    pub local_services: LocalServices,
    /// The idle connections to those services.
    pub http1_pools: Http1Pools,
    /// Closed until the authorization policies are current.
    pub start_gate: Arc<StartGate>,
    /// The mesh's setting, which a service or an ingress can override.
    pub traceparent: ArcSwap<TraceparentMode>,
    /// Deadlines and priorities that requests inherit from the request they are made for.
    pub context_propagation: Arc<ContextPropagation>,
    /// Destinations of explicit listeners. Their nodes are dialed before the first request.
    pub expected: ArcSwap<Vec<ServiceName>>,
    /// Load balancing state of each service.
    pub clusters: ArcSwap<Clusters>,
    /// Routes and faults.
    pub routes: SharedRoutes,
    /// The services from which `clusters` and `vips` are built.
    pub services: watch::Sender<Arc<Services>>,
    /// The first join has named members or records that are still missing. `services` is notified when that ends.
    pub is_loading: AtomicBool,
    /// When the node started.
    pub started: Instant,
    /// Services and instances that were withdrawn. Their host may just restart.
    pub gone: Mutex<Withdrawn>,
    /// Endpoints that TCP connections still wait for.
    pub down_endpoints: DownEndpoints,
    /// The pods that are served at their own address.
    pub pods: PodDirectory,
    /// The pods of this node that see the addresses of their callers.
    pub pod_networks: PodNetworks,
    /// The cluster IPs that pods call through the mesh.
    pub cluster_ips: ClusterIps,
    /// Virtual IPs of the services.
    pub vips: Arc<VirtualIpTable>,
    /// Metrics, access log and traces.
    pub telemetry: Arc<Telemetry>,
    /// Whether the node drains.
    pub drain: DrainWatch,
    /// Retries further down the call chain, as reported to clients.
    pub downstream_retries: DownstreamRetries,
    /// TCP relays that moved to dedicated connections.
    pub handovers: Arc<Handovers>,
    /// Predicts which responses are large.
    pub bulk_predictor: Arc<BulkPredictor>,
    /// Clients of HTTP services that do not speak HTTP.
    pub non_http_clients: NonHttpClients,
    /// Changes with every start, so that peers discard the load that they know of this node.
    pub epoch: u32,
}

impl ProxyState {
    /// The endpoints for a call. Waits for a service or an instance that may just restart.
    pub(crate) async fn cluster(&self, to: &Destination, protocol: Protocol) -> Result<Arc<Cluster>, Failure> {
        let known = || to.cluster(&self.clusters.load(), protocol);
        let failure = match known() {
            Ok(cluster) => return Ok(cluster),
            Err(failure) => failure,
        };

        if let Some(former) = self.former_cluster(to, protocol) {
            return Ok(former);
        }

        if self.is_loading.load(Relaxed) {
            Box::pin(self.wait_while_loading(|| known().is_ok())).await;
            if let Ok(cluster) = known() {
                return Ok(cluster);
            }
        }

        let since = self.gone.lock().since(&to.name());
        let until = since.map_or(self.started, |since| since.max(self.started)) + UNKNOWN_TIMEOUT;
        if Instant::now() >= until {
            return Err(failure);
        }
        Box::pin(self.wait_until_known(|| known().ok(), until)).await.ok_or(failure)
    }

    /// Pods that leave the mesh keep their addresses. Their nodes serve them until the callers have switched to direct
    /// connections.
    fn former_cluster(&self, to: &Destination, protocol: Protocol) -> Option<Arc<Cluster>> {
        let address = to.called_address.as_ref()?;
        let now = Instant::now();

        if to.is_undeclared_port {
            let pods = Services::from([(to.service.clone(), vec![address.pod.as_ref()?.endpoint.clone()].into())]);
            return to.cluster(&Clusters::new(now).with_pods(&pods, now), protocol).ok();
        }

        let endpoints = self.gone.lock().running_instances(&to.service, now);
        if endpoints.is_empty() {
            return None;
        }

        let services = Services::from([(to.service.clone(), endpoints.into())]);
        to.cluster(&Clusters::new(now).rebuild(&services, now), protocol).ok()
    }

    /// Protocol that a TCP port declares, or did before it was withdrawn. Waits like [`Self::cluster`].
    pub(crate) async fn protocol(&self, to: &Destination) -> Option<Protocol> {
        if !to.is_undeclared_port && self.is_only_routed(&to.service) {
            return Some(Protocol::Http);
        }

        let cluster = self.cluster(to, Protocol::Tcp).await.ok().or_else(|| to.pool(&self.clusters.load()).cloned());
        let declared = cluster.as_ref().and_then(|cluster| cluster.entries().first());
        declared
            .map(|entry| entry.endpoint().protocol)
            .or_else(|| self.gone.lock().protocol(&to.service, Port::tcp(to.port)))
    }

    /// False shortly after the start, and while the first join loads services.
    pub fn has_all_services(&self) -> bool {
        self.vips.is_complete() && !self.is_loading.load(Relaxed)
    }

    /// Waits until a service is known, or the first join has loaded all others.
    pub async fn wait_while_loading(&self, is_known: impl Fn() -> bool) {
        let is_settled = || (is_known() || !self.is_loading.load(Relaxed)).then_some(());
        self.wait_until_known(is_settled, self.started + LOADING_TIMEOUT).await;
    }

    /// Does no node offer this service, and only a route defines it?
    pub fn is_only_routed(&self, service: &ServiceName) -> bool {
        self.routes.load().service(service).is_some_and(ServiceRoutes::has_own_routes)
            && !self.clusters.load().has_service(service)
    }

    /// Replaces routes and faults. Open requests end where they began.
    pub fn set_routes(&self, table: RouteTable, trials: BTreeMap<ServiceName, Vec<Arc<AtomicU64>>>) {
        let routed = Arc::new(table.services().map(|(service, _)| service).chain(trials.keys()).cloned().collect());
        self.routes.has_affinities.store(table.has_affinities(), Ordering::Relaxed);
        self.routes.current.store(Arc::new(RoutesInEffect { table, trials }));
        self.clusters.rcu(|clusters| clusters.with_routed(Arc::clone(&routed)));
    }

    /// Remembers services that have just been withdrawn.
    pub fn on_services(&self, now: &Services, at: Instant) {
        self.gone.lock().update(&self.services.borrow(), now, at);
    }

    /// Settings for a UDP flow that begins now.
    pub(crate) fn flow_settings(&self) -> FlowSettings<'_> {
        let idle_timeout = self.limits.load().flow_timeout;
        FlowSettings { telemetry: &self.telemetry, idle_timeout, is_draining: self.drain.is_started() }
    }

    /// Waits until `known` returns something after a change of the services.
    pub(crate) async fn wait_until_known<T>(&self, known: impl Fn() -> Option<T>, until: Instant) -> Option<T> {
        let mut services = self.services.subscribe();
        loop {
            let found = known();
            if found.is_some() || !matches!(tokio::time::timeout_at(until.into(), services.changed()).await, Ok(Ok(())))
            {
                return found;
            }
        }
    }
}

/// The routes and faults of this node.
#[derive(Debug, Default)]
pub struct SharedRoutes {
    current: ArcSwap<RoutesInEffect>,
    /// Spares inbound requests the search for `baggage`.
    has_affinities: AtomicBool,
}

/// A [`RouteTable`], with the trials that it includes.
#[derive(Debug, Default)]
pub struct RoutesInEffect {
    table: RouteTable,
    /// Counters of the requests that meet a trial, by called service.
    trials: BTreeMap<ServiceName, Vec<Arc<AtomicU64>>>,
}

impl SharedRoutes {
    /// The current ones. Not to be held across an `.await`.
    pub fn load(&self) -> Guard<Arc<RoutesInEffect>> {
        self.current.load()
    }

    pub(crate) fn load_full(&self) -> Arc<RoutesInEffect> {
        self.current.load_full()
    }

    /// The members of `baggage` that requests inherit from this request of another node.
    pub(crate) fn versions_of(&self, head: &v1::StreamHeader, service: &ServiceName) -> Option<Arc<[u8]>> {
        if !self.has_affinities.load(Ordering::Relaxed) {
            return None;
        }
        let fields = head.headers.iter().filter(|field| field.name == baggage::BAGGAGE.as_str().as_bytes());
        let versions = self.load().versions_in(fields.map(|field| &field.value[..]), service);
        (!versions.is_empty()).then(|| versions.into())
    }
}

impl RoutesInEffect {
    /// Counts a request for the trials of the service's routes.
    pub(crate) fn count_for_trials(&self, service: &ServiceName) {
        for requests in self.trials.get(service).into_iter().flatten() {
            requests.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl std::ops::Deref for RoutesInEffect {
    type Target = RouteTable;

    fn deref(&self) -> &RouteTable {
        &self.table
    }
}

/// Holds requests back after the start, until this node has the current authorization policies.
#[derive(Debug, Default)]
pub struct StartGate {
    is_open: AtomicBool,
    is_open_for_own: AtomicBool,
    is_locked: AtomicBool,
    is_overdue: AtomicBool,
    opened: Notify,
}

impl StartGate {
    /// Lets all requests pass from now on.
    pub fn open(&self) {
        self.is_open.store(true, Ordering::Release);
        self.opened.notify_waiters();
    }

    /// Lets requests of programs of this host pass.
    pub fn open_for_own(&self) {
        self.is_open_for_own.store(true, Ordering::Release);
        self.opened.notify_waiters();
    }

    /// Notes that the node has never had the policies of its mesh.
    pub fn lock(&self) {
        self.is_locked.store(true, Ordering::Release);
    }

    /// True from [`Self::lock`] until [`Self::open`].
    pub fn is_locked(&self) -> bool {
        self.is_locked.load(Ordering::Acquire) && !self.is_open()
    }

    /// Refuses requests instead of holding them, until [`Self::open`].
    pub fn refuse(&self) {
        self.is_overdue.store(true, Ordering::Release);
        self.opened.notify_waiters();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Waits until requests may pass; false if they are refused. `is_own`: they are of programs of this host.
    pub(crate) async fn opened(&self, is_own: bool) -> bool {
        loop {
            let opened = self.opened.notified();
            if self.is_open() || (is_own && self.is_open_for_own.load(Ordering::Acquire)) {
                return true;
            }
            if self.is_overdue.load(Ordering::Acquire) {
                return false;
            }
            opened.await;
        }
    }
}

/// What a client did in place of sending a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NonHttpBehavior {
    /// It sent data of another protocol.
    SentOtherProtocol,
    /// It waited for the server to send first.
    WaitedForServer,
}

/// Services whose clients do not speak HTTP, although the service is declared to. Usually `protocol` is missing in the
/// configuration of a database, SSH or SMTP service.
#[derive(Debug, Default)]
pub struct NonHttpClients(Mutex<BTreeMap<ServiceName, Instant>>);

impl NonHttpClients {
    /// Remembers the service. Logs its name at most once an hour.
    pub fn on_client(&self, service: &ServiceName, behavior: NonHttpBehavior) {
        let mut services = self.services();
        if services.len() >= MAX_NON_HTTP_SERVICES && !services.contains_key(service) {
            return;
        }
        if services.insert(service.clone(), Instant::now()).is_none() {
            let what = match behavior {
                NonHttpBehavior::SentOtherProtocol => "sent something else than HTTP",
                NonHttpBehavior::WaitedForServer => "waited for the service to speak first",
            };
            tracing::warn!(
                %service,
                "a client {what}: if the service does not speak HTTP, write protocol = \"tcp\" in its [[service]]"
            );
        }
    }

    /// Names of the remembered services.
    pub fn names(&self) -> Vec<String> {
        self.services().keys().map(ToString::to_string).collect()
    }

    fn services(&self) -> MutexGuard<'_, BTreeMap<ServiceName, Instant>> {
        let mut services = self.0.lock();
        services.retain(|_, seen| seen.elapsed() < NON_HTTP_TTL);
        services
    }
}

/// Connections to hosts outside the mesh by result: `starling_passed_connections_total{result}`.
#[derive(Debug, Default)]
pub struct PassthroughCounts {
    pub(crate) passed: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) looped: AtomicU64,
}

impl PassthroughCounts {
    /// Number of the node's own connections that traffic capture redirected back to it.
    pub fn looped(&self) -> u64 {
        self.looped.load(Ordering::Relaxed)
    }

    /// Publishes the counts by the macros of `metrics`.
    pub fn publish(&self) {
        for (result, count) in
            [("passed", &self.passed), ("refused", &self.refused), ("failed", &self.failed), ("looped", &self.looped)]
        {
            let count = count.load(Ordering::Relaxed);
            metrics::counter!("starling_passed_connections_total", "result" => result).absolute(count);
        }
    }
}

/// Which services call which, as far as there are retries at the called service or below. Usually there are none: then
/// a response costs one atomic load.
///
/// Clients get these retries reported, so that one retry budget covers the whole call chain (decision 25).
#[derive(Debug, Default)]
pub struct DownstreamRetries {
    has_retries: AtomicBool,
    /// Called services by the path of the calling service.
    calls: Mutex<BTreeMap<Box<str>, BTreeSet<ServiceName>>>,
}

impl DownstreamRetries {
    /// Records that the service with the path `source` retried a request to `destination`, or that `destination`
    /// reported retries. Clients without a known service (an empty path) serve nobody who needs the report.
    pub fn record(&self, source: &str, destination: &ServiceName) {
        if source.is_empty() {
            return;
        }
        let mut calls = self.calls.lock();
        if !calls.get(source).is_some_and(|destinations| destinations.contains(destination)) {
            calls.entry(source.into()).or_default().insert(destination.clone());
        }
        self.has_retries.store(true, Relaxed);
    }

    /// Retries to report to `caller` (a path) in responses of `service`. Calls to `caller` itself are left out: it
    /// would count its own retries as downstream ones.
    pub fn report(
        &self,
        clusters: &ArcSwap<Clusters>,
        service: &ServiceName,
        caller: &str,
        now: Instant,
    ) -> DownstreamRetryRate {
        if !self.has_retries.load(Relaxed) {
            return DownstreamRetryRate::default();
        }
        let clusters = clusters.load();
        let calls = self.calls.lock();
        let destinations =
            calls.get(service.path()).into_iter().flatten().filter(|destination| destination.path() != caller);
        destinations.map(|destination| spent_on_retries(&clusters, destination, now)).max().unwrap_or_default()
    }

    /// Removes services that have no retries any more.
    pub fn remove_ended(&self, clusters: &Clusters, now: Instant) {
        let mut calls = self.calls.lock();
        calls.retain(|_, destinations| {
            destinations.retain(|destination| spent_on_retries(clusters, destination, now).permille > 0);
            !destinations.is_empty()
        });
        self.has_retries.store(!calls.is_empty(), Relaxed);
    }
}

fn spent_on_retries(clusters: &Clusters, destination: &ServiceName, now: Instant) -> DownstreamRetryRate {
    clusters.cluster(destination).map(|cluster| cluster.budget().retry_load(now)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn name(name: &str) -> ServiceName {
        name.parse().unwrap()
    }

    #[test]
    fn service_reports_only_retries_of_its_own_calls() {
        let now = Instant::now();
        let services = ["stock", "pricing", "web"].map(|service| (name(service), [].into())).into();
        let clusters = ArcSwap::from_pointee(Clusters::new(now).rebuild(&services, now));
        let downstream_retries = DownstreamRetries::default();
        let reported = |service: &str, caller: &str, now| {
            downstream_retries.report(&clusters, &name(service), caller, now).permille
        };
        for (service, retries) in [("stock", 1), ("pricing", 5), ("web", 9)] {
            let clusters = clusters.load();
            let budget = clusters.cluster(&name(service)).unwrap().budget();
            (0..100).for_each(|_| budget.on_request(now));
            assert!((0..retries).all(|_| budget.withdraw(now)));
        }
        assert_eq!(reported("orders", "", now), 0, "no calls are recorded");
        downstream_retries.record(name("orders").path(), &name("stock"));
        downstream_retries.record(name("orders").path(), &name("web"));
        downstream_retries.record(name("cart").path(), &name("pricing"));
        downstream_retries.record("", &name("web"));
        assert_eq!(reported("orders", "", now), 90);
        assert_eq!(reported("orders", name("web").path(), now), 10, "calls to the caller are left out");
        assert_eq!(reported("cart", name("web").path(), now), 50);
        assert_eq!(reported("stock", "", now), 0);
        downstream_retries.remove_ended(&clusters.load(), now);
        assert!(downstream_retries.has_retries.load(Relaxed));
        downstream_retries.remove_ended(&clusters.load(), now + Duration::from_secs(20));
        assert!(!downstream_retries.has_retries.load(Relaxed) && downstream_retries.calls.lock().is_empty());
    }
}
