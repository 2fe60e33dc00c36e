//! The periods of limits, and the clock that begins and ends the windows of amounts.

use std::fmt;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// A wall clock that is set back by more than this was wrong, and the windows follow it.
const MAX_IGNORED_SETBACK: Duration = Duration::from_hours(1);

/// The period of a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Per {
    /// A rate. All others are amounts, whose windows begin on the full unit in UTC.
    Second,
    Minute,
    Hour,
    Day,
    Month,
}

impl Per {
    /// The word in documents.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Second => "second",
            Self::Minute => "minute",
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Month => "month",
        }
    }

    /// Length of a window; a month counts as 31 days.
    pub const fn seconds(self) -> u64 {
        match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3_600,
            Self::Day => 86_400,
            Self::Month => 31 * 86_400,
        }
    }

    /// End of the window that contains `time`. Both are Unix seconds.
    pub(crate) fn window_end(self, time: u64) -> u64 {
        if self == Self::Month
            && let Some(end) = start_of_next_month(time)
        {
            return end;
        }
        (time / self.seconds()).saturating_add(1).saturating_mul(self.seconds())
    }
}

/// In Unix seconds, like `time`. `None` if the date is out of range.
fn start_of_next_month(time: u64) -> Option<u64> {
    let date = Timestamp::from_second(time.try_into().ok()?).ok()?.to_zoned_datetime(TimeZone::UTC).date();
    let first = date.last_of_month().tomorrow().ok()?.to_zoned_datetime(TimeZone::UTC).ok()?;
    first.timestamp().as_second().try_into().ok()
}

impl fmt::Display for Per {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Wall time that goes on when the host's clock is set back: no window opens twice, and none lasts longer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowClock {
    at: Instant,
    /// Since the Unix epoch.
    time: Duration,
}

impl WindowClock {
    pub(crate) const fn new(at: Instant, time: Duration) -> Self {
        Self { at, time }
    }

    pub(crate) fn time(&self, now: Instant) -> Duration {
        self.time + now.saturating_duration_since(self.at)
    }

    /// Follows a reading of the host's clock. Returns true if this clock went back.
    pub(crate) fn observe(&mut self, now: Instant, wall: Duration) -> bool {
        let own = self.time(now);
        let was_wrong = own > wall + MAX_IGNORED_SETBACK;
        if wall > own || was_wrong {
            *self = Self::new(now, wall);
        }
        was_wrong
    }

    /// Goes on from the time of the previous process, if the host's clock was set back since.
    pub(crate) fn resume(&mut self, saved: Duration) {
        if saved <= self.time + MAX_IGNORED_SETBACK {
            self.time = self.time.max(saved);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_end_on_the_full_unit_in_utc() {
        let seconds = |text: &str| format!("{text}Z").parse::<Timestamp>().unwrap().as_second().cast_unsigned();
        for (per, time, end) in [
            (Per::Minute, "2027-03-31T10:00:00", "2027-03-31T10:01:00"),
            (Per::Hour, "2027-03-31T10:59:59", "2027-03-31T11:00:00"),
            (Per::Day, "2027-03-31T23:59:59", "2027-04-01T00:00:00"),
            (Per::Month, "2027-03-01T00:00:00", "2027-04-01T00:00:00"),
            (Per::Month, "2027-03-31T23:59:59", "2027-04-01T00:00:00"),
            (Per::Month, "2027-02-28T12:00:00", "2027-03-01T00:00:00"),
            (Per::Month, "2028-02-28T12:00:00", "2028-03-01T00:00:00"),
            (Per::Month, "2027-12-31T12:00:00", "2028-01-01T00:00:00"),
        ] {
            assert_eq!(per.window_end(seconds(time)), seconds(end), "{per} {time}");
        }
    }

    #[test]
    fn clock_ignores_a_small_setback_and_follows_a_large_one() {
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let mut clock = WindowClock::new(start, seconds(100_000));
        assert!(!clock.observe(start + seconds(5), seconds(99_994)));
        assert_eq!(clock.time(start + seconds(6)), seconds(100_006));
        assert!(!clock.observe(start + seconds(6), seconds(900_000)));
        assert!(clock.observe(start + seconds(7), seconds(100_007)));
        assert_eq!(clock.time(start + seconds(8)), seconds(100_008));
    }
}
