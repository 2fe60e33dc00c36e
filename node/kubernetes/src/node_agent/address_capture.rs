//! Decides whether pods call cluster IPs and pod IPs through the mesh, and starts that.

use std::time::Duration;

use super::{API_TIMEOUT, Running};
use crate::addresses::{AddressWatches, Addresses};
use crate::api::{self, Cluster, Kind};
use crate::plan::Plan;

const DAEMON_SET: Kind = ("apps", "v1", "DaemonSet");
/// A `ConfigMap` that older charts lack.
const MARKER: &str = "starling-capture-addresses";
/// Allows for tools that create objects in parallel, in seconds.
const MAX_MARKER_DELAY: i64 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether the installation began with a chart that captures addresses. A template cannot know that under `helm template`.
///
/// Without the API server, the decision of the previous agent holds. A node without one has no pods to serve yet.
pub(super) async fn is_default(cluster: &Cluster, stored: &Plan) -> bool {
    loop {
        let marker = creation_time(cluster, api::CONFIG_MAP, MARKER);
        match tokio::try_join!(marker, creation_time(cluster, DAEMON_SET, "starling-node")) {
            Ok((Some(marker), Some(agents))) => return marker <= agents + MAX_MARKER_DELAY,
            Err(error) if stored.workloads.is_empty() => tracing::warn!(%error, "waiting for the API server"),
            _ => return stored.cluster.is_some(),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// In seconds; `None` if the object or the right to read it is missing.
async fn creation_time(cluster: &Cluster, kind: Kind, name: &str) -> anyhow::Result<Option<i64>> {
    let api = cluster.api(kind, Some(cluster.namespace()));
    match tokio::time::timeout(API_TIMEOUT, api.get(name)).await? {
        Ok(object) => Ok(object.metadata.creation_timestamp.map(|time| time.0.as_second())),
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl Running {
    /// Call it before any pod is served: connections may wait in the sockets of the previous agent.
    pub(super) async fn capture_addresses(&mut self, watches: AddressWatches) {
        self.pods.update_instances(&self.plan).await;
        self.workloads.update_pod_ips(self.plan.cluster).await;

        let redirects = self.pods.redirects.clone();
        let was_capturing = self.plan.cluster.is_some();
        let starting =
            Addresses::start(self.workloads.clone(), watches, redirects, &self.dirs.state_dir, was_capturing);
        self.addresses = Some(starting.await);
    }
}
