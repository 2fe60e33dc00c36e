//! Routes in the commands `apply`, `why` and `plan`: which instances a backend means, and where a request goes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::HeaderMap;
use serde::Serialize;
use starling_admin::{CallReport, EndpointReport, EndpointState, MemberReport, MemberState, SettingReport};
use starling_config::status_codes;
use starling_documents::{DocumentName, Problem, Store, TrialDocument};
use starling_manifest::Manifest;
use starling_proto::{Protocol, RouteSettings, ServiceName, VERSION_LABEL, clock, duration, nearest};
use starling_routes::{
    Authorizer, Backend, Fault, Filter, Links, OfferedPorts, Parent, Request, Route, RouteTable, Rule, Selection,
    ServiceRoutes, Side,
};

use crate::args::Global;
use crate::documents::file::{refusal, warn};
use crate::failure::{Exit, Failure};
use crate::offered_ports;
use crate::output::{Listing, column, counted, joined, sanitize};

/// `apply` warns of a backend whose load would grow by this factor if the others fail.
const MIN_WARNED_LOAD_FACTOR: f64 = 5.0;

/// The routes and faults of a store, by this machine's clock.
pub(super) fn table_of(store: &Store) -> RouteTable {
    let periods = store.effective_of(starling_routes::FAULT_KIND).filter_map(|found| Fault::period(found.document));
    let running: BTreeSet<_> = periods.filter(|one| one.until > clock::now_millis()).map(|one| one.id).collect();
    RouteTable::default().updated(store, |id| running.contains(&id))
}

/// Routes and their trials that would reach further with the owner's signature: their signer has no rights for a backend.
pub(super) fn limited_by_signer(store: &Store) -> BTreeSet<DocumentName> {
    let limited = |store: &Store| -> Vec<DocumentName> {
        let is_limited =
            |route: &&Arc<Route>| route.rules.iter().flat_map(Rule::destinations).any(|one| one.only_for.is_some());
        table_of(store).routes().filter(is_limited).map(|route| route.name.clone()).collect()
    };
    let trials = limited(&store.with_trials(|_| true));
    limited(store).into_iter().chain(trials.iter().map(TrialDocument::name)).collect()
}

/// Refuses a new version of a route whose signer, unlike the present one, has no rights for a backend.
pub(super) fn check_rights(present: &Store, routes: &[(&Manifest, Arc<Route>)]) -> Result<(), Failure> {
    let limited = routes.iter().flat_map(|(manifest, route)| {
        route
            .rules
            .iter()
            .flat_map(Rule::destinations)
            .filter(|one| one.only_for.is_some())
            .map(move |one| (manifest, route, one))
    });
    let table = std::cell::LazyCell::new(|| table_of(present));
    for (manifest, route, backend) in limited {
        let mut before =
            table.routes().filter(|one| one.name == route.name).flat_map(|one| &one.rules).flat_map(Rule::destinations);
        if before.any(|one| one.service == backend.service && one.only_for.is_none()) {
            let cause = format!("callers of other namespaces would no longer reach {backend}");
            let hint =
                format!("sign with a key that has rights in {}, too; --force applies it", backend.service.namespace());
            return Err(refusal(manifest, Exit::Denied, &Problem::new(&backend.key, cause, hint)));
        }
    }
    Ok(())
}

/// The services of the mesh, with the endpoints of those that some routes name.
pub(super) struct Instances {
    pub(super) offered: OfferedPorts,
    endpoints: BTreeMap<ServiceName, Vec<EndpointReport>>,
}

/// The instances that a backend stands for.
#[derive(Debug, Serialize)]
pub(super) struct BackendReport {
    pub(super) name: ServiceName,
    /// The service that they offer.
    pub(super) service: ServiceName,
    /// Their label `version`, if the backend is no service of its own.
    version: Option<String>,
    pub(super) instances: usize,
    usable: usize,
    /// Share of the requests, 0 to 1.
    pub(super) share: f64,
    /// Why it gets no requests.
    left_out: Option<String>,
}

