//! Translates the offers of a pod into instances for the registry, and into the ports that policies and homes shut.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use starling_agent::{Instance, InstancePort, Readiness};
use starling_proto::{
    DATA_LABEL, DataSet, InstanceName, POD_LABEL, Place, PodInfo, PortGuard, Protocol, REPLICATED_LABEL,
    SPLIT_BY_LABEL, ServiceName, TRACEPARENT_LABEL, VERSION_LABEL, label_value,
};

use crate::objects::{LISTING_LABEL, ListingState, Offer, OfferedPort, ROUTE_BACKEND_LABEL};
use crate::plan::Workload;

pub(super) fn instance(service: ServiceName, pod: &Workload, ip: IpAddr, offer: &Offer, node_name: &str) -> Instance {
    let port = |port: &OfferedPort| InstancePort {
        name: port.port_name.clone(),
        limit: offer.limit.as_ref().and_then(|text| text.parse().ok()).unwrap_or_default(),
        ..InstancePort::new(port.port, port.protocol, (ip, port.target).into())
    };

    Instance {
        number: Some(pod.number),
        labels: labels(&service, pod, offer),
        has_storage: pod.has_storage_for(offer),
        cluster: pod.cluster_id(),
        readiness: if pod.ip == Some(ip) { readiness(pod, offer) } else { Readiness::NotReady },
        further_ports: offer.further_ports.iter().map(port).collect(),
        is_alias: offer.is_alias,
        ..Instance::new(service, instance_name(pod, node_name), port(&offer.default_port))
    }
}

fn readiness(pod: &Workload, offer: &Offer) -> Readiness {
    let state = match pod.listing_of(offer) {
        Some(listing) if listing.is_superseded => ListingState::NotReady,
        Some(listing) => listing.state,
        None if pod.is_ready || offer.ignores_readiness => ListingState::Ready,
        None => ListingState::NotReady,
    };

    match state {
        ListingState::Ready if !pod.is_terminating => Readiness::Ready,
        ListingState::Ready | ListingState::Draining => Readiness::Terminating,
        ListingState::NotReady => Readiness::NotReady,
    }
}

pub(crate) fn instance_name(pod: &Workload, node_name: &str) -> InstanceName {
    InstanceName::from_lossy(if pod.is_cluster_ip { node_name } else { &pod.name })
}

/// `None` unless the pod is served at all its ports. `sandbox_ips`: the addresses of its network namespace.
pub(super) fn pod_info(cluster: u64, pod: &Workload, sandbox_ips: &[IpAddr]) -> Option<PodInfo> {
    let ip = pod_ip(pod, sandbox_ips)?;
    let services: BTreeSet<_> = services(pod).collect();
    (!services.is_empty()).then(|| PodInfo {
        cluster,
        ip,
        services: services.into_iter().collect(),
        is_terminating: pod.is_terminating,
    })
}

/// The IPv4 address that other pods know.
pub(super) fn pod_ip(pod: &Workload, sandbox_ips: &[IpAddr]) -> Option<Ipv4Addr> {
    let reported = pod.ip.filter(|ip| sandbox_ips.contains(ip));
    reported.iter().chain(sandbox_ips).find_map(|ip| match ip {
        IpAddr::V4(ip) if !ip.is_loopback() => Some(*ip),
        _ => None,
    })
}

/// Announces a pod that has no other instance.
pub(super) fn without_ports(service: ServiceName, pod: &Workload, ip: IpAddr, info: PodInfo) -> Instance {
    let no_port = InstancePort::new(0, Protocol::Detect, (ip, 0).into());
    Instance {
        number: Some(pod.number),
        pod: Some(info),
        cluster: pod.cluster_id(),
        ..Instance::new(service, InstanceName::from_lossy(&pod.name), no_port)
    }
}

fn services(pod: &Workload) -> impl Iterator<Item = ServiceName> {
    pod.names.iter().filter_map(|name| ServiceName::try_new(&pod.namespace, name).ok())
}

fn protecting_services(pod: &Workload) -> impl Iterator<Item = (ServiceName, &Offer)> {
    pod.protecting_offers().flat_map(|offer| offer.services(&pod.namespace).map(move |service| (service, offer)))
}

/// The value of [`DATA_LABEL`]. Only a second name needs it, because nothing else tells its place.
fn data_set(service: &ServiceName, pod: &Workload, offer: &Offer) -> Option<DataSet> {
    if offer.origin.also_serves.as_ref() != Some(service) {
        return None;
    }

    let own = ServiceName::try_new(&pod.namespace, &offer.name).ok()?;
    Some(DataSet::in_place(&Place::Pods { service: own, cluster: pod.cluster_id() }, service))
}

