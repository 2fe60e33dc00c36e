//! Converts the times of a report to the clock of the querying node.

use crate::message::{Event, Query, Run};
use crate::windows::HOUR;

/// Clocks that differ by at most this count as equal, in seconds: a query takes time, and the last tick is a second old.
const MAX_CLOCK_TOLERANCE: u64 = 3;

/// One moment on the clock of this node, and on the clock of the querying node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    pub(super) own: u64,
    other: u64,
}

impl Clock {
    pub(super) const fn new(own: u64, query: &Query) -> Self {
        let is_same_clock = query.now.abs_diff(own) <= MAX_CLOCK_TOLERANCE;
        Self { own, other: if is_same_clock { own } else { query.now } }
    }

    pub(super) const fn to_other(self, time: u64) -> u64 {
        time.saturating_add(self.other).saturating_sub(self.own)
    }

    pub(super) const fn to_own(self, time: u64) -> u64 {
        time.saturating_add(self.own).saturating_sub(self.other)
    }

    pub(super) fn event(self, event: &Event) -> Event {
        let at = self.to_other(event.at / 1_000).saturating_mul(1_000).saturating_add(event.at % 1_000);
        Event { at, ..event.clone() }
    }

    /// A run on the clock of the querying node; `None` if it is empty or ended more than an hour ago.
    pub(super) fn run(self, run: Run) -> Option<Run> {
        let first = self.to_other(run.first);
        let last = self.to_other(run.last);
        (run.hits > 0 && run.last + HOUR > self.own).then_some(Run {
            first,
            last,
            is_active: run.goes_on(self.own),
            ..run
        })
    }
}
