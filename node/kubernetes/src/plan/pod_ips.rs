//! The part of the plan that lets the mesh serve pods at their own address.

use super::{Plan, Sources};
use crate::api::in_namespace;
use crate::objects::NamespaceServices;

impl Plan {
    /// Reverts [`Self::serve_pod_ips`].
    pub(crate) fn ignore_pod_ips(&mut self) {
        self.cluster = None;
        for workload in self.workloads.values_mut() {
            workload.names.clear();
        }
    }

    /// Sets the cluster, and the names of each captured pod.
    pub(crate) fn serve_pod_ips(&mut self, sources: Sources<'_>) {
        // A cluster has no identifier, but this namespace lives exactly as long.
        let system = sources.namespaces.get(&(String::new(), "kube-system".to_owned()));
        let digits =
            system.iter().flat_map(|system| system.metadata.uid.chars()).filter_map(|digit| digit.to_digit(16));
        self.cluster = Some(digits.fold(0_u64, |id, digit| id.rotate_left(4) ^ u64::from(digit)));

        for pod in sources.pods.values() {
            let Some(workload) = self.workloads.get_mut(&pod.metadata.uid) else { continue };
            let Some(account) = &workload.account else { continue };

            // A gateway exists for callers outside the mesh, also under `default deny`.
            let component = pod.metadata.label("app.kubernetes.io/component");
            if workload.namespace == sources.own_namespace && component == Some("gateway") {
                workload.is_gateway = true;
                continue;
            }

            let services = in_namespace(sources.services, &pod.metadata.namespace).collect();
            workload.names = NamespaceServices::new(services, &self.default_ports).names_of(pod);
            if workload.names.is_empty() {
                workload.names.push(account.clone());
            }
        }
    }
}
