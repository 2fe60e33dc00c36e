//! Where a table of routes sends the requests for a service, with the instances that the mesh has now.
//!
//! A route's parent is the service that callers address. A "further" port is any port of a service except its default port.
//! To find the rule that gets the remaining requests, this module routes a made-up request that meets no condition.

use std::collections::BTreeSet;

use starling_proto::{Finding, HeaderList, ServiceName, joined};
use starling_routes::{Backend, Filter, GRPC_ROUTE, Parent, Redirect, Request, Route, RouteTable, Rule, Selection};

use crate::instances::{BackendReport, Instances};

/// Method and path of a request that only a rule without conditions matches.
const UNLISTED_METHOD: &str = "UNLISTED";
const UNLISTED_PATH: &[u8] = b"/starling.Unlisted/Path";

/// The requests that a route decides for one of its parents.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope {
    service: ServiceName,
    /// 0: the default port.
    port: u16,
    /// A made-up caller in the namespace of the route, if the service is in another namespace. Such a route applies only to
    /// those callers.
    consumer: Option<ServiceName>,
    is_grpc: bool,
}

impl Scope {
    pub(crate) fn new(route: &Route, parent: &Parent) -> Self {
        let namespace = &route.name.namespace;
        let is_consumer = namespace != parent.service.namespace();
        Self {
            service: parent.service.clone(),
            port: parent.port.unwrap_or(0),
            consumer: if is_consumer { ServiceName::try_new(namespace, "any").ok() } else { None },
            is_grpc: route.name.kind == GRPC_ROUTE,
        }
    }

    fn caller(&self) -> &ServiceName {
        self.consumer.as_ref().unwrap_or(&self.service)
    }

    /// Such as `orders port 9090 from shop/*`.
    fn name(&self) -> String {
        let port = if self.port == 0 { String::new() } else { format!(" port {}", self.port) };
        let from = self.consumer.as_ref().map_or_default(|consumer| format!(" from {}/*", consumer.namespace()));
        format!("{}{port}{from}{}", self.service, if self.is_grpc { " (gRPC)" } else { "" })
    }
}

/// Routes together with instances.
#[derive(Clone, Copy)]
pub(crate) struct RouteEffect<'e> {
    pub(crate) table: &'e RouteTable,
    pub(crate) instances: &'e Instances,
}

