//! The application that serves requests for a service: a process on or near this host, or, for an egress, a host
//! outside the mesh.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use futures_util::FutureExt;
use starling_config::SourceAddress;
use starling_connection::edge::EdgeClient;
use starling_host::capture::node_sources;
use starling_host::dns::HostResolver;
use starling_host::netns::Netns;
use starling_host::{capture, dial};
use starling_http::hop_body::HopBodyError;
use starling_http::http1::{InvalidFraming, InvalidResponse};
use starling_http::{Failure, Stream};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, SpiffeId};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Notify;

use super::source::{NoSourceAddress, Source};
use crate::links::Import;

/// Timeouts of the attempts to connect to a local application: 4 attempts within 1 s. An application whose accept queue
/// is full drops the SYN (Python's `http.server` has a queue of 5), and the kernel would retry only after 1 s.
const LOCAL_CONNECT_TIMEOUTS: [Duration; 4] =
    [Duration::from_millis(50), Duration::from_millis(100), Duration::from_millis(200), Duration::from_millis(650)];
/// Maximum wait for a busy application to accept a connection. Linux gives up a direct connection after this time.
pub(super) const MAX_ACCEPT_WAIT: Duration = Duration::from_secs(127);
/// Time without a connection after which the host of the application is probed.
const HOST_PROBE_DELAY: Duration = Duration::from_millis(350);
/// The discard port (RFC 863). A host that exists refuses a connection there, however busy its applications are.
const HOST_PROBE_PORT: u16 = 9;
/// Maximum age at which a connection to an external host takes a new request. The name may resolve to other addresses
/// by then.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(20);
/// Timeout for connecting to an external host, with its TLS handshake, in which the host may be far away.
const EXTERNAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time for which an empty or negative DNS result is cached. A zone may permit minutes (RFC 2308), but most programs
/// cache nothing and would see a new record at once.
const MAX_NEGATIVE_TTL: Duration = Duration::from_secs(1);

/// An application. Connection pools use [`Application::id`] and the address of its caller as their key.
#[derive(Debug, Clone)]
pub struct Application {
    id: u64,
    location: Location,
    source: Option<SourceAddress>,
    /// A second IP address, tried at the same port if the application's own address refuses a connection.
    fallback: Option<IpAddr>,
    tls: Option<EdgeClient>,
    /// Value of `Host` for an external host.
    authority: Option<Bytes>,
    caller: Option<VisibleCaller>,
    /// Notified of each connection that the application accepts.
    accepted: Arc<Notify>,
}

/// A calling pod or node whose connections reach the application from a source address of their own.
#[derive(Debug, Clone)]
struct VisibleCaller {
    ip: Ipv4Addr,
    /// The network namespace of an application in a pod. The reference keeps the rules of a pod that leaves the mesh.
    netns: Option<Arc<Netns>>,
}

#[derive(Debug, Clone)]
enum Location {
    Address(SocketAddr),
    Host { name: String, port: u16 },
    Import(Box<Import>),
}

impl Application {
    /// A process that listens on this address.
    pub fn local(address: SocketAddr) -> Self {
        Self::new(Location::Address(address), None, None)
    }

    /// A host outside the mesh. Its name is resolved again when the TTL of its DNS records expires. `tls` is `None` for
    /// plaintext. `authority` is the value of `Host` in requests.
    pub fn external(name: &str, port: u16, tls: Option<EdgeClient>, authority: &str) -> Self {
        let location = match name.parse() {
            Ok(ip) => Location::Address(SocketAddr::new(ip, port)),
            Err(_) => Location::Host { name: name.to_owned(), port },
        };
        Self::new(location, tls, Some(Bytes::copy_from_slice(authority.as_bytes())))
    }

    /// A service of a linked mesh. It is not local, and takes no direct connections.
    pub fn imported(import: Import) -> Self {
        Self::new(Location::Import(import.into()), None, Some(Bytes::new()))
    }

    /// The imported service; `None` unless the application is a service of a linked mesh.
    pub const fn import(&self) -> Option<&Import> {
        if let Location::Import(import) = &self.location { Some(import) } else { None }
    }

