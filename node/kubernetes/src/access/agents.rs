//! Finds the pods that run an agent, and ranks them.

use std::collections::BTreeSet;
use std::fmt;

use kube::api::ListParams;
use serde_json::Value;
use starling_admin::{TunnelError, TunnelErrorKind};

use super::api_server::ApiServer;
use crate::objects::SIDECAR;

const CHART_AGENTS: &str = "app.kubernetes.io/name=starling,app.kubernetes.io/component in (node,enroller,link)";
/// Maximum number of pods that a hint draws on.
const MAX_HINTED_PODS: u32 = 10;

/// In the order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AgentKind {
    NodeAgent,
    Enroller,
    LinkGateway,
    Sidecar,
}

#[derive(Debug, Clone)]
pub(super) struct AgentPod {
    kind: AgentKind,
    namespace: String,
    pub(super) pod: String,
    pub(super) container: &'static str,
    node: String,
    /// RFC 3339 in UTC, which sorts as text.
    created: String,
    is_running: bool,
    is_ready: bool,
    pub(super) seeds: Vec<String>,
}

impl AgentPod {
    fn read(pod: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let metadata = &pod["metadata"];
        let sidecar_label = &metadata["labels"][SIDECAR];
        let (kind, container) = if *sidecar_label == "link" {
            (AgentKind::LinkGateway, "link")
        } else if sidecar_label.is_string() {
            (AgentKind::Sidecar, "starling")
        } else if metadata["labels"]["app.kubernetes.io/component"] == "node" {
            (AgentKind::NodeAgent, "agent")
        } else {
            (AgentKind::Enroller, "enroller")
        };

        let is_sidecar = kind == AgentKind::Sidecar;
        let spec = entry(&pod["spec"][if is_sidecar { "initContainers" } else { "containers" }], "name", container);
        let statuses = &pod["status"][if is_sidecar { "initContainerStatuses" } else { "containerStatuses" }];
        let status = entry(statuses, "name", container);
        let seeds = text(&entry(&spec["env"], "name", "STARLING_MESH_SEEDS")["value"]);

        // Only the pod's condition shows a lost node. That of a pod with a sidecar also depends on its application.
        let is_pod_ready = is_sidecar || entry(&pod["status"]["conditions"], "type", "Ready")["status"] == "True";
        Self {
            kind,
            namespace: text(&metadata["namespace"]),
            pod: text(&metadata["name"]),
            container,
            node: text(&pod["spec"]["nodeName"]),
            created: text(&metadata["creationTimestamp"]),
            is_running: status["state"]["running"].is_object(),
            is_ready: is_pod_ready && status["ready"] == true && metadata["deletionTimestamp"].is_null(),
            seeds: seeds.split_terminator(',').map(str::to_owned).collect(),
        }
    }

    /// The name that stays the same when the pod is replaced: the node's name for a node agent, and otherwise the pod's name.
    pub(super) fn name(&self) -> &str {
        if self.kind == AgentKind::NodeAgent { &self.node } else { &self.pod }
    }

    fn is_named(&self, name: &str) -> bool {
        self.name() == name || self.pod == name
    }
}

impl fmt::Display for AgentPod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pod {}/{} on {}", self.namespace, self.pod, self.node)
    }
}

/// The entry of a list with this value in the field `key`, or null.
fn entry<'v>(list: &'v Value, key: &str, value: &str) -> &'v Value {
    list.as_array().and_then(|list| list.iter().find(|entry| entry[key] == value)).unwrap_or(&Value::Null)
}

/// Returns at least one agent, the best first. `name` is the name of a node or a pod.
pub(super) async fn find(server: &ApiServer, name: Option<&str>) -> Result<Vec<AgentPod>, TunnelError> {
    for labels in [CHART_AGENTS, SIDECAR] {
        let pods = server.pods(Some(&server.namespace), &ListParams::default().labels(labels)).await?;
        if !pods.is_empty() {
            return rank(pods.iter().map(AgentPod::read).collect(), name);
        }
    }

    Err(no_installation(server).await)
}

