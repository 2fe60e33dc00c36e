//! Entry points for fuzzing: data that a faulty peer may send. Not used by the mesh.

use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use starling_proto::frame::MAX_HEAD;
use starling_proto::mesh::v1;

use crate::mux::{Direction, FlowControlLimits, Mux, RecordBuffer, StreamId};
use crate::stream_decoder::{Decoder, Frame, MalformedStream};

/// Maximum number of concurrent streams of a peer: bidirectional, unidirectional.
pub const STREAMS: (u32, u32) = (8, 4);
/// Flow-control windows in bytes: of one stream, of all streams.
pub const WINDOWS: (u32, u64) = (4 << 10, 16 << 10);

const LIMITS: FlowControlLimits = FlowControlLimits {
    first_window: WINDOWS.0,
    stream_window: WINDOWS.0,
    stream_window_max: WINDOWS.0,
    growth: WINDOWS.1 / 4,
    window: WINDOWS.1,
    both: STREAMS.0,
    one: STREAMS.1,
    queue: 16 << 10,
};

/// Result of handling some input.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MuxOutcome {
    /// Why the connection was closed.
    pub close_reason: Option<String>,
    /// For each opened stream: number of bytes, and how it ended.
    pub streams: Vec<(usize, String)>,
}

/// Handles bytes received after the handshake, with an application that accepts and reads all streams.
#[must_use]
pub fn handle_input(input: &[u8]) -> MuxOutcome {
    let mut mux = Mux::new(false, LIMITS);
    let mut input = BytesMut::from(input);
    mux.handle_input(&mut input, Instant::now());
    let mut streams = Vec::new();
    for direction in [Direction::Both, Direction::One] {
        while let Ok(Some(id)) = mux.accept(direction) {
            streams.push(read(&mut mux, id));
        }
    }
    MuxOutcome { close_reason: mux.close_reason().map(ToString::to_string), streams }
}

fn read(mux: &mut Mux, id: StreamId) -> (usize, String) {
    let mut bytes = 0;
    let cx = Context::from_waker(Waker::noop());
    loop {
        match mux.poll_read(&cx, id) {
            Poll::Ready(Ok(Some(piece))) => bytes += piece.len(),
            Poll::Ready(Ok(None)) => return (bytes, "whole".to_owned()),
            Poll::Ready(Err(error)) => return (bytes, error.to_string()),
            Poll::Pending => return (bytes, "open".to_owned()),
        }
    }
}

/// Valid input: one stream of each kind with these bytes, the first one finished.
#[must_use]
pub fn valid_input(bytes: &Bytes) -> Vec<u8> {
    let mut dialer = Mux::new(true, LIMITS);
    let mut listener = Mux::new(false, LIMITS);
    // Each side needs the settings of the other first.
    dialer.handle_input(&mut output(&mut listener), Instant::now());
    for direction in [Direction::Both, Direction::One] {
        let Ok(Some(id)) = dialer.open(direction) else { continue };
        let _ = dialer.poll_write(&mut Context::from_waker(Waker::noop()), id, &mut [bytes.clone()]);
        if direction == Direction::Both {
            let _ = dialer.finish(id);
        }
    }
    output(&mut dialer).to_vec()
}

fn output(mux: &mut Mux) -> BytesMut {
    let mut record = RecordBuffer::default();
    mux.poll_output(&mut record);
    record.slices().concat()[..].into()
}

/// A listener whose application writes the data of each stream back. This exercises the sending side, too.
pub struct EchoServer {
    mux: Mux,
    input: BytesMut,
    streams: Vec<StreamId>,
}

impl Default for EchoServer {
    fn default() -> Self {
        Self { mux: Mux::new(false, LIMITS), input: BytesMut::new(), streams: Vec::new() }
    }
}

impl EchoServer {
    /// Handles the payload of a TLS record. Returns the records that are sent in response.
    pub fn handle_record(&mut self, payload: &[u8]) -> Vec<BytesMut> {
        let mux = &mut self.mux;
        self.input.extend_from_slice(payload);
        mux.handle_input(&mut self.input, Instant::now());

        for direction in [Direction::Both, Direction::One] {
            while let Ok(Some(id)) = mux.accept(direction) {
                self.streams.push(id);
            }
        }
        self.streams.retain(|id| echo(mux, *id).is_pending());

        std::iter::repeat_with(|| output(mux)).take_while(|record| !record.is_empty()).collect()
    }
}

/// Ready when the stream has ended. Data that cannot be written at once is dropped.
fn echo(mux: &mut Mux, id: StreamId) -> Poll<()> {
    let mut cx = Context::from_waker(Waker::noop());
    while let Ok(Some(piece)) = ready!(mux.poll_read(&cx, id)) {
        let _ = mux.poll_write(&mut cx, id, &mut [piece]);
    }

    let _ = mux.finish(id);
    // Once for each half.
    mux.let_go(id);
    mux.let_go(id);
    Poll::Ready(())
}

/// The parts of a stream between nodes.
#[derive(Debug, Default, PartialEq)]
pub struct DecodedStream {
    /// The encoded header message.
    pub head: Option<Bytes>,
    /// The payload of all data frames.
    pub body: Vec<u8>,
    /// The trailer fields.
    pub trailers: Vec<v1::Header>,
}

/// Decodes a whole stream, which arrives in these chunks.
pub fn decode_stream<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Result<DecodedStream, MalformedStream> {
    let mut decoder = Decoder::new();
    let mut stream = DecodedStream::default();

    for chunk in chunks {
        decoder.handle_chunk(Bytes::copy_from_slice(chunk));
        if stream.head.is_none() {
            stream.head = decoder.poll_head(MAX_HEAD)?;
        }

        while stream.head.is_some() {
            match decoder.poll_frame()? {
                Some(Frame::Data(data)) => stream.body.extend_from_slice(&data),
                Some(Frame::Trailers(trailers)) => stream.trailers = trailers.headers,
                Some(Frame::End) | None => break,
            }
        }
    }

    decoder.handle_end()?;
    Ok(stream)
}
