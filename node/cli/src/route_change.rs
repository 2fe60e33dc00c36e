//! The effect of a change of routes, with all other routes and running trials: prints it, and refuses surprises.

use std::collections::BTreeSet;
use std::sync::Arc;

use starling_apply::{Instances, merge_checked, table_of};
use starling_documents::{Document, DocumentName, Problem, Store, TrialDocument};
use starling_proto::clock;
use starling_routes::{GRPC_ROUTE, HTTP_ROUTE, KEEP_VERSION, Route, RouteTable, Rule, SPLIT_BY};

use crate::args::Global;
use crate::documents::sign::Signing;
use crate::failure::{Exit, Failure};
use crate::output::{joined, sanitize};
use crate::route_effect::{RouteEffect, Scope, Surprise};

/// Maximum number of queries for the versions of the members, while some do not respond.
const MAX_MEMBER_QUERIES: usize = 3;

/// The routes of a mesh before and after a command.
pub(crate) struct RouteChange {
    /// The routes that the command names.
    names: Vec<DocumentName>,
    before: RouteTable,
    /// With all running trials.
    after: RouteTable,
    /// The tables of hosts that trials name, and last the one of all other hosts.
    by_host: Vec<(Option<String>, RouteTable)>,
    instances: Instances,
}

impl RouteChange {
    /// `None` if no route is among `names`, or no agent runs here to tell the instances.
    pub(crate) async fn of_signed(
        global: &Global,
        signing: &Signing,
        names: &[DocumentName],
        signed: &[Document],
    ) -> Result<Option<Self>, Failure> {
        if !names.iter().any(is_route) {
            return Ok(None);
        }

        // Missing rights are the first thing to report.
        merge_checked(&signing.store, signed)?;
        let mut store = signing.present.clone();
        store.merge(signing.store.mesh_documents().chain(signed).cloned().collect(), clock::now_secs());

        let running = store.trials().filter(|one| is_route(&one.tried) && is_running(&store, one));
        let hosts: BTreeSet<String> = running.flat_map(|one| one.trial.hosts).collect();
        let of_host = |host: Option<String>| {
            let table = table_with(&store, |one| one.is_for(host.as_deref().unwrap_or_default()));
            (host, table)
        };
        let by_host = hosts.into_iter().map(Some).chain([None]).map(of_host).collect();

        let before = table_with(&signing.present, |_| true);
        Ok(Self::load(global, names, before, table_with(&store, |_| true), by_host).await)
    }

    /// The change that `plan` shows, on this host.
    pub(crate) async fn of_tables(
        global: &Global,
        names: &[DocumentName],
        before: &RouteTable,
        after: &RouteTable,
    ) -> Option<Self> {
        Self::load(global, names, before.with([]), after.with([]), vec![(None, after.with([]))]).await
    }

    async fn load(
        global: &Global,
        names: &[DocumentName],
        before: RouteTable,
        after: RouteTable,
        by_host: Vec<(Option<String>, RouteTable)>,
    ) -> Option<Self> {
        let tables = || [&before, &after].into_iter().chain(by_host.iter().map(|(_, table)| table));
        let named = tables().flat_map(RouteTable::routes).filter(|route| names.contains(&route.name));
        let services: BTreeSet<_> = named.flat_map(|route| &route.parents).map(|parent| &parent.service).collect();

        let is_related = |route: &&Route| route.parents.iter().any(|parent| services.contains(&parent.service));
        let related: Vec<_> = tables().flat_map(RouteTable::routes).map(|route| &**route).filter(is_related).collect();
        let instances = Instances::load(&global.client(), related.into_iter()).await?;

        Some(Self { names: names.to_vec(), before, after, by_host, instances })
    }

    pub(crate) const fn instances(&self) -> &Instances {
        &self.instances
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
        let routes = self.named(&self.before).chain(self.named(&self.after));
        routes.flat_map(|route| route.parents.iter().map(|parent| Scope::new(route, parent))).collect()
    }

    /// Whether some requests that a rule matches now would match none.
    pub(crate) fn leaves_unmatched(&self) -> bool {
        let is_unmatched = |table, scope| self.effect(table).leaves_unmatched(scope);
        self.scopes().iter().any(|scope| is_unmatched(&self.after, scope) && !is_unmatched(&self.before, scope))
    }

    /// What the named routes would not do as they say. A surprise that the mesh has already counts only in the rule with
    /// the index `intended`.
    pub(crate) async fn surprises(&self, global: &Global, intended: Option<usize>) -> Vec<(DocumentName, Problem)> {
        let mut found = Vec::new();
        for route in self.named(&self.after) {
            let previous = self.previous(route);
            let known = previous.map(|previous| self.effect(&self.before).surprises(previous)).unwrap_or_default();

            for Surprise { rule, problem } in self.effect(&self.after).surprises(route) {
                if Some(rule) == intended || !known.iter().any(|known| known.problem.cause == problem.cause) {
                    found.push((route.name.clone(), problem));
                }
            }

            let in_vain = previous.map(|previous| self.effect(&self.after).raised_in_vain(route, previous));
            found.extend(in_vain.into_iter().flatten().map(|problem| (route.name.clone(), problem)));

            let Some(problem) = self.unreadable_part(global, route).await else { continue };
            // A member that ignores the route already must not block its rollback.
            if route.keeps_version && previous.is_some_and(|previous| previous.keeps_version) {
                eprintln!("warning: {}", sanitize(&format!("{}: {}", route.name, problem.cause)));
            } else {
                found.push((route.name.clone(), problem));
            }
        }
        found
    }

