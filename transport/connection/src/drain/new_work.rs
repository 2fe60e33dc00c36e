//! The work that begins during a drain. Its durations decide when the node must close for good.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum duration of *short work*. The last closing phase begins early enough for short work to finish, so new work may
/// wait this long.
const MAX_SHORT_WORK: Duration = Duration::from_secs(5);
/// Minimum duration of *slow work*. Faster work finishes within any closing phase.
pub(super) const MIN_SLOW_WORK: Duration = Duration::from_millis(400);
/// Only work that ends this close to the deadline says how long the last requests will take.
const RECENT: Duration = MAX_SHORT_WORK.saturating_mul(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WorkId {
    began: Instant,
    number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkKind {
    Request,
    /// A request whose response has an unknown length.
    Stream,
    /// A connection that only waits for the requests that it carries.
    Connection,
}

#[derive(Debug, Default)]
pub(super) struct NewWork {
    running: BTreeMap<WorkId, WorkKind>,
    begun: u64,
    /// The duration of the longest short work that has ended within `RECENT` of the deadline.
    needed: Duration,
}

impl NewWork {
    pub(super) fn begin(&mut self, now: Instant) -> WorkId {
        self.begun += 1;
        let id = WorkId { began: now, number: self.begun };
        self.running.insert(id, WorkKind::Request);
        id
    }

    pub(super) fn set_kind(&mut self, id: WorkId, kind: WorkKind) {
        self.running.entry(id).and_modify(|known| *known = kind);
    }

    /// Whether work of this kind and of such an age runs.
    pub(super) fn has_aged(&self, kind: WorkKind, ages: Range<Duration>, now: Instant) -> bool {
        self.running.iter().any(|(id, known)| *known == kind && ages.contains(&(now - id.began)))
    }

    /// Whether a stream of such an age runs that may still end. An older one suggests that this node's streams are endless.
    pub(super) fn has_finite_stream(&self, ages: Range<Duration>, now: Instant) -> bool {
        !self.has_aged(WorkKind::Stream, ages.end..Duration::MAX, now) && self.has_aged(WorkKind::Stream, ages, now)
    }

    pub(super) fn forget(&mut self, id: WorkId) {
        self.running.remove(&id);
    }

    pub(super) fn end(&mut self, id: WorkId, time_left: Duration, now: Instant) {
        let took = now - id.began;
        if self.running.remove(&id).is_some() && took <= MAX_SHORT_WORK && time_left <= RECENT {
            self.needed = self.needed.max(took);
        }
    }

    /// Whether work runs for which new work must not wait, such as a stream or a long poll.
    pub(super) fn has_long(&self, now: Instant) -> bool {
        self.running.first_key_value().is_some_and(|(oldest, _)| now - oldest.began > MAX_SHORT_WORK)
    }

    /// Whether work that begins now, and takes as long as recent work, would miss the deadline.
    pub(super) fn is_too_late(&self, time_left: Duration) -> bool {
        time_left <= self.needed
    }

    /// Whether the node must close for good. That is so at the deadline, or earlier if a slow request is running and new
    /// work would no longer finish in time.
    pub(super) fn must_close(&self, time_left: Duration, now: Instant) -> bool {
        let is_slow = |id: &WorkId| (MIN_SLOW_WORK..=MAX_SHORT_WORK).contains(&(now - id.began));
        time_left.is_zero() || (self.is_too_late(time_left) && self.running.keys().any(is_slow))
    }
}
