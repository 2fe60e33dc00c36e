//! Linkerd's `Server` with the authorizations and routes that refer to it. A server with routes refuses requests that match
//! none of them.

use serde_json::Value;

use super::manifest::{
    Accounts, Gap, Operation, PolicySpec, Resource, Rule, Source, alternatives, fields, list, only, selected_services,
    text, text_or,
};
use crate::authorize::{Action, Mode};
use crate::path::PathPattern;

const GROUP: &str = "policy.linkerd.io";
const VERSIONS: [&str; 4] = ["v1alpha1", "v1beta1", "v1beta2", "v1beta3"];
const KINDS: [&str; 5] =
    ["Server", "AuthorizationPolicy", "ServerAuthorization", "MeshTLSAuthentication", "NetworkAuthentication"];

/// Whether [`convert`] considers this resource.
pub(super) fn is_known(resource: &Resource<'_>) -> bool {
    let Resource { group, version, kind, .. } = resource;
    is_route(resource) || (*group == GROUP && VERSIONS.contains(version) && KINDS.contains(kind))
}

/// The result of converting a server, or an authorization without a server.
pub(super) struct Outcome<'v> {
    pub(super) original: Resource<'v>,
    pub(super) converted: Result<PolicySpec, Gap>,
    pub(super) gaps: Vec<Gap>,
}

/// Converts each server to one document.
pub(super) fn convert<'v>(resources: &[Resource<'v>]) -> Vec<Outcome<'v>> {
    let known: Vec<_> = resources.iter().copied().filter(is_known).collect();
    let mut used = vec![false; known.len()];
    let mut outcomes = Vec::new();
    for server in known.iter().filter(|resource| resource.kind == "Server") {
        let mut gaps = Vec::new();
        let converted = policy(server, &known, &mut used, &mut gaps);
        outcomes.push(Outcome { original: *server, converted, gaps });
    }

    let unused = known.iter().zip(used).filter(|(resource, is_used)| !is_used && is_authorization(resource));
    outcomes.extend(unused.map(|(authorization, _)| {
        let gap = Gap::new("spec", "it names no Server or route of the input");
        Outcome { original: *authorization, converted: Err(gap), gaps: Vec::new() }
    }));
    outcomes
}

fn is_authorization(resource: &Resource<'_>) -> bool {
    matches!(resource.kind, "AuthorizationPolicy" | "ServerAuthorization")
}

fn policy(
    server: &Resource<'_>,
    known: &[Resource<'_>],
    used: &mut [bool],
    gaps: &mut Vec<Gap>,
) -> Result<PolicySpec, Gap> {
    // Errors of the server itself are returned only after the loop, so that its authorizations are still marked as used
    // and reported with it.
    let services = services(server);
    let routes = Routes::new(server, known);
    let mut rules = Vec::new();
    for (authorization, is_used) in known.iter().zip(used).filter(|(resource, _)| is_authorization(resource)) {
        let Some(requests) = target(authorization, server, &routes, gaps) else { continue };
        *is_used = true;
        let rule = requests.and_then(|to| Ok(Rule { from: callers(authorization, known, gaps)?, to }));
        match rule {
            Ok(rule) => rules.push(rule),
            Err(gap) => gaps.push(Gap::new(format!("{authorization}: {}", gap.field), gap.reason)),
        }
    }

    only(server.spec, &["podSelector", "port", "proxyProtocol", "accessPolicy"], "spec")?;
    let services = services?;
    check_ports(server, &services, known)?;

    let mut mode = Mode::Enforce;
    let any = || Source { service: "*/*".to_owned() };
    match server.spec["accessPolicy"].as_str() {
        None | Some("deny") => {}
        Some("audit") => mode = Mode::Audit,
        Some("all-unauthenticated") => rules.push(Rule { to: routes.all(gaps)?, ..Rule::default() }),
        Some("all-authenticated" | "cluster-authenticated") => {
            rules.push(Rule { from: vec![any()], to: routes.all(gaps)? });
        }
        Some(other) => gaps.push(Gap::new("spec.accessPolicy", format!("'{other}' has no counterpart"))),
    }
    Ok(PolicySpec { services, action: Action::Allow, mode, rules })
}

fn services(server: &Resource<'_>) -> Result<Vec<String>, Gap> {
    let selector = &server.spec["podSelector"];
    if selector.is_null() {
        return Err(Gap::new("spec.podSelector", "only a Server of pods has a counterpart"));
    }
    selected_services(server.namespace, selector, "spec.podSelector")
}

/// Fails if another `Server` may select the same pods. The converted document covers a whole service, and cannot tell two
/// servers' ports apart.
fn check_ports(server: &Resource<'_>, selected: &[String], known: &[Resource<'_>]) -> Result<(), Gap> {
    let is_all = |services: &[String]| services.iter().any(|service| service == "*");
    let may_overlap = |other: &&Resource<'_>| {
        let others = services(other).unwrap_or_else(|_| vec!["*".to_owned()]);
        is_all(selected) || is_all(&others) || others.iter().any(|service| selected.contains(service))
    };
    let others = known.iter().filter(|resource| resource.kind == "Server" && resource.namespace == server.namespace);
    match others.filter(|resource| resource.name != server.name).find(may_overlap) {
        Some(other) => Err(Gap::new(
            "spec.port",
            format!("{other} is for another port of the same pods: leave out the one that is no service of the mesh"),
        )),
        None => Ok(()),
    }
}

