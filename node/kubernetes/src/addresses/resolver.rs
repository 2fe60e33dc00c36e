//! Decides which cluster IPs are captured, and where their connections go. The API server lists the endpoints of a Service,
//! and gossip tells which of them are meshed. Either may be ahead of the other.
//!
//! A *backend* is an endpoint that the API server lists, and its *offer* is the matching record in the mesh's catalog. A
//! *pinned* call goes to one given pod, instead of any instance of the mesh service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, SocketAddrV4};
use std::time::{Duration, Instant};

use starling_agent::{ClusterPort, MeshSnapshot, Upstream};
use starling_proto::departure::{BACKEND_TTL, PodGrace};
use starling_proto::{ClusterId, Endpoint, Hold, InstanceName, InstancePin, NodeId, Place, Protocol, ServiceName};

use super::offered::{self, Offered};
use super::slices::Backend;
use super::standing::{Standing, hold_of};
use super::table::{AddressTable, TablePort};

/// Time for gossip to announce a new endpoint, before that counts as outside the mesh.
pub(super) const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The default of Kubernetes.
const AFFINITY_TIMEOUT: Duration = Duration::from_hours(3);

#[derive(Default)]
pub(super) struct Resolver {
    ports: BTreeMap<SocketAddrV4, PortHistory>,
}

#[derive(Default)]
struct PortHistory {
    backends: BTreeMap<SocketAddrV4, BackendHistory>,
    /// The previous result for this port had no upstreams, so connections were refused.
    was_refused: bool,
}

#[derive(Default)]
struct BackendHistory {
    /// Set while gossip may still announce the backend.
    new_until: Option<Instant>,
    offer: Option<LastOffer>,
}

struct LastOffer {
    service: ServiceName,
    port: u16,
    protocol: Protocol,
    instance: InstanceName,
    node: NodeId,
    hold: Hold,
    /// Set once the catalog has lost the offer.
    grace: Option<PodGrace>,
}

/// The current facts about one port.
struct PortFacts<'f> {
    address: SocketAddrV4,
    port: &'f TablePort,
    mesh: &'f MeshSnapshot,
    offered: Offered<'f>,
    has_unselected_sidecars: bool,
    /// The TCP targets of all pods in the catalog.
    targets: &'f BTreeSet<SocketAddr>,
    /// The pods' targets in this cluster that a declared home excludes, under any name.
    excluded: &'f BTreeSet<SocketAddr>,
    cluster: ClusterId,
    standing: Standing,
}

impl Resolver {
    /// The captured ports. A port without upstreams refuses connections.
    pub(super) fn resolve(
        &mut self,
        table: &AddressTable,
        mesh: &MeshSnapshot,
        now: Instant,
    ) -> BTreeMap<SocketAddrV4, ClusterPort> {
        let instances =
            mesh.services.values().flat_map(|all| all.iter()).filter(|instance| offered::is_meshed(instance));
        let endpoints = instances.flat_map(Endpoint::all_ports);
        let over_tcp = endpoints.filter(|endpoint| endpoint.protocol != Protocol::Udp);
        let targets = &over_tcp.filter_map(Endpoint::pod_address).collect();

        let cluster = ClusterId::of_pods(table.cluster);
        let excluded = &excluded_targets(mesh, cluster);

        let mut before = std::mem::take(&mut self.ports);
        let mut captured = BTreeMap::new();
        for (&address, port) in &table.ports {
            let offered = Offered::new(&mesh.services, port, address.port());
            // Routes of the service take the place of its selector.
            let has_unselected_sidecars =
                !mesh.routed_ports.contains_key(&port.service) && offered.has_sidecars_besides(&port.backends);

            let mut history = PortHistory::updated(before.remove(&address), port, &offered, mesh, now);
            let standing = Standing::of(port, cluster, mesh, history.last_hold());
            let facts = PortFacts {
                address,
                port,
                mesh,
                offered,
                has_unselected_sidecars,
                targets,
                excluded,
                cluster,
                standing,
            };

            let upstreams = facts.upstreams(&history);
            history.was_refused = upstreams.as_ref().is_some_and(BTreeMap::is_empty);
            self.ports.insert(address, history);

            if let Some(upstreams) = upstreams {
                let timeout = port.affinity_seconds.map_or(AFFINITY_TIMEOUT, Duration::from_secs);
                captured.insert(address, ClusterPort { upstreams, affinity: port.has_affinity.then_some(timeout) });
            }
        }
        captured
    }

