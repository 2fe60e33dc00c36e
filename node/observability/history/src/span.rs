//! Single requests: a compact binary record that is written for each, its JSON form, and filters.

use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_proto::{ErrorCode, Protocol, ServiceName};

use crate::message::UNKNOWN;
use crate::states;

/// Size of the fixed part of a record, after its length (16 bits). Numbers are little-endian; texts follow, each after
/// its length (8 bits), and then the failed attempts. The format is stored on disk.
const FIXED_BYTES: usize = 72;
/// Longer texts, such as paths, are cut.
const MAX_TEXT_BYTES: usize = 255;
/// Maximum number of failed attempts of a record.
pub const MAX_ATTEMPTS: usize = 8;
const NO_GRPC_STATUS: u16 = u16::MAX;
const INBOUND: u8 = 1;
const SLOW: u8 = 2;
const FAILED: u8 = 4;
const SAMPLED: u8 = 8;
const STREAM: u8 = 16;
const ABANDONED: u8 = 32;
/// The order of the stored protocol numbers.
const PROTOCOLS: [Protocol; 6] =
    [Protocol::Http, Protocol::Http2, Protocol::Grpc, Protocol::Tcp, Protocol::Udp, Protocol::Detect];

/// A finished request or connection at one node. Texts are empty and ids 0 if unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags of a stored record")]
pub struct SpanRef<'a> {
    /// Start, in Unix microseconds.
    pub at: u64,
    /// In microseconds.
    pub duration: u64,
    /// Trace id.
    pub trace: u128,
    /// Id of this span.
    pub span: u64,
    /// Id of the parent span.
    pub parent: u64,
    /// Bytes from the client.
    pub bytes_in: u64,
    /// Bytes to the client.
    pub bytes_out: u64,
    /// HTTP status; 0 for TCP.
    pub status: u16,
    /// gRPC status.
    pub grpc_status: Option<u16>,
    /// Error of the mesh.
    pub error: Option<ErrorCode>,
    /// Protocol.
    pub protocol: Protocol,
    /// Number of attempts that reached a node.
    pub attempts: u8,
    /// Received for a local program.
    pub is_inbound: bool,
    /// Slower than nearly all requests of its route.
    pub is_slow: bool,
    /// The request failed or was refused.
    pub is_failed: bool,
    /// The request was a stream or a long poll.
    pub is_stream: bool,
    /// The client gave up waiting.
    pub is_abandoned: bool,
    /// The trace is sampled.
    pub is_sampled: bool,
    /// [`ServiceName::path`] of the caller.
    pub source: &'a [u8],
    /// [`ServiceName::path`] of the called service.
    pub destination: &'a [u8],
    /// The other node: the caller's, or that of the endpoint.
    pub peer: &'a [u8],
    /// HTTP method.
    pub method: &'a [u8],
    /// Path without query.
    pub path: &'a [u8],
    /// The rule that denied the request.
    pub policy: &'a [u8],
    /// Attempts that ended with an error of the mesh.
    pub failed_attempts: Vec<AttemptRef<'a>>,
}

/// An attempt that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttemptRef<'a> {
    /// Node of the endpoint.
    pub node: &'a [u8],
    /// The error.
    pub error: ErrorCode,
    /// Time from the start of the request to the error, in microseconds.
    pub ended: u64,
}

impl<'a> SpanRef<'a> {
    /// Appends the record.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut fixed = [0; 2 + FIXED_BYTES];
        let numbers = [self.at, self.duration, self.span, self.parent, self.bytes_in, self.bytes_out];
        fixed[2..18].copy_from_slice(&self.trace.to_le_bytes());
        for (field, number) in fixed[18..66].as_chunks_mut().0.iter_mut().zip(numbers) {
            *field = number.to_le_bytes();
        }

        fixed[66..68].copy_from_slice(&self.status.to_le_bytes());
        fixed[68..70].copy_from_slice(&self.grpc_status.unwrap_or(NO_GRPC_STATUS).to_le_bytes());
        fixed[70] = self.error.map_or(0, error_byte);
        fixed[71] = self.protocol as u8;
        fixed[72] = self.attempts;

        let flag = |is_set: bool, flag: u8| u8::from(is_set) * flag;
        fixed[73] = flag(self.is_inbound, INBOUND)
            | flag(self.is_slow, SLOW)
            | flag(self.is_failed, FAILED)
            | flag(self.is_stream, STREAM)
            | flag(self.is_abandoned, ABANDONED)
            | flag(self.is_sampled, SAMPLED);