/// The requests to `server` that an authorization is for; `None` if it is for another one.
fn target(
    authorization: &Resource<'_>,
    server: &Resource<'_>,
    routes: &Routes<'_>,
    gaps: &mut Vec<Gap>,
) -> Option<Result<Vec<Operation>, Gap>> {
    if authorization.namespace != server.namespace {
        return None;
    }
    if authorization.kind == "ServerAuthorization" {
        return (authorization.spec["server"]["name"] == server.name).then(|| routes.all(gaps));
    }

    let target = &authorization.spec["targetRef"];
    let group = target["group"].as_str().unwrap_or("");
    let name = target["name"].as_str()?;
    match target["kind"].as_str()? {
        "Server" if name == server.name => Some(routes.all(gaps)),
        "Namespace" if name == server.namespace => Some(routes.all(gaps)),
        "HTTPRoute" | "GRPCRoute" if routes.contain(group, name) => Some(routes.of(group, name, gaps)),
        _ => None,
    }
}

/// Callers that an authorization allows; any if the list is empty.
fn callers(authorization: &Resource<'_>, known: &[Resource<'_>], gaps: &mut Vec<Gap>) -> Result<Vec<Source>, Gap> {
    let own = authorization.namespace;
    let spec = authorization.spec;
    if authorization.kind == "ServerAuthorization" {
        only(spec, &["server", "client"], "spec")?;
        let place = "spec.client";
        only(&spec["client"], &["meshTLS"], place)?;
        return identities(own, own, &spec["client"]["meshTLS"], place, gaps);
    }

    only(spec, &["targetRef", "requiredAuthenticationRefs"], "spec")?;
    let place = "spec.requiredAuthenticationRefs";
    let mut callers = None;
    let refs = list(&spec["requiredAuthenticationRefs"], place)?;
    for required in refs {
        let kind = text(&required["kind"], place)?;
        if kind == "NetworkAuthentication" && is_everywhere(find(known, required, own, place)?) {
            continue;
        }
        let found = match kind {
            "ServiceAccount" => vec![account(own, own, required, place)?],
            "MeshTLSAuthentication" => {
                let authentication = find(known, required, own, place)?;
                let place = format!("{authentication}: spec");
                identities(own, authentication.namespace, authentication.spec, &place, gaps)?
            }
            "NetworkAuthentication" => return Err(Gap::new(place, "an IP address is no identity of a caller")),
            other => return Err(Gap::new(place, format!("{other} has no counterpart"))),
        };
        if callers.replace(found).is_some() {
            return Err(Gap::new(place, "several required identities have no counterpart"));
        }
    }

    if refs.is_empty() { Err(Gap::new(place, "it names no caller")) } else { Ok(callers.unwrap_or_default()) }
}

fn find<'r, 'v>(known: &'r [Resource<'v>], required: &Value, own: &str, place: &str) -> Result<&'r Resource<'v>, Gap> {
    let namespace = text_or(&required["namespace"], own, place)?;
    let is_required = |resource: &&Resource<'_>| {
        required["kind"] == resource.kind && required["name"] == resource.name && resource.namespace == namespace
    };
    let missing =
        || Gap::new(place, format!("{} {namespace}/{} is not in the input", required["kind"], required["name"]));
    known.iter().find(is_required).ok_or_else(missing)
}

/// Does a `NetworkAuthentication` contain all addresses?
fn is_everywhere(authentication: &Resource<'_>) -> bool {
    let networks = authentication.spec["networks"].as_array();
    let has = |cidr: &str| {
        networks.into_iter().flatten().any(|network| network["cidr"] == cidr && network["except"].is_null())
    };
    has("0.0.0.0/0") && has("::/0")
}

