//! Checks new policies against the policies in effect.

use std::collections::BTreeSet;

use serde_json::Value;
use starling_documents::{DocumentName, Refusal, RefusalKind, Store};
use starling_policy::{AuthorizationPolicy, Decision, KIND, TestFailure};
use starling_routes::Authorizer;

use crate::manifest::Manifest;

/// Runs the tests of the new policies and of the policies in effect. Returns the number of tests.
///
/// A test covers services of its own namespace only. So tests of one namespace cannot block changes in another.
pub fn test_all(before: &Authorizer, after: &Authorizer, manifests: &[Manifest]) -> Result<usize, Refusal> {
    let new: Vec<&AuthorizationPolicy> = manifests.iter().filter_map(Manifest::policy).collect();
    let mut count = 0;
    let mut failures = Vec::new();
    let mut broken = BTreeSet::new();

    for policy in after.policies().iter() {
        let is_new = new.iter().any(|other| (&other.namespace, &other.name) == (&policy.namespace, &policy.name));
        let (tests, failed) = run_tests(after, policy);
        count += tests;

        if is_new {
            failures.extend(failed.iter().map(ToString::to_string));
        } else if !failed.is_empty() {
            // A test that already failed before the change does not block it.
            let (_, earlier_failures) = run_tests(before, policy);
            let already_failing: BTreeSet<usize> = earlier_failures.iter().map(|failure| failure.test).collect();
            let failed = failed.iter().filter(|failure| !already_failing.contains(&failure.test));
            let failed: Vec<String> = failed.map(ToString::to_string).collect();
            if !failed.is_empty() {
                broken.insert(format!("{}/{}", policy.namespace, policy.name));
            }
            failures.extend(failed);
        }
    }

    if failures.is_empty() {
        return Ok(count);
    }

    let message = format!("{} of {count} tests failed\n{}", failures.len(), failures.join("\n"));
    let hint = match broken.first() {
        Some(name) => format!(
            "{name} is in effect and expects this: if it should change, put it into the file, too, with the right tests \
             (`starling get {KIND} {name} -o yaml`)"
        ),
        None => String::new(),
    };
    Err(Refusal::new(RefusalKind::Failed, message, hint))
}

fn run_tests(authorizer: &Authorizer, policy: &AuthorizationPolicy) -> (usize, Vec<TestFailure>) {
    starling_policy::run_tests(policy, |call| {
        let mut arrivals = authorizer.decide(call);

        // The policies of another namespace must not decide a test. So if a route leads there, decide again without the
        // route.
        if arrivals.iter().any(|arrival| arrival.service.namespace() != policy.namespace) {
            arrivals = authorizer.decide_by_rule(call, None);
        }

        arrivals.into_iter().map(|arrival| arrival.decision.unwrap_or(Decision::UNRESTRICTED)).collect()
    })
}

/// Fails if an enforced policy would change to the mode `Audit`, which ends its enforcement.
pub fn check_mode(store: &Store, manifest: &Manifest) -> Result<(), Refusal> {
    let name = manifest.document_name();
    let mode = |spec: &Value| spec.get("mode").and_then(Value::as_str).map(str::to_owned);
    let before = store.effective(&name).and_then(|found| serde_json::from_slice::<Value>(found.document.body()?).ok());
    let is_enforced = before.is_some_and(|spec| mode(&spec).as_deref() != Some("Audit"));
    if manifest.policy().is_none() || !is_enforced || mode(&manifest.spec).as_deref() != Some("Audit") {
        return Ok(());
    }

    let message = format!("{name} is enforced now, and the mode Audit would end that");
    let hint = format!(
        "to audit the new version while the old one stays enforced, give it another name and `replaces: {}`; --force \
         ends the enforcement",
        name.name
    );
    Err(Refusal::new(RefusalKind::Denied, message, hint))
}

/// The services that an `Allow` policy restricts: none in the mode `Audit`. Returns `None` for a `Deny` or unreadable
/// policy.
pub fn services_of_allow(body: &[u8]) -> Option<Vec<String>> {
    let spec: Value = serde_json::from_slice(body).ok()?;
    match (spec.get("action").and_then(Value::as_str), spec.get("mode").and_then(Value::as_str)) {
        (None | Some("Allow"), None | Some("Enforce")) => {
            let services = spec.get("services")?.as_array()?;
            services.iter().map(|service| Some(service.as_str()?.to_owned())).collect()
        }
        (None | Some("Allow"), Some("Audit")) => Some(Vec::new()),
        _ => None,
    }
}

/// Fails if `replaces` names no policy: the audit would then report no differences.
pub fn check_replaced(store: &Store, manifests: &[Manifest], manifest: &Manifest) -> Result<(), Refusal> {
    let Some(replaced) = manifest.policy().and_then(|policy| policy.replaces.as_ref()) else { return Ok(()) };
    let name = DocumentName { name: replaced.clone(), ..manifest.document_name() };
    let is_in_effect = store.effective(&name).is_some_and(|found| found.document.body().is_some());
    if name != manifest.document_name() && (is_in_effect || manifests.iter().any(|other| other.document_name() == name))
    {
        return Ok(());
    }

    let message = format!("{}: spec.replaces: there is no other policy {name}", manifest.document_name());
    Err(Refusal::new(RefusalKind::NotFound, message, "`starling get AuthorizationPolicy` lists all"))
}
