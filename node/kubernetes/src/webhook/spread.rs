//! Moves a replica away from another one once a further node can take it. The scheduler spreads only new pods, so after a drain
//! one node would have all replicas, and its loss would keep labelled pods from being scheduled.

use std::time::Duration;

use kube::api::{DeleteParams, DynamicObject};
use tokio::sync::watch;

use crate::agent_pods::{AgentPods, PlacedPod};
use crate::api::{self, Cluster, Mirror};

const SELECTOR: &str = "app.kubernetes.io/name=starling,app.kubernetes.io/component=webhook";
const INTERVAL: Duration = Duration::from_secs(20);

/// Runs until the process ends.
pub(super) async fn keep_apart(cluster: Cluster, agents: AgentPods) {
    let name = std::env::var("HOSTNAME").unwrap_or_default();
    let replicas = api::mirror(cluster.api(api::POD, Some(cluster.namespace())), "", SELECTOR);

    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = leave_if_crowded(&cluster, &name, &replicas, &agents).await {
            tracing::warn!(%error, "cannot move this replica to another node");
        }
    }
}

async fn leave_if_crowded(
    cluster: &Cluster,
    name: &str,
    replicas: &watch::Receiver<Mirror<PlacedPod>>,
    agents: &AgentPods,
) -> kube::Result<()> {
    let replicas: Vec<_> = replicas.borrow().objects.iter().flatten().map(|(_, pod)| pod.clone()).collect();
    if !is_redundant(name, &replicas) {
        return Ok(());
    }

    for node in agents.ready_nodes().iter().filter(|node| replicas.iter().all(|pod| pod.node() != *node)) {
        if accepts_pods(&cluster.api(api::NODE, None).get(node).await?) {
            tracing::info!(node, "another replica runs on this node, so this one makes way");
            cluster.api(api::POD, Some(cluster.namespace())).delete(name, &DeleteParams::default()).await?;
            break;
        }
    }
    Ok(())
}

/// Whether this replica shares its node with a replica whose name sorts first. It is false while any replica starts or
/// ends, because the scheduler may then spread them itself.
fn is_redundant(name: &str, replicas: &[PlacedPod]) -> bool {
    let Some(own) = replicas.iter().find(|pod| pod.metadata.name == name) else { return false };
    let is_settled = |pod: &PlacedPod| {
        let template = |pod: &PlacedPod| pod.metadata.labels.get("pod-template-hash").cloned();
        pod.is_ready() && pod.metadata.deletion_timestamp.is_none() && template(pod) == template(own)
    };

    replicas.iter().all(is_settled)
        && replicas.iter().any(|pod| pod.node() == own.node() && pod.metadata.name < own.metadata.name)
}

fn accepts_pods(node: &DynamicObject) -> bool {
    let spec = &node.data["spec"];
    let mut taints = spec["taints"].as_array().into_iter().flatten();
    spec["unschedulable"] != true && taints.all(|taint| taint["effect"] == "PreferNoSchedule")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn replica(name: &str, node: &str, ready: &str) -> PlacedPod {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": {"nodeName": node}, "status": status}))
            .unwrap()
    }

    #[test]
    fn only_one_of_two_ready_replicas_on_a_node_leaves() {
        let leaving = |replicas: &[PlacedPod]| ["a", "b"].map(|name| is_redundant(name, replicas));

        assert_eq!(leaving(&[replica("a", "node1", "True"), replica("b", "node1", "True")]), [false, true]);
        assert_eq!(leaving(&[replica("a", "node1", "False"), replica("b", "node1", "True")]), [false, false]);
        assert_eq!(leaving(&[replica("a", "node1", "True"), replica("b", "node2", "True")]), [false, false]);
    }
}
