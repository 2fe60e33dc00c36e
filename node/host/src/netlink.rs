//! Sockets, messages and attributes of netlink (`linux/netlink.h`), in the machine's byte order.

pub(crate) mod netfilter;
pub(crate) mod route;
pub(crate) mod traffic_control;

use std::os::fd::{AsRawFd, OwnedFd};
use std::{io, iter};

use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket};

/// Maximum size of a datagram of a dump (`netlink_dump` in `net/netlink/af_netlink.c`).
const MAX_DATAGRAM: usize = 32 << 10;

/// Size of `nlmsghdr`.
const HEADER: usize = 16;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLMSG_MIN_TYPE: u16 = 16;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_MULTI: u16 = 2;
pub(crate) const NLM_F_ACK: u16 = 4;
pub(crate) const NLM_F_EXCL: u16 = 0x200;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
pub(crate) const NLM_F_CREATE: u16 = 0x400;
pub(crate) const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;

pub(crate) const AF_INET: u8 = 2;
pub(crate) const LOOPBACK_INDEX: u32 = 1;

/// A socket in the network namespace in which it was opened. It never waits: the kernel responds within the system calls.
#[derive(Debug)]
pub(crate) struct Socket {
    fd: OwnedFd,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    pub(crate) fn open(protocol: SockProtocol) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Netlink, SockType::Datagram, flags, protocol)?;
        Ok(Self { fd, sequence: 0, buffer: vec![0; MAX_DATAGRAM] })
    }

    /// Requests one object, or all with [`NLM_F_DUMP`]. Returns those that `parse` accepts.
    pub(crate) fn query<T>(&mut self, request: Message, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
        let mut found = Vec::new();
        self.exchange(&[request], &mut |body| found.extend(parse(body)))?;
        Ok(found)
    }

    /// Sends messages of which one has [`NLM_F_ACK`]. Returns the first error.
    pub(crate) fn execute(&mut self, messages: &[Message]) -> io::Result<()> {
        self.exchange(messages, &mut |_| {})
    }

    fn exchange(&mut self, messages: &[Message], on_body: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);

        let mut request = Vec::new();
        for message in messages {
            message.encode(self.sequence, &mut request);
        }
        sendto(self.fd.as_raw_fd(), &request, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;

        loop {
            let length = recv(self.fd.as_raw_fd(), &mut self.buffer, MsgFlags::empty())?;
            if read_datagram(&self.buffer[..length], self.sequence, on_body)? {
                return Ok(());
            }
        }
    }
}

/// A request to the kernel.
pub(crate) struct Message {
    kind: u16,
    flags: u16,
    body: Vec<u8>,
}

impl Message {
    /// `header` is the fixed part of the body, before any attributes.
    pub(crate) fn new(kind: u16, flags: u16, header: impl Into<Vec<u8>>) -> Self {
        Self { kind, flags: NLM_F_REQUEST | flags, body: header.into() }
    }

    pub(crate) fn with(mut self, attribute: u16, value: &[u8]) -> Self {
        self.body.extend(encode_attribute(attribute, value));
        self
    }

    pub(crate) fn with_text(self, attribute: u16, text: &str) -> Self {
        self.with(attribute, &[text.as_bytes(), &[0]].concat())
    }

    fn encode(&self, sequence: u32, bytes: &mut Vec<u8>) {
        let length = HEADER + self.body.len();
        bytes.reserve(length);

        bytes.extend(u32::try_from(length).unwrap_or(0).to_ne_bytes());
        bytes.extend(self.kind.to_ne_bytes());
        bytes.extend(self.flags.to_ne_bytes());
        bytes.extend(sequence.to_ne_bytes());
        bytes.extend([0; 4]);
        bytes.extend(&self.body);
    }
}

/// Returns true once the response is complete.
fn read_datagram(mut bytes: &[u8], sequence: u32, on_body: &mut dyn FnMut(&[u8])) -> io::Result<bool> {
    while !bytes.is_empty() {
        let length = u32_at(bytes, 0).ok_or(io::ErrorKind::InvalidData)? as usize;
        let body = bytes.get(HEADER..length).ok_or(io::ErrorKind::InvalidData)?;

        match u16_at(bytes, 4) {
            // Skips responses to an earlier request. A failed transaction leaves those after its first error unread.
            _ if u32_at(bytes, 8) != Some(sequence) => {}
            Some(NLMSG_DONE | NLMSG_ERROR) => {
                let errno = u32_at(body, 0).map_or(0, |errno| errno.cast_signed().saturating_neg());
                return if errno > 0 { Err(io::Error::from_raw_os_error(errno)) } else { Ok(true) };
            }
            Some(NLMSG_MIN_TYPE..) => {
                on_body(body);
                if u16_at(bytes, 6).is_some_and(|flags| flags & NLM_F_MULTI == 0) {
                    return Ok(true);
                }
            }
            _ => {}
        }
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(false)
}

/// Type and value of each attribute. The format is: length (including its header of four bytes), type, value, padding to a
/// multiple of four.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    iter::from_fn(move || {
        let length = usize::from(u16_at(bytes, 0)?);
        let kind = u16_at(bytes, 2)? & NLA_TYPE_MASK;
        let value = bytes.get(4..length)?;

        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

pub(crate) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

pub(crate) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = u16::try_from(4 + value.len()).unwrap_or(0).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().map(|bytes| u16::from_ne_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SEQUENCE: u32 = 7;

    fn response(kind: u16, flags: u16, sequence: u32, value: i32) -> Vec<u8> {
        let mut bytes = Vec::new();
        Message::new(kind, flags, value.to_ne_bytes()).encode(sequence, &mut bytes);
        bytes
    }

    /// The values, and whether they are complete.
    fn read(bytes: &[u8]) -> io::Result<(Vec<u32>, bool)> {
        let mut values = Vec::new();
        let is_complete = read_datagram(bytes, SEQUENCE, &mut |body| values.extend(u32_at(body, 0)))?;
        Ok((values, is_complete))
    }

    #[test]
    fn dump_continues_until_it_is_done() {
        let part = response(NLMSG_MIN_TYPE, NLM_F_MULTI, SEQUENCE, 1);
        let done = response(NLMSG_DONE, NLM_F_MULTI, SEQUENCE, 0);

        assert_eq!(read(&part).unwrap(), (vec![1], false));
        assert_eq!(read(&[part, done].concat()).unwrap(), (vec![1], true));
    }

    #[test]
    fn missing_module_is_an_error_and_no_empty_dump() {
        let done = response(NLMSG_DONE, NLM_F_MULTI, SEQUENCE, -libc::ENOENT);
        assert_eq!(read(&done).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn responses_to_earlier_requests_are_skipped() {
        let responses = [
            response(NLMSG_ERROR, 0, SEQUENCE - 1, -libc::ENOENT),
            response(NLMSG_MIN_TYPE, 0, SEQUENCE - 1, 1),
            response(NLMSG_MIN_TYPE, 0, SEQUENCE, 2),
        ];
        assert_eq!(read(&responses.concat()).unwrap(), (vec![2], true));
    }

    #[test]
    fn truncated_response_is_an_error() {
        let whole = response(NLMSG_MIN_TYPE, 0, SEQUENCE, 1);
        for length in 1..whole.len() {
            assert_eq!(read(&whole[..length]).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_response_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = read(&bytes);
        }
    }
}
