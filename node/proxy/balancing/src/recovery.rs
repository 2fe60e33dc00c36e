//! What happens to a request or connection after a failure. HTTP and TCP only carry out these [steps](Step).
//!
//! If a host dies, a call that it has **already received** follows [`OnLoss::step`]: a safe request moves to another endpoint,
//! and any other waits for the host, as it would on a direct connection. A [`Round`] may start further attempts meanwhile. Once an attempt has **failed**,
//! [`Recovery::on_failure`] takes the first of these that applies:
//!
//! ```text
//! nothing was sent, and its session's node may return  --> Session --------------------------------+
//! the rule has another backend, and this one is spent  --> fail over                               |
//! nothing was sent, and all endpoints are cut off      --> Outage ------------ new retries --------+
//! the gateways to its linked mesh have lost their link --> LinkOutage -------- new retries --------+
//! the retry policy allows it                           --> Backoff --> Capacity, if overloaded ----+--> NoPrimary --> attempt
//! the service may be changing its primary              --> Switchover -------- new retries --------+   (if none is healthy)
//! its node or its program restarts                     --> Restart ----------- new retries --------+
//! otherwise                                            --> give up
//! ```
//!
//! A *backend* is a destination of a route rule, and has its own endpoints. A *session* binds calls to one endpoint. In
//! an *outage*, all endpoints are cut off from this node. In a *switchover*, a service with strict health checks changes
//! its primary. A *stream* is a TCP connection or a UDP flow.

mod link_outage;
mod mesh_view;
mod round;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use starling_proto::error_code::Processed;
use starling_proto::{Endpoint, EndpointKey, ErrorCode, LinkState, Priority, SpiffeId};

pub use self::mesh_view::{MeshView, OtherBackend};
pub use self::round::{BodyReuse, RequestFacts, Round, RoundEvent, RoundStep, Timers};
use crate::{
    Availability, Cluster, Deadline, Entry, FailedAttempt, FailureCause, Outcome, Pick, PickError, PickOptions,
    RetryDecision, RetryPolicy, RetryState, Session,
};

/// All limits, apart from `mesh.outage_grace`. The deadline of the call ends each wait too.
pub mod limits {
    use std::time::Duration;

    /// Maximum wait for a node or a program that restarts. A call waits for a program only if it began this soon after its loss.
    pub const RESTART: Duration = Duration::from_secs(5);
    /// Maximum wait for the next primary.
    pub const SWITCHOVER: Duration = Duration::from_secs(5);
    /// Maximum wait of a session for a silent node.
    pub const SESSION: Duration = Duration::from_secs(2);
    /// Maximum wait for capacity before one attempt.
    pub const CAPACITY: Duration = Duration::from_secs(1);
    /// Time that a suspended connection gets to recover after another one has reached its node.
    pub const RESUMPTION: Duration = Duration::from_secs(1);
    /// Time after the start of this node in which it may not have reached the others yet.
    pub const START_PERIOD: Duration = Duration::from_secs(10);
    /// Minimum pause before another attempt at a node that stops or starts.
    pub const MIN_PAUSE: Duration = Duration::from_millis(50);
    /// Maximum pause before another attempt at a program that starts.
    pub const MAX_PAUSE: Duration = Duration::from_secs(2);
    /// Maximum pause before another attempt at a gateway whose link is down.
    pub const MAX_LINK_PAUSE: Duration = Duration::from_secs(1);
    /// Interval for checking things that recover without an announcement: a primary, a circuit breaker, the retry budget.
    pub const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
    /// Interval for checking capacity, which each finished request frees.
    pub const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(5);
}

/// Whether and when a call may be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// A request that may run twice at the same time, such as a GET.
    Safe,
    /// A request that must not run twice, such as a POST or PUT.
    Write,
    /// A safe request of a linked mesh. It may leave a lost host, but only its calling node sends it again.
    ForeignSafe,
    /// A TCP connection. It sends nothing until it is accepted.
    Connection,
    /// A UDP flow. It waits for no outage and no session, because its datagrams would be stale.
    Flow,
}

impl CallKind {
    /// The kind of a request with this method.
    #[must_use]
    pub fn of_request(method: &str, policy: &RetryPolicy) -> Self {
        if policy.may_run_twice(method) { Self::Safe } else { Self::Write }
    }

    /// The kind of the same request at an exporting gateway, which repeats nothing that a program may have received.
    #[must_use]
    pub const fn for_foreign_caller(self) -> Self {
        if matches!(self, Self::Safe) { Self::ForeignSafe } else { Self::Write }
    }

    const fn may_repeat(self) -> bool {
        !matches!(self, Self::Write | Self::ForeignSafe)
    }

