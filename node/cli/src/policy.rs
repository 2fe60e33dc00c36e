//! Commands for policies and other documents: `apply`, `delete`, `diff`, `history`, `get`, `convert` and `policy`.

use std::collections::BTreeSet;
use std::path::Path;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use serde_json::{Value, json};
use similar::algorithms::{Capture, Replace, myers};
use starling_documents::{DefaultAction, Document, DocumentName, Hash, MESH_KIND, REVOCATION_KIND, Store, TRIAL_KIND};
use starling_policy::convert::{Conversion, Converted, Effect, PolicySpec, convert};
use starling_policy::{KIND, Policies};
use starling_quota::QUOTA_KIND;
use starling_routes::{FAULT_KIND, GRPC_ROUTE, HTTP_ROUTE};

use super::admin::OwnerArguments;
use super::args::Global;
use super::documents::{
    MAX_FILE, OutArguments, Published, SignerArguments, Signing, is_signed, publish, read_signed, read_text, store_of,
    unix_now,
};
use super::failure::{Exit, Failure};
use super::manifest::{
    API_VERSION, FileArguments, Manifest, Metadata, has_namespace, read, read_yaml, test, test_all, to_manifest,
    warn_of_unknown_names,
};
use super::output::{Format, Listing, ago, column, print_document, sanitize, wide_column, write_stdout};
use super::trial::{TrialArguments, check_time, print_trials, shown_name};
use super::yaml::Node;
use super::{quota, revoke, routes};
use starling_admin::{DocumentReport, DocumentsReport, TrialReport};

/// First line of the output of `starling convert`.
const CONVERT_HEADER: &str =
    "# Service accounts and app labels became services of the same name, with one port each. Check that they match.\n";

#[derive(Debug, Args)]
pub(super) struct ApplyArguments {
    #[command(flatten)]
    file: FileArguments,
    #[command(flatten)]
    change: ChangeArguments,
}

/// Options for signing and publishing documents.
#[derive(Debug, Args)]
pub(super) struct ChangeArguments {
    #[command(flatten)]
    pub(super) signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
    #[command(flatten)]
    trial: TrialArguments,
    /// End a trial, apply an unconfirmed trial, or allow a change to the mode Audit or a route that would fail requests
    #[arg(long)]
    pub(super) force: bool,
}

