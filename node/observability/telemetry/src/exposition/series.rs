//! The series that a node exposes, in a form that both the text formats and OTLP are written from.

use std::collections::BTreeMap;

use starling_history::counts::BOUNDS;

use crate::durations::Buckets;
use crate::edge::Exemplar;

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Family<'a> {
    /// The name of a counter ends with `_total`.
    pub(crate) name: &'a str,
    pub(crate) kind: Kind,
    pub(crate) help: Option<&'a str>,
}

/// Names and values. The values are escaped as in the text formats.
pub(crate) type Labels<'a> = [(&'a str, &'a str)];

/// Takes series in any order.
pub(crate) trait SeriesSink {
    /// Whether the sink takes one histogram for each kind of request, and counts each as one series.
    fn has_detailed_histograms(&self) -> bool;

    fn number(&mut self, family: Family<'_>, labels: &Labels<'_>, value: f64);

    /// `exemplars`: by the index of their bucket.
    fn histogram(
        &mut self,
        family: Family<'_>,
        labels: &Labels<'_>,
        buckets: &Buckets,
        exemplars: &BTreeMap<usize, Exemplar>,
    );
}

/// The upper bounds of all buckets but the last, in seconds.
pub(crate) fn bounds() -> [f64; BOUNDS.len()] {
    BOUNDS.map(|micros| f64::from(micros) / 1e6)
}

/// A series of the recorder.
#[derive(Debug)]
pub(super) struct Recorded<'a> {
    pub(super) family: Family<'a>,
    pub(super) labels: Vec<(&'a str, &'a str)>,
    pub(super) value: f64,
}

/// Reads counters and gauges from the text of metrics-exporter-prometheus, which has no other output.
pub(super) fn read_recorded(text: &str) -> impl Iterator<Item = Recorded<'_>> {
    let mut help = None;
    let mut family = None;

    text.lines().filter_map(move |line| {
        let after = |prefix| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
        if let Some((_, text)) = after("# HELP ") {
            help = Some(text);
            return None;
        }
        if let Some((name, kind)) = after("# TYPE ") {
            let kind = if kind == "counter" { Kind::Counter } else { Kind::Gauge };
            family = Some(Family { name, kind, help: help.take() });
            return None;
        }

        let (series, value) = line.rsplit_once(' ')?;
        let labels = series.split_once('{').map_or_default(|(_, labels)| read_labels(labels));
        Some(Recorded { family: family?, labels, value: value.parse().ok()? })
    })
}

fn read_labels(mut text: &str) -> Vec<(&str, &str)> {
    let mut labels = Vec::new();

    while let Some((name, rest)) = text.split_once("=\"") {
        let mut is_escaped = false;
        let is_end = |c| {
            if is_escaped {
                is_escaped = false;
                return false;
            }
            is_escaped = c == '\\';
            c == '"'
        };
        let Some((value, rest)) = rest.split_once(is_end) else { break };

        labels.push((name.trim_start_matches(','), value));
        text = rest;
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_commas_stay_in_their_label() {
        let text = "# HELP a_total An a.\n# TYPE a_total counter\na_total{x=\"1\\\",y=\\\\\",z=\"} 2\"} 3\n\n# TYPE b gauge\nb 0.5\n";
        let [a, b] = &read_recorded(text).collect::<Vec<_>>()[..] else { panic!("two series") };

        assert_eq!((a.family.kind, a.family.help, a.value), (Kind::Counter, Some("An a."), 3.0));
        assert_eq!(a.labels, [("x", r#"1\",y=\\"#), ("z", "} 2")]);
        assert_eq!((b.family.name, b.family.help, b.labels.len(), b.value), ("b", None, 0, 0.5));
    }
}
