//! Records the callers that reach captured pods around the mesh, because a policy will block them (decision 74).

mod pod_names;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use starling_agent::{DirectCaller, DirectCallers, DirectTarget, Workloads};
use starling_host::capture::IpProtocol;

use self::pod_names::PodNames;
use crate::api::Cluster;
use crate::plan::{Plan, Workload};
use crate::pods::{Pods, guards};

/// Minimum time between two polls of all pods.
const POLL_INTERVAL: Duration = Duration::from_millis(1_500);

pub(crate) struct DirectCalls {
    workloads: Workloads,
    callers: DirectCallers,
    names: PodNames,
    since: Timestamp,
    polled: Instant,
}

impl DirectCalls {
    pub(crate) fn new(workloads: Workloads, cluster: Cluster) -> Self {
        Self {
            workloads,
            callers: DirectCallers::default(),
            names: PodNames::new(cluster),
            since: Timestamp::now(),
            polled: Instant::now(),
        }
    }

    pub(crate) async fn on_tick(&mut self, pods: &Pods, plan: &Plan) {
        if self.polled.elapsed() < POLL_INTERVAL {
            return;
        }
        let readings = pods.direct_traffic().await;
        self.polled = Instant::now();

        let now = Timestamp::now();
        let mut active = BTreeSet::new();
        self.callers.start_poll(now, |target| is_opened(plan, target));
        for (uid, reading) in readings {
            if let Some(pod) = plan.workloads.get(uid) {
                self.workloads.record_direct(&mut self.callers, &reading, |port| guards(pod, port), now);
                active.extend(reading.traffic.iter().map(|traffic| traffic.flow.source));
            }
        }

        self.names.update(&self.callers.addresses().collect(), &active);
        self.publish(plan);
    }

    fn publish(&self, plan: &Plan) {
        let meshed = self.workloads.pod_ips().borrow().clone();

        self.workloads.publish_direct(&self.callers, self.since, |target, address, caller| {
            let pod = address.and_then(|address| self.names.get(address));
            let origin = match address {
                Some(IpAddr::V4(ip)) if meshed.contains(&ip) => Origin::MeshedPod,
                _ if pod.is_none() => Origin::Unknown,
                Some(IpAddr::V4(_)) if plan.cluster.is_some() => Origin::UnlabelledPod,
                _ => Origin::UncapturedAddress,
            };
            (pod.map(str::to_owned), hint(target, caller, origin))
        });
    }
}

/// Whether all pods of the service have opened the port since, so that no policy blocks its callers.
fn is_opened(plan: &Plan, target: &DirectTarget) -> bool {
    let is_of_service = |pod: &&Workload| {
        let mut names = pod.offers.iter().map(|offer| &offer.name).chain(&pod.names);
        pod.namespace == target.service.namespace() && names.any(|name| name == target.service.name())
    };

    let mut pods = plan.workloads.values().filter(is_of_service).peekable();
    pods.peek().is_some() && pods.all(|pod| pod.open_ports.contains(&target.port))
}

#[derive(Clone, Copy)]
enum Origin {
    MeshedPod,
    UnlabelledPod,
    /// A pod that calls an address which the mesh does not capture.
    UncapturedAddress,
    Unknown,
}

fn hint(target: &DirectTarget, caller: &DirectCaller, origin: Origin) -> String {
    let advice = |start: &str| format!("{start} add the port to the called pod's annotation starling.mesh/open-ports");

    if target.protocol != IpProtocol::Tcp {
        return advice("pods send only TCP through the mesh, so");
    }
    if caller.is_masqueraded {
        return advice("the node forwards this traffic, as for a NodePort: to keep it,");
    }

    let start = match origin {
        Origin::MeshedPod => {
            return "the caller is in the mesh: restart it if its connection is older than the labels; \
                    if it keeps connecting directly, let it call the mesh name"
                .to_owned();
        }
        Origin::UnlabelledPod => "label the caller with starling.mesh/inject=enabled, or",
        Origin::UncapturedAddress => {
            "label the caller and let it call the mesh name (or set nodeAgent.captureAddresses), or"
        }
        Origin::Unknown => {
            "label the caller if it is a new pod, whose name follows in seconds; for a NodePort, a load balancer or a host,"
        }
    };
    advice(start)
}
