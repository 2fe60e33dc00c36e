//! Removes the startup taint of new nodes. Node agents cannot, because they only read.

use std::time::Duration;

use kube::api::PostParams;

use super::nodes::Node;
use super::placement::Placement;
use crate::api::{self, Cluster};

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn remove_from_ready_nodes(cluster: Cluster, placement: Placement, key: String) {
    let nodes = api::mirror::<Node>(cluster.api(api::NODE, None), "", "");
    while nodes.has_changed().is_ok() {
        let mut tainted = Vec::new();
        for ((_, name), node) in nodes.borrow().objects.iter().flatten() {
            if node.has_taint(&key) {
                tainted.push(name.clone());
            }
        }

        for node in tainted {
            if let Err(error) = Box::pin(remove_if_ready(&cluster, &placement, &node, &key)).await {
                tracing::warn!(node, %error, "cannot remove the startup taint yet");
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn remove_if_ready(cluster: &Cluster, placement: &Placement, name: &str, key: &str) -> anyhow::Result<()> {
    // The first agent may need CoreDNS, which does not tolerate the taint. Labelled pods are still refused.
    if placement.agents.is_any_ready() && placement.awaits_agent(name).await? {
        return Ok(());
    }

    let nodes = cluster.api(api::NODE, None);
    let mut node = nodes.get(name).await?;
    if let Some(taints) = node.data["spec"]["taints"].as_array_mut() {
        taints.retain(|taint| taint["key"] != key);
        nodes.replace(name, &PostParams::default(), &node).await?;
    }
    Ok(())
}
