//! Counters of bytes, and by label: error codes, authorization decisions, datagrams and rejected input of clients.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use starling_proto::{ErrorCode, labels};

/// Bytes carried between a local connection and the mesh, readable while they are carried.
#[derive(Debug, Default)]
pub struct ByteCounts {
    /// From the local connection into the mesh.
    pub sent: AtomicU64,
    /// From the mesh to the local connection.
    pub received: AtomicU64,
}

impl ByteCounts {
    /// Bytes of both directions.
    pub fn total(&self) -> u64 {
        self.sent.load(Relaxed) + self.received.load(Relaxed)
    }
}

/// A request body that counts what was read of it.
pub trait BytesRead: Send + Sync {
    /// Bytes read so far.
    fn bytes_read(&self) -> u64;
}

impl BytesRead for ByteCounts {
    fn bytes_read(&self) -> u64 {
        self.received.load(Relaxed)
    }
}

impl fmt::Debug for dyn BytesRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes read", self.bytes_read())
    }
}

/// The labels that have occurred, with their counts.
pub(crate) fn occurred<L: Copy>(labels: &[L], counts: &[AtomicU64]) -> impl Iterator<Item = (L, u64)> {
    let counts = counts.iter().map(|count| count.load(Relaxed));
    labels.iter().copied().zip(counts).filter(|(_, count)| *count > 0)
}

/// Number of errors by [`ErrorCode`], in the order of [`ErrorCode::ALL`].
#[derive(Debug, Default)]
pub(crate) struct ErrorCounts([AtomicU64; ErrorCode::ALL.len()]);

