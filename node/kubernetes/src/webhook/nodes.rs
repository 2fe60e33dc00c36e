//! Predicts which nodes get a pod of a `DaemonSet`.

use std::collections::BTreeMap;

use serde::Deserialize;

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Node {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Metadata {
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Spec {
    taints: Vec<Taint>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
    value: String,
    effect: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Toleration {
    key: String,
    operator: String,
    value: String,
    effect: String,
}

/// The fields of a pod's spec with which the chart selects nodes.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct NodeSelection {
    node_selector: BTreeMap<String, String>,
    tolerations: Vec<Toleration>,
}

impl Node {
    pub(super) fn has_taint(&self, key: &str) -> bool {
        self.spec.taints.iter().any(|taint| taint.key == key)
    }
}

impl NodeSelection {
    pub(super) fn selects(&self, node: &Node) -> bool {
        self.node_selector.iter().all(|(key, value)| node.metadata.labels.get(key) == Some(value))
            && node.spec.taints.iter().all(|taint| self.tolerates(taint))
    }

    fn tolerates(&self, taint: &Taint) -> bool {
        let is_temporary = ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/"]
            .iter()
            .any(|prefix| taint.key.starts_with(prefix));
        let matches = |toleration: &Toleration| {
            (toleration.key.is_empty() || toleration.key == taint.key)
                && (toleration.effect.is_empty() || toleration.effect == taint.effect)
                && (toleration.operator == "Exists" || toleration.value == taint.value)
        };
        is_temporary || taint.effect == "PreferNoSchedule" || self.tolerations.iter().any(matches)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn node_is_selected_by_its_labels_and_lasting_taints() {
        let taints = json!([
            {"key": "gpu", "value": "a", "effect": "NoSchedule"},
            {"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"},
        ]);
        let node: Node =
            from_value(json!({"metadata": {"labels": {"pool": "a"}}, "spec": {"taints": taints}})).unwrap();
        let selects = |spec| from_value::<NodeSelection>(spec).unwrap().selects(&node);

        assert!(selects(json!({"nodeSelector": {"pool": "a"}, "tolerations": [{"operator": "Exists"}]})));
        assert!(!selects(json!({"nodeSelector": {"pool": "b"}, "tolerations": [{"operator": "Exists"}]})));
        assert!(selects(json!({"tolerations": [{"key": "gpu", "value": "a"}]})));
        assert!(!selects(json!({"tolerations": [{"key": "gpu", "value": "b"}]})));
        assert!(!selects(json!({"tolerations": [{"operator": "Exists", "effect": "NoExecute"}]})));
    }
}
