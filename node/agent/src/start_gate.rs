//! Decides when a node that has started knows enough policies to serve requests.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use starling_documents::Store;
use tokio::sync::watch;

use crate::state::State;

/// Maximum time after the start in which requests wait for the current policies.
const POLICY_TIMEOUT: Duration = Duration::from_secs(5);
/// Exists until the first documents have arrived. A node may store members before that, and then restart.
const MARKER: &str = "awaiting-documents";

/// Holds requests until the policies are current, because those on disk may be outdated. The first node of a mesh
/// serves its own programs at once, but a request from another node proves that it has peers. `in_effect`: the
/// documents whose policies are applied.
pub(crate) fn open_when_current(state: &State, mut in_effect: watch::Receiver<Arc<Store>>) {
    let gate = Arc::clone(&state.proxy.start_gate);
    let documents = state.membership.documents().clone();
    let marker = state.config.load().node.data_dir.join(MARKER);

    if is_new_in_existing_mesh(state, &marker) {
        gate.lock();
        // If the directory is read-only, the next start finds no members either.
        let _ = fs::write(&marker, "");
    } else if !state.has_other_seeds() && !state.membership.has_previous_members() {
        gate.open_for_own();
    }

    tokio::spawn(async move {
        let is_confirmed = tokio::time::timeout(POLICY_TIMEOUT, documents.confirmed()).await.is_ok();
        if !is_confirmed && gate.is_locked() {
            tracing::warn!("this node refuses calls until a member has sent it the mesh's policies");
            gate.refuse();
            documents.confirmed().await;
        }

        // An error means that the node is stopping.
        let _ = in_effect.wait_for(|store| Arc::ptr_eq(store, &documents.load())).await;
        let _ = fs::remove_file(marker);
        gate.open();
    });
}

/// A certificate from another node proves that the mesh ran before. Any other node may be the first one to start.
fn is_new_in_existing_mesh(state: &State, marker: &Path) -> bool {
    let membership = &state.membership;
    let was_enrolled =
        state.proxy.identity.load().is_from_enroller() && !membership.documents().is_enroller(membership.id());

    was_enrolled && state.has_other_seeds() && (!membership.has_previous_members() || marker.exists())
}
