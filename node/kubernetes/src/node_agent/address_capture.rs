//! Decides whether pods call cluster IPs and pod IPs through the mesh by default.

use std::time::Duration;

use crate::api::{self, Cluster, DAEMON_SET, Kind};
use crate::plan::Plan;

/// A `ConfigMap` that older charts lack.
const MARKER: &str = "starling-capture-addresses";
/// Allows for tools that create objects in parallel, in seconds.
const MAX_MARKER_DELAY: i64 = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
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

/// The same for sidecars. An installation without node agents is as old as its webhook.
pub(crate) async fn is_default_for_sidecars(cluster: &Cluster) -> bool {
    loop {
        let marker = creation_time(cluster, api::CONFIG_MAP, MARKER);
        let agents = creation_time(cluster, DAEMON_SET, "starling-node");
        let webhook = creation_time(cluster, ("apps", "v1", "Deployment"), "starling-webhook");
        match tokio::try_join!(marker, agents, webhook) {
            Ok((marker, agents, webhook)) => {
                return marker
                    .zip(agents.or(webhook))
                    .is_some_and(|(marker, first)| marker <= first + MAX_MARKER_DELAY);
            }
            Err(error) => tracing::warn!(%error, "waiting for the API server"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// In seconds; `None` if the object or the right to read it is missing.
async fn creation_time(cluster: &Cluster, kind: Kind, name: &str) -> anyhow::Result<Option<i64>> {
    let api = cluster.api(kind, Some(cluster.namespace()));
    match tokio::time::timeout(REQUEST_TIMEOUT, api.get(name)).await? {
        Ok(object) => Ok(object.metadata.creation_timestamp.map(|time| time.0.as_second())),
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
