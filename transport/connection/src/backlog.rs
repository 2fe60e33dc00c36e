//! Estimates how much data of each tunnel waits in quinn for the network, so that the rest can stay in its program's socket.
//! A pause must first deliver this backlog, and all other connections of a restarting node wait for that (decision 26).
//!
//! quinn reports only how many bytes the whole connection has sent. But it serves the streams in turn, so each gets an equal share.

use std::task::{Poll, Waker};

/// Backlog that a tunnel may always have, in bytes.
const MIN_LIMIT: u64 = 8 << 10;
/// Each write is counted as 1/8 larger, because the sent bytes include headers, acknowledgements and retransmissions.
///
/// The estimate is therefore too high, until [`Backlog::clear`] corrects it.
const OVERHEAD_DIVISOR: u64 = 8;
/// Maximum estimated backlog of a stream in bytes, above any flow-control window. It limits how far the estimate can drift.
const MAX_UNSENT: u64 = 2 << 20;
/// Minimum size of a large write, in bytes. Smaller writes are sent in their stream's first turns, so they share the
/// counter `small`.
const MIN_LARGE_WRITE: u64 = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The streams with unsent data of large writes. Tracking begins with a large write of a tunnel, and ends when this is empty.
    streams: Vec<StreamBacklog>,
    /// Unsent bytes of small writes.
    small: u64,
    /// The congestion window of the connection.
    window: u64,
    /// The connection sends nothing, or has moved to another path with another congestion controller.
    is_stalled: bool,
    /// Number of transmissions.
    sends: u64,
}

#[derive(Debug)]
struct StreamBacklog {
    stream: u64,
    unsent: u64,
    writer: Option<Waker>,
}

impl Backlog {
    pub(crate) const fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Whether this write starts the tracking of unsent data.
    pub(crate) const fn starts_with(is_tunnel: bool, bytes: u64) -> bool {
        is_tunnel && bytes >= MIN_LARGE_WRITE
    }

    pub(crate) fn on_written(&mut self, stream: u64, bytes: u64) {
        let estimate = bytes + bytes / OVERHEAD_DIVISOR;

        match self.streams.iter_mut().find(|known| known.stream == stream) {
            Some(known) => known.unsent = (known.unsent + estimate).min(MAX_UNSENT),
            None if bytes < MIN_LARGE_WRITE => self.small += estimate,
            None if self.is_stalled => {}
            None => self.streams.push(StreamBacklog { stream, unsent: estimate, writer: None }),
        }
    }

    /// Deducts a transmission of `bytes`: first from the small writes, then equally from all streams. Wakes the writers
    /// that have room again.
    pub(crate) fn on_sent(&mut self, bytes: u64, window: u64) {
        self.window = window;
        self.sends += 1;
        self.is_stalled = false;

        let small = self.small.min(bytes);
        self.small -= small;

        let share = (bytes - small).div_ceil(self.streams.len().max(1) as u64);
        let limit = self.limit();
        self.streams.retain_mut(|stream| {
            stream.unsent = stream.unsent.saturating_sub(share);
            if stream.unsent <= limit {
                stream.wake();
            }
            stream.unsent > 0
        });
    }

    /// Resets the estimate and wakes all writers. Call it when quinn has nothing left to send.
    pub(crate) fn clear(&mut self) {
        self.small = 0;
        self.streams.drain(..).for_each(|mut stream| stream.wake());
    }

    pub(crate) const fn sends(&self) -> u64 {
        self.sends
    }

    /// Holds back no tunnel until the next transmission.
    pub(crate) fn on_stalled(&mut self) {
        self.is_stalled = true;
        self.clear();
    }

    /// Ready once the stream has at most its share of one congestion window left to send.
    pub(crate) fn poll_room(&mut self, stream: u64, waker: &Waker) -> Poll<()> {
        let limit = self.limit();
        let Some(full) = self.streams.iter_mut().find(|known| known.stream == stream && known.unsent > limit) else {
            return Poll::Ready(());
        };

        full.writer = Some(waker.clone());
        Poll::Pending
    }

    /// The backlog that each tunnel may have, in bytes.
    pub(crate) fn limit(&self) -> u64 {
        MIN_LIMIT.max(self.window / self.streams.len().max(1) as u64)
    }
}

impl StreamBacklog {
    fn wake(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 64 << 10;
    const PACKET: u64 = 1400;
    const PAYLOAD: u64 = 1360;

    fn has_room(backlog: &mut Backlog, stream: u64) -> bool {
        backlog.poll_room(stream, Waker::noop()).is_ready()
    }

    /// Sends 50 MB in turns. The first `tunnels` streams wait for room, and the others keep 1 MiB queued. Returns the bytes that
    /// each stream has sent, and the largest real backlog of a tunnel.
    fn transfer(streams: usize, tunnels: usize, window: u64) -> (Vec<u64>, u64) {
        let mut backlog = Backlog::default();
        let mut queued = vec![0; streams];
        let mut sent = vec![0; streams];
        let mut largest = 0;

        for turn in (0..streams).cycle().take(36_000) {
            for (index, stream) in (0..streams).zip(0..) {
                if if index < tunnels { has_room(&mut backlog, stream) } else { queued[index] < 1 << 20 } {
                    backlog.on_written(stream, CHUNK);
                    queued[index] += CHUNK;
                }
            }
            largest = queued[..tunnels].iter().fold(largest, |largest, bytes| largest.max(*bytes));

            let payload = queued[turn].min(PAYLOAD);
            queued[turn] -= payload;
            sent[turn] += payload;
            if payload > 0 {
                backlog.on_sent(PACKET, window);
            } else if queued.iter().all(|bytes| *bytes == 0) {
                backlog.clear();
            }
        }
        (sent, largest)
    }

    #[test]
    fn tunnels_keep_the_connection_busy_with_about_one_window_of_backlog() {
        for (tunnels, window) in [(1, 50_000), (1, 500_000), (12, 125_000)] {
            let (sent, largest) = transfer(tunnels, tunnels, window);
            assert!(largest <= MIN_LIMIT.max(window / tunnels as u64) + CHUNK, "{tunnels}, {window}: {largest}");
            assert!(sent.iter().sum::<u64>() >= 35_000 * PAYLOAD, "{tunnels}, {window}: {sent:?}");
        }
    }

    #[test]
    fn tunnel_gets_its_share_beside_a_stream_that_does_not_wait() {
        let (sent, _) = transfer(2, 1, 125_000);
        assert!(4 * sent[0] >= 3 * sent[1], "{sent:?}");
    }

    #[test]
    fn small_writes_do_not_wait_for_bulk_transfers() {
        let mut backlog = Backlog::default();
        backlog.on_written(0, 1 << 20);
        backlog.on_written(4, 100);
        assert!(!has_room(&mut backlog, 0) && has_room(&mut backlog, 4));
    }

    #[test]
    fn stalled_connection_holds_back_no_tunnel_until_it_sends_again() {
        let mut backlog = Backlog::default();
        backlog.on_written(0, CHUNK);
        backlog.on_stalled();
        backlog.on_written(0, CHUNK);
        assert!(has_room(&mut backlog, 0));

        backlog.on_sent(PACKET, 0);
        backlog.on_written(0, CHUNK);
        assert!(!has_room(&mut backlog, 0));
    }
}
