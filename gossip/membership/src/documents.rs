//! The signed documents of this node: verified, written to disk, then in effect.
//!
//! A version of a document is lost if its signer replaced it with another version without knowing it.

mod status;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_documents::{Document, DocumentError, DocumentName, Hash, PublicKey, Store};
use starling_host::task::spawn;
use starling_identity::{Identity, IdentityStore, Trust};
use starling_proto::mesh::v1::{MissingDocuments, SignedDocument};
use starling_proto::{NodeId, clock};
use tokio::sync::{mpsc, oneshot, watch};

pub use self::status::DocumentStatus;
use crate::command::{Command, Commands};
use crate::config::MembershipConfig;
use crate::counters::{Counters, increment};
use crate::data_dir::{DOCUMENTS, documents_file};
use crate::trials::Trials;

/// Maximum number of changes that wait. Senders wait for free space.
const MAX_CHANGES: usize = 16;
/// Maximum number of lost versions that are remembered. Later ones are ignored.
const MAX_LOST: usize = 100;
/// Interval of dropping expired revocations.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(10);

/// Handle of the documents. Cheap to clone.
#[derive(Clone)]
pub struct Documents {
    current: watch::Receiver<Arc<Store>>,
    changes: mpsc::Sender<Change>,
    status: watch::Sender<DocumentStatus>,
    trials: Arc<Trials>,
    lost: Arc<Mutex<Vec<LostVersion>>>,
}

impl Documents {
    /// The current documents.
    #[must_use]
    pub fn load(&self) -> Arc<Store> {
        Arc::clone(&self.current.borrow())
    }

    /// The changes on trial.
    #[must_use]
    pub const fn trials(&self) -> &Arc<Trials> {
        &self.trials
    }

    /// The versions that were lost on this node since its start. Each is listed until its signer replaces the winning
    /// version.
    #[must_use]
    pub fn lost(&self) -> Vec<LostVersion> {
        let store = self.load();
        let mut lost = self.lost.lock();
        lost.retain(|entry| store.versions(&entry.name).any(|version| version.hash() == entry.by));
        lost.clone()
    }

    /// Subscribes to changes of the documents.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<Store>> {
        self.current.clone()
    }

    /// How far this node can rely on its documents.
    #[must_use]
    pub fn status(&self) -> DocumentStatus {
        *self.status.borrow()
    }

    /// Takes the documents for complete and current.
    pub fn confirm(&self) {
        self.update_status(|_| DocumentStatus::Confirmed);
    }

    /// Records that all documents of a member have arrived.
    pub(crate) fn on_exchange(&self, of_member: MissingDocuments) {
        self.update_status(|status| status.after_exchange(of_member));
    }

    pub(crate) fn update_status(&self, update: impl FnOnce(DocumentStatus) -> DocumentStatus) {
        self.status.send_if_modified(|status| {
            let before = *status;
            *status = update(before);
            if *status != before {
                tracing::debug!(?before, after = ?*status, "the status of the documents has changed");
            }
            *status != before
        });
    }

    /// Waits until a member has confirmed that the documents are current, or has sent newer ones.
    pub async fn confirmed(&self) {
        // An error is impossible: `self` holds the sender.
        let _ = self.status.subscribe().wait_for(|status| *status == DocumentStatus::Confirmed).await;
    }

    /// Verifies documents and adds them in one step. They are on disk and in effect when this returns.
    pub async fn merge(&self, documents: Vec<SignedDocument>) -> DocumentsMerged {
        let (done, merged) = oneshot::channel();
        // An error means that the node stops.
        let _ = self.changes.send(Change { documents, done }).await;
        merged.await.unwrap_or_default()
    }

    /// Reads the documents of the identity and of the file, and applies the authorities in them. Keeps them up to date
    /// until the last handle is dropped.
    pub(crate) fn start(config: &MembershipConfig, counters: &Arc<Counters>, commands: &Commands) -> Self {
        let path = config.data_dir.join(DOCUMENTS);
        let identity = config.identity.clone();
        let store = Arc::new(restore(&path, &identity.load()));
        apply_trust(&store, &identity);

        let (published, current) = watch::channel(Arc::clone(&store));
        let (changes, queue) = mpsc::channel(MAX_CHANGES);
        let counters = Arc::clone(counters);
        let commands = commands.clone();
        let trials = Arc::new(Trials::open(&config.data_dir));
        let lost = Arc::<Mutex<Vec<LostVersion>>>::default();

        let (status, statuses) = watch::channel(DocumentStatus::Stored);

        let keeper = Keeper { store, path, identity, counters, commands, published, statuses, lost: Arc::clone(&lost) };
        spawn(keeper.run(queue));
        Self { current, changes, status, trials, lost }
    }

    /// Whether the `Mesh` document names this node as an enroller.
    #[must_use]
    pub fn is_enroller(&self, node: NodeId) -> bool {
        let store = self.load();
        store.mesh().is_some_and(|mesh| mesh.spec.enrollers().any(|(_, entry)| entry.gossip_key.id() == node))
    }
}

