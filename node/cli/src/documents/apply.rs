//! `starling apply`: checks documents against the mesh, signs them and publishes them.
//!
//! A source is a named set of files; "pruned" documents belong to the source but are no longer in its files, and are
//! deleted. A trial is a change that ends by itself unless it is confirmed.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use clap::Args;
use serde_json::json;
use starling_apply::{changed_homes, check_rights, needs_signature, read_signed, store_of};
use starling_documents::{Document, DocumentName, MeshSpec, TRIAL_KIND, TrialDocument, check_age};
use starling_manifest::{Manifest, check_mode, check_replaced};
use starling_proto::{Finding, clock};
use starling_routes::{GRPC_ROUTE, HTTP_ROUTE};

use crate::args::Global;
use crate::documents::delete::{check_remaining_routes, to_strings};
use crate::documents::file::{FileArguments, read};
use crate::documents::sign::{MAX_FILE, OutArguments, Published, SignerArguments, Signing, publish_removal, read_text};
use crate::documents::source::SourceArguments;
use crate::documents::{homes, links};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::plan::denials;
use crate::protection::Proposal;
use crate::trial::{TrialArguments, check_time, check_unmasked, shown_name, sign_change};
use crate::{direct, quota, route_change, routes};

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    #[command(flatten)]
    file: FileArguments,
    #[command(flatten)]
    source: SourceArguments,
    #[command(flatten)]
    change: ChangeArguments,
    /// Change nothing, and exit with 1, if `plan` predicts that a call of the last hour would be denied
    #[arg(long, conflicts_with = "documents")]
    fail_on_denials: bool,
}

/// Options for signing and publishing documents.
#[derive(Debug, Args)]
pub(crate) struct ChangeArguments {
    #[command(flatten)]
    pub(crate) signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
    #[command(flatten)]
    trial: TrialArguments,
    /// Make the change although a safety check refuses it; run the command without this first, to see the risk
    #[arg(long)]
    pub(crate) force: bool,
}

pub(crate) async fn apply(global: &Global, arguments: &ApplyArguments) -> Result<(), Failure> {
    let ApplyArguments { file, source, change, fail_on_denials } = arguments;
    if !change.signer.is_given(global) {
        return match &file.file[..] {
            _ if *fail_on_denials => Err(needs_key("--fail-on-denials reads the calls of all nodes")),
            [file] if !file.is_dir() && source.source.is_none() => apply_signed(global, file, change.force).await,
            _ => Err(needs_key("a directory, several files or a source must be signed")),
        };
    }

    let manifests = read(&file.file)?;
    let signing = Signing { source: source.source.clone(), ..change.signer.open(global).await? };
    check_key(&signing)?;
    if !change.force
        && let Some(refusal) = source.refusals(&signing.present, &manifests).into_iter().next()
    {
        return Err(refusal.into());
    }

    let pruned = source.pruned(&signing.present, &manifests, Some(signing.signer.public_key()));
    let proposal = Proposal::load(global, Some(&signing.present), &manifests).await.with_pruned(pruned);
    proposal.warn_of_unknown_names();
    proposal.test()?;
    if *fail_on_denials {
        denials::refuse(global, &signing.signer, &proposal).await?;
    }
    sign_and_publish(global, &signing, &proposal, change, None).await?.report(global, &signing, change).await
}

/// Unchanged files need no signature, but a pipeline must notice that its key was removed.
fn check_key(signing: &Signing) -> Result<(), Failure> {
    let key = signing.signer.public_key();
    let is_listed = |mesh: &MeshSpec| mesh.owner == key || mesh.administrators.iter().any(|right| right.key == key);
    if signing.store.mesh().is_none_or(|mesh| is_listed(&mesh.spec)) {
        return Ok(());
    }

    let hint = "it may have been removed; `starling admin list` shows who may sign what";
    Err(Failure::new(Exit::Denied, format!("the key {key} may not sign anything in this mesh"), hint))
}

