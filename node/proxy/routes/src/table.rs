//! All routes and faults of a mesh, by called service.
//!
//! A route's *parent* is the called service. An *affinity* is the name of a release, and the `baggage` key that carries
//! the release's version along a call chain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use starling_documents::{Document, DocumentName, Hash, Store};
use starling_proto::{Finding, IndexMap, MAX_VERSION_LENGTH, ServiceName};

use crate::baggage;
use crate::fault::{FAULT_KIND, Fault};
use crate::filter::Filter;
use crate::matching::{MatchIndex, Request};
use crate::rights::Rights;
use crate::route::{GRPC_ROUTE, HTTP_ROUTE, Route};
use crate::rule::Rule;

/// An immutable snapshot, replaced as a whole when the documents change.
#[derive(Debug, Default)]
pub struct RouteTable {
    routes: BTreeMap<DocumentName, Arc<Route>>,
    faults: BTreeMap<DocumentName, Arc<Fault>>,
    /// Faults whose time is over. They keep their hits.
    ended: BTreeSet<DocumentName>,
    /// Documents that this version cannot read have no effect.
    unreadable: BTreeMap<DocumentName, Finding>,
    /// The documents that were read, and the `Mesh` document with the rights of their signers.
    hashes: BTreeMap<DocumentName, Hash>,
    mesh: Option<Hash>,
    /// Sorted by name.
    services: IndexMap<ServiceName, ServiceRoutes>,
    /// The names of the affinities, each with the rights of the signers of its routes.
    affinities: BTreeMap<Vec<u8>, Vec<Rights>>,
}

impl RouteTable {
    /// Whether a route sends copies of requests to this service, or to a version of it.
    pub fn is_mirror(&self, service: &ServiceName) -> bool {
        self.routes().any(|route| {
            let is_parent = route.parents.iter().any(|parent| parent.service == *service);
            route.rules.iter().flat_map(Rule::all_filters).any(|filter| {
                let Filter::Mirror(mirror) = filter else { return false };
                mirror.backend.service == *service || (is_parent && mirror.backend.version_label(service).is_some())
            })
        })
    }

    /// The table of the documents in effect. Unchanged documents are not read again. `is_running`: whether the time of a
    /// [fault](Fault::period) is not over.
    #[must_use]
    pub fn updated(&self, store: &Store, is_running: impl Fn(Hash) -> bool) -> Self {
        let mut table = Self { mesh: store.mesh().map(|mesh| mesh.document.hash()), ..Self::default() };
        let documents = [HTTP_ROUTE, GRPC_ROUTE, FAULT_KIND].into_iter().flat_map(|kind| store.effective_of(kind));
        for document in documents.map(|found| found.document).filter(|document| document.body().is_some()) {
            let name = document.name();
            let is_same = self.hashes.get(name) == Some(&document.hash());
            table.hashes.insert(name.clone(), document.hash());

            let read = if name.kind == FAULT_KIND {
                if Fault::period(document).is_some_and(|period| !is_running(period.id)) {
                    table.ended.insert(name.clone());
                }

                let fault = match self.faults.get(name) {
                    Some(known) if is_same => Ok(Arc::clone(known)),
                    _ => body(document).and_then(|body| Fault::read(name, &body)).map(Arc::new),
                };
                fault.map(|fault| {
                    table.faults.insert(name.clone(), fault);
                })
            } else {
                let route = match self.routes.get(name) {
                    // The `Mesh` document has the rights of the signer, so a change of it may change the route.
                    Some(known) if is_same && table.mesh == self.mesh => Ok(Arc::clone(known)),
                    previous => body(document).and_then(|body| {
                        let rights = Rights::of(store, document.signer());
                        Route::read(name, &body, rights, previous.map(Arc::as_ref)).map(Arc::new)
                    }),
                };
                route.map(|route| {
                    table.routes.insert(name.clone(), route);
                })
            };

            if let Some(problem) = read.err().into_iter().flatten().next() {
                table.unreadable.insert(name.clone(), problem);
            }
        }
        table.indexed()
    }

    /// The same table with more routes, which replace those of the same name.
    #[must_use]
    pub fn with(&self, added: impl IntoIterator<Item = Arc<Route>>) -> Self {
        let mut routes = self.routes.clone();
        routes.extend(added.into_iter().map(|route| (route.name.clone(), route)));
        Self { routes, faults: self.faults.clone(), ended: self.ended.clone(), ..Self::default() }.indexed()
    }

