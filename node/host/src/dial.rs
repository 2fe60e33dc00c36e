//! Outgoing connections of the node that must not be redirected back to it.
//!
//! These connections carry a mark that the rules of `starling capture install` exclude. If the node may not set it, its user must be
//! excluded (`--agent-user`); otherwise [`is_own_connection`] detects redirected connections.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpSocket, TcpStream};

use crate::marks::{AGENT_TTL, SOCKET_MARK};
use crate::netns::Netns;

/// Connect timeout for hosts outside the mesh: Linux needs this long after three lost SYN packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Delay before the next address of a host is tried (RFC 8305, section 8).
const CONNECT_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Keep-alive settings: a dead peer is detected after two minutes, and idle connections survive in firewalls.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_mins(1)).with_interval(Duration::from_secs(10)).with_retries(6);

/// Seconds after which the kernel forgets an idle redirected connection (`nf_conntrack_tcp_timeout_established`); later
/// packets are lost. 0 if unknown.
static REDIRECT_TIMEOUT: AtomicU32 = AtomicU32::new(0);
/// Maximum keep-alive interval in seconds, the default of Linux.
const MAX_KEEPALIVE_INTERVAL: u32 = 7200;
const REDIRECT_TIMEOUT_FILE: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";

/// Local ports of open connections without a mark.
static UNMARKED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// An outgoing connection of the node.
#[derive(Debug)]
pub struct OutgoingConnection {
    /// The connection.
    pub stream: TcpStream,
    _unmarked: Option<Unmarked>,
}

/// An entry in [`UNMARKED`].
#[derive(Debug)]
struct Unmarked(u16);

impl Drop for Unmarked {
    fn drop(&mut self) {
        UNMARKED.lock().remove(&self.0);
    }
}

/// Connects to an address outside the mesh, from the given network namespace or the node's own.
///
/// # Errors
/// Errors of the system; `TimedOut` after 15 s.
pub async fn connect_external(address: SocketAddr, within: Option<&Arc<Netns>>) -> io::Result<OutgoingConnection> {
    let socket = match within {
        Some(netns) => netns.run_async(move || open(address)).await??,
        None => open(address)?,
    };
    let unmarked = if within.is_none() && needs_mark(address) && socket.mark().is_ok_and(|mark| mark != SOCKET_MARK) {
        Some(own_port(&socket, address)?)
    } else {
        None
    };

    let connecting = TcpSocket::from_std_stream(socket.into()).connect(address);
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| io::ErrorKind::TimedOut)??;
    let _ = stream.set_nodelay(true);
    keep_alive(&stream, address.ip());
    Ok(OutgoingConnection { stream, _unmarked: unmarked })
}

/// Connects to a local application, a resolver or a collector.
pub async fn connect_local(address: SocketAddr) -> io::Result<TcpStream> {
    connect_from(None, address).await
}

/// Like [`connect_local`], from this address of the host.
pub async fn connect_from(source: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = open(address)?;
    if address.is_ipv4() && !address.ip().is_loopback() {
        socket.set_ttl_v4(AGENT_TTL)?;
    }
    if let Some(source) = source {
        // Leaves the choice of the port to `connect`, which can reuse it for other destinations and after TIME_WAIT.
        let _ = setsockopt(&socket, IpBindAddressNoPort, &true);
        let unusable = |error: io::Error| io::Error::new(error.kind(), format!("source_address {source}: {error}"));
        socket.bind(&SocketAddr::new(source, 0).into()).map_err(unusable)?;
    }

    let stream = TcpSocket::from_std_stream(socket.into()).connect(address).await?;
    keep_alive(&stream, address.ip());
    Ok(stream)
}

/// Enables keep-alive for a peer on another host.
pub fn keep_alive(stream: &TcpStream, peer: IpAddr) {
    let is_here = peer.is_loopback() || stream.local_addr().is_ok_and(|local| local.ip() == peer);
    if !is_here {
        // The connection also works without keep-alive.
        let _ = SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE);
    }
}

/// Reads the idle timeout of redirected connections; call it regularly.
pub fn read_redirect_timeout() {
    let seconds = std::fs::read_to_string(REDIRECT_TIMEOUT_FILE).ok().and_then(|text| text.trim().parse().ok());
    REDIRECT_TIMEOUT.store(seconds.unwrap_or(0), Ordering::Relaxed);
}

