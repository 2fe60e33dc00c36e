//! Decodes header messages.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use prost::Message;

use super::fields::{Fields, Invalid, Value};
use super::header_compression::{DecoderTable, ReceivedHeader};
use super::{HeaderCompression, INDEX_KEY, INDEX_TAG, REQUEST_ACK_TAG, RESPONSE_ACK_TAG};
use crate::decode::{self, DecodeError};
use crate::header_list::{Field, HeaderList, InvalidField};
use crate::mesh::v1;

/// A received [`v1::StreamHeader`] or [`v1::ResponseHead`]. The HTTP headers are in `headers`; the field of that name in
/// `message` stays empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Head<M> {
    /// All other fields.
    pub message: M,
    /// The valid headers.
    pub headers: HeaderList,
    /// The error of the first header that was left out as invalid. Such a message must not be forwarded.
    pub invalid_header: Option<InvalidField>,
}

impl<M> Deref for Head<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.message
    }
}

impl<M> DerefMut for Head<M> {
    fn deref_mut(&mut self) -> &mut M {
        &mut self.message
    }
}

impl<M> Head<M> {
    /// `message` must have no headers.
    pub fn new(message: M, headers: HeaderList) -> Self {
        Self { message, headers, invalid_header: None }
    }

    fn wire_headers(&self) -> Vec<v1::Header> {
        let copy = Bytes::copy_from_slice;
        self.headers
            .iter()
            .map(|field: Field<'_>| v1::Header { name: copy(field.name()), value: copy(field.value()) })
            .collect()
    }

    fn add_header(&mut self, name: &[u8], value: &[u8]) {
        if let Err(invalid) = self.headers.try_append(name, value) {
            self.invalid_header.get_or_insert(invalid);
        }
    }

    fn add_received(&mut self, header: Received<'_>) {
        match header {
            Received::Entry(ReceivedHeader { valid: Some(field), .. }) => self.headers.push(field.as_field()),
            _ => self.add_header(header.name(), header.value()),
        }
    }
}

impl From<Head<v1::StreamHeader>> for v1::StreamHeader {
    fn from(head: Head<Self>) -> Self {
        Self { headers: head.wire_headers(), ..head.message }
    }
}

impl From<Head<v1::ResponseHead>> for v1::ResponseHead {
    fn from(head: Head<Self>) -> Self {
        Self { headers: head.wire_headers(), ..head.message }
    }
}

/// A header message that can be decoded.
pub trait DecodeHeader: Sized {
    /// Decodes a message of at most `limit` bytes. Its `Bytes` fields share the input.
    ///
    /// # Errors
    /// If it is longer, or invalid.
    fn read(bytes: Bytes, limit: usize, compression: &mut HeaderCompression) -> Result<Self, DecodeError>;
}

/// Messages without header compression.
macro_rules! plain {
    ($($head:ident)*) => {$(
        impl DecodeHeader for v1::$head {
            fn read(bytes: Bytes, limit: usize, _: &mut HeaderCompression) -> Result<Self, DecodeError> {
                decode::message(stringify!($head), bytes, limit)
            }
        }
    )*};
}
plain!(ControlRequest ControlResponse ControlPush EnrollRequest EnrollResponse TakeOver PauseNotices LinkHello LinkMessage);

impl DecodeHeader for Head<v1::StreamHeader> {
    fn read(bytes: Bytes, limit: usize, compression: &mut HeaderCompression) -> Result<Self, DecodeError> {
        let mut head = Self::default();
        read_request(&mut head, &bytes, limit, compression).map_err(|why| why.into_error("StreamHeader", limit))?;
        Ok(head)
    }
}

impl DecodeHeader for Head<v1::ResponseHead> {
    fn read(bytes: Bytes, limit: usize, compression: &mut HeaderCompression) -> Result<Self, DecodeError> {
        let mut head = Self::default();
        read_response(&mut head, &bytes, limit, compression).map_err(|why| why.into_error("ResponseHead", limit))?;
        Ok(head)
    }
}

impl DecodeHeader for v1::StreamHeader {
    fn read(bytes: Bytes, limit: usize, compression: &mut HeaderCompression) -> Result<Self, DecodeError> {
        Head::<Self>::read(bytes, limit, compression).map(Self::from)
    }
}

impl DecodeHeader for v1::ResponseHead {
    fn read(bytes: Bytes, limit: usize, compression: &mut HeaderCompression) -> Result<Self, DecodeError> {
        Head::<Self>::read(bytes, limit, compression).map(Self::from)
    }
}

fn read_request(
    head: &mut Head<v1::StreamHeader>,
    message: &Bytes,
    limit: usize,
    compression: &mut HeaderCompression,
) -> Result<(), Invalid> {
    let shared = |value: Value<'_>| value.bytes().map(|part| message.slice_ref(part));
    let mut headers = HeaderDecoder::new(message, limit, &mut compression.decoder)?;
    let mut fields = Fields::of(message);

    while let Some((tag, value)) = fields.next()? {
        match tag {
            1 => head.protocol = value.u32()?.cast_signed(),
            2 => head.source = value.string()?,
            3 => head.destination = value.string()?,
            4 => head.destination_port = value.u32()?,
            5 => head.method = shared(value)?,
            6 => head.target = shared(value)?,
            7 => head.authority = shared(value)?,
            8 => {
                let header = headers.decode(value.bytes()?)?;
                match header.name() {
                    name if name == b":source" => head.source = Value::Bytes(header.value()).string()?,
                    name if name == b":destination" => head.destination = Value::Bytes(header.value()).string()?,
                    name if name == b":authority" => head.authority = header.shared_value(message),
                    _ => head.add_received(header),
                }
            }
            9 => head.deadline_ms = value.u32()?,
            10 => head.attempt = value.u32()?,
            11 => head.depth = value.u32()?,
            12 => head.priority = value.u32()?,
            13 => head.trace = shared(value)?,
            14 => head.no_body = value.bool()?,
            15 => head.content_length = value.u64()?,
            16 => head.has_content_length = value.bool()?,
            17 => head.instance = value.u32()?,
            18 => head.upgrade = shared(value)?,
            19 => head.takes_interim = value.bool()?,
            20 => head.relay = value.fixed64()?,
            21 => head.takes_over = value.bool()?,
            23 => head.time_runs = value.bool()?,
            25 => head.tells_taken = value.bool()?,
            26 => head.client_connection = value.u64()?,
            27 => head.mirrored = value.bool()?,
            28 => head.parent = value.string()?,
            29 => head.parent_target = shared(value)?,
            30 => head.speculative = value.bool()?,
            31 => head.pinned = value.string()?,
            32 => head.parent_port = value.u32()?,
            33 => head.caller_ip = value.u32()?,
            34 => head.caller_cluster = value.u64()?,
            35 => head.charged = value.bool()?,
            36 => head.own_deadline_ms = Some(value.u32()?),
            37 => head.resumable = value.bool()?,
            38 => head.resumes = value.u64()?,
            39 => head.caller_pod = shared(value)?,
            40 => head.closes = value.bool()?,
            41 => head.names_instance = value.bool()?,
            42 => head.link_loss = value.u32()?.cast_signed(),
            REQUEST_ACK_TAG => compression.encoder.on_acknowledged(value.fixed64()?),
            _ => {}
        }
    }
    Ok(())
}

fn read_response(
    head: &mut Head<v1::ResponseHead>,
    message: &Bytes,
    limit: usize,
    compression: &mut HeaderCompression,
) -> Result<(), Invalid> {
    let mut headers = HeaderDecoder::new(message, limit, &mut compression.decoder)?;
    let mut fields = Fields::of(message);

    while let Some((tag, value)) = fields.next()? {
        match tag {
            1 => head.status = value.u32()?,
            2 => head.add_received(headers.decode(value.bytes()?)?),
            3 => head.error = value.string()?,
            4 => head.detail = value.string()?,
            5 => head.no_body = value.bool()?,
            6 => head.content_length = value.u64()?,
            7 => head.has_content_length = value.bool()?,
            8 => {
                let load = v1::Load::decode(value.bytes()?);
                head.load = Some(load.map_err(|_| Invalid::Malformed("the load report is invalid"))?);
            }
            10 => head.taken = value.bool()?,
            11 => head.denied = value.bool()?,
            12 => head.over_quota = value.bool()?,
            13 => head.reason = message.slice_ref(value.bytes()?),
            14 => head.tunnel = value.u64()?,
            15 => head.link_down = value.bool()?,
            RESPONSE_ACK_TAG => compression.encoder.on_acknowledged(value.fixed64()?),
            _ => {}
        }
    }
    Ok(())
}

/// A header in a message.
#[derive(Clone, Copy)]
enum Received<'m> {
    Literal { name: &'m [u8], value: &'m [u8] },
    Entry(&'m ReceivedHeader),
}

impl<'m> Received<'m> {
    fn name(self) -> &'m [u8] {
        match self {
            Self::Literal { name, .. } => name,
            Self::Entry(entry) => &entry.name,
        }
    }

