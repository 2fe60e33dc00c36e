//! The attempts to send one request. Another one starts after a failure, or beside a running one that takes long.
//!
//! The first good response is used. A running attempt is never cancelled for the sake of another one, so a slow request
//! ends as it would without the mesh. Only requests that may run twice have parallel attempts (Dean and Barroso, "The
//! Tail at Scale", CACM 2013).

use std::future::{Future, poll_fn};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Poll;
use std::time::{Duration, Instant};

use starling_http::Failure;
use starling_proto::{EndpointKey, ErrorCode};
use starling_routing::{Cluster, Entry, FailedAttempt, FailureCause, Pick, RetryDecision, RetryState, Session};

use crate::in_place;
use crate::outbound::attempt::{Attempt, OutboundRequest};
use crate::outbound::attempt_result::{AttemptError, AttemptResponse};
use crate::outbound::reconnect_wait::ReconnectWait;
use crate::outbound::replay_body::ReplayBody;
use crate::outbound::select;

/// Maximum interval between checks whether another attempt may start beside the running ones.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a request checks for free capacity after it was refused as overloaded.
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum wait for capacity before one attempt. Half of the remaining time is a further limit.
const MAX_CAPACITY_WAIT: Duration = Duration::from_secs(1);

type AttemptResult = Result<AttemptResponse, AttemptError>;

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
}

