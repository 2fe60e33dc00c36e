//! foca's packets: codec, member identity, and a parser that allows to filter updates before foca processes them.

use std::fmt;
use std::net::IpAddr;

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use foca::{Codec, Header, Member, Message};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId};

use crate::admission::rank;

/// Maximum size of the SWIM part of a packet, in bytes. The rest of the datagram is for the packet's own fields and for
/// notices.
pub(crate) const MAX_SWIM: usize = 960;
const CONFIG: Configuration<LittleEndian, Varint, Limit<MAX_SWIM>> =
    bincode::config::standard().with_limit::<MAX_SWIM>();
/// More than any header or member needs: three identities of at most 42 bytes, and some small numbers.
const SCRATCH: usize = 256;

/// A SWIM packet of foca: a header, and updates about other members.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SwimPacket {
    pub(crate) header: Header<SwimIdentity>,
    pub(crate) updates: Vec<Member<SwimIdentity>>,
}

impl SwimPacket {
    /// Parses a whole packet. Nothing may follow the updates: foca's custom broadcasts are not used.
    pub(crate) fn parse(mut bytes: &[u8]) -> Result<Self, CodecError> {
        let malformed = |what: &str| Err(CodecError::Malformed(what.to_owned()));
        if bytes.len() > MAX_SWIM {
            return malformed("too large");
        }

        let mut codec = Bincode::default();
        let header = codec.decode_header(&mut bytes)?;
        let mut updates = Vec::new();
        match header.message {
            Message::Broadcast => return malformed("broadcasts are not in use"),
            Message::Announce | Message::TurnUndead => {}
            _ => {
                if bytes.len() < 2 {
                    return malformed("no count of updates");
                }

                // Bounded by the length of the packet.
                for _ in 0..bytes.get_u16() {
                    updates.push(codec.decode_member(&mut bytes)?);
                }
            }
        }

        if bytes.is_empty() { Ok(Self { header, updates }) } else { malformed("bytes after the end") }
    }

    /// Parses only the header; the rest may be malformed.
    pub(crate) fn header(mut bytes: &[u8]) -> Result<Header<SwimIdentity>, CodecError> {
        Bincode::default().decode_header(&mut bytes)
    }

    /// Encodes the packet in foca's format.
    pub(crate) fn encode(&self) -> Result<Bytes, CodecError> {
        let mut codec = Bincode::default();
        let mut buffer = BytesMut::with_capacity(MAX_SWIM).limit(MAX_SWIM);
        codec.encode_header(&self.header, &mut buffer)?;
        if !matches!(self.header.message, Message::Announce | Message::TurnUndead) {
            let count = u16::try_from(self.updates.len()).map_err(|_| CodecError::Full(self.updates.len()))?;
            if buffer.remaining_mut() < 2 {
                return Err(CodecError::Full(2));
            }
            buffer.put_u16(count);
            for update in &self.updates {
                codec.encode_member(update, &mut buffer)?;
            }
        }
        Ok(buffer.into_inner().freeze())
    }
}

/// A member's identity for foca. The node id is the address; the higher (generation, rejoin) wins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SwimIdentity(pub(crate) MemberIdentity);

impl SwimIdentity {
    pub(crate) const fn node(&self) -> NodeId {
        self.0.node_id
    }
}

impl foca::Identity for SwimIdentity {
    type Addr = NodeId;

    /// Raises only `rejoin`, so that records stay valid when a node returns to the mesh.
    fn renew(&self) -> Option<Self> {
        let rejoin = self.0.rejoin.checked_add(1)?;
        Some(Self(MemberIdentity { rejoin, ..self.0 }))
    }

    fn addr(&self) -> NodeId {
        self.node()
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        rank(&self.0) > rank(&adversary.0)
    }
}

/// The encoded form of an identity: node id, IP address, gossip port, QUIC port, generation, `rejoin` and cell.
type Wire = ([u8; 16], IpAddr, u16, u16, u32, u16, u16);

impl Serialize for SwimIdentity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let MemberIdentity { node_id, address, generation, rejoin, cell } = self.0;
        let wire: Wire =
            (*node_id.as_bytes(), address.ip, address.gossip_port, address.quic_port, generation.0, rejoin, cell);
        wire.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SwimIdentity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (node, ip, gossip_port, quic_port, generation, rejoin, cell) = Wire::deserialize(deserializer)?;
        let identity = MemberIdentity {
            node_id: NodeId::from_bytes(node),
            address: NodeAddress { ip, gossip_port, quic_port },
            generation: Generation(generation),
            rejoin,
            cell,
        };
        // Applies the validation of the protobuf message.
        MemberIdentity::try_from(&v1::NodeIdentity::from(&identity)).map(Self).map_err(D::Error::custom)
    }
}

impl fmt::Debug for SwimIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// foca's codec: bincode with a size limit.
#[derive(Debug, Clone)]
pub(crate) struct Bincode {
    scratch: [u8; SCRATCH],
}

/// Why a SWIM packet can't be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    /// The item does not fit into the rest of the packet.
    #[error("no room: {0} bytes are needed")]
    Full(usize),
    #[error("can't be encoded: {0}")]
    Encode(String),
    #[error("malformed: {0}")]
    Malformed(String),
}

impl Default for Bincode {
    fn default() -> Self {
        Self { scratch: [0; SCRATCH] }
    }
}

