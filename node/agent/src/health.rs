//! Health checks of the local programs behind this node's services.
//!
//! Refused connections show that a program is down. Configured checks detect more failures, and sooner. Each change is
//! published to the mesh.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_balancing::{CheckOutcome, HealthAction, HealthCheckPolicy, HealthChecker};
use starling_config::Probe;
use starling_membership::{Membership, MembershipError};
use starling_proto::{CHECK_FAILS_LABEL, Protocol};
use starling_proxy::ProxyState;
use starling_proxy::inbound::health_check::{self, HealthCheckError};
use starling_proxy::inbound::{LocalEndpoint, Readiness, Resolver};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::recorder::Recorder;

/// Interval of reading the count of refused connections. Peers should learn of a failure within a second.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

struct WatchedEndpoint {
    endpoint: Arc<LocalEndpoint>,
    health: HealthChecker,
    /// Why the last check failed; empty if it passed.
    reason: String,
    /// The program reported in the last check that it is unhealthy.
    responds: bool,
}

struct CheckResult {
    /// The result is ignored if a reload has replaced the endpoint.
    endpoint: Arc<LocalEndpoint>,
    number: u32,
    result: Result<(), HealthCheckError>,
}

/// Watches all local endpoints, including those that a reload adds. Runs until `stop`, or until the membership ends.
pub(crate) async fn watch(
    proxy: Arc<ProxyState>,
    membership: Membership,
    recorder: Arc<Recorder>,
    stop: CancellationToken,
) {
    let mut next_poll = Instant::now();
    let mut changes = proxy.local_services.subscribe();
    let mut watched = WatchedEndpoint::update_all(&proxy, Vec::new(), next_poll);
    let resolver = Arc::<Resolver>::default();
    // At most one check of each endpoint at a time.
    let mut checks: JoinSet<CheckResult> = JoinSet::new();
    loop {
        let mut steps = Vec::new();
        let due = watched.iter().filter_map(|one| one.health.poll_timeout()).fold(next_poll, Instant::min);
        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = changes.changed() => watched = WatchedEndpoint::update_all(&proxy, watched, Instant::now()),
            Some(Ok(CheckResult { endpoint, number, result })) = checks.join_next() => {
                if let Some(index) = watched.iter().position(|one| Arc::ptr_eq(&one.endpoint, &endpoint)) {
                    steps.push((index, watched[index].on_checked(number, result)));
                }
            }
            // Without endpoints, no timer is needed.
            () = tokio::time::sleep_until(due.into()), if !watched.is_empty() => {
                let now = Instant::now();
                next_poll = now + POLL_INTERVAL;
                for (index, one) in watched.iter_mut().enumerate() {
                    steps.extend(one.poll(now).map(|step| (index, step)));
                }
            }
        }
        for (index, step) in steps {
            match step {
                HealthAction::Idle => {}
                HealthAction::Check(number) => {
                    checks.spawn(check(Arc::clone(&watched[index].endpoint), number, Arc::clone(&resolver)));
                }
                HealthAction::Publish(is_healthy) => {
                    let failure = (!is_healthy).then(|| watched[index].check_failure());
                    recorder.on_health(&watched[index].endpoint.service, failure);
                    if watched[index].publish(&membership, is_healthy, proxy.drain.is_started()).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}

impl WatchedEndpoint {
    /// Returns the current endpoints. Unchanged ones keep their state from `before`.
    fn update_all(proxy: &ProxyState, mut before: Vec<Self>, now: Instant) -> Vec<Self> {
        let mut known = |endpoint: &Arc<LocalEndpoint>| {
            let index = before.iter().position(|one| Arc::ptr_eq(&one.endpoint, endpoint))?;
            Some(before.swap_remove(index))
        };
        proxy
            .local_services
            .all()
            .iter()
            .filter(|endpoint| endpoint.readiness != Readiness::NotReady)
            .map(|endpoint| known(endpoint).unwrap_or_else(|| Self::new(endpoint, now)))
            .collect()
    }

    fn new(endpoint: &Arc<LocalEndpoint>, now: Instant) -> Self {
        let policy = endpoint.health.as_ref().map_or(HealthCheckPolicy::PASSIVE, |health| HealthCheckPolicy {
            active: true,
            interval: health.interval,
            timeout: health.timeout,
            healthy_after: health.healthy,
            unhealthy_after: health.unhealthy,
        });
        Self {
            endpoint: Arc::clone(endpoint),
            health: HealthChecker::new(policy, now),
            reason: String::new(),
            responds: false,
        }
    }

    fn poll(&mut self, now: Instant) -> [HealthAction; 2] {
        let refused = self.health.handle_refused(self.endpoint.refused_connections(), now);
        [refused, self.health.handle_tick(&mut rand::rng(), now)]
    }

    fn on_checked(&mut self, number: u32, result: Result<(), HealthCheckError>) -> HealthAction {
        let outcome = match &result {
            Ok(()) => CheckOutcome::Passed,
            Err(HealthCheckError::TimedOut(_)) => CheckOutcome::TimedOut,
            Err(HealthCheckError::Failed(_) | HealthCheckError::Unhealthy(_)) => CheckOutcome::Failed,
        };
        self.responds = matches!(result, Err(HealthCheckError::Unhealthy(_)));
        self.reason = result.err().map_or_else(String::new, |reason| reason.to_string());
        self.health.handle_result(number, outcome, &mut rand::rng(), Instant::now())
    }

    /// The reason of the last failed check; empty if the program refused the connection.
    fn check_failure(&self) -> &str {
        if !self.responds && self.reason.contains("refused") { "" } else { &self.reason }
    }

    async fn publish(
        &self,
        membership: &Membership,
        is_healthy: bool,
        is_draining: bool,
    ) -> Result<(), MembershipError> {
        let (service, address) = (&self.endpoint.service, &self.endpoint.application);
        if is_healthy {
            tracing::info!(%service, %address, "the program behind a service serves again");
        } else {
            let reason = if self.reason.is_empty() { "it accepts no connections" } else { &self.reason };
            tracing::warn!(%service, %address, reason, "the program behind a service does not serve");
        }
        membership.set_health(service, self.endpoint.number, is_healthy).await?;
        self.publish_response(membership, is_healthy, is_draining).await
    }

    /// Publishes whether an unhealthy program responds: if the checks of most endpoints fail, callers use those that do.
    async fn publish_response(
        &self,
        membership: &Membership,
        is_healthy: bool,
        is_draining: bool,
    ) -> Result<(), MembershipError> {
        if self.endpoint.health.is_none() || is_draining {
            return Ok(());
        }
        let view = membership.view().load_full();
        let zone = view.members.get(&view.this).map_or_else(Arc::default, |member| Arc::clone(&member.zone));
        let mut record = self.endpoint.record(&zone, false);
        record.healthy = is_healthy;
        if !is_healthy && self.responds {
            record.labels.insert(CHECK_FAILS_LABEL.to_owned(), "true".to_owned());
        }
        membership.register(record).await
    }
}

async fn check(endpoint: Arc<LocalEndpoint>, number: u32, resolver: Arc<Resolver>) -> CheckResult {
    let passive = HealthCheckPolicy::PASSIVE.timeout;
    let (probe, timeout) =
        endpoint.health.as_ref().map_or((Probe::Tcp, passive), |health| (health.probe(), health.timeout));
    let result = if endpoint.health.is_none() && endpoint.protocol == Protocol::Udp {
        health_check::check_udp(&endpoint.application).await
    } else {
        health_check::check(&probe, &endpoint.application, endpoint.protocol, &resolver, timeout).await
    };
    CheckResult { endpoint, number, result }
}
