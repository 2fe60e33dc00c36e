//! Dials peers over QUIC and TCP, and races both where UDP may be blocked.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use quinn::{Endpoint, EndpointConfig, VarInt};
use rustls::AlertDescription;
use starling_identity::PeerIdentity;
use starling_proto::{ErrorCode, SpiffeId};
use tokio::net::{TcpSocket, TcpStream};

use crate::drain::DrainWatch;
use crate::error::{ConnectError, is_busy, is_of_certificate};
use crate::port::bound;
use crate::raw_connection::{RawConnection, RecvStream, SendStream};
use crate::silence_detector::{SilenceMonitor, SilenceMonitorHandle};
use crate::socket::Runtime;
use crate::tcp::{Registry, TcpConnection, prepare, tls_stream};
use crate::verifier::{Expected, PeerVerification, SERVER_NAME};
use crate::{Alpn, CloseReason, Connection, Limits, PoolTarget, Tls, TransportProtocol, UdpReachability};
use starling_proto::TransportMode;

/// Time before TCP is tried in addition to QUIC: twice the handshake time between busy hosts on a near network.
const QUIC_HEAD_START: Duration = Duration::from_millis(200);
/// The head start of QUIC for a peer that UDP did not reach last time.
const SHORT_QUIC_HEAD_START: Duration = Duration::from_millis(20);
/// Minimum timeout of a second QUIC handshake after TCP has won. The timeout is three times the duration of the TCP dial,
/// and at most `QUIC_HEAD_START`.
const MIN_QUIC_RETRY: Duration = Duration::from_millis(50);
/// A peer counts as busy if its handshake over TCP takes longer than this. The first QUIC handshake may then still be in
/// the peer's queue.
const SLOW_HANDSHAKE: Duration = Duration::from_secs(1);
/// Start of rustls' message for a received alert.
const ALERT: &str = "received fatal alert";

/// Dials peers from a port of its own, one for each worker thread: connections of two threads must never share an
/// address pair.
#[derive(Debug)]
pub struct Dialer {
    endpoint: Endpoint,
    tcp_connections: Registry,
    local: IpAddr,
    tls: Tls,
    limits: Limits,
    silence_monitor: SilenceMonitor,
}

impl Dialer {
    /// Binds a free port of this address on the current runtime, which runs all its connections.
    ///
    /// # Errors
    /// If the address does not belong to this host.
    pub fn bind(local: IpAddr, tls: &Tls, limits: &Limits) -> Result<Self, DialerError> {
        let address = SocketAddr::new(local, 0);
        let runtime = Arc::new(Runtime(Arc::clone(tls.link_faults())));
        let start = || Endpoint::new(EndpointConfig::default(), None, bound(address, false)?, runtime);
        let endpoint = start().map_err(|source| DialerError { address, source })?;

        Ok(Self {
            endpoint,
            tcp_connections: Registry::new(),
            local,
            tls: tls.clone(),
            limits: limits.clone(),
            silence_monitor: SilenceMonitor::start(limits.outage_grace),
        })
    }

    /// Local address for QUIC.
    ///
    /// # Panics
    /// Never: a bound socket has an address.
    pub fn local_addr(&self) -> SocketAddr {
        self.endpoint.local_addr().expect("a bound socket has an address")
    }

    /// Dials a peer over QUIC, or over TCP if that is faster. Completes once both sides have accepted the other's
    /// certificate, so that a refusal is reported here and not by the first request.
    ///
    /// # Errors
    /// If a round trip takes longer than `timeout`, either side refuses the other, or the peer is not `expected`.
    pub async fn connect(
        &self,
        address: SocketAddr,
        expected: Option<&SpiffeId>,
        alpn: Alpn,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        self.dial(Target { address, expected: expected.into(), alpn, timeout, is_listening: None }).await
    }

    /// Like [`Self::connect`], but waits up to `busy_timeout` if the peer's host accepts a TCP connection within `timeout`. The
    /// peer is then running, and a handshake that is given up would only add to its load.
    pub async fn connect_patiently(
        &self,
        address: SocketAddr,
        expected: Option<&SpiffeId>,
        alpn: Alpn,
        timeout: Duration,
        busy_timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let is_listening = AtomicBool::new(false);
        let target = Target {
            address,
            expected: expected.into(),
            alpn,
            timeout: busy_timeout,
            is_listening: Some(&is_listening),
        };

        let mut dialing = pin!(self.dial(target));
        match tokio::time::timeout(timeout, &mut dialing).await {
            Ok(dialed) => dialed,
            Err(_) if is_listening.load(Relaxed) => dialing.await,
            Err(_) => Err(ConnectError::Timeout(timeout)),
        }
    }

