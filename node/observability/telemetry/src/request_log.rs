//! The most recent requests of this node, in memory, and the choice of the traces that are kept for an hour.
//!
//! Whether a request failed or was slow is known only at its end, after the calls that it made. So every request is
//! written to a ring, and some seconds later those of notable traces are copied from there.
//!
//! A trace is notable if one of its requests failed, was slow or was retried; sampled traces are kept too. Each thread
//! writes to a buffer, whose content moves into the ring as one chunk.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use foldhash::fast::RandomState;
use parking_lot::Mutex;
use starling_history::{AttemptRef, SpanRef};
use starling_proto::{Endpoint, ErrorCode, ServiceName, SpiffeId, clock};

use crate::call_result::CallResult;
use crate::edge::micros;
use crate::{Direction, Edge, Peer, RequestRecord, SpanId};

/// Maximum size of a buffer, in bytes: about 30,000 requests, which wait for at most a second.
const MAX_BUFFER_BYTES: usize = 4 << 20;
/// Memory of a chunk beside its records, in bytes.
const CHUNK_BYTES: usize = 96;
/// A request waits this long for the end of its trace, in seconds, unless the ring is full.
const TRACE_SECONDS: u64 = 10;
/// Maximum number of kept traces for each buffer and second. Those that are only sampled get half.
const MAX_KEPT_TRACES: usize = 200;
/// Maximum size of the kept records that wait for the disk, in bytes.
const MAX_KEPT_BYTES: usize = 2 << 20;

/// The most recent requests, as records of [`SpanRef`].
#[derive(Debug)]
pub struct RequestLog {
    buffers: [Mutex<Buffer>; MAX_BUFFERS],
    ring: Mutex<Ring>,
    /// Notable requests whose traces were not kept.
    not_kept: AtomicU64,
}

/// Facts of a request that are not in its [`RequestRecord`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Details<'a> {
    /// The request was received as a second or later attempt.
    pub(crate) is_retry: bool,
    pub(crate) failed_attempts: &'a [FailedAttempt],
    /// The endpoints of the attempts whose response the client did not get.
    pub(crate) replaced: &'a [Arc<Endpoint>],
}

#[derive(Debug)]
pub(crate) struct FailedAttempt {
    pub(crate) node: SpiffeId,
    pub(crate) error: ErrorCode,
    /// Time from the start of the request.
    pub(crate) ended: Duration,
}

/// Requests since the last tick. Aligned, so that threads share no cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Buffer {
    records: Vec<u8>,
    /// Number of requests, including those that did not fit.
    count: u64,
    dropped: u64,
    kept_traces: Vec<u128>,
    /// Notable records without a trace, such as those of refused connections.
    kept_records: Vec<u8>,
}

#[derive(Debug)]
struct Ring {
    chunks: VecDeque<Chunk>,
    bytes: usize,
    max_bytes: usize,
    /// Numbers of the first request of this run, and of the next one. Those of an earlier run are lower.
    first: u64,
    next: u64,
    /// Number of the chunks at the end whose notable traces are not copied yet.
    unsearched: usize,
    /// Traces to keep, with the second in which they were last notable.
    wanted: HashMap<u128, u64, RandomState>,
    kept: KeptTraces,
    second: u64,
    /// An empty vector that replaces that of a buffer.
    spare: Vec<u8>,
}

#[derive(Debug)]
struct Chunk {
    /// Number of the request after its last.
    end: u64,
    count: u64,
    second: u64,
    records: Arc<[u8]>,
}

/// Records of failed, slow, retried and sampled traces.
#[derive(Debug, Clone, Default)]
pub struct KeptTraces {
    /// The records.
    pub records: Vec<u8>,
    /// Number of the records.
    pub count: u64,
}

/// A snapshot of the ring.
#[derive(Debug)]
pub struct RecentRequests {
    /// Blocks of records, oldest first.
    pub blocks: Vec<Arc<[u8]>>,
    /// The cursor for the requests after these.
    pub cursor: u64,
    /// Requests since the given cursor that are no longer in the ring.
    pub missed: u64,
}

