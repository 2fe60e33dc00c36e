//! Sets the weights of the versions of a service, in a new route or in the one that it has.
//!
//! The backend of version `v2` of the parent service `orders` is called `orders-v2`. The "fallback" is an extra backend with
//! weight 0 that stands for all versions which the rule does not name. It serves only if no weighted version can.

mod finish;

use std::str::FromStr;

use serde_json::{Value, json};
use starling_documents::{DocumentName, Refusal, RefusalKind, Store};
use starling_manifest::to_manifest;
use starling_proto::version::version_name;
use starling_proto::{ServiceName, SplitBy, SplitKey, joined};
use starling_routes::{
    AFFINITY, Backend, GATEWAY_API_GROUP, HTTP_ROUTE, KEEP_VERSION, MAX_BACKENDS, OTHER_VERSIONS, OTHER_VERSIONS_GROUP,
    OTHER_VERSIONS_KIND, Route, RouteTable, Rule, SPLIT_BY,
};

use crate::instances::Instances;
use crate::route_effect::parent_port;

/// Port of the backends if no instance reports one.
const DEFAULT_PORT: u16 = 80;

/// The weight of one version.
#[derive(Debug, Clone)]
pub struct Assignment {
    /// The version as the user wrote it.
    pub(crate) version: String,
    /// The version as it appears in the name of a backend.
    pub name: String,
    weight: u32,
    /// The weight is a percentage, and the backends that are not named share the rest.
    is_percent: bool,
    /// The service that the weight is for, if the name alone would be ambiguous or wrong.
    service: Option<ServiceName>,
}

impl Assignment {
    /// A weight relative to those of the other backends.
    pub fn weight(version: &str, weight: u32) -> Self {
        Self { version: version.to_owned(), name: version_name(version), weight, is_percent: false, service: None }
    }

    /// A percentage of the requests.
    pub fn percent(version: &str, percent: u32) -> Self {
        Self { is_percent: true, ..Self::weight(version, percent) }
    }

    /// Whether this assignment refers to `backend`.
    pub(crate) fn names(&self, backend: &Backend, parent: &ServiceName) -> bool {
        match &self.service {
            Some(service) => backend.service == *service,
            None => [Some(backend.service.name()), backend.version_label(parent)].contains(&Some(&self.name)),
        }
    }
}

/// Copies `weights`, and sets `service` in those that name a service as `NAME.NAMESPACE` instead of a version.
///
/// If a plain `NAME` is then ambiguous, it means the service in the parent's namespace.
fn with_services(
    weights: &[Assignment],
    parent: &ServiceName,
    rule: Option<&Rule>,
    instances: Option<&Instances>,
) -> Vec<Assignment> {
    let mut backends: Vec<_> =
        rule.iter().flat_map(|rule| &rule.backends).map(|backend| backend.service.clone()).collect();
    let mut weights = weights.to_vec();

    for assignment in weights.iter_mut().filter(|assignment| assignment.version.contains('.')) {
        assignment.service = assignment.version.parse().ok().filter(|service: &ServiceName| {
            let is_offered = instances.is_some_and(|instances| instances.is_offered(service));
            service.name() == parent.name() || backends.contains(service) || is_offered
        });
    }

    // A plain name is ambiguous if a backend in another namespace has it too.
    let named: Vec<_> = weights.iter().filter_map(|assignment| assignment.service.clone()).collect();
    backends.extend_from_slice(&named);
    for assignment in weights.iter_mut().filter(|assignment| assignment.service.is_none()) {
        let Ok(own) = ServiceName::try_new(parent.namespace(), &assignment.name) else { continue };
        let mut namesakes = backends.iter().filter(|other| other.name() == own.name() && **other != own);
        if namesakes.any(|other| backends.contains(&own) || named.contains(other)) {
            assignment.service = Some(own);
        }
    }
    weights
}

impl FromStr for Assignment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (version, weight) = text.split_once('=').ok_or("write VERSION=WEIGHT, such as v2=5")?;
        let number = weight.strip_suffix('%').unwrap_or(weight).parse();
        let number = number
            .map_err(|_| "a weight is a whole number, relative to the others or in percent: v1=95 v2=5, or v2=5%")?;
        Ok(if weight.ends_with('%') { Self::percent(version, number) } else { Self::weight(version, number) })
    }
}

