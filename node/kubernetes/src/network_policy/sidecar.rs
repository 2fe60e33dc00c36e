//! The part of a cluster's rules that decides on the calls to one sidecar.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_agent::CheckReport;
use starling_agent::pod_filter::{Blocked, InboundCall, OutboundCall, PodFilter};

use super::NetworkPolicyMode;
use super::denials::Denials;
use super::filter::Filter;
use super::report::{CHECK, recent_denials};
use super::rules::{Party, Rules, SelectablePod};
use super::spec::Direction;

/// Stands for every address at which the pod's programs listen.
const OWN_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Sidecars outlive upgrades, so fields are only ever added.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IngressRules {
    mode: NetworkPolicyMode,
    /// Namespace of the installation.
    own_namespace: String,
    pod: SelectablePod,
    /// The policies that select the pod, with the namespaces and sidecars that they admit.
    rules: Arc<Rules>,
}

impl IngressRules {
    /// `None` if `all` lacks the sidecar with this node name.
    pub(crate) fn new(all: &Rules, node: &str, mode: NetworkPolicyMode, own_namespace: &str) -> Option<Self> {
        let pod = all.sidecars.get(node)?;
        let mut rules = Rules { cluster: all.cluster, ..Rules::default() };
        if mode != NetworkPolicyMode::Ignore {
            for (name, policy) in all.selecting(&pod.namespace, &pod.labels) {
                if let Some(policy) = policy.without_egress() {
                    rules.policies.entry(pod.namespace.clone()).or_default().insert(name.clone(), policy);
                }
            }
        }

        let policies = rules.policies.values().flatten().filter_map(|(_, policy)| policy.rules(Direction::Ingress));
        let peers: Vec<_> = policies.flatten().flat_map(|rule| &rule.peers).collect();
        let selectors = || peers.iter().filter_map(|peer| peer.namespace_selector.as_ref());
        let is_admitted = |other| other == pod || peers.iter().any(|peer| all.is_peer(peer, pod, Party::Pod(other)));

        let namespaces =
            all.namespaces.iter().filter(|(_, labels)| selectors().any(|selector| selector.matches(labels)));
        rules.namespaces = namespaces.map(|(name, labels)| (name.clone(), labels.clone())).collect();
        let sidecars = all.sidecars.iter().filter(|(_, other)| is_admitted(other));
        rules.sidecars = sidecars.map(|(name, other)| (name.clone(), other.clone())).collect();

        Some(Self { mode, own_namespace: own_namespace.to_owned(), pod: pod.clone(), rules: rules.into() })
    }

    /// Whether the policies deny every call of a VM to this port.
    pub(crate) fn admit_only_pods(&self, port: u16) -> bool {
        self.mode == NetworkPolicyMode::Enforce && self.rules.admit_only_pods(&self.pod, port)
    }
}

/// Makes the filters of a sidecar, and reports their denials.
#[derive(Default)]
pub(crate) struct SidecarPolicies {
    denials: Arc<Denials>,
}

impl SidecarPolicies {
    /// Without rules, the filter refuses all calls.
    pub(crate) fn filter(&self, ingress: Option<&IngressRules>) -> Box<dyn PodFilter> {
        Box::new(SidecarFilter(ingress.map(|IngressRules { mode, own_namespace, pod, rules }| {
            let is_enforced = *mode == NetworkPolicyMode::Enforce;
            let mut filter = Filter::new(Arc::clone(rules), is_enforced, own_namespace, Arc::clone(&self.denials));
            filter.add_server(OWN_ADDRESS, pod.clone());
            filter
        })))
    }

    /// `problem`: why the last query to the webhook has failed.
    pub(crate) fn checks(&self, ingress: Option<&IngressRules>, problem: Option<&str>) -> Vec<CheckReport> {
        let outdated = problem.map(|problem| {
            let state = if ingress.is_some() { "their changes are not seen" } else { "they are not known" };
            CheckReport::warning(
                CHECK,
                format!("{state}: {problem}"),
                "let this pod reach the webhook at TCP port 4190",
            )
        });
        let Some(IngressRules { mode, rules, .. }) = ingress else { return outdated.into_iter().collect() };

        let names: Vec<_> = rules.policies.values().flatten().map(|(name, _)| name.as_str()).collect();
        let state = match mode {
            NetworkPolicyMode::Ignore => CheckReport::ok(CHECK, "ignored"),
            NetworkPolicyMode::Enforce => CheckReport::ok(CHECK, "enforced"),
            NetworkPolicyMode::Audit if names.is_empty() => CheckReport::ok(CHECK, "audited; none selects this pod"),
            NetworkPolicyMode::Audit => {
                let found = format!("calls through the mesh can bypass {}", names.join(", "));
                CheckReport::warning(CHECK, found, "the chart value webhook.networkPolicies=enforce ends this")
            }
        };
        [state].into_iter().chain(outdated).chain(recent_denials(&self.denials, *mode)).collect()
    }
}

struct SidecarFilter(Option<Filter>);

impl PodFilter for SidecarFilter {
    fn check_outbound(&self, _: &OutboundCall<'_>) -> Result<Bytes, Blocked> {
        Ok(Bytes::new())
    }

    fn check_inbound(&self, call: &InboundCall<'_>) -> Result<(), Blocked> {
        let target = SocketAddr::new(OWN_ADDRESS, call.target.port());
        self.0.as_ref().ok_or(Blocked::RulesUnknown)?.check_inbound(&InboundCall { target, ..*call })
    }
}
