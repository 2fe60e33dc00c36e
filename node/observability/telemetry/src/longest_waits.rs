//! Tells clients that time out from those that leave early: the latter have waited less than others did for their response.
//!
//! A client has *left early* if it cancelled sooner than requests for the same path are sometimes served, as with a long
//! poll. Such a cancellation does not count as a timeout.

use std::hash::BuildHasher as _;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use foldhash::fast::FixedState;
use parking_lot::Mutex;

use crate::{RequestRecord, path_group};

/// Maximum number of path groups of an edge: those with the longest requests.
const MAX_PATHS: usize = 8;
/// A client that leaves sooner has changed its mind.
const MIN_TIMEOUT: Duration = Duration::from_millis(25);
/// Equal timeouts differ by less than this.
const TOLERANCE: Duration = Duration::from_millis(25);
/// From this wait on, a few slow responses do not excuse a cancellation: the path's mean latency must be a quarter of the
/// wait.
const LONG_WAIT: Duration = Duration::from_millis(500);

/// The paths of an edge that have served slow requests in this minute, or in the last one with traffic.
#[derive(Debug, Default)]
pub(crate) struct LongestWaits {
    paths: Mutex<Vec<SlowPath>>,
    /// Some path has taken `LONG_WAIT` or longer. Only then do fast requests take the lock, to count toward the mean.
    has_long_waits: AtomicBool,
}

#[derive(Debug)]
struct SlowPath {
    hash: u64,
    /// The longest request of this minute, and of the previous minute.
    longest: [Duration; 2],
    /// Number and total time of the served requests. Both are halved each minute.
    served: u32,
    total: Duration,
}

impl SlowPath {
    fn longest(&self) -> Duration {
        self.longest[0].max(self.longest[1])
    }

    /// Whether this path normally takes longer than `wait`, so that a client that cancelled after that time has left early.
    fn excuses(&self, wait: Duration) -> bool {
        wait + TOLERANCE <= self.longest() && (wait < LONG_WAIT || wait / 4 <= self.total / self.served.max(1))
    }
}

impl LongestWaits {
    #[inline]
    pub(crate) fn on_served(&self, record: &RequestRecord) {
        if record.duration > MIN_TIMEOUT + TOLERANCE || self.has_long_waits.load(Relaxed) {
            self.add(hash(record), record.duration);
        }
    }

    fn add(&self, hash: u64, duration: Duration) {
        let mut paths = self.paths.lock();
        if let Some(path) = paths.iter_mut().find(|path| path.hash == hash) {
            path.longest[0] = path.longest[0].max(duration);
            path.served = path.served.saturating_add(1);
            path.total = path.total.saturating_add(duration);
        } else if duration > MIN_TIMEOUT {
            paths.push(SlowPath { hash, longest: [duration, Duration::ZERO], served: 1, total: duration });
            paths.sort_by_key(|path| std::cmp::Reverse(path.longest()));
            paths.truncate(MAX_PATHS);
        }

        if duration >= LONG_WAIT {
            self.has_long_waits.store(true, Relaxed);
        }
    }

    pub(crate) fn has_left_early(&self, abandoned: &RequestRecord) -> bool {
        let hash = hash(abandoned);
        abandoned.duration <= MIN_TIMEOUT
            || self.paths.lock().iter().any(|path| path.hash == hash && path.excuses(abandoned.duration))
    }

    pub(crate) fn begin_minute(&self) {
        let mut paths = self.paths.lock();
        for path in paths.iter_mut() {
            path.longest = [Duration::ZERO, path.longest[0]];
            path.served /= 2;
            path.total /= 2;
        }

        paths.retain(|path| path.longest() > MIN_TIMEOUT);
        self.has_long_waits.store(paths.iter().any(|path| path.longest() >= LONG_WAIT), Relaxed);
    }
}

fn hash(record: &RequestRecord) -> u64 {
    path_group::hash(FixedState::default().build_hasher(), record.path())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::testing::record;

    fn request(path: &'static str, millis: u64) -> RequestRecord {
        RequestRecord { target: path.into(), duration: Duration::from_millis(millis), ..record() }
    }

    #[test]
    fn one_patient_client_hides_no_timeouts_of_a_fast_path() {
        let waits = LongestWaits::default();
        waits.on_served(&request("/cart", 2_500));
        for _ in 0..20 {
            waits.on_served(&request("/cart", 5));
        }

        assert!(!waits.has_left_early(&request("/cart", 1_000)));
    }

    #[test]
    fn client_leaves_early_if_its_path_has_lately_served_longer_requests() {
        let waits = LongestWaits::default();
        let is_early = |path, millis| waits.has_left_early(&request(path, millis));
        assert!(is_early("/news/1", 5) && !is_early("/news/1", 3_000));

        waits.on_served(&request("/news/2", 5_000));
        assert!(is_early("/news/1", 3_000) && !is_early("/news/1", 6_000) && !is_early("/cart", 3_000));

        for is_remembered in [true, false] {
            waits.begin_minute();
            assert_eq!(is_early("/news/1", 3_000), is_remembered);
        }
    }
}