impl<'e> RouteEffect<'e> {
    /// The decision on a request that meets no condition.
    fn select_other(self, scope: &Scope) -> Selection<'e> {
        let Some(routes) = self.table.service(&scope.service) else { return Selection::Service };
        let request = Request {
            caller: Some(scope.caller()),
            method: UNLISTED_METHOD,
            target: UNLISTED_PATH,
            authority: None,
            headers: HeaderList::EMPTY,
            is_grpc: scope.is_grpc,
        };
        self.instances.offered.select(routes, &scope.service, scope.port, &request)
    }

    /// The route and index of another rule that takes all requests away from rule `index` of `route`.
    ///
    /// Only a rule without conditions counts as hidden, so the result is `None` for any other rule.
    fn hiding_rule(self, scope: &Scope, route: &Route, index: usize) -> Option<(&'e Route, usize)> {
        let Selection::Rule(winner, at) = self.select_other(scope) else { return None };

        let is_other = (&winner.name, at) != (&route.name, index);
        // A redirect that changes only the scheme does not take all requests: those that already have the scheme skip it.
        let takes_all =
            winner.rules[at].matches_all() && !winner.rules[at].redirect().is_some_and(Redirect::changes_only_scheme);
        (is_other && route.rules[index].matches_all() && takes_all).then_some((winner, at))
    }

    /// One line for each rule of the service that gets requests, and one for the requests that meet no condition.
    pub(crate) fn lines(self, scope: &Scope) -> Vec<String> {
        let other = self.select_other(scope);
        let is_further = |scope: &Scope| self.instances.offered.is_further(&scope.service, scope.port);
        let line = |scope: &Scope, requests: &str, route: &Route, index: usize| {
            let to = destination(Some(self.instances), &scope.service, scope.port, &route.rules[index], scope.caller());
            let state = if route.rules[index].winner().is_some() { ", finished" } else { "" };
            format!("{}, {requests}: {to} ({} rule {}{state})", scope.name(), route.name, index + 1)
        };

        let mut lines = Vec::new();
        for (route, index, rule) in self.table.service(&scope.service).iter().flat_map(|routes| routes.rules()) {
            for parent in route.parents.iter().filter(|parent| parent.service == scope.service) {
                let own = Scope::new(route, parent);
                let is_same_port = own.port == scope.port || !(is_further(&own) || is_further(scope));
                let is_last_line = rule.matches_all()
                    && matches!(other, Selection::Rule(winner, at) if (&winner.name, at) == (&route.name, index));

                if is_same_port && !is_last_line && self.hiding_rule(&own, route, index).is_none() {
                    lines.push(line(&own, &rule.conditions(), route, index));
                }
            }
        }

        let requests = if lines.is_empty() { "all requests" } else { "other requests" };
        match other {
            Selection::Rule(route, index) => lines.push(line(scope, requests, route, index)),
            Selection::NoMatch => lines.push(format!("{}, {requests}: 404 no-route", scope.name())),
            Selection::Service => lines.push(format!("{}, {requests}: any instance", scope.name())),
        }
        lines
    }

    /// Whether requests that meet no condition get 404.
    pub(crate) fn leaves_unmatched(self, scope: &Scope) -> bool {
        matches!(self.select_other(scope), Selection::NoMatch)
    }

    /// Why the requests of each rule, given by its index, fail or go elsewhere than the weights say.
    pub(crate) fn surprises(self, route: &Route) -> Vec<(usize, Finding)> {
        let mut found = Vec::new();
        // With a port that the service lacks, the route has no effect, and `apply` warns of that.
        for parent in route.parents.iter().filter(|parent| self.instances.missing_port(parent).is_none()) {
            let scope = Scope::new(route, parent);
            for index in 0..route.rules.len() {
                found.extend(self.surprises_of_rule(&scope, route, index).into_iter().map(|problem| (index, problem)));
            }
        }
        found
    }

    fn surprises_of_rule(self, scope: &Scope, route: &Route, index: usize) -> Vec<Finding> {
        let Scope { service, port, .. } = scope;
        let rule = &route.rules[index];
        let key = format!("spec.rules[{index}]");

        if let Some((winner, at)) = self.hiding_rule(scope, route, index) {
            let cause = format!("it would get no request: rule {} of {} takes them all", at + 1, winner.name);
            return vec![Finding::error_at(key, cause, "change or delete that rule")];
        }

        let reports = self.instances.shares(service, *port, rule, Some(scope.caller()));
        // Routes may be applied before anything is deployed.
        if !self.instances.is_offered(service) && reports.iter().all(|report| report.instances == 0) {
            return Vec::new();
        }

        let mut problems = Vec::new();
        if fails_by_accident(rule) {
            let cause = "its requests would get 500 no-backend";
            problems.push(Finding::error_at(&key, cause, format!("add backendRefs, such as {}", service.name())));
        }

        for (backend, report) in rule.backends.iter().zip(&reports).filter(|(backend, _)| backend.is_service) {
            if rule.share(backend) > 0.0 && report.instances == 0 {
                let cause = format!(
                    "{backend} cannot take its {}: {}; the result would be {}",
                    share(rule.share(backend)),
                    report.left_out.as_deref().unwrap_or_default(),
                    describe_current_shares(rule, scope.caller(), &reports),
                );
                problems.push(Finding::error_at(&backend.key, cause, self.hint_for_absent(service, backend)));
            }

            if rule.share(backend) > 0.0 && self.instances.shuts_out_hosts(service, &report.service) {
                let cause =
                    format!("{backend} would deny callers outside its cluster: its NetworkPolicies admit only pods");
                problems.push(Finding::error_at(
                    &backend.key,
                    cause,
                    "add an ipBlock with the addresses of the calling hosts",
                ));
            }

            if backend.weight == 0
                && report.version.is_some()
                && report.instances > 0
                && let Some((other, at)) = self.rule_for_all_versions(service)
            {
                let cause = format!(
                    "{backend} would get requests at weight 0: rule {} of {} leads to all versions of {service}",
                    at + 1,
                    other.name,
                );
                problems.push(Finding::error_at(&backend.key, cause, "name a version in that rule"));
            }
        }
        problems
    }

    /// The backends that get a larger share than in the previous version of the route, although none of their instances runs.
    pub(crate) fn raised_in_vain(self, route: &Route, previous: &Route) -> Vec<Finding> {
        let share_in = |rule: &Rule, backend: &Backend| -> f64 {
            rule.backends.iter().filter(|other| other.service == backend.service).map(|other| rule.share(other)).sum()
        };

        let mut problems = Vec::new();
        for scope in route.parents.iter().map(|parent| Scope::new(route, parent)) {
            for (rule, before) in route.rules.iter().zip(&previous.rules) {
                let reports = self.instances.shares(&scope.service, scope.port, rule, Some(scope.caller()));
                for (backend, report) in rule.backends.iter().zip(reports) {
                    if report.instances > 0 && !report.is_running && share_in(rule, backend) > share_in(before, backend)
                    {
                        let why = report.left_out.unwrap_or_default();
                        let cause = format!("{backend} cannot take its {}: {why}", share(rule.share(backend)));
                        problems.push(Finding::error_at(&backend.key, cause, "start it first"));
                    }
                }
            }
        }
        problems
    }

    fn hint_for_absent(self, service: &ServiceName, backend: &Backend) -> String {
        let serving = backend.serving_service(service, |service| self.instances.is_offered(service));
        if self.instances.other_ports(serving, backend.port).is_some() {
            return "write the port of the service, not that of its program".to_owned();
        }
        if backend.version_label(service).is_none() {
            return self.instances.nearest(&backend.service);
        }

        let versions: BTreeSet<_> = self.instances.versions(service).collect();
        if versions.is_empty() {
            return format!("no instance of {service} has the label version");
        }
        format!("the versions of {service} are: {}", joined(versions))
    }

    /// A rule of any route with a backend that means every instance of `service`.
    fn rule_for_all_versions(self, service: &ServiceName) -> Option<(&'e Route, usize)> {
        let is_all_versions = |backend: &Backend| {
            backend.service == *service && !self.instances.offered.is_further(service, backend.port.unwrap_or(0))
        };

        self.table.routes().find_map(|route| {
            let is_used = |index: usize| {
                let mut scopes = route.parents.iter().map(|parent| Scope::new(route, parent));
                scopes.any(|scope| self.hiding_rule(&scope, route, index).is_none())
            };
            let leads_there =
                |rule: &Rule| rule.backends.iter().any(|backend| rule.share(backend) > 0.0 && is_all_versions(backend));
            let index = (0..route.rules.len()).find(|index| leads_there(&route.rules[*index]) && is_used(*index))?;
            Some((&**route, index))
        })
    }
}

