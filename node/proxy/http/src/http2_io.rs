//! The I/O adapter under the HTTP/2 library.
//!
//! It corrects header blocks that `h2` refuses more strictly than applications do (decision 44). All corrections keep
//! the length of the block, so that the compression state of both sides stays the same (RFC 7541).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use httlib_huffman::DecoderSpeed;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Length of the connection preface (RFC 9113, section 3.4).
const PREFACE: usize = 24;
const FRAME_HEADER: usize = 9;
/// Length of the priority fields of a HEADERS frame.
const PRIORITY: usize = 5;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x8;
const HAS_PRIORITY: u8 = 0x20;
/// Index of `:authority` in the static table (RFC 7541, appendix A).
const AUTHORITY: u64 = 1;
/// Maximum number of malformed requests that wait to be refused. Further ones are not corrected, so they end the connection.
const MAX_MALFORMED: usize = 64;

/// Streams whose headers contained invalid characters. `h2` would end the connection with all its requests, though it is an
/// error of the stream (RFC 9113, section 8.1.1).
#[derive(Debug, Clone, Default)]
pub struct MalformedStreams(Arc<Mutex<Vec<u32>>>);

impl MalformedStreams {
    /// Whether the headers of this stream contained invalid characters. Can be asked once.
    pub fn take(&self, stream: u32) -> bool {
        let mut streams = self.0.lock();
        let at = streams.iter().position(|known| *known == stream);
        at.map(|at| streams.swap_remove(at)).is_some()
    }

    /// False if too many wait.
    fn add(&self, stream: u32) -> bool {
        let mut streams = self.0.lock();
        if !streams.contains(&stream) {
            if streams.len() >= MAX_MALFORMED {
                return false;
            }
            streams.push(stream);
        }
        true
    }
}

/// Follows the frames of a client and corrects its header blocks.
#[derive(Debug)]
pub struct HeaderCorrections {
    malformed: MalformedStreams,
    preface_left: usize,
    header: [u8; FRAME_HEADER],
    header_len: usize,
    /// Bytes of the frame that are still to come.
    payload_left: usize,
    /// Bytes before the header block, if the frame has one.
    skipped: Option<usize>,
    /// The next byte is the length of the padding.
    has_padding: bool,
    padding: usize,
    block: Block,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Text {
    Name,
    Value { is_authority: bool },
}

impl Text {
    const fn allows(self, byte: u8) -> bool {
        match self {
            Self::Name => matches!(byte, 0x21..=0x7e) && !byte.is_ascii_uppercase(),
            Self::Value { .. } => matches!(byte, b'\t' | 0x20..=0x7e | 0x80..),
        }
    }
}

/// Position in a header block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Block {
    Field,
    /// An index above the prefix; then a string, if it is that of a literal.
    Index {
        then: Option<Text>,
    },
    Length {
        of: Text,
    },
    LongLength {
        of: Text,
        is_huffman: bool,
        length: u64,
        shift: u32,
    },
    Text {
        of: Text,
        is_huffman: bool,
        left: u64,
        is_start: bool,
    },
}

impl HeaderCorrections {
    /// Corrections for a connection from its first byte on.
    pub fn new(malformed: MalformedStreams) -> Self {
        Self {
            malformed,
            preface_left: PREFACE,
            header: [0; FRAME_HEADER],
            header_len: 0,
            payload_left: 0,
            skipped: None,
            has_padding: false,
            padding: 0,
            block: Block::Field,
        }
    }

    /// Corrects the next bytes of the connection.
    pub fn apply(&mut self, mut bytes: &mut [u8]) {
        let preface = self.preface_left.min(bytes.len());
        self.preface_left -= preface;
        bytes = &mut bytes[preface..];
        while !bytes.is_empty() {
            if self.header_len < FRAME_HEADER {
                let len = bytes.len().min(FRAME_HEADER - self.header_len);
                self.header[self.header_len..][..len].copy_from_slice(&bytes[..len]);
                self.header_len += len;
                bytes = &mut bytes[len..];
                if self.header_len == FRAME_HEADER {
                    self.begin_frame();
                }
                continue;
            }
            let (payload, rest) = bytes.split_at_mut(self.payload_left.min(bytes.len()));
            self.payload_left -= payload.len();
            if self.skipped.is_some() {
                self.apply_payload(payload);
            }
            if self.payload_left == 0 {
                self.header_len = 0;
            }
            bytes = rest;
        }
    }

