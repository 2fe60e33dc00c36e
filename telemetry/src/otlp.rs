//! Exports spans of sampled requests to a collector: OTLP over HTTP with protobuf (OpenTelemetry protocol 1.x).

mod encode;
mod post;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use http::Uri;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use super::RequestRecord;
use encode::Resource;
pub use post::CollectorError;
use post::{Collector, PostError};

/// Maximum number of queued spans.
const MAX_QUEUED_SPANS: usize = 2_048;
/// Maximum number of spans in a batch, as in the SDKs of OpenTelemetry.
const MAX_BATCH: usize = 512;
/// Maximum delay of a span.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// Timeout of the collector for one batch; new spans are queued meanwhile.
const POST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a failed batch is retried: long enough for a restart of the collector.
const RETRY_TIMEOUT: Duration = Duration::from_mins(5);
/// Delay before the first retry, unless the collector sets one; doubles each time, up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Queues spans of finished requests.
#[derive(Debug, Clone)]
pub struct SpanSender {
    queue: mpsc::Sender<RequestRecord>,
    counts: Arc<SpanCounts>,
}

/// Counters of spans since the start.
#[derive(Debug, Default)]
pub(crate) struct SpanCounts {
    exported: AtomicU64,
    dropped_full: AtomicU64,
    dropped_collector: AtomicU64,
}

/// The exporter, a task on the runtime of gossip and admin.
#[derive(Debug)]
#[must_use = "spans are exported while it runs"]
pub struct SpanExporter {
    queue: mpsc::Receiver<RequestRecord>,
    counts: Arc<SpanCounts>,
    collector: Collector,
    resource: Resource,
    is_away: bool,
    /// The collector rejected spans of the last batch.
    is_rejecting: bool,
}

/// Creates the queue and the exporter for `collector` (`http://host:4318`, with a path before `/v1/traces` if needed),
/// with the node's name and `version`.
///
/// # Errors
/// If the address is not plain HTTP or contains no host.
pub(crate) fn exporter(
    collector: &Uri,
    node: &str,
    version: &str,
) -> Result<(SpanSender, SpanExporter), CollectorError> {
    let (sender, queue) = mpsc::channel(MAX_QUEUED_SPANS);
    let counts = Arc::new(SpanCounts::default());
    let exporter = SpanExporter {
        queue,
        counts: counts.clone(),
        collector: Collector::try_new(collector)?,
        resource: Resource::new(node, version),
        is_away: false,
        is_rejecting: false,
    };
    Ok((SpanSender { queue: sender, counts }, exporter))
}

impl SpanSender {
    /// Queues a sampled request, or drops and counts it if the queue is full.
    pub fn send(&self, record: RequestRecord) {
        if self.queue.try_send(record).is_err() {
            self.counts.dropped_full.fetch_add(1, Relaxed);
        }
    }

    /// (exported, dropped because the queue was full, dropped because of the collector)
    pub fn counts(&self) -> (u64, u64, u64) {
        let SpanCounts { exported, dropped_full, dropped_collector } = &*self.counts;
        (exported.load(Relaxed), dropped_full.load(Relaxed), dropped_collector.load(Relaxed))
    }
}

impl SpanExporter {
    /// Runs until all [`SpanSender`]s are dropped and their spans are sent.
    pub async fn run(mut self) {
        while let Some(batch) = next_batch(&mut self.queue).await {
            let body = encode::request(&self.resource, &batch);
            let spans = batch.len() as u64;
            let dropped = self.deliver(&body).await.map_or(spans, |rejected| rejected.min(spans));
            self.counts.exported.fetch_add(spans - dropped, Relaxed);
            self.counts.dropped_collector.fetch_add(dropped, Relaxed);
        }
    }

    /// Sends one batch, with retries where the OTLP specification allows them ("Retryable Response Codes"). Returns the
    /// number of spans that the collector has rejected ("Partial Success"); `None` if the batch was given up.
    async fn deliver(&mut self, body: &Bytes) -> Option<u64> {
        let (began, mut pause) = (Instant::now(), MIN_RETRY_DELAY);
        loop {
            let posted = timeout(POST_TIMEOUT, self.collector.post(body.clone())).await;
            let error = match posted.unwrap_or(Err(PostError::Timeout(POST_TIMEOUT))) {
                Ok(partial) => {
                    self.log_failure(None);
                    let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0);
                    if !std::mem::replace(&mut self.is_rejecting, rejected > 0) && rejected > 0 {
                        tracing::warn!(collector = %self.collector, rejected, reason = ?partial.error_message, "the collector rejects spans");
                    }
                    return Some(rejected);
                }
                Err(error) => error,
            };
            self.log_failure(Some(error.to_string()));
            let left = RETRY_TIMEOUT.saturating_sub(began.elapsed());
            // A stopping node does not wait for the collector.
            if !error.is_retryable() || left.is_zero() || self.queue.is_closed() {
                return None;
            }
            let jittered = pause.mul_f64(rand::random_range(0.5..1.0));
            tokio::time::sleep(error.retry_after().unwrap_or(jittered).min(left)).await;
            pause = (pause * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Number of queued spans.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Logs once when the collector fails, and once when it is back.
    fn log_failure(&mut self, error: Option<String>) {
        let was_away = std::mem::replace(&mut self.is_away, error.is_some());
        match error {
            Some(error) if !was_away => {
                tracing::warn!(collector = %self.collector, %error, "the collector does not take spans: they are sent again for five minutes, then dropped");
            }
            None if was_away => tracing::info!(collector = %self.collector, "the collector takes spans again"),
            _ => {}
        }
    }
}

/// The next batch: all spans within [`BATCH_DELAY`] of the first, at most [`MAX_BATCH`]; `None` at the end.
async fn next_batch(queue: &mut mpsc::Receiver<RequestRecord>) -> Option<Vec<RequestRecord>> {
    let mut batch = vec![queue.recv().await?];
    let until = Instant::now() + BATCH_DELAY;
    while batch.len() < MAX_BATCH {
        let room = MAX_BATCH - batch.len();
        match timeout_at(until, queue.recv_many(&mut batch, room)).await {
            Ok(1..) => {}
            Ok(0) | Err(_) => break,
        }
    }
    Some(batch)
}

#[cfg(test)]
mod tests;
