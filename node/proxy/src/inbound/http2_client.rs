//! An HTTP/2 client for local applications, without TLS (RFC 9113, section 3.3).

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::Ping;
use h2::client::{Builder, SendRequest};
use parking_lot::Mutex;
use starling_http::http2::{FrameFilter, Peer};
use starling_http::{Rewind, Stream, headers};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::inbound::application::{Application, LocalError, MAX_ACCEPT_WAIT, Resolver};
use crate::inbound::http2_sharing::Sharing;

/// Number of concurrent requests above which another connection is opened. Sharing a connection costs less CPU time,
/// but requests wait for each other.
const MAX_SHARED_STREAMS: usize = 32;
/// Maximum number of connections to one application. When it is reached, connections carry as many requests as the
/// application allows.
const MAX_CONNECTIONS: usize = 16;
/// Maximum number of connections to one application for requests that should have a connection to themselves.
const MAX_EXCLUSIVE_CONNECTIONS: usize = 256;
/// Time within which the application must accept a further connection and send its settings. The request then uses an open one.
const FURTHER_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Time during which no further connection is opened after an attempt failed. Some applications serve only as many
/// connections as they have threads.
const CONNECT_BACKOFF: Duration = Duration::from_secs(10);
/// Idle time after which the only connection to an application is closed, and each further one, which may occupy a
/// thread of the application.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
const EXTRA_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Flow-control windows for responses, in bytes: of one stream, and of the whole connection.
const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Budget of the library for buffering small data frames, in bytes. With its default, a few thousand small frames of
/// one response that its client does not read would close the connection for all requests.
const DATA_FRAME_BUDGET: usize = 64 << 20;
/// Maximum amount of request data buffered for an application that reads slowly, in bytes.
const MAX_SEND_BUFFER: usize = 64 * 1024;
/// Time without any response after which new requests use another connection: the application may serve the requests of
/// a connection one after the other.
const MAX_RESPONSE_GAP: Duration = Duration::from_millis(20);

/// HTTP/2 connections of a shard to local applications.
#[derive(Default)]
pub(crate) struct Http2Pool(Mutex<BTreeMap<PoolKey, Connections>>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    application: u64,
    sharing: Sharing,
    caller_ip: Option<Ipv4Addr>,
}

/// Connections to one application.
#[derive(Default)]
struct Connections {
    open: Vec<Connection>,
    /// Locked by the request that opens a connection. Others that need one wait for it.
    opening: Opening,
    /// No further connection is opened before this time.
    no_connect_before: Option<Instant>,
}

/// The lock for opening a connection. It holds the last failure, which the requests that waited for that attempt share.
type Opening = Arc<tokio::sync::Mutex<Option<ConnectFailure>>>;

struct ConnectFailure {
    at: Instant,
    kind: io::ErrorKind,
    reason: String,
}

impl Http2Pool {
    /// Returns a connection that can take a request now.
    pub(crate) async fn lease(
        &self,
        application: &Application,
        resolver: &Resolver,
        sharing: Sharing,
    ) -> Result<Lease, LocalError> {
        let key = PoolKey { application: application.id(), sharing, caller_ip: application.caller_ip() };
        match self.take(key) {
            Ok(lease) => Ok(lease),
            // Boxed: this is rare, and would enlarge the future of every request.
            Err(opening) => Box::pin(self.open(key, application, resolver, opening)).await,
        }
    }

    /// Opens a connection, unless another one has capacity when it is this request's turn: many concurrent requests
    /// need few connections.
    async fn open(
        &self,
        key: PoolKey,
        application: &Application,
        resolver: &Resolver,
        opening: Opening,
    ) -> Result<Lease, LocalError> {
        let failed = |source| LocalError::Connect { application: application.to_string(), source };
        let started = Instant::now();
        let mut last_failure = opening.lock().await;
        if let Ok(lease) = self.take(key) {
            return Ok(lease);
        }
        if let Some(last_failure) = last_failure.as_ref().filter(|last_failure| last_failure.at >= started) {
            return Err(failed(io::Error::new(last_failure.kind, last_failure.reason.clone())));
        }

        let has_connection = self.0.lock().get(&key).is_some_and(|pool| !pool.open.is_empty());
        if has_connection {
            if let Ok(Ok(connection)) = timeout(FURTHER_CONNECT_TIMEOUT, Connection::open(application, resolver)).await
            {
                return Ok(self.add(key, connection));
            }

            self.0.lock().entry(key).or_default().no_connect_before = Some(Instant::now() + CONNECT_BACKOFF);
            if let Ok(lease) = self.take(key) {
                return Ok(lease);
            }
        }

        // A connection gets no settings while it is in the accept queue.
        let max_wait = if application.is_local() { MAX_ACCEPT_WAIT } else { application.connect_timeout() };
        let opened = timeout(max_wait, Connection::open(application, resolver)).await;
        let opened = opened.unwrap_or_else(|_| Err(failed(io::ErrorKind::TimedOut.into())));

        if let Err(LocalError::Connect { source, .. }) = &opened {
            *last_failure =
                Some(ConnectFailure { at: Instant::now(), kind: source.kind(), reason: source.to_string() });
        }
        Ok(self.add(key, opened?))
    }

