//! Services and instances that the catalog has had, and may have again after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::{Endpoint, EndpointKey, MeshName, Port, Protocol, ServiceName, Services};

/// Time for which the protocols of a service are remembered, so that its TCP clients get no HTTP error response.
const SERVICE_TTL: Duration = Duration::from_hours(24);
const INSTANCE_TTL: Duration = Duration::from_secs(10);

/// When each name was withdrawn, and its last endpoint.
#[derive(Debug, Default)]
pub struct Withdrawn {
    names: BTreeMap<MeshName, (Instant, Endpoint)>,
    /// The TCP ports of draining pods as they were last seen, by their address.
    drained: BTreeMap<SocketAddr, BTreeMap<EndpointKey, (Instant, Endpoint)>>,
}

impl Withdrawn {
    /// A name that returns keeps its entry: a request that has just missed its cluster must still wait for it.
    pub(crate) fn update(&mut self, before: &Services, after: &Services, now: Instant) {
        self.names.retain(|name, (since, _)| {
            now.duration_since(*since) < if name.instance.is_some() { INSTANCE_TTL } else { SERVICE_TTL }
        });
        self.drained.retain(|_, ports| {
            ports.retain(|_, (since, _)| now.duration_since(*since) < INSTANCE_TTL);
            !ports.is_empty()
        });

        for (service, endpoints) in before {
            let remaining: BTreeSet<_> = match after.get(service) {
                Some(same) if Arc::ptr_eq(same, endpoints) => continue,
                Some(changed) => changed.iter().map(|endpoint| &endpoint.instance).collect(),
                None => {
                    self.names
                        .extend(endpoints.first().map(|last| (MeshName::from(service.clone()), (now, last.clone()))));
                    BTreeSet::new()
                }
            };

            for endpoint in endpoints.iter().filter(|endpoint| !remaining.contains(&endpoint.instance)) {
                let name = MeshName { service: service.clone(), instance: Some(endpoint.instance.clone()) };
                self.names.insert(name, (now, endpoint.clone()));
            }

            let drained = endpoints.iter().filter(|endpoint| endpoint.draining).flat_map(Endpoint::all_ports);
            for port in drained.filter(|port| port.protocol != Protocol::Udp) {
                if let Some(address) = port.pod_address() {
                    self.drained.entry(address).or_default().insert(port.key.clone(), (now, port.clone()));
                }
            }
        }
    }

    /// The endpoints that a pod's address had before its agent restarted. An older agent does not announce addresses.
    pub(crate) fn drained_at(&self, address: SocketAddr, now: Instant) -> Vec<Endpoint> {
        let ports = self.drained.get(&address).into_iter().flat_map(BTreeMap::values);
        ports.filter(|(since, _)| now.duration_since(*since) < INSTANCE_TTL).map(|(_, port)| port.clone()).collect()
    }

    pub(crate) fn since(&self, name: &MeshName) -> Option<Instant> {
        self.names.get(name).map(|(since, _)| *since)
    }

    /// The instances that were withdrawn in the last seconds without having drained, sorted by key.
    pub(crate) fn running_instances(&self, service: &ServiceName, now: Instant) -> Vec<Endpoint> {
        let of_service =
            self.names.range(MeshName::from(service.clone())..).take_while(|(name, _)| name.service == *service);

        let mut running = BTreeMap::new();
        for (name, (since, endpoint)) in of_service {
            if name.instance.is_some() && now.duration_since(*since) < INSTANCE_TTL && !endpoint.draining {
                running.insert(&endpoint.key, endpoint.clone());
            }
        }
        running.into_values().collect()
    }

    pub(crate) fn protocol(&self, service: &ServiceName, port: Port) -> Option<Protocol> {
        let (_, default) = self.names.get(&MeshName::from(service.clone()))?;
        Some(default.all_ports().find(|endpoint| endpoint.client_port() == port).unwrap_or(default).protocol)
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::testing::{endpoint, with_port};

    use super::*;

    #[test]
    fn port_of_a_pod_stays_declared_while_its_agent_is_replaced() {
        let address: SocketAddr = "10.244.1.2:8080".parse().unwrap();
        let spiffe = "spiffe://test.example/node/node1.starling.pod".parse().unwrap();
        let draining = Endpoint { spiffe, target: Some(address), draining: true, ..endpoint("db", 1) };
        let offered = |endpoint: Endpoint| Services::from([(endpoint.key.service.clone(), [endpoint].into())]);
        let now = Instant::now();

        for after in [Services::new(), offered(endpoint("db", 1))] {
            let mut withdrawn = Withdrawn::default();
            withdrawn.update(&offered(draining.clone()), &after, now);
            assert_eq!(withdrawn.drained_at(address, now).len(), 1);
            assert!(withdrawn.drained_at(address, now + INSTANCE_TTL).is_empty());
        }
    }

    #[test]
    fn names_are_remembered_even_after_their_return() {
        let db: ServiceName = "db".parse().unwrap();
        let offered = Services::from([(db.clone(), [with_port(endpoint("db", 1), "sql", 5432, Protocol::Tcp)].into())]);
        let now = Instant::now();

        let mut withdrawn = Withdrawn::default();
        withdrawn.update(&offered, &Services::new(), now);
        withdrawn.update(&Services::new(), &offered, now);
        assert_eq!(withdrawn.since(&"n1.db.default".parse().unwrap()), Some(now));
        assert_eq!(withdrawn.protocol(&db, Port::tcp(5432)), Some(Protocol::Tcp));
        assert_eq!(withdrawn.protocol(&db, Port::tcp(1)), Some(Protocol::Http));

        withdrawn.update(&offered, &offered, now + SERVICE_TTL);
        assert_eq!(withdrawn.since(&db.into()), None);
    }
}
