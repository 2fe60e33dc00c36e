//! State machine of a connection pool: decides which peers to dial. No I/O, no clock, no randomness.
//!
//! A peer is *warm* if the pool keeps a connection to it even without requests. A *TCP fallback* is a connection over TCP
//! that stands in for QUIC while UDP is blocked. Fields and variables named `link` hold one connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use starling_proto::{IndexMap, LinkState, PeerStatus, SpiffeId};

/// Backoff after the first failed dial. It doubles with each failure.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum backoff, so that a returning peer is used again within three seconds.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// A connection that ends sooner counts as a failed dial.
const MIN_STABLE_TIME: Duration = Duration::from_secs(2);
/// Time for which a peer counts as restarting, after the last sign of its stop or start.
const RESTART_PERIOD: Duration = Duration::from_secs(5);
/// A node that stops refuses connections for at most this long. It closes its sockets after one second.
const MAX_SHUTDOWN_REFUSAL: Duration = Duration::from_secs(2);
/// Idle timeout of connections to peers that are not kept warm.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// Delay before QUIC is tried again while TCP is the fallback. It doubles with each failure.
const MIN_QUIC_RETRY: Duration = Duration::from_secs(5);
/// Maximum delay before QUIC is tried again.
const MAX_QUIC_RETRY: Duration = Duration::from_mins(1);
/// Time after which a silent connection is suspended if another protocol reaches the peer. Requests that may be repeated
/// then move to the new connection within two seconds.
pub(super) const SILENT_CLOSE_DELAY: Duration = Duration::from_millis(600);
/// Minimum age of the connection over the other protocol. An overloaded peer is slow on both.
const MIN_ALTERNATIVE_AGE: Duration = Duration::from_millis(200);

/// State of the pool. `L` is a connection, `E` a dial error.
#[derive(Debug)]
pub(crate) struct PoolState<L, E> {
    max_dials: usize,
    peers: IndexMap<SpiffeId, Peer<L, E>>,
    /// Number of dials in progress.
    dialing: usize,
    /// The number that identifies the next dial and its connection.
    next: u64,
    /// Connections for the next [`Output::Retire`].
    retired: Vec<u64>,
}

impl<L: PooledConnection, E: DialError> PoolState<L, E> {
    pub(crate) fn new(max_dials: usize) -> Self {
        Self { max_dials, peers: IndexMap::default(), dialing: 0, next: 0, retired: Vec::new() }
    }

    /// Keeps connections to exactly these peers open. New ones are dialed immediately, regardless of earlier failures.
    pub(crate) fn handle_warm(&mut self, targets: impl IntoIterator<Item = (SpiffeId, SocketAddr)>, now: Instant) {
        let before: BTreeSet<SpiffeId> =
            self.peers.iter().filter(|(_, peer)| peer.warm).map(|(spiffe, _)| spiffe.clone()).collect();
        for peer in self.peers.values_mut() {
            peer.warm = false;
        }

        for (spiffe, address) in targets {
            let is_new = !before.contains(&spiffe);
            let peer = self.peers.entry(spiffe).or_insert_with(|| Peer::new(address, now));
            peer.set_address(address);
            peer.warm = true;
            if is_new {
                peer.reset_backoff();
            }
        }
    }

    /// A request needs a connection. Allocates nothing if one is ready.
    pub(crate) fn handle_request(&mut self, spiffe: &SpiffeId, address: SocketAddr, now: Instant) -> PoolLookup<L, E> {
        let Some(peer) = self.peers.get_mut(spiffe) else {
            let mut peer = Peer::new(address, now);
            peer.wanted = true;
            self.peers.insert(spiffe.clone(), peer);
            return PoolLookup::Wait;
        };
        peer.set_address(address);
        peer.used = now;

        if let Some(link) = peer.usable() {
            return PoolLookup::Ready(link.clone());
        }
        match &peer.dial {
            Dial::Waiting { until, error } if now < *until => PoolLookup::Failed(error.clone()),
            _ => {
                peer.wanted = true;
                PoolLookup::Wait
            }
        }
    }

    /// A dial succeeded. Connections that it replaces are released.
    pub(crate) fn handle_connected(&mut self, spiffe: &SpiffeId, number: u64, link: L, now: Instant) {
        self.dialing = self.dialing.saturating_sub(1);
        let Some(peer) = self.peers.get_mut(spiffe) else { return self.retired.push(number) };
        let Dial::Dialing { address, .. } = peer.dial else { return self.retired.push(number) };
        peer.dial = Dial::Idle;
        peer.wanted = false;
        peer.add(number, link, address, now);
        self.retired.extend(peer.take_redundant());
    }

