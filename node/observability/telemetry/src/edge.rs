//! The counters of one edge: a direction, a caller and a called service.
//!
//! A sample is the increase of these counters in one second, for the history. A TCP response is overdue once its client has
//! waited for a second.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use foldhash::fast::RandomState;
use http::Method;
use parking_lot::Mutex;
use starling_history::counts::Histogram;
use starling_history::{Counts, HOUR, HangingCalls, OTHER, Pair, RouteId, Sample, UNKNOWN};
use starling_proto::{ErrorCode, Protocol, ServiceName};

use super::call_result::{self, CallResult};
use super::counters::{AuthorizationResult, ByteCounts, BytesRead, ErrorCounts};
use super::durations::{Buckets, Durations, RequestKind};
use super::longest_waits::LongestWaits;
use super::record::{METHODS, method_class};
use super::waiting_requests::WaitingRequests;
use super::{Direction, RequestRecord, TraceId};

/// `0xx`: no status.
const STATUS_CLASSES: [&str; 6] = ["0xx", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// Server errors: failures in success rates.
const FAILED_CLASS: usize = 5;

/// A request is slow if it takes longer than 99 % of those of its edge usually do, within these bounds.
const MIN_SLOW: Duration = Duration::from_millis(25);
const MAX_SLOW: Duration = Duration::from_secs(1);
/// The threshold for slow requests while the usual latency is unknown.
const DEFAULT_SLOW: Duration = Duration::from_millis(250);
/// Maximum number of failed, slow or retried requests of an edge whose traces are kept, per second.
const MAX_KEPT_TRACES: u64 = 10;
/// Maximum number of overdue TCP connections in a sample: those that have waited the shortest.
const MAX_OVERDUE: usize = 16;

fn status_class(status: u16) -> usize {
    usize::from(status / 100).min(FAILED_CLASS)
}

pub(crate) fn micros(time: Duration) -> u64 {
    time.as_secs().saturating_mul(1_000_000).saturating_add(time.subsec_micros().into())
}

/// Identifies an edge: source, destination and direction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EdgeKey {
    /// Direction.
    pub direction: Direction,
    /// Calling service; `None` if unknown, or the node itself.
    pub src: Option<ServiceName>,
    /// Called service; `None` for all edges over the limit.
    pub dst: Option<ServiceName>,
}

impl EdgeKey {
    /// Label of the caller.
    pub fn src_label(&self) -> String {
        label(self.src.as_ref(), UNKNOWN)
    }

    /// Label of the called service.
    pub fn dst_label(&self) -> String {
        label(self.dst.as_ref(), OTHER)
    }
}

fn label(service: Option<&ServiceName>, none: &str) -> String {
    service.map_or_else(|| none.to_owned(), ToString::to_string)
}

