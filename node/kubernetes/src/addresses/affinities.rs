//! Stores which endpoint each pod keeps, so that a restart of the agent ends no session.

use std::net::{IpAddr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use starling_agent::{Affinities, Affinity, Workloads};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};

const FILE: &str = "affinities.json";
const OPTIONS: Options = Options::new(Durability::Synced, "clients with session affinity may reach other pods");
const STORE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) struct StoredAffinity {
    client: IpAddr,
    service: SocketAddrV4,
    endpoint: SocketAddrV4,
}

/// Restores the stored affinities. Their timeouts start again.
pub(super) fn restore(affinities: &Affinities, dir: &Path, damaged: &DamagedFiles) -> StateFile<Vec<StoredAffinity>> {
    let (file, stored) = StateFile::open(dir.join(FILE), OPTIONS, damaged);
    let entries = match stored {
        Stored::Found(entries) => entries,
        Stored::Missing | Stored::Damaged(_) => Vec::new(),
    };

    for StoredAffinity { client, service, endpoint } in entries {
        affinities.record(Affinity { client, service, endpoint }, Instant::now());
    }
    file
}

pub(super) async fn keep_stored(workloads: Workloads, mut file: StateFile<Vec<StoredAffinity>>) {
    let mut stored = workloads.affinities().all();
    loop {
        tokio::time::sleep(STORE_INTERVAL).await;
        let current = workloads.affinities().all();
        if current == stored && !file.is_outdated() {
            continue;
        }

        let entries: Vec<_> = current
            .iter()
            .map(|&Affinity { client, service, endpoint }| StoredAffinity { client, service, endpoint })
            .collect();
        let _ = file.save(&entries).await;
        stored = current;
    }
}

#[cfg(test)]
mod tests {
    use starling_host::state_file::testing::Accident;

    use super::*;

    #[tokio::test]
    async fn accident_to_the_file_restores_no_affinity_and_damage_is_reported() {
        for accident in Accident::ALL {
            let dir = tempfile::tempdir().unwrap();
            let damaged = DamagedFiles::default();
            let restored_count = || {
                let affinities = Affinities::default();
                restore(&affinities, dir.path(), &damaged);
                affinities.all().len()
            };

            let address = "10.96.0.5:80".parse().unwrap();
            let entry = StoredAffinity { client: [10, 244, 0, 1].into(), service: address, endpoint: address };
            restore(&Affinities::default(), dir.path(), &damaged).save(&vec![entry]).await.unwrap();
            assert_eq!(restored_count(), 1);

            accident.hit(&dir.path().join(FILE));

            assert_eq!(restored_count(), 0);
            assert_eq!(damaged.list().is_empty(), accident == Accident::Deleted);
        }
    }
}
