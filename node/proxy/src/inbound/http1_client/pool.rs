//! The pool of idle HTTP/1.1 connections to local applications.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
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
/// Idle timeout of a connection that the application has authenticated: its client would have to log in again. IIS
/// keeps such connections for two minutes.
const AUTHENTICATED_IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which observations of an application's keep-alive timeout count. A closed connection may have been a restart.
const KEEP_ALIVE_TTL: Duration = Duration::from_mins(1);
/// Keep-alive timeout that is assumed of a local application until a connection has stayed open for longer.
const ASSUMED_KEEP_ALIVE: Duration = Duration::from_millis(20);

/// Idle connections to local applications, kept for reuse. One pool per shard.
#[derive(Default)]
pub(crate) struct Http1Pool {
    idle: Mutex<BTreeMap<PoolKey, Vec<Idle>>>,
    /// By the number of the application.
    keep_alive: Mutex<BTreeMap<u64, KeepAlive>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    application: u64,
    user: ConnectionUser,
    caller_ip: Option<Ipv4Addr>,
}

impl PoolKey {
    fn new(application: &Application, user: ConnectionUser) -> Self {
        Self { application: application.id(), user, caller_ip: application.caller_ip() }
    }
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
        while let Some(connection) = self.take(application, user, is_repeatable, Instant::now()) {
            match Exchange::begin(connection, request, expected) {
                Ok(exchange) => return Ok(exchange.mark_pooled()),
                // The application had closed the connection.
                Err((returned, error)) if returned.can_use_another_connection(&error) => request = returned,
                Err((_, error)) => return Err(failed(error)),
            }
        }
        let connection = crate::out_of_line(|| LocalConnection::open(application, resolver)).await?;
        Exchange::begin(connection, request, expected).map_err(|(_, error)| failed(error))
    }

    /// Takes the most recently used connection that is ready and was not idle for too long. Closes the others that it
    /// finds.
    ///
    /// A request that may not be repeated would fail on a connection that the application closes at that moment. It gets
    /// none that is near the application's keep-alive timeout.
    pub(super) fn take(
        &self,
        application: &Application,
        user: ConnectionUser,
        is_repeatable: bool,
        now: Instant,
    ) -> Option<LocalConnection> {
        let mut idle = self.idle.lock();
        let connections = idle.get_mut(&PoolKey::new(application, user))?;
        while let Some(Idle { connection, since }) = connections.pop() {
            let age = now.saturating_duration_since(since);
            if age >= user.idle_timeout() || connection.has_expired(now) {
                continue;
            }

            let is_ready = connection.is_ready();
            if is_ready && (is_repeatable || user != ConnectionUser::Anybody) {
                return Some(connection);
            }

            let mut keep_alive = self.keep_alive.lock();
            let keep_alive = keep_alive.entry(application.id()).or_insert_with(|| KeepAlive::new(application, now));
            if is_ready {
                keep_alive.on_open(age);
                // A connection that is too old is closed, not kept: a server that serves one connection at a time would not
                // accept the new one.
                return (age <= keep_alive.safe_idle_time()).then_some(connection);
            }
            keep_alive.on_closed(age, now);
        }
        None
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
        let connections = idle.entry(PoolKey::new(application, user)).or_default();
        if connections.len() < MAX_IDLE_CONNECTIONS {
            connections.push(Idle { connection, since: Instant::now() });
        }
    }

    /// Closes the application's connection that has been idle longest, if that is at least `min_idle`. Returns whether it
    /// closed one. Authenticated connections are never closed here.
    pub(super) fn close_idle(&self, application: &Application, min_idle: Duration) -> bool {
        let key = |caller_ip| PoolKey { application: application.id(), user: ConnectionUser::Anybody, caller_ip };
        let mut idle = self.idle.lock();

        let pools = idle.range_mut(key(None)..=key(Some(Ipv4Addr::BROADCAST)));
        let by_age = pools.filter_map(|(_, connections)| Some((connections.first()?.since.elapsed(), connections)));
        match by_age.max_by_key(|(age, _)| *age) {
            Some((age, connections)) if age >= min_idle => {
                connections.remove(0);
                true
            }
            _ => false,
        }
    }

    /// Closes connections that were idle for too long. Call it every few seconds.
    pub(crate) fn expire(&self) {
        let now = Instant::now();
        let mut idle = self.idle.lock();
        for (PoolKey { user, .. }, connections) in idle.iter_mut() {
            connections.retain(|Idle { connection, since }| {
                since.elapsed() < user.idle_timeout() && !connection.has_expired(now) && connection.is_ready()
            });
        }
        idle.retain(|_, connections| !connections.is_empty());
        self.keep_alive.lock().retain(|_, keep_alive| keep_alive.updated.elapsed() < KEEP_ALIVE_TTL);
    }
}

struct Idle {
    connection: LocalConnection,
    since: Instant,
}

/// The clients that may use the connections to an application.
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

/// Observed bounds of the time after which an application closes an idle connection.
struct KeepAlive {
    longest_open: Duration,
    shortest_closed: Duration,
    updated: Instant,
}

