//! Tells the proxy which pods can see the addresses of their callers (decision 76).

use std::io;
use std::sync::Arc;

use starling_agent::{PodNetwork, PodNetworkTable};
use starling_host::capture::{Redirects, ReturnRoute};

use super::{Capture, Pods, instances, netns_path};
use crate::plan::Plan;

/// The state of a pod's [`ReturnRoute`] and of its rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReturnPath {
    Pending,
    Ready,
    /// The pod sees the address of its node. The text says why.
    Failed(String),
}

impl ReturnPath {
    /// Ready if the previous agent has left everything in place. Call it on a thread in the pod's network namespace.
    pub(super) fn inherited() -> Self {
        if Redirects::verify().is_ok() && ReturnRoute::install().unwrap_or(false) { Self::Ready } else { Self::Pending }
    }

    /// Call it on a thread in the pod's network namespace, once the pod has its rules.
    pub(super) fn install() -> Self {
        let failed = |error: io::Error| {
            Self::Failed(format!("it sees its node as the source of calls: policy routing: {error}"))
        };
        ReturnRoute::install().map_or_else(failed, |_| Self::Ready)
    }

    pub(super) const fn problem(&self) -> Option<&String> {
        if let Self::Failed(problem) = self { Some(problem) } else { None }
    }
}

impl Pods {
    pub(super) fn publish_networks(&self, plan: &Plan) {
        let mut table = PodNetworkTable { cluster: plan.cluster, ..PodNetworkTable::default() };
        for (uid, pod) in plan.workloads.iter().filter(|_| plan.cluster.is_some()) {
            let Some(sandbox) = self.sandboxes.get(uid) else { continue };
            table.callers.extend(instances::pod_ip(pod, &sandbox.ips).map(|ip| (netns_path(&sandbox.netns), ip)));

            let network = match self.captures.get(uid).filter(|capture| capture.netns_name == sandbox.netns) {
                Some(Capture { return_path: ReturnPath::Ready, netns, .. }) => PodNetwork::Ready(Arc::clone(netns)),
                Some(Capture { return_path: ReturnPath::Failed(_), .. }) => continue,
                _ if pod.account.is_none() => match self.retired.still_called(uid) {
                    Some(netns) if netns.path() == netns_path(&sandbox.netns) => PodNetwork::Ready(Arc::clone(netns)),
                    _ => continue,
                },
                _ if self.failures.contains_key(uid) => continue,
                _ => PodNetwork::Pending,
            };
            table.servers.extend(sandbox.ips.iter().filter(|ip| ip.is_ipv4()).map(|ip| (*ip, network.clone())));
        }

        self.workloads.set_pod_networks(table);
    }
}
