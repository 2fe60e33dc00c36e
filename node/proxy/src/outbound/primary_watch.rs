//! Ends a tunnel to an unreachable primary once another endpoint passes its strict health check. A reachable node closes such
//! tunnels itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_balancing::Entry;
use starling_connection::{ConnectionPool, PoolTarget};
use starling_proto::{Endpoint, EndpointKey, LinkState};

use crate::outbound::Context;
use crate::state::ProxyState;

/// Time without a response after which a node counts as unreachable, although it is not declared down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct PrimaryWatch {
    state: Arc<ProxyState>,
    pool: ConnectionPool,
    endpoint: Arc<Endpoint>,
    /// No other endpoint was healthy when this one was last known to be reachable. Only then does this endpoint count as the
    /// primary.
    pub(super) was_alone: bool,
}

impl PrimaryWatch {
    /// Starts to watch `endpoint`. `None` if no other endpoint can replace it: its check is not strict, or the call is
    /// pinned.
    pub(super) fn new(context: &Context, pinned: &str, endpoint: &Arc<Endpoint>) -> Option<Box<Self>> {
        if !endpoint.is_strict() || !pinned.is_empty() {
            return None;
        }

        Some(Box::new(Self {
            state: Arc::clone(&context.state),
            pool: context.pool.clone(),
            endpoint: Arc::clone(endpoint),
            was_alone: is_alone(&context.state, &endpoint.key),
        }))
    }

    /// Returns when the endpoint is superseded. Cancel-safe.
    ///
    /// A change of the other endpoints proves nothing by itself: a second replica may have started, or this node may be the
    /// one that is cut off.
    pub(super) async fn superseded(&mut self) {
        let mut services = self.state.discovery.subscribe();

        loop {
            if is_alone(&self.state, &self.endpoint.key) == self.was_alone {
                // The sender lives as long as `self.state`.
                let _ = services.changed().await;
            } else if Box::pin(self.is_reachable()).await {
                self.was_alone = !self.was_alone;
            } else if self.was_alone {
                return;
            } else {
                tokio::time::sleep(PROBE_TIMEOUT).await;
            }
        }
    }

    async fn is_reachable(&self) -> bool {
        let is_listed = self.state.discovery.clusters.load().endpoint(&self.endpoint.key).is_some();
        let is_cut_off = || self.pool.status(&self.endpoint.spiffe, Instant::now()).link == LinkState::CutOff;
        if !is_listed && is_cut_off() {
            return false;
        }

        let target = PoolTarget { spiffe: self.endpoint.spiffe.clone(), address: self.endpoint.address };
        match tokio::time::timeout(PROBE_TIMEOUT, self.pool.connection(&target)).await {
            Ok(Ok(connection)) => connection.responds_within(PROBE_TIMEOUT).await,
            Ok(Err(_)) => !is_cut_off(),
            Err(_) => false,
        }
    }
}

/// Whether no other endpoint of its port is healthy.
pub(super) fn is_alone(state: &ProxyState, key: &EndpointKey) -> bool {
    state.discovery.clusters.load().cluster_of(key).is_none_or(|cluster| {
        cluster.entries().iter().map(Entry::endpoint).all(|other| other.key == *key || !other.is_healthy())
    })
}
