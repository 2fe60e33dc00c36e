//! An instance as its source describes it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use starling_balancing::ConcurrencyLimit;
use starling_config::{Egress, Health, HostPort, Service, ServicePort, SourceAddress};
use starling_connection::edge::EdgeClient;
use starling_proto::{
    CONTAINER_LABEL, ClusterId, DATA_LABEL, DataSet, InstanceName, MeshName, POD_LABEL, POD_SUFFIX, PRIVATE_LABEL,
    PUBLIC_LABEL, PodInfo, Port, Protocol, REPLICATED_LABEL, RouteSettings, SPLIT_BY_LABEL, ServiceName,
    TRACEPARENT_LABEL, VERSION_LABEL, VOLUMES_LABEL,
};
use starling_proxy::inbound::{Application, LocalEndpoint, Readiness};
use starling_proxy::links::Import;

use super::holds::Candidate;
use super::neighbors::Neighborhood;

/// One running program under one service name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Instance {
    /// The service that the instance belongs to.
    pub service: ServiceName,
    /// Instance name, unique within the service.
    pub name: InstanceName,
    /// Instance number, unique within the service on this node. With `None`, the registry chooses one.
    pub number: Option<u32>,
    /// The instance is only a second name for one port of another instance. A full node refuses aliases first.
    pub is_alias: bool,
    /// The instance is no longer offered, but the policies of its service still protect its ports.
    ///
    /// The effect is that of a sibling, which is another service that leads to the same socket.
    pub only_protects: bool,
    /// Labels for endpoint selection.
    pub labels: BTreeMap<String, String>,
    /// The readiness that the source reports. Health checks are evaluated separately.
    pub readiness: Readiness,
    /// Capacity relative to other instances; 0 selects the default weight.
    pub weight: u32,
    /// Failover priority: lower tiers are used first.
    pub tier: u8,
    /// The port for calls that do not specify one.
    pub default_port: InstancePort,
    /// Additional ports, which a call must specify.
    pub further_ports: Vec<InstancePort>,
    /// The pod, if the mesh serves all its ports. Only one of the pod's instances has this field set.
    ///
    /// If the pod declares no port, the number of `default_port` is 0.
    pub pod: Option<PodInfo>,
    /// The cluster of a pod, if its node knows it.
    pub cluster: Option<ClusterId>,
    /// The instance may have data that outlives its program, so that its service needs a home (decision 97).
    pub has_storage: bool,
    /// The instance ran when this agent started. After an upgrade, it therefore keeps serving.
    pub predates_agent: bool,
    /// Unix time at which its container was created. For other instances, the registry notes when it first offered their version.
    pub created_ms: Option<u64>,
    /// The position of a container among those of its host.
    pub neighborhood: Option<Neighborhood>,
    /// The address of a sidecar's pod, at which its program may listen instead of loopback.
    pub fallback_address: Option<IpAddr>,
}

/// A port of an [`Instance`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstancePort {
    /// Port name; may be empty.
    pub name: String,
    /// The number that clients use.
    pub number: u16,
    /// Protocol of the program.
    pub protocol: Protocol,
    /// The upstream that the agent connects to.
    pub target: Target,
    /// Active health check. With `None`, health is derived from the results of requests.
    pub health: Option<Health>,
    /// Limit of concurrent requests.
    pub limit: ConcurrencyLimit,
    /// Timeouts, retries and load balancing for callers.
    pub route: RouteSettings,
}

/// The server behind a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A program on or near this host.
    Program {
        /// The listen address of the program.
        address: SocketAddr,
        /// The address to connect from; `None` leaves the choice to the kernel.
        source: Option<SourceAddress>,
    },
    /// A host outside the mesh.
    External(Box<ExternalHost>),
    /// A service of a linked mesh.
    Import(Import),
}

/// The host of an `[[egress]]`.
#[derive(Debug, Clone)]
pub struct ExternalHost {
    address: HostPort,
    authority: String,
    ca: Option<PathBuf>,
    tls: Option<EdgeClient>,
}

/// Ignores the content of the TLS root certificates: they are replaced in place, which keeps connections open.
impl PartialEq for ExternalHost {
    fn eq(&self, other: &Self) -> bool {
        self.address == other.address && self.ca == other.ca && self.tls.is_some() == other.tls.is_some()
    }
}

impl Eq for ExternalHost {}

