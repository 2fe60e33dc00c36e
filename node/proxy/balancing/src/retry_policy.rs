//! Which failed requests are retried, and after which backoff.

use std::time::{Duration, Instant};

use rand::Rng;
use starling_proto::error_code::Processed;
use starling_proto::{ErrorCode, RetryOn};

use crate::RetryBudget;
use crate::outcome::is_same_at_every_endpoint;

/// Maximum attempts of one request that reach a program, whatever the policy allows.
pub const MAX_ATTEMPTS: u32 = 3;
/// Default of [`RetryPolicy::spare_retries`].
const SPARE_RETRIES: u32 = 5;
/// Minimum backoff before a retry that has to wait.
pub const MIN_BACKOFF: Duration = Duration::from_millis(25);
/// Maximum backoff.
pub const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// Number of retries of a failed request, and which failures are retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Maximum number of retries.
    pub retries: u32,
    /// Further retries after a refused connection, at healthy endpoints that were not tried. Programs that have just crashed
    /// look idle, so a request may meet several in a row. 0 if the user has set `retries`.
    pub spare_retries: u32,
    /// Responses that are retried.
    pub on: RetryOn,
    /// The route declares all requests repeatable.
    pub repeatable: bool,
    /// The user has not listed the responses to retry. One with `Retry-After`, or a slow one, then goes to the client.
    pub is_default_list: bool,
    /// The user has set the retry budget, so it also covers slow probes and the requests of a lost endpoint.
    pub has_strict_budget: bool,
}

/// Why an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// An error of the mesh, without a response of the application.
    Error(ErrorCode),
    /// The application responded with a status to retry ([`RetryPolicy::is_failure`]).
    Response,
    /// The attempt was cancelled at its timeout, and the route asks for retries.
    Cancelled,
}

impl From<ErrorCode> for FailureCause {
    fn from(error: ErrorCode) -> Self {
        Self::Error(error)
    }
}

impl FailureCause {
    /// The error of the mesh; `None` for a response.
    pub(crate) const fn error(self) -> Option<ErrorCode> {
        match self {
            Self::Error(error) => Some(error),
            Self::Cancelled => Some(ErrorCode::TryTimeout),
            Self::Response => None,
        }
    }

    /// Did the request certainly not reach the application?
    pub(crate) const fn is_unprocessed(self) -> bool {
        matches!(self, Self::Error(error) if matches!(error.processed(), Processed::No))
    }

    /// Whether the request failed in transport, or found no application.
    const fn is_transport_failure(self) -> bool {
        self.is_unprocessed() || matches!(self, Self::Error(ErrorCode::ConnectionLost | ErrorCode::ConnectionSilent))
    }

    /// Is the endpoint gone? All its requests fail at once then, and moving them multiplies no program's load.
    const fn is_lost_endpoint(self) -> bool {
        use ErrorCode::{
            ConnectFailed, ConnectTimeout, ConnectionLost, ConnectionSilent, Draining, NotServedHere, UpstreamConnect,
        };
        matches!(
            self,
            Self::Error(
                ConnectFailed
                    | ConnectTimeout
                    | ConnectionLost
                    | ConnectionSilent
                    | Draining
                    | NotServedHere
                    | UpstreamConnect
            )
        )
    }

    /// May the endpoint still process the request?
    fn may_still_run(self) -> bool {
        match self {
            // After a lost connection the endpoint's node cancels its requests. After a reset the program has dropped the
            // request, or had closed a pooled connection before it arrived.
            Self::Error(ErrorCode::ConnectionLost | ErrorCode::UpstreamReset) | Self::Response | Self::Cancelled => {
                false
            }
            Self::Error(error) => error.processed() == Processed::Maybe,
        }
    }

    /// Would every endpoint respond the same, or has the caller stopped waiting?
    const fn is_final(self) -> bool {
        match self {
            Self::Error(ErrorCode::Deadline | ErrorCode::Cancelled) => true,
            Self::Error(error) => is_same_at_every_endpoint(error),
            Self::Response | Self::Cancelled => false,
        }
    }
}

/// Facts about a failed attempt, before any of its response was forwarded.
#[derive(Debug, Clone, Copy)]
// Independent facts.
#[allow(clippy::struct_excessive_bools)]
pub struct RetryContext {
    /// 0 for the first attempt.
    pub number: u32,
    /// Why the attempt failed.
    pub cause: FailureCause,
    /// The request may be processed twice ([`RetryPolicy::may_run_twice`]).
    pub repeatable: bool,
    /// The request body is buffered completely and can be sent again.
    pub body_replayable: bool,
    /// There is an endpoint that this request has not tried.
    pub has_alternative: bool,
    /// Backoff before this attempt; zero if there was none.
    pub backoff: Duration,
    /// Time until the deadline.
    pub remaining: Duration,
}

