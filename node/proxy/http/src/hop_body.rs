//! Bodies on the hop between nodes: a received one as an [`http_body::Body`], and the coalescing of small pieces that
//! are sent.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame as BodyFrame, SizeHint};
use starling_connection::{Frame, RecvHalf, StreamError};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;

use crate::headers;

/// Pieces of at least this size are sent as they are, in bytes.
pub const COALESCE_THRESHOLD: usize = 1024;
/// Size at which a coalesced write is complete, in bytes. The last piece can exceed it.
pub const MAX_COALESCED: usize = 16 * 1024;

/// Receives events of a body. Each method is called at most once, except `on_data` and `on_pending`.
pub trait BodyObserver {
    /// A piece of this many bytes was received.
    fn on_data(&mut self, bytes: usize);
    /// The reader has all that was received, and waits for more. Returns an error if no more can arrive.
    fn on_pending(&mut self, _: &mut Context<'_>) -> Poll<StreamError> {
        Poll::Pending
    }
    /// Trailers were received. The observer may change their values.
    fn on_trailers(&mut self, _: &mut [v1::Header]) {}
    /// The body is complete.
    fn on_end(&mut self);
    /// The body ended early.
    fn on_failure(&mut self, error: &HopBodyError);
}

impl BodyObserver for () {
    fn on_data(&mut self, _: usize) {}

    fn on_end(&mut self) {}

    fn on_failure(&mut self, _: &HopBodyError) {}
}

/// Why a body is incomplete or invalid.
#[derive(Debug, thiserror::Error)]
pub enum HopBodyError {
    /// The stream failed.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// A trailer is not a valid HTTP header.
    #[error(transparent)]
    Trailer(#[from] headers::InvalidHeader),
    /// The body ended before its declared length. The value is the number of missing bytes.
    #[error("the body is {0} bytes shorter than its head says")]
    TooShort(u64),
    /// The body exceeds its declared length.
    #[error("the body is longer than its head says")]
    TooLong,
    /// The client's deadline passed. It covers the whole response.
    #[error("the response was not complete before the deadline")]
    Deadline,
}

impl HopBodyError {
    /// Code for the access log.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Stream(error) => error.code(),
            Self::Trailer(_) | Self::TooShort(_) | Self::TooLong => ErrorCode::HopProtocol,
            Self::Deadline => ErrorCode::Deadline,
        }
    }
}

/// Remaining length of a body, if its head declared the length. It is enforced: an HTTP/1.1 peer behind this node would
/// read missing bytes from the next message, and take excess bytes for one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RemainingLength(Option<u64>);

impl RemainingLength {
    fn on_data(&mut self, len: usize) -> Result<(), HopBodyError> {
        if let Some(remaining) = &mut self.0 {
            *remaining = remaining.checked_sub(len as u64).ok_or(HopBodyError::TooLong)?;
        }
        Ok(())
    }

    fn on_end(self) -> Result<(), HopBodyError> {
        match self.0 {
            Some(remaining) if remaining > 0 => Err(HopBodyError::TooShort(remaining)),
            _ => Ok(()),
        }
    }

    fn is_zero(self) -> bool {
        self.0 == Some(0)
    }
}

/// A body made of the data frames of a hop stream. Dropping it early tells the peer to stop sending.
#[derive(Debug)]
pub struct HopBody<O: BodyObserver> {
    recv: Option<RecvHalf>,
    remaining: RemainingLength,
    /// Result of reading ahead after the last piece.
    read_ahead: Option<Result<BodyFrame<Bytes>, HopBodyError>>,
    observer: O,
}

impl<O: BodyObserver> HopBody<O> {
    /// Creates the body that follows the head just read from `recv`. `length` is the declared length.
    pub fn new(recv: RecvHalf, length: Option<u64>, observer: O) -> Self {
        Self { recv: Some(recv), remaining: RemainingLength(length), read_ahead: None, observer }
    }

    /// A body without content.
    pub fn empty(mut observer: O) -> Self {
        observer.on_end();
        Self { recv: None, remaining: RemainingLength(Some(0)), read_ahead: None, observer }
    }

    /// The observer of this body.
    pub const fn observer(&self) -> &O {
        &self.observer
    }

    /// Stops receiving, and reports `error` to the peer and the observer.
    pub fn abort(&mut self, error: HopBodyError) -> HopBodyError {
        if let Some(mut recv) = self.recv.take() {
            recv.stop(error.code());
            self.observer.on_failure(&error);
        }
        error
    }

    fn end(&mut self) {
        self.recv = None;
        self.observer.on_end();
    }

    /// Ends the body. Returns a trailers frame if there are any trailers.
    fn end_with_trailers(&mut self, mut trailers: v1::Trailers) -> Option<Result<BodyFrame<Bytes>, HopBodyError>> {
        self.observer.on_trailers(&mut trailers.headers);
        self.end();
        if trailers.headers.is_empty() {
            return None;
        }
        let headers = headers::trailers_from_wire(trailers.headers);
        Some(headers.map(BodyFrame::trailers).map_err(HopBodyError::from))
    }

    fn fail(&mut self, error: StreamError) -> HopBodyError {
        self.recv = None;
        let error = error.into();
        self.observer.on_failure(&error);
        error
    }

