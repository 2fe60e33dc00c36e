//! A new request or TCP connection waits while all endpoints that could serve it are unreachable.

use std::future::pending;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use starling_balancing::{Cluster, Entry};
use starling_connection::{Connection, PoolTarget};
use starling_host::dial;
use starling_host::netns::Netns;
use starling_http::{Failure, Stream};
use starling_proto::version::version_name;
use starling_proto::{Endpoint, ErrorCode, Protocol, VERSION_LABEL};
use tokio::io::Interest;

use crate::attest;
use crate::discovery::{CONNECTION_CHECK_INTERVAL, WakeOn};
use crate::outbound::{Context, Destination};

/// Waits while `awaited` returns an unreachable endpoint, with the deadline that the call has there. Returns whether it has
/// waited.
///
/// # Errors
/// At the deadline, `mesh.outage_grace` after `started`, or if too many calls wait already.
pub(super) async fn wait_while(
    context: &Context,
    started: Instant,
    mut awaited: impl FnMut() -> Option<(Endpoint, Option<Instant>)>,
) -> Result<bool, Failure> {
    let discovery = &context.state.discovery;
    if discovery.outage_grace.is_zero() {
        return Ok(false);
    }
    let Some((endpoint, deadline)) = awaited() else { return Ok(false) };

    let end_of_grace = started + discovery.outage_grace;
    let until = deadline.map_or(end_of_grace, |deadline| deadline.min(end_of_grace));
    let unreachable = || Failure::new(ErrorCode::ConnectTimeout, format!("{} is unreachable", endpoint.address));
    let _permit = context.outage_waits.try_acquire().map_err(|_| unreachable())?;

    let outcome = || match awaited() {
        None => Some(Ok(true)),
        // An outage must not delay the end of this node, but a peer that restarts too is back in seconds.
        Some((awaited, _)) if context.state.drain.is_started() && !context.pool.is_restarting(&awaited.spiffe) => {
            Some(Err(unreachable()))
        }
        Some(_) => None,
    };
    discovery.wait_for_endpoint(WakeOn::Connection, until, outcome).await.ok_or_else(unreachable)?
}

/// The waits of one TCP connection. Together they take at most `mesh.outage_grace`, or the timeout of the route.
#[derive(Debug)]
pub(super) struct OutageWait {
    started: Instant,
    grace: Duration,
    was_interrupted: bool,
}

impl OutageWait {
    /// UDP flows do not wait: their datagrams would be stale.
    pub(super) fn new(context: &Context, protocol: Protocol, started: Instant) -> Self {
        let grace = if protocol == Protocol::Udp { Duration::ZERO } else { context.state.discovery.outage_grace };
        Self { started, grace, was_interrupted: false }
    }

    pub(super) const fn started(&self) -> Instant {
        self.started
    }

    /// Allows no further waits.
    pub(super) const fn end(&mut self) {
        self.grace = Duration::ZERO;
        self.was_interrupted = false;
    }

    /// Waits for the end of an outage. Returns whether there was one since the last call.
    pub(super) async fn wait(&mut self, context: &Context, to: &Destination) -> Result<bool, Failure> {
        self.wait_while_cut_off(context, to).await?;
        Ok(std::mem::take(&mut self.was_interrupted))
    }

    /// Returns when an attempt should leave `connection`: it is silent, and there is no reason to wait for it.
    pub(super) async fn leave(&mut self, context: &Context, to: &Destination, connection: &Connection) {
        loop {
            connection.silent().await;
            if self.wait_while_cut_off(context, to).await.is_err() || connection.is_silent() {
                break;
            }
        }

        // After an outage, a new connection to the node may work before the old one has fully recovered.
        if self.started.elapsed() < self.grace && !context.pool.is_unusable(&connection.peer().spiffe) {
            self.was_interrupted = true;
        }
    }

    async fn wait_while_cut_off(&mut self, context: &Context, to: &Destination) -> Result<(), Failure> {
        if self.grace.is_zero() {
            return Ok(());
        }

        let started = self.started;
        let awaited = || {
            let endpoint = awaited_endpoint(context, to, None)?;
            let deadline = started.checked_add(route_timeout(context, &endpoint));
            self.was_interrupted = true;
            Some((endpoint, deadline))
        };
        wait_while(context, started, awaited).await?;
        Ok(())
    }
}

