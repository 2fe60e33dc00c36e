//! The signed documents of this node: exchanged with members, verified, written to disk, then in effect. Nodes without
//! an accepted certificate exchange only the `Mesh` document.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use starling_connection::ConnectError;
use starling_documents::{
    Arrivals, Document, DocumentError, DocumentName, Hash, HostTime, Page, Period, PublicKey, Revocation, Store,
};
use starling_gossip::Input;
use starling_identity::{Identity, IdentityStore, Refusal, Trust};
use starling_proto::mesh::v1::{
    self, DocumentExchange, SignedDocument, control_request, control_response, enroll_request, enroll_response,
};
use starling_proto::{ErrorCode, NodeId, atomic_file, clock};
use tokio::sync::{mpsc, oneshot, watch};

use crate::command::{Command, Commands};
use crate::config::MembershipConfig;
use crate::counters::{Counters, increment};
use crate::data_dir::{DOCUMENTS, TRIALS, if_writable, read_limited};
use crate::peers::{MAX_RESPONSE, Peers, RESPONSE_TIMEOUT, RequestError, UNKNOWN_REQUEST};

/// Maximum number of changes that wait. Senders wait for free space.
const MAX_CHANGES: usize = 16;
/// Maximum number of lost versions that are remembered. Of more, the first.
const MAX_LOST: usize = 100;
/// Interval of dropping expired revocations.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(10);

/// Handle of the documents. Cheap to clone.
#[derive(Clone)]
pub struct Documents {
    current: watch::Receiver<Arc<Store>>,
    changes: mpsc::Sender<Change>,
    confirmed: watch::Sender<bool>,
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

    /// Versions that this node had, and that were lost since its start, until their signer replaces the winner.
    #[must_use]
    pub fn lost(&self) -> Vec<LostVersion> {
        let store = self.load();
        let mut lost = self.lost.lock();
        lost.retain(|one| store.versions(&one.name).any(|version| version.hash() == one.by));
        lost.clone()
    }

    /// Reports each change.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<Store>> {
        self.current.clone()
    }

    /// A member has confirmed that the documents are current.
    pub(crate) fn confirm(&self) {
        self.confirmed.send_if_modified(|confirmed| !std::mem::replace(confirmed, true));
    }

    /// Has a member confirmed that the documents are current?
    pub(crate) fn is_confirmed(&self) -> bool {
        *self.confirmed.borrow()
    }

    /// Waits until a member has confirmed that the documents are current, or has sent newer ones.
    pub async fn confirmed(&self) {
        // An error is impossible: `self` holds the sender.
        let _ = self.confirmed.subscribe().wait_for(|confirmed| *confirmed).await;
    }

    /// Verifies documents and adds them in one step. They are on disk and in effect when this returns.
    pub async fn merge(&self, documents: Vec<SignedDocument>) -> DocumentsMerged {
        let (done, merged) = oneshot::channel();
        // An error means that the node stops.
        let _ = self.changes.send(Change { documents, done }).await;
        merged.await.unwrap_or_default()
    }

    /// Reads the documents of the identity and of the file, and applies the authorities in them. Keeps them up to date
    /// until `stop`.
    pub(crate) fn start(config: &MembershipConfig, counters: &Arc<Counters>, commands: &Commands) -> Self {
        let (path, identity) = (config.data_dir.join(DOCUMENTS), config.identity.clone());
        let store = Arc::new(restore(&path, &identity.load()));
        apply_trust(&store, &identity);
        let (published, current) = watch::channel(Arc::clone(&store));
        let (changes, queue) = mpsc::channel(MAX_CHANGES);
        let (counters, commands, stop) = (Arc::clone(counters), commands.clone(), commands.stop.clone());
        let (trials, lost) = (Arc::new(Trials::open(&config.data_dir)), Arc::<Mutex<Vec<LostVersion>>>::default());
        let keeper = Keeper { store, path, identity, counters, commands, published, lost: Arc::clone(&lost) };
        tokio::spawn(async move { stop.run_until_cancelled(keeper.run(queue)).await });
        Self { current, changes, confirmed: watch::Sender::new(false), trials, lost }
    }

    /// Does the `Mesh` document name this node as an enroller?
    #[must_use]
    pub fn is_enroller(&self, node: NodeId) -> bool {
        let store = self.load();
        store.mesh().is_some_and(|mesh| mesh.spec.enrollers().any(|(_, entry)| entry.gossip_key.id() == node))
    }
}