    const fn is_stream(self) -> bool {
        matches!(self, Self::Connection | Self::Flow)
    }
}

/// The properties of a call that decide how it recovers.
#[derive(Debug)]
pub struct CallProfile {
    /// Whether and when the call may be repeated.
    pub kind: CallKind,
    /// When the client made the call.
    pub started: Instant,
    /// Binds the call to an endpoint.
    pub session: Option<Session>,
    /// The call names one instance.
    pub is_pinned: bool,
    /// Priority under overload.
    pub priority: Priority,
    /// `None`: no other backend could take the call when this backend was chosen.
    pub failover: Option<Failover>,
    /// The call may wait for a program that is gone. A stream does so only if its client has sent data: it would be refused
    /// without the mesh, and may have a fallback.
    pub awaits_program: bool,
}

/// Lets a request go to another backend if its program was not reached, hangs, or its node was lost.
#[derive(Debug, Clone, Copy)]
pub struct Failover {
    /// The request tests a backend that has failed before, so it leaves after any failure.
    pub is_probe: bool,
}

/// How an attempt has failed, before any of its response was forwarded.
#[derive(Debug, Clone, Copy)]
pub struct AttemptFailure<'a> {
    /// The endpoint that was tried.
    pub endpoint: &'a EndpointKey,
    /// The error or response.
    pub cause: FailureCause,
    /// All that the client has sent can be sent again.
    pub can_replay: bool,
    /// The endpoint is a gateway that has lost its link to another mesh, and expects it to return.
    pub is_link_down: bool,
}

/// The inputs of one decision.
#[derive(Debug)]
pub struct Situation<'s, M> {
    /// The endpoints of the call. A decision may replace them with the current ones.
    pub cluster: &'s mut Arc<Cluster>,
    /// The rest of the mesh.
    pub mesh: &'s M,
    /// The deadline that the client or the route has set, if any.
    pub deadline: Deadline,
    /// The time.
    pub now: Instant,
}

/// The next action of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Try the endpoint that [`Recovery::pick`] returns.
    Attempt,
    /// Call [`Recovery::poll`] at this time, and before it after each change of the [`MeshView`].
    Wait(WaitFor, Instant),
    /// Go to another backend of the rule.
    FailOver,
    /// Report an error to the client.
    GiveUp(FinalError),
}

/// The reason for a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitFor {
    /// The backoff of a retry.
    Backoff,
    /// An endpoint that is not overloaded. Only some calls may wait: see [`Recovery::on_queue_full`].
    Capacity,
    /// The node that holds the session.
    Session,
    /// The end of an outage. Only some calls may wait.
    Outage,
    /// A node or a program that restarts. Only some calls may wait.
    Restart,
    /// The next primary.
    Switchover,
}

/// The error that the client receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FinalError {
    /// The error or response of the last attempt.
    LastFailure,
    /// `connect-timeout`, with the address of one of the nodes.
    Unreachable(SocketAddr),
    /// `no-endpoint`.
    NoPrimary,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Attempting,
    Backoff { until: Instant, is_overloaded: bool },
    Capacity { until: Instant },
    Session { not_before: Instant },
    Outage,
    LinkOutage { retry_at: Instant, awaits_backend: bool },
    Restart { not_before: Instant, until: Instant, awaits_backend: bool, is_unsent: bool },
    Switchover { retry_at: Instant, until: Instant },
    NoPrimary { until: Instant },
}

/// The attempts and waits of one call at one backend.
#[derive(Debug)]
pub struct Recovery {
    call: CallProfile,
    retries: RetryState,
    state: State,
    /// When the call got its endpoints, or its last outage ended.
    resumed: Instant,
    /// When the call first ran out of retries in a restart or switchover. All of those waits share one limit.
    held_since: Option<Instant>,
    restart_pause: Duration,
    outages: Outages,
    /// The call has waited for a node, and keeps that limit while the program starts.
    has_awaited_node: bool,
    /// The client has sent all its data, and may never see an error. So a wait for its program lasts as long as an outage.
    has_client_finished: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outages {
    /// The call waits if an outage begins.
    Awaited,
    /// The running attempt has waited in an outage.
    Seen,
    /// The call never waits in an outage: it is a UDP flow, or a stream that was accepted.
    NotAwaited,
}

impl Recovery {
    /// The state before the first attempt.
    #[must_use]
    #[inline]
    pub fn new(call: CallProfile, policy: RetryPolicy, now: Instant) -> Self {
        Self {
            outages: if call.kind == CallKind::Flow { Outages::NotAwaited } else { Outages::Awaited },
            call,
            retries: RetryState::new(policy),
            state: State::Attempting,
            resumed: now,
            held_since: None,
            restart_pause: limits::MIN_PAUSE,
            has_awaited_node: false,
            has_client_finished: false,
        }
    }

