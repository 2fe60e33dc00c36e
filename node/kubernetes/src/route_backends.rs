//! The Services that route resources lead to. The controller lists them in a `ConfigMap`, and node agents offer their pods
//! even if those are outside the mesh (decision 71).

use std::collections::BTreeSet;

use kube::api::{Patch, PatchParams};
use serde::Deserialize;
use serde_json::json;
use starling_proto::ServiceName;
use tokio::sync::watch;

use crate::api::{self, CONFIG_MAP, Cluster, Mirror, Objects};

const NAME: &str = "starling-route-backends";

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct RouteBackends {
    data: Data,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Data {
    /// One name on each line.
    services: String,
}

pub(crate) fn watch(cluster: &Cluster) -> watch::Receiver<Mirror<RouteBackends>> {
    api::mirror(cluster.api(CONFIG_MAP, Some(cluster.namespace())), &format!("metadata.name={NAME}"), "")
}

pub(crate) fn services(objects: &Objects<RouteBackends>) -> BTreeSet<ServiceName> {
    objects.values().flat_map(|object| object.data.services.lines()).filter_map(|line| line.parse().ok()).collect()
}

pub(crate) async fn save(cluster: &Cluster, services: &BTreeSet<ServiceName>) -> kube::Result<()> {
    let lines: Vec<_> = services.iter().map(ToString::to_string).collect();
    let data = json!({"services": lines.join("\n")});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": data});

    let api = cluster.api(CONFIG_MAP, Some(cluster.namespace()));
    api.patch(NAME, &PatchParams::apply("starling").force(), &Patch::Apply(object)).await.map(drop)
}
