//! The ports of all services of a mesh, for commands that predict what the nodes do with a call.
//!
//! An instance has one *default port*, and may declare *further ports*. The *pool* of a call is the endpoints that it may
//! reach: those that declare the called further port, or else all default ports. *Siblings* are ports that lead to the
//! same socket.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use starling_policy::{ServedPort, Siblings};
use starling_proto::{InstanceName, Protocol, ServiceName};

use crate::matching::Request;
use crate::rule::Backend;
use crate::table::{Selection, ServiceRoutes};

/// One port of one instance.
#[derive(Debug, Clone)]
pub struct OfferedEndpoint {
    /// Service and port.
    pub port: ServedPort,
    /// Name of its node.
    pub node: String,
    /// `None` if unknown.
    pub instance: Option<InstanceName>,
    /// Address of its program; `None` if unknown.
    pub target: Option<SocketAddr>,
}

impl From<ServedPort> for OfferedEndpoint {
    fn from(port: ServedPort) -> Self {
        Self { port, node: String::new(), instance: None, target: None }
    }
}

/// The ports of each service that a node offers.
#[derive(Debug, Clone, Default)]
pub struct OfferedPorts {
    services: BTreeMap<ServiceName, BTreeMap<PortGroup, BTreeSet<InstanceName>>>,
    /// The pods that are served at all their ports, by their services.
    pods: BTreeMap<BTreeSet<ServiceName>, BTreeSet<InstanceName>>,
    /// The services with an instance that is private to its namespace.
    pub private: BTreeSet<ServiceName>,
}

/// Endpoints that have the same policies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortGroup {
    pub(crate) port: ServedPort,
    pub(crate) siblings: Vec<ServedPort>,
}

/// The port that the policies of a route's parent see: the called one if an endpoint of the pool has it, or else the lowest.
pub fn resolve_port(called: u16, pool: impl Iterator<Item = u16>) -> u16 {
    pool.min_by_key(|port| (*port != called, *port)).unwrap_or(0)
}

impl FromIterator<OfferedEndpoint> for OfferedPorts {
    fn from_iter<I: IntoIterator<Item = OfferedEndpoint>>(endpoints: I) -> Self {
        let endpoints: Vec<_> = endpoints.into_iter().collect();
        let mut nodes: BTreeMap<String, Siblings> = BTreeMap::new();
        for endpoint in &endpoints {
            nodes.entry(endpoint.node.clone()).or_default().insert(endpoint.port.clone(), endpoint.target);
        }

        let mut offered = Self::default();
        for OfferedEndpoint { port, node, instance, target } in endpoints {
            let siblings = nodes[&node].of(&port, target);
            let groups = offered.services.entry(port.service.clone()).or_default();
            groups.entry(PortGroup { port, siblings }).or_default().extend(instance);
        }
        offered
    }
}

impl OfferedPorts {
    /// Adds a pod whose undeclared ports these services protect.
    pub fn add_pod(&mut self, name: InstanceName, services: BTreeSet<ServiceName>) {
        self.pods.entry(services).or_default().insert(name);
    }

    /// The services of each added pod of `service`, or only of the pod `name`.
    pub fn pods_of(&self, service: &ServiceName, name: Option<&InstanceName>) -> Vec<&BTreeSet<ServiceName>> {
        let named = self.pods.iter().filter(|(_, pods)| name.is_none_or(|name| pods.contains(name)));
        named.map(|(services, _)| services).filter(|services| services.contains(service)).collect()
    }

    /// The offered services.
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> + Clone {
        self.services.keys()
    }

    /// Whether a node offers the service.
    pub fn contains(&self, service: &ServiceName) -> bool {
        self.services.contains_key(service)
    }

    /// The declared ports of a service.
    pub fn numbers(&self, service: &ServiceName) -> BTreeSet<u16> {
        self.groups(service).iter().map(|group| group.port.number).collect()
    }