/// A backend whose share the weights do not decide.
#[derive(Debug)]
pub enum Unweighted<'r> {
    /// The backend was given a weight, but a standby gets no share.
    Standby(&'r Backend),
    /// The backend was not named, and keeps its weight.
    Unnamed(&'r Backend),
}

/// A route with new weights in one rule.
pub struct Split<'s> {
    /// The route as a manifest, not yet validated.
    pub document: Value,
    /// Index of the rule.
    pub index: usize,
    pub(crate) service: &'s ServiceName,
    pub(crate) weights: Vec<Assignment>,
    previous: Option<&'s Route>,
    /// [`Self::finish`] was called.
    must_finish: bool,
}

impl<'s> Split<'s> {
    /// Builds the route with the new weights.
    ///
    /// `table` has the routes of `store`. `rule` is the name or the number of a rule, optionally after `ROUTE/`.
    pub fn new(
        store: &Store,
        table: &'s RouteTable,
        instances: Option<&Instances>,
        service: &'s ServiceName,
        rule: Option<&str>,
        weights: &[Assignment],
    ) -> Result<Self, Refusal> {
        let routes = table.service(service).map_or(&[][..], |routes| routes.routes()).iter().map(|route| &**route);
        let mut routes: Vec<_> = routes.filter(|route| route.name.namespace == service.namespace()).collect();
        // A route for a port other than the default port is changed only if `rule` selects it.
        if let (Some(instances), None) = (instances, rule) {
            routes.retain(|route| !instances.offered.is_further(service, parent_port(route, service)));
        }

        let (previous, index) = find_rule(&routes, rule)?.unzip();
        let document = match previous {
            Some(route) => to_manifest(&route.name, &store.ordinary(&route.name).value().unwrap_or_default()),
            None => new_document(store, service)?,
        };

        let index = index.unwrap_or(0);
        let weights = with_services(weights, service, previous.and_then(|route| route.rules.get(index)), instances);
        let mut split = Self { document, index, service, weights, previous, must_finish: false };
        if split.is_in_percent() {
            split.start_from_serving_version(instances);
            split.share_remainder()?;
        }
        split.set_weights(&split.weights.clone(), instances);
        Ok(split)
    }

    fn is_in_percent(&self) -> bool {
        self.weights.iter().any(|assignment| assignment.is_percent)
    }

