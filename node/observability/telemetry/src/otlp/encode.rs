//! The messages of OpenTelemetry: requests as spans, and log lines as log records.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use opentelemetry_proto::tonic::resource::v1;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span, status};
use prost::Message;
use starling_logs::{Level, Line};
use starling_proto::{ErrorCode, clock};

use crate::{CallResult, Direction, Hop, RequestRecord};

/// Maximum size of a name or an attribute that a client can choose, in bytes.
pub(super) const MAX_TEXT_BYTES: usize = 256;
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Attributes that describe this node.
#[derive(Debug)]
pub(super) struct Resource(BTreeMap<String, String>);

impl Resource {
    pub(super) fn new(node: &str, configured: &[(String, String)]) -> Self {
        let own = [
            ("service.name", "starling"),
            ("service.instance.id", node),
            ("service.version", VERSION),
            ("host.name", node),
        ];
        let own = own.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        Self(own.chain(configured.iter().cloned()).collect())
    }

    pub(super) fn of_node(&self) -> v1::Resource {
        v1::Resource { attributes: self.0.iter().map(|(key, value)| whole(key, value)).collect(), ..Default::default() }
    }

    /// A program on this node, whose version is not known.
    pub(super) fn of_service(&self, service: &str) -> v1::Resource {
        let mut resource = self.of_node();
        resource.attributes.retain(|attribute| !matches!(&*attribute.key, "service.name" | "service.version"));
        resource.attributes.push(text("service.name", service));
        resource
    }
}

pub(super) fn scope() -> InstrumentationScope {
    InstrumentationScope { name: "starling".to_owned(), version: VERSION.to_owned(), ..InstrumentationScope::default() }
}

pub(super) fn nanos(time: SystemTime) -> u64 {
    u64::try_from(clock::since_epoch(time).as_nanos()).unwrap_or(u64::MAX)
}

