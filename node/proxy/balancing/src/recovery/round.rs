//! Decides when a request gets a parallel attempt, and when it leaves a backend that hangs.
//!
//! A *round* is one attempt together with those that start beside it. A parallel attempt starts if the hosts of all running
//! attempts fall silent or, with `try_timeout` or `hedge`, if the attempts are slow.
//!
//! The first good response is used. A running attempt is never cancelled for the sake of another one, so a slow request ends
//! as it would without the mesh. Only requests that may run twice have parallel attempts (Dean and Barroso, "The Tail at
//! Scale", CACM 2013).

use std::time::{Duration, Instant};

use rand::Rng;
use starling_proto::{Endpoint, RouteSettings};

use super::{CallKind, MeshView, OtherBackend, Recovery, Situation};
use crate::{Availability, CircuitBreakerState, Cluster, Deadline, Entry, Pick, PickOptions};

/// Maximum interval between checks whether another attempt may start beside the running ones.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a waiting request checks whether its backend hangs.
const HANG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The current facts about a request that its [`CallProfile`](super::CallProfile) lacks.
#[derive(Debug, Clone, Copy)]
pub struct RequestFacts {
    /// The request asks to switch protocols.
    pub is_upgrade: bool,
    /// How its body can be sent again.
    pub body: BodyReuse,
    /// Its rule sets `backendRequest`, which cancels a slow attempt instead of adding another.
    pub has_attempt_timeout: bool,
    /// `defaults.try_timeout`.
    pub default_try_timeout: Option<Duration>,
}

impl RequestFacts {
    /// The `try_timeout` that a user has set for calls to this cluster. It may be "off".
    fn try_timeout(&self, cluster: &Cluster) -> Option<Duration> {
        cluster.policy().try_timeout.or(self.default_try_timeout)
    }

    /// Whether a user has turned `try_timeout` off. Not even silence then starts a parallel attempt.
    #[must_use]
    pub fn is_try_timeout_off(&self, cluster: &Cluster) -> bool {
        self.try_timeout(cluster) == Some(RouteSettings::NO_TIMEOUT)
    }
}

/// How a request body can be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyReuse {
    /// Its beginning is lost.
    Never,
    /// By one attempt at a time.
    InTurn,
    /// By several attempts at the same time. That includes a request without a body.
    InParallel,
}

/// The times at which a [`Round`] needs a [`RoundEvent::Timeout`]. `None` means never.
#[derive(Debug, Clone, Copy, Default)]
pub struct Timers {
    /// From this time on, the attempts exceed their `try_timeout`.
    overdue_at: Option<Instant>,
    /// The next check whether a parallel attempt should start.
    parallel_check: Option<Instant>,
    /// The next check whether the request should leave its backend.
    hang_check: Option<Instant>,
}

impl Timers {
    /// The timers for an attempt that begins now. A request that is served before the first one needs no [`Round`].
    #[inline]
    pub fn start(
        recovery: &Recovery,
        cluster: &Cluster,
        deadline: Deadline,
        request: impl FnOnce() -> RequestFacts,
        now: Instant,
    ) -> Self {
        let mut timers = Self::default();
        if !recovery.may_overlap() {
            return timers;
        }

        let has_next_endpoint = recovery.has_next_endpoint(cluster);
        let has_failover = recovery.call.failover.is_some();
        let Some(request) = (has_next_endpoint || has_failover).then(request).filter(|request| !request.is_upgrade)
        else {
            return timers;
        };

        if has_next_endpoint {
            if !request.has_attempt_timeout {
                timers.overdue_at = cluster.attempt_deadline(deadline, request.default_try_timeout, now);
            }

            let is_hedged = cluster.policy().hedge && recovery.retries.attempt_number() == 0;
            let hedge_at = if is_hedged { cluster.hedge_delay().map(|delay| now + delay) } else { None };
            timers.parallel_check = hedge_at.into_iter().chain(timers.overdue_at).min();
        }
        if has_failover && !request.is_try_timeout_off(cluster) {
            timers.hang_check = Some(now + HANG_CHECK_INTERVAL);
        }
        timers
    }

    /// The earliest one.
    #[inline]
    #[must_use]
    pub fn next(&self) -> Option<Instant> {
        self.parallel_check.into_iter().chain(self.hang_check).min()
    }
}

/// What has happened to the attempts of a round. They are identified by their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoundEvent {
    /// An attempt has ended with an error of the mesh.
    Failed(u32),
    /// An attempt has received a response that reports a failure. The client gets it, unless another attempt does better.
    FailedWithResponse(u32),
    /// Nothing arrives on the connection of an attempt. This may be reported again.
    Silent(u32),
    /// The time of [`Round::next_timeout`] has come.
    Timeout,
}

/// The next action of a round.
#[derive(Debug)]
pub enum RoundStep {
    /// Wait for the next event.
    Wait,
    /// Start an attempt at this endpoint beside the running ones, and wait for the next event. It has the current
    /// [attempt number](crate::RetryState::attempt_number).
    StartBeside(Pick),
    /// Cancel the attempts, and go to another backend of the rule.
    FailOver,
    /// Cancel the remaining attempts, and report the failure to [`Recovery::on_failure`].
    End,
}