        let start = out.len();
        out.extend_from_slice(&fixed);
        for text in [self.source, self.destination, self.peer, self.method, self.path, self.policy] {
            write_text(out, text);
        }

        for attempt in self.failed_attempts.iter().take(MAX_ATTEMPTS) {
            write_text(out, attempt.node);
            out.push(error_byte(attempt.error));
            out.extend_from_slice(&attempt.ended.to_le_bytes());
        }

        #[allow(clippy::cast_possible_truncation, reason = "a record has under 4 KiB")]
        let length = (out.len() - start - 2) as u16;
        out[start..start + 2].copy_from_slice(&length.to_le_bytes());
    }

    /// Splits encoded records; each part is a whole record.
    pub fn records(mut block: &[u8]) -> impl Iterator<Item = &[u8]> {
        std::iter::from_fn(move || {
            let (record, rest) = block.split_at_checked(2 + usize::from(u16::from_le_bytes(*block.first_chunk()?)))?;
            block = rest;
            Some(record)
        })
    }

    /// The trace id of a record, without decoding it.
    #[inline]
    pub fn trace_of(record: &[u8]) -> u128 {
        record.get(2..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u128::from_le_bytes(*bytes))
    }

    /// Decodes one of [`Self::records`].
    pub fn decode(record: &'a [u8]) -> Option<Self> {
        let (fixed, mut rest) = record.split_first_chunk::<{ 2 + FIXED_BYTES }>()?;
        let numbers = fixed[18..66].as_chunks().0;
        let [at, duration, span, parent, bytes_in, bytes_out] =
            std::array::from_fn(|at| u64::from_le_bytes(numbers[at]));
        let [source, destination, peer, method, path, policy] = std::array::from_fn(|_| read_text(&mut rest));

        let mut failed_attempts = Vec::new();
        while let Some(node) = read_text(&mut rest) {
            let ([error, ended @ ..], after) = rest.split_first_chunk::<9>()?;
            let error = ErrorCode::from_number((*error).into()).unwrap_or(ErrorCode::Internal);
            failed_attempts.push(AttemptRef { node, error, ended: u64::from_le_bytes(*ended) });
            rest = after;
        }

        let has = |flag: u8| fixed[73] & flag != 0;
        Some(Self {
            at,
            duration,
            trace: Self::trace_of(record),
            span,
            parent,
            bytes_in,
            bytes_out,
            status: u16::from_le_bytes([fixed[66], fixed[67]]),
            grpc_status: Some(u16::from_le_bytes([fixed[68], fixed[69]])).filter(|status| *status != NO_GRPC_STATUS),
            error: ErrorCode::from_number(fixed[70].into()),
            protocol: *PROTOCOLS.get(usize::from(fixed[71]))?,
            attempts: fixed[72],
            is_inbound: has(INBOUND),
            is_slow: has(SLOW),
            is_failed: has(FAILED),
            is_stream: has(STREAM),
            is_abandoned: has(ABANDONED),
            is_sampled: has(SAMPLED),
            source: source?,
            destination: destination?,
            peer: peer?,
            method: method?,
            path: path?,
            policy: policy?,
            failed_attempts,
        })
    }

    /// In Unix microseconds.
    pub const fn end(&self) -> u64 {
        self.at.saturating_add(self.duration)
    }

    /// Whether the request needed more than one attempt.
    pub const fn is_retried(&self) -> bool {
        self.attempts > 1 || (!self.failed_attempts.is_empty() && self.error.is_none())
    }

    /// The JSON form. `node`: the node that recorded the span.
    pub fn to_span(&self, node: &str) -> Span {
        let seconds = |micros: u64| Duration::from_micros(micros).as_secs_f64();
        let id = |id: u64| (id != 0).then(|| format!("{id:016x}"));
        let attempt = |attempt: &AttemptRef<'_>| FailedAttempt {
            node: text(attempt.node),
            error: attempt.error.to_string(),
            ended: seconds(attempt.ended),
        };

        Span {
            time: Timestamp::from_microsecond(self.at.cast_signed()).unwrap_or_default(),
            node: node.to_owned(),
            direction: if self.is_inbound { SpanDirection::Inbound } else { SpanDirection::Outbound },
            source: service(self.source),
            destination: service(self.destination),
            peer: text(self.peer),
            protocol: self.protocol.to_string(),
            method: text(self.method),
            path: text(self.path),
            verdict: self.verdict(),
            reason: self.error.map(|code| code.to_string()),
            policy: Some(text(self.policy)).filter(|policy| !policy.is_empty()),
            status: Some(self.status).filter(|status| *status != 0),
            grpc_status: self.grpc_status,
            latency: seconds(self.duration),
            slow: self.is_slow,
            attempts: self.attempts.into(),
            failed_attempts: self.failed_attempts.iter().map(attempt).collect(),
            bytes_in: self.bytes_in,
            bytes_out: self.bytes_out,
            trace_id: (self.trace != 0).then(|| format!("{:032x}", self.trace)),
            span_id: id(self.span),
            parent_id: id(self.parent),
        }
    }

    const fn verdict(&self) -> SpanVerdict {
        if matches!(self.error, Some(ErrorCode::Denied | ErrorCode::Refused)) {
            return SpanVerdict::Denied;
        }
        if self.is_stream {
            return SpanVerdict::Ok;
        }
        if self.is_abandoned {
            return SpanVerdict::Cancelled;
        }
        if self.is_failed {
            return SpanVerdict::Failed;
        }
        if matches!(self.error, Some(ErrorCode::Cancelled)) { SpanVerdict::Cancelled } else { SpanVerdict::Ok }
    }
}