/// Returns if a client gives up while `to` is cut off. Without the mesh, its `connect()` would have failed, and nothing would
/// have been sent.
///
/// It has given up if it closes after a silence. One that closes with its last bytes expects no response, and one that still
/// has its socket in `netns` has only half-closed.
pub(super) async fn abandoned(context: &Context, to: &Destination, client: &Stream, netns: Option<&Netns>) {
    let Some(client) = client.plain() else { return pending().await };
    let has_closed =
        || matches!(client.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed());

    // The unread bytes at the last two checks.
    let mut unread = [None; 2];
    loop {
        tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
        if has_closed() {
            break;
        }
        unread = [unread[1], Some(dial::unread_bytes(client))];
    }
    if unread[0] != Some(dial::unread_bytes(client)) {
        return pending().await;
    }

    while awaited_endpoint(context, to, None).is_none_or(|endpoint| endpoint.draining)
        || attest::is_client_closed(client, netns).await == Some(false)
    {
        tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
    }
}

/// Whether a call to `to`, or to one of its versions, could be sent now to an endpoint that `is_wanted` accepts.
pub(super) fn is_reachable(
    context: &Context,
    to: &Destination,
    version: Option<&str>,
    is_wanted: impl Fn(&Endpoint) -> bool,
) -> bool {
    has_candidate(context, to, version, |endpoint| is_wanted(endpoint) && try_connect(context, endpoint))
}

/// Like [`is_reachable`], whatever the state of the connections.
pub(super) fn has_candidate(
    context: &Context,
    to: &Destination,
    version: Option<&str>,
    is_wanted: impl Fn(&Endpoint) -> bool,
) -> bool {
    let cluster = to.cluster(&context.state.discovery.clusters.load(), Protocol::Tcp);
    cluster.is_ok_and(|cluster| candidates(&cluster, to, version).any(is_wanted))
}

/// One of the endpoints that could serve `to`, or one of its versions, if all of them are cut off.
pub(super) fn awaited_endpoint(context: &Context, to: &Destination, version: Option<&str>) -> Option<Endpoint> {
    if let Ok(cluster) = to.cluster(&context.state.discovery.clusters.load(), Protocol::Tcp) {
        let mut awaited = None;
        for endpoint in candidates(&cluster, to, version) {
            if !context.pool.is_cut_off(&endpoint.spiffe) || try_connect(context, endpoint) {
                return None;
            }
            awaited = Some(endpoint);
        }

        if awaited.is_some() {
            return awaited.cloned();
        }
    }

    context.state.discovery.down_endpoint(to, |endpoint| can_serve(endpoint, to, version))
}

pub(super) const fn is_caused_by_network(code: ErrorCode) -> bool {
    use ErrorCode::{ConnectFailed, ConnectTimeout, ConnectionLost, ConnectionSilent};
    matches!(code, ConnectFailed | ConnectTimeout | ConnectionLost | ConnectionSilent)
}

fn candidates<'c>(cluster: &'c Cluster, to: &Destination, version: Option<&str>) -> impl Iterator<Item = &'c Endpoint> {
    let endpoints = cluster.candidates().map(Entry::endpoint).map(|endpoint| &**endpoint);
    endpoints.filter(move |endpoint| can_serve(endpoint, to, version))
}

pub(super) fn can_serve(endpoint: &Endpoint, to: &Destination, version: Option<&str>) -> bool {
    let has_version = version.is_none_or(|version| {
        endpoint.labels.get(VERSION_LABEL).is_some_and(|label| label == version || version_name(label) == version)
    });
    has_version && (to.pin.is_some() || endpoint.healthy || (!endpoint.strict && endpoint.responds()))
}

/// Whether the endpoint's node is connected. If not, it is dialed.
pub(super) fn try_connect(context: &Context, endpoint: &Endpoint) -> bool {
    let target = PoolTarget { spiffe: endpoint.spiffe.clone(), address: endpoint.address };
    matches!(context.pool.try_connection(&target), Some(Ok(_)))
}

/// Read from the endpoint, since a service whose nodes are all down has no cluster.
fn route_timeout(context: &Context, endpoint: &Endpoint) -> Duration {
    let local =
        context.state.discovery.clusters.load().local_route(&endpoint.key.service).and_then(|route| route.timeout);
    local.or(endpoint.route.timeout).unwrap_or_else(|| context.state.settings.load().defaults.timeout)
}
