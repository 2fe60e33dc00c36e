//! `starling events`: the recent events of all members.

use clap::Args;
use starling_history::EventReport;
use starling_proto::joined;

use crate::args::Global;
use crate::failure::Failure;
use crate::observe::mesh::{since, warn_of_missing};
use crate::output::{Format, Listing, column, print_document, wide_column};
use crate::services::is_named;

#[derive(Debug, Args)]
pub(crate) struct EventsArguments {
    /// Show only the events of these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Length of the period, up to 1h
    #[arg(long, value_name = "DURATION", value_parser = since, default_value = "1h")]
    since: u64,
}

const EVENTS: Listing<EventReport> = Listing {
    columns: &[
        column("TIME", |event| format!("{:.0}", event.time)),
        column("KIND", |event| event.kind.clone()),
        column("EVENT", |event| event.text.clone()),
        wide_column("NODE", |event| event.node.clone()),
        wide_column("SERVICES", |event| joined(&event.services)),
    ],
    name: |event| event.kind.clone(),
    empty: "no events in this time",
};

pub(crate) async fn events(global: &Global, arguments: &EventsArguments) -> Result<(), Failure> {
    let mut report = global.local_client()?.mesh_events(arguments.since).await?;
    let is_wanted = |service: &String| arguments.services.iter().any(|name| is_named(service, name));
    report.events.retain(|event| arguments.services.is_empty() || event.services.iter().any(is_wanted));

    warn_of_missing(&report.missing);
    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &report),
        format => EVENTS.print(format, &report.events),
    }
}
