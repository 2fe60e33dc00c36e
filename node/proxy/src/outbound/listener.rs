//! Accepts connections of local programs and of clients outside the mesh, and passes each to the server of its
//! protocol.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::Uri;
use socket2::{Domain, Socket, Type};
use starling_connection::drain::DrainWatch;
use starling_connection::{Activity, Admission, Place};
use starling_host::{capture, dial, fd_limit, loopback};
use starling_http::Stream;
use starling_http::http1::HTTP2_PREFACE;
use starling_http::stream::read_available;
use starling_proto::{ErrorCode, Protocol, Rejected};
use tokio::net::{TcpListener, TcpStream};

use crate::ingress::{IngressConnection, IngressTarget};
use crate::outbound::destination::Target;
use crate::outbound::tcp::Tunnel;
use crate::outbound::{
    Caller, Context, Destination, ListenerConfig, ListenerKind, ListenerRoute, LiveListener, http1, http2, passthrough,
    socks5, tcp,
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
                Protocol::Detect => detect_and_serve(Arc::clone(&context), stream, destination.clone(), caller).await,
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

/// Maximum time for the rest of the request line after its first bytes. After that the connection is relayed as opaque
/// TCP, which is always correct.
const REQUEST_LINE_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum time for the client's first bytes after the connection to the service failed: an HTTP client gets an error
/// response.
const MAX_ERROR_DELAY: Duration = Duration::from_secs(1);
/// Maximum length of an HTTP request line, in bytes.
const MAX_REQUEST_LINE: usize = 8 * 1024;

/// Protocol that the client's first bytes indicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detected {
    /// More bytes are needed.
    Incomplete,
    /// HTTP/1.x or HTTP/2.
    Http,
    /// Any other protocol.
    Opaque,
}

/// Protocol detection for services of protocol `detect`: HTTP/1.1, HTTP/2 or opaque TCP. The connection to the service
/// is opened at once, so that detection causes no delay. The side that sends first decides.
async fn detect_and_serve(context: Arc<Context>, stream: TcpStream, to: Destination, caller: Caller) {
    let mut opening = Box::pin(tcp::open(&context, &caller, &to, Protocol::Tcp));
    let mut tunnel: Option<Tunnel> = None;
    let mut failed = None;
    let mut buffered = BytesMut::new();
    let mut timer = None;
    let detected = loop {
        let waiting = tunnel.is_none() && failed.is_none();
        tokio::select! {
                   biased;
                   more = read_available(&stream) => match more {
                       Ok(bytes) if bytes.is_empty() => break Detected::Opaque,
                       Ok(bytes) => {
                           buffered.extend_from_slice(&bytes);
                           match detect_protocol(&buffered, &context.state.suffix) {
                               Detected::Incomplete => {
                                   timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(REQUEST_LINE_TIMEOUT)));
                               }
                               detected => break detected,
                           }
                       }
                       Err(_) => return,
                   },
                   opened = &mut opening, if waiting => match opened {
                       Ok(opened) => tunnel = Some(opened),
                       Err(refused) => {
                           failed = Some(refused);
                           timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(MAX_ERROR_DELAY)));
                       }
                   },
                   has_data = async { tunnel.as_mut().expect("guarded").wait_for_data().await }, if tunnel.is_some() => {
                       match has_data {
                           Ok(false) => return,
                           Err(failure) if failure.code != ErrorCode::ConnectionLost => {
                               let Tunnel { pick, mut observer, .. } = tunnel.expect("guarded");
        tcp::record_failure(pick, failure, &mut observer);
                               return passthrough::reset(&stream);
                           }
                           // The relay finds a connection lost, too, and replaces it if the route allows that.
                           Ok(true) | Err(_) => break Detected::Opaque,
                       }
                   }
                   () = async { timer.as_mut().expect("guarded").await }, if timer.is_some() => break Detected::Opaque,
               }
    };
    let buffered = buffered.freeze();
    if detected == Detected::Http {
        drop(opening);
        if let Some(tunnel) = tunnel {
            tunnel.discard();
        }
        let route = ListenerRoute::Service { destination: to, protocol: None };
        return http1::serve(context, stream.into(), buffered, route, caller).await;
    }
    let opened = match (tunnel, failed) {
        (Some(tunnel), _) => Ok(tunnel),
        (None, Some(failed)) => Err(failed),
        (None, None) => opening.await,
    };
    match opened {
        Ok(tunnel) => tunnel.relay(stream.into(), buffered).await,
        Err((mut observer, failure)) => {
            observer.fail(failure.code, &failure);
            passthrough::reset(&stream);
        }
    }
}

