//! Failures that all dialers of a node remember: refused certificates, and peers that UDP does not reach.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_proto::SpiffeId;
use tokio::sync::watch;

use crate::ConnectError;

/// First backoff, as gRPC's connection backoff.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const BACKOFF_FACTOR: f64 = 1.6;
/// Maximum backoff.
const MAX_BACKOFF: Duration = Duration::from_mins(2);
/// Time after the backoff during which a peer is remembered.
const RETENTION: Duration = Duration::from_mins(10);

/// Backoff for peers whose handshakes fail because of a certificate, theirs or ours. Such errors last until a
/// certificate is renewed, so the node dials these peers less and less often.
#[derive(Debug)]
pub struct CertificateBackoff<K = SpiffeId>(Mutex<BTreeMap<K, Failures>>);

#[derive(Debug)]
struct Failures {
    error: ConnectError,
    count: i32,
    until: Instant,
}

/// Why a peer is not dialed now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DialBackoff {
    /// Time of the next dial.
    pub until: Instant,
    /// Error of the last dial.
    pub error: ConnectError,
}

impl<K> Default for CertificateBackoff<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone> CertificateBackoff<K> {
    /// Checks whether a peer may be dialed now. If the peer has a backoff, other dials are then held back until this one
    /// reports its result, for at most `timeout`.
    ///
    /// # Errors
    /// If the next dial is not due yet.
    pub fn begin_dial(&self, peer: &K, timeout: Duration, now: Instant) -> Result<(), DialBackoff> {
        let mut peers = self.0.lock();
        let Some(known) = peers.get_mut(peer) else { return Ok(()) };
        if now < known.until {
            return Err(DialBackoff { until: known.until, error: known.error.clone() });
        }
        known.until = now + timeout;
        Ok(())
    }

    /// Records a failed dial. Returns the time of the next one if the error concerns a certificate. `jitter`: 0 to 1.
    pub fn on_dial_failed(&self, peer: &K, error: &ConnectError, jitter: f64, now: Instant) -> Option<Instant> {
        if !error.is_lasting() {
            return None;
        }
        let mut peers = self.0.lock();
        peers.retain(|_, failures| now < failures.until + RETENTION);
        let failures = peers.entry(peer.clone()).or_insert(Failures { error: error.clone(), count: 0, until: now });

        let wait = MAX_BACKOFF.min(MIN_BACKOFF.mul_f64(BACKOFF_FACTOR.powi(failures.count.min(20))));
        failures.count += 1;
        failures.error = error.clone();
        failures.until = now + wait.mul_f64(0.8 + jitter * 0.4);
        Some(failures.until)
    }

    /// Resets the backoff of a peer that has changed or was reached.
    pub fn reset(&self, peer: &K) {
        self.0.lock().remove(peer);
    }

    /// Resets all backoffs, after this node's own certificate was renewed.
    pub fn reset_all(&self) {
        self.0.lock().clear();
    }
}

/// Peers that are reached over TCP only, by dialed address.
#[derive(Debug)]
pub struct UdpReachability(watch::Sender<Arc<TcpOnlyPeers>>);

/// Peers by dialed address.
pub type TcpOnlyPeers = BTreeMap<SocketAddr, SpiffeId>;

/// Maximum number of peers remembered; others are dialed as if UDP might work.
const MAX_TCP_ONLY_PEERS: usize = 4_096;

impl Default for UdpReachability {
    fn default() -> Self {
        Self(watch::channel(Arc::default()).0)
    }
}

impl UdpReachability {
    /// Reports changes of the peers that are reached over TCP only.
    pub fn subscribe(&self) -> watch::Receiver<Arc<TcpOnlyPeers>> {
        self.0.subscribe()
    }

    /// Peers that are reached over TCP only now.
    pub fn tcp_only_peers(&self) -> Arc<TcpOnlyPeers> {
        Arc::clone(&self.0.borrow())
    }

    /// Forgets addresses that are no longer used.
    pub fn retain(&self, is_used: impl Fn(SocketAddr) -> bool) {
        self.0.send_if_modified(|known| {
            if known.keys().all(|address| is_used(*address)) {
                return false;
            }
            Arc::make_mut(known).retain(|address, _| is_used(*address));
            true
        });
    }

