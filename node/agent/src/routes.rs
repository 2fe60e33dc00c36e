//! Routes and faults on this node: applies their documents, and reports on them in metrics, `check` and the dashboard.
//!
//! The parent of a route is the service that clients call, and its backends are the services or versions that get the
//! requests. A trial is a temporary version of a document.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use metrics::{counter, gauge};
use starling_admin::CheckReport;
use starling_balancing::Cluster;
use starling_dashboard::{BackendView, MAX_RULES, RuleView};
use starling_documents::{Period, Store, TrialDocument};
use starling_gossip::View;
use starling_history::{BackendCount, FaultCount, InjectedFault, RouteBackend, RouteCounts, RouteRule};
use starling_membership::Trials;
use starling_proto::version::{Deployment, version_name};
use starling_proto::{RouteSettings, ServiceName, VERSION_LABEL, joined};
use starling_proxy::Discovery;
use starling_routes::{
    Backend, FAULT_KIND, Fault, FaultAction, Filter, OTHER_VERSIONS, Route, RouteResult, RouteTable, Rule,
    ServiceRoutes, Serving,
};

use crate::name_list::list;

/// The times of all faults that end by themselves.
pub(crate) fn fault_periods(store: &Store) -> Vec<Period> {
    store.effective_of(FAULT_KIND).filter_map(|found| Fault::period(found.document)).collect()
}

/// Reads the routes and faults of the documents in effect, and logs the changes.
pub(crate) fn read(discovery: &Discovery, trials: &Trials, in_effect: &Store) -> RouteTable {
    let before = discovery.routes.load();
    let table = before.updated(in_effect, |id| trials.is_running(id));
    for (name, problem) in table.unreadable().filter(|(name, _)| before.unreadable().all(|(known, _)| known != *name)) {
        tracing::warn!(document = %name, %problem, "this version cannot read a document, and ignores it");
    }

    for (fault, _) in table.faults().filter(|(_, is_running)| *is_running) {
        if before.fault(&fault.name.namespace, &fault.name.name).is_none() {
            tracing::warn!(document = %fault.name, effect = %fault, "a fault begins on this node");
        }
    }
    for (fault, _) in before.faults().filter(|(_, was_running)| *was_running) {
        if table.fault(&fault.name.namespace, &fault.name.name).is_none() {
            tracing::info!(document = %fault.name, hits = fault.hits(), "a fault has ended on this node");
        }
    }
    table
}

/// Puts routes and faults into effect. `table`: those of `store` with the trials that are `used` here.
pub(crate) fn apply(discovery: &Discovery, table: RouteTable, trials: &Trials, store: &Store, used: &[TrialDocument]) {
    // A request meets a trial if either version of the route has its service as parent.
    let without_trials = (!used.is_empty()).then(|| table.updated(store, |_| false));
    let mut requests: BTreeMap<ServiceName, Vec<_>> = BTreeMap::new();
    for trial in used {
        let versions = without_trials.iter().chain([&table]).flat_map(RouteTable::routes);
        let parents = versions.filter(|route| route.name == trial.tried).flat_map(|route| &route.parents);
        for service in parents.map(|parent| &parent.service).collect::<BTreeSet<_>>() {
            requests.entry(service.clone()).or_default().push(trials.requests(trial.id));
        }
    }
    discovery.set_routes(table, requests);
}

/// Publishes the counters by the macros of `metrics`.
pub(crate) fn publish_metrics(table: &RouteTable) {
    // An HTTPRoute and a GRPCRoute may have the same name.
    let mut sums = BTreeMap::new();
    for route in table.routes() {
        for (backend, is_mirror, result, count) in route.totals().filter(|(.., count)| *count > 0) {
            *sums.entry((is_mirror, &route.name.namespace, &route.name.name, backend, result)).or_default() += count;
        }
    }

    for ((is_mirror, namespace, name, backend, result), count) in sums {
        let labels = [
            ("route", format!("{namespace}/{name}")),
            ("backend", backend.to_owned()),
            ("result", result.as_str().to_owned()),
        ];
        let metric = if is_mirror { "starling_mirrored_total" } else { "starling_route_requests_total" };
        counter!(metric, &labels).absolute(count);
    }

    for (fault, _) in table.faults() {
        counter!("starling_fault_hits_total", "fault" => Fault::label(&fault.name)).absolute(fault.hits());
    }
    gauge!("starling_faults_running").set(table.running_faults().count() as f64);
}

