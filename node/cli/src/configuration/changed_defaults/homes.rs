//! The instances of this host that the rule for homes would withdraw, and the services that could not add a host afterwards.

use std::collections::BTreeSet;

use starling_admin::{Client, EndpointReport, HomeReport, HomeSource};
use starling_agent::ContainerHomes;
use starling_proto::{Finding, HELD_TCP_LABEL, Place, Protocol, REPLICATED_LABEL, ServiceName, node_list};

use crate::failure::Failure;

/// The errors stop the upgrade, and the warnings do not.
pub(super) async fn check(client: &Client, node: &str) -> Result<Vec<Finding>, Failure> {
    let containers = starling_containers::known_containers()
        .map_err(|error| Failure::failed(format!("the containers of this host cannot be read: {error}")))?;
    let containers = ContainerHomes::new(&containers);
    let homes = client.homes().await?;

    let mut findings = Vec::new();
    let mut with_connections = BTreeSet::new();
    let mut copies = Vec::new();

    let own = client.ports().await?.into_iter().filter(|port| port.node == node);
    for service in own.map(|port| port.service).collect::<BTreeSet<_>>() {
        let instances = client.endpoints(&service).await?;
        let home = homes.iter().find(|home| home.service == service);
        let has_tcp_port =
            instances.iter().flat_map(EndpointReport::all_ports).any(|port| port.protocol == Protocol::Tcp);
        let has_connections = has_tcp_port || home.is_some_and(|home| home.tcp);

        let mut local = instances.iter().filter(|instance| instance.node == node);
        let is_held = local.clone().any(EndpointReport::is_held);
        let is_held_for_tcp = has_connections && local.any(|instance| instance.labels.contains_key(HELD_TCP_LABEL));
        if let Some(home) = home
            && (is_held || is_held_for_tcp)
        {
            copies.push(home);
        }

        let is_declared = home.is_some_and(|home| home.source == HomeSource::Declared);
        if !is_declared && (has_connections || containers.has_volume(&service)) {
            findings.extend(several_places(&service, &instances));
        }
        if has_connections {
            with_connections.insert(service);
        }
    }

    for copy in copies {
        findings.extend(withdrawals(copy, &containers, &with_connections));
    }
    Ok(findings)
}

/// The containers that serve now, and would be held with a copy on this host.
fn withdrawals(
    copy: &HomeReport,
    containers: &ContainerHomes,
    with_connections: &BTreeSet<ServiceName>,
) -> Option<Finding> {
    let service = &copy.service;
    let withdrawn = containers.callers_of(service, with_connections);
    if withdrawn.is_empty() {
        // A copy that has had connections of both kinds loses its HTTP requests. That alone is the purpose of its hold.
        let hold = copy.hold().filter(|_| copy.source == HomeSource::FirstSeen)?;
        let cause = format!("{}; it may get no HTTP requests either, and `starling check` will fail", hold.message);
        return Some(Finding::warning(cause).with_hint(hold.hint));
    }

    let cause = format!(
        "{service} is held here, so this host's containers of {} would get no mesh calls",
        node_list(withdrawn)
    );
    Some(Finding::error(cause).with_hint(copy.hold().map_or_default(|hold| hold.hint)))
}

fn several_places(service: &ServiceName, instances: &[EndpointReport]) -> Option<Finding> {
    let serving = instances.iter().filter(|instance| !instance.is_held() && instance.target.is_some());
    let is_exempt = |instance: &EndpointReport| instance.strict || instance.labels.contains_key(REPLICATED_LABEL);

    let places: BTreeSet<&Place> = serving.clone().map(|instance| &instance.place).collect();
    if places.len() < 2 || serving.clone().all(is_exempt) {
        return None;
    }

    let cause =
        format!("{service} keeps serving from {}, but an instance in a new place would be held", node_list(places));
    let hint = format!("if any instance may serve: starling home {service} --anywhere --dir CA");
    Some(Finding::warning(cause).with_hint(hint))
}
