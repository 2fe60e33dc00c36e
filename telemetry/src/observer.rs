//! Observes one request or connection while it runs. When it is over, metrics, access log and trace are made from it.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use http::{HeaderMap, StatusCode};
use rand::Rng;
use starling_proto::{Endpoint, ErrorCode, Protocol};

use crate::{Direction, Hop, OpenConnection, OpenFlow, RequestRecord, Telemetry, TraceContext};

/// Bytes carried between a local connection and the mesh, readable while they are carried.
#[derive(Debug, Default)]
pub struct ByteCounts {
    /// From the local connection into the mesh.
    pub sent: AtomicU64,
    /// From the mesh to the local connection.
    pub received: AtomicU64,
}

impl ByteCounts {
    /// Bytes of both directions.
    pub fn total(&self) -> u64 {
        self.sent.load(Ordering::Relaxed) + self.received.load(Ordering::Relaxed)
    }
}

/// A request body that counts what was read of it.
pub trait BytesRead: Send + Sync {
    /// Bytes read so far.
    fn bytes_read(&self) -> u64;
}

/// A request or connection that is not over yet. Dropped before [`Self::on_done`] or [`Self::fail`], an HTTP request counts as cancelled.
///
/// It is moved often, and therefore boxed.
pub struct RequestObserver(Box<Running>);

enum Open {
    Connection(OpenConnection),
    Flow(#[allow(dead_code, reason = "it works by being dropped")] OpenFlow),
}

struct Running {
    telemetry: Arc<Telemetry>,
    started: Instant,
    ended: Option<Instant>,
    counts: Option<Arc<ByteCounts>>,
    switched: bool,
    discarded: bool,
    request_body: Option<Arc<dyn BytesRead>>,
    open: Option<Open>,
    record: RequestRecord,
}

impl RequestObserver {
    /// Starts with what is known of the request. TCP connections and UDP flows count as open while it lives.
    #[must_use]
    pub fn new(telemetry: &Arc<Telemetry>, record: RequestRecord, started: Instant) -> Self {
        Self(Box::new(Running {
            telemetry: Arc::clone(telemetry),
            started,
            ended: None,
            counts: None,
            switched: false,
            discarded: false,
            request_body: None,
            open: open(telemetry, &record),
            record,
        }))
    }

    /// Finds the request's place in its trace from its headers, or begins a trace.
    pub fn trace_from_headers(&mut self, headers: &HeaderMap, rng: &mut impl Rng) -> Hop {
        let hop = Hop::of_headers(headers, self.0.telemetry.sampler(), rng);
        self.0.record.trace = Some(hop);
        hop
    }

    /// The same for a request that another node sent, from the context that came with it.
    pub fn trace_from_node(&mut self, trace: &[u8], rng: &mut impl Rng) -> Hop {
        let hop = Hop::below(TraceContext::from_bytes(trace), self.0.telemetry.sampler(), rng);
        self.0.record.trace = Some(hop);
        hop
    }

    /// An attempt is sent to this endpoint.
    pub fn on_attempt(&mut self, endpoint: &Endpoint) {
        let record = &mut self.0.record;
        record.attempts += 1;
        record.endpoint = Some(endpoint.spiffe.clone());
    }

    /// Number of attempts so far.
    #[must_use]
    pub const fn attempts(&self) -> u32 {
        self.0.record.attempts
    }

    /// The response comes from this endpoint.
    pub fn on_endpoint(&mut self, endpoint: &Endpoint) {
        self.0.record.endpoint = Some(endpoint.spiffe.clone());
    }

    /// The response has this status.
    pub fn on_status(&mut self, status: StatusCode) {
        self.0.record.status = status.as_u16();
    }

    /// The `grpc-status` of the response, from its headers or trailers.
    pub fn on_grpc_status(&mut self, status: u16) {
        self.0.record.grpc_status = Some(status);
    }

    /// Records bytes of the response body sent to the caller.
    pub fn on_response_data(&mut self, bytes: usize) {
        self.0.record.bytes_out += bytes as u64;
    }

    /// Bytes of the response body sent to the caller so far.
    #[must_use]
    pub const fn response_bytes(&self) -> u64 {
        self.0.record.bytes_out
    }

    /// Bytes of the request body received so far, if they are [counted](Self::count_by).
    #[must_use]
    pub fn request_bytes(&self) -> u64 {
        self.0.counts.as_ref().map_or(0, |counts| counts.received.load(Ordering::Relaxed))
    }

    /// Takes the byte counts of the request from `counts`.
    pub fn count_by(&mut self, counts: &Arc<ByteCounts>) {
        self.0.counts = Some(Arc::clone(counts));
    }

    /// Takes the number of request bytes from `body`.
    pub fn count_request_body(&mut self, body: Arc<dyn BytesRead>) {
        self.0.request_body = Some(body);
    }

    /// Records a failure; only the first one counts.
    pub fn fail(&mut self, code: ErrorCode, detail: &dyn Display) {
        let record = &mut self.0.record;
        if record.error.is_none() {
            tracing::debug!(service = %record.dst, failure = %detail, "a request failed");
            record.error = Some(code);
            if record.protocol.is_http() && record.status == 0 {
                record.status = code.status();
            }
        }
    }

    /// The connection was upgraded to another protocol, whose bytes are counted in `counts`.
    pub fn on_switched(&mut self, counts: &Arc<ByteCounts>) {
        self.count_by(counts);
        self.0.switched = true;
    }

    /// Excludes the request from metrics, access log and traces.
    pub fn discard(&mut self) {
        self.0.discarded = true;
    }

    /// The response is complete.
    pub fn on_done(&mut self) {
        self.0.ended = Some(Instant::now());
    }
}

/// TCP connections and UDP flows count as open while they are observed, unless they have failed before.
fn open(telemetry: &Arc<Telemetry>, record: &RequestRecord) -> Option<Open> {
    match record.protocol {
        _ if record.error.is_some() => None,
        Protocol::Udp => Some(Open::Flow(telemetry.on_flow(record.direction, record.src.as_ref(), &record.dst))),
        Protocol::Tcp | Protocol::Detect => {
            Some(Open::Connection(telemetry.on_tcp(record.direction, record.src.as_ref(), &record.dst)))
        }
        Protocol::Http | Protocol::Http2 | Protocol::Grpc => None,
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let record = &mut self.record;
        record.duration = self.ended.unwrap_or_else(Instant::now).duration_since(self.started);
        if let Some(body) = &self.request_body {
            record.bytes_in = body.bytes_read();
        }
        if let Some(counts) = &self.counts {
            let (sent, received) = (counts.sent.load(Ordering::Relaxed), counts.received.load(Ordering::Relaxed));
            match (record.protocol, record.direction) {
                (Protocol::Http | Protocol::Http2 | Protocol::Grpc, _) if !self.switched => record.bytes_in = received,
                (_, Direction::Outbound) => (record.bytes_in, record.bytes_out) = (sent, received),
                (_, Direction::Inbound) => (record.bytes_in, record.bytes_out) = (received, sent),
            }
            if let Some(Open::Connection(open)) = &self.open {
                open.on_bytes(sent, received);
            }
        }
        let cut = record.protocol.is_http() && self.ended.is_none() && record.error.is_none();
        if cut {
            record.error = Some(ErrorCode::Cancelled);
            if record.status == 0 {
                record.status = ErrorCode::Cancelled.status();
            }
        }
        if !self.discarded {
            self.telemetry.on_request(record);
        }
    }
}
