//! The endpoints of a cluster that may get calls although their health check fails.

use starling_proto::ErrorCode;

use super::Cluster;
use crate::Entry;

impl Cluster {
    /// Whether health checks are binding: an endpoint has a strict one, and the call is not pinned.
    #[inline]
    #[must_use]
    pub const fn is_strict(&self) -> bool {
        self.has_strict_endpoint && !self.is_pinned()
    }

    /// The endpoints that [`Self::pick`] may choose, if only as a last resort.
    pub fn candidates(&self) -> impl Iterator<Item = &Entry> {
        let (ready, others) = self.entries.split_at(self.ready);
        ready.iter().chain(others.iter().filter(|entry| self.is_candidate(entry)))
    }

    /// Whether `pick` may choose this entry, if only as a last resort. An unhealthy endpoint of a strict service never
    /// qualifies.
    ///
    /// A program that fails an active check may be a replica, so it qualifies only if no endpoint is ready. A program
    /// that only refused connections is harmless to try.
    pub(crate) fn is_candidate(&self, entry: &Entry) -> bool {
        let endpoint = entry.endpoint();
        if entry.is_ready() || endpoint.is_healthy() {
            return true;
        }

        let fails_active_check = endpoint.check != 0 || endpoint.responds();
        !self.is_strict() && (self.ready == 0 || !fails_active_check)
    }

    /// Whether an attempt may have failed because another endpoint takes over. The call was not processed then.
    #[must_use]
    pub const fn may_be_switchover(&self, error: ErrorCode) -> bool {
        self.is_strict()
            && matches!(
                error,
                ErrorCode::NotServedHere
                    | ErrorCode::UpstreamConnect
                    | ErrorCode::Draining
                    | ErrorCode::ConnectFailed
                    | ErrorCode::ConnectTimeout
            )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_proto::Endpoint;

    use super::*;
    use crate::testing::{chosen, cluster_of, endpoint, epoch, node, rng, service};
    use crate::{
        Clusters, Deadline, FailedAttempt, FailureCause, PickError, Reachability, RetryDecision, RetryPolicy,
        RetryState,
    };

    /// An endpoint whose program responds to its check.
    fn checked(n: u8, healthy: bool) -> Endpoint {
        let label = (!healthy).then_some((starling_proto::CHECK_FAILS_LABEL, "true"));
        Endpoint {
            status: starling_proto::EndpointStatus::READY.with_health(healthy),
            check: 1,
            labels: label.into_iter().collect(),
            ..endpoint("orders", n)
        }
    }

    fn strict(n: u8, healthy: bool) -> Endpoint {
        Endpoint {
            status: starling_proto::EndpointStatus::READY.with_health(healthy).with_strict(true),
            ..checked(n, healthy)
        }
    }

    /// The picks of three endpoints that have changed after a minute.
    fn picks_after_change(before: impl Fn(u8) -> Endpoint, after: impl Fn(u8) -> Endpoint) -> Vec<usize> {
        let start = epoch();
        let later = start + Duration::from_mins(1);
        let clusters = Clusters::new(start)
            .rebuild(&[(service("orders"), (1..=3).map(before).collect())].into(), start)
            .rebuild(&[(service("orders"), (1..=3).map(after).collect())].into(), later);
        chosen(clusters.cluster(&service("orders")).unwrap(), 100, later)
    }

    #[test]
    fn leader_check_that_is_added_or_changed_later_is_followed() {
        for check in [0, 2] {
            let picks = picks_after_change(|n| Endpoint { check, ..checked(n, true) }, |n| checked(n, n == 1));
            assert_eq!(picks, [100, 0, 0]);
        }
    }

    #[test]
    fn strict_checks_are_followed_however_few_pass() {
        assert_eq!(picks_after_change(|n| strict(n, true), |n| strict(n, n == 1)), [100, 0, 0]);

        let now = epoch();
        let cluster = cluster_of(vec![strict(1, false), checked(2, false)], now);
        assert_eq!(cluster.pick(&[], |_| false, &mut rng(1), now).unwrap_err(), PickError::NoneHealthy);
    }

    #[test]
    fn retry_stays_at_the_leader() {
        let now = epoch();
        let cluster = cluster_of((1..=3).map(|n| checked(n, n == 1)).collect(), now);
        let leader = endpoint("orders", 1).key;
        let failed =
            FailedAttempt { endpoint: &leader, cause: FailureCause::Response, repeatable: true, body_replayable: true };

        let mut state = RetryState::new(RetryPolicy::default());
        let decision = state.on_failure(failed, &cluster, Deadline::default_from(now), &mut rng(1), now);
        assert!(matches!(decision, RetryDecision::Retry { elsewhere: false, .. }));
        assert_eq!(node(cluster.pick(state.excluded(), |_| false, &mut rng(1), now).unwrap().endpoint()), 1);

        let hedge = cluster.pick(&[leader], |_| false, &mut rng(1), now);
        assert_eq!(hedge.unwrap_err(), PickError::AllTried);
    }

    #[test]
    fn handshake_yields_only_to_a_healthy_endpoint_of_the_same_tier() {
        let now = epoch();
        let standby = Endpoint { tier: 1, ..checked(2, true) };

        for (first, second, expected) in [
            (Reachability::Connecting, checked(2, false), 1),
            (Reachability::Connecting, standby.clone(), 1),
            (Reachability::Connecting, checked(2, true), 2),
            (Reachability::Unreachable, checked(2, false), 1),
            (Reachability::Unreachable, standby, 2),
        ] {
            let cluster = cluster_of(vec![checked(1, true), second], now);
            let reachability = |endpoint: &Endpoint| if node(endpoint) == 1 { first } else { Reachability::Reachable };
            assert_eq!(node(cluster.pick(&[], reachability, &mut rng(1), now).unwrap().endpoint()), expected);
        }
    }

    #[test]
    fn refused_calls_reach_the_next_primary_without_a_retry_budget() {
        let now = epoch();
        let cluster = cluster_of(vec![strict(1, true), strict(2, true)], now);
        let demoted = endpoint("orders", 1).key;
        let cause = ErrorCode::NotServedHere.into();
        let failed = FailedAttempt { endpoint: &demoted, cause, repeatable: false, body_replayable: true };

        for _ in 0..10_000 {
            let mut state = RetryState::new(RetryPolicy::default());
            let decision = state.on_failure(failed, &cluster, Deadline::default_from(now), &mut rng(1), now);
            assert_eq!(decision, RetryDecision::Retry { after: Duration::ZERO, elsewhere: true });
        }
    }

    #[test]
    fn refusals_of_a_demoted_primary_open_no_breaker() {
        let now = epoch();
        let cluster = cluster_of(vec![strict(1, true), strict(2, false)], now);

        for _ in 0..20 {
            let pick = cluster.pick(&[], |_| false, &mut rng(1), now).unwrap();
            let outcome = pick.outcome_of(ErrorCode::NotServedHere);
            assert_eq!(pick.finish(outcome, now), None);
        }
    }
}
