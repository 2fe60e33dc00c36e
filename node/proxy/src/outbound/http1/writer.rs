//! Writing side of an HTTP/1 connection.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use http::{StatusCode, Version};
use http_body::{Body, Frame};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;
use starling_connection::drain::DrainHold;
use starling_http::hop_body::HopBodyError;
use starling_http::http1::{ReasonPhrase, put_header};
use starling_http::{Stream, WriteQueue};
use starling_proto::{HeaderList, Known};
use tokio::time::Instant;

use crate::out_of_line;
use crate::outbound;
use crate::outbound::http1_reader::Reader;
use crate::outbound::response::{ClientHead, ClientResponse, InterimResponse, ResponseBody};

/// Maximum size of the first piece of a body that is copied behind the head, in bytes.
const MAX_COPIED_BODY: usize = 4096;

/// Available body data is collected up to this size before it is written, in bytes.
const WRITE_THRESHOLD: usize = 64 << 10;
const CRLF: &[u8] = b"\r\n";

/// Properties of a request that determine the format of its response.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResponseOptions {
    pub(super) is_head: bool,
    pub(super) version: Version,
    /// Keep the connection after the response, if the response allows it.
    pub(super) keeps_alive: bool,
}

/// The step that follows a response on its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterResponse {
    /// Another request may follow.
    Request,
    /// The connection is closed.
    Close,
    /// The connection is closed to mark the end of the body.
    End,
}

/// Why a response was not sent completely.
#[derive(Debug)]
pub(super) enum SendError {
    /// The client has disconnected.
    Gone,
    /// The client is connected, but reads nothing.
    Slow,
    /// The response ended early. The client must not take it for complete.
    Broken,
}

impl From<io::Error> for SendError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::TimedOut { Self::Slow } else { Self::Gone }
    }
}

/// How the client recognizes the end of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyFraming {
    /// There is no body.
    None,
    Length,
    Chunked,
    /// At the end of the connection.
    UntilClose,
}

/// A piece of a body; `None` is its end.
type Next = Option<Result<Frame<Bytes>, HopBodyError>>;

pub(super) struct Writer<'s> {
    pub(super) stream: &'s Stream,
    context: &'s outbound::Context,
    queue: WriteQueue,
}

impl<'s> Writer<'s> {
    pub(super) fn new(stream: &'s Stream, context: &'s outbound::Context) -> Self {
        Self { stream, context, queue: WriteQueue::default() }
    }

    pub(super) async fn send_raw(&mut self, bytes: Bytes) -> io::Result<()> {
        self.queue.push(bytes);
        self.flush().await
    }

    pub(super) async fn send_interim(&mut self, interim: &InterimResponse) -> io::Result<()> {
        let mut head = status_line(interim.status, None);
        put_headers(&mut head, &interim.headers);
        head.extend_from_slice(CRLF);
        self.queue.push(head.freeze());
        self.flush().await
    }

    /// Sends a response that switches to `protocol` or, after CONNECT, to any protocol. No HTTP/1 follows it.
    pub(super) async fn send_switch(&mut self, response: &ClientHead, protocol: &[u8]) -> io::Result<()> {
        let mut head = status_line(response.status, response.reason.as_ref());
        put_headers(&mut head, &response.headers);
        if response.status == StatusCode::SWITCHING_PROTOCOLS {
            put_header(&mut head, b"connection", b"upgrade");
            put_header(&mut head, b"upgrade", protocol);
        }
        head.extend_from_slice(CRLF);
        self.queue.push(head.freeze());
        self.flush().await
    }

    pub(super) async fn send(
        &mut self,
        response: ClientResponse,
        response_options: ResponseOptions,
        reader: &Reader,
        drain_hold: &DrainHold,
    ) -> Result<AfterResponse, SendError> {
        let framing = body_framing(&response, response_options);
        let keeps_alive = response_options.keeps_alive && framing != BodyFraming::UntilClose;
        let after = if keeps_alive {
            AfterResponse::Request
        } else if framing == BodyFraming::UntilClose {
            AfterResponse::End
        } else {
            AfterResponse::Close
        };
        let mut head = encode_head(&response, framing, response_options.version, keeps_alive);
        let mut body = response.into_body();

        // Available body data is sent together with the head.
        let mut next = if framing == BodyFraming::None { None } else { poll_ready_frame(Pin::new(&mut body)) };
        let is_whole = match &mut next {
            // Short data goes into the same piece, since one piece is cheaper to write than two.
            Some(Some(Ok(frame))) if framing == BodyFraming::Length => match frame.data_mut() {
                Some(data) if data.len() <= MAX_COPIED_BODY => {
                    head.extend_from_slice(&std::mem::take(data));
                    body.is_end_stream()
                }
                _ => false,
            },
            Some(None) => framing == BodyFraming::Length,
            _ => framing == BodyFraming::None,
        };

        if !is_whole {
            self.queue.push(head.freeze());
            out_of_line(|| self.send_body(Pin::new(&mut body), next, framing, reader, drain_hold)).await?;
        } else if !self.write_at_once(&mut head)? {
            self.queue.push(head.freeze());
            out_of_line(|| self.flush_until(if framing == BodyFraming::None { None } else { body.deadline() })).await?;
        }
        Ok(after)
    }