/// The decision after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// Send the request again; the retry budget is charged.
    Retry {
        /// Backoff; zero: at once.
        after: Duration,
        /// To another endpoint; otherwise to the same one.
        elsewhere: bool,
    },
    /// Return the error to the caller.
    GiveUp(NoRetryReason),
}

/// Why a failed request is not retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoRetryReason {
    /// Every endpoint would respond the same, or nobody waits for the response.
    #[error("another try would end the same")]
    NotRetryable,
    /// The request may have been processed, and its method is not safe.
    #[error("the request may have been processed, and its method is not safe")]
    MaybeProcessed,
    /// The request body was too large to buffer.
    #[error("the request's body was too large to be kept")]
    BodyNotBuffered,
    /// The maximum number of attempts was made.
    #[error("all tries are spent")]
    AttemptsExhausted,
    /// There is no other endpoint, and this one may still process the request.
    #[error("there is no other endpoint")]
    NoOtherEndpoint,
    /// No response could arrive before the deadline.
    #[error("no time is left")]
    DeadlineTooClose,
    /// The retry budget is exhausted.
    #[error("the retry budget is spent")]
    BudgetExhausted,
}

impl Default for RetryPolicy {
    /// Two retries, of safe requests.
    fn default() -> Self {
        Self {
            retries: MAX_ATTEMPTS - 1,
            spare_retries: SPARE_RETRIES,
            on: crate::route_policy::retry_on(),
            repeatable: false,
            is_default_list: true,
            has_strict_budget: false,
        }
    }
}

impl RetryPolicy {
    /// Sets the number of retries (`starling-retries`), up to [`MAX_ATTEMPTS`] - 1. 0 disables retries.
    #[must_use]
    pub fn with_retries(self, retries: u32) -> Self {
        Self { retries: retries.min(MAX_ATTEMPTS - 1), spare_retries: 0, ..self }
    }

    /// Parses the value of a `starling-retries` header: one digit.
    #[must_use]
    pub const fn parse(value: &[u8]) -> Option<u32> {
        match value {
            [digit @ b'0'..=b'9'] => Some((*digit - b'0') as u32),
            _ => None,
        }
    }

    /// Whether a request with this method may be processed twice: it is safe ([`is_safe`]), or the route declares all
    /// requests repeatable.
    #[must_use]
    pub fn may_run_twice(&self, method: &str) -> bool {
        self.repeatable || is_safe(method)
    }

    /// Is a response with this HTTP status, and this gRPC status if it has one, to be retried?
    #[must_use]
    pub fn is_failure(&self, status: u16, grpc: Option<u16>) -> bool {
        self.on.has_http(status) || grpc.is_some_and(|grpc| self.on.has_grpc(grpc))
    }

    /// Without retries, no request body needs to be buffered.
    #[must_use]
    pub const fn allows_retries(self) -> bool {
        self.retries > 0
    }

    /// Decides whether a failed attempt is retried. The retry budget is charged last, if everything else allows it.
    ///
    /// - The request must be unprocessed ([`ErrorCode::processed`]) or repeatable.
    /// - The number of retries is limited by the policy.
    /// - The retry goes to another endpoint. If there is none, it goes to the same one if that is certainly not
    ///   processing the request any more.
    /// - The first retry to another endpoint is immediate; later ones wait with decorrelated jitter.
    #[must_use]
    pub fn decide(
        self,
        attempt: &RetryContext,
        budget: &RetryBudget,
        rng: &mut impl Rng,
        now: Instant,
    ) -> RetryDecision {
        if let Some(why) = self.no_retry_reason(attempt) {
            return RetryDecision::GiveUp(why);
        }

        let first = attempt.number == 0;
        let after = if first && attempt.has_alternative { Duration::ZERO } else { backoff(attempt.backoff, rng) };
        if after >= attempt.remaining {
            return RetryDecision::GiveUp(NoRetryReason::DeadlineTooClose);
        }

        let granted = if attempt.cause.is_transport_failure() {
            budget.withdraw_for_transport_failure(now)
        } else {
            budget.withdraw(now)
        };
        let is_exempt = attempt.cause.is_lost_endpoint() && attempt.has_alternative && !self.has_strict_budget;
        if !granted && !is_exempt {
            return RetryDecision::GiveUp(NoRetryReason::BudgetExhausted);
        }
        RetryDecision::Retry { after, elsewhere: attempt.has_alternative }
    }

