//! Sends a request body on a hop stream.

use std::future::poll_fn;
use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt;
use starling_http::headers;
use starling_http::hop_body::{COALESCE_THRESHOLD, coalesce};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;
use starling_transport::{SendHalf, StreamError};

use crate::outbound::replay_body::{CallerError, Cursor, HOP_STREAM_WINDOW, Piece, ReplayBody};
use crate::outbound::request_body::RequestBody;

/// Why a body was not sent completely.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendBodyError {
    #[error(transparent)]
    Caller(#[from] CallerError),
    #[error(transparent)]
    Hop(#[from] StreamError),
}

/// `None` is the end of the body.
type Next = Option<Result<Piece, CallerError>>;

/// The body of one attempt, read from its beginning.
pub(super) struct OutgoingBody {
    /// `None`: there is no body.
    request_body: Option<ReplayBody<RequestBody>>,
    cursor: Cursor,
    /// Result of the last [`Self::poll_ready`], until it is sent.
    ready: Option<Next>,
    sent: usize,
}

impl OutgoingBody {
    pub(super) fn new(request_body: Option<ReplayBody<RequestBody>>) -> Self {
        Self { request_body, cursor: Cursor::default(), ready: None, sent: 0 }
    }

    /// The first piece, if it is available, and whether it is the whole body: it can be sent together with the head.
    pub(super) fn take_ready(&mut self) -> (Bytes, bool) {
        self.poll_ready();
        let data = match self.ready.take() {
            Some(Some(Ok(Piece::Data(data)))) => {
                self.poll_ready();
                self.sent = data.len();
                data
            }
            other => {
                self.ready = other;
                Bytes::new()
            }
        };
        (data, matches!(self.ready, Some(None)))
    }

    /// More than [`HOP_STREAM_WINDOW`] can only be sent once the application accepts the body.
    fn on_sent(&mut self, bytes: usize) {
        let before = self.sent;
        self.sent += bytes;
        if before <= HOP_STREAM_WINDOW
            && self.sent > HOP_STREAM_WINDOW
            && let Some(request_body) = &self.request_body
        {
            request_body.on_accepted();
        }
    }

    fn poll_ready(&mut self) {
        self.ready = self.next().now_or_never();
    }

    /// The next piece, if it is available and small enough to be coalesced.
    fn next_small(&mut self) -> Option<Bytes> {
        if self.ready.is_none() {
            self.poll_ready();
        }
        match self.ready.take() {
            Some(Some(Ok(Piece::Data(data)))) if data.len() < COALESCE_THRESHOLD => Some(data),
            other => {
                self.ready = other;
                None
            }
        }
    }

    async fn next(&mut self) -> Next {
        let request_body = self.request_body.as_ref()?;
        poll_fn(|cx| request_body.poll_next(&mut self.cursor, cx)).await
    }
}

/// Sends the rest of a body at the pace of the remote node. If the client fails, the stream is reset, so that the
/// application does not take a truncated body for a complete one.
pub(super) async fn send_body(mut body: OutgoingBody, mut send: SendHalf) -> Result<(), SendBodyError> {
    let reader = body.request_body.as_ref().and_then(|request_body| request_body.with_body(RequestBody::reader));
    let cancelled = async {
        match &reader {
            Some(reader) => reader.body_cancelled().await,
            None => std::future::pending().await,
        }
    };
    let mut cancelled = pin!(cancelled);
    // Empty: completes the write for which the stream had no capacity before.
    let mut piece: Next = Some(Ok(Piece::Data(Bytes::new())));
    loop {
        match piece {
            Some(Ok(Piece::Data(data))) => {
                let data = coalesce(data, || body.next_small());
                let len = data.len();
                tokio::select! {
                    biased;
                    sent = send.send_data(data) => sent?,
                    // Otherwise the transfer would wait for an application that may never read, and keep the client's
                    // connection open.
                    () = &mut cancelled => {
                        send.reset(ErrorCode::Cancelled);
                        return Err(StreamError::Closed.into());
                    }
                }
                body.on_sent(len);
            }
            Some(Ok(Piece::Trailers(headers))) => {
                let trailers = v1::Trailers { headers: headers::to_wire(&headers), load: None };
                send.send_trailers(&trailers).await?;
            }
            Some(Err(error)) => {
                send.reset(ErrorCode::Cancelled);
                return Err(error.into());
            }
            None => {
                // After trailers the stream is finished already.
                let _ = send.finish();
                return Ok(());
            }
        }
        piece = match body.ready.take() {
            Some(ready) => ready,
            None => body.next().await,
        };
    }
}
