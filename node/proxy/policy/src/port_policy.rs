//! The policies that a call to one port must pass: those of its service, its alias and its siblings (decision 39).
//!
//! - A *further port* is any declared port of an instance but its default one.
//! - *Siblings* are ports of services that lead to the same socket, in any namespace. A service without an Allow policy
//!   *inherits* the rules of its siblings.
//! - An *alias* is the sibling service `NAME-PORTNAME` for a further port of the service `NAME`.
//! - An *opaque* port is a further port that is declared `tcp` or `udp`.
//!
//! The parameter `with_audited` asks for the result as if all audited policies were enforced.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_proto::ServiceName;

use crate::authorize::{Decision, Reason};
use crate::conditions::Request;
use crate::inherited_denial::InheritedDenial;
use crate::served_port::ServedPort;
use crate::service_policy::{Policies, Scope, ServicePolicy, Terms};

/// The policies of one port.
#[derive(Debug, Default)]
pub struct PortPolicy {
    enforced: Vec<Check>,
    /// The checks that would apply if all audited policies were enforced; `None` if nothing is audited.
    audited: Option<Vec<Check>>,
    /// The services whose policies count here, or would if they had any.
    sources: BTreeSet<ServiceName>,
}

#[derive(Debug, Clone)]
struct Check {
    service: ServiceName,
    policy: Arc<ServicePolicy>,
    terms: Terms,
}

impl PortPolicy {
    /// Whether no policy concerns the port.
    pub fn is_empty(&self) -> bool {
        self.enforced.is_empty() && self.audited.as_ref().is_none_or(Vec::is_empty)
    }

    /// Whether a request may be allowed although a connection is not.
    pub fn reads_requests(&self) -> bool {
        self.enforced.iter().any(|check| check.policy.reads_requests())
    }

    /// The services whose policies count here, or would if they had any.
    pub fn sources(&self) -> impl Iterator<Item = &ServiceName> {
        self.sources.iter()
    }

    /// The services whose rules can deny a call here.
    pub fn guards(&self) -> impl Iterator<Item = &ServiceName> {
        self.enforced.iter().filter(|check| check.policy.is_enforced(check.terms.is_opaque)).map(|check| &check.service)
    }

    /// Whether a call passes only if an enforced Allow rule matches it.
    pub fn has_allow_policy(&self) -> bool {
        self.enforced.iter().any(|check| check.terms.scope != Scope::DenyRules && check.policy.has_allow_policy(false))
    }

    /// Explains the denial of a request to `service`, if only the policies of a sibling deny it.
    pub fn inherited_denial(&self, service: &ServiceName, request: &Request<'_>) -> Option<InheritedDenial> {
        let mut found = None;
        for check in &self.enforced {
            let (allowed, reason) = check.policy.result(request, check.terms, false);
            if allowed {
                continue;
            }
            if check.service == *service {
                return None;
            }
            found.get_or_insert_with(|| InheritedDenial::new(service, &check.service, request.caller, &reason));
        }
        found
    }

    /// Decides on a request; `None` if no policy concerns the port.
    pub fn decide<'r>(&self, request: impl FnOnce() -> Request<'r>) -> Option<Decision> {
        if self.is_empty() {
            return None;
        }

        let request = request();
        let audited = self.audited.as_ref().map(|checks| result(checks, &request, true));
        Some(Decision::new(result(&self.enforced, &request, false), audited))
    }
}

/// The first denial, or else the first rule that allows the request.
fn result(checks: &[Check], request: &Request<'_>, with_audited: bool) -> (bool, Reason) {
    let mut allowed_by = Reason::Default;
    for check in checks {
        let (allowed, reason) = check.policy.result(request, check.terms, with_audited);
        if !allowed {
            return (false, reason);
        }
        if allowed_by == Reason::Default {
            allowed_by = reason;
        }
    }
    (true, allowed_by)
}

/// Builds the policies of ports. They share the indexed rules of each service.
///
/// Each parameter `siblings` is the result of [`Siblings::of`](crate::Siblings::of).
#[derive(Debug)]
pub struct PolicyIndex {
    policies: Policies,
    services: RefCell<BTreeMap<ServiceName, Option<Arc<ServicePolicy>>>>,
}

impl PolicyIndex {
    /// Indexes each service when it is first needed.
    pub fn new(policies: Policies) -> Self {
        Self { policies, services: RefCell::default() }
    }

