use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use starling_proto::ErrorCode;

use super::*;
use crate::{CloseReason, StreamError};

const BOUNDS: FlowControlLimits = FlowControlLimits {
    first_window: 1000,
    stream_window: 1000,
    stream_window_max: 1000,
    growth: 1000,
    window: 4000,
    both: 4,
    one: 2,
    queue: 3000,
};

/// Two connected endpoints, and the data in transit.
struct Bench {
    ends: [Mux; 2],
    wires: [BytesMut; 2],
    now: Instant,
}

fn cx() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

impl Bench {
    /// Each end knows what the other allows.
    fn new() -> Self {
        Self::with(BOUNDS)
    }

    fn with(bounds: FlowControlLimits) -> Self {
        let ends = [Mux::new(true, bounds), Mux::new(false, bounds)];
        let mut bench = Self { ends, wires: Default::default(), now: Instant::now() };
        bench.remove_if_done();
        assert!(bench.ends.iter().all(Mux::is_ready));
        bench
    }

    /// Puts the next record of one end on its way.
    fn output(&mut self, from: usize) {
        let mut record = RecordBuffer::default();
        self.ends[from].poll_output(&mut record);
        assert!(record.len() <= frame::RECORD);
        self.wires[from].extend_from_slice(&record.slices().concat());
    }

    /// Carries everything there is.
    fn remove_if_done(&mut self) {
        loop {
            for from in [0, 1] {
                self.output(from);
            }
            if self.wires.iter().all(BytesMut::is_empty) {
                return;
            }
            for from in [0, 1] {
                self.ends[1 - from].handle_input(&mut self.wires[from], self.now);
                if self.ends[1 - from].close_reason().is_some() {
                    self.wires[from].clear();
                }
            }
        }
    }

    fn write(&mut self, end: usize, id: StreamId, bytes: &[u8]) -> Poll<Result<usize, StreamError>> {
        self.ends[end].poll_write(&mut cx(), id, &mut [Bytes::copy_from_slice(bytes)])
    }

    fn read(&mut self, end: usize, id: StreamId) -> Poll<Result<Option<Bytes>, StreamError>> {
        self.ends[end].poll_read(&cx(), id)
    }

    /// A stream of both directions that both ends hold.
    fn stream(&mut self) -> StreamId {
        let id = self.ends[0].open(Direction::Both).unwrap().unwrap();
        assert_eq!(self.write(0, id, b"hello"), Poll::Ready(Ok(1)));
        self.remove_if_done();
        assert_eq!(self.ends[1].accept(Direction::Both), Ok(Some(id)));
        assert_eq!(self.read(1, id), Poll::Ready(Ok(Some(Bytes::from_static(b"hello")))));
        id
    }

    fn let_all_go(&mut self, end: usize, id: StreamId) {
        self.ends[end].reset(id, 0);
        self.ends[end].stop(id, 0);
        self.ends[end].let_go(id);
        self.ends[end].let_go(id);
    }

    fn is_empty(&self) -> bool {
        self.ends.iter().all(|end| end.streams.is_empty() && end.ready.is_empty() && end.queued == 0)
    }
}

#[test]
fn finished_stream_is_removed_on_both_sides() {
    let mut bench = Bench::new();
    let id = bench.stream();
    bench.ends[0].finish(id).unwrap();
    bench.remove_if_done();
    assert_eq!(bench.read(1, id), Poll::Ready(Ok(None)));
    assert_eq!(bench.ends[0].poll_stopped(&cx(), id), Poll::Ready(Ok(())), "all of it is there");
    assert_eq!(bench.write(0, id, b"more"), Poll::Ready(Err(StreamError::Closed)));
    assert_eq!(bench.write(1, id, b"still"), Poll::Ready(Ok(1)));
    bench.ends[1].finish(id).unwrap();
    bench.remove_if_done();
    assert_eq!(bench.read(0, id), Poll::Ready(Ok(Some(Bytes::from_static(b"still")))));
    assert_eq!(bench.read(0, id), Poll::Ready(Ok(None)));
    for end in [0, 1] {
        (0..2).for_each(|_| bench.ends[end].let_go(id));
    }
    assert!(bench.is_empty());
}

