//! Decodes header messages.

use bytes::Bytes;
use prost::Message;

use super::fields::{Fields, Invalid, Value};
use super::header_compression::DecoderTable;
use super::{HeaderCompression, INDEX_TAG, REQUEST_ACK_TAG, RESPONSE_ACK_TAG};
use crate::decode::{self, DecodeError};
use crate::mesh::v1;

/// Few messages have more headers.
const USUAL_HEADERS: usize = 12;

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
plain!(ControlRequest ControlResponse ControlPush EnrollRequest EnrollResponse TakeOver PauseNotices);

impl DecodeHeader for v1::StreamHeader {
    fn read(bytes: Bytes, limit: usize, compression: &mut HeaderCompression) -> Result<Self, DecodeError> {
        let mut head = Self::default();
        read_request(&mut head, &bytes, limit, compression).map_err(|why| why.into_error("StreamHeader", limit))?;
        Ok(head)
    }
}

impl DecodeHeader for v1::ResponseHead {
    fn read(bytes: Bytes, limit: usize, compression: &mut HeaderCompression) -> Result<Self, DecodeError> {
        let mut head = Self::default();
        read_response(&mut head, &bytes, limit, compression).map_err(|why| why.into_error("ResponseHead", limit))?;
        Ok(head)
    }
}

fn read_request(
    head: &mut v1::StreamHeader,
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
                match &header.name[..] {
                    b":source" => head.source = Value::Bytes(&header.value).string()?,
                    b":destination" => head.destination = Value::Bytes(&header.value).string()?,
                    b":authority" => head.authority = header.value,
                    _ => push(&mut head.headers, header),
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
            REQUEST_ACK_TAG => compression.encoder.on_acknowledged(value.fixed64()?),
            _ => {}
        }
    }
    Ok(())
}

fn read_response(
    head: &mut v1::ResponseHead,
    message: &Bytes,
    limit: usize,
    compression: &mut HeaderCompression,
) -> Result<(), Invalid> {
    let mut headers = HeaderDecoder::new(message, limit, &mut compression.decoder)?;
    let mut fields = Fields::of(message);

    while let Some((tag, value)) = fields.next()? {
        match tag {
            1 => head.status = value.u32()?,
            2 => push(&mut head.headers, headers.decode(value.bytes()?)?),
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
            RESPONSE_ACK_TAG => compression.encoder.on_acknowledged(value.fixed64()?),
            _ => {}
        }
    }
    Ok(())
}

/// Appends a header. The vector rarely has to grow, and a message without headers allocates nothing.
#[inline]
fn push(headers: &mut Vec<v1::Header>, header: v1::Header) {
    if headers.is_empty() {
        *headers = Vec::with_capacity(USUAL_HEADERS);
    }
    headers.push(header);
}

/// Decodes the [`v1::Header`] fields of one message.
struct HeaderDecoder<'m> {
    message: &'m Bytes,
    table: &'m mut DecoderTable,
    /// Total length of the headers that came from the table. It has the same limit as the message.
    decompressed: usize,
    limit: usize,
}

impl<'m> HeaderDecoder<'m> {
    const fn new(message: &'m Bytes, limit: usize, table: &'m mut DecoderTable) -> Result<Self, Invalid> {
        if message.len() > limit {
            return Err(Invalid::TooLarge(message.len()));
        }
        Ok(Self { message, table, decompressed: 0, limit })
    }

    fn decode(&mut self, header: &[u8]) -> Result<v1::Header, Invalid> {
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
            Some(index) if name.is_empty() => return self.look_up(index),
            Some(index) => self.table.define(index, name, value).map_err(Invalid::Malformed)?,
            None => {}
        }
        Ok(v1::Header { name: self.message.slice_ref(name), value: self.message.slice_ref(value) })
    }

    fn look_up(&mut self, index: u64) -> Result<v1::Header, Invalid> {
        let (name, value) = self.table.entry(index).map_err(Invalid::Malformed)?;

        self.decompressed += name.len() + value.len();
        if self.decompressed > self.limit {
            return Err(Invalid::TooLarge(self.decompressed));
        }
        Ok(v1::Header { name: name.clone(), value: value.clone() })
    }
}
