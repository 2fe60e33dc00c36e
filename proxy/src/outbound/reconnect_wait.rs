//! A request that was not processed waits for its node to restart, if no other node serves it meanwhile. After a restart of
//! this node it waits until the others are reached.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_http::Failure;
use starling_proto::error_code::Processed;
use starling_proto::{EndpointKey, ErrorCode, ServiceName};
use starling_routing::{Cluster, Entry};
use starling_transport::PoolTarget;

use crate::outbound::context::Context;

/// Maximum time that a request waits for a restarting node.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after the start of this node in which it may not have reached the others yet.
const START_PERIOD: Duration = Duration::from_secs(10);
/// Interval at which a waiting request checks for a connection.
const RECONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum time before the next attempt. It doubles each time: a node that is back may have no program yet.
const MIN_ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);

/// The wait of one request for a restarting node. Has no cost until all attempts have failed.
#[derive(Debug, Default)]
pub(super) struct ReconnectWait {
    until: Option<Instant>,
    /// Number of waits so far.
    count: u32,
}

impl ReconnectWait {
    /// Waits until the service can be reached again. `endpoint` is that of the last attempt.
    ///
    /// # Errors
    /// `failure`, if the request may have been processed, if the node of the endpoint has not announced its stop and this
    /// node did not just start, or if it does not return in time.
    pub(super) async fn wait(
        &mut self,
        context: &Context,
        endpoint: &EndpointKey,
        failure: Failure,
        deadline: Option<Instant>,
    ) -> Result<Arc<Cluster>, Failure> {
        let is_unreached = matches!(failure.code, ErrorCode::ConnectFailed | ErrorCode::ConnectTimeout);
        let may_return = (is_unreached && context.state.started.elapsed() < START_PERIOD)
            || has_announced_stop(context, endpoint, failure.code);
        if failure.code.processed() != Processed::No || !may_return {
            return Err(failure);
        }
        let until = *self.until.get_or_insert_with(|| {
            let longest = Instant::now() + RECONNECT_TIMEOUT;
            deadline.map_or(longest, |deadline| deadline.min(longest))
        });
        tokio::time::sleep(MIN_ATTEMPT_INTERVAL * 2_u32.saturating_pow(self.count)).await;
        self.count += 1;
        while Instant::now() < until {
            if let Some(cluster) = reachable(context, &endpoint.service) {
                return Ok(cluster);
            }
            tokio::time::sleep(RECONNECT_CHECK_INTERVAL).await;
        }
        Err(failure)
    }
}

fn has_announced_stop(context: &Context, endpoint: &EndpointKey, error: ErrorCode) -> bool {
    let clusters = context.state.clusters.load();
    let entries = clusters.cluster(&endpoint.service).map_or(&[][..], |cluster| cluster.entries());
    let known = entries.iter().find(|entry| entry.endpoint().key == *endpoint);
    error == ErrorCode::Draining || known.is_none_or(|entry| entry.endpoint().draining)
}

/// The service, if a node that offers it, and does not stop, is connected.
fn reachable(context: &Context, service: &ServiceName) -> Option<Arc<Cluster>> {
    let cluster = context.state.clusters.load().cluster(service).cloned()?;
    let mut running = cluster.entries().iter().map(Entry::endpoint).filter(|endpoint| !endpoint.draining);
    let is_reached = running.any(|endpoint| {
        let target = PoolTarget { spiffe: endpoint.spiffe.clone(), address: endpoint.address };
        matches!(context.pool.try_connection(&target), Some(Ok(_)))
    });
    is_reached.then_some(cluster)
}
