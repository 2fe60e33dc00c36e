//! A new agent inspects the other pods of its `DaemonSet` before it requests the handover.
//!
//! New agents take turns by themselves, because `maxSurge` does not count the nodes whose previous pod has been ready for
//! less than `minReadySeconds`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use serde::Deserialize;
use serde_json::Value;

use crate::api::{self, Cluster, Mirror};

const AGENTS: &str = "app.kubernetes.io/name=starling,app.kubernetes.io/component=node";
const REVISION_LABEL: &str = "controller-revision-hash";

/// The earlier pods of the `DaemonSet` on this node.
#[derive(Debug, Default)]
pub(super) struct PreviousAgents {
    /// The ports that they may listen on.
    pub(super) ports: BTreeSet<u16>,
    pub(super) admin_ports: BTreeSet<u16>,
    /// The arguments of their containers.
    pub(super) arguments: Vec<String>,
}

/// Waits until this node may be upgraded.
pub(super) async fn wait_for_turn(cluster: &Cluster, node_name: &str) -> anyhow::Result<PreviousAgents> {
    let mut pods = api::mirror::<AgentPod>(cluster.api(api::POD, Some(cluster.namespace())), "", AGENTS);
    pods.wait_for(|mirror| mirror.objects.is_some()).await?;

    let mut previous: Vec<_> = all(&pods.borrow()).filter(|pod| pod.spec.node_name == node_name).cloned().collect();
    previous.sort_by(|a, b| a.order().cmp(&b.order()));
    let own = previous.pop().context("the API server lists no agent on this node")?;

    let max_surge = max_surge(&cluster.node_agents().await.unwrap_or_default());
    let unfinished = |pods: &Mirror<AgentPod>| unfinished_upgrade(pods, &own, max_surge);
    let pod = unfinished(&pods.borrow());
    if pod.is_some() {
        tracing::info!(pod, "waiting for the upgrade of another node");
        pods.wait_for(|pods| unfinished(pods).is_none()).await?;
    }

    let containers = previous.iter().flat_map(|pod| &pod.spec.containers);
    Ok(PreviousAgents {
        ports: previous.iter().flat_map(AgentPod::ports).collect(),
        admin_ports: previous.iter().filter_map(AgentPod::admin_port).collect(),
        arguments: containers.flat_map(|container| container.args.clone()).collect(),
    })
}

fn all(pods: &Mirror<AgentPod>) -> impl Iterator<Item = &AgentPod> {
    pods.objects.iter().flat_map(BTreeMap::values)
}

/// The number of nodes that the `DaemonSet` upgrades at a time.
fn max_surge(daemon_set: &Value) -> usize {
    let surge = &daemon_set["spec"]["updateStrategy"]["rollingUpdate"]["maxSurge"];
    let percent = surge.as_str().and_then(|text| text.strip_suffix('%')?.parse::<u64>().ok());
    let nodes = daemon_set["status"]["desiredNumberScheduled"].as_u64().unwrap_or(0);

    let count = percent.map(|percent| (nodes * percent).div_ceil(100)).or(surge.as_u64());
    count.and_then(|count| count.try_into().ok()).unwrap_or(1).max(1)
}

/// If `max_surge` earlier pods of this rollout have not finished their upgrade, returns the name of one. A node that is
/// off or broken does not count, because Kubernetes deletes its previous pod.
fn unfinished_upgrade(pods: &Mirror<AgentPod>, own: &AgentPod, max_surge: usize) -> Option<String> {
    let outdated =
        all(pods).filter(|pod| pod.revision() != own.revision() && pod.metadata.deletion_timestamp.is_none());
    let outdated_nodes: BTreeSet<_> = outdated.map(|pod| &pod.spec.node_name).collect();

    let earlier = all(pods).filter(|pod| pod.precedes(own));
    let mut unfinished = earlier.filter(|pod| outdated_nodes.contains(&pod.spec.node_name));
    unfinished.nth(max_surge - 1).map(|pod| pod.metadata.name.clone())
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct AgentPod {
    metadata: Metadata,
    spec: Spec,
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

    fn admin_port(&self) -> Option<u16> {
        let mut containers = self.spec.containers.iter();
        containers.find_map(|container| container.readiness_probe["httpGet"]["port"].as_u64()?.try_into().ok())
    }

    /// The ports that the agent may listen on: all numbers in its settings, because another version may name the settings
    /// differently.
    ///
    /// Asking the kernel for the owner of a port would need the host's `/proc`.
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
    readiness_probe: Value,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Variable {
    name: String,
    value: String,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, revision: &str) -> AgentPod {
        let metadata = json!({"name": name, "labels": {REVISION_LABEL: revision}});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"nodeName": "node1"}})).unwrap()
    }

    fn must_wait(others: &[&AgentPod], max_surge: usize) -> bool {
        let objects = others.iter().map(|&pod| ((String::new(), pod.metadata.name.clone()), pod.clone())).collect();
        let pods = Mirror { objects: Some(objects), error: None, revision: 0 };
        unfinished_upgrade(&pods, &pod("m", "new"), max_surge).is_some()
    }

    #[test]
    fn agent_waits_while_an_earlier_node_has_both_pods() {
        let old = pod("a", "old");
        let earlier = pod("b", "new");

        assert!(must_wait(&[&old, &earlier], 1));
        assert!(!must_wait(&[&earlier], 1));
        assert!(!must_wait(&[&old, &pod("z", "new")], 1));
    }

    #[test]
    fn max_surge_lets_several_nodes_upgrade_at_once() {
        let surge = |surge| {
            let spec = json!({"updateStrategy": {"rollingUpdate": {"maxSurge": surge}}});
            max_surge(&json!({"spec": spec, "status": {"desiredNumberScheduled": 1_010}}))
        };
        assert_eq!([json!(3), json!("2%"), json!(0), json!(null)].map(surge), [3, 21, 1, 1]);

        let old = pod("a", "old");
        let earlier = ["b", "c"].map(|name| pod(name, "new"));
        assert!(must_wait(&[&old, &earlier[0], &earlier[1]], 2));
        assert!(!must_wait(&[&old, &earlier[0], &earlier[1]], 3));
    }

    #[test]
    fn admin_port_is_that_of_the_readiness_probe() {
        let containers = json!([{}, {"readinessProbe": {"httpGet": {"host": "127.0.0.1", "port": 4191}}}]);
        let pod: AgentPod = serde_json::from_value(json!({"spec": {"containers": containers}})).unwrap();

        assert_eq!(pod.admin_port(), Some(4191));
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
