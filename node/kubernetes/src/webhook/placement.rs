//! Keeps labelled pods off a node until its agent is ready. A new node lacks the CNI plugin that would hold them back.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use super::nodes::NodeSelection;
use crate::agent_pods::{AgentPods, AgentState};
use crate::api::{self, Cluster};
use crate::objects::{INJECT, SIDECAR};

#[derive(Clone)]
pub(super) struct Placement {
    cluster: Cluster,
    pub(super) agents: AgentPods,
}

/// Reviews the scheduler's binding of a pod, or a new pod that names its node. After an error, the failure policy decides.
pub(super) async fn review(
    State(placement): State<Placement>,
    Json(review): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    let request = &review["request"];
    let mut response = Box::pin(placement.respond(request)).await.map_err(|error| {
        tracing::warn!(%error, "cannot tell whether a pod must wait for its node agent");
        StatusCode::SERVICE_UNAVAILABLE
    })?;

    response["uid"] = request["uid"].clone();
    Ok(Json(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})))
}

impl Placement {
    pub(super) async fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        Ok(Self { cluster: cluster.clone(), agents: AgentPods::watch(cluster).await? })
    }

    async fn respond(&self, request: &Value) -> anyhow::Result<Value> {
        let object = &request["object"];
        let binding_target = object["target"]["name"].as_str();
        let node = binding_target.or_else(|| object["spec"]["nodeName"].as_str()).unwrap_or_default();
        if node.is_empty() || !self.awaits_agent(node).await? {
            return Ok(json!({"allowed": true}));
        }

        let namespace = request["namespace"].as_str().unwrap_or_default();
        let pod = match binding_target {
            Some(_) => {
                self.cluster.api(api::POD, Some(namespace)).get(request["name"].as_str().unwrap_or_default()).await?
            }
            None => serde_json::from_value(object.clone())?,
        };
        if !needs_agent(&pod, &self.cluster.api(api::NAMESPACE, None).get(namespace).await?) {
            return Ok(json!({"allowed": true}));
        }

        // The scheduler and controllers try again. Nobody would create a bare pod again.
        let message = format!("the node {node} has no ready pod of the DaemonSet {}", api::DAEMON_SET_NAME);
        if binding_target.is_none() && pod.owner_references().is_empty() {
            return Ok(
                json!({"allowed": true, "warnings": [format!("{message}: this pod may start outside the mesh")]}),
            );
        }
        Ok(json!({"allowed": false, "status": {"code": 503, "message": message}}))
    }

    pub(super) async fn awaits_agent(&self, node: &str) -> anyhow::Result<bool> {
        match self.agents.state_on(node) {
            AgentState::Ready => Ok(false),
            AgentState::NotReady => Ok(true),
            AgentState::Absent => self.is_selected(node).await,
        }
    }

    /// Whether the `DaemonSet` should have a pod on this node. A node that has not registered yet may get one.
    async fn is_selected(&self, node: &str) -> anyhow::Result<bool> {
        let daemon_sets = self.cluster.api(api::DAEMON_SET, Some(self.cluster.namespace()));
        let Some(daemon_set) = daemon_sets.get_opt(api::DAEMON_SET_NAME).await? else { return Ok(false) };
        let selection: NodeSelection = serde_json::from_value(daemon_set.data["spec"]["template"]["spec"].clone())?;

        let Some(node) = self.cluster.api(api::NODE, None).get_opt(node).await? else { return Ok(true) };
        Ok(selection.selects(&serde_json::from_value(serde_json::to_value(node)?)?))
    }
}

fn needs_agent(pod: &DynamicObject, namespace: &DynamicObject) -> bool {
    let mode = pod.labels().get(INJECT).or_else(|| namespace.labels().get(INJECT));
    mode.is_some_and(|mode| mode == "enabled")
        && !pod.labels().contains_key(SIDECAR)
        && pod.data["spec"]["hostNetwork"] != true
}