    /// The rule before the change, unless it is new.
    pub(crate) fn previous_rule(&self) -> Option<&'s Rule> {
        self.previous?.rules.get(self.index)
    }

    /// Divides what the percentages leave among the other backends, in the ratio of their weights.
    fn share_remainder(&mut self) -> Result<(), Refusal> {
        let invalid = |message: String, hint| Err(Refusal::new(RefusalKind::Invalid, message, hint));
        if !self.weights.iter().all(|assignment| assignment.is_percent) {
            return invalid("weights and percentages are mixed".to_owned(), "write % after all numbers, or after none");
        }

        let named: u64 = self.weights.iter().map(|assignment| u64::from(assignment.weight)).sum();
        let Some(remainder) = 100_u64.checked_sub(named) else {
            return invalid(format!("the percentages add up to {named}"), "");
        };

        let is_other = |rule: &Rule, backend: &Backend| {
            rule.share(backend) > 0.0 && !self.weights.iter().any(|assignment| assignment.names(backend, self.service))
        };
        let others: Vec<_> = self.previous_rule().map_or_else(Vec::new, |rule| {
            rule.backends.iter().enumerate().filter(|(_, backend)| is_other(rule, backend)).collect()
        });
        if others.is_empty() && remainder > 0 {
            return invalid(format!("no backend would get the other {remainder}%"), "name the other version too");
        }

        let total: u64 = others.iter().map(|(_, backend)| u64::from(backend.weight)).sum();
        for (at, backend) in others {
            // Round to the nearest percent, but keep at least 1% while there is a remainder.
            let weight = (remainder * u64::from(backend.weight) + total / 2) / total;
            self.document["spec"]["rules"][self.index]["backendRefs"][at]["weight"] =
                json!(weight.max(remainder.min(1)));
        }
        Ok(())
    }

    /// Writes these weights into the document, which is no finished split afterwards.
    fn set_weights(&mut self, weights: &[Assignment], instances: Option<&Instances>) {
        let parent = self.service;
        let called = self.previous.map_or(0, |route| parent_port(route, parent));
        let is_new_rule = self.previous_rule().is_none();

        let rules = list(&mut self.document["spec"]["rules"]);
        rules.resize(rules.len().max(self.index + 1), json!({}));
        let backends = list(&mut rules[self.index]["backendRefs"]);
        let previous_fallback = backends.extract_if(.., |backend| backend["kind"] == OTHER_VERSIONS_KIND);
        // A second one limits the demotions of a finished split.
        let previous_fallback = previous_fallback.collect::<Vec<_>>().into_iter().next();

        let offered_port =
            |name: &str| instances?.offered.resolve(&ServiceName::try_new(parent.namespace(), name).ok()?, called);

        for Assignment { name: version, weight, service, .. } in weights {
            if let Some(service) = service {
                let port = instances.and_then(|instances| instances.offered.resolve(service, called));
                set_service_weight(backends, parent, service, port, *weight);
                continue;
            }

            let of_version = format!("{}-{version}", parent.name());
            let position = |name: &str| backends.iter().position(|backend| backend["name"] == name);
            if let Some(at) = position(&of_version).or_else(|| position(version)) {
                let name = backends[at]["name"].clone();
                assign_weight(backends, |backend| backend["name"] == name, *weight);
                continue;
            }

            // `canary` means `orders-canary`, even if a service is called `canary`.
            let is_whole_name =
                version.strip_prefix(parent.name()).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'));
            let name = if is_whole_name { version } else { &of_version };
            let port = offered_port(name).or_else(|| offered_port(parent.name())).map(|port| json!(port));
            let port = port.or_else(|| backends.first()?.get("port").cloned()).unwrap_or_else(|| json!(DEFAULT_PORT));
            backends.push(json!({ "name": name, "port": port, "weight": weight }));
        }

        // Without an agent, a version cannot be told from a service of that name.
        let is_version = |backend: &Value| {
            let name = backend["name"].as_str().unwrap_or_default();
            name.strip_prefix(parent.name()).is_some_and(|rest| rest.starts_with('-')) && offered_port(name).is_none()
        };

        // A fallback is added only if all weighted backends are versions. Without an agent, an existing rule stays as it is
        // in this respect.
        let needs_fallback = match instances {
            Some(_) => backends.iter().filter(|backend| backend["weight"] != 0).all(is_version),
            None if self.must_finish => backends.iter().filter(|backend| backend["weight"] != 0).all(is_version),
            None if is_new_rule => backends.iter().all(is_version),
            None => previous_fallback.is_some(),
        };

        // Each release leaves a backend with weight 0 behind. The oldest ones make room.
        let is_retired = |backend: &Value| {
            let is_named = |assignment: &Assignment| {
                backend["name"] == assignment.name
                    || backend["name"] == format!("{}-{}", parent.name(), assignment.name)
            };
            backend["weight"] == 0 && !self.weights.iter().chain(weights).any(is_named)
        };
        while backends.len() + usize::from(needs_fallback) + usize::from(self.must_finish) > MAX_BACKENDS
            && let Some(oldest) = backends.iter().position(is_retired)
        {
            backends.remove(oldest);
        }

        if needs_fallback && backends.len() < MAX_BACKENDS {
            let mut fallback = previous_fallback
                .unwrap_or_else(|| json!({ "group": OTHER_VERSIONS_GROUP, "kind": OTHER_VERSIONS_KIND, "weight": 0 }));
            fallback["name"] = json!(OTHER_VERSIONS);
            backends.push(fallback);
        }
    }

    /// Whether the route should get the annotation [`KEEP_VERSION`], because it splits by a cookie or has an affinity.
    ///
    /// The annotation changes the hash that assigns users to versions. So a route with an affinity that already splits its
    /// users gets the annotation only once a single version has all users.
    pub fn needs_keep_version(&self) -> bool {
        let annotations = &self.document["metadata"]["annotations"];
        let Some(keys) = annotations[SPLIT_BY].as_str().and_then(|keys| keys.parse::<SplitBy>().ok()) else {
            return false;
        };

        let splits = |rule: &Rule| rule.backends.iter().filter(|backend| rule.share(backend) > 0.0).count() > 1;
        let would_move_users = self.previous.is_some_and(|route| {
            route.split_by.is_some() && route.affinity.is_some() && route.rules.iter().any(splits)
        });
        let has_cookie = keys.keys().iter().any(|key| matches!(key, SplitKey::Cookie(_)));
        annotations[KEEP_VERSION].is_null() && !would_move_users && (has_cookie || !annotations[AFFINITY].is_null())
    }

    /// The backends whose share the given weights do not decide. `route` is the parsed [`Self::document`].
    pub fn unweighted<'r>(&self, route: &'r Route) -> Vec<Unweighted<'r>> {
        let rule = &route.rules[self.index];
        let classify = |backend: &'r Backend| {
            let assigned = self.weights.iter().find(|assignment| assignment.names(backend, self.service));
            match assigned {
                Some(assigned) if backend.is_standby && assigned.weight > 0 => Some(Unweighted::Standby(backend)),
                None if rule.share(backend) > 0.0 && !self.is_in_percent() => Some(Unweighted::Unnamed(backend)),
                _ => None,
            }
        };
        rule.backends.iter().filter_map(classify).collect()
    }

    /// Refuses a rule whose requests would all fail, and misspelled or ambiguous versions.
    pub fn check(&self, route: &Route, instances: Option<&Instances>) -> Result<(), Refusal> {
        let service = self.service;
        let rule = &route.rules[self.index];
        let used: Vec<_> = rule.backends.iter().filter(|backend| rule.share(backend) > 0.0).collect();
        if used.is_empty() {
            let message = "all weights would be 0, and all requests would fail";
            return Err(Refusal::new(RefusalKind::Invalid, message, "--force applies it"));
        }

        let Some(instances) = instances else { return Ok(()) };
        self.check_finish(instances)?;

        for Assignment { version, name, .. } in &self.weights {
            let exists = instances.versions(service).any(|label| label == version);
            if exists && instances.label_named(service, name) != Some(version) {
                let message = format!("{version} and another version of {service} are both called {name} in a route");
                let hint = "give one of them a label that differs in a letter or digit";
                return Err(Refusal::new(RefusalKind::Invalid, message, hint));
            }
        }

        let port = parent_port(route, service);
        let has_instances = |backend: &&Backend| instances.backend(service, port, backend, 0.0).instances > 0;
        if used.iter().any(has_instances) {
            if let Some(previous) = self.finished_rule(instances) {
                self.check_serving_versions(previous, instances)?;
            } else if let Some(absent) = used.iter().find(|backend| !has_instances(backend)) {
                self.check_successors(absent, port, instances)?;
            }
            return self.check_rollback(&used, instances);
        }

        let hint = if instances.is_offered(service) {
            format!("`starling endpoints {service} -o wide` shows the label version of each instance")
        } else {
            instances.nearest(service)
        };
        let message = format!("all requests would fail: there is no instance of {}; --force applies it", joined(used));
        Err(Refusal::new(RefusalKind::NotFound, message, hint))
    }

    /// Refuses to leave weight with a version that a deployment has replaced. Its share would go to the named versions, and its
    /// successor would get nothing.
    fn check_successors(&self, replaced: &Backend, port: u16, instances: &Instances) -> Result<(), Refusal> {
        let service = self.service;
        let successors = self.previous_rule().map_or_default(|rule| instances.successors(service, port, rule));
        let is_unnamed =
            |version: &&str| self.weights.iter().all(|assignment| assignment.name != version_name(version));
        let Some(successor) = successors.into_iter().find(is_unnamed) else { return Ok(()) };

        let message = format!("{replaced} would keep a share, but version {successor} has replaced it");
        let hint = format!("run `starling split {service} {successor}=100%` first; --force applies it");
        Err(Refusal::new(RefusalKind::Denied, message, hint))
    }

    /// Refuses weight 0 for an unknown version while a backend keeps its share: that is a misspelled rollback.
    fn check_rollback(&self, used: &[&Backend], instances: &Instances) -> Result<(), Refusal> {
        let Some(before) = self.previous_rule() else { return Ok(()) };
        let Self { service, weights, .. } = self;

        let is_unknown = |assignment: &&Assignment| {
            assignment.service.is_none()
                && !before.backends.iter().any(|backend| assignment.names(backend, service))
                && instances.label_named(service, &assignment.name).is_none()
        };
        let is_unnamed = |backend: &&&Backend| !weights.iter().any(|assignment| assignment.names(backend, service));

        let Some(unknown) = weights.iter().filter(|assignment| assignment.weight == 0).find(is_unknown) else {
            return Ok(());
        };
        let Some(kept) = used.iter().find(is_unnamed) else { return Ok(()) };

        let message = format!("{service} has no version {}, and {kept} would keep its weight", unknown.version);
        Err(Refusal::new(RefusalKind::Denied, message, "correct the name; --force applies it"))
    }
}