    /// A dial over QUIC ended. `jitter` in 0..1 spreads the next attempt.
    pub(crate) fn handle_quic_dialed(
        &mut self,
        spiffe: &SpiffeId,
        number: u64,
        link: Option<L>,
        jitter: f64,
        now: Instant,
    ) {
        self.dialing = self.dialing.saturating_sub(1);
        let dialed = self.peers.get_mut(spiffe).and_then(|peer| match peer.quic_upgrade {
            QuicUpgrade::Dialing { address } => Some((peer, address)),
            QuicUpgrade::Idle | QuicUpgrade::Waiting { .. } => None,
        });
        let Some((peer, address)) = dialed else {
            // The pool no longer waits for this dial.
            if link.is_some() {
                self.retired.push(number);
            }
            return;
        };

        match link {
            Some(link) => {
                peer.quic_upgrade = QuicUpgrade::Idle;
                peer.add(number, link, address, now);
                self.retired.extend(peer.take_redundant());
            }
            None => peer.on_quic_failed(jitter, now),
        }
    }

    /// UDP works again for some peers: those on a TCP fallback are dialed over QUIC immediately.
    pub(crate) fn handle_udp_reachability(&mut self, is_blocked: impl Fn(SocketAddr) -> bool, now: Instant) {
        for peer in self.peers.values_mut().filter(|peer| !is_blocked(peer.address)) {
            peer.retry_quic_now(now);
        }
    }

    /// A dial failed. `jitter` in 0..1 spreads the next attempt.
    pub(crate) fn handle_failed(&mut self, spiffe: &SpiffeId, error: E, jitter: f64, now: Instant) {
        self.dialing = self.dialing.saturating_sub(1);
        if let Some(peer) = self.peers.get_mut(spiffe) {
            peer.dial_error = Some(error.clone());
            peer.back_off(error, jitter, now);
        }
    }

    /// A dial failed because of a certificate, on any worker thread: the peer is not dialed before `until`.
    pub(crate) fn handle_certificate_backoff(&mut self, spiffe: &SpiffeId, error: E, until: Instant) {
        self.dialing = self.dialing.saturating_sub(1);
        if let Some(peer) = self.peers.get_mut(spiffe) {
            peer.dial_error = Some(error.clone());
            peer.wait(error, until);
        }
    }

    /// The peer has refused a connection. A node that stops and a node at its connection limit send the same refusal, but
    /// only the second one keeps sending it.
    pub(crate) fn handle_busy(&mut self, spiffe: &SpiffeId, now: Instant) {
        let Some(peer) = self.peers.get_mut(spiffe) else { return };

        let since = *peer.busy_since.get_or_insert(now);
        let may_be_stopping = now < since + MAX_SHUTDOWN_REFUSAL;
        peer.restarting_until = may_be_stopping.then(|| now + RESTART_PERIOD);
    }

    /// The peer has closed a connection because it shuts down.
    pub(crate) fn handle_stopping(&mut self, spiffe: &SpiffeId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(spiffe) {
            peer.restarting_until = Some(now + RESTART_PERIOD);
            peer.busy_since = None;
        }
    }

    /// The peer runs in a new process. Failures of the previous one are forgotten.
    pub(crate) fn handle_restarted(&mut self, spiffe: &SpiffeId, now: Instant) {
        let Some(peer) = self.peers.get_mut(spiffe) else { return };
        peer.restarting_until = Some(now + RESTART_PERIOD);
        peer.reset_backoff();
        peer.busy_since = None;
        if let Dial::Dialing { began_before_restart, .. } = &mut peer.dial {
            *began_before_restart = true;
        }
    }

    /// This node's certificate was renewed: all peers are dialed again. The old connections stay in use until then, so
    /// nothing is lost if a peer refuses the new certificate.
    pub(crate) fn handle_renewed(&mut self) {
        self.peers.values_mut().for_each(Peer::renew);
    }

    pub(crate) fn handle_closed(&mut self, spiffe: &SpiffeId, number: u64, error: E, jitter: f64, now: Instant) {
        let Some(peer) = self.peers.get_mut(spiffe) else { return };
        let Some(was_stable) = peer.remove(number, now) else { return };
        if !was_stable && peer.usable().is_none() && matches!(peer.dial, Dial::Idle) {
            peer.back_off(error, jitter, now);
        }
    }