    fn begin_frame(&mut self) {
        let [a, b, c, kind, flags, ..] = self.header;
        self.payload_left = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        let priority = if kind == HEADERS && flags & HAS_PRIORITY != 0 { PRIORITY } else { 0 };
        self.skipped = matches!(kind, HEADERS | CONTINUATION).then_some(priority);
        self.has_padding = kind == HEADERS && flags & PADDED != 0;
        self.padding = 0;
        if kind == HEADERS {
            self.block = Block::Field;
        }
        if self.payload_left == 0 {
            self.header_len = 0;
        }
    }

    fn apply_payload(&mut self, mut payload: &mut [u8]) {
        if self.has_padding
            && let Some((length, rest)) = std::mem::take(&mut payload).split_first_mut()
        {
            (self.has_padding, self.padding, payload) = (false, usize::from(*length), rest);
        }
        let skipped = self.skipped.unwrap_or(0).min(payload.len());
        self.skipped = self.skipped.map(|left| left - skipped);
        // What is left of the frame after these bytes may be padding, and so may their end.
        let padding = self.padding.saturating_sub(self.payload_left).min(payload.len() - skipped);
        let end = payload.len() - padding;
        self.apply_block(&mut payload[skipped..end]);
    }

    fn apply_block(&mut self, mut bytes: &mut [u8]) {
        while let Some(first) = bytes.first().copied() {
            let mut used = 1;
            self.block = match self.block {
                Block::Field => begin_field(first),
                Block::Index { then } if first & 0x80 != 0 => Block::Index { then },
                Block::Index { then } => then.map_or(Block::Field, |of| Block::Length { of }),
                Block::Length { of } => {
                    expose_invalid_huffman(of, bytes);
                    let (is_huffman, length) = (bytes[0] & 0x80 != 0, u64::from(first & 0x7f));
                    if length == 0x7f {
                        Block::LongLength { of, is_huffman, length, shift: 0 }
                    } else {
                        begin_text(of, is_huffman, length)
                    }
                }
                Block::LongLength { of, is_huffman, length, shift } => {
                    let length = length.saturating_add(u64::from(first & 0x7f).checked_shl(shift).unwrap_or(0));
                    if first & 0x80 == 0 {
                        begin_text(of, is_huffman, length)
                    } else {
                        Block::LongLength { of, is_huffman, length, shift: shift.saturating_add(7) }
                    }
                }
                Block::Text { of, is_huffman, left, is_start } => {
                    used = usize::try_from(left).map_or(bytes.len(), |left| left.min(bytes.len()));
                    self.correct(of, is_huffman, is_start, &mut bytes[..used]);
                    let names_authority = of == Text::Name && is_start && bytes[..used] == *b":authority";
                    match left - used as u64 {
                        0 if names_authority => Block::Length { of: Text::Value { is_authority: true } },
                        0 => end_text(of),
                        left => Block::Text { of, is_huffman, left, is_start: false },
                    }
                }
            };
            bytes = &mut bytes[used..];
        }
    }

    fn correct(&self, of: Text, is_huffman: bool, is_start: bool, text: &mut [u8]) {
        if of == (Text::Value { is_authority: true }) && is_start {
            remove_scheme(is_huffman, text);
        }
        if is_huffman || text.iter().all(|byte| of.allows(*byte)) {
            return;
        }
        let [.., a, b, c, d] = self.header;
        if self.malformed.add(u32::from_be_bytes([a & 0x7f, b, c, d])) {
            text.iter_mut().filter(|byte| !of.allows(**byte)).for_each(|byte| *byte = b'x');
        }
    }
}

/// Turns a Huffman-coded string with invalid characters into a plain one of the same length, all of them invalid. `bytes`
/// begins with its length (RFC 7541, section 5.2). A string that continues in the next read or frame is left as it is.
fn expose_invalid_huffman(of: Text, bytes: &mut [u8]) {
    let (start, length) = match *bytes {
        [0xff, low @ ..0x80, ..] => (2, 0x7f + usize::from(low)),
        [0xff, low, high @ ..0x80, ..] => (3, 0x7f + usize::from(low & 0x7f) + (usize::from(high) << 7)),
        [] | [0xff | ..0x80, ..] => return,
        [first, ..] => (1, usize::from(first & 0x7f)),
    };
    let Some(coded) = bytes.get_mut(start..start + length) else { return };
    // The codes of all control characters begin with ten ones (appendix B), so nine of them are in two adjacent bytes.
    let has_long_code = || coded.windows(2).any(|pair| pair[0].trailing_ones() + pair[1].leading_ones() >= 9);
    if of != Text::Name && !has_long_code() {
        return;
    }
    let mut text = Vec::new();
    if httlib_huffman::decode(coded, &mut text, DecoderSpeed::FiveBits).is_ok()
        && !text.iter().all(|byte| of.allows(*byte))
    {
        coded.fill(0);
        bytes[0] &= 0x7f;
    }
}