/// Counters of one edge. A request costs some atomic additions, without formatting or locks. Prometheus metrics are
/// derived on each scrape, and the history once a second.
#[derive(Debug)]
pub struct Edge {
    pub(crate) key: EdgeKey,
    /// The key with names as text.
    pub(crate) id: RouteId,
    /// Protocol of the last call, as its index in [`Protocol::ALL`].
    protocol: AtomicU8,
    /// By method, status class, and whether it used a connection between nodes (0: this node responded itself).
    requests: [[[AtomicU64; 2]; STATUS_CLASSES.len()]; METHODS.len()],
    pub(crate) latency: Histogram,
    /// Only filled while metrics are exported over OTLP.
    pub(crate) durations: Durations,
    /// Within TCP connections. Most edges have none.
    response_times: OnceLock<Arc<Histogram>>,
    /// Errors of the mesh.
    pub(crate) errors: ErrorCounts,
    retries: AtomicU64,
    /// Requests and connections that audited policies would deny (index 0), and would allow (index 1).
    audited: [AtomicU64; 2],
    connections: AtomicU64,
    open_connections: AtomicU64,
    flows: AtomicU64,
    open_flows: AtomicU64,
    open_requests: AtomicU64,
    /// Requests without the head of their response, except long polls.
    pub(crate) waiting: WaitingRequests,
    /// Bytes of HTTP requests and responses, except those in `open_bytes`.
    pub(crate) bytes_in: AtomicU64,
    pub(crate) bytes_out: AtomicU64,
    open_bytes: Mutex<OpenBytes>,
    /// Received attempts that were not the first of their request.
    received_retries: AtomicU64,
    /// Requests by [`CallResult`].
    results: [AtomicU64; CallResult::ALL.len()],
    client_errors: AtomicU64,
    /// Abandoned requests that had waited no longer than served ones do, such as long polls.
    left_early: AtomicU64,
    longest_served: LongestWaits,
    /// Connections and flows that were refused before they counted as opened.
    pub(crate) unopened: AtomicU64,
    failed_connections: AtomicU64,
    /// In microseconds.
    slow_after: AtomicU64,
    /// Requests of this second that asked for their trace to be kept.
    kept_traces: AtomicU64,
    /// The policies that denied the last denied call.
    pub(crate) denied_by: Mutex<String>,
    /// The quota that refused the last call over its limit.
    pub(crate) limited_by: Mutex<String>,
    sampled: Mutex<Sampled>,
    /// By [`Buckets::index`].
    exemplars: Mutex<BTreeMap<usize, Exemplar>>,
}

/// The latest request of a latency bucket whose trace is kept.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exemplar {
    pub(crate) trace: TraceId,
    pub(crate) duration: Duration,
    pub(crate) end: SystemTime,
    pub(crate) kind: Option<RequestKind>,
}

/// Byte counters of something that may stay open for hours, which are read while it is open.
#[derive(Debug)]
pub(crate) enum LiveBytes {
    /// An opaque TCP connection.
    Connection(Arc<ByteCounts>),
    /// A UDP flow, or an upgraded HTTP connection.
    Tunnel(Arc<ByteCounts>),
    /// The request body of a gRPC call.
    Upload(Arc<dyn BytesRead>),
}

/// The counters of all open connections and calls, and the sums of the closed ones.
#[derive(Debug, Default)]
struct OpenBytes {
    open: HashMap<usize, LiveBytes, RandomState>,
    closed: Bytes,
}

#[derive(Debug, Clone, Copy, Default)]
struct Bytes {
    /// From and to local programs, over TCP connections.
    tcp: (u64, u64),
    /// From and to local programs, over tunnels.
    tunnels: (u64, u64),
    uploads: u64,
}

impl Bytes {
    fn add(&mut self, live: &LiveBytes) {
        let (sum, counts) = match live {
            LiveBytes::Connection(counts) => (&mut self.tcp, counts),
            LiveBytes::Tunnel(counts) => (&mut self.tunnels, counts),
            LiveBytes::Upload(body) => {
                self.uploads += body.bytes_read();
                return;
            }
        };

        sum.0 += counts.sent.load(Relaxed);
        sum.1 += counts.received.load(Relaxed);
    }
}

/// The counters at the last sample.
#[derive(Debug, Default)]
struct Sampled {
    totals: Counts,
    /// A sum that changes with any traffic.
    checksum: u64,
    /// Last second with traffic.
    second: u64,
}

/// One request counter and its labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestCount {
    pub method: &'static str,
    pub status_class: &'static str,
    pub tls: bool,
    pub count: u64,
}

/// Counters of opaque TCP connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct TcpCount {
    pub connections: u64,
    pub open: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
}

