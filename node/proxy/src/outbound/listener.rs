//! Accepts connections of local programs and of clients outside the mesh, and passes each to the server of its
//! protocol.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use socket2::{Domain, Socket, Type};
use starling_connection::drain::DrainWatch;
use starling_connection::{Activity, Admission, Place};
use starling_host::{capture, dial, fd_limit, loopback};
use starling_http::Stream;
use starling_proto::{Protocol, Rejected};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::ingress::{IngressConnection, IngressTarget, proxy_protocol};
use crate::outbound::destination::Target;
use crate::outbound::detect::Undetected;
use crate::outbound::pods::cluster_ip::{self, Selected};
use crate::outbound::{
    Caller, Context, Destination, ListenerConfig, ListenerKind, ListenerRoute, LiveListener, Stage, http1, http2,
    passthrough, resume, socks5,
};
use crate::parking::{Parked, Ticket};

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
    loopback::allow_missing_address(&socket, address.ip())?;
    socket.bind(&address.into())?;
    socket.listen(ACCEPT_BACKLOG)?;
    Ok(socket.into())
}

/// Accepts the next connection; `None` when the node stops or is retired. While it closes, new connections wait in the
/// backlog, for the next agent where a service manager keeps the socket.
pub async fn next_connection(listener: &TcpListener, drain: &mut DrainWatch) -> Option<(TcpStream, SocketAddr)> {
    loop {
        tokio::select! {
            biased;
            () = drain.closing_or_retired() => {
                drain.ended_or_retired().await;
                return None;
            }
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
        }
    }
}

/// The connections that are established, but not accepted yet. Closing the listener would reset them.
fn backlog(listener: &std::net::TcpListener) -> impl Iterator<Item = TcpStream> {
    let waiting = (0..ACCEPT_BACKLOG).map_while(|_| listener.accept().ok());
    waiting.filter_map(|(stream, _)| {
        stream.set_nonblocking(true).and_then(|()| stream.set_nodelay(true)).ok()?;
        TcpStream::from_std(stream).ok()
    })
}

/// Accepts connections until `stop` or the end of the node, and passes each to `serve_connection`.
pub(crate) async fn accept(
    context: Arc<Context>,
    listener: std::net::TcpListener,
    stop: CancellationToken,
    mut drain: DrainWatch,
    clients: Admission<IpAddr>,
    serve_connection: impl Fn(Arc<Context>, TcpStream, Activity) -> Stage,
) {
    if stop.run_until_cancelled(drain.opened()).await.is_none() {
        return;
    }

    capture::save_source_ports(&listener);
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "a listener cannot be used"),
    };

    let accepting = accept_while_serving(&context, &listener, drain.clone(), &clients, &serve_connection);
    if stop.run_until_cancelled(accepting).await.is_none()
        && !drain.is_closing()
        && !drain.is_retired()
        && let Ok(listener) = listener.into_std()
    {
        for stream in backlog(&listener) {
            serve_at(None, &context, serve_connection(Arc::clone(&context), stream, Activity::default()));
        }
    }
}

/// Accepts connections until the node stops. Pauses while `clients` has no free slot (a `Place`).
async fn accept_while_serving(
    context: &Arc<Context>,
    listener: &TcpListener,
    mut drain: DrainWatch,
    clients: &Admission<IpAddr>,
    serve_connection: impl Fn(Arc<Context>, TcpStream, Activity) -> Stage,
) {
    while let Some((stream, peer)) = next_connection(listener, &mut drain).await {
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
                () = drain.closing_or_retired() => None,
            }
        };
        let activity = place.as_ref().map_or_default(|place| place.activity().clone());
        activity.busy();
        serve_at(place, context, serve_connection(Arc::clone(context), stream, activity));
    }
}

/// Serves a connection in a new task, until it ends or loses its slot to a newer connection.
pub(crate) fn serve_at(place: Option<Place<IpAddr>>, context: &Arc<Context>, connection: Stage) {
    let telemetry = Arc::clone(&context.state.telemetry);
    tokio::spawn(async move {
        let Some(place) = place else { return connection.run().await };
        if place.run(connection.run()).await.is_none() {
            telemetry.on_rejected(Rejected::Displaced);
        }
    });
}

/// Continues a connection of the previous process, even if there is no place for it.
pub(crate) fn restore(context: &Arc<Context>, connection: Parked, ticket: Ticket) {
    let place = context.local_clients.try_enter(Ipv4Addr::LOCALHOST.into()).inspect(|place| place.activity().busy());
    let restoring = resume::restore(Arc::clone(context), connection, ticket);
    serve_at(place, context, Stage::last(restoring));
}