/// Enables keep-alive on a redirected connection, so that the kernel does not forget it.
pub fn enable_redirect_keepalive(stream: &TcpStream) {
    let seconds = REDIRECT_TIMEOUT.load(Ordering::Relaxed);
    if seconds == 0 {
        return;
    }
    // A probe may be a second late.
    let time = Duration::from_secs((seconds / 3).clamp(1, MAX_KEEPALIVE_INTERVAL).into());
    let keepalive = TcpKeepalive::new().with_time(time).with_interval(time);
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

/// [`connect_local`] by host name.
///
/// # Errors
/// The error of the last address.
pub async fn connect_local_by_name(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses: Vec<_> = tokio::net::lookup_host((host, port)).await?.collect();
    connect_first(&addresses, connect_local).await
}

/// Connects to the first of a host's addresses that accepts. The next one is tried when the last one has failed, or after
/// 250 ms, while the others continue (RFC 8305).
///
/// # Errors
/// The last error, if all addresses fail.
pub async fn connect_first<T, F>(addresses: &[SocketAddr], connect: impl Fn(SocketAddr) -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut failure = io::Error::from(io::ErrorKind::NotFound);
    let mut untried = alternate_families(addresses).into_iter();
    let mut attempts = FuturesUnordered::new();

    loop {
        if let Some(address) = untried.next() {
            attempts.push(connect(address));
        }
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = tokio::time::sleep(CONNECT_ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}

/// The addresses in an order that alternates between IPv6 and IPv4 (RFC 8305, section 4).
fn alternate_families(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_first_family = |address: &&SocketAddr| address.is_ipv6() == addresses[0].is_ipv6();
    let (first, second): (Vec<_>, Vec<_>) = addresses.iter().partition(is_first_family);
    let mut families = [first.into_iter(), second.into_iter()];
    let longest = families[0].len().max(families[1].len());
    (0..longest).flat_map(|_| families.each_mut().map(Iterator::next)).flatten().copied().collect()
}

/// Whether this is a connection of the node itself that was redirected back to it.
pub fn is_own_connection(peer: SocketAddr) -> bool {
    UNMARKED.lock().contains(&peer.port())
}

/// A TCP socket that the capture of selected traffic exempts.
pub(crate) fn open(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    if needs_mark(address) {
        // Requires privileges.
        let _ = socket.set_mark(SOCKET_MARK);
    }
    Ok(socket)
}

/// Loopback is never captured, except virtual IPs, which the node does not dial.
fn needs_mark(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

/// Binds a port and records it before the first packet is sent.
fn own_port(socket: &Socket, address: SocketAddr) -> io::Result<Unmarked> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    socket.bind(&SocketAddr::new(any, 0).into())?;
    let port = socket.local_addr()?.as_socket().map_or(0, |local| local.port());
    UNMARKED.lock().insert(port);
    Ok(Unmarked(port))
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn address_families_alternate() {
        let all = addresses(&["[::1]:1", "[::1]:2", "[::1]:3", "1.1.1.1:1"]);
        assert_eq!(alternate_families(&all), addresses(&["[::1]:1", "1.1.1.1:1", "[::1]:2", "[::1]:3"]));
        assert_eq!(alternate_families(&[]), []);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_address_delays_a_connection_by_one_interval() {
        let all = addresses(&["192.0.2.1:1", "192.0.2.2:1", "192.0.2.3:1"]);
        // The first one never responds, the second one refuses.
        let connect = |address: SocketAddr| async move {
            match address.ip().to_string().as_str() {
                "192.0.2.1" => std::future::pending().await,
                "192.0.2.2" => Err(io::ErrorKind::ConnectionRefused.into()),
                _ => Ok(address),
            }
        };
        let started = Instant::now();
        assert_eq!(connect_first(&all, connect).await.unwrap(), all[2]);
        assert_eq!(started.elapsed(), CONNECT_ATTEMPT_DELAY);
        let refused = connect_first(&all[1..2], connect).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(connect_first(&[], connect).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
