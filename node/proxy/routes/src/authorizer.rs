//! Policies and routes together, for `why`, `plan`, `check` and policy tests. The proxy calls the same functions for each step.

use std::cell::RefCell;
use std::collections::BTreeMap;

use http::HeaderMap;
use starling_policy::{Call, Decision, Policies, ServicePolicy};
use starling_proto::{Protocol, ServiceName};

use crate::filter::Filter;
use crate::matching::Request;
use crate::rule::Rule;
use crate::table::{RouteTable, Selection, ServiceRoutes};

/// Decides on calls as the nodes on their way would.
#[derive(Debug)]
pub struct Authorizer {
    policies: Policies,
    routes: RouteTable,
    /// Port and protocol of each offered service.
    services: BTreeMap<ServiceName, (u16, Protocol)>,
    indexed: RefCell<BTreeMap<(ServiceName, Role), Option<ServicePolicy>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Parent,
    Serving,
}

/// A call at a service that it may reach.
#[derive(Debug)]
pub struct Arrival {
    /// The serving service.
    pub service: ServiceName,
    /// Path and query, after the filters.
    pub target: Vec<u8>,
    /// The decision of all policies on its way; `None` if none concerns it.
    pub decision: Option<Decision>,
}

/// Traffic that escapes the policies or the quota of a route's parent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// The parent.
    pub parent: ServiceName,
    /// The backend.
    pub backend: ServiceName,
    /// What escapes.
    pub cause: String,
    /// How to close the gap.
    pub hint: String,
}

impl Gap {
    /// Nodes of `backend` whose certificates do not allow them to count for `parent`.
    #[must_use]
    pub fn uncounted(parent: &ServiceName, backend: &ServiceName, nodes: &str) -> Self {
        Self {
            parent: parent.clone(),
            backend: backend.clone(),
            cause: format!(
                "the quota of {parent} does not count the requests that its route sends to {backend} on {nodes}"
            ),
            hint: format!("add {parent} to the certificates of those nodes"),
        }
    }
}

impl Authorizer {
    /// `services`: port and protocol of each service that a node offers.
    #[must_use]
    pub fn new(policies: Policies, routes: RouteTable, services: BTreeMap<ServiceName, (u16, Protocol)>) -> Self {
        Self { policies, routes, services, indexed: RefCell::default() }
    }

    /// The same routes and services under other policies.
    #[must_use]
    pub fn with_policies(self, policies: Policies) -> Self {
        Self::new(policies, self.routes, self.services)
    }

    /// The policies.
    pub const fn policies(&self) -> &Policies {
        &self.policies
    }

    /// The routes.
    pub const fn routes(&self) -> &RouteTable {
        &self.routes
    }

    /// The port that the policies of a service see; 0 if unknown.
    pub fn port(&self, service: &ServiceName) -> u16 {
        match self.services.get(service) {
            Some((port, _)) => *port,
            None => self.routes.service(service).map_or(0, ServiceRoutes::only_port),
        }
    }

    /// The rule of a service's routes for a request.
    pub fn rule(&self, service: &ServiceName, request: &Request<'_>) -> Option<&Rule> {
        let has_port = |port| self.services.get(service).is_none_or(|(known, _)| *known == port);
        match self.routes.service(service)?.select(request, has_port) {
            Selection::Rule(route, index) => Some(&route.rules[index]),
            Selection::Service | Selection::NoMatch => None,
        }
    }

    /// Decides on a call without headers, whose path is the one that the policies of its service see: a recorded call, or a test.
    pub fn decide(&self, call: &Call<'_>) -> Vec<Arrival> {
        let is_grpc = |service: &ServiceName| matches!(self.services.get(service), Some((_, Protocol::Grpc)));
        let has_grpc_backend = |routes: &ServiceRoutes| routes.other_backends(call.to).into_iter().any(is_grpc);
        let request = Request {
            caller: call.from,
            method: call.method,
            target: call.target,
            authority: None,
            headers: &HeaderMap::new(),
            is_grpc: is_grpc(call.to) || self.routes.service(call.to).is_some_and(has_grpc_backend),
        };

        let rule = if call.method.is_empty() { None } else { self.rule(call.to, &request) };
        self.decide_by_rule(call, rule.filter(|rule| self.leaves(rule, call.to)))
    }

    /// The services that a call may reach by this rule.
    pub fn decide_by_rule(&self, call: &Call<'_>, rule: Option<&Rule>) -> Vec<Arrival> {
        let mut arrivals = Vec::new();

        if let Some(rule) = rule {
            let of_parent = if self.leaves(rule, call.to) { self.apply(Role::Parent, call) } else { None };

            for backend in rule.backends.iter().filter(|backend| rule.share(backend) > 0.0 && backend.is_for(call.from))
            {
                let to = backend.serving_service(call.to, |service| self.services.contains_key(service));
                let Some(&(port, _)) = self.services.get(to) else { continue };

                let rewritten = rule.filters.iter().chain(&backend.filters).find_map(|filter| match filter {
                    Filter::Rewrite(rewrite) => rewrite.target(call.target),
                    _ => None,
                });
                let target = rewritten.as_deref().unwrap_or(call.target);

                let of_backend = self.apply(Role::Serving, &Call { to, target, port, ..*call });
                let decision = of_parent.clone().into_iter().chain(of_backend).reduce(Decision::and);
                arrivals.push(Arrival { service: to.clone(), target: target.to_vec(), decision });
            }
        }

        if arrivals.is_empty() {
            let decision = self.apply(Role::Serving, call);
            arrivals.push(Arrival { service: call.to.clone(), target: call.target.to_vec(), decision });
        }
        arrivals
    }

    /// Each parent of a route with each other offered service that the route leads to.
    pub fn backends(&self) -> impl Iterator<Item = (&ServiceName, &ServiceName)> {
        self.routes
            .services()
            .flat_map(|(parent, routes)| {
                routes.other_backends(parent).into_iter().map(move |backend| (parent, backend))
            })
            .filter(|(_, backend)| self.services.contains_key(*backend))
    }

    /// The backends that are more open than their parents.
    pub fn open_backends(&self) -> Vec<Gap> {
        let open = self.backends().filter(|(parent, backend)| self.policies.is_more_open(backend, parent));
        open.map(|(parent, backend)| Gap {
            parent: parent.clone(),
            backend: backend.clone(),
            cause: format!(
                "{backend} is a backend of {parent}, and admits direct calls that the policies of {parent} deny"
            ),
            hint: format!("add {backend} to spec.services of those policies, or give it the same rules; calls from older nodes count as direct"),
        })
        .collect()
    }

    fn leaves(&self, rule: &Rule, parent: &ServiceName) -> bool {
        rule.leaves(parent, |service| self.services.contains_key(service))
    }

    fn apply(&self, role: Role, call: &Call<'_>) -> Option<Decision> {
        let mut indexed = self.indexed.borrow_mut();
        let policy = indexed.entry((call.to.clone(), role)).or_insert_with(|| match role {
            Role::Parent => self.policies.for_parent(call.to),
            Role::Serving => self.policies.for_service(call.to),
        });
        Some(policy.as_ref()?.decide(&call.request()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use starling_documents::DefaultAction;
    use starling_policy::AuthorizationPolicy;

    use super::*;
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
            [(service("blue"), (80, Protocol::Http))].into(),
        )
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
}