#[allow(clippy::cast_possible_truncation, reason = "all numbers are below 256")]
const fn error_byte(code: ErrorCode) -> u8 {
    code.number() as u8
}

/// Appends a text after its length. A long text is cut at a character boundary.
#[inline]
fn write_text(out: &mut Vec<u8>, text: &[u8]) {
    let is_boundary = |at: &usize| text[*at] & 0xc0 != 0x80;
    let length = if text.len() <= MAX_TEXT_BYTES {
        text.len()
    } else {
        (MAX_TEXT_BYTES - 3..=MAX_TEXT_BYTES).rev().find(is_boundary).unwrap_or(MAX_TEXT_BYTES)
    };

    #[allow(clippy::cast_possible_truncation, reason = "at most 255")]
    out.push(length as u8);
    out.extend_from_slice(&text[..length]);
}

fn read_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first()?;
    let (text, rest) = rest.split_at_checked((*length).into())?;
    *bytes = rest;
    Some(text)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn service(path: &[u8]) -> String {
    let name = std::str::from_utf8(path).ok().and_then(|path| ServiceName::from_path(path).ok());
    name.map_or_else(|| UNKNOWN.to_owned(), |name| name.to_string())
}

/// A finished request or connection at one node: one line of `starling tap`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Span {
    /// Start time.
    pub time: Timestamp,
    /// The node that recorded the span.
    pub node: String,
    /// `outbound`: sent for a program of that node; `inbound`: received for one.
    pub direction: SpanDirection,
    /// Calling service, or `unknown`.
    pub source: String,
    /// Called service.
    pub destination: String,
    /// The other node; empty if none was reached.
    pub peer: String,
    /// Protocol.
    pub protocol: String,
    /// Empty for TCP and UDP.
    pub method: String,
    /// Without query, at most 255 bytes.
    pub path: String,
    /// `ok`, `failed`, `denied` or `cancelled`.
    pub verdict: SpanVerdict,
    /// Error code of the mesh.
    pub reason: Option<String>,
    /// The rule that denied the request, or that would if it were enforced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// HTTP status.
    pub status: Option<u16>,
    /// gRPC status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc_status: Option<u16>,
    /// Time until the end of the request, in seconds.
    pub latency: f64,
    /// Slower than nearly all requests of its pair of services.
    pub slow: bool,
    /// Number of attempts that reached a node.
    pub attempts: u32,
    /// Attempts that ended with an error of the mesh.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_attempts: Vec<FailedAttempt>,
    /// Bytes from the client.
    pub bytes_in: u64,
    /// Bytes to the client.
    pub bytes_out: u64,
    /// 32 hexadecimal digits.
    pub trace_id: Option<String>,
    /// Id of this span.
    pub span_id: Option<String>,
    /// Id of its parent.
    pub parent_id: Option<String>,
}

/// An attempt that failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FailedAttempt {
    /// Node of the endpoint.
    pub node: String,
    /// Error code.
    pub error: String,
    /// Time from the start of the request to the error, in seconds.
    pub ended: f64,
}

states! {
    /// The result of a request or connection.
    pub enum SpanVerdict {
        /// Succeeded.
        Ok = "ok",
        /// Failed in the mesh or in the program.
        Failed = "failed",
        /// Refused by a policy or for its identity.
        Denied = "denied",
        /// Cancelled by the client.
        Cancelled = "cancelled",
    }
}