impl BackendReport {
    fn meaning(&self) -> String {
        let version = self.version.as_ref().map(|version| format!(" with version {version}")).unwrap_or_default();
        format!("{} of {}{version}", counted(self.instances, "instance"), self.service)
    }
}

pub(super) const BACKENDS: Listing<BackendReport> = Listing {
    columns: &[
        column("BACKEND", |one| one.name.to_string()),
        column("SHARE", |one| share(one.share)),
        column("USABLE", |one| format!("{}/{}", one.usable, one.instances)),
        column("MEANS", BackendReport::meaning),
        column("LEFT OUT", |one| one.left_out.clone().unwrap_or_default()),
    ],
    name: |one| one.name.to_string(),
    empty: "no backend",
};

fn share(share: f64) -> String {
    format!("{}%", (share * 1e4).round() / 1e2)
}

impl Instances {
    /// Asks the agent; `None` if none runs here.
    pub(super) async fn load<'r>(global: &Global, routes: impl Iterator<Item = &'r Route>) -> Option<Self> {
        let client = global.client();
        let mut this = Self { offered: offered_ports::load(&client).await.ok()?, endpoints: BTreeMap::new() };
        for route in routes {
            let backends = route.rules.iter().flat_map(Rule::destinations).map(|backend| &backend.service);
            for service in route.parents.iter().map(|parent| &parent.service).chain(backends) {
                if this.offered.contains(service) && !this.endpoints.contains_key(service) {
                    this.endpoints.insert(service.clone(), client.endpoints(service).await.unwrap_or_default());
                }
            }
        }
        Some(this)
    }

    pub(super) fn is_offered(&self, service: &ServiceName) -> bool {
        self.offered.contains(service)
    }

    /// The ports of an offered service, if `port` is none of them.
    fn other_ports(&self, service: &ServiceName, port: Option<u16>) -> Option<String> {
        let declared = self.offered.numbers(service);
        let is_missing = !declared.is_empty() && !declared.contains(&port?);
        is_missing.then(|| declared.iter().map(u16::to_string).collect::<Vec<_>>().join(" or "))
    }

    /// Refuses a route or a fault for a port without HTTP.
    fn check_protocol(
        &self,
        manifest: &Manifest,
        key: &str,
        service: &ServiceName,
        port: Option<u16>,
    ) -> Result<(), Failure> {
        let Some(protocol) =
            self.offered.protocol(service, port.unwrap_or(0)).filter(|protocol| !protocol.may_be_http())
        else {
            return Ok(());
        };

        let problem = if self.offered.may_serve_http(service) {
            Problem::new(
                key,
                format!("this port of {service} is a {protocol} port"),
                "set port to an HTTP or gRPC port",
            )
        } else {
            Problem::new(key, format!("{service} is a {protocol} service"), "routes and faults apply to HTTP and gRPC")
        };
        Err(refusal(manifest, Exit::Failed, &problem))
    }

    /// A hint for a service that no node offers.
    pub(super) fn nearest(&self, service: &ServiceName) -> String {
        let names: Vec<String> = self.offered.services().map(ToString::to_string).collect();
        let namesake = self.offered.services().find(|one| one.name() == service.name()).map(ToString::to_string);
        let meant =
            namesake.or_else(|| nearest(&service.to_string(), names.iter().map(|name| &**name)).map(str::to_owned));
        meant.map_or_else(|| "`starling services` lists all".to_owned(), |meant| format!("did you mean {meant}?"))
    }

    fn of_version(&self, service: &ServiceName, version: Option<&str>) -> Vec<&EndpointReport> {
        let has_version =
            |one: &&EndpointReport| version.is_none() || one.labels.get(VERSION_LABEL).map(|one| &**one) == version;
        self.endpoints.get(service).into_iter().flatten().filter(has_version).collect()
    }

    /// As [`Backend::cluster`] decides on each node, for a call to the port `called`. The share is that of the document.
    pub(super) fn backend(&self, parent: &ServiceName, called: u16, backend: &Backend, share: f64) -> BackendReport {
        let service = backend.serving_service(parent, |service| self.offered.contains(service));
        let version = if service == parent { backend.version_label(parent) } else { None };
        let port = self.offered.backend_port(backend, parent, called);
        let other_ports = self.other_ports(service, port);

        let mut endpoints =
            if other_ports.is_none() && backend.is_service { self.of_version(service, version) } else { Vec::new() };
        if let Some(port) = port.filter(|port| self.offered.is_further(service, *port)) {
            endpoints = endpoints
                .into_iter()
                .filter_map(|default| default.all_ports().find(|endpoint| endpoint.port == port))
                .collect();
        }

        let usable = endpoints.iter().filter(|endpoint| endpoint.state == EndpointState::Ready).count();
        let left_out = match (other_ports, endpoints.first()) {
            _ if backend.weight == 0 => Some("its weight is 0".to_owned()),
            (Some(port), _) => Some(format!("the port of {service} is {port}")),
            (None, None) => Some("it has no instance".to_owned()),
            (None, Some(first)) if usable == 0 => Some(format!("{} on {}: {}", first.state, first.node, first.why)),
            (None, Some(_)) => None,
        };
        let (name, service, version) = (backend.service.clone(), service.clone(), version.map(str::to_owned));
        BackendReport { name, service, version, instances: endpoints.len(), usable, share, left_out }
    }

    /// The backends of a rule, each with the share that it gets now from this caller.
    fn shares(
        &self,
        parent: &ServiceName,
        called: u16,
        rule: &Rule,
        caller: Option<&ServiceName>,
    ) -> Vec<BackendReport> {
        let report = |backend: &Backend| {
            let report = self.backend(parent, called, backend, rule.share(backend));
            let foreign = || format!("the signer has no rights in {}", backend.service.namespace());
            if backend.is_for(caller) { report } else { BackendReport { left_out: Some(foreign()), ..report } }
        };
        let mut all: Vec<_> = rule.backends.iter().map(report).collect();
        let serving: f64 = all.iter().filter(|one| one.left_out.is_none()).map(|one| one.share).sum();
        for (one, backend) in all.iter_mut().zip(&rule.backends) {
            match one.left_out {
                None if backend.is_standby && serving > 0.0 => one.left_out = Some("it is the standby".to_owned()),
                None if backend.is_standby => one.share = 1.0,
                None if rule.has_failover => one.share /= serving,
                Some(_) if rule.has_failover => one.share = 0.0,
                _ => {}
            }
        }
        all
    }

    /// Warnings of a route for one of its parents.
    fn warnings(&self, route: &Route, parent: &Parent) -> Vec<Problem> {
        let (mut found, service) = (Vec::new(), &parent.service);
        let called = parent.port.unwrap_or(0);

        if let Some(ports) = self.other_ports(service, parent.port) {
            let cause = format!("{service} has the port {ports}, so the route has no effect");
            found.push(Problem::new(format!("{}.port", parent.key), cause, "correct the port, or remove it"));
        } else if !self.is_offered(service) && route.name.namespace != service.namespace() {
            found.push(Problem::new(&parent.key, format!("no node offers {service}"), self.nearest(service)));
        }

        for rule in &route.rules {
            let versions =
                || rule.backends.iter().filter(|one| self.backend(service, called, one, 0.0).version.is_some());
            for backend in rule.destinations() {
                let (report, name) = (self.backend(service, called, backend, rule.share(backend)), &backend.service);
                let mut warn = |cause: String, hint: &str| found.push(Problem::new(&backend.key, cause, hint));
                let label = backend.version_label(service);
                if report.instances == 0 && backend.weight > 0 && backend.is_service {
                    let hint = match label {
                        _ if self.offered.contains(name) => "correct the port".to_owned(),
                        Some(label) => format!("instances of {service} need labels = {{ version = \"{label}\" }}"),
                        None => self.nearest(name),
                    };
                    warn(format!("{name} gets no requests: {}", report.left_out.unwrap_or_default()), &hint);
                }
                if self.offered.contains(name) && label.is_some() && !self.of_version(service, label).is_empty() {
                    warn(format!("{name} is a service, and also a version of {service}: the service is used"), "");
                }
                if let Some(other) = versions().next().filter(|_| name == service && backend.weight > 0) {
                    warn(format!("{name} means all versions, also {other}"), "give the other instances a version, too");
                }
                if let Some(namespace) = &backend.only_for {
                    let cause = format!("only callers of {namespace} are sent to {name}");
                    warn(
                        cause,
                        &format!("for all callers, sign with a key that has rights in {}, too", name.namespace()),
                    );
                }
            }
            let smallest = rule.backends.iter().filter(|one| rule.share(one) > 0.0).min_by_key(|one| one.weight);
            if let Some(canary) =
                smallest.filter(|one| rule.has_failover && rule.share(one) * MIN_WARNED_LOAD_FACTOR <= 1.0)
            {
                let cause = format!("if the others fail, {canary} gets {:.0} times its load", 1.0 / rule.share(canary));
                let hint =
                    "it sheds the excess; with the annotation starling.mesh/failover: \"off\" those requests get 503";
                found.push(Problem::new(&canary.key, cause, hint));
            }
        }
        found
    }
}

