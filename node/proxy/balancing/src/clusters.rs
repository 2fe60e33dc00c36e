//! The clusters of all services. In a large mesh, a cluster exists only while this node uses its service.

mod address_index;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_proto::{Endpoint, EndpointKey, IndexMap, Port, RouteSettings, ServiceName, Services, is_large_mesh};

use self::address_index::AddressIndex;
use crate::cluster::Caller;
use crate::sync::Ordering::SeqCst;
use crate::{Cluster, Entry, KeyHash, Timeline, Trip};

/// A service counts as unused after this many sweeps without a call: an hour.
const MAX_IDLE_SWEEPS: u8 = 7;

/// Clusters of all services: a snapshot, replaced as a whole when the services change.
#[derive(Debug, Clone)]
pub struct Clusters {
    caller: Caller,
    /// Route settings of this node's configuration.
    local_routes: Arc<BTreeMap<ServiceName, RouteSettings>>,
    /// Sorted by name.
    by_service: IndexMap<ServiceName, Slot>,
    /// Clusters are built when they are first used.
    is_on_demand: bool,
    /// When the services were set, on the timeline.
    updated_at: u64,
    /// Services with routes or faults.
    routed: Arc<BTreeSet<ServiceName>>,
    /// Other names of services, which the backends of routes may use.
    imports: Arc<BTreeMap<ServiceName, ServiceName>>,
    /// Built when a call first needs it.
    by_address: Arc<OnceLock<AddressIndex>>,
    /// The endpoints for the undeclared ports of pods. Only pinned calls use them.
    pods: Option<Arc<Self>>,
}

/// A service in one snapshot. Snapshots share only clusters that exist, so each builds the others with its own routes.
#[derive(Debug)]
struct Slot {
    endpoints: Arc<[Endpoint]>,
    cluster: OnceLock<Arc<Cluster>>,
    idle_sweeps: AtomicU8,
}

impl Slot {
    fn is_in_use(&self) -> bool {
        let entries = || self.cluster.get().into_iter().flat_map(Cluster::all_ports).flat_map(|port| port.entries());
        self.idle_sweeps.load(Relaxed) < MAX_IDLE_SWEEPS || entries().any(|entry| entry.stats().in_flight() > 0)
    }
}

impl Clone for Slot {
    fn clone(&self) -> Self {
        let idle_sweeps = AtomicU8::new(self.idle_sweeps.load(Relaxed));
        Self { endpoints: Arc::clone(&self.endpoints), cluster: self.cluster.clone(), idle_sweeps }
    }
}

impl Clusters {
    /// Interval at which to call [`Self::swept`].
    pub const SWEEP_INTERVAL: Duration = Duration::from_mins(10);