    /// The call.
    #[must_use]
    pub const fn call(&self) -> &CallProfile {
        &self.call
    }

    /// The attempts of the call so far.
    #[must_use]
    pub const fn retries(&self) -> &RetryState {
        &self.retries
    }

    /// The deadline for retries. A stream always has a deadline, which excludes the time in an outage.
    #[must_use]
    pub fn deadline(&self, declared: Deadline) -> Deadline {
        let needs_default = self.call.kind.is_stream() && declared.at().is_none();
        if needs_default { Deadline::default_from(self.resumed) } else { declared }
    }

    /// False if [`Self::start`] would certainly return [`Step::Attempt`].
    #[must_use]
    #[inline]
    pub fn may_wait_first(&self, cluster: &Cluster) -> bool {
        self.call.session.is_some() || lacks_primary(cluster)
    }

    /// The first step.
    pub fn start(&mut self, at: &mut Situation<'_, impl MeshView>) -> Step {
        if self.session_wait(at).is_some() {
            return self.enter(State::Session { not_before: at.now }, at);
        }
        self.attempt(at)
    }

    /// Chooses the endpoint of the next attempt. A session keeps its own until it has waited long enough.
    ///
    /// # Errors
    /// If the service has no endpoint to try.
    #[inline]
    pub fn pick(
        &self,
        cluster: &Cluster,
        mesh: &impl MeshView,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Result<Pick, PickError> {
        // A call that can be retried is preferred to test an endpoint that has failed before.
        let may_probe = self.call.kind != CallKind::Write && self.allows_retries();
        let options = PickOptions { exclude: self.retries.excluded(), may_probe };

        let own = self.call.session.as_ref().and_then(|session| {
            let is_unreachable = |endpoint: &Endpoint| mesh.peer(endpoint, now).is_unreachable();
            cluster.pick_for_session(session, options, is_unreachable, |own| is_lost(own, mesh, now), now)
        });
        own.map_or_else(|| cluster.pick(options, |endpoint| mesh.reachability(endpoint, now), rng, now), Ok)
    }

    /// The behavior of the next attempt of a request if its node falls silent.
    ///
    /// `can_replay` returns whether the request can be sent again. `is_try_timeout_off` returns whether attempts have no
    /// timeout of their own.
    #[inline]
    pub fn on_loss(&self, can_replay: impl FnOnce() -> bool, is_try_timeout_off: impl FnOnce() -> bool) -> OnLoss {
        let is_safe = matches!(self.call.kind, CallKind::Safe | CallKind::ForeignSafe);
        if !is_safe || !self.allows_retries() || !can_replay() {
            return OnLoss::Wait;
        }

        // A failover does not count as a retry, so the limit on retries applies only without a failover.
        let has_failover = self.call.failover.is_some();
        if !has_failover && self.retries.attempt_number() >= self.retries.policy().retries {
            return OnLoss::Wait;
        }
        if has_failover && self.call.is_pinned {
            return OnLoss::Move;
        }

        // No second attempt may run beside a request of a session or of a linked mesh.
        let runs_alone = self.call.session.is_some() || self.call.kind == CallKind::ForeignSafe;
        if runs_alone && !is_try_timeout_off() {
            return OnLoss::MoveSession;
        }
        OnLoss::MoveIfPossible
    }

    /// The step after a failed attempt.
    pub fn on_failure(
        &mut self,
        failure: AttemptFailure<'_>,
        at: &mut Situation<'_, impl MeshView>,
        rng: &mut impl Rng,
    ) -> Step {
        let error = failure.cause.error();
        let is_network_error = error.is_some_and(is_caused_by_network);
        let is_unsent = self.call.kind.is_stream() || (failure.cause.is_unprocessed() && failure.can_replay);

        if error == Some(ErrorCode::UpstreamConnect) {
            at.on_refusal(failure.endpoint);
        }

        // Gossip tells a moment later whether a draining node restarts or leaves.
        if is_unsent && error == Some(ErrorCode::Draining) && self.session_limit(at).is_some() {
            return self.enter(State::Session { not_before: at.now + limits::MIN_PAUSE }, at);
        }
        if is_unsent && is_network_error && self.session_wait(at).is_some() {
            return self.enter(State::Session { not_before: at.now }, at);
        }

        let may_fail_over = self.may_fail_over(failure);
        if may_fail_over && (self.is_probe() || !self.has_untried_endpoint(failure.endpoint, at)) {
            return Step::FailOver;
        }

        if (is_network_error || error == Some(ErrorCode::TryTimeout)) && !may_fail_over {
            if is_unsent && self.is_in_outage(at) {
                self.outages = Outages::Awaited;
                return self.enter(State::Outage, at);
            }
            // Another endpoint may have become the primary during the attempt.
            at.refresh();
        }

        // Only another gateway is worth a retry. Attempts at this one would use up the retry budget.
        let awaits_link = failure.is_link_down && self.may_await_link(failure, is_unsent);
        if awaits_link && !self.has_untried_endpoint(failure.endpoint, at) {
            return self.await_link(at);
        }

        match self.retry(failure, at, rng) {
            Some(backoff) => self.enter(backoff, at),
            None if may_fail_over => Step::FailOver,
            None if awaits_link => self.await_link(at),
            None => self.hold(failure, at).map_or(Step::GiveUp(FinalError::LastFailure), |held| self.enter(held, at)),
        }
    }

    /// The step after a [wait](Step::Wait).
    pub fn poll(&mut self, at: &mut Situation<'_, impl MeshView>) -> Step {
        let now = at.now;
        let deadline = self.deadline(at.deadline);
        let wait = |reason, until| pending(until, deadline, now).map(|until| Step::Wait(reason, until));

        match self.state {
            State::Attempting => Step::Attempt,

            State::Backoff { until, is_overloaded } => wait(WaitFor::Backoff, until).unwrap_or_else(|| {
                let until = now + (deadline.remaining(now) / 2).min(limits::CAPACITY);
                if is_overloaded { self.enter(State::Capacity { until }, at) } else { self.attempt(at) }
            }),

            State::Capacity { until } => {
                let is_full = !at.cluster.has_spare_capacity(self.retries.excluded(), self.call.priority, now);
                let next_check = until.min(now + limits::CAPACITY_CHECK_INTERVAL);
                if is_full && let Some(step) = wait(WaitFor::Capacity, next_check) {
                    return step;
                }
                self.attempt(at)
            }

            State::Session { not_before } => {
                at.refresh();
                let waiting = wait(WaitFor::Session, not_before);
                waiting.or_else(|| wait(WaitFor::Session, self.session_wait(at)?)).unwrap_or_else(|| self.attempt(at))
            }

            State::Outage => {
                let Some(awaited) = at.mesh.cut_off_endpoint(at.cluster.versions(), now) else {
                    at.refresh();
                    self.resumed = now;
                    self.has_awaited_node = true;
                    return self.start_over(at);
                };

                let other_backend = at.mesh.other_backend();
                if other_backend == OtherBackend::Usable {
                    return Step::FailOver;
                }

                match outage_wait(&awaited, self.call.started, at.deadline.at(), at.mesh, now) {
                    None => Step::GiveUp(FinalError::Unreachable(awaited.address)),
                    Some(until) if other_backend == OtherBackend::None => Step::Wait(WaitFor::Outage, until),
                    Some(until) => Step::Wait(WaitFor::Outage, until.min(now + limits::RECHECK_INTERVAL)),
                }
            }

            State::LinkOutage { retry_at, awaits_backend } => self.poll_link(retry_at, awaits_backend, at),

            State::Restart { not_before, until, awaits_backend, is_unsent } => {
                let is_back = |entry: &Entry| !entry.endpoint().is_draining() && at.mesh.connect(entry.endpoint());
                if now >= not_before
                    && let Some(next) = at.successor_with(is_back)
                {
                    *at.cluster = next;
                    return self.start_over(at);
                }

                if awaits_backend && at.mesh.other_backend() == OtherBackend::Usable {
                    return Step::FailOver;
                }

                // A node that has stopped is awaited like one that has crashed.
                if is_unsent && self.outages == Outages::Awaited && self.is_in_outage(at) {
                    return self.enter(State::Outage, at);
                }

                let retry_at = Some(not_before).filter(|not_before| now < *not_before);
                let recheck_at = awaits_backend.then(|| now + limits::RECHECK_INTERVAL);
                let wake_at = retry_at.into_iter().chain(recheck_at).fold(until, Instant::min);
                wait(WaitFor::Restart, wake_at).unwrap_or(Step::GiveUp(FinalError::LastFailure))
            }

            State::Switchover { retry_at, until } => {
                let is_due = now >= retry_at && pending(until, deadline, now).is_some();
                let is_new =
                    |entry: &Entry| at.cluster.candidates().all(|old| old.endpoint().key != entry.endpoint().key);
                if let Some(next) = at.successor_with(|entry| is_due || is_new(entry)) {
                    *at.cluster = next;
                    return self.start_over(at);
                }

                let wake_at = if now < retry_at { retry_at.min(until) } else { until };
                wait(WaitFor::Switchover, wake_at).unwrap_or_else(|| match at.successor_with(|_| true) {
                    Some(_) => Step::GiveUp(FinalError::LastFailure),
                    None => Step::GiveUp(FinalError::NoPrimary),
                })
            }

            State::NoPrimary { until } => match at.successor_with(|_| true) {
                Some(next) => {
                    *at.cluster = next;
                    self.attempt(at)
                }
                None => wait(WaitFor::Switchover, until).unwrap_or(Step::GiveUp(FinalError::NoPrimary)),
            },
        }
    }

    /// The step in place of a wait for capacity, for a restart or in an outage, if too many calls wait already.
    pub fn on_queue_full(&mut self, at: &mut Situation<'_, impl MeshView>) -> Step {
        if matches!(self.state, State::Restart { .. } | State::LinkOutage { .. }) {
            return Step::GiveUp(FinalError::LastFailure);
        }
        if matches!(self.state, State::Outage)
            && let Some(awaited) = at.mesh.cut_off_endpoint(at.cluster.versions(), at.now)
        {
            return Step::GiveUp(FinalError::Unreachable(awaited.address));
        }
        self.attempt(at)
    }

    /// Whether a stream that is not accepted yet stays on a silent connection while no other endpoint can be reached.
    #[must_use]
    pub fn awaits_outages(&self) -> bool {
        self.outages != Outages::NotAwaited
    }

    /// The running attempt of a stream has waited in an outage, so it does not count if it fails.
    pub fn on_outage(&mut self, mesh: &impl MeshView, now: Instant) {
        if self.awaits_outages() && now < self.call.started + mesh.outage_grace() {
            self.outages = Outages::Seen;
        }
    }

    /// The call has waited for a node before it had this recovery.
    pub const fn on_node_awaited(&mut self) {
        self.has_awaited_node = true;
    }

    /// The client of a stream that is not accepted yet has sent data, and has closed its side.
    pub const fn on_client_finished(&mut self) {
        self.has_client_finished = true;
    }

    /// A stream was accepted. Its replays wait for no outage, which would renew their deadline and retries.
    pub const fn on_accepted(&mut self) {
        self.outages = Outages::NotAwaited;
    }

    fn enter(&mut self, state: State, at: &mut Situation<'_, impl MeshView>) -> Step {
        self.state = state;
        self.poll(at)
    }

    fn attempt(&mut self, at: &mut Situation<'_, impl MeshView>) -> Step {
        let until = at.now + limits::SWITCHOVER;
        self.enter(if lacks_primary(at.cluster) { State::NoPrimary { until } } else { State::Attempting }, at)
    }

    /// Starts an attempt with all retries restored: attempts that failed in an outage, a restart or a switchover do not
    /// count.
    fn start_over(&mut self, at: &mut Situation<'_, impl MeshView>) -> Step {
        self.retries = RetryState::new(*self.retries.policy());
        self.attempt(at)
    }

    /// `retries = 0` does not keep a stream from waiting for a restart or a switchover.
    const fn allows_retries(&self) -> bool {
        self.call.kind.is_stream() || self.retries.policy().allows_retries()
    }

    /// Whether the request tests a backend that has failed before.
    #[inline]
    #[must_use]
    pub fn is_probe(&self) -> bool {
        self.call.failover.is_some_and(|failover| failover.is_probe)
    }

    fn is_in_outage(&self, at: &Situation<'_, impl MeshView>) -> bool {
        match self.outages {
            Outages::Seen => true,
            Outages::NotAwaited => false,
            Outages::Awaited => {
                !at.mesh.outage_grace().is_zero() && at.mesh.cut_off_endpoint(at.cluster.versions(), at.now).is_some()
            }
        }
    }

    /// Whether the call may move to another backend after this failure.
    ///
    /// A failover is not charged to the retry budget: the program had no work, or the request is one of few probes.
    fn may_fail_over(&self, failure: AttemptFailure<'_>) -> bool {
        let error = failure.cause.error();
        let is_unprocessed = failure.cause.is_unprocessed();
        let is_unreached = is_unprocessed || error == Some(ErrorCode::ConnectionLost);

        // The load of an overloaded backend must not move to a canary.
        error.is_none_or(|error| Outcome::from_error(error) == Outcome::Failure)
            && self.call.failover.is_some_and(|failover| failover.is_probe || is_unreached)
            && (is_unprocessed || self.call.kind.may_repeat())
            && self.allows_retries()
            && failure.can_replay
    }

    fn has_untried_endpoint(&self, last: &EndpointKey, at: &Situation<'_, impl MeshView>) -> bool {
        let is_tried = |endpoint: &Endpoint| endpoint.key == *last || self.retries.excluded().contains(&endpoint.key);
        at.cluster.availability(is_tried, at.now) == Availability::Usable
    }

    /// The backoff, if the retry policy and the budget allow a retry.
    fn retry(
        &mut self,
        AttemptFailure { endpoint, cause, can_replay, .. }: AttemptFailure<'_>,
        at: &Situation<'_, impl MeshView>,
        rng: &mut impl Rng,
    ) -> Option<State> {
        let is_first = self.retries.attempt_number() == 0;
        let repeatable = self.call.kind.may_repeat();
        let failed = FailedAttempt { endpoint, cause, repeatable, body_replayable: can_replay };
        let decision = self.retries.on_failure(failed, at.cluster, self.deadline(at.deadline), rng, at.now);
        let RetryDecision::Retry { after, .. } = decision else { return None };

        // The first retry of a session may use the same endpoint: its program may only have closed an idle connection,
        // and no other endpoint knows the session.
        let was_closed = matches!(cause.error(), Some(ErrorCode::UpstreamReset | ErrorCode::UpstreamRefused));
        if is_first && was_closed && self.call.session.is_some() {
            self.retries.exclude_none();
        }

        // The first retry goes to another endpoint at once, since that one may have free capacity. Streams report no load.
        let is_overloaded = cause == ErrorCode::Overloaded.into() && !after.is_zero() && !self.call.kind.is_stream();
        Some(State::Backoff { until: at.now + after, is_overloaded })
    }

    /// The wait of a call without retries left, if a switchover or a restart explains its failure.
    fn hold(&mut self, failure: AttemptFailure<'_>, at: &Situation<'_, impl MeshView>) -> Option<State> {
        let now = at.now;
        let error = failure.cause.error()?;
        if !self.allows_retries() || !failure.can_replay {
            return None;
        }

        if at.cluster.may_be_switchover(error) {
            let until = *self.held_since.get_or_insert(now) + limits::SWITCHOVER;
            return Some(State::Switchover { retry_at: now + limits::RECHECK_INTERVAL, until });
        }

        let is_unsent = error.processed() == Processed::No;
        let may_repeat = is_unsent || (error == ErrorCode::ConnectionLost && self.call.kind.may_repeat());
        let is_refused = error == ErrorCode::UpstreamConnect;
        let is_starting = is_refused && self.has_awaited_node;
        let may_return = is_starting
            || (is_refused && self.follows_loss(at.cluster))
            || is_caused_by_restart(error, failure.endpoint, at.mesh, now);
        if !may_repeat || !may_return {
            return None;
        }

        // The client has chosen an address that no longer leads to this program, and may know a better one by now.
        if self.call.is_pinned && self.call.kind == CallKind::Connection && at.is_withdrawn(failure.endpoint, error) {
            return None;
        }

        // A node that is back may have no program yet. The pauses double, and shrink again towards the end of the wait.
        let mut until = *self.held_since.get_or_insert(now) + limits::RESTART;
        if is_starting || (is_refused && self.has_client_finished) {
            until = until.max(self.call.started + at.mesh.outage_grace());
        }
        let remaining = pending(until, self.deadline(at.deadline), now)? - now;
        let pause = self.restart_pause.min(remaining / 2).max(limits::MIN_PAUSE);
        self.restart_pause = (pause * 2).min(limits::MAX_PAUSE);

        // A backend that can serve already is the one that the request has come from.
        let awaits_backend = at.mesh.other_backend() == OtherBackend::Unusable;
        Some(State::Restart { not_before: now + pause, until, awaits_backend, is_unsent })
    }

    /// Whether the call began soon after the service lost a program that had responded to this node.
    fn follows_loss(&self, cluster: &Cluster) -> bool {
        let window_start = self.call.started.checked_sub(limits::RESTART).map_or(0, |at| cluster.timeline.nanos(at));
        let mut losses = cluster.entries().iter().filter_map(|entry| entry.stats().refuses_since());
        self.call.awaits_program && losses.any(|loss| loss > window_start)
    }

    /// The end of all waits of its session, unless that has passed. Half of the time is left for another endpoint.
    fn session_limit(&self, at: &Situation<'_, impl MeshView>) -> Option<Instant> {
        let CallProfile { kind, started, ref session, is_pinned, .. } = self.call;
        if session.is_none() || is_pinned || kind == CallKind::Flow {
            return None;
        }

        let available = self.deadline(at.deadline).remaining(started) / 2;
        Some(started + available.min(limits::RESTART)).filter(|limit| at.now < *limit)
    }

    /// When to look again, if the endpoint of its session cannot be reached but may be back in a moment.
    fn session_wait(&self, at: &Situation<'_, impl MeshView>) -> Option<Instant> {
        let Situation { mesh, now, .. } = *at;
        let limit = self.session_limit(at)?;

        let restarted = mesh.restarted_endpoints(at.cluster.versions());
        let own = at.cluster.endpoint_of_session(self.call.session.as_ref()?, &restarted)?;
        let patience_end = end_of_patience(own, mesh, now).filter(|end| now < *end)?;

        let has_departed = restarted.iter().any(|departed| std::ptr::eq(departed, own));
        let ends = [limit, patience_end, mesh.node_started() + limits::START_PERIOD];
        let next_check = ends.into_iter().filter(|end| now < *end).min()?;

        // `connect` requests a dial if the node is not connected.
        if has_departed || !mesh.connect(own) { Some(next_check) } else { None }
    }
}

impl<M: MeshView> Situation<'_, M> {
    /// Takes the current endpoints, unless the service has none.
    fn refresh(&mut self) {
        if let Some(current) = self.mesh.clusters().successor(self.cluster, self.now) {
            *self.cluster = current;
        }
    }

