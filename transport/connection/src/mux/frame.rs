//! Frames, and the buffer that collects them for one TLS record.
//!
//! ```text
//! | kind, 1 byte | length of the payload, 3 bytes | stream, 8 bytes | payload |
//! ```
//!
//! Numbers are big-endian. Frames of unknown kinds are skipped.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Size of a frame header in bytes: kind, length and stream.
pub(super) const HEADER: usize = 12;
/// Maximum payload of a sent TLS record. Four records fit into the 64 KiB that Linux sends as one packet, which holds only whole
/// segments: 62,636 bytes with an MTU of 9,000. A second packet for the rest would add half to the cost of a write.
pub(crate) const RECORD: usize = 15_600;
/// Maximum payload of a frame: with its header it fits one record.
pub(crate) const MAX_PAYLOAD: usize = RECORD - HEADER;
/// Maximum length of a close reason, in bytes.
const MAX_REASON: usize = 256;
const SHORT: ProtocolViolation = ProtocolViolation("a frame is shorter than its kind");
const NO_STREAM: StreamId = StreamId(0);
/// Minimum size of a chunk that is referenced instead of copied, in bytes.
const MIN_REFERENCED_CHUNK: usize = 1 << 10;

/// Stream id as in RFC 9000, section 2.1: bit 0 is the initiator, bit 1 is set for unidirectional streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(pub(super) u64);

impl StreamId {
    pub(super) const fn new(by_dialer: bool, direction: Direction, index: u64) -> Self {
        Self(index << 2 | (direction as u64) << 1 | !by_dialer as u64)
    }

    pub(super) const fn is_by_dialer(self) -> bool {
        self.0 & 1 == 0
    }

    pub(super) const fn direction(self) -> Direction {
        if self.0 & 2 == 0 { Direction::Both } else { Direction::One }
    }

    /// Index among the streams of its kind.
    pub(crate) const fn index(self) -> u64 {
        self.0 >> 2
    }
}

/// Bidirectional or unidirectional.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Both,
    One,
}

/// Initial limits that one side grants the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) stream_window: u32,
    pub(super) window: u64,
    pub(super) both: u32,
    pub(super) one: u32,
}

