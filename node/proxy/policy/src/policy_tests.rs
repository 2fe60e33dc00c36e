//! Runs the tests inside policies.

use std::fmt;
use std::sync::LazyLock;

use starling_proto::{ServiceName, ServicePatterns};

use crate::authorization_policy::{AuthorizationPolicy, Test};
use crate::authorize::{Decision, Mode};
use crate::conditions::{Caller, Request};

static ANYBODY: LazyLock<ServicePatterns> = LazyLock::new(|| "*/*".parse().into_iter().collect());

/// A call that a test or a command asks about.
#[derive(Debug, Clone, Copy)]
pub struct Call<'c> {
    /// `None`: an unknown caller.
    pub from: Option<&'c ServiceName>,
    /// The called service.
    pub to: &'c ServiceName,
    /// Empty for a connection.
    pub method: &'c str,
    /// Path and query.
    pub target: &'c [u8],
    /// Port of the service; 0 if unknown.
    pub port: u16,
}

impl<'c> Call<'c> {
    /// The call as the policies of its service see it.
    #[must_use]
    pub fn request(&self) -> Request<'c> {
        let caller = self.from.map_or(Caller::AnyOf(&ANYBODY), Caller::Service);
        Request::new(caller, self.method.as_bytes(), self.target, self.port)
    }
}

/// A test with another result than expected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestFailure {
    /// Namespace and name of the document.
    pub document: String,
    /// Number of the test, from 1.
    pub test: usize,
    /// The request, its actual result and the reason.
    pub found: String,
}

impl fmt::Display for TestFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: test {}: {}", self.document, self.test, self.found)
    }
}

/// Runs the tests of a policy. If it is audited, all audited policies count. Returns the number of tests, and the failures.
///
/// `decide` returns a decision for each service that a call may reach, or none if no policy concerns it.
#[must_use]
pub fn run_tests(
    policy: &AuthorizationPolicy,
    decide: impl Fn(&Call<'_>) -> Vec<Decision>,
) -> (usize, Vec<TestFailure>) {
    let failures = policy.tests.iter().filter_map(|test| {
        let found = run(test, policy.mode, &decide)?;
        Some(TestFailure { document: policy.label(), test: test.number, found })
    });
    (policy.tests.len(), failures.collect())
}

/// Describes the unexpected result; `None` if the result is as expected.
fn run(test: &Test, mode: Mode, decide: impl Fn(&Call<'_>) -> Vec<Decision>) -> Option<String> {
    let (method, path) = test.http.clone().unwrap_or_default();
    let call = Call { from: Some(&test.from), to: &test.to, method: &method, target: path.as_bytes(), port: test.port };

    let mut decisions = decide(&call);
    if decisions.is_empty() {
        decisions.push(Decision::UNRESTRICTED);
    }

    let mut results = decisions.iter().map(|decision| match mode {
        Mode::Audit => decision.with_audited(),
        Mode::Enforce => (decision.allowed, &decision.reason),
    });
    let (allowed, reason) = results.find(|(allowed, _)| *allowed != test.is_allowed)?;

    let found = if allowed { "allowed" } else { "denied" };
    let request = if method.is_empty() { "a connection".to_owned() } else { format!("{method} {path}") };
    Some(format!("{request} from {} is {found}: {reason}", test.from))
}
