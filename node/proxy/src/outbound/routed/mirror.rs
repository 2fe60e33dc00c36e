//! Request mirroring: sends a copy of a request to another backend, and discards the response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use starling_balancing::{Cluster, Outcome};
use starling_http::RequestHead;
use starling_http::headers::{self, STARLING_MIRRORED};
use starling_proto::Known;
use starling_routes::{Backend, RouteResult, remove_connection_options};

use crate::outbound::call::{Call, Target, replayable};
use crate::outbound::request_body::RequestBody;
use crate::outbound::response::{ClientResponse, InterimResponses, ProxyResponse};
use crate::outbound::{Caller, Context, Destination};

/// Maximum time for the body of the original, and then for the whole response of the mirror.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts to send a copy of a request. `body`: `None` if it is being read already.
///
/// The copy has a task of its own, and never delays or fails the original.
pub(super) fn send(call: &Call<'_>, backend: &Backend, request: &RequestHead, body: Option<&mut RequestBody>) {
    if request.headers.contains(STARLING_MIRRORED) {
        return;
    }

    let context = Arc::clone(call.context);
    let counts = Arc::clone(&backend.counts);
    let clusters = context.state.discovery.clusters.load();
    let cluster = backend.cluster(call.to.pool(&clusters), &clusters, Instant::now()).cloned();
    let Some(cluster) = cluster else { return counts.add(RouteResult::Failure) };

    let body = if request.upgrade.is_none() { body } else { None };
    let (Some(body), Ok(permit)) = (body, Arc::clone(&context.mirrors).try_acquire_owned()) else {
        return counts.add(RouteResult::Dropped);
    };

    let body = body.copy();
    let mut request = request.clone();
    remove_connection_options(&mut request.headers);
    request.headers.set(STARLING_MIRRORED, "1");
    request.headers.set(Known::StarlingPriority, "background");
    request.headers.set(Known::StarlingRetries, "0");

    // The copy must not bind the client's connection to an instance of the mirror.
    let caller = Caller { authenticated: Arc::default(), ..call.caller.clone() };
    let to = Destination::new(cluster.service().clone(), backend.port.unwrap_or(0));

    tokio::spawn(Box::pin(async move {
        let _permit = permit;
        let Ok(Some(body)) = tokio::time::timeout(MIRROR_TIMEOUT, body).await else {
            return counts.add(RouteResult::Dropped);
        };
        let outcome =
            tokio::time::timeout(MIRROR_TIMEOUT, exchange(&context, &caller, &to, cluster, request, body)).await;
        counts.add(if outcome.is_ok_and(|outcome| outcome.is_some_and(Outcome::is_served)) {
            RouteResult::Success
        } else {
            RouteResult::Failure
        });
    }));
}

/// Sends the copy, and discards the response. `None` if that is incomplete.
async fn exchange(
    context: &Arc<Context>,
    caller: &Caller,
    to: &Destination,
    cluster: Arc<Cluster>,
    mut request: RequestHead,
    body: RequestBody,
) -> Option<Outcome> {
    let interim_responses = InterimResponses::new(false);
    let (call, mut observer) = Call::begin(context, caller, to, &mut request, &interim_responses);
    // The copy is not recorded, so that it does not change the caller's success rate.
    observer.discard();

    let body = replayable(body, &mut observer);
    let target = Target { is_mirrored: true, ..Target::service(to, cluster) };
    let response = call.forward(target, &request, body, observer).await.into_response();
    let ProxyResponse::Complete(ClientResponse { head, mut body }) = response else { return None };

    let mut last_fields = head.headers;
    while let Some(frame) = body.frame().await {
        last_fields = frame.ok()?.trailers_ref().map_or(last_fields, headers::from_map);
    }

    Some(Outcome::from_response(head.status.as_u16(), headers::grpc_status(&last_fields)))
}
