//! Finishes a split, and changes one that is finished.
//!
//! The weights of a finished split do not say which versions serve, because plain deployments may have followed it.

use serde_json::{Value, json};
use starling_documents::{Refusal, RefusalKind, Store};
use starling_manifest::Manifest;
use starling_proto::version::{VersionScope, has_name, version_name};
use starling_proto::{Finding, clock, joined};
use starling_routes::{
    DemotionLimit, MAX_BACKENDS, OTHER_VERSIONS_GROUP, OTHER_VERSIONS_KIND, Route, Rule, finished_mark,
};

use super::{Assignment, Split, list};
use crate::instances::Instances;

impl<'s> Split<'s> {
    /// Marks the split as finished. Every other version that has an instance gets weight 0, and so is demoted.
    ///
    /// Call [`Self::check_finished`] afterwards, because nodes ignore the mark on some splits.
    pub fn finish(&mut self, instances: Option<&Instances>) {
        self.must_finish = true;

        let running = instances.iter().flat_map(|instances| instances.versions(self.service));
        let mut losers: Vec<_> = running.filter(|label| !self.has_backend(label)).collect();
        losers.sort_unstable();
        losers.dedup();
        let losers: Vec<_> = losers.into_iter().map(|label| Assignment::weight(label, 0)).collect();
        self.set_weights(&losers, instances);

        let backends = list(&mut self.document["spec"]["rules"][self.index]["backendRefs"]);
        let Some((fallback, others)) =
            backends.split_last_mut().filter(|(last, _)| last["kind"] == OTHER_VERSIONS_KIND)
        else {
            return;
        };

        let weight =
            |backend: &Value| backend["weight"].as_u64().and_then(|weight| weight.try_into().ok()).unwrap_or(1);
        let others = others.iter().map(|backend| (backend["name"].as_str().unwrap_or_default(), weight(backend)));
        fallback["name"] = json!(finished_mark(others));
        self.limit_demotions(instances);
    }

    /// Restricts each demotion to the present instances, unless a command has named the version with weight 0. Such a version
    /// is not released yet, or has failed its release.
    fn limit_demotions(&mut self, instances: Option<&Instances>) {
        let previous = self.previous_rule();
        let deployments: Vec<_> = instances.into_iter().flat_map(|all| all.deployments(self.service)).collect();

        // A banned version that runs is the previous one of a release by hand.
        let stays_whole = |scope: &VersionScope<'_>| {
            let is_running = deployments.iter().any(|deployment| scope.contains(*deployment));
            scope.until_ms == u64::MAX && (self.was_finished() || !is_running)
        };
        let unweighted = previous.into_iter().flat_map(|rule| rule.unweighted_versions(self.service));
        let whole: Vec<_> = unweighted.filter(stays_whole).map(|scope| scope.name).collect();

        let prefix = format!("{}-", self.service.name());
        let backends =
            self.document["spec"]["rules"][self.index]["backendRefs"].as_array().map_or(&[][..], Vec::as_slice);
        let is_limited = |backend: &Value| {
            let version = backend["name"].as_str().and_then(|name| name.strip_prefix(&prefix));
            let is_loser = backend["weight"] == 0 && backend["kind"] != OTHER_VERSIONS_KIND;
            is_loser && version.is_some_and(|version| !self.names(version) && !whole.iter().any(|name| name == version))
        };
        let limited = backends.iter().take(MAX_BACKENDS).enumerate().filter(|(_, backend)| is_limited(backend));
        let limited = limited.fold(0, |bits, (index, _)| bits | 1 << index);
        if limited == 0 || backends.len() >= MAX_BACKENDS {
            return;
        }

        // A repeated command changes nothing, unless a demoted version was deployed again. The clock of a host may be ahead.
        let is_current = |rule: &&Rule| {
            let mut labels = deployments.iter().filter(|deployment| !rule.demotes(self.service, **deployment));
            labels.all(|deployment| deployment.label.is_none_or(|label| rule.is_winner(self.service, label)))
        };
        let unchanged =
            previous.filter(is_current).and_then(Rule::demotion_limit).filter(|old| old.backends == limited);
        let until_ms = deployments.iter().map(|deployment| deployment.time_ms).fold(clock::now_millis(), u64::max);

