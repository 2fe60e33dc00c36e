//! The destination of an HTTP request: by its listener, the routes of an ingress, or its target at the HTTP proxy.

use std::sync::Arc;

use http::header::{ALLOW, HOST, MAX_FORWARDS, PROXY_AUTHORIZATION};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use starling_http::Failure;
use starling_http::error_response::ErrorFormat;
use starling_proto::{Port, Protocol, Rejected};
use starling_routes::baggage;

use crate::ingress::{ExternalRequest, Routed};
use crate::outbound::call::{Call, Target, replayable};
use crate::outbound::request_body::RequestBody;
use crate::outbound::response::{ClientHead, ClientResponse, InterimResponses, ProxyResponse};
use crate::outbound::routed::Decision;
use crate::outbound::{Caller, Context, Destination, ListenerRoute, response, routed, tcp};

/// Sends a request to the destination that the route of its listener selects, and returns the response.
pub(super) async fn dispatch(
    context: &Arc<Context>,
    caller: &Caller,
    route: &ListenerRoute,
    mut request: Request<RequestBody>,
    interim_responses: &InterimResponses,
) -> ProxyResponse {
    let is_connect = request.method() == Method::CONNECT && request.extensions().get::<h2::ext::Protocol>().is_none();
    match route {
        ListenerRoute::Service { .. } | ListenerRoute::Ingress(_) if is_connect => {
            reject(context, &request, Rejected::Connect, None)
        }
        ListenerRoute::Service { destination, .. } => {
            send(context, caller, destination, request, interim_responses).await
        }
        ListenerRoute::Ingress(connection) => match connection.route(&request, &context.state.sites) {
            Ok(Routed::Response(response)) => ProxyResponse::Complete((*response).into()),
            Ok(Routed::Service(destination)) => {
                let host = request.uri().authority().map(|named| HeaderValue::try_from(named.as_str()).ok());
                let host = host.unwrap_or_else(|| request.headers().get(HOST).cloned());
                connection.set_forwarded_headers(request.headers_mut(), host);
                // Clients must not choose their version.
                if request.headers().contains_key(baggage::BAGGAGE) && !connection.is_trusted() {
                    baggage::remove(request.headers_mut(), |key| {
                        context.state.discovery.routes.load().is_affinity(key, &destination.service)
                    });
                }
                request.extensions_mut().insert(ExternalRequest);
                send(context, caller, &destination, request, interim_responses).await.without_details()
            }
            Err(why) => reject(context, &request, why, None),
        },
        ListenerRoute::Proxy => match Destination::from_target(request.uri(), &context.state.suffix) {
            Ok(destination) if is_connect => Box::pin(connect(context, caller, &destination)).await,
            Ok(destination) => {
                let (mut parts, body) = request.into_parts();
                if let Some(response) = prepare_proxy_request(&mut parts) {
                    return ProxyResponse::Complete(response);
                }
                send(context, caller, &destination, Request::from_parts(parts, body), interim_responses).await
            }
            Err(error) => reject(context, &request, Rejected::NotAMeshName, Some(error.to_string())),
        },
    }
}

/// Returns an error response. The request has no service, so it is counted instead of written to the access log.
fn reject(context: &Context, request: &Request<RequestBody>, why: Rejected, detail: Option<String>) -> ProxyResponse {
    context.state.telemetry.on_rejected(why);
    let failure = Failure::new(why.code(), detail.unwrap_or_else(|| why.detail().to_owned()));
    ProxyResponse::Complete(response::error_response(&failure, "", ErrorFormat::from_headers(request.headers())))
}

/// Serves a CONNECT request: a TCP service must accept the connection first.
async fn connect(context: &Arc<Context>, caller: &Caller, to: &Destination) -> ProxyResponse {
    if let Some(protocol) = context.state.discovery.protocol(to).await
        && protocol.may_be_http()
    {
        return ProxyResponse::Connected(to.clone(), protocol);
    }

    match tcp::open(context, caller, to, Protocol::Tcp).await {
        Ok(tunnel) => ProxyResponse::Tunnel(ClientHead::new(StatusCode::OK, HeaderMap::new()), Box::new(tunnel)),
        Err((observer, failure)) => {
            ProxyResponse::Complete(response::recorded_error(observer, to, &failure, ErrorFormat::Http))
        }
    }
}

/// Changes the headers of a request that the proxy forwards (RFC 9110, section 7.6). Returns the response instead if the
/// request is for the proxy itself.
///
/// Only the HTTP proxy that a client has chosen (`http_proxy`) does this. All other ways into the mesh are transparent.
pub(super) fn prepare_proxy_request(parts: &mut Parts) -> Option<ClientResponse> {
    let is_counted = [Method::OPTIONS, Method::TRACE].contains(&parts.method);
    let forwards = parts.headers.get(MAX_FORWARDS).filter(|_| is_counted);
    match forwards.and_then(|value| value.to_str().ok()?.parse::<u64>().ok()) {
        Some(0) => {
            // A reflected request could show credentials to a script.
            let status = if parts.method == Method::TRACE { StatusCode::METHOD_NOT_ALLOWED } else { StatusCode::OK };
            let headers = HeaderMap::from_iter([(ALLOW, HeaderValue::from_static("OPTIONS"))]);
            return Some(ClientResponse::generated(status, headers, None));
        }
        Some(forwards) => drop(parts.headers.insert(MAX_FORWARDS, (forwards - 1).into())),
        None => {}
    }
    // The credentials were for this proxy.
    parts.headers.remove(PROXY_AUTHORIZATION);
    None
}

/// Sends a request to the service `to` and returns the response.
async fn send(
    context: &Arc<Context>,
    caller: &Caller,
    to: &Destination,
    request: Request<RequestBody>,
    interim_responses: &InterimResponses,
) -> ProxyResponse {
    let (mut parts, body) = request.into_parts();
    let (call, mut observer) = Call::begin(context, caller, to, &mut parts, interim_responses);
    if context.state.discovery.has_down_endpoints()
        && let Err(failure) = Box::pin(routed::wait_out_outage(&call, &parts)).await
    {
        return call.fail(observer, &failure);
    }

    let clusters = context.state.discovery.clusters.load();
    let port = Port::tcp(to.port);
    let cluster = match clusters.cluster(&to.service) {
        Some(cluster) if !cluster.is_routed() && to.pin.is_none() => Arc::clone(cluster.for_port(port)),
        service => {
            let parent = service.map(|cluster| cluster.for_port(port));
            let table = context.state.discovery.routes.load_full();
            let decision = routed::decide(&call, &table, &clusters, parent, &parts);
            drop(clusters);
            return match decision {
                Decision::FastPath(request, choice) => request.forward(&parts, body, observer, choice).await,
                Decision::Denied(denial) => routed::deny(&call, &denial, &parts, observer),
                Decision::SlowPath(request) => Box::pin(request.run(&mut parts, body, observer)).await,
            };
        }
    };
    drop(clusters);
    let body = replayable(body, &mut observer);
    call.forward(Target::service(to, cluster), &parts, body, observer).await.into_response()
}
