//! `starling split`: sets the weights of the versions of a service, in a new route or in the one that it has.

use clap::Args;
use serde_json::{Value, json};
use starling_apply::managed::check_unmanaged;
use starling_apply::{Instances, table_of};
use starling_documents::{DocumentName, Store};
use starling_manifest::to_manifest;
use starling_proto::version::version_name;
use starling_proto::{ServiceName, SplitBy, SplitKey};
use starling_routes::{
    AFFINITY, Backend, GATEWAY_API_GROUP, HTTP_ROUTE, KEEP_VERSION, MAX_BACKENDS, Route, Rule, SPLIT_BY,
};

use crate::args::{Global, service};
use crate::documents::apply::{ChangeArguments, sign_and_publish};
use crate::documents::file::manifest_of;
use crate::failure::{Exit, Failure};
use crate::output::{Format, joined, print_document, sanitize};
use crate::protection::Proposal;
use crate::route_change::MemberVersions;
use crate::routes::{destination, parent_port};

/// Port of the backends if no instance tells it.
const DEFAULT_PORT: u16 = 80;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Service, such as orders, or orders.shop for the namespace shop
    #[arg(value_parser = service)]
    service: ServiceName,
    /// Weights, such as v1=95 v2=5 or 1.4.2=0 1.5.0=100. Backends that are not named keep theirs
    #[arg(required = true, value_name = "VERSION=WEIGHT", value_parser = weight)]
    weights: Vec<Assignment>,
    /// Keep each user at one version, by keys such as header:x-user-id or cookie:session; the mesh sets
    /// cookie:starling-user itself
    #[arg(long, value_name = "KEY,…")]
    by: Option<String>,
    /// Keep the version along the call chain, with all routes that have this name
    #[arg(long, value_name = "NAME")]
    affinity: Option<String>,
    /// The rule to change, if several split: its name or number, or ROUTE/NAME or ROUTE/NUMBER
    #[arg(long)]
    rule: Option<String>,
    #[command(flatten)]
    change: ChangeArguments,
}

/// The weight of one version.
#[derive(Debug, Clone)]
struct Assignment {
    /// As the user wrote it.
    version: String,
    /// As it appears in the name of a backend.
    name: String,
    weight: u32,
}

impl Assignment {
    fn names(&self, backend: &Backend, parent: &ServiceName) -> bool {
        [Some(backend.service.name()), backend.version_label(parent)].contains(&Some(&self.name))
    }
}

fn weight(text: &str) -> Result<Assignment, String> {
    let (version, weight) = text.split_once('=').ok_or("write VERSION=WEIGHT, such as v2=5")?;
    let weight = weight.parse().map_err(|_| "a weight is a whole number, relative to the others: v1=95 v2=5")?;
    Ok(Assignment { version: version.to_owned(), name: version_name(version), weight })
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { service, weights, change, .. } = arguments;
    for (at, one) in weights.iter().enumerate() {
        if weights[..at].iter().any(|other| other.name == one.name) {
            return Err(Failure::new(Exit::Usage, format!("{} is named twice", one.name), ""));
        }
    }

    let signing = change.signer.open(global).await?;
    let table = table_of(&signing.present);
    let routes = table.service(service).map_or(&[][..], |routes| routes.routes());
    let mut routes: Vec<&Route> =
        routes.iter().map(|route| &**route).filter(|one| one.name.namespace == service.namespace()).collect();

    let instances = Instances::load(&global.client(), [].into_iter()).await;
    // Only --rule selects the route of a further port.
    if let (Some(instances), None) = (&instances, &arguments.rule) {
        routes.retain(|route| !instances.offered.is_further(service, parent_port(route, service)));
    }

    let found = find_rule(&routes, arguments.rule.as_deref())?;
    let port = found.map_or(0, |(route, _)| parent_port(route, service));
    let (mut document, index) = match found {
        Some((route, index)) => (document_of(&signing.present, &route.name), index),
        None => (new_document(&signing.present, service)?, 0),
    };
    set_weights(&mut document, index, port, arguments, instances.as_ref());
    for (key, value) in [(SPLIT_BY, &arguments.by), (AFFINITY, &arguments.affinity)] {
        if let Some(value) = value {
            document["metadata"]["annotations"][key] = json!(value);
        }
    }
    if needs_keep_version(arguments, &document, found.map(|(route, _)| route))
        && all_members_keep_versions(global).await
    {
        document["metadata"]["annotations"][KEEP_VERSION] = json!("on");
    }

    let manifests = [manifest_of(&document)?];
    let route = manifests[0].route(&signing.present, None).expect("it is a valid route");
    let instances = Instances::load(&global.client(), [&*route].into_iter()).await;
    warn_of_unnamed(arguments, &route, index, instances.as_ref())?;
    if !change.force {
        check_unmanaged(&signing.present, &route.name)?;
        check_instances(arguments, &route, index, instances.as_ref())?;
        check_rollback(arguments, found.and_then(|(route, index)| route.rules.get(index)), instances.as_ref())?;
    }

    let proposal = Proposal::load(global, Some(&signing.present), &manifests).await;
    let changed = sign_and_publish(global, &signing, &proposal, change, Some(index)).await?;
    // With an agent, the effect has been printed.
    if instances.is_none() {
        let written = destination(None, service, port, &route.rules[index], service);
        eprintln!("{}: rule {}: {}", route.name, index + 1, sanitize(&written));
    }

    if matches!(global.output, Format::Json | Format::Yaml) && changed.is_permanent() {
        return print_document(global.output, &document);
    }
    if matches!(global.output, Format::Table | Format::Wide) {
        print_document(Format::Yaml, &document)?;
        // Only a change that is not yet final needs more words.
        if changed.is_permanent() {
            return Ok(());
        }
    }
    changed.report(global, &signing, change).await
}

