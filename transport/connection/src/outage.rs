//! A connection during an outage. Its streams wait for the peer, as they would on a direct TCP connection. Suspension tells
//! their owners to move those that can go elsewhere.
//!
//! ```text
//! working -- no packets --> silent -- peer is down --> suspended -- no streams, or grace period over --> closed
//!    ^------- packets -------/----------------------------/
//! ```

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Time for which a peer's port must be closed before its process counts as gone. A firewall may reject packets while it reloads.
const MIN_CLOSED_TIME: Duration = Duration::from_secs(3);
/// Minimum duration of a port probe. A host sends one ICMP error a second, for which the probes compete with QUIC and gossip.
const PORT_PROBE_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(crate) struct OutageState {
    silent_since: Option<Instant>,
    is_suspended: bool,
    /// When the peer's port was first found closed in this silence.
    closed_since: Option<Instant>,
    is_peer_gone: bool,
}

impl OutageState {
    /// Begins or ends a silence. Either change clears the suspension and the results of port probes.
    pub(crate) fn set_silent(&mut self, is_silent: bool, now: Instant) {
        *self = Self { silent_since: is_silent.then_some(now), ..Self::default() };
    }

    pub(crate) fn silent_for(&self, now: Instant) -> Duration {
        self.silent_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Has no effect unless the connection is silent.
    pub(crate) const fn suspend(&mut self) {
        self.is_suspended = self.silent_since.is_some();
    }

    pub(crate) const fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Has no effect unless the connection is silent.
    pub(crate) fn on_port_closed(&mut self, now: Instant) {
        if self.silent_since.is_some() && now >= *self.closed_since.get_or_insert(now) + MIN_CLOSED_TIME {
            self.is_peer_gone = true;
            self.is_suspended = true;
        }
    }

    pub(crate) const fn is_peer_gone(&self) -> bool {
        self.is_peer_gone
    }
}

/// Whether the host of `peer` reports that no socket has this UDP port. quinn's sockets are not connected, so they get no ICMP errors.
pub(crate) async fn is_port_closed(local: IpAddr, peer: SocketAddr, rtt: Duration) -> bool {
    let probe = async {
        let socket = UdpSocket::bind((local, 0)).await?;
        socket.connect(peer).await?;
        // Too short for a QUIC packet, so a running node drops it.
        socket.send(&[0]).await?;
        socket.ready(Interest::ERROR).await?;
        socket.take_error()
    };

    let probing = tokio::time::timeout(PORT_PROBE_INTERVAL + 2 * rtt, probe);
    let (probed, ()) = tokio::join!(probing, tokio::time::sleep(PORT_PROBE_INTERVAL));
    matches!(probed, Ok(Ok(Some(error))) if error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_gone_once_its_port_has_been_closed_for_seconds_of_one_silence() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut outage = OutageState::default();

        outage.on_port_closed(at(0));
        outage.set_silent(true, at(1));
        outage.on_port_closed(at(3));
        outage.on_port_closed(at(5));
        assert!(!outage.is_peer_gone());

        outage.set_silent(false, at(5));
        outage.set_silent(true, at(6));
        outage.on_port_closed(at(7));
        assert!(!outage.is_peer_gone());

        outage.on_port_closed(at(10));
        assert!(outage.is_peer_gone() && outage.is_suspended());
    }
}