impl RequestLog {
    pub(crate) fn new(second: u64, max_bytes: usize) -> Self {
        // Request numbers start from the time, so that the cursors of an earlier run are lower.
        let first = second * 1_000_000;
        let ring = Ring {
            chunks: VecDeque::new(),
            bytes: 0,
            max_bytes,
            first,
            next: first,
            unsearched: 0,
            wanted: HashMap::default(),
            kept: KeptTraces::default(),
            second,
            spare: Vec::new(),
        };
        Self { buffers: Default::default(), ring: Mutex::new(ring), not_kept: AtomicU64::new(0) }
    }

    pub(crate) fn write(&self, edge: &Edge, record: &RequestRecord, result: CallResult, details: Details<'_>) {
        let duration = micros(record.duration);
        let hop = record.trace.as_ref();
        let id = |id: SpanId| u64::from_be_bytes(id.to_bytes());
        let peer = match &record.peer {
            Peer::Node(caller) => Some(caller),
            _ => record.endpoint.as_ref(),
        };
        let attempts = details.failed_attempts.iter().map(|FailedAttempt { node, error, ended }| AttemptRef {
            node: node.node().as_bytes(),
            error: *error,
            ended: micros(*ended),
        });

        let is_slow = record.latency().is_some_and(|latency| edge.is_slow(micros(latency)));
        let is_failed = match result {
            CallResult::Failed | CallResult::Refused => true,
            // A client that leaves at once has not waited in vain, and a called node cannot tell.
            CallResult::Abandoned => is_slow && record.direction == Direction::Outbound,
            CallResult::Served | CallResult::Stream => false,
        };

        let span = SpanRef {
            at: micros(clock::since_epoch(record.at)),
            duration,
            trace: hop.map_or(0, |hop| u128::from_be_bytes(hop.context.trace_id().to_bytes())),
            span: hop.map_or(0, |hop| id(hop.context.span_id())),
            parent: hop.and_then(|hop| hop.parent).map_or(0, id),
            bytes_in: record.bytes_in,
            bytes_out: record.bytes_out,
            status: record.status,
            grpc_status: record.grpc_status,
            error: record.error,
            protocol: record.protocol,
            attempts: u8::try_from(record.attempts).unwrap_or(u8::MAX),
            is_inbound: record.direction == Direction::Inbound,
            is_slow,
            is_failed,
            is_stream: result == CallResult::Stream,
            is_abandoned: result == CallResult::Abandoned,
            is_sampled: hop.is_some_and(|hop| hop.context.is_sampled()),
            source: record.src.as_ref().map_or("", ServiceName::path).as_bytes(),
            destination: record.dst.path().as_bytes(),
            peer: peer.map_or("", SpiffeId::node).as_bytes(),
            method: record.method.as_ref().map_or("", http::Method::as_str).as_bytes(),
            path: record.path(),
            policy: record.policy.as_deref().unwrap_or_default().as_bytes(),
            failed_attempts: if details.failed_attempts.is_empty() { Vec::new() } else { attempts.collect() },
        };

        let buffer = &mut *self.buffers[BUFFER_INDEX.with(|index| *index)].lock();
        buffer.count += 1;
        if buffer.records.len() >= MAX_BUFFER_BYTES {
            buffer.dropped += 1;
            return;
        }

        let start = buffer.records.len();
        span.encode(&mut buffer.records);

        if span.is_failed || span.is_slow || span.is_retried() {
            if buffer.kept_traces.len() >= MAX_KEPT_TRACES || !edge.may_keep_trace() {
                self.not_kept.fetch_add(1, Relaxed);
                return;
            }
            buffer.kept_traces.push(span.trace);
            edge.on_trace_kept(record);
            if span.trace == 0 {
                buffer.kept_records.extend_from_slice(&buffer.records[start..]);
            }
        } else if span.is_sampled && buffer.kept_traces.len() < MAX_KEPT_TRACES / 2 {
            buffer.kept_traces.push(span.trace);
            edge.on_trace_kept(record);
        }
    }

