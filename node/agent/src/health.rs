//! Health checks of the local programs behind this node's services.
//!
//! Refused connections show that a program is down. Configured checks detect more failures, and sooner. Each change is
//! published to the mesh.
//!
//! A strict check is one that the node enforces: an instance that fails it gets no calls. A standby is a program that
//! responds, but fails a strict check.

mod closed_port;
mod listeners;
mod monitor;

use std::sync::Arc;
use std::time::Duration;

use starling_host::loopback::is_own_address;
use starling_proto::{CONTAINER_LABEL, Protocol};
use starling_proxy::ProxyState;
use starling_proxy::inbound::health_check::HealthCheckError;
use starling_proxy::inbound::{HealthState, LocalEndpoint, Readiness, Resolver};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::listeners::Listeners;
use self::monitor::{Monitor, Transition};
use crate::recorder::{HealthChange, Recorder};
use crate::registry::Registry;

/// Maximum interval between the checks of a program that is not offered yet.
const STARTING_INTERVAL: Duration = Duration::from_millis(250);

/// Watches all local endpoints, including those that are added later. Runs until `stop`.
pub(crate) async fn watch(
    proxy: Arc<ProxyState>,
    registry: Registry,
    recorder: Arc<Recorder>,
    is_restart: bool,
    stop: CancellationToken,
) {
    // Checks and their enforcement must not wait for the registry.
    let (sender, mut transitions) = mpsc::unbounded_channel::<Transition>();
    let publishing = async {
        while let Some(transition) = transitions.recv().await {
            let offered = proxy.inbound.services.all();
            if let Some(endpoint) = offered.iter().find(|endpoint| Arc::ptr_eq(&endpoint.status, &transition.status)) {
                publish(endpoint, &transition, &registry, &recorder).await;
            }
        }
    };

    let listeners = Listeners::default();
    tokio::select! {
        () = stop.cancelled() => {}
        never = listeners.poll() => never,
        () = run_monitors(&proxy, &registry, &listeners, sender, is_restart) => {}
        () = publishing => {}
    }
}

async fn run_monitors(
    proxy: &Arc<ProxyState>,
    registry: &Registry,
    listeners: &Listeners,
    transitions: mpsc::UnboundedSender<Transition>,
    is_restart: bool,
) {
    // After a restart, probe the ports at once: the previous process may have known that a port is closed.
    let mut is_in_doubt = is_restart;
    let resolver = Arc::<Resolver>::default();
    let mut changes = proxy.inbound.services.subscribe();
    let mut monitors = JoinSet::new();

    loop {
        // The health of an import comes from its link.
        for endpoint in
            proxy.inbound.services.all().into_iter().filter(|endpoint| endpoint.application.import().is_none())
        {
            let Some(check) = endpoint.status.start_check() else { continue };

            if registry.reports_closed_port(&endpoint) {
                let status = Arc::downgrade(&endpoint.status);
                let service = endpoint.service.clone();
                let address = endpoint.application.address();
                let own_address =
                    address.filter(|address| endpoint.protocol == Protocol::Tcp && is_own_address(address.ip()));
                monitors.spawn(closed_port::watch(
                    status,
                    Arc::clone(&check),
                    registry.clone(),
                    service,
                    endpoint.number,
                    own_address.map(|address| listeners.watch(address)),
                    // Also probe a container at once, because other containers often begin by testing whether its port is
                    // open.
                    is_in_doubt || endpoint.labels.contains_key(CONTAINER_LABEL),
                ));
            }
            if endpoint.readiness != Readiness::NotReady {
                let monitor = Monitor::new(proxy, &endpoint.status, check, transitions.clone());
                monitors.spawn(monitor.run(Arc::clone(&resolver)));
            }
        }
        is_in_doubt = false;
        while monitors.try_join_next().is_some() {}

        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn publish(endpoint: &LocalEndpoint, transition: &Transition, registry: &Registry, recorder: &Recorder) {
    let is_first_pass = transition.from == HealthState::Unknown && transition.to == HealthState::Healthy;
    if !is_first_pass && endpoint.readiness != Readiness::Starting {
        report(endpoint, transition, recorder);
    }
    if !is_first_pass || endpoint.is_strict() {
        registry.publish(&endpoint.service, endpoint.number).await;
    }
}

fn report(endpoint: &LocalEndpoint, transition: &Transition, recorder: &Recorder) {
    let LocalEndpoint { service, instance, port, application: address, .. } = endpoint;
    let reason = transition.error.as_ref().map_or_default(ToString::to_string);
    let reason = reason.as_str();

    let change = match transition.to {
        HealthState::Unknown | HealthState::Healthy => {
            tracing::info!(%service, %instance, port, %address, "the program behind a service serves again");
            HealthChange::Passes
        }
        HealthState::Unhealthy { responds: true } if endpoint.is_strict() => {
            tracing::info!(%service, %instance, port, %address, reason, "the program behind a service stands by");
            HealthChange::Standby(reason)
        }
        HealthState::Unhealthy { .. } => {
            let is_refused = matches!(
                &transition.error,
                Some(HealthCheckError::Refused { application, .. }) if *application == address.to_string()
            );
            let change = HealthChange::Fails(if is_refused || endpoint.health.is_none() { "" } else { reason });

            let reason = if reason.is_empty() { "it accepts no connections" } else { reason };
            tracing::warn!(%service, %instance, port, %address, reason, "the program behind a service does not serve");
            change
        }
    };
    recorder.on_health(endpoint, change);
}

/// Waits until an endpoint that is not offered yet passes its check, or without one, until its port accepts connections.
/// The error is the reason of the last failure.
pub(crate) async fn wait_until_passing(endpoint: &LocalEndpoint, timeout: Duration) -> Result<(), String> {
    let check = endpoint.health_check();
    let resolver = Resolver::default();
    let mut reason = "it has not responded".to_owned();

    let passing = async {
        while let Err(error) = check.run(&resolver).await {
            reason = error.to_string();
            tokio::time::sleep(check.policy().interval.min(STARTING_INTERVAL)).await;
        }
    };
    let result = tokio::time::timeout(timeout, passing).await;
    result.map_err(|_| reason)
}
