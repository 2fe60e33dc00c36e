//! Accepts connections of local programs and of clients outside the mesh, and passes each to the server of its
//! protocol.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use socket2::{Domain, Socket, Type};
use starling_host::{capture, dial, fd_limit, loopback};
use starling_http::Stream;
use starling_proto::Protocol;
use starling_telemetry::Rejected;
use starling_transport::drain::DrainWatch;
use starling_transport::{Activity, Admission, Place};
use tokio::net::{TcpListener, TcpStream};

use crate::ingress::{IngressConnection, IngressTarget};
use crate::outbound::destination::Target;
use crate::outbound::{
    Caller, Context, Destination, ListenerConfig, ListenerKind, ListenerRoute, LiveListener, detect, http1, http2,
    passthrough, socks5, tcp,
};

/// Maximum number of connections that wait to be accepted.
const ACCEPT_BACKLOG: i32 = 1024;
/// Pause after an error such as "too many open files", which would otherwise repeat in a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Binds a TCP address with `SO_REUSEPORT`, so that each shard can have its own socket for it.
pub fn bind_shared(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    loopback::serve_this_host(&socket, address.ip());
    socket.bind(&address.into())?;
    socket.listen(ACCEPT_BACKLOG)?;
    Ok(socket.into())
}

/// Accepts the next connection; `None` when the node stops. While it closes, new connections wait in the backlog: for
/// this agent if it opens again, or for the next one where a service manager keeps the socket.
pub async fn next_connection(listener: &TcpListener, drain: &mut DrainWatch) -> Option<(TcpStream, SocketAddr)> {
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    let _ = stream.set_nodelay(true);
                    return Some((stream, peer));
                }
                Err(error) => {
                    fd_limit::on_accept_error(&error);
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            () = drain.closing() => if !drain.reopened().await {
                return None;
            },
        }
    }
}

/// Accepts connections until the node stops, and passes each to `serve_connection`. Pauses while `clients` has no place.
pub(crate) async fn accept<F>(
    context: Arc<Context>,
    listener: std::net::TcpListener,
    clients: Admission<IpAddr>,
    serve_connection: impl Fn(Arc<Context>, TcpStream, Activity) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "a listener cannot be used"),
    };
    let mut drain = context.state.drain.clone();
    while let Some((stream, peer)) = next_connection(&listener, &mut drain).await {
        dial::keep_alive(&stream, peer.ip());
        let client = peer.ip().to_canonical();
        // Without a free place, further connections wait in the backlog. This one was accepted already, so it
        // is served even while the node drains.
        let place = if let Some(place) = clients.try_enter(client) {
            Some(place)
        } else {
            fd_limit::on_full();
            tokio::select! {
                biased;
                place = clients.enter(client) => Some(place),
                () = drain.closing() => None,
            }
        };
        let activity = place.as_ref().map(|place| place.activity().clone()).unwrap_or_default();
        activity.busy();
        serve_at(place, &context, serve_connection(Arc::clone(&context), stream, activity));
    }
}

/// Serves a connection until it ends, or loses its place to another one.
pub(crate) fn serve_at(
    place: Option<Place<IpAddr>>,
    context: &Arc<Context>,
    connection: impl Future<Output = ()> + Send + 'static,
) {
    let telemetry = Arc::clone(&context.state.telemetry);
    // Boxed, because the runtime copies a spawned future about ten times.
    let connection = Box::pin(connection);
    tokio::spawn(async move {
        let Some(place) = place else { return connection.await };
        if place.run(connection).await.is_none() {
            telemetry.on_rejected(Rejected::Displaced);
        }
    });
}

pub(crate) async fn serve(context: Arc<Context>, stream: TcpStream, live: &LiveListener, activity: Activity) {
    let listener = ListenerConfig::clone(&live.load());
    match &listener.kind {
        ListenerKind::Route(route) => {
            let caller = Caller::from_stream(&context, &stream, &listener, activity);
            let route = match route {
                ListenerRoute::Ingress(ingress) => {
                    ListenerRoute::Ingress(ingress.accepted(caller.peer.map(|peer| peer.ip()), live))
                }
                route => route.clone(),
            };
            serve_route(context, stream, route, caller).await;
        }
        ListenerKind::Socks5 => {
            let caller = Caller::from_stream(&context, &stream, &listener, activity);
            socks5::serve(context, stream, &listener, caller).await;
        }
        ListenerKind::Captured => match capture::original_destination(&stream) {
            Ok(destination) => {
                dial::enable_redirect_keepalive(&stream);
                serve_address(context, stream, destination, &listener, activity).await;
            }
            Err(error) => tracing::debug!(%error, "a connection to the capture port was not redirected"),
        },
    }
}

