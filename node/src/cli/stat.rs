use clap::Args;

use super::args::Global;
use super::failure::Failure;
use super::format::{millis, percent};
use super::output::{Listing, chosen, column, wide_column};
use super::services::is_named;
use crate::admin::RouteStatReport;
use starling_telemetry::UNKNOWN;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Show only requests to or from these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

const LISTING: Listing<RouteStatReport> = Listing {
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

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let routes = global.client().routes().await?;
    let of = |route: &RouteStatReport, name: &str| is_named(&route.src, name) || is_named(&route.dst, name);
    LISTING.print(global.output, &chosen(routes, &arguments.services, "requests to or from", of)?)
}
