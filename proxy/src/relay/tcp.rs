use std::io::{self, IoSlice};
use std::time::Duration;

use bytes::Bytes;
use socket2::SockRef;
use starling_http::stream::read_available;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::relay::ends::MAX_BUFFERS;
use crate::relay::{Sink, Source};

/// The two directions of a TCP connection.
pub(super) fn tcp_ends(stream: TcpStream) -> (impl Source, impl Sink) {
    let (reader, writer) = stream.into_split();
    (TcpSource(reader), TcpSink { half: Some(writer), is_ended: false })
}

struct TcpSource(OwnedReadHalf);

/// Resets the connection if it is dropped before the end: the other side must not take the data for complete.
struct TcpSink {
    /// `None` only while the sink is dropped.
    half: Option<OwnedWriteHalf>,
    is_ended: bool,
}

impl TcpSink {
    fn half(&mut self) -> &mut OwnedWriteHalf {
        self.half.as_mut().expect("the sink is not dropped")
    }
}

impl Drop for TcpSink {
    fn drop(&mut self) {
        let Some(half) = self.half.take().filter(|_| !self.is_ended) else { return };
        // Makes closing the connection send an RST.
        let _ = SockRef::from(half.as_ref()).set_linger(Some(Duration::ZERO));
        // Dropping the half would send a FIN first.
        half.forget();
    }
}

impl Source for TcpSource {
    async fn next(&mut self) -> io::Result<Bytes> {
        read_available(self.0.as_ref()).await
    }
}

impl Sink for TcpSink {
    async fn send(&mut self, bytes: Bytes) -> io::Result<()> {
        self.half().write_all(&bytes).await
    }

    async fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> io::Result<()> {
        let mut slices = [IoSlice::new(&[]); MAX_BUFFERS];
        for (slice, buffer) in slices.iter_mut().zip(&*buffers) {
            *slice = IoSlice::new(buffer);
        }
        let mut remaining = &mut slices[..buffers.len()];
        while !remaining.is_empty() {
            let written = self.half().write_vectored(remaining).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            IoSlice::advance_slices(&mut remaining, written);
        }
        buffers.clear();
        Ok(())
    }

    async fn end(&mut self) {
        self.is_ended = true;
        let _ = self.half().shutdown().await;
    }

    fn abort(self) {}
}