/// Sets the weight of a service, and adds its backend if the rule lacks it.
fn set_service_weight(
    backends: &mut Vec<Value>,
    parent: &ServiceName,
    service: &ServiceName,
    port: Option<u16>,
    weight: u32,
) {
    let is_service = |backend: &Value| {
        let namespace = backend["namespace"].as_str().unwrap_or_else(|| parent.namespace());
        backend["name"] == service.name() && namespace == service.namespace()
    };

    if !assign_weight(backends, is_service, weight) {
        let port = port.map(Value::from).or_else(|| backends.first()?.get("port").cloned());
        let mut backend =
            json!({ "name": service.name(), "port": port.unwrap_or(DEFAULT_PORT.into()), "weight": weight });
        if service.namespace() != parent.namespace() {
            backend["namespace"] = service.namespace().into();
        }
        backends.push(backend);
    }
}

/// Gives the weight to the first matching backend, and 0 to its duplicates. Returns false if none matches.
fn assign_weight(backends: &mut [Value], is_meant: impl Fn(&Value) -> bool, weight: u32) -> bool {
    let mut unassigned = Some(weight);
    for backend in backends.iter_mut().filter(|backend| is_meant(backend)) {
        backend["weight"] = json!(unassigned.take().unwrap_or(0));
    }
    unassigned.is_none()
}

