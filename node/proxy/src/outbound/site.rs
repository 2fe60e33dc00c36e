//! Requests for a public name while a second service claims it, as during the renaming of a service (decision 96).

use std::time::Instant;

use starling_balancing::Availability;
use starling_proto::{Endpoint, ErrorCode, ServiceName};

use crate::Site;
use crate::outbound::response::ProxyResponse;
use crate::outbound::{Context, Destination};

/// Where a request goes first, and where it goes if it reaches no program there.
pub(super) fn destinations(context: &Context, site: Site) -> (Destination, Option<Destination>) {
    let Site { owner, successor } = site;
    let discovery = &context.state.discovery;
    let at_default_port = |service| Destination::new(service, 0);

    match successor.filter(|successor| can_serve(context, successor) && !discovery.is_restarting(&owner)) {
        Some(successor) if !is_running(context, &owner) => (at_default_port(successor), None),
        successor => (at_default_port(owner), successor.map(at_default_port)),
    }
}

fn can_serve(context: &Context, service: &ServiceName) -> bool {
    let now = Instant::now();
    let is_unreachable = |endpoint: &Endpoint| context.pool.status(&endpoint.spiffe, now).is_unreachable();

    let clusters = context.state.discovery.clusters.load();
    clusters.cluster(service).is_some_and(|cluster| cluster.availability(is_unreachable, now) == Availability::Usable)
}

/// An owner that fails its health check keeps its requests.
fn is_running(context: &Context, service: &ServiceName) -> bool {
    let services = context.state.discovery.services();
    services.get(service).is_some_and(|all| all.iter().any(|instance| !instance.draining && !instance.is_starting()))
}

/// Whether the owner had no program for the request, or that has just stopped listening.
pub(super) fn is_unreached(response: &ProxyResponse) -> bool {
    use ErrorCode::{NoEndpoint, NoSuchService, NotServedHere, UpstreamConnect};

    matches!(response.error(), Some(NoEndpoint | NoSuchService | NotServedHere | UpstreamConnect))
}