impl Edge {
    pub(crate) fn new(key: EdgeKey) -> Self {
        let pair = Pair { source: key.src_label(), destination: key.dst_label() };
        Self {
            id: RouteId { pair, inbound: key.direction == Direction::Inbound },
            key,
            protocol: AtomicU8::new(0),
            requests: Default::default(),
            latency: Histogram::default(),
            durations: Durations::default(),
            response_times: OnceLock::new(),
            errors: ErrorCounts::default(),
            retries: AtomicU64::new(0),
            audited: Default::default(),
            connections: AtomicU64::new(0),
            open_connections: AtomicU64::new(0),
            flows: AtomicU64::new(0),
            open_flows: AtomicU64::new(0),
            open_requests: AtomicU64::new(0),
            waiting: WaitingRequests::new(Instant::now()),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            open_bytes: Mutex::default(),
            received_retries: AtomicU64::new(0),
            results: Default::default(),
            client_errors: AtomicU64::new(0),
            left_early: AtomicU64::new(0),
            longest_served: LongestWaits::default(),
            unopened: AtomicU64::new(0),
            failed_connections: AtomicU64::new(0),
            slow_after: AtomicU64::new(micros(DEFAULT_SLOW)),
            kept_traces: AtomicU64::new(0),
            denied_by: Mutex::default(),
            limited_by: Mutex::default(),
            sampled: Mutex::default(),
            exemplars: Mutex::default(),
        }
    }

    /// Records a finished request or connection.
    #[inline]
    pub(crate) fn on_finished(&self, record: &RequestRecord, result: CallResult, is_retry: bool) {
        if let Some(method) = &record.method {
            let status = call_result::status(record);
            self.on_request(method, status, record.endpoint.is_some(), record.latency());
            self.results[result as usize].fetch_add(1, Relaxed);

            if result == CallResult::Served {
                self.longest_served.on_served(record);
                if status >= 400 {
                    self.client_errors.fetch_add(1, Relaxed);
                }
            } else if result == CallResult::Abandoned && self.longest_served.has_left_early(record) {
                self.left_early.fetch_add(1, Relaxed);
            }
        } else if result == CallResult::Failed {
            self.failed_connections.fetch_add(1, Relaxed);
        }

        if let Some(error) = record.error {
            self.on_error(error);
            if let (ErrorCode::Quota, Some(quota)) = (error, &record.policy) {
                quota.trim_start_matches("Quota ").clone_into(&mut self.limited_by.lock());
            }
        }

        if is_retry {
            self.received_retries.fetch_add(1, Relaxed);
        }
    }

    /// Records a response. `hop`: it used a connection between nodes, which always has mutual TLS.
    pub(crate) fn on_request(&self, method: &Method, status: u16, hop: bool, latency: impl Into<Option<Duration>>) {
        self.requests[method_class(method)][status_class(status)][usize::from(hop)].fetch_add(1, Relaxed);
        if let Some(latency) = latency.into() {
            self.latency.record(latency);
        }
    }

    /// Records an error of the mesh. Cancellation by the client is no error, since event streams end this way.
    pub fn on_error(&self, error: ErrorCode) {
        if error != ErrorCode::Cancelled {
            self.errors.count(error);
        }
    }

    /// Records retries.
    pub fn on_retries(&self, retries: u64) {
        if retries > 0 {
            self.retries.fetch_add(retries, Relaxed);
        }
    }

    /// Records decisions that audited policies would change.
    pub(crate) fn on_audited(&self, would_allow: bool, count: u64) {
        self.audited[usize::from(would_allow)].fetch_add(count, Relaxed);
    }

    /// Decisions that audited policies would change, by the result that they would have.
    pub(crate) fn audited(&self) -> impl Iterator<Item = (AuthorizationResult, u64)> {
        let results = [AuthorizationResult::WouldDeny, AuthorizationResult::WouldAllow];
        let counts = results.into_iter().zip(&self.audited).map(|(result, count)| (result, count.load(Relaxed)));
        counts.filter(|(_, count)| *count > 0)
    }

    /// Counts a request, connection or flow as open until [`Self::on_end`].
    pub(crate) fn on_start(&self, protocol: Protocol) {
        match protocol {
            Protocol::Http | Protocol::Http2 | Protocol::Grpc => {}
            Protocol::Tcp | Protocol::Detect => {
                self.connections.fetch_add(1, Relaxed);
            }
            Protocol::Udp => {
                self.flows.fetch_add(1, Relaxed);
            }
        }
        self.open_gauge(protocol).fetch_add(1, Relaxed);
        self.set_protocol(protocol);
    }

