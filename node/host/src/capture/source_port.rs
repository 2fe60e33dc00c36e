//! The source port and the user of a redirected connection, as the client's socket has them.
//!
//! Connections to different addresses may share a source port. After the redirect they would collide, so the kernel gives one
//! of them another port, and tells the original only to privileged programs. A rule therefore copies the ports into the
//! acknowledgment number of the SYN, which has no meaning there, and the listener saves that packet.
//!
//! The kernel also forgets the owner of a closed socket. So the user ID travels in the urgent pointer, which is equally unused.

use std::fmt::Write;
use std::os::fd::{AsFd, AsRawFd};

use super::table::Table;

/// IPv4 and TCP headers with all options.
const MAX_HEADERS: libc::socklen_t = 120;
const IPV6_HEADER: usize = 40;
const TCP: u8 = 6;
// Offsets in the TCP header.
const ACKNOWLEDGMENT: usize = 8;
const FLAGS: usize = 12;
const URGENT_POINTER: usize = 18;
/// The flag with which the client itself has set the urgent pointer.
const URG: u16 = 0x20;

/// The rules, for connections that were redirected to these ports. `to_loopback` matches their address. They run after
/// the redirect, and before the kernel changes source ports.
pub(super) fn script(table: Table, to_loopback: &str, [reserved, configured]: [u16; 2]) -> String {
    let mut script = format!(
        "add chain {table} source-ports {{ type filter hook output priority 0; }}\n\
         add chain {table} source-users\n\
         add rule {table} source-ports {to_loopback} tcp flags syn tcp dport {{ {reserved}, {configured} }} \
         ct direction original ct status dnat tcp ackseq set @th,0,32 meta skuid < 65536 jump source-users\n"
    );

    // nft refuses to assign a user ID to a header field, so each bit has a rule.
    for bit in (0..u16::BITS).map(|index| 1_u16 << index) {
        let _ =
            writeln!(script, "add rule {table} source-users meta skuid & {bit} != 0 tcp urgptr set tcp urgptr | {bit}");
    }
    script
}

/// Prepares a listener for [`SynSource::of`], if the kernel supports that.
#[allow(unsafe_code, reason = "nix, rustix and socket2 lack this option")]
pub fn save_source_ports(listener: &impl AsFd) {
    let fd = listener.as_fd().as_raw_fd();
    let on: i32 = 1;

    // SAFETY: the kernel reads the four bytes of `on`, and `listener` keeps the descriptor open.
    unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_SAVE_SYN, (&raw const on).cast(), 4) };
}

/// The values that the rules have copied into the SYN of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SynSource {
    /// Port of the client's socket.
    pub port: u16,
    /// Owner of that socket; `None` for root, and for IDs above 65535.
    pub uid: Option<u32>,
}

impl SynSource {
    /// `None` without the rules, after a SYN cookie, and from the second call on.
    #[allow(unsafe_code, reason = "nix, rustix and socket2 lack this option")]
    pub fn of(stream: &impl AsFd) -> Option<Self> {
        let fd = stream.as_fd().as_raw_fd();
        let mut syn = [0_u8; MAX_HEADERS as usize];
        let mut length = MAX_HEADERS;

        // SAFETY: the kernel writes at most `length` bytes to `syn`, and `stream` keeps the descriptor open.
        let result = unsafe {
            libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_SAVED_SYN, syn.as_mut_ptr().cast(), &raw mut length)
        };
        if result == 0 { Self::parse(syn.get(..length as usize)?) } else { None }
    }

    fn parse(syn: &[u8]) -> Option<Self> {
        let tcp_header = match syn.first()? >> 4 {
            4 => usize::from(syn[0] & 0xf) * 4,
            6 if syn.get(6) == Some(&TCP) => IPV6_HEADER,
            _ => return None,
        };

        let field = |offset: usize| Some(u16::from_be_bytes(*syn.get(tcp_header + offset..)?.first_chunk()?));
        let port = field(ACKNOWLEDGMENT).filter(|port| *port != 0)?;
        let uid = field(URGENT_POINTER)?;
        let has_uid = uid != 0 && field(FLAGS)? & URG == 0;
        Some(Self { port, uid: has_uid.then_some(uid.into()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_found_behind_any_ip_header() {
        for (first_byte, header) in [(0x45, 20), (0x4f, 60), (0x60, 40)] {
            let mut syn = vec![TCP; header];
            syn[0] = first_byte;
            syn.extend([0; 20]);
            assert_eq!(SynSource::parse(&syn), None);

            syn[header + 8] = 1;
            assert_eq!(SynSource::parse(&syn), Some(SynSource { port: 256, uid: None }));
        }
    }

    #[test]
    fn urgent_pointer_of_the_client_is_not_a_user() {
        let mut syn = [1; 40];
        syn[0] = 0x45;
        assert_eq!(SynSource::parse(&syn).unwrap().uid, Some(257));

        syn[33] |= 0x20;
        assert_eq!(SynSource::parse(&syn).unwrap().uid, None);
    }
}
