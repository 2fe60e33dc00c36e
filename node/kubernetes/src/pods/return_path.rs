//! The return path of a pod's responses, for connections that have the caller's address (decision 76).

use std::io;

use starling_host::capture::{Redirects, ReturnRoute};

/// The state of a pod's [`ReturnRoute`] and of its rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReturnPath {
    Pending,
    Ready,
    /// The pod sees the address of its node. The text says why.
    Failed(String),
}

impl ReturnPath {
    /// Ready if the previous agent has left everything in place. Call it on a thread in the pod's network namespace.
    pub(super) fn inherited() -> Self {
        if Redirects::verify().is_ok() && ReturnRoute::install().unwrap_or(false) { Self::Ready } else { Self::Pending }
    }

    /// Call it on a thread in the pod's network namespace, once the pod has its rules.
    pub(super) fn install() -> Self {
        let failed = |error: io::Error| {
            Self::Failed(format!("it sees its node as the source of calls: policy routing: {error}"))
        };
        ReturnRoute::install().map_or_else(failed, |_| Self::Ready)
    }

    pub(super) const fn problem(&self) -> Option<&String> {
        if let Self::Failed(problem) = self { Some(problem) } else { None }
    }
}
