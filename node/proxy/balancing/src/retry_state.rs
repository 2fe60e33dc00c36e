use std::time::{Duration, Instant};

use rand::Rng;
use starling_proto::{Endpoint, EndpointKey, ErrorCode};

use crate::{Cluster, Deadline, FailureCause, NoRetryReason, RetryContext, RetryDecision, RetryPolicy};

/// Retry state of one request: the endpoints tried, and the number of attempts. Allocates only after a failure.
#[derive(Debug)]
pub struct RetryState {
    policy: RetryPolicy,
    attempt_number: u32,
    pause: Duration,
    tried: Vec<EndpointKey>,
}

/// A failed attempt, before any of its response was forwarded.
#[derive(Debug, Clone, Copy)]
pub struct FailedAttempt<'a> {
    /// The endpoint that was tried.
    pub endpoint: &'a EndpointKey,
    /// Why the attempt failed.
    pub cause: FailureCause,
    /// The request may be processed twice ([`RetryPolicy::may_run_twice`]).
    pub repeatable: bool,
    /// The request body is buffered completely and can be sent again.
    pub body_replayable: bool,
}

impl RetryState {
    /// State before the first attempt.
    #[must_use]
    pub const fn new(policy: RetryPolicy) -> Self {
        Self { policy, attempt_number: 0, pause: Duration::ZERO, tried: Vec::new() }
    }

    /// Retry policy of the request.
    #[must_use]
    pub const fn policy(&self) -> &RetryPolicy {
        &self.policy
    }

    /// Number of the current attempt; 0 is the first.
    #[must_use]
    pub const fn attempt_number(&self) -> u32 {
        self.attempt_number
    }

    /// Another attempt starts beside the one at `running`. It counts as a retry.
    pub(crate) fn on_parallel_attempt(&mut self, running: EndpointKey) {
        self.attempt_number += 1;
        self.tried.push(running);
    }

    /// Endpoints that must not be chosen again, for [`Cluster::pick`].
    #[must_use]
    pub fn excluded(&self) -> &[EndpointKey] {
        &self.tried
    }

    /// Lets the next attempt use the endpoints that have failed.
    pub(crate) fn exclude_none(&mut self) {
        self.tried.clear();
    }

    /// Is there another endpoint to try if the attempt at `endpoint` fails unprocessed?
    #[must_use]
    pub fn has_alternative(&self, endpoint: &EndpointKey, cluster: &Cluster) -> bool {
        self.has_alternative_within(self.policy.retries, endpoint, cluster)
    }

    fn has_alternative_within(&self, retries: u32, endpoint: &EndpointKey, cluster: &Cluster) -> bool {
        self.attempt_number < retries && self.untried(endpoint, cluster).next().is_some()
    }