    /// Dials without a certificate, for enrollment.
    pub async fn connect_anonymously(
        &self,
        address: SocketAddr,
        expected: Expected<'_>,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        self.dial(Target { address, expected, alpn: Alpn::Enroll, timeout, is_listening: None }).await
    }

    /// Like [`Self::connect_anonymously`] to anyone, but over TCP only.
    pub async fn connect_tcp_anonymously(
        &self,
        address: SocketAddr,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        self.over_tcp(Target { address, expected: Expected::Anyone, alpn: Alpn::Enroll, timeout, is_listening: None })
            .await
    }

    /// Dials a peer that has asked for it, and that will send requests over the connection.
    ///
    /// Fails once this node closes, because requests on a connection that begins so late would cross its close.
    pub async fn connect_reverse(
        &self,
        peer: &PoolTarget,
        timeout: Duration,
        drain: DrainWatch,
    ) -> Result<Connection, ConnectError> {
        if drain.is_closing() {
            return Err(ConnectError::Closed);
        }
        if self.tls.open_connections().count(&peer.spiffe) >= self.limits.connections_each {
            return Err(ConnectError::Busy);
        }
        self.connect(peer.address, Some(&peer.spiffe), Alpn::Reverse, timeout).await
    }

    async fn dial(&self, target: Target<'_>) -> Result<Connection, ConnectError> {
        match self.limits.mode {
            TransportMode::Both => self.race(target).await,
            TransportMode::Quic => self.over_quic(target).await,
            TransportMode::Tcp => self.over_tcp(target).await,
        }
    }

    /// Dials over QUIC only, to replace a connection over TCP.
    pub async fn connect_quic(
        &self,
        address: SocketAddr,
        expected: Option<&SpiffeId>,
        alpn: Alpn,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let dialed =
            self.over_quic(Target { address, expected: expected.into(), alpn, timeout, is_listening: None }).await;
        if dialed.is_ok() {
            self.tls.udp_reachability().on_quic_connected(address);
        }
        dialed
    }

    /// Dials over TCP only, for bulk transfers, which need less CPU time there.
    ///
    /// # Errors
    /// As [`Self::connect`]; immediately if this node uses QUIC only.
    pub async fn connect_tcp(
        &self,
        address: SocketAddr,
        expected: Option<&SpiffeId>,
        alpn: Alpn,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        if self.limits.mode == TransportMode::Quic {
            return Err(ConnectError::Address { address, reason: "TCP: this node uses QUIC alone".to_owned() });
        }
        self.over_tcp(Target { address, expected: expected.into(), alpn, timeout, is_listening: None }).await
    }

    /// Starts with QUIC and adds TCP after the head start. If TCP connects first and UDP has not failed before, QUIC gets a
    /// second chance.
    async fn race(&self, target: Target<'_>) -> Result<Connection, ConnectError> {
        let Target { address, timeout, .. } = target;
        let paths = self.tls.udp_reachability();
        let was_tcp_only = paths.is_tcp_only(address);
        let head_start = if was_tcp_only { SHORT_QUIC_HEAD_START } else { QUIC_HEAD_START };
        let on_quic = |dialed: Result<Connection, ConnectError>| dialed.inspect(|_| paths.on_quic_connected(address));

        let mut quic = pin!(self.over_quic(target));
        if head_start >= timeout {
            return on_quic(quic.await);
        }
        // A response over UDP, even a refusal, shows that UDP is not blocked.
        if let Ok(dialed) = tokio::time::timeout(head_start, &mut quic).await {
            return on_quic(dialed);
        }

        let tcp_began = Instant::now();
        let mut tcp = self.over_tcp(Target { timeout: timeout.saturating_sub(head_start), ..target });
        let connection = tokio::select! {
            biased;
            dialed = &mut quic => match dialed {
                // A distant peer may be in the middle of the handshake over TCP.
                Err(error @ ConnectError::Timeout(_)) => tcp.await.map_err(|over_tcp| more_informative(error, over_tcp))?,
                dialed => return on_quic(dialed),
            },
            dialed = &mut tcp => match dialed {
                Ok(connection) => {
                    let tcp_needed = tcp_began.elapsed();
                    let left = timeout.saturating_sub(head_start + tcp_needed);
                    if !was_tcp_only && let Some(late) = self.late_quic(target, quic, tcp_needed, left).await {
                        return on_quic(Ok(late));
                    }
                    connection
                }
                Err(over_tcp) => return on_quic(quic.await.map_err(|error| more_informative(error, over_tcp))),
            },
        };

        paths.on_tcp_connected(address, &connection.peer().spiffe);
        Ok(connection.into_tcp_fallback())
    }

