//! `starling split`: sets the weights of the versions of a service, in a new route or in the one that it has.

mod canary;

use clap::Args;
use serde_json::{Value, json};
use starling_apply::managed::check_unmanaged;
use starling_apply::{Assignment, Instances, Split, Unweighted, destination, parent_port, table_of};
use starling_documents::Refusal;
use starling_history::{HOUR, UNKNOWN};
use starling_proto::{Finding, ServiceName, SplitBy, SplitKey, joined};
use starling_routes::{AFFINITY, KEEP_VERSION, Route, RouteTable, Rule, SPLIT_BY, USER_COOKIE};

use crate::args::{Global, service};
use crate::documents::apply::{ChangeArguments, Changed, sign_and_publish};
use crate::documents::file::manifest_of;
use crate::documents::sign::Signing;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, print_document, sanitize};
use crate::protection::Proposal;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Service, such as orders, or orders.shop for the namespace shop
    #[arg(value_parser = service)]
    service: ServiceName,
    /// Percentages such as 1.5.0=5%, and the other backends share the rest; or relative weights such as v1=95 v2=5, and the
    /// others keep theirs. NAME.NAMESPACE in place of a version means another service
    #[arg(required_unless_present = "canary", value_name = "VERSION=WEIGHT")]
    weights: Vec<Assignment>,
    /// Finish the release of the version that gets 100%: the others serve only while no other version runs, and later
    /// deployments get their share without a split
    #[arg(long, conflicts_with = "canary")]
    finish: bool,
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
    #[command(flatten)]
    guard: canary::Arguments,
}

/// Whether new weights finish a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finish {
    No,
    IfPossible,
    Required,
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { service, weights, rule, change, guard, .. } = arguments;
    if let Some(version) = &guard.canary {
        let target = canary::Target { service, rule: rule.as_deref(), version, change };
        let commit = async |signing: &Signing, weights: &[Assignment]| {
            set_weights(global, arguments, signing, weights, Finish::IfPossible).await.map(drop)
        };
        return Box::pin(canary::run(global, guard, target, commit)).await;
    }

    for (index, assignment) in weights.iter().enumerate() {
        if weights[..index].iter().any(|other| other.name == assignment.name) {
            return Err(Failure::new(Exit::Usage, format!("{} is named twice", assignment.name), ""));
        }
    }

    let signing = change.signer.open(global).await?;
    let finish = if arguments.finish { Finish::Required } else { Finish::No };
    let (document, changed) = set_weights(global, arguments, &signing, weights, finish).await?;

    if matches!(global.output, Format::Json | Format::Yaml) && changed.is_permanent() {
        return print_document(global.output, &document);
    }
    if matches!(global.output, Format::Table | Format::Wide) {
        print_document(Format::Yaml, &document)?;
        // Only a change that is not yet permanent gets a report after the document.
        if changed.is_permanent() {
            return Ok(());
        }
    }
    changed.report(global, &signing, change).await
}

