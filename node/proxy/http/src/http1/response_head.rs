use std::mem::MaybeUninit;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use starling_proto::header_list::split_list;

use crate::headers::{self, MAX_RESPONSE_HEADERS};
use crate::http1::{InvalidFraming, Payload, ReasonPhrase, decimal, range_in};

/// A response that is not valid HTTP/1.1 or exceeds a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResponse {
    /// The head is malformed.
    #[error("its response is not HTTP/1.1: {0}")]
    Head(httparse::Error),
    /// The head exceeds this size, in bytes.
    #[error("the head of its response exceeds {0} bytes")]
    HeadTooLarge(usize),
    /// The application switched to another protocol without a request to do so.
    #[error("it switched protocols without a request to do so")]
    UnexpectedSwitch,
    /// `Content-Length` has different values, or is not a number.
    #[error("the Content-Length of its response is ambiguous or not a number")]
    ContentLength,
    /// The body has a transfer coding other than `chunked`, such as `gzip`.
    #[error("its response has a Transfer-Encoding other than chunked; use Content-Encoding for compression")]
    TransferCoding,
    /// The connection ended within the head.
    #[error("its response was cut off")]
    Truncated,
    /// The body is malformed.
    #[error("its response: {0}")]
    Body(#[from] InvalidFraming),
}

/// Number of headers that is parsed without allocation. A response with more is parsed again, with space for
/// [`MAX_RESPONSE_HEADERS`].
const INLINE_HEADERS: usize = 100;

/// Head of a response, ready to be forwarded.
#[derive(Debug)]
pub struct ResponseHead {
    /// The status code.
    pub status: StatusCode,
    /// Declared length. For a response to `HEAD`, the length of the body that `GET` would return.
    pub content_length: Option<u64>,
    block: Bytes,
    fields: Vec<Field>,
    has_usual_reason: bool,
    /// Framing of the body.
    pub payload: Payload,
    /// Whether the connection can be reused after this response.
    pub keeps_alive: bool,
    /// The body has a transfer coding that [`Payload`] does not remove, such as `gzip`.
    pub has_unsupported_coding: bool,
}

/// Position of a header in `block`.
#[derive(Debug)]
struct Field {
    name: Range<usize>,
    value: Range<usize>,
}

impl ResponseHead {
    /// End-to-end headers with lower-case names, without `Content-Length`. Status 426 keeps its `Upgrade`.
    pub fn lines(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.fields.iter().map(|field| (&self.block[field.name.clone()], &self.block[field.value.clone()]))
    }

    /// The reason phrase, unless it is the usual one of the status.
    pub fn custom_reason(&self) -> Option<ReasonPhrase> {
        if self.has_usual_reason {
            return None;
        }

        // Read the phrase from the status line, because httparse does not return one with bytes outside ASCII.
        let line = self.block.trim_ascii_start().split(|byte| *byte == b'\n').next()?;
        let from_status = line.get("HTTP/1.1".len()..)?.trim_ascii_start();
        let reason = from_status.get("200".len()..)?.trim_ascii();
        ReasonPhrase::new(self.block.slice_ref(reason))
    }

    /// Parses the next head, final or interim (1xx), and removes it from `read`. Returns `None` if it is incomplete.
    pub fn take(read: &mut BytesMut, to_head_request: bool) -> Result<Option<Self>, InvalidResponse> {
        match parse_head(read, to_head_request)? {
            None if read.len() > headers::MAX_HEADER_BYTES => Err(HEAD_TOO_LARGE),
            taken => Ok(taken),
        }
    }
}

const HEAD_TOO_LARGE: InvalidResponse = InvalidResponse::HeadTooLarge(headers::MAX_HEADER_BYTES);

/// A parsed head. Headers are ranges of the input.
struct Parsed {
    len: usize,
    status: StatusCode,
    has_usual_reason: bool,
    framing: Framing,
    fields: Vec<Field>,
    /// Values may contain line breaks.
    is_folded: bool,
}

fn parse_head(read: &mut BytesMut, to_head_request: bool) -> Result<Option<ResponseHead>, InvalidResponse> {
    let mut buffer = [const { MaybeUninit::uninit() }; INLINE_HEADERS];
    let parsed = match parse(read, &httparse::ParserConfig::default(), &mut buffer) {
        Err(InvalidResponse::Head(_)) => parse_leniently(read)?,
        parsed => parsed?,
    };
    let Some(Parsed { len, status, has_usual_reason, mut framing, mut fields, is_folded }) = parsed else {
        return Ok(None);
    };

    let payload = framing.payload(status, to_head_request);
    let has_unsupported_coding = framing.has_unsupported_coding && payload != Payload::Done;
    let Framing { length, keeps_alive, must_close, connection_specific, .. } = framing;

    let mut block = read.split_to(len);
    for field in &fields {
        block[field.name.clone()].make_ascii_lowercase();
        if is_folded {
            unfold(&mut block[field.value.clone()]);
        }
    }
    if !connection_specific.is_empty() {
        fields.retain(|field| !connection_specific.iter().any(|name| block[field.name.clone()] == name[..]));
    }

    let keeps_alive = keeps_alive && !must_close && payload != Payload::UntilClose;
    Ok(Some(ResponseHead {
        status,
        content_length: length,
        block: block.freeze(),
        fields,
        has_usual_reason,
        payload,
        keeps_alive,
        has_unsupported_coding,
    }))
}

