//! All policies of a mesh, and the tests inside them.

use std::fmt;
use std::sync::Arc;

use starling_documents::{DefaultAction, Store};
use starling_proto::ServiceName;

use crate::authorization_policy::{AuthorizationPolicy, KIND, Problem, Test};
use crate::conditions::{Caller, Request};
use crate::decision::{Decision, Mode, Reason};
use crate::path::comparable;
use crate::service_policy::ServicePolicy;

/// All authorization policies of a mesh.
#[derive(Debug, Clone, Default)]
pub struct Policies {
    all: Vec<Arc<AuthorizationPolicy>>,
    default: DefaultAction,
}

impl Policies {
    /// The policies in effect.
    #[must_use]
    pub fn of_store(store: &Store) -> Self {
        let default = store.mesh().map(|mesh| mesh.spec.authorization.default).unwrap_or_default();
        let in_effect = store.effective_of(KIND);
        let all = in_effect.filter_map(|found| AuthorizationPolicy::of_document(found.document).map(Arc::new));
        Self { all: all.collect(), default }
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

    /// What concerns a service; `None` if everybody may call it.
    #[must_use]
    pub fn for_service(&self, service: &ServiceName) -> Option<ServicePolicy> {
        ServicePolicy::new(service, self.iter(), self.default)
    }

    /// All policies.
    pub fn iter(&self) -> impl Iterator<Item = &AuthorizationPolicy> {
        self.all.iter().map(|policy| &**policy)
    }

    /// What this version cannot read, with the policy.
    pub fn unreadable(&self) -> impl Iterator<Item = (&AuthorizationPolicy, &Problem)> {
        self.iter().flat_map(|policy| policy.unreadable().map(move |problem| (policy, problem)))
    }
}

/// A test with another result than expected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestFailure {
    /// Namespace and name of the document.
    pub document: String,
    /// Number of the test, from 1.
    pub test: usize,
    /// What was found.
    pub found: String,
}

impl fmt::Display for TestFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: test {}: {}", self.document, self.test, self.found)
    }
}

/// Runs the tests of a policy as if it were in effect. If it is audited, so are all audited ones. Returns their number and the failures.
#[must_use]
pub fn run_tests(policies: &Policies, policy: &AuthorizationPolicy) -> (usize, Vec<TestFailure>) {
    let failures = policy.tests.iter().filter_map(|test| {
        let found = run(policies, policy.mode, test)?;
        Some(TestFailure { document: policy.label(), test: test.number, found })
    });
    (policy.tests.len(), failures.collect())
}

/// What is wrong; `None` if the result is as expected.
fn run(policies: &Policies, mode: Mode, test: &Test) -> Option<String> {
    let http = test.http.as_ref().map(|(method, path)| (method.as_str(), comparable(path.as_bytes())));
    let request = Request { caller: Caller::Service(&test.from), http, port: test.port };
    let decided = policies.for_service(&test.to).map(|policy| policy.decide(&request));
    let (allowed, reason) = match decided {
        None => (true, Reason::Default),
        Some(Decision { allowed, audited: Some(reason), .. }) if mode == Mode::Audit => (!allowed, reason),
        Some(Decision { allowed, reason, .. }) => (allowed, reason),
    };
    if allowed == test.is_allowed {
        return None;
    }
    let found = if allowed { "allowed" } else { "denied" };
    let what =
        test.http.as_ref().map_or_else(|| "a connection".to_owned(), |(method, path)| format!("{method} {path}"));
    Some(format!("{what} from {} is {found}: {reason}", test.from))
}
