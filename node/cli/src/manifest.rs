//! Reads and validates files with documents, runs their tests, and warns of names that the mesh does not have.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};
use starling_documents::{DocumentName, Problem, PublicKey, REVOCATION_KIND, Store};
use starling_policy::{AuthorizationPolicy, Effect, KIND, Policies, key_hint, run_tests};
use starling_proto::{ServiceName, ServicePattern, nearest, text_file};
use starling_quota::{QUOTA_KIND, Quota, QuotaBody};
use starling_routes::{
    ANNOTATION_PREFIX, FAULT_KIND, Fault, FaultBody, GATEWAY_API_GROUP, GRPC_ROUTE, HTTP_ROUTE, Rights, Route,
    RouteBody,
};

use super::args::{Global, path};
use super::documents::{agent_documents, store_of};
use super::failure::{Exit, Failure};
use super::output::{counted, print_result, sanitize};
use super::yaml::{self, FileError, Node, look_alike};

/// Maximum size of a file, in bytes.
const MAX_FILE: u64 = 16 << 20;
/// Maximum number of errors that are shown.
const MAX_SHOWN_ERRORS: usize = 20;
pub(super) const API_VERSION: &str = "starling/v1";
/// `status` is what `starling get` adds; it is ignored.
const KEYS: [&str; 5] = ["apiVersion", "kind", "metadata", "spec", "status"];

/// A document as administrators write it.
#[derive(Debug, Clone)]
pub(super) struct Manifest {
    pub(super) kind: String,
    pub(super) metadata: Metadata,
    pub(super) spec: Value,
    content: Content,
    /// Name and content of its file, for messages. `None`: a command has made it.
    source: Option<(String, Node)>,
}

#[derive(Debug, Clone)]
enum Content {
    Policy(AuthorizationPolicy),
    /// With the creation time of the file, if it has one.
    Route(RouteBody, Option<Timestamp>),
    Fault(Arc<Fault>),
    /// With the secret that it gets if it is new.
    Quota(Quota, [u8; 16]),
    Other,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct Metadata {
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) namespace: String,
}

#[derive(Debug, Args)]
pub(super) struct FileArguments {
    /// File with documents in YAML or JSON; `-` reads stdin
    #[arg(short, long = "file", value_name = "FILE", value_parser = path())]
    pub(super) file: PathBuf,
}

impl Manifest {
    pub(super) fn document_name(&self) -> DocumentName {
        let Metadata { name, namespace } = self.metadata.clone();
        let is_of_links = self.kind == FAULT_KIND && self.spec.get("between").is_some();
        let namespace = if namespace.is_empty() && has_namespace(&self.kind) && !is_of_links {
            "default".to_owned()
        } else {
            namespace
        };
        DocumentName { kind: self.kind.clone(), namespace, name }
    }

    /// The policy in it; `None` if it is of another kind.
    pub(super) const fn policy(&self) -> Option<&AuthorizationPolicy> {
        if let Content::Policy(policy) = &self.content { Some(policy) } else { None }
    }

    /// The fault in it; `None` if it is of another kind.
    pub(super) fn fault(&self) -> Option<&Arc<Fault>> {
        if let Content::Fault(fault) = &self.content { Some(fault) } else { None }
    }

    /// The quota in it; `None` if it is of another kind.
    pub(super) const fn quota(&self) -> Option<&Quota> {
        if let Content::Quota(quota, _) = &self.content { Some(quota) } else { None }
    }

    /// The route in it, as nodes will read it if `signer` signs it; `None` if it is of another kind.
    pub(super) fn route(&self, present: &Store, signer: Option<PublicKey>) -> Option<Arc<Route>> {
        let name = self.document_name();
        let rights = signer.map_or(Rights::Owner, |signer| Rights::of(present, signer));
        Route::read(&name, &self.route_body(present)?, rights, None).ok().map(Arc::new)
    }

    /// The body of the version in the mesh, or of its trial.
    fn present_body(&self, present: &Store) -> Option<Value> {
        let name = self.document_name();
        present.ordinary(&name).value().or_else(|| present.trial_of(&name)?.trial.content)
    }