#[test]
fn reset_of_one_direction_leaves_the_other_open() {
    let mut bench = Bench::new();
    let id = bench.stream();
    bench.ends[0].reset(id, ErrorCode::Draining.number());
    bench.remove_if_done();
    assert_eq!(bench.read(1, id), Poll::Ready(Err(StreamError::Reset(ErrorCode::Draining))));
    assert_eq!(bench.write(1, id, b"answer"), Poll::Ready(Ok(1)));
    bench.remove_if_done();
    assert_eq!(bench.read(0, id), Poll::Ready(Ok(Some(Bytes::from_static(b"answer")))));
}

#[test]
fn stop_reports_its_code_and_drops_queued_data() {
    let mut bench = Bench::new();
    let id = bench.stream();
    while bench.write(0, id, &[1; 500]).is_ready() {}
    bench.ends[1].stop(id, ErrorCode::Overloaded.number());
    bench.remove_if_done();
    let stopped = Err(StreamError::Reset(ErrorCode::Overloaded));
    assert_eq!(bench.write(0, id, b"x"), Poll::Ready(stopped.clone().map(|()| 0)));
    assert_eq!(bench.ends[0].poll_stopped(&cx(), id), Poll::Ready(stopped));
    // The whole window of the connection is there for the others, again and again.
    for _ in 0..20 {
        let id = bench.stream();
        while bench.write(0, id, &[1; 300]).is_ready() {}
        bench.let_all_go(0, id);
        bench.remove_if_done();
        bench.let_all_go(1, id);
        bench.remove_if_done();
    }
    let id = bench.stream();
    assert_eq!(bench.write(0, id, &[1; 900]), Poll::Ready(Ok(1)));
}

#[test]
fn writer_waits_at_each_window() {
    let mut bench = Bench::new();
    let id = bench.stream();
    let mut chunks = [Bytes::from(vec![1; 5000])];
    let mut left = |bench: &mut Bench| {
        let polled = bench.ends[0].poll_write(&mut cx(), id, &mut chunks);
        (polled.is_ready(), chunks[0].len())
    };
    assert_eq!(left(&mut bench), (true, 4005), "what is left of its window");
    assert_eq!(left(&mut bench), (false, 4005));
    bench.remove_if_done();
    assert!(matches!(bench.read(1, id), Poll::Ready(Ok(Some(bytes))) if bytes.len() == 995));
    bench.remove_if_done();
    assert_eq!(left(&mut bench), (true, 3005), "it was read");
}

/// Window sizes of a stream in KiB, over time. The reader reads each record as it arrives, or all at the end.
fn windows(rtt: Duration, keeps_up: bool) -> Vec<usize> {
    let kib = 1 << 10;
    let bounds = FlowControlLimits {
        first_window: 64 * kib,
        stream_window: 64 * kib,
        stream_window_max: 192 * kib,
        growth: 256 << 10,
        window: 1 << 20,
        queue: 1 << 20,
        ..BOUNDS
    };
    let mut bench = Bench::with(bounds);
    bench.ends[1].on_rtt(rtt);
    let id = bench.stream();
    let mut window = || {
        let mut all = [Bytes::from(vec![0; 1 << 20])];
        while bench.ends[0].poll_write(&mut cx(), id, &mut all).is_ready() {}
        loop {
            bench.output(0);
            if bench.wires[0].is_empty() {
                break;
            }
            bench.ends[1].handle_input(&mut bench.wires[0], bench.now);
            while keeps_up && bench.read(1, id).is_ready() {}
        }
        while bench.read(1, id).is_ready() {}
        bench.remove_if_done();
        ((1 << 20) - all[0].len()).div_ceil(kib as usize)
    };
    (0..5).map(|_| window()).collect()
}

#[test]
fn window_grows_on_a_long_path_if_the_reader_keeps_up() {
    let [far, near] = [20, 1].map(Duration::from_millis);
    assert_eq!(windows(far, true), [64, 128, 192, 192, 192]);
    assert_eq!(windows(far, false), [64; 5]);
    assert_eq!(windows(near, true), [64; 5]);
}

