//! The transport to an agent on another machine.

use async_trait::async_trait;
use tokio::io::DuplexStream;

/// Opens connections to the admin socket of an agent on another machine.
#[async_trait]
pub trait Tunnel: Send + Sync {
    /// Returns once the agent has accepted the connection. The tunnel has its own timeouts: a user may have to log in.
    async fn connect(&self) -> Result<DuplexStream, TunnelError>;

    /// Names the agent of the last connection. It changes when another agent takes its place.
    fn agent(&self) -> String;
}

/// Why a [`Tunnel`] reaches no agent.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct TunnelError {
    /// Determines the exit code of a command.
    pub kind: TunnelErrorKind,
    /// The cause.
    pub message: String,
    /// Suggested action.
    pub hint: String,
}

/// The class of a [`TunnelError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelErrorKind {
    /// A later attempt may succeed.
    Unreachable,
    /// The user's credentials are invalid, or lack a right.
    Denied,
    /// The agent that the user has named does not exist.
    NotFound,
    /// The settings are invalid, or the agent is too old.
    Failed,
}

impl TunnelErrorKind {
    /// An error of this kind.
    pub fn error(self, message: impl Into<String>, hint: impl Into<String>) -> TunnelError {
        TunnelError { kind: self, message: message.into(), hint: hint.into() }
    }
}
