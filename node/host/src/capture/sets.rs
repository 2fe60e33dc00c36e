//! The elements of nftables sets, over netlink (`linux/netfilter/nf_tables.h`). They are changed and read too often to run
//! `nft`: each new pod of a cluster changes a set in every captured pod.

use std::io;
use std::time::Duration;

use starling_proto::duration::whole_millis;

use super::table::Table;
use crate::netlink::netfilter::Netfilter;
use crate::netlink::{Message, NLA_F_NESTED, NLM_F_CREATE, NLM_F_DUMP, attribute, attributes, encode_attribute};

/// An error response repeats its request, and must fit into the socket's buffer.
pub(super) const MAX_KEYS_PER_TRANSACTION: usize = 1000;

const NFT_MSG_NEWSETELEM: u8 = 12;
const NFT_MSG_GETSETELEM: u8 = 13;
const NFT_MSG_DELSETELEM: u8 = 14;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_TIMEOUT: u16 = 4;
const NFTA_SET_ELEM_EXPR: u16 = 7;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_COUNTER_PACKETS: u16 = 2;

/// In a concatenation, each field is padded to a multiple of four bytes.
pub(super) type Key = Vec<u8>;

/// A named set. Requests fail with `NotFound` if it does not exist.
#[derive(Clone, Copy)]
pub(super) struct Set {
    pub(super) table: Table,
    pub(super) name: &'static str,
}

impl Set {
    /// Fails with `NotFound` if the set lacks the key.
    pub(super) fn find(self, netfilter: &mut Netfilter, key: Key) -> io::Result<()> {
        let request = with_elements(self.message(NFT_MSG_GETSETELEM, 0), &[key], None);
        netfilter.query(request, |_| Some(())).map(drop)
    }

    /// The number of packets that each element has counted.
    pub(super) fn counters(self, netfilter: &mut Netfilter) -> io::Result<Vec<(Key, u64)>> {
        let parts = netfilter.query(self.message(NFT_MSG_GETSETELEM, NLM_F_DUMP), |part| {
            let elements = attributes(attribute(part, NFTA_SET_ELEM_LIST_ELEMENTS)?);
            Some(elements.filter_map(|(_, element)| counter(element)).collect::<Vec<_>>())
        })?;
        Ok(parts.into_iter().flatten().collect())
    }

    fn message(self, kind: u8, flags: u16) -> Message {
        self.table.message(kind, flags).with_text(NFTA_SET_ELEM_LIST_SET, self.name)
    }
}

/// One transaction that changes sets.
#[derive(Default)]
#[must_use]
pub(super) struct SetWriter(Vec<Message>);

impl SetWriter {
    pub(super) fn add(mut self, set: Set, keys: &[Key], timeout: Option<Duration>) -> Self {
        self.0.push(with_elements(set.message(NFT_MSG_NEWSETELEM, NLM_F_CREATE), keys, timeout));
        self
    }

    /// A missing key fails the transaction.
    pub(super) fn delete(mut self, set: Set, keys: &[Key]) -> Self {
        self.0.push(with_elements(set.message(NFT_MSG_DELSETELEM, 0), keys, None));
        self
    }

    pub(super) fn commit(self, netfilter: &mut Netfilter) -> io::Result<()> {
        netfilter.commit(self.0)
    }
}

fn with_elements(message: Message, keys: &[Key], timeout: Option<Duration>) -> Message {
    let elements: Vec<u8> = keys.iter().flat_map(|key| element(key, timeout)).collect();
    message.with(NFTA_SET_ELEM_LIST_ELEMENTS | NLA_F_NESTED, &elements)
}

fn element(key: &[u8], timeout: Option<Duration>) -> Vec<u8> {
    let mut fields = Vec::new();
    if let Some(timeout) = timeout {
        fields.extend(encode_attribute(NFTA_SET_ELEM_TIMEOUT, &whole_millis(timeout).to_be_bytes()));
    }

    fields.extend(encode_attribute(NFTA_SET_ELEM_KEY | NLA_F_NESTED, &encode_attribute(NFTA_DATA_VALUE, key)));
    encode_attribute(NFTA_LIST_ELEM | NLA_F_NESTED, &fields)
}

fn counter(element: &[u8]) -> Option<(Key, u64)> {
    let key = attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    let counter = attribute(attribute(element, NFTA_SET_ELEM_EXPR)?, NFTA_EXPR_DATA)?;
    let packets = attribute(counter, NFTA_COUNTER_PACKETS)?.first_chunk()?;
    Some((key.to_vec(), u64::from_be_bytes(*packets)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::netfilter::NFPROTO_IPV4;

    #[test]
    fn element_is_encoded_as_nft_does() {
        // The data that `nft add element inet starling active { ipv4 timeout 10s }` sends for it.
        let expected = b"\x1c\x00\x01\x80\x0c\x00\x04\x00\x00\x00\x00\x00\x00\x00\x27\x10\x0c\x00\x01\x80\x05\x00\x01\x00\x02\x00\x00\x00";
        if cfg!(target_endian = "little") {
            assert_eq!(element(&[NFPROTO_IPV4], Some(Duration::from_secs(10))), expected);
        }
    }
}
