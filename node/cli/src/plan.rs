//! `starling plan`: how new policies, routes, links and quotas would decide the calls of the last hour.
//!
//! Nodes record each kind of call that they have served. This command replays those calls against the documents before and
//! after the change. A "pinned" call has addressed one instance, so no route applies to it.

mod calls;
pub(crate) mod denials;
mod label;
pub(crate) mod links;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use jiff::Timestamp;
use starling_apply::{RouteChange, Surprise, store_of, store_with_trials};
use starling_documents::Store;
use starling_proto::Finding;
use starling_routes::{GRPC_ROUTE, HTTP_ROUTE, Rule};

use self::calls::{Change, LISTING, compare, compare_direct, merge, reports};
use self::links::LinkChange;
use crate::args::{Global, path};
use crate::documents::file::read;
use crate::documents::homes;
use crate::documents::source::SourceArguments;
use crate::failure::{Exit, Failure};
use crate::members::is_up;
use crate::observe::mesh::since;
use crate::output::{self, Format, counted};
use crate::policy::{DefaultName, PortsMode};
use crate::protection::Proposal;
use crate::route_change;
use crate::routes::{Rerouted, rerouted, review};
use crate::trial::print_trials;
use crate::{direct, quota};

/// Nodes record a repeated call once a minute, and round its time down to the minute.
const LAST_CALL_ERROR: Duration = Duration::from_mins(2);

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").args(["file", "default", "ports", "label"]).required(true).multiple(true))]
pub(super) struct Arguments {
    /// File or directory with policies, routes, links, quotas or homes in YAML or JSON; `-` reads stdin; repeatable
    #[arg(short, long, value_name = "FILE", value_parser = path())]
    file: Vec<PathBuf>,
    #[command(flatten)]
    source: SourceArguments,
    /// Another default for services that no document selects
    #[arg(long, value_name = "ACTION")]
    default: Option<DefaultName>,
    /// Another mode for the other names of further ports
    #[arg(long, value_name = "MODE")]
    ports: Option<PortsMode>,
    /// Preview the label starling.mesh/inject=enabled on this Kubernetes namespace; needs --kube
    #[arg(long, value_name = "NAMESPACE", conflicts_with_all = ["file", "default", "ports", "since"])]
    label: Option<String>,
    /// Try policies and routes only on the calls of this period [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = since)]
    since: Option<u64>,
    /// Exit with 1 if a call would be denied; needs --key, to read all nodes
    #[arg(long, conflicts_with_all = ["label", "remote"])]
    fail_on_denials: bool,
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    if let Some(namespace) = &arguments.label {
        return Box::pin(label::run(global, namespace)).await;
    }

    let manifests = read(&arguments.file)?;
    let documents = global.client().signed_documents().await?;
    let store = store_with_trials(&documents)?;
    print_trials(&documents.trials, |name| manifests.iter().any(|manifest| manifest.document_name() == *name));

    let present = store_of(&documents)?;
    arguments.source.warn_of_refusals(&present, &manifests);
    let pruned = arguments.source.pruned(&present, &manifests, None);
    let mut proposal = Proposal::try_load(global, Some(&store), &manifests).await?.with_pruned(pruned);
    // Run the tests before the default changes, because they are written for the present default. A failure is returned only
    // after the changed decisions are printed.
    let tests = proposal.test();
    if let Some(default) = arguments.default {
        proposal = proposal.with_setting(|policies| policies.with_default(default.into()));
    }
    if let Some(mode) = arguments.ports {
        proposal = proposal.with_setting(|policies| policies.with_all_ports(mode == PortsMode::Enforce));
    }
    proposal.warn_of_gaps(global).await;
    homes::plan(global, &store, &manifests).await?;

    let has_quotas = manifests.iter().any(|manifest| manifest.quota().is_some());
    let has_others = arguments.default.is_some()
        || arguments.ports.is_some()
        || !proposal.pruned.is_empty()
        || manifests.iter().any(|manifest| manifest.quota().is_none() && manifest.home().is_none());
    let (changes, mut missing) =
        if has_others { plan_decisions(global, &store, &proposal, arguments.since).await? } else { Default::default() };
    if !has_others && !has_quotas && matches!(global.output, Format::Json | Format::Yaml) {
        // Homes change no decision, but scripts expect a list.
        LISTING.print(global.output, &[])?;
    }
    tests?;

    if has_quotas {
        quota::review(global, &proposal).await;
        missing.extend(quota::plan(global, &manifests, has_others).await?);
    }

