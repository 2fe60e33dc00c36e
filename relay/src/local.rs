//! The two directions of a local connection: TCP, TLS, or a stream of HTTP/2.

use std::future::Future;
use std::io;
use std::io::IoSlice;
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use socket2::SockRef;
use starling_http::Stream;
use starling_http::stream::{MAX_READ_SIZE, into_tls_stream, read_available};
use starling_transport::edge::EdgeStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::send_data;

/// Maximum number of buffers in one write to a local connection. Each holds a TLS record or coalesced packets.
pub(super) const MAX_BUFFERS: usize = 8;

/// Reads from a local connection.
pub trait Source: Send {
    /// Reads the next bytes; empty at the end of the connection.
    fn next(&mut self) -> impl Future<Output = io::Result<Bytes>> + Send;
}

/// Writes to a local connection.
pub trait Sink: Send {
    /// Writes all bytes.
    fn send(&mut self, bytes: Bytes) -> impl Future<Output = io::Result<()>> + Send;

    /// Writes all buffers, at most `MAX_BUFFERS`, and clears the list.
    fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> impl Future<Output = io::Result<()>> + Send {
        async {
            for buffer in buffers.drain(..) {
                self.send(buffer).await?;
            }
            Ok(())
        }
    }

    /// Closes this direction after everything was written.
    fn end(&mut self) -> impl Future<Output = ()> + Send;

    /// Aborts the connection, so that the other side does not take the data for complete.
    fn abort(self);
}

/// The two directions of a connection.
pub fn stream_ends(stream: Stream) -> (impl Source, impl Sink) {
    match stream {
        Stream::Plain(stream) => {
            let (source, sink) = tcp_ends(stream);
            (End::Plain(source), End::Plain(sink))
        }
        Stream::Tls(stream) => {
            let (source, sink) = tls_ends(into_tls_stream(stream));
            (End::Tls(source), End::Tls(sink))
        }
    }
}

/// One direction, with or without TLS.
enum End<P, T> {
    Plain(P),
    Tls(T),
}

impl<P: Source, T: Source> Source for End<P, T> {
    async fn next(&mut self) -> io::Result<Bytes> {
        match self {
            Self::Plain(source) => source.next().await,
            Self::Tls(source) => source.next().await,
        }
    }
}

impl<P: Sink, T: Sink> Sink for End<P, T> {
    async fn send(&mut self, bytes: Bytes) -> io::Result<()> {
        match self {
            Self::Plain(sink) => sink.send(bytes).await,
            Self::Tls(sink) => sink.send(bytes).await,
        }
    }

    async fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> io::Result<()> {
        match self {
            Self::Plain(sink) => sink.send_all(buffers).await,
            Self::Tls(sink) => sink.send_all(buffers).await,
        }
    }

    async fn end(&mut self) {
        match self {
            Self::Plain(sink) => sink.end().await,
            Self::Tls(sink) => sink.end().await,
        }
    }

    fn abort(self) {
        match self {
            Self::Plain(sink) => sink.abort(),
            Self::Tls(sink) => sink.abort(),
        }
    }
}

/// The two directions of a TCP connection.
fn tcp_ends(stream: TcpStream) -> (impl Source, impl Sink) {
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

/// The two directions of a TLS connection.
fn tls_ends(stream: EdgeStream) -> (impl Source, impl Sink) {
    let (reader, writer) = tokio::io::split(stream);
    (EdgeSource(reader), EdgeSink(writer))
}

struct EdgeSource(ReadHalf<EdgeStream>);

struct EdgeSink(WriteHalf<EdgeStream>);

impl Source for EdgeSource {
    async fn next(&mut self) -> io::Result<Bytes> {
        let mut buffer = bytes::BytesMut::with_capacity(MAX_READ_SIZE / 4);
        match self.0.read_buf(&mut buffer).await {
            Ok(_) => Ok(buffer.freeze()),
            // Many clients close a connection without a TLS close message.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Bytes::new()),
            Err(error) => Err(error),
        }
    }
}

impl Sink for EdgeSink {
    async fn send(&mut self, bytes: Bytes) -> io::Result<()> {
        self.0.write_all(&bytes).await?;
        self.0.flush().await
    }

    async fn end(&mut self) {
        let _ = self.0.shutdown().await;
    }

    /// Without a TLS close message, the other side does not take the data for complete.
    fn abort(self) {}
}

/// The two directions of an HTTP/2 stream. If the other side of the relay fails, the stream is reset with
/// `reset_reason`: `CONNECT_ERROR` after CONNECT (RFC 9113, section 8.5), `CANCEL` for a WebSocket (RFC 8441, section
/// 5).
pub const fn http2_ends(recv: RecvStream, send: SendStream<Bytes>, reset_reason: Reason) -> (impl Source, impl Sink) {
    (Http2Source(recv), Http2Sink { stream: send, reset_reason })
}

struct Http2Source(RecvStream);

struct Http2Sink {
    stream: SendStream<Bytes>,
    reset_reason: Reason,
}

impl Source for Http2Source {
    async fn next(&mut self) -> io::Result<Bytes> {
        loop {
            let Some(data) = self.0.data().await else { return Ok(Bytes::new()) };
            let data = data.map_err(io::Error::other)?;
            let _ = self.0.flow_control().release_capacity(data.len());
            if !data.is_empty() {
                return Ok(data);
            }
        }
    }
}

impl Sink for Http2Sink {
    async fn send(&mut self, bytes: Bytes) -> io::Result<()> {
        send_data(&mut self.stream, bytes, false).await.map_err(io::Error::other)
    }

    async fn end(&mut self) {
        let _ = self.stream.send_data(Bytes::new(), true);
    }

    fn abort(mut self) {
        self.stream.send_reset(self.reset_reason);
    }
}