    /// All actions that are due, after time has passed or a connection has changed.
    pub(crate) fn poll_outputs(&mut self, now: Instant) -> Vec<Output<L>> {
        let mut outputs = Vec::new();
        for peer in self.peers.values_mut() {
            while let Some((number, link)) = peer.take_unreachable(now) {
                outputs.push(Output::Suspend { number, link });
            }
            self.retired.extend(peer.take_redundant());
            if !peer.warm && now >= peer.used + IDLE_TIMEOUT {
                self.retired.extend(peer.clear());
            }
            peer.plan_quic_upgrade(now);
            peer.unusable_since = (!peer.is_usable()).then(|| peer.unusable_since.unwrap_or(now));
        }

        self.peers.retain(|_, peer| peer.warm || !peer.is_blank() || now < peer.used + IDLE_TIMEOUT);
        outputs.extend(self.retired.drain(..).map(|number| Output::Retire { number }));

        // Dials to dead peers hold their slots until they time out, so the peers that failed most often come last.
        let mut due: Vec<_> = self.peers.iter_mut().filter(|(_, peer)| peer.needs_dial(now)).collect();
        due.sort_by_key(|(_, peer)| (!peer.wanted, peer.failures));
        for (spiffe, peer) in due.into_iter().take(self.max_dials.saturating_sub(self.dialing)) {
            outputs.push(Output::Dial { number: self.next, spiffe: spiffe.clone(), address: peer.address });
            peer.begin_dial(now);
            self.next += 1;
            self.dialing += 1;
        }

        for (spiffe, peer) in &mut self.peers {
            if self.dialing >= self.max_dials {
                break;
            }
            if let Some(address) = peer.begin_quic_dial(now) {
                let number = self.next;
                self.next += 1;
                self.dialing += 1;
                outputs.push(Output::DialQuic { number, spiffe: spiffe.clone(), address });
            }
        }
        outputs
    }

    /// Whether the status of a peer has changed since the last call. Call it after [`Self::poll_outputs`].
    pub(crate) fn poll_changes(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        for peer in self.peers.values_mut() {
            let status = peer.status(now);
            has_changed |= std::mem::replace(&mut peer.announced, status) != status;
        }
        has_changed
    }

    /// When to call [`Self::poll_outputs`] again.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let may_dial = self.dialing < self.max_dials;
        self.peers.values().filter_map(|peer| peer.timeout(may_dial)).min()
    }

    pub(crate) fn connected_peers(&self) -> impl Iterator<Item = &SpiffeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_connected()).map(|(spiffe, _)| spiffe)
    }

    pub(crate) fn status(&self, spiffe: &SpiffeId, now: Instant) -> PeerStatus {
        self.peers.get(spiffe).map_or_default(|peer| peer.status(now))
    }

    /// Whether [`Self::poll_outputs`] would dial this peer now.
    pub(crate) fn is_dial_due(&self, spiffe: &SpiffeId, now: Instant) -> bool {
        self.dialing < self.max_dials && self.peers.get(spiffe).is_some_and(|peer| peer.needs_dial(now))
    }

    pub(crate) fn connections(&self, spiffe: &SpiffeId) -> Vec<L> {
        self.peers.get(spiffe).into_iter().flat_map(Peer::connections).cloned().collect()
    }

    pub(crate) fn responsive_connections(&self, spiffe: &SpiffeId) -> Vec<L> {
        self.peers.get(spiffe).into_iter().flat_map(Peer::responsive_connections).cloned().collect()
    }

    pub(crate) fn clear(&mut self) {
        self.peers.clear();
        self.dialing = 0;
    }
}

/// The pool's view of a connection.
pub(crate) trait PooledConnection: Clone {
    /// Nothing arrives although requests are outstanding.
    fn is_silent(&self) -> bool;
    /// The peer accepts no more streams.
    fn is_draining(&self) -> bool;
    /// The peer has a successor, which is to be dialed. The connection works until then.
    fn is_retired(&self) -> bool;
    /// Fallback over TCP: QUIC is to be tried again.
    fn is_tcp_fallback(&self) -> bool;
}

/// The pool's view of a failed dial.
pub(crate) trait DialError: Clone {
    /// Nothing has arrived from the peer, not even a refusal.
    fn is_unanswered(&self) -> bool;
}

