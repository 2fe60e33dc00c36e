//! The current health of a local endpoint. It belongs to the program's port, so it outlives a reload that keeps the address.
//!
//! A strict check is one that this node enforces: while the check fails, the node refuses calls that are not pinned to the
//! instance.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_http::Failure;
use starling_proto::{ErrorCode, Hold};
use tokio::sync::watch;

use super::health_check::HealthCheck;
use super::local_endpoint::{LocalEndpoint, Readiness};

/// Time beyond the timeout of the first check for which a call waits for its result.
const FIRST_RESULT_MARGIN: Duration = Duration::from_secs(1);

/// The result of a program's health checks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HealthState {
    /// No result yet.
    #[default]
    Unknown,
    /// The check passes.
    Healthy,
    /// The check fails.
    Unhealthy {
        /// The program itself reports that it is unhealthy, as a replica does.
        responds: bool,
    },
}

/// A check and its result.
#[derive(Debug, Default)]
pub struct CurrentCheck {
    /// `None` until the endpoint is offered.
    check: Option<Arc<HealthCheck>>,
    is_started: bool,
    state: HealthState,
}

impl CurrentCheck {
    /// False once a reload has replaced `check`.
    #[must_use]
    pub fn is(&self, check: &Arc<HealthCheck>) -> bool {
        self.check.as_ref().is_some_and(|current| Arc::ptr_eq(current, check))
    }
}

/// The health of a program's port, shared by an endpoint and its replacements at the same address. The latest check applies
/// to the calls of all these endpoints.
#[derive(Debug, Default)]
pub struct HealthStatus {
    current: watch::Sender<CurrentCheck>,
    refused_connections: AtomicU32,
    last_refused_call: Mutex<Option<Instant>>,
    is_closed: AtomicBool,
}

impl HealthStatus {
    /// Returns the current check for the caller to run; `None` if an earlier call has already returned that check.
    pub fn start_check(&self) -> Option<Arc<HealthCheck>> {
        let mut check = None;
        self.current.send_if_modified(|current| {
            if !std::mem::replace(&mut current.is_started, true) {
                check.clone_from(&current.check);
            }
            false
        });
        check
    }

    /// Stores the result of `check`, unless that check was replaced. Returns the previous state if that differs.
    pub fn update(&self, check: &Arc<HealthCheck>, state: HealthState) -> Option<HealthState> {
        let mut previous = None;
        self.current.send_if_modified(|current| {
            if current.is(check) && current.state != state {
                previous = Some(std::mem::replace(&mut current.state, state));
            }
            previous.is_some()
        });
        previous
    }

    /// Sets the state of an import, which has no check. Returns the previous state if that differs.
    pub fn set(&self, state: HealthState) -> Option<HealthState> {
        let check = self.current.borrow().check.clone()?;
        self.update(&check, state)
    }

    /// Notifies of each change, including that of [`Self::refused_connections`]. Closes when the last call has ended.
    pub fn subscribe(&self) -> watch::Receiver<CurrentCheck> {
        self.current.subscribe()
    }

    /// Number of consecutive connections that the application refused.
    pub fn refused_connections(&self) -> u32 {
        self.refused_connections.load(Relaxed)
    }

    /// Whether the last probe has found that the TCP port refuses connections.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    /// Stores the result of a probe, and returns the previous one.
    pub fn replace_closed(&self, is_closed: bool) -> bool {
        self.is_closed.swap(is_closed, Relaxed)
    }

    /// Counts a refused probe like a refused call.
    pub fn on_refused_probe(&self) {
        self.current.send_modify(|_| _ = self.refused_connections.fetch_add(1, Relaxed));
    }

    /// Whether the last call, check or probe has not reached the program.
    pub fn may_be_closed(&self) -> bool {
        self.is_closed()
            || self.refused_connections() > 0
            || self.current.borrow().state == HealthState::Unhealthy { responds: false }
    }

    /// Whether the application refused a caller within this time. Health checks do not count.
    pub fn refused_call_within(&self, period: Duration) -> bool {
        self.last_refused_call.lock().is_some_and(|time| time.elapsed() < period)
    }

