//! `starling split`: sets the weights of the versions of a service, in a new route or in the one that it has.

use std::sync::Arc;

use clap::Args;
use serde_json::{Value, json};
use starling_apply::managed::check_unmanaged;
use starling_apply::{Instances, table_of};
use starling_documents::{DocumentName, Store};
use starling_manifest::to_manifest;
use starling_proto::ServiceName;
use starling_routes::{AFFINITY, GATEWAY_API_GROUP, HTTP_ROUTE, Route, Rule, SPLIT_BY};

use crate::args::{Global, service};
use crate::documents::apply::{ChangeArguments, sign_and_publish};
use crate::documents::file::manifest_of;
use crate::failure::{Exit, Failure};
use crate::output::{Format, joined, print_document, sanitize};
use crate::protection::Proposal;
use crate::routes::destination;

/// Port of the backends if no instance tells it.
const DEFAULT_PORT: u16 = 80;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Service, such as orders, or orders.shop for the namespace shop
    #[arg(value_parser = service)]
    service: ServiceName,
    /// Weights, such as v1=95 v2=5. Backends that are not named keep theirs
    #[arg(required = true, value_name = "VERSION=WEIGHT", value_parser = weight)]
    weights: Vec<(String, u32)>,
    /// Keep each user at one version, by keys such as header:x-user-id or cookie:session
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

fn weight(text: &str) -> Result<(String, u32), String> {
    let (version, weight) = text.split_once('=').ok_or("write VERSION=WEIGHT, such as v2=5")?;
    let weight = weight.parse().map_err(|_| "a weight is a whole number, relative to the others: v1=95 v2=5")?;
    Ok((version.to_owned(), weight))
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { service, weights, change, .. } = arguments;
    if let Some((_, (version, _))) =
        weights.iter().enumerate().find(|(at, one)| weights[..*at].iter().any(|other| other.0 == one.0))
    {
        return Err(Failure::new(Exit::Usage, format!("{version} is named twice"), ""));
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
    let manifests = [manifest_of(&document)?];
    let route = manifests[0].route(&signing.present, None).expect("it is a valid route");
    warn_of_unnamed(arguments, &route, index)?;
    if !change.force {
        check_unmanaged(&signing.present, &route.name)?;
        check_instances(global, service, &route, index).await?;
    }
    let proposal = Proposal::load(global, Some(&signing.present), &manifests).await;
    let changed = sign_and_publish(global, &signing, &proposal, change).await?;
    eprintln!("{}: rule {}: {}", route.name, index + 1, sanitize(&destination(&route.rules[index])));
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

/// The port of `service` that a route applies to; 0: the default port.
fn parent_port(route: &Route, service: &ServiceName) -> u16 {
    route.parents.iter().find(|parent| parent.service == *service).and_then(|parent| parent.port).unwrap_or(0)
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
    for (version, weight) in &arguments.weights {
        let of_version = format!("{}-{version}", parent.name());
        let position = |name: &str| backends.iter().position(|backend| backend["name"] == name);
        if let Some(at) = position(&of_version).or_else(|| position(version)) {
            backends[at]["weight"] = json!(weight);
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
}

/// Warns of requests that the weights do not decide, and refuses a weight for the standby.
fn warn_of_unnamed(arguments: &Arguments, route: &Route, index: usize) -> Result<(), Failure> {
    let rule = &route.rules[index];
    for backend in &rule.backends {
        let names = [Some(backend.service.name()), backend.version_label(&arguments.service)];
        match arguments.weights.iter().find(|(version, _)| names.contains(&Some(version))) {
            Some((_, weight)) if backend.is_standby && *weight > 0 => {
                let hint = "remove the annotation starling.mesh/standby with `starling apply`";
                return Err(Failure::new(Exit::Usage, format!("{backend} is the standby, and gets no share"), hint));
            }
            None if rule.share(backend) > 0.0 => {
                eprintln!("warning: {backend} is not named, and keeps its weight of {}", backend.weight);
            }
            _ => {}
        }
    }
    for (at, other) in route.rules.iter().enumerate().filter(|(at, other)| *at != index && !other.backends.is_empty()) {
        eprintln!(
            "{}",
            sanitize(&format!("warning: rule {} ({}) stays: {}", at + 1, other.conditions(), destination(other)))
        );
    }
    Ok(())
}

/// Refuses a rule whose requests would all fail, as after a typing error.
async fn check_instances(
    global: &Global,
    service: &ServiceName,
    route: &Arc<Route>,
    index: usize,
) -> Result<(), Failure> {
    let rule = &route.rules[index];
    let mut used = rule.backends.iter().filter(|backend| rule.share(backend) > 0.0).peekable();
    if used.peek().is_none() {
        return Err(Failure::new(
            Exit::Usage,
            "all weights would be 0, and all requests would fail",
            "--force applies it",
        ));
    }
    let Some(instances) = Instances::load(&global.client(), [&**route].into_iter()).await else { return Ok(()) };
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
