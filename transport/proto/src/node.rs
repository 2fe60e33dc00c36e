//! Nodes: their SPIFFE ID, identity and generation, and the addresses and transports that reach them.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::digest::{self, SHA256};
use serde::{Deserialize, Serialize};

use crate::macros::text_type;
use crate::mesh::v1;

/// Maximum number of shards of one node: one byte of a QUIC connection id names the shard.
pub const MAX_SHARDS: usize = 256;

/// Permanent identity of a node: the first 16 bytes of the SHA-256 hash of its Ed25519 gossip key.
///
/// Displayed as 32 lower-case hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct NodeId([u8; 16]);

/// Orders ids by their bytes. Comparing them as integers avoids a call of `memcmp`, and ids are the keys of most tables.
impl Ord for NodeId {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for NodeId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Why a [`NodeId`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeIdError {
    /// Not 16 bytes.
    #[error("a node id has 16 bytes, not {0}")]
    Length(usize),
    /// Not 32 hexadecimal digits.
    #[error("a node id is written as 32 hexadecimal digits")]
    Text,
}

impl NodeId {
    /// The id for an Ed25519 public key (32 bytes).
    #[must_use]
    pub fn from_public_key(public_key: &[u8]) -> Self {
        let digest = digest::digest(&SHA256, public_key);
        let mut id = [0; 16];
        id.copy_from_slice(&digest.as_ref()[..16]);
        Self(id)
    }

    /// An id from its bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Raw bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Raw bytes for prost.
    #[must_use]
    pub fn to_bytes(&self) -> bytes::Bytes {
        bytes::Bytes::copy_from_slice(&self.0)
    }

    /// The first eight digits, for log lines only.
    #[must_use]
    pub fn short(&self) -> String {
        let mut text = self.to_string();
        text.truncate(8);
        text
    }
}

impl TryFrom<&[u8]> for NodeId {
    type Error = NodeIdError;

    fn try_from(bytes: &[u8]) -> Result<Self, NodeIdError> {
        bytes.try_into().map(Self).map_err(|_| NodeIdError::Length(bytes.len()))
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for NodeId {
    type Err = NodeIdError;

    fn from_str(text: &str) -> Result<Self, NodeIdError> {
        hex::FromHex::from_hex(text).map(Self).map_err(|_| NodeIdError::Text)
    }
}

text_type!(NodeId, NodeIdError);

/// Boot generation of a node: increases at every start, is persisted, and is never below what the mesh remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u32);

impl Generation {
    /// The generation for a new start: max(now, persisted + 1, remembered by the mesh + 1).
    ///
    /// `now` is in Unix seconds. Saturates at `u32::MAX`.
    #[must_use]
    pub fn at_boot(now: u64, persisted: Option<Self>, remembered: Option<Self>) -> Self {
        let next = |known: Option<Self>| known.map_or(0, |generation| generation.0.saturating_add(1));
        let now = u32::try_from(now).unwrap_or(u32::MAX);
        Self(now.max(next(persisted)).max(next(remembered)))
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Address of a node: one IP address, a UDP port for gossip and one for QUIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeAddress {
    /// Advertised address.
    pub ip: IpAddr,
    /// UDP port for SWIM packets.
    pub gossip_port: u16,
    /// UDP port for QUIC: data, admission and control.
    pub quic_port: u16,
}

impl NodeAddress {
    /// Address for SWIM packets.
    #[must_use]
    pub const fn gossip(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.gossip_port)
    }

    /// Address for QUIC connections.
    #[must_use]
    pub const fn quic(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.quic_port)
    }
}

/// Identity of a member in SWIM. If two identities share a `node_id`, the higher (`generation`, `rejoin`) wins; on a
/// tie the known identity stays.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MemberIdentity {
    /// Node.
    pub node_id: NodeId,
    /// Address.
    pub address: NodeAddress,
    /// Boot generation.
    pub generation: Generation,
    /// Number of times it rejoined since its start, after others had declared it down.
    pub rejoin: u16,
    /// Reserved for dividing a mesh into cells.
    pub cell: u16,
}

impl MemberIdentity {
    /// Is `other` a later start with the same key at another address? If this node still runs, two nodes share one key.
    #[must_use]
    pub fn is_run_elsewhere(&self, other: &Self) -> bool {
        self.node_id == other.node_id && self.generation < other.generation && self.address != other.address
    }
}

impl fmt::Debug for MemberIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}#{}.{}", self.node_id.short(), self.address.gossip(), self.generation, self.rejoin)
    }
}

