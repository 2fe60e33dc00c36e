//! The attempts to send one request. Another one starts after a failure, or beside a running one whose host
//! falls silent. Slowness starts one only with `try_timeout` or `hedge`.
//!
//! The first good response is used. A running attempt is never cancelled for the sake of another one, so a slow request
//! ends as it would without the mesh. Only requests that may run twice have parallel attempts (Dean and Barroso, "The
//! Tail at Scale", CACM 2013).

use std::future::{Future, poll_fn};
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::Either;
use smallvec::SmallVec;
use starling_balancing::{
    Availability, Cluster, Entry, FailedAttempt, FailureCause, Outcome, Pick, RetryDecision, RetryState, Session,
};
use starling_http::Failure;
use starling_proto::error_code::Processed;
use starling_proto::{Endpoint, EndpointKey, ErrorCode, RouteSettings};

use crate::outbound::exchange::{Attempt, AttemptError, AttemptResponse, OnLoss, OutboundRequest, attempt_bit};
use crate::outbound::failover::{Failover, HANG_CHECK_INTERVAL, ignores_health_checks, try_timeout};
use crate::outbound::request_body::ReplayBody;
use crate::outbound::select::ReconnectWait;
use crate::outbound::session_wait::SessionWait;
use crate::outbound::{outage, select, switchover};

/// Maximum interval between checks whether another attempt may start beside the running ones.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a request checks for free capacity after it was refused as overloaded.
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum wait for capacity before one attempt. Half of the remaining time is a further limit.
const MAX_CAPACITY_WAIT: Duration = Duration::from_secs(1);

type AttemptResult = Result<Box<AttemptResponse>, AttemptError>;

fn session_wait<'c>(
    request: &'c OutboundRequest<'_>,
    session: Option<&'c Session>,
    started: Instant,
) -> Option<SessionWait<'c>> {
    SessionWait::new(request.context, request.to, session, started, request.time_limits.deadline().at())
}

/// The end of the attempts without a response.
pub(super) enum NoResponse {
    Failed(Failure),
    /// The request may be sent to another backend.
    FailOver,
}

impl From<Failure> for NoResponse {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

pub(super) struct Attempts<'r, 'c> {
    request: &'r OutboundRequest<'c>,
    cluster: Arc<Cluster>,
    retry_state: RetryState,
    /// The request may be processed again after a failure: it is idempotent, or declared repeatable.
    is_repeatable: bool,
    /// Its method is safe, or it is declared repeatable.
    is_safe: bool,
    started: Instant,
    /// Binds the request to an endpoint.
    session: Option<Session>,
    /// The next attempt may use the endpoint that has just failed.
    retries_in_place: bool,
    /// Endpoint of the last attempt. Only kept for requests that may have parallel attempts.
    latest: Option<Entry>,
    /// From this time on, the running attempts take so long that another one starts. `None`: never.
    slow_at: Option<Instant>,
    reconnect_wait: ReconnectWait,
    failover: Option<Failover>,
}

impl<'r, 'c> Attempts<'r, 'c> {
    pub(super) fn new(
        request: &'r OutboundRequest<'c>,
        cluster: Arc<Cluster>,
        retry_state: RetryState,
        session: Option<Session>,
        failover: Option<Failover>,
        started: Instant,
    ) -> Self {
        let policy = retry_state.policy();
        let method = request.head.method();
        let is_safe = policy.may_run_twice(method);

        Self {
            is_repeatable: policy.is_repeatable_method(method),
            is_safe,
            session,
            retries_in_place: false,
            request,
            cluster,
            retry_state,
            started,
            latest: None,
            slow_at: None,
            reconnect_wait: ReconnectWait::default(),
            failover,
        }
    }

