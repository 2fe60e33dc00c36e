//! The wall clock as Unix time. Times before 1970 count as 0.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::duration::whole_millis;

/// The time from 1970 to `time`.
pub fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The current time in Unix seconds.
pub fn now_secs() -> u64 {
    since_epoch(SystemTime::now()).as_secs()
}

/// The current time in Unix milliseconds.
pub fn now_millis() -> u64 {
    unix_millis(SystemTime::now())
}

/// `time` in Unix milliseconds.
pub fn unix_millis(time: SystemTime) -> u64 {
    whole_millis(since_epoch(time))
}
