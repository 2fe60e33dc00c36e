//! Keeps a cluster that has joined a mesh from creating its own by accident.
//!
//! The chart's admission policy refuses that earlier, except during the `kubectl apply` that installs the policy.

use anyhow::bail;
use kube::api::ListParams;
use serde_json::Value;

use crate::api::{Cluster, POD};

const SELECTOR: &str = "app.kubernetes.io/name=starling";

/// Fails if a pod of the chart belongs to a joined mesh whose fingerprint is not in `leave`.
pub(super) async fn ensure_none(cluster: &Cluster, leave: &[String]) -> anyhow::Result<()> {
    let pods = cluster.api(POD, Some(cluster.namespace()));
    let pods = pods.list(&ListParams::default().labels(SELECTOR)).await?;

    for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
        if let Some(fingerprint) = joined_mesh(&pod.data)
            && !leave.iter().any(|mesh| mesh.eq_ignore_ascii_case(fingerprint))
        {
            bail!(
                "this cluster is in the mesh {fingerprint}, so no new mesh is created. Restore the values `seeds` and \
                 `fingerprint`, or set leaveMesh={fingerprint} to leave that mesh on purpose"
            );
        }
    }
    Ok(())
}

/// The fingerprint in the manifest of an unfinished pod. Pods of a standalone mesh read theirs from a Secret.
fn joined_mesh(pod: &Value) -> Option<&str> {
    if !matches!(pod["status"]["phase"].as_str(), Some("Pending" | "Running")) {
        return None;
    }

    pod["spec"]["containers"].as_array()?.iter().find_map(|container| {
        let variables = container["env"].as_array().into_iter().flatten();
        let from_variables = variables
            .filter(|variable| variable["name"] == "STARLING_IDENTITY_FINGERPRINT")
            .filter_map(|variable| variable["value"].as_str());
        let arguments = container["args"].as_array().into_iter().flatten();
        let from_arguments = arguments.filter_map(|argument| argument.as_str()?.strip_prefix("--fingerprint="));

        from_variables.chain(from_arguments).find(|fingerprint| !fingerprint.starts_with('$'))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(phase: &str, container: &Value) -> Value {
        json!({"spec": {"containers": [{"name": "other"}, container]}, "status": {"phase": phase}})
    }

    #[test]
    fn only_unfinished_pods_with_a_literal_fingerprint_have_joined_a_mesh() {
        let name = "STARLING_IDENTITY_FINGERPRINT";
        let agent = json!({"env": [{"name": "NODE_NAME", "value": "node1"}, {"name": name, "value": "ab12"}]});
        let enroller = json!({"args": ["k8s", "enroller", "--fingerprint=ab12"]});
        let standalone_webhook =
            json!({"args": [format!("--fingerprint=$({name})")], "env": [{"name": name, "valueFrom": {}}]});

        assert_eq!(joined_mesh(&pod("Running", &agent)), Some("ab12"));
        assert_eq!(joined_mesh(&pod("Pending", &enroller)), Some("ab12"));
        assert_eq!(joined_mesh(&pod("Failed", &agent)), None);
        assert_eq!(joined_mesh(&pod("Running", &standalone_webhook)), None);
    }
}