/// Returns the usable agents, best first: the running ones with this `name`, or else the ready ones of the best kind.
/// `agents` must not be empty.
fn rank(mut agents: Vec<AgentPod>, name: Option<&str>) -> Result<Vec<AgentPod>, TunnelError> {
    // During a rollout, the newest pod has the new version and will stay.
    agents.sort_by(|a, b| a.kind.cmp(&b.kind).then_with(|| b.created.cmp(&a.created)));
    let AgentPod { kind, namespace, .. } = agents[0].clone();
    let names = listed(agents.iter().map(AgentPod::name).take(MAX_HINTED_PODS as usize));

    let Some(name) = name else {
        // No other kind stands in: `check` of an enroller would pass while all node agents are down.
        agents.retain(|agent| agent.kind == kind && agent.is_ready);
        if agents.is_empty() {
            let hint =
                format!("the logs of the pods show why; --kube-node reaches any agent that runs, such as {names}");
            return Err(
                TunnelErrorKind::Unreachable.error(format!("no agent in the namespace {namespace} is ready"), hint)
            );
        }
        return Ok(agents);
    };

    agents.retain(|agent| agent.is_named(name));
    if agents.is_empty() {
        let message = format!("the namespace {namespace} has no agent on a node or in a pod called '{name}'");
        return Err(TunnelErrorKind::NotFound.error(message, format!("name one such as {names}")));
    }

    agents.retain(|agent| agent.is_running);
    if agents.is_empty() {
        let message = format!("the agent of {name} is not running");
        return Err(TunnelErrorKind::Unreachable.error(message, "the events and the log of its pod show why"));
    }
    Ok(agents)
}

/// The error for a namespace without agents. Other namespaces are only suggested, because anyone who may create a pod can
/// give it the labels of an agent.
async fn no_installation(server: &ApiServer) -> TunnelError {
    let mut hint =
        "name the namespace of the Helm release, or of pods with a sidecar, with --kube-namespace".to_owned();
    for labels in [CHART_AGENTS, SIDECAR] {
        let query = ListParams::default().labels(labels).limit(MAX_HINTED_PODS);
        let pods = server.pods(None, &query).await.unwrap_or_default();
        if !pods.is_empty() {
            hint.push_str("; found: ");
            hint.push_str(&listed(pods.iter().filter_map(|pod| pod["metadata"]["namespace"].as_str())));
            break;
        }
    }

    let message =
        format!("no agent is installed in the namespace {} (context {})", server.namespace, server.context_name());
    TunnelErrorKind::Unreachable.error(message, hint)
}

fn listed<'n>(names: impl Iterator<Item = &'n str>) -> String {
    Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn agent(component: &str, name: &str, node: &str, minute: u8, ready: &str) -> AgentPod {
        let container = if component == "node" { "agent" } else { component };
        AgentPod::read(&json!({
            "metadata": {
                "name": name,
                "labels": {"app.kubernetes.io/component": component},
                "creationTimestamp": format!("2026-01-01T00:{minute:02}:00Z"),
            },
            "spec": {"nodeName": node},
            "status": {
                "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{"name": container, "ready": true, "state": {"running": {}}}],
            },
        }))
    }

    fn ranked(agents: &[AgentPod], name: Option<&str>) -> Result<Vec<String>, TunnelErrorKind> {
        let agents = rank(agents.to_vec(), name).map_err(|error| error.kind)?;
        Ok(agents.into_iter().map(|agent| agent.pod).collect())
    }

    #[test]
    fn newest_ready_node_agent_comes_first_unless_a_node_is_named() {
        let agents = [
            agent("node", "old", "node1", 1, "True"),
            agent("node", "new", "node2", 2, "True"),
            agent("node", "starting", "node1", 3, "False"),
            agent("enroller", "enroller-0", "node1", 4, "True"),
        ];

        assert_eq!(ranked(&agents, None).unwrap(), ["new", "old"]);
        assert_eq!(ranked(&agents, Some("node1")).unwrap(), ["starting", "old"]);
        assert_eq!(ranked(&agents, Some("node3")), Err(TunnelErrorKind::NotFound));
    }

    #[test]
    fn enroller_does_not_hide_failed_node_agents() {
        let agents =
            [agent("node", "failed", "node1", 1, "False"), agent("enroller", "enroller-0", "node1", 2, "True")];

        assert_eq!(ranked(&agents, None), Err(TunnelErrorKind::Unreachable));
        assert_eq!(ranked(&agents, Some("enroller-0")).unwrap(), ["enroller-0"]);
        assert_eq!(ranked(&agents[1..], None).unwrap(), ["enroller-0"]);
    }
}
