//! Reads the fields of a protobuf message one by one, without copies.

use prost::encoding::decode_varint;

use crate::decode::{DecodeError, MAX_FIELDS};

/// A compact form of [`DecodeError`], so that the `Result` of reading each field stays small.
#[derive(Debug, Clone, Copy)]
pub(super) enum Invalid {
    Malformed(&'static str),
    TooManyFields,
    /// The size in bytes, as sent or decompressed.
    TooLarge(usize),
}

impl Invalid {
    /// `what` names the message, and `limit` is its maximum size.
    #[cold]
    pub(super) fn into_error(self, what: &'static str, limit: usize) -> DecodeError {
        match self {
            Self::Malformed(reason) => DecodeError::Malformed { what, reason: reason.to_owned() },
            Self::TooManyFields => DecodeError::TooMany { what, limit: MAX_FIELDS },
            Self::TooLarge(size) => DecodeError::TooLarge { what, size, limit },
        }
    }
}

const WRONG_TYPE: Invalid = Invalid::Malformed("a field has the wrong type");
const TRUNCATED: Invalid = Invalid::Malformed("a field is longer than the message");

pub(super) struct Fields<'m> {
    rest: &'m [u8],
    count: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Value<'m> {
    Varint(u64),
    Fixed64(u64),
    /// No known field has this type.
    Fixed32,
    Bytes(&'m [u8]),
}

impl<'m> Fields<'m> {
    pub(super) const fn of(message: &'m [u8]) -> Self {
        Self { rest: message, count: 0 }
    }

    /// The tag and the value of the next field.
    #[allow(clippy::inline_always, reason = "a call returns its large result through memory, for each field")]
    #[inline(always)]
    pub(super) fn next(&mut self) -> Result<Option<(u32, Value<'m>)>, Invalid> {
        if self.rest.is_empty() {
            return Ok(None);
        }

        self.count += 1;
        if self.count > MAX_FIELDS {
            return Err(Invalid::TooManyFields);
        }

        let key = self.varint()?;
        let Ok(tag @ 1..) = u32::try_from(key).map(|key| key >> 3) else {
            return Err(Invalid::Malformed("a field has no tag"));
        };
        // The low three bits of the key are the wire type, and the others are the tag.
        let value = match key & 7 {
            0 => Value::Varint(self.varint()?),
            1 => Value::Fixed64(u64::from_le_bytes(self.array()?)),
            2 => {
                let length = usize::try_from(self.varint()?).map_err(|_| TRUNCATED)?;
                Value::Bytes(self.rest.split_off(..length).ok_or(TRUNCATED)?)
            }
            5 => self.array::<4>().map(|_| Value::Fixed32)?,
            _ => return Err(Invalid::Malformed("a field has an unknown type")),
        };
        Ok(Some((tag, value)))
    }

    #[inline]
    fn varint(&mut self) -> Result<u64, Invalid> {
        if let [byte @ ..0x80, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok((*byte).into());
        }
        decode_varint(&mut self.rest).map_err(|_| Invalid::Malformed("a number has no end"))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Invalid> {
        let (array, rest) = self.rest.split_first_chunk().ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(*array)
    }
}

impl<'m> Value<'m> {
    pub(super) const fn u64(self) -> Result<u64, Invalid> {
        if let Self::Varint(number) = self { Ok(number) } else { Err(WRONG_TYPE) }
    }

    #[allow(clippy::cast_possible_truncation, reason = "as in protobuf")]
    pub(super) fn u32(self) -> Result<u32, Invalid> {
        self.u64().map(|number| number as u32)
    }

    pub(super) fn bool(self) -> Result<bool, Invalid> {
        self.u64().map(|number| number != 0)
    }

    pub(super) const fn fixed64(self) -> Result<u64, Invalid> {
        if let Self::Fixed64(number) = self { Ok(number) } else { Err(WRONG_TYPE) }
    }

    pub(super) const fn bytes(self) -> Result<&'m [u8], Invalid> {
        if let Self::Bytes(bytes) = self { Ok(bytes) } else { Err(WRONG_TYPE) }
    }

    pub(super) fn string(self) -> Result<String, Invalid> {
        str::from_utf8(self.bytes()?).map(str::to_owned).map_err(|_| Invalid::Malformed("a string is not UTF-8"))
    }
}
