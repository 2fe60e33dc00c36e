//! Lets the agent connect to a pod from the address of the calling pod (decision 76).
//!
//! The connection begins inside the pod. The server's responses are addressed to the caller and would leave the pod, so a
//! packet mark selects a routing table that delivers them locally.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;
use nix::errno::Errno;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use socket2::{Domain, Type};
use tokio::net::{TcpSocket, TcpStream};

use crate::dial;
use crate::marks::RETURN_MARK;
use crate::netlink::route::{LoopbackRoute, MarkRule, RouteType};
use crate::netlink::{NLM_F_CREATE, NLM_F_EXCL};
use crate::netns::Netns;

const RULE: MarkRule = MarkRule { mark: RETURN_MARK, priority: RETURN_MARK, table: RETURN_MARK };
const ROUTE: LoopbackRoute = LoopbackRoute {
    route_type: RouteType::Local,
    destination: Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0),
    table: RULE.table,
    protocol: libc::RTPROT_STATIC,
    source: None,
};

/// The routing rule and the route of one pod. Call its methods on a thread in the pod's network namespace.
#[derive(Debug)]
pub struct ReturnRoute;

impl ReturnRoute {
    /// Adds the route and the rule if they are missing. Returns true if both existed already.
    pub fn install() -> io::Result<bool> {
        let existed = |added: io::Result<()>| match added {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(true),
            added => added.map(|()| false),
        };

        let had_route = existed(ROUTE.change(libc::RTM_NEWROUTE, NLM_F_CREATE | NLM_F_EXCL))?;
        let had_rule = existed(RULE.change(libc::RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL))?;
        Ok(had_route && had_rule)
    }

    pub(super) fn remove() -> io::Result<()> {
        for deleted in [RULE.change(libc::RTM_DELRULE, 0), ROUTE.change(libc::RTM_DELROUTE, 0)] {
            let Err(error) = deleted else { continue };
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
    // Keep-alives preserve the conntrack entry, which holds the mark for the responses.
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
