//! Builds packets, notices and records without the checks of an engine, for fuzzers and for tests with hostile members.

use bytes::Bytes;
use foca::{Header, Member, Message};
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId};

pub use foca::State as SwimState;

use crate::catalog;
use crate::swim::{SwimIdentity, SwimPacket};
use crate::{Keyring, Rejection, SigningKey, envelope, notice, verify};

/// Maximum size of a datagram, in bytes.
pub const MAX_DATAGRAM: usize = envelope::MAX_DATAGRAM;

/// Signs a packet and encrypts it with the key in use. `None` if it does not fit into a datagram.
#[must_use]
pub fn seal(packet: &v1::Packet, key: &SigningKey, keyring: &Keyring, nonce: [u8; 12]) -> Option<Bytes> {
    envelope::seal(packet, key, keyring, keyring.in_use(), nonce)
}

/// Encrypts arbitrary bytes as the content of a datagram.
#[must_use]
pub fn seal_bytes(inside: &[u8], keyring: &Keyring, nonce: [u8; 12]) -> Option<Bytes> {
    envelope::seal_bytes(inside.to_vec(), keyring, keyring.in_use(), nonce)
}

/// Decrypts a datagram without verifying its signature.
///
/// # Errors
/// As an engine rejects it.
pub fn open(datagram: &[u8], keyring: &Keyring) -> Result<v1::Packet, Rejection> {
    envelope::open(datagram, keyring).map(|opened| opened.packet)
}

/// Parses and re-encodes a SWIM packet.
///
/// # Errors
/// Why it is malformed.
pub fn swim(bytes: &[u8]) -> Result<Bytes, String> {
    let packet = SwimPacket::parse(bytes).map_err(|error| error.to_string())?;
    packet.encode().map_err(|error| error.to_string())
}

/// A SWIM gossip packet with updates (identity, incarnation, state). `None` if it is too large.
#[must_use]
pub fn gossip(from: MemberIdentity, to: MemberIdentity, updates: &[(MemberIdentity, u16, SwimState)]) -> Option<Bytes> {
    let header =
        Header { src: SwimIdentity(from), src_incarnation: 0, dst: SwimIdentity(to), message: Message::Gossip };
    let updates =
        updates.iter().map(|(identity, incarnation, state)| Member::new(SwimIdentity(*identity), *incarnation, *state));
    SwimPacket { header, updates: updates.collect() }.encode().ok()
}

/// Signs a notice without checking it.
pub fn sign_notice(notice: &mut v1::Notice, key: &SigningKey) {
    notice.signature = Bytes::copy_from_slice(&key.sign(&notice::signed_bytes(notice)));
}

/// Parses a notice without verifying its signature.
///
/// # Errors
/// As an engine rejects it.
pub fn read_notice(notice: &v1::Notice) -> Result<NodeId, Rejection> {
    let author = notice::author(notice)?;
    notice::parse(notice).map(|_| author)
}

/// Signs a record without checking it.
pub fn sign_value(value: &mut v1::SignedValue, key: &SigningKey) {
    value.signature = Bytes::copy_from_slice(&key.sign(&catalog::signed_bytes(value)));
}

/// Verifies the signature of a record.
#[must_use]
pub fn is_signed_by(value: &v1::SignedValue, public_key: &[u8; 32]) -> bool {
    verify(public_key, &catalog::signed_bytes(value), &value.signature)
}