pub(crate) async fn serve(context: Arc<Context>, stream: TcpStream, live: &LiveListener, activity: Activity) -> Stage {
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
            serve_route(context, stream, route, caller).await
        }
        ListenerKind::Socks5 => {
            let caller = Caller::from_stream(&context, &stream, &listener, activity);
            Stage::last(socks5::serve(context, stream, caller))
        }
        ListenerKind::Captured | ListenerKind::Container(_) => match capture::original_destination(&stream) {
            Ok(destination) => {
                dial::enable_redirect_keepalive(&stream);
                serve_address(context, stream, destination, &listener, Some(live.stop()), activity).await
            }
            Err(error) => {
                tracing::debug!(%error, "a connection to the capture port was not redirected");
                Stage::END
            }
        },
    }
}

/// Serves a connection to a virtual IP.
pub(crate) async fn serve_vip(
    context: Arc<Context>,
    stream: TcpStream,
    vip: SocketAddrV4,
    activity: Activity,
) -> Stage {
    serve_address(context, stream, vip.into(), &ListenerConfig::new(ListenerKind::Captured), None, activity).await
}

/// Serves a connection whose original destination is `to`. `released`: the calling pod has left the mesh.
async fn serve_address(
    context: Arc<Context>,
    stream: TcpStream,
    to: SocketAddr,
    listener: &ListenerConfig,
    released: Option<&CancellationToken>,
    activity: Activity,
) -> Stage {
    let target = if let Some(port) = context.state.discovery.cluster_ips.find(to) {
        let client = stream.peer_addr().ok().map(|peer| peer.ip());
        match Box::pin(cluster_ip::select(&context, &port, listener, client)).await {
            Some(Selected::Mesh(destination)) => Target::Service(destination),
            Some(Selected::Direct(dialed)) => return passthrough::relay(&context, stream, Bytes::new(), dialed),
            None => {
                passthrough::reset(&stream);
                return Stage::END;
            }
        }
    } else {
        Target::resolve(&context, to, listener.source.as_ref())
    };

    match target {
        Target::Service(mut destination) => {
            if let Some((address, released)) = destination.called_address.as_mut().zip(released) {
                address.also_end_at(released.clone());
            }

            let caller = Caller::from_stream(&context, &stream, listener, activity);
            return serve_route(context, stream, ListenerRoute::Service { destination, protocol: None }, caller).await;
        }
        Target::Probe => {
            let _ = capture::answer_probe(stream).await;
        }
        Target::UnassignedVip => {}
        Target::External(_) if matches!(listener.kind, ListenerKind::Container(_)) => passthrough::reset(&stream),
        Target::External(address) => {
            return passthrough::serve(&context, stream, address, listener.netns.as_ref()).await;
        }
    }
    Stage::END
}

async fn serve_route(context: Arc<Context>, stream: TcpStream, route: ListenerRoute, caller: Caller) -> Stage {
    match &route {
        ListenerRoute::Service { destination, protocol } => {
            let Some(protocol) = tunnel_protocol(&context, destination, *protocol).await else {
                let route =
                    ListenerRoute::Service { destination: destination.clone().for_requests(), protocol: *protocol };
                return Stage::new(http1::serve(context, stream.into(), Bytes::new(), route, caller));
            };

            let tunnel = Undetected::local(context, caller, destination.clone(), protocol);
            return tunnel.serve(stream.into(), Bytes::new());
        }
        ListenerRoute::Ingress(connection) => {
            return Stage::new(serve_ingress(context, stream, connection.clone(), caller));
        }
        ListenerRoute::Proxy => {}
    }

    Stage::new(http1::serve(context, stream.into(), Bytes::new(), route, caller))
}

/// The protocol to expect at a listener or virtual IP; `None` if its clients must speak HTTP.
async fn tunnel_protocol(context: &Context, to: &Destination, configured: Option<Protocol>) -> Option<Protocol> {
    if configured.is_some_and(Protocol::is_http) {
        return None;
    }

    match (configured, context.state.discovery.protocol(to).await) {
        // An unknown service counts as HTTP, which can carry an error response.
        (None, declared) => declared.filter(|declared| !declared.is_http() || is_served_by_pods(context, to)),
        // A listener that is configured as TCP must not let requests bypass the HTTP pipeline, so the service's protocol
        // wins.
        (Some(_), Some(declared)) if declared.may_be_http() => Some(declared),
        (Some(_), _) => configured,
    }
}

