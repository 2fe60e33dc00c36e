//! Keeps instance numbers over restarts, because callers use the old ones until they learn of the restart.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use starling_proto::{MeshName, atomic_file};

use super::admission::Admitted;

const FILE: &str = "instances.json";

/// The numbers that the registry has chosen, apart from 0. Most nodes therefore have no file.
pub(super) struct SavedNumbers {
    path: PathBuf,
    pub(super) numbers: BTreeMap<MeshName, u32>,
}

impl SavedNumbers {
    pub(super) fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let numbers = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self { path, numbers: numbers.unwrap_or_default() }
    }

    pub(super) fn save(&mut self, admitted: &Admitted) {
        let chosen = admitted.entries.iter().filter(|(_, entry)| entry.number != 0 && entry.instance.number.is_none());
        let numbers: BTreeMap<_, _> = chosen.map(|(name, entry)| (name.clone(), entry.number)).collect();
        if numbers == self.numbers {
            return;
        }

        let text = serde_json::to_vec_pretty(&numbers).unwrap_or_default();
        if let Err(error) = atomic_file::replace(&self.path, &text, atomic_file::PUBLIC) {
            tracing::warn!(path = %self.path.display(), %error, "instances may get other numbers after a restart");
        }
        self.numbers = numbers;
    }
}
