//! Policies and routes together, for `why`, `plan`, `check` and policy tests. The proxy calls the same functions for each step.
//!
//! A route's *parent* is the service that clients call, and its *backends* receive the requests. *Siblings* are ports of
//! services in one namespace that lead to the same socket. A *pool* is the endpoints that a call to one port may reach. A
//! *further port* is any declared port of an instance but its default one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_documents::DefaultAction;
use starling_policy::{Call, Decision, Policies, PolicyIndex, PortPolicy, ServedPort};
use starling_proto::{HeaderList, InstanceName, Protocol, ServiceName};

use crate::filter::Filter;
use crate::matching::Request;
use crate::offered_ports::{OfferedPorts, PortGroup};
use crate::rule::{Backend, Rule};
use crate::table::{RouteTable, Selection, ServiceRoutes};

/// Decides on calls as the calling and serving nodes would.
#[derive(Debug)]
pub struct Authorizer {
    index: PolicyIndex,
    routes: RouteTable,
    offered: OfferedPorts,
    parents: RefCell<BTreeMap<ServiceName, PortPolicy>>,
    ports: RefCell<BTreeMap<PortGroup, Arc<PortPolicy>>>,
}

/// A call at a service that it may reach.
#[derive(Debug)]
pub struct Arrival {
    /// The serving service.
    pub service: ServiceName,
    /// Port of that service; 0 if unknown.
    pub port: u16,
    /// The siblings whose policies apply at this port.
    pub inherited: BTreeSet<ServiceName>,
    /// The siblings whose quotas count the call, unless the service enforces its own quota.
    pub quota_siblings: Vec<ServedPort>,
    /// Path and query, after the filters.
    pub target: Vec<u8>,
    /// The decision of all policies on its way; `None` if none concerns it.
    pub decision: Option<Decision>,
}

impl Arrival {
    fn new(call: &Call<'_>, policy: &PortPolicy) -> Self {
        Self {
            service: call.to.clone(),
            port: call.port,
            inherited: policy.guards().filter(|guard| *guard != call.to).cloned().collect(),
            quota_siblings: Vec::new(),
            target: call.target.to_vec(),
            decision: policy.decide(|| call.request()),
        }
    }
}

/// Traffic that escapes the policies or the quota of a service by another name, or is refused there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// The parent of a route, or a sibling.
    pub protected: ServiceName,
    /// The service through which traffic bypasses `protected`.
    pub bypass: ServiceName,
    /// Describes the traffic that escapes or is refused.
    pub cause: String,
    /// How to close the gap.
    pub hint: String,
}

impl Gap {
    /// Nodes of `backend` whose certificates do not allow them to count for `parent`.
    #[must_use]
    pub fn uncounted(parent: &ServiceName, backend: &ServiceName, nodes: &str) -> Self {
        Self {
            protected: parent.clone(),
            bypass: backend.clone(),
            cause: format!(
                "the quota of {parent} does not count the requests that its route sends to {backend} on {nodes}"
            ),
            hint: format!("add {parent} to the certificates of those nodes"),
        }
    }
}

/// A hint on how to give `other` the rules of `protected`. A policy selects only services of its own namespace.
fn same_rules(protected: &ServiceName, other: &ServiceName) -> String {
    if protected.namespace() == other.namespace() {
        format!("add {other} to spec.services of the policies of {protected}")
    } else {
        format!(
            "copy the policies of {protected} to the namespace {}, for the service {}",
            other.namespace(),
            other.name()
        )
    }
}

impl Authorizer {
    /// Combines the documents of a mesh with its catalog.
    #[must_use]
    pub fn new(policies: Policies, routes: RouteTable, offered: OfferedPorts) -> Self {
        Self {
            index: PolicyIndex::new(policies),
            routes,
            offered,
            parents: RefCell::default(),
            ports: RefCell::default(),
        }
    }

    /// The same routes and services under other policies.
    #[must_use]
    pub fn with_policies(self, policies: Policies) -> Self {
        Self::new(policies, self.routes, self.offered)
    }

