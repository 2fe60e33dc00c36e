//! The pool of idle HTTP/1.1 connections to local applications.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::Body;
use parking_lot::Mutex;
use starling_http::hop_body::HopBodyError;

use super::{Exchange, LocalConnection, RequestWriter, ResponseExpectation};
use crate::inbound::application::{Application, LocalError, Resolver};

/// Maximum number of idle connections per application. High enough for the connections of a burst.
const MAX_IDLE_CONNECTIONS: usize = 1024;
/// Time after which an idle connection is closed. It is below the keep-alive timeout of common servers (Node.js: 5 s),
/// so that a request rarely meets a connection that its server closes at that moment.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for a connection that the application has authenticated: its client would have to log in again. IIS keeps them
/// for two minutes.
const AUTHENTICATED_IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which an observed idle timeout of an application counts. It may have been a restart.
const CLOSED_IDLE_TTL: Duration = Duration::from_mins(1);

/// Idle connections to local applications, kept for reuse. One pool per shard.
#[derive(Default)]
pub(crate) struct Http1Pool {
    /// By the number of the application.
    idle: Mutex<BTreeMap<(u64, ConnectionUser), Vec<Idle>>>,
    /// Applications that have closed idle connections.
    closed: Mutex<BTreeMap<u64, ClosedIdle>>,
}

impl Http1Pool {
    /// Sends a request on a pooled connection, or on a new one. If a pooled connection turns out to be closed before
    /// anything was written, the next one is tried: the client does not notice.
    ///
    /// # Errors
    /// If no connection can be opened, or the request fails at once.
    pub(crate) async fn send<B>(
        &self,
        application: &Application,
        resolver: &Resolver,
        user: ConnectionUser,
        is_repeatable: bool,
        mut request: RequestWriter<B>,
        expected: ResponseExpectation,
    ) -> Result<Exchange<B>, LocalError>
    where
        B: Body<Data = Bytes, Error = HopBodyError> + Unpin,
    {
        let failed = |source| LocalError::Exchange { application: application.to_string(), source };
        while let Some(connection) = self.take(application, user, is_repeatable) {
            match Exchange::begin(connection, request, expected) {
                Ok(exchange) => return Ok(exchange.mark_pooled()),
                // The application had closed the connection.
                Err((returned, error)) if returned.can_use_another_connection(&error) => request = returned,
                Err((_, error)) => return Err(failed(error)),
            }
        }
        // Boxed: this is rare, and would enlarge the future of every request.
        let connection = Box::pin(LocalConnection::open(application, resolver)).await?;
        Exchange::begin(connection, request, expected).map_err(|(_, error)| failed(error))
    }

    /// Takes the most recently used connection that is ready and was not idle for too long. Closes the others that it
    /// finds.
    ///
    /// A request that may not be repeated could meet a connection that the application closes at that moment, and would
    /// fail. It gets no connection that was idle for half of the time after which one was closed.
    pub(super) fn take(
        &self,
        application: &Application,
        user: ConnectionUser,
        is_repeatable: bool,
    ) -> Option<LocalConnection> {
        let mut idle = self.idle.lock();
        let connections = idle.get_mut(&(application.id(), user))?;
        let last = connections.last()?;
        if !is_repeatable && user == ConnectionUser::Anybody && last.connection.is_ready() {
            let closed = self.closed.lock();
            let closed = closed.get(&application.id()).filter(|closed| closed.seen.elapsed() < CLOSED_IDLE_TTL);
            if closed.is_some_and(|closed| last.since.elapsed() > closed.after / 2) {
                return None;
            }
        }
        while let Some(Idle { connection, since }) = connections.pop() {
            let age = since.elapsed();
            if !connection.is_ready() {
                self.on_closed(application.id(), age);
            } else if age < user.idle_timeout() {
                return Some(connection);
            }
        }
        None
    }

    fn on_closed(&self, application: u64, after: Duration) {
        let mut closed = self.closed.lock();
        closed.retain(|_, closed| closed.seen.elapsed() < CLOSED_IDLE_TTL);
        let after = closed.get(&application).map_or(after, |known| known.after.min(after));
        closed.insert(application, ClosedIdle { after, seen: Instant::now() });
    }

    /// Returns the connection of an exchange to the pool, after its response was read. The rest of the request is sent
    /// first: the application must read some of it at least every `timeout`.
    pub(crate) async fn put_back<B>(
        &self,
        application: &Application,
        user: ConnectionUser,
        exchange: Exchange<B>,
        timeout: Duration,
    ) where
        B: Body<Data = Bytes, Error = HopBodyError> + Unpin,
    {
        let Some(connection) = exchange.into_connection(timeout).await else { return };
        let mut idle = self.idle.lock();
        let connections = idle.entry((application.id(), user)).or_default();
        if connections.len() < MAX_IDLE_CONNECTIONS {
            connections.push(Idle { connection, since: Instant::now() });
        }
    }

    /// Closes connections that were idle for too long. Call it every few seconds.
    pub(crate) fn expire(&self) {
        let mut idle = self.idle.lock();
        for ((_, user), connections) in idle.iter_mut() {
            connections.retain(|idle| idle.since.elapsed() < user.idle_timeout() && idle.connection.is_ready());
        }
        idle.retain(|_, connections| !connections.is_empty());
    }
}

struct Idle {
    connection: LocalConnection,
    since: Instant,
}

/// Who may use the connections to an application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectionUser {
    Anybody,
    /// The client connection with this number, which the application has authenticated.
    Client(u64),
}

impl ConnectionUser {
    const fn idle_timeout(self) -> Duration {
        match self {
            Self::Anybody => IDLE_TIMEOUT,
            Self::Client(_) => AUTHENTICATED_IDLE_TIMEOUT,
        }
    }
}

/// An application closed a connection that was idle for this long, or shorter.
struct ClosedIdle {
    after: Duration,
    seen: Instant,
}
