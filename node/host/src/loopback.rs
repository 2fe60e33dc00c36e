//! Listening on this host: its addresses, loopback sockets that serve its programs only, and hints if binding fails.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Once;

use socket2::SockRef;

const LOOPBACK: &[u8] = b"lo";

/// Port of the discard protocol (RFC 863).
const DISCARD: u16 = 9;

static REFUSED: Once = Once::new();

/// Lets a socket at an IPv4 loopback address receive packets of this host only; others are unchanged.
///
/// With `route_localnet`, which kube-proxy and Docker set, packets of neighbours and containers reach such addresses.
/// The kernel never accepts them for `::1`. Before Linux 5.7 this needs `CAP_NET_RAW`.
pub fn serve_this_host(socket: &impl AsFd, address: IpAddr) {
    if matches!(address.to_canonical(), IpAddr::V4(ip) if ip.is_loopback()) {
        bind_to_loopback(socket);
    }
}

/// Like [`serve_this_host`], for a socket at any address, such as a virtual IP.
pub fn bind_to_loopback(socket: &impl AsFd) {
    let socket = SockRef::from(socket);
    // A socket of the previous agent process is bound already, which only a privileged process may change.
    let is_bound = || socket.device().is_ok_and(|device| device.as_deref() == Some(LOOPBACK));
    if let Err(error) = socket.bind_device(Some(LOOPBACK))
        && !is_bound()
    {
        REFUSED.call_once(|| {
            tracing::warn!(%error, "if route_localnet is set, other hosts can reach the loopback addresses of this agent");
        });
    }
}

/// Lets a socket bind an address that the host does not have at present, such as that of a container bridge.
pub fn allow_missing_address(socket: &impl AsFd, address: IpAddr) -> io::Result<()> {
    let socket = SockRef::from(socket);
    if address.is_ipv4() { socket.set_freebind_v4(true) } else { socket.set_freebind_v6(true) }
}

/// Whether this is an address of this host. False if that is unknown.
pub fn is_own_address(ip: IpAddr) -> bool {
    has_address(ip).unwrap_or(false)
}

/// Whether this host has the address; `true` if unknown.
pub fn may_have_address(ip: IpAddr) -> bool {
    has_address(ip).unwrap_or(true)
}

/// Whether this host has the address. Also correct where programs may bind any address (`ip_nonlocal_bind`, which
/// keepalived needs).
///
/// # Errors
/// If no socket can be created.
fn has_address(ip: IpAddr) -> io::Result<bool> {
    if matches!(ip, IpAddr::V4(ip) if ip.is_loopback()) {
        return Ok(true);
    }

    let socket = match UdpSocket::bind((ip, 0)) {
        Ok(socket) => socket,
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => return Ok(false),
        Err(error) => return Err(error),
    };
    if ip.is_unspecified() {
        return Ok(true);
    }

    // Connecting sends no packet. For IPv4, the kernel refuses a source address of another host; for IPv6, it selects the
    // destination as the source if this host has it (RFC 6724, section 5, rule 1).
    if ip.is_ipv4() {
        return Ok(socket.connect((ip, DISCARD)).is_ok());
    }
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
    Ok(socket.connect((ip, DISCARD)).is_ok() && socket.local_addr()?.ip() == ip)
}

/// The address from which this host reaches `target`. Connecting a UDP socket sends no packet; the kernel only selects a route.
pub fn source_address(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether `address` belongs to this host. The kernel reaches such an address from that same address.
pub fn is_on_this_host(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback() || source_address(address) == Some(address.ip())
}

/// The source addresses of this host's default routes, IPv4 first. Each is looked up when the iterator reaches it.
pub fn default_route_addresses() -> impl Iterator<Item = IpAddr> {
    // Addresses of AS112 (RFC 7535), which are globally reachable: unlike documentation addresses, no host discards them.
    let beyond: [IpAddr; 2] = [[192, 31, 196, 1].into(), [0x2001, 4, 0x112, 0, 0, 0, 0, 1].into()];
    beyond.into_iter().filter_map(|ip| source_address((ip, DISCARD).into()))
}

/// Hint for an address that cannot be bound.
pub fn listen_hint(address: SocketAddr, error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied if address.port() < 1024 => {
            "ports below 1024 need the capability CAP_NET_BIND_SERVICE: AmbientCapabilities= of the systemd unit gives it, or \
             `setcap cap_net_bind_service=+ep` to the program"
        }
        io::ErrorKind::AddrNotAvailable => "write an address of this host",
        _ => "choose another address, or stop the program that has it",
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_sockets_at_ipv4_loopback_addresses_are_bound_to_the_interface() {
        for (address, device) in [("127.0.0.1", Some(LOOPBACK)), ("127.7.7.7", Some(LOOPBACK)), ("0.0.0.0", None)] {
            let listener = TcpListener::bind((address, 0)).unwrap();
            // The second call is that of the next agent process.
            for _ in 0..2 {
                serve_this_host(&listener, listener.local_addr().unwrap().ip());
            }
            assert_eq!(SockRef::from(&listener).device().unwrap().as_deref(), device, "{address}");
            if device.is_some() {
                TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            }
        }
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        serve_this_host(&socket, socket.local_addr().unwrap().ip());
        socket.send_to(b"x", socket.local_addr().unwrap()).unwrap();
        assert_eq!(socket.recv(&mut [0; 2]).unwrap(), 1);
    }

    #[test]
    fn only_addresses_of_this_host_are_its_own() {
        for own in ["127.0.0.1", "127.77.3.4", "0.0.0.0"] {
            assert!(has_address(own.parse().unwrap()).unwrap(), "{own}");
        }
        // For documentation (RFC 5737): no host has it.
        assert!(!has_address("192.0.2.1".parse().unwrap()).unwrap());
    }

    #[test]
    fn privileged_port_needs_a_capability() {
        let hint = |port: u16, kind: io::ErrorKind| listen_hint(SocketAddr::from(([0; 4], port)), &kind.into());
        assert!(hint(443, io::ErrorKind::PermissionDenied).contains("CAP_NET_BIND_SERVICE"));
        assert!(hint(443, io::ErrorKind::AddrInUse).contains("stop the program"));
        assert!(hint(8443, io::ErrorKind::AddrNotAvailable).contains("address of this host"));
    }

    mod needs_ipv6 {
        use super::*;

        #[test]
        #[ignore = "needs IPv6"]
        fn only_ipv6_addresses_of_this_host_are_its_own() {
            for own in ["::1", "::"] {
                assert!(has_address(own.parse().unwrap()).unwrap(), "{own}");
            }
            // For documentation (RFC 3849): no host has it.
            assert!(!has_address("2001:db8::1".parse().unwrap()).unwrap());
        }
    }
}