    /// Sends the request until a response can be returned, or nothing more can be tried.
    pub(super) async fn run(&mut self) -> Result<Box<AttemptResponse>, NoResponse> {
        let request = self.request;
        if switchover::is_pending(&self.cluster) {
            let until = switchover::end_of_wait(request.time_limits.own_deadline().at());
            self.cluster =
                Box::pin(switchover::wait_for_healthy(&request.context.state.discovery, &self.cluster, until)).await?;
        }
        if let Some(session_wait) = session_wait(request, self.session.as_ref(), self.started) {
            session_wait.wait(&mut self.cluster).await;
        }

        loop {
            let result = match self.run_round().await? {
                Round::Served(response) => return Ok(response),
                Round::Failed(result) => result,
            };

            request.silent_attempts.store(0, Relaxed);
            if let ControlFlow::Break(result) = self.prepare_retry(result).await {
                return result;
            }
        }
    }

    /// Runs one attempt, and those that start beside it.
    async fn run_round(&mut self) -> Result<Round, NoResponse> {
        let request = self.request;
        let attempt = self.begin()?;
        let Attempt { number, started, .. } = attempt;
        let probes_breaker = attempt.pick.is_probe();
        let first = pin!(request.attempt(attempt));
        let mut running = Running::new(number, self.latest.clone(), first);

        // A response that reports a failure, while another attempt may still bring a better one.
        let mut failed = None;
        let mut next_check = self.first_check(started);
        let mut hang_check = self.next_hang_check();
        loop {
            let is_hang_check_next = hang_check.is_some_and(|at| next_check.is_none_or(|next| at < next));
            let wake_at = if is_hang_check_next { hang_check } else { next_check };
            let event = tokio::select! {
                biased;
                event = running.next(&request.silent_attempts) => event,
                () = select::sleep_until(wake_at) => Event::IsSlow,
            };

            match event {
                Event::Ended(Ok(response))
                    if !response.is_failure(self.retry_state.policy(), self.is_probe(), started) =>
                {
                    return Ok(Round::Served(response));
                }
                Event::Ended(result) => {
                    // A response tells the client more than an error of the mesh.
                    let result = if let Some(response) = failed.take() { result.or(Ok(response)) } else { result };
                    if running.0.is_empty() {
                        return Ok(Round::Failed(result));
                    }
                    if let Ok(response) = result {
                        failed = Some(response);
                        let now = Instant::now();
                        next_check = Some((now + self.started.elapsed()).max(self.slow_at.unwrap_or(now)));
                    }
                }
                Event::IsSlow if is_hang_check_next => {
                    let leaves =
                        |failover: Failover| failover.leaves(request.context, &self.cluster, running.entries());
                    if self.may_resend() && self.failover.is_some_and(leaves) && (request.has_other_backend)() {
                        return Err(NoResponse::FailOver);
                    }
                    hang_check = self.next_hang_check();
                }
                Event::IsSilent => {
                    if let Some(attempt) = self.begin_beside(&running, Duplicate::Silence) {
                        running.add(attempt.number, self.latest.clone(), request.attempt(attempt));
                    }
                }
                Event::IsSlow => {
                    next_check = self.next_check();
                    let is_overdue = self.slow_at.is_some_and(|slow_at| Instant::now() >= slow_at);
                    let reason = if is_overdue { Duplicate::TryTimeout { probes_breaker } } else { Duplicate::Hedge };
                    if let Some(attempt) = self.begin_beside(&running, reason) {
                        running.add(attempt.number, self.latest.clone(), request.attempt(attempt));
                    } else if let Some(response) = failed.take() {
                        return Ok(Round::Failed(Ok(response)));
                    }
                }
            }
        }
    }

    /// Chooses the endpoint of an attempt while no other is running.
    fn begin(&mut self) -> Result<Attempt, Failure> {
        let now = Instant::now();
        if self.request.time_limits.deadline().is_expired(now) {
            return Err(Failure::new(ErrorCode::Deadline, "the deadline has passed"));
        }
        let may_probe = self.is_repeatable && self.retry_state.policy().allows_retries();
        let excluded = if std::mem::take(&mut self.retries_in_place) { &[] } else { self.retry_state.excluded() };
        let pick = select::pick(self.request.context, &self.cluster, self.session.as_ref(), excluded, may_probe, now)?;
        Ok(self.attempt(pick, false, now))
    }

