//! Keeps instance numbers over restarts, because callers use the old ones until they learn of the restart.

use std::collections::BTreeMap;
use std::path::Path;

use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::{MeshName, atomic_file};

use super::admission::Admitted;

const FILE: &str = "instances.json";
const OPTIONS: Options = Options {
    mode: atomic_file::PUBLIC,
    is_indented: true,
    ..Options::new(Durability::WithSpare, "instances may get other numbers")
};

/// The numbers that the registry has chosen, apart from 0. Most nodes therefore have no file.
pub(super) struct SavedNumbers {
    file: StateFile<BTreeMap<MeshName, u32>>,
    pub(super) numbers: BTreeMap<MeshName, u32>,
}

impl SavedNumbers {
    pub(super) fn load(data_dir: &Path, damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::open(data_dir.join(FILE), OPTIONS, damaged);
        let numbers = match stored {
            Stored::Found(numbers) => numbers,
            Stored::Missing | Stored::Damaged(_) => BTreeMap::new(),
        };
        Self { file, numbers }
    }

    pub(super) const fn is_outdated(&self) -> bool {
        self.file.is_outdated()
    }

    pub(super) async fn save(&mut self, admitted: &Admitted) {
        let chosen = admitted.entries.iter().filter(|(_, entry)| entry.number != 0 && entry.instance.number.is_none());
        let numbers: BTreeMap<_, _> = chosen.map(|(name, entry)| (name.clone(), entry.number)).collect();
        if numbers != self.numbers {
            self.numbers = numbers;
            let _ = self.file.save(&self.numbers).await;
        }
    }

    /// Repeats a failed write, or replaces a damaged file.
    pub(super) async fn repair(&mut self) {
        if self.is_outdated() {
            let _ = self.file.save(&self.numbers).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_host::state_file::testing::Accident;

    use super::*;

    #[test]
    fn numbers_survive_an_accident_to_the_file() {
        for accident in Accident::ALL {
            let directory = tempfile::tempdir().unwrap();
            let numbers = BTreeMap::from([("web".parse::<MeshName>().unwrap(), 3)]);
            std::fs::write(directory.path().join(FILE), serde_json::to_vec(&numbers).unwrap()).unwrap();

            let damaged = DamagedFiles::default();
            SavedNumbers::load(directory.path(), &damaged);
            accident.hit(&directory.path().join(FILE));

            assert_eq!(SavedNumbers::load(directory.path(), &damaged).numbers, numbers, "{accident:?}");
            assert_eq!(damaged.list().len(), 1);
        }
    }
}