    /// The policies.
    pub const fn policies(&self) -> &Policies {
        self.index.policies()
    }

    /// The ports that nodes offer.
    pub const fn offered(&self) -> &OfferedPorts {
        &self.offered
    }

    /// The routes.
    pub const fn routes(&self) -> &RouteTable {
        &self.routes
    }

    /// The port that the policies of a service see if a client names `called`, or none (0). Returns 0 if it is unknown.
    pub fn port(&self, service: &ServiceName, called: u16) -> u16 {
        if let Some(port) = self.offered.resolve(service, called) {
            return port;
        }
        self.routes.service(service).map_or(called, |routes| routes.routed_ports().resolve(called))
    }

    /// The rule of a service's routes for a request to a port.
    pub fn rule(&self, service: &ServiceName, port: u16, request: &Request<'_>) -> Option<&Rule> {
        match self.offered.select(self.routes.service(service)?, service, port, request) {
            Selection::Rule(route, index) => Some(&route.rules[index]),
            Selection::Service | Selection::NoMatch => None,
        }
    }

    /// Decides on a call without headers, whose path is the one that the policies of its service see: a recorded call, or a test.
    pub fn decide(&self, call: &Call<'_>) -> Vec<Arrival> {
        let is_grpc = |service: &ServiceName| self.offered.protocol(service, call.port) == Some(Protocol::Grpc);
        let has_grpc_backend = |routes: &ServiceRoutes| routes.other_backends(call.to).into_iter().any(is_grpc);
        let request = Request {
            caller: call.from,
            method: call.method,
            target: call.target,
            authority: None,
            headers: HeaderList::EMPTY,
            is_grpc: is_grpc(call.to) || self.routes.service(call.to).is_some_and(has_grpc_backend),
        };

        let rule = if call.method.is_empty() { None } else { self.rule(call.to, call.port, &request) };
        self.decide_by_rule(call, rule.filter(|rule| self.leaves(rule, call)))
    }

    /// The decision at each service that a call may reach by this rule. `rule` is `None` if no route applies.
    pub fn decide_by_rule(&self, call: &Call<'_>, rule: Option<&Rule>) -> Vec<Arrival> {
        self.decide_at_backends(call, rule, |rule, backend| rule.share(backend) > 0.0)
    }

    /// Like [`Self::decide_by_rule`], but `is_used` selects the backends, so it can include a standby.
    pub fn decide_at_backends(
        &self,
        call: &Call<'_>,
        rule: Option<&Rule>,
        is_used: impl Fn(&Rule, &Backend) -> bool,
    ) -> Vec<Arrival> {
        let mut arrivals = Vec::new();

        if let Some(rule) = rule {
            let of_parent = if self.leaves(rule, call) { self.parent_decision(call) } else { None };

            for backend in rule.backends.iter().filter(|backend| is_used(rule, backend) && backend.is_for(call.from)) {
                let to = backend.serving_service(call.to, |service| self.offered.contains(service));
                let port = self.offered.backend_port(backend, call.to, call.port);
                let pool = self.offered.pool(to, port.unwrap_or(0));
                if port.is_some_and(|port| pool.iter().all(|group| group.port.number != port)) {
                    continue;
                }

                let rewritten = rule.filters.iter().chain(&backend.filters).find_map(|filter| match filter {
                    Filter::Rewrite(rewrite) => rewrite.target(call.target),
                    _ => None,
                });
                let target = rewritten.as_deref().unwrap_or(call.target);

                for group in pool {
                    let mut arrival = self.arrive(&Call { to, target, port: group.port.number, ..*call }, group);
                    arrival.decision = of_parent.clone().into_iter().chain(arrival.decision).reduce(Decision::and);
                    arrivals.push(arrival);
                }
            }
        }

        if arrivals.is_empty() { self.decide_unrouted(call) } else { arrivals }
    }

