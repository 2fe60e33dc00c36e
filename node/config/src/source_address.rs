//! `source_address`: the address from which the agent connects to a program, so that mesh callers do not pass for local ones.

use std::fmt;
use std::net::{AddrParseError, IpAddr, Ipv4Addr};
use std::str::FromStr;

use super::read::{invalid, text};
use super::schema::Type;

const PER_NODE: &str = "per-node";

/// A value of `source_address`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAddress {
    /// The same address for all callers.
    Fixed(IpAddr),
    /// One address for each calling node.
    PerNode,
    /// The default: an address that a program on this host does not take for its own, if the host has one (decision 76).
    Automatic {
        /// The address at which other nodes reach this one, unless that is loopback.
        node: Option<IpAddr>,
    },
}

impl SourceAddress {
    pub(crate) fn key_type() -> Type<Self> {
        Type::new("IP address or `\"per-node\"`", |raw| {
            let text = text(raw)?.trim();
            let is_unicast =
                |source: &Self| !matches!(source, Self::Fixed(ip) if ip.is_unspecified() || ip.is_multicast());

            let hint = "write an IP address of this host without a port, such as \"127.0.0.1\", or \"per-node\"";
            let source = text.parse().ok().filter(is_unicast);
            source.ok_or_else(|| invalid(format!("'{text}' is not an address to connect from"), hint))
        })
    }

    /// Whether a connection from this source can reach `target`. Per-node addresses reach only IPv4 loopback addresses.
    pub(crate) const fn reaches(self, target: IpAddr) -> bool {
        match self {
            Self::Fixed(ip) => ip.is_ipv4() == target.is_ipv4() && (target.is_loopback() || !ip.is_loopback()),
            Self::PerNode => target.is_ipv4() && target.is_loopback(),
            Self::Automatic { .. } => true,
        }
    }

    /// Whether this is a loopback address other than 127.0.0.1. It suggests a protection that it does not give, because
    /// programs such as Redis trust all of 127.0.0.0/8.
    #[must_use]
    pub fn is_disguised_localhost(self) -> bool {
        matches!(self, Self::Fixed(IpAddr::V4(ip)) if ip.is_loopback() && ip != Ipv4Addr::LOCALHOST)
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
            Self::Automatic { .. } => f.write_str("automatic"),
        }
    }
}