/// A version that another one of the same signer replaced, which did not know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostVersion {
    /// Name of the document.
    pub name: DocumentName,
    /// Revision of the lost version.
    pub revision: u64,
    /// Its signer.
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
    /// Did anything change?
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
    lost: Arc<Mutex<Vec<LostVersion>>>,
}

impl Keeper {
    async fn run(mut self, mut queue: mpsc::Receiver<Change>) {
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        self.announce(false).await;
        loop {
            let change = tokio::select! {
                change = queue.recv() => change,
                _ = expiry.tick() => Some(Change { documents: Vec::new(), done: oneshot::channel().0 }),
            };
            let Some(Change { documents, done }) = change else { return };
            let merged = self.merge(documents).await;
            done.send(merged).ok();
        }
    }

    async fn merge(&mut self, documents: Vec<SignedDocument>) -> DocumentsMerged {
        let (store, path) = (Arc::clone(&self.store), self.path.clone());
        // Signatures of many documents take long, and so does the disk.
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

    /// Remembers and logs lost versions, of each document the first.
    fn remember(&self, lost: &[LostVersion]) {
        let mut known = self.lost.lock();
        for one in lost {
            if known.len() < MAX_LOST && known.iter().all(|other| other.name != one.name) {
                let LostVersion { name, revision, signer, by } = one;
                tracing::warn!(document = %name, revision, %signer, %by, "another version of the same signer has replaced this one, which it did not know");
                known.push(one.clone());
            }
        }
    }

    /// Tells the engine, which informs other members. `changes_trust`: it also checks their certificates again.
    async fn announce(&self, changes_trust: bool) {
        let (hash, owners) = (self.store.hash(), owners(&self.store));
        self.commands.send(Command::DocumentsChanged { hash, owners, changes_trust }).await.ok();
    }
}

fn merge(
    store: &Store,
    documents: Vec<SignedDocument>,
    path: &Path,
) -> (DocumentsMerged, Option<Store>, std::io::Result<()>) {
    let (mut verified, mut refused) = (Vec::new(), Vec::new());
    for document in documents {
        match Document::verify(document, store.domain()) {
            Ok(document) => verified.push(document),
            Err(error) => refused.push((None, error)),
        }
    }
    let mut store = store.clone();
    let merged = store.merge(verified, clock::now_secs());
    refused.extend(merged.refused.into_iter().map(|(name, error)| (Some(name), error)));
    let written = if merged.changed { write(path, &store) } else { Ok(()) };
    let lost = merged.lost.iter().filter_map(|one| {
        let by = store.versions(one.name()).find(|other| other.signer() == one.signer())?.hash();
        Some(LostVersion { name: one.name().clone(), revision: one.revision(), signer: one.signer(), by })
    });
    let lost = lost.collect();
    (DocumentsMerged { changed: merged.changed, refused, lost }, merged.changed.then_some(store), written)
}

fn write(path: &Path, store: &Store) -> std::io::Result<()> {
    let text = starling_documents::to_text(store.documents());
    if_writable(atomic_file::replace(path, text.as_bytes(), atomic_file::PRIVATE)).map(drop)
}

/// Owners of the mesh with their terms, who may change the group keys.
pub(crate) fn owners(store: &Store) -> Vec<(u64, [u8; 32])> {
    store.owners().map(|(term, key)| (term, key.0)).collect()
}

/// The documents at start. Damaged lines are left out: peers have the documents.
fn restore(path: &Path, identity: &Identity) -> Store {
    let documents = identity.documents();
    let domain = identity.trust_domain();
    // The directory of the identity comes from an administrator, so its history of the mesh is the right one.
    let mut store = if documents.is_empty() {
        Store::new(domain.clone(), identity.administrators().iter().copied().map(PublicKey).collect(), None)
    } else {
        Store::of_trusted(domain.clone(), documents.to_vec(), clock::now_secs())
    };
    match std::fs::read_to_string(path) {
        Ok(text) => {
            let (stored, errors) = starling_documents::parse(&text, domain);
            for (line, error) in errors {
                tracing::warn!(path = %path.display(), line, %error, "a signed document is left out");
            }
            store.merge(stored, clock::now_secs());
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(path = %path.display(), %error, "signed documents cannot be read"),
    }
    store
}

/// Trusts the authorities of the `Mesh` document, if there is one. False if the same certificates are accepted as before:
/// most documents are policies.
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

/// Maximum size of the file, in bytes. A line has some 150.
const MAX_FILE: u64 = 8 << 20;
/// Maximum interval of looking at the clocks while a trial runs: somebody may set them.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// Changes on trial at this host: when they arrived, which are over, and how many requests met them. The first two are on
/// disk, so that a restart neither ends a trial nor makes it longer.
#[derive(Debug)]
pub struct Trials {
    path: PathBuf,
    arrivals: Mutex<Arrivals>,
    /// Requests that met each running trial since the start of the agent.
    requests: Mutex<BTreeMap<Hash, Arc<AtomicU64>>>,
    /// Held while the file is written.
    writing: Mutex<()>,
}

impl Trials {
    /// Reads the file.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(TRIALS);
        let text = read_limited(&path, MAX_FILE).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "the record of trials cannot be read");
            Vec::new()
        });
        let arrivals = Mutex::new(Arrivals::parse(&String::from_utf8_lossy(&text)));
        Self { path, arrivals, requests: Mutex::default(), writing: Mutex::default() }
    }

    /// Looks at new documents. A trial that has arrived is on disk when this returns; if it cannot be written, it does not
    /// begin here. The same holds for `faults`.
    pub async fn update(self: &Arc<Self>, store: &Store, faults: &[Period]) {
        let (is_changed, new) = {
            let mut arrivals = self.arrivals.lock();
            let before = arrivals.clone();
            let new = arrivals.update(store, faults, &now());
            (*arrivals != before, new)
        };
        if !is_changed {
            return;
        }
        let this = Arc::clone(self);
        let written = tokio::task::spawn_blocking(move || this.write()).await;
        if !written.unwrap_or(false) {
            self.arrivals.lock().end(&new);
        }
    }

    /// Completes when a trial may be over; never while none runs.
    pub async fn next_end(&self) {
        let left = self.arrivals.lock().next_end(&now());
        match left {
            Some(left) => tokio::time::sleep(left.min(CLOCK_INTERVAL)).await,
            None => std::future::pending().await,
        }
    }

    /// Ends the trials that are over by now. Returns whether there was any.
    pub fn expire(self: &Arc<Self>) -> bool {
        let has_ended = self.arrivals.lock().expire(&now());
        if has_ended {
            let this = Arc::clone(self);
            // Nobody waits for the disk: the version before holds at once.
            tokio::task::spawn_blocking(move || this.write());
        }
        has_ended
    }

    /// Does a trial run? It may be for other hosts.
    #[must_use]
    pub fn is_running(&self, trial: Hash) -> bool {
        self.arrivals.lock().is_running(trial)
    }

    /// Counts the requests that meet a running trial.
    pub fn requests(&self, trial: Hash) -> Arc<AtomicU64> {
        let mut requests = self.requests.lock();
        let arrivals = self.arrivals.lock();
        requests.retain(|known, _| arrivals.is_running(*known));
        Arc::clone(requests.entry(trial).or_default())
    }

    fn write(&self) -> bool {
        let _writing = self.writing.lock();
        let text = self.arrivals.lock().to_text();
        let written = atomic_file::replace(&self.path, text.as_bytes(), atomic_file::PRIVATE);
        if let Err(error) = &written {
            tracing::warn!(path = %self.path.display(), %error, "the record of trials cannot be written; no new trial begins here");
        }
        written.is_ok()
    }
}

