//! Shared code of the commands that query all members.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_history::{CallStats, HOUR, Missing, StatsReport};
use starling_proto::{Finding, duration, joined};

use crate::args::{Global, duration};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, Listing, column, millis, percent, print_document, sanitize, wide_column};
use crate::services::is_named;

/// Maximum number of nodes that a warning names for one reason.
const MAX_NAMED_NODES: usize = 30;

/// Parses `--since`, in seconds.
pub(crate) fn since(text: &str) -> Result<u64, String> {
    let seconds = duration(text)?.max(Duration::from_secs(1)).as_secs();
    if seconds <= HOUR { Ok(seconds) } else { Err("nodes keep one hour; Prometheus keeps more".to_owned()) }
}

/// Names the members whose data is not part of a result.
pub(crate) fn warn_of_missing(missing: &[Missing]) {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for Missing { node, reason } in missing {
        by_reason.entry(reason.as_str()).or_default().push(node);
    }

    for (reason, nodes) in by_reason {
        let nodes = starling_proto::short_list(&nodes, MAX_NAMED_NODES);
        output::report(&Finding::warning(format!("without {nodes}: {reason}")));
    }
}

/// The calls of the last `seconds` to or from any of `services`; all without services.
pub(crate) async fn mesh_stats(global: &Global, services: &[String], seconds: u64) -> Result<StatsReport, Failure> {
    let mut report = global.local_client()?.mesh_stats(seconds).await?;
    let concerns = |call: &CallStats, name: &String| is_named(&call.source, name) || is_named(&call.destination, name);
    report.calls.retain(|call| services.is_empty() || services.iter().any(|name| concerns(call, name)));
    Ok(report)
}

pub(crate) const CALLS: Listing<CallStats> = Listing {
    columns: &[
        column("SRC", |call| call.source.clone()),
        column("DST", |call| call.destination.clone()),
        column("SUCCESS", |call| percent(call.traffic.success)),
        column("RPS", |call| format!("{:.1}", call.traffic.rate)),
        column("P50", |call| millis(call.traffic.p50)),
        column("P95", |call| millis(call.traffic.p95)),
        column("P99", |call| millis(call.traffic.p99)),
        column("RETRIES", |call| call.traffic.retries.to_string()),
        column("OPEN", |call| call.traffic.open.to_string()),
        column("BYTES/S", |call| bytes(call.traffic.bytes_per_second)),
        column("ERRORS", errors),
        wide_column("PROTOCOL", |call| call.protocol.clone()),
        wide_column("REQUESTS", |call| call.traffic.requests.to_string()),
        wide_column("CONNECTIONS", |call| call.traffic.connections.to_string()),
        wide_column("FAILED", |call| call.traffic.failed.to_string()),
        wide_column("ABANDONED", |call| call.traffic.abandoned.to_string()),
        wide_column("REFUSED", |call| call.traffic.all_refused().to_string()),
        wide_column("STREAMS", |call| call.traffic.streams.to_string()),
    ],
    name: |call| format!("{} {}", call.source, call.destination),
    empty: "no calls in this time",
};

fn errors(call: &CallStats) -> String {
    let of_mesh = call.traffic.errors.iter().map(|(code, count)| (code.as_str(), *count));
    let all = of_mesh.chain([("abandoned", call.traffic.abandoned)]).filter(|(_, count)| *count > 0);
    joined(all.map(|(name, count)| format!("{count} {name}")))
}

fn bytes(count: f64) -> String {
    let units = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    let unit = units.into_iter().find(|(unit, _)| count >= *unit);
    unit.map_or_else(|| format!("{count:.0}"), |(unit, letter)| format!("{:.1}{letter}", count / unit))
}

pub(super) fn print_calls(
    format: Format,
    listing: &Listing<CallStats>,
    report: &StatsReport,
    services: &[String],
) -> Result<(), Failure> {
    warn_of_missing(&report.missing);
    if report.calls.is_empty() && !services.is_empty() {
        let message = format!(
            "no calls to or from {} in the last {}",
            sanitize(&joined(services)),
            duration::short(Duration::from_secs(report.seconds))
        );
        return Err(Failure::new(
            Exit::NotFound,
            message,
            "--since 1h looks further back; `starling services` lists all",
        ));
    }

    match format {
        Format::Json | Format::Yaml => print_document(format, report),
        _ => listing.print(format, &report.calls),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_is_at_most_an_hour() {
        assert_eq!(
            ["500ms", "30m", "1h", "61m"].map(|text| since(text).ok()),
            [Some(1), Some(1_800), Some(3_600), None]
        );
    }
}