    pub(super) fn fails_strict_check(&self) -> bool {
        let current = self.current.borrow();
        matches!(current.state, HealthState::Unhealthy { .. })
            && current.check.as_deref().is_some_and(HealthCheck::is_strict)
    }

    fn set_check(&self, check: HealthCheck) {
        self.current.send_if_modified(|current| {
            let before = current.check.as_deref().filter(|before| before.protocol == check.protocol);
            if before.is_some_and(|before| {
                before.settings == check.settings && before.application.source() == check.application.source()
            }) {
                return false;
            }

            let settings = before.and_then(|before| before.settings.as_ref()).zip(check.settings.as_ref());
            if !settings.is_some_and(|(before, after)| before.has_same_request(after)) {
                current.state = HealthState::Unknown;
            }

            self.refused_connections.store(0, Relaxed);
            current.check = Some(Arc::new(check));
            current.is_started = false;
            true
        });
    }
}

impl LocalEndpoint {
    /// Puts the endpoint's check into effect. Takes over the health status of `previous`, the endpoint that this one
    /// replaces, if both have the same address.
    pub(super) fn with_health_of(mut self, previous: Option<&Self>) -> Self {
        if let Some(previous) = previous
            && previous.readiness != Readiness::NotReady
            // Without an active check, connections that were refused while the program started would count against the new
            // endpoint.
            && (previous.readiness != Readiness::Starting || self.health.is_some())
            && (self.application.is_local() || self.application.import().is_some())
            && self.application.address() == previous.application.address()
        {
            self.status = Arc::clone(&previous.status);
        }

        self.status.set_check(self.health_check());
        self
    }

    /// The endpoint's health check, which can run before the endpoint is offered.
    pub fn health_check(&self) -> HealthCheck {
        HealthCheck {
            application: self.application.for_health_checks(),
            protocol: self.protocol,
            settings: self.health.clone(),
        }
    }

    /// Whether this node enforces its health check.
    pub fn is_strict(&self) -> bool {
        self.health.as_ref().is_some_and(|health| health.strict)
    }

    /// The result of the endpoint's health checks.
    pub fn health_state(&self) -> HealthState {
        self.status.current.borrow().state
    }

    /// Whether the endpoint is announced as healthy. Before the first result, only an import or an endpoint with a strict
    /// check counts as unhealthy, so that a restart does not withdraw the others.
    pub fn is_healthy(&self) -> bool {
        if !matches!(self.readiness, Readiness::Ready | Readiness::Terminating) || self.hold() >= Hold::Service {
            return false;
        }

        match self.health_state() {
            HealthState::Unknown => !self.is_strict() && self.application.import().is_none(),
            HealthState::Healthy => true,
            HealthState::Unhealthy { .. } => false,
        }
    }

    /// Whether the program itself, or the engine of its container, reports that it is unhealthy.
    pub fn fails_but_responds(&self) -> bool {
        match self.health_state() {
            HealthState::Unhealthy { responds } => responds,
            HealthState::Unknown | HealthState::Healthy => self.readiness == Readiness::Failing,
        }
    }

    /// Reports whether the application accepted a connection or a request.
    pub fn on_connect_result(&self, accepted: bool) {
        let HealthStatus { current, refused_connections, last_refused_call, .. } = &*self.status;
        if !accepted {
            *last_refused_call.lock() = Some(Instant::now());
            current.send_modify(|_| _ = refused_connections.fetch_add(1, Relaxed));
        } else if refused_connections.load(Relaxed) > 0 {
            current.send_modify(|_| refused_connections.store(0, Relaxed));
        }
    }

    /// Waits for the first result of its strict check, and refuses a call unless the check passes.
    pub(super) async fn require_healthy(&self) -> Result<(), Failure> {
        let timeout = self.health.as_ref().map_or(Duration::ZERO, |health| health.timeout) + FIRST_RESULT_MARGIN;
        let mut current = self.status.subscribe();
        let _ = tokio::time::timeout(timeout, current.wait_for(|current| current.state != HealthState::Unknown)).await;

        if self.is_healthy() {
            return Ok(());
        }
        let detail = format!("instance {} of {} does not pass its strict health check", self.instance, self.service);
        Err(Failure::new(ErrorCode::NotServedHere, detail))
    }
}
