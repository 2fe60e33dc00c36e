//! The properties of a packet that the switch needs: its size, and whether a program has sent it.

use etherparse::{EtherType, Icmpv4Type, Icmpv6Type, LaxSlicedPacket, TransportSlice};
use starling_launcher::{GOSSIP_PORT, QUIC_PORT};

/// The types of `ICMPv6` that resolve addresses (RFC 4861).
const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    /// ARP or its IPv6 counterpart. No fault affects it, as if routers lay between the hosts. Otherwise a one-way
    /// partition would cut both directions as soon as an entry expires.
    AddressResolution,
    /// Data of a program, or its attempt to connect.
    Program,
    /// Packets of agents, and those that the kernel sends by itself.
    Background,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Packet {
    pub(super) traffic: Traffic,
    /// Bytes without the headers up to TCP or UDP. A bandwidth limits these, as it does on a live mesh.
    pub(super) payload: usize,
}

impl Packet {
    pub(super) fn read(ethernet: &[u8]) -> Self {
        let Ok(packet) = LaxSlicedPacket::from_ethernet(ethernet) else {
            return Self { traffic: Traffic::Background, payload: ethernet.len() };
        };

        let payload = match &packet.transport {
            Some(TransportSlice::Tcp(tcp)) => tcp.payload().len(),
            Some(TransportSlice::Udp(udp)) => udp.payload().len(),
            _ => packet.ip_payload().map_or(ethernet.len(), |ip| ip.payload.len()),
        };
        Self { traffic: Traffic::of(ethernet, &packet), payload }
    }
}

impl Traffic {
    fn of(ethernet: &[u8], packet: &LaxSlicedPacket<'_>) -> Self {
        if ethernet.get(12..14) == Some(&EtherType::ARP.0.to_be_bytes()) {
            return Self::AddressResolution;
        }

        let is_of_mesh = |ports: [u16; 2]| ports.iter().any(|port| [GOSSIP_PORT, QUIC_PORT].contains(port));
        let is_of_program = match &packet.transport {
            Some(TransportSlice::Tcp(tcp)) => {
                (tcp.syn() || !tcp.payload().is_empty()) && !is_of_mesh([tcp.source_port(), tcp.destination_port()])
            }
            Some(TransportSlice::Udp(udp)) => !is_of_mesh([udp.source_port(), udp.destination_port()]),
            Some(TransportSlice::Icmpv4(icmp)) => {
                matches!(icmp.icmp_type(), Icmpv4Type::EchoRequest(_) | Icmpv4Type::EchoReply(_))
            }
            Some(TransportSlice::Icmpv6(icmp)) => {
                if [NEIGHBOR_SOLICITATION, NEIGHBOR_ADVERTISEMENT].contains(&icmp.type_u8()) {
                    return Self::AddressResolution;
                }
                matches!(icmp.icmp_type(), Icmpv6Type::EchoRequest(_) | Icmpv6Type::EchoReply(_))
            }
            // Agents send no datagram that needs fragments.
            _ => packet.ip_payload().is_some_and(|payload| payload.fragmented),
        };
        if is_of_program { Self::Program } else { Self::Background }
    }
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    macro_rules! traffic {
        ($builder:expr, $payload:expr) => {{
            let mut frame = Vec::new();
            $builder.write(&mut frame, $payload).unwrap();
            Packet::read(&frame).traffic
        }};
    }

    #[test]
    fn only_data_and_connection_attempts_of_programs_are_evidence() {
        let ip = || PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([10, 78, 0, 1], [10, 78, 0, 2], 64);

        assert_eq!(traffic!(ip().tcp(40_000, 6379, 0, 0).syn(), b""), Traffic::Program);
        assert_eq!(traffic!(ip().tcp(6379, 40_000, 0, 0).ack(1), b"+OK"), Traffic::Program);
        assert_eq!(traffic!(ip().udp(40_000, 53), b"query"), Traffic::Program);
        assert_eq!(traffic!(ip().icmpv4_echo_request(1, 1), b""), Traffic::Program);

        assert_eq!(traffic!(ip().tcp(40_000, 6379, 0, 0).ack(1), b""), Traffic::Background);
        assert_eq!(traffic!(ip().tcp(40_000, QUIC_PORT, 0, 0).syn(), b""), Traffic::Background);
        assert_eq!(traffic!(ip().udp(GOSSIP_PORT, GOSSIP_PORT), b"ping"), Traffic::Background);
        assert_eq!(Packet::read(b"short").traffic, Traffic::Background);
    }
}
