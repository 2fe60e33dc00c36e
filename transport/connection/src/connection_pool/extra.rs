//! Connections over TCP beside the primary one to a peer, dialed on demand.
//!
//! On a short path, bulk transfers share one, where a byte takes less CPU time than over QUIC (decision 19). On a long path they
//! would share its congestion window, so each stream gets a connection to itself (decision 19).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::Shared;
use crate::{Alpn, Connection, PoolTarget, TransportProtocol};

/// Maximum number of connections to a peer on a long path.
const MAX_CONNECTIONS: usize = 16;
/// Without QUIC, a new stream waits for a dial instead of sharing a connection with this many streams. A stream cannot move
/// to another connection later.
const MAX_SHARING_STREAMS: usize = 3;
/// Idle timeout of a connection, and delay before the next dial after a failed or lost one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connections to each peer, oldest first.
#[derive(Debug, Default)]
pub(super) struct ExtraConnections(Mutex<BTreeMap<PoolTarget, Vec<Extra>>>);

#[derive(Debug)]
struct Extra {
    state: State,
    /// Selected since the last check.
    was_used: bool,
    /// The task that dials the connection, and removes this entry in the end.
    keeper: AbortHandle,
}

#[derive(Debug)]
enum State {
    Dialing,
    Connected(Connection),
    Failed,
}

impl Extra {
    /// The connection, if it takes new streams.
    fn usable(&self) -> Option<&Connection> {
        let State::Connected(connection) = &self.state else { return None };
        connection.is_usable().then_some(connection)
    }
}

impl ExtraConnections {
    pub(super) fn clear(&self) {
        for extra in std::mem::take(&mut *self.0.lock()).values().flatten() {
            extra.keeper.abort();
        }
    }

    /// Starts no more streams on connections that may use an old certificate, or lead to a retired process.
    pub(super) fn renew(&self) {
        for extra in self.0.lock().values().flatten() {
            if let State::Connected(connection) = &extra.state {
                connection.on_draining();
            }
        }
    }

    /// Accesses the entry of the current task.
    fn with_own<T>(&self, target: &PoolTarget, act: impl FnOnce(&mut Extra) -> T) -> Option<T> {
        self.0.lock().get_mut(target)?.iter_mut().find(|extra| extra.keeper.id() == tokio::task::id()).map(act)
    }

    fn remove_own(&self, target: &PoolTarget) {
        let mut peers = self.0.lock();
        let Some(extras) = peers.get_mut(target) else { return };

        extras.retain(|extra| extra.keeper.id() != tokio::task::id());
        if extras.is_empty() {
            peers.remove(target);
        }
    }
}

/// Selects an extra connection for the next stream; `None` if the stream should use `primary`. Implements
/// [`ConnectionPool::extra_connection`](super::ConnectionPool::extra_connection).
pub(super) async fn connection(shared: &Arc<Shared>, target: &PoolTarget, primary: &Connection) -> Option<Connection> {
    let mut max_streams = MAX_SHARING_STREAMS;
    loop {
        let changed = shared.changed.notified();
        if let Poll::Ready(selected) = select(shared, target, primary, max_streams) {
            return selected;
        }

        // The dials of a burst end one after another, and the first must not get all of its streams.
        max_streams = 1;
        changed.await;
    }
}

/// Selects an extra connection, and starts a dial if one more would help. `Ready(None)`: use `primary`.
///
/// `Pending` means that a dial is worth waiting for, because each connection has at least `max_streams`. No waker is
/// registered: the caller waits for `Shared::changed`.
fn select(
    shared: &Arc<Shared>,
    target: &PoolTarget,
    primary: &Connection,
    max_streams: usize,
) -> Poll<Option<Connection>> {
    let is_long_path = primary.is_long_path();
    let is_tcp = primary.protocol() == TransportProtocol::Tcp;
    if is_tcp && (!is_long_path || primary.streams() == 0) {
        return Poll::Ready(None);
    }

    let mut peers = shared.extra.0.lock();
    let extras = peers.entry(target.clone()).or_default();

    // Among equal connections, prefer the oldest, so that unneeded ones expire.
    let usable = extras.iter().enumerate().filter_map(|(index, extra)| Some((extra.usable()?.streams(), index)));
    let best = if is_long_path { usable.min() } else { usable.min_by_key(|(_, index)| *index) };
    let best_streams = best.map_or(usize::MAX, |(streams, _)| streams);

    // A failed dial blocks further dials only if no extra connection works, because single dials fail on a lossy path.
    let is_blocked = best.is_none() && extras.iter().any(|extra| matches!(extra.state, State::Failed));
    let limit = if is_long_path { MAX_CONNECTIONS } else { 1 };
    if best_streams > 0 && extras.len() < limit && !is_blocked {
        let keeper = tokio::spawn(keep(Arc::clone(shared), target.clone())).abort_handle();
        extras.push(Extra { state: State::Dialing, was_used: true, keeper });
    }

    let is_dialing = extras.iter().any(|extra| matches!(extra.state, State::Dialing));
    if is_tcp && is_dialing && best_streams.min(primary.streams()) >= max_streams {
        return Poll::Pending;
    }

    // Over QUIC, a stream on a long path has a congestion window of its own.
    let is_better = if is_tcp { best_streams < primary.streams() } else { !is_long_path || best_streams == 0 };
    if is_better && let Some((_, index)) = best {
        extras[index].was_used = true;
        return Poll::Ready(extras[index].usable().cloned());
    }
    Poll::Ready(None)
}

/// Dials a connection, and removes it once it is closed or unused.
async fn keep(shared: Arc<Shared>, target: PoolTarget) {
    let PoolTarget { spiffe, address } = &target;
    let dialed = shared.dialer.connect_tcp(*address, Some(spiffe), Alpn::Data, shared.connect_timeout()).await;

    let mut has_failed = true;
    if let Ok(connection) = dialed {
        shared.extra.with_own(&target, |extra| extra.state = State::Connected(connection.clone()));
        shared.changed.notify_waiters();
        has_failed = tokio::select! {
            _ = connection.closed() => true,
            () = shared.suspend_if_unreachable(spiffe, &connection) => true,
            () = until_unused(&shared.extra, &target, &connection) => false,
        };
    }

    // Keep the failed entry for a while, to delay the next dial. Some paths accept connections and break them later,
    // together with all uploads.
    if has_failed {
        shared.extra.with_own(&target, |extra| extra.state = State::Failed);
        shared.changed.notify_waiters();
        tokio::time::sleep(IDLE_TIMEOUT).await;
    }
    shared.extra.remove_own(&target);
}

/// Waits until the connection is unused for a whole interval, or drains. The streams of a draining connection continue.
async fn until_unused(extras: &ExtraConnections, target: &PoolTarget, connection: &Connection) {
    let was_used = || extras.with_own(target, |extra| std::mem::take(&mut extra.was_used)) == Some(true);

    while !connection.is_draining() && (was_used() || connection.streams() > 0) {
        tokio::time::sleep(IDLE_TIMEOUT).await;
    }
}
