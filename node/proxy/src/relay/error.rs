//! Why a relay failed.

use std::io;

use starling_connection::{CloseReason, StreamError};
use starling_http::Failure;
use starling_proto::ErrorCode;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RelayError {
    /// Reading from the local connection failed.
    #[error("local connection: {0}")]
    Read(io::Error),
    /// Writing to the local connection failed. The connection may still have bytes to read.
    #[error("local connection: {0}")]
    Write(io::Error),
    /// The hop stream failed.
    #[error("hop stream: {0}")]
    Hop(#[from] StreamError),
    /// The node has reached its drain timeout.
    #[error("this node stops")]
    Stopping,
    /// The pause took too long, or needed too much memory.
    #[error("the connection could not be paused for the restart of an agent")]
    NotPaused,
}

impl RelayError {
    /// Code for the access log.
    #[must_use]
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::Read(_) | Self::Write(_) if self.is_link_lost() => ErrorCode::ConnectionLost,
            Self::Read(_) | Self::Write(_) => ErrorCode::Cancelled,
            Self::Hop(error) => error.code(),
            Self::Stopping | Self::NotPaused => ErrorCode::Draining,
        }
    }

    /// Whether the node at the other end has stopped in an orderly way.
    pub(super) const fn is_stop_of_peer(&self) -> bool {
        matches!(
            self,
            Self::Hop(StreamError::ConnectionLost(CloseReason::PeerClosed { code: Some(ErrorCode::Draining), .. }))
        )
    }

    /// Whether the local connection is a stream across a link, and has lost its session.
    fn is_link_lost(&self) -> bool {
        let (Self::Read(error) | Self::Write(error)) = self else { return false };
        matches!(error.get_ref().and_then(|inner| inner.downcast_ref()), Some(StreamError::ConnectionLost(_)))
    }
}

impl From<RelayError> for Failure {
    fn from(error: RelayError) -> Self {
        Self { is_link_down: error.is_link_lost(), ..Self::new(error.code(), error.to_string()) }
    }
}