/// Whether pods serve `to`. A pod's protocol comes from the name of its port, so it must be detected anyway: many ports
/// named `http` carry TLS.
fn is_served_by_pods(context: &Context, to: &Destination) -> bool {
    let clusters = context.state.discovery.clusters.load();
    let first = to.pool(&clusters).and_then(|pool| pool.entries().first());
    first.is_some_and(|entry| entry.endpoint().pod_address().is_some())
}

/// Serves a connection of a client outside the mesh, after its TLS handshake if the ingress has TLS.
async fn serve_ingress(
    context: Arc<Context>,
    mut stream: TcpStream,
    mut connection: IngressConnection,
    mut caller: Caller,
) -> Stage {
    if connection.expects_proxy_header() {
        let reading = Box::pin(proxy_protocol::read(&mut stream));
        let Some(Some(proxied)) = complete(&context, reading, &caller, Rejected::ProxyProtocol).await else {
            return Stage::END;
        };
        connection = connection.proxied(proxied);
        caller.peer = proxied.client.or(caller.peer);
    }

    let ingress = Arc::clone(connection.ingress());
    let caller = Caller { traceparent: ingress.traceparent, can_pause: ingress.tls.is_none(), ..caller };
    let route = ListenerRoute::Ingress(connection.clone());
    let service = match &ingress.target {
        IngressTarget::Service(to) => {
            Some((to, context.state.discovery.protocol(to).await.unwrap_or(Protocol::Detect)))
        }
        IngressTarget::Routes(_) | IngressTarget::Sites(_) | IngressTarget::Redirect(..) => None,
    };

    let stream = match &ingress.tls {
        None => Stream::from(stream),
        Some(tls) => {
            let handshake = async {
                if proxy_protocol::is_next(&stream).await {
                    context.state.telemetry.on_rejected(Rejected::UnexpectedProxyProtocol);
                    connection.record_refused_header(&context.state.refused_proxy_header);
                    return Ok(None);
                }

                let accepted = if matches!(ingress.target, IngressTarget::Sites(_)) {
                    tls.accept_with(stream, |name| context.state.sites.certificate(name)).await
                } else if service.is_some_and(|(_, protocol)| protocol.may_be_http()) {
                    tls.accept_preferring_http(stream).await
                } else {
                    tls.accept(stream).await
                };
                accepted.map(Some)
            };
            let Some(Some(stream)) = Box::pin(complete(&context, handshake, &caller, Rejected::Tls)).await else {
                return Stage::END;
            };
            if stream.is_http2() {
                return http2::serve_stream(context, stream.into(), Bytes::new(), route, caller);
            }
            stream.into()
        }
    };

    match service {
        Some((to, protocol)) => {
            Undetected { context, caller, route, to: to.clone(), protocol }.serve(stream, Bytes::new())
        }
        None => Stage::new(http1::serve(context, stream, Bytes::new(), route, caller)),
    }
}

/// Awaits a handshake that precedes the first request to an ingress. On an error, counts `reason` and returns `None`; a
/// timeout counts as a slow head.
async fn complete<T>(
    context: &Context,
    handshake: impl Future<Output = io::Result<T>>,
    caller: &Caller,
    reason: Rejected,
) -> Option<T> {
    let timeout = context.state.settings.load().limits.header_timeout;

    caller.activity.silent();
    let result = tokio::time::timeout(timeout, handshake).await;
    caller.activity.busy();

    match result {
        Ok(Ok(result)) => return Some(result),
        Ok(Err(error)) => {
            tracing::debug!(%error, peer = ?caller.peer, "{reason}");
            context.state.telemetry.on_rejected(reason);
        }
        Err(_) => context.state.telemetry.on_rejected(Rejected::SlowHead),
    }
    None
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn connections_of_the_backlog_outlive_their_listener() {
        let listener = bind_shared((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let clients = [(); 3].map(|()| std::net::TcpStream::connect(address).unwrap());

        let accepted: Vec<_> = backlog(&listener).collect();
        drop(listener);
        for mut stream in accepted {
            stream.write_all(b"served").await.unwrap();
        }

        for mut client in clients {
            let mut response = String::new();
            client.read_to_string(&mut response).unwrap();
            assert_eq!(response, "served");
        }
    }
}
