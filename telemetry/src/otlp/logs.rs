//! Log lines of programs as log records of OpenTelemetry.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::common::v1::AnyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use prost::Message;
use starling_logs::{Level, Line};

use super::resource::{Resource, id, nanos, scope};

/// Each service is a resource of its own.
pub(super) fn encode<'a>(resource: &Resource, lines: impl Iterator<Item = &'a Line>) -> Bytes {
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
