//! The range of virtual IPs, and its reserved addresses.

use std::fmt;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);
const LOCALHOST: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 24);
/// Networks that no public host uses (RFC 6890).
const NON_PUBLIC: [Ipv4Net; 7] = [
    LOOPBACK,
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15),
    Ipv4Net::new_assert(Ipv4Addr::new(240, 0, 0, 0), 4),
];
const MIN_PREFIX_LEN: u8 = 8;
/// Maximum prefix length: the range must contain the DNS address at offset 53.
const MAX_PREFIX_LEN: u8 = 26;
const DNS_OFFSET: u32 = 53;
const PROBE_OFFSET: u32 = 1;

/// Range of virtual IPs, `127.77.0.0/16` by default.
///
/// The first and last address, [`VirtualIpRange::dns_address`] and [`VirtualIpRange::probe_address`] are reserved.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Ipv4Net")]
pub struct VirtualIpRange(Ipv4Net);

/// The reason why a range cannot be used for virtual IPs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VirtualIpRangeError {
    /// The host could no longer reach the owners of these addresses.
    #[error("{0} has public addresses: choose a range such as 240.77.0.0/16")]
    Public(Ipv4Net),
    /// More than 2^24 addresses.
    #[error("{0} is too large: a prefix of at least /8 is needed")]
    TooLarge(Ipv4Net),
    /// Contains addresses used by the host (`127.0.0.1`, and `127.0.0.53` of systemd-resolved).
    #[error("{0} takes in 127.0.0.0/24, which the host itself uses: choose a range such as 127.77.0.0/16")]
    HoldsLocalhost(Ipv4Net),
    /// Fewer than 64 addresses.
    #[error("{0} is too small: a prefix of at most /26 is needed")]
    TooSmall(Ipv4Net),
}

impl VirtualIpRange {
    /// The range that `starling init` and `starling join` choose. A container takes a loopback address for its own.
    pub const OF_NEW_HOSTS: Self = Self(Ipv4Net::new_assert(Ipv4Addr::new(240, 77, 0, 0), 16));

    /// Host bits are cleared.
    pub fn try_new(net: Ipv4Net) -> Result<Self, VirtualIpRangeError> {
        let net = net.trunc();
        if !NON_PUBLIC.iter().any(|allowed| allowed.contains(&net)) {
            return Err(VirtualIpRangeError::Public(net));
        }
        if net.prefix_len() < MIN_PREFIX_LEN {
            return Err(VirtualIpRangeError::TooLarge(net));
        }
        if net.contains(&LOCALHOST) || LOCALHOST.contains(&net) {
            return Err(VirtualIpRangeError::HoldsLocalhost(net));
        }
        if net.prefix_len() > MAX_PREFIX_LEN {
            return Err(VirtualIpRangeError::TooSmall(net));
        }
        Ok(Self(net))
    }

    /// The range as a network.
    pub const fn net(&self) -> Ipv4Net {
        self.0
    }

    /// Whether the range is within `127.0.0.0/8`. Other ranges need a route, and rules that keep other machines out.
    pub const fn is_loopback(&self) -> bool {
        self.0.addr().is_loopback()
    }

    /// The range with the agent's own addresses, which are always loopback ones. Container engines copy any other DNS server
    /// of the host into containers, and a probe must not leave the host.
    fn of_agent(self) -> Self {
        if self.is_loopback() { self } else { Self::default() }
    }

    /// Address of the DNS server once the capture is installed, port 53: `127.77.0.53`.
    pub fn dns_address(&self) -> Ipv4Addr {
        self.of_agent().address_at(DNS_OFFSET)
    }

    /// Address for testing the redirect: `127.77.0.1`.
    pub fn probe_address(&self) -> Ipv4Addr {
        self.of_agent().address_at(PROBE_OFFSET)
    }

    /// The first and last address. Rules that redirect both cover the whole range.
    pub fn ends(&self) -> [Ipv4Addr; 2] {
        [self.0.network(), self.0.broadcast()]
    }

    /// Whether this address can be assigned to a service.
    pub fn is_assignable(&self, address: Ipv4Addr) -> bool {
        let reserved = [self.0.network(), self.0.broadcast(), self.dns_address(), self.probe_address()];
        self.0.contains(&address) && !reserved.contains(&address)
    }

    /// Whether the address is in the range, including the reserved addresses.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.contains(&address) || address == self.dns_address() || address == self.probe_address()
    }

    /// Number of assignable addresses.
    pub fn capacity(&self) -> usize {
        self.size() as usize - 4
    }

    /// Number of addresses, reserved ones included; at most 2^24.
    pub fn size(self) -> u32 {
        1 << (32 - self.0.prefix_len())
    }

    /// The address at this offset.
    pub fn address_at(self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.0.network().to_bits() + offset)
    }
}

impl TryFrom<Ipv4Net> for VirtualIpRange {
    type Error = VirtualIpRangeError;

    fn try_from(net: Ipv4Net) -> Result<Self, VirtualIpRangeError> {
        Self::try_new(net)
    }
}

impl Default for VirtualIpRange {
    fn default() -> Self {
        Self(Ipv4Net::new_assert(Ipv4Addr::new(127, 77, 0, 0), 16))
    }
}

impl fmt::Display for VirtualIpRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for VirtualIpRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VipRange({})", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_range_reserves_four_addresses() {
        let range = VirtualIpRange::default();
        assert_eq!(range.dns_address(), Ipv4Addr::new(127, 77, 0, 53));
        assert_eq!(range.capacity(), 65_532);
        for reserved in ["127.77.0.0", "127.77.255.255", "127.77.0.53", "127.77.0.1", "127.78.0.5"] {
            assert!(!range.is_assignable(reserved.parse().unwrap()), "{reserved}");
        }
        assert!(range.is_assignable("127.77.0.2".parse().unwrap()));
    }

    #[test]
    fn agent_keeps_its_loopback_addresses_beside_another_range() {
        let range = VirtualIpRange::OF_NEW_HOSTS;
        for own in [range.dns_address(), range.probe_address()] {
            assert!(own.is_loopback() && range.contains(own) && !range.is_assignable(own));
        }
        assert!(!range.contains(Ipv4Addr::new(127, 77, 0, 2)));
    }

    #[test]
    fn invalid_range_is_refused_with_a_hint() {
        let refused = |net: &str| VirtualIpRange::try_new(net.parse().unwrap()).unwrap_err();
        assert!(matches!(refused("11.0.0.0/16"), VirtualIpRangeError::Public(_)));
        assert!(matches!(refused("240.0.0.0/4"), VirtualIpRangeError::TooLarge(_)));
        assert!(matches!(refused("127.0.0.0/8"), VirtualIpRangeError::HoldsLocalhost(_)));
        assert!(matches!(refused("127.0.0.0/16"), VirtualIpRangeError::HoldsLocalhost(_)));
        assert!(matches!(refused("127.0.0.64/26"), VirtualIpRangeError::HoldsLocalhost(_)));
        assert!(matches!(refused("127.9.0.0/27"), VirtualIpRangeError::TooSmall(_)));
        assert!(VirtualIpRange::try_new("127.9.0.0/26".parse().unwrap()).is_ok());
        assert!(VirtualIpRange::try_new("127.128.0.0/9".parse().unwrap()).is_ok());
    }
}