    fn untried<'a>(&'a self, current: &'a EndpointKey, cluster: &'a Cluster) -> impl Iterator<Item = &'a Endpoint> {
        let candidates = cluster.candidates().map(|entry| &**entry.endpoint());
        candidates.filter(move |endpoint| endpoint.key != *current && !self.tried.contains(&endpoint.key))
    }

    /// Deadline of an attempt at `endpoint` ([`Cluster::attempt_deadline`]); `None`: no other endpoint could be tried,
    /// or the retry budget is exhausted.
    #[must_use]
    pub fn attempt_deadline(
        &self,
        endpoint: &EndpointKey,
        cluster: &Cluster,
        deadline: Deadline,
        default: Option<Duration>,
        now: Instant,
    ) -> Option<Instant> {
        let until = cluster.attempt_deadline(deadline, default, now)?;
        let may_retry = self.has_alternative(endpoint, cluster) && cluster.budget().remaining(now) > 0;
        may_retry.then_some(until)
    }

    /// Decides what follows a failed attempt. On [`RetryDecision::Retry`] the retry is counted, and the next
    /// [`Cluster::pick`] chooses an endpoint that was not tried, else any but the one that failed last, else the same.
    /// On [`RetryDecision::GiveUp`] the state is unchanged: after [`TryTimeout`](ErrorCode::TryTimeout) the attempt may
    /// continue and fail later.
    #[must_use]
    pub fn on_failure(
        &mut self,
        failure: FailedAttempt<'_>,
        cluster: &Cluster,
        deadline: Deadline,
        rng: &mut impl Rng,
        now: Instant,
    ) -> RetryDecision {
        let mut policy = self.policy;
        let was_refused = failure.cause == ErrorCode::UpstreamConnect.into();
        if was_refused && self.untried(failure.endpoint, cluster).any(Endpoint::is_healthy) {
            policy.retries += policy.spare_retries;
        }

        let attempt = RetryContext {
            number: self.attempt_number,
            cause: failure.cause,
            repeatable: failure.repeatable,
            body_replayable: failure.body_replayable,
            has_alternative: self.has_alternative_within(policy.retries, failure.endpoint, cluster),
            backoff: self.pause,
            // A response would take at least the minimum latency.
            remaining: deadline.remaining(now).saturating_sub(cluster.latency_min(now).unwrap_or_default()),
        };

        // The caller waits for the next primary instead.
        if !attempt.has_alternative
            && matches!(failure.cause, FailureCause::Error(error) if cluster.may_be_switchover(error))
        {
            return RetryDecision::GiveUp(NoRetryReason::NoOtherEndpoint);
        }

        // A demoted primary refuses all calls at once, which no budget would cover. Its program has had no work.
        let is_demoted = cluster.is_strict() && matches!(failure.cause, FailureCause::Error(ErrorCode::NotServedHere));
        let verdict = if is_demoted && failure.body_replayable {
            RetryDecision::Retry { after: Duration::ZERO, elsewhere: true }
        } else {
            policy.decide(&attempt, cluster.budget(), rng, now)
        };

        if let RetryDecision::Retry { after, elsewhere } = verdict {
            self.attempt_number += 1;
            self.pause = after;
            if !elsewhere {
                self.tried.clear();
            }
            // If all were tried, one that was slow before is better than the one that has just failed.
            if elsewhere || cluster.candidates().nth(1).is_some() {
                self.tried.push(failure.endpoint.clone());
            }
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cluster, epoch, rng};
    use crate::{MAX_BACKOFF, MIN_BACKOFF, Outcome};

    /// A request of which one attempt after the other fails: its state, and each decision with the endpoint that failed.
    fn fail<const N: usize>(
        cluster: &Cluster,
        policy: RetryPolicy,
        errors: [ErrorCode; N],
    ) -> (RetryState, [(RetryDecision, EndpointKey); N]) {
        let now = epoch();
        let mut tries = RetryState::new(policy);
        let failures = errors.map(|error| {
            let pick = cluster.pick(tries.excluded(), |_| false, &mut rng(7), now).unwrap();
            let key = pick.endpoint().key.clone();
            let failure =
                FailedAttempt { endpoint: &key, cause: error.into(), repeatable: true, body_replayable: true };
            let verdict = tries.on_failure(failure, cluster, Deadline::default_from(now), &mut rng(9), now);
            pick.finish(Outcome::from_error(error), now);
            (verdict, key)
        });
        (tries, failures)
    }

    #[test]
    fn request_to_a_silent_host_is_retried_elsewhere_at_once() {
        let policy = RetryPolicy::default().with_retries(1);
        let (tries, [(first, silent), (second, _)]) =
            fail(&cluster(3, epoch()), policy, [ErrorCode::ConnectionSilent; 2]);
        assert_eq!(first, RetryDecision::Retry { after: Duration::ZERO, elsewhere: true });
        assert_eq!(second, RetryDecision::GiveUp(NoRetryReason::AttemptsExhausted));
        assert_eq!((tries.attempt_number(), tries.excluded()), (1, &[silent][..]));
    }

    #[test]
    fn unprocessed_request_tries_three_endpoints_with_backoff() {
        let (_, [(first, a), (second, b), (third, c)]) =
            fail(&cluster(5, epoch()), RetryPolicy::default(), [ErrorCode::ConnectFailed; 3]);
        assert_eq!(first, RetryDecision::Retry { after: Duration::ZERO, elsewhere: true });
        assert!(
            matches!(second, RetryDecision::Retry { after, elsewhere: true } if (MIN_BACKOFF..=MAX_BACKOFF).contains(&after))
        );
        assert_eq!(third, RetryDecision::GiveUp(NoRetryReason::AttemptsExhausted));
        assert!(a != b && b != c && a != c);
    }

    #[test]
    fn request_passes_up_to_seven_crashed_programs_unless_the_user_has_set_its_retries() {
        let retries = |endpoints, policy| {
            let (_, failures) = fail(&cluster(endpoints, epoch()), policy, [ErrorCode::UpstreamConnect; 8]);
            failures.iter().take_while(|(decision, _)| matches!(decision, RetryDecision::Retry { .. })).count()
        };

        assert_eq!(retries(20, RetryPolicy::default()), 7);
        assert_eq!(retries(5, RetryPolicy::default()), 4);
        assert_eq!(retries(20, RetryPolicy::default().with_retries(2)), 2);
    }

    #[test]
    fn only_endpoint_is_retried_after_a_backoff() {
        let cluster = cluster(1, epoch());
        let fail = |error| fail(&cluster, RetryPolicy::default(), [error]);
        let (tries, [(verdict, _)]) = fail(ErrorCode::UpstreamConnect);
        assert!(matches!(verdict, RetryDecision::Retry { after, elsewhere: false } if after >= MIN_BACKOFF));
        assert!(tries.excluded().is_empty(), "it must be possible to choose it again");
        let (_, [(verdict, _)]) = fail(ErrorCode::ConnectionLost);
        assert!(matches!(verdict, RetryDecision::Retry { elsewhere: false, .. }), "another connection may serve");
        let (_, [(verdict, _)]) = fail(ErrorCode::ConnectionSilent);
        assert_eq!(verdict, RetryDecision::GiveUp(NoRetryReason::NoOtherEndpoint));
    }

    #[test]
    fn last_failed_endpoint_is_excluded_when_all_were_tried() {
        let errors = [ErrorCode::TryTimeout, ErrorCode::UpstreamConnect];
        let (tries, [(first, slow), (second, dead)]) = fail(&cluster(2, epoch()), RetryPolicy::default(), errors);
        assert_eq!(first, RetryDecision::Retry { after: Duration::ZERO, elsewhere: true });
        assert!(matches!(second, RetryDecision::Retry { elsewhere: false, .. }), "{second:?}");
        assert_ne!(slow, dead);
        assert_eq!(tries.excluded(), [dead], "the slow one may answer now");
    }

    #[test]
    fn requests_of_a_lost_host_move_beyond_the_budget_unless_the_user_has_set_it() {
        for (has_strict_budget, error, expected) in [
            (false, ErrorCode::ConnectionLost, 100),
            (true, ErrorCode::ConnectionLost, 10),
            (false, ErrorCode::Overloaded, 10),
        ] {
            let cluster = cluster(2, epoch());
            let policy = RetryPolicy { has_strict_budget, ..RetryPolicy::default() };
            let retries: u32 = (0..100).map(|_| fail(&cluster, policy, [error]).0.attempt_number()).sum();
            assert_eq!(retries, expected, "{error}");
        }
    }

    #[test]
    fn giving_up_leaves_the_state_unchanged() {
        let cluster = cluster(1, epoch());
        let (tries, [(verdict, _)]) = fail(&cluster, RetryPolicy::default(), [ErrorCode::TryTimeout]);
        assert_eq!(verdict, RetryDecision::GiveUp(NoRetryReason::NoOtherEndpoint));
        assert_eq!((tries.attempt_number(), tries.excluded().len()), (0, 0));
        assert_eq!(cluster.budget().remaining(epoch()), 10);
    }

    #[test]
    fn retry_that_would_miss_the_deadline_is_not_sent() {
        let now = epoch();
        let cluster = cluster(2, now);
        (0..60).for_each(|_| cluster.on_response(Duration::from_millis(600), now));
        for (left, retried) in [(700, true), (500, false)] {
            let mut tries = RetryState::new(RetryPolicy::default());
            let key = &cluster.entries()[0].endpoint().key;
            let failure =
                FailedAttempt { endpoint: key, cause: FailureCause::Response, repeatable: true, body_replayable: true };
            let deadline = Deadline::declared(Duration::from_millis(left), now);
            let verdict = tries.on_failure(failure, &cluster, deadline, &mut rng(9), now);
            assert_eq!(
                verdict != RetryDecision::GiveUp(NoRetryReason::DeadlineTooClose),
                retried,
                "{left} ms are left"
            );
        }
        assert_eq!(cluster.budget().remaining(now), 9);
    }

    #[test]
    fn attempt_has_a_deadline_only_with_an_alternative() {
        let now = epoch();
        let [one, two] = [1, 2].map(|n| cluster(n, now));
        let key = one.entries()[0].endpoint().key.clone();
        let until = |cluster| {
            RetryState::new(RetryPolicy::default()).attempt_deadline(
                &key,
                cluster,
                Deadline::default_from(now),
                Some(Duration::from_secs(2)),
                now,
            )
        };
        assert_eq!([until(&one), until(&two)], [None, Some(now + Duration::from_secs(2))]);
        while two.budget().withdraw(now) {}
        assert_eq!(until(&two), None, "the budget is spent");
    }

    #[test]
    fn alternative_needs_another_endpoint_and_attempt() {
        let now = epoch();
        let [one, two] = [1, 2].map(|n| cluster(n, now));
        let key = one.entries()[0].endpoint().key.clone();
        assert!(!RetryState::new(RetryPolicy::default()).has_alternative(&key, &one));
        assert!(RetryState::new(RetryPolicy::default()).has_alternative(&key, &two));
        let mut last = RetryState::new(RetryPolicy::default().with_retries(1));
        assert!(last.has_alternative(&key, &cluster(3, now)));
        last.on_parallel_attempt(key.clone());
        assert!(!last.has_alternative(&key, &cluster(3, now)), "it has no other try");
    }
}