    fn attempt(&mut self, mut pick: Pick, is_hedge: bool, started: Instant) -> Attempt {
        if self.request.size.is_large_upload() {
            pick.exempt_from_stall_detection();
        }
        if self.may_run_twice() {
            self.latest = Some(pick.entry().clone());
        }
        let number = self.retry_state.attempt_number();
        let has_alternative = (self.may_follow(number) || self.failover.is_some()) && self.session.is_none();
        let on_loss = match self.failover {
            _ if !self.is_safe || !self.may_resend() => OnLoss::Wait,
            None if number >= self.retry_state.policy().retries => OnLoss::Wait,
            Some(_) if self.request.to.pin.is_some() => OnLoss::Move,
            _ if self.session.is_some() && !self.is_try_timeout_off() => OnLoss::MoveSession,
            _ => OnLoss::MoveIfPossible,
        };
        Attempt { cluster: Arc::clone(&self.cluster), pick, number, started, is_hedge, has_alternative, on_loss }
    }

    /// Whether another endpoint could get the request after the attempt with this number.
    fn may_follow(&self, number: u32) -> bool {
        number < self.retry_state.policy().retries && self.cluster.candidates().nth(number as usize + 1).is_some()
    }

    /// When to check for the first time whether another attempt is to start beside the one that begins now.
    fn first_check(&mut self, now: Instant) -> Option<Instant> {
        if !self.may_run_twice() || !self.may_follow(self.retry_state.attempt_number()) {
            return None;
        }
        let request = self.request;
        let try_timeout = request.context.state.settings.load().defaults.try_timeout;
        if request.time_limits.attempt_timeout.is_none() {
            self.slow_at = self.cluster.attempt_deadline(request.time_limits.deadline(), try_timeout, now);
        }
        let is_hedged = self.cluster.policy().hedge && self.retry_state.attempt_number() == 0;
        let hedge_at = is_hedged.then(|| self.cluster.hedge_delay()).flatten().map(|delay| now + delay);
        hedge_at.into_iter().chain(self.slow_at).min()
    }

    /// When to check again. The budgets refill, and an endpoint may stop to respond.
    fn next_check(&self) -> Option<Instant> {
        if !self.may_follow(self.retry_state.attempt_number()) {
            return None;
        }
        let now = Instant::now();
        let next = now + (self.started.elapsed() / 2).min(MAX_CHECK_INTERVAL);
        Some(self.slow_at.filter(|slow_at| *slow_at > now).map_or(next, |slow_at| next.min(slow_at)))
    }

    /// When to check whether the request should leave a hanging backend, which may still process it.
    fn next_hang_check(&self) -> Option<Instant> {
        let may_leave = self.may_run_twice() && self.failover.is_some() && !self.is_try_timeout_off();
        may_leave.then(|| Instant::now() + HANG_CHECK_INTERVAL)
    }

    /// The request may have parallel attempts.
    fn may_run_twice(&self) -> bool {
        // Other endpoints do not know the session.
        self.is_safe && !self.request.head.is_upgrade() && self.session.is_none()
    }

    fn is_try_timeout_off(&self) -> bool {
        try_timeout(self.request.context, &self.cluster) == Some(RouteSettings::NO_TIMEOUT)
    }

    fn is_probe(&self) -> bool {
        self.failover.is_some_and(|failover| failover.is_probe)
    }

    fn may_resend(&self) -> bool {
        self.retry_state.policy().allows_retries() && self.request.body.as_ref().is_none_or(ReplayBody::is_replayable)
    }