    /// Decides on a call to one instance, which no route applies to. Empty unless the instance has the port.
    pub fn decide_pinned(&self, call: &Call<'_>, instance: &InstanceName) -> Vec<Arrival> {
        let mut pool = self.offered.pool(call.to, call.port);
        pool.retain(|group| self.offered.has_instance(group, instance));

        pool.into_iter().map(|group| self.arrive(&Call { port: group.port.number, ..*call }, group)).collect()
    }

    /// Decides on a call to the address of a pod. `None` if its service declares the port, or has no such pod.
    pub fn decide_undeclared(&self, call: &Call<'_>, pod: Option<&InstanceName>) -> Option<Vec<Arrival>> {
        let pods = self.offered.pods_of(call.to, pod);
        if pods.is_empty() || call.port == 0 || self.offered.numbers(call.to).contains(&call.port) {
            return None;
        }

        Some(pods.into_iter().map(|services| Arrival::new(call, &self.index.for_pod(services, &[]))).collect())
    }

    fn decide_unrouted(&self, call: &Call<'_>) -> Vec<Arrival> {
        let pool = self.offered.pool(call.to, call.port);
        if pool.is_empty() {
            let port = ServedPort {
                service: call.to.clone(),
                number: call.port,
                protocol: Protocol::Detect,
                further_name: None,
            };
            return vec![self.arrive(call, &PortGroup { port, siblings: Vec::new() })];
        }

        // A test may name no port, or one that no instance has yet.
        let is_declared = pool.iter().any(|group| group.port.number == call.port);
        let arrive = |group: &PortGroup| {
            let port = if is_declared { group.port.number } else { call.port };
            self.arrive(&Call { port, ..*call }, group)
        };
        pool.into_iter().map(arrive).collect()
    }

    /// Each parent of a route with each other offered service that the route leads to.
    pub fn backends(&self) -> impl Iterator<Item = (&ServiceName, &ServiceName)> {
        self.routes
            .services()
            .flat_map(|(parent, routes)| {
                routes.other_backends(parent).into_iter().map(move |backend| (parent, backend))
            })
            .filter(|(_, backend)| self.offered.contains(backend))
    }

    /// The backends whose policies do not match those of their parents.
    pub fn unequal_backends(&self) -> Vec<Gap> {
        [self.open_backends(), self.closed_backends()].concat()
    }

    /// The backends that have a weight, although the default of the mesh denies all their calls.
    pub fn denied_shares(&self) -> Vec<Gap> {
        let has_share = |gap: &Gap| {
            let mut rules = self.routes.service(&gap.protected).into_iter().flat_map(ServiceRoutes::rules);
            rules.any(|(_, _, rule)| {
                rule.backends.iter().any(|backend| backend.service == gap.bypass && rule.share(backend) > 0.0)
            })
        };
        self.closed_backends().into_iter().filter(has_share).collect()
    }

    /// The backends that the default of the mesh closes, although their parents admit calls.
    fn closed_backends(&self) -> Vec<Gap> {
        let denies_by_default = self.policies().default_action() == DefaultAction::Deny;
        let closed = self.backends().filter(|(parent, backend)| {
            denies_by_default && self.index.inherits(backend) && !self.index.inherits(parent)
        });

        let gap = |(parent, backend): (&ServiceName, &ServiceName)| Gap {
            protected: parent.clone(),
            bypass: backend.clone(),
            cause: format!(
                "{backend} is a backend of {parent} without an Allow policy, so default deny refuses its share"
            ),
            hint: same_rules(parent, backend),
        };
        closed.map(gap).collect()
    }

    /// The backends that are more open than their parents.
    fn open_backends(&self) -> Vec<Gap> {
        let open = self.backends().filter(|(parent, backend)| {
            self.policies().is_more_open(backend, parent) && !self.inherits(backend, parent)
        });
        open.map(|(parent, backend)| Gap {
            protected: parent.clone(),
            bypass: backend.clone(),
            cause: format!(
                "{backend} is a backend of {parent}, and admits direct calls that the policies of {parent} deny"
            ),
            hint: same_rules(parent, backend),
        })
        .collect()
    }

