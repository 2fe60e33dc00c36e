//! Finds the backends that a guarded release compares, and the weights to which it falls back.
//!
//! A guarded release moves requests to a new version in steps, and compares that version (the canary) with the old backends.

use std::collections::BTreeSet;

use starling_documents::{Refusal, RefusalKind};
use starling_proto::{ServiceName, joined};
use starling_routes::{Backend, Route};

use crate::instances::{BackendReport, Instances};
use crate::route_effect::parent_port;
use crate::split::{Assignment, Split};

/// The start of a guarded release.
#[derive(Debug)]
pub struct Canary {
    /// The new version.
    pub new: InstanceSet,
    /// The backends that the new version replaces. Empty if the new version has all requests already.
    pub old: Vec<InstanceSet>,
    /// The share of the new version before the release, 0 to 1.
    pub share: f64,
    /// The weights to make permanent before the release starts. They apply whenever no step of the release runs.
    pub fallback: Vec<Assignment>,
}

/// The endpoints that a backend stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceSet {
    /// The service that the endpoints offer.
    pub service: ServiceName,
    /// The `version` label of the instances; `None` for all instances.
    pub version: Option<String>,
    /// The name of a further port; empty for the default port.
    pub port: String,
}

impl InstanceSet {
    /// The version, or else the name of the service.
    pub fn name(&self) -> String {
        self.version.clone().unwrap_or_else(|| self.service.to_string())
    }
}

impl Canary {
    /// Finds the new version, the old backends and the fallback weights.
    ///
    /// `split` gives some weight to the new version, and names no other version. `route` is the parsed document of `split`.
    pub fn new(split: &Split<'_>, route: &Route, instances: &Instances) -> Result<Self, Refusal> {
        let service = split.service;
        let assignment = &split.weights[0];
        let rule = &route.rules[split.index];
        let called = parent_port(route, service);
        let is_new = |backend: &&Backend| assignment.names(backend, service);

        let instance_set = |backend: &Backend| {
            let BackendReport { service: serving, version, .. } = instances.backend(service, called, backend, 0.0);
            let port = instances.offered.backend_port(backend, service, called).unwrap_or(0);
            InstanceSet { port: instances.port_name(&serving, port), service: serving, version }
        };

        let backend = rule.backends.iter().find(is_new).expect("the split has added it");
        check_running(&instances.backend(service, called, backend, 0.0), service, instances)?;
        let new = instance_set(backend);

        let before = split.previous_rule().and_then(|rule| Some((rule, rule.backends.iter().find(is_new)?)));
        let (weight, share) = before.map_or((0, 0.0), |(rule, backend)| (backend.weight, rule.share(backend)));
        let others = rule.backends.iter().filter(|backend| !is_new(backend) && rule.share(backend) > 0.0);
        let old: Vec<_> = others.clone().map(instance_set).collect();

        let has_all_versions = old.iter().any(|set| set.service == new.service && set.version.is_none());
        let successors = match split.finished_rule(instances) {
            Some(finished) => {
                let serving = instances.serving_versions(service, finished);
                let is_released = weight > 0 && serving.iter().all(|version| *version == new.version.as_deref());
                if is_released { BTreeSet::new() } else { serving.into_iter().flatten().collect() }
            }
            None => split.previous_rule().map_or_default(|rule| instances.successors(service, called, rule)),
        };

        // The weights do not separate old from new if an old backend means all versions, if there is no old backend and the
        // new one had no weight, or if the versions that serve (`successors`) do so without regard to the weights.
        let is_unsplit = has_all_versions || (old.is_empty() && weight == 0) || !successors.is_empty();
        if !is_unsplit {
            let kept = others.map(|Backend { service: other, weight, .. }| match other.namespace() {
                namespace if namespace == service.namespace() => Assignment::weight(other.name(), *weight),
                namespace => Assignment::weight(&format!("{}.{namespace}", other.name()), *weight),
            });
            let fallback = kept.chain([Assignment::weight(&assignment.version, weight)]).collect();
            return Self { new, old, share, fallback }.with_running_baseline(service, instances);
        }

        // No weight separates the versions yet, so the fallback gives all requests to the current one.
        let old = current_version(service, &new, successors, instances)?;
        let name = old.version.as_deref().unwrap_or(service.name());
        let fallback = vec![Assignment::percent(name, 100), Assignment::percent(&assignment.version, 0)];
        Self { new, old: vec![old], share: 0.0, fallback }.with_running_baseline(service, instances)
    }

    /// Refuses a release if no old backend runs: nothing could be compared, and the fallback would fail all requests.
    fn with_running_baseline(self, service: &ServiceName, instances: &Instances) -> Result<Self, Refusal> {
        if self.old.is_empty() || self.old.iter().any(|set| instances.runs(&set.service, set.version.as_deref())) {
            return Ok(self);
        }

        let message =
            format!("{} has no running instance to compare with", joined(self.old.iter().map(InstanceSet::name)));
        let hint = format!("`starling split {service} {}=100%` releases without a comparison", self.new.name());
        Err(Refusal::new(RefusalKind::Denied, message, hint))
    }
}

fn check_running(canary: &BackendReport, service: &ServiceName, instances: &Instances) -> Result<(), Refusal> {
    if canary.is_running {
        return Ok(());
    }

    let versions: BTreeSet<_> = instances.versions(service).collect();
    let (kind, hint) = match canary.instances {
        0 if !instances.is_offered(service) => (RefusalKind::NotFound, instances.nearest(service)),
        0 => (RefusalKind::NotFound, format!("start it first; the versions of {service} are: {}", joined(versions))),
        _ => (RefusalKind::Denied, format!("`starling endpoints {}` shows its instances", canary.service)),
    };
    let reason = canary.left_out.as_deref().unwrap_or_default();
    Err(Refusal::new(kind, format!("{} cannot take requests: {reason}", canary.name), hint))
}

