//! Commands that show what every member may know of the whole mesh: `stat --mesh`, `edges` and `events`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use starling_history::{CallStats, EventReport, HOUR, Missing, StatsReport};

use super::args::{Global, duration};
use super::failure::{Exit, Failure};
use super::output::{
    Format, Graph, Listing, column, joined, millis, percent, print_document, sanitize, short_duration, wide_column,
    write_stdout, yes_no,
};
use super::services::is_named;
use starling_admin::LIVE_SECONDS;

/// Maximum number of nodes that a warning names for one reason.
const MAX_NAMED_NODES: usize = 30;

/// Parses `--since`, in seconds.
pub(super) fn since(text: &str) -> Result<u64, String> {
    let seconds = duration(text)?.max(Duration::from_secs(1)).as_secs();
    if seconds <= HOUR { Ok(seconds) } else { Err("nodes keep one hour; Prometheus keeps more".to_owned()) }
}

/// Names the members whose data is not part of a result.
pub(super) fn warn_of_missing(missing: &[Missing]) {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for Missing { node, reason } in missing {
        by_reason.entry(reason).or_default().push(node);
    }
    for (reason, nodes) in by_reason {
        let more = nodes.len().saturating_sub(MAX_NAMED_NODES);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let nodes = joined(nodes.iter().take(MAX_NAMED_NODES));
        eprintln!("{}", sanitize(&format!("warning: without {nodes}{more}: {reason}")));
    }
}

/// The calls of the last `seconds` to or from any of `services`; all without services.
pub(super) async fn mesh_stats(global: &Global, services: &[String], seconds: u64) -> Result<StatsReport, Failure> {
    let mut report = global.local_client()?.mesh_stats(seconds).await?;
    let concerns = |call: &CallStats, name: &String| is_named(&call.source, name) || is_named(&call.destination, name);
    report.calls.retain(|call| services.is_empty() || services.iter().any(|name| concerns(call, name)));
    Ok(report)
}

pub(super) const CALLS: Listing<CallStats> = Listing {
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
        column("ERRORS", |call| joined(call.traffic.errors.iter().map(|(code, count)| format!("{count} {code}")))),
        wide_column("PROTOCOL", |call| call.protocol.clone()),
        wide_column("REQUESTS", |call| call.traffic.requests.to_string()),
        wide_column("CONNECTIONS", |call| call.traffic.connections.to_string()),
        wide_column("FAILED", |call| call.traffic.failed.to_string()),
    ],
    name: |call| format!("{} {}", call.source, call.destination),
    empty: "no calls in this time",
};

fn bytes(count: f64) -> String {
    let units = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    let unit = units.into_iter().find(|(unit, _)| count >= *unit);
    unit.map_or_else(|| format!("{count:.0}"), |(unit, letter)| format!("{:.1}{letter}", count / unit))
}

pub(super) async fn stat(global: &Global, services: &[String], since: Option<u64>) -> Result<(), Failure> {
    let report = mesh_stats(global, services, since.unwrap_or(LIVE_SECONDS)).await?;
    print_calls(global.output, &CALLS, &report, services)?;
    if let (Format::Table | Format::Wide, Some(headline)) = (global.output, &report.headline) {
        write_stdout(&format!("\n{}\n", sanitize(headline)))?;
    }
    Ok(())
}

