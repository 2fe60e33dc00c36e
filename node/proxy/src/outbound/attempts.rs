//! The attempts to send one request. Another one starts after a failure, or beside a running one whose host
//! falls silent. Slowness starts one only with `try_timeout` or `hedge`.
//!
//! The first good response is used. A running attempt is never cancelled for the sake of another one, so a slow request
//! ends as it would without the mesh. Only requests that may run twice have parallel attempts (Dean and Barroso, "The
//! Tail at Scale", CACM 2013).

use std::future::{Future, pending, poll_fn};
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use http::header::RETRY_AFTER;
use parking_lot::Mutex;
use starling_balancing::{
    Availability, Cluster, Deadline, Entry, FailedAttempt, FailureCause, Outcome, Pick, RetryDecision, RetryPolicy,
    RetryState, Session,
};
use starling_connection::{CloseReason, Connection, OutstandingRequest, RecvHalf, SendHalf, StreamError};
use starling_http::bulk_prediction::BulkPrediction;
use starling_http::{Failure, headers};
use starling_proto::error_code::Processed;
use starling_proto::hop_header::EncodeHeader;
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, EndpointKey, ErrorCode, RouteSettings, frame};
use starling_telemetry::{InheritedDeadline, RequestObserver};

use crate::outbound::charges::Charges;
use crate::outbound::failover::{Failover, HANG_CHECK_INTERVAL, ignores_health_checks, try_timeout};
use crate::outbound::request_body::{OutgoingBody, ReplayBody, RequestBody, SendBodyError, send_body};
use crate::outbound::request_head::{RemainingMillis, RequestHeadBuilder};
use crate::outbound::response::InterimResponses;
use crate::outbound::select::ReconnectWait;
use crate::outbound::{Context, Destination, outage, select, switchover};

/// Maximum interval between checks whether another attempt may start beside the running ones.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a request checks for free capacity after it was refused as overloaded.
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum wait for capacity before one attempt. Half of the remaining time is a further limit.
const MAX_CAPACITY_WAIT: Duration = Duration::from_secs(1);
/// Time that a suspended connection gets to recover after another one has reached its node.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(1);

type AttemptResult = Result<AttemptResponse, AttemptError>;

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
    /// The request may be processed on two endpoints at the same time: its method is safe, or it is declared repeatable.
    may_run_twice: bool,
    started: Instant,
    /// Binds the request to an endpoint.
    session: Option<Session>,
    /// Endpoint of the last attempt. Only kept for requests that may have parallel attempts.
    latest: Option<Entry>,
    /// From this time on, the running attempts take so long that another one starts. `None`: never.
    slow_at: Option<Instant>,
    reconnect_wait: ReconnectWait,
    failover: Option<Failover<'r>>,
}

