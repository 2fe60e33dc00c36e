//! Connections that began before the rules were installed, and whose clients still repeat their SYN.

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nix::sys::socket::SockProtocol;

use crate::netlink::{AF_INET, Message, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Socket, attribute};

// `linux/netfilter/nfnetlink_conntrack.h` and `nf_conntrack_common.h`.
const CT_GET: u16 = 0x0101;
const CT_DELETE: u16 = 0x0102;
const HEADER: [u8; 4] = [AF_INET, 0, 0, 0];
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_STATUS: u16 = 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_DST: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_DST_NAT: u32 = 1 << 5;
const TCP: u8 = 6;

/// Lets new redirects apply to the connections to `destinations` whose SYN has no response yet. The kernel translates only
/// connections that it does not know. If this fails, those connections time out.
pub(super) fn redirect(destinations: Ipv4Net) {
    if let Err(error) = forget(destinations) {
        tracing::debug!(%error, "connections that began before the rules were installed will fail");
    }
}

fn forget(destinations: Ipv4Net) -> io::Result<()> {
    let unanswered = |body: &[u8]| {
        let entry = body.get(HEADER.len()..)?;
        let tuple = attribute(entry, CTA_TUPLE_ORIG)?;
        let protocol = attribute(attribute(tuple, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)?;
        let destination: [u8; 4] = *attribute(attribute(tuple, CTA_TUPLE_IP)?, CTA_IP_V4_DST)?.first_chunk()?;
        let status = u32::from_be_bytes(*attribute(entry, CTA_STATUS)?.first_chunk()?);

        let is_unanswered = protocol == [TCP] && status & (IPS_SEEN_REPLY | IPS_DST_NAT) == 0;
        (is_unanswered && destinations.contains(&Ipv4Addr::from(destination))).then(|| tuple.to_vec())
    };

    let mut socket = Socket::open(SockProtocol::NetlinkNetFilter)?;
    for tuple in socket.query(Message::new(CT_GET, NLM_F_DUMP, HEADER), unanswered)? {
        // The connection may have ended meanwhile.
        let _ =
            socket.execute(&[Message::new(CT_DELETE, NLM_F_ACK, HEADER).with(CTA_TUPLE_ORIG | NLA_F_NESTED, &tuple)]);
    }
    Ok(())
}
