//! The response of an ingress to a load balancer's health check (decision 96).

use std::time::Instant;

use bytes::Bytes;
use http::header::CACHE_CONTROL;
use http::{HeaderValue, Response, StatusCode};
use starling_proto::{Endpoint, ServiceName};
use starling_routes::ServiceRoutes;

use crate::outbound::Context;

/// Fails the health check if the ingress cannot reach a host of any of its services.
///
/// The health of the programs on those hosts does not count, because it is the same for all ingresses. One site that is
/// down would otherwise take all other sites out of the load balancer.
pub(super) fn response(context: &Context, services: &[ServiceName]) -> Response<Bytes> {
    let discovery = &context.state.discovery;
    let now = Instant::now();
    let catalog = discovery.services();
    let routes = discovery.routes.load();

    let is_reachable =
        |endpoint: &Endpoint| endpoint.is_restarting() || !context.pool.status(&endpoint.spiffe, now).is_unreachable();
    let reaches =
        |service: &ServiceName| catalog.get(service).is_some_and(|endpoints| endpoints.iter().any(is_reachable));
    let reaches_backend = |service: &ServiceName| {
        let rules = routes.service(service).into_iter().flat_map(ServiceRoutes::rules);
        rules.flat_map(|(_, _, rule)| &rule.backends).any(|backend| reaches(&backend.service))
    };
    let is_served = |service| reaches(service) || reaches_backend(service) || discovery.is_restarting(service);

    let mut response = Response::new(Bytes::from_static(b"ok\n"));
    if !services.is_empty() && !services.iter().any(is_served) {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        *response.body_mut() = Bytes::from_static(b"no service is reachable\n");
    }
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