/// Warns of unreadable documents, running faults, and settings of `[[route]]` that hide those of a rule.
pub(crate) fn check(table: &RouteTable, local: &BTreeMap<ServiceName, RouteSettings>) -> Vec<CheckReport> {
    let unreadable: Vec<_> = table.unreadable().map(|(name, problem)| format!("{name} ({problem})")).collect();
    let running: Vec<_> =
        table.running_faults().map(|fault| format!("{} ({fault})", Fault::label(&fault.name))).collect();

    let mut hidden = Vec::new();
    for (parent, routes) in table.services() {
        for (route, _, rule) in routes.rules() {
            let services = [parent].into_iter().chain(rule.backends.iter().map(|backend| &backend.service));
            for (service, own) in services.filter_map(|service| local.get_key_value(service)) {
                let keys = [
                    ("timeout", own.timeout.and(rule.settings.timeout).is_some()),
                    ("try_timeout", own.try_timeout.and(rule.settings.try_timeout).is_some()),
                    ("retries", own.retries.and(rule.settings.retries).is_some()),
                    ("retry_on", own.retry_on.and(rule.settings.retry_on).is_some()),
                ];
                let keys = keys.into_iter().filter(|(_, is_hidden)| *is_hidden);
                hidden.extend(keys.map(|(key, _)| format!("{} ({key} for {service})", route.name)));
            }
        }
    }
    hidden.sort();
    hidden.dedup();

    let findings = [
        (
            "routes",
            "this version cannot read, and ignores,",
            unreadable,
            "upgrade this host, or apply a corrected document",
        ),
        (
            "routes",
            "[[route]] of this node hides settings of",
            hidden,
            "remove those keys from [[route]] to use the rule's",
        ),
        ("faults", "faults are injected:", running, "`starling chaos stop NAME` ends one"),
    ];
    let findings = findings.into_iter().filter(|(_, _, names, _)| !names.is_empty());
    findings
        .map(|(check, what, names, hint)| CheckReport::warning(check, format!("{what} {}", list(&names)), hint))
        .collect()
}

/// Warns of rules that fail all their requests although the service runs.
pub(crate) fn check_backends(discovery: &Discovery) -> Option<CheckReport> {
    let clusters = discovery.clusters.load();
    let is_offered = |rule: &RouteRule| rule.parent.parse().is_ok_and(|parent| clusters.cluster(&parent).is_some());
    let is_stranded = |rule: &RouteRule| rule.backends.iter().all(|backend| backend.service.is_none());

    let rules = weighted_rules(discovery).into_iter().filter(|rule| is_stranded(rule) && is_offered(rule));
    let mut found: Vec<_> = rules
        .map(|rule| format!("{} ({})", rule.route, joined(rule.backends.iter().map(|backend| &backend.name))))
        .collect();
    found.dedup();

    let hint = "start that version, or give another one the weight with `starling split`";
    (!found.is_empty())
        .then(|| CheckReport::warning("routes", format!("routes lead to no instance: {}", list(&found)), hint))
}