    pub(crate) fn tick(&self, second: u64) {
        let mut ring = self.ring.lock();
        ring.second = second;
        self.collect(&mut ring);
        ring.search(|ring, chunk| chunk.second + TRACE_SECONDS <= ring.second, &self.not_kept);

        ring.wanted.retain(|_, notable| *notable + 2 * TRACE_SECONDS > second);
        while ring.chunks.front().is_some_and(|chunk| chunk.second + starling_history::HOUR <= second) {
            ring.evict();
        }
    }

    /// The requests after a cursor, or all in the ring. A reader holds nothing here between two calls.
    pub fn recent(&self, after: Option<u64>) -> RecentRequests {
        let mut ring = self.ring.lock();
        self.collect(&mut ring);

        let since = after.filter(|after| (ring.first..=ring.next).contains(after)).unwrap_or(ring.first);
        let chunks = || ring.chunks.iter().filter(|chunk| chunk.end > since);
        let missed = (ring.next - since).saturating_sub(chunks().map(|chunk| chunk.count).sum());
        let blocks = chunks().map(|chunk| Arc::clone(&chunk.records)).collect();
        RecentRequests { blocks, cursor: ring.next, missed: if after.is_some() { missed } else { 0 } }
    }

    /// The kept traces that are not on disk yet.
    pub fn kept(&self) -> KeptTraces {
        self.ring.lock().kept.clone()
    }

    /// Removes and returns the kept traces. `is_last`: the node stops, so no request waits for its trace.
    pub fn take_kept(&self, is_last: bool) -> KeptTraces {
        let mut ring = self.ring.lock();
        if is_last {
            self.collect(&mut ring);
            ring.search(|_, _| true, &self.not_kept);
        }
        std::mem::take(&mut ring.kept)
    }

    /// Memory in use in bytes, and the number of notable requests that were not kept because there were too many.
    pub fn usage(&self) -> (usize, u64) {
        (self.ring.lock().bytes, self.not_kept.load(Relaxed))
    }

    /// Moves the buffers to the ring. A buffer is locked only to swap its vectors.
    fn collect(&self, ring: &mut Ring) {
        for buffer in &self.buffers {
            let mut locked = buffer.lock();
            if locked.count == 0 {
                locked.records.shrink_to_fit();
                continue;
            }

            let empty = Buffer { records: std::mem::take(&mut ring.spare), ..Buffer::default() };
            let Buffer { mut records, count, dropped, kept_traces, kept_records } =
                std::mem::replace(&mut *locked, empty);
            drop(locked);

            let second = ring.second;
            ring.wanted.extend(kept_traces.into_iter().filter(|trace| *trace != 0).map(|trace| (trace, second)));
            SpanRef::records(&kept_records).for_each(|record| ring.kept.push(record, &self.not_kept));

            ring.next += count;
            ring.bytes += records.len() + CHUNK_BYTES;
            ring.unsearched += 1;
            ring.chunks.push_back(Chunk {
                end: ring.next,
                count: count - dropped,
                second,
                records: records[..].into(),
            });

            let used = records.len();
            records.clear();
            records.shrink_to(2 * used);
            ring.spare = records;
        }

        while ring.bytes > ring.max_bytes {
            // Search the oldest chunk before it is evicted, if that has not happened yet.
            ring.search(|ring, _| ring.unsearched == ring.chunks.len(), &self.not_kept);
            ring.evict();
        }
    }
}

impl Ring {
    /// Copies the records of wanted traces from the oldest unsearched chunks, as long as they are due.
    fn search(&mut self, is_due: impl Fn(&Self, &Chunk) -> bool, not_kept: &AtomicU64) {
        while let Some(chunk) = self.chunks.get(self.chunks.len() - self.unsearched).filter(|chunk| is_due(self, chunk))
        {
            self.unsearched -= 1;
            if !self.wanted.is_empty() {
                let records = SpanRef::records(&chunk.records);
                let wanted = records.filter(|record| self.wanted.contains_key(&SpanRef::trace_of(record)));
                wanted.for_each(|record| self.kept.push(record, not_kept));
            }
        }
    }

