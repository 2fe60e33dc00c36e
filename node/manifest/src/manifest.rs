//! A document as administrators write it, and its validation.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};
use starling_documents::{
    DocumentName, HOME_KIND, HomeDocument, LINK_KIND, MESH_KIND, MeshLink, PublicKey, REVOCATION_KIND, Refusal,
    RefusalKind, Store, TRIAL_KIND,
};
use starling_policy::{AuthorizationPolicy, Effect, KIND, key_hint};
use starling_proto::{Finding, Home, ServiceName};
use starling_quota::{QUOTA_KIND, Quota, QuotaBody};
use starling_routes::{
    ANNOTATION_PREFIX, FAULT_KIND, Fault, FaultBody, GATEWAY_API_GROUP, GRPC_ROUTE, HTTP_ROUTE, Rights, Route,
    RouteBody,
};

use crate::file::{format_error, read_yaml, refusal, sanitize_lines, shown_name};
use crate::normalize::normalize;
use crate::yaml::{FileError, Node, look_alike};

/// The `apiVersion` of the kinds that Starling defines.
pub const API_VERSION: &str = "starling/v1";
/// The `apiVersion` of policies, quotas and homes in Kubernetes, where a group needs a dot.
const RESOURCE_API_VERSION: &str = "starling.mesh/v1";
/// Annotation of a Kubernetes resource: the revision that it may replace, as `apply --force` would.
pub const REPLACE_REVISION: &str = "starling.mesh/replace-revision";
/// The kinds that Starling defines and that files may contain.
const OWN_KINDS: [&str; 6] = [KIND, REVOCATION_KIND, FAULT_KIND, QUOTA_KIND, LINK_KIND, HOME_KIND];
/// The top-level keys of a document. `status` is what `starling get` adds; it is ignored.
const KEYS: [&str; 5] = ["apiVersion", "kind", "metadata", "spec", "status"];

/// The documents of some files.
#[derive(Debug, Default)]
pub struct Input {
    /// In the order of the files.
    pub manifests: Vec<Manifest>,
    /// Kinds of the documents that `starling get all` prints, and that only other commands change.
    pub skipped: Vec<&'static str>,
}

/// A document as administrators write it.
#[derive(Debug, Clone)]
pub struct Manifest {
    kind: String,
    metadata: Metadata,
    /// The `spec` key.
    pub spec: Value,
    content: Content,
    /// Name and content of its file, for messages. `None`: a command has made it.
    source: Option<(String, Node)>,
}

#[derive(Debug, Clone)]
enum Content {
    Policy(AuthorizationPolicy),
    /// A route, with its `metadata.creationTimestamp` if the file has one.
    Route(RouteBody, Option<Timestamp>),
    Fault(Arc<Fault>),
    /// A quota, with a random secret that is used only if the mesh does not have the quota yet.
    Quota(Quota, [u8; 16]),
    Link(MeshLink),
    Home(HomeDocument),
    /// A revocation, or a fault, quota, link or home whose `spec` is invalid.
    Other,
}

/// The `metadata` key of a document.
#[derive(Debug, Clone, Serialize)]
pub struct Metadata {
    /// Unique within its kind and namespace.
    pub name: String,
    /// Empty if the file names none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
}

impl Manifest {
    /// The document's name in the mesh. A missing namespace is `default` for the kinds that have one.
    pub fn document_name(&self) -> DocumentName {
        let Metadata { name, namespace } = self.metadata.clone();

        // A fault of network links (`between`) belongs to no namespace.
        let is_of_links = self.kind == FAULT_KIND && self.spec.get("between").is_some();
        let namespace = if namespace.is_empty() && has_namespace(&self.kind) && !is_of_links {
            "default".to_owned()
        } else {
            namespace
        };
        DocumentName { kind: self.kind.clone(), namespace, name }
    }

    /// The policy in it; `None` if it is of another kind.
    pub const fn policy(&self) -> Option<&AuthorizationPolicy> {
        if let Content::Policy(policy) = &self.content { Some(policy) } else { None }
    }

    /// The fault in it; `None` if it is of another kind.
    pub fn fault(&self) -> Option<&Arc<Fault>> {
        if let Content::Fault(fault) = &self.content { Some(fault) } else { None }
    }

