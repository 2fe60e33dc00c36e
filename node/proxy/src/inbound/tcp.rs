//! TCP connections from other nodes to a local application.
//!
//! A speculative connection is opened while the calling node still detects its client's protocol, and may never be used.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use starling_balancing::ConcurrencyPermit;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::Failure;
use starling_proto::ErrorCode;
use starling_telemetry::{ByteCounts, RequestObserver};

use crate::inbound::request::{InboundRequest, send_error};
use crate::inbound::tunnel::{Upstream, accept};
use crate::inbound::{authorization, import, late_listener, quota};
use crate::out_of_line;
use crate::relay::{FirstBytes, Hop, stream_ends, wait_for_use};

/// Relays a TCP connection to an application, within its quota and its connection limit.
pub(super) async fn serve(inbound: &InboundRequest, mut send: SendHalf, mut recv: RecvHalf) {
    recv.mark_as_tunnel();

    if inbound.head.takes_over {
        return assign_to_relay(inbound, send, recv).await;
    }
    if inbound.head.speculative {
        return Box::pin(serve_speculative(inbound, send, recv)).await;
    }

    let mut observer = inbound.observe();
    let _in_flight = inbound.endpoint.begin_request();
    let opened = async {
        let limit_permit = quota::admit(inbound, &mut observer, || inbound.admit_connection()).await?;
        Ok::<_, Failure>((connect(inbound, &mut send).await?, limit_permit))
    };

    match opened.await {
        Ok((local, limit_permit)) => relay(inbound, local, Hop::new(send, recv), observer, limit_permit).await,
        Err(failure) => {
            observer.fail(failure.code, &failure);
            recv.stop(failure.code);
            send_error(&mut send, failure, Some(inbound.load())).await;
        }
    }
}

/// Serves a connection that the caller closes unused if its client speaks HTTP. It becomes a call with its first bytes.
async fn serve_speculative(inbound: &InboundRequest, mut send: SendHalf, mut recv: RecvHalf) {
    if policy_view(inbound).is_denied() {
        return deny_on_use(inbound, send, recv).await;
    }

    let mut local = match connect(inbound, &mut send).await {
        Ok(local) => local,
        Err(failure) => {
            recv.stop(failure.code);
            return send_error(&mut send, failure, Some(inbound.load())).await;
        }
    };

    let idle = inbound.drain_hold.release();
    let first_bytes = match &mut local {
        Upstream::Program(stream) => wait_for_use(stream_ends(stream), &mut send, &mut recv).await,
        Upstream::Import(call) => Box::pin(wait_for_use(call.ends(), &mut send, &mut recv)).await,
    };
    drop(idle);
    let Some(FirstBytes { of_client, of_server }) = first_bytes else { return };

    match admit_late(inbound).await {
        Ok((observer, limit_permit)) => {
            let _in_flight = inbound.endpoint.begin_request();
            let hop = Hop { unsent: of_server, unwritten: of_client, ..Hop::new(send, recv) };
            relay(inbound, local, hop, observer, limit_permit).await;
        }
        Err(failure) => {
            send.reset(failure.code);
            recv.stop(failure.code);
        }
    }
}

/// Keeps a denied connection from the application, but lets its client stay silent: it may yet send a request that is allowed.
async fn deny_on_use(inbound: &InboundRequest, mut send: SendHalf, mut recv: RecvHalf) {
    let _idle = inbound.drain_hold.release();
    if accept(inbound, inbound.tunnel, &mut send).await.is_ok() && matches!(recv.read_raw(1).await, Ok(Some(_))) {
        // Records the denial.
        let _ = policy_view(inbound).authorize(&inbound.context.state.telemetry);
    }

    send.reset(ErrorCode::Denied);
    recv.stop(ErrorCode::Denied);
}

fn policy_view(inbound: &InboundRequest) -> authorization::Stream<'_> {
    authorization::Stream::new(&inbound.peer, &inbound.permit, &inbound.endpoint, &inbound.head)
        .with_guests(&inbound.context.state)
}

/// Records the decision of the policies on a speculative connection, and applies its quota and its connection limit.
async fn admit_late(inbound: &InboundRequest) -> Result<(RequestObserver, Option<ConcurrencyPermit>), Failure> {
    let audited = policy_view(inbound).authorize(&inbound.context.state.telemetry)?;

    let mut observer = inbound.observe();
    if let Some(audited) = audited {
        observer.on_policy(audited);
    }

    let admitted = quota::admit(inbound, &mut observer, || inbound.admit_connection()).await.map_err(Failure::from);
    let limit_permit = admitted.inspect_err(|failure| observer.fail(failure.code, failure))?;
    Ok((observer, limit_permit))
}

/// Connects to the application, and tells the caller.
async fn connect(inbound: &InboundRequest, send: &mut SendHalf) -> Result<Upstream, Failure> {
    let local = match inbound.endpoint.application.import() {
        Some(import) => Upstream::Import(out_of_line(|| import::connect(inbound, import, send)).await?),
        None => Upstream::Program(inbound.connected(send, pin!(late_listener::connect(inbound))).await?),
    };

    accept(inbound, local.tunnel(inbound), send).await?;
    Ok(local)
}

async fn relay(
    inbound: &InboundRequest,
    local: Upstream,
    hop: Hop,
    mut observer: RequestObserver,
    limit_permit: Option<ConcurrencyPermit>,
) {
    inbound.endpoint.on_tunnel(&inbound.peer.spiffe);
    inbound.endpoint.hold.on_connection(&inbound.head);

    let counts = Arc::new(ByteCounts::default());
    observer.count_by(&counts);
    counts.received.fetch_add(hop.unwritten.len() as u64, Relaxed);
    local.relay(inbound, hop, &counts, observer, limit_permit).await;
}

/// Passes the stream of a handover to the running relay that will continue on it. Refuses the stream if that relay has
/// ended.
async fn assign_to_relay(inbound: &InboundRequest, send: SendHalf, recv: RecvHalf) {
    let unassigned = inbound.context.state.handovers.assign(&inbound.peer.spiffe, inbound.head.relay, (send, recv));
    if let Some((mut send, mut recv)) = unassigned {
        let failure = Failure::new(ErrorCode::NotServedHere, "the relay that this stream belongs to has ended");
        recv.stop(failure.code);
        send_error(&mut send, failure, None).await;
    }
}
