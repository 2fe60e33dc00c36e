//! Lease that keeps the redirects of ports, users and namespaces active: elements of an nftables set that expire, so
//! that connections of a host work again after its node has failed.
//!
//! The agent sends messages of `nf_tables` itself (`linux/netfilter/nfnetlink.h`, `linux/netfilter/nf_tables.h`). Netlink
//! fields use the machine's byte order, `nf_tables` fields network byte order.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket};
use parking_lot::Mutex;

use super::ruleset::{ACTIVE, SELECTED, UNPRIVILEGED};

/// Time between two renewals. Each is a transaction: tools that read the rules meanwhile begin again.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of messages in one batch.
const MAX_MESSAGES: u32 = 16;

/// Duration of the lease in milliseconds: survives a delayed renewal, and ends soon after a crash.
const LEASE_MS: u64 = 10_000;

const REQUEST: u16 = 1;
const ACK: u16 = 4;
const CREATE: u16 = 0x400;
const NLMSG_ERROR: u16 = 2;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
/// Subsystem and message type: high and low byte.
const NF_TABLES: u16 = 0x0a;
const GET_TABLE: u16 = 0x0a01;
const NEW_ELEMENT: u16 = 0x0a0c;
const DELETE_ELEMENT: u16 = 0x0a0e;
const NFPROTO_INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
const NESTED: u16 = 0x8000;

/// Renews and releases the lease of the network namespace that it was opened in. Requires `CAP_NET_ADMIN`. Transactions
/// take up to 20 ms.
#[derive(Debug)]
pub struct RedirectLease {
    socket: OwnedFd,
    sequence: AtomicU32,
    latest: Mutex<Option<Change>>,
}

/// Address families that a node serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressFamilies {
    /// IPv4 destinations.
    pub ipv4: bool,
    /// IPv6 destinations.
    pub ipv6: bool,
}

/// The latest change of the lease.
#[derive(Debug)]
struct Change {
    at: Instant,
    lease: Lease,
    /// Our table as the kernel describes it; an installation creates another one.
    table: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    Active { families: AddressFamilies, is_reserved: bool },
    Released,
}