#[derive(Debug, Args)]
pub(super) struct DeleteArguments {
    /// Kind, such as Revocation
    kind: String,
    /// Name, or NAMESPACE/NAME
    name: String,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
    #[command(flatten)]
    trial: TrialArguments,
    /// End a trial of the document, or delete it after an unconfirmed trial
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Run the tests in the documents, as if they were in effect
    Test(FileArguments),
    /// Set what happens to requests that no document decides
    Default {
        /// Serve them, serve and count them, or refuse them
        action: DefaultName,
        #[command(flatten)]
        owner: OwnerArguments,
        #[command(flatten)]
        trial: TrialArguments,
        /// End a trial of the default, or set it after an unconfirmed trial
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum DefaultName {
    /// Serve them
    Allow,
    /// Serve them, and count and log them
    Audit,
    /// Refuse them
    Deny,
}

impl From<DefaultName> for DefaultAction {
    fn from(name: DefaultName) -> Self {
        match name {
            DefaultName::Allow => Self::Allow,
            DefaultName::Audit => Self::Audit,
            DefaultName::Deny => Self::Deny,
        }
    }
}

pub(super) async fn apply(global: &Global, ApplyArguments { file, change }: &ApplyArguments) -> Result<(), Failure> {
    if !change.signer.is_given() {
        return apply_signed(global, &file.file).await;
    }
    let manifests = read(&file.file)?;
    let signing = change.signer.open(global).await?;
    warn_of_unknown_names(global, &manifests).await;
    test_all(&Policies::of_store(&signing.present), &manifests)?;
    sign_and_publish(global, &signing, &manifests, change).await?.report(global, &signing, change).await
}

/// Checks documents against the mesh, signs those that have changed, and publishes them.
pub(super) async fn sign_and_publish(
    global: &Global,
    signing: &Signing,
    manifests: &[Manifest],
    ChangeArguments { signer, out, trial, force }: &ChangeArguments,
) -> Result<Changed, Failure> {
    let (present, key) = (&signing.present, signing.signer.public_key());
    let routes: Vec<_> = manifests.iter().filter_map(|one| Some((one, one.route(present, Some(key))?))).collect();
    if !force {
        routes::check_rights(present, &routes)?;
    }
    routes::review(global, present, manifests, &routes).await?;
    let bounds = quota::review(global, manifests).await;
    let names: Vec<_> = manifests.iter().map(Manifest::document_name).collect();
    trial.check(global, (signing, &signer.known), &names).await?;
    let mut signed = Vec::new();
    for (manifest, name) in manifests.iter().zip(&names) {
        if !force {
            check_mode(present, manifest)?;
        }
        check_replaced(present, manifests, manifest)?;
        if trial.is_trial() && manifest.fault().is_some() {
            return Err(Failure::new(Exit::Usage, format!("{name} cannot be tried"), "write `for` in its spec"));
        }
        let change = trial.sign(signing, name, Some(manifest.body(present)), *force)?;
        if change.is_empty() {
            eprintln!("{name}: unchanged");
        }
        signed.extend(change);
    }
    let published = signing.publish(global, out, &signed).await?;
    if !out.is_given() && (!routes.is_empty() || manifests.iter().any(|manifest| manifest.fault().is_some())) {
        routes::warn_of_older_members(global).await;
    }
    Ok(Changed { published, signed, bounds, is_trial: trial.is_trial() })
}

/// The result of [`sign_and_publish`].
pub(super) struct Changed {
    published: Published,
    signed: Vec<Document>,
    /// The most that the nodes admit, for each rate limit.
    bounds: Vec<String>,
    is_trial: bool,
}

impl Changed {
    /// Is the change in effect, and no trial?
    pub(super) const fn is_permanent(&self) -> bool {
        matches!(self.published, Published::InEffect) && !self.is_trial
    }

    pub(super) async fn report(
        &self,
        global: &Global,
        signing: &Signing,
        change: &ChangeArguments,
    ) -> Result<(), Failure> {
        if self.is_trial {
            return change.trial.report(global, signing, (&self.published, &self.signed)).await;
        }
        report_applied(global, &self.published, &self.signed, &self.bounds)
    }
}

fn report_applied(
    global: &Global,
    published: &Published,
    signed: &[Document],
    bounds: &[String],
) -> Result<(), Failure> {
    let mut names: Vec<String> = signed.iter().map(|document| shown_name(document).to_string()).collect();
    names.dedup();
    let mut rows: Vec<_> = names.iter().map(|name| ("applied", name.clone())).collect();
    rows.extend(bounds.iter().map(|bound| ("limit", bound.clone())));
    published.report(global, &names.join("\n"), "applied", json!({ "applied": names }), rows)
}

/// Publishes a file that `--out` wrote elsewhere.
async fn apply_signed(global: &Global, file: &Path) -> Result<(), Failure> {
    let text = read_text(file, MAX_FILE)?;
    if !is_signed(&text) {
        let hint = "--dir DIR signs with the key of the authority, --key FILE with that of an administrator";
        let message = format!("{}: these documents are not signed, and no signing key is given", file.display());
        return Err(Failure::new(Exit::Usage, message, hint));
    }
    let present = store_of(&global.client().signed_documents().await?)?;
    let (store, documents) = read_signed(&text, file, present.domain())?;
    let is_new = |document: &&Document| !present.documents().any(|known| known.hash() == document.hash());
    let new: Vec<Document> = documents.iter().filter(is_new).cloned().collect();
    if new.is_empty() {
        eprintln!("{}: unchanged", file.display());
    }
    check_age(&present, &documents, &new)?;
    check_time(&new)?;
    publish(global, &store, &new).await?;
    report_applied(global, &Published::InEffect, &new, &[])
}

/// Fails if the mesh has a later version than the file. `new`: the documents of the file that the mesh lacks.
fn check_age(present: &Store, file: &[Document], new: &[Document]) -> Result<(), Failure> {
    let mut after = present.clone();
    after.merge(new.to_vec(), unix_now());
    let own: BTreeSet<Hash> = file.iter().map(Document::hash).collect();
    for document in new.iter().filter(|one| one.name().kind != MESH_KIND) {
        let name = document.name();
        let Some(later) = after.effective(name).map(|found| found.document).filter(|one| !own.contains(&one.hash()))
        else {
            continue;
        };
        let message =
            format!("{name}: the mesh has a later version, revision {} of {}", later.revision(), later.signer());
        return Err(Failure::new(Exit::Failed, message, "nothing was applied; sign the document again"));
    }
    Ok(())
}

/// Fails if an enforced policy would change to the mode `Audit`, which ends its enforcement.
fn check_mode(store: &Store, manifest: &Manifest) -> Result<(), Failure> {
    let name = manifest.document_name();
    let mode = |spec: &Value| spec.get("mode").and_then(Value::as_str).map(str::to_owned);
    let before = store.effective(&name).and_then(|found| serde_json::from_slice::<Value>(found.document.body()?).ok());
    let is_enforced = before.is_some_and(|spec| mode(&spec).as_deref() != Some("Audit"));
    if manifest.policy().is_none() || !is_enforced || mode(&manifest.spec).as_deref() != Some("Audit") {
        return Ok(());
    }
    let message = format!("{name} is enforced now, and the mode Audit would end that");
    let hint = format!(
        "to audit the new version while the old one stays enforced, give it another name and `replaces: {}`; --force \
         ends the enforcement",
        name.name
    );
    Err(Failure::new(Exit::Denied, message, hint))
}

/// Fails if `replaces` names no policy: the audit would then report no differences.
fn check_replaced(store: &Store, manifests: &[Manifest], manifest: &Manifest) -> Result<(), Failure> {
    let Some(replaced) = manifest.policy().and_then(|policy| policy.replaces.as_ref()) else { return Ok(()) };
    let name = DocumentName { name: replaced.clone(), ..manifest.document_name() };
    let is_in_effect = store.effective(&name).is_some_and(|found| found.document.body().is_some());
    if name != manifest.document_name() && (is_in_effect || manifests.iter().any(|other| other.document_name() == name))
    {
        return Ok(());
    }
    let message = format!("{}: spec.replaces: there is no other policy {name}", manifest.document_name());
    Err(Failure::new(Exit::NotFound, message, "`starling get AuthorizationPolicy` lists all"))
}

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Test(arguments) => test(global, &arguments).await,
        Verb::Default { action, owner, trial, force } => {
            super::admin::set_default(global, &owner, action.into(), (&trial, force)).await
        }
    }
}

