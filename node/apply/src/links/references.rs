//! Finds the documents that use the names of a link. They match nothing once that link is deleted or renamed.

use std::collections::{BTreeMap, BTreeSet};

use starling_documents::{Document, DocumentName, LINK_KIND, MeshLink, Store};
use starling_manifest::Manifest;
use starling_proto::{Finding, LinkName, node_list};
use starling_quota::QUOTA_KIND;

use super::links_of;

/// The names of the links that each document refers to.
pub struct LinkReferences {
    by_document: BTreeMap<DocumentName, BTreeSet<String>>,
    /// Links that the mesh has had, and that it lacks after the change.
    deleted: BTreeSet<String>,
    /// The valid links before the change.
    before: Vec<MeshLink>,
}

impl LinkReferences {
    /// The references after a change that deletes some documents and applies others.
    pub fn after(present: &Store, deleted: &[DocumentName], manifests: &[Manifest]) -> Self {
        let applied = manifests.iter().map(|manifest| {
            let name = manifest.document_name();
            let links = links_in(&name, &manifest.body(present).to_string());
            (name, links)
        });
        Self::new(present, deleted, applied)
    }

    /// Like [`Self::after`], for documents that are already signed.
    pub fn after_signed(present: &Store, deleted: &[DocumentName], applied: &[&Document]) -> Self {
        Self::new(present, deleted, applied.iter().copied().map(references_of))
    }

    fn new(
        present: &Store,
        deleted: &[DocumentName],
        applied: impl Iterator<Item = (DocumentName, BTreeSet<String>)>,
    ) -> Self {
        let remaining = present.without(deleted);
        let mut by_document: BTreeMap<_, _> =
            remaining.effective_all().map(|found| references_of(found.document)).collect();
        by_document.extend(applied);

        let all_links = present.documents().map(Document::name).filter(|name| name.kind == LINK_KIND);
        let deleted = all_links.filter(|name| !by_document.contains_key(name)).map(|name| name.name.clone()).collect();
        Self { by_document, deleted, before: links_of(Some(present), &[]) }
    }

    /// The documents that refer to this link.
    pub fn documents<'r>(&'r self, link: &'r str) -> impl Iterator<Item = &'r DocumentName> {
        self.by_document.iter().filter(move |(_, links)| links.contains(link)).map(|(name, _)| name)
    }

    /// Refuses a new link while a policy or quota refers to a deleted link instead.
    ///
    /// A deletion does not record the other mesh's fingerprint, so the new link may be the deleted one under another name.
    /// The callers of that mesh would then escape the policy or quota.
    pub fn check_new(&self, link: &MeshLink) -> Result<(), Finding> {
        if self.before.iter().any(|old| old.name == link.name) {
            return Ok(());
        }

        let is_escaped = |name: &&DocumentName| {
            [starling_policy::KIND, QUOTA_KIND].contains(&name.kind.as_str())
                && !self.by_document[*name].contains(link.name.as_str())
        };
        for old in &self.deleted {
            let escaped = node_list(self.documents(old).filter(is_escaped));
            if !escaped.is_empty() {
                return Err(Finding::error_at(
                    "metadata.name",
                    format!("the deleted link {old} is still named by {escaped}, which would not apply to this link"),
                    format!("replace -at-{old} with -at-{} there, or delete them; --force applies it", link.name),
                ));
            }
        }
        Ok(())
    }
}

fn references_of(document: &Document) -> (DocumentName, BTreeSet<String>) {
    let body = String::from_utf8_lossy(document.body().unwrap_or_default());
    (document.name().clone(), links_in(document.name(), &body))
}

/// The names of the links that a document refers to. Searches the text for `NAMESPACE-at-LINK`, so that it covers every kind
/// and key.
fn links_in(name: &DocumentName, body: &str) -> BTreeSet<String> {
    let labels = body.split(|char: char| !char.is_ascii_alphanumeric() && char != '-');
    labels.chain([name.namespace.as_str()]).filter_map(LinkName::in_namespace).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_found_in_names_patterns_and_the_namespace() {
        let name =
            DocumentName { namespace: "shop-at-north".to_owned(), ..DocumentName::cluster_wide(QUOTA_KIND, "a") };
        let body = r#"{"from":["front.shop-at-east","*-at-west/*","look-at-this-one","a-at-b-at-south"]}"#;

        assert_eq!(Vec::from_iter(links_in(&name, body)), ["east", "north", "south", "west"]);
    }
}