    fn on_refusal(&self, key: &EndpointKey) {
        if let Some(entry) = self.cluster.entries().iter().find(|entry| entry.endpoint().key == *key) {
            entry.stats().on_refusal(self.cluster.timeline.nanos(self.now));
        }
    }

    /// Whether a node that keeps running has refused the call with `error`, and no longer offers this endpoint.
    fn is_withdrawn(&self, key: &EndpointKey, error: ErrorCode) -> bool {
        let mut tried = self.cluster.entries().iter().map(Entry::endpoint).filter(|endpoint| endpoint.key == *key);

        matches!(error, ErrorCode::UpstreamConnect | ErrorCode::NotServedHere)
            && self.mesh.clusters().endpoint(key).is_none()
            && self.mesh.restarted_endpoints(self.cluster.versions()).is_empty()
            && tried.any(|endpoint| !self.mesh.peer(endpoint, self.now).is_restarting)
    }

    /// The current endpoints, if `is_wanted` accepts one of their candidates.
    fn successor_with(&self, is_wanted: impl Fn(&Entry) -> bool) -> Option<Arc<Cluster>> {
        let clusters = self.mesh.clusters();
        clusters.successor(self.cluster, self.now).filter(|current| current.candidates().any(is_wanted))
    }
}

/// The behavior of a running request while its connection is silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLoss {
    /// The request must not be sent again. It fails after `mesh.outage_grace`, or once the process of its node has ended.
    Wait,
    /// The request leaves a suspended connection once another endpoint or backend is reachable.
    MoveIfPossible,
    /// Like [`Self::MoveIfPossible`], but it leaves after [`limits::SESSION`] of silence, because no second attempt may
    /// run beside it.
    MoveSession,
    /// The request leaves a suspended connection, because another pod of its headless Service is ready.
    Move,
}

