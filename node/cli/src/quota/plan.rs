//! `starling plan` for quotas: compares new limits with the calls of the last hour.
//!
//! The history has a series of "points" for each caller. A point is the number of calls in `report.step` seconds. A limit is
//! either a rate, per second, or an amount, for a longer period.

use std::collections::BTreeMap;

use serde::Serialize;
use starling_history::{CallersReport, HOUR, UNKNOWN};
use starling_manifest::Manifest;
use starling_policy::Caller;
use starling_proto::{Finding, ServiceName, ServicePatterns, joined};
use starling_quota::{Attribute, Limit, Per};

use crate::args::Global;
use crate::failure::Failure;
use crate::output::{self, Format, Listing, column, write_stdout};

/// A caller whose calls of the last hour exceed a limit.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Exceeded {
    dst: ServiceName,
    limit: String,
    /// `all` for a limit of all callers together.
    caller: String,
    /// The most calls in one period of the limit. For a second, it is the average over ten seconds. For more
    /// than an hour, it is extrapolated.
    peak: u64,
    /// Calls of the last hour beyond the limit; 0 if the peak is extrapolated.
    refused: u64,
    /// False if the limit has conditions or keys that nodes do not record, so that it may refuse less.
    is_exact: bool,
}

const EXCEEDED: Listing<Exceeded> = Listing {
    columns: &[
        column("TO", |row| row.dst.to_string()),
        column("LIMIT", |row| row.limit.clone()),
        column("CALLER", |row| row.caller.clone()),
        column("PEAK", |row| row.peak.to_string()),
        column("WOULD REFUSE", |row| match row.refused {
            0 => "if this rate lasts".to_owned(),
            refused if row.is_exact => refused.to_string(),
            refused => format!("up to {refused}"),
        }),
    ],
    name: |row| row.caller.clone(),
    empty: "no caller of the last hour would have met a limit",
};

/// Prints the callers of the last hour that would have met the limits of new quotas. Returns the nodes that did not respond.
/// `follows_table`: another table was printed before this one.
pub(crate) async fn plan(global: &Global, manifests: &[Manifest], follows_table: bool) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    let mut missing = Vec::new();
    let mut warnings = Vec::new();
    for quota in manifests.iter().filter_map(Manifest::quota) {
        let report = global.client().callers(&quota.service).await?;
        for limit in &quota.limits {
            let rows = exceeded(&quota.service, limit, &report);
            if !rows.is_empty() && limit.by.iter().any(|attribute| *attribute != Attribute::Caller) {
                warnings.push(format!(
                    "{}: the history lacks its values, so the figures are for all of them together",
                    limit.name
                ));
            }
            warnings.extend(hidden_peaks(limit, &report));
            found.extend(rows);
        }
        missing.extend(report.missing.into_iter().map(|missing| missing.node));
    }

    if follows_table && matches!(global.output, Format::Table | Format::Wide) {
        write_stdout("\n")?;
    }
    EXCEEDED.print(global.output, &found)?;

    for warning in warnings {
        output::report(&Finding::warning(warning).with_hint("apply it with mode: Audit, which sees each request"));
    }
    Ok(missing)
}

/// The calls that a limit may count, in each point of the report.
struct Calls<'r> {
    /// By caller, or under `all`.
    series: BTreeMap<&'r str, Vec<u64>>,
    is_exact: bool,
}

fn calls<'r>(limit: &Limit, report: &'r CallersReport) -> Calls<'r> {
    let anybody: ServicePatterns = "*/*".parse().into_iter().collect();
    let is_by_caller = limit.by.contains(&Attribute::Caller);
    let mut is_exact = (limit.by.is_empty() || limit.by == [Attribute::Caller])
        && limit.selector.as_ref().is_none_or(|selector| !selector.has_operations());
    let mut series: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    if limit.is_for_gateways() {
        return Calls { series, is_exact };
    }

    for (name, points) in &report.callers {
        let caller: Option<ServiceName> = if name == UNKNOWN { None } else { name.parse().ok() };

        // An unknown caller could be any service.
        let matched = caller.as_ref().map_or(Caller::AnyOf(&anybody), Caller::Service);
        if limit.selector.as_ref().is_none_or(|selector| selector.matches_caller(matched)) {
            is_exact &= caller.is_some() || (!is_by_caller && limit.selector.is_none());
            let sums = series.entry(if is_by_caller { name } else { "all" }).or_insert_with(|| vec![0; points.len()]);
            sums.iter_mut().zip(points).for_each(|(sum, calls)| *sum = sum.saturating_add(*calls));
        }
    }
    Calls { series, is_exact }
}

