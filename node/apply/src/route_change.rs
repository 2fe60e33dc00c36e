//! The effect of a change of routes, with all other routes and running trials.
//!
//! A trial is a change that ends by itself unless it is confirmed. It may apply to some hosts only, so hosts can have
//! different route tables.

use std::collections::{BTreeMap, BTreeSet};

use starling_admin::Client;
use starling_documents::{Document, DocumentName, Refusal, Store, TrialDocument};
use starling_proto::{Finding, clock};
use starling_routes::{GRPC_ROUTE, HTTP_ROUTE, Route, RouteTable};

use crate::instances::Instances;
use crate::preview::table_of;
use crate::publish::merge_checked;
use crate::route_effect::{RouteEffect, Scope};

/// The routes of a mesh before and after a command.
#[derive(Default)]
pub struct RouteChange {
    /// The routes that the command names.
    names: Vec<DocumentName>,
    /// The previous table, with all running trials.
    before: RouteTable,
    /// The previous table without trials. Includes a route whose deletion is on trial.
    before_without_trials: RouteTable,
    /// The new table, with all running trials.
    after: RouteTable,
    /// The tables of the hosts that trials name.
    by_host: BTreeMap<String, RouteTable>,
    /// The table of all other hosts.
    common: RouteTable,
    /// The instances of the affected services.
    pub instances: Instances,
}

/// A difference between what a route says and what its requests would get. A change with one needs `--force`.
pub struct Surprise<'c> {
    /// The changed route.
    pub route: &'c DocumentName,
    /// The difference, at a key of the route.
    pub finding: Finding,
}

impl RouteChange {
    /// Predicts the effect of `signed`. Returns `None` if no route is among `names`, or if no agent runs here to list the
    /// instances.
    ///
    /// `present` has the documents of the mesh, and `base` has the documents that `signed` builds on.
    pub async fn of_signed(
        client: &Client,
        present: &Store,
        base: &Store,
        names: &[DocumentName],
        signed: &[Document],
    ) -> Result<Option<Self>, Refusal> {
        if !names.iter().any(is_route) {
            return Ok(None);
        }

        // Missing rights are the first thing to report.
        merge_checked(base, signed)?;
        let mut after = present.clone();
        after.merge(base.mesh_documents().chain(signed).cloned().collect(), clock::now_secs());
        Ok(Self::of_stores(names, present, &after).with_instances(client).await)
    }

    fn of_stores(names: &[DocumentName], before: &Store, after: &Store) -> Self {
        let running = after.trials().filter(|on_trial| is_route(&on_trial.tried) && is_running(after, on_trial));
        let hosts: BTreeSet<String> = running.flat_map(|on_trial| on_trial.trial.hosts).collect();

        Self {
            names: names.to_vec(),
            before: table_with(before, |_| true),
            before_without_trials: table_with(before, |_| false),
            after: table_with(after, |_| true),
            by_host: hosts.iter().map(|host| (host.clone(), table_with(after, |trial| trial.is_for(host)))).collect(),
            // No host has an empty name, so this selects the trials that apply to all hosts.
            common: table_with(after, |trial| trial.is_for("")),
            instances: Instances::default(),
        }
    }

    /// The change that `plan` shows, on this host.
    pub async fn of_tables(
        client: &Client,
        names: &[DocumentName],
        before: &RouteTable,
        after: &RouteTable,
    ) -> Option<Self> {
        // `with([])` copies a table.
        let [before, after, common] = [before, after, after].map(|table| table.with([]));
        Self { names: names.to_vec(), before, after, common, ..Self::default() }.with_instances(client).await
    }

    async fn with_instances(mut self, client: &Client) -> Option<Self> {
        let named = self.tables().flat_map(|table| self.named(table));
        let services: BTreeSet<_> = named.flat_map(|route| &route.parents).map(|parent| &parent.service).collect();

        let is_related = |route: &&Route| route.parents.iter().any(|parent| services.contains(&parent.service));
        let routes = self.tables().flat_map(RouteTable::routes).map(|route| &**route);
        let related: Vec<_> = routes.filter(is_related).collect();
        self.instances = Instances::load(client, related.into_iter()).await?;
        Some(self)
    }

    fn tables(&self) -> impl Iterator<Item = &RouteTable> {
        [&self.before, &self.before_without_trials, &self.after, &self.common].into_iter().chain(self.by_host.values())
    }

