//! The destination of an HTTP request: by its listener, the routes of an ingress, or its target at the HTTP proxy.

use std::borrow::Cow;
use std::sync::Arc;

use http::header::ALLOW;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use starling_http::error_response::ErrorFormat;
use starling_http::{Failure, RequestHead};
use starling_proto::{Known, Port, Protocol, Rejected};
use starling_routes::baggage;

use crate::ingress::{IngressConnection, Routed};
use crate::out_of_line;
use crate::outbound::call::{Call, Target, replayable};
use crate::outbound::request_body::{ReplayBody, RequestBody};
use crate::outbound::response::{ClientHead, ClientResponse, InterimResponses, ProxyResponse};
use crate::outbound::routed::Decision;
use crate::outbound::{
    Caller, Context, Destination, ListenerRoute, ingress_health, response, routed, sibling, site, tcp,
};

const MAX_FORWARDS: &str = "max-forwards";

/// Sends a request to the destination that the route of its listener selects, and returns the response.
pub(super) async fn dispatch(
    context: &Arc<Context>,
    caller: &Caller,
    route: &ListenerRoute,
    head: &mut RequestHead,
    body: RequestBody,
    interim_responses: &InterimResponses,
) -> ProxyResponse {
    let to = match route {
        ListenerRoute::Service { destination, .. } if head.method != Method::CONNECT => {
            let start_gate = &context.state.inbound.start_gate;
            if destination.pin.is_some() && !start_gate.is_open_for_own() {
                // The routes decide whether the pin counts. If the gate refuses calls, `send` reports that.
                out_of_line(|| start_gate.opened(true)).await;
            }

            if destination.pin.is_some() && sibling::follows_split(context, caller, destination, head) {
                Cow::Owned(Destination::new(destination.service.clone(), destination.port))
            } else {
                Cow::Borrowed(destination)
            }
        }
        _ => match find_destination(context, route, head) {
            Ok((to, _)) if head.method == Method::CONNECT => return out_of_line(|| connect(context, caller, to)).await,
            Ok((to, None)) => Cow::Owned(to),
            Ok((to, Some(ingress))) => {
                let sending = || send_to_site(context, caller, ingress, to, head, body, interim_responses);
                let response = out_of_line(sending).await;
                return response.without_details(&head.headers);
            }
            Err(response) => return ProxyResponse::Complete(*response),
        },
    };

    let is_external = head.is_external;
    let response = send(context, caller, &to, head, body, interim_responses).await;
    if is_external { response.without_details(&head.headers) } else { response }
}

/// Finds the destination of every request except a plain one to the listener of a service. Also adapts the head to
/// the ingress or proxy that received it.
///
/// Returns the ingress too if a [second service](site::first_choice) may take the request. The error is a response
/// of this node.
#[inline(never)]
fn find_destination<'r>(
    context: &Context,
    route: &'r ListenerRoute,
    head: &mut RequestHead,
) -> Result<(Destination, Option<&'r IngressConnection>), Box<ClientResponse>> {
    let is_connect = head.method == Method::CONNECT;
    match route {
        ListenerRoute::Ingress(connection) if !is_connect => match connection.route(head, &context.state.sites) {
            Ok(Routed::Service(to)) => {
                prepare_ingress_request(context, connection, &to, head);
                Ok((to, None))
            }
            Ok(Routed::Site(site)) => {
                let (to, may_move) = site::first_choice(context, &site);
                prepare_ingress_request(context, connection, &to, head);
                Ok((to, may_move.then_some(connection)))
            }
            Ok(Routed::Health(services)) => Err(Box::new(ingress_health::response(context, &services).into())),
            Ok(Routed::Response(response)) => Err(Box::new((*response).into())),
            Err(why) => Err(reject(context, head, why, None)),
        },
        ListenerRoute::Proxy => match Destination::from_target(&head.uri, &context.state.suffix) {
            Ok(to) if is_connect => Ok((to, None)),
            Ok(to) => prepare_proxy_request(head).map_or(Ok((to, None)), |response| Err(Box::new(response))),
            Err(error) => Err(reject(context, head, Rejected::NotAMeshName, Some(error.to_string()))),
        },
        ListenerRoute::Service { .. } | ListenerRoute::Ingress(_) => {
            Err(reject(context, head, Rejected::Connect, None))
        }
    }
}

fn prepare_ingress_request(
    context: &Context,
    connection: &IngressConnection,
    to: &Destination,
    head: &mut RequestHead,
) {
    head.is_external = true;

    let named = head.uri.authority().map(|named| named.as_str().as_bytes());
    let host = named.or_else(|| head.headers.get(Known::Host)).map(<[u8]>::to_vec);
    connection.set_forwarded_headers(&mut head.headers, host.as_deref());

    // Clients must not choose their version.
    if head.headers.contains(Known::Baggage) && !connection.trusts_header(Known::Baggage.as_str()) {
        baggage::remove(&mut head.headers, |key| context.state.discovery.routes.load().is_affinity(key, &to.service));
    }
}

