//! A strict parser for request heads. It rejects everything that two parsers could interpret differently, to prevent
//! request smuggling (RFC 9112, section 11.2).

use std::mem::MaybeUninit;

use bytes::{Buf, Bytes, BytesMut};
use http::uri::Authority;
use http::{Method, Uri, Version};
use memchr::{memchr, memchr3, memrchr};
use starling_config::{Limits, MAX_HEADER_FIELDS};
use starling_proto::{HeaderList, Known, Rejected};

use crate::RequestHead;
use crate::http1::{Payload, decimal, encode_target, range_in};

/// Head of a request, and the framing of its body.
#[derive(Debug)]
pub struct Head {
    /// Method, target, version and headers.
    pub request: RequestHead,
    /// Framing of the body.
    pub payload: Payload,
}

/// Maximum number of empty lines before a request. Some clients end a body with one (RFC 9112, section 2.2).
const MAX_EMPTY_LINES: usize = 2;

/// Parses a head that arrives in several reads.
#[derive(Debug, Default)]
pub struct HeadScan {
    /// Number of bytes that were scanned already.
    scanned: usize,
    empty_lines: usize,
}

impl HeadScan {
    /// Parses the head and removes it from `read`. Returns `None` if it is incomplete.
    pub fn take(&mut self, read: &mut BytesMut, limits: &Limits) -> Result<Option<Head>, Rejected> {
        while self.scanned == 0 && read.starts_with(b"\r\n") {
            if self.empty_lines == MAX_EMPTY_LINES {
                return Err(Rejected::BadHead);
            }
            self.empty_lines += 1;
            read.advance(2);
        }

        let end = self.find_end(read)?;
        if end.unwrap_or(read.len()) > limits.header_bytes {
            return Err(Rejected::HeadTooLarge);
        }
        let Some(end) = end else { return Ok(None) };
        *self = Self::default();
        parse(&read.split_to(end).freeze(), limits).map(Some)
    }

    /// Finds the end of the head. Rejects line endings other than CR LF.
    fn find_end(&mut self, read: &[u8]) -> Result<Option<usize>, Rejected> {
        while let Some(next) = memchr3(b'\r', b'\n', 0, &read[self.scanned..]) {
            let position = self.scanned + next;
            match read[position..] {
                // The next byte has not arrived yet.
                [b'\r'] => {
                    self.scanned = position;
                    return Ok(None);
                }
                [b'\r', b'\n', ..] => {
                    if position >= 2 && &read[position - 2..position] == b"\r\n" {
                        return Ok(Some(position + 2));
                    }
                    self.scanned = position + 2;
                }
                _ => return Err(Rejected::BareLineFeed),
            }
        }
        self.scanned = read.len();
        Ok(None)
    }
}

