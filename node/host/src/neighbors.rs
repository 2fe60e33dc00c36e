//! The kernel's table of the hosts on a link (ARP and NDP).

use std::fs;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;

/// The neighbor table for one address of this host.
#[derive(Debug)]
pub struct NeighborTable {
    /// Addresses in this subnet need an entry.
    pub subnet: IpNet,
    /// Maximum number of entries.
    pub size: usize,
    /// The sysctl that sets the size.
    pub setting: &'static str,
}

impl NeighborTable {
    /// `None` if no interface has the address, or the size is hidden, as in a container.
    pub fn of(address: IpAddr) -> Option<Self> {
        let interface = getifaddrs().ok()?.find(|interface| ip(interface.address.as_ref()) == Some(address))?;
        let subnet = IpNet::with_netmask(address, ip(interface.netmask.as_ref())?).ok()?.trunc();

        let setting =
            if address.is_ipv4() { "net.ipv4.neigh.default.gc_thresh3" } else { "net.ipv6.neigh.default.gc_thresh3" };
        let size = fs::read_to_string(format!("/proc/sys/{}", setting.replace('.', "/"))).ok()?.trim().parse().ok()?;
        (!address.is_loopback()).then_some(Self { subnet, size, setting })
    }
}

fn ip(address: Option<&SockaddrStorage>) -> Option<IpAddr> {
    let address = address?;
    address.as_sockaddr_in().map(|v4| v4.ip().into()).or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
}
