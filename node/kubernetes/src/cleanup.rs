//! The Job that follows an uninstall. It runs [`crate::cni::clean_node`] in a pod on each node, because an agent that
//! keeps crashing cannot remove its own rules.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kube::api::{DeleteParams, DynamicObject, PostParams};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::agent_pods::{AgentPods, AgentState, Status};
use crate::api::{self, Cluster};
use crate::controller;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for an agent's pod to disappear. A finalizer can keep it.
const AGENT_TIMEOUT: Duration = Duration::from_mins(1);
/// Shorter than the Job's deadline, so that the log names the remaining nodes.
const TIMEOUT: Duration = Duration::from_mins(3);

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Node {
    status: Status,
}

/// Runs `template` once on each node that it selects. Returns the nodes that are not ready: their pods stay, and run
/// when the node returns.
pub async fn run(template: &str) -> anyhow::Result<Vec<String>> {
    let template: DynamicObject = serde_json::from_str(template).context("the pod template")?;
    let cluster = Cluster::connect()?;
    let namespace = cluster.namespace();

    let daemon_set = cluster.api(api::DAEMON_SET, Some(namespace)).get_opt(api::DAEMON_SET_NAME).await?;
    let is_deleted = daemon_set.is_none_or(|found| found.metadata.deletion_timestamp.is_some());
    ensure!(is_deleted, "delete the DaemonSet {} first", api::DAEMON_SET_NAME);

    let pod_api = cluster.api(api::POD, Some(namespace));
    let pods = api::mirror::<Value>(pod_api.clone(), "", "");
    let agents = AgentPods::watch(&cluster).await?;
    let mut nodes = api::mirror::<Node>(cluster.api(api::NODE, None), "", &node_selector(&template));
    nodes.wait_for(|nodes| nodes.objects.is_some()).await?;

    let started = Instant::now();
    let mut created = BTreeMap::<String, (String, String)>::new();
    let mut finished = BTreeMap::new();
    loop {
        let readiness: Vec<_> = nodes
            .borrow()
            .objects
            .iter()
            .flatten()
            .map(|((_, name), node)| (name.clone(), node.status.is_ready()))
            .collect();
        let mut offline = Vec::new();
        let mut problems = Vec::new();

        for (node, is_ready) in readiness {
            if finished.contains_key(&node) {
                continue;
            }

            let Some(key) = created.get(&node) else {
                problems.push(format!("{node} has no cleanup pod"));
                if !is_ready || agents.state_on(&node) == AgentState::Absent || started.elapsed() > AGENT_TIMEOUT {
                    match create_pod(&pod_api, template.clone(), &node).await {
                        Ok(name) => {
                            created.insert(node, (namespace.to_owned(), name));
                        }
                        Err(error) => problems.push(error.to_string()),
                    }
                }
                continue;
            };

            let result = pods.borrow().objects.as_ref().and_then(|pods| outcome(pods.get(key)?));
            match result {
                Some(result) => {
                    // A finished pod that stays does no harm.
                    let _ = pod_api.delete(&key.1, &DeleteParams::default()).await;
                    finished.insert(node, result);
                }
                None if is_ready => problems.push(format!("{node} is not clean: see the pod {}", key.1)),
                None => offline.push(node),
            }
        }

        if problems.is_empty() || started.elapsed() > TIMEOUT {
            Box::pin(controller::report_uninstall(&cluster)).await;
            problems.extend(finished.into_values().filter_map(Result::err));
            ensure!(problems.is_empty(), "{}", problems.join("; "));
            return Ok(offline);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the pod's name.
async fn create_pod(api: &kube::Api<DynamicObject>, mut pod: DynamicObject, node: &str) -> kube::Result<String> {
    pod.data["spec"]["nodeName"] = json!(node);
    Ok(api.create(&PostParams::default(), &pod).await?.metadata.name.unwrap_or_default())
}

fn node_selector(pod: &DynamicObject) -> String {
    let labels = pod.data["spec"]["nodeSelector"].as_object().into_iter().flatten();
    let terms: Vec<_> = labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    terms.join(",")
}

/// `None` while the pod has not finished.
fn outcome(pod: &Value) -> Option<Result<(), String>> {
    let status = &pod["status"];
    match status["phase"].as_str()? {
        "Succeeded" => Some(Ok(())),
        "Failed" => {
            let log = status["containerStatuses"][0]["state"]["terminated"]["message"].as_str();
            let cause = log.or_else(|| status["message"].as_str()).unwrap_or("its pod has failed");
            Some(Err(format!("{} is not clean: {}", pod["spec"]["nodeName"].as_str()?, cause.trim())))
        }
        _ => None,
    }
}
