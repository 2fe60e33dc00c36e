//! The setting for requests that have no trace context.

use std::str::FromStr;

/// Label of an instance, and annotation of a pod, that overrides the [`TraceparentMode`] of the mesh.
pub const TRACEPARENT_LABEL: &str = "starling.mesh/traceparent";

crate::labels! {
    /// The `traceparent` header that a program receives if its client has sent no valid one.
    pub enum TraceparentMode {
        /// No header.
        Off = "off",
        /// A valid header, whose trace and sampling decision tracing libraries follow.
        Start = "start",
        /// A header with the forbidden version `ff`, which most tracing libraries ignore.
        Private = "private",
    }
}

/// The text names no [`TraceparentMode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("write \"off\", \"start\" or \"private\"")]
pub struct UnknownTraceparentMode;

impl FromStr for TraceparentMode {
    type Err = UnknownTraceparentMode;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL.iter().copied().find(|mode| mode.as_str() == text).ok_or(UnknownTraceparentMode)
    }
}
