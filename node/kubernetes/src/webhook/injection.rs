//! Adds the sidecar to a pod that is being created.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kube::ResourceExt;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::ingress::IngressSource;
use crate::api::{self, Cluster, Mirror, in_namespace};
use crate::objects::Service;
use crate::sidecar::{Destination, Sidecar, is_injected};

/// `OpenShift` gives each pod this annotation before it calls the webhooks.
const OPENSHIFT_CONSTRAINT: &str = "openshift.io/scc";
/// Annotation of a namespace: the users that its pods may have, as `FIRST/COUNT` or `FIRST-LAST`.
const OPENSHIFT_USERS: &str = "openshift.io/sa.scc.uid-range";

pub(super) struct Injector {
    pub(super) cluster: Cluster,
    pub(super) sidecar: Sidecar,
    pub(super) services: watch::Receiver<Mirror<Service>>,
    pub(super) ingress: IngressSource,
}

pub(super) async fn review(State(injector): State<Arc<Injector>>, Json(review): Json<Value>) -> Json<Value> {
    let request = &review["request"];
    let namespace = request["namespace"].as_str().unwrap_or_default();
    let user = Box::pin(injector.required_user(namespace, &request["object"])).await;

    let mut response = injector.respond(namespace, request["object"].clone(), user);
    response["uid"] = request["uid"].clone();
    Json(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}))
}

impl Injector {
    async fn required_user(&self, namespace: &str, pod: &Value) -> Option<u32> {
        pod["metadata"]["annotations"].get(OPENSHIFT_CONSTRAINT)?;
        let namespace = self.cluster.api(api::NAMESPACE, None).get(namespace).await.ok()?;
        unused_user(namespace.annotations().get(OPENSHIFT_USERS)?, pod)
    }

    /// Returns the admission response, with the patch that adds the sidecar. A pod with wrong annotations is refused, so that
    /// its controller shows the cause.
    fn respond(&self, namespace: &str, mut pod: Value, user: Option<u32>) -> Value {
        if is_injected(&pod) {
            return json!({"allowed": true});
        }

        let enforced_rules = self.ingress.enforced_rules();
        let destination = Destination {
            namespace,
            has_claims: false,
            user,
            rules_key: Some(self.ingress.public_key()),
            enforced_rules: enforced_rules.as_deref(),
        };

        let services = self.services.borrow();
        let neighbors = services.objects.iter().flat_map(|services| in_namespace(services, namespace));
        let warnings = match self.sidecar.inject(&mut pod, &destination, neighbors) {
            Ok(warnings) => warnings,
            Err(cause) => return json!({"allowed": false, "status": {"code": 400, "message": cause}}),
        };
        for warning in &warnings {
            tracing::warn!(namespace, "{warning}");
        }

        let patch = ["metadata", "spec"].map(|key| json!({"op": "add", "path": format!("/{key}"), "value": pod[key]}));
        let patch = BASE64_STANDARD.encode(json!(patch).to_string());
        json!({"allowed": true, "patchType": "JSONPatch", "patch": patch, "warnings": warnings})
    }
}

/// The last user of a range that no container has. The capture rules exempt the sidecar by its user.
fn unused_user(range: &str, pod: &Value) -> Option<u32> {
    let (first, rest) = range.split_once(['/', '-'])?;
    let first: u32 = first.parse().ok()?;
    let rest: u32 = rest.parse().ok()?;
    let last = if range.contains('/') { first.checked_add(rest.checked_sub(1)?)? } else { rest };

    let spec = &pod["spec"];
    let containers = ["containers", "initContainers"].into_iter().filter_map(|key| spec[key].as_array()).flatten();
    let used: Vec<_> =
        containers.chain([spec]).filter_map(|part| part["securityContext"]["runAsUser"].as_u64()).collect();
    (first..=last).rev().find(|user| !used.contains(&u64::from(*user)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_in_the_range_of_the_namespace_and_not_in_use() {
        let pod = json!({"spec": {"containers": [{"securityContext": {"runAsUser": 1_000_629_999}}]}});
        assert_eq!(unused_user("1000620000/10000", &pod), Some(1_000_629_998));
        assert_eq!(unused_user("1000-1999", &pod), Some(1999));

        for range in ["", "1000/0", "4294967295/2", "a/b"] {
            assert_eq!(unused_user(range, &pod), None, "{range}");
        }
    }
}