pub(super) async fn delete(global: &Global, arguments: &DeleteArguments) -> Result<(), Failure> {
    let DeleteArguments { kind, name, signer, out, trial, force } = arguments;
    let signing = signer.open(global).await?;
    let name = known_name(&signing.present, kind, name);
    if signing.present.effective(&name).is_none_or(|found| found.document.body().is_none()) {
        return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling get KIND` lists all"));
    }
    trial.check(global, (&signing, &signer.known), std::slice::from_ref(&name)).await?;
    let signed = trial.sign(&signing, &name, None, *force)?;
    let published = signing.publish(global, out, &signed).await?;
    if trial.is_trial() {
        return trial.report(global, &signing, (&published, &signed)).await;
    }
    let name = name.to_string();
    published.report(global, &name, "deleted", json!({ "deleted": name }), vec![("deleted", name.clone())])
}

/// `starling history`: the known versions of a document.
pub(super) async fn history(global: &Global, kind: &str, name: &str) -> Result<(), Failure> {
    let store = store_of(&global.client().signed_documents().await?)?;
    let name = known_name(&store, kind, name);
    let in_effect = store.effective(&name).map(|found| found.document.hash());
    let mut versions: Vec<Version> = store
        .versions(&name)
        .map(|document| Version {
            revision: document.revision(),
            signer: document.signer().to_string(),
            signed_at: jiff::Timestamp::from_second(document.signed_at()).unwrap_or_default(),
            state: match document.body() {
                _ if Some(document.hash()) != in_effect => "replaced",
                Some(_) => "in effect",
                None => "deleted",
            },
        })
        .collect();
    if versions.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling get KIND` lists all"));
    }
    versions.sort_by_key(|version| std::cmp::Reverse(version.revision));
    HISTORY.print(global.output, &versions)
}

