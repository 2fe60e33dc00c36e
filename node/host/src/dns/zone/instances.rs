//! The entries for instances: `INSTANCE.SERVICE.NAMESPACE` and `_PORT._tcp._instances.SERVICE.NAMESPACE`.

use std::time::SystemTime;

use hickory_proto::rr::rdata::SRV;
use starling_proto::{Endpoint, MeshName, ServiceName};

use super::{Entry, Zone, is_transport};

/// Label below a service that holds the SRV records of its instances.
pub(super) const LABEL: &str = "_instances";

/// Selects the default port of an instance, unless one of its ports has this name.
const DEFAULT_PORT: &str = "default";

impl Zone {
    pub(super) fn instance(&self, instance: &str, service: &str, namespace: &str, now: SystemTime) -> Entry {
        let Ok(instance) = instance.parse() else { return Entry::None };
        let Ok(service) = ServiceName::try_new(namespace, service) else { return Entry::None };
        let name = MeshName { service, instance: Some(instance) };

        if self.vips.has_name(&name, now) {
            Entry::Instance(name)
        } else if self.vips.has_all_names() {
            Entry::None
        } else {
            Entry::Unknown
        }
    }

    /// The entry at the labels before [`LABEL`].
    pub(super) fn instance_list(&self, service: &ServiceName, labels: &[&String]) -> Entry {
        let (port, is_udp) = match labels {
            [] => return Entry::Between,
            [transport] if is_transport(transport) => return Entry::Between,
            [port, transport] if is_transport(transport) => (port.strip_prefix('_'), *transport == "_udp"),
            _ => return Entry::None,
        };
        let Some(port) = port.filter(|port| !port.is_empty()) else { return Entry::None };

        // Clients would take a partial list for the whole cluster.
        if !self.vips.has_all_names() {
            return Entry::Unknown;
        }

        let instances = self.vips.instances_of(service);
        let mut endpoints: Vec<_> = instances.iter().filter_map(|default| select(default, port, is_udp)).collect();
        // A draining instance may share its name with its successor.
        endpoints.sort_by_key(|&endpoint| (&endpoint.instance, endpoint.is_draining()));
        endpoints.dedup_by(|later, first| later.instance == first.instance);

        let record = |endpoint: &Endpoint| {
            let name = MeshName { service: service.clone(), instance: Some(endpoint.instance.clone()) };
            Some(SRV::new(0, 1, endpoint.port, self.host_name(&name)?))
        };
        let records: Vec<_> = endpoints.into_iter().filter_map(record).collect();
        if records.is_empty() { Entry::None } else { Entry::Instances(records) }
    }
}

/// The endpoint of an instance at the port with this name or number.
fn select<'e>(default: &'e Endpoint, port: &str, is_udp: bool) -> Option<&'e Endpoint> {
    let mut endpoints = default.all_ports().filter(|endpoint| endpoint.client_port().is_udp == is_udp);
    let named = endpoints.clone().find(|endpoint| &*endpoint.port_name == port);
    let number = port.parse::<u16>().ok();

    named.or_else(|| {
        endpoints.find(|endpoint| Some(endpoint.port) == number || (port == DEFAULT_PORT && endpoint.is_default_port()))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hickory_proto::op::ResponseCode;
    use hickory_proto::rr::{Name, RecordType};
    use starling_proto::Protocol;
    use starling_proto::testing::{DRAINING, UNHEALTHY, endpoint, with_port};

    use super::*;
    use crate::dns::zone::tests::{addresses, ask, code_of, located, now, query, zone};

    /// Offers two instances of `web` on one node. `green` is unhealthy and has further ports.
    fn offer(zone: &Zone) {
        let blue = Endpoint { instance: "blue".parse().unwrap(), ..endpoint("web", 1) };
        let former_blue = Endpoint { port: 79, status: DRAINING, ..blue.clone() };
        let green = Endpoint { instance: "green".parse().unwrap(), port: 81, status: UNHEALTHY, ..blue.clone() };
        let green = with_port(with_port(green, "metrics", 9090, Protocol::Http), "stats", 81, Protocol::Udp);

        let endpoints: Arc<[Endpoint]> = [green, former_blue, blue].into();
        zone.vips.set_services(Arc::new([("web".parse().unwrap(), endpoints)].into()), now());
    }

    #[test]
    fn instance_that_starts_later_resolves_at_once_even_if_unhealthy() {
        let zone = zone();
        let look_up = |name| ask(&zone, &query(name, RecordType::A));
        let missing = look_up("green.web.default.mesh.");
        assert_eq!(missing.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(missing.authorities[0].ttl, 0);

        offer(&zone);
        let green = addresses(&look_up("Green.web.default.mesh."))[0];
        assert_ne!(green, addresses(&look_up("blue.web.default.mesh."))[0]);

        let reverse = ask(&zone, &query(&Name::from(green).to_ascii(), RecordType::PTR));
        assert_eq!(reverse.answers[0].data.to_string(), "green.web.default.mesh.");
    }

    #[test]
    fn srv_lists_each_instance_with_the_port_once() {
        let zone = zone();
        offer(&zone);
        let list =
            |port: &str| located(&ask(&zone, &query(&format!("{port}._instances.web.default.mesh."), RecordType::SRV)));
        let target = |instance: &str, port: u16| (port, format!("{instance}.web.default.mesh."));

        assert_eq!(list("_default._tcp"), [target("blue", 80), target("green", 81)]);
        assert_eq!(list("_Metrics._tcp"), [target("green", 9090)]);
        assert_eq!(list("_9090._tcp"), [target("green", 9090)]);
        assert_eq!(list("_stats._udp"), [target("green", 81)]);
        for missing in ["_stats._tcp", "_default._udp", "_._tcp", "_82._tcp", "_80._sctp"] {
            assert_eq!(list(missing), [], "{missing}");
        }

        let of_service = located(&ask(&zone, &query("_metrics._tcp.web.mesh.", RecordType::SRV)));
        assert_eq!(of_service, [79, 80, 81].map(|port| (port, "web.mesh.".to_owned())));
        assert!(zone.vips.names().iter().all(|(name, _)| name.instance.is_none()));
    }

    #[test]
    fn every_name_above_an_instance_record_exists() {
        let zone = zone();
        offer(&zone);

        for full in ["blue.web.default.mesh.", "_80._tcp._instances.web.default.mesh."] {
            let mut name = Name::from_ascii(full).unwrap();
            while name.num_labels() > 0 {
                assert_eq!(code_of(&zone, &name.to_ascii(), RecordType::AAAA), ResponseCode::NoError, "{name}");
                name = name.base_name();
            }

            let expanded = query(&format!("{full}corp.example."), RecordType::A).to_vec().unwrap();
            assert!(zone.is_expanded(&expanded, &["corp.example".to_owned()], now()), "{full}");
        }

        for name in ["blue.web.mesh.", "x.blue.web.default.mesh.", "_instances.blue.web.default.mesh."] {
            assert_eq!(code_of(&zone, name, RecordType::A), ResponseCode::NXDomain, "{name}");
        }
    }

    #[test]
    fn incomplete_catalog_gives_neither_nxdomain_nor_a_partial_list() {
        let zone = zone();
        offer(&zone);
        zone.vips.set_complete(false);

        assert_eq!(code_of(&zone, "blue.web.default.mesh.", RecordType::A), ResponseCode::NoError);
        assert_eq!(code_of(&zone, "red.web.default.mesh.", RecordType::A), ResponseCode::ServFail);
        assert_eq!(code_of(&zone, "_80._tcp._instances.web.default.mesh.", RecordType::SRV), ResponseCode::ServFail);
    }
}
