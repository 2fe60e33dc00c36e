//! The Job that follows an uninstall. It runs [`crate::cni::clean_node`] in a pod on each node, because an agent that
//! keeps crashing cannot remove its own rules.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use kube::api::{DynamicObject, PostParams};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::agent_pods::{AgentPods, AgentState, Status};
use crate::api::{self, Cluster};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Node {
    status: Status,
}

/// Runs `template` once on each ready node that it selects. Returns the nodes that are not ready.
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

    let mut started = BTreeMap::new();
    loop {
        let names = |is_ready: bool| -> Vec<String> {
            let nodes = nodes.borrow();
            let matching = nodes.objects.iter().flatten().filter(|(_, node)| node.status.is_ready() == is_ready);
            matching.map(|((_, name), _)| name.clone()).collect()
        };

        let ready = names(true);
        for node in &ready {
            if !started.contains_key(node) && agents.state_on(node) == AgentState::Absent {
                let mut pod = template.clone();
                pod.data["spec"]["nodeName"] = json!(node);
                let pod = pod_api.create(&PostParams::default(), &pod).await?;
                started.insert(node.clone(), (namespace.to_owned(), pod.metadata.name.unwrap_or_default()));
            }
        }

        let outcome_on = |node: &String| outcome(pods.borrow().objects.as_ref()?.get(started.get(node)?)?);
        if let Some(outcomes) = ready.iter().map(outcome_on).collect::<Option<Vec<_>>>() {
            let failures: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
            ensure!(failures.is_empty(), "{}", failures.join("; "));
            return Ok(names(false));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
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
