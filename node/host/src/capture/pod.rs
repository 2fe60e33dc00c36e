//! Capture in the network namespace of a Kubernetes pod or a container: its rules, and the agent's sockets there.
//!
//! Only names and addresses of the mesh are redirected, so all other traffic of a pod works without an agent. While no
//! agent listens, new connections are not refused: the client repeats its SYN until the next agent accepts it. DNS over
//! TCP is redirected whatever the name, but only while an agent listens.

mod bridge;
mod direct;
mod inbound;
mod redirects;
mod return_route;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use socket2::{SockFilter, SockRef};

pub use self::bridge::BridgeRules;
pub use self::direct::{DirectFlow, DirectMonitor, DirectReading, DirectTraffic, IpProtocol};
pub use self::inbound::{InboundRules, NodeRules};
pub use self::redirects::Redirects;
pub use self::return_route::{ReturnRoute, connect_as};
use super::range_filter::{self, Redirected};
use super::ruleset::PRIORITY;
use super::syn_filter::{self, SynFilter};
use super::table::{Fingerprint, POD};
use super::{CAPTURE_PORT, DNS_PORT, early_calls, range_route, unanswered_syns};
use crate::dns::VirtualIpRange;
use crate::loopback;
use crate::marks::{POD_QUERY_ZONE, SOCKET_MARK};

/// Offset of the name in a DNS query over UDP: after the headers of UDP and DNS.
const NAME_OFFSET: usize = 8 + 12;
/// Maximum size of the labels before the suffix, in bytes: `_PORT._tcp._instances.SERVICE.NAMESPACE`.
const MAX_PREFIX: usize = 3 * 64 + "._tcp._instances".len();
/// Maximum size of `SERVICE.NAMESPACE` in a query with a search domain, in bytes. A longer name resolves only when the client
/// tries it without a search domain.
const MAX_SEARCHED_PREFIX: usize = 2 * 64;
/// Connections that wait in the kernel, also while one agent replaces another.
const BACKLOG: i32 = 4096;

/// The rules of one pod. Call its methods on a thread in the pod's network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodRules {
    /// TCP connections to these addresses are redirected.
    pub range: VirtualIpRange,
    /// Domain of the mesh.
    pub suffix: String,
    /// Mesh names are also redirected if the search domain of this Kubernetes namespace follows them.
    pub search_namespace: Option<String>,
    /// Further names that are redirected. One without a final dot matches before any domain.
    pub aliases: BTreeSet<String>,
    /// The rules for direct connections to the pod.
    pub inbound: InboundRules,
}

impl PodRules {
    /// Redirects only mesh names and virtual IPs, and shuts no port.
    pub fn new(range: VirtualIpRange, suffix: &str) -> Self {
        let suffix = suffix.to_owned();
        Self { range, suffix, search_namespace: None, aliases: BTreeSet::new(), inbound: InboundRules::default() }
    }

    /// Replaces the rules atomically, and resets the connections that they block.
    pub fn install(&self) -> io::Result<Fingerprint> {
        self.install_with(&Redirects::default())
    }

    /// Like [`Self::install`], and also redirects cluster IPs and pod IPs.
    pub fn install_with(&self, redirects: &Redirects) -> io::Result<Fingerprint> {
        let tcp_dns = format!(
            "tcp dport 53 oifname != lo meta mark != {SOCKET_MARK} meta nfproto != @no_agent redirect to :{DNS_PORT}"
        );
        let fingerprint = self.load(&self.content(redirects, &tcp_dns, &self.inbound.admission_to_pod()))?;

        // Calls may be waiting since another program removed the rules.
        unanswered_syns::redirect(self.range.net());
        Ok(fingerprint)
    }

    /// Like [`Self::install_with`], for a container. DNS over TCP is not redirected, because the agent cannot relay it from inside.
    pub(super) fn install_in_container(&self, redirects: &Redirects) -> io::Result<Fingerprint> {
        let content = self.content(redirects, "", &self.inbound.admission_to_container());
        let fingerprint = self.load(&format!("{}{content}", early_calls::CHAIN))?;

        // A container on an internal network has no default route.
        let has_route = loopback::source_address((self.range.address_at(1), DNS_PORT).into()).is_some();
        if !has_route {
            range_route::install(self.range, Redirected::TcpAndUdp)?;
        }
        Ok(fingerprint)
    }

    fn load(&self, content: &str) -> io::Result<Fingerprint> {
        let fingerprint = POD.replace(content)?;
        if let Err(error) = range_filter::install(self.range, Redirected::TcpAndUdp) {
            tracing::warn!(%error, "cannot add a tc filter: without its rules, a pod's calls may reach its own programs");
        }
        if let Err(error) = self.inbound.reset_blocked() {
            tracing::warn!(%error, "cannot reset the direct connections of a protected pod: its server may keep them");
        }
        Ok(fingerprint)
    }

