//! HTTP/1.1 requests and responses: the result must not depend on how the input is split into reads.

use std::iter::once;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use starling_config::Limits;
use starling_http::headers;
use starling_http::http1::{HeadScan, Payload, Piece, ResponseHead};

use crate::target::{Target, small_reads};

pub(crate) const TARGET: Target =
    Target { name: "http1", seeds, max_memory: 4 << 20, max_messages: 1, start: || Box::new(check) };

/// Maximum number of pipelined requests that are read from one input.
const MAX_REQUESTS: usize = 8;

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let messages: &[&[u8]] = &[
        b"GET /a?b=c HTTP/1.1\r\nHost: a:80\r\nCookie: a\r\nCookie: b\r\n\r\n\r\nHEAD / HTTP/1.1\r\nHost:\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\nhiGET / HTTP/1.0\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nhi\r\n0\r\nSum: 1\r\nHost: b\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\nGET / HTTP/1.0\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"GET http://[::1]:80?q={\"a\"}#b HTTP/1.1\r\nHost: a\r\nConnection: close, b\r\nB: 1\r\nTE: trailers\r\n\r\n",
        b"GET /caf\xe9 HTTP/1.0\r\nConnection: keep-alive, a\r\nStarling-Source: a\r\n\r\nOPTIONS * HTTP/1.0\r\n\r\n",
        b"OPTIONS https://a HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
        b"CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\n\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2, 2\r\nA: 1\r\nA: 2\r\n\r\nhi",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2 ;a\r\nhi\r\n0\r\nGrpc-Status: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\nContent-Length: 1\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\nContent-Length: 1\r\n\r\nab",
        b"HTTP/1.0  404 \r\nA : 1\r\n 2\r\nConnection: keep-alive, b\r\nB: 1\r\n\r\nuntil the end",
        b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\nConnection: close\r\n\r\n",
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
    ];
    messages.iter().map(|message| message.to_vec()).collect()
}

fn check(input: &[u8]) -> bool {
    // The size limits apply to buffered bytes, so a longer input may pass if it arrives in one read.
    let is_within_limits = input.len() <= headers::MAX_HEADER_BYTES;

    let requests = Reader::new(once(input)).requests();
    let split = Reader::new(small_reads(input)).requests();
    assert!(requests == split || !is_within_limits, "{requests:?} differs from {split:?}");

    let mut is_accepted = !requests.is_empty();
    for method in [Method::GET, Method::HEAD] {
        let response = Reader::new(once(input)).response(&method);
        let split = Reader::new(small_reads(input)).response(&method);
        assert!(response == split || !is_within_limits, "{response:?} differs from {split:?}");

        is_accepted |= response.is_some();
    }

    is_accepted
}

#[derive(Debug, PartialEq)]
pub(crate) struct ParsedRequest {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) raw_target: Option<Bytes>,
    pub(crate) headers: HeaderMap,
    pub(crate) framing: Payload,
    pub(crate) keeps_alive: bool,
    pub(crate) content: Content,
}

#[derive(Debug, PartialEq)]
pub(crate) struct ParsedResponse {
    pub(crate) status: StatusCode,
    /// Only the headers that are forwarded.
    pub(crate) headers: HeaderMap,
    pub(crate) content_length: Option<u64>,
    pub(crate) keeps_alive: bool,
    pub(crate) content: Content,
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Content {
    pub(crate) body: Bytes,
    pub(crate) trailers: HeaderMap,
}

/// Reads messages with the parsers of Starling. The connection ends after the last read.
pub(crate) struct Reader<I> {
    reads: I,
    buffer: BytesMut,
}

impl<'a, I: Iterator<Item = &'a [u8]>> Reader<I> {
    pub(crate) fn new(reads: I) -> Self {
        Self { reads, buffer: BytesMut::new() }
    }

    /// The complete requests before the first error.
    pub(crate) fn requests(mut self) -> Vec<ParsedRequest> {
        let mut requests = Vec::new();

        while let Some(request) = self.request() {
            let is_last = !request.keeps_alive || request.method == Method::CONNECT;
            requests.push(request);
            if is_last || requests.len() == MAX_REQUESTS {
                break;
            }
        }

        requests
    }

    fn request(&mut self) -> Option<ParsedRequest> {
        let limits = Limits::default();
        let mut scan = HeadScan::default();
        let head = loop {
            match scan.take(&mut self.buffer, &limits).ok()? {
                Some(head) => break head,
                None => self.fill()?,
            }
        };

        Some(ParsedRequest {
            method: head.request.method,
            uri: head.request.uri,
            raw_target: head.request.raw_target,
            headers: headers::to_map(head.request.headers.iter(), 0),
            framing: head.payload,
            keeps_alive: !head.request.is_last,
            content: self.content(head.payload)?,
        })
    }

    /// The final response to a request with this method, if it is valid and complete.
    pub(crate) fn response(mut self, method: &Method) -> Option<ParsedResponse> {
        let head = loop {
            match ResponseHead::take(&mut self.buffer, method == Method::HEAD).ok()? {
                Some(head) if head.has_unsupported_coding => return None,
                Some(head) if head.status.is_informational() && head.status != StatusCode::SWITCHING_PROTOCOLS => {}
                Some(head) => break head,
                None => self.fill()?,
            }
        };

        let mut headers = HeaderMap::new();
        for (name, value) in head.lines() {
            let name = HeaderName::from_lowercase(name).expect("a token in lower case");
            // Unfolding may leave white space, which is not part of a value.
            headers.append(name, HeaderValue::from_bytes(value.trim_ascii()).expect("a valid value"));
        }

        Some(ParsedResponse {
            status: head.status,
            headers,
            content_length: head.content_length,
            keeps_alive: head.keeps_alive,
            content: self.content(head.payload)?,
        })
    }

    fn content(&mut self, mut payload: Payload) -> Option<Content> {
        let mut body = BytesMut::new();
        let mut trailers = HeaderMap::new();

        while !payload.is_done(&mut self.buffer) {
            match payload.take(&mut self.buffer).ok()? {
                Some(Piece::Data(data)) => {
                    assert!(!data.is_empty(), "an empty chunk would end the forwarded body");
                    body.extend_from_slice(&data);
                }
                Some(Piece::Trailers(fields)) => trailers = headers::trailers_from_wire(fields.headers).ok()?,
                Some(Piece::End) => break,
                None => self.fill().or_else(|| payload.on_close().ok())?,
            }
        }

        Some(Content { body: body.freeze(), trailers })
    }

    fn fill(&mut self) -> Option<()> {
        self.buffer.extend_from_slice(self.reads.next()?);
        Some(())
    }
}
