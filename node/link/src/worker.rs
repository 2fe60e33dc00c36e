//! State that the tasks of all links share: on the whole node, and on one shard.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use starling_connection::{Connection, Dialer, Limits, Tls};
use starling_documents::Store;
use starling_identity::Trust;
use starling_membership::Documents;
use starling_proto::{Endpoint, LinkName};
use starling_proxy::ProxyState;
use starling_proxy::links::Session;
use starling_proxy::outbound::Exporter;
use tokio::sync::{Notify, watch};

use crate::error::LinkError;
use crate::served_link::ServedLink;

const PARTITION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The state that the main thread and all shards share.
pub(crate) struct Shared {
    pub(crate) proxy: Arc<ProxyState>,
    pub(crate) documents: Documents,
    pub(crate) links: watch::Sender<BTreeMap<LinkName, Arc<ServedLink>>>,
    pub(crate) tls: Tls,
    /// The meshes whose certificates `tls` accepts.
    pub(crate) partners: watch::Sender<Arc<[Trust]>>,
    pub(crate) limits: Limits,
    /// Silence after which a session ends.
    pub(crate) outage_grace: Duration,
    /// `mesh.link_bind`.
    pub(crate) local: IpAddr,
    /// A session, its offers or the documents of a partner have changed.
    pub(crate) changed: Notify,
    /// `starling drain` has run.
    pub(crate) is_drained: AtomicBool,
    pub(crate) workers: Mutex<Vec<Weak<Worker>>>,
}

impl Shared {
    pub(crate) fn store(&self) -> Arc<Store> {
        self.documents.load()
    }

    /// Adds documents of a linked mesh. The next handshake uses them.
    pub(crate) async fn merge(self: &Arc<Self>, link: &Arc<ServedLink>, text: String) -> Result<(), LinkError> {
        let this = Arc::clone(self);
        let on_change = move || {
            this.update_partners();
            this.changed.notify_one();
        };
        link.merge(text, self.store(), on_change).await
    }

    /// Whether a shard has lost its connection to the endpoint's node. Connections notice that in seconds, whereas
    /// gossip may need a minute to tell an isolated node that all others are down.
    pub(crate) fn is_cut_off(&self, endpoint: &Endpoint) -> bool {
        self.workers.lock().iter().filter_map(Weak::upgrade).any(|worker| worker.exporter.is_cut_off(endpoint))
    }

    pub(crate) fn update_partners(&self) {
        self.partners.send_modify(|partners| {
            *partners = self.links.borrow().values().filter_map(|link| link.partner().trust.clone()).collect();
        });
    }
}

/// The state of one shard, which is a worker thread.
pub(crate) struct Worker {
    pub(crate) shared: Arc<Shared>,
    pub(crate) exporter: Exporter,
    pub(crate) dialer: Dialer,
}

impl Worker {
    /// Serves the calls that the peer of `session` sends on one of its connections, until that closes.
    pub(crate) async fn serve_calls(
        &self,
        link: &ServedLink,
        session: &Arc<Session>,
        connection: &Connection,
    ) -> LinkError {
        while let Some(stream) = connection.accept().await {
            let (send, recv) = session.moves.adopt(stream);
            link.link.partitions.on_incoming_call();
            // Hold the call during an injected partition. Packets pass the partition for a moment if a NAT gives the peer
            // another port.
            while link.link.partitions.is_cut() {
                tokio::time::sleep(PARTITION_CHECK_INTERVAL).await;
            }

            self.exporter.serve(&link.link, session.begin_call(), send, recv);
        }
        connection.closed().await.into()
    }
}