/// Callers of a `MeshTLSAuthentication` in namespace `home`, or of the same part of a `ServerAuthorization`. `own`: the
/// namespace of the converted document.
fn identities(own: &str, home: &str, spec: &Value, place: &str, gaps: &mut Vec<Gap>) -> Result<Vec<Source>, Gap> {
    only(spec, &["identities", "identityRefs", "serviceAccounts"], place)?;
    let mut callers = Vec::new();
    for field in ["identities", "identityRefs", "serviceAccounts"] {
        let found = alternatives(&spec[field], &format!("{place}.{field}"), gaps, |entry, place, _| {
            if field != "identities" {
                return account(own, home, entry, place);
            }
            let accounts = text(entry, place).map(Accounts::of_identity)?;
            accounts.and_then(|accounts| accounts.condition(own)).map_err(|reason| Gap::new(place, reason))
        });
        match found {
            Ok(found) => callers.extend(found),
            Err(gap) => gaps.push(gap),
        }
    }
    if callers.is_empty() { Err(Gap::new(place, "it matches no caller")) } else { Ok(callers) }
}

/// A reference to a service account, or to a namespace, which stands for all its accounts.
fn account(own: &str, home: &str, reference: &Value, place: &str) -> Result<Source, Gap> {
    let name = text(&reference["name"], place)?;
    let accounts = match reference["kind"].as_str() {
        Some("Namespace") => Accounts::of_namespace(name),
        None | Some("ServiceAccount") => Accounts::exact(text_or(&reference["namespace"], home, place)?, name),
        Some(other) => Err(format!("{other} has no counterpart")),
    };
    accounts.and_then(|accounts| accounts.condition(own)).map_err(|reason| Gap::new(place, reason))
}

/// The routes of a server.
#[derive(Debug)]
struct Routes<'v> {
    matches: Vec<RouteMatch<'v>>,
}

/// Requests of a route.
#[derive(Debug)]
struct RouteMatch<'v> {
    route: Resource<'v>,
    path: RoutePath<'v>,
    method: Option<&'v str>,
    /// Why a rule cannot describe these requests.
    gap: Option<Gap>,
}

/// The path of a route. A prefix is stored without its last slash, and ends at a slash or the end of the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RoutePath<'v> {
    Exact(&'v str),
    Prefix(&'v str),
    Unknown,
}

impl<'v> Routes<'v> {
    /// The routes of `server`.
    fn new(server: &Resource<'v>, resources: &[Resource<'v>]) -> Self {
        let attached = resources.iter().filter(|route| is_attached(route, server));
        Self { matches: attached.flat_map(matches_of).collect() }
    }

    /// Whether the server has this route.
    fn contain(&self, group: &str, name: &str) -> bool {
        self.matches.iter().any(|route_match| route_match.route.group == group && route_match.route.name == name)
    }

    /// All requests that the server accepts; any if the list is empty.
    fn all(&self, gaps: &mut Vec<Gap>) -> Result<Vec<Operation>, Gap> {
        if self.matches.is_empty() {
            return Ok(Vec::new());
        }
        Self::conditions(&self.matches.iter().collect::<Vec<_>>(), gaps)
    }

    /// Requests of one route.
    fn of(&self, group: &str, name: &str, gaps: &mut Vec<Gap>) -> Result<Vec<Operation>, Gap> {
        let is_of_route =
            |route_match: &&RouteMatch<'_>| route_match.route.group == group && route_match.route.name == name;
        let (own, others): (Vec<_>, Vec<_>) = self.matches.iter().partition(is_of_route);
        let mut conditions = Vec::new();
        let mut taken = Vec::new();
        for route_match in own {
            match others.iter().find(|other| other.may_take_from(route_match)) {
                Some(other) => {
                    let reason = format!("{} may match the same requests and has other rules", other.route);
                    taken.push(Gap::new(format!("{}: spec.rules", route_match.route), reason));
                }
                None => conditions.push(route_match),
            }
        }

        match taken.pop() {
            Some(gap) if conditions.is_empty() => return Err(gap),
            last => gaps.extend(taken.into_iter().chain(last)),
        }
        Self::conditions(&conditions, gaps)
    }

    fn conditions(matches: &[&RouteMatch<'_>], gaps: &mut Vec<Gap>) -> Result<Vec<Operation>, Gap> {
        gaps.extend(matches.iter().filter_map(|route_match| route_match.gap.clone()));
        let known = matches.iter().filter(|route_match| route_match.gap.is_none());
        let conditions: Vec<_> = known.map(|route_match| route_match.condition()).collect();
        if conditions.is_empty() { Err(Gap::new("spec", "no request is left")) } else { Ok(conditions) }
    }
}

pub(super) fn is_route(resource: &Resource<'_>) -> bool {
    matches!(resource.group, "policy.linkerd.io" | "gateway.networking.k8s.io")
        && matches!(resource.kind, "HTTPRoute" | "GRPCRoute")
}

/// Names of the servers that a route belongs to. Other routes are no part of a policy.
pub(super) fn servers<'v>(route: &Resource<'v>) -> impl Iterator<Item = &'v Value> + use<'v> {
    let parents = route.spec["parentRefs"].as_array().into_iter().flatten();
    parents.filter(|parent| parent["kind"] == "Server").map(|parent| &parent["name"])
}

