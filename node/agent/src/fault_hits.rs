//! Keeps the hits of faults over a restart of the agent.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proxy::Discovery;
use starling_routes::Fault;
use tokio_util::sync::CancellationToken;

const FILE: &str = "fault-hits.json";
const OPTIONS: Options = Options::new(Durability::Unsynced, "active faults count their hits from zero");
/// A crash loses the hits of this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Counts {
    hits: u64,
    link_calls: u64,
}

/// The file with the hits of the faults that end by themselves.
pub(crate) struct FaultHits {
    discovery: Arc<Discovery>,
    file: StateFile<BTreeMap<String, Counts>>,
    saved: BTreeMap<String, Counts>,
}

impl FaultHits {
    /// Adds the saved hits to the faults in effect.
    pub(crate) fn restore(discovery: Arc<Discovery>, data_dir: &Path, damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::<BTreeMap<String, Counts>>::open(data_dir.join(FILE), OPTIONS, damaged);
        let saved = match stored {
            Stored::Found(saved) => saved,
            Stored::Missing | Stored::Damaged(_) => BTreeMap::new(),
        };

        for (fault, _) in discovery.routes.load().faults() {
            if let Some(counts) = id(fault).and_then(|id| saved.get(&id)) {
                fault.hits.fetch_add(counts.hits, Relaxed);
                fault.link_calls.fetch_add(counts.link_calls, Relaxed);
            }
        }
        Self { discovery, file, saved }
    }

    /// Saves changes until `stop`, and once after it.
    pub(crate) async fn keep_saved(mut self, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL)).await.is_some() {
            self.save().await;
        }
        self.save().await;
    }

    async fn save(&mut self) {
        let counts = |fault: &Fault| Counts { hits: fault.hits(), link_calls: fault.link_calls.load(Relaxed) };
        let current: BTreeMap<_, _> =
            self.discovery.routes.load().faults().filter_map(|(fault, _)| Some((id(fault)?, counts(fault)))).collect();
        if current != self.saved || self.file.is_outdated() {
            self.saved = current;
            let _ = self.file.save(&self.saved).await;
        }
    }
}

/// The key of a fault in the file; `None` if the fault has no end time. The end time distinguishes it from an earlier fault
/// with the same name.
fn id(fault: &Fault) -> Option<String> {
    Some(format!("{} {}", Fault::label(&fault.name), fault.until?))
}
