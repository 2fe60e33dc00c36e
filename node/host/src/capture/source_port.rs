//! The source port of a redirected connection, as the client's socket has it.
//!
//! Connections to different addresses may share a source port. After the redirect they would collide, so the kernel gives one
//! of them another port, and tells the original only to privileged programs. A rule therefore copies the ports into the
//! acknowledgment number of the SYN, which has no meaning there, and the listener saves that packet.

use std::os::fd::{AsFd, AsRawFd};

use super::table::Table;

/// IPv4 and TCP headers with all options.
const MAX_HEADERS: libc::socklen_t = 120;
const IPV6_HEADER: usize = 40;
const TCP: u8 = 6;
/// Offset of the acknowledgment number in the TCP header.
const ACKNOWLEDGMENT: usize = 8;

/// The rule, for connections that were redirected to these ports. `to_loopback` matches their address. Its chain runs after
/// the redirect, and before the kernel changes source ports.
pub(super) fn script(table: Table, to_loopback: &str, [reserved, configured]: [u16; 2]) -> String {
    format!(
        "add chain {table} source-ports {{ type filter hook output priority 0; }}\n\
         add rule {table} source-ports {to_loopback} tcp flags syn tcp dport {{ {reserved}, {configured} }} \
         ct direction original ct status dnat tcp ackseq set @th,0,32\n"
    )
}

/// Prepares a listener for [`original_source_port`], if the kernel supports that.
#[allow(unsafe_code, reason = "nix, rustix and socket2 lack this option")]
pub fn save_source_ports(listener: &impl AsFd) {
    let fd = listener.as_fd().as_raw_fd();
    let on: i32 = 1;

    // SAFETY: the kernel reads the four bytes of `on`, and `listener` keeps the descriptor open.
    unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_SAVE_SYN, (&raw const on).cast(), 4) };
}

/// `None` without the rule, after a SYN cookie, and from the second call on.
#[allow(unsafe_code, reason = "nix, rustix and socket2 lack this option")]
pub fn original_source_port(stream: &impl AsFd) -> Option<u16> {
    let fd = stream.as_fd().as_raw_fd();
    let mut syn = [0_u8; MAX_HEADERS as usize];
    let mut length = MAX_HEADERS;

    // SAFETY: the kernel writes at most `length` bytes to `syn`, and `stream` keeps the descriptor open.
    let result = unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_SAVED_SYN, syn.as_mut_ptr().cast(), &raw mut length)
    };
    if result == 0 { copied_port(syn.get(..length as usize)?) } else { None }
}

fn copied_port(syn: &[u8]) -> Option<u16> {
    let tcp_header = match syn.first()? >> 4 {
        4 => usize::from(syn[0] & 0xf) * 4,
        6 if syn.get(6) == Some(&TCP) => IPV6_HEADER,
        _ => return None,
    };

    let port = u16::from_be_bytes(*syn.get(tcp_header + ACKNOWLEDGMENT..)?.first_chunk()?);
    (port != 0).then_some(port)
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
            assert_eq!(copied_port(&syn), None);

            syn[header + 8] = 1;
            assert_eq!(copied_port(&syn), Some(256));
        }
    }
}