    /// A part of a route that members of an older version would apply differently.
    async fn unreadable_part(&self, global: &Global, route: &Route) -> Option<Problem> {
        let mut backends = route.rules.iter().flat_map(Rule::destinations).filter(|backend| backend.weight > 0);
        let renamed = backends.find(|backend| {
            route.parents.iter().any(|parent| {
                let label = self.instances.backend(&parent.service, 0, backend, 0.0).version;
                label.is_some() && label.as_deref() != backend.version_label(&parent.service)
            })
        });

        let (key, result) = match renamed {
            _ if route.keeps_version => (format!("metadata.annotations.{KEEP_VERSION}"), "ignore the route".to_owned()),
            Some(backend) => (backend.key.clone(), format!("find no instance of {backend}")),
            None => return None,
        };

        let older = MemberVersions::load(global).await?.older;
        let cause = format!("{} run an older version, and would {result}", joined(&older));
        (!older.is_empty()).then(|| Problem::new(key, cause, "upgrade them first"))
    }

    /// Fails with the first surprise, or with `force` warns of all.
    pub(crate) async fn check(&self, global: &Global, intended: Option<usize>, force: bool) -> Result<(), Failure> {
        for (name, Problem { key, cause, hint }) in self.surprises(global, intended).await {
            let message = sanitize(&format!("{name}: {key}: {cause}"));
            if !force {
                return Err(Failure::new(Exit::Denied, message, sanitize(&format!("{hint}; --force applies it"))));
            }
            eprintln!("warning: {message}");
        }
        Ok(())
    }

    /// Prints to stderr where the requests for the services of the named routes go.
    pub(crate) fn print(&self) {
        let scopes = self.scopes();
        let lines_of = |table: &RouteTable| {
            let mut lines: Vec<_> = scopes.iter().flat_map(|scope| self.effect(table).lines(scope)).collect();
            let mut seen = BTreeSet::new();
            lines.retain(|line| seen.insert(line.clone()));
            lines
        };
        let common = self.by_host.last().map(|(_, table)| lines_of(table)).unwrap_or_default();

        let mut title = "effect";
        for (host, table) in &self.by_host {
            let lines = lines_of(table);
            let heading = match host {
                Some(_) if lines == common => continue,
                Some(host) => {
                    title = "effect on other hosts";
                    format!("effect on {host}")
                }
                None => title.to_owned(),
            };
            for line in lines {
                eprintln!("{}", sanitize(&format!("{heading}: {line}")));
            }
        }

        if self.leaves_unmatched() {
            eprintln!("warning: requests that match no rule get 404 no-route\n  hint: add a rule without matches");
        }
        self.named(&self.after).for_each(|route| self.print_stickiness(route));
    }

    /// Prints what the shares do not show: users who lose their version, and requests that bring one along.
    fn print_stickiness(&self, route: &Route) {
        if route.split_by.is_none() && self.previous(route).is_some_and(|previous| previous.split_by.is_some()) {
            eprintln!("warning: {} loses {SPLIT_BY}, so users change the version with each request", route.name);
        }

        let is_of_release = |other: &&Arc<Route>| {
            route.affinity.is_some() && other.affinity == route.affinity && other.name != route.name
        };
        let others = joined(self.after.routes().filter(is_of_release).map(|other| &other.name));
        if !others.is_empty() {
            eprintln!("note: a call chain keeps the version that {others} chose, if that has a weight here");
        }
    }
}

/// Which members apply routes as this program does.
pub(crate) struct MemberVersions {
    /// Members that read routes, but neither `starling.mesh/keep-version` nor versions such as `1.4.2`.
    pub(crate) older: Vec<String>,
    /// Members that do not respond.
    pub(crate) unknown: Vec<String>,
}

impl MemberVersions {
    /// `None` without an agent.
    pub(crate) async fn load(global: &Global) -> Option<Self> {
        let client = global.client();
        let mut report = client.mesh_faults().await.ok()?;
        for _ in 1..MAX_MEMBER_QUERIES {
            if !report.missing.is_empty() {
                report = client.mesh_faults().await.ok()?;
            }
        }

        report.members.retain(|member| !report.keeping_versions.contains(member));
        Some(Self { older: report.members, unknown: report.missing.into_iter().map(|missing| missing.node).collect() })
    }
}

fn is_route(name: &DocumentName) -> bool {
    [HTTP_ROUTE, GRPC_ROUTE].contains(&name.kind.as_str())
}

/// Whether a trial has neither been ended nor expired, by this machine's clock.
pub(crate) fn is_running(store: &Store, trial: &TrialDocument) -> bool {
    trial.is_open(store) && clock::now_millis() < trial.trial.until
}

fn table_with(store: &Store, is_used: impl Fn(&TrialDocument) -> bool) -> RouteTable {
    table_of(&store.with_trials(|one| is_running(store, one) && is_used(one)))
}