impl<'r, 'c> Attempts<'r, 'c> {
    pub(super) fn new(
        request: &'r OutboundRequest<'c>,
        cluster: Arc<Cluster>,
        retry_state: RetryState,
        session: Option<Session>,
        failover: Option<Failover<'r>>,
        started: Instant,
    ) -> Self {
        let (policy, method) = (retry_state.policy(), request.head.method());
        Self {
            is_repeatable: policy.is_repeatable_method(method),
            // Other endpoints do not know the session.
            may_run_twice: policy.may_run_twice(method) && !request.head.is_upgrade() && session.is_none(),
            session,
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
    pub(super) async fn run(&mut self) -> Result<AttemptResponse, NoResponse> {
        let request = self.request;
        if switchover::is_pending(&self.cluster) {
            let until = switchover::end_of_wait(request.time_limits.deadline().at());
            self.cluster = Box::pin(switchover::wait_for_healthy(&request.context.state, &self.cluster, until)).await?;
        }

        let mut running = Running(Vec::new());
        // A response that reports a failure, while another attempt may still bring a better one.
        let mut failed: Option<AttemptResponse> = None;
        loop {
            let attempt = self.begin()?;
            running.start(attempt.number, self.latest.clone(), || request.attempt(attempt));
            let mut next_check = self.first_check();
            let mut hang_check = self.next_hang_check();
            let result = loop {
                let is_hang_check_next = hang_check.is_some_and(|at| next_check.is_none_or(|next| at < next));
                let wake_at = if is_hang_check_next { hang_check } else { next_check };
                let event = tokio::select! {
                    biased;
                    event = running.next(&request.silent_attempts) => event,
                    () = select::sleep_until(wake_at) => Event::IsSlow,
                };
                match event {
                    Event::Ended(Ok(response)) if !response.is_failure(self.retry_state.policy(), self.is_probe()) => {
                        return Ok(response);
                    }
                    Event::Ended(result) => {
                        // A response tells the client more than an error of the mesh.
                        let result = if let Some(response) = failed.take() { result.or(Ok(response)) } else { result };
                        if running.0.is_empty() {
                            break result;
                        }
                        if let Ok(response) = result {
                            failed = Some(response);
                            let now = Instant::now();
                            next_check = Some((now + self.started.elapsed()).max(self.slow_at.unwrap_or(now)));
                        }
                    }
                    Event::IsSlow if is_hang_check_next => {
                        let leaves =
                            |failover: Failover<'_>| failover.leaves(request.context, &self.cluster, running.entries());
                        if self.may_resend() && self.failover.is_some_and(leaves) {
                            return Err(NoResponse::FailOver);
                        }
                        hang_check = self.next_hang_check();
                    }
                    Event::IsSilent => {
                        if let Some(attempt) = self.begin_beside(&running, Duplicate::Silence) {
                            running.start(attempt.number, self.latest.clone(), || request.attempt(attempt));
                        }
                    }
                    Event::IsSlow => {
                        next_check = self.next_check();
                        let is_overdue = self.slow_at.is_some_and(|slow_at| Instant::now() >= slow_at);
                        let reason = if is_overdue { Duplicate::TryTimeout } else { Duplicate::Hedge };
                        if let Some(attempt) = self.begin_beside(&running, reason) {
                            running.start(attempt.number, self.latest.clone(), || request.attempt(attempt));
                        } else if let Some(response) = failed.take() {
                            break Ok(response);
                        }
                    }
                }
            };
            drop(running.0.drain(..));
            request.silent_attempts.store(0, Relaxed);
            if let ControlFlow::Break(result) = self.prepare_retry(result).await {
                return result;
            }
        }
    }

    /// Chooses the endpoint of an attempt while no other is running.
    fn begin(&mut self) -> Result<Attempt<'r>, Failure> {
        if self.request.time_limits.deadline().is_expired(Instant::now()) {
            return Err(Failure::new(ErrorCode::Deadline, "the deadline has passed"));
        }
        let may_probe = self.is_repeatable && self.retry_state.policy().allows_retries();
        let (context, excluded) = (self.request.context, self.retry_state.excluded());
        let pick = select::pick(context, &self.cluster, self.session.as_ref(), excluded, may_probe)?;
        Ok(self.attempt(pick, false))
    }

    fn attempt(&mut self, mut pick: Pick, is_hedge: bool) -> Attempt<'r> {
        if self.request.size.is_large_upload() {
            pick.exempt_from_stall_detection();
        }
        if self.may_run_twice {
            self.latest = Some(pick.entry().clone());
        }
        let number = self.retry_state.attempt_number();
        let has_alternative = (self.may_follow(number) || self.failover.is_some()) && self.session.is_none();
        let may_move = self.is_repeatable && (number < self.retry_state.policy().retries || self.failover.is_some());
        let cluster = Arc::clone(&self.cluster);
        Attempt { cluster, pick, number, is_hedge, has_alternative, may_move, failover: self.failover }
    }

    /// Whether another endpoint could get the request after the attempt with this number.
    fn may_follow(&self, number: u32) -> bool {
        number < self.retry_state.policy().retries && self.cluster.candidates().nth(number as usize + 1).is_some()
    }

    /// When to check for the first time whether another attempt is to start beside the one that begins now.
    fn first_check(&mut self) -> Option<Instant> {
        if !self.may_run_twice || !self.may_follow(self.retry_state.attempt_number()) {
            return None;
        }
        let request = self.request;
        let try_timeout = request.context.state.defaults.load().try_timeout;
        if request.time_limits.attempt_timeout.is_none() {
            self.slow_at = self.cluster.attempt_deadline(request.time_limits.deadline(), try_timeout, Instant::now());
        }
        let is_hedged = self.cluster.policy().hedge && self.retry_state.attempt_number() == 0;
        let hedge_at = is_hedged.then(|| self.cluster.hedge_delay()).flatten().map(|delay| Instant::now() + delay);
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
        let may_leave = self.may_run_twice && self.failover.is_some() && !self.is_try_timeout_off();
        may_leave.then(|| Instant::now() + HANG_CHECK_INTERVAL)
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
        running: &Running<impl Future<Output = AttemptResult>>,
        reason: Duplicate,
    ) -> Option<Attempt<'r>> {
        let request = self.request;
        let now = Instant::now();
        let latest = self.latest.as_ref()?;

