//! The transport to an agent on another machine.

pub mod relay;
pub(crate) mod ssh;

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use tokio::io::DuplexStream;

/// Opens connections to the admin socket of an agent on another machine.
#[async_trait]
pub trait Tunnel: Send + Sync {
    /// Returns once the agent has accepted the connection. The tunnel has its own timeouts: a user may have to log in.
    async fn connect(&self) -> Result<DuplexStream, TunnelError>;

    /// Names the agent of the last connection. It changes when another agent takes its place.
    fn agent(&self) -> String;
}

/// One run of a [`relay`] beside an agent.
#[async_trait]
pub trait Session: Send + Sync + 'static {
    /// A connection to the admin socket.
    async fn connect(&self) -> Result<DuplexStream, TunnelError>;

    /// Whether a new session must take its place.
    fn is_lost(&self) -> bool;
}

type Opening<S> = BoxFuture<'static, Result<Arc<S>, TunnelError>>;

/// The session of a tunnel. It is opened on first use, and again after its loss.
pub struct SharedSession<S> {
    open: Box<dyn Fn() -> Opening<S> + Send + Sync>,
    /// Concurrent requests share one attempt and its session.
    attempt: Mutex<Option<Shared<Opening<S>>>>,
}

impl<S: Session> SharedSession<S> {
    /// Opens nothing yet.
    pub fn new(open: impl Fn() -> Opening<S> + Send + Sync + 'static) -> Self {
        Self { open: Box::new(open), attempt: Mutex::default() }
    }

    /// The session in use, or a new one.
    pub fn get(&self) -> Shared<Opening<S>> {
        let mut current = self.attempt.lock();
        if let Some(attempt) = &*current
            && attempt.peek().is_none_or(|result| result.as_ref().is_ok_and(|session| !session.is_lost()))
        {
            return attempt.clone();
        }

        // The attempt continues if a request with a short deadline gives up.
        let attempt = (self.open)().shared();
        tokio::spawn(attempt.clone());
        current.insert(attempt).clone()
    }

    /// Tries a second session if the first one turns out to be lost.
    pub async fn connect(&self) -> Result<DuplexStream, TunnelError> {
        // A task of its own notices a silent relay even if all requests give up before the timeout.
        let session = self.get().await?;
        match tokio::spawn(async move { session.connect().await }).await {
            Ok(Ok(stream)) => Ok(stream),
            _ => self.get().await?.connect().await,
        }
    }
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
