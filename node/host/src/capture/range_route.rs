//! The route that makes virtual IPs outside `127.0.0.0/8` behave like loopback addresses: programs can bind and call them, with
//! or without a default route, and no packet to them leaves the host.

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nix::ifaddrs::getifaddrs;

use crate::dns::VirtualIpRange;
use crate::netlink::NLM_F_CREATE;
use crate::netlink::route::{self, LocalRoute};

/// Marks the route as ours, so that it can be removed without the configuration.
const PROTOCOL: u8 = 0x77;

/// Replaces the route of an earlier range. A loopback range needs none.
pub(super) fn install(range: VirtualIpRange) -> io::Result<()> {
    let wanted = (!range.is_loopback()).then(|| range.net());
    let installed = route::destinations(libc::RT_TABLE_LOCAL, PROTOCOL)?;

    if let Some(net) = wanted.filter(|net| !installed.contains(net)) {
        route_to(net).change(libc::RTM_NEWROUTE, NLM_F_CREATE)?;
    }

    let mut outdated = installed.into_iter().filter(|net| Some(*net) != wanted);
    outdated.try_for_each(|net| route_to(net).change(libc::RTM_DELROUTE, 0))
}

pub(super) fn remove() -> io::Result<()> {
    install(VirtualIpRange::default())
}

/// An interface whose network the route would make unreachable.
pub fn overlapping_interface(range: VirtualIpRange) -> Option<String> {
    if range.is_loopback() {
        return None;
    }

    getifaddrs().ok()?.find_map(|interface| {
        let address = interface.address?.as_sockaddr_in()?.ip();
        let network = Ipv4Net::with_netmask(address, interface.netmask?.as_sockaddr_in()?.ip()).ok()?;

        let overlaps = network.contains(&range.net()) || range.net().contains(&address);
        overlaps.then(|| format!("{} ({network})", interface.interface_name))
    })
}

const fn route_to(destination: Ipv4Net) -> LocalRoute {
    LocalRoute { destination, table: libc::RT_TABLE_LOCAL, protocol: PROTOCOL, source: Some(Ipv4Addr::LOCALHOST) }
}
