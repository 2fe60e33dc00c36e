//! Finds the traffic that the label may break or open in a namespace.

use std::collections::BTreeSet;

use serde::Serialize;
use starling_proto::{Protocol, ServiceName, short_list};

use super::cluster_state::ClusterState;
use super::{CallPath, MeshFacts, PortPreview};
use crate::api::in_namespace;
use crate::network_policy::NetworkPolicyMode;
use crate::objects::{Offer, Service};
use crate::plan::{Plan, Workload};

const MAX_NAMES: usize = 10;
const OPEN_PORTS_HINT: &str = "add the port to the pods' annotation starling.mesh/open-ports";

/// One finding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Attention {
    /// The predicted effect.
    pub found: String,
    /// The remedy; may be empty.
    pub hint: String,
}

#[derive(Default)]
struct Findings(Vec<Attention>);

impl Findings {
    fn add(&mut self, found: String, hint: &str) {
        let attention = Attention { found, hint: hint.to_owned() };
        if !self.0.contains(&attention) {
            self.0.push(attention);
        }
    }

    /// Adds a finding about these objects, if there are any.
    fn add_for(&mut self, names: impl Iterator<Item = String>, found: &str, hint: &str) {
        let names = Vec::from_iter(names.collect::<BTreeSet<_>>());
        if !names.is_empty() {
            self.add(format!("{found}: {}", short_list(&names, MAX_NAMES)), hint);
        }
    }
}

/// The most harmful findings come first.
pub(super) fn find(state: &ClusterState, plan: &Plan, calls: &[PortPreview], mesh: MeshFacts<'_>) -> Vec<Attention> {
    let pods: Vec<_> = plan.workloads.values().filter(|pod| pod.namespace == state.namespace).collect();
    let mut findings = Findings::default();

    certificate(&mut findings, &pods, mesh);
    merges(&mut findings, &pods, mesh);
    protection(&mut findings, state, &pods, calls, mesh);
    plugin_policies(&mut findings, state);
    network_policies(&mut findings, state);
    settings(&mut findings, state, &pods);
    findings.0
}

fn services_of(pod: &Workload) -> impl Iterator<Item = ServiceName> {
    let names = pod.names.iter().chain(pod.offers.iter().map(|offer| &offer.name));
    names.filter_map(|name| ServiceName::try_new(&pod.namespace, name).ok())
}

fn certificate(findings: &mut Findings, pods: &[&Workload], mesh: MeshFacts<'_>) {
    let accounts = pods.iter().filter_map(|pod| ServiceName::try_new(&pod.namespace, pod.account.as_ref()?).ok());
    let needed = pods.iter().copied().flat_map(services_of).chain(accounts);

    findings.add_for(
        needed.filter(|service| !(mesh.may_run)(service)).map(|service| service.to_string()),
        "new pods will not start, because the certificate of the node agents lacks these names",
        "add the namespace with `starling k8s trust --service`, and restart the DaemonSet starling-node",
    );
}

/// Pods become instances of a service that VMs or other clusters may offer already.
fn merges(findings: &mut Findings, pods: &[&Workload], mesh: MeshFacts<'_>) {
    for (pod, offer) in pods.iter().flat_map(|pod| pod.offers.iter().map(move |offer| (pod, offer))) {
        for service in offer.services(&pod.namespace) {
            let others = (mesh.instances)(&service).into_iter().filter(|name| pods.iter().all(|pod| pod.name != *name));
            let (effect, hint) = effect_of_merge(offer, &service);
            findings.add_for(others, &format!("the pods of the Service {} will {effect}", offer.name), &hint);
        }
    }
}

/// The effect, which ends where the other instances are named, and the hint.
fn effect_of_merge(offer: &Offer, service: &ServiceName) -> (String, String) {
    if offer.origin.is_replicated || !offer.may_be_database() {
        let hint = format!(
            "if these are not the same application with the same data, rename the Service; a declared home also \
             decides which of them serve: see `starling home {service}`"
        );
        return (format!("share all calls with these instances of {service}"), hint);
    }

    let exception = if offer.default_port.protocol.may_be_http() { " and share only HTTP requests" } else { "" };
    let effect = format!("keep only its own calls{exception}, if one of these instances of {service} has storage");
    let hint = format!(
        "without storage, all instances share the calls; if they are unrelated, rename the Service; otherwise declare \
         which of them serve, with `starling home {service} PLACE` or `--anywhere`"
    );
    (effect, hint)
}