/// Serves a connection to a virtual IP.
pub(crate) async fn serve_vip(context: Arc<Context>, stream: TcpStream, vip: SocketAddrV4, activity: Activity) {
    serve_address(context, stream, vip.into(), &ListenerConfig::new(ListenerKind::Captured), activity).await;
}

/// Serves a connection whose original destination is `to`.
async fn serve_address(
    context: Arc<Context>,
    stream: TcpStream,
    to: SocketAddr,
    listener: &ListenerConfig,
    activity: Activity,
) {
    match Target::resolve(&context, to) {
        Target::Service(destination) => {
            let caller = Caller::from_stream(&context, &stream, listener, activity);
            serve_route(context, stream, ListenerRoute::Service { destination, protocol: None }, caller).await;
        }
        Target::Probe => drop(capture::answer_probe(stream).await),
        Target::UnassignedVip => {}
        Target::External(address) => passthrough::serve(&context, stream, address, listener.netns.as_ref()).await,
    }
}

pub(super) async fn serve_route(context: Arc<Context>, stream: TcpStream, route: ListenerRoute, caller: Caller) {
    match &route {
        ListenerRoute::Service { destination, protocol } => {
            let protocol = match protocol {
                Some(protocol) => *protocol,
                None => protocol_of(&context, destination).await,
            };
            match protocol {
                Protocol::Http | Protocol::Http2 | Protocol::Grpc => {
                    http1::serve(context, stream.into(), Bytes::new(), route, caller).await;
                }
                Protocol::Detect => detect::serve(Arc::clone(&context), stream, destination.clone(), caller).await,
                Protocol::Tcp | Protocol::Udp => {
                    let destination = destination.clone();
                    tcp::serve(context, stream.into(), Bytes::new(), destination, caller).await;
                }
            }
        }
        ListenerRoute::Proxy => http1::serve(context, stream.into(), Bytes::new(), route, caller).await,
        ListenerRoute::Ingress(connection) => serve_ingress(context, stream, connection.clone(), caller).await,
    }
}

/// Protocol of a service. HTTP if it is unknown, since HTTP can carry an error response.
pub(super) async fn protocol_of(context: &Context, to: &Destination) -> Protocol {
    context.state.protocol(&to.service).await.unwrap_or(Protocol::Http)
}

/// Serves a connection of a client outside the mesh, after its TLS handshake if the ingress has TLS.
async fn serve_ingress(context: Arc<Context>, stream: TcpStream, connection: IngressConnection, caller: Caller) {
    let peer = caller.peer.map(|peer| peer.ip());
    let ingress = Arc::clone(connection.ingress());
    let handshake_timeout = context.state.limits.load().header_timeout;
    caller.activity.silent();
    let (stream, is_http2) = match &ingress.tls {
        None => (Stream::from(stream), false),
        Some(tls) => match tokio::time::timeout(handshake_timeout, tls.accept(stream)).await {
            Ok(Ok(stream)) => {
                let is_http2 = stream.is_http2();
                (Stream::from(stream), is_http2)
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, ?peer, "a client's TLS handshake came to nothing");
                return context.state.telemetry.on_rejected(Rejected::Tls);
            }
            Err(_) => return context.state.telemetry.on_rejected(Rejected::SlowHead),
        },
    };
    caller.activity.busy();
    // Boxed, so that a silent client does not take the memory of the largest one.
    match &ingress.target {
        IngressTarget::Service(destination) => {
            Box::pin(tcp::serve(context, stream, Bytes::new(), destination.clone(), caller)).await;
        }
        IngressTarget::Routes(_) if is_http2 => {
            let route = ListenerRoute::Ingress(connection);
            Box::pin(http2::serve_stream(context, stream, Bytes::new(), route, caller)).await;
        }
        IngressTarget::Routes(_) => {
            http1::serve(context, stream, Bytes::new(), ListenerRoute::Ingress(connection), caller).await;
        }
    }
}