/// The representations of a field (RFC 7541, section 6).
fn begin_field(first: u8) -> Block {
    let (mask, is_literal) = match first {
        0x80.. => (0x7f, false),
        0x40..=0x7f => (0x3f, true),
        0x20..=0x3f => (0x1f, false),
        _ => (0x0f, true),
    };
    let index = first & mask;
    let text = if index == 0 { Text::Name } else { Text::Value { is_authority: u64::from(index) == AUTHORITY } };
    match (index == mask, is_literal) {
        (true, _) => Block::Index { then: is_literal.then_some(text) },
        (false, true) => Block::Length { of: text },
        (false, false) => Block::Field,
    }
}

const fn begin_text(of: Text, is_huffman: bool, length: u64) -> Block {
    if length == 0 { end_text(of) } else { Block::Text { of, is_huffman, left: length, is_start: true } }
}

const fn end_text(of: Text) -> Block {
    match of {
        Text::Name => Block::Length { of: Text::Value { is_authority: false } },
        Text::Value { .. } => Block::Field,
    }
}

/// Clients of etcd send a URL as `:authority`, and servers in Go accept it. The scheme becomes user information of the same
/// length, which is ignored: `http://etcd:2379` is read as `xxxxxx@etcd:2379`.
#[allow(clippy::unusual_byte_groupings, reason = "one group for each character")]
fn remove_scheme(is_huffman: bool, authority: &mut [u8]) {
    // Huffman codes of the scheme, and of user information with as many bits (RFC 7541, appendix B).
    const CODES: [(u64, u64, u32); 2] = [
        // `http://`, `aabbb@`
        (0b100111_01001_01001_101011_1011100_011000_011000, 0b00011_00011_100011_100011_100011_1111111111010, 41),
        // `https://`, `aaabbb@`
        (
            0b100111_01001_01001_101011_01000_1011100_011000_011000,
            0b00011_00011_00011_100011_100011_100011_1111111111010,
            46,
        ),
    ];
    if !is_huffman {
        for (scheme, user) in [(&b"http://"[..], &b"xxxxxx@"[..]), (b"https://", b"xxxxxxx@")] {
            if authority.starts_with(scheme) {
                authority[..user.len()].copy_from_slice(user);
            }
        }
        return;
    }
    let Some(start) = authority.first_chunk_mut::<8>() else { return };
    let bits = u64::from_be_bytes(*start);
    for (scheme, user, len) in CODES {
        if bits >> (64 - len) == scheme {
            *start = ((bits << len >> len) | (user << (64 - len))).to_be_bytes();
            return;
        }
    }
}

/// Bytes after which other tasks get a turn. The library reads frames as long as any are available, and 64 KiB can hold
/// 6,000 of them.
const MAX_BYTES_PER_TURN: usize = 64 * 1024;

/// A connection that first returns bytes which were read from it before.
#[derive(Debug)]
pub struct Rewind<S> {
    buffered: Bytes,
    stream: S,
    /// Bytes read since the last yield.
    read_this_turn: usize,
    written: Arc<AtomicU64>,
    corrections: Option<Box<HeaderCorrections>>,
}

impl<S> Rewind<S> {
    /// `buffered` was read from `stream` before.
    pub fn new(buffered: Bytes, stream: S) -> Self {
        Self { buffered, stream, read_this_turn: 0, written: Arc::default(), corrections: None }
    }

    /// Corrects what is read.
    #[must_use]
    pub fn with_corrections(self, corrections: HeaderCorrections) -> Self {
        Self { corrections: Some(Box::new(corrections)), ..self }
    }

    fn correct(&mut self, read: &mut [u8]) {
        if let Some(corrections) = &mut self.corrections {
            corrections.apply(read);
        }
    }

