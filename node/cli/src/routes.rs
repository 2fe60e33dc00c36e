//! Routes in the commands `apply`, `why` and `plan`: which instances a backend means, and where a request goes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use starling_admin::{CallReport, MemberReport, MemberState, SettingReport};
use starling_apply::{BackendReport, Instances, destination, parent_port, share, table_of};
use starling_config::status_codes;
use starling_documents::{DocumentName, MeshLink, Store, TrialDocument};
use starling_manifest::Manifest;
use starling_proto::{Finding, HeaderList, LinkName, Protocol, RouteSettings, ServiceName, duration, nearest};
use starling_routes::{
    Authorizer, Filter, Links, Request, Route, RouteTable, Rule, Selection, ServiceRoutes, Side, is_transit,
};

use crate::args::Global;
use crate::documents::file::{refusal, warn};
use crate::failure::{Exit, Failure};
use crate::output::{Listing, column};

/// Routes and their trials that would reach further with the owner's signature: their signer has no rights for a backend.
pub(super) fn limited_by_signer(store: &Store) -> BTreeSet<DocumentName> {
    let limited = |store: &Store| -> Vec<DocumentName> {
        table_of(store).routes().filter(|route| is_limited(route)).map(|route| route.name.clone()).collect()
    };
    let trials = limited(&store.with_trials(|_| true));
    limited(store).into_iter().chain(trials.iter().map(TrialDocument::name)).collect()
}

/// Whether the signer of a route has no rights for one of its backends.
pub(super) fn is_limited(route: &Route) -> bool {
    route.rules.iter().flat_map(Rule::destinations).any(|backend| backend.only_for.is_some())
}

pub(super) const BACKENDS: Listing<BackendReport> = Listing {
    columns: &[
        column("BACKEND", |backend| backend.name.to_string()),
        column("SHARE", |backend| share(backend.share)),
        column("USABLE", |backend| format!("{}/{}", backend.usable, backend.instances)),
        column("MEANS", BackendReport::meaning),
        column("LEFT OUT", |backend| backend.left_out.clone().unwrap_or_default()),
    ],
    name: |backend| backend.name.to_string(),
    empty: "no backend",
};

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
    let instances = Instances::load(&global.client(), routes.iter().map(|(_, route)| &**route)).await;

    for (manifest, fault) in manifests.iter().filter_map(|manifest| Some((manifest, manifest.fault()?))) {
        if let Some(link) = fault.links.as_ref().and_then(Links::mesh_link) {
            check_link(link, present, manifests).map_err(|problem| refusal(manifest, Exit::NotFound, &problem))?;
        } else if let (Some(links), Ok(members)) = (&fault.links, global.client().members().await) {
            check_sides(links, &members).map_err(|(exit, problem)| refusal(manifest, exit, &problem))?;
        }

        // `instances` is an `Option`: `cycle` pairs it with every service, and without an agent the loop does not run.
        for (service, instances) in fault.services.iter().zip(instances.iter().cycle()) {
            let delays_tcp = fault.acts_on_tcp() && instances.offered.has_tcp_port(service);
            if !delays_tcp && !instances.offered.may_serve_http(service) {
                instances
                    .check_protocol("spec.services", service, None)
                    .map_err(|problem| refusal(manifest, Exit::Failed, &problem))?;
            }
            if !table.names().any(|name| name == service)
                && let Some(problem) = instances.missing_service("spec.services", service)
            {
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
            instances.check_protocols(route, parent).map_err(|problem| refusal(manifest, Exit::Failed, &problem))?;

            let called = parent.port.unwrap_or(0);
            let mut meanings = BTreeMap::new();
            for backend in route.rules.iter().flat_map(Rule::destinations) {
                let report = instances.backend(&parent.service, called, backend, 0.0);
                meanings.insert(&backend.service, report.meaning());
            }
            for (name, meaning) in meanings {
                eprintln!("{}: {name} is {meaning}", route.name);
            }
            warnings.extend(instances.warnings(route, parent));
        }

        // A backend may appear in many rules: print each warning once.
        let mut shown = BTreeSet::new();
        for warning in warnings.iter().filter(|warning| shown.insert(&warning.message)) {
            warn(manifest, warning);
        }
    }
    Ok(())
}

/// Refuses a fault of a link that neither the mesh nor `manifests` have.
fn check_link(link: &LinkName, present: &Store, manifests: &[Manifest]) -> Result<(), Finding> {
    let mut known: Vec<_> = MeshLink::all(present).filter_map(|(_, link)| Some(link.ok()?.name)).collect();
    known.extend(manifests.iter().filter_map(Manifest::link).map(|link| link.name.clone()));
    if known.contains(link) {
        return Ok(());
    }

    let hint = nearest(link.as_str(), known.iter().map(LinkName::as_str))
        .map_or_else(|| "`starling links` lists all".to_owned(), |name| format!("did you mean {name}?"));
    Err(Finding::error_at("spec.between", format!("no link is called '{link}'"), hint))
}