    /// Charges an attempt beside a slow one to the budget; false if it must not start.
    ///
    /// A circuit breaker's probe is exempt: the mesh has sent it to a suspect endpoint, whose hang has used up the budget.
    #[must_use]
    pub fn grants_parallel_attempt(self, is_probe: bool, budget: &RetryBudget, now: Instant) -> bool {
        budget.withdraw(now) || (is_probe && !self.has_strict_budget)
    }

    /// The reason not to retry, apart from time and budget.
    fn no_retry_reason(self, attempt: &RetryContext) -> Option<NoRetryReason> {
        let unprocessed = attempt.cause.is_unprocessed();
        if attempt.cause.is_final() {
            Some(NoRetryReason::NotRetryable)
        } else if !unprocessed && !attempt.repeatable {
            Some(NoRetryReason::MaybeProcessed)
        } else if !attempt.body_replayable {
            Some(NoRetryReason::BodyNotBuffered)
        } else if attempt.number >= self.retries {
            Some(NoRetryReason::AttemptsExhausted)
        } else if !attempt.has_alternative && attempt.cause.may_still_run() {
            Some(NoRetryReason::NoOtherEndpoint)
        } else {
            None
        }
    }
}

/// Backoff with decorrelated jitter: uniform between [`MIN_BACKOFF`] and three times the previous one, at most
/// [`MAX_BACKOFF`]. (Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog 2015.)
fn backoff(before: Duration, rng: &mut impl Rng) -> Duration {
    let ceiling = (before * 3).clamp(MIN_BACKOFF * 3, MAX_BACKOFF);
    let share = f64::from(rng.next_u32()) / f64::from(u32::MAX);
    MIN_BACKOFF + ceiling.saturating_sub(MIN_BACKOFF).mul_f64(share)
}