    /// The names that do not inherit the Deny rules of a sibling, although no policy was written for them.
    pub fn open_siblings(&self) -> Vec<Gap> {
        let mut pairs = BTreeSet::new();
        for PortGroup { port, siblings } in self.offered.all_groups() {
            let escaped = siblings.iter().filter(|sibling| self.index.escapes_by_pattern(port, sibling));
            pairs.extend(escaped.map(|sibling| (&sibling.service, &port.service)));
        }

        let gap = |(protected, name): (&ServiceName, &ServiceName)| Gap {
            protected: protected.clone(),
            bypass: name.clone(),
            cause: format!(
                "{name} leads to a port of {protected}, and admits calls that the policies of {protected} deny"
            ),
            hint: format!("{}: with an Allow policy, it inherits none", same_rules(protected, name)),
        };
        pairs.into_iter().map(gap).collect()
    }

    /// The protected services with a further port that only `starling policy ports enforce` closes completely.
    pub fn audited_ports(&self) -> BTreeSet<&ServiceName> {
        let audited =
            self.offered.all_groups().filter(|group| self.index.is_only_audited(&group.port, &group.siblings));
        audited.map(|group| &group.port.service).collect()
    }

    /// Whether the policies of `sibling` guard each endpoint of `service`.
    fn inherits(&self, service: &ServiceName, sibling: &ServiceName) -> bool {
        self.offered.groups(service).into_iter().all(|group| self.policy(group).guards().any(|guard| guard == sibling))
    }

    /// Whether the rule may send the call to another service or port, so that the calling node applies the parent's
    /// policies.
    fn leaves(&self, rule: &Rule, call: &Call<'_>) -> bool {
        let pool = self.offered.pool(call.to, call.port);
        let is_called_port = |port| pool.iter().any(|group| group.port.number == port);
        rule.leaves(call.to, |service| self.offered.contains(service), is_called_port)
    }

    fn parent_decision(&self, call: &Call<'_>) -> Option<Decision> {
        let mut parents = self.parents.borrow_mut();
        parents.entry(call.to.clone()).or_insert_with(|| self.index.for_parent(call.to)).decide(|| call.request())
    }

    fn arrive(&self, call: &Call<'_>, group: &PortGroup) -> Arrival {
        let quota_siblings = self.index.quota_siblings(call.to, &group.siblings).into_iter().cloned().collect();
        let mut arrival = Arrival { quota_siblings, ..Arrival::new(call, &self.policy(group)) };
        let is_foreign = call.from.is_some_and(|caller| self.index.policies().is_foreign(caller));
        if self.offered.private.contains(call.to) && !is_foreign {
            arrival.decision = Decision::at_private(arrival.decision, call.to, call.from);
        }
        arrival
    }

