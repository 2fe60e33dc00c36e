//! Instance names and strict health checks that do not have their intended effect.

use std::collections::BTreeMap;

use starling_admin::CheckReport;
use starling_gossip::View;
use starling_history::EndpointId;
use starling_proto::{Endpoint, MeshName, Services};

use crate::name_list::list;

pub(super) fn check(view: &View) -> Vec<CheckReport> {
    let services = &view.services;
    [duplicate_names(services), partly_strict(services)].into_iter().flatten().collect()
}

/// Warns of names that several instances have. A draining instance yields its name to its successor, so it does not count.
fn duplicate_names(services: &Services) -> Option<CheckReport> {
    let mut owners: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for endpoint in instances(services).filter(|endpoint| !endpoint.is_draining()) {
        let name = MeshName { service: endpoint.key.service.clone(), instance: Some(endpoint.instance.clone()) };
        owners.entry(name).or_default().push(endpoint.spiffe.node().to_owned());
    }

    let mut duplicates = Vec::new();
    for (name, mut nodes) in owners.into_iter().filter(|(_, nodes)| nodes.len() > 1) {
        nodes.sort();
        duplicates.push(format!("{name} (on {})", list(&nodes)));
    }

    let found = format!("calls fail to names that several instances have: {}", list(&duplicates));
    let hint = "give each one its own name, with `instance` in [[service]] or `starling register --instance`";
    (!duplicates.is_empty()).then(|| CheckReport::warning("instances", found, hint))
}

fn partly_strict(services: &Services) -> Option<CheckReport> {
    let mut pools: BTreeMap<_, Vec<&Endpoint>> = BTreeMap::new();
    for endpoint in instances(services).filter(|instance| !instance.is_held()).flat_map(Endpoint::all_ports) {
        let further_port = (!endpoint.is_default_port()).then(|| endpoint.client_port());
        pools.entry((&endpoint.key.service, further_port)).or_default().push(endpoint);
    }

    let lenient: Vec<_> = pools
        .into_values()
        .filter(|pool| pool.iter().any(|endpoint| endpoint.is_strict()))
        .flatten()
        .filter(|endpoint| !endpoint.is_strict())
        .map(|endpoint| format!("{} on {}", endpoint.key.service, EndpointId::from(endpoint)))
        .collect();

    let found = format!("the health check is strict on other instances, but not enforced for {}", list(&lenient));
    let hint = "set health.strict = true on every instance";
    (!lenient.is_empty()).then(|| CheckReport::warning("instances", found, hint))
}

fn instances(services: &Services) -> impl Iterator<Item = &Endpoint> {
    services.values().flat_map(|endpoints| endpoints.iter())
}

#[cfg(test)]
mod tests {
    use starling_proto::Protocol;
    use starling_proto::testing::{DRAINING, endpoint, with_port};

    use super::*;

    fn db(endpoints: &[Endpoint]) -> Services {
        Services::from([("db".parse().unwrap(), endpoints.into())])
    }

    #[test]
    fn name_with_two_owners_is_reported_unless_one_drains() {
        let twin = Endpoint { instance: "n1".parse().unwrap(), ..endpoint("db", 2) };

        let report = duplicate_names(&db(&[endpoint("db", 1), twin.clone()])).unwrap();
        assert!(report.found.ends_with("n1.db.default (on n1, n2)"), "{report:?}");
        assert_eq!(duplicate_names(&db(&[endpoint("db", 1), Endpoint { status: DRAINING, ..twin }])), None);
    }

    #[test]
    fn instance_without_the_strict_check_of_its_port_is_named() {
        let strict = |n| Endpoint {
            status: starling_proto::EndpointStatus::READY.with_strict(true),
            ..with_port(endpoint("db", n), "metrics", 9187, Protocol::Http)
        };
        assert_eq!(partly_strict(&db(&[strict(1), strict(2)])), None);

        let report = partly_strict(&db(&[strict(1), endpoint("db", 2)])).unwrap();
        assert!(report.found.ends_with("not enforced for db on n2"), "{report:?}");
    }
}
