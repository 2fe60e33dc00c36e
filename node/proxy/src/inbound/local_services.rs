//! The service endpoints that this node offers, with their policies and their load. They can change while it runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_balancing::{ConcurrencyLimit, ConcurrencyLimiter, DownstreamRetryRate, LoadMeter, Timeline};
use starling_config::Health;
use starling_policy::Policies;
use starling_proto::mesh::v1;
use starling_proto::{Protocol, RouteSettings, ServiceName, SpiffeId};
use starling_quota::{Quotas, ServiceQuota};
use starling_routes::RouteTable;
use tokio::sync::watch;

use crate::inbound::application::Application;
use crate::protection::{LivePolicy, Parents, PolicyTrial};

/// The current table of local endpoints. Lookups take no lock. A change replaces the whole table: a request sees the
/// old or the new one, and keeps the endpoint that it found.
#[derive(Debug)]
pub struct LocalServices {
    current: ArcSwap<Endpoints>,
    /// The authorization policies in effect, and those of them that are on trial.
    policies: ArcSwap<(Policies, Vec<PolicyTrial>)>,
    pub(crate) parents: Parents,
    quotas: Arc<Quotas>,
    policy_changes: watch::Sender<()>,
    changes: watch::Sender<()>,
}

impl LocalServices {
    /// Creates the initial table.
    #[must_use]
    pub fn new(endpoints: impl IntoIterator<Item = LocalEndpoint>, quotas: Arc<Quotas>) -> Self {
        let offered = endpoints
            .into_iter()
            .map(|endpoint| ((endpoint.service.clone(), endpoint.number), Arc::new(endpoint.with_quota(&quotas))))
            .collect();
        Self {
            current: ArcSwap::from_pointee(Endpoints { offered, former: Vec::new() }),
            policies: ArcSwap::default(),
            parents: Parents::default(),
            quotas,
            policy_changes: watch::Sender::default(),
            changes: watch::Sender::default(),
        }
    }

    /// Finds an endpoint of a service, including a former one.
    #[must_use]
    pub fn find(&self, service: &ServiceName, number: u32) -> Option<Arc<LocalEndpoint>> {
        let endpoints = self.current.load();
        let former =
            || endpoints.former.iter().rfind(|endpoint| endpoint.service == *service && endpoint.number == number);
        endpoints.offered.get(&(service.clone(), number)).or_else(former).map(Arc::clone)
    }

    /// The endpoints that are currently offered.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<LocalEndpoint>> {
        self.current.load().offered.values().map(Arc::clone).collect()
    }

    /// Number of requests in flight, including those of former endpoints.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.current.load().iter().map(|endpoint| endpoint.meter.in_flight()).sum()
    }

    /// Adds an endpoint. Returns the one that it replaces, of the same service and number. Requests of that one
    /// continue; call [`forget`](Self::forget) for it later.
    pub fn add(&self, endpoint: LocalEndpoint) -> Option<Arc<LocalEndpoint>> {
        let endpoint = Arc::new(endpoint.with_quota(&self.quotas));
        let set_policy = |(policies, trials): &(Policies, Vec<PolicyTrial>)| endpoint.set_policy(policies, trials);
        set_policy(&self.policies.load());
        let replaced = self.replace(&(endpoint.service.clone(), endpoint.number), Some(&endpoint));
        // The policies may have changed meanwhile.
        set_policy(&self.policies.load());
        self.changes.send_replace(());
        replaced
    }

    /// Stops offering an endpoint. It still serves clients that do not know of the change, until
    /// [`forget`](Self::forget).
    pub fn remove(&self, service: &ServiceName, number: u32) -> Option<Arc<LocalEndpoint>> {
        let removed = self.replace(&(service.clone(), number), None)?;
        self.changes.send_replace(());
        Some(removed)
    }

    /// Refuses new requests for a removed endpoint.
    pub fn forget(&self, removed: &Arc<LocalEndpoint>) {
        self.current.rcu(|endpoints| {
            let mut endpoints = Endpoints::clone(endpoints);
            endpoints.former.retain(|endpoint| !Arc::ptr_eq(endpoint, removed));
            endpoints
        });
    }

    /// Applies authorization policies to all endpoints, also to removed ones that still serve, and to the parents of `routes`.
    /// `trials`: those of their changes that are on trial.
    pub fn set_policies(&self, policies: Policies, trials: Vec<PolicyTrial>, routes: &RouteTable) {
        self.parents.update(routes, &policies, &trials, &self.quotas);
        self.policies.store(Arc::new((policies, trials)));
        let all = self.policies.load();
        self.current.load().iter().for_each(|endpoint| endpoint.set_policy(&all.0, &all.1));
        self.policy_changes.send_replace(());
    }

    /// The authorization policies in effect.
    #[must_use]
    pub fn policies(&self) -> Policies {
        self.policies.load().0.clone()
    }

    /// The quotas of all services.
    pub const fn quotas(&self) -> &Arc<Quotas> {
        &self.quotas
    }

    /// Notifies of each change of the policies.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.policy_changes.subscribe()
    }

    /// Notifies of each change.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Offers `next` under a key. The endpoint that was offered becomes a former one, and is returned.
    fn replace(&self, key: &LocalKey, next: Option<&Arc<LocalEndpoint>>) -> Option<Arc<LocalEndpoint>> {
        let before = self.current.rcu(|endpoints| {
            let mut endpoints = Endpoints::clone(endpoints);
            endpoints.former.extend(endpoints.offered.remove(key));
            endpoints.offered.extend(next.map(|next| (key.clone(), Arc::clone(next))));
            endpoints
        });
        before.offered.get(key).map(Arc::clone)
    }
}

