//! Accepts connections of peers over QUIC and TCP, within the limits of handshakes and connections.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::crypto::rustls::HandshakeData;
use quinn::{ConnectionError, Endpoint, ServerConfig, VarInt};
use starling_identity::certificate::Refusal;
use starling_proto::ErrorCode;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::port::ShardSocket;
use crate::raw_connection::RawConnection;
use crate::socket::{Runtime, Socket};
use crate::tcp::{Registry, TcpConnection, prepare, tls_stream};
use crate::verifier::PeerVerification;
use crate::{Admission, Alpn, BindError, Connection, Limits, Place, Port, Tls};

/// The close reason for a client that lacks a required certificate. TLS cannot refuse that client: it checks certificates
/// without knowing whether the connection is for enrollment.
const NO_CERTIFICATE: &[u8] = b"certificate required";
/// Timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after the system could not provide a connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections on one worker thread's sockets of a [`Port`], over QUIC and TCP.
///
/// A peer cannot open streams before its certificate is accepted. Handshakes are limited in number and time, and begin
/// only while [`Self::accept`] is called.
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    tcp: Option<TcpAcceptor>,
    tcp_connections: Registry,
    tls: Tls,
    limits: Limits,
    config: ServerConfig,
    handshakes: JoinSet<Option<Incoming>>,
    /// Handshake slots, by client address. QUIC has separate slots, so that TCP clients cannot block both protocols.
    quic_handshakes: Admission<IpAddr>,
    tcp_handshakes: Admission<IpAddr>,
    /// False while another process accepts the connections of this port.
    accepts_tcp: watch::Receiver<bool>,
    paused: bool,
}

impl Listener {
    /// Listens on the current runtime, which runs all its connections.
    pub fn start(socket: ShardSocket, tls: &Tls, limits: &Limits) -> Result<Self, ListenerError> {
        let config = tls.listening(limits);
        let endpoint_config = tls.listening_endpoint(socket.shard, socket.boot);
        let tcp = socket.tcp.map(TcpAcceptor::open).transpose()?;
        let udp = Socket::new(socket.socket, Some(Arc::clone(tls.refusals())), Arc::clone(tls.link_faults()))?;
        let endpoint = Endpoint::new_with_abstract_socket(
            endpoint_config,
            Some(config.clone()),
            Arc::new(udp.with_reader(socket.reader)),
            Arc::new(Runtime(Arc::clone(tls.link_faults()))),
        )?;
        let tls = tls.clone();
        let limits = limits.clone();
        Ok(Self {
            endpoint,
            tcp,
            tcp_connections: Registry::new(),
            config,
            handshakes: JoinSet::new(),
            quic_handshakes: Admission::new(limits.handshakes),
            tcp_handshakes: Admission::new((limits.handshakes / 2).max(1)),
            tls,
            limits,
            accepts_tcp: socket.accepts_tcp,
            paused: false,
        })
    }

    /// Binds a port for a single worker thread and listens on it.
    pub fn bind(address: SocketAddr, tls: &Tls, limits: &Limits) -> Result<Self, BindError> {
        let socket = Port::bind(address, 1, limits.mode)?.into_sockets().remove(0);
        Self::start(socket, tls, limits).map_err(|ListenerError(source)| BindError::Io { address, source })
    }

    /// Local address.
    ///
    /// # Panics
    /// Never: a bound socket has an address.
    pub fn local_addr(&self) -> SocketAddr {
        self.endpoint.local_addr().expect("a bound socket has an address")
    }

    /// The next authenticated connection; `None` once the listener is closed. Refused ones are counted in
    /// [`Tls::refusals`]. Cancel-safe.
    pub async fn accept(&mut self) -> Option<Incoming> {
        loop {
            let accepts_tcp = *self.accepts_tcp.borrow_and_update() && !self.paused;
            tokio::select! {
                biased;
                Ok(()) = self.accepts_tcp.changed() => {}
                Some(finished) = self.handshakes.join_next() => {
                    if let Ok(Some(incoming)) = finished
                        && !self.is_over_limit(incoming.connection())
                    {
                        match incoming {
                            Incoming::Data(connection) if connection.alpn() == Alpn::Reverse => {
                                self.tls.reverse_dials().deliver(connection);
                            }
                            incoming => return Some(incoming),
                        }
                    }
                }
                incoming = self.endpoint.accept() => self.begin_quic(incoming?),
                accepted = accept_tcp(&mut self.tcp), if accepts_tcp => self.begin_tcp(accepted),
            }
        }
    }

    /// Takes a handshake slot. `None` if there are too many handshakes or connections.
    fn place(&self, handshakes: &Admission<IpAddr>, client: SocketAddr) -> Option<Place<IpAddr>> {
        let is_full = self.open_connections() >= self.limits.connections;
        let place = if is_full { None } else { handshakes.try_enter(client.ip().to_canonical()) };
        if place.is_none() {
            self.tls.refusals().count(Refusal::TooMany);
        }
        place
    }

