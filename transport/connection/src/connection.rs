//! Connections to authenticated peers, and the list of those that are open.
//!
//! A connection is *silent* while nothing arrives although requests are outstanding. It is *suspended* once it is unlikely
//! to recover soon (see `outage.rs`). It is *draining* when new streams should use another connection.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use starling_identity::Trust;
use starling_identity::certificate::PeerIdentity;
use starling_proto::hop_header::HeaderCompression;
use starling_proto::{ErrorCode, NodeId, SpiffeId};
use tokio::sync::Notify;

use crate::admitted_streams::AdmittedStreams;
use crate::congestion::Congestion;
use crate::datagrams::{DatagramRecv, DatagramRouter, DatagramSend};
use crate::limits::MIN_IDLE_TIMEOUT;
use crate::outage::{self, OutageState};
use crate::raw_connection::{Observation, RawConnection, RecvStream, SendStream};
use crate::silence_detector::SilenceMonitorHandle;
use crate::{Alpn, CloseReason, LinkFaults, RecvHalf, SendHalf, TransportProtocol};

/// Maximum number of stream resets by the peer before a connection is replaced; they take about 300 KiB.
const MAX_STREAM_RESETS: usize = 4096;
/// Time for which the certificate of a peer without connections is remembered.
const PRESENTED_TTL: Duration = Duration::from_hours(1);
/// Interval of the probes of [`Connection::responds_within`].
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A packet that the peer has sent is expected within this many round trips.
const IN_FLIGHT_ROUND_TRIPS: u32 = 3;

/// A connection to a peer with a valid certificate. Cheap to clone. It closes when the last clone and the last half of
/// its streams are dropped.
#[derive(Debug, Clone)]
pub struct Connection(Arc<ConnectionInner>);

impl Connection {
    /// `monitor`: silence detection, for dialed connections.
    pub(crate) fn new(
        raw: RawConnection,
        peer: PeerIdentity,
        alpn: Alpn,
        open: &OpenConnections,
        monitor: Option<Arc<SilenceMonitorHandle>>,
    ) -> Self {
        open.counts.0[raw.protocol() as usize].fetch_add(1, Ordering::Relaxed);
        let congestion = match &raw {
            RawConnection::Quic(quic) => Some(Congestion::of(quic)),
            RawConnection::Tcp(_) => None,
        };

        let inner = Arc::new(ConnectionInner {
            raw,
            congestion,
            peer: Arc::new(peer),
            alpn,
            unused_stream: Mutex::new(None),
            has_unused_stream: AtomicBool::new(false),
            monitor: monitor.map_or_default(OnceLock::from),
            watched: AtomicBool::new(false),
            outstanding: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
            admitted: AdmittedStreams::default(),
            silent: AtomicBool::new(false),
            outage_changed: Notify::new(),
            outage: Mutex::default(),
            dialed_from: OnceLock::new(),
            probing_port: tokio::sync::Mutex::default(),
            draining: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
            are_moves_announced: AtomicBool::new(false),
            stream_resets: AtomicUsize::new(0),
            datagrams: Arc::default(),
            header_compression: Arc::default(),
            is_tcp_fallback: AtomicBool::new(false),
            opened_at: Instant::now(),
            counts: Arc::clone(&open.counts),
            link_faults: Arc::clone(&open.link_faults),
        });
        open.add(&inner.peer, Arc::downgrade(&inner));
        Self(inner)
    }

    /// Keeps a stream that was opened but not used.
    pub(crate) fn with_unused_stream(self, stream: (SendStream, RecvStream)) -> Self {
        *self.0.unused_stream.lock() = Some(stream);
        self.0.has_unused_stream.store(true, Ordering::Release);
        self
    }

    /// Marks a QUIC connection as dialed from this local address.
    pub(crate) fn dialed_from(self, local: IpAddr) -> Self {
        self.0.dialed_from.get_or_init(|| local);
        self
    }