    /// Chooses another endpoint for an attempt beside the running ones. `None`: none is needed, or the budgets do not
    /// allow it.
    fn begin_beside(
        &mut self,
        running: &Running<'_, impl Future<Output = AttemptResult>>,
        reason: Duplicate,
    ) -> Option<Attempt> {
        let request = self.request;
        let now = Instant::now();
        let latest = self.latest.as_ref()?;

        let is_wanted = match reason {
            Duplicate::Silence => !self.is_try_timeout_off(),
            Duplicate::TryTimeout { .. } => !running.entries().any(|entry| self.is_long_running(entry, now)),
            Duplicate::Hedge => self.cluster.policy().hedge,
        };
        let is_possible = self.may_follow(self.retry_state.attempt_number())
            && request.body.as_ref().is_none_or(ReplayBody::is_copied)
            && !request.time_limits.deadline().cannot_finish(self.cluster.latency_min(now), now);
        if !is_wanted || !is_possible {
            return None;
        }

        let is_no_better = |entry: &&Entry| match reason {
            Duplicate::Silence => request.context.pool.is_unreachable(&entry.endpoint().spiffe, now),
            Duplicate::TryTimeout { .. } | Duplicate::Hedge => !self.cluster.is_responsive(entry, now),
        };
        let mut excluded = self.retry_state.excluded().to_vec();
        excluded.push(latest.endpoint().key.clone());
        excluded.extend(self.cluster.entries().iter().filter(is_no_better).map(|entry| entry.endpoint().key.clone()));
        if self.cluster.candidates().all(|entry| excluded.contains(&entry.endpoint().key)) {
            return None;
        }

        let pick = || select::pick(request.context, &self.cluster, None, &excluded, false, now).ok();
        let policy = self.retry_state.policy();
        let budget = self.cluster.budget();
        let pick = match reason {
            Duplicate::Silence if budget.withdraw_for_transport_failure(now) => pick()?,
            Duplicate::TryTimeout { probes_breaker } if policy.grants_parallel_attempt(probes_breaker, budget, now) => {
                pick()?
            }
            Duplicate::Hedge => {
                pick().filter(|pick| self.cluster.try_hedge(pick.entry(), self.started.elapsed(), now))?
            }
            Duplicate::Silence | Duplicate::TryTimeout { .. } => return None,
        };

        let latest = latest.endpoint().key.clone();
        self.retry_state.on_parallel_attempt(latest);
        self.record_retry();
        Some(self.attempt(pick, true, now))
    }

    /// A request without a deadline is a long poll or an event stream if its endpoint responds to others. A `try_timeout`
    /// of the route takes precedence.
    fn is_long_running(&self, entry: &Entry, now: Instant) -> bool {
        self.request.time_limits.deadline().at().is_none()
            && self.cluster.policy().try_timeout.is_none()
            && self.cluster.is_responsive(entry, now)
            && !ignores_health_checks(self.request.context, entry.endpoint())
    }