/// Parses malformed heads that a proxy has to accept and to correct: a space before the colon (RFC 9112, section 5.1),
/// a value of several lines (section 5.2) and several spaces in the status line (section 4). Also accepts up to
/// [`MAX_RESPONSE_HEADERS`] headers.
#[cold]
fn parse_leniently(read: &[u8]) -> Result<Option<Parsed>, InvalidResponse> {
    let mut config = httparse::ParserConfig::default();
    config
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_multiple_spaces_in_response_status_delimiters(true);
    let mut buffer = vec![MaybeUninit::uninit(); MAX_RESPONSE_HEADERS];
    Ok(parse(read, &config, &mut buffer)?.map(|parsed| Parsed { is_folded: true, ..parsed }))
}

/// Replaces line breaks in a value with spaces.
fn unfold(value: &mut [u8]) {
    for byte in value.iter_mut().filter(|byte| matches!(byte, b'\r' | b'\n')) {
        *byte = b' ';
    }
}

fn parse<'r>(
    read: &'r [u8],
    config: &httparse::ParserConfig,
    buffer: &mut [MaybeUninit<httparse::Header<'r>>],
) -> Result<Option<Parsed>, InvalidResponse> {
    let mut parsed = httparse::Response::new(&mut []);
    let parse = config.parse_response_with_uninit_headers(&mut parsed, read, buffer);
    let httparse::Status::Complete(len) = parse.map_err(InvalidResponse::Head)? else { return Ok(None) };
    let code = parsed.code.and_then(|code| StatusCode::from_u16(code).ok());
    let status = code.ok_or(InvalidResponse::Head(httparse::Error::Status))?;
    let has_usual_reason =
        status.canonical_reason().is_some_and(|usual| parsed.reason.map(str::trim_ascii) == Some(usual));

    let mut framing = Framing::new(parsed.version == Some(1));
    let mut fields = Vec::with_capacity(parsed.headers.len());
    let mut size = 0;
    for header in parsed.headers.iter() {
        let is_required_upgrade = status == StatusCode::UPGRADE_REQUIRED && header.name.eq_ignore_ascii_case("upgrade");
        if framing.take(header)? || is_required_upgrade {
            size += header.name.len() + header.value.len() + 4;
            fields.push(Field { name: range_in(header.name.as_bytes(), read), value: range_in(header.value, read) });
        }
    }
    if size > headers::MAX_HEADER_BYTES {
        return Err(HEAD_TOO_LARGE);
    }
    Ok(Some(Parsed { len, status, has_usual_reason, framing, fields, is_folded: false }))
}

/// Headers of a response that describe its body and its connection.
struct Framing {
    length: Option<u64>,
    /// Whether the last transfer coding is `chunked`; `None` if there is no transfer coding.
    chunked: Option<bool>,
    has_unsupported_coding: bool,
    keeps_alive: bool,
    /// Overrides `keeps_alive`, in whichever order the headers come.
    must_close: bool,
    /// Further hop-by-hop headers that `Connection` names, in lower case.
    connection_specific: Vec<Vec<u8>>,
}

impl Framing {
    fn new(is_http11: bool) -> Self {
        Self {
            length: None,
            chunked: None,
            has_unsupported_coding: false,
            keeps_alive: is_http11,
            must_close: false,
            connection_specific: Vec::new(),
        }
    }

    /// Reads a header. Returns whether it is forwarded.
    fn take(&mut self, header: &httparse::Header<'_>) -> Result<bool, InvalidResponse> {
        let name = header.name.as_bytes();
        let is = |other: &str| header.name.eq_ignore_ascii_case(other);
        match name.first().map(u8::to_ascii_lowercase) {
            Some(b'c') if is("content-length") => {
                let length = length(header.value).ok_or(InvalidResponse::ContentLength)?;
                if self.length.is_some_and(|previous| previous != length) {
                    return Err(InvalidResponse::ContentLength);
                }
                self.length = Some(length);
                Ok(false)
            }
            Some(b'c') if is("connection") => {
                self.on_connection(header.value);
                Ok(false)
            }
            Some(b't') if is("transfer-encoding") => {
                self.on_transfer_encoding(header.value);
                Ok(false)
            }
            Some(b'k' | b'p' | b't' | b'u') => Ok(!headers::is_hop_by_hop(name)),
            _ => Ok(true),
        }
    }

