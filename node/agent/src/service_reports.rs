//! Builds the reports of the admin API on services, their ports and their endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use starling_admin::{
    EndpointReport, EndpointState, PodReport, PortReport, ReportedLoad, ServiceReport, SiblingReport,
};
use starling_balancing::{CircuitBreakerState, Cluster, Entry, Explanation};
use starling_proto::{CONTAINER_LABEL, Condition, Endpoint, LINK_LABEL, NodeId, Port, Protocol};

use crate::state::State;

/// The endpoints of all services, by the node and the address of their program.
type Targets<'c> = BTreeMap<(NodeId, SocketAddr), Vec<&'c Endpoint>>;

/// Each endpoint of a service once, with the cluster of its port.
pub(crate) fn entries(service: &Arc<Cluster>) -> impl Iterator<Item = (&Arc<Cluster>, &Entry)> {
    let all = service.all_ports().flat_map(|port| port.entries().iter().map(move |entry| (port, entry)));
    all.filter(|(port, entry)| belongs_to(port, entry.endpoint()))
}

/// Explains each endpoint of a service once, the default ones first.
pub(crate) fn explanations(state: &State, service: &Arc<Cluster>) -> impl Iterator<Item = Explanation> {
    let now = Instant::now();
    service.all_ports().flat_map(move |port| {
        let all = port.explain(|endpoint| is_silent(state, endpoint), now);
        all.into_iter().filter(move |explanation| belongs_to(port, &explanation.endpoint))
    })
}

/// Whether any shard's connection to the node of this endpoint is unresponsive.
pub(crate) fn is_silent(state: &State, endpoint: &Endpoint) -> bool {
    state.pools.iter().any(|pool| pool.status(&endpoint.spiffe, Instant::now()).is_silent)
}

/// Whether the endpoint is unhealthy because its node is flapping. Gossip marks the endpoints of such a node as unhealthy,
/// whatever their programs do.
pub(crate) fn is_flapping(state: &State, endpoint: &Endpoint) -> bool {
    let view = state.membership.view().load();
    !endpoint.is_healthy()
        && !endpoint.is_strict()
        && view.members.get(&endpoint.key.node).is_some_and(|member| member.flapping)
}

/// Whether an endpoint is listed under this port. The cluster of a further port also has the default endpoints with that
/// port number, which must not be listed twice.
const fn belongs_to(port: &Cluster, endpoint: &Endpoint) -> bool {
    port.further_port().is_none() || !endpoint.is_default_port()
}

pub(crate) fn services(state: &State) -> Vec<ServiceReport> {
    let clusters = state.discovery.clusters.load_full();

    let mut targets = Targets::new();
    for endpoint in clusters.endpoints_by_service().flatten().flat_map(Endpoint::all_ports) {
        if let Some(target) = endpoint.target {
            targets.entry((endpoint.key.node, target)).or_default().push(endpoint);
        }
    }

    let report = |cluster: &Arc<Cluster>| {
        let first = cluster.entries().first()?.endpoint();
        let ports = ports(state, cluster, &targets);
        Some(ServiceReport {
            name: cluster.service().clone(),
            vip: state.discovery.vips.address_of(cluster.service()).map(Into::into),
            port: first.port,
            protocol: first.protocol,
            endpoints: cluster.len(),
            usable: ports.iter().filter(|port| port.default).map(|port| port.usable).sum(),
            ports,
            routed_to: Vec::new(),
        })
    };
    clusters.all().filter_map(|cluster| report(&cluster)).collect()
}

/// The services with instances, and those that only a route defines.
pub(crate) fn with_routed(state: &State) -> Vec<ServiceReport> {
    let mut reports = services(state);
    let table = state.discovery.routes.load();

    let mut routed = Vec::new();
    for (name, routes) in table.services().filter(|(_, routes)| routes.has_own_routes()) {
        if reports.iter().any(|report| report.name == *name) {
            continue;
        }

        let backends = routes.rules().flat_map(|(_, _, rule)| &rule.backends);
        let used = backends.filter(|backend| backend.is_service && backend.weight > 0);
        let routed_to: BTreeSet<_> = used.map(|backend| &backend.service).collect();
        let offered: Vec<_> = reports.iter().filter(|report| routed_to.contains(&report.name)).collect();

        routed.push(ServiceReport {
            name: name.clone(),
            vip: state.discovery.vips.address_of(name).map(Into::into),
            port: routes.ports().first().copied().or_else(|| Some(offered.first()?.port)).unwrap_or(0),
            protocol: offered.first().map_or(Protocol::Http, |backend| backend.protocol),
            endpoints: offered.iter().map(|backend| backend.endpoints).sum(),
            usable: offered.iter().map(|backend| backend.usable).sum(),
            ports: Vec::new(),
            routed_to: routed_to.into_iter().cloned().collect(),
        });
    }

    reports.extend(routed);
    reports.sort_by(|a, b| a.name.cmp(&b.name));
    reports
}

pub(crate) fn pods(state: &State) -> Vec<PodReport> {
    let view = state.membership.view().load();
    let reports = view.pods.values().flatten().map(|pod| PodReport {
        instance: pod.endpoint.instance.clone(),
        node: pod.endpoint.spiffe.node().to_owned(),
        ip: pod.info.ip.into(),
        services: pod.info.services.to_vec(),
    });
    reports.collect()
}

