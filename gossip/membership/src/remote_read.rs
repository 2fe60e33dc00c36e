//! Reads by other nodes. Every member may query the history. Administrators read the admin API: their key signs each
//! request, with a nonce from this node.
//!
//! An administrator first sends a request without a nonce, and gets one in the response. The history is the record of
//! recent traffic that each node keeps.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use starling_documents::{PublicKey, Store, read_message};
use starling_proto::NodeId;
use starling_proto::mesh::v1::{self, control_response};

use crate::counters::Counters;

/// Maximum number of nonces that wait for a request.
const MAX_NONCES: usize = 256;
/// Reads of one route with one key are logged once in this time, since `tap` and the dashboard poll.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The state for responding to reads by other nodes.
#[derive(Default)]
pub(crate) struct RemoteReads {
    /// Id of this node, and the reader that responds to administrators.
    reader: OnceLock<(NodeId, AdminReader)>,
    history: OnceLock<HistoryReader>,
    nonces: Mutex<VecDeque<[u8; 32]>>,
    logged: Mutex<BTreeMap<([u8; 32], String), Instant>>,
}

impl RemoteReads {
    fn add_nonce(&self) -> [u8; 32] {
        let nonce = rand::random();
        let mut nonces = self.nonces.lock();
        if nonces.len() >= MAX_NONCES {
            nonces.pop_front();
        }
        nonces.push_back(nonce);
        nonce
    }

    /// Removes a nonce, so that it is accepted only once. Returns false if it is unknown.
    fn spend(&self, nonce: &[u8]) -> bool {
        let mut nonces = self.nonces.lock();
        let found = nonces.iter().position(|known| known[..] == *nonce);
        found.is_some_and(|index| nonces.remove(index).is_some())
    }

    /// Sets the reader that responds to administrators. Only the first call counts.
    pub(crate) fn set_reader(&self, this: NodeId, reader: AdminReader) {
        _ = self.reader.set((this, reader));
    }

    /// Sets the reader that responds to queries of the history. Only the first call counts.
    pub(crate) fn set_history(&self, reader: HistoryReader) {
        _ = self.history.set(reader);
    }

    pub(crate) async fn respond_with_history(&self, query: Bytes) -> control_response::Kind {
        let report = match self.history.get() {
            Some(reader) => reader(query).await,
            None => Err("the node starts"),
        };
        let error = |detail: &str| v1::ControlError { code: "unavailable".to_owned(), detail: detail.to_owned() };
        report.map_or_else(|detail| control_response::Kind::Error(error(detail)), control_response::Kind::History)
    }

    fn log(&self, key: PublicKey, path: &str) {
        let route = path.split('?').next().unwrap_or_default();
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < LOG_INTERVAL);
        logged.entry((key.0, route.to_owned())).or_insert_with(|| {
            tracing::info!(administrator = %key, %path, "an administrator reads this node");
            Instant::now()
        });
    }

    /// Responds to an administrator at another node.
    pub(crate) async fn respond(
        &self,
        read: v1::RemoteRead,
        store: &Store,
        counters: &Counters,
    ) -> control_response::Kind {
        if read.nonce.is_empty() {
            let nonce = self.add_nonce().to_vec().into();
            return control_response::Kind::Remote(v1::RemoteResponse { nonce, ..v1::RemoteResponse::default() });
        }

        let refused = |detail: &str| {
            counters.count_rejected("remote-read", "refused");
            control_response::Kind::Error(v1::ControlError { code: "denied".to_owned(), detail: detail.to_owned() })
        };
        let Some((this, reader)) = self.reader.get() else { return refused("the node starts") };
        let Some(key) = read.key[..].try_into().ok().map(PublicKey) else { return refused("the key is invalid") };

        let message = read_message(&read.nonce, *this, &read.path);
        if !self.spend(&read.nonce) || !key.verify(&message, &read.signature) {
            return refused("the signature is invalid");
        }
        if !store.may_read(key, &read.path) {
            return refused("this key may not read here");
        }

        self.log(key, &read.path);
        let (status, body) = reader(read.path, store.readable_namespaces(key)).await;
        control_response::Kind::Remote(v1::RemoteResponse { status: status.into(), body, nonce: Bytes::new() })
    }
}

/// Responds to a GET request with status and body. Takes the path and [`Store::readable_namespaces`].
pub type AdminReader =
    Arc<dyn Fn(String, Option<Vec<String>>) -> Pin<Box<dyn Future<Output = (u16, Bytes)> + Send>> + Send + Sync>;

/// Responds to an encoded query of the history with an encoded report, or with the reason why it cannot.
pub type HistoryReader =
    Arc<dyn Fn(Bytes) -> Pin<Box<dyn Future<Output = Result<Bytes, &'static str>> + Send>> + Send + Sync>;

/// Why another node was not read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteReadError {
    /// The node responded, but refuses or does not know the request.
    #[error("{0}")]
    Refused(String),
    /// The node does not respond.
    #[error("{0}")]
    Unreachable(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonce_is_accepted_once_and_old_ones_are_dropped() {
        let reads = RemoteReads::default();
        let first = reads.add_nonce();
        let second = reads.add_nonce();
        assert!(reads.spend(&second) && !reads.spend(&second) && !reads.spend(&[0; 32]));
        (0..MAX_NONCES).for_each(|_| _ = reads.add_nonce());
        assert!(!reads.spend(&first));
    }
}
