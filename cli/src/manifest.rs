//! Reads and validates files with documents, runs their tests, and warns of names that the mesh does not have.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};
use starling_documents::{DocumentName, REVOCATION_KIND};
use starling_policy::{AuthorizationPolicy, Effect, KIND, Policies, key_hint, run_tests};
use starling_proto::{ServiceName, ServicePattern, nearest, text_file};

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
    policy: Option<AuthorizationPolicy>,
    /// Name of its file, for messages.
    file: String,
    node: Node,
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
        let namespace = if namespace.is_empty() && self.kind == KIND { "default".to_owned() } else { namespace };
        DocumentName { kind: self.kind.clone(), namespace, name }
    }

    /// The policy in it; `None` if it is of another kind.
    pub(super) const fn policy(&self) -> Option<&AuthorizationPolicy> {
        self.policy.as_ref()
    }

    /// Writes a warning about a key.
    pub(super) fn warn(&self, key: &str, cause: &str, hint: &str) {
        let error = FileError {
            line: self.node.line_of(key),
            key: key.to_owned(),
            cause: cause.to_owned(),
            hint: hint.to_owned(),
        };
        eprintln!("warning: {}", sanitize_lines(&format_error(&self.file, &error)));
    }
}

/// Reads all documents of a file. Fails with all errors, and warns of valid but suspicious values.
pub(super) fn read(file: &Path) -> Result<Vec<Manifest>, Failure> {
    let (mut manifests, mut errors, mut names) = (Vec::new(), Vec::new(), BTreeSet::new());
    for node in read_yaml(file)? {
        let manifest = read_manifest(file, node, &mut errors);
        let Some(manifest) = manifest else { continue };
        if !names.insert(manifest.document_name()) {
            let key = "metadata.name".to_owned();
            let cause = format!("{} is in this file twice", manifest.document_name());
            let line = manifest.node.line_of(&key);
            errors.push(FileError { line, key, cause, hint: "remove one, or rename it".to_owned() });
        }
        manifests.push(manifest);
    }
    if !errors.is_empty() {
        errors.sort_by_key(|error| error.line);
        return Err(failure(file, &errors));
    }
    for manifest in &manifests {
        for problem in manifest.policy.iter().flat_map(AuthorizationPolicy::problems) {
            manifest.warn(&problem.key, &problem.cause, &problem.hint);
        }
    }
    Ok(manifests)
}

/// Reads one document, and adds its errors to `errors`. Returns `None` if its header is invalid.
fn read_manifest(file: &Path, node: Node, errors: &mut Vec<FileError>) -> Option<Manifest> {
    let value = node.to_value();
    let count = errors.len();
    let mut add_error = |key: &str, cause: String, hint: String| {
        errors.push(FileError { line: node.line_of(key), key: key.to_owned(), cause, hint });
    };
    let Some(fields) = value.as_object() else {
        add_error("", "this is not a document".to_owned(), format!("it begins with apiVersion: {API_VERSION}"));
        return None;
    };
    let text = |key: &str| value[key].as_str().unwrap_or_default();
    if text("apiVersion") != API_VERSION {
        let hint = if fields.contains_key("apiVersion") {
            "`starling convert` reads policies of Istio and Linkerd".to_owned()
        } else {
            format!("write apiVersion: {API_VERSION}")
        };
        add_error("apiVersion", format!("'{}' is not {API_VERSION}", text("apiVersion")), hint);
        return None;
    }
    let kind = text("kind");
    if ![KIND, REVOCATION_KIND].contains(&kind) {
        add_error(
            "kind",
            format!("documents of kind '{kind}' cannot be applied"),
            format!("the kind of a policy is {KIND}"),
        );
        return None;
    }
    for key in fields.keys().filter(|key| !KEYS.contains(&key.as_str())) {
        add_error(key, "this key is not allowed next to spec".to_owned(), key_hint(key, &KEYS));
    }
    if !fields.contains_key("spec") {
        add_error("spec", "it is missing".to_owned(), String::new());
    }
    node.visit("", &mut |key, _, text, _| {
        if let Some((cause, hint)) = look_alike(text).filter(|_| !key.starts_with("status")) {
            add_error(key, format!("'{text}' has {cause}"), hint);
        }
    });
    let metadata = read_metadata(kind, &value["metadata"], &mut add_error);
    let (kind, spec) = (kind.to_owned(), value["spec"].clone());
    let file = shown_name(file);
    let mut manifest = Manifest { kind, metadata: metadata?, spec, policy: None, file, node };
    if manifest.kind == KIND {
        let name = manifest.document_name();
        let policy = AuthorizationPolicy::new(&name.namespace, &name.name, "", &manifest.spec);
        // Report each error once: a look-alike character also makes its value invalid.
        let problems = policy.problems().iter().filter(|problem| problem.effect != Effect::Suspicious);
        if errors.len() == count {
            errors.extend(problems.map(|problem| FileError {
                line: manifest.node.line_of(&problem.key),
                key: problem.key.clone(),
                cause: problem.cause.clone(),
                hint: problem.hint.clone(),
            }));
        }
        manifest.policy = Some(policy);
    }
    Some(manifest)
}

fn read_metadata(kind: &str, value: &Value, add_error: &mut impl FnMut(&str, String, String)) -> Option<Metadata> {
    const METADATA: [&str; 2] = ["name", "namespace"];
    let Some(fields) = value.as_object() else {
        add_error(
            "metadata",
            "it is missing".to_owned(),
            "write metadata: { name: NAME, namespace: NAMESPACE }".to_owned(),
        );
        return None;
    };
    for key in fields.keys().filter(|key| !METADATA.contains(&key.as_str())) {
        add_error(&format!("metadata.{key}"), "unknown key".to_owned(), key_hint(key, &METADATA));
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
    if let Some(Err(error)) = (kind == KIND && !namespace.is_empty()).then(|| ServiceName::try_new(&namespace, "any")) {
        add_error("metadata.namespace", error.to_string(), String::new());
    }
    Some(Metadata { name, namespace })
}

/// Reads a file of YAML documents, or stdin if it is `-`. Fails if there is none.
pub(super) fn read_yaml(file: &Path) -> Result<Vec<Node>, Failure> {
    read_with(file, yaml::parse)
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
