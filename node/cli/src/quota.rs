//! Quotas in commands: `starling usage`, and what `apply` and `plan` say about a new quota.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use starling_admin::Client;
use starling_apply::Instances;
use starling_history::{CallersReport, HOUR, KeyView, LimitView, Missing, NodeView, UNKNOWN};
use starling_manifest::Manifest;
use starling_policy::Caller;
use starling_proto::{ServiceName, ServicePatterns, duration};
use starling_quota::{Attribute, Limit, Per, QUOTA_KIND, Quota, max_per_second};

use crate::args::{self, Global};
use crate::documents::file::warn;
use crate::documents::sign::store_with_trials;
use crate::failure::{Exit, Failure};
use crate::output::{Format, Listing, column, counted, joined, print_document, sanitize, wide_column, write_stdout};
use crate::protection::Proposal;

/// The nodes admit at most this much more than a rate limit, on average over a minute.
const MAX_MINUTE_FACTOR: f64 = 1.03;

#[derive(Debug, Args)]
pub(super) struct UsageArguments {
    /// Name of the service
    #[arg(value_parser = args::service)]
    service: ServiceName,
    /// Show only this caller, or this key of the table
    #[arg(long, value_name = "NAME")]
    caller: Option<String>,
    /// Show only the counters of this API key, address or other value; `-` reads it from stdin
    #[arg(long, value_name = "TEXT", conflicts_with = "caller")]
    value: Option<String>,
    /// List the demand and the use of each node instead
    #[arg(long)]
    nodes: bool,
}

/// A row of a table: a limit, and a key or node.
#[derive(Serialize)]
struct Row<T>(LimitView, T);

fn limit_name<T>(Row(limit, _): &Row<T>) -> String {
    format!("{}{}", limit.name, if limit.audited { " (audit)" } else { "" })
}

fn per_second(rate: f64) -> String {
    match rate {
        ..0.05 => "0".to_owned(),
        ..9.95 => format!("{rate:.1}/s"),
        _ => format!("{rate:.0}/s"),
    }
}

fn optional(number: Option<u64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

const KEYS: Listing<Row<KeyView>> = Listing {
    columns: &[
        column("LIMIT", limit_name),
        column("CALLER", |row| row.1.name.clone()),
        column("NOW", |row| per_second(row.1.rate)),
        column("REFUSED", |row| per_second(row.1.refused)),
        column("USED", |row| optional(row.1.used)),
        column("LEFT", |row| optional(row.1.left)),
        column("RESETS", |row| {
            row.0
                .resets_in
                .map_or_else(|| "-".to_owned(), |time| format!("in {}", duration::short(Duration::from_secs(time))))
        }),
        wide_column("QUOTA", |row| row.0.quota.clone()),
    ],
    name: |row| row.1.name.clone(),
    empty: "no limit",
};

const NODES: Listing<Row<NodeView>> = Listing {
    columns: &[
        column("LIMIT", limit_name),
        column("NODE", |row| row.1.name.clone()),
        column("DEMAND", |row| per_second(row.1.demand)),
        column("USED", |row| optional(row.0.resets_in.map(|_| row.1.used))),
        wide_column("QUOTA", |row| row.0.quota.clone()),
    ],
    name: |row| row.1.name.clone(),
    empty: "no node has had a request",
};

pub(super) async fn usage(global: &Global, arguments: &UsageArguments) -> Result<(), Failure> {
    let (client, service) = (global.client(), &arguments.service);
    let keys = match (&arguments.caller, &arguments.value) {
        (Some(caller), _) => {
            vec![caller.parse::<ServiceName>().map_or_else(|_| caller.clone(), |name| name.to_string())]
        }
        (None, Some(value)) => keys_of_value(&client, service, value).await?,
        (None, None) => Vec::new(),
    };
    let mut report = client.usage(service, &keys).await?;
    if report.limits.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("{service} has no quota"), "`starling get Quota` lists all"));
    }
    if matches!(global.output, Format::Json | Format::Yaml) {
        print_document(global.output, &report)?;
    } else {
        let (mut key_rows, mut node_rows) = (Vec::new(), Vec::new());
        for limit in &mut report.limits {
            let (mut keys, nodes) = (std::mem::take(&mut limit.keys), std::mem::take(&mut limit.nodes));
            warn_of_limit(limit, keys.len(), &nodes);
            if keys.is_empty() {
                let (used, left) = limit.resets_in.map(|_| (0, limit.requests)).unzip();
                keys.push(KeyView { name: "-".to_owned(), used, left, ..KeyView::default() });
            }
            key_rows.extend(keys.into_iter().map(|key| Row(limit.clone(), key)));
            node_rows.extend(nodes.into_iter().map(|node| Row(limit.clone(), node)));
        }
        if arguments.nodes { NODES.print(global.output, &node_rows) } else { KEYS.print(global.output, &key_rows) }?;
    }
    for Missing { node, reason } in &report.missing {
        eprintln!("warning: {}", sanitize(&format!("the figures of {node} are missing: {reason}")));
    }
    Ok(())
}