impl KeepAlive {
    const fn new(application: &Application, now: Instant) -> Self {
        // A new connection to a host outside the mesh costs round trips, so only an observed timeout limits reuse there.
        let longest_open = if application.is_local() { ASSUMED_KEEP_ALIVE } else { Duration::MAX };
        Self { longest_open, shortest_closed: Duration::MAX, updated: now }
    }

    fn on_open(&mut self, age: Duration) {
        self.longest_open = self.longest_open.max(age);
    }

    fn on_closed(&mut self, age: Duration, now: Instant) {
        self.shortest_closed = self.shortest_closed.min(age);
        self.updated = now;
    }

    /// The idle time up to which reuse is safe: half of the estimated keep-alive timeout, because either side can be
    /// scheduled late.
    fn safe_idle_time(&self) -> Duration {
        self.longest_open.min(self.shortest_closed) / 2
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const GET: bool = true;
    const POST: bool = false;

    struct Fixture {
        pool: Http1Pool,
        application: Application,
        listener: TcpListener,
        idle_since: Instant,
    }

    impl Fixture {
        async fn new() -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let application = Application::local(listener.local_addr().unwrap());
            Self { pool: Http1Pool::default(), application, listener, idle_since: Instant::now() }
        }

        /// Returns the node's end of a new connection, and the application's.
        async fn connect(&self) -> (LocalConnection, TcpStream) {
            let connection = LocalConnection::open(&self.application, &Resolver::default()).await.unwrap();
            (connection, self.listener.accept().await.unwrap().0)
        }

        fn reuses(&self, connection: LocalConnection, is_repeatable: bool, idle_ms: u64) -> bool {
            let user = ConnectionUser::Anybody;
            let idle = Idle { connection, since: self.idle_since };
            self.pool.idle.lock().entry(PoolKey::new(&self.application, user)).or_default().push(idle);
            let now = self.idle_since + Duration::from_millis(idle_ms);
            self.pool.take(&self.application, user, is_repeatable, now).is_some()
        }

        async fn reuses_open(&self, is_repeatable: bool, idle_ms: u64) -> bool {
            let (connection, _accepted) = self.connect().await;
            self.reuses(connection, is_repeatable, idle_ms)
        }
    }

    #[tokio::test]
    async fn post_reuses_a_connection_only_if_one_has_stayed_open_twice_as_long() {
        let fixture = Fixture::new().await;
        assert!(fixture.reuses_open(POST, 10).await);
        assert!(fixture.reuses_open(GET, 49).await);
        assert!(!fixture.reuses_open(POST, 49).await);
        assert!(!fixture.reuses_open(POST, 100).await);
        assert!(fixture.reuses_open(POST, 49).await);
    }

    #[tokio::test]
    async fn closed_connection_lowers_the_idle_time_for_posts() {
        let fixture = Fixture::new().await;
        assert!(!fixture.reuses_open(POST, 1_000).await);
        let (mut connection, accepted) = fixture.connect().await;
        drop(accepted);
        assert_eq!(std::future::poll_fn(|cx| connection.poll_read(cx)).await.unwrap(), 0);
        assert!(!fixture.reuses(connection, GET, 60));
        assert!(!fixture.reuses_open(POST, 31).await);
        assert!(fixture.reuses_open(POST, 30).await);
    }

    #[tokio::test]
    async fn expired_connection_does_not_count_as_closed_by_the_application() {
        let fixture = Fixture::new().await;
        let (connection, _accepted) = fixture.connect().await;
        assert!(!fixture.reuses(LocalConnection { expires_at: Some(fixture.idle_since), ..connection }, GET, 1));
        assert!(fixture.reuses_open(POST, 10).await);
    }

    #[tokio::test]
    async fn idle_connection_of_another_shard_makes_room_for_a_new_one() {
        let fixture = Fixture::new().await;
        let pools = super::super::Http1Pools::default();
        let [_own, other] = [pools.add_pool(), pools.add_pool()];

        let (connection, mut accepted) = fixture.connect().await;
        let key = PoolKey::new(&fixture.application, ConnectionUser::Anybody);
        other.idle.lock().insert(key, vec![Idle { connection, since: Instant::now() }]);
        assert!(!other.close_idle(&fixture.application, Duration::from_hours(1)));

        let mut buffer = [0];
        tokio::select! {
            never = pools.make_room(&fixture.application) => never,
            read = tokio::time::timeout(Duration::from_secs(10), accepted.read(&mut buffer)) => {
                assert_eq!(read.expect("the connection is still open").unwrap(), 0);
            }
        }
    }

    #[tokio::test]
    async fn connection_that_a_post_skips_is_closed() {
        let fixture = Fixture::new().await;
        let (connection, mut accepted) = fixture.connect().await;
        assert!(!fixture.reuses(connection, POST, 49));
        let read = tokio::time::timeout(Duration::from_secs(10), accepted.read(&mut [0])).await;
        assert_eq!(read.expect("the connection is still open").unwrap(), 0);
    }
}
