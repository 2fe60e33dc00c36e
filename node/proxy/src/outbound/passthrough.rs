//! Connections to hosts outside the mesh, relayed to their original destination.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use socket2::SockRef;
use starling_config::UnknownDestination;
use starling_host::dial;
use starling_host::dial::OutgoingConnection;
use starling_host::netns::Netns;
use tokio::net::TcpStream;

use crate::outbound::{Context, Stage};
use crate::relay::direct;

/// Why a connection was not passed through.
#[derive(Debug)]
pub(super) enum PassthroughError {
    /// Forbidden by `capture.unknown`.
    Forbidden,
    /// The host is unreachable, or refused the connection.
    Failed(io::Error),
}

/// Connects to the first address that accepts.
pub(super) async fn connect(
    context: &Context,
    addresses: &[SocketAddr],
    netns: Option<&Arc<Netns>>,
) -> Result<OutgoingConnection, PassthroughError> {
    let counts = &context.state.passthrough_counts;
    if context.state.settings.load().unknown == UnknownDestination::Refuse {
        counts.refused.fetch_add(1, Ordering::Relaxed);
        return Err(PassthroughError::Forbidden);
    }
    let dialed = dial::connect_first(addresses, |address| dial::connect_external(address, netns)).await;
    let count = if dialed.is_ok() { &counts.passed } else { &counts.failed };
    count.fetch_add(1, Ordering::Relaxed);
    dialed.map_err(PassthroughError::Failed)
}

/// Relays a captured connection. If that fails the connection is reset, since TCP has no other way to report an error.
pub(super) async fn serve(context: &Context, stream: TcpStream, to: SocketAddr, netns: Option<&Arc<Netns>>) -> Stage {
    let is_looped = netns.is_none() && stream.peer_addr().is_ok_and(dial::is_own_connection);
    // A client that connected to the capture port itself was not redirected, so it has no other destination.
    let is_direct = stream.local_addr().is_ok_and(|local| local == to);
    if is_looped || is_direct {
        if is_looped && context.state.passthrough_counts.looped.fetch_add(1, Ordering::Relaxed) == 0 {
            tracing::error!(
                %to,
                "the redirect catches this node's own connections: install it anew with `--agent-user USER`, the user \
                 that the agent runs as, or give the agent CAP_NET_ADMIN"
            );
        }
        reset(&stream);
        return Stage::END;
    }

    match connect(context, &[to], netns).await {
        Ok(dialed) => return relay(context, stream, Bytes::new(), dialed),
        Err(PassthroughError::Forbidden) => {}
        Err(PassthroughError::Failed(error)) => tracing::debug!(%to, %error, "a connection beyond the mesh failed"),
    }
    reset(&stream);
    Stage::END
}

/// Relays `buffered`, which was read from `stream` before, and then all bytes until both directions have ended.
pub(super) fn relay(context: &Context, stream: TcpStream, buffered: Bytes, dialed: OutgoingConnection) -> Stage {
    let ends = [(stream.into(), Bytes::new()), (dialed.stream.into(), buffered)];
    Stage::last(direct::relay(ends, context.state.parking.ticket(), context.state.drain.clone()))
}

/// Makes the kernel reset the connection (RST) when it is closed.
pub(super) fn reset(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
