//! The calls of containers that work with 0.5.0, and that this release would refuse.

use std::collections::BTreeSet;

use starling_admin::EndpointReport;
use starling_containers::Container;
use starling_proto::{Finding, PRIVATE_LABEL, ServiceName};
use starling_proxy::container_reach::{ContainerNetworks, NETWORKS_LABEL, Separation};

use super::labels::{Labels, Reach};
use super::workload::networks;
use crate::registry::neighbors::{Neighbor, Neighborhood};

starling_proto::until_protocol!(6, "delete this file, and `ContainerNetworks::from_label`");

/// The containers that can take part in a call.
#[derive(Debug)]
pub struct ContainerCalls(Vec<Participant>);

#[derive(Debug)]
struct Participant {
    service: ServiceName,
    reach: Reach,
    networks: ContainerNetworks,
    has_ports: bool,
    is_local: bool,
}

impl ContainerCalls {
    /// The labelled containers of this host.
    #[must_use]
    pub fn new(containers: &[Container]) -> Self {
        let participant = |container| {
            let Labels { service, reach, ports, .. } = Labels::of(container).ok()??;
            Some(Participant {
                service,
                reach,
                networks: networks(container),
                has_ports: !ports.is_empty(),
                is_local: true,
            })
        };
        Self(containers.iter().filter_map(participant).collect())
    }

    /// The namespaces of the containers.
    #[must_use]
    pub fn namespaces(&self) -> BTreeSet<String> {
        self.0.iter().map(|participant| participant.service.namespace().to_owned()).collect()
    }

    /// Adds an instance of an upgraded host. Only those publish their networks, and compare them.
    pub fn add_instance(&mut self, service: &ServiceName, instance: &EndpointReport) {
        let Some(label) = instance.labels.get(NETWORKS_LABEL) else { return };

        let reach = if instance.labels.contains_key(PRIVATE_LABEL) { Reach::Private } else { Reach::Mesh };
        let networks = ContainerNetworks::from_label(label);
        self.0.push(Participant { service: service.clone(), reach, networks, has_ports: true, is_local: false });
    }

    /// Why a call would be refused after this host's upgrade, unless an Allow rule matches it. `source` is `None` for an
    /// unknown caller.
    #[must_use]
    pub fn refusal(&self, source: Option<&ServiceName>, service: &ServiceName) -> Option<Finding> {
        let callers = self.0.iter().filter(|caller| Some(&caller.service) == source);
        let instances = self.0.iter().filter(|instance| instance.service == *service && instance.has_ports);
        let mut private = instances.clone().filter(|instance| instance.reach != Reach::Mesh);

        if let Some(source) = source.filter(|source| source.namespace() == service.namespace()) {
            let is_separate = |caller: &Participant, instance: &Participant| {
                (caller.is_local || instance.is_local) && !caller.shares_network_with(instance)
            };
            let is_refused = private.any(|instance| callers.clone().any(|caller| is_separate(caller, instance)));
            return is_refused.then(|| finding(Separation::NoSharedNetwork, source, service));
        }

        if private.any(|instance| instance.is_local && !callers.clone().any(|caller| caller.is_sibling_of(instance))) {
            let caller = source.map_or_else(|| "a client without a service".to_owned(), ToString::to_string);
            let cause = format!("{caller} calls {service}, whose containers become private to their namespace");
            let hint = format!("give the containers of {service} the label starling.private: \"false\"");
            return Some(Finding::error(cause).with_hint(hint));
        }

        let mut confined = callers.filter(|caller| caller.reach == Reach::Confined);
        let refused = confined.find(|caller| !instances.clone().any(|instance| caller.is_sibling_of(instance)))?;
        Some(finding(Separation::Confined, &refused.service, service))
    }
}

impl Participant {
    fn shares_network_with(&self, instance: &Self) -> bool {
        self.networks.overlap(&instance.networks.label())
    }

    fn is_sibling_of(&self, instance: &Self) -> bool {
        self.is_local && instance.is_local && self.shares_network_with(instance)
    }
}

/// The containers of this host, as the rule for homes sees them.
#[derive(Debug)]
pub struct ContainerHomes(Vec<Offer>);

