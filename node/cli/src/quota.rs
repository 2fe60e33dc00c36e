//! Quotas in commands: `starling usage`, and the checks of a new quota in `apply` and `plan`.
//!
//! A quota has limits. A limit is either a rate, per second, or an amount, for a longer period. It keeps one counter for
//! each "key", such as a caller or the value of a header.

mod plan;
mod review;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use starling_admin::Client;
use starling_apply::{Limits, store_with_trials};
use starling_history::{KeyView, LimitView, Missing, NodeView};
use starling_policy::Call;
use starling_proto::{Finding, HeaderList, ServiceName, duration, node_list};
use starling_quota::{Attribute, QUOTA_KIND, Quota, QuotaBody};

pub(super) use self::plan::plan;
pub(super) use self::review::review;
use crate::args::{self, Global};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, Listing, column, print_document, sanitize, wide_column};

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
        column("LEFT", |row| if row.1.unlimited { "unlimited".to_owned() } else { optional(row.1.left) }),
        column("RESETS", |row| {
            row.0
                .resets_in
                .map_or_else(|| "-".to_owned(), |time| format!("in {}", duration::short(Duration::from_secs(time))))
        }),
        wide_column("QUOTA", |row| row.0.quota.clone()),
        wide_column("OVERRIDE", |row| if row.1.unlimited { "unlimited".to_owned() } else { optional(row.1.requests) }),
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
    let client = global.client();
    let service = &arguments.service;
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
        let values = override_values(&client, service).await.unwrap_or_default();
        for key in report.limits.iter_mut().flat_map(|limit| &mut limit.keys) {
            if let (Some(value), Format::Table | Format::Wide) = (values.get(&key.name), global.output) {
                key.name = format!("{} {value}", key.name);
            }
        }

        let mut key_rows = Vec::new();
        let mut node_rows = Vec::new();
        for limit in &mut report.limits {
            let mut keys = std::mem::take(&mut limit.keys);
            let nodes = std::mem::take(&mut limit.nodes);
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
        output::report(&Finding::warning(format!("the figures of {node} are missing: {reason}")));
    }
    Ok(())
}

fn warn_of_limit(limit: &LimitView, shown: usize, nodes: &[NodeView]) {
    let name = sanitize(&limit.name);
    if limit.all_keys > shown as u64 {
        eprintln!("{name}: the {shown} busiest of {} keys; --caller and --value show others", limit.all_keys);
    }

    let reduced = nodes.iter().filter_map(|node| Some((&node.name, node.part.filter(|part| *part < 1.0)?)));
    let reduced = node_list(reduced.map(|(node, part)| format!("{} ({:.0} %)", sanitize(node), part * 100.0)));
    if !reduced.is_empty() {
        let message =
            format!("{name}: only a part applies on {reduced}, since other nodes of the service are not reachable");
        let hint = "`starling force-leave NODE` frees the part of a node that will not return";
        output::report(&Finding::warning(message).with_hint(hint));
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

/// The values that the overrides of a service's limits list, by the names under which they are counted.
async fn override_values(client: &Client, service: &ServiceName) -> Option<BTreeMap<String, String>> {
    let store = store_with_trials(&client.signed_documents().await.ok()?).ok()?;

    let mut values = BTreeMap::new();
    for found in store.effective_of(QUOTA_KIND) {
        let Some(Ok(quota)) = Quota::of_document(found.document) else { continue };
        let body: QuotaBody = serde_json::from_slice(found.document.body()?).ok()?;
        if quota.service != *service {
            continue;
        }

        for (index, limit) in quota.limits.iter().enumerate() {
            let overrides = body.spec["limits"][index]["overrides"].as_array().into_iter().flatten();
            let listed =
                overrides.filter_map(|entry| entry["values"].as_array()).flatten().filter_map(|value| value.as_str());
            values.extend(listed.filter_map(|value| Some((limit.key_name(value)?, value.to_owned()))));
        }
    }
    Some(values)
}

/// The names of those limits that have nothing left for this call.
pub(super) async fn used_up(client: &Client, limits: &Limits, call: &Call<'_>, headers: &HeaderList) -> Vec<String> {
    let value = |attribute: &Attribute| match attribute {
        Attribute::Method => Some(call.method.as_bytes()),
        Attribute::Path => Some(call.target),
        Attribute::Header(name) => Some(headers.get(name.as_str()).unwrap_or_default()),
        _ => None,
    };

    let mut names = Vec::new();
    for (name, (service, limit)) in limits.iter().filter(|(_, (_, limit))| limit.is_amount() && !limit.is_audited) {
        let Some(counter) = limit.counter_name(call.from, value) else { continue };
        let report = client.usage(service, std::slice::from_ref(&counter)).await.unwrap_or_default();

        let views = report.limits.iter().filter(|view| view.quota == limit.quota && view.name == limit.name);
        if views.flat_map(|view| &view.keys).any(|key| key.name == counter && key.left == Some(0)) {
            names.push(name.clone());
        }
    }
    names
}
