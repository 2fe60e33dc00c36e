//! Asks members whether they have this node's documents and group keys, for commands that wait for a change.
//!
//! Gossip spreads a change within seconds, but a node needs minutes to receive a packet from each member of a large mesh.
//! The query is an ordinary exchange, which also delivers the change.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use starling_gossip::{Engine, Input, Member};
use starling_proto::NodeId;
use tokio::sync::{Semaphore, oneshot};

use crate::command::{Command, Ended};
use crate::control_pool::DialPurpose;
use crate::control_protocol::RequestError;
use crate::document_exchange::exchange_documents;
use crate::shared::Shared;

/// Maximum number of queries at a time. Each may need a handshake, which runs on the gossip thread.
const MAX_CONCURRENT_QUERIES: usize = 32;
/// Minimum time between two queries of one member about one version.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for responses about group keys. Slower queries continue in the background.
const KEY_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The change that a query asks about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Documents { hash: u64 },
    Keys { revision: u64 },
}

pub(crate) struct Propagation {
    shared: Arc<Shared>,
    /// Queries that run, or that ended less than [`QUERY_INTERVAL`] ago.
    recent: Mutex<BTreeSet<(NodeId, Subject)>>,
    permits: Semaphore,
}

impl Propagation {
    pub(crate) fn new(shared: &Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(shared),
            recent: Mutex::default(),
            permits: Semaphore::new(MAX_CONCURRENT_QUERIES),
        })
    }

    pub(crate) fn query_documents(self: &Arc<Self>) {
        let store = self.shared.documents.load();
        let revoked = store.revocations();
        let view = self.shared.view.load_full();

        for member in view.members.values() {
            if member.id != view.this && member.may_lack_documents(store.hash()) && !revoked.has_key(member.id) {
                self.start(member, Subject::Documents { hash: store.hash() });
            }
        }
    }

    pub(crate) async fn query_keys(self: &Arc<Self>) -> Result<(), Ended> {
        let report = self.shared.commands.read(Engine::key_report).await?;
        let view = self.shared.view.load_full();

        let mut queries = Vec::new();
        for member in view.members.values() {
            if report.peers.get(&member.id).is_some_and(|keys| !keys.current) {
                queries.extend(self.start(member, Subject::Keys { revision: report.revision }));
            }
        }

        tokio::time::timeout(KEY_QUERY_TIMEOUT, join_all(queries)).await.ok();
        Ok(())
    }

    /// Starts a query unless there is a recent one. The receiver completes when it ends.
    fn start(self: &Arc<Self>, member: &Member, subject: Subject) -> Option<oneshot::Receiver<()>> {
        let node = member.id;
        let address = member.address.quic();
        if !self.recent.lock().insert((node, subject)) {
            return None;
        }

        let (done, ended) = oneshot::channel();
        let this = Arc::clone(self);
        self.shared.peers.spawn(|_| async move {
            if let Err(error) = this.query(node, address, subject).await {
                tracing::debug!(node = %node.short(), ?subject, %error, "a member did not confirm a change");
            }
            done.send(()).ok();

            tokio::time::sleep(QUERY_INTERVAL).await;
            this.recent.lock().remove(&(node, subject));
        });
        Some(ended)
    }

    async fn query(&self, node: NodeId, address: SocketAddr, subject: Subject) -> Result<(), RequestError> {
        let Shared { pool, peers, commands, .. } = &*self.shared;
        let _permit = self.permits.acquire().await;

        // Dial as an operator's read, so that gossip keeps its own dial slots.
        pool.connection(address, DialPurpose::Read).await?;

        let input = match subject {
            Subject::Keys { .. } => {
                let own = commands.read(Engine::keyring_state).await?;
                let (from, state) = peers.exchange_keys(address, own).await?;
                Input::Keys { from, state }
            }
            Subject::Documents { .. } => {
                exchange_documents(&self.shared, address).await?;
                // The exchange sends at most one page of documents. A member that lacks more pulls them when it sees this
                // node's hash in the heartbeat.
                Input::SendHeartbeat { node }
            }
        };

        Ok(commands.send(Command::Input(input.into())).await?)
    }
}