impl Bincode {
    /// Encodes into a scratch buffer first, so that an item that does not fit leaves no partial data.
    fn write(&mut self, item: &impl Serialize, mut buffer: impl BufMut) -> Result<(), CodecError> {
        let written = bincode::serde::encode_into_slice(item, &mut self.scratch, CONFIG)
            .map_err(|error| CodecError::Encode(error.to_string()))?;
        if written > buffer.remaining_mut() {
            return Err(CodecError::Full(written));
        }
        buffer.put_slice(&self.scratch[..written]);
        Ok(())
    }

    fn read<T: DeserializeOwned>(mut buffer: impl Buf) -> Result<T, CodecError> {
        let (item, read) = bincode::serde::decode_from_slice(buffer.chunk(), CONFIG)
            .map_err(|error| CodecError::Malformed(error.to_string()))?;
        buffer.advance(read);
        Ok(item)
    }
}

impl foca::Codec<SwimIdentity> for Bincode {
    type Error = CodecError;

    fn encode_header(&mut self, header: &Header<SwimIdentity>, buffer: impl BufMut) -> Result<(), CodecError> {
        self.write(header, buffer)
    }

    fn decode_header(&mut self, buffer: impl Buf) -> Result<Header<SwimIdentity>, CodecError> {
        Self::read(buffer)
    }

    fn encode_member(&mut self, member: &Member<SwimIdentity>, buffer: impl BufMut) -> Result<(), CodecError> {
        self.write(member, buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> Result<Member<SwimIdentity>, CodecError> {
        Self::read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use foca::{Codec, Message, State};
    use proptest::prelude::*;
    use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId};

    use super::*;

    fn identity(n: u8) -> SwimIdentity {
        SwimIdentity(crate::sim::identity(NodeId::from_public_key(&[n])))
    }

    fn packet(message: Message<SwimIdentity>, updates: usize) -> SwimPacket {
        let header = Header { src: identity(1), src_incarnation: 3, dst: identity(2), message };
        SwimPacket { header, updates: vec![Member::alive(identity(3)); updates] }
    }

    #[test]
    fn swim_packet_round_trips() {
        for packet in [
            packet(Message::Ping(1), 0),
            packet(Message::Gossip, 3),
            packet(Message::Announce, 0),
            packet(Message::TurnUndead, 0),
            packet(Message::ForwardedAck { origin: identity(4), probe_number: 1 }, 1),
        ] {
            assert_eq!(SwimPacket::parse(&packet.encode().unwrap()).unwrap(), packet);
        }
    }

    #[test]
    fn packet_with_trailing_bytes_is_malformed() {
        for packet in [packet(Message::Ping(1), 1), packet(Message::Announce, 0)] {
            let mut bytes = packet.encode().unwrap().to_vec();
            bytes.push(0);
            assert!(SwimPacket::parse(&bytes).is_err());
        }
        assert!(SwimPacket::parse(&packet(Message::Broadcast, 0).encode().unwrap()).is_err());
        assert!(SwimPacket::parse(&[0; MAX_SWIM + 1]).is_err());
    }

    #[test]
    fn packet_with_too_many_updates_is_not_encoded() {
        assert!(packet(Message::Gossip, 100).encode().is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..1_000)) {
            if let Ok(packet) = SwimPacket::parse(&bytes) {
                prop_assert!(packet.encode().is_ok());
            }
        }
    }

    fn largest_identity() -> SwimIdentity {
        SwimIdentity(MemberIdentity {
            node_id: NodeId::from_public_key(b"a"),
            address: NodeAddress { ip: IpAddr::from([0xfd; 16]), gossip_port: u16::MAX, quic_port: u16::MAX },
            generation: Generation(u32::MAX),
            rejoin: u16::MAX,
            cell: u16::MAX,
        })
    }

    #[test]
    fn headers_and_members_round_trip() {
        let mut codec = Bincode::default();
        let header = Header {
            src: largest_identity(),
            src_incarnation: u16::MAX,
            dst: largest_identity(),
            message: Message::PingReq { target: largest_identity(), probe_number: 255 },
        };
        let member = Member::new(largest_identity(), 7, State::Suspect);
        let mut buffer = Vec::new();
        codec.encode_header(&header, &mut buffer).unwrap();
        codec.encode_member(&member, &mut buffer).unwrap();
        let mut rest = &buffer[..];
        assert_eq!(codec.decode_header(&mut rest).unwrap(), header);
        assert_eq!(codec.decode_member(&mut rest).unwrap(), member);
        assert!(rest.is_empty());
    }

    #[test]
    fn member_that_does_not_fit_leaves_no_partial_data() {
        let mut codec = Bincode::default();
        let mut buffer = Vec::new().limit(20);
        let error = codec.encode_member(&Member::alive(largest_identity()), &mut buffer).unwrap_err();
        assert!(matches!(error, CodecError::Full(_)), "{error}");
        assert!(buffer.get_ref().is_empty());
    }

    #[test]
    fn unspecified_address_is_malformed() {
        let mut codec = Bincode::default();
        let mut nowhere = largest_identity();
        nowhere.0.address.ip = IpAddr::from([0; 4]);
        let mut buffer = Vec::new();
        codec.encode_member(&Member::alive(nowhere), &mut buffer).unwrap();
        assert!(matches!(codec.decode_member(&buffer[..]), Err(CodecError::Malformed(_))));
    }
}