/// Whether the keys that the command names need [`KEEP_VERSION`]. It changes the hash of a release, so a route that splits
/// the users of a release already gets it only when one version has them all.
fn needs_keep_version(arguments: &Arguments, document: &Value, previous: Option<&Route>) -> bool {
    let annotations = &document["metadata"]["annotations"];
    let Some(keys) = annotations[SPLIT_BY].as_str().and_then(|keys| keys.parse::<SplitBy>().ok()) else { return false };
    if !annotations[KEEP_VERSION].is_null() || (arguments.by.is_none() && arguments.affinity.is_none()) {
        return false;
    }

    let splits = |rule: &Rule| rule.backends.iter().filter(|backend| rule.share(backend) > 0.0).count() > 1;
    let would_move_users = previous
        .is_some_and(|route| route.split_by.is_some() && route.affinity.is_some() && route.rules.iter().any(splits));
    let has_cookie = keys.keys().iter().any(|key| matches!(key, SplitKey::Cookie(_)));
    !would_move_users && (has_cookie || !annotations[AFFINITY].is_null())
}

/// Warns otherwise: an older member would ignore a route with [`KEEP_VERSION`].
async fn all_members_keep_versions(global: &Global) -> bool {
    let doubt = match MemberVersions::load(global).await {
        None => "no agent tells the versions of the members".to_owned(),
        Some(MemberVersions { older, .. }) if !older.is_empty() => format!("{} run an older version", joined(older)),
        Some(MemberVersions { unknown, .. }) if !unknown.is_empty() => format!("{} do not respond", joined(unknown)),
        Some(_) => return true,
    };

    eprintln!(
        "warning: users may change the version when they get a cookie, and between services: {}\n  hint: run the command \
         again when all members are up and upgraded",
        sanitize(&doubt)
    );
    false
}

/// The route and the index of the rule to change; the number of its rules if one is to be added. `None` if the service has no
/// route.
fn find_rule<'r>(routes: &[&'r Route], wanted: Option<&str>) -> Result<Option<(&'r Route, usize)>, Failure> {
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
        [] if wanted.is_some() => Err(Failure::new(
            Exit::NotFound,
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
            Err(Failure::new(Exit::Usage, message, "name one with --rule, or change the route with `starling apply`"))
        }
    }
}

fn document_of(store: &Store, name: &DocumentName) -> Value {
    to_manifest(name, &store.ordinary(name).value().unwrap_or_default())
}

fn new_document(store: &Store, service: &ServiceName) -> Result<Value, Failure> {
    let (namespace, name) = (service.namespace(), service.name());
    let taken = DocumentName { kind: HTTP_ROUTE.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() };
    if store.ordinary(&taken).body.is_some() {
        let hint = "write a route with another name, and use `starling apply`";
        return Err(Failure::new(
            Exit::Failed,
            format!("{taken} exists, but is no route of {service} at its default port"),
            hint,
        ));
    }
    Ok(json!({
        "apiVersion": format!("{GATEWAY_API_GROUP}/v1"),
        "kind": HTTP_ROUTE,
        "metadata": { "name": name, "namespace": namespace },
        "spec": { "parentRefs": [{ "group": "", "kind": "Service", "name": name }] },
    }))
}

/// The list at this place, which is created if it is missing.
fn list(value: &mut Value) -> &mut Vec<Value> {
    if !value.is_array() {
        *value = json!([]);
    }
    value.as_array_mut().expect("it is a list")
}