/// A local endpoint of a service.
#[derive(Debug)]
pub struct LocalEndpoint {
    /// Name of the service.
    pub service: ServiceName,
    /// Distinguishes the endpoints of one service on this node.
    pub number: u32,
    /// Whether it takes requests, apart from its health checks.
    pub readiness: Readiness,
    /// The application that serves the requests.
    pub application: Application,
    /// Protocol of the application.
    pub protocol: Protocol,
    /// Port that clients use.
    pub port: u16,
    /// Labels for endpoint selection.
    pub labels: BTreeMap<String, String>,
    /// Load balancing settings for clients.
    pub settings: EndpointSettings,
    /// Active health check; `None`: the health follows from the requests.
    pub health: Option<Health>,
    /// Limits concurrent requests.
    pub limiter: Arc<ConcurrencyLimiter>,
    /// Who may call it.
    pub(crate) policy: LivePolicy,
    tunnels: Mutex<Option<Tunnels>>,
    has_served_http: AtomicBool,
    /// Shared by all endpoints of the service. Set when the endpoint is offered.
    quota: Option<Arc<ServiceQuota>>,
    meter: LoadMeter,
    /// Number of consecutive connections that the application refused.
    refused_connections: AtomicU32,
    /// For an application with protocol `detect`: it accepted a connection, but does not support HTTP/2.
    is_http1: AtomicBool,
}

/// State of an endpoint according to its orchestrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// Serves requests.
    Ready,
    /// Announced as unhealthy; its requests are refused.
    NotReady,
    /// Announced as draining; serves requests only while no other endpoint can.
    Terminating,
}

/// Service and number of an endpoint.
type LocalKey = (ServiceName, u32);

/// TCP connections to an HTTP service, whose requests no node has seen.
#[derive(Debug, Clone)]
pub struct Tunnels {
    /// Their number since the last hour without any.
    pub count: u64,
    /// The node that opened the last one.
    pub last_from: SpiffeId,
    last_at: Instant,
}

impl Tunnels {
    fn is_recent(&self) -> bool {
        self.last_at.elapsed() < Duration::from_hours(1)
    }
}

/// Load balancing settings that an endpoint announces to clients.
#[derive(Debug, Clone, Default)]
pub struct EndpointSettings {
    /// Capacity relative to other endpoints; 0: the default.
    pub weight: u32,
    /// Failover tier: clients use the lowest tier that is available.
    pub tier: u8,
    /// Timeouts, retries and other settings for requests to the service.
    pub route: RouteSettings,
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub struct InFlight {
    endpoint: Arc<LocalEndpoint>,
    /// Number of requests in flight when this one began, including itself.
    concurrent: u32,
}

fn limiter(policy: ConcurrencyLimit) -> Arc<ConcurrencyLimiter> {
    Arc::new(ConcurrencyLimiter::new(policy, timeline()))
}

fn timeline() -> Timeline {
    Timeline::starting(Instant::now())
}

impl LocalEndpoint {
    /// Number of an endpoint that is configured or registered. Those of pods are higher.
    pub const FIRST: u32 = 0;

