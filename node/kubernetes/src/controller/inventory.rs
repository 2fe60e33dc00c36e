//! The published resources, stored in a `ConfigMap`. Each has the UID of its definition (CRD), which tells a deleted
//! resource from one that vanished with an earlier definition.

use std::collections::BTreeMap;

use kube::api::{Patch, PatchParams};
use serde_json::json;
use starling_documents::DocumentName;

use crate::api::{CONFIG_MAP, Cluster};

const NAME: &str = "starling-controller";

/// The UID of the CRD under which each resource was published.
pub(super) type Inventory = BTreeMap<DocumentName, String>;

pub(super) async fn load(cluster: &Cluster) -> anyhow::Result<Inventory> {
    let stored = cluster.api(CONFIG_MAP, Some(cluster.namespace())).get_opt(NAME).await?;
    let text = stored.as_ref().and_then(|stored| stored.data["data"]["inventory"].as_str());
    Ok(text.unwrap_or_default().lines().filter_map(parse_line).collect())
}

pub(super) async fn save(cluster: &Cluster, inventory: &Inventory) -> anyhow::Result<()> {
    let lines: Vec<_> =
        inventory.iter().map(|(name, uid)| format!("{} {} {} {uid}", name.kind, name.namespace, name.name)).collect();
    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": NAME},
        "data": {"inventory": lines.join("\n")},
    });

    let api = cluster.api(CONFIG_MAP, Some(cluster.namespace()));
    api.patch(NAME, &PatchParams::apply("starling").force(), &Patch::Apply(object)).await?;
    Ok(())
}

fn parse_line(line: &str) -> Option<(DocumentName, String)> {
    let mut words = line.split(' ').map(str::to_owned);
    let name = DocumentName { kind: words.next()?, namespace: words.next()?, name: words.next()? };
    Some((name, words.next()?))
}
