//! One direction of a connection: a queue between two sockets, whose data the toxics delay, cut or discard.
//!
//! The toxics only decide when the front of the queue is written, so a change of toxics cannot reorder data. The API
//! publishes a change and does not wait for any link, so a blocked connection cannot block the API.
//!
//! A toxic is Toxiproxy's term for one injected fault. A chunk is the data of one read, and a slice is the part of the
//! front chunk that is written next.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::toxic::{Effect, Stream, Toxic};

const MAX_CHUNK_BYTES: usize = 32 << 10;
/// Small, so that a sender feels the backpressure of `bandwidth` or of a slow receiver.
const MAX_QUEUED_BYTES: usize = 64 << 10;
/// Limit with `latency`, which must hold all data in flight or it also limits the throughput.
const MAX_DELAYED_BYTES: usize = 8 << 20;
const MAX_QUEUED_CHUNKS: usize = 16 << 10;
/// Longer times are cut to this, so that no sum overflows an `Instant`.
const MAX_DELAY: Duration = Duration::from_hours(365 * 24);
/// Lateness that following writes make up for. Timers have a resolution of one millisecond.
const MAX_CATCH_UP: Duration = Duration::from_millis(20);
/// `bandwidth` writes at least this often, in milliseconds.
const MAX_PACING_INTERVAL_MS: usize = 100;

/// The end of a whole connection, caused by a toxic or by a peer's reset.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Abort {
    Close,
    Reset,
    Respond { status: u16 },
}

/// A toxic and its state on one link.
#[derive(Clone)]
struct Applied {
    toxic: Toxic,
    /// The toxic's `first` and `toxicity` have chosen this connection. Otherwise the toxic has no effect here.
    selected: bool,
    /// Time at which the link got this version of the toxic.
    since: Instant,
    /// Bytes written while the toxic acted on this link.
    written: usize,
}

struct Chunk {
    data: Bytes,
    received: Instant,
    /// Earliest time to write, drawn when the chunk reaches the front.
    due: Option<Instant>,
}

/// The next bytes of the front chunk.
#[derive(Clone, Copy)]
struct Slice {
    len: usize,
    due: Instant,
    pause_after: Duration,
}

enum Step {
    Write(usize),
    /// Waits for data, for a change of toxics, or for this time.
    Wait(Option<Instant>),
    Shutdown,
}

pub(crate) struct Link {
    stream: Stream,
    connection: u64,
    toxics: Vec<Applied>,
    queue: VecDeque<Chunk>,
    queued_bytes: usize,
    slice: Option<Slice>,
    /// End of the previous slice and of its pause.
    idle_since: Instant,
    source_closed: Option<Instant>,
    /// The source ended with an error such as a reset, so its peer cannot receive either.
    source_failed: bool,
    /// `timeout` has discarded data.
    has_gap: bool,
}