/// The port of `service` that a route applies to; 0: the default port.
pub fn parent_port(route: &Route, service: &ServiceName) -> u16 {
    route.parents.iter().find(|parent| parent.service == *service).and_then(|parent| parent.port).unwrap_or(0)
}

/// Describes the shares and filters of a rule. If unusable backends change the shares, adds the current shares and the
/// reasons.
///
/// Without `instances`, all backends count as usable.
pub fn destination(
    instances: Option<&Instances>,
    service: &ServiceName,
    port: u16,
    rule: &Rule,
    caller: &ServiceName,
) -> String {
    let configured = describe_shares(rule, &rule.effective_shares(Some(caller), |_| true), |_| true);
    let Some(instances) = instances else { return configured };

    let reports = instances.shares(service, port, rule, Some(caller));
    let now = describe_current_shares(rule, caller, &reports);
    if now == configured {
        return configured;
    }

    let unusable =
        rule.backends.iter().zip(&reports).filter(|(backend, report)| rule.share(backend) > 0.0 && report.usable == 0);
    let reasons =
        unusable.map(|(backend, report)| format!("{backend}: {}", report.left_out.as_deref().unwrap_or_default()));
    match joined(reasons) {
        reasons if reasons.is_empty() => format!("{configured}; for now {now}"),
        reasons => format!("{configured}; for now {now} ({reasons})"),
    }
}

/// Describes the shares that the backends get with their current instances, and the filters of the rule.
fn describe_current_shares(rule: &Rule, caller: &ServiceName, reports: &[BackendReport]) -> String {
    let can_serve = |index: usize| reports[index].usable > 0;
    let shares = match rule.winner() {
        Some(_) => reports.iter().map(|report| report.share).collect(),
        None => rule.effective_shares(Some(caller), can_serve),
    };
    describe_shares(rule, &shares, can_serve)
}

/// Describes these shares of the backends, and the filters of the rule. `can_serve` gets the index of a backend.
fn describe_shares(rule: &Rule, shares: &[f64], can_serve: impl Fn(usize) -> bool) -> String {
    let mut parts = Vec::new();
    for (index, fraction) in shares.iter().copied().enumerate() {
        if fraction > 0.0 {
            let note = if can_serve(index) { "" } else { " without a usable instance" };
            parts.push(format!("{} {}{note}", rule.backends[index], share(fraction)));
        }
    }

    let weighted = joined(rule.backends.iter().filter(|backend| rule.share(backend) > 0.0));
    if parts.is_empty() && !weighted.is_empty() {
        parts.push(format!("no usable instance of {weighted}"));
    }

    parts.extend(rule.filters.iter().map(ToString::to_string));
    if parts.is_empty() { "500 no-backend".to_owned() } else { parts.join(", ") }
}

/// Formats a fraction as a percentage with at most two decimals, such as `12.5%`.
pub fn share(share: f64) -> String {
    format!("{}%", (share * 1e4).round() / 1e2)
}

/// Whether a rule seems to have no destination by mistake: it matches all requests, or has settings or filters.
///
/// A rule with only a match and no destination is a deliberate way to block a path.
fn fails_by_accident(rule: &Rule) -> bool {
    let responds = rule.filters.iter().any(|filter| matches!(filter, Filter::Redirect(_) | Filter::Fault(_)));
    let has_backend = rule.backends.iter().any(|backend| rule.share(backend) > 0.0);
    !responds && !has_backend && (rule.matches_all() || rule.has_settings || !rule.filters.is_empty())
}