    fn add(&self, key: PoolKey, connection: Connection) -> Lease {
        let lease = connection.lease();
        self.0.lock().entry(key).or_default().open.push(connection);
        lease
    }

    /// Chooses the first connection with capacity, so that connections which are not needed become idle. If no more can
    /// be opened, chooses the one with the fewest requests.
    ///
    /// `Err` means that a new connection is needed, and holds the lock for opening it.
    fn take(&self, key: PoolKey) -> Result<Lease, Opening> {
        let mut connections = self.0.lock();
        let pool = connections.entry(key).or_default();
        let now = Instant::now();
        let is_shared = key.sharing == Sharing::Shared;
        let max_streams = if is_shared { MAX_SHARED_STREAMS } else { 1 };
        let max_connections = if is_shared { MAX_CONNECTIONS } else { MAX_EXCLUSIVE_CONNECTIONS };

        loop {
            let with_capacity = pool.open.iter().position(|connection| connection.has_capacity(max_streams, now));
            let index = with_capacity.or_else(|| {
                let is_limited =
                    pool.open.len() >= max_connections || pool.no_connect_before.is_some_and(|until| now < until);
                if !is_limited {
                    return None;
                }
                (0..pool.open.len()).min_by_key(|index| pool.open[*index].active_requests())
            });
            let Some(index) = index else { return Err(Arc::clone(&pool.opening)) };
            if pool.open[index].is_open() {
                pool.open[index].last_used = now;
                return Ok(pool.open[index].lease());
            }
            pool.open.remove(index);
        }
    }

    /// Closes connections that were idle for too long. Call it every few seconds.
    pub(crate) fn expire(&self) {
        let mut connections = self.0.lock();
        for (key, pool) in connections.iter_mut() {
            let mut timeout = if key.caller_ip.is_some() { EXTRA_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
            pool.open.retain_mut(|connection| {
                let is_kept = connection.is_open()
                    && (connection.active_requests() > 0 || connection.last_used.elapsed() < timeout);
                if is_kept {
                    timeout = EXTRA_IDLE_TIMEOUT;
                }
                is_kept
            });
        }
        // Requests that wait for a first connection hold its lock.
        connections.retain(|_, pool| !pool.open.is_empty() || Arc::strong_count(&pool.opening) > 1);
    }
}

struct Connection {
    sender: SendRequest<Bytes>,
    /// A counter: each active request holds a clone.
    active_requests: Arc<()>,
    /// Each request whose body is stalled holds a clone: it may block all others on the connection.
    stalled: Arc<()>,
    /// Time of the last response. Each request that waits for a response holds a clone.
    last_response: Arc<Mutex<Instant>>,
    last_used: Instant,
    /// When the connection stops taking new requests.
    expires_at: Option<Instant>,
}

/// The right to send one request on a connection. The request counts as active until the lease is dropped.
pub(crate) struct Lease {
    pub(crate) sender: SendRequest<Bytes>,
    /// Hold a strong reference (`Weak::upgrade`) while the request body is stalled, so that new requests use another
    /// connection.
    pub(crate) stalled: Weak<()>,
    last_response: Option<Arc<Mutex<Instant>>>,
    _active_request: Arc<()>,
}

impl Lease {
    /// Records that the response has begun.
    pub(crate) fn on_response(&mut self) {
        if let Some(since) = self.last_response.take() {
            *since.lock() = Instant::now();
        }
    }
}

impl Connection {
    fn lease(&self) -> Lease {
        // No other request awaits a response, so the time without a response counts from this use.
        if Arc::strong_count(&self.last_response) == 1 {
            *self.last_response.lock() = self.last_used;
        }
        Lease {
            sender: self.sender.clone(),
            stalled: Arc::downgrade(&self.stalled),
            last_response: Some(Arc::clone(&self.last_response)),
            _active_request: Arc::clone(&self.active_requests),
        }
    }

    fn active_requests(&self) -> usize {
        Arc::strong_count(&self.active_requests) - 1
    }

    /// Whether another request would hardly wait for the active ones. `max_streams`: maximum number of concurrent requests.
    fn has_capacity(&self, max_streams: usize, now: Instant) -> bool {
        Arc::strong_count(&self.stalled) == 1
            && self.active_requests() < self.sender.current_max_send_streams().min(max_streams)
            && !self.is_unresponsive(now)
    }

