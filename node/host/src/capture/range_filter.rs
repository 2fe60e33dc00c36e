//! Drops the packets for virtual IPs that no rule has redirected (decision 4).
//!
//! Virtual IPs are routed to `lo`, so a program that listens on all addresses would get these packets. The filter belongs to
//! traffic control, which a firewall reload does not flush. A client repeats its SYN until the rules are back.

use std::io;

use crate::dns::VirtualIpRange;
use crate::netlink::traffic_control::{Instruction, LoopbackFilter};

const FILTER: LoopbackFilter = LoopbackFilter { priority: 0x77 };

const LOAD_WORD: u16 = 0x20; // BPF_LD | BPF_W | BPF_ABS
const LOAD_BYTE: u16 = 0x30; // BPF_LD | BPF_B | BPF_ABS
const AND: u16 = 0x54; // BPF_ALU | BPF_AND | BPF_K
const JUMP_IF_EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
const RETURN: u16 = 0x06; // BPF_RET | BPF_K

// Offsets in a packet, which begins with an Ethernet header on `lo` too.
const PROTOCOL: u32 = 14 + 9;
const DESTINATION: u32 = 14 + 16;

const TCP: u32 = 6;
const UDP: u32 = 17;
const TC_ACT_SHOT: u32 = 2;
/// Leaves the packet to further filters.
const TC_ACT_UNSPEC: u32 = u32::MAX;

/// The traffic to virtual IPs that belongs to the rules of a network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Redirected {
    TcpAndUdp,
    /// The kernel has refused the rules for datagrams, so the agent binds its UDP sockets to the virtual IPs.
    OnlyTcp,
}

/// Replaces the filter of an earlier range atomically.
pub(super) fn install(range: VirtualIpRange, redirected: Redirected) -> io::Result<()> {
    let run = |code, operand| Instruction { code, skip_if_true: 0, skip_if_false: 0, operand };
    let compare = |operand, skip_if_true, skip_if_false| Instruction {
        code: JUMP_IF_EQUAL,
        skip_if_true,
        skip_if_false,
        operand,
    };
    let other_protocol = if redirected == Redirected::TcpAndUdp { UDP } else { TCP };

    FILTER.replace(&[
        run(LOAD_WORD, DESTINATION),
        // Lookups and probes must fail at once without the rules.
        compare(range.dns_address().to_bits(), 7, 0),
        compare(range.probe_address().to_bits(), 6, 0),
        run(AND, range.net().netmask().to_bits()),
        compare(range.net().network().to_bits(), 0, 4),
        run(LOAD_BYTE, PROTOCOL),
        compare(TCP, 1, 0),
        compare(other_protocol, 0, 1),
        run(RETURN, TC_ACT_SHOT),
        run(RETURN, TC_ACT_UNSPEC),
    ])
}

pub(super) fn remove() -> io::Result<()> {
    FILTER.remove()
}