/// As [`document_name`], but also finds a fault of links, which has no namespace.
pub(super) fn known_name(store: &Store, kind: &str, name: &str) -> DocumentName {
    let (usual, of_links) = (document_name(kind, name), DocumentName::cluster_wide(FAULT_KIND, name));
    if usual.kind == FAULT_KIND && store.ordinary(&of_links).body.is_some() { of_links } else { usual }
}

pub(super) fn document_name(kind: &str, name: &str) -> DocumentName {
    let known = [KIND, REVOCATION_KIND, MESH_KIND, TRIAL_KIND, HTTP_ROUTE, GRPC_ROUTE, FAULT_KIND, QUOTA_KIND]
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(kind));
    let kind = known.unwrap_or(kind);
    let (namespace, name) =
        name.split_once('/').unwrap_or((if has_namespace(kind) || kind == TRIAL_KIND { "default" } else { "" }, name));
    DocumentName { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
}

/// A version of a document. Each signer's last one is kept.
#[derive(Debug, Serialize)]
struct Version {
    revision: u64,
    state: &'static str,
    signed_at: jiff::Timestamp,
    signer: String,
}

const HISTORY: Listing<Version> = Listing {
    columns: &[
        column("REVISION", |one| one.revision.to_string()),
        column("STATE", |one| one.state.to_owned()),
        column("SIGNED", |one| one.signed_at.to_string()),
        column("SIGNER", |one| one.signer.clone()),
    ],
    name: |one| one.revision.to_string(),
    empty: "no version",
};

/// `starling diff`: the lines that a file would change.
pub(super) async fn diff(global: &Global, arguments: &FileArguments) -> Result<(), Failure> {
    let report = global.client().documents().await?;
    let present = store_of(&report)?;
    let (current, mut names) = (report.documents, Vec::new());
    let mut text = String::new();
    for manifest in read(&arguments.file)? {
        let name = manifest.document_name();
        let is_it =
            |one: &&DocumentReport| (&one.kind, &one.namespace, &one.name) == (&name.kind, &name.namespace, &name.name);
        let before = current.iter().find(is_it).map(|one| compared_part(&name, &one.spec));
        let after = compared_part(&name, &manifest.body(&present));
        names.push(name.clone());
        if before.as_ref() == Some(&after) {
            continue;
        }
        text.extend([name.to_string().as_str(), "\n"]);
        let yaml = |spec: &Value| serde_saphyr::to_string(spec).unwrap_or_default();
        let (before, after) = (before.as_ref().map(yaml).unwrap_or_default(), yaml(&after));
        text.push_str(&changed_lines(&before, &after));
    }
    print_trials(&report.trials, |name| names.contains(name));
    Ok(write_stdout(&text)?)
}

/// The part of a body that `diff` shows: without the end of a fault, which each `apply` sets anew, and the secret of a
/// quota.
fn compared_part(name: &DocumentName, body: &Value) -> Value {
    if [FAULT_KIND, QUOTA_KIND].contains(&&*name.kind) { body["spec"].clone() } else { body.clone() }
}

/// The lines of both texts, with `-` for removed and `+` for added ones.
pub(super) fn changed_lines(before: &str, after: &str) -> String {
    let [before, after] = [before, after].map(|text| text.split_inclusive('\n').collect::<Vec<_>>());
    // `TextDiff` would link all algorithms of the crate: 0.5 MB.
    let mut edits = Replace::new(Capture::new());
    let Ok(()) = myers::diff(&mut edits, &before, 0..before.len(), &after, 0..after.len());
    let mut text = String::new();
    for change in edits.into_inner().ops().iter().flat_map(|edit| edit.iter_changes(&before, &after)) {
        text.extend([&change.tag().to_string(), " ", change.value()]);
    }
    text
}