/// The attempts of a request that run at the same time.
#[derive(Debug)]
pub struct Round {
    running: Vec<Running>,
    /// The endpoint of the attempt that has started last.
    latest: Entry,
    timers: Timers,
    /// The first attempt was sent to an endpoint whose circuit breaker is half-open.
    probes_breaker: bool,
    has_failed_response: bool,
}

#[derive(Debug)]
struct Running {
    number: u32,
    entry: Entry,
    is_silent: bool,
}

/// The reason for an attempt beside the running ones.
#[derive(Clone, Copy)]
enum Duplicate {
    Silence,
    TryTimeout,
    Hedge,
}

impl Round {
    /// A round whose first attempt, the current one of `recovery`, runs at `first`.
    #[must_use]
    pub fn new(recovery: &Recovery, first: &Pick, timers: Timers) -> Self {
        let entry = first.entry();
        Self {
            running: vec![Running {
                number: recovery.retries.attempt_number(),
                entry: entry.clone(),
                is_silent: false,
            }],
            latest: entry.clone(),
            timers,
            probes_breaker: first.is_probe(),
            has_failed_response: false,
        }
    }

    /// When to report [`RoundEvent::Timeout`].
    #[must_use]
    pub fn next_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// The step after an event. A good response is no event, because it ends the request.
    pub fn on_event(
        &mut self,
        event: RoundEvent,
        recovery: &mut Recovery,
        request: &RequestFacts,
        at: &Situation<'_, impl MeshView>,
        rng: &mut impl Rng,
    ) -> RoundStep {
        let reason = match event {
            RoundEvent::Failed(number) | RoundEvent::FailedWithResponse(number) => {
                self.running.retain(|attempt| attempt.number != number);
                if self.running.is_empty() {
                    return RoundStep::End;
                }

                // The other attempts get as much time again as the request has taken so far.
                self.has_failed_response |= matches!(event, RoundEvent::FailedWithResponse(_));
                if self.has_failed_response {
                    let doubled = at.now + (at.now - recovery.call.started);
                    self.timers.parallel_check = self.timers.overdue_at.max(Some(doubled));
                }
                self.take_silence()
            }
            RoundEvent::Silent(number) => {
                for attempt in &mut self.running {
                    attempt.is_silent |= attempt.number == number;
                }
                self.take_silence()
            }
            RoundEvent::Timeout if self.timers.next() != self.timers.parallel_check => {
                self.timers.hang_check = Some(at.now + HANG_CHECK_INTERVAL);
                return if self.leaves_backend(recovery, request, at) { RoundStep::FailOver } else { RoundStep::Wait };
            }
            RoundEvent::Timeout => {
                self.timers.parallel_check = self.next_parallel_check(recovery, at);
                let is_overdue = self.timers.overdue_at.is_some_and(|overdue_at| at.now >= overdue_at);
                Some(if is_overdue { Duplicate::TryTimeout } else { Duplicate::Hedge })
            }
        };

        match reason.and_then(|reason| self.pick_beside(reason, recovery, request, at, rng)) {
            Some(pick) => {
                let previous = std::mem::replace(&mut self.latest, pick.entry().clone());
                recovery.retries.on_parallel_attempt(previous.endpoint().key.clone());

                let number = recovery.retries.attempt_number();
                self.running.push(Running { number, entry: pick.entry().clone(), is_silent: false });
                RoundStep::StartBeside(pick)
            }
            None if event == RoundEvent::Timeout && self.has_failed_response => RoundStep::End,
            None => RoundStep::Wait,
        }
    }

    /// If all running attempts have reported silence, forgets those reports, and returns that reason.
    fn take_silence(&mut self) -> Option<Duplicate> {
        if !self.running.iter().all(|attempt| attempt.is_silent) {
            return None;
        }

        for attempt in &mut self.running {
            attempt.is_silent = false;
        }
        Some(Duplicate::Silence)
    }

    /// The result of a check can change, because the budgets refill and an endpoint may stop responding.
    fn next_parallel_check(&self, recovery: &Recovery, at: &Situation<'_, impl MeshView>) -> Option<Instant> {
        if !recovery.has_next_endpoint(at.cluster) {
            return None;
        }

        let next = at.now + ((at.now - recovery.call.started) / 2).min(MAX_CHECK_INTERVAL);
        let overdue_at = self.timers.overdue_at.filter(|overdue_at| *overdue_at > at.now);
        Some(overdue_at.map_or(next, |overdue_at| next.min(overdue_at)))
    }

