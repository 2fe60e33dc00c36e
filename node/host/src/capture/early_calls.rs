//! Lets a container call the mesh before it is captured (decision 85). Its first packets are dropped instead of rejected, so TCP
//! repeats them, and by then the container has its rules.

use std::io;

use nix::sys::socket::SockProtocol;

use super::table::OPTIONAL;
use crate::dns::VirtualIpRange;
use crate::netlink::{AF_INET, Message, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Socket, attribute};

// `linux/netfilter/nfnetlink_conntrack.h` and `nf_conntrack_common.h`.
const CT_GET: u16 = 0x0101;
const CT_DELETE: u16 = 0x0102;
const HEADER: [u8; 4] = [AF_INET, 0, 0, 0];
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_STATUS: u16 = 3;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_DST_NAT: u32 = 1 << 5;
const TCP: u8 = 6;

/// A chain that drops the SYNs of a connection for five seconds, and then returns.
pub(super) const CHAIN: &str = "
  set early_seen { type ipv4_addr . inet_service; flags dynamic,timeout; timeout 30s; size 4096; }
  set early_waiting { type ipv4_addr . inet_service; flags dynamic,timeout; timeout 5s; size 4096; }
  chain early {
    tcp flags & (syn | ack) != syn return
    ip saddr . tcp sport != @early_seen update @early_seen { ip saddr . tcp sport } update @early_waiting { ip saddr . tcp sport }
    ip saddr . tcp sport @early_waiting drop
  }";

/// For a host: delays the rejection of calls from a bridge to virtual IPs.
pub(super) fn script(range: VirtualIpRange) -> String {
    format!(
        "table {OPTIONAL} {{ {CHAIN}
  chain early_calls {{
    type filter hook prerouting priority -151; policy accept;
    ip daddr {range} meta iifkind \"bridge\" meta l4proto tcp jump early
  }}
}}"
    )
}

/// Deletes the conntrack entries of this network namespace whose SYN has no response yet, so that new redirects apply to
/// them. The kernel translates only new connections.
pub(super) fn forget_unanswered() -> io::Result<()> {
    let unanswered = |body: &[u8]| {
        let entry = body.get(HEADER.len()..)?;
        let tuple = attribute(entry, CTA_TUPLE_ORIG)?;
        let protocol = attribute(attribute(tuple, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)?;
        let status = u32::from_be_bytes(*attribute(entry, CTA_STATUS)?.first_chunk()?);
        (protocol == [TCP] && status & (IPS_SEEN_REPLY | IPS_DST_NAT) == 0).then(|| tuple.to_vec())
    };

    let mut socket = Socket::open(SockProtocol::NetlinkNetFilter)?;
    for tuple in socket.query(Message::new(CT_GET, NLM_F_DUMP, HEADER), unanswered)? {
        // The connection may have ended meanwhile.
        let _ =
            socket.execute(&[Message::new(CT_DELETE, NLM_F_ACK, HEADER).with(CTA_TUPLE_ORIG | NLA_F_NESTED, &tuple)]);
    }
    Ok(())
}