/// A version of a document that was replaced by a version of the same signer that did not know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostVersion {
    /// Name of the document.
    pub name: DocumentName,
    /// Revision of the lost version.
    pub revision: u64,
    /// The signer of both versions.
    pub signer: PublicKey,
    /// The version that replaced it.
    pub by: Hash,
}

struct Change {
    documents: Vec<SignedDocument>,
    done: oneshot::Sender<DocumentsMerged>,
}

/// Result of [`Documents::merge`].
#[derive(Debug, Default)]
pub struct DocumentsMerged {
    /// Whether any document changed.
    pub changed: bool,
    /// Refused documents; without a name if they could not be read.
    pub refused: Vec<(Option<DocumentName>, DocumentError)>,
    /// Lost versions.
    pub lost: Vec<LostVersion>,
}

/// Owns the documents and their file.
struct Keeper {
    store: Arc<Store>,
    path: PathBuf,
    identity: IdentityStore,
    counters: Arc<Counters>,
    commands: Commands,
    published: watch::Sender<Arc<Store>>,
    statuses: watch::Receiver<DocumentStatus>,
    lost: Arc<Mutex<Vec<LostVersion>>>,
}

impl Keeper {
    async fn run(mut self, mut queue: mpsc::Receiver<Change>) {
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        let mut statuses = self.statuses.clone();
        let mut is_complete = statuses.borrow_and_update().is_complete();
        self.announce(false).await;
        loop {
            let change = tokio::select! {
                change = queue.recv() => change,
                Ok(()) = statuses.changed() => {
                    let was_complete = is_complete;
                    is_complete = statuses.borrow_and_update().is_complete();
                    if is_complete != was_complete {
                        self.announce(false).await;
                    }
                    continue;
                }
                // An empty merge drops the expired revocations.
                _ = expiry.tick() => Some(Change { documents: Vec::new(), done: oneshot::channel().0 }),
            };
            let Some(Change { documents, done }) = change else { return };
            let merged = self.merge(documents).await;
            done.send(merged).ok();
        }
    }

    async fn merge(&mut self, documents: Vec<SignedDocument>) -> DocumentsMerged {
        let store = Arc::clone(&self.store);
        let path = self.path.clone();
        // Verifying the signatures of many documents takes long, and so does writing them to disk.
        let merging = tokio::task::spawn_blocking(move || merge(&store, documents, &path));
        let Ok((merged, changed, written)) = merging.await else { return DocumentsMerged::default() };

        for (name, error) in &merged.refused {
            let name = name.as_ref().map_or_else(|| "a document".to_owned(), ToString::to_string);
            self.counters.on_rejected("document", error.code(), &format_args!("{name}: {error}"));
        }
        self.remember(&merged.lost);

        if let Some(store) = changed {
            if let Err(error) = written {
                increment(&self.counters.unwritten);
                tracing::warn!(%error, "signed documents cannot be written to node.data_dir; going on without");
            }
            self.store = Arc::new(store);
            let changes_trust = apply_trust(&self.store, &self.identity);
            self.published.send_replace(Arc::clone(&self.store));
            self.announce(changes_trust).await;
        }
        merged
    }

