//! The results of `starling check` for network policies.

use std::collections::BTreeSet;

use starling_agent::CheckReport;

use super::denials::Denials;
use super::rules::Rules;
use super::{NetworkPolicies, NetworkPolicyMode, foreign};
use crate::objects::INJECT;
use crate::plan::Plan;

pub(super) const CHECK: &str = "network-policies";

impl NetworkPolicies {
    /// `foreign_kinds` names the policy resources of network plugins that the cluster uses. Calls through the mesh bypass
    /// them.
    pub(crate) fn checks(&self, plan: &Plan, foreign_kinds: &[String]) -> Vec<CheckReport> {
        let mut checks = match (&self.rules, self.mode) {
            (_, NetworkPolicyMode::Ignore) => return vec![CheckReport::ok(CHECK, "ignored")],
            (None, _) => vec![CheckReport::warning(CHECK, "they are not known yet", "the node agent must list them")],
            (Some(_), NetworkPolicyMode::Enforce) => vec![CheckReport::ok(CHECK, "enforced")],
            (Some(rules), NetworkPolicyMode::Audit) => vec![audit(rules, plan)],
        };

        checks.extend(recent_denials(&self.denials, self.mode));
        checks.extend(foreign::describe(foreign_kinds).map(|found| CheckReport::warning(CHECK, found, foreign::HINT)));
        checks
    }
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
    let bypassed = Vec::from_iter(bypassed(rules, plan));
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