#[test]
fn stream_that_nobody_reads_has_a_small_window() {
    let mut bench = Bench::with(FlowControlLimits { first_window: 100, ..BOUNDS });
    bench.ends[1].on_rtt(Duration::from_millis(20));
    let id = bench.stream();
    let send = |bench: &mut Bench| {
        let mut all = [Bytes::from(vec![0; 4000])];
        while bench.ends[0].poll_write(&mut cx(), id, &mut all).is_ready() {
            bench.remove_if_done();
        }
        4000 - all[0].len()
    };
    // Five bytes came before.
    assert_eq!([send(&mut bench), send(&mut bench)], [95, 0]);
    while let Poll::Ready(Ok(Some(_))) = bench.read(1, id) {}
    bench.remove_if_done();
    assert_eq!(send(&mut bench), 1000);
}

#[test]
fn only_a_stream_that_is_alone_on_a_long_path_starts_with_its_whole_window() {
    for (handshake_ms, expected) in [(80, [1000, 100, 100]), (1, [100; 3])] {
        let mut bench = Bench::with(FlowControlLimits { first_window: 100, ..BOUNDS });
        bench.ends[0].on_connected(Duration::from_millis(handshake_ms), bench.now);

        let unread_response = |_| {
            let id = bench.stream();
            let mut all = [Bytes::from(vec![0; 4000])];
            while bench.ends[1].poll_write(&mut cx(), id, &mut all).is_ready() {
                bench.remove_if_done();
            }
            4000 - all[0].len()
        };
        assert_eq!(std::array::from_fn(unread_response), expected);
    }
}

/// Sends a response on a new stream. Returns the number of bytes that leave before the client reads.
fn respond(bench: &mut Bench, is_read: bool) -> usize {
    const LENGTH: usize = 8000;
    let id = bench.stream();
    let mut rest = [Bytes::from(vec![0; LENGTH])];
    let mut first_window = None;

    while !rest[0].is_empty() && (is_read || first_window.is_none()) {
        while !rest[0].is_empty() && bench.ends[1].poll_write(&mut cx(), id, &mut rest).is_ready() {}
        first_window.get_or_insert(LENGTH - rest[0].len());

        // Byte by byte, so that the reader has kept up when it learns that the sender is starved.
        bench.output(1);
        let mut arrived = BytesMut::new();
        for byte in std::mem::take(&mut bench.wires[1]) {
            arrived.extend_from_slice(&[byte]);
            bench.ends[0].handle_input(&mut arrived, bench.now);
            while is_read && bench.read(0, id).is_ready() {}
        }
        bench.remove_if_done();
    }

    if is_read {
        bench.ends[1].finish(id).unwrap();
        bench.remove_if_done();
        assert_eq!(bench.read(0, id), Poll::Ready(Ok(None)));
    }
    for end in [0, 1] {
        bench.let_all_go(end, id);
        bench.remove_if_done();
    }
    first_window.unwrap()
}

#[test]
fn lone_stream_on_a_long_path_starts_with_the_window_of_the_last_complete_one() {
    let mut bench = Bench::with(FlowControlLimits { stream_window_max: 2000, window: 16_000, ..BOUNDS });
    bench.ends[0].on_connected(Duration::from_millis(80), bench.now);
    bench.ends[0].on_rtt(Duration::from_millis(80));

    assert_eq!([true, true, false, true].map(|is_read| respond(&mut bench, is_read)), [1000, 2000, 2000, 1000]);
}

#[test]
fn total_growth_of_windows_is_limited() {
    let mut bench =
        Bench::with(FlowControlLimits { first_window: 10, stream_window: 500, stream_window_max: 4000, ..BOUNDS });
    bench.ends[1].on_rtt(Duration::from_millis(20));
    let grow = |bench: &mut Bench| {
        let id = bench.stream();
        for _ in 0..3 {
            let mut wire = BytesMut::new();
            frame::put_starved(&mut wire, id);
            bench.ends[1].handle_input(&mut wire, bench.now);
        }
        bench.remove_if_done();
        (id, bench.ends[1].grown)
    };
    let (first, grown) = grow(&mut bench);
    assert_eq!((grown, grow(&mut bench).1), (1000, 1000));
    for end in [0, 1] {
        bench.ends[end].reset(first, 1);
        bench.remove_if_done();
    }
    for end in [0, 1] {
        assert!(matches!(bench.read(end, first), Poll::Ready(Err(_))));
        (0..2).for_each(|_| bench.ends[end].let_go(first));
    }
    assert_eq!((bench.ends[1].grown, grow(&mut bench).1), (0, 1000), "it is given back");
}

