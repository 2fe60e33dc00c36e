//! Finds the local endpoint that a stream asks for.

use std::sync::Arc;

use starling_http::Failure;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, Port, Protocol, ServiceName};

use super::local_endpoint::LocalEndpoint;
use crate::ProxyState;

/// Returns the local endpoint of `service` that `head` addresses.
///
/// The calling node may have an outdated view, or run a version that knows only default ports. So the port and the instance
/// that its client named take precedence over the endpoint number.
pub(super) fn find(
    state: &ProxyState,
    service: &ServiceName,
    head: &v1::StreamHeader,
) -> Result<Arc<LocalEndpoint>, Failure> {
    let not_here = |what: String| Failure::new(ErrorCode::NotServedHere, format!("{what} is not offered by this node"));
    let (instance, further_port) = Port::split(head.instance);
    let port = further_port.unwrap_or_else(|| Port {
        number: head.destination_port.try_into().unwrap_or(0),
        is_udp: head.protocol() == v1::Protocol::Udp,
    });

    let mut endpoint = state.inbound.services.find(service, instance).ok_or_else(|| not_here(service.to_string()))?;
    // This endpoint stands for all undeclared ports of a pod. It takes only TCP calls that name the pod and a port.
    if endpoint.pod.is_some() {
        if port.is_udp || port.number == 0 || head.pinned != endpoint.instance.as_str() {
            return Err(not_here(format!("that port or pod of {service}")));
        }
        return state
            .inbound
            .services
            .undeclared_port(&endpoint, port.number)
            .ok_or_else(|| not_here(service.to_string()));
    }

    if port.number != 0 && port != Port::new(endpoint.port, endpoint.protocol) {
        if let Some(declared) = state.inbound.services.find(service, port.endpoint_number(instance)) {
            endpoint = declared;
        } else if further_port.is_some() || is_declared_elsewhere(state, service, port) {
            return Err(not_here(format!("port {} of {service}", port.number)));
        }
    }

    let is_udp = head.protocol() == v1::Protocol::Udp;
    if is_udp != (endpoint.protocol == Protocol::Udp) && has_twin(state, &endpoint) {
        return Err(not_here(format!("{service} over {}", if is_udp { "UDP" } else { "TCP" })));
    }

    // Endpoint numbers are reused, so a pinned call also checks the instance name.
    if !head.pinned.is_empty() && head.pinned != endpoint.instance.as_str() {
        return Err(not_here(format!("that instance of {service}")));
    }
    Ok(endpoint)
}

/// Whether another endpoint, the twin, has the same address on the other transport (TCP or UDP).
///
/// The two endpoints share no policies. A stream of the twin's transport must not pass through `endpoint`, because it would
/// reach the twin's socket and bypass the twin's policies.
fn has_twin(state: &ProxyState, endpoint: &LocalEndpoint) -> bool {
    let Some(address) = endpoint.application.address() else { return false };

    state.inbound.services.all().iter().any(|other| {
        other.application.address() == Some(address)
            && (other.protocol == Protocol::Udp) != (endpoint.protocol == Protocol::Udp)
    })
}

/// Whether the mesh's view has `port` as one of the service's further (non-default) ports.
fn is_declared_elsewhere(state: &ProxyState, service: &ServiceName, port: Port) -> bool {
    state
        .discovery
        .clusters
        .load()
        .cluster(service)
        .is_some_and(|cluster| cluster.for_port(port).further_port().is_some())
}
