//! Converts Linkerd's `HTTPRoute` with a Service as parent to that of Gateway API.

use serde_json::{Map, Value, json};
use starling_proto::Finding;
use starling_routes::{ANNOTATION_PREFIX, GATEWAY_API_GROUP, HTTP_ROUTE};

use crate::manifest::Manifest;
use crate::normalize::without_nulls;

const GROUP: &str = "policy.linkerd.io/";

/// A route of Linkerd that decides where requests go.
#[derive(Debug)]
pub struct LinkerdRoute(Value);

impl LinkerdRoute {
    /// The routes in a manifest or a list. Skips routes with only `Server` parents: they belong to a policy.
    pub fn all_in(manifest: &Value) -> Vec<Self> {
        if let Some(items) = manifest["items"].as_array() {
            return items.iter().flat_map(Self::all_in).collect();
        }

        let is_of_linkerd = manifest["apiVersion"].as_str().is_some_and(|version| version.starts_with(GROUP));
        let route = Self(without_nulls(manifest));
        if is_of_linkerd && manifest["kind"] == HTTP_ROUTE && !route.parents().is_empty() {
            vec![route]
        } else {
            Vec::new()
        }
    }

    /// Kind, namespace and name.
    pub fn name(&self) -> String {
        format!("{HTTP_ROUTE} {}/{}", self.namespace(), self.0["metadata"]["name"].as_str().unwrap_or_default())
    }

    fn namespace(&self) -> &str {
        self.0["metadata"]["namespace"].as_str().unwrap_or("default")
    }

    fn parents(&self) -> Vec<&Value> {
        let all = self.0["spec"]["parentRefs"].as_array().into_iter().flatten();
        all.filter(|parent| parent["kind"] == "Service").collect()
    }

    fn annotations(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.0["metadata"]["annotations"].as_object().into_iter().flatten()
    }

    /// Linkerd's annotations, such as those for retries, which the result lacks.
    pub fn dropped_annotations(&self) -> impl Iterator<Item = &String> {
        self.annotations().map(|(key, _)| key).filter(|key| key.contains("linkerd.io/"))
    }

    /// The valid document for `starling apply`.
    pub fn convert(&self) -> Result<Value, Finding> {
        let mut parents: Vec<Value> = self.parents().into_iter().cloned().collect();
        for parent in &mut parents {
            parent["group"] = json!("");
        }

        let mut spec = self.0["spec"].clone();
        if spec["rules"].as_array().is_none_or(Vec::is_empty) {
            spec["rules"] = json!([{}]);
        }
        for (index, rule) in spec["rules"].as_array_mut().into_iter().flatten().enumerate() {
            add_default_backend(rule, &parents)
                .map_err(|cause| Finding::error_at(format!("spec.rules[{index}]"), cause, "write backendRefs"))?;
        }
        spec["parentRefs"] = json!(parents);

        let mut metadata = json!({ "name": self.0["metadata"]["name"], "namespace": self.namespace() });
        if let Some(created) = self.0["metadata"].get("creationTimestamp") {
            metadata["creationTimestamp"] = created.clone();
        }

        let own = self.annotations().filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
        let own: Map<_, _> = own.map(|(key, value)| (key.clone(), value.clone())).collect();
        if !own.is_empty() {
            metadata["annotations"] = own.into();
        }

        let api_version = format!("{GATEWAY_API_GROUP}/v1");
        let document = json!({ "apiVersion": api_version, "kind": HTTP_ROUTE, "metadata": metadata, "spec": spec });
        Manifest::of_value(&document)?;
        Ok(document)
    }
}

/// Makes the parent the backend of a rule that has none. Linkerd sends such requests to the parent, but Gateway API fails
/// them.
fn add_default_backend(rule: &mut Value, parents: &[Value]) -> Result<(), &'static str> {
    let has_backends = rule["backendRefs"].as_array().is_some_and(|backends| !backends.is_empty());
    let redirects = rule["filters"].as_array().into_iter().flatten().any(|filter| filter["type"] == "RequestRedirect");
    if has_backends || redirects || !rule.is_object() {
        return Ok(());
    }

    let [parent] = parents else { return Err("it has no backend, and the route has several parents") };
    let port = parent.get("port").ok_or("it has no backend, and the parent names no port")?;
    let mut backend = json!({ "name": parent["name"], "port": port });
    if let Some(namespace) = parent.get("namespace") {
        backend["namespace"] = namespace.clone();
    }
    rule["backendRefs"] = json!([backend]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(parent: &Value) -> Vec<LinkerdRoute> {
        let spec = json!({ "parentRefs": [parent], "rules": [{ "timeouts": { "request": "2s" } }] });
        let metadata = json!({ "name": "slow", "annotations": { "retry.linkerd.io/http": "5xx" } });
        let route = json!({ "apiVersion": "policy.linkerd.io/v1beta3", "kind": "HTTPRoute", "metadata": metadata, "spec": spec });
        LinkerdRoute::all_in(&json!({ "kind": "List", "items": [route] }))
    }

    #[test]
    fn rule_without_backends_leads_to_the_parent() {
        let route = &routes(&json!({ "group": "core", "kind": "Service", "name": "orders", "port": 80 }))[0];

        assert_eq!(
            route.convert().unwrap()["spec"]["rules"][0]["backendRefs"],
            json!([{ "name": "orders", "port": 80 }])
        );
        assert_eq!(route.dropped_annotations().collect::<Vec<_>>(), ["retry.linkerd.io/http"]);
    }

    #[test]
    fn route_of_a_server_or_without_a_port_is_not_converted() {
        assert!(routes(&json!({ "kind": "Server", "name": "orders" })).is_empty());
        assert!(routes(&json!({ "kind": "Service", "name": "orders" }))[0].convert().is_err());
    }
}
