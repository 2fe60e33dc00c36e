//! Decides at which ports of instance names, pods and containers `connect()` must not succeed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::SystemTime;

use starling_host::capture::SynVerdict;
use starling_proto::{Endpoint, MeshName, NodeId, Protocol};
use starling_proxy::Discovery;

pub(super) type Verdicts = BTreeMap<SocketAddrV4, SynVerdict>;

/// The instances that local programs have looked up.
pub(super) struct CalledInstances {
    discovery: Arc<Discovery>,
    this_node: NodeId,
    /// The opaque TCP ports that each instance had when it was last in the catalog.
    ports: BTreeMap<MeshName, BTreeSet<u16>>,
}

impl CalledInstances {
    pub(super) const fn new(discovery: Arc<Discovery>, this_node: NodeId) -> Self {
        Self { discovery, this_node, ports: BTreeMap::new() }
    }

    /// The verdicts other than `Accept`, beginning with the most important ones.
    pub(super) fn verdicts(&mut self) -> Vec<(SocketAddrV4, SynVerdict)> {
        let addresses = self.discovery.vips.instances(SystemTime::now());
        self.ports.retain(|name, _| addresses.contains_key(name));

        let services = self.discovery.services();
        let instances_of = |service| services.get(service).into_iter().flat_map(|instances| instances.iter());
        let called: BTreeSet<_> = addresses.keys().map(|name| &name.service).collect();

        // A draining instance may share its name with its successor.
        let mut listed: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for instance in called.into_iter().flat_map(instances_of) {
            listed.entry((&instance.key.service, Some(&instance.instance))).or_default().extend(opaque_ports(instance));
        }

        let mut closed = Vec::new();
        let mut missing = Vec::new();
        for (name, vip) in &addresses {
            if let Some(endpoints) = listed.get(&(&name.service, name.instance.as_ref())) {
                self.ports.insert(name.clone(), endpoints.iter().map(|endpoint| endpoint.port).collect());
                closed.extend(
                    self.listed_verdicts(endpoints).map(|(port, verdict)| (SocketAddrV4::new(*vip, port), verdict)),
                );
            } else if let Some(verdict) = self.missing_verdict(name) {
                // After a restart of this node, only a peer shows which ports the instance had.
                let peer_ports =
                    instances_of(&name.service).take(1).flat_map(opaque_ports).map(|endpoint| endpoint.port);
                let ports = self.ports.get(name).cloned().unwrap_or_else(|| peer_ports.collect());
                missing.extend(ports.into_iter().map(|port| (SocketAddrV4::new(*vip, port), verdict)));
            }
        }

        let pod_verdicts =
            self.discovery.closed_pod_ports().into_iter().map(|(port, node)| (port, self.closed_verdict(node)));
        let containers = self.discovery.cluster_ips.instances();
        let container_verdicts = containers.iter().filter_map(|&(address, ref name, port)| {
            let instance =
                instances_of(&name.service).find(|instance| Some(&instance.instance) == name.instance.as_ref())?;
            let is_closed = instance.all_ports().any(|endpoint| endpoint.port == port && endpoint.closed);
            // The requests to a superseded container need not reach it.
            (is_closed && self.discovery.siblings.get(name).is_none())
                .then(|| (address, self.closed_verdict(instance.key.node)))
        });
        closed.into_iter().chain(missing).chain(pod_verdicts).chain(container_verdicts).collect()
    }

    fn listed_verdicts(&self, endpoints: &[&Endpoint]) -> impl Iterator<Item = (u16, SynVerdict)> {
        let is_closed = move |port| endpoints.iter().all(|endpoint| endpoint.port != port || endpoint.closed);

        let closed = endpoints.iter().filter(move |endpoint| is_closed(endpoint.port));
        closed.map(|endpoint| (endpoint.port, self.closed_verdict(endpoint.key.node)))
    }

    /// The verdict for a closed port on `node`. On this node, only a repeated SYN is refused: a cluster member calls its
    /// own name as soon as it listens, before any probe has noticed that.
    fn closed_verdict(&self, node: NodeId) -> SynVerdict {
        if node == self.this_node { SynVerdict::RefuseRepeated } else { SynVerdict::Refuse }
    }

    fn missing_verdict(&self, name: &MeshName) -> Option<SynVerdict> {
        if self.discovery.is_down(name) {
            Some(SynVerdict::Drop)
        } else if self.discovery.may_appear(name) {
            None
        } else {
            Some(SynVerdict::Refuse)
        }
    }
}

/// The ports that are declared as plain TCP. Clients of the other ports may expect an HTTP error response, so their
/// connections are accepted.
fn opaque_ports(instance: &Endpoint) -> impl Iterator<Item = &Endpoint> {
    instance.all_ports().filter(|endpoint| endpoint.protocol == Protocol::Tcp)
}
