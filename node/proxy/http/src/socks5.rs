//! The server side of the SOCKS5 handshake (RFC 1928): `CONNECT` without authentication.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use starling_proto::ErrorCode;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::Failure;

const VERSION: u8 = 5;
const NO_AUTHENTICATION: u8 = 0;
const NO_METHOD: u8 = 0xff;
const CONNECT: u8 = 1;
const IPV4: u8 = 1;
const DOMAIN_NAME: u8 = 3;
const IPV6: u8 = 4;

impl Reply {
    /// Reply code for a failure in the mesh.
    pub fn of_failure(failure: &Failure) -> Self {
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
    pub fn of_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Self::ConnectionRefused,
            io::ErrorKind::NetworkUnreachable | io::ErrorKind::NetworkDown => Self::NetworkUnreachable,
            io::ErrorKind::HostUnreachable | io::ErrorKind::TimedOut => Self::HostUnreachable,
            io::ErrorKind::PermissionDenied => Self::NotAllowed,
            _ => Self::Failed,
        }
    }
}

/// The destination of a `CONNECT` command.
#[derive(Debug, PartialEq, Eq)]
pub struct ConnectRequest {
    /// Not yet resolved.
    pub host: Host,
    /// TCP port.
    pub port: u16,
}

/// A host as the client names it.
#[derive(Debug, PartialEq, Eq)]
pub enum Host {
    /// Printable ASCII, and never an IP address.
    Name(String),
    /// An IPv4-mapped address is converted to IPv4.
    Address(IpAddr),
}

/// Reply codes (section 6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// The tunnel is open.
    Succeeded = 0,
    /// General failure.
    Failed = 1,
    /// Forbidden by this node or the remote one.
    NotAllowed = 2,
    /// There is no route.
    NetworkUnreachable = 3,
    /// Includes unknown names and timeouts.
    HostUnreachable = 4,
    /// Nothing listens on the port.
    ConnectionRefused = 5,
    /// Includes BIND and UDP ASSOCIATE.
    CommandNotSupported = 7,
    /// Neither an IP address nor a domain name.
    AddressTypeNotSupported = 8,
}

/// Why there is no request.
#[derive(Debug)]
pub enum HandshakeError {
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
pub async fn read_request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<ConnectRequest, HandshakeError> {
    if stream.read_u8().await? != VERSION {
        return Err(HandshakeError::Malformed);
    }

    // Negotiate the authentication method.
    let mut methods = [0; 255];
    let count = usize::from(stream.read_u8().await?);
    stream.read_exact(&mut methods[..count]).await?;
    if !methods[..count].contains(&NO_AUTHENTICATION) {
        stream.write_all(&[VERSION, NO_METHOD]).await?;
        return Err(HandshakeError::Malformed);
    }
    stream.write_all(&[VERSION, NO_AUTHENTICATION]).await?;

    // Read the request.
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
pub async fn send_reply(stream: &mut (impl AsyncWrite + Unpin), code: Reply, bound: SocketAddr) -> io::Result<()> {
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
