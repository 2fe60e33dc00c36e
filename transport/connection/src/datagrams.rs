//! Datagrams of a stream on a QUIC connection (RFC 9221). Each starts with the index of its stream as a QUIC
//! variable-length integer, like HTTP datagrams (RFC 9297, section 2.1). They may be lost and reordered, but are never
//! duplicated.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use quinn::SendDatagramError;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

/// Datagrams below this size, in bytes, are copied out of their packet.
const MAX_COPIED_DATAGRAM: usize = 512;

/// Maximum number of unread datagrams of one stream; more are dropped.
const MAX_QUEUED_DATAGRAMS: usize = 128;

/// Why a datagram was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// Too large for a packet, or for the peer's limit. The stream itself can carry it.
    #[error("too large for a packet")]
    TooLarge,
    /// The connection is closed.
    #[error("the connection is gone")]
    ConnectionLost,
}

/// Sends the datagrams of one stream.
#[derive(Debug)]
pub struct DatagramSend {
    quic: quinn::Connection,
    index: Bytes,
}

/// Receives the datagrams of one stream until dropped.
#[derive(Debug)]
pub struct DatagramRecv {
    queue: mpsc::Receiver<Bytes>,
    dropped: Arc<AtomicU64>,
    router: Arc<DatagramRouter>,
    index: u64,
}

/// Routes received datagrams by stream index.
#[derive(Debug, Default)]
pub(crate) struct DatagramRouter(Mutex<Routes>);

#[derive(Debug, Default)]
struct Routes {
    streams: HashMap<u64, Entry>,
    /// Runs while any stream is registered.
    reader: Option<AbortHandle>,
}

#[derive(Debug)]
struct Entry {
    queue: mpsc::Sender<Bytes>,
    dropped: Arc<AtomicU64>,
}

impl DatagramSend {
    /// Sends a datagram, which may be empty. Waits while the send buffer of the connection is full.
    ///
    /// # Errors
    /// If it is too large for a packet, or the connection is closed.
    pub async fn send(&self, datagram: &[u8]) -> Result<(), DatagramError> {
        let len = self.index.len() + datagram.len();
        if self.quic.max_datagram_size().is_none_or(|max_size| len > max_size) {
            return Err(DatagramError::TooLarge);
        }

        let mut prefixed = BytesMut::with_capacity(len);
        prefixed.put_slice(&self.index);
        prefixed.put_slice(datagram);
        self.quic.send_datagram_wait(prefixed.freeze()).await.map_err(|error| match error {
            SendDatagramError::ConnectionLost(_) => DatagramError::ConnectionLost,
            SendDatagramError::TooLarge | SendDatagramError::UnsupportedByPeer | SendDatagramError::Disabled => {
                DatagramError::TooLarge
            }
        })
    }
}

impl DatagramRecv {
    /// The next datagram. Waits forever once the connection is closed; the stream reports that. Cancel-safe.
    pub async fn recv(&mut self) -> Bytes {
        match self.queue.recv().await {
            Some(datagram) => datagram,
            None => std::future::pending().await,
        }
    }

    /// Datagrams dropped since the last call because the queue was full.
    pub fn take_dropped(&self) -> u64 {
        self.dropped.swap(0, Ordering::Relaxed)
    }
}

impl Drop for DatagramRecv {
    fn drop(&mut self) {
        self.router.unregister(self.index);
    }
}

impl DatagramRouter {
    /// Registers a stream. The first one starts the reader task.
    pub(crate) fn register(self: &Arc<Self>, quic: &quinn::Connection, index: u64) -> (DatagramSend, DatagramRecv) {
        let (sender, queue) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
        let dropped = Arc::<AtomicU64>::default();
        let mut table = self.0.lock();
        table.streams.insert(index, Entry { queue: sender, dropped: Arc::clone(&dropped) });
        if table.reader.is_none() {
            table.reader = Some(tokio::spawn(read(quic.clone(), Arc::clone(self))).abort_handle());
        }
        drop(table);

        let sender = DatagramSend { quic: quic.clone(), index: prefix(index) };
        (sender, DatagramRecv { queue, dropped, router: Arc::clone(self), index })
    }

    fn unregister(&self, index: u64) {
        let mut table = self.0.lock();
        table.streams.remove(&index);
        if table.streams.is_empty()
            && let Some(reader) = table.reader.take()
        {
            // Stop the reader task, which would otherwise keep the connection open.
            reader.abort();
        }
    }

    /// Queues a received datagram for its stream. A datagram without a registered stream is dropped: its flow is over, or
    /// it is an empty probe.
    fn handle(&self, mut datagram: Bytes) {
        let Some(index) = take_index(&mut datagram) else { return };
        if datagram.len() < MAX_COPIED_DATAGRAM {
            // A slice would keep the whole received buffer in memory.
            datagram = Bytes::copy_from_slice(&datagram);
        }
        if let Some(entry) = self.0.lock().streams.get(&index)
            && entry.queue.try_send(datagram).is_err()
        {
            entry.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn read(quic: quinn::Connection, router: Arc<DatagramRouter>) {
    while let Ok(datagram) = quic.read_datagram().await {
        router.handle(datagram);
    }
}

/// Encodes an index below 2^62 (RFC 9000, section 16).
fn prefix(index: u64) -> Bytes {
    // The first two bits encode the length: one, two, four or eight bytes.
    let length_bits = match index {
        0..0x40 => 0,
        0x40..0x4000 => 1,
        0x4000..0x4000_0000 => 2,
        _ => 3,
    };
    let bytes = index.to_be_bytes();
    let mut prefix = BytesMut::from(&bytes[bytes.len() - (1 << length_bits)..]);
    prefix[0] |= length_bits << 6;
    prefix.freeze()
}

fn take_index(datagram: &mut Bytes) -> Option<u64> {
    let first = *datagram.first()?;
    let len = 1_usize << (first >> 6);
    if datagram.len() < len {
        return None;
    }
    let mut index = u64::from(first & 0x3f);
    for byte in &datagram[1..len] {
        index = index << 8 | u64::from(*byte);
    }
    datagram.advance(len);
    Some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_round_trips_at_every_length() {
        // Bounds of RFC 9000, table 4.
        for (index, len) in [(0, 1), (63, 1), (64, 2), (16_383, 2), (16_384, 4), ((1 << 30) - 1, 4), (1 << 30, 8)] {
            let mut datagram = BytesMut::from(&prefix(index)[..]);
            assert_eq!(datagram.len(), len, "{index}");
            datagram.put_slice(b"abc");
            let mut datagram = datagram.freeze();
            assert_eq!(take_index(&mut datagram), Some(index));
            assert_eq!(datagram, &b"abc"[..]);
        }
    }

    #[test]
    fn truncated_index_is_rejected() {
        for cut in [&[][..], &[0x40], &[0x80, 0, 0], &[0xff, 1, 2, 3, 4, 5, 6]] {
            assert_eq!(take_index(&mut Bytes::from_static(cut)), None, "{cut:?}");
        }
    }
}
