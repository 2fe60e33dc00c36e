//! Errors of dials, connections and streams, the same for QUIC and TCP.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::{ConnectionError, TransportErrorCode};
use starling_identity::certificate::RefusedCertificate;
use starling_proto::error_code::Processed;
use starling_proto::{ErrorCode, SpiffeId};

use crate::stream_decoder::MalformedStream;
use crate::verifier::RefusedPeer;

/// The alert `certificate_revoked` (RFC 8446, section 6.2).
const CERTIFICATE_REVOKED: u8 = 44;

/// Why a connection could not be made. Nothing was sent to any application.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// No response in time: the host is down or partitioned, or nothing listens there.
    #[error("no answer within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// This node refused the peer's certificate.
    #[error("the peer's certificate is refused: {0}")]
    Untrusted(RefusedCertificate),
    /// Another node of this mesh responded.
    #[error("'{found}' answers there, not '{expected}'")]
    WrongPeer {
        /// Expected peer.
        expected: SpiffeId,
        /// Peer that responded.
        found: SpiffeId,
    },
    /// The peer refused the connection; its message.
    #[error("refused by the peer: {0}")]
    Refused(String),
    /// The peer refused this node's certificate.
    #[error("refused by the peer: {0}")]
    CertificateRefused(String),
    /// The peer refused this node's certificate because its key is revoked.
    #[error("an administrator has revoked the key of this node")]
    Revoked,
    /// The peer accepts no new connections: it is draining or at its limit.
    #[error("the peer takes no new connections now")]
    Busy,
    /// The handshake failed for another reason.
    #[error("the handshake failed: {0}")]
    Handshake(String),
    /// This host cannot dial the address.
    #[error("cannot dial {address}: {reason}")]
    Address {
        /// Dialed address.
        address: SocketAddr,
        /// Error of the system.
        reason: String,
    },
    /// The dialer is closed.
    #[error("this node stops")]
    Closed,
}

impl ConnectError {
    /// Error code for the user.
    #[must_use]
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Timeout(_) => ErrorCode::ConnectTimeout,
            Self::Revoked => ErrorCode::Revoked,
            _ => ErrorCode::ConnectFailed,
        }
    }

    /// Does the error persist until a certificate is renewed?
    pub(crate) const fn is_lasting(&self) -> bool {
        matches!(self, Self::Untrusted(_) | Self::CertificateRefused(_) | Self::Revoked)
    }

    pub(crate) fn refused(refused: RefusedPeer) -> Self {
        match refused {
            RefusedPeer::Certificate(refused) => Self::Untrusted(refused),
            RefusedPeer::Name { expected, found } => Self::WrongPeer { expected, found },
        }
    }

    pub(crate) fn at_start(error: quinn::ConnectError, address: SocketAddr) -> Self {
        match error {
            quinn::ConnectError::EndpointStopping => Self::Closed,
            other => Self::Address { address, reason: other.to_string() },
        }
    }

    pub(crate) fn in_handshake(error: ConnectionError, timeout: Duration) -> Self {
        match error {
            ConnectionError::TimedOut => Self::Timeout(timeout),
            ConnectionError::ConnectionClosed(close) => {
                // A listener that is too slow for a handshake drops it, which quinn sends as an application error.
                if matches!(
                    close.error_code,
                    TransportErrorCode::CONNECTION_REFUSED | TransportErrorCode::APPLICATION_ERROR
                ) {
                    return Self::Busy;
                }

                let message = String::from_utf8_lossy(&close.reason).into_owned();
                let message = if message.is_empty() { close.error_code.to_string() } else { message };

                // TLS alerts are 0x100 plus the alert (RFC 9001, section 4.8).
                let alert = u64::from(close.error_code).checked_sub(0x100).and_then(|code| u8::try_from(code).ok());
                if alert == Some(CERTIFICATE_REVOKED) {
                    Self::Revoked
                } else if alert.is_some_and(is_of_certificate) {
                    Self::CertificateRefused(message)
                } else {
                    Self::Refused(message)
                }
            }
            ConnectionError::ApplicationClosed(close) if is_busy(code(close.error_code.into_inner())) => Self::Busy,
            ConnectionError::ApplicationClosed(close) => {
                Self::Refused(String::from_utf8_lossy(&close.reason).into_owned())
            }
            ConnectionError::LocallyClosed => Self::Closed,
            other => Self::Handshake(other.to_string()),
        }
    }
}

