//! Selects an endpoint and the connection to its node, and waits for a node that restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use starling_balancing::{Cluster, DownstreamRetryRate, Entry, Pick, PickOptions, Reachability, Session};
use starling_connection::{ConnectError, Connection, PoolTarget, RecvHalf, SendHalf, TransportProtocol};
use starling_http::Failure;
use starling_proto::error_code::Processed;
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, EndpointKey, ErrorCode};

use crate::discovery::WakeOn;
use crate::outbound::{Caller, Context, Destination, outage, session_wait, switchover};

/// Minimum age of a connection before it is replaced because its certificate does not name the service.
const MIN_REPLACEMENT_AGE: Duration = Duration::from_secs(1);

/// Maximum time that a request waits for a restarting node.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after the start of this node in which it may not have reached the others yet.
const START_PERIOD: Duration = Duration::from_secs(10);
/// Minimum time before the next attempt. It doubles each time: a node that is back may have no program yet.
pub(super) const MIN_ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);

/// Chooses an endpoint. Those whose connection is silent, or whose node was unreachable just now, are avoided while there are
/// others. A session waits for its endpoint instead, since the others do not know it, but only for some seconds.
///
/// `may_probe`: the request can be retried if it fails, so it is preferred to test an endpoint that failed before.
pub(super) fn pick(
    context: &Context,
    cluster: &Cluster,
    session: Option<&Session>,
    exclude: &[EndpointKey],
    may_probe: bool,
    now: Instant,
) -> Result<Pick, Failure> {
    let options = PickOptions { exclude, may_probe };
    if let Some(pick) = session.and_then(|session| pick_for_session(context, cluster, session, options, now)) {
        return Ok(pick);
    }

    let reachability = |Endpoint { spiffe, .. }: &Endpoint| {
        if !context.pool.is_unusable(spiffe) {
            Reachability::Reachable
        } else if context.pool.is_unreachable(spiffe, now) || context.pool.is_restarting(spiffe) {
            Reachability::Unreachable
        } else {
            Reachability::Connecting
        }
    };
    let picked = cluster.pick(options, reachability, &mut context.rng(), now);
    picked.map_err(|error| Failure::new(error.code(), error.to_string()))
}

/// When many hosts fail together, membership and circuit breakers take long to find them all.
fn pick_for_session(
    context: &Context,
    cluster: &Cluster,
    session: &Session,
    options: PickOptions<'_>,
    now: Instant,
) -> Option<Pick> {
    let is_unreachable = |endpoint: &Endpoint| context.pool.is_unreachable(&endpoint.spiffe, now);
    let is_lost = |endpoint: &Endpoint| session_wait::is_lost(context, endpoint, now);
    cluster.pick_for_session(session, options, is_unreachable, is_lost, now)
}

/// Applies the limits of a confined container or the network policies of a pod. Returns the `caller_pod` of the stream header.
#[inline]
pub(super) fn check_egress(
    context: &Context,
    caller: &Caller,
    to: &Destination,
    connection: &Connection,
    endpoint: &Endpoint,
) -> Result<Bytes, Failure> {
    let service = &endpoint.key.service;
    if caller.is_confined
        && let Some(source) = caller.source.as_ref().filter(|source| source.namespace() != service.namespace())
        && !context.state.inbound.services.shared_policies().allows_caller(service, source)
    {
        let detail = format!("{source} has only internal networks, and no Allow rule of {service} matches it");
        return Err(Failure::new(ErrorCode::Denied, detail));
    }

    Ok(context.state.pod_filter.check_outbound(caller.netns.as_deref(), connection.peer(), endpoint, to.port)?)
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
    if !is_bulk && (primary.protocol() == TransportProtocol::Quic || !primary.is_long_path()) {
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

/// A request that may be sent again waits for its node to restart, if no other node serves it meanwhile. After a restart
/// of this node it waits until the others are reached. Has no cost until all attempts have failed.
#[derive(Debug, Default)]
pub(super) struct ReconnectWait {
    until: Option<Instant>,
    /// Number of waits so far.
    count: u32,
}

impl ReconnectWait {
    /// Waits until the successor of `cluster` can be reached. `endpoint` is that of the last attempt.
    ///
    /// # Errors
    /// `failure`, if the request must not be sent again, if no restart or switchover explains the failure, or if no
    /// endpoint is back in time.
    pub(super) async fn wait(
        &mut self,
        context: &Context,
        endpoint: &EndpointKey,
        cluster: &Cluster,
        failure: Failure,
        is_repeatable: bool,
        deadline: Option<Instant>,
    ) -> Result<Arc<Cluster>, Failure> {
        if cluster.may_be_switchover(failure.code) {
            let until = *self.until.get_or_insert_with(|| switchover::end_of_wait(deadline));
            return switchover::wait_after_failure(&context.state.discovery, cluster, failure, until).await;
        }

        let may_resend =
            failure.code.processed() == Processed::No || (is_repeatable && failure.code == ErrorCode::ConnectionLost);
        if !may_resend || !is_caused_by_restart(context, endpoint, failure.code) {
            return Err(failure);
        }
        let until = *self.until.get_or_insert_with(|| {
            let longest = Instant::now() + RECONNECT_TIMEOUT;
            deadline.map_or(longest, |deadline| deadline.min(longest))
        });
        let next_attempt = Instant::now() + MIN_ATTEMPT_INTERVAL * 2_u32.saturating_pow(self.count);
        sleep_until(Some(next_attempt.min(until))).await;
        self.count += 1;
        if Instant::now() >= until {
            return Err(failure);
        }

        let find = || reachable(context, cluster);
        context.state.discovery.wait_for_endpoint(WakeOn::Connection, until, find).await.ok_or(failure)
    }
}

/// Gossip and connections report a restart in any order: an endpoint may be announced again before the refusal by its
/// previous process arrives.
fn is_caused_by_restart(context: &Context, endpoint: &EndpointKey, error: ErrorCode) -> bool {
    let clusters = context.state.discovery.clusters.load();
    let Some(running) = clusters.endpoint(endpoint).filter(|known| !known.draining) else {
        // Its successor would decide the same.
        return !matches!(error, ErrorCode::Denied | ErrorCode::Quota);
    };

    match error {
        ErrorCode::Draining => true,
        ErrorCode::ConnectFailed | ErrorCode::ConnectTimeout => {
            has_just_started(context, Instant::now()) || context.pool.is_restarting(&running.spiffe)
        }
        // After a reboot, the agent may be up before the program.
        ErrorCode::ConnectionLost | ErrorCode::UpstreamConnect => context.pool.is_restarting(&running.spiffe),
        _ => false,
    }
}

pub(super) fn has_just_started(context: &Context, now: Instant) -> bool {
    now < context.state.discovery.started + START_PERIOD
}

/// The service, if a node that offers it, and does not stop, is connected.
fn reachable(context: &Context, earlier: &Cluster) -> Option<Arc<Cluster>> {
    let clusters = context.state.discovery.clusters.load();
    let cluster = Arc::clone(clusters.successor(earlier, Instant::now())?);
    let is_reached = cluster
        .candidates()
        .map(Entry::endpoint)
        .filter(|endpoint| !endpoint.draining)
        .any(|endpoint| outage::try_connect(context, endpoint));
    is_reached.then_some(cluster)
}