    /// The endpoint for an attempt beside the running ones. `None`: none is needed, or the budgets do not allow it.
    fn pick_beside(
        &self,
        reason: Duplicate,
        recovery: &Recovery,
        request: &RequestFacts,
        at: &Situation<'_, impl MeshView>,
        rng: &mut impl Rng,
    ) -> Option<Pick> {
        let Situation { mesh, deadline, now, .. } = *at;
        let cluster = &**at.cluster;

        let is_wanted = match reason {
            Duplicate::Silence => !request.is_try_timeout_off(cluster),
            Duplicate::TryTimeout => !self.running.iter().any(|attempt| is_long_running(&attempt.entry, at)),
            Duplicate::Hedge => cluster.policy().hedge,
        };
        let is_possible = recovery.may_overlap()
            && recovery.has_next_endpoint(cluster)
            && !request.is_upgrade
            && request.body == BodyReuse::InParallel
            && !deadline.cannot_finish(cluster.latency_min(now), now);
        if !is_wanted || !is_possible {
            return None;
        }

        let is_no_better = |entry: &&Entry| match reason {
            Duplicate::Silence => mesh.peer(entry.endpoint(), now).is_unreachable(),
            Duplicate::TryTimeout | Duplicate::Hedge => !cluster.is_responsive(entry, now),
        };
        let mut excluded = recovery.retries.excluded().to_vec();
        excluded.push(self.latest.endpoint().key.clone());
        excluded.extend(cluster.entries().iter().filter(is_no_better).map(|entry| entry.endpoint().key.clone()));
        if cluster.candidates().all(|entry| excluded.contains(&entry.endpoint().key)) {
            return None;
        }

        let options = PickOptions { exclude: &excluded, may_probe: false };
        let mut pick = || cluster.pick(options, |endpoint: &Endpoint| mesh.reachability(endpoint, now), rng, now).ok();
        let policy = recovery.retries.policy();
        match reason {
            Duplicate::Silence if cluster.budget().withdraw_for_transport_failure(now) => pick(),
            Duplicate::TryTimeout if policy.grants_parallel_attempt(self.probes_breaker, cluster.budget(), now) => {
                pick()
            }
            Duplicate::Hedge => pick().filter(|pick| cluster.try_hedge(pick.entry(), now - recovery.call.started, now)),
            Duplicate::Silence | Duplicate::TryTimeout => None,
        }
    }

    /// Whether the request should go to another backend, because its attempts hang.
    ///
    /// Slowness is no reason: backends are not interchangeable, and a standby would answer each long poll. The backend
    /// must be one that gets no new requests either. Impatient clients can open its circuit breaker, so that counts only
    /// with a `try_timeout`.
    fn leaves_backend(&self, recovery: &Recovery, request: &RequestFacts, at: &Situation<'_, impl MeshView>) -> bool {
        let Situation { mesh, now, .. } = *at;
        let backend = &**at.cluster;

        let is_unreachable = |endpoint: &Endpoint| mesh.peer(endpoint, now).is_unreachable();
        let hangs = |Running { entry, .. }: &Running| {
            // A slow probe must be able to succeed, or the circuit breaker would never close.
            let is_ejected =
                !recovery.is_probe() && backend.snapshot(entry, now).breaker != CircuitBreakerState::Closed;
            ignores_health_checks(entry.endpoint(), mesh)
                || is_unreachable(entry.endpoint())
                || (request.try_timeout(backend).is_some() && is_ejected && !backend.is_responsive(entry, now))
        };
        let can_serve = || {
            let current = mesh.clusters().successor(backend, now);
            current.is_some_and(|current| current.availability(is_unreachable, now) == Availability::Usable)
        };

        recovery.allows_retries()
            && request.body != BodyReuse::Never
            && self.running.iter().all(hangs)
            && !can_serve()
            && mesh.other_backend() == OtherBackend::Usable
    }
}

impl Recovery {
    /// Whether a retry is left after the current attempt, and an endpoint that has had none of the attempts.
    #[inline]
    #[must_use]
    pub fn has_next_endpoint(&self, cluster: &Cluster) -> bool {
        let number = self.retries.attempt_number();
        number < self.retries.policy().retries && cluster.candidates().nth(number as usize + 1).is_some()
    }

    /// A request with a session never runs twice at the same time, because other endpoints do not know the session.
    #[inline]
    fn may_overlap(&self) -> bool {
        self.call.kind == CallKind::Safe && self.call.session.is_none()
    }
}

/// Whether the request counts as a long poll or an event stream: it has no deadline, and its endpoint responds to other
/// requests. Never true if the route sets a `try_timeout`.
fn is_long_running(entry: &Entry, at: &Situation<'_, impl MeshView>) -> bool {
    at.deadline.at().is_none()
        && at.cluster.policy().try_timeout.is_none()
        && at.cluster.is_responsive(entry, at.now)
        && !ignores_health_checks(entry.endpoint(), at.mesh)
}

/// Whether the program has stopped responding to health checks, by the current view of the mesh. A draining program may
/// do so while it completes its requests.
fn ignores_health_checks(endpoint: &Endpoint, mesh: &impl MeshView) -> bool {
    mesh.clusters().endpoint(&endpoint.key).is_some_and(|current| !current.is_draining() && !current.responds())
}