/// The rules that send requests to backends, for the diagnosis. Other versions, demoted ones and a standby count only if
/// they have to serve.
pub(crate) fn weighted_rules(discovery: &Discovery) -> Vec<RouteRule> {
    let table = discovery.routes.load();
    let clusters = discovery.clusters.load();
    let now = Instant::now();

    let mut rules = Vec::new();
    for (parent, routes) in table.services() {
        let describe_as = |backend: &Backend, cluster: Option<&Arc<Cluster>>| {
            let endpoint = cluster.and_then(|cluster| Some(cluster.entries().first()?.endpoint()));
            let is_version = cluster.is_some_and(|cluster| cluster.version().is_some());
            let version = match endpoint {
                Some(endpoint) if is_version => endpoint.labels.get(VERSION_LABEL),
                _ => None,
            };
            RouteBackend {
                name: backend.to_string(),
                service: endpoint.map(|endpoint| endpoint.key.service.to_string()),
                version: version.map(str::to_owned),
                is_demoted: false,
            }
        };
        let describe =
            |backend: &Backend| describe_as(backend, backend.cluster(clusters.cluster(parent), &clusters, now));

        for (route, _, rule) in routes.rules() {
            let mut backends: Vec<_> =
                rule.backends.iter().filter(|backend| rule.share(backend) > 0.0).map(describe).collect();
            if backends.is_empty() {
                continue;
            }

            if let Some(serving) = rule.serving(clusters.cluster(parent), &clusters, now) {
                backends = finished_backends(rule, &serving);
            } else if rule.winner().is_some_and(|winner| winner.version_label(parent).is_some())
                && backends.iter().all(|backend| backend.service.is_none())
            {
                // A finished split would use any version, so it is not the reason why none serves.
                continue;
            } else if backends.iter().all(|backend| backend.service.is_none()) {
                if let Some((index, others)) = rule.fallback().zip(rule.fallback_cluster(clusters.cluster(parent), now))
                {
                    backends = vec![describe_as(&rule.backends[index], Some(&others))];
                }
                backends.extend(rule.backends.iter().filter(|backend| backend.is_standby).map(describe));
            }
            rules.push(RouteRule { route: route.name.to_string(), parent: parent.to_string(), backends });
        }
    }
    rules
}

/// One backend for each version that a finished split may use now.
fn finished_backends(rule: &Rule, serving: &Serving) -> Vec<RouteBackend> {
    let parent = serving.cluster().service();
    let labels: BTreeSet<_> =
        serving.cluster().entries().iter().map(|entry| entry.endpoint().labels.get(VERSION_LABEL)).collect();

    let backend = |label: Option<&str>| RouteBackend {
        name: label
            .map_or_else(|| OTHER_VERSIONS.to_owned(), |label| format!("{}-{}", parent.name(), version_name(label))),
        service: Some(parent.to_string()),
        version: label.map(str::to_owned),
        is_demoted: matches!(serving, Serving::Demoted(_))
            && rule.demotes(parent, Deployment { label, ..Deployment::default() }),
    };
    labels.into_iter().map(backend).collect()
}

/// The backends and mirrors of a rule, each with its id, role and share.
fn destinations<'r>(
    (route, index, rule): (&'r Route, usize, &'r Rule),
) -> impl Iterator<Item = (String, &'r Backend, &'static str, f64)> {
    let backends = rule.backends.iter().enumerate().map(|(at, backend)| {
        let role = if backend.is_standby {
            "standby"
        } else if rule.other_versions == Some(at) {
            if rule.winner().is_some() { "backend" } else { "fallback" }
        } else if rule.winner().is_some() && backend.weight == 0 {
            "demoted"
        } else {
            "backend"
        };
        (backend, role, rule.share(backend))
    });
    let mirrors = rule.all_filters().filter_map(|filter| match filter {
        Filter::Mirror(mirror) => Some((&mirror.backend, "mirror", mirror.share())),
        _ => None,
    });
    backends
        .chain(mirrors)
        .map(move |(backend, role, share)| (format!("{} {index} {}", route.name, backend.key), backend, role, share))
}

fn rules<'t>(table: &'t RouteTable, service: &str) -> impl Iterator<Item = (&'t Route, usize, &'t Rule)> + use<'t> {
    let routes = service.parse().ok().and_then(|service| table.service(&service));
    routes.into_iter().flat_map(ServiceRoutes::rules).take(MAX_RULES)
}