    /// Waits before the next attempt, after the last one has failed. Breaks with the result for the client if there is
    /// no next one.
    async fn prepare_retry(&mut self, result: AttemptResult) -> ControlFlow<Result<Box<AttemptResponse>, NoResponse>> {
        // A PUT that a paused host completes after its retry would overwrite later writes.
        if result.as_ref().is_err_and(|error| error.may_resume) {
            self.is_repeatable = self.is_safe;
        }

        if let Err(AttemptError { failure, .. }) = &result
            && self.is_unsent(failure)
            && let Some(session_wait) = session_wait(self.request, self.session.as_ref(), self.started)
            && Box::pin(session_wait.wait_after(failure.code, &mut self.cluster)).await
        {
            return ControlFlow::Continue(());
        }

        let may_fail_over = self.may_fail_over(&result);
        if may_fail_over && (self.is_probe() || !self.has_untried_endpoint(&result)) {
            if let Ok(response) = result {
                response.discard();
            }
            return ControlFlow::Break(Err(NoResponse::FailOver));
        }
        let failure = match result {
            Ok(response) => match self.on_failure(&response.pick.endpoint().key, FailureCause::Response) {
                RetryDecision::Retry { after, .. } => {
                    response.discard();
                    sleep(after).await;
                    return ControlFlow::Continue(());
                }
                RetryDecision::GiveUp(_) => return ControlFlow::Break(Ok(response)),
            },
            Err(failure) => failure,
        };
        let AttemptError { endpoint, failure, .. } = failure;
        if outage::is_caused_by_network(failure.code) && !may_fail_over {
            match Box::pin(self.wait_out_outage(&failure)).await {
                Ok(true) => return ControlFlow::Continue(()),
                Ok(false) => {}
                Err(end) => return ControlFlow::Break(Err(end)),
            }
        }

        // The program may only have closed an idle connection, and no other one knows the session.
        self.retries_in_place = self.session.is_some()
            && self.retry_state.attempt_number() == 0
            && matches!(failure.code, ErrorCode::UpstreamReset | ErrorCode::UpstreamRefused);

        let is_cancelled = failure.code == ErrorCode::TryTimeout && self.request.retries_timeouts;
        let cause = if is_cancelled { FailureCause::Cancelled } else { failure.code.into() };
        match self.on_failure(&endpoint, cause) {
            // The first retry goes to another endpoint at once, since that one may have free capacity.
            RetryDecision::Retry { after, .. } if failure.code == ErrorCode::Overloaded && !after.is_zero() => {
                Box::pin(self.wait_for_capacity(after)).await;
            }
            RetryDecision::Retry { after, .. } => sleep(after).await,
            RetryDecision::GiveUp(_) if may_fail_over => return ControlFlow::Break(Err(NoResponse::FailOver)),
            RetryDecision::GiveUp(_) => {
                if let Err(failure) = Box::pin(self.wait_for_reconnect(&endpoint, failure)).await {
                    return ControlFlow::Break(Err(failure.into()));
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Waits while all endpoints are unreachable, and then takes the current ones. Returns whether there was an outage: the
    /// attempts that failed in it do not count.
    async fn wait_out_outage(&mut self, failure: &Failure) -> Result<bool, NoResponse> {
        let OutboundRequest { context, to, has_other_backend, time_limits, .. } = self.request;

        // Another backend may return first. Each such move follows a wait, so the grace period ends them.
        let mut is_waiting = false;
        let mut fails_over = false;
        let awaited = || {
            let endpoint = outage::awaited_endpoint(context, to, self.cluster.version())?;
            fails_over = std::mem::replace(&mut is_waiting, true) && has_other_backend();
            (!fails_over).then(|| (endpoint, time_limits.deadline().at()))
        };
        let has_waited = self.is_unsent(failure) && outage::wait_while(context, self.started, awaited).await?;
        if fails_over {
            return Err(NoResponse::FailOver);
        }

        self.cluster = context.state.discovery.current(&self.cluster);
        if has_waited {
            self.retry_state = RetryState::new(*self.retry_state.policy());
        }
        Ok(has_waited)
    }

    fn is_unsent(&self, failure: &Failure) -> bool {
        failure.code.processed() == Processed::No && self.request.body.as_ref().is_none_or(ReplayBody::is_replayable)
    }

    /// A failover is not charged to the retry budget: the program had no work, or the request is one of few probes.
    fn may_fail_over(&self, result: &AttemptResult) -> bool {
        let (is_unprocessed, is_unreached) = match result.as_ref().map_err(|error| error.failure.code) {
            Ok(_) => (false, false),
            // The load of an overloaded backend must not move to a canary.
            Err(code) if Outcome::from_error(code) != Outcome::Failure => return false,
            Err(code) if code.processed() == Processed::No => (true, true),
            Err(code) => (false, code == ErrorCode::ConnectionLost),
        };
        self.failover.is_some_and(|failover| failover.is_probe || is_unreached)
            && (is_unprocessed || self.is_repeatable)
            && self.may_resend()
    }

    fn has_untried_endpoint(&self, last: &AttemptResult) -> bool {
        let last = last.as_ref().map_or_else(|error| &error.endpoint, |response| &response.pick.endpoint().key);
        let is_tried = |one: &Endpoint| one.key == *last || self.retry_state.excluded().contains(&one.key);
        self.cluster.availability(is_tried, Instant::now()) == Availability::Usable
    }

    fn on_failure(&mut self, endpoint: &EndpointKey, cause: FailureCause) -> RetryDecision {
        let request = self.request;
        let body_replayable = request.body.as_ref().is_none_or(ReplayBody::is_replayable);
        let failed = FailedAttempt { endpoint, cause, idempotent: self.is_repeatable, body_replayable };
        let deadline = request.time_limits.deadline();
        let decision =
            self.retry_state.on_failure(failed, &self.cluster, deadline, &mut request.context.rng(), Instant::now());
        if matches!(decision, RetryDecision::Retry { .. }) {
            self.record_retry();
        }
        decision
    }

    fn record_retry(&self) {
        self.request.context.state.downstream_retries.record(self.request.head.source(), self.cluster.service());
    }

    /// After the last attempt: waits for a restarting node, and then allows new attempts.
    async fn wait_for_reconnect(&mut self, endpoint: &EndpointKey, failure: Failure) -> Result<(), Failure> {
        if !self.may_resend() {
            return Err(failure);
        }
        let deadline = self.request.time_limits.own_deadline().at();
        let context = self.request.context;
        self.cluster =
            self.reconnect_wait.wait(context, endpoint, &self.cluster, failure, self.is_repeatable, deadline).await?;
        self.retry_state = RetryState::new(*self.retry_state.policy());
        Ok(())
    }

    /// A request that was refused as overloaded waits for `delay`, and then until an endpoint that was not tried has free
    /// capacity, so that a short load peak causes no errors. Returns after `delay` if too many requests wait already.
    async fn wait_for_capacity(&self, delay: Duration) {
        sleep(delay).await;
        let (started, priority) = (Instant::now(), self.request.head.priority());
        let Some(_waiting) = self.cluster.throttle(priority).wait_for_capacity(started) else { return };
        let remaining = self.request.time_limits.deadline().remaining(started);
        let until = started + (remaining / 2).min(MAX_CAPACITY_WAIT);
        let mut now = started;
        while now < until && !self.cluster.has_spare_capacity(self.retry_state.excluded(), priority, now) {
            sleep(CAPACITY_CHECK_INTERVAL).await;
            now = Instant::now();
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) fn into_cluster(self) -> Arc<Cluster> {
        self.cluster
    }
}

async fn sleep(time: Duration) {
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

/// The result of attempts that ran at the same time.
enum Round {
    Served(Box<AttemptResponse>),
    /// The response that reports a failure, or the error of the last attempt.
    Failed(AttemptResult),
}

enum Event {
    Ended(AttemptResult),
    /// The running attempts take long.
    IsSlow,
    /// The connections of all running attempts are silent.
    IsSilent,
}

/// The reason for an attempt beside the running ones.
#[derive(Clone, Copy)]
enum Duplicate {
    Silence,
    TryTimeout {
        /// The request was sent to an endpoint whose circuit breaker is half-open.
        probes_breaker: bool,
    },
    Hedge,
}

/// Attempts that run at the same time. Most requests have only one, which needs no allocation.
struct Running<'p, F>(SmallVec<[RunningAttempt<'p, F>; 1]>);

struct RunningAttempt<'p, F> {
    number: u32,
    /// Only kept for requests that may have parallel attempts.
    entry: Option<Entry>,
    result: Either<Pin<&'p mut F>, Pin<Box<F>>>,
}

impl<'p, F: Future<Output = AttemptResult>> Running<'p, F> {
    fn new(number: u32, entry: Option<Entry>, first: Pin<&'p mut F>) -> Self {
        Self([RunningAttempt { number, entry, result: Either::Left(first) }].into())
    }

    fn add(&mut self, number: u32, entry: Option<Entry>, attempt: F) {
        self.0.push(RunningAttempt { number, entry, result: Either::Right(Box::pin(attempt)) });
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter_map(|attempt| attempt.entry.as_ref())
    }

    async fn next(&mut self, silent_attempts: &AtomicU32) -> Event {
        poll_fn(|cx| {
            for at in 0..self.0.len() {
                if let Poll::Ready(result) = self.0[at].result.poll_unpin(cx) {
                    drop(self.0.swap_remove(at));
                    return Poll::Ready(Event::Ended(result));
                }
            }

            let silent = silent_attempts.load(Relaxed);
            if self.0.iter().all(|attempt| silent & attempt_bit(attempt.number) != 0) {
                silent_attempts.store(0, Relaxed);
                return Poll::Ready(Event::IsSilent);
            }
            Poll::Pending
        })
        .await
    }
}
