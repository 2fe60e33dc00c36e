//! The files from which the next start learns whether this node has had the documents of its mesh.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use starling_config::Config;
use starling_documents::Store;
use starling_identity::{Identity, IdentityStore, Participation};
use starling_membership::{Documents, Membership};
use starling_proto::atomic_file;
use tokio::task::spawn_blocking;

use super::migrate;

/// Exists until the first documents have arrived. A node may store members before that, and then restart.
const AWAITING_FILE: &str = "awaiting-documents";
/// Exists once the documents have arrived. Holds the fingerprint of their mesh, if that had one.
const RECEIVED_FILE: &str = "received-documents";

/// Whether the data directory has the documents of the mesh.
pub(super) fn has_documents(data_dir: &Path, identity: &Identity, membership: &Membership, has_run: bool) -> bool {
    let Ok(fingerprint) = fs::read_to_string(data_dir.join(RECEIVED_FILE)) else {
        return !data_dir.join(AWAITING_FILE).exists()
            && migrate::has_unrecorded_arrival(identity, membership, has_run);
    };

    // The host may have kept its directory, and joined another mesh.
    let store = membership.documents().load();
    fingerprint.is_empty() || fingerprint.parse().is_ok_and(|hash| store.has_fingerprint(hash))
}

pub(super) fn record_wait(data_dir: &Path) {
    // If the directory is read-only, the next start finds no members either.
    let _ = fs::write(data_dir.join(AWAITING_FILE), "");
}

/// Records the arrival of the documents, and later the first document that the identity directory lacks.
pub(super) async fn keep_current(config: Arc<Config>, identity: IdentityStore, documents: Documents) {
    if !documents.status().is_complete() {
        documents.confirmed().await;
    }

    let mut stores = documents.subscribe();
    let mut is_first = true;
    loop {
        let store = Arc::clone(&stores.borrow_and_update());
        let participation = Participation::of_member(&identity.load(), &store);

        let config = Arc::clone(&config);
        let writing = spawn_blocking(move || {
            record_participation(&config, &store, participation);
            if is_first {
                record_arrival(&config.node.data_dir, &store);
            }
        });
        let _ = writing.await;
        is_first = false;

        if participation != Participation::Member || stores.changed().await.is_err() {
            return;
        }
    }
}

fn record_participation(config: &Config, store: &Store, participation: Participation) {
    let recorded = Participation::read(&config.identity.dir, store);
    if recorded == Some(participation) || matches!(recorded, Some(Participation::HadDocuments(_))) {
        return;
    }

    let Err(error) = participation.write(&config.identity.dir) else { return };
    // A node with seeds waits for a member even without the record.
    if config.mesh.has_other_seeds() {
        tracing::debug!(%error, "the membership cannot be recorded in identity.dir");
    } else {
        tracing::warn!(
            %error,
            "after a loss of node.data_dir, this node would serve without policies: make identity.dir writable, or set mesh.seeds"
        );
    }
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
