//! Redirected connections: the ports that they lead to, their original destination, and a probe of the redirect.
//!
//! Only root and programs with `CAP_NET_BIND_SERVICE` can listen on ports below 1024. So while the agent is stopped, no
//! other user can take its traffic. An agent that may not use them either receives traffic at its configured ports while
//! it is registered (see [`super::registration`]).

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::AsFd;
use std::pin::pin;
use std::time::Duration;
use std::{fs, io};

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::{Ip6tOriginalDst, OriginalDst};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::dns::VirtualIpRange;
use crate::loopback::is_own_address;

/// Port for captured connections over TCP. IANA assigns it to nobody.
pub const CAPTURE_PORT: u16 = 16;
/// Port for DNS over UDP and TCP. IANA assigns it to nobody.
pub const DNS_PORT: u16 = 14;

/// The first port that every user may listen on, by default.
const FIRST_UNPRIVILEGED: u16 = 1024;
const FIRST_UNPRIVILEGED_FILE: &str = "/proc/sys/net/ipv4/ip_unprivileged_port_start";

/// A port that only the redirect uses (port 1 was tcpmux, RFC 1078).
const PROBE_PORT: u16 = 1;
const GREETING: &[u8; 16] = b"starling capture";
/// A probe fails after this many intervals. They are counted, so that a stall of the agent, which also responds to the probe, does not
/// use up the time.
const PROBE_INTERVALS: u32 = 20;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// The port that traffic is redirected to: the configured one if it is reserved itself, else `reserved`.
pub const fn reserved_port(configured: u16, reserved: u16) -> u16 {
    if configured < FIRST_UNPRIVILEGED { configured } else { reserved }
}

/// Whether every user of this network namespace may listen on the reserved ports. Containers often allow that.
pub(super) fn reserved_ports_are_open_to_all() -> bool {
    let first = fs::read_to_string(FIRST_UNPRIVILEGED_FILE).ok().and_then(|text| text.trim().parse::<u16>().ok());
    first.is_some_and(|first| first <= CAPTURE_PORT)
}

/// Original destination of a redirected connection (`SO_ORIGINAL_DST`, from connection tracking).
///
/// Accepts any TCP socket. For a connection that was not redirected, returns `NotFound` or its local address: compare
/// the result with the virtual IP range.
pub fn original_destination(stream: &impl AsFd) -> io::Result<SocketAddr> {
    let fd = stream.as_fd();
    match getsockopt(&fd, OriginalDst) {
        Ok(address) => {
            let ip = Ipv4Addr::from_bits(u32::from_be(address.sin_addr.s_addr));
            Ok(SocketAddrV4::new(ip, u16::from_be(address.sin_port)).into())
        }
        Err(error) => match getsockopt(&fd, Ip6tOriginalDst) {
            Ok(address) => {
                let ip = Ipv6Addr::from(address.sin6_addr.s6_addr);
                Ok(SocketAddrV6::new(ip, u16::from_be(address.sin6_port), 0, address.sin6_scope_id).into())
            }
            // If both lookups fail, the IPv4 error is returned.
            Err(_) => Err(error.into()),
        },
    }
}

/// Whether connections to virtual IPs reach a node. Listing nftables requires privileges, so the node connects to the
/// reserved [`VirtualIpRange::probe_address`], and the receiver must respond with [`answer_probe`].
///
/// False if the redirect is missing, or no node responds within a second.
pub async fn redirect_works(range: VirtualIpRange) -> bool {
    is_greeted_at((range.probe_address(), PROBE_PORT).into()).await
}

/// Whether the installed rules are for this range. The rules for another range may redirect the same probe address.
pub async fn redirect_covers(range: VirtualIpRange) -> bool {
    for address in range.ends() {
        // Without a route to the range, the probe would leave the host.
        if !is_own_address(address.into()) || !is_greeted_at((address, PROBE_PORT).into()).await {
            return false;
        }
    }
    true
}

async fn is_greeted_at(address: SocketAddr) -> bool {
    let greeted = async {
        let mut stream = TcpStream::connect(address).await?;
        let mut greeting = [0; GREETING.len()];
        stream.read_exact(&mut greeting).await?;
        io::Result::Ok(greeting == *GREETING)
    };

    let mut greeted = pin!(greeted);
    for _ in 0..PROBE_INTERVALS {
        if let Ok(result) = tokio::time::timeout(PROBE_INTERVAL, &mut greeted).await {
            return matches!(result, Ok(true));
        }
    }
    false
}

/// Whether this is the original destination of a connection from [`redirect_works`] or [`redirect_covers`].
pub fn is_probe(range: VirtualIpRange, destination: SocketAddrV4) -> bool {
    *destination.ip() == range.probe_address()
        || (destination.port() == PROBE_PORT && range.ends().contains(destination.ip()))
}

/// Responds to a connection for which [`is_probe`] is true.
pub async fn answer_probe(mut stream: TcpStream) -> io::Result<()> {
    stream.write_all(GREETING).await?;
    stream.shutdown().await
}

/// Whether a rule has dropped a packet. The sender sees that as an error.
pub(super) fn was_dropped(sent: &io::Result<usize>) -> bool {
    matches!(sent, Err(error) if error.kind() == io::ErrorKind::PermissionDenied)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn probe_outlasts_a_stall_of_the_thread_that_responds_to_it() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        // While a blocking task runs, the clock does not skip ahead of the sockets.
        let (_running, ended) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || ended.recv());

        let probe = is_greeted_at(listener.local_addr().unwrap());
        let agent = async {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::time::advance(Duration::from_secs(5)).await;
            tokio::task::yield_now().await;
            answer_probe(stream).await.unwrap();
        };

        assert!(tokio::join!(probe, agent).0);
    }

    #[tokio::test(start_paused = true)]
    async fn probe_of_a_silent_listener_fails_after_a_second() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let started = tokio::time::Instant::now();

        assert!(!is_greeted_at(listener.local_addr().unwrap()).await);
        assert_eq!(started.elapsed().as_secs(), 1);
    }

    #[test]
    fn every_user_may_take_a_configured_port_but_not_the_one_that_traffic_leads_to() {
        assert_eq!(reserved_port(4150, CAPTURE_PORT), 16);
        assert_eq!(reserved_port(53, DNS_PORT), 53);
    }
}
