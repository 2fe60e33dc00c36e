//! Routes and faults on this node: applies their documents, and reports on them in metrics, `check` and the dashboard.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{counter, gauge};
use rand::seq::IteratorRandom;
use starling_admin::CheckReport;
use starling_connection::{LinkFault, LinkFaults};
use starling_documents::{Period, Store, TrialDocument};
use starling_gossip::{Member, View};
use starling_history::{BackendCount, BackendView, FaultCount, MAX_RULES, RouteCounts, RuleView};
use starling_membership::{Membership, Trials};
use starling_proto::{LinkEffect, RouteSettings, ServiceName};
use starling_proxy::ProxyState;
use starling_routes::{
    Backend, FAULT_KIND, Fault, Filter, LINK_LEAD_TIME, Route, RouteResult, RouteTable, Rule, ServiceRoutes,
};
use tokio::sync::watch;

use crate::check::list;
use crate::recorder::wall_ms;

/// The times of all faults that end by themselves.
pub(crate) fn fault_periods(store: &Store) -> Vec<Period> {
    store.effective_of(FAULT_KIND).filter_map(|found| Fault::period(found.document)).collect()
}

/// Puts routes and faults into effect. `in_effect`: the documents of `store` with the trials that are `used` here.
pub(crate) fn apply(proxy: &ProxyState, trials: &Trials, store: &Store, in_effect: &Store, used: &[TrialDocument]) {
    let before = proxy.routes.load();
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
    // A request meets a trial if either version of the route has its service as parent.
    let without_trials = (!used.is_empty()).then(|| table.updated(store, |_| false));
    let mut requests: BTreeMap<ServiceName, Vec<_>> = BTreeMap::new();
    for trial in used {
        let versions = without_trials.iter().chain([&table]).flat_map(RouteTable::routes);
        let parents = versions.filter(|route| route.name == trial.tried).flat_map(|route| &route.parents);
        for service in parents.map(|parent| &parent.service).collect::<std::collections::BTreeSet<_>>() {
            requests.entry(service.clone()).or_default().push(trials.requests(trial.id));
        }
    }
    proxy.set_routes(table, requests);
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

/// The backends and mirrors of a rule, each with its id, role and share.
fn destinations<'r>(
    (route, index, rule): (&'r Route, usize, &'r Rule),
) -> impl Iterator<Item = (String, &'r Backend, &'static str, f64)> {
    let backends =
        rule.backends.iter().map(|one| (one, if one.is_standby { "standby" } else { "backend" }, rule.share(one)));
    let mirrors = rule.all_filters().filter_map(|filter| match filter {
        Filter::Mirror(mirror) => Some((&mirror.backend, "mirror", mirror.share())),
        _ => None,
    });
    backends
        .chain(mirrors)
        .map(move |(one, role, share)| (format!("{} {index} {}", route.name, one.key), one, role, share))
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
    });
    RouteCounts { backends: backends.collect(), faults: faults.collect(), ..RouteCounts::default() }
}

/// The rules of a service for the dashboard, without counters.
pub(crate) fn views(proxy: &ProxyState, service: &str) -> Vec<RuleView> {
    let (table, clusters, now) = (proxy.routes.load(), proxy.clusters.load(), Instant::now());
    let Ok(parent) = service.parse() else { return Vec::new() };
    let backend = |(id, backend, role, share): (String, &Backend, _, _)| {
        let cluster = backend.cluster(clusters.cluster(&parent), &clusters, now);
        let (endpoints, usable) = cluster.map_or((0, 0), |cluster| (cluster.len(), cluster.usable_endpoints()));
        BackendView { id, name: backend.to_string(), role, share, endpoints, usable, ..BackendView::default() }
    };
    let view = |(route, index, rule): (&Route, usize, &Rule)| RuleView {
        route: route.name.to_string(),
        conditions: rule.conditions(),
        filters: rule.filters.iter().filter(|one| !matches!(one, Filter::Mirror(_))).map(ToString::to_string).collect(),
        backends: destinations((route, index, rule)).map(backend).collect(),
    };
    rules(&table, service).map(view).collect()
}

