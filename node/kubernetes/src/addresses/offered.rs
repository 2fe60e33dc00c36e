//! Finds the endpoints of a Kubernetes Service in the catalog.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use starling_proto::{Endpoint, POD_LABEL, Protocol, Services};

use super::slices::Backend;
use super::table::TablePort;
use crate::objects::ROUTE_BACKEND_LABEL;

/// How a catalog record identifies its pod.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum PodKey<'m> {
    Target(SocketAddr),
    /// The node agent reaches the pod over IPv6.
    Name(&'m str),
}

/// The catalog's endpoints for one port of a Service.
pub(super) struct Offered<'m> {
    /// Endpoints with the Service's name and port number, including VMs.
    pub(super) pool: Vec<&'m Endpoint>,
    by_pod: BTreeMap<PodKey<'m>, &'m Endpoint>,
    /// The addresses of the sidecars that take the Service's calls, at any port.
    sidecars: Vec<IpAddr>,
    /// Some instance of the service passes its checks, and takes all kinds of calls.
    pub(super) has_healthy: bool,
    /// The service has instances, at any port.
    pub(super) exists: bool,
}

impl<'m> Offered<'m> {
    pub(super) fn new(services: &'m Services, port: &TablePort, number: u16) -> Self {
        let instances = services.get(&port.service).map_or(&[][..], |all| &all[..]);
        let exists = instances.iter().any(is_meshed);
        let mut offered =
            Self { pool: Vec::new(), by_pod: BTreeMap::new(), sidecars: Vec::new(), has_healthy: false, exists };

        for endpoint in instances.iter().filter(|instance| is_meshed(instance)).flat_map(Endpoint::all_ports) {
            if endpoint.protocol != Protocol::Udp {
                offered.add(endpoint, number);
            }
        }
        offered
    }

    fn add(&mut self, endpoint: &'m Endpoint, number: u16) {
        self.has_healthy |= endpoint.is_healthy() && !endpoint.is_held_for_tcp();
        let is_sidecar = endpoint.target.is_some_and(|target| target.ip().is_loopback());
        if is_sidecar && endpoint.takes_calls() {
            self.sidecars.extend(endpoint.pod_address().map(|pod| pod.ip()).filter(IpAddr::is_ipv4));
        }

        if endpoint.port == number {
            self.pool.push(endpoint);
        }

        match pod_key(endpoint) {
            Some(key) if endpoint.port == number => {
                self.by_pod.insert(key, endpoint);
            }
            // An annotation may offer the same target under another port number.
            Some(key @ PodKey::Target(_)) => {
                self.by_pod.entry(key).or_insert(endpoint);
            }
            _ => {}
        }
    }

    /// Whether the mesh service would send calls to a pod that the Service does not list. A sidecar without the webhook offers
    /// its service whatever the selector says, also in the idle half of a blue-green deployment.
    pub(super) fn has_sidecars_besides(&self, backends: &[Backend]) -> bool {
        self.sidecars.iter().any(|sidecar| backends.iter().all(|backend| *sidecar != *backend.address.ip()))
    }

    pub(super) fn find(&self, backend: &'m Backend) -> Option<&'m Endpoint> {
        let keys = [PodKey::Target(backend.address.into()), PodKey::Name(&backend.pod)];
        keys.iter().find_map(|key| self.by_pod.get(key).copied())
    }
}

/// False for a pod that is only offered for routes. Other calls to it stay direct, so that no policy of the mesh stops them.
pub(super) fn is_meshed(instance: &Endpoint) -> bool {
    !instance.labels.contains_key(ROUTE_BACKEND_LABEL)
}

fn pod_key(endpoint: &Endpoint) -> Option<PodKey<'_>> {
    match endpoint.pod_address()? {
        target @ SocketAddr::V4(_) => Some(PodKey::Target(target)),
        SocketAddr::V6(_) => endpoint.labels.get(POD_LABEL).map(PodKey::Name),
    }
}