    /// Writes without waiting. Returns whether the socket has taken all of `bytes`, as it usually does. Otherwise `bytes`
    /// keeps the rest.
    fn write_at_once(&self, bytes: &mut BytesMut) -> io::Result<bool> {
        if self.stream.plain().is_some()
            && let Poll::Ready(written) =
                self.stream.poll_write(&mut Context::from_waker(Waker::noop()), &[IoSlice::new(bytes)])
        {
            bytes.advance(written?);
        }
        Ok(bytes.is_empty())
    }

    /// Sends the queued head, and the body from the piece `next` on.
    async fn send_body(
        &mut self,
        mut body: Pin<&mut ResponseBody>,
        mut next: Option<Next>,
        framing: BodyFraming,
        reader: &Reader,
        drain_hold: &DrainHold,
    ) -> Result<(), SendError> {
        if framing == BodyFraming::UntilClose {
            self.stream.set_incomplete(true);
        }
        let _streaming = (framing != BodyFraming::Length).then(|| drain_hold.streaming());
        let deadline = body.deadline();

        loop {
            let frame = if let Some(frame) = next.take() {
                frame
            } else {
                self.flush_until(deadline).await?;
                self.next_frame(body.as_mut(), reader).await?
            };
            let is_last = self.queue_frame(frame, framing);
            if matches!(is_last, Ok(false)) && !(framing == BodyFraming::Length && body.is_end_stream()) {
                // More available data is sent together with it.
                next = if self.queue.len() < WRITE_THRESHOLD { poll_ready_frame(body.as_mut()) } else { None };
                continue;
            }
            self.flush_until(deadline).await?;
            if framing == BodyFraming::UntilClose {
                self.stream.set_incomplete(is_last.is_err());
            }
            return is_last.map(drop);
        }
    }

    /// Waits for more of a body, or until the client disconnects.
    async fn next_frame(&self, mut body: Pin<&mut ResponseBody>, reader: &Reader) -> Result<Next, SendError> {
        tokio::select! {
            biased;
            frame = poll_fn(|cx| body.as_mut().poll_frame(cx)) => Ok(frame),
            () = reader.client_closed() => Err(SendError::Gone),
        }
    }

    /// Queues a piece of the body in the given framing. Returns whether this was the end of the body.
    fn queue_frame(&mut self, frame: Next, framing: BodyFraming) -> Result<bool, SendError> {
        let is_chunked = framing == BodyFraming::Chunked;
        let Some(frame) = frame else {
            if is_chunked {
                self.queue.push(Bytes::from_static(b"0\r\n\r\n"));
            }
            return Ok(true);
        };
        match frame.map_err(|_| SendError::Broken)?.into_data() {
            Ok(data) if data.is_empty() => Ok(false),
            Ok(data) if is_chunked => {
                let size = Bytes::from(format!("{:x}\r\n", data.len()));
                for piece in [size, data, Bytes::from_static(CRLF)] {
                    self.queue.push(piece);
                }
                Ok(false)
            }
            Ok(data) => {
                self.queue.push(data);
                Ok(false)
            }
            Err(frame) => {
                if is_chunked {
                    let mut end = BytesMut::from("0\r\n");
                    for (name, value) in frame.trailers_ref().into_iter().flatten() {
                        put_header(&mut end, name.as_ref(), value.as_bytes());
                    }
                    end.put_slice(CRLF);
                    self.queue.push(end.freeze());
                }
                Ok(true)
            }
        }
    }

    /// Writes all queued data.
    ///
    /// # Errors
    /// If the connection fails, or the client reads nothing for too long.
    async fn flush(&mut self) -> io::Result<()> {
        // Usually the socket accepts everything at once, and no timer is needed.
        while self.poll_flush(&mut Context::from_waker(Waker::noop()))?.is_pending() {
            let send_timeout = self.context.send_timeout();
            let progress = poll_fn(|cx| self.poll_flush_some(cx));
            send_timeout.wait(progress).await.ok_or(io::ErrorKind::TimedOut)??;
        }
        Ok(())
    }