    /// Ends the capture, but keeps open connections in both directions. The kernel translates their packets only while a
    /// NAT chain exists and some rule needs connection tracking.
    pub fn retire(&self) -> io::Result<()> {
        let content = format!(
            "
  chain redirects {{ type nat hook output priority {PRIORITY}; policy accept; }}
  chain refusals {{
    type filter hook output priority 0; policy accept;
    ct original ip daddr {range} tcp flags & rst == 0 reject with tcp reset
  }}
  {responses}",
            responses = return_route::chain(),
            range = self.range,
        );
        POD.replace(&content).map(drop)
    }

    /// Removes the rules and routes, if there are any. The filter of the range stays until the pod ends, because its programs may
    /// still have virtual IPs.
    pub fn remove() -> io::Result<()> {
        range_route::remove()?;
        POD.remove()?;
        ReturnRoute::remove()
    }

    /// Returns the sets and chains of the pod's table, in the syntax of nft(8).
    ///
    /// `tcp_dns` is the rule that redirects DNS over TCP, and is empty for a container. `admission` has the rules that accept
    /// the agent's connections from the node, and in a pod also those of the kubelet.
    ///
    /// UDP queries for the mesh get a conntrack zone of their own. Otherwise their redirect would apply to all later queries
    /// of the same socket. Rewriting the port instead is not possible: the kernel forbids that in a user namespace.
    ///
    /// If no agent listens, the kernel resets a redirected DNS connection. The rules drop that reset, and suspend the
    /// redirect for three seconds. Connection tracking has seen the reset and forgotten the connection, so the client's next
    /// SYN reaches the real server.
    fn content(&self, redirects: &Redirects, tcp_dns: &str, admission: &str) -> String {
        // A rule compares bytes at a fixed offset, so each possible length of the labels before the suffix needs a rule. The
        // shortest label takes two bytes: its length and one character.
        let mut names = name_rules(&format!("{}.", self.suffix), 2..=MAX_PREFIX);
        if let Some(namespace) = &self.search_namespace {
            // No final dot, because the cluster's domain follows `svc` in the query.
            names += &name_rules(&format!("{}.{namespace}.svc", self.suffix), 2..=MAX_SEARCHED_PREFIX);
        }
        names.extend(self.aliases.iter().map(|alias| name_rules(alias, 0..=0)));

        // The chains, in the order in which an outgoing packet passes them:
        // - `output` sends UDP queries to `names`, which puts those for the mesh into their zone. It also drops the reset
        //   from a closed capture port (flags RST and ACK, sequence number 0), so that the client repeats its SYN.
        // - `redirects` sends connections to virtual IPs, and queries in that zone, to the agent's ports.
        // - `refusals` drops the reset from a closed DNS port, and adds the address family to `no_agent`, which suspends
        //   `tcp_dns`. It rejects UDP to virtual IPs, and connections to unready cluster IPs.
        //
        // For incoming packets, `input` accepts loopback traffic, responses and whatever `admission` allows. The rest goes
        // to `direct`, which counts it and rejects it at protected ports.
        format!(
            "
  set no_agent {{ type nf_proto; flags dynamic,timeout; timeout 3s; size 16; }}
  {direct_sets}
  {address_sets}
  {syn_filter}
  chain names {{
{names}  }}
  chain output {{
    type filter hook output priority -300; policy accept;
    udp dport 53 jump names
    oifname lo tcp sport {CAPTURE_PORT} tcp flags == rst | ack tcp sequence 0 drop
  }}
  chain redirects {{
    type nat hook output priority {PRIORITY}; policy accept;
    ip daddr {range} meta l4proto tcp redirect to :{CAPTURE_PORT}
    udp dport 53 ct original zone {POD_QUERY_ZONE} redirect to :{DNS_PORT}
    {tcp_dns}
    {redirection}
  }}
  chain refusals {{
    type filter hook output priority 0; policy accept;
    tcp sport {DNS_PORT} tcp flags == rst | ack tcp sequence 0 ct status dnat update @no_agent {{ meta nfproto }} drop
    ip daddr {range} meta l4proto udp reject
    {refusal}
  }}
  {responses}
  chain direct {{
    {counting}
    {rejections}
  }}
  chain input {{
    type filter hook input priority 200; policy accept;
    iifname lo accept
    ct direction reply accept
    {admission}
    jump direct
  }}",
            range = self.range,
            responses = return_route::chain(),
            syn_filter = syn_filter::rules(self.range, &format!("ip saddr 127.0.0.1 udp sport {DNS_PORT}")),
            address_sets = redirects.sets(),
            redirection = redirects::redirection(),
            refusal = redirects::refusal(),
            direct_sets = direct::sets(),
            counting = direct::counting(&self.inbound),
            rejections = self.inbound.rejections(),
        )
    }
}

/// Redirects the queries whose name has these labels after a prefix with one of these lengths, in bytes.
fn name_rules(labels: &str, prefixes: RangeInclusive<usize>) -> String {
    prefixes.fold(String::new(), |mut rules, prefix| {
        let matches = name_match(labels, prefix);
        let _ = writeln!(rules, "    {matches}ct original zone set {POD_QUERY_ZONE} accept");
        rules
    })
}

/// Matches a query over UDP whose name has these labels after `prefix` bytes.
pub(super) fn name_match(labels: &str, prefix: usize) -> String {
    bytes_at(NAME_OFFSET + prefix, &wire_name(labels))
}

