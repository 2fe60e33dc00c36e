//! The policy resources of network plugins, which calls through the mesh bypass.

use std::time::Duration;

use kube::api::ListParams;
use starling_host::task::spawn;
use tokio::sync::watch;

use crate::api::{Cluster, Kind};

const KINDS: [Kind; 9] = [
    ("cilium.io", "v2", "CiliumNetworkPolicy"),
    ("cilium.io", "v2", "CiliumClusterwideNetworkPolicy"),
    ("crd.projectcalico.org", "v1", "NetworkPolicy"),
    ("crd.projectcalico.org", "v1", "GlobalNetworkPolicy"),
    ("networking.k8s.aws", "v1alpha1", "ApplicationNetworkPolicy"),
    ("networking.k8s.aws", "v1alpha1", "ClusterNetworkPolicy"),
    ("policy.networking.k8s.io", "v1alpha1", "AdminNetworkPolicy"),
    ("policy.networking.k8s.io", "v1alpha1", "BaselineAdminNetworkPolicy"),
    ("policy.networking.k8s.io", "v1alpha2", "ClusterNetworkPolicy"),
];
const POLL_INTERVAL: Duration = Duration::from_mins(10);

pub(crate) const HINT: &str = "write their rules for meshed pods as NetworkPolicies, or as policies of the mesh";

/// The kinds of which the cluster has an object, as `KIND.GROUP`.
pub(crate) async fn kinds_in_use(cluster: &Cluster) -> Vec<String> {
    let mut found = Vec::new();
    for kind @ (group, _, name) in KINDS {
        let first = cluster.api(kind, None).list_metadata(&ListParams::default().limit(1)).await;
        if first.is_ok_and(|list| !list.items.is_empty()) {
            found.push(format!("{name}.{group}"));
        }
    }
    found
}

/// Keeps [`kinds_in_use`] current until the receiver is dropped.
pub(crate) fn follow(cluster: Cluster) -> watch::Receiver<Vec<String>> {
    let (sender, receiver) = watch::channel(Vec::new());
    spawn(async move {
        while sender.send(kinds_in_use(&cluster).await).is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    receiver
}

pub(crate) fn describe(kinds: &[String]) -> Option<String> {
    (!kinds.is_empty()).then(|| format!("calls through the mesh bypass these resources: {}", kinds.join(", ")))
}
