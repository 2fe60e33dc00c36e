//! Keeps a client's connection and its first bytes, so that a failed relay can start again at another endpoint.

use std::io;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{Sink, Source};

/// Maximum number of bytes of a connection or a request body that are kept for a retry.
pub const MAX_REPLAY_BYTES: usize = 64 << 10;

/// All bytes of the client. `None` once they are too many, or the service has responded.
type Recording = Mutex<Option<Vec<u8>>>;

/// A client's connection that outlives a failed relay, until the service has sent a byte or closed its direction.
#[derive(Debug)]
pub struct Replay<R, W> {
    source: R,
    sink: W,
    recording: Recording,
}

impl<R: Source, W: Sink> Replay<R, W> {
    /// `early`: the bytes that were read from the connection before, or `None` if it must not be replayed.
    pub fn new((source, sink): (R, W), early: Option<&[u8]>) -> Self {
        let early = early.filter(|early| early.len() <= MAX_REPLAY_BYTES);
        Self { source, sink, recording: Mutex::new(early.map(<[u8]>::to_vec)) }
    }

    /// The two directions, for one relay. If it fails, start another one or call [`Self::abort`].
    pub fn ends(&mut self) -> (impl Source, impl Sink) {
        (Recorded(&mut self.source, &self.recording), Recorded(&mut self.sink, &self.recording))
    }

    /// All bytes that the client has sent; `None` if the connection cannot be replayed.
    pub fn recorded(&mut self) -> Option<Bytes> {
        self.recording.get_mut().as_deref().map(Bytes::copy_from_slice)
    }

    /// Aborts the connection, so that the client does not take the data for complete.
    pub fn abort(self) {
        self.sink.abort();
    }
}

/// A source that adds to the recording, or a sink that ends it.
struct Recorded<'r, T>(&'r mut T, &'r Recording);

impl<R: Source> Source for Recorded<'_, R> {
    async fn next(&mut self) -> io::Result<Bytes> {
        let bytes = self.0.next().await?;
        match &mut *self.1.lock() {
            Some(recorded) if recorded.len() + bytes.len() <= MAX_REPLAY_BYTES => recorded.extend_from_slice(&bytes),
            recording => *recording = None,
        }
        Ok(bytes)
    }
}

impl<W: Sink> Sink for Recorded<'_, W> {
    async fn send(&mut self, bytes: Bytes) -> io::Result<()> {
        *self.1.lock() = None;
        self.0.send(bytes).await
    }

    async fn send_all(&mut self, buffers: &mut Vec<Bytes>) -> io::Result<()> {
        // A relay also calls this before it reports an error.
        if !buffers.is_empty() {
            *self.1.lock() = None;
        }
        self.0.send_all(buffers).await
    }

    async fn end(&mut self) {
        *self.1.lock() = None;
        self.0.end().await;
    }

    fn abort(self) {}
}
