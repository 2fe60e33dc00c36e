//! Rules that the agent configures without privileges: its ports, if it may not use reserved ones, DNS servers whose
//! queries it receives, and UDP sockets of services.
//!
//! nftables adds an element to a set when a packet passes (`update @set`). The agent sends such packets, and the rules
//! drop them, so none leaves the host. Elements expire some seconds after the agent stops; traffic then takes its
//! normal path.
//!
//! The rules recognize the agent's packets by their TTL and their user. The *reserved* ports are below 1024, and the
//! *configured* ports are those of `capture.listen` and `dns.listen`.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::AsFd;

use socket2::SockRef;

use super::redirect::was_dropped;
use super::table::{OPTIONAL, OPTIONAL_IPV6, Table};
use super::{CaptureConfig, redirect, syn_filter};
use crate::dns::VirtualIpRange;
use crate::loopback;
use crate::marks::{AGENT_ZONE, CONFIGURED_PORT_ZONE, REGISTRATION_TTL, RESERVED_PORT_ZONE, SYN_FILTER_TTL};

/// UDP port (discard, RFC 863) of a packet that registers its destination as a redirected DNS server.
const REGISTER: u16 = 9;
/// UDP port of a packet that ends this registration.
const WITHDRAW: u16 = 10;
/// UDP port (unassigned) of a packet that redirects TCP connections to the registered DNS servers.
const EXPECT_TCP: u16 = 4;
/// Payload of a packet that ends the redirect of a UDP service.
const WITHDRAWAL: [u8; 1] = [0];
/// Unused port, to test whether UDP services can be registered.
const PROBE: u16 = 1;

/// Opcode of a standard query (RFC 1035, section 4.1.1). Updates and notifications are not redirected.
const QUERY: &str = "@th,81,4 0";

/// Words of nft(8) that differ between IPv4 and IPv6.
struct Family {
    name: &'static str,
    address: &'static str,
    ttl: &'static str,
    icmp: &'static str,
    /// Packets to this address register the agent's ports.
    own: IpAddr,
}

/// nftables script that creates the sets and rules in the existing table.
///
/// Datagrams to services and their responses are rewritten without connection tracking. Connection tracking would forget a
/// flow after half a minute without a datagram, and would keep sending an active flow to the port of an agent that has ended.
pub(super) fn script(config: &CaptureConfig) -> String {
    let range = config.range;
    let listen = config.listen.port();
    let dns = config.dns.port();
    let family =
        Family { name: "ip", address: "ipv4_addr", ttl: "ttl", icmp: "icmp", own: range.probe_address().into() };
    let addresses =
        if range.is_loopback() { range.to_string() } else { format!("{{ {range}, {} }}", range.probe_address()) };

    format!(
        "table {OPTIONAL} {{
  {nameservers}
}}
table {OPTIONAL} {{
  map datagrams {{ type ipv4_addr . inet_service : inet_service; flags dynamic,timeout; timeout 15s; size 1024; }}
  map addresses {{ type inet_service : ipv4_addr; flags dynamic,timeout; timeout 15s; size 1024; }}
  map ports {{ type inet_service : inet_service; flags dynamic,timeout; timeout 15s; size 1024; }}
  chain registrations {{
    ip daddr {range} udp length 9 delete @datagrams {{ ip daddr . udp dport : udp sport }} drop
    ip daddr {addresses} update @datagrams {{ ip daddr . udp dport : udp sport }} update @addresses {{ udp sport : ip daddr }} update @ports {{ udp sport : udp dport }} drop
  }}
  chain datagrams {{
    type filter hook output priority -299; policy accept;
    ip daddr {range} ip ttl != {REGISTRATION_TTL} udp dport set ip daddr . udp dport map @datagrams ip daddr set 127.0.0.1 notrack
    ip ttl != {REGISTRATION_TTL} accept
    {agents} accept
    ip saddr 127.0.0.1 ip saddr set udp sport map @addresses udp sport set udp sport map @ports notrack
  }}
  chain configured-ports {{
    type nat hook output priority {priority}; policy accept;
    ip daddr {server} udp dport 53 meta protocol @unprivileged redirect to :{dns}
    ip daddr {server} tcp dport 53 meta protocol @unprivileged redirect to :{dns}
    ip daddr {addresses} meta l4proto tcp meta protocol @unprivileged redirect to :{listen}
  }}
}}
",
        priority = super::ruleset::PRIORITY - 1,
        nameservers = of_family(&family, config),
        agents = of_others(config),
        server = range.dns_address()
    )
}

