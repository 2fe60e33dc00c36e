//! The deadline of a request, while its body is sent and its parent request ends.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use starling_balancing::Deadline;
use starling_telemetry::InheritedDeadline;

/// Time limits of a request.
pub(super) struct TimeLimits {
    /// Time limit, unless the client declares one.
    timeout: Duration,
    deadline: Deadline,
    /// Deadline of the parent request, for which this one is made.
    pub(super) inherited: Option<InheritedDeadline>,
    /// Time for the response head of each attempt: `backendRequest` of a rule.
    pub(super) attempt_timeout: Option<Duration>,
    /// When the body was sent in full. An undeclared timeout starts then.
    pub(super) sent_at: OnceLock<Instant>,
}

impl TimeLimits {
    pub(super) const fn new(
        timeout: Duration,
        deadline: Deadline,
        inherited: Option<InheritedDeadline>,
        attempt_timeout: Option<Duration>,
    ) -> Self {
        Self { timeout, deadline, inherited, attempt_timeout, sent_at: OnceLock::new() }
    }

    /// The current deadline. It changes when the body is sent, and when the parent request ends.
    pub(super) fn deadline(&self) -> Deadline {
        self.own_deadline().limited_to(self.inherited.as_ref().and_then(InheritedDeadline::enforced))
    }

    pub(super) fn own_deadline(&self) -> Deadline {
        self.sent_at.get().map_or(self.deadline, |sent_at| self.deadline.for_response(self.timeout, *sent_at))
    }

    /// The inherited deadline, while the end of its request can still change [`Self::deadline`].
    pub(super) fn running_parent(&self) -> Option<&InheritedDeadline> {
        self.inherited.as_ref().filter(|inherited| !inherited.has_parent_ended())
    }
}
