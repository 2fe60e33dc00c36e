//! Messages of `NETLINK_SOCK_DIAG` (`linux/netlink.h`, `linux/inet_diag.h`), in the machine's byte order except for
//! ports and addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::{Receiver, SocketOwner, Transport, Tuple};
use crate::netlink::{AF_INET, LOOPBACK_INDEX, Message, NLM_F_ACK, NLM_F_DUMP, attribute, u32_at};

/// Size of `inet_diag_req_v2`.
const REQUEST: usize = 56;
/// Size of `inet_diag_msg`; attributes follow.
const SOCKET: usize = 72;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;
const AF_INET6: u8 = 10;
const TCP_ESTABLISHED: u8 = 1;
/// State of a UDP socket without a peer.
const TCP_CLOSE: u8 = 7;
const TCP_LISTEN: u8 = 10;
const ANY_INTERFACE: u32 = 0;
const INET_DIAG_CGROUP_ID: u16 = 21;

/// Request for the socket of this connection; `None` if its ends have different address families.
pub(super) fn request(tuple: Tuple, transport: Transport) -> Option<Message> {
    let family = match (tuple.local, tuple.remote) {
        (SocketAddr::V4(_), SocketAddr::V4(_)) => AF_INET,
        (SocketAddr::V6(_), SocketAddr::V6(_)) => AF_INET6,
        _ => return None,
    };
    // For UDP, the kernel expects the ends in the other order (`udp_dump_one` in `net/ipv4/udp_diag.c`). It finds
    // sockets that are bound to `lo` only with its index.
    let (protocol, ends, interface) = match transport {
        Transport::Tcp => (IPPROTO_TCP, [tuple.local, tuple.remote], ANY_INTERFACE),
        Transport::Udp => (IPPROTO_UDP, [tuple.remote, tuple.local], LOOPBACK_INDEX),
    };
    Some(encode(0, [family, protocol], u32::MAX, ends, interface))
}

/// Requests for all sockets that receive without a peer: TCP listeners, or unconnected UDP sockets. The kernel then skips
/// its table of connections.
pub(super) fn receiver_requests(transport: Transport) -> [Message; 2] {
    match transport {
        Transport::Tcp => dump_requests(IPPROTO_TCP, TCP_LISTEN),
        Transport::Udp => dump_requests(IPPROTO_UDP, TCP_CLOSE),
    }
}

/// Requests for all established TCP connections.
pub(super) fn connection_requests() -> [Message; 2] {
    dump_requests(IPPROTO_TCP, TCP_ESTABLISHED)
}

fn dump_requests(protocol: u8, state: u8) -> [Message; 2] {
    let any = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0);
    [AF_INET, AF_INET6].map(|family| encode(NLM_F_DUMP, [family, protocol], 1 << state, [any, any], ANY_INTERFACE))
}

/// Request to close a listed TCP socket. It repeats the socket's cookie: without one, the kernel would close the listener if the
/// connection has ended.
pub(super) fn destroy_request(listed: &[u8]) -> Option<Message> {
    let mut body = vec![*listed.first()?, IPPROTO_TCP, 0, 0];
    body.extend(u32::MAX.to_ne_bytes());
    body.extend(listed.get(4..52)?);
    Some(Message::new(SOCK_DESTROY, NLM_F_ACK, body))
}

/// `kind`: address family and protocol. `states`: one bit for each.
fn encode(flags: u16, kind: [u8; 2], states: u32, ends: [SocketAddr; 2], interface: u32) -> Message {
    let mut bytes = Vec::with_capacity(REQUEST);
    // No extensions.
    bytes.extend(kind);
    bytes.extend([0; 2]);
    bytes.extend(states.to_ne_bytes());
    bytes.extend(ends.iter().flat_map(|end| end.port().to_be_bytes()));
    bytes.extend(ends.iter().flat_map(|end| sixteen(end.ip())));
    bytes.extend(interface.to_ne_bytes());
    // Any socket (INET_DIAG_NOCOOKIE).
    bytes.extend([0xff; 8]);
    Message::new(SOCK_DIAG_BY_FAMILY, flags, bytes)
}

fn sixteen(ip: IpAddr) -> [u8; 16] {
    let mut bytes = [0; 16];
    match ip {
        IpAddr::V4(ip) => bytes[..4].copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => bytes = ip.octets(),
    }
    bytes
}

