//! Decides when a stream should leave QUIC for TCP (decision 19).

use std::time::{Duration, Instant};

/// Number of bytes that justifies another handshake on any path, if they pass within [`MAX_BULK_TIME`].
const MIN_BULK_BYTES: u64 = 16 << 20;
/// Slower streams stay on QUIC, which recovers from an outage sooner.
const MAX_BULK_TIME: Duration = Duration::from_secs(30);
/// Number of bytes after which the rate is looked at.
const STEP: u64 = 4 << 20;
/// A stream that needs no more round trips for a step uses almost half of its window, which will soon limit it.
const MAX_ROUND_TRIPS: u32 = 16;
/// A stream counts as slowed once it has lost this much time within twice as long.
const MIN_LOST_TIME: Duration = Duration::from_secs(2);

/// Recognizes a large and fast transfer.
#[derive(Debug)]
pub struct RateMeter {
    step: Mark,
    bulk: Mark,
}

/// The total of a transfer at some time.
#[derive(Debug, Clone, Copy)]
struct Mark {
    bytes: u64,
    at: Instant,
}

impl RateMeter {
    /// Starts when the transfer has carried `total` bytes.
    pub const fn new(total: u64, now: Instant) -> Self {
        let mark = Mark { bytes: total, at: now };
        Self { step: mark, bulk: mark }
    }

    /// The total at which to call [`Self::is_bulk`] next.
    pub const fn next_check(&self) -> u64 {
        self.step.bytes + STEP
    }

    /// Whether the transfer should move. `long_path_rtt`: the round-trip time, if the path is long.
    pub fn is_bulk(&mut self, total: u64, long_path_rtt: Option<Duration>, now: Instant) -> bool {
        let mark = Mark { bytes: total, at: now };
        let step = std::mem::replace(&mut self.step, mark);
        if long_path_rtt.is_some_and(|rtt| now - step.at <= (MAX_ROUND_TRIPS * rtt).min(MAX_BULK_TIME / 4)) {
            return true;
        }

        total - self.bulk.bytes >= MIN_BULK_BYTES && now - std::mem::replace(&mut self.bulk, mark).at <= MAX_BULK_TIME
    }
}

/// Adds up the time that a stream loses to packet loss.
#[derive(Debug, Default)]
pub struct LossMeter {
    since: Option<Instant>,
    lost: Duration,
}

impl LossMeter {
    /// Adds `lost`, and returns whether the stream now counts as slowed; if so, the sum restarts. A single wait is never
    /// enough, because it may have been an outage.
    pub fn add(&mut self, lost: Duration, now: Instant) -> bool {
        if self.since.is_none_or(|since| now > since + 2 * MIN_LOST_TIME) {
            *self = Self { since: Some(now), lost: Duration::ZERO };
        }

        self.lost += lost.min(MIN_LOST_TIME / 2);
        let is_slowed = self.lost >= MIN_LOST_TIME;
        if is_slowed {
            self.since = None;
        }
        is_slowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The mebibytes after which a transfer moves, if its steps have these rates in bytes per second.
    fn moves_after(rates: &[u64], long_path_rtt: Option<Duration>) -> Option<u64> {
        let mut now = Instant::now();
        let mut meter = RateMeter::new(0, now);
        rates.iter().find_map(|rate| {
            let total = meter.next_check();
            now += Duration::from_millis(STEP * 1_000 / rate);
            meter.is_bulk(total, long_path_rtt, now).then_some(total >> 20)
        })
    }

    #[test]
    fn slow_transfer_stays_whatever_its_total_until_it_speeds_up() {
        let slow = [100_000; 100];
        assert_eq!(moves_after(&slow, None), None);
        assert_eq!(moves_after(&slow, Some(Duration::from_secs(5))), None);
        assert_eq!(moves_after(&[&slow[..], &[10_000_000; 8]].concat(), None), Some(416));
    }

    #[test]
    fn transfer_moves_early_only_if_its_window_limits_it() {
        let rtt = Some(Duration::from_millis(200));
        assert_eq!(moves_after(&[3_000_000; 8], rtt), Some(4));
        assert_eq!(moves_after(&[1_000_000; 8], rtt), Some(16));
        assert_eq!(moves_after(&[3_000_000; 8], None), Some(16));
    }

    #[test]
    fn stream_is_slowed_if_it_loses_most_of_its_time_but_not_after_an_outage() {
        let is_slowed = |waits: u32, lost_ms, interval_ms| {
            let start = Instant::now();
            let mut meter = LossMeter::default();
            (0..waits).any(|wait| {
                meter.add(Duration::from_millis(lost_ms), start + wait * Duration::from_millis(interval_ms))
            })
        };

        assert!(is_slowed(10, 200, 200));
        assert!(!is_slowed(1_000, 200, 1_000));
        assert!(!is_slowed(10, 10_000, 10_000));
    }
}
