//! The series of `/metrics` as data points of OpenTelemetry.

use std::collections::BTreeMap;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    self, AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, ResourceMetrics,
    ScopeMetrics, Sum, exemplar, number_data_point,
};
use prost::Message;

use super::encode::{Resource, id, nanos, number, scope, text};
use crate::durations::Buckets;
use crate::edge::Exemplar;
use crate::exposition::series::{Family, Kind, Labels, SeriesSink, bounds};

/// Maximum number of data points in a request. They stay below 4 MiB, the default limit of gRPC.
const MAX_POINTS: u64 = 2_000;

/// The requests of one export of metrics.
#[derive(Debug)]
pub struct MetricPoints<'r> {
    resource: &'r Resource,
    /// Unix nanoseconds.
    start: u64,
    now: u64,
    /// The request that is being filled.
    metrics: BTreeMap<String, Metric>,
    points: u64,
    requests: Vec<(Bytes, u64)>,
}

impl<'r> MetricPoints<'r> {
    pub(super) const fn new(resource: &'r Resource, start: u64, now: u64) -> Self {
        Self { resource, start, now, metrics: BTreeMap::new(), points: 0, requests: Vec::new() }
    }

    /// Each request with the number of its data points.
    pub(super) fn finish(mut self) -> Vec<(Bytes, u64)> {
        if self.points > 0 {
            self.end_request();
        }
        self.requests
    }

    /// Counts a data point, and returns the data that it belongs to.
    fn add(&mut self, family: Family<'_>, labels: &Labels<'_>) -> Option<&mut Data> {
        if self.points == MAX_POINTS {
            self.end_request();
        }
        self.points += 1;

        let (name, unit) = name_and_unit(family, labels);
        let metric = self.metrics.entry(name).or_insert_with_key(|name| {
            let aggregation_temporality = AggregationTemporality::Cumulative.into();
            let is_monotonic = family.kind == Kind::Counter;
            let data = if family.kind == Kind::Histogram {
                Data::Histogram(Histogram { data_points: Vec::new(), aggregation_temporality })
            } else if is_monotonic || name.starts_with("process.memory.") {
                Data::Sum(Sum { data_points: Vec::new(), aggregation_temporality, is_monotonic })
            } else {
                Data::Gauge(Gauge::default())
            };

            let description = family.help.unwrap_or_default().to_owned();
            Metric { name: name.clone(), description, unit: unit.to_owned(), data: Some(data), ..Metric::default() }
        });
        metric.data.as_mut()
    }

    fn end_request(&mut self) {
        let metrics = std::mem::take(&mut self.metrics).into_values().collect();
        let resource_metrics = vec![ResourceMetrics {
            resource: Some(self.resource.of_node()),
            scope_metrics: vec![ScopeMetrics { scope: Some(scope()), metrics, schema_url: String::new() }],
            schema_url: String::new(),
        }];

        let request = ExportMetricsServiceRequest { resource_metrics }.encode_to_vec().into();
        self.requests.push((request, std::mem::take(&mut self.points)));
    }
}

impl SeriesSink for MetricPoints<'_> {
    fn has_detailed_histograms(&self) -> bool {
        true
    }

    fn number(&mut self, family: Family<'_>, labels: &Labels<'_>, value: f64) {
        let point = NumberDataPoint {
            attributes: attributes(labels),
            start_time_unix_nano: self.start,
            time_unix_nano: self.now,
            value: Some(number_data_point::Value::AsDouble(value)),
            ..NumberDataPoint::default()
        };
        if let Some(Data::Sum(Sum { data_points, .. }) | Data::Gauge(Gauge { data_points })) = self.add(family, labels)
        {
            data_points.push(point);
        }
    }

    fn histogram(
        &mut self,
        family: Family<'_>,
        labels: &Labels<'_>,
        buckets: &Buckets,
        exemplars: &BTreeMap<usize, Exemplar>,
    ) {
        let exemplar = |Exemplar { trace, duration, end, .. }: &Exemplar| v1::Exemplar {
            time_unix_nano: nanos(*end),
            trace_id: id::<16>(&trace.to_string()),
            value: Some(exemplar::Value::AsDouble(duration.as_secs_f64())),
            ..v1::Exemplar::default()
        };
        let point = HistogramDataPoint {
            attributes: attributes(labels),
            start_time_unix_nano: self.start,
            time_unix_nano: self.now,
            count: buckets.counts.iter().sum(),
            sum: Some(buckets.sum.as_secs_f64()),
            bucket_counts: buckets.counts.into(),
            explicit_bounds: bounds().into(),
            exemplars: exemplars.values().map(exemplar).collect(),
            ..HistogramDataPoint::default()
        };
        if let Some(Data::Histogram(histogram)) = self.add(family, labels) {
            histogram.data_points.push(point);
        }
    }
}

/// The name and unit of a metric, from the semantic conventions if they define it.
fn name_and_unit(Family { name, kind, .. }: Family<'_>, labels: &Labels<'_>) -> (String, &'static str) {
    let is_inbound = labels.contains(&("direction", "inbound"));
    let name = if kind == Kind::Counter { name.strip_suffix("_total").unwrap_or(name) } else { name };

    let (name, unit) = match name {
        "starling_request_duration_seconds" if is_inbound => ("http.server.request.duration", "s"),
        "starling_request_duration_seconds" => ("http.client.request.duration", "s"),
        "process_cpu_seconds" => ("process.cpu.time", "s"),
        "process_resident_memory_bytes" => ("process.memory.usage", "By"),
        "process_virtual_memory_bytes" => ("process.memory.virtual", "By"),
        name => {
            let without = |(suffix, unit)| Some((name.strip_suffix(suffix)?, unit));
            let (name, unit) =
                [("_seconds", "s"), ("_bytes", "By")].into_iter().find_map(without).unwrap_or((name, ""));
            return (name.replacen('_', ".", 1), unit);
        }
    };
    (name.to_owned(), unit)
}

/// Converts labels to attributes, with the same names as in spans.
fn attributes(labels: &Labels<'_>) -> Vec<KeyValue> {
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
    labels.iter().map(attribute).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_series_are_split_into_requests() {
        let resource = Resource::new("a", &[]);
        let mut points = MetricPoints::new(&resource, 1, 2);
        for _ in 0..4_001 {
            points.number(Family { name: "starling_a_total", kind: Kind::Counter, help: None }, &[("dst", "a")], 1.0);
        }
        assert_eq!(points.finish().iter().map(|(_, points)| *points).collect::<Vec<_>>(), [2_000, 2_000, 1]);
    }
}