impl<'r, 'c> Attempts<'r, 'c> {
    pub(super) fn new(
        request: &'r OutboundRequest<'c>,
        cluster: Arc<Cluster>,
        retry_state: RetryState,
        session: Option<Session>,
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
        }
    }

    /// Sends the request until a response can be returned, or nothing more can be tried.
    pub(super) async fn run(&mut self) -> Result<AttemptResponse, Failure> {
        let request = self.request;
        let mut running = Running(Vec::new());
        // A response that reports a failure, while another attempt may still bring a better one.
        let mut failed: Option<AttemptResponse> = None;
        loop {
            let attempt = self.begin()?;
            running.start(|| request.attempt(attempt));
            let mut next_check = self.first_check();
            let result = loop {
                let event = tokio::select! {
                    biased;
                    event = running.next(&request.is_silent) => event,
                    () = select::sleep_until(next_check) => Event::IsSlow,
                };
                match event {
                    Event::Ended(Ok(response)) if !response.is_failure(self.retry_state.policy()) => {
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
                    Event::IsSlow | Event::IsSilent => {
                        next_check = self.next_check();
                        if let Some(attempt) = self.begin_beside(matches!(event, Event::IsSilent)) {
                            running.start(|| request.attempt(attempt));
                        } else if let Some(response) = failed.take() {
                            break Ok(response);
                        }
                    }
                }
            };
            drop(running.0.drain(..));
            if let ControlFlow::Break(result) = self.prepare_retry(result).await {
                return result;
            }
        }
    }

    /// Chooses the endpoint of an attempt while no other is running.
    fn begin(&mut self) -> Result<Attempt, Failure> {
        if self.request.time_limits.deadline().is_expired(Instant::now()) {
            return Err(Failure::new(ErrorCode::Deadline, "the deadline has passed"));
        }
        let may_probe = self.is_repeatable && self.retry_state.policy().allows_retries();
        let (context, excluded) = (self.request.context, self.retry_state.excluded());
        let pick = select::pick(context, &self.cluster, self.session.as_ref(), excluded, may_probe)?;
        Ok(self.attempt(pick, false))
    }

    fn attempt(&mut self, mut pick: Pick, is_hedge: bool) -> Attempt {
        if self.request.size.is_large_upload() {
            pick.exempt_from_stall_detection();
        }
        if self.may_run_twice {
            self.latest = Some(pick.entry().clone());
        }
        let number = self.retry_state.attempt_number();
        let has_alternative = self.may_follow(number) && self.session.is_none();
        Attempt { cluster: Arc::clone(&self.cluster), pick, number, is_hedge, has_alternative }
    }

    /// Whether another endpoint could get the request after the attempt with this number.
    fn may_follow(&self, number: u32) -> bool {
        number < self.retry_state.policy().retries && self.cluster.len() > number as usize + 1
    }

    /// When to check for the first time whether another attempt is to start beside the one that begins now.
    fn first_check(&mut self) -> Option<Instant> {
        if !self.may_run_twice || !self.may_follow(self.retry_state.attempt_number()) {
            return None;
        }
        let request = self.request;
        self.slow_at = select::attempt_deadline(request.context, &self.cluster, request.time_limits.deadline());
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

    /// Chooses another endpoint for an attempt beside the running ones. `None`: none is needed, or the budgets do not
    /// allow it. `is_silent`: the connection of the running attempt fell silent.
    fn begin_beside(&mut self, is_silent: bool) -> Option<Attempt> {
        let (request, now) = (self.request, Instant::now());
        let latest = self.latest.as_ref()?;
        let deadline = request.time_limits.deadline();
        let is_possible = self.may_follow(self.retry_state.attempt_number())
            && request.body.as_ref().is_none_or(ReplayBody::is_copied)
            && !deadline.cannot_finish(self.cluster.latency_min(now), now);
        let is_slow = self.slow_at.is_some_and(|slow_at| now >= slow_at);
        if !is_possible || (is_slow && !is_silent && self.is_long_running(latest, now)) {
            return None;
        }
        let mut excluded = self.retry_state.excluded().to_vec();
        excluded.push(latest.endpoint().key.clone());
        let is_stalled = |entry: &&Entry| !self.cluster.is_responsive(entry, now);
        excluded.extend(self.cluster.entries().iter().filter(is_stalled).map(|entry| entry.endpoint().key.clone()));
        let pick = select::pick(request.context, &self.cluster, None, &excluded, false).ok()?;
        // The budget is charged last, so that nothing is charged if there is no endpoint.
        let is_granted = if is_silent {
            self.cluster.budget().withdraw_for_transport_failure(now)
        } else if is_slow {
            self.cluster.budget().withdraw(now)
        } else {
            self.cluster.try_hedge(pick.entry(), self.started.elapsed(), now)
        };
        if !is_granted {
            return None;
        }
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
    }

    /// Waits before the next attempt, after the last one has failed. Breaks with the result for the client if there is
    /// no next one.
    async fn prepare_retry(&mut self, result: AttemptResult) -> ControlFlow<Result<AttemptResponse, Failure>> {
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
        match self.on_failure(&endpoint, failure.code.into()) {
            // The first retry goes to another endpoint at once, since that one may have free capacity.
            RetryDecision::Retry { after, .. } if failure.code == ErrorCode::Overloaded && !after.is_zero() => {
                Box::pin(self.wait_for_capacity(after)).await;
            }
            RetryDecision::Retry { after, .. } => sleep(after).await,
            RetryDecision::GiveUp(_) => {
                if let Err(failure) = Box::pin(self.wait_for_reconnect(&endpoint, failure)).await {
                    return ControlFlow::Break(Err(failure));
                }
            }
        }
        ControlFlow::Continue(())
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
        let replayable = self.request.body.as_ref().is_none_or(ReplayBody::is_replayable);
        if !replayable || !self.retry_state.policy().allows_retries() {
            return Err(failure);
        }
        let deadline = self.request.time_limits.deadline().at();
        self.cluster = self.reconnect_wait.wait(self.request.context, endpoint, failure, deadline).await?;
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
    /// The connection of an attempt fell silent.
    IsSilent,
}

/// Attempts that run at the same time.
struct Running<F>(Vec<Pin<Box<F>>>);

impl<F: Future<Output = AttemptResult>> Running<F> {
    fn start(&mut self, attempt: impl FnOnce() -> F) {
        self.0.push(in_place::pin(attempt));
    }

    async fn next(&mut self, is_silent: &AtomicBool) -> Event {
        poll_fn(|cx| {
            for at in 0..self.0.len() {
                if let Poll::Ready(result) = self.0[at].as_mut().poll(cx) {
                    drop(self.0.swap_remove(at));
                    return Poll::Ready(Event::Ended(result));
                }
            }
            if is_silent.load(Relaxed) {
                is_silent.store(false, Relaxed);
                return Poll::Ready(Event::IsSilent);
            }
            Poll::Pending
        })
        .await
    }
}