    /// Whether time alone can change the result.
    pub(super) fn has_timers(&self) -> bool {
        self.ports.values().flat_map(|port| port.backends.values()).any(|backend| {
            backend.new_until.is_some() || backend.offer.as_ref().is_some_and(|offer| offer.grace.is_some())
        })
    }
}

impl PortHistory {
    /// Returns the history of the port's current backends. `before` is `None` for a new port, whose backends get no time to
    /// be announced.
    fn updated<'f>(
        before: Option<Self>,
        port: &'f TablePort,
        offered: &Offered<'f>,
        mesh: &MeshSnapshot,
        now: Instant,
    ) -> Self {
        let new_until = before.is_some().then(|| now + ANNOUNCEMENT_TIMEOUT);
        let mut before = before.unwrap_or_default();

        let mut backends = BTreeMap::new();
        for backend in &port.backends {
            let mut history =
                before.backends.remove(&backend.address).unwrap_or(BackendHistory { new_until, offer: None });
            history.new_until.take_if(|until| *until <= now);
            history.offer = match offered.find(backend) {
                Some(endpoint) => Some(LastOffer::of(endpoint)),
                None => history.offer.and_then(|offer| offer.unless_expired(mesh, now)),
            };
            backends.insert(backend.address, history);
        }
        Self { backends, was_refused: before.was_refused }
    }

    fn last_hold(&self) -> Hold {
        self.backends
            .values()
            .filter_map(|backend| backend.offer.as_ref())
            .map(|offer| offer.hold)
            .max()
            .unwrap_or_default()
    }
}

impl LastOffer {
    fn of(endpoint: &Endpoint) -> Self {
        Self {
            service: endpoint.key.service.clone(),
            port: endpoint.port,
            protocol: endpoint.protocol,
            instance: endpoint.instance.clone(),
            node: endpoint.key.node,
            hold: hold_of(endpoint),
            grace: None,
        }
    }

    /// Keeps an offer that the catalog has lost, until its grace period ends.
    fn unless_expired(mut self, mesh: &MeshSnapshot, now: Instant) -> Option<Self> {
        let grace = self.grace.get_or_insert(PodGrace::start(BACKEND_TTL, now));
        grace.advance(mesh.up_nodes.contains(&self.node), now).then_some(self)
    }

    fn whole_service(&self) -> Upstream {
        Upstream::Service(self.service.clone().into(), self.port)
    }

    fn own_connections(&self) -> Upstream {
        let pod = InstancePin { instance: self.instance.clone(), node: Some(self.node) };
        Upstream::OwnConnections { service: self.service.clone(), port: self.port, pod: Some(pod) }
    }
}

