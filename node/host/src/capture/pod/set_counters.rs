//! Reads the packet counters of a set over netlink (`linux/netfilter/nf_tables.h`). Running `nft` in every pod every few
//! seconds would cost too much.

use std::io;

use nix::sys::socket::SockProtocol;

use super::set_elements::{
    FAMILY_HEADER, NFT_MSG_GETSETELEM, NFTA_DATA_VALUE, NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_LIST_ELEMENTS, set_header,
};
use crate::netlink::{self, NLM_F_DUMP, NLM_F_REQUEST, attribute, attributes};

const NFTA_SET_ELEM_EXPR: u16 = 7;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;

pub(super) struct Element {
    /// Each field is padded to a multiple of four bytes.
    pub(super) key: Vec<u8>,
    pub(super) packets: u64,
}

pub(super) fn read(set: &str) -> io::Result<Vec<Element>> {
    let request = netlink::message(NFT_MSG_GETSETELEM, NLM_F_REQUEST | NLM_F_DUMP, &set_header(set));

    let mut found = Vec::new();
    netlink::list(SockProtocol::NetlinkNetFilter, &request, |body| {
        let elements = body.get(FAMILY_HEADER.len()..).and_then(|list| attribute(list, NFTA_SET_ELEM_LIST_ELEMENTS));
        found.extend(attributes(elements.unwrap_or_default()).filter_map(|(_, bytes)| element(bytes)));
    })?;
    Ok(found)
}

fn element(bytes: &[u8]) -> Option<Element> {
    let key = attribute(attribute(bytes, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    let counter = attribute(attribute(bytes, NFTA_SET_ELEM_EXPR)?, NFTA_EXPR_DATA)?;
    let packets = attribute(counter, NFTA_COUNTER_PACKETS)?.first_chunk()?;
    Some(Element { key: key.to_vec(), packets: u64::from_be_bytes(*packets) })
}
