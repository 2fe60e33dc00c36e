//! An I/O adapter that replays bytes, counts written ones, and lets other tasks run.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes after which other tasks get a turn. `h2` reads frames as long as any are available, and 64 KiB can hold
/// 6,000 of them.
const MAX_BYTES_PER_TURN: usize = 64 * 1024;

/// A connection that first returns bytes which were read from it before.
#[derive(Debug)]
pub struct Rewind<S> {
    buffered: Bytes,
    stream: S,
    /// Bytes read since the last yield.
    read_this_turn: usize,
    writes: Arc<WriteProgress>,
}

/// The progress of the writes to a connection.
#[derive(Debug, Default)]
pub struct WriteProgress {
    written: AtomicU64,
    is_blocked: AtomicBool,
}

impl WriteProgress {
    /// Number of bytes written so far.
    pub fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Whether the last write or flush waits for the other side to read.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Relaxed)
    }
}

impl<S> Rewind<S> {
    /// `buffered` was read from `stream` before.
    pub fn new(buffered: Bytes, stream: S) -> Self {
        Self { buffered, stream, read_this_turn: 0, writes: Arc::default() }
    }

    /// Follows the writes to this connection.
    pub fn write_progress(&self) -> Arc<WriteProgress> {
        Arc::clone(&self.writes)
    }

    fn count_written(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.writes.is_blocked.store(polled.is_pending(), Relaxed);
        if let Poll::Ready(Ok(len)) = polled {
            self.writes.written.fetch_add(len as u64, Relaxed);
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Rewind<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            if self.read_this_turn >= MAX_BYTES_PER_TURN {
                self.read_this_turn = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let before = buf.filled().len();
            let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
            self.read_this_turn =
                if polled.is_pending() { 0 } else { self.read_this_turn + buf.filled().len() - before };
            return polled;
        }
        let len = self.buffered.len().min(buf.remaining());
        buf.put_slice(&self.buffered[..len]);
        self.buffered.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Rewind<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.count_written(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.count_written(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.writes.is_blocked.store(polled.is_pending(), Relaxed);
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
