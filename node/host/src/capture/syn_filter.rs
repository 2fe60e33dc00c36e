//! Makes `connect()` fail at some ports of virtual IPs and pod IPs, before the redirect lets it succeed (decision 6).
//!
//! The agent fills the sets with datagrams, like those of [`super::registration`]. The destination of a datagram is the
//! element, and its length selects the set. Elements expire after three seconds.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrIn, sendmsg};

use super::redirect::was_dropped;
use crate::dns::VirtualIpRange;
use crate::marks::SYN_FILTER_TTL;

/// Index of `lo` in every network namespace.
const LOOPBACK_INDEX: i32 = 1;
const UDP_HEADER: usize = 8;
/// Unused port, to test whether the rules are installed.
const PROBE_PORT: u16 = 1;

/// The treatment of a new connection. The value is the payload length of its datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SynVerdict {
    /// The connection is redirected.
    Accept = 0,
    /// `connect()` fails at once.
    Refuse = 1,
    /// `connect()` fails if this verdict still holds when the client repeats its SYN, after a second.
    RefuseRepeated = 2,
    /// `connect()` waits.
    Drop = 3,
}

/// Sets and chains in the syntax of nft(8). `from_agent` matches the datagrams of a [`SynFilter`].
///
/// SYNs are filtered after connection tracking, or a firewall would take the reset for an invalid packet. The agent reaches a
/// pod's own address over loopback, and its probes must pass.
pub(super) fn rules(range: VirtualIpRange, from_agent: &str) -> String {
    const SET: &str = "{ type ipv4_addr . inet_service; flags dynamic,timeout; timeout 3s; size 1024; }";
    const ELEMENT: &str = "{ ip daddr . udp dport }";

    let [refuse, refuse_repeated, drop] =
        [SynVerdict::Refuse, SynVerdict::RefuseRepeated, SynVerdict::Drop].map(|verdict| UDP_HEADER + verdict as usize);
    format!(
        "
  set syn_refuse {SET}
  set syn_refuse_repeated {SET}
  set syn_drop {SET}
  set syn_seen {SET}
  chain syn_update {{
    udp length {refuse} update @syn_refuse {ELEMENT}
    udp length {refuse_repeated} update @syn_refuse_repeated {ELEMENT}
    udp length {drop} update @syn_drop {ELEMENT}
    udp length != {refuse} delete @syn_refuse {ELEMENT}
    udp length != {refuse_repeated} delete @syn_refuse_repeated {ELEMENT}
    udp length != {drop} delete @syn_drop {ELEMENT}
    drop
  }}
  chain syn_registrations {{
    type filter hook output priority -301; policy accept;
    udp length <= {drop} {from_agent} goto syn_update
  }}
  chain syn_verdicts {{
    oifname lo ip daddr != {range} accept
    ip daddr . tcp dport @syn_refuse reject with tcp reset
    ip daddr . tcp dport @syn_refuse_repeated ip daddr . tcp sport != @syn_seen update @syn_seen {{ ip daddr . tcp sport }} drop
    ip daddr . tcp dport @syn_refuse_repeated reject with tcp reset
    ip daddr . tcp dport @syn_drop drop
  }}
  chain syn_filter {{
    type filter hook output priority -150; policy accept;
    tcp flags & (syn | ack) == syn goto syn_verdicts
  }}"
    )
}

/// Sets the verdicts of one network namespace, without privileges.
#[derive(Debug)]
pub struct SynFilter {
    pub(super) range: VirtualIpRange,
    pub(super) socket: UdpSocket,
    /// The namespace's rules also accept addresses outside the range.
    pub(super) has_pod_ips: bool,
}

impl SynFilter {
    /// For the rules of `starling capture install` in the current network namespace.
    pub fn open(range: VirtualIpRange) -> io::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_ttl(SYN_FILTER_TTL.into())?;
        Ok(Self { range, socket, has_pod_ips: false })
    }

    /// Applies these verdicts for the next three seconds, if the rules are installed.
    pub fn apply(&self, verdicts: &BTreeMap<SocketAddrV4, SynVerdict>) {
        // Without rules, a local program might get the datagrams.
        let probe = SocketAddrV4::new(self.range.address_at(1), PROBE_PORT);
        if verdicts.is_empty() || !was_dropped(&self.send(probe, SynVerdict::Accept)) {
            return;
        }

        let has_address = |address: &SocketAddrV4| self.has_pod_ips || self.range.contains(*address.ip());
        for (address, verdict) in verdicts.iter().filter(|(address, _)| has_address(address)) {
            let _dropped = self.send(*address, *verdict);
        }
    }

    /// Sends the datagram that sets one verdict. It names the interface `lo`, because a container routes virtual IPs to its
    /// gateway, which a loopback socket cannot reach.
    fn send(&self, address: SocketAddrV4, verdict: SynVerdict) -> io::Result<usize> {
        let localhost = libc::in_addr { s_addr: Ipv4Addr::LOCALHOST.to_bits().to_be() };
        let route = libc::in_pktinfo { ipi_ifindex: LOOPBACK_INDEX, ipi_spec_dst: localhost, ipi_addr: localhost };
        let payload = vec![0; verdict as usize];

        Ok(sendmsg(
            self.socket.as_raw_fd(),
            &[IoSlice::new(&payload)],
            &[ControlMessage::Ipv4PacketInfo(&route)],
            MsgFlags::MSG_DONTWAIT,
            Some(&SockaddrIn::from(address)),
        )?)
    }
}
