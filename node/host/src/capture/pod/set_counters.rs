//! Reads the packet counters of a set over netlink (`linux/netfilter/nf_tables.h`). Running `nft` in every pod every few
//! seconds would cost too much.

use std::io;

use nix::sys::socket::SockProtocol;

use super::TABLE;
use crate::netlink::{self, HEADER, NLM_F_DUMP, NLM_F_REQUEST, attribute, attributes};

/// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_GETSETELEM`.
const GET_ELEMENTS: u16 = 0x0a0d;
/// `nfgenmsg` with `NFPROTO_INET`.
const FAMILY_HEADER: [u8; 4] = [1, 0, 0, 0];
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_EXPR: u16 = 7;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;

pub(super) struct Element {
    /// Each field is padded to a multiple of four bytes.
    pub(super) key: Vec<u8>,
    pub(super) packets: u64,
}

pub(super) fn read(set: &str) -> io::Result<Vec<Element>> {
    let mut found = Vec::new();
    netlink::list(SockProtocol::NetlinkNetFilter, &request(set), |body| {
        let elements = body.get(FAMILY_HEADER.len()..).and_then(|list| attribute(list, NFTA_SET_ELEM_LIST_ELEMENTS));
        found.extend(attributes(elements.unwrap_or_default()).filter_map(|(_, bytes)| element(bytes)));
    })?;
    Ok(found)
}

fn request(set: &str) -> Vec<u8> {
    let mut body = FAMILY_HEADER.to_vec();
    for (kind, name) in [(NFTA_SET_ELEM_LIST_TABLE, TABLE.trim_start_matches("inet ")), (NFTA_SET_ELEM_LIST_SET, set)] {
        body.extend(u16::try_from(4 + name.len() + 1).unwrap_or(0).to_ne_bytes());
        body.extend(kind.to_ne_bytes());
        body.extend(name.bytes().chain([0]));
        body.resize(body.len().next_multiple_of(4), 0);
    }

    let mut message = u32::try_from(HEADER + body.len()).unwrap_or(0).to_ne_bytes().to_vec();
    message.extend(GET_ELEMENTS.to_ne_bytes());
    message.extend((NLM_F_REQUEST | NLM_F_DUMP).to_ne_bytes());
    message.resize(HEADER, 0);
    message.extend(body);
    message
}

fn element(bytes: &[u8]) -> Option<Element> {
    let key = attribute(attribute(bytes, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    let counter = attribute(attribute(bytes, NFTA_SET_ELEM_EXPR)?, NFTA_EXPR_DATA)?;
    let packets = attribute(counter, NFTA_COUNTER_PACKETS)?.first_chunk()?;
    Some(Element { key: key.to_vec(), packets: u64::from_be_bytes(*packets) })
}