impl Instance {
    /// A ready instance with one port.
    #[must_use]
    pub const fn new(service: ServiceName, name: InstanceName, default_port: InstancePort) -> Self {
        Self {
            service,
            name,
            number: None,
            is_alias: false,
            only_protects: false,
            labels: BTreeMap::new(),
            readiness: Readiness::Ready,
            weight: 0,
            tier: 0,
            default_port,
            further_ports: Vec::new(),
            pod: None,
            cluster: None,
            has_storage: false,
            predates_agent: false,
            created_ms: None,
            neighborhood: None,
            fallback_address: None,
        }
    }

    /// The instance of a `[[service]]` on this node.
    pub(crate) fn of_service(service: &Service, node: &str) -> Self {
        let mut labels = service.labels.clone();
        if let Some(split_by) = &service.split_by {
            labels.insert(SPLIT_BY_LABEL.to_owned(), split_by.to_string());
        }
        if let Some(names) = &service.public {
            labels.insert(PUBLIC_LABEL.to_owned(), names.to_string());
        }
        if let Some(mode) = service.traceparent {
            labels.insert(TRACEPARENT_LABEL.to_owned(), mode.to_string());
        }
        if service.replicated {
            labels.insert(REPLICATED_LABEL.to_owned(), "true".to_owned());
        }

        // The configuration of a sidecar describes a pod. Nobody can see the storage of other programs.
        let has_storage = if node.ends_with(POD_SUFFIX) {
            labels.contains_key(DATA_LABEL)
        } else if labels.contains_key(CONTAINER_LABEL) {
            labels.contains_key(VOLUMES_LABEL)
        } else {
            service.all_ports().any(|port| port.protocol.may_be_opaque())
        };

        let default_port =
            InstancePort::configured(service.port_name.clone().unwrap_or_default(), service.default_port());
        let further_ports = service.ports.iter().cloned().map(|(name, port)| InstancePort::configured(name, port));
        Self {
            labels,
            has_storage,
            weight: service.weight,
            tier: service.tier,
            further_ports: further_ports.collect(),
            ..Self::new(service.name.clone(), service.instance_name(node), default_port)
        }
    }

    /// The instance of an `[[egress]]` on this node.
    pub(crate) fn of_egress(egress: &Egress, tls: Option<EdgeClient>, node: &str) -> Self {
        let host =
            ExternalHost { address: egress.address.clone(), authority: egress.authority(), ca: egress.ca.clone(), tls };
        let port = InstancePort {
            name: String::new(),
            number: egress.port,
            protocol: egress.protocol,
            target: Target::External(host.into()),
            health: None,
            limit: egress.limit,
            route: egress.route.clone(),
        };

        let name = InstanceName::default_for(node, None);
        Self {
            has_storage: egress.protocol.may_be_opaque(),
            weight: egress.weight,
            tier: egress.tier,
            ..Self::new(egress.name.clone(), name, port)
        }
    }

    pub(super) fn mesh_name(&self) -> MeshName {
        MeshName { service: self.service.clone(), instance: Some(self.name.clone()) }
    }

    pub(super) fn has_default_name(&self, node: &str) -> bool {
        self.name == InstanceName::default_for(node, self.labels.get(POD_LABEL).map(String::as_str))
    }

    /// Each port with its endpoint number, which is derived from `instance_number`. The default port comes last.
    ///
    /// Callers that need only the ports pass 0.
    pub(crate) fn ports(&self, instance_number: u32) -> impl Iterator<Item = (u32, &InstancePort)> {
        let further = self.further_ports.iter().map(move |port| (port.key().endpoint_number(instance_number), port));
        let default = self.has_ports().then_some((instance_number, &self.default_port));
        further.chain(default)
    }

    /// Identifies the data that the instance serves on this node.
    pub(super) fn data_set(&self, node: &str) -> DataSet {
        DataSet::of(node, self.cluster, |key| self.labels.get(key).map(String::as_str))
    }

    /// Whether a first-seen home applies to the instance. All gateways of a link lead to the same instances.
    pub(super) const fn may_have_home(&self) -> bool {
        self.has_ports() && !matches!(self.default_port.target, Target::Import(_))
    }