/// Compares new routes and faults with the mesh: refuses those for TCP and UDP services, warns, and says what each backend
/// means. `routes`: those of `manifests`, as they will be signed.
pub(super) async fn review(
    global: &Global,
    present: &Store,
    manifests: &[Manifest],
    routes: &[(&Manifest, Arc<Route>)],
) -> Result<(), Failure> {
    if routes.is_empty() && manifests.iter().all(|manifest| manifest.fault().is_none()) {
        return Ok(());
    }
    let table = table_of(present).with(routes.iter().map(|(_, route)| Arc::clone(route)));
    let instances = Instances::load(global, routes.iter().map(|(_, route)| &**route)).await;
    for (manifest, fault) in manifests.iter().filter_map(|manifest| Some((manifest, manifest.fault()?))) {
        if let (Some(links), Ok(members)) = (&fault.links, global.client().members().await) {
            check_sides(links, &members).map_err(|(exit, problem)| refusal(manifest, exit, &problem))?;
        }
        for (service, instances) in fault.services.iter().zip(instances.iter().cycle()) {
            if !instances.offered.may_serve_http(service) {
                instances.check_protocol(manifest, "spec.services", service, None)?;
            }
            if !instances.is_offered(service) && !table.names().any(|name| name == service) {
                let problem =
                    Problem::new("spec.services", format!("no node offers {service}"), instances.nearest(service));
                return Err(refusal(manifest, Exit::NotFound, &problem));
            }
        }
    }
    for (manifest, route) in routes {
        let mut warnings = missing_faults(route, &table, manifests);
        for parent in &route.parents {
            let others = table.service(&parent.service).map_or(&[][..], ServiceRoutes::routes);
            let is_merged = |other: &&Arc<Route>| {
                (&other.name.kind, &other.name.namespace) == (&route.name.kind, &route.name.namespace)
            };
            warnings.extend(others.iter().filter(is_merged).flat_map(|other| route.overlaps(other)));
            let Some(instances) = &instances else { continue };
            instances.check_protocol(manifest, &parent.key, &parent.service, parent.port)?;
            let called = parent.port.unwrap_or(0);
            let mut meanings = BTreeMap::new();
            for backend in route.rules.iter().flat_map(Rule::destinations) {
                let report = instances.backend(&parent.service, called, backend, 0.0);
                let port = instances.offered.backend_port(backend, &parent.service, called);
                instances.check_protocol(manifest, &backend.key, &report.service, port)?;
                meanings.insert(&backend.service, report.meaning());
            }
            for (name, meaning) in meanings {
                eprintln!("{}: {name} is {meaning}", route.name);
            }
            warnings.extend(instances.warnings(route, parent));
        }
        // A backend may stand in many rules.
        let mut shown = BTreeSet::new();
        for Problem { key, cause, hint } in warnings.iter().filter(|problem| shown.insert(&problem.cause)) {
            warn(manifest, key, cause, hint);
        }
    }
    Ok(())
}

