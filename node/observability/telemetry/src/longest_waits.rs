//! Tells clients that time out from those that leave early: the latter have waited less than others did for their response.

use std::hash::BuildHasher as _;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use foldhash::fast::FixedState;

use crate::call_result::CallResult;
use crate::{RequestRecord, path_group};

/// Groups of paths are hashed to this many slots, so that one slow path hides few timeouts of others.
const SLOTS: usize = 32;
/// No timeout is shorter, and equal timeouts differ by less.
const TOLERANCE: Duration = Duration::from_millis(25);

/// The longest served requests of an edge in milliseconds: of this minute, and of the last one with traffic.
#[derive(Debug, Default)]
pub(crate) struct LongestWaits([[AtomicU32; 2]; SLOTS]);

impl LongestWaits {
    /// Learns from a served request, and judges an abandoned one.
    #[inline]
    pub(crate) fn has_left_early(&self, record: &RequestRecord, result: CallResult) -> bool {
        if record.duration <= TOLERANCE {
            return result == CallResult::Abandoned;
        }

        #[allow(clippy::cast_possible_truncation, reason = "any bits do")]
        let slot = path_group::hash(FixedState::default().build_hasher(), record.path()) as usize % SLOTS;
        let [current, last] = &self.0[slot];
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);

        if result == CallResult::Served {
            current.fetch_max(millis(record.duration), Relaxed);
        }
        result == CallResult::Abandoned
            && millis(record.duration + TOLERANCE) <= current.load(Relaxed).max(last.load(Relaxed))
    }

    pub(crate) fn begin_minute(&self) {
        for [current, last] in &self.0 {
            last.store(current.swap(0, Relaxed), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::testing::record;

    #[test]
    fn client_leaves_early_if_its_path_has_lately_served_longer_requests() {
        let waits = LongestWaits::default();
        let request = |path: &'static str, millis| RequestRecord {
            target: path.into(),
            duration: Duration::from_millis(millis),
            ..record()
        };
        let is_early = |path, millis| waits.has_left_early(&request(path, millis), CallResult::Abandoned);
        assert!(is_early("/news/1", 5) && !is_early("/news/1", 3_000));

        waits.has_left_early(&request("/news/2", 5_000), CallResult::Served);
        assert!(is_early("/news/1", 3_000) && !is_early("/news/1", 6_000) && !is_early("/cart", 3_000));

        for is_remembered in [true, false] {
            waits.begin_minute();
            assert_eq!(is_early("/news/1", 3_000), is_remembered);
        }
    }
}
