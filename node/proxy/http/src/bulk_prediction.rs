//! Sends large requests and responses over TCP, where a byte costs half the CPU time that it costs over QUIC (decision
//! 19). The size of an upload is known from its length. The size of a response is predicted from the last one in the
//! same directory.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use foldhash::fast::FixedState;
use http::Uri;
use starling_proto::{Known, ServiceName};

use crate::RequestHead;

/// Size from which a body counts as large, in bytes.
pub const MIN_LARGE_BYTES: u64 = 64 << 10;
const WORD_COUNT: usize = 32;

/// Stores whether the last response was large, as one bit per service, directory of the path, and names of the query
/// parameters: resources in one directory mostly have similar sizes. After a wrong prediction, or a collision of two
/// keys, a small response may wait behind a large one.
#[derive(Debug, Default)]
pub struct BulkPredictor([AtomicU64; WORD_COUNT]);

/// Hash that selects the bit of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PredictionKey(u64);

/// Which part of a request is large, as far as that is known before it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LargePart {
    None,
    Upload,
    Response,
}

/// Prediction for a request.
#[derive(Debug, Clone, Copy)]
pub struct BulkPrediction {
    key: PredictionKey,
    large: LargePart,
    /// The stream may stay open for long, and must not wait behind bulk transfers all the time.
    is_long_lived: bool,
}

impl PredictionKey {
    fn of(service: &ServiceName, uri: &Uri) -> Self {
        let path = uri.path().as_bytes();
        let directory = path.iter().rposition(|byte| *byte == b'/').map_or(path, |end| &path[..end]);
        let mut hasher = FixedState::with_seed(0).build_hasher();
        (service.path(), directory).hash(&mut hasher);
        // `?limit=500` and `?watch=true` return different sizes.
        for parameter in uri.query().into_iter().flat_map(|query| query.split('&')) {
            parameter.split('=').next().hash(&mut hasher);
        }
        Self(hasher.finish())
    }

    /// The index of the key's word in the table, and the mask of its bit in that word.
    const fn bit(self) -> (usize, u64) {
        ((self.0 >> 6) as usize % WORD_COUNT, 1 << (self.0 % 64))
    }
}

impl BulkPrediction {
    /// Whether TCP is the better carrier.
    #[must_use]
    pub fn prefers_tcp(self) -> bool {
        self.large != LargePart::None && !self.is_long_lived
    }

    /// Whether the request has a large body.
    #[must_use]
    pub fn is_large_upload(self) -> bool {
        self.large == LargePart::Upload
    }
}

impl BulkPredictor {
    /// Predicts the size of a request to this service and of its response.
    #[must_use]
    pub fn predict(&self, service: &ServiceName, head: &RequestHead, has_body: bool) -> BulkPrediction {
        let key = PredictionKey::of(service, &head.uri);
        let large = if has_body && head.content_length().is_some_and(|length| length >= MIN_LARGE_BYTES) {
            LargePart::Upload
        } else if self.is_set(key) {
            LargePart::Response
        } else {
            LargePart::None
        };
        BulkPrediction { key, large, is_long_lived: large != LargePart::None && may_be_long_lived(head) }
    }

    fn is_set(&self, key: PredictionKey) -> bool {
        let (word, bit) = key.bit();
        self.0[word].load(Relaxed) & bit != 0
    }

    /// Records the size of a response, in bytes.
    pub fn record(&self, BulkPrediction { key, .. }: BulkPrediction, length: u64) {
        let large = length >= MIN_LARGE_BYTES;
        let (word, bit) = key.bit();
        // All shards read the word: it is written only when the bit changes.
        if self.is_set(key) != large {
            if large {
                self.0[word].fetch_or(bit, Relaxed);
            } else {
                self.0[word].fetch_and(!bit, Relaxed);
            }
        }
    }
}

/// Measures a response without a declared length.
#[derive(Debug)]
pub struct UnknownLength {
    predictor: Arc<BulkPredictor>,
    prediction: BulkPrediction,
    started: Instant,
}

impl UnknownLength {
    /// Starts at the first byte of the response.
    pub fn new(predictor: &Arc<BulkPredictor>, prediction: BulkPrediction, now: Instant) -> Self {
        Self { predictor: Arc::clone(predictor), prediction, started: now }
    }

    /// Records the response at its end. The size is divided by the duration in seconds: a slow stream must not wait
    /// behind bulk transfers, however large it is.
    pub fn on_end(&self, bytes: u64, now: Instant) {
        let seconds = now.saturating_duration_since(self.started).as_secs();
        self.predictor.record(self.prediction, bytes / (seconds + 1));
    }
}

fn may_be_long_lived(head: &RequestHead) -> bool {
    head.upgrade.is_some()
        || head.headers.get(Known::ContentType).is_some_and(|value| value.starts_with(b"application/grpc"))
        || head.headers.members("accept").any(|kind| kind.starts_with(b"text/event-stream"))
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn predict(predictor: &BulkPredictor, service: &str, path: &str, fields: &[(&str, &str)]) -> BulkPrediction {
        let request = fields.iter().fold(Request::get(path), |request, (name, value)| request.header(*name, *value));
        predictor.predict(
            &service.parse().unwrap(),
            &request.body(()).unwrap().into_parts().0.into(),
            !fields.is_empty(),
        )
    }

    #[test]
    fn response_size_is_predicted_from_the_last_one_in_the_directory() {
        let predictor = BulkPredictor::default();
        predictor.record(predict(&predictor, "files.shop", "/images/1", &[]), MIN_LARGE_BYTES);
        predictor.record(predict(&predictor, "orders.shop", "/pods?limit=500", &[]), MIN_LARGE_BYTES);
        for (service, path, is_large) in [
            ("files.shop", "/images/2", true),
            ("files.shop", "/prices/1", false),
            ("orders.shop", "/images/1", false),
            ("orders.shop", "/pods?limit=9", true),
            ("orders.shop", "/pods?limit=9&watch=true", false),
        ] {
            assert_eq!(predict(&predictor, service, path, &[]).prefers_tcp(), is_large, "{service} {path}");
        }
        assert!(!predict(&predictor, "files.shop", "/images/live", &[("accept", "text/event-stream")]).prefers_tcp());
        predictor.record(predict(&predictor, "files.shop", "/images/2", &[]), MIN_LARGE_BYTES - 1);
        assert!(!predict(&predictor, "files.shop", "/images/1", &[]).prefers_tcp());
    }

    #[test]
    fn upload_size_is_the_declared_length() {
        let predictor = BulkPredictor::default();
        for (length, is_large) in [("65535", false), ("65536", true), ("x", false)] {
            let prediction = predict(&predictor, "files.shop", "/", &[("content-length", length)]);
            assert_eq!((prediction.prefers_tcp(), prediction.is_large_upload()), (is_large, is_large), "{length}");
        }
        for header in [("content-type", "application/grpc+proto"), ("accept", "application/json, text/event-stream")] {
            assert!(
                !predict(&predictor, "files.shop", "/", &[("content-length", "65536"), header]).prefers_tcp(),
                "{header:?}"
            );
        }
    }
}
