//! The pod addresses that the mesh serves.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_policy::Policies;
use starling_proxy::PodNetworkTable;
use starling_proxy::pod_filter::PodFilter;
use tokio::sync::watch;

use super::Workloads;

/// Maximum wait for a view with this node's own pods.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

impl Workloads {
    /// The addresses of this cluster's pods that the mesh serves at every TCP port, whether they are ready or not.
    pub fn pod_ips(&self) -> watch::Receiver<Arc<BTreeSet<Ipv4Addr>>> {
        self.state.discovery.pods.ips()
    }

    /// Updates [`Self::pod_ips`], and waits until it has the pods of the registry. Call it regularly, because addresses expire.
    pub async fn update_pod_ips(&self, cluster: Option<u64>) {
        let proxy = &self.state.proxy;
        let previous = self.state.membership.previous_catalog();
        proxy.discovery.pods.set_cluster(cluster, proxy.identity.load().spiffe(), &previous.pods, Instant::now());
        proxy.discovery.pods.refresh(&proxy.discovery.clusters, Instant::now());

        let own = self.registry.pod_ips();
        let mut known = self.pod_ips();
        let _ = tokio::time::timeout(VIEW_TIMEOUT, known.wait_for(|known| own.is_subset(known))).await;
    }

    /// Sets the pods of this node that call from their own address, and see those of their callers.
    pub fn set_pod_networks(&self, table: PodNetworkTable) {
        self.state.proxy.inbound.pod_networks.set(table);
    }

    /// Sets the network policies for calls from and to the pods of this node.
    pub fn set_pod_filter(&self, filter: Box<dyn PodFilter>) {
        self.state.proxy.pod_filter.set(filter);
    }

    /// The authorization policies in effect, for a [`PodFilter`] that requires Allow rules.
    pub fn policies(&self) -> Policies {
        self.state.proxy.inbound.services.policies()
    }

    /// Keeps late calls for earlier pods away from a new pod with these addresses.
    pub fn on_new_pod(&self, ips: &[IpAddr]) {
        self.state.proxy.inbound.services.forget_addresses(ips);
    }
}