/// Refuses unknown hosts and zones, an empty side, and hosts that a fault cannot tell apart.
fn check_sides(links: &Links, members: &[MemberReport]) -> Result<(), (Exit, Problem)> {
    let refuse = |exit, cause: String, hint: String| Err((exit, Problem::new("spec.between", cause, hint)));
    let members: Vec<_> = members.iter().filter(|member| member.state != MemberState::Left).collect();
    for side in &links.sides {
        let (what, names, known): (_, _, Vec<&str>) = match side {
            Side::Zone(zone) => {
                ("is in the zone", std::slice::from_ref(zone), members.iter().map(|one| &*one.zone).collect())
            }
            Side::Nodes(names) => ("is called", &names[..], members.iter().map(|one| &*one.name).collect()),
        };
        if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
            let hint = nearest(name, known)
                .map_or_else(|| "`starling members` lists all".to_owned(), |one| format!("did you mean {one}?"));
            return refuse(Exit::NotFound, format!("no host {what} '{name}'"), hint);
        }
    }
    let side_of = |member: &MemberReport| links.side_of((&member.name, &member.zone));
    if !members.iter().any(|member| side_of(member) == Some(1)) {
        return refuse(Exit::Usage, "no host is on the other side".to_owned(), String::new());
    }
    let mut by_address = BTreeMap::new();
    for member in members {
        if let Some(other) =
            by_address.insert(member.address.ip(), member).filter(|other| side_of(other) != side_of(member))
        {
            let cause = format!("{} and {} have the same IP address", other.name, member.name);
            return refuse(Exit::Usage, cause, "put them on the same side".to_owned());
        }
    }
    Ok(())
}