#[test]
fn busy_stream_does_not_block_others() {
    let window = 1 << 20;
    let queue = 100_000;
    let mut bench = Bench::with(FlowControlLimits {
        first_window: window,
        stream_window: window,
        window: window.into(),
        queue,
        ..BOUNDS
    });
    let [large, small] = [(); 2].map(|()| bench.stream());
    let mut chunks = [Bytes::from(vec![0; 1 << 20])];
    assert!(bench.ends[0].poll_write(&mut cx(), large, &mut chunks).is_ready());
    assert!(bench.ends[0].poll_write(&mut cx(), large, &mut chunks).is_pending(), "it has filled it");
    assert!(bench.write(0, small, b"a head").is_ready());
    assert!(bench.write(0, small, b"and more").is_pending(), "one frame is what it gets");
    assert_eq!(bench.ends[0].queued, queue + 6);
}

#[test]
fn close_wakes_the_driver() {
    let mut bench = Bench::new();
    let woken = Arc::new(Woken::default());
    let id = bench.stream();
    bench.ends[0].set_driver(&woken.clone().into());
    assert!(bench.write(0, id, b"x").is_ready());
    assert!(!woken.0.load(Ordering::Relaxed));
    bench.ends[0].close(0, "");
    assert!(woken.0.load(Ordering::Relaxed));
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn connection_window_is_shared() {
    let mut bench = Bench::new();
    let ids: Vec<_> = (0..4).map(|_| bench.stream()).collect();
    let mut written = 0;
    for id in &ids {
        let mut chunks = [Bytes::from(vec![1; 2000])];
        let _ = bench.ends[0].poll_write(&mut cx(), *id, &mut chunks);
        written += 2000 - chunks[0].len();
        bench.remove_if_done();
    }
    assert!(written <= 4000, "{written}");
    assert!(bench.write(0, ids[0], b"x").is_pending());
    while let Poll::Ready(Ok(Some(_))) = bench.read(1, ids[1]) {}
    bench.remove_if_done();
    assert_eq!(bench.write(0, ids[1], b"x"), Poll::Ready(Ok(1)));
}

#[test]
fn number_of_open_streams_is_limited() {
    let mut bench = Bench::new();
    let mut ids: Vec<_> = (0..4).map(|_| bench.stream()).collect();
    for _ in 0..100 {
        assert_eq!(bench.ends[0].open(Direction::Both), Ok(None));
        let id = ids.remove(0);
        bench.let_all_go(0, id);
        bench.remove_if_done();
        assert_eq!(bench.ends[0].open(Direction::Both), Ok(None), "the far application has it yet");
        bench.let_all_go(1, id);
        bench.remove_if_done();
        ids.push(bench.stream());
    }
    for id in ids {
        for end in [0, 1] {
            bench.let_all_go(end, id);
        }
    }
    bench.remove_if_done();
    assert!(bench.is_empty());
}

#[test]
fn unidirectional_streams_work_in_both_directions() {
    let mut bench = Bench::new();
    for (near, far) in [(0, 1), (1, 0)] {
        let id = bench.ends[near].open(Direction::One).unwrap().unwrap();
        assert_eq!(bench.write(near, id, b"push"), Poll::Ready(Ok(1)));
        bench.ends[near].finish(id).unwrap();
        bench.remove_if_done();
        assert_eq!(bench.ends[far].accept(Direction::One), Ok(Some(id)));
        assert_eq!(bench.read(far, id), Poll::Ready(Ok(Some(Bytes::from_static(b"push")))));
        assert_eq!(bench.read(far, id), Poll::Ready(Ok(None)));
        assert_eq!(bench.ends[near].poll_stopped(&cx(), id), Poll::Ready(Ok(())));
        bench.ends[near].let_go(id);
        bench.ends[far].let_go(id);
    }
    assert!(bench.is_empty());
}

#[test]
fn streams_take_turns() {
    let mut bench = Bench::new();
    let bulk = bench.stream();
    let small = bench.stream();
    while bench.write(0, bulk, &[1; 100]).is_ready() {}
    assert_eq!(bench.write(0, small, b"small"), Poll::Ready(Ok(1)));
    bench.output(0);
    let at = bench.wires[0].windows(5).position(|window| window == b"small").unwrap();
    assert!(at < 1100, "after one frame of the other");
}

#[test]
fn close_reason_reaches_the_peer_after_pending_data() {
    let mut bench = Bench::new();
    let id = bench.stream();
    assert_eq!(bench.write(0, id, b"last"), Poll::Ready(Ok(1)));
    bench.remove_if_done();
    bench.ends[0].close(ErrorCode::Draining.number(), "stopping");
    bench.remove_if_done();
    let lost = CloseReason::PeerClosed { code: Some(ErrorCode::Draining), reason: "stopping".to_owned() };
    assert_eq!(
        (bench.ends[0].close_reason(), bench.ends[1].close_reason()),
        (Some(&CloseReason::LocallyClosed), Some(&lost))
    );
    assert_eq!(bench.read(1, id), Poll::Ready(Ok(Some(Bytes::from_static(b"last")))));
    assert_eq!(bench.read(1, id), Poll::Ready(Err(lost.clone().into())));
    assert_eq!(bench.write(1, id, b"x"), Poll::Ready(Err(lost.clone().into())));
    assert_eq!(bench.ends[1].open(Direction::Both), Err(lost));
    for end in [0, 1] {
        (0..2).for_each(|_| bench.ends[end].let_go(id));
        assert!(bench.ends[end].streams.is_empty());
    }
}

#[test]
fn ping_measures_the_round_trip_time() {
    let mut bench = Bench::new();
    bench.ends[0].probe(bench.now);
    bench.now += Duration::from_millis(8);
    // A second one, before the answer to the first, does not spoil the measure.
    bench.ends[0].probe(bench.now);
    bench.remove_if_done();
    assert_eq!(bench.ends[0].rtt(), Duration::from_millis(8));
    assert_eq!(bench.ends[1].rtt(), Duration::ZERO);
}

// A peer that violates the protocol only loses its connection.

/// Error of the accepting side for these bytes, after valid settings.
fn verdict(put: impl FnOnce(&mut BytesMut)) -> Option<String> {
    let mut bench = Bench::new();
    let _ = bench.stream();
    put(&mut bench.wires[0]);
    let mut wire = std::mem::take(&mut bench.wires[0]);
    bench.ends[1].handle_input(&mut wire, bench.now);
    bench.ends[1].close_reason().map(ToString::to_string)
}

/// A known stream, one that was never opened, and one of the accepting side.
const KNOWN: StreamId = StreamId(0);
const PUSH: StreamId = StreamId(2);
const NEVER: StreamId = StreamId(1);

/// Writes an invalid frame.
type Breaks = fn(&mut BytesMut);

fn data(out: &mut BytesMut, stream: StreamId, len: usize) {
    frame::put_data(out, stream, len, false);
    out.resize(out.len() + len, 1);
}

#[test]
fn each_violation_is_named() {
    let settings = Settings { stream_window: 1, window: 1, both: 1, one: 1 };
    let cases: [(&str, Breaks); 14] = [
        ("carries more than it may", |out| data(out, KNOWN, 996)),
        ("carries more than it may", |out| (0..5).for_each(|n| data(out, StreamId(n * 4), 990))),
        ("more streams than there may be", |out| data(out, StreamId(4 * 4), 1)),
        ("more streams than there may be", |out| frame::put_reset(out, StreamId(u64::MAX - 1), 1)),
        ("never opened", |out| data(out, NEVER, 1)),
        ("never opened", |out| frame::put_stream_credit(out, NEVER, 1)),
        ("the wrong way", |out| frame::put_stop(out, PUSH, 1)),
        ("goes on after its end", |out| {
            frame::put_data(out, KNOWN, 0, true);
            data(out, KNOWN, 1);
        }),
        ("goes on after its end", |out| {
            frame::put_reset(out, KNOWN, 1);
            data(out, KNOWN, 1);
        }),
        ("reset after its end", |out| (0..2).for_each(|_| frame::put_reset(out, KNOWN, 1))),
        ("settings come twice", |out| {
            frame::put_settings(out, Settings { stream_window: 9, window: 9, both: 9, one: 9 });
        }),
        ("too long", |out| out.extend_from_slice(&[2, 0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0])),
        ("says nothing", |out| out.extend_from_slice(&[2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])),
        ("shorter than its kind", |out| out.extend_from_slice(&[4, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 7])),
    ];
    for (words, put) in cases {
        let said = verdict(put);
        assert!(said.as_ref().is_some_and(|said| said.contains(words)), "{words}: {said:?}");
    }
    let mut early = BytesMut::new();
    frame::put_ping(&mut early, 1);
    frame::put_settings(&mut early, settings);
    let mut mux = Mux::new(false, BOUNDS);
    mux.handle_input(&mut early, Instant::now());
    assert!(mux.close_reason().unwrap().to_string().contains("settings do not come first"));
}

#[test]
fn unknown_frames_are_skipped() {
    assert_eq!(verdict(|out| out.extend_from_slice(&[99, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2])), None);
}

#[test]
fn late_frames_of_a_finished_stream_are_ignored() {
    let mut bench = Bench::new();
    let id = bench.stream();
    for end in [0, 1] {
        bench.let_all_go(end, id);
    }
    bench.remove_if_done();
    assert!(bench.is_empty());
    let mut late = BytesMut::new();
    frame::put_stop(&mut late, id, 1);
    frame::put_stream_credit(&mut late, id, 1 << 40);
    frame::put_received(&mut late, id);
    bench.ends[1].handle_input(&mut late, bench.now);
    assert!(bench.ends[1].close_reason().is_none() && bench.is_empty());
}

#[test]
fn peer_is_told_about_its_violation() {
    let mut bench = Bench::new();
    bench.wires[0].extend_from_slice(&[2; 40]);
    bench.remove_if_done();
    let advertised =
        CloseReason::PeerClosed { code: Some(ErrorCode::HopProtocol), reason: "a frame is too long".to_owned() };
    assert_eq!(bench.ends[0].close_reason(), Some(&advertised));
}

#[test]
fn many_pings_cause_one_response() {
    let mut bench = Bench::new();
    (0..10_000).for_each(|number| frame::put_ping(&mut bench.wires[0], number));
    let mut wire = std::mem::take(&mut bench.wires[0]);
    bench.ends[1].handle_input(&mut wire, bench.now);
    bench.output(1);
    assert_eq!(bench.wires[1].len(), frame::HEADER + 8);
}

#[test]
fn small_chunks_are_coalesced() {
    let mut bench = Bench::new();
    let id = bench.stream();
    for _ in 0..900 {
        assert!(bench.write(0, id, b"x").is_ready());
        bench.remove_if_done();
    }
    let mut pieces = 0;
    while let Poll::Ready(Ok(Some(_))) = bench.read(1, id) {
        pieces += 1;
    }
    assert_eq!(pieces, 1);
}

#[test]
fn streams_reset_at_once_count_against_the_limit() {
    let mut bench = Bench::new();
    let mut refused = 0;
    for number in 0..1000 {
        let mut wire = BytesMut::new();
        frame::put_reset(&mut wire, StreamId(number * 4), 1);
        bench.ends[1].handle_input(&mut wire, bench.now);
        refused += u32::from(bench.ends[1].close_reason().is_some());
    }
    assert!(refused > 0 && bench.ends[1].streams.len() <= 4, "nobody accepted them: their places are taken");
}

// Random operations of two applications, with received data split at random.

#[derive(Debug, Clone)]
enum Act {
    Open(usize, bool),
    Accept(usize, bool),
    Write(usize, usize, usize),
    Finish(usize, usize),
    Reset(usize, usize),
    Read(usize, usize),
    Stop(usize, usize),
    Output(usize),
    Deliver(usize, usize),
    Probe(usize),
}

fn act() -> impl Strategy<Value = Act> {
    let end = 0_usize..2;
    let nth = any::<usize>();
    prop_oneof![
        2 => (end.clone(), any::<bool>()).prop_map(|(end, is_uni)| Act::Open(end, is_uni)),
        2 => (end.clone(), any::<bool>()).prop_map(|(end, is_uni)| Act::Accept(end, is_uni)),
        5 => (end.clone(), nth, 1_usize..1500).prop_map(|(end, nth, len)| Act::Write(end, nth, len)),
        1 => (end.clone(), nth).prop_map(|(end, nth)| Act::Finish(end, nth)),
        1 => (end.clone(), nth).prop_map(|(end, nth)| Act::Reset(end, nth)),
        5 => (end.clone(), nth).prop_map(|(end, nth)| Act::Read(end, nth)),
        1 => (end.clone(), nth).prop_map(|(end, nth)| Act::Stop(end, nth)),
        4 => end.clone().prop_map(Act::Output),
        6 => (end.clone(), 1_usize..3000).prop_map(|(end, len)| Act::Deliver(end, len)),
        1 => end.prop_map(Act::Probe),
    ]
}

/// Expected state of the streams.
#[derive(Default)]
struct Books {
    /// Streams that each end holds.
    held: [Vec<StreamId>; 2],
    /// Bytes written by an end to a stream, and read by the other.
    written: BTreeMap<(usize, StreamId), u64>,
    read: BTreeMap<(usize, StreamId), u64>,
    /// Ended by the writer, whole.
    finished: BTreeMap<(usize, StreamId), u64>,
}

/// Test data whose bytes depend on their position in the stream.
fn piece(from: u64, len: usize) -> Bytes {
    (from..).take(len).map(|at| at.to_be_bytes()[7]).collect()
}

fn act_on(bench: &mut Bench, books: &mut Books, act: &Act) {
    let nth = |books: &Books, end: usize, nth: usize| {
        let held = &books.held[end];
        nth.checked_rem(held.len()).map(|index| held[index])
    };
    let direction = |is_uni| if is_uni { Direction::One } else { Direction::Both };
    match *act {
        Act::Open(end, is_uni) => books.held[end].extend(bench.ends[end].open(direction(is_uni)).unwrap()),
        Act::Accept(end, is_uni) => books.held[end].extend(bench.ends[end].accept(direction(is_uni)).unwrap()),
        Act::Write(end, index, len) => {
            let Some(id) = nth(books, end, index) else { return };
            let written = books.written.entry((end, id)).or_default();
            let mut chunks = [piece(*written, len)];
            if let Poll::Ready(Ok(_)) = bench.ends[end].poll_write(&mut cx(), id, &mut chunks) {
                *written += (len - chunks[0].len()) as u64;
            }
        }
        Act::Finish(end, index) => {
            let Some(id) = nth(books, end, index) else { return };
            if bench.ends[end].finish(id).is_ok() {
                let written = books.written.get(&(end, id)).copied().unwrap_or(0);
                books.finished.insert((end, id), written);
            }
        }
        Act::Reset(end, index) => {
            let Some(id) = nth(books, end, index) else { return };
            bench.ends[end].reset(id, 7);
        }
        Act::Read(end, index) => {
            let Some(id) = nth(books, end, index) else { return };
            read(bench, books, end, id);
        }
        Act::Stop(end, index) => {
            let Some(id) = nth(books, end, index) else { return };
            bench.ends[end].stop(id, 7);
        }
        Act::Output(end) => bench.output(end),
        Act::Deliver(end, len) => {
            let len = len.min(bench.wires[end].len());
            let mut wire = bench.wires[end].split_to(len);
            bench.ends[1 - end].handle_input(&mut wire, bench.now);
            // An incomplete frame waits at the front.
            wire.unsplit(std::mem::take(&mut bench.wires[end]));
            bench.wires[end] = wire;
        }
        Act::Probe(end) => bench.ends[end].probe(bench.now),
    }
}

fn read(bench: &mut Bench, books: &mut Books, end: usize, id: StreamId) -> bool {
    let read = books.read.entry((end, id)).or_default();
    match bench.ends[end].poll_read(&cx(), id) {
        Poll::Ready(Ok(Some(bytes))) => {
            assert_eq!(bytes, piece(*read, bytes.len()), "in order, and nothing is missing");
            *read += bytes.len() as u64;
            true
        }
        Poll::Ready(Ok(None)) => {
            assert_eq!(books.finished.get(&(1 - end, id)), Some(&*read), "only what was ended looks whole");
            false
        }
        _ => false,
    }
}

fn accept_all(bench: &mut Bench, books: &mut Books, end: usize) {
    for direction in [Direction::Both, Direction::One] {
        while let Some(id) = bench.ends[end].accept(direction).unwrap() {
            books.held[end].push(id);
        }
    }
}

proptest! {
    #[test]
    fn bytes_arrive_in_order_within_their_bounds_and_nothing_is_left_over(acts in proptest::collection::vec(act(), 1..150)) {
        let mut bench = Bench::new();
        let mut books = Books::default();
        for act in acts {
            act_on(&mut bench, &mut books, &act);
            for (end, held) in bench.ends.iter().zip(&books.held) {
                prop_assert!(end.close_reason().is_none(), "{:?}", end.close_reason());
                prop_assert!(end.queued <= BOUNDS.queue + BOUNDS.stream_window as usize * end.streams.len());
                // The streams that the application holds, and those that it has yet to accept.
                prop_assert!(end.streams.len() <= held.len() + 6);
            }
        }
        // All is carried and read; then both let go.
        for _ in 0..10 {
            bench.remove_if_done();
            for end in [0, 1] {
                accept_all(&mut bench, &mut books, end);
                for id in books.held[end].clone() {
                    while read(&mut bench, &mut books, end, id) {}
                }
            }
        }
        for (key, total) in &books.finished {
            let (end, id) = *key;
            let stopped = bench.ends[end].poll_stopped(&cx(), id) != Poll::Ready(Ok(()));
            let read = books.read.get(&(1 - end, id)).copied().unwrap_or(0);
            prop_assert!(stopped || read == *total || bench.ends[1 - end].poll_read(&cx(), id).is_ready());
        }
        // Streams that were opened and not used show on the far side only by their end.
        for _ in 0..2 {
            for end in [0, 1] {
                accept_all(&mut bench, &mut books, end);
                for id in std::mem::take(&mut books.held[end]) {
                    bench.let_all_go(end, id);
                }
            }
            bench.remove_if_done();
        }
        prop_assert!(bench.is_empty());
        // Nothing of the windows was lost.
        for end in [0, 1] {
            let id = bench.ends[end].open(Direction::Both).unwrap().expect("all places are free");
            let mut chunks = [Bytes::from(vec![0; 1000])];
            prop_assert_eq!(bench.ends[end].poll_write(&mut cx(), id, &mut chunks), Poll::Ready(Ok(1)));
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic_and_hold_little(
        bytes in proptest::collection::vec(any::<u8>(), 0..2000),
        cuts in proptest::collection::vec(1_usize..200, 1..20),
    ) {
        let mut bench = Bench::new();
        let mut rest = BytesMut::from(&bytes[..]);
        let mut input = BytesMut::new();
        for cut in cuts.iter().cycle() {
            if rest.is_empty() {
                break;
            }
            input.unsplit(rest.split_to((*cut).min(rest.len())));
            bench.ends[1].handle_input(&mut input, bench.now);
        }
        prop_assert!(bench.ends[1].streams.len() <= 6);
    }

    #[test]
    fn frames_in_any_order_never_panic(
        frames in proptest::collection::vec((1_u8..13, 0_u64..30, proptest::collection::vec(any::<u8>(), 0..24)), 0..60),
    ) {
        let mut bench = Bench::new();
        for (kind, stream, payload) in frames {
            let mut input = BytesMut::from(&[kind, 0, 0, u8::try_from(payload.len()).unwrap()][..]);
            input.extend_from_slice(&stream.to_be_bytes());
            input.extend_from_slice(&payload);
            bench.ends[1].handle_input(&mut input, bench.now);
            bench.output(1);
            prop_assert!(bench.ends[1].streams.len() <= 6);
        }
    }
}

#[test]
fn frame_above_the_maximum_payload_closes_the_connection() {
    let window = 1 << 20;
    let bounds = FlowControlLimits {
        first_window: window,
        stream_window: window,
        stream_window_max: window,
        window: window.into(),
        ..BOUNDS
    };

    for (len, is_valid) in [(MAX_PAYLOAD, true), (MAX_PAYLOAD + 1, false)] {
        let mut bench = Bench::with(bounds);
        let id = bench.ends[0].open(Direction::Both).unwrap().unwrap();
        let mut input = BytesMut::new();
        frame::put_data(&mut input, id, len, false);
        input.resize(frame::HEADER + len, 0);

        bench.ends[1].handle_input(&mut input, bench.now);
        assert_eq!(bench.ends[1].close_reason().is_none(), is_valid, "{len}");
    }
}