/// Recognizes a request line such as `GET / HTTP/1.1`, and the HTTP/2 connection preface. A request for a host outside the
/// mesh means that the service is a forward proxy, which has to get it unchanged (RFC 9112, section 3.2.2).
fn detect_protocol(buffered: &[u8], suffix: &str) -> Detected {
    let preface = buffered.len().min(HTTP2_PREFACE.len());
    if buffered[..preface] == HTTP2_PREFACE[..preface] {
        return if preface == HTTP2_PREFACE.len() { Detected::Http } else { Detected::Incomplete };
    }
    match buffered.iter().position(|byte| *byte == b'\n') {
        Some(end) => {
            let line = buffered[..end].strip_suffix(b"\r").unwrap_or(&buffered[..end]);
            let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
            let is_http = matches!(
                words[..],
                [method, target, b"HTTP/1.1" | b"HTTP/1.0"]
                    if is_method(method) && method != b"CONNECT" && !names_other_host(target, suffix)
            );
            if is_http { Detected::Http } else { Detected::Opaque }
        }
        None if buffered.len() > MAX_REQUEST_LINE
            || !buffered.iter().all(|byte| (b' '..0x7f).contains(byte) || *byte == b'\r') =>
        {
            Detected::Opaque
        }
        None => {
            let first = buffered.split(|byte| *byte == b' ').next().unwrap_or_default();
            if is_method(first) { Detected::Incomplete } else { Detected::Opaque }
        }
    }
}

fn names_other_host(target: &[u8], suffix: &str) -> bool {
    !target.starts_with(b"/")
        && Uri::try_from(target)
            .is_ok_and(|target| target.scheme().is_some() && Destination::from_target(&target, suffix).is_err())
}

/// Methods in use consist of upper-case letters and hyphens.
fn is_method(word: &[u8]) -> bool {
    (1..=24).contains(&word.len()) && word.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_line_or_preface_is_detected_as_http() {
        let table: [(&[u8], Detected); 20] = [
            (b"G", Detected::Incomplete),
            (b"GET /a", Detected::Incomplete),
            (b"GET / HTTP/1.1\r", Detected::Incomplete),
            (b"GET / HTTP/1.1\r\n", Detected::Http),
            (b"GET http://orders.mesh/a HTTP/1.1\r\n", Detected::Http),
            (b"OPTIONS * HTTP/1.1\r\n", Detected::Http),
            (b"GET http://shop.example/a HTTP/1.1\r\n", Detected::Opaque),
            (b"CONNECT shop.example:443 HTTP/1.1\r\n", Detected::Opaque),
            (b"M-SEARCH * HTTP/1.1\r\nx", Detected::Http),
            (b"PUT / HTTP/1.0\n", Detected::Http),
            (b"PRI", Detected::Incomplete),
            (HTTP2_PREFACE, Detected::Http),
            (b"PRI * HTTP/2.0\r\n\r\nXX", Detected::Opaque),
            (b"PING\r\n", Detected::Opaque),
            (b"*1\r\n$4\r\nPING\r\n", Detected::Opaque),
            (b"\x16\x03\x01", Detected::Opaque),
            (b"get / HTTP/1.1\r\n", Detected::Opaque),
            (b"GET / HTTP/2.0\r\n", Detected::Opaque),
            (b"EHLO me\r\n", Detected::Opaque),
            (b"\0\0\0\x08", Detected::Opaque),
        ];
        for (buffered, expected) in table {
            assert_eq!(detect_protocol(buffered, "mesh"), expected, "{}", String::from_utf8_lossy(buffered));
        }
        assert_eq!(detect_protocol(&[b"GET /", &vec![b'a'; MAX_REQUEST_LINE][..]].concat(), "mesh"), Detected::Opaque);
    }
}
