//! What a new agent learns from the other pods of its `DaemonSet` before it asks for the handover.
//!
//! New agents take turns by themselves, because `maxSurge` does not count two kinds of nodes: those whose previous pod has
//! been ready for less than `minReadySeconds`, and those whose previous pod is from an older chart. The latter becomes
//! unready during its drain and is deleted, so there is no fallback to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::api::{self, Cluster, Mirror};

const AGENTS: &str = "app.kubernetes.io/name=starling,app.kubernetes.io/component=node";
const REVISION_LABEL: &str = "controller-revision-hash";
/// `failureThreshold` of a readiness probe that outlasts a handover.
const MIN_FAILURE_THRESHOLD: u32 = 30;
/// Time for which earlier agents must have been ready, if there is no fallback.
const STABLE_TIME: Duration = Duration::from_secs(10);
/// The limit of this container, for both versions of control groups.
const MEMORY_LIMIT_FILES: [&str; 2] = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
const MIN_MEMORY_MIB: u64 = 64;

/// Waits until this node may be upgraded. Returns the ports that the previous agent may listen on.
pub(super) async fn wait_for_turn(cluster: &Cluster, node_name: &str) -> anyhow::Result<BTreeSet<u16>> {
    let mut pods = api::mirror::<AgentPod>(cluster.api(api::POD, Some(cluster.namespace())), "", AGENTS);
    pods.wait_for(|mirror| mirror.objects.is_some()).await?;

    let mut previous: Vec<_> = all(&pods.borrow()).filter(|pod| pod.spec.node_name == node_name).cloned().collect();
    previous.sort_by(|a, b| a.order().cmp(&b.order()));
    let own = previous.pop().context("the API server lists no agent on this node")?;

    let has_fallback = previous.iter().all(AgentPod::outlasts_handover);
    if !has_fallback {
        check_memory_limit()?;
    }

    let is_first = !all(&pods.borrow()).any(|pod| pod.precedes(&own));
    let stable_time = if has_fallback || is_first { Duration::ZERO } else { STABLE_TIME };
    let unfinished = |pods: &Mirror<AgentPod>| unfinished_upgrade(pods, &own, has_fallback);
    loop {
        let pod = unfinished(&pods.borrow());
        if pod.is_some() {
            tracing::info!(pod, "waiting for the upgrade of another node");
            pods.wait_for(|pods| unfinished(pods).is_none()).await?;
        }

        match tokio::time::timeout(stable_time, pods.wait_for(|pods| unfinished(pods).is_some())).await {
            Ok(changed) => drop(changed?),
            Err(_) => return Ok(previous.iter().flat_map(AgentPod::ports).collect()),
        }
    }
}

fn all(pods: &Mirror<AgentPod>) -> impl Iterator<Item = &AgentPod> {
    pods.objects.iter().flat_map(BTreeMap::values)
}

/// The name of an earlier pod of this rollout that has not proved itself. Kubernetes deletes the previous pod of a node that
/// is off or broken, so such a node does not count.
fn unfinished_upgrade(pods: &Mirror<AgentPod>, own: &AgentPod, has_fallback: bool) -> Option<String> {
    let outdated =
        all(pods).filter(|pod| pod.revision() != own.revision() && pod.metadata.deletion_timestamp.is_none());
    let outdated_nodes: BTreeSet<_> = outdated.map(|pod| &pod.spec.node_name).collect();

    let mut earlier = all(pods).filter(|pod| pod.precedes(own));
    let found =
        earlier.find(|pod| outdated_nodes.contains(&pod.spec.node_name) || (!has_fallback && pod.runs_unready()));
    found.map(|pod| pod.metadata.name.clone())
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

    fn revision(&self) -> Option<&String> {
        self.metadata.labels.get(REVISION_LABEL)
    }

    fn precedes(&self, other: &Self) -> bool {
        self.revision() == other.revision()
            && self.metadata.deletion_timestamp.is_none()
            && self.order() < other.order()
    }

    /// Unlike the pod's condition, the status of a container stays if its node fails.
    fn runs_unready(&self) -> bool {
        self.status.phase == "Running" && self.status.container_statuses.iter().any(|container| !container.ready)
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
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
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

    fn pod(name: &str, revision: &str, phase: &str, is_ready: bool) -> AgentPod {
        let metadata = json!({"name": name, "labels": {REVISION_LABEL: revision}});
        let status = json!({"phase": phase, "containerStatuses": [{"ready": is_ready}]});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"nodeName": "node1"}, "status": status})).unwrap()
    }

    fn must_wait(others: &[&AgentPod], has_fallback: bool) -> bool {
        let objects = others.iter().map(|&pod| ((String::new(), pod.metadata.name.clone()), pod.clone())).collect();
        let pods = Mirror { objects: Some(objects), error: None };
        unfinished_upgrade(&pods, &pod("m", "new", "Running", false), has_fallback).is_some()
    }

    #[test]
    fn agent_waits_while_an_earlier_node_has_both_pods() {
        let old = pod("a", "old", "Running", true);
        let earlier = pod("b", "new", "Running", true);

        assert!(must_wait(&[&old, &earlier], true));
        assert!(!must_wait(&[&earlier], true));
        assert!(!must_wait(&[&old, &pod("z", "new", "Running", false)], true));
    }

    #[test]
    fn agent_without_a_fallback_also_waits_for_a_failed_one_but_not_for_a_node_that_is_off() {
        let failed = pod("b", "new", "Running", false);

        assert!(must_wait(&[&failed], false));
        assert!(!must_wait(&[&failed], true));
        assert!(!must_wait(&[&pod("b", "new", "Pending", false)], false));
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