    const fn effect<'e>(&'e self, table: &'e RouteTable) -> RouteEffect<'e> {
        RouteEffect { table, instances: &self.instances }
    }

    fn named<'t>(&'t self, table: &'t RouteTable) -> impl Iterator<Item = &'t Route> {
        table.routes().map(|route| &**route).filter(|route| self.names.contains(&route.name))
    }

    fn previous(&self, route: &Route) -> Option<&Route> {
        self.before.routes().map(|previous| &**previous).find(|previous| previous.name == route.name)
    }

    fn scopes(&self) -> BTreeSet<Scope> {
        let routes = self.tables().flat_map(|table| self.named(table));
        routes.flat_map(|route| route.parents.iter().map(|parent| Scope::new(route, parent))).collect()
    }

    /// Whether some requests that a rule matches now would match none.
    pub fn leaves_unmatched(&self) -> bool {
        let is_unmatched = |table, scope| self.effect(table).leaves_unmatched(scope);
        self.scopes().iter().any(|scope| is_unmatched(&self.after, scope) && !is_unmatched(&self.before, scope))
    }

    /// The differences between what the changed routes say and what they would do.
    ///
    /// A difference that existed before the change is left out, unless it is in the rule with the index `intended`.
    pub fn surprises(&self, intended: Option<usize>) -> Vec<Surprise<'_>> {
        let mut found = Vec::new();
        for route in self.routes() {
            let surprise = |finding| Surprise { route: &route.name, finding };
            let previous = self.previous(route);
            let known = previous.map_or_default(|previous| self.effect(&self.before).surprises(previous));

            for (rule, problem) in self.effect(&self.after).surprises(route) {
                if Some(rule) == intended || !known.iter().any(|(_, known)| known.message == problem.message) {
                    found.push(surprise(problem));
                }
            }

            let in_vain = previous.map(|previous| self.effect(&self.after).raised_in_vain(route, previous));
            found.extend(in_vain.into_iter().flatten().map(surprise));
        }
        found
    }

    /// Where the requests for the affected services go, one line for each rule.
    pub fn common_effect(&self) -> Vec<String> {
        self.lines(&self.common)
    }

    /// The hosts on which a trial changes the [common effect](Self::common_effect), each with the lines that apply there.
    pub fn effect_by_host(&self) -> BTreeMap<&str, Vec<String>> {
        let common = self.common_effect();
        let effects = self.by_host.iter().map(|(host, table)| (host.as_str(), self.lines(table)));
        effects.filter(|(_, lines)| *lines != common).collect()
    }

    fn lines(&self, table: &RouteTable) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let lines = self.scopes().into_iter().flat_map(|scope| self.effect(table).lines(&scope));
        lines.filter(|line| seen.insert(line.clone())).collect()
    }

    /// The named routes that exist after the change.
    pub fn routes(&self) -> impl Iterator<Item = &Route> {
        self.named(&self.after)
    }

    /// Whether the route stops keeping each user at one version.
    pub fn loses_stickiness(&self, route: &Route) -> bool {
        route.split_by.is_none() && self.previous(route).is_some_and(|previous| previous.split_by.is_some())
    }

    /// The other routes with the same affinity: a request may bring along the version that they chose.
    pub fn same_affinity(&self, route: &Route) -> Vec<&DocumentName> {
        let others = self.after.routes().filter(|other| other.name != route.name && other.affinity.is_some());
        others.filter(|other| other.affinity == route.affinity).map(|other| &other.name).collect()
    }
}

fn is_route(name: &DocumentName) -> bool {
    [HTTP_ROUTE, GRPC_ROUTE].contains(&name.kind.as_str())
}

/// Whether a trial has neither been ended nor expired, by this machine's clock.
pub fn is_running(store: &Store, trial: &TrialDocument) -> bool {
    trial.is_open(store) && clock::now_millis() < trial.trial.until
}

/// The route table of a store, with the running trials for which `is_used` returns true.
fn table_with(store: &Store, is_used: impl Fn(&TrialDocument) -> bool) -> RouteTable {
    table_of(&store.with_trials(|on_trial| is_running(store, on_trial) && is_used(on_trial)))
}

#[cfg(test)]
mod tests;
