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

/// Compares the schemas of the Helm chart with the parsers.
#[cfg(test)]
mod schema_tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;

    const SCHEMAS: &str = include_str!("../../../deploy/kubernetes/chart/schemas.yaml");
    /// Resembles no key or value, so that the hint lists all known ones.
    const UNKNOWN: &str = "zzzzzzzz";

    /// A valid resource with an entry in each list of objects.
    fn example(kind: &str) -> Value {
        let from = json!([{"service": "front"}]);
        let to = json!([{"methods": ["GET"]}]);
        let spec = match kind {
            "AuthorizationPolicy" => json!({
                "services": ["orders"],
                "rules": [{"from": from, "to": to}],
                "tests": [{"from": "other", "expect": "denied"}],
            }),
            "Quota" => {
                let overrides = json!([{"values": ["front"], "requests": 2}]);
                let limit = json!({"requests": 1, "per": "day", "by": "caller", "from": from, "to": to, "overrides": overrides});
                json!({"service": "orders", "limits": [limit]})
            }
            _ => json!({"places": [{"host": "vm1"}]}),
        };

        let metadata = json!({"name": "orders", "namespace": "shop"});
        json!({"apiVersion": "starling.mesh/v1", "kind": kind, "metadata": metadata, "spec": spec})
    }

    /// The hints after `key` of the object at `pointer` is set to an unknown word.
    fn known_words(resource: &Value, pointer: &str, key: &str) -> BTreeSet<String> {
        let mut resource = resource.clone();
        resource.pointer_mut(pointer).unwrap()[key] = UNKNOWN.into();

        let hint = read_resource(resource).unwrap_err().remove(0).hint;
        let list = hint.trim_start_matches("known here: ").trim_start_matches("write ").replace(" or ", ", ");
        list.split(", ").map(str::to_owned).collect()
    }

    fn compare(resource: &Value, pointer: &str, schema: &Value) {
        let properties = schema["properties"].as_object().unwrap();
        let keys: BTreeSet<_> = properties.keys().cloned().collect();
        assert_eq!(known_words(resource, pointer, UNKNOWN), keys, "keys of {pointer}");

        for key in schema["required"].as_array().into_iter().flatten() {
            let mut without = resource.clone();
            without.pointer_mut(pointer).unwrap().as_object_mut().unwrap().remove(key.as_str().unwrap());
            assert!(read_resource(without).is_err(), "{key} of {pointer} is optional");
        }

        for (key, property) in properties {
            if let Some(values) = property.get("enum") {
                let values: BTreeSet<String> = serde_json::from_value(values.clone()).unwrap();
                assert_eq!(known_words(resource, pointer, key), values, "values of {pointer}/{key}");
            }
            if property["items"].get("properties").is_some() {
                compare(resource, &format!("{pointer}/{key}/0"), &property["items"]);
            }
        }
    }

    #[test]
    fn schemas_have_the_keys_and_values_of_the_parsers() {
        let schemas: Value = serde_saphyr::from_str(SCHEMAS).unwrap();

        for kind in ["AuthorizationPolicy", "Quota", "Home"] {
            read_resource(example(kind)).unwrap();
            compare(&example(kind), "/spec", &schemas[kind]);
        }
    }
}