/// Whether this is an alert about a certificate (RFC 8446, section 6.2). Includes `access_denied` and `certificate_required`.
pub(crate) const fn is_of_certificate(alert: u8) -> bool {
    matches!(alert, 42..=46 | 48 | 49 | 116)
}

/// Why a connection is closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// Idle timeout.
    #[error("nothing was heard for the idle timeout")]
    TimedOut,
    /// The peer is down or unreachable. The connection stays open for the streams that cannot move.
    #[error("the peer is unreachable")]
    Suspended,
    /// The peer's host reports that its port is closed.
    #[error("the agent of the peer has ended")]
    PeerGone,
    /// The peer does not know the connection, because it restarted.
    #[error("the peer restarted")]
    PeerRestarted,
    /// The peer closed it.
    #[error("closed by the peer{}{reason}", if .reason.is_empty() { "" } else { ": " })]
    PeerClosed {
        /// Error code, if known.
        code: Option<ErrorCode>,
        /// Message of the peer; may be empty.
        reason: String,
    },
    /// This node closed it.
    #[error("closed here")]
    LocallyClosed,
    /// Error of QUIC or TLS.
    #[error("{0}")]
    Protocol(String),
}

impl From<ConnectionError> for CloseReason {
    fn from(error: ConnectionError) -> Self {
        match error {
            ConnectionError::TimedOut => Self::TimedOut,
            ConnectionError::Reset => Self::PeerRestarted,
            ConnectionError::LocallyClosed => Self::LocallyClosed,
            ConnectionError::ApplicationClosed(close) => Self::PeerClosed {
                code: ErrorCode::from_number(close.error_code.into_inner()),
                reason: String::from_utf8_lossy(&close.reason).into_owned(),
            },
            ConnectionError::ConnectionClosed(close) => {
                Self::PeerClosed { code: None, reason: String::from_utf8_lossy(&close.reason).into_owned() }
            }
            other => Self::Protocol(other.to_string()),
        }
    }
}

/// Why a stream ended early.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The peer aborted it.
    #[error("reset by the peer: {0}")]
    Reset(ErrorCode),
    /// The connection was closed.
    #[error("connection lost: {0}")]
    ConnectionLost(#[from] CloseReason),
    /// The peer sent invalid data.
    #[error("the peer broke the hop's format: {0}")]
    MalformedStream(#[from] MalformedStream),
    /// This half was finished, reset or stopped before.
    #[error("this half of the stream is closed")]
    Closed,
}

impl StreamError {
    /// Error code for the user.
    #[must_use]
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Reset(code) => *code,
            Self::ConnectionLost(_) => ErrorCode::ConnectionLost,
            Self::MalformedStream(_) => ErrorCode::HopProtocol,
            Self::Closed => ErrorCode::Internal,
        }
    }

    /// May the application have received the request, given that its header message was sent?
    #[must_use]
    pub const fn processed(&self) -> Processed {
        self.code().processed()
    }
}

/// Whether a peer that closes a handshake with this code may accept the next one.
pub(crate) const fn is_busy(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Overloaded | ErrorCode::Draining)
}

/// Error code for the number of a stream reset.
pub(crate) fn code(number: u64) -> ErrorCode {
    match number {
        // The stream was dropped without a code.
        0 => ErrorCode::Cancelled,
        other => ErrorCode::from_number(other).unwrap_or(ErrorCode::HopProtocol),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_that_a_busy_peer_drops_is_no_refusal() {
        let error_code = TransportErrorCode::APPLICATION_ERROR;
        let close = quinn::ConnectionClose { error_code, frame_type: None, reason: bytes::Bytes::new() };
        let error = ConnectError::in_handshake(ConnectionError::ConnectionClosed(close), Duration::ZERO);
        assert_eq!(error, ConnectError::Busy);
    }

    #[test]
    fn peer_that_stops_during_the_handshake_is_no_refusal() {
        let close = quinn::ApplicationClose { error_code: ErrorCode::Draining.number().into(), reason: "".into() };
        let error = ConnectError::in_handshake(ConnectionError::ApplicationClosed(close), Duration::ZERO);
        assert_eq!(error, ConnectError::Busy);
    }
}