    pub(crate) fn on_end(&self, protocol: Protocol) {
        self.open_gauge(protocol).fetch_sub(1, Relaxed);
    }

    const fn open_gauge(&self, protocol: Protocol) -> &AtomicU64 {
        match protocol {
            Protocol::Http | Protocol::Http2 | Protocol::Grpc => &self.open_requests,
            Protocol::Tcp | Protocol::Detect => &self.open_connections,
            Protocol::Udp => &self.open_flows,
        }
    }

    pub(crate) fn set_protocol(&self, protocol: Protocol) {
        self.protocol.store(protocol as u8, Relaxed);
    }

    /// Requests with this result since the start.
    pub(crate) fn results(&self, result: CallResult) -> u64 {
        self.results[result as usize].load(Relaxed)
    }

    /// Reads these counters from now on, until [`Self::unfollow`] with the same key.
    pub(crate) fn follow(&self, key: usize, live: LiveBytes) {
        if let LiveBytes::Connection(counts) = &live {
            counts.timer.record_in(Arc::clone(self.response_times.get_or_init(Arc::default)));
        }
        self.open_bytes.lock().open.insert(key, live);
    }

    pub(crate) fn unfollow(&self, key: usize) {
        let OpenBytes { open, closed } = &mut *self.open_bytes.lock();
        if let Some(live) = open.remove(&key) {
            closed.add(&live);
        }
    }

    fn bytes(&self) -> Bytes {
        let OpenBytes { open, closed } = &mut *self.open_bytes.lock();
        if open.len() < open.capacity() / 8 {
            open.shrink_to_fit();
        }

        let mut sum = *closed;
        for live in open.values() {
            sum.add(live);
        }
        sum
    }

    /// The waits of the TCP connections whose response is overdue, in seconds, for [`Sample::overdue`]. The shortest come
    /// first.
    fn overdue(&self) -> Vec<u64> {
        let now = Instant::now();
        let wait = |live: &LiveBytes| match live {
            LiveBytes::Connection(counts) => counts.timer.overdue(now),
            LiveBytes::Tunnel(_) | LiveBytes::Upload(_) => None,
        };

        let mut waits: Vec<_> = self.open_bytes.lock().open.values().filter_map(wait).collect();
        waits.sort_unstable();
        waits.iter().take(MAX_OVERDUE).map(Duration::as_secs).collect()
    }

    /// Whether a request of this many microseconds is slower than nearly all of this edge.
    pub(crate) fn is_slow(&self, micros: u64) -> bool {
        micros > self.slow_after.load(Relaxed)
    }

    pub(crate) fn set_usual_p99(&self, usual: Option<Duration>) {
        self.slow_after.store(micros(usual.map_or(DEFAULT_SLOW, |usual| usual.clamp(MIN_SLOW, MAX_SLOW))), Relaxed);
    }

    /// Uses up one of the traces that may be kept in this second; false if none is left.
    pub(crate) fn may_keep_trace(&self) -> bool {
        self.kept_traces.fetch_add(1, Relaxed) < MAX_KEPT_TRACES
    }

    /// Makes a request whose trace is kept the exemplar of its latency bucket.
    #[cold]
    pub(crate) fn on_trace_kept(&self, record: &RequestRecord) {
        if let (Some(hop), Some(duration)) = (record.trace, record.latency()) {
            let bucket = Buckets::index(duration);
            let exemplar = Exemplar {
                trace: hop.context.trace_id(),
                duration,
                end: record.at + record.duration,
                kind: RequestKind::of(record),
            };
            self.exemplars.lock().insert(bucket, exemplar);
        }
    }

    pub(crate) fn exemplars(&self) -> BTreeMap<usize, Exemplar> {
        self.exemplars.lock().clone()
    }

