//! `starling apply`: checks documents against the mesh, signs them and publishes them.

use std::path::Path;

use clap::Args;
use serde_json::json;
use starling_apply::{check_rights, read_signed, store_of};
use starling_documents::{Document, TRIAL_KIND, check_age};
use starling_manifest::{Manifest, check_mode, check_replaced};
use starling_proto::clock;

use crate::args::Global;
use crate::documents::file::{FileArguments, read};
use crate::documents::sign::{MAX_FILE, OutArguments, Published, SignerArguments, Signing, publish, read_text};
use crate::failure::{Exit, Failure};
use crate::protection::Proposal;
use crate::trial::{TrialArguments, check_time, check_unmasked, shown_name, sign_change};
use crate::{direct, quota, route_change, routes};

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    #[command(flatten)]
    file: FileArguments,
    #[command(flatten)]
    change: ChangeArguments,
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
    /// End a trial, apply an unconfirmed trial, or allow a change to the mode Audit or a route that would not do what it says
    #[arg(long)]
    pub(crate) force: bool,
}

pub(crate) async fn apply(global: &Global, ApplyArguments { file, change }: &ApplyArguments) -> Result<(), Failure> {
    if !change.signer.is_given(global) {
        return apply_signed(global, &file.file, change.force).await;
    }
    let manifests = read(&file.file)?;
    let signing = change.signer.open(global).await?;
    let proposal = Proposal::load(global, Some(&signing.present), &manifests).await;
    proposal.warn_of_unknown_names();
    proposal.test()?;
    sign_and_publish(global, &signing, &proposal, change, None).await?.report(global, &signing, change).await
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

    let routes: Vec<_> = manifests.iter().filter_map(|one| Some((one, one.route(present, Some(key))?))).collect();
    if !force {
        check_rights(present, &routes)?;
    }
    routes::review(global, present, manifests, &routes).await?;
    proposal.warn_of_gaps(global).await;
    if manifests.iter().any(|manifest| manifest.policy().is_some()) {
        direct::warn_of_change(global, &signing.signer, proposal.before.policies(), proposal.after.policies()).await;
    }
    let bounds = quota::review(global, proposal).await;
    let names: Vec<_> = manifests.iter().map(Manifest::document_name).collect();
    trial.check(global, (signing, &signer.known), &names).await?;

    let options = trial.options(*force);
    let mut signed = Vec::new();
    for (manifest, name) in manifests.iter().zip(&names) {
        if !force {
            check_mode(present, manifest)?;
        }
        check_replaced(present, manifests, manifest)?;
        if trial.is_trial() && manifest.fault().is_some() {
            return Err(Failure::new(Exit::Usage, format!("{name} cannot be tried"), "write `for` in its spec"));
        }
        let change = sign_change(signing, name, Some(manifest.body(present)), &options)?;
        if change.is_empty() {
            eprintln!("{name}: unchanged");
        }
        signed.extend(change);
    }
    if split_rule.is_some() {
        make_revertible(signing, &mut signed);
    }

    let route_change = signing.route_change(global, &names, &signed).await?;
    if let Some(change) = &route_change {
        route_change::refuse(&route_change::blocking(global, change, split_rule).await, *force)?;
    }

    let published = signing.publish(global, out, &signed).await?;
    if let Some(change) = &route_change {
        route_change::print(change);
    }
    if !out.is_given() && (!routes.is_empty() || manifests.iter().any(|manifest| manifest.fault().is_some())) {
        routes::warn_of_older_members(global).await;
    }
    Ok(Changed { published, signed, bounds, is_trial: trial.is_trial() })
}

/// Adds the record that `starling undo` needs to a permanent change. The record also ends a running trial.
fn make_revertible(signing: &Signing, signed: &mut Vec<Document>) {
    let Some(version) = signed.iter().find(|document| document.name().kind != TRIAL_KIND).cloned() else { return };

    match signing.author().record_replaced(&version) {
        Ok(record) => *signed = vec![version, record],
        Err(refusal) => eprintln!("warning: `starling undo` cannot revert this change: {refusal}"),
    }
}

/// The result of [`sign_and_publish`].
pub(crate) struct Changed {
    published: Published,
    signed: Vec<Document>,
    /// The most that the nodes admit, for each limit.
    bounds: Vec<String>,
    is_trial: bool,
}

impl Changed {
    /// Is the change in effect, and no trial?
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
async fn apply_signed(global: &Global, file: &Path, force: bool) -> Result<(), Failure> {
    let text = read_text(file, MAX_FILE)?;
    if starling_documents::mesh_of(&text).is_none() {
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
    check_age(&present, &documents, &new, clock::now_secs())?;
    check_time(&new)?;
    if !force {
        check_unmasked(&present, &documents)?;
    }
    publish(global, &store, &new).await?;
    report_applied(global, &Published::InEffect, &new, &[])
}