    if arguments.fail_on_denials {
        denials::check(&changes)?;
        let has_other_nodes = proposal.members.iter().any(|member| !member.this && is_up(member));
        if has_others && has_other_nodes && global.remote_key.is_none() {
            return Err(Failure::new(Exit::Usage, "--fail-on-denials needs the calls of all nodes", "add --key FILE"));
        }
        denials::check_absent(&proposal.members)?;
    }
    denials::check_complete(missing)
}

/// Prints and returns the calls that policies or routes would decide differently. Also returns the nodes that did not respond.
async fn plan_decisions(
    global: &Global,
    store: &Store,
    proposal: &Proposal<'_>,
    since: Option<u64>,
) -> Result<(Vec<Change>, Vec<String>), Failure> {
    let Proposal { manifests, pruned, before, after, .. } = proposal;

    let routes: Vec<_> =
        manifests.iter().filter_map(|manifest| Some((manifest, manifest.route(store, None)?))).collect();
    let remaining = store.without(pruned);
    crate::documents::links::review(global, &remaining, manifests).await?;
    review(global, &remaining, manifests, &routes).await?;
    if let Some(namespaces) = global.remote_key.as_ref().and_then(|key| store.readable_namespaces(key.0.public_key()))
        && !namespaces.is_empty()
    {
        eprintln!("with this key, other nodes report only calls to services in {}", namespaces.join(", "));
    }

    let (reports, missing) = reports(global, global.remote_key.as_ref().map(|key| &key.0)).await?;
    let mut direct_calls = direct::merge(&reports);
    let mut calls = merge(reports);
    if let Some(seconds) = since {
        let start = Timestamp::now() - Duration::from_secs(seconds);
        direct_calls.retain(|call| call.open || call.last >= start);
        calls.retain(|call| call.last + LAST_CALL_ERROR >= start);
    }

    let links = LinkChange::load(global, proposal, &calls).await;
    links.warn(proposal, &calls);
    let mut changes = compare(before, after, &links, &calls);
    changes.extend(direct_calls.iter().filter_map(|call| compare_direct(before.policies(), after.policies(), call)));
    let denied = changes.iter().filter(|change| change.is_denial()).count();
    let mut summary =
        format!("{} of calls, {denied} would be denied", counted(calls.len() + direct_calls.len(), "kind"));

    let pruned_routes = pruned.iter().filter(|name| [HTTP_ROUTE, GRPC_ROUTE].contains(&&*name.kind));
    let names: Vec<_> = routes.iter().map(|(_, route)| &route.name).chain(pruned_routes).cloned().collect();
    if !names.is_empty() {
        let change = RouteChange::of_tables(&global.client(), &names, before.routes(), after.routes()).await;
        if let Some(change) = &change {
            for Surprise { route, finding } in change.surprises(None) {
                let hint = format!("{}; `apply` needs --force", finding.hint);
                output::report(&Finding::warning(format!("{route}: {finding}")).with_hint(hint));
            }
            route_change::print(change);
        }

        let moved = rerouted([before, after], change.as_ref().map(|change| &change.instances), &calls);
        summary = format!("{summary}, {} would go elsewhere", moved.len());
        if routes.iter().flat_map(|(_, route)| &route.rules).any(Rule::needs_more_than_path) {
            summary.push_str("\nrules that match headers or the query were not tried: nodes record neither");
        }
        changes.extend(moved.into_iter().map(|Rerouted { call, before, after, reason }| Change {
            before,
            after,
            call,
            reason,
            direct: None,
        }));
    }

    let is_table = matches!(global.output, Format::Table | Format::Wide);
    let others = proposal.members.iter().filter(|member| !member.this && is_up(member));
    let not_asked = if global.remote_key.is_none() { others.count() } else { 0 };
    if not_asked > 0 {
        summary = format!("on this node: {summary}");
    }

    // Without the calls of all nodes, "no call changes" could be wrong.
    let is_incomplete = !missing.is_empty() || not_asked > 0;
    if !(is_table && changes.is_empty() && is_incomplete) {
        LISTING.print(global.output, &changes)?;
    }
    eprintln!("{summary}");
    if not_asked > 0 {
        output::report(&Finding::warning(format!("the calls to {} are unknown", counted(not_asked, "other node"))));
    }
    direct::warn(&direct_calls, before.policies(), after.policies());
    proposal.warn_of_unknown_names();
    Ok((changes, missing))
}
