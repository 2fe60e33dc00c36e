//! The resources that the controller has refused. It lists them in a `ConfigMap`, and the `starling check` of each node
//! agent reports them. The chart owns the `ConfigMap`, so the list ends with the controller.

use kube::api::{Patch, PatchParams};
use serde::Deserialize;
use serde_json::json;
use starling_agent::CheckReport;
use tokio::sync::watch;

use crate::api::{self, CONFIG_MAP, Cluster, Mirror, Objects};

const NAME: &str = "starling-refused-resources";
/// Maximum number of listed resources. Every node gets each change.
const MAX_LISTED: usize = 20;

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct RefusedResources {
    data: Data,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Data {
    /// A JSON list of [`CheckReport`].
    checks: String,
}

pub(crate) fn watch(cluster: &Cluster) -> watch::Receiver<Mirror<RefusedResources>> {
    api::mirror(cluster.api(CONFIG_MAP, Some(cluster.namespace())), &format!("metadata.name={NAME}"), "")
}

pub(crate) fn checks(objects: &Objects<RefusedResources>) -> Vec<CheckReport> {
    objects.values().next().and_then(|object| serde_json::from_str(&object.data.checks).ok()).unwrap_or_default()
}

pub(crate) async fn save(cluster: &Cluster, checks: &[CheckReport]) -> kube::Result<()> {
    let listed = &checks[..checks.len().min(MAX_LISTED)];
    let patch = json!({"data": {"checks": json!(listed).to_string()}});

    let api = cluster.api(CONFIG_MAP, Some(cluster.namespace()));
    api.patch(NAME, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}
