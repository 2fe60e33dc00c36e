//! Lets the agent connect to a pod from the address of the calling pod (decision 76).
//!
//! The connection begins inside the pod. The server's responses are addressed to the caller and would leave the pod, so a
//! packet mark selects a routing table that delivers them locally.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use nix::errno::Errno;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use socket2::{Domain, Type};
use tokio::net::{TcpSocket, TcpStream};

use crate::dial;
use crate::marks::RETURN_MARK;
use crate::netlink::{AF_INET, LOOPBACK_INDEX, NLM_F_CREATE, change_route, encode_attribute};
use crate::netns::Netns;

// `linux/rtnetlink.h` and `linux/fib_rules.h`.
const NLM_F_EXCL: u16 = 0x200;
const FR_ACT_TO_TBL: u8 = 1;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;

/// The routing rule and the route of one pod. Call its methods on a thread in the pod's network namespace.
#[derive(Debug)]
pub struct ReturnRoute;

impl ReturnRoute {
    /// Adds the missing parts. Returns true if there were none.
    pub fn install() -> io::Result<bool> {
        let mut was_complete = true;
        for (kind, body) in [(libc::RTM_NEWROUTE, route()), (libc::RTM_NEWRULE, rule())] {
            match change_route(kind, NLM_F_CREATE | NLM_F_EXCL, &body) {
                Ok(()) => was_complete = false,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(was_complete)
    }

    pub(super) fn remove() -> io::Result<()> {
        for (kind, body) in [(libc::RTM_DELRULE, rule()), (libc::RTM_DELROUTE, route())] {
            let Err(error) = change_route(kind, 0, &body) else { continue };
            match error.raw_os_error().map(Errno::from_raw) {
                // The last two come from a kernel without policy routing.
                Some(Errno::ENOENT | Errno::ESRCH | Errno::EOPNOTSUPP | Errno::EAFNOSUPPORT) => {}
                _ => return Err(error),
            }
        }
        Ok(())
    }
}

/// Connects to a server in `pod` so that it sees `caller` as its peer. The pod needs its rules and its [`ReturnRoute`].
pub async fn connect_as(pod: &Netns, caller: Ipv4Addr, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = pod.socket(Domain::IPV4, Type::STREAM.nonblocking())?;
    socket.set_mark(RETURN_MARK.into())?;
    socket.set_ip_transparent_v4(true)?;
    setsockopt(&socket, IpBindAddressNoPort, &true)?;
    socket.bind(&SocketAddr::from((caller, 0)).into())?;

    let stream = TcpSocket::from_std_stream(socket.into()).connect(server).await?;
    // The mark ends with the entry of connection tracking.
    dial::enable_redirect_keepalive(&stream);
    Ok(stream)
}

/// Copies the mark of the agent's socket to the responses. A direct connection of the caller may use the same ports, and must
/// not get the mark: the agent's attempt times out, and the next one has another port.
pub(super) fn chain() -> String {
    format!(
        "chain responses {{
    type route hook output priority -150; policy accept;
    meta mark {RETURN_MARK} oifname lo ct state new ct mark set {RETURN_MARK}
    ct mark {RETURN_MARK} meta mark set {RETURN_MARK}
  }}"
    )
}

/// `ip route add local default dev lo table RETURN_MARK`
fn route() -> Vec<u8> {
    let mut body =
        vec![AF_INET, 0, 0, 0, RETURN_MARK, libc::RTPROT_STATIC, libc::RT_SCOPE_HOST, libc::RTN_LOCAL, 0, 0, 0, 0];
    body.extend(encode_attribute(libc::RTA_OIF, &LOOPBACK_INDEX.to_ne_bytes()));
    body
}

/// `ip rule add fwmark RETURN_MARK priority RETURN_MARK table RETURN_MARK`
fn rule() -> Vec<u8> {
    let mut body = vec![AF_INET, 0, 0, 0, RETURN_MARK, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];
    for kind in [FRA_PRIORITY, FRA_FWMARK] {
        body.extend(encode_attribute(kind, &u32::from(RETURN_MARK).to_ne_bytes()));
    }
    body
}
