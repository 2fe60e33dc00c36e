//! A TCP connection of a linked mesh.

use std::sync::Arc;

use bytes::Bytes;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::Failure;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, Protocol};

use super::tunnel::{relay, server_end};
use crate::links::Link;
use crate::outbound::detect::guard::{Guard, OnRequestLine};
use crate::outbound::tcp;
use crate::outbound::{Caller, Context, Destination};
use crate::relay::{FirstBytes, wait_for_use};

/// Opens a stream to the service, and relays the connection. Returns an error only before it has sent anything.
pub(super) async fn serve(
    context: &Arc<Context>,
    link: &Link,
    caller: &Caller,
    to: &Destination,
    head: &v1::StreamHeader,
    send: &mut SendHalf,
    mut recv: RecvHalf,
) -> Result<(), Failure> {
    recv.mark_as_tunnel();
    let is_speculative = head.speculative;
    let opened = tokio::select! {
        opened = tcp::open_with(context, caller, to, Protocol::Tcp, is_speculative) => opened,
        _ = send.stopped() => return Ok(()),
    };
    let mut tunnel = opened.map_err(|(mut observer, failure)| {
        observer.fail(failure.code, &failure);
        if is_speculative {
            observer.discard();
        }
        failure
    })?;

    // The other mesh could write `starling-source` into the bytes for an HTTP server.
    let mut guard = match tunnel.stream.pick.endpoint().protocol {
        Protocol::Tcp => Guard::Opaque,
        Protocol::Udp => return Err(Failure::new(ErrorCode::NotServedHere, "UDP does not cross links")),
        Protocol::Detect => Guard::Undecided(Vec::new(), OnRequestLine::Watch),
        Protocol::Http | Protocol::Http2 | Protocol::Grpc => Guard::Undecided(Vec::new(), OnRequestLine::Reset),
    };
    let end = server_end(link, head, &tunnel, recv.connection());
    let _ = send.send_head(&v1::ResponseHead { tunnel: end.tunnel, ..Default::default() }).await;

    let mut buffered = Bytes::new();
    if is_speculative {
        let idle = tunnel.drain_hold.release();
        let hop = &mut tunnel.stream.hop;
        let first_bytes = wait_for_use((&mut hop.recv, &mut hop.send), send, &mut recv).await;
        drop(idle);

        let Some(FirstBytes { of_client, of_server }) = first_bytes else {
            tunnel.discard();
            return Ok(());
        };
        hop.unwritten = of_server;
        buffered = of_client;
    }

    if buffered.is_empty() || guard.inspect(&buffered).is_ok() {
        relay(tunnel, end, guard, buffered, send, recv).await;
    }
    Ok(())
}