    /// Detects silence on an accepted connection.
    pub(crate) fn with_monitor(self, monitor: &Arc<SilenceMonitorHandle>) -> Self {
        self.0.monitor.get_or_init(|| Arc::clone(monitor));
        self
    }

    /// Marks the connection as a fallback for QUIC.
    pub(crate) fn into_tcp_fallback(self) -> Self {
        self.0.is_tcp_fallback.store(true, Ordering::Relaxed);
        self
    }

    /// Protocol that it runs over.
    pub fn protocol(&self) -> TransportProtocol {
        self.0.raw.protocol()
    }

    /// Whether it was dialed over TCP only because UDP was blocked.
    pub fn is_tcp_fallback(&self) -> bool {
        self.0.is_tcp_fallback.load(Ordering::Relaxed)
    }

    /// Time since it was opened.
    pub fn age(&self) -> Duration {
        self.0.opened_at.elapsed()
    }

    /// The peer, by its certificate.
    pub fn peer(&self) -> &Arc<PeerIdentity> {
        &self.0.peer
    }

    /// Purpose of the connection.
    pub fn alpn(&self) -> Alpn {
        self.0.alpn
    }

    /// Current address of the peer; may change.
    pub fn remote_address(&self) -> SocketAddr {
        self.0.raw.remote_address()
    }

    /// Smoothed round-trip time.
    pub fn rtt(&self) -> Duration {
        self.0.raw.rtt()
    }

    /// Whether the peer is so far away that windows limit the throughput.
    pub fn is_long_path(&self) -> bool {
        match &self.0.raw {
            RawConnection::Quic(_) => self.0.congestion.as_deref().is_some_and(Congestion::is_long_path),
            RawConnection::Tcp(tcp) => tcp.is_long_path(),
        }
    }

    /// The round-trip time, if the path [is long](Self::is_long_path).
    pub fn long_path_rtt(&self) -> Option<Duration> {
        self.is_long_path().then(|| self.rtt())
    }

    /// Identifies this connection within the process while it lives.
    pub fn id(&self) -> usize {
        self.0.raw.stable_id()
    }

    /// Opens a stream; the peer sees it with the first write. Waits at the peer's limit of open streams. A [connection
    /// pool](crate::ConnectionPool) then opens another connection for later requests.
    ///
    /// # Errors
    /// If the connection is closed; nothing was sent then.
    pub async fn open(&self) -> Result<(SendHalf, RecvHalf), CloseReason> {
        let (send, recv) = match self.take_unused_stream() {
            Some(stream) => stream,
            None => self.open_new().await?,
        };
        Ok((self.send_half(send), RecvHalf::new(recv, self.clone())))
    }

    async fn open_new(&self) -> Result<(SendStream, RecvStream), CloseReason> {
        let mut opening = pin!(self.0.raw.open_bi());
        poll_fn(|cx| {
            let opened = opening.as_mut().poll(cx);
            // The peer's limit of open streams is reached. Draining makes the pool dial another connection.
            if opened.is_pending() && self.0.alpn != Alpn::Control && self.0.alpn != Alpn::Enroll {
                self.on_draining();
            }
            opened
        })
        .await
    }

    fn send_half(&self, mut stream: SendStream) -> SendHalf {
        if let SendStream::Quic(_, congestion) = &mut stream {
            congestion.clone_from(&self.0.congestion);
        }
        SendHalf::new(stream, Arc::clone(&self.0.header_compression))
    }

    fn take_unused_stream(&self) -> Option<(SendStream, RecvStream)> {
        if !self.0.has_unused_stream.load(Ordering::Relaxed) || !self.0.has_unused_stream.swap(false, Ordering::Acquire)
        {
            return None;
        }
        self.0.unused_stream.lock().take()
    }

    /// The next stream that the peer opened; `None` once the connection is closed.
    pub async fn accept(&self) -> Option<(SendHalf, RecvHalf)> {
        let (send, recv) = self.0.raw.accept_bi().await.ok()?;
        Some((self.send_half(send), RecvHalf::new(recv, self.clone())))
    }