/// Refuses unknown hosts and zones, an empty side, and hosts that a fault cannot tell apart.
fn check_sides(links: &Links, members: &[MemberReport]) -> Result<(), (Exit, Finding)> {
    let refuse = |exit, cause: String, hint: String| Err((exit, Finding::error_at("spec.between", cause, hint)));
    let members: Vec<_> = members.iter().filter(|member| member.state != MemberState::Left).collect();
    for side in &links.sides {
        let (what, names, known): (_, _, Vec<&str>) = match side {
            Side::Zone(zone) => {
                ("is in the zone", std::slice::from_ref(zone), members.iter().map(|member| &*member.zone).collect())
            }
            Side::Link(_) => continue,
            Side::Nodes(names) => ("is called", &names[..], members.iter().map(|member| &*member.name).collect()),
        };
        if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
            let hint = nearest(name, known)
                .map_or_else(|| "`starling members` lists all".to_owned(), |meant| format!("did you mean {meant}?"));
            return refuse(Exit::NotFound, format!("no host {what} '{name}'"), hint);
        }
    }

    let side_of = |member: &MemberReport| links.side_of((&member.name, &member.zone));

    // The sides are numbered 0 and 1.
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

fn missing_faults(route: &Route, table: &RouteTable, manifests: &[Manifest]) -> Vec<Finding> {
    let namespace = &route.name.namespace;
    let is_known = |name: &String| {
        let mut new = manifests.iter().filter_map(Manifest::fault);
        table.fault(namespace, name).is_some()
            || new.any(|fault| (&fault.name.namespace, &fault.name.name) == (namespace, name))
    };

    let filters =
        route.rules.iter().enumerate().flat_map(|(index, rule)| rule.all_filters().map(move |filter| (index, filter)));
    let missing = filters.filter_map(|(index, filter)| match filter {
        Filter::Fault(name) if !is_known(name) => {
            let cause = format!("no Fault {namespace}/{name} is in effect, so the filter does nothing");
            Some(Finding::warning_at(format!("spec.rules[{index}]"), cause, ""))
        }
        _ => None,
    });
    missing.collect()
}

