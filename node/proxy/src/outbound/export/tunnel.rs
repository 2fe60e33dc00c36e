//! A tunnel of a linked mesh: its relay, and its continuation after a pause.

use std::sync::Arc;

use bytes::Bytes;
use rand::Rng;
use starling_connection::{Connection, RecvHalf, SendHalf};
use starling_http::Failure;
use starling_proto::mesh::v1;

use crate::inbound::{stopping, unknown_tunnel};
use crate::links::{Link, SILENCE_TIMEOUT};
use crate::outbound::Context;
use crate::outbound::detect::guard::Guard;
use crate::outbound::resume::ResumedTunnel;
use crate::outbound::tcp::Tunnel;
use crate::parking::Parked;
use crate::relay::{LinkEnd, LocalEnd, Paused};

/// The link's side of a tunnel that `head` has opened. Its number is 0 unless both ends can pause.
pub(super) fn server_end(
    link: &Link,
    head: &v1::StreamHeader,
    tunnel: &Tunnel,
    from: &Connection,
) -> Box<v1::ServerEnd> {
    let can_pause = head.resumable && tunnel.stream.end.tunnel != 0;
    let for_terms = v1::StreamHeader {
        protocol: head.protocol,
        source: head.source.clone(),
        destination: head.destination.clone(),
        destination_port: head.destination_port,
        ..Default::default()
    };

    Box::new(v1::ServerEnd {
        tunnel: if can_pause { rand::rng().next_u64() } else { 0 },
        head: Some(for_terms),
        peer: link.caller_name(&from.peer().spiffe),
        ..Default::default()
    })
}

/// Relays opaque bytes until the connection ends or pauses. `buffered` was read from `recv` before, and `guard` has seen it.
pub(super) async fn relay(
    tunnel: Tunnel,
    end: Box<v1::ServerEnd>,
    mut guard: Guard,
    buffered: Bytes,
    send: &mut SendHalf,
    mut recv: RecvHalf,
) {
    recv.mark_as_tunnel();
    let context = Arc::clone(&tunnel.context);
    let link_end = context.state.pausable(end.tunnel, recv.connection()).map(|end| LinkEnd::new(end, buffered.len()));

    let source = guard.watch(LinkEnd::source(link_end.as_ref(), &mut recv));
    match tunnel.relay_between((source, &mut *send), LocalEnd::of_link(link_end.as_ref()), buffered).await {
        Some(client) => park(&context, &client.paused, end, v1::ClientEnd { guard: guard.save(), ..*client.end }),
        None => wait_until_received(&context, link_end, send).await,
    }
}

/// Continues the paused tunnel `end`, which the link's terms still allow. Returns an error only before it has sent anything.
pub(super) async fn resume(
    context: &Arc<Context>,
    mut end: Box<v1::ServerEnd>,
    send: &mut SendHalf,
    mut recv: RecvHalf,
) -> Result<(), Failure> {
    let state = &context.state;
    let ticket = state.parking.ticket();
    let onward = end.onward.clone().and_then(|onward| ResumedTunnel::new(context, onward.into()));
    let mut tunnel = onward.ok_or_else(unknown_tunnel)?;

    let reopened = tokio::select! {
        biased;
        reopened = tunnel.reopen(None, &ticket) => reopened,
        _ = send.stopped() => None,
    };
    let Some(reopened) = reopened else {
        ticket.park(Parked::Crossing(end));
        return Err(stopping());
    };
    let (hop, drain_hold) = reopened.map_err(|failure| {
        tunnel.observe(LocalEnd::Other).fail(failure.code, &failure);
        // The other gateway would try again after some of the codes.
        unknown_tunnel()
    })?;

    // A new number, so that late notices of the last pause do not begin another one.
    end.tunnel = rand::rng().next_u64();
    let link_end = state.pausable(end.tunnel, recv.connection()).map(|end| LinkEnd::new(end, 0));
    drop(ticket);
    let _ = send.send_head(&v1::ResponseHead { tunnel: end.tunnel, ..Default::default() }).await;

    recv.mark_as_tunnel();
    let mut guard = Guard::restore(tunnel.end.guard.take());
    let source = guard.watch(LinkEnd::source(link_end.as_ref(), &mut recv));
    match tunnel.relay((source, &mut *send), LocalEnd::of_link(link_end.as_ref()), hop, drain_hold).await {
        Some(paused) => park(context, &paused, end, v1::ClientEnd { guard: guard.save(), ..*tunnel.end }),
        None => wait_until_received(context, link_end, send).await,
    }
    Ok(())
}

fn park(context: &Context, paused: &Paused, mut end: Box<v1::ServerEnd>, onward: v1::ClientEnd) {
    if !paused.is_complete {
        end.onward = Some(onward);
        context.state.parking.park(Parked::Crossing(end));
    }
}

/// Lets the other mesh receive the end of a connection before this node stops.
async fn wait_until_received(context: &Context, link_end: Option<LinkEnd>, send: &SendHalf) {
    drop(link_end);
    let drain = &context.state.outside_drain;
    if drain.is_started() {
        let _until_received = drain.hold();
        let _ = tokio::time::timeout(SILENCE_TIMEOUT, send.stopped()).await;
    }
}
