//! The faults of endpoints, and the endpoints that remain on each port of a service.
//!
//! A standby responds, but does not pass its strict health check, like the replica of a database. A port is out if each of
//! its endpoints is lost or a standby.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use starling_proto::ErrorCode;

use super::Diagnosis;
use super::problem::{Cause, Evidence, Finding};
use super::symptoms::{active, is_failing, main_error, slow_since};
use crate::EndpointId;
use crate::mesh::{Endpoint, Program, Service, Traffic};
use crate::message::{EventKind, FailedAttempts};
use crate::text::hosts;
use crate::windows::{HOUR, MINUTE};

/// Connections to a node that responds must fail for this long to count as a partition, in seconds. A restart is shorter.
const PARTITION_SECONDS: u64 = 3;
/// Changes of health within this many seconds belong to one start or failover.
const FAILOVER_SECONDS: u64 = 30;
/// A program that has responded within this many seconds runs.
const RUNNING_SECONDS: u64 = 3;

static NO_TRAFFIC: LazyLock<Traffic> = LazyLock::new(Traffic::default);

/// A service, with its calls and the faults of its endpoints.
pub(super) struct ServiceHealth<'m> {
    pub(super) name: &'m str,
    pub(super) service: &'m Service,
    pub(super) traffic: &'m Traffic,
    /// The faults of all ports.
    pub(super) faults: Vec<Finding>,
    pub(super) worst_port: PortHealth<'m>,
}

impl<'m> ServiceHealth<'m> {
    pub(super) fn fault(&self, kind: Cause) -> Option<&Finding> {
        self.faults.iter().find(|fault| fault.kind == kind)
    }

    /// The time since which a port has had no endpoint left.
    pub(super) fn out_since(&self) -> Option<u64> {
        self.worst_port.is_out().then(|| self.worst_port.faults[0].at)
    }

    pub(super) fn nodes(&self) -> BTreeSet<&'m str> {
        self.service.endpoints.keys().map(|id| id.node.as_str()).collect()
    }
}

/// The endpoints of one port of a service. Endpoints of another port cannot take their calls.
#[derive(Default)]
pub(super) struct PortHealth<'s> {
    /// Empty for the default port.
    name: &'s str,
    endpoints: usize,
    lost: usize,
    /// The time at which each standby became a standby.
    standbys: Vec<u64>,
    /// The best explanation comes first. Not empty if the port [is out](Self::is_out).
    pub(super) faults: Vec<Finding>,
}

impl PortHealth<'_> {
    pub(super) const fn is_out(&self) -> bool {
        self.endpoints > 0 && self.lost + self.standbys.len() == self.endpoints
    }

    /// Such as `has 1 of 2 endpoints left`.
    pub(super) fn remainder(&self) -> String {
        let port = if self.name.is_empty() { String::new() } else { format!(" on port {}", self.name) };
        if self.is_out() {
            format!("has no endpoint left{port}")
        } else {
            format!("has {} of {} endpoints left{port}", self.endpoints - self.lost, self.endpoints)
        }
    }

    /// If the port is out and has standbys, adds a fault for the missing primary. The latest fault then comes first,
    /// because the latest change has removed the primary.
    fn explain_missing_primary(&mut self, service: &str) {
        if self.is_out()
            && let Some(&demoted) = self.standbys.iter().max()
        {
            let text = "no instance passes its strict health check".to_owned();
            self.faults.push(Finding::new(Cause::HealthCheck, demoted, text, Evidence::Service(service.to_owned())));
            self.faults.sort_by_key(|fault| std::cmp::Reverse(fault.at));
        }
    }
}

impl<'m> Diagnosis<'m> {
    pub(super) fn health(&self, name: &str) -> Option<ServiceHealth<'m>> {
        let (name, service) = self.mesh.catalog.services.get_key_value(name)?;
        let ports = self.of_ports(name, service);