/// Whether the method is safe (RFC 9110, section 9.2.1), so that the request may be processed twice. Case-sensitive.
///
/// The RFC also permits repeating a PUT or DELETE. But the client would get the response to the second one, such as 412 or
/// 404, and conclude that its request had no effect.
#[inline]
#[must_use]
pub fn is_safe(method: &str) -> bool {
    matches!(method, "GET" | "HEAD" | "OPTIONS" | "TRACE")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Timeline;
    use crate::testing::{epoch, rng};

    #[test]
    fn only_safe_methods_may_run_twice() {
        let policy = RetryPolicy::default();

        for method in ["GET", "HEAD", "OPTIONS", "TRACE"] {
            assert!(policy.may_run_twice(method), "{method}");
        }
        for method in ["PUT", "DELETE", "POST", "PATCH", "CONNECT", "get", "PROPFIND", ""] {
            assert!(!policy.may_run_twice(method), "{method}");
        }
    }

    /// First attempt of a repeatable request, with three endpoints, that failed on a silent connection.
    const TRY: RetryContext = RetryContext {
        number: 0,
        cause: FailureCause::Error(ErrorCode::ConnectionSilent),
        repeatable: true,
        body_replayable: true,
        has_alternative: true,
        backoff: Duration::ZERO,
        remaining: Duration::from_secs(10),
    };

    /// The same, unprocessed and not repeatable.
    const UNPROCESSED: RetryContext =
        RetryContext { cause: FailureCause::Error(ErrorCode::ConnectFailed), repeatable: false, ..TRY };

    /// The application responded with an error status.
    const ANSWERED: RetryContext = RetryContext { cause: FailureCause::Response, ..TRY };

    #[derive(Debug, PartialEq)]
    enum Expect {
        AtOnce,
        AfterPause,
        Same,
        Not(NoRetryReason),
    }

    fn judge(policy: RetryPolicy, attempt: &RetryContext) -> Expect {
        let now = epoch();
        let budget = RetryBudget::new(Timeline::starting(now), crate::DEFAULT_RETRY_PERCENT);
        match policy.decide(attempt, &budget, &mut rng(1), now) {
            RetryDecision::Retry { after: Duration::ZERO, elsewhere: true } => Expect::AtOnce,
            RetryDecision::Retry { elsewhere: true, .. } => Expect::AfterPause,
            RetryDecision::Retry { .. } => Expect::Same,
            RetryDecision::GiveUp(why) => Expect::Not(why),
        }
    }

    #[test]
    fn decision_for_each_kind_of_attempt() {
        use Expect::{AfterPause, AtOnce, Not, Same};
        use NoRetryReason as No;

        let two = RetryPolicy::default();
        let never = two.with_retries(0);
        let one = two.with_retries(1);
        for (name, policy, attempt, expected) in [
            ("repeatable", one, TRY, AtOnce),
            ("repeatable, second", one, RetryContext { number: 1, ..TRY }, Not(No::AttemptsExhausted)),
            ("repeatable, second of two", two, RetryContext { number: 1, ..TRY }, AfterPause),
            ("repeatable, third of two", two, RetryContext { number: 2, ..TRY }, Not(No::AttemptsExhausted)),
            ("repeatable, nowhere else", one, RetryContext { has_alternative: false, ..TRY }, Not(No::NoOtherEndpoint)),
            (
                "repeatable, nowhere else, its connection lost",
                one,
                RetryContext { has_alternative: false, cause: FailureCause::Error(ErrorCode::ConnectionLost), ..TRY },
                Same,
            ),
            ("repeatable, body gone", one, RetryContext { body_replayable: false, ..TRY }, Not(No::BodyNotBuffered)),
            ("repeatable, no time", one, RetryContext { remaining: Duration::ZERO, ..TRY }, Not(No::DeadlineTooClose)),
            ("repeatable, no retries", never, TRY, Not(No::AttemptsExhausted)),
            ("other method", one, RetryContext { repeatable: false, ..TRY }, Not(No::MaybeProcessed)),
            ("answered that it failed", one, ANSWERED, AtOnce),
            (
                "answered that it failed, second",
                one,
                RetryContext { number: 1, ..ANSWERED },
                Not(No::AttemptsExhausted),
            ),
            ("answered that it failed, nowhere else", one, RetryContext { has_alternative: false, ..ANSWERED }, Same),
            ("answered, other method", one, RetryContext { repeatable: false, ..ANSWERED }, Not(No::MaybeProcessed)),
            ("unprocessed", one, UNPROCESSED, AtOnce),
            ("unprocessed, second", one, RetryContext { number: 1, ..UNPROCESSED }, Not(No::AttemptsExhausted)),
            ("unprocessed, second of two", two, RetryContext { number: 1, ..UNPROCESSED }, AfterPause),
            ("unprocessed, third", two, RetryContext { number: 2, ..UNPROCESSED }, Not(No::AttemptsExhausted)),
            (
                "unprocessed, second, nowhere else",
                two,
                RetryContext { number: 1, has_alternative: false, ..UNPROCESSED },
                Same,
            ),
            ("unprocessed, only one", one, RetryContext { has_alternative: false, ..UNPROCESSED }, Same),
            (
                "unprocessed, body gone",
                one,
                RetryContext { body_replayable: false, ..UNPROCESSED },
                Not(No::BodyNotBuffered),
            ),
            ("unprocessed, no retries", never, UNPROCESSED, Not(No::AttemptsExhausted)),
            (
                "pause longer than what is left",
                two,
                RetryContext { number: 1, remaining: Duration::from_millis(20), ..UNPROCESSED },
                Not(No::DeadlineTooClose),
            ),
        ] {
            assert_eq!(judge(policy, &attempt), expected, "{name}");
        }
    }

    #[test]
    fn decision_for_each_error() {
        use ErrorCode as E;
        for error in ErrorCode::ALL {
            let repeatable = judge(RetryPolicy::default(), &RetryContext { cause: FailureCause::Error(*error), ..TRY });
            let other = judge(
                RetryPolicy::default(),
                &RetryContext { cause: FailureCause::Error(*error), repeatable: false, ..TRY },
            );
            let expected = match error {
                E::BadRequest
                | E::HeaderTooLarge
                | E::NotAMeshName
                | E::NoRoute
                | E::NoBackend
                | E::Fault
                | E::NoSuchService
                | E::NoEndpoint
                | E::Refused
                | E::Denied
                | E::Quota
                | E::Revoked
                | E::Deadline
                | E::Cancelled => [Expect::Not(NoRetryReason::NotRetryable), Expect::Not(NoRetryReason::NotRetryable)],
                E::ConnectFailed
                | E::ConnectTimeout
                | E::NotServedHere
                | E::UpstreamConnect
                | E::UpstreamRefused
                | E::Draining
                | E::Overloaded => [Expect::AtOnce, Expect::AtOnce],
                _ => [Expect::AtOnce, Expect::Not(NoRetryReason::MaybeProcessed)],
            };
            assert_eq!([repeatable, other], expected, "{error}");
        }
    }

    #[test]
    fn slow_probe_gets_a_parallel_attempt_unless_the_budget_is_strict() {
        let now = epoch();
        let budget = RetryBudget::new(Timeline::starting(now), crate::DEFAULT_RETRY_PERCENT);
        let policy = RetryPolicy::default();
        let strict = RetryPolicy { has_strict_budget: true, ..policy };

        assert!((0..100).any(|_| !policy.grants_parallel_attempt(false, &budget, now)));
        assert!(policy.grants_parallel_attempt(true, &budget, now));
        assert!(!strict.grants_parallel_attempt(true, &budget, now));
    }

    #[test]
    fn only_retries_that_are_sent_are_charged() {
        let now = epoch();
        let budget = RetryBudget::new(Timeline::starting(now), crate::DEFAULT_RETRY_PERCENT);
        let policy = RetryPolicy { has_strict_budget: true, ..RetryPolicy::default() };
        let judge = |attempt| policy.decide(&attempt, &budget, &mut rng(1), now);
        for left in (0..10).rev() {
            _ = judge(RetryContext { repeatable: false, ..TRY });
            _ = judge(RetryContext { remaining: Duration::ZERO, ..TRY });
            assert!(matches!(judge(TRY), RetryDecision::Retry { .. }));
            assert_eq!(budget.remaining(now), left);
        }
        assert_eq!(judge(TRY), RetryDecision::GiveUp(NoRetryReason::BudgetExhausted));
    }

    #[test]
    fn caller_sets_the_number_of_retries_within_the_maximum() {
        for (value, retries) in
            [("0", Some(0)), ("1", Some(1)), ("9", Some(9)), ("", None), ("10", None), ("-1", None), ("x", None)]
        {
            assert_eq!(RetryPolicy::parse(value.as_bytes()), retries, "'{value}'");
        }
        assert_eq!(RetryPolicy::default().with_retries(9), RetryPolicy::default().with_retries(2));
    }

    fn any_attempt() -> impl Strategy<Value = RetryContext> {
        let flags = (any::<bool>(), any::<bool>(), any::<bool>());
        let numbers = (0u32..5, 0..=ErrorCode::ALL.len(), 0u64..1_000, 0u64..20_000);
        (flags, numbers).prop_map(|((repeatable, replayable, elsewhere), (number, error, pause, left))| RetryContext {
            number,
            cause: ErrorCode::ALL.get(error).map_or(FailureCause::Response, |error| FailureCause::Error(*error)),
            repeatable,
            body_replayable: replayable,
            has_alternative: elsewhere,
            backoff: Duration::from_millis(pause),
            remaining: Duration::from_millis(left),
        })
    }

    proptest! {
        #[test]
        fn what_may_have_been_processed_is_never_sent_twice_unless_it_is_repeatable(attempt in any_attempt(), retries in 0u32..9) {
            let attempt = RetryContext { repeatable: false, ..attempt };
            let retried = !matches!(judge(RetryPolicy::default().with_retries(retries), &attempt), Expect::Not(_));
            let unprocessed = matches!(attempt.cause, FailureCause::Error(error) if error.processed() == Processed::No);
            prop_assert!(!retried || unprocessed);
        }

        #[test]
        fn a_retry_begins_before_the_deadline_and_there_are_never_more_than_three_tries(attempt in any_attempt(), retries in 0u32..9, seed: u64) {
            let now = epoch();
            let budget = RetryBudget::new(Timeline::starting(now), crate::DEFAULT_RETRY_PERCENT);
            let verdict = RetryPolicy::default().with_retries(retries).decide(&attempt, &budget, &mut rng(seed), now);
            if let RetryDecision::Retry { after, elsewhere } = verdict {
                prop_assert!(after < attempt.remaining);
                prop_assert!(after.is_zero() || (MIN_BACKOFF..=MAX_BACKOFF).contains(&after));
                prop_assert!(attempt.number + 2 <= MAX_ATTEMPTS);
                prop_assert!(attempt.body_replayable && retries > 0);
                let may_be_same = match attempt.cause {
                    FailureCause::Error(ErrorCode::ConnectionLost | ErrorCode::UpstreamReset)
                    | FailureCause::Response
                    | FailureCause::Cancelled => true,
                    FailureCause::Error(error) => error.processed() == Processed::No,
                };
                prop_assert!(elsewhere || may_be_same);
                prop_assert_eq!(budget.remaining(now), 9);
            } else {
                prop_assert_eq!(budget.remaining(now), 10);
            }
        }
    }
}
