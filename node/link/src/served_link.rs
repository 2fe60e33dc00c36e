//! The state of a link for which this node is a gateway. The main thread and all shards share it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use parking_lot::Mutex;
use starling_documents::{Hash, MeshLink, Store};
use starling_proto::mesh::v1;
use starling_proto::{LinkName, Offers, clock};
use starling_proxy::Discovery;
use starling_proxy::links::{Link, Terms};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::error::LinkError;
use crate::files::Files;
use crate::partner::Partner;

/// Maximum number of addresses whose last error is kept.
const MAX_ERRORS: usize = 32;
/// Maximum number of bulk connections. Further transfers stay on the connections of their sessions.
const MAX_BULK_CONNECTIONS: usize = 256;

/// A link for which this node is a gateway.
pub struct ServedLink {
    /// The link's name in this mesh.
    pub name: LinkName,
    /// The link's terms and sessions.
    pub link: Arc<Link>,
    /// The offers of this gateway to the other mesh.
    pub exports: watch::Sender<Offers>,
    /// The last offer of each import, without its health.
    pub imports: Mutex<Offers>,
    /// Why the last attempt or session has failed, by the dialed address or the peer's name.
    pub errors: Mutex<BTreeMap<String, LinkError>>,
    /// The number of this link's gateways that are up in this mesh.
    pub gateways_up: AtomicU32,
    pub(crate) fingerprint: Hash,
    pub(crate) partner: watch::Sender<Arc<Partner>>,
    /// This mesh's documents and this node's certificate, as the other mesh gets them.
    pub(crate) own_trust: watch::Sender<v1::LinkTrust>,
    pub(crate) files: Files,
    /// Cancelled when this node is no longer a gateway of the link.
    pub(crate) ended: CancellationToken,
    merging: Arc<tokio::sync::Mutex<()>>,
}

impl ServedLink {
    /// Reads the link's files, which blocks.
    pub(crate) fn open(own: MeshLink, store: &Store, files: Files, discovery: Arc<Discovery>) -> Self {
        let unknown = Partner::new(own.fingerprint);
        let partner =
            unknown.merged(&files.read_documents(), store, clock::now_secs()).ok().flatten().unwrap_or(unknown);

        Self {
            name: own.name.clone(),
            fingerprint: own.fingerprint,
            link: Link::new(Terms { own, partner: partner.link.clone() }, discovery).into(),
            exports: watch::Sender::default(),
            imports: files.read_offers().into(),
            errors: Mutex::default(),
            gateways_up: AtomicU32::new(0),
            partner: watch::Sender::new(partner.into()),
            own_trust: watch::Sender::default(),
            files,
            ended: CancellationToken::new(),
            merging: Arc::default(),
        }
    }

    /// The documents of both owners.
    pub fn terms(&self) -> Arc<Terms> {
        Arc::clone(&self.link.terms.borrow())
    }

    pub(crate) fn partner(&self) -> Arc<Partner> {
        Arc::clone(&self.partner.borrow())
    }

    pub(crate) fn has_room_for_bulk(&self) -> bool {
        self.link.sessions.borrow().iter().map(|session| session.bulk.count()).sum::<usize>() < MAX_BULK_CONNECTIONS
    }

    pub(crate) fn change_terms(&self, change: impl FnOnce(&mut Terms)) {
        self.link.terms.send_if_modified(|terms| {
            let before = Arc::clone(terms);
            change(Arc::make_mut(terms));
            *terms != before
        });
    }

    /// Adds documents of the other mesh, and calls `on_change` if they are new. Once begun, that completes even if it is cancelled.
    pub(crate) async fn merge(
        self: &Arc<Self>,
        text: String,
        own: Arc<Store>,
        on_change: impl FnOnce() + Send + 'static,
    ) -> Result<(), LinkError> {
        let turn = Arc::clone(&self.merging).lock_owned().await;
        let this = Arc::clone(self);

        let merging = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let Some(partner) = this.partner().merged(&text, &own, clock::now_secs())? else { return Ok(()) };

            this.change_terms(|terms| terms.partner.clone_from(&partner.link));
            this.partner.send_replace(partner.into());
            on_change();
            this.files.write_documents(&this.partner().text);
            Ok(())
        });
        merging.await.unwrap_or(Err(LinkError::Closed))
    }

    /// Keeps the error for `starling check`, and logs it unless that peer has one already.
    pub(crate) fn on_error(&self, peer: String, error: LinkError) {
        let mut errors = self.errors.lock();
        if errors.len() >= MAX_ERRORS && !errors.contains_key(&peer) {
            errors.pop_first();
        } else if !errors.contains_key(&peer) {
            tracing::warn!(link = %self.name, peer, %error, "a gateway of a linked mesh is not connected");
        }
        errors.insert(peer, error);
    }
}

/// Stores a value, and notifies only if it differs.
pub(crate) fn publish<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}
