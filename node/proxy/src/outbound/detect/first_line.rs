//! Tells HTTP from other protocols by the first line that a client sends.

use http::Uri;
use starling_http::http1::{HTTP2_PREFACE, is_token};

use crate::outbound::Destination;

/// Maximum length of an HTTP request line, in bytes.
pub(super) const MAX_REQUEST_LINE: usize = 8 * 1024;
/// Content type of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Protocol that the client's first bytes indicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detected {
    /// More bytes are needed.
    Incomplete,
    /// HTTP/1.x or HTTP/2.
    Http,
    /// Any other protocol.
    Opaque,
}

/// Recognizes a request line such as `GET / HTTP/1.1`, and the HTTP/2 connection preface. A request for a host outside the
/// mesh means that the service is a forward proxy, which has to get it unchanged (RFC 9112, section 3.2.2).
pub(super) fn lenient(buffered: &[u8], suffix: &str) -> Detected {
    let preface = buffered.len().min(HTTP2_PREFACE.len());
    if buffered[..preface] == HTTP2_PREFACE[..preface] {
        return if preface == HTTP2_PREFACE.len() { Detected::Http } else { Detected::Incomplete };
    }
    match buffered.iter().position(|byte| *byte == b'\n') {
        Some(end) => {
            let line = buffered[..end].strip_suffix(b"\r").unwrap_or(&buffered[..end]);
            let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
            let is_http = matches!(
                words[..],
                [method, target, b"HTTP/1.1" | b"HTTP/1.0"]
                    if is_method(method) && method != b"CONNECT" && !names_other_host(target, suffix)
            );
            if is_http { Detected::Http } else { Detected::Opaque }
        }
        None if buffered.len() > MAX_REQUEST_LINE
            || !buffered.iter().all(|byte| (b' '..0x7f).contains(byte) || *byte == b'\r') =>
        {
            Detected::Opaque
        }
        None => {
            let first = buffered.split(|byte| *byte == b' ').next().unwrap_or_default();
            if is_method(first) { Detected::Incomplete } else { Detected::Opaque }
        }
    }
}

fn names_other_host(target: &[u8], suffix: &str) -> bool {
    !target.starts_with(b"/")
        && Uri::try_from(target)
            .is_ok_and(|target| target.scheme().is_some() && Destination::from_target(&target, suffix).is_err())
}

/// Whether `word` looks like an HTTP method. Methods in use consist of upper-case letters and hyphens.
fn is_method(word: &[u8]) -> bool {
    (1..=24).contains(&word.len()) && word.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'-')
}

/// Also recognizes malformed HTTP, which some servers accept: leading blanks and control characters, methods in lower case,
/// other separators, and a missing version. `Opaque` means that no further bytes can make it a request line.
pub(super) fn strict(buffered: &[u8]) -> Detected {
    let text = skip_blanks(buffered);
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let mut words = line.split(|byte| is_separator(*byte)).filter(|word| !word.is_empty());

    let Some(method) = words.next() else { return Detected::Incomplete };
    if !is_token(method) {
        return Detected::Opaque;
    }

    let is_target = |word: &[u8]| word.starts_with(b"/") || word.windows(3).any(|part| part == b"://");
    // Node's HTTP parser also accepts the versions of RTSP and Icecast.
    let is_version = |word: &[u8]| {
        let name = word.split_inclusive(|byte| *byte == b'/').next().unwrap_or_default();
        [&b"HTTP/"[..], b"RTSP/", b"ICE/"].iter().any(|known| name.eq_ignore_ascii_case(known))
    };

    // The random bytes of a TLS handshake can look like a method and a target.
    let has_target = buffered[0] != TLS_HANDSHAKE && words.clone().next().is_some_and(is_target);

    if has_target || words.any(is_version) || line.len() > MAX_REQUEST_LINE {
        Detected::Http
    } else if line.len() < text.len() {
        Detected::Opaque
    } else {
        Detected::Incomplete
    }
}

/// Whether these bytes are the start of a well-formed request, whose rest is worth waiting for.
pub(super) fn begins_request(buffered: &[u8]) -> bool {
    let method = buffered.trim_ascii_start().split(|byte| *byte == b' ').next().unwrap_or_default();
    method.is_empty() || is_method(method)
}