    /// Opens a unidirectional stream.
    pub async fn open_uni(&self) -> Result<SendHalf, CloseReason> {
        Ok(self.send_half(self.0.raw.open_uni().await?))
    }

    /// The next unidirectional stream that the peer opened; `None` once the connection is closed.
    pub async fn accept_uni(&self) -> Option<RecvHalf> {
        let stream = self.0.raw.accept_uni().await.ok()?;
        Some(RecvHalf::new(stream, self.clone()))
    }

    /// Datagrams of one of its streams; `None` over TCP.
    pub(crate) fn datagrams(&self, stream: &RecvStream) -> Option<(DatagramSend, DatagramRecv)> {
        match (&self.0.raw, stream) {
            (RawConnection::Quic(quic), RecvStream::Quic(stream, _)) => {
                Some(self.0.datagrams.register(quic, stream.id().index()))
            }
            _ => None,
        }
    }

    /// Header compression state.
    pub(crate) fn repeats(&self) -> &Mutex<HeaderCompression> {
        &self.0.header_compression
    }

    /// Closes the connection and all its streams immediately.
    pub fn close(&self, code: ErrorCode, reason: &str) {
        self.0.close(code, reason);
    }

    /// Like [`Self::close`], for a node that stops. The peer treats its streams after the last [admitted](RecvHalf::admit) one as
    /// refused, and repeats their requests. So all streams of this connection must be admitted before they are processed.
    pub fn close_and_refuse_unadmitted(&self) {
        self.close(ErrorCode::Draining, &self.0.admitted.close());
    }

    pub(crate) fn admitted_streams(&self) -> &AdmittedStreams {
        &self.0.admitted
    }

    /// Waits until the connection is closed.
    pub async fn closed(&self) -> CloseReason {
        self.0.raw.closed().await
    }

    /// Why the connection is closed; `None` while it is open.
    pub fn close_reason(&self) -> Option<CloseReason> {
        self.0.raw.close_reason()
    }

    /// Counts a request as outstanding until the value is dropped. Silence is detected only while there are any.
    pub fn begin_request(&self) -> OutstandingRequest {
        let inner = &self.0;
        inner.outstanding.fetch_add(1, Ordering::Relaxed);
        if let Some(monitor) = inner.monitor.get()
            && !inner.watched.load(Ordering::Relaxed)
            && !inner.watched.swap(true, Ordering::Relaxed)
        {
            monitor.add(Arc::downgrade(inner));
        }
        OutstandingRequest(self.clone())
    }

    /// Like [`Self::begin_request`], for the traffic of a program. A fault of the link counts it.
    pub fn begin_call(&self) -> OutstandingRequest {
        self.0.link_faults.count_call(|| self.remote_address().ip());
        self.begin_request()
    }

    /// Number of outstanding requests.
    pub fn outstanding(&self) -> usize {
        self.0.outstanding.load(Ordering::Relaxed)
    }

    /// Has nothing arrived for at least max(3 probe timeouts, 200 ms) while requests were outstanding?
    pub fn is_silent(&self) -> bool {
        self.0.silent.load(Ordering::Relaxed)
    }

    /// Waits until the connection is silent. It may recover later, see [`Self::is_silent`].
    pub async fn silent(&self) {
        loop {
            let outage_changed = self.0.outage_changed.notified();
            if self.is_silent() {
                return;
            }
            outage_changed.await;
        }
    }

    /// Watches the connection as if a request were outstanding. Returns true if it falls silent, and false if the peer
    /// responds or it closes. How long that takes depends on the round-trip time.
    pub(crate) async fn falls_silent(&self) -> bool {
        let _outstanding = self.begin_request();
        tokio::select! {
            biased;
            () = self.silent() => true,
            _ = self.responds_within(Duration::MAX) => false,
        }
    }

