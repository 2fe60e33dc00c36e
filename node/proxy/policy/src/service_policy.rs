//! The policies of a mesh by called service, and their decisions on requests, with an index of the rules by caller and
//! path.
//!
//! An *audited* policy is not enforced. The parameter `with_audited` asks for the result as if all audited policies were
//! enforced, and the policies that they replace were gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;
use starling_documents::{DefaultAction, MeshLink, Store};
use starling_proto::{DirectResult, LinkName, PortGuard, Protocol, ServiceName, ServicePatterns};

use crate::authorization_policy::{AuthorizationPolicy, KIND, PolicyDefect};
use crate::authorize::{Action, Decision, Mode, Reason, RuleName};
use crate::conditions::{Caller, Compared, Conditions, Match, Operation, Request};
use crate::path::PathPattern;

/// Maximum number of callers whose indexed rules are cached. A full cache is cleared.
const MAX_CALLERS: usize = 1_024;

/// The policies that select one service. Decisions take the same time however many rules there are, unless many rules
/// match the same path: the rules of each caller are indexed at its first request.
#[derive(Debug)]
pub struct ServicePolicy {
    rules: Vec<ServiceRule>,
    /// Names of the Allow documents that count, indexed like [`Counts`].
    allowing: [Option<Arc<str>>; 2],
    has_audited: bool,
    default: DefaultAction,
    callers: RwLock<BTreeMap<ServiceName, Arc<CallerRules>>>,
    /// Indexed rules for nodes that cannot tell which of their services calls.
    unnamed: RwLock<Vec<(ServicePatterns, Arc<CallerRules>)>>,
}

#[derive(Debug)]
struct ServiceRule {
    conditions: Conditions,
    name: Arc<RuleName>,
    counts: Counts,
}

/// Whether a policy counts: now (index 0), and if the audited policies were enforced (index 1).
type Counts = [bool; 2];

/// The parts of a service's policies that apply to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Only Deny rules.
    DenyRules,
    /// Deny and Allow rules.
    Rules,
    /// Deny and Allow rules, and the default of the mesh if the service has no Allow policy.
    RulesAndDefault,
}

/// How the policies of a service apply to a request, which may have named another service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Terms {
    pub(crate) scope: Scope,
    /// The port that the rules see; `None`: that of the request.
    pub(crate) port: Option<u16>,
    /// The port carries no HTTP, so rules with methods or paths do not match its connections.
    pub(crate) is_opaque: bool,
}

impl Terms {
    /// For a call to the default port of the service itself.
    pub(crate) const OWN: Self = Self { scope: Scope::RulesAndDefault, port: None, is_opaque: false };
}

#[derive(Debug)]
struct CallerRules {
    deny: RuleIndex,
    allow: RuleIndex,
}

