//! The messages of OpenTelemetry: requests as spans, log lines as log records, and metrics. Metrics are read from the
//! text of `/metrics`, so both always have the same data.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Exemplar, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, ResourceMetrics,
    ScopeMetrics, Sum, exemplar, number_data_point,
};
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
    let id = u128::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 2 * N);
    id.map(|id| id.to_be_bytes()[16 - N..].to_vec()).unwrap_or_default()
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

/// The end of a stream is no error.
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
    let (mut services, now) = (BTreeMap::<&str, Vec<LogRecord>>::new(), nanos(SystemTime::now()));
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
        trace_id: line.trace.as_deref().map(id::<16>).unwrap_or_default(),
        span_id: line.span.as_deref().map(id::<8>).unwrap_or_default(),
        ..LogRecord::default()
    }
}

/// Maximum number of data points in a request. They stay below 4 MiB, the default limit of gRPC.
const MAX_POINTS: u64 = 2_000;

/// Encodes `OpenMetrics` text as requests, each with the number of its data points. Times are in Unix nanoseconds.
pub(super) fn metrics(resource: &Resource, exposition: &str, start: u64, now: u64) -> Vec<(Bytes, u64)> {
    let (mut requests, mut batch) = (Vec::new(), Batch::default());
    let (mut family, mut histogram) = (Family::default(), HistogramDataPoint::default());
    for line in exposition.lines() {
        if let Some(comment) = line.strip_prefix("# ") {
            family.read(comment);
            continue;
        }
        let Some(sample) = Sample::parse(line) else { continue };
        if family.kind != "histogram" {
            let point = NumberDataPoint {
                attributes: sample.attributes(),
                start_time_unix_nano: start,
                time_unix_nano: now,
                value: Some(number_data_point::Value::AsDouble(sample.value.parse().unwrap_or(f64::NAN))),
                ..NumberDataPoint::default()
            };
            if let Some(Data::Sum(Sum { data_points, .. }) | Data::Gauge(Gauge { data_points })) =
                batch.add(&family, &sample)
            {
                data_points.push(point);
            }
        } else if let Some(bound) = sample.label("le") {
            let total = sample.value.parse().unwrap_or(0);
            histogram.bucket_counts.push(total - std::mem::replace(&mut histogram.count, total).min(total));
            histogram.explicit_bounds.extend(bound.parse().ok().filter(|bound: &f64| bound.is_finite()));
            histogram.exemplars.extend(sample.exemplar());
        } else if sample.name.ends_with("_sum") {
            histogram.sum = sample.value.parse().ok();
        } else if let Some(Data::Histogram(metric)) = batch.add(&family, &sample) {
            (histogram.attributes, histogram.start_time_unix_nano, histogram.time_unix_nano) =
                (sample.attributes(), start, now);
            metric.data_points.push(std::mem::take(&mut histogram));
        }
        if batch.points == MAX_POINTS {
            requests.push(std::mem::take(&mut batch).encode(resource));
        }
    }
    requests.extend((batch.points > 0).then(|| batch.encode(resource)));
    requests
}

#[derive(Default)]
struct Family<'a> {
    name: &'a str,
    help: &'a str,
    kind: &'a str,
}

impl<'a> Family<'a> {
    fn read(&mut self, comment: &'a str) {
        let mut words = comment.splitn(3, ' ');
        match (words.next(), words.next(), words.next()) {
            (Some("HELP"), _, help) => self.help = help.unwrap_or_default(),
            (Some("TYPE"), Some(name), Some(kind)) => (self.name, self.kind) = (name, kind),
            _ => {}
        }
    }

    /// Name and unit: those of the semantic conventions, where they have the metric.
    fn otlp_name(&self, sample: &Sample<'_>) -> (String, &'static str) {
        let (name, unit) = match (self.name, sample.label("direction")) {
            ("starling_request_duration_seconds", Some("inbound")) => ("http.server.request.duration", "s"),
            ("starling_request_duration_seconds", _) => ("http.client.request.duration", "s"),
            ("process_cpu_seconds", _) => ("process.cpu.time", "s"),
            ("process_resident_memory_bytes", _) => ("process.memory.usage", "By"),
            ("process_virtual_memory_bytes", _) => ("process.memory.virtual", "By"),
            (name, _) => {
                let without = |(suffix, unit)| Some((name.strip_suffix(suffix)?, unit));
                let (name, unit) =
                    [("_seconds", "s"), ("_bytes", "By")].into_iter().find_map(without).unwrap_or((name, ""));
                return (name.replacen('_', ".", 1), unit);
            }
        };
        (name.to_owned(), unit)
    }
}

