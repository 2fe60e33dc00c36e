//! `starling links`: the links to other meshes, on each of their gateways.

use clap::Args;
use serde::Serialize;
use starling_history::{
    GatewayReport, GatewayStatus, LinkProblem, LinkReport, LinkState, LinkedService, UNKNOWN, listed_imports,
};
use starling_proto::{ServiceName, joined, node_list};
use starling_routes::LinkTerms;

use crate::args::Global;
use crate::failure::Failure;
use crate::output::{Format, Listing, column, filter_by_names, millis, print_document, wide_column};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Show only these links
    #[arg(value_name = "LINK")]
    names: Vec<String>,
}

#[derive(Serialize)]
struct Row {
    link: String,
    gateway: GatewayReport,
}

const LINKS: Listing<Row> = Listing {
    columns: &[
        column("LINK", |row| row.link.clone()),
        column("GATEWAY", |row| row.gateway.node.clone()),
        column("PEERS", |row| peers(&row.gateway.status)),
        column("CARRIER", |row| joined(&row.gateway.status.carriers)),
        column("RTT", |row| millis(row.gateway.status.rtt)),
        column("IMPORTS", |row| row.readiness(&row.gateway.status.imports)),
        column("EXPORTS", |row| row.readiness(&row.gateway.status.exports)),
        column("STATE", |row| gateway_state(&row.gateway)),
        wide_column("NOT READY", |row| unready(&row.gateway.status)),
    ],
    name: |row| row.link.clone(),
    empty: "no links",
};

impl Row {
    fn readiness(&self, services: &[LinkedService]) -> String {
        match services.len() {
            0 if self.gateway.state == LinkState::Up => "0".to_owned(),
            0 => String::new(),
            all => format!("{} of {all} ready", services.iter().filter(|service| service.problem.is_none()).count()),
        }
    }
}

fn peers(status: &GatewayStatus) -> String {
    let label =
        |peer: &String| if status.drained_peers.contains(peer) { format!("{peer} (drained)") } else { peer.clone() };
    joined(status.peers.iter().map(label))
}

fn gateway_state(GatewayReport { state, status, .. }: &GatewayReport) -> String {
    let text = state_text(state, status.problem.as_ref());
    if status.drained { format!("drained, {text}") } else { text }
}

fn unready(status: &GatewayStatus) -> String {
    let all = status.imports.iter().chain(&status.exports);
    node_list(all.filter_map(|linked| Some(format!("{} ({})", linked.service, linked.problem.as_ref()?.cause))))
}

pub(super) fn state_text(state: &LinkState, problem: Option<&LinkProblem>) -> String {
    match problem {
        Some(problem) if *state != LinkState::Up => format!("{state}: {}", problem.cause),
        _ => state.to_string(),
    }
}

/// Asks the gateways about their links, and tells `terms` which imports list this caller.
pub(crate) async fn ask_about(global: &Global, caller: Option<&ServiceName>, terms: &mut LinkTerms) -> Vec<LinkReport> {
    let unknown = UNKNOWN.parse().expect("a valid name");
    let reports = global.client().links_for(caller.unwrap_or(&unknown)).await.unwrap_or_default();
    terms.learn(caller, listed_imports(&reports));
    reports
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let links = global.local_client()?.mesh_links().await?;
    let links = filter_by_names(links, &arguments.names, "link", |link, name| link.name == name)?;
    if matches!(global.output, Format::Json | Format::Yaml) {
        return print_document(global.output, &links);
    }

    let mut rows = Vec::new();
    for LinkReport { name, state, problem, mut gateways } in links {
        // One placeholder row: a link without gateways must still be listed, and `-o name` must list each link once.
        if gateways.is_empty() || global.output == Format::Name {
            gateways = vec![GatewayReport::unreported("", state, problem)];
        }
        rows.extend(gateways.into_iter().map(|gateway| Row { link: name.clone(), gateway }));
    }
    LINKS.print(global.output, &rows)
}
