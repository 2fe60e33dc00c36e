//! The filter that validates HTTP/2 header blocks before `h2` reads them.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use starling_http::http2::{FrameFilter, Peer};
use tokio::io::{AsyncRead, ReadBuf};

use crate::target::Target;

pub(crate) const TARGET: Target =
    Target { name: "http2", seeds, max_memory: 4 << 20, max_messages: 1, start: || Box::new(check) };

/// Small, so that short inputs exceed it. In bytes.
const MAX_HEADER_LIST_SIZE: usize = 256;

fn seeds() -> Vec<Vec<u8>> {
    let frame = |kind, flags, payload: &[u8]| {
        [&[0, 0, u8::try_from(payload.len()).expect("a short frame"), kind, flags, 0, 0, 0, 1], payload].concat()
    };
    vec![
        [frame(1, 4, b"\x88\x40\x01x\x02a "), frame(0, 0, b""), frame(0, 0, b"body"), frame(1, 5, b"\xbe")].concat(),
        [frame(1, 0x28, b"\x01\0\0\0\0\0\x3f\x20\x88\0"), frame(9, 4, b"\x40\x01X\x81\x1f\xbe")].concat(),
    ]
}

/// The output of the filter, read in pieces of `step` bytes; `None` if it ends the connection.
fn filtered(input: &[u8], step: usize) -> Option<Vec<u8>> {
    let mut filter = FrameFilter::new(input, Peer::Server, MAX_HEADER_LIST_SIZE);
    let mut piece = vec![0; step];
    let mut output = Vec::new();
    loop {
        let mut read = ReadBuf::new(&mut piece);
        match Pin::new(&mut filter).poll_read(&mut Context::from_waker(Waker::noop()), &mut read) {
            Poll::Ready(Err(_)) => return None,
            Poll::Ready(Ok(())) if read.filled().is_empty() => return Some(output),
            _ => output.extend_from_slice(read.filled()),
        }
    }
}

fn check(input: &[u8]) -> bool {
    let output = filtered(input, 4096);
    assert_eq!(output, filtered(input, 7), "the output depends on the size of the reads");
    output.is_some()
}