/// Cuts between characters: collectors refuse a whole batch for one text that is not UTF-8.
pub(super) fn cut(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// An id of `N` bytes in hexadecimal digits; empty if it is invalid.
pub(super) fn id<const N: usize>(digits: &str) -> Vec<u8> {
    if digits.len() != 2 * N {
        return Vec::new();
    }
    u128::from_str_radix(digits, 16).map_or_default(|id| id.to_be_bytes()[16 - N..].to_vec())
}

pub(super) fn text(key: &str, value: &str) -> KeyValue {
    whole(key, cut(value, MAX_TEXT_BYTES))
}

pub(super) fn number(key: &str, value: i64) -> KeyValue {
    attribute(key, Value::IntValue(value))
}

fn whole(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

pub(super) fn spans(resource: &Resource, records: &[RequestRecord]) -> Bytes {
    let spans = records.iter().filter_map(|record| Some(to_span(record, record.trace?))).collect();
    let resource_spans = vec![ResourceSpans {
        resource: Some(resource.of_node()),
        scope_spans: vec![ScopeSpans { scope: Some(scope()), spans, schema_url: String::new() }],
        schema_url: String::new(),
    }];
    ExportTraceServiceRequest { resource_spans }.encode_to_vec().into()
}

/// Follows OpenTelemetry's semantic conventions for HTTP and gRPC spans.
fn to_span(record: &RequestRecord, hop: Hop) -> Span {
    let kind = match record.direction {
        Direction::Outbound => span::SpanKind::Client,
        Direction::Inbound => span::SpanKind::Server,
    };
    let start = nanos(record.at);
    let verb = record.method.as_ref().map_or("TCP", http::Method::as_str);
    let failed = error_type(record).is_some() || is_grpc_error(record);
    let status = failed.then(|| Status {
        message: record.error.map_or_default(ErrorCode::as_str).to_owned(),
        code: status::StatusCode::Error.into(),
    });

    Span {
        trace_id: hop.context.trace_id().to_bytes().to_vec(),
        span_id: hop.context.span_id().to_bytes().to_vec(),
        parent_span_id: hop.parent.map_or_default(|parent| parent.to_bytes().to_vec()),
        flags: u32::from(hop.context.is_sampled()),
        name: format!("{} {}", cut(verb, MAX_TEXT_BYTES), record.dst),
        kind: kind.into(),
        start_time_unix_nano: start,
        end_time_unix_nano: start.saturating_add(u64::try_from(record.duration.as_nanos()).unwrap_or(u64::MAX)),
        attributes: attributes(record),
        status,
        ..Span::default()
    }
}

/// The attribute `error.type`; `None` for a success. A stream that its client cancels is a success.
fn error_type(record: &RequestRecord) -> Option<String> {
    match record.error {
        Some(ErrorCode::Cancelled) if CallResult::of(record).is_success() => None,
        Some(error) => Some(error.to_string()),
        None => (record.status >= 500).then(|| record.status.to_string()),
    }
}

/// For a client every status but OK is an error, for a server only those that are its own fault: UNKNOWN,
/// `DEADLINE_EXCEEDED`, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and `DATA_LOSS`.
fn is_grpc_error(record: &RequestRecord) -> bool {
    record.grpc_status.is_some_and(|status| match record.direction {
        Direction::Outbound => status != 0,
        Direction::Inbound => matches!(status, 2 | 4 | 12..=15),
    })
}

fn attributes(record: &RequestRecord) -> Vec<KeyValue> {
    let mut attributes = vec![
        text("starling.destination", &record.dst.to_string()),
        text("server.address", &record.dst.to_string()),
        text("network.protocol.name", &record.protocol.to_string()),
        number("starling.attempts", record.attempts.into()),
    ];
    if record.port != 0 {
        attributes.push(number("server.port", record.port.into()));
    }
    if let Some(src) = &record.src {
        attributes.push(text("starling.source", &src.to_string()));
    }
    if let Some(endpoint) = &record.endpoint {
        attributes.push(text("starling.endpoint", endpoint.node()));
    }
    if let Some(method) = &record.method {
        attributes.push(text("http.request.method", method.as_str()));
    }
    if record.status != 0 {
        attributes.push(number("http.response.status_code", record.status.into()));
    }
    if let Some(status) = record.grpc_status {
        attributes.extend([text("rpc.system", "grpc"), number("rpc.grpc.status_code", status.into())]);
    }
    if let Some(error) = error_type(record) {
        attributes.push(text("error.type", &error));
    }
    attributes
}

/// Each service is a resource of its own.
pub(super) fn logs<'a>(resource: &Resource, lines: impl Iterator<Item = &'a Line>) -> Bytes {
    let mut services = BTreeMap::<&str, Vec<LogRecord>>::new();
    let now = nanos(SystemTime::now());
    for line in lines {
        services.entry(&line.service).or_default().push(to_record(line, now));
    }

    let resource_logs = services.into_iter().map(|(service, log_records)| ResourceLogs {
        resource: Some(resource.of_service(service)),
        scope_logs: vec![ScopeLogs { scope: Some(scope()), log_records, schema_url: String::new() }],
        schema_url: String::new(),
    });
    ExportLogsServiceRequest { resource_logs: resource_logs.collect() }.encode_to_vec().into()
}

fn to_record(line: &Line, now: u64) -> LogRecord {
    let severity = match line.level {
        Level::Debug => SeverityNumber::Debug,
        Level::Info => SeverityNumber::Info,
        Level::Warning => SeverityNumber::Warn,
        Level::Error => SeverityNumber::Error,
    };
    LogRecord {
        time_unix_nano: line.at.saturating_mul(1_000_000),
        observed_time_unix_nano: now,
        severity_number: severity.into(),
        severity_text: line.level.as_str().to_owned(),
        body: Some(AnyValue { value: Some(Value::StringValue(line.text.clone())) }),
        trace_id: line.trace.as_deref().map_or_default(id::<16>),
        span_id: line.span.as_deref().map_or_default(id::<8>),
        ..LogRecord::default()
    }
}
