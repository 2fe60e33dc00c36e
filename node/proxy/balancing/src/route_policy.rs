use std::cmp::Reverse;
use std::time::Duration;

use starling_proto::{Balance, Breaker, Endpoint, Priority, RetryOn, RouteSettings};

use crate::{DEFAULT_RETRY_PERCENT, RetryPolicy};

/// Default duration of the slow start of a new endpoint.
pub const SLOW_START: Duration = Duration::from_secs(30);

/// Settings for requests to one service, merged from this node's configuration, the service owners' and the defaults.
/// [`RouteSettings`] documents the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct RoutePolicy {
    /// `None`: the node's default.
    pub timeout: Option<Duration>,
    /// `None`: the node's default.
    pub try_timeout: Option<Duration>,
    pub retry: RetryPolicy,
    pub retry_percent: u32,
    pub hedge: bool,
    pub balance: Balance,
    pub breaker: Breaker,
    pub slow_start: Duration,
    pub priority: Priority,
}

impl Default for RoutePolicy {
    fn default() -> Self {
        Self::from(&RouteSettings::default())
    }
}

impl From<&RouteSettings> for RoutePolicy {
    fn from(route: &RouteSettings) -> Self {
        let usual = RetryPolicy::default();
        let counts = route.retries.map_or(usual, |retries| usual.with_retries(retries));
        let retry_percent = route.retry_percent.unwrap_or(DEFAULT_RETRY_PERCENT);
        Self {
            timeout: route.timeout,
            try_timeout: route.try_timeout,
            retry: RetryPolicy {
                on: route.retry_on.unwrap_or(usual.on),
                repeatable: route.repeatable.unwrap_or(usual.repeatable),
                is_default_list: route.retry_on.is_none(),
                has_strict_budget: route.retry_percent.is_some(),
                ..counts
            },
            retry_percent,
            hedge: route.hedge.unwrap_or(false),
            balance: route.balance.unwrap_or(Balance::Load),
            breaker: route.breaker.unwrap_or(Breaker::On {
                failures: None,
                success_percent: None,
                open: None,
                open_max: None,
            }),
            slow_start: route.slow_start.unwrap_or(SLOW_START),
            priority: route.priority.unwrap_or_default(),
        }
    }
}

/// Default responses to retry: those of a gateway, or of an unavailable server. After a 500 the application may have
/// done half of the work; only its owner knows whether it can be repeated. After a 504 the work usually goes on.
#[must_use]
pub fn retry_on() -> RetryOn {
    const UNAVAILABLE: u32 = 14;
    RetryOn::try_new([502, 503], [UNAVAILABLE]).unwrap_or(RetryOn::NONE)
}

/// Route settings that the owners of a service publish. If they differ, as during a rollout, the most common ones apply. On
/// a tie those of `previous` stay, so that a mistake on one of two hosts does not reach the other; a caller that knows
/// none takes the longest timeout.
pub(crate) fn owner_route(endpoints: &[Endpoint], previous: Option<&RouteSettings>) -> RouteSettings {
    let count_same = |route: &RouteSettings| endpoints.iter().filter(|other| *other.route == *route).count();
    let preference = |route: &RouteSettings| {
        let timeout = route.timeout.unwrap_or(Duration::MAX);
        (previous != Some(route), Reverse(timeout), format!("{route:?}"))
    };

    let mut best: Option<(usize, &RouteSettings)> = None;
    for endpoint in endpoints {
        let route = &*endpoint.route;
        if best.is_some_and(|(_, known)| known == route) {
            continue;
        }

        let count = count_same(route);
        let wins = best.is_none_or(|(best_count, known)| {
            count > best_count || (count == best_count && preference(route) < preference(known))
        });
        if wins {
            best = Some((count, route));
        }
    }
    best.map_or_else(RouteSettings::default, |(_, route)| route.clone())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing::endpoint;

    fn saying(n: u8, retries: u32) -> Endpoint {
        Endpoint {
            route: Arc::new(RouteSettings { retries: Some(retries), ..RouteSettings::default() }),
            ..endpoint("orders", n)
        }
    }

    #[test]
    fn most_common_route_applies() {
        let retries = |endpoints: &[Endpoint]| owner_route(endpoints, None).retries;
        assert_eq!(retries(&[]), None);
        assert_eq!(retries(&[saying(1, 0), saying(2, 2), saying(3, 2)]), Some(2));
        assert_eq!(retries(&[saying(1, 2), saying(2, 0)]), Some(0));
        assert_eq!(retries(&[saying(1, 0), saying(2, 2)]), Some(0));
        assert_eq!(retries(&[saying(1, 0), endpoint("orders", 2), endpoint("orders", 3)]), None);
    }

    #[test]
    fn tie_keeps_previous_settings_or_takes_the_longest_timeout() {
        let timeout = |n, millis| {
            let route = RouteSettings { timeout: Some(Duration::from_millis(millis)), ..RouteSettings::default() };
            Endpoint { route: Arc::new(route), ..endpoint("orders", n) }
        };
        let usual = timeout(1, 2_000);
        let short = timeout(2, 20);
        let both = [usual.clone(), short.clone()];
        for (previous, expected) in [(None, &usual), (Some(&usual), &usual), (Some(&short), &short)] {
            assert_eq!(owner_route(&both, previous.map(|endpoint| &*endpoint.route)), *expected.route);
        }
    }

    #[test]
    fn unset_policy_uses_defaults() {
        let policy = RoutePolicy::default();
        assert_eq!((policy.retry_percent, policy.slow_start), (20, Duration::from_secs(30)));
        let retried: Vec<_> =
            [429, 500, 501, 502, 503, 504].into_iter().filter(|s| policy.retry.on.has_http(*s)).collect();
        assert_eq!(retried, [502, 503]);
        assert!(policy.retry.on.has_grpc(14) && !policy.retry.on.has_grpc(2));
        assert_eq!((policy.timeout, policy.hedge, policy.balance), (None, false, Balance::Load));
    }
}