    /// Creates an endpoint without load.
    #[must_use]
    pub fn new(service: ServiceName, application: Application, protocol: Protocol, port: u16) -> Self {
        let (labels, settings, meter) = (BTreeMap::new(), EndpointSettings::default(), LoadMeter::new(timeline()));
        let limiter = limiter(ConcurrencyLimit::Off);
        let (health, refused_connections, is_http1) = (None, AtomicU32::new(0), AtomicBool::new(false));
        Self {
            service,
            number: Self::FIRST,
            readiness: Readiness::Ready,
            application,
            protocol,
            port,
            labels,
            settings,
            health,
            limiter,
            policy: LivePolicy::default(),
            tunnels: Mutex::default(),
            has_served_http: AtomicBool::new(false),
            quota: None,
            meter,
            refused_connections,
            is_http1,
        }
    }

    /// Sets the concurrency limit.
    #[must_use]
    pub fn with_limit(self, policy: ConcurrencyLimit) -> Self {
        Self { limiter: limiter(policy), ..self }
    }

    /// Sets the concurrency limit that a `[[service]]` has by default.
    #[must_use]
    pub fn with_default_limit(self) -> Self {
        self.with_limit(ConcurrencyLimit::default())
    }

    fn with_quota(self, quotas: &Quotas) -> Self {
        Self { quota: Some(quotas.service(&self.service)), ..self }
    }

    /// The quota of its service, if that has limits.
    pub(crate) fn quota(&self) -> Option<&ServiceQuota> {
        self.quota.as_deref().filter(|quota| quota.has_limits())
    }

    /// Builds the record that announces the endpoint to the mesh.
    #[must_use]
    pub fn record(&self, zone: &str, draining: bool) -> v1::ServiceRecord {
        v1::ServiceRecord {
            service: self.service.path().to_owned(),
            instance: self.number,
            port: self.port.into(),
            protocol: v1::Protocol::from(self.protocol).into(),
            labels: self.labels.clone(),
            zone: zone.to_owned(),
            healthy: self.readiness != Readiness::NotReady,
            draining: draining || self.readiness == Readiness::Terminating,
            weight: self.settings.weight,
            tier: self.settings.tier.into(),
            route: (!self.settings.route.is_empty()).then(|| (&self.settings.route).into()),
        }
    }

    fn set_policy(&self, policies: &Policies, trials: &[PolicyTrial]) {
        self.policy.set(&self.service, policies.for_service(&self.service), trials);
    }

    /// Remembers that an endpoint of protocol `detect` gets HTTP.
    pub(crate) fn on_http_request(&self) {
        if self.protocol == Protocol::Detect && !self.has_served_http.load(Ordering::Relaxed) {
            self.has_served_http.store(true, Ordering::Relaxed);
        }
    }

    /// Counts a TCP connection from this node, if the endpoint expects HTTP.
    pub(crate) fn on_tunnel(&self, from: &SpiffeId) {
        if self.protocol.is_http() || self.has_served_http.load(Ordering::Relaxed) {
            let mut tunnels = self.tunnels.lock();
            let count = tunnels.take().filter(Tunnels::is_recent).map_or(0, |tunnels| tunnels.count);
            *tunnels = Some(Tunnels { count: count + 1, last_from: from.clone(), last_at: Instant::now() });
        }
    }

    /// Its recent TCP connections, if it expects HTTP.
    pub fn tunnels(&self) -> Option<Tunnels> {
        self.tunnels.lock().clone().filter(Tunnels::is_recent)
    }

    /// Counts a request as in flight.
    #[must_use]
    pub fn begin_request(self: &Arc<Self>) -> InFlight {
        InFlight { concurrent: self.meter.begin(), endpoint: Arc::clone(self) }
    }

    /// Reports whether the application accepted a connection or a request.
    pub fn on_connect_result(&self, accepted: bool) {
        if !accepted {
            self.refused_connections.fetch_add(1, Ordering::Relaxed);
        } else if self.refused_connections.load(Ordering::Relaxed) > 0 {
            self.refused_connections.store(0, Ordering::Relaxed);
        }
    }

    /// Whether an application with protocol `detect` is known not to support HTTP/2.
    pub fn is_http1_only(&self) -> bool {
        self.is_http1.load(Ordering::Relaxed)
    }

    /// Stores the detected protocol. It is reset after a failure, because another program may have replaced the
    /// application.
    pub fn set_http1_only(&self, is_http1: bool) {
        self.is_http1.store(is_http1, Ordering::Relaxed);
    }

    /// Number of consecutive connections that the application refused.
    #[must_use]
    pub fn refused_connections(&self) -> u32 {
        self.refused_connections.load(Ordering::Relaxed)
    }

