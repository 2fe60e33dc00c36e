//! Keeps labelled pods off a node until its agent is ready. A new node lacks the CNI plugin that would hold them back.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use crate::agent_pods::{AgentPods, AgentState};
use crate::api::{self, Cluster};
use crate::objects::{INJECT, SIDECAR};

/// An older node without a pod of the agent is not selected by its `DaemonSet`.
const NEW_NODE_AGE: SignedDuration = SignedDuration::from_mins(1);

#[derive(Clone)]
pub(super) struct Placement {
    cluster: Cluster,
    agents: AgentPods,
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

    async fn awaits_agent(&self, node: &str) -> kube::Result<bool> {
        match self.agents.state_on(node) {
            AgentState::Ready => Ok(false),
            AgentState::NotReady => Ok(true),
            AgentState::Absent => {
                let node = self.cluster.api(api::NODE, None).get_opt(node).await?;
                let created = node.and_then(|node| node.metadata.creation_timestamp);
                Ok(created.is_none_or(|created| Timestamp::now().duration_since(created.0) < NEW_NODE_AGE))
            }
        }
    }
}

fn needs_agent(pod: &DynamicObject, namespace: &DynamicObject) -> bool {
    let mode = pod.labels().get(INJECT).or_else(|| namespace.labels().get(INJECT));
    mode.is_some_and(|mode| mode == "enabled")
        && !pod.labels().contains_key(SIDECAR)
        && pod.data["spec"]["hostNetwork"] != true
}