fn print_calls(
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
            short_duration(report.seconds)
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

#[derive(Debug, Args)]
pub(super) struct EdgesArguments {
    /// Show only calls to or from these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Length of the period, up to 1h
    #[arg(long, value_name = "DURATION", value_parser = since, default_value = "1h")]
    since: u64,
}

const EDGES: Listing<CallStats> = Listing {
    columns: &[
        column("SRC", |call| if call.ingress { format!("{} (ingress)", call.source) } else { call.source.clone() }),
        column("DST", |call| call.destination.clone()),
        column("PROTOCOL", |call| call.protocol.clone()),
        column("CALLS", |call| call.traffic.requests.saturating_add(call.traffic.connections).to_string()),
        column("REFUSED", |call| call.traffic.refused.to_string()),
        column("ENCRYPTED", |call| yes_no(call.encrypted)),
        column("IDENTITY", |call| call.identity.clone()),
        wide_column("REFUSED BY", |call| call.refused_by.clone()),
    ],
    name: CALLS.name,
    empty: CALLS.empty,
};

pub(super) async fn edges(global: &Global, arguments: &EdgesArguments) -> Result<(), Failure> {
    let report = mesh_stats(global, &arguments.services, arguments.since).await?;
    let Some(graph) = global.graph else { return print_calls(global.output, &EDGES, &report, &arguments.services) };
    warn_of_missing(&report.missing);
    Ok(write_stdout(&draw(graph, &report.calls))?)
}

/// Calls that are refused or not encrypted are dashed.
fn draw(graph: Graph, calls: &[CallStats]) -> String {
    // Names come from other nodes, and must not end their quotes.
    let quoted =
        |text: &str| format!("\"{}\"", text.replace(|c: char| !c.is_ascii_alphanumeric() && !" .,/-".contains(c), "_"));
    let mut ids: BTreeMap<&str, usize> = BTreeMap::new();
    let mut text =
        if graph == Graph::Dot { "digraph mesh {\n  rankdir=LR;\n  node [shape=box];\n" } else { "flowchart LR\n" }
            .to_owned();
    for call in calls {
        let notes = [(call.traffic.refused > 0, ", refused"), (!call.encrypted, ", not encrypted")];
        let notes: String = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();
        let label = quoted(&format!("{} {:.1}/s{notes}", call.protocol, call.traffic.rate));
        let [source, destination] = [&call.source, &call.destination].map(|name| {
            let next = ids.len();
            let id = *ids.entry(name).or_insert(next);
            if graph == Graph::Dot { quoted(name) } else { format!("s{id}[{}]", quoted(name)) }
        });
        // Writing to a string does not fail.
        _ = match (graph, notes.is_empty()) {
            (Graph::Dot, true) => writeln!(text, "  {source} -> {destination} [label={label}];"),
            (Graph::Dot, false) => writeln!(text, "  {source} -> {destination} [label={label}, style=dashed];"),
            (Graph::Mermaid, true) => writeln!(text, "  {source} -->|{label}| {destination}"),
            (Graph::Mermaid, false) => writeln!(text, "  {source} -.->|{label}| {destination}"),
        };
    }
    text + if graph == Graph::Dot { "}\n" } else { "" }
}

#[derive(Debug, Args)]
pub(super) struct EventsArguments {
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

pub(super) async fn events(global: &Global, arguments: &EventsArguments) -> Result<(), Failure> {
    let report = global.local_client()?.mesh_events(arguments.since).await?;
    warn_of_missing(&report.missing);
    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &report),
        format => EVENTS.print(format, &report.events),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_their_quotes_in_a_graph() {
        let call = |source: &str, encrypted| CallStats {
            source: source.to_owned(),
            destination: "db".to_owned(),
            protocol: "tcp".to_owned(),
            encrypted,
            ..CallStats::default()
        };
        let calls = [call("end", true), call("a\"];\n<b>", false)];
        let dot = "  \"end\" -> \"db\" [label=\"tcp 0.0/s\"];\n  \"a_____b_\" -> \"db\" [label=\"tcp 0.0/s, not encrypted\", style=dashed];\n}\n";
        assert!(draw(Graph::Dot, &calls).ends_with(dot), "{}", draw(Graph::Dot, &calls));
        let mermaid = "flowchart LR\n  s0[\"end\"] -->|\"tcp 0.0/s\"| s1[\"db\"]\n  s2[\"a_____b_\"] -.->|\"tcp 0.0/s, not encrypted\"| s1[\"db\"]\n";
        assert_eq!(draw(Graph::Mermaid, &calls), mermaid);
    }

    #[test]
    fn period_is_at_most_an_hour() {
        assert_eq!(
            ["500ms", "30m", "1h", "61m"].map(|text| since(text).ok()),
            [Some(1), Some(1_800), Some(3_600), None]
        );
    }
}