/// Result of [`PoolState::handle_request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PoolLookup<L, E> {
    Ready(L),
    /// Being dialed: try again after the next change.
    Wait,
    /// The last dial failed recently, with this error.
    Failed(E),
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output<L> {
    /// Dial, and report the result with this number.
    Dial { number: u64, spiffe: SpiffeId, address: SocketAddr },
    /// Dial over QUIC only, and report the result with this number.
    DialQuic { number: u64, spiffe: SpiffeId, address: SocketAddr },
    /// Release a connection: its streams may finish.
    Retire { number: u64 },
    /// Release a silent connection, and suspend it.
    Suspend { number: u64, link: L },
}

#[derive(Debug)]
struct Peer<L, E> {
    address: SocketAddr,
    /// Kept connected without requests.
    warm: bool,
    /// A request waits for a connection.
    wanted: bool,
    /// Time of the last request.
    used: Instant,
    dial: Dial<E>,
    /// Kept until a dial succeeds.
    dial_error: Option<E>,
    /// The time since which no connection has worked.
    unusable_since: Option<Instant>,
    /// Replacement of a TCP fallback by QUIC.
    quic_upgrade: QuicUpgrade,
    quic_failures: u32,
    failures: u32,
    restarting_until: Option<Instant>,
    /// Time of the first refusal since the peer last started or announced its stop.
    busy_since: Option<Instant>,
    /// The connection uses an old certificate of this node.
    is_outdated: bool,
    /// The status that was last announced.
    announced: PeerStatus,
    /// Oldest first; usually one.
    connections: Vec<PeerConnection<L>>,
}

impl<L: PooledConnection, E: DialError> Peer<L, E> {
    fn new(address: SocketAddr, now: Instant) -> Self {
        Self {
            address,
            warm: false,
            wanted: false,
            used: now,
            dial: Dial::Idle,
            dial_error: None,
            unusable_since: None,
            quic_upgrade: QuicUpgrade::Idle,
            quic_failures: 0,
            failures: 0,
            restarting_until: None,
            busy_since: None,
            is_outdated: false,
            announced: PeerStatus::default(),
            connections: Vec::new(),
        }
    }

    /// Changes the peer's address. A new address resets the backoff, because the failures concerned the old one.
    fn set_address(&mut self, address: SocketAddr) {
        if self.address != address {
            self.address = address;
            self.reset_backoff();
        }
    }

    /// The next dial is due immediately.
    fn reset_backoff(&mut self) {
        self.failures = 0;
        if matches!(self.dial, Dial::Waiting { .. }) {
            self.dial = Dial::Idle;
        }
    }

    fn responsive_connections(&self) -> impl Iterator<Item = &L> {
        self.connections.iter().map(|held| &held.link).filter(|link| !link.is_silent())
    }

    fn connections(&self) -> impl Iterator<Item = &L> {
        self.connections.iter().map(|held| &held.link)
    }

    /// The best working connection.
    fn usable(&self) -> Option<&L> {
        self.best().map(|held| &held.link)
    }

    fn is_usable(&self) -> bool {
        self.working().next().is_some()
    }

    /// The newest working connection. A TCP fallback comes after the others, and a connection to a retired process last.
    fn best(&self) -> Option<&PeerConnection<L>> {
        let current = || self.working().filter(|held| !held.link.is_retired());
        let preferred = current().find(|held| !held.link.is_tcp_fallback());
        preferred.or_else(|| current().next()).or_else(|| self.working().next())
    }

    /// The working connections to the current address, newest first.
    fn working(&self) -> impl Iterator<Item = &PeerConnection<L>> {
        self.connections.iter().rev().filter(|held| held.works() && held.address == self.address)
    }

    /// Schedules a dial over QUIC while a TCP fallback is in use.
    fn plan_quic_upgrade(&mut self, now: Instant) {
        let uses_fallback = self.best().is_some_and(|held| held.link.is_tcp_fallback());
        self.quic_upgrade = match self.quic_upgrade {
            QuicUpgrade::Idle if uses_fallback => QuicUpgrade::Waiting { until: now + MIN_QUIC_RETRY },
            QuicUpgrade::Waiting { .. } if !uses_fallback => QuicUpgrade::Idle,
            other => other,
        };
        if matches!(self.quic_upgrade, QuicUpgrade::Idle) {
            self.quic_failures = 0;
        }
    }

    /// Makes a scheduled dial over QUIC due at once.
    fn retry_quic_now(&mut self, now: Instant) {
        if matches!(self.quic_upgrade, QuicUpgrade::Waiting { .. }) {
            self.quic_upgrade = QuicUpgrade::Waiting { until: now };
        }
    }

