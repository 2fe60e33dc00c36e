//! `source_address`: the address from which the agent connects to a program, so that mesh callers do not pass for local ones.

use std::fmt;
use std::net::{AddrParseError, IpAddr, SocketAddr};
use std::str::FromStr;

use starling_proto::Protocol;

use super::read::{invalid, text};
use super::schema::Type;

const PER_NODE: &str = "per-node";

/// The remedy for [`appears_local`].
pub const SOURCE_ADDRESS_HINT: &str = "write source_address = \"127.0.0.6\" in [defaults] or [[service]], or \"127.0.0.1\" if the program may trust all callers";

/// A value of `source_address`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAddress {
    /// The same address for all callers.
    Fixed(IpAddr),
    /// One address for each calling node.
    PerNode,
}

impl SourceAddress {
    pub(crate) fn key_type() -> Type<Self> {
        Type::new("IP address or `\"per-node\"`", |raw| {
            let text = text(raw)?.trim();
            let is_unicast =
                |source: &Self| !matches!(source, Self::Fixed(ip) if ip.is_unspecified() || ip.is_multicast());

            let hint = "write an IP address of this host without a port, such as \"127.0.0.6\", or \"per-node\"";
            let source = text.parse().ok().filter(is_unicast);
            source.ok_or_else(|| invalid(format!("'{text}' is not an address to connect from"), hint))
        })
    }

    /// Whether a connection from this source can reach `target`. Per-node addresses reach only IPv4 loopback addresses.
    pub(crate) const fn reaches(self, target: IpAddr) -> bool {
        match self {
            Self::Fixed(ip) => ip.is_ipv4() == target.is_ipv4() && (target.is_loopback() || !ip.is_loopback()),
            Self::PerNode => target.is_ipv4() && target.is_loopback(),
        }
    }
}

impl FromStr for SourceAddress {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == PER_NODE { Ok(Self::PerNode) } else { text.parse().map(Self::Fixed) }
    }
}

impl fmt::Display for SourceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(ip) => ip.fmt(f),
            Self::PerNode => f.write_str(PER_NODE),
        }
    }
}

/// Whether a program sees mesh callers as localhost, only because no source address is set.
///
/// Only TCP and `detect` ports count: their programs, such as databases, may trust localhost.
#[must_use]
pub fn appears_local(protocol: Protocol, address: SocketAddr, source: Option<SourceAddress>) -> bool {
    matches!(protocol, Protocol::Tcp | Protocol::Detect)
        && address.ip().to_canonical().is_loopback()
        && source.is_none()
}
