//! Turns a labelled container into an instance, and into the rules for its network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use serde_json::json;
use starling_config::{Config, Health, probe_keys, read_service};
use starling_containers::{Container, Lifecycle, Network, WantedCapture, as_label};
use starling_host::capture::{PodRules, Redirects};
use starling_proto::{
    CONTAINER_LABEL, InstanceName, MeshName, PRIVATE_LABEL, PUBLIC_LABEL, PortGuard, Protocol, REPLICATED_LABEL,
    SPLIT_BY_LABEL, ServiceName, TRACEPARENT_LABEL, UNCHECKED_LABEL, VERSION_LABEL, VOLUMES_LABEL, label_value,
};
use starling_proxy::container_reach::{ContainerNetworks, ContainerReach, NETWORKS_LABEL};
use starling_proxy::inbound::Readiness;
use starling_proxy::{ClusterPort, Upstream};

use super::labels::{Labels, PortMapping, Reach};
use super::releases::created_ms;
use crate::registry::neighbors::Neighborhood;
use crate::registry::{Instance, InstancePort};

/// A container that belongs in the mesh.
#[derive(Debug, Clone)]
pub(super) struct Workload {
    pub(super) service: ServiceName,
    /// `None` if the container is only a client.
    pub(super) instance: Option<Instance>,
    /// The namespace of its Compose project.
    pub(super) project: Option<String>,
    /// The instances that the container may call without an Allow rule.
    pub(super) reach: ContainerReach,
    /// Why the container is only a client, although no label says so.
    pub(super) without_ports: Option<&'static str>,
    ports: Vec<PortMapping>,
    /// The state that the engine has reported last.
    pub(super) container: Container,
}

impl Workload {
    /// `None` if the container has opted out. `before`: the same container before its last change.
    pub(super) fn of(container: &Container, config: &Config, before: Option<&Self>) -> Result<Option<Self>, String> {
        let Some(labels) = Labels::of(container)? else { return Ok(None) };

        let mode = &container.network_mode;
        if mode == "host" {
            return Err("it uses the network of the host; offer it with `starling register`".to_owned());
        }
        if mode.starts_with("container:") || mode.starts_with("ns:") {
            return Err(
                "it shares a network namespace, so its calls cannot be told apart; label the owner of that".to_owned()
            );
        }
        if container.networks.is_empty() {
            return Err("it has no IPv4 address in a bridge network".to_owned());
        }

        let in_use = before.and_then(|before| before.instance.as_ref()?.default_port.address());
        let instance = instance(container, &labels, config, in_use.map(|address| address.ip()))?;
        Ok(Some(Self {
            service: labels.service,
            instance,
            project: container.compose_service().map(|(project, _)| as_label(project)),
            reach: ContainerReach { is_confined: labels.reach == Reach::Confined, networks: networks(container) },
            without_ports: labels.without_ports,
            ports: labels.ports,
            container: container.clone(),
        }))
    }

    /// The instance name, or the service name if the container is only a client.
    pub(super) fn name(&self) -> MeshName {
        MeshName {
            service: self.service.clone(),
            instance: self.instance.as_ref().map(|instance| instance.name.clone()),
        }
    }

    /// Whether it offers a service of another namespace, while `other` offers the service of that name in their own project.
    pub(super) fn strays_from(&self, other: &Self) -> bool {
        self.project == other.project
            && other.project.as_deref() == Some(other.service.namespace())
            && self.service.name() == other.service.name()
            && self.service != other.service
    }

    /// The addresses at which the agent reaches its TCP ports.
    pub(super) fn tcp_targets(&self) -> Vec<SocketAddr> {
        let ports = self.instance.iter().flat_map(|instance| instance.ports(0)).map(|(_, port)| port);
        ports.filter(|port| port.protocol != Protocol::Udp).filter_map(InstancePort::address).collect()
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.container.networks.iter().any(|network| network.address.addr() == address)
    }

    /// The services whose protection or declared home shuts a port of the program.
    pub(super) fn guards(&self, target: u16) -> Vec<PortGuard> {
        let mappings = self.ports.iter().enumerate().filter(|(_, mapping)| mapping.target == target);
        let guard = |(index, mapping): (usize, &PortMapping)| PortGuard {
            service: self.service.clone(),
            further_port: (index > 0).then_some(mapping.protocol),
        };
        mappings.map(guard).collect()
    }

    /// The upstreams for the container's own addresses. Calls to them reach this instance, as they would without the mesh.
    pub(super) fn own_addresses(&self) -> impl Iterator<Item = (SocketAddrV4, ClusterPort)> {
        let name = self.name();
        self.container.networks.iter().flat_map(|network| self.tcp_ports(network)).map(move |(address, port)| {
            let upstreams = BTreeMap::from([(address, Upstream::Container(name.clone(), port))]);
            (address, ClusterPort { upstreams, affinity: None })
        })
    }

    /// The container's addresses whose ports are not shut.
    pub(super) fn open_addresses(&self, is_shut: impl Fn(&PortGuard) -> bool) -> impl Iterator<Item = SocketAddrV4> {
        let addresses = self.own_addresses().map(|(address, _)| address);
        addresses.filter(move |address| !self.guards(address.port()).iter().any(&is_shut))
    }

    /// The addresses of its TCP ports in a network, each with its port in the mesh.
    fn tcp_ports(&self, network: &Network) -> impl Iterator<Item = (SocketAddrV4, u16)> {
        let tcp = self.ports.iter().filter(|mapping| mapping.protocol != Protocol::Udp);
        tcp.map(|mapping| (SocketAddrV4::new(network.address.addr(), mapping.target), mapping.port))
    }