    /// The link in it; `None` if it is of another kind.
    pub const fn link(&self) -> Option<&MeshLink> {
        if let Content::Link(link) = &self.content { Some(link) } else { None }
    }

    /// The home in it; `None` if it is of another kind.
    pub const fn home(&self) -> Option<&HomeDocument> {
        if let Content::Home(home) = &self.content { Some(home) } else { None }
    }

    /// Replaces the home in it. A document of another kind stays as it is.
    #[must_use]
    pub fn with_home(mut self, home: Home) -> Self {
        if let Content::Home(document) = &mut self.content {
            document.home = home;
            self.spec = document.spec();
        }
        self
    }

    /// The quota in it; `None` if it is of another kind.
    pub const fn quota(&self) -> Option<&Quota> {
        if let Content::Quota(quota, _) = &self.content { Some(quota) } else { None }
    }

    /// The route in it, as nodes will read it if `signer` signs it; `None` if it is of another kind.
    pub fn route(&self, present: &Store, signer: Option<PublicKey>) -> Option<Arc<Route>> {
        let name = self.document_name();
        let rights = signer.map_or(Rights::Owner, |signer| Rights::of(present, signer));
        Route::read(&name, &self.route_body(present)?, rights, None).ok().map(Arc::new)
    }

    /// The body of the version in the mesh, or of its trial.
    fn present_body(&self, present: &Store) -> Option<Value> {
        let name = self.document_name();
        present.ordinary(&name).value().or_else(|| present.trial_of(&name)?.trial.content)
    }

    /// The body of a route; `None` for other kinds.
    ///
    /// The creation time is that of the file, else that of the version in the mesh or of its trial, else the time of
    /// reading.
    fn route_body(&self, present: &Store) -> Option<RouteBody> {
        let Content::Route(body, created) = &self.content else { return None };
        let created = created.or_else(|| self.present_body(present)?["created"].as_str()?.parse().ok());
        Some(RouteBody { created: created.unwrap_or(body.created), ..body.clone() })
    }

    /// The body to sign for this document. For a fault, the duration counts from this call.
    pub fn body(&self, present: &Store) -> Value {
        if let Some(fault) = self.fault() {
            let until = fault.duration.and_then(|time| (Timestamp::now() + time).as_millisecond().try_into().ok());
            return json!(FaultBody { api_version: API_VERSION.to_owned(), until, spec: self.spec.clone() });
        }

        if let Content::Quota(_, new_secret) = &self.content {
            // With another secret, all counts would begin anew.
            let before = self.present_body(present).and_then(|body| serde_json::from_value::<QuotaBody>(body).ok());
            let secret = before.map_or(*new_secret, |body| body.secret);
            return json!(QuotaBody { api_version: API_VERSION.to_owned(), secret, spec: self.spec.clone() });
        }

        if let Some(home) = self.home() {
            // Equal homes get equal bodies, whatever the order and spelling of their places.
            return home.spec();
        }

        self.route_body(present).map_or_else(|| self.spec.clone(), |body| json!(body))
    }

    /// Validates a document that a command has made.
    pub fn of_value(value: &Value) -> Result<Self, Finding> {
        let mut errors = Vec::new();
        match read_value(value, Timestamp::now(), &mut errors) {
            Some(manifest) if errors.is_empty() => Ok(manifest),
            _ => Err(errors.swap_remove(0)),
        }
    }

    /// Formats a message about a key, with its file and line.
    pub fn describe(&self, key: &str, cause: &str, hint: &str) -> String {
        let (file, line) = match &self.source {
            Some((file, node)) => (file.clone(), node.line_of(key)),
            None => (self.document_name().to_string(), 0),
        };
        let error = FileError { line, key: key.to_owned(), cause: cause.to_owned(), hint: hint.to_owned() };
        sanitize_lines(&format_error(&file, &error))
    }

    /// Values that are valid but suspicious.
    pub fn warnings(&self) -> Vec<Finding> {
        match &self.content {
            Content::Policy(policy) => policy
                .problems()
                .iter()
                .map(|problem| Finding::warning_at(&problem.key, &problem.cause, &problem.hint))
                .collect(),
            Content::Quota(quota, _) => quota.warnings.clone(),
            Content::Route(body, _) => {
                Route::read(&self.document_name(), body, Rights::Owner, None).map_or_default(|route| route.warnings)
            }
            Content::Fault(_) | Content::Link(_) | Content::Home(_) | Content::Other => Vec::new(),
        }
    }
}

