//! Rewrites a user's `spec` before it is signed, into the form that nodes of all versions read.

use serde_json::Value;
use starling_documents::LINK_KIND;
use starling_proto::duration;
use starling_routes::{FAULT_KIND, Fault, GATEWAY_API_GROUP, GRPC_ROUTE, HTTP_ROUTE};

/// Returns the `spec` in the form to sign. Leaves invalid values as they are, for validation to report.
pub(crate) fn normalize(kind: &str, spec: &Value) -> Value {
    match kind {
        FAULT_KIND => {
            let mut spec = without_nulls(spec);
            Fault::unquote(&mut spec);
            rewrite_durations(&mut spec, &["/for", "/delay/by", "/delay/jitter"]);
            spec
        }
        HTTP_ROUTE | GRPC_ROUTE => {
            let mut spec = without_nulls(spec);
            // The API server fills in this group where a file has none.
            for parent in spec.get_mut("parentRefs").and_then(Value::as_array_mut).into_iter().flatten() {
                if parent["kind"] == "Service" && parent["group"] == GATEWAY_API_GROUP {
                    parent["group"] = "".into();
                }
            }

            for rule in spec.get_mut("rules").and_then(Value::as_array_mut).into_iter().flatten() {
                rewrite_durations(rule, &["/timeouts/request", "/timeouts/backendRequest", "/retry/backoff"]);

                for matcher in rule.get_mut("matches").and_then(Value::as_array_mut).into_iter().flatten() {
                    if let Some(headers) = matcher.get_mut("headers").and_then(Value::as_array_mut) {
                        drop_equivalent_headers(headers);
                    }
                }
            }
            spec
        }
        LINK_KIND => without_nulls(spec),
        _ => spec.clone(),
    }
}

/// Keeps the first of the header names that differ only in case, as Gateway API does. Equal names stay, for validation to
/// report.
fn drop_equivalent_headers(headers: &mut Vec<Value>) {
    let mut names: Vec<String> = Vec::new();
    headers.retain(|header| {
        let Some(name) = header["name"].as_str() else { return true };
        let is_equivalent = names.iter().any(|earlier| earlier != name && earlier.eq_ignore_ascii_case(name));
        if !is_equivalent {
            names.push(name.to_owned());
        }
        !is_equivalent
    });
}

fn rewrite_durations(value: &mut Value, pointers: &[&str]) {
    for pointer in pointers {
        if let Some(Value::String(text)) = value.pointer_mut(pointer)
            && let Some(rewritten) = duration::to_gateway_api(text)
        {
            *text = rewritten;
        }
    }
}

/// Removes all keys whose value is `null`, at any depth. Kubernetes treats them as missing.
pub(crate) fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, field)| !field.is_null())
            .map(|(key, field)| (key.clone(), without_nulls(field)))
            .collect(),
        Value::Array(entries) => entries.iter().map(without_nulls).collect(),
        _ => value.clone(),
    }
}