    /// Completes `rules`. Calls to those `offered` containers that share a network with this one are captured.
    pub(super) fn capture(
        &self,
        mut rules: PodRules,
        offered: &[&Self],
        is_shut: impl Fn(&PortGuard) -> bool,
    ) -> WantedCapture {
        let targets = self.ports.iter().map(|mapping| mapping.target);
        let shut_ports = targets.filter(|target| self.guards(*target).iter().any(&is_shut));
        rules.inbound = self.container.inbound_rules(shut_ports.collect());

        let mut services = BTreeSet::new();
        for other in offered {
            let shared = other.container.networks_shared_with(&self.container);
            services.extend(shared.flat_map(|network| other.tcp_ports(network)).map(|(address, _)| address));
        }
        WantedCapture { rules, redirects: Redirects { services, ..Redirects::default() } }
    }
}

/// The address at which the agent reaches the container. It stays the same when the container joins further networks.
fn reachable_address(container: &Container, in_use: Option<IpAddr>) -> Option<Ipv4Addr> {
    let reachable = container.networks.iter().filter_map(|network| Some((network, network.host_address()?)));

    // Prefer the address in use, and then a network whose gateway is this host. A host that is not the gateway may be on
    // the same LAN as a macvlan container, which it cannot reach.
    let rank = |(network, host): &(&Network, Ipv4Addr)| {
        (in_use != Some(network.address.addr().into()), network.gateway != Some(*host))
    };
    reachable.min_by_key(rank).map(|(network, _)| network.address.addr())
}

fn instance(
    container: &Container,
    labels: &Labels,
    config: &Config,
    in_use: Option<IpAddr>,
) -> Result<Option<Instance>, String> {
    let Some((default, further)) = labels.ports.split_first() else { return Ok(None) };
    let ip = reachable_address(container, in_use).ok_or("this host has no address in any of its networks")?;
    let port = |mapping: &PortMapping| InstancePort {
        limit: labels.limit,
        ..InstancePort::new(mapping.port, mapping.protocol, (ip, mapping.target).into())
    };

    let mut default_port = port(default);
    if let Some(check) = &labels.health {
        let health = health_check(check, &labels.service, default.protocol, (ip, default.target).into(), config);
        default_port.health = health.map_err(|cause| format!("starling.health: {cause}"))?;
    }

    let name = instance_name(container, &config.node.name);
    Ok(Some(Instance {
        labels: endpoint_labels(container, labels, default.protocol),
        readiness: match container.lifecycle {
            Lifecycle::NotReady if !container.is_unchecked => Readiness::Failing,
            Lifecycle::Ready | Lifecycle::NotReady => Readiness::Ready,
            Lifecycle::Stopping => Readiness::Terminating,
        },
        // The first health check may be minutes away, or may need this instance. So the container stays healthy until then,
        // but in tier 1, which callers of all releases use only after tier 0.
        tier: container.is_unchecked.into(),
        has_storage: container.has_storage(),
        created_ms: Some(created_ms(container)),
        neighborhood: Some(Neighborhood::of(container)),
        further_ports: further.iter().map(port).collect(),
        ..Instance::new(labels.service.clone(), name, default_port)
    }))
}

/// The container name followed by the node name, because Compose gives its containers the same names on all hosts.
pub(super) fn instance_name(container: &Container, node: &str) -> InstanceName {
    InstanceName::from_lossy(&format!("{}-{node}", container.name))
}

/// The networks in which the container can reach other containers.
pub(super) fn networks(container: &Container) -> ContainerNetworks {
    ContainerNetworks::named(
        container.networks.iter().filter(|network| !network.is_isolated).map(|network| network.name.as_str()),
    )
}

fn endpoint_labels(container: &Container, labels: &Labels, protocol: Protocol) -> BTreeMap<String, String> {
    let may_share_calls = labels.is_replicated || protocol.is_http() || labels.public.is_some();
    let volumes = (!may_share_calls && !container.volumes.is_empty())
        .then(|| format!("{:x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(&container.volumes) >> 32));

    let all = [
        (CONTAINER_LABEL, Some(label_value(&container.name))),
        (VERSION_LABEL, labels.version.clone()),
        (UNCHECKED_LABEL, container.is_unchecked.then(|| "true".to_owned())),
        (SPLIT_BY_LABEL, labels.split_by.as_ref().map(ToString::to_string)),
        (TRACEPARENT_LABEL, labels.traceparent.map(|mode| mode.to_string())),
        (PUBLIC_LABEL, labels.public.as_ref().map(ToString::to_string)),
        (PRIVATE_LABEL, (labels.reach != Reach::Mesh).then(|| "true".to_owned())),
        (NETWORKS_LABEL, Some(networks(container).label())),
        (VOLUMES_LABEL, volumes),
        (REPLICATED_LABEL, labels.is_replicated.then(|| "true".to_owned())),
    ];
    all.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

/// Parses the label `starling.health`, with the defaults and the errors of `[service.health]`.
fn health_check(
    check: &str,
    service: &ServiceName,
    protocol: Protocol,
    address: SocketAddr,
    config: &Config,
) -> Result<Option<Health>, String> {
    let keys =
        json!({ "name": service, "address": address, "protocol": protocol.as_str(), "health": probe_keys(check) });
    Ok(read_service(&keys, config)?.health)
}
