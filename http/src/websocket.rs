//! Conversion of `WebSocket` handshakes between HTTP versions. HTTP/1.1 proves the handshake with a key (RFC 6455,
//! section 4.2.2); HTTP/2 needs none (RFC 8441, section 5). Between nodes the HTTP/1.1 form is used.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{HeaderMap, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION};
use rand::RngExt;

/// Value of `Upgrade` and of `:protocol`.
pub const WEBSOCKET: &[u8] = b"websocket";

/// Appended to the key before hashing (RFC 6455, section 1.3).
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Value of `Sec-WebSocket-Accept` for a key.
pub fn accept_value(key: &[u8]) -> HeaderValue {
    let digest = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, GUID].concat());
    HeaderValue::try_from(STANDARD.encode(digest)).expect("base64 is printable")
}

/// Adds the `Sec-WebSocket-Key` and version that HTTP/1.1 requires to a request that arrived over HTTP/2.
pub fn add_key(headers: &mut HeaderMap) {
    let key: [u8; 16] = rand::rng().random();
    let key = HeaderValue::try_from(STANDARD.encode(key)).expect("base64 is printable");
    headers.insert(SEC_WEBSOCKET_KEY, key);
    headers.entry(SEC_WEBSOCKET_VERSION).or_insert(HeaderValue::from_static("13"));
}

/// Whether the server accepted the key of this request. Removes `Sec-WebSocket-Accept` from the response.
pub fn is_accepted(request: &HeaderMap, response: &mut HeaderMap) -> bool {
    let accept = response.remove(SEC_WEBSOCKET_ACCEPT);
    request.get(SEC_WEBSOCKET_KEY).is_some_and(|key| accept == Some(accept_value(key.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_value_matches_the_example_of_the_rfc() {
        assert_eq!(accept_value(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn only_the_accept_value_of_the_sent_key_is_valid() {
        let mut request = HeaderMap::new();
        add_key(&mut request);
        assert_eq!(request[SEC_WEBSOCKET_VERSION], "13");
        let mut response = HeaderMap::new();
        response.insert(SEC_WEBSOCKET_ACCEPT, accept_value(request[SEC_WEBSOCKET_KEY].as_bytes()));
        assert!(is_accepted(&request, &mut response) && response.is_empty());
        assert!(!is_accepted(&request, &mut response));
    }
}