        Some(ServiceHealth {
            name,
            service,
            traffic: self.mesh.traffic.get(name).unwrap_or(&NO_TRAFFIC),
            faults: ports.iter().flat_map(|port| port.faults.clone()).collect(),
            worst_port: ports
                .into_iter()
                .min_by_key(|port| (!port.is_out(), port.faults.is_empty()))
                .unwrap_or_default(),
        })
    }

    /// The health of each port of a service, the default port first.
    fn of_ports<'s>(&self, name: &str, service: &'s Service) -> Vec<PortHealth<'s>> {
        let mut ports = BTreeMap::new();
        for (id, state) in &service.endpoints {
            let port = ports.entry(&id.port).or_insert_with(|| PortHealth { name: &id.port, ..PortHealth::default() });
            let fault = self.of_endpoint(name, id, *state);
            if *state == Endpoint::Starting && fault.is_none() {
                continue;
            }

            port.endpoints += 1;
            if let Some(fault) = fault {
                port.lost += usize::from(fault.kind.is_loss());
                port.faults.push(fault);
            } else if *state == Endpoint::Standby {
                port.standbys.push(self.last_event(EventKind::Standby, name, id).unwrap_or(self.start_of_history()));
            }
        }

        for port in ports.values_mut() {
            port.faults.sort_by_key(|fault| (fault.kind, fault.at));
            port.explain_missing_primary(name);
            self.name_all_hosts(name, &mut port.faults);
        }
        ports.into_values().collect()
    }

    /// The fault of an endpoint, if any.
    pub fn of_endpoint(&self, service: &str, id: &EndpointId, state: Endpoint) -> Option<Finding> {
        let node = id.node.as_str();
        if let Some(outage) = self.outages.get(node) {
            return Some(outage.clone());
        }

        let program = self.mesh.program(service, id);
        let in_program = |kind, at, text: &str| {
            let evidence = Evidence::Logs { service: service.to_owned(), node: Some(node.to_owned()) };
            let fault = Finding::new(kind, at, format!("{} {text}", self.server_at(service, id)), evidence);
            Finding { program: Some((id.clone(), text.to_owned())), ..fault }
        };

        match state {
            Endpoint::Standby => return None,
            Endpoint::Held => {
                let fault = in_program(Cause::HealthCheck, self.start_of_history(), "is held");
                let hold = self.mesh.catalog.services.get(service).and_then(|service| service.hold.clone());
                return Some(match hold {
                    Some(text) => Finding { text, program: None, ..fault },
                    None => fault,
                });
            }
            Endpoint::Starting => {
                // A worker may expose a port that it never opens.
                let missed = active(program.filter(|program| !program.is_shared)?.traffic.failing)?;
                return Some(in_program(Cause::ProgramStopped, missed.first, "has not opened a port yet"));
            }
            Endpoint::Unhealthy => {
                if let Some(fault) = self.of_import(service, id) {
                    return Some(fault);
                }
            }
            Endpoint::Ready | Endpoint::Draining | Endpoint::Down => {}
        }

        if let Some(since) = program.and_then(|program| program.hangs_since) {
            return Some(in_program(Cause::ProgramHangs, since, "accepts requests but does not respond"));
        }

        if state == Endpoint::Unhealthy && program.is_some_and(|program| program.instance.is_unready) {
            let instance = EndpointId { port: String::new(), ..id.clone() };
            let since = self.last_event(EventKind::Unhealthy, service, &instance);
            return Some(in_program(Cause::HealthCheck, since.unwrap_or(self.start_of_history()), "is not ready"));
        }

        if state == Endpoint::Unhealthy && !self.has_recovered(service, id) {
            let since = self.last_event(EventKind::Unhealthy, service, id);
            let at = since.unwrap_or(self.start_of_history());
            let reason = program.map_or("", |program| &program.instance.check_failure);
            if reason.is_empty() {
                return Some(in_program(Cause::ProgramStopped, at, "accepts no connections"));
            }
            if !program?.instance.is_strict && self.is_replica(service, id, since) {
                return None;
            }
            return Some(in_program(Cause::HealthCheck, at, &format!("fails its health check ({reason})")));
        }

        if let Some(fault) = self.unreachable(service, node) {
            return Some(fault);
        }

        let ejected = || {
            let since = *self.ejections.get(&(service, &id.to_string()))?;
            Some(in_program(Cause::Ejected, since, "has failed requests, so its circuit breaker is open"))
        };
        let Some(Program { instance, traffic, is_shared, .. }) = program else { return ejected() };

        let failing = active(traffic.failing);
        match (failing, main_error(&traffic.recent)) {
            (Some(run), Some(ErrorCode::UpstreamConnect)) if !is_shared => {
                Some(in_program(Cause::ProgramStopped, run.first, "accepts no connections"))
            }
            (Some(run), Some(ErrorCode::Overloaded)) => {
                let limit = if instance.limit > 0 { format!(" of {} requests", instance.limit) } else { String::new() };
                let text = format!("host {id} is at its limit{limit} and rejects the rest");
                Some(Finding::new(Cause::Overload, run.first, text, Evidence::Traces(service.to_owned())))
            }
            (Some(run), Some(ErrorCode::UpstreamReset | ErrorCode::UpstreamProtocol)) if is_failing(traffic) => {
                Some(in_program(Cause::ProgramErrors, run.first, "closes connections without a valid response"))
            }
            (Some(run), None) if is_failing(traffic) => {
                Some(in_program(Cause::ProgramErrors, run.first, "responds with errors"))
            }
            _ => {
                if let Some(since) = slow_since(traffic) {
                    return Some(in_program(Cause::ProgramSlow, since, "responds slowly"));
                }
                ejected().or_else(|| {
                    let since = self.avoided_since(service, traffic)?;
                    Some(in_program(Cause::ProgramErrors, since, "has failed its last requests"))
                })
            }
        }
    }

    /// An instance that starts or drains while none is ready. That is no fault by itself, but it explains failed calls.
    pub(super) fn instance_in_transition(&self, health: &ServiceHealth<'_>, since: u64) -> Option<Finding> {
        let with_state =
            |wanted| self.endpoints_left(health.name).find(|(_, state)| *state == wanted).map(|(id, _)| id);
        if with_state(Endpoint::Ready).is_some() {
            return None;
        }

        let (id, state) = match with_state(Endpoint::Starting) {
            Some(id) => (id, "has not opened a port yet"),
            None => (with_state(Endpoint::Draining)?, "is draining"),
        };
        let text = format!("{} {state}", self.server_at(health.name, id));
        let evidence = Evidence::Logs { service: health.name.to_owned(), node: Some(id.node.clone()) };
        Some(Finding::new(Cause::ProgramStopped, since, text, evidence))
    }

    /// The start of an endpoint's last failures, if only other endpoints have responded after them. Load balancing avoids a
    /// failing endpoint, often before its circuit breaker opens.
    fn avoided_since(&self, service: &str, received: &Traffic) -> Option<u64> {
        let run = received.failing.filter(|run| run.calls >= 3 && run.last + MINUTE > self.mesh.now)?;
        let others_respond = self.mesh.traffic.get(service)?.last_response > run.last + RUNNING_SECONDS;
        (others_respond && received.last_response == run.last).then_some(run.first)
    }

    /// Whether the endpoint's own node shows that it works again. The catalog learns that later.
    fn has_recovered(&self, service: &str, id: &EndpointId) -> bool {
        let Some(program) = self.mesh.program(service, id) else { return false };
        let unhealthy = self.last_event(EventKind::Unhealthy, service, id);

        let response = program.traffic.last_response;
        let has_responded = Some(response.saturating_sub(1)) > unhealthy && response + RUNNING_SECONDS > self.mesh.now;
        let is_healthy = self.last_event(EventKind::Healthy, service, id) > unhealthy;
        program.instance.check_failure.is_empty() && (is_healthy || (has_responded && !program.is_shared))
    }

    pub(super) const fn start_of_history(&self) -> u64 {
        self.mesh.now.saturating_sub(HOUR)
    }

    fn last_event(&self, kind: EventKind, service: &str, id: &EndpointId) -> Option<u64> {
        let reported_as = self.mesh.program(service, id)?.instance.id(&id.node);
        self.health_events.get(&(kind.as_str(), service.to_owned(), reported_as)).copied()
    }

    /// Whether a failing health check only marks a replica, as when the check selects a leader.
    ///
    /// Another endpoint must be ready, and the failure must have begun with the agent's start or with that endpoint's
    /// recovery.
    fn is_replica(&self, service: &str, id: &EndpointId, unhealthy_since: Option<u64>) -> bool {
        let coincides = |at: Option<u64>| {
            unhealthy_since.is_none_or(|since| at.is_some_and(|at| at.abs_diff(since) <= FAILOVER_SECONDS))
        };
        let endpoints = self.mesh.catalog.services.get(service).into_iter().flat_map(|service| &service.endpoints);
        endpoints.filter(|(other, state)| other.port == id.port && **state == Endpoint::Ready).any(|(leader, _)| {
            coincides(self.starts.get(id.node.as_str()).copied())
                || coincides(self.last_event(EventKind::Healthy, service, leader))
        })
    }

    /// Callers cannot connect to a node that gossip has not declared down.
    fn unreachable(&self, service: &str, node: &str) -> Option<Finding> {
        use ErrorCode::{ConnectFailed, ConnectTimeout, ConnectionLost, ConnectionSilent};
        let is_connection_error = |failed: &FailedAttempts| {
            let code = ErrorCode::from_number(failed.error.into());
            matches!(code, Some(ConnectFailed | ConnectTimeout | ConnectionLost | ConnectionSilent))
        };
        let failed: Vec<_> =
            self.attempts.get(&(service, node))?.iter().filter(|(_, attempts)| is_connection_error(attempts)).collect();
        let at = failed.iter().map(|(_, attempts)| attempts.run.first).min()?.min(self.mesh.now);

        let evidence = Evidence::Member(node.to_owned());
        if !self.mesh.nodes.contains_key(node) && !self.mesh.refusing.contains(node) {
            let down = Finding::new(Cause::HostDown, at, format!("host {node} does not respond"), evidence);
            return Some(self.or_injected(down, failed[0].0, node));
        }

        let callers = hosts(failed.iter().map(|(caller, _)| *caller));
        let text = format!("{callers} cannot reach host {node} (network partition)");

        // Failures up to the start of its agent were those of a crash or restart.
        let started = self.starts.get(node).copied().unwrap_or(0);
        let lasts = failed.iter().any(|(_, FailedAttempts { run, .. })| {
            run.hits >= PARTITION_SECONDS && run.last.saturating_sub(run.first.max(started)) >= PARTITION_SECONDS
        });
        lasts.then(|| self.or_injected(Finding::new(Cause::Partition, at, text, evidence), failed[0].0, node))
    }

    /// Lets the first fault name all hosts whose programs do the same.
    fn name_all_hosts(&self, service: &str, faults: &mut [Finding]) {
        let Some((_, text)) = faults.first().and_then(|first| first.program.clone()) else { return };
        let same = faults.iter().filter_map(|fault| fault.program.as_ref()).filter(|(_, other)| *other == text);
        let endpoints: BTreeSet<_> = same.map(|(id, _)| id).collect();

        if endpoints.len() > 1 {
            faults[0].text = format!("{} {text}", self.server(service, &hosts(endpoints.into_iter())));
            faults[0].evidence = Evidence::Logs { service: service.to_owned(), node: None };
        }
    }

    /// Like [`Self::server`] for one endpoint, but names its container.
    fn server_at(&self, service: &str, id: &EndpointId) -> String {
        match self.mesh.catalog.services.get(service).and_then(|service| service.containers.get(id)) {
            Some(container) => format!("its {}", id.in_container(container)),
            None => self.server(service, &format!("host {id}")),
        }
    }

    /// Such as `its program on host b`. The hosts of an egress or an import only pass calls on. `hosts` may be empty.
    pub(super) fn server(&self, service: &str, hosts: &str) -> String {
        let mut endpoints =
            self.mesh.catalog.services.get(service).into_iter().flat_map(|offered| offered.endpoints.keys());
        let program = endpoints.find_map(|id| self.mesh.program(service, id));

        let (server, preposition) = match program.filter(|program| program.instance.is_external) {
            Some(_) if let Some(link) = self.mesh.catalog.link_of(service) => {
                (format!("its program in the mesh {}", link.name), "behind")
            }
            Some(egress) => (format!("its external server {}", egress.instance.address), "behind"),
            None => ("its program".to_owned(), "on"),
        };
        if hosts.is_empty() { server } else { format!("{server} {preposition} {hosts}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Simulation, errors, requests};

    fn id(node: &str, instance: &str, port: &str) -> EndpointId {
        EndpointId { node: node.to_owned(), instance: instance.parse().unwrap(), port: port.to_owned() }
    }

    fn db(endpoints: impl IntoIterator<Item = (EndpointId, Endpoint)>) -> Simulation {
        let mut mesh = Simulation::new(&[("a", &[]), ("b", &[]), ("c", &[])]);
        mesh.catalog.services.entry("db".to_owned()).or_default().endpoints.extend(endpoints);
        mesh
    }

    fn pods(unhealthy: &str) -> Simulation {
        let state = |pod: &str| if pod == unhealthy { Endpoint::Unhealthy } else { Endpoint::Ready };
        db(["x", "y", "z"].map(|pod| (id("b", pod, ""), state(pod))))
    }

    fn headline(mesh: &Simulation) -> String {
        mesh.merged().stats().headline.unwrap_or_default()
    }

    #[test]
    fn each_pod_of_a_node_counts() {
        for pod in ["x", "y", "z"] {
            let mut mesh = pods(pod);
            mesh.run(3, |mesh| mesh.received("b", "web", "db", errors(5, ErrorCode::UpstreamConnect)));

            let cause = format!("its program on host b (instance {pod}) accepts no connections");
            assert_eq!(headline(&mesh), format!("db has 2 of 3 endpoints left: {cause}"));
        }
    }

    #[test]
    fn host_that_is_down_takes_all_its_instances() {
        let mut mesh = pods("");
        mesh.set_endpoint("db", "c", Endpoint::Ready);
        mesh.set_down("b");

        assert_eq!(headline(&mesh), "db has 1 of 4 endpoints left: host b does not respond");
    }

    #[test]
    fn stored_event_without_instances_counts_one_for_each_service() {
        let mut mesh = db([(id("c", "c", ""), Endpoint::Ready)]);
        mesh.set_down("b");
        mesh.run(1, |mesh| mesh.event("a", EventKind::MemberDown, "b", "db"));

        assert_eq!(headline(&mesh), "db has 1 of 2 endpoints left: host b does not respond");
    }

    #[test]
    fn working_port_does_not_hide_the_outage_of_another() {
        let with = |default, metrics| headline(&db([(id("b", "b", ""), default), (id("b", "b", "metrics"), metrics)]));

        assert!(with(Endpoint::Unhealthy, Endpoint::Ready).starts_with("db has no endpoint left: "));
        assert_eq!(
            with(Endpoint::Ready, Endpoint::Unhealthy),
            "db has no endpoint left on port metrics: its program on host b (port metrics) accepts no connections"
        );
    }

    #[test]
    fn standbys_are_a_problem_only_without_a_primary() {
        let mut mesh = db([(id("b", "b", ""), Endpoint::Ready), (id("c", "c", ""), Endpoint::Standby)]);
        assert_eq!(headline(&mesh), "");

        mesh.set_endpoint("db", "b", Endpoint::Standby);
        assert_eq!(headline(&mesh), "db has no endpoint left: no instance passes its strict health check");

        mesh.set_down("b");
        assert_eq!(headline(&mesh), "db has no endpoint left: host b does not respond");

        mesh.set_endpoint("db", "c", Endpoint::Ready);
        assert_eq!(headline(&mesh), "db has 1 of 2 endpoints left: host b does not respond");
    }

    #[test]
    fn held_database_is_not_reported_as_stopped() {
        let mut mesh = db([(id("b", "b", ""), Endpoint::Held), (id("c", "c", ""), Endpoint::Ready)]);
        assert_eq!(headline(&mesh), "db has 1 of 2 endpoints left: its program on host b is held");

        let hold = "db lives on c (first seen); b is held";
        mesh.catalog.services.get_mut("db").unwrap().hold = Some(hold.to_owned());
        assert_eq!(headline(&mesh), format!("db has 1 of 2 endpoints left: {hold}"));
    }

    #[test]
    fn program_that_serves_again_is_not_reported_as_stopped() {
        let mut mesh = db([(id("b", "b", ""), Endpoint::Unhealthy)]);
        mesh.event("b", EventKind::Unhealthy, "b", "db");
        mesh.run(5, |_| ());
        assert!(headline(&mesh).starts_with("db has no endpoint left"));

        mesh.run(1, |mesh| mesh.call("a", "web", "b", "db", &requests(5, 1)));
        assert_eq!(headline(&mesh), "");
    }
}
