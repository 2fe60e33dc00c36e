//! Keeps the containers of each engine for the next connector, which serves them even if the engine does not respond then.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};

use crate::container::Container;
use crate::protocol::DIRECTORY;
use crate::watcher::EngineSnapshot;

const FILE: &str = "containers.json";
const OPTIONS: Options = Options::new(Durability::Unsynced, "containers are unknown until their engine responds");

/// Containers by engine socket, and then by id.
pub(crate) type KnownContainers = BTreeMap<PathBuf, BTreeMap<String, Container>>;

pub(crate) fn open(directory: &Path, damaged: &DamagedFiles) -> (StateFile<KnownContainers>, KnownContainers) {
    match StateFile::open(directory.join(FILE), OPTIONS, damaged) {
        (file, Stored::Found(known)) => (file, known),
        // Running containers keep their rules meanwhile.
        (file, Stored::Missing | Stored::Damaged(_)) => (file, KnownContainers::new()),
    }
}

/// The labelled containers that the connector has seen last; none on a host without a connector. Changes nothing.
///
/// # Errors
/// If the connector's file cannot be read.
pub fn known_containers() -> io::Result<Vec<Container>> {
    let known: KnownContainers = match fs::read(Path::new(DIRECTORY).join(FILE)) {
        Ok(text) => serde_json::from_slice(&text)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => KnownContainers::new(),
        Err(error) => return Err(error),
    };
    Ok(known.into_values().flat_map(BTreeMap::into_values).collect())
}
starling_proto::until_protocol!(6, "delete `known_containers`");

pub(crate) fn of(engines: &BTreeMap<PathBuf, EngineSnapshot>) -> KnownContainers {
    engines.iter().map(|(socket, engine)| (socket.clone(), engine.containers.clone())).collect()
}

#[cfg(test)]
mod tests {
    use starling_host::state_file::testing::Accident;

    use super::*;

    #[tokio::test]
    async fn accident_leaves_no_known_container_and_damage_is_reported() {
        for accident in Accident::ALL {
            let directory = tempfile::tempdir().unwrap();
            let damaged = DamagedFiles::default();
            let known = [("/run/docker.sock".into(), [("1".to_owned(), Container::default())].into())].into();
            open(directory.path(), &damaged).0.save(&known).await.unwrap();
            assert_eq!(open(directory.path(), &damaged).1, known);

            accident.hit(&directory.path().join(FILE));

            assert!(open(directory.path(), &damaged).1.is_empty());
            assert_eq!(damaged.list().is_empty(), accident == Accident::Deleted);
        }
    }
}
