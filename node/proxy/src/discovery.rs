//! Where calls go: the services of the catalog, their routes and their addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_balancing::{Cluster, Clusters};
use starling_config::Config;
use starling_host::dns::VirtualIpTable;
use starling_http::Failure;
use starling_proto::departure::RETURN_TIMEOUT;
use starling_proto::{Endpoint, Homes, MeshName, NodeId, Protocol, ServiceName, Services};
use starling_routes::{RouteTable, ServiceRoutes};
use tokio::sync::watch;

use crate::departures::{Departed, Departures, Presence, WaitLimits};
use crate::destination::Destination;
use crate::homes::DeclaredHomes;
use crate::pods::cluster_ips::ClusterIps;
use crate::pods::directory::PodDirectory;
use crate::pods::refused_ports::RefusedPodPorts;
use crate::shared_routes::SharedRoutes;
use crate::siblings::SupersededSiblings;
use crate::tcp_calls::TcpCalls;

/// Maximum time after the start in which requests wait for a service, while the catalog is still loading. Multiplied by the
/// size factor.
const LOADING_TIMEOUT: Duration = Duration::from_secs(30);

/// This node's view of the services of the mesh.
pub struct Discovery {
    /// Load balancing state of each service.
    pub clusters: ArcSwap<Clusters>,
    /// Routes and faults.
    pub routes: SharedRoutes,
    /// Virtual IPs of the services.
    pub vips: Arc<VirtualIpTable>,
    /// The pods that are served at their own address.
    pub pods: PodDirectory,
    pub(crate) refused_pod_ports: RefusedPodPorts,
    /// The cluster IPs that pods call through the mesh.
    pub cluster_ips: ClusterIps,
    /// The containers of this host whose Compose names follow a split.
    pub siblings: SupersededSiblings,
    pub(crate) declared_homes: DeclaredHomes,
    /// Facts about the TCP connections of local programs.
    pub tcp_calls: TcpCalls,
    /// When the node started.
    pub started: Instant,
    /// `mesh.outage_grace`.
    pub outage_grace: Duration,
    services: watch::Sender<Arc<Services>>,
    departures: Mutex<Departures>,
    /// Number of endpoints whose nodes are down. Requests check it first, and so avoid the lock of `departures` while all
    /// nodes are up.
    down_endpoints: AtomicUsize,
    /// Whether an endpoint has left for a restart of its agent. Sessions check it first, to avoid the lock of `departures`.
    has_restarted_endpoints: AtomicBool,
    is_loading: AtomicBool,
    size_factor: AtomicU32,
}

impl Discovery {
    /// Calls use `services` until the first [update](Self::update).
    pub fn new(config: &Config, services: &Services, vips: Arc<VirtualIpTable>) -> Self {
        let now = Instant::now();
        let clusters =
            Clusters::new(now).on_node(&config.node.name).in_zone(&config.node.zone).with_routes(config.routes.clone());

        Self {
            clusters: ArcSwap::from_pointee(clusters.rebuild(services, now)),
            routes: SharedRoutes::default(),
            vips,
            pods: PodDirectory::default(),
            refused_pod_ports: RefusedPodPorts::default(),
            cluster_ips: ClusterIps::default(),
            siblings: SupersededSiblings::default(),
            declared_homes: DeclaredHomes::default(),
            tcp_calls: TcpCalls::default(),
            started: now,
            outage_grace: config.mesh.outage_grace,
            services: watch::Sender::default(),
            departures: Mutex::new(Departures::new(config.mesh.outage_grace)),
            down_endpoints: AtomicUsize::new(0),
            has_restarted_endpoints: AtomicBool::new(false),
            is_loading: AtomicBool::new(false),
            size_factor: AtomicU32::new(1),
        }
    }

    /// The services from which `clusters` and `vips` are built. Instances outside a declared home are held, even if their
    /// nodes do not say so yet.
    pub fn services(&self) -> Arc<Services> {
        Arc::clone(&self.services.borrow())
    }

