//! Calls to the IP address of a pod, or of a member.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};

use starling_proto::{Endpoint, InstancePin, Protocol, ServiceName};

use crate::ProxyState;
use crate::outbound::Destination;
use crate::pods::called_address::CalledAddress;
use crate::pods::directory::KnownPod;

/// The destination of a call from `source`; `None` if the address has no endpoint, or several programs.
///
/// The call is pinned, unless it is HTTP to a member.
pub(in crate::outbound) fn endpoint_at(
    state: &ProxyState,
    address: SocketAddr,
    source: Option<&ServiceName>,
) -> Option<Destination> {
    if let IpAddr::V4(ip) = address.ip()
        && let Some(pod) = state.discovery.pods.find(ip)
    {
        return Some(port_of_pod(state, pod, address.port(), source));
    }

    let clusters = state.discovery.clusters.load();
    let matching = clusters.at_address(address);
    let first = matching.first()?;
    if !matching.iter().all(|other| other.key.service == first.key.service || other.shares_target_with(first)) {
        return None;
    }

    let endpoint = choose(state, &matching, address.port(), source)?;
    if endpoint.pod_address() == Some(address) {
        Some(pinned(endpoint))
    } else if endpoint.protocol.is_http() {
        Some(Destination::new(endpoint.key.service.clone(), endpoint.port))
    } else {
        Some(Destination { balances_requests: endpoint.protocol == Protocol::Detect, ..pinned(endpoint) })
    }
}

fn port_of_pod(state: &ProxyState, known: KnownPod, port: u16, source: Option<&ServiceName>) -> Destination {
    let pod = &known.pod.endpoint;
    // The node may reach the pod over IPv6.
    let target = SocketAddr::new(pod.target.map_or(known.pod.info.ip.into(), |target| target.ip()), port);

    let clusters = state.discovery.clusters.load();
    let drained;
    let mut declared = clusters.at_address(target);
    if declared.is_empty() && !known.pod.info.is_terminating {
        drained = state.discovery.drained_at(target);
        declared.extend(&drained);
    }
    declared.retain(|endpoint| endpoint.key.node == pod.key.node && endpoint.instance == pod.instance);

    let destination = match choose(state, &declared, port, source) {
        Some(endpoint) => pinned(endpoint),
        None => Destination { port, is_undeclared_port: true, ..pinned(pod) },
    };
    Destination { called_address: Some(CalledAddress::of_pod(known, port)), ..destination }
}

/// Chooses among the endpoints at one address. Prefers a service name with policies, because a default of Deny lets
/// only such names pass. Among several copies, prefers the one that listens on this very port.
fn choose<'e>(
    state: &ProxyState,
    endpoints: &[&'e Endpoint],
    port: u16,
    source: Option<&ServiceName>,
) -> Option<&'e Endpoint> {
    if let [only] = endpoints {
        return Some(only);
    }

    let policies = state.inbound.services.shared_policies();
    endpoints.iter().copied().min_by_key(|endpoint| {
        let listens_there = endpoint.target.is_some_and(|target| target.port() == port);
        let relevance = policies.relevance(&endpoint.key.service, source);
        (Reverse(relevance), endpoint.is_draining(), !listens_there, !endpoint.responds())
    })
}

fn pinned(endpoint: &Endpoint) -> Destination {
    let pin = InstancePin { instance: endpoint.instance.clone(), node: Some(endpoint.key.node) };
    Destination { pin: Some(pin), ..Destination::new(endpoint.key.service.clone(), endpoint.port) }
}
