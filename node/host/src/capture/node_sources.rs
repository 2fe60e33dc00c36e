//! The addresses of `source_address = "per-node"`, and the route that lets an unprivileged agent bind them (decision 76).

use std::io;
use std::net::{Ipv4Addr, UdpSocket};

use ipnet::Ipv4Net;

use super::range_route;
use super::table::NODE_SOURCES;
use crate::netlink::route;
use crate::stable_hash;

/// Reserved addresses (RFC 1112, section 4). Users' grants name this range.
pub const RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(247, 0, 0, 0), 8);
/// The source of health checks. No node has it, so a program that blocks it still serves all callers.
pub const OF_AGENT: Ipv4Addr = Ipv4Addr::new(247, 0, 0, 1);
/// All of the range except its first address, its last one and [`OF_AGENT`].
const NODE_ADDRESSES: u32 = (1 << 24) - 3;
/// Unused UDP port, to test whether the rules are installed.
const PROBE_PORT: u16 = 1;

/// The address of the node with this name.
pub fn of_node(name: &str) -> Ipv4Addr {
    Ipv4Addr::from_bits(OF_AGENT.to_bits() + 1 + stable_hash::of(name.bytes()) % NODE_ADDRESSES)
}

/// Whether the addresses can be used. Needs no privilege.
pub fn is_installed() -> bool {
    route::destinations(libc::RT_TABLE_LOCAL, range_route::NODE_SOURCES).is_ok_and(|routed| routed.contains(&RANGE))
}

/// Whether the route has outlived the rules that keep other machines from using it. Needs no privilege.
pub fn is_unguarded() -> bool {
    // Fails without a route, and with the rules. Listing the routes would take long on a router.
    let probe = UdpSocket::bind((OF_AGENT, 0)).and_then(|socket| socket.send_to(&[], (OF_AGENT, PROBE_PORT)));
    probe.is_ok() && is_installed()
}

/// Routes the range to this host. Idempotent.
pub fn install() -> io::Result<()> {
    if let Some(interface) = range_route::interface_in(RANGE) {
        return Err(io::Error::other(format!("{RANGE} overlaps the network of {interface}")));
    }

    // The rules come first: without them, other machines could use the route. Replies pass, because an engine may forward a
    // published port to its container.
    NODE_SOURCES.replace(&format!(
        "chain prerouting {{
  type filter hook prerouting priority -150;
  ip daddr {RANGE} iifname != \"lo\" ct direction reply accept
  ip daddr {RANGE} iifname != \"lo\" drop
  ip saddr {RANGE} iifname != \"lo\" drop
}}
chain probe {{
  type filter hook output priority 0;
  ip daddr {OF_AGENT} udp dport {PROBE_PORT} drop
}}"
    ))?;
    range_route::replace(range_route::NODE_SOURCES, Some(RANGE))
}

/// Undoes [`install`], which cuts the connections from these addresses.
pub fn remove() -> io::Result<()> {
    range_route::replace(range_route::NODE_SOURCES, None)?;
    NODE_SOURCES.remove()
}
