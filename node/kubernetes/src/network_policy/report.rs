//! The results of `starling check` for network policies.

use std::collections::BTreeSet;

use starling_agent::CheckReport;
use starling_policy::Policies;
use starling_proto::{ServiceName, short_list};

use super::denials::Denials;
use super::plugin_policy::{ALLOW_HINT, PluginPolicy};
use super::rules::Rules;
use super::{NetworkPolicies, NetworkPolicyMode};
use crate::objects::INJECT;
use crate::plan::{Plan, Workload};

pub(super) const CHECK: &str = "network-policies";
/// Maximum number of plugin policies, and of services, that the results name.
const MAX_NAMES: usize = 10;

impl NetworkPolicies {
    pub(crate) fn checks(&self, plan: &Plan, mesh_policies: &Policies) -> Vec<CheckReport> {
        let mut checks = match (&self.rules, self.mode()) {
            (_, NetworkPolicyMode::Ignore) => return vec![CheckReport::ok(CHECK, "ignored")],
            (None, _) => vec![CheckReport::warning(CHECK, "they are not known yet", "the node agent must list them")],
            (Some(_), NetworkPolicyMode::Enforce) => vec![CheckReport::ok(CHECK, "enforced")],
            (Some(rules), NetworkPolicyMode::Audit) => vec![audit(rules, plan)],
        };

        checks.extend(recent_denials(&self.denials, self.mode()));
        checks.extend(self.plugin_checks(plan, mesh_policies));
        checks
    }

    fn plugin_checks(&self, plan: &Plan, mesh_policies: &Policies) -> Vec<CheckReport> {
        let affecting = affecting(self.restricting_plugin_policies(), plan);
        let mut checks: Vec<_> =
            affecting.take(MAX_NAMES).map(|policy| plugin_check(policy, plan, mesh_policies)).collect();

        let refused = self.plugin_refusals.recent();
        if !checks.is_empty() && !refused.is_empty() {
            let found = format!("refused in the last 10 minutes for lack of an Allow rule: {}", refused.join(", "));
            checks.push(CheckReport::warning(CHECK, found, ALLOW_HINT));
        }
        checks
    }
}

/// The plugin policies that may select a meshed pod of this node.
fn affecting<'p>(policies: &'p [PluginPolicy], plan: &'p Plan) -> impl Iterator<Item = &'p PluginPolicy> {
    policies.iter().filter(|policy| plan.workloads.values().any(|pod| policy.affects(pod)))
}

/// A warning while the policy closes a pod to all mesh calls.
fn plugin_check(policy: &PluginPolicy, plan: &Plan, mesh_policies: &Policies) -> CheckReport {
    let services_of = |pod: &Workload| -> Vec<ServiceName> {
        let offers = pod.offers.iter().filter(|offer| !offer.is_alias);
        offers.flat_map(|offer| offer.services(&pod.namespace)).collect()
    };
    let restricted = plan.workloads.values().filter(|pod| pod.has_sandbox && policy.restricts_ingress(&pod.namespace));
    let closed: BTreeSet<_> = restricted
        .map(services_of)
        .filter(|services| !services.iter().any(|service| mesh_policies.has_allow_policy(service)))
        .flatten()
        .map(|service| service.to_string())
        .collect();

    if closed.is_empty() {
        return CheckReport::ok(CHECK, policy.effect());
    }

    let closed = short_list(&Vec::from_iter(closed), MAX_NAMES);
    CheckReport::warning(CHECK, format!("{}; all calls to {closed} are refused", policy.effect()), policy.hint())
}

pub(super) fn recent_denials(denials: &Denials, mode: NetworkPolicyMode) -> Option<CheckReport> {
    let calls = denials.recent();
    if calls.is_empty() {
        return None;
    }

    let calls = calls.join(", ");
    Some(match mode {
        NetworkPolicyMode::Enforce => CheckReport::ok(CHECK, format!("denied in the last 10 minutes: {calls}")),
        _ => CheckReport::warning(
            CHECK,
            format!("enforcing them would deny these recent calls: {calls}"),
            "allow the calls that you need in a NetworkPolicy",
        ),
    })
}

fn audit(rules: &Rules, plan: &Plan) -> CheckReport {
    let mut bypassed = Vec::from_iter(bypassed(rules, plan));
    bypassed.extend(affecting(&rules.plugin_policies, plan).take(MAX_NAMES).map(ToString::to_string));
    if bypassed.is_empty() {
        return CheckReport::ok(CHECK, "audited; none selects a meshed pod");
    }

    let found = format!("calls through the mesh bypass {}", bypassed.join(", "));
    CheckReport::warning(CHECK, found, "the chart value nodeAgent.networkPolicies=enforce ends this")
}

/// All policies of labelled namespaces, and those that select another meshed pod of this node.
fn bypassed(rules: &Rules, plan: &Plan) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (namespace, policies) in &rules.policies {
        let mode = rules.namespaces.get(namespace).and_then(|labels| labels.get(INJECT));
        if mode.is_some_and(|mode| mode == "enabled") {
            names.extend(policies.keys().map(|name| format!("{namespace}/{name}")));
        }
    }

    for pod in plan.workloads.values().filter(|pod| pod.has_sandbox) {
        if pod.account.is_some() || pod.offers.iter().any(|offer| !offer.is_route_backend) {
            let selecting = rules.selecting(&pod.namespace, &pod.labels);
            names.extend(selecting.map(|(name, _)| format!("{}/{name}", pod.namespace)));
        }
    }
    names
}
