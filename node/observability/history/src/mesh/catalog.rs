//! The state that the querying node knows without a query: members, services, routes and injected faults.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use starling_proto::{LinkName, ServicePattern};

use crate::{EndpointId, LinkReport, states};

/// Members and services, as a node knows them from gossip.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    /// Trust domain.
    pub mesh: String,
    /// Name of this node.
    pub node: String,
    /// Service names resolve on this host. `None` before the first test lookup, or without a DNS server.
    pub is_captured: Option<bool>,
    /// Members by name.
    pub members: BTreeMap<String, Member>,
    /// Services by name.
    pub services: BTreeMap<String, Service>,
    /// The faults that are injected now.
    pub faults: Vec<InjectedFault>,
    /// The rules of all routes, once for each parent.
    pub rules: Vec<RouteRule>,
    /// The links to other meshes. [`LinkReport::complete`] adds what only their gateways know.
    pub links: Vec<LinkReport>,
}

impl Catalog {
    /// The link of an import or of a foreign caller.
    pub fn link_of(&self, service: &str) -> Option<&LinkReport> {
        let name = LinkName::in_namespace(service.split_once('.')?.1)?;
        self.links.iter().find(|link| link.name == name)
    }
}

/// The backends to which a rule of a route sends the requests for a service.
#[derive(Debug, Clone, Default)]
pub struct RouteRule {
    /// Kind, namespace and name of the route.
    pub route: String,
    /// The called service.
    pub parent: String,
    /// The backends that have a weight.
    pub backends: Vec<RouteBackend>,
}

/// A backend of a [`RouteRule`].
#[derive(Debug, Clone, Default)]
pub struct RouteBackend {
    /// The backend's name in the route.
    pub name: String,
    /// The service that the backend's instances offer; `None` if it has no instances.
    pub service: Option<String>,
    /// The `version` label of the instances, if the backend selects them by version.
    pub version: Option<String>,
    /// The version has lost a finished release, and gets requests only because no other version is in service.
    pub is_demoted: bool,
}

/// A running fault of `starling chaos`.
#[derive(Debug, Clone, Default)]
pub struct InjectedFault {
    /// Namespace and name.
    pub name: String,
    /// Such as `delay 500ms`.
    pub effect: String,
    /// Time at which it ends by itself, in Unix milliseconds.
    pub until: Option<u64>,
    /// The services whose requests the fault may hit.
    pub services: BTreeSet<String>,
    /// The callers whose requests the fault may hit; empty for all.
    pub callers: Vec<ServicePattern>,
    /// The fault delays or holds requests.
    pub delays: bool,
    /// The fault aborts or resets requests.
    pub aborts: bool,
    /// For a fault of links: the side of each host.
    pub sides: BTreeMap<String, usize>,
}

states! {
    /// The state of a member in a report.
    pub enum MemberState {
        /// Responds to probes.
        Alive = "alive",
        /// Has missed a probe.
        Suspect = "suspect",
        /// Declared down by the failure detector.
        Down = "down",
        /// Has left the mesh.
        Left = "left",
        /// Removed from the member list. Only `members --watch` reports this.
        Forgotten = "forgotten",
    }
}

impl MemberState {
    /// Alive or suspect.
    pub const fn is_up(&self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// A member of the mesh.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Member {
    /// Zone; empty if unset.
    pub zone: String,
    /// State in the view of this node.
    pub state: MemberState,
    /// The time at which this node saw the member enter that state, in Unix seconds.
    pub since: u64,
    /// IP address.
    pub address: String,
    /// Software version.
    pub version: String,
    /// CPU usage of its host, 0 to 1.
    pub load: f64,
    /// End of its certificate in Unix seconds; 0 if unknown.
    pub certificate: u64,
    /// The member fails and returns repeatedly.
    pub flapping: bool,
}

impl Member {
    /// Whether the member has failed. A member that left has not.
    pub fn is_down(&self) -> bool {
        self.state == MemberState::Down
    }
}

/// A service of the catalog.
#[derive(Debug, Clone, Default)]
pub struct Service {
    /// Protocol, such as `http`.
    pub protocol: String,
    /// Port that clients use.
    pub port: u16,
    /// All ports of all instances.
    pub endpoints: BTreeMap<EndpointId, Endpoint>,
    /// The label `version` of the endpoints that have one.
    pub versions: BTreeMap<EndpointId, String>,
    /// The names of the containers of the endpoints that have one.
    pub containers: BTreeMap<EndpointId, String>,
    /// Why its held endpoints are held, with the commands that end the hold.
    pub hold: Option<String>,
}

/// An endpoint, as this node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Endpoint {
    /// The endpoint can get requests.
    Ready,
    /// A new database, which gets no calls to its service.
    Held,
    /// The container has not opened a port yet.
    Starting,
    /// The program fails the health check, or accepts no connections.
    Unhealthy,
    /// The program responds, but does not pass its strict health check.
    Standby,
    /// The instance or its node drains.
    Draining,
    /// The node is down.
    Down,
}
