//! Connections between nodes: QUIC with mutual TLS, and TLS over TCP where UDP is blocked. The only crate that depends
//! on quinn; no type of quinn is public.
//!
//! - [`Tls`]: identity of the node and trust in peers, shared by all worker threads
//! - [`Port`], [`Listener`]: one port, shared by the worker threads; [`Dialer`]: a port of each thread for outgoing
//!   connections
//! - [`Connection`]: an authenticated peer; [`SendHalf`] and [`RecvHalf`]: one request; [`DatagramSend`] and
//!   [`DatagramRecv`]: its unreliable part
//! - [`ConnectionPool`]: connections of one worker thread to its peers
//! - [`Admission`]: connection slots that no client can monopolize
//! - [`drain`]: graceful shutdown
//!
//! Each worker thread has a runtime of its own. Everything except [`Tls`] and [`Port`] belongs to one thread.

mod admission;
mod admitted_streams;
mod alpn;
mod backlog;
mod bulk_meter;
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
mod long_path;
mod moves;
mod mux;
mod outage;
mod port;
mod protocol;
#[cfg(feature = "raw")]
pub mod raw;
mod raw_connection;
mod reverse;
mod shared_port;
mod silence_detector;
mod socket;
mod stream;
mod stream_decoder;
mod tcp;
mod tls;
mod verifier;

pub use admission::{Activity, Admission, Place};
pub use alpn::Alpn;
pub use bulk_meter::{LossMeter, RateMeter};
pub use connection::{Connection, ConnectionCounts, OutstandingRequest, PoolTarget};
pub use connection_pool::{Companion, ConnectionPool};
pub use datagrams::{DatagramError, DatagramRecv, DatagramSend};
pub use dial_backoff::{CertificateBackoff, DialBackoff, TcpOnlyPeers, UdpReachability};
pub use dialer::{Dialer, DialerError};
pub use error::{CloseReason, ConnectError, StreamError};
pub use limits::Limits;
pub use link_faults::{Cuts, LinkFault, LinkFaults};
pub use listener::{Incoming, Listener, ListenerError};
pub use moves::{Move, Moves};
pub use port::{BindError, Port, ShardSocket};
pub use protocol::TransportProtocol;
pub use reverse::{RequestDial, ReverseDials};
pub use shared_port::SharedPort;
pub use stream::{RecvHalf, SendHalf, Sent};
pub use stream_decoder::{Frame, MalformedStream};
pub use tls::{Tls, TlsError};
pub use verifier::Expected;

/// Maximum number of bytes of a stream in one TLS record on connections over TCP.
pub const TLS_RECORD_PAYLOAD: usize = mux::MAX_PAYLOAD;