    /// As [`Self::flush`], with the deadline for the whole response.
    async fn flush_until(&mut self, deadline: Option<Instant>) -> Result<(), SendError> {
        match deadline {
            None => Ok(self.flush().await?),
            Some(deadline) => tokio::time::timeout_at(deadline, self.flush())
                .await
                .map_err(|_| SendError::Broken)?
                .map_err(Into::into),
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        loop {
            let is_all_written = self.queue.is_empty();
            match self.poll_flush_some(cx) {
                Poll::Ready(Ok(())) if is_all_written => return Ok(Poll::Ready(())),
                Poll::Ready(result) => result?,
                Poll::Pending => return Ok(Poll::Pending),
            }
        }
    }

    /// Writes some of the queued data. If nothing is queued, flushes what was written before.
    fn poll_flush_some(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.queue.is_empty() {
            return self.stream.poll_flush(cx);
        }
        self.queue.poll_write(cx, self.stream).map_ok(drop)
    }
}

/// The next piece of a body, if it is available.
fn poll_ready_frame(mut body: Pin<&mut ResponseBody>) -> Option<Next> {
    poll_fn(|cx| body.as_mut().poll_frame(cx)).now_or_never()
}

fn body_framing(response: &ClientResponse, response_options: ResponseOptions) -> BodyFraming {
    let has_none = [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&response.head.status);
    if response_options.is_head || has_none {
        BodyFraming::None
    } else if response.body.size_hint().exact().is_some() {
        BodyFraming::Length
    } else if response_options.version == Version::HTTP_11 {
        BodyFraming::Chunked
    } else {
        BodyFraming::UntilClose
    }
}

fn encode_head(response: &ClientResponse, framing: BodyFraming, version: Version, keeps_alive: bool) -> BytesMut {
    let ClientResponse { head: ClientHead { status, reason, headers, content_length }, body } = response;
    let mut head = status_line(*status, reason.as_ref());
    put_headers(&mut head, headers);

    let length = match framing {
        BodyFraming::Length => body.size_hint().exact(),
        // A response to HEAD declares the length of the omitted body. A 204 response has none to declare (RFC 9110,
        // section 8.6).
        BodyFraming::None if *status != StatusCode::NO_CONTENT => *content_length,
        _ => None,
    };
    if let Some(length) = length {
        put_header(&mut head, b"content-length", itoa::Buffer::new().format(length).as_bytes());
    }
    if framing == BodyFraming::Chunked {
        head.extend_from_slice(b"transfer-encoding: chunked\r\n");
    }

    if !headers.contains(Known::Date) {
        head.extend_from_slice(b"date: ");
        write_date(&mut head);
        head.extend_from_slice(CRLF);
    }

    match (keeps_alive, version) {
        (false, _) => head.extend_from_slice(b"connection: close\r\n"),
        (true, Version::HTTP_10) => head.extend_from_slice(b"connection: keep-alive\r\n"),
        (true, _) => {}
    }
    if *status == StatusCode::UPGRADE_REQUIRED && headers.contains(Known::Upgrade) {
        head.extend_from_slice(b"connection: upgrade\r\n");
    }
    head.extend_from_slice(CRLF);
    head
}

fn status_line(status: StatusCode, reason: Option<&ReasonPhrase>) -> BytesMut {
    let usual = status.canonical_reason().unwrap_or_default();

    let mut head = BytesMut::with_capacity(512);
    head.extend_from_slice(b"HTTP/1.1 ");
    head.extend_from_slice(status.as_str().as_bytes());
    head.put_u8(b' ');
    head.extend_from_slice(reason.map_or(usual.as_bytes(), ReasonPhrase::as_bytes));
    head.extend_from_slice(CRLF);
    head
}

fn put_headers(head: &mut BytesMut, headers: &HeaderList) {
    for field in headers.iter() {
        head.extend_from_slice(field.line());
    }
}

thread_local! {
    /// Formatted once a second: the second, and its text.
    static CURRENT_DATE: RefCell<(i64, String)> = const { RefCell::new((i64::MIN, String::new())) };
}

/// Appends the current date in the format of HTTP (RFC 9110, section 5.6.7).
fn write_date(head: &mut BytesMut) {
    let now = Timestamp::now();
    CURRENT_DATE.with_borrow_mut(|(second, text)| {
        if *second != now.as_second() {
            *second = now.as_second();
            *text = DateTimePrinter::new().timestamp_to_rfc9110_string(&now).unwrap_or_default();
        }
        head.extend_from_slice(text.as_bytes());
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_is_an_imf_fixdate() {
        let mut head = BytesMut::new();
        write_date(&mut head);
        let text = std::str::from_utf8(&head).unwrap();
        assert_eq!((text.len(), &text[3..5], &text[25..]), ("Sun, 06 Nov 1994 08:49:37 GMT".len(), ", ", " GMT"));
    }
}