/// Why a message contains no valid [`MemberIdentity`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberIdentityError {
    /// The node id is malformed.
    #[error("node_id: {0}")]
    NodeId(#[from] NodeIdError),
    /// An address that is neither 4 nor 16 bytes.
    #[error("ip: an address has 4 or 16 bytes, not {0}")]
    Ip(usize),
    /// An address that cannot be a destination.
    #[error("ip: {0} is unspecified, multicast or broadcast")]
    Unreachable(IpAddr),
    /// A number out of range.
    #[error("{0}: out of range")]
    Range(&'static str),
}

impl From<&MemberIdentity> for v1::NodeIdentity {
    fn from(identity: &MemberIdentity) -> Self {
        let ip = match identity.address.ip {
            IpAddr::V4(ip) => bytes::Bytes::copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => bytes::Bytes::copy_from_slice(&ip.octets()),
        };
        Self {
            node_id: identity.node_id.to_bytes(),
            ip,
            gossip_port: identity.address.gossip_port.into(),
            quic_port: identity.address.quic_port.into(),
            generation: identity.generation.0,
            rejoin: identity.rejoin.into(),
            cell: identity.cell.into(),
        }
    }
}

impl TryFrom<&v1::NodeIdentity> for MemberIdentity {
    type Error = MemberIdentityError;

    fn try_from(wire: &v1::NodeIdentity) -> Result<Self, MemberIdentityError> {
        let ip = match wire.ip.len() {
            4 => IpAddr::from(<[u8; 4]>::try_from(&wire.ip[..]).map_err(|_| MemberIdentityError::Ip(4))?),
            16 => IpAddr::from(<[u8; 16]>::try_from(&wire.ip[..]).map_err(|_| MemberIdentityError::Ip(16))?),
            other => return Err(MemberIdentityError::Ip(other)),
        };

        let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
        if ip.is_unspecified() || ip.is_multicast() || broadcast {
            return Err(MemberIdentityError::Unreachable(ip));
        }

        let port = |port: u32, name| match u16::try_from(port) {
            Ok(port) if port != 0 => Ok(port),
            _ => Err(MemberIdentityError::Range(name)),
        };
        Ok(Self {
            node_id: NodeId::try_from(&wire.node_id[..])?,
            address: NodeAddress {
                ip,
                gossip_port: port(wire.gossip_port, "gossip_port")?,
                quic_port: port(wire.quic_port, "quic_port")?,
            },
            generation: Generation(wire.generation),
            rejoin: u16::try_from(wire.rejoin).map_err(|_| MemberIdentityError::Range("rejoin"))?,
            cell: u16::try_from(wire.cell).map_err(|_| MemberIdentityError::Range("cell"))?,
        })
    }
}

/// An address where a node asks for admission.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Seed {
    /// A QUIC address.
    Addr(SocketAddr),
    /// All addresses of a DNS name, looked up again for each attempt.
    Dns {
        /// The name.
        name: String,
        /// The QUIC port at each of its addresses.
        port: u16,
    },
}

impl FromStr for Seed {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("'{text}' is not a seed");
        if let Some((name, port)) = text.strip_prefix("dns:").and_then(|rest| rest.rsplit_once(':')) {
            return Ok(Self::Dns { name: name.to_owned(), port: port.parse().map_err(|_| invalid())? });
        }
        text.parse().map(Self::Addr).map_err(|_| invalid())
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Addr(address) => address.fmt(f),
            Self::Dns { name, port } => write!(f, "dns:{name}:{port}"),
        }
    }
}

/// Transports that connections between nodes may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TransportMode {
    /// QUIC, and TCP where and while UDP is blocked.
    #[default]
    Both,
    /// QUIC alone.
    Quic,
    /// TCP alone for connections that this node opens. Other nodes may connect to it over either.
    Tcp,
}

/// Suffix of the node names of pods, such as `web-0.shop.pod`. Hosts that join with a token cannot have such a name.
pub const POD_SUFFIX: &str = ".pod";

/// Trust domain of a mesh, such as `demo.example`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TrustDomain(Arc<str>);

/// SPIFFE id of a node, the name in its certificate: `spiffe://<trust-domain>/node/<name>` (SPIFFE-ID specification,
/// section 2).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpiffeId {
    trust_domain: TrustDomain,
    node: Arc<str>,
}

/// Why a [`SpiffeId`] or [`TrustDomain`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpiffeIdError {
    /// Not `spiffe://<trust-domain>/node/<name>`.
    #[error("'{0}' is not of the form spiffe://<trust-domain>/node/<name>")]
    Shape(String),
    /// The trust domain is no lower-case DNS name.
    #[error("'{0}' is not a trust domain: 1 to 255 of a-z, 0-9, '.', '-' and '_'")]
    TrustDomain(String),
    /// The node name is invalid.
    #[error("'{0}' is not a node name: 1 to 63 of a-z, A-Z, 0-9, '.', '-' and '_', not starting with '.' or '-'")]
    Node(String),
}

impl TrustDomain {
    /// The domain as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for TrustDomain {
    type Err = SpiffeIdError;

    fn from_str(text: &str) -> Result<Self, SpiffeIdError> {
        let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-_".contains(&byte);
        if (1..=255).contains(&text.len()) && text.bytes().all(allowed) {
            Ok(Self(text.into()))
        } else {
            Err(SpiffeIdError::TrustDomain(text.to_owned()))
        }
    }
}