/// Finds the route and the index of the rule to change. Returns `None` if the service has no route.
///
/// Without `wanted`, that is the rule with several backends, or else the rule without conditions. If a rule must be added,
/// the index is the number of rules.
fn find_rule<'r>(routes: &[&'r Route], wanted: Option<&str>) -> Result<Option<(&'r Route, usize)>, Refusal> {
    let all = || {
        routes.iter().flat_map(|route| route.rules.iter().enumerate().map(move |(index, rule)| (*route, index, rule)))
    };
    let describe = |(route, index, rule): (&Route, usize, &Rule)| {
        format!("{}/{} ({})", route.name.name, index + 1, rule.conditions())
    };

    let is_split = |rule: &Rule| rule.backends.iter().filter(|backend| !backend.is_standby).count() > 1;
    let is_wanted = |(route, index, rule): &(&Route, usize, &Rule)| match wanted {
        Some(wanted) => {
            let wanted = wanted.strip_prefix(&format!("{}/", route.name.name)).unwrap_or(wanted);
            wanted == (index + 1).to_string() || Some(wanted) == rule.name.as_deref()
        }
        None if all().any(|(_, _, rule)| is_split(rule)) => is_split(rule),
        None => rule.matches_all(),
    };

    match &all().filter(is_wanted).collect::<Vec<_>>()[..] {
        [(route, index, _)] => Ok(Some((route, *index))),
        [] if wanted.is_some() => Err(Refusal::new(
            RefusalKind::NotFound,
            "there is no such rule",
            format!("the rules are: {}", joined(all().map(describe))),
        )),
        [] => {
            let route = routes.iter().find(|route| route.name.kind == HTTP_ROUTE).or(routes.first());
            Ok(route.map(|route| (*route, route.rules.len())))
        }
        several => {
            let message =
                format!("several rules split the requests: {}", joined(several.iter().copied().map(describe)));
            let hint = "name one with --rule, or change the route with `starling apply`";
            Err(Refusal::new(RefusalKind::Invalid, message, hint))
        }
    }
}

fn new_document(store: &Store, service: &ServiceName) -> Result<Value, Refusal> {
    let namespace = service.namespace();
    let name = service.name();
    let taken = DocumentName { kind: HTTP_ROUTE.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() };
    if store.ordinary(&taken).body.is_some() {
        let message = format!("{taken} exists, but is no route of {service} at its default port");
        let hint = "write a route with another name, and use `starling apply`";
        return Err(Refusal::new(RefusalKind::Failed, message, hint));
    }

    Ok(json!({
        "apiVersion": format!("{GATEWAY_API_GROUP}/v1"),
        "kind": HTTP_ROUTE,
        "metadata": { "name": name, "namespace": namespace },
        "spec": { "parentRefs": [{ "group": "", "kind": "Service", "name": name }] },
    }))
}

/// Returns the value as a list. Any other value is replaced with an empty list.
fn list(value: &mut Value) -> &mut Vec<Value> {
    if !value.is_array() {
        *value = json!([]);
    }
    value.as_array_mut().expect("it is a list")
}

#[cfg(test)]
mod tests;
