//! The text formats of Prometheus and `OpenMetrics`.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use starling_proto::clock;

use super::series::{Family, Kind, Labels, SeriesSink, bounds};
use crate::durations::Buckets;
use crate::edge::Exemplar;

/// Text format of metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricsFormat {
    /// Version 0.0.4.
    Prometheus,
    /// Version 1.0.0, with exemplars.
    OpenMetrics,
}

pub(crate) struct Text {
    format: MetricsFormat,
    /// The lines of each metric, which must stand together.
    by_name: BTreeMap<String, String>,
}

// Writing to a string does not fail.
impl Text {
    pub(crate) const fn new(format: MetricsFormat) -> Self {
        Self { format, by_name: BTreeMap::new() }
    }

    pub(crate) fn finish(self) -> String {
        let end = if self.format == MetricsFormat::OpenMetrics { "# EOF\n" } else { "" };
        self.by_name.into_values().chain([end.to_owned()]).collect()
    }

    fn header(&self, Family { name, kind, help }: Family<'_>) -> String {
        // In OpenMetrics only the samples of a counter have the suffix.
        let omits_suffix = self.format == MetricsFormat::OpenMetrics && kind == Kind::Counter;
        let name = if omits_suffix { name.strip_suffix("_total").unwrap_or(name) } else { name };
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };

        let help = help.map_or_default(|help| format!("# HELP {name} {help}\n"));
        format!("{help}# TYPE {name} {kind}\n")
    }

    fn line(&mut self, family: Family<'_>, suffix: &str, labels: &Labels<'_>, value: impl Display) {
        if !self.by_name.contains_key(family.name) {
            self.by_name.insert(family.name.to_owned(), self.header(family));
        }
        let lines = self.by_name.get_mut(family.name).expect("it was inserted");

        lines.extend([family.name, suffix]);
        for (index, (name, value)) in labels.iter().enumerate() {
            lines.extend([if index == 0 { "{" } else { "," }, name, "=\"", value, "\""]);
        }
        _ = writeln!(lines, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }
}

impl SeriesSink for Text {
    fn has_detailed_histograms(&self) -> bool {
        false
    }

    fn number(&mut self, family: Family<'_>, labels: &Labels<'_>, value: f64) {
        self.line(family, "", labels, value);
    }

    fn histogram(
        &mut self,
        family: Family<'_>,
        labels: &Labels<'_>,
        buckets: &Buckets,
        exemplars: &BTreeMap<usize, Exemplar>,
    ) {
        let bounds = bounds();
        let mut total = 0;
        for (bucket, count) in buckets.counts.iter().enumerate() {
            let bound = bounds.get(bucket).map_or_else(|| "+Inf".to_owned(), f64::to_string);
            let exemplar = if self.format == MetricsFormat::OpenMetrics { exemplars.get(&bucket) } else { None };
            let exemplar = exemplar.map_or_default(exemplar_text);

            total += count;
            self.line(family, "_bucket", &[labels, &[("le", &bound)]].concat(), format_args!("{total}{exemplar}"));
        }

        self.line(family, "_sum", labels, buckets.sum.as_nanos() as f64 / 1e9);
        self.line(family, "_count", labels, total);
    }
}

fn exemplar_text(Exemplar { trace, duration, end, .. }: &Exemplar) -> String {
    let value = duration.as_nanos() as f64 / 1e9;
    let end = clock::since_epoch(*end);
    format!(r#" # {{trace_id="{trace}"}} {value} {}.{:03}"#, end.as_secs(), end.subsec_millis())
}
