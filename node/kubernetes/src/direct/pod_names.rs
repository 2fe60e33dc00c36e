//! Finds the pod that has an address. A node agent watches only the pods of its own node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use kube::api::ListParams;
use tokio::task::JoinSet;

use crate::api::{Cluster, POD};

const MAX_CONCURRENT_LOOKUPS: usize = 2;
/// Delays of the lookups after the first. A new pod can connect before the kubelet has reported its address.
const CONFIRM_DELAYS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(12)];
/// Age at which the name of an active caller is looked up again, because addresses are reused.
const MAX_AGE: Duration = Duration::from_mins(10);

pub(super) struct PodNames {
    cluster: Cluster,
    known: BTreeMap<IpAddr, Entry>,
    lookups: JoinSet<(IpAddr, Option<String>)>,
}

#[derive(Default)]
struct Entry {
    name: Option<String>,
    asked: Option<Instant>,
    confirmations: usize,
}

impl Entry {
    fn is_due(&self, is_active: bool) -> bool {
        let delay = CONFIRM_DELAYS.get(self.confirmations).or(is_active.then_some(&MAX_AGE));
        self.asked.is_none_or(|at| delay.is_some_and(|delay| at.elapsed() >= *delay))
    }
}

impl PodNames {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, known: BTreeMap::new(), lookups: JoinSet::new() }
    }

    /// `NAMESPACE/NAME`.
    pub(super) fn get(&self, address: IpAddr) -> Option<&str> {
        self.known.get(&address)?.name.as_deref()
    }

    /// Collects finished lookups and starts new ones, without waiting for the API server.
    pub(super) fn update(&mut self, addresses: &BTreeSet<IpAddr>, active: &BTreeSet<IpAddr>) {
        while let Some(finished) = self.lookups.try_join_next() {
            if let Ok((address, Some(name))) = finished {
                self.known.entry(address).or_default().name = Some(name);
            }
        }
        self.known.retain(|address, _| addresses.contains(address));

        for &address in addresses {
            let entry = self.known.entry(address).or_default();
            if self.lookups.len() < MAX_CONCURRENT_LOOKUPS && entry.is_due(active.contains(&address)) {
                if entry.asked.replace(Instant::now()).is_some() {
                    entry.confirmations += 1;
                }

                let cluster = self.cluster.clone();
                self.lookups.spawn(async move { (address, look_up(&cluster, address).await) });
            }
        }
    }
}

/// Reads from the API server's cache. Finished pods keep their address, so the newest pod counts.
async fn look_up(cluster: &Cluster, address: IpAddr) -> Option<String> {
    let query = ListParams::default().fields(&format!("status.podIP={address},spec.hostNetwork=false")).match_any();
    let listed = cluster.api(POD, None).list(&query).await;
    let pods = listed.inspect_err(|error| tracing::debug!(%address, %error, "cannot name a direct caller")).ok()?;

    let newest = pods.items.into_iter().map(|pod| pod.metadata).max_by_key(|pod| pod.creation_timestamp.clone())?;
    Some(format!("{}/{}", newest.namespace?, newest.name?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_caller_is_looked_up_again_within_seconds() {
        let is_due = |confirmations, seconds| {
            let asked = Instant::now().checked_sub(Duration::from_secs(seconds));
            Entry { name: None, asked, confirmations }.is_due(false)
        };
        assert_eq!([is_due(0, 3), is_due(1, 3), is_due(1, 12), is_due(2, 12)], [true, false, true, false]);
    }
}