/// Finds the old version of a service whose weights do not separate the versions yet. Fails unless there is exactly one.
///
/// `successors` has the versions that serve in place of the weighted ones. If there are any, the old version is among them.
fn current_version(
    service: &ServiceName,
    new: &InstanceSet,
    successors: BTreeSet<&str>,
    instances: &Instances,
) -> Result<InstanceSet, Refusal> {
    if new.service != *service && successors.is_empty() {
        return Ok(InstanceSet { service: service.clone(), version: None, port: String::new() });
    }

    let refuse = |message: String, hint: &str| Err(Refusal::new(RefusalKind::Denied, message, hint));
    if instances.has_unlabelled(service) {
        let hint = "a route could not select it; give each instance the label version";
        return refuse(format!("an instance of {service} has no version"), hint);
    }

    let mut others = if successors.is_empty() { instances.versions(service).collect() } else { successors };
    others.retain(|version| Some(*version) != new.version.as_deref());

    match Vec::from_iter(others)[..] {
        [old] => Ok(InstanceSet { service: service.clone(), version: Some(old.to_owned()), port: new.port.clone() }),
        [] => refuse(format!("{service} has no other version to compare it with"), "start the old version"),
        ref several => {
            let hint = format!("choose the old one first: `starling split {service} VERSION=100%`");
            refuse(format!("{service} has several other versions: {}", joined(several)), &hint)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use starling_manifest::Manifest;

    use super::*;
    use crate::fixture::{finished_rule, instances, orders, route, rule, split_rule, store};
    use crate::preview::table_of;

    /// The old versions for the canary v2, and the weights of the fallback. The error is the message.
    fn start(documents: &[Value], versions: &[&str]) -> Result<(String, String), String> {
        let store = store(documents);
        let table = table_of(&store);
        let service = orders();
        let instances = instances(versions);
        let with_weights = |weights: &[Assignment], inspect: &mut dyn FnMut(&Split<'_>, &Route)| {
            let split = Split::new(&store, &table, Some(&instances), &service, None, weights).unwrap();
            inspect(&split, &Manifest::of_value(&split.document).unwrap().route(&store, None).unwrap());
        };

        let mut canary = None;
        with_weights(&[Assignment::weight("v2", 1)], &mut |split, route| {
            canary = Some(Canary::new(split, route, &instances));
        });
        let canary = canary.unwrap().map_err(|refusal| refusal.message)?;

        let mut weights = String::new();
        with_weights(&canary.fallback, &mut |_, route| {
            weights = joined(route.rules[0].destinations().map(|backend| format!("{backend}={}", backend.weight)));
        });
        Ok((joined(canary.old.iter().map(InstanceSet::name)), weights))
    }

    #[test]
    fn fallback_gives_the_canary_no_more_than_a_split_has() {
        for (before, old, fallback) in [
            (None, "v1", "orders-v1=100, orders-v2=0"),
            (Some("orders=1"), "v1", "orders=0, orders-v1=100, orders-v2=0"),
            (Some("orders-v1=7"), "v1", "orders-v1=7, orders-v2=0"),
            (Some("orders-v1=80 orders-v2=20"), "v1", "orders-v1=80, orders-v2=20"),
            (Some("orders-v1=0 orders-v2=100"), "", "orders-v1=0, orders-v2=100"),
        ] {
            let documents = Vec::from_iter(before.map(|weights| route(&[rule(weights)])));
            assert_eq!(start(&documents, &["v1", "v2"]), Ok((old.to_owned(), fallback.to_owned())));
        }
    }

    #[test]
    fn release_after_a_plain_deployment_compares_with_the_deployed_version() {
        let promoted = [route(&[split_rule("orders-r0=0 orders-r1=100")])];
        let fallback = "orders-r0=0, orders-r1=0, orders-v1=100, orders-v2=0";

        assert_eq!(start(&promoted, &["r0", "v1", "v2"]), Ok(("v1".to_owned(), fallback.to_owned())));
    }

    #[test]
    fn release_over_a_finished_one_compares_with_the_version_that_serves() {
        let finished = [route(&[finished_rule("orders-r0=0 orders-r1=100")])];
        let old = |versions| start(&finished, versions).map(|(old, _)| old);

        assert_eq!(old(&["r0", "r1", "v2"]).unwrap(), "r1");
        assert_eq!(old(&["r0", "v1", "v2"]).unwrap(), "v1");
        assert_eq!(old(&["r1", "v1", "v2"]).unwrap_err(), "orders has several other versions: r1, v1");

        let promoted = [route(&[finished_rule("orders-v1=0 orders-v2=100")])];
        assert_eq!(start(&promoted, &["v1", "v2"]).unwrap().0, "");
    }

    #[test]
    fn release_needs_the_canary_and_one_old_version() {
        for (versions, message) in [
            (&["v1"][..], "orders-v2 cannot take requests: it has no instance"),
            (&["v2"], "orders has no other version to compare it with"),
            (&["v0", "v1", "v2"], "orders has several other versions: v0, v1"),
        ] {
            assert_eq!(start(&[], versions), Err(message.to_owned()));
        }

        let stopped = start(&[route(&[rule("orders-v1=1")])], &["v2"]);
        assert_eq!(stopped, Err("v1 has no running instance to compare with".to_owned()));
    }
}
