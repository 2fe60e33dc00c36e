//! Gets the connection and the stream to an endpoint, and reads what its node says about itself.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use starling_balancing::{Cluster, DownstreamRetryRate, Pick};
use starling_connection::{ConnectError, Connection, PoolTarget, RecvHalf, SendHalf, TransportProtocol};
use starling_http::Failure;
use starling_http::bulk_prediction::BulkPrediction;
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, ErrorCode};

use crate::homes;
use crate::outbound::{Caller, Context, Destination};

/// Minimum age of a connection before it is replaced because its certificate does not name the service.
const MIN_REPLACEMENT_AGE: Duration = Duration::from_secs(1);

/// Applies the limits of a container's networks, or the network policies of a pod. Returns the `caller_pod` of the stream header.
#[inline]
pub(super) fn check_egress(
    context: &Context,
    caller: &Caller,
    to: &Destination,
    connection: &Connection,
    endpoint: &Endpoint,
) -> Result<Bytes, Failure> {
    let service = &endpoint.key.service;
    let is_on_this_node = || endpoint.spiffe == *context.state.identity.load().spiffe();
    if let Some(reach) = &caller.reach
        && let Some(source) = &caller.source
        && let Some(separation) = reach.load().separation(source, endpoint, is_on_this_node)
        && !context.state.inbound.services.shared_policies().allows_caller(service, source)
    {
        tracing::debug!(%source, %service, ?separation, "refusing the call of a container");
        let detail = format!("{}: {}", separation.cause(source, service), separation.hint(source, service));
        return Err(Failure::new(ErrorCode::Denied, detail));
    }

    // This node refuses a call to one of its own instances when it serves it, and can then report that.
    if context.state.discovery.declared_homes.excludes(endpoint) && !to.ignores_home() && !is_on_this_node() {
        return Err(homes::outside_home(service, &endpoint.instance));
    }

    Ok(context.state.pod_filter.check_outbound(caller.netns.as_deref(), connection.peer(), endpoint, to.port)?)
}

/// The connection for the next stream to an endpoint, if [`connect`] and [`stream_connection`] would return its usual one at once.
pub(super) fn ready_connection(
    context: &Context,
    endpoint: &Endpoint,
    size: BulkPrediction,
    now: Instant,
) -> Option<Connection> {
    let connection = context.pool.ready_connection(&endpoint.spiffe, endpoint.address, now)?.ok()?;
    let is_bulk = size.prefers_tcp(|| connection.is_long_path());
    (connection.peer().may_run(&endpoint.key.service) && !needs_extra(&connection, is_bulk)).then_some(connection)
}

/// Whether a stream should use an extra connection: for bulk data, or if `primary` is TCP on a long path.
fn needs_extra(primary: &Connection, is_bulk: bool) -> bool {
    is_bulk || (primary.protocol() != TransportProtocol::Quic && primary.is_long_path())
}

/// Returns the connection to the node of `endpoint`, and opens one if there is none. The certificate of the node must
/// name the service.
pub(super) async fn connect(
    context: &Context,
    timeout: impl FnOnce() -> Duration,
    endpoint: &Endpoint,
) -> Result<Connection, Failure> {
    let target = PoolTarget { spiffe: endpoint.spiffe.clone(), address: endpoint.address };
    let may_run = |connection: &Connection| connection.peer().may_run(&endpoint.key.service);

    let ready = match context.pool.try_connection(&target) {
        Some(Ok(connection)) if may_run(&connection) => return Ok(connection),
        // Gossip publishes only services that the node's certificate names, so the certificate was renewed after this
        // connection was opened.
        Some(Ok(connection)) if connection.age() > MIN_REPLACEMENT_AGE => {
            connection.on_draining();
            None
        }
        ready => ready,
    };

    let connected = if let Some(connected) = ready {
        connected
    } else {
        let wait = timeout();
        let connecting = tokio::time::timeout(wait, context.pool.connection(&target));
        Box::pin(connecting).await.unwrap_or(Err(ConnectError::Timeout(wait)))
    };
    let connection = connected.map_err(|error| Failure::from(&error))?;
    if may_run(&connection) {
        return Ok(connection);
    }

    let detail = format!("the certificate of {} does not name {}", endpoint.spiffe, endpoint.key.service);
    // Not `ErrorCode::Refused`, which is never retried: a node that falsely claims a service must not keep others from
    // serving it.
    Err(Failure::new(ErrorCode::ConnectFailed, detail))
}

/// Opens a stream. If the peer accepts no more streams on `connection`, another connection to it takes its place.
pub(super) async fn open(
    context: &Context,
    connection: &mut Connection,
    endpoint: &Endpoint,
    timeout: impl FnOnce() -> Duration,
) -> Result<(SendHalf, RecvHalf), Failure> {
    if let Some(stream) = connection.open().now_or_never() {
        return Ok(stream?);
    }

    let opening = async {
        let target = PoolTarget { spiffe: endpoint.spiffe.clone(), address: endpoint.address };
        loop {
            // The pool gives out no connection that has reached its limit.
            *connection = context.pool.connection(&target).await.map_err(|error| Failure::from(&error))?;
            if let Some(stream) = connection.open().now_or_never() {
                return Ok::<_, Failure>(stream?);
            }
        }
    };
    let opened = Box::pin(tokio::time::timeout(timeout(), opening)).await;
    opened.unwrap_or_else(|_| {
        Err(Failure::new(ErrorCode::ConnectFailed, "the connection has no capacity for another stream"))
    })
}

/// The connection for the next stream to an endpoint. `is_bulk`: the stream is expected to carry much data.
pub(super) async fn stream_connection(
    context: &Context,
    primary: &Connection,
    endpoint: &Endpoint,
    is_bulk: bool,
) -> Connection {
    if !needs_extra(primary, is_bulk) {
        return primary.clone();
    }

    let target = PoolTarget { spiffe: endpoint.spiffe.clone(), address: endpoint.address };
    let extra = Box::pin(context.pool.extra_connection(&target, primary)).await;
    extra.filter(|connection| connection.peer().may_run(&endpoint.key.service)).unwrap_or_else(|| primary.clone())
}

/// The failure that a remote node reports instead of a response. A draining node gets no more requests from now on,
/// long before gossip announces it.
pub(super) fn remote_failure(connection: &Connection, head: v1::ResponseHead) -> Failure {
    let failure = Failure::from_head(head);
    note_draining(connection, &failure);
    failure
}

/// Starts no more streams on a connection whose node has refused one because it drains.
pub(super) fn note_draining(connection: &Connection, failure: &Failure) {
    if failure.code == ErrorCode::Draining {
        connection.on_draining();
    }
}

/// Records the load report in a response: the load of the endpoint, and the retries further down the call chain.
/// `source`: path of the calling service.
pub(super) fn record_load(
    context: &Context,
    source: &str,
    cluster: &Cluster,
    pick: &Pick,
    head: &v1::ResponseHead,
    now: Instant,
) {
    let Some(load) = &head.load else { return };
    // An endpoint whose program is down has little load, which must not attract requests.
    if head.error.is_empty() {
        pick.on_load(load, now);
    } else if head.error == ErrorCode::Overloaded.as_str() {
        pick.on_rejected(load, now);
    }

    cluster
        .budget()
        .on_downstream_report(DownstreamRetryRate { permille: load.retry_permille, tiers: load.retry_tiers }, now);
    if load.retry_permille > 0 {
        context.state.downstream_retries.record(source, cluster.service());
    }
}

/// Sleeps until `until`; forever if it is `None`.
pub(super) async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until.into()).await,
        None => std::future::pending().await,
    }
}
