//! The mesh as the data plane sees it: endpoints, their protocols, and the directory of all nodes.
//!
//! An *instance* is one running copy of a service. It has a *default port* and may have *further ports*. Each of these
//! ports is one *endpoint*.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::mesh::v1;
use crate::{
    EndpointStatus, Generation, InstanceName, LabelSet, NodeId, POD_SUFFIX, Port, RouteSettings, ServiceName, SpiffeId,
};

/// The label with the name of an instance's container.
pub const CONTAINER_LABEL: &str = "container";
/// The label of an instance that serves only its own namespace, and the callers that a policy allows.
pub const PRIVATE_LABEL: &str = "starling.mesh/private";
/// The label of a pod whose `NetworkPolicies` admit only other pods at its default port.
pub const ONLY_PODS_LABEL: &str = "starling.mesh/only-pods";

/// The default endpoint of each instance of each service, sorted by key.
pub type Services = BTreeMap<ServiceName, Arc<[Endpoint]>>;

/// In a mesh with more instances, a node has load balancing state, virtual IPs and gauges only for the services that it uses.
pub const LARGE_MESH_INSTANCES: usize = 5_000;

/// Whether the services have more than [`LARGE_MESH_INSTANCES`] instances in total.
#[must_use]
pub fn is_large_mesh(services: &Services) -> bool {
    services.values().map(|endpoints| endpoints.len()).sum::<usize>() > LARGE_MESH_INSTANCES
}

crate::labels! {
    /// Application protocol of a service.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Protocol {
        /// HTTP; the application gets HTTP/1.1.
        Http = "http",
        /// HTTP; the application gets HTTP/2 without TLS (RFC 9113, section 3.3: prior knowledge).
        Http2 = "http2",
        /// gRPC over HTTP/2; errors of the mesh have a gRPC status.
        Grpc = "grpc",
        /// Opaque bytes over TCP.
        Tcp = "tcp",
        /// UDP datagrams.
        Udp = "udp",
        /// Detected for each connection from its first bytes: HTTP/1.1, HTTP/2 or opaque bytes.
        Detect = "detect",
    }
}

/// An unsupported protocol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a protocol this version carries; known: http, http2, grpc, tcp, udp, detect")]
pub struct UnknownProtocol(String);

impl FromStr for Protocol {
    type Err = UnknownProtocol;

    fn from_str(text: &str) -> Result<Self, UnknownProtocol> {
        let known = Self::ALL.iter().find(|protocol| protocol.as_str() == text);
        known.copied().ok_or_else(|| UnknownProtocol(text.to_owned()))
    }
}

impl Protocol {
    /// Whether this is HTTP of any version.
    #[must_use]
    pub const fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Http2 | Self::Grpc)
    }

    /// Whether its connections can carry HTTP.
    #[must_use]
    pub const fn may_be_http(self) -> bool {
        !matches!(self, Self::Tcp | Self::Udp)
    }
}

impl From<Protocol> for v1::Protocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Http => Self::Http,
            Protocol::Http2 => Self::Http2,
            Protocol::Grpc => Self::Grpc,
            Protocol::Tcp => Self::Tcp,
            Protocol::Udp => Self::Udp,
            Protocol::Detect => Self::Detect,
        }
    }
}

impl TryFrom<v1::Protocol> for Protocol {
    type Error = UnknownProtocol;

    fn try_from(protocol: v1::Protocol) -> Result<Self, UnknownProtocol> {
        match protocol {
            v1::Protocol::Http => Ok(Self::Http),
            v1::Protocol::Http2 => Ok(Self::Http2),
            v1::Protocol::Grpc => Ok(Self::Grpc),
            v1::Protocol::Tcp => Ok(Self::Tcp),
            v1::Protocol::Udp => Ok(Self::Udp),
            v1::Protocol::Detect => Ok(Self::Detect),
            other @ v1::Protocol::Unspecified => Err(UnknownProtocol(other.as_str_name().to_owned())),
        }
    }
}

impl From<SocketAddr> for v1::Target {
    fn from(address: SocketAddr) -> Self {
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        Self { ip: ip.into(), port: address.port().into() }
    }
}

impl v1::Target {
    /// The target as a socket address; `None` if its IP address or port is malformed.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        let v4 = <[u8; 4]>::try_from(&self.ip[..]).map(IpAddr::from);
        let ip = v4.or_else(|_| <[u8; 16]>::try_from(&self.ip[..]).map(IpAddr::from)).ok()?;
        Some(SocketAddr::new(ip, self.port.try_into().ok()?))
    }
}