pub(super) fn receiver(body: &[u8]) -> Option<Receiver> {
    Some(Receiver { address: address(body, 4, 8)?, inode: u32_at(body, 68)?.into() })
}

pub(super) fn connection(body: &[u8]) -> Option<Tuple> {
    Some(Tuple::new(address(body, 4, 8)?, address(body, 6, 24)?))
}

fn address(body: &[u8], port_at: usize, ip_at: usize) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*body.get(port_at..)?.first_chunk()?);
    let ip: IpAddr = match *body.first()? {
        AF_INET => Ipv4Addr::from(*body.get(ip_at..)?.first_chunk::<4>()?).into(),
        AF_INET6 => Ipv6Addr::from(*body.get(ip_at..)?.first_chunk::<16>()?).into(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

/// `None` if the kernel has returned another socket than that of `tuple`.
pub(super) fn owner(body: &[u8], tuple: Tuple, transport: Transport) -> io::Result<Option<SocketOwner>> {
    let (Some(state), Some(remote), Some(uid), Some(inode)) =
        (body.get(1), body.get(6..8), u32_at(body, 64), u32_at(body, 68))
    else {
        return Err(io::ErrorKind::InvalidData.into());
    };

    let is_connected = remote == tuple.remote.port().to_be_bytes();
    let is_match = match transport {
        // Without a matching connection, the kernel returns the listener on that port.
        Transport::Tcp => *state != TCP_LISTEN && is_connected,
        Transport::Udp => is_connected || remote == [0, 0],
    };
    if !is_match {
        return Ok(None);
    }

    let cgroup = attribute(body.get(SOCKET..).unwrap_or_default(), INET_DIAG_CGROUP_ID);
    let cgroup = cgroup.and_then(|value| value.first_chunk()).map(|value| u64::from_ne_bytes(*value));
    Ok(Some(SocketOwner { uid, cgroup, orphaned: inode == 0 }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tuple() -> Tuple {
        Tuple::new("127.0.0.1:40000".parse().unwrap(), "127.77.3.4:80".parse().unwrap())
    }

    fn response(state: u8, inode: u32, attributes: &[u8]) -> Vec<u8> {
        let mut body = vec![0; SOCKET];
        body[1] = state;
        body[4..6].copy_from_slice(&40_000_u16.to_be_bytes());
        body[6..8].copy_from_slice(&80_u16.to_be_bytes());
        body[64..68].copy_from_slice(&1000_u32.to_ne_bytes());
        body[68..].copy_from_slice(&inode.to_ne_bytes());
        body.extend(attributes);
        body
    }

    #[test]
    fn group_is_read_from_the_attributes() {
        let shutdown = [&5_u16.to_ne_bytes()[..], &8_u16.to_ne_bytes(), &[3, 0, 0, 0]].concat();
        let group = [&12_u16.to_ne_bytes()[..], &21_u16.to_ne_bytes(), &4711_u64.to_ne_bytes()].concat();
        let bytes = response(1, 9, &[shutdown, group].concat());
        let read = |body: &[u8]| owner(body, tuple(), Transport::Tcp).unwrap();

        let expected = SocketOwner { uid: 1000, cgroup: Some(4711), orphaned: false };
        assert_eq!(read(&bytes), Some(expected));
        assert_eq!(read(&response(5, 0, &[])), Some(SocketOwner { cgroup: None, orphaned: true, ..expected }));
        assert_eq!(read(&response(TCP_LISTEN, 9, &[])), None);
    }

    #[test]
    fn listener_has_its_address_and_inode() {
        let mut body = response(TCP_LISTEN, 9, &[]);
        body[0] = AF_INET;
        assert_eq!(receiver(&body), Some(Receiver { address: "0.0.0.0:40000".parse().unwrap(), inode: 9 }));
    }

    #[test]
    fn addresses_of_two_families_are_no_connection() {
        let mixed = Tuple { local: "127.0.0.1:1".parse().unwrap(), remote: "[::1]:2".parse().unwrap() };
        assert!(request(mixed, Transport::Tcp).is_none());
        assert!(request(tuple(), Transport::Tcp).is_some());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = owner(&bytes, tuple(), Transport::Tcp);
            let _ = receiver(&bytes);
        }

        #[test]
        fn truncated_response_is_an_error(cut in 0..SOCKET) {
            prop_assert!(owner(&response(1, 9, &[])[..cut], tuple(), Transport::Tcp).is_err());
        }
    }
}