    /// The number of the further port with this name.
    pub fn further_port_named(&self, service: &ServiceName, name: &str) -> Option<u16> {
        let named = self.groups(service).into_iter().find(|group| group.port.further_name.as_deref() == Some(name));
        named.map(|group| group.port.number)
    }

    /// The port that the policies see for a call to `called`, as [`resolve_port`] chooses it; `None` unless a node offers
    /// the service.
    pub fn resolve(&self, service: &ServiceName, called: u16) -> Option<u16> {
        self.contains(service)
            .then(|| resolve_port(called, self.pool(service, called).iter().map(|group| group.port.number)))
    }

    /// The protocol of the port that a call reaches. `called`: 0 for the default port.
    pub fn protocol(&self, service: &ServiceName, called: u16) -> Option<Protocol> {
        self.pool(service, called).first().map(|group| group.port.protocol)
    }

    /// Whether any port of a service can carry HTTP.
    pub fn may_serve_http(&self, service: &ServiceName) -> bool {
        self.groups(service).iter().any(|group| group.port.protocol.may_be_http())
    }

    /// Whether any port of a service is a TCP port, with or without HTTP.
    pub fn has_tcp_port(&self, service: &ServiceName) -> bool {
        self.groups(service).iter().any(|group| group.port.protocol != Protocol::Udp)
    }

    /// Whether a call to this number leaves the pool of the default ports. If TCP and UDP both have the number, TCP counts.
    pub fn is_further(&self, service: &ServiceName, called: u16) -> bool {
        self.declaring(service, called).iter().any(|group| !group.port.is_default())
    }

    /// The port that a backend must have for a call to its parent; `None`: its default port, whatever the number.
    pub fn backend_port(&self, backend: &Backend, parent: &ServiceName, called: u16) -> Option<u16> {
        backend.port.or_else(|| self.is_further(parent, called).then_some(called))
    }

    /// The decision of the routes of a service on a request to one of its ports.
    pub fn select<'r>(
        &self,
        routes: &'r ServiceRoutes,
        service: &ServiceName,
        called: u16,
        request: &Request<'_>,
    ) -> Selection<'r> {
        let pool = self.pool(service, called);
        if pool.is_empty() {
            routes.select_unoffered(request, called)
        } else if self.is_further(service, called) {
            let has_port = |port| self.pool(service, 0).iter().any(|group| group.port.number == port);
            match (routes.select_at(request, called), routes.split_for_other_ports(service, has_port)) {
                (Selection::Service, Some(split)) => Selection::Rule(split, 0),
                (selection, _) => selection,
            }
        } else {
            routes.select(request, |port| pool.iter().any(|group| group.port.number == port))
        }
    }

    pub(crate) fn all_groups(&self) -> impl Iterator<Item = &PortGroup> {
        self.services.values().flat_map(BTreeMap::keys)
    }

    pub(crate) fn groups(&self, service: &ServiceName) -> Vec<&PortGroup> {
        self.services.get(service).into_iter().flat_map(BTreeMap::keys).collect()
    }

    /// The endpoints for a call to a port: the endpoints that declare the port, or else the default ones.
    pub(crate) fn pool(&self, service: &ServiceName, called: u16) -> Vec<&PortGroup> {
        if self.is_further(service, called) {
            return self.declaring(service, called);
        }
        self.groups(service).into_iter().filter(|group| group.port.is_default()).collect()
    }

    pub(crate) fn has_instance(&self, group: &PortGroup, instance: &InstanceName) -> bool {
        self.services[&group.port.service][group].contains(instance)
    }

    fn declaring(&self, service: &ServiceName, number: u16) -> Vec<&PortGroup> {
        let mut groups = self.groups(service);
        groups.retain(|group| group.port.number == number);

        if groups.iter().any(|group| group.port.protocol != Protocol::Udp) {
            groups.retain(|group| group.port.protocol != Protocol::Udp);
        }
        groups
    }
}