impl ServicePolicy {
    /// The policies that select `service`; `None` if there are none and the default is to allow.
    #[must_use]
    pub fn new<'p>(
        service: &ServiceName,
        policies: impl IntoIterator<Item = &'p AuthorizationPolicy>,
        default: DefaultAction,
    ) -> Option<Self> {
        let mut selecting = Vec::new();
        let mut replaced = BTreeSet::new();
        for policy in policies {
            if policy.mode == Mode::Audit {
                replaced.extend(policy.replaces.as_ref().map(|name| (&policy.namespace, name)));
            }
            let selects = policy.selects(service);
            if selects != Match::No {
                selecting.push((policy, selects));
            }
        }
        if selecting.is_empty() && default == DefaultAction::Allow {
            return None;
        }

        let counts = |policy: &AuthorizationPolicy| {
            [policy.mode == Mode::Enforce, !replaced.contains(&(&policy.namespace, &policy.name))]
        };
        let allowing = |with_audited: bool| {
            let allow = selecting.iter().map(|(policy, _)| policy).filter(|policy| policy.action == Action::Allow);
            let names: Vec<_> =
                allow.filter(|policy| counts(policy)[usize::from(with_audited)]).map(|policy| policy.label()).collect();
            (!names.is_empty()).then(|| names.join(", ").into())
        };

        Some(Self {
            allowing: [allowing(false), allowing(true)],
            has_audited: selecting.iter().any(|(policy, _)| counts(policy) != [true; 2]),
            rules: selecting.iter().flat_map(|(policy, selects)| rules_of(policy, *selects, counts(policy))).collect(),
            default,
            callers: RwLock::default(),
            unnamed: RwLock::default(),
        })
    }

    /// Whether a rule can deny a call. Audited policies cannot. `is_opaque`: the port carries no HTTP, so rules that need
    /// a request do not count.
    pub(crate) fn is_enforced(&self, is_opaque: bool) -> bool {
        self.can_deny(is_opaque, false)
    }

    fn can_deny(&self, is_opaque: bool, with_audited: bool) -> bool {
        let can_match = |rule: &ServiceRule| {
            rule.counts[usize::from(with_audited)] && !(is_opaque && rule.conditions.needs_requests())
        };
        self.has_allow_policy(with_audited) || self.rules.iter().any(can_match)
    }

    pub(crate) fn has_allow_policy(&self, with_audited: bool) -> bool {
        self.allowing[usize::from(with_audited)].is_some()
    }

    /// Whether an audit can have another result.
    pub(crate) fn is_audited(&self) -> bool {
        self.has_audited || self.default == DefaultAction::Audit
    }

    /// Whether a rule has methods or paths, so that a request may be allowed although a connection is not.
    #[must_use]
    pub fn reads_requests(&self) -> bool {
        let mut operations = self.rules.iter().flat_map(|rule| &rule.conditions.operations).flat_map(|all| &all.known);
        operations.any(Operation::reads_requests)
    }

    /// Decides on a request.
    #[must_use]
    pub fn decide(&self, request: &Request<'_>) -> Decision {
        let audited = self.is_audited().then(|| self.result(request, Terms::OWN, true));
        Decision::new(self.result(request, Terms::OWN, false), audited)
    }

    /// Whether the request is allowed, and why.
    ///
    /// A matching Deny rule refuses it. Otherwise, if Allow documents select the service, one of their rules must match.
    /// Without Allow documents, the default decides.
    pub(crate) fn result(&self, request: &Request<'_>, terms: Terms, with_audited: bool) -> (bool, Reason) {
        let rules = self.rules_of(request.caller);
        let port = terms.port.unwrap_or(request.port);
        let find = |index: &RuleIndex, action, least: Match| {
            let compared = Compared::new(request, action).at_port(port, terms.is_opaque && request.http.is_none());
            index.find(&compared, |number| {
                let rule = &self.rules[number as usize];
                rule.counts[usize::from(with_audited)] && rule.conditions.match_operation(&compared) >= least
            })
        };
        let reason = |number: u32| Reason::Rule(Arc::clone(&self.rules[number as usize].name));

        let denied = if rules.deny.is_empty() { None } else { find(&rules.deny, Action::Deny, Match::Unknown) };
        if let Some(number) = denied {
            return (false, reason(number));
        }
        if terms.scope == Scope::DenyRules {
            return (true, Reason::Default);
        }

        let Some(documents) = &self.allowing[usize::from(with_audited)] else {
            let is_allowed = match self.default {
                DefaultAction::Allow => true,
                DefaultAction::Audit => !with_audited,
                DefaultAction::Deny => false,
            };
            return (is_allowed || terms.scope == Scope::Rules, Reason::Default);
        };
        match find(&rules.allow, Action::Allow, Match::Yes) {
            Some(number) => (true, reason(number)),
            None => (false, Reason::NoRule(Arc::clone(documents))),
        }
    }

    fn rules_of(&self, caller: Caller<'_>) -> Arc<CallerRules> {
        let known = match caller {
            Caller::Service(service) => {
                let callers = self.callers.read();
                callers.get(service).map(Arc::clone)
            }
            Caller::AnyOf(services) => {
                let unnamed = self.unnamed.read();
                unnamed.iter().find(|(known, _)| known == services).map(|(_, rules)| Arc::clone(rules))
            }
        };
        known.unwrap_or_else(|| self.index(caller))
    }

    fn index(&self, caller: Caller<'_>) -> Arc<CallerRules> {
        let of = |action| {
            let rules = (0..).zip(&self.rules).filter(move |(_, rule)| rule.name.action == action);
            rules.map(|(number, rule)| (number, &rule.conditions))
        };
        let rules = Arc::new(CallerRules {
            deny: RuleIndex::new(of(Action::Deny), caller, Match::Unknown),
            allow: RuleIndex::new(of(Action::Allow), caller, Match::Yes),
        });

        match caller {
            Caller::Service(service) => {
                let mut callers = self.callers.write();
                if callers.len() >= MAX_CALLERS {
                    callers.clear();
                }
                callers.insert(service.clone(), Arc::clone(&rules));
            }
            Caller::AnyOf(services) => {
                let mut unnamed = self.unnamed.write();
                if unnamed.len() >= MAX_CALLERS {
                    unnamed.clear();
                }
                unnamed.push((services.clone(), Arc::clone(&rules)));
            }
        }
        rules
    }
}

fn rules_of(policy: &AuthorizationPolicy, selects: Match, counts: Counts) -> impl Iterator<Item = ServiceRule> {
    (1..).zip(&policy.rules).map(move |(rule, conditions)| {
        let name = RuleName { document: policy.label(), rule, action: policy.action, signer: policy.signer.clone() };
        let mut conditions = conditions.clone();
        conditions.has_unknown |= selects == Match::Unknown;
        ServiceRule { conditions, name: Arc::new(name), counts }
    })
}

type ByPath = BTreeMap<String, Vec<u32>>;

/// Rules with one action, for one caller.
#[derive(Debug, Default)]
struct RuleIndex {
    /// Rules that may match any path.
    always: Vec<u32>,
    /// Rules with paths, by whole path.
    exact: ByPath,
    /// Rules with path prefixes, grouped by the length of the prefix. There are few different lengths.
    prefixes: Vec<(usize, ByPath)>,
    /// All rules with paths, for requests whose path cannot be compared.
    with_path: Vec<u32>,
}