/// Returns an error response. The request has no service, so it is counted instead of written to the access log.
fn reject(context: &Context, head: &RequestHead, why: Rejected, detail: Option<String>) -> Box<ClientResponse> {
    context.state.telemetry.on_rejected(why);
    let failure = Failure::new(why.code(), detail.unwrap_or_else(|| why.detail().to_owned()));
    Box::new(response::error_response(&failure, "", ErrorFormat::from_headers(&head.headers)))
}

/// Serves a CONNECT request: a TCP service must accept the connection first.
async fn connect(context: &Arc<Context>, caller: &Caller, to: Destination) -> ProxyResponse {
    if let Some(protocol) = context.state.discovery.protocol(&to).await
        && protocol.may_be_http()
    {
        return ProxyResponse::Connected(to, protocol);
    }

    match tcp::open(context, caller, &to, Protocol::Tcp).await {
        Ok(tunnel) => ProxyResponse::Tunnel(ClientHead::new(StatusCode::OK, &HeaderMap::new()), Box::new(tunnel)),
        Err((observer, failure)) => {
            ProxyResponse::Complete(response::recorded_error(observer, &to, &failure, ErrorFormat::Http))
        }
    }
}

/// Changes the headers of a request that the proxy forwards (RFC 9110, section 7.6). Returns the response instead if the
/// request is for the proxy itself.
///
/// Only the HTTP proxy that a client has chosen (`http_proxy`) does this. All other ways into the mesh are transparent.
pub(super) fn prepare_proxy_request(head: &mut RequestHead) -> Option<ClientResponse> {
    let is_counted = [Method::OPTIONS, Method::TRACE].contains(&head.method);
    let forwards = if is_counted { head.headers.get(MAX_FORWARDS) } else { None };
    match forwards.and_then(|value| str::from_utf8(value).ok()?.parse::<u64>().ok()) {
        Some(0) => {
            // TRACE is refused, because a reflected request could show credentials to a script.
            let status = if head.method == Method::TRACE { StatusCode::METHOD_NOT_ALLOWED } else { StatusCode::OK };
            let headers = HeaderMap::from_iter([(ALLOW, HeaderValue::from_static("OPTIONS"))]);
            return Some(ClientResponse::generated(status, &headers, None));
        }
        Some(forwards) => head.headers.set(MAX_FORWARDS, (forwards - 1).to_string()),
        None => {}
    }

    // The credentials were for this proxy.
    head.headers.remove("proxy-authorization");
    None
}

/// Sends a request for a public name to `first`. If it reaches no program there, sends it to the other service that serves
/// the name.
async fn send_to_site(
    context: &Arc<Context>,
    caller: &Caller,
    ingress: &IngressConnection,
    first: Destination,
    head: &mut RequestHead,
    body: RequestBody,
    interim_responses: &InterimResponses,
) -> ProxyResponse {
    let body = ReplayBody::new(body);
    let service = first.service.clone();
    let second_choice = |head: &RequestHead| match ingress.route(head, &context.state.sites) {
        Ok(Routed::Site(site)) => site::second_choice(context, &site, &service),
        _ => None,
    };
    let first = Destination { has_fallback: second_choice(head).is_some(), ..first };

    // The first try gets a copy of the head, because routes may change it.
    let mut response = send(context, caller, &first, &mut head.clone(), body.reader(), interim_responses).await;
    if site::is_unreached(&response)
        && body.is_replayable()
        && let Some(second) = second_choice(head)
    {
        response = send(context, caller, &second, head, body.reader(), interim_responses).await;
    }

    body.on_response(false);
    response
}

/// Sends a request to the service `to` and returns the response.
async fn send(
    context: &Arc<Context>,
    caller: &Caller,
    to: &Destination,
    head: &mut RequestHead,
    body: RequestBody,
    interim_responses: &InterimResponses,
) -> ProxyResponse {
    let (call, mut observer) = Call::begin(context, caller, to, head, interim_responses);
    if !context.state.inbound.start_gate.is_open_for_own()
        && let Err(failure) = out_of_line(|| wait_for_routes(&call, head)).await
    {
        return call.fail(observer, &failure);
    }
    if context.state.discovery.has_down_endpoints()
        && let Err(failure) = out_of_line(|| routed::wait_out_outage(&call, head)).await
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
            let decision = routed::decide(&call, &table, &clusters, parent, head);
            drop(clusters);
            return match decision {
                Decision::FastPath(request, choice) => request.forward(head, body, observer, choice).await,
                Decision::Denied(denial) => routed::deny(&call, &denial, head, observer),
                Decision::SlowPath(request) => out_of_line(|| request.run(head, body, observer)).await,
            };
        }
    };
    drop(clusters);
    let body = replayable(body, &mut observer);
    call.forward(Target::service(to, cluster), head, body, observer).await.into_response()
}

/// Holds a request at the start gate, because the stored routes may be outdated.
async fn wait_for_routes(call: &Call<'_>, head: &RequestHead) -> Result<(), Failure> {
    let state = &call.context.state;
    let deadline = call.to.pool(&state.discovery.clusters.load()).and_then(|pool| call.deadline(pool, None, head));

    state.inbound.start_gate.admit_own(deadline).await
}
