//! Entry points for fuzzing: data that a faulty peer may send over TCP. Not used by the mesh.

use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::{Bytes, BytesMut};

use crate::mux::{Direction, FlowControlLimits, Mux, RecordBuffer};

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
    /// Bytes written in response.
    pub response_len: usize,
}

/// Handles bytes received after the handshake, with an application that accepts and reads all streams.
#[must_use]
pub fn handle_input(input: &[u8]) -> MuxOutcome {
    let (mut mux, mut input) = (Mux::new(false, LIMITS), BytesMut::from(input));
    mux.handle_input(&mut input, Instant::now());
    let mut streams = Vec::new();
    for direction in [Direction::Both, Direction::One] {
        while let Ok(Some(id)) = mux.accept(direction) {
            streams.push(read(&mut mux, id));
        }
    }
    let response = output(&mut mux);
    MuxOutcome { close_reason: mux.close_reason().map(ToString::to_string), streams, response_len: response.len() }
}

fn read(mux: &mut Mux, id: crate::mux::StreamId) -> (usize, String) {
    let (mut bytes, cx) = (0, Context::from_waker(Waker::noop()));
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
    let (mut dialer, mut listener) = (Mux::new(true, LIMITS), Mux::new(false, LIMITS));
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