fn set_weights(document: &mut Value, index: usize, called: u16, arguments: &Arguments, instances: Option<&Instances>) {
    let parent = &arguments.service;
    let rules = list(&mut document["spec"]["rules"]);
    rules.resize(rules.len().max(index + 1), json!({}));
    let backends = list(&mut rules[index]["backendRefs"]);
    let offered =
        |name: &str| instances?.offered.resolve(&ServiceName::try_new(parent.namespace(), name).ok()?, called);
    for Assignment { name: version, weight, .. } in &arguments.weights {
        let of_version = format!("{}-{version}", parent.name());
        let position = |name: &str| backends.iter().position(|backend| backend["name"] == name);
        if let Some(at) = position(&of_version).or_else(|| position(version)) {
            // A backend that is listed twice gets the weight once.
            let name = backends[at]["name"].clone();
            for (index, backend) in backends.iter_mut().enumerate().filter(|(_, backend)| backend["name"] == name) {
                backend["weight"] = json!(if index == at { *weight } else { 0 });
            }
            continue;
        }
        // `canary` means `orders-canary`, even if a service is called `canary`.
        let is_whole_name =
            version.strip_prefix(parent.name()).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'));
        let name = if is_whole_name { version } else { &of_version };
        let port = offered(name).or_else(|| offered(parent.name())).map(|port| json!(port));
        let port = port.or_else(|| backends.first()?.get("port").cloned()).unwrap_or_else(|| json!(DEFAULT_PORT));
        backends.push(json!({ "name": name, "port": port, "weight": weight }));
    }

    // Each release leaves a backend with weight 0 behind. The oldest ones make room.
    let is_retired = |backend: &Value| {
        let is_named = |one: &Assignment| {
            backend["name"] == one.name || backend["name"] == format!("{}-{}", parent.name(), one.name)
        };
        backend["weight"] == 0 && !arguments.weights.iter().any(is_named)
    };
    while backends.len() > MAX_BACKENDS
        && let Some(oldest) = backends.iter().position(is_retired)
    {
        backends.remove(oldest);
    }
}

/// Warns of requests that the weights do not decide, and refuses a weight for the standby.
fn warn_of_unnamed(
    arguments: &Arguments,
    route: &Route,
    index: usize,
    instances: Option<&Instances>,
) -> Result<(), Failure> {
    let rule = &route.rules[index];
    for backend in &rule.backends {
        match arguments.weights.iter().find(|one| one.names(backend, &arguments.service)) {
            Some(Assignment { weight, .. }) if backend.is_standby && *weight > 0 => {
                let hint = "remove the annotation starling.mesh/standby with `starling apply`";
                return Err(Failure::new(Exit::Usage, format!("{backend} is the standby, and gets no share"), hint));
            }
            None if rule.share(backend) > 0.0 => {
                eprintln!("warning: {backend} is not named, and keeps its weight of {}", backend.weight);
            }
            _ => {}
        }
    }

    let service = &arguments.service;
    for (at, other) in route.rules.iter().enumerate().filter(|(at, other)| *at != index && !other.backends.is_empty()) {
        let to = destination(instances, service, parent_port(route, service), other, service);
        eprintln!("{}", sanitize(&format!("warning: rule {} ({}) stays: {to}", at + 1, other.conditions())));
    }
    Ok(())
}

/// Refuses weight 0 for a version that nobody knows while a backend keeps its share: that is a misspelled rollback.
fn check_rollback(arguments: &Arguments, before: Option<&Rule>, instances: Option<&Instances>) -> Result<(), Failure> {
    let (Some(before), Some(instances)) = (before, instances) else { return Ok(()) };
    let Arguments { service, weights, .. } = arguments;

    let is_unknown = |one: &&Assignment| {
        !before.backends.iter().any(|backend| one.names(backend, service))
            && instances.label_named(service, &one.name).is_none()
    };
    let is_unnamed = |backend: &&Backend| !weights.iter().any(|one| one.names(backend, service));

    let Some(unknown) = weights.iter().filter(|one| one.weight == 0).find(is_unknown) else { return Ok(()) };
    let Some(kept) = before.backends.iter().filter(|one| before.share(one) > 0.0).find(is_unnamed) else {
        return Ok(());
    };
    let message = format!("{service} has no version {}, and {kept} would keep its weight", unknown.version);
    Err(Failure::new(Exit::Denied, sanitize(&message), "correct the name; --force applies it"))
}

/// Refuses a rule whose requests would all fail, as after a typing error, and a version whose name stands for another one.
fn check_instances(
    arguments: &Arguments,
    route: &Route,
    index: usize,
    instances: Option<&Instances>,
) -> Result<(), Failure> {
    let service = &arguments.service;
    let rule = &route.rules[index];
    let mut used = rule.backends.iter().filter(|backend| rule.share(backend) > 0.0).peekable();
    if used.peek().is_none() {
        return Err(Failure::new(
            Exit::Usage,
            "all weights would be 0, and all requests would fail",
            "--force applies it",
        ));
    }
    let Some(instances) = instances else { return Ok(()) };

    for Assignment { version, name, .. } in &arguments.weights {
        if instances.versions(service).any(|label| label == version)
            && instances.label_named(service, name) != Some(version)
        {
            let message =
                sanitize(&format!("{version} and another version of {service} are both called {name} in a route"));
            return Err(Failure::new(
                Exit::Usage,
                message,
                "give one of them a label that differs in a letter or digit",
            ));
        }
    }

    let port = parent_port(route, service);
    if used.clone().any(|backend| instances.backend(service, port, backend, 0.0).instances > 0) {
        return Ok(());
    }
    let hint = if instances.is_offered(service) {
        format!("`starling endpoints {service} -o wide` shows the label version of each instance")
    } else {
        instances.nearest(service)
    };
    let message = format!("all requests would fail: there is no instance of {}; --force applies it", joined(used));
    Err(Failure::new(Exit::NotFound, message, hint))
}
