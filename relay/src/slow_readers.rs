//! Timeouts for clients that do not read their responses, and sending on HTTP/2 at the pace of the reader.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, SendStream};
use tokio::time::Instant;

/// Number of stalled clients per shard above which [`SHORT_TIMEOUT`] applies. Each keeps up to 1 MiB of its response in
/// memory.
const MAX_STALLED: usize = 256;
/// Timeout while too many clients are stalled.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the stalled clients of a shard: each holds a clone.
#[derive(Debug, Default)]
pub struct SlowReaders(Arc<()>);

/// Maximum time for which a client may read nothing of its response.
#[derive(Debug, Clone, Copy)]
pub struct SendTimeout<'s> {
    max: Duration,
    readers: &'s SlowReaders,
}

impl SlowReaders {
    /// The timeout of a client: `max`, or `SHORT_TIMEOUT` while too many clients are stalled.
    pub const fn timeout(&self, max: Duration) -> SendTimeout<'_> {
        SendTimeout { max, readers: self }
    }

    fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

impl SendTimeout<'_> {
    /// Waits until the client reads; `None` on timeout.
    pub async fn wait<T>(&self, reading: impl Future<Output = T>) -> Option<T> {
        let _stalled = Arc::clone(&self.readers.0);
        let deadline = Instant::now() + self.max;
        let mut reading = pin!(reading);
        loop {
            let check_at = deadline.min(Instant::now() + SHORT_TIMEOUT);
            if let Ok(result) = tokio::time::timeout_at(check_at, reading.as_mut()).await {
                return Some(result);
            }
            if check_at == deadline || self.readers.count() > MAX_STALLED {
                return None;
            }
        }
    }
}

/// Sends data as fast as the other side reads it, with the end of the stream if `end`.
pub async fn send_data(stream: &mut SendStream<Bytes>, data: Bytes, end: bool) -> Result<(), h2::Error> {
    match send_data_within(stream, data, end, None).await {
        // Cannot happen without a timeout.
        Ok(()) | Err(SendDataError::Timeout) => Ok(()),
        Err(SendDataError::Closed(error)) => Err(error),
    }
}

/// Like [`send_data`], with an optional timeout for each wait.
///
/// # Errors
/// If the stream is closed, or the timeout passes.
pub async fn send_data_within(
    stream: &mut SendStream<Bytes>,
    mut data: Bytes,
    end: bool,
    timeout: Option<SendTimeout<'_>>,
) -> Result<(), SendDataError> {
    if data.is_empty() && end {
        return Ok(stream.send_data(data, true)?);
    }
    while !data.is_empty() {
        stream.reserve_capacity(data.len());
        let capacity = match stream.capacity() {
            0 => {
                let waiting = poll_fn(|cx| stream.poll_capacity(cx));
                let granted = match timeout {
                    Some(timeout) => timeout.wait(waiting).await.ok_or(SendDataError::Timeout)?,
                    None => waiting.await,
                };
                granted.ok_or(Reason::CANCEL).map_err(h2::Error::from)??
            }
            capacity => capacity,
        };
        let piece = data.split_to(capacity.min(data.len()));
        if !piece.is_empty() {
            stream.send_data(piece, end && data.is_empty())?;
        }
    }
    Ok(())
}

/// Why data was not sent on an HTTP/2 stream.
#[derive(Debug)]
pub enum SendDataError {
    /// The stream or its connection is closed.
    Closed(h2::Error),
    /// The other side did not read in time.
    Timeout,
}

impl From<h2::Error> for SendDataError {
    fn from(error: h2::Error) -> Self {
        Self::Closed(error)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::future::join_all;

    use super::*;

    /// Number of clients, out of `clients` stalled ones, that timed out after `seconds`.
    async fn timed_out(clients: usize, seconds: u64) -> usize {
        let readers = SlowReaders::default();
        let timeout = readers.timeout(Duration::from_mins(1));
        let waits =
            (0..clients).map(|_| tokio::time::timeout(Duration::from_secs(seconds), timeout.wait(pending::<()>())));
        let timed_out = join_all(waits).await.into_iter().flatten().count();
        assert_eq!(readers.count(), 0);
        timed_out
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_is_short_while_too_many_clients_are_stalled() {
        assert_eq!(timed_out(MAX_STALLED, 59).await, 0);
        assert_eq!(timed_out(MAX_STALLED, 61).await, MAX_STALLED);
        assert_eq!(timed_out(MAX_STALLED + 9, 6).await, 9);
        let readers = SlowReaders::default();
        assert_eq!(readers.timeout(Duration::ZERO).wait(async { 7 }).await, Some(7));
    }
}