#[derive(Debug, Args)]
pub(super) struct GetArguments {
    /// Kind, such as Mesh or Revocation, or `all`
    kind: String,
    /// Show only the document with this name, or NAMESPACE/NAME
    #[arg(conflicts_with = "signed")]
    name: Option<String>,
    /// Print the signed documents and the known certificates, for signing on a machine without an agent (--documents)
    #[arg(long)]
    signed: bool,
}

const DOCUMENTS: Listing<DocumentReport> = Listing {
    columns: &[
        column("KIND", |one| one.kind.clone()),
        column("NAMESPACE", |one| one.namespace.clone()),
        column("NAME", |one| one.name.clone()),
        column("REVISION", |one| one.revision.to_string()),
        column("SIGNED", |one| ago(one.signed_at)),
        column("CONFLICTS", |one| one.conflicts.to_string()),
        wide_column("SIGNER", |one| one.signer.clone()),
    ],
    name: |one| one.name.clone(),
    empty: "no such document",
};

pub(super) async fn get(global: &Global, arguments: &GetArguments) -> Result<(), Failure> {
    let GetArguments { kind, name, signed } = arguments;
    let is_kind = |one: &str| kind == "all" || one.eq_ignore_ascii_case(kind);
    if *signed {
        let store = store_of(&global.client().signed_documents().await?)?;
        let chosen = store.documents().filter(|one| one.name().kind == MESH_KIND || is_kind(&one.name().kind));
        let certificates = revoke::certificate_lines(&global.client().seen_certificates().await?);
        return Ok(write_stdout(&(starling_documents::to_text(chosen) + &certificates))?);
    }
    let DocumentsReport { documents: mut found, trials, .. } = global.client().documents().await?;
    let is_named = |one: &DocumentReport, name: &String| {
        one.name == *name || name.split_once('/') == Some((one.namespace.as_str(), one.name.as_str()))
    };
    found.retain(|one| is_kind(&one.kind) && name.as_ref().is_none_or(|name| is_named(one, name)));
    // A document may exist only as a trial.
    let is_shown = |one: &DocumentName| {
        is_kind(&one.kind)
            && name.as_ref().is_none_or(|name| one.name == *name || format!("{}/{}", one.namespace, one.name) == *name)
    };
    print_trials(&trials, is_shown);
    if let Some(name) = name.as_ref().filter(|_| found.is_empty()) {
        return Err(Failure::new(
            Exit::NotFound,
            format!("there is no {kind} '{name}'"),
            "without a name all are listed",
        ));
    }
    match (global.output, &found[..]) {
        (Format::Json | Format::Yaml, [one]) if name.is_some() => {
            print_document(global.output, &with_status(one, &trials))
        }
        (Format::Json | Format::Yaml, all) => {
            print_document(global.output, &all.iter().map(|one| with_status(one, &trials)).collect::<Vec<_>>())
        }
        _ => DOCUMENTS.print(global.output, &found),
    }
}

/// A document as a manifest. Its trial is in `status`, which `apply` ignores.
fn with_status(one: &DocumentReport, trials: &[TrialReport]) -> Value {
    let mut status = json!({
        "revision": one.revision, "signer": one.signer, "signedAt": one.signed_at, "conflicts": one.conflicts,
    });
    let is_it = |trial: &&TrialReport| {
        trial.running && (&trial.kind, &trial.namespace, &trial.name) == (&one.kind, &one.namespace, &one.name)
    };
    if let Some(trial) = trials.iter().find(is_it) {
        status["trial"] = json!({
            "until": trial.until, "hosts": trial.hosts, "signer": trial.signer, "spec": trial.spec,
        });
    }
    let name = DocumentName { kind: one.kind.clone(), namespace: one.namespace.clone(), name: one.name.clone() };
    let mut manifest = to_manifest(&name, &one.spec);
    manifest["status"] = status;
    manifest
}