/// Whether documents of this kind have a namespace.
pub fn has_namespace(kind: &str) -> bool {
    [KIND, HTTP_ROUTE, GRPC_ROUTE, FAULT_KIND, QUOTA_KIND, HOME_KIND].contains(&kind)
}

/// Whether a source can adopt and prune documents of this kind.
pub fn has_source(kind: &str) -> bool {
    has_namespace(kind) || kind == LINK_KIND
}

/// A signed document as administrators write it.
pub fn to_manifest(name: &DocumentName, body: &Value) -> Value {
    let mut manifest =
        json!({ "apiVersion": API_VERSION, "kind": name.kind, "metadata": { "name": name.name }, "spec": body });
    if !name.namespace.is_empty() {
        manifest["metadata"]["namespace"] = json!(name.namespace);
    }

    if [HTTP_ROUTE, GRPC_ROUTE, FAULT_KIND, QUOTA_KIND].contains(&&*name.kind) {
        manifest["apiVersion"] = body["apiVersion"].clone();
        manifest["spec"] = body["spec"].clone();
        for (key, value) in [("creationTimestamp", &body["created"]), ("annotations", &body["annotations"])] {
            if !value.is_null() && *value != json!({}) {
                manifest["metadata"][key] = value.clone();
            }
        }
    }
    manifest
}

/// Reads all documents of a file, or fails with all its errors.
///
/// `places` maps each document name that has been read to its file, to detect duplicates. This call adds to it.
pub(crate) fn read<'f>(file: &'f Path, places: &mut BTreeMap<DocumentName, &'f Path>) -> Result<Input, Refusal> {
    let mut manifests = Vec::new();
    let mut skipped = Vec::new();
    let mut errors = Vec::new();
    let now = Timestamp::now();

    let nodes: Vec<Node> = read_yaml(file)?.into_iter().flat_map(Node::into_items).collect();
    let is_list = nodes.len() > 1;
    for node in nodes {
        let value = node.to_value();

        // Skip the `Mesh` and trial documents in the output of `starling get all`, which has a `status` in each document.
        if let Some(kind) = [MESH_KIND, TRIAL_KIND].into_iter().find(|kind| value["kind"] == *kind)
            && is_list
            && value["status"].is_object()
        {
            skipped.push(kind);
            continue;
        }

        let is_route = is_route(&value);
        let mut problems = Vec::new();
        let manifest = read_node(&node, now, &mut problems);
        if let Some(name) = manifest.as_ref().map(Manifest::document_name)
            && let Some(other) = places.insert(name.clone(), file)
        {
            let place =
                if other == file { "this file twice".to_owned() } else { format!("{}, too", shown_name(other)) };
            problems.push(Finding::error_at(
                "metadata.name",
                format!("{name} is in {place}"),
                "remove one, or rename it",
            ));
        }

        let document = match &manifest {
            Some(manifest) if is_route => format!("{}: ", manifest.document_name()),
            _ => String::new(),
        };
        errors.extend(problems.into_iter().map(|Finding { place, message, hint, .. }| FileError {
            line: node.line_of(&place),
            key: format!("{document}{place}"),
            cause: message,
            hint,
        }));
        manifests.extend(manifest.map(|manifest| Manifest { source: Some((shown_name(file), node)), ..manifest }));
    }

    if !errors.is_empty() {
        errors.sort_by_key(|error| error.line);
        return Err(refusal(file, &errors));
    }
    if manifests.is_empty() {
        return Err(Refusal::new(RefusalKind::Failed, format!("{}: there is no document in it", shown_name(file)), ""));
    }
    Ok(Input { manifests, skipped })
}

fn is_route(document: &Value) -> bool {
    [HTTP_ROUTE, GRPC_ROUTE].iter().any(|kind| document["kind"] == *kind)
}

/// Whether Kubernetes can store the document, and so add to its metadata.
fn is_resource(document: &Value) -> bool {
    is_route(document) || document["apiVersion"] == RESOURCE_API_VERSION
}

