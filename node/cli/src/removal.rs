//! Compares the mesh before and after a change that removes an administrator or an authority.
//!
//! Such a change is a "removal": documents and certificates that depend on the removed rights end with it. A removal is
//! "urgent" if it responds to a stolen key, and "ordinary" otherwise. `present` has the documents of the mesh, and `store`
//! also has those of the CA directory.

use jiff::Timestamp;
use starling_apply::{check_replacements, losses, refuse_removal, send, store_of};
use starling_documents::{Document, MESH_KIND, REVOCATION_KIND, Removal, Store};
use starling_identity::ca::{self, Administrator};
use starling_proto::{Finding, clock};

use crate::args::Global;
use crate::documents::sign::agent_documents;
use crate::failure::Failure;
use crate::output;
use crate::protection::warn_of_ended_policies;
use crate::seen_certificates::known_certificates;

/// Adds the versions that the owner has signed again for a removal that the mesh does not have yet.
///
/// The CA directory keeps them with the removal. If a later change published the removal alone, it would end the policies and
/// revocations that the owner has chosen to keep.
pub(super) fn with_replacements(present: &Store, store: &Store, signed: &[Document]) -> Vec<Document> {
    let mut documents = signed.to_vec();
    let Some(mesh) = store.mesh() else { return documents };

    for version in present.effective_versions() {
        let name = version.name();
        if mesh.spec.may_sign(version.signer(), name) || signed.iter().any(|document| document.name() == name) {
            continue;
        }

        // A version with other content is a change in a file, which only `apply` publishes.
        let is_replacement = |next: &&Document| next.has_seen(version.hash()) && next.body() == version.body();
        documents.extend(store.effective(name).map(|found| found.document).filter(is_replacement).cloned());
    }
    documents
}

/// Refuses a removal that would end something that its signer has kept, or an ordinary one that would end something that its
/// signer did not see. Otherwise lists what it ends.
///
/// Any change may bring a removal with it, because the CA directory keeps those that were never applied.
pub(super) async fn review(
    global: &Global,
    present: &Store,
    store: &Store,
    signed: &[Document],
    force: bool,
) -> Result<(), Failure> {
    if store.mesh_documents().all(|version| present.mesh_documents().any(|known| known.hash() == version.hash())) {
        return Ok(());
    }

    let mut after = present.clone();
    after.merge(store.mesh_documents().chain(signed).cloned().collect(), clock::now_secs());
    let Some(removal) = Removal::between(present, &after) else { return Ok(()) };

    let losses = find_losses(global, &removal, &after).await?;
    let verdict = if losses.is_empty() || removal.is_urgent {
        check_replacements(&removal, present)
    } else {
        Err(refuse_removal(&removal, present, &losses))
    };
    if let Err(refusal) = verdict
        && !force
    {
        publish_revocations(global, present, signed).await?;
        return Err(refusal.into());
    }

    for loss in &losses {
        output::report(&Finding::warning(format!("this removal ends {loss}")));
    }
    if !removal.documents.is_empty() {
        warn_of_ended_policies(global, present, &after).await;
    }
    Ok(())
}

/// Fails if a change of the `Mesh` document would be refused for a removal that the CA directory has already. Call it before the
/// change is signed: the directory would keep it, and a later command would publish it.
pub(super) async fn refuse_pending(global: &Global, owner: &Administrator, known: &[Document]) -> Result<(), Failure> {
    let Some(report) = agent_documents(global).await? else { return Ok(()) };
    let present = store_of(&report)?;

    let mut after = present.clone();
    let own = ca::read_documents(owner.dir(), owner.trust_domain())?;
    let pending = own.iter().chain(known).filter(|document| document.name().kind == MESH_KIND);
    after.merge(pending.cloned().collect(), clock::now_secs());
    let Some(removal) = Removal::between(&present, &after).filter(|removal| !removal.is_urgent) else { return Ok(()) };

    let losses = find_losses(global, &removal, &after).await?;
    if losses.is_empty() { Ok(()) } else { Err(refuse_removal(&removal, &present, &losses).into()) }
}

async fn find_losses(global: &Global, removal: &Removal<'_>, after: &Store) -> Result<Vec<String>, Failure> {
    let certificates =
        if removal.authorities.is_empty() { Vec::new() } else { known_certificates(&global.client()).await? };
    Ok(losses(removal, after, &certificates, Timestamp::now()))
}

/// Publishes only the new revocations in `signed`. A revocation must not be delayed because a removal that came with it is
/// refused.
async fn publish_revocations(global: &Global, present: &Store, signed: &[Document]) -> Result<(), Failure> {
    let is_new = |document: &&Document| {
        let name = document.name();
        let known = present.effective(name).map(|found| found.document);
        name.kind == REVOCATION_KIND
            && document.body().is_some()
            && known.is_none_or(|known| known.body().is_none() && document.has_seen(known.hash()))
    };

    let revocations: Vec<&Document> = signed.iter().filter(is_new).collect();
    if !revocations.is_empty() {
        send(&global.client(), starling_documents::to_text(revocations)).await?;
        eprintln!("the revocation is in effect, but nothing else");
    }
    Ok(())
}