    /// Closes a connection of a peer that has too many, so that other peers can connect. Returns whether it did.
    fn is_over_limit(&self, connection: &Connection) -> bool {
        let is_over = self.tls.open_connections().count(&connection.peer().spiffe) > self.limits.connections_each;
        if is_over {
            self.tls.refusals().count(Refusal::TooMany);
            connection.close(ErrorCode::Overloaded, "too many connections of one node");
        }
        is_over
    }

    /// Connections over the limits are dropped without a response, before they cause any work.
    fn begin_tcp(&mut self, accepted: (TcpStream, SocketAddr)) {
        let Some(place) = self.place(&self.tcp_handshakes, accepted.1) else { return };
        let tls = self.tls.clone();
        let limits = self.limits.clone();
        let registry = self.tcp_connections.clone();
        self.handshakes.spawn(async move {
            let admitting = place.run(admit_tcp(accepted, &tls, &limits, &registry));
            let admitted = tokio::time::timeout(HANDSHAKE_TIMEOUT, admitting).await;
            let admitted = admitted.map_or(Err(Refusal::Timeout), |admitted| admitted.unwrap_or(Err(Refusal::TooMany)));
            admitted.map(Incoming::new).map_err(|refusal| tls.refusals().count(refusal)).ok()
        });
    }

    fn begin_quic(&mut self, incoming: quinn::Incoming) {
        if self.handshakes.len() >= self.limits.handshakes / 2 && incoming.may_retry() {
            // The address may be forged: the client must prove that it receives our packets.
            let _ = incoming.retry();
            return;
        }

        let Some(place) = self.place(&self.quic_handshakes, incoming.remote_address()) else {
            return incoming.refuse();
        };
        let verification = PeerVerification::default();
        let mut config = self.config.clone();
        config.crypto = self.tls.server(&verification);
        match incoming.accept_with(Arc::new(config)) {
            Ok(connecting) => {
                let tls = self.tls.clone();
                let limits = self.limits.clone();
                self.handshakes.spawn(async move {
                    let outcome = tokio::time::timeout(HANDSHAKE_TIMEOUT, place.run(connecting)).await;
                    let admitted = match outcome {
                        Ok(None) => Err(Refusal::TooMany),
                        outcome => admit_quic(outcome.ok().flatten(), &verification, &tls, &limits),
                    };
                    admitted.map_err(|refusal| tls.refusals().count(refusal)).ok()
                });
            }
            Err(error) => self.tls.refusals().count(quic_refusal(&error)),
        }
    }

    /// Accepts no more connections, without a response to clients: they retry by themselves and
    /// reach the process that replaces this one. A refusal would make them give up.
    pub fn pause(&mut self) {
        let mut silent = self.config.clone();
        silent.max_incoming(0);
        self.endpoint.set_server_config(Some(silent));
        self.paused = true;
    }

    /// Closes the listener and all its connections immediately.
    pub fn close(&self, code: ErrorCode, reason: &str) {
        self.endpoint.close(VarInt::from_u32(code.number()), reason.as_bytes());
        self.tcp_connections.close(code.number(), reason);
    }

    /// Open connections, and closed ones that are still being notified.
    pub fn open_connections(&self) -> usize {
        self.endpoint.open_connections() + self.tcp_connections.len()
    }

    /// Waits until the peers have been notified of closed connections.
    pub async fn wait_idle(&self) {
        tokio::join!(self.endpoint.wait_idle(), self.tcp_connections.wait_idle());
    }
}

/// An accepted connection, by purpose.
#[derive(Debug)]
pub enum Incoming {
    /// For requests.
    Data(Connection),
    /// For control messages.
    Control(Connection),
    /// For enrollment. The peer is anyone: [`Connection::peer`] says nothing.
    Enroll(Connection),
}

impl Incoming {
    const fn connection(&self) -> &Connection {
        let (Self::Data(connection) | Self::Control(connection) | Self::Enroll(connection)) = self;
        connection
    }

    fn new(connection: Connection) -> Self {
        match connection.alpn() {
            Alpn::Data | Alpn::Reverse | Alpn::Link => Self::Data(connection),
            Alpn::Control => Self::Control(connection),
            Alpn::Enroll => Self::Enroll(connection),
        }
    }
}

/// A listener could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen: {0}")]
pub struct ListenerError(#[from] io::Error);

/// Accepts TCP connections, one for each worker thread.
#[derive(Debug)]
struct TcpAcceptor {
    listener: TcpListener,
    /// Accept no connection before this time, after an error of the system.
    pause: Option<tokio::time::Instant>,
}

impl TcpAcceptor {
    fn open(listener: StdListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self { listener: TcpListener::from_std(listener)?, pause: None })
    }

    /// The next connection. Cancel-safe.
    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            if let Some(until) = self.pause {
                tokio::time::sleep_until(until).await;
                self.pause = None;
            }
            match self.listener.accept().await {
                Ok(accepted) => return accepted,
                Err(_) => self.pause = Some(tokio::time::Instant::now() + ACCEPT_RETRY_DELAY),
            }
        }
    }
}

/// The next TCP connection; never completes without a TCP listener.
async fn accept_tcp(tcp: &mut Option<TcpAcceptor>) -> (TcpStream, SocketAddr) {
    match tcp {
        Some(tcp) => tcp.accept().await,
        None => std::future::pending().await,
    }
}