fn warn_of_limit(limit: &LimitView, shown: usize, nodes: &[NodeView]) {
    let name = sanitize(&limit.name);
    if limit.all_keys > shown as u64 {
        eprintln!("{name}: the {shown} busiest of {} keys; --caller and --value show others", limit.all_keys);
    }
    let reduced = nodes.iter().filter_map(|node| Some((&node.name, node.part.filter(|part| *part < 1.0)?)));
    let reduced = joined(reduced.map(|(node, part)| format!("{} ({:.0} %)", sanitize(node), part * 100.0)));
    if !reduced.is_empty() {
        eprintln!(
            "warning: {name}: only a part applies on {reduced}, since other nodes of the service are not reachable\n  \
             hint: `starling force-leave NODE` frees the part of a node that will not return"
        );
    }
}

/// The names under which the limits of a service count a value. The value itself stays in this process.
async fn keys_of_value(client: &Client, service: &ServiceName, value: &str) -> Result<Vec<String>, Failure> {
    let value = if value == "-" { std::io::read_to_string(std::io::stdin())? } else { value.to_owned() };
    let store = store_with_trials(&client.signed_documents().await?)?;
    let quotas = store.effective_of(QUOTA_KIND).filter_map(|found| Quota::of_document(found.document)?.ok());
    let limits = quotas.filter(|quota| quota.service == *service).flat_map(|quota| quota.limits);
    let keys: Vec<_> = limits.filter_map(|limit| limit.key_name(&value)).collect();
    if keys.is_empty() {
        let message = format!("no limit of {service} counts by a single header, path or address");
        return Err(Failure::new(Exit::NotFound, message, "--caller NAME selects a calling service"));
    }
    Ok(keys)
}

/// Compares new quotas with the mesh, and warns. Returns the bound of each rate.
pub(super) async fn review(global: &Global, proposal: &Proposal<'_>) -> Vec<String> {
    let quotas: Vec<_> = proposal.manifests.iter().filter_map(|manifest| Some((manifest, manifest.quota()?))).collect();
    let Some(instances) =
        (if quotas.is_empty() { None } else { Instances::load(&global.client(), [].into_iter()).await })
    else {
        return Vec::new();
    };
    let client = global.client();
    let calls = client.mesh_stats(HOUR).await.map(|stats| stats.calls).unwrap_or_default();
    let older = client.mesh_faults().await.map(|report| report.unsupported).unwrap_or_default();
    let authorizer = &proposal.after;
    let mut bounds = Vec::new();
    for (manifest, Quota { service, limits, .. }) in quotas {
        let backends = authorizer.backends().filter(|(parent, _)| *parent == service).map(|(_, backend)| backend);
        let mut nodes = Vec::new();
        for serving in backends.chain([service]) {
            nodes.extend(client.endpoints(serving).await.unwrap_or_default().into_iter().map(|endpoint| endpoint.node));
        }
        nodes.sort();
        nodes.dedup();
        if nodes.is_empty() {
            warn(manifest, "spec.service", &format!("no node offers {service}"), &instances.nearest(service));
        }
        let older = joined(nodes.iter().filter(|node| older.contains(node)));
        if !older.is_empty() {
            let cause = format!("{older} run a version that does not enforce quotas");
            warn(manifest, "spec.service", &cause, "upgrade them; until then they admit all requests");
        }
        let has_ingress = calls.iter().any(|call| call.ingress && call.destination == service.to_string());
        for (index, limit) in limits.iter().enumerate() {
            if has_ingress && limit.by == [Attribute::Caller] {
                let hint = "by: remote_address or by: \"header:x-api-key\" counts each client";
                warn(
                    manifest,
                    &format!("spec.limits[{index}].by"),
                    "all clients of an ingress count as one caller",
                    hint,
                );
            }
            if limit.is_amount() || nodes.is_empty() || limit.requests == 0 {
                continue;
            }
            if limit.requests < nodes.len() as u64 {
                let cause =
                    "with less than one request a second for each node, bursts can exceed the limit several times";
                let hint = format!("write requests: {}, per: minute", limit.requests * 60);
                warn(manifest, &format!("spec.limits[{index}].per"), cause, &hint);
            }
            bounds.push(format!(
                "{} over {}: at most {:.0} in any second, {:.0} on average over a minute",
                limit.name,
                counted(nodes.len(), "node"),
                max_per_second(limit.requests, nodes.len()),
                (limit.requests as f64 * MAX_MINUTE_FACTOR).ceil()
            ));
        }
    }
    bounds
}

/// A caller whose calls of the last hour exceed a limit.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Exceeded {
    dst: ServiceName,
    limit: String,
    /// `all` for a limit of all callers together.
    caller: String,
    /// The most calls in one period of the limit. Of a second: the average of ten. Of more than an hour: extrapolated.
    peak: u64,
    /// Calls of the last hour beyond the limit; 0 if the peak is extrapolated.
    refused: u64,
    /// False if the limit has conditions or keys that nodes do not record, so that it may refuse less.
    is_exact: bool,
}

