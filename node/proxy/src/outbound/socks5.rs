//! SOCKS5 (RFC 1928): CONNECT without authentication, to hosts in the mesh and outside.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use starling_http::Failure;
use starling_proto::{ErrorCode, Protocol, Rejected};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::outbound::destination::ProxyTarget;
use crate::outbound::passthrough::PassthroughError;
use crate::outbound::{
    Caller, Context, Destination, ListenerConfig, ListenerRoute, destination, listener, passthrough, tcp,
};

/// Maximum time for a client to send its request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reported to the client if there is no local address.
const UNSPECIFIED_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

const VERSION: u8 = 5;
const NO_AUTHENTICATION: u8 = 0;
const NO_METHOD: u8 = 0xff;
const CONNECT: u8 = 1;
const IPV4: u8 = 1;
const DOMAIN_NAME: u8 = 3;
const IPV6: u8 = 4;

pub(super) async fn serve(context: Arc<Context>, mut stream: TcpStream, listener: &ListenerConfig, caller: Caller) {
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
            match passthrough::connect(&context, &addresses, listener.netns.as_ref()).await {
                Ok(dialed) => {
                    let bound = dialed.stream.local_addr().unwrap_or(UNSPECIFIED_ADDRESS);
                    if send_reply(&mut stream, Reply::Succeeded, bound).await.is_ok() {
                        passthrough::relay(&context, stream, dialed).await;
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
    let offered = context.state.clusters.load().cluster(&to.service).is_some_and(|cluster| !cluster.is_empty());
    if !offered && !context.state.is_only_routed(&to.service) {
        return reject(&mut stream, Reply::HostUnreachable).await;
    }
    let protocol = listener::protocol_of(&context, &to).await;
    if protocol.is_http() || protocol == Protocol::Detect {
        // Later failures get an HTTP error response.
        if send_reply(&mut stream, Reply::Succeeded, UNSPECIFIED_ADDRESS).await.is_ok() {
            let route = ListenerRoute::Service { destination: to, protocol: Some(protocol) };
            listener::serve_route(context, stream, route, caller).await;
        }
        return;
    }
    match tcp::open(&context, &caller, &to, Protocol::Tcp).await {
        Ok(tunnel) => {
            if send_reply(&mut stream, Reply::Succeeded, UNSPECIFIED_ADDRESS).await.is_ok() {
                tunnel.relay(stream.into(), bytes::Bytes::new()).await;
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

impl Reply {
    /// Reply code for a failure in the mesh.
    fn of_failure(failure: &Failure) -> Self {
        match failure.code {
            ErrorCode::Refused | ErrorCode::Denied | ErrorCode::Quota => Self::NotAllowed,
            ErrorCode::UpstreamConnect => Self::ConnectionRefused,
            ErrorCode::NoSuchService
            | ErrorCode::NoEndpoint
            | ErrorCode::NotServedHere
            | ErrorCode::ConnectFailed
            | ErrorCode::ConnectTimeout
            | ErrorCode::ConnectionSilent
            | ErrorCode::ConnectionLost
            | ErrorCode::TryTimeout
            | ErrorCode::Deadline => Self::HostUnreachable,
            _ => Self::Failed,
        }
    }

    /// Reply code for a connection that could not be opened.
    fn of_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Self::ConnectionRefused,
            io::ErrorKind::NetworkUnreachable | io::ErrorKind::NetworkDown => Self::NetworkUnreachable,
            io::ErrorKind::HostUnreachable | io::ErrorKind::TimedOut => Self::HostUnreachable,
            io::ErrorKind::PermissionDenied => Self::NotAllowed,
            _ => Self::Failed,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct ConnectRequest {
    host: Host,
    port: u16,
}

#[derive(Debug, PartialEq, Eq)]
enum Host {
    Name(String),
    Address(IpAddr),
}

/// Reply codes (section 6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Succeeded = 0,
    /// General failure.
    Failed = 1,
    /// Forbidden by this node or the remote one.
    NotAllowed = 2,
    NetworkUnreachable = 3,
    HostUnreachable = 4,
    ConnectionRefused = 5,
    /// Includes BIND and UDP ASSOCIATE.
    CommandNotSupported = 7,
    AddressTypeNotSupported = 8,
}

/// Why there is no request.
#[derive(Debug)]
enum HandshakeError {
    /// The connection failed.
    Io(io::Error),
    /// The client uses another protocol, or requires authentication, which is not supported.
    Malformed,
    /// The client gets this reply.
    Rejected(Reply),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Negotiates a connection without authentication, and reads the request (sections 3 and 4). Reads nothing beyond it,
/// since the client's own data follows.
async fn read_request(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<ConnectRequest, HandshakeError> {
    if stream.read_u8().await? != VERSION {
        return Err(HandshakeError::Malformed);
    }
    let mut methods = [0; 255];
    let count = usize::from(stream.read_u8().await?);
    stream.read_exact(&mut methods[..count]).await?;
    if !methods[..count].contains(&NO_AUTHENTICATION) {
        stream.write_all(&[VERSION, NO_METHOD]).await?;
        return Err(HandshakeError::Malformed);
    }
    stream.write_all(&[VERSION, NO_AUTHENTICATION]).await?;
    let mut head = [0; 4];
    stream.read_exact(&mut head).await?;
    let [version, command, _reserved, kind] = head;
    if version != VERSION {
        return Err(HandshakeError::Malformed);
    }
    let host = match kind {
        IPV4 => {
            let mut octets = [0; 4];
            stream.read_exact(&mut octets).await?;
            Host::Address(Ipv4Addr::from(octets).into())
        }
        IPV6 => {
            let mut octets = [0; 16];
            stream.read_exact(&mut octets).await?;
            Host::Address(Ipv6Addr::from(octets).to_canonical())
        }
        DOMAIN_NAME => {
            let mut octets = [0; 255];
            let length = usize::from(stream.read_u8().await?);
            stream.read_exact(&mut octets[..length]).await?;
            parse_host(&octets[..length])?
        }
        _ => return Err(HandshakeError::Rejected(Reply::AddressTypeNotSupported)),
    };
    let port = stream.read_u16().await?;
    if command == CONNECT {
        Ok(ConnectRequest { host, port })
    } else {
        Err(HandshakeError::Rejected(Reply::CommandNotSupported))
    }
}

/// Some clients send an IP address as a domain name.
fn parse_host(octets: &[u8]) -> Result<Host, HandshakeError> {
    let printable = |text: &&str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
    let text = std::str::from_utf8(octets).ok().filter(printable);
    let text = text.ok_or(HandshakeError::Rejected(Reply::HostUnreachable))?;
    let address: Result<IpAddr, _> = text.trim_start_matches('[').trim_end_matches(']').parse();
    Ok(address.map_or_else(|_| Host::Name(text.to_owned()), |ip| Host::Address(ip.to_canonical())))
}

/// Sends the reply. `bound`: local address of the outgoing connection.
async fn send_reply(stream: &mut (impl AsyncWrite + Unpin), code: Reply, bound: SocketAddr) -> io::Result<()> {
    let mut bytes = vec![VERSION, code as u8, 0];
    match bound.ip() {
        IpAddr::V4(ip) => {
            bytes.push(IPV4);
            bytes.extend(ip.octets());
        }
        IpAddr::V6(ip) => {
            bytes.push(IPV6);
            bytes.extend(ip.octets());
        }
    }
    bytes.extend(bound.port().to_be_bytes());
    stream.write_all(&bytes).await
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BIND: u8 = 2;
    const UDP_ASSOCIATE: u8 = 3;

    /// The result for a client that sends `bytes`, and what the client receives.
    fn read(bytes: &[u8]) -> (Result<ConnectRequest, HandshakeError>, Vec<u8>) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let (mut client, mut server) = tokio::io::duplex(4096);
            client.write_all(bytes).await.unwrap();
            client.shutdown().await.unwrap();
            let request = read_request(&mut server).await;
            drop(server);
            let mut sent = Vec::new();
            client.read_to_end(&mut sent).await.unwrap();
            (request, sent)
        })
    }

    fn request(command: u8, address: &[u8]) -> Vec<u8> {
        [&[5, 1, 0, 5, command, 0][..], address, &80_u16.to_be_bytes()].concat()
    }

    #[test]
    fn names_and_addresses_of_both_families_are_parsed() {
        let named = [&[3, 11][..], b"orders.mesh"].concat();
        let cases: [(&[u8], Host); 4] = [
            (&named, Host::Name("orders.mesh".to_owned())),
            (&[1, 10, 0, 0, 1], Host::Address("10.0.0.1".parse().unwrap())),
            (&[4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], Host::Address("::1".parse().unwrap())),
            (
                &[3, 9, b'1', b'2', b'7', b'.', b'0', b'.', b'0', b'.', b'1'],
                Host::Address("127.0.0.1".parse().unwrap()),
            ),
        ];
        for (address, host) in cases {
            let (request, sent) = read(&request(CONNECT, address));
            assert_eq!(request.unwrap(), ConnectRequest { host, port: 80 });
            assert_eq!(sent, [5, 0], "no authentication");
        }
    }

    #[test]
    fn unsupported_request_gets_matching_reply_code() {
        for (bytes, code) in [
            (request(BIND, &[1, 10, 0, 0, 1]), Reply::CommandNotSupported),
            (request(UDP_ASSOCIATE, &[1, 0, 0, 0, 0]), Reply::CommandNotSupported),
            (request(9, &[1, 10, 0, 0, 1]), Reply::CommandNotSupported),
            (request(CONNECT, &[2, 0, 0]), Reply::AddressTypeNotSupported),
            (request(CONNECT, &[3, 0]), Reply::HostUnreachable),
            (request(CONNECT, &[3, 1, b'\n']), Reply::HostUnreachable),
        ] {
            let (request, _) = read(&bytes);
            assert!(matches!(request, Err(HandshakeError::Rejected(found)) if found == code), "{bytes:?}: {request:?}");
        }
    }

    #[test]
    fn client_without_no_authentication_method_is_refused() {
        let (request, sent) = read(&[5, 1, 2]);
        assert!(matches!(request, Err(HandshakeError::Malformed)));
        assert_eq!(sent, [5, 0xff]);
        assert!(matches!(read(&[4, 1, 0, 80]).0, Err(HandshakeError::Malformed)), "SOCKS4");
        assert!(matches!(read(b"GET / HTTP/1.1\r\n").0, Err(HandshakeError::Malformed)));
    }

    #[test]
    fn nothing_is_read_beyond_the_request() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let (mut client, mut server) = tokio::io::duplex(4096);
            client.write_all(&[&request(CONNECT, &[1, 10, 0, 0, 1])[..], b"hello"].concat()).await.unwrap();
            read_request(&mut server).await.unwrap();
            send_reply(&mut server, Reply::Succeeded, "[::1]:9".parse().unwrap()).await.unwrap();
            let mut early = [0; 5];
            server.read_exact(&mut early).await.unwrap();
            assert_eq!(&early, b"hello");
            let mut sent = [0; 2 + 22];
            client.read_exact(&mut sent).await.unwrap();
            assert_eq!(sent[2..6], [5, 0, 0, 4]);
        });
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), good in any::<bool>()) {
            let start: &[u8] = if good { &[5, 1, 0] } else { &[] };
            let _ = read(&[start, &bytes].concat());
        }
    }
}