pub(super) fn skip_blanks(bytes: &[u8]) -> &[u8] {
    let start = bytes.iter().position(|byte| !char::from(*byte).is_control() && !is_separator(*byte));
    &bytes[start.unwrap_or(bytes.len())..]
}

/// White space in Latin-1, as Python's servers split a request line.
const fn is_separator(byte: u8) -> bool {
    matches!(byte, b'\t'..=b'\r' | 0x1c..=b' ' | 0x85 | 0xa0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_line_or_preface_is_detected_as_http() {
        let table: [(&[u8], Detected); 20] = [
            (b"G", Detected::Incomplete),
            (b"GET /a", Detected::Incomplete),
            (b"GET / HTTP/1.1\r", Detected::Incomplete),
            (b"GET / HTTP/1.1\r\n", Detected::Http),
            (b"GET http://orders.mesh/a HTTP/1.1\r\n", Detected::Http),
            (b"OPTIONS * HTTP/1.1\r\n", Detected::Http),
            (b"GET http://shop.example/a HTTP/1.1\r\n", Detected::Opaque),
            (b"CONNECT shop.example:443 HTTP/1.1\r\n", Detected::Opaque),
            (b"M-SEARCH * HTTP/1.1\r\nx", Detected::Http),
            (b"PUT / HTTP/1.0\n", Detected::Http),
            (b"PRI", Detected::Incomplete),
            (HTTP2_PREFACE, Detected::Http),
            (b"PRI * HTTP/2.0\r\n\r\nXX", Detected::Opaque),
            (b"PING\r\n", Detected::Opaque),
            (b"*1\r\n$4\r\nPING\r\n", Detected::Opaque),
            (b"\x16\x03\x01", Detected::Opaque),
            (b"get / HTTP/1.1\r\n", Detected::Opaque),
            (b"GET / HTTP/2.0\r\n", Detected::Opaque),
            (b"EHLO me\r\n", Detected::Opaque),
            (b"\0\0\0\x08", Detected::Opaque),
        ];
        for (buffered, expected) in table {
            assert_eq!(lenient(buffered, "mesh"), expected, "{}", String::from_utf8_lossy(buffered));
        }
        assert_eq!(lenient(&[b"GET /", &vec![b'a'; MAX_REQUEST_LINE][..]].concat(), "mesh"), Detected::Opaque);
    }

    #[test]
    fn no_prefix_of_malformed_http_is_opaque() {
        let requests: [&[u8]; 9] = [
            b"\r\nGET / HTTP/1.1\r\n",
            b"\0\x16 GET / HTTP/1.1\r\n",
            b"get / http/1.1\r\n",
            b"GET\t/\tHTTP/1.1\r\n",
            b"GET\xa0x\xa0HTTP/1.2\n",
            b"GET /\r\n",
            b"GET http://shop.example/\r\n",
            b"CONNECT shop.example:443 HTTP/1.1\r\n",
            HTTP2_PREFACE,
        ];

        for request in requests {
            assert_eq!(strict(request), Detected::Http, "{}", request.escape_ascii());
            assert!((0..request.len()).all(|end| strict(&request[..end]) != Detected::Opaque));
        }
    }

    #[test]
    fn other_protocols_stay_opaque() {
        for first in
            [&b"SSH-2.0-OpenSSH_9.2 Debian\r\n"[..], b"*1\r\n$4\r\nPING\r\n", b"get key\r\n", b"\0\0\0\x08\x04\xd2"]
        {
            assert_eq!(strict(first), Detected::Opaque, "{}", first.escape_ascii());
        }
    }

    #[test]
    fn random_bytes_of_a_client_hello_are_no_request_line() {
        let header = b"\x16\x03\x01\x02\0\x01\0\x01\x1c\x03\x03";

        assert_eq!(strict(&[header, &b"a /\xf0\n"[..]].concat()), Detected::Opaque);
        assert_eq!(strict(&[header, &b"GET / HTTP/1.1\r\n"[..]].concat()), Detected::Http);
    }
}
