//! Are the programs behind this node's services there, and do they serve? What the requests of others show is enough to notice that one
//! is gone; whoever configures checks learns more, and sooner. A change is told to all.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::{CHECK_FAILS_LABEL, Protocol};
use starling_routing::{CheckOutcome, HealthAction, HealthCheckPolicy, HealthChecker};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::Probe;
use starling_membership::{Membership, MembershipError};
use starling_proxy::ProxyState;
use starling_proxy::inbound::health_check::{self, HealthCheckError};
use starling_proxy::inbound::{LocalInstance, Resolver};

/// How often it is looked at what requests show: others are to know within a second.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// One instance, and what is known of it.
struct Watched {
    instance: Arc<LocalInstance>,
    health: HealthChecker,
    /// Why it did not pass the last check; empty if it did.
    why: String,
    /// The program reported in the last check that it is unhealthy.
    responds: bool,
}

/// How a check ended.
struct Checked {
    /// Which instance. One that was replaced meanwhile is watched no longer.
    instance: Arc<LocalInstance>,
    number: u32,
    result: Result<(), HealthCheckError>,
}

/// Watches all instances of this node, those that a reload adds too. Runs until `stop`, or until the mesh side ends.
pub(super) async fn watch(proxy: Arc<ProxyState>, membership: Membership, stop: CancellationToken) {
    let mut look_by = Instant::now();
    let mut changes = proxy.local_services.subscribe();
    let mut watched = Watched::of_all(&proxy, Vec::new(), look_by);
    let names = Arc::<Resolver>::default();
    // At most one check of each instance at a time.
    let mut checks: JoinSet<Checked> = JoinSet::new();
    loop {
        let mut steps = Vec::new();
        let due = watched.iter().filter_map(|one| one.health.poll_timeout()).fold(look_by, Instant::min);
        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = changes.changed() => watched = Watched::of_all(&proxy, watched, Instant::now()),
            Some(Ok(Checked { instance, number, result })) = checks.join_next() => {
                if let Some(index) = watched.iter().position(|one| Arc::ptr_eq(&one.instance, &instance)) {
                    steps.push((index, watched[index].on_checked(number, result)));
                }
            }
            // Without an instance there is nothing to be woken for.
            () = tokio::time::sleep_until(due.into()), if !watched.is_empty() => {
                let now = Instant::now();
                look_by = now + LOOK_EVERY;
                for (index, one) in watched.iter_mut().enumerate() {
                    steps.extend(one.look(now).map(|step| (index, step)));
                }
            }
        }
        for (index, step) in steps {
            match step {
                HealthAction::Idle => {}
                HealthAction::Check(number) => {
                    checks.spawn(check(Arc::clone(&watched[index].instance), number, Arc::clone(&names)));
                }
                HealthAction::Publish(well) => {
                    if watched[index].tell(&membership, well, proxy.drain.is_started()).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}

impl Watched {
    /// Those that are offered now. What is known of those `before` stays, where they are still the same.
    fn of_all(proxy: &ProxyState, mut before: Vec<Self>, now: Instant) -> Vec<Self> {
        let mut known = |instance: &Arc<LocalInstance>| {
            let index = before.iter().position(|one| Arc::ptr_eq(&one.instance, instance))?;
            Some(before.swap_remove(index))
        };
        proxy
            .local_services
            .all()
            .iter()
            .map(|instance| known(instance).unwrap_or_else(|| Self::new(instance, now)))
            .collect()
    }

    fn new(instance: &Arc<LocalInstance>, now: Instant) -> Self {
        let policy = instance.health.as_ref().map_or(HealthCheckPolicy::PASSIVE, |health| HealthCheckPolicy {
            active: true,
            interval: health.interval,
            timeout: health.timeout,
            healthy_after: health.healthy,
            unhealthy_after: health.unhealthy,
        });
        Self {
            instance: Arc::clone(instance),
            health: HealthChecker::new(policy, now),
            why: String::new(),
            responds: false,
        }
    }

    fn look(&mut self, now: Instant) -> [HealthAction; 2] {
        let refused = self.health.handle_refused(self.instance.refused_connections(), now);
        [refused, self.health.handle_tick(&mut rand::rng(), now)]
    }

    fn on_checked(&mut self, number: u32, result: Result<(), HealthCheckError>) -> HealthAction {
        let outcome = match &result {
            Ok(()) => CheckOutcome::Passed,
            Err(HealthCheckError::TimedOut(_)) => CheckOutcome::TimedOut,
            Err(HealthCheckError::Failed(_) | HealthCheckError::Unhealthy(_)) => CheckOutcome::Failed,
        };
        self.responds = matches!(result, Err(HealthCheckError::Unhealthy(_)));
        self.why = result.err().map_or_else(String::new, |why| why.to_string());
        self.health.handle_result(number, outcome, &mut rand::rng(), Instant::now())
    }

    async fn tell(&self, membership: &Membership, well: bool, is_draining: bool) -> Result<(), MembershipError> {
        let (service, address) = (&self.instance.service, &self.instance.application);
        if well {
            tracing::info!(%service, %address, "the program behind a service serves again");
        } else {
            let why = if self.why.is_empty() { "it accepts no connections" } else { &self.why };
            tracing::warn!(%service, %address, why, "the program behind a service does not serve");
        }
        membership.set_health(service, LocalInstance::NUMBER, well).await?;
        self.publish_response(membership, well, is_draining).await
    }

    /// Publishes whether an unhealthy program responds: if the checks of most endpoints fail, callers use those that do.
    async fn publish_response(
        &self,
        membership: &Membership,
        is_healthy: bool,
        is_draining: bool,
    ) -> Result<(), MembershipError> {
        if self.instance.health.is_none() || is_draining {
            return Ok(());
        }
        let view = membership.view().load_full();
        let zone = view.members.get(&view.this).map_or_else(Arc::default, |member| Arc::clone(&member.zone));
        let mut record = self.instance.record(&zone, false);
        record.healthy = is_healthy;
        if !is_healthy && self.responds {
            record.labels.insert(CHECK_FAILS_LABEL.to_owned(), "true".to_owned());
        }
        membership.register(record).await
    }
}

async fn check(instance: Arc<LocalInstance>, number: u32, names: Arc<Resolver>) -> Checked {
    let passive = HealthCheckPolicy::PASSIVE.timeout;
    let (probe, timeout) =
        instance.health.as_ref().map_or((Probe::Tcp, passive), |health| (health.probe(), health.timeout));
    let result = if instance.health.is_none() && instance.protocol == Protocol::Udp {
        health_check::check_udp(&instance.application).await
    } else {
        health_check::check(&probe, &instance.application, instance.protocol, &names, timeout).await
    };
    Checked { instance, number, result }
}
