//! A session waits while the node of its endpoint pauses or restarts, because other endpoints do not know the session.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_balancing::{Cluster, Session};
use starling_proto::{Endpoint, ErrorCode};

use crate::discovery::WakeOn;
use crate::outbound::select::{self, MIN_ATTEMPT_INTERVAL, RECONNECT_TIMEOUT};
use crate::outbound::{Context, Destination, outage};

/// Time for which a session waits for a silent node before it moves to another endpoint.
pub(super) const SESSION_WAIT: Duration = Duration::from_secs(2);

/// The waits of one request or TCP connection.
pub(super) struct SessionWait<'c> {
    context: &'c Context,
    to: &'c Destination,
    session: &'c Session,
    until: Instant,
}

impl<'c> SessionWait<'c> {
    /// `None` if the call has no session, or is pinned. Half of the time until `deadline` is left for another endpoint.
    pub(super) fn new(
        context: &'c Context,
        to: &'c Destination,
        session: Option<&'c Session>,
        started: Instant,
        deadline: Option<Instant>,
    ) -> Option<Self> {
        let session = session.filter(|_| to.pin.is_none())?;
        let available = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(started) / 2);
        Some(Self { context, to, session, until: started + available.min(RECONNECT_TIMEOUT) })
    }

    /// Returns whether it has waited, and then updates `cluster`.
    pub(super) async fn wait(&self, cluster: &mut Arc<Cluster>) -> bool {
        if Instant::now() >= self.until || !self.is_away(cluster) {
            return false;
        }

        let discovery = &self.context.state.discovery;
        let is_over = || (!self.is_away(&discovery.current(cluster))).then_some(());
        Box::pin(discovery.wait_for_endpoint(WakeOn::Connection, self.until, is_over)).await;
        *cluster = discovery.current(cluster);
        true
    }

    /// Waits after an attempt that did not reach the program. Returns whether that attempt should not count.
    pub(super) async fn wait_after(&self, failure: ErrorCode, cluster: &mut Arc<Cluster>) -> bool {
        // Gossip tells a moment later whether the node restarts or leaves.
        let is_stopping = failure == ErrorCode::Draining && Instant::now() < self.until;
        if is_stopping {
            tokio::time::sleep(MIN_ATTEMPT_INTERVAL).await;
            *cluster = self.context.state.discovery.current(cluster);
        } else if !outage::is_caused_by_network(failure) {
            return false;
        }

        self.wait(cluster).await || is_stopping
    }

    /// Whether the session's endpoint cannot be reached, but may be back in a moment.
    fn is_away(&self, cluster: &Cluster) -> bool {
        let mut restarted = self.context.state.discovery.restarted_endpoints(self.to, RECONNECT_TIMEOUT);
        restarted.retain(|endpoint| outage::can_serve(endpoint, self.to, cluster.version()));
        let Some(own) = cluster.endpoint_of_session(self.session, &restarted) else { return false };

        let has_departed = restarted.iter().any(|departed| std::ptr::eq(departed, own));
        time_left(self.context, own, Instant::now()).is_some_and(|left| !left.is_zero())
            && (has_departed || !outage::try_connect(self.context, own))
    }
}

/// Whether a session moves to another endpoint, once it has waited. The node is dialed again, so that the session can return.
pub(super) fn is_lost(context: &Context, endpoint: &Endpoint, now: Instant) -> bool {
    let is_given_up = endpoint.restarting || time_left(context, endpoint, now).is_some_and(|left| left.is_zero());
    is_given_up && !outage::try_connect(context, endpoint)
}

/// How much longer sessions wait if the node of `endpoint` is not connected. `None` if it neither restarts nor is silent.
fn time_left(context: &Context, endpoint: &Endpoint, now: Instant) -> Option<Duration> {
    let pool = &context.pool;
    let node = &endpoint.spiffe;

    // Both nodes may have restarted together, so that this one has missed the announcement.
    let may_restart = || select::has_just_started(context, now) && !pool.is_silent(node);

    let patience = if endpoint.restarting || pool.is_restarting(node) || may_restart() {
        RECONNECT_TIMEOUT
    } else if pool.is_cut_off(node) {
        SESSION_WAIT
    } else {
        return None;
    };
    Some(patience.saturating_sub(pool.unusable_for(node, now)))
}
