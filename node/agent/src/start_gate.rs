//! Decides when a node that has started knows enough policies to serve requests.
//!
//! The start gate holds requests until then. A node that joins an existing mesh and has never had its policies locks the
//! gate: after `POLICY_TIMEOUT` it refuses requests, instead of serving them with the policies on disk.

mod migrate;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use starling_documents::Store;
use starling_host::task::spawn;
use starling_proto::atomic_file;
use tokio::sync::watch;

use crate::registry::Registry;
use crate::state::State;

/// Maximum time after the start in which requests wait for the current policies.
const POLICY_TIMEOUT: Duration = Duration::from_secs(5);
/// Exists until the first documents have arrived. A node may store members before that, and then restart.
const AWAITING_FILE: &str = "awaiting-documents";
/// Exists once the documents have arrived. Holds the fingerprint of their mesh, if that had one.
const RECEIVED_FILE: &str = "received-documents";

/// Holds requests until the policies are current, because those on disk may be outdated. The first node of a mesh
/// serves its own programs at once, but a request from another node proves that it has peers. `in_effect`: the
/// documents whose policies are applied.
pub(crate) fn open_when_current(state: &State, registry: Registry, mut in_effect: watch::Receiver<Arc<Store>>) {
    let gate = Arc::clone(&state.proxy.inbound.start_gate);
    let documents = state.membership.documents().clone();
    let data_dir = state.config.load().node.data_dir.clone();

    if joins_existing_mesh(state) && !has_received_documents(state, &data_dir) {
        gate.lock();
        // If the directory is read-only, the next start finds no members either.
        let _ = fs::write(data_dir.join(AWAITING_FILE), "");
    } else if !state.has_other_seeds() && !state.membership.has_previous_members() {
        // There is no address at which to ask for newer policies.
        gate.open_for_own();
    }

    spawn(async move {
        let is_confirmed = tokio::time::timeout(POLICY_TIMEOUT, documents.confirmed()).await.is_ok();
        if !is_confirmed && gate.is_locked() {
            tracing::warn!("this node refuses calls until a member has sent it the mesh's policies");
            gate.refuse();
            documents.confirmed().await;
        }

        // An error means that the node is stopping.
        let _ = in_effect.wait_for(|store| Arc::ptr_eq(store, &documents.load())).await;
        // The home of a local database may have moved while this node was away.
        registry.review().await;
        gate.open();

        documents.confirmed().await;
        tokio::task::spawn_blocking(move || record_arrival(&data_dir, &documents.load()));
    });
}

/// Whether the mesh certainly ran before this node, which a certificate from another node proves. Any other node may be the
/// first one to start.
fn joins_existing_mesh(state: &State) -> bool {
    let membership = &state.membership;
    let was_enrolled =
        state.proxy.identity.load().is_from_enroller() && !membership.documents().is_enroller(membership.id());

    was_enrolled && state.has_other_seeds()
}

fn has_received_documents(state: &State, data_dir: &Path) -> bool {
    let Ok(fingerprint) = fs::read_to_string(data_dir.join(RECEIVED_FILE)) else {
        return !data_dir.join(AWAITING_FILE).exists() && migrate::has_unrecorded_arrival(state);
    };

    // The host may have kept its directory, and joined another mesh.
    let store = state.membership.documents().load();
    fingerprint.is_empty() || fingerprint.parse().is_ok_and(|hash| store.has_fingerprint(hash))
}

fn record_arrival(data_dir: &Path, store: &Store) {
    let fingerprint = store.first_fingerprint().map_or_default(|hash| hash.to_string());

    match atomic_file::replace(&data_dir.join(RECEIVED_FILE), fingerprint.as_bytes(), atomic_file::PUBLIC) {
        Ok(()) => {
            let _ = fs::remove_file(data_dir.join(AWAITING_FILE));
        }
        Err(error) => tracing::warn!(%error, "the arrival of the policies cannot be recorded in node.data_dir"),
    }
}
