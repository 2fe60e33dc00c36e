//! The network namespaces of this node's pods, in which servers see the address of their caller (decision 76).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_host::netns::Netns;
use starling_proto::{CallerAddress, SpiffeId};
use tokio::sync::watch;

use crate::pods::directory::namespace_of;

/// Maximum wait for the rules of a pod. After that, the call comes from the node's address.
const PENDING_TIMEOUT: Duration = Duration::from_secs(3);

/// The current table of this node's captured pods. Empty unless this is a node agent that captures addresses.
#[derive(Debug, Default)]
pub struct PodNetworks(watch::Sender<PodNetworkTable>);

/// The captured pods of this node.
#[derive(Debug, Default)]
pub struct PodNetworkTable {
    /// `None` if no addresses are captured.
    pub cluster: Option<u64>,
    /// The address of each pod, by the path of its network namespace. A pod may be captured before it has one.
    pub callers: BTreeMap<PathBuf, Ipv4Addr>,
    /// The pods that can see the addresses of their callers.
    pub servers: BTreeMap<IpAddr, PodNetwork>,
}

/// The state of one pod.
#[derive(Debug, Clone)]
pub enum PodNetwork {
    /// The pod's rules are being installed. A replica that connected now would be known by the wrong address until it
    /// reconnects.
    Pending,
    /// The agent can connect from any address there.
    Ready(Arc<Netns>),
}

impl PodNetworks {
    /// Replaces all pods.
    pub fn set(&self, table: PodNetworkTable) {
        self.0.send_replace(table);
    }

    /// The address that a pod of this node calls from.
    pub(crate) fn caller_address(&self, netns: &Netns) -> Option<CallerAddress> {
        let table = self.0.borrow();
        Some(CallerAddress { cluster: table.cluster?, ip: *table.callers.get(netns.path())? })
    }

    /// The namespace of the pod at `server`, if that should see the address of this caller.
    pub(crate) async fn for_call(&self, caller: CallerAddress, server: IpAddr) -> Option<Arc<Netns>> {
        let mut changes = self.0.subscribe();
        let is_settled = |table: &PodNetworkTable| !matches!(table.find(caller, server), Some(PodNetwork::Pending));
        let table = tokio::time::timeout(PENDING_TIMEOUT, changes.wait_for(is_settled)).await.ok()?.ok()?;

        match table.find(caller, server)? {
            PodNetwork::Ready(netns) => Some(Arc::clone(netns)),
            PodNetwork::Pending => None,
        }
    }
}

impl PodNetworkTable {
    fn find(&self, caller: CallerAddress, server: IpAddr) -> Option<&PodNetwork> {
        if self.cluster == Some(caller.cluster) { self.servers.get(&server) } else { None }
    }
}

/// Only pods of the node agents' namespace may name a caller's address, as only they may claim a pod's address.
pub(crate) fn may_name_caller(peer: &SpiffeId, this_node: &SpiffeId) -> bool {
    namespace_of(peer).is_some_and(|namespace| Some(namespace) == namespace_of(this_node))
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 244, 1, 2));

    #[test]
    fn hosts_and_sidecars_cannot_name_a_caller() {
        let id = |node: &str| format!("spiffe://test.example/node/{node}").parse().unwrap();

        assert!(may_name_caller(&id("node2.starling.pod"), &id("node1.starling.pod")));
        assert!(!may_name_caller(&id("front-1.shop.pod"), &id("node1.starling.pod")));
        assert!(!may_name_caller(&id("vm1"), &id("node1.starling.pod")));
        assert!(!may_name_caller(&id("vm1"), &id("vm2")));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_caller_of_the_same_cluster_waits_for_a_pending_pod() {
        let networks = PodNetworks::default();
        let servers = [(SERVER, PodNetwork::Pending)].into();
        networks.set(PodNetworkTable { cluster: Some(1), servers, ..PodNetworkTable::default() });

        for (cluster, wait) in [(2, Duration::ZERO), (1, PENDING_TIMEOUT)] {
            let started = Instant::now();
            let caller = CallerAddress { cluster, ip: Ipv4Addr::new(10, 244, 2, 2) };

            assert!(networks.for_call(caller, SERVER).await.is_none());
            assert_eq!(started.elapsed(), wait);
        }
    }
}
