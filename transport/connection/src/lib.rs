//! Connections between nodes: QUIC with mutual TLS, and TLS over TCP where UDP is blocked. The only crate that depends
//! on quinn; no type of quinn is public.
//!
//! - [`Tls`]: identity of the node and trust in peers, shared by all worker threads
//! - [`Port`], [`Listener`]: one port, shared by the worker threads; [`Dialer`]: a port of each thread for outgoing
//!   connections
//! - [`Connection`]: an authenticated peer; [`SendHalf`] and [`RecvHalf`]: one request; [`DatagramSend`] and
//!   [`DatagramRecv`]: its unreliable part
//! - [`ConnectionPool`]: connections of one worker thread to its peers
//! - [`Admission`]: places for connections, of which no client can keep others out
//! - [`drain`]: graceful shutdown
//!
//! Each worker thread has a runtime of its own. Everything except [`Tls`] and [`Port`] belongs to one thread.

mod admission;
mod congestion;
mod connection;
mod connection_pool;
mod datagrams;
mod dial_backoff;
mod dialer;
pub mod drain;
pub mod edge;
mod error;
mod limits;
mod link_faults;
mod listener;
mod mux;
mod outage;
mod port;
#[cfg(feature = "raw")]
pub mod raw;
mod raw_connection;
mod reverse;
mod silence_detector;
mod socket;
mod stream;
mod tcp;
mod tls;

pub use admission::{Activity, Admission, Place};
pub use connection::{Connection, ConnectionCounts, OutstandingRequest, PoolTarget};
pub use connection_pool::ConnectionPool;
pub use datagrams::{DatagramError, DatagramRecv, DatagramSend};
pub use dial_backoff::{CertificateBackoff, DialBackoff, TcpOnlyPeers, UdpReachability};
pub use dialer::{Dialer, DialerError};
pub use error::{CloseReason, ConnectError, StreamError};
pub use limits::Limits;
pub use link_faults::{LinkFault, LinkFaults};
pub use listener::{Incoming, Listener, ListenerError};
pub use port::{BindError, Port, ShardSocket};
pub use raw_connection::TransportProtocol;
pub use reverse::{RequestDial, ReverseDials};
pub use stream::{Frame, MalformedStream, RecvHalf, SendHalf, Sent};
pub use tls::{Expected, Tls, TlsError};

/// Maximum payload of one TLS record on connections over TCP, in bytes.
pub const TLS_RECORD_PAYLOAD: usize = mux::MAX_PAYLOAD;

/// Purpose of a connection, negotiated by ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Alpn {
    /// Requests (`starling/1`).
    Data,
    /// Admission, join, catalog (`starling-control/1`).
    Control,
    /// Enrollment, the only purpose that needs no client certificate (`starling-enroll/1`).
    Enroll,
    /// Requests of the side that has accepted the connection (`starling-reverse/1`), see [`ReverseDials`].
    Reverse,
}

impl Alpn {
    pub(crate) const ALL: [Self; 4] = [Self::Data, Self::Control, Self::Enroll, Self::Reverse];

    pub(crate) fn bytes(self) -> Vec<u8> {
        match self {
            Self::Data => b"starling/1".to_vec(),
            Self::Control => b"starling-control/1".to_vec(),
            Self::Enroll => b"starling-enroll/1".to_vec(),
            Self::Reverse => b"starling-reverse/1".to_vec(),
        }
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|alpn| alpn.bytes() == bytes)
    }
}