    /// A route keeps the time of its first version, or of its trial.
    fn route_body(&self, present: &Store) -> Option<RouteBody> {
        let Content::Route(body, created) = &self.content else { return None };
        let known = || self.present_body(present)?["created"].as_str()?.parse().ok();
        Some(RouteBody { created: created.or_else(known).unwrap_or(body.created), ..body.clone() })
    }

    /// The body of its signed document. The time of a fault begins now.
    pub(super) fn body(&self, present: &Store) -> Value {
        if let Some(fault) = self.fault() {
            let until = fault.duration.and_then(|time| (Timestamp::now() + time).as_millisecond().try_into().ok());
            return json!(FaultBody { api_version: API_VERSION.to_owned(), until, spec: self.spec.clone() });
        }
        if let Content::Quota(_, new) = &self.content {
            // With another secret, all counts would begin anew.
            let before = self.present_body(present).and_then(|body| serde_json::from_value::<QuotaBody>(body).ok());
            let secret = before.map_or(*new, |body| body.secret);
            return json!(QuotaBody { api_version: API_VERSION.to_owned(), secret, spec: self.spec.clone() });
        }
        self.route_body(present).map_or_else(|| self.spec.clone(), |body| json!(body))
    }

    /// Validates a document that a command has made.
    pub(super) fn of_value(value: &Value) -> Result<Self, Failure> {
        let mut errors = Vec::new();
        let manifest = read_value(value, Timestamp::now(), &mut errors);
        manifest.filter(|_| errors.is_empty()).ok_or_else(|| {
            let Problem { key, cause, hint } = errors.swap_remove(0);
            Failure::new(Exit::Usage, sanitize(&format!("{key}: {cause}")), hint)
        })
    }

    fn describe(&self, key: &str, cause: &str, hint: &str) -> String {
        let (file, line) = match &self.source {
            Some((file, node)) => (file.clone(), node.line_of(key)),
            None => (self.document_name().to_string(), 0),
        };
        let error = FileError { line, key: key.to_owned(), cause: cause.to_owned(), hint: hint.to_owned() };
        sanitize_lines(&format_error(&file, &error))
    }

    /// The failure of a command that refuses it.
    pub(super) fn refusal(&self, exit: Exit, Problem { key, cause, hint }: &Problem) -> Failure {
        Failure::new(exit, self.describe(key, cause, ""), hint.clone())
    }

    /// Writes a warning about a key.
    pub(super) fn warn(&self, key: &str, cause: &str, hint: &str) {
        eprintln!("warning: {}", self.describe(key, cause, hint));
    }
}

/// Do documents of this kind have a namespace?
pub(super) fn has_namespace(kind: &str) -> bool {
    [KIND, HTTP_ROUTE, GRPC_ROUTE, FAULT_KIND, QUOTA_KIND].contains(&kind)
}

/// A signed document as administrators write it.
pub(super) fn to_manifest(name: &DocumentName, body: &Value) -> Value {
    let mut manifest =
        json!({ "apiVersion": API_VERSION, "kind": name.kind, "metadata": { "name": name.name }, "spec": body });
    if !name.namespace.is_empty() {
        manifest["metadata"]["namespace"] = json!(name.namespace);
    }
    if [HTTP_ROUTE, GRPC_ROUTE, FAULT_KIND, QUOTA_KIND].contains(&&*name.kind) {
        (manifest["apiVersion"], manifest["spec"]) = (body["apiVersion"].clone(), body["spec"].clone());
        for (key, value) in [("creationTimestamp", &body["created"]), ("annotations", &body["annotations"])] {
            if !value.is_null() && *value != json!({}) {
                manifest["metadata"][key] = value.clone();
            }
        }
    }
    manifest
}

