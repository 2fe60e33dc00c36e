//! Ends the HTTP connections to a pod IP or a cluster IP when the address no longer leads to their destination.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use starling_proto::Pod;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::pods::directory::KnownPod;

/// Minimum lifetime of a connection, so that its client can send requests to a pod that is leaving.
const MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// The pod IP or cluster IP that a client has dialed. The client looks up a new address only for a new connection, so the
/// connection must end when this address is outdated.
#[derive(Debug, Clone)]
pub(crate) struct CalledAddress {
    /// The address is outdated once any of these tokens is cancelled. Never empty.
    changes: Vec<CancellationToken>,
    called_at: Instant,
    /// The pod to which the connection is pinned.
    pub(crate) pod: Option<Arc<Pod>>,
    /// Set if the client has dialed this port at the pod's own address.
    pub(crate) pod_port: Option<u16>,
}

impl CalledAddress {
    pub(crate) fn new(change: CancellationToken) -> Self {
        Self { changes: vec![change], called_at: Instant::now(), pod: None, pod_port: None }
    }

    pub(crate) fn of_pod(known: KnownPod, port: u16) -> Self {
        Self { pod: Some(known.pod), pod_port: Some(port), ..Self::new(known.leaving) }
    }

    pub(crate) fn also_end_at(&mut self, change: CancellationToken) {
        self.changes.push(change);
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.changes.iter().any(CancellationToken::is_cancelled)
    }

    pub(crate) async fn outdated(&self) {
        select_all(self.changes.iter().map(CancellationToken::cancelled).map(Box::pin)).await;
        tokio::time::sleep_until(self.called_at + MIN_CONNECTION_AGE).await;
    }
}

/// All values are equal, so that this field does not affect the comparison of destinations: their other fields identify
/// them.
impl PartialEq for CalledAddress {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CalledAddress {}
