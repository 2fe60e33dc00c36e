//! `starling stat --by`: the requests to a service by status, instance, version or path.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use starling_admin::BreakdownQuery;
use starling_history::{BreakdownReport, BreakdownRow, Dimension};
use starling_proto::duration;

use crate::args::{Global, service};
use crate::failure::{Exit, Failure};
use crate::observe::mesh::warn_of_missing;
use crate::observe::search::{Warnings, mesh_search, warn_of_unknown};
use crate::output::{Format, Listing, column, millis, percent, print_document, wide_column};

const ROWS: Listing<BreakdownRow> = Listing {
    columns: &[
        column("NAME", |row| row.name.clone()),
        column("REQUESTS", |row| row.traffic.requests.to_string()),
        column("SUCCESS", |row| percent(row.traffic.success)),
        column("FAILED", |row| row.traffic.failed.to_string()),
        column("ABANDONED", |row| row.traffic.abandoned.to_string()),
        column("REFUSED", |row| row.traffic.all_refused().to_string()),
        column("RETRIES", |row| row.traffic.retries.to_string()),
        column("P50", |row| millis(row.traffic.p50)),
        column("P99", |row| millis(row.traffic.p99)),
        column("4XX", |row| row.traffic.client_errors.to_string()),
        wide_column("P95", |row| millis(row.traffic.p95)),
        wide_column("RPS", |row| format!("{:.1}", row.traffic.rate)),
        wide_column("STREAMS", |row| row.traffic.streams.to_string()),
    ],
    name: |row| row.name.clone(),
    empty: "no requests in this time",
};

/// Parses `--by`.
pub(super) fn dimension() -> impl TypedValueParser<Value = Dimension> {
    PossibleValuesParser::new(Dimension::ALL.iter().map(|by| by.as_str()))
        .try_map(|name| Dimension::ALL.iter().copied().find(|by| by.as_str() == name).ok_or("unknown dimension"))
}

pub(super) async fn breakdown(
    global: &Global,
    services: &[String],
    by: Dimension,
    since: Option<u64>,
) -> Result<(), Failure> {
    let usage =
        |message: String| Failure::new(Exit::Usage, message, format!("write `starling stat SERVICE --by {by}`"));
    let [name] = services else { return Err(usage("--by needs exactly one service".to_owned())) };
    let query = BreakdownQuery { service: service(name).map_err(usage)?, by, since };

    let report =
        if by == Dimension::Path { by_path(global, &query).await? } else { of_members(global, &query).await? };
    if report.rows.is_empty() {
        warn_of_unknown(global, &query.service).await?;
        let period = duration::short(Duration::from_secs(report.seconds));
        let message = format!("no host has reported HTTP or gRPC requests to {} in the last {period}", query.service);
        return Err(Failure::new(Exit::NotFound, message, "--since 1h looks further back"));
    }

    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &report),
        format => ROWS.print(format, &report.rows),
    }
}

async fn of_members(global: &Global, query: &BreakdownQuery) -> Result<BreakdownReport, Failure> {
    let report = global.local_client()?.mesh_breakdown(query).await?;
    warn_of_missing(&report.missing);
    Ok(report)
}

async fn by_path(global: &Global, query: &BreakdownQuery) -> Result<BreakdownReport, Failure> {
    let mut found = mesh_search(global).paths(query, global.remote.as_deref()).await?;
    let report = BreakdownReport::new(query.by, &found.items, found.missing.clone());

    found.missing.clone_from(&report.missing);
    Warnings::default().check(global, &found)?;
    Ok(report)
}