/// Like [`script`], for DNS servers with an IPv6 address.
pub(super) fn script_of_ipv6(config: &CaptureConfig) -> String {
    let family =
        Family { name: "ip6", address: "ipv6_addr", ttl: "hoplimit", icmp: "icmpv6", own: Ipv6Addr::LOCALHOST.into() };
    format!("table {OPTIONAL_IPV6} {{ {}\n}}", of_family(&family, config))
}

/// nftables script with the rules for [`syn_filter::SynFilter::open`].
pub(super) fn syn_filter(config: &CaptureConfig) -> String {
    let from_agent = format!("ip daddr {} ip ttl {SYN_FILTER_TTL} meta skuid {}", config.range, agent_users(config));
    format!("table {OPTIONAL} {{ {}\n}}", syn_filter::rules(config.range, &from_agent))
}

/// nftables script that tracks DNS queries in a separate zone for each place that they can go to.
///
/// The kernel applies NAT rules only to the first packet of a flow, and each query renews the flow. In another zone, the
/// next query of a long-lived socket starts a new flow, so it follows the agent as that starts and stops. Nor can a program
/// bypass the agent by reusing the source port of one of the agent's queries.
pub(super) fn zones(config: &CaptureConfig) -> String {
    format!(
        "{}insert rule {OPTIONAL} registrations ip daddr {} udp dport 53 meta protocol @unprivileged ct original zone set {CONFIGURED_PORT_ZONE}",
        zones_of_family(OPTIONAL, "ip", "ttl"),
        config.range.dns_address(),
    )
}

/// Like [`zones`], for IPv6.
pub(super) fn zones_of_ipv6() -> String {
    zones_of_family(OPTIONAL_IPV6, "ip6", "hoplimit")
}

fn zones_of_family(table: Table, name: &str, ttl: &str) -> String {
    let queries = format!("insert rule {table} registrations udp dport 53");
    let redirected = format!("{queries} {name} {ttl} != {REGISTRATION_TTL} {name} daddr @nameservers {QUERY}");

    format!(
        "{queries} {name} {ttl} {REGISTRATION_TTL} ct original zone set {AGENT_ZONE}
{redirected} meta protocol != @unprivileged ct original zone set {RESERVED_PORT_ZONE}
{redirected} meta protocol @unprivileged ct original zone set {CONFIGURED_PORT_ZONE}
"
    )
}

