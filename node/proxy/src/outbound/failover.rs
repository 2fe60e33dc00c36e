//! Decides when a request gives up a hanging backend, and moves to another backend of its rule.

use std::time::{Duration, Instant};

use starling_balancing::recovery::Failover;
use starling_balancing::{Availability, CircuitBreakerState, Cluster, Entry};
use starling_proto::Endpoint;

use crate::outbound::Context;

/// Interval at which a waiting request checks whether its backend hangs.
pub(super) const HANG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether to give up the attempts that wait at the endpoints `waiting` of `backend`, if another backend can serve.
///
/// Slowness is no reason: backends are not interchangeable, and a standby would answer each long poll. The backend
/// must be one that gets no new requests either. Impatient clients can open its circuit breaker, so that counts only
/// with a `try_timeout`.
pub(super) fn leaves<'e>(
    failover: Failover,
    context: &Context,
    backend: &Cluster,
    mut waiting: impl Iterator<Item = &'e Entry>,
) -> bool {
    let now = Instant::now();
    let is_unreachable = |endpoint: &Endpoint| context.pool.status(&endpoint.spiffe, now).is_unreachable();
    let has_try_timeout = try_timeout(context, backend).is_some();
    let hangs = |entry: &Entry| {
        // A slow probe must be able to succeed, or the circuit breaker would never close.
        let is_ejected = !failover.is_probe && backend.snapshot(entry, now).breaker != CircuitBreakerState::Closed;
        ignores_health_checks(context, entry.endpoint())
            || is_unreachable(entry.endpoint())
            || (has_try_timeout && is_ejected && !backend.is_responsive(entry, now))
    };
    if !waiting.all(hangs) {
        return false;
    }

    let clusters = context.state.discovery.clusters.load();
    let current = clusters.successor(backend, now);
    let can_serve = current.is_some_and(|current| current.availability(is_unreachable, now) == Availability::Usable);
    !can_serve
}

/// The `try_timeout` that a user has set for calls to this cluster. It may be "off".
pub(super) fn try_timeout(context: &Context, cluster: &Cluster) -> Option<Duration> {
    cluster.policy().try_timeout.or_else(|| context.state.settings.load().defaults.try_timeout)
}

/// Whether the program has stopped responding to health checks, by the current view of the mesh. A draining program may
/// do so while it completes its requests.
pub(super) fn ignores_health_checks(context: &Context, endpoint: &Endpoint) -> bool {
    let clusters = context.state.discovery.clusters.load();
    clusters.endpoint(&endpoint.key).is_some_and(|current| !current.is_draining() && !current.responds())
}
