//! Remembers when each instance with a version was deployed, so that a demotion ends with its instances (decision 50).

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use starling_gossip::catalog::MAX_RECORDS;
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::{MeshName, VERSION_LABEL, atomic_file, clock};

use super::admission::Admitted;
use super::instance::Instance;

const FILE: &str = "deployments.json";
const OPTIONS: Options = Options {
    mode: atomic_file::PUBLIC,
    is_indented: true,
    ..Options::new(Durability::WithSpare, "instances of a previous version may count as new")
};
/// Beyond this number, the instances that have ended while the agent was away are forgotten.
const MAX_DEPLOYMENTS: usize = 2 * MAX_RECORDS;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Deployment {
    version: String,
    /// Unix time; 0 if it is unknown.
    since_ms: u64,
}

/// The deployments of the instances that are no containers. An engine knows when it has created those.
pub(super) struct Deployments {
    file: StateFile<BTreeMap<MeshName, Deployment>>,
    all: BTreeMap<MeshName, Deployment>,
    /// An earlier agent may have offered instances that the file lacks.
    is_incomplete: bool,
}

impl Deployments {
    /// `has_run`: an agent has used this directory before.
    pub(super) fn load(data_dir: &Path, has_run: bool, damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::open(data_dir.join(FILE), OPTIONS, damaged);
        match stored {
            Stored::Found(all) => Self { file, all, is_incomplete: false },
            Stored::Missing | Stored::Damaged(_) => Self { file, all: BTreeMap::new(), is_incomplete: has_run },
        }
    }

    /// The Unix time in milliseconds at which the instance was deployed. 0 if that is unknown, or if it has no version.
    pub(super) fn time_of(&self, instance: &Instance) -> u64 {
        if !instance.labels.contains_key(VERSION_LABEL) {
            return 0;
        }

        instance.created_ms.or_else(|| Some(self.all.get(&instance.mesh_name())?.since_ms)).unwrap_or(0)
    }

    /// Notes the instances that are new or have another version, and forgets the removed ones.
    pub(super) async fn update(&mut self, before: &Admitted, after: &Admitted) {
        let mut all = self.all.clone();
        let is_full = all.len() > MAX_DEPLOYMENTS;
        all.retain(|name, _| after.entries.contains_key(name) || !(is_full || before.entries.contains_key(name)));

        for (name, entry) in after.entries.iter().filter(|(_, entry)| entry.instance.created_ms.is_none()) {
            let Some(version) = entry.instance.labels.get(VERSION_LABEL) else {
                all.remove(name);
                continue;
            };

            let since_ms = match all.get(name) {
                Some(known) if known.version == *version => continue,
                None if self.is_incomplete && entry.instance.predates_agent => 0,
                _ => clock::now_millis(),
            };
            all.insert(name.clone(), Deployment { version: version.clone(), since_ms });
        }

        if all != self.all {
            self.all = all;
            let _ = self.file.save(&self.all).await;
        }
    }

    /// Repeats a failed write, or replaces a damaged file.
    pub(super) async fn repair(&mut self) {
        if self.file.is_outdated() {
            let _ = self.file.save(&self.all).await;
        }
    }
}