/// Labels as in a DNS message (RFC 1035, section 3.1). A final dot ends the name.
fn wire_name(domain: &str) -> Vec<u8> {
    let label = |label: &str| [&[u8::try_from(label.len()).unwrap_or(0)], label.as_bytes()].concat();
    domain.split('.').flat_map(label).collect()
}

/// Matches bytes after the start of the UDP header, letters in either case.
fn bytes_at(offset: usize, bytes: &[u8]) -> String {
    bytes.chunks(8).zip((offset..).step_by(8)).fold(String::new(), |mut matches, (chunk, offset)| {
        let (mask, value) = chunk.iter().fold((0_u64, 0_u64), |(mask, value), byte| {
            // The mask 0xdf clears the bit in which upper and lower case differ.
            let bits = if byte.is_ascii_alphabetic() { 0xdf } else { 0xff };
            (mask << 8 | u64::from(bits), value << 8 | u64::from(byte & bits))
        });
        let _ = write!(matches, "@th,{},{} & {mask:#x} == {value:#x} ", offset * 8, chunk.len() * 8);
        matches
    })
}

/// The sockets that [`PodRules`] redirect to.
#[derive(Debug)]
pub struct PodSockets {
    /// Accepts connections to virtual IPs.
    pub capture: TcpListener,
    /// Receive DNS queries: over IPv4, and over IPv6 if the pod has it.
    pub dns: Vec<UdpSocket>,
}

impl PodSockets {
    /// Binds the capture port and the DNS port on loopback. Call it on a thread in the pod's network namespace.
    pub fn bind() -> io::Result<Self> {
        let capture = TcpListener::bind((Ipv4Addr::LOCALHOST, CAPTURE_PORT))?;
        SockRef::from(&capture).listen(BACKLOG)?;
        capture.set_nonblocking(true)?;
        loopback::serve_this_host(&capture, Ipv4Addr::LOCALHOST.into());

        let mut dns = vec![UdpSocket::bind((Ipv4Addr::LOCALHOST, DNS_PORT))?];
        dns.extend(UdpSocket::bind((Ipv6Addr::LOCALHOST, DNS_PORT)));
        Ok(Self { capture, dns })
    }

    /// The file descriptors, to pass them to the next agent.
    pub fn fds(&self) -> Vec<BorrowedFd<'_>> {
        [self.capture.as_fd()].into_iter().chain(self.dns.iter().map(AsFd::as_fd)).collect()
    }

    /// The sockets of [`PodSockets::fds`].
    pub fn from_fds(fds: impl IntoIterator<Item = OwnedFd>) -> Option<Self> {
        let mut fds = fds.into_iter();
        Some(Self { capture: fds.next()?.into(), dns: fds.map(Into::into).collect() })
    }

    /// Returns the pod's SYN filter. The filter sends from the DNS socket, so it also works for an agent that may not enter
    /// the network namespace.
    pub fn syn_filter(&self, range: VirtualIpRange) -> io::Result<SynFilter> {
        let socket = self.dns.first().ok_or(io::ErrorKind::NotFound)?.try_clone()?;
        Ok(SynFilter { range, socket, has_pod_ips: true })
    }

    /// Resets the connections that wait for an agent.
    pub fn reset_waiting(&self) {
        for (stream, _) in (0..BACKLOG).map_while(|_| self.capture.accept().ok()) {
            let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
        }
    }

    /// Drops the first packet of new connections, or accepts it again. Closing a socket would reset those that wait in
    /// its backlog.
    pub fn set_paused(&self, is_paused: bool) -> io::Result<()> {
        const LOAD_BYTE: u16 = 0x30; // BPF_LD | BPF_B | BPF_ABS
        const JUMP_IF_SET: u16 = 0x45; // BPF_JMP | BPF_JSET | BPF_K
        const RETURN: u16 = 0x06; // BPF_RET | BPF_K
        const FLAGS: u32 = 13;
        const SYN: u32 = 0x02;

        let socket = SockRef::from(&self.capture);
        if !is_paused {
            return socket.detach_filter();
        }
        // Loads the TCP flags, drops the packet if SYN is set (returns 0), and otherwise keeps all of it.
        socket.attach_filter(&[
            SockFilter::new(LOAD_BYTE, 0, 0, FLAGS),
            SockFilter::new(JUMP_IF_SET, 0, 1, SYN),
            SockFilter::new(RETURN, 0, 0, 0),
            SockFilter::new(RETURN, 0, 0, u32::MAX),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffix_matches_in_either_case_and_only_at_the_end_of_a_name() {
        assert_eq!(bytes_at(22, &wire_name("mesh.")), "@th,176,48 & 0xffdfdfdfdfff == 0x44d45534800 ");
    }

    #[test]
    fn long_suffix_is_matched_in_parts() {
        let matches = bytes_at(22, &wire_name("mesh.a-1."));
        assert_eq!(matches, "@th,176,64 & 0xffdfdfdfdfffdfff == 0x44d45534803412d @th,240,16 & 0xffff == 0x3100 ");
    }
}