states! {
    /// The side of a call that a node recorded.
    pub enum SpanDirection {
        /// Received for a local program.
        Inbound = "inbound",
        /// Sent for a local program.
        Outbound = "outbound",
    }
}

impl Span {
    /// Whether a node received the request for a local program.
    pub fn is_inbound(&self) -> bool {
        self.direction == SpanDirection::Inbound
    }

    /// Whether the request failed or was denied.
    pub fn is_failed(&self) -> bool {
        let has_timed_out = self.verdict == SpanVerdict::Cancelled && self.slow && !self.is_inbound();
        has_timed_out || matches!(self.verdict, SpanVerdict::Failed | SpanVerdict::Denied)
    }

    /// The request was retried, or its only attempt ended with an error of the mesh.
    pub const fn has_unsuccessful_attempt(&self) -> bool {
        self.attempts > 1 || !self.failed_attempts.is_empty()
    }

    /// `GET /items`, or the protocol.
    pub fn request(&self) -> String {
        if self.method.is_empty() { self.protocol.to_uppercase() } else { format!("{} {}", self.method, self.path) }
    }

    /// `200`, `503 overloaded`, `200 grpc-status 14`.
    pub fn result(&self) -> String {
        let grpc = self.grpc_status.filter(|status| *status != 0).map(|status| format!("grpc-status {status}"));
        let parts = [self.status.map(|status| status.to_string()), grpc, self.reason.clone()];
        let result = parts.into_iter().flatten().collect::<Vec<_>>().join(" ");
        if result.is_empty() { "closed".to_owned() } else { result }
    }
}

/// Selects requests by their result, in addition to other filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SpanKind {
    /// Failed or denied.
    Failed,
    /// Slow, and not failed.
    Slow,
    /// Failed, denied, slow or retried.
    Notable,
}

/// A status such as `503`, or a class such as `5xx`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StatusPattern {
    low: u16,
    high: u16,
}

impl FromStr for StatusPattern {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse =
            |digit| text.to_lowercase().replace('x', digit).parse::<u16>().ok().filter(|n| (100..600).contains(n));
        let pattern = parse("0").zip(parse("9")).filter(|(low, high)| matches!(high - low, 0 | 99));
        pattern.map(|(low, high)| Self { low, high }).ok_or("write a status such as 503, or a class such as 5xx")
    }
}

impl TryFrom<String> for StatusPattern {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<StatusPattern> for String {
    fn from(StatusPattern { low, high }: StatusPattern) -> Self {
        if low == high { low.to_string() } else { format!("{}xx", low / 100) }
    }
}

/// Selects requests; all conditions must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpanFilter {
    /// Called service.
    pub service: Option<ServiceName>,
    /// Calling service.
    pub from: Option<ServiceName>,
    /// HTTP method, in any case.
    pub method: Option<String>,
    /// The whole path; `*` stands for any text.
    pub path: Option<String>,
    /// HTTP status.
    pub status: Option<StatusPattern>,
    /// Trace id.
    pub trace: Option<u128>,
    /// Only requests with a trace id; connections have none.
    pub traced: bool,
    /// Failed or slow.
    pub kind: Option<SpanKind>,
    /// Lower-case text that occurs in a service, the request, the result or the trace id.
    pub text: Option<String>,
    /// Earliest end, in Unix microseconds.
    pub since: u64,
}

impl SpanFilter {
    /// The span of a record, if it is selected.
    pub fn select<'a>(&self, record: &'a [u8]) -> Option<SpanRef<'a>> {
        if self.trace.is_some_and(|trace| trace != SpanRef::trace_of(record)) {
            return None;
        }

        let span = SpanRef::decode(record)?;
        let matches_service = |service: &Option<ServiceName>, path: &[u8]| {
            service.as_ref().is_none_or(|name| name.path().as_bytes() == path)
        };

        let is_selected = span.end() >= self.since
            && (!self.traced || span.trace != 0)
            && matches_service(&self.service, span.destination)
            && matches_service(&self.from, span.source)
            && self.method.as_ref().is_none_or(|method| method.as_bytes().eq_ignore_ascii_case(span.method))
            && self.path.as_ref().is_none_or(|pattern| matches_pattern(pattern, &String::from_utf8_lossy(span.path)))
            && self.status.is_none_or(|StatusPattern { low, high }| (low..=high).contains(&span.status))
            && self.kind.is_none_or(|kind| match kind {
                SpanKind::Failed => span.is_failed,
                SpanKind::Slow => span.is_slow && !span.is_failed,
                SpanKind::Notable => span.is_failed || span.is_slow || span.is_retried(),
            })
            && self.text.as_ref().is_none_or(|text| {
                let span = span.to_span("");
                let parts =
                    [span.request(), span.result(), span.source, span.destination, span.trace_id.unwrap_or_default()];
                parts.join(" ").to_lowercase().contains(text)
            });
        is_selected.then_some(span)
    }
}