    fn evict(&mut self) {
        if let Some(chunk) = self.chunks.pop_front() {
            self.bytes -= chunk.records.len() + CHUNK_BYTES;
            self.unsearched = self.unsearched.min(self.chunks.len());
        }
    }
}

impl KeptTraces {
    fn push(&mut self, record: &[u8], not_kept: &AtomicU64) {
        if self.records.len() >= MAX_KEPT_BYTES {
            not_kept.fetch_add(1, Relaxed);
            return;
        }
        self.records.extend_from_slice(record);
        self.count += 1;
    }
}

/// Number of buffers of this log and of the access log. Each thread has its own, so that threads rarely share a lock.
pub(crate) const MAX_BUFFERS: usize = 16;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Index of this thread's buffer.
    pub(crate) static BUFFER_INDEX: usize = THREADS.fetch_add(1, Relaxed) % MAX_BUFFERS;
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;
    use crate::record::testing::record;
    use crate::{EdgeKey, Hop, Sampler};

    fn edge() -> Edge {
        Edge::new(EdgeKey { direction: Direction::Outbound, src: None, dst: "orders".parse().ok() })
    }

    /// Writes a request of the trace with this number.
    fn write(log: &RequestLog, edge: &Edge, trace: u64, target: &'static str, is_failed: bool) {
        let hop = Hop::below(None, Sampler::of_share(0.0), &mut SmallRng::seed_from_u64(trace));
        let record = RequestRecord { trace: Some(hop), target: target.into(), ..record() };
        log.write(edge, &record, if is_failed { CallResult::Failed } else { CallResult::Served }, Details::default());
    }

    fn paths(records: &[u8]) -> Vec<String> {
        SpanRef::records(records).map(|record| SpanRef::decode(record).unwrap().to_span("a").path).collect()
    }

    #[test]
    fn failed_request_is_kept_with_the_earlier_calls_of_its_trace() {
        let log = RequestLog::new(100, 1 << 20);
        let edge = edge();
        write(&log, &edge, 1, "/child?token=secret", false);
        write(&log, &edge, 2, "/unrelated", false);
        log.tick(101);
        write(&log, &edge, 1, "/parent", true);
        (105..=115).for_each(|second| log.tick(second));
        assert_eq!(paths(&log.take_kept(false).records), ["/child", "/parent"]);
        assert_eq!(log.take_kept(true).count, 0, "nothing is kept twice");
    }

    #[test]
    fn flood_of_failures_leaves_room_for_other_edges_and_is_counted() {
        let log = RequestLog::new(100, 1 << 20);
        let flooded = edge();
        let other = edge();
        (0..1_000).for_each(|trace| write(&log, &flooded, trace, "/flood", true));
        write(&log, &other, 5_000, "/rare", true);
        let kept = paths(&log.take_kept(true).records);
        assert_eq!((kept.len(), &**kept.last().unwrap(), log.usage().1), (11, "/rare", 990));
    }

    #[test]
    fn reader_that_stops_costs_nothing_and_learns_what_it_missed() {
        let log = RequestLog::new(100, 10_000);
        let edge = edge();
        let cursor = log.recent(None).cursor;
        for second in 0..100 {
            (0..10).for_each(|n| write(&log, &edge, second * 10 + n, "/", second == 0 && n == 0));
            log.tick(100 + second / 20);
            assert!(log.usage().0 <= 10_000);
        }
        let recent = log.recent(Some(cursor));
        let read: usize = recent.blocks.iter().map(|block| paths(block).len()).sum();
        assert!(read > 0 && read as u64 + recent.missed == 1_000, "{read} read, {} missed", recent.missed);
        assert!(log.recent(Some(recent.cursor)).blocks.is_empty());
        assert_eq!(log.kept().count, 1, "a full ring is searched before it drops requests");
    }
}