/// Unique key of an endpoint in the mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointKey {
    /// Node that offers it.
    pub node: NodeId,
    /// The service.
    pub service: ServiceName,
    /// Number of the instance on its node; for a further port, its [`Port::endpoint_number`].
    pub instance: u32,
}

/// One port of one instance of a service, as the data plane sees it; taken from gossip's `View`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Unique key.
    pub key: EndpointKey,
    /// Name in the certificate of its node, verified for each connection.
    pub spiffe: SpiffeId,
    /// QUIC address of its node.
    pub address: SocketAddr,
    /// Name of its instance.
    pub instance: InstanceName,
    /// Port that clients use.
    pub port: u16,
    /// Name of the port. It may be empty for a default port.
    pub port_name: Arc<str>,
    /// The address at which its program listens, as its node sees it; `None` for an egress.
    pub target: Option<SocketAddr>,
    /// Application protocol.
    pub protocol: Protocol,
    /// Zone of its node; empty if unset.
    pub zone: Arc<str>,
    /// Labels set by its owner.
    pub labels: LabelSet,
    /// Health and drain; see [`Self::condition`].
    pub status: EndpointStatus,
    /// The endpoint's node has found that the TCP port of its program refuses connections.
    pub closed: bool,
    /// Fingerprint of its active health check; 0: none.
    pub check: u32,
    /// Relative capacity; default 100.
    pub weight: u32,
    /// Failover tier: lower ones are used first.
    pub tier: u8,
    /// Route settings published by its owner.
    pub route: Arc<RouteSettings>,
    /// The instance's part in a first-seen home.
    pub home: v1::HomeRecord,
    /// Unix time in milliseconds at which an instance with a version was deployed; 0 if that is unknown.
    pub deployed_ms: u64,
    /// The other endpoints of the instance, if this is its default port.
    pub further_ports: Arc<[Self]>,
}

impl Endpoint {
    /// This endpoint and its further ports.
    pub fn all_ports(&self) -> impl Iterator<Item = &Self> + Clone {
        std::iter::once(self).chain(self.further_ports.iter())
    }

    /// The port that clients use.
    #[must_use]
    pub const fn client_port(&self) -> Port {
        Port::new(self.port, self.protocol)
    }

    /// Whether it is the default port of its instance.
    #[must_use]
    pub const fn is_default_port(&self) -> bool {
        Port::split(self.key.instance).1.is_none()
    }

    /// The address at which other pods reach its program, if that runs in a pod.
    #[must_use]
    pub fn pod_address(&self) -> Option<SocketAddr> {
        let target = self.target?;

        // A sidecar has the address of its pod.
        let ip = if target.ip().is_loopback() { self.address.ip() } else { target.ip() };
        self.spiffe.node().ends_with(POD_SUFFIX).then(|| SocketAddr::new(ip, target.port()))
    }

    /// Whether both are known to lead to the same socket of a program.
    #[must_use]
    pub fn shares_target_with(&self, other: &Self) -> bool {
        self.key.node == other.key.node
            && self.target.is_some()
            && self.target == other.target
            && self.client_port().is_udp == other.client_port().is_udp
    }
}

/// The nodes of the mesh, as the proxy sees them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceDirectory {
    /// All nodes, this one included.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
}

impl ServiceDirectory {
    /// The nodes by the names in their certificates. If several share a name, a node that is up wins, then the latest start.
    #[must_use]
    pub fn by_name(&self) -> BTreeMap<&SpiffeId, NodeId> {
        let rank = |node: &NodeStatus| (node.liveness.is_up(), node.generation);
        let mut named: BTreeMap<&SpiffeId, (NodeId, &NodeStatus)> = BTreeMap::new();
        for (id, node) in &self.nodes {
            let known = named.entry(&node.spiffe).or_insert((*id, node));
            if rank(node) > rank(known.1) {
                *known = (*id, node);
            }
        }
        named.into_iter().map(|(name, (id, _))| (name, id)).collect()
    }
}

/// The proxy's view of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// The name in its certificate.
    pub spiffe: SpiffeId,
    /// Changes when the node restarts.
    pub generation: Generation,
    /// Result of the latest probes.
    pub liveness: Liveness,
}

/// State of a node according to the probes of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// Responds to probes.
    Up,
    /// Missed a probe. Counts as up until declared down.
    Suspect,
    /// Declared down, or left.
    Down,
}

impl Liveness {
    /// Whether it counts as up.
    #[must_use]
    pub const fn is_up(self) -> bool {
        matches!(self, Self::Up | Self::Suspect)
    }
}
