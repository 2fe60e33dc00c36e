//! Message syntax of HTTP/1.1 (RFC 9112), for both sides of a node: the server for local clients and the client of
//! local applications.

use std::fmt::Write;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use http::uri::{InvalidUri, PathAndQuery};
pub use starling_proto::header_list::{is_token, is_value};

pub use payload::{Payload, Piece};
pub use reason_phrase::ReasonPhrase;
pub use request_encoder::{InvalidRequest, RequestEncoder};
pub use request_head::{Head, HeadScan};
pub use response_head::{InvalidResponse, ResponseHead};

mod payload;
mod reason_phrase;
mod request_encoder;
mod request_head;
mod response_head;

/// The framing of a body is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFraming {
    /// A chunk is malformed.
    #[error("the body is not chunked as RFC 9112, section 7.1, says: {0}")]
    Chunk(&'static str),
    /// The trailer section is malformed.
    #[error("the trailers cannot be read: {0}")]
    Trailers(httparse::Error),
    /// The connection ended before the body.
    #[error("the body was cut off")]
    Truncated,
}

/// First bytes of an HTTP/2 connection (RFC 9113, section 3.4).
pub const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Range of `part` in `whole`, which must contain it.
pub fn range_in(part: &[u8], whole: &[u8]) -> Range<usize> {
    if part.is_empty() {
        return 0..0;
    }
    let start = part.as_ptr() as usize - whole.as_ptr() as usize;
    start..start + part.len()
}

/// Appends a header line.
pub fn put_header(head: &mut BytesMut, name: &[u8], value: &[u8]) {
    head.extend_from_slice(name);
    head.extend_from_slice(b": ");
    head.extend_from_slice(value);
    head.extend_from_slice(b"\r\n");
}

/// Parses digits without a sign or spaces (RFC 9110, section 8.6).
fn decimal(text: &[u8]) -> Option<u64> {
    let append = |number: u64, digit: &u8| number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into());
    if text.is_empty() { None } else { text.iter().try_fold(0, append) }
}

/// Whether this is a protocol name with an optional version, as in `Upgrade` (RFC 9110, section 7.8).
pub fn is_protocol(bytes: &[u8]) -> bool {
    bytes.splitn(2, |byte| *byte == b'/').all(is_token)
}

/// Whether this is a valid request target in origin form, or `*`.
pub fn is_target(bytes: &[u8]) -> bool {
    let has_valid_start = bytes.first() == Some(&b'/') || bytes == b"*";
    has_valid_start && bytes.iter().all(|byte| matches!(byte, 0x21..=0x7e | 0x80..) && *byte != b'#')
}

/// Whether every line of this head, which may be incomplete, ends with CR LF, and there is no NUL. Other parsers may
/// take a lone CR or LF for the end of a line, or for a part of one (RFC 9112, section 2.2).
pub fn has_only_crlf_line_endings(head: &[u8]) -> bool {
    let mut previous = 0;
    for byte in head {
        let is_invalid = match byte {
            b'\n' => previous != b'\r',
            0 => true,
            _ => previous == b'\r',
        };
        if is_invalid {
            return false;
        }
        previous = *byte;
    }
    true
}

/// Percent-encodes the characters that [`Uri`](http::Uri) rejects (RFC 3986, section 2.1).
pub fn encode_target(target: &[u8]) -> Bytes {
    let text = target.iter().fold(String::with_capacity(target.len() + 16), |mut text, byte| {
        match byte {
            b'"' | b'<' | b'>' | b'`' | 0x80.. => {
                // Writing to a string cannot fail.
                let _ = write!(text, "%{byte:02X}");
            }
            _ => text.push(char::from(*byte)),
        }
        text
    });
    text.into()
}

/// Parses a path and query, which may contain characters that should be percent-encoded.
///
/// # Errors
/// If it contains other invalid characters.
pub fn path_and_query(target: &Bytes) -> Result<PathAndQuery, InvalidUri> {
    PathAndQuery::from_maybe_shared(target.clone()).or_else(|_| PathAndQuery::from_maybe_shared(encode_target(target)))
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn target_is_a_path_or_an_asterisk() {
        for good in ["/", "/a?b=c%20d", "*", "//x", "/\u{e9}"] {
            assert!(is_target(good.as_bytes()), "{good}");
        }
        for bad in ["", "a", "http://x/", "/a b", "/a\r\nb", "/#x", "**", "/\u{7f}"] {
            assert!(!is_target(bad.as_bytes()), "{bad}");
        }
    }

    #[test]
    fn lone_cr_or_lf_is_rejected() {
        for good in ["", "a: b\r\n\r\n", "a: b\r", "\r\n"] {
            assert!(has_only_crlf_line_endings(good.as_bytes()), "{good:?}");
        }
        for bad in ["a\n", "\n", "a\rb", "\r\r\n", "a\0", "a: b\r\n\nc"] {
            assert!(!has_only_crlf_line_endings(bad.as_bytes()), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn tokens_and_values_agree_with_the_http_crate(bytes in prop::collection::vec(any::<u8>(), 0..6)) {
            prop_assert_eq!(is_token(&bytes), HeaderName::from_bytes(&bytes).is_ok());
            prop_assert_eq!(is_value(&bytes), HeaderValue::from_bytes(&bytes).is_ok());
        }
    }

    #[test]
    fn only_characters_that_uri_rejects_are_encoded() {
        for (target, encoded) in
            [("/a?b=c%20d&e={f}|^\\[]", "/a?b=c%20d&e={f}|^\\[]"), ("/<a>`b`?c=\"d\"", "/%3Ca%3E%60b%60?c=%22d%22")]
        {
            assert_eq!(path_and_query(&Bytes::from(target)).unwrap(), encoded);
        }
        assert_eq!(path_and_query(&Bytes::from_static(b"/caf\xe9")).unwrap(), "/caf%E9");
        assert!(path_and_query(&Bytes::from_static(b"/a b")).is_err());
    }
}
