//! Chooses the service for a public name while the name changes owners, as when a service is renamed (decision 96).

use std::time::Instant;

use starling_balancing::Availability;
use starling_proto::{Endpoint, ErrorCode, ServiceName};

use crate::Site;
use crate::outbound::response::ProxyResponse;
use crate::outbound::{Context, Destination};

/// The first destination of a request, and whether another service may take it if it reaches no program there.
pub(super) fn first_choice(context: &Context, site: &Site) -> (Destination, bool) {
    let is_running = is_running(context, &site.owner);
    match ready_successor(context, site) {
        Some(successor) if !is_running => (Destination::new(successor.clone(), 0), false),
        // A successor may appear while the request waits for the owner.
        successor => (Destination::new(site.owner.clone(), 0), successor.is_some() || !is_running),
    }
}

/// The destination of a request that has reached no program of `failed`.
pub(super) fn second_choice(context: &Context, site: &Site, failed: &ServiceName) -> Option<Destination> {
    let service = if site.owner == *failed { ready_successor(context, site)? } else { &site.owner };
    Some(Destination::new(service.clone(), 0))
}

fn ready_successor<'s>(context: &Context, site: &'s Site) -> Option<&'s ServiceName> {
    let discovery = &context.state.discovery;
    site.successor.as_ref().filter(|successor| can_serve(context, successor) && !discovery.is_restarting(&site.owner))
}

fn can_serve(context: &Context, service: &ServiceName) -> bool {
    let now = Instant::now();
    let is_unreachable = |endpoint: &Endpoint| context.pool.status(&endpoint.spiffe, now).is_unreachable();

    let clusters = context.state.discovery.clusters.load();
    clusters.cluster(service).is_some_and(|cluster| cluster.availability(is_unreachable, now) == Availability::Usable)
}

/// Whether the service has an instance that neither starts nor drains. Health is ignored, so an owner that fails its health
/// check keeps its requests.
fn is_running(context: &Context, service: &ServiceName) -> bool {
    let clusters = context.state.discovery.clusters.load();
    let mut instances = clusters.cluster(service).into_iter().flat_map(|cluster| cluster.entries());
    instances.any(|entry| !entry.endpoint().is_draining() && !entry.endpoint().is_starting())
}

/// Whether the owner had no program for the request, or that has just stopped listening.
pub(super) fn is_unreached(response: &ProxyResponse) -> bool {
    use ErrorCode::{NoEndpoint, NoSuchService, NotServedHere, UpstreamConnect};

    matches!(response.error(), Some(NoEndpoint | NoSuchService | NotServedHere | UpstreamConnect))
}
