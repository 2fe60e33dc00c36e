//! Errors of log sources and patterns.

use std::fmt;

/// An invalid or unreadable log source, or an invalid pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogProblem {
    /// The cause.
    pub text: String,
    /// The remedy.
    pub hint: String,
}

impl LogProblem {
    pub(crate) fn new(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { text: text.into(), hint: hint.into() }
    }
}

impl fmt::Display for LogProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.text, self.hint)
    }
}

impl std::error::Error for LogProblem {}
