//! Notices when the server of TCP connections responds more slowly than usual.

use std::time::Duration;

use super::clock::Clock;
use super::usual::Usual;
use crate::counts::Times;
use crate::message::{Run, TcpReport};

/// Lower than for requests, because one request may wait for many queries in turn.
const MIN_SLOWDOWN: Duration = Duration::from_millis(10);
/// A second is slow from one slow response of this many. Handshakes and `BEGIN` stay fast while queries are slow.
const SLOW_ONE_OF: u64 = 50;

/// The response times within the TCP connections of a route.
#[derive(Debug, Default)]
pub(super) struct TcpHistory {
    usual: Usual,
    slow: Run,
    /// Of the last sample.
    overdue: Vec<u64>,
    second: u64,
}

impl TcpHistory {
    pub(super) fn add_second(&mut self, second: u64, times: Times<'_>, overdue: Vec<u64>) {
        self.second = second;
        self.overdue = overdue;

        if let Some(slow) = self.slow_responses(times) {
            self.slow.hit(second, slow);
        }
    }

    pub(super) fn close_bucket(&mut self, second: u64, times: Times<'_>) {
        let slow = self.slow_responses(times).map(|_| self.slow);
        self.usual.learn(second, times, slow);
    }

    /// `None` if they are few.
    fn slow_responses(&self, times: Times<'_>) -> Option<u64> {
        let limit = self.usual.slow_after(MIN_SLOWDOWN)?.max(self.usual.quantile(0.99)?);
        let slow = times.slower_than(limit);
        (slow > 0 && slow.saturating_mul(SLOW_ONE_OF) >= times.samples()).then_some(slow)
    }

    pub(super) fn report(&self, clock: Clock) -> Option<TcpReport> {
        let is_telling = self.second == clock.own && self.usual.is_prompt();
        Some(TcpReport {
            usual_p95: self.usual.p95_micros()?,
            slow: clock.run(self.slow),
            overdue: if is_telling { self.overdue.clone() } else { Vec::new() },
        })
    }
}
