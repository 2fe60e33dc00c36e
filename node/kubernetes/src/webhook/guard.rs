//! Makes labelled pods wait while no replica responds, but only where the API server can reach the webhook (decision 48).
//!
//! The chart's entry with `failurePolicy: Fail` has no rules. A replica adds them once a probe has reached the webhook, and removes
//! them if its probes keep failing. The entry matches only while the webhook's Role exists, so an uninstall cannot leave it in effect.

use std::time::Duration;

use kube::api::{DynamicObject, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::api::{self, Cluster};

const GUARD: &str = "guard.placement.starling.mesh";
/// The entry that has the same rules, and ignores failures.
const PLACEMENT: &str = "namespace.placement.starling.mesh";
/// The `ConfigMap` that a probe pretends to change.
const PROBE_TARGET: &str = "starling-network-policies";
starling_proto::until_protocol!(
    6,
    "delete markers.yaml from the chart, and probe the ConfigMap starling-mesh instead, also in webhook.yaml"
);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Allows a minute for the Service's endpoints after the start of all nodes.
const MAX_FAILED_PROBES: u32 = 12;

/// Runs until the process ends. `name` is the name of the `MutatingWebhookConfiguration`.
pub(super) async fn keep_armed(cluster: Cluster, configurations: kube::Api<DynamicObject>, name: &str) {
    let mut failed_probes = 0;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        if let Err(error) = update(&cluster, &configurations, name, &mut failed_probes).await {
            tracing::warn!(%error, "cannot update the webhook {GUARD}");
        }
    }
}

async fn update(
    cluster: &Cluster,
    configurations: &kube::Api<DynamicObject>,
    name: &str,
    failed_probes: &mut u32,
) -> kube::Result<()> {
    let mut configuration = configurations.get(name).await?;

    // An object of 0.3.0 or earlier has the namespace as an owner, and Argo CD never deletes an object that has one.
    let owners = &mut configuration.metadata.owner_references;
    if owners.iter().flatten().any(|owner| owner.kind == "Namespace") {
        *owners = None;
        return configurations.replace(name, &PostParams::default(), &configuration).await.map(drop);
    }

    let rules = entry(&mut configuration, PLACEMENT).map(|placement| placement["rules"].clone());
    let Some(guard) = entry(&mut configuration, GUARD) else { return Ok(()) };

    *failed_probes = if is_reachable(cluster).await? { 0 } else { *failed_probes + 1 };
    let is_armed = guard["rules"].as_array().is_some_and(|rules| !rules.is_empty());
    if !is_armed && *failed_probes == 0 {
        guard["rules"] = rules.unwrap_or_default();
    } else if is_armed && *failed_probes >= MAX_FAILED_PROBES {
        tracing::warn!("the API server cannot reach the webhook: labelled pods no longer wait for their node agent");
        guard["rules"] = json!([]);
    } else {
        return Ok(());
    }

    configurations.replace(name, &PostParams::default(), &configuration).await.map(drop)
}

fn entry<'c>(configuration: &'c mut DynamicObject, name: &str) -> Option<&'c mut Value> {
    configuration.data["webhooks"].as_array_mut()?.iter_mut().find(|webhook| webhook["name"] == name)
}

/// The chart's entry `probe` sends this dry run to the webhook, and fails it without a response.
async fn is_reachable(cluster: &Cluster) -> kube::Result<bool> {
    let config_maps = cluster.api(api::CONFIG_MAP, Some(cluster.namespace()));
    match config_maps.patch(PROBE_TARGET, &PatchParams::default().dry_run(), &Patch::Merge(json!({}))).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 500 => Ok(false),
        Err(error) => Err(error),
    }
}
