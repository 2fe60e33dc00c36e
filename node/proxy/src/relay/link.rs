//! The stream to a linked mesh, in place of the local connection of a relay.

use std::io;

use bytes::Bytes;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::stream::MAX_READ_SIZE;
use starling_proto::ErrorCode;

use super::local::{Sink, Source};

impl Source for &mut RecvHalf {
    async fn next_within(&mut self, limit: usize) -> io::Result<Bytes> {
        let read = self.read_raw(limit.min(MAX_READ_SIZE)).await;
        Ok(read.map_err(io::Error::other)?.unwrap_or_default())
    }
}

impl Sink for &mut SendHalf {
    async fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> io::Result<()> {
        for buffer in buffers.drain(..) {
            self.write_raw(buffer).await.map_err(io::Error::other)?;
        }

        // A bulk transfer must not fill the connection's buffer, which all calls of the link share.
        self.wait_for_network().await;
        Ok(())
    }

    async fn end(&mut self) {
        // The other direction reports a stream that has failed.
        let _ = self.finish();
    }

    fn abort(self) {
        self.reset(ErrorCode::Cancelled);
    }
}
