//! `starling events`: the recent events of all members.

use clap::Args;
use starling_history::EventReport;
use starling_proto::joined;

use crate::args::Global;
use crate::failure::Failure;
use crate::observe::mesh::{since, warn_of_missing};
use crate::output::{Format, Listing, column, print_document, wide_column};

#[derive(Debug, Args)]
pub(crate) struct EventsArguments {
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
    let report = global.local_client()?.mesh_events(arguments.since).await?;
    warn_of_missing(&report.missing);
    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &report),
        format => EVENTS.print(format, &report.events),
    }
}
