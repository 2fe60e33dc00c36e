//! The refusals and warnings of `apply`, `diff` and `delete` for links.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use starling_apply::links::{LinkReferences, LinkReview, links_of};
use starling_apply::table_of;
use starling_documents::{Document, DocumentName, LINK_KIND, Store};
use starling_manifest::{Manifest, to_manifest};
use starling_proto::{Finding, LINK_LABEL, LinkName, node_list};

use crate::args::Global;
use crate::documents::file::{manifest_of, refusal, warn};
use crate::failure::{Exit, Failure};
use crate::output;

/// Refuses or warns about the links in `manifests`. `store` must not contain the documents that the change deletes.
/// Without an agent, only documents are compared.
pub(crate) async fn review(global: &Global, store: &Store, manifests: &[Manifest]) -> Result<(), Failure> {
    let new: Vec<_> = manifests.iter().filter_map(|manifest| Some((manifest, manifest.link()?))).collect();
    if new.is_empty() {
        return Ok(());
    }

    let client = global.client();
    let ports = client.ports().await.unwrap_or_default();
    let mut instances: Vec<_> =
        ports.into_iter().filter(|port| port.default).map(|port| (port.service, port.node)).collect();

    let services: BTreeSet<_> = instances.iter().map(|(service, _)| service.clone()).collect();

    // Leave imports out of `instances`. Only the label identifies an import, because the imports of a link that was just
    // deleted may still be in the catalog.
    for service in services.iter().filter(|service| LinkName::in_namespace(service.namespace()).is_some()) {
        let endpoints = client.endpoints(service).await.unwrap_or_default();
        if endpoints.iter().all(|endpoint| endpoint.labels.contains_key(LINK_LABEL)) {
            instances.retain(|(other, _)| other != service);
        }
    }

    let routes = table_of(store).with(manifests.iter().filter_map(|manifest| manifest.route(store, None)));
    let review = LinkReview {
        store,
        links: links_of(Some(store), manifests),
        members: client.members().await.unwrap_or_default(),
        instances,
        routed: routes.names().cloned().collect(),
    };
    for (manifest, link) in new {
        review.check(link).map_err(|problem| refusal(manifest, Exit::Failed, &problem))?;
        for warning in review.warnings(link) {
            warn(manifest, &warning);
        }
    }
    Ok(())
}

/// Like [`review`] and [`check_renamed`], for documents that were signed elsewhere, where no agent may have checked them.
pub(super) async fn review_signed(
    global: &Global,
    present: &Store,
    new: &[Document],
    force: bool,
) -> Result<(), Failure> {
    let is_latest =
        |document: &&Document| present.versions(document.name()).all(|known| known.revision() <= document.revision());
    let (applied, deletions): (Vec<_>, Vec<_>) =
        new.iter().filter(is_latest).partition(|document| document.body().is_some());
    let deleted: Vec<_> = deletions.iter().map(|document| document.name().clone()).collect();

    let mut manifests = Vec::new();
    for document in applied.iter().filter(|document| document.name().kind == LINK_KIND) {
        let body = serde_json::from_slice(document.body().unwrap_or_default()).unwrap_or_default();
        manifests.push(manifest_of(&to_manifest(document.name(), &body))?);
    }

    if !force
        && let Some((manifest, problem)) =
            find_renamed(&manifests, || LinkReferences::after_signed(present, &deleted, &applied))
    {
        return Err(refusal(manifest, Exit::Denied, &problem));
    }
    review(global, &present.without(&deleted), &manifests).await
}

/// Refuses a link that may be a renamed one, if its policies or quotas still have the old name.
pub(super) fn check_renamed(present: &Store, pruned: &[DocumentName], manifests: &[Manifest]) -> Result<(), Failure> {
    match find_renamed(manifests, || LinkReferences::after(present, pruned, manifests)) {
        Some((manifest, problem)) => Err(refusal(manifest, Exit::Denied, &problem)),
        None => Ok(()),
    }
}

/// Warns about a link that [`check_renamed`] would refuse.
pub(super) fn warn_of_renamed(present: &Store, pruned: &[DocumentName], manifests: &[Manifest]) {
    if let Some((manifest, problem)) = find_renamed(manifests, || LinkReferences::after(present, pruned, manifests)) {
        warn(manifest, &problem);
    }
}

fn find_renamed(manifests: &[Manifest], references: impl FnOnce() -> LinkReferences) -> Option<(&Manifest, Finding)> {
    let references = LazyCell::new(references);
    manifests.iter().find_map(|manifest| {
        let link = manifest.link()?;
        Some((manifest, references.check_new(link).err()?))
    })
}

/// Names the documents that refer to a link which is being deleted.
pub(super) fn warn_of_references(present: &Store, deleted: &[DocumentName]) {
    let references = LazyCell::new(|| LinkReferences::after(present, deleted, &[]));
    for link in deleted.iter().filter(|name| name.kind == LINK_KIND) {
        let documents = node_list(references.documents(&link.name));
        if !documents.is_empty() {
            let message = format!("the link {} is still named by {documents}", link.name);
            let hint = "they apply to the next link with this name, and to none with another name";
            output::report(&Finding::warning(message).with_hint(hint));
        }
    }
}