    pub(crate) fn is_tcp_only(&self, address: SocketAddr) -> bool {
        self.0.borrow().contains_key(&address)
    }

    /// A connection over TCP succeeded while QUIC timed out.
    pub(crate) fn on_tcp_connected(&self, address: SocketAddr, peer: &SpiffeId) {
        self.0.send_if_modified(|known| {
            if known.get(&address) == Some(peer) || known.len() >= MAX_TCP_ONLY_PEERS {
                return false;
            }
            Arc::make_mut(known).insert(address, peer.clone());
            true
        });
    }

    /// A connection over QUIC succeeded.
    pub(crate) fn on_quic_connected(&self, address: SocketAddr) {
        self.0.send_if_modified(|known| {
            // No copy in the usual case.
            known.contains_key(&address) && Arc::make_mut(known).remove(&address).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use starling_identity::certificate::{Refusal, RefusedCertificate};

    use super::*;

    #[test]
    fn backoff_grows_and_is_shared() {
        let distrust = CertificateBackoff::<SpiffeId>::default();
        let peer = "spiffe://a/node/b".parse().unwrap();
        let mut now = Instant::now();
        let expired = ConnectError::Untrusted(RefusedCertificate::new(Refusal::Expired, "it ended"));
        let timeout = Duration::from_secs(1);
        assert_eq!(distrust.on_dial_failed(&peer, &ConnectError::Timeout(timeout), 0.5, now), None);
        let mut waits = Vec::new();
        for _ in 0..13 {
            assert_eq!(distrust.begin_dial(&peer, timeout, now), Ok(()), "the first shard dials");
            if !waits.is_empty() {
                let wait = distrust.begin_dial(&peer, timeout, now).unwrap_err();
                assert_eq!(
                    wait,
                    DialBackoff { until: now + timeout, error: expired.clone() },
                    "the second waits for it"
                );
            }
            let until = distrust.on_dial_failed(&peer, &expired, 0.5, now).unwrap();
            waits.push((until - now).as_secs());
            now = until;
        }
        assert_eq!(waits, [1, 1, 2, 4, 6, 10, 16, 26, 42, 68, 109, 120, 120]);
        distrust.on_dial_failed(&peer, &expired, 0.5, now);
        distrust.reset(&peer);
        assert_eq!(distrust.begin_dial(&peer, timeout, now), Ok(()));
    }

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn peer() -> SpiffeId {
        "spiffe://demo.example/node/n1".parse().unwrap()
    }

    #[test]
    fn peer_is_tcp_only_until_udp_works() {
        let paths = UdpReachability::default();
        let mut news = paths.subscribe();
        paths.on_quic_connected(address(1));
        assert!(!news.has_changed().unwrap(), "that UDP passes is no news");
        paths.on_tcp_connected(address(1), &peer());
        assert!(paths.is_tcp_only(address(1)) && !paths.is_tcp_only(address(2)));
        assert_eq!(**news.borrow_and_update(), TcpOnlyPeers::from([(address(1), peer())]));
        paths.on_tcp_connected(address(1), &peer());
        assert!(!news.has_changed().unwrap(), "it was known");
        paths.on_quic_connected(address(1));
        assert!(news.borrow_and_update().is_empty());
    }

    #[test]
    fn unused_address_is_forgotten() {
        let paths = UdpReachability::default();
        let mut news = paths.subscribe();
        (1..4).for_each(|port| paths.on_tcp_connected(address(port), &peer()));
        news.mark_unchanged();
        paths.retain(|at| at.port() < 9);
        assert!(!news.has_changed().unwrap());
        paths.retain(|at| at == address(2));
        assert_eq!(paths.tcp_only_peers().keys().copied().collect::<Vec<_>>(), [address(2)]);
        assert!(news.has_changed().unwrap());
    }

    #[test]
    fn number_of_peers_is_limited() {
        let paths = UdpReachability::default();
        (0..=u16::MAX).for_each(|port| paths.on_tcp_connected(address(port), &peer()));
        assert_eq!(paths.tcp_only_peers().len(), MAX_TCP_ONLY_PEERS);
    }
}