fn now() -> HostTime {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    // Also counts while the host sleeps.
    let uptime = read("/proc/uptime").split(' ').next().and_then(|seconds| seconds.parse().ok());
    let uptime = uptime.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).unwrap_or_default();
    let boot = read("/proc/sys/kernel/random/boot_id").trim().to_owned();
    HostTime { unix: clock::now_millis(), uptime: u64::try_from(uptime.as_millis()).unwrap_or(0), boot }
}

/// Maximum number of pages received in one exchange. The next exchange continues.
const MAX_PAGES: usize = 64;
/// Maximum number of `Mesh` documents in a request: one for each term, and the current one.
const MAX_MESH_DOCUMENTS: usize = 64;

/// Gets the documents of a member that are missing here, and sends it those that it lacks.
pub(crate) async fn exchange_documents(peers: &Arc<Peers>, at: SocketAddr) -> Result<(), RequestError> {
    let store = peers.documents().load();
    let (mut received, mut verified) = (Vec::new(), Vec::new());
    let mut wanted = bytes::Bytes::new();
    for _ in 0..MAX_PAGES {
        let request = DocumentExchange { held: store.held(&verified), ..DocumentExchange::default() };
        let hash = verified.is_empty().then(|| store.hash());
        let response = request_documents(peers, at, request, hash).await?;
        wanted = response.wanted;
        // A peer that sends invalid documents, or the same ones again, gets no further request.
        let valid = response.documents.iter().filter_map(|one| Document::verify(one.clone(), store.domain()).ok());
        let known = verified.len();
        verified.extend(valid);
        received.extend(response.documents);
        if !response.more || verified.len() == known {
            break;
        }
    }
    if !received.is_empty() {
        peers.documents().merge(received).await;
    }
    peers.documents().confirm();
    let Page { documents, more } = peers.documents().load().wanted(&wanted);
    // A part could take rights away without the documents that replace what ends with them. The peer gets all of them
    // when it asks, as soon as it notices the difference.
    if !documents.is_empty() && !more {
        let store = peers.documents().load();
        let request = DocumentExchange { held: store.held([]), documents, ..DocumentExchange::default() };
        request_documents(peers, at, request, Some(store.hash())).await?;
    }
    Ok(())
}