    fn is_unresponsive(&self, now: Instant) -> bool {
        let has_waiting_request = Arc::strong_count(&self.last_response) > 1;
        has_waiting_request && now.saturating_duration_since(*self.last_response.lock()) > MAX_RESPONSE_GAP
    }

    /// Whether the application has neither closed the connection nor sent GOAWAY.
    fn is_open(&mut self) -> bool {
        self.expires_at.is_none_or(|expires_at| Instant::now() < expires_at)
            && !matches!(self.sender.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    }

    /// Connects, and waits for the settings of the application.
    ///
    /// # Errors
    /// If the application accepts no connection, or does not speak HTTP/2.
    async fn open(application: &Application, resolver: &Resolver) -> Result<Self, LocalError> {
        let result = match application.connect(resolver).await? {
            Stream::Plain(stream) => start_connection(stream).await,
            Stream::Layered(stream) => start_connection(stream.into_inner()).await,
        };
        let sender = result.map_err(|error| LocalError::Connect {
            application: application.to_string(),
            source: io::Error::new(io::ErrorKind::Unsupported, error),
        })?;
        Ok(Self { expires_at: application.connection_expiry(), ..Self::new(sender, Instant::now()) })
    }

    fn new(sender: SendRequest<Bytes>, last_used: Instant) -> Self {
        Self {
            sender,
            active_requests: Arc::default(),
            stalled: Arc::default(),
            last_response: Arc::new(Mutex::new(last_used)),
            last_used,
            expires_at: None,
        }
    }
}

async fn start_connection<S>(stream: S) -> Result<SendRequest<Bytes>, h2::Error>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buffer_size(MAX_SEND_BUFFER)
        .data_frame_budget(DATA_FRAME_BUDGET)
        .max_header_list_size(u32::try_from(headers::MAX_HEADER_BYTES).unwrap_or(u32::MAX))
        // No limit: the library would count each malformed response for as long as the connection lives, and then close it.
        .max_local_error_reset_streams(None)
        .enable_push(false);

    let stream = FrameFilter::new(Rewind::new(Bytes::new(), stream), Peer::Server, headers::MAX_HEADER_BYTES);
    let (sender, mut connection) = builder.handshake(stream).await?;
    let ping = connection.ping_pong();
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a connection to an application is over");
        }
    });
    // The settings of the application arrive before the ping response: the maximum number of streams, and support for
    // extended CONNECT.
    if let Some(mut ping) = ping {
        ping.ping(Ping::opaque()).await?;
    }
    Ok(sender)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inbound::application::tests::busy_application;
    use crate::inbound::http2_client::MAX_SHARED_STREAMS;

    /// A connection that was last used at `last_used`, to an application that sends no response.
    async fn unresponsive(last_used: Instant) -> Connection {
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(far).await.unwrap();
            connection.accept().await
        });
        Connection::new(start_connection(near).await.unwrap(), last_used)
    }

    #[tokio::test]
    async fn connection_has_capacity_until_requests_would_wait() {
        let started = Instant::now();
        let now = started + MAX_RESPONSE_GAP;
        let connection = unresponsive(started).await;
        let mut leases: Vec<_> = (1..MAX_SHARED_STREAMS).map(|_| connection.lease()).collect();
        assert!(connection.has_capacity(MAX_SHARED_STREAMS, now));
        leases.push(connection.lease());
        assert!(!connection.has_capacity(MAX_SHARED_STREAMS, now));
        leases.pop();
        let late = now + Duration::from_nanos(1);
        assert!(!connection.has_capacity(MAX_SHARED_STREAMS, late), "no response for too long");
        leases[0].on_response();
        assert!(connection.has_capacity(MAX_SHARED_STREAMS, late));
        let stalled = leases[0].stalled.upgrade();
        assert!(!connection.has_capacity(MAX_SHARED_STREAMS, late), "a request body is stalled");
        drop(stalled);
        assert!(connection.has_capacity(MAX_SHARED_STREAMS, late));
    }

    #[tokio::test(start_paused = true)]
    async fn first_connection_waits_for_a_busy_application() {
        let (application, listener) = busy_application().await;
        let pool = Http2Pool::default();
        let resolver = Resolver::default();
        let mut leasing = Box::pin(pool.lease(&application, &resolver, Sharing::Shared));
        assert!(timeout(Duration::from_secs(30), &mut leasing).await.is_err());

        tokio::time::resume();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                if let Ok(mut connection) = h2::server::handshake(stream).await {
                    connection.accept().await;
                }
            }
        });
        leasing.await.unwrap();
    }
}
