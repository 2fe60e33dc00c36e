//! Waits until a connection that was opened for protocol detection is used.

use bytes::Bytes;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::stream::MAX_READ_SIZE;

use super::local::{Sink, Source};

/// The bytes with which a connection began.
pub(crate) struct FirstBytes {
    pub(crate) of_client: Bytes,
    pub(crate) of_server: Bytes,
}

/// Waits for the first bytes of the server, or of the client behind this stream. If the connection ends unused, the server sees
/// a normal close, and the result is `None`.
pub(crate) async fn wait_for_use(
    (source, mut sink): (impl Source, impl Sink),
    send: &mut SendHalf,
    recv: &mut RecvHalf,
) -> Option<FirstBytes> {
    let first_bytes = read_first(source, &mut sink, send, recv).await;
    if first_bytes.is_none() {
        sink.end().await;
    }
    first_bytes
}

async fn read_first(
    mut source: impl Source,
    sink: &mut impl Sink,
    send: &mut SendHalf,
    recv: &mut RecvHalf,
) -> Option<FirstBytes> {
    let mut has_client_ended = false;
    // An HTTP server's greeting is held back: its client will speak without it.
    let mut greeting = Vec::new();

    loop {
        tokio::select! {
            bytes = recv.read_raw(MAX_READ_SIZE), if !has_client_ended => {
                if let Some(of_client) = bytes.ok()? {
                    return Some(FirstBytes { of_client, of_server: greeting.into() });
                }
                has_client_ended = true;
                sink.end().await;
            }
            _ = send.stopped() => return None,
            bytes = source.next() => {
                let of_server = bytes.ok()?;
                if of_server.is_empty() {
                    let _ = send.finish();
                    return None;
                }

                greeting.extend_from_slice(&of_server);
                if !is_http_greeting(&greeting) || greeting.len() > MAX_READ_SIZE {
                    return Some(FirstBytes { of_client: Bytes::new(), of_server: greeting.into() });
                }
            }
        }
    }
}

/// Whether a server that sends these bytes first speaks HTTP: the SETTINGS frame of HTTP/2, or a response such as 408.
pub(crate) fn is_http_greeting(bytes: &[u8]) -> bool {
    // The pattern is an HTTP/2 frame header: a length below 64 KiB, type 4 (SETTINGS), no flags, stream 0.
    bytes.starts_with(b"HTTP/") || matches!(bytes, [0, _, _, 4, 0, 0, 0, 0, 0, ..])
}