    /// Sends one probe on an idle connection. Without a timely acknowledgement, watches the connection until it responds or is
    /// [silent](Self::is_silent).
    pub async fn check_path(&self) {
        let Some(before) = self.0.observe() else { return };
        self.0.probe();
        tokio::time::sleep(PROBE_INTERVAL + before.path_rtt()).await;

        if self.0.observe().is_some_and(|seen| seen.received == before.received) {
            self.falls_silent().await;
        }
    }

    /// Gives up on a silent connection. It is closed unless it has streams, which continue if it recovers within
    /// [`Limits::outage_grace`](crate::Limits::outage_grace).
    pub(crate) fn suspend(&self) {
        self.0.outage.lock().suspend();
        self.0.outage_changed.notify_waiters();
        self.0.expire_outage();
    }

    /// Whether it is unlikely to recover soon, so that streams should move elsewhere if they can.
    pub fn is_suspended(&self) -> bool {
        self.0.outage.lock().is_suspended()
    }

    /// Completes when the connection falls silent, is suspended or recovers, at any time after this call.
    pub fn outage_changed(&self) -> impl Future<Output = ()> {
        self.0.outage_changed.notified()
    }

    /// Waits until the connection is [suspended](Self::is_suspended), or has been silent for `timeout`.
    pub async fn lost(&self, timeout: Duration) {
        loop {
            self.silent().await;
            let changed = self.outage_changed();
            let remaining = timeout.saturating_sub(self.silent_for());
            if self.is_suspended() || remaining.is_zero() {
                return;
            }
            let _ = tokio::time::timeout(remaining, changed).await;
        }
    }

    /// Waits until the connection is [suspended](Self::is_suspended).
    pub async fn suspended(&self) {
        self.lost(Duration::MAX).await;
    }

    /// Waits until the connection is silent, and the peer's port has been closed for some seconds: its process has ended, and no
    /// response can arrive. Only for dialed QUIC connections. The kernel closes those over TCP, and a NAT refuses unknown packets.
    pub async fn peer_gone(&self) {
        // This function never completes for a connection that cannot be probed, or that is closed.
        let Some(local) = self.0.dialed_from.get() else { return std::future::pending().await };

        loop {
            self.silent().await;
            let _turn = self.0.probing_port.lock().await;
            if self.0.outage.lock().is_peer_gone() {
                return;
            }

            let Some(seen) = self.0.observe() else { return std::future::pending().await };
            if self.is_silent()
                && Box::pin(outage::is_port_closed(*local, self.remote_address(), seen.path_rtt())).await
            {
                let mut outage = self.0.outage.lock();
                outage.on_port_closed(Instant::now());
                if outage.is_peer_gone() {
                    self.0.outage_changed.notify_waiters();
                }
            }
        }
    }

    /// Time since it became [silent](Self::is_silent); zero if it is not.
    pub fn silent_for(&self) -> Duration {
        self.0.outage.lock().silent_for(Instant::now())
    }