        let is_wanted = match reason {
            Duplicate::Silence => !self.is_try_timeout_off(),
            Duplicate::TryTimeout => !running.entries().any(|entry| self.is_long_running(entry, now)),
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
            Duplicate::TryTimeout | Duplicate::Hedge => !self.cluster.is_responsive(entry, now),
        };
        let mut excluded = self.retry_state.excluded().to_vec();
        excluded.push(latest.endpoint().key.clone());
        excluded.extend(self.cluster.entries().iter().filter(is_no_better).map(|entry| entry.endpoint().key.clone()));
        if self.cluster.candidates().all(|entry| excluded.contains(&entry.endpoint().key)) {
            return None;
        }

        let pick = || select::pick(request.context, &self.cluster, None, &excluded, false).ok();
        let pick = match reason {
            Duplicate::Silence if self.cluster.budget().withdraw_for_transport_failure(now) => pick()?,
            Duplicate::TryTimeout if self.cluster.budget().withdraw(now) => pick()?,
            Duplicate::Hedge => {
                pick().filter(|pick| self.cluster.try_hedge(pick.entry(), self.started.elapsed(), now))?
            }
            Duplicate::Silence | Duplicate::TryTimeout => return None,
        };

        let latest = latest.endpoint().key.clone();
        self.retry_state.on_parallel_attempt(latest);
        self.record_retry();
        Some(self.attempt(pick, true))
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
    async fn prepare_retry(&mut self, result: AttemptResult) -> ControlFlow<Result<AttemptResponse, NoResponse>> {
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
        let AttemptError { endpoint, failure } = failure;
        if outage::is_caused_by_network(failure.code) && !may_fail_over {
            match Box::pin(self.wait_out_outage(failure.code)).await {
                Ok(true) => return ControlFlow::Continue(()),
                Ok(false) => {}
                Err(_) => return ControlFlow::Break(Err(failure.into())),
            }
        }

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
    async fn wait_out_outage(&mut self, error: ErrorCode) -> Result<bool, Failure> {
        let OutboundRequest { context, to, time_limits, body, .. } = self.request;
        let is_unsent = error.processed() == Processed::No && body.as_ref().is_none_or(ReplayBody::is_replayable);

        let awaited = || {
            let endpoint = outage::awaited_endpoint(context, to, self.cluster.version())?;
            Some((endpoint, time_limits.deadline().at()))
        };
        let has_waited = is_unsent && outage::wait_while(context, self.started, awaited).await?;

        if let Some(current) = context.state.clusters.load().successor(&self.cluster, Instant::now()) {
            self.cluster = Arc::clone(current);
        }
        if has_waited {
            self.retry_state = RetryState::new(*self.retry_state.policy());
        }
        Ok(has_waited)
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
        let deadline = self.request.time_limits.deadline().at();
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

#[allow(clippy::large_enum_variant, reason = "short-lived, and usually the large variant")]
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
    TryTimeout,
    Hedge,
}

const fn attempt_bit(number: u32) -> u32 {
    1_u32.rotate_left(number)
}

/// Attempts that run at the same time.
struct Running<F>(Vec<RunningAttempt<F>>);

struct RunningAttempt<F> {
    number: u32,
    /// Only kept for requests that may have parallel attempts.
    entry: Option<Entry>,
    result: Pin<Box<F>>,
}

impl<F: Future<Output = AttemptResult>> Running<F> {
    fn start(&mut self, number: u32, entry: Option<Entry>, attempt: impl FnOnce() -> F) {
        self.0.push(RunningAttempt { number, entry, result: crate::pin_in_place(attempt) });
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter_map(|attempt| attempt.entry.as_ref())
    }

    async fn next(&mut self, silent_attempts: &AtomicU32) -> Event {
        poll_fn(|cx| {
            for at in 0..self.0.len() {
                if let Poll::Ready(result) = self.0[at].result.as_mut().poll(cx) {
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

/// A request that can be sent to several endpoints.
pub(super) struct OutboundRequest<'c> {
    pub(super) context: &'c Context,
    pub(super) to: &'c Destination,
    pub(super) head: RequestHeadBuilder<'c>,
    /// `None`: the request has no body.
    pub(super) body: Option<ReplayBody<RequestBody>>,
    pub(super) time_limits: TimeLimits,
    /// Its rule has `retry.attempts`, so an attempt that exceeds `backendRequest` is repeated even at the same endpoint.
    pub(super) retries_timeouts: bool,
    pub(super) interim_responses: &'c InterimResponses,
    pub(super) observer: Mutex<RequestObserver>,
    pub(super) size: BulkPrediction,
    /// An attempt has received a response, so the others are cancelled.
    pub(super) has_response: AtomicBool,
    /// Bit N is set when attempt N finds its connection silent.
    pub(super) silent_attempts: AtomicU32,
    pub(super) charges: &'c Charges,
}

/// Time limits of a request.
pub(super) struct TimeLimits {
    /// Time limit, unless the client declares one.
    timeout: Duration,
    deadline: Deadline,
    /// Deadline of the parent request, for which this one is made.
    inherited: Option<InheritedDeadline>,
    /// Time for the response head of each attempt: `backendRequest` of a rule.
    attempt_timeout: Option<Duration>,
    /// When the body was sent in full. An undeclared timeout starts then.
    sent_at: OnceLock<Instant>,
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

    fn own_deadline(&self) -> Deadline {
        self.sent_at.get().map_or(self.deadline, |sent_at| self.deadline.for_response(self.timeout, *sent_at))
    }

    /// Waits until the deadline has passed, and follows its change at the end of the parent request.
    async fn expired(&self) {
        if let Some(inherited) = &self.inherited {
            tokio::select! {
                biased;
                () = inherited.parent_ended() => {}
                () = select::sleep_until(self.deadline().at()) => return,
            }
        }

        select::sleep_until(self.deadline().at()).await;
    }
}

/// One attempt, before it starts.
struct Attempt<'f> {
    cluster: Arc<Cluster>,
    pick: Pick,
    /// 0 is the first.
    number: u32,
    /// It runs beside another attempt.
    is_hedge: bool,
    /// Another endpoint can be tried if this one cannot be reached.
    has_alternative: bool,
    /// The request may be sent again if the node is lost.
    may_move: bool,
    failover: Option<Failover<'f>>,
}

/// The head of a response, with both directions of its stream.
struct ResponseStart {
    head: v1::ResponseHead,
    recv: RecvHalf,
    send: Option<SendHalf>,
    remaining_body: Option<BodyTransfer>,
}

impl OutboundRequest<'_> {
    /// Whether the client has sent the whole body, and it was forwarded.
    fn is_fully_sent(&self) -> bool {
        self.body.is_none() || self.time_limits.sent_at.get().is_some()
    }

    /// Sends the request to an endpoint, and waits for the response head.
    async fn attempt(&self, attempt: Attempt<'_>) -> Result<AttemptResponse, AttemptError> {
        let Attempt { cluster, pick, number, is_hedge, has_alternative, may_move, failover } = attempt;
        let (context, endpoint) = (self.context, Arc::clone(pick.endpoint()));
        let pending = PendingAttempt::new(pick, &cluster, self.time_limits.deadline(), &self.has_response);
        let connect_timeout = || self.time_limits.deadline().connect_timeout(has_alternative, Instant::now());
        let error = |failure: Failure| {
            self.observer.lock().on_attempt_failed(&endpoint, failure.code);
            AttemptError { endpoint: endpoint.key.clone(), failure }
        };
        let primary = match select::connect(context, connect_timeout, &endpoint).await {
            Ok(primary) => primary,
            Err(failure) => {
                pending.fail(&failure);
                return Err(error(failure));
            }
        };
        let bulk = if self.size.prefers_tcp() { select::bulk_connection(context, &primary, &endpoint) } else { None };
        let mut connection = bulk.unwrap_or_else(|| primary.clone());
        self.observer.lock().on_attempt(&endpoint);
        let opened = select::open(context, &mut connection, &endpoint, connect_timeout).await;
        let outstanding = connection.begin_call();
        let was_sent = opened.is_ok();
        let lost = async {
            connection.silent().await;
            Box::pin(self.leave_lost_node(&connection, number, &cluster, failover)).await;
        };
        let result = match opened {
            Ok(stream) => tokio::select! {
                biased;
                result = self.exchange(stream, number, endpoint.key.instance) => result,
                () = lost, if may_move => Err(StreamError::from(CloseReason::Suspended).into()),
            },
            Err(failure) => Err(failure),
        };
        let failure = match result {
            Ok(ResponseStart { head, recv, send, remaining_body }) if head.error.is_empty() => {
                if head.over_quota {
                    self.charges.on_failed(ErrorCode::Quota);
                }
                let pick = pending.responded();
                select::record_load(context, self.head.source(), &cluster, &pick, &head);
                return Ok(AttemptResponse { is_hedge, head, recv, send, remaining_body, pick, outstanding });
            }
            Ok(ResponseStart { head, .. }) => {
                select::record_load(context, self.head.source(), &cluster, pending.pick(), &head);
                // Reported for the primary connection, so that the pool learns that the peer drains.
                select::remote_failure(&primary, head)
            }
            Err(failure) => failure,
        };
        if was_sent {
            self.charges.on_failed(failure.code);
        }
        if is_hedge && failure.code == ErrorCode::Overloaded {
            context.state.telemetry.on_hedge_rejected();
        }
        pending.fail(&failure);
        Err(error(failure))
    }

    /// Reports the silence of an attempt's connection. Returns once that is suspended, and the request can go elsewhere.
    async fn leave_lost_node(
        &self,
        connection: &Connection,
        number: u32,
        cluster: &Cluster,
        failover: Option<Failover<'_>>,
    ) {
        let is_reachable = |on_same_node: bool| {
            let is_wanted = |endpoint: &Endpoint| (endpoint.spiffe == connection.peer().spiffe) == on_same_node;
            outage::is_reachable(self.context, self.to, cluster.version(), is_wanted)
        };

        while self.body.as_ref().is_none_or(ReplayBody::is_replayable) {
            connection.silent().await;
            self.silent_attempts.fetch_or(attempt_bit(number), Relaxed);

            if connection.is_suspended() {
                // A pinned call has a failover only if another pod of its headless Service is ready.
                let may_fail_over =
                    failover.is_some_and(|failover| self.to.pin.is_some() || (failover.has_other_backend)());
                if may_fail_over || is_reachable(false) {
                    return;
                }

                // If the whole node is back, the request must not run there a second time.
                if is_reachable(true) && !connection.responds_within(RECOVERY_TIMEOUT).await {
                    return;
                }
            }

            tokio::time::sleep(outage::CHECK_INTERVAL).await;
        }

        pending::<()>().await;
    }

    async fn exchange(
        &self,
        (mut send, mut recv): (SendHalf, RecvHalf),
        number: u32,
        instance: u32,
    ) -> Result<ResponseStart, Failure> {
        let (remaining_ms, time_runs) = self.remaining_time();
        let head = self.head.head(number, instance, remaining_ms, time_runs, self.charges.on_sent());
        let (send, body_transfer) = if self.head.is_upgrade() {
            let body = self.head.upgrade_body();
            let sending = async {
                send.send_head(head).await?;
                if body.is_empty() { Ok(()) } else { send.send_data(body).await }
            };
            tokio::select! {
                biased;
                sent = sending => sent?,
                () = select::sleep_until(self.time_limits.deadline().at()) => {
                    let why = "the request could not be sent before the deadline";
                    return Err(Failure::new(ErrorCode::Deadline, why));
                }
            }
            (Some(send), None)
        } else {
            (None, self.send_head(head, send)?)
        };
        match self.wait_for_head(&mut recv, body_transfer).await {
            Ok((head, remaining_body)) => Ok(ResponseStart { head, recv, send, remaining_body }),
            Err(error) => {
                recv.stop(ErrorCode::Cancelled);
                Err(error)
            }
        }
    }

    /// Remaining time in milliseconds for the remote node, and whether it elapses while the body is still being sent.
    /// An undeclared timeout starts at the end of the body; the deadline of a parent request is running already.
    fn remaining_time(&self) -> (RemainingMillis, bool) {
        let now = Instant::now();
        let own = self.time_limits.own_deadline();
        let earliest = own.limited_to(self.time_limits.inherited.as_ref().and_then(InheritedDeadline::announced));
        let inherited = (earliest != own).then(|| earliest.to_hop_millis(now));

        let time_runs = self.is_fully_sent() || own.is_declared() || inherited.is_some();
        (RemainingMillis { own: own.to_hop_millis(now), inherited }, time_runs)
    }

    /// Sends the head with the available part of the body. Returns the transfer of the rest, if there is any.
    fn send_head(&self, head: impl EncodeHeader, mut send: SendHalf) -> Result<Option<BodyTransfer>, StreamError> {
        let mut body = OutgoingBody::new(self.body.clone());
        let (data, is_all) = body.take_ready();
        let sent = send.send_head_and(head, data, is_all).now_or_never().transpose()?;
        if is_all {
            self.on_sent();
        }
        Ok(if is_all && sent.is_some() { None } else { Some(Box::pin(send_body(body, send))) })
    }

    /// The request was sent. An undeclared timeout starts once the client has sent the whole body.
    fn on_sent(&self) {
        if self.body.as_ref().is_some_and(ReplayBody::has_ended) {
            let _ = self.time_limits.sent_at.set(Instant::now());
        }
    }

    /// Waits for the response head while the body is sent. If the head arrives first, the unfinished transfer is
    /// returned with it.
    async fn wait_for_head(
        &self,
        recv: &mut RecvHalf,
        mut body_transfer: Option<BodyTransfer>,
    ) -> Result<(v1::ResponseHead, Option<BodyTransfer>), Failure> {
        let request_body = if body_transfer.is_some() { self.body.as_ref() } else { None };
        let mut reading = pin!(async {
            loop {
                let head = recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await?;
                if !is_interim(&head) {
                    return Ok::<_, StreamError>(head);
                }
                match request_body {
                    Some(request_body) if head.taken => request_body.on_accepted(),
                    _ => self.interim_responses.send(head),
                }
            }
        });
        let mut attempt_end = None;
        loop {
            let deadline = self.time_limits.deadline();
            if let Some(timeout) = self.time_limits.attempt_timeout.filter(|_| self.is_fully_sent()) {
                attempt_end.get_or_insert_with(|| Instant::now() + timeout);
            }
            // Without a declared deadline, an upload may take any time.
            let is_uploading = body_transfer.is_some() && !deadline.is_declared() && !self.is_fully_sent();
            tokio::select! {
                biased;
                head = &mut reading => return Ok((head?, body_transfer)),
                end = async { body_transfer.as_mut().expect("guarded").await }, if body_transfer.is_some() => {
                    body_transfer = None;
                    if let Err(SendBodyError::Caller(error)) = end {
                        return Err(Failure::new(error.code, error.to_string()));
                    }
                    // If the stream failed, reading the response returns the reason.
                    self.on_sent();
                }
                () = self.time_limits.expired(), if !is_uploading => {
                    return Err(Failure::new(ErrorCode::Deadline, "no response before the deadline"));
                }
                () = select::sleep_until(attempt_end) => {
                    return Err(Failure::new(ErrorCode::TryTimeout, "no response within backendRequest of the route"));
                }
            }
        }
    }
}

/// An attempt that ended without a response from the application.
struct AttemptError {
    endpoint: EndpointKey,
    failure: Failure,
}

/// The response head of an attempt, and the streams for the rest.
pub(super) struct AttemptResponse {
    /// The attempt ran beside another one.
    pub(super) is_hedge: bool,
    pub(super) head: v1::ResponseHead,
    pub(super) recv: RecvHalf,
    /// Sending direction, for a response that switches protocols.
    pub(super) send: Option<SendHalf>,
    /// Transfer of the request body, if it is still running.
    pub(super) remaining_body: Option<BodyTransfer>,
    pub(super) pick: Pick,
    pub(super) outstanding: OutstandingRequest,
}

impl AttemptResponse {
    /// Whether `policy` treats the response as a failure of the application.
    fn is_failure(&self, policy: &RetryPolicy, is_probe: bool) -> bool {
        let status = u16::try_from(self.head.status).unwrap_or_default();
        let grpc_status = headers::grpc_status(&self.head.headers);
        let is_postponed = || policy.honors_retry_after && !self.pick.is_probe() && self.asks_to_wait();
        (policy.is_failure(status, grpc_status) && !is_postponed())
            || (is_probe && Outcome::from_response(status, grpc_status) == Outcome::Failure)
    }

    fn asks_to_wait(&self) -> bool {
        self.head.headers.iter().any(|field| field.name == RETRY_AFTER.as_str().as_bytes() && field.value != "0")
    }

    /// Cancels the response, since another endpoint is to replace it.
    fn discard(self) {
        let Self { mut recv, pick, .. } = self;
        recv.stop(ErrorCode::Cancelled);
        pick.finish(Outcome::Failure, Instant::now());
    }
}

/// Whether this is the head of an interim response (1xx, except 101).
fn is_interim(head: &v1::ResponseHead) -> bool {
    head.error.is_empty() && (100..200).contains(&head.status) && head.status != 101
}

pub(super) type BodyTransfer = Pin<Box<dyn Future<Output = Result<(), SendBodyError>> + Send>>;

/// A running attempt. If it is dropped, its endpoint is recorded as not having responded so far.
struct PendingAttempt<'r> {
    pick: Option<Pick>,
    cluster: Arc<Cluster>,
    started: Instant,
    has_deadline: bool,
    /// Whether any attempt of the request has received a response.
    has_response: &'r AtomicBool,
}

impl<'r> PendingAttempt<'r> {
    fn new(pick: Pick, cluster: &Arc<Cluster>, deadline: Deadline, has_response: &'r AtomicBool) -> Self {
        let has_deadline = deadline.at().is_some();
        Self { pick: Some(pick), cluster: Arc::clone(cluster), started: Instant::now(), has_deadline, has_response }
    }

    const fn pick(&self) -> &Pick {
        self.pick.as_ref().expect("it is taken at the end")
    }

    fn responded(mut self) -> Pick {
        self.cluster.on_response(self.started.elapsed(), Instant::now());
        self.has_response.store(true, Relaxed);
        self.pick.take().expect("it is taken once")
    }

    /// Outcome to record if the attempt is abandoned now.
    fn abandoned_outcome(&self) -> Outcome {
        match self.has_deadline {
            _ if self.has_response.load(Relaxed) => Outcome::LostHedge,
            true => Outcome::TimedOut,
            false => Outcome::Abandoned,
        }
    }

    fn fail(mut self, failure: &Failure) {
        let pick = self.pick.take().expect("it is taken once");
        // The short timeout of one route must not open a circuit breaker for all callers.
        let is_timeout = failure.code == ErrorCode::TryTimeout;
        let outcome = if is_timeout { Outcome::TimedOut } else { pick.outcome_of(failure.code) };
        pick.finish(outcome, Instant::now());
    }
}

impl Drop for PendingAttempt<'_> {
    fn drop(&mut self) {
        let Some(pick) = self.pick.take() else { return };
        self.cluster.on_attempt_timeout(self.started.elapsed());
        pick.finish(self.abandoned_outcome(), Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use starling_balancing::Clusters;
    use starling_proto::testing::endpoint;
    use starling_proto::{ServiceName, Services};

    use super::*;

    #[test]
    fn slower_of_parallel_attempts_is_not_reported_as_timed_out() {
        let now = Instant::now();
        let orders: ServiceName = "orders".parse().unwrap();
        let services = Services::from([(orders.clone(), [1, 2].map(|n| endpoint("orders", n)).into())]);
        let clusters = Clusters::new(now).rebuild(&Arc::new(services), now);
        let cluster = clusters.cluster(&orders).unwrap();
        let (has_response, other_request) = (AtomicBool::new(false), AtomicBool::new(false));
        let deadline = Deadline::default_from(now);
        let pick = || cluster.pick(&[], |_| false, &mut rand::rng(), now).unwrap();
        let attempt = |has_response| PendingAttempt::new(pick(), cluster, deadline, has_response);
        let [first, second, other] = [&has_response, &has_response, &other_request].map(attempt);
        assert_eq!(first.abandoned_outcome(), Outcome::TimedOut);
        drop(second.responded());
        assert_eq!([first.abandoned_outcome(), other.abandoned_outcome()], [Outcome::LostHedge, Outcome::TimedOut]);
    }
}
