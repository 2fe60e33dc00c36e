//! Changes the elements of a set over netlink (`linux/netfilter/nf_tables.h`). Each new pod of the cluster changes a set in
//! every captured pod, which is too often to run `nft`.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket};

use crate::netlink::{self, MAX_LIST_PART, NLM_F_ACK, NLM_F_REQUEST, encode_attribute};

pub(super) const TABLE: &str = "inet starling-pod";

const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
/// `nfgenmsg` with `NFNL_SUBSYS_NFTABLES`.
const BATCH_HEADER: [u8; 4] = [0, 0, 0, 10];
/// `nfgenmsg` with `NFPROTO_INET`.
pub(super) const FAMILY_HEADER: [u8; 4] = [1, 0, 0, 0];
const NFT_MSG_DELTABLE: u16 = 0x0a02;
const NFTA_TABLE_NAME: u16 = 1;
const NFT_MSG_NEWSETELEM: u16 = 0x0a0c;
pub(super) const NFT_MSG_GETSETELEM: u16 = 0x0a0d;
const NFT_MSG_DELSETELEM: u16 = 0x0a0e;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
pub(super) const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_LIST_ELEM: u16 = 1;
pub(super) const NFTA_SET_ELEM_KEY: u16 = 1;
pub(super) const NFTA_DATA_VALUE: u16 = 1;
const NLA_F_NESTED: u16 = 0x8000;
/// An error response repeats its request, and must fit into [`MAX_LIST_PART`].
const MAX_KEYS_PER_REQUEST: usize = 1000;

/// A socket in the current network namespace.
pub(super) struct SetWriter(OwnedFd);

impl SetWriter {
    pub(super) fn open() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Ok(Self(socket(AddressFamily::Netlink, SockType::Datagram, flags, SockProtocol::NetlinkNetFilter)?))
    }

    pub(super) fn add(&self, set: &str, keys: &[Vec<u8>]) -> io::Result<()> {
        self.change(NFT_MSG_NEWSETELEM, set, keys)
    }

    pub(super) fn delete(&self, set: &str, keys: &[Vec<u8>]) -> io::Result<()> {
        self.change(NFT_MSG_DELSETELEM, set, keys)
    }

    /// Fails if the set lacks the key.
    pub(super) fn find(&self, set: &str, key: Vec<u8>) -> io::Result<()> {
        self.send(&request(NFT_MSG_GETSETELEM, set, &[key]))
    }

    fn change(&self, kind: u16, set: &str, keys: &[Vec<u8>]) -> io::Result<()> {
        for keys in keys.chunks(MAX_KEYS_PER_REQUEST) {
            self.commit(request(kind, set, keys))?;
        }
        Ok(())
    }

    fn commit(&self, request: Vec<u8>) -> io::Result<()> {
        let begin = netlink::message(NFNL_MSG_BATCH_BEGIN, NLM_F_REQUEST, &BATCH_HEADER);
        let end = netlink::message(NFNL_MSG_BATCH_END, NLM_F_REQUEST, &BATCH_HEADER);
        self.send(&[begin, request, end].concat())
    }

    /// The kernel has queued its acknowledgement when `sendto` returns.
    fn send(&self, messages: &[u8]) -> io::Result<()> {
        sendto(self.0.as_raw_fd(), messages, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;

        let mut response = vec![0; MAX_LIST_PART];
        loop {
            let length = recv(self.0.as_raw_fd(), &mut response, MsgFlags::empty())?;
            if netlink::read_part(&response[..length], |_| {})? {
                return Ok(());
            }
        }
    }
}

/// Deletes a table, if it exists. The CNI plugin does this on hosts that may lack `nft`.
pub(super) fn delete_table(table: &str) -> io::Result<()> {
    let name = format!("{}\0", table.trim_start_matches("inet "));
    let mut body = FAMILY_HEADER.to_vec();
    body.extend(encode_attribute(NFTA_TABLE_NAME, name.as_bytes()));

    let request = netlink::message(NFT_MSG_DELTABLE, NLM_F_REQUEST | NLM_F_ACK, &body);
    let Err(error) = SetWriter::open().and_then(|writer| writer.commit(request)) else { return Ok(()) };
    match error.raw_os_error().map(Errno::from_raw) {
        // The last two come from a kernel without nftables.
        Some(Errno::ENOENT | Errno::EPROTONOSUPPORT | Errno::EOPNOTSUPP) => Ok(()),
        _ => Err(error),
    }
}

fn request(kind: u16, set: &str, keys: &[Vec<u8>]) -> Vec<u8> {
    let mut elements = Vec::new();
    for key in keys {
        let value = encode_attribute(NFTA_DATA_VALUE, key);
        let element = encode_attribute(NFTA_SET_ELEM_KEY | NLA_F_NESTED, &value);
        elements.extend(encode_attribute(NFTA_LIST_ELEM | NLA_F_NESTED, &element));
    }

    let mut body = set_header(set);
    body.extend(encode_attribute(NFTA_SET_ELEM_LIST_ELEMENTS | NLA_F_NESTED, &elements));
    netlink::message(kind, NLM_F_REQUEST | NLM_F_ACK, &body)
}

/// The start of each request for the elements of a set.
pub(super) fn set_header(set: &str) -> Vec<u8> {
    let mut body = FAMILY_HEADER.to_vec();
    for (kind, name) in [(NFTA_SET_ELEM_LIST_TABLE, TABLE.trim_start_matches("inet ")), (NFTA_SET_ELEM_LIST_SET, set)] {
        body.extend(encode_attribute(kind, format!("{name}\0").as_bytes()));
    }
    body
}