pub(super) fn convert_file(arguments: &FileArguments) -> Result<(), Failure> {
    let manifests: Vec<Value> = read_yaml(&arguments.file)?.iter().map(Node::to_value).collect();
    let conversion = convert(&manifests);
    for note in &conversion.notes {
        eprintln!("{}", sanitize(&note.to_string()));
    }
    if conversion.documents.is_empty() {
        eprintln!("no policy was converted");
    } else {
        write_stdout(&conversion_yaml(&conversion)?)?;
    }
    if conversion.is_incomplete() {
        let hint = "write them by hand: without a document, their services are open to all by default";
        return Err(Failure::new(Exit::Failed, "some policies were not converted", hint));
    }
    Ok(())
}

/// A document with its fields in the order of the reference.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConvertedDocument<'c> {
    api_version: &'static str,
    kind: &'static str,
    metadata: Metadata,
    spec: &'c PolicySpec,
}

fn conversion_yaml(conversion: &Conversion) -> Result<String, Failure> {
    let documents = conversion.documents.iter().map(|Converted { namespace, name, spec }| {
        let metadata = Metadata { name: name.clone(), namespace: namespace.clone() };
        ConvertedDocument { api_version: API_VERSION, kind: KIND, metadata, spec }
    });
    let text = serde_saphyr::to_string_multiple(&documents.collect::<Vec<_>>()).map_err(anyhow::Error::from)?;
    // Repeat the warnings in the file, for the person who applies it.
    let missing = conversion.notes.iter().filter(|note| note.effect == Effect::NotConverted);
    let missing: String = missing.map(|note| ["# ", &sanitize(&note.to_string()), "\n"].concat()).collect();
    Ok(format!("{CONVERT_HEADER}{missing}{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_marks_removed_and_added_lines() {
        assert_eq!(changed_lines("a\nb\nc\n", "a\nx\nc\nd\n"), "  a\n- b\n+ x\n  c\n+ d\n");
        assert_eq!(changed_lines("", "a\n"), "+ a\n");
    }

    /// Output of `kubectl get -o yaml`, with Windows line ends and a byte order mark.
    const LISTED: &str = "\u{feff}apiVersion: v1
items:
- apiVersion: security.istio.io/v1
  kind: AuthorizationPolicy
  metadata: { name: orders, namespace: shop, resourceVersion: \"7\", managedFields: [{ manager: kubectl }] }
  spec:
    selector: { matchLabels: { app: orders } }
    rules:
    - from: [{ source: { principals: [\"*\"] } }]
      to: [{ operation: { paths: [\"*.js\", \"/items/*\"], methods: [\"GET\"] } }]
- apiVersion: security.istio.io/v1
  kind: AuthorizationPolicy
  metadata: { name: ports, namespace: shop }
  spec: { action: DENY, rules: [{ to: [{ operation: { ports: [\"8080\"] } }] }] }
kind: List
metadata: { resourceVersion: \"\" }
---
# an empty document
---
";

    #[test]
    fn converted_output_can_be_applied() {
        let dir = tempfile::tempdir().unwrap();
        let (input, output) = (dir.path().join("istio.yaml"), dir.path().join("starling.yaml"));
        std::fs::write(&input, LISTED.replace('\n', "\r\n")).unwrap();
        let manifests: Vec<Value> = read_yaml(&input).unwrap().iter().map(Node::to_value).collect();
        let conversion = convert(&manifests);
        assert_eq!((conversion.notes.len(), conversion.documents.len()), (1, 1), "{conversion:?}");
        let text = conversion_yaml(&conversion).unwrap();
        assert!(text.contains("\n# AuthorizationPolicy shop/ports: spec.rules[0].to[0].operation.ports: "), "{text}");
        std::fs::write(&output, text).unwrap();
        let applied = read(&output).unwrap();
        assert_eq!(applied[0].spec, serde_json::to_value(&conversion.documents[0].spec).unwrap());
    }
}
