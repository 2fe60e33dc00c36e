//! Counters of the requests that a rule sends to a backend or a mirror.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Result of a request at a backend or a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteResult {
    /// A response that is no failure.
    Success,
    /// An error of the mesh, a status of 500 or above, or a gRPC status of the server's fault.
    Failure,
    /// The backend failed, and another one got the request.
    Failover,
    /// The copy for a mirror was not sent.
    Dropped,
}

impl RouteResult {
    /// All results.
    pub const ALL: [Self; 4] = [Self::Success, Self::Failure, Self::Failover, Self::Dropped];

    /// Value of the label `result`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Failure => "failure",
            Self::Failover => "failover",
            Self::Dropped => "dropped",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counters([AtomicU64; RouteResult::ALL.len()]);

impl Counters {
    pub(crate) fn get(&self, result: RouteResult) -> u64 {
        self.0[result as usize].load(Relaxed)
    }
}

/// Names and counters of one backend of one rule. The names need no escapes in JSON.
#[derive(Debug)]
pub struct BackendCounts {
    /// Namespace and name of the route.
    pub route: Arc<str>,
    /// Empty for responses that the rule makes itself.
    pub backend: String,
    own: Counters,
    /// Of all rules of the route, and of its earlier versions.
    total: Arc<Counters>,
}

impl BackendCounts {
    pub(crate) fn new(route: Arc<str>, backend: String, total: Arc<Counters>) -> Self {
        Self { route, backend, own: Counters::default(), total }
    }

    /// Counts a request.
    pub fn add(&self, result: RouteResult) {
        for counters in [&self.own, &self.total] {
            counters.0[result as usize].fetch_add(1, Relaxed);
        }
    }

    /// Requests with this result since the last change of the route.
    #[must_use]
    pub fn get(&self, result: RouteResult) -> u64 {
        self.own.get(result)
    }
}