/// Returns the sets and chains that redirect DNS queries of one address family.
///
/// The set `unprivileged` has an element while an agent is registered that may not use reserved ports. The element is also
/// there for the first seconds after the installation, so that such an agent loses no connection.
///
/// `responses` needs connection tracking. A query that finds the agent's port closed ends the registration at once, so that
/// the resolver's next attempt reaches the server. Without [`zones`], a flow stays redirected after the registration has
/// ended, so other users may never respond to one.
fn of_family(Family { name, address, ttl, icmp, own }: &Family, config: &CaptureConfig) -> String {
    let listen = config.listen.port();
    let dns = config.dns.port();
    let reserved = config.reserved_dns();
    let agents = of_others(config);
    let guard = guard(config, &agents);

    format!(
        "
  set unprivileged {{ type ether_type; flags dynamic,timeout; timeout 3s; size 2; elements = {{ {name} }}; }}
  set nameservers {{ type {address}; flags dynamic,timeout; timeout 3s; size 64; }}
  set truncated {{ type ether_type; flags dynamic,timeout; timeout 2s; size 16; }}
  chain registrations {{
    type filter hook output priority -300; policy accept;
    {guard}
    {name} {ttl} != {REGISTRATION_TTL} accept
    {agents} accept
    {name} daddr {own} udp dport {listen} update @unprivileged {{ meta protocol }} drop
    {name} daddr {localhost} udp dport {EXPECT_TCP} update @truncated {{ meta protocol }} drop
    udp dport {REGISTER} update @nameservers {{ {name} daddr }} drop
    udp dport {WITHDRAW} delete @nameservers {{ {name} daddr }} drop
  }}
  chain registered {{
    type nat hook output priority {priority}; policy accept;
    {name} {ttl} {REGISTRATION_TTL} return
    {name} daddr @nameservers udp dport 53 {QUERY} meta protocol @unprivileged redirect to :{dns}
    {name} daddr @nameservers udp dport 53 {QUERY} redirect to :{reserved}
    {name} daddr @nameservers tcp dport 53 meta protocol @truncated meta protocol @unprivileged redirect to :{dns}
    {name} daddr @nameservers tcp dport 53 meta protocol @truncated redirect to :{reserved}
  }}
  chain responses {{
    type filter hook output priority 0; policy accept;
    {icmp} type destination-unreachable ct direction reply ct status dnat ct protocol udp ct original proto-dst 53 delete @nameservers {{ ct original {name} daddr }}
    udp sport {{ {dns}, {reserved} }} ct direction reply ct status dnat ct original proto-dst 53 {agents} drop
  }}",
        priority = super::ruleset::PRIORITY,
        localhost = localhost(own.is_ipv4()),
    )
}

/// Matches programs of users who do not run the agent.
fn of_others(config: &CaptureConfig) -> String {
    format!("meta skuid != {}", agent_users(config))
}

fn agent_users(config: &CaptureConfig) -> String {
    let users: BTreeSet<u32> =
        [0].into_iter().chain(config.agents.iter().chain(&config.selection.agent_users).copied()).collect();
    let users: Vec<String> = users.iter().map(ToString::to_string).collect();
    format!("{{ {} }}", users.join(", "))
}

/// Returns rules that drop other users' packets from the ports that traffic is redirected to. `others` matches those users.
///
/// So only the agent can respond, even in the seconds between its exit and the expiry of its registration.
fn guard(config: &CaptureConfig, others: &str) -> String {
    let ports = |dns: u16, listen: u16, condition: &str| {
        format!(
            "udp sport {dns} {condition}{others} drop
    tcp sport {{ {dns}, {listen} }} tcp flags & (syn | ack) == syn | ack {condition}{others} drop"
        )
    };
    let configured = ports(config.dns.port(), config.listen.port(), "meta protocol @unprivileged ");
    if redirect::reserved_ports_are_open_to_all() {
        let reserved = ports(config.reserved_dns(), config.reserved_listen(), "");
        return format!("{configured}\n    {reserved}");
    }
    configured
}

/// Marks the packets of a socket as the agent's own.
pub fn mark_as_agent(socket: &impl AsFd) -> io::Result<()> {
    let socket = SockRef::from(socket);
    let ttl = u32::from(REGISTRATION_TTL);
    let is_ipv4 = socket.local_addr()?.is_ipv4();
    if is_ipv4 { socket.set_ttl_v4(ttl) } else { socket.set_unicast_hops_v6(ttl) }
}

/// Redirects TCP connections to the registered DNS servers for the next two seconds. A lasting redirect would break updates
/// and zone transfers.
pub(crate) fn expect_tcp_query(is_ipv4: bool) {
    let address = localhost(is_ipv4);
    let _dropped = UdpSocket::bind((address, 0)).and_then(|socket| {
        mark_as_agent(&socket)?;
        socket.send_to(&[], (address, EXPECT_TCP))
    });
}

fn localhost(is_ipv4: bool) -> IpAddr {
    if is_ipv4 { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() }
}

