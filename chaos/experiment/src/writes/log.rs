//! Issues the values of a probe, and remembers the outcome of each write.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use starling_proto::clock;

/// The first value of a probe is drawn from this range, so that the values of earlier runs hide no loss. Nine digits
/// differ from counts and timestamps in the output of `read`, and fit a 32-bit column.
pub(crate) const FIRST_VALUES: std::ops::Range<u64> = 100_000_000..990_000_000;

/// One run of the command `write`, or one `add` of a client.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(crate) value: u64,
    pub(super) host: Option<String>,
    /// The time of its acknowledgement, or else of its start, in Unix milliseconds.
    pub(super) at: u64,
    /// `None` if the store has acknowledged the write.
    pub(super) failure: Option<String>,
}

/// The writes of one probe on all its hosts.
#[derive(Debug)]
pub(crate) struct WriteLog {
    next_value: AtomicU64,
    /// By value.
    writes: Mutex<BTreeMap<u64, Write>>,
}

impl WriteLog {
    pub(crate) fn new() -> Self {
        Self { next_value: rand::random_range(FIRST_VALUES).into(), writes: Mutex::default() }
    }

    /// Issues the next value. Its outcome is unknown until [`Self::end`].
    pub(crate) fn begin(&self, host: Option<String>) -> Write {
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        let write = Write { value, host, at: clock::now_millis(), failure: Some("it was cancelled".to_owned()) };
        self.writes.lock().insert(value, write.clone());
        write
    }

    /// `failure` is `None` if the store has acknowledged the write.
    pub(crate) fn end(&self, write: Write, failure: Option<String>) {
        let at = if failure.is_none() { clock::now_millis() } else { write.at };
        self.writes.lock().insert(write.value, Write { at, failure, ..write });
    }

    pub(super) fn writes(&self) -> Vec<Write> {
        self.writes.lock().values().cloned().collect()
    }

    pub(super) fn forget_failures(&self) {
        self.writes.lock().retain(|_, write| write.failure.is_none());
    }
}