/// Like [`read_value`], but also refuses look-alike characters.
pub(crate) fn read_node(node: &Node, now: Timestamp, errors: &mut Vec<Finding>) -> Option<Manifest> {
    let value = node.to_value();
    node.visit("", &mut |key, _, text, _| {
        // Foreign annotations and labels are dropped.
        let is_dropped = key.starts_with("status")
            || (is_resource(&value) && key.starts_with("metadata.") && !key.contains(ANNOTATION_PREFIX));
        if !is_dropped && let Some((cause, hint)) = look_alike(text) {
            errors.push(Finding::error_at(key, format!("'{text}' has {cause}"), hint));
        }
    });

    read_value(&value, now, errors)
}

/// Reads one document, and adds its errors to `errors`. Returns `None` if its header is invalid.
fn read_value(value: &Value, now: Timestamp, errors: &mut Vec<Finding>) -> Option<Manifest> {
    let mut add_error = |key: &str, cause: String, hint: String| errors.push(Finding::error_at(key, cause, hint));
    let Some(fields) = value.as_object() else {
        add_error("", "this is not a document".to_owned(), format!("it begins with apiVersion: {API_VERSION}"));
        return None;
    };

    let text = |key: &str| value[key].as_str().unwrap_or_default();
    let api_version = text("apiVersion");
    let kind = text("kind");
    let is_route = is_route(value);
    let is_own_version = [API_VERSION, RESOURCE_API_VERSION].contains(&api_version);
    if !is_own_version && !is_route && !api_version.starts_with(GATEWAY_API_GROUP) {
        let hint = if fields.contains_key("apiVersion") {
            "`starling convert` reads policies of Istio and Linkerd".to_owned()
        } else {
            format!("write apiVersion: {API_VERSION}")
        };
        add_error("apiVersion", format!("'{api_version}' is not {API_VERSION}"), hint);
        return None;
    }
    if !is_route && (!is_own_version || !OWN_KINDS.contains(&kind)) {
        let hint = format!(
            "the kind of a policy is {KIND}, that of a route {HTTP_ROUTE} or {GRPC_ROUTE}, that of a rate limit {QUOTA_KIND}, that of a link {LINK_KIND}, that of a service's home {HOME_KIND}"
        );
        add_error("kind", format!("documents of kind '{kind}' cannot be applied"), hint);
        return None;
    }

    for key in fields.keys().filter(|key| !KEYS.contains(&key.as_str())) {
        add_error(key, "this key is not allowed next to spec".to_owned(), key_hint(key, &KEYS));
    }
    if !fields.contains_key("spec") {
        add_error("spec", "it is missing".to_owned(), String::new());
    }

    let metadata = read_metadata(kind, value, &mut add_error)?;
    let spec = normalize(kind, &value["spec"]);
    let mut manifest = Manifest { kind: kind.to_owned(), metadata, spec, content: Content::Other, source: None };
    let name = manifest.document_name();

    let (content, problems) = match kind {
        KIND => {
            let policy = AuthorizationPolicy::new(&name.namespace, &name.name, "", &manifest.spec);
            let problems = policy.problems().iter().filter(|problem| problem.effect != Effect::Suspicious);
            let problems =
                problems.map(|problem| Finding::error_at(&problem.key, &problem.cause, &problem.hint)).collect();
            (Content::Policy(policy), problems)
        }
        FAULT_KIND => {
            let body = FaultBody { api_version: API_VERSION.to_owned(), until: None, spec: manifest.spec.clone() };
            Fault::read(&name, &body)
                .map_or_else(|problems| (Content::Other, problems), |fault| (Content::Fault(Arc::new(fault)), vec![]))
        }
        QUOTA_KIND => {
            let body =
                QuotaBody { api_version: API_VERSION.to_owned(), secret: rand::random(), spec: manifest.spec.clone() };
            Quota::read(&name, &body).map_or_else(
                |problems| (Content::Other, problems),
                |quota| (Content::Quota(quota, body.secret), vec![]),
            )
        }
        LINK_KIND => MeshLink::read(&name, &manifest.spec)
            .map_or_else(|problem| (Content::Other, vec![problem]), |link| (Content::Link(link), vec![])),
        HOME_KIND => read_home(&name, &manifest.spec)
            .map_or_else(|problem| (Content::Other, vec![problem]), |home| (Content::Home(home), vec![])),
        _ if is_route => {
            let (annotations, created) = read_route_metadata(&value["metadata"], errors);
            let body = RouteBody {
                api_version: api_version.to_owned(),
                created: now,
                annotations,
                spec: manifest.spec.clone(),
            };
            let problems = Route::read(&name, &body, Rights::Owner, None).err().unwrap_or_default();
            (Content::Route(body, created), problems)
        }
        _ => (Content::Other, Vec::new()),
    };

    // Report each error once: a look-alike character also makes its value invalid.
    if errors.is_empty() {
        errors.extend(problems);
    }
    manifest.content = content;
    Some(manifest)
}