fn parse(block: &Bytes, limits: &Limits) -> Result<Head, Rejected> {
    let mut buffer = [const { MaybeUninit::<httparse::Header<'_>>::uninit() }; MAX_HEADER_FIELDS];
    let max_headers = limits.header_fields.min(MAX_HEADER_FIELDS);
    let mut parsed = httparse::Request::new(&mut []);
    match parsed.parse_with_uninit_headers(block, &mut buffer[..max_headers]) {
        Ok(httparse::Status::Complete(_)) => {}
        Err(httparse::Error::TooManyHeaders) => return Err(Rejected::HeadTooLarge),
        Err(httparse::Error::Version) => return Err(Rejected::BadVersion),
        Err(httparse::Error::Token) => return parse_latin1(block, limits),
        Ok(httparse::Status::Partial) | Err(_) => return Err(Rejected::BadHead),
    }

    let (Some(method), Some(path), Some(minor)) = (parsed.method, parsed.path, parsed.version) else {
        return Err(Rejected::BadHead);
    };
    let method = Method::from_bytes(method.as_bytes()).map_err(|_| Rejected::BadHead)?;
    let path = range_in(path.as_bytes(), block);
    let (uri, raw) = match parse_target(&method, block.slice(path.clone())) {
        // For the host itself, a request without a path asks for `*` (RFC 9112, section 3.2.4).
        Ok(uri)
            if method == Method::OPTIONS && uri.authority().is_some() && path_start(&block[path.clone()]).is_none() =>
        {
            (uri, Some(Bytes::from_static(b"*")))
        }
        Ok(uri) => (uri, None),
        Err(_) => parse_raw_target(&method, &block.slice(path)).map(|(uri, raw)| (uri, Some(raw)))?,
    };

    let mut headers = HeaderList::default();
    for field in parsed.headers.iter() {
        headers.try_append(field.name.as_bytes(), field.value).map_err(|_| Rejected::BadHead)?;
    }

    let is_http11 = minor == 1;
    check_host(&headers, is_http11)?;
    let payload = payload(&headers, is_http11)?;

    let has_option = |option| headers.has_member(Known::Connection, option);
    let is_last = has_option("close") || !(is_http11 || has_option("keep-alive"));
    let version = if is_http11 { Version::HTTP_11 } else { Version::HTTP_10 };
    let request = RequestHead {
        method,
        uri,
        version,
        headers,
        raw_target: raw,
        original_target: None,
        upgrade: None,
        is_last,
        is_external: false,
    };
    Ok(Head { request, payload })
}

/// Parses a head whose target is not UTF-8. Older clients send `/caf\xe9`.
#[cold]
fn parse_latin1(block: &Bytes, limits: &Limits) -> Result<Head, Rejected> {
    let line = &block[..memchr(b'\n', block).unwrap_or(block.len())];
    let (Some(start), Some(end)) = (memchr(b' ', line), memrchr(b' ', line)) else { return Err(Rejected::BadHead) };
    if start == end || std::str::from_utf8(&line[start..end]).is_ok() {
        return Err(Rejected::BadHead);
    }
    let encoded = [&block[..=start], &encode_target(&block[start + 1..end]), &block[end..]].concat();
    let mut head = parse(&encoded.into(), limits)?;
    let (_, raw) = parse_raw_target(&head.request.method, &block.slice(start + 1..end))?;
    head.request.raw_target = Some(raw);
    Ok(head)
}

/// Parses the target in one of the forms that the method allows (RFC 9112, section 3.2).
fn parse_target(method: &Method, bytes: Bytes) -> Result<Uri, Rejected> {
    let is_star = &bytes[..] == b"*";
    let is_path = bytes.starts_with(b"/");
    let uri = Uri::from_maybe_shared(bytes).map_err(|_| Rejected::BadTarget)?;
    if uri.authority().is_some_and(|authority| !is_host_and_port(authority)) {
        return Err(Rejected::BadTarget);
    }

    let is_authority = uri.scheme().is_none() && uri.authority().is_some();
    let is_absolute = uri.scheme().is_some_and(|scheme| ["http", "https"].contains(&scheme.as_str()));
    let is_allowed = if *method == Method::CONNECT {
        is_authority && uri.port().is_some()
    } else {
        is_path || is_absolute || (is_star && *method == Method::OPTIONS)
    };
    if is_allowed { Ok(uri) } else { Err(Rejected::BadTarget) }
}

/// Parses a target with characters that should be percent-encoded. The original is kept, to be forwarded unchanged.
#[cold]
fn parse_raw_target(method: &Method, bytes: &Bytes) -> Result<(Uri, Bytes), Rejected> {
    if *method == Method::CONNECT {
        return Err(Rejected::BadTarget);
    }

    let path = path_start(bytes).ok_or(Rejected::BadTarget)?;
    let uri = parse_target(method, [&bytes[..path], &encode_target(&bytes[path..])].concat().into())?;
    let end = bytes.iter().position(|byte| *byte == b'#').unwrap_or(bytes.len());
    let raw = &bytes[path..end];
    let raw = if raw.starts_with(b"/") { bytes.slice(path..end) } else { [b"/", raw].concat().into() };
    Ok((uri, raw))
}

/// Start of the path after an authority, or of the query if there is no path.
fn path_start(target: &[u8]) -> Option<usize> {
    if target.starts_with(b"/") {
        return Some(0);
    }
    let authority = memchr::memmem::find(target, b"://")? + 3;
    target[authority..].iter().position(|byte| matches!(byte, b'/' | b'?' | b'#')).map(|path| authority + path)
}

/// Whether there is no user information, and the port is a number. Programs read anything else in different ways.
fn is_host_and_port(authority: &Authority) -> bool {
    let text = authority.as_str().as_bytes();
    let digits = text.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let host = text[..text.len() - digits].strip_suffix(b":").unwrap_or(text);

    match host {
        [b'[', address @ .., b']'] => !address.contains(&b'@'),
        [b'[', ..] => false,
        name => !name.iter().any(|byte| matches!(byte, b':' | b'@')),
    }
}

/// A header that may occur only once.
enum Singleton<'h> {
    Missing,
    Value(&'h [u8]),
    Repeated,
}

impl<'h> Singleton<'h> {
    #[inline]
    fn of(headers: &'h HeaderList, name: Known) -> Self {
        let mut values = headers.get_all(name);
        match values.next() {
            None => Self::Missing,
            Some(_) if values.next().is_some() => Self::Repeated,
            Some(value) => Self::Value(value),
        }
    }
}

fn check_host(headers: &HeaderList, is_http11: bool) -> Result<(), Rejected> {
    let is_valid = match Singleton::of(headers, Known::Host) {
        Singleton::Missing => !is_http11,
        Singleton::Value(host) => {
            is_plain_host(host) || Authority::try_from(host).is_ok_and(|authority| is_host_and_port(&authority))
        }
        Singleton::Repeated => false,
    };
    if is_valid { Ok(()) } else { Err(Rejected::BadHost) }
}

/// Whether this is empty, or a DNS name or an IPv4 address with an optional port. That needs no parser.
fn is_plain_host(host: &[u8]) -> bool {
    let name_length =
        host.iter().take_while(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-')).count();
    match &host[name_length..] {
        [] => true,
        [b':', port @ ..] => name_length > 0 && port.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

/// Framing of the body (RFC 9112, section 6.3). Ambiguous framing is rejected.
fn payload(headers: &HeaderList, is_http11: bool) -> Result<Payload, Rejected> {
    match (Singleton::of(headers, Known::ContentLength), Singleton::of(headers, Known::TransferEncoding)) {
        (Singleton::Missing, Singleton::Missing) => Ok(Payload::Done),
        (Singleton::Value(length), Singleton::Missing) => parse_length(length).map(Payload::with_length),
        (Singleton::Value(_), _) => Err(Rejected::LengthAndCoding),
        (Singleton::Repeated, _) => Err(Rejected::RepeatedLength),
        // HTTP/1.0 has no transfer codings.
        (Singleton::Missing, Singleton::Value(coding)) if is_http11 && coding.eq_ignore_ascii_case(b"chunked") => {
            Ok(Payload::chunked())
        }
        (Singleton::Missing, _) => Err(Rejected::BadCoding),
    }
}

fn parse_length(value: &[u8]) -> Result<u64, Rejected> {
    if value.contains(&b',') {
        return Err(Rejected::RepeatedLength);
    }
    decimal(value).ok_or(Rejected::BadLength)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn take(text: &[u8]) -> Result<Option<Head>, Rejected> {
        HeadScan::default().take(&mut BytesMut::from(text), &Limits::default())
    }

    fn of(fields: &str) -> Result<Head, Rejected> {
        take(format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n").as_bytes()).map(|head| head.expect("it is complete"))
    }

    #[test]
    fn close_overrides_keep_alive() {
        let head = take(b"GET / HTTP/1.0\r\nConnection: keep-alive, close\r\n\r\n").unwrap().unwrap();
        assert!(head.request.is_last);
    }

    #[test]
    fn fragment_after_the_authority_leaves_the_root_path() {
        let head = take(b"GET http://a#\xe9 HTTP/1.0\r\n\r\n").unwrap().unwrap();
        assert_eq!(head.request.raw_target, Some("/".into()));
    }

    #[test]
    fn complete_head_is_parsed() {
        let text =
            "\r\nPUT /a?b=%20c HTTP/1.1\r\nHost: a.mesh:80\r\nX-One: 1\r\nx-one:\t2 \r\nContent-Length: 3\r\n\r\nabc";
        let mut read = BytesMut::from(text);
        let head = HeadScan::default().take(&mut read, &Limits::default()).unwrap().unwrap();
        assert_eq!((head.request.method.as_str(), head.request.uri.to_string()), ("PUT", "/a?b=%20c".to_owned()));
        let ones: Vec<_> = head.request.headers.get_all("x-one").collect();
        assert_eq!(ones, [b"1", b"2"]);
        assert_eq!((head.payload, head.request.is_last, &read[..]), (Payload::with_length(3), false, &b"abc"[..]));
    }

    #[test]
    fn ambiguous_headers_are_rejected() {
        let table = [
            ("Content-Length: 3\r\nContent-Length: 3\r\n", Rejected::RepeatedLength),
            ("Content-Length: 3\r\nContent-Length: 4\r\n", Rejected::RepeatedLength),
            ("Content-Length: 3, 3\r\n", Rejected::RepeatedLength),
            ("Content-Length: +3\r\n", Rejected::BadLength),
            ("Content-Length: 0x3\r\n", Rejected::BadLength),
            ("Content-Length: \r\n", Rejected::BadLength),
            ("Content-Length: 3 4\r\n", Rejected::BadLength),
            ("Content-Length: 99999999999999999999\r\n", Rejected::BadLength),
            ("Content-Length: 3\r\nTransfer-Encoding: chunked\r\n", Rejected::LengthAndCoding),
            ("Transfer-Encoding: chunked\r\nContent-Length: 3\r\n", Rejected::LengthAndCoding),
            ("Transfer-Encoding: gzip, chunked\r\n", Rejected::BadCoding),
            ("Transfer-Encoding: chunked, chunked\r\n", Rejected::BadCoding),
            ("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", Rejected::BadCoding),
            ("Transfer-Encoding: xchunked\r\n", Rejected::BadCoding),
            ("Transfer-Encoding: \"chunked\"\r\n", Rejected::BadCoding),
            ("Transfer-Encoding:\x0bchunked\r\n", Rejected::BadHead),
            ("Transfer-Encoding : chunked\r\n", Rejected::BadHead),
            ("X-A: 1\r\n folded: 2\r\n", Rejected::BadHead),
            ("X-A: 1\n", Rejected::BareLineFeed),
            ("X-A: 1\r2\r\n", Rejected::BareLineFeed),
            ("X-A: 1\0\r\n", Rejected::BareLineFeed),
            (": 1\r\n", Rejected::BadHead),
            ("X A: 1\r\n", Rejected::BadHead),
            ("Host: b\r\n", Rejected::BadHost),
        ];
        for (fields, error) in table {
            assert_eq!(of(fields).err(), Some(error), "{fields:?}");
        }
        assert_eq!(of("transfer-encoding: Chunked\r\n").unwrap().payload, Payload::chunked());
        assert_eq!(of("").unwrap().payload, Payload::Done);
    }

    #[test]
    fn malformed_request_line_is_rejected() {
        let table = [
            ("GET / HTTP/1.1\r\n\r\n", Some(Rejected::BadHost)),
            ("GET / HTTP/1.0\r\n\r\n", None),
            ("GET / HTTP/1.1\r\nHost: \r\n\r\n", None),
            ("GET / HTTP/1.1\r\nHost: a@b\r\n\r\n", Some(Rejected::BadHost)),
            ("GET / HTTP/1.1\r\nHost: 1@1\r\n\r\n", Some(Rejected::BadHost)),
            ("GET / HTTP/1.1\r\nHost: [::1]x80\r\n\r\n", Some(Rejected::BadHost)),
            ("GET / HTTP/1.1\r\nHost: [a]bc\r\n\r\n", Some(Rejected::BadHost)),
            ("GET / HTTP/1.1\r\nHost: [::1]\r\n\r\n", None),
            ("GET / HTTP/1.1\r\nHost: 10.0.0.1\r\n\r\n", None),
            ("GET / HTTP/1.1\r\nHost: a:\r\n\r\n", None),
            ("GET / HTTP/1.1\r\nHost: a b\r\n\r\n", Some(Rejected::BadHost)),
            ("GET / HTTP/1.1\r\nHost: a:x\r\n\r\n", Some(Rejected::BadHost)),
            ("GET / HTTP/1.1\r\nHost: [::1]:8080\r\n\r\n", None),
            ("GET http://x@a.mesh/ HTTP/1.1\r\nHost: a.mesh\r\n\r\n", Some(Rejected::BadTarget)),
            ("GET http://x@a.mesh/<b> HTTP/1.1\r\nHost: a.mesh\r\n\r\n", Some(Rejected::BadTarget)),
            ("GET http://a.mesh:x/ HTTP/1.1\r\nHost: a.mesh\r\n\r\n", Some(Rejected::BadTarget)),
            ("GET / HTTP/2.0\r\nHost: a\r\n\r\n", Some(Rejected::BadVersion)),
            ("GET / HTTP/1.1 \r\nHost: a\r\n\r\n", Some(Rejected::BadHead)),
            ("GET  / HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadHead)),
            ("GET /\r\n\r\n", Some(Rejected::BadHead)),
            ("G(T / HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadHead)),
            ("GET * HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadTarget)),
            ("OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n", None),
            ("GET a.mesh:80 HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadTarget)),
            ("CONNECT a.mesh:80 HTTP/1.1\r\nHost: a.mesh:80\r\n\r\n", None),
            ("CONNECT / HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadTarget)),
            ("CONNECT a.mesh HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadTarget)),
            ("GET http://a.mesh/x HTTP/1.1\r\nHost: a\r\n\r\n", None),
            ("GET ftp://a.mesh/x HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadTarget)),
            ("\r\n\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BadHead)),
            ("\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", Some(Rejected::BareLineFeed)),
        ];
        for (text, error) in table {
            let result = take(text.as_bytes());
            assert_eq!(result.as_ref().err().copied(), error, "{text:?}");
            assert!(error.is_some() || result.unwrap().is_some(), "{text:?}");
        }
    }

    #[test]
    fn unencoded_characters_are_kept_in_the_raw_target() {
        for (target, uri, raw) in [
            ("/q?query=up{job=\"api\"}", "/q?query=up{job=%22api%22}", "/q?query=up{job=\"api\"}"),
            ("/<a>/`b`#c", "/%3Ca%3E/%60b%60", "/<a>/`b`"),
            ("/?u=http://b/<c>", "/?u=http://b/%3Cc%3E", "/?u=http://b/<c>"),
            ("http://a.mesh/<b>", "http://a.mesh/%3Cb%3E", "/<b>"),
            ("http://a.mesh?\"b\"", "http://a.mesh/?%22b%22", "/?\"b\""),
        ] {
            let head = take(format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()).unwrap().unwrap();
            assert_eq!(head.request.uri.to_string(), uri);
            assert_eq!(head.request.raw_target.unwrap(), raw);
        }
        let latin1 = take(b"GET /caf\xe9 HTTP/1.1\r\nHost: a\r\n\r\n").unwrap().unwrap();
        assert_eq!(latin1.request.raw_target.unwrap(), b"/caf\xe9"[..]);
        for bad in ["<a>", "http://<a>/b", "http://a\"b/", "ftp://a/<b>"] {
            let result = take(format!("GET {bad} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes());
            assert_eq!(result.unwrap_err(), Rejected::BadTarget, "{bad}");
        }
    }

    #[test]
    fn bare_line_feed_is_rejected_before_the_head_is_complete() {
        assert_eq!(take(b"GET / HTTP/1.1\nHost: a\n").unwrap_err(), Rejected::BareLineFeed);
        assert!(take(b"GET / HTTP/1.1\r\nHost: a\r\n").unwrap().is_none());
    }

    #[test]
    fn connection_reuse_follows_the_http_version() {
        let keeps = |version: &str, fields: &str| {
            !take(format!("GET / {version}\r\nHost: a\r\n{fields}\r\n").as_bytes()).unwrap().unwrap().request.is_last
        };
        assert!(keeps("HTTP/1.1", "") && !keeps("HTTP/1.1", "Connection: te, Close\r\n"));
        assert!(!keeps("HTTP/1.0", "") && keeps("HTTP/1.0", "Connection: Keep-Alive\r\n"));
    }

    #[test]
    fn head_above_a_limit_is_rejected() {
        let limits = Limits { header_bytes: 200, header_fields: 3, ..Limits::default() };
        let take = |text: String| HeadScan::default().take(&mut BytesMut::from(&text[..]), &limits).err();
        assert_eq!(take(format!("GET / HTTP/1.1\r\nHost: a\r\nx: {}", "a".repeat(200))), Some(Rejected::HeadTooLarge));
        assert_eq!(take("GET / HTTP/1.1\r\nHost: a\r\na: 1\r\nb: 1\r\n\r\n".to_owned()), None);
        assert_eq!(
            take("GET / HTTP/1.1\r\nHost: a\r\na: 1\r\nb: 1\r\nc: 1\r\n\r\n".to_owned()),
            Some(Rejected::HeadTooLarge)
        );
    }

    proptest! {
        #[test]
        fn head_can_arrive_in_pieces(cuts in prop::collection::vec(1_usize..9, 1..20)) {
            let text = b"\r\nPOST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nok";
            let mut scan = HeadScan::default();
            let mut read = BytesMut::new();
            let mut rest = &text[..];
            let mut cuts = cuts.iter().cycle();
            let head = loop {
                let (piece, after) = rest.split_at((*cuts.next().unwrap()).min(rest.len()));
                read.extend_from_slice(piece);
                rest = after;
                if let Some(head) = scan.take(&mut read, &Limits::default()).unwrap() {
                    break head;
                }
            };
            prop_assert_eq!((head.request.uri.path(), head.payload), ("/x", Payload::with_length(2)));
        }

        #[test]
        fn plain_host_is_one_that_the_parser_accepts(host in "[a1.:@_\\[\\]-]{1,8}") {
            let is_valid = Authority::try_from(host.as_str()).is_ok_and(|authority| is_host_and_port(&authority));
            prop_assert!(is_valid || !is_plain_host(host.as_bytes()));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = take(&text);
            let _ = take(&[b"GET / HTTP/1.1\r\nHost: a\r\n", &text[..], b"\r\n\r\n"].concat());
        }
    }
}
