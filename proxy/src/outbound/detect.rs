//! Protocol detection for services of protocol `detect`: HTTP/1.1, HTTP/2 or opaque TCP. The connection to the service
//! is opened at once, so that detection causes no delay. The side that sends first decides.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use http::Uri;
use starling_http::http1::HTTP2_PREFACE;
use starling_http::stream::read_available;
use starling_proto::{ErrorCode, Protocol};
use tokio::net::TcpStream;

use crate::outbound::tcp::Tunnel;
use crate::outbound::{Caller, Context, Destination, ListenerRoute, http1, passthrough, tcp};

/// Maximum time for the rest of the request line after its first bytes. After that the connection is relayed as opaque
/// TCP, which is always correct.
const REQUEST_LINE_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum time for the client's first bytes after the connection to the service failed: an HTTP client gets an error
/// response.
const MAX_ERROR_DELAY: Duration = Duration::from_secs(1);
/// Maximum length of an HTTP request line, in bytes.
const MAX_REQUEST_LINE: usize = 8 * 1024;

/// Protocol that the client's first bytes indicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detected {
    /// More bytes are needed.
    Incomplete,
    /// HTTP/1.x or HTTP/2.
    Http,
    /// Any other protocol.
    Opaque,
}

/// Detects the protocol of a connection to the service `to`, and serves it.
pub(super) async fn serve(context: Arc<Context>, stream: TcpStream, to: Destination, caller: Caller) {
    let mut opening = Box::pin(tcp::open(&context, &caller, &to, Protocol::Tcp));
    let mut tunnel: Option<Tunnel> = None;
    let mut failed = None;
    let mut buffered = BytesMut::new();
    let mut timer = None;
    let detected = loop {
        let waiting = tunnel.is_none() && failed.is_none();
        tokio::select! {
                   biased;
                   more = read_available(&stream) => match more {
                       Ok(bytes) if bytes.is_empty() => break Detected::Opaque,
                       Ok(bytes) => {
                           buffered.extend_from_slice(&bytes);
                           match detect_protocol(&buffered, &context.state.suffix) {
                               Detected::Incomplete => {
                                   timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(REQUEST_LINE_TIMEOUT)));
                               }
                               detected => break detected,
                           }
                       }
                       Err(_) => return,
                   },
                   opened = &mut opening, if waiting => match opened {
                       Ok(opened) => tunnel = Some(opened),
                       Err(refused) => {
                           failed = Some(refused);
                           timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(MAX_ERROR_DELAY)));
                       }
                   },
                   has_data = async { tunnel.as_mut().expect("guarded").wait_for_data().await }, if tunnel.is_some() => {
                       match has_data {
                           Ok(false) => return,
                           Err(failure) if failure.code != ErrorCode::ConnectionLost => {
                               let Tunnel { pick, mut observer, .. } = tunnel.expect("guarded");
        tcp::record_failure(pick, failure, &mut observer);
                               return passthrough::reset(&stream);
                           }
                           // The relay finds a connection lost, too, and replaces it if the route allows that.
                           Ok(true) | Err(_) => break Detected::Opaque,
                       }
                   }
                   () = async { timer.as_mut().expect("guarded").await }, if timer.is_some() => break Detected::Opaque,
               }
    };
    let buffered = buffered.freeze();
    if detected == Detected::Http {
        drop(opening);
        if let Some(tunnel) = tunnel {
            tunnel.discard();
        }
        let route = ListenerRoute::Service { destination: to, protocol: None };
        return http1::serve(context, stream.into(), buffered, route, caller).await;
    }
    let opened = match (tunnel, failed) {
        (Some(tunnel), _) => Ok(tunnel),
        (None, Some(failed)) => Err(failed),
        (None, None) => opening.await,
    };
    match opened {
        Ok(tunnel) => tunnel.relay(stream.into(), buffered).await,
        Err((mut observer, failure)) => {
            observer.fail(failure.code, &failure);
            passthrough::reset(&stream);
        }
    }
}

/// Recognizes a request line such as `GET / HTTP/1.1`, and the HTTP/2 connection preface. A request for a host outside the
/// mesh means that the service is a forward proxy, which has to get it unchanged (RFC 9112, section 3.2.2).
fn detect_protocol(buffered: &[u8], suffix: &str) -> Detected {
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

/// Methods in use consist of upper-case letters and hyphens.
fn is_method(word: &[u8]) -> bool {
    (1..=24).contains(&word.len()) && word.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'-')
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
            assert_eq!(detect_protocol(buffered, "mesh"), expected, "{}", String::from_utf8_lossy(buffered));
        }
        assert_eq!(detect_protocol(&[b"GET /", &vec![b'a'; MAX_REQUEST_LINE][..]].concat(), "mesh"), Detected::Opaque);
    }
}