/// Exchanges documents with a member that still applies a partition which was deleted here. It responds only on a new
/// connection over TCP. An open one may never count as silent there, because the packets of this node arrive.
pub(crate) async fn exchange_across_partition(peers: &Arc<Peers>, at: SocketAddr) -> Result<(), RequestError> {
    let connection = peers.redial_over_tcp(at).await?;
    let exchanged = exchange_documents(peers, at).await;
    peers.forget_connection(&connection);
    connection.close(ErrorCode::Cancelled, "idle");
    exchanged
}

/// Gets current documents from the first member, so that requests can be served soon: where UDP is blocked, no packet
/// carries the hash.
pub(crate) fn confirm_documents(peers: &Arc<Peers>, at: SocketAddr) {
    if peers.documents().is_confirmed() {
        return;
    }
    peers.spawn(|peers| async move {
        let exchanged = exchange_documents(&peers, at).await;
        // Versions without documents do not know the request.
        if matches!(exchanged, Err(RequestError::Response(error)) if error.code == UNKNOWN_REQUEST) {
            peers.documents().confirm();
        }
    });
}

/// `hash`: that of the documents which the request lists as held. The engine learns if the member has the same ones.
async fn request_documents(
    peers: &Arc<Peers>,
    at: SocketAddr,
    request: DocumentExchange,
    hash: Option<u64>,
) -> Result<DocumentExchange, RequestError> {
    let (peer, response) = peers.request(at, control_request::Kind::Documents(request)).await?;
    let control_response::Kind::Documents(response) = response else { return Err(RequestError::UnexpectedResponse) };

    let has_same = response.documents.is_empty() && response.wanted.is_empty() && !response.more;
    if has_same
        && let Some(hash) = hash
        && let Some(node) = peers.member_id(&peer)
    {
        peers.report(Command::Input(Input::MemberDocuments { node, hash }.into())).await;
    }

    Ok(response)
}

/// The response to a request of [`exchange_documents`].
pub(crate) async fn documents_response(documents: &Documents, exchange: DocumentExchange) -> DocumentExchange {
    if !exchange.documents.is_empty() {
        documents.merge(exchange.documents).await;
    }
    documents.load().respond(&exchange.held)
}

/// One side does not know the authority of the other's certificate: it may have been away while the authority was
/// added. The `Mesh` document settles it.
pub(crate) fn on_refused_authority(peers: &Arc<Peers>, at: SocketAddr, error: &ConnectError) {
    let is_unknown = match error {
        ConnectError::Untrusted(refused) => refused.reason == Refusal::UnknownIssuer,
        ConnectError::CertificateRefused(_) | ConnectError::Revoked => true,
        _ => false,
    };
    let Some(fingerprint) = peers.documents().load().first_fingerprint().filter(|_| is_unknown) else { return };
    peers.spawn(|peers| async move {
        match exchange_mesh_documents(&peers, at, fingerprint).await {
            Ok(true) => peers.reset_backoff(at),
            Ok(false) => {}
            Err(error) => tracing::debug!(%at, %error, "the Mesh document was not exchanged"),
        }
    });
}

/// Exchanges the `Mesh` document with a node that accepts no certificate of this one. Returns whether it was news.
async fn exchange_mesh_documents(peers: &Peers, at: SocketAddr, fingerprint: Hash) -> Result<bool, RequestError> {
    let store = peers.documents().load();
    let connection = peers.connect_anonymously(at).await?;
    let request = mesh_request(fingerprint, store.mesh_documents());
    match enroll_request(&connection, enroll_request::Kind::Mesh(request)).await? {
        enroll_response::Kind::Mesh(response) => Ok(peers.documents().merge(response.documents).await.changed),
        _ => Err(RequestError::UnexpectedResponse),
    }
}

