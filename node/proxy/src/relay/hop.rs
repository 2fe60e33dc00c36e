//! The hop side of a relay: a stream, and after a handover a second one that continues it.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use starling_connection::{Connection, MalformedStream, RecvHalf, SendHalf, StreamError};
use starling_http::stream::MAX_READ_SIZE;
use starling_proto::mesh::v1;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Receiving half of a stream that continues another one.
pub(super) struct Successor {
    pub(super) recv: RecvHalf,
    /// Number of bytes on the previous stream.
    pub(super) after: u64,
}

pub(super) struct HopSource {
    recv: RecvHalf,
    pub(super) received: u64,
    /// The end or the error of the stream, kept for later reads because a stream reports it only once.
    end: Option<Result<(), StreamError>>,
    /// Delivers the successor; `None` if there will be none, or it has arrived.
    successor_channel: Option<oneshot::Receiver<Result<Successor, StreamError>>>,
    successor: Option<Successor>,
}

impl HopSource {
    /// `received` is the number of bytes that were read from `recv` before.
    pub(super) fn new(mut recv: RecvHalf, received: u64) -> Self {
        recv.mark_as_tunnel();
        Self { recv, received, end: None, successor_channel: None, successor: None }
    }

    /// Enables a handover. Returns the channel for the successor.
    pub(super) fn enable_handover(&mut self) -> oneshot::Sender<Result<Successor, StreamError>> {
        let (sender, successor_channel) = oneshot::channel();
        self.successor_channel = Some(successor_channel);
        sender
    }

    pub(super) const fn connection(&self) -> &Connection {
        self.recv.connection()
    }

    /// Reads the next bytes; `None` at the end. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, StreamError> {
        if let Some(end) = &self.end {
            return end.clone().map(|()| None);
        }

        let read = self.read().await;
        if !matches!(read, Ok(Some(_))) {
            self.end = Some(read.clone().map(drop));
        }
        read
    }

    async fn read(&mut self) -> Result<Option<Bytes>, StreamError> {
        loop {
            if let Some(successor) = self.successor.take_if(|successor| successor.after == self.received) {
                // Dropping the previous stream tells the peer that it was read completely.
                self.recv = successor.recv;
            }

            tokio::select! {
                biased;
                bytes = self.recv.read_raw(MAX_READ_SIZE) => {
                    let bytes = bytes?;
                    if bytes.is_none() && self.successor.is_some() {
                        return Err(MalformedStream::Truncated("a stream that another one continues").into());
                    }
                    self.received += bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                    return Ok(bytes);
                }
                successor = receive_from(&mut self.successor_channel) => {
                    self.successor_channel = None;
                    self.successor = successor.transpose()?;
                }
            }
        }
    }
}

pub(super) struct HopSink {
    send: SendHalf,
    pub(super) sent: u64,
    pub(super) has_ended: bool,
    successor_channel: Option<oneshot::Receiver<SendHalf>>,
    /// Ends when the peer has read the previous stream completely. Dropping that stream earlier would lose data.
    previous: Option<JoinHandle<()>>,
}

impl HopSink {
    pub(super) const fn new(send: SendHalf) -> Self {
        Self { send, sent: 0, has_ended: false, successor_channel: None, previous: None }
    }

    /// Enables a handover. Returns the channel for the successor.
    pub(super) fn enable_handover(&mut self) -> oneshot::Sender<SendHalf> {
        let (sender, successor_channel) = oneshot::channel();
        self.successor_channel = Some(successor_channel);
        sender
    }

    /// Sends what the peer's window allows, and keeps the rest for [`Self::flush`].
    pub(super) fn write(&mut self, bytes: Bytes) {
        self.sent += bytes.len() as u64;
        let _unflushed = self.send.write_raw(bytes);
    }

    /// Waits until the stream has taken the bytes that `write` has kept. Cancel-safe.
    pub(super) async fn flush(&mut self) -> Result<(), StreamError> {
        self.send.write_raw(Bytes::new()).await
    }

    /// Waits until at most about two congestion windows are unacknowledged. Returns the time that packet loss on a long path
    /// has cost.
    pub(super) async fn wait_for_network(&mut self) -> Duration {
        self.send.wait_for_network().await
    }

    /// Number of bytes to write next. The limit is low if many tunnels share a slow link.
    pub(super) fn write_limit(&self) -> usize {
        self.send.write_limit()
    }

    /// Waits for a successor. Never returns if there is none.
    pub(super) async fn successor(&mut self) -> SendHalf {
        let successor = receive_from(&mut self.successor_channel).await;
        self.successor_channel = None;
        match successor {
            Some(successor) => successor,
            None => pending().await,
        }
    }

    /// Continues on the `successor` stream. Call [`Self::flush`] before and after.
    pub(super) fn hand_over(&mut self, mut successor: SendHalf) {
        let _unflushed = successor.send_head(&v1::TakeOver { after: self.sent });
        let previous = std::mem::replace(&mut self.send, successor);
        self.previous = Some(tokio::spawn(async move {
            let _ = previous.stopped().await;
        }));
    }

    /// Ends the stream after everything was written.
    pub(super) async fn finish(&mut self) -> Result<(), StreamError> {
        if let Some(successor) = self.successor_channel.take().and_then(|mut channel| channel.try_recv().ok()) {
            self.hand_over(successor);
            self.flush().await?;
        }

        self.has_ended = true;
        match self.send.finish() {
            // The stream is already finished if a gateway has forwarded the client's half-close while it waited for the
            // first bytes.
            Err(StreamError::Closed) if self.sent == 0 => Ok(()),
            finished => finished,
        }
    }

    /// Waits until the peer has received everything, or has stopped reading.
    pub(super) async fn wait_until_received(&mut self) {
        if let Some(previous) = self.previous.take() {
            let _ = previous.await;
        }
        let _ = self.send.stopped().await;
    }
}

/// Receives the value of a channel; `None` if its sender was dropped. Never returns if there is no channel.
async fn receive_from<T>(channel: &mut Option<oneshot::Receiver<T>>) -> Option<T> {
    match channel {
        Some(channel) => channel.await.ok(),
        None => pending().await,
    }
}