    /// The facts that decide whether the instance is in the first-seen home of its service.
    pub(super) fn candidate(&self, node: &str, has_connections: bool) -> Candidate {
        let is_egress = matches!(self.default_port.target, Target::External(_));
        let has_strict_check = self.ports(0).any(|(_, port)| port.health.as_ref().is_some_and(|check| check.strict));

        Candidate {
            name: self.mesh_name(),
            data: self.data_set(node),
            has_storage: self.has_storage,
            is_exempt: is_egress || has_strict_check || self.labels.contains_key(REPLICATED_LABEL),
            predates_agent: self.predates_agent,
            protocol: self.default_port.protocol,
            may_be_database: self.ports(0).any(|(_, port)| port.protocol.may_be_opaque()),
            has_connections: has_connections || self.ports(0).any(|(_, port)| port.protocol == Protocol::Tcp),
        }
    }

    /// False if the instance only announces a pod that declares no port.
    pub(super) const fn has_ports(&self) -> bool {
        self.pod.is_none() || self.default_port.number != 0
    }

    /// Creates the endpoint for the undeclared ports of the pod; `None` if the instance announces no pod.
    pub(super) fn pod_endpoint(&self, instance_number: u32) -> Option<LocalEndpoint> {
        let services = self.pod.as_ref()?.services.iter().cloned().collect();
        let ip = self.default_port.address()?.ip();
        Some(LocalEndpoint::of_pod(self.service.clone(), self.name.clone(), instance_number, ip, services))
    }

    /// Whether labels, cluster, readiness, weight and tier are equal. An unchanged port can then keep its endpoint.
    pub(super) fn differs_only_in_ports(&self, other: &Self) -> bool {
        self.labels == other.labels
            && self.cluster == other.cluster
            && self.readiness == other.readiness
            && self.weight == other.weight
            && self.tier == other.tier
    }

    /// Creates the proxy's endpoint for one of [`Self::ports`].
    pub(crate) fn endpoint(&self, endpoint_number: u32, port: &InstancePort) -> LocalEndpoint {
        let application = match &port.target {
            Target::Program { address, source } => {
                // The pod's address stands in only for a loopback address of the same IP family.
                let fallback =
                    self.fallback_address.filter(|ip| address.ip().is_loopback() && ip.is_ipv4() == address.is_ipv4());
                Application::local(*address).with_source(*source).with_fallback(fallback)
            }
            Target::Import(import) => Application::imported(import.clone()),
            Target::External(host) => {
                Application::external(&host.address.host, host.address.port, host.tls.clone(), &host.authority)
            }
        };

        let mut endpoint = LocalEndpoint::new(self.service.clone(), application, port.protocol, port.number);
        endpoint.instance = self.name.clone();
        endpoint.number = endpoint_number;
        endpoint.port_name = port.name.as_str().into();
        endpoint.readiness = self.readiness;

        endpoint.labels.clone_from(&self.labels);
        endpoint.version = self.labels.get(VERSION_LABEL).map(|version| version.as_str().into());
        endpoint.traceparent = self.labels.get(TRACEPARENT_LABEL).and_then(|mode| mode.parse().ok());
        endpoint.is_private = self.labels.contains_key(PRIVATE_LABEL);

        endpoint.health.clone_from(&port.health);
        endpoint.with_limit(port.limit)
    }
}

impl InstancePort {
    /// An unnamed port with the defaults of `[[service]]`.
    #[must_use]
    pub fn new(number: u16, protocol: Protocol, address: SocketAddr) -> Self {
        Self {
            name: String::new(),
            number,
            protocol,
            target: Target::Program { address, source: None },
            health: None,
            limit: ConcurrencyLimit::default(),
            route: RouteSettings::default(),
        }
    }

    fn configured(name: String, keys: ServicePort) -> Self {
        let ServicePort { address, source_address, protocol, port, health, limit, route } = keys;
        let target = Target::Program { address, source: source_address };
        Self { name, number: port, protocol, target, health, limit, route }
    }

    /// The listen address of the program; `None` for an external host or an import.
    #[must_use]
    pub const fn address(&self) -> Option<SocketAddr> {
        match self.target {
            Target::Program { address, .. } => Some(address),
            Target::External(_) | Target::Import(_) => None,
        }
    }

    pub(super) const fn key(&self) -> Port {
        Port::new(self.number, self.protocol)
    }

    pub(super) fn tls(&self) -> Option<&EdgeClient> {
        match &self.target {
            Target::Program { .. } | Target::Import(_) => None,
            Target::External(host) => host.tls.as_ref(),
        }
    }
}
