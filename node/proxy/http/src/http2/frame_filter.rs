//! The I/O adapter under `h2`: passes frames on, and holds header blocks back until they are validated.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::field_section::{FieldSection, Peer};
use super::hpack::{BlockError, Decoder};
use super::valid_blocks::ValidBlocks;
use crate::http1::HTTP2_PREFACE;

// Frame types and flags (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

const FRAME_HEADER_LENGTH: usize = 9;
const PRIORITY_LENGTH: usize = 5;
/// Default of `SETTINGS_MAX_FRAME_SIZE`, in bytes. The node never announces another size.
const MAX_FRAME_SIZE: usize = 16 * 1024;
/// Maximum number of frames in one header block. Empty frames would never reach a limit in bytes.
const MAX_FRAMES_PER_BLOCK: usize = 1024;
/// Decoded bytes after which other tasks get a turn. One compressed byte can stand for 4 KiB.
const MAX_DECODED_PER_TURN: usize = 256 * 1024;

/// Whether a [`FrameFilter`] has ended the connection because a header block was too large even to skip it.
pub fn is_flood(error: &h2::Error) -> bool {
    error.get_io().is_some_and(|error| error.kind() == io::ErrorKind::QuotaExceeded)
}

/// A connection from which `h2` reads only valid header blocks.
#[derive(Debug)]
pub struct FrameFilter<S> {
    stream: S,
    peer: Peer,
    max_header_list_size: usize,
    /// Bytes that were read, but not filtered yet.
    input: BytesMut,
    /// Filtered bytes that `h2` has not read yet.
    output: BytesMut,
    /// Remaining bytes of the preface, or of a frame that passes unchanged.
    passing: usize,
    partial_block: Option<Block>,
    decoder: Decoder,
    valid_blocks: ValidBlocks,
    /// `h2` has missed a block, so its compression table is outdated. It gets all further blocks uncompressed.
    is_decompressing: bool,
    decoded_this_turn: usize,
    error: Option<BlockError>,
}

#[derive(Debug)]
struct Block {
    first_frame: FrameHeader,
    frames: usize,
    bytes: BytesMut,
}

impl<S> FrameFilter<S> {
    /// Filters a connection from its first byte on. `h2` must have the same `max_header_list_size`.
    pub fn new(stream: S, peer: Peer, max_header_list_size: usize) -> Self {
        Self {
            stream,
            peer,
            max_header_list_size,
            input: BytesMut::new(),
            output: BytesMut::new(),
            passing: if peer == Peer::Client { HTTP2_PREFACE.len() } else { 0 },
            partial_block: None,
            decoder: Decoder::new(),
            valid_blocks: ValidBlocks::default(),
            is_decompressing: false,
            decoded_this_turn: 0,
            error: None,
        }
    }

    /// Filters the beginning of the input. Returns false if more input is needed.
    fn filter_input(&mut self) -> Result<bool, BlockError> {
        if self.partial_block.is_none() {
            let input = std::mem::take(&mut self.input);
            let unchanged = self.pass_frames(&input);
            self.input = input;
            if unchanged > 0 {
                self.output = self.input.split_to(unchanged);
                return Ok(true);
            }
        }

        let Some(frame) = FrameHeader::parse(&self.input) else { return Ok(false) };
        if frame.length > MAX_FRAME_SIZE {
            return Err(BlockError::Corrupt);
        }
        if self.input.len() < FRAME_HEADER_LENGTH + frame.length {
            return Ok(false);
        }

        self.input.advance(FRAME_HEADER_LENGTH);
        let payload = self.input.split_to(frame.length);
        self.on_frame(frame, payload)?;
        Ok(true)
    }

    fn on_frame(&mut self, frame: FrameHeader, payload: BytesMut) -> Result<(), BlockError> {
        let block = match (frame.kind, self.partial_block.take()) {
            (DATA, None) => return Ok(()),
            (HEADERS, None) => {
                let bytes = block_fragment(frame, payload).ok_or(BlockError::Corrupt)?;
                Block { first_frame: frame, frames: 1, bytes }
            }
            (CONTINUATION, Some(mut block)) if block.first_frame.stream == frame.stream => {
                block.frames += 1;
                block.bytes.extend_from_slice(&payload);
                block
            }
            _ => return Err(BlockError::Corrupt),
        };

        if block.frames > MAX_FRAMES_PER_BLOCK || block.bytes.len() > self.peer.max_block_size() {
            return Err(BlockError::Flood);
        }
        if frame.flags & END_HEADERS == 0 {
            self.partial_block = Some(block);
            return Ok(());
        }
        self.on_block(&block)
    }

    fn on_block(&mut self, block: &Block) -> Result<(), BlockError> {
        let mut fields = FieldSection::new(self.peer, self.max_header_list_size);
        // Huffman coding can inflate valid fields beyond the number of frames that `h2` accepts.
        if self.is_decompressing || block.bytes.len() > self.max_header_list_size {
            fields.decompress();
        }

        let table_version = self.decoder.version();
        self.decoder.decode(&block.bytes, |position, name, value| fields.add(position, name, value))?;
        self.decoded_this_turn += fields.size();
        self.is_decompressing = !fields.is_valid();

        if fields.is_valid() && self.decoder.version() == table_version {
            self.valid_blocks.add(&block.bytes, fields.size());
        } else {
            self.valid_blocks.clear();
        }

        put_block(&mut self.output, block.first_frame, &fields.into_block(&block.bytes));
        Ok(())
    }