impl RuleIndex {
    /// Indexes the rules that this caller may meet. `least`: [`Match::Unknown`] for Deny rules, [`Match::Yes`] for Allow
    /// rules.
    fn new<'r>(rules: impl Iterator<Item = (u32, &'r Conditions)>, caller: Caller<'_>, least: Match) -> Self {
        let mut index = Self::default();
        for (number, conditions) in rules.filter(|(_, conditions)| conditions.match_caller(caller) >= least) {
            index.add(number, conditions);
        }
        index.prefixes.sort_by_key(|(length, _)| *length);
        index
    }

    fn add(&mut self, number: u32, conditions: &Conditions) {
        // Suffixes are not indexed.
        let indexed = |operation: &Operation| {
            let paths = operation.paths.as_ref().filter(|paths| !paths.has_unknown)?;
            let has_suffix = paths.known.iter().any(|path| matches!(path, PathPattern::Suffix(_)));
            (!has_suffix).then(|| paths.known.clone())
        };
        let operations = conditions.operations.as_ref().filter(|operations| !operations.has_unknown);
        let paths = operations.and_then(|all| all.known.iter().map(indexed).collect::<Option<Vec<_>>>());
        let Some(paths) = paths else { return self.always.push(number) };

        self.with_path.push(number);
        for path in paths.into_iter().flatten() {
            let list = match path {
                PathPattern::Exact(path) => self.exact.entry(path).or_default(),
                PathPattern::Prefix(prefix) | PathPattern::Suffix(prefix) => {
                    let known = self.prefixes.iter().position(|(length, _)| *length == prefix.len());
                    let at = known.unwrap_or_else(|| {
                        self.prefixes.push((prefix.len(), ByPath::default()));
                        self.prefixes.len() - 1
                    });
                    self.prefixes[at].1.entry(prefix).or_default()
                }
            };
            if list.last() != Some(&number) {
                list.push(number);
            }
        }
    }

    const fn is_empty(&self) -> bool {
        self.always.is_empty() && self.with_path.is_empty()
    }

    /// The lowest index of a rule that matches. `is_met` checks the rule with a given index.
    fn find(&self, request: &Compared<'_>, is_met: impl Fn(u32) -> bool) -> Option<u32> {
        let first = |numbers: &[u32]| numbers.iter().copied().find(|number| is_met(*number));
        let of_path = |path: &str| {
            let exact = self.exact.get(path).and_then(|numbers| first(numbers));
            let lengths = self.prefixes.iter().take_while(|(length, _)| *length <= path.len());
            let by_prefix = lengths.filter_map(|(length, by_prefix)| first(by_prefix.get(path.get(..*length)?)?));
            by_prefix.chain(exact).min()
        };
        let by_path = request.least_of_paths(of_path, || first(&self.with_path));
        first(&self.always).into_iter().chain(by_path).min()
    }
}

/// All authorization policies of a mesh.
#[derive(Debug, Clone, Default)]
pub struct Policies {
    all: Vec<Arc<AuthorizationPolicy>>,
    default: DefaultAction,
    audits_ports: bool,
    /// The names of the mesh's links.
    links: Vec<String>,
}

impl Policies {
    /// The policies in effect.
    #[must_use]
    pub fn of_store(store: &Store) -> Self {
        let default = store.mesh().map_or_default(|mesh| mesh.spec.authorization.default);
        let in_effect = store.effective_of(KIND);
        let all = in_effect.filter_map(|found| AuthorizationPolicy::of_document(found.document).map(Arc::new));
        let audits_ports = store.mesh().is_some_and(|mesh| !mesh.spec.all_ports);
        let links = MeshLink::all(store).map(|(document, _)| document.name().name.clone()).collect();
        Self { all: all.collect(), default, audits_ports, links }
    }

    /// Whether this is the local name of a caller in a linked mesh.
    #[must_use]
    pub fn is_foreign(&self, caller: &ServiceName) -> bool {
        LinkName::in_namespace(caller.namespace()).is_some_and(|link| self.links.iter().any(|name| name == link))
    }

    /// The same policies with another one, which replaces the one of the same name.
    #[must_use]
    pub fn with(mut self, policy: AuthorizationPolicy) -> Self {
        self.all.retain(|known| (&known.namespace, &known.name) != (&policy.namespace, &policy.name));
        self.all.push(Arc::new(policy));
        self
    }

    /// The same policies with another default.
    #[must_use]
    pub fn with_default(mut self, default: DefaultAction) -> Self {
        self.default = default;
        self
    }

    /// The same policies with another [`MeshSpec::all_ports`](starling_documents::MeshSpec::all_ports).
    #[must_use]
    pub fn with_all_ports(mut self, all_ports: bool) -> Self {
        self.audits_ports = !all_ports;
        self
    }

    /// Whether the other access paths to a further port are only audited.
    pub(crate) const fn audits_ports(&self) -> bool {
        self.audits_ports
    }

    /// The action for calls that no policy decides.
    #[must_use]
    pub const fn default_action(&self) -> DefaultAction {
        self.default
    }

    /// Whether a port of a service must block traffic that bypasses the mesh. `further_port`: its protocol, unless it
    /// is the default port.
    #[must_use]
    pub fn protects(&self, service: &ServiceName, further_port: Option<Protocol>) -> bool {
        if self.default == DefaultAction::Deny {
            return true;
        }
        if self.audits_ports && further_port.is_some() {
            return false;
        }

        let is_opaque = further_port.is_some_and(|protocol| !protocol.may_be_http());
        self.for_service(service).is_some_and(|policy| policy.is_enforced(is_opaque))
    }

    /// Decides on a direct connection to a port of a pod. No rule can allow it, not even one for any caller.
    #[must_use]
    pub fn decide_direct(&self, guards: &[PortGuard]) -> DirectResult {
        let would_protect = |guard: &PortGuard| {
            let is_opaque = guard.further_port.is_some_and(|protocol| !protocol.may_be_http());
            self.default == DefaultAction::Audit
                || self.for_service(&guard.service).is_some_and(|policy| policy.can_deny(is_opaque, true))
        };

        if guards.iter().any(|guard| self.protects(&guard.service, guard.further_port)) {
            DirectResult::Denied
        } else if guards.iter().any(would_protect) {
            DirectResult::WouldDeny
        } else {
            DirectResult::Allowed
        }
    }

