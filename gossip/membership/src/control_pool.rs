//! Control connections to peers. There is one per peer, whichever side dialed it. Idle ones are closed, and those over TCP
//! return to QUIC where UDP works again.
//!
//! A read is an operator's request for data of other nodes. An exchange synchronizes documents or group keys. A tunnel is
//! a connection that also carries the gossip packets of a member behind NAT.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::RngExt;
use starling_connection::{
    Alpn, CertificateBackoff, ConnectError, Connection, Dialer, Expected, PoolTarget, TransportProtocol,
};
use starling_identity::PeerIdentity;
use starling_proto::{ErrorCode, TransportMode};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::control_protocol::{RequestError, TRANSFER_TIMEOUT};
use crate::counters::{Counters, increment};
use crate::member_index::SharedMemberIndex;
use crate::nat::Tunnels;

/// Timeout of a dial. QUIC repeats its first packet after 300 and 900 ms.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// While the dials of a peer fail, one in this many gets `SLOW_DIAL_TIMEOUT`, because the peer may be slow.
const SLOW_DIAL_EVERY: u32 = 4;
const SLOW_DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a dial for a join, if the peer is running. In a mass start, a seed has a queue of handshakes.
const BUSY_PEER_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of concurrent dials.
const MAX_DIALS: usize = 32;
/// Maximum number of concurrent dials of members that are suspected or down. Most of these dials time out.
const MAX_DOUBTFUL_DIALS: usize = 32;
/// Maximum number of concurrent dials for reads and quota reports. These go to many members at once, and must not use
/// up the dials of gossip.
const MAX_READ_DIALS: usize = 128;
/// Maximum number of connections that only reads and exchanges have used. Each takes up to 90 KB.
const MAX_READ_CONNECTIONS: usize = 512;
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a dial for `starling check`. Longer than a handshake on a busy host, which must not look like a firewall.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before QUIC is tried again. Doubles each time.
const MIN_QUIC_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum delay between two attempts.
const MAX_QUIC_RETRY_DELAY: Duration = Duration::from_mins(1);

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DialPurpose {
    Gossip,
    Join,
    /// A ping of a member that is suspected, or reported as down.
    Suspect,
    /// An exchange of documents or keys. A command that waits for a change to spread makes one exchange with each member.
    Exchange,
    /// An operator reads other nodes.
    Read,
    Quotas,
}

/// The result of a dial, for the owner of the pool.
pub(crate) enum DialEvent {
    /// The peer also sends requests on this connection, so it must be served.
    Connected(Connection),
    Failed {
        at: SocketAddr,
        error: ConnectError,
    },
}

pub(crate) struct ControlPool {
    dialer: Dialer,
    slots: Mutex<BTreeMap<SocketAddr, Slot>>,
    /// Addresses with rejected certificates, which are dialed less often.
    rejected: CertificateBackoff<SocketAddr>,
    member_index: SharedMemberIndex,
    events: mpsc::Sender<DialEvent>,
    counters: Arc<Counters>,
    runtime: Handle,
    stop: CancellationToken,
    dial_permits: Semaphore,
    doubtful_dial_permits: Semaphore,
    read_dial_permits: Semaphore,
    is_overloaded: AtomicBool,
    pub(crate) tunnels: Tunnels,
}

impl ControlPool {
    /// Dials run on the current runtime. They wait while the queue of events is full.
    pub(crate) fn new(
        dialer: Dialer,
        member_index: &SharedMemberIndex,
        counters: &Arc<Counters>,
        stop: CancellationToken,
    ) -> (Arc<Self>, mpsc::Receiver<DialEvent>) {
        let (events, receiver) = mpsc::channel(MAX_DIALS + MAX_DOUBTFUL_DIALS + MAX_READ_DIALS);
        let pool = Self {
            dialer,
            slots: Mutex::default(),
            rejected: CertificateBackoff::default(),
            member_index: Arc::clone(member_index),
            events,
            counters: Arc::clone(counters),
            runtime: Handle::current(),
            stop,
            dial_permits: Semaphore::new(MAX_DIALS),
            doubtful_dial_permits: Semaphore::new(MAX_DOUBTFUL_DIALS),
            read_dial_permits: Semaphore::new(MAX_READ_DIALS),
            is_overloaded: AtomicBool::new(false),
            tunnels: Tunnels::new(member_index),
        };
        (Arc::new(pool), receiver)
    }