    /// Returns how many leading bytes pass unchanged.
    fn pass_frames(&mut self, bytes: &[u8]) -> usize {
        let mut end = self.passing;
        while let Some(frame) = bytes.get(end..).and_then(FrameHeader::parse)
            && (frame.passes_unchanged() || self.repeats_valid_block(frame, &bytes[end + FRAME_HEADER_LENGTH..]))
        {
            end += FRAME_HEADER_LENGTH + frame.length;
        }

        self.passing = end.saturating_sub(bytes.len());
        end.min(bytes.len())
    }

    /// Whether the frame holds a whole header block that was validated before. `rest` are the bytes after the frame header.
    fn repeats_valid_block(&mut self, frame: FrameHeader, rest: &[u8]) -> bool {
        let is_whole_block = frame.kind == HEADERS && frame.flags & !END_STREAM == END_HEADERS;
        if !is_whole_block || self.decoded_this_turn >= MAX_DECODED_PER_TURN {
            return false;
        }

        let list_size = rest.get(..frame.length).and_then(|block| self.valid_blocks.find(block));
        self.decoded_this_turn += list_size.unwrap_or(0);
        list_size.is_some()
    }

    fn fail(&mut self, error: BlockError) {
        self.error = Some(error);
        if error == BlockError::Corrupt {
            // A stray CONTINUATION frame makes `h2` send GOAWAY with a protocol error.
            FrameHeader { length: 0, kind: CONTINUATION, flags: 0, stream: 0 }.put(&mut self.output);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FrameFilter<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.output.is_empty() {
            if let Some(error) = this.error {
                return Poll::Ready(Err(match error {
                    BlockError::Corrupt => io::Error::new(io::ErrorKind::InvalidData, "a header block is corrupt"),
                    BlockError::Flood => {
                        io::Error::new(io::ErrorKind::QuotaExceeded, "a header block is far too large")
                    }
                }));
            }
            if this.decoded_this_turn >= MAX_DECODED_PER_TURN {
                this.decoded_this_turn = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            match this.filter_input() {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => {
                    this.fail(error);
                    continue;
                }
            }

            // An idle connection keeps no buffers.
            this.output = BytesMut::new();
            if this.input.is_empty() {
                this.input = BytesMut::new();
            }

            // Reads into the buffer of `h2`, so that the frames of a long body are not copied.
            let start = buf.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            let read = &buf.filled()[start..];
            let has_ended = read.is_empty();
            let may_pass = this.input.is_empty() && this.partial_block.is_none();
            let unchanged = if may_pass { this.pass_frames(read) } else { 0 };

            this.input.extend_from_slice(&read[unchanged..]);
            buf.set_filled(start + unchanged);
            if unchanged > 0 || has_ended {
                return Poll::Ready(Ok(()));
            }
        }

        let length = this.output.len().min(buf.remaining());
        buf.put_slice(&this.output[..length]);
        this.output.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FrameFilter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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

/// The first nine bytes of a frame (RFC 9113, section 4.1).
#[derive(Debug, Clone, Copy)]
struct FrameHeader {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl FrameHeader {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let [high, middle, low, kind, flags, stream @ ..] = *bytes.first_chunk::<FRAME_HEADER_LENGTH>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Some(Self { length, kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff })
    }

    fn put(self, output: &mut BytesMut) {
        output.put_uint(self.length as u64, 3);
        output.put_slice(&[self.kind, self.flags]);
        output.put_u32(self.stream);
    }

    /// Whether the frame needs no filtering. Empty DATA frames are dropped: they mean nothing, and `h2` ends a connection
    /// that has carried over 100.
    const fn passes_unchanged(self) -> bool {
        match self.kind {
            HEADERS | CONTINUATION => false,
            DATA => self.length > 0 || self.flags != 0 || self.stream == 0,
            _ => true,
        }
    }
}

/// The payload of a HEADERS frame without its padding and priority; `None` if it is too short for them.
fn block_fragment(frame: FrameHeader, mut payload: BytesMut) -> Option<BytesMut> {
    let padding = if frame.flags & PADDED == 0 { 0 } else { usize::from(payload.try_get_u8().ok()?) };
    let priority = if frame.flags & PRIORITY == 0 { 0 } else { PRIORITY_LENGTH };
    let length = payload.len().checked_sub(priority + padding)?;

    payload.advance(priority);
    payload.truncate(length);
    Some(payload)
}

/// Appends a header block as a HEADERS frame and as many CONTINUATION frames as it needs.
fn put_block(output: &mut BytesMut, first_frame: FrameHeader, mut block: &[u8]) {
    output.reserve(FRAME_HEADER_LENGTH + block.len());
    let mut frame = FrameHeader { flags: first_frame.flags & END_STREAM, ..first_frame };
    while block.len() > MAX_FRAME_SIZE {
        FrameHeader { length: MAX_FRAME_SIZE, ..frame }.put(output);
        output.put_slice(&block[..MAX_FRAME_SIZE]);
        block.advance(MAX_FRAME_SIZE);
        frame = FrameHeader { kind: CONTINUATION, flags: 0, ..frame };
    }

    FrameHeader { length: block.len(), flags: frame.flags | END_HEADERS, ..frame }.put(output);
    output.put_slice(block);
}

#[cfg(test)]
mod tests;
