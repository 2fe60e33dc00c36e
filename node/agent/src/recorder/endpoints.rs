//! Records the health, the readiness, the restarts and the traffic of each local endpoint.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use starling_history::{EndpointId, EventKind, Instance, Query};
use starling_host::sock_diag::{Transport, receivers};
use starling_proto::{CONTAINER_LABEL, MeshName, Protocol, ServiceName};
use starling_proxy::inbound::{HealthState, LocalEndpoint, Readiness};

use super::Recorder;

/// The new result of a health check, with the reason unless it passes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HealthChange<'a> {
    Passes,
    /// The check is strict, and the program responds.
    Standby(&'a str),
    /// An empty reason means that the program accepts no connections.
    Fails(&'a str),
}

impl Recorder {
    pub(crate) fn on_health(&self, endpoint: &LocalEndpoint, change: HealthChange<'_>) {
        let key = self.key(endpoint);
        match change {
            HealthChange::Passes => self.check_failures.lock().remove(&key),
            HealthChange::Standby(reason) | HealthChange::Fails(reason) => {
                self.check_failures.lock().insert(key, reason.to_owned())
            }
        };

        let (kind, text) = match change {
            HealthChange::Passes if endpoint.is_strict() => {
                (EventKind::Healthy, "passes its strict health check".to_owned())
            }
            HealthChange::Passes => (EventKind::Healthy, "serves again".to_owned()),
            HealthChange::Standby(reason) => (EventKind::Standby, format!("is a standby ({reason})")),
            HealthChange::Fails("") => (EventKind::Unhealthy, "accepts no connections".to_owned()),
            HealthChange::Fails(reason) => (EventKind::Unhealthy, format!("fails its health check ({reason})")),
        };
        self.add_local_event(kind, endpoint, &text);
    }

    /// The entry of an endpoint in the response to a query.
    pub(crate) fn report_endpoint(&self, endpoint: &LocalEndpoint, query: &Query) -> Instance {
        let key = self.key(endpoint);
        let check_failure = self.check_failures.lock().get(&key).cloned().unwrap_or_default();
        let restarts = self.restarts.lock().count(&key);
        let unhealthy_for = self.import_outages.lock().get(&key).map_or(0, |since| since.elapsed().as_secs());

        let (service, id) = key;
        Instance {
            service: service.to_string(),
            address: endpoint.application.to_string(),
            in_flight: endpoint.limiter.in_flight(),
            limit: endpoint.limiter.limit(),
            check_failure,
            name: id.instance.to_string(),
            port: id.port,
            is_unready: is_unready(endpoint),
            traffic: endpoint.traffic.get().map(|traffic| Box::new(traffic.report(query))),
            is_strict: endpoint.is_strict(),
            is_external: !endpoint.application.is_local(),
            restarts,
            unhealthy_for,
        }
    }

    fn record_restarts(&self, endpoints: &[Arc<LocalEndpoint>], second: u64) {
        let programs =
            endpoints.iter().filter(|endpoint| endpoint.application.is_local() && endpoint.protocol != Protocol::Udp);
        let programs: Vec<_> =
            programs.filter_map(|endpoint| Some((self.key(endpoint), endpoint.application.address()?))).collect();
        let listeners = if programs.is_empty() { Vec::new() } else { receivers(Transport::Tcp) };

        let due = self.restarts.lock().update(programs, &listeners, second);
        for ((service, id), count) in due.into_iter().filter(|((_, id), _)| id.port.is_empty()) {
            let times = if count > 1 { format!(" {count} times") } else { String::new() };
            let text = format!("{service} on host {id} has restarted{times}");
            self.add_endpoint_event(EventKind::Restart, &service, &id, text);
        }
    }

    fn add_local_event(&self, kind: EventKind, endpoint: &LocalEndpoint, text: &str) {
        let (service, id) = self.key(endpoint);
        let subject = match endpoint.labels.get(CONTAINER_LABEL) {
            Some(container) => id.in_container(container),
            None => format!("{service} on host {id}"),
        };
        self.add_endpoint_event(kind, &service, &id, format!("{subject} {text}"));
    }

    /// `text` says what has happened to the container of this instance.
    pub(crate) fn on_container(&self, kind: EventKind, instance: &MeshName, container: &str, text: &str) {
        let Some(name) = &instance.instance else { return };
        let id = EndpointId::new(&self.node, name, 0, "");
        self.add_endpoint_event(kind, &instance.service, &id, format!("{} {text}", id.in_container(container)));
    }

    pub(super) fn update_import_outages(&self, endpoints: &[Arc<LocalEndpoint>]) {
        let mut outages = self.import_outages.lock();
        let before = std::mem::take(&mut *outages);

        for endpoint in endpoints {
            if endpoint.application.import().is_some() && endpoint.health_state() != HealthState::Healthy {
                let key = self.key(endpoint);
                let since = before.get(&key).copied().unwrap_or_else(Instant::now);
                outages.insert(key, since);
            }
        }
    }

    fn key(&self, endpoint: &LocalEndpoint) -> (ServiceName, EndpointId) {
        let id = EndpointId::new(&self.node, &endpoint.instance, endpoint.number, &endpoint.port_name);
        (endpoint.service.clone(), id)
    }
}

/// Follows the local endpoints once a second.
#[derive(Default)]
pub(super) struct EndpointWatcher {
    /// The default endpoints of the instances that are not ready.
    unready: BTreeSet<(ServiceName, EndpointId)>,
}

impl EndpointWatcher {
    /// Records restarts and changes of readiness, and advances the traffic counts. `endpoints` must be sorted by service.
    pub(super) fn tick(&mut self, endpoints: &[Arc<LocalEndpoint>], second: u64, recorder: &Recorder) {
        // Count traffic by endpoint only for services that have several endpoints on this node.
        for endpoint in endpoints.chunk_by(|a, b| a.service == b.service).filter(|same| same.len() > 1).flatten() {
            endpoint.traffic.get_or_init(Arc::default);
        }
        for traffic in endpoints.iter().filter_map(|endpoint| endpoint.traffic.get()) {
            traffic.tick(second);
        }

        recorder.record_restarts(endpoints, second);

        let mut offered = BTreeSet::new();
        for endpoint in endpoints {
            let key = recorder.key(endpoint);
            if is_unready(endpoint) && key.1.port.is_empty() && self.unready.insert(key.clone()) {
                recorder.add_local_event(EventKind::Unhealthy, endpoint, "is not ready");
            } else if endpoint.readiness == Readiness::Ready && self.unready.remove(&key) {
                recorder.add_local_event(EventKind::Healthy, endpoint, "is ready");
            }
            offered.insert(key);
        }

        self.unready.retain(|key| offered.contains(key));
        recorder.check_failures.lock().retain(|key, _| offered.contains(key));
    }
}

const fn is_unready(endpoint: &LocalEndpoint) -> bool {
    matches!(endpoint.readiness, Readiness::NotReady | Readiness::Failing)
}