    /// While this node is short of CPU time, dials get the longer timeout: a handshake that times out was wasted work.
    pub(crate) fn set_overloaded(&self, is_overloaded: bool) {
        self.is_overloaded.store(is_overloaded, Ordering::Relaxed);
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.is_overloaded.load(Ordering::Relaxed)
    }

    /// Returns an open connection to a QUIC address, or dials one. Concurrent calls share a dial.
    pub(crate) async fn connection(
        self: &Arc<Self>,
        at: SocketAddr,
        purpose: DialPurpose,
    ) -> Result<Connection, RequestError> {
        let mut dialed = {
            let mut slots = self.slots.lock();
            let slot = slots.entry(at).or_default();
            slot.is_needed |= !matches!(purpose, DialPurpose::Read | DialPurpose::Exchange);
            if let Some((connection, used)) = &mut slot.ready {
                if connection.close_reason().is_none() && !connection.is_silent() {
                    *used = Instant::now();
                    return Ok(connection.clone());
                }
                self.close_unused(slot.ready.take());
            }

            // A member behind NAT cannot be dialed, but its tunnel outlasts a failed request.
            if let Some(tunnel) = self.tunnels.usable().remove(&at) {
                slot.ready = Some((tunnel.clone(), Instant::now()));
                return Ok(tunnel);
            }

            if let Some(dialing) = &slot.dialing {
                dialing.clone()
            } else {
                self.rejected.begin_dial(&at, SLOW_DIAL_TIMEOUT, Instant::now()).map_err(|delay| delay.error)?;
                let (result, dialing) = watch::channel(None);
                slot.dialing = Some(dialing.clone());
                self.runtime.spawn(Arc::clone(self).dial(at, purpose, result));
                dialing
            }
        };

        match dialed.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Err(RequestError::Stopped)),
            Err(_) => Err(RequestError::Stopped),
        }
    }

    /// QUIC addresses of the peers that have a connection.
    pub(crate) fn addresses(&self) -> BTreeSet<SocketAddr> {
        let slots = self.slots.lock();
        let ready = slots.iter().filter(|(_, slot)| slot.ready.is_some()).map(|(at, _)| *at);
        ready.chain(self.tunnels.usable().into_keys()).collect()
    }

    async fn dial(self: Arc<Self>, at: SocketAddr, purpose: DialPurpose, result: watch::Sender<Dialed>) {
        let permits = match purpose {
            DialPurpose::Read | DialPurpose::Quotas => &self.read_dial_permits,
            DialPurpose::Suspect => &self.doubtful_dial_permits,
            DialPurpose::Gossip | DialPurpose::Join | DialPurpose::Exchange => {
                let is_in_doubt = self.member_index.load().in_doubt.contains(&at);
                if is_in_doubt { &self.doubtful_dial_permits } else { &self.dial_permits }
            }
        };

        let outcome = if let Ok(_permit) = permits.try_acquire() {
            increment(&self.counters.dials);
            let expected = self.member_index.load().expected_name_at(at).cloned();
            let failures = self.slots.lock().get(&at).map_or(0, |slot| slot.failures);
            let is_slow_dial = self.is_overloaded() || failures % SLOW_DIAL_EVERY == SLOW_DIAL_EVERY - 1;
            let timeout = if is_slow_dial { SLOW_DIAL_TIMEOUT } else { CONNECT_TIMEOUT };

            let connecting = async {
                if purpose == DialPurpose::Join {
                    self.dialer
                        .connect_patiently(at, expected.as_ref(), Alpn::Control, timeout, BUSY_PEER_TIMEOUT)
                        .await
                } else {
                    self.dialer.connect(at, expected.as_ref(), Alpn::Control, timeout).await
                }
            };
            tokio::select! {
                result = connecting => result.map_err(RequestError::from),
                () = self.stop.cancelled() => Err(RequestError::Stopped),
            }
        } else {
            increment(&self.counters.dials_dropped);
            Err(RequestError::Busy)
        };

        match &outcome {
            Ok(connection) => self.on_connected(at, connection).await,
            Err(error) => self.on_dial_failed(at, error).await,
        }
        result.send_replace(Some(outcome));
    }

    async fn on_connected(&self, at: SocketAddr, connection: &Connection) {
        {
            let mut slots = self.slots.lock();
            let slot = slots.entry(at).or_default();
            slot.dialing = None;
            slot.failures = 0;
            self.close_unused(slot.ready.replace((connection.clone(), Instant::now())));
            self.close_excess_read_connection(&mut slots);
        }

        self.rejected.reset(&at);
        self.report(DialEvent::Connected(connection.clone())).await;
    }

    /// Closes the least recently used connection for reads, if there are too many.
    fn close_excess_read_connection(&self, slots: &mut BTreeMap<SocketAddr, Slot>) {
        let for_reads = || {
            let unneeded = slots.iter().filter(|(_, slot)| !slot.is_needed);
            unneeded.filter_map(|(at, slot)| Some((*at, slot.ready.as_ref()?)))
        };
        if for_reads().count() <= MAX_READ_CONNECTIONS {
            return;
        }

        let idle = for_reads().filter(|(_, (connection, _))| connection.outstanding() == 0);
        let Some((oldest, _)) = idle.min_by_key(|(_, (_, used))| *used) else { return };
        let ready = slots.get_mut(&oldest).and_then(|slot| slot.ready.take());
        if let Some((connection, _)) = ready.filter(|(connection, _)| !self.tunnels.uses(connection)) {
            connection.close(ErrorCode::Cancelled, "idle");
        }
    }

    async fn on_dial_failed(&self, at: SocketAddr, error: &RequestError) {
        increment(&self.counters.dials_failed);
        {
            let mut slots = self.slots.lock();
            let slot = slots.entry(at).or_default();
            slot.dialing = None;
            slot.failures += 1;
            slot.failed = Some(Instant::now());
            if let RequestError::Connect(error) = error {
                self.rejected.on_dial_failed(&at, error, rand::rng().random(), Instant::now());
            }
        }

        if let RequestError::Connect(error) = error {
            self.report(DialEvent::Failed { at, error: error.clone() }).await;
        }
    }

    async fn report(&self, event: DialEvent) {
        // An error means that the node stops.
        self.events.send(event).await.ok();
    }

    /// Dials a new connection over TCP, and uses it for this peer from now on.
    pub(crate) async fn redial_over_tcp(&self, at: SocketAddr) -> Result<Connection, RequestError> {
        let expected = self.member_index.load().expected_name_at(at).cloned();
        let connection = self.dialer.connect_tcp(at, expected.as_ref(), Alpn::Control, SLOW_DIAL_TIMEOUT).await?;
        self.on_connected(at, &connection).await;
        Ok(connection)
    }

    /// Dials a node that accepts no certificate of this one.
    pub(crate) async fn connect_anonymously(&self, at: SocketAddr) -> Result<Connection, ConnectError> {
        self.dialer.connect_anonymously(at, Expected::Anyone, CONNECT_TIMEOUT).await
    }

    /// This node's certificate or trusted roots changed: rejected peers are dialed again.
    pub(crate) fn on_credential_renewed(&self) {
        self.rejected.reset_all();
    }

    /// The certificate of a peer may be accepted now: it came up, or its authority became known.
    pub(crate) fn reset_backoff(&self, at: SocketAddr) {
        self.rejected.reset(&at);
    }

    /// Uses a connection dialed by the peer, unless there is a better one.
    pub(crate) fn adopt_inbound(&self, connection: &Connection) {
        let Some(at) = self.member_index.load().address_of(connection.peer()) else { return };
        let mut slots = self.slots.lock();
        let slot = slots.entry(at).or_default();
        if slot.is_worse_than(connection) {
            slot.is_needed = true;
            let old = slot.ready.replace((connection.clone(), Instant::now()));
            drop(slots);
            self.close_replaced(old);
        }
    }

    /// The peer has used a connection.
    pub(crate) fn touch(&self, connection: &Connection) {
        for slot in self.slots.lock().values_mut() {
            if let Some((known, used)) = &mut slot.ready
                && known.id() == connection.id()
            {
                *used = Instant::now();
                slot.is_needed = true;
            }
        }
    }

    /// Stops using a connection, so that the next request dials a new one. A tunnel is used again as soon as a packet
    /// arrives through it.
    pub(crate) fn forget(&self, connection: &Connection) {
        self.tunnels.on_request_failed(connection);

        let holds_connection =
            |slot: &Slot| slot.ready.as_ref().is_some_and(|(known, _)| known.id() == connection.id());
        for slot in self.slots.lock().values_mut().filter(|slot| holds_connection(slot)) {
            self.close_unused(slot.ready.take());
        }
    }

    /// Closes idle connections and removes unused entries.
    pub(crate) fn sweep(&self) {
        let mut idle = Vec::new();
        self.slots.lock().retain(|_, slot| {
            if slot.ready.as_ref().is_some_and(|(connection, _)| connection.close_reason().is_some()) {
                slot.ready = None;
            }
            let is_idle = |(connection, used): &mut (Connection, Instant)| {
                used.elapsed() > IDLE_TIMEOUT && !self.tunnels.uses(connection)
            };
            idle.extend(slot.ready.take_if(is_idle));

            let failing = slot.failed.is_some_and(|failed| failed.elapsed() < IDLE_TIMEOUT);
            slot.ready.is_some() || slot.dialing.is_some() || failing
        });

        for (connection, _) in idle {
            connection.close(ErrorCode::Cancelled, "idle");
        }
    }

    /// Handles a member's request to be dialed. A member can make this node dial only that member.
    pub(crate) fn on_dial_back(&self, peer: &PeerIdentity) {
        if let Some(address) = self.member_index.load().address_of(peer) {
            self.dialer.tls().reverse_dials().on_request(PoolTarget { spiffe: peer.spiffe.clone(), address });
        }
    }

    /// Tries QUIC again for peers that are connected by TCP. Call it every few seconds.
    pub(crate) fn retry_quic_connections(self: &Arc<Self>) {
        let now = Instant::now();
        let by_tcp = self.dialer.udp_reachability().tcp_only_peers();
        let is_due = |at: &SocketAddr, slot: &mut Slot| slot.is_quic_retry_due(!by_tcp.contains_key(at), now);
        let due: Vec<SocketAddr> =
            self.slots.lock().iter_mut().filter_map(|(at, slot)| is_due(at, slot).then_some(*at)).collect();
        for at in due {
            self.runtime.spawn(Arc::clone(self).dial_quic(at));
        }
    }

    async fn dial_quic(self: Arc<Self>, at: SocketAddr) {
        // Other dials have priority.
        let Ok(_permit) = self.dial_permits.try_acquire() else { return };
        let expected = self.member_index.load().expected_name_at(at).cloned();
        let dialing = self.dialer.connect_quic(at, expected.as_ref(), Alpn::Control, CONNECT_TIMEOUT);
        let result = tokio::select! {
            result = dialing => result,
            () = self.stop.cancelled() => return,
        };

        let Ok(connection) = result else { return };
        let old = self.slots.lock().entry(at).or_default().ready.replace((connection.clone(), Instant::now()));
        self.close_replaced(old);
        self.report(DialEvent::Connected(connection)).await;
    }

    /// Closes a TCP fallback that has left its slot, unless a tunnel uses it. It would otherwise stay open for ever, because
    /// only connections in slots return to QUIC or become idle.
    fn close_unused(&self, old: Option<(Connection, Instant)>) {
        self.close_replaced(old.filter(|(old, _)| !self.tunnels.uses(old)));
    }

    /// Closes a replaced TCP fallback after `TRANSFER_TIMEOUT`, by which time its requests have finished. Other
    /// connections are not closed. The peer also uses the new connection once it is open.
    fn close_replaced(&self, old: Option<(Connection, Instant)>) {
        let Some((old, _)) = old.filter(|(old, _)| old.is_tcp_fallback() && old.close_reason().is_none()) else {
            return;
        };
        let stop = self.stop.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                () = tokio::time::sleep(TRANSFER_TIMEOUT) => {}
                () = stop.cancelled() => {}
            }
            old.close(ErrorCode::Cancelled, "moved to QUIC");
        });
    }

    /// Tests TCP to a peer for `starling check`, because the fallback is otherwise unused while UDP works. Returns the
    /// error, or `None` if the peer was reached or this node does not use both transports.
    pub(crate) async fn tcp_error(&self, at: SocketAddr) -> Option<String> {
        if self.dialer.mode() != TransportMode::Both {
            return None;
        }
        match self.dialer.connect_tcp(at, None, Alpn::Control, PROBE_TIMEOUT).await {
            Ok(connection) => {
                connection.close(ErrorCode::Cancelled, "checked");
                None
            }
            Err(error @ (ConnectError::Timeout(_) | ConnectError::Address { .. })) => Some(error.to_string()),
            // The peer was reached, but refuses the connection.
            Err(_) => None,
        }
    }

    /// Tries QUIC again with peers that are marked as reachable only by TCP. A successful connection removes the mark.
    pub(crate) async fn retry_quic(self: &Arc<Self>, max_peers: usize) {
        let mut dials = tokio::task::JoinSet::new();
        for (at, peer) in self.dialer.udp_reachability().tcp_only_peers().iter().take(max_peers) {
            let this = Arc::clone(self);
            let at = *at;
            let peer = peer.clone();
            dials.spawn(async move {
                if let Ok(connection) = this.dialer.connect_quic(at, Some(&peer), Alpn::Control, PROBE_TIMEOUT).await {
                    connection.close(ErrorCode::Cancelled, "checked");
                }
            });
        }
        while dials.join_next().await.is_some() {}
    }
}