    /// Counter of the bytes written so far.
    pub fn written(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.written)
    }

    fn count_written(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(len)) = polled {
            self.written.fetch_add(len as u64, Relaxed);
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Rewind<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            if self.read_this_turn >= MAX_BYTES_PER_TURN {
                self.read_this_turn = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let before = buf.filled().len();
            let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
            self.correct(&mut buf.filled_mut()[before..]);
            self.read_this_turn =
                if polled.is_pending() { 0 } else { self.read_this_turn + buf.filled().len() - before };
            return polled;
        }
        let len = self.buffered.len().min(buf.remaining());
        let before = buf.filled().len();
        buf.put_slice(&self.buffered[..len]);
        self.buffered.advance(len);
        self.correct(&mut buf.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Rewind<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.count_written(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.count_written(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, flags, 0, 0, 0, stream][..], payload].concat()
    }

    fn literal(name: &[u8], value: &[u8]) -> Vec<u8> {
        let length = |text: &[u8]| u8::try_from(text.len()).unwrap();
        [&[0x40, length(name)][..], name, &[length(value)], value].concat()
    }

    /// The bytes of a connection after its preface, corrected in steps of `step` bytes.
    fn corrected(frames: &[u8], step: usize) -> (Vec<u8>, MalformedStreams) {
        let malformed = MalformedStreams::default();
        let mut corrections = HeaderCorrections::new(malformed.clone());
        let mut bytes = [&[b'P'; PREFACE][..], frames].concat();
        bytes.chunks_mut(step).for_each(|chunk| corrections.apply(chunk));
        (bytes.split_off(PREFACE), malformed)
    }

    #[test]
    fn malformed_field_is_an_error_of_its_stream() {
        let good = literal(b"x-name", b"a\xc3\xa4 b");
        let bad = [literal(b"x-name", b"a\x7fb"), literal(b"X-name", b"c")].concat();
        // Padding and priority fields surround the second block, and its end is in another frame.
        let padded = [&[3][..], &[0; PRIORITY], &bad[..9], &[1; 3]].concat();
        let frames = [
            frame(HEADERS, 4, 1, &good),
            frame(0, 0, 1, b"\x40\x01\x7f data"),
            frame(HEADERS, PADDED | HAS_PRIORITY, 3, &padded),
            frame(CONTINUATION, 4, 3, &bad[9..]),
            frame(HEADERS, 4, 5, &good),
        ]
        .concat();
        for step in [1, 2, 7, 1_000] {
            let (bytes, malformed) = corrected(&frames, step);
            let changed: Vec<_> = frames.iter().zip(&bytes).filter(|(before, after)| before != after).collect();
            assert_eq!(changed, [(&0x7f, &b'x'), (&b'X', &b'x')], "in steps of {step}");
            assert_eq!([1, 3, 3, 5].map(|stream| malformed.take(stream)), [false, true, false, false]);
        }
    }

    #[test]
    #[allow(clippy::unusual_byte_groupings, reason = "one group for each character")]
    fn url_as_authority_becomes_a_host_with_user_information() {
        let plain = [&[0x41, 21][..], b"http://etcd.mesh:2379"].concat();
        let (bytes, _) = corrected(&frame(HEADERS, 4, 1, &plain), 1_000);
        assert!(bytes.ends_with(b"xxxxxx@etcd.mesh:2379"));
        let named = literal(b":authority", b"https://etcd.mesh");
        assert!(corrected(&frame(HEADERS, 4, 1, &named), 1_000).0.ends_with(b"xxxxxxx@etcd.mesh"));
        // `http://` with 23 bits that follow.
        let scheme: u64 = 0b100111_01001_01001_101011_1011100_011000_011000 << 23 | 0x12_3456;
        let coded = [&[0x41, 0x88][..], &scheme.to_be_bytes()].concat();
        let (bytes, _) = corrected(&frame(HEADERS, 4, 1, &coded), 1_000);
        let changed = u64::from_be_bytes(*bytes.last_chunk().unwrap());
        assert_eq!(changed, 0b00011_00011_100011_100011_100011_1111111111010 << 23 | 0x12_3456);
        let host = [&[0x41, 9][..], b"etcd.mesh"].concat();
        assert!(corrected(&frame(HEADERS, 4, 1, &host), 1_000).0.ends_with(b"etcd.mesh"));
    }

    #[test]
    fn huffman_coded_field_is_checked_too() {
        let coded = |text: &[u8]| {
            let mut code = Vec::new();
            httlib_huffman::encode(text, &mut code).unwrap();
            let length = u8::try_from(code.len()).unwrap();
            [if length < 0x7f { vec![0x80 | length] } else { vec![0xff, length - 0x7f] }, code].concat()
        };
        let is_malformed = |name: &[u8], value: &[u8]| {
            let sent = frame(HEADERS, 4, 1, &[vec![0x40], coded(name), coded(value)].concat());
            let (bytes, malformed) = corrected(&sent, 1_000);
            assert_eq!(malformed.take(1), bytes != sent);
            bytes != sent
        };
        assert!(is_malformed(b"X-name", b"a"));
        for byte in 0..=u8::MAX {
            for before in [0, 1, 2, 3, 4, 5, 6, 7, 250] {
                let value = [vec![b'a'; before], vec![byte, b'b']].concat();
                assert_eq!(
                    is_malformed(b"x-name", &value),
                    byte.is_ascii_control() && byte != b'\t',
                    "{byte} after {before}"
                );
            }
        }
    }
}
