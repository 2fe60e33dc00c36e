//! Warns of running versions that a split keeps from their share of the requests.

use std::collections::BTreeSet;
use std::time::Instant;

use starling_admin::CheckReport;
use starling_balancing::Entry;
use starling_proto::version::version_name;
use starling_proto::{ServiceName, VERSION_LABEL, joined};
use starling_proxy::Discovery;
use starling_routes::{Route, Rule, Serving, is_in_service};

use crate::name_list::list;

/// Warns of a deployment that has no effect, because a split prefers a version that still runs.
pub(super) fn waiting_versions(discovery: &Discovery) -> Option<CheckReport> {
    let table = discovery.routes.load();
    let clusters = discovery.clusters.load();
    let now = Instant::now();

    let mut found = BTreeSet::new();
    for (parent, routes) in table.services() {
        let cluster = clusters.cluster(parent);
        let rules = || routes.rules().map(|(_, _, rule)| rule);
        let is_named = |label: &&str| {
            rules()
                .flat_map(Rule::destinations)
                .any(|backend| backend.version_label(parent) == Some(&*version_name(label)))
        };
        let is_served = |rule: &&Rule| {
            rule.backends
                .iter()
                .any(|backend| rule.share(backend) > 0.0 && backend.cluster(cluster, &clusters, now).is_some())
        };

        let unfinished = rules().filter(|rule| rule.winner().is_none());
        for others in unfinished.filter(is_served).filter_map(|rule| rule.fallback_cluster(cluster, now)) {
            let labels = others.entries().iter().filter_map(|entry| entry.endpoint().labels.get(VERSION_LABEL));
            found.extend(labels.filter(|label| !is_named(label)).map(|label| format!("{label} of {parent}")));
        }
    }

    let found = Vec::from_iter(found);
    let hint = "give it a weight with `starling split`, or admit all later versions: `starling split SERVICE VERSION=100% \
                --finish`";
    (!found.is_empty())
        .then(|| CheckReport::warning("routes", format!("a split gives no requests to version {}", list(&found)), hint))
}

/// Warns of each service with instances of a version that a finished split demotes.
pub(super) fn demoted_versions(discovery: &Discovery) -> Vec<CheckReport> {
    let table = discovery.routes.load();
    let clusters = discovery.clusters.load();
    let now = Instant::now();

    let mut reports = Vec::new();
    for (parent, routes) in table.services() {
        let Some(cluster) = clusters.cluster(parent) else { continue };
        let in_service = cluster.entries().iter().map(Entry::endpoint).filter(|endpoint| is_in_service(endpoint));
        let deployments: Vec<_> = in_service.map(|endpoint| endpoint.deployment()).collect();
        let has_several_splits = routes.rules().filter(|(.., rule)| rule.backends.len() > 1).count() > 1;

        let report = |(route, index, rule): (&Route, usize, &Rule)| {
            let serving = rule.serving(Some(cluster), &clusters, now)?;
            let labels = |is_demoted| -> BTreeSet<_> {
                let matching = deployments.iter().filter(|deployment| rule.demotes(parent, **deployment) == is_demoted);
                matching.filter_map(|deployment| deployment.label).collect()
            };
            let demoted = labels(true);
            let mut command = return_command(parent, rule, &demoted, &labels(false))?;
            if has_several_splits {
                command = format!("{command} --rule {}/{}", route.name.name, index + 1);
            }

            let demoted = joined(demoted);
            let (state, advice) = match serving {
                Serving::Demoted(_) => ("but serves because no other version is ready", "if you have returned to it"),
                Serving::All(_) | Serving::Preferred(_) => (
                    "so the split gives it no requests while another version runs",
                    "stop it, release it, or switch to it",
                ),
            };
            let message = format!("version {demoted} of {parent} is demoted, {state}");
            Some(CheckReport::warning("routes", message, format!("{advice}: `{command}`")))
        };
        reports.extend(routes.rules().find_map(report));
    }
    reports
}

/// The command that gives all requests to a demoted version. The sets have the versions that are in service.
fn return_command(
    parent: &ServiceName,
    rule: &Rule,
    demoted: &BTreeSet<&str>,
    preferred: &BTreeSet<&str>,
) -> Option<String> {
    let returning = demoted.first()?;
    let mut weights = vec![format!("{}=100%", shell_word(returning))];

    // `split` refuses to drop a serving version that it does not name.
    let serving = if preferred.is_empty() { demoted } else { preferred };
    let dropped = serving.iter().filter(|label| *label != returning && !rule.is_winner(parent, label));
    weights.extend(dropped.map(|label| format!("{}=0%", shell_word(label))));

    Some(format!("starling split {parent} {} --finish", weights.join(" ")))
}

/// A version as an argument of `starling split`. A label may be any text, but its name needs no quotes.
fn shell_word(label: &str) -> String {
    let is_plain = label.chars().all(|c| c.is_ascii_alphanumeric() || "._+-".contains(c));
    if is_plain { label.to_owned() } else { version_name(label) }
}
