//! Files as the desired state of a source: which documents they take over, and which they no longer have.
//!
//! A source is the name of a set of files (`--source`), and is signed into each of their documents. To adopt a document is
//! to sign it with that source. To prune a document is to delete it because the files no longer have it.

use std::collections::BTreeSet;

use starling_documents::{Document, DocumentName, PublicKey, Refusal, RefusalKind, Store};
use starling_manifest::{Manifest, has_source};

use crate::managed::check_unmanaged;

/// The documents of a source that its files no longer have. Never a revocation, or a document of a Kubernetes resource.
pub fn prunable(present: &Store, source: &str, manifests: &[Manifest]) -> Vec<DocumentName> {
    let kept: BTreeSet<DocumentName> = manifests.iter().map(Manifest::document_name).collect();
    let of_source = present.effective_all().filter(|found| found.document.source() == Some(source));

    let names = of_source.map(|found| found.document.name());
    names.filter(|name| !kept.contains(name) && may_adopt(present, name)).cloned().collect()
}

/// Fails if the document belongs to another source, which would take it back or miss it. `move_from` has the sources whose
/// documents may be taken over.
pub fn check_source(present: &Store, name: &DocumentName, source: &str, move_from: &[String]) -> Result<(), Refusal> {
    let is_foreign = |other: &&str| *other != source && !move_from.iter().any(|given| given == other);
    let Some(other) = live(present, name).and_then(Document::source).filter(is_foreign) else { return Ok(()) };

    let hint = format!(
        "to move it to {source}, add --move-from {other}, and only then remove it from the files of {other}; to leave it \
         there, remove it from these files"
    );
    Err(Refusal::new(RefusalKind::Denied, format!("{name} belongs to the source {other}"), hint))
}

/// Whether applying unchanged content still signs it: to name its source, or so that it outlives its present signer.
pub fn needs_signature(present: &Store, name: &DocumentName, key: PublicKey, source: Option<&str>) -> bool {
    let differs = |version: &Document| version.signer() != key || (source.is_some() && version.source() != source);

    live(present, name).is_some_and(differs)
        && may_adopt(present, name)
        && present.mesh().is_some_and(|mesh| mesh.spec.may_sign(key, name))
}

fn may_adopt(present: &Store, name: &DocumentName) -> bool {
    has_source(&name.kind) && check_unmanaged(present, name).is_ok()
}

/// The version of a document that is in effect; `None` if there is none, or if that version is a deletion.
fn live<'s>(present: &'s Store, name: &DocumentName) -> Option<&'s Document> {
    present.effective(name).map(|found| found.document).filter(|version| version.body().is_some())
}
