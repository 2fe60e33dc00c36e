//! Records the callers that reach captured pods around the mesh, because a policy will block them (decision 74).

mod callers;
mod pod_names;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use starling_admin::{DirectCallReport, DirectCallsReport};
use starling_agent::Workloads;
use starling_host::capture::{DirectTraffic, IpProtocol};
use starling_proto::DirectResult;

use self::callers::{Caller, Callers, Target};
use self::pod_names::PodNames;
use crate::api::Cluster;
use crate::plan::{Plan, Workload};
use crate::pods::{Pods, guards};

/// Minimum time between two polls of all pods.
const POLL_INTERVAL: Duration = Duration::from_millis(1_500);

pub(crate) struct DirectCalls {
    workloads: Workloads,
    callers: Callers,
    names: PodNames,
    since: Timestamp,
    polled: Instant,
}

impl DirectCalls {
    pub(crate) fn new(workloads: Workloads, cluster: Cluster) -> Self {
        Self {
            workloads,
            callers: Callers::default(),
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
            if reading.is_incomplete {
                self.callers.on_missed(now);
            }
            if let Some(pod) = plan.workloads.get(uid) {
                self.record(pod, &reading.traffic, now);
                active.extend(reading.traffic.iter().map(|traffic| traffic.flow.source));
            }
        }

        let addresses = self.callers.iter().filter_map(|(_, address, _)| address).collect();
        self.names.update(&addresses, &active);
        self.workloads.set_direct_calls(self.report(plan));
    }

    fn record(&mut self, pod: &Workload, traffic: &[DirectTraffic], now: Timestamp) {
        let mut ports = HashMap::new();
        for traffic in traffic {
            let flow = traffic.flow;
            let (guards, decided) = ports.entry(flow.port).or_insert_with(|| {
                let guards = guards(pod, flow.port);
                let decided = self.workloads.decide_direct(&guards);
                (guards, decided)
            });
            let Some(first) = guards.first() else { continue };

            // The traffic may be older than the policy.
            let result = if traffic.is_blocked { DirectResult::Denied } else { DirectResult::WouldDeny.min(*decided) };
            let target = Target {
                service: first.service.clone(),
                port: flow.port,
                protocol: flow.protocol,
                guards: guards.clone(),
            };

            let count = self.callers.record(target, traffic, result, now);
            if count > 0 {
                self.workloads.on_direct(flow, &first.service, result, count);
            }
        }
    }

    fn report(&self, plan: &Plan) -> DirectCallsReport {
        let meshed = self.workloads.pod_ips().borrow().clone();

        let mut calls = Vec::new();
        for (target, address, caller) in self.callers.iter() {
            let pod = address.and_then(|address| self.names.get(address));
            let origin = match address {
                Some(IpAddr::V4(ip)) if meshed.contains(&ip) => Origin::MeshedPod,
                _ if pod.is_none() => Origin::Unknown,
                Some(IpAddr::V4(_)) if plan.cluster.is_some() => Origin::UnlabelledPod,
                _ => Origin::UncapturedAddress,
            };

            calls.push(DirectCallReport {
                dst: target.service.clone(),
                port: target.port,
                protocol: target.protocol.as_str().to_owned(),
                guards: target.guards.clone(),
                address,
                pod: pod.map(str::to_owned),
                open: caller.is_open,
                result: caller.result,
                last: caller.last,
                hint: hint(target, caller, origin),
            });
        }
        DirectCallsReport { since: Some(self.since), incomplete: self.callers.is_incomplete(), calls }
    }
}

/// Whether all pods of the service have opened the port since, so that no policy blocks its callers.
fn is_opened(plan: &Plan, target: &Target) -> bool {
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

fn hint(target: &Target, caller: &Caller, origin: Origin) -> String {
    let start = match origin {
        _ if target.protocol != IpProtocol::Tcp => "pods send only TCP through the mesh, so",
        _ if caller.is_masqueraded => "the node forwards this traffic, as for a NodePort: to keep it,",
        Origin::MeshedPod => {
            return "the caller is in the mesh: restart it if its connection is older than the labels; \
                    if it keeps connecting directly, let it call the mesh name"
                .to_owned();
        }
        Origin::UnlabelledPod => "label the caller with starling.mesh/inject=enabled, or",
        Origin::UncapturedAddress => {
            "label the caller and let it call the mesh name (or set nodeAgent.captureAddresses), or"
        }
        Origin::Unknown => "for a NodePort, a load balancer or a host,",
    };
    format!("{start} add the port to the called pod's annotation starling.mesh/open-ports")
}