    fn indexed(mut self) -> Self {
        let mut oldest_first: Vec<&Arc<Route>> = self.routes.values().collect();
        oldest_first.sort_by_key(|route| route.created);
        for route in oldest_first {
            if let Some(signers) =
                route.affinity.clone().map(|name| self.affinities.entry(name.into_bytes()).or_default())
                && !signers.contains(&route.rights)
            {
                signers.push(route.rights.clone());
            }
            for parent in &route.parents {
                let service = self.services.entry(parent.service.clone()).or_default();
                service.add(route, parent.service.namespace(), parent.port);
            }
        }

        for fault in self.faults.values().filter(|fault| !self.ended.contains(&fault.name)) {
            for service in &fault.services {
                self.services.entry(service.clone()).or_default().faults.push(Arc::clone(fault));
            }
        }
        self.services.sort_unstable_keys();
        self
    }

    /// The routes and faults of a called service.
    #[inline]
    #[must_use]
    pub fn service(&self, service: &ServiceName) -> Option<&ServiceRoutes> {
        self.services.get(service)
    }

    /// The running faults that name a called service.
    #[inline]
    #[must_use]
    pub fn faults_of(&self, service: &ServiceName) -> &[Arc<Fault>] {
        if self.faults.is_empty() { &[] } else { self.service(service).map_or(&[], ServiceRoutes::faults) }
    }

    /// The services that have routes or faults.
    pub fn services(&self) -> impl Iterator<Item = (&ServiceName, &ServiceRoutes)> {
        self.services.iter()
    }

    /// The services that have routes in their own namespace. They can be called although no node offers them.
    pub fn names(&self) -> impl Iterator<Item = &ServiceName> {
        self.services.iter().filter(|(_, routes)| routes.has_own_routes()).map(|(name, _)| name)
    }

    /// All routes.
    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.values()
    }

    /// All faults, each with whether its time is not over.
    pub fn faults(&self) -> impl Iterator<Item = (&Arc<Fault>, bool)> {
        self.faults.values().map(|fault| (fault, !self.ended.contains(&fault.name)))
    }

    /// The faults that end by themselves, and have not yet.
    pub fn running_faults(&self) -> impl Iterator<Item = &Arc<Fault>> {
        self.faults().filter(|(fault, is_running)| *is_running && fault.duration.is_some()).map(|(fault, _)| fault)
    }

    /// The fault with this name, unless its time is over.
    #[must_use]
    pub fn fault(&self, namespace: &str, name: &str) -> Option<&Arc<Fault>> {
        let name = DocumentName { kind: FAULT_KIND.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() };
        let fault = self.faults.get(&name)?;
        if self.ended.contains(&name) { None } else { Some(fault) }
    }

    /// The documents that this version cannot read, each with its first error.
    pub fn unreadable(&self) -> impl Iterator<Item = (&DocumentName, &Finding)> {
        self.unreadable.iter()
    }

    /// Does any route have an affinity?
    #[must_use]
    pub fn has_affinities(&self) -> bool {
        !self.affinities.is_empty()
    }

    /// Is this key of `baggage` an affinity for requests to a service? Routes of an editor count only in its namespaces.
    #[must_use]
    pub fn is_affinity(&self, key: &[u8], service: &ServiceName) -> bool {
        self.affinities.get(key).is_some_and(|signers| signers.iter().any(|rights| rights.covers(service.namespace())))
    }

    /// The members of these `baggage` fields that carry a version, each key once; empty if there are none.
    pub fn versions_in<'f>(&self, fields: impl Iterator<Item = &'f [u8]>, service: &ServiceName) -> Vec<u8> {
        let mut versions = BTreeMap::new();
        for (key, value) in fields.flat_map(baggage::members).map(baggage::key_and_value) {
            if self.is_affinity(key, service) && value.len() <= MAX_VERSION_LENGTH {
                versions.entry(key).or_insert_with(|| [key, b"=", value].concat());
            }
        }
        versions.into_values().collect::<Vec<_>>().join(&b',')
    }
}

fn body<T: DeserializeOwned>(document: &Document) -> Result<T, Vec<Finding>> {
    let body = serde_json::from_slice(document.body().unwrap_or_default());
    body.map_err(|error| vec![Finding::error_at("body", error.to_string(), "")])
}

/// The routes and faults of one called service.
#[derive(Debug, Default)]
pub struct ServiceRoutes {
    /// Routes in the namespace of the service, for all callers.
    own: RouteGroup,
    /// Routes of other namespaces, each for the callers in it.
    consumers: BTreeMap<String, RouteGroup>,
    /// Oldest first.
    routes: Vec<Arc<Route>>,
    faults: Vec<Arc<Fault>>,
}