impl PortFacts<'_> {
    /// The upstreams of the port, by backend address, or by cluster IP if one service takes all calls. `None` if the port is
    /// left to kube-proxy.
    fn upstreams(&self, history: &PortHistory) -> Option<BTreeMap<SocketAddrV4, Upstream>> {
        let only = |upstream| Some(BTreeMap::from([(self.address, upstream)]));
        if let Some(name) = &self.port.import {
            let imported = Upstream::Service(name.clone(), self.address.port());
            return only(if self.has_route() { self.own_service() } else { imported });
        }

        if let Some(name) = self.second_name_elsewhere() {
            return only(Upstream::Service(name.clone().into(), self.address.port()));
        }

        let mut is_meshed = self.expects_meshed_pods();
        let mut has_refused_pods = false;
        let mut active = BTreeMap::new();
        let mut doubtful = BTreeMap::new();
        for backend in &self.port.backends {
            let known = &history.backends[&backend.address];
            let upstream = self.upstream(backend, known.offer.as_ref());
            let is_unannounced = known.new_until.is_some() && !upstream.is_meshed();
            is_meshed |= upstream.is_meshed() || (is_unannounced && history.was_refused);

            // The mesh service cannot stand in for a lost pod that keeps its own connections.
            let is_lost = self.standing == Standing::OwnConnections
                && known.offer.as_ref().is_some_and(|offer| offer.grace.is_some());

            if self.is_other_name_of_excluded(backend) {
                has_refused_pods = true;
            } else if backend.is_active {
                let group = if is_unannounced || is_lost { &mut doubtful } else { &mut active };
                group.insert(backend.address, upstream);
            }
        }

        if let Standing::Excluded { has_pods } = self.standing
            && (is_meshed || has_pods || self.port.is_labelled)
        {
            return only(self.own_service());
        }
        if !has_refused_pods && self.is_routed(is_meshed) {
            return Some(self.routed_upstreams(history));
        }
        if !is_meshed {
            return None;
        }
        if !active.is_empty() {
            return Some(active);
        }
        if self.can_balance() {
            return only(self.own_service());
        }

        // A Service that was available must not begin to refuse connections.
        if !doubtful.is_empty() && !history.was_refused {
            return Some(doubtful);
        }
        if self.can_balance_requests() {
            return only(self.only_requests());
        }
        Some(BTreeMap::new())
    }

    /// Routes get all HTTP requests. They cover no other connections, so a hold keeps those with the Service's pods.
    fn routed_upstreams(&self, history: &PortHistory) -> BTreeMap<SocketAddrV4, Upstream> {
        if !matches!(self.standing, Standing::OwnConnections | Standing::Held) {
            return [(self.address, self.own_service())].into();
        }

        let mut upstreams = BTreeMap::new();
        for backend in self.port.backends.iter().filter(|backend| backend.is_active) {
            if let Some(offer) = &history.backends[&backend.address].offer {
                upstreams.insert(backend.address, offer.own_connections());
            }
        }

        if upstreams.is_empty() {
            upstreams.insert(self.address, self.only_requests());
        }
        upstreams
    }

    /// Chooses how to reach one backend: through a mesh service, pinned to its pod, or directly.
    fn upstream(&self, backend: &Backend, offer: Option<&LastOffer>) -> Upstream {
        let pod = self.mesh.pods.get(backend.address.ip());
        let can_pin = pod.is_some() || self.targets.contains(&backend.address.into());
        if can_pin && (self.has_unselected_sidecars || self.chooses_pod()) {
            return Upstream::Pod(backend.address);
        }

        if let Some(offer) = offer
            && self.is_mesh_service()
        {
            // Only a pinned call reaches a pod whose readiness gossip has not reported yet.
            let must_pin = can_pin && offer.grace.is_none() && !self.offered.has_healthy;
            if !must_pin {
                return offer.whole_service();
            }
        }

        if let Some(offer) = offer
            && offer.protocol.may_be_http()
            && self.can_balance_requests()
        {
            // An instance that the catalog has lost gets no TCP connections, although its pod may still accept them.
            let needs_address =
                offer.grace.is_some() && self.offered.pool.iter().any(|endpoint| endpoint.has_connections());
            if !needs_address {
                return offer.own_connections();
            }
        }

        if pod.is_some_and(|pod| pod.info.services.contains(&self.port.service)) && self.can_balance() {
            self.own_service()
        } else if can_pin {
            Upstream::Pod(backend.address)
        } else {
            Upstream::Direct(backend.address)
        }
    }

    /// Whether the backend is held because the declared home of another service excludes its port.
    fn is_other_name_of_excluded(&self, backend: &Backend) -> bool {
        self.standing == Standing::Held && self.excluded.contains(&backend.address.into())
    }

    /// The Service's second name, if it has no pods and the declared home of that name is elsewhere. While it has pods, a call
    /// may be meant for them.
    fn second_name_elsewhere(&self) -> Option<&ServiceName> {
        let name = self.port.second_name.as_ref()?;
        let place = Place::Pods { service: self.port.service.clone(), cluster: Some(self.cluster) };

        let is_elsewhere = !self.mesh.homes.get(name)?.contains(&place);
        let has_own_home = self.mesh.homes.contains_key(&self.port.service);
        (is_elsewhere && !has_own_home && self.port.backends.is_empty()).then_some(name)
    }

    /// Whether the mesh service of the same name may stand for the Service's endpoints.
    fn is_mesh_service(&self) -> bool {
        self.port.has_selector && !self.port.is_local && self.standing == Standing::Shared
    }

    /// Whether the mesh service may take only the Service's HTTP requests, and has a healthy endpoint for them.
    fn can_balance_requests(&self) -> bool {
        self.standing == Standing::OwnConnections
            && self.port.has_selector
            && !self.port.is_local
            && !self.has_unselected_sidecars
            && self.offered.pool.iter().any(|endpoint| endpoint.is_healthy() && endpoint.protocol.may_be_http())
    }

    /// Whether the Service decides which pod gets a connection. Routes and instances on VMs need the mesh service instead.
    fn chooses_pod(&self) -> bool {
        (self.port.has_affinity || self.port.prefers_node)
            && !self.mesh.routed_ports.contains_key(&self.port.service)
            && self.offered.pool.iter().all(|endpoint| endpoint.pod_address().is_some())
    }

    /// Whether the mesh service may take the Service's connections, and has a healthy endpoint for them.
    fn can_balance(&self) -> bool {
        self.is_mesh_service()
            && !self.has_unselected_sidecars
            && self.offered.pool.iter().any(|endpoint| endpoint.is_healthy())
    }

    /// Whether the Service is likely to get meshed pods. It is then captured before its first endpoint is listed, so that no
    /// connection bypasses the agent.
    fn expects_meshed_pods(&self) -> bool {
        let is_of_cluster = |address| matches!(address, SocketAddr::V4(pod) if self.mesh.pods.contains_key(pod.ip()));
        let has_pods = self.offered.pool.iter().filter_map(|endpoint| endpoint.pod_address()).any(is_of_cluster);
        self.port.has_selector && (has_pods || (self.port.is_labelled && self.port.backends.is_empty()))
    }

    /// Whether routes must get all connections, whatever the state of the Service's own endpoints.
    fn is_routed(&self, is_meshed: bool) -> bool {
        let TablePort { service, backends, .. } = self.port;

        // A Service outside the mesh may have the name of a routed service on VMs.
        let is_diverted = self.mesh.diverted.contains(service) && (is_meshed || self.port.is_labelled);
        let is_only_parent = !self.port.has_selector && backends.is_empty();
        (is_diverted || is_only_parent) && self.has_route()
    }

    /// Whether a route of the Service's own namespace applies to this port.
    fn has_route(&self) -> bool {
        let Some(parents) = self.mesh.routed_ports.get(&self.port.service) else { return false };
        let is_default = match self.offered.pool.first() {
            Some(endpoint) if endpoint.protocol.may_be_http() => endpoint.is_default_port(),
            None if !self.offered.exists => self.port.is_first,
            _ => return false,
        };

        parents.contains(&Some(self.address.port())) || (is_default && parents.contains(&None))
    }

    fn own_service(&self) -> Upstream {
        Upstream::Service(self.port.service.clone().into(), self.address.port())
    }

    /// For a Service that has no pod for its other connections.
    fn only_requests(&self) -> Upstream {
        Upstream::OwnConnections { service: self.port.service.clone(), port: self.address.port(), pod: None }
    }
}

fn excluded_targets(mesh: &MeshSnapshot, cluster: ClusterId) -> BTreeSet<SocketAddr> {
    let declared = mesh.homes.keys().filter_map(|service| mesh.services.get(service)).flat_map(|all| all.iter());

    // Other clusters may use the same addresses.
    let is_of_cluster = |instance: &&Endpoint| match instance.place() {
        Place::Pods { cluster: known, .. } => known.is_none_or(|known| known == cluster),
        Place::Host(_) => false,
    };
    let outside = declared.filter(|instance| instance.is_outside(&mesh.homes)).filter(is_of_cluster);
    outside.flat_map(Endpoint::all_ports).filter_map(Endpoint::pod_address).collect()
}