/// The decision of the routes on one request, for `starling why`.
#[derive(Debug, Default, Serialize)]
pub(super) struct RouteReport {
    /// Kind, namespace and name; `None` if no rule matches.
    pub(super) route: Option<String>,
    /// The number of the rule, counted from 1.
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
        links: &[MeshLink],
    ) -> Option<Self> {
        let instances = Instances::load(&global.client(), routes.routes().iter().map(|route| &**route)).await?;
        let (route, index) = match instances.offered.select(routes, service, port, request) {
            Selection::Service => return None,
            Selection::NoMatch => return Some(Self::default()),
            Selection::Rule(route, index) => (route, index),
        };

        let rule = &route.rules[index];
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let rewritten = rule.all_filters().find_map(|filter| {
            if let Filter::Rewrite(rewrite) = filter { rewrite.target(request.target) } else { None }
        });

        let mut backends = instances
            .shares_without(service, port, rule, request.caller, |backend| is_transit(links, request.caller, backend));
        backends.retain(|backend| !backend.is_other_versions || backend.instances > 0);

        let largest = backends.iter().max_by(|a, b| a.share.total_cmp(&b.share));
        Some(Self {
            route: Some(route.name.to_string()),
            rule: index + 1,
            matches: rule.conditions(),
            filters: rule.filters.iter().map(ToString::to_string).collect(),
            target: text(rewritten.as_deref().unwrap_or(request.target)),
            redirect: rule.redirect().map(|redirect| text(&redirect.location(request))),
            sticky_by: route.split_by.as_ref().map(ToString::to_string),
            affinity: route.affinity.clone(),
            settings: match largest {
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
///
/// `services` has the called service, and then the service of the backend with the largest share.
async fn settings(
    global: &Global,
    services: [&ServiceName; 2],
    rule: &RouteSettings,
    headers: &HeaderList,
) -> Vec<SettingReport> {
    let [parent, backend] = services
        .map(|service| async move { global.client().why(service).await.map_or_default(|report| report.settings) });
    let parent = parent.await;
    let mut settings = backend.await;

    let format_timeout = |timeout| {
        if timeout == RouteSettings::NO_TIMEOUT { "off".to_owned() } else { duration::format_compound(timeout) }
    };
    let header = |name: &str| Some(str::from_utf8(headers.get(name)?).ok()?.to_owned());

    // The settings to show, each with its value from a header and its value from the rule.
    let sources = [
        ("timeout", header("starling-timeout").or_else(|| header("grpc-timeout")), rule.timeout.map(format_timeout)),
        ("try_timeout", None, rule.try_timeout.map(format_timeout)),
        ("retries", header("starling-retries"), rule.retries.map(|retries| retries.to_string())),
        ("retry_on", None, rule.retry_on.as_ref().map(status_codes)),
        ("repeatable", None, None),
    ];

    settings.retain_mut(|setting| {
        let Some((_, of_header, of_rule)) = sources.iter().find(|(name, ..)| *name == setting.setting) else {
            return false;
        };

        let local =
            parent.iter().chain([&*setting]).find(|other| other.setting == setting.setting && other.from == "route");
        // In the order of precedence.
        let candidates = [
            ("header", of_header.clone()),
            ("route", local.map(|local| local.value.clone())),
            ("rule", of_rule.clone()),
        ];
        if let Some((from, value)) = candidates.into_iter().find_map(|(from, value)| Some((from, value?))) {
            from.clone_into(&mut setting.from);
            setting.value = value;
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
        column("ROUTE", |row| row.route.clone()),
        column("RULE", |row| row.rule.to_string()),
        column("MATCHES", |row| row.matches.clone()),
        column("DESTINATION", |row| row.destination.clone()),
    ],
    name: |row| row.route.clone(),
    empty: "no routes",
};

pub(super) async fn rules(global: &Global, service: &ServiceName, routes: Option<&ServiceRoutes>) -> Vec<RuleReport> {
    let Some(routes) = routes else { return Vec::new() };
    let instances = Instances::load(&global.client(), routes.routes().iter().map(|route| &**route)).await;

    let report = |(route, index, rule): (&Route, usize, &Rule)| {
        let caller = ServiceName::try_new(&route.name.namespace, "any").unwrap_or_else(|_| service.clone());
        RuleReport {
            route: route.name.to_string(),
            rule: index + 1,
            matches: rule.conditions(),
            destination: destination(instances.as_ref(), service, parent_port(route, service), rule, &caller),
        }
    };
    routes.rules().map(report).collect()
}

/// A call of the last hour that other routes would send elsewhere.
pub(super) struct Rerouted {
    /// The recorded call, with `dst` set to the service that was called, not the backend.
    pub(super) call: CallReport,
    pub(super) before: String,
    pub(super) after: String,
    pub(super) reason: String,
}

/// Compares two route tables on recorded calls. These calls have no headers and no query, and were recorded at the backend.
///
/// `authorizers` has the state before the change, and then the state after it.
pub(super) fn rerouted(
    authorizers: [&Authorizer; 2],
    instances: Option<&Instances>,
    calls: &[CallReport],
) -> Vec<Rerouted> {
    let [before, after] = authorizers.map(Authorizer::routes);
    let offered = authorizers[0].offered();

    let mut parents: BTreeMap<&ServiceName, BTreeSet<&ServiceName>> = BTreeMap::new();
    for (parent, routes) in before.services() {
        for backend in routes.rules().flat_map(|(_, _, rule)| &rule.backends) {
            parents.entry(&backend.service).or_default().insert(parent);
        }
    }

    let mut found = BTreeMap::new();
    for call in calls.iter().filter(|call| !call.pinned) {
        let Some(method) = &call.method else { continue };
        let is_grpc = offered.protocol(&call.dst, call.port.unwrap_or(0)) == Some(Protocol::Grpc);
        let caller = call.src.as_ref();
        let target = call.path.as_bytes();
        let request = Request { caller, method, target, authority: None, headers: HeaderList::EMPTY, is_grpc };

        // The record names only the backend, so try each service that routes to that backend, and the backend itself.
        for service in parents.get(&call.dst).into_iter().flatten().copied().chain([&call.dst]) {
            let port = authorizers[0].port(service, call.port.unwrap_or(0));
            let [old, new] = [before, after].map(|table| {
                table
                    .service(service)
                    .map_or(Selection::Service, |routes| offered.select(routes, service, port, &request))
            });
            let was_routed_to_dst = match old {
                Selection::Rule(route, index) => {
                    route.rules[index].backends.iter().any(|backend| backend.service == call.dst)
                }
                Selection::Service | Selection::NoMatch => false,
            };

            let [(before, _), (after, reason)] = [old, new].map(|selection| match selection {
                Selection::Service => ("any instance".to_owned(), "no route applies".to_owned()),
                Selection::NoMatch => ("404 no-route".to_owned(), "no rule matches".to_owned()),
                Selection::Rule(route, index) => (
                    destination(instances, service, port, &route.rules[index], caller.unwrap_or(service)),
                    format!("{} rule {}", route.name, index + 1),
                ),
            });
            if before != after && (was_routed_to_dst || *service == call.dst) {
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