#[derive(Debug)]
struct Offer {
    service: ServiceName,
    position: Neighborhood,
    is_public: bool,
    has_volume: bool,
}

impl ContainerHomes {
    /// The labelled containers of this host that have ports.
    #[must_use]
    pub fn new(containers: &[Container]) -> Self {
        let offer = |container| {
            let Labels { service, public, ports, .. } = Labels::of(container).ok()??;
            // The stored flag of 0.5.0 leaves out anonymous volumes.
            let has_volume = container.has_storage() || !container.volumes.is_empty();
            let position = Neighborhood::of(container);
            (!ports.is_empty()).then_some(Offer { service, position, is_public: public.is_some(), has_volume })
        };
        Self(containers.iter().filter_map(offer).collect())
    }

    /// Whether a container of the service has a volume.
    #[must_use]
    pub fn has_volume(&self, service: &ServiceName) -> bool {
        self.0.iter().any(|offer| offer.service == *service && offer.has_volume)
    }

    /// The services whose containers would be held with those of `copy`. `with_connections` get TCP connections.
    #[must_use]
    pub fn callers_of(&self, copy: &ServiceName, with_connections: &BTreeSet<ServiceName>) -> BTreeSet<&ServiceName> {
        let neighbors = self.0.iter().map(|Offer { service, position, is_public, has_volume }| Neighbor {
            service,
            position,
            is_public: *is_public,
            has_storage: *has_volume,
            has_connections: with_connections.contains(service),
        });

        let copies = neighbors.clone().filter(|neighbor| neighbor.service == copy);
        let callers = neighbors.filter(|neighbor| copies.clone().any(|copy| neighbor.may_use(&copy)));
        callers.map(|caller| caller.service).collect()
    }
}

fn finding(separation: Separation, source: &ServiceName, service: &ServiceName) -> Finding {
    Finding::error(separation.cause(source, service)).with_hint(separation.hint(source, service))
}

#[cfg(test)]
mod tests {
    use starling_containers::Network;

    use super::*;

    fn container(service: &str, networks: &[&str], more_labels: &[(&str, &str)]) -> Container {
        let network = |name: &&str| Network {
            name: (*name).to_owned(),
            address: "10.0.0.2/24".parse().unwrap(),
            gateway: None,
            is_internal: *name == "internal",
            is_isolated: false,
        };
        let labels = [("starling.enable", "true"), ("starling.service", service), ("starling.port", "80")];
        let labels = labels.iter().chain(more_labels).map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Container { labels: labels.collect(), networks: networks.iter().map(network).collect(), ..Container::default() }
    }

    #[test]
    fn refusal_names_the_label_or_network_that_permits_the_call() {
        let calls = ContainerCalls::new(&[
            container("web.shop", &["front"], &[("starling.private", "false")]),
            container("api.shop", &["front", "back"], &[]),
            container("db.shop", &["back"], &[]),
            container("job.shop", &["internal"], &[]),
            container("traefik.edge", &["front"], &[]),
        ]);

        for (source, service, expected) in [
            (Some("api.shop"), "db.shop", None),
            (Some("cron.shop"), "db.shop", None),
            (None, "web.shop", None),
            (Some("traefik.edge"), "api.shop", None),
            (Some("db.shop"), "web.shop", None),
            (Some("web.shop"), "mail", None),
            (Some("web.shop"), "db.shop", Some("add a network of db.shop to `networks` of web.shop")),
            (Some("web.blog"), "db.shop", Some("containers of db.shop the label")),
            (None, "api.shop", Some("containers of api.shop the label")),
            (Some("job.shop"), "mail", Some("containers of job.shop the label")),
        ] {
            let source = source.map(|source| source.parse().unwrap());
            let hint = calls.refusal(source.as_ref(), &service.parse().unwrap()).map(|finding| finding.hint);

            assert_eq!(hint.is_some(), expected.is_some(), "{source:?} to {service}: {hint:?}");
            assert!(hint.zip(expected).is_none_or(|(hint, expected)| hint.contains(expected)));
        }
    }
}