/// Validates a home, and refuses a cluster ID that YAML has not read as text.
///
/// The digits of an ID such as `12e45678` are lost by then. An empty ID would stand for every cluster.
fn read_home(name: &DocumentName, spec: &Value) -> Result<HomeDocument, Finding> {
    for (index, place) in spec["places"].as_array().into_iter().flatten().enumerate() {
        if place.get("cluster").is_some_and(|cluster| !cluster.is_string()) {
            return Err(Finding::error_at(
                format!("spec.places[{index}].cluster"),
                "the cluster ID is empty, or YAML reads it as a number",
                "put it in quotes, such as cluster: \"12345678\"",
            ));
        }
    }
    HomeDocument::read(name, spec)
}

/// The annotations of Starling, and the creation time.
fn read_route_metadata(metadata: &Value, errors: &mut Vec<Finding>) -> (BTreeMap<String, String>, Option<Timestamp>) {
    let mut annotations = BTreeMap::new();
    for (key, value) in metadata["annotations"].as_object().into_iter().flatten() {
        if !key.starts_with(ANNOTATION_PREFIX) || key == REPLACE_REVISION {
            continue;
        }

        if let Value::String(text) = value {
            annotations.insert(key.clone(), text.clone());
        } else {
            errors.push(Finding::error_at(
                format!("metadata.annotations.{key}"),
                "this is no text",
                "put it in quotes",
            ));
        }
    }

    let written = Some(&metadata["creationTimestamp"]).filter(|time| !time.is_null());
    let created = written.and_then(|time| time.as_str()?.parse().ok());
    if written.is_some() && created.is_none() {
        errors.push(Finding::error_at(
            "metadata.creationTimestamp",
            "this is no time",
            "write it as 2026-01-31T12:00:00Z",
        ));
    }
    (annotations, created)
}