    /// QUIC's second chance, within the time that is `left`. A busy peer may still answer the first attempt. A peer that
    /// was starting has missed the first packet, which QUIC repeats only later, so it gets a new attempt.
    async fn late_quic(
        &self,
        target: Target<'_>,
        first_attempt: impl Future<Output = Result<Connection, ConnectError>>,
        tcp_needed: Duration,
        left: Duration,
    ) -> Option<Connection> {
        let dialed = if tcp_needed > SLOW_HANDSHAKE {
            tokio::time::timeout(tcp_needed.min(left) / 2, first_attempt).await
        } else {
            let retry = (3 * tcp_needed).clamp(MIN_QUIC_RETRY, QUIC_HEAD_START).min(left);
            tokio::time::timeout(retry, Box::pin(self.over_quic(target))).await
        };

        dialed.ok()?.ok()
    }

    /// Dials over TCP. The future is boxed, so that TLS and the multiplexer are not compiled again into each calling crate.
    fn over_tcp<'a>(
        &'a self,
        target: Target<'a>,
    ) -> Pin<Box<dyn Future<Output = Result<Connection, ConnectError>> + Send + 'a>> {
        Box::pin(self.tcp_handshake(target))
    }

    async fn tcp_handshake(
        &self,
        Target { address, expected, alpn, timeout, is_listening }: Target<'_>,
    ) -> Result<Connection, ConnectError> {
        let faults = Arc::clone(self.tls.link_faults());
        let connecting = async {
            faults.healed(address.ip()).await;
            (Instant::now(), tcp_stream(self.local, address, &self.limits).await)
        };
        let (dialed, stream) = round_trip(timeout, connecting).await?;
        let stream = stream.map_err(|error| ConnectError::Address { address, reason: format!("TCP: {error}") })?;
        if let Some(is_listening) = is_listening {
            is_listening.store(true, Relaxed);
        }

        let verification = PeerVerification::default();
        let began = Instant::now();
        let config = self.tls.tcp_client(alpn, expected, &verification);
        let result = round_trip(timeout, tls_stream::connect(config, stream)).await?;
        let rtt = began.elapsed();
        let (output, peer) = match (result, verification.take()) {
            (_, Some(Err(refused))) => return Err(ConnectError::refused(refused)),
            (Ok(output), Some(Ok(peer))) if output.alpn.as_ref() == Some(&alpn.bytes()) => (output, peer),
            (Ok(_), Some(Ok(_))) => return Err(ConnectError::Handshake("the peer speaks another protocol".to_owned())),
            (Ok(_), None) => return Err(ConnectError::Handshake("the peer showed no certificate".to_owned())),
            (Err(error), found) => return Err(tcp_handshake_error(&error, found.is_some())),
        };

        let connection = TcpConnection::start(output, address, alpn, true, &self.limits, &self.tcp_connections, faults);
        connection.on_connected(began - dialed);
        connection.on_rtt(rtt);

        match round_trip(timeout, connection.ready()).await? {
            Ok(()) => Ok(self.connection(RawConnection::Tcp(connection), peer, alpn)),
            // In TLS 1.3 the peer verifies our certificate after our side of the handshake is complete.
            Err(CloseReason::Protocol(message)) if message.starts_with(ALERT) && message.contains("Revoked") => {
                Err(ConnectError::Revoked)
            }
            Err(CloseReason::Protocol(message)) if message.starts_with(ALERT) => {
                Err(ConnectError::CertificateRefused(message))
            }
            Err(CloseReason::Protocol(message)) => Err(ConnectError::Refused(message)),
            Err(CloseReason::LocallyClosed) => Err(ConnectError::Closed),
            Err(CloseReason::PeerClosed { code: Some(code), .. }) if is_busy(code) => Err(ConnectError::Busy),
            Err(lost) => Err(ConnectError::Refused(lost.to_string())),
        }
    }

    fn connection(&self, raw: RawConnection, peer: PeerIdentity, alpn: Alpn) -> Connection {
        Connection::new(raw, peer, alpn, self.tls.open_connections(), Some(Arc::clone(self.silence_monitor.handle())))
    }

    async fn over_quic(&self, target: Target<'_>) -> Result<Connection, ConnectError> {
        let Target { address, expected, alpn, timeout, .. } = target;
        let verification = PeerVerification::default();
        let config = self.tls.client(alpn, expected, &verification, &self.limits);
        let connecting = self
            .endpoint
            .connect_with(config, address, SERVER_NAME)
            .map_err(|error| ConnectError::at_start(error, address))?;

        let failed = |error| ConnectError::in_handshake(error, timeout);
        let handshake = async {
            let quic = round_trip(timeout, connecting).await?.map_err(failed)?;
            // The peer allows streams only after it has accepted our certificate.
            let (send, recv) = round_trip(timeout, quic.open_bi()).await?.map_err(failed)?;
            Ok((quic, (SendStream::Quic(send, None), RecvStream::Quic(recv, None))))
        };

        match (handshake.await, verification.take()) {
            (Ok((quic, spare)), Some(Ok(peer))) => Ok(self
                .connection(RawConnection::Quic(quic), peer, alpn)
                .dialed_from(self.local)
                .with_unused_stream(spare)),
            (_, Some(Err(refused))) => Err(ConnectError::refused(refused)),
            (Ok(_), None) => Err(ConnectError::Handshake("the peer showed no certificate".to_owned())),
            (Err(error), _) => Err(error),
        }
    }

    /// Protocols that it uses.
    #[must_use]
    pub const fn mode(&self) -> TransportMode {
        self.limits.mode
    }

    /// Peers that are reached over TCP only, as found by all dialers of this node.
    pub fn udp_reachability(&self) -> &Arc<UdpReachability> {
        self.tls.udp_reachability()
    }

    /// The TLS settings of the node.
    pub fn tls(&self) -> &Tls {
        &self.tls
    }

    /// Probes an accepted QUIC connection while it is silent, so that data lost in an outage is sent again right after it.
    /// Over TCP, the kernel decides when that happens. A link is monitored over both, because this node sends calls on it.
    #[must_use]
    pub fn monitor(&self, accepted: Connection) -> Connection {
        match accepted.protocol() {
            TransportProtocol::Tcp if accepted.alpn() != Alpn::Link => accepted,
            _ => accepted.with_monitor(self.silence_monitor_handle()),
        }
    }

    pub(crate) fn silence_monitor_handle(&self) -> &Arc<SilenceMonitorHandle> {
        self.silence_monitor.handle()
    }

    /// Closes all connections and stops dialing. Peers that send requests over reverse connections act on the code.
    pub fn close(&self, code: ErrorCode, reason: &str) {
        self.endpoint.close(VarInt::from_u32(code.number()), reason.as_bytes());
        self.tcp_connections.close(code.number(), reason);
    }

    /// Waits until the peers have been notified of closed connections.
    pub async fn wait_idle(&self) {
        tokio::join!(self.endpoint.wait_idle(), self.tcp_connections.wait_idle());
    }
}

