//! Hands signed documents to an agent, and waits for their effect.

use std::time::Duration;

use starling_admin::{Client, ClientError, DocumentsReport};
use starling_documents::{Document, MAX_NAMES, MAX_OWNER_NAMES, MESH_KIND, Refusal, RefusalKind, Store, TRIAL_KIND};
use starling_proto::{clock, size_factor};
use tokio::time::Instant;

use crate::stores::store_of;

/// Interval of polling which members have a change.
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait until all members that are up have a change; slower members get it later. Large meshes multiply it by
/// `size_factor`.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of all documents of a mesh, in bytes. Every node keeps them in memory.
const MAX_MESH_DOCUMENTS: usize = 64 << 20;
const OTHER_MESH: &str = "the mesh has another Mesh document, which does not follow the one of this command";

/// Why documents are not in effect.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    /// A request to the agent failed.
    #[error(transparent)]
    Agent(#[from] ClientError),
    /// The mesh has other versions.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Adds documents to a copy of the store. Fails if one is refused, displaces another, or exceeds the size limit.
pub fn merge_checked(store: &Store, signed: &[Document]) -> Result<Store, Refusal> {
    let mut after = store.clone();
    let merged = after.merge(signed.to_vec(), clock::now_secs());
    if let Some((name, error)) = merged.refused.into_iter().next() {
        return Err(Refusal::new(
            RefusalKind::Denied,
            format!("{name}: {error}"),
            "`starling admin list` shows who may sign what",
        ));
    }

    if let Some(name) = merged.dropped.first() {
        let message =
            format!("{name} would end: a key may sign {MAX_NAMES} documents, that of the owner {MAX_OWNER_NAMES}");
        return Err(Refusal::new(RefusalKind::Failed, message, "delete some first, or sign with another key"));
    }

    let size: usize = after.documents().map(|document| document.signed().document.len()).sum();
    let grows = size > store.documents().map(|document| document.signed().document.len()).sum();
    if size > MAX_MESH_DOCUMENTS && grows {
        let message = format!(
            "the documents of the mesh would have {} MiB, the limit is {}",
            size >> 20,
            MAX_MESH_DOCUMENTS >> 20
        );
        return Err(Refusal::new(
            RefusalKind::Failed,
            message,
            "every host keeps them in memory: delete some, or use patterns",
        ));
    }
    Ok(after)
}

/// Publishes documents, waits for the members, and reports the members that still lack them.
///
/// `present` has the agent's documents. `store` has the documents in `signed`, and the `Mesh` document that they need.
pub async fn publish(
    client: &Client,
    mut present: Store,
    store: &Store,
    signed: &[Document],
) -> Result<DocumentsReport, PublishError> {
    // A new Mesh document can invalidate documents that others replace. Send the replacements first, where allowed.
    if present.mesh().map(|mesh| mesh.document.hash()) != store.mesh().map(|mesh| mesh.document.hash()) {
        check_mesh_can_apply(&present, store)?;
        let refused: Vec<_> =
            present.merge(signed.to_vec(), clock::now_secs()).refused.into_iter().map(|(name, _)| name).collect();

        // `Mesh` and trial documents never go first: the end of a trial of the `Mesh` document must arrive together with the
        // new version, or the old version would apply in between.
        let may_go_first = |document: &&Document| ![MESH_KIND, TRIAL_KIND].contains(&&*document.name().kind);
        let allowed: Vec<_> =
            signed.iter().filter(may_go_first).filter(|document| !refused.contains(document.name())).collect();
        if present.mesh().is_some() && !allowed.is_empty() {
            send(client, starling_documents::to_text(allowed)).await?;
        }
    }

    let report = send(client, starling_documents::to_text(store.mesh_documents().chain(signed))).await?;
    let present = store_of(&client.signed_documents().await?)?;
    check_effect(&present, store, signed)?;
    Ok(report)
}

/// Sends documents to the agent, and waits until all members that are up have them.
pub async fn send(client: &Client, text: String) -> Result<DocumentsReport, ClientError> {
    let mut report = client.add_documents(text).await?;
    let end = Instant::now() + PROPAGATION_TIMEOUT * size_factor(report.behind.len());
    while !report.behind.is_empty() && Instant::now() < end {
        tokio::time::sleep(PROPAGATION_POLL_INTERVAL).await;
        report = client.documents_spread().await?;
    }
    Ok(report)
}

/// Whether `present` has the `Mesh` document of `expected`, or a version that follows it.
fn has_mesh_of(present: &Store, expected: &Store) -> bool {
    let Some(mesh) = expected.mesh().map(|mesh| mesh.document.hash()) else { return true };
    present.mesh_documents().any(|document| document.hash() == mesh || document.has_seen(mesh))
}

/// Refuses a `Mesh` document that the mesh would discard. The other documents would take effect although the command fails.
fn check_mesh_can_apply(present: &Store, store: &Store) -> Result<(), Refusal> {
    if present.mesh().is_none() {
        return Ok(());
    }

    let mut after = present.clone();
    after.merge(store.mesh_documents().cloned().collect::<Vec<_>>(), clock::now_secs());
    if has_mesh_of(&after, store) {
        return Ok(());
    }
    let hint = "nothing was changed; if the documents were signed before a recovery, sign them again";
    Err(Refusal::new(RefusalKind::Failed, OTHER_MESH, hint))
}

/// Checks that each signed document, or a later version that builds on it, is in effect in `present`.
fn check_effect(present: &Store, expected: &Store, signed: &[Document]) -> Result<(), Refusal> {
    let hint = "see `starling get` and `starling check`, then run the command again";
    if !has_mesh_of(present, expected) {
        return Err(Refusal::new(RefusalKind::Failed, OTHER_MESH, hint));
    }

    for document in signed.iter().filter(|document| document.name().kind != MESH_KIND) {
        let name = document.name();
        let found = present.effective(name).map(|found| found.document);
        match found {
            Some(found) if found.hash() == document.hash() || found.has_seen(document.hash()) => {}
            Some(found) => {
                let revision = found.revision();
                let signer = found.signer();
                let message = format!(
                    "{name}: revision {revision} of {signer} is in effect, not revision {}",
                    document.revision()
                );
                return Err(Refusal::new(RefusalKind::Failed, message, hint));
            }
            None => return Err(Refusal::new(RefusalKind::Failed, format!("{name} is not in effect"), hint)),
        }
    }
    Ok(())
}
