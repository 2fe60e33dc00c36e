//! Starts and ends the links of this node as its documents change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use starling_config::Config;
use starling_connection::{Limits, ShardSocket, Tls, TlsError};
use starling_documents::MeshLink;
use starling_gossip::{Member, View};
use starling_membership::Documents;
use starling_proto::mesh::v1;
use starling_proxy::ProxyState;
use starling_proxy::outbound::Exporter;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::files::Files;
use crate::imports::{self, ImportedService};
use crate::partner::shared_documents;
use crate::served_link::{ServedLink, publish};
use crate::worker::Shared;
use crate::{exports, shard};

/// Maximum number of shards that dial. The others use their connections.
const MAX_DIALING_SHARDS: usize = 8;
/// Maximum number of TLS handshakes at one shard's link port.
const MAX_TLS_HANDSHAKES: usize = 64;
/// Time to tell the peers that this node ends.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The links of a node. Without any, it has no socket but the link port that the configuration asks for.
pub struct Gateway {
    shared: Arc<Shared>,
    data_dir: PathBuf,
    workers: TaskTracker,
    stop: CancellationToken,
}

impl Gateway {
    /// A gateway without links.
    pub fn new(config: &Config, proxy: &Arc<ProxyState>, documents: &Documents) -> Result<Self, TlsError> {
        let partners = watch::Sender::default();
        let shared = Shared {
            proxy: Arc::clone(proxy),
            documents: documents.clone(),
            links: watch::Sender::default(),
            tls: Tls::for_links(&proxy.identity, partners.subscribe())?,
            partners,
            limits: Limits {
                mode: config.mesh.carriers,
                // The kernel doubles its retransmission interval, so TCP may need twice the length of an outage to recover. The
                // connections of a lost peer still end with their session.
                outage_grace: 2 * config.mesh.outage_grace,
                handshakes: MAX_TLS_HANDSHAKES,
                ..Limits::default()
            },
            outage_grace: config.mesh.outage_grace,
            local: config.mesh.link_bind,
            changed: Notify::new(),
            is_drained: false.into(),
            workers: Vec::new().into(),
        };
        Ok(Self {
            shared: shared.into(),
            data_dir: config.node.data_dir.clone(),
            workers: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// Runs connections on the shard with this index. `socket`: its part of the link port.
    pub fn add_shard(&self, index: usize, runtime: &Handle, exporter: Exporter, socket: Option<ShardSocket>) {
        let dials = index < MAX_DIALING_SHARDS;
        if dials || socket.is_some() {
            self.workers
                .spawn_on(shard::run(Arc::clone(&self.shared), exporter, socket, dials, self.stop.clone()), runtime);
        }
    }

    /// The links for which this node is a gateway.
    pub fn links(&self) -> Vec<Arc<ServedLink>> {
        self.shared.links.borrow().values().cloned().collect()
    }

    /// Applies the current documents and certificate of this node.
    pub async fn update_links(&self) {
        let Shared { proxy, links, .. } = &*self.shared;
        let store = self.shared.store();
        let identity = proxy.identity.load_full();
        let certificates: Vec<_> = identity.certified.cert.iter().map(|der| Bytes::copy_from_slice(der)).collect();

        let all: Vec<_> = MeshLink::all(&store).collect();
        proxy
            .links
            .names
            .store(Arc::new(all.iter().filter_map(|(document, _)| document.name().name.parse().ok()).collect()));

        let mut before = links.borrow().clone();
        let mut served = BTreeMap::new();
        let mut linked: BTreeSet<_> = store.fingerprints().collect();
        for (_, own) in all {
            let Ok(own) = own else { continue };
            if !linked.insert(own.fingerprint) || !own.is_gateway(identity.spiffe().node(), identity.services()) {
                continue;
            }

            let known =
                before.extract_if(.., |name, link| *name == own.name && link.fingerprint == own.fingerprint).next();
            let link = if let Some((_, link)) = known {
                link.change_terms(|terms| terms.own = own);
                link
            } else {
                let files = Files::new(&self.data_dir, own.fingerprint);
                let store = Arc::clone(&store);
                let discovery = Arc::clone(&proxy.discovery);
                let Ok(link) = spawn_blocking(move || ServedLink::open(own, &store, files, discovery)).await else {
                    continue;
                };
                Arc::new(link)
            };
            publish(
                &link.own_trust,
                v1::LinkTrust { documents: shared_documents(&store, &link.name), certificates: certificates.clone() },
            );
            served.insert(link.name.clone(), link);
        }

        proxy
            .links
            .served
            .store(Arc::new(served.iter().map(|(name, served)| (name.clone(), Arc::clone(&served.link))).collect()));
        links.send_replace(served);
        self.shared.update_partners();
        for link in before.values() {
            link.ended.cancel();
        }
    }

    /// Tells the linked meshes what this gateway offers now.
    pub fn update_exports(&self, view: &View) {
        for link in self.links() {
            let terms = link.terms();
            publish(&link.exports, exports::offers(&terms, &self.shared));

            // Only this node has no certificate in the view.
            let is_gateway = |member: &&Member| {
                member
                    .certificate
                    .as_ref()
                    .is_none_or(|certificate| terms.own.is_gateway(&member.name, &certificate.services))
            };
            let gateways = view.members.values().filter(|member| member.state.is_up()).filter(is_gateway).count();
            link.gateways_up.store(gateways.try_into().unwrap_or(u32::MAX), Relaxed);
        }
        self.shared.tls.forget_closed();
        self.shared.tls.link_faults().cuts.expire();
    }

    /// Takes the current offers of the linked meshes, stores them, and returns the imports of all links.
    pub async fn update_imports(&self) -> Vec<ImportedService> {
        let mut all = Vec::new();
        for link in self.links() {
            let terms = link.terms();
            let sessions: Vec<_> = link
                .link
                .sessions
                .borrow()
                .iter()
                .filter(|session| !session.is_lost())
                .map(|session| session.offers.load_full())
                .collect();
            let offers = imports::updated(&link.imports.lock(), &terms, &sessions);

            all.extend(offers.iter().map(|(foreign, offer)| ImportedService {
                link: link.name.clone(),
                foreign: foreign.clone(),
                local: terms.own.imports[foreign].clone(),
                offer: offer.clone(),
            }));
            if offers != *link.imports.lock() {
                link.imports.lock().clone_from(&offers);
                let _ = spawn_blocking(move || link.files.write_offers(&offers)).await;
            }
        }
        all
    }

    /// Asks the linked meshes to prefer other gateways, until the agent restarts.
    pub fn drain(&self) {
        self.shared.is_drained.store(true, Relaxed);
    }

    /// Whether [`Self::drain`] was called.
    pub fn is_drained(&self) -> bool {
        self.shared.is_drained.load(Relaxed)
    }

    /// Waits until a session, its offers or the documents of a linked mesh have changed.
    pub async fn changed(&self) {
        self.shared.changed.notified().await;
    }

    /// Closes all connections. Call it after the drain, while the shards still run.
    pub async fn close(&self) {
        for link in self.shared.links.borrow().values() {
            link.link.sessions.borrow().iter().for_each(|session| session.close_and_refuse_unadmitted());
        }

        self.stop.cancel();
        self.workers.close();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.workers.wait()).await;
    }
}
