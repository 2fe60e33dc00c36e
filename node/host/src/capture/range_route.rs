//! The routes that lead ranges outside `127.0.0.0/8` to `lo`: programs can call them with or without a default route, and no
//! packet to them leaves the host.

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nix::ifaddrs::getifaddrs;

use super::range_filter::Redirected;
use crate::dns::VirtualIpRange;
use crate::netlink::NLM_F_CREATE;
use crate::netlink::route::{self, LoopbackRoute, RouteType};

// Routing protocol numbers. They mark a route as ours, so that it can be removed without the configuration.
const LOCAL_VIRTUAL_IPS: u8 = 0x77;
pub(super) const NODE_SOURCES: u8 = 0x78;
const UNICAST_VIRTUAL_IPS: u8 = 0x79;

/// Replaces the routes of an earlier range. A loopback range needs none.
///
/// Virtual IPs are not addresses of this host, or containers and other machines would reach its programs there while the rules
/// are missing. Only the two reserved ends of the range are, which shows the agent that its probes stay on the host.
pub(super) fn install(range: VirtualIpRange, redirected: Redirected) -> io::Result<()> {
    if range.is_loopback() {
        return remove();
    }

    // The new route comes first, so that open connections always have one.
    match redirected {
        Redirected::TcpAndUdp => {
            replace(UNICAST_VIRTUAL_IPS, [range.net()])?;
            replace(LOCAL_VIRTUAL_IPS, range.ends().map(Ipv4Net::from))
        }
        Redirected::OnlyTcp => {
            replace(LOCAL_VIRTUAL_IPS, [range.net()])?;
            replace(UNICAST_VIRTUAL_IPS, None)
        }
    }
}

/// Makes `wanted` the only routes with this protocol number.
pub(super) fn replace(protocol: u8, wanted: impl IntoIterator<Item = Ipv4Net>) -> io::Result<()> {
    let table = libc::RT_TABLE_LOCAL;
    let route_type = if protocol == UNICAST_VIRTUAL_IPS { RouteType::Unicast } else { RouteType::Local };
    let route_to =
        |destination| LoopbackRoute { route_type, destination, table, protocol, source: Some(Ipv4Addr::LOCALHOST) };

    let wanted: Vec<_> = wanted.into_iter().collect();
    let installed = route::destinations(table, protocol)?;
    for net in wanted.iter().filter(|net| !installed.contains(net)) {
        route_to(*net).change(libc::RTM_NEWROUTE, NLM_F_CREATE)?;
    }

    let mut outdated = installed.into_iter().filter(|net| !wanted.contains(net));
    outdated.try_for_each(|net| route_to(net).change(libc::RTM_DELROUTE, 0))
}

pub(super) fn remove() -> io::Result<()> {
    replace(LOCAL_VIRTUAL_IPS, None)?;
    replace(UNICAST_VIRTUAL_IPS, None)
}

/// An interface whose network the route would make unreachable.
pub fn overlapping_interface(range: VirtualIpRange) -> Option<String> {
    if range.is_loopback() { None } else { interface_in(range.net()) }
}

pub(super) fn interface_in(range: Ipv4Net) -> Option<String> {
    getifaddrs().ok()?.find_map(|interface| {
        let address = interface.address?.as_sockaddr_in()?.ip();
        let network = Ipv4Net::with_netmask(address, interface.netmask?.as_sockaddr_in()?.ip()).ok()?;

        let overlaps = network.contains(&range) || range.contains(&address);
        overlaps.then(|| format!("{} ({network})", interface.interface_name))
    })
}