/// Registers with the rules of this network namespace.
#[derive(Debug)]
pub struct Registrar {
    range: VirtualIpRange,
    ipv4: UdpSocket,
    /// `None` on a host without IPv6.
    ipv6: Option<UdpSocket>,
}

impl Registrar {
    /// # Errors
    /// If no socket can be created.
    pub fn open(range: VirtualIpRange) -> io::Result<Self> {
        let open = |any: IpAddr| {
            let socket = UdpSocket::bind((any, 0))?;
            mark_as_agent(&socket)?;
            socket.set_nonblocking(true)?;
            io::Result::Ok(socket)
        };
        Ok(Self { range, ipv4: open(Ipv4Addr::UNSPECIFIED.into())?, ipv6: open(Ipv6Addr::UNSPECIFIED.into()).ok() })
    }

    /// Whether the rules for DNS servers are installed. Without them, further registrations would leave the host.
    pub fn takes_nameservers(&self) -> bool {
        was_dropped(&self.ipv4.send_to(&[], (self.range.probe_address(), REGISTER)))
    }

    /// Whether the rules for UDP services are installed.
    pub fn takes_datagrams(&self) -> bool {
        was_dropped(&self.ipv4.send_to(&[], (self.range.probe_address(), PROBE)))
    }

    /// Redirects traffic to the configured ports for the next three seconds, instead of the reserved ones. `listen`: port
    /// for captured connections.
    pub fn use_configured_ports(&self, listen: u16) {
        // The packets do not leave the host.
        let _dropped = self.ipv4.send_to(&[], (self.range.probe_address(), listen));
        let _dropped = self.ipv6.as_ref().map(|socket| socket.send_to(&[], (Ipv6Addr::LOCALHOST, listen)));
    }

    /// With `stands_in`, redirects queries for this DNS server to the agent for the next three seconds. Otherwise ends that
    /// redirect.
    pub fn set_nameserver(&self, mut server: SocketAddr, stands_in: bool) {
        server.set_port(if stands_in { REGISTER } else { WITHDRAW });
        let socket = if server.is_ipv4() { Some(&self.ipv4) } else { self.ipv6.as_ref() };
        // The packet is dropped, or the server is unreachable anyway.
        let _dropped = socket.map(|socket| socket.send_to(&[], server));
    }
}

/// A socket for the datagrams of a service. Does not use the service's port.
pub fn datagram_socket() -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    loopback::serve_this_host(&socket, Ipv4Addr::LOCALHOST.into());
    mark_as_agent(&socket)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Redirects datagrams for `service` to this socket for the next 15 seconds. False if the rules are missing.
pub fn register_datagrams(socket: &UdpSocket, service: SocketAddrV4) -> bool {
    was_dropped(&socket.send_to(&[], service))
}

/// Ends the redirect of datagrams for `service`, also that of a previous agent process: a registration does not replace
/// its port.
pub fn withdraw_datagrams(socket: &UdpSocket, service: SocketAddrV4) {
    // Without rules, a program of this host might get the packet.
    if register_datagrams(socket, service) {
        let _dropped = socket.send_to(&WITHDRAWAL, service);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_users_who_run_the_agent_may_register() {
        let mut config = CaptureConfig::default();
        assert!(script(&config).contains("meta skuid != { 0 } accept"));
        config.selection.agent_users = [4711].into();
        config.agents = [1000].into();
        for script in [script(&config), script_of_ipv6(&config)] {
            assert!(script.contains("meta skuid != { 0, 1000, 4711 } accept"), "{script}");
        }
    }

    #[test]
    fn registration_fails_without_rules() {
        // No host has rules for this range.
        let registrar = Registrar::open(VirtualIpRange::try_new("127.99.0.0/16".parse().unwrap()).unwrap()).unwrap();
        assert!(!registrar.takes_nameservers() && !registrar.takes_datagrams());
        let socket = datagram_socket().unwrap();
        assert!(!register_datagrams(&socket, "127.99.3.4:5353".parse().unwrap()));
    }
}