    /// No services; `now` is the origin of the timeline.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self::of(Caller {
            timeline: Timeline::starting(now),
            zone: "".into(),
            key: KeyHash(0),
            tripped: Arc::default(),
        })
    }

    fn of(caller: Caller) -> Self {
        Self {
            caller,
            local_routes: Arc::default(),
            by_service: IndexMap::default(),
            is_on_demand: false,
            updated_at: 0,
            routed: Arc::default(),
            imports: Arc::default(),
            by_address: Arc::default(),
            pods: None,
        }
    }

    /// Sets the name of this node, which selects its subset of each large service.
    #[must_use]
    pub fn on_node(mut self, name: &str) -> Self {
        self.caller.key = KeyHash::of(name.as_bytes());
        self
    }

    /// Sets the zone of this node, whose endpoints are preferred. Empty: zones are ignored.
    #[must_use]
    pub fn in_zone(mut self, zone: &str) -> Self {
        self.caller.zone = zone.into();
        self
    }

    /// Sets the route settings of this node's configuration, which take precedence over those of the services' owners.
    #[must_use]
    pub fn with_routes(self, local_routes: BTreeMap<ServiceName, RouteSettings>) -> Self {
        Self { local_routes: Arc::new(local_routes), ..self }
    }

    /// Sets the services with routes or faults. Their present clusters are [marked](Cluster::is_routed) at once.
    #[must_use]
    pub fn with_routed(&self, routed: Arc<BTreeSet<ServiceName>>) -> Self {
        let next = Self { routed, ..self.clone() };
        for cluster in next.in_use() {
            cluster.set_routed(next.routed.contains(cluster.service()));
        }
        next
    }

    /// Sets the Kubernetes Services that lead to a service of the mesh.
    #[must_use]
    pub fn with_imports(&self, imports: Arc<BTreeMap<ServiceName, ServiceName>>) -> Self {
        Self { imports, ..self.clone() }
    }

    /// The service that a Kubernetes Service of this name imports.
    #[must_use]
    pub fn imported(&self, name: &ServiceName) -> Option<&ServiceName> {
        self.imports.get(name)
    }

    /// Whether a route backend with this name is a service, and not a version of the service that the route belongs to.
    #[must_use]
    pub fn has_backend(&self, name: &ServiceName) -> bool {
        self.has_service(name) || self.imports.contains_key(name)
    }

    /// Builds the clusters of these services. Statistics of endpoints that stay (by key) and retry budgets are kept,
    /// and an unchanged cluster is reused. New endpoints begin their slow start at `now`.
    #[must_use]
    pub fn rebuild(&self, services: &BTreeMap<ServiceName, Arc<[Endpoint]>>, now: Instant) -> Self {
        self.rebuild_with(Arc::clone(&self.local_routes), services, now)
    }

    /// Like [`Self::rebuild`], with other route settings in this node's configuration.
    #[must_use]
    pub fn reroute(
        &self,
        routes: BTreeMap<ServiceName, RouteSettings>,
        services: &BTreeMap<ServiceName, Arc<[Endpoint]>>,
        now: Instant,
    ) -> Self {
        self.rebuild_with(Arc::new(routes), services, now)
    }

    fn rebuild_with(
        &self,
        local_routes: Arc<BTreeMap<ServiceName, RouteSettings>>,
        services: &Services,
        now: Instant,
    ) -> Self {
        let mut next = Self {
            local_routes,
            is_on_demand: is_large_mesh(services),
            updated_at: self.caller.timeline.nanos(now),
            routed: Arc::clone(&self.routed),
            imports: Arc::clone(&self.imports),
            pods: self.pods.clone(),
            ..Self::of(self.caller.clone())
        };

        // Both maps are sorted by name, so one pass finds all previous slots.
        let mut before = self.by_service.iter().peekable();
        let slot = |(service, endpoints): (&ServiceName, &Arc<[Endpoint]>)| {
            while before.next_if(|(name, _)| *name < service).is_some() {}
            let previous = before.next_if(|(name, _)| *name == service).map(|(_, slot)| slot);

            let has_same_route = next.local_route(service) == self.local_route(service);
            let unchanged = previous.filter(|slot| {
                has_same_route && (Arc::ptr_eq(&slot.endpoints, endpoints) || slot.endpoints == *endpoints)
            });
            let cluster = if next.is_on_demand && !previous.is_some_and(Slot::is_in_use) {
                OnceLock::new()
            } else if let Some(same) = unchanged.and_then(|slot| slot.cluster.get()) {
                Arc::clone(same).into()
            } else {
                next.build(service, endpoints, previous.and_then(|slot| slot.cluster.get())).into()
            };

            let idle_sweeps = previous.map_or(MAX_IDLE_SWEEPS, |slot| slot.idle_sweeps.load(Relaxed)).into();
            (service.clone(), Slot { endpoints: Arc::clone(endpoints), cluster, idle_sweeps })
        };
        next.by_service = services.iter().map(slot).collect();
        next
    }

    #[cold]
    fn build(
        &self,
        service: &ServiceName,
        endpoints: &Arc<[Endpoint]>,
        previous: Option<&Arc<Cluster>>,
    ) -> Arc<Cluster> {
        let build_port = |endpoints: Arc<[Endpoint]>, previous: Option<&Cluster>| {
            let local_route = self.local_route(service);
            let cluster =
                Cluster::new(service.clone(), endpoints, local_route, previous, &self.caller, self.updated_at);
            cluster.entries.iter().for_each(|entry| entry.stats().on_discovered(self.updated_at));
            cluster
        };

        let previous = previous.map(Arc::as_ref);
        let cluster = build_port(Arc::clone(endpoints), previous).with_further_ports(previous, build_port);
        cluster.set_routed(self.routed.contains(service));
        Arc::new(cluster)
    }

    /// Ages the services. In a large mesh, drops the clusters of those that were not used for an hour.
    #[must_use]
    pub fn swept(&self) -> Self {
        let mut next = Self { pods: self.pods.as_ref().map(|pods| Arc::new(pods.swept())), ..self.clone() };
        for slot in next.by_service.values_mut() {
            let idle_sweeps = slot.idle_sweeps.get_mut();
            *idle_sweeps = MAX_IDLE_SWEEPS.min(*idle_sweeps + 1);

            if self.is_on_demand && !slot.is_in_use() {
                slot.cluster.take();
            }
        }
        next
    }

    /// Replaces the endpoints for the undeclared ports of pods.
    #[must_use]
    pub fn with_pods(&self, pods: &Services, now: Instant) -> Self {
        let empty = Self::of(Caller { timeline: self.caller.timeline, ..Self::new(now).caller });
        let pods = self.pods.as_deref().unwrap_or(&empty).rebuild(pods, now);
        Self { pods: Some(Arc::new(pods)), ..self.clone() }
    }

    /// The cluster of the undeclared ports of a service's pods.
    #[must_use]
    pub fn undeclared_ports(&self, service: &ServiceName) -> Option<&Arc<Cluster>> {
        self.pods.as_ref()?.cluster(service)
    }

    /// The TCP endpoints at an address of a member or a pod, sorted by service.
    #[must_use]
    pub fn at_address(&self, address: SocketAddr) -> Vec<&Endpoint> {
        let index =
            self.by_address.get_or_init(|| AddressIndex::new(self.by_service.values().map(|slot| &*slot.endpoints)));
        index.find(address, |service| &self.by_service[service].endpoints)
    }

    /// Circuit breakers that opened since the last call, to report to other nodes. Cheap if none did.
    pub fn take_trips(&self) -> impl Iterator<Item = (&EndpointKey, Trip)> {
        let tripped = self.caller.tripped.swap(false, SeqCst);
        self.in_use().take_while(move |_| tripped).flat_map(Cluster::all_ports).flat_map(|cluster| cluster.take_trips())
    }

    /// The cluster of the default ports of a service; `None` if nobody offers it
    /// ([`NoSuchService`](starling_proto::ErrorCode::NoSuchService)). The service counts as used from now on.
    #[inline]
    #[must_use]
    pub fn cluster(&self, service: &ServiceName) -> Option<&Arc<Cluster>> {
        let slot = self.by_service.get(service)?;
        if slot.idle_sweeps.load(Relaxed) != 0 {
            slot.idle_sweeps.store(0, Relaxed);
        }
        Some(slot.cluster.get_or_init(|| self.build(service, &slot.endpoints, None)))
    }

    /// Whether a node offers the service.
    #[must_use]
    pub fn has_service(&self, service: &ServiceName) -> bool {
        self.by_service.contains_key(service)
    }

    /// Whether the service has a cluster at present.
    #[must_use]
    pub fn is_in_use(&self, service: &ServiceName) -> bool {
        self.by_service.get(service).is_some_and(|slot| slot.cluster.get().is_some())
    }

    /// The current endpoints of the port, version or instance that an earlier cluster had.
    #[must_use]
    pub fn successor(&self, earlier: &Cluster, now: Instant) -> Option<Arc<Cluster>> {
        if earlier.entries().first().is_some_and(|entry| Port::is_undeclared(entry.endpoint().key.instance)) {
            return earlier.successor_in(self.undeclared_ports(earlier.service())?, now);
        }

        earlier.successor_in(self.cluster(earlier.service())?, now)
    }

    /// The cluster that would have this endpoint.
    #[must_use]
    pub fn cluster_of(&self, key: &EndpointKey) -> Option<&Arc<Cluster>> {
        if Port::is_undeclared(key.instance) {
            return self.undeclared_ports(&key.service);
        }

        let cluster = self.cluster(&key.service)?;
        Some(Port::split(key.instance).1.map_or(cluster, |port| cluster.for_port(port)))
    }

    /// The current state of an endpoint.
    #[must_use]
    pub fn endpoint(&self, key: &EndpointKey) -> Option<&Arc<Endpoint>> {
        self.cluster_of(key)?.entries().iter().map(Entry::endpoint).find(|endpoint| endpoint.key == *key)
    }

    /// Route settings of this node's configuration for a service.
    #[must_use]
    pub fn local_route(&self, service: &ServiceName) -> Option<&RouteSettings> {
        self.local_routes.get(service)
    }

    /// The clusters that exist at present, sorted by name.
    pub fn in_use(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.by_service.values().filter_map(|slot| slot.cluster.get())
    }

    /// The clusters that were asked for within about an hour. A small mesh has many others.
    pub fn recently_used(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        let slots = self.by_service.values().filter(|slot| slot.idle_sweeps.load(Relaxed) < MAX_IDLE_SWEEPS);
        slots.filter_map(|slot| slot.cluster.get())
    }

    /// The cluster of a service, for a report. The service does not count as used, and a new cluster is not kept.
    #[must_use]
    pub fn peek(&self, service: &ServiceName) -> Option<Arc<Cluster>> {
        let slot = self.by_service.get(service)?;
        Some(slot.cluster.get().cloned().unwrap_or_else(|| self.build(service, &slot.endpoints, None)))
    }

    /// [`Self::peek`] for each service, sorted by name.
    pub fn all(&self) -> impl Iterator<Item = Arc<Cluster>> {
        self.by_service.keys().filter_map(|service| self.peek(service))
    }

    /// The default endpoints of each service.
    pub fn endpoints_by_service(&self) -> impl ExactSizeIterator<Item = &[Endpoint]> {
        self.by_service.values().map(|slot| &*slot.endpoints)
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::LARGE_MESH_INSTANCES;

    use super::*;
    use crate::testing::{endpoint, epoch, rng, service, tell};
    use crate::{Outcome, Pick};

    fn services(endpoints: Vec<Endpoint>) -> BTreeMap<ServiceName, Arc<[Endpoint]>> {
        BTreeMap::from([(service("orders"), endpoints.into())])
    }

    fn pick(clusters: &Clusters, now: Instant) -> Pick {
        clusters.cluster(&service("orders")).unwrap().pick(&[], |_| false, &mut rng(1), now).unwrap()
    }

    /// `orders`, and enough other services for a large mesh.
    fn large_mesh(orders: Vec<Endpoint>) -> Services {
        let other = |number| format!("other{number}");
        let others = (0..LARGE_MESH_INSTANCES).map(|n| (service(&other(n)), vec![endpoint(&other(n), 1)].into()));
        others.chain(services(orders)).collect()
    }

    #[test]
    fn large_mesh_has_clusters_only_for_services_that_were_used_within_an_hour() {
        let now = epoch();
        let small = Clusters::new(now).rebuild(&services(vec![endpoint("orders", 1)]), now);
        assert_eq!(small.swept().in_use().count(), 1);

        let mut clusters = small.rebuild(&large_mesh(vec![endpoint("orders", 1)]), now);
        assert_eq!([clusters.all().count(), clusters.in_use().count()], [LARGE_MESH_INSTANCES + 1, 0]);

        let open = pick(&clusters, now);
        clusters = clusters.rebuild(&large_mesh(vec![endpoint("orders", 1), endpoint("orders", 2)]), now);
        assert_eq!(clusters.in_use().map(|cluster| cluster.len()).collect::<Vec<_>>(), [2]);

        clusters.cluster(&service("other1")).unwrap();
        for _ in 1..MAX_IDLE_SWEEPS {
            clusters = clusters.swept();
        }
        assert_eq!(clusters.in_use().count(), 2);
        assert_eq!(clusters.swept().in_use().count(), 1, "a request is still open");

        drop(open);
        assert_eq!(clusters.swept().in_use().count(), 0);
    }

    #[test]
    fn cluster_that_is_built_after_a_route_is_routed() {
        let now = epoch();
        let before = Clusters::new(now).rebuild(&large_mesh(vec![endpoint("orders", 1)]), now);
        let after = before.with_routed(Arc::new([service("orders")].into()));

        before.cluster(&service("orders")).unwrap();
        assert!(after.cluster(&service("orders")).unwrap().is_routed());
    }

    #[test]
    fn endpoint_of_an_unused_service_is_found_by_its_address() {
        let orders = endpoint("orders", 9);
        let clusters = Clusters::new(epoch()).rebuild(&large_mesh(vec![orders.clone()]), epoch());

        assert_eq!(clusters.at_address((orders.address.ip(), orders.port).into()), [&orders]);
        assert!(clusters.at_address((orders.address.ip(), orders.port + 1).into()).is_empty());
    }

    #[test]
    fn statistics_survive_a_changed_endpoint() {
        let now = epoch();
        let first = Clusters::new(now).rebuild(&services(vec![endpoint("orders", 1)]), epoch());
        let mut under_way = pick(&first, now);
        under_way.on_outcome(Outcome::Success, now);
        let moved = Endpoint { address: ([127, 0, 0, 9], 1).into(), ..endpoint("orders", 1) };
        let second = first.rebuild(&services(vec![moved.clone(), endpoint("orders", 2)]), epoch());
        let cluster = second.cluster(&service("orders")).unwrap();
        let entry = cluster.entries().iter().find(|entry| entry.endpoint().key == moved.key).unwrap();
        assert_eq!(**entry.endpoint(), moved);
        let seen = cluster.snapshot(entry, now);
        assert_eq!((seen.in_flight, seen.picks, seen.latency.is_some()), (1, 1, true));
        drop(under_way);
        assert_eq!(cluster.snapshot(entry, now).in_flight, 0);
    }

    #[test]
    fn returning_endpoint_starts_with_new_statistics() {
        let now = epoch();
        let first = Clusters::new(now).rebuild(&services(vec![endpoint("orders", 1)]), epoch());
        let under_way = pick(&first, now);
        let gone = first.rebuild(&services(vec![endpoint("orders", 2)]), epoch());
        let back = gone.rebuild(&services(vec![endpoint("orders", 1)]), epoch());
        let cluster = back.cluster(&service("orders")).unwrap();
        assert_eq!(cluster.entries()[0].stats().in_flight(), 0);
        under_way.finish(Outcome::Failure, now);
        assert_eq!(cluster.snapshot(&cluster.entries()[0], now).consecutive_failures, 0);
    }

    #[test]
    fn unchanged_cluster_is_reused() {
        let first = Clusters::new(epoch()).rebuild(&services(vec![endpoint("orders", 1)]), epoch());
        let second = first.rebuild(&services(vec![endpoint("orders", 1)]), epoch());
        let name = service("orders");
        assert!(Arc::ptr_eq(first.cluster(&name).unwrap(), second.cluster(&name).unwrap()));
        let third = second.rebuild(&services(vec![]), epoch());
        let second = second.cluster(&name).unwrap();
        let third = third.cluster(&name).unwrap();
        assert!(third.is_empty());
        assert!(std::ptr::eq(second.budget(), third.budget()));
        assert!(Clusters::new(epoch()).cluster(&name).is_none());
    }

    #[test]
    fn changed_route_rebuilds_its_cluster_and_no_other() {
        let now = epoch();
        let offered = BTreeMap::from(["orders", "stock"].map(|name| (service(name), vec![endpoint(name, 1)].into())));
        let first = Clusters::new(now).rebuild(&offered, now);
        let timeout = Some(std::time::Duration::from_secs(7));
        let routes = BTreeMap::from([(service("orders"), RouteSettings { timeout, ..RouteSettings::default() })]);
        let second = first.reroute(routes, &offered, now);
        let cluster = |clusters: &Clusters, name| Arc::clone(clusters.cluster(&service(name)).unwrap());
        assert_eq!(cluster(&second, "orders").policy().timeout, timeout);
        assert!(std::ptr::eq(cluster(&first, "orders").budget(), cluster(&second, "orders").budget()));
        assert!(Arc::ptr_eq(&cluster(&first, "stock"), &cluster(&second, "stock")));
    }

    #[test]
    fn trips_of_all_services_are_returned_once() {
        let now = epoch();
        let several = |name| (1..=3).map(|n| endpoint(name, n)).collect::<Vec<_>>();
        let offered = BTreeMap::from(["orders", "stock"].map(|name| (service(name), several(name).into())));
        let clusters = Clusters::new(now).rebuild(&offered, now);
        for name in ["orders", "stock"] {
            let cluster = clusters.cluster(&service(name)).unwrap();
            assert!((0..50).any(|_| tell(cluster, 1, Outcome::Failure, now).is_some()));
        }
        let told: Vec<_> = clusters.take_trips().map(|(key, _)| key.service.clone()).collect();
        assert_eq!(told, [service("orders"), service("stock")]);
        assert_eq!(clusters.rebuild(&offered, now).take_trips().count(), 0);
    }
}