#[derive(Default)]
struct Batch {
    metrics: BTreeMap<String, Metric>,
    points: u64,
}

impl Batch {
    /// Counts a data point, and returns the data that it belongs to.
    fn add(&mut self, family: &Family<'_>, sample: &Sample<'_>) -> Option<&mut Data> {
        self.points += 1;
        let (name, unit) = family.otlp_name(sample);
        let metric = self.metrics.entry(name).or_insert_with_key(|name| {
            let aggregation_temporality = AggregationTemporality::Cumulative.into();
            let is_monotonic = family.kind == "counter";
            let data = if family.kind == "histogram" {
                Data::Histogram(Histogram { data_points: Vec::new(), aggregation_temporality })
            } else if is_monotonic || name.starts_with("process.memory.") {
                Data::Sum(Sum { data_points: Vec::new(), aggregation_temporality, is_monotonic })
            } else {
                Data::Gauge(Gauge::default())
            };
            let (name, description, unit) = (name.clone(), family.help.to_owned(), unit.to_owned());
            Metric { name, description, unit, data: Some(data), ..Metric::default() }
        });
        metric.data.as_mut()
    }

    fn encode(self, resource: &Resource) -> (Bytes, u64) {
        let metrics = self.metrics.into_values().collect();
        let resource_metrics = vec![ResourceMetrics {
            resource: Some(resource.of_node()),
            scope_metrics: vec![ScopeMetrics { scope: Some(scope()), metrics, schema_url: String::new() }],
            schema_url: String::new(),
        }];
        (ExportMetricsServiceRequest { resource_metrics }.encode_to_vec().into(), self.points)
    }
}

/// A line `name{label="value"} 1 # {trace_id="…"} 0.5 1700000000.123`.
struct Sample<'a> {
    name: &'a str,
    labels: Vec<(&'a str, &'a str)>,
    value: &'a str,
    exemplar: Option<&'a str>,
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (line, exemplar) = line.split_once(" # {").map_or((line, None), |(line, exemplar)| (line, Some(exemplar)));
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        // Labels are names, addresses and fixed words, which have no quotes.
        let labels = labels.trim_end_matches("\"}").split("\",").filter_map(|label| label.split_once("=\""));
        Some(Self { name, labels: labels.collect(), value, exemplar })
    }

    fn label(&self, name: &str) -> Option<&'a str> {
        self.labels.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
    }

    /// The names are those of spans.
    fn attributes(&self) -> Vec<KeyValue> {
        let attribute = |&(name, value): &(&str, &str)| match name {
            "src" => text("starling.source", value),
            "dst" => text("starling.destination", value),
            "method" => text("http.request.method", if value == "other" { "_OTHER" } else { value }),
            "error" => text("error.type", value),
            "server_address" => text("server.address", value),
            "server_port" => number("server.port", value.parse().unwrap_or(0)),
            "status_code" => number("http.response.status_code", value.parse().unwrap_or(0)),
            _ => text(name, value),
        };
        self.labels.iter().map(attribute).collect()
    }

    fn exemplar(&self) -> Option<Exemplar> {
        let (trace, rest) = self.exemplar?.strip_prefix("trace_id=\"")?.split_once("\"} ")?;
        let (value, seconds) = rest.split_once(' ')?;
        Some(Exemplar {
            time_unix_nano: seconds.replace('.', "").parse::<u64>().ok()?.checked_mul(1_000_000)?,
            trace_id: id::<16>(trace),
            value: Some(exemplar::Value::AsDouble(value.parse().ok()?)),
            ..Exemplar::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_series_are_split_into_requests() {
        let exposition =
            format!("# TYPE starling_a counter\n{}# EOF\n", "starling_a_total{dst=\"a\"} 1\n".repeat(4_001));
        let requests = metrics(&Resource::new("a", &[]), &exposition, 1, 2);
        assert_eq!(requests.iter().map(|(_, points)| *points).collect::<Vec<_>>(), [2_000, 2_000, 1]);
    }
}
