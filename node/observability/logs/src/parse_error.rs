//! The error of an invalid log source, level, pattern or position.

use std::fmt;

use starling_proto::Finding;

/// Text that cannot be parsed. It is displayed with its hint, because clap and serde show nothing else.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParseError(Finding);

impl ParseError {
    pub(crate) fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self(Finding::error(message).with_hint(hint))
    }
}

impl From<ParseError> for Finding {
    fn from(error: ParseError) -> Self {
        error.0
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.0.message, self.0.hint)
    }
}

impl std::error::Error for ParseError {}