/// A dialer could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot bind UDP {address} to dial from: {source}")]
pub struct DialerError {
    address: SocketAddr,
    source: io::Error,
}

#[derive(Debug, Clone, Copy)]
struct Target<'t> {
    address: SocketAddr,
    expected: Expected<'t>,
    alpn: Alpn,
    timeout: Duration,
    /// Set once the peer's host has accepted a TCP connection.
    is_listening: Option<&'t AtomicBool>,
}

/// One round trip of a handshake. Each gets the whole timeout: a peer that has responded is distant or busy, not gone.
async fn round_trip<T>(timeout: Duration, response: impl Future<Output = T>) -> Result<T, ConnectError> {
    tokio::time::timeout(timeout, response).await.map_err(|_| ConnectError::Timeout(timeout))
}

/// The error to report when both protocols fail. A refusal says more than a timeout.
fn more_informative(over_quic: ConnectError, over_tcp: ConnectError) -> ConnectError {
    use ConnectError::{Busy, CertificateRefused, Refused, Revoked, Timeout, Untrusted, WrongPeer};

    match (&over_quic, &over_tcp) {
        (Timeout(_), Untrusted(_) | WrongPeer { .. } | Refused(_) | CertificateRefused(_) | Revoked | Busy) => over_tcp,
        _ => over_quic,
    }
}

async fn tcp_stream(local: IpAddr, address: SocketAddr, limits: &Limits) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Best effort: requires privileges.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&socket).set_mark(starling_proto::SOCKET_MARK);
    if !local.is_unspecified() {
        socket.bind(SocketAddr::new(local, 0))?;
    }
    let stream = socket.connect(address).await?;
    prepare(&stream, limits.idle_timeout())?;
    Ok(stream)
}

/// Classifies a failed TLS handshake over TCP. `answered`: the peer had sent its certificate.
fn tcp_handshake_error(error: &io::Error, answered: bool) -> ConnectError {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match (inner, error.kind()) {
        (Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)), _) => {
            ConnectError::Refused("the peer speaks none of our protocols".to_owned())
        }
        (Some(rustls::Error::AlertReceived(AlertDescription::CertificateRevoked)), _) => ConnectError::Revoked,
        (Some(rustls::Error::AlertReceived(alert)), _) if is_of_certificate(u8::from(*alert)) => {
            ConnectError::CertificateRefused(format!("{alert:?}"))
        }
        (Some(rustls::Error::AlertReceived(alert)), _) => ConnectError::Refused(format!("{alert:?}")),
        // The peer closed the connection before it sent anything.
        (_, io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) if !answered => {
            ConnectError::Busy
        }
        _ => ConnectError::Handshake(error.to_string()),
    }
}