/// Number of members on the other side to which each node brings the deletion of a fault. They pass it on.
const MAX_NOTIFIED_MEMBERS: usize = 3;

/// Keeps `links` current with the faults in `documents` and with the members. Runs until the membership ends.
///
/// Turns the faults of links, which name zones and hosts, into addresses for the transport and gossip.
pub(crate) async fn follow_link_faults(
    proxy: Arc<ProxyState>,
    links: Arc<LinkFaults>,
    membership: Membership,
    mut documents: watch::Receiver<Arc<Store>>,
) {
    let (mut faults, mut applied) = (Vec::<(Arc<Fault>, Instant)>::new(), Vec::<(Arc<Fault>, _, _)>::new());
    let mut views = membership.subscribe();
    loop {
        documents.mark_unchanged();
        let start = |fault: &Arc<Fault>| {
            let known = faults.iter().find(|(known, _)| Arc::ptr_eq(known, fault));
            (Arc::clone(fault), known.map_or_else(|| Instant::now() + time_to_start(fault), |(_, start)| *start))
        };
        let running =
            |(fault, is_running): (&Arc<Fault>, bool)| (is_running && fault.links.is_some()).then(|| start(fault));
        faults = proxy.routes.load().faults().filter_map(running).collect();
        let (view, now) = (Arc::clone(&views.borrow_and_update()), Instant::now());
        let begun = faults.iter().filter(|(_, start)| *start <= now);
        let effects: Vec<_> = begun
            .flat_map(|(fault, _)| effects(fault, &view).map(move |(to, effect)| (Arc::clone(fault), to, effect)))
            .collect();
        // Most views change only the load of members, and must not reset the limits of bandwidth.
        let key = |(fault, to, _): &(Arc<Fault>, IpAddr, LinkEffect)| (Arc::as_ptr(fault).addr(), *to);
        if !effects.iter().map(key).eq(applied.iter().map(key)) {
            let mut by_address: BTreeMap<IpAddr, Vec<LinkFault>> = BTreeMap::new();
            for (fault, to, effect) in &effects {
                by_address.entry(*to).or_default().push(LinkFault::new(*effect, Arc::clone(&fault.hits)));
            }
            links.set(by_address);
            let table = proxy.routes.load();
            let is_deleted = |fault: &Fault| table.faults().all(|(known, _)| known.name != fault.name);
            let reopened: BTreeSet<_> =
                applied.iter().filter(|(fault, ..)| is_deleted(fault)).map(|(_, to, _)| *to).collect();
            let others = view.members.values().filter(|one| reopened.contains(&one.address.ip.to_canonical()));
            for member in others.sample(&mut rand::rng(), MAX_NOTIFIED_MEMBERS) {
                membership.end_partition_at(member.address.quic());
            }
            applied = effects;
        }
        let next_start = faults.iter().map(|(_, start)| *start).filter(|start| *start > now).min();
        let changed = tokio::select! {
            changed = documents.changed() => changed,
            changed = views.changed(), if !faults.is_empty() => changed,
            () = tokio::time::sleep_until(next_start.unwrap_or(now).into()), if next_start.is_some() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Time until the start that the signer meant. A clock that is behind delays it by at most the lead time.
fn time_to_start(fault: &Fault) -> Duration {
    let remaining = Duration::from_millis(fault.until.unwrap_or(0).saturating_sub(wall_ms()));
    (remaining + LINK_LEAD_TIME).saturating_sub(fault.duration.unwrap_or_default()).min(LINK_LEAD_TIME)
}

/// The addresses to which a fault affects what this node sends.
fn effects<'v>(fault: &'v Fault, view: &'v View) -> impl Iterator<Item = (IpAddr, LinkEffect)> + 'v {
    let host = |member: &'v Member| (&*member.name, &*member.zone);
    let this = view.members.get(&view.this);
    view.members.values().filter_map(move |peer| {
        let (this, address) = (this?, peer.address.ip.to_canonical());
        Some((address, fault.links.as_ref()?.effect(host(this), host(peer))?))
            .filter(|_| peer.address.ip != this.address.ip)
    })
}