/// Checks documents against the mesh, signs those that have changed, and publishes them. `split_rule`: the index of the
/// rule whose weights `starling split` sets.
pub(crate) async fn sign_and_publish(
    global: &Global,
    signing: &Signing,
    proposal: &Proposal<'_>,
    ChangeArguments { signer, out, trial, force }: &ChangeArguments,
    split_rule: Option<usize>,
) -> Result<Changed, Failure> {
    let manifests = proposal.manifests;
    let present = &signing.present;
    let key = signing.signer.public_key();

    let routes: Vec<_> =
        manifests.iter().filter_map(|manifest| Some((manifest, manifest.route(present, Some(key))?))).collect();
    if !force {
        check_rights(present, &routes)?;
        links::check_renamed(present, &proposal.pruned, manifests)?;
        if !routes.is_empty() {
            proposal.check_shares()?;
        }
    }

    let remaining = present.without(&proposal.pruned);
    links::review(global, &remaining, manifests).await?;
    routes::review(global, &remaining, manifests, &routes).await?;
    proposal.warn_of_gaps(global).await;
    Box::pin(crate::plan::links::warn_of_refusals(global, &signing.signer, proposal)).await;

    if !proposal.pruned.is_empty() || manifests.iter().any(|manifest| manifest.policy().is_some()) {
        direct::warn_of_change(global, &signing.signer, proposal.before.policies(), proposal.after.policies()).await;
    }
    let bounds = quota::review(global, proposal).await;

    let mut names: Vec<_> = manifests.iter().map(Manifest::document_name).collect();
    trial.check(global, (signing, &signer.known), &names).await?;

    // A route is limited if its signer has no rights for one of its backends. Signing such a route with a key that has those
    // rights would widen it to more callers, so an unchanged route is then signed again only with `--force`.
    let limited = LazyCell::new(|| routes::limited_by_signer(present));
    let widens = |name: &DocumentName| {
        routes.iter().any(|(_, route)| route.name == *name && !routes::is_limited(route)) && limited.contains(name)
    };

    // An unchanged document may still need the signature of this key or source.
    let source = signing.source.as_deref();
    let adopts = |name: &DocumentName| {
        split_rule.is_none()
            && !trial.is_trial()
            && needs_signature(present, name, key, source)
            && (*force || !widens(name))
    };

    let options = trial.options(*force);
    let mut signed = Vec::new();
    for (manifest, name) in manifests.iter().zip(&names) {
        if !force {
            check_mode(present, manifest)?;
        }
        check_replaced(&remaining, manifests, manifest)?;
        if trial.is_trial() && manifest.fault().is_some() {
            return Err(Failure::new(Exit::Usage, format!("{name} cannot be tried"), "write `for` in its spec"));
        }
        let change = sign_change(signing, name, Some(manifest.body(present)), &options)?;
        if !change.is_empty() {
            signed.extend(change);
        } else if adopts(name) {
            eprintln!("{name}: same content, signed again");
            signed.push(signing.sign(name.clone(), present.ordinary(name).body)?);
        } else {
            eprintln!("{name}: unchanged");
        }
    }

    for name in &proposal.pruned {
        signed.extend(sign_change(signing, name, None, &options)?);
    }
    names.extend(proposal.pruned.iter().cloned());
    if split_rule.is_some() {
        make_revertible(signing, &mut signed);
    }

    let route_change = signing.route_change(global, &names, &signed).await?;
    if !force && proposal.pruned.iter().any(|name| [HTTP_ROUTE, GRPC_ROUTE].contains(&&*name.kind)) {
        check_remaining_routes(route_change.as_ref())?;
    }
    if let Some(change) = &route_change {
        route_change::refuse(&change.surprises(split_rule), *force)?;
    }

    let new_homes = signing.changed_homes(&signed);
    if !force {
        homes::review(global, &new_homes).await?;
    }

    let published = signing.publish(global, out, &signed).await?;
    if matches!(published, Published::InEffect) {
        homes::await_and_describe(global, &new_homes).await?;
    }
    if let Some(change) = &route_change {
        route_change::print(change);
    }
    Ok(Changed { published, signed, pruned: to_strings(&proposal.pruned), bounds, is_trial: trial.is_trial() })
}

