//! Queries and transactions of `nf_tables` (`linux/netfilter/nfnetlink.h`). Its numbers are in network byte order.

use std::io;

use nix::sys::socket::SockProtocol;

use super::{Message, NLM_F_ACK, Socket, attribute};

pub(crate) const NFPROTO_INET: u8 = 1;
pub(crate) const NFPROTO_IPV4: u8 = 2;
pub(crate) const NFPROTO_IPV6: u8 = 10;

/// Size of `nfgenmsg`.
const HEADER: usize = 4;
const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFT_MSG_GETGEN: u8 = 16;
const NFTA_GEN_ID: u16 = 1;

/// The `nf_tables` of the network namespace in which it was opened. Requests need `CAP_NET_ADMIN`.
#[derive(Debug)]
pub(crate) struct Netfilter(Socket);

impl Netfilter {
    pub(crate) fn open() -> io::Result<Self> {
        Socket::open(SockProtocol::NetlinkNetFilter).map(Self)
    }

    /// Parses the attributes of each object in the response.
    pub(crate) fn query<T>(&mut self, request: Message, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
        self.0.query(request, |body| parse(body.get(HEADER..)?))
    }

    /// A number that each transaction in the namespace increments. Packets that update a set do not.
    pub(crate) fn generation(&mut self) -> io::Result<u32> {
        let id = |response: &[u8]| Some(u32::from_be_bytes(*attribute(response, NFTA_GEN_ID)?.first_chunk()?));
        Ok(self.query(message(NFT_MSG_GETGEN, 0, 0), id)?.pop().ok_or(io::ErrorKind::InvalidData)?)
    }

    /// Applies all changes or none.
    pub(crate) fn commit(&mut self, mut changes: Vec<Message>) -> io::Result<()> {
        // The errors of all other changes arrive before this acknowledgment.
        let Some(last) = changes.last_mut() else { return Ok(()) };
        last.flags |= NLM_F_ACK;

        let delimiter = |kind| Message::new(kind, 0, [0, 0, 0, NFNL_SUBSYS_NFTABLES]);
        changes.insert(0, delimiter(NFNL_MSG_BATCH_BEGIN));
        changes.push(delimiter(NFNL_MSG_BATCH_END));
        self.0.execute(&changes)
    }
}

/// `kind` is an `NFT_MSG_*`, and `family` an `NFPROTO_*`.
pub(crate) fn message(kind: u8, flags: u16, family: u8) -> Message {
    Message::new(u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, kind]), flags, [family, 0, 0, 0])
}