/// The counters of all faults, and of the routes of a service.
pub(crate) fn counts(table: &RouteTable, service: &str) -> RouteCounts {
    let backend = |(id, backend, ..): (String, &Backend, _, _)| {
        let requests = RouteResult::ALL.iter().map(|result| backend.counts.get(*result)).sum::<u64>();
        BackendCount { id, requests, failed: requests.saturating_sub(backend.counts.get(RouteResult::Success)) }
    };
    let backends = rules(table, service).flat_map(destinations).map(backend);
    let faults = table.faults().map(|(fault, is_running)| FaultCount {
        name: Fault::label(&fault.name),
        is_running,
        hits: fault.hits(),
        program_hits: fault.program_hits(),
    });
    RouteCounts {
        backends: backends.collect(),
        faults: faults.collect(),
        has_latency_faults: true,
        keeps_versions: true,
        ..RouteCounts::default()
    }
}

/// The running faults, for the diagnosis.
pub(crate) fn injected_faults(table: &RouteTable, view: &View) -> Vec<InjectedFault> {
    let injected = |fault: &Fault| {
        let sides = view.members.values().filter_map(|member| {
            let side = fault.links.as_ref()?.side_of((&member.name, &member.zone))?;
            Some((member.name.clone(), side))
        });

        InjectedFault {
            name: Fault::label(&fault.name),
            effect: fault.to_string(),
            until: fault.until,
            services: affected_services(table, fault),
            callers: fault.from.clone(),
            delays: fault.delays(),
            aborts: matches!(fault.action, FaultAction::Abort(..) | FaultAction::Reset),
            sides: sides.collect(),
        }
    };
    table.running_faults().map(|fault| injected(fault)).collect()
}

/// The services whose requests a fault can hit: the services that it names, and those of the rules that it acts on.
fn affected_services(table: &RouteTable, fault: &Fault) -> BTreeSet<String> {
    let mut services: Vec<_> = fault.services.iter().collect();

    for (parent, routes) in table.services() {
        for (route, _, rule) in routes.rules() {
            let is_filter = route.name.namespace == fault.name.namespace
                && rule.all_filters().any(|filter| matches!(filter, Filter::Fault(name) if *name == fault.name.name));
            if is_filter || fault.services.contains(parent) {
                services.push(parent);
                services.extend(rule.backends.iter().map(|backend| &backend.service));
            }
        }
    }

    services.into_iter().map(ToString::to_string).collect()
}

/// The rules of a service for the dashboard, without counters.
pub(crate) fn views(discovery: &Discovery, service: &str) -> Vec<RuleView> {
    let table = discovery.routes.load();
    let clusters = discovery.clusters.load();
    let now = Instant::now();
    let Ok(parent) = service.parse() else { return Vec::new() };
    let backend = |rule: &Rule, (id, backend, role, share): (String, &Backend, _, _)| {
        let is_fallback = rule.other_versions.is_some_and(|at| std::ptr::eq(&raw const rule.backends[at], backend));
        let cluster = if is_fallback {
            Some(rule.fallback_cluster(clusters.cluster(&parent), now)?)
        } else {
            backend.cluster(clusters.cluster(&parent), &clusters, now).cloned()
        };

        let entries = cluster.iter().flat_map(|cluster| cluster.entries());
        let endpoints = entries.filter(|entry| !entry.endpoint().is_standby()).count();
        let usable = cluster.map_or(0, |cluster| cluster.usable_endpoints());
        Some(BackendView { id, name: backend.to_string(), role, share, endpoints, usable, ..BackendView::default() })
    };

    let view = |(route, index, rule): (&Route, usize, &Rule)| RuleView {
        route: route.name.to_string(),
        conditions: rule.conditions(),
        filters: rule
            .filters
            .iter()
            .filter(|filter| !matches!(filter, Filter::Mirror(_)))
            .map(ToString::to_string)
            .collect(),
        backends: destinations((route, index, rule)).filter_map(|destination| backend(rule, destination)).collect(),
    };
    rules(&table, service).map(view).collect()
}
