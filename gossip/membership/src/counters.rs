//! Counters of the membership driver, and the heartbeat of its loop. Other threads read both.
//!
//! Names with `chitchat` count anti-entropy, which uses the wire format of that library.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;
use starling_gossip::AntiEntropyCounts;

/// Minimum time between two log lines with the same source and reason, so that a peer cannot fill the log.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters since the start, shared by the tasks of the driver.
        #[derive(Debug, Default)]
        pub(super) struct Counters {
            $(pub(super) $name: AtomicU64,)*
            refused: Mutex<BTreeMap<(&'static str, &'static str), RejectionCount>>,
        }

        /// A snapshot of the driver's counters.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
            /// Rejected input of peers, by source (`datagram`, `join`, `chitchat`, `record`, `control`) and reason.
            pub refused: BTreeMap<&'static str, BTreeMap<&'static str, u64>>,
        }

        impl Counters {
            pub(super) fn snapshot(&self) -> Counts {
                let mut refused: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
                for ((source, reason), entry) in self.refused.lock().iter() {
                    refused.entry(*source).or_default().insert(*reason, entry.count);
                }
                Counts { $($name: self.$name.load(Ordering::Relaxed),)* refused }
            }
        }
    };
}

counters! {
    /// Datagrams received on the gossip port.
    datagrams_received,
    /// Bytes received on the gossip port.
    bytes_received,
    /// Datagrams sent from the gossip port.
    datagrams_sent,
    /// Bytes sent from the gossip port.
    bytes_sent,
    /// Datagrams that the operating system did not accept.
    datagrams_unsent,
    /// Datagrams that the operating system refused for another reason than a full buffer, such as a firewall or a
    /// missing route.
    datagrams_refused,
    /// Dialed control connections.
    dials,
    /// Failed dials.
    dials_failed,
    /// Dials skipped because too many were in progress.
    dials_dropped,
    /// States exchanged with a peer, started by either side.
    joins,
    /// Control streams of peers that got a response.
    control_requests,
    /// Control streams of peers that failed or timed out.
    control_failed,
    /// Valid anti-entropy messages of peers.
    chitchat_received,
    /// Anti-entropy messages sent.
    chitchat_sent,
    /// Anti-entropy messages dropped because a queue was full or the peer was unreachable.
    chitchat_dropped,
    /// Anti-entropy rounds skipped because no values were missing here.
    chitchat_rounds_saved,
    /// Parts of anti-entropy messages that were left out: about unknown nodes, or not new.
    chitchat_skipped,
    /// New values of the catalog.
    values,
    /// Responses to pulls of catalog values.
    pulls,
    /// Pulls skipped because too many were in progress.
    pulls_dropped,
    /// Certificates issued to other nodes and to this one.
    certificates_issued,
    /// Peers that announced that they drain.
    go_aways,
    /// Failed writes to the data directory.
    unwritten,
    /// Commands dropped because the driver's queue was full.
    inputs_dropped,
}

#[derive(Debug, Default)]
struct RejectionCount {
    count: u64,
    logged: Option<Instant>,
}

pub(super) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(super) fn increment_by(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}

impl Counters {
    /// Copies the counters that the engine keeps.
    pub(super) fn set_anti_entropy(&self, counts: AntiEntropyCounts) {
        self.chitchat_received.store(counts.messages, Ordering::Relaxed);
        self.values.store(counts.records, Ordering::Relaxed);
        self.chitchat_skipped.store(counts.skipped_deltas, Ordering::Relaxed);
        self.chitchat_rounds_saved.store(counts.skipped_rounds, Ordering::Relaxed);
    }

    /// Counts rejected input that honest peers may also send, without a log line.
    pub(super) fn count_rejected(&self, source: &'static str, reason: &'static str) {
        let mut refused = self.refused.lock();
        refused.entry((source, reason)).or_default().count += 1;
    }

    /// Counts rejected input and logs it at most once in [`LOG_INTERVAL`].
    pub(super) fn on_rejected(&self, source: &'static str, reason: &'static str, detail: &dyn std::fmt::Display) {
        let now = Instant::now();
        let mut refused = self.refused.lock();
        let entry = refused.entry((source, reason)).or_default();
        entry.count += 1;
        let count = entry.count;
        let is_quiet = entry.logged.is_some_and(|logged| now - logged < LOG_INTERVAL);
        if !is_quiet {
            entry.logged = Some(now);
        }
        drop(refused);
        if is_quiet {
            tracing::debug!(place = source, reason, %detail, "refused");
        } else {
            tracing::warn!(place = source, reason, count, %detail, "refused (counted; named at most once a minute)");
        }
    }
}

/// Heartbeat of an event loop, for a watchdog. Before the loop waits, it sets the time of its next iteration. So an
/// idle loop is not reported, and a blocked one is noticed immediately.
#[derive(Debug)]
pub struct Heartbeat {
    base: Instant,
    /// When the next iteration is due, or when the current one began, in nanoseconds since `base`.
    due: AtomicU64,
    iterations: AtomicU64,
}

/// The loop has ended normally.
const ENDED: u64 = u64::MAX;

impl Heartbeat {
    /// Heartbeat of a loop that starts now.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self { base: now, due: AtomicU64::new(0), iterations: AtomicU64::new(0) }
    }

    fn nanos(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.base).as_nanos()).unwrap_or(ENDED - 1)
    }

    /// The loop waits until `due` at the latest.
    pub fn expect_by(&self, due: Instant) {
        self.due.store(self.nanos(due), Ordering::Relaxed);
    }

    /// The loop continues after a wait.
    pub fn next_iteration(&self, now: Instant) {
        self.due.store(self.nanos(now), Ordering::Relaxed);
        self.iterations.fetch_add(1, Ordering::Relaxed);
    }

    /// The loop has ended normally.
    pub fn end(&self) {
        self.due.store(ENDED, Ordering::Relaxed);
    }

    /// How late the loop is. Includes the duration of its current iteration.
    #[must_use]
    pub fn lateness(&self, now: Instant) -> Duration {
        Duration::from_nanos(self.nanos(now).saturating_sub(self.due.load(Ordering::Relaxed)))
    }

    /// Number of iterations.
    #[must_use]
    pub fn iterations(&self) -> u64 {
        self.iterations.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_counted_by_source_and_reason() {
        let counters = Counters::default();
        counters.on_rejected("datagram", "replay", &"10.0.0.1:1");
        counters.on_rejected("datagram", "replay", &"10.0.0.1:1");
        counters.on_rejected("join", "version", &"a");
        increment(&counters.joins);
        let counts = counters.snapshot();
        assert_eq!(counts.refused["datagram"]["replay"], 2);
        assert_eq!((counts.refused["join"]["version"], counts.joins), (1, 1));
    }

    #[test]
    fn loop_is_late_after_its_deadline_and_while_it_works() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let heartbeat = Heartbeat::new(start);
        heartbeat.expect_by(at(5_000));
        assert_eq!(heartbeat.lateness(at(4_999)), Duration::ZERO);
        assert_eq!(heartbeat.lateness(at(5_300)), Duration::from_millis(300));
        heartbeat.next_iteration(at(5_300));
        assert_eq!(heartbeat.iterations(), 1);
        assert_eq!(heartbeat.lateness(at(7_300)), Duration::from_secs(2));
        heartbeat.expect_by(at(8_000));
        heartbeat.next_iteration(at(7_400));
        assert_eq!(heartbeat.iterations(), 2);
        heartbeat.end();
        assert_eq!(heartbeat.lateness(at(1_000_000)), Duration::ZERO);
    }
}
