use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use starling_proto::{Endpoint, EndpointKey, IndexMap, Port, Protocol, RouteSettings, ServiceName, Services};

use crate::sync::{AtomicBool, Ordering::SeqCst};
use crate::{Cluster, Entry, Timeline, Trip};

/// Clusters of all services: an immutable snapshot, replaced as a whole when the services change.
#[derive(Debug, Clone)]
pub struct Clusters {
    timeline: Timeline,
    /// Zone of this node; empty if unknown.
    zone: Arc<str>,
    /// Route settings of this node's configuration.
    local_routes: Arc<BTreeMap<ServiceName, RouteSettings>>,
    /// Sorted by name.
    by_service: IndexMap<ServiceName, Arc<Cluster>>,
    /// Services with routes or faults.
    routed: Arc<BTreeSet<ServiceName>>,
    /// A circuit breaker opened since [`Self::take_trips`].
    tripped: Arc<AtomicBool>,
    /// Built when a call first needs it.
    by_address: Arc<OnceLock<AddressIndex>>,
    /// The endpoints for the undeclared ports of pods. Only pinned calls use them.
    pods: Option<Arc<Self>>,
}

type AddressIndex = IndexMap<SocketAddr, Vec<Arc<Endpoint>>>;

impl Clusters {
    /// No services; `now` is the origin of the timeline.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            timeline: Timeline::starting(now),
            zone: "".into(),
            local_routes: Arc::default(),
            by_service: IndexMap::default(),
            routed: Arc::default(),
            tripped: Arc::default(),
            by_address: Arc::default(),
            pods: None,
        }
    }

    /// Sets the zone of this node, whose endpoints are preferred. Empty: zones are ignored.
    #[must_use]
    pub fn in_zone(self, zone: &str) -> Self {
        Self { zone: zone.into(), ..self }
    }

    /// Sets the route settings of this node's configuration, which take precedence over those of the services' owners.
    #[must_use]
    pub fn with_routes(self, local_routes: BTreeMap<ServiceName, RouteSettings>) -> Self {
        Self { local_routes: Arc::new(local_routes), ..self }
    }

    /// Sets the services with routes or faults. Their present clusters are [marked](Cluster::is_routed) at once.
    #[must_use]
    pub fn with_routed(&self, routed: Arc<BTreeSet<ServiceName>>) -> Self {
        for (service, cluster) in &self.by_service {
            cluster.set_routed(routed.contains(service));
        }
        Self { routed, ..self.clone() }
    }

    /// Builds the clusters of these services. Statistics of endpoints that stay (by key) and retry budgets are kept,
    /// and an unchanged cluster is reused. New endpoints begin their slow start at `now`.
    #[must_use]
    pub fn rebuild(&self, services: &BTreeMap<ServiceName, Arc<[Endpoint]>>, now: Instant) -> Self {
        self.rebuild_with(Arc::clone(&self.local_routes), services, now)
    }

    /// The same with other route settings in this node's configuration.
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
        services: &BTreeMap<ServiceName, Arc<[Endpoint]>>,
        now: Instant,
    ) -> Self {
        let same_routes = Arc::ptr_eq(&local_routes, &self.local_routes);
        let same_route =
            |service: &ServiceName| same_routes || local_routes.get(service) == self.local_routes.get(service);
        let now = self.timeline.nanos(now);
        // Both maps are sorted by name, so one pass finds all previous clusters.
        let mut before = self.by_service.iter().peekable();
        let cluster = |(service, source): (&ServiceName, &Arc<[Endpoint]>)| {
            while before.next_if(|(name, _)| *name < service).is_some() {}
            let cluster = match before.next_if(|(name, _)| *name == service) {
                Some((_, same)) if same.has_source(source) && same_route(service) => same.clone(),
                previous => {
                    let previous = previous.map(|(_, cluster)| &**cluster);
                    let local_routes = local_routes.get(service);
                    let build = |endpoints: Arc<[Endpoint]>, previous: Option<&Cluster>| {
                        let cluster = Cluster::new(
                            service.clone(),
                            endpoints,
                            local_routes,
                            Arc::clone(&self.zone),
                            previous,
                            (self.timeline, now),
                            &self.tripped,
                        );
                        cluster.entries.iter().for_each(|entry| entry.stats().on_discovered(now));
                        cluster
                    };

                    let cluster = build(source.clone(), previous).with_further_ports(previous, build);
                    cluster.set_routed(self.routed.contains(service));
                    Arc::new(cluster)
                }
            };
            (service.clone(), cluster)
        };
        let by_service = services.iter().map(cluster).collect();
        let (zone, tripped) = (Arc::clone(&self.zone), Arc::clone(&self.tripped));
        Self {
            timeline: self.timeline,
            zone,
            local_routes,
            by_service,
            routed: Arc::clone(&self.routed),
            tripped,
            by_address: Arc::default(),
            pods: self.pods.clone(),
        }
    }

    /// Replaces the endpoints for the undeclared ports of pods.
    #[must_use]
    pub fn with_pods(&self, pods: &Services, now: Instant) -> Self {
        let empty = Self { timeline: self.timeline, ..Self::new(now) };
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
    pub fn at_address(&self, address: SocketAddr) -> &[Arc<Endpoint>] {
        self.by_address.get_or_init(|| self.index_addresses()).get(&address).map_or(&[], Vec::as_slice)
    }

    fn index_addresses(&self) -> AddressIndex {
        let endpoints = self.iter().flat_map(Cluster::all_ports).flat_map(|port| port.entries()).map(Entry::endpoint);

        let mut index = AddressIndex::default();
        for endpoint in endpoints.filter(|endpoint| endpoint.protocol != Protocol::Udp) {
            let of_member = SocketAddr::new(endpoint.address.ip(), endpoint.port);
            for address in endpoint.pod_address().into_iter().chain([of_member]) {
                index.entry(address).or_default().push(Arc::clone(endpoint));
            }
        }
        index
    }

    /// Circuit breakers that opened since the last call, to report to other nodes. Cheap if none did.
    pub fn take_trips(&self) -> impl Iterator<Item = (&EndpointKey, Trip)> {
        let tripped = self.tripped.swap(false, SeqCst);
        self.by_service
            .values()
            .filter(move |_| tripped)
            .flat_map(Cluster::all_ports)
            .flat_map(|cluster| cluster.take_trips())
    }

    /// The cluster of the default ports of a service; `None` if nobody offers it
    /// ([`NoSuchService`](starling_proto::ErrorCode::NoSuchService)).
    #[inline]
    #[must_use]
    pub fn cluster(&self, service: &ServiceName) -> Option<&Arc<Cluster>> {
        self.by_service.get(service)
    }

    /// The current endpoints of the port, version or instance that an earlier cluster had.
    #[must_use]
    pub fn successor(&self, earlier: &Cluster, now: Instant) -> Option<&Arc<Cluster>> {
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

    /// All clusters, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.by_service.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{endpoint, epoch, rng, service, tell};
    use crate::{Outcome, Pick};

    fn services(endpoints: Vec<Endpoint>) -> BTreeMap<ServiceName, Arc<[Endpoint]>> {
        BTreeMap::from([(service("orders"), endpoints.into())])
    }

    fn pick(clusters: &Clusters, now: Instant) -> Pick {
        clusters.cluster(&service("orders")).unwrap().pick(&[], |_| false, &mut rng(1), now).unwrap()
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
        let (second, third) = (second.cluster(&name).unwrap(), third.cluster(&name).unwrap());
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