/// The number of requests that the limit allows this caller in each period.
fn requests_of(limit: &Limit, caller: &str) -> u64 {
    caller.parse().map_or(limit.requests, |caller| limit.requests_of(&caller))
}

/// Names the callers that are below a rate on average, but had enough calls in one point to exceed it in a single second.
fn hidden_peaks(limit: &Limit, report: &CallersReport) -> Option<String> {
    if limit.is_amount() {
        return None;
    }

    let may_exceed = |(caller, points): (&str, Vec<u64>)| {
        let requests = requests_of(limit, caller);
        let peak = points.into_iter().max()?;
        (peak > requests && peak <= requests.saturating_mul(report.step)).then(|| format!("{caller} ({peak} calls)"))
    };
    let callers = joined(calls(limit, report).series.into_iter().filter_map(may_exceed));
    (!callers.is_empty()).then(|| {
        format!(
            "{}: the history has only averages over {} s, so these may have exceeded it in a single second: {callers}",
            limit.name, report.step
        )
    })
}

fn exceeded(service: &ServiceName, limit: &Limit, report: &CallersReport) -> Vec<Exceeded> {
    let Calls { series, is_exact } = calls(limit, report);
    let period = limit.per.seconds();
    let step = report.step.max(1);

    // Calls are summed over windows of the limit's period, but a window is at least one point and at most the recorded hour.
    let window = period.clamp(step, HOUR.max(step));

    let row = |(caller, points): (&str, Vec<u64>)| {
        let windows = points.chunks(usize::try_from(window / step).unwrap_or(1));
        let sums: Vec<u64> = windows.map(|window| window.iter().copied().fold(0, u64::saturating_add)).collect();
        let requests = requests_of(limit, caller);
        let allowed = if limit.per == Per::Second { requests.saturating_mul(window) } else { requests };
        let refused = sums.iter().map(|sum| sum.saturating_sub(allowed)).fold(0, u64::saturating_add);

        // Scale the busiest window to one period of the limit.
        let peak = sums.into_iter().max()?.saturating_mul(period).div_ceil(window);

        let dst = service.clone();
        let name = limit.name.clone();
        let caller = caller.to_owned();
        (peak > requests).then_some(Exceeded { dst, limit: name, caller, peak, refused, is_exact })
    };
    series.into_iter().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn quota_with(limit: &serde_json::Value) -> starling_quota::Quota {
        let metadata = json!({ "name": "a", "namespace": "shop" });
        let spec = json!({ "service": "orders", "limits": [limit] });
        let manifest = json!({ "apiVersion": "starling/v1", "kind": "Quota", "metadata": metadata, "spec": spec });
        Manifest::of_value(&manifest).unwrap().quota().unwrap().clone()
    }

    #[test]
    fn plan_names_a_caller_whose_peak_an_average_may_hide() {
        let callers = BTreeMap::from([("nightly".to_owned(), vec![0, 200, 0]), ("web".to_owned(), vec![100; 3])]);
        let report = CallersReport { start: 0, step: 10, callers, missing: Vec::new() };
        let quota = quota_with(&json!({ "requests": 100, "per": "second", "by": "caller" }));

        let warning = hidden_peaks(&quota.limits[0], &report).unwrap();
        assert!(warning.ends_with("in a single second: nightly (200 calls)"), "{warning}");
    }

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
            (
                json!({ "requests": 5, "per": "second", "by": "caller", "overrides": [{ "values": ["jobs.batch"], "requests": "unlimited" }] }),
                vec![("web.shop", 10, 18_000, true)],
            ),
            (json!({ "requests": 2_000, "per": "minute", "by": "caller" }), vec![("jobs.batch", 3_000, 2_000, true)]),
            (
                json!({ "requests": 100_000, "per": "day", "from": [{ "service": "web" }] }),
                vec![("all", 864_000, 0, true)],
            ),
            (json!({ "requests": 40_000, "per": "hour", "by": "header:key" }), vec![("all", 42_000, 2_000, false)]),
        ] {
            let quota = quota_with(&limit);
            let found = exceeded(&quota.service, &quota.limits[0], &report);
            let found: Vec<_> = found.iter().map(|row| (&*row.caller, row.peak, row.refused, row.is_exact)).collect();
            assert_eq!(found, expected, "{limit}");
        }
    }
}