/// A connection on which nothing arrives.
#[derive(Debug, Clone, Copy)]
pub struct Silence<'a> {
    /// The peer of the connection.
    pub node: &'a SpiffeId,
    /// Length of the silence so far.
    pub duration: Duration,
    /// The peer was declared down, or is reached in another way.
    pub is_suspended: bool,
}

/// The next action of an attempt on a silent connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossStep {
    /// Ask again at this time, and after each change of the connection or the [`MeshView`].
    Stay(Option<Instant>),
    /// End with `connection-lost`.
    Leave,
    /// End with `connection-lost`, unless the connection responds within [`limits::RESUMPTION`].
    LeaveUnlessResumed,
}

impl OnLoss {
    /// The next step of an attempt at an endpoint of `cluster`.
    pub fn step(self, silence: Silence<'_>, cluster: &Cluster, mesh: &impl MeshView, now: Instant) -> LossStep {
        if self == Self::Wait {
            return LossStep::Stay(None);
        }

        let is_reachable = |on_same_node: bool| {
            let is_wanted = |endpoint: &Endpoint| (endpoint.spiffe == *silence.node) == on_same_node;
            mesh.any_candidate(cluster.versions(), |endpoint| is_wanted(endpoint) && mesh.connect(endpoint))
        };
        let patience = (self == Self::MoveSession).then(|| limits::SESSION.saturating_sub(silence.duration));
        if (silence.is_suspended || patience == Some(Duration::ZERO)) && is_reachable(false) {
            return LossStep::Leave;
        }

        // The retry budget may be all that keeps an attempt from starting beside this one.
        let mut needs_recheck = cluster.budget().remaining(now) == 0;
        if silence.is_suspended {
            let other_backend = mesh.other_backend();
            if self == Self::Move || other_backend == OtherBackend::Usable {
                return LossStep::Leave;
            }
            // If the whole node is back, the request must not run there a second time.
            if is_reachable(true) {
                return LossStep::LeaveUnlessResumed;
            }
            needs_recheck |= other_backend == OtherBackend::Unusable;
        }

        let timers = [patience.filter(|left| !left.is_zero()), needs_recheck.then_some(limits::RECHECK_INTERVAL)];
        LossStep::Stay(timers.into_iter().flatten().min().map(|delay| now + delay))
    }
}

