//! `starling stat`: request rate, success rate and latency of this node, or of the whole mesh.

use clap::Args;
use starling_admin::RouteStatReport;
use starling_admin_server::LIVE_SECONDS;
use starling_history::Dimension;
use starling_telemetry::UNKNOWN;

use crate::args::Global;
use crate::failure::Failure;
use crate::observe::breakdown::{breakdown, dimension};
use crate::observe::mesh::{CALLS, mesh_stats, print_calls, since};
use crate::output::{Format, Listing, column, filter_by_names, millis, percent, sanitize, wide_column, write_stdout};
use crate::services::is_named;

#[derive(Debug, Args)]
pub(crate) struct StatArguments {
    /// Show only requests to or from these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Ask all members, and show each pair of services once
    #[arg(long)]
    mesh: bool,
    /// Ask all members, and group the requests to one service
    #[arg(long, value_name = "DIMENSION", value_parser = dimension())]
    by: Option<Dimension>,
    /// Length of the period, up to 1h; implies --mesh [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = since)]
    since: Option<u64>,
}

const STATS: Listing<RouteStatReport> = Listing {
    columns: &[
        column("DIRECTION", |route| route.direction.clone()),
        column("SRC", |route| src(route).to_owned()),
        column("DST", |route| route.dst.clone()),
        column("REQUESTS", |route| route.recent.requests.to_string()),
        column("SUCCESS", |route| percent(route.recent.success)),
        column("RPS", |route| format!("{:.1}", route.rps)),
        column("P50", |route| millis(route.p50)),
        column("P99", |route| millis(route.p99)),
        column("RETRIES", |route| route.recent.retries.to_string()),
        column("CONNECTIONS", |route| route.recent.connections.to_string()),
        column("OPEN", |route| route.open_connections.to_string()),
        wide_column("SINCE START", |route| route.requests.to_string()),
        wide_column("SUCCESS", |route| percent(route.success)),
        wide_column("RETRIES", |route| route.retries.to_string()),
        wide_column("CONNECTIONS", |route| route.connections.to_string()),
    ],
    name: |route| format!("{} {}", src(route), route.dst),
    empty: "no requests yet",
};

fn src(route: &RouteStatReport) -> &str {
    if route.src.is_empty() { UNKNOWN } else { &route.src }
}

pub(crate) async fn stat(global: &Global, arguments: &StatArguments) -> Result<(), Failure> {
    if let Some(by) = arguments.by {
        return breakdown(global, &arguments.services, by, arguments.since).await;
    }
    if arguments.mesh || arguments.since.is_some() {
        return stat_of_mesh(global, &arguments.services, arguments.since).await;
    }

    let routes = global.client().routes().await?;
    let involves = |route: &RouteStatReport, name: &str| is_named(&route.src, name) || is_named(&route.dst, name);
    STATS.print(global.output, &filter_by_names(routes, &arguments.services, "requests to or from", involves)?)
}

async fn stat_of_mesh(global: &Global, services: &[String], since: Option<u64>) -> Result<(), Failure> {
    let report = mesh_stats(global, services, since.unwrap_or(LIVE_SECONDS)).await?;
    print_calls(global.output, &CALLS, &report, services)?;

    if let (Format::Table | Format::Wide, Some(headline)) = (global.output, &report.headline) {
        write_stdout(&format!("\n{}\n", sanitize(headline)))?;
        for problem in &report.other_problems {
            write_stdout(&format!("  {}\n", sanitize(problem)))?;
        }
    }
    Ok(())
}
