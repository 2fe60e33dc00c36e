//! The settings whose default depends on the chart that an installation began with. A template cannot know that under
//! `helm template`, so each has a `ConfigMap` that the charts before that setting lack.
//!
//! Such a `ConfigMap` is called a *marker*. If it is as old as the installation, the installation began with that feature.

use std::time::Duration;

use clap::Args;

use crate::api::{self, Cluster, DAEMON_SET, DAEMON_SET_NAME, Kind};
use crate::network_policy::NetworkPolicyMode;

pub(crate) const CAPTURE_MARKER: &str = "starling-capture-addresses";
pub(crate) const NETWORK_POLICY_MARKER: &str = "starling-network-policies";
/// The first chart that gives sidecars their network policies.
pub(crate) const SAFEGUARDS_MARKER: &str = "starling-safeguards";
/// Allows for tools that create objects in parallel, in seconds.
const MAX_MARKER_DELAY: i64 = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(1);

// No doc comment: clap would show it as the description of the command.
#[allow(missing_docs)]
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Settings {
    /// Send calls to cluster IPs and pod IPs through the mesh [default: true, unless the installation began without it]
    #[arg(long, value_name = "BOOL")]
    pub(crate) capture_addresses: Option<bool>,
    /// Apply network policies to calls through the mesh [default: enforce; audit if the installation began without it]
    #[arg(long, value_name = "MODE")]
    pub(crate) network_policies: Option<NetworkPolicyMode>,
}

/// Whether the marker is as old as the installation; `None` if it is missing.
///
/// The installation is as old as its node agents, or as its webhook if it has no node agents.
pub(crate) async fn began_with(cluster: &Cluster, marker: &str) -> anyhow::Result<Option<bool>> {
    let marker = creation_time(cluster, api::CONFIG_MAP, marker);
    let agents = creation_time(cluster, DAEMON_SET, DAEMON_SET_NAME);
    let webhook = creation_time(cluster, ("apps", "v1", "Deployment"), "starling-webhook");
    let (marker, agents, webhook) = tokio::try_join!(marker, agents, webhook)?;

    Ok(marker.zip(agents.or(webhook)).map(|(marker, first)| marker <= first + MAX_MARKER_DELAY))
}

/// Reads a default of the installation. `may_wait` retries until the API server responds, so set it only while there
/// are no pods to serve. If the result is `None`, a node agent keeps the decision of its predecessor.
pub(crate) async fn read_default<T, F>(may_wait: bool, read: impl Fn() -> F) -> Option<T>
where
    F: Future<Output = anyhow::Result<Option<T>>>,
{
    loop {
        match Box::pin(read()).await {
            Err(error) if may_wait => tracing::warn!(%error, "waiting for the API server"),
            result => return result.ok().flatten(),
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