/// Reads all documents of a file. Fails with all errors, and warns of valid but suspicious values.
pub(super) fn read(file: &Path) -> Result<Vec<Manifest>, Failure> {
    let (mut manifests, mut errors, mut names, now) = (Vec::new(), Vec::new(), BTreeSet::new(), Timestamp::now());
    for node in read_yaml(file)?.into_iter().flat_map(Node::into_items) {
        let (value, mut problems) = (node.to_value(), Vec::new());
        let is_route = [HTTP_ROUTE, GRPC_ROUTE].iter().any(|kind| value["kind"] == *kind);
        node.visit("", &mut |key, _, text, _| {
            // Foreign annotations and labels are dropped.
            let is_dropped = key.starts_with("status")
                || (is_route && key.starts_with("metadata.") && !key.contains(ANNOTATION_PREFIX));
            if let Some((cause, hint)) = look_alike(text).filter(|_| !is_dropped) {
                problems.push(Problem::new(key, format!("'{text}' has {cause}"), hint));
            }
        });
        let manifest = read_value(&value, now, &mut problems);
        if let Some(name) = manifest.as_ref().map(Manifest::document_name).filter(|name| !names.insert(name.clone())) {
            problems.push(Problem::new(
                "metadata.name",
                format!("{name} is in this file twice"),
                "remove one, or rename it",
            ));
        }
        let document =
            manifest.as_ref().filter(|_| is_route).map(|one| format!("{}: ", one.document_name())).unwrap_or_default();
        errors.extend(problems.into_iter().map(|Problem { key, cause, hint }| FileError {
            line: node.line_of(&key),
            key: format!("{document}{key}"),
            cause,
            hint,
        }));
        manifests.extend(manifest.map(|manifest| Manifest { source: Some((shown_name(file), node)), ..manifest }));
    }
    if !errors.is_empty() {
        errors.sort_by_key(|error| error.line);
        return Err(failure(file, &errors));
    }
    if manifests.is_empty() {
        return Err(Failure::new(Exit::Failed, format!("{}: there is no document in it", shown_name(file)), ""));
    }
    for manifest in &manifests {
        for problem in manifest.policy().into_iter().flat_map(AuthorizationPolicy::problems) {
            manifest.warn(&problem.key, &problem.cause, &problem.hint);
        }
        for problem in manifest.quota().into_iter().flat_map(|quota| &quota.warnings) {
            manifest.warn(&problem.key, &problem.cause, &problem.hint);
        }
        if let Content::Route(body, _) = &manifest.content {
            for problem in
                Route::read(&manifest.document_name(), body, Rights::Owner, None).iter().flat_map(|one| &one.warnings)
            {
                manifest.warn(&problem.key, &problem.cause, &problem.hint);
            }
        }
    }
    Ok(manifests)
}

