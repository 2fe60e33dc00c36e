//! The addresses that pods and containers call through the mesh: Kubernetes cluster IPs, or those of other containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use starling_proto::{InstancePin, MeshName, ServiceName};
use tokio_util::sync::CancellationToken;

use crate::pods::affinity::Affinities;

/// Where a connection to a cluster IP goes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Upstream {
    /// A name and port in the mesh, with its routes and load balancing.
    Service(MeshName, u16),
    /// HTTP requests go to a service of the mesh. Other connections go to one of its pods, and are reset without one.
    OwnConnections {
        /// The service.
        service: ServiceName,
        /// The port that clients use.
        port: u16,
        /// A pod of the called Kubernetes Service.
        pod: Option<InstancePin>,
    },
    /// An instance name and port, called at the address of its container.
    Container(MeshName, u16),
    /// Exactly this pod, through the mesh.
    Pod(SocketAddrV4),
    /// A pod outside the mesh.
    Direct(SocketAddrV4),
}

impl Upstream {
    /// Whether the mesh carries the connection.
    pub const fn is_meshed(&self) -> bool {
        !matches!(self, Self::Direct(_))
    }
}

/// One TCP port of a cluster IP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterPort {
    /// By endpoint of the Service. Each gets an equal share of the connections.
    pub upstreams: BTreeMap<SocketAddrV4, Upstream>,
    /// Each client keeps its upstream, until it has not connected for this long.
    pub affinity: Option<Duration>,
}

impl ClusterPort {
    fn meshed(&self) -> BTreeSet<&Upstream> {
        self.upstreams.values().filter(|upstream| upstream.is_meshed()).collect()
    }
}

#[derive(Debug)]
pub(crate) struct KnownPort {
    pub(crate) address: SocketAddrV4,
    pub(crate) port: ClusterPort,
    /// Cancelled when the port loses an upstream in the mesh.
    pub(crate) outdated: CancellationToken,
}

/// The captured ports. Empty on a node without pods or containers.
#[derive(Debug, Default)]
pub struct ClusterIps {
    ports: ArcSwap<BTreeMap<SocketAddrV4, Arc<KnownPort>>>,
    /// The upstreams of the clients of ports with an affinity.
    pub affinities: Affinities,
}

impl ClusterIps {
    /// Replaces all ports.
    pub fn set(&self, ports: BTreeMap<SocketAddrV4, ClusterPort>) {
        let mut before = BTreeMap::clone(&self.ports.load());
        let mut known = BTreeMap::new();
        for (address, port) in ports {
            let is_kept = before.get(&address).is_some_and(|old| old.port.meshed().is_subset(&port.meshed()));
            let kept = if is_kept { before.remove(&address) } else { None };
            let outdated = kept.map_or_default(|old| old.outdated.clone());
            known.insert(address, Arc::new(KnownPort { address, port, outdated }));
        }

        self.affinities
            .retain_services(|address| known.get(address).is_some_and(|known| known.port.affinity.is_some()));
        self.ports.store(Arc::new(known));
        for old in before.values() {
            old.outdated.cancel();
        }
    }

    /// The addresses that stand for one port of one instance, as those of containers do.
    pub fn instances(&self) -> Vec<(SocketAddrV4, MeshName, u16)> {
        let of_instance = |known: &Arc<KnownPort>| match known.port.upstreams.get(&known.address)? {
            Upstream::Service(name, port) | Upstream::Container(name, port) if name.instance.is_some() => {
                Some((known.address, name.clone(), *port))
            }
            _ => None,
        };
        self.ports.load().values().filter_map(of_instance).collect()
    }

    pub(crate) fn find(&self, address: SocketAddr) -> Option<Arc<KnownPort>> {
        let SocketAddr::V4(address) = address else { return None };
        self.ports.load().get(&address).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_outlast_a_rollout_but_not_the_reuse_of_their_cluster_ip() {
        let address: SocketAddrV4 = "10.96.0.5:80".parse().unwrap();
        let cluster_ips = ClusterIps::default();
        let set = |pod: &str, service: &str| {
            let upstreams = [(pod.parse().unwrap(), Upstream::Service(service.parse().unwrap(), 80))].into();
            cluster_ips.set([(address, ClusterPort { upstreams, affinity: None })].into());
            cluster_ips.find(address.into()).unwrap()
        };

        let first = set("10.244.1.2:80", "orders.shop");
        set("10.244.1.3:80", "orders.shop");
        assert!(!first.outdated.is_cancelled());

        let reused = set("10.244.1.3:80", "billing.shop");
        assert!(first.outdated.is_cancelled());
        assert!(!reused.outdated.is_cancelled());
    }
}