/// The connection to one peer address, and failed attempts to get one.
#[derive(Default)]
struct Slot {
    /// The connection, and the time of its last use.
    ready: Option<(Connection, Instant)>,
    /// The peer has used the connection, or this node has used it for more than reads and exchanges.
    is_needed: bool,
    /// A dial in progress, shared by all requests.
    dialing: Option<watch::Receiver<Dialed>>,
    /// Failed dials since the last successful one, and the time of the last failure.
    failures: u32,
    failed: Option<Instant>,
    /// Schedule of QUIC dials while the connection uses TCP.
    quic_retry: Option<QuicRetry>,
}

impl Slot {
    /// Returns true if this connection uses TCP as a fallback, and QUIC should be tried now. `is_udp_hinted` means that
    /// the peer is not marked as reachable only by TCP.
    fn is_quic_retry_due(&mut self, is_udp_hinted: bool, now: Instant) -> bool {
        let is_open_fallback =
            |connection: &Connection| connection.is_tcp_fallback() && connection.close_reason().is_none();
        if !self.ready.as_ref().is_some_and(|(connection, _)| is_open_fallback(connection)) {
            self.quic_retry = None;
            return false;
        }

        let quic_retry = self.quic_retry.get_or_insert(QuicRetry {
            at: now + MIN_QUIC_RETRY_DELAY,
            delay: MIN_QUIC_RETRY_DELAY,
            tried_on_hint: false,
        });
        // If another dialer of this node reached the peer by UDP, one attempt is made immediately.
        let is_due = quic_retry.at <= now || (is_udp_hinted && !std::mem::replace(&mut quic_retry.tried_on_hint, true));
        if is_due {
            quic_retry.delay = MAX_QUIC_RETRY_DELAY.min(quic_retry.delay * 2);
            quic_retry.at = now + quic_retry.delay;
        }
        is_due
    }

    /// Returns true if `connection` should replace the current one.
    fn is_worse_than(&self, connection: &Connection) -> bool {
        self.ready.as_ref().is_none_or(|(known, _)| {
            known.close_reason().is_some()
                || known.is_silent()
                || (known.protocol() == TransportProtocol::Tcp && connection.protocol() == TransportProtocol::Quic)
        })
    }
}

/// Result of a dial; `None` while it is in progress.
type Dialed = Option<Result<Connection, RequestError>>;

/// Schedule of QUIC attempts.
#[derive(Debug, Clone, Copy)]
struct QuicRetry {
    at: Instant,
    delay: Duration,
    /// An attempt was already made because another dialer reached the peer by UDP.
    tried_on_hint: bool,
}
