//! The policies that only a network plugin can evaluate: its own resources, and admin policies (decision 74).
//!
//! The plugin never sees calls through the mesh. So where such a policy may apply, those calls need an Allow rule.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::spec::Direction;
use crate::plan::Workload;

/// Annotation of a plugin policy: `"true"` lets calls through the mesh bypass it.
const BYPASS: &str = "starling.mesh/bypass";

/// The remedy that keeps the protection. The first Allow policy of a service refuses all callers that it leaves out.
pub(crate) const ALLOW_HINT: &str = "allow all callers that `starling plan --default deny` lists";

/// Another version may read the stored policies, so fields are only ever added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PluginPolicy {
    api_version: String,
    kind: String,
    /// `None` for a cluster-wide policy.
    pub(crate) namespace: Option<String>,
    name: String,
    pub(crate) uid: String,
    directions: Vec<Direction>,
}

impl PluginPolicy {
    /// `None` if the object is annotated for a bypass, or restricts no pod.
    pub(crate) fn of_object(object: &Value) -> Option<Self> {
        let metadata = &object["metadata"];
        if metadata["annotations"][BYPASS] == "true" {
            return None;
        }

        // Cilium also has a list of specs. One with a `nodeSelector` is a firewall for nodes.
        let specs = object["specs"].as_array().into_iter().flatten().chain([&object["spec"]]);
        let specs: Vec<_> = specs.filter(|spec| spec.is_object() && spec.get("nodeSelector").is_none()).collect();
        if specs.is_empty() {
            return None;
        }

        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let kind = text(&object["kind"]);
        let directions = [Direction::Ingress, Direction::Egress]
            .into_iter()
            .filter(|direction| specs.iter().any(|spec| may_restrict(&kind, spec, *direction)))
            .collect();

        Some(Self {
            api_version: text(&object["apiVersion"]),
            kind,
            namespace: metadata["namespace"].as_str().map(str::to_owned),
            name: text(&metadata["name"]),
            uid: text(&metadata["uid"]),
            directions,
        })
    }

    /// Whether it may select the pods of a namespace.
    pub(crate) fn covers(&self, namespace: &str) -> bool {
        self.namespace.as_ref().is_none_or(|own| own == namespace)
    }

    /// Whether it may select a pod that calls or serves through the mesh.
    pub(crate) fn affects(&self, pod: &Workload) -> bool {
        pod.has_sandbox && (pod.account.is_some() || !pod.offers.is_empty()) && self.covers(&pod.namespace)
    }

    pub(crate) fn restricts_ingress(&self, namespace: &str) -> bool {
        self.covers(namespace) && self.directions.contains(&Direction::Ingress)
    }

    pub(crate) fn restricts_egress(&self, namespace: &str) -> bool {
        self.covers(namespace) && self.directions.contains(&Direction::Egress)
    }

    /// The effect on calls, as a sentence.
    pub(crate) fn effect(&self) -> String {
        let calls = match self.directions[..] {
            [Direction::Ingress] => "to",
            [Direction::Egress] => "from",
            _ => "to and from",
        };
        let pods = self.namespace.as_ref().map_or_else(|| "all pods".to_owned(), |name| format!("the pods of {name}"));
        format!("the mesh cannot evaluate {self}, so mesh calls {calls} {pods} need an Allow rule")
    }

    /// Both remedies. The second one refuses no other call.
    pub(crate) fn hint(&self) -> String {
        let group = self.api_version.split('/').next().unwrap_or_default();
        let namespace = self.namespace.as_ref().map_or_default(|namespace| format!(" --namespace {namespace}"));
        let resource = format!("{}.{group}/{}", self.kind.to_ascii_lowercase(), self.name);
        format!("{ALLOW_HINT}, or let the mesh bypass it: `kubectl{namespace} annotate {resource} {BYPASS}=true`")
    }

    /// Identifies the object in an event.
    pub(crate) fn reference(&self) -> Value {
        let Self { api_version, kind, namespace, name, uid, .. } = self;
        json!({"apiVersion": api_version, "kind": kind, "namespace": namespace, "name": name, "uid": uid})
    }
}

impl fmt::Display for PluginPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

/// True in doubt. A spec that names neither direction restricts ingress, as a `NetworkPolicy` does.
fn may_restrict(kind: &str, spec: &Value, direction: Direction) -> bool {
    let names = |word: &str, keys: [&str; 2]| {
        let mut types = ["types", "policyTypes"].into_iter().filter_map(|key| spec[key].as_array()).flatten();
        types.any(|listed| listed == word) || keys.iter().any(|key| !spec[*key].is_null())
    };
    let names_egress = names("Egress", ["egress", "egressDeny"]);

    match direction {
        Direction::Egress => names_egress,
        Direction::Ingress => {
            // This kind shares the default of `NetworkPolicy`, which includes ingress even beside egress rules.
            let has_default_types = kind == "ApplicationNetworkPolicy" && spec["policyTypes"].get(0).is_none();
            names("Ingress", ["ingress", "ingressDeny"]) || !names_egress || has_default_types
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the object restricts the ingress and the egress of the pods in `shop`.
    fn restrictions(object: &Value) -> (bool, bool) {
        let policy = PluginPolicy::of_object(object);
        policy.map_or((false, false), |policy| (policy.restricts_ingress("shop"), policy.restricts_egress("shop")))
    }

    #[test]
    fn policy_restricts_the_directions_that_it_names() {
        for (object, expected) in [
            (json!({"spec": {"ingress": [{}]}}), (true, false)),
            (json!({"spec": {"egressDeny": [{}]}}), (false, true)),
            (json!({"specs": [{"ingressDeny": [{}]}, {"egress": [{}]}]}), (true, true)),
            (json!({"spec": {"types": ["Ingress", "Egress"]}}), (true, true)),
            (json!({"spec": {"selector": "all()"}}), (true, false)),
            (json!({"kind": "ApplicationNetworkPolicy", "spec": {"egress": [{}]}}), (true, true)),
            (json!({"kind": "ApplicationNetworkPolicy", "spec": {"policyTypes": ["Egress"]}}), (false, true)),
        ] {
            assert_eq!(restrictions(&object), expected, "{object}");
        }
    }

    #[test]
    fn policy_of_another_namespace_or_for_nodes_or_with_a_bypass_restricts_nothing() {
        let spec = json!({"ingress": [{}], "egress": [{}]});
        assert_eq!(restrictions(&json!({"metadata": {"namespace": "shop"}, "spec": spec})), (true, true));

        for object in [
            json!({"metadata": {"namespace": "team"}, "spec": spec}),
            json!({"metadata": {"annotations": {BYPASS: "true"}}, "spec": spec}),
            json!({"spec": {"nodeSelector": {}, "ingress": [{}]}}),
        ] {
            assert_eq!(restrictions(&object), (false, false), "{object}");
        }
    }
}