impl ErrorCounts {
    pub(crate) fn count(&self, code: ErrorCode) {
        if let Some(at) = ErrorCode::ALL.iter().position(|known| *known == code) {
            self.0[at].fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn met(&self) -> impl Iterator<Item = (ErrorCode, u64)> {
        occurred(ErrorCode::ALL, &self.0)
    }
}

labels! {
    /// What decided about a request.
    pub enum DecidedBy {
        /// A Deny rule.
        Deny = "deny",
        /// Allow documents.
        Allow = "allow",
        /// The default of the mesh.
        Default = "default",
    }
}

labels! {
    /// Result of an authorization.
    pub enum AuthorizationResult {
        /// Served.
        Allowed = "allowed",
        /// Refused.
        Denied = "denied",
        /// Served, and refused if the audited documents were enforced.
        WouldDeny = "would-deny",
        /// Refused, and served if the audited documents were enforced.
        WouldAllow = "would-allow",
    }
}

/// Decisions of authorization policies since the start.
#[derive(Debug, Default)]
pub struct AuthorizationCounts([[AtomicU64; AuthorizationResult::ALL.len()]; DecidedBy::ALL.len()]);

impl AuthorizationCounts {
    /// Counts a decision.
    pub fn count(&self, by: DecidedBy, result: AuthorizationResult) {
        self.0[by as usize][result as usize].fetch_add(1, Relaxed);
    }

    pub(crate) fn met(&self) -> impl Iterator<Item = (DecidedBy, AuthorizationResult, u64)> + '_ {
        let all = DecidedBy::ALL.iter().flat_map(|by| AuthorizationResult::ALL.iter().map(|result| (*by, *result)));
        all.map(|(by, result)| (by, result, self.0[by as usize][result as usize].load(Relaxed)))
            .filter(|(.., count)| *count > 0)
    }
}

labels! {
    /// Transport of a datagram between nodes.
    pub enum DatagramTransport {
        /// A QUIC datagram.
        Datagram = "datagram",
        /// The stream of its flow.
        Stream = "stream",
    }
}

labels! {
    /// Why a datagram of a local program was dropped.
    pub enum DroppedDatagram {
        /// The queue of its flow is full.
        QueueFull = "queue-full",
        /// The number of flows reached `limits.flows`.
        TooManyFlows = "too-many-flows",
        /// Its service is unreachable.
        NoService = "no-service",
    }
}

macro_rules! rejected {
    ($($(#[$doc:meta])* $name:ident = $word:literal, $code:ident, $detail:literal;)*) => {
        /// Why input of a client was rejected.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Rejected {
            $($(#[$doc])* $name,)*
        }

        impl Rejected {
            /// All reasons.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Stable name for metrics and logs.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }

            /// Error code for the client, if the protocol has one.
            #[must_use]
            pub const fn code(self) -> ErrorCode {
                match self { $(Self::$name => ErrorCode::$code,)* }
            }

            /// Description for users.
            #[must_use]
            pub const fn detail(self) -> &'static str {
                match self { $(Self::$name => $detail,)* }
            }
        }
    };
}

rejected! {
    /// A line ends without CR or LF, or contains a NUL.
    BareLineFeed = "bare-line-feed", BadRequest, "a line of the head ends without CR or LF, or holds a NUL (RFC 9112, section 2.2)";
    /// Invalid request line or headers.
    BadHead = "bad-head", BadRequest, "the head of the request is not HTTP/1.1";
    /// Neither HTTP/1.0 nor HTTP/1.1.
    BadVersion = "bad-version", BadRequest, "the version is neither HTTP/1.0 nor HTTP/1.1";
    /// The target's form does not match the method.
    BadTarget = "bad-target", BadRequest, "the target of the request is not of a form that its method allows (RFC 9112, section 3.2)";
    /// Missing, repeated or invalid Host.
    BadHost = "bad-host", BadRequest, "a request has exactly one Host, and it names a host (RFC 9112, section 3.2)";
    /// Invalid Content-Length.
    BadLength = "bad-length", BadRequest, "Content-Length is not a number (RFC 9110, section 8.6)";
    /// Repeated Content-Length.
    RepeatedLength = "repeated-length", BadRequest, "Content-Length stands more than once (RFC 9112, section 6.3)";
    /// Both Content-Length and Transfer-Encoding.
    LengthAndCoding = "length-and-coding", BadRequest, "Content-Length stands beside Transfer-Encoding (RFC 9112, section 6.1)";
    /// A transfer coding other than chunked.
    BadCoding = "bad-coding", BadRequest, "Transfer-Encoding is not just chunked (RFC 9112, section 6.1)";
    /// Invalid chunked encoding.
    BadBody = "bad-body", BadRequest, "the body is not chunked as RFC 9112, section 7.1, says";
    /// Headers over the limit.
    HeadTooLarge = "head-too-large", HeaderTooLarge, "the head of the request is larger than limits.header_bytes, or has more fields than limits.header_fields";
    /// The headers did not arrive in time.
    SlowHead = "slow-head", BadRequest, "the head of the request did not come within limits.header_timeout";
    /// The body stalled.
    SlowBody = "slow-body", BadRequest, "nothing came of the body of the request within limits.body_timeout";
    /// The client did not read the response.
    SlowReader = "slow-reader", Cancelled, "nothing of the answer was taken within limits.send_timeout";
    /// A silent connection made room for another one.
    Displaced = "displaced", Cancelled, "nothing came over the connection, and its place was needed";
    /// A violation of HTTP/2.
    Http2 = "http2", BadRequest, "the connection breaks the rules of HTTP/2";
    /// Excessive stream resets (CVE-2023-44487).
    RapidReset = "rapid-reset", BadRequest, "streams of HTTP/2 are opened and reset over and over";
    /// A failed TLS handshake.
    Tls = "tls", BadRequest, "the TLS handshake came to nothing";
    /// Frames that are more expensive for this node than for the sender: endless or huge headers, streams reset early
    /// by either side, tiny data frames.
    Http2Flood = "http2-flood", BadRequest, "frames of HTTP/2 that cost more than they carry, over and over";
    /// Not SOCKS 5.
    Socks = "socks", BadRequest, "the client does not speak SOCKS 5 (RFC 1928)";
    /// No route of the ingress matches.
    NoRoute = "no-route", NoRoute, "no route leads from this host and path to a service";
    /// Programs read the path in different ways, and the routes of the ingress differ for them.
    AmbiguousPath = "ambiguous-path", BadRequest, "programs read this path in different ways, which lead to different services";
    /// The proxy request names no service.
    NotAMeshName = "not-a-mesh-name", NotAMeshName, "the request names no service of the mesh";
    /// CONNECT on a port that leads to fixed services.
    Connect = "connect", BadRequest, "CONNECT is for proxy.http: this address leads to services by itself";
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.detail())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reasons_have_unique_names_and_numbers() {
        let words: BTreeSet<_> = Rejected::ALL.iter().map(|why| why.as_str()).collect();
        assert_eq!(words.len(), Rejected::ALL.len());
        for (at, why) in Rejected::ALL.iter().enumerate() {
            assert_eq!(*why as usize, at);
        }
    }
}