fn matches_pattern(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = text.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)).is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn span(path: &[u8]) -> SpanRef<'_> {
        SpanRef {
            at: 1_800_000_000_000_000,
            duration: 1_500,
            trace: 0xabc,
            span: 2,
            parent: 1,
            bytes_in: 3,
            bytes_out: 4,
            status: 503,
            grpc_status: None,
            error: Some(ErrorCode::Overloaded),
            protocol: Protocol::Grpc,
            attempts: 2,
            is_inbound: false,
            is_slow: false,
            is_failed: true,
            is_stream: false,
            is_abandoned: false,
            is_sampled: true,
            source: b"ns/default/svc/web",
            destination: b"ns/shop/svc/orders",
            peer: b"b",
            method: b"GET",
            path,
            policy: b"",
            failed_attempts: vec![AttemptRef { node: b"c", error: ErrorCode::ConnectTimeout, ended: 900 }],
        }
    }

    fn encoded(span: &SpanRef<'_>) -> Vec<u8> {
        let mut record = Vec::new();
        span.encode(&mut record);
        record
    }

    #[test]
    fn records_round_trip_with_every_protocol() {
        assert_eq!(PROTOCOLS, Protocol::ALL, "a new protocol needs a stored number");
        let spans = PROTOCOLS.map(|protocol| SpanRef { protocol, ..span(b"/items/1") });
        let block: Vec<u8> = spans.iter().flat_map(encoded).collect();
        assert_eq!(SpanRef::records(&block).filter_map(SpanRef::decode).collect::<Vec<_>>(), spans);
    }

    #[test]
    fn long_path_is_cut_between_characters() {
        let record = encoded(&span(format!("/a{}", "é".repeat(500)).as_bytes()));
        assert_eq!(SpanRef::decode(&record).unwrap().to_span("a").path, format!("/a{}", "é".repeat(126)));
    }

    #[test]
    fn each_condition_of_a_filter_must_hold() {
        let record = encoded(&span(b"/items/7/price"));
        let name = |name: &str| name.parse().ok();
        let text = |text: &str| Some(text.to_owned());
        let none = SpanFilter::default;
        for (filter, is_selected) in [
            (SpanFilter { service: name("orders.shop"), from: name("web"), method: text("get"), ..none() }, true),
            (SpanFilter { service: name("orders"), ..none() }, false),
            (SpanFilter { path: text("/items/*/pr*"), status: "5xx".parse().ok(), ..none() }, true),
            (SpanFilter { path: text("/items"), ..none() }, false),
            (SpanFilter { path: text("*price*price"), ..none() }, false),
            (SpanFilter { status: "502".parse().ok(), ..none() }, false),
            (SpanFilter { trace: Some(0xabc), kind: Some(SpanKind::Failed), text: text("overloaded"), ..none() }, true),
            (SpanFilter { kind: Some(SpanKind::Slow), ..none() }, false),
            (SpanFilter { since: u64::MAX, ..none() }, false),
        ] {
            assert_eq!(filter.select(&record).is_some(), is_selected, "{filter:?}");
        }
    }

    #[test]
    fn status_is_a_number_or_a_class() {
        let parsed = ["503", "5XX", "50x", "x03", "600", "5", ""]
            .map(|text| text.parse::<StatusPattern>().map(String::from).ok());
        assert_eq!(parsed, [Some("503".to_owned()), Some("5xx".to_owned()), None, None, None, None, None]);
    }

    proptest! {
        #[test]
        fn damaged_records_are_safe(at in 0usize..150, byte: u8, length in 0usize..150) {
            let mut block = encoded(&span(b"/items/1"));
            let at = at % block.len();
            block[at] = byte;
            for block in [&block[..], &block[..length.min(block.len())]] {
                SpanRef::records(block).filter_map(SpanRef::decode).for_each(|span| drop(span.to_span("a")));
            }
        }
    }
}