    /// The traffic since the last sample; `None` if there was none and nothing is open.
    pub(crate) fn sample(&self, second: u64) -> Option<Sample<'_>> {
        let bytes = self.bytes();
        let open = self.open_connections() + self.open_requests.load(Relaxed);

        let Bytes { tcp, tunnels, uploads } = bytes;
        let counters = [&self.unopened, &self.failed_connections]
            .into_iter()
            .chain(&self.results)
            .map(|count| count.load(Relaxed));
        let parts = [self.latency.sum_nanos(), self.connections(), tcp.0, tcp.1, tunnels.0, tunnels.1, uploads];
        // The sum starts at 1, because a checksum of 0 means that the edge was never sampled.
        let checksum = parts.into_iter().chain(counters).fold(1, u64::wrapping_add);

        let waiting = self.waiting.sample(Instant::now());
        let mut sampled = self.sampled.lock();
        if checksum == sampled.checksum && open == 0 {
            return None;
        }

        self.kept_traces.store(0, Relaxed);
        if second / 60 != sampled.second / 60 {
            self.longest_served.begin_minute();
        }

        let before = std::mem::replace(&mut *sampled, Sampled { totals: self.counts(bytes), checksum, second });
        Some(Sample {
            id: &self.id,
            protocol: Protocol::ALL[usize::from(self.protocol.load(Relaxed))],
            counts: sampled.totals.since(&before.totals),
            overdue: self.overdue(),
            left_early: self.left_early.swap(0, Relaxed),
            open,
            waiting,
        })
    }

    /// The calls that have waited for their response for a second or more.
    pub(crate) fn hanging_calls(&self) -> impl Iterator<Item = HangingCalls> {
        let requests = self.waiting.hanging(Instant::now()).into_iter().map(|(seconds, count)| (seconds, count, false));
        let messages = self.overdue().into_iter().map(|seconds| (seconds, 1, true));

        requests.chain(messages).map(|(seconds, count, is_tcp)| HangingCalls {
            service: self.id.pair.destination.clone(),
            seconds,
            count,
            is_tcp,
        })
    }

    /// The traffic since the start, and the part of it that the next sample will have.
    pub(crate) fn total_and_unsampled(&self) -> (Counts, Counts) {
        let sampled = self.sampled.lock();
        let total = self.counts(self.bytes());
        let unsampled = total.since(&sampled.totals);
        (total, unsampled)
    }

    /// Whether the edge has had no traffic for an hour, and may make room for another edge.
    pub(crate) fn is_idle(&self, second: u64) -> bool {
        let sampled = self.sampled.lock();
        sampled.checksum != 0 && sampled.second + HOUR <= second
    }

    fn counts(&self, Bytes { tcp, tunnels, uploads }: Bytes) -> Counts {
        let (requests, failed) = self.totals();
        let read = tcp.0 + tunnels.0;
        let written = tcp.1 + tunnels.1;
        let (from_client, to_client) = if self.id.inbound { (written, read) } else { (read, written) };
        let cancelled = self.results(CallResult::Abandoned);

        Counts {
            requests,
            failed,
            retries: self.retries() + self.received_retries.load(Relaxed),
            connections: self.connections() + self.unopened.load(Relaxed),
            failed_connections: self.failed_connections.load(Relaxed),
            cancelled,
            // A called node cannot tell a timeout from a hedge that lost.
            abandoned: if self.id.inbound { 0 } else { cancelled },
            streams: self.results(CallResult::Stream),
            client_errors: self.client_errors.load(Relaxed),
            bytes_in: from_client + uploads + self.bytes_in.load(Relaxed),
            bytes_out: to_client + self.bytes_out.load(Relaxed),
            errors: Counts::pairs(self.errors.met().map(|(code, count)| (code.number().into(), count))),
            latency: Counts::pairs((0..).zip(self.latency.counts())),
            response_times: Counts::pairs(
                self.response_times.get().into_iter().flat_map(|times| (0..).zip(times.counts())),
            ),
            ..Counts::default()
        }
    }

    pub(crate) fn open_flows(&self) -> u64 {
        self.open_flows.load(Relaxed)
    }

    /// TCP connections and UDP flows since the start.
    pub(crate) fn connections(&self) -> u64 {
        self.connections.load(Relaxed) + self.flows.load(Relaxed)
    }

    /// TCP connections and UDP flows that are open now.
    pub(crate) fn open_connections(&self) -> u64 {
        self.open_connections.load(Relaxed) + self.open_flows.load(Relaxed)
    }

    pub(crate) fn retries(&self) -> u64 {
        self.retries.load(Relaxed)
    }

    pub(crate) fn tcp(&self) -> TcpCount {
        let (read_bytes, write_bytes) = self.bytes().tcp;
        TcpCount {
            connections: self.connections.load(Relaxed),
            open: self.open_connections.load(Relaxed),
            read_bytes,
            write_bytes,
        }
    }

    /// Counters that are not zero.
    pub fn requests(&self) -> impl Iterator<Item = RequestCount> {
        let counts = METHODS.into_iter().zip(&self.requests).flat_map(|(method, classes)| {
            STATUS_CLASSES.into_iter().zip(classes).flat_map(move |(status_class, hops)| {
                [false, true].into_iter().zip(hops).map(move |(tls, count)| RequestCount {
                    method,
                    status_class,
                    tls,
                    count: count.load(Relaxed),
                })
            })
        });
        counts.filter(|counter| counter.count > 0)
    }

    /// The number of all requests, and of those with status 5xx.
    pub fn totals(&self) -> (u64, u64) {
        self.requests().fold((0, 0), |(all, failed), counter| {
            let is_failed = counter.status_class == STATUS_CLASSES[FAILED_CLASS];
            (all + counter.count, failed + if is_failed { counter.count } else { 0 })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edge() -> Edge {
        Edge::new(EdgeKey { direction: Direction::Outbound, src: None, dst: "orders".parse().ok() })
    }

    #[test]
    fn unknown_method_and_status_share_a_label() {
        let edge = edge();
        let invented = Method::from_bytes(b"BREW").unwrap();
        for (method, status) in [(Method::GET, 204), (invented, 700), (Method::PATCH, 499), (Method::HEAD, 0)] {
            edge.on_request(&method, status, true, Duration::from_millis(1));
        }
        let seen: Vec<_> = edge.requests().map(|c| (c.method, c.status_class, c.tls, c.count)).collect();
        let expected =
            [("GET", "2xx", true, 1), ("HEAD", "0xx", true, 1), ("PATCH", "4xx", true, 1), ("other", "5xx", true, 1)];
        assert_eq!(seen, expected);
        assert_eq!(edge.totals(), (4, 1));
    }

    #[test]
    fn local_responses_are_counted_separately() {
        let edge = edge();
        edge.on_request(&Method::GET, 503, false, Duration::ZERO);
        edge.on_request(&Method::GET, 200, true, Duration::ZERO);
        let tls: Vec<_> = edge.requests().map(|counter| (counter.status_class, counter.tls)).collect();
        assert_eq!(tls, [("2xx", true), ("5xx", false)]);
    }

    #[test]
    fn edge_is_idle_after_an_hour_without_requests_or_connections() {
        let edge = edge();
        let is_idle_at = |second: u64| {
            drop(edge.sample(second));
            edge.is_idle(second)
        };
        assert!(!edge.is_idle(10 * HOUR), "a new edge waits for its first sample");
        assert_eq!([1, 3_600, 3_601].map(is_idle_at), [false, false, true]);
        edge.on_start(Protocol::Udp);
        assert_eq!([3_602, 8_000].map(is_idle_at), [false, false]);
        edge.on_end(Protocol::Udp);
        assert_eq!([8_001, 11_600].map(is_idle_at), [false, true]);
    }
}
