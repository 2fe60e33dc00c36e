//! Connection I/O with few copies: a TCP connection with or without TLS, the read buffer that all local connections of
//! a shard share, and a queue for vectored writes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::io::IoSlice;
use std::net::Shutdown;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use socket2::SockRef;
use starling_connection::edge::EdgeStream;
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

/// Maximum size of one read, in bytes: about 64 KiB. A multiple of the record size of a hop over TCP, so that no small
/// record is needed for the rest.
pub const MAX_READ_SIZE: usize = 4 * starling_connection::TLS_RECORD_PAYLOAD;
/// With less free capacity than this, a new buffer is allocated, in bytes.
const MIN_CAPACITY: usize = 4 * 1024;

/// Maximum number of buffers in one vectored write.
const MAX_SLICES: usize = 16;

/// A connection that is read and written through a shared reference. At most one task may use each direction.
#[derive(Debug)]
pub enum Stream {
    /// Plaintext.
    Plain(TcpStream),
    /// TLS, or a tunnel in an HTTP/2 stream. Both directions share one state.
    Layered(Mutex<Box<dyn Layer>>),
}

/// A byte stream on top of another protocol.
pub trait Layer: AsyncRead + AsyncWrite + Debug + Send + Unpin {
    /// Makes the peer see an error instead of the end of the stream.
    fn abort(&mut self);

    /// Acknowledges the received data immediately.
    fn send_ack(&self) {}
}

impl Layer for EdgeStream {
    fn abort(&mut self) {
        reset_on_close(self.tcp());
    }

    fn send_ack(&self) {
        let _ = self.tcp().set_quickack(true);
    }
}

fn reset_on_close(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::Plain(stream)
    }
}

impl<L: Layer + 'static> From<L> for Stream {
    fn from(stream: L) -> Self {
        Self::Layered(Mutex::new(Box::new(stream)))
    }
}

impl Stream {
    /// The socket, unless there is a layer on top of it.
    pub const fn plain(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(stream) => Some(stream),
            Self::Layered(_) => None,
        }
    }

    /// Sets whether closing a plain connection resets it, even if this process is killed. The peer then cannot take
    /// truncated data for complete. TLS and HTTP/2 mark the end themselves.
    pub fn set_incomplete(&self, is_incomplete: bool) {
        if let Self::Plain(stream) = self {
            let _ = SockRef::from(stream).set_linger(is_incomplete.then_some(Duration::ZERO));
        }
    }

    /// Reads into `buffer`; returns 0 at the end of the stream.
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(stream) => loop {
                match try_read(stream, buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready!(stream.poll_read_ready(cx))?,
                    read => return Poll::Ready(read),
                }
            },
            Self::Layered(stream) => poll_read_buf(Pin::new(&mut *stream.lock()), cx, buffer),
        }
    }

    /// Appends what is available to `read`; returns 0 at the end of the stream.
    pub fn poll_fill(&self, cx: &mut Context<'_>, read: &mut BytesMut) -> Poll<io::Result<usize>> {
        if read.is_empty() {
            // Releases the shared buffer, which would otherwise stay allocated while the connection is idle.
            *read = BytesMut::new();
        }
        let (result, bytes) = with_read_buffer(|buffer| self.poll_read(cx, buffer));
        let result = ready!(result);
        read.unsplit(bytes);
        Poll::Ready(result)
    }

    /// Writes these buffers, or a part of them.
    pub fn poll_write(&self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match self {
            Self::Plain(stream) => loop {
                let written = match slices {
                    // Writing one buffer is cheaper than a vectored write.
                    [buffer] => stream.try_write(buffer),
                    buffers => stream.try_write_vectored(buffers),
                };
                match written {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready!(stream.poll_write_ready(cx))?,
                    written => return Poll::Ready(written),
                }
            },
            Self::Layered(stream) => Pin::new(&mut *stream.lock()).poll_write_vectored(cx, slices),
        }
    }

    /// Flushes the TLS layer. Call it after the last of several writes.
    pub fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(_) => Poll::Ready(Ok(())),
            Self::Layered(stream) => Pin::new(&mut *stream.lock()).poll_flush(cx),
        }
    }

    /// Whether the connection is open, with nothing to read.
    pub fn is_idle(&self) -> bool {
        match self {
            Self::Plain(stream) => {
                stream.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            }
            // The rest of a TLS handshake may still be unread. It is no application data.
            Self::Layered(_) => {
                self.poll_read(&mut Context::from_waker(Waker::noop()), &mut BytesMut::with_capacity(1)).is_pending()
            }
        }
    }

    /// Shuts down the write direction.
    pub fn shutdown_write(&self) {
        match self {
            Self::Plain(stream) => {
                let _ = SockRef::from(stream).shutdown(Shutdown::Write);
            }
            // The close message is written at once or not at all. There is space for it, since the last response was
            // written.
            Self::Layered(stream) => {
                let _ = Pin::new(&mut *stream.lock()).poll_shutdown(&mut Context::from_waker(Waker::noop()));
            }
        }
    }

    /// Makes closing the connection send an RST.
    pub fn abort(&self) {
        match self {
            Self::Plain(stream) => reset_on_close(stream),
            Self::Layered(stream) => stream.lock().abort(),
        }
    }

    /// Acknowledges the received data immediately. On failure the only cost is a delay.
    pub fn send_ack(&self) {
        match self {
            Self::Plain(stream) => {
                let _ = stream.set_quickack(true);
            }
            Self::Layered(stream) => stream.lock().send_ack(),
        }
    }
}

