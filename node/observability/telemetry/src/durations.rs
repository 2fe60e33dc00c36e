//! Latency histograms by method, status and port, as OpenTelemetry's conventions for HTTP metrics require.

use std::time::Duration;

use parking_lot::Mutex;
use starling_history::counts::{BOUNDS, Histogram, upper_edge};
use starling_proto::ErrorCode;

use crate::RequestRecord;
use crate::call_result::CallResult;
use crate::record::{METHODS, method_class};

/// Maximum number of histograms of an edge. Further kinds of requests share one without attributes.
const MAX_KINDS: usize = 32;

/// A histogram with the bounds of [`BOUNDS`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Buckets {
    /// The last one has no upper bound.
    pub(crate) counts: [u64; BOUNDS.len() + 1],
    pub(crate) sum: Duration,
}

impl Buckets {
    pub(crate) fn index(latency: Duration) -> usize {
        BOUNDS.partition_point(|bound| Duration::from_micros((*bound).into()) < latency)
    }
}

impl From<&Histogram> for Buckets {
    fn from(histogram: &Histogram) -> Self {
        let mut buckets = Self { sum: Duration::from_nanos(histogram.sum_nanos()), ..Self::default() };
        for (bucket, count) in histogram.counts().into_iter().enumerate().filter(|(_, count)| *count > 0) {
            buckets.counts[Self::index(Duration::from_nanos(upper_edge(bucket)))] += count;
        }
        buckets
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestKind {
    method: &'static str,
    status: u16,
    port: u16,
    error: Option<ErrorCode>,
}

impl RequestKind {
    const OVERFLOW: Self = Self { method: "other", status: 0, port: 0, error: None };

    pub(crate) fn of(record: &RequestRecord) -> Option<Self> {
        let method = METHODS[method_class(record.method.as_ref()?)];
        let error = if CallResult::of(record).is_success() { None } else { record.error };
        Some(Self { method, status: record.status, port: record.port, error })
    }

    pub(crate) fn labels(self) -> Vec<(&'static str, String)> {
        let numbers = [("status_code", self.status), ("server_port", self.port)];
        let numbers = numbers.into_iter().filter(|(_, number)| *number != 0);
        let server_error = (self.status >= 500).then(|| self.status.to_string());

        let mut labels = vec![("method", self.method.to_owned())];
        labels.extend(numbers.map(|(name, number)| (name, number.to_string())));
        if let Some(error) = self.error.map(|error| error.to_string()).or(server_error) {
            labels.push(("error", error));
        }
        labels
    }
}

/// The histograms of one edge.
#[derive(Debug, Default)]
pub(crate) struct Durations(Mutex<Vec<(RequestKind, Buckets)>>);

impl Durations {
    pub(crate) fn record(&self, record: &RequestRecord) {
        let Some((kind, latency)) = RequestKind::of(record).zip(record.latency()) else { return };

        let mut histograms = self.0.lock();
        let index = histograms.iter().position(|(known, _)| *known == kind).unwrap_or(histograms.len()).min(MAX_KINDS);
        if index == histograms.len() {
            histograms.push((if index < MAX_KINDS { kind } else { RequestKind::OVERFLOW }, Buckets::default()));
        }

        let (_, buckets) = &mut histograms[index];
        buckets.counts[Buckets::index(latency)] += 1;
        buckets.sum += latency;
    }

    pub(crate) fn all(&self) -> Vec<(RequestKind, Buckets)> {
        self.0.lock().clone()
    }
}
