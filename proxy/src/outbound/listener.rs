//! Accepts connections of local programs.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use starling_host::{capture, dial, fd_limit, loopback};
use starling_telemetry::rejected::Rejected;
use starling_transport::drain::DrainWatch;
use starling_transport::{Activity, Admission, Place};
use tokio::net::{TcpListener, TcpStream};

use crate::outbound::context::Context;
use crate::outbound::target::Target;
use crate::outbound::{
    Caller, ListenerConfig, ListenerKind, ListenerRoute, LiveListener, passthrough, serve_route, socks5,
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

/// Accepts the next connection, and retries after errors. Returns `None` when the node closes its listeners: later
/// connections wait for the next agent, if a service manager keeps the socket.
pub async fn next_connection(listener: &TcpListener, drain: &mut DrainWatch) -> Option<(TcpStream, SocketAddr)> {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = drain.closing() => {
                if drain.reopened().await {
                    continue;
                }
                return None;
            }
        };
        match accepted {
            Ok((stream, peer)) => {
                let _ = stream.set_nodelay(true);
                return Some((stream, peer));
            }
            Err(error) => {
                fd_limit::on_accept_error(&error);
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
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
            serve_route::serve(context, stream, route, caller).await;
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
            serve_route::serve(context, stream, ListenerRoute::Service { destination, protocol: None }, caller).await;
        }
        Target::Probe => drop(capture::answer_probe(stream).await),
        Target::UnassignedVip => {}
        Target::External(address) => passthrough::serve(&context, stream, address, listener.netns.as_ref()).await,
    }
}
