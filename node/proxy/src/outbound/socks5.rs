//! SOCKS5 (RFC 1928): CONNECT without authentication, to hosts in the mesh and outside.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_http::socks5::{HandshakeError, Host, Reply, read_request, send_reply};
use starling_proto::{Protocol, Rejected};
use tokio::net::TcpStream;

use crate::outbound::destination::ProxyTarget;
use crate::outbound::detect::Undetected;
use crate::outbound::detect::guard::Guard;
use crate::outbound::passthrough::PassthroughError;
use crate::outbound::{Caller, Context, Destination, destination, passthrough, tcp};

/// Maximum time for a client to send its request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reported to the client if there is no local address.
const UNSPECIFIED_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

pub(super) async fn serve(context: Arc<Context>, mut stream: TcpStream, caller: Caller) {
    caller.activity.silent();
    let request = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_request(&mut stream)).await;
    caller.activity.busy();

    let request = match request {
        Ok(Ok(request)) => request,
        Ok(Err(HandshakeError::Io(error))) => {
            return tracing::debug!(%error, "a client left in the middle of its SOCKS5 request");
        }
        Ok(Err(HandshakeError::Malformed)) | Err(_) => return context.state.telemetry.on_rejected(Rejected::Socks),
        Ok(Err(HandshakeError::Rejected(reply))) => return reject(&mut stream, reply).await,
    };

    let host = match request.host {
        Host::Name(name) => name,
        Host::Address(ip) => ip.to_string(),
    };
    match destination::resolve_host(&context, &host, request.port).await {
        Some(ProxyTarget::Service(destination)) => to_service(context, stream, destination, caller).await,
        Some(ProxyTarget::External(addresses)) => {
            match passthrough::connect(&context, &addresses, caller.netns.as_ref()).await {
                Ok(dialed) => {
                    let bound = dialed.stream.local_addr().unwrap_or(UNSPECIFIED_ADDRESS);
                    if send_reply(&mut stream, Reply::Succeeded, bound).await.is_ok() {
                        passthrough::relay(&context, stream, Bytes::new(), dialed).run().await;
                    }
                }
                Err(PassthroughError::Forbidden) => reject(&mut stream, Reply::NotAllowed).await,
                Err(PassthroughError::Failed(error)) => reject(&mut stream, Reply::of_error(&error)).await,
            }
        }
        None => reject(&mut stream, Reply::HostUnreachable).await,
    }
}

async fn to_service(context: Arc<Context>, mut stream: TcpStream, to: Destination, caller: Caller) {
    let offered = to.cluster(&context.state.discovery.clusters.load(), Protocol::Tcp).is_ok();
    if !offered && !context.state.discovery.is_only_routed(&to.service) {
        return reject(&mut stream, Reply::HostUnreachable).await;
    }

    let protocol = context.state.discovery.protocol(&to).await.unwrap_or(Protocol::Detect);
    if protocol.may_be_http() {
        // Later failures get an HTTP error response.
        if send_reply(&mut stream, Reply::Succeeded, UNSPECIFIED_ADDRESS).await.is_ok() {
            Undetected::local(context, caller, to, protocol).serve(stream.into(), Bytes::new()).run().await;
        }
        return;
    }

    match Box::pin(tcp::open(&context, &caller, &to, Protocol::Tcp)).await {
        Ok(tunnel) => {
            if send_reply(&mut stream, Reply::Succeeded, UNSPECIFIED_ADDRESS).await.is_ok() {
                tunnel.relay(stream.into(), Bytes::new(), Guard::Opaque).run().await;
            }
        }
        Err((mut observer, failure)) => {
            observer.fail(failure.code, &failure);
            reject(&mut stream, Reply::of_failure(&failure)).await;
        }
    }
}

async fn reject(stream: &mut TcpStream, reply: Reply) {
    // The client may have disconnected.
    let _ = send_reply(stream, reply, UNSPECIFIED_ADDRESS).await;
}