/// Reads one document, and adds its errors to `errors`. Returns `None` if its header is invalid.
fn read_value(value: &Value, now: Timestamp, errors: &mut Vec<Problem>) -> Option<Manifest> {
    let mut add_error = |key: &str, cause: String, hint: String| errors.push(Problem::new(key, cause, hint));
    let Some(fields) = value.as_object() else {
        add_error("", "this is not a document".to_owned(), format!("it begins with apiVersion: {API_VERSION}"));
        return None;
    };
    let text = |key: &str| value[key].as_str().unwrap_or_default();
    let (api_version, kind) = (text("apiVersion"), text("kind"));
    let is_route = [HTTP_ROUTE, GRPC_ROUTE].contains(&kind);
    if api_version != API_VERSION && !is_route && !api_version.starts_with(GATEWAY_API_GROUP) {
        let hint = if fields.contains_key("apiVersion") {
            "`starling convert` reads policies of Istio and Linkerd".to_owned()
        } else {
            format!("write apiVersion: {API_VERSION}")
        };
        add_error("apiVersion", format!("'{api_version}' is not {API_VERSION}"), hint);
        return None;
    }
    if !is_route && (api_version != API_VERSION || ![KIND, REVOCATION_KIND, FAULT_KIND, QUOTA_KIND].contains(&kind)) {
        let hint = format!(
            "the kind of a policy is {KIND}, that of a route {HTTP_ROUTE} or {GRPC_ROUTE}, that of a rate limit {QUOTA_KIND}"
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
    let metadata = read_metadata(kind, &value["metadata"], &mut add_error)?;
    let spec = if is_route || kind == FAULT_KIND { without_nulls(&value["spec"]) } else { value["spec"].clone() };
    let mut manifest = Manifest { kind: kind.to_owned(), metadata, spec, content: Content::Other, source: None };
    let name = manifest.document_name();
    let (content, problems) = match kind {
        KIND => {
            let policy = AuthorizationPolicy::new(&name.namespace, &name.name, "", &manifest.spec);
            let problems = policy.problems().iter().filter(|problem| problem.effect != Effect::Suspicious);
            let problems = problems.map(|one| Problem::new(&one.key, &one.cause, &one.hint)).collect();
            (Content::Policy(policy), problems)
        }
        FAULT_KIND => {
            let body = FaultBody { api_version: API_VERSION.to_owned(), until: None, spec: manifest.spec.clone() };
            Fault::read(&name, &body)
                .map_or_else(|problems| (Content::Other, problems), |one| (Content::Fault(Arc::new(one)), vec![]))
        }
        QUOTA_KIND => {
            let body =
                QuotaBody { api_version: API_VERSION.to_owned(), secret: rand::random(), spec: manifest.spec.clone() };
            Quota::read(&name, &body)
                .map_or_else(|problems| (Content::Other, problems), |one| (Content::Quota(one, body.secret), vec![]))
        }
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

/// Kubernetes treats `null` as a missing key.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, one)| !one.is_null())
            .map(|(key, one)| (key.clone(), without_nulls(one)))
            .collect(),
        Value::Array(entries) => entries.iter().map(without_nulls).collect(),
        _ => value.clone(),
    }
}

/// The annotations of Starling, and the creation time.
fn read_route_metadata(metadata: &Value, errors: &mut Vec<Problem>) -> (BTreeMap<String, String>, Option<Timestamp>) {
    let mut annotations = BTreeMap::new();
    for (key, value) in metadata["annotations"].as_object().into_iter().flatten() {
        match value {
            _ if !key.starts_with(ANNOTATION_PREFIX) => {}
            Value::String(text) => drop(annotations.insert(key.clone(), text.clone())),
            _ => {
                errors.push(Problem::new(format!("metadata.annotations.{key}"), "this is no text", "put it in quotes"));
            }
        }
    }
    let written = Some(&metadata["creationTimestamp"]).filter(|time| !time.is_null());
    let created = written.and_then(|time| time.as_str()?.parse().ok());
    if written.is_some() && created.is_none() {
        errors.push(Problem::new("metadata.creationTimestamp", "this is no time", "write it as 2026-01-31T12:00:00Z"));
    }
    (annotations, created)
}

fn read_metadata(kind: &str, value: &Value, add_error: &mut impl FnMut(&str, String, String)) -> Option<Metadata> {
    /// Routes may have all keys of Kubernetes' `ObjectMeta`.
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
    let known = if [HTTP_ROUTE, GRPC_ROUTE].contains(&kind) { &METADATA[..] } else { &METADATA[..2] };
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
    if let Some(Err(error)) =
        (has_namespace(kind) && !namespace.is_empty()).then(|| ServiceName::try_new(&namespace, "any"))
    {
        add_error("metadata.namespace", error.to_string(), String::new());
    }
    Some(Metadata { name, namespace })
}

/// Reads a file of YAML documents, or stdin if it is `-`. Fails if there is none.
pub(super) fn read_yaml(file: &Path) -> Result<Vec<Node>, Failure> {
    read_with(file, yaml::parse)
}

/// The same for a file with exactly one document.
pub(super) fn read_one(file: &Path) -> Result<Node, Failure> {
    let mut all = read_yaml(file).map_err(|failure| failure.with_exit(Exit::Usage))?;
    let problem = || vec![Problem::new("", "the file has one document, and no list", "")];
    all.get(1).map_or(Ok(()), |second| Err(refuse_file(file, second, Exit::Usage, problem())))?;
    Ok(all.swap_remove(0))
}

/// Lists the problems of a document of a file, each with its line.
pub(super) fn refuse_file(file: &Path, document: &Node, exit: Exit, problems: Vec<Problem>) -> Failure {
    let error = |Problem { key, cause, hint }| FileError { line: document.line_of(&key), key, cause, hint };
    failure(file, &problems.into_iter().map(error).collect::<Vec<_>>()).with_exit(exit)
}

/// The same for manifests that Kubernetes will read.
pub(super) fn read_kubernetes(file: &Path) -> Result<Vec<Value>, Failure> {
    Ok(read_with(file, yaml::parse_as_kubectl)?.iter().map(Node::to_value).collect())
}

fn read_with(file: &Path, parse: fn(&str) -> Result<Vec<Node>, FileError>) -> Result<Vec<Node>, Failure> {
    let failed = |reason: String| Failure::new(Exit::Failed, format!("{}: {reason}", shown_name(file)), "");
    let read = if file == Path::new("-") {
        text_file::read(std::io::stdin(), MAX_FILE)
    } else {
        std::fs::File::open(file).and_then(|opened| text_file::read(opened, MAX_FILE))
    };
    let text = read.map_err(|error| failed(error.to_string()))?;
    let all = parse(&text).map_err(|error| failure(file, &[error]))?;
    if all.is_empty() { Err(failed("there is no document in it".to_owned())) } else { Ok(all) }
}

fn shown_name(file: &Path) -> String {
    if file == Path::new("-") { "stdin".to_owned() } else { file.display().to_string() }
}

fn failure(file: &Path, errors: &[FileError]) -> Failure {
    let file = shown_name(file);
    let lines = errors.iter().take(MAX_SHOWN_ERRORS).map(|error| format_error(&file, error));
    let mut text = lines.collect::<Vec<_>>().join("\n");
    if errors.len() > 1 {
        text = format!("{file} has {}\n{text}", counted(errors.len(), "error"));
    }
    Failure::new(Exit::Failed, sanitize_lines(&text), "")
}

fn format_error(file: &str, FileError { line, key, cause, hint }: &FileError) -> String {
    let place = if *line == 0 { file.to_owned() } else { format!("{file}:{line}") };
    let key = if key.is_empty() { String::new() } else { format!("{key}: ") };
    let hint = if hint.is_empty() { String::new() } else { format!("\n  hint: {hint}") };
    format!("{place}: {key}{cause}{hint}")
}

/// Replaces the control characters in each line.
fn sanitize_lines(text: &str) -> String {
    text.split('\n').map(sanitize).collect::<Vec<_>>().join("\n")
}

/// Runs the tests of all policies of a file, and those in effect that the file may break. Returns their number.
///
/// A test covers services of its own namespace only. So tests of one namespace cannot block changes in another.
pub(super) fn test_all(current: &Policies, manifests: &[Manifest]) -> Result<usize, Failure> {
    let new: Vec<&AuthorizationPolicy> = manifests.iter().filter_map(Manifest::policy).collect();
    let policies = new.iter().fold(current.clone(), |all, policy| all.with((*policy).clone()));
    let (mut count, mut failures, mut broken) = (0, Vec::new(), BTreeSet::new());
    for policy in policies.iter() {
        let is_new = new.iter().any(|one| (&one.namespace, &one.name) == (&policy.namespace, &policy.name));
        let (tests, failed) = run_tests(&policies, policy);
        count += tests;
        if is_new {
            failures.extend(failed.iter().map(ToString::to_string));
        } else if !failed.is_empty() {
            let before: BTreeSet<usize> = run_tests(current, policy).1.iter().map(|failure| failure.test).collect();
            let failed = failed.iter().filter(|failure| !before.contains(&failure.test));
            let failed: Vec<String> = failed.map(ToString::to_string).collect();
            broken.extend((!failed.is_empty()).then(|| format!("{}/{}", policy.namespace, policy.name)));
            failures.extend(failed);
        }
    }
    if failures.is_empty() {
        return Ok(count);
    }
    let message = format!("{} of {count} tests failed\n{}", failures.len(), failures.join("\n"));
    let hint = match broken.first() {
        Some(name) => format!(
            "{name} is in effect and expects this: if it should change, put it into the file, too, with the right tests \
             (`starling get {KIND} {name} -o yaml`)"
        ),
        None => String::new(),
    };
    Err(Failure::new(Exit::Failed, message, hint))
}

/// `starling policy test`: with the documents of the mesh, if an agent runs here.
pub(super) async fn test(global: &Global, arguments: &FileArguments) -> Result<(), Failure> {
    let manifests = read(&arguments.file)?;
    let current = match agent_documents(global).await? {
        Some(report) => Policies::of_store(&store_of(&report)?),
        None => Policies::default(),
    };
    warn_of_unknown_names(global, &manifests).await;
    let count = test_all(&current, &manifests)?;
    print_result(global.output, "ok", &json!({ "tests": count, "failed": 0 }), &[("tests", format!("{count} passed"))])
}

/// The service names that the agent knows.
#[derive(Debug, Default)]
struct KnownNames {
    /// Services with the port that callers use.
    offered: BTreeMap<ServiceName, u16>,
    /// Services in the certificates of the members.
    named: Vec<ServicePattern>,
}

/// Warns of callers, services and ports that the mesh does not have: such a rule never matches. Needs an agent.
pub(super) async fn warn_of_unknown_names(global: &Global, manifests: &[Manifest]) {
    let client = global.client();
    let (Ok(services), Ok(members)) = (client.services().await, client.members().await) else { return };
    let certificates = members.into_iter().filter_map(|member| member.certificate);
    let known = KnownNames {
        offered: services.into_iter().map(|service| (service.name, service.port)).collect(),
        named: certificates.flat_map(|certificate| certificate.services).collect(),
    };
    // Older agents do not report the services of certificates.
    if known.named.is_empty() {
        return;
    }
    for manifest in manifests {
        for (key, cause, hint) in known.unknown(manifest) {
            manifest.warn(&key, &cause, &hint);
        }
    }
}

impl KnownNames {
    /// The keys of a policy with unknown values, each with cause and hint.
    fn unknown(&self, manifest: &Manifest) -> Vec<(String, String, String)> {
        let Some(policy) = manifest.policy() else { return Vec::new() };
        let services = policy.services().map(|(key, service)| (key, service.clone()));
        let mut found: Vec<_> =
            services.chain(policy.callers()).filter_map(|(key, name)| self.name(key, &name)).collect();
        let selected =
            self.offered.iter().filter(|(service, _)| policy.services().any(|(_, one)| one.matches(service)));
        let selected: Vec<_> = selected.collect();
        let ports = policy.ports().into_iter().filter(|(_, port)| selected.iter().all(|(_, known)| *known != port));
        if let Some((service, known)) = selected.first() {
            found.extend(ports.map(|(key, port)| {
                let cause = format!("no selected service has port {port}");
                (key, cause, format!("callers reach {service} at port {known}, whatever the port of its program"))
            }));
        }
        found
    }

    fn name(&self, key: String, name: &ServicePattern) -> Option<(String, String, String)> {
        let certified = self.named.iter().filter_map(ServicePattern::service);
        let single: Vec<ServiceName> = self.offered.keys().cloned().chain(certified).collect();
        if single.iter().any(|service| name.matches(service)) {
            return None;
        }
        let wanted = name.service();
        let meant = wanted.as_ref().and_then(|wanted| {
            let neighbors = single.iter().filter(|one| one.namespace() == wanted.namespace()).map(ServiceName::name);
            let similar =
                nearest(wanted.name(), neighbors).and_then(|name| ServiceName::try_new(wanted.namespace(), name).ok());
            similar.or_else(|| single.iter().find(|one| one.name() == wanted.name()).cloned())
        });
        // A certificate for `shop/*` names every service of `shop`, also a misspelled one.
        if meant.is_none() && self.named.iter().any(|pattern| pattern.overlaps(name)) {
            return None;
        }
        let shown = wanted.map_or_else(|| name.to_string(), |service| service.to_string());
        let cause = format!("no service or certificate of the mesh has the name {shown}");
        Some((key, cause, meant.map_or_else(String::new, |meant| format!("did you mean {meant}?"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_names_get_the_nearest_known_one() {
        let known = |named: &[&str]| KnownNames {
            offered: [("cart.shop", 80), ("orders.shop", 80)].map(|(name, port)| (name.parse().unwrap(), port)).into(),
            named: named.iter().map(|name| name.parse().unwrap()).collect(),
        };
        let hint = |known: &KnownNames, name: &str| Some(known.name(String::new(), &name.parse().unwrap())?.2);
        let (exact, glob) = (known(&["shop/cart", "shop/front"]), known(&["shop/*"]));
        for (name, of_exact, of_glob) in [
            ("cart.shop", None, None),
            ("front.shop", None, None),
            ("shop/*", None, None),
            ("fornt.shop", Some("did you mean front.shop?"), None),
            ("order.shop", Some("did you mean orders.shop?"), Some("did you mean orders.shop?")),
            ("cart", Some("did you mean cart.shop?"), Some("did you mean cart.shop?")),
            ("batch.jobs", Some(""), Some("")),
            ("jobs/*", Some(""), Some("")),
        ] {
            assert_eq!(hint(&exact, name).as_deref(), of_exact, "{name}");
            assert_eq!(hint(&glob, name).as_deref(), of_glob, "{name}");
        }
    }
}