    pub(crate) fn on_stream_opened(&self) {
        self.0.streams.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn on_stream_closed(&self) {
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
    }

    /// Number of open streams.
    pub fn streams(&self) -> usize {
        self.0.streams.load(Ordering::Relaxed)
    }

    /// Whether programs have requests, tunnels or flows on it.
    pub(crate) fn carries_traffic(&self) -> bool {
        self.0.carries_traffic()
    }

    /// Probes the peer until it acknowledges something. False if it does not in time, or if the connection is closed.
    pub async fn responds_within(&self, timeout: Duration) -> bool {
        let Some(rtt) = self.0.observe().map(|seen| seen.path_rtt()) else { return false };

        // Let the packets in flight arrive first: the peer may have sent them just before it failed.
        tokio::time::sleep(PROBE_INTERVAL.max(IN_FLIGHT_ROUND_TRIPS * rtt)).await;
        let Some(before) = self.0.observe() else { return false };

        // Counts intervals, so that a stall of this thread does not use up the time.
        let mut remaining = timeout.saturating_add(rtt);
        while !remaining.is_zero() && self.0.probe() {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if self.0.observe().is_some_and(|seen| seen.received != before.received) {
                return true;
            }
            remaining = remaining.saturating_sub(PROBE_INTERVAL);
        }

        false
    }

    /// Is the peer draining, or has this connection reached its limits? New streams should use another connection.
    pub fn is_draining(&self) -> bool {
        self.0.draining.load(Ordering::Relaxed)
    }

    /// Whether it suits new streams: it is open, and neither silent nor draining.
    pub fn is_usable(&self) -> bool {
        !self.is_silent() && !self.is_draining() && self.close_reason().is_none()
    }

    /// Marks the connection as draining.
    pub fn on_draining(&self) {
        if !self.0.draining.swap(true, Ordering::Relaxed)
            && let Some(monitor) = self.0.monitor.get()
        {
            monitor.on_changed();
        }
    }

    /// Whether the peer's process has a successor. It serves new streams for a few more seconds.
    pub fn is_retired(&self) -> bool {
        self.0.is_retired.load(Ordering::Relaxed)
    }

    /// Waits until the peer [is retired](Self::is_retired).
    pub async fn retired(&self) {
        loop {
            let changed = self.0.outage_changed.notified();
            if self.is_retired() {
                return;
            }
            changed.await;
        }
    }

    /// The peer has announced that it is retired.
    pub fn on_retired(&self) {
        self.0.is_retired.store(true, Ordering::Relaxed);
        self.0.outage_changed.notify_waiters();
    }

    /// True once per connection: the serving node then announces that request bodies can move.
    pub fn take_moves_announcement(&self) -> bool {
        !self.0.are_moves_announced.swap(true, Ordering::Relaxed)
    }

    /// The peer reset a stream. quinn keeps some 80 bytes for each reset stream while the connection lives (0.11.12:
    /// `Connection::stopped`), so a connection with many resets is replaced. Remove this once quinn is fixed.
    pub(crate) fn on_reset(&self) {
        if self.protocol() == TransportProtocol::Quic
            && self.0.stream_resets.fetch_add(1, Ordering::Relaxed) + 1 == MAX_STREAM_RESETS
        {
            self.on_draining();
        }
    }

    /// Bytes received and sent since the connection began: UDP payload, or TLS payload over TCP.
    pub fn traffic(&self) -> (u64, u64) {
        self.0.raw.traffic()
    }
}

/// An outstanding request on a connection; see [`Connection::begin_request`].
#[derive(Debug)]
pub struct OutstandingRequest(Connection);

impl OutstandingRequest {
    /// The connection that it uses.
    pub fn connection(&self) -> &Connection {
        &self.0
    }
}

impl Drop for OutstandingRequest {
    fn drop(&mut self) {
        self.0.0.outstanding.fetch_sub(1, Ordering::Relaxed);
    }
}

/// State shared by the clones of a connection.
pub(crate) struct ConnectionInner {
    raw: RawConnection,
    /// `None` over TCP.
    congestion: Option<Arc<Congestion>>,
    peer: Arc<PeerIdentity>,
    alpn: Alpn,
    /// The stream that proved that the peer accepts this node; the first request uses it.
    unused_stream: Mutex<Option<(SendStream, RecvStream)>>,
    has_unused_stream: AtomicBool,
    /// Detects silence; unset on some accepted connections.
    monitor: OnceLock<Arc<SilenceMonitorHandle>>,
    /// The monitor is watching this connection.
    watched: AtomicBool,
    outstanding: AtomicUsize,
    /// Streams whose receiving half exists.
    streams: AtomicUsize,
    admitted: AdmittedStreams,
    silent: AtomicBool,
    outage_changed: Notify,
    outage: Mutex<OutageState>,
    /// The local address of a dialed QUIC connection.
    dialed_from: OnceLock<IpAddr>,
    /// Requests take turns in probing the port of a silent peer.
    probing_port: tokio::sync::Mutex<()>,
    /// The peer is draining or accepts no more streams on this connection.
    draining: AtomicBool,
    is_retired: AtomicBool,
    are_moves_announced: AtomicBool,
    /// Streams reset by the peer.
    stream_resets: AtomicUsize,
    datagrams: Arc<DatagramRouter>,
    header_compression: Arc<Mutex<HeaderCompression>>,
    /// Dialed over TCP because UDP was blocked; QUIC is preferred.
    is_tcp_fallback: AtomicBool,
    opened_at: Instant,
    counts: Arc<ConnectionCounts>,
    link_faults: Arc<LinkFaults>,
}

impl ConnectionInner {
    fn close(&self, code: ErrorCode, reason: &str) {
        self.raw.close(code.number(), reason);
    }