/// The ports of a service that only routes define.
#[derive(Debug)]
pub struct RoutedPorts {
    named: Vec<u16>,
    default: u16,
}

impl RoutedPorts {
    /// The port that a call reaches; 0 if that is ambiguous.
    pub fn resolve(&self, called: u16) -> u16 {
        if self.named.contains(&called) { called } else { self.default }
    }
}

/// Routes of one namespace.
#[derive(Debug, Default)]
struct RouteGroup {
    http: Rules,
    grpc: Rules,
}

impl RouteGroup {
    /// The rules for a request: those of gRPC routes take precedence for a gRPC call.
    #[inline]
    fn rules(&self, request: &Request<'_>, has_port: impl Fn(Option<u16>) -> bool) -> Option<&Rules> {
        let applies = |rules: &Rules| rules.ports.iter().any(|port| has_port(*port));
        if request.is_grpc && applies(&self.grpc) {
            Some(&self.grpc)
        } else {
            applies(&self.http).then_some(&self.http)
        }
    }
}

/// Rules of the routes of one kind.
#[derive(Debug, Default)]
struct Rules {
    /// The ports of the parents; `None`: any.
    ports: Vec<Option<u16>>,
    index: MatchIndex<IndexedRule>,
}

#[derive(Debug)]
struct IndexedRule {
    route: Arc<Route>,
    rule: usize,
    port: Option<u16>,
}

/// The decision of the routes of a service on a request.
#[derive(Debug, Clone, Copy)]
pub enum Selection<'t> {
    /// No route applies: any instance of the service gets it.
    Service,
    /// The rule with this index applies.
    Rule(&'t Route, usize),
    /// Routes apply, but no rule matches.
    NoMatch,
}

impl ServiceRoutes {
    fn add(&mut self, route: &Arc<Route>, namespace: &str, port: Option<u16>) {
        let group = if route.name.namespace == namespace {
            &mut self.own
        } else {
            self.consumers.entry(route.name.namespace.clone()).or_default()
        };
        let rules = if route.name.kind == GRPC_ROUTE { &mut group.grpc } else { &mut group.http };
        if !rules.ports.contains(&port) {
            rules.ports.push(port);
        }
        for (index, rule) in route.rules.iter().enumerate() {
            for matched in &rule.matches {
                rules.index.add(matched, IndexedRule { route: Arc::clone(route), rule: index, port });
            }
        }
        if self.routes.last().is_none_or(|last| !Arc::ptr_eq(last, route)) {
            self.routes.push(Arc::clone(route));
        }
    }

    /// Whether the service has a route in its own namespace.
    #[must_use]
    pub fn has_own_routes(&self) -> bool {
        !self.own.http.ports.is_empty() || !self.own.grpc.ports.is_empty()
    }

    /// The ports on which the service is called if no node offers it: those of its parents, or else those of its backends.
    #[must_use]
    pub fn ports(&self) -> BTreeSet<u16> {
        let named: BTreeSet<u16> = self.parent_ports().collect();
        let backends = self.rules().flat_map(|(_, _, rule)| &rule.backends);
        if named.is_empty() { backends.filter_map(|backend| backend.port).collect() } else { named }
    }

    fn parent_ports(&self) -> impl Iterator<Item = u16> {
        self.own.http.ports.iter().chain(&self.own.grpc.ports).flatten().copied()
    }

    /// The ports that policies and quotas see if no node offers the service.
    #[must_use]
    pub fn routed_ports(&self) -> RoutedPorts {
        let mut ports = self.ports();
        let default = if ports.len() == 1 { ports.pop_first().unwrap_or(0) } else { 0 };
        RoutedPorts { named: self.parent_ports().collect(), default }
    }

    /// The other services that serve requests in the name of `parent`, and share its quota. A route of another namespace
    /// cannot add a service of its own.
    #[must_use]
    pub fn other_backends(&self, parent: &ServiceName) -> BTreeSet<&ServiceName> {
        let mut services = BTreeSet::new();
        for (route, _, rule) in self.rules() {
            let is_own = route.name.namespace == parent.namespace();
            let backends = rule.backends.iter().filter(|backend| backend.is_service).map(|backend| &backend.service);
            services.extend(backends.filter(|service| is_own || service.namespace() == parent.namespace()));
        }

        services.remove(parent);
        services
    }

    /// The service's routes from all namespaces, oldest first.
    #[must_use]
    pub fn routes(&self) -> &[Arc<Route>] {
        &self.routes
    }