/// Until when a call that began at `started` waits for `awaited`, which [is cut off](MeshView::cut_off_endpoint). `None`: it
/// gives up. A call may have to wait before it has endpoints, and thus before it has a [`Recovery`].
pub fn outage_wait(
    awaited: &Endpoint,
    started: Instant,
    deadline: Option<Instant>,
    mesh: &impl MeshView,
    now: Instant,
) -> Option<Instant> {
    // An outage must not delay the end of this node, but a peer that restarts too is back in seconds.
    if mesh.is_stopping() && !mesh.peer(awaited, now).is_restarting {
        return None;
    }

    let end_of_grace = started + mesh.outage_grace();
    Some(deadline.map_or(end_of_grace, |deadline| deadline.min(end_of_grace))).filter(|until| now < *until)
}

/// `until` or the deadline, whichever is earlier, unless that has passed.
fn pending(until: Instant, deadline: Deadline, now: Instant) -> Option<Instant> {
    deadline.limited_to(Some(until)).at().filter(|end| now < *end)
}

#[inline]
fn lacks_primary(cluster: &Cluster) -> bool {
    cluster.is_strict() && cluster.candidates().next().is_none()
}

const fn is_caused_by_network(error: ErrorCode) -> bool {
    use ErrorCode::{ConnectFailed, ConnectTimeout, ConnectionLost, ConnectionSilent};
    matches!(error, ConnectFailed | ConnectTimeout | ConnectionLost | ConnectionSilent)
}

