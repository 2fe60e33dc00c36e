//! The body of a request from another node, on its way to the application.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use starling_connection::{Frame, RecvHalf};
use starling_http::Failure;
use starling_http::hop_body::{BodyObserver, HopBody, HopBodyError};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;
use starling_telemetry::{ByteCounts, RequestObserver};
use tokio::sync::Notify;

use crate::MAX_REPLAY_BYTES;

pub(crate) type LocalBody = HopBody<BodyCounter>;

pub(crate) struct BodyCounter {
    counts: Arc<ByteCounts>,
    notice: Option<BodyReadNotice>,
}

/// Notifies the client's node that the application reads the body. Until then that node keeps more of the body than
/// usual, to be able to replay it to another endpoint.
#[derive(Clone)]
pub(super) struct BodyReadNotice {
    /// Number of bytes that must have been read for the application.
    threshold: u64,
    notify: Arc<Notify>,
}

/// Number of bytes after which an HTTP/1.1 application counts as reading the body. The client's node keeps as many in
/// any case.
pub(super) const HTTP1_READ_THRESHOLD: u64 = MAX_REPLAY_BYTES as u64;
/// Like [`HTTP1_READ_THRESHOLD`], for HTTP/2. Most applications grant a window of 64 KiB (RFC 9113, section 6.9.2) even
/// if they then refuse the request unread, and some more is buffered here.
pub(super) const HTTP2_READ_THRESHOLD: u64 = 2 * MAX_REPLAY_BYTES as u64;

impl BodyReadNotice {
    /// `None` if there is no body, or the client's node needs no notification.
    pub(super) fn new(head: &v1::StreamHeader, threshold: u64) -> Option<Self> {
        (!head.no_body && head.tells_taken).then(|| Self { threshold, notify: Arc::default() })
    }

    /// Waits until the application reads the body.
    pub(super) async fn wait(this: Option<&Self>) {
        match this {
            Some(notice) => notice.notify.notified().await,
            None => std::future::pending().await,
        }
    }

    /// The notification: an interim response.
    pub(super) fn message() -> v1::ResponseHead {
        v1::ResponseHead { status: 100, no_body: true, taken: true, ..Default::default() }
    }
}

impl BodyObserver for BodyCounter {
    fn on_data(&mut self, bytes: usize) {
        let received = self.counts.received.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Some(notice) = self.notice.take_if(|notice| received + bytes as u64 > notice.threshold) {
            notice.notify.notify_one();
        }
    }

    fn on_end(&mut self) {}

    fn on_failure(&mut self, _: &HopBodyError) {}
}

/// Creates the body that follows a head. Returns it with its declared length.
pub(super) fn receive_body(
    head: &v1::StreamHeader,
    recv: RecvHalf,
    notice: Option<BodyReadNotice>,
    observer: &mut RequestObserver,
) -> (LocalBody, Option<u64>) {
    let length = head.has_content_length.then_some(head.content_length);
    let counts = Arc::<ByteCounts>::default();
    observer.count_by(&counts);
    (HopBody::new(recv, length, BodyCounter { counts, notice }), length)
}

/// Appends the body of a request that may switch protocols. What follows on its stream belongs to the other protocol.
pub(crate) async fn append_body(request: &mut BytesMut, length: u64, recv: &mut RecvHalf) -> Result<(), Failure> {
    let end = request.len() as u64 + length;
    while (request.len() as u64) < end {
        match recv.recv_frame().await? {
            Frame::Data(data) if (request.len() + data.len()) as u64 <= end => request.extend_from_slice(&data),
            _ => return Err(Failure::new(ErrorCode::HopProtocol, "the body does not have its declared length")),
        }
    }
    Ok(())
}