/// Adds the record that `starling undo` needs to a permanent change. The record also ends a running trial.
fn make_revertible(signing: &Signing, signed: &mut Vec<Document>) {
    let Some(version) = signed.iter().find(|document| document.name().kind != TRIAL_KIND).cloned() else { return };

    match signing.author().record_replaced(&version) {
        Ok(record) => *signed = vec![version, record],
        Err(refusal) => {
            let message = format!("`starling undo` cannot revert this change: {refusal}");
            output::report_multiline(&Finding::warning(message));
        }
    }
}

/// The result of [`sign_and_publish`].
pub(crate) struct Changed {
    published: Published,
    signed: Vec<Document>,
    pruned: Vec<String>,
    /// For each limit, the maximum that the nodes admit.
    bounds: Vec<String>,
    is_trial: bool,
}

impl Changed {
    /// Whether the change is in effect and is not a trial.
    pub(crate) const fn is_permanent(&self) -> bool {
        matches!(self.published, Published::InEffect) && !self.is_trial
    }

    pub(crate) async fn report(
        &self,
        global: &Global,
        signing: &Signing,
        change: &ChangeArguments,
    ) -> Result<(), Failure> {
        if self.is_trial {
            return change.trial.report(global, signing, (&self.published, &self.signed)).await;
        }
        report_applied(global, &self.published, &self.signed, &self.pruned, &self.bounds)
    }
}

fn report_applied(
    global: &Global,
    published: &Published,
    signed: &[Document],
    pruned: &[String],
    bounds: &[String],
) -> Result<(), Failure> {
    let mut names: Vec<String> = signed.iter().map(|document| shown_name(document).to_string()).collect();
    names.dedup();
    let deleted: BTreeSet<&String> = pruned.iter().collect();
    names.retain(|name| !deleted.contains(name));

    let mut value = json!({ "applied": names });
    if !pruned.is_empty() {
        value["pruned"] = json!(pruned);
    }
    let mut rows: Vec<_> = names.iter().map(|name| ("applied", name.clone())).collect();
    rows.extend(pruned.iter().map(|name| ("pruned", name.clone())));
    rows.extend(bounds.iter().map(|bound| ("limit", bound.clone())));
    published.report(global, &names.join("\n"), "applied", value, rows)
}

fn needs_key(reason: impl Display) -> Failure {
    let hint = "--dir DIR signs with the key of the authority, --key FILE with that of an administrator";
    Failure::new(Exit::Usage, format!("{reason}, and no signing key is given"), hint)
}

/// Publishes a file that `--out` wrote elsewhere.
async fn apply_signed(global: &Global, file: &Path, force: bool) -> Result<(), Failure> {
    let text = read_text(file, MAX_FILE)?;
    if starling_documents::mesh_of(&text).is_none() {
        return Err(needs_key(format!("{}: these documents are not signed", file.display())));
    }

    let present = store_of(&global.client().signed_documents().await?)?;
    let (store, documents) = read_signed(&text, file, present.domain())?;
    let is_new = |document: &&Document| !present.documents().any(|known| known.hash() == document.hash());
    let new: Vec<Document> = documents.iter().filter(is_new).cloned().collect();
    if new.is_empty() {
        eprintln!("{}: unchanged", file.display());
    }

    check_age(&present, &documents, &new, clock::now_secs())?;
    check_time(&new)?;
    if !force {
        check_unmasked(&present, &documents)?;
    }
    links::review_signed(global, &present, &new, force).await?;

    // A file that was signed before 0.5.0 may have the deletion of a home as a trial.
    for on_trial in new.iter().filter_map(TrialDocument::read).filter(|on_trial| on_trial.trial.result.is_none()) {
        homes::refuse_trial(&on_trial.tried)?;
    }
    let new_homes = changed_homes(&present, &documents);
    if !force {
        homes::review(global, &new_homes).await?;
    }

    publish_removal(global, &store, &new, force).await?;
    homes::await_and_describe(global, &new_homes).await?;
    report_applied(global, &Published::InEffect, &new, &[], &[])
}