fn missing_faults(route: &Route, table: &RouteTable, manifests: &[Manifest]) -> Vec<Problem> {
    let namespace = &route.name.namespace;
    let is_known = |name: &String| {
        let mut new = manifests.iter().filter_map(Manifest::fault);
        table.fault(namespace, name).is_some()
            || new.any(|one| (&one.name.namespace, &one.name.name) == (namespace, name))
    };
    let filters =
        route.rules.iter().enumerate().flat_map(|(index, rule)| rule.all_filters().map(move |one| (index, one)));
    let missing = filters.filter_map(|(index, filter)| match filter {
        Filter::Fault(name) if !is_known(name) => {
            let cause = format!("no Fault {namespace}/{name} is in effect, so the filter does nothing");
            Some(Problem::new(format!("spec.rules[{index}]"), cause, ""))
        }
        _ => None,
    });
    missing.collect()
}

/// Names the members that ignore routes and faults.
pub(super) async fn warn_of_older_members(global: &Global) {
    let unsupported = global.client().mesh_faults().await.map(|report| report.unsupported).unwrap_or_default();
    warn_of_unsupported(&unsupported);
}

/// Names the members of [`FaultsReport::unsupported`](starling_history::FaultsReport::unsupported).
pub(super) fn warn_of_unsupported(unsupported: &[String]) {
    if !unsupported.is_empty() {
        eprintln!(
            "warning: {} run a version that ignores routes and faults\n  hint: upgrade them; until then their programs call \
             any instance of a service",
            sanitize(&joined(unsupported))
        );
    }
}

/// The decision of the routes on one request, for `starling why`.
#[derive(Debug, Default, Serialize)]
pub(super) struct RouteReport {
    /// Kind, namespace and name; `None` if no rule matches.
    pub(super) route: Option<String>,
    /// From 1.
    rule: usize,
    matches: String,
    filters: Vec<String>,
    /// Path and query at the backends, after the filters of the rule.
    pub(super) target: String,
    /// `Location`, if the rule redirects.
    redirect: Option<String>,
    sticky_by: Option<String>,
    affinity: Option<String>,
    pub(super) backends: Vec<BackendReport>,
    pub(super) settings: Vec<SettingReport>,
}

