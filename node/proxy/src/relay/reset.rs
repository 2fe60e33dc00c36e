//! The last bytes before a reset. Those of a program that resets its connection often say why, and a direct peer could still
//! read them.

use std::time::Duration;

use bytes::Bytes;
use starling_host::send_queue::has_unsent_bytes;
use tokio::net::TcpStream;

use super::local::{Sink, Source};

/// Maximum time for reading or writing the last bytes. It delays the reset if the other program does not read.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for a slow reader to take the bytes that wait in its socket, after the node at the other end has stopped.
const SLOW_READER_TIMEOUT: Duration = Duration::from_mins(1);
const SEND_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads what a connection has received before a write to it failed. The end of the data does not show
/// a clean close, because the write has consumed the error.
pub(super) async fn read_last_bytes(source: &mut impl Source) -> Vec<Bytes> {
    let mut last_bytes = Vec::new();
    let reading = async {
        while let Ok(bytes) = source.next().await
            && !bytes.is_empty()
        {
            last_bytes.push(bytes);
        }
    };

    let _ = tokio::time::timeout(LAST_BYTES_TIMEOUT, reading).await;
    last_bytes
}

/// Writes to a connection that is about to be reset. Returns whether it has taken everything.
pub(super) async fn write_last_bytes(sink: &mut impl Sink, mut last_bytes: Vec<Bytes>) -> bool {
    last_bytes.retain(|bytes| !bytes.is_empty());
    matches!(tokio::time::timeout(LAST_BYTES_TIMEOUT, sink.send_all(&mut last_bytes)).await, Ok(Ok(())))
}

/// Waits until a connection that is about to be reset has sent all its bytes.
pub(super) async fn wait_until_sent(socket: &TcpStream) {
    let sending = async {
        while has_unsent_bytes(socket) {
            tokio::time::sleep(SEND_QUEUE_POLL_INTERVAL).await;
        }
    };

    let _ = tokio::time::timeout(SLOW_READER_TIMEOUT, sending).await;
}
