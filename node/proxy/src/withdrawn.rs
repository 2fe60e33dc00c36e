//! Services and instances that the catalog has had, and may have again after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::{Endpoint, MeshName, Port, Protocol, ServiceName, Services};

/// Time for which the protocols of a service are remembered, so that its TCP clients get no HTTP error response.
const SERVICE_TTL: Duration = Duration::from_hours(24);
const INSTANCE_TTL: Duration = Duration::from_secs(10);

/// When each name was withdrawn, and its last endpoint.
#[derive(Debug, Default)]
pub struct Withdrawn(BTreeMap<MeshName, (Instant, Endpoint)>);

impl Withdrawn {
    /// A name that returns keeps its entry: a request that has just missed its cluster must still wait for it.
    pub(crate) fn update(&mut self, before: &Services, after: &Services, now: Instant) {
        self.0.retain(|name, (since, _)| {
            now.duration_since(*since) < if name.instance.is_some() { INSTANCE_TTL } else { SERVICE_TTL }
        });

        for (service, endpoints) in before {
            let remaining: BTreeSet<_> = match after.get(service) {
                Some(same) if Arc::ptr_eq(same, endpoints) => continue,
                Some(changed) => changed.iter().map(|endpoint| &endpoint.instance).collect(),
                None => {
                    self.0.extend(endpoints.first().map(|last| (MeshName::from(service.clone()), (now, last.clone()))));
                    BTreeSet::new()
                }
            };

            for endpoint in endpoints.iter().filter(|endpoint| !remaining.contains(&endpoint.instance)) {
                let name = MeshName { service: service.clone(), instance: Some(endpoint.instance.clone()) };
                self.0.insert(name, (now, endpoint.clone()));
            }
        }
    }

    pub(crate) fn since(&self, name: &MeshName) -> Option<Instant> {
        self.0.get(name).map(|(since, _)| *since)
    }

    /// The instances that were withdrawn in the last seconds without having drained, sorted by key.
    pub(crate) fn running_instances(&self, service: &ServiceName, now: Instant) -> Vec<Endpoint> {
        let of_service =
            self.0.range(MeshName::from(service.clone())..).take_while(|(name, _)| name.service == *service);

        let mut running = BTreeMap::new();
        for (name, (since, endpoint)) in of_service {
            if name.instance.is_some() && now.duration_since(*since) < INSTANCE_TTL && !endpoint.draining {
                running.insert(&endpoint.key, endpoint.clone());
            }
        }
        running.into_values().collect()
    }

    pub(crate) fn protocol(&self, service: &ServiceName, port: Port) -> Option<Protocol> {
        let (_, default) = self.0.get(&MeshName::from(service.clone()))?;
        Some(default.all_ports().find(|endpoint| endpoint.client_port() == port).unwrap_or(default).protocol)
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::testing::{endpoint, with_port};

    use super::*;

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