/// A request for the `Mesh` document. `own`: the versions that the sender has.
pub(crate) fn mesh_request<'d>(fingerprint: Hash, own: impl Iterator<Item = &'d Document>) -> v1::MeshRequest {
    let documents = own.take(MAX_MESH_DOCUMENTS).map(|document| document.signed().clone()).collect();
    v1::MeshRequest { fingerprint: bytes::Bytes::copy_from_slice(&fingerprint.0), documents }
}

/// The response to a [`mesh_request`]; `None` if it names no fingerprint of this mesh.
pub(crate) async fn mesh_response(documents: &Documents, request: v1::MeshRequest) -> Option<Vec<v1::SignedDocument>> {
    let fingerprint = Hash(request.fingerprint[..].try_into().ok()?);
    if !documents.load().has_fingerprint(fingerprint) {
        return None;
    }
    if !request.documents.is_empty() && request.documents.len() <= MAX_MESH_DOCUMENTS {
        documents.merge(request.documents).await;
    }
    let store = documents.load();
    let revoked = revoked_enrollers(&store);
    Some(store.mesh_documents().chain(revoked).map(|one| one.signed().clone()).collect())
}

/// Revocations of enrollers: nobody should join there, and they themselves get documents in no other way any more.
fn revoked_enrollers(store: &Store) -> impl Iterator<Item = &Document> {
    let authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    let keys = authorities.filter_map(|authority| Some(authority.enroller.as_ref()?.gossip_key.id()));
    keys.filter_map(|key| Some(store.effective(&Revocation::name(key))?.document))
}

/// Sends a request without a certificate.
pub(crate) async fn enroll_request(
    connection: &starling_connection::Connection,
    kind: enroll_request::Kind,
) -> Result<enroll_response::Kind, RequestError> {
    let exchange = async {
        let (mut send, mut recv) = connection.open().await?;
        send.send_head(&v1::EnrollRequest { kind: Some(kind) }).await?;
        send.finish()?;
        let response: v1::EnrollResponse = recv.recv_head(MAX_RESPONSE).await?;
        match response.kind {
            Some(enroll_response::Kind::Error(error)) => Err(RequestError::Response(error)),
            Some(kind) => Ok(kind),
            None => Err(RequestError::UnexpectedResponse),
        }
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.unwrap_or(Err(RequestError::Timeout(RESPONSE_TIMEOUT)))
}

#[cfg(test)]
mod tests {
    use starling_documents::{Document, DocumentName, MeshDocument, Signer as _, TrialDocument};
    use starling_identity::SigningKey;

    use super::*;

    /// A mesh in which a new policy is tried for a minute.
    fn store() -> Store {
        let (owner, domain) = (SigningKey::from_seed(&[1; 32]), "demo.example".parse().unwrap());
        let mut store = Store::new(domain, vec![owner.public_key()], None);
        let mesh =
            format!(r#"{{"term": 1, "owner": "{0}", "recovery": "{0}", "authorities": []}}"#, owner.public_key());
        let tried = DocumentName { kind: "Rule".into(), namespace: "shop".into(), name: "orders".into() };
        let until = clock::now_millis() + 60_000;
        let trial = format!(
            r#"{{"kind": "Rule", "name": "orders", "covers": {{"revision": 0}}, "until": {until}, "seconds": 60}}"#
        );
        for (name, body) in [(MeshDocument::name(), mesh), (TrialDocument::name(&tried), trial)] {
            let draft = store.draft(owner.public_key(), name, Some(body.into()), 0);
            let signed = Document::sign(draft, store.domain(), &owner).unwrap();
            assert!(store.merge(vec![signed], 0).changed);
        }
        store
    }

    #[tokio::test]
    async fn trial_goes_on_after_a_restart_and_does_not_begin_if_its_arrival_cannot_be_written() {
        let (dir, store) = (tempfile::tempdir().unwrap(), store());
        let id = store.trials().next().unwrap().id;
        let trials = Arc::new(Trials::open(dir.path()));
        trials.update(&store, &[]).await;
        assert!(trials.is_running(id) && !trials.expire());
        trials.requests(id).fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let again = Arc::new(Trials::open(dir.path()));
        assert!(again.is_running(id), "its arrival is on disk");
        again.update(&Store::new(store.domain().clone(), Vec::new(), None), &[]).await;
        assert!(!Trials::open(dir.path()).is_running(id), "its end is on disk");

        let unwritable = Arc::new(Trials::open(&dir.path().join("missing")));
        unwritable.update(&store, &[]).await;
        assert!(!unwritable.is_running(id));
    }
}