    /// Notifies when the services, routes or homes change, when the catalog has loaded, and when a node that is down will not return.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Services>> {
        self.services.subscribe()
    }

    /// Switches to the services of a new view.
    pub fn update(&self, catalog: Arc<Services>, presence: &dyn Fn(NodeId) -> Presence) {
        let before = self.services();
        let services = self.declared_homes.mark(catalog);

        let mut departures = self.departures.lock();
        departures.update(&before, &services, presence, Instant::now());
        let down = departures.down_count();
        let has_fewer_down = down < self.down_endpoints.swap(down, Relaxed);
        self.has_restarted_endpoints.store(departures.has_restarted(), Relaxed);
        drop(departures);

        // Most views only change the load of members.
        if !Arc::ptr_eq(&before, &services) {
            self.publish(services);
        } else if has_fewer_down {
            self.services.send_modify(|_| {});
        }
    }

    /// The declared homes.
    pub fn homes(&self) -> Arc<Homes> {
        self.declared_homes.load()
    }

    /// Replaces the declared homes. TCP connections to the instances that they leave out end.
    pub fn set_homes(&self, homes: Arc<Homes>) {
        match self.declared_homes.set(homes) {
            Some(services) => self.publish(services),
            None => self.services.send_modify(|_| {}),
        }
    }

    /// Whether `to` takes HTTP requests where it takes no other connection, and its service has had no other connection.
    pub(crate) fn expects_only_requests(&self, to: &Destination) -> bool {
        let services = self.services();
        let Some(instances) = services.get(&to.service) else { return false };

        let takes_only_requests = |instance: &Endpoint| instance.takes_calls() && instance.is_held_for_tcp();
        (to.takes_only_requests() || instances.iter().any(takes_only_requests))
            && !instances.iter().any(Endpoint::has_connections)
    }

    /// Gives addresses to the names that new routes define, and wakes the waiting calls.
    pub fn on_new_routes(&self) {
        self.publish(self.services());
    }

    fn publish(&self, services: Arc<Services>) {
        self.vips.set_services(Arc::clone(&services), SystemTime::now());
        let observed = self.vips.observe(services.keys().chain(self.routes.load().names()), SystemTime::now());
        if observed.refused > 0 {
            tracing::warn!(
                services = observed.refused,
                "dns.vip_range is full: services got no address; choose a larger range"
            );
        }

        let now = Instant::now();
        self.clusters.rcu(|clusters| clusters.rebuild(&services, now));
        self.services.send_replace(services);
    }

    /// Sets whether the first join has named members or records that are still missing.
    pub fn set_loading(&self, is_loading: bool, size_factor: u32) {
        self.size_factor.store(size_factor, Relaxed);
        if self.is_loading.swap(is_loading, Relaxed) != is_loading {
            self.services.send_modify(|_| {});
        }
    }

    /// The endpoints for a call. Waits for a service or an instance that may just restart. `wait_limits` gets its last endpoint.
    pub(crate) async fn cluster(
        &self,
        to: &Destination,
        protocol: Protocol,
        wait_limits: impl FnOnce(&Endpoint) -> WaitLimits,
    ) -> Result<Arc<Cluster>, Failure> {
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

        let departed = self.departures.lock().last_of(&to.name()).cloned();
        let until = self.return_deadline(departed, wait_limits);
        if Instant::now() >= until {
            return Err(failure);
        }
        Box::pin(self.wait_for_endpoint(until, || known().ok())).await.ok_or(failure)
    }

    /// The end of the wait of a call that finds no endpoint, after `departed` has left.
    fn return_deadline(
        &self,
        departed: Option<Departed>,
        wait_limits: impl FnOnce(&Endpoint) -> WaitLimits,
    ) -> Instant {
        let until = departed.and_then(|departed| departed.awaited_until(wait_limits, Instant::now()));
        until.into_iter().fold(self.started + RETURN_TIMEOUT, Instant::max)
    }

    /// The end of the wait for a rule whose backends have no instance. `services`: those that the backends may stand for.
    pub(crate) fn return_deadline_of_any<'s>(
        &self,
        services: impl Iterator<Item = &'s ServiceName>,
        wait_limits: impl FnOnce(&Endpoint) -> WaitLimits,
    ) -> Instant {
        let departed = self.departures.lock().last_of_any(services).cloned();
        self.return_deadline(departed, wait_limits)
    }

    /// The end of the wait for the wanted instances of a service, of which none [is in service](starling_routes::is_in_service).
    pub(crate) fn return_deadline_of(&self, service: &ServiceName, is_wanted: impl Fn(&Endpoint) -> bool) -> Instant {
        let departures = self.departures.lock();
        let awaited = departures.out_of_service(service).filter(|(endpoint, _)| is_wanted(endpoint));
        awaited.map(|(_, until)| until).fold(self.started + RETURN_TIMEOUT, Instant::max)
    }

    /// Whether a name may be missing only because its agent or this one restarts.
    pub fn may_appear(&self, name: &MeshName) -> bool {
        let since = self.departures.lock().last_of(name).map_or(self.started, |last| last.since.max(self.started));
        !self.has_all_services() || since.elapsed() < RETURN_TIMEOUT
    }

    /// Whether a service may lack instances only because one of their agents or this one restarts.
    pub fn is_restarting(&self, service: &ServiceName) -> bool {
        let is_listed = self.services().get(service).is_some_and(|all| all.iter().any(Endpoint::is_restarting));
        let has_left = || self.departures.lock().restarted(service, 0, Instant::now()).next().is_some();
        is_listed || !self.has_all_services() || has_left()
    }

    /// Whether the node of a missing instance was declared down within `mesh.outage_grace`.
    pub fn is_down(&self, name: &MeshName) -> bool {
        let departures = self.departures.lock();
        let mut down = departures.down(&name.service, 0, Instant::now());
        down.any(|endpoint| name.instance.as_ref() == Some(&endpoint.instance))
    }

    /// Whether a TCP connection to this port could use an endpoint whose node was declared down within `mesh.outage_grace`.
    pub fn has_down_host(&self, service: &ServiceName, port: u16) -> bool {
        let is_usable = |endpoint: &Endpoint| endpoint.is_last_resort() && !endpoint.is_held_for_tcp();
        self.has_down_endpoints() && self.departures.lock().down(service, port, Instant::now()).any(is_usable)
    }

    /// Whether a TCP connection would wait for a service that has no instance.
    pub fn is_awaited(&self, service: &ServiceName) -> bool {
        let departed = self.departures.lock().last_of(&service.clone().into()).cloned();
        Instant::now() < self.return_deadline(departed, |_| WaitLimits::default())
    }

    /// One of the last instances of a service that has lost all of them within the last day.
    pub fn last_instance(&self, service: &ServiceName) -> Option<Endpoint> {
        self.departures.lock().last_of(&service.clone().into()).map(|departed| departed.endpoint.clone())
    }

    /// The cluster for a call to the address of pods that have just left the mesh ([`Self::former_clusters`]). `None` unless
    /// the client called a pod IP or a cluster IP.
    fn former_cluster(&self, to: &Destination, protocol: Protocol) -> Option<Arc<Cluster>> {
        let address = to.called_address.as_ref()?;
        let now = Instant::now();

        if to.is_undeclared_port {
            let pods = Services::from([(to.service.clone(), vec![address.pod.as_ref()?.endpoint.clone()].into())]);
            return to.cluster(&Clusters::new(now).with_pods(&pods, now), protocol).ok();
        }

        to.cluster(&self.former_clusters(&[&to.service], now), protocol).ok()
    }

    /// Clusters of the instances of `names` that have just left without draining.
    ///
    /// Pods that leave the mesh keep their addresses. Their nodes serve them until the callers have switched to direct
    /// connections.
    pub(crate) fn former_clusters(&self, names: &[&ServiceName], now: Instant) -> Clusters {
        let departures = self.departures.lock();
        let running = names.iter().map(|&name| (name.clone(), departures.still_running(name, now).into()));
        let mut services: Services = running.collect();
        drop(departures);

        services.retain(|_, endpoints| !endpoints.is_empty());
        Clusters::new(now).rebuild(&services, now)
    }

    /// Protocol that a TCP port declares, or did before it was withdrawn. Waits like [`Self::cluster`], but not for a
    /// node that is down: the caller waits for that one, and an HTTP server notices if its client gives up.
    pub(crate) async fn protocol(&self, to: &Destination) -> Option<Protocol> {
        let is_leaving = || self.former_cluster(to, Protocol::Tcp).is_some();
        if !to.is_undeclared_port && self.is_only_routed(&to.service) && !is_leaving() {
            return Some(Protocol::Http);
        }

        if to.cluster(&self.clusters.load(), Protocol::Tcp).is_err()
            && let Some(down) = self.down_endpoint(to, Instant::now(), |endpoint| endpoint.protocol != Protocol::Udp)
        {
            return Some(down.protocol);
        }

        let cluster = self
            .cluster(to, Protocol::Tcp, |_| WaitLimits::default())
            .await
            .ok()
            .or_else(|| to.pool(&self.clusters.load()).cloned());
        let declared = cluster.as_ref().and_then(|cluster| cluster.entries().first());
        declared
            .map(|entry| entry.endpoint().protocol)
            .or_else(|| self.departures.lock().protocol(&to.service, to.port))
    }

    /// False shortly after the start, and while the first join loads services.
    pub fn has_all_services(&self) -> bool {
        self.vips.is_complete() && !self.is_loading.load(Relaxed)
    }

    /// Waits until a service is known, or the first join has loaded all others.
    pub async fn wait_while_loading(&self, is_known: impl Fn() -> bool) {
        let is_settled = || (is_known() || !self.is_loading.load(Relaxed)).then_some(());
        self.wait_for_endpoint(self.started + LOADING_TIMEOUT * self.size_factor.load(Relaxed), is_settled).await;
    }

    /// Whether only a route defines this service, and no node offers it.
    pub fn is_only_routed(&self, service: &ServiceName) -> bool {
        self.routes.load().service(service).is_some_and(ServiceRoutes::has_own_routes)
            && !self.clusters.load().has_service(service)
    }

    /// Replaces routes and faults. Open requests end where they began.
    pub fn set_routes(&self, table: RouteTable, trials: BTreeMap<ServiceName, Vec<Arc<AtomicU64>>>) {
        let routed = Arc::new(table.services().map(|(service, _)| service).chain(trials.keys()).cloned().collect());
        self.routes.store(table, trials);
        self.clusters.rcu(|clusters| clusters.with_routed(Arc::clone(&routed)));
    }

    pub(crate) fn has_down_endpoints(&self) -> bool {
        self.down_endpoints.load(Relaxed) > 0
    }

    /// An endpoint that a call to `to` could use if its node returned. `started`: when the call began.
    pub(crate) fn down_endpoint(
        &self,
        to: &Destination,
        started: Instant,
        is_usable: impl Fn(&Endpoint) -> bool,
    ) -> Option<Endpoint> {
        let is_meant = |endpoint: &Endpoint| {
            to.pin.as_ref().is_none_or(|pin| {
                pin.instance == endpoint.instance && pin.node.is_none_or(|node| node == endpoint.key.node)
            })
        };

        let departures = self.departures.lock();
        let mut down = departures.down(&to.service, to.port, started);
        down.find(|endpoint| is_meant(endpoint) && is_usable(endpoint)).cloned()
    }

    /// The endpoints of `to` that have just left because their agent restarts.
    pub(crate) fn restarted_endpoints(&self, to: &Destination) -> Vec<Endpoint> {
        if !self.has_restarted_endpoints.load(Relaxed) {
            return Vec::new();
        }

        self.departures.lock().restarted(&to.service, to.port, Instant::now()).cloned().collect()
    }

    /// The instances of a service that have just left because their agent restarts.
    pub fn restarted_instances(&self, service: &ServiceName) -> Vec<Endpoint> {
        self.restarted_endpoints(&Destination::new(service.clone(), 0))
    }

    /// The TCP ports that a pod's address had before its agent restarted.
    pub(crate) fn drained_at(&self, address: SocketAddr) -> Vec<Endpoint> {
        self.departures.lock().drained_at(address, Instant::now())
    }

    /// The next time after `since` at which sessions stop waiting for a restarted instance.
    pub(crate) fn next_expiry(&self, since: Instant) -> Option<Instant> {
        self.departures.lock().next_expiry(since)
    }

    /// Waits until `find` returns something for the catalog, or `until` has passed.
    pub(crate) async fn wait_for_endpoint<T>(&self, until: Instant, mut find: impl FnMut() -> Option<T>) -> Option<T> {
        let mut services = self.subscribe();
        loop {
            let found = find();
            if found.is_some() || Instant::now() >= until {
                return found;
            }
            let _ = tokio::time::timeout_at(until.into(), services.changed()).await;
        }
    }
}