#[derive(Debug, PartialEq)]
pub(super) enum Frame {
    /// First frame of each side, exactly once.
    Settings(Settings),
    /// Stream data; `fin`: the last bytes.
    Data {
        stream: StreamId,
        bytes: BytesMut,
        fin: bool,
    },
    /// The sender aborted the stream.
    Reset {
        stream: StreamId,
        code: u32,
    },
    /// The receiver stopped reading.
    Stop {
        stream: StreamId,
        code: u32,
    },
    /// The receiver has the whole finished stream.
    Received {
        stream: StreamId,
    },
    /// Total number of bytes that the stream may carry.
    StreamCredit {
        stream: StreamId,
        to: u64,
    },
    /// The stream credit is exhausted, and more data waits.
    Starved {
        stream: StreamId,
    },
    /// Total number of bytes that all streams together may carry.
    Credit {
        to: u64,
    },
    /// Total number of streams of each kind that may be opened.
    Streams {
        both: u64,
        one: u64,
    },
    /// To be echoed in a `Pong`.
    Ping(u64),
    Pong(u64),
    /// Closes the connection.
    Close {
        code: u32,
        reason: String,
    },
    /// Sent by a later version.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct ProtocolViolation(pub(super) &'static str);

mod kind {
    pub(super) const SETTINGS: u8 = 1;
    pub(super) const DATA: u8 = 2;
    pub(super) const DATA_FIN: u8 = 3;
    pub(super) const RESET: u8 = 4;
    pub(super) const STOP: u8 = 5;
    pub(super) const RECEIVED: u8 = 6;
    pub(super) const STREAM_CREDIT: u8 = 7;
    pub(super) const CREDIT: u8 = 8;
    pub(super) const STREAMS: u8 = 9;
    pub(super) const PING: u8 = 10;
    pub(super) const PONG: u8 = 11;
    pub(super) const CLOSE: u8 = 12;
    pub(super) const STARVED: u8 = 13;
}

/// Splits off the next frame; `None`: more bytes are needed.
pub(super) fn parse(input: &mut BytesMut) -> Result<Option<Frame>, ProtocolViolation> {
    let Some(mut header) = input.get(..HEADER) else { return Ok(None) };
    let first = header.get_u32();
    let kind = (first >> 24) as u8;
    let len = (first & 0x00ff_ffff) as usize;
    let stream = StreamId(header.get_u64());

    if len > MAX_PAYLOAD {
        return Err(ProtocolViolation("a frame is too long"));
    }
    if input.len() < HEADER + len {
        return Ok(None);
    }

    input.advance(HEADER);
    let mut payload = input.split_to(len);
    let short = |_| SHORT;
    Ok(Some(match kind {
        kind::SETTINGS => Frame::Settings(Settings {
            stream_window: payload.try_get_u32().map_err(short)?,
            window: payload.try_get_u64().map_err(short)?,
            both: payload.try_get_u32().map_err(short)?,
            one: payload.try_get_u32().map_err(short)?,
        }),
        kind::DATA if len == 0 => return Err(ProtocolViolation("a frame says nothing")),
        kind::DATA | kind::DATA_FIN => Frame::Data { stream, bytes: payload, fin: kind == kind::DATA_FIN },
        kind::RESET => Frame::Reset { stream, code: payload.try_get_u32().map_err(short)? },
        kind::STOP => Frame::Stop { stream, code: payload.try_get_u32().map_err(short)? },
        kind::RECEIVED => Frame::Received { stream },
        kind::STREAM_CREDIT => Frame::StreamCredit { stream, to: payload.try_get_u64().map_err(short)? },
        kind::STARVED => Frame::Starved { stream },
        kind::CREDIT => Frame::Credit { to: payload.try_get_u64().map_err(short)? },
        kind::STREAMS => {
            Frame::Streams { both: payload.try_get_u64().map_err(short)?, one: payload.try_get_u64().map_err(short)? }
        }
        kind::PING => Frame::Ping(payload.try_get_u64().map_err(short)?),
        kind::PONG => Frame::Pong(payload.try_get_u64().map_err(short)?),
        kind::CLOSE => {
            let code = payload.try_get_u32().map_err(short)?;
            payload.truncate(MAX_REASON);
            Frame::Close { code, reason: String::from_utf8_lossy(&payload).into_owned() }
        }
        _ => Frame::Unknown,
    }))
}

fn put(out: &mut BytesMut, kind: u8, stream: StreamId, len: usize) {
    // Payloads have at most MAX_PAYLOAD bytes.
    #[allow(clippy::cast_possible_truncation)]
    out.put_u32(u32::from(kind) << 24 | len as u32);
    out.put_u64(stream.0);
}

pub(super) fn put_settings(out: &mut BytesMut, settings: Settings) {
    put(out, kind::SETTINGS, NO_STREAM, 20);
    out.put_u32(settings.stream_window);
    out.put_u64(settings.window);
    out.put_u32(settings.both);
    out.put_u32(settings.one);
}

/// Header of a frame with `len` bytes of a stream, at most [`MAX_PAYLOAD`].
pub(super) fn put_data(out: &mut BytesMut, stream: StreamId, len: usize, fin: bool) {
    put(out, if fin { kind::DATA_FIN } else { kind::DATA }, stream, len);
}

pub(super) fn put_reset(out: &mut BytesMut, stream: StreamId, code: u32) {
    put(out, kind::RESET, stream, 4);
    out.put_u32(code);
}

pub(super) fn put_stop(out: &mut BytesMut, stream: StreamId, code: u32) {
    put(out, kind::STOP, stream, 4);
    out.put_u32(code);
}

pub(super) fn put_received(out: &mut BytesMut, stream: StreamId) {
    put(out, kind::RECEIVED, stream, 0);
}

pub(super) fn put_stream_credit(out: &mut BytesMut, stream: StreamId, to: u64) {
    put(out, kind::STREAM_CREDIT, stream, 8);
    out.put_u64(to);
}

pub(super) fn put_starved(out: &mut BytesMut, stream: StreamId) {
    put(out, kind::STARVED, stream, 0);
}

pub(super) fn put_credit(out: &mut BytesMut, to: u64) {
    put(out, kind::CREDIT, NO_STREAM, 8);
    out.put_u64(to);
}

pub(super) fn put_streams(out: &mut BytesMut, bidi: u64, uni: u64) {
    put(out, kind::STREAMS, NO_STREAM, 16);
    out.put_u64(bidi);
    out.put_u64(uni);
}

pub(super) fn put_ping(out: &mut BytesMut, number: u64) {
    put(out, kind::PING, NO_STREAM, 8);
    out.put_u64(number);
}

pub(super) fn put_pong(out: &mut BytesMut, number: u64) {
    put(out, kind::PONG, NO_STREAM, 8);
    out.put_u64(number);
}

pub(super) fn put_close(out: &mut BytesMut, code: u32, reason: &str) {
    let reason = &reason.as_bytes()[..reason.len().min(MAX_REASON)];
    put(out, kind::CLOSE, NO_STREAM, 4 + reason.len());
    out.put_u32(code);
    out.put_slice(reason);
}

/// Data for one TLS record. Short chunks are copied together; long ones are referenced until the record is sealed.
#[derive(Debug, Default)]
pub(crate) struct RecordBuffer {
    copied: BytesMut,
    /// Long chunks, with the number of copied bytes before each.
    long: Vec<(usize, Bytes)>,
    long_len: usize,
}

impl RecordBuffer {
    pub(crate) fn len(&self) -> usize {
        self.copied.len() + self.long_len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn clear(&mut self) {
        self.copied.clear();
        self.long.clear();
        self.long_len = 0;
    }

    /// Buffer for short data.
    pub(super) fn end(&mut self) -> &mut BytesMut {
        &mut self.copied
    }

    pub(super) fn push(&mut self, piece: Bytes) {
        if piece.len() < MIN_REFERENCED_CHUNK {
            return self.copied.extend_from_slice(&piece);
        }
        self.long_len += piece.len();
        self.long.push((self.copied.len(), piece));
    }

    /// All bytes, as slices in order.
    pub(crate) fn slices(&self) -> Vec<&[u8]> {
        let mut slices = Vec::with_capacity(2 * self.long.len() + 1);
        let mut from = 0;
        for (at, piece) in &self.long {
            slices.extend([&self.copied[from..*at], piece]);
            from = *at;
        }
        slices.push(&self.copied[from..]);
        slices
    }
}