    /// Reads ahead for the end after the last byte of a body with a known length. Its reader may never poll again, and
    /// the end has usually arrived with the data.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> Result<(), HopBodyError> {
        let Some(recv) = &mut self.recv else { return Ok(()) };
        match recv.poll_frame(cx) {
            Poll::Ready(Ok(Frame::End)) => self.end(),
            Poll::Ready(Ok(Frame::Trailers(trailers))) => self.read_ahead = self.end_with_trailers(trailers),
            Poll::Ready(Ok(Frame::Data(more))) if !more.is_empty() => return Err(self.abort(HopBodyError::TooLong)),
            Poll::Ready(Err(error)) => self.read_ahead = Some(Err(self.fail(error))),
            Poll::Ready(Ok(Frame::Data(_))) | Poll::Pending => {}
        }
        Ok(())
    }
}

impl<O: BodyObserver + Unpin> Body for HopBody<O> {
    type Data = Bytes;
    type Error = HopBodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<BodyFrame<Bytes>, HopBodyError>>> {
        let this = &mut *self;
        let Some(recv) = &mut this.recv else { return Poll::Ready(this.read_ahead.take()) };
        match recv.poll_frame(cx) {
            Poll::Pending => this.observer.on_pending(cx).map(|error| Some(Err(this.fail(error)))),
            Poll::Ready(Ok(Frame::Data(data))) => {
                this.observer.on_data(data.len());
                if let Err(error) = this.remaining.on_data(data.len()) {
                    return Poll::Ready(Some(Err(this.abort(error))));
                }
                if this.remaining.is_zero() {
                    this.read_ahead(cx)?;
                }
                Poll::Ready(Some(Ok(BodyFrame::data(data))))
            }
            Poll::Ready(Ok(Frame::End)) => {
                if let Err(error) = this.remaining.on_end() {
                    return Poll::Ready(Some(Err(this.abort(error))));
                }
                this.end();
                Poll::Ready(None)
            }
            Poll::Ready(Ok(Frame::Trailers(trailers))) => {
                if let Err(error) = this.remaining.on_end() {
                    return Poll::Ready(Some(Err(this.abort(error))));
                }
                Poll::Ready(this.end_with_trailers(trailers))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Some(Err(this.fail(error)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.recv.is_none() && self.read_ahead.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.recv, self.remaining.0) {
            (None, _) => SizeHint::with_exact(0),
            (Some(_), Some(remaining)) => SizeHint::with_exact(remaining),
            (Some(_), None) => SizeHint::default(),
        }
    }
}

impl<O: BodyObserver> Drop for HopBody<O> {
    fn drop(&mut self) {
        let Some(mut recv) = self.recv.take() else { return };
        if self.remaining.is_zero() {
            self.observer.on_end();
        } else {
            recv.stop(ErrorCode::Cancelled);
        }
    }
}

/// Appends the small pieces that `next` returns to `first`. `next` returns `None` if no small piece is available yet.
///
/// Each write costs the connection more than its bytes: for every piece that quinn puts into a packet, it searches all
/// unacknowledged pieces (0.11: `SendBuffer::get`). Without coalescing, one client that sends bodies of single bytes
/// can keep a shard busy for 15 seconds.
pub fn coalesce(first: Bytes, mut next: impl FnMut() -> Option<Bytes>) -> Bytes {
    if first.is_empty() || first.len() >= COALESCE_THRESHOLD {
        return first;
    }
    let Some(second) = next() else { return first };
    let mut buffer = BytesMut::with_capacity(MAX_COALESCED + COALESCE_THRESHOLD);
    buffer.extend_from_slice(&first);
    buffer.extend_from_slice(&second);
    while buffer.len() < MAX_COALESCED
        && let Some(more) = next()
    {
        buffer.extend_from_slice(&more);
    }
    buffer.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads pieces of these sizes, then the end.
    fn read(length: Option<u64>, pieces: &[usize]) -> Result<(), String> {
        let mut remaining = RemainingLength(length);
        let result = pieces.iter().try_for_each(|len| remaining.on_data(*len)).and_then(|()| remaining.on_end());
        result.map_err(|error| error.to_string())
    }

    #[test]
    fn body_that_differs_from_its_declared_length_is_rejected() {
        assert_eq!(read(Some(5), &[2, 0, 3]), Ok(()));
        assert_eq!(read(None, &[2, 3]), Ok(()));
        assert_eq!(read(Some(0), &[]), Ok(()));
        assert_eq!(read(Some(5), &[2]), Err("the body is 3 bytes shorter than its head says".to_owned()));
        assert_eq!(read(Some(5), &[2, 4]), Err("the body is longer than its head says".to_owned()));
        assert_eq!(HopBodyError::TooLong.code(), ErrorCode::HopProtocol);
    }

    #[test]
    fn small_pieces_are_coalesced_up_to_16_kib() {
        let piece = |len| Bytes::from(vec![b'x'; len]);
        for (first, pieces, sent, left) in [
            (0, vec![1, 1], 0, 2),
            (1, vec![], 1, 0),
            (1, vec![1, 0, 5], 7, 0),
            (COALESCE_THRESHOLD, vec![1], COALESCE_THRESHOLD, 1),
            (1_000, vec![1_000; 20], 17_000, 4),
        ] {
            let mut pieces = pieces.into_iter().map(piece);
            assert_eq!(coalesce(piece(first), || pieces.next()).len(), sent, "{first}");
            assert_eq!(pieces.len(), left, "{first}");
        }
    }
}
