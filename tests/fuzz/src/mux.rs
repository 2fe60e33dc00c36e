//! The multiplexer of streams over TCP. Each message is the payload of a TLS record.

use bytes::Bytes;
use starling_connection::raw::{self, EchoServer, MuxOutcome};

use crate::target::{Run, SEPARATOR, Target};

pub(crate) const TARGET: Target = Target { name: "mux", seeds, max_memory: 256 << 10, max_messages: 32, start };

fn seeds() -> Vec<Vec<u8>> {
    let valid = raw::valid_input(&Bytes::from_static(b"hello"));
    let mut seeds = vec![valid.clone(), raw::valid_input(&Bytes::from(vec![7; 3_000]))];

    for kind in 1..=14 {
        // A frame with 16 bytes for the second bidirectional stream.
        let frame = [&[kind, 0, 0, 16][..], &4_u64.to_be_bytes(), &[1; 16]].concat();
        seeds.push([&valid[..], &frame].concat());
        seeds.push([&valid[..], &frame, &frame].join(SEPARATOR));
    }

    seeds
}

fn start() -> Run {
    let mut server = EchoServer::default();

    Box::new(move |input| {
        for record in server.handle_record(input) {
            assert!(record.len() <= 1 << 14, "the output does not fit into a TLS record");
        }

        let MuxOutcome { close_reason, streams } = raw::handle_input(input);
        assert!(streams.len() <= (raw::STREAMS.0 + raw::STREAMS.1) as usize, "more streams than it may open");

        let read: usize = streams.iter().map(|(bytes, _)| bytes).sum();
        assert!(read as u64 <= raw::WINDOWS.1, "more bytes than it may send");

        close_reason.is_none()
    })
}