/// Whether a restart of the endpoint's node, or of this node, explains the error.
///
/// Gossip and connections report a restart in any order: an endpoint may be announced again before the refusal by its
/// previous process arrives.
fn is_caused_by_restart(error: ErrorCode, endpoint: &EndpointKey, mesh: &impl MeshView, now: Instant) -> bool {
    let clusters = mesh.clusters();
    let Some(running) = clusters.endpoint(endpoint).filter(|known| !known.is_draining()) else {
        // The endpoint drains or is gone. Its successor would also deny the call, or refuse it by quota.
        return !matches!(error, ErrorCode::Denied | ErrorCode::Quota);
    };

    let is_restarting = mesh.peer(running, now).is_restarting;
    match error {
        ErrorCode::Draining => true,
        ErrorCode::ConnectFailed | ErrorCode::ConnectTimeout => is_restarting || has_node_just_started(mesh, now),
        // After a reboot, the agent may be up before the program.
        ErrorCode::ConnectionLost | ErrorCode::UpstreamConnect => is_restarting,
        _ => false,
    }
}

fn has_node_just_started(mesh: &impl MeshView, now: Instant) -> bool {
    now < mesh.node_started() + limits::START_PERIOD
}

/// Whether a session moves to another endpoint, once it has waited. The node is dialed again, so that the session can return.
fn is_lost(own: &Endpoint, mesh: &impl MeshView, now: Instant) -> bool {
    let is_given_up = own.is_restarting() || end_of_patience(own, mesh, now).is_some_and(|end| now >= end);
    is_given_up && !mesh.connect(own)
}

/// Until when sessions wait if the node of their endpoint is not connected. `None` if it neither restarts nor is cut off.
fn end_of_patience(own: &Endpoint, mesh: &impl MeshView, now: Instant) -> Option<Instant> {
    let peer = mesh.peer(own, now);

    // Both nodes may have restarted together, so that this one has missed the announcement.
    let may_restart = has_node_just_started(mesh, now) && !peer.is_silent;
    let patience = if own.is_restarting() || peer.is_restarting || may_restart {
        limits::RESTART
    } else if peer.link == LinkState::CutOff {
        limits::SESSION
    } else {
        return None;
    };
    Some(peer.unusable_since.unwrap_or(now) + patience)
}