    /// Load report for clients, which is part of each response.
    #[must_use]
    pub fn load(&self, epoch: u32, downstream_retries: DownstreamRetryRate) -> v1::Load {
        v1::Load {
            in_flight: self.meter.in_flight(),
            latency_us: self.meter.latency_us(),
            limit: self.limiter.limit(),
            epoch,
            retry_permille: downstream_retries.permille,
            retry_tiers: downstream_retries.tiers,
        }
    }
}

impl InFlight {
    /// Records the latency of a response. Do not call it for failures: failing fast is not low latency.
    pub fn on_response(&self, latency: Duration, now: Instant) {
        self.endpoint.meter.on_response(self.concurrent, latency, now);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.endpoint.meter.end();
    }
}

/// An immutable table of the local endpoints.
#[derive(Debug, Clone, Default)]
struct Endpoints {
    offered: BTreeMap<LocalKey, Arc<LocalEndpoint>>,
    /// Endpoints that were replaced or removed within the last seconds. They still have requests, or clients that do
    /// not know of the change.
    former: Vec<Arc<LocalEndpoint>>,
}

impl Endpoints {
    /// The offered endpoints, and former ones that still serve.
    fn iter(&self) -> impl Iterator<Item = &Arc<LocalEndpoint>> {
        self.offered.values().chain(&self.former)
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::Protocol;

    use super::*;
    use crate::inbound::application::Application;

    fn endpoint(name: &str, port: u16) -> LocalEndpoint {
        let application = Application::local(std::net::SocketAddr::from(([127, 0, 0, 1], port)));
        LocalEndpoint::new(name.parse().unwrap(), application, Protocol::Http, 80)
    }

    fn table(endpoints: impl IntoIterator<Item = LocalEndpoint>) -> LocalServices {
        let (this, saved) = (starling_proto::NodeId::from_bytes([0; 16]), v1::SavedQuotas::default());
        LocalServices::new(endpoints, Arc::new(Quotas::new(this, 0, saved, Instant::now(), Duration::ZERO)))
    }

    #[test]
    fn replaced_endpoint_is_found_and_earlier_requests_continue() {
        let (services, orders) = (table([endpoint("orders", 1), endpoint("web", 1)]), "orders".parse().unwrap());
        let (before, web) = (services.find(&orders, 0).unwrap(), services.find(&"web".parse().unwrap(), 0).unwrap());
        let in_flight = before.begin_request();
        assert!(Arc::ptr_eq(&services.add(endpoint("orders", 2)).unwrap(), &before));
        assert!(!Arc::ptr_eq(&services.find(&orders, 0).unwrap(), &before) && services.all().len() == 2);
        assert!(Arc::ptr_eq(&services.find(&"web".parse().unwrap(), 0).unwrap(), &web), "others are not touched");
        assert_eq!(services.in_flight(), 1, "the request of the one before is still served");
        drop(in_flight);
        assert_eq!(services.in_flight(), 0);
    }

    #[test]
    fn removed_endpoint_serves_until_it_is_forgotten() {
        let (services, orders) = (table([endpoint("orders", 1)]), "orders".parse().unwrap());
        let removed = services.remove(&orders, 0).unwrap();
        assert!(services.all().is_empty() && services.find(&orders, 0).is_some());
        assert!(services.remove(&orders, 0).is_none(), "it was removed already");
        assert!(services.add(endpoint("orders", 2)).is_none());
        services.forget(&removed);
        assert!(!Arc::ptr_eq(&services.find(&orders, 0).unwrap(), &removed), "what was offered again stays");
        services.forget(&services.remove(&orders, 0).unwrap());
        assert!(services.find(&orders, 0).is_none());
    }

    #[test]
    fn endpoint_is_found_by_service() {
        let services = table([endpoint("orders", 1), endpoint("stock", 2)]);
        let orders = "orders".parse().unwrap();
        assert_eq!(services.find(&orders, 0).unwrap().service, orders);
        assert!(services.find(&"web".parse().unwrap(), 0).is_none());
        assert_eq!(services.all().len(), 2);
    }

    #[test]
    fn request_is_in_flight_until_dropped() {
        let endpoints = table([endpoint("orders", 1)]);
        let orders = endpoints.find(&"orders".parse().unwrap(), 0).unwrap();
        let in_flight = orders.begin_request();
        assert_eq!((endpoints.in_flight(), orders.load(7, DownstreamRetryRate::default()).in_flight), (1, 1));
        in_flight.on_response(Duration::from_micros(800), Instant::now());
        drop(in_flight);
        let load = orders.load(7, DownstreamRetryRate::default());
        assert_eq!((load.in_flight, load.latency_us, load.epoch), (0, 800, 7));
    }
}
