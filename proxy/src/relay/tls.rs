use std::io;

use bytes::Bytes;
use starling_http::stream::MAX_READ_SIZE;
use starling_transport::edge::EdgeStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::relay::{Sink, Source};

/// The two directions of a TLS connection.
pub(super) fn tls_ends(stream: EdgeStream) -> (impl Source, impl Sink) {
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