        let name = unchanged.unwrap_or(DemotionLimit { until_ms, backends: limited }).name();
        let backend = json!({ "group": OTHER_VERSIONS_GROUP, "kind": OTHER_VERSIONS_KIND, "name": name, "weight": 0 });
        list(&mut self.document["spec"]["rules"][self.index]["backendRefs"]).push(backend);
    }

    /// Finishes the split, unless nodes would ignore that, or it would admit an instance without a version.
    pub fn finish_if_possible(&mut self, store: &Store, instances: Option<&Instances>) {
        let unfinished = self.document.clone();
        self.finish(instances);

        let route = Manifest::of_value(&self.document).ok().and_then(|manifest| manifest.route(store, None));
        let is_possible = route.is_some_and(|route| self.check_finished(&route).is_ok())
            && instances.is_none_or(|instances| self.check_finish(instances).is_ok());
        if !is_possible {
            self.document = unfinished;
            self.must_finish = false;
        }
    }

    /// Whether the split was finished before this change.
    pub fn was_finished(&self) -> bool {
        self.previous_rule().is_some_and(|rule| rule.winner().is_some())
    }

    /// Removes the backends of the demoted versions, which weight 0 would now ban. As other versions, they still serve only
    /// if no weighted one runs.
    pub fn keep_demotions(&mut self) {
        let demoted = self.previous_rule().into_iter().flat_map(|rule| rule.demoted_versions(self.service));
        let demoted: Vec<_> = demoted.map(|scope| format!("{}-{}", self.service.name(), scope.name)).collect();

        let backends = list(&mut self.document["spec"]["rules"][self.index]["backendRefs"]);
        backends.retain(|backend| backend["weight"] != 0 || demoted.iter().all(|name| backend["name"] != *name));
    }

    fn has_backend(&self, label: &str) -> bool {
        let name = format!("{}-{}", self.service.name(), version_name(label));
        let mut backends = self.document["spec"]["rules"][self.index]["backendRefs"].as_array().into_iter().flatten();
        backends.any(|backend| backend["name"] == name)
    }

    /// Refuses a split that cannot be finished. `route` is the parsed [`Self::document`].
    pub fn check_finished(&self, route: &Route) -> Result<(), Refusal> {
        let rule = &route.rules[self.index];
        if rule.winner().is_some() {
            return Ok(());
        }

        let weighted = rule.backends.iter().filter(|backend| rule.share(backend) > 0.0);
        let reason = if weighted.count() != 1 {
            "one version must have all the weight"
        } else if !rule.has_failover {
            "its route has failover turned off"
        } else if rule.other_versions.is_none() {
            "its backend is a service, not a version"
        } else {
            "its backends have filters of their own"
        };
        let hint = "without --finish, the weights apply until you change them";
        Err(Refusal::new(RefusalKind::Invalid, format!("the split cannot be finished: {reason}"), hint))
    }

    /// Names the versions that the previous split has banned, and that this one only demotes.
    pub fn weakened_bans(&self, route: &Route) -> Option<Finding> {
        let previous = self.previous_rule().filter(|rule| rule.winner().is_none())?;
        let was_banned = |name: &&str| {
            let mut backends = previous.backends.iter().filter(|backend| backend.weight == 0);
            backends.any(|backend| backend.version_label(self.service) == Some(name))
        };

        let demoted: Vec<_> = route.rules[self.index].demoted_versions(self.service).collect();
        let bans = joined(demoted.iter().map(|scope| &*scope.name).filter(was_banned).filter(|name| !self.names(name)));
        if bans.is_empty() {
            return None;
        }

        let message = format!("versions with weight 0 now serve if no other version of {} runs: {bans}", self.service);
        Some(Finding::note(message).with_hint("a split without --finish bans them again"))
    }

    fn names(&self, label: &str) -> bool {
        let whole_name = format!("{}-{}", self.service.name(), version_name(label));
        self.weights.iter().any(|assignment| has_name(label, &assignment.name) || assignment.name == whole_name)
    }

    /// The rule before the change, if it is a finished split.
    pub(crate) fn finished_rule(&self, instances: &Instances) -> Option<&'s Rule> {
        self.previous_rule().filter(|rule| instances.is_finished(self.service, rule))
    }

    /// Gives what the percentages leave to the version that serves under a finished split, instead of its winner.
    pub(super) fn start_from_serving_version(&mut self, instances: Option<&Instances>) {
        let Some(instances) = instances else { return };
        let Some(previous) = self.finished_rule(instances) else { return };

        let named = self.weights.iter().fold(0, |sum: u32, assignment| sum.saturating_add(assignment.weight));
        let serving = instances.serving_versions(self.service, previous).into_iter().flatten();
        let unnamed: Vec<_> = serving.filter(|label| !self.names(label)).collect();

        if let [only] = unnamed[..]
            && named < 100
        {
            self.weights.push(Assignment::percent(only, 100 - named));
        }
    }

    /// Refuses to take the requests from a version that serves without a weight, unless the command names it.
    pub(super) fn check_serving_versions(&self, previous: &Rule, instances: &Instances) -> Result<(), Refusal> {
        let service = self.service;
        for label in instances.serving_versions(service, previous) {
            let (subject, hint) = match label {
                Some(label) if previous.is_winner(service, label) || self.names(label) => continue,
                Some(label) => (format!("version {label}"), format!("name it too, as in {label}=0%")),
                None if self.must_finish => continue,
                None => ("an instance without a version".to_owned(), "give it the label version".to_owned()),
            };

            let message = format!("{subject} of {service} serves now, and would get no more requests");
            return Err(Refusal::new(RefusalKind::Denied, message, format!("{hint}; --force applies it")));
        }
        Ok(())
    }

    /// Refuses to finish a split while an instance has no version: it cannot be demoted, so it would get its share.
    pub(super) fn check_finish(&self, instances: &Instances) -> Result<(), Refusal> {
        if !self.must_finish || self.finished_rule(instances).is_some() || !instances.has_unlabelled(self.service) {
            return Ok(());
        }

        let message =
            format!("an instance of {} has no version, and would get its share of the requests", self.service);
        Err(Refusal::new(RefusalKind::Denied, message, "give it the label version; --force applies it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{annotated, finished_rule, instances, orders, route, split_rule, store};
    use crate::preview::table_of;

    /// The weights after a command, followed by `finished` if they are. The error is the message.
    fn after(before: &[Value], running: &[&str], command: &str) -> Result<String, String> {
        let store = store(before);
        let table = table_of(&store);
        let service = orders();
        let instances = instances(running);

        let (weights, must_finish) = command.strip_suffix(" --finish").map_or((command, false), |rest| (rest, true));
        let weights: Vec<_> = weights.split(' ').map(|weight| weight.parse().unwrap()).collect();
        let mut split = Split::new(&store, &table, Some(&instances), &service, None, &weights).unwrap();
        if must_finish {
            split.finish(Some(&instances));
        }

        let route = Manifest::of_value(&split.document).unwrap().route(&store, None).unwrap();
        let checked = if must_finish { split.check_finished(&route) } else { Ok(()) };
        checked.and_then(|()| split.check(&route, Some(&instances))).map_err(|refusal| refusal.message)?;

        let rule = &route.rules[0];
        let weights = rule.destinations().map(|backend| format!("{}={}", backend.version(&service), backend.weight));
        let state = rule.winner().map(|_| "finished".to_owned());
        let warning = split.weakened_bans(&route).map(|_| "with a warning".to_owned());
        Ok(joined(weights.chain(state).chain(warning)))
    }

    #[test]
    fn finish_demotes_all_other_running_versions() {
        assert_eq!(after(&[], &["v1", "v2", "1.5"], "v2=100% --finish").unwrap(), "v2=100, 1-5=0, v1=0, finished");
    }

    #[test]
    fn finish_warns_of_a_ban_that_the_command_does_not_name() {
        let banned = [route(&[split_rule("orders-v1=0 orders-v2=100")])];

        assert_eq!(after(&banned, &["v2"], "v2=100% --finish").unwrap(), "v1=0, v2=100, finished, with a warning");
        assert_eq!(after(&banned, &["v2"], "v1=0% v2=100% --finish").unwrap(), "v1=0, v2=100, finished");
    }

    #[test]
    fn only_one_version_with_failover_can_be_finished() {
        let without_failover = annotated(route(&[split_rule("orders-v1=1")]), json!({"starling.mesh/failover": "off"}));

        for (before, command, reason) in [
            (None, "v1=90% v2=10% --finish", "one version must have all the weight"),
            (None, "orders=100% --finish", "its backend is a service, not a version"),
            (Some(without_failover), "v2=100% --finish", "its route has failover turned off"),
        ] {
            let message = after(&Vec::from_iter(before), &["v1", "v2"], command).unwrap_err();
            assert_eq!(message, format!("the split cannot be finished: {reason}"));
        }
    }

    #[test]
    fn split_starts_from_the_versions_that_serve() {
        let finished = [route(&[finished_rule("orders-v1=0 orders-v2=100")])];

        for (running, command, weights) in [
            (&["v1", "v2"][..], "v2=100%", "v1=0, v2=100"),
            (&["v1", "v2"], "v1=100% --finish", "v1=100, v2=0, finished"),
            (&["v2", "v3"], "v3=5%", "v1=0, v2=95, v3=5"),
            (&["v3"], "v4=0%", "v1=0, v2=0, v4=0, v3=100"),
            (&["v3", "v4"], "v4=5%", "v1=0, v2=0, v4=5, v3=95"),
            (&["v1"], "v4=0%", "v1=100, v2=0, v4=0"),
        ] {
            assert_eq!(after(&finished, running, command).unwrap(), weights, "{running:?} {command}");
        }
    }

    #[test]
    fn serving_version_is_dropped_only_if_the_command_names_it() {
        let finished = [route(&[finished_rule("orders-v1=0 orders-v2=100")])];
        let running = ["v1", "v2", "v3"];

        for command in ["v2=100%", "v1=5%", "v1=5", "v1=100% --finish"] {
            let message = after(&finished, &running, command).unwrap_err();
            assert_eq!(message, "version v3 of orders serves now, and would get no more requests", "{command}");
        }
        assert_eq!(after(&finished, &running, "v2=100% v3=0%").unwrap(), "v1=0, v2=100, v3=0");
    }
}
