//! Streams over TCP, where UDP does not pass.

use bytes::Bytes;
use starling_connection::raw::{self, MuxOutcome};

use super::{Run, Target, letter, of_answer};

pub(super) const TARGET: Target =
    Target { name: "mux", about: "frames of a connection over TCP", memory: 256 << 10, least_answers: 8, seeds, start };

fn seeds() -> Vec<Vec<u8>> {
    let good = raw::valid_input(&Bytes::from_static(b"hello"));
    // The kind of a frame is its first byte: let each be tried at each place.
    let other = |at: usize| [&good[..at], &[u8::try_from(at % 13).unwrap_or(0)], &good[at + 1..]].concat();
    let others: Vec<Vec<u8>> = (0..good.len()).map(other).collect();
    [vec![good, raw::valid_input(&Bytes::from(vec![7; 3_000])), Vec::new()], others].concat()
}

fn start() -> Run {
    Box::new(|input| {
        let MuxOutcome { close_reason, streams, response_len } = raw::handle_input(input);
        assert!(streams.len() <= (raw::STREAMS.0 + raw::STREAMS.1) as usize, "more streams than it may open");
        let read: usize = streams.iter().map(|(bytes, _)| bytes).sum();
        assert!(read as u64 <= raw::WINDOWS.1, "more bytes than it may send");
        let streams: Vec<_> = streams.iter().map(|(bytes, end)| (letter(*bytes), end)).collect();
        of_answer(&format!("{close_reason:?} {streams:?} {}", letter(response_len)))
    })
}
