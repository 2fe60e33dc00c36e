//! The series of `/metrics` as metrics of OpenTelemetry. They are read from the text, so both always have the same data.

use std::collections::BTreeMap;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Exemplar, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, ResourceMetrics,
    ScopeMetrics, Sum, exemplar, number_data_point,
};
use prost::Message;

use super::encode::{Resource, id, scope, text};

/// Maximum number of data points in a request. They stay below 4 MiB, the default limit of gRPC.
const MAX_POINTS: u64 = 2_000;

/// Encodes `OpenMetrics` text as requests, each with the number of its data points. Times are in Unix nanoseconds.
pub(super) fn encode(resource: &Resource, exposition: &str, start: u64, now: u64) -> Vec<(Bytes, u64)> {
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
        let requests = encode(&Resource::new("a", &[]), &exposition, 1, 2);
        assert_eq!(requests.iter().map(|(_, points)| *points).collect::<Vec<_>>(), [2_000, 2_000, 1]);
    }
}