    /// Current state for silence detection; `None` once closed.
    pub(crate) fn observe(&self) -> Option<Observation> {
        self.raw.observe(self.outstanding.load(Ordering::Relaxed) > 0)
    }

    /// Sends a packet that the peer must acknowledge. Returns false if the connection is closed.
    pub(crate) fn probe(&self) -> bool {
        if let RawConnection::Quic(quic) = &self.raw
            && self.silent.load(Ordering::Relaxed)
        {
            Congestion::of(quic).allow_probe();
        }
        self.raw.probe()
    }

    fn carries_traffic(&self) -> bool {
        !matches!(self.alpn, Alpn::Control | Alpn::Enroll) && self.streams.load(Ordering::Relaxed) > 0
    }

    /// Applies the time limits of a silent connection.
    pub(crate) fn expire_outage(&self) {
        let now = Instant::now();
        let grace = self.monitor.get().map_or(Duration::ZERO, |monitor| monitor.outage_grace);

        let mut outage = self.outage.lock();
        if outage.silent_for(now) >= MIN_IDLE_TIMEOUT && !outage.is_suspended() {
            outage.suspend();
            self.outage_changed.notify_waiters();
        }

        if outage.is_suspended() && (!self.carries_traffic() || outage.silent_for(now) >= grace) {
            drop(outage);
            self.close(ErrorCode::ConnectionSilent, "nothing passes on this path");
        }
    }

    pub(crate) fn set_silent(&self, silent: bool) {
        self.outage.lock().set_silent(silent, Instant::now());
        self.silent.store(silent, Ordering::Relaxed);
        self.outage_changed.notify_waiters();
    }

    /// Called when the monitor wants to drop an idle connection. Returns true if a request has just begun, so that the
    /// monitor must keep the connection.
    pub(crate) fn keep_watching(&self) -> bool {
        self.watched.store(false, Ordering::Relaxed);
        self.outstanding.load(Ordering::Relaxed) > 0 && !self.watched.swap(true, Ordering::Relaxed)
    }
}

impl fmt::Debug for ConnectionInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Link");
        fields
            .field("peer", &self.peer.spiffe)
            .field("alpn", &self.alpn)
            .field("carrier", &self.raw.protocol())
            .field("id", &self.raw.stable_id());
        fields.finish_non_exhaustive()
    }
}

impl Drop for ConnectionInner {
    fn drop(&mut self) {
        self.counts.0[self.raw.protocol() as usize].fetch_sub(1, Ordering::Relaxed);
    }
}

/// Open connections of all worker threads, to count them and to close those whose certificate is not valid any more.
/// Does not keep connections open.
#[derive(Default)]
pub(crate) struct OpenConnections {
    by_peer: Mutex<BTreeMap<SpiffeId, Vec<Weak<ConnectionInner>>>>,
    /// The certificate of each peer's last connection, and when that was opened.
    presented: Mutex<BTreeMap<SpiffeId, (Arc<PeerIdentity>, SystemTime)>>,
    counts: Arc<ConnectionCounts>,
    pub(crate) link_faults: Arc<LinkFaults>,
}