fn ports(state: &State, service: &Arc<Cluster>, targets: &Targets<'_>) -> Vec<PortReport> {
    let mut ports = BTreeMap::new();
    for explanation in explanations(state, service) {
        let own = &explanation.endpoint;
        let key = (!own.is_default_port(), own.port, own.protocol.as_str());
        let port = ports.entry(key).or_insert_with(|| PortReport {
            port: own.port,
            name: String::new(),
            protocol: own.protocol,
            default: own.is_default_port(),
            strict: false,
            endpoints: 0,
            usable: 0,
            siblings: Vec::new(),
        });

        // Some instances may leave the port without a name.
        if port.name.is_empty() {
            port.name.push_str(&own.port_name);
        }
        for sibling in siblings(own, targets) {
            if !port.siblings.contains(&sibling) {
                port.siblings.push(sibling);
            }
        }

        port.strict |= own.is_strict();
        port.endpoints += 1;
        port.usable += usize::from(explanation.is_outside_subset || endpoint(state, explanation).chosen);
    }
    ports.into_values().collect()
}

fn siblings(own: &Endpoint, targets: &Targets<'_>) -> Vec<SiblingReport> {
    let same_address = own.target.and_then(|target| targets.get(&(own.key.node, target)));
    same_address
        .into_iter()
        .flatten()
        .filter(|other| other.key.service != own.key.service && other.shares_target_with(own))
        .map(|other| SiblingReport {
            service: other.key.service.clone(),
            port: other.port,
            protocol: other.protocol,
            default: other.is_default_port(),
        })
        .collect()
}

/// The default endpoint of each instance, with its further ports.
pub(crate) fn instances(state: &State, service: &Arc<Cluster>) -> Vec<EndpointReport> {
    let mut instances: BTreeMap<_, EndpointReport> = BTreeMap::new();
    for explanation in explanations(state, service) {
        let key = &explanation.endpoint.key;
        let instance = (key.node, Port::split(key.instance).0);

        let report = endpoint(state, explanation);
        if let Some(default) = instances.get_mut(&instance) {
            default.further_ports.push(report);
        } else {
            instances.insert(instance, report);
        }
    }

    let mut reports: Vec<_> = instances.into_values().collect();
    reports.sort_by(|a, b| (&a.node, &a.instance).cmp(&(&b.node, &b.instance)));
    reports
}

pub(crate) fn endpoint(state: &State, explanation: Explanation) -> EndpointReport {
    let Explanation { endpoint, stats, last_report, remote_trips, slow_start, chosen, reason: why, .. } = explanation;
    let is_silent = is_silent(state, &endpoint);

    let (state, chosen, why) = match endpoint.condition() {
        Condition::Held => {
            let copy = endpoint.labels.get(starling_proto::HELD_WITH_LABEL);
            let why = copy.map_or(why, |copy| format!("it may use the held copy of {copy} on its host"));
            (EndpointState::Unhealthy, false, why)
        }
        Condition::Starting | Condition::CheckFails | Condition::Down if is_flapping(state, &endpoint) => {
            (EndpointState::Unhealthy, chosen, "its node keeps failing: avoided until it is steady for 30 s".to_owned())
        }
        Condition::Starting => (EndpointState::Starting, chosen, "it has not opened a port yet".to_owned()),
        Condition::Standby | Condition::CheckFails | Condition::Down => {
            (EndpointState::Unhealthy, chosen, explain_unhealthy(&endpoint, why))
        }
        Condition::Ready if endpoint.is_draining() => (EndpointState::Draining, chosen, why),
        Condition::Ready => match stats.breaker {
            CircuitBreakerState::Open(_) => (EndpointState::Ejected, chosen, why),
            CircuitBreakerState::Closed | CircuitBreakerState::HalfOpen(_) if is_silent => {
                (EndpointState::Silent, false, "the connection to its node is unresponsive".to_owned())
            }
            // The next request shows whether it works again.
            CircuitBreakerState::HalfOpen(_) => (EndpointState::Ready, true, why),
            CircuitBreakerState::Closed => (EndpointState::Ready, chosen, why),
        },
    };

    let (state, why) = if state == EndpointState::Ready && endpoint.is_unchecked() {
        let why = "its HEALTHCHECK has not passed yet: used only if no other can serve";
        (EndpointState::Starting, why.to_owned())
    } else {
        (state, why)
    };

    let is_held_only_for_tcp = endpoint.is_held_for_tcp() && !endpoint.is_held();
    let why = if is_held_only_for_tcp && state == EndpointState::Ready {
        "it is outside the home of the service, so it gets only HTTP requests".to_owned()
    } else {
        why
    };

    EndpointReport {
        node: endpoint.spiffe.node().to_owned(),
        zone: endpoint.zone.to_string(),
        address: endpoint.address,
        state,
        load: stats.in_flight,
        chosen,
        why,
        latency: stats.latency.map(|latency| latency.as_secs_f64()),
        told: last_report.map(|load| ReportedLoad {
            in_flight: load.in_flight,
            latency: load.latency.as_secs_f64(),
            limit: load.limit,
            age: load.age.as_secs_f64(),
        }),
        accusers: remote_trips,
        slow_start,
        tier: endpoint.tier,
        labels: endpoint.labels.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        instance: endpoint.instance.clone(),
        port: endpoint.port,
        port_name: endpoint.port_name.to_string(),
        protocol: endpoint.protocol,
        target: endpoint.target,
        strict: endpoint.is_strict() && !endpoint.is_held(),
        standby: endpoint.is_standby(),
        place: endpoint.place(),
        deployed_ms: endpoint.deployed_ms,
        knows_homes: true,
        further_ports: Vec::new(),
    }
}

/// Adds causes that the load balancer does not know to its `reason`.
fn explain_unhealthy(endpoint: &Endpoint, reason: String) -> String {
    if endpoint.labels.contains_key(CONTAINER_LABEL) {
        format!("{reason}; the HEALTHCHECK of a container counts too")
    } else if let Some(link) = endpoint.labels.get(LINK_LABEL) {
        format!("the link {link} is down, or leads to no healthy instance")
    } else {
        reason
    }
}
