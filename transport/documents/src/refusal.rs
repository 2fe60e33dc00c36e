//! The error of a refused change, worded for the administrator who made it.

use std::fmt::Display;

/// A refused change or file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The class of the cause.
    pub kind: RefusalKind,
    /// Names the document and the cause.
    pub message: String,
    /// The remedy; empty if there is none.
    pub hint: String,
}

/// The class of a [`Refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request is wrong in any state of the mesh.
    Invalid,
    /// The request names something that does not exist.
    NotFound,
    /// A safety check forbids the change in the current state.
    Denied,
    /// Any other cause.
    Failed,
}

impl Refusal {
    /// `hint` may be empty.
    pub fn new(kind: RefusalKind, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { kind, message: message.into(), hint: hint.into() }
    }

    pub(crate) fn failed(error: impl Display) -> Self {
        Self::new(RefusalKind::Failed, error.to_string(), "")
    }
}
