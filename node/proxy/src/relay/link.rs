//! The stream to a linked mesh, in place of the local connection of a relay.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::stream::MAX_READ_SIZE;
use starling_proto::ErrorCode;

use super::local::{Sink, Source};
use super::notices::Pausable;

/// The link's side of a tunnel that can pause.
#[derive(Debug)]
pub(crate) struct LinkEnd {
    pub(crate) pausable: Pausable,
    /// Bytes that the other mesh has sent, as far as [`Counted`] has read them.
    pub(super) received: AtomicU64,
    /// The relay has read the end of the server's direction.
    pub(super) has_server_ended: AtomicBool,
}

impl LinkEnd {
    /// `received`: the number of bytes that were read from the link before.
    pub(crate) const fn new(pausable: Pausable, received: usize) -> Self {
        Self { pausable, received: AtomicU64::new(received as u64), has_server_ended: AtomicBool::new(false) }
    }

    /// Reads `recv`, and counts its bytes for `end`.
    pub(crate) const fn source<'s>(end: Option<&'s Self>, recv: &'s mut RecvHalf) -> impl Source + 's {
        Counted { recv, end }
    }
}

struct Counted<'c> {
    recv: &'c mut RecvHalf,
    end: Option<&'c LinkEnd>,
}

impl Source for Counted<'_> {
    async fn next_within(&mut self, limit: usize) -> io::Result<Bytes> {
        let bytes = self.recv.next_within(limit).await?;
        if let Some(end) = self.end {
            end.received.fetch_add(bytes.len() as u64, Relaxed);
        }
        Ok(bytes)
    }
}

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
