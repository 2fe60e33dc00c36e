//! Counters of bytes, and by label: error codes, authorization decisions and datagrams.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use starling_proto::{ErrorCode, labels};

use crate::ResponseTimer;

/// Bytes carried between a local connection and the mesh, readable while they are carried.
#[derive(Debug, Default)]
pub struct ByteCounts {
    /// From the local connection into the mesh.
    pub sent: AtomicU64,
    /// From the mesh to the local connection.
    pub received: AtomicU64,
    /// Measures the response times of a TCP connection.
    pub timer: ResponseTimer,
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

    /// The errors that have occurred, with their counts.
    pub(crate) fn met(&self) -> impl Iterator<Item = (ErrorCode, u64)> {
        occurred(ErrorCode::ALL, &self.0)
    }
}

labels! {
    /// The source of an authorization decision.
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

    /// The decisions that have occurred, with their counts.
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
    /// The reason why a datagram of a local program was dropped.
    pub enum DroppedDatagram {
        /// The queue of its flow is full.
        QueueFull = "queue-full",
        /// The number of flows reached `limits.flows`.
        TooManyFlows = "too-many-flows",
        /// The destination service is unreachable.
        NoService = "no-service",
    }
}
