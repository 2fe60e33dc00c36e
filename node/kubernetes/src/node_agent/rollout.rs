//! What a new agent learns from the other pods of its `DaemonSet` before it asks for the handover.
//!
//! Kubernetes deletes a previous pod as soon as it is not ready, and then starts on the next node. Pods of older charts
//! become unready during their drain. Their successors therefore take turns by themselves, and check their memory limit.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Deserialize;
use tokio::sync::watch;

use crate::api::{self, Cluster, Mirror};

const AGENTS: &str = "app.kubernetes.io/name=starling,app.kubernetes.io/component=node";
const REVISION_LABEL: &str = "controller-revision-hash";
/// `failureThreshold` of a readiness probe that outlasts a handover.
const MIN_FAILURE_THRESHOLD: u32 = 30;
/// Time for which the agents that started earlier must have been ready.
const STABLE_TIME: Duration = Duration::from_secs(10);
/// The limit of this container, for both versions of control groups.
const MEMORY_LIMIT_FILES: [&str; 2] = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
const MIN_MEMORY_MIB: u64 = 64;

/// Waits until this node may be upgraded. Returns the ports that the previous agent may listen on.
pub(super) async fn wait_for_turn(cluster: &Cluster, node_name: &str) -> anyhow::Result<BTreeSet<u16>> {
    let api = || cluster.api(api::POD, Some(cluster.namespace()));
    let mut previous = listed(&mut api::mirror(api(), &format!("spec.nodeName={node_name}"), AGENTS)).await?;
    previous.sort_by(|a, b| a.order().cmp(&b.order()));
    let own = previous.pop().context("the API server lists no agent on this node")?;

    if !previous.iter().all(AgentPod::outlasts_handover) {
        check_memory_limit()?;
        wait_for_earlier_agents(&own, api::mirror(api(), "", AGENTS)).await?;
    }
    Ok(previous.iter().flat_map(AgentPod::ports).collect())
}

async fn listed(pods: &mut watch::Receiver<Mirror<AgentPod>>) -> anyhow::Result<Vec<AgentPod>> {
    let mirror = pods.wait_for(|mirror| mirror.objects.is_some()).await?;
    Ok(mirror.objects.iter().flat_map(BTreeMap::values).cloned().collect())
}

async fn wait_for_earlier_agents(own: &AgentPod, mut pods: watch::Receiver<Mirror<AgentPod>>) -> anyhow::Result<()> {
    let unready = |mirror: &Mirror<AgentPod>| {
        let mut all = mirror.objects.iter().flat_map(BTreeMap::values);
        all.find(|pod| pod.precedes(own) && !pod.is_ready()).map(|pod| pod.metadata.name.clone())
    };
    if !listed(&mut pods).await?.iter().any(|pod| pod.precedes(own)) {
        return Ok(());
    }

    loop {
        let pod = match tokio::time::timeout(STABLE_TIME, pods.wait_for(|mirror| unready(mirror).is_some())).await {
            Ok(mirror) => unready(&*mirror?),
            Err(_) => return Ok(()),
        };
        tracing::info!(pod, "the previous agent keeps serving until the new agent of another node is ready");
        pods.wait_for(|mirror| unready(mirror).is_none()).await?;
    }
}

fn check_memory_limit() -> anyhow::Result<()> {
    let limit = MEMORY_LIMIT_FILES.iter().find_map(|path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok());
    let mib = limit.unwrap_or(u64::MAX) >> 20;
    ensure!(
        mib >= MIN_MEMORY_MIB,
        "the memory limit is {mib}Mi; set at least {MIN_MEMORY_MIB}Mi in nodeAgent.resources"
    );
    Ok(())
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct AgentPod {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

impl AgentPod {
    fn order(&self) -> (&str, &str) {
        (&self.metadata.creation_timestamp, &self.metadata.name)
    }

    /// Whether this pod has started earlier in the same rollout. On a node that is off, a pod stays pending.
    fn precedes(&self, other: &Self) -> bool {
        self.metadata.labels.get(REVISION_LABEL) == other.metadata.labels.get(REVISION_LABEL)
            && self.metadata.deletion_timestamp.is_none()
            && self.status.phase == "Running"
            && self.order() < other.order()
    }

    /// Unlike the pod's condition, this stays true if its node fails later.
    fn is_ready(&self) -> bool {
        self.status.container_statuses.iter().all(|container| container.ready)
    }

    fn outlasts_handover(&self) -> bool {
        let mut containers = self.spec.containers.iter();
        containers.any(|container| container.readiness_probe.failure_threshold >= MIN_FAILURE_THRESHOLD)
    }

    /// All numbers in its settings, which another version may spell differently. Asking the kernel for the owner of a
    /// port would need the host's `/proc`.
    fn ports(&self) -> BTreeSet<u16> {
        let mut ports = BTreeSet::new();
        for container in &self.spec.containers {
            let variables = container.env.iter().filter(|variable| variable.name != "STARLING_MESH_SEEDS");
            for setting in variables.map(|variable| &variable.value).chain(&container.args) {
                let words = setting.split(|character: char| !character.is_ascii_alphanumeric());
                ports.extend(words.filter_map(|word| word.parse::<u16>().ok()));
            }
        }
        ports
    }
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    labels: BTreeMap<String, String>,
    creation_timestamp: String,
    deletion_timestamp: Option<String>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Spec {
    containers: Vec<Container>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    args: Vec<String>,
    env: Vec<Variable>,
    readiness_probe: Probe,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Variable {
    name: String,
    value: String,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Probe {
    failure_threshold: u32,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: String,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Clone, PartialEq, Deserialize)]
struct ContainerStatus {
    ready: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_running_earlier_pods_of_the_same_rollout_are_waited_for() {
        let pod = |name: &str, second: u8, revision: &str, phase: &str| -> AgentPod {
            let created = format!("2026-01-01T00:00:0{second}Z");
            let metadata = json!({"name": name, "creationTimestamp": created, "labels": {REVISION_LABEL: revision}});
            serde_json::from_value(json!({"metadata": metadata, "status": {"phase": phase}})).unwrap()
        };
        let own = pod("b", 5, "new", "Running");

        assert!(pod("c", 4, "new", "Running").precedes(&own));
        assert!(pod("a", 5, "new", "Running").precedes(&own));
        assert!(!own.precedes(&own));
        assert!(!pod("c", 5, "new", "Running").precedes(&own));
        assert!(!pod("a", 4, "old", "Running").precedes(&own));
        assert!(!pod("a", 4, "new", "Pending").precedes(&own));
    }

    #[test]
    fn ports_of_a_pod_include_its_listeners_and_not_its_seeds() {
        let env = json!([
            {"name": "NODE_NAME", "valueFrom": {}},
            {"name": "STARLING_MESH_SEEDS", "value": "10.0.0.1:7960"},
            {"name": "STARLING_ADMIN_LISTEN", "value": "127.0.0.1:4191"},
        ]);
        let container = json!({"env": env, "args": ["--config-text=quota.listen = '0.0.0.0:8081'"]});
        let pod: AgentPod = serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap();

        assert!(pod.ports().is_superset(&[4191, 8081].into()));
        assert!(!pod.ports().contains(&7960));
    }
}