/// Checks, signs and publishes the route with these weights, and returns it as a manifest.
async fn set_weights(
    global: &Global,
    Arguments { service, by, affinity, rule, change, .. }: &Arguments,
    signing: &Signing,
    weights: &[Assignment],
    finish: Finish,
) -> Result<(Value, Changed), Failure> {
    let table = table_of(&signing.present);
    let instances = Instances::of_service(&global.client(), service).await;
    let mut split = Split::new(&signing.present, &table, instances.as_ref(), service, rule.as_deref(), weights)?;

    match finish {
        Finish::No => {}
        Finish::IfPossible => split.finish_if_possible(&signing.present, instances.as_ref()),
        Finish::Required => split.finish(instances.as_ref()),
    }

    for (key, value) in [(SPLIT_BY, by), (AFFINITY, affinity)] {
        if let Some(value) = value {
            split.document["metadata"]["annotations"][key] = json!(value);
        }
    }
    if (by.is_some() || affinity.is_some()) && split.needs_keep_version() {
        split.document["metadata"]["annotations"][KEEP_VERSION] = json!("on");
    }

    let manifests = [manifest_of(&split.document)?];
    let route = manifests[0].route(&signing.present, None).expect("it is a valid route");
    let instances = Instances::load(&global.client(), [&*route].into_iter()).await;
    let describe = |rule: &Rule| destination(instances.as_ref(), service, parent_port(&route, service), rule, service);

    if finish == Finish::Required {
        split.check_finished(&route)?;
    }
    warn_of_unweighted(&split, &route, describe)?;
    if !change.force {
        check_unmanaged(&signing.present, &route.name)?;
        let checked = split.check(&route, instances.as_ref());
        checked.map_err(|refusal| Refusal { message: sanitize(&refusal.message), ..refusal })?;
    }

    if let Some(warning) = split.weakened_bans(&route) {
        output::report(&warning);
    }

    let Split { document, index, .. } = split;
    let proposal = Proposal::load(global, Some(&signing.present), &manifests).await;
    let changed = sign_and_publish(global, signing, &proposal, change, Some(index)).await?;
    // With an agent, the effect has been printed.
    if instances.is_none() {
        eprintln!("{}: rule {}: {}", route.name, index + 1, sanitize(&describe(&route.rules[index])));
    }
    if by.is_some() && sets_user_cookie(&route) {
        warn_of_inner_callers(global, &table, service).await;
    }
    Ok((document, changed))
}

fn sets_user_cookie(route: &Route) -> bool {
    let mut keys = route.split_by.iter().flat_map(SplitBy::keys);
    keys.any(|key| matches!(key, SplitKey::Cookie(name) if name == USER_COOKIE))
}

/// The cookie of the mesh reaches a browser only in a response of the service that the browser calls.
async fn warn_of_inner_callers(global: &Global, table: &RouteTable, service: &ServiceName) {
    let calls = global.client().mesh_stats(HOUR).await.unwrap_or_default().calls;
    let has_cookie = |service: &str| {
        let routes = service.parse().ok().and_then(|service| table.service(&service));
        routes.is_some_and(|routes| routes.routes().iter().any(|route| sets_user_cookie(route)))
    };
    if calls.iter().any(|call| call.ingress && has_cookie(&call.destination)) {
        return;
    }

    let inner = calls.iter().filter(|call| !call.ingress && call.destination == service.to_string());
    let callers = joined(inner.map(|call| &call.source).filter(|source| *source != UNKNOWN));
    if !callers.is_empty() {
        let message =
            format!("the cookie {USER_COOKIE} goes to {callers}, and browsers get it only if it is passed on");
        let hint = format!(
            "let the mesh set it at the service that browsers call: `starling split FRONT FRONT=100% --by \
             cookie:{USER_COOKIE}`"
        );
        output::report(&Finding::warning(message).with_hint(hint));
    }
}

/// Warns of requests that the weights do not decide, and refuses a weight for the standby.
fn warn_of_unweighted(split: &Split<'_>, route: &Route, describe: impl Fn(&Rule) -> String) -> Result<(), Failure> {
    for finding in split.unweighted(route) {
        match finding {
            Unweighted::Standby(backend) => {
                let hint = "remove the annotation starling.mesh/standby with `starling apply`";
                return Err(Failure::new(Exit::Usage, format!("{backend} is the standby, and gets no share"), hint));
            }
            Unweighted::Unnamed(backend) => {
                let message = format!("{backend} is not named, and keeps its weight of {}", backend.weight);
                output::report(&Finding::warning(message).with_hint("with a % sign, a number is the share itself"));
            }
        }
    }

    for (index, rule) in route.rules.iter().enumerate() {
        if index != split.index && !rule.backends.is_empty() {
            let warning = format!("rule {} ({}) stays: {}", index + 1, rule.conditions(), describe(rule));
            output::report(&Finding::warning(warning));
        }
    }
    Ok(())
}
