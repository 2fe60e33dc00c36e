//! Follows the TCP ports of the services that local programs have looked up.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use starling_host::capture::SynVerdict;
use starling_proto::{Endpoint, NodeId, Protocol, ServiceName};
use starling_proxy::Discovery;

use super::service_port::{PortFacts, PortState};

pub(super) struct CalledServices {
    discovery: Arc<Discovery>,
    this_node: NodeId,
    /// The ports that are not [`PortState::Open`].
    states: BTreeMap<SocketAddrV4, PortState>,
}

impl CalledServices {
    pub(super) const fn new(discovery: Arc<Discovery>, this_node: NodeId) -> Self {
        Self { discovery, this_node, states: BTreeMap::new() }
    }

    /// The verdicts other than `Accept`, beginning with the services that were looked up last.
    pub(super) fn verdicts(&mut self) -> Vec<(SocketAddrV4, SynVerdict)> {
        let now = Instant::now();
        let services = self.discovery.services();
        let previous = std::mem::take(&mut self.states);
        let mut verdicts = Vec::new();

        for (service, vip) in self.discovery.vips.looked_up_services(SystemTime::now()) {
            let instances = services.get(&service).map_or(&[][..], |instances| &instances[..]);

            for (port, listed) in self.opaque_ports(&service, instances, now) {
                let address = SocketAddrV4::new(vip, port);
                let before = previous.get(&address).copied().unwrap_or(PortState::Open);
                let state = before.next(self.facts(&service, port, &listed), self.discovery.outage_grace, now);

                if state != before {
                    tracing::debug!(%service, port, ?before, ?state, "the state of a port for new connections has changed");
                }
                if state != PortState::Open {
                    self.states.insert(address, state);
                }
                verdicts.extend(self.verdict(state, &listed).map(|verdict| (address, verdict)));
            }
        }
        verdicts
    }

    /// The TCP ports without HTTP clients, which need an error response. A service without instances has those of its last one.
    fn opaque_ports<'e>(
        &self,
        service: &ServiceName,
        instances: &'e [Endpoint],
        now: Instant,
    ) -> BTreeMap<u16, Vec<&'e Endpoint>> {
        let is_opaque = |endpoint: &Endpoint| match endpoint.protocol {
            Protocol::Tcp => true,
            Protocol::Detect => self.discovery.tcp_calls.is_opaque(service, endpoint.port, now),
            _ => false,
        };

        if instances.is_empty() && !self.discovery.is_only_routed(service) {
            let last = self.discovery.last_instance(service);
            let ports = last.iter().flat_map(Endpoint::all_ports).filter(|endpoint| is_opaque(endpoint));
            return ports.map(|endpoint| (endpoint.port, Vec::new())).collect();
        }

        let mut ports: BTreeMap<u16, Vec<&Endpoint>> = BTreeMap::new();
        for endpoint in instances.iter().flat_map(Endpoint::all_ports) {
            if endpoint.protocol != Protocol::Udp {
                ports.entry(endpoint.port).or_default().push(endpoint);
            }
        }
        ports.retain(|_, endpoints| endpoints.iter().all(|endpoint| is_opaque(endpoint)));
        ports
    }

    fn facts<'e>(&self, service: &ServiceName, port: u16, listed: &'e [&'e Endpoint]) -> PortFacts<'e> {
        let discovery = &self.discovery;
        PortFacts {
            listed,
            is_restarting: discovery.is_restarting(service) || (listed.is_empty() && discovery.is_awaited(service)),
            has_down_host: discovery.has_down_host(service, port),
            is_in_outage: discovery.tcp_calls.is_in_outage(service, port),
        }
    }

    fn verdict(&self, state: PortState, listed: &[&Endpoint]) -> Option<SynVerdict> {
        match state {
            PortState::Open | PortState::Restarting | PortState::Returned { .. } => None,
            PortState::Unreachable | PortState::Starting { .. } => Some(SynVerdict::Drop),
            // A program may call its own service as soon as it listens, before a probe has noticed that.
            PortState::Closed if listed.iter().any(|endpoint| endpoint.key.node == self.this_node) => {
                Some(SynVerdict::RefuseRepeated)
            }
            PortState::Closed | PortState::Missing => Some(SynVerdict::Refuse),
        }
    }
}
