//! A request under a finished split waits for a preferred version that may just restart, before a demoted one gets it.

use std::time::Instant;

use starling_balancing::recovery::limits;
use starling_http::RequestHead;
use starling_proto::departure::RETURN_TIMEOUT;
use starling_proto::{Endpoint, ErrorCode};
use starling_routes::Choice;

use super::RoutedRequest;

impl RoutedRequest<'_> {
    /// Returns the backend for a request that would go to the demoted versions, once the wait for the others is over.
    pub(super) async fn wait_for_preferred(&self, mut choice: Choice, head: &RequestHead) -> Choice {
        let discovery = &self.call.context.state.discovery;
        let parent = &self.call.to.service;
        let is_preferred = |endpoint: &Endpoint| !self.rule.demotes(parent, endpoint.deployment());

        let mut services = discovery.subscribe();
        loop {
            choice = self.choose(head, None).unwrap_or(choice);
            let until = self.limit_wait(discovery.return_deadline_of(parent, is_preferred), head);
            if !self.rule.is_demoted(&choice) || Instant::now() >= until {
                return choice;
            }
            let _ = tokio::time::timeout_at(until.into(), services.changed()).await;
        }
    }

    /// Replaces `preferred`, the last resort of a request that has failed there with `error`, if those programs have stopped.
    ///
    /// Gossip reports a stop only a moment later, and never for a program without a health check.
    pub(super) async fn choose_after_refusal(
        &self,
        preferred: &Choice,
        error: Option<ErrorCode>,
        head: &RequestHead,
    ) -> Option<Choice> {
        let is_refused = matches!(error?, ErrorCode::UpstreamConnect | ErrorCode::NotServedHere | ErrorCode::Draining);
        let is_restarting = preferred.cluster.entries().iter().any(|entry| entry.endpoint().is_restarting());
        if !is_refused || is_restarting || !preferred.is_last_resort || self.rule.is_demoted(preferred) {
            return None;
        }

        let discovery = &self.call.context.state.discovery;
        let now = Instant::now();
        let is_unreachable =
            |endpoint: &Endpoint| self.call.context.pool.status(&endpoint.spiffe, now).is_unreachable();
        let demoted = self.rule.choose_demoted(&preferred.cluster, &discovery.clusters.load(), is_unreachable, now)?;

        let until = self.limit_wait(self.rule.on_refusal(now)? + RETURN_TIMEOUT, head);
        if now >= until {
            return Some(demoted);
        }

        tokio::time::sleep_until(until.min(now + limits::RECHECK_INTERVAL).into()).await;
        self.choose(head, None).ok()
    }

    /// Leaves half of the request's time for its attempts.
    fn limit_wait(&self, until: Instant, head: &RequestHead) -> Instant {
        let started = self.call.started;
        self.deadline(head)
            .map_or(until, |deadline| until.min(started + deadline.saturating_duration_since(started) / 2))
    }
}