    /// Remembers and logs the first lost version of each document.
    fn remember(&self, lost: &[LostVersion]) {
        let mut known = self.lost.lock();
        for version in lost {
            if known.len() < MAX_LOST && known.iter().all(|other| other.name != version.name) {
                let LostVersion { name, revision, signer, by } = version;
                tracing::warn!(document = %name, revision, %signer, %by, "another version of the same signer has replaced this one, which it did not know");
                known.push(version.clone());
            }
        }
    }

    /// Tells the engine, which informs other members. `changes_trust`: it also checks their certificates again.
    async fn announce(&self, changes_trust: bool) {
        // An equal hash confirms the documents of both nodes, so a node that may lack some announces one that matches none.
        let is_complete = self.statuses.borrow().is_complete();
        let hash = if is_complete { self.store.hash() } else { rand::random_range(1..=u64::MAX) };
        let owners = owners(&self.store);
        self.commands.send(Command::DocumentsChanged { hash, owners, changes_trust }).await.ok();
    }
}

/// Merges documents into a copy of the store, and writes the file. Returns the result for the caller, the new store if
/// anything changed, and the result of the write.
fn merge(
    store: &Store,
    documents: Vec<SignedDocument>,
    path: &Path,
) -> (DocumentsMerged, Option<Store>, std::io::Result<()>) {
    let mut verified = Vec::new();
    let mut refused = Vec::new();
    for document in documents {
        match Document::verify(document, store.domain()) {
            Ok(document) => verified.push(document),
            Err(error) => refused.push((None, error)),
        }
    }

    let mut store = store.clone();
    let merged = store.merge(verified, clock::now_secs());
    refused.extend(merged.refused.into_iter().map(|(name, error)| (Some(name), error)));
    let written = if merged.changed { documents_file::write(path, &store) } else { Ok(()) };

    let lost = merged.lost.iter().filter_map(|version| {
        let by = store.versions(version.name()).find(|other| other.signer() == version.signer())?.hash();
        Some(LostVersion { name: version.name().clone(), revision: version.revision(), signer: version.signer(), by })
    });
    let lost = lost.collect();
    (DocumentsMerged { changed: merged.changed, refused, lost }, merged.changed.then_some(store), written)
}

/// Owners of the mesh with their terms, who may change the group keys.
pub(crate) fn owners(store: &Store) -> Vec<(u64, [u8; 32])> {
    store.owners().map(|(term, key)| (term, key.0)).collect()
}

/// The documents at start.
fn restore(path: &Path, identity: &Identity) -> Store {
    let documents = identity.documents();
    let domain = identity.trust_domain();
    // The directory of the identity comes from an administrator, so its history of the mesh is the right one.
    let mut store = if documents.is_empty() {
        Store::new(domain.clone(), identity.administrators().iter().copied().map(PublicKey).collect(), None)
    } else {
        Store::of_trusted(domain.clone(), documents.to_vec(), clock::now_secs())
    };
    documents_file::read(path, &mut store);
    store
}

/// Trusts the authorities of the `Mesh` document, if there is one. Returns whether the set of accepted certificates
/// changed. Most changes concern only policies, and return false.
fn apply_trust(store: &Store, identity: &IdentityStore) -> bool {
    match Trust::from_store(store) {
        Some(Ok(trust)) if trust != *identity.load().trust() => {
            identity.set_trust(trust);
            true
        }
        Some(Err(error)) => {
            tracing::error!(%error, "the authorities of the Mesh document cannot be used");
            false
        }
        _ => false,
    }
}
