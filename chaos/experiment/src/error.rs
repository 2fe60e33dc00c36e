//! The error of a run that has not passed.

use starling_config::without_secrets;

/// The reason why a run has not passed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RunError {
    /// The class of the cause.
    pub kind: RunErrorKind,
    /// May contain control characters from the output of commands.
    pub message: String,
    /// The remedy; empty if there is none.
    pub hint: String,
}

/// The class of a [`RunError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunErrorKind {
    /// The services have failed a check.
    Failed,
    /// The experiment could not be carried out, so it says nothing about the services.
    NotTested,
    /// A step or the whole run has exceeded its timeout.
    TimedOut,
    /// The signal with this name has ended the run.
    Interrupted(&'static str),
}

impl RunError {
    /// Removes secrets from the message, because reports include it.
    pub fn new(kind: RunErrorKind, message: impl AsRef<str>, hint: &str) -> Self {
        Self { kind, message: without_secrets(message.as_ref()), hint: hint.to_owned() }
    }

    pub(crate) fn not_tested(cause: impl std::fmt::Display) -> Self {
        Self::new(RunErrorKind::NotTested, format!("{cause:#}"), "")
    }

    pub(crate) fn ended_by(signal: &'static str) -> Self {
        Self::new(RunErrorKind::Interrupted(signal), format!("ended by {signal}"), "")
    }
}