    fn policy(&self, group: &PortGroup) -> Arc<PortPolicy> {
        let mut ports = self.ports.borrow_mut();
        Arc::clone(
            ports.entry(group.clone()).or_insert_with(|| Arc::new(self.index.for_port(&group.port, &group.siblings))),
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_policy::AuthorizationPolicy;

    use super::*;
    use crate::OfferedEndpoint;
    use crate::testing::{body, read, service};

    /// A mesh in which a route leads from `orders` to the service `blue`.
    fn authorizer(default: DefaultAction, specs: &[&Value]) -> Authorizer {
        let mut policies = Policies::default().with_default(default);
        for (index, spec) in specs.iter().enumerate() {
            policies = policies.with(AuthorizationPolicy::new("default", &format!("p{index}"), "", spec));
        }

        let route = read(&body(&json!([{ "backendRefs": [{ "name": "blue", "port": 80 }] }]), &[])).unwrap();
        Authorizer::new(
            policies,
            RouteTable::default().with([Arc::new(route)]),
            [endpoint("blue", "a")].into_iter().collect(),
        )
    }

    fn endpoint(name: &str, node: &str) -> OfferedEndpoint {
        let port = ServedPort { service: service(name), number: 80, protocol: Protocol::Http, further_name: None };
        OfferedEndpoint {
            port,
            node: node.to_owned(),
            instance: node.parse().ok(),
            target: "127.0.0.1:8080".parse().ok(),
        }
    }

    fn policy(services: &[&str], action: &str, path: &str) -> Value {
        json!({ "services": services, "action": action, "rules": [{ "to": [{ "paths": [path], "ports": [80] }] }] })
    }

    fn decide(default: DefaultAction, specs: &[&Value]) -> Decision {
        let call = Call { from: None, to: &service("orders"), method: "GET", target: b"/a", port: 80 };
        authorizer(default, specs).decide(&call).remove(0).decision.unwrap()
    }

    #[test]
    fn call_must_pass_the_parent_and_the_backend_but_the_default_only_once() {
        let backend = policy(&["blue"], "Allow", "/a");

        assert!(decide(DefaultAction::Deny, &[&backend]).allowed);
        assert!(!decide(DefaultAction::Deny, &[&backend, &policy(&["orders"], "Allow", "/b")]).allowed);
        assert!(!decide(DefaultAction::Deny, &[&policy(&["orders"], "Allow", "/a")]).allowed);
    }

    #[test]
    fn audit_of_the_parent_is_reported_unless_the_backend_denies_anyway() {
        let mut parent = policy(&["orders"], "Deny", "/a");
        parent["mode"] = "Audit".into();

        let served = decide(DefaultAction::Allow, &[&parent, &policy(&["blue"], "Allow", "/a")]);
        assert!(served.allowed && served.audited.is_some());

        let denied = decide(DefaultAction::Deny, &[&parent]);
        assert!(!denied.allowed && denied.audited.is_none());
    }

    #[test]
    fn backend_is_open_unless_its_rules_are_as_strict() {
        let is_open = |specs: &[&Value]| !authorizer(DefaultAction::Allow, specs).open_backends().is_empty();
        let allow = policy(&["orders"], "Allow", "/a/*");
        let deny = policy(&["orders"], "Deny", "/a/*");

        assert!(!is_open(&[]));
        assert!(is_open(&[&allow]));
        assert!(is_open(&[&deny]));
        assert!(is_open(&[&allow, &policy(&["blue"], "Allow", "/*")]));
        assert!(is_open(&[&deny, &policy(&["blue"], "Deny", "/a/b")]));
        assert!(!is_open(&[&allow, &policy(&["blue"], "Allow", "/a/b")]));
        assert!(!is_open(&[&deny, &policy(&["blue"], "Deny", "/a/*")]));
        assert!(!is_open(&[&policy(&["orders", "blue"], "Allow", "/a")]));
        assert!(authorizer(DefaultAction::Deny, &[&allow, &deny]).open_backends().is_empty());
    }

    #[test]
    fn backend_without_an_allow_policy_is_reported_under_default_deny() {
        let gaps =
            |services: &[&str]| authorizer(DefaultAction::Deny, &[&policy(services, "Allow", "/")]).unequal_backends();

        assert!(gaps(&["orders"])[0].cause.starts_with("blue is a backend of orders without an Allow policy"));
        assert_eq!(gaps(&["orders", "blue"]), []);
    }

    #[test]
    fn backend_inherits_only_on_the_nodes_that_also_offer_its_parent() {
        let mut authorizer = authorizer(DefaultAction::Allow, &[&policy(&["orders"], "Deny", "/a")]);
        let endpoints = [endpoint("orders", "a"), endpoint("blue", "a"), endpoint("blue", "b")];

        authorizer.offered = endpoints[..2].iter().cloned().collect();
        assert!(authorizer.open_backends().is_empty());

        authorizer.offered = endpoints.into_iter().collect();
        assert_eq!(authorizer.open_backends().len(), 1);

        let call = Call { from: None, to: &service("blue"), method: "GET", target: b"/a", port: 80 };
        let at = |instance: &str| authorizer.decide_pinned(&call, &instance.parse().unwrap()).remove(0).decision;
        assert!(!at("a").unwrap().allowed);
        assert_eq!(at("b"), None);
    }
}