fn read_metadata(kind: &str, document: &Value, add_error: &mut impl FnMut(&str, String, String)) -> Option<Metadata> {
    /// Resources may have all keys of Kubernetes' `ObjectMeta`.
    const METADATA: [&str; 15] = [
        "name",
        "namespace",
        "annotations",
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "deletionTimestamp",
        "finalizers",
        "generateName",
        "generation",
        "labels",
        "managedFields",
        "ownerReferences",
        "resourceVersion",
        "selfLink",
        "uid",
    ];

    let value = &document["metadata"];

    // Other documents may have only `name` and `namespace`.
    let known = if is_resource(document) { &METADATA[..] } else { &METADATA[..2] };
    let Some(fields) = value.as_object() else {
        add_error(
            "metadata",
            "it is missing".to_owned(),
            "write metadata: { name: NAME, namespace: NAMESPACE }".to_owned(),
        );
        return None;
    };
    for key in fields.keys().filter(|key| !known.contains(&key.as_str())) {
        add_error(&format!("metadata.{key}"), "unknown key".to_owned(), key_hint(key, known));
    }

    // Names such as 404 are numbers in YAML.
    let mut text = |key: &str| match &value[key] {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Number(number) if number.is_u64() => Some(number.to_string()),
        other => {
            let cause = if other.is_string() || other.is_null() {
                "it is empty".to_owned()
            } else {
                format!("{other} is not a name")
            };
            let hint = if key == "namespace" { "leave out the key for the namespace default" } else { "" };
            add_error(&format!("metadata.{key}"), cause, hint.to_owned());
            None
        }
    };

    let name = text("name")?;
    let namespace = if fields.contains_key("namespace") { text("namespace")? } else { String::new() };
    if has_namespace(kind)
        && !namespace.is_empty()
        && let Err(error) = ServiceName::try_new(&namespace, "any")
    {
        add_error("metadata.namespace", error.to_string(), String::new());
    }
    Some(Metadata { name, namespace })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAULT: &str = "apiVersion: starling/v1\nkind: Fault\nmetadata: { name: slow }\n\
                         spec: { services: [orders], hang: true, for: 1m }\n";

    fn read_text(text: &str) -> Result<Vec<Manifest>, Refusal> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("faults.yaml");
        std::fs::write(&file, text).unwrap();
        read(&file, &mut BTreeMap::new()).map(|input| input.manifests)
    }

    #[test]
    fn missing_namespace_is_default() {
        assert_eq!(read_text(FAULT).unwrap()[0].document_name().namespace, "default");
    }

    fn home_text(places: &str) -> String {
        format!("apiVersion: starling/v1\nkind: Home\nmetadata: {{ name: db }}\nspec:\n  places: {places}\n")
    }

    fn body_of(manifest: &Manifest) -> Value {
        manifest.body(&Store::new("demo.example".parse().unwrap(), Vec::new(), None))
    }

    #[test]
    fn equal_homes_have_equal_bodies() {
        let expected = json!({"places": [{"host": "b"}, {"service": "default/db-rw", "cluster": "3fa"}]});

        for text in [
            home_text("[{ host: b }, { service: default/db-rw, cluster: 3fa }]"),
            home_text("[{ service: db-rw, cluster: 03FA }, { host: b }, { host: b }]"),
            home_text("[{ host: b }, { service: db-rw, cluster: 3fa }]").replace(API_VERSION, RESOURCE_API_VERSION),
        ] {
            let manifest = read_text(&text).unwrap().remove(0);

            assert_eq!(manifest.document_name(), HomeDocument::name_for(&"db".parse().unwrap()));
            assert_eq!(body_of(&manifest), expected, "{text}");
        }
    }

    #[test]
    fn cluster_id_that_is_no_text_is_refused_with_its_line() {
        for id in ["12345678", "12e4", "null"] {
            let text = home_text(&format!("[{{ service: db, cluster: {id} }}]"));
            let message = read_text(&text).unwrap_err().message;

            assert!(message.contains(":5: spec.places[0].cluster: ") && message.contains("in quotes"), "{message}");
        }
    }

    #[test]
    fn exported_home_keeps_a_cluster_id_that_looks_like_a_number() {
        let name = HomeDocument::name_for(&"db".parse().unwrap());

        for id in ["12345678", "12e4", "12e45678"] {
            let body = json!({"places": [{"service": "default/db", "cluster": id}]});
            let text = serde_saphyr::to_string(&to_manifest(&name, &body)).unwrap();

            assert_eq!(body_of(&read_text(&text).unwrap()[0]), body, "{text}");
        }
    }

    #[test]
    fn replaced_home_changes_the_spec_and_the_body() {
        let manifest = read_text(&home_text("[{ host: b }]")).unwrap().remove(0).with_home(Home::Anywhere);

        assert_eq!(manifest.home().unwrap().home, Home::Anywhere);
        assert_eq!(manifest.spec, json!({"anywhere": true}));
        assert_eq!(body_of(&manifest), manifest.spec);
    }

    #[test]
    fn all_errors_are_listed_with_their_lines() {
        let message = read_text(&format!("{FAULT}---\n{FAULT}extra: 1\n")).unwrap_err().message;

        for part in ["faults.yaml has 2 errors", "faults.yaml:8: metadata.name: ", "faults.yaml:10: extra: "] {
            assert!(message.contains(part), "{message}");
        }
    }

    #[test]
    fn days_and_quoted_numbers_are_signed_as_older_nodes_read_them() {
        let fault = read_text(&FAULT.replace("for: 1m", "for: 1d, percent: '50'")).unwrap();
        assert_eq!(fault[0].spec, json!({"services": ["orders"], "hang": true, "for": "24h", "percent": 50}));

        let route = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: { name: orders }\nspec:\n  \
                     parentRefs: [{ group: '', kind: Service, name: orders }]\n  \
                     rules: [{ timeouts: { request: 1d, backendRequest: 90s } }]\n";
        let route = read_text(route).unwrap();
        assert_eq!(route[0].spec["rules"][0]["timeouts"], json!({"request": "24h", "backendRequest": "90s"}));
    }
}