impl Link {
    pub(crate) fn new(stream: Stream, connection: u64) -> Self {
        Self {
            stream,
            connection,
            toxics: Vec::new(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            slice: None,
            idle_since: Instant::now(),
            source_closed: None,
            source_failed: false,
            has_gap: false,
        }
    }

    /// Copies until `source` ends or `sink` fails. Neither ends the other direction, which may have queued data.
    /// A `source` that fails ends the whole connection, after the data that it had sent.
    pub(crate) async fn run(
        mut self,
        mut source: impl AsyncRead + Unpin,
        mut sink: impl AsyncWrite + Unpin,
        mut toxics: watch::Receiver<Vec<Toxic>>,
    ) -> Result<(), Abort> {
        let mut buffer = vec![0; MAX_CHUNK_BYTES];
        self.apply(&toxics.borrow_and_update())?;
        loop {
            // Data that was sent after the API's response must meet the new toxics.
            if toxics.has_changed().map_err(|_| Abort::Close)? {
                self.apply(&toxics.borrow_and_update())?;
            }

            let now = Instant::now();
            let deadline = self.discard_until(now)?;
            let (ready, wake) = match self.step(now)? {
                Step::Write(len) => (&self.queue[0].data[..len], None),
                Step::Wait(until) => (&[][..], until.into_iter().chain(deadline).min()),
                Step::Shutdown => {
                    sink.shutdown().await.ok();
                    return if self.source_failed { Err(Abort::Close) } else { Ok(()) };
                }
            };

            let room = self.room();
            tokio::select! {
                // `changed` marks the value as seen. Undo that, so that the next iteration applies the new toxics.
                _ = toxics.changed() => toxics.mark_changed(),
                () = async { sleep_until(wake.unwrap_or(now)).await }, if wake.is_some() => {}
                written = sink.write(ready), if !ready.is_empty() => match written {
                    Ok(len @ 1..) => self.advance(len)?,
                    _ => return Ok(()),
                },
                read = source.read(&mut buffer[..room]), if room > 0 => match read {
                    Ok(len @ 1..) => {
                        let data = Bytes::copy_from_slice(&buffer[..len]);
                        self.queue.push_back(Chunk { data, received: Instant::now(), due: None });
                        self.queued_bytes += len;
                    }
                    end => {
                        self.source_closed = Some(Instant::now());
                        self.source_failed = end.is_err();
                    }
                },
            }
        }
    }

    fn active(&self) -> impl Iterator<Item = (Effect, &Applied)> {
        self.toxics.iter().filter(|applied| applied.selected).map(|applied| (applied.toxic.effect, applied))
    }

    fn discards(&self) -> bool {
        self.active().any(|(effect, _)| matches!(effect, Effect::Timeout { .. }))
    }

    /// Takes over the proxy's toxics. Unchanged ones keep their state.
    fn apply(&mut self, toxics: &[Toxic]) -> Result<(), Abort> {
        let stream = self.stream;
        let toxics = toxics.iter().filter(|toxic| toxic.stream() == stream);
        if toxics.clone().eq(self.toxics.iter().map(|applied| &applied.toxic)) {
            return Ok(());
        }

        let timeout_removed = self.active().any(|(effect, applied)| {
            matches!(effect, Effect::Timeout { .. }) && toxics.clone().all(|toxic| toxic.id != applied.toxic.id)
        });
        if timeout_removed {
            return Err(Abort::Close);
        }

        let now = Instant::now();
        let applied = toxics.map(|toxic| match self.toxics.iter().find(|old| old.toxic.id == toxic.id) {
            Some(old) if old.toxic == *toxic => old.clone(),
            old => Applied {
                toxic: toxic.clone(),
                selected: toxic.selects(self.connection),
                since: now,
                written: old.map_or(0, |old| old.written),
            },
        });
        self.toxics = applied.collect();

        self.slice = None;
        self.idle_since = now;
        if let Some(chunk) = self.queue.front_mut() {
            chunk.due = None;
        }

        // A stream with a gap must not continue: the receiver would misread it.
        if self.has_gap && !self.discards() { Err(Abort::Close) } else { Ok(()) }
    }

    /// Bytes that may be read now.
    fn room(&self) -> usize {
        if self.source_closed.is_some() || self.queue.len() >= MAX_QUEUED_CHUNKS {
            return 0;
        }
        let delays = self.active().any(|(effect, _)| matches!(effect, Effect::Latency { .. }));
        let limit = if delays { MAX_DELAYED_BYTES } else { MAX_QUEUED_BYTES };
        limit.saturating_sub(self.queued_bytes).min(MAX_CHUNK_BYTES)
    }

    /// Applies `timeout`: empties the queue, and returns the time at which the connection closes.
    fn discard_until(&mut self, now: Instant) -> Result<Option<Instant>, Abort> {
        if self.discards() && !self.queue.is_empty() {
            self.has_gap = true;
            self.queue.clear();
            self.queued_bytes = 0;
        }

        let deadlines = self.active().filter_map(|(effect, applied)| match effect {
            Effect::Timeout { timeout: timeout @ 1.. } => Some(applied.since + millis(timeout)),
            _ => None,
        });
        match deadlines.min() {
            Some(deadline) if deadline <= now => Err(Abort::Close),
            deadline => Ok(deadline),
        }
    }

    /// Decides whether to write, wait or shut down now. Applies `reset_peer` and `slow_close`.
    fn step(&mut self, now: Instant) -> Result<Step, Abort> {
        let Some(due) = self.front_due().or(self.source_closed) else { return Ok(Step::Wait(None)) };
        if due > now {
            return Ok(Step::Wait(Some(due)));
        }

        let resets = self.active().filter_map(|(effect, applied)| match effect {
            Effect::ResetPeer { timeout } => Some(due.max(applied.since) + millis(timeout)),
            _ => None,
        });
        if let Some(reset) = resets.min() {
            return if reset > now { Ok(Step::Wait(Some(reset))) } else { Err(Abort::Reset) };
        }

        let (due, step) = if let Some(chunk) = self.queue.front() {
            if self.slice.is_none() {
                self.slice = self.cut(chunk.data.len(), due, now)?;
            }
            let Some(slice) = self.slice else { return Ok(Step::Wait(None)) };
            (slice.due, Step::Write(slice.len))
        } else {
            let delays = self.active().filter_map(|(effect, _)| match effect {
                Effect::SlowClose { delay } => Some(millis(delay)),
                _ => None,
            });
            (due.max(self.idle_since) + delays.sum(), Step::Shutdown)
        };
        Ok(if due > now { Step::Wait(Some(due)) } else { step })
    }

    /// Applies `latency` and `loss`. Delays count from the arrival, so those of consecutive chunks overlap.
    fn front_due(&mut self) -> Option<Instant> {
        let chunk = self.queue.front()?;
        let due = chunk.due.unwrap_or_else(|| {
            let delays = self.active().filter_map(|(effect, _)| match effect {
                Effect::Latency { latency, jitter } => Some(millis(vary(latency, jitter))),
                Effect::Loss { percent, delay } if rand::random_bool(percent / 100.0) => Some(millis(delay)),
                _ => None,
            });
            chunk.received + delays.sum()
        });
        self.queue[0].due = Some(due);
        Some(due)
    }

    /// Applies `http`, `limit_data`, `slicer` and `bandwidth` to the `len` bytes of the front chunk.
    /// Returns `None` while a rate of 0 holds the data.
    fn cut(&self, mut len: usize, due: Instant, now: Instant) -> Result<Option<Slice>, Abort> {
        let mut pause_after = Duration::ZERO;
        let mut bytes_per_ms = usize::MAX;
        for (effect, applied) in self.active() {
            match effect {
                Effect::Http { status } => return Err(Abort::Respond { status }),
                Effect::LimitData { bytes } => len = len.min(size(bytes).saturating_sub(applied.written)),
                Effect::Slicer { average_size, size_variation, delay } if average_size > 0 || size_variation > 0 => {
                    let largest_slice = size(average_size).saturating_add(size(size_variation));
                    if len > largest_slice {
                        len = size(vary(average_size.max(0), size_variation)).max(1);
                    }
                    pause_after += Duration::from_micros(size(delay) as u64).min(MAX_DELAY);
                }
                Effect::Bandwidth { rate } => bytes_per_ms = bytes_per_ms.min(size(rate)),
                _ => {}
            }
        }

        if len == 0 {
            return Err(Abort::Close);
        }
        if bytes_per_ms == 0 {
            return Ok(None);
        }

        len = len.min(bytes_per_ms.saturating_mul(MAX_PACING_INTERVAL_MS));
        let start = due.max(self.idle_since).max(now.checked_sub(MAX_CATCH_UP).unwrap_or(now));
        let transfer = Duration::from_nanos(len as u64 * 1_000_000 / bytes_per_ms as u64);
        Ok(Some(Slice { len, due: start + transfer, pause_after }))
    }

    /// Removes `len` written bytes from the queue.
    fn advance(&mut self, len: usize) -> Result<(), Abort> {
        self.queued_bytes -= len;
        self.queue[0].data.advance(len);
        self.queue.pop_front_if(|chunk| chunk.data.is_empty());
        if let Some(slice) = self.slice.take() {
            self.idle_since = slice.due + slice.pause_after;
            self.slice = (len < slice.len).then(|| Slice { len: slice.len - len, ..slice });
        }

        for applied in self.toxics.iter_mut().filter(|applied| applied.selected) {
            applied.written = applied.written.saturating_add(len);
        }

        let exhausted = self
            .active()
            .any(|(effect, applied)| matches!(effect, Effect::LimitData { bytes } if applied.written >= size(bytes)));
        if exhausted { Err(Abort::Close) } else { Ok(()) }
    }
}

fn size(attribute: i64) -> usize {
    usize::try_from(attribute.max(0)).unwrap_or(usize::MAX)
}

fn millis(attribute: i64) -> Duration {
    Duration::from_millis(attribute.max(0).unsigned_abs()).min(MAX_DELAY)
}

/// Draws uniformly from `mean` ± `spread`.
fn vary(mean: i64, spread: i64) -> i64 {
    let spread = spread.max(0);
    mean.saturating_add(rand::random_range(-spread..=spread))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::io::{DuplexStream, duplex};
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::*;

    const PIPE_BYTES: usize = 4096;
    const HOUR_MS: u64 = 3_600_000;

    fn toxic(type_name: &str, attributes: Value) -> Toxic {
        let mut fields = json!({ "type": type_name });
        fields["attributes"] = attributes;
        Toxic::new(serde_json::from_value(fields).unwrap(), 0).unwrap()
    }

    fn updated(toxic: &Toxic, fields: Value) -> Toxic {
        toxic.updated(serde_json::from_value(fields).unwrap()).unwrap()
    }

    fn pattern(len: usize) -> Vec<u8> {
        (0..=250).cycle().take(len).collect()
    }

    /// A running link. All tests use paused time.
    struct Rig {
        input: DuplexStream,
        output: DuplexStream,
        toxics: watch::Sender<Vec<Toxic>>,
        link: JoinHandle<Result<(), Abort>>,
        start: Instant,
    }

    impl Rig {
        fn new(toxics: impl Into<Vec<Toxic>>) -> Self {
            let (input, source) = duplex(MAX_CHUNK_BYTES);
            let (sink, output) = duplex(PIPE_BYTES);
            let (toxics, receiver) = watch::channel(toxics.into());
            let link = tokio::spawn(Link::new(Stream::Downstream, 0).run(source, sink, receiver));
            Self { input, output, toxics, link, start: Instant::now() }
        }

        /// Updates the first toxic.
        fn update(&self, fields: Value) {
            self.toxics.send_modify(|toxics| toxics[0] = updated(&toxics[0], fields));
        }

        async fn send(&mut self, data: &[u8]) {
            self.input.write_all(data).await.unwrap();
        }

        /// Returns the milliseconds since the start.
        async fn expect(&mut self, data: &[u8]) -> u128 {
            let mut received = vec![0; data.len()];
            self.output.read_exact(&mut received).await.unwrap();
            assert!(received == data);
            self.start.elapsed().as_millis()
        }

        async fn expect_silence(&mut self, ms: u64) {
            assert!(timeout(Duration::from_millis(ms), self.output.read_u8()).await.is_err());
        }

        /// Returns the result and the milliseconds since the start. No data may be left.
        async fn end(mut self) -> (Result<(), Abort>, u128) {
            assert_eq!(self.output.read(&mut [0]).await.unwrap(), 0);
            (self.link.await.unwrap(), self.start.elapsed().as_millis())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latencies_add_up_and_overlap_between_chunks() {
        let first = toxic("latency", json!({ "latency": 300 }));
        let second = toxic("latency", json!({ "latency": 300 }));
        let mut rig = Rig::new([first, second]);
        rig.send(b"a").await;
        rig.expect_silence(100).await;
        rig.send(b"b").await;
        assert_eq!((rig.expect(b"a").await, rig.expect(b"b").await), (600, 700));
    }

    #[tokio::test(start_paused = true)]
    async fn jitter_varies_the_latency_in_both_directions() {
        let mut rig = Rig::new([toxic("latency", json!({ "latency": 100, "jitter": 50 }))]);
        let mut delays = Vec::new();
        let mut before = 0;
        for _ in 0..200 {
            rig.send(b"a").await;
            let now = rig.expect(b"a").await;
            delays.push(now - std::mem::replace(&mut before, now));
        }
        delays.sort_unstable();
        assert!((50..75).contains(&delays[0]) && (126..=150).contains(&delays[199]), "{delays:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn jitter_above_the_latency_leaves_some_chunks_undelayed() {
        let mut rig = Rig::new([toxic("latency", json!({ "latency": 10, "jitter": 100 }))]);
        let mut delays = Vec::new();
        for _ in 0..200 {
            let sent = rig.start.elapsed().as_millis();
            rig.send(b"a").await;
            delays.push(rig.expect(b"a").await - sent);
        }

        delays.sort_unstable();
        assert!(delays[20] == 0 && (60..=110).contains(&delays[199]), "{delays:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn changed_latency_applies_to_queued_data() {
        let mut rig = Rig::new([toxic("latency", json!({ "latency": HOUR_MS }))]);
        rig.send(b"a").await;
        rig.expect_silence(100).await;
        rig.update(json!({ "attributes": { "latency": 250 } }));
        assert_eq!(rig.expect(b"a").await, 250);
    }

    #[tokio::test(start_paused = true)]
    async fn bandwidth_paces_data_and_saves_no_credit() {
        let mut rig = Rig::new([toxic("bandwidth", json!({ "rate": 10 }))]);
        rig.expect_silence(1000).await;
        rig.send(&vec![7; 30_000]).await;
        assert_eq!((rig.expect(&[7; 1000]).await, rig.expect(&vec![7; 29_000]).await), (1100, 4000));
    }

    #[tokio::test(start_paused = true)]
    async fn rate_of_zero_holds_data_and_the_close_until_it_is_removed() {
        for attributes in [json!({ "rate": 0 }), json!({ "rate": -1 }), json!({})] {
            let mut rig = Rig::new([toxic("bandwidth", attributes), toxic("bandwidth", json!({ "rate": 10 }))]);
            rig.send(b"abc").await;
            rig.input.shutdown().await.unwrap();
            rig.expect_silence(HOUR_MS).await;

            rig.toxics.send_replace(vec![]);
            rig.expect(b"abc").await;
            assert_eq!(rig.end().await, (Ok(()), HOUR_MS.into()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rate_of_zero_passes_a_close_without_data() {
        let mut rig = Rig::new([toxic("bandwidth", json!({ "rate": 0 }))]);
        rig.input.shutdown().await.unwrap();
        assert_eq!(rig.end().await, (Ok(()), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn rate_changed_to_zero_and_back_pauses_a_transfer() {
        let mut rig = Rig::new([toxic("bandwidth", json!({ "rate": 10 }))]);
        rig.send(&[7; 3000]).await;
        assert_eq!(rig.expect(&[7; 1000]).await, 100);

        rig.update(json!({ "attributes": { "rate": 0 } }));
        rig.expect_silence(900).await;

        rig.update(json!({ "attributes": { "rate": 10 } }));
        assert_eq!(rig.expect(&[7; 2000]).await, 1200);
    }

    #[tokio::test(start_paused = true)]
    async fn slicer_does_not_cut_a_chunk_within_the_variation() {
        let attributes = json!({ "average_size": 10, "size_variation": 5, "delay": 1000 });
        let mut rig = Rig::new([toxic("slicer", attributes)]);
        for elapsed in 0..50 {
            rig.send(&[7; 15]).await;
            assert_eq!(rig.expect(&[7; 15]).await, elapsed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slicer_with_a_variation_above_the_average_cuts_and_loses_nothing() {
        for average in [-1, 0, 2] {
            let attributes = json!({ "average_size": average, "size_variation": 8, "delay": 1000 });
            let mut rig = Rig::new([toxic("slicer", attributes)]);
            rig.send(&pattern(1000)).await;

            // Slices have from 1 to 10 bytes.
            let elapsed = rig.expect(&pattern(1000)).await;
            assert!((99..1000).contains(&elapsed), "{elapsed} at {average}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slicer_pauses_between_slices() {
        let mut rig = Rig::new([toxic("slicer", json!({ "average_size": 2, "delay": 5000 }))]);
        rig.send(b"abcde").await;
        assert_eq!([rig.expect(b"ab").await, rig.expect(b"c").await, rig.expect(b"de").await], [0, 5, 10]);
    }

    #[tokio::test(start_paused = true)]
    async fn slicer_delays_below_the_timer_resolution_keep_their_sum() {
        let mut rig = Rig::new([toxic("slicer", json!({ "average_size": 1, "delay": 100 }))]);
        rig.send(&pattern(1001)).await;
        assert_eq!(rig.expect(&pattern(1001)).await, 100);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_close_delays_only_the_end() {
        let mut rig = Rig::new([toxic("slow_close", json!({ "delay": 400 }))]);
        rig.send(b"a").await;
        rig.input.shutdown().await.unwrap();
        assert_eq!(rig.expect(b"a").await, 0);
        assert_eq!(rig.end().await, (Ok(()), 400));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_discards_data_and_closes_despite_traffic_and_other_toxics() {
        let mut rig = Rig::new([toxic("timeout", json!({ "timeout": 500 }))]);
        rig.expect_silence(300).await;
        rig.send(&pattern(4 * MAX_QUEUED_BYTES)).await;
        rig.toxics.send_modify(|toxics| toxics.push(toxic("latency", json!({}))));
        assert_eq!(rig.end().await, (Err(Abort::Close), 500));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_of_zero_closes_when_it_is_removed() {
        let mut rig = Rig::new([toxic("timeout", json!({}))]);
        rig.send(b"a").await;
        rig.expect_silence(HOUR_MS).await;
        rig.toxics.send_replace(vec![]);
        assert_eq!(rig.end().await, (Err(Abort::Close), HOUR_MS.into()));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_closes_when_it_is_removed_despite_another_timeout() {
        let mut rig = Rig::new([toxic("timeout", json!({}))]);
        rig.expect_silence(100).await;

        rig.toxics.send_replace(vec![toxic("timeout", json!({ "timeout": 500 }))]);
        assert_eq!(rig.end().await, (Err(Abort::Close), 100));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_updated_to_toxicity_zero_keeps_an_intact_stream_open() {
        let mut rig = Rig::new([toxic("timeout", json!({}))]);
        rig.expect_silence(100).await;

        rig.update(json!({ "toxicity": 0 }));
        rig.send(b"a").await;
        assert_eq!(rig.expect(b"a").await, 100);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_updated_to_toxicity_zero_closes_a_stream_with_a_gap() {
        let mut rig = Rig::new([toxic("timeout", json!({}))]);
        rig.send(b"a").await;
        rig.expect_silence(100).await;

        rig.update(json!({ "toxicity": 0 }));
        assert_eq!(rig.end().await, (Err(Abort::Close), 100));
    }

    #[tokio::test(start_paused = true)]
    async fn update_with_the_same_values_restarts_the_timeout() {
        let mut rig = Rig::new([toxic("timeout", json!({ "timeout": 500 }))]);
        rig.expect_silence(300).await;

        rig.update(json!({}));
        assert_eq!(rig.end().await, (Err(Abort::Close), 800));
    }

    #[tokio::test(start_paused = true)]
    async fn reset_peer_counts_from_the_first_data() {
        let mut rig = Rig::new([toxic("reset_peer", json!({ "timeout": 200 }))]);
        rig.expect_silence(1000).await;
        rig.send(b"a").await;
        assert_eq!(rig.end().await, (Err(Abort::Reset), 1200));
    }

    #[tokio::test(start_paused = true)]
    async fn limit_data_keeps_its_count_when_it_is_changed() {
        let mut rig = Rig::new([toxic("limit_data", json!({ "bytes": 4 }))]);
        rig.send(b"abc").await;
        rig.expect(b"abc").await;
        rig.update(json!({ "attributes": { "bytes": 5 } }));
        rig.send(b"defg").await;
        rig.expect(b"de").await;
        assert_eq!(rig.end().await, (Err(Abort::Close), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn limit_data_counts_nothing_at_toxicity_zero() {
        let limit = toxic("limit_data", json!({ "bytes": 2 }));
        let mut rig = Rig::new([updated(&limit, json!({ "toxicity": 0 }))]);
        rig.send(b"abc").await;
        rig.expect(b"abc").await;

        rig.update(json!({ "toxicity": 1 }));
        rig.send(b"def").await;
        rig.expect(b"de").await;
        assert_eq!(rig.end().await, (Err(Abort::Close), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn limit_data_added_again_with_the_same_name_counts_from_zero() {
        let mut rig = Rig::new([toxic("limit_data", json!({ "bytes": 4 }))]);
        rig.send(b"abc").await;
        rig.expect(b"abc").await;

        rig.toxics.send_replace(vec![toxic("limit_data", json!({ "bytes": 4 }))]);
        rig.send(b"defgh").await;
        rig.expect(b"defg").await;
        assert_eq!(rig.end().await, (Err(Abort::Close), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn loss_stalls_its_share_of_the_chunks() {
        let mut rig = Rig::new([toxic("loss", json!({ "percent": 25 }))]);
        let mut elapsed = 0;
        for _ in 0..2000 {
            rig.send(b"a").await;
            elapsed = rig.expect(b"a").await;
        }
        // 500 stalls, with a standard deviation of 19.
        assert!(elapsed % 200 == 0 && (350..650).contains(&(elapsed / 200)), "{elapsed}");
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_blocks_the_sender_and_loses_nothing() {
        for (held, limit) in [
            (toxic("latency", json!({ "latency": HOUR_MS })), MAX_DELAYED_BYTES),
            (toxic("loss", json!({ "percent": 100, "delay": HOUR_MS })), MAX_QUEUED_BYTES),
            (toxic("bandwidth", json!({ "rate": 0 })), MAX_QUEUED_BYTES),
        ] {
            let mut rig = Rig::new([held]);
            let data = pattern(2 * limit);
            let mut sent = 0;
            while let Ok(written) = timeout(Duration::from_secs(1), rig.input.write(&data[sent..])).await {
                sent += written.unwrap();
            }
            assert_eq!(sent, limit + MAX_CHUNK_BYTES);
            rig.toxics.send_replace(vec![]);
            assert_eq!(rig.expect(&data[..sent]).await, 1000);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn changes_of_toxics_neither_lose_nor_reorder_data() {
        let all = [
            toxic("latency", json!({ "latency": 20, "jitter": 20 })),
            toxic("bandwidth", json!({ "rate": 50 })),
            toxic("slicer", json!({ "average_size": 300, "size_variation": 300, "delay": 100 })),
            toxic("loss", json!({ "percent": 50 })),
            toxic("reset_peer", json!({ "timeout": HOUR_MS })),
        ];
        let Rig { mut input, mut output, toxics, .. } = Rig::new([]);
        let data = pattern(1 << 20);
        let send = async {
            input.write_all(&data).await.unwrap();
            drop(input);
        };
        let receive = async {
            let mut received = Vec::new();
            while received.len() < data.len() {
                toxics.send_replace(all.iter().filter(|_| rand::random()).cloned().collect());
                timeout(Duration::from_millis(50), output.read_buf(&mut received)).await.ok();
            }
            received
        };
        assert!(tokio::join!(send, receive).1 == data);
    }

    #[tokio::test(start_paused = true)]
    async fn extreme_attributes_do_not_panic() {
        let extremes = [i64::MIN, -1, 0, 1, i64::MAX];
        for name in ["latency", "bandwidth", "slow_close", "timeout", "reset_peer", "slicer", "limit_data", "loss"] {
            for (a, b) in extremes.into_iter().flat_map(|a| extremes.map(|b| (a, b))) {
                let attributes = json!({
                    "latency": a, "jitter": b, "rate": a, "delay": b, "timeout": a, "bytes": a,
                    "average_size": a, "size_variation": b, "percent": 100,
                });
                let mut rig = Rig::new(vec![toxic(name, attributes); 64]);
                rig.send(b"abc").await;
                rig.input.shutdown().await.unwrap();
                if let Ok(joined) = timeout(Duration::from_secs(1), rig.link).await {
                    assert!(joined.is_ok(), "{name} {a} {b}");
                }
            }
        }
    }
}