impl SpiffeId {
    /// The id of a node.
    ///
    /// # Errors
    /// If the name is empty, too long or has invalid characters.
    pub fn try_new(trust_domain: TrustDomain, node: &str) -> Result<Self, SpiffeIdError> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        let is_valid = (1..=63).contains(&node.len()) && node.bytes().all(allowed) && !node.starts_with(['.', '-']);
        if is_valid { Ok(Self { trust_domain, node: node.into() }) } else { Err(SpiffeIdError::Node(node.to_owned())) }
    }

    /// Trust domain.
    #[must_use]
    pub const fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// Node name.
    #[must_use]
    pub fn node(&self) -> &str {
        &self.node
    }
}

impl FromStr for SpiffeId {
    type Err = SpiffeIdError;

    fn from_str(text: &str) -> Result<Self, SpiffeIdError> {
        let shape = || SpiffeIdError::Shape(text.to_owned());
        let rest = text.strip_prefix("spiffe://").ok_or_else(shape)?;
        let (domain, path) = rest.split_once('/').ok_or_else(shape)?;
        Self::try_new(domain.parse()?, path.strip_prefix("node/").ok_or_else(shape)?)
    }
}

impl fmt::Display for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "spiffe://{}/node/{}", self.trust_domain, self.node)
    }
}

impl fmt::Debug for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SpiffeId({self})")
    }
}

impl fmt::Display for TrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_type!(TrustDomain, SpiffeIdError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_round_trips_as_text() {
        let id = NodeId::from_public_key(&[7; 32]);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(id.short().len(), 8);
        assert_eq!("xyz".parse::<NodeId>(), Err(NodeIdError::Text));
        assert_eq!(NodeId::try_from(&[0_u8; 3][..]), Err(NodeIdError::Length(3)));
    }

    #[test]
    fn generation_exceeds_disk_mesh_and_clock() {
        let g = |n| Some(Generation(n));
        assert_eq!(Generation::at_boot(100, None, None), Generation(100));
        assert_eq!(Generation::at_boot(100, g(100), None), Generation(101));
        assert_eq!(Generation::at_boot(50, g(100), g(300)), Generation(301));
        assert_eq!(Generation::at_boot(u64::MAX, g(u32::MAX), None), Generation(u32::MAX));
    }

    fn identity() -> MemberIdentity {
        MemberIdentity {
            node_id: NodeId::from_public_key(&[1; 32]),
            address: NodeAddress { ip: IpAddr::from([10, 0, 0, 1]), gossip_port: 7946, quic_port: 7947 },
            generation: Generation(9),
            rejoin: 2,
            cell: 0,
        }
    }

    #[test]
    fn identity_round_trips() {
        let wire = v1::NodeIdentity::from(&identity());
        assert_eq!(MemberIdentity::try_from(&wire), Ok(identity()));
    }

    #[test]
    fn unreachable_address_is_refused() {
        let wire = v1::NodeIdentity::from(&identity());
        let ip = |ip: &[u8]| v1::NodeIdentity { ip: bytes::Bytes::copy_from_slice(ip), ..wire.clone() };
        for (bad, error) in [
            (ip(&[0; 4]), MemberIdentityError::Unreachable(IpAddr::from([0; 4]))),
            (ip(&[255; 4]), MemberIdentityError::Unreachable(IpAddr::from([255; 4]))),
            (ip(&[1; 5]), MemberIdentityError::Ip(5)),
            (v1::NodeIdentity { quic_port: 0, ..wire.clone() }, MemberIdentityError::Range("quic_port")),
            (v1::NodeIdentity { gossip_port: 65_536, ..wire.clone() }, MemberIdentityError::Range("gossip_port")),
            (v1::NodeIdentity { rejoin: 65_536, ..wire.clone() }, MemberIdentityError::Range("rejoin")),
        ] {
            assert_eq!(MemberIdentity::try_from(&bad), Err(error));
        }
    }

    #[test]
    fn spiffe_id_round_trips_as_text() {
        let id: SpiffeId = "spiffe://demo.example/node/web-1".parse().unwrap();
        assert_eq!((id.trust_domain().as_str(), id.node()), ("demo.example", "web-1"));
        assert_eq!(id.to_string(), "spiffe://demo.example/node/web-1");
    }

    #[test]
    fn other_uris_are_refused() {
        for bad in [
            "",
            "spiffe://",
            "spiffe://demo.example",
            "spiffe://demo.example/svc/web",
            "spiffe://demo.example/node/",
            "spiffe://demo.example/node/a/b",
            "spiffe://Demo/node/a",
            "https://demo.example/node/a",
            "spiffe://demo.example/node/..",
        ] {
            assert!(bad.parse::<SpiffeId>().is_err(), "{bad}");
        }
    }
}