fn labels(service: &ServiceName, pod: &Workload, offer: &Offer) -> BTreeMap<String, String> {
    let data = data_set(service, pod, offer);
    let revision = pod.listing_of(offer).map(|listing| listing.revision.to_string());
    let labels = [
        (DATA_LABEL, data.as_ref().map(DataSet::as_str)),
        (REPLICATED_LABEL, offer.origin.is_replicated.then_some("true")),
        (POD_LABEL, Some(pod.name.as_str())),
        (VERSION_LABEL, pod.version.as_deref()),
        (TRACEPARENT_LABEL, pod.traceparent.as_deref()),
        (SPLIT_BY_LABEL, offer.has_affinity.then_some("caller")),
        (LISTING_LABEL, revision.as_deref()),
        (ROUTE_BACKEND_LABEL, offer.is_route_backend.then_some("true")),
    ];
    labels.into_iter().filter_map(|(key, value)| Some((key.to_owned(), label_value(value?)))).collect()
}

/// The ports of the pod that are protected under any of its names. The second argument of `is_protected` is the protocol of a
/// further port, or `None` for the default port.
pub(super) fn shut_ports(
    pod: &Workload,
    mut is_protected: impl FnMut(&ServiceName, Option<Protocol>) -> bool,
) -> BTreeSet<u16> {
    let mut shut = BTreeSet::new();
    for (service, offer) in protecting_services(pod) {
        if is_protected(&service, None) {
            shut.insert(offer.default_port.target);
        }

        let further = offer.further_ports.iter().filter(|port| is_protected(&service, Some(port.protocol)));
        shut.extend(further.map(|port| port.target));
    }

    shut.retain(|port| !pod.open_ports.contains(port));
    shut
}

/// The ports of the pod among the targets that a declared home excludes. `ips`: the addresses of its network namespace.
pub(super) fn excluded_ports(pod: &Workload, ips: &[IpAddr], excluded: &BTreeSet<SocketAddr>) -> BTreeSet<u16> {
    let own = excluded.iter().filter(|target| !target.ip().is_loopback() && ips.contains(&target.ip()));
    own.map(SocketAddr::port).filter(|port| !pod.open_ports.contains(port)).collect()
}

/// The ports that stay open if the whole pod is protected.
pub(super) fn shut_all_except(
    pod: &Workload,
    mut is_protected: impl FnMut(&ServiceName, Option<Protocol>) -> bool,
) -> Option<BTreeSet<u16>> {
    let has_policy = services(pod).any(|service| is_protected(&service, Some(Protocol::Detect)));
    has_policy.then(|| pod.open_ports.iter().copied().collect())
}

