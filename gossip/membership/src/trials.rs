//! Changes on trial: when each began, and which are over.
//!
//! A trial holds new content for one signed document, for some hosts and for a limited time. When the trial ends, the
//! permanent version applies again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use starling_documents::{Arrivals, Hash, HostTime, Period, Store};
use starling_proto::{atomic_file, clock};

use crate::data_dir::{TRIALS, read_limited};

/// Maximum size of the file, in bytes. A line has some 150.
const MAX_FILE: u64 = 8 << 20;
/// Maximum interval between two checks of the clocks while a trial runs, because they may be set at any time.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The changes on trial at this host.
///
/// Their arrival times, and which of them are over, are on disk, so that a restart neither ends a trial nor makes it
/// longer. The request counts are only in memory.
#[derive(Debug)]
pub struct Trials {
    path: PathBuf,
    arrivals: Mutex<Arrivals>,
    /// Requests that met each running trial since the start of the agent.
    requests: Mutex<BTreeMap<Hash, Arc<AtomicU64>>>,
    /// Held while the file is written.
    writing: Mutex<()>,
}

impl Trials {
    /// Reads the file.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(TRIALS);
        let text = read_limited(&path, MAX_FILE).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "the record of trials cannot be read");
            Vec::new()
        });
        let arrivals = Mutex::new(Arrivals::parse(&String::from_utf8_lossy(&text)));
        Self { path, arrivals, requests: Mutex::default(), writing: Mutex::default() }
    }

    /// Records the trials in new documents. A trial that has arrived is on disk when this returns; if it cannot be written,
    /// it does not begin here. The same holds for `faults`.
    pub async fn update(self: &Arc<Self>, store: &Store, faults: &[Period]) {
        let (is_changed, new) = {
            let mut arrivals = self.arrivals.lock();
            let before = arrivals.clone();
            let new = arrivals.update(store, faults, &now());
            (*arrivals != before, new)
        };
        if !is_changed {
            return;
        }

        let this = Arc::clone(self);
        let written = tokio::task::spawn_blocking(move || this.write()).await;
        if !written.unwrap_or(false) {
            self.arrivals.lock().end(&new);
        }
    }

    /// Completes when a trial may be over; never while none runs.
    pub async fn next_end(&self) {
        let left = self.arrivals.lock().next_end(&now());
        match left {
            Some(left) => tokio::time::sleep(left.min(CLOCK_INTERVAL)).await,
            None => std::future::pending().await,
        }
    }

    /// Ends the trials that are over by now. Returns whether there was any.
    pub fn expire(self: &Arc<Self>) -> bool {
        let has_ended = self.arrivals.lock().expire(&now());
        if has_ended {
            let this = Arc::clone(self);
            // The write is not awaited: the previous version takes effect at once.
            tokio::task::spawn_blocking(move || this.write());
        }
        has_ended
    }

    /// Whether a trial is running. It may be for other hosts.
    #[must_use]
    pub fn is_running(&self, trial: Hash) -> bool {
        self.arrivals.lock().is_running(trial)
    }

    /// The counter of the requests that meet a running trial. Also drops the counters of trials that are over.
    pub fn requests(&self, trial: Hash) -> Arc<AtomicU64> {
        let mut requests = self.requests.lock();
        let arrivals = self.arrivals.lock();
        requests.retain(|known, _| arrivals.is_running(*known));
        Arc::clone(requests.entry(trial).or_default())
    }

    fn write(&self) -> bool {
        let _writing = self.writing.lock();
        let text = self.arrivals.lock().to_text();
        let written = atomic_file::replace(&self.path, text.as_bytes(), atomic_file::PRIVATE);
        if let Err(error) = &written {
            tracing::warn!(path = %self.path.display(), %error, "the record of trials cannot be written; no new trial begins here");
        }
        written.is_ok()
    }
}

fn now() -> HostTime {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    // This uptime also counts while the host sleeps.
    let uptime = read("/proc/uptime").split(' ').next().and_then(|seconds| seconds.parse().ok());
    let uptime = uptime.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).unwrap_or_default();
    let boot = read("/proc/sys/kernel/random/boot_id").trim().to_owned();
    HostTime { unix: clock::now_millis(), uptime: u64::try_from(uptime.as_millis()).unwrap_or(0), boot }
}

#[cfg(test)]
mod tests {
    use starling_documents::{Document, DocumentName, MeshDocument, Signer as _, TrialDocument};
    use starling_identity::SigningKey;

    use super::*;

    /// A mesh in which a new policy is tried for a minute.
    fn store() -> Store {
        let owner = SigningKey::from_seed(&[1; 32]);
        let domain = "demo.example".parse().unwrap();
        let mut store = Store::new(domain, vec![owner.public_key()], None);
        let mesh =
            format!(r#"{{"term": 1, "owner": "{0}", "recovery": "{0}", "authorities": []}}"#, owner.public_key());
        let tried = DocumentName { kind: "Rule".into(), namespace: "shop".into(), name: "orders".into() };
        let until = clock::now_millis() + 60_000;
        let trial = format!(
            r#"{{"kind": "Rule", "name": "orders", "covers": {{"revision": 0}}, "until": {until}, "seconds": 60}}"#
        );
        for (name, body) in [(MeshDocument::name(), mesh), (TrialDocument::name(&tried), trial)] {
            let draft = store.draft(owner.public_key(), name, Some(body.into()), 0);
            let signed = Document::sign(draft, store.domain(), &owner).unwrap();
            assert!(store.merge(vec![signed], 0).changed);
        }
        store
    }

    #[tokio::test]
    async fn trial_goes_on_after_a_restart_and_does_not_begin_if_its_arrival_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let store = store();
        let id = store.trials().next().unwrap().id;
        let trials = Arc::new(Trials::open(dir.path()));
        trials.update(&store, &[]).await;
        assert!(trials.is_running(id) && !trials.expire());
        trials.requests(id).fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let again = Arc::new(Trials::open(dir.path()));
        assert!(again.is_running(id), "its arrival is on disk");
        again.update(&Store::new(store.domain().clone(), Vec::new(), None), &[]).await;
        assert!(!Trials::open(dir.path()).is_running(id), "its end is on disk");

        let unwritable = Arc::new(Trials::open(&dir.path().join("missing")));
        unwritable.update(&store, &[]).await;
        assert!(!unwritable.is_running(id));
    }
}