    fn on_transfer_encoding(&mut self, value: &[u8]) {
        for coding in split_list(value) {
            // Older servers send `identity` for no coding (RFC 2616, section 3.6).
            if self.chunked.is_none() && (coding.is_empty() || coding.eq_ignore_ascii_case(b"identity")) {
                continue;
            }

            let is_chunked = coding.eq_ignore_ascii_case(b"chunked");
            self.chunked = Some(is_chunked);
            self.has_unsupported_coding |= !is_chunked;
        }
    }

    fn on_connection(&mut self, value: &[u8]) {
        for option in split_list(value) {
            if option.eq_ignore_ascii_case(b"close") {
                self.must_close = true;
            } else if option.eq_ignore_ascii_case(b"keep-alive") {
                self.keeps_alive = true;
            } else if !option.is_empty() && !headers::is_hop_by_hop(option) {
                self.connection_specific.push(option.to_ascii_lowercase());
            }
        }
    }

    /// Framing of the body (RFC 9112, section 6.3).
    fn payload(&mut self, status: StatusCode, to_head_request: bool) -> Payload {
        let has_no_body = matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        if to_head_request || has_no_body || status.is_informational() {
            return Payload::Done;
        }
        match self.chunked {
            Some(is_chunked) => {
                // A `Content-Length` beside a transfer coding is ignored. It may be an attempt at response smuggling:
                // the connection is not reused.
                if self.length.take().is_some() {
                    self.must_close = true;
                }
                if is_chunked { Payload::chunked() } else { Payload::UntilClose }
            }
            None => self.length.map_or(Payload::UntilClose, Payload::with_length),
        }
    }
}