    /// Ranks the names of one port for a call to its address. Highest is a name whose Allow policy names the caller, then one
    /// with any policy.
    #[must_use]
    pub fn relevance(&self, service: &ServiceName, caller: Option<&ServiceName>) -> impl Ord + use<> {
        let names_caller =
            |rule: &Conditions| caller.is_none_or(|caller| rule.match_caller(Caller::Service(caller)) == Match::Yes);
        let rank = |policy: &AuthorizationPolicy| {
            (policy.action == Action::Allow && policy.rules.iter().any(names_caller), policy.mode == Mode::Enforce)
        };
        self.iter().filter(|policy| policy.selects(service) != Match::No).map(rank).max()
    }

    /// Whether a port would lose a policy of `old` if it got the names `new` instead, and none of those has an enforced Allow
    /// policy of its own.
    #[must_use]
    pub fn are_lost(&self, old: &ServiceName, new: &[ServiceName]) -> bool {
        let mut is_lost = false;
        for policy in self.iter() {
            let selects = |service| policy.selects(service) != Match::No;
            match (selects(old), new.iter().any(selects)) {
                (true, false) => is_lost = true,
                (false, true) if policy.action == Action::Allow && policy.mode == Mode::Enforce => return false,
                _ => {}
            }
        }
        is_lost
    }

    /// Whether an enforced Allow policy selects `service`.
    #[must_use]
    pub fn has_allow_policy(&self, service: &ServiceName) -> bool {
        self.iter()
            .filter(|policy| policy.action == Action::Allow && policy.mode == Mode::Enforce)
            .any(|policy| policy.selects(service) != Match::No)
    }

    /// Whether an enforced Allow rule of `service` matches this caller, for at least some requests.
    #[must_use]
    pub fn allows_caller(&self, service: &ServiceName, caller: &ServiceName) -> bool {
        self.iter()
            .filter(|policy| policy.action == Action::Allow && policy.mode == Mode::Enforce)
            .filter(|policy| policy.selects(service) == Match::Yes)
            .flat_map(|policy| &policy.rules)
            .any(|rule| rule.match_caller(Caller::Service(caller)) == Match::Yes)
    }

    /// Whether an Allow policy selects `service` by a name or pattern that leaves out `other`.
    pub(crate) fn allows_separately(&self, service: &ServiceName, other: &ServiceName, with_audited: bool) -> bool {
        let is_replaced = |policy: &AuthorizationPolicy| {
            let mut audited = self.iter().filter(|next| next.mode == Mode::Audit && next.namespace == policy.namespace);
            audited.any(|next| next.replaces.as_ref() == Some(&policy.name))
        };

        self.iter()
            .filter(|policy| policy.action == Action::Allow && policy.namespace == service.namespace())
            .filter(|policy| policy.singles_out(service, other))
            .any(|policy| if with_audited { !is_replaced(policy) } else { policy.mode == Mode::Enforce })
    }

    /// The policies that select a service; `None` if everybody may call it.
    #[must_use]
    pub fn for_service(&self, service: &ServiceName) -> Option<ServicePolicy> {
        ServicePolicy::new(service, self.iter(), self.default)
    }

    /// The policies of a service whose route leads to other services. The default of the mesh is left to those.
    #[must_use]
    pub fn for_parent(&self, parent: &ServiceName) -> Option<ServicePolicy> {
        ServicePolicy::new(parent, self.iter(), DefaultAction::Allow)
    }

    /// Whether `backend` may admit a direct call that the policies of `parent` deny. True in doubt.
    #[must_use]
    pub fn is_more_open(&self, backend: &ServiceName, parent: &ServiceName) -> bool {
        let enforced = |service: &ServiceName, action: Action| -> Vec<&AuthorizationPolicy> {
            let with_action = self.iter().filter(|policy| policy.mode == Mode::Enforce && policy.action == action);
            with_action.filter(|policy| policy.selects(service) != Match::No).collect()
        };
        let covers = |wide: &[&AuthorizationPolicy], narrow: &[&AuthorizationPolicy]| {
            let is_covered = |rule| wide.iter().flat_map(|policy| &policy.rules).any(|known| known.covers(rule));
            let unshared = narrow.iter().filter(|policy| !wide.iter().any(|known| std::ptr::eq(*known, **policy)));
            unshared.flat_map(|policy| &policy.rules).all(is_covered)
        };

        let backend_allows = enforced(backend, Action::Allow);
        let is_open = backend_allows.is_empty() && self.default != DefaultAction::Deny;
        if !is_open && backend_allows.iter().all(|policy| policy.rules.is_empty()) {
            return false;
        }

        let parent_allows = enforced(parent, Action::Allow);
        let allows_more = !parent_allows.is_empty() && (is_open || !covers(&parent_allows, &backend_allows));
        allows_more || !covers(&enforced(backend, Action::Deny), &enforced(parent, Action::Deny))
    }

    /// All policies.
    pub fn iter(&self) -> impl Iterator<Item = &AuthorizationPolicy> {
        self.all.iter().map(|policy| &**policy)
    }