/// Turns a finished QUIC handshake into an accepted connection or a refusal. `outcome` is `None` after a timeout.
fn admit_quic(
    outcome: Option<Result<quinn::Connection, ConnectionError>>,
    verification: &PeerVerification,
    tls: &Tls,
    limits: &Limits,
) -> Result<Incoming, Refusal> {
    let found = verification.take();
    match (outcome, found) {
        (Some(Ok(quic)), found @ (Some(Ok(_)) | None)) => {
            let data = quic.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
            let alpn = data.and_then(|data| Alpn::from_bytes(data.protocol.as_deref()?)).ok_or(Refusal::NoProtocol)?;
            let Some(peer) = tls.accepted_peer(found.and_then(Result::ok), alpn) else {
                quic.close(VarInt::from_u32(ErrorCode::Refused.number()), NO_CERTIFICATE);
                return Err(Refusal::NoCertificate);
            };

            let (bidi, uni) = limits.remote_streams(alpn, true);
            quic.set_max_concurrent_uni_streams(uni);
            quic.set_max_concurrent_bi_streams(bidi);

            let connection = Connection::new(RawConnection::Quic(quic), peer, alpn, tls.open_connections(), None);
            Ok(Incoming::new(connection))
        }
        (_, Some(Err(refused))) => Err(refused.reason()),
        (None, _) => Err(Refusal::Timeout),
        (Some(Err(error)), _) => Err(quic_refusal(&error)),
    }
}

fn quic_refusal(error: &ConnectionError) -> Refusal {
    match error {
        ConnectionError::TransportError(error) => by_alert(error.code.into()),
        // The peer's alert names the problem with this node's certificate.
        ConnectionError::ConnectionClosed(close) => by_peers_alert(close.error_code.into()),
        ConnectionError::TimedOut => Refusal::Timeout,
        _ => Refusal::Aborted,
    }
}

/// The TLS alert with which the peer refused this node's certificate (RFC 8446, section 6.2; RFC 9001, section 4.8). A
/// certificate that is not valid yet also causes `certificate_expired`.
fn by_peers_alert(code: u64) -> Refusal {
    u8::try_from(code.wrapping_sub(0x100)).map_or(Refusal::Aborted, Refusal::from_alert)
}

/// This node's own TLS alert shows what was missing (RFC 8446, section 6; RFC 9001, section 4.8).
fn by_alert(code: u64) -> Refusal {
    const CERTIFICATE_REQUIRED: u64 = 0x100 + 116;
    const NO_APPLICATION_PROTOCOL: u64 = 0x100 + 120;
    match code {
        CERTIFICATE_REQUIRED => Refusal::NoCertificate,
        NO_APPLICATION_PROTOCOL => Refusal::NoProtocol,
        _ => Refusal::Aborted,
    }
}

/// Performs the handshake over TCP: returns the authenticated connection, or why it is refused.
async fn admit_tcp(
    (stream, remote): (TcpStream, SocketAddr),
    tls: &Tls,
    limits: &Limits,
    registry: &Registry,
) -> Result<Connection, Refusal> {
    prepare(&stream, limits.idle_timeout()).map_err(|_| Refusal::Aborted)?;
    let verification = PeerVerification::default();
    let began = Instant::now();
    let result = tls_stream::accept(tls.tcp_server(&verification), stream).await;
    let (output, peer) = match (result, verification.take()) {
        (Ok(output), Some(Ok(peer))) => (output, Some(peer)),
        (Ok(output), None) => (output, None),
        (_, Some(Err(refused))) => return Err(refused.reason()),
        (Err(error), _) => return Err(tcp_refusal(&error)),
    };
    let handshake_time = began.elapsed();

    let alpn = output.alpn.as_deref().and_then(Alpn::from_bytes).ok_or(Refusal::NoProtocol)?;
    let peer = tls.accepted_peer(peer, alpn).ok_or(Refusal::NoCertificate)?;

    // Exempt a control connection from an injected partition. The peer dials only after the fault has ended on its side,
    // and this connection tells this node that the fault was deleted.
    let is_exempt = alpn == Alpn::Control && tls.link_faults().is_partitioned(remote.ip());
    let faults = if is_exempt { Arc::default() } else { Arc::clone(tls.link_faults()) };

    let connection = TcpConnection::start(output, remote, alpn, false, limits, registry, faults);
    connection.on_rtt(handshake_time);
    Ok(Connection::new(RawConnection::Tcp(connection), peer, alpn, tls.open_connections(), None))
}

fn tcp_refusal(error: &io::Error) -> Refusal {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::NoCertificatesPresented) => Refusal::NoCertificate,
        Some(rustls::Error::NoApplicationProtocol) => Refusal::NoProtocol,
        Some(rustls::Error::AlertReceived(alert)) => Refusal::from_alert(u8::from(*alert)),
        // Not TLS.
        Some(rustls::Error::InvalidMessage(_) | rustls::Error::InappropriateMessage { .. }) => Refusal::UnknownPacket,
        _ => Refusal::Aborted,
    }
}