impl RedirectLease {
    /// # Errors
    /// If the kernel has no nftables.
    pub fn open() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
        Ok(Self { socket, sequence: AtomicU32::new(0), latest: Mutex::default() })
    }

    /// Keeps the redirects active for at least the next five seconds. Call it every second: it changes the rules only if
    /// the lease ends soon, or another installation has replaced them. False if none are installed. `is_reserved`: does the
    /// node listen on the reserved port? Otherwise they lead to the configured one.
    ///
    /// # Errors
    /// `PermissionDenied` without privileges.
    pub fn renew(&self, families: AddressFamilies, is_reserved: bool) -> io::Result<bool> {
        self.change(Lease::Active { families, is_reserved })
    }

    /// Ends the redirects. False if none are installed.
    ///
    /// # Errors
    /// As [`RedirectLease::renew`].
    pub fn release(&self) -> io::Result<bool> {
        self.change(Lease::Released)
    }

    fn change(&self, lease: Lease) -> io::Result<bool> {
        let mut latest = self.latest.lock();
        let Some(table) = self.table()? else { return Ok(false) };
        let is_current = |change: &Change| {
            let is_due = lease != Lease::Released && change.at.elapsed() >= RENEW_INTERVAL;
            change.lease == lease && change.table == table && !is_due
        };
        if latest.as_ref().is_some_and(is_current) {
            return Ok(true);
        }
        let set = |names: &[&str], families, up| self.request(|number| batch(names, families, up, number));
        let found = match lease {
            // Rules of version 0.2.0 lack the second set, and always lead to the configured port.
            Lease::Active { families, is_reserved: false } => match set(&[ACTIVE, UNPRIVILEGED], families, true)? {
                None => set(&[ACTIVE], families, true)?,
                found => found,
            },
            Lease::Active { families, .. } => set(&[ACTIVE], families, true)?,
            Lease::Released => set(&[ACTIVE], AddressFamilies { ipv4: true, ipv6: true }, false)?,
        };
        *latest = found.is_some().then(|| Change { at: Instant::now(), lease, table });
        Ok(found.is_some())
    }

    /// Our table, if there is one. Reading it is no transaction.
    fn table(&self) -> io::Result<Option<Vec<u8>>> {
        let name = attribute(1, &text(SELECTED.name));
        self.request(|sequence| message(GET_TABLE, REQUEST, sequence, NFPROTO_INET, [0, 0], &name))
    }

    /// The first response of the kernel. `None` if the table or the set does not exist.
    fn request(&self, message: impl FnOnce(u32) -> Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        let sequence = self.sequence.fetch_add(MAX_MESSAGES, Ordering::Relaxed);
        sendto(self.socket.as_raw_fd(), &message(sequence), &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        // The kernel has responded before the call returns. Everything is read, so that nothing is left for the next
        // call.
        let (mut refused, mut first) = (None, None);
        let mut answer = [0; 4096];
        loop {
            match recv(self.socket.as_raw_fd(), &mut answer, MsgFlags::empty()) {
                Ok(length) => {
                    refused = refused.or_else(|| refusal(&answer[..length]));
                    first.get_or_insert_with(|| body(&answer[..length]).to_vec());
                }
                Err(Errno::EAGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        match refused.map(io::Error::from_raw_os_error) {
            None => Ok(Some(first.unwrap_or_default())),
            Some(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Some(error) => Err(error),
        }
    }
}

fn text(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}

/// An atomic transaction that changes these sets. Existing elements are deleted first, since adding them again does not
/// extend their timeout.
fn batch(sets: &[&str], families: AddressFamilies, up: bool, sequence: u32) -> Vec<u8> {
    let named = [(families.ipv4, NFPROTO_IPV4), (families.ipv6, NFPROTO_IPV6)];
    let protocols = || named.into_iter().filter(|(wanted, _)| *wanted).map(|(_, protocol)| protocol);
    let elements: Vec<u8> = protocols().flat_map(element).collect();
    let kinds = if up { &[NEW_ELEMENT, DELETE_ELEMENT, NEW_ELEMENT][..] } else { &[NEW_ELEMENT, DELETE_ELEMENT] };
    let messages = sets.iter().flat_map(|set| kinds.iter().map(move |kind| (*set, *kind)));
    let mut bytes = message(BATCH_BEGIN, REQUEST, sequence, 0, NF_TABLES.to_be_bytes(), &[]);
    for (number, (set, kind)) in (1..).zip(messages) {
        let body =
            [attribute(1, &text(SELECTED.name)), attribute(2, &text(set)), attribute(3 | NESTED, &elements)].concat();
        let flags = if kind == NEW_ELEMENT { REQUEST | ACK | CREATE } else { REQUEST | ACK };
        bytes.extend(message(kind, flags, sequence.wrapping_add(number), NFPROTO_INET, [0, 0], &body));
    }
    bytes.extend(message(BATCH_END, REQUEST, sequence.wrapping_add(MAX_MESSAGES - 1), 0, NF_TABLES.to_be_bytes(), &[]));
    bytes
}

/// One element: its key (a network-layer protocol) and its timeout.
fn element(protocol: u8) -> Vec<u8> {
    let key = attribute(1 | NESTED, &attribute(1, &[protocol]));
    let timeout = attribute(4, &LEASE_MS.to_be_bytes());
    attribute(1 | NESTED, &[timeout, key].concat())
}

/// Netlink header, netfilter header and body.
fn message(kind: u16, flags: u16, sequence: u32, family: u8, resource: [u8; 2], body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(20 + body.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(20 + body.len());
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend(sequence.to_ne_bytes());
    bytes.extend([0; 4]);
    bytes.extend([family, 0]);
    bytes.extend(resource);
    bytes.extend(body);
    bytes
}

/// Length, type, value, and padding to a multiple of four.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// The attributes of the first message, after its netlink and netfilter headers.
fn body(bytes: &[u8]) -> &[u8] {
    bytes.get(20..).unwrap_or_default()
}

/// The first error in the kernel's responses, as a positive number.
fn refusal(mut bytes: &[u8]) -> Option<i32> {
    while let (Some(length), Some(kind)) = (bytes.first_chunk::<4>(), bytes.get(4..6)) {
        let length = usize::try_from(u32::from_ne_bytes(*length)).ok().filter(|length| *length >= 16)?;
        if kind == NLMSG_ERROR.to_ne_bytes() {
            let code = bytes.get(16..20)?.first_chunk().map(|code| i32::from_ne_bytes(*code))?;
            if code < 0 {
                return Some(code.saturating_neg());
            }
        }
        bytes = bytes.get(length.next_multiple_of(4)..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn element_is_encoded_as_nft_does() {
        // The data that `nft add element inet starling active { ipv4 timeout 10s }` sends for it.
        let expected = b"\x1c\x00\x01\x80\x0c\x00\x04\x00\x00\x00\x00\x00\x00\x00\x27\x10\x0c\x00\x01\x80\x05\x00\x01\x00\x02\x00\x00\x00";
        if cfg!(target_endian = "little") {
            assert_eq!(element(NFPROTO_IPV4), expected);
        }
    }

    #[test]
    fn released_lease_is_not_added_again() {
        let both = AddressFamilies { ipv4: true, ipv6: true };
        let (up, down) = (batch(&["active"], both, true, 7), batch(&["active"], both, false, 7));
        assert!(up.len() > down.len());
        assert_eq!(up.len() % 4, 0);
    }

    proptest! {
        #[test]
        fn arbitrary_response_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = refusal(&bytes);
        }
    }
}