impl RouteReport {
    /// `None` if no route applies to the request.
    pub(super) async fn new(
        global: &Global,
        service: &ServiceName,
        port: u16,
        routes: &ServiceRoutes,
        request: &Request<'_>,
    ) -> Option<Self> {
        let instances = Instances::load(global, routes.routes().iter().map(|route| &**route)).await?;
        let (route, index) = match instances.offered.select(routes, service, port, request) {
            Selection::Service => return None,
            Selection::NoMatch => return Some(Self::default()),
            Selection::Rule(route, index) => (route, index),
        };
        let (rule, text) = (&route.rules[index], |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
        let rewritten = rule
            .all_filters()
            .find_map(|one| if let Filter::Rewrite(one) = one { one.target(request.target) } else { None });
        let backends = instances.shares(service, port, rule, request.caller);
        let most = backends.iter().max_by(|a, b| a.share.total_cmp(&b.share));
        Some(Self {
            route: Some(route.name.to_string()),
            rule: index + 1,
            matches: rule.conditions(),
            filters: rule.filters.iter().map(ToString::to_string).collect(),
            target: text(rewritten.as_deref().unwrap_or(request.target)),
            redirect: rule.redirect().map(|redirect| text(&redirect.location(request))),
            sticky_by: route.split_by.as_ref().map(ToString::to_string),
            affinity: route.affinity.clone(),
            settings: match most {
                Some(backend) => settings(global, [service, &backend.service], &rule.settings, request.headers).await,
                None => Vec::new(),
            },
            backends,
        })
    }

    pub(super) fn rows(&self) -> Vec<(&'static str, String)> {
        let Some(route) = &self.route else { return vec![("route", "no rule matches: 404 no-route".to_owned())] };
        let mut rows = vec![("route", route.clone()), ("rule", format!("{}: {}", self.rule, self.matches))];
        rows.extend(self.filters.iter().map(|filter| ("filter", filter.clone())));
        rows.push(
            self.redirect.clone().map_or_else(|| ("path", self.target.clone()), |location| ("location", location)),
        );
        rows.extend(self.sticky_by.clone().map(|keys| ("sticky by", keys)));
        rows.extend(self.affinity.clone().map(|name| ("affinity", name)));
        rows
    }
}

/// The timeouts and retries of a request, each with its source.
async fn settings(
    global: &Global,
    services: [&ServiceName; 2],
    rule: &RouteSettings,
    headers: &HeaderMap,
) -> Vec<SettingReport> {
    let [parent, backend] = services.map(|service| async move {
        global.client().why(service).await.map(|report| report.settings).unwrap_or_default()
    });
    let (parent, mut settings) = (parent.await, backend.await);
    let time =
        |time| if time == RouteSettings::NO_TIMEOUT { "off".to_owned() } else { duration::format_compound(time) };
    let header = |name: &str| Some(headers.get(name)?.to_str().ok()?.to_owned());
    let sources = [
        ("timeout", header("starling-timeout").or_else(|| header("grpc-timeout")), rule.timeout.map(time)),
        ("try_timeout", None, rule.try_timeout.map(time)),
        ("retries", header("starling-retries"), rule.retries.map(|retries| retries.to_string())),
        ("retry_on", None, rule.retry_on.as_ref().map(status_codes)),
        ("repeatable", None, None),
    ];
    settings.retain_mut(|one| {
        let Some((_, of_header, of_rule)) = sources.iter().find(|(name, ..)| *name == one.setting) else {
            return false;
        };
        let local = parent.iter().chain([&*one]).find(|other| other.setting == one.setting && other.from == "route");
        let first =
            [("header", of_header.clone()), ("route", local.map(|one| one.value.clone())), ("rule", of_rule.clone())];
        if let Some((from, value)) = first.into_iter().find_map(|(from, value)| Some((from, value?))) {
            (one.from, one.value) = (from.to_owned(), value);
        }
        true
    });
    settings
}

/// A rule in the list of `starling why`.
#[derive(Debug, Serialize)]
pub(super) struct RuleReport {
    route: String,
    rule: usize,
    matches: String,
    destination: String,
}

pub(super) const RULES: Listing<RuleReport> = Listing {
    columns: &[
        column("ROUTE", |one| one.route.clone()),
        column("RULE", |one| one.rule.to_string()),
        column("MATCHES", |one| one.matches.clone()),
        column("DESTINATION", |one| one.destination.clone()),
    ],
    name: |one| one.route.clone(),
    empty: "no routes",
};

pub(super) fn rules(routes: Option<&ServiceRoutes>) -> Vec<RuleReport> {
    let report = |(route, index, rule): (&Route, usize, &Rule)| RuleReport {
        route: route.name.to_string(),
        rule: index + 1,
        matches: rule.conditions(),
        destination: destination(rule),
    };
    routes.into_iter().flat_map(ServiceRoutes::rules).map(report).collect()
}

/// The backends and filters of a rule in words.
pub(super) fn destination(rule: &Rule) -> String {
    let backends = rule.backends.iter().filter(|one| rule.share(one) > 0.0);
    let backends = backends.map(|one| format!("{one} {}", share(rule.share(one))));
    let parts: Vec<_> = backends.chain(rule.filters.iter().map(ToString::to_string)).collect();
    if parts.is_empty() { "500 no-backend".to_owned() } else { parts.join(", ") }
}

/// A call of the last hour that other routes would send elsewhere.
pub(super) struct Rerouted {
    /// With the service that was called.
    pub(super) call: CallReport,
    pub(super) before: String,
    pub(super) after: String,
    pub(super) reason: String,
}

/// Compares two tables on recorded calls. Those have no headers and no query, and were recorded at the backend.
pub(super) fn rerouted(authorizers: [&Authorizer; 2], calls: &[CallReport]) -> Vec<Rerouted> {
    let [before, after] = authorizers.map(Authorizer::routes);
    let offered = authorizers[0].offered();

    let mut parents: BTreeMap<&ServiceName, BTreeSet<&ServiceName>> = BTreeMap::new();
    for (parent, routes) in before.services() {
        for backend in routes.rules().flat_map(|(_, _, rule)| &rule.backends) {
            parents.entry(&backend.service).or_default().insert(parent);
        }
    }
    let (mut found, headers) = (BTreeMap::new(), HeaderMap::new());
    for call in calls.iter().filter(|call| !call.pinned) {
        let Some(method) = &call.method else { continue };
        let is_grpc = offered.protocol(&call.dst, call.port.unwrap_or(0)) == Some(Protocol::Grpc);
        let (caller, target) = (call.src.as_ref(), call.path.as_bytes());
        let request = Request { caller, method, target, authority: None, headers: &headers, is_grpc };
        for service in parents.get(&call.dst).into_iter().flatten().copied().chain([&call.dst]) {
            let port = authorizers[0].port(service, call.port.unwrap_or(0));
            let [old, new] = [before, after].map(|table| {
                table.service(service).map_or(Selection::Service, |one| offered.select(one, service, port, &request))
            });
            let leads_there = matches!(old, Selection::Rule(route, index) if route.rules[index].backends.iter().any(|one| one.service == call.dst));
            let [(before, _), (after, reason)] = [old, new].map(|selection| match selection {
                Selection::Service => ("any instance".to_owned(), "no route applies".to_owned()),
                Selection::NoMatch => ("404 no-route".to_owned(), "no rule matches".to_owned()),
                Selection::Rule(route, index) => {
                    (destination(&route.rules[index]), format!("{} rule {}", route.name, index + 1))
                }
            });
            if before != after && (leads_there || *service == call.dst) {
                let key = (service, caller, method, &call.path, port);
                found.insert(
                    key,
                    Rerouted {
                        call: CallReport { dst: service.clone(), port: (port != 0).then_some(port), ..call.clone() },
                        before,
                        after,
                        reason,
                    },
                );
            }
        }
    }
    found.into_values().collect()
}
