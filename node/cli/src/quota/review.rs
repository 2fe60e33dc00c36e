//! Reviews a new quota for `apply` and `plan`: computes how many requests it admits, and warns where it is not enforced
//! as written.
//!
//! A limit is either a rate, per second, or an amount, for a longer period. The nodes share each limit, so together they may
//! admit more than it says. That maximum is the limit's "bound".

use starling_apply::Instances;
use starling_documents::Store;
use starling_history::HOUR;
use starling_manifest::Manifest;
use starling_proto::{Finding, joined};
use starling_quota::{
    Attribute, Limit, QUOTA_KIND, Quota, max_minute_mean, max_of_amount, max_per_second, predecessors,
};

use crate::args::Global;
use crate::documents::file::warn;
use crate::output::counted;
use crate::protection::Proposal;

/// Compares new quotas with the mesh, and warns. Returns the bound of each limit.
pub(crate) async fn review(global: &Global, proposal: &Proposal<'_>) -> Vec<String> {
    let quotas: Vec<_> = proposal.manifests.iter().filter_map(|manifest| Some((manifest, manifest.quota()?))).collect();
    if quotas.is_empty() {
        return Vec::new();
    }
    if let Some(store) = proposal.store {
        for (manifest, _) in &quotas {
            warn_of_lost_counts(store, manifest);
        }
    }

    let client = global.client();
    let Some(instances) = Instances::load(&client, [].into_iter()).await else { return Vec::new() };
    let calls = client.mesh_stats(HOUR).await.map_or_default(|stats| stats.calls);

    let mut bounds = Vec::new();
    for (manifest, Quota { service, limits, .. }) in quotas {
        let backends = proposal.after.backends().filter(|(parent, _)| *parent == service).map(|(_, backend)| backend);
        let mut nodes = Vec::new();
        for serving in backends.chain([service]) {
            nodes.extend(client.endpoints(serving).await.unwrap_or_default().into_iter().map(|endpoint| endpoint.node));
        }
        nodes.sort();
        nodes.dedup();

        if nodes.is_empty() && !limits.iter().all(|limit| limit.is_for_gateways()) {
            warn(
                manifest,
                &Finding::warning_at("spec.service", format!("no node offers {service}"), instances.nearest(service)),
            );
        }

        let has_ingress = calls.iter().any(|call| call.ingress && call.destination == service.to_string());
        for (index, limit) in limits.iter().enumerate() {
            warn_of_limit(manifest, index, limit, nodes.len(), has_ingress);
            bounds.extend(bound(limit, nodes.len()));
        }
    }
    bounds
}

/// Warns if a change replaces an amount by one that counts anew.
fn warn_of_lost_counts(store: &Store, manifest: &Manifest) {
    let name = manifest.document_name();
    let present = store.effective_of(QUOTA_KIND).find(|found| *found.document.name() == name);
    let Some(Ok(before)) = present.and_then(|found| Quota::of_document(found.document)) else { return };
    // Only the body that will be signed has the secret of the present version.
    let body = serde_json::from_value(manifest.body(store));
    let Some(after) = body.ok().and_then(|body| Quota::read(&name, &body).ok()) else { return };

    // For each new limit, the index of the old limit whose counts it keeps.
    let mut kept = predecessors(&before.limits, &after.limits);
    if before.service != after.service {
        kept.fill(None);
    }

    let ended = before.limits.iter().enumerate().filter(|(index, _)| !kept.contains(&Some(*index)));
    let ended = joined(ended.filter(|(_, limit)| limit.is_amount()).map(|(_, limit)| format!("'{}'", limit.name)));
    for (index, limit) in after.limits.iter().enumerate() {
        if limit.is_amount() && kept[index].is_none() && !ended.is_empty() {
            let cause = format!("it does not keep the counts of {ended}");
            let hint = "to keep them, leave service, per and by as they are, and change the name in a step of its own";
            warn(manifest, &Finding::warning_at(format!("spec.limits[{index}]"), cause, hint));
        }
    }
}

fn warn_of_limit(manifest: &Manifest, index: usize, limit: &Limit, nodes: usize, has_ingress: bool) {
    if has_ingress && limit.by == [Attribute::Caller] {
        let hint = "by: remote_address or by: \"header:x-api-key\" counts each client";
        warn(
            manifest,
            &Finding::warning_at(
                format!("spec.limits[{index}].by"),
                "all clients of an ingress count as one caller",
                hint,
            ),
        );
    }

    if !limit.is_amount() && (1..nodes as u64).contains(&limit.requests) {
        let cause = "with less than one request a second for each node, bursts can exceed the limit several times";
        let hint = format!("write requests: {}, per: minute", limit.requests * 60);
        warn(manifest, &Finding::warning_at(format!("spec.limits[{index}].per"), cause, hint));
    }
}

/// The maximum number of requests that the nodes of the service admit for a key without an override.
fn bound(limit: &Limit, nodes: usize) -> Option<String> {
    if nodes == 0 || limit.requests == 0 || (limit.is_amount() && limit.is_for_gateways()) {
        return None;
    }

    let most = if limit.is_amount() {
        format!("{} in each {}", max_of_amount(limit.requests, nodes), limit.per)
    } else {
        // The part of the burst above the rate, rounded up to a whole number of requests for each node.
        let reserve = (limit.burst - limit.requests).next_multiple_of(nodes as u64) as f64;
        let second = max_per_second(limit.requests, nodes) + reserve;
        let minute = (max_minute_mean(limit.requests, nodes) + reserve / 60.0).ceil().min(second);
        format!("{second:.0} in any second, {minute:.0} on average over a minute")
    };
    Some(format!("{} over {}: at most {most}", limit.name, counted(nodes, "node")))
}
