//! Why a session does not start, or ends.

use starling_connection::{CloseReason, ConnectError, StreamError};
use starling_identity::certificate::RefusedCertificate;
use starling_proto::ErrorCode;
use starling_proto::release::PREVIOUS_RELEASE;

/// Why a session does not start, or ends. No variant holds free text of the other mesh, except [`Self::Connect`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum LinkError {
    #[error("the name does not resolve")]
    Unresolved,
    #[error("{:.200}", .0.to_string().replace(char::is_control, " "))]
    Connect(#[from] ConnectError),
    #[error("the dialing mesh's MeshLink has another fingerprint than the dialed mesh")]
    WrongFingerprint,
    #[error("the other gateway has no valid MeshLink for this mesh")]
    NoCounterpart,
    #[error("the other gateway's certificate is refused: {:.200}", .0.to_string().replace(char::is_control, " "))]
    Untrusted(#[from] RefusedCertificate),
    #[error("{0} is not a gateway of the other mesh")]
    NotAGateway(String),
    #[error("the other mesh does not accept this node as a gateway")]
    Refused,
    #[error(
        "the other gateway runs a release before {PREVIOUS_RELEASE}; its owner must upgrade it to {PREVIOUS_RELEASE} or later"
    )]
    Outdated,
    #[error("the other gateway broke the protocol: {0}")]
    Protocol(&'static str),
    #[error("the link has too many connections")]
    TooManySessions,
    #[error("the other gateway does not respond")]
    Silent,
    #[error("the connection was closed")]
    Closed,
}

impl LinkError {
    /// Whether an owner's documents end the session, and not the network or a restart.
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(self, Self::NoCounterpart | Self::Untrusted(_) | Self::NotAGateway(_) | Self::Refused)
    }

    /// The code with which the connection is closed. The peer reads it with `from`.
    pub(crate) const fn code(&self) -> ErrorCode {
        match self {
            Self::WrongFingerprint => ErrorCode::NoRoute,
            Self::NoCounterpart => ErrorCode::NoSuchService,
            Self::Untrusted(_) | Self::NotAGateway(_) | Self::Outdated => ErrorCode::Denied,
            Self::Protocol(_) => ErrorCode::HopProtocol,
            Self::TooManySessions => ErrorCode::Overloaded,
            Self::Unresolved | Self::Connect(_) | Self::Refused | Self::Silent | Self::Closed => ErrorCode::Cancelled,
        }
    }
}

impl From<CloseReason> for LinkError {
    fn from(reason: CloseReason) -> Self {
        match reason {
            CloseReason::PeerClosed { code: Some(ErrorCode::NoRoute), .. } => Self::WrongFingerprint,
            CloseReason::PeerClosed { code: Some(ErrorCode::NoSuchService), .. } => Self::NoCounterpart,
            CloseReason::PeerClosed { code: Some(ErrorCode::Denied), .. } => Self::Refused,
            CloseReason::PeerClosed { code: Some(ErrorCode::Overloaded), .. } => Self::TooManySessions,
            CloseReason::TimedOut | CloseReason::LocallyClosed => Self::Silent,
            _ => Self::Closed,
        }
    }
}

impl From<StreamError> for LinkError {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::ConnectionLost(reason) => reason.into(),
            StreamError::MalformedStream(_) => Self::Protocol("a message is malformed or too large"),
            StreamError::Reset(_) | StreamError::Closed => Self::Closed,
        }
    }
}
