//! An HTTP request of a linked mesh.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http_body::Body;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::error_response::ErrorFormat;
use starling_http::hop_body::HopBody;
use starling_http::http1::ReasonPhrase;
use starling_http::{Failure, RequestHead, headers};
use starling_proto::hop_header::{Head, ResponseHeaderFields};
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, HeaderList, Known};

use super::tunnel::{relay, server_end};
use crate::inbound::append_body;
use crate::links::{CALLER_KEY, Link, body, errors};
use crate::outbound::detect::guard::Guard;
use crate::outbound::dispatch::dispatch;
use crate::outbound::request_body::RequestBody;
use crate::outbound::response::{ClientHead, ClientResponse, InterimResponse, InterimResponses, ProxyResponse};
use crate::outbound::{Caller, Context, Destination, ListenerRoute};
use crate::relay::MAX_REPLAY_BYTES;

/// Passes the request into this node's pipeline, and sends the response across the link. Returns an error only before it has
/// sent a final response.
pub(super) async fn serve(
    context: &Arc<Context>,
    link: &Link,
    caller: &Caller,
    destination: Destination,
    head: Head<v1::StreamHeader>,
    send: &mut SendHalf,
    mut recv: RecvHalf,
) -> Result<(), Failure> {
    let drain_hold = context.state.outside_drain.hold();
    let invalid = || Failure::new(ErrorCode::BadRequest, "the request is malformed");
    let mut request = RequestHead::from_link(&head).ok_or_else(invalid)?;
    request.headers.remove(CALLER_KEY);

    let mut request_body = RequestBody::None;
    let mut after_switch = None;
    if let Some(upgrade) = &mut request.upgrade {
        let length = if head.has_content_length { head.content_length } else { 0 };
        if length > MAX_REPLAY_BYTES as u64 {
            return Err(invalid());
        }

        let mut bytes = BytesMut::new();
        append_body(&mut bytes, length, &mut recv).await?;
        upgrade.body = bytes.freeze();
        after_switch = Some(recv);
    } else if !head.no_body {
        request_body = RequestBody::Link(HopBody::new(recv, request.content_length(), ()).into());
    }

    let interim_responses = InterimResponses::new(head.takes_interim);
    let route = ListenerRoute::Service { destination, protocol: None };
    let dispatching = dispatch(context, caller, &route, &mut request, request_body, &interim_responses);
    let Some(response) = final_response(dispatching, &interim_responses, send).await else { return Ok(()) };
    if let Some(failure) = failure_in(&response) {
        return Err(failure);
    }

    let over_quota = response.error().is_none() && is_marked_by_mesh(&response);
    match (response.without_details(HeaderList::EMPTY), after_switch) {
        (ProxyResponse::Complete(response), _) => {
            let _streaming = response.head.content_length.is_none().then(|| drain_hold.streaming());
            match respond(response, over_quota, retries(context, caller), send).await {
                // Wait until the other mesh has received everything, because this node may be about to stop.
                Ok(()) => {
                    let _ = send.stopped().await;
                }
                Err(code) => send.reset(errors::during_response(code)),
            }
        }
        (ProxyResponse::Tunnel(response, tunnel), Some(recv)) => {
            drop(drain_hold);
            let end = server_end(link, &head, &tunnel, recv.connection());
            let response = ResponseHeaderFields { tunnel: end.tunnel, ..fields(&response, false, v1::Load::default()) };
            let _ = send.send_head(response).await;
            Box::pin(relay(*tunnel, end, Guard::Opaque, Bytes::new(), send, recv)).await;
        }
        (ProxyResponse::Reset, _) => return Err(Failure::new(ErrorCode::Fault, "a fault resets the request")),
        _ => return Err(Failure::new(ErrorCode::UpstreamProtocol, "the response switches protocols")),
    }
    Ok(())
}

/// Waits for the final response, and forwards interim responses meanwhile. `None` if the caller has cancelled the request.
async fn final_response(
    dispatching: impl Future<Output = ProxyResponse>,
    interim_responses: &InterimResponses,
    send: &mut SendHalf,
) -> Option<ProxyResponse> {
    let mut dispatching = pin!(dispatching);
    loop {
        let response = tokio::select! {
            biased;
            _ = send.stopped() => return None,
            response = poll_fn(|cx| interim_responses.poll_with(dispatching.as_mut(), cx)) => response,
        };

        for InterimResponse { status, headers } in interim_responses.take() {
            let head = ClientHead { status, reason: None, headers, content_length: None };
            send.send_head(fields(&head, true, v1::Load::default())).await.ok()?;
        }
        if response.is_some() {
            return response;
        }
    }
}

/// The error of a response that this node has made. A fault with a status of its own crosses as a response instead.
fn failure_in(response: &ProxyResponse) -> Option<Failure> {
    let code = response.error()?;
    let ProxyResponse::Complete(ClientResponse { head, .. }) = response else { return None };
    if code == ErrorCode::Fault
        && head.status != code.status()
        && ErrorFormat::from_headers(&head.headers) == ErrorFormat::Http
    {
        return None;
    }

    let retry_after =
        headers::single_number(head.headers.get_all("retry-after")).and_then(|seconds| seconds.try_into().ok());
    Some(Failure { retry_after, grpc_status: headers::grpc_status(&head.headers), ..Failure::new(code, "") })
}

/// Whether the response has `starling-error`. If it comes from another node, that marks the refusal of a quota.
fn is_marked_by_mesh(response: &ProxyResponse) -> bool {
    matches!(response, ProxyResponse::Complete(response) if response.head.headers.contains(Known::StarlingError))
}

/// The retries that the caller's requests cause in this mesh, so that its node retries less.
fn retries(context: &Context, caller: &Caller) -> v1::Load {
    let state = &context.state;
    let report =
        |source| state.downstream_retries.report(&state.discovery.clusters, source, "", std::time::Instant::now);
    let rate = caller.source.as_ref().map_or_default(report);
    v1::Load { retry_permille: rate.permille, retry_tiers: rate.tiers, ..Default::default() }
}

async fn respond(
    response: ClientResponse,
    over_quota: bool,
    load: v1::Load,
    send: &mut SendHalf,
) -> Result<(), ErrorCode> {
    let ClientResponse { head, body } = response;
    let no_body = body.is_end_stream();

    let sent = if over_quota {
        let message = v1::ResponseHead {
            status: head.status.as_u16().into(),
            content_length: head.content_length.unwrap_or(0),
            has_content_length: head.content_length.is_some(),
            no_body,
            over_quota,
            ..Default::default()
        };
        send.send_head_and(&v1::ResponseHead::from(Head::new(message, head.headers)), Bytes::new(), no_body).await
    } else {
        send.send_head_and(fields(&head, no_body, load), Bytes::new(), no_body).await
    };
    sent.map_err(|_| ErrorCode::Cancelled)?;

    if no_body { Ok(()) } else { body::forward(body, send).await }
}

fn fields(
    head: &ClientHead,
    no_body: bool,
    load: v1::Load,
) -> ResponseHeaderFields<impl Iterator<Item = (&[u8], &[u8])>> {
    ResponseHeaderFields {
        status: head.status.as_u16(),
        reason: head.reason.clone().map_or_default(ReasonPhrase::into_bytes),
        headers: head.headers.iter().map(|field| (field.name(), field.value())),
        no_body,
        content_length: head.content_length,
        load,
        tunnel: 0,
    }
}