    /// Starts the dial over QUIC if due.
    fn begin_quic_dial(&mut self, now: Instant) -> Option<SocketAddr> {
        let QuicUpgrade::Waiting { until } = self.quic_upgrade else { return None };
        if now < until {
            return None;
        }

        self.quic_upgrade = QuicUpgrade::Dialing { address: self.address };
        Some(self.address)
    }

    /// The dial over QUIC failed.
    fn on_quic_failed(&mut self, jitter: f64, now: Instant) {
        self.quic_failures += 1;
        let doubled = MIN_QUIC_RETRY * 2_u32.saturating_pow(self.quic_failures.min(16));
        let wait = doubled.min(MAX_QUIC_RETRY).mul_f64(0.75 + jitter / 2.0);
        self.quic_upgrade = QuicUpgrade::Waiting { until: now + wait };
    }

    /// Removes a connection that stays silent while another protocol reaches the peer: the path is broken, not the peer
    /// slow.
    fn take_unreachable(&mut self, now: Instant) -> Option<(u64, L)> {
        for held in &mut self.connections {
            held.silent_since = held.link.is_silent().then(|| held.silent_since.unwrap_or(now));
        }
        let (index, _) = self.unreachable().find(|(_, at)| now >= *at)?;
        let held = self.connections.remove(index);
        Some((held.number, held.link))
    }

    /// The silent connections that another protocol can replace: the index of each, and the time at which to suspend it.
    fn unreachable(&self) -> impl Iterator<Item = (usize, Instant)> {
        let alternative = self.best().map(|best| (best.link.is_tcp_fallback(), best.since + MIN_ALTERNATIVE_AGE));
        self.connections.iter().enumerate().filter_map(move |(index, held)| {
            let (alternative_is_tcp, old_enough_at) = alternative?;
            let silent_since = held.silent_since?;
            if held.link.is_tcp_fallback() == alternative_is_tcp {
                return None;
            }
            Some((index, old_enough_at.max(silent_since + SILENT_CLOSE_DELAY)))
        })
    }

    fn status(&self, now: Instant) -> PeerStatus {
        let is_restarting = self.restarting_until.is_some_and(|until| now < until);
        if self.is_usable() {
            return PeerStatus { link: LinkState::Usable, is_restarting, ..PeerStatus::default() };
        }

        let is_silent = self.is_silent();
        let is_backing_off = match self.dial {
            Dial::Idle => false,
            Dial::Dialing { .. } => self.failures > 0,
            Dial::Waiting { until, .. } => now < until,
        };
        let link = match &self.dial_error {
            Some(error) if error.is_unanswered() => LinkState::CutOff,
            Some(_) => LinkState::Refused,
            None if is_silent => LinkState::CutOff,
            // The dial succeeded, but the connection ended at once.
            None if is_backing_off => LinkState::Refused,
            None => LinkState::Dialing,
        };
        PeerStatus { link, unusable_since: self.unusable_since, is_silent, is_backing_off, is_restarting }
    }

    fn is_connected(&self) -> bool {
        self.connections.iter().any(PeerConnection::works)
    }

    fn is_silent(&self) -> bool {
        !self.connections.is_empty() && self.connections.iter().all(|held| held.link.is_silent())
    }

    fn needs_dial(&self, now: Instant) -> bool {
        let may_dial = match &self.dial {
            Dial::Idle => true,
            Dial::Waiting { until, .. } => now >= *until,
            Dial::Dialing { .. } => false,
        };
        may_dial && self.wants_connection()
    }

    fn wants_connection(&self) -> bool {
        self.is_outdated || self.usable().map_or(self.warm || self.wanted, L::is_retired)
    }

    fn add(&mut self, number: u64, link: L, address: SocketAddr, now: Instant) {
        self.is_outdated = false;
        self.dial_error = None;
        self.connections.push(PeerConnection { number, link, address, since: now, silent_since: None });
    }

    /// Removes connections that the best one makes redundant: other working ones, and those to a previous address. A
    /// silent one stays, since it may recover with its requests.
    fn take_redundant(&mut self) -> Vec<u64> {
        let Some(best) = self.best() else { return Vec::new() };
        let keep = best.number;
        let address = self.address;
        self.take(|held| held.number != keep && (held.address != address || !held.link.is_silent()))
    }

    fn clear(&mut self) -> Vec<u64> {
        self.take(|_| true)
    }

