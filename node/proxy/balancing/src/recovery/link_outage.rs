//! The wait of a call for a link to another mesh.
//!
//! The gateway refuses the call, and this node asks again. So the call can still move to another gateway or to a standby.

use std::time::Instant;

use starling_proto::ErrorCode;

use super::{
    AttemptFailure, FinalError, MeshView, OtherBackend, Recovery, Situation, State, Step, WaitFor, limits, pending,
};

impl Recovery {
    /// Whether the call may be sent again once the link has returned.
    pub(super) fn may_await_link(&self, failure: AttemptFailure<'_>, is_unsent: bool) -> bool {
        let may_repeat = failure.cause == ErrorCode::ConnectionLost.into()
            && failure.can_replay
            && self.call.kind.may_repeat()
            && self.allows_retries();
        self.awaits_outages() && (is_unsent || may_repeat)
    }

    pub(super) fn await_link(&mut self, at: &mut Situation<'_, impl MeshView>) -> Step {
        let pause = self.restart_pause.min(limits::MAX_LINK_PAUSE);
        self.restart_pause = pause * 2;

        // Without a failover left, a backend that can serve already is the one that the request has come from.
        let awaits_backend = self.call.failover.is_some() || at.mesh.other_backend() == OtherBackend::Unusable;
        self.enter(State::LinkOutage { retry_at: at.now + pause, awaits_backend }, at)
    }

    pub(super) fn poll_link(
        &mut self,
        retry_at: Instant,
        awaits_backend: bool,
        at: &mut Situation<'_, impl MeshView>,
    ) -> Step {
        if awaits_backend && at.mesh.other_backend() == OtherBackend::Usable {
            return Step::FailOver;
        }

        // The default deadline of a stream does not run in an outage. An outage must not delay the end of this node.
        let end = pending(self.call.started + at.mesh.outage_grace(), at.deadline, at.now);
        let Some(end) = end else { return Step::GiveUp(FinalError::LastFailure) };
        if at.mesh.is_stopping() {
            return Step::GiveUp(FinalError::LastFailure);
        }
        if at.now < retry_at {
            return Step::Wait(WaitFor::Outage, retry_at.min(end));
        }

        at.refresh();
        self.resumed = at.now;
        self.start_over(at)
    }
}
