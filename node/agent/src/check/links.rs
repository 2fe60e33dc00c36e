//! Links to other meshes that do not work as their documents say.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use starling_admin::{CheckReport, CheckState};
use starling_admin_server::MeshView;
use starling_documents::MeshLink;
use starling_history::{
    GatewayReport, GatewayStatus, LinkProblem, LinkReport, LinkState, LinkedService, UNKNOWN, listed_imports,
};
use starling_proto::{Endpoint, LINK_LABEL, LinkName, Services};
use starling_routes::{LinkTerms, origin};

use crate::name_list::list;
use crate::state::State;

const CHECK: &str = "links";
/// Maximum number of callers that one check asks the gateways about.
const MAX_CALLERS: usize = 64;

/// Checks one link on the node named `this`. An outage fails the check only on the affected gateway. Other nodes cannot
/// fix it, so they only warn.
pub(super) fn check(link: &LinkReport, this: &str, services: &Services) -> Vec<CheckReport> {
    let LinkReport { name, state, problem, gateways } = link;
    let mut reports = Vec::new();

    if gateways.is_empty()
        && let Some(LinkProblem { cause, hint }) = problem
    {
        let result = if *state == LinkState::Invalid { CheckState::Failed } else { CheckState::Warning };
        reports.push(CheckReport::new(CHECK, result, format!("{name} is {state}: {cause}"), hint));
    }

    let mut alike: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for GatewayReport { node, state, status } in gateways {
        alike.entry((state, &status.problem)).or_default().push(node.clone());
    }
    for ((state, problem), nodes) in alike {
        let found = format!("{name} is {state} on {}", list(&nodes));
        reports.push(match problem {
            None => CheckReport::ok(CHECK, found),
            Some(LinkProblem { cause, hint }) if *state == LinkState::Up => {
                CheckReport::warning(CHECK, format!("{found}, but without {cause}"), hint)
            }
            Some(LinkProblem { cause, hint }) if *state == LinkState::Down && nodes.iter().any(|node| node == this) => {
                CheckReport::failed(CHECK, format!("{found}: {cause}"), hint)
            }
            Some(LinkProblem { cause, hint }) => CheckReport::warning(CHECK, format!("{found}: {cause}"), hint),
        });
    }

    if *state == LinkState::Up && gateways.len() == 1 {
        let hint = "add a second one, so that the link survives a restart or a failure";
        reports.push(CheckReport::warning(CHECK, format!("{name} has a single gateway"), hint));
    }

    reports.extend(unready(link, "import", |status| &status.imports));
    reports.extend(unready(link, "export", |status| &status.exports));
    reports.extend(other_offers(link, services));
    reports
}

/// Imported backends and standbys that would refuse a caller which this node has served within the last hour.
pub(super) async fn refusing_backends(state: &State, mesh_view: &MeshView) -> Vec<CheckReport> {
    let links: Vec<_> = MeshLink::all(&state.membership.documents().load()).filter_map(|(_, link)| link.ok()).collect();
    if links.is_empty() {
        return Vec::new();
    }

    let (calls, _) = state.proxy.telemetry.recent_calls(SystemTime::now());
    let routed = calls.iter().filter(|call| call.method.is_some() && !call.is_pinned);
    let routed: Vec<_> =
        routed.filter(|call| origin(&links, &call.dst).is_none()).map(|call| (call.src.as_ref(), &call.dst)).collect();
    let mut terms = LinkTerms::new(links);

    let callers = terms.importing_callers(&state.discovery.routes.load(), routed.iter().copied());
    for caller in callers.into_iter().take(MAX_CALLERS) {
        let reports = mesh_view.links(&caller.map_or_else(|| UNKNOWN.to_owned(), ToString::to_string)).await;
        terms.learn(caller, listed_imports(&reports));

        // Each further query would wait for a gateway that does not respond.
        if reports.iter().flat_map(|link| &link.gateways).any(|gateway| gateway.state == LinkState::Unknown) {
            break;
        }
    }

    let gaps = terms.refusing_backends(&state.discovery.routes.load(), routed);
    gaps.into_iter().map(|gap| CheckReport::warning(CHECK, gap.cause, gap.hint)).collect()
}

/// One result for each cause. It names the gateways if they differ.
fn unready(link: &LinkReport, verb: &str, services: fn(&GatewayStatus) -> &[LinkedService]) -> Vec<CheckReport> {
    let connected: Vec<_> = link.gateways.iter().filter(|gateway| gateway.state == LinkState::Up).collect();

    let mut causes: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
    for gateway in &connected {
        for LinkedService { service, problem, .. } in services(&gateway.status) {
            if let Some(problem) = problem {
                causes.entry(problem).or_default().entry(service).or_default().push(gateway.node.clone());
            }
        }
    }

    let describe = |(service, nodes): (&String, Vec<String>)| {
        if nodes.len() == connected.len() { service.clone() } else { format!("{service} (on {})", list(&nodes)) }
    };
    let reports = causes.into_iter().map(|(LinkProblem { cause, hint }, services)| {
        let names: Vec<_> = services.into_iter().map(describe).collect();
        CheckReport::warning(
            CHECK,
            format!("the {verb} of {} over {} is not ready: {cause}", list(&names), link.name),
            hint,
        )
    });
    reports.collect()
}

/// Instances in the link's namespaces that are not imports of its gateways.
fn other_offers(link: &LinkReport, services: &Services) -> Option<CheckReport> {
    let is_import = |endpoint: &Endpoint| {
        let is_listed = link.gateways.iter().any(|gateway| gateway.node == endpoint.spiffe.node());
        endpoint.labels.contains_key(LINK_LABEL) && (is_listed || endpoint.is_draining())
    };
    let names: BTreeSet<_> = services
        .iter()
        .filter(|(service, _)| LinkName::in_namespace(service.namespace()) == Some(&link.name))
        .flat_map(|(_, endpoints)| endpoints.iter())
        .filter(|endpoint| !is_import(endpoint))
        .map(|endpoint| format!("{} on {}", endpoint.key.service, endpoint.spiffe.node()))
        .collect();
    if names.is_empty() {
        return None;
    }

    let found = format!("local services use the namespaces of {}: {}", link.name, list(&Vec::from_iter(names)));
    Some(CheckReport::warning(CHECK, found, "rename them: they pass for services of the other mesh"))
}
