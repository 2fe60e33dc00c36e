//! Notices when the server of TCP connections responds more slowly than usual.
//!
//! A response time lasts from a client's message to the server's response. The response is overdue while the client has
//! waited for a second or more, which is normal for a blocking command.

use std::ops::Range;
use std::time::Duration;

use super::clock::Clock;
use super::usual::Usual;
use crate::counts::Times;
use crate::message::{Run, TcpReport};
use crate::windows::MINUTE;

/// A slow response takes at least this much longer than usual. Lower than for requests, which may wait for many queries in
/// turn.
const MIN_SLOWDOWN: Duration = Duration::from_millis(10);
/// A second is slow from one slow response of this many. Handshakes and `BEGIN` stay fast while queries are slow.
const SLOW_ONE_OF: u64 = 50;
/// A blocking command that is repeated is overdue again within this many seconds.
const MAX_OVERDUE_GAP: u64 = 5;
/// Slower responses also count as overdue, because the sample of each second misses a command that blocks for just one
/// second.
const NEARLY_OVERDUE: Duration = Duration::from_millis(900);

/// The response times within the TCP connections of a route.
#[derive(Debug, Default)]
pub(super) struct TcpHistory {
    usual: Usual,
    slow: Run,
    /// The waits of the overdue responses in the last sample, in seconds.
    overdue: Vec<u64>,
    second: u64,
    /// The latest seconds with overdue responses, except those that are older than a minute.
    overdue_seconds: Range<u64>,
}

impl TcpHistory {
    pub(super) fn add_second(&mut self, second: u64, times: Times<'_>, overdue: Vec<u64>) {
        if overdue.iter().any(|wait| *wait <= MINUTE) || times.slower_than(NEARLY_OVERDUE) > 0 {
            self.overdue_seconds = second - self.overdue_for(second)..second;
        }

        self.second = second;
        self.overdue = overdue;

        if let Some(slow) = self.slow_responses(times) {
            self.slow.hit(second, slow);
        }
    }

    pub(super) fn close_bucket(&mut self, second: u64, times: Times<'_>) {
        let is_slow = self.slow_responses(times).is_some();
        self.usual.learn(second, times, is_slow);
    }

    /// For how many seconds some response has been overdue almost without a break; 0 if none is now.
    const fn overdue_for(&self, now: u64) -> u64 {
        let Range { start, end } = self.overdue_seconds;
        if end + MAX_OVERDUE_GAP < now { 0 } else { now - start }
    }

    /// The number of slow responses; `None` if they are too few to count.
    fn slow_responses(&self, times: Times<'_>) -> Option<u64> {
        let limit = self.usual.slow_after(MIN_SLOWDOWN)?.max(self.usual.quantile(0.99)?);
        let slow = times.slower_than(limit);
        (slow > 0 && slow.saturating_mul(SLOW_ONE_OF) >= times.samples()).then_some(slow)
    }

    pub(super) fn report(&self, clock: Clock) -> Option<TcpReport> {
        Some(TcpReport {
            usual_p95: self.usual.micros(0.95)?,
            slow: clock.run(self.slow),
            overdue_for: self.overdue_for(clock.own),
            overdue: if self.second == clock.own { self.overdue.clone() } else { Vec::new() },
        })
    }
}
