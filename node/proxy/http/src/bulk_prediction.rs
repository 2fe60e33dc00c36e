//! Sends large requests and responses over TCP, where a byte costs half the CPU time that it costs over QUIC (decision
//! 19). The size of an upload is known from its length. The size of a response is predicted from the last one in the
//! same directory, or of the same gRPC method.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use foldhash::fast::FixedState;
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;
use starling_proto::{HeaderList, Known, ServiceName};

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
    lifetime: Lifetime,
}

/// How long a stream may stay open. One that stays open must not wait behind bulk transfers all the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    Short,
    /// A gRPC call, which may be a stream.
    Unknown,
    Long,
}

/// The parts of a request that its prediction depends on.
struct Shape<'s> {
    path: &'s [u8],
    query: &'s [u8],
    headers: &'s HeaderList,
    is_upgrade: bool,
    upload_length: Option<u64>,
}

impl PredictionKey {
    fn of(service: &ServiceName, Shape { path, query, .. }: &Shape<'_>, is_grpc: bool) -> Self {
        let end = path.iter().rposition(|byte| *byte == b'/').filter(|_| !is_grpc);
        let mut hasher = FixedState::with_seed(0).build_hasher();
        (service.path(), &path[..end.unwrap_or(path.len())]).hash(&mut hasher);
        // `?limit=500` and `?watch=true` return different sizes.
        if !query.is_empty() {
            for parameter in query.split(|byte| *byte == b'&') {
                parameter.split(|byte| *byte == b'=').next().hash(&mut hasher);
            }
        }
        Self(hasher.finish())
    }

    /// The index of the key's word in the table, and the mask of its bit in that word.
    const fn bit(self) -> (usize, u64) {
        ((self.0 >> 6) as usize % WORD_COUNT, 1 << (self.0 % 64))
    }
}

impl BulkPrediction {
    /// Whether TCP is the better carrier. On a long path, a stream has a TCP connection to itself.
    #[must_use]
    pub fn prefers_tcp(self, is_long_path: impl FnOnce() -> bool) -> bool {
        self.large != LargePart::None
            && (self.lifetime == Lifetime::Short || (self.lifetime == Lifetime::Unknown && is_long_path()))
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
        let shape = Shape {
            path: head.uri.path().as_bytes(),
            query: head.uri.query().unwrap_or_default().as_bytes(),
            headers: &head.headers,
            is_upgrade: head.upgrade.is_some(),
            upload_length: if has_body { head.content_length() } else { None },
        };
        self.predict_shape(service, &shape)
    }

    /// Like [`Self::predict`], for the request of another node.
    #[must_use]
    pub fn predict_forwarded(&self, service: &ServiceName, head: &Head<v1::StreamHeader>) -> BulkPrediction {
        let mut target = head.target.splitn(2, |byte| *byte == b'?');
        let shape = Shape {
            path: target.next().unwrap_or_default(),
            query: target.next().unwrap_or_default(),
            headers: &head.headers,
            is_upgrade: !head.upgrade.is_empty(),
            upload_length: (head.has_content_length && !head.no_body).then_some(head.content_length),
        };
        self.predict_shape(service, &shape)
    }

    #[inline]
    fn predict_shape(&self, service: &ServiceName, shape: &Shape<'_>) -> BulkPrediction {
        let is_grpc = shape.headers.get(Known::ContentType).is_some_and(|value| value.starts_with(b"application/grpc"));
        let key = PredictionKey::of(service, shape, is_grpc);
        let large = if shape.upload_length.is_some_and(|length| length >= MIN_LARGE_BYTES) {
            LargePart::Upload
        } else if self.is_set(key) {
            LargePart::Response
        } else {
            LargePart::None
        };

        let accepts_events = || shape.headers.members("accept").any(|kind| kind.starts_with(b"text/event-stream"));
        let lifetime = if shape.is_upgrade || (large != LargePart::None && accepts_events()) {
            Lifetime::Long
        } else if is_grpc {
            Lifetime::Unknown
        } else {
            Lifetime::Short
        };
        BulkPrediction { key, large, lifetime }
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
            assert_eq!(predict(&predictor, service, path, &[]).prefers_tcp(|| false), is_large, "{service} {path}");
        }
        assert!(
            !predict(&predictor, "files.shop", "/images/live", &[("accept", "text/event-stream")])
                .prefers_tcp(|| false)
        );
        predictor.record(predict(&predictor, "files.shop", "/images/2", &[]), MIN_LARGE_BYTES - 1);
        assert!(!predict(&predictor, "files.shop", "/images/1", &[]).prefers_tcp(|| false));
    }

    #[test]
    fn large_grpc_method_uses_tcp_only_on_a_long_path() {
        let predictor = BulkPredictor::default();
        let call = |method| predict(&predictor, "files.shop", method, &[("content-type", "application/grpc")]);
        predictor.record(call("/shop.Files/Read"), MIN_LARGE_BYTES);
        predictor.record(call("/shop.Files/Stat"), 10);

        assert!(call("/shop.Files/Read").prefers_tcp(|| true));
        assert!(!call("/shop.Files/Read").prefers_tcp(|| false));
        assert!(!call("/shop.Files/Stat").prefers_tcp(|| true));
    }

    #[test]
    fn upload_size_is_the_declared_length() {
        let predictor = BulkPredictor::default();
        for (length, is_large) in [("65535", false), ("65536", true), ("x", false)] {
            let prediction = predict(&predictor, "files.shop", "/", &[("content-length", length)]);
            assert_eq!(
                (prediction.prefers_tcp(|| false), prediction.is_large_upload()),
                (is_large, is_large),
                "{length}"
            );
        }
        for header in [("content-type", "application/grpc+proto"), ("accept", "application/json, text/event-stream")] {
            assert!(
                !predict(&predictor, "files.shop", "/", &[("content-length", "65536"), header]).prefers_tcp(|| false),
                "{header:?}"
            );
        }
    }
}
