//! Requests as spans of OpenTelemetry.

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span, status};
use prost::Message;
use starling_proto::ErrorCode;

use super::resource::{MAX_TEXT_BYTES, Resource, cut, nanos, number, scope, text};
use crate::{Direction, Hop, RequestRecord};

pub(super) fn encode(resource: &Resource, records: &[RequestRecord]) -> Bytes {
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
    let failed = record.error.is_some() || record.status >= 500 || is_grpc_error(record);
    let status = failed.then(|| Status {
        message: record.error.map(ErrorCode::as_str).unwrap_or_default().to_owned(),
        code: status::StatusCode::Error.into(),
    });
    Span {
        trace_id: hop.context.trace_id().to_bytes().to_vec(),
        span_id: hop.context.span_id().to_bytes().to_vec(),
        parent_span_id: hop.parent.map(|parent| parent.to_bytes().to_vec()).unwrap_or_default(),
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
        text("network.protocol.name", &record.protocol.to_string()),
        number("starling.attempts", record.attempts.into()),
    ];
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
    if let Some(error) = record.error {
        attributes.push(text("error.type", error.as_str()));
    }
    attributes
}