/// A policy blocks all traffic to its pods that does not come through the mesh.
fn protection(
    findings: &mut Findings,
    state: &ClusterState,
    pods: &[&Workload],
    calls: &[PortPreview],
    mesh: MeshFacts<'_>,
) {
    let is_protected =
        |pod: &Workload| pod.account.is_some() && services_of(pod).any(|name| (mesh.is_protected)(&name));
    let protected: Vec<_> = pods.iter().copied().filter(|pod| is_protected(pod)).collect();

    findings.add_for(
        protected.iter().filter_map(|pod| pod.names.first()).cloned(),
        "a policy or the mesh's default will refuse unlabelled callers, such as an ingress controller or Prometheus, at",
        "label their namespaces first, and allow their service accounts",
    );

    for service in in_namespace(&state.services, &state.namespace) {
        let offers = protected.iter().flat_map(|pod| pod.offers.iter().map(move |offer| (pod, offer)));
        let ports = offers.filter(|(_, offer)| offer.name == service.metadata.name).flat_map(|(pod, offer)| {
            let ports = [&offer.default_port].into_iter().chain(&offer.further_ports);
            ports.filter(|port| !pod.open_ports.contains(&port.target))
        });

        let is_public = matches!(&*service.spec.r#type, "NodePort" | "LoadBalancer");
        let closed = ports.filter(|port| is_public || port.protocol == Protocol::Udp);
        let traffic = if is_public { format!("{} traffic", service.spec.r#type) } else { "UDP traffic".to_owned() };
        let found = format!("{traffic} of the Service {} will be refused at the pod port", service.metadata.name);
        findings.add_for(closed.map(|port| port.target.to_string()), &found, OPEN_PORTS_HINT);
    }

    let others =
        calls.iter().filter(|call| call.service.namespace() != state.namespace && call.path != CallPath::Direct);
    findings.add_for(
        others.filter(|call| (mesh.is_protected)(&call.service)).map(|call| call.service.to_string()),
        "its pods will call these protected services under the names of their service accounts",
        "`starling get AuthorizationPolicy` shows who may call them",
    );
}

fn network_policies(findings: &mut Findings, state: &ClusterState) {
    let names = state.network_policies.keys().map(|(_, name)| name.clone());
    if state.network_policy_mode == NetworkPolicyMode::Enforce {
        let hint = "if your network plugin enforces none, as Flannel, first set nodeAgent.networkPolicies=ignore";
        findings.add_for(names, "the mesh will enforce these NetworkPolicies", hint);
    } else {
        let hint = "first set the chart value nodeAgent.networkPolicies=enforce";
        findings.add_for(names, "calls through the mesh will bypass these NetworkPolicies", hint);
    }
}

fn plugin_policies(findings: &mut Findings, state: &ClusterState) {
    let policies = match &state.plugin_policies {
        Ok(policies) => policies.iter().filter(|policy| policy.covers(&state.namespace)),
        Err(cause) => {
            let found = format!("the policies of the network plugin are unknown: {cause}");
            return findings.add(found, "where such a policy may apply, mesh calls need an Allow rule");
        }
    };

    if state.network_policy_mode == NetworkPolicyMode::Enforce {
        for policy in policies.take(MAX_NAMES) {
            findings.add(policy.effect(), &policy.hint());
        }
    } else {
        let hint = "first set the chart value nodeAgent.networkPolicies=enforce";
        findings.add_for(policies.map(ToString::to_string), "calls through the mesh will bypass these policies", hint);
    }
}

fn settings(findings: &mut Findings, state: &ClusterState, pods: &[&Workload]) {
    for pod in pods {
        if let Some(problem) = &pod.problem {
            findings.add(format!("{} will offer no service: {problem}", pod.name), "");
        }
        for warning in &pod.warnings {
            findings.add(warning.clone(), "");
        }
    }

    findings.add_for(
        pods.iter().filter(|pod| !pod.has_sandbox && !pod.is_cluster_ip).map(|pod| pod.name.clone()),
        "these pods have hostNetwork, so their own calls stay direct, and no policy closes their ports",
        "",
    );

    let is_alias = |service: &&Service| service.external_name(&state.suffix).is_some();
    findings.add_for(
        in_namespace(&state.services, &state.namespace).filter(is_alias).map(|service| service.metadata.name.clone()),
        "these ExternalName Services lead to a mesh name, so they resolve only in the labelled pods of a node agent",
        "for other pods, use the annotation starling.mesh/import",
    );
}