    fn new(location: Location, tls: Option<EdgeClient>, authority: Option<Bytes>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            location,
            source: None,
            fallback: None,
            tls,
            authority,
            caller: None,
            accepted: Arc::default(),
        }
    }

    /// Connects from this address; `None` leaves the choice to the kernel.
    #[must_use]
    pub fn with_source(self, source: Option<SourceAddress>) -> Self {
        Self { source, ..self }
    }

    /// Sets an IP address to try, at the same port, if the application's own address refuses a connection.
    #[must_use]
    pub fn with_fallback(self, fallback: Option<IpAddr>) -> Self {
        Self { fallback, ..self }
    }

    /// The same application, for connections that begin in its network namespace and have the address of a calling pod.
    pub(super) fn called_from(&self, ip: Ipv4Addr, netns: Arc<Netns>) -> Self {
        Self { caller: Some(VisibleCaller { ip, netns: Some(netns) }), ..self.clone() }
    }

    /// The same application, for connections from the address of a calling node. `None` if all callers share an address.
    pub(super) fn called_from_node(&self, node: &SpiffeId, protocol: v1::Protocol) -> Option<Self> {
        let is_per_node = match self.source? {
            SourceAddress::Fixed(_) => false,
            SourceAddress::PerNode => true,
            // Requests share one address, and thus one connection pool.
            SourceAddress::Automatic { .. } => matches!(protocol, v1::Protocol::Tcp | v1::Protocol::Udp),
        };
        if !is_per_node {
            return None;
        }

        let caller = VisibleCaller { ip: node_sources::of_node(node.node()), netns: None };
        Some(Self { caller: Some(caller), ..self.clone() })
    }

    /// The caller's address, if [`Self::called_from`] or [`Self::called_from_node`] has set one.
    pub(super) fn caller_ip(&self) -> Option<Ipv4Addr> {
        self.caller.as_ref().map(|caller| caller.ip)
    }

    /// The address to connect from; `None` if the kernel chooses it.
    pub const fn source(&self) -> Option<SourceAddress> {
        self.source
    }

    /// The same application for health checks. The agent is a local client, so they need no automatic source address.
    pub(super) fn for_health_checks(&self) -> Self {
        let source = self.source.filter(|source| !matches!(source, SourceAddress::Automatic { .. }));
        self.clone().with_source(source)
    }

    /// Checks that this host has an address from which the agent may connect to the application.
    pub fn check_source(&self) -> Result<(), NoSourceAddress> {
        self.address().map_or(Ok(()), |address| self.connection_source().check(address))
    }

    fn connection_source(&self) -> Source {
        Source { setting: self.source, caller: self.caller_ip() }
    }

    /// Makes one attempt to connect to an address of the application's host.
    pub(super) async fn connect_to(&self, address: SocketAddr) -> io::Result<TcpStream> {
        self.connection_source().connect(address, |source| dial::connect_from(source, address)).await
    }

    /// Unique number of the application in this process.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// TLS client configuration; `None` for plaintext.
    pub const fn tls(&self) -> Option<&EdgeClient> {
        self.tls.as_ref()
    }

    /// Value of `Host` for an external host, in place of the one that the client sent.
    pub const fn authority(&self) -> Option<&Bytes> {
        self.authority.as_ref()
    }

    /// URI scheme of requests.
    pub const fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Whether the application runs on or near this host.
    pub const fn is_local(&self) -> bool {
        self.authority.is_none()
    }

    /// Address; `None` if the application is reached by name.
    pub const fn address(&self) -> Option<SocketAddr> {
        match self.location {
            Location::Address(address) => Some(address),
            Location::Host { .. } | Location::Import(_) => None,
        }
    }

    /// When a connection that is opened now stops taking new requests; `None`: never.
    pub fn connection_expiry(&self) -> Option<Instant> {
        matches!(self.location, Location::Host { .. }).then(|| Instant::now() + MAX_CONNECTION_AGE)
    }

    /// Opens a UDP socket that is connected to this application.
    pub(super) async fn connect_udp(&self) -> io::Result<UdpSocket> {
        let address = self.address().ok_or(io::ErrorKind::Unsupported)?;
        let unspecified =
            if address.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };

        let connect = |source: Option<IpAddr>| async move {
            let socket = UdpSocket::bind(SocketAddr::new(source.unwrap_or(unspecified), 0)).await?;
            if address.is_ipv4() {
                socket.set_ttl(starling_host::marks::AGENT_TTL)?;
            }

            socket.connect(address).await?;
            Ok(socket)
        };
        self.connection_source().connect(address, connect).await
    }

    /// Time after which connecting to a dead address fails.
    pub fn connect_timeout(&self) -> Duration {
        if self.is_local() { LOCAL_CONNECT_TIMEOUTS.iter().sum() } else { EXTERNAL_CONNECT_TIMEOUT }
    }

    /// Waits until the application accepts a connection. Connections for requests count too, because they compete
    /// for its accept queue.
    ///
    /// # Errors
    /// If the application refuses the connection or accepts none in time, or if its address is dead.
    pub async fn accepts_connection(&self, resolver: &Resolver) -> Result<(), LocalError> {
        tokio::select! {
            connected = self.connect(resolver) => connected.map(drop),
            () = self.accepted.notified() => Ok(()),
        }
    }

    /// Opens a connection. Waits for up to two minutes while the accept queue of a local application is full.
    ///
    /// # Errors
    /// If the application refuses the connection or accepts none in time, or if its address is dead.
    pub async fn connect(&self, resolver: &Resolver) -> Result<Stream, LocalError> {
        let connect_error = |source| LocalError::Connect { application: self.to_string(), source };
        if let Location::Address(address) = self.location
            && self.is_local()
        {
            let connecting = self.dial_while_alive(address, || self.host_responds(address.ip()));
            return Ok(connecting.await.map_err(connect_error)?.into());
        }

        let connecting = async {
            let addresses = match &self.location {
                Location::Address(address) => vec![*address],
                Location::Host { name, port } => resolver.resolve(name, *port).await?,
                Location::Import(_) => return Err(io::ErrorKind::Unsupported.into()),
            };
            let stream =
                dial::connect_first(&addresses, |address| self.dial(address, &[EXTERNAL_CONNECT_TIMEOUT])).await?;
            match &self.tls {
                Some(tls) => tls.connect(stream).await.map(Stream::from),
                None => Ok(stream.into()),
            }
        };
        let connected = tokio::time::timeout(EXTERNAL_CONNECT_TIMEOUT, connecting).await;
        connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(connect_error)
    }

    /// Connects to a local application, and keeps trying while it is only busy.
    ///
    /// A full accept queue and a dead address both drop the SYN. So attempts continue only while the application accepts
    /// other connections, or its host responds.
    async fn dial_while_alive<F: Future<Output = bool>>(
        &self,
        address: SocketAddr,
        host_responds: impl Fn() -> F,
    ) -> io::Result<TcpStream> {
        let started = tokio::time::Instant::now();

        loop {
            let accepted_another = self.accepted.notified();
            let mut is_host_alive = false;
            let probing = async {
                tokio::time::sleep(HOST_PROBE_DELAY).await;
                is_host_alive = host_responds().await;
                pending().await
            };

            let result = tokio::select! {
                biased;
                never = probing => never,
                result = self.dial(address, &LOCAL_CONNECT_TIMEOUTS) => result,
            };

            let is_busy = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
                && (is_host_alive || accepted_another.now_or_never().is_some());
            if !is_busy || started.elapsed() >= MAX_ACCEPT_WAIT {
                return result.inspect(|_| self.accepted.notify_waiters());
            }
        }
    }

    async fn host_responds(&self, ip: IpAddr) -> bool {
        if ip.to_canonical().is_loopback() {
            return true;
        }

        let connected = self.connect_to(SocketAddr::new(ip, HOST_PROBE_PORT)).await;
        connected.err().is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// Tries to connect once for each timeout, until the host accepts or refuses.
    async fn dial(&self, address: SocketAddr, timeouts: &[Duration]) -> io::Result<TcpStream> {
        let connect = || async move {
            match &self.caller {
                Some(VisibleCaller { ip, netns: Some(netns) }) => capture::connect_as(netns, *ip, address).await,
                _ => match (self.connect_to(address).await, self.fallback) {
                    (Err(error), Some(ip)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                        self.connect_to(SocketAddr::new(ip, address.port())).await
                    }
                    (connected, _) => connected,
                },
            }
        };

        for timeout in timeouts {
            if let Ok(connected) = tokio::time::timeout(*timeout, connect()).await {
                // Small messages must not wait for an acknowledgement.
                return connected.inspect(|stream| {
                    let _ = stream.set_nodelay(true);
                });
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl fmt::Display for Application {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            Location::Address(address) => write!(f, "{address}"),
            Location::Host { name, port } => write!(f, "{name}:{port}"),
            Location::Import(import) => write!(f, "link {}", import.link),
        }
    }
}

/// Resolves names outside the mesh, and caches the results for their TTL. One resolver per shard.
pub struct Resolver(HostResolver);

impl Default for Resolver {
    fn default() -> Self {
        Self(HostResolver::new(|options| options.negative_max_ttl = Some(MAX_NEGATIVE_TTL)))
    }
}

impl Resolver {
    async fn resolve(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok(self.0.lookup(name).await?.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
    }
}

/// Why a local application sent no complete response.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// The application accepted no connection: the request was not processed.
    #[error("{application} accepted no connection: {source}")]
    Connect {
        /// Address of the application.
        application: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The exchange failed. The request may have been processed.
    #[error("{application}: {source}")]
    Exchange {
        /// Address of the application.
        application: String,
        /// Cause.
        source: ExchangeError,
    },
}

impl LocalError {
    /// Whether the application accepted a connection, but does not support HTTP/2.
    pub fn is_http2_unsupported(&self) -> bool {
        matches!(self, Self::Connect { source, .. } if source.kind() == io::ErrorKind::Unsupported)
    }
}

impl From<LocalError> for Failure {
    fn from(error: LocalError) -> Self {
        let code = match &error {
            LocalError::Connect { .. } => ErrorCode::UpstreamConnect,
            LocalError::Exchange { source, .. } => source.code(),
        };
        Self::new(code, error.to_string())
    }
}

/// Why an exchange with an application failed. The request may have been processed.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The response is not valid.
    #[error(transparent)]
    Response(#[from] InvalidResponse),
    /// The application closed the connection without a response.
    #[error("it closed the connection before it sent a response")]
    Closed,
    /// Reading the response failed.
    #[error("its connection failed: {0}")]
    Read(#[source] io::Error),
    /// Writing the request failed.
    #[error("it stopped reading the request: {0}")]
    Write(#[source] io::Error),
    /// Receiving the request body from the peer node failed.
    #[error("the request's body: {0}")]
    Body(#[from] HopBodyError),
    /// The request body is shorter than its declared length. The value is the number of missing bytes.
    #[error("the request's body is {0} bytes shorter than declared")]
    TooShort(u64),
    /// The request body exceeds its declared length.
    #[error("the request's body is longer than declared")]
    TooLong,
}

impl ExchangeError {
    /// Error code for the client.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Response(InvalidResponse::Truncated | InvalidResponse::Body(InvalidFraming::Truncated))
            | Self::Closed
            | Self::Read(_)
            | Self::Write(_) => ErrorCode::UpstreamReset,
            Self::Response(_) => ErrorCode::UpstreamProtocol,
            Self::Body(error) => error.code(),
            Self::TooShort(_) | Self::TooLong => ErrorCode::HopProtocol,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::pin::pin;

    use tokio::net::{TcpListener, TcpSocket};
    use tokio::time::timeout;

    use super::*;

    /// An application whose accept queue is full. Needs a paused clock.
    pub(in crate::inbound) async fn busy_application() -> (Application, TcpListener) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let address = listener.local_addr().unwrap();

        // The paused clock advances only while nothing else happens: a connection that was not accepted by then never
        // is.
        let application = Application::local(address);
        while application.dial(address, &[Duration::from_millis(1)]).await.is_ok() {}
        (application, listener)
    }

    #[tokio::test(start_paused = true)]
    async fn connect_waits_while_the_accept_queue_is_full() {
        let (application, listener) = busy_application().await;
        let resolver = Resolver::default();
        let mut connecting = pin!(application.connect(&resolver));
        assert!(timeout(Duration::from_mins(1), &mut connecting).await.is_err());

        listener.accept().await.unwrap();
        connecting.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_the_accept_queue_is_limited() {
        let (application, _listener) = busy_application().await;
        assert!(timeout(2 * MAX_ACCEPT_WAIT, application.connect(&Resolver::default())).await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_host_is_given_up_once_it_accepts_no_other_connections() {
        let (application, listener) = busy_application().await;
        let mut connecting = pin!(application.dial_while_alive(listener.local_addr().unwrap(), pending));
        for _ in 0..10 {
            assert!(timeout(Duration::from_millis(450), &mut connecting).await.is_err());
            application.accepted.notify_waiters();
        }

        assert!(timeout(Duration::from_secs(2), connecting).await.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn check_passes_if_a_request_takes_the_free_slot_of_the_accept_queue() {
        let (application, listener) = busy_application().await;
        let resolver = Resolver::default();
        let mut checking = pin!(application.accepts_connection(&resolver));
        assert!(timeout(Duration::from_millis(10), &mut checking).await.is_err());

        listener.accept().await.unwrap();
        application.connect(&resolver).await.unwrap();
        checking.await.unwrap();
    }
}