    /// All policies.
    pub const fn policies(&self) -> &Policies {
        &self.policies
    }

    /// The policies of a port at the serving node.
    pub fn for_port(&self, port: &ServedPort, siblings: &[ServedPort]) -> PortPolicy {
        self.combine(self.steps(port, siblings, false), self.steps(port, siblings, true))
    }

    /// The siblings whose quotas count the calls to `service`, unless that enforces its own. Each service appears once.
    ///
    /// An Allow policy that singles out `service` makes it a separate entrance, such as one for internal callers.
    pub fn quota_siblings<'s>(&self, service: &ServiceName, siblings: &'s [ServedPort]) -> Vec<&'s ServedPort> {
        let mut found: Vec<&ServedPort> = Vec::new();
        for sibling in siblings.iter().filter(|sibling| sibling.service != *service) {
            // Siblings are sorted by service.
            let is_known = found.last().is_some_and(|other| other.service == sibling.service);
            if !is_known && !self.policies.allows_separately(service, &sibling.service, false) {
                found.push(sibling);
            }
        }
        found
    }

    /// The policies of an undeclared port of a pod: a call must pass the rules of all its `services`. The default of the mesh
    /// applies if none of them has an Allow policy.
    ///
    /// If services declare the port after all, these `siblings` decide instead.
    pub fn for_pod(&self, services: &BTreeSet<ServiceName>, siblings: &[ServedPort]) -> PortPolicy {
        let guards: Vec<_> = if siblings.is_empty() {
            services.iter().map(|service| (service, None)).collect()
        } else {
            siblings.iter().map(|sibling| (&sibling.service, Some(sibling.number))).collect()
        };

        let steps = |with_audited| {
            let has_allow_policy = guards.iter().any(|(service, _)| self.has_allow_policy(service, with_audited));
            let scope = if has_allow_policy { Scope::Rules } else { Scope::RulesAndDefault };
            guards.iter().map(|&(service, port)| (service, Terms { scope, port, is_opaque: false })).collect()
        };
        self.combine(steps(false), steps(true))
    }

    fn combine(&self, enforced: Vec<(&ServiceName, Terms)>, audited: Vec<(&ServiceName, Terms)>) -> PortPolicy {
        let is_audited = enforced != audited
            || audited.iter().filter_map(|(service, _)| self.service(service)).any(|policy| policy.is_audited());

        PortPolicy {
            enforced: self.checks(&enforced),
            audited: is_audited.then(|| self.checks(&audited)),
            sources: enforced.into_iter().chain(audited).map(|(service, _)| service.clone()).collect(),
        }
    }

    /// The policies of a service whose route leads to other services. The default of the mesh is left to those.
    pub fn for_parent(&self, parent: &ServiceName) -> PortPolicy {
        let policy = self.policies.for_parent(parent);
        let is_audited = policy.as_ref().is_some_and(ServicePolicy::is_audited);
        let check = policy.map(|policy| Check { service: parent.clone(), policy: Arc::new(policy), terms: Terms::OWN });

        let enforced = Vec::from_iter(check);
        PortPolicy { audited: is_audited.then(|| enforced.clone()), enforced, sources: [parent.clone()].into() }
    }

    /// Whether a rule can deny a call to the default port of a service.
    pub fn is_enforced(&self, service: &ServiceName) -> bool {
        self.service(service).is_some_and(|policy| policy.is_enforced(false))
    }

    /// Whether a service has no Allow policy, and therefore inherits from its siblings.
    pub fn inherits(&self, service: &ServiceName) -> bool {
        !self.has_allow_policy(service, false)
    }

    /// Whether this is a protected further port whose other access paths are only audited.
    pub fn is_only_audited(&self, port: &ServedPort, siblings: &[ServedPort]) -> bool {
        self.policies.audits_ports()
            && !port.is_default()
            && self.service(&port.service).is_some_and(|policy| policy.is_enforced(port.is_opaque()))
            && self.ruling_alias(port, siblings, false).is_none()
    }

    /// Whether a port escapes the Deny rules of a sibling only because a pattern such as `*` gives both an Allow policy.
    pub fn escapes_by_pattern(&self, port: &ServedPort, sibling: &ServedPort) -> bool {
        port.service != sibling.service
            && !sibling.is_alias_of(port)
            && !self.inherits(&port.service)
            && !self.policies.allows_separately(&port.service, &sibling.service, false)
            && self.policies.is_more_open(&port.service, &sibling.service)
    }

    /// The services whose policies a call must pass.
    fn steps<'p>(
        &self,
        port: &'p ServedPort,
        siblings: &'p [ServedPort],
        with_audited: bool,
    ) -> Vec<(&'p ServiceName, Terms)> {
        let as_called = |alias: &'p ServedPort| (&alias.service, Terms { port: Some(alias.number), ..Terms::OWN });
        let opaque: Vec<_> = siblings.iter().filter(|sibling| sibling.is_opaque()).collect();
        let inherited = |sibling: &'p ServedPort, scope| {
            let is_opaque = sibling.is_opaque() || opaque.iter().any(|other| sibling.is_alias_of(other));
            (&sibling.service, Terms { scope, port: Some(sibling.number), is_opaque })
        };

        if let Some(alias) = self.ruling_alias(port, siblings, with_audited) {
            return vec![as_called(alias)];
        }

        let covers_all_ports = with_audited || !self.policies.audits_ports();
        let inherits = !self.has_allow_policy(&port.service, with_audited);
        let mut steps = vec![(&port.service, Terms { is_opaque: port.is_opaque(), ..Terms::OWN })];

        for sibling in siblings.iter().filter(|sibling| sibling.service != port.service) {
            // Until the mesh enforces policies on all ports, a default port inherits from a further port only in the
            // audit, and an alias keeps all its own rules. So an upgrade alone neither closes an alias, nor opens a port
            // whose alias is closed.
            let is_only_audited = !covers_all_ports && port.is_default() && !sibling.is_default();

            if sibling.is_alias_of(port) {
                steps.push(if covers_all_ports { inherited(sibling, Scope::DenyRules) } else { as_called(sibling) });
            } else if inherits && !is_only_audited && self.ruling_alias(sibling, siblings, with_audited).is_none() {
                steps.push(inherited(sibling, Scope::Rules));
            }
        }
        steps
    }

    /// The alias of a further port, if it has an Allow policy of its own. Its policies replace those of the port's service.
    fn ruling_alias<'p>(
        &self,
        port: &ServedPort,
        siblings: &'p [ServedPort],
        with_audited: bool,
    ) -> Option<&'p ServedPort> {
        if port.is_default() {
            return None;
        }

        let alias = siblings.iter().find(|sibling| sibling.is_alias_of(port))?;
        self.policies.allows_separately(&alias.service, &port.service, with_audited).then_some(alias)
    }

    fn has_allow_policy(&self, service: &ServiceName, with_audited: bool) -> bool {
        self.service(service).is_some_and(|policy| policy.has_allow_policy(with_audited))
    }

    fn checks(&self, steps: &[(&ServiceName, Terms)]) -> Vec<Check> {
        steps
            .iter()
            .filter_map(|&(service, terms)| {
                Some(Check { service: service.clone(), policy: self.service(service)?, terms })
            })
            .collect()
    }

    fn service(&self, service: &ServiceName) -> Option<Arc<ServicePolicy>> {
        let mut services = self.services.borrow_mut();
        services.entry(service.clone()).or_insert_with(|| self.policies.for_service(service).map(Arc::new)).clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_documents::DefaultAction;
    use starling_proto::Protocol;

    use super::*;
    use crate::{AuthorizationPolicy, Caller};

    fn port(service: &str, number: u16, further_name: Option<&str>) -> ServedPort {
        ServedPort {
            service: service.parse().unwrap(),
            number,
            protocol: Protocol::Tcp,
            further_name: further_name.map(Arc::from),
        }
    }

    /// Three names for one default port.
    fn names() -> Vec<ServedPort> {
        vec![port("db", 80, None), port("all", 81, None), port("third", 82, None)]
    }

    /// The further port `sql` of a pod with the Services `db` and `all`, each followed by its alias.
    fn sql() -> Vec<ServedPort> {
        vec![
            port("db", 5432, Some("sql")),
            port("db-sql", 5432, None),
            port("all", 5432, Some("sql")),
            port("all-sql", 5432, None),
        ]
    }

    fn policies(specs: &[Value]) -> Policies {
        let all = specs
            .iter()
            .enumerate()
            .map(|(index, spec)| AuthorizationPolicy::new("default", &format!("p{index}"), "", spec));
        all.fold(Policies::default(), Policies::with)
    }

    fn allow(service: &str, caller: &str) -> Value {
        json!({ "services": [service], "rules": [{ "from": [{ "service": caller }] }] })
    }

    fn with(mut spec: Value, key: &str, value: &str) -> Value {
        spec[key] = value.into();
        spec
    }

    fn deny(service: &str, caller: &str) -> Value {
        with(allow(service, caller), "action", "Deny")
    }

    /// The result of a connection to each of the siblings.
    fn results(policies: &Policies, siblings: &[ServedPort], caller: &str) -> Vec<&'static str> {
        let index = PolicyIndex::new(policies.clone());
        let caller = caller.parse().unwrap();
        let result = |port: &ServedPort| {
            let request = || Request::new(Caller::Service(&caller), b"", b"", port.number);
            let decision = index.for_port(port, siblings).decide(request).unwrap_or(Decision::UNRESTRICTED);
            match (decision.allowed, decision.audited.is_some()) {
                (true, false) => "allowed",
                (true, true) => "would-deny",
                (false, false) => "denied",
                (false, true) => "would-allow",
            }
        };
        siblings.iter().map(result).collect()
    }

    fn reaches_pod(policies: &Policies, siblings: &[ServedPort], caller: &str) -> bool {
        let services = names().into_iter().map(|port| port.service).collect();
        let caller = caller.parse().unwrap();

        let policy = PolicyIndex::new(policies.clone()).for_pod(&services, siblings);
        policy.decide(|| Request::new(Caller::Service(&caller), b"", b"", 9090)).is_none_or(|decision| decision.allowed)
    }

    #[test]
    fn undeclared_port_must_pass_each_service_of_its_pod() {
        let closed = |specs: &[Value]| policies(specs).with_default(DefaultAction::Deny);
        let both = closed(&[allow("db", "web*"), allow("third", "*-1")]);

        assert!(reaches_pod(&both, &[], "web-1"));
        assert!(!reaches_pod(&both, &[], "web-2"));
        assert!(!reaches_pod(&closed(&[]), &[], "web-1"));
    }

    #[test]
    fn declared_port_keeps_its_policies_when_called_as_undeclared() {
        let policies = policies(&[allow("db-sql", "web")]);

        assert!(reaches_pod(&policies, &[], "other"));
        assert!(!reaches_pod(&policies, &sql(), "other"));
    }

    #[test]
    fn call_to_an_address_prefers_the_name_that_allows_the_caller() {
        let policies = policies(&[allow("db", "web"), allow("third", "replica")]);
        let chosen = |caller: &str| {
            let caller = caller.parse().unwrap();
            names().into_iter().max_by_key(|port| policies.relevance(&port.service, Some(&caller))).unwrap().service
        };

        assert_eq!(chosen("web").name(), "db");
        assert_eq!(chosen("replica").name(), "third");
    }

    #[test]
    fn name_without_an_allow_policy_must_pass_each_sibling() {
        let policies = policies(&[allow("db", "web*"), allow("third", "*-1")]).with_all_ports(false);

        assert_eq!(results(&policies, &names(), "web-1"), ["allowed"; 3]);
        assert_eq!(results(&policies, &names(), "web-2"), ["allowed", "denied", "denied"]);
        assert_eq!(results(&policies, &names(), "job-1"), ["denied", "denied", "allowed"]);
    }

    #[test]
    fn name_in_another_namespace_inherits_unless_it_has_an_allow_policy() {
        let siblings = [port("db", 80, None), port("db.shop", 80, None)];
        let of_db = policies(&[allow("db", "web")]);
        assert_eq!(results(&of_db, &siblings, "web"), ["allowed"; 2]);
        assert_eq!(results(&of_db, &siblings, "job.shop"), ["denied"; 2]);

        for (services, is_reported) in [("db", false), ("*", true)] {
            let both = of_db.clone().with(AuthorizationPolicy::new("shop", "own", "", &allow(services, "job")));
            assert_eq!(results(&both, &siblings, "job.shop"), ["denied", "allowed"]);
            assert_eq!(PolicyIndex::new(both).escapes_by_pattern(&siblings[1], &siblings[0]), is_reported);
        }
    }

    #[test]
    fn name_in_another_namespace_is_no_alias() {
        let siblings = [port("db", 5432, Some("sql")), port("db-sql.shop", 5432, None)];
        let of_shop = AuthorizationPolicy::new("shop", "own", "", &allow("db-sql", "job"));

        assert_eq!(results(&policies(&[allow("db", "web")]).with(of_shop), &siblings, "job.shop")[0], "denied");
    }

    #[test]
    fn inheritance_only_restricts() {
        let closed = policies(&[allow("db", "web")]).with_default(DefaultAction::Deny);
        assert_eq!(results(&closed, &names(), "web"), ["allowed", "denied", "denied"]);

        let denying = policies(&[allow("db", "web"), deny("all", "web")]);
        assert_eq!(results(&denying, &names(), "web"), ["allowed", "denied", "denied"]);
    }

    #[test]
    fn sibling_is_judged_with_its_own_port() {
        let at_80 = json!({ "services": ["db"], "rules": [{ "to": [{ "ports": [80] }] }] });

        assert_eq!(results(&policies(std::slice::from_ref(&at_80)), &names(), "web"), ["allowed"; 3]);
        assert_eq!(results(&policies(&[with(at_80, "action", "Deny")]), &names(), "web"), ["denied"; 3]);
    }

    #[test]
    fn audit_carries_over_and_ends_no_inheritance() {
        let audited = |spec| with(spec, "mode", "Audit");
        assert_eq!(results(&policies(&[audited(allow("db", "web"))]), &names(), "job"), ["would-deny"; 3]);

        let own = policies(&[allow("db", "web"), audited(allow("all", "job"))]);
        assert_eq!(results(&own, &names(), "job"), ["denied", "would-allow", "denied"]);

        let of_alias = policies(&[allow("db", "web"), audited(allow("db-sql", "job"))]);
        assert_eq!(results(&of_alias, &sql(), "job"), ["would-allow"; 4]);
    }

    #[test]
    fn policy_covers_each_name_of_a_further_port() {
        let policies = policies(&[allow("db", "web")]);

        assert_eq!(results(&policies, &sql(), "web"), ["allowed"; 4]);
        assert_eq!(results(&policies, &sql(), "job"), ["denied"; 4]);
        assert!(policies.protects(&sql()[0].service, Some(Protocol::Tcp)));
    }

    #[test]
    fn upgrade_neither_closes_an_alias_nor_opens_a_port() {
        let db = "db".parse().unwrap();
        let open = policies(&[allow("db", "web")]).with_all_ports(false);
        assert_eq!(results(&open, &sql(), "job"), ["denied", "would-deny", "denied", "would-deny"]);
        assert!(open.protects(&db, None) && !open.protects(&db, Some(Protocol::Tcp)));

        let closed = open.with_default(DefaultAction::Deny);
        assert_eq!(results(&closed, &sql(), "web"), ["would-allow", "denied", "denied", "denied"]);
        assert!(closed.protects(&db, Some(Protocol::Tcp)));
    }

    #[test]
    fn port_keeps_the_rules_of_its_alias() {
        let allowing = policies(&[allow("db", "web"), allow("db-sql", "job")]);
        assert_eq!(results(&allowing, &sql(), "job"), ["allowed"; 4]);
        assert_eq!(results(&allowing, &sql(), "web"), ["denied"; 4]);

        assert_eq!(results(&policies(&[allow("db", "web"), deny("db-sql", "web")]), &sql(), "web"), ["denied"; 4]);
    }

    #[test]
    fn policy_for_the_whole_namespace_takes_no_port_from_its_service() {
        let policies = policies(&[allow("*", "job"), allow("db", "web"), deny("db", "job")]);
        assert_eq!(results(&policies, &sql(), "web")[..2], ["allowed", "denied"]);
        assert_eq!(results(&policies, &sql(), "job")[..2], ["denied", "allowed"]);

        let index = PolicyIndex::new(policies);
        assert!(index.escapes_by_pattern(&sql()[1], &sql()[0]));
        assert!(!index.escapes_by_pattern(&names()[0], &names()[1]));
    }

    #[test]
    fn deny_rule_on_paths_skips_only_further_ports_without_http() {
        let policies = policies(&[
            json!({ "services": ["db"], "action": "Deny", "rules": [{ "to": [{ "paths": ["/admin"] }] }] }),
        ]);
        let detected = ServedPort { protocol: Protocol::Detect, ..port("db", 9090, Some("metrics")) };

        assert!(!policies.protects(&detected.service, Some(Protocol::Udp)));
        assert!(policies.protects(&detected.service, Some(Protocol::Detect)));
        assert_eq!(results(&policies, &sql(), "web"), ["allowed"; 4]);
        assert_eq!(results(&policies, &names(), "web"), ["denied"; 3]);
        assert_eq!(results(&policies, &[detected], "web"), ["denied"]);
    }
}