    /// The parts that this version cannot read, each with its policy.
    pub fn unreadable(&self) -> impl Iterator<Item = (&AuthorizationPolicy, &PolicyDefect)> {
        self.iter().flat_map(|policy| policy.unreadable().map(move |problem| (policy, problem)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};
    use starling_proto::path::comparable;

    use super::*;
    use crate::{Call, Effect, run_tests};

    const BY_DEFAULT: &str = "the default of the mesh";

    fn policy(name: &str, spec: &Value) -> AuthorizationPolicy {
        AuthorizationPolicy::new("shop", name, "", spec)
    }

    fn service(name: &str) -> ServiceName {
        name.parse().unwrap()
    }

    /// Decides on `GET /path` of a service, or on a TCP connection without a request.
    fn decide(policies: &[AuthorizationPolicy], default: DefaultAction, from: &str, request: &str) -> Decision {
        let http = request.split_once(' ').map(|(method, target)| (method, comparable(target.as_bytes())));
        let caller = service(from);
        let request = Request { caller: Caller::Service(&caller), http, port: 80 };
        let policy = ServicePolicy::new(&service("orders.shop"), policies, default);
        policy.map_or(Decision { allowed: true, reason: Reason::Default, audited: None }, |policy| {
            policy.decide(&request)
        })
    }

    fn allowed(policies: &[AuthorizationPolicy], from: &str, request: &str) -> bool {
        decide(policies, DefaultAction::Allow, from, request).allowed
    }

    #[test]
    fn policies_are_lost_unless_the_new_name_shares_them_or_has_its_own_allow_policy() {
        let of =
            |name: &str, action: &str| policy(action, &json!({"services": [name], "action": action, "rules": [{}]}));

        for (all, expected) in [
            (vec![], false),
            (vec![of("*", "Allow")], false),
            (vec![of("old", "Allow")], true),
            (vec![of("old", "Deny"), of("*", "Allow")], true),
            (vec![of("old", "Allow"), of("new", "Deny")], true),
            (vec![of("old", "Deny"), of("new", "Allow")], false),
        ] {
            let policies = all.into_iter().fold(Policies::default(), Policies::with);
            assert_eq!(policies.are_lost(&service("old.shop"), &[service("new.shop")]), expected, "{policies:?}");
        }
    }

    #[test]
    fn every_kind_of_audit_predicts_the_denial_of_a_direct_connection() {
        let with = |name: &str, mode: &str| {
            Policies::default().with(policy(name, &json!({ "services": [name], "mode": mode, "rules": [{}] })))
        };
        let guards = [PortGuard { service: service("orders.shop"), further_port: Some(Protocol::Tcp) }];

        for (policies, expected) in [
            (with("cart", "Enforce"), DirectResult::Allowed),
            (with("orders", "Audit"), DirectResult::WouldDeny),
            (with("orders", "Enforce").with_all_ports(false), DirectResult::WouldDeny),
            (with("orders", "Enforce"), DirectResult::Denied),
            (Policies::default().with_default(DefaultAction::Audit), DirectResult::WouldDeny),
            (Policies::default().with_default(DefaultAction::Deny), DirectResult::Denied),
        ] {
            assert_eq!(policies.decide_direct(&guards), expected, "{policies:?}");
        }
    }

    #[test]
    fn deny_comes_before_allow_and_allow_before_the_default() {
        let allow = |rules: Value| policy("allow", &json!({ "services": ["orders"], "rules": rules }));
        let deny = |rules: Value| policy("deny", &json!({ "services": ["orders"], "action": "Deny", "rules": rules }));
        let web = json!([{ "from": [{ "service": "web" }] }]);
        let all = json!([{}]);
        for (name, policies, default, expected, reason) in [
            ("nothing selects it", vec![], DefaultAction::Allow, true, BY_DEFAULT),
            ("denied by default", vec![], DefaultAction::Deny, false, BY_DEFAULT),
            (
                "an Allow rule matches",
                vec![allow(web.clone())],
                DefaultAction::Deny,
                true,
                "Allow rule 1 of shop/allow",
            ),
            (
                "no rules: nothing is allowed",
                vec![allow(json!([]))],
                DefaultAction::Allow,
                false,
                "no Allow rule of shop/allow",
            ),
            ("an empty rule allows all", vec![allow(all.clone())], DefaultAction::Deny, true, "Allow rule 1"),
            ("Deny wins", vec![allow(all.clone()), deny(web)], DefaultAction::Allow, false, "Deny rule 1 of shop/deny"),
            (
                "a Deny document without rules denies nothing",
                vec![deny(json!([]))],
                DefaultAction::Allow,
                true,
                BY_DEFAULT,
            ),
            ("an empty Deny rule denies all", vec![deny(all)], DefaultAction::Allow, false, "Deny rule 1"),
        ] {
            let decision = decide(&policies, default, "web.shop", "GET /");
            assert_eq!(decision.allowed, expected, "{name}");
            assert!(decision.reason.to_string().contains(reason), "{name}: {}", decision.reason);
        }
    }

    #[test]
    fn conditions_of_a_rule_must_all_hold_and_one_entry_of_each_list() {
        let rule = json!({
            "from": [{ "service": "web" }, { "service": "batch/*" }],
            "to": [{ "methods": ["GET", "HEAD"], "paths": ["/items/*", "/health"] }, { "methods": ["POST"], "ports": [80] }],
        });
        let policies = [policy("orders", &json!({ "services": ["or*"], "rules": [rule] }))];
        for (from, request, expected) in [
            ("web.shop", "GET /items/1?x", true),
            ("web.shop", "GET /health", true),
            ("web.shop", "GET /other", false),
            ("web.shop", "DELETE /items/1", false),
            ("web.shop", "POST /other", true),
            ("night.batch", "HEAD /items/", true),
            ("web", "GET /items/1", false),
            ("api.shop", "GET /items/1", false),
            ("web.shop", "GET /%69tems/1", true),
        ] {
            assert_eq!(allowed(&policies, from, request), expected, "{from} {request}");
        }
    }

    #[test]
    fn condition_that_cannot_be_decided_matches_in_deny_rules_only() {
        let rules = [
            ("a path on a TCP connection", json!([{ "to": [{ "paths": ["/admin/*"] }] }]), "tcp"),
            ("a method on a TCP connection", json!([{ "to": [{ "methods": ["GET"] }] }]), "tcp"),
            ("an ambiguous path", json!([{ "to": [{ "paths": ["/admin/*"] }] }]), "GET /x/../admin/a"),
            ("an unknown caller condition", json!([{ "from": [{ "cidr": "10.0.0.0/8" }] }]), "GET /"),
            ("an unknown request condition", json!([{ "to": [{ "headers": ["a"] }] }]), "GET /"),
            ("an unknown condition of the rule", json!([{ "when": [] }]), "GET /"),
            ("a path of a later form", json!([{ "to": [{ "paths": ["/a/{id}/*/b*"] }] }]), "GET /other"),
            ("ports of a later form", json!([{ "to": [{ "ports": ["8000-8100"] }] }]), "GET /"),
            ("a method of a later form", json!([{ "to": [{ "methods": ["G*", 1] }] }]), "GET /"),
            ("a caller of a later form", json!([{ "from": [{ "service": { "label": "a" } }] }]), "GET /"),
            ("a caller without an object", json!([{ "from": ["web"] }]), "GET /"),
            ("a request without an object", json!([{ "to": "GET /" }]), "GET /"),
            ("an empty list of callers", json!([{ "from": [] }]), "GET /"),
            ("no list of callers", json!([{ "from": null }]), "GET /"),
            ("an empty list of requests", json!([{ "to": [] }]), "GET /"),
            ("an empty list of methods", json!([{ "to": [{ "methods": [], "paths": ["/"] }] }]), "GET /"),
            ("an empty list of paths", json!([{ "to": [{ "paths": [] }] }]), "GET /"),
            ("an empty list of ports", json!([{ "to": [{ "ports": [] }] }]), "GET /"),
            ("a rule of a later form", json!(["web"]), "GET /"),
            ("rules of a later form", json!({ "web": "GET /" }), "GET /"),
        ];
        for (name, rules, request) in rules {
            for (action, expected) in [("Deny", false), ("Allow", false)] {
                let policies = [policy("p", &json!({ "services": ["orders"], "action": action, "rules": rules }))];
                assert_eq!(allowed(&policies, "web.shop", request), expected, "{action}: {name}");
            }
        }
        let port =
            [policy("p", &json!({ "services": ["*"], "action": "Deny", "rules": [{ "to": [{ "ports": [5432] }] }] }))];
        assert!(allowed(&port, "web.shop", "tcp"), "a port is always known");
    }

    #[test]
    fn unnamed_caller_may_be_any_service_of_its_node() {
        let rules = json!([{ "from": [{ "service": "web" }] }]);
        let decide = |action: &str, services: &[&str]| {
            let policies = [policy("p", &json!({ "services": ["orders"], "action": action, "rules": rules }))];
            let policy = ServicePolicy::new(&service("orders.shop"), &policies, DefaultAction::Allow).unwrap();
            let services = services.iter().map(|service| service.parse().unwrap()).collect();
            policy.decide(&Request { caller: Caller::AnyOf(&services), http: None, port: 80 }).allowed
        };
        assert!(!decide("Deny", &["shop/w*"]) && decide("Deny", &["shop/api"]) && decide("Deny", &[]));
        assert!(!decide("Allow", &["shop/web"]));
    }

    #[test]
    fn audited_documents_change_nothing_and_tell_what_they_would() {
        let audited = |action: &str| {
            policy(
                "new",
                &json!({ "services": ["orders"], "action": action, "mode": "Audit", "rules": [{ "from": [{ "service": "web" }] }] }),
            )
        };
        let decision = decide(&[audited("Deny")], DefaultAction::Allow, "web.shop", "GET /");
        assert!(decision.allowed && decision.audited.unwrap().to_string().contains("Deny rule 1 of shop/new"));
        let decision = decide(&[audited("Allow")], DefaultAction::Allow, "api.shop", "GET /");
        assert!(decision.allowed && decision.audited.unwrap().to_string().contains("no Allow rule of shop/new"));
        assert_eq!(decide(&[audited("Allow")], DefaultAction::Allow, "web.shop", "GET /").audited, None);
        let decision = decide(&[], DefaultAction::Audit, "web.shop", "GET /");
        assert_eq!((decision.allowed, decision.audited), (true, Some(Reason::Default)));
        // A call that an audited document allows would be allowed, even if nothing else decides.
        assert_eq!(decide(&[audited("Allow")], DefaultAction::Audit, "web.shop", "GET /").audited, None);
    }

    #[test]
    fn tests_of_an_audited_document_run_as_if_it_were_enforced() {
        let spec = |mode: &str| {
            json!({
                "services": ["orders"], "mode": mode,
                "rules": [{ "from": [{ "service": "web" }], "to": [{ "ports": [80] }] }],
                "tests": [
                    { "from": "web", "request": "GET /", "port": 80, "expect": "allowed" },
                    { "from": "web", "request": "GET /", "port": 81, "expect": "denied" },
                    { "from": "api", "request": "GET /", "port": 80, "expect": "denied" },
                ],
            })
        };
        for mode in ["Enforce", "Audit"] {
            let policy = policy("orders", &spec(mode));
            let policies = Policies::default().with(policy.clone());
            let decide = |call: &Call<'_>| {
                policies.for_service(call.to).iter().map(|policy| policy.decide(&call.request())).collect()
            };
            assert_eq!(run_tests(&policy, decide), (3, vec![]), "{mode}");
        }
    }

    #[test]
    fn policy_that_this_version_cannot_read_refuses_in_doubt() {
        let web = json!([{ "from": [{ "service": "web" }] }]);
        for (name, spec, web_is_allowed, api_is_allowed) in [
            ("an action", json!({ "services": ["orders"], "action": "Throttle", "rules": web }), false, false),
            (
                "a mode of a Deny",
                json!({ "services": ["orders"], "action": "Deny", "mode": "Warn", "rules": web }),
                false,
                true,
            ),
            ("a mode of an Allow", json!({ "services": ["orders"], "mode": "Warn", "rules": web }), false, false),
            ("services", json!({ "services": [{ "label": "a" }], "action": "Deny", "rules": web }), false, true),
            ("one of the services", json!({ "services": ["stock", 1], "action": "Deny", "rules": web }), false, true),
            ("no services", json!({ "selector": {}, "action": "Deny", "rules": web }), false, true),
            ("services of an Allow", json!({ "services": [], "rules": web }), false, false),
            ("rules in a new key", json!({ "services": ["orders"], "action": "Deny", "when": web }), false, false),
            ("everything", json!("deny web"), false, false),
            ("an action for another service", json!({ "services": ["stock"], "action": "Throttle" }), true, true),
        ] {
            let policies = [policy("later", &spec)];
            let found = ["web.shop", "api.shop"].map(|caller| allowed(&policies, caller, "GET /"));
            assert_eq!(found, [web_is_allowed, api_is_allowed], "{name}");
            assert!(policies[0].unreadable().count() > 0, "{name}");
            let elsewhere = ServicePolicy::new(&service("orders"), &policies, DefaultAction::Allow);
            assert!(elsewhere.is_none(), "{name}: another namespace");
        }
    }

    #[test]
    fn deny_rule_matches_what_programs_treat_alike() {
        let decide = |action: &str, to: Value, request: &str| {
            let rules = json!([{ "to": [to] }]);
            allowed(
                &[policy("p", &json!({ "services": ["orders"], "action": action, "rules": rules }))],
                "web.shop",
                request,
            )
        };
        for (pattern, alike, others) in [
            (
                "/backup",
                &[
                    "/backup",
                    "/backup/",
                    "/BackUp",
                    "/backup.json",
                    "/backup/?all",
                    "/backup%20",
                    "/backup.",
                    "/%62ackup/",
                ][..],
                &["/backup/1", "/backups", "/a/backup", "/"][..],
            ),
            ("/admin/*", &["/admin/x", "/ADMIN/x", "/admin", "/Admin.json"], &["/administer", "/a/admin"]),
            ("/Admin.php", &["/admin.php", "/admin.PHP/users/1"], &["/admin", "/admin.phps", "/x/admin.php"]),
            ("*.php", &["/a.php", "/a/b.PHP", "/a.php/", "/a.php/users"], &["/a.php5", "/php"]),
            ("/caf%C3%A9", &["/caf%C3%A9", "/CAF%C3%89/"], &["/cafe"]),
            ("/", &["/", ""], &["/a"]),
            ("/.git/*", &["/.git", "/.GIT/config"], &["/", "/git"]),
            ("/shop.Orders/Buy", &["/shop.Orders/Buy"], &["/shop.Orders/List"]),
        ] {
            let to = json!({ "paths": [pattern] });
            for path in alike {
                assert!(!decide("Deny", to.clone(), &format!("GET {path}")), "{pattern} refuses {path}");
            }
            for path in others {
                assert!(decide("Deny", to.clone(), &format!("GET {path}")), "{pattern} does not refuse {path}");
                assert!(!decide("Allow", to.clone(), &format!("GET {path}")), "{pattern} does not allow {path}");
            }
            let exact = alike.iter().filter(|path| decide("Allow", to.clone(), &format!("GET {path}")));
            assert!(exact.count() <= 2, "an Allow rule takes {pattern} literally");
        }
        let get = json!({ "methods": ["GET", "DELETE"] });
        for (method, is_denied) in [("GET", true), ("DELete", true), ("delete", true), ("HEAD", true), ("POST", false)]
        {
            assert_eq!(decide("Deny", get.clone(), &format!("{method} /")), !is_denied, "{method}");
            assert_eq!(decide("Allow", get.clone(), &format!("{method} /")), method == "GET", "{method}");
        }
    }

    #[test]
    fn mistakes_are_found_before_a_document_is_signed() {
        let rule = |rule: Value| json!({ "services": ["orders"], "rules": [rule] });
        let test = |test: Value| json!({ "services": ["orders"], "tests": [test] });
        for (spec, key, hint) in [
            (json!({ "services": [] }), "spec.services", "add an entry"),
            (json!({ "services": "orders" }), "spec.services", "did you mean [\"orders\"]?"),
            (json!({ "services": ["orders.mesh"] }), "spec.services[0]", "did you mean orders?"),
            (json!({ "services": ["orders.shop.mesh"] }), "spec.services[0]", "did you mean orders?"),
            (json!({ "services": ["bank/x"] }), "spec.services[0]", "write the name alone"),
            (json!({ "service": ["orders"], "services": ["orders"] }), "spec.service", "did you mean services?"),
            (json!({ "services": ["orders"], "from": [] }), "spec.from", "from belongs into an entry of spec.rules"),
            (json!({ "services": ["orders"], "action": "DENY" }), "spec.action", "did you mean Deny?"),
            (json!({ "services": ["orders"], "action": "Deny" }), "spec", "rules: [{}] refuses all"),
            (json!({ "services": ["orders"], "mode": "off" }), "spec.mode", "write Enforce or Audit"),
            (rule(json!({ "methods": ["GET"] })), "spec.rules[0].methods", "methods belongs into an entry of rules.to"),
            (rule(json!({ "from": ["web"] })), "spec.rules[0].from[0]", "write { service: web }"),
            (rule(json!({ "from": [{}] })), "spec.rules[0].from[0]", "write { service: NAME }"),
            (
                rule(json!({ "from": [{ "service": "web.mesh" }] })),
                "spec.rules[0].from[0].service",
                "did you mean web?",
            ),
            (
                rule(json!({ "from": [{ "service": "My_Web" }] })),
                "spec.rules[0].from[0].service",
                "did you mean my-web?",
            ),
            (rule(json!({ "to": [{}] })), "spec.rules[0].to[0]", "leave out `to`"),
            (rule(json!({ "to": [{ "paths": ["a"] }] })), "spec.rules[0].to[0].paths[0]", ""),
            (rule(json!({ "to": [{ "methods": ["get"] }] })), "spec.rules[0].to[0].methods[0]", "did you mean GET?"),
            (
                rule(json!({ "to": [{ "methods": ["DELTE"] }] })),
                "spec.rules[0].to[0].methods[0]",
                "did you mean DELETE?",
            ),
            (rule(json!({ "to": [{ "methods": ["*"] }] })), "spec.rules[0].to[0].methods[0]", "leave out `methods`"),
            (rule(json!({ "to": [{ "ports": ["80"] }] })), "spec.rules[0].to[0].ports[0]", "did you mean 80?"),
            (rule(json!({ "to": [{ "ports": [0] }] })), "spec.rules[0].to[0].ports[0]", "write a number"),
            (test(json!({ "from": "web" })), "spec.tests[0]", "write expect: allowed, or denied"),
            (test(json!({ "from": "web", "expect": "deny" })), "spec.tests[0].expect", "did you mean denied?"),
            (test(json!({ "from": "web", "to": "a.bank", "expect": "denied" })), "spec.tests[0].to", ""),
            (
                test(json!({ "from": "web", "request": "/a", "expect": "denied" })),
                "spec.tests[0].request",
                "write a method and a path",
            ),
        ] {
            let policy = policy("p", &spec);
            let problems = policy.problems().iter().filter(|problem| problem.effect != Effect::Suspicious);
            let found: Vec<_> = problems.map(|problem| (&*problem.key, &*problem.hint)).collect();
            assert!(found.len() == 1 && found[0].0 == key && found[0].1.contains(hint), "{spec}: {found:?}");
        }
        for (spec, key) in [
            (rule(json!({ "to": [{ "paths": ["/admin/.*"] }] })), "spec.rules[0].to[0].paths[0]"),
            (rule(json!({ "to": [{ "paths": ["/items/:id"] }] })), "spec.rules[0].to[0].paths[0]"),
            (rule(json!({ "to": [{ "methods": ["FROBNICATE"] }] })), "spec.rules[0].to[0].methods[0]"),
            (
                json!({ "services": ["a"], "rules": [{ "from": [{ "service": "web" }] }, { "to": [{ "methods": ["GET"] }] }] }),
                "spec.rules[1]",
            ),
        ] {
            let policy = policy("p", &spec);
            let found: Vec<_> = policy.problems().iter().map(|problem| (&*problem.key, problem.effect)).collect();
            assert_eq!(found, [(key, Effect::Suspicious)], "{spec}");
        }
        let valid = json!({ "services": ["*"], "rules": [{}], "tests": [{ "from": "web.bank", "to": "a", "expect": "allowed" }] });
        assert_eq!(policy("p", &valid).problems(), []);
    }

    proptest! {
        /// The index finds the same as a look at every rule.
        #[test]
        fn index_changes_no_decision(
            rules in proptest::collection::vec((0..3_usize, "/(a|ab|a/b)?[*]?", any::<bool>()), 0..12),
            path in "/(a|ab|a/b|a/bc)?",
            caller in 0..3_usize,
        ) {
            let names = ["web", "api", "*"];
            let written = |(from, path, has_path): &(usize, String, bool)| {
                let mut rule = json!({ "from": [{ "service": names[*from] }] });
                if *has_path {
                    rule["to"] = json!([{ "paths": [path] }]);
                }
                rule
            };
            let spec = json!({ "services": ["orders"], "rules": rules.iter().map(written).collect::<Vec<_>>() });
            let caller = ["web", "api", "other"][caller];
            let found = decide(&[policy("p", &spec)], DefaultAction::Allow, &format!("{caller}.shop"), &format!("GET {path}"));
            let matching = rules.iter().position(|(from, pattern, has_path)| {
                let path_matches = pattern.parse::<crate::PathPattern>().is_ok_and(|pattern| pattern.matches(&path));
                (names[*from] == "*" || names[*from] == caller) && (!has_path || path_matches)
            });
            let rule = match &found.reason { Reason::Rule(name) => Some(name.rule - 1), _ => None };
            prop_assert_eq!((found.allowed, rule), (matching.is_some(), matching));
        }
    }

    #[test]
    fn next_version_of_a_policy_is_audited_beside_it() {
        let allow = |from: &str, more: Value| {
            let mut spec = json!({ "services": ["orders"], "rules": [{ "from": [{ "service": from }] }] });
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            spec
        };
        let next = allow("web", json!({ "mode": "Audit", "replaces": "orders" }));
        let policies = [policy("orders", &allow("*", json!({}))), policy("next", &next)];
        let of = |from| decide(&policies, DefaultAction::Allow, from, "GET /");
        assert!(of("web.shop").allowed && of("web.shop").audited.is_none());
        let batch = of("batch.shop");
        assert!(batch.allowed, "the version before stays in force");
        assert_eq!(batch.audited.unwrap().to_string(), "no Allow rule of shop/next matches");
        assert!(policies[1].problems().is_empty());
        let enforced = policy("next", &allow("web", json!({ "replaces": "orders" })));
        assert_eq!(enforced.problems()[0].effect, Effect::Useless);
    }
}
