//! Limits of connections and listeners.

use std::sync::Arc;
use std::time::Duration;

use quinn::{IdleTimeout, TransportConfig, VarInt};

use crate::Alpn;
use crate::congestion::StreamCubicFactory;
use starling_proto::TransportMode;

/// Limits of a listener, a dialer and their connections.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum number of concurrent requests on a data connection; more wait in
    /// [`Connection::open`](crate::Connection::open).
    pub streams: u32,
    /// Flow-control window of a stream over TCP until its reader keeps up, in bytes. A client that asks for many responses
    /// and reads none costs this much for each.
    pub first_window: u32,
    /// Flow-control window of a stream in bytes. Over TCP it grows up to eightfold on long paths while the reader keeps
    /// up.
    pub stream_window: u32,
    /// Flow-control window of a response over QUIC in bytes; an eighth of it until its reader keeps up. Large responses use
    /// TCP.
    pub quic_response_window: u32,
    /// Flow-control window of a connection in bytes. 1.5 times the sum of all stream windows, since credit is returned
    /// in steps: stalled readers must not block other streams.
    pub connection_window: u32,
    /// Maximum number of unacknowledged bytes of a connection.
    pub send_window: u32,
    /// Maximum number of concurrent handshakes of a listener over QUIC; half as many over TCP. Above half of it, clients
    /// must first prove their address (QUIC Retry).
    pub handshakes: usize,
    /// Maximum number of connections of a listener.
    pub connections: usize,
    /// Maximum number of connections of one peer, with all listeners and dialers of this node. A peer opens two for each of
    /// its worker threads, or 17 on a long path, and up to 256 for large transfers.
    pub connections_each: usize,
    /// Time for which streams wait for a peer that is unreachable.
    pub outage_grace: Duration,
    /// Keep-alive interval of idle dialed connections.
    pub keep_alive: Duration,
    /// Protocols that connections may use.
    pub mode: TransportMode,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            streams: 1024,
            first_window: 64 << 10,
            stream_window: 1 << 20,
            quic_response_window: 640 << 10,
            connection_window: 1_536 << 20,
            send_window: 8 << 20,
            handshakes: 256,
            connections: 8 * starling_proto::MEMBER_LIMIT,
            connections_each: 2048,
            outage_grace: Duration::ZERO,
            keep_alive: Duration::from_secs(5),
            mode: TransportMode::Both,
        }
    }
}

/// Minimum idle timeout. A connection that is silent for this long is suspended.
pub(crate) const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of concurrent streams of each kind on a control connection.
const CONTROL_STREAMS: u32 = 64;
/// Maximum number of concurrent unidirectional streams on a data connection. They pause its tunnels.
const NOTICE_STREAMS: u32 = 8;
/// Maximum number of concurrent streams of a client without a certificate.
const ENROLL_STREAMS: u32 = 2;
/// Assumed round-trip time of a new connection. A lost first packet is retransmitted after three times this, early
/// enough for a connect timeout of one second (quinn's default of 333 ms is not).
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Buffer for datagrams in each direction, in bytes: about 200 full ones, like the default buffer of a UDP socket.
/// quinn adds 32 bytes for each.
const DATAGRAM_BUFFER: usize = 256 << 10;

impl Limits {
    /// Time without received packets after which a connection is closed; the peer's applies if it is shorter. The last packet
    /// may precede an outage by one keep-alive interval.
    pub(crate) fn idle_timeout(&self) -> Duration {
        MIN_IDLE_TIMEOUT.max(self.outage_grace + self.keep_alive)
    }

    /// The numbers of bidirectional and of unidirectional streams that the peer may open. `accepted`: the peer has dialed
    /// this node.
    pub(crate) fn remote_stream_counts(&self, alpn: Alpn, accepted: bool) -> (u32, u32) {
        match (alpn, accepted) {
            (Alpn::Data, true) | (Alpn::Reverse, false) | (Alpn::Link, _) => (self.streams, NOTICE_STREAMS),
            // The credit for one stream shows the dialer that its certificate was accepted.
            (Alpn::Reverse, true) => (1, NOTICE_STREAMS),
            (Alpn::Data, false) => (0, NOTICE_STREAMS),
            (Alpn::Enroll, false) => (0, 0),
            (Alpn::Control, _) => (CONTROL_STREAMS, CONTROL_STREAMS),
            (Alpn::Enroll, true) => (ENROLL_STREAMS, 0),
        }
    }

    /// [`Self::remote_stream_counts`] as QUIC integers.
    pub(crate) fn remote_streams(&self, alpn: Alpn, accepted: bool) -> (VarInt, VarInt) {
        let (bidi, uni) = self.remote_stream_counts(alpn, accepted);
        (bidi.into(), uni.into())
    }

    fn shared(&self) -> TransportConfig {
        let mut config = TransportConfig::default();
        let idle = u32::try_from(self.idle_timeout().as_millis()).unwrap_or(u32::MAX);
        config
            .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(idle))))
            .stream_receive_window(self.stream_window.into())
            .receive_window(self.connection_window.into())
            .send_window(self.send_window.into())
            .initial_rtt(INITIAL_RTT)
            .congestion_controller_factory(Arc::new(StreamCubicFactory))
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
            .datagram_send_buffer_size(DATAGRAM_BUFFER);
        config
    }

    /// For dialed connections.
    pub(crate) fn dialing(&self, alpn: Alpn) -> Arc<TransportConfig> {
        let mut config = self.shared();
        let (bidi, uni) = self.remote_streams(alpn, false);
        config
            .stream_receive_window(self.quic_response_window.into())
            .max_concurrent_bidi_streams(bidi)
            .max_concurrent_uni_streams(uni)
            .keep_alive_interval(Some(self.keep_alive));
        Arc::new(config)
    }

    /// For accepted connections: no stream before the peer is authenticated, see [`Listener`](crate::Listener).
    pub(crate) fn accepting(&self) -> Arc<TransportConfig> {
        let mut config = self.shared();
        config.max_concurrent_bidi_streams(0_u32.into()).max_concurrent_uni_streams(0_u32.into());
        Arc::new(config)
    }
}
