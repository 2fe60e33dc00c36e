//! Calls to a service with strict health checks wait for its next healthy endpoint.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_balancing::{Cluster, Entry, PickError};
use starling_http::Failure;

use crate::discovery::{Discovery, WakeOn};

/// Maximum time that a call waits.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time before the same endpoints are tried again: they may recover without a change in the catalog.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Whether a call must [wait](wait_for_healthy) before its first attempt.
#[inline]
pub(super) fn is_pending(cluster: &Cluster) -> bool {
    cluster.is_strict() && cluster.candidates().next().is_none()
}

/// End of a wait that begins now.
pub(super) fn end_of_wait(deadline: Option<Instant>) -> Instant {
    let longest = Instant::now() + SWITCHOVER_TIMEOUT;
    deadline.map_or(longest, |deadline| deadline.min(longest))
}

/// Waits until the successor of `cluster` has a healthy endpoint.
pub(super) async fn wait_for_healthy(
    discovery: &Discovery,
    cluster: &Cluster,
    until: Instant,
) -> Result<Arc<Cluster>, Failure> {
    let found = wait_for_successor(discovery, cluster, |_| true, until).await;
    found.ok_or_else(|| Failure::new(PickError::NoneHealthy.code(), PickError::NoneHealthy.to_string()))
}

/// After `failure` at the healthy endpoints of `cluster`: waits until another one passes, or it is time to try them again.
pub(super) async fn wait_after_failure(
    discovery: &Discovery,
    cluster: &Cluster,
    failure: Failure,
    until: Instant,
) -> Result<Arc<Cluster>, Failure> {
    let is_new = |entry: &Entry| cluster.candidates().all(|known| known.endpoint().key != entry.endpoint().key);
    let retry_at = until.min(Instant::now() + RETRY_INTERVAL);
    if let Some(next) = wait_for_successor(discovery, cluster, is_new, retry_at).await {
        return Ok(next);
    }

    let next = wait_for_healthy(discovery, cluster, until).await?;
    if Instant::now() < until { Ok(next) } else { Err(failure) }
}

async fn wait_for_successor(
    discovery: &Discovery,
    earlier: &Cluster,
    is_wanted: impl Fn(&Entry) -> bool,
    until: Instant,
) -> Option<Arc<Cluster>> {
    let find = || {
        let clusters = discovery.clusters.load();
        let cluster = clusters.successor(earlier, Instant::now())?;
        cluster.candidates().any(&is_wanted).then(|| Arc::clone(cluster))
    };
    discovery.wait_for_endpoint(WakeOn::Catalog, until, find).await
}