const EXCEEDED: Listing<Exceeded> = Listing {
    columns: &[
        column("TO", |one| one.dst.to_string()),
        column("LIMIT", |one| one.limit.clone()),
        column("CALLER", |one| one.caller.clone()),
        column("PEAK", |one| one.peak.to_string()),
        column("WOULD REFUSE", |one| match one.refused {
            0 => "if this rate lasts".to_owned(),
            refused if one.is_exact => refused.to_string(),
            refused => format!("up to {refused}"),
        }),
    ],
    name: |one| one.caller.clone(),
    empty: "no caller of the last hour would have met a limit",
};

/// Prints the callers of the last hour that would have met the limits of new quotas. Returns the nodes that did not respond.
/// `is_second`: another table stands before it.
pub(super) async fn plan(global: &Global, manifests: &[Manifest], is_second: bool) -> Result<Vec<String>, Failure> {
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for quota in manifests.iter().filter_map(Manifest::quota) {
        let report = global.client().callers(&quota.service).await?;
        found.extend(quota.limits.iter().flat_map(|limit| exceeded(&quota.service, limit, &report)));
        missing.extend(report.missing.into_iter().map(|missing| missing.node));
    }
    if is_second && matches!(global.output, Format::Table | Format::Wide) {
        write_stdout("\n")?;
    }
    EXCEEDED.print(global.output, &found)?;
    Ok(missing)
}

fn exceeded(service: &ServiceName, limit: &Limit, report: &CallersReport) -> Vec<Exceeded> {
    let anybody: ServicePatterns = "*/*".parse().into_iter().collect();
    let is_by_caller = limit.by.contains(&Attribute::Caller);
    let mut is_exact = (limit.by.is_empty() || limit.by == [Attribute::Caller])
        && limit.selector.as_ref().is_none_or(|selector| !selector.has_operations());
    let mut series: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (name, points) in report.callers.iter().filter(|_| !limit.is_for_gateways()) {
        let caller: Option<ServiceName> = name.parse().ok().filter(|_| name != UNKNOWN);
        let matched = caller.as_ref().map_or(Caller::AnyOf(&anybody), Caller::Service);
        if limit.selector.as_ref().is_none_or(|selector| selector.matches_caller(matched)) {
            is_exact &= caller.is_some() || (!is_by_caller && limit.selector.is_none());
            let sums = series.entry(if is_by_caller { name } else { "all" }).or_insert_with(|| vec![0; points.len()]);
            sums.iter_mut().zip(points).for_each(|(sum, calls)| *sum = sum.saturating_add(*calls));
        }
    }
    let (period, step) = (limit.per.seconds(), report.step.max(1));
    let window = period.clamp(step, HOUR.max(step));
    let row = |(caller, points): (&str, Vec<u64>)| {
        let windows = points.chunks(usize::try_from(window / step).unwrap_or(1));
        let sums: Vec<u64> = windows.map(|window| window.iter().copied().fold(0, u64::saturating_add)).collect();
        let allowed = if limit.per == Per::Second { limit.requests * window } else { limit.requests };
        let refused = sums.iter().map(|sum| sum.saturating_sub(allowed)).fold(0, u64::saturating_add);
        let peak = sums.into_iter().max()?.saturating_mul(period).div_ceil(window);
        let (dst, name, caller) = (service.clone(), limit.name.clone(), caller.to_owned());
        (peak > limit.requests).then_some(Exceeded { dst, limit: name, caller, peak, refused, is_exact })
    };
    series.into_iter().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn plan_compares_each_period_of_each_selected_caller() {
        let mut callers =
            BTreeMap::from([("web.shop".to_owned(), vec![100; 360]), ("jobs.batch".to_owned(), vec![0; 360])]);
        callers.get_mut("jobs.batch").unwrap()[5..7].fill(3_000);
        let report = CallersReport { start: 0, step: 10, callers, missing: Vec::new() };
        for (limit, expected) in [
            (json!({ "requests": 310, "per": "second" }), vec![]),
            (json!({ "requests": 300, "per": "second" }), vec![("all", 310, 200, true)]),
            (json!({ "requests": 200, "per": "second", "by": "caller" }), vec![("jobs.batch", 300, 2_000, true)]),
            (json!({ "requests": 2_000, "per": "minute", "by": "caller" }), vec![("jobs.batch", 3_000, 2_000, true)]),
            (
                json!({ "requests": 100_000, "per": "day", "from": [{ "service": "web" }] }),
                vec![("all", 864_000, 0, true)],
            ),
            (json!({ "requests": 40_000, "per": "hour", "by": "header:key" }), vec![("all", 42_000, 2_000, false)]),
        ] {
            let (metadata, spec) =
                (json!({ "name": "a", "namespace": "shop" }), json!({ "service": "orders", "limits": [limit] }));
            let manifest = json!({ "apiVersion": "starling/v1", "kind": "Quota", "metadata": metadata, "spec": spec });
            let quota = Manifest::of_value(&manifest).unwrap().quota().unwrap().clone();
            let found = exceeded(&quota.service, &quota.limits[0], &report);
            let found: Vec<_> = found.iter().map(|one| (&*one.caller, one.peak, one.refused, one.is_exact)).collect();
            assert_eq!(found, expected, "{limit}");
        }
    }
}
