//! Protobuf decoders with limits, so that a peer cannot exhaust memory.

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

/// Maximum number of fields of a message, repeated ones counted each time. An empty field takes two bytes on the wire,
/// but about a hundred in memory. The largest valid messages have a few hundred (request headers).
pub const MAX_FIELDS: usize = 1_024;
/// Maximum number of fields of all nested messages together: the full state of a mesh has about 60,000 members and
/// records.
pub const MAX_NESTED_FIELDS: usize = 65_536;

/// Why a message could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Above the size limit.
    #[error("{what} of {size} bytes: the limit is {limit}")]
    TooLarge {
        /// Message type.
        what: &'static str,
        /// Size in bytes.
        size: usize,
        /// Limit in bytes.
        limit: usize,
    },
    /// Too many fields.
    #[error("{what} of more than {limit} fields")]
    TooMany {
        /// Message type.
        what: &'static str,
        /// Limit.
        limit: usize,
    },
    /// Invalid encoding.
    #[error("{what}: {reason}")]
    Malformed {
        /// Message type.
        what: &'static str,
        /// Error of the decoder.
        reason: String,
    },
}

/// Decodes a protobuf message of at most `limit` bytes.
///
/// Its size in memory is limited, too: prost allocates as it reads, and `Bytes` fields share the input.
///
/// # Errors
/// If the input exceeds `limit`, [`MAX_FIELDS`] or [`MAX_NESTED_FIELDS`], or is invalid.
pub fn message<M: Message + Default>(what: &'static str, bytes: Bytes, limit: usize) -> Result<M, DecodeError> {
    if bytes.len() > limit {
        return Err(DecodeError::TooLarge { what, size: bytes.len(), limit });
    }

    check_field_count(what, &bytes)?;
    M::decode(bytes).map_err(|error| DecodeError::Malformed { what, reason: error.to_string() })
}

/// Enforces the field limits. A field takes at least two bytes, so short messages need no count.
fn check_field_count(what: &'static str, bytes: &[u8]) -> Result<(), DecodeError> {
    if has_more_fields(bytes, MAX_FIELDS) {
        return Err(DecodeError::TooMany { what, limit: MAX_FIELDS });
    }
    // Only mesh states are this large. They consist of messages, so no byte string is miscounted as fields.
    if bytes.len() > 2 * MAX_NESTED_FIELDS && fields(bytes).flat_map(fields).nth(MAX_NESTED_FIELDS).is_some() {
        return Err(DecodeError::TooMany { what, limit: MAX_NESTED_FIELDS });
    }
    Ok(())
}

/// Whether an encoded message has more than `limit` fields, without those of nested messages.
#[must_use]
pub fn has_more_fields(bytes: &[u8], limit: usize) -> bool {
    bytes.len() > 2 * limit && fields(bytes).nth(limit).is_some()
}

/// Yields the payload of each field of an encoded message, and stops at the first error. A numeric field yields an empty
/// slice.
fn fields(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (_, kind) = decode_key(&mut bytes).ok()?;
        let skip = match kind {
            WireType::Varint => {
                decode_varint(&mut bytes).ok()?;
                0
            }
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                let (payload, rest) = bytes.split_at_checked(len)?;
                bytes = rest;
                return Some(payload);
            }
            // Fields of a group count as fields of the message.
            WireType::StartGroup | WireType::EndGroup => 0,
        };

        if skip > bytes.len() {
            return None;
        }
        bytes.advance(skip);
        Some(&[][..])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::v1;

    #[test]
    fn oversized_message_is_refused_before_decoding() {
        let bytes = Bytes::from(v1::GoAway { reason: "x".repeat(100) }.encode_to_vec());
        let error = message::<v1::GoAway>("GoAway", bytes.clone(), 50).unwrap_err();
        assert_eq!(error, DecodeError::TooLarge { what: "GoAway", size: 102, limit: 50 });
        assert!(message::<v1::GoAway>("GoAway", bytes, 102).is_ok());
    }

    #[test]
    fn error_names_the_message_type() {
        let error = message::<v1::GoAway>("GoAway", Bytes::from_static(&[0xff; 4]), 50).unwrap_err();
        assert!(error.to_string().starts_with("GoAway: "), "{error}");
    }

    #[test]
    fn too_many_empty_fields_are_refused() {
        // Two bytes each, and 64 when decoded.
        let headers = |count| v1::StreamHeader { headers: vec![v1::Header::default(); count], ..Default::default() };
        let decode = |count| {
            let bytes = Bytes::from(headers(count).encode_to_vec());
            message::<v1::StreamHeader>("StreamHeader", bytes, 128 * 1024).map(|header| header.headers.len())
        };
        assert_eq!(decode(MAX_FIELDS), Ok(MAX_FIELDS));
        for count in [MAX_FIELDS + 1, 60_000] {
            assert_eq!(decode(count), Err(DecodeError::TooMany { what: "StreamHeader", limit: MAX_FIELDS }));
        }
    }

    #[test]
    fn full_mesh_state_is_accepted_and_millions_of_empty_members_are_not() {
        let join = |state| v1::ControlRequest { kind: Some(v1::control_request::Kind::Join(state)) };
        let decode = |state: v1::JoinState| {
            let bytes = Bytes::from(join(state).encode_to_vec());
            message::<v1::ControlRequest>("ControlRequest", bytes, 8 << 20).map(drop)
        };
        let record = v1::SignedValue { body: vec![1; 90].into(), ..Default::default() };
        let member = v1::MemberState { credential: vec![7; 700].into(), ..Default::default() };
        let full = v1::JoinState { members: vec![member; 1_000], records: vec![record; 60_000], ..Default::default() };
        assert_eq!(decode(full), Ok(()));
        let hollow = v1::JoinState { members: vec![v1::MemberState::default(); 100_000], ..Default::default() };
        assert_eq!(decode(hollow), Err(DecodeError::TooMany { what: "ControlRequest", limit: MAX_NESTED_FIELDS }));
        // The same in parts, which the decoder merges.
        let piece = v1::JoinState { members: vec![v1::MemberState::default(); 10_000], ..Default::default() };
        let pieces = join(piece).encode_to_vec().repeat(10);
        let refused = message::<v1::ControlRequest>("ControlRequest", pieces.into(), 8 << 20).unwrap_err();
        assert_eq!(refused, DecodeError::TooMany { what: "ControlRequest", limit: MAX_NESTED_FIELDS });
    }

    #[test]
    fn unknown_fields_are_skipped() {
        let newer = v1::Trailers { headers: vec![], load: Some(v1::Load { in_flight: 7, ..Default::default() }) };
        let older: v1::GoAway = message("GoAway", Bytes::from(newer.encode_to_vec()), 50).unwrap();
        assert_eq!(older, v1::GoAway::default());
    }
}
