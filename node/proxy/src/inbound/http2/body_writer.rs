//! Sends the body of a request to an application that speaks HTTP/2.

use std::future::{Future, poll_fn};
use std::iter;
use std::pin::{Pin, pin};
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::{Reason, SendStream};
use http_body::{Body, Frame};
use starling_http::hop_body::HopBodyError;

use crate::inbound::http2_sharing::Sharing;
use crate::inbound::request_body::LocalBody;
use crate::relay::send_data;

/// Time without flow-control capacity after which a body counts as stalled: the application may not read it at all.
const STALL_TIMEOUT: Duration = Duration::from_millis(10);

/// The code with which a stream is reset if its trailers are too large for a shared connection.
const TRAILERS_TOO_LARGE: Reason = Reason::INTERNAL_ERROR;

/// Whether a [`BodyWriter`] has reset the stream because of the size of its trailers.
pub(super) fn has_refused_trailers(error: &h2::Error) -> bool {
    error.is_reset() && !error.is_remote() && !error.is_library() && error.reason() == Some(TRAILERS_TOO_LARGE)
}

/// A request body, and the HTTP/2 stream on which the application receives it.
pub(super) struct Upload {
    pub(super) body: LocalBody,
    pub(super) stream: SendStream<Bytes>,
    /// Handle to the connection's count of stalled bodies, which is the strong count of an `Arc<()>`.
    ///
    /// A stalled body holds a strong reference. The pool then prefers other connections for new requests.
    pub(super) stalled: Weak<()>,
    pub(super) sharing: Sharing,
    /// The request offers an upgrade, so its hop stream stays open after the declared length of the body.
    pub(super) offers_upgrade: bool,
}

/// Sends a body while the response is awaited and forwarded: the application may respond before it has read the whole body,
/// and go on reading meanwhile.
///
/// The field is `None` once sending has ended. The `FuturesUnordered` holds a single future, and polls it only after it was
/// woken.
#[derive(Default)]
pub(super) struct BodyWriter(Option<FuturesUnordered<Pin<Box<dyn Future<Output = ()> + Send>>>>);

impl BodyWriter {
    /// Sends the available part of the body, which is usually all of it.
    pub(super) fn begin(upload: Upload) -> Self {
        let mut sending: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(send_all(upload));
        let is_done = (&mut sending).now_or_never().is_some();
        Self((!is_done).then(|| iter::once(sending).collect()))
    }

    /// Awaits `future`, and sends the body meanwhile.
    pub(super) async fn while_sending<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|cx| {
            if let Some(sending) = &mut self.0
                && sending.poll_next_unpin(cx).is_ready()
            {
                self.0 = None;
            }
            future.as_mut().poll(cx)
        })
        .await
    }

    /// Sends the rest of the body after the response: the application may still read it. `sent_bytes` must increase at
    /// least every `timeout`.
    pub(super) async fn finish(&mut self, timeout: Duration, sent_bytes: impl Fn() -> u64) {
        while let Some(sending) = &mut self.0 {
            let before = sent_bytes();
            if tokio::time::timeout(timeout, sending.next()).await.is_ok() || sent_bytes() == before {
                self.0 = None;
            }
        }
    }
}

/// Sends a body as fast as the application reads it. If the body is incomplete, the stream is reset, so that the
/// application does not take it for a complete one.
async fn send_all(Upload { mut body, mut stream, stalled, sharing, offers_upgrade }: Upload) {
    let mut next_frame = None;
    let mut is_first = true;

    loop {
        let frame = if let Some(frame) = next_frame.take() {
            frame
        } else {
            tokio::select! {
                biased;
                frame = next_request_frame(&mut body) => frame,
                // The application does not need the rest.
                _ = poll_fn(|cx| stream.poll_reset(cx)) => return,
            }
        };

        let sent = match frame.transpose().map(|frame| frame.map(Frame::into_data)) {
            Ok(Some(Ok(data))) => {
                let is_complete = offers_upgrade && body.size_hint().exact() == Some(0);

                // The last piece carries the end of the stream.
                next_frame = next_request_frame(&mut body).now_or_never();
                let ends = matches!(next_frame, Some(None)) || is_complete;
                let sent = if std::mem::take(&mut is_first) {
                    // The library buffers the first piece while it opens the stream. Reserving capacity would wait for
                    // that.
                    stream.send_data(data, ends)
                } else {
                    let mut sending = pin!(send_data(&mut stream, data, ends));
                    if let Ok(sent) = tokio::time::timeout(STALL_TIMEOUT, sending.as_mut()).await {
                        sent
                    } else {
                        // Counts the body as stalled until this piece is sent.
                        let _stalled = stalled.upgrade();
                        sending.await
                    }
                };
                if ends {
                    return;
                }
                sent
            }
            Ok(Some(Err(frame))) => {
                // This `Err` is no failure: `into_data` hands back a frame that is not data, so the frame holds the
                // trailers.
                let trailers = frame.into_trailers().unwrap_or_default();
                if !sharing.allows_trailers(&trailers) {
                    return stream.send_reset(TRAILERS_TOO_LARGE);
                }
                let _ = stream.send_trailers(trailers);
                return;
            }
            Ok(None) => {
                // The body has ended without trailers.
                let _ = stream.send_data(Bytes::new(), true);
                return;
            }
            // Receiving the body from the calling node has failed.
            Err(_) => return stream.send_reset(Reason::CANCEL),
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn next_request_frame(body: &mut LocalBody) -> Option<Result<Frame<Bytes>, HopBodyError>> {
    poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await
}