thread_local! {
    /// Connections read into consecutive parts of one buffer, so that an idle connection needs no memory.
    static READ_BUFFER: RefCell<BytesMut> = RefCell::new(BytesMut::new());
}

/// Calls `read` with a buffer that has free capacity. Returns its result, and the bytes that it appended.
pub fn with_read_buffer<R>(read: impl FnOnce(&mut BytesMut) -> R) -> (R, BytesMut) {
    READ_BUFFER.with_borrow_mut(|buffer| {
        if buffer.capacity() < MIN_CAPACITY && !buffer.try_reclaim(MAX_READ_SIZE) {
            *buffer = BytesMut::with_capacity(MAX_READ_SIZE);
        }
        (read(buffer), buffer.split())
    })
}

/// Reads what is available into the free capacity of `buffer`; returns 0 at the end of the stream. A read that leaves
/// capacity free has drained the socket: readiness is cleared at once, which saves the read that would return
/// `WouldBlock`.
///
/// # Errors
/// [`WouldBlock`](io::ErrorKind::WouldBlock) if nothing is available, and errors of the stream.
pub fn try_read(stream: &TcpStream, buffer: &mut BytesMut) -> io::Result<usize> {
    try_read_within(stream, buffer, usize::MAX)
}

fn try_read_within(stream: &TcpStream, buffer: &mut BytesMut, limit: usize) -> io::Result<usize> {
    let mut drained = None;
    let read = stream.try_io(Interest::READABLE, || {
        let capacity = (buffer.capacity() - buffer.len()).min(limit);
        let read = stream.try_read_buf(&mut bytes::BufMut::limit(&mut *buffer, limit))?;
        if read > 0 && read < capacity {
            // This `WouldBlock` only makes `try_io` clear the readiness. `drained` carries the real result.
            drained = Some(read);
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(read)
    });
    drained.map_or(read, Ok)
}

/// Waits for data and reads what is available, up to `limit` bytes; empty at the end of the stream.
pub async fn read_available(stream: &TcpStream, limit: usize) -> io::Result<Bytes> {
    loop {
        stream.readable().await?;
        let (result, bytes) = with_read_buffer(|buffer| try_read_within(stream, buffer, limit));
        match result {
            Ok(_) => return Ok(bytes.freeze()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Buffers to be written to a connection, in order.
#[derive(Debug, Default)]
pub struct WriteQueue {
    buffers: VecDeque<Bytes>,
    len: usize,
}

impl WriteQueue {
    /// Appends a buffer, which must not be empty.
    pub fn push(&mut self, buffer: Bytes) {
        self.len += buffer.len();
        self.buffers.push_back(buffer);
    }

    /// Whether everything was written.
    pub fn is_empty(&self) -> bool {
        self.buffers.is_empty()
    }

    /// Number of bytes still to be written.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Writes as much as one system call takes. Returns the number of bytes.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, stream: &Stream) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); MAX_SLICES];
        for (slice, buffer) in slices.iter_mut().zip(&self.buffers) {
            *slice = IoSlice::new(buffer);
        }
        match ready!(stream.poll_write(cx, &slices[..self.buffers.len().min(MAX_SLICES)]))? {
            0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => {
                self.on_written(written);
                Poll::Ready(Ok(written))
            }
        }
    }

    fn on_written(&mut self, mut written: usize) {
        self.len -= written;
        while let Some(first) = self.buffers.front_mut() {
            let taken = written.min(first.len());
            first.advance(taken);
            written -= taken;
            if !first.is_empty() {
                return;
            }
            self.buffers.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn idle_connection_keeps_no_read_buffer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = Stream::Plain(listener.accept().await.unwrap().0);
        client.write_all(b"a head").await.unwrap();
        let mut read = BytesMut::new();
        poll_fn(|cx| stream.poll_fill(cx, &mut read)).await.unwrap();
        assert_eq!(read.split(), b"a head"[..]);
        assert!(stream.poll_fill(&mut Context::from_waker(Waker::noop()), &mut read).is_pending());
        assert_eq!(read.capacity(), 0);
    }
}
