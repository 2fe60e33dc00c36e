//! Selects how a request is served, by the route of its listener.

use std::sync::Arc;

use http::header::HOST;
use http::{HeaderValue, Method, Request};
use starling_http::Failure;
use starling_http::error_response::ErrorFormat;
use starling_telemetry::rejected::Rejected;

use crate::ingress::ExternalRequest;
use crate::outbound::context::Context;
use crate::outbound::interim::InterimResponses;
use crate::outbound::request_body::RequestBody;
use crate::outbound::response::ProxyResponse;
use crate::outbound::{Caller, Destination, ListenerRoute, call, forward_proxy, response, tcp};

/// Sends a request to its destination and returns the response.
pub(super) async fn send(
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
            call::send(context, caller, destination, request, interim_responses).await
        }
        ListenerRoute::Ingress(connection) => match connection.route(&request) {
            Ok(destination) => {
                let host = request.uri().authority().map(|named| HeaderValue::try_from(named.as_str()).ok());
                let host = host.unwrap_or_else(|| request.headers().get(HOST).cloned());
                connection.set_forwarded_headers(request.headers_mut(), host);
                request.extensions_mut().insert(ExternalRequest);
                call::send(context, caller, &destination, request, interim_responses).await.without_details()
            }
            Err(why) => reject(context, &request, why, None),
        },
        ListenerRoute::Proxy => match Destination::from_target(request.uri(), &context.state.suffix) {
            Ok(destination) if is_connect => Box::pin(tcp::connect(context, caller, &destination)).await,
            Ok(destination) => {
                let (mut parts, body) = request.into_parts();
                if let Some(response) = forward_proxy::prepare(&mut parts) {
                    return ProxyResponse::Complete(response);
                }
                call::send(context, caller, &destination, Request::from_parts(parts, body), interim_responses).await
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