fn is_attached(route: &Resource<'_>, server: &Resource<'_>) -> bool {
    is_route(route) && route.namespace == server.namespace && servers(route).any(|name| name == server.name)
}

fn matches_of<'v>(route: &Resource<'v>) -> Vec<RouteMatch<'v>> {
    let unknown = |gap: Gap| RouteMatch {
        route: *route,
        path: RoutePath::Unknown,
        method: None,
        gap: Some(Gap::new(format!("{route}: {}", gap.field), gap.reason)),
    };
    let rules = match list(&route.spec["rules"], "spec.rules") {
        Ok(rules) if !rules.is_empty() && route.kind == "HTTPRoute" => rules,
        Ok(_) => return vec![unknown(Gap::new("spec.rules", "only an HTTPRoute with rules has a counterpart"))],
        Err(gap) => return vec![unknown(gap)],
    };

    let has_hosts = !route.spec["hostnames"].is_null();
    let mut found = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        let place = format!("spec.rules[{index}]");
        let matches = match list(&rule["matches"], &place) {
            Ok([]) => &[Value::Null],
            Ok(matches) => matches,
            Err(gap) => {
                found.push(unknown(gap));
                continue;
            }
        };
        for written in matches {
            let mut read = RouteMatch::read(*route, written, &place).unwrap_or_else(unknown);
            if has_hosts || rule["filters"].as_array().is_some_and(|filters| !filters.is_empty()) {
                let reason = "hostnames and filters of a route have no counterpart";
                read.gap.get_or_insert_with(|| Gap::new(format!("{route}: {place}"), reason));
            }
            found.push(read);
        }
    }
    found
}

impl<'v> RouteMatch<'v> {
    fn read(route: Resource<'v>, written: &'v Value, place: &str) -> Result<Self, Gap> {
        let mut read = Self { route, path: RoutePath::Prefix(""), method: None, gap: None };
        if written.is_null() {
            return Ok(read);
        }

        for (field, value) in fields(written, place)? {
            match field {
                "method" => read.method = Some(text(value, place)?),
                "path" => {
                    let path = text_or(&value["value"], "/", place)?;
                    let is_literal = path.starts_with('/') && !path.contains('*');
                    if !is_literal || path.parse::<PathPattern>().is_err() {
                        return Err(Gap::new(place, format!("'{path}': this path has no counterpart")));
                    }
                    read.path = match text_or(&value["type"], "PathPrefix", place)? {
                        "Exact" => RoutePath::Exact(path),
                        "PathPrefix" => RoutePath::Prefix(path.strip_suffix('/').unwrap_or(path)),
                        _ => {
                            return Err(Gap::new(place, "only the path types Exact and PathPrefix have a counterpart"));
                        }
                    };
                }
                _ => {
                    let reason = format!("conditions on {field} have no counterpart");
                    read.gap = Some(Gap::new(format!("{route}: {place}"), reason));
                }
            }
        }
        Ok(read)
    }

    fn condition(&self) -> Operation {
        let paths = match self.path {
            RoutePath::Exact(path) => vec![path.to_owned()],
            RoutePath::Prefix("") | RoutePath::Unknown => vec!["/*".to_owned()],
            RoutePath::Prefix(path) => vec![path.to_owned(), format!("{path}/*")],
        };
        Operation { methods: self.method.map(str::to_owned).into_iter().collect(), paths }
    }

    /// May a request that matches both belong to this route instead of that of `other`? The most specific path wins, then
    /// a method (Gateway API, `HTTPRouteRule`).
    fn may_take_from(&self, other: &Self) -> bool {
        let is_other_method = self.method.zip(other.method).is_some_and(|(own, other)| own != other);
        if is_other_method || !self.path.overlaps(other.path) {
            return false;
        }
        let is_less_specific = self.path == other.path && self.gap.is_none() && self.method < other.method;
        !self.path.is_less_specific(other.path) && !is_less_specific
    }
}

impl RoutePath<'_> {
    fn overlaps(self, other: Self) -> bool {
        let contains = |prefix: &str, path: &str| {
            path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        match (self, other) {
            (Self::Unknown, _) | (_, Self::Unknown) => true,
            (Self::Exact(own), Self::Exact(other)) => own == other,
            (Self::Prefix(prefix), Self::Exact(path)) | (Self::Exact(path), Self::Prefix(prefix)) => {
                contains(prefix, path)
            }
            (Self::Prefix(own), Self::Prefix(other)) => contains(own, other) || contains(other, own),
        }
    }

    fn is_less_specific(self, other: Self) -> bool {
        match (self, other) {
            (Self::Prefix(_), Self::Exact(_)) => true,
            (Self::Prefix(own), Self::Prefix(other)) => own.len() < other.len(),
            _ => false,
        }
    }
}