    fn take(&mut self, is_taken: impl Fn(&PeerConnection<L>) -> bool) -> Vec<u64> {
        let taken = self.connections.iter().filter(|held| is_taken(held)).map(|held| held.number).collect();
        self.connections.retain(|held| !is_taken(held));
        taken
    }

    /// Removes a closed connection. Returns whether it had lasted for `MIN_STABLE_TIME`; `None` if the pool no longer has
    /// it.
    fn remove(&mut self, number: u64, now: Instant) -> Option<bool> {
        let index = self.connections.iter().position(|held| held.number == number)?;
        let was_stable = now >= self.connections.remove(index).since + MIN_STABLE_TIME;
        if was_stable && matches!(self.dial, Dial::Idle) {
            self.failures = 0;
        }
        Some(was_stable)
    }

    fn back_off(&mut self, error: E, jitter: f64, now: Instant) {
        // A failed dial to a previous address or process says nothing about the current one.
        if let Dial::Dialing { address, began_before_restart } = self.dial
            && (began_before_restart || address != self.address)
        {
            self.dial = Dial::Idle;
            return;
        }

        let doubled = MIN_BACKOFF * 2_u32.saturating_pow(self.failures.min(16));
        self.failures += 1;
        self.wanted = false;
        let wait = doubled.min(MAX_BACKOFF).mul_f64(0.75 + jitter / 2.0);
        self.dial = Dial::Waiting { until: now + wait, error };
    }

    /// No dial before `until`.
    fn wait(&mut self, error: E, until: Instant) {
        self.wanted = false;
        self.dial = Dial::Waiting { until, error };
    }

    /// Dials a new connection while the current one stays in use.
    fn renew(&mut self) {
        self.reset_backoff();
        self.is_outdated = !self.connections.is_empty();
    }

    /// Starts a dial. Earlier failures are forgotten if a stable connection followed.
    fn begin_dial(&mut self, now: Instant) {
        if matches!(self.dial, Dial::Idle) && self.connections.iter().any(|held| now >= held.since + MIN_STABLE_TIME) {
            self.failures = 0;
        }
        self.dial = Dial::Dialing { address: self.address, began_before_restart: false };
    }

    /// Whether the peer has neither a connection nor a dial in progress.
    fn is_blank(&self) -> bool {
        self.connections.is_empty() && !self.is_dialing()
    }

    fn is_dialing(&self) -> bool {
        matches!(self.dial, Dial::Dialing { .. }) || matches!(self.quic_upgrade, QuicUpgrade::Dialing { .. })
    }

    /// Next time at which this peer needs attention; `may_dial`: another dial is allowed.
    fn timeout(&self, may_dial: bool) -> Option<Instant> {
        let retry = match &self.dial {
            Dial::Waiting { until, .. } if self.announced.is_backing_off => Some(*until),
            Dial::Waiting { until, .. } if may_dial && self.wants_connection() => Some(*until),
            _ => None,
        };
        let restart_end = if self.announced.is_restarting { self.restarting_until } else { None };
        let quic_retry = match self.quic_upgrade {
            QuicUpgrade::Waiting { until } if may_dial => Some(until),
            _ => None,
        };
        let idle_expiry = (!self.warm && !self.is_dialing()).then(|| self.used + IDLE_TIMEOUT);
        let suspension = self.unreachable().map(|(_, at)| at).min();
        [retry, restart_end, quic_retry, suspension, idle_expiry].into_iter().flatten().min()
    }
}

#[derive(Debug)]
enum Dial<E> {
    Idle,
    Dialing { address: SocketAddr, began_before_restart: bool },
    Waiting { until: Instant, error: E },
}

/// Return from a TCP fallback to QUIC.
///
/// ```text
/// Idle -- fallback in use --> Waiting -- delay over --> Dialing -- connected --> Idle
///   \<----- no fallback ------/  ^-------- failed --------/
/// ```
#[derive(Debug, Clone, Copy)]
enum QuicUpgrade {
    /// No fallback in use.
    Idle,
    /// Dial at this time.
    Waiting { until: Instant },
    /// Dialing this address.
    Dialing { address: SocketAddr },
}

#[derive(Debug)]
struct PeerConnection<L> {
    number: u64,
    link: L,
    address: SocketAddr,
    since: Instant,
    silent_since: Option<Instant>,
}

impl<L: PooledConnection> PeerConnection<L> {
    fn works(&self) -> bool {
        !self.link.is_silent() && !self.link.is_draining()
    }
}

#[cfg(test)]
mod tests;
