//! The undeclared ports of a pod on this node. Each gets an endpoint at its first call.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_proto::{InstanceName, Port, Protocol, ServiceName};

use super::{Application, LocalEndpoint};

/// Maximum number of endpoints that are kept for one pod, also during a port scan.
const MAX_KEPT_PORTS: usize = 64;

#[derive(Debug)]
pub(super) struct LocalPod {
    pub(super) services: BTreeSet<ServiceName>,
    /// The endpoints of the ports that were called, by port number. They are kept so that their pooled connections are
    /// reused.
    ports: Mutex<BTreeMap<u16, Arc<LocalEndpoint>>>,
}

impl LocalEndpoint {
    /// The endpoint that stands for all undeclared ports of the instance with this number. `services` protect them.
    #[must_use]
    pub fn of_pod(
        service: ServiceName,
        instance: InstanceName,
        number: u32,
        ip: IpAddr,
        services: BTreeSet<ServiceName>,
    ) -> Self {
        let mut endpoint = Self::new(service, Application::local((ip, 0).into()), Protocol::Detect, 0);
        endpoint.instance = instance;
        endpoint.number = Port::undeclared(number);
        endpoint.pod = Some(LocalPod { services, ports: Mutex::default() });
        endpoint
    }

    /// The endpoint of one of these ports. `protect` gives a new one its policy and its quota.
    pub(super) fn at_port(&self, port: u16, protect: impl FnOnce(Self) -> Arc<Self>) -> Option<Arc<Self>> {
        let pod = self.pod.as_ref()?;
        let mut ports = pod.ports.lock();
        if let Some(known) = ports.get(&port) {
            return Some(Arc::clone(known));
        }

        let ip = self.application.address()?.ip();
        let mut endpoint =
            Self::of_pod(self.service.clone(), self.instance.clone(), self.number, ip, pod.services.clone());
        endpoint.application = Application::local((ip, port).into());
        endpoint.port = port;

        if ports.len() >= MAX_KEPT_PORTS {
            ports.pop_last();
        }
        let endpoint = protect(endpoint);
        ports.insert(port, Arc::clone(&endpoint));
        Some(endpoint)
    }
}

#[cfg(test)]
mod tests {
    use starling_policy::{AuthorizationPolicy, Policies};

    use super::*;
    use crate::inbound::endpoint_policies::EndpointPolicies;

    fn pod(services: &[&str]) -> Arc<LocalEndpoint> {
        let services = services.iter().map(|name| name.parse().unwrap()).collect();
        LocalEndpoint::of_pod("all".parse().unwrap(), "db-0".parse().unwrap(), 1, [10, 244, 1, 2].into(), services)
            .into()
    }

    #[test]
    fn open_port_gets_the_policy_of_a_new_service_of_its_pod() {
        let policies = EndpointPolicies::default();
        let policy = AuthorizationPolicy::new("default", "db", "", &r#"{"services": ["db"]}"#.parse().unwrap());
        policies.set_policies(Policies::default().with(policy), Vec::new());

        let port = pod(&["all"]).at_port(9090, Arc::new).unwrap();
        policies.add_undeclared(&port);
        assert!(!port.policy.exists());

        policies.set_endpoints([&pod(&["all", "db"])], &[]);
        assert!(port.policy.exists());
    }

    #[test]
    fn open_port_counts_for_all_services_of_its_pod() {
        let port = pod(&["all", "db"]).at_port(9090, Arc::new).unwrap();
        EndpointPolicies::default().add_undeclared(&port);

        let inherited: Vec<_> =
            port.sibling_quotas.load().iter().map(|sibling| (sibling.service.to_string(), sibling.port)).collect();
        assert_eq!(inherited, [("db".to_owned(), 9090)]);
    }

    #[test]
    fn port_scan_leaves_few_endpoints() {
        let pod = pod(&["all"]);
        let scanned: Vec<_> = (1..1000).map(|port| Arc::downgrade(&pod.at_port(port, Arc::new).unwrap())).collect();

        assert_eq!(scanned.iter().filter(|port| port.strong_count() > 0).count(), MAX_KEPT_PORTS);
    }
}
