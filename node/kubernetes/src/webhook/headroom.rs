//! Holds back the second agent of a node that has no room for it. With its priority, it would preempt an application.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use kube::api::ListParams;
use serde_json::{Value, json};

use crate::api::{self, Cluster};

/// The suffixes of a quantity, each with its factor.
const SUFFIXES: [(&str, f64); 12] = [
    ("Ki", 1_024.0),
    ("Mi", 1_048_576.0),
    ("Gi", 1_073_741_824.0),
    ("Ti", 1_099_511_627_776.0),
    ("n", 1e-9),
    ("u", 1e-6),
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("", 1.0),
];

/// Reviews a new pod of the `DaemonSet`, whose controller tries again.
pub(super) async fn review(
    State(cluster): State<Cluster>,
    Json(review): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    let request = &review["request"];
    let problem = Box::pin(problem(&cluster, &request["object"])).await.map_err(|error| {
        tracing::warn!(%error, "cannot tell whether a node has room for its next agent");
        StatusCode::SERVICE_UNAVAILABLE
    })?;

    let response = match problem {
        None => json!({"uid": request["uid"], "allowed": true}),
        Some(message) => json!({"uid": request["uid"], "allowed": false, "status": {"code": 503, "message": message}}),
    };
    Ok(Json(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})))
}

async fn problem(cluster: &Cluster, agent: &Value) -> kube::Result<Option<String>> {
    let terms = &agent["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let Some(node) = terms["nodeSelectorTerms"][0]["matchFields"][0]["values"][0].as_str() else { return Ok(None) };

    let fields = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
    let pods = cluster.api(api::POD, None).list(&ListParams::default().fields(&fields).match_any()).await?;
    let has_agent = pods
        .iter()
        .filter(|pod| pod.metadata.namespace.as_deref() == Some(cluster.namespace()))
        .any(|pod| pod.metadata.owner_references.iter().flatten().any(|owner| owner.name == api::DAEMON_SET_NAME));
    if !has_agent {
        return Ok(None);
    }

    let allocatable = cluster.api(api::NODE, None).get(node).await?.data["status"]["allocatable"].take();
    let specs: Vec<_> = pods.iter().map(|pod| &pod.data["spec"]).chain([&agent["spec"]]).collect();
    Ok(shortage(&specs, &allocatable).map(|resource| {
        format!(
            "the node {node} lacks the {resource} for a second agent, so its old agent keeps serving: move a pod off the node, \
             or delete the old agent's pod, which resets its connections"
        )
    }))
}

/// The resource of which these pods together request more than the node has.
fn shortage(specs: &[&Value], allocatable: &Value) -> Option<&'static str> {
    ["cpu", "memory", "pods"].into_iter().find(|resource| {
        let requested: f64 =
            specs.iter().map(|spec| if *resource == "pods" { 1.0 } else { request(spec, resource) }).sum();
        // The tolerance is for rounding errors, and below the smallest request.
        quantity(&allocatable[resource]).is_some_and(|available| requested > available + 1e-4)
    })
}

/// The amount of a resource that a pod requests, as the scheduler counts it: init containers run one at a time, unless they
/// keep running.
fn request(spec: &Value, resource: &str) -> f64 {
    let of = |container: &Value| quantity(&container["resources"]["requests"][resource]);
    let containers = |key: &str| spec[key].as_array().into_iter().flatten();
    let keeps_running = |container: &&Value| container["restartPolicy"] == "Always";

    let running =
        containers("containers").chain(containers("initContainers").filter(keeps_running)).filter_map(of).sum();
    let of_containers = containers("initContainers").filter_map(of).fold(running, f64::max);
    of(spec).unwrap_or(of_containers) + quantity(&spec["overhead"][resource]).unwrap_or(0.0)
}

fn quantity(value: &Value) -> Option<f64> {
    let text = value.as_str()?;
    SUFFIXES.iter().find_map(|(suffix, factor)| Some(text.strip_suffix(suffix)?.parse::<f64>().ok()? * factor))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(cpu: &str, memory: &str) -> Value {
        json!({"resources": {"requests": {"cpu": cpu, "memory": memory}}})
    }

    #[test]
    fn second_agent_fits_exactly_or_names_the_missing_resource() {
        let application = json!({"containers": [container("1", "1G")], "initContainers": [container("1600m", "1Ki")]});
        let agent = json!({"containers": [container("200m", "96Mi"), {}]});
        let missing = |cpu, memory, pods| {
            shortage(&[&application, &agent, &agent], &json!({"cpu": cpu, "memory": memory, "pods": pods}))
        };

        assert_eq!(missing("2", "2Gi", "3"), None);
        assert_eq!(missing("1999m", "2Gi", "3"), Some("cpu"));
        assert_eq!(missing("2", "12e8", "3"), Some("memory"));
        assert_eq!(missing("2", "2Gi", "2"), Some("pods"));
    }
}