/// Parses a length, or a list that repeats the same length (RFC 9112, section 6.3).
fn length(value: &[u8]) -> Option<u64> {
    let mut members = split_list(value).map(decimal);
    let first = members.next()??;
    members.all(|other| other == Some(first)).then_some(first)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn take(text: &str) -> Result<ResponseHead, InvalidResponse> {
        ResponseHead::take(&mut BytesMut::from(text), false).map(|head| head.expect("it is complete"))
    }

    fn of(fields: &str) -> Result<ResponseHead, InvalidResponse> {
        take(&format!("HTTP/1.1 200 OK\r\n{fields}\r\n"))
    }

    fn lines(head: &ResponseHead) -> Vec<String> {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        head.lines().map(|(name, value)| format!("{}={}", text(name), text(value))).collect()
    }

    #[test]
    fn close_overrides_keep_alive() {
        for options in ["close, keep-alive", "keep-alive, close", "close\r\nConnection: keep-alive"] {
            let head = of(&format!("Content-Length: 0\r\nConnection: {options}\r\n")).unwrap();
            assert!(!head.keeps_alive, "{options}");
        }
    }

    #[test]
    fn names_are_lower_case_and_hop_by_hop_headers_are_dropped() {
        let head = of(
            "Server: x\r\nConnection: keep-alive, X-Private\r\nx-private: 1\r\nKeep-Alive: 5\r\nUpgrade: h2c\r\nSet-Cookie: a\r\n\
             set-cookie: b\r\nX-Empty:\r\nContent-Length: 3\r\nProxy-Connection: x\r\nTe: x\r\n",
        );
        assert_eq!(lines(&head.unwrap()), ["server=x", "set-cookie=a", "set-cookie=b", "x-empty="]);
    }

    #[test]
    fn obsolete_syntax_is_corrected() {
        let head = of("Server : x\r\nX-Long: a\r\n  b\r\n\tc\r\nX-Tab\t: d\r\n").unwrap();
        assert_eq!(lines(&head), ["server=x", "x-long=a    b  \tc", "x-tab=d"]);
        assert_eq!(take("HTTP/1.1  404  Not Found\r\n\r\n").unwrap().status, StatusCode::NOT_FOUND);
        for bad in [" x: y\r\n", "x y: z\r\n", "x\r\n", ": y\r\n", "x: a\0b\r\n"] {
            assert!(matches!(of(bad), Err(InvalidResponse::Head(_))), "{bad:?}");
        }
    }

    #[test]
    fn framing_follows_rfc_9112() {
        let length = Payload::with_length;
        let table = [
            ("Content-Length: 3\r\n", Ok((length(3), true))),
            ("Content-Length: 3\r\nContent-Length: 3\r\n", Ok((length(3), true))),
            ("Content-Length: 3\r\nConnection: close\r\n", Ok((length(3), false))),
            ("Content-Length: 3\r\nContent-Length: 4\r\n", Err(InvalidResponse::ContentLength)),
            ("Content-Length: 3, 3\r\n", Ok((length(3), true))),
            ("Content-Length: 3, 4\r\n", Err(InvalidResponse::ContentLength)),
            ("Content-Length: 3,\r\n", Err(InvalidResponse::ContentLength)),
            ("Transfer-Encoding: identity\r\nContent-Length: 3\r\n", Ok((length(3), true))),
            ("Transfer-Encoding : chunked\r\n", Ok((Payload::chunked(), true))),
            ("Transfer-Encoding:\r\n chunked\r\n", Ok((Payload::chunked(), true))),
            ("Content-Length: +3\r\n", Err(InvalidResponse::ContentLength)),
            ("Content-Length: \r\n", Err(InvalidResponse::ContentLength)),
            ("Content-Length: 99999999999999999999\r\n", Err(InvalidResponse::ContentLength)),
            ("Transfer-Encoding: chunked\r\n", Ok((Payload::chunked(), true))),
            ("Transfer-Encoding: gzip, Chunked\r\n", Ok((Payload::chunked(), true))),
            ("Transfer-Encoding: chunked\r\nContent-Length: 3\r\n", Ok((Payload::chunked(), false))),
            ("Transfer-Encoding: chunked, gzip\r\n", Ok((Payload::UntilClose, false))),
            ("", Ok((Payload::UntilClose, false))),
        ];
        for (fields, expected) in table {
            assert_eq!(of(fields).map(|head| (head.payload, head.keeps_alive)), expected, "{fields:?}");
        }
    }

    #[test]
    fn responses_without_body_ignore_content_length() {
        for status in ["204 No Content", "304 Not Modified"] {
            let head = take(&format!("HTTP/1.1 {status}\r\nContent-Length: 5\r\n\r\n")).unwrap();
            assert_eq!((head.payload, head.content_length, head.keeps_alive), (Payload::Done, Some(5), true));
        }
        let mut read = BytesMut::from("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n");
        let head = ResponseHead::take(&mut read, true).unwrap().unwrap();
        assert_eq!((head.payload, head.content_length, head.keeps_alive), (Payload::Done, Some(5), true));
    }

    #[test]
    fn http10_connection_is_reused_only_with_keep_alive() {
        let keeps =
            |fields| take(&format!("HTTP/1.0 200 OK\r\nContent-Length: 0\r\n{fields}\r\n")).unwrap().keeps_alive;
        assert!(!keeps("") && keeps("Connection: keep-alive\r\n"));
    }

    #[test]
    fn interim_response_is_followed_by_another_head() {
        let mut read = BytesMut::from("HTTP/1.1 103 Early Hints\r\nlink: x\r\n\r\nHTTP/1.1 201 Created\r\n\r\n");
        let interim = ResponseHead::take(&mut read, false).unwrap().unwrap();
        assert_eq!(
            (interim.status.as_u16(), interim.payload, lines(&interim)),
            (103, Payload::Done, vec!["link=x".to_owned()])
        );
        assert_eq!(ResponseHead::take(&mut read, false).unwrap().unwrap().status, StatusCode::CREATED);
    }

    #[test]
    fn head_above_a_limit_is_rejected() {
        let long = "x".repeat(headers::MAX_HEADER_BYTES);
        assert_eq!(of(&format!("a: {long}\r\n")).unwrap_err(), HEAD_TOO_LARGE);
        let mut unfinished = BytesMut::from(&format!("HTTP/1.1 200 OK\r\na: {long}")[..]);
        assert_eq!(ResponseHead::take(&mut unfinished, false).unwrap_err(), HEAD_TOO_LARGE);
        assert_eq!(of(&"a: b\r\n".repeat(MAX_RESPONSE_HEADERS)).unwrap().fields.len(), MAX_RESPONSE_HEADERS);
        let many = "a: b\r\n".repeat(MAX_RESPONSE_HEADERS + 1);
        assert_eq!(of(&many).unwrap_err(), InvalidResponse::Head(httparse::Error::TooManyHeaders));
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in "(HTTP/1.1 200 OK\r\n)?[ -~\r\n]{0,80}(\r\n\r\n)?") {
            let _ = ResponseHead::take(&mut BytesMut::from(&text[..]), false);
        }

        #[test]
        fn head_can_arrive_in_pieces(cut in 0_usize..60) {
            let text = "HTTP/1.1 200 OK\r\nServer: nginx\r\nContent-Length: 2\r\n\r\nok";
            let (first, rest) = text.split_at(cut.min(text.len()));
            let mut read = BytesMut::from(first);
            let head = ResponseHead::take(&mut read, false).unwrap().unwrap_or_else(|| {
                read.extend_from_slice(rest.as_bytes());
                ResponseHead::take(&mut read, false).unwrap().unwrap()
            });
            prop_assert_eq!(lines(&head), ["server=nginx"]);
        }
    }
}
