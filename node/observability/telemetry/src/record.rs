use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::Method;
use serde::Serialize;
use starling_proto::{Endpoint, ErrorCode, Protocol, ServiceName, SpiffeId};
use starling_routes::BackendCounts;

use super::trace::Hop;

/// Methods with a label of their own; all others are `other`, to limit the number of series.
pub(crate) const METHODS: [&str; 10] =
    ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH", "other"];

/// The index of a method in [`METHODS`].
pub(crate) fn method_class(method: &Method) -> usize {
    match *method {
        Method::GET => 0,
        Method::HEAD => 1,
        Method::POST => 2,
        Method::PUT => 3,
        Method::DELETE => 4,
        Method::CONNECT => 5,
        Method::OPTIONS => 6,
        Method::TRACE => 7,
        Method::PATCH => 8,
        _ => METHODS.len() - 1,
    }
}

/// Direction of a request, seen from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// From a local application.
    Outbound,
    /// To a local application.
    Inbound,
}

impl Direction {
    /// Name in labels and logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Outbound => "outbound",
            Self::Inbound => "inbound",
        }
    }
}

/// The manner in which a response reached its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// As one piece, or not at all.
    Ordinary,
    /// The response began after this time, and went on for as long as either side liked.
    Stream(Duration),
    /// The client asked the server to delay the response until it has news.
    LongPoll,
    /// The client gave up waiting for the rest.
    Stalled,
}

/// Record of a finished request or TCP connection, the source of metrics, access log and traces.
#[derive(Debug, Clone)]
pub struct RequestRecord {
    /// Direction.
    pub direction: Direction,
    /// Application protocol.
    pub protocol: Protocol,
    /// Start time.
    pub at: SystemTime,
    /// Time until the end of the response.
    pub duration: Duration,
    /// The manner of the response, which decides whether `duration` counts as its latency.
    pub delivery: Delivery,
    /// Calling service; `None` if unknown, or the node itself.
    pub src: Option<ServiceName>,
    /// Called service.
    pub dst: ServiceName,
    /// The port of the service, as policies see it; 0 if unknown.
    pub port: u16,
    /// The client named one instance. Only the serving node records that.
    pub is_pinned: bool,
    /// Node that served the request; `None` if it reached none.
    pub endpoint: Option<SpiffeId>,
    /// The endpoint that this node has called.
    pub called: Option<Arc<Endpoint>>,
    /// The `version` label of the local instance that has received the request.
    pub version: Option<Arc<str>>,
    /// Peer that sent the request to this node.
    pub peer: Peer,
    /// Method; `None` for TCP.
    pub method: Option<Method>,
    /// Target in origin form, with the query; empty for TCP. Invalid UTF-8 is replaced.
    pub target: Bytes,
    /// Status of the response; 0 for TCP.
    pub status: u16,
    /// gRPC status.
    pub grpc_status: Option<u16>,
    /// Error of the mesh.
    pub error: Option<ErrorCode>,
    /// The rule that denied the request, or that would deny or allow it if it were enforced. Printable ASCII.
    pub policy: Option<Arc<str>>,
    /// The route and the backend that the request was sent to.
    pub backend: Option<Arc<BackendCounts>>,
    /// Bytes of request bodies, or received over TCP.
    pub bytes_in: u64,
    /// Bytes of response bodies, or sent over TCP.
    pub bytes_out: u64,
    /// Number of attempts; 0 if this node responded itself.
    pub attempts: u32,
    /// Trace context.
    pub trace: Option<Hop>,
}

impl RequestRecord {
    /// The target without its query, which may hold secrets.
    pub(crate) fn path(&self) -> &[u8] {
        let target: &[u8] = &self.target;
        memchr::memchr(b'?', target).map_or(target, |end| &target[..end])
    }

    /// The time that the client had to wait; `None` for connections and long polls.
    pub(crate) fn latency(&self) -> Option<Duration> {
        self.method.as_ref()?;
        match self.delivery {
            Delivery::Ordinary | Delivery::Stalled => Some(self.duration),
            Delivery::Stream(start) => Some(start),
            Delivery::LongPoll => None,
        }
    }

    /// A record without results.
    #[must_use]
    pub fn new(direction: Direction, protocol: Protocol, src: Option<ServiceName>, dst: ServiceName) -> Self {
        Self {
            direction,
            protocol,
            at: SystemTime::now(),
            duration: Duration::ZERO,
            delivery: Delivery::Ordinary,
            src,
            dst,
            port: 0,
            is_pinned: false,
            endpoint: None,
            called: None,
            version: None,
            peer: Peer::Unknown,
            method: None,
            target: Bytes::new(),
            status: 0,
            grpc_status: None,
            error: None,
            policy: None,
            backend: None,
            bytes_in: 0,
            bytes_out: 0,
            attempts: 0,
            trace: None,
        }
    }
}

/// Peer that sent a request to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// A local program.
    Local(SocketAddr),
    /// Another node, by its certificate.
    Node(SpiffeId),
    /// Unknown.
    Unknown,
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;

    /// A GET of `web` to `orders.shop` with status 200.
    pub(crate) fn record() -> RequestRecord {
        let src = "web".parse().ok();
        let dst = "orders.shop".parse().unwrap();
        RequestRecord {
            at: SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000),
            duration: Duration::from_nanos(1_234_400),
            endpoint: "spiffe://demo.example/node/node-2".parse().ok(),
            peer: Peer::Local(([127, 0, 0, 1], 40_000).into()),
            method: Some(Method::GET),
            target: "/cart".into(),
            status: 200,
            bytes_out: 42,
            attempts: 1,
            ..RequestRecord::new(Direction::Outbound, Protocol::Http, src, dst)
        }
    }
}
