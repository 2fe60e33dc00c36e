//! Runs the health check of one port, as long as an endpoint or an open call uses it.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use starling_balancing::{CheckOutcome, HealthAction, HealthChecker};
use starling_proxy::ProxyState;
use starling_proxy::inbound::health_check::{HealthCheck, HealthCheckError};
use starling_proxy::inbound::{CurrentCheck, HealthState, HealthStatus, Resolver};
use tokio::sync::{mpsc, watch};

/// Time in which refused connections are collected. A program that restarts within it stays healthy.
const REFUSAL_DELAY: Duration = Duration::from_millis(125);

/// A change of a [`HealthStatus`].
pub(super) struct Transition {
    pub(super) status: Arc<HealthStatus>,
    pub(super) from: HealthState,
    pub(super) to: HealthState,
    /// Why the check failed; `None` if it passed, or if calls were refused.
    pub(super) error: Option<HealthCheckError>,
}

pub(super) struct Monitor {
    proxy: Arc<ProxyState>,
    status: Weak<HealthStatus>,
    current: watch::Receiver<CurrentCheck>,
    check: Arc<HealthCheck>,
    checker: HealthChecker,
    transitions: mpsc::UnboundedSender<Transition>,
}

impl Monitor {
    pub(super) fn new(
        proxy: &Arc<ProxyState>,
        status: &Arc<HealthStatus>,
        check: Arc<HealthCheck>,
        transitions: mpsc::UnboundedSender<Transition>,
    ) -> Self {
        Self {
            proxy: Arc::clone(proxy),
            status: Arc::downgrade(status),
            current: status.subscribe(),
            checker: HealthChecker::new(check.policy(), Instant::now()),
            check,
            transitions,
        }
    }

    pub(super) async fn run(mut self, resolver: Arc<Resolver>) {
        // A reload may have made a failing check strict.
        self.enforce();
        let mut refusals_due = Some(Instant::now());

        while self.status.strong_count() > 0 && self.current.borrow().is(&self.check) {
            let now = Instant::now();
            if refusals_due.take_if(|due| *due <= now).is_some() {
                self.count_refusals(now);
            }

            let action = self.checker.handle_tick(&mut rand::rng(), now);
            if let HealthAction::Check(number) = action {
                let result = self.check.run(&resolver).await;
                self.on_result(number, result.err().as_ref());
            }

            let due = self.checker.poll_timeout().into_iter().chain(refusals_due).min();
            tokio::select! {
                _ = self.current.changed(), if refusals_due.is_none() => {
                    refusals_due = Some(Instant::now() + REFUSAL_DELAY);
                }
                () = tokio::time::sleep_until(due.unwrap_or(now).into()), if due.is_some() => {}
            }
        }
    }

    fn count_refusals(&mut self, now: Instant) {
        let mut refused = self.status.upgrade().map_or(0, |status| status.refused_connections());
        if self.check.is_strict() {
            // Refusals only bring the next check forward: only the check may end the sessions of a primary.
            refused = refused.min(1);
        }

        if let HealthAction::Publish(_) = self.checker.handle_refused(refused, now) {
            self.update(None);
        }
    }

    fn on_result(&mut self, number: u32, error: Option<&HealthCheckError>) {
        let outcome = match error {
            None => CheckOutcome::Passed,
            Some(HealthCheckError::TimedOut(_)) => CheckOutcome::TimedOut,
            Some(HealthCheckError::Refused { .. } | HealthCheckError::Failed(_) | HealthCheckError::Unhealthy(_)) => {
                CheckOutcome::Failed
            }
        };
        let action = self.checker.handle_result(number, outcome, &mut rand::rng(), Instant::now());

        // Also update after each failure, because an unhealthy program may begin or cease to respond.
        if action != HealthAction::Idle || error.is_some() {
            self.update(error);
        }
    }

    fn update(&self, error: Option<&HealthCheckError>) {
        let responds = matches!(error, Some(HealthCheckError::Unhealthy(_)));
        let to = if self.checker.is_healthy() { HealthState::Healthy } else { HealthState::Unhealthy { responds } };
        let Some(status) = self.status.upgrade() else { return };
        let Some(from) = status.update(&self.check, to) else { return };

        self.enforce();
        // Sending fails only if the node is stopping.
        let _ = self.transitions.send(Transition { status, from, to, error: error.cloned() });
    }

    /// Ends the open calls to unhealthy endpoints, if this check is strict.
    fn enforce(&self) {
        if self.check.is_strict() {
            self.proxy.inbound.services.end_unhealthy_calls();
        }
    }
}