impl OpenConnections {
    pub(crate) fn counts(&self) -> &Arc<ConnectionCounts> {
        &self.counts
    }

    pub(crate) fn last_presented(&self, peer: &SpiffeId) -> Option<(Arc<PeerIdentity>, SystemTime)> {
        self.presented.lock().get(peer).cloned()
    }

    fn add(&self, peer: &Arc<PeerIdentity>, connection: Weak<ConnectionInner>) {
        self.presented.lock().insert(peer.spiffe.clone(), (Arc::clone(peer), SystemTime::now()));

        let mut by_peer = self.by_peer.lock();
        let connections = by_peer.entry(peer.spiffe.clone()).or_default();
        connections.retain(|connection| connection.strong_count() > 0);
        connections.push(connection);
    }

    /// Number of open connections of a peer.
    pub(crate) fn count(&self, peer: &SpiffeId) -> usize {
        self.by_peer
            .lock()
            .get(peer)
            .map_or(0, |connections| connections.iter().filter(|connection| connection.strong_count() > 0).count())
    }

    /// The connections of a peer, dialed or accepted.
    pub(crate) fn of_peer(&self, peer: &SpiffeId) -> Vec<Connection> {
        self.by_peer.lock().get(peer).into_iter().flatten().filter_map(Weak::upgrade).map(Connection).collect()
    }

    pub(crate) fn forget_closed(&self, now: SystemTime) {
        let mut by_peer = self.by_peer.lock();
        by_peer.retain(|_, connections| {
            connections.retain(|connection| connection.strong_count() > 0);
            !connections.is_empty()
        });
        self.presented.lock().retain(|peer, (_, at)| now < *at + PRESENTED_TTL || by_peer.contains_key(peer));
    }

    /// Closes connections to these peers whose certificate has expired, or was accepted before `trust_changed`, and all
    /// connections whose key `trust` has revoked. Forgets closed ones. Call it every few seconds.
    pub(crate) fn close_refused(&self, peers: &[(NodeId, SpiffeId)], trust: &Trust, trust_changed: Option<Instant>) {
        let now = SystemTime::now();
        let is_old = |connection: &ConnectionInner| {
            connection.peer.not_after <= now || trust_changed.is_some_and(|changed| connection.opened_at < changed)
        };
        self.forget_closed(now);

        let (of_peers, revoked): (Vec<_>, Vec<_>) = {
            let by_peer = self.by_peer.lock();

            let of_node = |(node, name): &(NodeId, SpiffeId)| {
                let node = *node;
                let connections = by_peer.get(name).into_iter().flatten().filter_map(Weak::upgrade);
                connections
                    .filter(move |connection| connection.peer.key.is_none_or(|key| key == node))
                    .collect::<Vec<_>>()
            };
            let of_peers = peers.iter().flat_map(of_node);
            let all = by_peer.values().flatten().filter_map(Weak::upgrade);
            (of_peers.collect(), all.filter(|connection| trust.check_revoked(&connection.peer).is_err()).collect())
        };

        // Outside the lock, since the last reference to a connection may be dropped here.
        for connection in revoked {
            connection.close(ErrorCode::Refused, "the peer's key is revoked");
        }
        for connection in of_peers.iter().filter(|connection| is_old(connection)) {
            connection.close(ErrorCode::ConnectionLost, "the peer's certificate is not valid any more");
        }
    }
}

/// Number of open connections by protocol, shared by the worker threads of a node.
#[derive(Debug, Default)]
pub struct ConnectionCounts([AtomicUsize; TransportProtocol::ALL.len()]);

impl ConnectionCounts {
    /// Open connections of this protocol, dialed or accepted.
    pub fn get(&self, protocol: TransportProtocol) -> usize {
        self.0[protocol as usize].load(Ordering::Relaxed)
    }
}

/// A peer to connect to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolTarget {
    /// Name that its certificate must carry.
    pub spiffe: SpiffeId,
    /// Address where it accepts connections.
    pub address: SocketAddr,
}