    /// The rules of all its routes, each with its index.
    pub fn rules(&self) -> impl Iterator<Item = (&Route, usize, &Rule)> {
        self.routes.iter().flat_map(|route| route.rules.iter().enumerate().map(|(index, rule)| (&**route, index, rule)))
    }

    /// The running faults that name the service.
    #[must_use]
    pub fn faults(&self) -> &[Arc<Fault>] {
        &self.faults
    }

    /// Finds the rule for a request to the default port. `has_port`: whether the default port has this number.
    pub fn select(&self, request: &Request<'_>, has_port: impl Fn(u16) -> bool) -> Selection<'_> {
        self.select_by(request, |port| port.is_none_or(&has_port))
    }

    /// Finds the rule for a request to a further port. Only routes that name the port apply.
    pub fn select_at(&self, request: &Request<'_>, further_port: u16) -> Selection<'_> {
        self.select_by(request, |port| port == Some(further_port))
    }

    /// The split of versions at the default port, as a route with one rule for the ports that have no route of their own.
    /// `has_port`: whether the default port has this number.
    pub fn split_for_other_ports(&self, service: &ServiceName, has_port: impl Fn(u16) -> bool) -> Option<&Route> {
        let is_for_default_port = |route: &&Arc<Route>| {
            let mut parents = route.parents.iter().filter(|parent| parent.service == *service);
            route.name.namespace == service.namespace() && parents.any(|parent| parent.port.is_none_or(&has_port))
        };
        self.routes.iter().filter(is_for_default_port).find_map(|route| route.for_other_ports.as_deref())
    }

    /// Finds the rule for a request to a service that no node offers. A port that no route names stands for any.
    pub fn select_unoffered(&self, request: &Request<'_>, called: u16) -> Selection<'_> {
        let is_named = self.parent_ports().any(|port| port == called);
        self.select(request, |port| !is_named || port == called)
    }

    fn select_by(&self, request: &Request<'_>, has_port: impl Fn(Option<u16>) -> bool) -> Selection<'_> {
        let consumer = if self.consumers.is_empty() { None } else { request.caller };
        let consumer = consumer.and_then(|caller| self.consumers.get(caller.namespace())?.rules(request, &has_port));
        let Some(rules) = consumer.or_else(|| self.own.rules(request, &has_port)) else { return Selection::Service };

        let mut unmatched = Selection::NoMatch;
        let found = rules.index.find(request, |IndexedRule { route, rule, port }| {
            if !has_port(*port) {
                return false;
            }
            // Skip a redirect that the client has already followed. If no other rule matches, the request goes to the
            // service.
            let is_loop = route.rules[*rule].redirect().is_some_and(|redirect| redirect.is_loop(request));
            if is_loop {
                unmatched = Selection::Service;
            }
            !is_loop
        });
        found.map_or(unmatched, |found| Selection::Rule(&found.route, found.rule))
    }
}

#[cfg(test)]
mod tests {
    //! Matching and rewriting of unusual requests. `tests/system/tests/system/route_cases.yaml` has the ordinary ones.

    use serde_json::{Value, json};

    use super::*;
    use crate::Filter;
    use crate::testing::{body, document_name, get, headers, read, service};

    fn table(rules: &Value) -> RouteTable {
        RouteTable::default().with([Arc::new(read(&body(rules, &[("affinity", "release")])).unwrap())])
    }

    fn select<'t>(table: &'t RouteTable, request: &Request<'_>) -> Selection<'t> {
        table.service(&service("orders")).unwrap().select(request, |_| true)
    }

    fn rule(table: &RouteTable, target: &str, fields: &[(&'static str, &str)]) -> Option<usize> {
        match select(table, &get(target, &headers(fields))) {
            Selection::Rule(_, index) => Some(index),
            Selection::NoMatch | Selection::Service => None,
        }
    }

    #[test]
    fn encoded_path_matches_and_ambiguous_path_is_compared_as_received() {
        let table = table(&json!([{ "matches": [{ "path": { "value": "/caf%c3%a9/a" } }] }]));
        for (target, expected) in
            [("/caf%C3%A9/%61?x", Some(0)), ("/café/a/b", Some(0)), ("/x/../café/a", None), ("*", None)]
        {
            assert_eq!(rule(&table, target, &[]), expected, "{target}");
        }
    }

    #[test]
    fn repeated_fields_are_joined_and_baggage_is_matched_by_member() {
        let header =
            |name: &str, value: &str| json!({ "matches": [{ "headers": [{ "name": name, "value": value }] }] });
        let table = table(&json!([
            header("cookie", "a=1; b=2"),
            header("x-a", "1,2"),
            header("baggage", "release=v2"),
            header("host", "x")
        ]));
        assert_eq!(rule(&table, "/", &[("cookie", "a=1"), ("cookie", "b=2")]), Some(0));
        assert_eq!(rule(&table, "/", &[("x-a", "1"), ("x-a", "2")]), Some(1));
        assert_eq!(rule(&table, "/", &[("baggage", "a=1, release=v2;p")]), Some(2));
        assert_eq!(rule(&table, "/", &[("baggage", "release=v22"), ("host", "x")]), None, "the authority counts");
    }

    #[test]
    fn replaced_prefix_leaves_one_slash() {
        for prefix in ["/old", "/old/"] {
            for (replacement, target, expected) in [
                ("/new", "/old/a?b=//", "/new/a?b=//"),
                ("/new/", "/old/a", "/new/a"),
                ("/new", "/old//a", "/new/a"),
                ("/new", "/old", "/new"),
                ("/new", "/old/", "/new/"),
                ("/", "/old?x", "/?x"),
                ("", "/old", "/"),
                ("/", "/old//evil.example", "/evil.example"),
                ("/new", "/%6Fld/%2e%2e/a%20b", "/new/%2e%2e/a%20b"),
            ] {
                let rewrite = json!({ "path": { "type": "ReplacePrefixMatch", "replacePrefixMatch": replacement } });
                let rules = json!([{ "matches": [{ "path": { "value": prefix } }], "filters": [{ "type": "URLRewrite", "urlRewrite": rewrite }] }]);
                let route = read(&body(&rules, &[])).unwrap();
                let Filter::Rewrite(rewrite) = &route.rules[0].filters[0] else { panic!() };
                assert_eq!(
                    rewrite.target(target.as_bytes()).unwrap(),
                    expected.as_bytes(),
                    "{prefix} {replacement} {target}"
                );
            }
        }
    }

    #[test]
    fn redirect_to_https_does_not_apply_to_a_client_that_uses_it() {
        let redirect = json!({ "filters": [{ "type": "RequestRedirect", "requestRedirect": { "scheme": "https" } }] });
        let secure = headers(&[("x-forwarded-proto", "https")]);
        let both = table(&json!([redirect, {}]));
        assert_eq!((rule(&both, "/a", &[]), rule(&both, "/a", &[("x-forwarded-proto", "https")])), (Some(0), Some(1)));
        assert!(matches!(select(&table(&json!([redirect])), &get("/a", &secure)), Selection::Service));
    }

    #[test]
    fn client_cannot_remove_a_header_of_a_filter_by_connection() {
        let set = json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": { "set": [{ "name": "x-role", "value": "guest" }] } });
        let route = read(&body(&json!([{ "filters": [set] }]), &[])).unwrap();
        let Filter::RequestHeaders(modifier) = &route.rules[0].filters[0] else { panic!() };
        let mut fields = headers(&[("connection", "close, X-Role, x-hop"), ("x-hop", "1"), ("x-role", "admin")]);
        modifier.apply(&mut fields);
        assert_eq!(fields, headers(&[("x-role", "guest")]));
    }

    #[test]
    fn only_short_members_of_known_affinities_are_remembered() {
        let long = format!("release={}", "v".repeat(64));
        let fields = [long.as_bytes(), b"user=alice, release = v2;p", b"release=v3"];
        let remembered = |called| table(&json!([])).versions_in(fields.into_iter(), &service(called));
        assert_eq!(remembered("cart"), b"release=v2");
        assert_eq!(remembered("pay.bank"), b"", "the signer has no rights there");
    }

    #[test]
    fn grpc_route_of_a_consumer_leaves_other_requests_to_the_routes_of_the_service() {
        let mut consumer = body(&json!([{}]), &[]);
        consumer.spec["parentRefs"][0]["namespace"] = json!("default");
        let consumer = Route::read(&document_name(GRPC_ROUTE, "shop/orders"), &consumer, Rights::Owner, None).unwrap();
        let (table, caller, headers) =
            (table(&json!([{}])).with([Arc::new(consumer)]), service("web.shop"), headers(&[]));
        for (is_grpc, kind) in [(true, GRPC_ROUTE), (false, HTTP_ROUTE)] {
            let request = Request { caller: Some(&caller), is_grpc, ..get("/a/b", &headers) };
            assert!(matches!(select(&table, &request), Selection::Rule(route, _) if route.name.kind == kind));
        }
    }
}
