//! The refusals and warnings of `apply`, `diff` and `delete` for links.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use starling_apply::links::{LinkReferences, LinkReview, links_of};
use starling_apply::table_of;
use starling_documents::{Document, DocumentName, LINK_KIND, Problem, Store};
use starling_manifest::{Manifest, to_manifest};
use starling_proto::{LINK_LABEL, LinkName, node_list};

use crate::args::Global;
use crate::documents::file::{manifest_of, refusal, warn};
use crate::failure::{Exit, Failure};

/// Refuses or warns about the links in `manifests`. `store` must not contain the documents that the change deletes.
/// Without an agent, only documents are compared.
pub(super) async fn review(global: &Global, store: &Store, manifests: &[Manifest]) -> Result<(), Failure> {
    let new: Vec<_> = manifests.iter().filter_map(|manifest| Some((manifest, manifest.link()?))).collect();
    if new.is_empty() {
        return Ok(());
    }

    let client = global.client();
    let ports = client.ports().await.unwrap_or_default();
    let mut instances: Vec<_> =
        ports.into_iter().filter(|port| port.default).map(|port| (port.service, port.node)).collect();

    // Only the label identifies an import: those of a link that was just deleted may still be in the catalog.
    let services: BTreeSet<_> = instances.iter().map(|(service, _)| service.clone()).collect();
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
        for Problem { key, cause, hint } in review.warnings(link) {
            warn(manifest, &key, &cause, &hint);
        }
    }
    Ok(())
}

/// Like [`review`], for documents of a machine that may have had no agent.
pub(super) async fn review_signed(global: &Global, present: &Store, new: &[Document]) -> Result<(), Failure> {
    let mut deleted = Vec::new();
    let mut manifests = Vec::new();
    for document in new.iter().filter(|document| document.name().kind == LINK_KIND) {
        let name = document.name();
        if present.versions(name).any(|known| known.revision() > document.revision()) {
            continue;
        }

        match document.body() {
            Some(body) => {
                manifests.push(manifest_of(&to_manifest(name, &serde_json::from_slice(body).unwrap_or_default()))?);
            }
            None => deleted.push(name.clone()),
        }
    }
    review(global, &present.without(&deleted), &manifests).await
}

/// Refuses a link that may be a renamed one, if its policies or quotas still have the old name.
pub(super) fn check_renamed(present: &Store, pruned: &[DocumentName], manifests: &[Manifest]) -> Result<(), Failure> {
    let references = LazyCell::new(|| LinkReferences::after(present, pruned, manifests));
    for (manifest, link) in manifests.iter().filter_map(|manifest| Some((manifest, manifest.link()?))) {
        references.check_new(link).map_err(|problem| refusal(manifest, Exit::Denied, &problem))?;
    }
    Ok(())
}

/// Names the documents that refer to a link which is being deleted.
pub(super) fn warn_of_references(present: &Store, deleted: &[DocumentName]) {
    let references = LazyCell::new(|| LinkReferences::after(present, deleted, &[]));
    for link in deleted.iter().filter(|name| name.kind == LINK_KIND) {
        let documents = node_list(references.documents(&link.name));
        if !documents.is_empty() {
            eprintln!("warning: the link {} is still named by {documents}", link.name);
            eprintln!("  hint: they apply to the next link with this name, and to none with another name");
        }
    }
}
