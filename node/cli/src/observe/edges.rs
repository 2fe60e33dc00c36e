//! `starling edges`: the calls between services, as a table or a graph.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::Args;
use starling_history::CallStats;
use starling_proto::joined;

use crate::args::Global;
use crate::failure::Failure;
use crate::observe::mesh::{CALLS, mesh_stats, print_calls, since, warn_of_missing};
use crate::output::{Graph, Listing, column, wide_column, write_stdout, yes_no};

#[derive(Debug, Args)]
pub(crate) struct EdgesArguments {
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
        column("REFUSED", |call| call.traffic.all_refused().to_string()),
        column("ENCRYPTED", |call| yes_no(call.encrypted)),
        column("IDENTITY", |call| call.identity.clone()),
        wide_column("REFUSED BY", |call| {
            joined([&call.refused_by, &call.limited_by].into_iter().filter(|name| !name.is_empty()))
        }),
    ],
    name: CALLS.name,
    empty: CALLS.empty,
};

pub(crate) async fn edges(global: &Global, arguments: &EdgesArguments) -> Result<(), Failure> {
    let report = mesh_stats(global, &arguments.services, arguments.since).await?;
    let Some(graph) = global.graph else { return print_calls(global.output, &EDGES, &report, &arguments.services) };
    warn_of_missing(&report.missing);
    Ok(write_stdout(&draw(graph, &report.calls))?)
}

/// Draws the calls as a graph. Refused or unencrypted calls get a dashed line.
fn draw(graph: Graph, calls: &[CallStats]) -> String {
    // Names come from other nodes, and must not end their quotes.
    let quoted =
        |text: &str| format!("\"{}\"", text.replace(|c: char| !c.is_ascii_alphanumeric() && !" .,/-".contains(c), "_"));
    let mut ids: BTreeMap<&str, usize> = BTreeMap::new();
    let mut text =
        if graph == Graph::Dot { "digraph mesh {\n  rankdir=LR;\n  node [shape=box];\n" } else { "flowchart LR\n" }
            .to_owned();

    for call in calls {
        let notes = [(call.traffic.all_refused() > 0, ", refused"), (!call.encrypted, ", not encrypted")];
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
}
