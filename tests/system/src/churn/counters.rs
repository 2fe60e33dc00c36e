//! Counters of request outcomes and violations, and the state of a client worker.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::Notify;

/// Further violations are only counted.
const MAX_REPORTED_VIOLATIONS: usize = 50;
const OUTCOMES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Started,
    /// The service sent a complete response.
    Completed,
    /// The mesh sent an error response.
    Refused,
    /// The connection or stream failed.
    Broken,
    Cut,
    /// The request had no fault of its own, but shared a connection with a faulty one.
    Collateral,
    /// The service read the complete request.
    Served,
    /// The request was truncated at the service.
    Unserved,
}

/// Protocol of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Http1,
    Http2,
    Tcp,
    ServerFirst,
    /// HTTP/1.1 with an upgrade to another protocol.
    Upgrade,
}

impl Kind {
    pub(super) const ALL: [Self; 5] = [Self::Http1, Self::Http2, Self::Tcp, Self::ServerFirst, Self::Upgrade];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Http1 => "http1",
            Self::Http2 => "http2",
            Self::Tcp => "tcp",
            Self::ServerFirst => "server-first",
            Self::Upgrade => "upgrade",
        }
    }
}

/// The counters for one kind of connection.
#[derive(Debug, Clone)]
pub(super) struct KindCounters {
    counters: Arc<Counters>,
    kind: Kind,
}

impl KindCounters {
    pub(super) const fn new(counters: Arc<Counters>, kind: Kind) -> Self {
        Self { counters, kind }
    }

    pub(super) fn of(&self, kind: Kind) -> Self {
        Self::new(Arc::clone(&self.counters), kind)
    }

    pub(super) fn count(&self, outcome: Outcome) {
        self.counters.by_kind[self.kind as usize][outcome as usize].fetch_add(1, Relaxed);
        self.counters.count(outcome);
    }

    /// Counts an error response of the mesh with its `code`, or without one a broken connection. `expects_success`: neither client
    /// nor service caused the failure.
    pub(super) fn failed(&self, code: Option<&str>, expects_success: bool) {
        if let Some(code) = code {
            self.count(Outcome::Refused);
            *self.counters.codes.lock().entry(code.to_owned()).or_default() += 1;
        } else {
            self.count(Outcome::Broken);
        }
        if expects_success {
            self.count(Outcome::Collateral);
        }
    }

    pub(super) fn violation(&self, message: String) {
        self.counters.violation(message);
    }
}

/// Shared by clients and services.
#[derive(Debug, Default)]
pub(super) struct Counters {
    counts: [AtomicU64; OUTCOMES],
    /// Outcomes at the clients.
    by_kind: [[AtomicU64; OUTCOMES]; Kind::ALL.len()],
    codes: Mutex<BTreeMap<String, u64>>,
    served_once: Mutex<HashSet<u64>>,
    violations: Mutex<Vec<String>>,
    violation_count: AtomicU64,
}

impl Counters {
    pub(super) fn count(&self, outcome: Outcome) {
        self.counts[outcome as usize].fetch_add(1, Relaxed);
    }

    pub(super) fn counted(&self, outcome: Outcome) -> u64 {
        self.counts[outcome as usize].load(Relaxed)
    }

    pub(super) fn counted_of(&self, kind: Kind, outcome: Outcome) -> u64 {
        self.by_kind[kind as usize][outcome as usize].load(Relaxed)
    }

    /// Error responses of the mesh, by code.
    pub(super) fn codes(&self) -> BTreeMap<String, u64> {
        self.codes.lock().clone()
    }

    /// Records a non-idempotent request at the service. A second arrival is a violation.
    pub(super) fn check_unique(&self, nonce: u64) {
        if !self.served_once.lock().insert(nonce) {
            self.violation(format!("{nonce:016x}: a POST reached the service twice"));
        }
    }

    pub(super) fn violation(&self, message: String) {
        self.violation_count.fetch_add(1, Relaxed);
        let mut reported = self.violations.lock();
        if reported.len() < MAX_REPORTED_VIOLATIONS {
            reported.push(message);
        }
    }

    pub(super) fn violations(&self) -> (u64, Vec<String>) {
        (self.violation_count.load(Relaxed), self.violations.lock().clone())
    }
}

/// State of a worker that opens one connection after another.
pub(super) struct Session {
    pub(super) counters: KindCounters,
    /// Remaining requests of all workers.
    pub(super) left: Arc<AtomicU64>,
    /// Notified when this worker begins a request.
    pub(super) progress: Arc<Notify>,
    pub(super) rng: StdRng,
}

impl Session {
    pub(super) fn begin(&self) {
        self.left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| Some(left.saturating_sub(1))).ok();
        self.counters.count(Outcome::Started);
        self.progress.notify_one();
    }

    /// `true` with a probability of `share` percent.
    pub(super) fn percent(&mut self, share: u32) -> bool {
        self.rng.random_range(0..100) < share
    }
}
