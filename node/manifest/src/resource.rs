//! Reads a document as the Kubernetes API server returns it.

use jiff::Timestamp;
use serde_json::Value;
use starling_proto::Finding;

use crate::manifest::{Manifest, read_node};
use crate::normalize::without_nulls;
use crate::yaml;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Validates an object by the rules for files. Fails with all errors.
pub fn read_resource(mut object: Value) -> Result<Manifest, Vec<Finding>> {
    if let Some(spec) = spec_as_written(&object) {
        object["spec"] = spec;
    }

    let nodes = yaml::parse(&object.to_string());
    let nodes = nodes.map_err(|error| vec![Finding::error_at(error.key, error.cause, error.hint)])?;

    let mut errors = Vec::new();
    match nodes.first().and_then(|node| read_node(node, Timestamp::now(), &mut errors)) {
        Some(manifest) if errors.is_empty() => Ok(manifest),
        _ => Err(errors),
    }
}

/// The `spec` from kubectl's last-applied annotation, if it differs from the stored `spec` at most in keys without a value.
///
/// `kubectl apply` drops such keys, and a rule that has lost its `from` would allow every caller. Validation must see them.
fn spec_as_written(object: &Value) -> Option<Value> {
    let applied: Value = serde_json::from_str(object["metadata"]["annotations"][LAST_APPLIED].as_str()?).ok()?;
    let spec = applied.get("spec")?;
    (without_nulls(spec) == without_nulls(&object["spec"])).then(|| spec.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(rule: &Value) -> Value {
        json!({
            "apiVersion": "starling.mesh/v1",
            "kind": "AuthorizationPolicy",
            "metadata": {"name": "orders", "namespace": "shop", "uid": "1", "annotations": {"note": "a \u{2013} b"}},
            "spec": {"services": ["orders"], "rules": [rule]},
        })
    }

    #[test]
    fn resource_may_have_kubernetes_metadata_but_no_unknown_key() {
        assert!(read_resource(policy(&json!({"from": [{"service": "front"}]}))).unwrap().policy().is_some());

        let errors = read_resource(policy(&json!({"form": [{"service": "front"}]}))).unwrap_err();
        assert_eq!(errors[0].place, "spec.rules[0].form");
    }

    #[test]
    fn empty_key_that_kubectl_has_dropped_is_an_error() {
        let mut stored = policy(&json!({"to": [{"methods": ["GET"]}]}));
        let written = policy(&json!({"from": null, "to": [{"methods": ["GET"]}]}));
        stored["metadata"]["annotations"][LAST_APPLIED] = written.to_string().into();

        assert_eq!(read_resource(stored).unwrap_err()[0].place, "spec.rules[0].from");
    }
}
