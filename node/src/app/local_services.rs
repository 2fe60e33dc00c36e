//! The instances that a configuration offers to the mesh: `[[service]]` and `[[egress]]`.

use starling_proto::{SPLIT_BY_LABEL, ServiceName};
use starling_transport::edge::EdgeClient;

use crate::config::{Config, Egress, Service};
use starling_proxy::inbound::Application;
use starling_proxy::inbound::{EndpointSettings, LocalInstance};

/// The instance behind a `[[service]]`.
pub(super) fn of_service(service: &Service) -> LocalInstance {
    let application = Application::local(service.address);
    let mut instance = LocalInstance::new(service.name.clone(), application, service.protocol, service.port);
    instance.labels.clone_from(&service.labels);
    if let Some(split_by) = &service.split_by {
        instance.labels.insert(SPLIT_BY_LABEL.to_owned(), split_by.to_string());
    }
    instance = instance.with_limit(service.limit);
    instance.health.clone_from(&service.health);
    instance.settings = EndpointSettings { weight: service.weight, tier: service.tier, route: service.route.clone() };
    instance
}

/// The host behind an `[[egress]]`.
pub(super) fn of_egress(egress: &Egress, tls: Option<EdgeClient>) -> LocalInstance {
    let application = Application::external(&egress.address.host, egress.address.port, tls, &egress.authority());
    let mut instance = LocalInstance::new(egress.name.clone(), application, egress.protocol, egress.port);
    instance = instance.with_limit(egress.limit);
    instance.settings = EndpointSettings { weight: egress.weight, tier: egress.tier, route: egress.route.clone() };
    instance
}

/// The services that listeners and ingresses lead to.
pub(super) fn expected(config: &Config) -> Vec<ServiceName> {
    let of_listeners = config.listeners.iter().map(|listener| listener.service.clone());
    let of_ingresses = config.ingresses.iter();
    let of_ingresses =
        of_ingresses.flat_map(|ingress| ingress.routes.iter().map(|route| &route.service).chain(&ingress.service));
    of_listeners.chain(of_ingresses.cloned()).collect()
}