    fn value(self) -> &'m [u8] {
        match self {
            Self::Literal { value, .. } => value,
            Self::Entry(entry) => &entry.value,
        }
    }

    fn shared_value(self, message: &Bytes) -> Bytes {
        match self {
            Self::Literal { value, .. } => message.slice_ref(value),
            Self::Entry(entry) => entry.value.clone(),
        }
    }
}

/// Decodes the [`v1::Header`] fields of one message.
struct HeaderDecoder<'t> {
    table: &'t mut DecoderTable,
    /// Total length of the headers that came from the table. It has the same limit as the message.
    decompressed: usize,
    limit: usize,
}

impl<'t> HeaderDecoder<'t> {
    const fn new(message: &[u8], limit: usize, table: &'t mut DecoderTable) -> Result<Self, Invalid> {
        if message.len() > limit {
            return Err(Invalid::TooLarge(message.len()));
        }
        Ok(Self { table, decompressed: 0, limit })
    }

    #[inline]
    fn decode<'h>(&'h mut self, header: &'h [u8]) -> Result<Received<'h>, Invalid> {
        match *header {
            // Fast path: the header consists only of a table index of one byte.
            [INDEX_KEY, index @ ..0x80] => self.look_up(index.into()),
            _ => self.decode_fields(header),
        }
    }

    fn decode_fields<'h>(&'h mut self, header: &'h [u8]) -> Result<Received<'h>, Invalid> {
        let mut name = &[][..];
        let mut value = &[][..];
        let mut index = None;

        let mut fields = Fields::of(header);
        while let Some((tag, field)) = fields.next()? {
            match tag {
                1 => name = field.bytes()?,
                2 => value = field.bytes()?,
                INDEX_TAG => index = Some(field.u64()?),
                _ => {}
            }
        }

        match index {
            // An index without a name refers to a table entry. An index with a name defines that entry.
            Some(index) if name.is_empty() => return self.look_up(index),
            Some(index) => self.table.define(index, name, value).map_err(Invalid::Malformed)?,
            None => {}
        }
        Ok(Received::Literal { name, value })
    }

    #[inline]
    fn look_up(&mut self, index: u64) -> Result<Received<'_>, Invalid> {
        let entry = self.table.entry(index).map_err(Invalid::Malformed)?;

        self.decompressed += entry.name.len() + entry.value.len();
        if self.decompressed > self.limit {
            return Err(Invalid::TooLarge(self.decompressed));
        }
        Ok(Received::Entry(entry))
    }
}
