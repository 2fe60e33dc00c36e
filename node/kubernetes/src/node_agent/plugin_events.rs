//! Writes a warning event on each plugin policy that makes the calls of this node's pods need an Allow rule.

use std::collections::BTreeSet;

use kube::api::PostParams;
use serde_json::json;
use tokio::task::JoinSet;

use crate::api::{self, API_TIMEOUT, Cluster};
use crate::network_policy::plugin_policy::PluginPolicy;
use crate::plan::Plan;

const REASON: &str = "MeshCallsRestricted";

pub(super) struct PluginEvents {
    cluster: Cluster,
    node_name: String,
    /// The UIDs of the policies whose event is written, or being written.
    announced: BTreeSet<String>,
    /// A request returns the UID of its policy if it must be repeated.
    requests: JoinSet<Option<String>>,
}

impl PluginEvents {
    pub(super) fn new(cluster: Cluster, node_name: String) -> Self {
        Self { cluster, node_name, announced: BTreeSet::new(), requests: JoinSet::new() }
    }

    /// Starts the request for one event that is due, and does not wait for it.
    pub(super) fn on_tick(&mut self, policies: &[PluginPolicy], plan: &Plan) {
        while let Some(result) = self.requests.try_join_next() {
            if let Ok(Some(uid)) = result {
                self.announced.remove(&uid);
            }
        }
        if !self.requests.is_empty() {
            return;
        }

        let current: BTreeSet<_> = policies.iter().map(|policy| &policy.uid).collect();
        self.announced.retain(|uid| current.contains(uid));

        let mut unannounced = policies.iter().filter(|policy| !self.announced.contains(&policy.uid));
        if let Some(policy) = unannounced.find(|policy| plan.workloads.values().any(|pod| policy.affects(pod))) {
            self.announced.insert(policy.uid.clone());
            self.requests.spawn(write(self.cluster.clone(), self.node_name.clone(), policy.clone()));
        }
    }
}

/// Returns the policy's UID if the failure may pass soon.
async fn write(cluster: Cluster, node_name: String, policy: PluginPolicy) -> Option<String> {
    let message = format!("{}; {}", policy.effect(), policy.hint());
    let source = json!({"component": "starling-node", "host": node_name});
    let mut event = api::warning_event(&policy.reference(), REASON, &message, &source);
    // All nodes use the same name, so the policy gets only one event.
    event["metadata"] = json!({"name": format!("starling-{}", policy.uid)});
    let event = serde_json::from_value(event).ok()?;

    // Kubernetes keeps the events of cluster-wide objects in the namespace `default`.
    let events = cluster.api(api::EVENT, Some(policy.namespace.as_deref().unwrap_or("default")));
    match tokio::time::timeout(API_TIMEOUT, events.create(&PostParams::default(), &event)).await {
        Ok(Ok(_)) => None,
        Ok(Err(kube::Error::Api(status))) if status.code == 409 => None,
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 403 | 404 | 422) => {
            tracing::warn!(%policy, cause = %status.message, "cannot write the event about a plugin policy");
            None
        }
        // The watches report an API server that does not respond.
        Ok(Err(_)) | Err(_) => Some(policy.uid),
    }
}