/// The services whose protection would shut a port. Services that declare the port come first.
pub(crate) fn guards(pod: &Workload, port: u16) -> Vec<PortGuard> {
    if pod.open_ports.contains(&port) {
        return Vec::new();
    }

    let mut guards = Vec::new();
    for (service, offer) in protecting_services(pod) {
        if offer.default_port.target == port {
            guards.push(PortGuard { service: service.clone(), further_port: None });
        }

        for further in offer.further_ports.iter().filter(|further| further.target == port) {
            guards.push(PortGuard { service: service.clone(), further_port: Some(further.protocol) });
        }
    }

    guards.extend(services(pod).map(|service| PortGuard { service, further_port: Some(Protocol::Detect) }));
    guards
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_proto::ClusterId;

    use super::*;
    use crate::objects::{DefaultPorts, NamespaceServices, Service, from_manifest};

    fn db() -> Workload {
        let ports = json!([{"name": "http", "port": 80, "targetPort": 8080}, {"name": "sql", "port": 5432}]);
        let spec = json!({"selector": {"app": "db"}, "ports": ports, "sessionAffinity": "ClientIP"});
        let service: Service = from_manifest(&json!({"metadata": {"name": "db"}, "spec": spec})).unwrap();
        let pod = from_manifest(&json!({"metadata": {"labels": {"app": "db"}}})).unwrap();

        let offers = NamespaceServices::new(vec![&service], &DefaultPorts::default()).offers_of(&pod).unwrap();
        Workload { namespace: "shop".into(), name: "db-0".into(), offers: offers.services, ..Workload::default() }
    }

    fn first_instance(pod: &Workload) -> Instance {
        instance("db.shop".parse().unwrap(), pod, [10, 244, 1, 2].into(), &pod.offers[0], "node1")
    }

    #[test]
    fn guards_predict_the_ports_that_a_policy_shuts() {
        let whole = Workload { names: vec!["db".into()], ..db() };
        let opened = Workload { open_ports: vec![5432], ..whole.clone() };

        for pod in [db(), whole, opened] {
            for (name, all_ports) in [("db", true), ("db", false), ("db-sql", true), ("web", true)] {
                let protects = |service: &ServiceName, further: Option<Protocol>| {
                    service.name() == name && (all_ports || further.is_none())
                };

                for port in [5432, 8080, 9090] {
                    let is_shut = shut_ports(&pod, protects).contains(&port)
                        || shut_all_except(&pod, protects).is_some_and(|open| !open.contains(&port));
                    let is_predicted =
                        guards(&pod, port).iter().any(|guard| protects(&guard.service, guard.further_port));
                    assert_eq!(is_predicted, is_shut, "{name} {all_ports} {port} {pod:?}");
                }
            }
        }
    }

    #[test]
    fn unready_pod_is_a_named_instance_with_all_ports() {
        let instance = first_instance(&db());

        assert_eq!(instance.name.as_str(), "db-0");
        assert_eq!(instance.readiness, Readiness::NotReady);
        assert_eq!(instance.labels[SPLIT_BY_LABEL], "caller");
        assert_eq!(instance.default_port.address(), "10.244.1.2:8080".parse().ok());
        assert_eq!(instance.further_ports[0].name, "sql");
    }

    #[test]
    fn pod_is_announced_but_not_ready_before_its_address_is_reported() {
        let pod = Workload { names: vec!["db".into()], ip: "10.244.1.9".parse().ok(), is_ready: true, ..db() };
        let sandbox_ips = ["127.0.0.1", "fd00::2", "10.244.1.2"].map(|ip| ip.parse().unwrap());

        assert_eq!(pod_info(1, &pod, &sandbox_ips).unwrap().ip.to_string(), "10.244.1.2");
        assert_eq!(first_instance(&pod).readiness, Readiness::NotReady);
    }

    #[test]
    fn whole_pod_is_shut_only_if_the_mesh_serves_all_its_ports() {
        let served = Workload { names: vec!["db".into()], open_ports: vec![9090], ..db() };

        assert_eq!(shut_all_except(&served, |_, _| true), Some([9090].into()));
        assert_eq!(shut_all_except(&served, |service, _| service.name() == "db-sql"), None);
        assert_eq!(shut_all_except(&db(), |_, _| true), None);
    }

    #[test]
    fn exported_cluster_ip_is_named_after_each_node() {
        assert_eq!(first_instance(&Workload { is_cluster_ip: true, ..db() }).name.as_str(), "node1");
    }

    #[test]
    fn policy_of_a_service_shuts_all_its_ports() {
        let shut = |pod: &Workload, name: &str| shut_ports(pod, |service, _| service.name() == name);

        assert_eq!(shut(&db(), "db"), BTreeSet::from([5432, 8080]));
        assert_eq!(shut(&db(), "db-sql"), BTreeSet::from([5432]));
        assert_eq!(shut(&Workload { open_ports: vec![5432], ..db() }, "db"), BTreeSet::from([8080]));
    }

    #[test]
    fn ports_have_a_limit_only_if_it_is_annotated() {
        let mut pod = db();
        assert_eq!(Ok(first_instance(&pod).default_port.limit), "off".parse());

        pod.offers[0].limit = Some("2s".to_owned());
        assert_eq!(Ok(first_instance(&pod).further_ports[0].limit), "2s".parse());
    }

    #[test]
    fn instance_has_the_storage_and_the_cluster_of_its_pod() {
        for has_storage in [false, true] {
            let pod = Workload { cluster: 0x3fa1 << 32, has_storage: Some(has_storage), ..db() };
            let instance = first_instance(&pod);

            assert_eq!((instance.has_storage, instance.cluster), (has_storage, Some(ClusterId(0x3fa1))));
        }
        assert_eq!(first_instance(&db()).cluster, None);
    }

    #[test]
    fn second_name_of_an_http_service_names_its_place() {
        let mut pod = Workload { cluster: 0x3fa1 << 32, ..db() };
        pod.offers[0].origin.also_serves = "ledger".parse().ok();

        let second = instance("ledger".parse().unwrap(), &pod, [10, 244, 1, 2].into(), &pod.offers[0], "node1");
        assert_eq!(second.labels[DATA_LABEL], "3fa1-db.shop");
        assert!(!first_instance(&pod).labels.contains_key(DATA_LABEL));
    }

    #[test]
    fn declared_home_shuts_the_excluded_ports_of_this_pod_unless_they_are_opened() {
        let ips: [IpAddr; 2] = ["127.0.0.1", "10.244.1.2"].map(|ip| ip.parse().unwrap());
        let targets = ["10.244.1.2:5432", "10.244.1.2:8080", "10.244.1.3:6379", "127.0.0.1:9000"];
        let excluded: BTreeSet<SocketAddr> = targets.iter().map(|target| target.parse().unwrap()).collect();

        assert_eq!(excluded_ports(&db(), &ips, &excluded), BTreeSet::from([5432, 8080]));
        assert_eq!(
            excluded_ports(&Workload { open_ports: vec![8080], ..db() }, &ips, &excluded),
            BTreeSet::from([5432])
        );
    }
}
