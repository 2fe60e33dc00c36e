//! IPv4 routes and routing rules of the current network namespace (`linux/rtnetlink.h`, `linux/fib_rules.h`).

use std::io;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use nix::sys::socket::SockProtocol;

use super::{AF_INET, LOOPBACK_INDEX, Message, NLM_F_ACK, NLM_F_DUMP, Socket, attribute};

/// Size of `rtmsg` and of `fib_rule_hdr`.
const HEADER: usize = 12;
const FR_ACT_TO_TBL: u8 = 1;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;

#[derive(Debug, Clone, Copy)]
pub(crate) enum RouteType {
    /// The addresses belong to this host.
    Local,
    /// No socket can have the addresses, so no program can accept a connection to them.
    Unicast,
}

/// `ip route add TYPE DESTINATION dev lo table TABLE proto PROTOCOL [src SOURCE]`
pub(crate) struct LoopbackRoute {
    pub(crate) route_type: RouteType,
    pub(crate) destination: Ipv4Net,
    pub(crate) table: u8,
    pub(crate) protocol: u8,
    pub(crate) source: Option<Ipv4Addr>,
}

impl LoopbackRoute {
    /// `kind` is `RTM_NEWROUTE` or `RTM_DELROUTE`.
    pub(crate) fn change(&self, kind: u16, flags: u16) -> io::Result<()> {
        let Self { route_type, destination, table, protocol, source } = *self;
        let (scope, route_type) = match route_type {
            RouteType::Local => (libc::RT_SCOPE_HOST, libc::RTN_LOCAL),
            RouteType::Unicast => (libc::RT_SCOPE_LINK, libc::RTN_UNICAST),
        };
        let header = [AF_INET, destination.prefix_len(), 0, 0, table, protocol, scope, route_type, 0, 0, 0, 0];

        let mut message = Message::new(kind, NLM_F_ACK | flags, header)
            .with(libc::RTA_DST, &destination.network().octets())
            .with(libc::RTA_OIF, &LOOPBACK_INDEX.to_ne_bytes());
        if let Some(source) = source {
            message = message.with(libc::RTA_PREFSRC, &source.octets());
        }
        Socket::open(SockProtocol::NetlinkRoute)?.execute(&[message])
    }
}

/// `ip rule add fwmark MARK priority PRIORITY table TABLE`
pub(crate) struct MarkRule {
    pub(crate) mark: u8,
    pub(crate) priority: u8,
    pub(crate) table: u8,
}

impl MarkRule {
    /// `kind` is `RTM_NEWRULE` or `RTM_DELRULE`.
    pub(crate) fn change(&self, kind: u16, flags: u16) -> io::Result<()> {
        let header = [AF_INET, 0, 0, 0, self.table, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];
        let message = Message::new(kind, NLM_F_ACK | flags, header)
            .with(FRA_PRIORITY, &u32::from(self.priority).to_ne_bytes())
            .with(FRA_FWMARK, &u32::from(self.mark).to_ne_bytes());
        Socket::open(SockProtocol::NetlinkRoute)?.execute(&[message])
    }
}

/// The destinations of the routes with this table and protocol.
pub(crate) fn destinations(table: u8, protocol: u8) -> io::Result<Vec<Ipv4Net>> {
    let destination = |route: &[u8]| {
        let (&[_, prefix_len, _, _, its_table, its_protocol, ..], attributes) = route.split_first_chunk::<HEADER>()?;
        if its_table != table || its_protocol != protocol {
            return None;
        }

        let address: [u8; 4] = attribute(attributes, libc::RTA_DST)?.try_into().ok()?;
        Ipv4Net::new(address.into(), prefix_len).ok()
    };

    let mut header = [0; HEADER];
    header[0] = AF_INET;
    Socket::open(SockProtocol::NetlinkRoute)?.query(Message::new(libc::RTM_GETROUTE, NLM_F_DUMP, header), destination)
}
